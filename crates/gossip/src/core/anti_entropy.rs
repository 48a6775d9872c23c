//! Connects the sessions to the rest of the core: opens them, feeds them frames, carries out their steps and acts on their outcomes.
//! [`crate::repair::RepairScheduler`] decides which of them run.

use std::time::Duration;

use model::NodeId;
use rand::RngExt;
use storage::Seq;

use super::{Action, Core, Env, Op};
use crate::liveness::LivenessState;
use crate::quorum::KeyAnswer;
use crate::rules::Rule;
use crate::session::{
    AbortReason, Begin, Ending, Failure, Open, Opened, Session, SessionEnv, SessionFrame, SessionId, Step,
    Way,
};
use crate::stability::Terms;
use crate::wire::Frame;

/// The pause between two steps in which the store writes names: it leaves clients most of the engine's time.
const MAINTAIN_EVERY: Duration = Duration::from_millis(2);

/// A repair that has moved for this long vouches for its peer. If that peer's machine then vanishes, the session's timeout detects it.
const LONG_REPAIR: Duration = Duration::from_secs(1);

impl Core {
    pub(super) fn sessions_due(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        self.end_outdated_sessions(env);
        for (id, failure) in self.repair.overdue(now) {
            self.fail_session(id, failure, env);
        }
        self.resume_sessions(env);
        self.repair.sample(now);
        while let Some(id) = self.repair.preempt(now) {
            self.preempt_session(id, env);
        }
        while self.may_repair() && self.has_advanced() && self.repair.next_pick().is_some_and(|at| at <= now)
        {
            let (live, caught_up, peers) = (self.live(), self.meta.caught_up, &self.peers);
            let may_overlap =
                |peer| caught_up || peers.get(&peer).is_none_or(|known| known.behind != Some(true));
            let Some(peer) = self.repair.pick(now, &live, may_overlap, &mut self.rng) else { break };
            self.begin_session(peer, env);
        }
    }

    /// Names that wait in the store are written once no repair brings more.
    pub(super) fn maintenance_due(&mut self, env: Env<'_>) {
        if !env.store.has_deferred_index_keys() || self.is_repairing() || self.stopped.is_some() {
            self.maintain_at = None;
        } else if self.maintain_at.is_none_or(|at| at <= env.now.mono) {
            self.maintain_at = Some(env.now.mono + MAINTAIN_EVERY);
            self.out.push_back(Action::Maintain);
        }
    }

    /// A write is seen however it came about, also one whose client did not wait for it.
    pub(super) fn note_writes(&mut self, env: Env<'_>) {
        let written = env.store.last_assigned_seq();
        if std::mem::replace(&mut self.noted, written) != written {
            self.sessions_needed(env);
            self.store_changed(env);
        }
    }

    /// Something is not as it was: sessions are begun at the configured interval again.
    pub(super) fn sessions_needed(&mut self, env: Env<'_>) {
        self.repair.reset_interval(env.now.mono, &mut self.rng);
    }

    /// Gives each session that has more work one turn, as far as the governor allows.
    fn resume_sessions(&mut self, env: Env<'_>) {
        for _ in 0..self.repair.runnable() {
            let session_env = self.session_env(env);
            let Some(id) = self.repair.next_runnable(env.now.mono) else { break };
            let Some(session) = self.repair.session_mut(id) else { continue };
            let steps = session.resume(session_env);
            self.steps(id, steps, env);
        }
        for id in self.repair.held_keepalives(env.now.mono) {
            self.send_keepalive(id, env);
        }
    }

    fn send_keepalive(&mut self, id: SessionId, env: Env<'_>) {
        self.steps(id, vec![Step::Send { frame: SessionFrame::KEEPALIVE, after: Seq::default() }], env);
    }

