//! The repair scheduler: which sessions a node runs, when it begins them, and when it gives them up.
//!
//! [`RepairScheduler`] owns the open sessions. It knows nothing of memberships or watermarks: its caller opens sessions, feeds them
//! frames and carries out their steps.
//!
//! A node repairs with up to [`SessionConfig::repairs_max`] peers at once, so that a slow peer does not delay the others. Each
//! session has bounded windows and a bounded list of keys, so that number also bounds the memory of repair. Two sessions may fetch the
//! same entries, and three rules limit that waste:
//!
//! * A session that is new, or that fetches as fast as this node can store, runs alone.
//! * A download that runs beside an older one ends after a time slice, unless it is fast and the older one is slow.
//! * A slow session that holds the last permit ends after a time slice, so short repairs always get a turn.
//!
//! Checks that find equal roots need no permit.
//!
//! | file | what it holds |
//! |---|---|
//! | `config` | intervals, timeouts and limits |
//! | `schedule` | which peer is due for a session |
//! | `pace` | how fast a session moves, and in which direction |
//! | `peers` | backoff, the last completed session and the last error of each peer |
//! | `history` | counters and reports of ended sessions |

mod config;
mod history;
mod pace;
mod peers;
mod schedule;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::{RepairOutcome, RepairPhase, RepairSession};
use model::NodeId;
use rand::{Rng, RngExt};

pub use config::SessionConfig;
pub use history::{ENDED_MAX, History};
use pace::Pace;
pub use peers::LastError;
use peers::Peers;
use schedule::Schedule;

use crate::governor::{Foreground, Governor, GovernorConfig, GovernorStatus};
use crate::session::{AbortReason, Allowance, Ending, Failure, Session, SessionFrame, SessionId, Way};
use crate::stability::Terms;
use crate::wire;

/// The transport puts the length in so many bytes before each frame.
const LENGTH_BYTES: u64 = 4;
/// An unanswered opening keeps this node from opening other sessions for at most this long, because the peer may have stalled.
const OPENING_HOLDS: Duration = Duration::from_secs(3);
/// The interval between keepalives while the governor holds a session back.
const HELD_KEEPALIVE: Duration = Duration::from_secs(5);
/// The interval between keepalives while the peer's bytes arrive. It is shorter than the failure detector's suspicion.
const RECEIVING_KEEPALIVE: Duration = Duration::from_millis(500);
/// The lowest throughput that counts as progress, in bytes a second: a quarter of 64 kbit/s.
const RATE_MIN: u64 = 2_000;
/// A sender may have to wait until so many of its bytes have arrived before the receiver returns credit.
const UNACKNOWLEDGED_BYTES_MAX: u64 = 1 << 20;
/// How long a session runs before it can be preempted.
const TIME_SLICE: Duration = Duration::from_secs(10);

/// After a session whose values did not fit on the disk, its peer is avoided for this multiple of its length, and at least this long.
const NO_SPACE_PAUSE_FACTOR: u32 = 4;
const NO_SPACE_PAUSE_MIN: Duration = Duration::from_secs(10);

/// The pause before the first retry with a busy peer. Most often two openings have crossed.
const CROSSED_PAUSE: Duration = Duration::from_millis(10);
/// The pause before the second retry. It doubles up to 16 times its length, except at a node that is behind.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// An open session and its pace.
#[derive(Debug)]
struct Slot {
    session: Session,
    pace: Pace,
    last_sent: Duration,
}

/// The sessions of one node, and the policy that starts and ends them.
#[derive(Debug)]
pub struct RepairScheduler {
    config: SessionConfig,
    slots: BTreeMap<SessionId, Slot>,
    /// Sessions that have more work to do, in the order in which they get their turn.
    runnable: VecDeque<SessionId>,
    /// When the peers of sessions that are held back get their next keepalive.
    held_keepalive_at: Duration,
    /// Peers with which a session was requested that has not ended yet.
    requested: BTreeSet<NodeId>,
    schedule: Schedule,
    governor: Governor,
    peers: Peers,
    history: History,
}

