//! What people and programs see of a member: a snapshot, made again when something changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::{RepairSession, RepairTotals};
use model::{ClusterId, Hlc, NodeId};

use super::{Core, Known, LeavingStatus, joining, quorum, rumors};
use crate::governor::GovernorStatus;
use crate::liveness::LivenessState;
use crate::membership::{Membership, MembershipVersion, Removal};
use crate::repair::{ENDED_MAX, LastError};
use crate::rumor::{AWAITED_MAX, PENDING_KEYS_MAX};
use crate::session::{Session, Tally};
use crate::stability::{Cause, Evidence, Pair, Waits};

/// Whether this node answers clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Serving {
    /// It does.
    Yes,
    /// It has restarted, and waits briefly for a peer to confirm that it is still a member.
    Starting,
    /// It has joined, and waits for its first completed session.
    Behind,
    /// It is leaving: it answers reads alone.
    Leaving,
    /// It has found itself removed from the membership, or has left.
    Removed,
    /// Its store failed, for this reason: it answers reads alone.
    Stopped(String),
    /// It is stopping.
    Stopping,
}

/// A running session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// When it began, milliseconds since 1970.
    pub started_ms: u64,
    /// What it did so far.
    pub tally: Tally,
}

/// A member as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its id.
    pub id: NodeId,
    /// Its name, made unique for people.
    pub name: String,
    /// Whether it answers.
    pub state: LivenessState,
    /// Since when it answers by its connections alone, by [`crate::clock::Now::mono`]; none where heartbeats get through, or
    /// nothing does.
    pub unheard_since: Option<Duration>,
    /// Whether it is leaving.
    pub leaving: bool,
    /// When it was let in, by its introducer's clock, milliseconds since 1970.
    pub joined_ms: Option<u64>,
    /// When it began the incarnation that the membership knows of, by its own clock, milliseconds since 1970.
    pub began_ms: Option<u64>,
    /// Where it is reached for frames, if known.
    pub gossip: Option<String>,
    /// Where its HTTP API is, if known.
    pub http: Option<String>,
    /// Its root as last heard, in the form shown to people; none for this node, whose root is the store's.
    pub root: Option<[u8; 16]>,
    /// The start of the last session that proved the two identical, milliseconds since 1970.
    pub last_identical_ms: Option<u64>,
    /// It holds all that any member held until then, milliseconds since 1970; none where that is not known.
    pub holds_ms: Option<u64>,
    /// The session with it that is running.
    pub session: Option<SessionStatus>,
    /// How far its timestamps lay ahead of this node's clock when last noticed, milliseconds; 0 if never.
    pub skew_ms: u64,
}

/// A node that was a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedStatus {
    /// Its id, which never returns.
    pub id: NodeId,
    /// Its name; another may have it now.
    pub name: String,
    /// When it was removed, by the remover's clock.
    pub at: Hlc,
    /// The name of who removed it: its own where it left.
    pub by: String,
}

/// When this node has last exchanged what it holds with another member, whichever, or was told by one that it is busy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Met {
    /// When a session last completed, or moved anything, or found the other side busy, by [`crate::clock::Now::mono`]; before
    /// there was one, since when this node has had somebody to meet.
    pub last: Duration,
    /// The next one is over within this time after it, if all is well. None where nothing is to be expected: this node is the
    /// only member, is none any more, or begins no sessions.
    pub within: Option<Duration>,
}

impl Met {
    /// Since when this node has met nobody though it should have.
    #[must_use]
    pub fn nobody_since(&self, now: Duration) -> Option<Duration> {
        self.within.filter(|within| now > self.last.saturating_add(*within)).map(|_| self.last)
    }
}

/// Whether this node completes repairs with a majority of the members, itself counted in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MajorityRepair {
    /// Since this time, by [`crate::clock::Now::mono`], a session has completed with enough different peers to make a majority.
    /// Before that has happened, it is the time since which this node has had peers.
    pub completed: Duration,
    /// The age that `completed` stays below in a healthy cluster. None where no sessions are expected, as in [`Met::within`].
    pub within: Option<Duration>,
    /// The latest error among the peers whose last session failed.
    pub last_error: Option<LastError>,
}

