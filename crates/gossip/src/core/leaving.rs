//! Removes this node from the cluster without losing data.
//!
//! A node leaves in four steps:
//!
//! 1. It marks itself as leaving in the membership, and stops accepting writes.
//! 2. It hands over its data by completing a session that started after its last write, with a member that is
//!    not leaving (`Rule::HandOverBeforeLeaving`, `Rule::NoHandOverToLeavingNode`).
//! 3. It removes itself from the membership.
//! 4. It announces the removal until a member acknowledges it. The process may then exit.
//!
//! A forced leave skips the handover and waits at most 5 s for the acknowledgement. It always waits until the
//! values that may exist only on this node are quarantined.
//!
//! The leaving flag cannot be cleared. Because it is part of the membership, it survives a restart.
//! Memberships must be equal before data flows, so a leaving node also knows whether its peer is leaving. A
//! node aborts its sessions when it starts to leave, so that the handover session includes everything that it
//! has received.

use std::collections::BTreeSet;
use std::time::Duration;

use model::{Dot, Entry, Hlc, Key, NodeId, Sibling};
use rand::seq::IteratorRandom;
use thiserror::Error;

use super::event::CoreResponse;
use super::{Action, Core, Env, PendingOp, ReplyId};
use crate::liveness::LivenessState;
use crate::membership::{Membership, Removal};
use crate::rules::Rule;
use crate::session::{Session, SessionId};
use crate::stability::split_siblings;

/// The interval at which handover sessions are requested.
const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The most members with which handover sessions are requested at a time.
const HANDOVER_PEERS_MAX: usize = 3;
/// The interval at which this node announces its removal until a member acknowledges it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of members that receive each announcement.
const ANNOUNCE_FANOUT: usize = 8;
/// The longest time for which a forced leave waits for an acknowledgement.
const FORCED_ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a node cannot start to leave. Its state is unchanged.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum LeaveError {
    /// No other member could receive this node's data.
    #[error("this node is the last member of its cluster, so it cannot hand over its data")]
    LastMember,
    /// All members that could receive this node's data are leaving too.
    #[error("every other member is also leaving, so this node cannot hand over its data")]
    AllOthersLeaving,
    /// This node has left or was removed.
    #[error("this node is no longer a member of the cluster")]
    NotAMember,
    /// This node is stopping, or its clock cannot provide a timestamp yet.
    #[error("this node is starting or stopping")]
    NotReady,
}

/// The progress of a node that is leaving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeavingStatus {
    /// The node is waiting for client writes in flight.
    ClosingWrites,
    /// The node is handing over its data.
    HandingOver,
    /// The node has removed itself and is notifying the other members.
    Announcing,
    /// A member has acknowledged the removal, so the process may exit.
    Left,
}

/// The state of this node's departure.
#[derive(Debug, Default)]
pub(super) struct LeaveState {
    phase: Option<LeavePhase>,
}

#[derive(Debug)]
enum LeavePhase {
    /// Client writes are still in flight.
    ClosingWrites,
    /// The node is waiting for a handover session. `prior_sessions` do not count, because they may predate
    /// the last write.
    HandingOver { prior_sessions: BTreeSet<SessionId>, request_at: Duration },
    /// The node is announcing its removal. Only a forced leave has a `deadline`.
    Announcing { resend_at: Duration, deadline: Option<Duration> },
    /// The node has left. `notified` records whether the driver has been informed.
    Left { notified: bool },
}

impl Core {
    /// Resumes a leave that a restart interrupted.
    pub(super) fn resume_leave(&mut self, env: Env<'_>) {
        let local_id = self.meta.node;
        if self.is_member() && self.meta.membership.is_leaving(local_id) {
            self.close_writes();
        } else if self.has_left() {
            self.leave_state.phase = Some(LeavePhase::Announcing { resend_at: env.now.mono, deadline: None });
        }
    }

    /// Returns whether this node has removed itself.
    pub(super) fn has_left(&self) -> bool {
        self.meta.has_left()
    }

