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
const AT_ONCE_MAX: usize = 256;
/// On a thread with nothing else to do, so many turns outlast a write that finds all it needs in memory. A request that is in the
/// store for longer may be waiting for the disk.
const TURNS_MAX: usize = 24;

/// What may wait for a disk.
#[derive(Debug)]
pub struct AtDisk {
    places: Semaphore,
    writers: Semaphore,
    /// How many are in the store on a thread that others need.
    in_the_way: AtomicUsize,
    in_the_way_max: usize,
}

/// One that is in the store.
struct InTheWay<'a>(&'a AtDisk);

impl Drop for InTheWay<'_> {
    fn drop(&mut self) {
        self.0.in_the_way.fetch_sub(1, Ordering::Relaxed);
    }
}

impl AtDisk {
    /// For the runtime from which this is called.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn here() -> Self {
        let threads = Handle::current().metrics().num_workers();
        Self {
            places: Semaphore::new(AT_ONCE_MAX),
            writers: Semaphore::new(threads.saturating_sub(1).max(1)),
            in_the_way: AtomicUsize::new(0),
            in_the_way_max: threads.saturating_sub(1),
        }
    }

    /// Does what may wait for a disk.
    pub async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let _place = self.places.acquire().await;
        for _ in 0..TURNS_MAX {
            if self.in_the_way.load(Ordering::Relaxed) < self.in_the_way_max.max(1) {
                break;
            }
            next_turn().await;
        }
        self.run_now(work)
    }

    /// The same for a write. No more are let in than may work in place: the others would only wait for the store's lock, each on a new
    /// thread, and a thread that has written keeps megabytes of the allocator's.
    pub async fn write<T>(&self, work: impl FnOnce() -> T) -> T {
        let _writer = self.writers.acquire().await;
        self.run(work).await
    }

    /// As [`AtDisk::run`], for one of few callers that cannot wait for a place.
    pub fn run_now<T>(&self, work: impl FnOnce() -> T) -> T {
        let way = InTheWay(self);
        if self.in_the_way.fetch_add(1, Ordering::Relaxed) < self.in_the_way_max {
            return work();
        }
        drop(way);
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
            _ => work(),
        }
    }
}

/// Goes to the end of its thread's queue, from where another thread can take it. After `yield_now` none could, and the next task here
/// may wait for the disk.
async fn next_turn() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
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
    async fn a_thread_is_left_to_others_however_many_wait_for_the_disk() {
        let at_disk = Arc::new(AtDisk::here());
        let (asked, answers) = (Arc::new(Barrier::new(21)), Arc::new(Barrier::new(21)));
        let read = || {
            let (at_disk, asked, answers) = (Arc::clone(&at_disk), Arc::clone(&asked), Arc::clone(&answers));
            tokio::spawn(async move {
                let read = || {
                    asked.wait();
                    answers.wait();
                };
                at_disk.run(read).await;
            })
        };
        let reads: Vec<_> = (0..20).map(|_| read()).collect();
        tokio::task::spawn_blocking(move || asked.wait()).await.unwrap();
        assert_eq!(tokio::spawn(async { "healthy" }).await.unwrap(), "healthy");
        tokio::task::spawn_blocking(move || answers.wait()).await.unwrap();
        for read in reads {
            read.await.unwrap();
        }
        assert_eq!(at_disk.in_the_way.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writers_that_wait_for_the_lock_take_no_thread_and_no_place_of_a_reader() {
        let (at_disk, lock) = (Arc::new(AtDisk::here()), Arc::new(tokio::sync::Mutex::new(())));
        let (held, (enters, mut entered)) = (lock.lock().await, tokio::sync::mpsc::unbounded_channel());
        let write = |_| {
            let (at_disk, lock, enters) = (Arc::clone(&at_disk), Arc::clone(&lock), enters.clone());
            let write = move || {
                enters.send(()).unwrap();
                while lock.try_lock().is_err() {
                    std::thread::yield_now();
                }
            };
            tokio::spawn(async move { at_disk.write(write).await })
        };
        let writes: Vec<_> = (0..2 * AT_ONCE_MAX).map(write).collect();
        entered.recv().await.unwrap();
        let reader = Arc::clone(&at_disk);
        tokio::spawn(async move { reader.run(|| ()).await }).await.unwrap();
        let more_entered = entered.try_recv().is_ok();
        drop(held);
        assert!(!more_entered);
        for write in writes {
            write.await.unwrap();
        }
    }
}
