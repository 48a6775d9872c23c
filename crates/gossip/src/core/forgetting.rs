//! Watermark and horizon at work: reckoned from what was published, and the store moved along with them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use merkle::RangeDigest;
use model::{Hlc, NodeId};
use rand::RngExt;
use rand::seq::IndexedRandom;
use storage::GcBounds;

use super::publishing::PublishTimer;
use super::{Action, Core, Env, Op};
use crate::clock::SKEW_MS_MAX;
use crate::liveness::LivenessState;
use crate::membership::{Membership, MembershipVersion};
use crate::rules::Rule;
use crate::session::Stability;
use crate::stability::{
    Believed, Cause, Elapsed, Own, Places, Publications, Published, SAID_MAX, STEP_MS, Said, SaidVector,
    Vector, Waits, majority, reckon, step,
};

/// Rows that the store looks at or takes off its disk in one action, about.
const ROWS_A_STEP: usize = 1_024;

/// How many members are met at once where something has left the tree, and within what time that begins.
const TOLD_OF_MARKS: usize = 4;
const MARKS_TOLD_WITHIN: Duration = Duration::from_millis(200);

/// Tombstones that left the tree at one time.
#[derive(Clone, Copy, Debug)]
struct Purge {
    watermark: Hlc,
    at: Duration,
}

/// What a node does so that deletes can be forgotten, beyond what it keeps on disk.
#[derive(Debug, Default)]
pub(super) struct Forgetting {
    /// The version of the membership as it is, and who belongs by it.
    pub(super) version: MembershipVersion,
    pub(super) members: Vec<NodeId>,
    pub(super) known: Publications,
    /// Of each peer: how many publications had been learned here when it was told all of them.
    pub(super) told: BTreeMap<NodeId, u64>,
    pub(super) timer: PublishTimer,
    /// Whether a publication is under way.
    pub(super) publishing: bool,
    /// When times that lie ahead of the clock were last made to go on.
    times_went_on: Duration,
    /// When this incarnation began.
    pub(super) begun: Duration,
    /// When a member was heard of last that had not been heard of in this incarnation.
    pub(super) last_heard: Duration,
    /// Of which members an incarnation was heard of.
    pub(super) heard: BTreeSet<NodeId>,
    /// With whom a session has completed while every member was behind.
    pub(super) met: BTreeSet<NodeId>,
    /// With whom a session has completed in this incarnation, under this membership.
    pub(super) completed: BTreeSet<NodeId>,
    /// Whether every member was behind in a session since this one was: the first of them to go on holds no more than they did.
    pub(super) nobody_knew: bool,
    /// Whether this incarnation was behind, as was every member, and went on with what they held together.
    pub(super) together: bool,
    /// Whether somebody was let in by this incarnation while its disk may have been an old one.
    pub(super) let_in: bool,
    /// An adoption whose time could not be taken yet.
    pub(super) adoption_due: bool,
    /// Something is known that was not reckoned with.
    pub(super) reckon: bool,
    elapsed: Elapsed,
    believed: Believed,
    /// When a horizon that lies ahead of the clock goes on.
    goes_on_at: Option<Duration>,
    pub(super) waits: Option<Waits>,
    /// To where the store has been moved, and the action under way.
    advanced: GcBounds,
    advancing: Option<(u64, GcBounds)>,
    /// The root before that action.
    root: Option<RangeDigest>,
    purges: VecDeque<Purge>,
    forgetting: Option<u64>,
    /// Siblings that were not taken, since they were replaced long ago.
    pub(super) blocked: u64,
    /// Siblings put into quarantine.
    pub(super) quarantined: u64,
}

