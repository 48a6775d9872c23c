//! Runs store operations on the runtime's worker threads. Any operation may block on the disk, so one worker
//! is always kept free. The watchdog wakes that worker if it is parked.
//!
//! Most operations are served from memory and take less time than a handoff to another thread. They therefore
//! run inline on the worker. The number of *inline slots* is the number of workers minus one. If all slots
//! are in use, a new operation yields a few times. If there is still no free slot, the operation uses
//! `block_in_place`. That call moves the worker's other tasks to another thread, and costs about as much as
//! serving a request.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::coop::consume_budget;
use tokio::task::{JoinError, block_in_place, spawn_blocking};

use super::watchdog::ClientOperations;

/// The maximum number of concurrent store operations. Each may need one of the 512 threads in Tokio's
/// blocking pool.
const CONCURRENCY_MAX: usize = 256;
/// The number of operations that may use `block_in_place` at a time, unless there are more workers than that. Each
/// needs a thread, and the allocator retains memory for every thread that has read a large value.
const EXTRA_THREADS_MAX: usize = 32;
/// How many times an operation yields while it waits for an inline slot. The number is large enough that the
/// yields outlast an in-memory write, even on an otherwise idle thread. If no slot is free after that, the
/// running operations may be blocked on the disk.
const YIELDS_MAX: usize = 24;
/// How many times a read tries to take an inline slot before it yields. Another read usually frees its slot within a
/// microsecond or two, and a yield costs more than that because it may wake a worker.
const SPINS_MAX: usize = 100;

/// Limits the concurrency of operations that may block on the disk.
#[derive(Debug)]
pub struct BlockingLimiter {
    permits: Semaphore,
    write_permits: Semaphore,
    thread_permits: Semaphore,
    scan_permits: Arc<Semaphore>,
    operations: Arc<ClientOperations>,
    /// The number of operations that are running inline and therefore occupy a worker thread.
    inline_count: AtomicUsize,
    inline_max: usize,
}

/// A guard that decrements `inline_count` when it is dropped.
struct InlineGuard<'a>(&'a BlockingLimiter);

impl Drop for InlineGuard<'_> {
    fn drop(&mut self) {
        self.0.inline_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BlockingLimiter {
    /// Creates a limiter sized for the current Tokio runtime. It reports all work to `operations`.
    ///
    /// # Panics
    /// Panics if called outside a runtime.
    pub fn for_current_runtime(operations: &Arc<ClientOperations>) -> Self {
        let worker_count = Handle::current().metrics().num_workers();
        Self {
            permits: Semaphore::new(CONCURRENCY_MAX),
            write_permits: Semaphore::new(worker_count.saturating_sub(1).max(1)),
            thread_permits: Semaphore::new(EXTRA_THREADS_MAX.max(worker_count)),
            scan_permits: Arc::new(Semaphore::new(2 * worker_count)),
            operations: Arc::clone(operations),
            inline_count: AtomicUsize::new(0),
            inline_max: worker_count.saturating_sub(1),
        }
    }

    /// Runs a read, which may block on the disk, once a permit is available.
    pub async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        // The inline slots limit these operations by themselves, so the common case takes no permit.
        consume_budget().await;
        if let Some(_slot) = self.spin_for_inline_slot() {
            return self.operations.track(work);
        }
        let (result, thread_permit) = self.run_on_any_thread(work).await;
        // Another thread may have taken over the worker. This one must return to the pool before the next operation
        // needs a thread, so it leaves the rest of the request to a worker.
        if thread_permit.is_some() {
            yield_to_run_queue().await;
        }
        result
    }

    /// Like [`BlockingLimiter::run`], but returns `None` instead of waiting.
    pub fn try_run<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let _slot = self.spin_for_inline_slot()?;
        Some(self.operations.track(work))
    }

    fn spin_for_inline_slot(&self) -> Option<InlineGuard<'_>> {
        for _ in 0..SPINS_MAX {
            if let Some(slot) = self.try_take_inline_slot() {
                return Some(slot);
            }
            std::hint::spin_loop();
        }
        None
    }

    /// Returns the result, and the permit for an extra thread if the operation has needed one.
    async fn run_on_any_thread<T>(&self, work: impl FnOnce() -> T) -> (T, Option<SemaphorePermit<'_>>) {
        let _permit = self.permits.acquire().await;
        for _ in 0..YIELDS_MAX {
            if let Some(_slot) = self.try_take_inline_slot() {
                return (self.operations.track(work), None);
            }
            yield_to_run_queue().await;
        }
        let thread_permit = self.thread_permits.acquire().await.ok();
        (self.run_without_permit(work), thread_permit)
    }

    fn try_take_inline_slot(&self) -> Option<InlineGuard<'_>> {
        let take = |count| (count < self.inline_max).then_some(count + 1);
        self.inline_count
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
            .ok()
            .map(|_| InlineGuard(self))
    }

    /// Runs a write. Concurrent writes are limited to the number of inline slots, because additional writers
    /// would only wait for the store's lock. Each additional writer would also need a new thread, and the
    /// allocator retains megabytes for every thread that has performed a write.
    pub async fn run_write<T>(&self, work: impl FnOnce() -> T) -> T {
        let _write_permit = self.write_permits.acquire().await;
        // A write does not yield afterwards, because its caller could be cancelled before it has announced the write.
        self.run_on_any_thread(work).await.0
    }

    /// Runs a read of many keys on a blocking thread. Few of them run at a time, because the allocator retains
    /// memory for every thread.
    ///
    /// # Errors
    /// Returns an error if `work` panics.
    pub async fn run_scan<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = Arc::clone(&self.scan_permits).acquire_owned().await;
        let operations = Arc::clone(&self.operations);
        spawn_blocking(move || {
            // The closure owns the permit because it keeps running if the client disconnects.
            let _permit = permit;
            operations.track(work)
        })
        .await
    }

    /// Like [`BlockingLimiter::run`], but does not wait for a permit. This is for the few callers that cannot
    /// wait.
    pub fn run_without_permit<T>(&self, work: impl FnOnce() -> T) -> T {
        let work = || self.operations.track(work);
        if let Some(_slot) = self.try_take_inline_slot() {
            return work();
        }
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
            _ => work(),
        }
    }
}

