//! The sessions of a node: begun on time, fed with frames, ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::{RepairOutcome, RepairPhase, RepairSession, RepairTotals};
use model::NodeId;
use rand::RngExt;
use storage::Seq;

use super::{Action, Core, Env, Op};
use crate::quorum::KeyAnswer;
use crate::rules::Rule;
use crate::session::{
    AbortReason, Allowance, Begin, Ending, Failure, Open, Opened, Session, SessionEnv, SessionFrame,
    SessionId, Step, Way,
};
use crate::stability::Terms;
use crate::wire::{self, Frame};

/// The transport puts the length in so many bytes before each frame.
const LENGTH_BYTES: u64 = 4;

/// An own opening without an answer keeps this node from others for no longer than this: the peer may have stalled.
const OPENING_HOLDS: Duration = Duration::from_secs(3);

/// While the governor holds repair back, peers are told so often that this node is still there.
const BEAT_EVERY: Duration = Duration::from_secs(5);

/// The pause between two steps in which the store writes names: it leaves clients most of the engine's time.
const MAINTAIN_EVERY: Duration = Duration::from_millis(2);

impl Core {
    pub(super) fn sessions_due(&mut self, env: Env<'_>) {
        self.end_overdue(env);
        self.go_on(env);
        while self.may_repair()
            && self.has_advanced()
            && self.schedule.next_wake().is_some_and(|at| at <= env.now.mono)
        {
            let now = env.now.mono;
            let taken: BTreeSet<NodeId> = self.sessions.values().map(Session::peer).collect();
            let free = |id: &NodeId| {
                !taken.contains(id) && (!self.repairs.is_backed_off(*id, now) || self.asked_for.contains(id))
            };
            let live: BTreeSet<NodeId> = self.live().iter().copied().collect();
            let free: BTreeSet<NodeId> = live.iter().copied().filter(free).collect();
            // Whoever repairs begins nothing else: its root is on the move.
            let occupied = self.repairing().is_some() || self.awaits_answer(now);
            let open = if occupied { usize::MAX } else { self.sessions.len() };
            let Some(peer) = self.schedule.pick(now, (&live, &free), open, &mut self.rng) else { break };
            self.begin_session(peer, env);
        }
    }

    /// Names that wait in the store are written once no repair brings more.
    pub(super) fn maintenance_due(&mut self, env: Env<'_>) {
        if !env.store.has_waiting_names() || self.is_repairing() || self.stopped.is_some() {
            self.maintain_at = None;
        } else if self.maintain_at.is_none_or(|at| at <= env.now.mono) {
            self.maintain_at = Some(env.now.mono + MAINTAIN_EVERY);
            self.out.push_back(Action::Maintain);
        }
    }

    /// A write is seen however it came about, also one whose client did not wait for it.
    pub(super) fn note_writes(&mut self, env: Env<'_>) {
        let written = env.store.counted();
        if std::mem::replace(&mut self.noted, written) != written {
            self.sessions_needed(env);
        }
    }

    /// Something is not as it was: sessions are begun at the configured interval again.
    pub(super) fn sessions_needed(&mut self, env: Env<'_>) {
        self.schedule.changed(env.now.mono, &mut self.rng);
    }

    /// Goes on with sessions that have more to do, as far as repair may be done now.
    fn go_on(&mut self, env: Env<'_>) {
        let waiting = std::mem::take(&mut self.searching);
        let beat = env.now.mono >= self.beat_at;
        let mut held_back = false;
        for id in waiting {
            let session_env = self.session_env(env);
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            if session_env.allowed.now {
                let steps = session.resume(session_env);
                self.steps(id, steps, env);
                continue;
            }
            held_back = true;
            self.searching.insert(id);
            if beat && !session.is_opening() {
                let still_here = SessionFrame::Taken { names: 0, data: 0 };
                self.steps(id, vec![Step::Send { frame: still_here, after: Seq::default() }], env);
            }
        }
        if held_back && beat {
            self.beat_at = env.now.mono + BEAT_EVERY;
        }
    }

