//! Watermark and horizon at work: reckoned from what was published, and the store moved along with them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use merkle::RangeDigest;
use model::{Hlc, NodeId};
use rand::RngExt;
use rand::seq::IndexedRandom;
use storage::GcBounds;

use super::publishing::PublishTimer;
use super::{Action, Core, Env, PendingOp};
use crate::clock::SKEW_MS_MAX;
use crate::liveness::LivenessState;
use crate::membership::{Membership, MembershipVersion};
use crate::rules::Rule;
use crate::session::StabilityInfo;
use crate::stability::{
    BehindReason, ClockJumpFilter, MemberIndex, PUBLICATIONS_PER_OPEN_MAX, PackedPublication, PackedVector,
    Publication, PublicationTable, PublisherState, STEP_MS, SummaryVector, SurvivorHorizon, WatermarkBlocker,
    compute_watermark, floor_to_step, majority_time,
};

/// Rows that the store looks at or takes off its disk in one action, about.
const ROWS_PER_STEP: usize = 1_024;

/// How many members are met at once where something has left the tree, and within what time that begins.
const GC_BOUNDS_FANOUT: usize = 4;
const GC_BOUNDS_JITTER: Duration = Duration::from_millis(200);

/// Tombstones that left the tree at one time.
#[derive(Clone, Copy, Debug)]
struct PendingPurge {
    watermark: Hlc,
    queued_at: Duration,
}

/// What a node does so that deletes can be forgotten, beyond what it keeps on disk.
#[derive(Debug, Default)]
pub(super) struct GcState {
    /// The version of the membership as it is, and who belongs by it.
    pub(super) membership_version: MembershipVersion,
    pub(super) members: Vec<NodeId>,
    pub(super) publications: PublicationTable,
    /// Of each peer: how many publications had been learned here when it was told all of them.
    pub(super) sent_seq: BTreeMap<NodeId, u64>,
    pub(super) publish_timer: PublishTimer,
    /// Whether a publication is under way.
    pub(super) is_publishing: bool,
    /// When times that lie ahead of the clock were last made to go on.
    clock_advanced_at: Duration,
    /// When this incarnation began.
    pub(super) started_at: Duration,
    /// When a member was heard of last that had not been heard of in this incarnation.
    pub(super) last_discovery_at: Duration,
    /// Of which members an incarnation was heard of.
    pub(super) discovered_members: BTreeSet<NodeId>,
    /// With whom a session has completed while every member was behind.
    pub(super) all_behind_synced: BTreeSet<NodeId>,
    /// With whom a session has completed in this incarnation, under this membership.
    pub(super) completed_peers: BTreeSet<NodeId>,
    /// Whether every member was behind in a session since this one was: the first of them to go on holds no more than they did.
    pub(super) saw_all_behind: bool,
    /// Whether this incarnation was behind, as was every member, and went on with what they held together.
    pub(super) recovered_from_all_behind: bool,
    /// Whether somebody was let in by this incarnation while its disk may have been an old one.
    pub(super) admitted_while_unvalidated: bool,
    /// An adoption whose time could not be taken yet.
    pub(super) reconfiguration_pending: bool,
    /// Something is known that was not reckoned with.
    pub(super) needs_recompute: bool,
    survivor_horizon: SurvivorHorizon,
    clock_jump_filter: ClockJumpFilter,
    /// When a horizon that lies ahead of the clock goes on.
    horizon_advance_deadline: Option<Duration>,
    pub(super) blocker: Option<WatermarkBlocker>,
    /// To where the store has been moved, and the action under way.
    applied_bounds: GcBounds,
    advance_in_flight: Option<(u64, GcBounds)>,
    /// The root before that action.
    root_before_advance: Option<RangeDigest>,
    purges: VecDeque<PendingPurge>,
    purge_in_flight: Option<u64>,
    /// Siblings that were not taken, since they were replaced long ago.
    pub(super) resurrections_blocked: u64,
    /// Siblings put into quarantine.
    pub(super) quarantined: u64,
}