impl MajorityRepair {
    /// For how long no repair with a majority has completed, if that is longer than in a healthy cluster.
    #[must_use]
    pub fn stalled_for(&self, now: Duration) -> Option<Duration> {
        let age = now.saturating_sub(self.completed);
        self.within.filter(|within| age > *within).map(|_| age)
    }
}

/// A member's view of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Whether it answers clients.
    pub serving: Serving,
    /// Whether it holds all that it has ever said it does, as far as it knows: it is not behind, and has lost no records that may
    /// not all be back.
    pub vouches: bool,
    /// Who belongs.
    pub membership: MembershipVersion,
    /// Every member, this node among them, by name.
    pub members: Vec<MemberStatus>,
    /// How long ago this node has exchanged anything with another member.
    pub met: Met,
    /// When it last completed repairs with a majority.
    pub majority_repair: MajorityRepair,
    /// When each two members were last proven identical; none in a cluster of more than [`crate::stability::PAIRS_MEMBERS_MAX`].
    pub pairs: Vec<Pair>,
    /// The latest time of which is known that every member holds all that any member held then, milliseconds since 1970.
    pub converged_ms: Option<u64>,
    /// The latest time of which is known that this node holds all that more than half of the members held then, itself counted in,
    /// milliseconds since 1970. `None` in a cluster of one, and while it may lack records.
    pub agreed_ms: Option<u64>,
    /// Everybody who was removed or has left, the latest first.
    pub removed: Arc<[RemovedStatus]>,
    /// How fast repair may go, as of this snapshot.
    pub governor: GovernorStatus,
    /// Sessions: the running ones, then the last 64 that ended, the latest first. Those whose roots were equal are
    /// only counted, unless they were asked for.
    pub repairs: Vec<RepairSession>,
    /// Sessions that found equal roots, since the start.
    pub checks: u64,
    /// Sessions that have ended since the start, by outcome.
    pub session_outcomes: BTreeMap<&'static str, u64>,
    /// Sessions that failed since the start, by reason.
    pub session_failures: BTreeMap<String, u64>,
    /// What ended sessions did, since the start.
    pub totals: RepairTotals,
    /// How far deletes are forgotten.
    pub forgetting: ForgettingStatus,
    /// How far this node's own leaving has come, if it is leaving.
    pub leaving: Option<LeavingStatus>,
    /// What other members are known to have seen of what this node holds.
    pub known: Known,
    /// Whether this node is no member any more, and values that no other member is known to have may be in its store
    /// alone: the search that puts them into quarantine has not ended.
    pub unsearched: bool,
    /// Whether this incarnation was behind, as was every member, and went on with what they held together: it has met nobody who
    /// surely held what it had lost.
    pub together: bool,
    /// Why its store has stopped, if it has, whatever else is true of the node.
    pub stopped: Option<String>,
}

/// How far deletes are forgotten, and what keeps it from going further.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForgettingStatus {
    /// Whether this node forgets deletes, and tells the others what they need to know to do so.
    pub on: bool,
    /// The watermark: every write at or under it is known to every member.
    pub watermark: Hlc,
    /// The expiry horizon.
    pub horizon: Hlc,
    /// The member that the watermark waits for, and the last of its times that is known; none where none is known.
    /// Where this node forgets deletes there always is one: the one that holds the watermark where it is.
    pub waits: Option<Waits>,
    /// Why it has to be waited for.
    pub why: Option<WaitsWhy>,
    /// Why this node is behind, if it is.
    pub behind: Option<Cause>,
    /// Where it is and every member that answers is, too: whom it waits for. Each has to meet all others.
    pub unmet: Vec<NodeId>,
    /// Siblings that were not taken since the start, since they were replaced long ago.
    pub resurrections_blocked: u64,
    /// Siblings put into quarantine since the start.
    pub quarantined: u64,
}

/// A member is `Silent` if it does not forget deletes or has not heard yet who belongs; the disk of one that has `Started` may be an
/// old one; one is `Slow` if its clock is, or if it is seldom heard of. `Wire` is known to the driver alone.
pub use api::WaitsWhy;

/// A member whose times lie so many milliseconds under this node's is slow.
const SLOW_MS: u64 = 60_000;

