//! What people see of repair, and how they begin one.

use std::time::Duration;

use api::{Governor, RepairBegun, Repairs};
use gossip::core::{Event, ServingState};
use gossip::governor::GovernorStatus;
use gossip::liveness::LivenessState;
use http_api::ServiceError;

use super::clock::wall_ms;
use super::leave_evict::no_such_member;
use super::member::{ActiveMember, NodeState};
use crate::named::named;

impl NodeState {
    /// The sessions of this node; none before it is a member.
    pub fn repairs_view(&self) -> Repairs {
        let mut view = Repairs {
            node: self.name.clone(),
            node_id: self.node,
            now_ms: wall_ms(),
            repairs: Vec::new(),
            checks: 0,
            outcomes: Default::default(),
            failures: Default::default(),
            totals: Default::default(),
            governor: None,
        };
        if let Some(member) = self.member() {
            let status = member.status.borrow();
            view.node = status.name.clone();
            view.repairs = status.repairs.clone();
            view.checks = status.checks;
            view.outcomes =
                status.session_outcomes.iter().map(|(kind, count)| ((*kind).to_owned(), *count)).collect();
            view.failures = status.session_failures.clone();
            view.totals = status.totals;
            view.governor = Some(governor(&status.governor));
        }
        view
    }
}

impl ActiveMember {
    /// Asks for a session with the member of this name or id.
    pub async fn repair_with(&self, wanted: &str) -> Result<RepairBegun, ServiceError> {
        let begun = self.peer_of(wanted)?;
        // The protocol takes what waits in its mailbox all the time: this is full under load, and for moments.
        let asked = self.events.send(Event::RepairRequest { peer: begun.peer_id });
        match tokio::time::timeout(Duration::from_secs(5), asked).await {
            Ok(Ok(())) => Ok(begun),
            Ok(Err(_)) => Err(ServiceError::NotReady { reason: "stopping".into() }),
            Err(_) => Err(ServiceError::NotReady { reason: "the node is busy".into() }),
        }
    }

    /// Another member of this name or id that answers.
    pub fn peer_of(&self, wanted: &str) -> Result<RepairBegun, ServiceError> {
        let status = self.status.borrow();
        if let ServingState::Stopped(reason) = &status.serving {
            return Err(ServiceError::Stopped { reason: format!("the store has stopped: {reason}") });
        }
        let Some(member) = named(&status.members, wanted, |member| (member.id, &member.name)) else {
            return Err(no_such_member(&status, wanted));
        };
        let name = member.name.clone();
        if member.id == status.node {
            return Err(ServiceError::NotAPeer { name });
        }
        if member.state == LivenessState::Down {
            return Err(ServiceError::MemberDown { name });
        }
        Ok(RepairBegun { peer: name, peer_id: member.id, since_ms: wall_ms() })
    }
}

fn governor(status: &GovernorStatus) -> Governor {
    Governor {
        limit_bytes_per_second: status.limit_bytes_per_second,
        brake: status.brake,
        reason: status.brake.to_string(),
        rate_bytes_per_second: status.rate_bytes_per_second,
        p99_us: status.p99_us,
        baseline_p99_us: status.baseline_p99_us,
    }
}
