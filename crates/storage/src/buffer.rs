//! A write buffer in front of a disk engine, so that the store's lock is not held while the engine writes.
//!
//! A large batch, such as the entries received during a repair, is *sealed* immediately: it is queued for a
//! background thread while the caller continues. Small batches, such as client writes, first accumulate as
//! *active* batches, because waking the thread would take longer than writing a small batch. Once enough
//! active batches have accumulated, they are joined into one sealed batch. A flush also seals the active
//! batches. It then applies the sealed batches itself, instead of waking the background thread.
//!
//! The batches of a bulk load may stay sealed for longer, until they are worth a file (see `ingestion`). A
//! *write-through* buffer holds only those, and has no thread: any other batch is in the engine when `apply` returns.
//!
//! Reads check the buffered batches first and then the engine. A batch leaves the buffer only after it has
//! been applied to the engine, so no read misses it. A read of a single record tries a cache before both (see
//! `record_cache`). A *space* is one of the engine's keyspaces.

mod ingestion;
mod record_cache;
mod sealed;

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow, RangeBounds};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;

use bytes::Bytes;

use self::ingestion::IngestionPolicy;
use self::record_cache::RecordCache;
use self::sealed::{BufferedValue, OverlayCursor, SealedBatch};
use crate::checksum;
use crate::engine::{
    Batch, DamagedPage, DiskUsage, Engine, EngineError, KeyRange, KeyVisitor, MaintenanceContext, Space,
    ValuePart, Visitor, WriteOp, catch_panic, is_empty_range,
};
use crate::reserve::Reserve;

/// A batch is sealed once it has this many writes, or `SEAL_BYTES_MIN` bytes of values.
const SEAL_WRITES_MIN: usize = 64;
const SEAL_BYTES_MIN: usize = 64 << 10;
/// The backpressure limits on the backlog of sealed batches: the number of batches, of writes and of value
/// bytes. Once a limit is reached, writers block until the backlog is below half of every limit. Without this
/// hysteresis, a repair would take all freed capacity before other writers got any.
///
/// The limits also bound how long a flush waits for earlier writes, typically to a few milliseconds. Batches that
/// wait to be ingested have their own, larger limit.
const SEALED_BATCHES_MAX: usize = 64;
const SEALED_WRITES_MAX: usize = 1024;
const SEALED_BYTES_MAX: usize = 4 << 20;

/// An engine together with its buffered writes. Reads see both. Dropping the buffer applies the remaining
/// writes, unless the engine has failed.
pub(crate) struct WriteBuffer<E: Engine + 'static> {
    shared: Arc<Shared<E>>,
    record_cache: Option<RecordCache>,
    thread: Option<JoinHandle<()>>,
    is_write_through: bool,
}

struct Shared<E> {
    engine: E,
    state: Mutex<BufferState>,
    /// A mask with the [`space_bit`] of each space that has buffered writes. Reads of other spaces skip the
    /// lock.
    buffered_spaces: AtomicU8,
    /// Whether writers must block because of backpressure. Always false once the engine has failed. It is
    /// modified only while `state` is locked.
    full: AtomicBool,
    /// Wakes the background thread when a batch is sealed, or on shutdown.
    work_available: Condvar,
    /// Notified when a sealed batch has been applied or the engine has failed.
    batch_applied: Condvar,
    ingestion_policy: IngestionPolicy,
    /// Preallocated disk space that can be released if the disk is full.
    reserve: OnceLock<Arc<Reserve>>,
}

#[derive(Default)]
struct BufferState {
    /// The sealed batches that have not been applied yet, oldest first.
    sealed: VecDeque<Arc<SealedBatch>>,
    /// Whether a thread is currently applying the oldest sealed batch.
    is_applying: bool,
    /// The unsealed writes, which are newer than all sealed batches.
    active: ActiveBatches,
    /// The total number of batches that have ever been sealed.
    sealed_count: u64,
    /// The error after which the engine accepts no more writes. Buffered batches are retained so that reads
    /// still see them.
    failure: Option<EngineError>,
    shutdown: bool,
}

