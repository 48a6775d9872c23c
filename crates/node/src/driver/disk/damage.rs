//! Tracks this node's damaged and lost records, and their recovery. Also runs the *scrub*, which reads the
//! store in the background to find damage before a client needs the data.
//!
//! A damaged record stops the store and ends the current *incarnation* (one run of the node as a member). The
//! process then starts a new incarnation, which fetches the lost data from other members.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use api::ScrubView;
use gossip::core::{Event, ServingState};
use jiff::Timestamp;
use model::Key;
use service::{DamageView, UnixMillis};
use storage::{DamagedDir, DamagedRecord, Engine, ScrubAction, ScrubScheduler, StoreError};
use tokio_util::sync::CancellationToken;

use super::disk_space::has_room;
use super::files::{DamagedFileError, NodeFiles};
use crate::driver::runtime::clock::wall_ms;
use crate::driver::state::{ActiveMember, NodeState};
use crate::exit::FatalError;

const REOPEN_DELAY_MIN: Duration = Duration::from_secs(10);
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(40);
/// How often a node with a stopped store checks whether its disk accepts writes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Tracks the data that this node has lost.
#[derive(Debug, Default)]
pub struct DamageTracker {
    /// The damage found since the process started.
    report: Mutex<Option<DamageReport>>,
    /// The damaged engine directories that this or an earlier process moved aside. The directories remain on
    /// disk until an operator removes them.
    damaged_dirs: Mutex<Arc<[DamagedDir]>>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct DamageReport {
    detected_at_ms: u64,
    /// A description of the most recent damage.
    description: String,
    damaged_record_count: u64,
    /// The keys of the damaged records whose recovery has not been checked yet.
    unchecked_keys: BTreeSet<Key>,
    recovered_count: u64,
    unrecoverable_count: u64,
    /// The file that contains the raw bytes of the damaged records.
    saved_path: Option<String>,
    /// Whether the node lost the whole engine directory or its most recent writes, rather than individual
    /// records.
    is_bulk_loss: bool,
    /// Whether recovery from the most recent damage is complete.
    resolved: bool,
}

impl DamageTracker {
    fn lock(&self) -> MutexGuard<'_, Option<DamageReport>> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the report as unresolved, sets its detection time to now, and then applies `update`.
    fn record_damage(&self, update: impl FnOnce(&mut DamageReport)) {
        let mut report = self.lock();
        let report = report.get_or_insert_default();
        (report.detected_at_ms, report.resolved) = (wall_ms(), false);
        update(report);
    }

    /// Records the loss of the whole engine directory, or of an unknown part of its contents.
    pub fn record_bulk_loss(&self, description: &str) {
        tracing::error!(losses = %description, "records were lost");
        let has_unresolved_bulk_loss =
            self.lock().as_ref().is_some_and(|report| report.is_bulk_loss && !report.resolved);
        self.record_damage(|report| {
            // After the engine salvages a damaged directory, the store also reports that records are missing.
            // Keep the first description, because it names the real cause.
            if !has_unresolved_bulk_loss {
                description.clone_into(&mut report.description);
            }
            report.is_bulk_loss = true;
        });
    }

    /// Durably saves the raw bytes of damaged records in the data directory, and remembers their keys.
    pub fn save_and_report_records(
        &self,
        files: &NodeFiles,
        records: &[DamagedRecord],
    ) -> Result<(), DamagedFileError> {
        let saved_path = files.save_damaged_records(&Timestamp::now().to_string(), records)?;
        for DamagedRecord { engine_key: raw_key, key, reason, .. } in records {
            let key = key
                .as_ref()
                .map_or_else(|| format!("an invalid key of {} bytes", raw_key.len()), Key::to_string);
            // The runbook quotes this line. `kept` is the file that now holds the record's raw bytes.
            tracing::error!(%key, why = %reason, kept = %saved_path.display(), "a record is damaged, and taken out of the store");
        }
        self.record_damage(|report| {
            report.damaged_record_count += records.len() as u64;
            report.unchecked_keys.extend(records.iter().filter_map(|record| record.key.clone()));
            report.saved_path = Some(saved_path.display().to_string());
            if let Some(DamagedRecord { key, reason, .. }) = records.first() {
                let key = key.as_ref().map_or("an invalid key".to_owned(), Key::to_string);
                report.description = match report.damaged_record_count {
                    1 => format!("the record of {key} was damaged: {reason}"),
                    count => format!("{count} records were damaged, among them {key}: {reason}"),
                };
            }
        });
        Ok(())
    }

