//! Makes sled's log durable by syncing it, both in the background and on each flush.
//!
//! sled stores its tree nodes (*pages*) in a log file that is divided into *segments* of a fixed size.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::{fs, io};

use files::{sync_files_except, sync_files_in, sync_parent};
use sled::{Db, LogKind};

use super::SEGMENT_BYTES;
use crate::engine::cache_files::CacheFile;
use crate::engine::marker::FlushMarker;
use crate::engine::sync_thread::SyncThread;

/// The size of a log segment, as an `i64` like sled's log offsets. The sync thread calls a segment a
/// *window*.
const SEGMENT_LEN: i64 = SEGMENT_BYTES as i64;
/// The number of writes between checks of the log's end offset. The number is small because one write may
/// append a page or two, and a page can take up to a sixth of a segment.
const WRITES_PER_SYNC_CHECK: u64 = 4;

/// Tracks the end of sled's log and syncs the log in the background.
///
/// sled assumes that written data is synced. It overwrites a segment once the segment's pages have been
/// copied to later segments, and after a crash it trusts every segment except the newest. A power failure
/// could therefore destroy both the old and the new copy of data that had long been durable.
///
/// To prevent that, segment N is written only after all segments up to N - 2 are synced. As soon as segment N
/// starts, segment N - 1 is synced while writes continue.
///
/// If writes outpace the disk, they wait for a sync. The write buffer applies them, so they never do that while they
/// hold the store's lock.
#[derive(Debug)]
pub(crate) struct SledLog {
    sync_thread: SyncThread,
    pub(super) db: Db,
    write_count: AtomicU64,
    /// The end of the log at the last check.
    pub(super) end_offset: AtomicI64,
    /// Until the log reaches this offset, a recent compaction may cause sled to truncate its file.
    ///
    /// If a compaction moved the pages of an old segment to segment N, sled truncates the old segment as soon
    /// as segment N + 1 starts. Segment N must be durable by then. Below this offset, a new segment is
    /// therefore written only after *all* earlier segments are synced.
    pub(super) truncation_risk_end: AtomicI64,
}

impl SledLog {
    /// Starts the sync thread. The database must have just been opened, and must have written less than one
    /// segment since then.
    pub(super) fn start(dir: &Path, db: &Db) -> ::sled::Result<SledLog> {
        // The thread gets its own file handle, because the OS reports a writeback error once per handle.
        let (file, thread_db, end) = (File::open(dir.join("db"))?, db.clone(), log_end_offset(db)?);
        let sync_thread = SyncThread::start(SEGMENT_LEN, end, move |offset| {
            // `make_stable` makes sled write its buffers to the file, up to this offset.
            thread_db.context.pagecache.log.make_stable(offset - 1)?;
            file.sync_data()
        })?;
        Ok(SledLog {
            sync_thread,
            db: db.clone(),
            write_count: 0.into(),
            end_offset: end.into(),
            truncation_risk_end: 0.into(),
        })
    }

    /// Must be called after each write. Blocks if the log has entered a new segment and the background sync
    /// lags too far.
    pub(super) fn record_write(&self) -> ::sled::Result<()> {
        if self.write_count.fetch_add(1, Ordering::Relaxed).is_multiple_of(WRITES_PER_SYNC_CHECK) {
            self.wait_for_required_syncs()?;
        }
        Ok(())
    }

    /// Finds the end of the log, and waits for the syncs that must precede a write at that offset.
    pub(super) fn wait_for_required_syncs(&self) -> ::sled::Result<()> {
        let end = log_end_offset(&self.db)?;
        self.end_offset.fetch_max(end, Ordering::Relaxed);
        self.sync_thread.advance_to(end)?;
        if end < self.truncation_risk_end.load(Ordering::Relaxed) {
            // Wait for all earlier segments. `window_start` returns the start of the current segment.
            self.sync_thread.wait_until_synced(self.sync_thread.window_start(end))?;
        }
        Ok(())
    }

