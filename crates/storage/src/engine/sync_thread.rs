//! A background thread that syncs an engine's log while writes continue.
//!
//! The thread lives as long as the engine, so syncs still work if the OS later refuses to spawn threads.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Syncs a log up to monotonically increasing offsets. Dropping this handle waits for any sync in progress.
///
/// The log is divided into fixed-size windows. A writer may start window N only after all windows up to N - 2
/// have been synced, which bounds the amount of unsynced data.
#[derive(Debug)]
pub(crate) struct SyncThread {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// The size of a window, in bytes.
    window_bytes: i64,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Notified whenever the state changes.
    condvar: Condvar,
}

#[derive(Debug)]
struct State {
    /// The offset up to which a sync has been requested.
    requested_offset: i64,
    /// The offset up to which the log is synced.
    synced_offset: i64,
    /// The error of a failed sync. No further syncs run after a failure.
    failure: Option<(io::ErrorKind, String)>,
    shutdown: bool,
}

impl SyncThread {
    /// Starts the thread for a log that currently ends at `end_offset`. `sync(offset)` must make the log
    /// durable up to `offset`.
    pub(crate) fn start(
        window_bytes: i64,
        end_offset: i64,
        mut sync: impl FnMut(i64) -> io::Result<()> + Send + 'static,
    ) -> io::Result<SyncThread> {
        // If the log ends in window N, all windows up to N - 2 count as synced.
        let synced_offset = (end_offset - end_offset % window_bytes - window_bytes).max(0);
        let state = State { requested_offset: synced_offset, synced_offset, failure: None, shutdown: false };
        let shared = Arc::new(Shared { state: Mutex::new(state), condvar: Condvar::new() });
        let thread_shared = Arc::clone(&shared);
        let thread =
            std::thread::Builder::new().name("sync".into()).spawn(move || thread_shared.run(&mut sync))?;
        Ok(SyncThread { shared, thread: Some(thread), window_bytes })
    }

    /// Returns the start of the window that contains `offset`.
    pub(crate) fn window_start(&self, offset: i64) -> i64 {
        offset - offset % self.window_bytes
    }

    /// Reports that the log has been written up to `offset`. If that offset is in window N, this blocks until
    /// window N - 2 is synced, and then requests a sync of window N - 1.
    pub(crate) fn advance_to(&self, offset: i64) -> io::Result<()> {
        let window_start = self.window_start(offset);
        self.wait_until_synced(window_start - self.window_bytes)?;
        self.request_sync(window_start);
        Ok(())
    }

    /// Returns the offset that must be synced before the next window starts. Returns `None` while the current
    /// window is at most half full, because writers need not wait yet.
    fn required_sync_offset(&self, offset: i64) -> Option<i64> {
        let window_start = self.window_start(offset);
        (offset - window_start > self.window_bytes / 2).then_some(window_start)
    }

    /// Returns whether writes can continue from `offset` without soon blocking on a sync.
    pub(crate) fn has_write_capacity(&self, offset: i64) -> bool {
        self.required_sync_offset(offset).is_none_or(|required| self.is_sync_finished(required))
    }

    /// Blocks until `has_write_capacity` is true. A sync error is ignored here because the next write reports
    /// it.
    pub(crate) fn wait_for_write_capacity(&self, offset: i64) {
        let _ = self.required_sync_offset(offset).map(|required| self.wait_until_synced(required));
    }

    /// Requests a sync up to `offset` without waiting for it.
    pub(crate) fn request_sync(&self, offset: i64) {
        let mut state = self.shared.state.lock();
        if offset > state.requested_offset {
            state.requested_offset = offset;
            self.shared.condvar.notify_all();
        }
    }

    /// Requests a sync up to `offset` and blocks until it has finished.
    pub(crate) fn wait_until_synced(&self, offset: i64) -> io::Result<()> {
        self.request_sync(offset);
        let is_pending = |state: &mut State| state.synced_offset < offset && state.failure.is_none();
        let state = self.shared.wait_while(is_pending);
        match &state.failure {
            Some((kind, reason)) => Err(io::Error::new(*kind, reason.clone())),
            None => Ok(()),
        }
    }

    /// Returns whether [`SyncThread::wait_until_synced`] would return immediately.
    pub(crate) fn is_sync_finished(&self, offset: i64) -> bool {
        let state = self.shared.state.lock();
        state.synced_offset >= offset || state.failure.is_some()
    }

    /// Records that another thread has synced the log up to `offset`.
    pub(crate) fn mark_synced(&self, offset: i64) {
        self.shared.advance_synced(offset);
    }
}

impl Drop for SyncThread {
    fn drop(&mut self) {
        self.shared.state.lock().shutdown = true;
        self.shared.condvar.notify_all();
        let _result = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn wait_while(&self, is_pending: impl FnMut(&mut State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.condvar.wait_while(&mut state, is_pending);
        state
    }

    fn advance_synced(&self, offset: i64) {
        let mut state = self.state.lock();
        if offset > state.synced_offset {
            state.synced_offset = offset;
            drop(state);
            self.condvar.notify_all();
        }
    }

    fn run(&self, sync: &mut dyn FnMut(i64) -> io::Result<()>) {
        loop {
            let state =
                self.wait_while(|state| state.requested_offset <= state.synced_offset && !state.shutdown);
            if state.shutdown {
                return;
            }
            let offset = state.requested_offset;
            drop(state);
            let panic_to_error = |_| Err(io::Error::other("a sync of the log panicked"));
            match catch_unwind(AssertUnwindSafe(|| sync(offset))).unwrap_or_else(panic_to_error) {
                Ok(()) => self.advance_synced(offset),
                Err(error) => {
                    self.state.lock().failure = Some((error.kind(), error.to_string()));
                    self.condvar.notify_all();
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn wait_returns_once_offset_is_synced_and_fails_after_sync_error() {
        let (started_tx, started_rx) = mpsc::channel();
        let (finish_tx, finish_rx) = mpsc::channel::<()>();
        let sync_thread = SyncThread::start(10, 20, move |offset| {
            started_tx.send(offset).unwrap();
            finish_rx.recv().map_err(|_| io::ErrorKind::StorageFull.into())
        });
        let sync_thread = sync_thread.unwrap();
        sync_thread.request_sync(20);
        assert_eq!(started_rx.recv().unwrap(), 20);
        sync_thread.wait_until_synced(10).unwrap();
        assert!(!sync_thread.is_sync_finished(20));
        // Another thread finishes syncing the same range first.
        sync_thread.mark_synced(20);
        sync_thread.wait_until_synced(20).unwrap();
        sync_thread.request_sync(30);
        finish_tx.send(()).unwrap();
        assert_eq!(started_rx.recv().unwrap(), 30);
        finish_tx.send(()).unwrap();
        sync_thread.wait_until_synced(30).unwrap();
        // After a failed sync, every wait fails, even for an offset that was synced earlier.
        drop(finish_tx);
        assert_eq!(sync_thread.wait_until_synced(40).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(sync_thread.is_sync_finished(50) && sync_thread.wait_until_synced(30).is_err());
    }
}
