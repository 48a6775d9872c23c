//! Records the entries that absent members miss. [`Hints`] explains the design.
//!
//! | file | contents |
//! |---|---|
//! | `log` | the state in memory: the position of each peer, the newest hints, and the limits |
//! | `format` | the encoding of hints, and of the state that a clean stop saves |
//! | `reader` | reading the last hint of each key, in token order |

mod format;
mod log;
mod reader;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use model::NodeId;
use parking_lot::Mutex;

use self::log::{HintLog, LogEnd};
pub use self::reader::{HintPage, HintReader};
use super::Store;
use super::seal::Sealer;
use crate::engine::cache_files::{CacheFile, CacheFiles};
use crate::engine::{Batch, Engine, Space};

/// The upper bound for [`Store::set_hint_limit`].
pub const HINT_BYTES_MAX: u64 = 256 << 20;
/// The hints are written to the file in blocks of at least this size, so a short absence does not touch the disk.
const BLOCK_BYTES_MIN: u64 = 64 << 10;

/// A handle for a store's hints.
///
/// A *hint* is a copy of a small record that was written while another member was away. When that member returns, it
/// receives its hints without a search, and without a read of the engine. All absent members share one log, in which
/// each has a position.
///
/// Hints only save time, because a session follows them. One rule therefore handles all trouble: the whole log is
/// discarded if it gets too large or too old, if its file fails or is damaged, or if the store does not stop cleanly.
/// Every hint is thus an earlier state of an entry in this very store.
///
/// The file has only durable records. [`Hints::open_reader`] and [`Hints::read_page`] are the only methods that do I/O.
#[derive(Clone, Copy)]
pub struct Hints<'a> {
    shared: &'a SharedHints,
    files: Option<&'a dyn CacheFiles>,
}

#[derive(Default)]
pub(super) struct SharedHints {
    log: Mutex<HintLog>,
    /// Mirrors [`HintLog::is_recording`], so that writes take no lock while all members are up.
    is_recording: AtomicBool,
    /// Held while the file is changed. It is taken before `log`, which is never held during I/O.
    file_lock: Mutex<()>,
}

impl SharedHints {
    /// Continues the log that a clean stop has saved for the root of `sealer`. Without a sealer, the log starts empty.
    pub fn open(engine: &dyn Engine, sealer: Option<Sealer<'_>>) -> SharedHints {
        let Some(files) = engine.cache_files() else { return SharedHints::default() };
        let log = sealer.and_then(|sealer| format::read_saved_log(files, sealer));
        if log.is_none() {
            // A file that remains is overwritten.
            let _ = files.remove(CacheFile::Hints);
        }
        SharedHints { log: Mutex::new(log.unwrap_or_default()), ..SharedHints::default() }
    }

    fn update<T>(&self, change: impl FnOnce(&mut HintLog) -> T) -> T {
        let mut log = self.log.lock();
        let result = change(&mut log);
        self.is_recording.store(log.is_recording(), Ordering::Relaxed);
        result
    }
}

impl Store {
    /// Returns the hints for other members.
    #[must_use]
    pub fn hints(&self) -> Hints<'_> {
        Hints { shared: &self.hints, files: self.engine.cache_files() }
    }

    /// Sets the size at which all hints are discarded, which is initially 0. Call this periodically, because it also
    /// removes the file of discarded hints.
    pub fn set_hint_limit(&self, bytes: u64) {
        let hints = self.hints();
        let limit = if hints.files.is_some() { bytes.min(HINT_BYTES_MAX) } else { 0 };
        hints.shared.update(|log| log.set_limit(limit));
        hints.remove_obsolete_file();
    }

    /// Returns the size of all hints.
    #[must_use]
    pub fn hint_bytes(&self) -> u64 {
        self.hints.log.lock().size()
    }
}

impl Hints<'_> {
    /// Records hints for a peer from now on, in addition to any that it still has.
    pub fn start_recording(self, peer: NodeId, now_ms: u64) {
        self.shared.update(|log| log.start_recording(peer, now_ms));
    }

    /// Keeps the hints of a peer that has returned, but records no more for its sake.
    pub fn stop_recording(self, peer: NodeId) {
        self.shared.update(|log| log.stop_recording(peer));
    }

    /// Drops the hints of a peer.
    pub fn remove_peer(self, peer: NodeId) {
        self.shared.update(|log| log.remove_peer(peer));
    }

    /// Discards all hints if the log is too old. It may contain values that have since been deleted.
    pub fn expire(self, now_ms: u64) {
        self.shared.update(|log| log.expire(now_ms));
    }

    /// Records the records of a batch that the engine has accepted. The store calls this for each of its writes.
    pub fn record(self, batch: &Batch) {
        if !self.shared.is_recording.load(Ordering::Relaxed) {
            return;
        }
        self.shared.update(|log| {
            for write in batch.writes() {
                if let (Space::Entries, engine_key, Some(record)) = write.as_parts() {
                    log.append(engine_key, record);
                }
            }
        });
    }

    /// Returns the argument for [`Hints::write_durable`], if a block is due. Call this before a flush starts.
    pub(super) fn prepare_flush(self) -> Option<LogEnd> {
        if !self.shared.is_recording.load(Ordering::Relaxed) {
            return None;
        }
        let log = self.shared.log.lock();
        (log.unwritten_bytes() >= BLOCK_BYTES_MIN).then(|| log.end())
    }

    /// Moves the hints up to `end` to the file. Their records must be durable.
    pub(super) fn write_durable(self, end: LogEnd) {
        let Some(files) = self.files else { return };
        let _file_lock = self.shared.file_lock.lock();
        let Some((offset, block)) = self.shared.update(|log| log.start_write(end)) else { return };
        match files.write(CacheFile::Hints, offset, &block) {
            Ok(()) => self.shared.update(|log| log.finish_write(end)),
            Err(error) => self.discard_after(&error, end),
        }
    }

    /// Completes the file of a store that has stopped cleanly, so that the next start can use it.
    pub(super) fn save(self, sealer: Sealer<'_>) {
        let end = self.shared.log.lock().end();
        let Some(files) = self.files.filter(|_| end.offset > 0) else { return self.remove_obsolete_file() };
        self.write_durable(end);
        let trailer = format::encode_trailer(&self.shared.log.lock(), sealer);
        if self.shared.log.lock().end() == end
            && let Err(error) = files.write(CacheFile::Hints, end.offset, &trailer)
        {
            self.discard_after(&error, end);
        }
        self.remove_obsolete_file();
    }

    /// Discards the log that ended at `end`, unless that has already happened.
    fn discard_after(self, error: &io::Error, end: LogEnd) {
        if self.shared.update(|log| log.discard_generation(end)) {
            tracing::warn!(%error, "the file of hints has failed; absent members will catch up without it");
        }
    }

    fn remove_obsolete_file(self) {
        // The caller measures the disk, and must not wait for a write that hangs.
        let Some(_file_lock) = self.shared.file_lock.try_lock() else { return };
        if self.shared.update(HintLog::take_obsolete_file)
            && let Some(files) = self.files
        {
            // A file that remains is overwritten, or removed by the next start.
            let _ = files.remove(CacheFile::Hints);
        }
    }
}