    /// Part of a large frame has arrived from the peer.
    pub(super) fn handle_receiving(&mut self, peer: NodeId, bytes: u64, env: Env<'_>) {
        self.repair.note_receiving(peer, bytes, env.now.mono);
        self.progress |= self.repair.is_repairing_with(peer);
        self.note_transfer(peer, true, env);
    }

    /// Something of a session has arrived. That shows that the peer is alive even if its heartbeats are stuck behind the data.
    fn note_transfer(&mut self, peer: NodeId, acknowledge: bool, env: Env<'_>) {
        let is_long = |session: &Session| env.now.mono >= session.started().mono + LONG_REPAIR;
        if self.repair.session_with(peer).is_some_and(|session| !session.is_check() && is_long(session)) {
            self.liveness.note_transfer(env.now, peer);
        }
        if let Some(id) = self.repair.receiving_keepalive(peer, env.now.mono).filter(|_| acknowledge) {
            self.send_keepalive(id, env);
        }
    }

    fn session_env<'a>(&self, env: Env<'a>) -> SessionEnv<'a> {
        SessionEnv { now: env.now, store: env.store, allowed: self.repair.allowance(env.now.mono) }
    }

    /// Whether data is being exchanged, or looked for.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_repairing()
    }

    /// Whether a repair with a peer may begin beside those that run. Two nodes that are both behind repair with nobody else.
    fn has_permit(&self, peer_behind: bool) -> bool {
        self.repair.has_permit(self.meta.caught_up || !peer_behind)
    }

    pub(super) fn repair_wanted(&mut self, peer: NodeId, env: Env<'_>) {
        if peer != self.meta.node && self.meta.membership.contains(peer) {
            self.sessions_needed(env);
            self.repair.request(peer, env.now.mono);
        }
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
            Ok((session, steps)) => {
                self.repair.insert(session, env.now.mono);
                self.changed = true;
                self.steps(id, steps, env);
            }
            Err(failure) => {
                tracing::warn!(%failure, "no session could be begun");
                self.forget_told(peer);
            }
        }
    }

    pub(super) fn session_frame(&mut self, from: NodeId, id: SessionId, body: SessionFrame, env: Env<'_>) {
        if let SessionFrame::Open(open) = body {
            return self.open_came(from, id, &open, env);
        }
        // A frame counts only inside its open session, and only from the other side of it (H9).
        let session_env = self.session_env(env);
        let Some(session) = self.repair.session(id).filter(|s| s.peer() == from) else {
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
        let (is_opening, span) = (session.is_opening(), session.span().clone());
        let _inside = span.enter();
        self.repair.account(id, Way::Received, &body, env.now.mono);
        self.progress = true;
        if let SessionFrame::Opened(opened) = &body
            && is_opening
        {
            // Another repair may have begun since the opening was sent.
            if matches!(opened, Opened::Differ { behind, .. } if !self.has_permit(*behind)) {
                return self.abort_as_busy(id, env);
            }
            self.opened_said(from, id, opened, env);
        }
        let Some(session) = self.repair.session_mut(id) else { return };
        let is_data = body.data_bytes() > 0;
        let steps = session.frame(body, session_env);
        self.steps(id, steps, env);
        self.note_transfer(from, is_data, env);
    }

    /// What the answer to an opening says beside the session itself.
    fn opened_said(&mut self, from: NodeId, id: SessionId, opened: &Opened, env: Env<'_>) {
        // Members are named by their place in the membership, which may have changed since.
        if self.repair.session(id).map(Session::membership) != Some(self.forgetting.version) {
            return;
        }
        match opened {
            Opened::Identical { stability, .. } | Opened::Differ { stability, .. } => {
                let vector = self.heard_said(from, stability, env);
                if let Some(session) = self.repair.session_mut(id) {
                    session.knows(vector);
                }
            }
            Opened::MarksFirst(stability) => {
                self.heard_said(from, stability, env);
                self.take_marks(stability.marks(), env);
            }
            Opened::MembershipFirst(_) | Opened::Busy => return,
        }
        self.end_first_wait();
    }

    fn open_came(&mut self, from: NodeId, id: SessionId, open: &Open, env: Env<'_>) {
        let answer = |body| Frame::Session { id, body };
        if self.repair.session(id).is_some_and(|session| session.peer() == from) {
            return self.fail_session(id, Failure::Protocol("a second opening"), env);
        }
        if id.initiator != from || self.repair.session(id).is_some() {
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
        self.end_first_wait();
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
        let engaged = self.is_engaged(from, open.behind, env);
        let begin = self.begin(from);
        match Session::answer(id, begin, open, vector, engaged, self.session_env(env)) {
            Ok(Some((session, steps))) => {
                self.repair.insert(session, env.now.mono);
                self.repair.account(
                    id,
                    Way::Received,
                    &SessionFrame::Open(Box::new(open.clone())),
                    env.now.mono,
                );
                self.changed = true;
                self.steps(id, steps, env);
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

    /// Whether this node declines to repair with a peer that asks. An opening of this node yields only to that of a smaller id, so a
    /// cycle of openings breaks at its smallest member.
    fn is_engaged(&self, peer: NodeId, peer_behind: bool, env: Env<'_>) -> bool {
        let now = env.now.mono;
        !self.has_permit(peer_behind)
            || self.repair.avoids(peer, now)
            || (peer > self.meta.node && self.repair.awaits_answer(now))
    }

    /// Whether a session with this peer may be answered. Of two openings that cross, the smaller id's stands. An
    /// older session that the peer began is one that it has given up.
    fn make_room(&mut self, peer: NodeId, env: Env<'_>) -> bool {
        let me = self.meta.node;
        let old = self.repair.session_with(peer).map(|s| (s.id(), s.is_opening()));
        match old {
            None => self.repair.has_slot(),
            Some((id, _)) if id.initiator == peer => {
                self.end_session(id, &Ending::Failed(Failure::Replaced), env);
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
        if let Some(session) = self.repair.session_mut(id) {
            let steps = session.stored(session_env);
            self.steps(id, steps, env);
        }
    }

    pub(super) fn durable(&mut self, op: u64, env: Env<'_>) {
        let (id, seq) = match self.ops.remove(&op) {
            Some(Op::Flush(id, seq)) => (id, seq),
            Some(Op::Publish(at)) => return self.published(at, env),
            Some(Op::Kept { from, number }) => return self.answer_key(from, number, KeyAnswer::Kept),
            _ => return,
        };
        let session_env = self.session_env(env);
        if let Some(session) = self.repair.session_mut(id) {
            let steps = session.flushed(seq, session_env);
            self.steps(id, steps, env);
        }
    }

    fn steps(&mut self, id: SessionId, steps: Vec<Step>, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        for step in steps {
            match step {
                Step::Send { frame, after } => {
                    self.repair.account(id, Way::Sent, &frame, env.now.mono);
                    self.send(peer, Frame::Session { id, body: frame }, after);
                }
                Step::Merge(entries) => self.merge(peer, Op::Session(id), entries, env),
                Step::Quarantine(entries) => self.quarantine(peer, id, entries),
                Step::Again => self.repair.make_runnable(id),
                Step::Flush(seq) if !self.config.rules.hold(Rule::H10) => {
                    let session_env = self.session_env(env);
                    let Some(session) = self.repair.session_mut(id) else { return };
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
        if let Some(session) = self.repair.session_mut(id) {
            let steps = session.fail(failure);
            self.steps(id, steps, env);
        }
    }

    /// Ends a session without blaming either side. Both try again soon.
    pub(super) fn abort_as_busy(&mut self, id: SessionId, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        self.say(peer, Frame::Session { id, body: SessionFrame::Abort(AbortReason::Busy) });
        self.end_session(id, &Ending::Busy, env);
    }

    /// Ends a session in favour of another one.
    fn preempt_session(&mut self, id: SessionId, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        tracing::info!(peer = %self.meta.membership.shown_name(peer), "a session yields to those that began before it");
        self.abort_as_busy(id, env);
    }

    pub(super) fn end_sessions_with(&mut self, peer: NodeId, env: Env<'_>) {
        if let Some(id) = self.repair.session_with(peer).map(Session::id) {
            self.end_session(id, &Ending::Failed(Failure::PeerGone), env);
        }
    }

    pub(super) fn end_all_sessions(&mut self, env: Env<'_>) {
        for id in self.repair.sessions().map(Session::id).collect::<Vec<_>>() {
            self.fail_session(id, Failure::Stopping, env);
        }
    }
}

// What becomes of a session's end: evidence, another session, or leaving a peer alone for a while.

/// A session that named no more than this is not worth a line in the log, unless the peer has just returned.
const FEW_KEYS: u64 = 16;
/// After watermark and horizon were made equal a session is opened again after this time: the store follows first.
const MARKS_PAUSE: Duration = Duration::from_millis(5);

/// In a large cluster two members whose memberships differed meet again after this time.
const MEMBERSHIP_PAUSE: Duration = Duration::from_secs(1);

impl Core {
    pub(super) fn end_session(&mut self, id: SessionId, ending: &Ending, env: Env<'_>) {
        let has_backlog = self.repair.is_slow_upload(id);
        let Some(session) = self.repair.remove(id, env.now.mono) else { return };
        session.release(env.store);
        self.changed = true;
        let (peer, tally) = (session.peer(), session.tally());
        self.forgetting.blocked += tally.refused;
        if !matches!(ending, Ending::Identical | Ending::More | Ending::Withheld | Ending::MarksFirst) {
            self.forget_told(peer);
        }
        self.forgetting.nobody_knew |= session.terms() == Terms::AllBehind;
        if let Some(root) = session.peer_root() {
            self.heard_of(peer, session.peer_behind(), root);
        }
        let busy = matches!(ending, Ending::Busy | Ending::Aborted(AbortReason::Busy));
        let check = matches!(ending, Ending::Identical) && session.is_check() && !session.peer_behind();
        if check && session.peer_root() == Some(env.store.root()) {
            self.repair.note_identical(peer);
        } else if !check && !busy && !matches!(ending, Ending::MarksFirst) {
            self.sessions_needed(env);
        }
        self.handle_ending(&session, ending, env);
        self.repair.record(&session, ending, env.now.mono);
        if matches!(ending, Ending::Identical) {
            self.may_have_handed_over(&session, env);
        }
        self.liveness.end_transfer(peer);
        // If the heartbeats have stopped too, the connection was kept only for this session.
        let timed_out = matches!(ending, Ending::Failed(Failure::TimedOut | Failure::Overlong));
        let is_down = self.liveness.state(peer) == LivenessState::Down;
        let is_lost = timed_out && (is_down || self.liveness.unheard_since(peer).is_some());
        // Megabytes of a session that has yielded may still be queued for a slow link. Only closing the connection drops them.
        if is_lost || (busy && has_backlog) {
            self.out.push_back(Action::Disconnect { peer, forget: false });
        }
    }

    /// Logs how a session ended, and schedules what follows.
    fn handle_ending(&mut self, session: &Session, ending: &Ending, env: Env<'_>) {
        let (peer, tally) = (session.peer(), session.tally());
        let ms = (env.now.mono.saturating_sub(session.started().mono)).as_millis() as u64;
        match ending {
            Ending::Identical => {
                // All is there that was to come, even if other sessions broke off before.
                env.store.set_expected_entries(0);
                // A few keys are writes that were under way as the views were frozen, but for one that came back.
                let returned = std::mem::take(&mut self.peers.entry(peer).or_default().returned);
                if tally.named > if returned { 0 } else { FEW_KEYS } {
                    tracing::info!(peer = %self.meta.membership.shown_name(peer), named = tally.named, sent = tally.sent, received = tally.received, ms, "repaired");
                }
                self.proven(session, env);
            }
            Ending::More => {
                tracing::info!(peer = %self.meta.membership.shown_name(peer), named = tally.named, sent = tally.sent, received = tally.received, ms, "repaired in part, going on");
                self.repair.schedule(peer, env.now.mono);
            }
            Ending::Withheld if tally.declined > 0 => {
                tracing::warn!(peer = %self.meta.membership.shown_name(peer), keys = tally.declined, "repaired in part: the disk has no space for values");
                self.repair.pause_for_space(session, env.now.mono);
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
            Ending::Failed(failure @ (Failure::PeerGone | Failure::Replaced | Failure::Stopping)) => {
                tracing::debug!(peer = %self.meta.membership.shown_name(peer), %failure, "session ended");
            }
            Ending::Failed(failure) => {
                tracing::warn!(peer = %self.meta.membership.shown_name(peer), %failure, ms, "session ended");
                match failure {
                    Failure::Overlong => self.repair.schedule(peer, env.now.mono),
                    Failure::ViewLost | Failure::Find(merkle::DiffError::Snapshot(_)) | Failure::Store(_) => {
                        self.repair.back_off(peer, env.now.mono, false);
                    }
                    _ => self.repair.back_off(peer, env.now.mono, true),
                }
            }
        }
    }

    /// The peer, or this node itself, is repairing with somebody else.
    fn try_again(&mut self, peer: NodeId, env: Env<'_>) {
        self.repair.retry_busy(peer, !self.meta.caught_up, env.now.mono, &mut self.rng);
    }

    fn aborted(&mut self, peer: NodeId, reason: AbortReason, env: Env<'_>) {
        match reason {
            AbortReason::NotMember => self.tell_membership(peer),
            AbortReason::Busy => self.try_again(peer, env),
            AbortReason::Overlong => self.repair.schedule(peer, env.now.mono),
            AbortReason::ViewLost => self.repair.back_off(peer, env.now.mono, false),
            // Its next incarnation begins again.
            AbortReason::Stopped | AbortReason::Protocol | AbortReason::TimedOut | AbortReason::Unequal => {
                self.repair.back_off(peer, env.now.mono, true);
            }
        }
    }

    /// The two were identical as of the session's start.
    fn proven(&mut self, session: &Session, env: Env<'_>) {
        let peer = session.peer();
        self.note_proof(peer, session.started().wall_ms, env.now.mono);
        self.merge_vector(session, env);
    }

    fn membership_first(&mut self, peer: NodeId, membership: &crate::membership::Membership, env: Env<'_>) {
        let changed = self.merge_membership(membership, env);
        self.tell_membership(peer);
        // Equal after one exchange. Were it not, the pauses keep two nodes from spinning.
        let pause = match (changed, self.is_large()) {
            (true, false) => Duration::ZERO,
            (false, false) => {
                self.repair.first_retry_pause(peer, &mut self.rng).unwrap_or(Duration::from_millis(250))
            }
            // Where a thousand members start, the membership is another again and again for a moment.
            (_, true) => MEMBERSHIP_PAUSE.mul_f64(self.rng.random_range(1.0..2.0)),
        };
        self.repair.retry(peer, env.now.mono + pause);
    }

    /// The peer's watermark or horizon was another: both have the greater now, and open again.
    fn marks_first(&mut self, peer: NodeId, env: Env<'_>) {
        let pause = MARKS_PAUSE.mul_f64(self.rng.random_range(1.0..2.0));
        self.repair.retry(peer, env.now.mono + pause);
    }

    pub(super) fn heard_of(&mut self, peer: NodeId, behind: bool, root: merkle::RangeDigest) {
        let known = self.peers.entry(peer).or_default();
        if known.root != Some(root) || known.behind != Some(behind) {
            self.changed = true;
        }
        (known.root, known.behind) = (Some(root), Some(behind));
    }
}
