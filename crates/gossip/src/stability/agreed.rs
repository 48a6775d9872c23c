//! When members were last proven identical, pair by pair: each publishes its own row, and whoever has heard of all knows the
//! whole table. In a larger cluster what each publishes anyway has to do: up to when it holds all that anybody held.
//!
//! Since when all hold the same follows from it. That is remembered, since it stays true whoever is away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blake3::Hasher;
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};

use super::Places;
use crate::membership::{Membership, MembershipVersion};
use crate::stability::vector::Vector;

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
    pub fn gather(said: &[(NodeId, Word)]) -> Self {
        let known = |at: u64| (at > 0).then_some(at);
        if said.len() > PAIRS_MEMBERS_MAX {
            let holds_ms = said.iter().map(|(member, word)| (*member, known(word.holds_ms))).collect();
            return Self { pairs: Vec::new(), holds_ms };
        }
        // Both sides of a session record it, and either may have been heard of later.
        let identical = |(one, word): &(NodeId, Word), (other, theirs): &(NodeId, Word)| {
            word.agreed.with(*other).max(theirs.agreed.with(*one))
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

// What members publish of themselves: a summary of their vector, of the same length however many members there are. It
// travels from member to member with the openings of sessions, whoever it is of.
//
// Others need only two things of a vector: its least component, and whether it reaches each member's adoption. So a node keeps as
// many summaries as there are members, not the square of that. A whole vector goes only to the peer of a session, which merges it.

/// What one member said of itself at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// When, by its own clock. Its own component, once it is proven. A later one takes the place of an earlier one.
    pub at: Hlc,
    /// Under which membership.
    pub membership: MembershipVersion,
    /// Its own time at its last adoption.
    pub adopted: Hlc,
    /// Whether its disk may have been an old one then: no session had shown otherwise since its start.
    pub unproven: bool,
    /// The least component of its vector over all members of that membership: its *stable*.
    pub least: Hlc,
    /// Of whom that component is.
    pub least_of: NodeId,
    /// The adoptions of all members, as far as it knew; none where one had not published, or where it did not hold all
    /// that each of them held at its adoption.
    pub meets: Option<Adoptions>,
    /// When it was last proven identical to each other one. Nothing rests on it: it is for people.
    pub agreed: Agreed,
}

impl Published {
    /// What `me` publishes of this vector, which is complete over the membership, where `known` is what it knows of the others.
    pub fn new(
        me: NodeId,
        Own { membership, adopted, unproven }: Own,
        vector: &Vector,
        known: &Publications,
    ) -> Self {
        let (least_of, least) = vector.iter().min_by_key(|(_, at)| *at).unwrap_or((me, Hlc::ZERO));
        let of = |member| match known.under(membership, member) {
            _ if member == me => Some(adopted),
            published => published.map(|published| published.adopted),
        };
        let held = vector.iter().map(|(member, at)| of(member).filter(|adopted| *adopted <= at));
        let meets = Adoptions::of(vector.iter().map(|(member, _)| member).zip(held));
        let agreed = Agreed::default();
        Self { at: vector.get(me), membership, adopted, unproven, least, least_of, meets, agreed }
    }
}

/// What a member publishes of itself beside its vector.
#[derive(Clone, Copy, Debug)]
pub struct Own {
    /// Under which membership.
    pub membership: MembershipVersion,
    /// Its own time at its last adoption.
    pub adopted: Hlc,
    /// Whether its disk may be an old one.
    pub unproven: bool,
}

/// The times of the last adoptions of all members, as a hash: two that are equal mean the same times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoptions([u8; 8]);

impl Adoptions {
    /// Of these members, ascending; none where one of the times is not known.
    pub fn of(adopted: impl IntoIterator<Item = (NodeId, Option<Hlc>)>) -> Option<Self> {
        let mut hasher = Hasher::new_derive_key("mangrove adoptions 1");
        for (member, at) in adopted {
            hasher.update(&member.0.to_be_bytes());
            hasher.update(&at?.as_u64().to_be_bytes());
        }
        hasher.finalize().as_bytes().first_chunk().copied().map(Self)
    }
}

/// The latest that is known of each member.
#[derive(Clone, Debug, Default)]
pub struct Publications {
    of: BTreeMap<NodeId, Known>,
    /// Whose was learned when.
    order: BTreeMap<u64, NodeId>,
    learned: u64,
}

#[derive(Clone, Debug)]
struct Known {
    published: Published,
    from: NodeId,
    learned: u64,
}

impl Publications {
    /// Keeps the later of two under one membership; of two under different ones the one given, which came from this member.
    /// True if that is kept. What was published under a former membership is not heard any more: see [`super::Said::hear`].
    pub fn take(&mut self, of: NodeId, published: Published, from: NodeId) -> bool {
        let known = self.of.get(&of);
        // A member whose disk and clock were put back begins again with earlier times.
        let is_later =
            |known: &Published| known.membership == published.membership && known.at >= published.at;
        if known.is_some_and(|known| is_later(&known.published)) {
            return false;
        }
        if let Some(known) = known {
            self.order.remove(&known.learned);
        }
        self.learned += 1;
        self.order.insert(self.learned, of);
        self.of.insert(of, Known { published, from, learned: self.learned });
        true
    }

    /// What this member published last, as far as known.
    pub fn get(&self, of: NodeId) -> Option<&Published> {
        self.of.get(&of).map(|known| &known.published)
    }

    /// The same, if it was published under this membership: nothing else counts.
    pub fn under(&self, membership: MembershipVersion, of: NodeId) -> Option<&Published> {
        self.get(of).filter(|published| published.membership == membership)
    }

    /// How many have been learned so far.
    pub fn learned(&self) -> u64 {
        self.learned
    }

    /// Those that were learned after so many, the latest first; not what `peer` published itself or was the one to tell.
    fn since(&self, learned: u64, peer: NodeId) -> impl Iterator<Item = (NodeId, &Published)> {
        let after = self.order.range(learned + 1..).rev();
        let known = after.filter_map(|(_, of)| self.of.get(of).map(|known| (*of, known)));
        let news = known.filter(move |(of, known)| *of != peer && known.from != peer);
        news.map(|(of, known)| (of, &known.published))
    }

    /// What one opening tells to `peer`, who was told what had been learned here up to `learned`: all that is new, or where
    /// there is more than that, the newest, which spreads so, and some of all, so that none is left out for ever: those
    /// around the member `from`. Says whether it is all.
    pub fn news(
        &self,
        (learned, peer): (u64, NodeId),
        max: usize,
        from: NodeId,
    ) -> (Vec<(NodeId, &Published)>, bool) {
        let mut news: Vec<(NodeId, &Published)> = self.since(learned, peer).take(max + 1).collect();
        if news.len() <= max {
            return (news, true);
        }
        news.truncate(max / 2);
        let told: BTreeSet<NodeId> = news.iter().map(|(of, _)| *of).collect();
        let others = self.of.range(from..).chain(self.of.range(..from));
        let others = others.filter(|(of, known)| **of != peer && known.from != peer && !told.contains(of));
        news.extend(others.map(|(of, known)| (*of, &known.published)).take(max - max / 2));
        (news, false)
    }

    /// All, ascending by member.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Published)> {
        self.of.iter().map(|(of, known)| (*of, &known.published))
    }

    /// Forgets those of nodes that are no members.
    pub fn keep_members(&mut self, membership: &Membership) {
        self.of.retain(|of, _| membership.contains(*of));
        self.order.retain(|_, of| membership.contains(*of));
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
        Evidence::gather(&said.iter().map(word).collect::<Vec<_>>())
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
        let evidence = Evidence::gather(&said);
        assert!(evidence.pairs.is_empty());
        assert_eq!(evidence.converged_ms(), Some(101));
    }
}