impl Core {
    /// A new incarnation is an adoption.
    pub(super) fn init_gc(&mut self, incarnation: Hlc, env: Env<'_>) {
        self.gc.membership_version = self.version_of(&self.meta.membership);
        self.gc.members = self.meta.membership.members().collect();
        (self.gc.started_at, self.gc.last_discovery_at) = (env.now.mono, env.now.mono);
        self.update_established_members();
        let rules = self.config.rules;
        let just_founded = std::mem::take(&mut self.meta.stability.just_founded);
        let started_alone = !just_founded && self.meta.membership.len() == 1;
        let stability = &mut self.meta.stability;
        stability.start_incarnation(incarnation);
        if started_alone {
            stability.maybe_solo_since.get_or_insert(incarnation);
        }
        if !rules.is_enabled(Rule::UnvalidatedNodeClaimsOnlyDisk) || just_founded {
            stability.mark_validated();
        }
        let clock_floor = stability.watermark.max(stability.published_at);
        self.start_above(clock_floor, env);
        let caught_up = self.meta.caught_up;
        if !caught_up {
            self.meta.stability.behind_reason.get_or_insert(BehindReason::Joined);
        }
        self.catch_up_if_sole_member(just_founded);
        self.gc.publish_timer.request_for_reconfiguration(env.now);
        if self.config.rules.is_enabled(Rule::BehindOwnWatermark) {
            self.check_behind();
        }
        self.persist();
    }

    /// No time of this node lies at or under this one from now on (H11).
    pub(super) fn start_above(&self, timestamp: Hlc, env: Env<'_>) {
        if self.config.rules.is_enabled(Rule::ClockStartsAboveWatermark) {
            env.clock.start_above(timestamp);
        }
    }

    /// All that time, and what was heard, make due.
    pub(super) fn poll_gc(&mut self, env: Env<'_>) {
        if !self.can_repair() {
            return;
        }
        self.advance_future_horizon(env);
        if self.gc.reconfiguration_pending {
            self.record_reconfiguration(env);
        }
        if self.publish_deadline().is_some_and(|deadline| deadline <= env.now.mono) {
            self.publish_if_useful(env);
            self.queue_late_purge(env);
        }
        if std::mem::take(&mut self.gc.needs_recompute) {
            self.recompute_gc_bounds(env);
        }
        self.poll_gc_advance(env);
        self.poll_purge(env);
    }

    pub(super) fn gc_deadline(&self) -> Option<Duration> {
        if !self.can_repair() {
            return None;
        }
        let is_idle = self.gc.purge_in_flight.is_none();
        let purge_deadline =
            self.gc.purges.front().filter(|_| is_idle).map(|purge| purge.queued_at + self.config.purge_grace);
        // A purge that is old enough waits for the end of a session, which is an event.
        let purge_deadline = purge_deadline.filter(|_| !self.is_purge_blocked());
        [self.publish_deadline(), purge_deadline, self.gc.horizon_advance_deadline]
            .into_iter()
            .flatten()
            .min()
    }

    /// When to publish next; never where nothing is made of it. A node that forgets nothing, with a watermark from before,
    /// does so once in each of its incarnations and under each membership, and once it is proven: whoever is behind that watermark
    /// must hear of it up to where it is not any more, and the watermark rises no further than to there.
    fn publish_deadline(&self) -> Option<Duration> {
        let stability = &self.meta.stability;
        let has_published = || {
            let publication =
                self.gc.publications.get_for_version(self.gc.membership_version, self.meta.node);
            publication
                .is_some_and(|publication| publication.unvalidated == stability.unvalidated_limit.is_some())
        };
        let needs_one_publication = || stability.watermark > Hlc::ZERO && !has_published();
        (self.config.gc_enabled || needs_one_publication()).then_some(self.gc.publish_timer.next_deadline())
    }

