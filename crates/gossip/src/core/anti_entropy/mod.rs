//! Drives anti-entropy sessions: opens them, passes them frames, executes their actions and handles their
//! outcomes. [`crate::repair::RepairScheduler`] decides which sessions run.
//!
//! A session first compares the Merkle roots of two nodes. If they differ, the session becomes a *repair*,
//! which finds and transfers the differences. A node is *behind* if it may lack data that the other members
//! assume it has; otherwise it is *caught up*. The *GC bounds* are the times up to which tombstones and
//! expired values are garbage-collected. Two nodes can compare roots only if their stores have applied the
//! same bounds.

mod opening;
mod outcome;
mod transfer;

use std::time::Duration;

use model::NodeId;
use storage::Seq;

pub(super) use self::transfer::TransferPolicy;
use super::local::LocalNode;
use super::timers::Timer;
use super::{Action, Core, Env, PendingOp, ingest};
use crate::repair::RepairScheduler;
use crate::repair::session::{
    AbortReason, Direction, FinishedStep, OpenResponse, Session, SessionAction, SessionEnv, SessionError,
    SessionFrame, SessionId, SessionOutcome, TransferOptions,
};
use crate::rules::Rule;
use crate::wire::Frame;

/// The pause between two batches of deferred updates to the store's key index (its ordered list of keys). The
/// pause leaves most of the storage engine's time to clients.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(2);
/// Once a repair has run this long, its traffic counts as a sign that the peer is alive, like a heartbeat. If
/// the peer then fails, the session's timeout detects the failure.
const LONG_REPAIR_THRESHOLD: Duration = Duration::from_secs(1);

impl Core {
    pub(super) fn next_session_deadline(&self) -> Option<Duration> {
        let can_start = self.node.is_active_member() && self.gc.has_store_applied_gc_bounds(&self.node);
        let next_start = if can_start { self.repair.next_session_start_at() } else { None };
        next_start.into_iter().chain(self.repair.next_deadline()).min()
    }

    pub(super) fn poll_sessions(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        self.abort_outdated_sessions(env);
        for (id, failure) in self.repair.timed_out_sessions(now) {
            self.fail_session(id, failure, env);
        }
        self.resume_sessions(env);
        self.repair.sample_throughput(now);
        while let Some(id) = self.repair.preempt(now) {
            self.preempt_session(id, env);
        }
        while self.node.is_active_member()
            && self.gc.has_store_applied_gc_bounds(&self.node)
            && self.repair.next_session_start_at().is_some_and(|deadline| deadline <= now)
        {
            let (live_peers, caught_up, peers) =
                (self.peers.live_peers(&self.node), self.node.meta.caught_up, &self.peers);
            // If this node and the peer are both behind, their repair must run alone. Its outcome depends on
            // the final state of both stores, which a concurrent repair could change.
            let can_repair_concurrently_with = |peer| caught_up || peers.reported_behind(peer) != Some(true);
            let Some(peer) =
                self.repair.pick_peer(now, &live_peers, can_repair_concurrently_with, &mut self.node.rng)
            else {
                break;
            };
            self.start_session(peer, env);
        }
    }

    /// Makes the store write the key index updates that it deferred during repairs. Waits until no repair is
    /// running, because a running repair would defer more updates.
    pub(super) fn poll_maintenance(&mut self, env: Env<'_>) {
        if !env.store.has_deferred_index_keys() || self.is_repairing() || self.node.store_error.is_some() {
            self.node.timers.stop(Timer::Maintenance);
        } else if self.node.timers.get(Timer::Maintenance).is_none_or(|deadline| deadline <= env.now.mono) {
            self.node.timers.set(Timer::Maintenance, env.now.mono + MAINTENANCE_INTERVAL);
            self.node.emit(Action::Maintain);
        }
    }

