//! Runs the sessions of a member: passes them frames, and executes their actions. The scheduler decides which
//! sessions run, and the [`SessionHost`] connects them to the rest of the member.
//!
//! | module | contents |
//! |---|---|
//! | `opening` | opening a session, as initiator and as responder |
//! | `outcome` | what follows the end of a session |
//! | `claims` | the frames with which the members of a zone share a download |

mod claims;
mod opening;
mod outcome;

use std::collections::BTreeSet;
use std::time::Duration;

use model::NodeId;
use storage::{Seq, Store};

use super::governor::ForegroundLoad;
use super::host::SessionHost;
use super::session::{
    AbortReason, Direction, FinishedStep, OpenResponse, Session, SessionAction, SessionEnv, SessionError,
    SessionFrame, SessionId, SessionOutcome, TransferOptions,
};
use crate::clock::Now;
use crate::rules::Rule;

/// Once a repair has run this long, its traffic counts as a sign that the peer is alive, like a heartbeat. If
/// the peer then fails, the session's timeout detects the failure.
const LONG_REPAIR_THRESHOLD: Duration = Duration::from_secs(1);

/// Handles one event for the sessions of a member. The runner has no state of its own: the host keeps that in its
/// scheduler, and creates a runner for each event.
pub struct SessionRunner<'a, H> {
    host: H,
    now: Now,
    store: &'a Store,
}

impl<'a, H: SessionHost> SessionRunner<'a, H> {
    pub fn new(host: H, now: Now, store: &'a Store) -> Self {
        Self { host, now, store }
    }

    pub fn poll_sessions(&mut self) {
        let now = self.now.mono;
        self.abort_outdated_sessions();
        for (id, failure) in self.host.scheduler().timed_out_sessions(now) {
            self.fail_session(id, failure);
        }
        self.resume_sessions();
        self.host.scheduler_mut().sample_throughput(now);
        while let Some(id) = self.host.scheduler_mut().preempt(now) {
            self.preempt_session(id);
        }
        while self.host.can_start_sessions()
            && self.host.scheduler().next_session_start_at().is_some_and(|deadline| deadline <= now)
        {
            let Some(peer) = self.pick_peer() else { break };
            self.start_session(peer);
        }
    }

    fn pick_peer(&mut self) -> Option<NodeId> {
        let live_peers = self.host.live_peers();
        // If this node and the peer are both behind, their repair must run alone. Its outcome depends on
        // the final state of both stores, which a concurrent repair could change.
        let exclusive_peers: BTreeSet<NodeId> = if self.host.meta().caught_up {
            BTreeSet::new()
        } else {
            live_peers.iter().copied().filter(|peer| self.host.is_peer_behind(*peer)).collect()
        };
        let periodic_peers = self.host.periodic_peers();
        let (scheduler, rng) = self.host.scheduler_and_rng();
        scheduler.pick_peer(
            self.now.mono,
            &live_peers,
            &periodic_peers,
            |peer| !exclusive_peers.contains(&peer),
            rng,
        )
    }

    /// Passes the client load to the governor.
    pub fn handle_foreground_load(&mut self, load: ForegroundLoad) {
        let scheduler = self.host.scheduler_mut();
        let previous_pause = scheduler.governor_status(self.now.mono).paused_percent;
        scheduler.record_foreground_load(self.now.mono, load);
        let pause = scheduler.governor_status(self.now.mono).paused_percent;
        // The sessions of followers take their pauses from the status. This event is periodic, so it also
        // serves to refresh the reported progress of running repairs.
        if pause != previous_pause || scheduler.is_repairing() {
            self.host.record_progress();
        }
    }

    /// Gives one turn to each session that has more work, unless repairs are being throttled.
    fn resume_sessions(&mut self) {
        for _ in 0..self.host.scheduler().runnable_count() {
            let Some(id) = self.host.scheduler_mut().next_runnable(self.now.mono) else { break };
            let Some(session) = self.host.scheduler_mut().session_mut(id) else { continue };
            session.resume(self.now.mono);
            self.poll_session(id);
        }
        for id in self.host.scheduler_mut().poll_throttled_keepalives(self.now.mono) {
            self.send_keepalive(id);
        }
    }

    /// Sends a frame that waits for no write, and that no open session counts.
    fn send(&mut self, peer: NodeId, id: SessionId, frame: SessionFrame) {
        self.host.send_frame(peer, id, frame, Seq::default());
    }

    fn send_keepalive(&mut self, id: SessionId) {
        self.run_session_actions(
            id,
            vec![SessionAction::Send { frame: SessionFrame::KEEPALIVE, required_seq: Seq::default() }],
        );
    }

