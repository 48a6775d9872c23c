//! Garbage collection of tombstones and expired values.
//!
//! A node's summary vector records, for each member, the time up to which the node durably has that member's
//! data. Each node *publishes* a short form of its vector. From these publications the core computes two
//! bounds:
//!
//! * The *watermark*: every member has all writes at or below it, so older tombstones can be collected.
//! * The *expiry horizon*: values that expire at or below it have expired on every member.
//!
//! When the bounds rise, the store removes the collected tombstones from the Merkle tree. It purges them from
//! disk after a grace period.
//!
//! A *reconfiguration* is a membership change or a member's restart, as this node observes it. After a
//! reconfiguration, the watermark rises only once all members have synced with each other again.
//! `docs/internals/forgetting.md` describes the design.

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

/// The approximate number of rows that the store scans or purges in one action.
const ROWS_PER_STEP: usize = 1_024;

/// The number of peers that get an early session to learn new GC bounds.
const GC_BOUNDS_FANOUT: usize = 4;
/// The longest random delay before such a session starts.
const GC_BOUNDS_JITTER: Duration = Duration::from_millis(200);

/// The tombstones that one rise of the watermark collected, which wait to be purged from disk.
#[derive(Clone, Copy, Debug)]
struct PendingPurge {
    watermark: Hlc,
    queued_at: Duration,
}

/// The in-memory state of garbage collection.
#[derive(Debug, Default)]
pub(super) struct GcState {
    /// The version of the current membership.
    pub(super) membership_version: MembershipVersion,
    /// The current members, in ascending order.
    pub(super) members: Vec<NodeId>,
    pub(super) publications: PublicationTable,
    /// For each peer, the sequence number in `publications` up to which it has been sent everything.
    pub(super) sent_seq: BTreeMap<NodeId, u64>,
    pub(super) publish_timer: PublishTimer,
    /// Whether a publication is waiting for its flush.
    pub(super) is_publishing: bool,
    /// The time of the last call to `advance_future_clock`.
    clock_advanced_at: Duration,
    /// The start time of this incarnation.
    pub(super) started_at: Duration,
    /// The last time at which this node heard from a member for the first time, or the set of members
    /// changed.
    pub(super) last_discovery_at: Duration,
    /// The members that this node has heard from or about since it started.
    pub(super) discovered_members: BTreeSet<NodeId>,
    /// The peers with which a session completed while every member was behind.
    pub(super) all_behind_synced: BTreeSet<NodeId>,
    /// The peers with which a session completed in this incarnation, under the current membership.
    pub(super) completed_peers: BTreeSet<NodeId>,
    /// Whether every member was behind in any session since this node fell behind. The first member to
    /// recover from that state has only the data that they had together.
    pub(super) saw_all_behind: bool,
    /// Whether this incarnation recovered from a state in which every member was behind, by merging the data
    /// of all members.
    pub(super) recovered_from_all_behind: bool,
    /// Whether this incarnation admitted a member while this node was unvalidated, which means that its disk
    /// may have been a restored backup.
    pub(super) admitted_while_unvalidated: bool,
    /// Whether a reconfiguration still needs its timestamp, because the clock could not provide one.
    pub(super) reconfiguration_pending: bool,
    /// Whether an input of the GC bounds has changed since they were last computed.
    pub(super) needs_recompute: bool,
    survivor_horizon: SurvivorHorizon,
    clock_jump_filter: ClockJumpFilter,
    /// The time at which a horizon that is ahead of the wall clock next advances.
    horizon_advance_deadline: Option<Duration>,
    pub(super) blocker: Option<WatermarkBlocker>,
    /// The bounds that the store has fully applied.
    applied_bounds: GcBounds,
    /// The ID and the target bounds of the `AdvanceGc` action in flight.
    advance_in_flight: Option<(u64, GcBounds)>,
    /// The Merkle root before the last `AdvanceGc` action.
    root_before_advance: Option<RangeDigest>,
    purges: VecDeque<PendingPurge>,
    purge_in_flight: Option<u64>,
    /// The number of received siblings that were rejected because they had been superseded below the
    /// watermark.
    pub(super) resurrections_blocked: u64,
    /// The number of siblings that were quarantined.
    pub(super) quarantined: u64,
}

