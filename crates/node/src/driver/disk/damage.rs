//! Records of this node that are damaged or lost: the thread that looks for them, what was found since the process began, and what
//! became of it.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use api::ScrubView;
use gossip::core::{Event, ServingState};
use http_api::{DamageView, UnixMillis};
use jiff::Timestamp;
use model::Key;
use storage::{DamagedDir, DamagedRecord, Engine, ScrubAction, ScrubScheduler, StoreError};
use tokio_util::sync::CancellationToken;

use super::files::NodeFiles;
use crate::driver::runtime::clock::wall_ms;
use crate::driver::state::{ActiveMember, NodeState};
use crate::exit::FatalError;

/// What this node has lost.
#[derive(Debug, Default)]
pub struct DamageTracker {
    /// Since its process began.
    report: Mutex<Option<DamageReport>>,
    /// Engine folders that were moved aside, whenever that was, until somebody has taken them away.
    moved_aside: Mutex<Arc<[DamagedDir]>>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct DamageReport {
    at_ms: u64,
    /// The last of it, in words.
    description: String,
    records: u64,
    /// Whose records they were, until that was looked into.
    keys: BTreeSet<Key>,
    recovered: u64,
    unrecovered: u64,
    saved_path: Option<String>,
    /// Not single records were lost, but a folder or the newest part of one.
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

    /// A whole folder is gone, or an unknown part of what it held.
    pub fn record_bulk_loss(&self, description: &str) {
        tracing::error!(losses = %description, "records were lost");
        let has_earlier_cause =
            self.lock().as_ref().is_some_and(|report| report.is_bulk_loss && !report.resolved);
        self.update(|report| {
            // A folder that was mended has a gap, too: the first cause says more.
            if !has_earlier_cause {
                description.clone_into(&mut report.description);
            }
            report.is_bulk_loss = true;
        });
    }

    /// Keeps the bytes of damaged records in the data directory, durably, and remembers whose they were.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn record_damaged(&self, files: &NodeFiles, records: &[DamagedRecord]) -> Result<(), String> {
        let file = files.save_damaged_records(&Timestamp::now().to_string(), records)?;
        for DamagedRecord { engine_key: raw_key, key, reason, .. } in records {
            let key = key
                .as_ref()
                .map_or_else(|| format!("{} bytes that are no key", raw_key.len()), Key::to_string);
            tracing::error!(%key, why = %reason, kept = %file.display(), "a record is damaged, and taken out of the store");
        }
        self.update(|report| {
            report.records += records.len() as u64;
            report.keys.extend(records.iter().filter_map(|record| record.key.clone()));
            report.saved_path = Some(file.display().to_string());
            if let Some(DamagedRecord { key, reason, .. }) = records.first() {
                let key = key.as_ref().map_or("one of no key".to_owned(), Key::to_string);
                report.description = match report.records {
                    1 => format!("the record of {key} was damaged: {reason}"),
                    count => format!("{count} records were damaged, among them {key}: {reason}"),
                };
            }
        });
        Ok(())
    }

    /// What was lost and is not healed yet, as a sentence's end.
    pub fn unresolved_description(&self) -> Option<String> {
        self.lock().as_ref().filter(|report| !report.resolved).map(|report| report.description.clone())
    }

    /// What people see.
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

    /// Looks, once the member serves again, what has become of what was lost, and says so. Ends with the member.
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
                tracing::error!(%error, "what became of lost records could not be looked into");
            }
        });
    }

    fn check_recovery(&self, member: &ActiveMember) {
        let keys = self.lock().as_mut().map(|report| std::mem::take(&mut report.keys)).unwrap_or_default();
        let (mut recovered, mut unrecovered) = (0, 0);
        for key in &keys {
            match member.store.get(key) {
                Ok(Some(_)) => recovered += 1,
                Ok(None) => {
                    unrecovered += 1;
                    tracing::warn!(%key, "no other member holds anything under the key of a lost record");
                }
                // The store has stopped again, which another incarnation looks into.
                Err(_) => return self.update(|report| report.keys.extend(keys.iter().cloned())),
            }
        }
        let mut report = self.lock();
        let Some(report) = report.as_mut() else { return };
        report.recovered += recovered;
        report.unrecovered += unrecovered;
        let status = member.status.borrow();
        let is_single_node = status.members.len() == 1;
        // Who has met nobody who held what was lost does not know what that was.
        report.resolved = !(status.recovered_from_all_behind || (is_single_node && report.is_bulk_loss));
        let outcome = match (is_single_node, status.recovered_from_all_behind) {
            (true, _) => "going on with what is left: there is no other member",
            (_, true) => {
                "going on with what is left: every member has lost records, or was put back to a backup"
            }
            _ => "healed",
        };
        tracing::warn!(found = %report.description, held_again = recovered, held_by_none = unrecovered, "{outcome}");
    }
}