    /// Writes and syncs the log up to its current end. The call does not wait for concurrent writes beyond
    /// that offset, because they may still be incomplete.
    pub(super) fn sync(&self, flush_state: &mut FlushState) -> ::sled::Result<()> {
        let end = log_end_offset(&self.db)?;
        let segment_start = self.sync_thread.window_start(end);
        self.sync_thread.wait_until_synced(if end < self.truncation_risk_end.load(Ordering::Relaxed) {
            segment_start
        } else {
            segment_start - SEGMENT_LEN
        })?;
        self.db.context.pagecache.log.make_stable(end)?;
        flush_state.sync()?;
        self.sync_thread.mark_synced(segment_start);
        Ok(())
    }
}

/// Returns the end offset of the log. To find it, this reserves an empty log entry and aborts it. sled's
/// recovery skips aborted entries.
fn log_end_offset(db: &Db) -> ::sled::Result<i64> {
    let entry = db.context.pagecache.log.reserve(LogKind::Free, 0, &(), &::sled::pin())?;
    Ok(entry.abort()?.0)
}

/// The state for making a flush durable: separate handles for syncing sled's files, and the number of
/// completed flushes. This *flush count* is stored both in the engine and in a marker file. If the engine's
/// count is lower after a restart, the engine has lost writes.
#[derive(Debug)]
pub(super) struct FlushState {
    log_file: File,
    blobs_dir: PathBuf,
    synced_blobs: BTreeSet<OsString>,
    marker: FlushMarker,
    flush_count: u64,
}

impl FlushState {
    /// Syncs all files that sled wrote while opening, and their directories. Also returns the number of
    /// completed flushes according to the marker file.
    pub(super) fn open(dir: &Path, log_path: PathBuf, blobs_dir: PathBuf) -> io::Result<(FlushState, u64)> {
        let log_file = File::open(log_path)?;
        let (marker, flush_count) = FlushMarker::open(&dir.join("mark"))?;
        sync_files_in(&blobs_dir)?;
        sync_files_except(dir, &CacheFile::ALL.map(CacheFile::name))?;
        sync_parent(dir)?;
        Ok((
            FlushState { log_file, blobs_dir, synced_blobs: BTreeSet::new(), marker, flush_count },
            flush_count,
        ))
    }

    /// Raises the flush count to the count that is stored in the engine, if that is higher.
    pub(super) fn with_recovered_count(mut self, recovered_count: u64) -> FlushState {
        self.flush_count = self.flush_count.max(recovered_count);
        self
    }

    pub(super) fn flush_count(&self) -> u64 {
        self.flush_count
    }

    /// Blocks until everything that sled has written is on stable storage.
    fn sync(&mut self) -> io::Result<()> {
        self.sync_blobs()?;
        self.log_file.sync_data()
    }

    /// Records that flush number `flush_count` is durable.
    pub(super) fn record_flush(&mut self, flush_count: u64) -> io::Result<()> {
        self.flush_count = flush_count;
        self.marker.set(flush_count)
    }

    /// Syncs any new *blobs*, the separate files in which sled stores oversized pages. Pages should be too
    /// small to become blobs, but any blob that appears must be durable.
    fn sync_blobs(&mut self) -> io::Result<()> {
        let mut current_blobs = BTreeSet::new();
        for blob in fs::read_dir(&self.blobs_dir)? {
            let blob = blob?;
            if !self.synced_blobs.contains(&blob.file_name()) {
                tracing::warn!(blob = %blob.path().display(), "sled stored an oversized page in a blob file");
                match files::sync(&blob.path()) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            current_blobs.insert(blob.file_name());
        }
        if !current_blobs.is_subset(&self.synced_blobs) {
            files::sync(&self.blobs_dir)?;
        }
        self.synced_blobs = current_blobs;
        Ok(())
    }
}
