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

mod agreed;
mod judge;
mod packed;
mod published;
mod vector;

use std::time::Duration;

pub use agreed::{Agreed, Evidence, PAIRS_MEMBERS_MAX, Pair, Word};
pub use judge::{Judge, Judged, Ruling, Terms, rumor, split, take_out, without};
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use storage::GcBounds;
pub use vector::{STEP_MS, Vector, in_steps, step};

use crate::clock::Now;
use crate::membership::{Membership, MembershipVersion};
use crate::rules::{Rule, Rules};
pub use crate::stability::judge::Cause;
pub use crate::stability::published::{
    Adoptions, Own, Places, Publications, Published, SAID_MAX, Said, SaidVector,
};

/// What of all this a member must remember across restarts. On disk before it is used or told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// Whether this process has founded the cluster: the disk has nothing to prove until it ends. Never on a disk, where it
    /// would be in a backup, too.
    #[serde(skip)]
    pub founded_now: bool,
    /// Every dot at or under it is known to every member. Never falls.
    pub watermark: Hlc,
    /// What expires at or under it has expired for everybody. Never falls.
    pub horizon: Hlc,
    /// Of each other member, removed ones too: up to which of its times all that it held is durably held here.
    pub vector: Vector,
    /// This node's own time at its last adoption: of another membership, or a new incarnation.
    pub adopted: Hlc,
    /// The time of what was last published: the own component, but for what is said under `unproven`.
    pub published: Hlc,
    /// From a start until a session has shown that the disk is not an old one: the own component as the disk said that it was
    /// last published (H25), or as a peer has held it since.
    pub unproven: Option<Hlc>,
    /// Whether it is unproven and known to lack what this node had written, since records were lost from it, or it is an old
    /// one: each other member may hold a part of what is missing here.
    pub lost: bool,
    /// Since the start of which incarnation the disk may be one from when this node was alone (H32): whom it has let in since
    /// then knows no more of the cluster. None once a session has shown otherwise.
    pub alone: Option<Hlc>,
    /// Why the node is behind, if it is.
    pub behind: Option<Cause>,
    /// When this node last took data from a member that was leaving, milliseconds since 1970 by its own clock; 0: never.
    /// From then on it may hold what no other disk has, whenever that was written.
    pub inherited_ms: u64,
}

impl Kept {
    /// Watermark and horizon together.
    pub fn marks(&self) -> GcBounds {
        GcBounds { watermark: self.watermark, horizon: self.horizon }
    }

    /// A new incarnation begins at `at`, its own time: an adoption. Until a session has completed no more is believed of the
    /// own component than what the disk says was last published; of several incarnations in a row without one, the first's.
    pub fn begin_incarnation(&mut self, at: Hlc) {
        self.adopted = self.adopted.max(at);
        self.unproven.get_or_insert(self.published);
    }

    /// The own component that others are told at its time `at`. While the disk may be an old one: no more than what it said
    /// last, or what a peer has held of this node since. What it did in times that it has forgotten it holds no longer.
    #[must_use]
    pub fn vouched(&self, at: Hlc) -> Hlc {
        self.unproven.map_or(at, |unproven| unproven.min(at))
    }

    /// A peer has held of this node all up to `held`. Where the disk says that no such time was ever published, it is an old
    /// one. What was never published is held up to the addition (H11).
    pub fn held_by_peer(&mut self, me: NodeId, membership: &crate::membership::Membership, held: Hlc) {
        let begins = membership.added(me).map_or(Hlc::ZERO, |add| add.at);
        self.lost |= self.unproven.is_some_and(|unproven| held > unproven.max(begins));
    }

    /// The disk is not an old one, as far as anybody can tell.
    pub fn be_proven(&mut self) {
        self.go_on();
        (self.unproven, self.alone, self.lost) = (None, None, false);
    }

    /// What a peer has held of this node since its start counts as published, up to the watermark: no time under that comes
    /// again. Above it the clock goes on from what this disk has published.
    fn go_on(&mut self) {
        let held = self.unproven.unwrap_or_default();
        self.published = self.published.max(held.min(self.watermark));
    }

    /// Records were found lost: nothing is claimed any more of what others held, nor of what this node did itself (H17), and
    /// the node is behind (H30).
    pub fn lost_records(&mut self, rules: Rules) {
        if rules.hold(Rule::H17) {
            self.vector = Vector::default();
            // One that has just been let in has an empty engine, too, and vouched for nothing yet.
            self.lost |= self.published > Hlc::ZERO;
            self.unproven = Some(Hlc::ZERO);
        }
        if rules.hold(Rule::H30) {
            self.behind.get_or_insert(Cause::Lost);
        }
    }

    /// A member was removed, up to whose time `held` this node holds what it had. Where the disk may be an old one, the others
    /// may have had of the former member since what is not here, and go on without its component: no more is vouched for
    /// than while it counted. Nothing that lies under the watermark: then it did not count.
    pub fn removed_unproven(&mut self, held: Hlc) {
        if held >= self.watermark {
            self.unproven = self.unproven.map(|unproven| unproven.min(held));
        }
    }

