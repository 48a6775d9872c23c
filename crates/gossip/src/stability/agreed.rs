//! When members were last proven identical, pair by pair: each publishes its own row, and whoever has heard of all knows the
//! whole table. In a larger cluster what each publishes anyway has to do: up to when it holds all that anybody held.
//!
//! Since when all hold the same follows from it. That is remembered, since it stays true whoever is away.

use std::sync::Arc;

use model::{Hlc, NodeId};

use super::Places;

/// Up to so many members each publishes its row. The table grows with their square.
pub const PAIRS_MEMBERS_MAX: usize = 50;

const SECOND_MS: u64 = 1_000;

/// When a member was last proven identical to others: milliseconds since 1970 by its own clock, ascending by member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agreed(Arc<[(NodeId, u64)]>);

impl Agreed {
    /// Of these, ascending by member.
    pub fn of(identical: impl IntoIterator<Item = (NodeId, u64)>) -> Self {
        Self(identical.into_iter().collect())
    }

    /// The same by a clock that is so many milliseconds behind.
    #[must_use]
    pub fn earlier(&self, ms: u64) -> Self {
        if ms == 0 {
            return self.clone();
        }
        Self::of(self.0.iter().map(|(member, at)| (*member, at.saturating_sub(ms))))
    }

    /// Takes out those of whom this does not hold.
    pub fn retain(&mut self, keeps: impl Fn(NodeId, u64) -> bool) {
        let keeps = |(member, at): &(NodeId, u64)| keeps(*member, *at);
        if !self.0.iter().all(keeps) {
            self.0 = self.0.iter().filter(|entry| keeps(entry)).copied().collect();
        }
    }

    /// When it was last proven identical to this one.
    pub fn with(&self, other: NodeId) -> Option<u64> {
        let place = self.0.binary_search_by_key(&other, |(member, _)| *member).ok()?;
        self.0.get(place).map(|(_, at)| *at)
    }

    /// As it travels beside the time `at`: for each of the other members how many seconds before that it was, and one more;
    /// 0 for never. Rounded so that it never claims more. Nothing where there are too many members.
    pub(super) fn say(&self, places: Places<'_>, of: NodeId, at: Hlc) -> Vec<u32> {
        if self.0.is_empty() || places.members.len() > PAIRS_MEMBERS_MAX {
            return Vec::new();
        }
        let ago = |identical: u64| {
            let seconds = at.millis().saturating_sub(identical).div_ceil(SECOND_MS);
            u32::try_from(seconds + 1).unwrap_or(0)
        };
        let others = places.members.iter().filter(|member| **member != of);
        others.map(|member| self.with(*member).map_or(0, ago)).collect()
    }

    /// What that says; none if it cannot be of these members.
    pub(super) fn hear(places: Places<'_>, of: NodeId, at: Hlc, said: &[u32]) -> Option<Self> {
        if said.is_empty() {
            return Some(Self::default());
        }
        let others = places.members.iter().copied().filter(|member| *member != of);
        if said.len() > PAIRS_MEMBERS_MAX || others.clone().count() != said.len() {
            return None;
        }
        let heard = others.zip(said).filter_map(|(member, ago)| {
            let ago = u64::from(ago.checked_sub(1)?) * SECOND_MS;
            Some((member, at.millis().saturating_sub(ago)))
        });
        Some(Self::of(heard))
    }
}

/// Two members, and when they were last proven identical, milliseconds since 1970 by the clock of one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The one of the smaller id.
    pub one: NodeId,
    /// The other.
    pub other: NodeId,
    /// None: never, or that is not known here.
    pub identical_ms: Option<u64>,
}

/// What is known of a member: its row, and up to when it holds all that any member held.
#[derive(Clone, Debug, Default)]
pub struct Word {
    /// Its row.
    pub agreed: Agreed,
    /// Milliseconds since 1970; 0: nothing is known.
    pub holds_ms: u64,
}

/// What is proven of how far members hold the same.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Evidence {
    /// Each two members, in the order of ids; none where there are more than [`PAIRS_MEMBERS_MAX`].
    pub pairs: Vec<Pair>,
    /// Of each member, in the order of ids: it holds all that any member held until then, milliseconds since 1970.
    pub holds_ms: Vec<(NodeId, Option<u64>)>,
}