    /// When [`Core::sessions_due`] has to go on with sessions.
    pub(super) fn going_on_at(&self) -> Option<Duration> {
        let ready = self.governor.ready_at(Duration::ZERO);
        (!self.searching.is_empty()).then(|| ready.min(self.beat_at))
    }

    fn session_env<'a>(&self, env: Env<'a>) -> SessionEnv<'a> {
        let now = self.governor.ready_at(env.now.mono) <= env.now.mono;
        let allowed = Allowance { now, slice: self.governor.slice(), window: self.governor.window() };
        SessionEnv { now: env.now, store: env.store, allowed }
    }

    /// The session in which this node repairs. There is one at most, so that no entry is fetched twice at a time.
    fn repairing(&self) -> Option<&Session> {
        self.sessions.values().find(|session| !session.is_check())
    }

    /// Whether data is being exchanged, or looked for.
    pub fn is_repairing(&self) -> bool {
        self.repairing().is_some()
    }

    fn awaits_answer(&self, now: Duration) -> bool {
        let waits = |s: &Session| s.is_opening() && now < s.started().mono + OPENING_HOLDS;
        self.sessions.values().any(waits)
    }

    pub(super) fn repair_wanted(&mut self, peer: NodeId, env: Env<'_>) {
        if peer != self.meta.node && self.meta.membership.contains(peer) {
            self.asked_for.insert(peer);
            self.sessions_needed(env);
            self.schedule.wanted(peer, env.now.mono);
        }
    }

    fn end_overdue(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        let overdue = self.sessions.values().filter(|session| now >= self.deadline(session));
        let overdue: Vec<(SessionId, bool)> = overdue
            .map(|session| (session.id(), now >= session.started().mono + self.config.sessions.total_max))
            .collect();
        for (id, overlong) in overdue {
            let failure = if overlong { Failure::Overlong } else { Failure::TimedOut };
            self.fail_session(id, failure, env);
        }
    }

    /// When a session is overdue, if nothing comes.
    fn deadline(&self, session: &Session) -> Duration {
        let limits = self.config.sessions;
        let answers = session.is_check() && !session.is_opening();
        let idle_max = if answers { limits.idle_max } else { limits.repairing_idle_max };
        // While this side holds it back nothing needs to come.
        let idle = (!self.searching.contains(&session.id())).then(|| session.heard() + idle_max);
        let total = session.started().mono + limits.total_max;
        total.min(session.progressed() + limits.progress_max).min(idle.unwrap_or(total))
    }

    /// When the next session is overdue, if nothing comes.
    pub(super) fn overdue_at(&self) -> Option<Duration> {
        self.sessions.values().map(|session| self.deadline(session)).min()
    }

    fn begin(&mut self, peer: NodeId) -> Begin {
        let (membership, prefer) = (self.forgetting.version, self.config.sessions.prefer);
        let stability = self.said_to(peer);
        Begin { peer, membership, behind: !self.meta.caught_up, prefer, stability, rules: self.config.rules }
    }

    fn begin_session(&mut self, peer: NodeId, env: Env<'_>) {
        self.introduce(peer);
        let id = SessionId { initiator: self.meta.node, number: self.rng.random() };
        let begin = self.begin(peer);
        match Session::open(id, begin, self.session_env(env)) {
            Ok((session, steps)) => self.opened(session, steps, env),
            Err(failure) => {
                tracing::warn!(%failure, "no session could be begun");
                self.forget_told(peer);
            }
        }
    }

    fn opened(&mut self, session: Session, steps: Vec<Step>, env: Env<'_>) {
        let id = session.id();
        self.sessions.insert(id, session);
        self.changed = true;
        self.steps(id, steps, env);
    }

    pub(super) fn session_frame(&mut self, from: NodeId, id: SessionId, body: SessionFrame, env: Env<'_>) {
        if let SessionFrame::Open(open) = body {
            return self.open_came(from, id, &open, env);
        }
        // A frame counts only inside its open session, and only from the other side of it (H9).
        let session_env = self.session_env(env);
        let elsewhere = self.repairing().is_some_and(|other| other.id() != id);
        let Some(session) = self.sessions.get_mut(&id).filter(|s| s.peer() == from) else {
            // The other side need not wait for what will not come.
            let awaits = match &body {
                SessionFrame::Abort(_) | SessionFrame::Done { .. } => false,
                SessionFrame::Opened(opened) => matches!(opened, Opened::Differ { .. }),
                _ => true,
            };
            // Once is enough, however much was on its way.
            if awaits && self.refused.replace(id) != Some(id) {
                let body = SessionFrame::Abort(AbortReason::TimedOut);
                self.say(from, Frame::Session { id, body });
            }
            return;
        };
        let bytes = wire::session_frame_bytes(&id, &body) as u64 + LENGTH_BYTES;
        session.account(Way::Received, &body, bytes, env.now.mono);
        self.progress = true;
        if elsewhere && matches!(body, SessionFrame::Opened(Opened::Differ { .. })) {
            // It has begun to repair with somebody else since it sent its opening.
            self.say(from, Frame::Session { id, body: SessionFrame::Abort(AbortReason::Busy) });
            return self.end_session(id, &Ending::Busy, env);
        }
        let is_opening = session.is_opening();
        let span = session.span().clone();
        let _inside = span.enter();
        if let SessionFrame::Opened(opened) = &body
            && is_opening
        {
            self.opened_said(from, id, opened, env);
        }
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let data = body.data_bytes();
        let steps = session.frame(body, session_env);
        if !session.is_check() {
            self.governor.came(env.now.mono, bytes, data);
        }
        self.steps(id, steps, env);
    }

    /// What the answer to an opening says beside the session itself.
    fn opened_said(&mut self, from: NodeId, id: SessionId, opened: &Opened, env: Env<'_>) {
        // Members are named by their place in the membership, which may have changed since.
        if self.sessions.get(&id).map(Session::membership) != Some(self.forgetting.version) {
            return;
        }
        match opened {
            Opened::Identical { stability, .. } | Opened::Differ { stability, .. } => {
                let vector = self.heard_said(from, stability, env);
                if let Some(session) = self.sessions.get_mut(&id) {
                    session.knows(vector);
                }
            }
            Opened::MarksFirst(stability) => {
                self.heard_said(from, stability, env);
                self.take_marks(stability.marks(), env);
            }
            Opened::MembershipFirst(_) | Opened::Busy => {}
        }
    }

    fn open_came(&mut self, from: NodeId, id: SessionId, open: &Open, env: Env<'_>) {
        let answer = |body| Frame::Session { id, body };
        if self.sessions.get(&id).is_some_and(|session| session.peer() == from) {
            return self.fail_session(id, Failure::Protocol("a second opening"), env);
        }
        if id.initiator != from || self.sessions.contains_key(&id) {
            return self.say(from, answer(SessionFrame::Abort(AbortReason::Protocol)));
        }
        if open.membership != self.forgetting.version {
            let membership = Box::new(self.meta.membership.clone());
            return self.say(from, answer(SessionFrame::Opened(Opened::MembershipFirst(membership))));
        }
        if self.stopped.is_some() {
            // Not busy: it takes nothing any more.
            return self.say(from, answer(SessionFrame::Abort(AbortReason::Stopped)));
        }
        if !self.may_repair() {
            return self.say(from, answer(SessionFrame::Opened(Opened::Busy)));
        }
        let vector = self.heard_said(from, &open.stability, env);
        let held = self.meta.stability.marks();
        if open.stability.marks() != held {
            self.take_marks(open.stability.marks(), env);
            let stability = self.said_to(from);
            return self.say(from, answer(SessionFrame::Opened(Opened::MarksFirst(stability))));
        }
        // While the store is on its way to the marks its root is on the move.
        if !self.has_advanced() || !self.make_room(from, env) {
            return self.say(from, answer(SessionFrame::Opened(Opened::Busy)));
        }
        self.heard_of(from, open.behind, open.tree.root);
        let engaged = self.is_engaged(from, env);
        let begin = self.begin(from);
        match Session::answer(id, begin, open, vector, engaged, self.session_env(env)) {
            Ok(Some((mut session, steps))) => {
                let frame = SessionFrame::Open(Box::new(open.clone()));
                let bytes = wire::session_frame_bytes(&id, &frame) as u64 + LENGTH_BYTES;
                session.account(Way::Received, &frame, bytes, env.now.mono);
                self.opened(session, steps, env);
            }
            Ok(None) => {
                self.forget_told(from);
                self.say(from, answer(SessionFrame::Opened(Opened::Busy)));
            }
            Err(failure) => {
                tracing::warn!(%failure, "an opening could not be answered");
                self.forget_told(from);
                self.say(from, answer(SessionFrame::Opened(Opened::Busy)));
            }
        }
    }

    /// Whether this node has no time to repair with this peer, which asks. It has not while it repairs with somebody
    /// else. An own opening under way gives way to a smaller id's, and only to those: so a circle of openings breaks
    /// at its smallest member, which is repaired with, and everyone else is told that it is busy.
    fn is_engaged(&self, peer: NodeId, env: Env<'_>) -> bool {
        let now = env.now.mono;
        let left_alone = self.repairs.is_backed_off(peer, now) && !self.asked_for.contains(&peer);
        self.repairing().is_some() || left_alone || (peer > self.meta.node && self.awaits_answer(now))
    }

    /// Whether a session with this peer may be answered. Of two openings that cross, the smaller id's stands. An
    /// older session that the peer began is one that it has given up.
    fn make_room(&mut self, peer: NodeId, env: Env<'_>) -> bool {
        let me = self.meta.node;
        let old = self.sessions.values().find(|s| s.peer() == peer).map(|s| (s.id(), s.is_opening()));
        match old {
            None => self.sessions.len() < self.config.sessions.open_max,
            Some((id, _)) if id.initiator == peer => {
                self.end_session(id, &Ending::Failed(Failure::PeerGone), env);
                true
            }
            Some((id, true)) if peer < me => {
                self.end_session(id, &Ending::Busy, env);
                true
            }
            Some(_) => false,
        }
    }

    pub(super) fn session_stored(&mut self, id: SessionId, env: Env<'_>) {
        let session_env = self.session_env(env);
        if let Some(session) = self.sessions.get_mut(&id) {
            let steps = session.stored(session_env);
            self.steps(id, steps, env);
        }
    }

    pub(super) fn durable(&mut self, op: u64, env: Env<'_>) {
        let (id, seq) = match self.ops.remove(&op) {
            Some(Op::Flush(id, seq)) => (id, seq),
            Some(Op::Publish(at)) => return self.published(at),
            Some(Op::Kept { from, number }) => return self.answer_key(from, number, KeyAnswer::Kept),
            _ => return,
        };
        let session_env = self.session_env(env);
        if let Some(session) = self.sessions.get_mut(&id) {
            let steps = session.flushed(seq, session_env);
            self.steps(id, steps, env);
        }
    }

    fn steps(&mut self, id: SessionId, steps: Vec<Step>, env: Env<'_>) {
        let Some(peer) = self.sessions.get(&id).map(Session::peer) else { return };
        for step in steps {
            match step {
                Step::Send { frame, after } => {
                    let bytes = wire::session_frame_bytes(&id, &frame) as u64 + LENGTH_BYTES;
                    if let Some(session) = self.sessions.get_mut(&id) {
                        session.account(Way::Sent, &frame, bytes, env.now.mono);
                        if !session.is_check() {
                            self.governor.spend(env.now.mono, bytes);
                        }
                        if let SessionFrame::Taken { data, .. } = &frame {
                            self.governor.gave(env.now.mono, *data);
                        }
                    }
                    self.send(peer, Frame::Session { id, body: frame }, after);
                }
                Step::Merge(entries) => self.merge(peer, Op::Session(id), entries, env),
                Step::Quarantine(entries) => self.quarantine(peer, id, entries),
                Step::Again => {
                    self.searching.insert(id);
                }
                Step::Flush(seq) if !self.config.rules.hold(Rule::H10) => {
                    let session_env = self.session_env(env);
                    let Some(session) = self.sessions.get_mut(&id) else { return };
                    let steps = session.flushed(seq, session_env);
                    self.steps(id, steps, env);
                }
                Step::Flush(seq) => {
                    let op = self.op(Op::Flush(id, seq));
                    self.out.push_back(Action::AwaitDurable { op, seq });
                }
                Step::End(ending) => self.end_session(id, &ending, env),
            }
        }
    }

    fn fail_session(&mut self, id: SessionId, failure: Failure, env: Env<'_>) {
        if let Some(session) = self.sessions.get_mut(&id) {
            let steps = session.fail(failure);
            self.steps(id, steps, env);
        }
    }

    pub(super) fn end_sessions_with(&mut self, peer: NodeId, env: Env<'_>) {
        let ids: Vec<SessionId> =
            self.sessions.values().filter(|s| s.peer() == peer).map(Session::id).collect();
        for id in ids {
            self.end_session(id, &Ending::Failed(Failure::PeerGone), env);
        }
    }

    pub(super) fn end_all_sessions(&mut self, env: Env<'_>) {
        while let Some(id) = self.sessions.keys().next().copied() {
            self.fail_session(id, Failure::Stopping, env);
        }
    }
}

