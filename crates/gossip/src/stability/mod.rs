//! Computes when tombstones and expired values can be garbage-collected safely.
//!
//! This module has no sessions or timers; [`crate::core`] drives it. See `docs/internals/forgetting.md` for
//! the design.
//!
//! * A node's *summary vector* has one time, or *component*, per member. A component t for member M means
//!   that the node durably has everything that M had at time t of M's clock (Golding, "A Weak-Consistency
//!   Architecture for Distributed Information Services", 1992).
//! * A node's *own component* is its component for itself: the time up to which it has its own writes.
//! * Each member periodically gossips a *publication*, which is a short extract of its vector.
//! * The *watermark* is the time up to which every member has every write. It is the smallest component in
//!   the vectors of all members. Tombstones up to that time can be garbage-collected, and contexts (version
//!   vectors) can be compacted. If a peer lacks a value at or below the watermark, the peer has seen that
//!   value and has since replaced or deleted it.
//! * The *horizon* is the time up to which expired values can be removed.
//! * An *incarnation* is one run of a node.
//! * A *reconfiguration* is a membership change or a member's restart. Each node records the local time at
//!   which it learned of the reconfiguration.
//! * A node is *unvalidated* from its start until an anti-entropy session shows that its disk is not a
//!   restored backup.
//! * A node is *behind* if it may lack data that the other members assume it has.
//!
//! Names such as `Rule::TwoMemberHorizon` refer to the safety rules in [`crate::rules`].
//!
//! | Module | Contents |
//! |---|---|
//! | `publication` | Publications, and how they are gossiped |
//! | `convergence` | The times at which each pair of members was last verified in sync |
//! | `vector` | The summary vector, and the rounding of times to 10-second *steps* |
//! | `packed` | The encoding of time differences |
//! | `merge_filter` | Which received siblings to accept, and whether the local node is behind |

mod convergence;
mod merge_filter;
mod packed;
mod publication;
mod vector;

use std::time::Duration;

pub use convergence::{ConvergenceReport, MemberPair, MemberSyncState, PAIRWISE_MEMBERS_MAX, SyncTimes};
pub use merge_filter::{
    CatchUpOutcome, FilteredRumor, MergeDecision, MergeFilter, MergeMode, filter_rumor, needs_repair,
    remove_siblings, split_siblings, without_siblings,
};
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use storage::GcBounds;
pub use vector::{STEP_MS, SummaryVector, as_step_number, floor_to_step};

use crate::clock::Now;
use crate::membership::{Membership, MembershipVersion};
use crate::rules::{Rule, Rules};
pub use crate::stability::merge_filter::BehindReason;
pub use crate::stability::publication::{
    MemberNumbering, PUBLICATIONS_PER_OPEN_MAX, PackedPublication, PackedVector, Publication,
    PublicationTable, PublisherState, ReconfigurationHash,
};