    /// Detects writes by polling the store's sequence number. This catches every write, even one whose client
    /// did not wait for the result.
    pub(super) fn poll_store_writes(&mut self, env: Env<'_>) {
        let seq = env.store.last_assigned_seq();
        if std::mem::replace(&mut self.last_polled_seq, seq) != seq {
            self.repair.reset_session_interval(env.now.mono, &mut self.node.rng);
            self.gc.handle_store_changed(env);
        }
    }

    /// Gives one turn to each session that has more work, unless repairs are being throttled.
    fn resume_sessions(&mut self, env: Env<'_>) {
        for _ in 0..self.repair.runnable_count() {
            let Some(id) = self.repair.next_runnable(env.now.mono) else { break };
            let Some(session) = self.repair.session_mut(id) else { continue };
            session.resume(env.now.mono);
            self.poll_session(id, env);
        }
        for id in self.repair.poll_throttled_keepalives(env.now.mono) {
            self.send_keepalive(id, env);
        }
    }

    fn send_keepalive(&mut self, id: SessionId, env: Env<'_>) {
        self.run_session_actions(
            id,
            vec![SessionAction::Send { frame: SessionFrame::KEEPALIVE, required_seq: Seq::default() }],
            env,
        );
    }

    /// Records progress on a large frame from `peer` that has not arrived completely yet.
    pub(super) fn handle_partial_frame(&mut self, peer: NodeId, bytes: u64, env: Env<'_>) {
        self.repair.record_partial_frame(peer, bytes, env.now.mono);
        if self.repair.is_repairing_with(peer) {
            self.status_timer.record_session_progress();
        }
        let may_send_keepalive = true;
        self.record_transfer(peer, may_send_keepalive, env);
    }

    /// Records that session data has arrived from `peer`. The data shows that the peer is alive, even if the
    /// transfer delays its heartbeats. If `may_send_keepalive` is set, also sends a keepalive when it is due.
    /// The keepalive tells the peer that the data is arriving.
    fn record_transfer(&mut self, peer: NodeId, may_send_keepalive: bool, env: Env<'_>) {
        let is_long_running =
            |session: &Session| env.now.mono >= session.started_at().mono + LONG_REPAIR_THRESHOLD;
        if self
            .repair
            .session_with(peer)
            .is_some_and(|session| !session.has_only_compared_roots() && is_long_running(session))
        {
            self.peers.record_transfer(peer, env);
        }
        if let Some(id) =
            self.repair.session_due_for_keepalive(peer, env.now.mono).filter(|_| may_send_keepalive)
        {
            self.send_keepalive(id, env);
        }
    }