// What becomes of a session's end: evidence, another session, or leaving a peer alone for a while.

/// A session that named no more than this is not worth a line in the log, unless the peer has just returned.
const FEW_KEYS: u64 = 16;
/// A peer that was busy is asked again after this time: most often two openings have crossed.
const CROSSED_PAUSE: Duration = Duration::from_millis(10);
/// Then after this time, and twice as long each more time, up to 16 times. A node that is behind asks as often as this.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
/// After watermark and horizon were made equal a session is opened again after this time: the store follows first.
const MARKS_PAUSE: Duration = Duration::from_millis(5);

/// In a large cluster two members whose memberships differed meet again after this time.
const MEMBERSHIP_PAUSE: Duration = Duration::from_secs(1);

impl Core {
    pub(super) fn end_session(&mut self, id: SessionId, ending: &Ending, env: Env<'_>) {
        let Some(session) = self.sessions.remove(&id) else { return };
        session.release(env.store);
        if !session.is_check() {
            self.governor.ended(env.now.mono);
        }
        self.changed = true;
        let (peer, tally) = (session.peer(), session.tally());
        self.forgetting.blocked += tally.refused;
        if !matches!(ending, Ending::Identical | Ending::More | Ending::Withheld | Ending::MarksFirst) {
            self.forget_told(peer);
        }
        self.forgetting.nobody_knew |= session.terms() == Terms::AllBehind;
        let ms = (env.now.mono.saturating_sub(session.started().mono)).as_millis() as u64;
        if let Some(root) = session.peer_root() {
            self.heard_of(peer, session.peer_behind(), root);
        }
        let busy = matches!(ending, Ending::Busy | Ending::Aborted(AbortReason::Busy));
        let check = matches!(ending, Ending::Identical) && session.is_check() && !session.peer_behind();
        if check && session.peer_root() == Some(env.store.root()) {
            self.schedule.identical(peer);
        } else if !check && !busy && !matches!(ending, Ending::MarksFirst) {
            self.sessions_needed(env);
        }
        match ending {
            Ending::Identical => {
                // All is there that was to come, even if other sessions broke off before.
                env.store.expect(0);
                // A few keys are writes that were under way as the views were frozen, but for one that came back.
                let returned = std::mem::take(&mut self.peers.entry(peer).or_default().returned);
                if tally.named > if returned { 0 } else { FEW_KEYS } {
                    tracing::info!(peer = %self.meta.membership.shown_name(peer), named = tally.named, sent = tally.sent, received = tally.received, ms, "repaired");
                }
                self.proven(&session, env);
            }
            Ending::More => {
                tracing::info!(peer = %self.meta.membership.shown_name(peer), named = tally.named, sent = tally.sent, received = tally.received, ms, "repaired in part, going on");
                self.schedule.soon(peer, env.now.mono);
            }
            Ending::Withheld => {
                tracing::info!(peer = %self.meta.membership.shown_name(peer), named = tally.named, received = tally.received, ms,
                    "repaired in part: of some entries neither side can say whether they were replaced");
            }
            Ending::MembershipFirst(membership) => self.membership_first(peer, membership, env),
            Ending::MarksFirst => self.marks_first(peer, env),
            Ending::Busy | Ending::Aborted(AbortReason::Busy) => self.try_again(peer, env),
            Ending::Aborted(reason) => {
                tracing::info!(peer = %self.meta.membership.shown_name(peer), %reason, "the peer ended the session");
                self.aborted(peer, *reason, env);
            }
            Ending::Failed(failure @ (Failure::PeerGone | Failure::Stopping)) => {
                tracing::debug!(peer = %self.meta.membership.shown_name(peer), %failure, "session ended");
            }
            Ending::Failed(failure) => {
                tracing::warn!(peer = %self.meta.membership.shown_name(peer), %failure, ms, "session ended");
                match failure {
                    Failure::Overlong => self.schedule.soon(peer, env.now.mono),
                    Failure::ViewLost | Failure::Find(merkle::FindError::View(_)) | Failure::Store(_) => {
                        self.repairs.back_off(peer, env.now.mono, false);
                    }
                    _ => self.repairs.back_off(peer, env.now.mono, true),
                }
            }
        }
        self.remember(&session, ending, env);
        if matches!(ending, Ending::Identical) {
            self.may_have_handed_over(&session, env);
        }
    }

