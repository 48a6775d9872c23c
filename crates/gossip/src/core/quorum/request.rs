//! What every quorum request has, whichever frames carry it: its members, their confirmations, and its times.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{HowMany, NodeId, SpanRef};

use super::QuorumContext;
use super::availability::Availability;
use super::counting::QuorumRequirement;
use super::targets::network_delay;
use crate::backoff::Backoff;
use crate::core::ReplyId;
use crate::core::local::LocalNode;
use crate::quorum::QuorumError;

/// A client waits for a request, which must reach a replica that returns shortly before the timeout.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long a request waits before its first retry, beyond the round trip. The delay doubles with each retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Request {
    pub id: u64,
    pub reply: ReplyId,
    pub trace: Option<SpanRef>,
    pub requirement: QuorumRequirement,
    pub availability: Availability,
    /// The replicas that have responded, each with whether it has confirmed each key.
    pub responses: BTreeMap<NodeId, Vec<bool>>,
    pub backoff: Backoff,
    pub retry_at: Duration,
    pub deadline: Duration,
}

impl Request {
    /// The request has no ID yet, and is not due for a retry until it has been sent.
    pub fn new(
        reply: ReplyId,
        trace: Option<SpanRef>,
        requirement: QuorumRequirement,
        deadline: Duration,
        now: Duration,
    ) -> Self {
        Self {
            id: 0,
            reply,
            trace,
            availability: Availability::new(requirement.level() == HowMany::Default, now),
            requirement,
            responses: BTreeMap::new(),
            backoff: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX),
            retry_at: Duration::MAX,
            deadline,
        }
    }

    pub fn set_first_retry_delay(&mut self, delay: Duration) {
        self.backoff = Backoff::new(delay, RETRY_DELAY_MAX);
    }

    /// Returns whether `peer` is eligible and has not responded yet.
    pub fn is_awaiting(&self, peer: NodeId) -> bool {
        self.requirement.is_eligible(peer) && !self.responses.contains_key(&peer)
    }

    /// Returns the live replicas that have not responded.
    pub fn awaited_peers(&self, cx: &QuorumContext<'_>) -> Vec<NodeId> {
        self.availability.candidates(cx).iter().copied().filter(|peer| self.is_awaiting(*peer)).collect()
    }

    /// Schedules the retry of an attempt that sends `bytes` to each of the `targets`.
    pub fn schedule_retry(&mut self, targets: &[NodeId], bytes: usize, cx: &QuorumContext<'_>) {
        let delay =
            self.backoff.next_delay(/* jitter */ 1.0) + network_delay(targets, bytes, &self.requirement, cx);
        self.retry_at = cx.env.now.mono + delay;
    }

    /// Call this before each frame to `peer`.
    pub fn prepare_to_ask(&self, peer: NodeId, cx: &mut QuorumContext<'_>) {
        cx.peers.ensure_membership_sent(peer, cx.node);
        self.availability.record_request(peer, cx);
    }

    pub fn poll_at(&self) -> Duration {
        self.retry_at.min(self.deadline).min(self.availability.next_check())
    }

    pub fn lacks_majority(&self, cx: &QuorumContext<'_>) -> bool {
        self.availability.lacks_majority(&self.requirement, self.responses.keys(), cx)
    }

    pub fn has_enough_responses(&self, node: &LocalNode) -> bool {
        self.requirement.progress(self.responses.keys(), node).check().is_ok()
    }

    /// Returns the result so far for the key at `index`. Even with a quorum, this node must not report success if it has been
    /// removed or has become behind meanwhile (`Rule::BehindNodeRejectsClients`).
    pub fn result(&self, index: usize, node: &LocalNode) -> Result<(), QuorumError> {
        let confirmers = self.responses.iter().filter(|(_, confirmed)| confirmed.get(index) == Some(&true));
        self.requirement.progress(confirmers.map(|(peer, _)| peer), node).check()?;
        if node.can_serve_quorum() { Ok(()) } else { Err(QuorumError::Unavailable) }
    }
}
