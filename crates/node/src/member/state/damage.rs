//! Tracks this node's damaged and lost records, and their recovery.
//!
//! A damaged record stops the store and ends the current *incarnation* (one run of the node as a member). The
//! process then starts a new incarnation, which fetches the lost data from other members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gossip::core::{Event, ServingState};
use gossip::policy::reopen::{PROBE_INTERVAL, ReopenBackoff};
use jiff::Timestamp;
use model::Key;
use parking_lot::Mutex;
use service::{DamageView, UnixMillis};
use storage::{DamagedDir, DamagedRecord, Engine};
use tokio_util::sync::CancellationToken;

use super::loss::LossRecord;
use super::{ActiveMember, NodeState};
use crate::host::clock::{time_since_boot, wall_ms};
use crate::host::disk::files::{DamagedFileError, NodeFiles};
use crate::host::tasks;

/// Tracks the data that this node has lost.
#[derive(Debug, Default)]
pub struct DamageTracker {
    pub loss: LossRecord,
    /// Whether the node has just founded a cluster, and waits to see whether it has lost its disk instead.
    pub awaits_former_peers: AtomicBool,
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
    pub fn awaits_former_peers(&self) -> bool {
        self.awaits_former_peers.load(Ordering::SeqCst)
    }

    /// Marks the report as unresolved, sets its detection time to now, and then applies `update`.
    fn record_damage(&self, update: impl FnOnce(&mut DamageReport)) {
        let mut report = self.report.lock();
        let report = report.get_or_insert_default();
        (report.detected_at_ms, report.resolved) = (wall_ms(), false);
        update(report);
    }

    /// Records the loss of the whole engine directory, or of an unknown part of its contents.
    pub fn record_bulk_loss(&self, description: &str) {
        tracing::error!(losses = %description, "records were lost");
        let has_unresolved_bulk_loss =
            self.report.lock().as_ref().is_some_and(|report| report.is_bulk_loss && !report.resolved);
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
        self.report.lock().as_ref().filter(|report| !report.resolved).map(|report| report.description.clone())
    }

    /// Returns the damage report for the status API. In the API, `held_again` counts the recovered records
    /// and `held_by_none` the unrecoverable ones. `healed` means that recovery is complete.
    pub fn view(&self) -> Option<DamageView> {
        self.report.lock().clone().map(|report| DamageView {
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
        if node_state.damage.unresolved_description().is_none() && !node_state.damage.loss.exists() {
            return;
        }
        let (node_state, mut status, member) =
            (Arc::clone(node_state), member.status.clone(), Arc::downgrade(member));
        tasks::spawn(async move {
            let is_serving = status.wait_for(|status| status.serving == ServingState::Ready).await.is_ok();
            let Some(member) = member.upgrade().filter(|_| is_serving) else { return };
            let result = tokio::task::spawn_blocking(move || node_state.damage.check_recovery(&member)).await;
            if let Err(error) = result {
                tracing::error!(%error, "failed to check whether the lost records were recovered");
            }
        });
    }

    /// Forgets a loss and its report once an operator has accepted it. This may block on the disk.
    pub fn forget_if_accepted(&self, member: &ActiveMember) {
        if self.loss.end_if_accepted(member) {
            *self.report.lock() = None;
        }
    }

    fn check_recovery(&self, member: &ActiveMember) {
        let keys = self
            .report
            .lock()
            .as_mut()
            .map(|report| std::mem::take(&mut report.unchecked_keys))
            .unwrap_or_default();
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
        let (is_single_node, were_all_behind) = {
            let status = member.status.borrow();
            (status.members.len() == 1, status.recovered_after_all_members_were_behind)
        };
        let is_healed =
            self.loss.settle(member, /* had_complete_peer */ !is_single_node && !were_all_behind);
        if let Some(reason) = self.loss.refusal() {
            tracing::error!("{reason}");
        }
        let mut report = self.report.lock();
        let Some(report) = report.as_mut() else { return };
        report.recovered_count += recovered;
        report.unrecoverable_count += unrecoverable;
        report.resolved = is_healed;
        let outcome = match (is_single_node, were_all_behind) {
            (true, _) => "not healed: there is no other member",
            (_, true) => "not healed: every member has lost records, or was restored from a backup",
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
        Arc::clone(&self.damage.damaged_dirs.lock())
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
        *self.damage.damaged_dirs.lock() = directories.into();
    }
}

/// Waits until the store has stopped and can be opened again.
///
/// If damaged records were the only cause, this returns the engine at once, so that the next incarnation can reuse it.
/// After any other failure, the node keeps serving reads during the backoff, and then until the disk accepts writes.
pub async fn wait_until_must_reopen(
    member: &Arc<ActiveMember>,
    backoff: &Mutex<ReopenBackoff>,
) -> Option<Arc<dyn Engine>> {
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
    let delay = backoff.lock().record_failure(time_since_boot());
    tokio::time::sleep(delay).await;
    loop {
        let (supervisor, dir) = (Arc::clone(&member.replica.supervisor), member.files.engine_dir());
        if let Ok(true) = tokio::task::spawn_blocking(move || supervisor.can_reopen(&dir)).await {
            tracing::warn!("the disk accepts writes; opening the stopped store again");
            return None;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}