    /// Records progress on a large frame from `peer` that has not arrived completely yet.
    pub fn handle_partial_frame(&mut self, peer: NodeId, bytes: u64) {
        self.host.scheduler_mut().record_partial_frame(peer, bytes, self.now.mono);
        if self.host.scheduler().is_repairing_with(peer) {
            self.host.record_progress();
        }
        let may_send_keepalive = true;
        self.record_transfer(peer, may_send_keepalive);
    }

    /// Records that session data has arrived from `peer`. The data shows that the peer is alive, even if the
    /// transfer delays its heartbeats. If `may_send_keepalive` is set, also sends a keepalive when it is due.
    /// The keepalive tells the peer that the data is arriving.
    fn record_transfer(&mut self, peer: NodeId, may_send_keepalive: bool) {
        let is_long_running =
            |session: &Session| self.now.mono >= session.started_at().mono + LONG_REPAIR_THRESHOLD;
        if self
            .host
            .scheduler()
            .session_with(peer)
            .is_some_and(|session| !session.has_only_compared_roots() && is_long_running(session))
        {
            self.host.record_transfer(peer);
        }
        if let Some(id) = self
            .host
            .scheduler()
            .session_due_for_keepalive(peer, self.now.mono)
            .filter(|_| may_send_keepalive)
        {
            self.send_keepalive(id);
        }
    }

