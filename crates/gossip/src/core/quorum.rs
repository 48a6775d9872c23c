//! What clients want of several members: that so many store a write durably, or say what they hold of a key, or that
//! somebody brings what a client has seen elsewhere.
//!
//! A write is sent to some members more than must have it, a read asks as many as must answer: what each costs adds to what the
//! client waits for. Soon after, all that have not answered are asked. What a member holds that is news
//! here is judged and merged like a rumor before the client is answered; a member that held less is sent what it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use merkle::TokenPrefix;
use model::{ClientContext, Context, Entry, Hlc, HowMany, Key, NodeId, Sibling, SpanRef};
use rand::seq::IndexedRandom;
use storage::Store;

use super::event::{Answered, ReadWanted, StoreWanted};
use super::rumors::ENTRY_BYTES_MAX;
use super::{Action, Core, Env, Op, ReplyId};
use crate::quorum::{Ask, KeyAnswer, KeyAsk, Unmet, held_digest};
use crate::ranges::{Held, RangeAsk, RangeWanted, TOLD_ENTRIES_MAX, names_max, read};
use crate::rules::Rule;
use crate::wire::Frame;

/// All that have not answered are asked after this time, then after twice as long each time.
const ASKED_AGAIN: Duration = Duration::from_millis(100);
/// The same for a read, which is cheap to ask for.
const READ_AGAIN: Duration = Duration::from_millis(25);
/// The longest time until then.
const ASKED_AGAIN_MAX: Duration = Duration::from_secs(1);
/// A write is sent to so many more members at first than must have it.
const SPARE: usize = 2;

impl Core {
    /// Whether this node may speak for what it holds, and take what others do (H27).
    fn may_answer(&self) -> bool {
        self.may_repair() && self.meta.caught_up
    }

    /// Whether this node holds all that it has ever said it does, as far as it knows. One that has lost records serves again before
    /// all that was in them is back: what it lacks others must say.
    pub(super) fn vouches(&self) -> bool {
        self.may_answer() && !self.meta.stability.lost
    }

    /// A write that is durable here is to be stored by others, too. They are told of it by that.
    pub(super) fn store_wanted(&mut self, wanted: StoreWanted, env: Env<'_>) {
        let StoreWanted { reply, key, entry, members, within, trace } = wanted;
        let wants = Wants::Kept(entry);
        let (number, told) = self.begin_asking((reply, key.clone(), trace), wants, members, within, env);
        self.rumors.enqueue(env.now.mono, key, told);
        self.settle(number, env);
    }

    /// A client wants to read what several members hold.
    pub(super) fn read_wanted(&mut self, wanted: ReadWanted, env: Env<'_>) {
        let ReadWanted { reply, key, seen, members, within, trace } = wanted;
        let (number, _) = self.begin_asking((reply, key, trace), Wants::Shown(seen), members, within, env);
        self.settle(number, env);
    }

    /// The number of the request, and who was asked. 0: it was refused.
    fn begin_asking(
        &mut self,
        (reply, key, trace): (ReplyId, Key, Option<SpanRef>),
        wants: Wants,
        members: HowMany,
        within: Duration,
        env: Env<'_>,
    ) -> (u64, Vec<NodeId>) {
        if !self.may_answer() || self.quorums.running.len() >= REQUESTS_MAX {
            self.refuse_request(reply, &wants, Unmet::NotAsked);
            return (0, Vec::new());
        }
        let now = env.now.mono;
        let pause = if let Wants::Kept(_) = wants { ASKED_AGAIN } else { READ_AGAIN };
        let counted: BTreeSet<NodeId> = self.others().collect();
        // Who has lost records has to hear from as many others instead.
        let with_own =
            matches!(wants, Wants::Kept(_)) || members.of(counted.len() + 1) == 1 || self.vouches();
        self.quorums.last += 1;
        let number = self.quorums.last;
        let running = Running {
            reply,
            key,
            trace,
            wants,
            counted,
            members,
            with_own,
            answered: BTreeMap::new(),
            asked: 0,
            due: now,
            ask_again: now,
            pause,
            give_up: now + within,
        };
        self.quorums.running.insert(number, running);
        (number, self.ask_others(number, env))
    }