/// The garbage collection state that survives restarts. Changes must be persisted before they are used or
/// sent to peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StabilityState {
    /// Whether this process created the cluster. If so, its disk needs no validation. The flag is never
    /// persisted. Otherwise a backup would contain it, and a restored node would skip validation too.
    #[serde(skip)]
    pub just_founded: bool,
    /// Whether this process has just joined the cluster, and has not run as a member yet. It is not persisted.
    #[serde(skip)]
    pub just_joined: bool,
    /// The time up to which this unvalidated node is known to have the writes of removed members, or `None` if no
    /// removal limits it. The node is behind if the watermark passes this time. It is not persisted, because each start
    /// computes it from the vector.
    #[serde(skip)]
    pub removed_writes_until: Option<Hlc>,
    /// The time up to which every member has every write. It never decreases.
    pub watermark: Hlc,
    /// The time up to which expired values can be removed. It never decreases.
    pub horizon: Hlc,
    /// The summary vector's components for the other members, including removed ones.
    pub vector: SummaryVector,
    /// The local time of the last reconfiguration.
    pub reconfigured_at: Hlc,
    /// The time of this node's last publication. It also serves as this node's own component, unless
    /// `cap_while_unvalidated` is lower.
    pub published_at: Hlc,
    /// The upper bound on this node's own component while the node is unvalidated, or `None` once it is
    /// validated.
    ///
    /// The cap starts at the time of the last publication on disk, because a backup may lack any later
    /// write (`Rule::CapOwnComponentUntilValidated`). In a session, this node fetches its own writes back
    /// from the peer. Each completed session therefore raises the cap. A cap of zero stands for the time at which
    /// this node was added.
    pub cap_while_unvalidated: Option<Hlc>,
    /// Whether this unvalidated node is known to lack some of its own writes, because it lost records, runs
    /// on a backup, or replaces a member that has lost its disk. Each other member may have a different part of the missing data.
    pub lost_own_writes: bool,
    /// The time at which this node started as the only member. Validation resets it to `None`.
    ///
    /// The disk may be a backup that was taken before the cluster had other members. A member that joins
    /// after this time cannot validate the disk, because all of that member's data came from the same disk.
    pub sole_member_since: Option<Hlc>,
    /// The reason why the node is behind, or `None` if it is not.
    pub behind_reason: Option<BehindReason>,
    /// When this node last received data from a leaving member, in Unix milliseconds by the local clock, or 0
    /// if it never has. From then on, this node may have the only copy of that data, even if the writes are
    /// old.
    pub last_handover_ms: u64,
}

impl StabilityState {
    /// Returns the bounds that members share. The extended horizon is zero: see [`crate::meta::Meta::store_gc_bounds`].
    pub fn gc_bounds(&self) -> GcBounds {
        GcBounds { watermark: self.watermark, horizon: self.horizon, ..GcBounds::default() }
    }

    /// Records a restart, which counts as a reconfiguration and makes the node unvalidated. If the node was
    /// already unvalidated, it keeps its earlier `cap_while_unvalidated`.
    pub fn start_incarnation(&mut self, started_at: Hlc) {
        self.reconfigured_at = self.reconfigured_at.max(started_at);
        self.cap_while_unvalidated.get_or_insert(self.published_at);
    }

    /// Lowers `removed_writes_until` to the components of the `removed` members, if this node is unvalidated.
    /// `membership` must contain their additions.
    ///
    /// A backup may lack later writes of those members, and the watermark no longer waits for them. A component below
    /// the watermark does not count: the watermark has passed it only after all members had synced without that member.
    pub fn record_removals(&mut self, removed: impl Iterator<Item = NodeId>, membership: &Membership) {
        if self.cap_while_unvalidated.is_some() {
            let components = removed.map(|id| self.vector.effective_component(id, membership));
            let recent = components.filter(|component| *component >= self.watermark);
            self.removed_writes_until = recent.chain(self.removed_writes_until).min();
        }
    }

    /// Raises the components of removed members to the minimum of this node's `publication`, if the node has synced
    /// with every member since the last reconfiguration. It then has all writes that those members left behind.
    /// The watermark cannot exceed that minimum, so `removed_writes_until` never affects a current disk.
    pub fn advance_removed_components(&mut self, publication: &Publication, membership: &Membership) {
        if publication.reconfiguration_times_hash.is_some() {
            for (id, _) in membership.removals() {
                self.vector.raise(id, publication.min_component);
            }
            self.raise_removed_writes_until(publication.min_component);
        }
    }

    fn raise_removed_writes_until(&mut self, time: Hlc) {
        self.removed_writes_until = self.removed_writes_until.map(|until| until.max(time));
    }

    /// Returns this node's own component as of the local time `time`. The result is capped while the node is
    /// unvalidated, because a restored disk lacks the writes that the node made after the backup.
    #[must_use]
    pub fn own_component_at(&self, time: Hlc) -> Hlc {
        self.cap_while_unvalidated.map_or(time, |limit| limit.min(time))
    }

