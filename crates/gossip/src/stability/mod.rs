//! Forgetting deletes safely: what every member is known to hold, and what follows from that. Pure parts that know
//! nothing of sessions, stores or timers; [`crate::core`] puts them to work.
//!
//! A *summary vector* says of each member up to which of its times this node durably holds all that it held (Golding,
//! "A Weak-Consistency Architecture for Distributed Information Services", 1992). Members publish theirs; from all of
//! them each member reckons the *watermark*, at or under which every write is known to every member. Tombstones there
//! may go, contexts are folded there, and what somebody alone brings back from there was replaced long ago.
//!
//! | file | what it holds |
//! |---|---|
//! | `published` | what members publish of themselves, and how that travels |
//! | `agreed` | when they were last proven identical, pair by pair |
//! | `vector`, `packed` | the summary vector, steps of time, and their bytes |
//! | `judge` | whether a node holds less than it should, and which siblings of what comes are taken |

mod convergence;
mod merge_filter;
mod packed;
mod publication;
mod vector;

use std::time::Duration;

pub use convergence::{ConvergenceReport, MemberPair, MemberSyncState, PAIRWISE_MEMBERS_MAX, SyncTimes};
pub use merge_filter::{
    FilteredRumor, MergeDecision, MergeFilter, MergeMode, filter_rumor, remove_siblings, split_siblings,
    without_siblings,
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
    MemberIndex, PUBLICATIONS_PER_OPEN_MAX, PackedPublication, PackedVector, Publication, PublicationTable,
    PublisherState, ReconfigurationHash,
};

/// What of all this a member must remember across restarts. On disk before it is used or told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StabilityState {
    /// Whether this process has founded the cluster: the disk has nothing to prove until it ends. Never on a disk, where it
    /// would be in a backup, too.
    #[serde(skip)]
    pub just_founded: bool,
    /// Every dot at or under it is known to every member. Never falls.
    pub watermark: Hlc,
    /// What expires at or under it has expired for everybody. Never falls.
    pub horizon: Hlc,
    /// Of each other member, removed ones too: up to which of its times all that it held is durably held here.
    pub vector: SummaryVector,
    /// This node's own time at its last adoption: of another membership, or a new incarnation.
    pub reconfigured_at: Hlc,
    /// The time of what was last published: the own component, but for what is said under `unproven`.
    pub published_at: Hlc,
    /// From a start until a session has shown that the disk is not an old one: the own component as the disk said that it was
    /// last published (H25), or as a peer has held it since.
    pub unvalidated_limit: Option<Hlc>,
    /// Whether it is unproven and known to lack what this node had written, since records were lost from it, or it is an old
    /// one: each other member may hold a part of what is missing here.
    pub lost_own_writes: bool,
    /// Since the start of which incarnation the disk may be one from when this node was alone (H32): whom it has let in since
    /// then knows no more of the cluster. None once a session has shown otherwise.
    pub maybe_solo_since: Option<Hlc>,
    /// Why the node is behind, if it is.
    pub behind_reason: Option<BehindReason>,
    /// When this node last took data from a member that was leaving, milliseconds since 1970 by its own clock; 0: never.
    /// From then on it may hold what no other disk has, whenever that was written.
    pub last_handover_ms: u64,
}

impl StabilityState {
    /// Watermark and horizon together.
    pub fn gc_bounds(&self) -> GcBounds {
        GcBounds { watermark: self.watermark, horizon: self.horizon }
    }

    /// A new incarnation begins at `at`, its own time: an adoption. Until a session has completed no more is believed of the
    /// own component than what the disk says was last published; of several incarnations in a row without one, the first's.
    pub fn start_incarnation(&mut self, started_at: Hlc) {
        self.reconfigured_at = self.reconfigured_at.max(started_at);
        self.unvalidated_limit.get_or_insert(self.published_at);
    }

    /// The own component that others are told at its time `at`. While the disk may be an old one: no more than what it said
    /// last, or what a peer has held of this node since. What it did in times that it has forgotten it holds no longer.
    #[must_use]
    pub fn own_component_at(&self, time: Hlc) -> Hlc {
        self.unvalidated_limit.map_or(time, |limit| limit.min(time))
    }

