//! Tracks this node's damaged and lost records and their recovery, and runs the scrub, which reads the store
//! in the background to find damage before a client needs the data.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use api::ScrubView;
use gossip::core::{Event, ServingState};
use jiff::Timestamp;
use model::Key;
use service::{DamageView, UnixMillis};
use storage::{DamagedDir, DamagedRecord, Engine, ScrubAction, ScrubScheduler, StoreError};
use tokio_util::sync::CancellationToken;

use super::files::{DamagedFileError, NodeFiles};
use crate::driver::runtime::clock::wall_ms;
use crate::driver::state::{ActiveMember, NodeState};
use crate::exit::FatalError;

/// Tracks the data that this node has lost.
#[derive(Debug, Default)]
pub struct DamageTracker {
    /// The damage found since the process started.
    report: Mutex<Option<DamageReport>>,
    /// The damaged engine directories that were moved aside, by this or an earlier process, and that an
    /// operator has not removed yet.
    moved_aside: Mutex<Arc<[DamagedDir]>>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct DamageReport {
    at_ms: u64,
    /// A description of the most recent damage.
    description: String,
    records: u64,
    /// The keys of the damaged records whose recovery has not been checked yet.
    keys: BTreeSet<Key>,
    recovered: u64,
    unrecovered: u64,
    saved_path: Option<String>,
    /// True if the loss was not limited to individual records, but covered the engine directory or its most
    /// recent writes.
    is_bulk_loss: bool,
    resolved: bool,
}

impl DamageTracker {
    fn lock(&self) -> MutexGuard<'_, Option<DamageReport>> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, update: impl FnOnce(&mut DamageReport)) {
        let mut report = self.lock();
        let report = report.get_or_insert_default();
        (report.at_ms, report.resolved) = (wall_ms(), false);
        update(report);
    }

    /// Records the loss of the whole engine directory, or of an unknown part of its contents.
    pub fn record_bulk_loss(&self, description: &str) {
        tracing::error!(losses = %description, "records were lost");
        let has_earlier_cause =
            self.lock().as_ref().is_some_and(|report| report.is_bulk_loss && !report.resolved);
        self.update(|report| {
            // A salvaged directory is also reported as having a gap. The earlier description is retained
            // because it names the real cause.
            if !has_earlier_cause {
                description.clone_into(&mut report.description);
            }
            report.is_bulk_loss = true;
        });
    }

    /// Durably saves the raw bytes of damaged records in the data directory, and remembers their keys.
    pub fn record_damaged(
        &self,
        files: &NodeFiles,
        records: &[DamagedRecord],
    ) -> Result<(), DamagedFileError> {
        let file = files.save_damaged_records(&Timestamp::now().to_string(), records)?;
        for DamagedRecord { engine_key: raw_key, key, reason, .. } in records {
            let key = key
                .as_ref()
                .map_or_else(|| format!("an invalid key of {} bytes", raw_key.len()), Key::to_string);
            tracing::error!(%key, why = %reason, kept = %file.display(), "a record is damaged, and taken out of the store");
        }
        self.update(|report| {
            report.records += records.len() as u64;
            report.keys.extend(records.iter().filter_map(|record| record.key.clone()));
            report.saved_path = Some(file.display().to_string());
            if let Some(DamagedRecord { key, reason, .. }) = records.first() {
                let key = key.as_ref().map_or("an invalid key".to_owned(), Key::to_string);
                report.description = match report.records {
                    1 => format!("the record of {key} was damaged: {reason}"),
                    count => format!("{count} records were damaged, among them {key}: {reason}"),
                };
            }
        });
        Ok(())
    }

    /// Returns a description of the damage that is not repaired yet, as a clause to embed in a message.
    pub fn unresolved_description(&self) -> Option<String> {
        self.lock().as_ref().filter(|report| !report.resolved).map(|report| report.description.clone())
    }

    /// Returns the damage report for the status API.
    pub fn view(&self) -> Option<DamageView> {
        self.lock().clone().map(|report| DamageView {
            found_at: Some(UnixMillis(report.at_ms)),
            what: report.description,
            records: report.records,
            held_again: report.recovered,
            held_by_none: report.unrecovered,
            healed: report.resolved,
            kept_in: report.saved_path,
        })
    }

