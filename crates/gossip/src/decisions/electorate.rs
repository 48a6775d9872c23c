//! Decides whether a set of votes is a quorum, also while the membership changes.
//!
//! Majorities of two memberships need not overlap, and a member that replaces another has none of its votes. A quorum
//! therefore also needs a majority of the *established* members, which are those as of the last time at which all members
//! had synchronized. Publications wait for open slots, so every member then stored all that earlier quorums had chosen.
//!
//! Another coordinator may know of a later such time. A quorum therefore also has at least half of every membership since then.

use std::collections::BTreeSet;

use model::{Hlc, NodeId};

use crate::membership::Membership;
use crate::rules::{Rule, Rules};

/// The smallest number of members of which one may fail.
const FIRST_MEMBERS_MAX: usize = 3;

/// A member that has granted its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    pub id: NodeId,
    /// Whether the member has lost data since all members last synchronized. Its vote then counts only if all members vote.
    pub may_have_lost_votes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Addition(NodeId),
    Removal,
}

/// The members whose votes count.
#[derive(Debug, Default)]
pub struct Electorate {
    members: BTreeSet<NodeId>,
    /// The established members, including those that have been removed since.
    established: Vec<NodeId>,
    /// The changes since then, sorted by their time.
    changes: Vec<(Hlc, Change)>,
}

impl Electorate {
    /// `synchronized` is the membership at the last time when this run of the node saw that all had synchronized. The watermark
    /// proves the same a little later, but survives a restart.
    pub fn new(membership: &Membership, synchronized: &Membership, watermark: Hlc, rules: Rules) -> Self {
        let mut electorate = Self { members: membership.members().collect(), ..Self::default() };
        if !rules.is_enabled(Rule::QuorumIncludesEstablishedMembers) {
            return electorate;
        }
        let first_members = first_members(membership);
        for (id, addition) in membership.additions() {
            if let Some(removal) = membership.removal(id) {
                if removal.removed_at <= watermark || synchronized.removal(id).is_some() {
                    continue;
                }
                electorate.changes.push((removal.removed_at.max(addition.added_at), Change::Removal));
            }
            if addition.added_at <= watermark || synchronized.contains(id) || first_members.contains(&id) {
                electorate.established.push(id);
            } else {
                electorate.changes.push((addition.added_at, Change::Addition(id)));
            }
        }
        electorate.changes.sort_unstable();
        electorate
    }

    /// Returns whether the `voters`, which must be distinct, overlap every other quorum.
    pub fn is_quorum(&self, voters: &[Voter]) -> bool {
        let members = voters.iter().filter(|voter| self.members.contains(&voter.id));
        if members.clone().count() == self.members.len() {
            return true;
        }
        let trusted = members.filter(|voter| !voter.may_have_lost_votes).map(|voter| voter.id);
        trusted.clone().count() > self.members.len() / 2 && self.overlaps_earlier_quorums(&trusted.collect())
    }

    fn overlaps_earlier_quorums(&self, voters: &BTreeSet<NodeId>) -> bool {
        let mut size = self.established.len();
        let mut votes = self.established.iter().filter(|id| voters.contains(id)).count();
        // Only a forced removal leaves fewer than are required. All that remain must then vote.
        let mut remaining = self.established.iter().filter(|id| self.members.contains(id)).count();
        if votes < remaining.min(size / 2 + 1) {
            return false;
        }
        for (_, change) in &self.changes {
            match change {
                Change::Addition(id) => {
                    size += 1;
                    votes += usize::from(voters.contains(id));
                    remaining += usize::from(self.members.contains(id));
                }
                Change::Removal => size -= 1,
            }
            if votes < remaining.min(size.div_ceil(2)) {
                return false;
            }
        }
        true
    }
}

/// Returns the members that are established from the start: the founder and the first two to join, as long as the founder has
/// admitted them. All memberships that have three such members agree on them, and any other needs the votes of all that it has.
/// A member votes only after it has caught up, so it has what the founder has decided alone.
fn first_members(membership: &Membership) -> Vec<NodeId> {
    // The first additions may have been collected.
    if membership.gc_cutoff() > Hlc::ZERO {
        return Vec::new();
    }
    let mut additions =
        Vec::from_iter(membership.additions().map(|(id, add)| (add.added_at, id, add.introducer)));
    additions.sort_unstable();
    let founder = additions.first().map(|(_, id, _)| *id);
    let admitted = additions.iter().take_while(|(_, _, introducer)| Some(*introducer) == founder);
    admitted.take(FIRST_MEMBERS_MAX).map(|(_, id, _)| *id).collect()
}