    /// A peer has held of this node all up to `held`. Where the disk says that no such time was ever published, it is an old
    /// one. What was never published is held up to the addition (H11).
    pub fn check_peer_component(
        &mut self,
        local_id: NodeId,
        membership: &crate::membership::Membership,
        peer_component: Hlc,
    ) {
        let added_at = membership.addition(local_id).map_or(Hlc::ZERO, |addition| addition.at);
        self.lost_own_writes |=
            self.unvalidated_limit.is_some_and(|limit| peer_component > limit.max(added_at));
    }

    /// The disk is not an old one, as far as anybody can tell.
    pub fn mark_validated(&mut self) {
        self.advance_published_at();
        (self.unvalidated_limit, self.maybe_solo_since, self.lost_own_writes) = (None, None, false);
    }

    /// What a peer has held of this node since its start counts as published, up to the watermark: no time under that comes
    /// again. Above it the clock goes on from what this disk has published.
    fn advance_published_at(&mut self) {
        let limit = self.unvalidated_limit.unwrap_or_default();
        self.published_at = self.published_at.max(limit.min(self.watermark));
    }

    /// Records were found lost: nothing is claimed any more of what others held, nor of what this node did itself (H17), and
    /// the node is behind (H30).
    pub fn handle_lost_records(&mut self, rules: Rules) {
        if rules.is_enabled(Rule::DataLossResetsVector) {
            self.vector = SummaryVector::default();
            // One that has just been let in has an empty engine, too, and vouched for nothing yet.
            self.lost_own_writes |= self.published_at > Hlc::ZERO;
            self.unvalidated_limit = Some(Hlc::ZERO);
        }
        if rules.is_enabled(Rule::BehindOwnWatermark) {
            self.behind_reason.get_or_insert(BehindReason::LostRecords);
        }
    }

    /// A member was removed, up to whose time `held` this node holds what it had. Where the disk may be an old one, the others
    /// may have had of the former member since what is not here, and go on without its component: no more is vouched for
    /// than while it counted. Nothing that lies under the watermark: then it did not count.
    pub fn handle_member_removed(&mut self, removed_component: Hlc) {
        if removed_component >= self.watermark {
            self.unvalidated_limit = self.unvalidated_limit.map(|limit| limit.min(removed_component));
        }
    }

    /// Another member has begun an incarnation at `at` of its clock. Where its disk was put back, and its clock with it, an
    /// earlier incarnation had later times: what was held of them says nothing of what the new incarnation writes until they come
    /// again. At or under the watermark it writes nothing.
    pub fn handle_peer_restart(&mut self, member: NodeId, started_at: Hlc) {
        self.vector.lower(member, started_at.max(self.watermark));
    }

    /// This node's vector over all members, its own component among them.
    pub fn full_vector(
        &self,
        local_id: NodeId,
        own_component: Hlc,
        membership: &crate::membership::Membership,
    ) -> SummaryVector {
        self.vector.to_full(local_id, own_component, membership)
    }
}

// The expiry horizon: by it, not by anybody's clock alone, values expire for good.

/// A clock that has jumped ahead by more than this is followed once it has shown so for as long (H47).
const CLOCK_JUMP_MAX: Duration = Duration::from_secs(600);

/// The greatest time that a majority of so many members has published; in a cluster of two the lesser of both (H37).
/// None while fewer than a majority have published.
pub fn majority_time(publication_times: impl IntoIterator<Item = Hlc>, member_count: usize) -> Option<Hlc> {
    let mut times: Vec<Hlc> = publication_times.into_iter().collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    times.get(member_count / 2).copied().map(floor_to_step)
}

/// How the horizon moves in a cluster of two while one is down: by the time that passes here, and by no clock (H37).
#[derive(Clone, Copy, Debug, Default)]
pub struct SurvivorHorizon {
    baseline: Option<(Duration, Hlc)>,
}

