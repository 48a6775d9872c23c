//! Removes this node from the cluster without losing data.
//!
//! A node leaves in four steps:
//!
//! 1. It marks itself as leaving in the membership, and stops accepting writes.
//! 2. It hands over its data by completing an anti-entropy session. The session must start after the node's
//!    last write, and the peer must not be leaving (`Rule::HandOverBeforeLeaving`,
//!    `Rule::NoHandOverToLeavingNode`).
//! 3. It removes itself from the membership.
//! 4. It announces the removal until a member acknowledges it. The process may then exit.
//!
//! A forced leave skips the handover and waits at most 5 s for the acknowledgement. Some values may then
//! exist only on this node. Before the process exits, it scans for those values and saves them to the
//! quarantine file, from which an operator can recover them.
//!
//! The leaving flag cannot be cleared. It is part of the membership, so it survives a restart. Two nodes must
//! have equal memberships before they exchange data, so each side of a session knows whether the other is
//! leaving.
//!
//! A node aborts its sessions when it starts to leave. Otherwise they could bring in new data after the
//! handover session has started, and that data would not be handed over.
//!
//! A `Rule` is a safety rule that only the simulator can disable.

use std::collections::BTreeSet;
use std::time::Duration;

use model::{Hlc, NodeId};
use rand::seq::IteratorRandom;
use thiserror::Error;

use super::gc::GarbageCollector;
use super::local::{LocalNode, MembershipChange};
use super::peers::Peers;
use super::unreplicated::UnreplicatedScan;
use super::{Action, Env};
use crate::liveness::LivenessState;
use crate::membership::{Membership, Removal};
use crate::repair::RepairScheduler;
use crate::repair::session::{Session, SessionId};
use crate::rules::Rule;

/// The interval at which handover sessions are requested.
const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of members with which this node requests a handover session in one attempt.
const HANDOVER_PEERS_MAX: usize = 3;
/// The interval at which this node announces its removal until a member acknowledges it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of members that receive each announcement.
const ANNOUNCE_FANOUT: usize = 8;
/// How long a forced leave waits for an acknowledgement.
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
    DrainingWrites,
    /// The node is handing over its data.
    HandingOver,
    /// The node has removed itself and is notifying the other members.
    Announcing,
    /// A member has acknowledged the removal, so the process may exit.
    Left,
}

#[derive(Debug)]
enum LeavePhase {
    /// Client writes are still in flight.
    DrainingWrites,
    /// The node is waiting for a handover session. `prior_sessions` are the sessions that were already
    /// running. They do not count, because they may have started before the last write.
    HandingOver { prior_sessions: BTreeSet<SessionId>, next_request_at: Duration },
    /// The node is announcing its removal. Only a forced leave has a `deadline`.
    Announcing { resend_at: Duration, deadline: Option<Duration> },
    /// The node has left. `driver_notified` is set once `Action::NotifyLeft` has been emitted to the driver
    /// (the caller of this state machine, which does its I/O).
    Left { driver_notified: bool },
}

/// Whether a node hands over its data before it leaves (`Graceful`) or skips the handover (`Forced`).
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaveKind {
    Graceful,
    Forced,
}

/// The state of this node's departure.
#[derive(Debug, Default)]
pub(super) struct LeaveState {
    phase: Option<LeavePhase>,
}

impl LeaveState {
    /// Resumes a leave that a restart interrupted.
    pub(super) fn resume(&mut self, node: &mut LocalNode, env: Env<'_>) {
        let local_id = node.meta.node;
        if node.is_member() && node.meta.membership.is_leaving(local_id) {
            self.close_writes(node);
        } else if node.has_left() {
            self.phase = Some(LeavePhase::Announcing { resend_at: env.now.mono, deadline: None });
        }
    }

    /// Returns whether this node is announcing its own removal. The removal may have happened before a
    /// restart.
    pub(super) fn is_announcing_own_removal(&self) -> bool {
        matches!(self.phase, Some(LeavePhase::Announcing { .. }))
    }

    /// Returns the progress of this node's departure, or `None` if it is not leaving.
    pub(super) fn status(&self) -> Option<LeavingStatus> {
        Some(match self.phase.as_ref()? {
            LeavePhase::DrainingWrites => LeavingStatus::DrainingWrites,
            LeavePhase::HandingOver { .. } => LeavingStatus::HandingOver,
            LeavePhase::Announcing { .. } => LeavingStatus::Announcing,
            LeavePhase::Left { .. } => LeavingStatus::Left,
        })
    }