    fn session_env<'a>(&self, peer: NodeId, env: Env<'a>) -> SessionEnv<'a> {
        let options = TransferOptions {
            sends_extended: self.type_support.is_confirmed(peer),
            sends_ttl_updates: self.node.config.rules.is_enabled(Rule::DeltaCarriesTtlUpdate),
            ..self.transfer_policy.options(peer, self.peers.capabilities(peer))
        };
        let budget = self.repair.budget(peer, self.peers.capabilities(peer), env.now.mono);
        SessionEnv { now: env.now, store: env.store, budget, options }
    }

    /// Calls `handle` with the session, unless it has ended.
    fn with_session<T>(
        &mut self,
        id: SessionId,
        env: Env<'_>,
        handle: impl FnOnce(&mut Session, SessionEnv<'_>) -> T,
    ) -> Option<T> {
        let session_env = self.session_env(self.repair.session(id)?.peer(), env);
        Some(handle(self.repair.session_mut(id)?, session_env))
    }

    /// Returns whether any session is searching for differences or exchanging data.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_repairing()
    }

    pub(super) fn handle_session_frame(
        &mut self,
        from: NodeId,
        id: SessionId,
        body: SessionFrame,
        env: Env<'_>,
    ) {
        if let SessionFrame::Open(open) = body {
            return self.handle_open_request(from, id, &open, env);
        }
        // Accept a frame only for an open session, and only from that session's peer. Garbage collection
        // keeps tombstones on disk for the sessions that are open, but not for those that have ended. A late
        // frame of an ended session could therefore carry a deleted value whose tombstone is gone, and so
        // resurrect that value (`Rule::PurgeAfterGrace`).
        let Some(session) = self.repair.session(id).filter(|candidate| candidate.peer() == from) else {
            // The session is unknown here, for example because it has timed out. Send an abort if the peer
            // expects a response, so that the peer does not keep waiting.
            let expects_response = match &body {
                SessionFrame::Abort(_) | SessionFrame::Done { .. } => false,
                SessionFrame::Opened(opened) => matches!(opened, OpenResponse::Different { .. }),
                _ => true,
            };
            // One abort per session is enough, however many frames were in flight.
            if expects_response && self.last_rejected_session.replace(id) != Some(id) {
                let body = SessionFrame::Abort(AbortReason::TimedOut);
                self.node.send(from, Frame::Session { id, body });
            }
            return;
        };
        let (is_opening, span) = (session.is_opening(), session.span().clone());
        let _guard = span.enter();
        self.repair.record_frame(id, Direction::Received, &body, env.now.mono);
        self.status_timer.record_session_progress();
        if let SessionFrame::Opened(opened) = &body
            && is_opening
        {
            // The roots differ, so this session would become a repair. But another repair may have started
            // since the open request was sent, and left no capacity for this one.
            if matches!(opened, OpenResponse::Different { behind, .. } if !self.can_start_repair(*behind)) {
                return self.abort_as_busy(id, env);
            }
            self.handle_open_response(from, id, opened, env);
        }
        let has_data = body.data_bytes() > 0;
        if has_data {
            self.send_claim_if_due(id, env);
        }
        let Some(actions) = self.with_session(id, env, |session, env| session.handle_frame(body, env)) else {
            return;
        };
        self.run_session_actions(id, actions, env);
        self.record_transfer(from, has_data, env);
    }

    pub(super) fn handle_session_entries_stored(&mut self, id: SessionId, env: Env<'_>) {
        if let Some(session) = self.repair.session_mut(id) {
            session.handle_stored(env.now.mono);
            self.poll_session(id, env);
        }
    }

    pub(super) fn handle_session_flushed(&mut self, id: SessionId, seq: Seq, env: Env<'_>) {
        if let Some(actions) = self.with_session(id, env, |session, env| session.handle_flushed(seq, env)) {
            self.run_session_actions(id, actions, env);
        }
    }

    /// Executes the actions of a step. They are dropped if the session has ended, for the same reason as a late
    /// frame.
    pub(super) fn handle_repair_step(&mut self, step: FinishedStep, env: Env<'_>) {
        let id = step.session();
        let Some(session) = self.repair.session_mut(id) else { return };
        let _guard = session.span().clone().entered();
        let actions = session.handle_step(step, env.now.mono);
        self.status_timer.record_session_progress();
        self.run_session_actions(id, actions, env);
    }

    fn run_session_actions(&mut self, id: SessionId, actions: Vec<SessionAction>, env: Env<'_>) {
        self.execute_session_actions(id, actions, env);
        self.poll_session(id, env);
    }

    /// Lets a session handle its queued events, until it starts a step or must wait.
    fn poll_session(&mut self, id: SessionId, env: Env<'_>) {
        self.repair.record_work(env.now.mono);
        while let Some(actions) = self.with_session(id, env, Session::poll).flatten() {
            self.execute_session_actions(id, actions, env);
        }
        self.repair.record_work(env.now.mono);
        self.repair.resume_after_pause(id, env.now.mono);
    }

    fn execute_session_actions(&mut self, id: SessionId, actions: Vec<SessionAction>, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        for action in actions {
            match action {
                SessionAction::Send { frame, required_seq } => {
                    self.repair.record_frame(id, Direction::Sent, &frame, env.now.mono);
                    self.node.send_when_durable(peer, Frame::Session { id, body: frame }, required_seq);
                }
                SessionAction::RunStep(step) => self.node.emit(Action::RunRepairStep(step)),
                SessionAction::Load(input) => {
                    ingest::load(peer, id, input, &mut self.node, &mut self.peers, env)
                }
                // The cluster may have deleted these values, so move them from the store to a file.
                SessionAction::Quarantine(entries) => ingest::quarantine(peer, id, entries, &mut self.node),
                SessionAction::ScheduleResume => self.repair.make_runnable(id),
                // A session normally waits until its data is durable. The simulator can disable that rule,
                // and the session then continues immediately.
                SessionAction::Flush(seq) if !self.node.config.rules.is_enabled(Rule::PublishOnlyDurable) => {
                    self.handle_session_flushed(id, seq, env)
                }
                SessionAction::Flush(seq) => {
                    let op = self.node.register_op(PendingOp::SessionFlush(id, seq));
                    self.node.emit(Action::AwaitDurable { op, seq });
                }
                SessionAction::End(outcome) => self.end_session(id, outcome, env),
            }
        }
    }

    fn fail_session(&mut self, id: SessionId, failure: SessionError, env: Env<'_>) {
        self.execute_session_actions(id, failure.into_actions(), env);
    }

    /// Aborts a session without counting it as a failure. Both sides retry soon.
    fn abort_as_busy(&mut self, id: SessionId, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        self.node.send(peer, Frame::Session { id, body: SessionFrame::Abort(AbortReason::Busy) });
        self.end_session(id, SessionOutcome::Busy, env);
    }

    /// Aborts a session to give other sessions a turn.
    fn preempt_session(&mut self, id: SessionId, env: Env<'_>) {
        let Some(peer) = self.repair.session(id).map(Session::peer) else { return };
        tracing::info!(peer = %self.node.meta.membership.display_name(peer), "session preempted in favor of other sessions");
        self.abort_as_busy(id, env);
    }

    /// Aborts the sessions that started before this node fell behind or caught up.
    ///
    /// At its start, a session records whether this node is behind, which determines the entries that it
    /// accepts. If that state is outdated, the session could accept old entries from a peer that was restored
    /// from a backup, and so resurrect a deleted value that another repair has just removed.
    fn abort_outdated_sessions(&mut self, env: Env<'_>) {
        let is_behind = !self.node.meta.caught_up;
        let is_outdated = |session: &&Session| session.started_behind() != is_behind;
        for id in self.repair.sessions().filter(is_outdated).map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id, env);
        }
    }

    /// Aborts all sessions when this node starts to leave the cluster. A peer that is also leaving may be
    /// using one of them to hand its data over to this node. If that session completed, both nodes could
    /// exit, and no remaining member would have that data.
    pub(super) fn abort_all_sessions_as_busy(&mut self, env: Env<'_>) {
        for id in self.repair.sessions().map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id, env);
        }
    }

    pub(super) fn end_session_with_peer(&mut self, peer: NodeId, env: Env<'_>) {
        if let Some(id) = self.repair.session_with(peer).map(Session::id) {
            self.end_session(id, SessionOutcome::Failed(SessionError::PeerGone), env);
        }
    }

    /// Ends all sessions with an error, because this node is stopping, was removed, or its store has failed.
    pub(super) fn fail_all_sessions(&mut self, env: Env<'_>) {
        for id in self.repair.sessions().map(Session::id).collect::<Vec<_>>() {
            self.fail_session(id, SessionError::Stopping, env);
        }
    }
}

pub(super) fn request_repair(peer: NodeId, node: &mut LocalNode, repair: &mut RepairScheduler, env: Env<'_>) {
    if peer != node.meta.node && node.meta.membership.contains(peer) {
        repair.reset_session_interval(env.now.mono, &mut node.rng);
        repair.request_session(peer, env.now.mono);
    }
}
