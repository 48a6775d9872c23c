//! Decides which responses count toward a quorum, for single keys and for batches.

use std::collections::BTreeSet;

use model::{Hlc, HowMany, NodeId};

use super::QuorumContext;
use crate::core::local::LocalNode;
use crate::quorum::QuorumError;
use crate::rules::Rule;

/// The progress of a request toward its quorum.
#[derive(Clone, Copy, Debug)]
pub(super) struct QuorumProgress {
    /// The number of other members that have responded.
    responded: usize,
    /// The number of other members that must respond.
    pub required: usize,
    /// What this node adds to the count that `QuorumError::TooFewResponses` reports. It is normally 1, but 0
    /// if the request is a write and this node is leaving. It does not affect whether the quorum is reached.
    local_responses: usize,
}

impl QuorumProgress {
    /// Fails unless the quorum is reached.
    pub fn check(self) -> Result<(), QuorumError> {
        if self.responded < self.required {
            return Err(QuorumError::TooFewResponses(self.responded + self.local_responses));
        }
        Ok(())
    }
}

/// The members whose responses a request needs.
#[derive(Clone, Debug)]
pub(super) struct QuorumRequirement {
    /// The other members at the start of the request. Members that join later do not count, because a
    /// majority of the new membership need not intersect a majority of the old one.
    eligible_peers: BTreeSet<NodeId>,
    /// The quorum size, relative to the eligible peers plus this node.
    quorum: HowMany,
    is_write: bool,
    /// Whether this node counts toward the quorum.
    counts_self: bool,
}

impl QuorumRequirement {
    pub fn new(quorum: HowMany, is_write: bool, cx: &QuorumContext<'_>) -> Self {
        let node = &*cx.node;
        let eligible_peers: BTreeSet<NodeId> = if node.config.rules.is_enabled(Rule::MajorityCountsAllMembers)
        {
            node.other_members().collect()
        } else {
            cx.peers.live_peers(node).iter().copied().collect()
        };
        // A node that is still recovering lost records does not count toward a read quorum, so the read needs
        // one more remote response. The exception is a quorum of one, which the node still serves alone.
        let counts_self = is_write || quorum.of(eligible_peers.len() + 1) == 1 || node.has_complete_data();
        Self { eligible_peers, quorum, is_write, counts_self }
    }

    pub fn level(&self) -> HowMany {
        self.quorum
    }

    /// Returns whether the request needs a number of zones, instead of members.
    pub fn counts_zones(&self) -> bool {
        self.quorum == HowMany::TwoZones
    }

    pub fn is_eligible(&self, peer: NodeId) -> bool {
        self.eligible_peers.contains(&peer)
    }

    /// Counts the received and required responses among the eligible peers that are still members. A leaving
    /// member, even the local node, does not count for a write, because its copy may leave with it
    /// (`Rule::IgnoreAcksOfRemovedMembers`).
    pub fn progress<'a>(
        &self,
        responders: impl IntoIterator<Item = &'a NodeId>,
        node: &LocalNode,
    ) -> QuorumProgress {
        let (is_rule_enabled, membership) =
            (node.config.rules.is_enabled(Rule::IgnoreAcksOfRemovedMembers), &node.meta.membership);
        let is_member = |id| !is_rule_enabled || membership.contains(id);
        let may_lose_write = |id| self.is_write && is_rule_enabled && membership.is_leaving(id);
        let eligible_count = self.eligible_peers.iter().filter(|id| is_member(**id)).count();
        let local_contribution = usize::from(self.counts_self && !may_lose_write(node.meta.node));
        let responders = responders.into_iter().filter(|id| is_member(**id) && !may_lose_write(**id));
        if self.counts_zones() {
            let own = node.zones.own().filter(|_| local_contribution > 0);
            let confirmed =
                responders.filter(|id| node.zones.is_confirmed(**id)).filter_map(|id| node.zones.of(*id));
            let others: BTreeSet<&str> = confirmed.filter(|zone| Some(*zone) != own).collect();
            let local_responses = usize::from(own.is_some());
            return QuorumProgress {
                responded: others.len(),
                required: 2 - local_responses,
                local_responses,
            };
        }
        QuorumProgress {
            responded: responders.count(),
            required: self.quorum.of(eligible_count + 1) - local_contribution,
            local_responses: usize::from(!may_lose_write(node.meta.node)),
        }
    }
}

/// A coordinator ignores a response in two cases:
///
/// * It has become behind since the request, so it must not merge an entry (`Rule::BehindNodeIgnoresRumors`). The
///   pending request then fails.
/// * It is *unvalidated* (its disk may be a restored backup), and the replica has a higher watermark (the time up to
///   which every member has every write). The coordinator may then still have deleted values whose tombstones the
///   replica has garbage-collected, and a read would return them. An anti-entropy session will soon resolve the difference.
pub(in crate::core) fn should_ignore_response(replica_watermark: Hlc, node: &LocalNode) -> bool {
    let stability = &node.meta.stability;
    !node.can_serve_quorum()
        || (stability.cap_while_unvalidated.is_some() && stability.watermark < replica_watermark)
}