    /// The peer, or this node itself, is repairing with somebody else.
    fn try_again(&mut self, peer: NodeId, env: Env<'_>) {
        let pause = match self.repairs.was_busy(peer) {
            0 => CROSSED_PAUSE,
            times if self.meta.caught_up => BUSY_PAUSE * (1 << (times - 1).min(4)),
            _ => BUSY_PAUSE,
        };
        let at = env.now.mono + pause.mul_f64(self.rng.random_range(0.75..1.5));
        if self.asked_for.contains(&peer) {
            self.schedule.wanted(peer, at);
        } else {
            self.schedule.soon(peer, at);
        }
    }

    fn aborted(&mut self, peer: NodeId, reason: AbortReason, env: Env<'_>) {
        match reason {
            AbortReason::NotMember => self.tell_membership(peer),
            AbortReason::Busy => self.try_again(peer, env),
            AbortReason::Overlong => self.schedule.soon(peer, env.now.mono),
            AbortReason::ViewLost => self.repairs.back_off(peer, env.now.mono, false),
            // Its next incarnation begins again.
            AbortReason::Stopped | AbortReason::Protocol | AbortReason::TimedOut | AbortReason::Unequal => {
                self.repairs.back_off(peer, env.now.mono, true);
            }
        }
    }

    /// Counts a session that has ended, and keeps its report if it tells anything.
    fn remember(&mut self, session: &Session, ending: &Ending, env: Env<'_>) {
        let (outcome, failure) = match ending {
            Ending::Identical => (RepairOutcome::Identical, None),
            Ending::More => (RepairOutcome::More, None),
            Ending::Withheld => {
                let why = "both sides are behind: of some keys neither can say whether they were deleted";
                (RepairOutcome::More, Some(why.to_owned()))
            }
            Ending::Busy | Ending::Aborted(AbortReason::Busy) => (RepairOutcome::Busy, None),
            Ending::Aborted(reason) => {
                self.repairs.failed(format!("peer_{}", reason.kind()));
                (RepairOutcome::Aborted, Some(reason.to_string()))
            }
            Ending::Failed(failure) => {
                self.repairs.failed(failure.kind().to_owned());
                (RepairOutcome::Failed, Some(failure.to_string()))
            }
            Ending::MembershipFirst(_) | Ending::MarksFirst => return,
        };
        let check = outcome == RepairOutcome::Identical && session.tally().searches == 0;
        self.repairs.checks += u64::from(check);
        if matches!(outcome, RepairOutcome::Identical | RepairOutcome::More) {
            self.repairs.went_well(session.peer());
            self.met = env.now.mono;
        }
        // Who repairs with somebody else takes rumors all the while; not so perhaps one with whom sessions fail.
        if outcome == RepairOutcome::Busy && !self.repairs.has_failed(session.peer()) {
            self.met = env.now.mono;
        }
        let report = session.report(env.now.mono);
        self.repairs.count(&report, outcome);
        if outcome == RepairOutcome::Busy {
            return;
        }
        if matches!(ending, Ending::Failed(Failure::PeerGone)) && session.is_opening() {
            // It was over before it began; what was asked for still is.
            if session.is_initiated() && self.asked_for.contains(&session.peer()) {
                self.schedule.wanted(session.peer(), env.now.mono + BUSY_PAUSE);
            }
            return;
        }
        let asked_for = session.id().initiator == self.meta.node && self.asked_for.remove(&session.peer());
        if check && !asked_for {
            return;
        }
        self.repairs.ended(RepairSession {
            phase: RepairPhase::Ended,
            outcome: Some(outcome),
            failure,
            remaining_ms: None,
            ..report
        });
    }

