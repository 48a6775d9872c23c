//! The context of every state machine: the configuration and persistent state of this node, and the queue of
//! actions for the driver.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;
use rand::rngs::StdRng;
use storage::Seq;

use super::status::ServingState;
use super::timers::{Timer, TimerTable};
use super::{Action, CoreConfig, Env, PendingOp};
use crate::membership::{Membership, MembershipVersion};
use crate::meta::Meta;
use crate::rules::Rule;
use crate::wire::Frame;

/// The state of this node that all state machines share, and the queue of their effects.
pub(super) struct LocalNode {
    pub(super) config: CoreConfig,
    pub(super) meta: Meta,
    /// The version of `meta.membership` under which publications and sessions are compared.
    pub(super) membership_version: MembershipVersion,
    pub(super) rng: StdRng,
    pub(super) timers: TimerTable,
    pub(super) counters: SiblingCounters,
    pub(super) store_error: Option<String>,
    pub(super) stopping: bool,
    /// Whether anything in the status has changed since the last update.
    pub(super) status_dirty: bool,
    /// Whether `meta` has changes that nothing depends on and that are not persisted yet.
    has_unsaved: bool,
    pending_ops: BTreeMap<u64, PendingOp>,
    last_op: u64,
    actions: Vec<Action>,
}

impl LocalNode {
    pub(super) fn new(config: CoreConfig, meta: Meta, rng: StdRng) -> Self {
        let mut node = Self {
            config,
            meta,
            membership_version: MembershipVersion::default(),
            rng,
            timers: TimerTable::default(),
            counters: SiblingCounters::default(),
            store_error: None,
            stopping: false,
            status_dirty: true,
            has_unsaved: false,
            pending_ops: BTreeMap::new(),
            last_op: 0,
            actions: Vec::new(),
        };
        node.membership_version = node.version_of(&node.meta.membership);
        node
    }

    /// Queues an action for the driver.
    pub(super) fn emit(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Removes a completed store operation and returns its purpose.
    pub(super) fn take_op(&mut self, op: u64) -> Option<PendingOp> {
        self.pending_ops.remove(&op)
    }

    /// Records a change of `meta` that can wait for the next write or for shutdown.
    pub(super) fn mark_unsaved(&mut self) {
        self.has_unsaved = true;
    }

    /// Arranges to persist `meta` at `deadline`, unless a write is already scheduled or happens before then.
    pub(super) fn persist_later(&mut self, deadline: Duration) {
        self.has_unsaved = true;
        self.timers.set(Timer::DeferredPersist, self.timers.get(Timer::DeferredPersist).unwrap_or(deadline));
    }

    fn mark_saved(&mut self) {
        self.has_unsaved = false;
        self.timers.stop(Timer::DeferredPersist);
    }

    pub(super) fn register_op(&mut self, op: PendingOp) -> u64 {
        self.last_op += 1;
        self.pending_ops.insert(self.last_op, op);
        self.last_op
    }

    pub(super) fn send_after(&mut self, to: NodeId, frame: Frame, after: Seq) {
        self.emit(Action::Send { to, frame, after });
    }

    /// Sends a frame that does not have to wait for any write to become durable.
    pub(super) fn send(&mut self, to: NodeId, frame: Frame) {
        self.send_after(to, frame, Seq::default());
    }

    pub(super) fn send_membership(&mut self, peer: NodeId) {
        let membership = Box::new(self.meta.membership.clone());
        self.send(peer, Frame::Membership(membership));
    }

    pub(super) fn persist(&mut self) {
        self.mark_saved();
        self.emit(Action::Persist(Box::new(self.meta.clone())));
        self.status_dirty = true;
    }

    /// Persists the changes that nothing depends on, if there are any.
    pub(super) fn persist_unsaved(&mut self) {
        if self.has_unsaved {
            self.mark_saved();
            self.emit(Action::PersistBestEffort(Box::new(self.meta.clone())));
        }
    }

    pub(super) fn poll_deferred_persist(&mut self, env: Env<'_>) {
        if self.timers.is_expired(Timer::DeferredPersist, env.now.mono) {
            self.persist_unsaved();
        }
    }

    pub(super) fn poll_first_response(&mut self, env: Env<'_>) {
        if self.timers.is_expired(Timer::FirstResponse, env.now.mono) {
            self.finish_startup_wait();
        }
    }

    /// Ends the wait of a restarted node for a response from a peer.
    pub(super) fn finish_startup_wait(&mut self) {
        self.status_dirty |= self.timers.stop(Timer::FirstResponse);
    }

    pub(super) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let local_id = self.meta.node;
        self.meta.membership.members().filter(move |id| *id != local_id)
    }

    pub(super) fn is_member(&self) -> bool {
        self.meta.membership.contains(self.meta.node)
    }

    pub(super) fn are_both_members(&self, peer: NodeId) -> bool {
        self.is_member() && self.meta.membership.contains(peer)
    }

    /// Returns whether this node has removed itself.
    pub(super) fn has_left(&self) -> bool {
        self.meta.has_left()
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.meta.membership.is_leaving(self.meta.node)
    }

    pub(super) fn can_repair(&self) -> bool {
        self.is_member() && self.store_error.is_none() && !self.stopping
    }

    /// Returns whether this node may take part in quorum requests. A node that is behind may not
    /// (`Rule::BehindNodeIgnoresRumors`).
    pub(super) fn can_serve_quorum(&self) -> bool {
        self.can_repair() && self.meta.caught_up
    }

    /// Returns whether this node, as far as it knows, still has all data that it ever acknowledged. A node
    /// that has lost records serves again before it has recovered all of them, and its reads must rely on
    /// other members until then.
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
            ServingState::Stopped(reason.clone())
        } else if self.is_leaving() {
            ServingState::Leaving
        } else if self.timers.get(Timer::FirstResponse).is_some() {
            ServingState::Starting
        } else {
            ServingState::Ready
        }
    }

    /// Returns the version under which publications are compared. It covers both the members and their
    /// incarnations.
    pub(super) fn version_of(&self, membership: &Membership) -> MembershipVersion {
        if !self.config.rules.is_enabled(Rule::MembershipVersionIsHash) {
            // Without the rule, the version is just the number of changes.
            let mut count = [0; 16];
            count
                .iter_mut()
                .zip(change_count(membership).to_le_bytes())
                .for_each(|(target, byte)| *target = byte);
            return MembershipVersion(count);
        }
        if self.config.rules.is_enabled(Rule::RestartIsReconfiguration) {
            membership.incarnations_version()
        } else {
            membership.version()
        }
    }
}

/// The siblings that were rejected or quarantined since this node started.
#[derive(Debug, Default)]
pub(super) struct SiblingCounters {
    /// The number of received siblings that were rejected because they had been superseded below the
    /// watermark.
    pub(super) resurrections_blocked: u64,
    /// The number of siblings that were quarantined.
    pub(super) quarantined: u64,
}

/// A change that a state machine has made to the membership. The core must persist and apply it before it
/// does anything else.
#[must_use]
pub(super) struct MembershipChange {
    pub(super) previous: Membership,
}

/// Returns the total number of additions and removals.
pub(super) fn change_count(membership: &Membership) -> u64 {
    (membership.id_count() + membership.removed().count()) as u64
}