    /// Sets `lost_own_writes` if a peer shows that this node's disk is outdated.
    ///
    /// `peer_component` is the time up to which the peer has this node's writes. The disk is outdated if that
    /// time is later than `cap_while_unvalidated`. Peers initialize a member's component to its join time, so
    /// a component up to that time proves nothing (`Rule::ClockStartsAboveWatermark`).
    pub fn detect_lost_own_writes(&mut self, local_id: NodeId, membership: &Membership, peer_component: Hlc) {
        let added_at = membership.addition(local_id).map_or(Hlc::ZERO, |addition| addition.added_at);
        self.lost_own_writes |=
            self.cap_while_unvalidated.is_some_and(|limit| peer_component > limit.max(added_at));
    }

    /// Records that the disk is not a restored backup, as far as the cluster can tell.
    pub fn mark_validated(&mut self) {
        self.advance_published_at();
        (self.cap_while_unvalidated, self.sole_member_since, self.lost_own_writes) = (None, None, false);
        self.removed_writes_until = None;
    }

    /// Raises `published_at` to `cap_while_unvalidated`, but not above the watermark.
    ///
    /// `published_at` claims that the node has all of its own writes up to that time, so new writes must get
    /// later timestamps. But the node's clock resumes from the last publication on disk, so a new timestamp
    /// may be below `cap_while_unvalidated`. The only guarantee is that new writes are above the watermark.
    fn advance_published_at(&mut self) {
        let limit = self.cap_while_unvalidated.unwrap_or_default();
        self.published_at = self.published_at.max(limit.min(self.watermark));
    }

    /// Handles the loss of records from the local disk. The node resets its vector, including its own
    /// component (`Rule::DataLossResetsVector`), and becomes behind (`Rule::MarkBehindIfBelowWatermark`).
    pub fn handle_lost_records(&mut self, rules: Rules) {
        if rules.is_enabled(Rule::DataLossResetsVector) {
            self.vector = SummaryVector::default();
            // A new member also starts with an empty store. It has not published anything yet, so it has lost
            // no writes of its own.
            self.lost_own_writes |= self.published_at > Hlc::ZERO;
            self.cap_while_unvalidated = Some(Hlc::ZERO);
        }
        if rules.is_enabled(Rule::MarkBehindIfBelowWatermark) {
            self.behind_reason.get_or_insert(BehindReason::LostRecords);
        }
    }

    /// Lowers this node's component for a restarted member to `started_at`, the restart time by that member's
    /// clock.
    ///
    /// The member may have been restored from a backup, with a clock that went back. Its new writes would
    /// then get times that the old component already covers, and this node would wrongly claim to have them.
    /// The member never writes at or below the watermark, so the component is not lowered below the
    /// watermark.
    pub fn handle_peer_restart(&mut self, member: NodeId, started_at: Hlc) {
        self.vector.lower(member, started_at.max(self.watermark));
    }

    /// Returns the summary vector over all current members, including this node's own component.
    pub fn full_vector(
        &self,
        local_id: NodeId,
        own_component: Hlc,
        membership: &Membership,
    ) -> SummaryVector {
        self.vector.expand_to_all_members(local_id, own_component, membership)
    }
}

// The expiry horizon. Removing an expired value is permanent, so removal depends on the horizon and never on
// a single node's clock.

/// The largest forward clock jump that is trusted immediately. This is also the time for which a larger jump
/// must last before it is trusted (`Rule::HorizonIgnoresClockJumps`).
const TRUSTED_CLOCK_JUMP_MAX: Duration = Duration::from_secs(600);

/// Returns the latest time that a majority of the members have reached in their publications, rounded down to
/// a 10-second step. With two members, this is the earlier of their times (`Rule::TwoMemberHorizon`). Returns
/// `None` until a majority has published.
pub fn majority_time(publication_times: impl IntoIterator<Item = Hlc>, member_count: usize) -> Option<Hlc> {
    let mut times: Vec<Hlc> = publication_times.into_iter().collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    times.get(member_count / 2).copied().map(floor_to_step)
}