// The open sessions.
impl RepairScheduler {
    /// Creates a scheduler without sessions. The first one is due within an interval.
    pub fn new(config: SessionConfig, governor: GovernorConfig, now: Duration, rng: &mut impl Rng) -> Self {
        Self {
            config,
            slots: BTreeMap::new(),
            runnable: VecDeque::new(),
            held_keepalive_at: Duration::ZERO,
            requested: BTreeSet::new(),
            schedule: Schedule::new(config, now, rng),
            governor: Governor::new(governor, now),
            peers: Peers::new(now),
            history: History::default(),
        }
    }

    /// All open sessions.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.slots.values().map(|slot| &slot.session)
    }

    /// The open session with this id.
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.slots.get(&id).map(|slot| &slot.session)
    }

    /// The open session with this id.
    pub fn session_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.slots.get_mut(&id).map(|slot| &mut slot.session)
    }

    /// The open session with this peer. There is at most one.
    pub fn session_with(&self, peer: NodeId) -> Option<&Session> {
        self.sessions().find(|session| session.peer() == peer)
    }

    /// Whether any session searches for differences or exchanges data.
    pub fn is_repairing(&self) -> bool {
        self.repairs().next().is_some()
    }

    /// Whether the session with this peer searches for differences or exchanges data.
    pub fn is_repairing_with(&self, peer: NodeId) -> bool {
        self.session_with(peer).is_some_and(|session| !session.is_check())
    }

    /// Whether this session sends more data than its link takes.
    pub fn is_slow_upload(&self, id: SessionId) -> bool {
        self.slots.get(&id).is_some_and(|slot| slot.pace.is_upload() && !slot.pace.is_fast())
    }

    fn repairs(&self) -> impl Iterator<Item = &Slot> + Clone {
        self.slots.values().filter(|slot| !slot.session.is_check())
    }

    /// Adds a session that was just opened or answered.
    pub fn insert(&mut self, session: Session, now: Duration) {
        self.slots.insert(session.id(), Slot { session, pace: Pace::new(now), last_sent: now });
    }

    /// Removes a session that has ended. The caller releases its view and calls [`RepairScheduler::record`].
    pub fn remove(&mut self, id: SessionId, now: Duration) -> Option<Session> {
        let Slot { session, .. } = self.slots.remove(&id)?;
        self.runnable.retain(|other| *other != id);
        if !session.is_check() && !self.is_repairing() {
            self.governor.ended(now);
            self.peers.end_preemptions();
        }
        Some(session)
    }

    /// Counters and reports of ended sessions.
    pub fn history(&self) -> &History {
        &self.history
    }
}

// Which session begins next.
impl RepairScheduler {
    /// Schedules a session with this peer, unless this node begins no sessions by itself.
    pub fn schedule(&mut self, peer: NodeId, at: Duration) {
        self.schedule.soon(peer, at);
    }

    /// Requests a session with this peer, even if this node begins none by itself. The request stands until a session has run.
    pub fn request(&mut self, peer: NodeId, at: Duration) {
        self.requested.insert(peer);
        self.schedule.wanted(peer, at);
    }

    /// The peers with a request that stands.
    pub fn requested(&self) -> &BTreeSet<NodeId> {
        &self.requested
    }

    /// Withdraws the request for a session with this peer.
    pub fn cancel_request(&mut self, peer: NodeId) {
        self.requested.remove(&peer);
        self.schedule.not_wanted(peer);
    }

    /// Schedules another attempt with this peer, for the same reason as the last one.
    pub fn retry(&mut self, peer: NodeId, at: Duration) {
        self.schedule.soon(peer, at);
        if self.requested.contains(&peer) {
            self.schedule.wanted(peer, at);
        }
    }