    /// The members are others than before: nothing counts that was reckoned under the former membership.
    pub(super) fn handle_reconfiguration(&mut self, version: MembershipVersion, env: Env<'_>) {
        self.update_established_members();
        self.gc.membership_version = version;
        self.gc.all_behind_synced.clear();
        self.gc.completed_peers.clear();
        let members: Vec<NodeId> = self.meta.membership.members().collect();
        if members != self.gc.members {
            self.gc.last_discovery_at = env.now.mono;
        }
        self.gc.members = members;
        self.gc.publications.retain_members(&self.meta.membership);
        self.meta.stability.vector.prune_collected(&self.meta.membership);
        // Everyone publishes again, who was put back to a backup with earlier times than were told.
        self.gc.sent_seq.clear();
        self.catch_up_if_sole_member(self.meta.stability.maybe_solo_since.is_none());
        if !self.config.rules.is_enabled(Rule::ResyncAfterReconfiguration) {
            self.gc.publish_timer.request_for_reconfiguration(env.now);
            self.gc.needs_recompute = true;
            return;
        }
        self.gc.reconfiguration_pending = true;
        self.record_reconfiguration(env);
    }

    /// Who was removed counts on as long as this node's disk may be an old one.
    pub(super) fn handle_removals(&mut self, previous: &Membership) {
        let (local_id, stability) = (self.meta.node, &mut self.meta.stability);
        if stability.unvalidated_limit.is_none() {
            return;
        }
        for removed in previous.members().filter(|id| *id != local_id && !self.meta.membership.contains(*id))
        {
            stability.handle_member_removed(stability.vector.get_or_add_time(removed, previous));
        }
    }

    /// What is held of members that have begun an incarnation since is looked at again.
    pub(super) fn handle_new_incarnations(&mut self, previous: &Membership, env: Env<'_>) {
        if !self.config.rules.is_enabled(Rule::RestartIsReconfiguration) {
            return;
        }
        let others: Vec<NodeId> = self.other_members().collect();
        for member in others {
            let stamp = |membership: &Membership| membership.contact(member).map(|contact| contact.stamp);
            if let (Some(previous_stamp), Some(timestamp)) = (stamp(previous), stamp(&self.meta.membership))
                && previous_stamp < timestamp
            {
                self.meta.stability.handle_peer_restart(member, timestamp);
                self.record_incarnation(member, env.now.mono);
            }
        }
    }

    fn record_reconfiguration(&mut self, env: Env<'_>) {
        if let Some(timestamp) = env.clock.tick(env.now.wall_ms) {
            self.meta.stability.reconfigured_at = timestamp;
            self.gc.reconfiguration_pending = false;
            self.gc.publish_timer.request_for_reconfiguration(env.now);
            self.gc.needs_recompute = true;
            self.persist();
        }
    }

    /// Liveness has changed, on which the horizon of a cluster of two rests.
    pub(super) fn recompute_gc_on_liveness_change(&mut self) {
        self.gc.needs_recompute |= self.gc.members.len() <= 2;
    }

    fn recompute_gc_bounds(&mut self, env: Env<'_>) {
        if !self.config.gc_enabled {
            return;
        }
        if self.may_be_solo_backup(env.now.mono) {
            return;
        }
        if self.meta.stability.maybe_solo_since.is_some() {
            self.meta.stability.mark_validated();
        }
        let local_vector = &self.meta.stability.vector;
        let computed = compute_watermark(
            &self.meta.membership,
            self.gc.membership_version,
            &self.gc.publications,
            local_vector,
        );
        if self.gc.blocker != computed.blocker {
            self.gc.blocker = computed.blocker;
            self.status_dirty = true;
        }
        let horizon = self.compute_horizon(env);
        let requires_full_exchange = self.config.rules.is_enabled(Rule::ResyncAfterReconfiguration);
        let watermark = if requires_full_exchange { computed.watermark } else { computed.candidate };
        self.raise_gc_bounds(GcBounds { watermark: watermark.unwrap_or_default(), horizon }, env);
        self.collect_removed_members(env);
        self.publish_early(env);
    }