impl<E: Engine + 'static> WriteBuffer<E> {
    pub(crate) fn start(engine: E, record_cache_bytes: u64) -> Result<WriteBuffer<E>, EngineError> {
        let mut buffer = WriteBuffer::new(engine, record_cache_bytes);
        let thread_shared = Arc::clone(&buffer.shared);
        let thread = std::thread::Builder::new().name("writes".into()).spawn(move || thread_shared.run());
        buffer.thread = Some(thread.map_err(|error| EngineError::io("start a thread for writes", &error))?);
        Ok(buffer)
    }

    pub(crate) fn write_through(engine: E) -> WriteBuffer<E> {
        let mut buffer = WriteBuffer::new(engine, 0);
        buffer.is_write_through = true;
        buffer
    }

    /// Creates a buffer without starting its background thread.
    fn new(engine: E, record_cache_bytes: u64) -> WriteBuffer<E> {
        let shared = Arc::new(Shared {
            ingestion_policy: IngestionPolicy::new(&engine),
            engine,
            state: Mutex::default(),
            buffered_spaces: AtomicU8::new(0),
            full: AtomicBool::new(false),
            work_available: Condvar::new(),
            batch_applied: Condvar::new(),
            reserve: OnceLock::new(),
        });
        let record_cache = RecordCache::new(record_cache_bytes);
        WriteBuffer { shared, record_cache, thread: None, is_write_through: false }
    }

    fn cache_for(&self, space: Space) -> Option<&RecordCache> {
        self.record_cache.as_ref().filter(|_| space == Space::Entries)
    }
}

impl<E: Engine + 'static> Drop for WriteBuffer<E> {
    /// Waits for the background thread to exit, so that the engine is closed and its directory can be
    /// reopened once this returns.
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.seal_active();
        state.shutdown = true;
        drop(state);
        self.shared.work_available.notify_one();
        let _result = self.thread.take().map(JoinHandle::join);
        if self.is_write_through {
            let _result = self.shared.apply_all();
        }
    }
}

impl BufferState {
    fn push_sealed(&mut self, sealed_batch: SealedBatch) {
        self.sealed.push_back(Arc::new(sealed_batch));
        self.sealed_count += 1;
    }

    /// Joins the active batches, if there are any, into one sealed batch.
    fn seal_active(&mut self) {
        if !self.active.batches.is_empty() {
            let batch = self.active.take();
            self.push_sealed(SealedBatch::new(batch));
        }
    }

    /// Returns whether the backlog has reached `1 / divisor` of any backpressure limit.
    fn backlog_reaches_limit_divided_by(&self, divisor: usize) -> bool {
        let backlog = self.sealed.iter().filter(|sealed_batch| sealed_batch.ingestion_bytes.is_none());
        let writes: usize = backlog.clone().map(|sealed_batch| sealed_batch.batch.writes().len()).sum();
        let bytes: usize = backlog.clone().map(|sealed_batch| sealed_batch.bytes).sum();
        backlog.count() * divisor >= SEALED_BATCHES_MAX
            || writes * divisor >= SEALED_WRITES_MAX
            || bytes * divisor >= SEALED_BYTES_MAX
    }

    /// Returns the oldest sealed batches that can be applied together: either one ordinary batch, or up to `limit`
    /// batches that wait to be ingested.
    fn oldest_run(&self, limit: u64) -> Vec<Arc<SealedBatch>> {
        let run_len = self.sealed.iter().take_while(|batch| batch.ingestion_bytes.is_some()).count();
        self.sealed.iter().take(limit.min(run_len.max(1) as u64) as usize).cloned().collect()
    }

    /// Returns the mask of the spaces that have buffered writes.
    fn buffered_spaces(&self) -> u8 {
        let is_in_sealed =
            |space: &Space| self.sealed.iter().any(|sealed_batch| !sealed_batch.positions(*space).is_empty());
        let active_spaces = space_mask(self.active.writes());
        Space::ALL.into_iter().filter(is_in_sealed).fold(active_spaces, |mask, space| mask | space_bit(space))
    }