/// Advances the horizon in a two-member cluster while the other member is down. No second clock can confirm
/// this node's wall clock then, so the horizon advances by elapsed monotonic time (`Rule::TwoMemberHorizon`).
#[derive(Clone, Copy, Debug, Default)]
pub struct SoleSurvivorHorizon {
    /// The monotonic time and the horizon at the moment when the other member went down.
    baseline: Option<(Duration, Hlc)>,
}

impl SoleSurvivorHorizon {
    /// Returns the horizon at the moment when the other member went down, plus the time that has elapsed
    /// since then. Returns `None` if this node is not the sole survivor.
    pub fn advance(&mut self, is_sole_survivor: bool, now: Duration, horizon: Hlc) -> Option<Hlc> {
        if !is_sole_survivor {
            self.baseline = None;
            return None;
        }
        let (survivor_since, base_horizon) = *self.baseline.get_or_insert((now, horizon));
        // There is no horizon to advance until the members have published.
        if base_horizon == Hlc::ZERO {
            return None;
        }
        let elapsed_ms = u64::try_from(now.saturating_sub(survivor_since).as_millis()).unwrap_or(u64::MAX);
        Some(floor_to_step(Hlc::new(base_horizon.millis().saturating_add(elapsed_ms), 0)))
    }
}

/// Keeps brief forward jumps of the wall clock from advancing the horizon.
///
/// Expiry is irreversible, and a clock can be a year ahead for a minute, even on most nodes at the same time.
/// So a forward jump is trusted only if it lasts, or after other members have advanced the horizon that far.
/// A backward jump is trusted immediately.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockJumpFilter {
    /// The trusted wall-clock time minus the monotonic time, or `None` before the first reading.
    offset_ms: Option<i64>,
    /// The monotonic time at which the current untrusted jump was first seen.
    jumped_at: Option<Duration>,
}

impl ClockJumpFilter {
    /// Returns the trusted wall-clock time. The first call has no earlier reading to compare with, so it
    /// checks the clock against `horizon`.
    pub fn trusted_time(&mut self, horizon: Hlc, now: Now) -> Hlc {
        let to_signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let mono_ms = i64::try_from(now.mono.as_millis()).unwrap_or(i64::MAX);
        // Times are compared as offsets from the monotonic clock. An offset changes only if a clock jumps.
        let wall_offset = to_signed(now.wall_ms).saturating_sub(mono_ms);
        let horizon_offset = to_signed(horizon.millis()).saturating_sub(mono_ms);
        let trusted_offset = match self.offset_ms {
            None if horizon == Hlc::ZERO => wall_offset,
            None => horizon_offset,
            Some(offset) => offset.max(horizon_offset),
        };
        let has_jumped =
            wall_offset.saturating_sub(trusted_offset) > to_signed(TRUSTED_CLOCK_JUMP_MAX.as_millis() as u64);
        let jumped_at = has_jumped.then(|| self.jumped_at.unwrap_or(now.mono));
        self.jumped_at = jumped_at.filter(|jumped_at| now.mono < *jumped_at + TRUSTED_CLOCK_JUMP_MAX);
        let offset = if self.jumped_at.is_some() { trusted_offset } else { wall_offset };
        self.offset_ms = Some(offset);
        Hlc::new(u64::try_from(offset.saturating_add(mono_ms)).unwrap_or(0), 0)
    }
}

// The watermark.

/// A member's last publication is stale if it is this much older than the majority's. Status reports then
/// name that member as the one that holds back the watermark.
const STALE_PUBLICATION_MS: u64 = 60_000;

/// The member that keeps the watermark from advancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatermarkBlocker {
    pub member: NodeId,
    /// The time at which the member is stuck: the time of its last known publication, or the component that
    /// limits the watermark.
    pub stuck_at: Hlc,
}

