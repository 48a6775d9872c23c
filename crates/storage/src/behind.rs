//! The thread that syncs an engine's log while others write on. It lives as long as the engine: where the system starts no more
//! threads, none is needed.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

/// Syncs a log up to places in it, which only rise. Dropping it waits for a sync that is under way.
///
/// The log is written in steps, and one is begun only once all is synced but the step in front of it.
#[derive(Debug)]
pub(crate) struct Behind {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// How long a step is.
    step: i64,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Rung when anything in the state has changed.
    bell: Condvar,
}

#[derive(Debug)]
struct State {
    /// All in front of this place is to be synced,
    wanted: i64,
    /// ... and all in front of this one is.
    synced: i64,
    /// Why nothing more will be.
    failed: Option<(io::ErrorKind, String)>,
    ending: bool,
}

impl Behind {
    /// Starts the thread, with a log that is written up to `end`. `sync` has all synced in front of a place.
    pub(crate) fn start(
        step: i64,
        end: i64,
        mut sync: impl FnMut(i64) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Behind> {
        let synced = (end - end % step - step).max(0);
        let state = State { wanted: synced, synced, failed: None, ending: false };
        let shared = Arc::new(Shared { state: Mutex::new(state), bell: Condvar::new() });
        let of_thread = Arc::clone(&shared);
        let thread =
            std::thread::Builder::new().name("sync".into()).spawn(move || of_thread.run(&mut sync))?;
        Ok(Behind { shared, thread: Some(thread), step })
    }

    /// Where the step begins that this place lies in.
    pub(crate) fn begins(&self, place: i64) -> i64 {
        place - place % self.step
    }

    /// To be called once the log is written up to this place. Where a step has begun it waits, should the disk be so slow, until all is
    /// synced that was in front of the last one.
    pub(crate) fn comes_to(&self, place: i64) -> io::Result<()> {
        let begins = self.begins(place);
        self.wait(begins - self.step)?;
        self.want(begins);
        Ok(())
    }

    /// What must be synced before the next step begins, once that is near.
    fn due(&self, place: i64) -> Option<i64> {
        let begins = self.begins(place);
        (place - begins > self.step / 2).then_some(begins)
    }

    /// Whether the next writes behind this place find that done.
    pub(crate) fn keeps_up(&self, place: i64) -> bool {
        self.due(place).is_none_or(|to| self.is_done(to))
    }

    /// Waits for it. An error is met again by the next write.
    pub(crate) fn catch_up(&self, place: i64) {
        let _ = self.due(place).map(|to| self.wait(to));
    }

    /// Has all synced in front of this place, without waiting for it.
    pub(crate) fn want(&self, to: i64) {
        let mut state = self.shared.lock();
        if to > state.wanted {
            state.wanted = to;
            self.shared.bell.notify_all();
        }
    }

    /// Returns once all in front of this place is synced.
    pub(crate) fn wait(&self, to: i64) -> io::Result<()> {
        self.want(to);
        let waits = |state: &mut State| state.synced < to && state.failed.is_none();
        let state = self.shared.wait_while(waits);
        match &state.failed {
            Some((kind, why)) => Err(io::Error::new(*kind, why.clone())),
            None => Ok(()),
        }
    }

    /// Whether [`Behind::wait`] would return at once.
    pub(crate) fn is_done(&self, to: i64) -> bool {
        let state = self.shared.lock();
        state.synced >= to || state.failed.is_some()
    }

    /// Somebody else has synced all in front of this place.
    pub(crate) fn done(&self, to: i64) {
        self.shared.synced(to);
    }
}

impl Drop for Behind {
    fn drop(&mut self) {
        self.shared.lock().ending = true;
        self.shared.bell.notify_all();
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing under this lock can leave the state half changed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_while(&self, waits: impl FnMut(&mut State) -> bool) -> MutexGuard<'_, State> {
        self.bell.wait_while(self.lock(), waits).unwrap_or_else(PoisonError::into_inner)
    }

    fn synced(&self, to: i64) {
        let mut state = self.lock();
        if to > state.synced {
            state.synced = to;
            drop(state);
            self.bell.notify_all();
        }
    }

    fn run(&self, sync: &mut dyn FnMut(i64) -> io::Result<()>) {
        loop {
            let state = self.wait_while(|state| state.wanted <= state.synced && !state.ending);
            if state.ending {
                return;
            }
            let to = state.wanted;
            drop(state);
            let panicked = |_| Err(io::Error::other("a sync of the log panicked"));
            match catch_unwind(AssertUnwindSafe(|| sync(to))).unwrap_or_else(panicked) {
                Ok(()) => self.synced(to),
                Err(error) => {
                    self.lock().failed = Some((error.kind(), error.to_string()));
                    return self.bell.notify_all();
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
    fn who_writes_waits_for_no_more_than_it_asked_for() {
        let (begin, begun) = mpsc::channel();
        let (end, ends) = mpsc::channel::<()>();
        let behind = Behind::start(10, 20, move |to| {
            begin.send(to).unwrap();
            ends.recv().map_err(|_| io::ErrorKind::StorageFull.into())
        });
        let behind = behind.unwrap();
        behind.want(20);
        assert_eq!(begun.recv().unwrap(), 20);
        behind.wait(10).unwrap();
        assert!(!behind.is_done(20));
        // Somebody else was quicker.
        behind.done(20);
        behind.wait(20).unwrap();
        behind.want(30);
        end.send(()).unwrap();
        assert_eq!(begun.recv().unwrap(), 30);
        end.send(()).unwrap();
        behind.wait(30).unwrap();
        // After an error nothing counts on anything.
        drop(end);
        assert_eq!(behind.wait(40).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(behind.is_done(50) && behind.wait(30).is_err());
    }
}
