//! A write buffer in front of a disk engine, so that the store's lock is not held while the engine writes.
//!
//! While the commit log is in use (see `commit_log`), writes go to a memtable, and a flush only appends them to the log.
//! A background thread writes the checkpoint of each full memtable.
//!
//! Otherwise each batch is *sealed*: it is queued for that thread as it is, and a flush applies the queue and flushes the
//! engine. A member starts the log when it flushes ordinary writes or repairs scattered keys, and stops it for bulk data (see `queue`). A follower
//! does not wait for flushes, and has no log.
//!
//! The batches of a bulk load may stay sealed for longer, until they are worth a file (see `ingestion`). A
//! *write-through* buffer holds only those, and has no thread: any other batch is in the engine when `apply` returns.
//!
//! Reads check the buffered writes first and then the engine. A write leaves the buffer only after it has
//! been applied to the engine, so no read misses it. A read of a single record tries a cache before both (see
//! `record_cache`). A *space* is one of the engine's keyspaces.

pub(crate) mod commit_log;
mod ingestion;
mod memtable;
mod memtable_limit;
mod overlay;
mod queue;
mod record_cache;
mod sealed;
mod writer;

use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use bytes::Bytes;

use self::commit_log::LOG_ROW_KEY;
use self::commit_log::replay::RecoveredLog;
use self::overlay::{Overlay, Scan};
use self::queue::{BULK_WEIGHT_MIN, BatchProfile, Layer};
use self::record_cache::RecordCache;
use self::sealed::SealedBatch;
use self::writer::Shared;
use crate::engine::cache_files::{CacheDir, CacheFiles};
use crate::engine::disk::EngineOptions;
use crate::engine::reserve::{self, Reserve};
use crate::engine::{
    BaseEngine, Batch, BatchKind, BufferControl, DamagedPage, DiskUsage, Engine, EngineError,
    EngineProperties, KeyVisitor, MaintenanceContext, Space, ValuePart, Visitor, WriteOp,
};

/// A batch with this many writes or bytes of values is not cached. Such batches come from repairs and loads, whose
/// records would evict those that clients use.
const UNCACHED_WRITES_MIN: usize = 64;
const UNCACHED_BYTES_MIN: usize = 64 << 10;
/// A batch with a value of this size is bulk data.
const BULK_VALUE_BYTES_MIN: usize = 256 << 10;
/// A memtable gets its checkpoint after this many maintenance steps without a write, which take about two seconds.
const IDLE_STEPS: u32 = 8;
/// A heavy memtable gets it in the first pause, because later writes or a repair would otherwise compete with it.
const PAUSE_STEPS: u32 = 2;
/// A scan that passes this many buffered removals starts a checkpoint. The time indexes are consumed from the front, so
/// each later scan would pass them again.
const SCANNED_REMOVALS_MAX: usize = 1024;

/// An engine together with its buffered writes. Reads see both. Dropping the buffer applies the remaining
/// writes and closes the log, unless the engine has failed.
pub(crate) struct WriteBuffer<E: BaseEngine + 'static> {
    shared: Arc<Shared<E>>,
    record_cache: Option<RecordCache>,
    /// The size of all caches, on which that of a memtable depends.
    cache_bytes: u64,
    thread: Option<JoinHandle<()>>,
    is_write_through: bool,
    cache_dir: Option<CacheDir>,
}

