//! Publishes this node's summary vector, and relays publications when sessions open.

use std::time::Duration;

use model::{Hlc, NodeId};
use rand::RngExt;
use storage::GcBounds;

use super::{GarbageCollector, validation};
use crate::clock::SKEW_MS_MAX;
use crate::core::local::LocalNode;
use crate::core::peers::Peers;
use crate::core::{Action, Env, PendingOp, gc};
use crate::repair::RepairScheduler;
use crate::rules::Rule;
use crate::session::StabilityInfo;
use crate::stability::{
    MemberIndex, PUBLICATIONS_PER_OPEN_MAX, PackedPublication, PackedVector, Publication, PublisherState,
    SummaryVector, floor_to_step,
};

/// The delay before a publication is retried because the clock had no reservation on disk.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The largest cluster that publishes eagerly. In a larger one, a node publishes and recomputes the watermark
/// only on its own timer.
const EAGER_PUBLISH_MEMBERS_MAX: usize = 64;

impl GarbageCollector {
    /// Starts a publication. This node's own component rises to a new timestamp once all earlier writes are
    /// durable.
    pub(super) fn start_publication(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        let now = env.now.mono;
        if self.may_be_solo_backup(now, node) {
            return self.republish_last(node);
        }
        self.advance_future_clock(node, env);
        let Some(timestamp) = env.clock.tick(env.now.wall_ms) else {
            self.publish_timer.postpone(now + PUBLISH_RETRY_DELAY);
            return;
        };
        self.publish_timer.record_publication(env.now);
        if !node.config.rules.is_enabled(Rule::PublishOnlyDurable) {
            return self.finish_publication(timestamp, node, peers, repair, env);
        }
        // Read the sequence number after taking the timestamp. Any write with an earlier timestamp is then
        // either in the store or blocks this call until it is.
        let seq = env.store.last_seq();
        let op = node.register_op(PendingOp::Publish(timestamp));
        self.is_publishing = true;
        node.emit(Action::AwaitDurable { op, seq });
    }

    /// Advances the hybrid logical clock if it is far ahead of the wall clock, as after a fast clock was
    /// corrected. Its timestamps would otherwise stall until the wall clock reached them, and so would GC. It
    /// advances at half speed, so that the wall clock eventually catches up (`Rule::AdvanceByElapsedTime`).
    fn advance_future_clock(&mut self, node: &LocalNode, env: Env<'_>) {
        let since = std::mem::replace(&mut self.clock_advanced_at, env.now.mono);
        let last_ms = node.meta.stability.published_at.millis();
        if last_ms > env.now.wall_ms.saturating_add(SKEW_MS_MAX)
            && node.config.rules.is_enabled(Rule::AdvanceByElapsedTime)
        {
            let elapsed_ms = u64::try_from(env.now.mono.saturating_sub(since).as_millis()).unwrap_or(0);
            gc::start_above(Hlc::new(last_ms.saturating_add(elapsed_ms / 2), 0), node, env);
        }
    }

    /// Repeats the last publication while the disk may be a restored backup, because the disk certainly has
    /// that much data. Joining nodes need a publication from this node, and this one cannot raise the
    /// watermark.
    fn republish_last(&mut self, node: &LocalNode) {
        self.publish_timer.postpone(self.solo_validation_deadline());
        let (local_id, membership) = (node.meta.node, node.membership_version);
        let vector = vector_at(node.meta.stability.published_at, node);
        let local =
            PublisherState { membership_version: membership, reconfigured_at: Hlc::ZERO, unvalidated: true };
        let publication = Publication::new(local_id, local, &vector, &self.publications);
        let publication = Publication { sync_times: self.local_sync_times(node), ..publication };
        self.publications.insert(local_id, publication, local_id);
    }

    /// Builds this node's publication for `timestamp`.
    fn publication_at(&self, timestamp: Hlc, node: &LocalNode) -> Publication {
        let publications = &self.publications;
        let publication = Publication::new(
            node.meta.node,
            local_publisher_state(node),
            &vector_at(timestamp, node),
            publications,
        );
        Publication { published_at: timestamp, sync_times: self.local_sync_times(node), ..publication }
    }

    /// Requests an early publication if the cluster is small and the publication could raise the watermark.
    pub(in crate::core) fn publish_early(&mut self, node: &LocalNode, env: Env<'_>) {
        if self.members.len() > EAGER_PUBLISH_MEMBERS_MAX || self.is_publishing {
            return;
        }
        let current = self.publication_at(node.meta.stability.published_at, node);
        let last = self.publications.get(node.meta.node);
        let has_changed = |last: &Publication| {
            floor_to_step(current.min_component) > floor_to_step(last.min_component)
                || current.covered_reconfigurations != last.covered_reconfigurations
        };
        if last.is_none_or(has_changed) {
            self.publish_timer.request(env.now.mono);
        }
    }