/// So much later than it should have a session may complete before anybody is told that there was none.
const MET_LATE: Duration = Duration::from_secs(14);

/// While a session runs people are shown its progress this often.
const PUBLISH_EVERY: Duration = Duration::from_millis(100);

/// In a large cluster people are shown what is new this often, unless it changes who is answered.
const LARGE_PUBLISHED_EVERY: Duration = Duration::from_secs(1);
/// ... for so many members; the more there are, the rarer, so that it takes the same share of a node's time.
const LARGE_PUBLISHED: u32 = 256;

/// What the ids of a membership are called, as people see them. It lasts until the membership is another.
#[derive(Debug)]
pub(super) struct Names {
    /// By name.
    members: Vec<(NodeId, String)>,
    /// The latest first.
    removed: Arc<[RemovedStatus]>,
}

impl Names {
    fn of(membership: &Membership) -> Self {
        let mut members = membership.shown_names();
        members.sort_by(|(a, one), (b, other)| (one, a).cmp(&(other, b)));
        // Most were removed by a member: its name is there already.
        let name = |id| match members.iter().find(|(member, _)| *member == id) {
            Some((_, name)) => name.clone(),
            None => membership.shown_name(id),
        };
        let status = |(id, removal): (NodeId, Removal)| RemovedStatus {
            id,
            name: name(id),
            at: removal.at,
            by: name(removal.by),
        };
        let mut removed: Vec<RemovedStatus> = membership.removed().map(status).collect();
        removed.sort_by_key(|removed| (std::cmp::Reverse(removed.at), removed.id));
        Self { members, removed: removed.into() }
    }
}

impl Core {
    /// Whether people are to see something else now than before. To say it of a thousand members takes its time.
    pub(super) fn publishes(&mut self, now: Duration) -> bool {
        let serving = self.serving();
        let at_once = self.shown.as_ref() != Some(&serving) || !self.is_large();
        let due = if self.changed {
            at_once || now >= self.published + self.published_every()
        } else {
            self.progress && now >= self.published + PUBLISH_EVERY && at_once
        };
        if due {
            self.shown = Some(serving);
        }
        due
    }

    /// When there is something to show that was put off.
    pub(super) fn publishes_at(&self) -> Option<Duration> {
        let progress = self.progress.then_some(self.published + PUBLISH_EVERY);
        self.changed.then(|| self.published + self.published_every()).or(progress)
    }

    fn published_every(&self) -> Duration {
        let members = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        LARGE_PUBLISHED_EVERY * members.max(LARGE_PUBLISHED) / LARGE_PUBLISHED
    }

    pub(super) fn status(&self, evidence: Evidence, now: Duration) -> Status {
        let names = self.names.get_or_init(|| Names::of(&self.meta.membership));
        let holds = |id: &NodeId| {
            let place = evidence.holds_ms.binary_search_by_key(id, |(member, _)| *member).ok();
            place.and_then(|place| evidence.holds_ms.get(place)).and_then(|(_, at)| *at)
        };
        let members: Vec<MemberStatus> =
            names.members.iter().map(|(id, name)| self.member(*id, name.clone(), holds(id))).collect();
        let (vouches, history) = (self.vouches(), self.repair.history());
        Status {
            cluster: self.meta.cluster,
            node: self.meta.node,
            name: self.meta.name.clone(),
            serving: self.serving(),
            membership: self.meta.membership.version(),
            agreed_ms: vouches.then(|| agreed_ms(&members, self.meta.node)).flatten(),
            repairs: self.reports(&members, now),
            members,
            met: self.met(),
            majority_repair: self.majority_repair(),
            pairs: evidence.pairs,
            converged_ms: Some(self.meta.converged_ms).filter(|at| *at > 0),
            removed: Arc::clone(&names.removed),
            governor: self.repair.governor_status(now),
            checks: history.checks,
            session_outcomes: history.outcomes.clone(),
            session_failures: history.failures.clone(),
            totals: history.totals,
            forgetting: self.forgetting_status(),
            leaving: self.leaving_status(),
            known: self.known_to_others(),
            vouches,
            unsearched: self.is_unsearched(),
            together: self.forgetting.together,
            stopped: self.stopped.clone(),
        }
    }

