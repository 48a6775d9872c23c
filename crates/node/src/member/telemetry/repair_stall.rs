//! Warns if too much time has passed since this node last completed repairs with a majority of the members.
//!
//! A repair, or *session*, is one round of anti-entropy with one member. The warning depends only on whether
//! sessions complete, so it also covers causes that no other check detects.

use std::time::Duration;

use gossip::core::{MemberStatus, Status};
use gossip::liveness::LivenessState;

use crate::host::clock::wall_ms;
use crate::member::state::NodeState;
use crate::member::text::format_truncated_list;

/// The stall metric's `last_error` label has this value if no session has failed.
pub const NO_ERROR_LABEL: &str = "none";

/// An unusually long period in which this node has not completed repairs with a majority of the members.
pub struct RepairStall {
    /// The duration of the stall so far.
    pub duration: Duration,
    /// The start of the stall, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The metric label for the last error, or [`NO_ERROR_LABEL`].
    pub error_kind: String,
    /// A sentence for operators, without a full stop.
    pub description: String,
}

impl NodeState {
    /// Returns the stall, if repair is stalled now.
    pub fn repair_stall(&self) -> Option<RepairStall> {
        let member = self.member()?;
        let status = member.status.borrow();
        let duration = status.majority_repair.stalled_for(member.monotonic_clock.now().mono)?;
        let error = status.majority_repair.last_error.as_ref();
        Some(RepairStall {
            duration,
            since_ms: wall_ms().saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
            error_kind: error.map_or_else(|| NO_ERROR_LABEL.to_owned(), |error| error.kind.clone()),
            description: describe_stall(&status),
        })
    }
}

fn describe_stall(status: &Status) -> String {
    let member_names_matching = |predicate: &dyn Fn(&MemberStatus) -> bool| {
        let matching = status.members.iter().filter(|member| predicate(member));
        let names: Vec<String> = matching.map(|member| member.name.clone()).collect();
        (!names.is_empty()).then(|| format_truncated_list(&names))
    };
    let down_note = member_names_matching(&|member| member.state == LivenessState::Down)
        .map(|names| format!(". Down: {names}"));
    let running_note = member_names_matching(&|member| member.session.is_some())
        .map(|names| format!(". A session is running with {names}"));
    let last_error = status.majority_repair.last_error.as_ref().map(|last_error| {
        let peer = member_names_matching(&|member| member.id == last_error.peer)
            .unwrap_or_else(|| last_error.peer.to_string());
        format!(". The last error, with {peer}: {}", last_error.message)
    });
    let details: String = [down_note, running_note, last_error].into_iter().flatten().collect();
    // This is the wording of the docs and the alert. It means that the members with which this node has
    // recently completed a session do not add up to a majority.
    format!(
        "no repair with a majority of the members has completed recently, so this node may lack their writes{details}"
    )
}
