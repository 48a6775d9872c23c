//! Publishes this node's summary vector, and relays publications when sessions open.
//!
//! The *summary vector* has one timestamp, or *component*, per member. This node has all of that member's
//! writes on disk, up to that timestamp. A *publication* is a short form of the vector, which is gossiped to
//! all members.
//!
//! The *watermark* is the time up to which every member has every write. It is computed from the smallest
//! component that any member has published. Tombstones up to that time can be garbage-collected (GC). The
//! *horizon* is the time up to which expired values are removed. The watermark and the horizon are the *GC
//! bounds*. In identifiers, *stability* refers to all of this GC state.
//!
//! A node is *unvalidated* after each start, until an anti-entropy session shows that its disk is not a
//! restored backup. A `Rule` is a safety rule that only the simulator can disable.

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
use crate::repair::session::{OpenRequest, StabilityInfo};
use crate::rules::Rule;
use crate::stability::{
    MemberNumbering, PAIRWISE_MEMBERS_MAX, PUBLICATIONS_PER_OPEN_MAX, PackedPublication, PackedVector,
    Publication, PublisherState, SummaryVector, floor_to_step,
};

/// The delay before a failed publication is retried. A publication needs a new timestamp, and the clock
/// cannot issue one while its persisted upper bound is being extended.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// For how long a node may save up its allowance of `CoreConfig::gc_bytes_per_second`.
const TRAFFIC_BURST: Duration = Duration::from_secs(10);
/// The approximate sizes of one component of a vector, and of one publication without its sync times.
const COMPONENT_BYTES: usize = 4;
const PUBLICATION_BYTES: usize = 31;

impl GarbageCollector {
    /// Starts a publication. The node takes a new timestamp and waits until all earlier writes are durable.
    /// `finish_publication` then publishes that timestamp.
    pub(super) fn start_publication(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        let now = env.now.mono;
        if self.may_be_sole_member_backup(now, node) {
            return self.republish_last(node);
        }
        self.advance_clock_if_far_ahead(node, env);
        let Some(timestamp) = env.clock.tick(env.now.wall_ms) else {
            self.publish_timer.postpone(now + PUBLISH_RETRY_DELAY);
            return;
        };
        self.publish_timer.record_publication(env.now);
        if !self.block_if_slots_are_open(timestamp, node) {
            self.flush_publication(timestamp, node, peers, repair, env);
        }
    }

    /// Continues a publication once the store has all writes up to `timestamp`.
    pub(super) fn flush_publication(
        &mut self,
        timestamp: Hlc,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        if !node.config.rules.is_enabled(Rule::PublishOnlyDurable) {
            return self.finish_publication(timestamp, node, peers, repair, env);
        }
        // Read the sequence number after taking the timestamp. `last_seq` waits for any write in progress, so
        // `seq` then covers every write with an earlier timestamp.
        let seq = env.store.last_seq();
        let op = node.register_op(PendingOp::PublicationFlush(timestamp));
        self.is_publishing = true;
        node.emit(Action::AwaitDurable { op, seq });
    }

    /// Advances the hybrid logical clock (HLC) if it is far ahead of the wall clock
    /// (`Rule::AdvanceByElapsedTime`). This happens after someone corrects a wall clock that was too fast.
    /// Without this function, the HLC would stand still until the wall clock caught up, and GC would stall
    /// too. The HLC advances by only half of the elapsed time, so the wall clock eventually catches up.
    fn advance_clock_if_far_ahead(&mut self, node: &LocalNode, env: Env<'_>) {
        let previous_call_at = std::mem::replace(&mut self.clock_advanced_at, env.now.mono);
        let last_published_ms = node.meta.stability.published_at.millis();
        if last_published_ms > env.now.wall_ms.saturating_add(SKEW_MS_MAX)
            && node.config.rules.is_enabled(Rule::AdvanceByElapsedTime)
        {
            let elapsed_ms =
                u64::try_from(env.now.mono.saturating_sub(previous_call_at).as_millis()).unwrap_or(0);
            gc::advance_clock_past(Hlc::new(last_published_ms.saturating_add(elapsed_ms / 2), 0), node, env);
        }
    }

    /// Repeats the last publication instead of making a new one. A node does this after it starts as the only
    /// member: its disk may be an old backup, and the cluster may have gained members since then.
    ///
    /// Joining nodes need a publication from this node. Repeating the last publication is safe: the disk has
    /// all data that the publication covers, and an old publication cannot raise the watermark.
    fn republish_last(&mut self, node: &LocalNode) {
        self.publish_timer.postpone(self.sole_member_validation_deadline());
        let (local_id, membership_version) = (node.meta.node, node.membership_version);
        let vector = summary_vector_at(node.meta.stability.published_at, node);
        let publisher_state =
            PublisherState { membership_version, reconfigured_at: Hlc::ZERO, unvalidated: true };
        let publication = Publication::new(local_id, publisher_state, &vector, &self.publications);
        let publication = Publication { sync_times: self.local_sync_times(node), ..publication };
        self.publications.insert(local_id, publication, local_id);
    }