    /// The time within which a healthy node completes a session with some peer.
    fn session_expected_within(&self) -> Option<Duration> {
        let sessions = self.config.sessions;
        let expected = sessions.enabled && self.may_repair() && self.meta.has_others();
        expected.then(|| sessions.interval_max() * 2 + MET_LATE)
    }

    fn met(&self) -> Met {
        Met { last: self.repair.last_exchange(), within: self.session_expected_within() }
    }

    fn majority_repair(&self) -> MajorityRepair {
        let peers = self.meta.membership.len() / 2;
        // A quiet node checks its peers in turn, so a majority takes longer the more members there are.
        let turns = self.config.sessions.interval_max() * 2 * u32::try_from(peers).unwrap_or(u32::MAX);
        MajorityRepair {
            completed: self.repair.completed_with(peers),
            within: self.session_expected_within().map(|within| within + turns),
            last_error: self.repair.last_error().cloned(),
        }
    }

    fn forgetting_status(&self) -> ForgettingStatus {
        let kept = &self.meta.stability;
        let waits = self.forgetting.waits.filter(|_| self.config.forgets_deletes);
        ForgettingStatus {
            on: self.config.forgets_deletes,
            watermark: kept.watermark,
            horizon: kept.horizon,
            waits,
            why: waits.map(|waits| self.why_waited_for(waits.member)),
            behind: kept.behind.filter(|_| !self.meta.caught_up),
            unmet: self.unmet(),
            resurrections_blocked: self.forgetting.blocked,
            quarantined: self.forgetting.quarantined,
        }
    }

    fn why_waited_for(&self, member: NodeId) -> WaitsWhy {
        let me = self.meta.node;
        let is_behind =
            if member == me { !self.meta.caught_up } else { self.said_behind(member) == Some(true) };
        match self.forgetting.known.under(self.forgetting.version, member) {
            _ if member != me && self.liveness.state(member) == LivenessState::Down => WaitsWhy::Down,
            _ if is_behind => WaitsWhy::Behind,
            None => WaitsWhy::Silent,
            Some(said) if said.unproven => WaitsWhy::Started,
            Some(said) if said.at.millis() + SLOW_MS < self.meta.stability.published.millis() => {
                WaitsWhy::Slow
            }
            Some(_) => WaitsWhy::Apart,
        }
    }

    fn reports(&self, members: &[MemberStatus], now: Duration) -> Vec<RepairSession> {
        let mut running: Vec<RepairSession> =
            self.repair.sessions().filter(|s| !s.is_check()).map(|s| s.report(now)).collect();
        running.sort_by_key(|report| report.started_ms);
        let named = |report: RepairSession| {
            let peer = members.iter().find(|member| member.id == report.peer_id);
            // One that is no member any more has no name.
            let peer = peer.map_or_else(|| report.peer_id.to_string(), |peer| peer.name.clone());
            RepairSession { peer, ..report }
        };
        running.into_iter().chain(self.repair.history().reports.iter().cloned()).map(named).collect()
    }

    fn serving(&self) -> Serving {
        if !self.is_member() {
            Serving::Removed
        } else if self.stopping {
            Serving::Stopping
        } else if !self.meta.caught_up {
            // Before what follows: a node that lacks what others have answers no reads either (H22).
            Serving::Behind
        } else if let Some(reason) = &self.stopped {
            Serving::Stopped(reason.clone())
        } else if self.is_leaving() {
            Serving::Leaving
        } else if self.first_answer_by.is_some() {
            Serving::Starting
        } else {
            Serving::Yes
        }
    }

    fn member(&self, id: NodeId, name: String, holds_ms: Option<u64>) -> MemberStatus {
        let contact = self.meta.membership.contact(id);
        let peer = self.peers.get(&id);
        let running: Option<&Session> = self.repair.session_with(id).filter(|s| !s.is_opening());
        MemberStatus {
            id,
            name,
            state: if id == self.meta.node { LivenessState::Alive } else { self.liveness.state(id) },
            unheard_since: self.liveness.unheard_since(id),
            leaving: self.meta.membership.is_leaving(id),
            joined_ms: self.meta.membership.added(id).map(|add| add.at.millis()),
            began_ms: contact.map(|contact| contact.stamp.millis()),
            gossip: contact.map(|c| c.gossip.clone()),
            http: contact.map(|c| c.http.clone()),
            root: peer.and_then(|p| p.root).map(|root| root.root_hash(&self.meta.digest_key.0)),
            last_identical_ms: self.meta.identical.get(&id).copied(),
            holds_ms,
            session: running.map(|s| SessionStatus { started_ms: s.started().wall_ms, tally: s.tally() }),
            skew_ms: peer.and_then(|p| self.skews_ms.get(&p.incarnation?)).copied().unwrap_or(0),
        }
    }
}