    /// Schedules another attempt after one of the two sides was busy.
    pub fn retry_busy(&mut self, peer: NodeId, behind: bool, now: Duration, rng: &mut impl Rng) {
        let pause = match self.peers.count_busy(peer) {
            0 => CROSSED_PAUSE,
            _ if behind => BUSY_PAUSE,
            times => BUSY_PAUSE * (1 << (times - 1).min(4)),
        };
        let at = now + pause.mul_f64(rng.random_range(0.75..1.5));
        if self.requested.contains(&peer) {
            self.schedule.wanted(peer, at);
        } else {
            self.schedule.soon(peer, at);
        }
    }

    /// Counts an attempt that ended before the roots were compared. Returns the pause before a retry if it was the first in a row.
    pub fn first_retry_pause(&mut self, peer: NodeId, rng: &mut impl Rng) -> Option<Duration> {
        (self.peers.count_busy(peer) == 0).then(|| CROSSED_PAUSE.mul_f64(rng.random_range(0.75..1.5)))
    }

    /// Avoids the peer for a while after a failed session. The pause doubles each time if the peer is `at_fault`.
    pub fn back_off(&mut self, peer: NodeId, now: Duration, at_fault: bool) {
        self.peers.back_off(peer, now, at_fault);
    }

    /// Avoids the peer of a session whose values did not fit on the disk, because the next one would transfer them again.
    pub fn pause_for_space(&mut self, session: &Session, now: Duration) {
        let pause = now.saturating_sub(session.started().mono) * NO_SPACE_PAUSE_FACTOR;
        self.peers.avoid(session.peer(), now + pause.max(NO_SPACE_PAUSE_MIN));
    }

    /// Forgets the failures of a peer that has restarted.
    pub fn reset_backoff(&mut self, peer: NodeId) {
        self.peers.reset_backoff(peer);
    }

    /// Forgets a peer that is no member any more.
    pub fn forget(&mut self, peer: NodeId) {
        self.requested.remove(&peer);
        self.schedule.forget(peer);
        self.peers.forget(peer);
    }

    /// Returns to the configured interval, because the data, the members or the outcome of a session changed.
    pub fn reset_interval(&mut self, now: Duration, rng: &mut impl Rng) {
        self.schedule.changed(now, rng);
    }

    /// Notes that the peer has the same root as this node has now.
    pub fn note_identical(&mut self, peer: NodeId) {
        self.schedule.identical(peer);
    }

    /// Whether the peer was found identical since the last [`RepairScheduler::reset_interval`].
    pub fn is_identical(&self, peer: NodeId) -> bool {
        self.schedule.is_identical(peer)
    }

    /// A node that is behind begins sessions even if its configuration switches them off.
    pub fn set_behind(&mut self, behind: bool) {
        self.schedule.set_needed(behind);
    }

    /// When [`RepairScheduler::pick`] may return a peer.
    pub fn next_pick(&self) -> Option<Duration> {
        self.schedule.next_wake()
    }