    /// Asks members that have not answered: at first some, then all.
    fn ask_others(&mut self, number: u64, env: Env<'_>) -> Vec<NodeId> {
        let live = self.live();
        let others = self.tally(number).map_or(0, |tally| tally.others);
        let Some(running) = self.quorums.running.get_mut(&number) else { return Vec::new() };
        let mut to: Vec<NodeId> = live.iter().copied().filter(|id| running.lacks(*id)).collect();
        let some = match running.wants {
            Wants::Kept(_) => others + SPARE,
            Wants::Shown(None) => others,
            // Any of them may be the one that has it.
            Wants::Shown(Some(_)) => usize::MAX,
        };
        if running.asked == 0 && to.len() > some {
            to = to.sample(&mut self.rng, some).copied().collect();
        }
        running.asked = running.asked.max(to.len());
        running.ask_again = env.now.mono + running.pause;
        running.pause = (running.pause * 2).min(ASKED_AGAIN_MAX);
        let (key, trace) = (running.key.clone(), running.trace);
        let ask = match &running.wants {
            Wants::Kept(entry) if entry.estimated_size() <= ENTRY_BYTES_MAX => {
                let told = to.iter().copied().chain([self.meta.node]).collect();
                Some(Ask::Keep { entry: entry.clone(), told })
            }
            Wants::Kept(entry) => Some(Ask::Show { unless: entry.digest(&key, &self.meta.digest_key) }),
            Wants::Shown(_) => self.held_digest(&key, env.store).map(|unless| Ask::Show { unless }),
        };
        self.quorums.schedule(number, env.now.mono);
        // The store has stopped, and says so.
        let Some(ask) = ask else { return Vec::new() };
        for peer in &to {
            self.introduce(*peer);
            // The write is durable; and who only asks claims nothing.
            let asked = KeyAsk { number, key: key.clone(), ask: ask.clone(), trace };
            self.say(*peer, Frame::KeyAsk(Box::new(asked)));
        }
        to
    }

    /// The digest of what is held under a key, 0 for nothing; none where the store has stopped.
    fn held_digest(&self, key: &Key, store: &Store) -> Option<u128> {
        let held = store.get(key).ok()?;
        Some(held_digest(key, held.as_ref(), &self.meta.digest_key))
    }

    /// A member has answered.
    pub(super) fn key_answered(
        &mut self,
        from: NodeId,
        (number, watermark): (u64, Hlc),
        answer: KeyAnswer,
        env: Env<'_>,
    ) {
        // It may have fallen behind since it asked: then it takes nothing (H27), and what waits is given up. Where its disk may be
        // an old one and the others are further, a session says so in a moment; until then it may hold what was deleted.
        let kept = &self.meta.stability;
        if !self.may_answer() || (kept.unproven.is_some() && kept.watermark < watermark) {
            return;
        }
        let Some(running) = self.quorums.running.get(&number) else {
            return self.key_answered_late(from, number, answer, env);
        };
        let key = running.key.clone();
        match (&running.wants, answer) {
            (_, KeyAnswer::NotNow) | (Wants::Shown(_), KeyAnswer::Kept) => {}
            (Wants::Kept(_), KeyAnswer::Kept) => self.has_answered(from, number, 0, env),
            (Wants::Kept(entry), KeyAnswer::Holds { digest, entry: held }) => {
                let same = digest == entry.digest(&key, &self.meta.digest_key);
                let newer = held.is_some_and(|held| held.context().includes(entry.context()));
                self.kept_or_repaired(from, number, same || newer, env);
            }
            (Wants::Kept(entry), KeyAnswer::Heavy { context, .. }) => {
                let newer = context.includes(entry.context());
                self.kept_or_repaired(from, number, newer, env);
            }
            (Wants::Shown(_), KeyAnswer::Holds { digest, entry: None }) => {
                self.has_answered(from, number, digest, env);
            }
            (Wants::Shown(_), KeyAnswer::Holds { digest, entry: Some(entry) }) => {
                self.take_shown(from, (number, digest), key, entry, env);
            }
            (Wants::Shown(_), KeyAnswer::Heavy { digest, context }) => {
                if self.has_seen(&key, &context, env.store) {
                    self.has_answered(from, number, digest, env);
                } else {
                    self.repair_wanted(from, env);
                }
            }
        }
    }

    /// An entry that is too heavy for a frame comes by a session; then this member is asked again.
    fn kept_or_repaired(&mut self, from: NodeId, number: u64, kept: bool, env: Env<'_>) {
        if kept {
            self.has_answered(from, number, 0, env);
        } else {
            self.repair_wanted(from, env);
        }
    }

