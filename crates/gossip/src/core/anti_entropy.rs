//! Drives anti-entropy sessions: opens them, passes them frames, executes their actions and handles their
//! outcomes. [`crate::repair::RepairScheduler`] decides which sessions run.

use std::time::Duration;

use model::NodeId;
use rand::RngExt;
use storage::Seq;

use super::{Action, Core, Env, PendingOp};
use crate::liveness::LivenessState;
use crate::quorum::KeyResponse;
use crate::rules::Rule;
use crate::session::{
    AbortReason, Direction, OpenRequest, OpenResponse, Session, SessionAction, SessionEnv, SessionError,
    SessionFrame, SessionId, SessionOutcome, SessionParams,
};
use crate::stability::MergeMode;
use crate::wire::Frame;

/// The delay between two steps in which the store writes deferred index keys. It leaves most of the engine's
/// time to clients.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(2);

/// The age from which a repair's traffic counts as evidence that the peer is alive. If the peer then fails,
/// the session's timeout detects it.
const LONG_REPAIR_THRESHOLD: Duration = Duration::from_secs(1);

impl Core {
    pub(super) fn poll_sessions(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        self.end_outdated_sessions(env);
        for (id, failure) in self.repair.timed_out_sessions(now) {
            self.fail_session(id, failure, env);
        }
        self.resume_sessions(env);
        self.repair.sample_throughput(now);
        while let Some(id) = self.repair.preempt(now) {
            self.preempt_session(id, env);
        }
        while self.can_repair()
            && self.store_has_gc_bounds()
            && self.repair.next_pick_deadline().is_some_and(|deadline| deadline <= now)
        {
            let (live, caught_up, peers) = (self.live_peers(), self.meta.caught_up, &self.peers);
            let can_overlap =
                |peer| caught_up || peers.get(&peer).is_none_or(|peer_state| peer_state.behind != Some(true));
            let Some(peer) = self.repair.pick(now, &live, can_overlap, &mut self.rng) else { break };
            self.start_session(peer, env);
        }
    }

    /// Makes the store write its deferred index keys once no repair is adding more.
    pub(super) fn poll_maintenance(&mut self, env: Env<'_>) {
        if !env.store.has_deferred_index_keys() || self.is_repairing() || self.store_error.is_some() {
            self.maintenance_deadline = None;
        } else if self.maintenance_deadline.is_none_or(|deadline| deadline <= env.now.mono) {
            self.maintenance_deadline = Some(env.now.mono + MAINTENANCE_INTERVAL);
            self.actions.push_back(Action::Maintain);
        }
    }

    /// Detects writes by polling the store's sequence number. This catches every write, even one whose client
    /// did not wait for the result.
    pub(super) fn poll_store_writes(&mut self, env: Env<'_>) {
        let seq = env.store.last_assigned_seq();
        if std::mem::replace(&mut self.last_seen_seq, seq) != seq {
            self.reset_session_interval(env);
            self.handle_store_changed(env);
        }
    }

    /// Cancels the idle slowdown after a change, so that sessions start at the configured interval again.
    pub(super) fn reset_session_interval(&mut self, env: Env<'_>) {
        self.repair.reset_interval(env.now.mono, &mut self.rng);
    }

    /// Gives each session that has more work one turn, as far as the governor allows.
    fn resume_sessions(&mut self, env: Env<'_>) {
        for _ in 0..self.repair.runnable_count() {
            let session_env = self.session_env(env);
            let Some(id) = self.repair.next_runnable(env.now.mono) else { break };
            let Some(session) = self.repair.session_mut(id) else { continue };
            let actions = session.resume(session_env);
            self.run_session_actions(id, actions, env);
        }
        for id in self.repair.poll_throttled_keepalives(env.now.mono) {
            self.send_keepalive(id, env);
        }
    }

    fn send_keepalive(&mut self, id: SessionId, env: Env<'_>) {
        self.run_session_actions(
            id,
            vec![SessionAction::Send { frame: SessionFrame::KEEPALIVE, after_durable: Seq::default() }],
            env,
        );
    }

    pub(super) fn handle_partial_frame(&mut self, peer: NodeId, bytes: u64, env: Env<'_>) {
        self.repair.record_partial_frame(peer, bytes, env.now.mono);
        self.has_session_progress |= self.repair.is_repairing_with(peer);
        self.record_transfer(peer, true, env);
    }

