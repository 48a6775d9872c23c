//! Evicting a member that is down, by promises that cannot cross.
//!
//! Two members that cannot see each other must never evict each other: the merged membership would hold
//! neither, and acknowledged writes with them (H15). So a member that wants to remove another (also to let
//! a wiped node come back under its name, H34) first collects promises, each on the promiser's disk before
//! it is answered. An eviction needs promises
//!
//! * from more than half of the **whole** membership, the member that is down counted in (its own promise is
//!   never given, the evictor's own counts);
//! * and from more than half of those members whose add every member knows, if there are any, so that a
//!   cut-off member cannot outvote the others with members that it added itself (H33). Known is what lies at
//!   or under the watermark, and what the evictor shared with each other member when it was last proven
//!   identical to it. Before there is either, this rule asks for nothing, and H33 is not prevented.
//!
//! A member refuses its promise
//!
//! 1. unless it sees the same membership, the evictor in it, and the target down;
//! 2. when it has promised anyone to remove the evictor;
//! 3. when it has promised the *target* to remove somebody, unless the ask's stamp is later than that
//!    promise's.
//!
//! Why this suffices, for evictions under one membership: any two have a promiser in common, since both have
//! more than half. If A evicts B and B evicts C, that promiser gave A its promise last (by rule 2 it would
//! have refused B otherwise), so by rule 3 A's stamp is later than B's. Around a circle of evictions the
//! stamps would fall for ever; so there is no circle, of two (already by rule 2) or of more, and the
//! members that are left are never none. A test tries all orders.
//!
//! What follows from "more than half of the whole membership": **a cluster of two cannot replace a member that
//! is down**, since one of two is not more than half, and no rule could tell a dead member from one that
//! serves its own clients across a cut. Removing it takes an operator's force, spelled out, which is not
//! in this module but in `core/eviction`.

use std::collections::{BTreeMap, BTreeSet};

use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::membership::{Membership, MembershipVersion};

/// What an evictor asks every other member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ask {
    /// The member that wants to remove.
    pub evictor: NodeId,
    /// The member to be removed.
    pub target: NodeId,
    /// When this eviction began, by the evictor's clock; later for each new attempt.
    pub stamp: Hlc,
    /// The membership whose members are counted.
    pub membership: MembershipVersion,
}

/// The answer to an [`Ask`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// What was asked.
    pub ask: Ask,
    /// Whether it is promised.
    pub verdict: Verdict,
}

/// Whether a promise is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// It is, and is on the promiser's disk.
    Promised,
    /// It is not. Nothing was changed by the ask.
    Refused(Refusal),
}

/// Why a promise is refused. The refuser's state is unchanged.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Memberships are to be merged first, then asked again.
    #[error("it sees another roster")]
    MembershipDiffers,
    /// Evictor or target do not belong, or are one and the same.
    #[error("evictor and target are not two members")]
    NotTwoMembers,
    /// Nobody promises its own removal, and nobody removes what answers.
    #[error("the member to be removed is not down as it sees it")]
    TargetAnswers,
    /// It helps to remove the evictor.
    #[error("it has promised to remove the evictor")]
    EvictorLeaves,
    /// It helps the target to remove somebody; an attempt with a later stamp than this may succeed.
    #[error("it has promised the target's own eviction, at {than}, and needs a later stamp")]
    Earlier {
        /// The stamp to be above.
        than: Hlc,
    },
}

/// The promises a member has given and not been released from. Part of what it keeps on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promises {
    /// Target, evictor, and the greatest stamp promised.
    given: BTreeMap<NodeId, BTreeMap<NodeId, Hlc>>,
}

impl Promises {
    /// What member `me` answers, and its promises as they must be **on disk before the answer leaves**
    /// (none when they do not change). `target_down` is whether `me` sees the target as down.
    pub fn answer(
        &self,
        me: NodeId,
        membership: &Membership,
        ask: &Ask,
        target_down: bool,
    ) -> (Answer, Option<Self>) {
        match self.consider(me, membership, ask, target_down) {
            Err(refusal) => (Answer { ask: *ask, verdict: Verdict::Refused(refusal) }, None),
            Ok(promises) => {
                (Answer { ask: *ask, verdict: Verdict::Promised }, (promises != *self).then_some(promises))
            }
        }
    }