    /// Returns the number of sealed batches that have been applied to the engine.
    fn applied_count(&self) -> u64 {
        self.sealed_count - self.sealed.len() as u64
    }

    fn ensure_not_failed(&self) -> Result<(), EngineError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

impl<E: Engine> Shared<E> {
    fn lock(&self) -> MutexGuard<'_, BufferState> {
        // Poisoning can be ignored, because no panic can leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until the buffer has capacity, and returns the lock.
    fn lock_when_not_full(&self) -> MutexGuard<'_, BufferState> {
        let is_full = |_: &mut BufferState| self.full.load(Ordering::Relaxed);
        self.batch_applied.wait_while(self.lock(), is_full).unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the backlog has reached `1 / divisor` of the point at which writers block.
    fn is_backlogged(&self, state: &BufferState, divisor: usize) -> bool {
        state.backlog_reaches_limit_divided_by(divisor) || self.ingestion_policy.is_full(&state.sealed)
    }

    fn run(&self) {
        loop {
            let is_idle =
                |state: &mut BufferState| !self.ingestion_policy.is_due(&state.sealed) && !state.shutdown;
            let state =
                self.work_available.wait_while(self.lock(), is_idle).unwrap_or_else(PoisonError::into_inner);
            let (up_to, shutdown) = (state.sealed_count, state.shutdown);
            drop(state);
            if self.apply_up_to(up_to).is_err() || shutdown {
                return;
            }
        }
    }

    /// Blocks until all writes that are buffered now have been applied.
    fn apply_all(&self) -> Result<(), EngineError> {
        let mut state = self.lock();
        state.seal_active();
        let up_to = state.sealed_count;
        drop(state);
        self.apply_up_to(up_to)
    }

    /// Blocks until `target_count` sealed batches have been applied since the buffer was created. The calling
    /// thread applies batches itself whenever no other thread is doing so.
    fn apply_up_to(&self, target_count: u64) -> Result<(), EngineError> {
        while self.apply_oldest(target_count)? {}
        Ok(())
    }

    /// Applies the oldest run of sealed batches, unless `target_count` batches have already been applied in total.
    /// Returns whether it applied a batch.
    fn apply_oldest(&self, target_count: u64) -> Result<bool, EngineError> {
        let another_thread_is_applying =
            |state: &mut BufferState| state.is_applying && state.applied_count() < target_count;
        let mut state = self
            .batch_applied
            .wait_while(self.lock(), another_thread_is_applying)
            .unwrap_or_else(PoisonError::into_inner);
        state.ensure_not_failed()?;
        let run = state.oldest_run(target_count.saturating_sub(state.applied_count()));
        if run.is_empty() {
            return Ok(false);
        }
        state.is_applying = true;
        drop(state);
        self.release_reserve_if_needed(
            run.iter().map(|batch| batch.ingestion_bytes.unwrap_or(batch.bytes)).sum(),
        );
        let result = catch_panic("write", || ingestion::apply_run(&self.engine, &run));
        let mut state = self.lock();
        state.is_applying = false;
        match &result {
            Ok(()) => {
                state.sealed.drain(..run.len());
                self.buffered_spaces.store(state.buffered_spaces(), Ordering::Release);
                // Blocked writers resume once the backlog is below half of every limit.
                self.full.fetch_and(self.is_backlogged(&state, 2), Ordering::Relaxed);
                drop(state);
                self.batch_applied.notify_all();
            }
            Err(error) => {
                self.fail(state, error);
                // The next write or flush returns this error. Log it too, because an idle node may never make
                // such a call.
                tracing::error!(%error, "the engine failed and accepts no more writes");
            }
        }
        result.map(|()| true)
    }

    /// Releases reserved disk space if a write of `bytes` might not fit otherwise. This must happen before
    /// the write, because the store accepts no more writes once one has failed.
    fn release_reserve_if_needed(&self, bytes: usize) {
        if let Some(reserve) = self.reserve.get() {
            reserve.make_space_for(bytes as u64);
        }
    }

