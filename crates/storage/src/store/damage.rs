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
use crate::engine::{Batch, Engine, Part, Space};
use crate::scrub::Progress;

/// With more damaged records than that the engine as a whole is taken for damaged.
pub const DAMAGED_TAKEN_OUT_MAX: usize = 10_000;
/// Damaged records handed over at a time, unless their bytes are more than the other bound.
const RECORDS_A_CALL: usize = 64;
const BYTES_A_CALL: usize = 4 << 20;

/// A record that is not what was written, as it lies in the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRecord {
    /// Where it stands: token (8 bytes, big endian) and key, if that is sound.
    pub at: Box<[u8]>,
    /// Whose it is, if that can be told.
    pub key: Option<Key>,
    /// What is wrong with it.
    pub why: String,
    /// All of its bytes.
    pub bytes: Bytes,
}

/// What an opening found to be lost.
#[derive(Debug, Clone, Copy)]
pub enum Loss<'a> {
    /// These records; more may follow.
    Damaged(&'a [DamagedRecord]),
    /// Some, and nothing tells which.
    Gap,
}

impl Loss<'_> {
    /// A gap in words for people.
    pub const GAP: &'static str = "records are missing: those on disk do not add up to their checksum";
}

/// Is told of a loss, and takes damaged records over. When it returns it is durable that this node has lost records, and what
/// of their bytes is kept is durable, too: then they are removed from the engine. An error, in words for people, leaves
/// them where they are.
pub type SetAside<'a> = &'a mut dyn FnMut(Loss<'_>) -> Result<(), String>;

/// What is called when the store stops.
pub(crate) type OnStop = Box<dyn FnOnce() + Send>;

/// Whether, why and how a store has stopped.
#[derive(Default)]
pub(super) struct Stopping {
    reason: OnceLock<Arc<str>>,
    /// Something else than a damaged record was met, then or later.
    unsound: AtomicBool,
    then: Mutex<Vec<OnStop>>,
}

impl Store {
    /// Why the store has stopped writing, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.stopping.reason.get().map(|reason| reason.to_string())
    }

    /// Calls `then` once the store has stopped: at once if it has. It may be called in the critical section: it must not
    /// call the store.
    pub fn on_stop(&self, then: Box<dyn FnOnce() + Send>) {
        self.stopping.lock().push(then);
        if self.stopping.reason.get().is_some() {
            self.stopping.tell();
        }
    }

    /// The engine of a store that has stopped for damaged records and for nothing else: for [`Store::open_healing`].
    /// None if it has not stopped, or if the engine failed, too: what it then holds is not certain. Waits for a write and
    /// a flush that are under way; this store makes no other. The engine may still take earlier writes, and fail: flush it before you
    /// rely on it.
    #[must_use]
    pub fn give_up(&self) -> Option<Arc<dyn Engine>> {
        self.stopping.reason.get()?;
        let _no_flush = self.flushing.lock().unwrap_or_else(PoisonError::into_inner);
        let _no_write = self.lock();
        (!self.stopping.unsound.load(Ordering::SeqCst)).then(|| Arc::clone(&self.engine))
    }

    /// Stops all writing for good, unless it has stopped already, and gives the error to return.
    pub(super) fn stop(&self, reason: &str) -> StoreError {
        self.stopping.unsound.store(true, Ordering::SeqCst);
        self.stop_for_damage(reason)
    }

    /// The same where a record, or what goes with one, is not what was written, and the engine has not failed.
    pub(super) fn stop_for_damage(&self, reason: &str) -> StoreError {
        let first = self.stopping.reason.get_or_init(|| {
            tracing::error!(reason, "the store stops writing");
            reason.into()
        });
        self.stopping.tell();
        StoreError::Stopped(Arc::clone(first))
    }

    pub(super) fn refuse_if_stopped(&self) -> Result<(), StoreError> {
        self.stopping.reason.get().map_or(Ok(()), |reason| Err(StoreError::Stopped(Arc::clone(reason))))
    }
}