    /// The client has its answer already; what this member holds counts all the same.
    fn key_answered_late(&mut self, from: NodeId, number: u64, answer: KeyAnswer, env: Env<'_>) {
        let Some(key) = self.quorums.late.get(&number).cloned() else { return };
        match answer {
            KeyAnswer::Holds { digest, entry: Some(entry) } => {
                self.take_shown(from, (number, digest), key, entry, env);
            }
            KeyAnswer::Holds { digest, entry: None } => self.give_what_lacks(from, &key, digest, env),
            KeyAnswer::NotNow | KeyAnswer::Kept | KeyAnswer::Heavy { .. } => {}
        }
    }

    /// What a member holds is taken in like a rumor: then that member has answered.
    fn take_shown(
        &mut self,
        from: NodeId,
        (number, digest): (u64, u128),
        key: Key,
        entry: Entry,
        env: Env<'_>,
    ) {
        if !self.config.rules.hold(Rule::H42) {
            return self.has_answered(from, number, digest, env);
        }
        if !env.store.admit_from_peer(&key, &entry) {
            return;
        }
        let (key, entry) = self.judge_rumor(key, entry, env);
        let op = Op::Shown { from, number, digest, key: key.clone() };
        self.merge(from, op, vec![(key, entry)], env);
    }

    /// What a member has shown is merged.
    pub(super) fn shown_stored(
        &mut self,
        (from, number, digest): (NodeId, u64, u128),
        key: Key,
        changed: bool,
        env: Env<'_>,
    ) {
        if changed {
            self.rumors.enqueue(env.now.mono, key.clone(), [from]);
        }
        if !self.may_answer() {
            return;
        }
        if self.quorums.running.contains_key(&number) {
            self.has_answered(from, number, digest, env);
        } else {
            self.give_what_lacks(from, &key, digest, env);
        }
    }

    fn has_answered(&mut self, from: NodeId, number: u64, digest: u128, env: Env<'_>) {
        if let Some(running) = self.quorums.running.get_mut(&number).filter(|running| running.lacks(from)) {
            running.answered.insert(from, digest);
            self.settle(number, env);
        }
    }

    /// How many others have answered, and how many must. Who was removed meanwhile counts for nothing, and who leaves stores
    /// nothing for anybody (H46).
    fn tally(&self, number: u64) -> Option<Tally> {
        let (holds, membership) = (self.config.rules.hold(Rule::H46), &self.meta.membership);
        let running = self.quorums.running.get(&number)?;
        Some(running.tally(
            self.meta.node,
            |id| !holds || membership.contains(id),
            |id| holds && membership.is_leaving(id),
        ))
    }

    /// Answers the client if it can have what it wants.
    fn settle(&mut self, number: u64, env: Env<'_>) {
        // Who has fallen behind since the client asked cannot know (H22), nor can who was removed.
        let enough = self.tally(number).is_some_and(|tally| tally.answered >= tally.others);
        if !enough || !self.may_answer() {
            return;
        }
        let Some(running) = self.quorums.running.get(&number) else { return };
        let Wants::Shown(seen) = &running.wants else {
            let reply = running.reply;
            self.quorums.remove(number);
            return self.out.push_back(Action::Answer { reply, answer: Answered::Stored(Ok(())) });
        };
        // The store has stopped, and says so.
        let Ok(held) = env.store.get(&running.key) else { return };
        let marks = self.meta.stability.marks();
        let seen = seen.as_ref().filter(|_| self.config.rules.hold(Rule::H43));
        let now_ms = env.time.expiry(marks.horizon, env.now, self.config.rules).now_ms;
        let knows = |seen: &ClientContext| {
            seen.is_satisfied_by(held.as_ref(), marks.watermark, marks.horizon, now_ms)
        };
        if !seen.is_none_or(knows) {
            return;
        }
        let Some(running) = self.quorums.remove(number) else { return };
        let answer = Answered::Read(Ok(held));
        self.out.push_back(Action::Answer { reply: running.reply, answer });
        if running.answered.len() < running.asked {
            self.quorums.was_answered(number, running.key.clone());
        }
        for (from, digest) in running.answered {
            self.give_what_lacks(from, &running.key, digest, env);
        }
    }