impl Core {
    /// A new incarnation is an adoption.
    pub(super) fn begin_forgetting(&mut self, incarnation: Hlc, env: Env<'_>) {
        self.forgetting.version = self.version_of(&self.meta.membership);
        self.forgetting.members = self.meta.membership.members().collect();
        (self.forgetting.begun, self.forgetting.last_heard) = (env.now.mono, env.now.mono);
        self.note_known();
        let rules = self.config.rules;
        let founded_now = std::mem::take(&mut self.meta.stability.founded_now);
        let began_alone = !founded_now && self.meta.membership.len() == 1;
        let kept = &mut self.meta.stability;
        kept.begin_incarnation(incarnation);
        if began_alone {
            kept.alone.get_or_insert(incarnation);
        }
        if !rules.hold(Rule::H25) || founded_now {
            kept.be_proven();
        }
        let past = kept.watermark.max(kept.published);
        self.start_above(past, env);
        let caught_up = self.meta.caught_up;
        if !caught_up {
            self.meta.stability.behind.get_or_insert(Cause::Joined);
        }
        self.alone_is_not_behind(founded_now);
        self.forgetting.timer.request_for_adoption(env.now);
        if self.config.rules.hold(Rule::H30) {
            self.test_behind();
        }
        self.persist();
    }

    /// No time of this node lies at or under this one from now on (H11).
    pub(super) fn start_above(&self, at: Hlc, env: Env<'_>) {
        if self.config.rules.hold(Rule::H11) {
            env.time.start_above(at);
        }
    }

    /// All that time, and what was heard, make due.
    pub(super) fn forgetting_due(&mut self, env: Env<'_>) {
        if !self.may_repair() {
            return;
        }
        self.horizon_goes_on(env);
        if self.forgetting.adoption_due {
            self.adopt(env);
        }
        if self.publish_at().is_some_and(|at| at <= env.now.mono) {
            self.publish_if_useful(env);
            self.purge_late(env);
        }
        if std::mem::take(&mut self.forgetting.reckon) {
            self.reckon(env);
        }
        self.advance(env);
        self.forget(env);
    }

    pub(super) fn forgetting_wakes(&self) -> Option<Duration> {
        if !self.may_repair() {
            return None;
        }
        let idle = self.forgetting.forgetting.is_none();
        let forget =
            self.forgetting.purges.front().filter(|_| idle).map(|purge| purge.at + self.config.grace);
        // A purge that is old enough waits for the end of a session, which is an event.
        let forget = forget.filter(|_| !self.forget_waits());
        [self.publish_at(), forget, self.forgetting.goes_on_at].into_iter().flatten().min()
    }

    /// When to publish next; never where nothing is made of it. A node that forgets nothing, with a watermark from before,
    /// does so once in each of its incarnations and under each membership, and once it is proven: whoever is behind that watermark
    /// must hear of it up to where it is not any more, and the watermark rises no further than to there.
    fn publish_at(&self) -> Option<Duration> {
        let kept = &self.meta.stability;
        let is_said = || {
            let said = self.forgetting.known.under(self.forgetting.version, self.meta.node);
            said.is_some_and(|said| said.unproven == kept.unproven.is_some())
        };
        let once = || kept.watermark > Hlc::ZERO && !is_said();
        (self.config.forgets_deletes || once()).then_some(self.forgetting.timer.due())
    }

    /// The members are others than before: nothing counts that was reckoned under the former membership.
    pub(super) fn membership_adopted(&mut self, version: MembershipVersion, env: Env<'_>) {
        self.note_known();
        self.forgetting.version = version;
        self.forgetting.met.clear();
        self.forgetting.completed.clear();
        let members: Vec<NodeId> = self.meta.membership.members().collect();
        if members != self.forgetting.members {
            self.forgetting.last_heard = env.now.mono;
        }
        self.forgetting.members = members;
        self.forgetting.known.keep_members(&self.meta.membership);
        self.meta.stability.vector.keep_known(&self.meta.membership);
        // Everyone publishes again, who was put back to a backup with earlier times than were told.
        self.forgetting.told.clear();
        self.alone_is_not_behind(self.meta.stability.alone.is_none());
        if !self.config.rules.hold(Rule::H13) {
            self.forgetting.timer.request_for_adoption(env.now);
            self.forgetting.reckon = true;
            return;
        }
        self.forgetting.adoption_due = true;
        self.adopt(env);
    }

