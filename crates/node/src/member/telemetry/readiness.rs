//! Builds the messages that explain why this node is not ready, and the warnings that it reports while it is
//! ready.

use std::time::Duration;

use api::WarningType;
use gossip::core::{LeavingStatus, MemberStatus, ServingState, Status};
use gossip::liveness::LivenessState;
use gossip::meta::Meta;
use gossip::stability::BehindReason;
use service::{Readiness, STORE_UNUSABLE_REASON, UnixMillis, Warning, to_sentence};
use storage::DamagedDir;

use crate::host::disk::disk_space::ROOM_BYTES_MIN;
use crate::member::state::{ActiveMember, NodeState};

impl NodeState {
    pub fn readiness(&self) -> Readiness {
        match self.not_serving_reason() {
            Some(reason) => Readiness::NotReady(reason),
            None => self
                .catch_up_wait_reason()
                .map_or_else(|| Readiness::Ready(self.warnings()), Readiness::CatchingUp),
        }
    }

    /// Returns a sentence that explains why load balancers should avoid the node, or `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.not_serving_reason().or_else(|| self.catch_up_wait_reason())
    }

    /// Returns a sentence that explains why the node is not serving clients, or `None` if it is serving.
    pub fn not_serving_reason(&self) -> Option<String> {
        self.find_not_serving_reason().map(|reason| if reason.ends_with('.') { reason } else { reason + "." })
    }

    fn find_not_serving_reason(&self) -> Option<String> {
        let Some(member) = self.member() else {
            return Some(self.watchdog.hang_reason().unwrap_or_else(|| self.startup_status()));
        };
        // If the node was removed and its store has also stopped, report the removal. The removal message
        // tells the operator what happens to the node's data.
        let status = member.status.borrow().clone();
        if status.serving == ServingState::Removed {
            if status.leaving.is_none() {
                return Some(member.removal_message(&status));
            }
            let advice = if status.leaving == Some(LeavingStatus::Left) {
                " With --rejoin, a restart makes it a member again."
            } else if member.foreign_seeds.warning().is_some() {
                // The cluster that this node left may no longer exist, in which case nobody can confirm the leave.
                " Its seeds belong to another cluster; to join that one, it needs an empty data directory."
            } else {
                ""
            };
            return Some(leave_message(&status) + advice);
        }
        if let Some(reason) = member.replica.store.stop_reason() {
            let report = member.replica.store.open_report();
            if status.members.len() == 1 && !report.is_healthy() && !report.has_io_error() {
                return Some(format!(
                    "{STORE_UNUSABLE_REASON} The cause is that the store has stopped: {reason}"
                ));
            }
            return Some(format!("the store has stopped: {reason}"));
        }
        // The clock may issue timestamps only up to a limit that it has saved on disk (its reservation).
        if let Some(reason) = member.clock.last_save_error() {
            return Some(format!("writes are rejected: the clock's reservation cannot be written: {reason}"));
        }
        if let Some(reason) = member.files.save_error() {
            return Some(format!("the member's metadata cannot be saved: {reason}"));
        }
        if let Some(reason) = self.watchdog.hang_reason() {
            return Some(reason);
        }
        match &status.serving {
            ServingState::Ready if let Some(error_ms) = status.clock_error_ms => {
                Some(describe_wrong_clock(error_ms))
            }
            ServingState::Ready if self.damage.awaits_former_peers() => Some(
                "starting: this node has no --join, and waits 3 s for a call from any former peer".into(),
            ),
            ServingState::Ready => self.damage.loss.refusal().map(str::to_owned),
            ServingState::Starting => {
                Some("starting: waiting up to 2 s for the first response from another member".into())
            }
            ServingState::Behind => {
                let mut behind_reason = describe_behind(&status, self.damage.unresolved_description());
                if self.full_disk_warning().is_some() {
                    behind_reason += ". This node's disk is nearly full, so it cannot store the missing values; free up space or enlarge the disk";
                }
                Some(match self.isolation() {
                    Some(isolation) => {
                        format!("{behind_reason}. This node is isolated: {}", isolation.reason)
                    }
                    None => behind_reason,
                })
            }
            ServingState::Leaving => Some(leave_message(&status)),
            ServingState::Removed => Some(member.removal_message(&status)),
            ServingState::StoreFailed(reason) => Some(format!("the store has stopped: {reason}")),
            ServingState::Stopping => Some("stopping".into()),
        }
    }
}