impl Core {
    /// Initializes the GC state for a new incarnation, which counts as a reconfiguration.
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

    /// Ensures that all future timestamps of this node are later than `timestamp`
    /// (`Rule::ClockStartsAboveWatermark`).
    pub(super) fn start_above(&self, timestamp: Hlc, env: Env<'_>) {
        if self.config.rules.is_enabled(Rule::ClockStartsAboveWatermark) {
            env.clock.start_above(timestamp);
        }
    }

    /// Runs the GC work that is due: publishing, recomputing the bounds, applying them and purging.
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
        // A blocked purge needs no timer, because the end of the blocking session triggers a poll.
        let purge_deadline = purge_deadline.filter(|_| !self.is_purge_blocked());
        [self.publish_deadline(), purge_deadline, self.gc.horizon_advance_deadline]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the time of the next publication, or `None` if no publication is needed.
    ///
    /// If GC is disabled but an earlier watermark exists, the node publishes once per incarnation and
    /// membership, and once more after it is validated. A peer that is behind needs that publication to catch
    /// up to the watermark.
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

    /// Resets all state that is valid only under the previous membership version.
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
        // Every member publishes again. A restored member may use earlier timestamps than those already sent,
        // so send all publications again.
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

    /// Limits an unvalidated node's own component to its components for the removed members. The watermark
    /// may have passed writes of those members that a restored disk lacks.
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

    /// Lowers the vector components of members that have restarted, because their clocks may have gone back.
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

    /// Requests a recomputation if the cluster has at most two members, because its horizon then depends on
    /// liveness.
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

    /// Computes the expiry horizon from the known publications. The result can be lower than the stored
    /// horizon if few publications are known.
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

    /// Advances the horizon by elapsed time if it is ahead of the wall clock, because no member's clock would
    /// move it. Peers are notified immediately, because they derive the expiry time from the horizon
    /// (`Rule::AdvanceByElapsedTime`).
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

    /// Raises the watermark and the horizon to at least `bounds`, and persists them before they are used.
    /// Marks this node as behind if it may lack writes below the new watermark.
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
        // An earlier incarnation of this node published a time at least this late, so new dots must be later.
        self.start_above(raised.watermark, env);
        self.check_behind();
        self.persist();
    }

    /// Returns whether the store has applied the current GC bounds. Until it has, its root cannot be compared
    /// with a peer's.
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

    /// Queues a purge for tombstones that were collected without a rise of the watermark. This happens when a
    /// value expires, or when a node with a slow clock writes a delete. No other step would purge them.
    fn queue_late_purge(&mut self, env: Env<'_>) {
        let is_idle = self.gc.purges.is_empty() && self.gc.advance_in_flight.is_none();
        if is_idle && env.store.tombstone_stats().collected > 0 {
            let watermark = self.gc.applied_bounds.watermark;
            self.gc.purges.push_back(PendingPurge { watermark, queued_at: env.now.mono });
        }
    }

    /// Restarts the grace period of all pending purges. A node that has just caught up has also received
    /// collected tombstones, and they need a full grace period.
    pub(super) fn restart_purge_grace(&mut self, now: Duration) {
        self.gc.purges.iter_mut().for_each(|purge| purge.queued_at = now);
    }

    /// Schedules sessions with a few random peers, even if the cluster is idle. Peers keep collected entries
    /// in their trees until they learn the new GC bounds, which they then spread in turn.
    pub(super) fn spread_gc_bounds(&mut self, env: Env<'_>) {
        let live: Vec<NodeId> = self.live_peers().to_vec();
        let peers: Vec<NodeId> = live.sample(&mut self.rng, GC_BOUNDS_FANOUT).copied().collect();
        for peer in peers {
            let jitter = GC_BOUNDS_JITTER.mul_f64(self.rng.random_range(0.0..1.0));
            self.repair.schedule(peer, env.now.mono + jitter);
        }
    }

    /// Returns whether an open session predates the next purge and may still need its tombstones
    /// (`Rule::PurgeAfterGrace`).
    fn is_purge_blocked(&self) -> bool {
        let Some(purge) = self.gc.purges.front() else { return false };
        self.repair.sessions().any(|session| session.started_at().mono <= purge.queued_at)
    }

    /// Starts the next purge step if its grace period has passed.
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