    /// The expiry horizon, by what is known now; lower than the one that is kept where little is.
    fn compute_horizon(&mut self, env: Env<'_>) -> Hlc {
        let members = self.meta.membership.len();
        let other_down =
            members == 2 && self.other_members().all(|id| self.liveness.state(id) == LivenessState::Down);
        let rules = self.config.rules;
        if !rules.is_enabled(Rule::HorizonByMajority)
            || (other_down && !rules.is_enabled(Rule::TwoMemberHorizon))
        {
            return floor_to_step(self.meta.stability.published_at);
        }
        let published = self.gc.publications.iter().map(|(_, published)| published.published_at);
        let majority_time = majority_time(published, members);
        let stored_horizon = self.meta.stability.horizon;
        let trusted_time = floor_to_step(self.gc.clock_jump_filter.trusted_time(stored_horizon, env.now));
        let majority_time = majority_time.map(|timestamp| {
            if rules.is_enabled(Rule::HorizonIgnoresClockJumps) {
                timestamp.min(trusted_time)
            } else {
                timestamp
            }
        });
        let elapsed_horizon = self.gc.survivor_horizon.advance(other_down, env.now.mono, stored_horizon);
        majority_time.max(elapsed_horizon).unwrap_or_default()
    }

    /// A horizon that lies ahead of the clock, so that nobody's comes to move it, goes on by the time that passes. The others hear
    /// of it at once: by the horizon they know the time by which values expire (H48).
    fn advance_future_horizon(&mut self, env: Env<'_>) {
        let horizon = self.meta.stability.horizon;
        let expiry_time = env.clock.expiry_time(horizon, env.now, self.config.rules);
        self.gc.horizon_advance_deadline = None;
        if expiry_time.ahead_ms == 0 || !self.config.gc_enabled {
            return;
        }
        let mut horizon_ms = horizon.millis();
        if expiry_time.now_ms >= horizon_ms.saturating_add(2 * STEP_MS) {
            horizon_ms = expiry_time.now_ms / STEP_MS * STEP_MS;
            self.raise_gc_bounds(GcBounds { horizon: Hlc::new(horizon_ms, 0), ..GcBounds::default() }, env);
            self.spread_gc_bounds(env);
        }
        let remaining_ms = horizon_ms.saturating_add(2 * STEP_MS).saturating_sub(expiry_time.now_ms);
        self.gc.horizon_advance_deadline = Some(env.now.mono + Duration::from_millis(remaining_ms));
    }

    /// Watermark and horizon rise to at least these: on disk before they are used. What the watermark says that this
    /// node should hold, it must hold.
    pub(super) fn raise_gc_bounds(&mut self, bounds: GcBounds, env: Env<'_>) {
        let stability = &mut self.meta.stability;
        let raised = GcBounds {
            watermark: stability.watermark.max(bounds.watermark),
            horizon: stability.horizon.max(bounds.horizon),
        };
        if raised == stability.gc_bounds() {
            return;
        }
        (stability.watermark, stability.horizon) = (raised.watermark, raised.horizon);
        // An earlier incarnation of this node has published a time as late as that: no new dot may lie under it.
        self.start_above(raised.watermark, env);
        self.check_behind();
        self.persist();
    }

    /// Whether the store is where watermark and horizon are: else roots cannot be compared.
    pub(super) fn store_has_gc_bounds(&self) -> bool {
        self.gc.applied_bounds == self.meta.stability.gc_bounds()
    }

    fn poll_gc_advance(&mut self, env: Env<'_>) {
        if self.store_has_gc_bounds() || self.gc.advance_in_flight.is_some() {
            return;
        }
        let bounds = self.meta.stability.gc_bounds();
        self.gc.root_before_advance = Some(env.store.root());
        let op = self.register_op(PendingOp::AdvanceGc);
        self.gc.advance_in_flight = Some((op, bounds));
        self.actions.push_back(Action::AdvanceGc { op, gc_bounds: bounds, rows_max: ROWS_PER_STEP });
    }