    /// The promises with one for `ask` among them.
    fn consider(
        &self,
        me: NodeId,
        membership: &Membership,
        ask: &Ask,
        target_down: bool,
    ) -> Result<Self, Refusal> {
        if !membership.contains(ask.evictor) || !membership.contains(ask.target) || ask.evictor == ask.target
        {
            return Err(Refusal::NotTwoMembers);
        }
        if membership.version() != ask.membership {
            return Err(Refusal::MembershipDiffers);
        }
        if !target_down || ask.target == me {
            return Err(Refusal::TargetAnswers);
        }
        if self.has_promised_to_remove(ask.evictor) {
            return Err(Refusal::EvictorLeaves);
        }
        if let Some(than) = self.latest_for(ask.target).filter(|than| ask.stamp <= *than) {
            return Err(Refusal::Earlier { than });
        }
        let mut promises = self.clone();
        let stamp = promises.given.entry(ask.target).or_default().entry(ask.evictor).or_default();
        *stamp = ask.stamp.max(*stamp);
        Ok(promises)
    }

    /// Whether anyone was promised that this member goes.
    pub fn has_promised_to_remove(&self, member: NodeId) -> bool {
        self.given.contains_key(&member)
    }

    /// The latest stamp of what this evictor was promised.
    pub(crate) fn latest_for(&self, evictor: NodeId) -> Option<Hlc> {
        self.given.values().filter_map(|evictors| evictors.get(&evictor)).max().copied()
    }

    /// Drops the promises that a removal has settled: those about a target, or to an evictor, that is no
    /// member any more. True when some were dropped; forgetting to write that to disk is harmless.
    pub fn release(&mut self, membership: &Membership) -> bool {
        let before = self.len();
        self.given.retain(|target, evictors| {
            evictors.retain(|evictor, _| membership.contains(*evictor));
            membership.contains(*target) && !evictors.is_empty()
        });
        self.len() != before
    }

    /// Drops what an evictor has promised itself, but for the targets whose eviction it is still about. It counts on no attempt
    /// that it has given up, and asks for the next one again; meanwhile it must not refuse a target that came back. True when
    /// some were dropped; forgetting to write that to disk is harmless.
    pub fn give_up(&mut self, evictor: NodeId, about: impl Fn(NodeId) -> bool) -> bool {
        let before = self.len();
        self.given.retain(|target, evictors| {
            if !about(*target) {
                evictors.remove(&evictor);
            }
            !evictors.is_empty()
        });
        self.len() != before
    }

    /// All promises: target, evictor, stamp.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, NodeId, Hlc)> {
        self.given.iter().flat_map(|(target, evictors)| {
            evictors.iter().map(|(evictor, stamp)| (*target, *evictor, *stamp))
        })
    }

    /// How many promises there are.
    pub fn len(&self) -> usize {
        self.given.values().map(BTreeMap::len).sum()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.given.is_empty()
    }
}

/// How far an eviction has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tally {
    /// Members that promised, the evictor among them.
    pub promised: usize,
    /// Promises needed of the whole membership.
    pub needed: usize,
    /// Promises of members whose add every member knows.
    pub elders_promised: usize,
    /// Promises needed of those; 0 when there are none.
    pub elders_needed: usize,
}

impl Tally {
    /// Whether the eviction may be carried out.
    pub fn enough(self) -> bool {
        self.promised >= self.needed && self.elders_promised >= self.elders_needed
    }

    /// Promises given and needed: of those members whose add everybody knows, where it is for want of them.
    pub fn deciding(self) -> (usize, usize) {
        if self.promised >= self.needed && !self.enough() {
            return (self.elders_promised, self.elders_needed);
        }
        (self.promised, self.needed)
    }
}

/// An evictor's side: collects the answers to one ask. In memory only; a new attempt asks again.
#[derive(Clone, Debug)]
pub struct Eviction {
    ask: Ask,
    members: BTreeSet<NodeId>,
    elders: BTreeSet<NodeId>,
    promised: BTreeSet<NodeId>,
    refused: BTreeMap<NodeId, Refusal>,
}

