//! Incremental membership gossip. An *update* lists only the members that changed, and changes are batched
//! briefly. Sending the full membership for each change would cost too much when dozens of members start
//! together.
//!
//! Losing an update is harmless. In each anti-entropy session, the two nodes compare their membership
//! versions. If the versions differ, the nodes exchange their full memberships.

use std::collections::BTreeSet;
use std::time::Duration;

use model::{Hlc, NodeId};
use rand::RngExt;

use super::{Peers, sample_size};
use crate::core::Env;
use crate::core::local::LocalNode;
use crate::membership::Membership;
use crate::wire::Frame;

/// How long a change can wait in a batch before this node merges and forwards it. Each merge costs disk syncs.
const UPDATE_BATCH_DELAY: Duration = Duration::from_millis(500);
/// For this long after a membership change, a version mismatch does not trigger a full exchange, because
/// updates are probably still in flight.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// During a burst of joins, sessions and publications wait for this long after each join. The next join would
/// invalidate them.
const JOIN_BURST_PAUSE: Duration = Duration::from_secs(1);
/// A burst of joins pauses sessions and publications for at most this long, so that it cannot starve repair.
const JOIN_BURST_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Batched membership updates.
#[derive(Debug, Default)]
pub(in crate::core) struct MembershipUpdates {
    /// Updates that were received but not merged yet.
    unmerged: Membership,
    /// The members whose changes have not been forwarded yet.
    changed_ids: BTreeSet<NodeId>,
    flush_at: Option<Duration>,
    membership_changed_at: Option<Duration>,
    /// The times of the first and the last join in the current burst. A gap of `SETTLE_DELAY` ends a burst.
    join_burst: Option<(Duration, Duration)>,
}

impl Peers {
    /// Adds an incremental update from a peer to the batch. Returns whether the batch is due immediately.
    pub(in crate::core) fn handle_membership_update(
        &mut self,
        update: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> bool {
        // Strip any garbage collection (GC) cutoff from the update, where only a faulty peer puts one.
        // The cutoff is a time that replaces old removal records: if a member joined before the cutoff and is
        // not listed, it counts as removed. An update lists only the changed members, so its cutoff would
        // wrongly remove the rest.
        //
        // Compared with an empty membership, every ID counts as changed, so `subset` keeps all members.
        let without_cutoff = (update.gc_cutoff() > Hlc::ZERO)
            .then(|| update.subset(&update.changed_ids(&Membership::default())));
        let update = without_cutoff.as_ref().unwrap_or(update);
        let change = node.meta.membership.preview_merge(update);
        if !change.has_changes() {
            return false;
        }
        if let Err(error) = self.updates.unmerged.merge(update) {
            tracing::warn!(%error, "failed to merge a peer's membership update");
            return false;
        }
        let is_urgent = change.members_changed && self.is_urgent(&node.meta.membership, update, env);
        self.schedule_batch_flush(is_urgent, node, env);
        is_urgent
    }

    /// Returns whether an `update` that changes the members of `membership` must not wait for a batch. That holds
    /// for a removal, and for an addition unless it closely follows another change, as when many members start
    /// together.
    fn is_urgent(&self, membership: &Membership, update: &Membership, env: Env<'_>) -> bool {
        let follows_change =
            self.updates.membership_changed_at.is_some_and(|at| env.now.mono < at + UPDATE_BATCH_DELAY);
        !follows_change || update.removals().any(|(id, _)| membership.contains(id))
    }

    /// Queues the changes since `previous` to be sent to a few peers, which forward them in turn.
    pub(super) fn queue_membership_update(
        &mut self,
        previous: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let current = &node.meta.membership;
        self.updates.changed_ids.extend(current.changed_ids(previous));
        let is_urgent =
            previous.preview_merge(current).members_changed && self.is_urgent(previous, current, env);
        self.updates.membership_changed_at = Some(env.now.mono);
        self.schedule_batch_flush(is_urgent, node, env);
    }

    fn schedule_batch_flush(&mut self, is_urgent: bool, node: &mut LocalNode, env: Env<'_>) {
        let delay = if is_urgent { Duration::ZERO } else { UPDATE_BATCH_DELAY };
        // The jitter keeps members that learn of the same change from forwarding it simultaneously.
        let deadline = env.now.mono + delay.mul_f64(node.rng.random_range(0.5..1.0));
        self.updates.flush_at =
            Some(self.updates.flush_at.map_or(deadline, |flush_at| flush_at.min(deadline)));
    }

    pub(in crate::core) fn membership_batch_deadline(&self) -> Option<Duration> {
        self.updates.flush_at
    }

    /// Returns the received updates if the batch is due. The caller merges them and then calls
    /// [`Self::forward_updates`].
    pub(in crate::core) fn take_due_updates(&mut self, now: Duration) -> Option<Membership> {
        let is_due = self.updates.flush_at.is_some_and(|flush_at| flush_at <= now);
        is_due.then(|| std::mem::take(&mut self.updates.unmerged))
    }

    /// Sends the batched changes to a few peers, and ends the batch.
    pub(in crate::core) fn forward_updates(&mut self, node: &mut LocalNode) {
        self.updates.flush_at = None;
        let changed_ids = std::mem::take(&mut self.updates.changed_ids);
        let update = node.meta.membership.subset(&changed_ids);
        if update.id_count() == 0 {
            return;
        }
        for peer in self.sample_live_peers(sample_size(node), node) {
            node.send(peer, Frame::MembershipUpdate(Box::new(update.clone())));
        }
    }

    /// Records any joins since `previous`. Returns the time until which sessions and publications should pause, if
    /// many members are joining.
    pub(in crate::core) fn record_joins(
        &mut self,
        previous: &Membership,
        node: &LocalNode,
        env: Env<'_>,
    ) -> Option<Duration> {
        let now = env.now.mono;
        let join_count = node.other_members().filter(|id| !previous.contains(*id)).count();
        if join_count == 0 {
            return None;
        }
        let burst = self.updates.join_burst.filter(|(_, last_at)| now < *last_at + SETTLE_DELAY);
        let started_at = burst.map_or(now, |(started_at, _)| started_at);
        self.updates.join_burst = Some((started_at, now));
        (self.uses_sampling(node) && (burst.is_some() || join_count > 1))
            .then(|| (now + JOIN_BURST_PAUSE).min(started_at + JOIN_BURST_PAUSE_MAX))
    }

    /// Returns whether this node uses sampling and has seen a join within the last `UPDATE_BATCH_DELAY`.
    pub(in crate::core) fn is_in_join_burst(&self, node: &LocalNode, env: Env<'_>) -> bool {
        self.uses_sampling(node)
            && self.updates.join_burst.is_some_and(|(_, last_at)| env.now.mono < last_at + UPDATE_BATCH_DELAY)
    }

    /// Returns whether the membership has been unchanged for `SETTLE_DELAY`.
    pub(super) fn is_membership_settled(&self, env: Env<'_>) -> bool {
        self.updates
            .membership_changed_at
            .is_none_or(|membership_changed_at| env.now.mono >= membership_changed_at + SETTLE_DELAY)
    }
}