    /// A step of moving the store along was taken.
    pub(super) fn handle_gc_advanced(&mut self, op: u64, done: bool, env: Env<'_>) {
        let Some((_, bounds)) = self.gc.advance_in_flight.take_if(|(in_flight, _)| *in_flight == op) else {
            return;
        };
        self.pending_ops.remove(&op);
        if done {
            let previous = std::mem::replace(&mut self.gc.applied_bounds, bounds);
            if previous.watermark != bounds.watermark {
                self.gc
                    .purges
                    .push_back(PendingPurge { watermark: bounds.watermark, queued_at: env.now.mono });
            }
            self.queue_late_purge(env);
            if self.gc.root_before_advance != Some(env.store.root()) {
                self.spread_gc_bounds(env);
            }
            self.status_dirty = true;
        }
    }

    /// What has become a tombstone under a watermark that stands still, by expiring or by a write of a clock that is behind, no
    /// later step takes off the disk.
    fn queue_late_purge(&mut self, env: Env<'_>) {
        let is_idle = self.gc.purges.is_empty() && self.gc.advance_in_flight.is_none();
        if is_idle && env.store.tombstone_stats().collected > 0 {
            let watermark = self.gc.applied_bounds.watermark;
            self.gc.purges.push_back(PendingPurge { watermark, queued_at: env.now.mono });
        }
    }

    /// This node was filled until now, with tombstones that have left the trees, too: for them the grace begins here.
    pub(super) fn restart_purge_grace(&mut self, now: Duration) {
        self.gc.purges.iter_mut().for_each(|purge| purge.queued_at = now);
    }

    /// What left the tree by these marks still stands in the trees of those that have not heard of them: they are met
    /// soon, however quiet it is. Who learns of them so passes them on.
    pub(super) fn spread_gc_bounds(&mut self, env: Env<'_>) {
        let live: Vec<NodeId> = self.live_peers().to_vec();
        let peers: Vec<NodeId> = live.sample(&mut self.rng, GC_BOUNDS_FANOUT).copied().collect();
        for peer in peers {
            let jitter = GC_BOUNDS_JITTER.mul_f64(self.rng.random_range(0.0..1.0));
            self.repair.schedule(peer, env.now.mono + jitter);
        }
    }

    /// Whether a session is open in which a purged tombstone may still be needed (H9).
    fn is_purge_blocked(&self) -> bool {
        let Some(purge) = self.gc.purges.front() else { return false };
        self.repair.sessions().any(|session| session.started_at().mono <= purge.queued_at)
    }

    /// Takes tombstones off the disk that left the tree long enough ago.
    fn poll_purge(&mut self, env: Env<'_>) {
        let Some(purge) = self.gc.purges.front().copied() else { return };
        let is_due = env.now.mono >= purge.queued_at + self.config.purge_grace && !self.is_purge_blocked();
        let can_purge = is_due || !self.config.rules.is_enabled(Rule::PurgeAfterGrace);
        if self.gc.purge_in_flight.is_some() || !can_purge {
            return;
        }
        let op = self.register_op(PendingOp::Purge);
        self.gc.purge_in_flight = Some(op);
        self.actions.push_back(Action::Purge { op, watermark: purge.watermark, rows_max: ROWS_PER_STEP });
    }

    /// A step of taking tombstones off the disk was taken.
    pub(super) fn handle_purged(&mut self, op: u64, done: bool) {
        if self.gc.purge_in_flight.take_if(|in_flight| *in_flight == op).is_none() {
            return;
        }
        self.pending_ops.remove(&op);
        if done {
            self.gc.purges.pop_front();
        }
        self.status_dirty = true;
    }
}

// Summary vectors at work: this node's own is published, and what others have published is told on in openings.

/// Without a reservation for the clock nothing is published; it is tried again after this time.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// With more members than that this node publishes at its own pace only, and reckons the watermark no more often.
const EAGER_PUBLISH_MEMBERS_MAX: usize = 64;