    /// Read repair: sends a member what this node holds of a key, where that one said that it holds something else.
    fn give_what_lacks(&mut self, to: NodeId, key: &Key, digest: u128, env: Env<'_>) {
        let Ok(Some(entry)) = env.store.get(key) else { return };
        if entry.digest(key, &self.meta.digest_key) == digest {
            return;
        }
        if entry.estimated_size() > ENTRY_BYTES_MAX {
            return self.repair_wanted(to, env);
        }
        let ask = Ask::Keep { entry, told: vec![self.meta.node] };
        let ask = KeyAsk { number: 0, key: key.clone(), ask, trace: None };
        // Asked after the entry was read: nothing leaves before it is durable.
        self.send(to, Frame::KeyAsk(Box::new(ask)), env.store.last_seq());
    }

    /// Whether what is held here has seen all of this.
    fn has_seen(&self, key: &Key, context: &Context, store: &Store) -> bool {
        store.get(key).is_ok_and(|held| held.is_some_and(|entry| entry.context().includes(context)))
    }

    /// Gives up what has taken too long, asks again where somebody has not answered, and looks whether what a client has
    /// seen has come.
    pub(super) fn quorums_due(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        while let Some((_, number)) = self.quorums.due.first().copied().filter(|(at, _)| *at <= now) {
            self.quorums.schedule(number, now);
            self.settle(number, env);
            let Some(running) = self.quorums.running.get(&number) else { continue };
            if now >= running.give_up || !self.may_answer() {
                self.give_up_request(number);
            } else if now >= running.ask_again {
                self.ask_others(number, env);
            }
        }
    }

    fn give_up_request(&mut self, number: u64) {
        let Some(Tally { answered, others, own }) = self.tally(number) else { return };
        let Some(running) = self.quorums.remove(number) else { return };
        let unmet = if answered >= others { Unmet::Unseen } else { Unmet::TooFew(answered + own) };
        self.refuse_request(running.reply, &running.wants, unmet);
    }

    fn refuse_request(&mut self, reply: ReplyId, wants: &Wants, unmet: Unmet) {
        let answer = match wants {
            Wants::Kept(_) => Answered::Stored(Err(unmet)),
            Wants::Shown(_) => Answered::Read(Err(unmet)),
        };
        self.out.push_back(Action::Answer { reply, answer });
    }

    /// This node stops: whoever waits is told.
    pub(super) fn give_up_requests(&mut self) {
        while let Some(number) = self.quorums.running.keys().next().copied() {
            self.give_up_request(number);
        }
    }
}

// Answering members that ask about one key for their clients.

impl Core {
    /// A member asks about a key. Who is behind neither takes anything nor speaks for what it holds (H22, H27).
    pub(super) fn key_asked(&mut self, from: NodeId, asked: KeyAsk, env: Env<'_>) {
        let KeyAsk { number, key, ask, trace: _ } = asked;
        if !self.may_answer() {
            return self.answer_key(from, number, KeyAnswer::NotNow);
        }
        let (entry, told) = match ask {
            Ask::Show { .. } if !self.vouches() => return self.answer_key(from, number, KeyAnswer::NotNow),
            Ask::Show { unless } => return self.show(from, number, &key, unless, env),
            // Who is about to go keeps nothing for anybody: what comes after its last session has begun goes with it.
            Ask::Keep { .. } if self.is_leaving() => return self.answer_key(from, number, KeyAnswer::NotNow),
            Ask::Keep { entry, told } => (entry, told),
        };
        if !env.store.admit_from_peer(&key, &entry) {
            return self.answer_key(from, number, KeyAnswer::NotNow);
        }
        // The write itself is the newest that the entry has seen: one of its values, unless it was a delete.
        let newest = entry.context().max_timestamp();
        let written = entry.winner().map(Sibling::dot).filter(|dot| dot.hlc == newest);
        let (key, entry) = self.judge_rumor(key, entry, env);
        let taken = written.is_none_or(|dot| entry.siblings().iter().any(|sibling| sibling.dot() == dot));
        let number = if taken { number } else { 0 };
        self.merge(from, Op::Keep { from, number, told, key: key.clone() }, vec![(key, entry)], env);
    }

