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
use rand::seq::IndexedRandom;

use super::{LARGE_CLUSTER_FANOUT, Peers};
use crate::core::Env;
use crate::core::local::LocalNode;
use crate::membership::Membership;
use crate::wire::Frame;

/// How long a member's restart or change of address can wait in a batch before this node merges and forwards
/// it.
const UPDATE_BATCH_DELAY: Duration = Duration::from_millis(500);
/// For this long after a membership change, a version mismatch does not trigger a full exchange, because
/// updates are probably still in flight.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// Batched membership updates.
#[derive(Debug, Default)]
pub(in crate::core) struct MembershipUpdates {
    /// Updates that were received but not merged yet.
    unmerged: Membership,
    /// The members whose changes have not been forwarded yet.
    changed_ids: BTreeSet<NodeId>,
    flush_at: Option<Duration>,
    membership_changed_at: Option<Duration>,
}

impl Peers {
    /// Adds an incremental update from a peer to the batch. Returns whether the update adds or removes
    /// members, in which case the batch is due immediately.
    pub(in crate::core) fn handle_membership_update(
        &mut self,
        update: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> bool {
        // Strip any garbage collection (GC) cutoff from the update; an older release may send one by mistake.
        // The cutoff is a time that replaces old removal records: if a member joined before the cutoff and is
        // not listed, it counts as removed. An update lists only the changed members, so its cutoff would
        // wrongly remove the rest.
        //
        // Compared with an empty membership, every ID counts as changed, so `subset` keeps all members.
        let without_cutoff = (update.gc_cutoff() > Hlc::ZERO)
            .then(|| update.subset(&update.changed_ids(&Membership::default())));
        let update = without_cutoff.as_ref().unwrap_or(update);
        let merge_preview = node.meta.membership.preview_merge(update);
        if !merge_preview.has_changes() {
            return false;
        }
        if let Err(error) = self.updates.unmerged.merge(update) {
            tracing::warn!(%error, "failed to merge a peer's membership update");
            return false;
        }
        let delay = if merge_preview.members_changed { Duration::ZERO } else { UPDATE_BATCH_DELAY };
        self.schedule_batch_flush(delay, node, env);
        merge_preview.members_changed
    }

    /// Queues the changes since `previous` to be sent to a few peers, which forward them in turn.
    pub(super) fn queue_membership_update(
        &mut self,
        previous: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        self.updates.changed_ids.extend(node.meta.membership.changed_ids(previous));
        self.updates.membership_changed_at = Some(env.now.mono);
        let members_changed = previous.preview_merge(&node.meta.membership).members_changed;
        self.schedule_batch_flush(
            if members_changed { Duration::ZERO } else { UPDATE_BATCH_DELAY },
            node,
            env,
        );
    }

    fn schedule_batch_flush(&mut self, delay: Duration, node: &mut LocalNode, env: Env<'_>) {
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
        let live = self.live_peers(node);
        let recipients: Vec<NodeId> = live.sample(&mut node.rng, LARGE_CLUSTER_FANOUT).copied().collect();
        for peer in recipients {
            node.send(peer, Frame::MembershipUpdate(Box::new(update.clone())));
        }
    }

    /// Returns whether the membership has been unchanged for `SETTLE_DELAY`.
    pub(super) fn is_membership_settled(&self, env: Env<'_>) -> bool {
        self.updates
            .membership_changed_at
            .is_none_or(|membership_changed_at| env.now.mono >= membership_changed_at + SETTLE_DELAY)
    }
}