    /// Returns the live peer with which a session is due. `may_overlap` says whether a repair with a peer may run beside others.
    pub fn pick(
        &mut self,
        now: Duration,
        live: &[NodeId],
        may_overlap: impl Fn(NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Option<NodeId> {
        let is_repairing = self.is_repairing();
        let is_free = |peer: &NodeId| {
            self.session_with(*peer).is_none()
                && !self.avoids(*peer, now)
                && (!is_repairing || may_overlap(*peer))
        };
        let free: BTreeSet<NodeId> = live.iter().copied().filter(is_free).collect();
        let live: BTreeSet<NodeId> = live.iter().copied().collect();
        let occupied = !self.has_permit(true) || self.awaits_answer(now);
        let open = if occupied { usize::MAX } else { self.slots.len() };
        self.schedule.pick(now, (&live, &free), open, rng)
    }

    /// Whether one more session may begin to repair. Without `may_overlap` it must be the only one.
    pub fn has_permit(&self, may_overlap: bool) -> bool {
        // Two nodes that are both behind conclude from having met, so nothing else may change their stores meanwhile.
        let runs_alone = |slot: &Slot| {
            matches!(slot.session.terms(), Terms::AllBehind | Terms::NoAuthority) || slot.pace.is_exclusive()
        };
        match self.repairs().count() {
            0 => true,
            running => may_overlap && running < self.config.repairs_max && !self.repairs().any(runs_alone),
        }
    }

    /// Whether one more session may be open.
    pub fn has_slot(&self) -> bool {
        self.slots.len() < self.config.open_max
    }

    /// Whether this node declines to repair with the peer, after a failure or a preemption.
    pub fn avoids(&self, peer: NodeId, now: Duration) -> bool {
        self.peers.is_backed_off(peer, now) && !self.requested.contains(&peer)
    }

    /// Whether an opening of this node is recent and unanswered.
    pub fn awaits_answer(&self, now: Duration) -> bool {
        self.sessions().any(|session| session.is_opening() && now < session.started().mono + OPENING_HOLDS)
    }
}

// Sharing the governor's rate between sessions.
impl RepairScheduler {
    /// How much repair may be done now.
    pub fn allowance(&self, now: Duration) -> Allowance {
        let governor = &self.governor;
        Allowance { now: governor.ready_at(now) <= now, slice: governor.slice(), window: governor.window() }
    }

    /// Passes the latency of clients' requests to the governor.
    pub fn observe_foreground(&mut self, now: Duration, window: Foreground) {
        self.governor.foreground(now, window);
    }

    /// The governor's state.
    pub fn governor_status(&self, now: Duration) -> GovernorStatus {
        self.governor.status(now)
    }

    /// Accounts for a frame of an open session.
    pub fn account(&mut self, id: SessionId, way: Way, frame: &SessionFrame, now: Duration) {
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let bytes = wire::session_frame_bytes(&id, frame) as u64 + LENGTH_BYTES;
        slot.session.account(way, frame, bytes, now);
        slot.pace.add_frame(way, bytes, frame.data_bytes());
        let is_repair = !slot.session.is_check();
        match way {
            Way::Received if is_repair => self.governor.came(now, bytes, frame.data_bytes()),
            Way::Received => {}
            Way::Sent => {
                slot.last_sent = now;
                if is_repair {
                    self.governor.spend(now, bytes);
                }
                if let SessionFrame::Taken { data, .. } = frame {
                    self.governor.gave(now, *data);
                }
            }
        }
    }

    /// Queues a session that has more work to do.
    pub fn make_runnable(&mut self, id: SessionId) {
        if !self.runnable.contains(&id) {
            self.runnable.push_back(id);
        }
    }

    /// How many sessions wait for their turn.
    pub fn runnable(&self) -> usize {
        self.runnable.len()
    }

    /// Takes the session whose turn it is, if the governor allows work.
    pub fn next_runnable(&mut self, now: Duration) -> Option<SessionId> {
        self.allowance(now).now.then(|| self.runnable.pop_front()).flatten()
    }

    /// The sessions that the governor holds back and whose peers are due for a keepalive.
    pub fn held_keepalives(&mut self, now: Duration) -> Vec<SessionId> {
        if self.runnable.is_empty() || now < self.held_keepalive_at || self.allowance(now).now {
            return Vec::new();
        }
        self.held_keepalive_at = now + HELD_KEEPALIVE;
        let is_open = |id: &SessionId| self.session(*id).is_some_and(|session| !session.is_opening());
        self.runnable.iter().copied().filter(is_open).collect()
    }
}

// Timeouts and preemption.
impl RepairScheduler {
    /// Notes that part of a frame has arrived from the peer. Whichever frame it is, the session's next one cannot arrive sooner.
    pub fn note_receiving(&mut self, peer: NodeId, bytes: u64, now: Duration) {
        if let Some(slot) = self.slots.values_mut().find(|slot| slot.session.peer() == peer) {
            slot.session.note_progress(now);
            slot.pace.add_partial(bytes);
        }
    }

    /// Returns the session with this peer if the peer is due for a keepalive. A sender cannot see its bytes arrive over a slow link,
    /// so the receiver tells it.
    pub fn receiving_keepalive(&self, peer: NodeId, now: Duration) -> Option<SessionId> {
        let slot = self.slots.values().find(|slot| slot.session.peer() == peer)?;
        let peer_waits = slot.session.is_opening() || !slot.session.is_check();
        (peer_waits && now >= slot.last_sent + RECEIVING_KEEPALIVE).then(|| slot.session.id())
    }

    /// Updates the pace of each session. The caller does this before and after each batch of work.
    pub fn sample(&mut self, now: Duration) {
        for (id, slot) in &mut self.slots {
            slot.pace.sample(now, slot.session.has_pending_merges() || self.runnable.contains(id));
        }
    }

    /// The sessions that have timed out, each with the reason.
    pub fn overdue(&self, now: Duration) -> Vec<(SessionId, Failure)> {
        let reason = |slot| if now >= self.end_at(slot) { Failure::Overlong } else { Failure::TimedOut };
        let overdue = self.slots.iter().filter(|(_, slot)| now >= self.deadline(slot));
        overdue.map(|(id, slot)| (*id, reason(slot))).collect()
    }

    /// A session lasts for as long as its throughput stays above the minimum.
    fn end_at(&self, slot: &Slot) -> Duration {
        slot.session.started().mono + self.config.total_max + time_at_minimum_rate(slot.pace.bytes())
    }

    /// When a session times out if nothing arrives.
    fn deadline(&self, slot: &Slot) -> Duration {
        let session = &slot.session;
        let is_answered_check = session.is_check() && !session.is_opening();
        let idle_max = if is_answered_check { self.config.idle_max } else { self.config.repairing_idle_max };
        let in_transit = time_at_minimum_rate(slot.pace.bytes_sent().min(UNACKNOWLEDGED_BYTES_MAX));
        let deadline = self.end_at(slot).min(session.progressed() + self.config.progress_max + in_transit);
        // While this side holds the session back, the peer has no reason to send.
        if self.runnable.contains(&session.id()) {
            deadline
        } else {
            deadline.min(session.heard() + idle_max)
        }
    }

    /// When a session times out or can resume.
    pub fn next_wake(&self) -> Option<Duration> {
        let resume = || self.governor.ready_at(Duration::ZERO).min(self.held_keepalive_at);
        let timeouts = self.slots.values().map(|slot| self.deadline(slot));
        timeouts.chain((!self.runnable.is_empty()).then(resume)).min()
    }

    /// Returns a session that has used up its time slice and must end. Its peer is avoided for a while.
    pub fn preempt(&mut self, now: Duration) -> Option<SessionId> {
        let age = |slot: &Slot| (slot.session.started().mono, slot.session.id());
        let is_full = self.repairs().count() >= self.config.repairs_max;
        let must_yield = |slot: &&Slot| {
            let mut older = self.repairs().filter(|other| age(other) < age(slot));
            let holds_last_permit = is_full && older.clone().count() + 1 == self.config.repairs_max;
            let is_as_good = |other: &Slot| other.pace.is_fast() || !slot.pace.is_fast();
            let duplicates =
                slot.pace.is_download() && older.any(|other| other.pace.is_download() && is_as_good(other));
            now >= slot.session.started().mono + TIME_SLICE
                && !self.requested.contains(&slot.session.peer())
                && (duplicates || (holds_last_permit && !slot.pace.is_fast()))
        };
        let (id, peer) =
            self.repairs().find(must_yield).map(|slot| (slot.session.id(), slot.session.peer()))?;
        self.peers.preempt(peer, now);
        Some(id)
    }
}

fn time_at_minimum_rate(bytes: u64) -> Duration {
    Duration::from_secs(bytes / RATE_MIN)
}

// Outcomes, and whether repair makes progress.
impl RepairScheduler {
    /// Records the outcome of a session that was removed.
    pub fn record(&mut self, session: &Session, ending: &Ending, now: Duration) {
        let peer = session.peer();
        let (outcome, failure) = match ending {
            Ending::Identical => (RepairOutcome::Identical, None),
            Ending::More => (RepairOutcome::More, None),
            Ending::Withheld if session.tally().declined > 0 => {
                let why = "this node's disk has no space for the values";
                self.peers.note_contact(now);
                self.record_failure(session, "disk_full".to_owned(), why.to_owned(), now);
                (RepairOutcome::Failed, Some(why.to_owned()))
            }
            Ending::Withheld => {
                let why = "both sides are behind: of some keys neither can say whether they were deleted";
                (RepairOutcome::More, Some(why.to_owned()))
            }
            Ending::Busy | Ending::Aborted(AbortReason::Busy) => (RepairOutcome::Busy, None),
            Ending::Aborted(reason) => {
                self.record_failure(session, format!("peer_{}", reason.kind()), reason.to_string(), now);
                (RepairOutcome::Aborted, Some(reason.to_string()))
            }
            Ending::Failed(failure) => {
                self.record_failure(session, failure.kind().to_owned(), failure.to_string(), now);
                // A caller who waits for this peer can follow the session that has replaced this one.
                let is_replaced = matches!(failure, Failure::Replaced);
                (
                    if is_replaced { RepairOutcome::More } else { RepairOutcome::Failed },
                    Some(failure.to_string()),
                )
            }
            Ending::MembershipFirst(_) | Ending::MarksFirst => return,
        };
        match ending {
            Ending::Identical => self.peers.completed(peer, now),
            Ending::More | Ending::Withheld if outcome == RepairOutcome::More => {
                self.peers.exchanged(peer, now)
            }
            Ending::Busy | Ending::Aborted(AbortReason::Busy) => self.peers.answered_busy(peer, now),
            _ => {}
        }
        let is_check = outcome == RepairOutcome::Identical && session.is_check();
        let report = session.report(now);
        self.history.count(&report, outcome, is_check);
        if outcome == RepairOutcome::Busy {
            return;
        }
        if matches!(ending, Ending::Failed(Failure::PeerGone)) && session.is_opening() {
            // The session ended before it began, so a request for it still stands.
            if session.is_initiated() && self.requested.contains(&peer) {
                self.schedule.wanted(peer, now + BUSY_PAUSE);
            }
            return;
        }
        let was_requested = session.is_initiated() && self.requested.remove(&peer);
        if was_requested || !is_check {
            let (phase, outcome) = (RepairPhase::Ended, Some(outcome));
            self.history.keep(RepairSession { phase, outcome, failure, remaining_ms: None, ..report });
        }
    }

    fn record_failure(&mut self, session: &Session, kind: String, message: String, now: Duration) {
        self.history.count_failure(kind.clone());
        self.peers.failed(LastError { peer: session.peer(), kind, message, at: now }, !session.is_opening());
    }

    /// Starts measuring progress from now, because this node has just got its first peer.
    pub fn restart_progress(&mut self, now: Duration) {
        self.peers.restart(now);
    }

    /// When this node last exchanged something with any peer. A running session counts while it moves, unless the two before it
    /// failed: sessions that fail one after another are no progress.
    pub fn last_exchange(&self) -> Duration {
        let counts = |slot: &&Slot| !slot.session.is_opening() && !self.peers.is_failing(slot.session.peer());
        // The sender of a large frame learns only from keepalives that it is arriving.
        let moved = |slot: &Slot| {
            if slot.pace.is_upload() { slot.session.heard() } else { slot.session.progressed() }
        };
        self.slots.values().filter(counts).map(moved).fold(self.peers.last_exchange(), Duration::max)
    }

    /// The time since which this node has completed a session with each of `count` different peers.
    pub fn completed_with(&self, count: usize) -> Duration {
        self.peers.completed_with(count)
    }

    /// The latest error among the peers whose last session failed.
    pub fn last_error(&self) -> Option<&LastError> {
        self.peers.last_error()
    }
}