impl NodeState {
    /// The engine folders beside this node's that were moved aside and that no person has taken away yet, the oldest first.
    /// As of the last look at the disk, some tenths of a second ago; it waits for none.
    pub fn moved_aside(&self) -> Arc<[DamagedDir]> {
        Arc::clone(&self.damage.moved_aside.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes in such a look, and says what is new: at each start all of them.
    pub(crate) fn set_moved_aside(&self, directories: Vec<DamagedDir>) {
        let previous = self.moved_aside();
        for DamagedDir { path: directory, reason, .. } in
            directories.iter().filter(|moved| !previous.contains(moved))
        {
            let reason = reason.as_deref().unwrap_or("not noted");
            tracing::warn!(folder = %directory.display(), why = reason, "an engine's folder was moved aside; look at it, then move or delete it");
        }
        *self.damage.moved_aside.lock().unwrap_or_else(PoisonError::into_inner) = directories.into();
    }
}

/// Waits until the store has stopped, and resolves if that was for damaged records alone. Otherwise the protocol learns
/// of it, and this never ends.
pub async fn wait_until_damaged(member: &Arc<ActiveMember>) -> Arc<dyn Engine> {
    let stopped = CancellationToken::new();
    let on_stop = stopped.clone();
    member.store.on_stop(Box::new(move || on_stop.cancel()));
    stopped.cancelled().await;
    let store = Arc::clone(&member.store);
    let release_engine = move || {
        let engine = store.engine_for_recovery().filter(|_| store.open_report().is_healthy())?;
        // What it was given before may still fail.
        let flushed =
            engine.flush().inspect_err(|error| tracing::error!(%error, "the engine has failed, too"));
        flushed.is_ok().then_some(engine)
    };
    if let Ok(Some(engine)) = tokio::task::spawn_blocking(release_engine).await {
        return engine;
    }
    let reason = member.store.stop_reason().unwrap_or_default();
    let _ = member.events.send(Event::StoreStopped { reason }).await;
    std::future::pending().await
}

// The thread that reads the store again, to find damage before somebody needs what is damaged.

/// The longest sleep in one piece, so that the thread of a member that is no more ends.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);

/// Where the scrub of a member has come, for people and for its thread.
#[derive(Debug)]
pub struct Scrubber {
    bytes_per_second: u64,
    scrub: Option<Mutex<ScrubScheduler>>,
}

impl Scrubber {
    /// None a second: off. `began_ms` is when the store began to be opened.
    pub fn new(bytes_per_second: u64, store: &storage::Store, open_started_ms: u64) -> Scrubber {
        let verified_ms = store.open_report().verified.then_some(open_started_ms);
        let scrub = NonZeroU64::new(bytes_per_second)
            .map(|rate| Mutex::new(ScrubScheduler::new(rate, store.load_scrub_progress(), verified_ms)));
        Scrubber { bytes_per_second, scrub }
    }

    /// Begins the thread, which ends with the member, or with its store.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn spawn(member: &Arc<ActiveMember>) -> Result<(), FatalError> {
        if member.scrubber.scrub.is_some() {
            let weak = Arc::downgrade(member);
            let spawned = thread::Builder::new().name("scrub".into()).spawn(move || run_scrub_loop(&weak));
            spawned.map_err(|error| FatalError::Failed(format!("no thread for the scrub: {error}")))?;
        }
        Ok(())
    }

    /// What people see.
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

/// Reads a little, and says how long to wait then. None: no more is to be read in this incarnation.
fn scrub_step(member: &ActiveMember) -> Option<Duration> {
    let scrub = member.scrubber.scrub.as_ref()?;
    let lock = || scrub.lock().unwrap_or_else(PoisonError::into_inner);
    let next = lock().next_action(wall_ms());
    let (after, bytes_max) = match next {
        ScrubAction::Sleep(delay) => return Some(delay),
        ScrubAction::Read { after, bytes_max } => (after, bytes_max),
    };
    let result = member.store.scrub(after.as_ref(), bytes_max).and_then(|result| {
        let now = wall_ms();
        let mut scrub = lock();
        scrub.record_batch(now, result);
        let checkpoint = scrub.progress_to_save(now).cloned();
        drop(scrub);
        checkpoint.map_or(Ok(()), |progress| member.store.save_scrub_progress(&progress))
    });
    match result {
        Ok(()) => Some(Duration::ZERO),
        Err(error) => {
            report_scrub_error(member, &error);
            None
        }
    }
}

/// Damage stops the store, as when a client's read meets it; the protocol must know.
fn report_scrub_error(member: &ActiveMember, error: &StoreError) {
    tracing::error!(%error, "the scrub has ended");
    if let Some(reason) = member.store.stop_reason() {
        let _ = member.events.blocking_send(Event::StoreStopped { reason });
    }
}