    /// Spawns a task that waits until the member is serving again, then checks and logs which lost records
    /// were recovered. The task exits if the incarnation ends first.
    pub fn spawn_recovery_check(node_state: &Arc<NodeState>, member: &Arc<ActiveMember>) {
        if node_state.damage.unresolved_description().is_none() {
            return;
        }
        let (node_state, mut status, member) =
            (Arc::clone(node_state), member.status.clone(), Arc::downgrade(member));
        tokio::spawn(async move {
            let is_serving = status.wait_for(|status| status.serving == ServingState::Ready).await.is_ok();
            let Some(member) = member.upgrade().filter(|_| is_serving) else { return };
            let result = tokio::task::spawn_blocking(move || node_state.damage.check_recovery(&member)).await;
            if let Err(error) = result {
                tracing::error!(%error, "failed to check whether the lost records were recovered");
            }
        });
    }

    fn check_recovery(&self, member: &ActiveMember) {
        let keys = self.lock().as_mut().map(|report| std::mem::take(&mut report.keys)).unwrap_or_default();
        let (mut recovered, mut unrecovered) = (0, 0);
        for key in &keys {
            match member.replica.store.get(key) {
                Ok(Some(_)) => recovered += 1,
                Ok(None) => {
                    unrecovered += 1;
                    tracing::warn!(%key, "no other member has an entry for the key of a lost record");
                }
                // The store has stopped again. The keys are put back for the next incarnation to check.
                Err(_) => return self.update(|report| report.keys.extend(keys.iter().cloned())),
            }
        }
        let mut report = self.lock();
        let Some(report) = report.as_mut() else { return };
        report.recovered += recovered;
        report.unrecovered += unrecovered;
        let status = member.status.borrow();
        let is_single_node = status.members.len() == 1;
        // The damage stays unresolved if the node has not synced with a member that has complete data,
        // because it cannot know what is missing.
        report.resolved = !(status.recovered_from_all_behind || (is_single_node && report.is_bulk_loss));
        let outcome = match (is_single_node, status.recovered_from_all_behind) {
            (true, _) => "continuing with the remaining data: there is no other member",
            (_, true) => {
                "continuing with the remaining data: every member has lost records, or was restored from a backup"
            }
            _ => "healed",
        };
        tracing::warn!(found = %report.description, held_again = recovered, held_by_none = unrecovered, "{outcome}");
    }
}

