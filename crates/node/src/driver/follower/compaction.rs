//! Runs the background work of a follower's engine. The thread exists only while the store changes.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use storage::{CompactionScheduler, DiskState, Seq, Store};

use crate::driver::telemetry::metrics::free_and_total_bytes;

const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// The thread exits after this many steps without a change to the store. By then the engine has freed its
/// memtables, and the exit of a thread makes the allocator return free memory to the OS.
const IDLE_STEPS_MAX: u32 = 16;

/// The background work of one store.
pub(super) struct Compactor {
    store: Weak<Store>,
    dir: PathBuf,
    /// The thread returns the scheduler when it exits.
    thread: Option<JoinHandle<CompactionScheduler>>,
    last_seq: Seq,
}

impl Compactor {
    pub fn new(store: &Arc<Store>, dir: PathBuf) -> Self {
        Self { store: Arc::downgrade(store), dir, thread: None, last_seq: Seq(0) }
    }

    pub fn is_for(&self, store: &Arc<Store>) -> bool {
        std::ptr::eq(self.store.as_ptr(), Arc::as_ptr(store))
    }

    /// Starts the thread if the store has changed or the disk is nearly full, unless it is already running.
    pub fn poll(&mut self, is_disk_low: bool) {
        let Some(store) = self.store.upgrade() else { return };
        let is_running = self.thread.as_ref().is_some_and(|thread| !thread.is_finished());
        if is_running || (store.last_assigned_seq() == self.last_seq && !is_disk_low) {
            return;
        }
        self.last_seq = store.last_assigned_seq();
        let previous = self.thread.take().and_then(|thread| thread.join().ok());
        let mut scheduler = previous.unwrap_or_else(|| CompactionScheduler::new(&store));
        let (store, dir) = (self.store.clone(), self.dir.clone());
        let run = move || {
            let (mut idle_steps, mut last_seq) = (0, Seq(0));
            while idle_steps < IDLE_STEPS_MAX {
                thread::sleep(STEP_INTERVAL);
                let Some(store) = store.upgrade() else { break };
                let free = free_and_total_bytes(&dir).map_or(0, |(free, _)| free);
                // The store reports its own failures.
                if scheduler.step(&store, DiskState { free, is_low: is_disk_low }).is_err() {
                    break;
                }
                let has_changed = std::mem::replace(&mut last_seq, store.last_assigned_seq()) != last_seq;
                idle_steps = if has_changed { 0 } else { idle_steps + 1 };
            }
            scheduler
        };
        self.thread = thread::Builder::new().name("reclaim".into()).spawn(run).ok();
    }
}