    /// Records an engine failure, which stops further writes, and wakes all blocked threads.
    fn fail(&self, mut state: MutexGuard<'_, BufferState>, error: &EngineError) {
        state.failure = Some(error.clone());
        self.full.store(false, Ordering::Relaxed);
        drop(state);
        self.batch_applied.notify_all();
    }

    fn has_buffered_writes(&self, space: Space) -> bool {
        self.buffered_spaces.load(Ordering::Acquire) & space_bit(space) != 0
    }

    /// Returns the newest buffered write to a key: `Some(None)` for a removal, or `None` if no write is
    /// buffered.
    fn get_buffered(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        if !self.has_buffered_writes(space) {
            return None;
        }
        let state = self.lock();
        let find_in_sealed =
            || state.sealed.iter().rev().find_map(|sealed_batch| sealed_batch.get(space, key));
        state.active.get(space, key).or_else(find_in_sealed).map(Option::<&Bytes>::cloned)
    }

    /// Returns the buffered batches that may affect `range`, newest first. All other writes to the range are
    /// already in the engine.
    fn overlapping_batches(&self, space: Space, range: KeyRange<'_>) -> Vec<Arc<SealedBatch>> {
        if !self.has_buffered_writes(space) {
            return Vec::new();
        }
        let state = self.lock();
        let active = Some(state.active.writes_in_range(space, range)).filter(|batch| !batch.is_empty());
        active
            .map(SealedBatch::new)
            .map(Arc::new)
            .into_iter()
            .chain(state.sealed.iter().rev().filter(|batch| batch.may_overlap(space, range)).cloned())
            .collect()
    }

