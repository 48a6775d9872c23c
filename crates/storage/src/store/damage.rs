//! What becomes of damaged records. A store that meets one stops; where that is all, and the engine itself has done all
//! that it was asked to, its engine can be opened again without the damaged records, for others to fill.
//!
//! The tree is not mended instead: which digest it has of a record whose head is damaged is not known. And where one record is
//! damaged others may be, so the next opening verifies them all.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use model::Key;

use super::{Store, StoreError, record};
use crate::engine::{Batch, Engine, Space, ValuePart};
use crate::scrub::ScrubProgress;

/// With more damaged records than that the engine as a whole is taken for damaged.
pub const DAMAGED_REMOVED_MAX: usize = 10_000;
/// Damaged records handed over at a time, unless their bytes are more than the other bound.
const RECORDS_PER_CALLBACK: usize = 64;
const BYTES_PER_CALLBACK: usize = 4 << 20;

/// A record that is not what was written, as it lies in the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRecord {
    /// Where it stands: token (8 bytes, big endian) and key, if that is sound.
    pub engine_key: Box<[u8]>,
    /// Whose it is, if that can be told.
    pub key: Option<Key>,
    /// What is wrong with it.
    pub reason: String,
    /// All of its bytes.
    pub bytes: Bytes,
}

/// What an opening found to be lost.
#[derive(Debug, Clone, Copy)]
pub enum DataLoss<'a> {
    /// These records; more may follow.
    Damaged(&'a [DamagedRecord]),
    /// Some, and nothing tells which.
    Gap,
}

impl DataLoss<'_> {
    /// A gap in words for people.
    pub const GAP_MESSAGE: &'static str =
        "records are missing: those on disk do not add up to their checksum";
}

/// Is told of a loss, and takes damaged records over. When it returns it is durable that this node has lost records, and what
/// of their bytes is kept is durable, too: then they are removed from the engine. An error, in words for people, leaves
/// them where they are.
pub type LossHandler<'a> = &'a mut dyn FnMut(DataLoss<'_>) -> Result<(), String>;

/// What is called when the store stops.
pub(crate) type StopCallback = Box<dyn FnOnce() + Send>;

/// Whether, why and how a store has stopped.
#[derive(Default)]
pub(super) struct StopState {
    reason: OnceLock<Arc<str>>,
    /// Something else than a damaged record was met, then or later.
    engine_failed: AtomicBool,
    callbacks: Mutex<Vec<StopCallback>>,
}

impl Store {
    /// Why the store has stopped writing, if it has.
    #[must_use]
    pub fn stop_reason(&self) -> Option<String> {
        self.stop_state.reason.get().map(|reason| reason.to_string())
    }

    /// Calls `then` once the store has stopped: at once if it has. It may be called in the critical section: it must not
    /// call the store.
    pub fn on_stop(&self, callback: Box<dyn FnOnce() + Send>) {
        self.stop_state.lock().push(callback);
        if self.stop_state.reason.get().is_some() {
            self.stop_state.run_callbacks();
        }
    }

    /// The engine of a store that has stopped for damaged records and for nothing else: for [`Store::open_with_recovery`].
    /// None if it has not stopped, or if the engine failed, too: what it then holds is not certain. Waits for a write and
    /// a flush that are under way; this store makes no other. The engine may still take earlier writes, and fail: flush it before you
    /// rely on it.
    #[must_use]
    pub fn engine_for_recovery(&self) -> Option<Arc<dyn Engine>> {
        self.stop_state.reason.get()?;
        let _flush_lock = self.flush_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let _write_lock = self.lock();
        (!self.stop_state.engine_failed.load(Ordering::SeqCst)).then(|| Arc::clone(&self.engine))
    }

    /// Stops all writing for good, unless it has stopped already, and gives the error to return.
    pub(super) fn stop(&self, reason: &str) -> StoreError {
        self.stop_state.engine_failed.store(true, Ordering::SeqCst);
        self.stop_for_damage(reason)
    }

    /// The same where a record, or what goes with one, is not what was written, and the engine has not failed.
    pub(super) fn stop_for_damage(&self, reason: &str) -> StoreError {
        let first_reason = self.stop_state.reason.get_or_init(|| {
            tracing::error!(reason, "the store stops writing");
            reason.into()
        });
        self.stop_state.run_callbacks();
        StoreError::Stopped(Arc::clone(first_reason))
    }

    pub(super) fn ensure_not_stopped(&self) -> Result<(), StoreError> {
        self.stop_state.reason.get().map_or(Ok(()), |reason| Err(StoreError::Stopped(Arc::clone(reason))))
    }
}

impl StopState {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<StopCallback>> {
        self.callbacks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_callbacks(&self) {
        let callbacks = std::mem::take(&mut *self.lock());
        callbacks.into_iter().for_each(|callback| callback());
    }
}

/// Hands the records at these places over, and removes them. They are gone for good with the next flush.
pub(super) fn remove_damaged_records(
    engine: &dyn Engine,
    damaged: &[(Box<[u8]>, String)],
    on_loss: LossHandler<'_>,
) -> Result<(), StoreError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (engine_key, reason) in damaged {
        let Some(value) = engine.get(Space::Entries, engine_key)? else { continue };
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

// Reading what is there again, to find damage before somebody needs it; and a note of how far that has come.

/// Where the note lies.
const SCRUB_PROGRESS_KEY: &[u8] = b"scrub";

/// What a step of a scrub has read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubBatch {
    /// Entries, all of them sound.
    pub entries: u64,
    /// Bytes of their keys and records.
    pub bytes: u64,
    /// The last of them, behind which the next step goes on; none when the end was reached.
    pub last_key: Option<Key>,
}

impl Store {
    /// Reads entries again from behind `after` on, in token order, tombstones too, and proves each by its digest and
    /// the hashes of its values. Ends with the entry that brings it to `bytes_max` bytes. Nothing is locked; what is
    /// written meanwhile may or may not be seen.
    ///
    /// What the engine has in its cache it does not read from the disk again.
    ///
    /// # Errors
    /// When an entry is damaged or cannot be read: the store has stopped, as with any damaged record that is met. See
    /// [`Store::engine_for_recovery`] for what can be done then.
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
        result.map_err(|error| {
            self.stop(&format!("entries cannot be read: {error}"));
            StoreError::Engine(error)
        })?;
        first_error.map_or(Ok(batch), Err)
    }

    /// How far scrubbing had come when that was last noted.
    #[must_use]
    pub fn load_scrub_progress(&self) -> ScrubProgress {
        let stored = self.engine.get(Space::Metadata, SCRUB_PROGRESS_KEY).ok().flatten();
        stored.and_then(|bytes| ScrubProgress::decode(&bytes)).unwrap_or_default()
    }

    /// Notes how far scrubbing has come; durable with the next flush. A note that a crash takes costs a little reading.
    ///
    /// # Errors
    /// When the store has stopped.
    pub fn save_scrub_progress(&self, progress: &ScrubProgress) -> Result<(), StoreError> {
        let _state = self.lock_for_write()?;
        let mut batch = Batch::new();
        batch.put(Space::Metadata, SCRUB_PROGRESS_KEY, progress.encode());
        self.apply(&batch)
    }
}
