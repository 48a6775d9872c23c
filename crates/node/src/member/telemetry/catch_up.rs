//! Reports that a member is *catching up*: it answers requests, but is still fetching the writes that it missed while it was
//! stopped or cut off. After a start it is not ready for a limited time, and otherwise it only warns.

use api::WarningType;
use api::format::{format_bytes, format_count};
use gossip::core::{CatchUpStatus, ServingState, Status};
use model::NodeId;
use service::{UnixMillis, Warning, to_sentence};

use crate::host::clock::wall_ms;
use crate::member::state::NodeState;
use crate::member::text::format_truncated_list;

impl NodeState {
    pub fn is_catching_up(&self) -> bool {
        self.member().is_some_and(|member| catch_up(&member.status.borrow()).is_some())
    }

    /// Returns the members that are catching up, including this one.
    pub fn members_catching_up(&self) -> Vec<NodeId> {
        let Some(member) = self.member() else { return Vec::new() };
        // A node that answers no requests has a more important state to report.
        let is_serving = self.not_serving_reason().is_none();
        let status = member.status.borrow();
        let catching_up = status.members.iter().filter(|member| member.is_catching_up);
        catching_up.map(|member| member.id).filter(|id| is_serving || *id != status.node).collect()
    }

    /// Returns a sentence that explains why this member is not ready yet, if it is waiting to catch up.
    pub fn catch_up_wait_reason(&self) -> Option<String> {
        let member = self.member()?;
        let progress = {
            let status = member.status.borrow();
            let catch_up = catch_up(&status).filter(|catch_up| catch_up.is_waiting)?;
            describe_progress(&status, catch_up)
        };
        // Only a ready node lists warnings, so the reason includes the one that explains a long wait.
        let stall =
            self.repair_stall().map(|stall| to_sentence(&stall.description) + " ").unwrap_or_default();
        Some(format!(
            "catching up after a start: {progress}. {stall}Requests that reach this node are answered, possibly with stale \
             data. It is ready once it is current, or after --catch-up-wait ({}).",
            humantime::format_duration(self.supervisor.settings.catch_up_wait)
        ))
    }

    pub(super) fn catch_up_warning(&self) -> Option<Warning> {
        let member = self.member()?;
        let status = member.status.borrow();
        let catch_up = catch_up(&status).filter(|catch_up| !catch_up.is_waiting)?;
        let elapsed = member.monotonic_clock.now().mono.saturating_sub(catch_up.since);
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        Some(Warning {
            kind: WarningType::CatchingUp.name().to_owned(),
            since: Some(UnixMillis(wall_ms().saturating_sub(elapsed_ms))),
            detail: format!(
                "This node is catching up, so its reads may be stale: {}.",
                describe_progress(&status, catch_up)
            ),
        })
    }
}

fn catch_up(status: &Status) -> Option<&CatchUpStatus> {
    status.catch_up.as_ref().filter(|_| status.serving == ServingState::Ready)
}

/// Names the members that may have newer data, and says how far the repairs with them are.
fn describe_progress(status: &Status, catch_up: &CatchUpStatus) -> String {
    let sources = status.members.iter().filter(|member| catch_up.sources.contains(&member.id));
    let names: Vec<String> = sources.map(|member| member.name.clone()).collect();
    let subject = if names.is_empty() { "other members".to_owned() } else { format_truncated_list(&names) };
    let running = status.repairs.iter().filter(|repair| repair.outcome.is_none());
    let Some(repair) = running.max_by_key(|repair| repair.bytes_received) else {
        return format!("{subject} may have newer data, and the next repair has not begun");
    };
    let total = if repair.estimate > repair.received {
        format!(" of about {}", format_count(repair.estimate))
    } else {
        String::new()
    };
    format!(
        "{subject} may have newer data, and the repair with {} has fetched {}{total} keys ({})",
        repair.peer,
        format_count(repair.received),
        format_bytes(repair.bytes_received)
    )
}