    /// Another member has begun an incarnation at `at` of its clock. Where its disk was put back, and its clock with it, an
    /// earlier incarnation had later times: what was held of them says nothing of what the new incarnation writes until they come
    /// again. At or under the watermark it writes nothing.
    pub fn incarnation_began(&mut self, member: NodeId, at: Hlc) {
        self.vector.lower(member, at.max(self.watermark));
    }

    /// This node's vector over all members, its own component among them.
    pub fn complete(&self, me: NodeId, own: Hlc, membership: &crate::membership::Membership) -> Vector {
        self.vector.complete(me, own, membership)
    }
}

// The expiry horizon: by it, not by anybody's clock alone, values expire for good.

/// A clock that has jumped ahead by more than this is followed once it has shown so for as long (H47).
const JUMP_MAX: Duration = Duration::from_secs(600);

/// The greatest time that a majority of so many members has published; in a cluster of two the lesser of both (H37).
/// None while fewer than a majority have published.
pub fn majority(published: impl IntoIterator<Item = Hlc>, members: usize) -> Option<Hlc> {
    let mut times: Vec<Hlc> = published.into_iter().collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    times.get(members / 2).copied().map(step)
}

/// How the horizon moves in a cluster of two while one is down: by the time that passes here, and by no clock (H37).
#[derive(Clone, Copy, Debug, Default)]
pub struct Elapsed {
    alone: Option<(Duration, Hlc)>,
}

impl Elapsed {
    /// The horizon by now, which stood at `horizon`; none where there are not two members of which one is down.
    /// `alone` says whether that is so.
    pub fn horizon(&mut self, alone: bool, now: Duration, horizon: Hlc) -> Option<Hlc> {
        if !alone {
            self.alone = None;
            return None;
        }
        let (since, stood) = *self.alone.get_or_insert((now, horizon));
        // Before anybody has published there is no time to count from.
        if stood == Hlc::ZERO {
            return None;
        }
        let passed = u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX);
        Some(step(Hlc::new(stood.millis().saturating_add(passed), 0)))
    }
}

/// How far this machine's clock is believed, as far as the horizon goes. What the horizon has passed is gone, and a clock that was
/// a year ahead for a minute is soon put right, on most machines of a cluster at a time, too. So a jump ahead counts
/// once it has stood for a while, or once the horizon has come so far by others; a jump back counts at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Believed {
    /// The clock less the stopwatch, as it is believed, milliseconds; none before it was looked at.
    offset_ms: Option<i64>,
    /// Since when it has shown too much.
    jumped: Option<Duration>,
}

impl Believed {
    /// The time that is believed at this instant, where the horizon stands there. Of a node that starts the clock is measured by
    /// that.
    pub fn until(&mut self, horizon: Hlc, now: Now) -> Hlc {
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let passed_ms = i64::try_from(now.mono.as_millis()).unwrap_or(i64::MAX);
        let shown = signed(now.wall_ms).saturating_sub(passed_ms);
        let reached = signed(horizon.millis()).saturating_sub(passed_ms);
        let believed = match self.offset_ms {
            None if horizon == Hlc::ZERO => shown,
            None => reached,
            Some(offset) => offset.max(reached),
        };
        let has_jumped = shown.saturating_sub(believed) > signed(JUMP_MAX.as_millis() as u64);
        let since = has_jumped.then(|| self.jumped.unwrap_or(now.mono));
        self.jumped = since.filter(|since| now.mono < *since + JUMP_MAX);
        let offset = if self.jumped.is_some() { believed } else { shown };
        self.offset_ms = Some(offset);
        Hlc::new(u64::try_from(offset.saturating_add(passed_ms)).unwrap_or(0), 0)
    }
}

// The watermark: at or under it every write is known to every member.

/// A member that has published nothing for so many milliseconds longer than most is the one that is waited for.
const QUIET_MS: u64 = 60_000;

/// What holds the watermark where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waits {
    /// The member that it waits for.
    pub member: NodeId,
    /// The last of that member's own times, or of what it holds, that is known.
    pub since: Hlc,
}

/// What was reckoned from all that is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reckoned {
    /// The watermark; none while not all members have published under this membership, or have not yet exchanged whole
    /// states since the last adoption of each.
    pub watermark: Option<Hlc>,
    /// What it would be were it no matter whether all have exchanged whole states since.
    pub unmet: Option<Hlc>,
    /// What holds it; none in a membership of nobody.
    pub waits: Option<Waits>,
}