    /// Who was removed counts on as long as this node's disk may be an old one.
    pub(super) fn removals_heard(&mut self, before: &Membership) {
        let (me, kept) = (self.meta.node, &mut self.meta.stability);
        if kept.unproven.is_none() {
            return;
        }
        for removed in before.members().filter(|id| *id != me && !self.meta.membership.contains(*id)) {
            kept.removed_unproven(kept.vector.of(removed, before));
        }
    }

    /// What is held of members that have begun an incarnation since is looked at again.
    pub(super) fn incarnations_began(&mut self, before: &Membership, env: Env<'_>) {
        if !self.config.rules.hold(Rule::H26) {
            return;
        }
        let others: Vec<NodeId> = self.others().collect();
        for member in others {
            let stamp = |membership: &Membership| membership.contact(member).map(|contact| contact.stamp);
            if let (Some(was), Some(at)) = (stamp(before), stamp(&self.meta.membership))
                && was < at
            {
                self.meta.stability.incarnation_began(member, at);
                self.heard_of_incarnation(member, env.now.mono);
            }
        }
    }

    fn adopt(&mut self, env: Env<'_>) {
        if let Some(at) = env.time.tick(env.now.wall_ms) {
            self.meta.stability.adopted = at;
            self.forgetting.adoption_due = false;
            self.forgetting.timer.request_for_adoption(env.now);
            self.forgetting.reckon = true;
            self.persist();
        }
    }

    /// Liveness has changed, on which the horizon of a cluster of two rests.
    pub(super) fn reckon_anew(&mut self) {
        self.forgetting.reckon |= self.forgetting.members.len() <= 2;
    }

    fn reckon(&mut self, env: Env<'_>) {
        if !self.config.forgets_deletes {
            return;
        }
        if self.may_be_old(env.now.mono) {
            return;
        }
        if self.meta.stability.alone.is_some() {
            self.meta.stability.be_proven();
        }
        let own = &self.meta.stability.vector;
        let reckoned = reckon(&self.meta.membership, self.forgetting.version, &self.forgetting.known, own);
        if self.forgetting.waits != reckoned.waits {
            self.forgetting.waits = reckoned.waits;
            self.changed = true;
        }
        let horizon = self.reckon_horizon(env);
        let counts = self.config.rules.hold(Rule::H13);
        let watermark = if counts { reckoned.watermark } else { reckoned.unmet };
        self.take_marks(GcBounds { watermark: watermark.unwrap_or_default(), horizon }, env);
        self.forget_removed(env);
        self.publish_early(env);
    }

    /// The expiry horizon, by what is known now; lower than the one that is kept where little is.
    fn reckon_horizon(&mut self, env: Env<'_>) -> Hlc {
        let members = self.meta.membership.len();
        let other_down =
            members == 2 && self.others().all(|id| self.liveness.state(id) == LivenessState::Down);
        let rules = self.config.rules;
        if !rules.hold(Rule::H20) || (other_down && !rules.hold(Rule::H37)) {
            return step(self.meta.stability.published);
        }
        let published = self.forgetting.known.iter().map(|(_, published)| published.at);
        let agreed = majority(published, members);
        let kept = self.meta.stability.horizon;
        let believed = step(self.forgetting.believed.until(kept, env.now));
        let agreed = agreed.map(|at| if rules.hold(Rule::H47) { at.min(believed) } else { at });
        let passed = self.forgetting.elapsed.horizon(other_down, env.now.mono, kept);
        agreed.max(passed).unwrap_or_default()
    }

    /// A horizon that lies ahead of the clock, so that nobody's comes to move it, goes on by the time that passes. The others hear
    /// of it at once: by the horizon they know the time by which values expire (H48).
    fn horizon_goes_on(&mut self, env: Env<'_>) {
        let horizon = self.meta.stability.horizon;
        let time = env.time.expiry(horizon, env.now, self.config.rules);
        self.forgetting.goes_on_at = None;
        if time.ahead_ms == 0 || !self.config.forgets_deletes {
            return;
        }
        let mut stands = horizon.millis();
        if time.now_ms >= stands.saturating_add(2 * STEP_MS) {
            stands = time.now_ms / STEP_MS * STEP_MS;
            self.take_marks(GcBounds { horizon: Hlc::new(stands, 0), ..GcBounds::default() }, env);
            self.tell_of_marks(env);
        }
        let left = stands.saturating_add(2 * STEP_MS).saturating_sub(time.now_ms);
        self.forgetting.goes_on_at = Some(env.now.mono + Duration::from_millis(left));
    }