    /// The two were identical as of the session's start.
    fn proven(&mut self, session: &Session, env: Env<'_>) {
        let peer = session.peer();
        self.meta.identical.insert(peer, session.started().wall_ms);
        self.evidence_unsaved_since.get_or_insert(env.now.mono);
        self.merge_vector(session, env);
    }

    fn membership_first(&mut self, peer: NodeId, membership: &crate::membership::Membership, env: Env<'_>) {
        let changed = self.merge_membership(membership, env);
        self.tell_membership(peer);
        // Equal after one exchange. Were it not, the pauses keep two nodes from spinning.
        let pause = match (changed, self.is_large()) {
            (true, false) => Duration::ZERO,
            (false, false) if self.repairs.was_busy(peer) == 0 => {
                CROSSED_PAUSE.mul_f64(self.rng.random_range(0.75..1.5))
            }
            (false, false) => Duration::from_millis(250),
            // Where a thousand members start, the membership is another again and again for a moment.
            (_, true) => MEMBERSHIP_PAUSE.mul_f64(self.rng.random_range(1.0..2.0)),
        };
        self.schedule.soon(peer, env.now.mono + pause);
        if self.asked_for.contains(&peer) {
            self.schedule.wanted(peer, env.now.mono + pause);
        }
    }

    /// The peer's watermark or horizon was another: both have the greater now, and open again.
    fn marks_first(&mut self, peer: NodeId, env: Env<'_>) {
        let pause = MARKS_PAUSE.mul_f64(self.rng.random_range(1.0..2.0));
        self.schedule.soon(peer, env.now.mono + pause);
        if self.asked_for.contains(&peer) {
            self.schedule.wanted(peer, env.now.mono + pause);
        }
    }

