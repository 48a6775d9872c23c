//! Decides when a request with the default level stops waiting, so that its write proceeds without a majority.
//!
//! The request waits for as long as enough members are *available*. A member is unavailable if it is down, has refused the
//! request, or is silent, which means that it has answered nothing for about a second. The age of the request does not count,
//! so overload delays a write but never reduces its copies. Silence belongs to the [link](crate::links), so the writes that
//! start later do not wait at all.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::{HowMany, NodeId};

use super::QuorumContext;
use super::counting::QuorumRequirement;
use crate::rules::Rule;

/// How often a waiting request looks for silent members.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// This process was paused if a check is this late.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// What one request knows about the members that it waits for. It has no effect unless the request has the default level.
#[derive(Debug)]
pub(super) struct Availability {
    is_optional: bool,
    refusers: BTreeSet<NodeId>,
    started_at: Duration,
    checked_at: Duration,
}

impl Availability {
    pub fn new(is_optional: bool, now: Duration) -> Self {
        Self { is_optional, refusers: BTreeSet::new(), started_at: now, checked_at: now }
    }

    /// Returns the peers that the request may ask. In a large cluster, those are the neighbours, so that it opens no connections.
    pub fn candidates(&self, cx: &QuorumContext<'_>) -> Arc<[NodeId]> {
        if self.is_optional && cx.node.meta.membership.len() > HowMany::MAJORITY_MEMBERS_MAX {
            cx.peers.neighbours(cx.node)
        } else {
            cx.peers.live_peers(cx.node)
        }
    }

    pub fn record_request(&self, peer: NodeId, cx: &mut QuorumContext<'_>) {
        if self.is_optional {
            cx.peers.links.record_request(peer, cx.env.now.mono);
        }
    }

    pub fn record_refusal(&mut self, peer: NodeId) {
        self.refusers.insert(peer);
    }

    /// Returns the time of the next [`Self::check`].
    pub fn next_check(&self) -> Duration {
        if self.is_optional { self.checked_at + CHECK_INTERVAL } else { Duration::MAX }
    }

    pub fn check(&mut self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        if now < self.next_check() {
            return;
        }
        let was_paused = now >= self.next_check() + PAUSE_MIN;
        self.checked_at = now;
        for &peer in self.candidates(cx).iter() {
            let round_trip = cx.peers.liveness().round_trip(peer);
            cx.peers.links.poll_silence(peer, round_trip, cx.env.store.durable_seq(), was_paused, now);
        }
    }

    /// Returns whether the request should go on waiting for `peer`.
    pub fn awaits(&self, peer: NodeId, cx: &QuorumContext<'_>) -> bool {
        let now = cx.env.now.mono;
        let is_unavailable = || {
            self.refusers.contains(&peer)
                || cx.peers.links.is_silent(peer)
                || cx.peers.link_state(peer, now).is_failing()
                || (!cx.node.config.rules.is_enabled(Rule::WaitWhileMajorityAnswers)
                    && now >= self.started_at + CHECK_INTERVAL)
        };
        !self.is_optional || !is_unavailable()
    }

    /// Returns whether the request must stop, because the `responders` and the members that it awaits are too few.
    pub fn lacks_majority<'a>(
        &self,
        requirement: &QuorumRequirement,
        responders: impl Iterator<Item = &'a NodeId>,
        cx: &QuorumContext<'_>,
    ) -> bool {
        if !self.is_optional || !cx.node.can_serve_quorum() {
            return false;
        }
        let candidates = self.candidates(cx);
        let awaited =
            candidates.iter().filter(|peer| requirement.is_eligible(**peer) && self.awaits(**peer, cx));
        let members: BTreeSet<NodeId> = awaited.copied().chain(responders.copied()).collect();
        requirement.progress(&members, cx.node).check().is_err()
    }
}