/// The result of `compute_watermark`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatermarkResult {
    /// The watermark, or `None` if it cannot be computed yet. All members must first publish under the
    /// current membership. They must also *resync*: sync with each other after their last reconfigurations.
    pub watermark: Option<Hlc>,
    /// The watermark without the requirement to resync. It is used only when the simulator disables
    /// `Rule::ResyncAfterReconfiguration`.
    pub watermark_ignoring_resync_rule: Option<Hlc>,
    /// The member that limits the watermark. It is `None` only if the membership is empty.
    pub blocker: Option<WatermarkBlocker>,
}

/// Computes the watermark, which is the minimum component published by any member under the current
/// membership.
///
/// The result is valid only if, for every two members A and B, A has everything that B had at B's last
/// reconfiguration. This ensures that the writes of a removed member or an earlier incarnation have reached
/// all members (`Rule::ResyncAfterReconfiguration`, `Rule::RestartIsReconfiguration`). Both times in that
/// comparison come from B's clock, so clock skew does not matter.
///
/// `version` must be the version of `membership`. `local_vector` is used only for status reports: it supplies
/// the `stuck_at` time of a blocker that has no current publication. The cost is linear in the number of
/// members.
pub fn compute_watermark(
    membership: &Membership,
    version: MembershipVersion,
    table: &PublicationTable,
    local_vector: &SummaryVector,
) -> WatermarkResult {
    let mut publications: Vec<(NodeId, &Publication)> = Vec::new();
    let mut unpublished_blocker: Option<WatermarkBlocker> = None;
    for member in membership.members() {
        match table.get_for_version(version, member) {
            Some(publication) => publications.push((member, publication)),
            None => {
                let published_at =
                    table.get(member).map_or(Hlc::ZERO, |publication| publication.published_at);
                let stuck_at = published_at.max(local_vector.effective_component(member, membership));
                if unpublished_blocker.is_none_or(|oldest| stuck_at < oldest.stuck_at) {
                    unpublished_blocker = Some(WatermarkBlocker { member, stuck_at });
                }
            }
        }
    }
    if unpublished_blocker.is_some() {
        return WatermarkResult {
            watermark: None,
            watermark_ignoring_resync_rule: None,
            blocker: unpublished_blocker,
        };
    }
    // A publisher has *synced past* a member's reconfiguration once it has everything that the member had at
    // that time. Each publication includes a hash of the reconfigurations that its publisher has synced past.
    // That hash equals `expected_hash` only if it covers the last reconfiguration of every member.
    let expected_hash = ReconfigurationHash::from_times(
        publications.iter().map(|(member, publication)| (*member, Some(publication.reconfigured_at))),
    );
    let unsynced = publications
        .iter()
        .filter(|(_, publication)| publication.reconfiguration_times_hash != expected_hash);
    let resync_blocker = unsynced.min_by_key(|(_, publication)| publication.min_component);
    let resync_blocker = resync_blocker.map(|(member, publication)| WatermarkBlocker {
        member: *member,
        stuck_at: publication.min_component,
    });
    let min_component_blocker = publications
        .iter()
        .min_by_key(|(_, publication)| publication.min_component)
        .map(|(publisher, publication)| {
            // The publisher's smallest component is the one for `min_member`. If `min_member` has published a
            // later time, the publisher has yet to fetch those writes, so the publisher is the blocker.
            // Otherwise there is nothing to fetch, and `min_member` is the blocker.
            let is_publisher_lagging =
                table.get(publication.min_member).is_some_and(|min_member_publication| {
                    floor_to_step(min_member_publication.published_at)
                        > floor_to_step(publication.min_component)
                });
            let member = if is_publisher_lagging { *publisher } else { publication.min_member };
            WatermarkBlocker { member, stuck_at: publication.min_component }
        });
    let watermark_ignoring_resync_rule = min_component_blocker.map(|blocker| floor_to_step(blocker.stuck_at));
    let watermark = watermark_ignoring_resync_rule.filter(|_| resync_blocker.is_none());
    WatermarkResult {
        watermark,
        watermark_ignoring_resync_rule,
        blocker: find_stale_member(&publications).or(resync_blocker).or(min_component_blocker),
    }
}