fn describe_wrong_clock(error_ms: i64) -> String {
    let error = humantime::format_duration(Duration::from_secs(error_ms.unsigned_abs() / 1_000));
    let direction = if error_ms > 0 { "ahead of" } else { "behind" };
    format!(
        "this node's clock is {error} {direction} those of most members, so values would expire at the wrong time. It serves \
         again once the clocks agree; check NTP on this machine"
    )
}

fn leave_message(status: &Status) -> String {
    let (_awaited_members, message) = leave_progress(status);
    message
}

/// Explains why the node is behind and what it is waiting for. A node is behind if it may lack data, and it
/// does not serve clients until it has caught up in a *session* (one round of anti-entropy). `damage`
/// describes the node's damaged records, if any.
fn describe_behind(status: &Status, damage: Option<String>) -> String {
    let cause_text = match (status.gc.behind_reason, damage) {
        // Only the placeholder status, which precedes the protocol's first one, has no members.
        (None, _) if status.members.is_empty() => return "starting".to_owned(),
        (None | Some(BehindReason::Joined), _) => "behind (newly joined)".to_owned(),
        (Some(BehindReason::LostRecords), Some(damage)) => {
            format!("behind ({}: {damage})", BehindReason::LostRecords)
        }
        (Some(cause), _) => format!("behind ({cause})"),
    };
    let awaited_members =
        || status.members.iter().filter(|member| status.gc.awaited_members.contains(&member.id));
    if awaited_members().next().is_none() {
        return format!("{cause_text}: waiting to complete a session with a member that is not behind");
    }
    let is_down = |member: &&MemberStatus| member.state == LivenessState::Down;
    let label =
        |member| if is_down(&member) { format!("{} (down)", member.name) } else { member.name.clone() };
    let names: Vec<String> = awaited_members().map(label).collect();
    let mut message = format!(
        "{cause_text}; every reachable member is behind too: waiting for a session with {}",
        names.join(", ")
    );
    if awaited_members().any(|member| is_down(&member)) {
        message += ". If a member will never return, `mangrove evict NAME --force` removes it and abandons the data that only it has";
    }
    message
}

impl NodeState {
    /// Returns the problems that need an operator's attention although the node is serving. The list is
    /// rebuilt for each request, so a warning disappears with its cause.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let isolated = self.isolation().map(|isolation| Warning {
            kind: WarningType::Isolated.name().to_owned(),
            since: Some(UnixMillis(isolation.since_ms)),
            detail: to_sentence(&isolation.message()),
        });
        let heartbeats_blocked = self.blocked_heartbeats_message().map(|reason| Warning {
            kind: WarningType::NoDatagrams.name().to_owned(),
            since: None,
            detail: to_sentence(&reason),
        });
        let damaged_dirs = self.damaged_engine_dirs();
        let stalled = self.repair_stall().map(|stall| Warning {
            kind: WarningType::RepairStalled.name().to_owned(),
            since: Some(UnixMillis(stall.since_ms)),
            detail: to_sentence(&stall.description),
        });
        // A foreign seed is a seed node that belongs to another cluster.
        let foreign_seeds = self.member().and_then(|member| member.foreign_seeds.warning());
        let loss = self
            .member()
            .and_then(|member| self.damage.loss.warning(member.status.borrow().members.len() != 1));
        let warnings = [
            loss,
            isolated,
            self.full_disk_warning(),
            stalled,
            self.catch_up_warning(),
            self.broken_link_warning(),
            heartbeats_blocked,
            foreign_seeds,
        ]
        .into_iter()
        .flatten();
        let warnings = warnings.chain(self.metrics.certificate_warnings()).chain(self.quota_warnings());
        warnings.chain(damaged_dirs.iter().map(damaged_store_warning)).collect()
    }

    /// Warns if the disk has no room for the values of other members, or the last repair has left some out.
    fn full_disk_warning(&self) -> Option<Warning> {
        let member = self.member()?;
        let status = member.status.borrow();
        let is_up = |id| status.members.iter().any(|peer| peer.id == id && peer.state != LivenessState::Down);
        let last_error = status.majority_repair.last_error.as_ref();
        let has_omissions = last_error.is_some_and(|error| error.kind == "disk_full" && is_up(error.peer));
        let has_no_room = status.members.len() > 1 && member.replica.store.peer_budget() < ROOM_BYTES_MIN;
        (has_omissions || has_no_room).then(|| Warning {
            kind: WarningType::ReplicaDiffers.name().to_owned(),
            since: None,
            detail: "This node's disk is nearly full, so it leaves out new values of other members.".into(),
        })
    }
}