    /// Watermark and horizon rise to at least these: on disk before they are used. What the watermark says that this
    /// node should hold, it must hold.
    pub(super) fn take_marks(&mut self, marks: GcBounds, env: Env<'_>) {
        let kept = &mut self.meta.stability;
        let risen = GcBounds {
            watermark: kept.watermark.max(marks.watermark),
            horizon: kept.horizon.max(marks.horizon),
        };
        if risen == kept.marks() {
            return;
        }
        (kept.watermark, kept.horizon) = (risen.watermark, risen.horizon);
        // An earlier incarnation of this node has published a time as late as that: no new dot may lie under it.
        self.start_above(risen.watermark, env);
        self.test_behind();
        self.persist();
    }

    /// Whether the store is where watermark and horizon are: else roots cannot be compared.
    pub(super) fn has_advanced(&self) -> bool {
        self.forgetting.advanced == self.meta.stability.marks()
    }

    fn advance(&mut self, env: Env<'_>) {
        if self.has_advanced() || self.forgetting.advancing.is_some() {
            return;
        }
        let marks = self.meta.stability.marks();
        self.forgetting.root = Some(env.store.root());
        let op = self.op(Op::Advance);
        self.forgetting.advancing = Some((op, marks));
        self.out.push_back(Action::Advance { op, marks, rows: ROWS_A_STEP });
    }

    /// A step of moving the store along was taken.
    pub(super) fn store_advanced(&mut self, op: u64, done: bool, env: Env<'_>) {
        let Some((_, marks)) = self.forgetting.advancing.take_if(|(under_way, _)| *under_way == op) else {
            return;
        };
        self.ops.remove(&op);
        if done {
            let before = std::mem::replace(&mut self.forgetting.advanced, marks);
            if before.watermark != marks.watermark {
                self.forgetting.purges.push_back(Purge { watermark: marks.watermark, at: env.now.mono });
            }
            self.purge_late(env);
            if self.forgetting.root != Some(env.store.root()) {
                self.tell_of_marks(env);
            }
            self.changed = true;
        }
    }

    /// What has become a tombstone under a watermark that stands still, by expiring or by a write of a clock that is behind, no
    /// later step takes off the disk.
    fn purge_late(&mut self, env: Env<'_>) {
        let idle = self.forgetting.purges.is_empty() && self.forgetting.advancing.is_none();
        if idle && env.store.tombstone_stats().collected > 0 {
            let watermark = self.forgetting.advanced.watermark;
            self.forgetting.purges.push_back(Purge { watermark, at: env.now.mono });
        }
    }

    /// This node was filled until now, with tombstones that have left the trees, too: for them the grace begins here.
    pub(super) fn grace_begins_anew(&mut self, now: Duration) {
        self.forgetting.purges.iter_mut().for_each(|purge| purge.at = now);
    }

    /// What left the tree by these marks still stands in the trees of those that have not heard of them: they are met
    /// soon, however quiet it is. Who learns of them so passes them on.
    pub(super) fn tell_of_marks(&mut self, env: Env<'_>) {
        let live: Vec<NodeId> = self.live().to_vec();
        let told: Vec<NodeId> = live.sample(&mut self.rng, TOLD_OF_MARKS).copied().collect();
        for peer in told {
            let jitter = MARKS_TOLD_WITHIN.mul_f64(self.rng.random_range(0.0..1.0));
            self.repair.schedule(peer, env.now.mono + jitter);
        }
    }

    /// Whether a session is open in which a purged tombstone may still be needed (H9).
    fn forget_waits(&self) -> bool {
        let Some(purge) = self.forgetting.purges.front() else { return false };
        self.repair.sessions().any(|session| session.started().mono <= purge.at)
    }

