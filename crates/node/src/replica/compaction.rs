//! Runs the background work of a store's engine. The thread exists only while the store changes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use storage::{CompactionScheduler, DiskState, Seq, Store};

use super::Supervisor;
use crate::host::disk::disk_space::free_and_total_bytes;

const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// The thread exits after this many steps without a change to the store. By then the engine has freed its
/// memtables, and the exit of a thread makes the allocator return free memory to the OS.
const IDLE_STEPS_MAX: u32 = 16;

/// The background work of one store.
#[derive(Default)]
pub(super) struct Compactor {
    store: Weak<Store>,
    /// The thread returns the scheduler when it exits.
    thread: Option<JoinHandle<Option<CompactionScheduler>>>,
    last_seq: Option<Seq>,
}

impl Compactor {
    /// Starts the thread if the store is new, has changed or is short of space, unless it is already running.
    pub fn poll(&mut self, supervisor: &Arc<Supervisor>, dir: PathBuf, store: &Arc<Store>) {
        if !std::ptr::eq(self.store.as_ptr(), Arc::as_ptr(store)) {
            *self = Self { store: Arc::downgrade(store), ..Self::default() };
        }
        let seq = Some(store.last_assigned_seq());
        let is_running = self.thread.as_ref().is_some_and(|thread| !thread.is_finished());
        if is_running || (seq == self.last_seq && !supervisor.disk_space.is_low()) {
            return;
        }
        self.last_seq = seq;
        let scheduler = self.thread.take().and_then(|thread| thread.join().ok()?);
        let scheduler = scheduler.unwrap_or_else(|| CompactionScheduler::new(store));
        let (supervisor, store) = (Arc::clone(supervisor), self.store.clone());
        self.thread = thread::Builder::new()
            .name("reclaim".into())
            .spawn(move || run(&supervisor, &dir, &store, scheduler))
            .inspect_err(|error| tracing::error!(%error, "cannot start the compaction thread"))
            .ok();
    }
}

/// Returns `None` once the store has stopped or is closed. The store reports its own failures.
fn run(
    supervisor: &Supervisor,
    dir: &Path,
    store: &Weak<Store>,
    mut scheduler: CompactionScheduler,
) -> Option<CompactionScheduler> {
    let (space, mut idle_steps, mut last_seq) = (&supervisor.disk_space, 0, Seq(0));
    while idle_steps < IDLE_STEPS_MAX {
        thread::sleep(STEP_INTERVAL);
        let store = store.upgrade()?;
        let free = free_and_total_bytes(dir).map_or(0, |(free, _)| free);
        let bytes_before = store.disk_usage().stored;
        if scheduler.step(&store, DiskState { free, is_low: space.take_shortage() }).ok()? {
            tracing::info!(bytes_before, bytes = store.disk_usage().stored, "the store was compacted");
            space.measurement_request.notify_one();
        }
        let has_changed = std::mem::replace(&mut last_seq, store.last_assigned_seq()) != last_seq;
        idle_steps = if has_changed { 0 } else { idle_steps + 1 };
    }
    Some(scheduler)
}