fn damaged_store_warning(DamagedDir { path: directory, moved_at_ms, reason }: &DamagedDir) -> Warning {
    let reason = reason.as_deref().unwrap_or("the reason was not recorded");
    Warning {
        kind: WarningType::StoreMovedAside.name().to_owned(),
        since: Some(UnixMillis(*moved_at_ms)),
        detail: format!(
            "The store could not be opened and was moved to {}: {reason}. Once you are sure that no data is missing, move or delete that directory.",
            directory.display()
        ),
    }
}

// The following messages describe a node that was evicted or that left with `--force`. Such a node may have
// values that no other member is known to have. It saves them in its quarantine file. The messages must state
// whether that file is complete, because an operator may rely on them to decide that the data directory can
// be deleted.

impl ActiveMember {
    /// Returns the message that tells operators that this node was evicted, and where its data is.
    pub(crate) fn removal_message(&self, status: &Status) -> String {
        format_removal_message(status, self.files.quarantine_bytes())
    }
}

/// Logs an error at startup if the data directory belongs to an evicted node. The check uses the saved
/// metadata, because the peers may never report the eviction again.
pub(crate) fn log_if_removed(meta: Option<&Meta>) {
    let Some(meta) = meta else { return };
    if let Some(removal) = meta.membership.removal(meta.node).filter(|_| !meta.has_left()) {
        tracing::error!(
            by = %meta.membership.display_name(removal.removed_by),
            at = %service::rfc3339(removal.removed_at.millis()).unwrap_or_default(),
            "this node was removed from the cluster and no longer serves requests; its data is kept, but it needs an empty \
             data directory to join again"
        );
    }
}

fn format_removal_message(status: &Status, quarantine_bytes: u64) -> String {
    const REMOVED: &str = "this node was removed from the cluster and no longer serves requests.";
    if status.quarantine_pending {
        return format!("{REMOVED}{}", pending_quarantine_note(status));
    }
    let quarantine_note = match quarantine_bytes {
        0 => "",
        _ => {
            " Values that no other member is known to have are in its quarantine file (mangrove quarantine list)."
        }
    };
    format!(
        "{REMOVED} Its data directory is kept; to rejoin, start the node with an empty one.{quarantine_note}"
    )
}

/// Returns a warning that the quarantine file is incomplete, or an empty string if it is complete. The
/// warning starts with a space, so that it can be appended to a message.
pub(crate) fn pending_quarantine_note(status: &Status) -> String {
    if !status.quarantine_pending {
        return String::new();
    }
    let prefix = " Values that no other member is known to have are not all in its quarantine file yet";
    match &status.store_error {
        None => {
            format!(
                "{prefix}: the node is still scanning for them. Keep it running, and do not delete its data directory."
            )
        }
        Some(reason) => format!(
            "{prefix}, and no more can be added because its store has stopped: {}. Free up disk space or fix that error, then \
             restart the node to continue. Do not delete its data directory until then.",
            reason.trim_end_matches('.')
        ),
    }
}

