//! Leaving the cluster. A node that leaves says so to all, takes no more writes, completes a session, begun after its last
//! write, with a member that is not leaving too (H14, H38), and then removes itself from the membership. Once a member is known
//! to have learned of that, the process may end. A node that leaves by force waits for that no longer than 5 s, but always for the
//! search for what only it holds.
//!
//! That a node is leaving stands in the membership: it survives a restart, and since memberships are equal before data flows, a
//! node that is leaving knows of each partner whether it is leaving, too. A node that begins to leave ends its sessions
//! first: what it took in until then is in the session that it completes later. It cannot be taken back.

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

/// Sessions to hand over in are asked for so often.
const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// ... with so many members at a time.
const HANDOVER_PEERS_MAX: usize = 3;
/// Members are told so often that this node has left, until one is known to know it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// ... so many at a time.
const ANNOUNCE_FANOUT: usize = 8;
/// A node that was forced to leave tells for no longer than this.
const FORCED_ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node does not begin to leave. Nothing has changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum LeaveError {
    /// Nobody would hold what it holds.
    #[error("this node is the last member of its cluster: there is nobody to hand over to")]
    LastMember,
    /// The same, soon.
    #[error("every other member is leaving, too: there is nobody to hand over to")]
    AllOthersLeaving,
    /// It has left, or was removed.
    #[error("this node is no member of the cluster any more")]
    NotAMember,
    /// It stops, or cannot take a time yet.
    #[error("this node is starting or stopping")]
    NotReady,
}

/// How far a node has come that is leaving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeavingStatus {
    /// It waits for clients' writes that are under way.
    ClosingWrites,
    /// It hands over what it holds.
    HandingOver,
    /// It is no member any more, and tells the others.
    Announcing,
    /// Somebody knows it; the process may end.
    Left,
}

/// This node's own leaving.
#[derive(Debug, Default)]
pub(super) struct LeaveState {
    phase: Option<LeavePhase>,
}

#[derive(Debug)]
enum LeavePhase {
    /// Clients' writes are under way.
    ClosingWrites,
    /// Sessions that were open before do not count.
    HandingOver { prior_sessions: BTreeSet<SessionId>, request_at: Duration },
    /// Until when, if it was forced.
    Announcing { resend_at: Duration, deadline: Option<Duration> },
    /// Whether the driver has been told.
    Left { notified: bool },
}

impl Core {
    /// A node that was leaving as it stopped goes on.
    pub(super) fn resume_leave(&mut self, env: Env<'_>) {
        let local_id = self.meta.node;
        if self.is_member() && self.meta.membership.is_leaving(local_id) {
            self.close_writes();
        } else if self.has_left() {
            self.leave_state.phase = Some(LeavePhase::Announcing { resend_at: env.now.mono, deadline: None });
        }
    }

    /// Whether this node has removed itself.
    pub(super) fn has_left(&self) -> bool {
        self.meta.has_left()
    }

    /// Whether this incarnation has removed this node itself, or goes on telling that an earlier one has.
    pub(super) fn is_announcing_leave(&self) -> bool {
        matches!(self.leave_state.phase, Some(LeavePhase::Announcing { .. }))
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.meta.membership.is_leaving(self.meta.node)
    }

    /// How far this node has come, if it is leaving.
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

    /// An operator wants this node to leave; by `force` also where nobody takes what it holds.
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

    /// The membership says from now on that this node leaves: it was told to, or it hears so from others, since its disk is one
    /// from before it was told.
    pub(super) fn start_leave(&mut self, env: Env<'_>) {
        tracing::info!("leaving the cluster; no more writes are taken");
        self.abort_all_sessions(env);
        self.close_writes();
    }

    /// A peer that is leaving, too, may have begun one before it knew that this node is no partner.
    fn abort_all_sessions(&mut self, env: Env<'_>) {
        for id in self.repair.sessions().map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id, env);
        }
    }

    /// Who is no member any more hands over nothing.
    pub(super) fn cancel_leave(&mut self) {
        self.leave_state.phase = None;
    }

    fn close_writes(&mut self) {
        self.leave_state.phase = Some(LeavePhase::ClosingWrites);
        self.actions.push_back(Action::CloseWrites);
        self.status_dirty = true;
    }

    /// No client's write is under way any more, and none will begin.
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

    /// Whether this node may hand over to that member: to one that leaves itself it must not, since that one's own last
    /// session may have begun before (H38).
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
        // Those that answer first; of the others any.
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

    /// A session has proven this node and a member identical. If all of it lies behind the last write, this node may go.
    pub(super) fn check_handover_complete(&mut self, session: &Session, env: Env<'_>) {
        let is_new_session = |prior_sessions: &BTreeSet<SessionId>| !prior_sessions.contains(&session.id());
        if matches!(&self.leave_state.phase, Some(LeavePhase::HandingOver { prior_sessions, .. }) if is_new_session(prior_sessions))
            && self.can_hand_over_to(session.peer())
            && !self.would_strand_new_member(env.now.mono)
        {
            tracing::info!(to = %self.meta.membership.display_name(session.peer()), "handed over what this node holds");
            let _ = self.remove_self(false, env);
        }
    }

    /// Removes this node from the membership: the others are told, and it serves nothing any more.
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
            tracing::warn!("left by force: what nobody else is known to hold goes into quarantine here");
            self.request_unreplicated_scan();
        }
        Ok(())
    }

    /// A member's membership has come: if it says that this node has left, that is known.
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

