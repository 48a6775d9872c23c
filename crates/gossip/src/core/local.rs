//! The state that all state machines of the *core* (the protocol logic) share: this node's configuration, its
//! persistent metadata, and the queue of actions for the *driver*, which does the I/O for the core.
//!
//! A node is *behind* (`meta.caught_up` is false) if it may lack data that the other members assume it has.
//!
//! A `Rule` is a safety rule of the protocol. Real nodes enforce all rules; only the simulator disables them.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Hlc, NodeId};
use rand::rngs::StdRng;
use storage::Seq;

use super::status::ServingState;
use super::timers::{Timer, TimerTable};
use super::{Action, CoreConfig, CoreResponse, Env, PendingOp, ReplyId};
use crate::decisions::Slots;
use crate::membership::{Membership, MembershipVersion};
use crate::meta::Meta;
use crate::rules::Rule;
use crate::wire::Frame;
use crate::zones::Zones;

/// The shared state of this node, and the queue of actions for the driver.
pub(super) struct LocalNode {
    pub(super) config: CoreConfig,
    pub(super) meta: Meta,
    /// The version of `meta.membership`. Anti-entropy results and the members' reports of replication
    /// progress count only if they were made under this version.
    pub(super) membership_version: MembershipVersion,
    /// The [`Membership::member_set_hash`] of `meta.membership`, which every status report has.
    pub(super) member_set_hash: MembershipVersion,
    pub(super) zones: Zones,
    /// The votes on conditional writes, for which publications wait.
    pub(super) slots: Slots,
    /// The timestamp of the last publication that this run has started.
    pub(super) last_publication_start: Hlc,
    pub(super) rng: StdRng,
    pub(super) timers: TimerTable,
    pub(super) counters: SiblingCounters,
    pub(super) store_error: Option<String>,
    pub(super) stopping: bool,
    /// Whether the node's `Status` has changed since the core last reported it.
    pub(super) status_dirty: bool,
    /// Whether `meta` has unpersisted changes. A change is left unpersisted only if it is safe to lose in a
    /// crash.
    has_unsaved_meta: bool,
    pending_ops: BTreeMap<u64, PendingOp>,
    last_op_id: u64,
    actions: Vec<Action>,
    /// The responses to the core's own requests, by their numbers.
    internal_responses: Vec<(u64, CoreResponse)>,
}

impl LocalNode {
    pub(super) fn new(config: CoreConfig, meta: Meta, rng: StdRng) -> Self {
        let mut node = Self {
            zones: Zones::new(config.zone.clone()),
            slots: Slots::new(meta.node),
            last_publication_start: Hlc::ZERO,
            config,
            meta,
            membership_version: MembershipVersion::default(),
            member_set_hash: MembershipVersion::default(),
            rng,
            timers: TimerTable::default(),
            counters: SiblingCounters::default(),
            store_error: None,
            stopping: false,
            status_dirty: true,
            has_unsaved_meta: false,
            pending_ops: BTreeMap::new(),
            last_op_id: 0,
            actions: Vec::new(),
            internal_responses: Vec::new(),
        };
        node.membership_version = node.version_of(&node.meta.membership);
        node.member_set_hash = node.meta.membership.member_set_hash();
        node
    }

    /// Queues an action for the driver.
    pub(super) fn emit(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Responds to a request of the driver, or of another state machine.
    pub(super) fn respond(&mut self, reply: ReplyId, response: CoreResponse) {
        match reply.internal_number() {
            Some(number) => self.internal_responses.push((number, response)),
            None => self.emit(Action::Respond { reply, response }),
        }
    }

    pub(super) fn take_internal_responses(&mut self) -> Vec<(u64, CoreResponse)> {
        std::mem::take(&mut self.internal_responses)
    }

    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Removes a completed store operation and returns its purpose.
    pub(super) fn take_op(&mut self, op: u64) -> Option<PendingOp> {
        self.pending_ops.remove(&op)
    }

    /// Records a change of `meta` that can wait until `meta` is next persisted, or until shutdown.
    pub(super) fn mark_unsaved(&mut self) {
        self.has_unsaved_meta = true;
    }

    /// Arranges to persist `meta` at `deadline`. An existing deadline is kept. If `meta` is persisted earlier
    /// for another reason, the deadline is cancelled.
    pub(super) fn persist_later(&mut self, deadline: Duration) {
        self.has_unsaved_meta = true;
        self.timers.set(Timer::DeferredPersist, self.timers.get(Timer::DeferredPersist).unwrap_or(deadline));
    }

    fn mark_saved(&mut self) {
        self.has_unsaved_meta = false;
        self.timers.stop(Timer::DeferredPersist);
    }

    /// Records the purpose of a store operation, and returns the ID that its completion event will carry.
    pub(super) fn register_op(&mut self, op: PendingOp) -> u64 {
        self.last_op_id += 1;
        self.pending_ops.insert(self.last_op_id, op);
        self.last_op_id
    }

    /// Sends a frame once all writes up to `required_seq` are durable.
    pub(super) fn send_when_durable(&mut self, to: NodeId, frame: Frame, required_seq: Seq) {
        self.emit(Action::Send { to, frame, required_seq });
    }

    /// Sends a frame that does not have to wait for any write to become durable.
    pub(super) fn send(&mut self, to: NodeId, frame: Frame) {
        self.send_when_durable(to, frame, Seq::default());
    }

    pub(super) fn send_membership(&mut self, peer: NodeId) {
        let membership = Box::new(self.meta.membership.clone());
        self.send(peer, Frame::Membership(membership));
    }

    pub(super) fn persist(&mut self) {
        self.mark_saved();
        // Nothing depends on an earlier state if no action was queued after it, so one write suffices.
        self.actions.pop_if(|action| matches!(action, Action::Persist(_)));
        self.emit(Action::Persist(Box::new(self.meta.clone())));
        self.status_dirty = true;
    }

    pub(super) fn queued_action_count(&self) -> usize {
        self.actions.len()
    }

    /// Replaces the writes of `meta` among the actions from index `start` on by one write of the latest state, in
    /// the position of the first. No write in that range may depend on another action in it.
    pub(super) fn combine_persists(&mut self, start: usize) {
        let is_persist = |action: &Action| matches!(action, Action::Persist(_));
        let Some(first) = self.actions.iter().skip(start).position(is_persist) else { return };
        if let Some(latest) = self.actions.extract_if(start.., |action| is_persist(action)).last() {
            self.actions.insert(start + first, latest);
        }
    }

    /// Persists `meta` on a best-effort basis if it has unsaved changes.
    pub(super) fn persist_unsaved(&mut self) {
        if self.has_unsaved_meta {
            self.mark_saved();
            self.emit(Action::PersistBestEffort(Box::new(self.meta.clone())));
        }
    }

    pub(super) fn poll_deferred_persist(&mut self, env: Env<'_>) {
        if self.timers.is_expired(Timer::DeferredPersist, env.now.mono) {
            self.persist_unsaved();
        }
    }

    pub(super) fn poll_startup_wait(&mut self, env: Env<'_>) {
        if self.timers.is_expired(Timer::StartupWait, env.now.mono) {
            self.finish_startup_wait();
        }
    }

    /// Ends the startup wait. During this wait, a restarted node does not serve clients, so that a peer has
    /// time to tell it whether it is still a member.
    pub(super) fn finish_startup_wait(&mut self) {
        self.status_dirty |= self.timers.stop(Timer::StartupWait);
    }

    pub(super) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let local_id = self.meta.node;
        self.meta.membership.members().filter(move |id| *id != local_id)
    }

