//! Decides whether a set of votes is a quorum, also while the membership changes.
//!
//! Majorities of two memberships need not overlap, and a member that replaces another has none of its votes. A quorum
//! therefore also needs a majority of the *established* members, which are those as of the last time at which all members
//! had synchronized. Publications wait for open slots, so every member then stored all that earlier quorums had chosen.

use std::collections::BTreeSet;

use model::{Hlc, NodeId};

use crate::membership::Membership;
use crate::rules::{Rule, Rules};

/// A member that has granted its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    pub id: NodeId,
    /// Whether the member has lost data since all members last synchronized. Its vote then counts only if all members vote.
    pub may_have_lost_votes: bool,
}

/// The members whose votes count.
#[derive(Debug)]
pub struct Electorate {
    members: BTreeSet<NodeId>,
    /// The established members that are still members.
    established: BTreeSet<NodeId>,
    established_required: usize,
}

impl Electorate {
    /// `synchronized` has the members at the last time when this run of the node saw that all had synchronized. The watermark
    /// proves the same a little later, but survives a restart.
    pub fn new(
        membership: &Membership,
        synchronized: Option<&[NodeId]>,
        watermark: Hlc,
        rules: Rules,
    ) -> Self {
        let members: BTreeSet<NodeId> = membership.members().collect();
        let was_added = |id: &NodeId| membership.addition(*id).is_some_and(|add| add.added_at <= watermark);
        let mut established: BTreeSet<NodeId> = members.iter().copied().filter(was_added).collect();
        match synchronized {
            Some(synchronized) => established.extend(synchronized),
            None => established.extend(membership.removals().map(|(id, _)| id).filter(was_added)),
        }
        established.retain(|id| {
            members.contains(id)
                || membership.removal(*id).is_some_and(|removal| removal.removed_at > watermark)
        });
        if !rules.is_enabled(Rule::QuorumIncludesEstablishedMembers) {
            established.clear();
        }
        let established_majority = established.len() / 2 + 1;
        established.retain(|id| members.contains(id));
        // Only a forced removal leaves fewer than the majority. All that remain must then vote.
        let established_required = established_majority.min(established.len());
        Self { members, established, established_required }
    }

    /// Returns whether the `voters`, which must be distinct, overlap every other quorum.
    pub fn is_quorum(&self, voters: &[Voter]) -> bool {
        let members = voters.iter().filter(|voter| self.members.contains(&voter.id));
        if members.clone().count() == self.members.len() {
            return true;
        }
        let trusted = members.filter(|voter| !voter.may_have_lost_votes);
        trusted.clone().count() > self.members.len() / 2
            && trusted.filter(|voter| self.established.contains(&voter.id)).count()
                >= self.established_required
    }
}