    pub(super) fn heard_of(&mut self, peer: NodeId, behind: bool, root: merkle::RangeDigest) {
        let known = self.peers.entry(peer).or_default();
        if known.root != Some(root) || known.behind != Some(behind) {
            self.changed = true;
        }
        (known.root, known.behind) = (Some(root), Some(behind));
    }

    pub(super) fn save_evidence(&mut self, env: Env<'_>, after: Duration) {
        if self.evidence_unsaved_since.is_some_and(|since| env.now.mono >= since + after) {
            self.evidence_unsaved_since = None;
            self.out.push_back(Action::Keep(Box::new(self.meta.clone())));
        }
    }
}

// What is remembered of ended sessions: reports for people, failures by reason, and whom to leave alone for a while.

/// Ended sessions that are kept for people.
pub(super) const ENDED_MAX: usize = 64;
/// After a first failed session a peer is left alone for this long; twice as long after each more.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// ... and never longer than this.
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// How sessions with one peer went lately.
#[derive(Clone, Copy, Debug, Default)]
struct Lately {
    failures: u32,
    until: Duration,
    busy: u32,
}

/// The ended sessions of a node.
#[derive(Debug, Default)]
pub struct Repairs {
    /// The latest first.
    ended: VecDeque<RepairSession>,
    /// Sessions that found equal roots.
    pub checks: u64,
    /// Sessions that have ended, by [`RepairOutcome::name`].
    pub outcomes: BTreeMap<&'static str, u64>,
    /// Sessions that failed, by reason.
    pub failures: BTreeMap<String, u64>,
    /// What all sessions did that have ended.
    pub totals: RepairTotals,
    lately: BTreeMap<NodeId, Lately>,
}

