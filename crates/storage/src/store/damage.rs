//! Handles damaged records: stops the store, removes the records during recovery, and scrubs for damage.
//!
//! A *record* is an entry's encoding on disk. A store *stops* when it reads a damaged record: it rejects all
//! further writes. If the engine itself has not failed, the store can be reopened without the damaged
//! records, which other members then restore.
//!
//! The Merkle tree is not repaired in place. Removing a record from the tree requires the record's original
//! digest. That digest is stored in the record's header, which may be damaged too. Other records may also be
//! damaged, so reopening the store verifies all of them.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use model::Key;
use parking_lot::{Mutex, MutexGuard};

use super::amended_engine::{AmendedEngine, Amendments};
use super::clean_stop::CLEAN_STOP_KEY;
use super::{LossHandlerError, Store, StoreError, record};
use crate::engine::{Batch, DAMAGED_RECORDS_MAX, DamagedPage, Engine, EngineError, Space, ValuePart};
use crate::store::scrub::ScrubProgress;

/// Damaged records are passed to the [`LossHandler`] in batches of at most this many records, or about
/// `BYTES_PER_CALLBACK` bytes.
const RECORDS_PER_CALLBACK: usize = 64;
const BYTES_PER_CALLBACK: usize = 4 << 20;

/// The raw contents of a record that failed verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRecord {
    /// The record's key in the engine. If intact, it consists of an 8-byte big-endian token (hash position),
    /// followed by the client's key. For a damaged page, this is the page's ID.
    pub engine_key: Box<[u8]>,
    /// The client's key, if it can be decoded from `engine_key`.
    pub key: Option<Key>,
    /// A description of the damage.
    pub reason: String,
    /// The complete record as read from the engine.
    pub bytes: Bytes,
}

impl From<&DamagedPage> for DamagedRecord {
    fn from(page: &DamagedPage) -> Self {
        let reason = EngineError::DamagedPage.to_string();
        DamagedRecord { engine_key: page.id.clone(), key: None, reason, bytes: page.bytes.clone() }
    }
}

/// Data loss that was detected while opening a store.
#[derive(Debug, Clone, Copy)]
pub enum DataLoss<'a> {
    /// A batch of damaged records. More batches may follow.
    Damaged(&'a [DamagedRecord]),
    /// Some records are missing, as the checksum over all records shows. Their keys are unknown.
    Gap,
}

impl DataLoss<'_> {
    /// The message that reports missing records ([`DataLoss::Gap`]) to operators. The runbook quotes it. It
    /// means that the checksum of the records on disk differs from the saved checksum.
    pub const GAP_MESSAGE: &'static str =
        "records are missing: those on disk do not add up to their checksum";
}