impl SurvivorHorizon {
    /// The horizon by now, which stood at `horizon`; none where there are not two members of which one is down.
    /// `alone` says whether that is so.
    pub fn advance(&mut self, is_sole_survivor: bool, now: Duration, horizon: Hlc) -> Option<Hlc> {
        if !is_sole_survivor {
            self.baseline = None;
            return None;
        }
        let (since, base_horizon) = *self.baseline.get_or_insert((now, horizon));
        // Before anybody has published there is no time to count from.
        if base_horizon == Hlc::ZERO {
            return None;
        }
        let elapsed_ms = u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX);
        Some(floor_to_step(Hlc::new(base_horizon.millis().saturating_add(elapsed_ms), 0)))
    }
}

/// How far this machine's clock is believed, as far as the horizon goes. What the horizon has passed is gone, and a clock that was
/// a year ahead for a minute is soon put right, on most machines of a cluster at a time, too. So a jump ahead counts
/// once it has stood for a while, or once the horizon has come so far by others; a jump back counts at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockJumpFilter {
    /// The clock less the stopwatch, as it is believed, milliseconds; none before it was looked at.
    offset_ms: Option<i64>,
    /// Since when it has shown too much.
    jumped_at: Option<Duration>,
}

impl ClockJumpFilter {
    /// The time that is believed at this instant, where the horizon stands there. Of a node that starts the clock is measured by
    /// that.
    pub fn trusted_time(&mut self, horizon: Hlc, now: Now) -> Hlc {
        let to_signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let mono_ms = i64::try_from(now.mono.as_millis()).unwrap_or(i64::MAX);
        let wall_offset = to_signed(now.wall_ms).saturating_sub(mono_ms);
        let horizon_offset = to_signed(horizon.millis()).saturating_sub(mono_ms);
        let trusted_offset = match self.offset_ms {
            None if horizon == Hlc::ZERO => wall_offset,
            None => horizon_offset,
            Some(offset) => offset.max(horizon_offset),
        };
        let has_jumped =
            wall_offset.saturating_sub(trusted_offset) > to_signed(CLOCK_JUMP_MAX.as_millis() as u64);
        let jumped_at = has_jumped.then(|| self.jumped_at.unwrap_or(now.mono));
        self.jumped_at = jumped_at.filter(|jumped_at| now.mono < *jumped_at + CLOCK_JUMP_MAX);
        let offset = if self.jumped_at.is_some() { trusted_offset } else { wall_offset };
        self.offset_ms = Some(offset);
        Hlc::new(u64::try_from(offset.saturating_add(mono_ms)).unwrap_or(0), 0)
    }
}

// The watermark: at or under it every write is known to every member.

/// A member that has published nothing for so many milliseconds longer than most is the one that is waited for.
const STALE_PUBLICATION_MS: u64 = 60_000;

/// What holds the watermark where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatermarkBlocker {
    /// The member that it waits for.
    pub member: NodeId,
    /// The last of that member's own times, or of what it holds, that is known.
    pub since: Hlc,
}

/// What was reckoned from all that is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatermarkResult {
    /// The watermark; none while not all members have published under this membership, or have not yet exchanged whole
    /// states since the last adoption of each.
    pub watermark: Option<Hlc>,
    /// What it would be were it no matter whether all have exchanged whole states since.
    pub candidate: Option<Hlc>,
    /// What holds it; none in a membership of nobody.
    pub blocker: Option<WatermarkBlocker>,
}