    /// Builds this node's publication for `timestamp`.
    pub(super) fn publication_at(&self, timestamp: Hlc, node: &LocalNode) -> Publication {
        let publications = &self.publications;
        let publication = Publication::new(
            node.meta.node,
            local_publisher_state(node),
            &summary_vector_at(timestamp, node),
            publications,
        );
        Publication { published_at: timestamp, sync_times: self.local_sync_times(node), ..publication }
    }

    /// Returns whether all peers are neighbours. The node then publishes early if that could raise the watermark, and
    /// recomputes the watermark whenever it receives a publication. Otherwise it does both only on its timer.
    pub(super) fn is_eager(&self, node: &LocalNode) -> bool {
        self.members.len() <= node.config.neighbours_max + 1
    }

    /// Requests an early publication if the cluster is small and the publication could raise the watermark.
    pub(in crate::core) fn request_early_publication(&mut self, node: &LocalNode, env: Env<'_>) {
        if self.is_eager(node) && !self.is_publishing && self.could_publication_raise_watermark(node) {
            self.publish_timer.request(env.now.mono);
        }
    }

    pub(super) fn could_publication_raise_watermark(&self, node: &LocalNode) -> bool {
        let candidate = self.publication_at(node.meta.stability.published_at, node);
        // The watermark advances in steps of `STEP_MS`, so a rise within one step would have no effect. The
        // watermark also waits until all members publish the same `reconfiguration_times_hash`, which covers
        // the time of each member's last reconfiguration (a membership change or a restart). Publishing a
        // changed hash can therefore raise the watermark too.
        self.publications.get(node.meta.node).is_none_or(|last| {
            floor_to_step(candidate.min_component) > floor_to_step(last.min_component)
                || candidate.reconfiguration_times_hash != last.reconfiguration_times_hash
        })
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
        // A reconfiguration (a membership change or a restart) since `timestamp` makes this publication
        // obsolete. The reconfiguration triggers a new publication.
        if timestamp < stability.reconfigured_at
            || timestamp <= stability.published_at
            || self.reconfiguration_needs_timestamp
        {
            return;
        }
        stability.published_at = timestamp;
        let publication = self.publication_at(timestamp, node);
        node.meta.stability.advance_removed_components(&publication, &node.meta.membership);
        self.publications.insert(local_id, publication, local_id);
        self.needs_recompute = true;
        node.persist();
        // This publication may be the last one before the node goes idle. An idle node rarely opens sessions,
        // so schedule a few now to spread the publication.
        if self.is_eager(node) && self.publish_timer.has_published_all_changes() {
            gc::spread_gc_bounds(node, peers, repair, env);
        }
    }