/// A callback that handles data loss during recovery.
///
/// Before it returns, the handler must durably record that the node has lost data, and must durably save any
/// record bytes that it wants to keep. The store then removes the damaged records. If the handler returns an
/// error, the records stay in the engine.
pub type LossHandler<'a> = &'a mut dyn FnMut(DataLoss<'_>) -> Result<(), LossHandlerError>;

/// A callback that runs when the store stops.
pub(crate) type StopCallback = Box<dyn FnOnce() + Send>;

/// Tracks whether and why the store has stopped.
#[derive(Default)]
pub(super) struct StopState {
    reason: OnceLock<Arc<str>>,
    /// Set if any failure other than a damaged record has occurred, even after the store stopped.
    engine_failed: AtomicBool,
    /// Set if a record or one of the engine's own structures is damaged.
    pub(super) has_damage: AtomicBool,
    callbacks: Mutex<Vec<StopCallback>>,
}

impl Store {
    /// Returns the reason why the store has stopped writing, or `None` if it has not stopped.
    #[must_use]
    pub fn stop_reason(&self) -> Option<String> {
        self.stop_state.reason.get().map(|reason| reason.to_string())
    }

    /// Returns whether the store has found damage, which reopening it would not remove.
    #[must_use]
    pub fn has_found_damage(&self) -> bool {
        self.stop_state.has_damage.load(Ordering::SeqCst)
    }

    /// Calls `callback` when the store stops, or immediately if it has already stopped. The callback may run
    /// under the store's write lock, so it must not call the store.
    pub fn on_stop(&self, callback: Box<dyn FnOnce() + Send>) {
        self.stop_state.lock().push(callback);
        if self.stop_state.reason.get().is_some() {
            self.stop_state.run_callbacks();
        }
    }

    /// Returns the engine for use with [`Store::open_with_recovery`], if the store has stopped only because
    /// of damaged records. Returns `None` if the store has not stopped, or if the engine has also failed and
    /// its contents are therefore uncertain.
    ///
    /// The call waits for any write or flush in progress. A stopped store starts no further writes or
    /// flushes. Earlier writes may still be buffered in the engine and may still fail, so flush the engine
    /// before relying on it.
    #[must_use]
    pub fn engine_for_recovery(&self) -> Option<Arc<dyn Engine>> {
        self.stop_state.reason.get()?;
        let _flush_lock = self.flush_lock.lock();
        let _write_lock = self.lock();
        (!self.stop_state.engine_failed.load(Ordering::SeqCst))
            .then(|| Arc::clone(&self.amended_engine.inner))
    }

    /// Permanently stops all writes, marks the engine as failed, and returns the error for the caller. If the
    /// store has already stopped, the first reason is kept.
    pub(super) fn stop_for_failure(&self, reason: &str) -> StoreError {
        self.stop_state.engine_failed.store(true, Ordering::SeqCst);
        self.stop(reason)
    }

    /// Like `stop_for_failure`, but for a damaged record or index row. The engine is not marked as failed, so
    /// recovery remains possible.
    pub(super) fn stop_for_damage(&self, reason: &str) -> StoreError {
        self.stop_state.has_damage.store(true, Ordering::SeqCst);
        self.stop(reason)
    }

    fn stop(&self, reason: &str) -> StoreError {
        let first_reason = self.stop_state.reason.get_or_init(|| {
            // The runbook quotes this message, which means that the store now rejects all writes.
            tracing::error!(reason, "the store stops writing");
            reason.into()
        });
        self.stop_state.run_callbacks();
        StoreError::Stopped(Arc::clone(first_reason))
    }

    /// Stops the store after a failed read. A damaged page counts as a damaged record, and any other error as a
    /// failure of the engine.
    pub(super) fn stop_for_read_error(&self, context: &str, error: &EngineError) -> StoreError {
        let reason = format!("{context}: {error}");
        self.stop_state.has_damage.fetch_or(error.is_damage(), Ordering::SeqCst);
        match error {
            EngineError::DamagedPage => self.stop_for_damage(&reason),
            _ => self.stop_for_failure(&reason),
        }
    }

    /// Like `stop_for_read_error`, but returns the engine's error instead of [`StoreError::Stopped`].
    pub(super) fn fail_read(&self, context: &str, error: EngineError) -> StoreError {
        self.stop_for_read_error(context, &error);
        StoreError::Engine(error)
    }

    pub(super) fn ensure_not_stopped(&self) -> Result<(), StoreError> {
        self.stop_state.reason.get().map_or(Ok(()), |reason| Err(StoreError::Stopped(Arc::clone(reason))))
    }
}

impl StopState {
    fn lock(&self) -> MutexGuard<'_, Vec<StopCallback>> {
        self.callbacks.lock()
    }

    fn run_callbacks(&self) {
        let callbacks = std::mem::take(&mut *self.lock());
        callbacks.into_iter().for_each(|callback| callback());
    }
}

/// Passes the damaged records to `on_loss` and removes them. The removal becomes durable with the next flush.
pub(super) fn remove_damaged_records(
    engine: &AmendedEngine,
    damaged: &[(Box<[u8]>, String)],
    on_loss: LossHandler<'_>,
) -> Result<(), StoreError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (engine_key, reason) in damaged {
        // If only the amendment is damaged, its base still has the value.
        let Some(value) = engine.inner.get(Space::Entries, engine_key)? else { continue };
        bytes += value.len();
        let key = record::decode_engine_key(engine_key).ok().map(|(_, key)| key);
        records.push(DamagedRecord {
            engine_key: engine_key.clone(),
            key,
            reason: reason.clone(),
            bytes: value,
        });
        if records.len() >= RECORDS_PER_CALLBACK || bytes >= BYTES_PER_CALLBACK {
            report_and_remove(engine, &std::mem::take(&mut records), &mut *on_loss)?;
            bytes = 0;
        }
    }
    if records.is_empty() { Ok(()) } else { report_and_remove(engine, &records, on_loss) }
}

