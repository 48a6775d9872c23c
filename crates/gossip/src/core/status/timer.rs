//! Limits how often the node rebuilds and publishes its status report. Its cost grows with the number of
//! members, and so does the interval between two updates.

use std::time::Duration;

use super::ServingState;
use crate::core::local::LocalNode;
use crate::core::peers::Peers;
use crate::membership::MembershipVersion;

/// The interval between status updates while a repair session makes progress.
const PROGRESS_STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between status updates if the node uses sampling, and if the cluster is large. A change of
/// `RequestState` is reported immediately.
const SAMPLING_STATUS_INTERVAL: Duration = Duration::from_millis(200);
const LARGE_CLUSTER_STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Above this number of members, `LARGE_CLUSTER_STATUS_INTERVAL` grows in proportion to the cluster size.
/// Status updates then take a constant share of a node's time.
const STATUS_INTERVAL_BASE_MEMBERS: u32 = 256;

/// The parts of the status on which the correctness of client requests depends. A quorum that is computed from an
/// outdated membership, or that counts a node with missing data, could miss an acknowledged write.
#[derive(Debug, PartialEq)]
struct RequestState {
    serving: ServingState,
    is_waiting_to_catch_up: bool,
    has_wrong_clock: bool,
    has_complete_data: bool,
    membership_version: MembershipVersion,
}

/// Decides when the status is rebuilt.
#[derive(Debug)]
pub(in crate::core) struct StatusTimer {
    /// Whether a session has made progress since the last status update.
    has_session_progress: bool,
    last_status_at: Duration,
    last_request_state: Option<RequestState>,
}

impl StatusTimer {
    pub(in crate::core) fn new(now: Duration) -> Self {
        Self { has_session_progress: false, last_status_at: now, last_request_state: None }
    }

    pub(in crate::core) fn record_session_progress(&mut self) {
        self.has_session_progress = true;
    }

    /// Returns whether a status update is due, and if so restarts the timer.
    pub(in crate::core) fn poll(
        &mut self,
        now: Duration,
        is_waiting_to_catch_up: bool,
        has_wrong_clock: bool,
        node: &mut LocalNode,
        peers: &Peers,
    ) -> bool {
        let request_state = RequestState {
            serving: node.serving_state(),
            is_waiting_to_catch_up,
            has_wrong_clock,
            has_complete_data: node.has_complete_data(),
            membership_version: node.membership_version,
        };
        let bypasses_rate_limit = self.last_request_state.as_ref() != Some(&request_state);
        let is_due = if node.status_dirty {
            bypasses_rate_limit || now >= self.last_status_at + status_interval(node, peers)
        } else {
            self.progress_deadline(node, peers).is_some_and(|deadline| now >= deadline)
        };
        if is_due {
            self.last_request_state = Some(request_state);
            node.status_dirty = false;
            (self.has_session_progress, self.last_status_at) = (false, now);
        }
        is_due
    }

    /// Returns the time at which a deferred status update is due.
    pub(in crate::core) fn next_deadline(&self, node: &LocalNode, peers: &Peers) -> Option<Duration> {
        node.status_dirty
            .then(|| self.last_status_at + status_interval(node, peers))
            .or(self.progress_deadline(node, peers))
    }

    /// Returns the time at which the progress of a repair session must be reported.
    fn progress_deadline(&self, node: &LocalNode, peers: &Peers) -> Option<Duration> {
        let interval = status_interval(node, peers).max(PROGRESS_STATUS_INTERVAL);
        self.has_session_progress.then_some(self.last_status_at + interval)
    }
}

fn status_interval(node: &LocalNode, peers: &Peers) -> Duration {
    if !peers.is_large_cluster() {
        return if peers.uses_sampling(node) { SAMPLING_STATUS_INTERVAL } else { Duration::ZERO };
    }
    let peer_count = u32::try_from(peers.peer_count()).unwrap_or(u32::MAX);
    LARGE_CLUSTER_STATUS_INTERVAL * peer_count.max(STATUS_INTERVAL_BASE_MEMBERS)
        / STATUS_INTERVAL_BASE_MEMBERS
}
