//! Garbage collection of tombstones and expired values.
//!
//! A node's *summary vector* has one time, or *component*, per member. The node durably has that member's
//! data up to that time. Each node regularly *publishes* (gossips) a short form of its vector. From these
//! publications the core computes the two *GC bounds*:
//!
//! * The *watermark*: the time up to which every member has every write. Older tombstones can be collected.
//! * The *expiry horizon*: values that expire at or below it have expired on every member.
//!
//! When the bounds rise, the store *collects* the tombstones below them, which removes them from the Merkle
//! tree. After a grace period it *purges* them, which deletes them from disk.
//!
//! A *reconfiguration* is a membership change or a member's restart, as this node observes it. After a
//! reconfiguration, the watermark rises only once all members have synced with each other again.
//!
//! A node is *unvalidated* after each start, until an anti-entropy session shows that its disk is not a
//! restored backup. A node is *behind* if it may lack data that the other members assume it has. It then
//! rejects clients until a session has repaired it.
//!
//! `docs/internals/forgetting.md` describes the design. A `Rule` is a safety rule that only the simulator can
//! disable.

mod evidence;
mod open_slots;
mod publish_timer;
mod publishing;
mod purging;
mod validation;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use merkle::RangeDigest;
use model::{Hlc, NodeId};
use rand::RngExt;
use storage::GcBounds;

use self::evidence::SyncEvidence;
use self::open_slots::BlockedPublication;
use self::publish_timer::PublishTimer;
use super::Env;
use super::local::LocalNode;
use super::peers::Peers;
use super::status::{GcStatus, WaitsWhy};
use crate::liveness::LivenessState;
use crate::membership::{Membership, MembershipVersion};
use crate::repair::RepairScheduler;
use crate::rules::Rule;
use crate::stability::{
    BehindReason, ClockJumpFilter, PublicationTable, STEP_MS, SoleSurvivorHorizon, WatermarkBlocker,
    compute_watermark, floor_to_step, majority_time,
};

/// To spread new GC bounds, this node schedules early sessions with this many peers.
const GC_BOUNDS_FANOUT: usize = 4;
/// The maximum random delay before each of those sessions starts.
const GC_BOUNDS_JITTER: Duration = Duration::from_millis(200);
/// A member counts as slow if its last publication is this much older than this node's.
const SLOW_MEMBER_LAG_MS: u64 = 60_000;

/// A batch of tombstones that are waiting to be purged from disk. Each rise of the watermark creates one
/// batch.
#[derive(Clone, Copy, Debug)]
struct PendingPurge {
    watermark: Hlc,
    queued_at: Duration,
}

/// Computes the GC bounds, applies them to the store, and tracks whether this node has all data below them.
#[derive(Debug, Default)]
pub(super) struct GarbageCollector {
    /// The current members, in ascending order.
    members: Vec<NodeId>,
    publications: PublicationTable,
    /// For each peer, the sequence number of the last entry of `publications` that was sent to it.
    sent_publication_seq: BTreeMap<NodeId, u64>,
    /// For each peer, the checksum of the vector in its last session, and of the last one that it has merged.
    offered_vectors: BTreeMap<NodeId, u64>,
    merged_vectors: BTreeMap<NodeId, u64>,
    /// The time at which `CoreConfig::gc_bytes_per_second` has paid for all that was sent.
    traffic_paid_at: Duration,
    publish_timer: PublishTimer,
    /// Whether a publication is waiting for the writes that it covers to be flushed to disk.
    is_publishing: bool,
    blocked_publication: Option<BlockedPublication>,
    /// Whether the last computation of the watermark has found that all members have synchronized since the last
    /// reconfiguration.
    have_all_members_synchronized: bool,
    /// When `advance_clock_if_far_ahead` last ran. That function keeps the hybrid logical clock moving while
    /// it is ahead of the wall clock.
    clock_advanced_at: Duration,
    /// When this node started (its current incarnation).
    started_at: Duration,
    /// When `discovered_members` or the set of members last changed.
    last_discovery_at: Duration,
    /// The members that this node has heard from or about since it started.
    discovered_members: BTreeSet<NodeId>,
    /// The peers that completed a session with this node while every member was behind.
    synced_while_all_behind: BTreeSet<NodeId>,
    /// The peers that completed a session with this node since it started, under the current membership.
    peers_with_completed_session: BTreeSet<NodeId>,
    /// Set when a session finds that every member is behind. In that case no complete copy may exist, and
    /// recovery can only merge what the members still have. The flag is reset when this node catches up.
    saw_all_behind: bool,
    /// Whether every member was behind when this node last caught up. In that case it recovered by merging
    /// the data of all members. A restart resets the flag.
    recovered_from_all_behind: bool,
    /// Set when this node admits a new member while its own disk is unvalidated. That disk may be a restored
    /// backup, and the new member copies its membership and data from it. A restart resets the flag.
    admitted_while_unvalidated: bool,
    /// Whether the last reconfiguration has no timestamp yet, because the clock could not issue one.
    reconfiguration_needs_timestamp: bool,
    /// Whether an input of the GC bounds has changed since they were last computed.
    needs_recompute: bool,
    /// Advances the horizon of a two-member cluster while the other member is down.
    survivor_horizon: SoleSurvivorHorizon,
    /// Keeps a sudden jump of the wall clock from advancing the horizon.
    clock_jump_filter: ClockJumpFilter,
    /// When to advance the horizon next. This is set only while the horizon is ahead of the wall clock.
    horizon_advance_deadline: Option<Duration>,
    /// The member that currently keeps the watermark from advancing, if any.
    watermark_blocker: Option<WatermarkBlocker>,
    /// The bounds that the store has fully applied.
    applied_bounds: GcBounds,
    /// The ID and the target bounds of the `AdvanceGc` action in flight.
    advance_in_flight: Option<(u64, GcBounds)>,
    /// The Merkle root before the last `AdvanceGc` action.
    root_before_advance: Option<RangeDigest>,
    pending_purges: VecDeque<PendingPurge>,
    purge_in_flight: Option<u64>,
    /// Records when the other members were last verified in sync, for display to operators.
    sync_evidence: SyncEvidence,
}