    /// Records that session data has arrived, and sends a keepalive if `acknowledge` is set and one is due.
    /// The data shows that the peer is alive even if its heartbeats are delayed by the transfer.
    fn record_transfer(&mut self, peer: NodeId, acknowledge: bool, env: Env<'_>) {
        let is_long = |session: &Session| env.now.mono >= session.started_at().mono + LONG_REPAIR_THRESHOLD;
        if self.repair.session_with(peer).is_some_and(|session| !session.is_check_only() && is_long(session))
        {
            self.liveness.record_transfer(env.now, peer);
        }
        if let Some(id) = self.repair.receiving_keepalive(peer, env.now.mono).filter(|_| acknowledge) {
            self.send_keepalive(id, env);
        }
    }

    fn session_env<'a>(&self, env: Env<'a>) -> SessionEnv<'a> {
        SessionEnv { now: env.now, store: env.store, budget: self.repair.budget(env.now.mono) }
    }

    /// Returns whether any session is searching for differences or exchanging data.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_repairing()
    }

    /// Returns whether another repair may start. A repair between two nodes that are both behind must run
    /// alone.
    fn has_permit(&self, peer_behind: bool) -> bool {
        self.repair.has_permit(self.meta.caught_up || !peer_behind)
    }

    pub(super) fn request_repair(&mut self, peer: NodeId, env: Env<'_>) {
        if peer != self.meta.node && self.meta.membership.contains(peer) {
            self.reset_session_interval(env);
            self.repair.request(peer, env.now.mono);
        }
    }

    fn session_params(&mut self, peer: NodeId) -> SessionParams {
        let (membership_version, diff_preference) =
            (self.gc.membership_version, self.config.sessions.diff_preference);
        let stability = self.stability_for(peer);
        SessionParams {
            peer,
            membership_version,
            behind: !self.meta.caught_up,
            diff_preference,
            stability,
            rules: self.config.rules,
        }
    }

    fn start_session(&mut self, peer: NodeId, env: Env<'_>) {
        self.ensure_membership_sent(peer);
        let id = SessionId { initiator: self.meta.node, number: self.rng.random() };
        let params = self.session_params(peer);
        match Session::initiate(id, params, self.session_env(env)) {
            Ok((session, actions)) => {
                self.repair.insert(session, env.now.mono);
                self.status_dirty = true;
                self.run_session_actions(id, actions, env);
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to start a session");
                self.reset_sent_seq(peer);
            }
        }
    }

    pub(super) fn handle_session_frame(
        &mut self,
        from: NodeId,
        id: SessionId,
        body: SessionFrame,
        env: Env<'_>,
    ) {
        if let SessionFrame::Open(open) = body {
            return self.handle_open(from, id, &open, env);
        }
        // A frame is accepted only for an open session, and only from that session's peer
        // (`Rule::PurgeAfterGrace`).
        let session_env = self.session_env(env);
        let Some(session) = self.repair.session(id).filter(|candidate| candidate.peer() == from) else {
            // Send an abort if the peer expects a response, so that it does not wait for its timeout.
            let expects_response = match &body {
                SessionFrame::Abort(_) | SessionFrame::Done { .. } => false,
                SessionFrame::Opened(opened) => matches!(opened, OpenResponse::Different { .. }),
                _ => true,
            };
            // One abort per session is enough, however many frames were in flight.
            if expects_response && self.last_rejected_session.replace(id) != Some(id) {
                let body = SessionFrame::Abort(AbortReason::TimedOut);
                self.send(from, Frame::Session { id, body });
            }
            return;
        };
        let (is_opening, span) = (session.is_opening(), session.span().clone());
        let _guard = span.enter();
        self.repair.record_frame(id, Direction::Received, &body, env.now.mono);
        self.has_session_progress = true;
        if let SessionFrame::Opened(opened) = &body
            && is_opening
        {
            // Another repair may have started since the open request was sent.
            if matches!(opened, OpenResponse::Different { behind, .. } if !self.has_permit(*behind)) {
                return self.abort_as_busy(id, env);
            }
            self.handle_opened(from, id, opened, env);
        }
        let Some(session) = self.repair.session_mut(id) else { return };
        let is_data = body.data_bytes() > 0;
        let actions = session.handle_frame(body, session_env);
        self.run_session_actions(id, actions, env);
        self.record_transfer(from, is_data, env);
    }

    /// Applies the stability information in the response to an open request.
    fn handle_opened(&mut self, from: NodeId, id: SessionId, opened: &OpenResponse, env: Env<'_>) {
        // The response identifies members by their index in the membership, which may have changed since.
        if self.repair.session(id).map(Session::membership_version) != Some(self.gc.membership_version) {
            return;
        }
        match opened {
            OpenResponse::Identical { stability, .. } | OpenResponse::Different { stability, .. } => {
                let vector = self.apply_peer_stability(from, stability, env);
                if let Some(session) = self.repair.session_mut(id) {
                    session.set_peer_vector(vector);
                }
            }
            OpenResponse::GcBoundsMismatch(stability) => {
                self.apply_peer_stability(from, stability, env);
                self.raise_gc_bounds(stability.gc_bounds(), env);
            }
            OpenResponse::MembershipMismatch(_) | OpenResponse::Busy => return,
        }
        self.finish_startup_wait();
    }

    fn handle_open(&mut self, from: NodeId, id: SessionId, open: &OpenRequest, env: Env<'_>) {
        let session_frame = |body| Frame::Session { id, body };
        if self.repair.session(id).is_some_and(|session| session.peer() == from) {
            return self.fail_session(id, SessionError::Protocol("duplicate open request"), env);
        }
        if id.initiator != from || self.repair.session(id).is_some() {
            return self.send(from, session_frame(SessionFrame::Abort(AbortReason::Protocol)));
        }
        if open.membership_version != self.gc.membership_version {
            let membership = Box::new(self.meta.membership.clone());
            return self.send(
                from,
                session_frame(SessionFrame::Opened(OpenResponse::MembershipMismatch(membership))),
            );
        }
        if self.store_error.is_some() {
            // `Busy` would invite a retry, but a failed store accepts no more data.
            return self.send(from, session_frame(SessionFrame::Abort(AbortReason::Stopped)));
        }
        if !self.can_repair() {
            return self.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
        }
        let vector = self.apply_peer_stability(from, &open.stability, env);
        self.finish_startup_wait();
        let local_bounds = self.meta.stability.gc_bounds();
        if open.stability.gc_bounds() != local_bounds {
            self.raise_gc_bounds(open.stability.gc_bounds(), env);
            let stability = self.stability_for(from);
            return self
                .send(from, session_frame(SessionFrame::Opened(OpenResponse::GcBoundsMismatch(stability))));
        }
        // The root keeps changing until the store has applied the GC bounds.
        if !self.store_has_gc_bounds() || !self.try_free_slot(from, env) {
            return self.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
        }
        self.record_peer_root(from, open.behind, open.tree.root);
        let declines = self.should_decline(from, open.behind, env);
        let params = self.session_params(from);
        match Session::respond(id, params, open, vector, declines, self.session_env(env)) {
            Ok(Some((session, actions))) => {
                self.repair.insert(session, env.now.mono);
                self.repair.record_frame(
                    id,
                    Direction::Received,
                    &SessionFrame::Open(Box::new(open.clone())),
                    env.now.mono,
                );
                self.status_dirty = true;
                self.run_session_actions(id, actions, env);
            }
            Ok(None) => {
                self.reset_sent_seq(from);
                self.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to accept a session");
                self.reset_sent_seq(from);
                self.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
            }
        }
    }

    /// Returns whether to decline a repair that `peer` requests. While this node has an unanswered open
    /// request, it yields only to peers with a smaller ID. A cycle of open requests therefore breaks at its
    /// smallest member.
    fn should_decline(&self, peer: NodeId, peer_behind: bool, env: Env<'_>) -> bool {
        let now = env.now.mono;
        !self.has_permit(peer_behind)
            || self.repair.is_backed_off(peer, now)
            || (peer > self.meta.node && self.repair.has_unanswered_open(now))
    }

    /// Makes a slot available for a session that `peer` initiates, and returns whether that succeeded.
    ///
    /// If two open requests cross, the request from the smaller ID wins. An older session that the same peer
    /// initiated is ended, because the peer has abandoned it.
    fn try_free_slot(&mut self, peer: NodeId, env: Env<'_>) -> bool {
        let local_id = self.meta.node;
        let existing = self.repair.session_with(peer).map(|session| (session.id(), session.is_opening()));
        match existing {
            None => self.repair.has_free_slot(),
            Some((id, _)) if id.initiator == peer => {
                self.end_session(id, &SessionOutcome::Failed(SessionError::Replaced), env);
                true
            }
            Some((id, true)) if peer < local_id => {
                self.end_session(id, &SessionOutcome::Busy, env);
                true
            }
            Some(_) => false,
        }
    }

    pub(super) fn handle_session_stored(&mut self, id: SessionId, env: Env<'_>) {
        let session_env = self.session_env(env);
        if let Some(session) = self.repair.session_mut(id) {
            let actions = session.handle_stored(session_env);
            self.run_session_actions(id, actions, env);
        }
    }

    pub(super) fn handle_durable(&mut self, op: u64, env: Env<'_>) {
        let (id, seq) = match self.pending_ops.remove(&op) {
            Some(PendingOp::Flush(id, seq)) => (id, seq),
            Some(PendingOp::Publish(timestamp)) => return self.finish_publication(timestamp, env),
            Some(PendingOp::ReplicaWriteFlush { from, request_id }) => {
                return self.send_key_response(from, request_id, KeyResponse::Stored);
            }
            _ => return,
        };
        let session_env = self.session_env(env);
        if let Some(session) = self.repair.session_mut(id) {
            let actions = session.handle_flushed(seq, session_env);
            self.run_session_actions(id, actions, env);
        }
    }

    fn run_session_actions(&mut self, id: SessionId, actions: Vec<SessionAction>, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        for action in actions {
            match action {
                SessionAction::Send { frame, after_durable: after } => {
                    self.repair.record_frame(id, Direction::Sent, &frame, env.now.mono);
                    self.send_after(peer, Frame::Session { id, body: frame }, after);
                }
                SessionAction::Merge(entries) => {
                    self.merge_entries(peer, PendingOp::Session(id), entries, env)
                }
                SessionAction::Quarantine(entries) => self.quarantine(peer, id, entries),
                SessionAction::ScheduleResume => self.repair.make_runnable(id),
                SessionAction::Flush(seq) if !self.config.rules.is_enabled(Rule::PublishOnlyDurable) => {
                    let session_env = self.session_env(env);
                    let Some(session) = self.repair.session_mut(id) else { return };
                    let actions = session.handle_flushed(seq, session_env);
                    self.run_session_actions(id, actions, env);
                }
                SessionAction::Flush(seq) => {
                    let op = self.register_op(PendingOp::Flush(id, seq));
                    self.actions.push_back(Action::AwaitDurable { op, seq });
                }
                SessionAction::End(outcome) => self.end_session(id, &outcome, env),
            }
        }
    }

    fn fail_session(&mut self, id: SessionId, failure: SessionError, env: Env<'_>) {
        if let Some(session) = self.repair.session_mut(id) {
            let actions = session.fail(failure);
            self.run_session_actions(id, actions, env);
        }
    }

    /// Aborts a session without counting it as a failure. Both sides retry soon.
    pub(super) fn abort_as_busy(&mut self, id: SessionId, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        self.send(peer, Frame::Session { id, body: SessionFrame::Abort(AbortReason::Busy) });
        self.end_session(id, &SessionOutcome::Busy, env);
    }

    /// Aborts a session to give other sessions a turn.
    fn preempt_session(&mut self, id: SessionId, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        tracing::info!(peer = %self.meta.membership.display_name(peer), "session preempted in favor of older sessions");
        self.abort_as_busy(id, env);
    }

    pub(super) fn end_session_with(&mut self, peer: NodeId, env: Env<'_>) {
        if let Some(id) = self.repair.session_with(peer).map(Session::id) {
            self.end_session(id, &SessionOutcome::Failed(SessionError::PeerGone), env);
        }
    }

    pub(super) fn end_all_sessions(&mut self, env: Env<'_>) {
        for id in self.repair.sessions().map(Session::id).collect::<Vec<_>>() {
            self.fail_session(id, SessionError::Stopping, env);
        }
    }
}