    /// Returns a description of the unresolved damage, as a clause to embed in a message.
    pub fn unresolved_description(&self) -> Option<String> {
        self.lock().as_ref().filter(|report| !report.resolved).map(|report| report.description.clone())
    }

    /// Returns the damage report for the status API. In the API, `held_again` counts the recovered records
    /// and `held_by_none` the unrecoverable ones. `healed` means that recovery is complete.
    pub fn view(&self) -> Option<DamageView> {
        self.lock().clone().map(|report| DamageView {
            found_at: Some(UnixMillis(report.detected_at_ms)),
            what: report.description,
            records: report.damaged_record_count,
            held_again: report.recovered_count,
            held_by_none: report.unrecoverable_count,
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
        let keys =
            self.lock().as_mut().map(|report| std::mem::take(&mut report.unchecked_keys)).unwrap_or_default();
        let (mut recovered, mut unrecoverable) = (0, 0);
        for key in &keys {
            match member.replica.store.get(key) {
                Ok(Some(_)) => recovered += 1,
                Ok(None) => {
                    unrecoverable += 1;
                    tracing::warn!(%key, "cannot recover a lost record: no other member has an entry for its key");
                }
                // The store has stopped again. The keys are put back for the next incarnation to check.
                Err(_) => {
                    return self.record_damage(|report| report.unchecked_keys.extend(keys.iter().cloned()));
                }
            }
        }
        let mut report = self.lock();
        let Some(report) = report.as_mut() else { return };
        report.recovered_count += recovered;
        report.unrecoverable_count += unrecoverable;
        let status = member.status.borrow();
        let is_single_node = status.members.len() == 1;
        // The damage stays unresolved if the node cannot know what is missing. There are two such cases:
        // - All members were *behind* (possibly missing data), so no member was known to have a complete
        //   copy.
        // - This node is the only member, and does not know which keys it lost.
        report.resolved =
            !(status.recovered_after_all_members_were_behind || (is_single_node && report.is_bulk_loss));
        let outcome = match (is_single_node, status.recovered_after_all_members_were_behind) {
            (true, _) => "continuing with the remaining data: there is no other member",
            (_, true) => {
                "continuing with the remaining data: every member has lost records, or was restored from a backup"
            }
            _ => "healed",
        };
        // In the log line, `found` describes the damage, and "healed" means that recovery is complete.
        tracing::warn!(found = %report.description, held_again = recovered, held_by_none = unrecoverable, "{outcome}");
    }
}

impl NodeState {
    /// Returns the damaged engine directories that were moved aside and still exist, oldest first. The disk
    /// monitor refreshes the list several times a second, so this call never blocks on the disk.
    pub fn damaged_engine_dirs(&self) -> Arc<[DamagedDir]> {
        Arc::clone(&self.damage.damaged_dirs.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the list of damaged engine directories, and logs the new ones. The first call after a start
    /// logs all of them.
    pub(crate) fn set_damaged_engine_dirs(&self, directories: Vec<DamagedDir>) {
        let previous = self.damaged_engine_dirs();
        for DamagedDir { path: directory, reason, .. } in
            directories.iter().filter(|moved| !previous.contains(moved))
        {
            let reason = reason.as_deref().unwrap_or("not recorded");
            tracing::warn!(directory = %directory.display(), reason, "an engine directory was moved aside; inspect it, then move or delete it");
        }
        *self.damage.damaged_dirs.lock().unwrap_or_else(PoisonError::into_inner) = directories.into();
    }
}

/// Waits until the store has stopped and can be opened again.
///
/// If damaged records were the only cause, this returns the engine at once, so that the next incarnation can reuse it.
/// After any other failure, the node keeps serving reads for `delay`, and then until the disk accepts writes.
pub async fn wait_until_must_reopen(member: &Arc<ActiveMember>, delay: Duration) -> Option<Arc<dyn Engine>> {
    let stopped = CancellationToken::new();
    let on_stop = stopped.clone();
    member.replica.store.on_stop(Box::new(move || on_stop.cancel()));
    stopped.cancelled().await;
    let store = Arc::clone(&member.replica.store);
    let take_reusable_engine = move || {
        let engine = store.engine_for_recovery().filter(|_| store.open_report().is_healthy())?;
        // The engine may have buffered writes that can still fail, so flush it before reusing it.
        let flushed =
            engine.flush().inspect_err(|error| tracing::error!(%error, "cannot flush the storage engine"));
        flushed.is_ok().then_some(engine)
    };
    if let Ok(Some(engine)) = tokio::task::spawn_blocking(take_reusable_engine).await {
        return Some(engine);
    }
    let reason = member.replica.store.stop_reason().unwrap_or_default();
    let _ = member.events.send(Event::StoreStopped { reason }).await;
    // A store that was already damaged when it opened would open in the same state.
    let report = member.replica.store.open_report();
    if !report.is_healthy() && !report.has_io_error() {
        return std::future::pending().await;
    }
    tokio::time::sleep(delay).await;
    loop {
        let files = Arc::clone(&member.files);
        if let Ok(true) = tokio::task::spawn_blocking(move || has_room(&files, &files.engine_dir())).await {
            tracing::warn!("the disk accepts writes; opening the stopped store again");
            return None;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// The pause before a store is reopened after a failure. It grows while the attempts do not last.
#[derive(Default)]
pub struct ReopenBackoff(Mutex<Option<(Duration, Instant)>>);

impl ReopenBackoff {
    /// Returns the pause for the next failure.
    pub fn delay(&self) -> Duration {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.map_or(REOPEN_DELAY_MIN, |(delay, _)| delay)
    }

    pub fn record_reopening(&self) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = last.filter(|(_, reopened_at)| reopened_at.elapsed() < 4 * REOPEN_DELAY_MAX);
        let delay = recent.map_or(REOPEN_DELAY_MIN, |(delay, _)| REOPEN_DELAY_MAX.min(2 * delay));
        *last = Some((delay, Instant::now()));
    }
}

/// The maximum duration of one sleep. The scrub thread notices the end of its incarnation only when it wakes.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);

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

    /// Spawns the scrub thread, which exits when the incarnation ends or the store stops.
    pub fn spawn(member: &Arc<ActiveMember>) -> Result<(), FatalError> {
        if member.scrubber.scheduler.is_some() {
            let weak = Arc::downgrade(member);
            let spawned = thread::Builder::new().name("scrub".into()).spawn(move || run_scrub_loop(&weak));
            spawned.map_err(|error| FatalError::Failed(format!("cannot start the scrub thread: {error}")))?;
        }
        Ok(())
    }

    /// Verifies one batch of records if one is due, and returns the delay before the next step. Returns `None` if the
    /// scrub is disabled.
    pub fn step(&self, store: &storage::Store) -> Result<Option<Duration>, StoreError> {
        let Some(scheduler) = &self.scheduler else { return Ok(None) };
        let lock = || scheduler.lock().unwrap_or_else(PoisonError::into_inner);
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
        Ok(Some(Duration::ZERO))
    }

    /// Returns the scrub's progress for the status API.
    pub fn view(&self, now_ms: u64) -> ScrubView {
        let scheduler = self
            .scheduler
            .as_ref()
            .map(|scheduler| scheduler.lock().unwrap_or_else(PoisonError::into_inner).clone());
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

fn run_scrub_loop(member: &Weak<ActiveMember>) {
    while let Some(member) = member.upgrade() {
        let step = member.scrubber.step(&member.replica.store);
        let Ok(Some(delay)) = step.inspect_err(|error| report_scrub_error(&member, error)) else { return };
        drop(member);
        thread::sleep(delay.min(SLEEP_MAX));
    }
}

/// Logs a scrub error. If the scrub found damage, the store has stopped, so this also notifies the thread
/// that runs the gossip protocol.
fn report_scrub_error(member: &ActiveMember, error: &StoreError) {
    tracing::error!(%error, "the scrub has stopped");
    if let Some(reason) = member.replica.store.stop_reason() {
        let _ = member.events.blocking_send(Event::StoreStopped { reason });
    }
}