impl<E: BaseEngine + 'static> WriteBuffer<E> {
    /// Creates a buffer that keeps a commit log in the engine's directory, and that resumes `recovered`.
    pub(crate) fn with_log(
        engine: E,
        dir: &Path,
        options: &EngineOptions,
        recovered: Option<RecoveredLog>,
    ) -> Result<WriteBuffer<E>, EngineError> {
        let mut buffer = WriteBuffer::new(engine, options.record_cache_bytes(), Some(dir.into()));
        buffer.cache_bytes = options.total_cache_bytes();
        buffer.update_memtable_limit();
        if let Some(recovered) = recovered {
            buffer.shared.resume_log(recovered.resume(dir)?, recovered.memtables);
        }
        Ok(buffer)
    }

    pub(crate) fn without_log(engine: E) -> WriteBuffer<E> {
        WriteBuffer::new(engine, 0, None)
    }

    pub(crate) fn write_through(engine: E) -> WriteBuffer<E> {
        let mut buffer = WriteBuffer::without_log(engine);
        buffer.is_write_through = true;
        buffer
    }

    fn new(engine: E, record_cache_bytes: u64, log_dir: Option<PathBuf>) -> WriteBuffer<E> {
        let cache_dir = log_dir.clone().map(CacheDir);
        let (shared, record_cache) =
            (Arc::new(Shared::new(engine, log_dir)), RecordCache::new(record_cache_bytes));
        WriteBuffer { shared, record_cache, cache_bytes: 0, thread: None, is_write_through: false, cache_dir }
    }

    /// Starts the background thread, which every buffer needs unless it is write-through.
    pub(crate) fn start(mut self) -> Result<WriteBuffer<E>, EngineError> {
        let thread_shared = Arc::clone(&self.shared);
        let thread = std::thread::Builder::new().name("writes".into()).spawn(move || thread_shared.run());
        self.thread = Some(thread.map_err(|error| EngineError::io("start a thread for writes", &error))?);
        Ok(self)
    }

    fn update_memtable_limit(&self) {
        let Some(log_dir) = &self.shared.log_dir else { return };
        let is_small_disk = reserve::is_needed_on(log_dir);
        let limit =
            memtable_limit::weight_max(self.cache_bytes, self.shared.engine.paged_bytes(), is_small_disk);
        self.shared.lock().queue.memtable_weight_max = limit;
    }

    fn cache_for(&self, space: Space) -> Option<&RecordCache> {
        self.record_cache.as_ref().filter(|_| space == Space::Entries)
    }

    fn has_buffered_writes(&self, space: Space) -> bool {
        self.shared.buffered_spaces.load(Ordering::Acquire) & space_bit(space) != 0
    }

    fn get_buffered(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        self.has_buffered_writes(space).then(|| self.shared.lock().queue.get(space, key)).flatten()
    }

    /// Runs `scan_engine`, and overlays the buffered writes on the rows that it passes to `visit`. The log row is hidden,
    /// so that a copy of all rows does not refer to a log.
    fn scan_merged(
        &self,
        scan: Scan<'_>,
        visit: Visitor<'_>,
        scan_engine: impl FnOnce(Visitor<'_>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let layers =
            self.has_buffered_writes(scan.space).then(|| self.shared.lock().queue.overlapping_layers(scan));
        let (mut overlay, mut flow) =
            (Overlay::new(layers.unwrap_or_default(), scan), ControlFlow::Continue(()));
        if overlay.next_key().is_none() && scan.space != Space::Metadata {
            return scan_engine(visit);
        }
        scan_engine(&mut |key, value| {
            if (scan.space, key) != (Space::Metadata, LOG_ROW_KEY) {
                flow = overlay.visit_up_to(key, value, visit);
            }
            flow
        })?;
        if flow.is_continue() {
            overlay.visit_rest(visit);
        }
        if overlay.removal_count >= SCANNED_REMOVALS_MAX {
            self.shared.request_checkpoint(&mut self.shared.lock(), 1);
        }
        Ok(())
    }
}

impl<E: BaseEngine + 'static> Drop for WriteBuffer<E> {
    /// Waits for the background thread to exit, so that the engine is closed and its directory can be
    /// reopened once this returns.
    fn drop(&mut self) {
        self.shared.lock().shutdown = true;
        self.shared.work_available.notify_one();
        let _result = self.thread.take().map(JoinHandle::join);
        let _result = self.shared.close_log();
    }
}