    fn show(&mut self, to: NodeId, number: u64, key: &Key, unless: u128, env: Env<'_>) {
        // The store has stopped, and says so.
        let Ok(held) = env.store.get(key) else { return self.answer_key(to, number, KeyAnswer::NotNow) };
        let digest = held_digest(key, held.as_ref(), &self.meta.digest_key);
        let answer = match held.filter(|_| digest != unless) {
            Some(entry) if entry.estimated_size() > ENTRY_BYTES_MAX => {
                KeyAnswer::Heavy { digest, context: entry.context().clone() }
            }
            entry => KeyAnswer::Holds { digest, entry },
        };
        // Asked after the entry was read: nothing leaves before it is durable.
        let watermark = self.meta.stability.watermark;
        self.send(to, Frame::KeyAnswer { number, watermark, answer }, env.store.last_seq());
    }

    /// What a member has sent is in the store: it is answered once that is durable.
    pub(super) fn keep_stored(
        &mut self,
        (from, number): (NodeId, u64),
        told: Vec<NodeId>,
        key: Key,
        changed: bool,
        env: Env<'_>,
    ) {
        if changed {
            self.rumors.enqueue(env.now.mono, key, told.into_iter().chain([from]));
        }
        if !self.config.rules.hold(Rule::H41) {
            self.answer_key(from, number, KeyAnswer::Kept);
        } else if number != 0 {
            let op = self.op(Op::Kept { from, number });
            self.out.push_back(Action::AwaitDurable { op, seq: env.store.last_assigned_seq() });
        }
    }

    pub(super) fn answer_key(&mut self, to: NodeId, number: u64, answer: KeyAnswer) {
        if number != 0 {
            let watermark = self.meta.stability.watermark;
            self.say(to, Frame::KeyAnswer { number, watermark, answer });
        }
    }
}

// What another member holds in a range of tokens, asked for people who want to see where the two differ. Sessions know that
// only while they run, which most do for some milliseconds.

/// Questions that wait for an answer at a time; the oldest gives way, and its asker gives up by itself.
pub(super) const ASKED_MAX: usize = 64;

/// Who waits for what.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    last: u64,
    asked: BTreeMap<u64, (NodeId, ReplyId)>,
}

impl Ranges {
    /// Numbers begin above `at`: answers to those of an earlier incarnation may still come.
    pub(super) fn begin(at: u64) -> Self {
        Self { last: at, asked: BTreeMap::new() }
    }

    pub(super) fn asked(&self) -> usize {
        self.asked.len()
    }

    /// Nobody waits for this any more.
    pub(super) fn forget(&mut self, reply: ReplyId) {
        self.asked.retain(|_, (_, waiting)| *waiting != reply);
    }
}

impl Core {
    pub(super) fn range_wanted(&mut self, wanted: RangeWanted) {
        let RangeWanted { reply, peer, of } = wanted;
        if !self.may_answer() || !self.both_members(peer) {
            return self.out.push_back(Action::Answer { reply, answer: Answered::Range(None) });
        }
        self.ranges.last += 1;
        let number = self.ranges.last;
        self.ranges.asked.insert(number, (peer, reply));
        while self.ranges.asked.len() > ASKED_MAX {
            self.ranges.asked.pop_first();
        }
        self.introduce(peer);
        self.say(peer, Frame::RangeAsk(RangeAsk { number, of }));
    }

    pub(super) fn range_asked(&mut self, from: NodeId, asked: RangeAsk, env: Env<'_>) {
        let held = self.may_answer().then(|| held(env.store, asked.of)).flatten();
        let answer = Frame::RangeAnswer { number: asked.number, held: held.map(Box::new) };
        // Asked after it was read: nothing leaves before it is durable.
        self.send(from, answer, env.store.last_seq());
    }

    pub(super) fn range_answered(&mut self, from: NodeId, number: u64, held: Option<Box<Held>>) {
        if self.ranges.asked.get(&number).is_some_and(|(peer, _)| *peer == from)
            && let Some((_, reply)) = self.ranges.asked.remove(&number)
        {
            self.out.push_back(Action::Answer { reply, answer: Answered::Range(held) });
        }
    }
}

/// None where the store has stopped, or has no view to give.
fn held(store: &Store, range: TokenPrefix) -> Option<Held> {
    let (view, _) = store.take_snapshot().ok()?;
    let held = read(&store.snapshot(view), range, names_max(store, range, TOLD_ENTRIES_MAX));
    store.release_snapshot(view);
    held.ok()
}

