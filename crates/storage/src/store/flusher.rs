//! Group commit: a single thread flushes the store, and each flush serves all waiting writers.

mod spacing;

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use self::spacing::{FULL_GROUP, FlushSpacing};
use crate::store::{Seq, Store, StoreError};

/// Roughly how long a write may stay unflushed if no caller waits for it. A bulk load defers the updates of the
/// key index. In that case, the delay starts only after [`Store::maintain`] has written those updates.
pub const FLUSH_DELAY_MAX: Duration = Duration::from_secs(1);

/// A callback that runs when a write is durable, or when its durability can no longer be confirmed.
pub type DurabilityCallback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// A background thread that makes a store's writes durable.
///
/// Writers that arrive during a flush all share the next one. The thread sleeps while there is nothing to
/// flush. Dropping the flusher flushes the remaining writes and stops the thread.
pub struct Flusher {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    store: Arc<Store>,
    state: Mutex<State>,
    /// Notified when the first waiter arrives, when a group is full, on the first write after an idle period, and on
    /// shutdown.
    condvar: Condvar,
}

#[derive(Default)]
struct State {
    waiters: DurabilityWaiters<DurabilityCallback>,
    shutdown: bool,
}

/// The callers that are waiting for their writes to become durable, ordered by the write's sequence number.
#[derive(Debug)]
pub struct DurabilityWaiters<T>(VecDeque<(Seq, T)>);

impl<T> Default for DurabilityWaiters<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> DurabilityWaiters<T> {
    /// Returns whether there are no waiters, in which case no flush is urgent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn count(&self) -> usize {
        self.0.len()
    }

    /// Adds a waiter for the write with sequence number `seq`.
    pub fn push(&mut self, seq: Seq, waiter: T) {
        self.0.insert(self.count_up_to(seq), (seq, waiter));
    }

    fn count_up_to(&self, last: Seq) -> usize {
        self.0.partition_point(|(seq, _)| *seq <= last)
    }

    /// Removes and returns the waiters up to `durable_seq`, in sequence order. Pass `None` after a failed
    /// flush to release all waiters.
    pub fn release(&mut self, durable_seq: Option<Seq>) -> impl Iterator<Item = T> + use<T> {
        let count = durable_seq.map_or(self.count(), |seq| self.count_up_to(seq));
        Vec::from_iter(self.0.drain(..count).map(|(_, waiter)| waiter)).into_iter()
    }
}

impl Flusher {
    /// Starts the flusher thread.
    ///
    /// # Errors
    /// Returns an error if the thread cannot be spawned.
    pub fn spawn(store: Arc<Store>) -> io::Result<Flusher> {
        let shared = Arc::new(Shared { store, state: Mutex::default(), condvar: Condvar::new() });
        let weak_shared = Arc::downgrade(&shared);
        shared.store.on_write_after_idle(Box::new(move || {
            if let Some(shared) = weak_shared.upgrade() {
                // Taking the lock ensures that the notification cannot arrive between the thread's idle check
                // and its wait.
                drop(shared.state.lock());
                shared.condvar.notify_one();
            }
        }));
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("flusher".into()).spawn(move || thread_shared.run())?;
        Ok(Flusher { shared, thread: Some(thread) })
    }

    /// Calls `callback` once the write `seq` is durable, or with an error if durability cannot be confirmed.
    ///
    /// If the outcome is already known, the callback runs immediately on the calling thread. Otherwise it
    /// runs on the flusher thread, so it must not block.
    pub fn on_durable(&self, seq: Seq, callback: DurabilityCallback) {
        let store = &self.shared.store;
        if seq <= store.durable_seq() {
            return callback(Ok(()));
        }
        if seq > store.last_assigned_seq() {
            return callback(Err(StoreError::UnknownSeq(seq)));
        }
        let mut state = self.shared.state.lock();
        if state.shutdown {
            drop(state);
            return callback(Err(StoreError::FlusherStopped));
        }
        // Only the first waiter and the one that fills a group wake the thread, which saves system calls.
        let is_first = state.waiters.is_empty();
        state.waiters.push(seq, callback);
        let should_wake = is_first || state.waiters.count() == FULL_GROUP;
        drop(state);
        if should_wake {
            self.shared.condvar.notify_one();
        }
    }

    /// Returns a future that resolves once the write `seq` is durable. The flush is requested even if the
    /// future is never polled, and the future may be dropped at any time.
    ///
    /// # Errors
    /// The future fails if the store or the flusher has stopped, or if no write has this sequence number.
    pub fn wait_durable(&self, seq: Seq) -> impl Future<Output = Result<(), StoreError>> + Send + 'static {
        let (sender, receiver) = oneshot::channel();
        // The send fails harmlessly if the future has been dropped.
        self.on_durable(seq, Box::new(move |result| drop(sender.send(result))));
        async move { receiver.await.unwrap_or(Err(StoreError::FlusherStopped)) }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.shared.state.lock().shutdown = true;
        self.shared.condvar.notify_one();
        let is_current_thread = |thread: &JoinHandle<()>| thread.thread().id() == std::thread::current().id();
        // A callback may drop the `Flusher` while it runs on the flusher thread. That thread cannot join
        // itself, and exits on its own.
        if let Some(thread) = self.thread.take().filter(|thread| !is_current_thread(thread)) {
            let _result = thread.join();
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut spacing = FlushSpacing::default();
        loop {
            if let Some(delay) = spacing.delay(Instant::now()) {
                self.wait_for_full_group(delay);
            }
            let shutdown = self.wait_for_work();
            let started_at = Instant::now();
            // A failed flush stops the store, so later flushes return the same error.
            let flush_result = self.store.flush();
            spacing.record_flush(started_at, self.state.lock().waiters.count());
            self.notify_waiters(flush_result);
            if shutdown {
                return self.notify_waiters(Err(StoreError::FlusherStopped));
            }
        }
    }

    fn wait_for_full_group(&self, timeout: Duration) {
        let is_partial = |state: &mut State| state.waiters.count() < FULL_GROUP;
        self.condvar.wait_while_for(&mut self.state.lock(), is_partial, timeout);
    }

    /// Blocks until a waiter arrives, an unflushed write has waited for `FLUSH_DELAY_MAX`, or shutdown is
    /// requested. Returns true on shutdown.
    fn wait_for_work(&self) -> bool {
        let mut state = self.state.lock();
        // `try_enter_idle` returns true if there is nothing to flush. The next write then notifies `condvar`.
        while state.waiters.is_empty() && !state.shutdown && self.store.try_enter_idle() {
            self.condvar.wait(&mut state);
        }
        // Give further writes time to accumulate. A waiter or shutdown ends this delay early, but another
        // write does not.
        let should_keep_waiting = |state: &mut State| state.waiters.is_empty() && !state.shutdown;
        self.condvar.wait_while_for(&mut state, should_keep_waiting, FLUSH_DELAY_MAX);
        state.shutdown
    }

    /// Runs the callbacks of the waiters whose writes are durable, or of all waiters if the flush failed.
    fn notify_waiters(&self, flush_result: Result<Seq, StoreError>) {
        let released = self.state.lock().waiters.release(flush_result.as_ref().ok().copied());
        let result = flush_result.map(|_| ());
        for callback in released {
            let result = result.clone();
            // A panic in one callback must not prevent the remaining callbacks from running.
            if catch_unwind(AssertUnwindSafe(|| callback(result))).is_err() {
                tracing::error!("a durability callback panicked");
            }
        }
    }
}