    pub(super) fn next_deadline(&self, node: &LocalNode) -> Option<Duration> {
        match self.phase.as_ref()? {
            LeavePhase::HandingOver { next_request_at, .. } => {
                node.is_active_member().then_some(*next_request_at)
            }
            LeavePhase::Announcing { resend_at, deadline } => {
                Some(deadline.unwrap_or(*resend_at).min(*resend_at))
            }
            LeavePhase::DrainingWrites | LeavePhase::Left { .. } => None,
        }
    }

    /// Handles a request to leave. Marks this node as leaving, or removes it immediately if `force` is set.
    /// Returns `Ok(None)` if the node is already in the requested state.
    pub(super) fn handle_leave_request(
        &mut self,
        force: bool,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Result<Option<MembershipChange>, LeaveError> {
        if node.has_left() {
            return Ok(None);
        }
        if !node.is_member() {
            return Err(LeaveError::NotAMember);
        }
        if force {
            return self.remove_self(LeaveKind::Forced, node, env).map(Some);
        }
        if node.is_leaving() {
            return Ok(None);
        }
        if node.other_members().next().is_none() {
            return Err(LeaveError::LastMember);
        }
        if node.other_members().all(|id| node.meta.membership.is_leaving(id)) {
            return Err(LeaveError::AllOthersLeaving);
        }
        let timestamp = env.clock.tick(env.now.wall_ms).ok_or(LeaveError::NotReady)?;
        let previous = node.meta.membership.clone();
        node.meta.membership.mark_leaving(node.meta.node, timestamp).map_err(|_| LeaveError::NotAMember)?;
        Ok(Some(MembershipChange { previous }))
    }

    /// Cancels the leave after this node was evicted, because an evicted node cannot hand over its data.
    pub(super) fn cancel(&mut self) {
        self.phase = None;
    }

    /// Stops accepting client writes. `handle_writes_closed` is called once the writes in flight have
    /// finished.
    pub(super) fn close_writes(&mut self, node: &mut LocalNode) {
        self.phase = Some(LeavePhase::DrainingWrites);
        node.emit(Action::CloseWrites);
        node.status_dirty = true;
    }

    /// Starts the handover if this node is leaving and was waiting for client writes to finish.
    pub(super) fn handle_writes_closed(
        &mut self,
        node: &mut LocalNode,
        repair: &RepairScheduler,
        env: Env<'_>,
    ) -> Option<MembershipChange> {
        if !matches!(self.phase, Some(LeavePhase::DrainingWrites)) {
            return None;
        }
        let prior_sessions = repair.sessions().map(Session::id).collect();
        self.phase = Some(LeavePhase::HandingOver { prior_sessions, next_request_at: env.now.mono });
        node.status_dirty = true;
        if node.config.rules.is_enabled(Rule::HandOverBeforeLeaving) {
            None
        } else {
            self.remove_self(LeaveKind::Graceful, node, env).ok()
        }
    }

    pub(super) fn poll(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        unreplicated_scan: &UnreplicatedScan,
        env: Env<'_>,
    ) {
        let now = env.now.mono;
        match &mut self.phase {
            Some(LeavePhase::HandingOver { next_request_at, .. }) if now >= *next_request_at => {
                *next_request_at = now + HANDOVER_RETRY_INTERVAL;
                request_handover_sessions(now, node, peers, repair);
            }
            Some(LeavePhase::Announcing { deadline: Some(deadline), .. }) if now >= *deadline => {
                self.finish(node)
            }
            Some(LeavePhase::Announcing { resend_at, .. }) if now >= *resend_at => {
                *resend_at = now + ANNOUNCE_INTERVAL;
                self.announce(node, peers);
            }
            _ => {}
        }
        // The process must not exit before the scan has saved the values that only this node has.
        let is_scanning = unreplicated_scan.is_running();
        if let Some(LeavePhase::Left { driver_notified: notified @ false }) = &mut self.phase
            && !is_scanning
        {
            *notified = true;
            node.emit(Action::NotifyLeft);
        }
    }

    fn announce(&mut self, node: &mut LocalNode, peers: &Peers) {
        let others: Vec<NodeId> = node.other_members().collect();
        // Prefer live members, and fall back to those that are down.
        let (up, down): (Vec<NodeId>, Vec<NodeId>) =
            others.into_iter().partition(|id| peers.liveness().state(*id) != LivenessState::Down);
        let candidates = if up.is_empty() { down } else { up };
        if candidates.is_empty() {
            return self.finish(node);
        }
        for peer in candidates.into_iter().sample(&mut node.rng, ANNOUNCE_FANOUT) {
            node.send_membership(peer);
        }
    }

    /// Removes this node from the membership if `session` qualifies as the handover. Call this after a
    /// session has verified that both sides are in sync. The session qualifies only if it started after the
    /// last write.
    pub(super) fn remove_self_if_handed_over(
        &mut self,
        session: &Session,
        node: &mut LocalNode,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) -> Option<MembershipChange> {
        let Some(LeavePhase::HandingOver { prior_sessions, .. }) = &self.phase else { return None };
        if !prior_sessions.contains(&session.id())
            && can_hand_over_to(session.peer(), node)
            // This node's disk may be an old backup that omits some members. A member that this node admitted
            // has copied the incomplete list, so this node stays until the omitted members have had time to
            // connect.
            && !gc.must_delay_leave_for_new_member(env.now.mono, node)
        {
            tracing::info!(to = %node.meta.membership.display_name(session.peer()), "handed over this node's data");
            return self.remove_self(LeaveKind::Graceful, node, env).ok();
        }
        None
    }

    /// Removes this node from the membership, stops serving, and starts to announce the removal.
    fn remove_self(
        &mut self,
        kind: LeaveKind,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Result<MembershipChange, LeaveError> {
        let local_id = node.meta.node;
        let timestamp = env
            .clock
            .tick(env.now.wall_ms)
            .filter(|timestamp| *timestamp > Hlc::ZERO)
            .ok_or(LeaveError::NotReady)?;
        let previous = node.meta.membership.clone();
        node.meta
            .membership
            .remove(local_id, Removal { removed_at: timestamp, removed_by: local_id })
            .map_err(|_| LeaveError::NotAMember)?;
        let is_forced = kind == LeaveKind::Forced;
        node.meta.quarantine_pending = is_forced;
        node.meta.stability.behind_reason = None;
        let deadline = is_forced.then_some(env.now.mono + FORCED_ANNOUNCE_TIMEOUT);
        self.phase = Some(LeavePhase::Announcing { resend_at: env.now.mono, deadline });
        node.emit(Action::CloseWrites);
        Ok(MembershipChange { previous })
    }

    /// Finishes the leave if a peer's membership shows that the peer knows of this node's removal.
    pub(super) fn finish_if_peer_knows_removal(
        &mut self,
        peer_membership: &Membership,
        node: &mut LocalNode,
    ) {
        let local_id = node.meta.node;
        // The peer may already have garbage-collected the record of the removal.
        let is_removal_collected = || {
            node.meta
                .membership
                .addition(local_id)
                .is_some_and(|addition| peer_membership.has_collected(local_id, addition))
        };
        if self.is_announcing_own_removal()
            && (peer_membership.removal(local_id).is_some() || is_removal_collected())
        {
            self.finish(node);
        }
    }

    fn finish(&mut self, node: &mut LocalNode) {
        tracing::info!("this node has left the cluster");
        self.phase = Some(LeavePhase::Left { driver_notified: false });
        node.status_dirty = true;
    }
}

/// Returns whether `peer` can receive the handover. A leaving peer cannot, because its own handover session
/// may already have started and would not include this node's data (`Rule::NoHandOverToLeavingNode`).
fn can_hand_over_to(peer: NodeId, node: &LocalNode) -> bool {
    !node.meta.membership.is_leaving(peer) || !node.config.rules.is_enabled(Rule::NoHandOverToLeavingNode)
}

fn request_handover_sessions(
    now: Duration,
    node: &mut LocalNode,
    peers: &Peers,
    repair: &mut RepairScheduler,
) {
    let is_candidate = |id: &NodeId| can_hand_over_to(*id, node) && !repair.requested_peers().contains(id);
    let candidates: Vec<NodeId> = peers.live_peers(node).iter().copied().filter(is_candidate).collect();
    for peer in candidates.into_iter().sample(&mut node.rng, HANDOVER_PEERS_MAX) {
        repair.request_session(peer, now);
    }
}