    /// Takes tombstones off the disk that left the tree long enough ago.
    fn forget(&mut self, env: Env<'_>) {
        let Some(purge) = self.forgetting.purges.front().copied() else { return };
        let is_old = env.now.mono >= purge.at + self.config.grace && !self.forget_waits();
        let may = is_old || !self.config.rules.hold(Rule::H9);
        if self.forgetting.forgetting.is_some() || !may {
            return;
        }
        let op = self.op(Op::Forget);
        self.forgetting.forgetting = Some(op);
        self.out.push_back(Action::Forget { op, upto: purge.watermark, rows: ROWS_A_STEP });
    }

    /// A step of taking tombstones off the disk was taken.
    pub(super) fn store_forgot(&mut self, op: u64, done: bool) {
        if self.forgetting.forgetting.take_if(|under_way| *under_way == op).is_none() {
            return;
        }
        self.ops.remove(&op);
        if done {
            self.forgetting.purges.pop_front();
        }
        self.changed = true;
    }
}

// Summary vectors at work: this node's own is published, and what others have published is told on in openings.

/// Without a reservation for the clock nothing is published; it is tried again after this time.
const TRIED_AGAIN: Duration = Duration::from_secs(1);
/// With more members than that this node publishes at its own pace only, and reckons the watermark no more often.
const AT_ONCE_MAX: usize = 64;

impl Core {
    /// The own component rises to a new time once all that was written until then is durable.
    pub(super) fn begin_publishing(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        if self.may_be_old(now) {
            return self.publish_what_was();
        }
        self.go_on_ahead(env);
        let Some(at) = env.time.tick(env.now.wall_ms) else {
            self.forgetting.timer.postpone(now + TRIED_AGAIN);
            return;
        };
        self.forgetting.timer.published(env.now);
        if !self.config.rules.hold(Rule::H10) {
            return self.published(at, env);
        }
        // After the time was taken: a write with an earlier one is in the store, or holds up this answer.
        let seq = env.store.last_seq();
        let op = self.op(Op::Publish(at));
        self.forgetting.publishing = true;
        self.out.push_back(Action::AwaitDurable { op, seq });
    }

    /// Times that lie ahead of this machine's clock, since that was ahead before, would stand until it has come to them, and deletes
    /// would wait for that. So they go on, at half the pace: in the end the clock comes to them all the same (H48).
    fn go_on_ahead(&mut self, env: Env<'_>) {
        let since = std::mem::replace(&mut self.forgetting.times_went_on, env.now.mono);
        let last_ms = self.meta.stability.published.millis();
        if last_ms > env.now.wall_ms.saturating_add(SKEW_MS_MAX) && self.config.rules.hold(Rule::H48) {
            let passed = u64::try_from(env.now.mono.saturating_sub(since).as_millis()).unwrap_or(0);
            self.start_above(Hlc::new(last_ms.saturating_add(passed / 2), 0), env);
        }
    }

    /// A disk that may be old says what it said last: so much its data surely has. Those that join must hear where it stands,
    /// and no watermark rises by it.
    fn publish_what_was(&mut self) {
        self.forgetting.timer.postpone(self.old_until());
        let (me, membership) = (self.meta.node, self.forgetting.version);
        let vector = self.vector_at(self.meta.stability.published);
        let own = Own { membership, adopted: Hlc::ZERO, unproven: true };
        let said = Published::new(me, own, &vector, &self.forgetting.known);
        let said = Published { agreed: self.agreed(), ..said };
        self.forgetting.known.take(me, said, me);
    }

    /// What this node's vector says at its own time `at`, of which everything before is durable.
    fn vector_at(&self, at: Hlc) -> Vector {
        let kept = &self.meta.stability;
        kept.complete(self.meta.node, kept.vouched(at), &self.meta.membership)
    }

    /// What this node publishes at that time.
    fn publication_at(&self, at: Hlc) -> Published {
        let known = &self.forgetting.known;
        let said = Published::new(self.meta.node, self.own(), &self.vector_at(at), known);
        Published { at, agreed: self.agreed(), ..said }
    }