// What a member does that finds itself removed by others, or was forced to leave: the values that no other member is
// known to have seen leave the store for the quarantine file, for a person to look at. The others take nothing from it
// any more, so it cannot ask them; what it goes by is
//
// * the watermark: every dot at or under it is known to every member;
// * the last session that proved this node identical to one that is still a member: a write that was taken here before
//   that began is there. It counts only if nothing was taken over from a leaving member since, whose writes may be
//   older, and on no other disk.
//
// So more may come into the file than the others lack, and never less of what this node itself took. An import shows
// what is already there. Deletes are not kept: a file of values cannot bring them back.

/// What is read in one step.
const BYTES_PER_STEP: usize = 1 << 20;
const ROWS_PER_STEP: usize = 1_024;

/// The search for what only this node may hold.
#[derive(Debug, Default)]
pub(super) struct UnreplicatedScan {
    /// It begins once no client's write is under way any more.
    requested: bool,
    progress: Option<ScanProgress>,
    /// The store could not be read to its end.
    failed: bool,
}

#[derive(Debug)]
pub(crate) struct ScanProgress {
    cursor: Option<Key>,
    /// No more rows come behind `after`.
    reached_end: bool,
    replicated: ReplicatedBound,
    /// The action under way.
    op: Option<u64>,
    quarantined: u64,
}

/// What other members are known to have seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedBound {
    watermark: Hlc,
    /// What was written here before this time.
    synced_before: Hlc,
}

impl ReplicatedBound {
    /// Whether another member is known to have seen this write, if this node holds it.
    pub fn covers(self, dot: Dot) -> bool {
        dot.hlc <= self.watermark || dot.hlc < self.synced_before
    }
}

impl UnreplicatedScan {
    fn is_running(&self) -> bool {
        self.requested || self.progress.is_some()
    }

    /// Whether values may still be in the store alone that belong in the file.
    fn is_incomplete(&self) -> bool {
        self.is_running() || self.failed
    }

    /// Rows are read at once, unless some are on their way into the file.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.progress.as_ref().filter(|progress| progress.op.is_none()).map(|_| Duration::ZERO)
    }
}

impl Core {
    /// A node that was removed while it was away, or as it stopped, has not looked yet, or not at all. Nor has one that
    /// was stopped as it left by force.
    pub(super) fn resume_unreplicated_scan(&mut self) {
        let is_removed = self.meta.membership.removal(self.meta.node).is_some();
        if is_removed && (!self.has_left() || self.meta.quarantine_pending) {
            self.request_unreplicated_scan();
        }
    }

    /// Looks for what only this node may hold, once no client's write that was let in is on its way any more: it would land
    /// behind the search.
    fn request_unreplicated_scan(&mut self) {
        self.unreplicated_scan.requested = true;
        self.actions.push_back(Action::CloseWrites);
    }

    /// No client's write is under way any more.
    fn start_unreplicated_scan(&mut self) {
        if !std::mem::take(&mut self.unreplicated_scan.requested) {
            return;
        }
        let replicated = self.replicated_bound();
        self.unreplicated_scan.progress =
            Some(ScanProgress { cursor: None, reached_end: false, replicated, op: None, quarantined: 0 });
    }

    /// Whether this node is no member any more, and values that only it may hold are not all in the file yet.
    pub(super) fn is_quarantine_pending(&self) -> bool {
        !self.is_member() && (self.meta.quarantine_pending || self.unreplicated_scan.is_incomplete())
    }

    /// What other members are known to have seen of what this node holds.
    pub(super) fn replicated_bound(&self) -> ReplicatedBound {
        let meta = &self.meta;
        let verified_ms = meta
            .last_identical_ms
            .iter()
            .filter(|(id, _)| meta.membership.contains(**id))
            .map(|(_, at_ms)| *at_ms);
        let verified_ms =
            verified_ms.max().filter(|at_ms| *at_ms > meta.stability.last_handover_ms).unwrap_or(0);
        // Where nobody else is left nobody knows anything, whatever the watermark says of a membership of one.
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
            // The store has stopped, and says so; a later start looks again.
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

    /// What was found is in the file and no more in the store.
    pub(super) fn handle_unreplicated_quarantined(&mut self, op: u64) {
        if let Some(progress) = &mut self.unreplicated_scan.progress {
            progress.op.take_if(|in_flight| *in_flight == op);
        }
    }

    /// What comes from a member that is leaving may soon be on no other disk.
    pub(super) fn record_handover_from(&mut self, from: NodeId, env: Env<'_>) {
        if self.meta.membership.is_leaving(from) && self.meta.stability.last_handover_ms < env.now.wall_ms {
            self.meta.stability.last_handover_ms = env.now.wall_ms;
            self.persist();
        }
    }
}
