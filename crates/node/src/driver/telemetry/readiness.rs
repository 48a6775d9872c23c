//! How this node is, in words: why it does not serve clients, or what somebody should look into although it does.

use api::WarningType;
use gossip::core::{MemberStatus, ServingState, Status};
use gossip::liveness::LivenessState;
use gossip::meta::Meta;
use gossip::stability::BehindReason;
use http_api::{UnixMillis, Warning, to_sentence};
use storage::DamagedDir;

use crate::driver::service::leave_evict::leave_progress;
use crate::driver::state::{ActiveMember, NodeState};

impl NodeState {
    /// Why clients are not served, as a sentence, or none when they are.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.find_not_ready_reason().map(|reason| if reason.ends_with('.') { reason } else { reason + "." })
    }

    fn find_not_ready_reason(&self) -> Option<String> {
        let Some(member) = self.member() else { return Some(self.startup_status()) };
        // Before its store: whoever is removed must hear what is to become of what it holds.
        let status = member.status.borrow().clone();
        if status.serving == ServingState::Removed {
            let has_left = status.leaving.is_some();
            return Some(if has_left { leave_progress(&status).1 } else { member.removal_message(&status) });
        }
        if let Some(reason) = member.store.stop_reason() {
            return Some(format!("the store has stopped: {reason}"));
        }
        if let Some(reason) = member.clock.failure() {
            return Some(format!(
                "no write can be taken: the clock's reservation cannot be written: {reason}"
            ));
        }
        if let Some(reason) = self.watchdog.hang_reason() {
            return Some(reason);
        }
        match &status.serving {
            ServingState::Ready => None,
            ServingState::Starting => {
                Some("starting: waiting up to 2 s for the first answer of another member".into())
            }
            ServingState::Behind => {
                let behind_reason = describe_behind(&status, self.damage.unresolved_description());
                Some(match self.isolation() {
                    Some(isolation) => format!("{behind_reason}. This node meets none: {}", isolation.reason),
                    None => behind_reason,
                })
            }
            ServingState::Leaving => Some(leave_progress(&status).1),
            ServingState::Removed => Some(member.removal_message(&status)),
            ServingState::Stopped(reason) => Some(format!("the store has stopped: {reason}")),
            ServingState::Stopping => Some("stopping".into()),
        }
    }
}

fn describe_behind(status: &Status, damage: Option<String>) -> String {
    let cause_text = match (status.gc.behind_reason, damage) {
        (None | Some(BehindReason::Joined), _) => "joined, and behind".to_owned(),
        (Some(BehindReason::LostRecords), Some(damage)) => {
            format!("behind ({}: {damage})", BehindReason::LostRecords)
        }
        (Some(cause), _) => format!("behind ({cause})"),
    };
    let awaited = || status.members.iter().filter(|member| status.gc.awaited_members.contains(&member.id));
    if awaited().next().is_none() {
        return format!(
            "{cause_text}: waiting for a first completed session with a member that is not behind"
        );
    }
    let is_down = |member: &&MemberStatus| member.state == LivenessState::Down;
    let label =
        |member| if is_down(&member) { format!("{} (down)", member.name) } else { member.name.clone() };
    let names: Vec<String> = awaited().map(label).collect();
    let mut message =
        format!("{cause_text}, as is every member that answers: waiting to meet {}", names.join(", "));
    if awaited().any(|member| is_down(&member)) {
        message += ". `mangrove evict NAME --force` gives up one that never returns, and what only it holds";
    }
    message
}

// What somebody should look into although this node serves: made again at each request, so that each warning ends with its
// cause.