    fn session_env(&self, peer: NodeId) -> SessionEnv<'a> {
        let capabilities = self.host.capabilities(peer);
        let options = TransferOptions {
            sends_ttl_updates: self.host.rules().is_enabled(Rule::DeltaCarriesTtlUpdate),
            ..self.host.scheduler().transfer_options(peer)
        };
        let budget = self.host.scheduler().budget(peer, capabilities, self.now.mono);
        SessionEnv { now: self.now, store: self.store, budget, options }
    }

    /// Calls `handle` with the session, unless it has ended.
    fn with_session<T>(
        &mut self,
        id: SessionId,
        handle: impl FnOnce(&mut Session, SessionEnv<'_>) -> T,
    ) -> Option<T> {
        let session_env = self.session_env(self.host.scheduler().session(id)?.peer());
        Some(handle(self.host.scheduler_mut().session_mut(id)?, session_env))
    }

    pub fn handle_session_frame(&mut self, from: NodeId, id: SessionId, body: SessionFrame) {
        if let SessionFrame::Open(open) | SessionFrame::OpenPull(open) = &body {
            return self.handle_open_request(from, id, open, matches!(body, SessionFrame::OpenPull(_)));
        }
        // Accept a frame only for an open session, and only from that session's peer. Garbage collection
        // keeps tombstones on disk for the sessions that are open, but not for those that have ended. A late
        // frame of an ended session could therefore carry a deleted value whose tombstone is gone, and so
        // resurrect that value (`Rule::PurgeAfterGrace`).
        let Some(session) = self.host.scheduler().session(id).filter(|candidate| candidate.peer() == from)
        else {
            // The session is unknown here, for example because it has timed out. Send an abort if the peer
            // expects a response, so that the peer does not keep waiting.
            let expects_response = match &body {
                SessionFrame::Abort(_) | SessionFrame::Done { .. } => false,
                SessionFrame::Opened(opened) => matches!(opened, OpenResponse::Different { .. }),
                _ => true,
            };
            // One abort per session is enough, however many frames were in flight.
            if expects_response && self.host.scheduler_mut().record_rejection(id) {
                self.send(from, id, SessionFrame::Abort(AbortReason::TimedOut));
            }
            return;
        };
        let (is_opening, span) = (session.is_opening(), session.span().clone());
        let _guard = span.enter();
        self.host.scheduler_mut().record_frame(id, Direction::Received, &body, self.now.mono);
        self.host.record_progress();
        if let SessionFrame::Opened(opened) = &body
            && is_opening
        {
            // The roots differ, so this session would become a repair. But another repair may have started
            // since the open request was sent, and left no capacity for this one.
            if matches!(opened, OpenResponse::Different { behind, .. } if !self.can_start_repair(*behind)) {
                return self.abort_as_busy(id);
            }
            self.handle_open_response(from, id, opened);
        }
        let has_data = body.data_bytes() > 0;
        if has_data {
            self.send_claim_if_due(id);
        }
        let Some(actions) = self.with_session(id, |session, env| session.handle_frame(body, env)) else {
            return;
        };
        self.run_session_actions(id, actions);
        self.record_transfer(from, has_data);
    }

    pub fn handle_session_entries_stored(&mut self, id: SessionId) {
        if let Some(session) = self.host.scheduler_mut().session_mut(id) {
            session.handle_stored(self.now.mono);
            self.poll_session(id);
        }
    }

    pub fn handle_session_flushed(&mut self, id: SessionId, seq: Seq) {
        if let Some(actions) = self.with_session(id, |session, env| session.handle_flushed(seq, env)) {
            self.run_session_actions(id, actions);
        }
    }

    /// Executes the actions of a step. They are dropped if the session has ended, for the same reason as a late
    /// frame.
    pub fn handle_repair_step(&mut self, step: FinishedStep) {
        let id = step.session();
        let Some(session) = self.host.scheduler_mut().session_mut(id) else { return };
        let _guard = session.span().clone().entered();
        let actions = session.handle_step(step, self.now.mono);
        self.host.record_progress();
        self.run_session_actions(id, actions);
    }

    fn run_session_actions(&mut self, id: SessionId, actions: Vec<SessionAction>) {
        self.execute_session_actions(id, actions);
        self.poll_session(id);
    }

    /// Lets a session handle its queued events, until it starts a step or must wait.
    fn poll_session(&mut self, id: SessionId) {
        self.host.scheduler_mut().record_work(self.now.mono);
        while let Some(actions) = self.with_session(id, Session::poll).flatten() {
            self.execute_session_actions(id, actions);
        }
        self.host.scheduler_mut().record_work(self.now.mono);
        self.host.scheduler_mut().resume_after_pause(id, self.now.mono);
    }

    fn execute_session_actions(&mut self, id: SessionId, actions: Vec<SessionAction>) {
        let Some(peer) = self.host.scheduler().session(id).map(Session::peer) else { return };
        for action in actions {
            match action {
                SessionAction::Send { frame, required_seq } => {
                    self.host.scheduler_mut().record_frame(id, Direction::Sent, &frame, self.now.mono);
                    self.host.send_frame(peer, id, frame, required_seq);
                }
                SessionAction::RunStep(step) => self.host.run_step(step),
                SessionAction::Load(input) => self.host.load(peer, id, input),
                // The cluster may have deleted these values, so move them from the store to a file.
                SessionAction::Quarantine(entries) => self.host.quarantine(peer, id, entries),
                SessionAction::ScheduleResume => self.host.scheduler_mut().make_runnable(id),
                // A session normally waits until its data is durable. The simulator can disable that rule,
                // and the session then continues immediately.
                SessionAction::Flush(seq) if !self.host.rules().is_enabled(Rule::PublishOnlyDurable) => {
                    self.handle_session_flushed(id, seq)
                }
                SessionAction::Flush(seq) => self.host.await_durable(id, seq),
                SessionAction::End(outcome) => self.end_session(id, outcome),
            }
        }
    }

    fn fail_session(&mut self, id: SessionId, failure: SessionError) {
        self.execute_session_actions(id, failure.into_actions());
    }

    /// Aborts a session without counting it as a failure. Both sides retry soon.
    fn abort_as_busy(&mut self, id: SessionId) {
        let Some(peer) = self.host.scheduler().session(id).map(Session::peer) else { return };
        self.send(peer, id, SessionFrame::Abort(AbortReason::Busy));
        self.end_session(id, SessionOutcome::Busy);
    }

    /// Aborts a session to give other sessions a turn.
    fn preempt_session(&mut self, id: SessionId) {
        let Some(peer) = self.host.scheduler().session(id).map(Session::peer) else { return };
        tracing::info!(peer = %self.host.meta().membership.display_name(peer), "session preempted in favor of other sessions");
        self.abort_as_busy(id);
    }

    /// Aborts the sessions that started before this node fell behind or caught up.
    ///
    /// At its start, a session records whether this node is behind, which determines the entries that it
    /// accepts. If that state is outdated, the session could accept old entries from a peer that was restored
    /// from a backup, and so resurrect a deleted value that another repair has just removed.
    fn abort_outdated_sessions(&mut self) {
        let is_behind = !self.host.meta().caught_up;
        let is_outdated = |session: &&Session| session.started_behind() != is_behind;
        for id in self.host.scheduler().sessions().filter(is_outdated).map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id);
        }
    }

    /// Aborts all sessions when this node starts to leave the cluster. A peer that is also leaving may be
    /// using one of them to hand its data over to this node. If that session completed, both nodes could
    /// exit, and no remaining member would have that data.
    pub fn abort_all_sessions_as_busy(&mut self) {
        for id in self.host.scheduler().sessions().map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id);
        }
    }

    pub fn end_session_with_peer(&mut self, peer: NodeId) {
        if let Some(id) = self.host.scheduler().session_with(peer).map(Session::id) {
            self.end_session(id, SessionOutcome::Failed(SessionError::PeerGone));
        }
    }

    /// Ends all sessions with an error, because this node is stopping, was removed, or its store has failed.
    pub fn fail_all_sessions(&mut self) {
        for id in self.host.scheduler().sessions().map(Session::id).collect::<Vec<_>>() {
            self.fail_session(id, SessionError::Stopping);
        }
    }
}
