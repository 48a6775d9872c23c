//! Reports repair sessions, and starts one at an operator's request. A session is one round of anti-entropy
//! between two members.

use std::time::Duration;

use api::{Governor, RepairBegun, Repairs};
use gossip::core::{Event, MemberStatus, ServingState};
use gossip::liveness::LivenessState;
use gossip::repair::governor::GovernorStatus;
use service::{ServiceError, find_node};

use super::leave_evict::no_such_member_error;
use crate::host::clock::wall_ms;
use crate::member::state::{ActiveMember, NodeState};

impl NodeState {
    /// Adds this node's repair sessions and statistics to an empty view. It has none until it is a member.
    pub fn repairs_view(&self, mut view: Repairs) -> Repairs {
        if let Some(member) = self.member() {
            let status = member.status.borrow();
            view.node = status.name.clone();
            view.repairs = status.repairs.clone();
            view.checks = status.equal_root_sessions;
            view.outcomes =
                status.session_outcomes.iter().map(|(kind, count)| ((*kind).to_owned(), *count)).collect();
            view.failures = status.session_failures.clone();
            view.totals = status.totals;
            view.governor = Some(governor_view(&status.governor));
        }
        view
    }
}

impl ActiveMember {
    /// Requests a repair session with the member that has this name or ID.
    pub async fn start_repair(&self, name_or_id: &str) -> Result<RepairBegun, ServiceError> {
        let (peer_id, peer_name) = self.find_live_peer(name_or_id)?;
        // `since_ms` is the time of this request. The session starts afterwards, unless one is already
        // running.
        let response = RepairBegun { peer: peer_name, peer_id, since_ms: wall_ms() };
        // Sending waits if the protocol thread's event queue is full. The wait is normally short, because
        // that thread drains the queue continuously.
        let send = self.events.send(Event::RepairRequest { peer: peer_id });
        match tokio::time::timeout(Duration::from_secs(5), send).await {
            Ok(Ok(())) => Ok(response),
            Ok(Err(_)) => Err(ServiceError::NotReady { reason: "stopping".into() }),
            Err(_) => Err(ServiceError::NotReady { reason: "the node is busy".into() }),
        }
    }

    /// Returns the ID and name of a peer, or an error if the member is unknown, down, or this node itself.
    pub fn find_live_peer(&self, name_or_id: &str) -> Result<(model::NodeId, String), ServiceError> {
        let MemberStatus { id, name, state, .. } = self.find_peer(name_or_id)?;
        if state == LivenessState::Down { Err(ServiceError::MemberDown { name }) } else { Ok((id, name)) }
    }

    /// Returns a peer, or an error if the member is unknown or this node itself.
    pub fn find_peer(&self, name_or_id: &str) -> Result<MemberStatus, ServiceError> {
        let status = self.status.borrow();
        if let ServingState::StoreFailed(reason) = &status.serving {
            return Err(ServiceError::WritesStopped { reason: format!("the store has stopped: {reason}") });
        }
        let Some(member) = find_node(&status.members, name_or_id, |member| (member.id, &member.name)) else {
            return Err(no_such_member_error(&status, name_or_id));
        };
        if member.id == status.node {
            return Err(ServiceError::NotAPeer { name: member.name.clone() });
        }
        Ok(member.clone())
    }
}

/// Describes the rate limiter for repair traffic. `brake` is the cause of the current limit, and `reason` is
/// the same cause as text.
fn governor_view(status: &GovernorStatus) -> Governor {
    Governor {
        limit_bytes_per_second: status.limit_bytes_per_second,
        brake: status.throttle_reason,
        reason: status.throttle_reason.to_string(),
        rate_bytes_per_second: status.rate_bytes_per_second,
        p99_us: status.p99_us,
        baseline_p99_us: status.baseline_p99_us,
    }
}