impl GarbageCollector {
    pub(super) fn new(membership: &Membership, now: Duration) -> Self {
        Self {
            members: membership.members().collect(),
            started_at: now,
            last_discovery_at: now,
            ..Self::default()
        }
    }

    /// Returns the members as of the last reconfiguration, or `None` if that reconfiguration has no timestamp
    /// yet.
    pub(super) fn members_at_last_reconfiguration(&self) -> Option<&[NodeId]> {
        (!self.reconfiguration_needs_timestamp).then_some(self.members.as_slice())
    }

    /// Returns whether `member` has published under the current membership, and therefore knows all members.
    pub(super) fn has_current_publication(&self, member: NodeId, node: &LocalNode) -> bool {
        self.publications.get_for_version(node.membership_version, member).is_some()
    }

    /// This is current only after [`Self::poll_bounds`] has returned true.
    pub(super) fn have_all_members_synchronized(&self) -> bool {
        self.have_all_members_synchronized
    }

    /// Initializes the GC state when this node starts, which counts as a reconfiguration.
    pub(super) fn init(
        &mut self,
        start_timestamp: Hlc,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        let rules = node.config.rules;
        // `just_founded` means that this process created the cluster, so its disk cannot be a backup.
        let just_founded = std::mem::take(&mut node.meta.stability.just_founded);
        let just_joined = std::mem::take(&mut node.meta.stability.just_joined);
        if just_joined && !rules.is_enabled(Rule::ReplacementRecoversLostWrites) {
            node.meta.stability.lost_own_writes = false;
        }
        let started_alone = !just_founded && node.meta.membership.len() == 1;
        let stability = &mut node.meta.stability;
        stability.start_incarnation(start_timestamp);
        // A sole member has no peer that could have more writes of the removed members.
        if node.meta.membership.len() > 1 {
            stability
                .record_removals(node.meta.membership.removals().map(|(id, _)| id), &node.meta.membership);
        }
        if started_alone {
            // The disk may be a backup from when this node was the only member.
            stability.sole_member_since.get_or_insert(start_timestamp);
        }
        if !rules.is_enabled(Rule::CapOwnComponentUntilValidated) || just_founded {
            stability.mark_validated();
        }
        let clock_lower_bound = stability.watermark.max(stability.published_at);
        advance_clock_past(clock_lower_bound, node, env);
        let caught_up = node.meta.caught_up;
        if !caught_up {
            node.meta.stability.behind_reason.get_or_insert(BehindReason::Joined);
        }
        let knows_all_members = just_founded;
        validation::catch_up_if_sole_member(knows_all_members, node, repair);
        self.publish_timer.request_for_reconfiguration(env.now);
        if node.config.rules.is_enabled(Rule::MarkBehindIfBelowWatermark) {
            self.mark_behind_if_below_watermark(node, repair);
        }
        node.persist();
    }