    fn member_numbering(&self, node: &LocalNode) -> MemberNumbering<'_> {
        MemberNumbering { members: &self.members, version: node.membership_version }
    }

    /// Builds the GC information that this node sends to `peer` when a session opens, or in response to its `request`.
    /// It contains this node's GC bounds. Unless they are withheld, it also contains this node's summary vector, and the
    /// publications that this node has not yet sent to the peer. The vector covers only data that is durable on this node.
    pub(in crate::core) fn build_stability_info(
        &mut self,
        peer: NodeId,
        request: Option<&OpenRequest>,
        node: &mut LocalNode,
        peers: &Peers,
        now: Duration,
    ) -> StabilityInfo {
        let local_publication = self.publications.get_for_version(node.membership_version, node.meta.node);
        let GcBounds { watermark, horizon, .. } = node.meta.stability.gc_bounds();
        let mut info = StabilityInfo {
            watermark,
            horizon,
            // A member is *behind* while it may lack data and therefore answers 503.
            all_behind: validation::are_all_members_behind(node, peers),
            unvalidated: node.meta.stability.cap_while_unvalidated.is_some(),
            published_at: local_publication.map_or(Hlc::ZERO, |publication| publication.published_at),
            vector: None,
            publications: Vec::new(),
        };
        if !self.should_withhold(peer, request, node, peers, now) {
            let vector = local_publication.map(|_| summary_vector_at(info.published_at, node));
            info.vector = vector
                .map(|vector| PackedVector::pack(self.member_numbering(node), info.published_at, &vector));
            info.publications = self.take_unsent_publications(peer, info.published_at, node);
            self.offered_vectors.insert(peer, vector_checksum(node));
            self.charge_traffic(info.publications.len(), node, now);
        }
        info
    }

    /// Returns whether to leave out the vector and the publications, whose size grows with the cluster. A session
    /// that decides whether a node has lost data always needs it.
    fn should_withhold(
        &self,
        peer: NodeId,
        request: Option<&OpenRequest>,
        node: &LocalNode,
        peers: &Peers,
        now: Duration,
    ) -> bool {
        let is_validated = node.meta.stability.cap_while_unvalidated.is_none();
        let can_validate_peer = is_validated && request.is_some_and(|request| request.stability.unvalidated);
        let is_needed =
            can_validate_peer || !node.meta.caught_up || peers.reported_behind(peer) == Some(true);
        !self.is_eager(node)
            && !is_needed
            && peers.has_connected(peer)
            && (self.traffic_paid_at > now + TRAFFIC_BURST || !self.has_news_for(peer, node))
    }

    fn has_news_for(&self, peer: NodeId, node: &LocalNode) -> bool {
        let sent_seq = self.sent_publication_seq.get(&peer).copied().unwrap_or_default();
        self.publications.has_updates_for_peer(sent_seq, peer)
            || self.merged_vectors.get(&peer) != Some(&vector_checksum(node))
    }

    fn take_unsent_publications(
        &mut self,
        peer: NodeId,
        base: Hlc,
        node: &mut LocalNode,
    ) -> Vec<PackedPublication> {
        let sent_seq = self.sent_publication_seq.get(&peer).copied().unwrap_or_default();
        let sample_start = NodeId(node.rng.random());
        let (updates, includes_all_unsent) =
            self.publications.updates_for_peer(sent_seq, peer, PUBLICATIONS_PER_OPEN_MAX, sample_start);
        let numbering = self.member_numbering(node);
        let packed = (updates.into_iter())
            .filter_map(|(member, publication)| PackedPublication::pack(numbering, base, member, publication))
            .collect();
        if includes_all_unsent {
            self.sent_publication_seq.insert(peer, self.publications.last_seq());
        }
        packed
    }

    /// The debt is bounded, so that the sessions that need a vector cannot stop garbage collection for long.
    fn charge_traffic(&mut self, publication_count: usize, node: &LocalNode, now: Duration) {
        let member_count = self.members.len();
        let sync_time_bytes = if member_count <= PAIRWISE_MEMBERS_MAX { member_count } else { 0 };
        let bytes =
            member_count * COMPONENT_BYTES + publication_count * (PUBLICATION_BYTES + sync_time_bytes);
        let cost = Duration::from_secs(bytes as u64) / node.config.gc_bytes_per_second.max(1);
        self.traffic_paid_at = self.traffic_paid_at.clamp(now, now + TRAFFIC_BURST) + cost;
    }

    /// Applies the GC information that a peer sent when a session opened. The peer must have the same
    /// membership as this node. Returns the peer's summary vector if it sent a valid one.
    pub(in crate::core) fn apply_peer_stability_info(
        &mut self,
        peer: NodeId,
        stability: &StabilityInfo,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Option<SummaryVector> {
        let peer_published_at = stability.published_at;
        let is_small_cluster = self.is_eager(node);
        for packed in &stability.publications {
            let Some((member, publication)) = packed.unpack(self.member_numbering(node), peer_published_at)
            else {
                continue;
            };
            if member == node.meta.node {
                continue;
            }
            let previous = self.publications.get_for_version(node.membership_version, member);
            let has_restarted =
                previous.is_some_and(|previous| previous.reconfigured_at != publication.reconfigured_at);
            if self.publications.insert(member, publication.clone(), peer) {
                self.record_sync_state(member, &publication, has_restarted, env.now.wall_ms, node);
                // A large cluster defers the recomputation until the next step.
                self.needs_recompute |= is_small_cluster;
            }
        }
        let vector = stability
            .vector
            .as_ref()
            .and_then(|packed| packed.unpack(self.member_numbering(node), peer_published_at));
        // A validated peer's own component must equal its publication time. An unvalidated peer may report a
        // lower one.
        vector.filter(|vector| vector.get(peer) == peer_published_at || stability.unvalidated)
    }

    /// Makes the next session with `peer` carry all publications again. Call this when the peer may have lost
    /// the earlier ones, such as after a disconnect or a restart.
    pub(in crate::core) fn resend_all_publications(&mut self, peer: NodeId) {
        self.sent_publication_seq.remove(&peer);
        self.offered_vectors.remove(&peer);
        self.merged_vectors.remove(&peer);
    }
}

/// Returns this node's summary vector as of `timestamp`. All earlier writes must be durable.
fn summary_vector_at(timestamp: Hlc, node: &LocalNode) -> SummaryVector {
    let stability = &node.meta.stability;
    stability.full_vector(node.meta.node, stability.own_component_at(timestamp), &node.meta.membership)
}

/// Covers this node's own component too. A session that is refused delivers the publication, but merges no vector.
fn vector_checksum(node: &LocalNode) -> u64 {
    let stability = &node.meta.stability;
    stability.vector.checksum().wrapping_add(stability.published_at.as_u64())
}

fn local_publisher_state(node: &LocalNode) -> PublisherState {
    let stability = &node.meta.stability;
    PublisherState {
        membership_version: node.membership_version,
        reconfigured_at: stability.reconfigured_at,
        unvalidated: stability.cap_while_unvalidated.is_some(),
    }
}
