//! The store on the threads that answer clients: it may wait for a disk, and then one of them must be left for everybody else.
//!
//! Most of what is asked of the store is in memory, and over before another thread could take it on. So it is done in place, on all
//! threads but one. What comes while they are all at it lets its thread serve other requests a few times. If they are at it
//! still, it hands the rest of its thread's work to another thread first, which costs about as much as a request.

use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

/// So many may be in the store at once; more wait. Each may take a thread, and a runtime has 512 of them beside its own.
const CONCURRENCY_MAX: usize = 256;
/// On a thread with nothing else to do, so many turns outlast a write that finds all it needs in memory. A request that is in the
/// store for longer may be waiting for the disk.
const YIELDS_MAX: usize = 24;

/// What may wait for a disk.
#[derive(Debug)]
pub struct BlockingLimiter {
    permits: Semaphore,
    write_permits: Semaphore,
    /// How many are in the store on a thread that others need.
    inline_count: AtomicUsize,
    inline_max: usize,
}

/// One that is in the store.
struct InlineGuard<'a>(&'a BlockingLimiter);

impl Drop for InlineGuard<'_> {
    fn drop(&mut self) {
        self.0.inline_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BlockingLimiter {
    /// For the runtime from which this is called.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn for_current_runtime() -> Self {
        let threads = Handle::current().metrics().num_workers();
        Self {
            permits: Semaphore::new(CONCURRENCY_MAX),
            write_permits: Semaphore::new(threads.saturating_sub(1).max(1)),
            inline_count: AtomicUsize::new(0),
            inline_max: threads.saturating_sub(1),
        }
    }

    /// Does what may wait for a disk.
    pub async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let _permit = self.permits.acquire().await;
        for _ in 0..YIELDS_MAX {
            if self.inline_count.load(Ordering::Relaxed) < self.inline_max.max(1) {
                break;
            }
            yield_to_run_queue().await;
        }
        self.run_now(work)
    }

    /// The same for a write. No more are let in than may work in place: the others would only wait for the store's lock, each on a new
    /// thread, and a thread that has written keeps megabytes of the allocator's.
    pub async fn run_write<T>(&self, work: impl FnOnce() -> T) -> T {
        let _write_permit = self.write_permits.acquire().await;
        self.run(work).await
    }

    /// As [`BlockingLimiter::run`], for one of few callers that cannot wait for a place.
    pub fn run_now<T>(&self, work: impl FnOnce() -> T) -> T {
        let guard = InlineGuard(self);
        if self.inline_count.fetch_add(1, Ordering::Relaxed) < self.inline_max {
            return work();
        }
        drop(guard);
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
            _ => work(),
        }
    }
}

/// Goes to the end of its thread's queue, from where another thread can take it. After `yield_now` none could, and the next task here
/// may wait for the disk.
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
    use std::sync::{Arc, Barrier};

    use super::*;

    /// As on a disk that hangs: nobody comes back before it answers.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn keeps_one_worker_free_while_others_block() {
        let limiter = Arc::new(BlockingLimiter::for_current_runtime());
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
        let (limiter, lock) =
            (Arc::new(BlockingLimiter::for_current_runtime()), Arc::new(tokio::sync::Mutex::new(())));
        let (guard, (entered_tx, mut entered_rx)) =
            (lock.lock().await, tokio::sync::mpsc::unbounded_channel());
        let spawn_write = |_| {
            let (limiter, lock, entered_tx) = (Arc::clone(&limiter), Arc::clone(&lock), entered_tx.clone());
            let write = move || {
                entered_tx.send(()).unwrap();
                while lock.try_lock().is_err() {
                    std::thread::yield_now();
                }
            };
            tokio::spawn(async move { limiter.run_write(write).await })
        };
        let writes: Vec<_> = (0..2 * CONCURRENCY_MAX).map(spawn_write).collect();
        entered_rx.recv().await.unwrap();
        let reader = Arc::clone(&limiter);
        tokio::spawn(async move { reader.run(|| ()).await }).await.unwrap();
        let more_entered = entered_rx.try_recv().is_ok();
        drop(guard);
        assert!(!more_entered);
        for write in writes {
            write.await.unwrap();
        }
    }
}