impl Stopping {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<OnStop>> {
        self.then.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tell(&self) {
        let then = std::mem::take(&mut *self.lock());
        then.into_iter().for_each(|then| then());
    }
}

/// Hands the records at these places over, and removes them. They are gone for good with the next flush.
pub(super) fn take_out(
    engine: &dyn Engine,
    damaged: &[(Box<[u8]>, String)],
    set_aside: SetAside<'_>,
) -> Result<(), StoreError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (at, why) in damaged {
        let Some(value) = engine.get(Space::Entries, at)? else { continue };
        bytes += value.len();
        let key = record::read_scanned_key(at).ok().map(|(_, key)| key);
        records.push(DamagedRecord { at: at.clone(), key, why: why.clone(), bytes: value });
        if records.len() >= RECORDS_A_CALL || bytes >= BYTES_A_CALL {
            remove(engine, &std::mem::take(&mut records), &mut *set_aside)?;
            bytes = 0;
        }
    }
    if records.is_empty() { Ok(()) } else { remove(engine, &records, set_aside) }
}

fn remove(engine: &dyn Engine, records: &[DamagedRecord], set_aside: SetAside<'_>) -> Result<(), StoreError> {
    set_aside(Loss::Damaged(records)).map_err(StoreError::NotSetAside)?;
    let mut batch = Batch::with_room(records.len());
    for record in records {
        batch.remove(Space::Entries, record.at.clone());
    }
    Ok(engine.apply(&batch)?)
}

// Reading what is there again, to find damage before somebody needs it; and a note of how far that has come.

/// Where the note lies.
const AT: &[u8] = b"scrub";

/// What a step of a scrub has read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// Entries, all of them sound.
    pub entries: u64,
    /// Bytes of their keys and records.
    pub bytes: u64,
    /// The last of them, behind which the next step goes on; none when the end was reached.
    pub last: Option<Key>,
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
    /// [`Store::give_up`] for what can be done then.
    pub fn scrub(&self, after: Option<&Key>, bytes_max: u64) -> Result<Scrubbed, StoreError> {
        self.refuse_if_stopped()?;
        let mut scrubbed = Scrubbed::default();
        let mut wrong = None;
        let after = after.map(|key| record::entry_key(key.token().0, key.as_bytes()));
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut visit = |at: &[u8], value: &[u8]| {
            let key = match self.scanned(at, value) {
                Ok((key, _)) => key,
                Err(error) => {
                    wrong = Some(error);
                    return ControlFlow::Break(());
                }
            };
            scrubbed.entries += 1;
            scrubbed.bytes += (at.len() + value.len()) as u64;
            if scrubbed.bytes < bytes_max {
                return ControlFlow::Continue(());
            }
            scrubbed.last = Some(key);
            ControlFlow::Break(())
        };
        let scan = self.engine.range(Space::Entries, from, Bound::Unbounded, Part::Whole, &mut visit);
        scan.map_err(|error| {
            self.stop(&format!("entries cannot be read: {error}"));
            StoreError::Engine(error)
        })?;
        wrong.map_or(Ok(scrubbed), Err)
    }

    /// How far scrubbing had come when that was last noted.
    #[must_use]
    pub fn scrub_noted(&self) -> Progress {
        let noted = self.engine.get(Space::Notes, AT).ok().flatten();
        noted.and_then(|bytes| Progress::parse(&bytes)).unwrap_or_default()
    }

    /// Notes how far scrubbing has come; durable with the next flush. A note that a crash takes costs a little reading.
    ///
    /// # Errors
    /// When the store has stopped.
    pub fn note_scrub(&self, progress: &Progress) -> Result<(), StoreError> {
        let _state = self.lock_to_write()?;
        let mut batch = Batch::new();
        batch.put(Space::Notes, AT, progress.form());
        self.apply(&batch)
    }
}