/// Moves the current task to the back of its worker's run queue, where another worker can steal it.
///
/// Tokio's `yield_now` is unsuitable, because other workers cannot steal a task that has yielded that way.
/// The task would stall if this worker's next task blocked on the disk.
async fn yield_to_run_queue() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    /// Simulates a hung disk: no operation returns until the test releases all of them.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn keeps_one_worker_free_while_others_block() {
        let limiter = Arc::new(BlockingLimiter::for_current_runtime(&Arc::default()));
        let (all_blocked, unblock) = (Arc::new(Barrier::new(21)), Arc::new(Barrier::new(21)));
        let spawn_read = || {
            let (limiter, all_blocked, unblock) =
                (Arc::clone(&limiter), Arc::clone(&all_blocked), Arc::clone(&unblock));
            tokio::spawn(async move {
                let read = || {
                    all_blocked.wait();
                    unblock.wait();
                };
                limiter.run(read).await;
            })
        };
        let reads: Vec<_> = (0..20).map(|_| spawn_read()).collect();
        tokio::task::spawn_blocking(move || all_blocked.wait()).await.unwrap();
        assert_eq!(tokio::spawn(async { "healthy" }).await.unwrap(), "healthy");
        tokio::task::spawn_blocking(move || unblock.wait()).await.unwrap();
        for read in reads {
            read.await.unwrap();
        }
        assert_eq!(limiter.inline_count.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn queued_writers_use_no_threads_or_read_permits() {
        let (limiter, lock) = (
            Arc::new(BlockingLimiter::for_current_runtime(&Arc::default())),
            Arc::new(tokio::sync::Mutex::new(())),
        );
        let (guard, (started_tx, mut started_rx)) =
            (lock.lock().await, tokio::sync::mpsc::unbounded_channel());
        let spawn_write = |_| {
            let (limiter, lock, started_tx) = (Arc::clone(&limiter), Arc::clone(&lock), started_tx.clone());
            let write = move || {
                started_tx.send(()).unwrap();
                while lock.try_lock().is_err() {
                    std::thread::yield_now();
                }
            };
            tokio::spawn(async move { limiter.run_write(write).await })
        };
        let writes: Vec<_> = (0..2 * CONCURRENCY_MAX).map(spawn_write).collect();
        started_rx.recv().await.unwrap();
        let reader = Arc::clone(&limiter);
        tokio::spawn(async move { reader.run(|| ()).await }).await.unwrap();
        let second_writer_started = started_rx.try_recv().is_ok();
        drop(guard);
        assert!(!second_writer_started);
        for write in writes {
            write.await.unwrap();
        }
    }
}