// Publishing this node's summary vector, and relaying publications when sessions open.

/// The delay before a publication is retried because the clock had no reservation on disk.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The largest cluster that publishes eagerly. In a larger one, a node publishes and recomputes the watermark
/// only on its own timer.
const EAGER_PUBLISH_MEMBERS_MAX: usize = 64;

impl Core {
    /// Starts a publication. This node's own component rises to a new timestamp once all earlier writes are
    /// durable.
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
        // Read the sequence number after taking the timestamp. Any write with an earlier timestamp is then
        // either in the store or blocks this call until it is.
        let seq = env.store.last_seq();
        let op = self.register_op(PendingOp::Publish(timestamp));
        self.gc.is_publishing = true;
        self.actions.push_back(Action::AwaitDurable { op, seq });
    }

    /// Advances the hybrid logical clock if it is far ahead of the wall clock, as after a fast clock was
    /// corrected. Its timestamps would otherwise stall until the wall clock reached them, and so would GC. It
    /// advances at half speed, so that the wall clock eventually catches up (`Rule::AdvanceByElapsedTime`).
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

    /// Repeats the last publication while the disk may be a restored backup, because the disk certainly has
    /// that much data. Joining nodes need a publication from this node, and this one cannot raise the
    /// watermark.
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

    /// Returns this node's summary vector as of `timestamp`. All earlier writes must be durable.
    fn vector_at(&self, timestamp: Hlc) -> SummaryVector {
        let stability = &self.meta.stability;
        stability.full_vector(self.meta.node, stability.own_component_at(timestamp), &self.meta.membership)
    }

    /// Builds this node's publication for `timestamp`.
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

    /// Requests an early publication if the cluster is small and the publication could raise the watermark.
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

    /// Completes the publication for `timestamp`, now that all earlier writes are durable.
    pub(super) fn finish_publication(&mut self, timestamp: Hlc, env: Env<'_>) {
        self.gc.is_publishing = false;
        let (local_id, stability) = (self.meta.node, &mut self.meta.stability);
        // A reconfiguration since `timestamp` makes this publication obsolete, and triggers a new one.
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
        // Sessions become rare when a node goes idle, so schedule some now to spread its last publication.
        if self.gc.members.len() <= EAGER_PUBLISH_MEMBERS_MAX && self.gc.publish_timer.is_settled() {
            self.spread_gc_bounds(env);
        }
    }

    fn member_index(&self) -> MemberIndex<'_> {
        MemberIndex { members: &self.gc.members, version: self.gc.membership_version }
    }

    /// Builds the stability information that this node sends to `peer` when a session opens. The vector is
    /// current, and covers only data that is durable on this node.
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

    /// Applies the stability information that a peer with the same membership sent when a session opened.
    /// Returns the peer's summary vector if it sent a valid one.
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
                // A large cluster defers the recomputation until this node's next publication.
                self.gc.needs_recompute |= recompute_now;
            }
        }
        let vector = stability.vector.as_ref().and_then(|packed| packed.unpack(self.member_index(), base));
        // The peer's own component must equal its publication time, but may be lower while it is unvalidated.
        vector.filter(|vector| vector.get(peer) == base || stability.unvalidated)
    }

    /// Arranges to send `peer` all publications again, because they may have been lost or the peer may have
    /// restarted.
    pub(super) fn reset_sent_seq(&mut self, peer: NodeId) {
        self.gc.sent_seq.remove(&peer);
    }
}