/// Returns the member whose last publication is much older than the majority's, because it is down or its
/// clock is slow. Status reports name such a member in preference to any other blocker.
fn find_stale_member(publications: &[(NodeId, &Publication)]) -> Option<WatermarkBlocker> {
    let majority_published_at = majority_time(
        publications.iter().map(|(_, publication)| publication.published_at),
        publications.len(),
    )?;
    let (member, publication) =
        publications.iter().min_by_key(|(_, publication)| publication.published_at)?;
    let is_stale = publication.published_at.millis().saturating_add(STALE_PUBLICATION_MS)
        < majority_published_at.millis();
    is_stale.then_some(WatermarkBlocker { member: *member, stuck_at: publication.published_at })
}

#[cfg(test)]
mod horizon_tests {
    use super::*;

    const WALL_MS: u64 = 1_700_000_000_000;
    const YEAR_MS: u64 = 31_536_000_000;

    /// Calls the filter `secs` seconds into the test, with a wall clock that is `ahead_ms` ahead. Returns how
    /// far the trusted time is ahead of the true time.
    fn trusted_skew_ms(filter: &mut ClockJumpFilter, horizon_ms: u64, secs: u64, ahead_ms: u64) -> u64 {
        let true_ms = WALL_MS + secs * 1_000;
        let now = Now { mono: Duration::from_secs(secs), wall_ms: true_ms + ahead_ms };
        filter.trusted_time(Hlc::new(horizon_ms, 0), now).millis() - true_ms
    }

    #[test]
    fn ignores_brief_forward_clock_jump() {
        let mut filter = ClockJumpFilter::default();
        assert_eq!(trusted_skew_ms(&mut filter, 0, 0, 0), 0);
        for secs in [10, 20, 70] {
            assert_eq!(trusted_skew_ms(&mut filter, WALL_MS, secs, YEAR_MS), 0);
        }
        assert_eq!(trusted_skew_ms(&mut filter, WALL_MS, 80, 0), 0);
        // A second jump restarts the waiting period.
        assert_eq!(trusted_skew_ms(&mut filter, WALL_MS, 600, YEAR_MS), 0);
        assert_eq!(trusted_skew_ms(&mut filter, WALL_MS, 1_199, YEAR_MS), 0);
        assert_eq!(
            trusted_skew_ms(&mut filter, WALL_MS, 1_200, YEAR_MS),
            YEAR_MS,
            "the jump has lasted for ten minutes"
        );
    }

    #[test]
    fn trusts_first_reading_and_small_jumps_immediately() {
        assert_eq!(
            trusted_skew_ms(&mut ClockJumpFilter::default(), 0, 0, YEAR_MS),
            YEAR_MS,
            "the first reading has no reference to check against"
        );
        let mut filter = ClockJumpFilter::default();
        trusted_skew_ms(&mut filter, 0, 0, 0);
        assert_eq!(trusted_skew_ms(&mut filter, 0, 10, 600_000), 600_000);
    }

    #[test]
    fn checks_clock_against_horizon_at_startup() {
        assert_eq!(
            trusted_skew_ms(&mut ClockJumpFilter::default(), WALL_MS - 60_000, 0, 0),
            0,
            "a short downtime is not a jump"
        );
        let mut filter = ClockJumpFilter::default();
        let horizon_ms = WALL_MS - 3_600_000;
        let inputs_at = |secs, horizon_ms| {
            let now = Now { mono: Duration::from_secs(secs), wall_ms: WALL_MS + secs * 1_000 };
            (Hlc::new(horizon_ms, 0), now)
        };
        let mut trusted_ms = |(horizon, now)| filter.trusted_time(horizon, now).millis();
        assert_eq!(trusted_ms(inputs_at(0, horizon_ms)), horizon_ms);
        assert_eq!(trusted_ms(inputs_at(10, horizon_ms)), horizon_ms + 10_000);
        assert_eq!(
            trusted_ms(inputs_at(20, WALL_MS)),
            WALL_MS + 20_000,
            "the new horizon confirms the clock"
        );
    }
}

#[cfg(test)]
mod tests;