/// Reckons the watermark: the least component over what all members have published under this membership. It counts only
/// once every member holds all that each other one held at its last adoption, each clock compared with itself alone:
/// then all have exchanged whole states since, and nothing that a departed member or an earlier incarnation wrote is stranded
/// (H13, H26). `version` is the membership's; `own` is this node's vector, to tell since when a member is waited for that has
/// not published. Costs no more than the number of members.
pub fn reckon(
    membership: &Membership,
    version: MembershipVersion,
    known: &Publications,
    own: &Vector,
) -> Reckoned {
    let mut all: Vec<(NodeId, &Published)> = Vec::new();
    let mut silent: Option<Waits> = None;
    for member in membership.members() {
        match known.under(version, member) {
            Some(published) => all.push((member, published)),
            None => {
                let heard = known.get(member).map_or(Hlc::ZERO, |published| published.at);
                let since = heard.max(own.of(member, membership));
                if silent.is_none_or(|longer| since < longer.since) {
                    silent = Some(Waits { member, since });
                }
            }
        }
    }
    if silent.is_some() {
        return Reckoned { watermark: None, unmet: None, waits: silent };
    }
    let adoptions = Adoptions::of(all.iter().map(|(member, published)| (*member, Some(published.adopted))));
    let apart = all.iter().filter(|(_, published)| published.meets != adoptions);
    let unadopted = apart.min_by_key(|(_, published)| published.least);
    let unadopted = unadopted.map(|(member, published)| Waits { member: *member, since: published.least });
    let least = all.iter().min_by_key(|(_, published)| published.least).map(|(holder, published)| {
        // What a member has not published itself nobody can hold of it.
        let has_said_more =
            known.get(published.least_of).is_some_and(|theirs| step(theirs.at) > step(published.least));
        let member = if has_said_more { *holder } else { published.least_of };
        Waits { member, since: published.least }
    });
    let unmet = least.map(|waits| step(waits.since));
    let watermark = unmet.filter(|_| unadopted.is_none());
    Reckoned { watermark, unmet, waits: quiet(&all).or(unadopted).or(least) }
}

/// The member that has published nothing for long, where the others have: it is down, or its clock is slow. Nothing that
/// the others say of each other matters then.
fn quiet(all: &[(NodeId, &Published)]) -> Option<Waits> {
    let latest = majority(all.iter().map(|(_, published)| published.at), all.len())?;
    let (member, published) = all.iter().min_by_key(|(_, published)| published.at)?;
    let is_quiet = published.at.millis().saturating_add(QUIET_MS) < latest.millis();
    is_quiet.then_some(Waits { member: *member, since: published.at })
}

#[cfg(test)]
mod horizon_tests {
    use super::*;

    const WALL_MS: u64 = 1_700_000_000_000;
    const YEAR_MS: u64 = 31_536_000_000;

    /// What is believed after so many seconds, of a clock that is so far ahead then: milliseconds beyond the true time.
    fn beyond(clock: &mut Believed, horizon_ms: u64, secs: u64, ahead_ms: u64) -> u64 {
        let true_ms = WALL_MS + secs * 1_000;
        let now = Now { mono: Duration::from_secs(secs), wall_ms: true_ms + ahead_ms };
        clock.until(Hlc::new(horizon_ms, 0), now).millis() - true_ms
    }

    #[test]
    fn a_year_ahead_for_a_minute_is_not_believed() {
        let mut clock = Believed::default();
        assert_eq!(beyond(&mut clock, 0, 0, 0), 0);
        for secs in [10, 20, 70] {
            assert_eq!(beyond(&mut clock, WALL_MS, secs, YEAR_MS), 0);
        }
        assert_eq!(beyond(&mut clock, WALL_MS, 80, 0), 0);
        // Another one begins to count again.
        assert_eq!(beyond(&mut clock, WALL_MS, 600, YEAR_MS), 0);
        assert_eq!(beyond(&mut clock, WALL_MS, 1_199, YEAR_MS), 0);
        assert_eq!(beyond(&mut clock, WALL_MS, 1_200, YEAR_MS), YEAR_MS, "it has stood for ten minutes");
    }

    #[test]
    fn a_small_step_and_a_first_look_are_believed_at_once() {
        assert_eq!(
            beyond(&mut Believed::default(), 0, 0, YEAR_MS),
            YEAR_MS,
            "there is nothing to measure it by"
        );
        let mut clock = Believed::default();
        beyond(&mut clock, 0, 0, 0);
        assert_eq!(beyond(&mut clock, 0, 10, 600_000), 600_000);
    }

    #[test]
    fn a_node_that_starts_measures_its_clock_by_the_horizon() {
        assert_eq!(beyond(&mut Believed::default(), WALL_MS - 60_000, 0, 0), 0, "a short rest");
        let mut clock = Believed::default();
        let horizon_ms = WALL_MS - 3_600_000;
        let now = |secs, horizon_ms| {
            let now = Now { mono: Duration::from_secs(secs), wall_ms: WALL_MS + secs * 1_000 };
            (Hlc::new(horizon_ms, 0), now)
        };
        let mut until = |(horizon, now)| clock.until(horizon, now).millis();
        assert_eq!(until(now(0, horizon_ms)), horizon_ms);
        assert_eq!(until(now(10, horizon_ms)), horizon_ms + 10_000);
        assert_eq!(until(now(20, WALL_MS)), WALL_MS + 20_000, "others have shown that the clock is right");
    }
}

#[cfg(test)]
mod tests;
