//! Runs the *scrub*, which reads the store in the background to find damage before a client needs the data.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use api::ScrubView;
use command::exit::FatalError;
use parking_lot::Mutex;
use storage::{ScrubAction, ScrubScheduler, StoreError};

use super::Replica;
use crate::host::clock::wall_ms;

/// The maximum duration of one sleep. The scrub thread notices the end of its replica only when it wakes.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);
/// The rate is divided by this while a repair holds a snapshot. The scrub never stops, because repairs may follow each other.
const SLOWDOWN_DURING_REPAIR: u64 = 4;

/// The progress of a store's scrub, shared by the scrub thread and status reports.
#[derive(Debug)]
pub struct Scrubber {
    bytes_per_second: u64,
    /// `None` if the scrub is disabled.
    scheduler: Option<Mutex<ScrubScheduler>>,
}

impl Scrubber {
    /// Creates the scrubber. A rate of 0 disables it. `open_started_ms` is the time at which the store
    /// started opening.
    pub fn new(bytes_per_second: u64, store: &storage::Store, open_started_ms: u64) -> Scrubber {
        // If opening the store verified every record, that counts as a complete scrub.
        let fully_verified_at_ms = store.open_report().fully_verified.then_some(open_started_ms);
        let scheduler = NonZeroU64::new(bytes_per_second).map(|rate| {
            Mutex::new(ScrubScheduler::new(rate, store.load_scrub_progress(), fully_verified_at_ms))
        });
        Scrubber { bytes_per_second, scheduler }
    }

    /// Verifies one batch of records if one is due, and returns the delay before the next step. Returns `None` if the
    /// scrub is disabled.
    fn step(&self, store: &storage::Store) -> Result<Option<Duration>, StoreError> {
        let Some(scheduler) = &self.scheduler else { return Ok(None) };
        let lock = || scheduler.lock();
        let next = lock().next_action(wall_ms());
        let (resume_after, bytes_max) = match next {
            ScrubAction::Sleep(delay) => return Ok(Some(delay)),
            ScrubAction::Read { after: resume_after, bytes_max } => (resume_after, bytes_max),
        };
        let (batch, now) = (store.scrub(resume_after.as_ref(), bytes_max)?, wall_ms());
        let mut scheduler = lock();
        scheduler.record_batch(now, batch);
        let progress_to_save = scheduler.progress_to_save(now).cloned();
        drop(scheduler);
        progress_to_save.map_or(Ok(()), |progress| store.save_scrub_progress(&progress))?;
        let slow_step_ms = SLOWDOWN_DURING_REPAIR * bytes_max * 1_000 / self.bytes_per_second;
        Ok(Some(Duration::from_millis(if store.has_open_snapshots() { slow_step_ms } else { 0 })))
    }

    /// Returns the scrub's progress for the status API.
    pub fn view(&self, now_ms: u64) -> ScrubView {
        let scheduler = self.scheduler.as_ref().map(|scheduler| scheduler.lock().clone());
        let counts = scheduler.as_ref().map(ScrubScheduler::counts).unwrap_or_default();
        ScrubView {
            bytes_per_second: self.bytes_per_second,
            running: scheduler.as_ref().is_some_and(ScrubScheduler::is_running),
            entries: counts.entries,
            bytes: counts.bytes,
            passes: counts.passes,
            // Every record has been verified at least once within this many milliseconds.
            oldest_unverified_age_ms: scheduler
                .and_then(|scheduler| scheduler.verified_since_ms())
                .map(|since| now_ms.saturating_sub(since)),
        }
    }
}

impl Replica {
    /// Does a step of the scrub if one is due, and returns the delay until the next one. Returns `None` if the scrub is
    /// disabled or the store has stopped.
    pub fn scrub(&self) -> Option<Duration> {
        if self.store.stop_reason().is_some() {
            return None;
        }
        self.scrubber.step(&self.store).unwrap_or_else(|error| {
            tracing::error!(%error, "the scrub has stopped");
            // A follower notices the stopped store in its next step, so that step is due at once.
            self.store.stop_reason().map(|_| Duration::ZERO)
        })
    }

    /// Spawns a thread that runs the scrub until the replica is dropped or its store stops.
    pub fn spawn_scrub_thread(self: &Arc<Self>) -> Result<(), FatalError> {
        let replica = Arc::downgrade(self);
        let run = move || {
            while let Some(delay) = replica.upgrade().and_then(|replica| replica.scrub()) {
                thread::sleep(delay.min(SLEEP_MAX));
            }
        };
        let spawned = thread::Builder::new().name("scrub".into()).spawn(run);
        spawned
            .map(drop)
            .map_err(|error| FatalError::Failed(format!("cannot start the scrub thread: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use model::DigestKey;
    use storage::{GcBounds, MemoryEngine, ScrubProgress, Store};

    use super::*;

    #[test]
    fn pauses_only_while_a_snapshot_is_open() {
        let engine = Arc::new(MemoryEngine::new());
        let store = Store::open(engine, DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap();
        let first_delay = || {
            let scheduler = ScrubScheduler::new(NonZeroU64::MIN, ScrubProgress::default(), None);
            Scrubber { bytes_per_second: 1, scheduler: Some(Mutex::new(scheduler)) }.step(&store).unwrap()
        };
        let (snapshot, _) = store.take_snapshot().unwrap();
        assert_eq!(first_delay(), Some(Duration::from_secs(4)));
        store.release_snapshot(snapshot);
        assert_eq!(first_delay(), Some(Duration::ZERO));
    }
}