impl<E: BaseEngine + 'static> Engine for WriteBuffer<E> {
    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError> {
        let mut read = || match self.get_buffered(space, key) {
            Some(buffered) => Ok(buffered),
            None => self.shared.engine.get_if(space, key, should_read),
        };
        match self.cache_for(space) {
            Some(cache) => cache.get_or_read(key, read),
            None => read(),
        }
    }

    fn get_value_head(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(record) = self.cache_for(space).and_then(|cache| cache.get(key)) {
            return Ok(Some(record));
        }
        self.get_buffered(space, key).map_or_else(|| self.shared.engine.get_value_head(space, key), Ok)
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let scan = |visit: Visitor<'_>| self.shared.engine.range(space, from, to, part, visit);
        self.scan_merged(Scan { space, range: (from, to), reverse: false }, visit, scan)
    }

    fn range_keys_rev(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: KeyVisitor<'_>,
    ) -> Result<(), EngineError> {
        let scan = |visit: Visitor<'_>| {
            self.shared.engine.range_keys_rev(space, from, to, &mut |key| visit(key, &[]))
        };
        self.scan_merged(Scan { space, range: (from, to), reverse: true }, &mut |key, _| visit(key), scan)
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        let ingestion_bytes =
            self.shared.ingestion_policy.admit(batch, self.shared.reserve.get().map(Arc::as_ref));
        if self.is_write_through && ingestion_bytes.is_none() {
            self.shared.apply_all()?;
            return self.shared.engine.apply(batch);
        }
        let spaces = space_mask(batch.writes().iter());
        let is_large =
            |write: &WriteOp| write.as_parts().2.is_some_and(|value| value.len() >= BULK_VALUE_BYTES_MIN);
        let weight = memtable::weight(batch);
        let is_logged_load = batch.kind == BatchKind::ScatteredLoad
            && ingestion_bytes.is_none()
            && self.shared.try_log_load(weight);
        let bypasses_log = batch.is_load() && !is_logged_load;
        let profile = BatchProfile {
            weight,
            is_bulk: bypasses_log || batch.writes().iter().any(is_large),
            has_records: ingestion::changes_records(batch),
        };
        let seal = || SealedBatch::new(batch.clone(), ingestion_bytes);
        // A load is usually sealed, and is sorted before readers have to wait for the lock.
        let sealed_batch = bypasses_log.then(seal);
        let mut state = self.shared.lock_when_not_full();
        state.ensure_not_failed()?;
        if batch.is_empty() {
            return Ok(());
        }
        state.idle_steps = 0;
        self.shared.buffered_spaces.fetch_or(spaces, Ordering::Release);
        // A reader that misses the cache from now on waits for the lock, and then finds the batch.
        if let Some(cache) = &self.record_cache {
            cache.apply(
                batch,
                batch.writes().len() < UNCACHED_WRITES_MIN && value_bytes(batch) < UNCACHED_BYTES_MIN,
            );
        }
        match state.queue.route(profile) {
            Some(memtable) => memtable.insert(batch),
            None => state.queue.layers.push_back(Layer::Sealed(Arc::new(sealed_batch.unwrap_or_else(seal)))),
        }
        self.shared.update_backpressure(&mut state);
        let is_due = state.queue.active.is_none() && self.shared.ingestion_policy.is_due(&state.queue.layers);
        drop(state);
        if is_due && self.is_write_through {
            self.shared.apply_all()?;
        } else if is_due {
            self.shared.work_available.notify_one();
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.shared.flush()
    }

    fn find_damaged_pages(&self, limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        self.shared.engine.find_damaged_pages(limit)
    }

    fn clear_page(&self, page: &DamagedPage) -> Result<(), EngineError> {
        // This change is not in the log, so the next flush might not cover it.
        let result = self.shared.engine.clear_page(page).and_then(|()| self.shared.engine.flush());
        // The keys of a damaged page are unknown.
        self.clear_record_cache();
        result
    }

    fn has_write_capacity(&self) -> bool {
        !self.shared.full.load(Ordering::Relaxed) && self.shared.engine.has_write_capacity()
    }

    fn wait_for_write_capacity(&self) {
        if self.shared.full.load(Ordering::Relaxed) {
            drop(self.shared.lock_when_not_full());
        }
        self.shared.engine.wait_for_write_capacity();
    }

    fn disk_usage(&self) -> DiskUsage {
        // The memtables and the batches that wait to be ingested may need space in both the journal and a table.
        let state = self.shared.lock();
        let waiting_bytes =
            (ingestion::waiting_bytes(&state.queue.layers) + state.queue.memtable_weight()) as u64;
        drop(state);
        let usage = self.shared.engine.disk_usage();
        DiskUsage { headroom: usage.headroom + 2 * waiting_bytes, ..usage }
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        self.update_memtable_limit();
        let mut state = self.shared.lock();
        state.ensure_not_failed()?;
        state.idle_steps = state.idle_steps.saturating_add(1);
        let is_idle = state.idle_steps >= IDLE_STEPS;
        // Writes that nobody has flushed, such as the progress of a scrub, are no reason to touch the disk.
        if state.idle_steps >= PAUSE_STEPS
            && state.queue.active.as_ref().is_some_and(|active| active.has_frames())
        {
            self.shared.request_checkpoint(&mut state, if is_idle { 1 } else { BULK_WEIGHT_MIN });
        }
        let is_logging = state.queue.active.is_some();
        drop(state);
        if is_idle {
            self.shared.shrink_log();
        }
        if is_logging && self.shared.log_dir.as_deref().is_some_and(commit_log::lacks_a_file) {
            tracing::warn!("the commit log was removed; writes bypass it until the next start");
            self.shared.close_log()?;
        }
        self.shared.fail_on_error(self.shared.engine.run_maintenance(maintenance))
    }

    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        self.shared.apply_all()?;
        self.shared.fail_on_error(self.shared.engine.compact(maintenance))
    }

    fn properties(&self) -> EngineProperties {
        self.shared.engine.properties()
    }

    fn as_buffer(&self) -> Option<&dyn BufferControl> {
        Some(self)
    }

    fn cache_files(&self) -> Option<&dyn CacheFiles> {
        Some(self.cache_dir.as_ref()?)
    }
}