    /// Returns whether this node is announcing its own removal, which may date from an earlier incarnation.
    pub(super) fn is_announcing_leave(&self) -> bool {
        matches!(self.leave_state.phase, Some(LeavePhase::Announcing { .. }))
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.meta.membership.is_leaving(self.meta.node)
    }

    /// Returns the progress of this node's departure, or `None` if it is not leaving.
    pub fn leaving_status(&self) -> Option<LeavingStatus> {
        Some(match self.leave_state.phase.as_ref()? {
            LeavePhase::ClosingWrites => LeavingStatus::ClosingWrites,
            LeavePhase::HandingOver { .. } => LeavingStatus::HandingOver,
            LeavePhase::Announcing { .. } => LeavingStatus::Announcing,
            LeavePhase::Left { .. } => LeavingStatus::Left,
        })
    }

    pub(super) fn leave_deadline(&self) -> Option<Duration> {
        match self.leave_state.phase.as_ref()? {
            LeavePhase::HandingOver { request_at, .. } => self.can_repair().then_some(*request_at),
            LeavePhase::Announcing { resend_at, deadline } => {
                Some(deadline.unwrap_or(*resend_at).min(*resend_at))
            }
            LeavePhase::ClosingWrites | LeavePhase::Left { .. } => None,
        }
    }

    /// Handles an operator's request to leave. With `force`, the node leaves without a handover.
    pub(super) fn handle_leave_request(&mut self, reply: ReplyId, force: bool, env: Env<'_>) {
        let result = self.leave(force, env);
        self.actions.push_back(Action::Respond { reply, response: CoreResponse::Leave(result) });
    }

    pub(super) fn leave(&mut self, force: bool, env: Env<'_>) -> Result<(), LeaveError> {
        if self.has_left() {
            return Ok(());
        }
        if !self.is_member() {
            return Err(LeaveError::NotAMember);
        }
        if force {
            return self.remove_self(true, env);
        }
        if self.is_leaving() {
            return Ok(());
        }
        if self.other_members().next().is_none() {
            return Err(LeaveError::LastMember);
        }
        if self.other_members().all(|id| self.meta.membership.is_leaving(id)) {
            return Err(LeaveError::AllOthersLeaving);
        }
        let timestamp = env.clock.tick(env.now.wall_ms).ok_or(LeaveError::NotReady)?;
        let previous = self.meta.membership.clone();
        self.meta.membership.mark_leaving(self.meta.node, timestamp).map_err(|_| LeaveError::NotAMember)?;
        self.handle_membership_change(&previous, env);
        Ok(())
    }

    /// Starts to leave, now that the membership marks this node as leaving. Either an operator requested it,
    /// or this node was restored from a backup that predates the request and learned of it from a peer.
    pub(super) fn start_leave(&mut self, env: Env<'_>) {
        tracing::info!("leaving the cluster; no longer accepting writes");
        self.abort_all_sessions(env);
        self.close_writes();
    }

