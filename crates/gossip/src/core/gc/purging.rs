//! Removes tombstones in two stages:
//!
//! 1. The store *collects* the tombstones at or below the watermark: they leave the Merkle tree, but stay on
//!    disk.
//! 2. After a grace period, the store *purges* the collected tombstones from disk.
//!
//! The *watermark* is the time up to which every member has every write. The *expiry horizon* is the time up
//! to which expired values are removed. These two times are the *GC bounds*. The first stage is called an
//! *advance*, because the store advances to new bounds. A `Rule` is a safety rule that only the simulator can
//! disable.

use std::time::Duration;

use super::{GarbageCollector, PendingPurge};
use crate::core::local::LocalNode;
use crate::core::peers::Peers;
use crate::core::{Action, Env, PendingOp, gc};
use crate::repair::RepairScheduler;
use crate::rules::Rule;

/// The approximate number of rows that the store scans or purges in one action.
const ROWS_PER_STEP: usize = 1_024;

impl GarbageCollector {
    /// Starts the next step of each stage, if that stage has work to do.
    pub(in crate::core) fn poll_store_cleanup(
        &mut self,
        node: &mut LocalNode,
        repair: &RepairScheduler,
        env: Env<'_>,
    ) {
        self.poll_gc_advance(node, env);
        self.poll_purge(node, repair, env);
    }

    /// Returns whether the store has applied the current GC bounds. Until then, the Merkle tree still
    /// contains entries that the peers may have collected, so the roots cannot be compared.
    pub(in crate::core) fn has_store_applied_gc_bounds(&self, node: &LocalNode) -> bool {
        self.applied_bounds == node.meta.store_gc_bounds(node.config.rules)
    }

    fn poll_gc_advance(&mut self, node: &mut LocalNode, env: Env<'_>) {
        if self.has_store_applied_gc_bounds(node) || self.advance_in_flight.is_some() {
            return;
        }
        let bounds = node.meta.store_gc_bounds(node.config.rules);
        self.root_before_advance = Some(env.store.root());
        let op = node.register_op(PendingOp::AdvanceGc);
        self.advance_in_flight = Some((op, bounds));
        node.emit(Action::AdvanceGc { op, gc_bounds: bounds, rows_max: ROWS_PER_STEP });
    }

    pub(in crate::core) fn handle_gc_advanced(
        &mut self,
        op: u64,
        is_last_step: bool,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        let Some((_, bounds)) = self.advance_in_flight.take_if(|(in_flight, _)| *in_flight == op) else {
            return;
        };
        node.take_op(op);
        if is_last_step {
            let previous_bounds = std::mem::replace(&mut self.applied_bounds, bounds);
            if previous_bounds.watermark != bounds.watermark {
                self.pending_purges
                    .push_back(PendingPurge { watermark: bounds.watermark, queued_at: env.now.mono });
            }
            self.queue_purge_of_late_tombstones(env);
            if self.root_before_advance != Some(env.store.root()) {
                // The peers' roots differ from the new root until the peers learn the new bounds.
                gc::spread_gc_bounds(node, peers, repair, env);
            }
            node.status_dirty = true;
        }
    }

    /// Queues a purge for tombstones that were collected while the watermark stayed the same. Such tombstones
    /// arise when a value expires, or when a node with a slow clock writes a delete. Normally only a new
    /// watermark queues a purge, so without this function they would stay on disk.
    pub(super) fn queue_purge_of_late_tombstones(&mut self, env: Env<'_>) {
        let is_idle = self.pending_purges.is_empty() && self.advance_in_flight.is_none();
        if is_idle && env.store.tombstone_stats().awaiting_purge > 0 {
            let watermark = self.applied_bounds.watermark;
            self.pending_purges.push_back(PendingPurge { watermark, queued_at: env.now.mono });
        }
    }

    /// Restarts the grace period of all pending purges. Call this when the node has caught up with the other
    /// members. While catching up, it may have received tombstones that were already collected. Those need a
    /// full grace period too.
    pub(super) fn restart_purge_grace(&mut self, now: Duration) {
        self.pending_purges.iter_mut().for_each(|purge| purge.queued_at = now);
    }

    /// Returns whether an open anti-entropy session started before the next purge was queued. Such a session
    /// could still deliver a deleted value, so the tombstones must stay until it ends
    /// (`Rule::PurgeAfterGrace`).
    pub(super) fn is_purge_blocked(&self, repair: &RepairScheduler) -> bool {
        let Some(purge) = self.pending_purges.front() else { return false };
        repair.sessions().any(|session| session.started_at().mono <= purge.queued_at)
    }

    /// Starts the next purge step if its grace period has passed.
    fn poll_purge(&mut self, node: &mut LocalNode, repair: &RepairScheduler, env: Env<'_>) {
        let Some(purge) = self.pending_purges.front().copied() else { return };
        let is_due =
            env.now.mono >= purge.queued_at + node.config.purge_grace && !self.is_purge_blocked(repair);
        let can_purge = is_due || !node.config.rules.is_enabled(Rule::PurgeAfterGrace);
        if self.purge_in_flight.is_some() || !can_purge {
            return;
        }
        let op = node.register_op(PendingOp::Purge);
        self.purge_in_flight = Some(op);
        node.emit(Action::Purge { op, watermark: purge.watermark, rows_max: ROWS_PER_STEP });
    }

    pub(in crate::core) fn handle_purged(&mut self, op: u64, is_last_step: bool, node: &mut LocalNode) {
        if self.purge_in_flight.take_if(|in_flight| *in_flight == op).is_none() {
            return;
        }
        node.take_op(op);
        if is_last_step {
            self.pending_purges.pop_front();
        }
        node.status_dirty = true;
    }
}