impl Eviction {
    /// Begins: the evictor `me` gives its own promise first. The returned promises must be **on disk
    /// before the ask leaves**. `stamp` is from the evictor's clock, above [`Eviction::stamp_above`] of an
    /// attempt before; `watermark` splits off the elders.
    ///
    /// # Errors
    /// The evictor's own [`Refusal`]; nothing has begun.
    pub fn begin(
        me: NodeId,
        target: NodeId,
        stamp: Hlc,
        membership: &Membership,
        watermark: Hlc,
        own: &Promises,
        target_down: bool,
    ) -> Result<(Self, Promises), Refusal> {
        let ask = Ask { evictor: me, target, stamp, membership: membership.version() };
        let promises = own.consider(me, membership, &ask, target_down)?;
        let members = membership.members().collect();
        let elders = BTreeSet::new();
        let mut eviction = Self { ask, members, elders, promised: [me].into(), refused: BTreeMap::new() };
        eviction.watermark_rose(membership, watermark);
        Ok((eviction, promises))
    }

    /// Whose additions lie at or under this watermark counts among the elders. To be said whenever the watermark rises: by
    /// another one the promises that were enough may be those of one side of a cut alone.
    pub fn watermark_rose(&mut self, membership: &Membership, watermark: Hlc) {
        let is_elder = |id: &NodeId| membership.added(*id).is_some_and(|add| add.at <= watermark);
        self.elders.extend(self.members.iter().copied().filter(is_elder));
    }

    /// These count among the elders, too: every member was known to know their additions.
    pub fn are_known(&mut self, known: &[NodeId]) {
        self.elders.extend(known.iter().copied().filter(|id| self.members.contains(id)));
    }

    /// What to ask every member of [`Eviction::to_ask`].
    pub fn ask(&self) -> &Ask {
        &self.ask
    }

    /// Who has not promised yet and may: ask these, again after a while too. Asking twice is harmless.
    pub fn to_ask(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|id| *id != self.ask.target && !self.promised.contains(id))
    }

    /// Takes in an answer; `from` is who sent it, by its connection and not by what it says. Answers to
    /// other asks, and of nobody who counts, change nothing.
    pub fn heard(&mut self, from: NodeId, answer: &Answer) {
        if answer.ask != self.ask || from == self.ask.target || !self.members.contains(&from) {
            return;
        }
        match answer.verdict {
            Verdict::Promised => {
                self.refused.remove(&from);
                self.promised.insert(from);
            }
            Verdict::Refused(refusal) if !self.promised.contains(&from) => {
                self.refused.insert(from, refusal);
            }
            Verdict::Refused(_) => {}
        }
    }

    /// How far it has come.
    pub fn tally(&self) -> Tally {
        self.tally_of(|id| self.promised.contains(&id))
    }

    /// How far it would come if all of these promised it.
    pub fn tally_if(&self, promise: impl Fn(NodeId) -> bool) -> Tally {
        self.tally_of(|id| id != self.ask.target && promise(id))
    }

    fn tally_of(&self, promised: impl Fn(NodeId) -> bool) -> Tally {
        let elders_needed = if self.elders.is_empty() { 0 } else { majority(self.elders.len()) };
        Tally {
            promised: self.members.iter().filter(|id| promised(**id)).count(),
            needed: majority(self.members.len()),
            elders_promised: self.elders.iter().filter(|id| promised(**id)).count(),
            elders_needed,
        }
    }

    /// Whether the target may now be removed: enough promises, and the membership is still the one they were
    /// counted under. A membership that changed meanwhile takes a new attempt.
    pub fn may_remove(&self, membership: &Membership) -> bool {
        membership.version() == self.ask.membership && self.tally().enough()
    }

    /// Who refused, and why.
    pub fn refusals(&self) -> &BTreeMap<NodeId, Refusal> {
        &self.refused
    }

    /// What the stamp of a new attempt must be above: this one's, and those that refusals named.
    pub fn stamp_above(&self) -> Hlc {
        let named = self.refused.values().filter_map(|refusal| match refusal {
            Refusal::Earlier { than } => Some(*than),
            _ => None,
        });
        named.fold(self.ask.stamp, Hlc::max)
    }
}

