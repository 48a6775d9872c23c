//! Decides when a member polls its seeds and how it reacts to their responses.
//!
//! A member polls its seeds while it is the only member or while another member is down. Two halves of a
//! cluster therefore find each other even if their addresses have changed. It takes a long list of seeds in
//! turns ([`SeedRotation`]). A node that restarts with existing data always polls all seeds once, to check that
//! its data directory and its seeds belong to the same cluster.
//!
//! | responses in one round | result |
//! |---|---|
//! | a seed is in this cluster | the node merges the seed's membership |
//! | a seed is in another cluster, and this cluster has one member and no data | the node dissolves this cluster and joins the other |
//! | **all** seeds are in other clusters, and the node has just restarted with data | the node exits; an operator must fix the seeds or the data directory |
//! | a seed is in another cluster (any other case) | the node warns the operator and continues |
//!
//! To *dissolve* a cluster is to delete its metadata and its empty store. A seed in another cluster is called
//! *foreign*. Two kinds of foreign seed never cause an exit:
//!
//! * A seed that will dissolve its own cluster and join this one.
//! * A seed that is alone in its cluster and has the address of a member of this cluster. That member has
//!   lost its disk, and created a new cluster while the others were down.
//!
//! The node also keeps running if any seed is unreachable, because that seed may be in this cluster. If the
//! seed list includes the node's own address, the node ignores that address.

use std::time::Duration;

use model::{ClusterId, NodeId};

use crate::bootstrap::{
    ClusterSummary, JoinRejection, JoinResponse, SeedResult, SeedRotation, should_dissolve,
};
use crate::core::{MemberStatus, ServingState, Status};
use crate::liveness::LivenessState;
use crate::membership::Membership;

/// The delay between two rounds of polling the seeds.
pub const SEED_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a seed before it counts as unreachable in the current round. This leaves time for one
/// [`CONNECT_TIMEOUT`], in case the seed's first address is dead, and for a slow response.
///
/// [`CONNECT_TIMEOUT`]: super::outgoing::CONNECT_TIMEOUT
pub const SEED_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether a member with this status should poll its seeds.
pub fn should_poll_seeds(status: &Status) -> bool {
    let is_sole_member = status.members.len() <= 1;
    let is_down = |member: &MemberStatus| member.state == LivenessState::Down;
    status.serving != ServingState::Removed && (is_sole_member || status.members.iter().any(is_down))
}

impl SeedRotation {
    /// Returns the indexes of the seeds that a member polls next. A sole member polls all of them, because it may
    /// have created a second cluster, which it can dissolve only until a client writes to it.
    pub fn next_poll(&mut self, seed_count: usize, status: &Status, needs_all_seeds: bool) -> Vec<usize> {
        if needs_all_seeds || status.members.len() <= 1 {
            (0..seed_count).collect()
        } else {
            self.next_round(seed_count)
        }
    }
}

/// The result of one round of polling.
#[derive(Debug, Default)]
pub struct SeedRound {
    /// The memberships returned by seeds in this cluster.
    pub memberships: Vec<Box<Membership>>,
    /// The address and cluster summary of each seed that is in another cluster.
    pub foreign_seeds: Vec<(String, ClusterSummary)>,
    /// Whether at least one seed is in this cluster, or might be because its cluster is unknown. This node
    /// itself does not count.
    any_seed_may_be_in_cluster: bool,
}

/// The action that a member takes after a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedDecision {
    /// Merge [`SeedRound::memberships`] and keep running.
    Continue,
    /// Dissolve the local cluster and join the given one. The local cluster must still be empty. If clients
    /// may have written in the meantime, the caller must block writes and decide again.
    Dissolve(ClusterSummary),
    /// Exit, because the seeds belong to the given foreign cluster.
    Exit(ClusterSummary),
}

impl SeedRound {
    /// Classifies the responses of one round.
    pub fn new(local_id: NodeId, local_cluster: ClusterId, results: Vec<(String, SeedResult)>) -> Self {
        let mut round = Self::default();
        for (seed, result) in results {
            match result {
                SeedResult::Response(JoinResponse::Rejected(JoinRejection::OtherCluster(remote))) => {
                    round.foreign_seeds.push((seed, remote));
                    continue;
                }
                // The seed is this node itself.
                SeedResult::Response(JoinResponse::NotJoinedYet { node, .. }) if node == local_id => continue,
                SeedResult::Response(JoinResponse::Joined { cluster, membership, .. })
                    if cluster == local_cluster =>
                {
                    round.memberships.push(membership);
                }
                _ => {}
            }
            round.any_seed_may_be_in_cluster = true;
        }
        round
    }

    /// Returns whether a seed has responded as a member of this cluster.
    pub fn has_member_response(&self) -> bool {
        !self.memberships.is_empty()
    }

    /// Returns the action that this node should take. `local` summarizes this node's cluster.
    pub fn decide(
        &self,
        local: ClusterSummary,
        members: &[MemberStatus],
        is_first_round_after_restart: bool,
    ) -> SeedDecision {
        let mut foreign_clusters = self.foreign_seeds.iter().map(|(_, remote)| *remote);
        if let Some(remote) = foreign_clusters.find(|remote| should_dissolve(local, *remote)) {
            return SeedDecision::Dissolve(remote);
        }
        self.conflicting_cluster(local, members)
            .filter(|_| is_first_round_after_restart)
            .map_or(SeedDecision::Continue, SeedDecision::Exit)
    }

    /// Returns the seeds' cluster if all seeds are foreign and at least one of them is a reason to exit. A
    /// seed is no reason to exit if it is a member that lost its disk, or if it will dissolve its own
    /// cluster.
    fn conflicting_cluster(&self, local: ClusterSummary, members: &[MemberStatus]) -> Option<ClusterSummary> {
        let is_member_address =
            |seed: &str| members.iter().any(|member| member.gossip.as_deref() == Some(seed));
        let is_wiped_member =
            |seed: &str, remote: &ClusterSummary| remote.member_count == 1 && is_member_address(seed);
        let mut foreign_seeds = self.foreign_seeds.iter().filter(|_| !self.any_seed_may_be_in_cluster);
        let conflict = foreign_seeds
            .find(|(seed, remote)| !is_wiped_member(seed, remote) && !should_dissolve(*remote, local));
        conflict.map(|(_, remote)| *remote)
    }
}