    pub(super) fn is_member(&self) -> bool {
        self.meta.membership.contains(self.meta.node)
    }

    /// Returns whether this node and `peer` are both members.
    pub(super) fn are_self_and_peer_members(&self, peer: NodeId) -> bool {
        self.is_member() && self.meta.membership.contains(peer)
    }

    /// Returns whether this node has removed itself.
    pub(super) fn has_left(&self) -> bool {
        self.meta.has_left()
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.meta.membership.is_leaving(self.meta.node)
    }

    /// Returns whether this node is a member, has a working store and is not stopping. Only then can it run
    /// anti-entropy sessions.
    pub(super) fn is_active_member(&self) -> bool {
        self.is_member() && self.store_error.is_none() && !self.stopping
    }

    /// Returns whether this node may take part in quorum requests. Handling one involves merging an entry
    /// from a peer. A node that is behind cannot tell which of that entry's values are stale, so it must not
    /// take part. It ignores rumors (gossiped writes) for the same reason (`Rule::BehindNodeIgnoresRumors`).
    pub(super) fn can_serve_quorum(&self) -> bool {
        self.is_active_member() && self.meta.caught_up
    }

    /// Returns whether this node, as far as it knows, still has all data that it ever acknowledged. A node
    /// that has lost records resumes serving before it has recovered all of them. It counts toward read
    /// quorums only after the recovery is complete.
    pub(super) fn has_complete_data(&self) -> bool {
        self.can_serve_quorum() && !self.meta.stability.lost_own_writes
    }

    pub(super) fn serving_state(&self) -> ServingState {
        if !self.is_member() {
            ServingState::Removed
        } else if self.stopping {
            ServingState::Stopping
        } else if !self.meta.caught_up {
            // This takes precedence over the states below, because a node that is behind must not serve reads
            // either (`Rule::BehindNodeRejectsClients`).
            ServingState::Behind
        } else if let Some(reason) = &self.store_error {
            ServingState::StoreFailed(reason.clone())
        } else if self.is_leaving() {
            ServingState::Leaving
        } else if self.timers.get(Timer::StartupWait).is_some() {
            ServingState::Starting
        } else {
            ServingState::Ready
        }
    }

    /// Returns the version of `membership`. The version changes when the members change or when a member
    /// restarts.
    pub(super) fn version_of(&self, membership: &Membership) -> MembershipVersion {
        if !self.config.rules.is_enabled(Rule::MembershipVersionIsHash) {
            // Without the rule, the version is just the number of changes.
            let mut version_bytes = [0; 16];
            version_bytes
                .iter_mut()
                .zip(membership_change_count(membership).to_le_bytes())
                .for_each(|(target, byte)| *target = byte);
            return MembershipVersion(version_bytes);
        }
        // A *reconfiguration* is a membership change. This rule makes a restart count as one, so the version
        // also covers each member's *incarnation* (its current run).
        if self.config.rules.is_enabled(Rule::RestartIsReconfiguration) {
            membership.incarnations_version()
        } else {
            membership.member_set_hash()
        }
    }
}

/// Counts the siblings that were rejected or quarantined since this node started.
#[derive(Debug, Default)]
pub(super) struct SiblingCounters {
    /// The number of received siblings that were rejected because they had already been replaced or deleted.
    pub(super) resurrections_blocked: u64,
    /// The number of siblings that were moved to the quarantine file, where an operator can inspect them.
    pub(super) quarantined: u64,
}

/// A change that a state machine has made to the membership. The core must persist and apply it before it
/// does anything else.
#[must_use]
pub(super) struct MembershipChange {
    pub(super) previous: Membership,
}

/// Returns the total number of additions and removals.
pub(super) fn membership_change_count(membership: &Membership) -> u64 {
    (membership.id_count() + membership.removals().count()) as u64
}