/// More than half of `n`.
fn majority(n: usize) -> usize {
    n / 2 + 1
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::membership::{Add, Contact, Removal};

    fn membership(members: u64) -> Membership {
        let here = || "a:1".to_owned();
        let contact = Contact { stamp: Hlc::new(1, 0), gossip: here(), http: here() };
        let mut membership = Membership::found(NodeId(0), "n0", contact).unwrap();
        for id in 1..members {
            let add = Add { at: Hlc::new(1 + id, 0), introducer: NodeId(0), name: format!("n{id}") };
            membership.add(NodeId(id), add).unwrap();
        }
        membership
    }

    fn ask(membership: &Membership, evictor: u64, target: u64, stamp: u64) -> Ask {
        Ask {
            evictor: NodeId(evictor),
            target: NodeId(target),
            stamp: Hlc::new(stamp, 0),
            membership: membership.version(),
        }
    }

    fn begin(membership: &Membership, evictor: u64, target: u64, watermark: Hlc) -> Eviction {
        let stamp = Hlc::new(50, 0);
        let own = Promises::default();
        Eviction::begin(NodeId(evictor), NodeId(target), stamp, membership, watermark, &own, true).unwrap().0
    }

    fn verdict(promises: &mut Promises, me: u64, membership: &Membership, ask: &Ask) -> Verdict {
        let (answer, durable) = promises.answer(NodeId(me), membership, ask, true);
        if let Some(durable) = durable {
            *promises = durable;
        }
        answer.verdict
    }

    fn refused(refusal: Refusal) -> Verdict {
        Verdict::Refused(refusal)
    }

    #[test]
    fn three_members_replace_one_by_two_promises() {
        let membership = membership(3);
        let (mut a, mut b) = (Promises::default(), Promises::default());
        let stamp = Hlc::new(9, 0);
        let (mut eviction, own) =
            Eviction::begin(NodeId(0), NodeId(2), stamp, &membership, Hlc::ZERO, &a, true).unwrap();
        a = own;
        assert!(a.has_promised_to_remove(NodeId(2)));
        assert_eq!(eviction.to_ask().collect::<Vec<_>>(), [NodeId(1)]);
        assert!(!eviction.may_remove(&membership));
        let (answer, durable) = b.answer(NodeId(1), &membership, eviction.ask(), true);
        b = durable.unwrap();
        eviction.heard(NodeId(1), &answer);
        let tally = Tally { promised: 2, needed: 2, elders_promised: 0, elders_needed: 0 };
        assert_eq!(eviction.tally(), tally);
        assert!(eviction.may_remove(&membership));
        let (again, nothing_new) = b.answer(NodeId(1), &membership, eviction.ask(), true);
        assert_eq!((again.verdict, nothing_new), (Verdict::Promised, None));

        let mut after = membership.clone();
        after.remove(NodeId(2), Removal { at: stamp, by: NodeId(0) }).unwrap();
        assert!(!eviction.may_remove(&after));
        assert!(a.release(&after) && a.is_empty());
        assert!(b.release(&after) && b.is_empty());
    }

    #[test]
    fn a_cluster_of_two_cannot_evict() {
        let eviction = begin(&membership(2), 0, 1, Hlc::ZERO);
        assert_eq!(eviction.to_ask().count(), 0);
        assert!(!eviction.tally().enough());
    }

    #[test]
    fn each_refusal_has_its_reason_and_changes_nothing() {
        let membership = membership(4);
        let mut other = membership.clone();
        other.remove(NodeId(3), Removal { at: Hlc::new(7, 0), by: NodeId(0) }).unwrap();
        let fresh = Promises::default();
        let refusal = |promises: &Promises, membership: &Membership, ask: &Ask, down| {
            let (answer, durable) = promises.answer(NodeId(1), membership, ask, down);
            assert_eq!(durable, None);
            answer.verdict
        };
        let good = ask(&membership, 0, 2, 10);
        assert_eq!(refusal(&fresh, &other, &good, true), refused(Refusal::MembershipDiffers));
        assert_eq!(refusal(&fresh, &membership, &good, false), refused(Refusal::TargetAnswers));
        assert_eq!(
            refusal(&fresh, &membership, &ask(&membership, 0, 1, 10), true),
            refused(Refusal::TargetAnswers)
        );
        assert_eq!(
            refusal(&fresh, &membership, &ask(&membership, 0, 0, 10), true),
            refused(Refusal::NotTwoMembers)
        );
        assert_eq!(
            refusal(&fresh, &membership, &ask(&membership, 0, 9, 10), true),
            refused(Refusal::NotTwoMembers)
        );
        assert_eq!(refusal(&fresh, &other, &ask(&other, 3, 2, 10), true), refused(Refusal::NotTwoMembers));
        let mut promised = Promises::default();
        assert_eq!(verdict(&mut promised, 1, &membership, &good), Verdict::Promised);
        assert_eq!(
            refusal(&promised, &membership, &ask(&membership, 2, 3, 99), true),
            refused(Refusal::EvictorLeaves)
        );
        let than = good.stamp;
        assert_eq!(
            refusal(&promised, &membership, &ask(&membership, 3, 0, 10), true),
            refused(Refusal::Earlier { than })
        );
        assert_eq!(verdict(&mut promised, 1, &membership, &ask(&membership, 3, 0, 11)), Verdict::Promised);
        assert_eq!(promised.iter().count(), promised.len());
    }

    #[test]
    fn an_evictor_that_dies_for_good_does_not_stand_in_the_way() {
        // 0 collected promises to remove 4 and died. The others remove 0 with a later stamp, then 4.
        let membership = membership(5);
        let mut disks: BTreeMap<u64, Promises> = (1..4).map(|me| (me, Promises::default())).collect();
        for (me, disk) in &mut disks {
            assert_eq!(verdict(disk, *me, &membership, &ask(&membership, 0, 4, 10)), Verdict::Promised);
        }
        let early =
            Eviction::begin(NodeId(1), NodeId(0), Hlc::new(10, 0), &membership, Hlc::ZERO, &disks[&1], true);
        assert!(matches!(early, Err(Refusal::Earlier { .. })));
        let mut eviction = begin(&membership, 1, 0, Hlc::ZERO);
        for me in [2, 3] {
            let (answer, _) = disks[&me].answer(NodeId(me), &membership, eviction.ask(), true);
            eviction.heard(NodeId(me), &answer);
        }
        assert!(eviction.may_remove(&membership));
    }

    #[test]
    fn an_attempt_that_was_given_up_does_not_stand_in_the_targets_way() {
        let membership = membership(3);
        let (mut own, other) = (Promises::default(), Promises::default());
        assert_eq!(verdict(&mut own, 1, &membership, &ask(&membership, 1, 2, 10)), Verdict::Promised);
        assert_eq!(
            verdict(&mut own, 1, &membership, &ask(&membership, 2, 0, 11)),
            refused(Refusal::EvictorLeaves)
        );
        assert!(!own.give_up(NodeId(1), |target| target == NodeId(2)), "it is still about that one");
        assert!(own.give_up(NodeId(1), |_| false) && own == other);
        assert_eq!(verdict(&mut own, 1, &membership, &ask(&membership, 2, 0, 11)), Verdict::Promised);
        assert!(!own.give_up(NodeId(1), |_| false), "what another was promised stays");
    }

    #[test]
    fn a_new_attempt_goes_above_what_refusals_named() {
        let membership = membership(3);
        let mut eviction = begin(&membership, 0, 2, Hlc::ZERO);
        let than = Hlc::new(70, 3);
        let answer = Answer { ask: *eviction.ask(), verdict: refused(Refusal::Earlier { than }) };
        eviction.heard(NodeId(1), &answer);
        assert_eq!(eviction.stamp_above(), than);
        assert_eq!(eviction.refusals().len(), 1);
    }

    #[test]
    fn answers_of_others_or_to_others_do_not_count() {
        let membership = membership(5);
        let mut eviction = begin(&membership, 0, 4, Hlc::ZERO);
        let good = Answer { ask: *eviction.ask(), verdict: Verdict::Promised };
        let stale = Answer { ask: Ask { stamp: Hlc::new(1, 0), ..good.ask }, ..good };
        eviction.heard(NodeId(4), &good);
        eviction.heard(NodeId(77), &good);
        eviction.heard(NodeId(1), &stale);
        for _ in 0..3 {
            eviction.heard(NodeId(2), &good);
        }
        assert_eq!(eviction.tally().promised, 2);
    }

    #[test]
    fn members_added_above_the_watermark_cannot_outvote_the_elders() {
        // H33: 0 was cut off from 1 and 2 and added 3 and 4; adds of 0, 1, 2 lie at 1, 2, 3.
        let membership = membership(5);
        let mut eviction = begin(&membership, 0, 1, Hlc::new(3, 0));
        for id in [3, 4] {
            eviction.heard(NodeId(id), &Answer { ask: *eviction.ask(), verdict: Verdict::Promised });
        }
        let tally = Tally { promised: 3, needed: 3, elders_promised: 1, elders_needed: 2 };
        assert_eq!(eviction.tally(), tally);
        assert!(!eviction.may_remove(&membership));
        eviction.heard(NodeId(2), &Answer { ask: *eviction.ask(), verdict: Verdict::Promised });
        assert!(eviction.may_remove(&membership));
        // The same where the watermark was learned of after they had been asked.
        let mut eviction = begin(&membership, 0, 1, Hlc::ZERO);
        for id in [3, 4] {
            eviction.heard(NodeId(id), &Answer { ask: *eviction.ask(), verdict: Verdict::Promised });
        }
        assert!(eviction.may_remove(&membership));
        eviction.watermark_rose(&membership, Hlc::new(3, 0));
        assert_eq!(eviction.tally(), tally);
        assert!(!eviction.may_remove(&membership));
    }

    /// The second disk that is lost soon after the first: 0 is new, 1 is lost, and the watermark waits for it.
    #[test]
    fn a_newcomer_that_everybody_knows_counts_although_the_watermark_waits() {
        let membership = membership(3);
        let mut eviction = begin(&membership, 2, 1, Hlc::ZERO);
        eviction.are_known(&[NodeId(1), NodeId(2)]);
        eviction.heard(NodeId(0), &Answer { ask: *eviction.ask(), verdict: Verdict::Promised });
        assert_eq!((eviction.tally().deciding(), eviction.may_remove(&membership)), ((1, 2), false));
        eviction.are_known(&[NodeId(0), NodeId(1), NodeId(2), NodeId(77)]);
        assert_eq!((eviction.tally().deciding(), eviction.may_remove(&membership)), ((2, 2), true));
    }

    /// Every ordered selection of `items`, the empty one too.
    fn orders(items: &[usize]) -> Vec<Vec<usize>> {
        let mut all = vec![vec![]];
        for item in items {
            let rest: Vec<usize> = items.iter().copied().filter(|other| other != item).collect();
            all.extend(orders(&rest).into_iter().map(|mut order| {
                order.insert(0, *item);
                order
            }));
        }
        all
    }

    /// For every way in which the members can receive (or never receive) the asks: which evictions succeed.
    /// An evictor's own promise is made in its own order too; without it nobody was asked.
    fn outcomes(members: u64, asks: &[(u64, u64, u64)], check: impl Fn(&[bool])) {
        let membership = membership(members);
        let asks: Vec<Ask> = asks.iter().map(|(e, t, s)| ask(&membership, *e, *t, *s)).collect();
        let orders = orders(&(0..asks.len()).collect::<Vec<_>>());
        // What each member promises depends on its own order alone.
        let promised: Vec<Vec<u32>> = (0..members)
            .map(|me| {
                let mut masks: Vec<u32> =
                    orders.iter().map(|order| promises_of(me, &membership, &asks, order)).collect();
                masks.sort_unstable();
                masks.dedup();
                masks
            })
            .collect();
        let mut choice = vec![0; promised.len()];
        loop {
            let masks: Vec<u32> = choice.iter().zip(&promised).map(|(i, masks)| masks[*i]).collect();
            let won = |(i, ask): (usize, &Ask)| {
                let of = |id: usize| masks[id] >> i & 1 == 1;
                let count = (0..masks.len()).filter(|id| of(*id)).count();
                of(ask.evictor.0 as usize) && count >= majority(masks.len())
            };
            check(&asks.iter().enumerate().map(won).collect::<Vec<_>>());
            let Some(next) = (0..choice.len()).find(|i| choice[*i] + 1 < promised[*i].len()) else { return };
            choice[next] += 1;
            choice[..next].fill(0);
        }
    }

    fn promises_of(me: u64, membership: &Membership, asks: &[Ask], order: &[usize]) -> u32 {
        let mut promises = Promises::default();
        let given =
            order.iter().filter(|i| verdict(&mut promises, me, membership, &asks[**i]) == Verdict::Promised);
        given.fold(0, |mask, i| mask | 1 << i)
    }

    #[test]
    fn two_members_never_evict_each_other_in_any_order() {
        for members in 2..=6 {
            for (first, second) in [(10, 20), (20, 10), (10, 10)] {
                outcomes(members, &[(0, 1, first), (1, 0, second)], |won| assert!(!(won[0] && won[1])));
            }
        }
    }

    #[test]
    fn two_members_never_evict_each_other_with_attempts_repeated() {
        let asks = [(0, 1, 10), (1, 0, 11), (0, 1, 12), (1, 0, 13)];
        for members in 2..=5 {
            outcomes(members, &asks, |won| assert!(!((won[0] || won[2]) && (won[1] || won[3]))));
        }
    }

    #[test]
    fn no_circle_of_three_evicts_itself_in_any_order() {
        for members in 3..=5 {
            for stamps in [[10, 20, 30], [30, 20, 10], [20, 10, 30], [10, 10, 10]] {
                let [a, b, c] = stamps;
                outcomes(members, &[(0, 1, a), (1, 2, b), (2, 0, c)], |won| assert!(won.contains(&false)));
            }
        }
    }

    /// A member of the long runs below: its disk, and the eviction it is collecting promises for.
    #[derive(Clone)]
    struct Member {
        membership: Membership,
        promises: Promises,
        eviction: Option<Eviction>,
    }

    proptest! {
        /// Long runs: evictions one after another, memberships that merge pair by pair in any order, crashes that
        /// forget all but the disk, asks and answers that are repeated. Nobody is ever evicted by a member
        /// that it evicted, and somebody is left.
        #[test]
        fn evictions_never_cross_over_long_runs(
            count in 2..=6_usize,
            steps in prop::collection::vec((0..5_u8, 0..6_usize, 0..6_usize), 1..400),
        ) {
            let start = membership(count as u64);
            let fresh = Member { membership: start, promises: Promises::default(), eviction: None };
            let mut members = vec![fresh; count];
            let mut evicted: BTreeSet<(usize, usize)> = BTreeSet::new();
            for (now, (kind, a, b)) in steps.into_iter().enumerate() {
                let (a, b) = (a % count, b % count);
                match kind {
                    0 => begin_one(&mut members[a], a, b, now),
                    1 | 2 => ask_one(&mut members, a, b),
                    3 => carry_out(&mut members[a], a, now, &mut evicted),
                    _ if now % 7 == 0 => {
                        members[a].eviction = None;
                        members[a].promises.give_up(NodeId(a as u64), |_| false);
                    }
                    _ => {
                        let other = members[b].membership.clone();
                        members[a].membership.merge(&other).unwrap();
                        let membership = members[a].membership.clone();
                        members[a].promises.release(&membership);
                    }
                }
                prop_assert!(evicted.iter().all(|(a, b)| !evicted.contains(&(*b, *a))), "{evicted:?}");
            }
            let mut all = Membership::default();
            for member in &members {
                all.merge(&member.membership).unwrap();
            }
            prop_assert!(!all.is_empty(), "{evicted:?}");
        }
    }

    fn begin_one(member: &mut Member, me: usize, target: usize, now: usize) {
        let above = member.eviction.as_ref().map_or(Hlc::ZERO, Eviction::stamp_above);
        let stamp = Hlc::new(now as u64, 0).max(above.next().unwrap());
        let (me, target) = (NodeId(me as u64), NodeId(target as u64));
        let begun = Eviction::begin(me, target, stamp, &member.membership, Hlc::ZERO, &member.promises, true);
        if let Ok((eviction, promises)) = begun {
            member.promises = promises;
            member.eviction = Some(eviction);
        }
    }

    fn ask_one(members: &mut [Member], evictor: usize, of: usize) {
        let Some(mut eviction) = members[evictor].eviction.clone() else { return };
        let asked = &mut members[of];
        let (answer, durable) =
            asked.promises.answer(NodeId(of as u64), &asked.membership, eviction.ask(), true);
        if let Some(durable) = durable {
            asked.promises = durable;
        }
        eviction.heard(NodeId(of as u64), &answer);
        members[evictor].eviction = Some(eviction);
    }

    fn carry_out(member: &mut Member, me: usize, now: usize, evicted: &mut BTreeSet<(usize, usize)>) {
        let Some(eviction) =
            member.eviction.clone().filter(|eviction| eviction.may_remove(&member.membership))
        else {
            return;
        };
        let target = eviction.ask().target;
        let removal = Removal { at: Hlc::new(now as u64, 0), by: NodeId(me as u64) };
        member.membership.remove(target, removal).unwrap();
        member.promises.release(&member.membership);
        member.eviction = None;
        evicted.insert((me, target.0 as usize));
    }
}
