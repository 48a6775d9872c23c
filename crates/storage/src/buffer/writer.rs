//! Moves the buffered writes to the commit log and to the engine, and makes writers wait when that falls behind.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::ingestion::{self, IngestionPolicy};
use super::memtable::{self, Memtable};
use super::queue::{Layer, Queue};
use super::{PAUSE_STEPS, space_bit};
use crate::buffer::commit_log::{self, LogWriter, Segment, log_row};
use crate::engine::reserve::Reserve;
use crate::engine::{BaseEngine, EngineError, Space, catch_panic};

/// A checkpoint flushes the engine whenever the buffer has been flushed this often during its writes. A sync of the log
/// would otherwise queue behind megabytes of them.
const FLUSHES_PER_ENGINE_FLUSH: u64 = 2;
/// A checkpoint that has time to spare pauses this long between batches, so that requests do not wait for its core.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(1);
/// A load goes through the log only if a memtable holds this many of its batches. The checkpoints of a smaller one, as on
/// a nearly full disk, would cost more than they save.
const LOGGED_BATCHES_PER_MEMTABLE_MIN: usize = 16;

/// The part of a write buffer that its thread shares.
pub(super) struct Shared<E> {
    pub engine: E,
    state: Mutex<BufferState>,
    /// The engine's directory, if the buffer may keep a commit log in it.
    pub log_dir: Option<PathBuf>,
    /// The log, once its files exist. This lock is held during syncs, and is never taken while `state` is locked.
    log: Mutex<Option<LogWriter>>,
    /// A mask with the [`space_bit`] of each space that has buffered writes. Reads of other spaces skip the
    /// lock.
    pub buffered_spaces: AtomicU8,
    /// Whether writers must block because of backpressure. Always false once the engine has failed. It is
    /// modified only while `state` is locked.
    pub full: AtomicBool,
    /// Wakes the background thread when a layer is queued, or on shutdown.
    pub work_available: Condvar,
    /// Notified when a layer has been applied, when writers may resume, and when the engine has failed.
    progress: Condvar,
    pub ingestion_policy: IngestionPolicy,
    /// Preallocated disk space that can be released if the disk is full.
    pub reserve: OnceLock<Arc<Reserve>>,
}

#[derive(Default)]
pub(super) struct BufferState {
    pub queue: Queue,
    /// Whether a thread is currently applying the oldest layer.
    is_applying: bool,
    /// How often blocked writers have been allowed to resume.
    resume_count: u64,
    flush_count: u64,
    /// The number of maintenance steps since the last write.
    pub idle_steps: u32,
    is_log_closed: bool,
    /// The error after which the engine accepts no more writes. Buffered batches are retained so that reads
    /// still see them.
    failure: Option<EngineError>,
    pub shutdown: bool,
}

impl BufferState {
    pub fn ensure_not_failed(&self) -> Result<(), EngineError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

impl<E: BaseEngine> Shared<E> {
    pub fn new(engine: E, log_dir: Option<PathBuf>) -> Self {
        Shared {
            ingestion_policy: IngestionPolicy::new(&engine),
            engine,
            state: Mutex::default(),
            log_dir,
            log: Mutex::default(),
            buffered_spaces: AtomicU8::new(0),
            full: AtomicBool::new(false),
            work_available: Condvar::new(),
            progress: Condvar::new(),
            reserve: OnceLock::new(),
        }
    }

    /// Continues a log after a crash. The last of its memtables becomes the active one.
    pub fn resume_log(&self, writer: LogWriter, mut memtables: Vec<Memtable>) {
        *self.log.lock() = Some(writer);
        let mut state = self.lock();
        state.queue.active = memtables.pop().map(Arc::new);
        state.queue.layers.extend(memtables.into_iter().map(Arc::new).map(Layer::Memtable));
        self.update_buffered_spaces(&state.queue);
        self.update_backpressure(&mut state);
    }

    pub fn lock(&self) -> MutexGuard<'_, BufferState> {
        self.state.lock()
    }