/// Passes the engine's damaged pages to `on_loss` as damaged records without keys, and clears them. Returns
/// whether any page was cleared. Nothing is cleared if the engine has further damage.
pub(super) fn clear_damaged_pages(engine: &dyn Engine, on_loss: LossHandler<'_>) -> Result<bool, StoreError> {
    let Some(pages) = engine
        .find_damaged_pages(DAMAGED_RECORDS_MAX + 1)
        .ok()
        .filter(|pages| pages.len() <= DAMAGED_RECORDS_MAX)
    else {
        return Ok(false);
    };
    for batch in pages.chunks(RECORDS_PER_CALLBACK) {
        on_loss(DataLoss::Damaged(&batch.iter().map(DamagedRecord::from).collect::<Vec<_>>()))
            .map_err(StoreError::LossHandlerFailed)?;
        // Without the marker, the next scan verifies the indexes, to which a cleared page may belong.
        engine.apply(Batch::new().remove(Space::Metadata, CLEAN_STOP_KEY))?;
        engine.flush()?;
        batch.iter().try_for_each(|page| engine.clear_page(page))?;
    }
    Ok(!pages.is_empty())
}

fn report_and_remove(
    engine: &dyn Engine,
    records: &[DamagedRecord],
    on_loss: LossHandler<'_>,
) -> Result<(), StoreError> {
    on_loss(DataLoss::Damaged(records)).map_err(StoreError::LossHandlerFailed)?;
    let mut batch = Batch::with_capacity(records.len());
    for record in records {
        batch.remove(Space::Entries, record.engine_key.clone());
    }
    Ok(engine.apply(&batch)?)
}

// Scrubbing re-reads the stored records in the background, to find damage before a request needs them.

/// The metadata key of the saved scrub progress.
const SCRUB_PROGRESS_KEY: &[u8] = b"scrub";

/// The result of one scrub step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubBatch {
    /// The number of entries that were verified.
    pub entries: u64,
    /// The total size of their keys and records, in bytes.
    pub bytes: u64,
    /// The key after which the next step continues, or `None` if this step reached the end of the store.
    pub last_key: Option<Key>,
}

impl Store {
    /// Reads entries in token order, starting after the key `after`, and verifies their digests and value
    /// hashes. Tombstones are included. The step ends as soon as it has read `bytes_max` bytes. It takes no
    /// lock, so concurrent writes may or may not be visible.
    ///
    /// Data in the engine's cache is not read from disk again.
    ///
    /// # Errors
    /// Returns an error and stops the store if an entry is damaged or unreadable. See
    /// [`Store::engine_for_recovery`] for how to recover.
    pub fn scrub(&self, after: Option<&Key>, bytes_max: u64) -> Result<ScrubBatch, StoreError> {
        self.ensure_not_stopped()?;
        let mut batch = ScrubBatch::default();
        let mut first_error = None;
        let after = after.map(|key| record::engine_key(key.token().0, key.as_bytes()));
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            let key = match self.decode_scanned_record(engine_key, value) {
                Ok((key, _)) => key,
                Err(error) => {
                    first_error = Some(error);
                    return ControlFlow::Break(());
                }
            };
            batch.entries += 1;
            batch.bytes += (engine_key.len() + value.len()) as u64;
            if batch.bytes < bytes_max {
                return ControlFlow::Continue(());
            }
            batch.last_key = Some(key);
            ControlFlow::Break(())
        };
        let result = self.engine.range(Space::Entries, from, Bound::Unbounded, ValuePart::Full, &mut visit);
        result.map_err(|error| self.fail_read("entries cannot be read", error))?;
        if batch.last_key.is_none() {
            // The records were read with the amendments that are in memory.
            Amendments::read(&*self.amended_engine.inner)
                .map_err(|error| self.fail_read("amendments cannot be read", error))?;
        }
        first_error.map_or(Ok(batch), Err)
    }

    /// Returns the saved scrub progress, or the default if none can be read.
    #[must_use]
    pub fn load_scrub_progress(&self) -> ScrubProgress {
        let stored = self.engine.get(Space::Metadata, SCRUB_PROGRESS_KEY).ok().flatten();
        stored.and_then(|bytes| ScrubProgress::decode(&bytes)).unwrap_or_default()
    }

    /// Saves the scrub progress, which becomes durable with the next flush. If a crash loses it, a few
    /// entries are verified again.
    ///
    /// # Errors
    /// Returns an error if the store has stopped or is closed.
    pub fn save_scrub_progress(&self, progress: &ScrubProgress) -> Result<(), StoreError> {
        let _state = self.lock_for_write()?;
        let mut batch = Batch::new();
        batch.put(Space::Metadata, SCRUB_PROGRESS_KEY, progress.encode());
        self.apply(&batch)
    }
}
