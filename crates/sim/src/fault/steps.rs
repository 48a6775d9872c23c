//! Aims faults at the steps of a conditional write, which are too short for a random time to hit them.

use std::time::Duration;

use gossip::decisions::VoteItems;
use gossip::wire::Frame;

use super::Fault;
use crate::host::HostId;
use crate::world::{SimEvent, World};

/// What a member does for a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundStep {
    /// It asks for promises.
    Prepare,
    /// It sends a proposal.
    Propose,
    /// It queues its vote on the round of another member.
    Vote,
    /// It is the first to store a proposal.
    Store,
}

impl RoundStep {
    pub(crate) fn of_frame(frame: &Frame) -> Option<Self> {
        match frame {
            Frame::VoteRequest(request) => Some(match request.items {
                VoteItems::Prepare(_) => Self::Prepare,
                VoteItems::Accept(_) => Self::Propose,
            }),
            Frame::VoteResponse(_) => Some(Self::Vote),
            _ => None,
        }
    }
}

/// A fault that waits for a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepFault {
    /// The host whose next such step causes the fault.
    pub host: HostId,
    /// The step to wait for.
    pub step: RoundStep,
    /// The time from the step to the fault. Even with zero, the host first completes the actions of its current event.
    pub delay: Duration,
    /// The fault, which may affect any host.
    pub fault: Fault,
}

impl World {
    pub(crate) fn trigger_step_faults(&mut self, host: HostId, step: RoundStep) {
        for due in self.step_faults.extract_if(.., |armed| (armed.host, armed.step) == (host, step)) {
            self.event_queue.push(self.now + due.delay, SimEvent::Fault(due.fault));
        }
    }
}