impl<E: BaseEngine + 'static> BufferControl for WriteBuffer<E> {
    fn close_log(&self) -> Result<(), EngineError> {
        self.shared.close_log()
    }

    fn prepare_for_restart(&self) {
        if let Err(error) = self.shared.engine.prepare_for_restart() {
            tracing::warn!(%error, "all writes are durable, but the next start will take longer");
        }
    }

    fn clear_record_cache(&self) {
        self.record_cache.iter().for_each(RecordCache::clear);
    }

    fn set_reserve(&self, reserve: Arc<Reserve>) {
        let _ = self.shared.reserve.set(reserve);
    }
}

/// Returns the first eight bytes of a key, or 0 for a shorter key. In `Space::Entries`, each key starts with
/// an 8-byte hash of the client's key, so these prefixes rarely collide.
fn key_prefix(key: &[u8]) -> u64 {
    key.first_chunk().map_or(0, |prefix| u64::from_ne_bytes(*prefix))
}

fn space_bit(space: Space) -> u8 {
    1 << space.index()
}

/// Returns the mask of the spaces that `writes` modify.
fn space_mask<'a>(writes: impl Iterator<Item = &'a WriteOp>) -> u8 {
    writes.fold(0, |mask, write| mask | space_bit(write.as_parts().0))
}

/// Returns the total size of the values in a batch.
fn value_bytes(batch: &Batch) -> usize {
    batch.writes().iter().map(|write| write.as_parts().2.map_or(0, Bytes::len)).sum()
}

#[cfg(test)]
pub(crate) mod tests;
