//! Decides when a member polls its seeds and how it reacts to their responses.
//!
//! A member polls all seeds while it is the only member or while another member is down, so that two halves
//! of a cluster find each other even if their addresses have changed. A node that restarts with existing data
//! always polls once, because its data directory may belong to a different cluster than its seeds.
//!
//! | responses in one round | result |
//! |---|---|
//! | a seed is in this cluster | the node merges the seed's membership |
//! | a seed is in another cluster, and this cluster has one member and no data | this cluster dissolves (`Rule::RandomClusterId`) |
//! | **all** seeds are in other clusters, and the node has just restarted with data | the node exits; an operator must fix the seeds or the data directory |
//! | a seed is in another cluster (any other case) | the node warns the operator and continues |
//!
//! Two kinds of foreign seed never cause an exit: one whose cluster will itself dissolve, and a single-member
//! cluster at the address of one of this cluster's members. The latter is a member that lost its disk and
//! founded a new cluster while the others were down. The node also keeps running if any seed is unreachable,
//! because that seed may be in this cluster. If the node is among its own seeds, that seed is ignored.

use std::time::Duration;

use model::{ClusterId, NodeId};

use crate::bootstrap::{ClusterSummary, JoinRejection, JoinResponse, SeedResult, should_dissolve};
use crate::core::{MemberStatus, ServingState, Status};
use crate::liveness::LivenessState;
use crate::membership::Membership;

/// The delay between two rounds.
pub const SEED_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a seed counts as unreachable for the current round. It allows for [`CONNECT_TIMEOUT`]
/// if the seed's first address is dead, and for the seed to delay its response.
///
/// [`CONNECT_TIMEOUT`]: super::outgoing::CONNECT_TIMEOUT
pub const SEED_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether a member with this status should poll its seeds.
pub fn should_poll_seeds(status: &Status) -> bool {
    let is_alone = status.members.len() <= 1;
    let is_down = |member: &MemberStatus| member.state == LivenessState::Down;
    status.serving != ServingState::Removed && (is_alone || status.members.iter().any(is_down))
}

/// The result of polling every seed once.
#[derive(Debug, Default)]
pub struct SeedRound {
    /// The memberships returned by seeds in this cluster.
    pub memberships: Vec<Box<Membership>>,
    /// The address and cluster summary of each seed that is in another cluster.
    pub foreign_seeds: Vec<(String, ClusterSummary)>,
    /// Whether any seed, other than this node, is not in `foreign_seeds`. Unreachable seeds count.
    has_other_seeds: bool,
}

/// The action that a member takes after a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedDecision {
    /// Merge [`SeedRound::memberships`] and keep running.
    Continue,
    /// Dissolve the local cluster and join the given one. If clients may have written in the meantime, the
    /// driver must block writes and decide again.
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
                SeedResult::Response(JoinResponse::NotJoinedYet { node, .. }) if node == local_id => continue,
                SeedResult::Response(JoinResponse::Joined { cluster, membership, .. })
                    if cluster == local_cluster =>
                {
                    round.memberships.push(membership);
                }
                _ => {}
            }
            round.has_other_seeds = true;
        }
        round
    }

    /// Returns the action to take for a member of the cluster summarized by `local`.
    pub fn decide(
        &self,
        local: ClusterSummary,
        members: &[MemberStatus],
        is_first_round_after_restart: bool,
    ) -> SeedDecision {
        let mut foreign_seeds = self.foreign_seeds.iter().map(|(_, remote)| *remote);
        if let Some(remote) = foreign_seeds.find(|remote| should_dissolve(local, *remote)) {
            return SeedDecision::Dissolve(remote);
        }
        self.conflicting_cluster(local, members)
            .filter(|_| is_first_round_after_restart)
            .map_or(SeedDecision::Continue, SeedDecision::Exit)
    }

    /// Returns the seeds' cluster if it conflicts with the local data, so that a node that has just restarted
    /// must exit.
    fn conflicting_cluster(&self, local: ClusterSummary, members: &[MemberStatus]) -> Option<ClusterSummary> {
        let is_member = |seed: &str| members.iter().any(|member| member.gossip.as_deref() == Some(seed));
        let is_refounded_member =
            |seed: &str, remote: &ClusterSummary| remote.members == 1 && is_member(seed);
        let mut foreign_seeds = self.foreign_seeds.iter().filter(|_| !self.has_other_seeds);
        let conflict = foreign_seeds
            .find(|(seed, remote)| !is_refounded_member(seed, remote) && !should_dissolve(*remote, local));
        conflict.map(|(_, remote)| *remote)
    }
}