    /// Publishes the summary vector if that is due, and recomputes the GC bounds if an input has changed.
    /// Returns whether it recomputed them.
    pub(super) fn poll_bounds(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) -> bool {
        self.advance_horizon_if_ahead_of_clock(node, peers, repair, env);
        if self.reconfiguration_needs_timestamp {
            self.try_assign_reconfiguration_timestamp(node, env);
        }
        if self.publish_deadline(node).is_some_and(|deadline| deadline <= env.now.mono) {
            self.publish_if_useful(node, peers, repair, env);
            // A tombstone is *late* if it was collected without a rise of the watermark, so no purge was
            // queued for it.
            self.queue_purge_of_late_tombstones(env);
        }
        if let Some(timestamp) = self.take_unblocked_publication(node, env) {
            self.flush_publication(timestamp, node, peers, repair, env);
        }
        std::mem::take(&mut self.needs_recompute) && self.recompute_gc_bounds(node, peers, repair, env)
    }

    pub(super) fn next_deadline(&self, node: &LocalNode, repair: &RepairScheduler) -> Option<Duration> {
        if !node.is_active_member() {
            return None;
        }
        let can_start_purge = self.purge_in_flight.is_none();
        let purge_deadline = self
            .pending_purges
            .front()
            .filter(|_| can_start_purge)
            .map(|purge| purge.queued_at + node.config.purge_grace);
        // A blocked purge needs no timer, because the end of the blocking session triggers a poll.
        let purge_deadline = purge_deadline.filter(|_| !self.is_purge_blocked(repair));
        [self.publish_deadline(node), purge_deadline, self.horizon_advance_deadline]
            .into_iter()
            .flatten()
            .min()
    }

    /// Resets all state that is valid only under the previous membership version.
    pub(super) fn handle_reconfiguration(
        &mut self,
        version: MembershipVersion,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        node.membership_version = version;
        self.synced_while_all_behind.clear();
        self.peers_with_completed_session.clear();
        let members: Vec<NodeId> = node.meta.membership.members().collect();
        if members != self.members {
            self.last_discovery_at = env.now.mono;
        }
        self.members = members;
        self.publications.retain_members(&node.meta.membership);
        node.meta.stability.vector.prune_collected_members(&node.meta.membership);
        // Every member publishes again after a reconfiguration, so treat all publications as unsent. A
        // restored member's new publication must be relayed even if it is dated earlier than its old one.
        self.sent_publication_seq.clear();
        let knows_all_members = node.meta.stability.sole_member_since.is_none();
        validation::catch_up_if_sole_member(knows_all_members, node, repair);
        if !node.config.rules.is_enabled(Rule::ResyncAfterReconfiguration) {
            self.publish_timer.request_for_reconfiguration(env.now);
            self.needs_recompute = true;
            return;
        }
        self.reconfiguration_needs_timestamp = true;
        self.try_assign_reconfiguration_timestamp(node, env);
    }

    /// Lowers the vector components of members that have restarted, because their clocks may have gone back.
    pub(super) fn handle_new_incarnations(
        &mut self,
        previous_membership: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        if !node.config.rules.is_enabled(Rule::RestartIsReconfiguration) {
            return;
        }
        let others: Vec<NodeId> = node.other_members().collect();
        for member in others {
            // A member renews the timestamp of its contact record (its addresses) at each start, so a later
            // timestamp counts as a restart.
            let contact_updated_at =
                |membership: &Membership| membership.contact(member).map(|contact| contact.stamp);
            if let (Some(previous_timestamp), Some(timestamp)) =
                (contact_updated_at(previous_membership), contact_updated_at(&node.meta.membership))
                && previous_timestamp < timestamp
            {
                node.meta.stability.handle_peer_restart(member, timestamp);
                self.record_incarnation(member, env.now.mono);
            }
        }
    }

    fn try_assign_reconfiguration_timestamp(&mut self, node: &mut LocalNode, env: Env<'_>) {
        if let Some(timestamp) = env.clock.tick(env.now.wall_ms) {
            node.meta.stability.reconfigured_at = timestamp;
            self.reconfiguration_needs_timestamp = false;
            self.publish_timer.request_for_reconfiguration(env.now);
            self.needs_recompute = true;
            node.persist();
        }
    }