    /// Aborts all sessions. A peer that is also leaving may have started its handover before it knew that
    /// this node is leaving.
    fn abort_all_sessions(&mut self, env: Env<'_>) {
        for id in self.repair.sessions().map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id, env);
        }
    }

    /// Cancels the leave, because a removed node cannot hand over its data.
    pub(super) fn cancel_leave(&mut self) {
        self.leave_state.phase = None;
    }

    fn close_writes(&mut self) {
        self.leave_state.phase = Some(LeavePhase::ClosingWrites);
        self.actions.push_back(Action::CloseWrites);
        self.status_dirty = true;
    }

    /// Starts the handover or the scan for unreplicated values, now that no client write is in flight or can
    /// start.
    pub(super) fn handle_writes_closed(&mut self, env: Env<'_>) {
        self.start_unreplicated_scan();
        if !matches!(self.leave_state.phase, Some(LeavePhase::ClosingWrites)) {
            return;
        }
        let prior_sessions = self.repair.sessions().map(Session::id).collect();
        self.leave_state.phase = Some(LeavePhase::HandingOver { prior_sessions, request_at: env.now.mono });
        self.status_dirty = true;
        if !self.config.rules.is_enabled(Rule::HandOverBeforeLeaving) {
            let _ = self.remove_self(false, env);
        }
    }

    /// Returns whether `peer` can receive the handover. A leaving peer cannot, because its own last session
    /// may already have started (`Rule::NoHandOverToLeavingNode`).
    fn can_hand_over_to(&self, peer: NodeId) -> bool {
        !self.meta.membership.is_leaving(peer) || !self.config.rules.is_enabled(Rule::NoHandOverToLeavingNode)
    }

    pub(super) fn poll_leave(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        match &mut self.leave_state.phase {
            Some(LeavePhase::HandingOver { request_at, .. }) if now >= *request_at => {
                *request_at = now + HANDOVER_RETRY_INTERVAL;
                self.request_handover_sessions(now);
            }
            Some(LeavePhase::Announcing { deadline: Some(deadline), .. }) if now >= *deadline => {
                self.finish_leave()
            }
            Some(LeavePhase::Announcing { resend_at, .. }) if now >= *resend_at => {
                *resend_at = now + ANNOUNCE_INTERVAL;
                self.announce_leave();
            }
            _ => {}
        }
        let is_scanning = self.unreplicated_scan.is_running();
        if let Some(LeavePhase::Left { notified: notified @ false }) = &mut self.leave_state.phase
            && !is_scanning
        {
            *notified = true;
            self.actions.push_back(Action::NotifyLeft);
        }
    }

    fn request_handover_sessions(&mut self, now: Duration) {
        let is_candidate = |id: &NodeId| self.can_hand_over_to(*id) && !self.repair.requested().contains(id);
        let candidates: Vec<NodeId> = self.live_peers().iter().copied().filter(is_candidate).collect();
        for peer in candidates.into_iter().sample(&mut self.rng, HANDOVER_PEERS_MAX) {
            self.repair.request(peer, now);
        }
    }

    fn announce_leave(&mut self) {
        let others: Vec<NodeId> = self.other_members().collect();
        // Prefer live members, and fall back to those that are down.
        let (up, down): (Vec<NodeId>, Vec<NodeId>) =
            others.into_iter().partition(|id| self.liveness.state(*id) != LivenessState::Down);
        let candidates = if up.is_empty() { down } else { up };
        if candidates.is_empty() {
            return self.finish_leave();
        }
        for peer in candidates.into_iter().sample(&mut self.rng, ANNOUNCE_FANOUT) {
            self.send_membership(peer);
        }
    }

    /// Removes this node if `session`, which verified that both sides are in sync, qualifies as the handover.
    /// It must have started after the last write.
    pub(super) fn check_handover_complete(&mut self, session: &Session, env: Env<'_>) {
        let is_new_session = |prior_sessions: &BTreeSet<SessionId>| !prior_sessions.contains(&session.id());
        if matches!(&self.leave_state.phase, Some(LeavePhase::HandingOver { prior_sessions, .. }) if is_new_session(prior_sessions))
            && self.can_hand_over_to(session.peer())
            && !self.would_strand_new_member(env.now.mono)
        {
            tracing::info!(to = %self.meta.membership.display_name(session.peer()), "handed over this node's data");
            let _ = self.remove_self(false, env);
        }
    }

    /// Removes this node from the membership, stops serving, and starts to announce the removal.
    fn remove_self(&mut self, forced: bool, env: Env<'_>) -> Result<(), LeaveError> {
        let local_id = self.meta.node;
        let timestamp = env
            .clock
            .tick(env.now.wall_ms)
            .filter(|timestamp| *timestamp > Hlc::ZERO)
            .ok_or(LeaveError::NotReady)?;
        let previous = self.meta.membership.clone();
        self.meta
            .membership
            .remove(local_id, Removal { at: timestamp, removed_by: local_id })
            .map_err(|_| LeaveError::NotAMember)?;
        self.meta.quarantine_pending = forced;
        self.meta.stability.behind_reason = None;
        let deadline = forced.then_some(env.now.mono + FORCED_ANNOUNCE_TIMEOUT);
        self.leave_state.phase = Some(LeavePhase::Announcing { resend_at: env.now.mono, deadline });
        self.actions.push_back(Action::CloseWrites);
        self.handle_membership_change(&previous, env);
        if forced {
            tracing::warn!("left by force; quarantining values that no other member is known to have");
            self.request_unreplicated_scan();
        }
        Ok(())
    }

    /// Finishes the leave if a peer's membership shows that the peer knows of this node's removal.
    pub(super) fn check_leave_acknowledged(&mut self, membership: &Membership) {
        let local_id = self.meta.node;
        let is_collected = || {
            self.meta.membership.addition(local_id).is_some_and(|add| membership.has_collected(local_id, add))
        };
        if self.is_announcing_leave() && (membership.removal(local_id).is_some() || is_collected()) {
            self.finish_leave();
        }
    }

    fn finish_leave(&mut self) {
        tracing::info!("this node has left the cluster");
        self.leave_state.phase = Some(LeavePhase::Left { notified: false });
        self.status_dirty = true;
    }
}