impl Repairs {
    /// Counts what a session did that has ended so.
    pub fn count(&mut self, report: &RepairSession, outcome: RepairOutcome) {
        *self.outcomes.entry(outcome.name()).or_default() += 1;
        let totals = &mut self.totals;
        totals.sessions += 1;
        totals.found += report.found;
        totals.sent += report.sent;
        totals.received += report.received;
        totals.bytes_sent += report.bytes_sent;
        totals.bytes_received += report.bytes_received;
    }

    /// Keeps the report of a session that has ended.
    pub fn ended(&mut self, report: RepairSession) {
        self.ended.push_front(report);
        self.ended.truncate(ENDED_MAX);
    }

    /// How many ended sessions are kept.
    pub fn kept(&self) -> usize {
        self.ended.len()
    }

    /// One more session failed for this reason.
    pub fn failed(&mut self, reason: String) {
        *self.failures.entry(reason).or_default() += 1;
    }

    /// The reports of ended sessions, the latest first.
    pub fn reports(&self) -> impl Iterator<Item = &RepairSession> {
        self.ended.iter()
    }

    /// A session with this peer did what it should, or the peer began another incarnation: what was is forgotten.
    pub fn went_well(&mut self, peer: NodeId) {
        self.lately.remove(&peer);
    }

    /// Leaves the peer alone for a while: longer each time if `worse`.
    pub fn back_off(&mut self, peer: NodeId, now: Duration, worse: bool) {
        let lately = self.lately.entry(peer).or_default();
        let pause = BACKOFF_MIN.saturating_mul(1 << lately.failures.min(16)).min(BACKOFF_MAX);
        lately.failures += u32::from(worse);
        lately.until = now + if worse { pause } else { BACKOFF_MIN };
    }