    /// Completes the publication for `timestamp`, now that all earlier writes are durable.
    pub(in crate::core) fn finish_publication(
        &mut self,
        timestamp: Hlc,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        self.is_publishing = false;
        let (local_id, stability) = (node.meta.node, &mut node.meta.stability);
        // A reconfiguration since `timestamp` makes this publication obsolete, and triggers a new one.
        if timestamp < stability.reconfigured_at
            || timestamp <= stability.published_at
            || self.reconfiguration_pending
        {
            return;
        }
        stability.published_at = timestamp;
        let publication = self.publication_at(timestamp, node);
        self.publications.insert(local_id, publication, local_id);
        self.needs_recompute = true;
        node.persist();
        // Sessions become rare when a node goes idle, so schedule some now to spread its last publication.
        if self.members.len() <= EAGER_PUBLISH_MEMBERS_MAX && self.publish_timer.is_settled() {
            gc::spread_gc_bounds(node, peers, repair, env);
        }
    }

    fn member_index(&self, node: &LocalNode) -> MemberIndex<'_> {
        MemberIndex { members: &self.members, version: node.membership_version }
    }

    /// Builds the stability information that this node sends to `peer` when a session opens. The vector is
    /// current, and covers only data that is durable on this node.
    pub(in crate::core) fn stability_for(
        &mut self,
        peer: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
    ) -> StabilityInfo {
        let local = self.publications.get_for_version(node.membership_version, node.meta.node);
        let published_at = local.map_or(Hlc::ZERO, |local| local.published_at);
        let vector = local.map(|_| {
            PackedVector::pack(self.member_index(node), published_at, &vector_at(published_at, node))
        });
        let sent_seq = self.sent_seq.get(&peer).copied().unwrap_or_default();
        let pivot = NodeId(node.rng.random());
        let (updates, is_complete) =
            self.publications.updates_for_peer(sent_seq, peer, PUBLICATIONS_PER_OPEN_MAX, pivot);
        let pack = |(member, publication)| {
            PackedPublication::pack(self.member_index(node), published_at, member, publication)
        };
        let packed = updates.into_iter().filter_map(pack).collect();
        if is_complete {
            self.sent_seq.insert(peer, self.publications.last_seq());
        }
        let GcBounds { watermark, horizon } = node.meta.stability.gc_bounds();
        let unvalidated = node.meta.stability.unvalidated_limit.is_some();
        StabilityInfo {
            watermark,
            horizon,
            all_behind: validation::all_behind(node, peers),
            unvalidated,
            published_at,
            vector,
            publications: packed,
        }
    }

    /// Applies the stability information that a peer with the same membership sent when a session opened.
    /// Returns the peer's summary vector if it sent a valid one.
    pub(in crate::core) fn apply_peer_stability(
        &mut self,
        peer: NodeId,
        stability: &StabilityInfo,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Option<SummaryVector> {
        let base = stability.published_at;
        let recompute_now = self.members.len() <= EAGER_PUBLISH_MEMBERS_MAX;
        for packed in &stability.publications {
            let Some((member, publication)) = packed.unpack(self.member_index(node), base) else { continue };
            if member == node.meta.node {
                continue;
            }
            let previous = self.publications.get_for_version(node.membership_version, member);
            let has_restarted =
                previous.is_some_and(|previous| previous.reconfigured_at != publication.reconfigured_at);
            if self.publications.insert(member, publication.clone(), peer) {
                self.record_sync_state(member, &publication, has_restarted, env.now.wall_ms, node);
                // A large cluster defers the recomputation until this node's next publication.
                self.needs_recompute |= recompute_now;
            }
        }
        let vector =
            stability.vector.as_ref().and_then(|packed| packed.unpack(self.member_index(node), base));
        // The peer's own component must equal its publication time, but may be lower while it is unvalidated.
        vector.filter(|vector| vector.get(peer) == base || stability.unvalidated)
    }

    /// Arranges to send `peer` all publications again, because they may have been lost or the peer may have
    /// restarted.
    pub(in crate::core) fn reset_sent_seq(&mut self, peer: NodeId) {
        self.sent_seq.remove(&peer);
    }
}

/// Returns this node's summary vector as of `timestamp`. All earlier writes must be durable.
fn vector_at(timestamp: Hlc, node: &LocalNode) -> SummaryVector {
    let stability = &node.meta.stability;
    stability.full_vector(node.meta.node, stability.own_component_at(timestamp), &node.meta.membership)
}

fn local_publisher_state(node: &LocalNode) -> PublisherState {
    let stability = &node.meta.stability;
    PublisherState {
        membership_version: node.membership_version,
        reconfigured_at: stability.reconfigured_at,
        unvalidated: stability.unvalidated_limit.is_some(),
    }
}