    /// Runs `scan` on the engine, and overlays the buffered writes on the rows that it passes to `visit`.
    fn scan_merged(
        &self,
        space: Space,
        range: KeyRange<'_>,
        reverse: bool,
        visit: Visitor<'_>,
        scan: impl FnOnce(Visitor<'_>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let buffered_batches = self.overlapping_batches(space, range);
        if buffered_batches.is_empty() || is_empty_range(range.0, range.1) {
            return scan(visit);
        }
        let (mut overlay, mut stopped) =
            (OverlayCursor::new(&buffered_batches, space, range, reverse), false);
        scan(&mut |key, value| {
            let flow = overlay.visit_before(Some(key), visit);
            let flow = match (flow, overlay.take_if_next(key)) {
                (ControlFlow::Continue(()), None) => visit(key, value),
                (ControlFlow::Continue(()), Some(Some(buffered_value))) => visit(key, buffered_value),
                (flow, _) => flow,
            };
            stopped = flow.is_break();
            flow
        })?;
        if !stopped {
            let _ = overlay.visit_before(None, visit);
        }
        Ok(())
    }
}

impl<E: Engine + 'static> Engine for WriteBuffer<E> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_if(space, key, &mut |_| true)
    }

    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError> {
        let mut read = || match self.shared.get_buffered(space, key) {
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
        self.shared.get_buffered(space, key).map_or_else(|| self.shared.engine.get_value_head(space, key), Ok)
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
        let reverse = false;
        self.shared.scan_merged(space, (from, to), reverse, visit, scan)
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
        let reverse = true;
        self.shared.scan_merged(space, (from, to), reverse, &mut |key, _| visit(key), scan)
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        let bytes = value_bytes(batch);
        let ingestion_bytes =
            self.shared.ingestion_policy.admit(batch, self.shared.reserve.get().map(Arc::as_ref));
        if self.is_write_through && ingestion_bytes.is_none() {
            self.shared.apply_all()?;
            return self.shared.engine.apply(batch);
        }
        let sealed_batch = (ingestion_bytes.is_some()
            || is_large_enough_to_seal(batch.writes().len(), bytes))
        .then(|| SealedBatch::new(batch.clone()))
        .map(|mut sealed_batch| {
            sealed_batch.ingestion_bytes = ingestion_bytes;
            sealed_batch
        });
        let mut state = self.shared.lock_when_not_full();
        state.ensure_not_failed()?;
        if batch.is_empty() {
            return Ok(());
        }
        self.shared.buffered_spaces.fetch_or(space_mask(batch.writes().iter()), Ordering::Release);
        // A reader that misses the cache from now on waits for the lock, and then finds the batch. Large batches
        // come from repairs and loads, whose records would evict those that clients use.
        if let Some(cache) = &self.record_cache {
            cache.apply(batch, sealed_batch.is_none());
        }
        // A small batch is added to the active batches. `add` returns whether they are large enough to seal.
        if sealed_batch.is_none() && !state.active.add(batch, bytes) {
            return Ok(());
        }
        state.seal_active();
        sealed_batch.into_iter().for_each(|sealed_batch| state.push_sealed(sealed_batch));
        self.shared.full.store(self.shared.is_backlogged(&state, 1), Ordering::Relaxed);
        let is_due = self.shared.ingestion_policy.is_due(&state.sealed);
        drop(state);
        if is_due && self.is_write_through {
            self.shared.apply_all()?;
        } else if is_due {
            self.shared.work_available.notify_one();
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.shared.apply_all()?;
        self.shared.release_reserve_if_needed(0);
        self.shared.engine.flush().inspect_err(|error| self.shared.fail(self.shared.lock(), error))
    }

    fn find_damaged_pages(&self, limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        self.shared.engine.find_damaged_pages(limit)
    }

    fn clear_page(&self, page: &DamagedPage) -> Result<(), EngineError> {
        let result = self.shared.engine.clear_page(page);
        // The keys of a damaged page are unknown.
        self.clear_record_cache();
        result
    }

    fn clear_record_cache(&self) {
        self.record_cache.iter().for_each(RecordCache::clear);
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

    fn may_lose_writes_out_of_order(&self) -> bool {
        self.shared.engine.may_lose_writes_out_of_order()
    }

    fn seek_cost_in_rows(&self) -> u64 {
        self.shared.engine.seek_cost_in_rows()
    }

    fn max_reader_threads(&self) -> usize {
        self.shared.engine.max_reader_threads()
    }

    fn disk_usage(&self) -> DiskUsage {
        // The batches that wait to be ingested may need space in both the journal and a table.
        let waiting_bytes = ingestion::waiting_bytes(&self.shared.lock().sealed) as u64;
        let usage = self.shared.engine.disk_usage();
        DiskUsage { headroom: usage.headroom + 2 * waiting_bytes, ..usage }
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        self.shared
            .engine
            .run_maintenance(maintenance)
            .inspect_err(|error| self.shared.fail(self.shared.lock(), error))
    }

    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        self.shared
            .engine
            .compact(maintenance)
            .inspect_err(|error| self.shared.fail(self.shared.lock(), error))
    }

    fn set_reserve(&self, reserve: Arc<Reserve>) {
        let _ = self.shared.reserve.set(reserve);
    }
}

fn is_large_enough_to_seal(writes: usize, bytes: usize) -> bool {
    writes >= SEAL_WRITES_MIN || bytes >= SEAL_BYTES_MIN
}

/// Small batches, oldest first, that together are not yet large enough to seal.
#[derive(Default)]
struct ActiveBatches {
    batches: Vec<Batch>,
    /// The [`key_prefix`] of each write. Most reads are for keys that are not buffered. This compact list
    /// detects such reads without following a pointer for each write.
    key_prefixes: Vec<u64>,
    bytes: usize,
}

/// Returns the first eight bytes of a key, or 0 for a shorter key. In `Space::Entries`, each key starts with
/// an 8-byte hash of the client's key, so these prefixes rarely collide.
fn key_prefix(key: &[u8]) -> u64 {
    key.first_chunk().map_or(0, |prefix| u64::from_ne_bytes(*prefix))
}

impl ActiveBatches {
    /// Adds a batch with `bytes` bytes of values. Returns whether the active batches should now be sealed.
    fn add(&mut self, batch: &Batch, bytes: usize) -> bool {
        self.key_prefixes.extend(batch.writes().iter().map(|write| key_prefix(write.as_parts().1)));
        self.batches.push(batch.clone());
        self.bytes += bytes;
        is_large_enough_to_seal(self.key_prefixes.len(), self.bytes)
    }

    /// Removes all batches and joins them into one. Joining also combines their updates of the store's
    /// checksum.
    fn take(&mut self) -> Batch {
        self.key_prefixes.clear();
        self.bytes = 0;
        checksum::join_batches(self.batches.drain(..))
    }

    fn writes(&self) -> impl DoubleEndedIterator<Item = &WriteOp> {
        self.batches.iter().flat_map(Batch::writes)
    }

    fn get(&self, space: Space, key: &[u8]) -> Option<BufferedValue<'_>> {
        if !self.key_prefixes.contains(&key_prefix(key)) {
            return None;
        }
        let mut newest_first = self.writes().rev().map(WriteOp::as_parts);
        newest_first
            .find(|(write_space, write_key, _)| (*write_space, *write_key) == (space, key))
            .map(|(.., value)| value)
    }

    /// Returns a copy of the writes to keys in `range`.
    fn writes_in_range(&self, space: Space, range: KeyRange<'_>) -> Batch {
        let is_in_range = |write: &&WriteOp| {
            write.as_parts().0 == space && RangeBounds::<[u8]>::contains(&range, write.as_parts().1)
        };
        self.writes().filter(is_in_range).cloned().collect::<Vec<_>>().into()
    }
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
mod tests {
    use std::sync::atomic::AtomicU64;

    use model::{DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
    use proptest::prelude::*;

    use super::*;
    use crate::{GcBounds, MemoryEngine, Store};

    const CACHE_BYTES: u64 = 1 << 20;

    type Rows = Vec<(Vec<u8>, Vec<u8>)>;

    /// Returns at most `limit` rows of a forward scan, and at most `limit` keys of a reverse scan.
    fn scan_both_directions(
        engine: &dyn Engine,
        space: Space,
        range: KeyRange<'_>,
        limit: usize,
    ) -> (Rows, Vec<Vec<u8>>) {
        let (from, to) = range;
        let (mut rows, mut reversed_keys) = (Vec::new(), Vec::new());
        let flow = |len| if len < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            flow(rows.len())
        };
        engine.range(space, from, to, ValuePart::Full, &mut visit).unwrap();
        let mut visit = |key: &[u8]| {
            reversed_keys.push(key.to_vec());
            flow(reversed_keys.len())
        };
        engine.range_keys_rev(space, from, to, &mut visit).unwrap();
        (rows, reversed_keys)
    }

    #[test]
    fn cached_reads_never_return_a_record_older_than_the_last_write() {
        let buffer = WriteBuffer::start(MemoryEngine::new(), CACHE_BYTES).unwrap();
        let (written, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
        let check = |read: &dyn Fn() -> Result<Option<Bytes>, EngineError>| {
            let oldest_allowed = written.load(Ordering::SeqCst);
            let version =
                read().unwrap().map_or(0, |record| u64::from_be_bytes(record[..].try_into().unwrap()));
            assert!(version >= oldest_allowed, "read {version} after {oldest_allowed} was written");
        };
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !is_done.load(Ordering::SeqCst) {
                        check(&|| buffer.get(Space::Entries, b"the hot key"));
                        check(&|| buffer.get_value_head(Space::Entries, b"the hot key"));
                    }
                });
            }
            let _stop = test_support::set_on_drop::SetOnDrop(&is_done);
            for version in 1..=3_000_u64 {
                // A small batch replaces the cached record, and a large one removes it.
                let mut batch = batch_of_puts(0..if version % 3 == 0 { 0 } else { SEAL_WRITES_MIN });
                batch.put(Space::Entries, &b"the hot key"[..], version.to_be_bytes().to_vec());
                buffer.apply(&batch).unwrap();
                written.store(version, Ordering::SeqCst);
            }
        });
    }

    #[test]
    fn a_store_that_reuses_the_buffer_reads_only_what_the_engine_has() {
        let buffer = Arc::new(WriteBuffer::new(MemoryEngine::new(), CACHE_BYTES));
        let open =
            || Store::open(buffer.clone(), DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap();
        let (store, key) = (open(), Key::new("lost").unwrap());
        let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
        let write = |mut entry: Entry| {
            entry.insert(Sibling::new(dot, "v".into(), None, Expiry::NEVER));
            Ok::<_, ()>(Some(entry))
        };
        store.update(&key, write).unwrap();
        store.flush().unwrap();
        let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
        buffer.shared.engine.apply(Batch::new().remove(Space::Entries, engine_key)).unwrap();
        assert!(store.get(&key).unwrap().is_some(), "the record is cached");

        let store = open();
        assert_eq!((store.counts().keys, store.get(&key).unwrap()), (0, None));
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        // Some keys are long enough to have a distinct `key_prefix`.
        let prefix = prop_oneof![Just(Vec::new()), (0..2_u8).prop_map(|byte| vec![byte; 7])];
        (prefix, prop::collection::vec(0..3_u8, 0..4)).prop_map(|(prefix, rest)| [prefix, rest].concat())
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)]
    }

    proptest! {
        #[test]
        fn buffered_writes_are_visible_to_reads(
            batches in prop::collection::vec(
                prop::collection::vec((0..2_usize, key(), prop::option::of(any::<u8>())), 1..SEAL_WRITES_MIN * 5 / 4), 1..6),
            applied_count in 0..6_u64,
            ranges in prop::collection::vec((bound(), bound(), 1..20_usize), 8),
        ) {
            let (buffer, reference) = (WriteBuffer::new(MemoryEngine::new(), CACHE_BYTES), MemoryEngine::new());
            for writes in &batches {
                let mut batch = Batch::new();
                for (space, key, value) in writes {
                    match value {
                        Some(value) => batch.put(Space::ALL[*space], &key[..], vec![*value]),
                        None => batch.remove(Space::ALL[*space], &key[..]),
                    };
                }
                buffer.apply(&batch).unwrap();
                reference.apply(&batch).unwrap();
            }
            std::thread::scope(|scope| {
                // Another thread applies some of the batches concurrently with the reads.
                scope.spawn(|| buffer.shared.apply_up_to(applied_count).unwrap());
                for (from, to, limit) in &ranges {
                    let range = (from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]));
                    for space in [Space::Entries, Space::KeyIndex] {
                        prop_assert_eq!(scan_both_directions(&buffer, space, range, *limit), scan_both_directions(&reference, space, range, *limit));
                    }
                }
                for (space, key, _) in batches.iter().flatten() {
                    let space = Space::ALL[*space];
                    prop_assert_eq!(buffer.get(space, key).unwrap(), reference.get(space, key).unwrap());
                }
                Ok(())
            })?;
            buffer.flush().unwrap();
            prop_assert_eq!(buffer.shared.buffered_spaces.load(Ordering::Acquire), 0);
            let all = (Bound::Unbounded, Bound::Unbounded);
            let inner = &buffer.shared.engine;
            prop_assert_eq!(scan_both_directions(inner, Space::KeyIndex, all, 1_000), scan_both_directions(&reference, Space::KeyIndex, all, 1_000));
        }
    }

    fn batch_of_puts(keys: std::ops::Range<usize>) -> Batch {
        let mut batch = Batch::new();
        keys.for_each(|key| _ = batch.put(Space::Entries, key.to_be_bytes(), vec![1]));
        batch
    }

    #[test]
    fn failed_engine_rejects_writes_and_keeps_buffered_data_readable() {
        for write_count in [1, SEAL_WRITES_MIN, SEALED_WRITES_MAX] {
            let (buffer, batch) = (
                WriteBuffer::start(MemoryEngine::new(), CACHE_BYTES).unwrap(),
                batch_of_puts(0..write_count),
            );
            buffer.shared.engine.fail_next_apply(0);
            buffer.apply(&batch).unwrap();
            assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
            assert!(matches!(buffer.apply(&batch), Err(EngineError::Injected(_))));
            assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
            assert_eq!(
                buffer.get(Space::Entries, &0_usize.to_be_bytes()).unwrap().as_deref(),
                Some(&[1][..])
            );
            buffer.wait_for_write_capacity();
        }
    }

    #[test]
    fn rejects_writes_after_failed_flush() {
        let buffer = WriteBuffer::start(MemoryEngine::new(), CACHE_BYTES).unwrap();
        buffer.shared.engine.fail_next_flush();
        assert!(buffer.flush().is_err());
        assert!(matches!(buffer.apply(&batch_of_puts(0..1)), Err(EngineError::Injected(_))));
    }

    #[test]
    fn crash_within_joined_batch_loses_only_trailing_writes() {
        let open =
            |engine| Store::open(engine, DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap();
        // Try every crash point, until all writes survive.
        for surviving_writes in 0.. {
            let buffer =
                Arc::new(WriteBuffer::new(MemoryEngine::with_out_of_order_write_loss(), CACHE_BYTES));
            let (store, engine) = (open(buffer.clone()), &buffer.shared.engine);
            // These writes create, replace and delete keys. A dot is the unique ID of a write.
            for timestamp in 1..12 {
                let dot = Dot { hlc: Hlc::new(timestamp, 0), writer: WriterId(1) };
                let value = (timestamp % 5 != 0).then(|| Sibling::new(dot, "v".into(), None, Expiry::NEVER));
                let write = |mut entry: Entry| {
                    entry.write(&entry.context().clone(), dot, value);
                    Ok::<_, ()>(Some(entry))
                };
                store.update(&Key::new(vec![timestamp as u8 % 4]).unwrap(), write).unwrap();
            }
            buffer.shared.lock().seal_active();
            buffer.shared.apply_up_to(u64::MAX).unwrap();
            let write_count = engine.unflushed_count();
            engine.crash_keeping(surviving_writes);
            let reopened = open(Arc::new(engine.durable_copy()));
            // `gap` would be set if the store's checksum had detected lost records.
            assert_eq!(
                (reopened.open_report().gap, reopened.stop_reason()),
                (None, None),
                "{surviving_writes} writes"
            );
            if surviving_writes == write_count {
                return assert_eq!(reopened.root(), store.root());
            }
        }
    }

    #[test]
    fn dropping_buffer_applies_active_batches() {
        let buffer = WriteBuffer::start(MemoryEngine::new(), CACHE_BYTES).unwrap();
        let shared = Arc::clone(&buffer.shared);
        let is_written = || shared.engine.get(Space::Entries, &0_usize.to_be_bytes()).unwrap().is_some();
        buffer.apply(&batch_of_puts(0..1)).unwrap();
        assert!(!is_written());
        drop(buffer);
        assert!(is_written());
    }

    #[test]
    fn flush_covers_all_earlier_writes() {
        let buffer = WriteBuffer::start(MemoryEngine::new(), CACHE_BYTES).unwrap();
        std::thread::scope(|scope| {
            for (writer, writes_per_batch) in
                [1, 3, SEAL_WRITES_MIN, SEALED_WRITES_MAX].into_iter().enumerate()
            {
                let buffer = &buffer;
                scope.spawn(move || {
                    for first_key in (writer << 24..).step_by(writes_per_batch).take(40) {
                        buffer.apply(&batch_of_puts(first_key..first_key + writes_per_batch)).unwrap();
                        buffer.flush().unwrap();
                        let last_key = (first_key + writes_per_batch - 1).to_be_bytes();
                        assert!(buffer.shared.engine.get(Space::Entries, &last_key).unwrap().is_some());
                    }
                });
            }
        });
        assert!(buffer.has_write_capacity());
    }
}