impl NodeState {
    /// Returns the damaged engine directories that were moved aside and still exist, oldest first. The list
    /// comes from the last disk measurement, a fraction of a second ago, so this never blocks on the disk.
    pub fn moved_aside(&self) -> Arc<[DamagedDir]> {
        Arc::clone(&self.damage.moved_aside.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Updates the list of moved directories and logs the new ones. The first call after a start logs all of
    /// them.
    pub(crate) fn set_moved_aside(&self, directories: Vec<DamagedDir>) {
        let previous = self.moved_aside();
        for DamagedDir { path: directory, reason, .. } in
            directories.iter().filter(|moved| !previous.contains(moved))
        {
            let reason = reason.as_deref().unwrap_or("not recorded");
            tracing::warn!(directory = %directory.display(), reason, "an engine directory was moved aside; inspect it, then move or delete it");
        }
        *self.damage.moved_aside.lock().unwrap_or_else(PoisonError::into_inner) = directories.into();
    }
}

/// Waits until the store stops, and returns its engine for reuse if damaged records were the only cause. For
/// any other cause, this notifies the protocol thread and never returns.
pub async fn wait_until_damaged(member: &Arc<ActiveMember>) -> Arc<dyn Engine> {
    let stopped = CancellationToken::new();
    let on_stop = stopped.clone();
    member.replica.store.on_stop(Box::new(move || on_stop.cancel()));
    stopped.cancelled().await;
    let store = Arc::clone(&member.replica.store);
    let release_engine = move || {
        let engine = store.engine_for_recovery().filter(|_| store.open_report().is_healthy())?;
        // Writes that the engine accepted earlier may still fail, so it is flushed before it is reused.
        let flushed =
            engine.flush().inspect_err(|error| tracing::error!(%error, "the engine has failed, too"));
        flushed.is_ok().then_some(engine)
    };
    if let Ok(Some(engine)) = tokio::task::spawn_blocking(release_engine).await {
        return engine;
    }
    let reason = member.replica.store.stop_reason().unwrap_or_default();
    let _ = member.events.send(Event::StoreStopped { reason }).await;
    std::future::pending().await
}

/// The maximum duration of one sleep, so that the scrub thread eventually exits after its incarnation has
/// ended.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);

/// The progress of a member's scrub, shared by the scrub thread and status reports.
#[derive(Debug)]
pub struct Scrubber {
    bytes_per_second: u64,
    scrub: Option<Mutex<ScrubScheduler>>,
}

impl Scrubber {
    /// Creates the scrubber. A rate of 0 disables it. `open_started_ms` is the time at which the store
    /// started opening.
    pub fn new(bytes_per_second: u64, store: &storage::Store, open_started_ms: u64) -> Scrubber {
        let verified_ms = store.open_report().verified.then_some(open_started_ms);
        let scrub = NonZeroU64::new(bytes_per_second)
            .map(|rate| Mutex::new(ScrubScheduler::new(rate, store.load_scrub_progress(), verified_ms)));
        Scrubber { bytes_per_second, scrub }
    }

    /// Spawns the scrub thread, which exits when the incarnation ends or the store stops.
    pub fn spawn(member: &Arc<ActiveMember>) -> Result<(), FatalError> {
        if member.scrubber.scrub.is_some() {
            let weak = Arc::downgrade(member);
            let spawned = thread::Builder::new().name("scrub".into()).spawn(move || run_scrub_loop(&weak));
            spawned.map_err(|error| FatalError::Failed(format!("cannot start the scrub thread: {error}")))?;
        }
        Ok(())
    }

    /// Returns the scrub's progress for the status API.
    pub fn view(&self, now_ms: u64) -> ScrubView {
        let scrub =
            self.scrub.as_ref().map(|scrub| scrub.lock().unwrap_or_else(PoisonError::into_inner).clone());
        let counts = scrub.as_ref().map(ScrubScheduler::counts).unwrap_or_default();
        ScrubView {
            bytes_per_second: self.bytes_per_second,
            running: scrub.as_ref().is_some_and(ScrubScheduler::is_running),
            entries: counts.entries,
            bytes: counts.bytes,
            passes: counts.passes,
            oldest_unverified_age_ms: scrub
                .and_then(|scrub| scrub.verified_since_ms())
                .map(|since| now_ms.saturating_sub(since)),
        }
    }
}

fn run_scrub_loop(member: &Weak<ActiveMember>) {
    while let Some(member) = member.upgrade() {
        let Some(delay) = scrub_step(&member) else { return };
        drop(member);
        thread::sleep(delay.min(SLEEP_MAX));
    }
}

/// Verifies one batch of records if one is due, and returns the delay before the next step. Returns `None` if
/// the scrub is over for this incarnation.
fn scrub_step(member: &ActiveMember) -> Option<Duration> {
    let scrub = member.scrubber.scrub.as_ref()?;
    let lock = || scrub.lock().unwrap_or_else(PoisonError::into_inner);
    let next = lock().next_action(wall_ms());
    let (after, bytes_max) = match next {
        ScrubAction::Sleep(delay) => return Some(delay),
        ScrubAction::Read { after, bytes_max } => (after, bytes_max),
    };
    let result = member.replica.store.scrub(after.as_ref(), bytes_max).and_then(|result| {
        let now = wall_ms();
        let mut scrub = lock();
        scrub.record_batch(now, result);
        let checkpoint = scrub.progress_to_save(now).cloned();
        drop(scrub);
        checkpoint.map_or(Ok(()), |progress| member.replica.store.save_scrub_progress(&progress))
    });
    match result {
        Ok(()) => Some(Duration::ZERO),
        Err(error) => {
            report_scrub_error(member, &error);
            None
        }
    }
}

/// Logs a scrub error. Damage stops the store, as it does when a client's read finds it, and the protocol
/// thread must then be notified.
fn report_scrub_error(member: &ActiveMember, error: &StoreError) {
    tracing::error!(%error, "the scrub has stopped");
    if let Some(reason) = member.replica.store.stop_reason() {
        let _ = member.events.blocking_send(Event::StoreStopped { reason });
    }
}