/// Reckons the watermark: the least component over what all members have published under this membership. It counts only
/// once every member holds all that each other one held at its last adoption, each clock compared with itself alone:
/// then all have exchanged whole states since, and nothing that a departed member or an earlier incarnation wrote is stranded
/// (H13, H26). `version` is the membership's; `own` is this node's vector, to tell since when a member is waited for that has
/// not published. Costs no more than the number of members.
pub fn compute_watermark(
    membership: &Membership,
    version: MembershipVersion,
    table: &PublicationTable,
    local_vector: &SummaryVector,
) -> WatermarkResult {
    let mut publications: Vec<(NodeId, &Publication)> = Vec::new();
    let mut unpublished: Option<WatermarkBlocker> = None;
    for member in membership.members() {
        match table.get_for_version(version, member) {
            Some(publication) => publications.push((member, publication)),
            None => {
                let published_at =
                    table.get(member).map_or(Hlc::ZERO, |publication| publication.published_at);
                let since = published_at.max(local_vector.get_or_add_time(member, membership));
                if unpublished.is_none_or(|oldest| since < oldest.since) {
                    unpublished = Some(WatermarkBlocker { member, since });
                }
            }
        }
    }
    if unpublished.is_some() {
        return WatermarkResult { watermark: None, candidate: None, blocker: unpublished };
    }
    let expected_hash = ReconfigurationHash::from_times(
        publications.iter().map(|(member, publication)| (*member, Some(publication.reconfigured_at))),
    );
    let unsynced =
        publications.iter().filter(|(_, publication)| publication.covered_reconfigurations != expected_hash);
    let sync_blocker = unsynced.min_by_key(|(_, publication)| publication.min_component);
    let sync_blocker = sync_blocker
        .map(|(member, publication)| WatermarkBlocker { member: *member, since: publication.min_component });
    let min_blocker = publications.iter().min_by_key(|(_, publication)| publication.min_component).map(
        |(holder, publication)| {
            // What a member has not published itself nobody can hold of it.
            let has_published_later = table.get(publication.min_member).is_some_and(|owner_publication| {
                floor_to_step(owner_publication.published_at) > floor_to_step(publication.min_component)
            });
            let member = if has_published_later { *holder } else { publication.min_member };
            WatermarkBlocker { member, since: publication.min_component }
        },
    );
    let candidate = min_blocker.map(|blocker| floor_to_step(blocker.since));
    let watermark = candidate.filter(|_| sync_blocker.is_none());
    WatermarkResult {
        watermark,
        candidate,
        blocker: find_stale_member(&publications).or(sync_blocker).or(min_blocker),
    }
}

/// The member that has published nothing for long, where the others have: it is down, or its clock is slow. Nothing that
/// the others say of each other matters then.
fn find_stale_member(publications: &[(NodeId, &Publication)]) -> Option<WatermarkBlocker> {
    let majority = majority_time(
        publications.iter().map(|(_, publication)| publication.published_at),
        publications.len(),
    )?;
    let (member, publication) =
        publications.iter().min_by_key(|(_, publication)| publication.published_at)?;
    let is_stale = publication.published_at.millis().saturating_add(STALE_PUBLICATION_MS) < majority.millis();
    is_stale.then_some(WatermarkBlocker { member: *member, since: publication.published_at })
}

#[cfg(test)]
mod horizon_tests {
    use super::*;

    const WALL_MS: u64 = 1_700_000_000_000;
    const YEAR_MS: u64 = 31_536_000_000;

    /// What is believed after so many seconds, of a clock that is so far ahead then: milliseconds beyond the true time.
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
        // Another one begins to count again.
        assert_eq!(trusted_skew_ms(&mut filter, WALL_MS, 600, YEAR_MS), 0);
        assert_eq!(trusted_skew_ms(&mut filter, WALL_MS, 1_199, YEAR_MS), 0);
        assert_eq!(
            trusted_skew_ms(&mut filter, WALL_MS, 1_200, YEAR_MS),
            YEAR_MS,
            "it has stood for ten minutes"
        );
    }

    #[test]
    fn trusts_first_reading_and_small_jumps_immediately() {
        assert_eq!(
            trusted_skew_ms(&mut ClockJumpFilter::default(), 0, 0, YEAR_MS),
            YEAR_MS,
            "there is nothing to measure it by"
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
            "a short rest"
        );
        let mut filter = ClockJumpFilter::default();
        let horizon_ms = WALL_MS - 3_600_000;
        let now = |secs, horizon_ms| {
            let now = Now { mono: Duration::from_secs(secs), wall_ms: WALL_MS + secs * 1_000 };
            (Hlc::new(horizon_ms, 0), now)
        };
        let mut trusted_ms = |(horizon, now)| filter.trusted_time(horizon, now).millis();
        assert_eq!(trusted_ms(now(0, horizon_ms)), horizon_ms);
        assert_eq!(trusted_ms(now(10, horizon_ms)), horizon_ms + 10_000);
        assert_eq!(
            trusted_ms(now(20, WALL_MS)),
            WALL_MS + 20_000,
            "others have shown that the clock is right"
        );
    }
}

#[cfg(test)]
mod tests;
