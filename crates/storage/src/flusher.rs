//! Group commit: one thread flushes, and one flush serves every writer that waits.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::store::{Seq, Store, StoreError};

/// Writes that nobody waits for are made durable within this time, about. For a bulk load it counts from its last name: see
/// [`Store::maintain`].
pub const FLUSH_DELAY_MAX: Duration = Duration::from_secs(1);

/// What is called once a write is durable, or will never be known to be.
pub type DurabilityCallback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// A thread that makes a store's writes durable. While one flush runs, those who come wait for the next,
/// which serves them all. It sleeps while there is nothing to flush. Dropping it flushes what is left and ends the thread.
pub struct Flusher {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    store: Arc<Store>,
    state: Mutex<State>,
    /// Rung by the first who waits, at the first write after a rest, and on shutdown.
    condvar: Condvar,
}

#[derive(Default)]
struct State {
    waiters: DurabilityWaiters<DurabilityCallback>,
    shutdown: bool,
}

/// Who waits for which write to be durable.
#[derive(Debug)]
pub struct DurabilityWaiters<T>(BTreeMap<Seq, Vec<T>>);

impl<T> Default for DurabilityWaiters<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> DurabilityWaiters<T> {
    /// Whether nobody waits: then no flush is urgent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// One more waits for the write of this number.
    pub fn push(&mut self, seq: Seq, waiter: T) {
        self.0.entry(seq).or_default().push(waiter);
    }

    /// Takes out those whose writes are `durable` after a flush, in the order of their writes. After a flush that failed: all.
    pub fn release(&mut self, durable_seq: Option<Seq>) -> impl Iterator<Item = T> + use<T> {
        let still_waiting =
            durable_seq.map(|Seq(durable_seq)| self.0.split_off(&Seq(durable_seq.saturating_add(1))));
        std::mem::replace(&mut self.0, still_waiting.unwrap_or_default()).into_values().flatten()
    }
}

impl Flusher {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the operating system gives no thread.
    pub fn spawn(store: Arc<Store>) -> io::Result<Flusher> {
        let shared = Arc::new(Shared { store, state: Mutex::default(), condvar: Condvar::new() });
        let weak_shared = Arc::downgrade(&shared);
        shared.store.on_write_after_idle(Box::new(move || {
            if let Some(shared) = weak_shared.upgrade() {
                // Taken once, so that the bell cannot ring between the thread's last look and its sleep.
                drop(shared.lock());
                shared.condvar.notify_one();
            }
        }));
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("flusher".into()).spawn(move || thread_shared.run())?;
        Ok(Flusher { shared, thread: Some(thread) })
    }

    /// Calls `then` once the write of this number is durable, or with the error that says it may never
    /// be: at once on this thread if that is known already, otherwise on the flusher's, which it must not
    /// hold up.
    pub fn on_durable(&self, seq: Seq, callback: DurabilityCallback) {
        let store = &self.shared.store;
        if seq <= store.durable_seq() {
            return callback(Ok(()));
        }
        if seq > store.last_assigned_seq() {
            return callback(Err(StoreError::UnknownSeq(seq)));
        }
        let mut state = self.shared.lock();
        if state.shutdown {
            drop(state);
            return callback(Err(StoreError::FlusherStopped));
        }
        // The thread sleeps only while nobody waits, and each ring is a call into the system.
        let is_first = state.waiters.is_empty();
        state.waiters.push(seq, callback);
        drop(state);
        if is_first {
            self.shared.condvar.notify_one();
        }
    }

    /// Resolves once the write of this number is durable. It waits whether or not it is polled, and may be
    /// dropped at any time.
    ///
    /// # Errors
    /// When the store has stopped, so that it may never be; or no write has this number.
    pub fn wait_durable(&self, seq: Seq) -> impl Future<Output = Result<(), StoreError>> + Send + 'static {
        let (sender, receiver) = oneshot::channel();
        // Nobody may be listening any more, which is fine.
        self.on_durable(seq, Box::new(move |result| drop(sender.send(result))));
        async move { receiver.await.unwrap_or(Err(StoreError::FlusherStopped)) }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.shared.lock().shutdown = true;
        self.shared.condvar.notify_one();
        let is_current_thread = |thread: &JoinHandle<()>| thread.thread().id() == std::thread::current().id();
        // A waiter may hold the last handle: then the thread ends by itself.
        if let Some(thread) = self.thread.take().filter(|thread| !is_current_thread(thread)) {
            let _result = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing under this lock can leave the state half changed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        loop {
            let shutdown = self.wait_for_work();
            // An error stays in the store: a stopped one has nothing more to flush.
            let flush_result = self.store.flush();
            self.notify_waiters(flush_result);
            if shutdown {
                return self.notify_waiters(Err(StoreError::FlusherStopped));
            }
        }
    }

    /// Waits until someone waits, or something has been written for a while, or the thread is to end: says whether.
    fn wait_for_work(&self) -> bool {
        let mut state = self.lock();
        while state.waiters.is_empty() && !state.shutdown && self.store.try_enter_idle() {
            state = self.condvar.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        // Whoever waits ends this; a write that rings late does not.
        let is_idle = |state: &mut State| state.waiters.is_empty() && !state.shutdown;
        let wait_result = self.condvar.wait_timeout_while(state, FLUSH_DELAY_MAX, is_idle);
        wait_result.unwrap_or_else(PoisonError::into_inner).0.shutdown
    }

    /// Tells those whose writes are durable; after an error, all.
    fn notify_waiters(&self, flush_result: Result<Seq, StoreError>) {
        let released = self.lock().waiters.release(flush_result.as_ref().ok().copied());
        let result = flush_result.map(|_| ());
        for callback in released {
            let result = result.clone();
            // One waiter's panic must not leave the others waiting.
            if catch_unwind(AssertUnwindSafe(|| callback(result))).is_err() {
                tracing::error!("a waiter for durability panicked");
            }
        }
    }
}