    /// Requests a recomputation of the GC bounds if the cluster has at most two members. The horizon of such
    /// a cluster depends on whether the other member is up.
    pub(super) fn handle_liveness_change(&mut self) {
        self.needs_recompute |= self.members.len() <= 2;
    }

    /// Raises the GC bounds as far as the publications allow. Returns false if they cannot be computed.
    fn recompute_gc_bounds(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) -> bool {
        if !node.config.gc_enabled {
            return false;
        }
        // This node's disk may be a backup from when it was the only member. Such a disk omits the members
        // that joined later, and bounds that ignore those members would be too high. The node therefore waits
        // a fixed time after its start for such members to connect.
        if self.may_be_sole_member_backup(env.now.mono, node) {
            return false;
        }
        // If this node started alone, that wait is now over, so the disk counts as validated.
        if node.meta.stability.sole_member_since.is_some() {
            node.meta.stability.mark_validated();
        }
        let local_vector = &node.meta.stability.vector;
        let watermark_result = compute_watermark(
            &node.meta.membership,
            node.membership_version,
            &self.publications,
            local_vector,
        );
        self.have_all_members_synchronized = watermark_result.watermark.is_some();
        if self.watermark_blocker != watermark_result.blocker {
            self.watermark_blocker = watermark_result.blocker;
            node.status_dirty = true;
        }
        let horizon = self.compute_horizon(node, peers, env);
        let requires_resync = node.config.rules.is_enabled(Rule::ResyncAfterReconfiguration);
        let watermark = if requires_resync {
            watermark_result.watermark
        } else {
            watermark_result.watermark_ignoring_resync_rule
        };
        self.raise_gc_bounds(
            GcBounds { watermark: watermark.unwrap_or_default(), horizon, ..GcBounds::default() },
            node,
            repair,
            env,
        );
        true
    }

    /// Computes the expiry horizon from the known publications. Normally, it is the time that the clocks of a
    /// majority have reached. The result can be lower than the stored horizon if few publications are known.
    fn compute_horizon(&mut self, node: &LocalNode, peers: &Peers, env: Env<'_>) -> Hlc {
        let member_count = node.meta.membership.len();
        let is_sole_survivor = member_count == 2
            && node.other_members().all(|id| peers.liveness().state(id) == LivenessState::Down);
        let rules = node.config.rules;
        if !rules.is_enabled(Rule::HorizonByMajority)
            || (is_sole_survivor && !rules.is_enabled(Rule::TwoMemberHorizon))
        {
            return floor_to_step(node.meta.stability.published_at);
        }
        let publication_times = self.publications.iter().map(|(_, publication)| publication.published_at);
        let time_reached_by_majority = majority_time(publication_times, member_count);
        let stored_horizon = node.meta.stability.horizon;
        let trusted_time = floor_to_step(self.clock_jump_filter.trusted_time(stored_horizon, env.now));
        let majority_horizon = time_reached_by_majority.map(|timestamp| {
            if rules.is_enabled(Rule::HorizonIgnoresClockJumps) {
                timestamp.min(trusted_time)
            } else {
                timestamp
            }
        });
        let horizon_by_elapsed_time =
            self.survivor_horizon.advance(is_sole_survivor, env.now.mono, stored_horizon);
        majority_horizon.max(horizon_by_elapsed_time).unwrap_or_default()
    }

    /// If the horizon is ahead of the wall clock, advances the horizon by the elapsed time
    /// (`Rule::AdvanceByElapsedTime`). The horizon can be ahead after fast clocks are corrected, and would
    /// otherwise stall until the clocks caught up. Peers are notified immediately, because they use the
    /// horizon to decide when values expire.
    fn advance_horizon_if_ahead_of_clock(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        let horizon = node.meta.stability.horizon;
        let now_for_expiry = env.clock.read_expiry_clock(horizon, env.now, node.config.rules);
        self.horizon_advance_deadline = None;
        if now_for_expiry.ahead_ms == 0 || !node.config.gc_enabled {
            return;
        }
        let mut horizon_ms = horizon.millis();
        // The horizon is always a multiple of `STEP_MS`. Raise it once `now_for_expiry` is two steps past it.
        if now_for_expiry.now_ms >= horizon_ms.saturating_add(2 * STEP_MS) {
            horizon_ms = now_for_expiry.now_ms / STEP_MS * STEP_MS;
            self.raise_gc_bounds(
                GcBounds { horizon: Hlc::new(horizon_ms, 0), ..GcBounds::default() },
                node,
                repair,
                env,
            );
            spread_gc_bounds(node, peers, repair, env);
        }
        let remaining_ms = horizon_ms.saturating_add(2 * STEP_MS).saturating_sub(now_for_expiry.now_ms);
        self.horizon_advance_deadline = Some(env.now.mono + Duration::from_millis(remaining_ms));
    }