impl Core {
    /// The own component rises to a new time once all that was written until then is durable.
    pub(super) fn start_publication(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        if self.may_be_solo_backup(now) {
            return self.republish_last();
        }
        self.advance_future_clock(env);
        let Some(timestamp) = env.clock.tick(env.now.wall_ms) else {
            self.gc.publish_timer.postpone(now + PUBLISH_RETRY_DELAY);
            return;
        };
        self.gc.publish_timer.record_publication(env.now);
        if !self.config.rules.is_enabled(Rule::PublishOnlyDurable) {
            return self.finish_publication(timestamp, env);
        }
        // After the time was taken: a write with an earlier one is in the store, or holds up this answer.
        let seq = env.store.last_seq();
        let op = self.register_op(PendingOp::Publish(timestamp));
        self.gc.is_publishing = true;
        self.actions.push_back(Action::AwaitDurable { op, seq });
    }

    /// Times that lie ahead of this machine's clock, since that was ahead before, would stand until it has come to them, and deletes
    /// would wait for that. So they go on, at half the pace: in the end the clock comes to them all the same (H48).
    fn advance_future_clock(&mut self, env: Env<'_>) {
        let since = std::mem::replace(&mut self.gc.clock_advanced_at, env.now.mono);
        let last_ms = self.meta.stability.published_at.millis();
        if last_ms > env.now.wall_ms.saturating_add(SKEW_MS_MAX)
            && self.config.rules.is_enabled(Rule::AdvanceByElapsedTime)
        {
            let elapsed_ms = u64::try_from(env.now.mono.saturating_sub(since).as_millis()).unwrap_or(0);
            self.start_above(Hlc::new(last_ms.saturating_add(elapsed_ms / 2), 0), env);
        }
    }

    /// A disk that may be old says what it said last: so much its data surely has. Those that join must hear where it stands,
    /// and no watermark rises by it.
    fn republish_last(&mut self) {
        self.gc.publish_timer.postpone(self.solo_validation_deadline());
        let (local_id, membership) = (self.meta.node, self.gc.membership_version);
        let vector = self.vector_at(self.meta.stability.published_at);
        let local =
            PublisherState { membership_version: membership, reconfigured_at: Hlc::ZERO, unvalidated: true };
        let publication = Publication::new(local_id, local, &vector, &self.gc.publications);
        let publication = Publication { sync_times: self.local_sync_times(), ..publication };
        self.gc.publications.insert(local_id, publication, local_id);
    }

    /// What this node's vector says at its own time `at`, of which everything before is durable.
    fn vector_at(&self, timestamp: Hlc) -> SummaryVector {
        let stability = &self.meta.stability;
        stability.full_vector(self.meta.node, stability.own_component_at(timestamp), &self.meta.membership)
    }

    /// What this node publishes at that time.
    fn publication_at(&self, timestamp: Hlc) -> Publication {
        let publications = &self.gc.publications;
        let publication = Publication::new(
            self.meta.node,
            self.local_publisher_state(),
            &self.vector_at(timestamp),
            publications,
        );
        Publication { published_at: timestamp, sync_times: self.local_sync_times(), ..publication }
    }

    fn local_publisher_state(&self) -> PublisherState {
        let stability = &self.meta.stability;
        PublisherState {
            membership_version: self.gc.membership_version,
            reconfigured_at: stability.reconfigured_at,
            unvalidated: stability.unvalidated_limit.is_some(),
        }
    }

    /// Publishes before the time comes, where the watermark could rise by it: in a small cluster.
    pub(super) fn publish_early(&mut self, env: Env<'_>) {
        if self.gc.members.len() > EAGER_PUBLISH_MEMBERS_MAX || self.gc.is_publishing {
            return;
        }
        let current = self.publication_at(self.meta.stability.published_at);
        let last = self.gc.publications.get(self.meta.node);
        let has_changed = |last: &Publication| {
            floor_to_step(current.min_component) > floor_to_step(last.min_component)
                || current.covered_reconfigurations != last.covered_reconfigurations
        };
        if last.is_none_or(has_changed) {
            self.gc.publish_timer.request(env.now.mono);
        }
    }