pub fn member_status(node_state: &NodeState) -> String {
    let has_free_space = node_state.supervisor.disk_space.check_free_space().is_ok();
    node_state.not_ready_reason().unwrap_or_else(|| serving_status(has_free_space).to_owned())
}

fn serving_status(has_free_space: bool) -> &'static str {
    if has_free_space {
        "serves reads and writes"
    } else {
        "serves reads and deletes; the disk is nearly full"
    }
}

/// Returns the names of the members that a leaving node is waiting for, and a description of its progress.
pub fn leave_progress(status: &Status) -> (Vec<String>, String) {
    let others = || status.members.iter().filter(|member| member.id != status.node);
    let handover_targets: Vec<_> = others().filter(|member| !member.leaving).collect();
    let target_names = || handover_targets.iter().map(|member| member.name.clone()).collect::<Vec<_>>();
    let any_reachable = handover_targets.iter().any(|member| member.state != LivenessState::Down);
    // Each sentence starts with "Node", because capitalizing the node's name would change it.
    let subject = format!("Node {}", status.name);
    let prefix = format!("{subject} is leaving the cluster and no longer accepts writes");
    match status.leaving {
        None => (Vec::new(), format!("{subject} is not leaving.")),
        Some(LeavingStatus::Left) => {
            (Vec::new(), format!("{subject} has left the cluster.{}", pending_quarantine_note(status)))
        }
        Some(LeavingStatus::Announcing) => (
            target_names(),
            format!(
                "{subject} has left the cluster and is announcing this until another member confirms it.{}",
                pending_quarantine_note(status)
            ),
        ),
        Some(LeavingStatus::DrainingWrites) => {
            (Vec::new(), format!("{prefix}; some writes are still in flight."))
        }
        Some(LeavingStatus::HandingOver) if matches!(status.serving, ServingState::StoreFailed(_)) => (
            Vec::new(),
            format!(
                "{prefix}; its store has stopped, so it cannot hand over its data. Restart it, or use --force."
            ),
        ),
        Some(LeavingStatus::HandingOver) if handover_targets.is_empty() => (
            Vec::new(),
            format!("{prefix}; no member remains to take over its data. Let a node join, or use --force."),
        ),
        Some(LeavingStatus::HandingOver) if !any_reachable => (
            target_names(),
            format!(
                "{prefix}; it will continue automatically once one of {} is reachable. Use --force to stop waiting.",
                target_names().join(", ")
            ),
        ),
        Some(LeavingStatus::HandingOver) => (
            target_names(),
            format!("{prefix}; it is handing over its data to one of {}.", target_names().join(", ")),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::state::test_status;

    #[test]
    fn restarted_member_is_not_called_newly_joined() {
        let mut status = test_status();
        assert_eq!(describe_behind(&status, None), "starting");
        status.gc.behind_reason = Some(BehindReason::Joined);
        assert!(describe_behind(&status, None).starts_with("behind (newly joined)"));
    }

    #[test]
    fn removal_message_warns_until_quarantine_is_complete() {
        let mut status = Status { quarantine_pending: true, ..test_status() };
        let text = format_removal_message(&status, 600);
        assert!(text.contains("not all in its quarantine file yet: the node is still scanning"), "{text}");
        status.store_error = Some("No space left on device".into());
        let text = format_removal_message(&status, 600);
        assert!(
            text.contains("stopped: No space left on device. Free up disk space")
                && text.contains("Do not delete"),
            "{text}"
        );
        status.quarantine_pending = false;
        assert!(
            format_removal_message(&status, 600)
                .ends_with("are in its quarantine file (mangrove quarantine list).")
        );
        assert!(format_removal_message(&status, 0).ends_with("to rejoin, start the node with an empty one."));
    }
}