    fn lock_after(&self, must_wait: impl FnMut(&mut BufferState) -> bool) -> MutexGuard<'_, BufferState> {
        let mut state = self.lock();
        self.progress.wait_while(&mut state, must_wait);
        state
    }

    /// Blocks until the buffer has capacity, and returns the lock.
    pub fn lock_when_not_full(&self) -> MutexGuard<'_, BufferState> {
        self.lock_after(|_| self.full.load(Ordering::Relaxed))
    }

    /// Queues the checkpoint of the active memtable, if possible and if it has reached `weight_min`.
    pub fn request_checkpoint(&self, state: &mut BufferState, weight_min: usize) {
        if state.queue.rotate(weight_min) {
            self.work_available.notify_one();
        }
    }

    /// Replaces a full memtable, and then blocks or releases writers. Call this after each change of the queue.
    pub fn update_backpressure(&self, state: &mut BufferState) {
        self.request_checkpoint(state, state.queue.memtable_weight_max);
        let was_full = self.full.load(Ordering::Relaxed);
        let is_full = state.failure.is_none()
            && (state.queue.backlog_reaches_limit_divided_by(if was_full { 2 } else { 1 })
                || state.queue.is_memtable_full()
                || self.ingestion_policy.is_full(&state.queue.layers));
        self.full.store(is_full, Ordering::Relaxed);
        if was_full && !is_full {
            state.resume_count += 1;
            self.progress.notify_all();
        }
    }

    fn update_buffered_spaces(&self, queue: &Queue) {
        let spaces = Space::ALL.into_iter().filter(|space| queue.has_writes(*space));
        self.buffered_spaces.store(spaces.map(space_bit).sum(), Ordering::Release);
    }

    pub fn run(&self) {
        loop {
            let is_idle = |state: &mut BufferState| {
                !self.ingestion_policy.is_due(&state.queue.layers) && !state.shutdown
            };
            let mut state = self.lock();
            self.work_available.wait_while(&mut state, is_idle);
            let (up_to, shutdown) = (state.queue.queued_count(), state.shutdown);
            drop(state);
            if shutdown || self.apply_up_to(up_to).is_err() {
                return;
            }
        }
    }

    pub fn flush(&self) -> Result<(), EngineError> {
        let should_start_log = self.lock().queue.start_flush();
        if should_start_log {
            self.start_log();
        }
        // The node detects a hung disk by its flushes, so a flush must not succeed while a checkpoint blocks writers.
        let mut resume_count = None;
        let mut state = self.lock_after(|state| {
            *resume_count.get_or_insert(state.resume_count) == state.resume_count
                && self.full.load(Ordering::Relaxed)
                && state.queue.active.is_some()
        });
        state.flush_count += 1;
        let (up_to, memtables) = state.queue.flush_plan();
        drop(state);
        self.apply_up_to(up_to)?;
        self.release_reserve_if_needed(0);
        self.fail_on_error(match memtables.is_empty() {
            true => self.engine.flush(),
            false => memtables.iter().try_for_each(|memtable| self.append_to_log(memtable)),
        })
    }

    /// Returns whether a batch of a scattered load should go through the log, and starts the log if necessary.
    pub fn try_log_load(&self, weight: usize) -> bool {
        let state = self.lock();
        if weight.saturating_mul(LOGGED_BATCHES_PER_MEMTABLE_MIN) > state.queue.memtable_weight_max {
            return false;
        }
        if state.queue.active.is_some() {
            return true;
        }
        // The next batch of bulk data would stop the log again, and each stop costs a checkpoint.
        if state.queue.has_unflushed_bulk_data() {
            return false;
        }
        drop(state);
        self.start_log();
        self.lock().queue.active.is_some()
    }

    fn start_log(&self) {
        let Some(dir) = &self.log_dir else { return };
        let mut log = self.log.lock();
        if log.is_none() && !self.lock().is_log_closed {
            // Writes are just as durable without the log, and the next flush tries again.
            let created = LogWriter::create(dir).inspect_err(|error| {
                tracing::debug!(%error, "the commit log cannot be created");
                let _ = commit_log::remove(dir);
            });
            *log = created.ok();
        }
        let mut state = self.lock();
        if log.is_some() && !state.is_log_closed {
            state.queue.start_log(Segment::random());
            self.work_available.notify_one();
        }
    }

    /// Implements [`crate::engine::BufferControl::close_log`].
    pub fn close_log(&self) -> Result<(), EngineError> {
        self.lock().is_log_closed = true;
        self.apply_all()?;
        let mut log = self.log.lock();
        if let (Some(dir), Some(_)) = (&self.log_dir, log.take()) {
            self.fail_on_error(self.engine.flush())?;
            // Files that remain are ignored.
            let _ = commit_log::remove(dir);
        }
        Ok(())
    }

    /// Frees the disk space of the log, unless a replay would need any of its frames.
    pub fn shrink_log(&self) {
        // No frame is appended while this lock is held.
        let Some(log) = &mut *self.log.lock() else { return };
        let is_obsolete = self.lock().queue.is_log_obsolete();
        if is_obsolete {
            log.shrink();
        }
    }

    fn append_to_log(&self, memtable: &Memtable) -> Result<(), EngineError> {
        // The log is closed only after all memtables have their checkpoints.
        let Some(log) = &mut *self.log.lock() else { return Ok(()) };
        match memtable.take_frame() {
            Some(frame) => log.append(memtable.segment, frame),
            None => log.ensure_not_failed(),
        }
    }

    /// Blocks until all writes that are buffered now are in the engine. This stops the log.
    pub fn apply_all(&self) -> Result<(), EngineError> {
        let mut state = self.lock();
        state.queue.stop_log();
        let up_to = state.queue.queued_count();
        drop(state);
        self.apply_up_to(up_to)
    }

    /// Blocks until `target_count` layers have been applied since the buffer was created. The calling
    /// thread applies layers itself whenever no other thread is doing so.
    pub fn apply_up_to(&self, target_count: u64) -> Result<(), EngineError> {
        while self.apply_oldest(target_count)? {}
        Ok(())
    }

    /// Applies the oldest run of layers, unless `target_count` layers have already been applied in total.
    /// Returns whether it applied a layer.
    fn apply_oldest(&self, target_count: u64) -> Result<bool, EngineError> {
        let mut state = self.lock_after(|state| {
            state.is_applying && state.queue.applied_count < target_count && state.failure.is_none()
        });
        state.ensure_not_failed()?;
        let run = state.queue.oldest_run(target_count.saturating_sub(state.queue.applied_count));
        if run.is_empty() {
            return Ok(false);
        }
        state.is_applying = true;
        drop(state);
        // The next write or flush returns the error. Log it too, because an idle node may never make such a call.
        self.fail_on_error(catch_panic("write", || self.apply_run(&run)))
            .inspect_err(|error| tracing::error!(%error, "the engine failed and accepts no more writes"))?;
        let mut state = self.lock();
        state.is_applying = false;
        state.queue.layers.drain(..run.len());
        state.queue.applied_count += run.len() as u64;
        state.queue.checkpoint_progress = 0.0;
        self.update_buffered_spaces(&state.queue);
        self.update_backpressure(&mut state);
        drop(state);
        self.progress.notify_all();
        Ok(true)
    }

    fn apply_run(&self, run: &[Layer]) -> Result<(), EngineError> {
        let batches: Vec<_> = run.iter().filter_map(Layer::as_sealed).cloned().collect();
        self.release_reserve_if_needed(
            batches.iter().map(|batch| batch.ingestion_bytes.unwrap_or(batch.bytes)).sum(),
        );
        match run {
            [Layer::Memtable(memtable)] => self.write_checkpoint(memtable),
            [Layer::StartLog(segment)] => self.set_first_segment(*segment),
            [Layer::StopLog] => {
                self.log.lock().as_mut().map_or(Ok(()), LogWriter::clear_marker)?;
                self.engine.apply(&log_row(None))
            }
            _ => ingestion::apply_run(&self.engine, &batches),
        }
    }

    fn write_checkpoint(&self, memtable: &Memtable) -> Result<(), EngineError> {
        // The engine receives the writes out of order, so a replay must be able to complete them.
        self.append_to_log(memtable)?;
        let row_count: usize = Space::ALL.into_iter().map(|space| memtable.row_count(space)).sum();
        let (mut concurrent_flushes, mut should_pause) = (0, false);
        for batch in memtable.batches() {
            if should_pause {
                std::thread::sleep(CHECKPOINT_PAUSE);
            }
            let earlier_flushes = self.lock().flush_count;
            self.release_reserve_if_needed(memtable::weight(&batch));
            self.engine.apply(&batch)?;
            let mut state = self.lock();
            state.queue.checkpoint_progress += batch.writes().len() as f64 / row_count as f64;
            self.update_backpressure(&mut state);
            concurrent_flushes += state.flush_count - earlier_flushes;
            should_pause = state.idle_steps < PAUSE_STEPS && state.queue.checkpoint_has_spare_time();
            drop(state);
            if concurrent_flushes >= FLUSHES_PER_ENGINE_FLUSH {
                self.engine.flush()?;
                concurrent_flushes = 0;
            }
        }
        self.set_first_segment(memtable.segment.next())
    }

    fn set_first_segment(&self, segment: Segment) -> Result<(), EngineError> {
        self.engine.apply(&log_row(Some(segment)))?;
        self.engine.flush()
    }

    /// Releases reserved disk space if a write of `bytes` might not fit otherwise. This must happen before
    /// the write, because the store accepts no more writes once one has failed.
    fn release_reserve_if_needed(&self, bytes: usize) {
        if let Some(reserve) = self.reserve.get() {
            reserve.make_space_for(bytes as u64);
        }
    }

    /// Records an error as a failure of the engine, which stops further writes, and wakes all blocked threads.
    pub fn fail_on_error<T>(&self, result: Result<T, EngineError>) -> Result<T, EngineError> {
        result.inspect_err(|error| {
            self.log_dir.as_deref().into_iter().for_each(commit_log::record_failure);
            let mut state = self.lock();
            state.failure.get_or_insert_with(|| error.clone());
            self.full.store(false, Ordering::Relaxed);
            drop(state);
            self.progress.notify_all();
        })
    }
}