    /// Whether the peer is left alone.
    pub fn is_backed_off(&self, peer: NodeId, now: Duration) -> bool {
        self.lately.get(&peer).is_some_and(|lately| now < lately.until)
    }

    /// Whether the last session with this peer that was more than an opening failed.
    pub fn has_failed(&self, peer: NodeId) -> bool {
        self.lately.get(&peer).is_some_and(|lately| lately.failures > 0)
    }

    /// The peer was busy: how many times in a row before.
    pub fn was_busy(&mut self, peer: NodeId) -> u32 {
        let lately = self.lately.entry(peer).or_default();
        lately.busy = lately.busy.saturating_add(1);
        lately.busy - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_left_alone_twice_as_long_each_time_until_it_does_well() {
        let mut repairs = Repairs::default();
        let (peer, now) = (NodeId(1), Duration::from_secs(1_000));
        let mut pauses = Vec::new();
        for _ in 0..12 {
            repairs.back_off(peer, now, true);
            let ends = (0..400).find(|s| !repairs.is_backed_off(peer, now + Duration::from_secs(*s)));
            pauses.extend(ends);
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300, 300]);
        repairs.back_off(peer, now, false);
        assert!(!repairs.is_backed_off(peer, now + BACKOFF_MIN));
        repairs.back_off(peer, now, true);
        repairs.went_well(peer);
        assert!(!repairs.is_backed_off(peer, now));
    }
}