impl Evidence {
    /// Puts together what these members, ascending, have said.
    /// `same_root_ms` says when a member was found to have the root that this node has now.
    pub fn gather(said: &[(NodeId, Word)], same_root_ms: impl Fn(NodeId) -> Option<u64>) -> Self {
        let known = |at: u64| (at > 0).then_some(at);
        if said.len() > PAIRS_MEMBERS_MAX {
            let holds_ms = said.iter().map(|(member, word)| (*member, known(word.holds_ms))).collect();
            return Self { pairs: Vec::new(), holds_ms };
        }
        // Both sides of a session record it, and either may have been heard of later.
        let identical = |(one, word): &(NodeId, Word), (other, theirs): &(NodeId, Word)| {
            let inferred = same_root_ms(*one).min(same_root_ms(*other));
            word.agreed.with(*other).max(theirs.agreed.with(*one)).max(inferred)
        };
        let holds = |member: &(NodeId, Word)| {
            let others = said.iter().filter(|other| other.0 != member.0);
            let least =
                others.map(|other| identical(member, other).unwrap_or(0).max(member.1.holds_ms)).min();
            (member.0, least.and_then(known))
        };
        let of = |(place, one): (usize, &(NodeId, Word))| {
            let others = said.iter().skip(place + 1);
            let pair = |other: &(NodeId, Word)| Pair {
                one: one.0,
                other: other.0,
                identical_ms: identical(one, other),
            };
            others.map(pair).collect::<Vec<_>>()
        };
        Self {
            pairs: said.iter().enumerate().flat_map(of).collect(),
            holds_ms: said.iter().map(holds).collect(),
        }
    }

    /// All that any member held until then every member holds; none where that is not known of each, or there is only one.
    pub fn converged_ms(&self) -> Option<u64> {
        if self.holds_ms.len() < 2 {
            return None;
        }
        // `None` is less than any time.
        self.holds_ms.iter().map(|(_, at)| *at).min().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Add, Membership};

    fn membership(members: u64) -> Membership {
        let mut membership = Membership::default();
        for n in 1..=members {
            let add = Add { at: Hlc::new(n, 0), introducer: NodeId(1), name: format!("n{n}") };
            membership.add(NodeId(n), add).unwrap();
        }
        membership
    }

    fn row(identical: &[(u64, u64)]) -> Agreed {
        Agreed::of(identical.iter().map(|(member, at)| (NodeId(*member), *at)))
    }

    #[test]
    fn a_row_travels_in_seconds_and_never_claims_more() {
        let at = Hlc::new(500_000, 3);
        for members in [4, 50, 51] {
            let membership = membership(members);
            let ids: Vec<NodeId> = membership.members().collect();
            let places = Places { members: &ids, version: membership.version() };
            // One in the time to come, one a moment ago, one long ago; never with the others.
            let own = row(&[(1, 500_900), (3, 499_999), (4, 1)]);
            let said = own.say(places, NodeId(2), at);
            let heard = Agreed::hear(places, NodeId(2), at, &said).unwrap();
            if members > PAIRS_MEMBERS_MAX as u64 {
                assert_eq!((said, heard), (Vec::new(), Agreed::default()), "{members} members");
                continue;
            }
            assert_eq!(heard, row(&[(1, 500_000), (3, 499_000), (4, 0)]), "{members} members");
            // Whoever tells it on says the same again.
            assert_eq!(heard.say(places, NodeId(2), at), said);
            assert_eq!(Agreed::hear(places, NodeId(2), at, &said[1..]), None);
            assert_eq!(Agreed::hear(places, NodeId(2), at, &[vec![1], said].concat()), None);
        }
    }

    /// A member, when it was last identical to which, and up to when it holds everything.
    type Said<'a> = (u64, &'a [(u64, u64)], u64);

    fn gathered(said: &[Said<'_>]) -> Evidence {
        let word = |(member, identical, holds_ms): &Said<'_>| {
            (NodeId(*member), Word { agreed: row(identical), holds_ms: *holds_ms })
        };
        Evidence::gather(&said.iter().map(word).collect::<Vec<_>>(), |_| None)
    }

    #[test]
    fn a_pair_goes_by_whichever_side_was_heard_of_later() {
        let evidence = gathered(&[(1, &[(2, 70), (3, 50)], 10), (2, &[(1, 60)], 40), (3, &[(1, 55)], 0)]);
        let pairs: Vec<_> =
            evidence.pairs.iter().map(|pair| (pair.one.0, pair.other.0, pair.identical_ms)).collect();
        assert_eq!(pairs, [(1, 2, Some(70)), (1, 3, Some(55)), (2, 3, None)]);
        // 2 holds by its own word all up to 40, which it cannot have of 3 by a proof of the two; of 3 nothing is known but the
        // proof with 1.
        let holds: Vec<_> = evidence.holds_ms.iter().map(|(_, at)| *at).collect();
        assert_eq!(holds, [Some(55), Some(40), None]);
        assert_eq!(evidence.converged_ms(), None, "2 may have what 3 lacks");
        let met = gathered(&[(1, &[(2, 70), (3, 50)], 0), (2, &[(3, 45)], 0), (3, &[], 0)]);
        assert_eq!(met.converged_ms(), Some(45));
        assert_eq!(gathered(&[(1, &[], 9)]).converged_ms(), None, "nobody to agree with");
    }

    #[test]
    fn in_a_large_cluster_each_members_own_word_has_to_do() {
        let said: Vec<(NodeId, Word)> =
            (1..=51).map(|n| (NodeId(n), Word { agreed: Agreed::default(), holds_ms: 100 + n })).collect();
        let evidence = Evidence::gather(&said, |_| None);
        assert!(evidence.pairs.is_empty());
        assert_eq!(evidence.converged_ms(), Some(101));
    }
}