    /// Raises the watermark and the horizon to at least `bounds`, and persists them before they are used.
    /// Marks this node as behind if it may lack writes below the new watermark.
    pub(super) fn raise_gc_bounds(
        &mut self,
        bounds: GcBounds,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        let stability = &mut node.meta.stability;
        let raised = GcBounds {
            watermark: stability.watermark.max(bounds.watermark),
            horizon: stability.horizon.max(bounds.horizon),
            ..GcBounds::default()
        };
        if raised == stability.gc_bounds() {
            return;
        }
        (stability.watermark, stability.horizon) = (raised.watermark, raised.horizon);
        // After a restore from a backup, this node's clock may be below the watermark. New writes must be
        // above the watermark, or the other members would discard them as already replaced.
        advance_clock_past(raised.watermark, node, env);
        self.mark_behind_if_below_watermark(node, repair);
        node.persist();
    }

    pub(super) fn status(&self, node: &LocalNode, peers: &Peers) -> GcStatus {
        let stability = &node.meta.stability;
        let blocker = self.watermark_blocker.filter(|_| node.config.gc_enabled);
        GcStatus {
            enabled: node.config.gc_enabled,
            watermark: stability.watermark,
            complete_until: stability.complete_until(node.meta.node, &node.meta.membership),
            horizon: stability.horizon,
            blocker,
            blocker_reason: blocker.map(|blocker| self.blocker_reason(blocker.member, node, peers)),
            behind_reason: stability.behind_reason.filter(|_| !node.meta.caught_up),
            awaited_members: self.members_left_to_sync_with(node, peers),
            resurrections_blocked: node.counters.resurrections_blocked,
            quarantined: node.counters.quarantined,
        }
    }

    /// Returns why `member` keeps the watermark from advancing.
    fn blocker_reason(&self, member: NodeId, node: &LocalNode, peers: &Peers) -> WaitsWhy {
        let local_id = node.meta.node;
        let is_behind = if member == local_id {
            !node.meta.caught_up
        } else {
            peers.reported_behind(member) == Some(true)
        };
        match self.publications.get_for_version(node.membership_version, member) {
            _ if member != local_id && peers.liveness().state(member) == LivenessState::Down => {
                WaitsWhy::Down
            }
            _ if is_behind => WaitsWhy::Behind,
            // The member has not published under the current membership.
            None => WaitsWhy::Silent,
            // The member has restarted, and its disk is not validated yet.
            Some(publication) if publication.unvalidated => WaitsWhy::Started,
            Some(publication)
                if publication.published_at.millis() + SLOW_MEMBER_LAG_MS
                    < node.meta.stability.published_at.millis() =>
            {
                WaitsWhy::Slow
            }
            // The member is healthy, but may still lack the recent writes of some other member.
            Some(_) => WaitsWhy::Apart,
        }
    }
}

/// Ensures that all future timestamps of this node are later than `timestamp`. The other members would
/// discard a write below the watermark as already replaced (`Rule::ClockStartsAboveWatermark`).
fn advance_clock_past(timestamp: Hlc, node: &LocalNode, env: Env<'_>) {
    if node.config.rules.is_enabled(Rule::ClockStartsAboveWatermark) {
        env.clock.advance_past(timestamp);
    }
}

/// Schedules sessions with a few random peers to tell them the new GC bounds, even if the cluster is idle.
/// Until a peer learns the bounds, it keeps collected entries in its Merkle tree. Each peer passes the bounds
/// on in the same way.
fn spread_gc_bounds(node: &mut LocalNode, peers: &Peers, repair: &mut RepairScheduler, env: Env<'_>) {
    for peer in peers.sample_live_peers(GC_BOUNDS_FANOUT, node) {
        let jitter = GC_BOUNDS_JITTER.mul_f64(node.rng.random_range(0.0..1.0));
        repair.schedule_session(peer, env.now.mono + jitter);
    }
}