    fn own(&self) -> Own {
        let kept = &self.meta.stability;
        Own { membership: self.forgetting.version, adopted: kept.adopted, unproven: kept.unproven.is_some() }
    }

    /// Publishes before the time comes, where the watermark could rise by it: in a small cluster.
    pub(super) fn publish_early(&mut self, env: Env<'_>) {
        if self.forgetting.members.len() > AT_ONCE_MAX || self.forgetting.publishing {
            return;
        }
        let now = self.publication_at(self.meta.stability.published);
        let said = self.forgetting.known.get(self.meta.node);
        let is_news = |said: &Published| step(now.least) > step(said.least) || now.meets != said.meets;
        if said.is_none_or(is_news) {
            self.forgetting.timer.request(env.now.mono);
        }
    }

    /// All that this node held at this time is durable.
    pub(super) fn published(&mut self, at: Hlc, env: Env<'_>) {
        self.forgetting.publishing = false;
        let (me, kept) = (self.meta.node, &mut self.meta.stability);
        // Of an adoption since then nothing was said: it publishes by itself.
        if at < kept.adopted || at <= kept.published || self.forgetting.adoption_due {
            return;
        }
        kept.published = at;
        let said = self.publication_at(at);
        self.forgetting.known.take(me, said, me);
        self.forgetting.reckon = true;
        self.persist();
        // Sessions become rare when a node goes idle. Those that carry its last publications need not wait for that interval.
        if self.forgetting.members.len() <= AT_ONCE_MAX && self.forgetting.timer.is_settling() {
            self.tell_of_marks(env);
        }
    }

    fn places(&self) -> Places<'_> {
        Places { members: &self.forgetting.members, version: self.forgetting.version }
    }

    /// What an opening says, for this peer. The vector is as of now: what it says is durable here.
    pub(super) fn said_to(&mut self, peer: NodeId) -> Stability {
        let own = self.forgetting.known.under(self.forgetting.version, self.meta.node);
        let published = own.map_or(Hlc::ZERO, |own| own.at);
        let vector = own.map(|_| SaidVector::of(self.places(), published, &self.vector_at(published)));
        let told = self.forgetting.told.get(&peer).copied().unwrap_or_default();
        let around = NodeId(self.rng.random());
        let (news, is_all) = self.forgetting.known.news((told, peer), SAID_MAX, around);
        let form = |(of, known)| Said::of(self.places(), published, of, known);
        let said = news.into_iter().filter_map(form).collect();
        if is_all {
            self.forgetting.told.insert(peer, self.forgetting.known.learned());
        }
        let GcBounds { watermark, horizon } = self.meta.stability.marks();
        let unproven = self.meta.stability.unproven.is_some();
        Stability { watermark, horizon, all_behind: self.all_behind(), unproven, published, vector, said }
    }

    /// What a peer of the same membership says in its opening. Gives its vector, if it says one.
    pub(super) fn heard_said(&mut self, peer: NodeId, stability: &Stability, env: Env<'_>) -> Option<Vector> {
        let base = stability.published;
        let soon = self.forgetting.members.len() <= AT_ONCE_MAX;
        for said in &stability.said {
            let Some((of, published)) = said.hear(self.places(), base) else { continue };
            if of == self.meta.node {
                continue;
            }
            let known = self.forgetting.known.under(self.forgetting.version, of);
            let began = known.is_some_and(|known| known.adopted != published.adopted);
            if self.forgetting.known.take(of, published.clone(), peer) {
                self.word_came(of, &published, began, env.now.wall_ms);
                // In a large cluster what is heard is reckoned with when this node publishes.
                self.forgetting.reckon |= soon;
            }
        }
        let vector = stability.vector.as_ref().and_then(|said| said.hear(self.places(), base));
        // While its disk may be an old one the own component lies below the time of what it published.
        vector.filter(|vector| vector.get(peer) == base || stability.unproven)
    }

    /// What was said to this peer may have been lost, or it may have forgotten it.
    pub(super) fn forget_told(&mut self, peer: NodeId) {
        self.forgetting.told.remove(&peer);
    }
}