/// Up to when `me` holds what most members held: by what it holds of all, or by the members with which it was identical.
fn agreed_ms(members: &[MemberStatus], me: NodeId) -> Option<u64> {
    let holds = members.iter().find(|member| member.id == me).and_then(|own| own.holds_ms);
    let others = members.iter().filter(|member| member.id != me);
    let mut identical: Vec<u64> = others.filter_map(|member| member.last_identical_ms).collect();
    identical.sort_unstable_by(|one, other| other.cmp(one));
    // With itself they are more than half.
    let last = (members.len() / 2).checked_sub(1)?;
    holds.max(identical.get(last).copied())
}

// What comes and goes in a running node, and how much of it there may be.

/// How much there is of something, and how much there may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounded {
    /// What it is, for people.
    pub what: &'static str,
    /// So many there are.
    pub held: usize,
    /// So many there may be, this one included.
    pub most: usize,
}

impl Core {
    /// What grows with what others send, each with its bound: for whoever judges a core from outside.
    pub fn bounded(&self) -> [Bounded; 13] {
        let of = |what, held, most| Bounded { what, held, most };
        // An id that was once added stays: whoever was asked may have been removed since.
        let ids = self.meta.membership.ids();
        let repairs = self.repair.sessions().filter(|session| !session.is_check()).count();
        [
            of("open sessions", self.repair.sessions().count(), self.config.sessions.open_max),
            of("sessions that repair", repairs, self.config.sessions.repairs_max),
            of("ended sessions", self.repair.history().reports.len(), ENDED_MAX),
            of("members asked for a session", self.repair.requested().len(), ids),
            of("members tried at another address", self.tried_elsewhere.len(), joining::TRIED_MAX),
            of("requests to join that wait", self.joining.waiting(), joining::WAITING_MAX),
            of("nodes refused for their name", self.joining.refused(), joining::REFUSED_MAX),
            of("writers with a skew", self.skews_ms.len(), self.peers.len() + rumors::SKEWS_SPARE),
            of("keys of rumors", self.rumors.pending(), PENDING_KEYS_MAX),
            of("answers to rumors awaited", self.rumors.awaited(), AWAITED_MAX),
            of("requests that wait for members", self.quorums.running(), quorum::REQUESTS_MAX),
            of("questions about ranges", self.ranges.asked(), quorum::ASKED_MAX),
            of("reads with answers to come", self.quorums.late(), quorum::LATE_MAX),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_agrees_with_most_since_it_was_identical_with_so_many() {
        let member = |id: u64, last_identical_ms, holds_ms| MemberStatus {
            id: NodeId(id),
            name: id.to_string(),
            state: LivenessState::Alive,
            unheard_since: None,
            leaving: false,
            joined_ms: None,
            began_ms: None,
            gossip: None,
            http: None,
            root: None,
            last_identical_ms,
            holds_ms,
            session: None,
            skew_ms: 0,
        };
        let agreed = |identical: &[Option<u64>], holds| {
            let others = (2..).zip(identical).map(|(id, at)| member(id, *at, Some(900)));
            agreed_ms(&others.chain([member(1, Some(800), holds)]).collect::<Vec<_>>(), NodeId(1))
        };
        assert_eq!(agreed(&[], Some(1)), None);
        assert_eq!(agreed(&[Some(5)], None), Some(5));
        assert_eq!(agreed(&[Some(5), Some(7)], None), Some(7));
        assert_eq!(agreed(&[Some(5), Some(7), None], None), Some(5));
        assert_eq!(agreed(&[None, Some(7), None], None), None);
        assert_eq!(agreed(&[None, Some(7), None], Some(6)), Some(6));
    }
}