// Clients' requests that wait for other members.

/// Requests that wait for members at a time; one more is refused.
pub(super) const REQUESTS_MAX: usize = 4_096;
/// Reads that were answered, of which a member's answer may still come.
pub(super) const LATE_MAX: usize = 1_024;
/// What a client has seen and this node lacks may come by another road: it is looked for this often.
const LOOKED_AGAIN: Duration = Duration::from_millis(20);

/// The requests that wait for other members.
#[derive(Debug, Default)]
pub(super) struct Quorums {
    last: u64,
    running: BTreeMap<u64, Running>,
    /// When to look at which.
    due: BTreeSet<(Duration, u64)>,
    /// Keys of reads that were answered before all who were asked had said what they hold.
    late: BTreeMap<u64, Key>,
}

#[derive(Debug)]
struct Running {
    reply: ReplyId,
    key: Key,
    trace: Option<SpanRef>,
    wants: Wants,
    /// The other members as this began, of which so many must answer. Whoever joins meanwhile counts for nothing: a majority of the
    /// members then may have nobody in common with one of those before.
    counted: BTreeSet<NodeId>,
    /// Of those, and this node, so many are to take part.
    members: HowMany,
    /// Whether this node is one of them.
    with_own: bool,
    /// Who has, and the digest of what it held.
    answered: BTreeMap<NodeId, u128>,
    asked: usize,
    due: Duration,
    ask_again: Duration,
    pause: Duration,
    give_up: Duration,
}

#[derive(Debug)]
enum Wants {
    /// This to be stored.
    Kept(Entry),
    /// To be shown what they hold, and all that this client has seen.
    Shown(Option<ClientContext>),
}

/// How a request stands.
#[derive(Clone, Copy, Debug)]
struct Tally {
    /// So many others have answered,
    answered: usize,
    /// ... and so many must.
    others: usize,
    /// 1 where this member is one more.
    own: usize,
}

impl Running {
    /// Whether this member counts, and has not answered.
    fn lacks(&self, id: NodeId) -> bool {
        self.counted.contains(&id) && !self.answered.contains_key(&id)
    }

    /// How many others have answered, and how many must, of those that count and still belong. Who leaves takes along what it has
    /// stored, this member (`own`) as well.
    fn tally(&self, own: NodeId, belongs: impl Fn(NodeId) -> bool, leaves: impl Fn(NodeId) -> bool) -> Tally {
        let takes_along = |id| matches!(self.wants, Wants::Kept(_)) && leaves(id);
        let counts = |id| belongs(id) && !takes_along(id);
        let answered = self.answered.keys().filter(|id| counts(**id)).count();
        let counted = self.counted.iter().filter(|id| belongs(**id)).count();
        let with_own = usize::from(self.with_own && !takes_along(own));
        Tally {
            answered,
            others: self.members.of(counted + 1) - with_own,
            own: usize::from(!takes_along(own)),
        }
    }
}

impl Quorums {
    /// Of an incarnation that begins with this timestamp: its questions have other numbers than those of incarnations before,
    /// whose answers may still come.
    pub(super) fn begin(at: Hlc) -> Self {
        Self { last: at.as_u64(), ..Self::default() }
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    pub(super) fn late(&self) -> usize {
        self.late.len()
    }

    fn remove(&mut self, number: u64) -> Option<Running> {
        let running = self.running.remove(&number)?;
        self.due.remove(&(running.due, number));
        Some(running)
    }

    /// Nobody waits for this any more.
    pub(super) fn forget(&mut self, reply: ReplyId) {
        let number =
            self.running.iter().find(|(_, running)| running.reply == reply).map(|(number, _)| *number);
        number.and_then(|number| self.remove(number));
    }

    /// Says when to look at a request next.
    fn schedule(&mut self, number: u64, now: Duration) {
        let Some(running) = self.running.get_mut(&number) else { return };
        self.due.remove(&(running.due, number));
        running.due = running.ask_again.min(running.give_up);
        if let Wants::Shown(Some(_)) = running.wants {
            running.due = running.due.min(now + LOOKED_AGAIN);
        }
        self.due.insert((running.due, number));
    }

    fn was_answered(&mut self, number: u64, key: Key) {
        self.late.insert(number, key);
        while self.late.len() > LATE_MAX {
            self.late.pop_first();
        }
    }
}
