//! A member and its seeds. It asks them all as long as it is alone or a member is down, so that two halves of a cluster find each
//! other whatever addresses have changed. A node that starts on the data of a former incarnation asks them once in any case: its
//! data directory may be of another cluster than its seeds.
//!
//! | the answers of a round | what follows |
//! |---|---|
//! | a seed is of this cluster | its membership is merged |
//! | a seed is of another cluster, and this one is a single member that holds nothing | this one gives way (H16) |
//! | **all** seeds are of other clusters, and the node has just started on data | the node ends: a person has to correct one of the two |
//! | a seed is of another cluster, otherwise | a person is told, and the node goes on |
//!
//! A node does not end for the sake of a cluster that will itself give way, nor of a stray: a seed at the address of one of this
//! cluster's own members, alone in its cluster. That member has lost its disk and founded again while the others were down. Nor does
//! it end where one seed says nothing: that one may be of this cluster. A node that is among its own seeds does not count as one.

use std::time::Duration;

use model::{ClusterId, NodeId};

use crate::bootstrap::{ClusterSummary, JoinRejection, JoinResponse, SeedResult, should_dissolve};
use crate::core::{MemberStatus, ServingState, Status};
use crate::liveness::LivenessState;
use crate::membership::Membership;

/// The pause between two rounds.
pub const SEED_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A seed that has not answered in this time counts as silent until the next round. It may take [`CONNECT_TIMEOUT`] to find that the
/// first of its addresses is dead, and it may let the request wait.
///
/// [`CONNECT_TIMEOUT`]: super::outgoing::CONNECT_TIME_MAX
pub const SEED_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a member has something to ask its seeds.
pub fn should_poll_seeds(status: &Status) -> bool {
    let is_alone = status.members.len() <= 1;
    let is_down = |member: &MemberStatus| member.state == LivenessState::Down;
    status.serving != ServingState::Removed && (is_alone || status.members.iter().any(is_down))
}

/// What all seeds have answered, once each.
#[derive(Debug, Default)]
pub struct SeedRound {
    /// The memberships of those that are of this cluster.
    pub memberships: Vec<Box<Membership>>,
    /// Those that are of other clusters, and what these have to lose.
    pub foreign_seeds: Vec<(String, ClusterSummary)>,
    /// Whether there are others than these, silent ones among them.
    has_other_seeds: bool,
}

/// What a member does after a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedDecision {
    /// It merges [`SeedRound::memberships`].
    Continue,
    /// Its cluster gives way to this one. If clients may have written meanwhile, it asks again once they cannot.
    Dissolve(ClusterSummary),
    /// It ends, since its seeds are of this cluster.
    Exit(ClusterSummary),
}

impl SeedRound {
    /// Sorts what this member of this cluster was answered.
    pub fn new((local_id, local_cluster): (NodeId, ClusterId), results: Vec<(String, SeedResult)>) -> Self {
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

    /// What follows for a member whose cluster has these facts. `started_with_data`: this is its first round, on a record of a former
    /// incarnation.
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

    /// The cluster of the seeds, where a node that has just started on data must not go on with both.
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