// The scan for unreplicated values, which runs after this node was evicted or left by force.
//
// Values that no other member is known to have are moved to the quarantine file for an operator to inspect.
// The members no longer exchange data with this node, so it cannot query them. It considers a write
// replicated in two cases:
//
// * The write is at or below the watermark, which means that every member has it.
// * The write predates the last session that verified this node in sync with a current member. This applies
//   only if no leaving member has handed over data since, because that data may be older and exist nowhere
//   else.
//
// The file may therefore contain values that the others have, but it never omits an unreplicated value that
// this node accepted. An import reports which values already exist. Deletes are not saved, because a file of
// values cannot restore them.

/// The most bytes and rows that one scan step reads.
const BYTES_PER_STEP: usize = 1 << 20;
const ROWS_PER_STEP: usize = 1_024;

/// The state of the scan for values that may exist only on this node.
#[derive(Debug, Default)]
pub(super) struct UnreplicatedScan {
    /// Whether the scan is waiting for client writes in flight before it starts.
    requested: bool,
    progress: Option<ScanProgress>,
    /// Whether a store error ended the scan early.
    failed: bool,
}

#[derive(Debug)]
pub(crate) struct ScanProgress {
    cursor: Option<Key>,
    /// Whether there are no more rows after `cursor`.
    reached_end: bool,
    replicated: ReplicatedBound,
    /// The ID of the `Quarantine` action in flight.
    op: Option<u64>,
    quarantined: u64,
}

/// The time up to which this node's data is known to exist on another member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedBound {
    watermark: Hlc,
    /// The start of the last session that verified this node in sync with a current member.
    synced_before: Hlc,
}

impl ReplicatedBound {
    /// Returns whether another member is known to have seen this locally stored write.
    pub fn covers(self, dot: Dot) -> bool {
        dot.hlc <= self.watermark || dot.hlc < self.synced_before
    }
}

impl UnreplicatedScan {
    fn is_running(&self) -> bool {
        self.requested || self.progress.is_some()
    }

    /// Returns whether the store may still contain values that belong in quarantine.
    fn is_incomplete(&self) -> bool {
        self.is_running() || self.failed
    }

    /// Returns an immediate deadline while the scan is running and no `Quarantine` action is in flight.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.progress.as_ref().filter(|progress| progress.op.is_none()).map(|_| Duration::ZERO)
    }
}

impl Core {
    /// Starts or restarts the scan if this node was evicted, or if it was stopped during a forced leave. An
    /// earlier scan may not have run or finished.
    pub(super) fn resume_unreplicated_scan(&mut self) {
        let is_removed = self.meta.membership.removal(self.meta.node).is_some();
        if is_removed && (!self.has_left() || self.meta.quarantine_pending) {
            self.request_unreplicated_scan();
        }
    }

    /// Requests the scan. It starts once client writes in flight have finished, because it could otherwise
    /// miss them.
    fn request_unreplicated_scan(&mut self) {
        self.unreplicated_scan.requested = true;
        self.actions.push_back(Action::CloseWrites);
    }