// Handling the outcome of a session: recording evidence, retrying or backing off.

/// A repair of at most this many keys is not logged, unless it is the first since the peer came up.
const LOG_KEYS_THRESHOLD: u64 = 16;
/// The delay before a session is retried after a mismatch of GC bounds. It gives the store time to apply the
/// new bounds.
const GC_BOUNDS_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The delay before a session is retried after a membership mismatch in a large cluster.
const MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Core {
    pub(super) fn end_session(&mut self, id: SessionId, outcome: &SessionOutcome, env: Env<'_>) {
        let has_backlog = self.repair.is_slow_upload(id);
        let Some(session) = self.repair.remove(id, env.now.mono) else { return };
        session.release_snapshot(env.store);
        self.status_dirty = true;
        let (peer, counters) = (session.peer(), session.counters());
        self.gc.resurrections_blocked += counters.refused_siblings;
        if !matches!(
            outcome,
            SessionOutcome::Identical
                | SessionOutcome::Partial
                | SessionOutcome::Withheld
                | SessionOutcome::GcBoundsMismatch
        ) {
            self.reset_sent_seq(peer);
        }
        self.gc.saw_all_behind |= session.merge_mode() == MergeMode::AllBehind;
        if let Some(root) = session.peer_root() {
            self.record_peer_root(peer, session.is_peer_behind(), root);
        }
        let is_busy = matches!(outcome, SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy));
        let is_check = matches!(outcome, SessionOutcome::Identical)
            && session.is_check_only()
            && !session.is_peer_behind();
        if is_check && session.peer_root() == Some(env.store.root()) {
            self.repair.record_identical(peer);
        } else if !is_check && !is_busy && !matches!(outcome, SessionOutcome::GcBoundsMismatch) {
            self.reset_session_interval(env);
        }
        self.handle_session_outcome(&session, outcome, env);
        self.repair.record_outcome(&session, outcome, env.now.mono);
        if matches!(outcome, SessionOutcome::Identical) {
            self.check_handover_complete(&session, env);
        }
        self.liveness.finish_transfer(peer);
        // If the heartbeats have stopped too, the connection was kept only for this session.
        let timed_out =
            matches!(outcome, SessionOutcome::Failed(SessionError::TimedOut | SessionError::TooSlow));
        let is_down = self.liveness.state(peer) == LivenessState::Down;
        let is_unreachable = timed_out && (is_down || self.liveness.connection_only_since(peer).is_some());
        // Megabytes of a preempted session may still be queued on a slow link. Only closing the connection
        // discards them.
        if is_unreachable || (is_busy && has_backlog) {
            self.actions.push_back(Action::Disconnect { peer, permanent: false });
        }
    }

    /// Logs how a session ended, and schedules what follows.
    fn handle_session_outcome(&mut self, session: &Session, outcome: &SessionOutcome, env: Env<'_>) {
        let (peer, counters) = (session.peer(), session.counters());
        let elapsed_ms = (env.now.mono.saturating_sub(session.started_at().mono)).as_millis() as u64;
        match outcome {
            SessionOutcome::Identical => {
                // No more entries are expected, even if earlier sessions were interrupted.
                env.store.set_expected_entries(0);
                // A few differing keys are normally just writes that were in flight when the snapshots were
                // taken. They are worth logging only if the peer has just come back.
                let is_first_session =
                    std::mem::take(&mut self.peers.entry(peer).or_default().needs_first_session);
                if counters.differing_keys > if is_first_session { 0 } else { LOG_KEYS_THRESHOLD } {
                    tracing::info!(peer = %self.meta.membership.display_name(peer), named = counters.differing_keys, sent = counters.sent, received = counters.received, ms = elapsed_ms, "repaired");
                }
                self.handle_verified_in_sync(session, env);
            }
            SessionOutcome::Partial => {
                tracing::info!(peer = %self.meta.membership.display_name(peer), named = counters.differing_keys, sent = counters.sent, received = counters.received, ms = elapsed_ms, "repaired in part, going on");
                self.repair.schedule(peer, env.now.mono);
            }
            SessionOutcome::Withheld if counters.declined_keys > 0 => {
                tracing::warn!(peer = %self.meta.membership.display_name(peer), keys = counters.declined_keys, "repaired in part: the disk has no space for values");
                self.repair.back_off_for_full_disk(session, env.now.mono);
            }
            SessionOutcome::Withheld => {
                tracing::info!(peer = %self.meta.membership.display_name(peer), named = counters.differing_keys, received = counters.received, ms = elapsed_ms,
                    "repaired in part: neither side can determine whether some entries were superseded");
            }
            SessionOutcome::MembershipMismatch(membership) => {
                self.handle_membership_mismatch(peer, membership, env)
            }
            SessionOutcome::GcBoundsMismatch => self.handle_gc_bounds_mismatch(peer, env),
            SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy) => self.retry_busy(peer, env),
            SessionOutcome::Aborted(reason) => {
                tracing::info!(peer = %self.meta.membership.display_name(peer), %reason, "the peer ended the session");
                self.handle_peer_abort(peer, *reason, env);
            }
            SessionOutcome::Failed(
                failure @ (SessionError::PeerGone | SessionError::Replaced | SessionError::Stopping),
            ) => {
                tracing::debug!(peer = %self.meta.membership.display_name(peer), %failure, "session ended");
            }
            SessionOutcome::Failed(failure) => {
                tracing::warn!(peer = %self.meta.membership.display_name(peer), %failure, ms = elapsed_ms, "session ended");
                match failure {
                    SessionError::TooSlow => self.repair.schedule(peer, env.now.mono),
                    SessionError::SnapshotLost
                    | SessionError::Diff(merkle::DiffError::Snapshot(_))
                    | SessionError::Store(_) => {
                        self.repair.back_off(peer, env.now.mono, false);
                    }
                    _ => self.repair.back_off(peer, env.now.mono, true),
                }
            }
        }
    }

    /// Schedules a retry because the peer or this node is busy with another repair.
    fn retry_busy(&mut self, peer: NodeId, env: Env<'_>) {
        self.repair.retry_busy(peer, !self.meta.caught_up, env.now.mono, &mut self.rng);
    }

    fn handle_peer_abort(&mut self, peer: NodeId, reason: AbortReason, env: Env<'_>) {
        match reason {
            AbortReason::NotMember => self.send_membership(peer),
            AbortReason::Busy => self.retry_busy(peer, env),
            AbortReason::TooSlow => self.repair.schedule(peer, env.now.mono),
            AbortReason::SnapshotLost => self.repair.back_off(peer, env.now.mono, false),
            // The backoff is reset when the peer restarts.
            AbortReason::Stopped
            | AbortReason::Protocol
            | AbortReason::TimedOut
            | AbortReason::RemainderMismatch => {
                self.repair.back_off(peer, env.now.mono, true);
            }
        }
    }

    /// Records that this node and the peer were identical as of the session's start.
    fn handle_verified_in_sync(&mut self, session: &Session, env: Env<'_>) {
        let peer = session.peer();
        self.record_verified_in_sync(peer, session.started_at().wall_ms, env.now.mono);
        self.merge_peer_vector(session, env);
    }

    fn handle_membership_mismatch(
        &mut self,
        peer: NodeId,
        membership: &crate::membership::Membership,
        env: Env<'_>,
    ) {
        let changed = self.merge_membership(membership, env);
        self.send_membership(peer);
        // One exchange should make the memberships equal. If it does not, the delay prevents a busy loop.
        let delay = match (changed, self.is_large_cluster()) {
            (true, false) => Duration::ZERO,
            (false, false) => {
                self.repair.first_retry_delay(peer, &mut self.rng).unwrap_or(Duration::from_millis(250))
            }
            // While a thousand members start, the membership changes continuously for a short time.
            (_, true) => MEMBERSHIP_RETRY_DELAY.mul_f64(self.rng.random_range(1.0..2.0)),
        };
        self.repair.retry(peer, env.now.mono + delay);
    }

    /// Schedules a retry after a mismatch of GC bounds. Both sides have now adopted the higher bounds.
    fn handle_gc_bounds_mismatch(&mut self, peer: NodeId, env: Env<'_>) {
        let delay = GC_BOUNDS_RETRY_DELAY.mul_f64(self.rng.random_range(1.0..2.0));
        self.repair.retry(peer, env.now.mono + delay);
    }

    pub(super) fn record_peer_root(&mut self, peer: NodeId, behind: bool, root: merkle::RangeDigest) {
        let peer_state = self.peers.entry(peer).or_default();
        if peer_state.root != Some(root) || peer_state.behind != Some(behind) {
            self.status_dirty = true;
        }
        (peer_state.root, peer_state.behind) = (Some(root), Some(behind));
    }
}
