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

use crate::bootstrap::{ClusterFacts, JoinAnswer, JoinRefusal, SeedResult, should_dissolve};
use crate::core::{MemberStatus, Serving, Status};
use crate::liveness::LivenessState;
use crate::membership::Membership;

/// The pause between two rounds.
pub const ASKED_EVERY: Duration = Duration::from_secs(5);
/// A seed that has not answered in this time counts as silent until the next round. It may take [`CONNECT_TIME_MAX`] to find that the
/// first of its addresses is dead, and it may let the request wait.
///
/// [`CONNECT_TIME_MAX`]: super::outgoing::CONNECT_TIME_MAX
pub const ASKED_FOR: Duration = Duration::from_secs(5);

/// Whether a member has something to ask its seeds.
pub fn wants_seeds(status: &Status) -> bool {
    let alone = status.members.len() <= 1;
    let is_down = |member: &MemberStatus| member.state == LivenessState::Down;
    status.serving != Serving::Removed && (alone || status.members.iter().any(is_down))
}

/// What all seeds have answered, once each.
#[derive(Debug, Default)]
pub struct Round {
    /// The memberships of those that are of this cluster.
    pub memberships: Vec<Box<Membership>>,
    /// Those that are of other clusters, and what these have to lose.
    pub strangers: Vec<(String, ClusterFacts)>,
    /// Whether there are others than these, silent ones among them.
    has_others: bool,
}

/// What a member does after a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It merges [`Round::memberships`].
    GoesOn,
    /// Its cluster gives way to this one. If clients may have written meanwhile, it asks again once they cannot.
    GivesWay(ClusterFacts),
    /// It ends, since its seeds are of this cluster.
    Ends(ClusterFacts),
}

impl Round {
    /// Sorts what this member of this cluster was answered.
    pub fn new((me, own): (NodeId, ClusterId), answers: Vec<(String, SeedResult)>) -> Self {
        let mut round = Self::default();
        for (seed, answer) in answers {
            match answer {
                SeedResult::Answered(JoinAnswer::Refused(JoinRefusal::OtherCluster(theirs))) => {
                    round.strangers.push((seed, theirs));
                    continue;
                }
                SeedResult::Answered(JoinAnswer::NotJoinedYet { node, .. }) if node == me => continue,
                SeedResult::Answered(JoinAnswer::Joined { cluster, membership, .. }) if cluster == own => {
                    round.memberships.push(membership);
                }
                _ => {}
            }
            round.has_others = true;
        }
        round
    }

    /// What follows for a member whose cluster has these facts. `started_on_data`: this is its first round, on a record of a former
    /// incarnation.
    pub fn verdict(&self, own: ClusterFacts, members: &[MemberStatus], started_on_data: bool) -> Verdict {
        let mut strangers = self.strangers.iter().map(|(_, theirs)| *theirs);
        if let Some(theirs) = strangers.find(|theirs| should_dissolve(own, *theirs)) {
            return Verdict::GivesWay(theirs);
        }
        self.refuses(own, members).filter(|_| started_on_data).map_or(Verdict::GoesOn, Verdict::Ends)
    }

    /// The cluster of the seeds, where a node that has just started on data must not go on with both.
    fn refuses(&self, own: ClusterFacts, members: &[MemberStatus]) -> Option<ClusterFacts> {
        let is_member = |seed: &str| members.iter().any(|member| member.gossip.as_deref() == Some(seed));
        let has_strayed = |seed: &str, theirs: &ClusterFacts| theirs.members == 1 && is_member(seed);
        let mut strangers = self.strangers.iter().filter(|_| !self.has_others);
        let found =
            strangers.find(|(seed, theirs)| !has_strayed(seed, theirs) && !should_dissolve(*theirs, own));
        found.map(|(_, theirs)| *theirs)
    }
}