    /// Starts the scan if it was requested. No client write may be in flight.
    fn start_unreplicated_scan(&mut self) {
        if !std::mem::take(&mut self.unreplicated_scan.requested) {
            return;
        }
        let replicated = self.replicated_bound();
        self.unreplicated_scan.progress =
            Some(ScanProgress { cursor: None, reached_end: false, replicated, op: None, quarantined: 0 });
    }

    /// Returns whether this node was removed and has not yet quarantined all of its unreplicated values.
    pub(super) fn is_quarantine_pending(&self) -> bool {
        !self.is_member() && (self.meta.quarantine_pending || self.unreplicated_scan.is_incomplete())
    }

    /// Returns the time up to which this node's data is known to exist on another member.
    pub(super) fn replicated_bound(&self) -> ReplicatedBound {
        let meta = &self.meta;
        let verified_ms = meta
            .last_identical_ms
            .iter()
            .filter(|(id, _)| meta.membership.contains(**id))
            .map(|(_, at_ms)| *at_ms);
        let verified_ms =
            verified_ms.max().filter(|at_ms| *at_ms > meta.stability.last_handover_ms).unwrap_or(0);
        // If no other member is left, the watermark does not imply that another copy exists.
        let watermark =
            if self.other_members().next().is_none() { Hlc::ZERO } else { meta.stability.watermark };
        ReplicatedBound { watermark, synced_before: Hlc::new(verified_ms, 0) }
    }

    pub(super) fn poll_unreplicated_scan(&mut self, env: Env<'_>) {
        let Some(progress) =
            self.unreplicated_scan.progress.as_mut().filter(|progress| progress.op.is_none())
        else {
            return;
        };
        if progress.reached_end {
            let siblings = progress.quarantined;
            self.unreplicated_scan.progress = None;
            self.status_dirty = true;
            if std::mem::take(&mut self.meta.quarantine_pending) {
                self.persist();
            }
            if siblings > 0 {
                tracing::warn!(siblings, "values that no other member is known to have are in quarantine");
            }
            return;
        }
        let page = env.store.read_range(progress.cursor.as_ref(), 0, u64::MAX, BYTES_PER_STEP, ROWS_PER_STEP);
        let Ok(page) = page else {
            // A failed store reports the error separately. The next start repeats the scan.
            self.unreplicated_scan.progress = None;
            self.unreplicated_scan.failed = true;
            self.status_dirty = true;
            return;
        };
        progress.reached_end = !page.has_more;
        progress.cursor = page.rows.last().map(|(key, _)| key.clone()).or(progress.cursor.take());
        let replicated = progress.replicated;
        let unreplicated_part = |(key, stored): (Key, storage::StoredEntry)| {
            let dots = stored.entry.siblings().iter().map(Sibling::dot);
            let dots: Vec<Dot> = dots.filter(|dot| !replicated.covers(*dot)).collect();
            (!dots.is_empty()).then(|| (key, split_siblings(&stored.entry, &dots).1))
        };
        let entries: Vec<(Key, Entry)> = page.rows.into_iter().filter_map(unreplicated_part).collect();
        if entries.is_empty() {
            return;
        }
        let siblings = entries.iter().map(|(_, entry)| entry.siblings().len() as u64).sum::<u64>();
        progress.quarantined += siblings;
        self.gc.quarantined += siblings;
        let op = self.register_op(PendingOp::QuarantineUnreplicated);
        if let Some(progress) = &mut self.unreplicated_scan.progress {
            progress.op = Some(op);
        }
        self.actions.push_back(Action::Quarantine { op, entries });
    }

    /// Lets the scan continue after a batch of values has moved from the store to the quarantine file.
    pub(super) fn handle_unreplicated_quarantined(&mut self, op: u64) {
        if let Some(progress) = &mut self.unreplicated_scan.progress {
            progress.op.take_if(|in_flight| *in_flight == op);
        }
    }

    /// Records the time if `from` is leaving, because the data that it sent may soon exist only on this node.
    pub(super) fn record_handover_from(&mut self, from: NodeId, env: Env<'_>) {
        if self.meta.membership.is_leaving(from) && self.meta.stability.last_handover_ms < env.now.wall_ms {
            self.meta.stability.last_handover_ms = env.now.wall_ms;
            self.persist();
        }
    }
}