impl NodeState {
    /// All of it, as it is now.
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
        let moved_aside = self.moved_aside();
        let stalled = self.repair_stall().map(|stall| Warning {
            kind: WarningType::RepairStalled.name().to_owned(),
            since: Some(UnixMillis(stall.since_ms)),
            detail: to_sentence(&stall.description),
        });
        let foreign_seeds = self.member().and_then(|member| member.foreign_seeds.warning());
        let warnings = [isolated, stalled, heartbeats_blocked, foreign_seeds].into_iter().flatten();
        warnings.chain(moved_aside.iter().map(moved_aside_warning)).collect()
    }
}

fn moved_aside_warning(DamagedDir { path: directory, moved_at_ms: at_ms, reason }: &DamagedDir) -> Warning {
    let reason = reason.as_deref().unwrap_or("the reason is not noted there");
    Warning {
        kind: WarningType::StoreMovedAside.name().to_owned(),
        since: Some(UnixMillis(*at_ms)),
        detail: format!(
            "The store could not be opened and is now {}: {reason}. Once nothing is missed, move that folder away or delete it.",
            directory.display()
        ),
    }
}

// What a node says of itself that was removed by others, or has left by force: above all whether what only it holds is in
// its quarantine file, since a person may delete its data directory by these words.

impl ActiveMember {
    /// What became of a node that was removed by others.
    pub(crate) fn removal_message(&self, status: &Status) -> String {
        format_removal_message(status, self.files.quarantine_bytes())
    }
}

/// A node that starts on the data of one that was removed says so in its log: those that it meets need not say it again.
pub(crate) fn log_if_removed(meta: Option<&Meta>) {
    let Some(meta) = meta else { return };
    if let Some(removal) = meta.membership.removal(meta.node).filter(|_| !meta.has_left()) {
        tracing::error!(
            by = %meta.membership.display_name(removal.removed_by),
            at = %http_api::rfc3339(removal.at.millis()).unwrap_or_default(),
            "this node was removed from the cluster; it serves nothing any more, its data is kept: to join again it needs \
             an empty data directory"
        );
    }
}

fn format_removal_message(status: &Status, quarantine_bytes: u64) -> String {
    const REMOVED: &str = "this node was removed from the cluster, and serves nothing.";
    if status.quarantine_pending {
        return format!("{REMOVED}{}", pending_quarantine_note(status));
    }
    let quarantine_note = match quarantine_bytes {
        0 => "",
        _ => {
            " Values that no other member is known to have are in its file quarantine (mangrove quarantine list)."
        }
    };
    format!(
        "{REMOVED} Its data directory is kept; start it with an empty one to join again.{quarantine_note}"
    )
}

/// That not everything is in the file yet that belongs there, as sentences behind others; empty once it is.
pub(crate) fn pending_quarantine_note(status: &Status) -> String {
    if !status.quarantine_pending {
        return String::new();
    }
    let prefix = " Values that no other member is known to have are not all in its file quarantine yet";
    match &status.store_error {
        None => {
            format!(
                "{prefix}: it is still looking for them. Keep it running, and do not delete its data directory."
            )
        }
        Some(reason) => format!(
            "{prefix}, and nothing more comes into it, since its store has stopped: {}. Make room on its disk, or mend what \
             is named here, and restart the node: it then goes on. Do not delete its data directory before.",
            reason.trim_end_matches('.')
        ),
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::driver::state::test_status;

    #[test]
    fn removal_message_warns_until_quarantine_is_complete() {
        let mut status = Status { quarantine_pending: true, ..test_status() };
        let text = format_removal_message(&status, 600);
        assert!(text.contains("not all in its file quarantine yet: it is still looking"), "{text}");
        status.store_error = Some("No space left on device".into());
        let text = format_removal_message(&status, 600);
        assert!(
            text.contains("stopped: No space left on device. Make room on its disk")
                && text.contains("Do not delete"),
            "{text}"
        );
        status.quarantine_pending = false;
        assert!(
            format_removal_message(&status, 600)
                .ends_with("are in its file quarantine (mangrove quarantine list).")
        );
        assert!(format_removal_message(&status, 0).ends_with("start it with an empty one to join again."));
    }
}