    /// All that this node held at this time is durable.
    pub(super) fn finish_publication(&mut self, timestamp: Hlc, env: Env<'_>) {
        self.gc.is_publishing = false;
        let (local_id, stability) = (self.meta.node, &mut self.meta.stability);
        // Of an adoption since then nothing was said: it publishes by itself.
        if timestamp < stability.reconfigured_at
            || timestamp <= stability.published_at
            || self.gc.reconfiguration_pending
        {
            return;
        }
        stability.published_at = timestamp;
        let publication = self.publication_at(timestamp);
        self.gc.publications.insert(local_id, publication, local_id);
        self.gc.needs_recompute = true;
        self.persist();
        // Sessions become rare when a node goes idle. Those that carry its last publications need not wait for that interval.
        if self.gc.members.len() <= EAGER_PUBLISH_MEMBERS_MAX && self.gc.publish_timer.is_settled() {
            self.spread_gc_bounds(env);
        }
    }

    fn member_index(&self) -> MemberIndex<'_> {
        MemberIndex { members: &self.gc.members, version: self.gc.membership_version }
    }

    /// What an opening says, for this peer. The vector is as of now: what it says is durable here.
    pub(super) fn stability_for(&mut self, peer: NodeId) -> StabilityInfo {
        let local = self.gc.publications.get_for_version(self.gc.membership_version, self.meta.node);
        let published_at = local.map_or(Hlc::ZERO, |local| local.published_at);
        let vector = local
            .map(|_| PackedVector::pack(self.member_index(), published_at, &self.vector_at(published_at)));
        let sent_seq = self.gc.sent_seq.get(&peer).copied().unwrap_or_default();
        let pivot = NodeId(self.rng.random());
        let (updates, is_complete) =
            self.gc.publications.updates_for_peer((sent_seq, peer), PUBLICATIONS_PER_OPEN_MAX, pivot);
        let pack = |(member, publication)| {
            PackedPublication::pack(self.member_index(), published_at, member, publication)
        };
        let packed = updates.into_iter().filter_map(pack).collect();
        if is_complete {
            self.gc.sent_seq.insert(peer, self.gc.publications.last_seq());
        }
        let GcBounds { watermark, horizon } = self.meta.stability.gc_bounds();
        let unvalidated = self.meta.stability.unvalidated_limit.is_some();
        StabilityInfo {
            watermark,
            horizon,
            all_behind: self.all_behind(),
            unvalidated,
            published_at,
            vector,
            publications: packed,
        }
    }

    /// What a peer of the same membership says in its opening. Gives its vector, if it says one.
    pub(super) fn apply_peer_stability(
        &mut self,
        peer: NodeId,
        stability: &StabilityInfo,
        env: Env<'_>,
    ) -> Option<SummaryVector> {
        let base = stability.published_at;
        let recompute_now = self.gc.members.len() <= EAGER_PUBLISH_MEMBERS_MAX;
        for packed in &stability.publications {
            let Some((member, publication)) = packed.unpack(self.member_index(), base) else { continue };
            if member == self.meta.node {
                continue;
            }
            let previous = self.gc.publications.get_for_version(self.gc.membership_version, member);
            let has_restarted =
                previous.is_some_and(|previous| previous.reconfigured_at != publication.reconfigured_at);
            if self.gc.publications.insert(member, publication.clone(), peer) {
                self.record_sync_state(member, &publication, has_restarted, env.now.wall_ms);
                // In a large cluster what is heard is reckoned with when this node publishes.
                self.gc.needs_recompute |= recompute_now;
            }
        }
        let vector = stability.vector.as_ref().and_then(|packed| packed.unpack(self.member_index(), base));
        // While its disk may be an old one the own component lies below the time of what it published.
        vector.filter(|vector| vector.get(peer) == base || stability.unvalidated)
    }

    /// What was said to this peer may have been lost, or it may have forgotten it.
    pub(super) fn reset_sent_seq(&mut self, peer: NodeId) {
        self.gc.sent_seq.remove(&peer);
    }
}
