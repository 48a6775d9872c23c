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
mod peers;
mod schedule;
mod throughput;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::{RepairOutcome, RepairPhase, RepairSession};
use model::NodeId;
use rand::{Rng, RngExt};

pub use config::SessionConfig;
pub use history::{REPORTS_MAX, SessionHistory};
pub use peers::LastSessionError;
use peers::PeerRepairStates;
use schedule::Schedule;
use throughput::Throughput;

use crate::governor::{ForegroundLoad, Governor, GovernorConfig, GovernorStatus};
use crate::session::{
    AbortReason, Direction, RepairBudget, Session, SessionError, SessionFrame, SessionId, SessionOutcome,
};
use crate::stability::MergeMode;
use crate::wire;

/// The transport puts the length in so many bytes before each frame.
const LENGTH_PREFIX_BYTES: u64 = 4;
/// An unanswered opening keeps this node from opening other sessions for at most this long, because the peer may have stalled.
const OPEN_BLOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between keepalives while the governor holds a session back.
const THROTTLED_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between keepalives while the peer's bytes arrive. It is shorter than the failure detector's suspicion.
const RECEIVING_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// The lowest throughput that counts as progress, in bytes a second: a quarter of 64 kbit/s.
const RATE_MIN: u64 = 2_000;
/// A sender may have to wait until so many of its bytes have arrived before the receiver returns credit.
const UNACKNOWLEDGED_BYTES_MAX: u64 = 1 << 20;
/// How long a session runs before it can be preempted.
const TIME_SLICE: Duration = Duration::from_secs(10);

/// After a session whose values did not fit on the disk, its peer is avoided for this multiple of its length, and at least this long.
const DISK_FULL_BACKOFF_FACTOR: u32 = 4;
const DISK_FULL_BACKOFF_MIN: Duration = Duration::from_secs(10);

/// The pause before the first retry with a busy peer. Most often two openings have crossed.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The pause before the second retry. It doubles up to 16 times its length, except at a node that is behind.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An open session and its pace.
#[derive(Debug)]
struct SessionSlot {
    session: Session,
    throughput: Throughput,
    last_sent: Duration,
}

/// The sessions of one node, and the policy that starts and ends them.
#[derive(Debug)]
pub struct RepairScheduler {
    config: SessionConfig,
    slots: BTreeMap<SessionId, SessionSlot>,
    /// Sessions that have more work to do, in the order in which they get their turn.
    runnable: VecDeque<SessionId>,
    /// When the peers of sessions that are held back get their next keepalive.
    throttled_keepalive_at: Duration,
    /// Peers with which a session was requested that has not ended yet.
    requested: BTreeSet<NodeId>,
    schedule: Schedule,
    governor: Governor,
    peers: PeerRepairStates,
    history: SessionHistory,
}

// The open sessions.
impl RepairScheduler {
    /// Creates a scheduler without sessions. The first one is due within an interval.
    pub fn new(config: SessionConfig, governor: GovernorConfig, now: Duration, rng: &mut impl Rng) -> Self {
        Self {
            config,
            slots: BTreeMap::new(),
            runnable: VecDeque::new(),
            throttled_keepalive_at: Duration::ZERO,
            requested: BTreeSet::new(),
            schedule: Schedule::new(config, now, rng),
            governor: Governor::new(governor, now),
            peers: PeerRepairStates::new(now),
            history: SessionHistory::default(),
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
        self.session_with(peer).is_some_and(|session| !session.is_check_only())
    }

    /// Whether this session sends more data than its link takes.
    pub fn is_slow_upload(&self, id: SessionId) -> bool {
        self.slots.get(&id).is_some_and(|slot| slot.throughput.is_upload() && !slot.throughput.is_fast())
    }

    fn repairs(&self) -> impl Iterator<Item = &SessionSlot> + Clone {
        self.slots.values().filter(|slot| !slot.session.is_check_only())
    }

    /// Adds a session that was just opened or answered.
    pub fn insert(&mut self, session: Session, now: Duration) {
        self.slots
            .insert(session.id(), SessionSlot { session, throughput: Throughput::new(now), last_sent: now });
    }

    /// Removes a session that has ended. The caller releases its view and calls [`RepairScheduler::record_outcome`].
    pub fn remove(&mut self, id: SessionId, now: Duration) -> Option<Session> {
        let SessionSlot { session, .. } = self.slots.remove(&id)?;
        self.runnable.retain(|other| *other != id);
        if !session.is_check_only() && !self.is_repairing() {
            self.governor.refund_unused_credit(now);
            self.peers.clear_preemptions();
        }
        Some(session)
    }

    /// Counters and reports of ended sessions.
    pub fn history(&self) -> &SessionHistory {
        &self.history
    }
}

// Which session begins next.
impl RepairScheduler {
    /// Schedules a session with this peer, unless this node begins no sessions by itself.
    pub fn schedule(&mut self, peer: NodeId, at: Duration) {
        self.schedule.schedule_urgent(peer, at);
    }

    /// Requests a session with this peer, even if this node begins none by itself. The request stands until a session has run.
    pub fn request(&mut self, peer: NodeId, at: Duration) {
        self.requested.insert(peer);
        self.schedule.request(peer, at);
    }

    /// The peers with a request that stands.
    pub fn requested(&self) -> &BTreeSet<NodeId> {
        &self.requested
    }

    /// Withdraws the request for a session with this peer.
    pub fn cancel_request(&mut self, peer: NodeId) {
        self.requested.remove(&peer);
        self.schedule.cancel_request(peer);
    }

    /// Schedules another attempt with this peer, for the same reason as the last one.
    pub fn retry(&mut self, peer: NodeId, at: Duration) {
        self.schedule.schedule_urgent(peer, at);
        if self.requested.contains(&peer) {
            self.schedule.request(peer, at);
        }
    }

    /// Schedules another attempt after one of the two sides was busy.
    pub fn retry_busy(&mut self, peer: NodeId, behind: bool, now: Duration, rng: &mut impl Rng) {
        let delay = match self.peers.record_busy_attempt(peer) {
            0 => FIRST_RETRY_DELAY,
            _ if behind => BUSY_RETRY_DELAY,
            attempts => BUSY_RETRY_DELAY * (1 << (attempts - 1).min(4)),
        };
        let at = now + delay.mul_f64(rng.random_range(0.75..1.5));
        if self.requested.contains(&peer) {
            self.schedule.request(peer, at);
        } else {
            self.schedule.schedule_urgent(peer, at);
        }
    }

    /// Counts an attempt that ended before the roots were compared. Returns the pause before a retry if it was the first in a row.
    pub fn first_retry_delay(&mut self, peer: NodeId, rng: &mut impl Rng) -> Option<Duration> {
        (self.peers.record_busy_attempt(peer) == 0)
            .then(|| FIRST_RETRY_DELAY.mul_f64(rng.random_range(0.75..1.5)))
    }

    /// Avoids the peer for a while after a failed session. The pause doubles each time if the peer is `at_fault`.
    pub fn back_off(&mut self, peer: NodeId, now: Duration, at_fault: bool) {
        self.peers.back_off(peer, now, at_fault);
    }

    /// Avoids the peer of a session whose values did not fit on the disk, because the next one would transfer them again.
    pub fn back_off_for_full_disk(&mut self, session: &Session, now: Duration) {
        let delay = now.saturating_sub(session.started_at().mono) * DISK_FULL_BACKOFF_FACTOR;
        self.peers.back_off_until(session.peer(), now + delay.max(DISK_FULL_BACKOFF_MIN));
    }

    /// Forgets the failures of a peer that has restarted.
    pub fn reset_backoff(&mut self, peer: NodeId) {
        self.peers.reset_backoff(peer);
    }

    /// Forgets a peer that is no member any more.
    pub fn remove_peer(&mut self, peer: NodeId) {
        self.requested.remove(&peer);
        self.schedule.remove_peer(peer);
        self.peers.remove(peer);
    }

    /// Returns to the configured interval, because the data, the members or the outcome of a session changed.
    pub fn reset_interval(&mut self, now: Duration, rng: &mut impl Rng) {
        self.schedule.reset_interval(now, rng);
    }

    /// Notes that the peer has the same root as this node has now.
    pub fn record_identical(&mut self, peer: NodeId) {
        self.schedule.record_identical(peer);
    }

    /// Whether the peer was found identical since the last [`RepairScheduler::reset_interval`].
    pub fn is_identical(&self, peer: NodeId) -> bool {
        self.schedule.is_identical(peer)
    }

    /// A node that is behind begins sessions even if its configuration switches them off.
    pub fn set_behind(&mut self, behind: bool) {
        self.schedule.set_forced(behind);
    }

    /// When [`RepairScheduler::pick`] may return a peer.
    pub fn next_pick_deadline(&self) -> Option<Duration> {
        self.schedule.next_deadline()
    }

    /// Returns the live peer with which a session is due. `may_overlap` says whether a repair with a peer may run beside others.
    pub fn pick(
        &mut self,
        now: Duration,
        live: &[NodeId],
        can_overlap: impl Fn(NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Option<NodeId> {
        let is_repairing = self.is_repairing();
        let is_free = |peer: &NodeId| {
            self.session_with(*peer).is_none()
                && !self.is_backed_off(*peer, now)
                && (!is_repairing || can_overlap(*peer))
        };
        let free: BTreeSet<NodeId> = live.iter().copied().filter(is_free).collect();
        let live: BTreeSet<NodeId> = live.iter().copied().collect();
        let is_saturated = !self.has_permit(true) || self.has_unanswered_open(now);
        let open_count = if is_saturated { usize::MAX } else { self.slots.len() };
        self.schedule.pick(now, (&live, &free), open_count, rng)
    }

    /// Whether one more session may begin to repair. Without `may_overlap` it must be the only one.
    pub fn has_permit(&self, can_overlap: bool) -> bool {
        // Two nodes that are both behind conclude from having met, so nothing else may change their stores meanwhile.
        let runs_alone = |slot: &SessionSlot| {
            matches!(slot.session.merge_mode(), MergeMode::AllBehind | MergeMode::NoAuthority)
                || slot.throughput.is_exclusive()
        };
        match self.repairs().count() {
            0 => true,
            running => can_overlap && running < self.config.repairs_max && !self.repairs().any(runs_alone),
        }
    }

    /// Whether one more session may be open.
    pub fn has_free_slot(&self) -> bool {
        self.slots.len() < self.config.open_max
    }

    /// Whether this node declines to repair with the peer, after a failure or a preemption.
    pub fn is_backed_off(&self, peer: NodeId, now: Duration) -> bool {
        self.peers.is_backed_off(peer, now) && !self.requested.contains(&peer)
    }

    /// Whether an opening of this node is recent and unanswered.
    pub fn has_unanswered_open(&self, now: Duration) -> bool {
        self.sessions()
            .any(|session| session.is_opening() && now < session.started_at().mono + OPEN_BLOCK_TIMEOUT)
    }
}

// Sharing the governor's rate between sessions.
impl RepairScheduler {
    /// How much repair may be done now.
    pub fn budget(&self, now: Duration) -> RepairBudget {
        let governor = &self.governor;
        RepairBudget {
            is_ready: governor.ready_at(now) <= now,
            slice_bytes: governor.slice_bytes(),
            window_bytes: governor.window_bytes(),
        }
    }

    /// Passes the latency of clients' requests to the governor.
    pub fn record_foreground_load(&mut self, now: Duration, load: ForegroundLoad) {
        self.governor.record_foreground(now, load);
    }

    /// The governor's state.
    pub fn governor_status(&self, now: Duration) -> GovernorStatus {
        self.governor.status(now)
    }

    /// Accounts for a frame of an open session.
    pub fn record_frame(&mut self, id: SessionId, direction: Direction, frame: &SessionFrame, now: Duration) {
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let bytes = wire::session_frame_len(&id, frame) as u64 + LENGTH_PREFIX_BYTES;
        slot.session.record_frame(direction, frame, bytes, now);
        slot.throughput.add_frame(direction, bytes, frame.data_bytes());
        let is_repair = !slot.session.is_check_only();
        match direction {
            Direction::Received if is_repair => self.governor.record_received(now, bytes, frame.data_bytes()),
            Direction::Received => {}
            Direction::Sent => {
                slot.last_sent = now;
                if is_repair {
                    self.governor.record_sent(now, bytes);
                }
                if let SessionFrame::Credit { data_bytes: data, .. } = frame {
                    self.governor.record_credit_granted(now, *data);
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
    pub fn runnable_count(&self) -> usize {
        self.runnable.len()
    }

    /// Takes the session whose turn it is, if the governor allows work.
    pub fn next_runnable(&mut self, now: Duration) -> Option<SessionId> {
        self.budget(now).is_ready.then(|| self.runnable.pop_front()).flatten()
    }

    /// The sessions that the governor holds back and whose peers are due for a keepalive.
    pub fn poll_throttled_keepalives(&mut self, now: Duration) -> Vec<SessionId> {
        if self.runnable.is_empty() || now < self.throttled_keepalive_at || self.budget(now).is_ready {
            return Vec::new();
        }
        self.throttled_keepalive_at = now + THROTTLED_KEEPALIVE_INTERVAL;
        let is_open = |id: &SessionId| self.session(*id).is_some_and(|session| !session.is_opening());
        self.runnable.iter().copied().filter(is_open).collect()
    }
}

// Timeouts and preemption.
impl RepairScheduler {
    /// Notes that part of a frame has arrived from the peer. Whichever frame it is, the session's next one cannot arrive sooner.
    pub fn record_partial_frame(&mut self, peer: NodeId, bytes: u64, now: Duration) {
        if let Some(slot) = self.slots.values_mut().find(|slot| slot.session.peer() == peer) {
            slot.session.record_progress(now);
            slot.throughput.add_partial(bytes);
        }
    }

    /// Returns the session with this peer if the peer is due for a keepalive. A sender cannot see its bytes arrive over a slow link,
    /// so the receiver tells it.
    pub fn receiving_keepalive(&self, peer: NodeId, now: Duration) -> Option<SessionId> {
        let slot = self.slots.values().find(|slot| slot.session.peer() == peer)?;
        let is_peer_waiting = slot.session.is_opening() || !slot.session.is_check_only();
        (is_peer_waiting && now >= slot.last_sent + RECEIVING_KEEPALIVE_INTERVAL).then(|| slot.session.id())
    }

    /// Updates the pace of each session. The caller does this before and after each batch of work.
    pub fn sample_throughput(&mut self, now: Duration) {
        for (id, slot) in &mut self.slots {
            slot.throughput.sample(now, slot.session.has_pending_merges() || self.runnable.contains(id));
        }
    }

    /// The sessions that have timed out, each with the reason.
    pub fn timed_out_sessions(&self, now: Duration) -> Vec<(SessionId, SessionError)> {
        let reason = |slot| {
            if now >= self.total_deadline(slot) { SessionError::TooSlow } else { SessionError::TimedOut }
        };
        let overdue = self.slots.iter().filter(|(_, slot)| now >= self.deadline(slot));
        overdue.map(|(id, slot)| (*id, reason(slot))).collect()
    }

    /// A session lasts for as long as its throughput stays above the minimum.
    fn total_deadline(&self, slot: &SessionSlot) -> Duration {
        slot.session.started_at().mono
            + self.config.total_timeout
            + time_at_minimum_rate(slot.throughput.bytes())
    }

    /// When a session times out if nothing arrives.
    fn deadline(&self, slot: &SessionSlot) -> Duration {
        let session = &slot.session;
        let is_answered_check = session.is_check_only() && !session.is_opening();
        let idle_timeout =
            if is_answered_check { self.config.check_idle_timeout } else { self.config.repair_idle_timeout };
        let in_transit = time_at_minimum_rate(slot.throughput.bytes_sent().min(UNACKNOWLEDGED_BYTES_MAX));
        let deadline = self
            .total_deadline(slot)
            .min(session.last_progress() + self.config.progress_timeout + in_transit);
        // While this side holds the session back, the peer has no reason to send.
        if self.runnable.contains(&session.id()) {
            deadline
        } else {
            deadline.min(session.last_activity() + idle_timeout)
        }
    }

    /// When a session times out or can resume.
    pub fn next_deadline(&self) -> Option<Duration> {
        let resume = || self.governor.ready_at(Duration::ZERO).min(self.throttled_keepalive_at);
        let timeouts = self.slots.values().map(|slot| self.deadline(slot));
        timeouts.chain((!self.runnable.is_empty()).then(resume)).min()
    }

    /// Returns a session that has used up its time slice and must end. Its peer is avoided for a while.
    pub fn preempt(&mut self, now: Duration) -> Option<SessionId> {
        let start_order = |slot: &SessionSlot| (slot.session.started_at().mono, slot.session.id());
        let is_full = self.repairs().count() >= self.config.repairs_max;
        let must_yield = |slot: &&SessionSlot| {
            let mut older = self.repairs().filter(|other| start_order(other) < start_order(slot));
            let holds_last_permit = is_full && older.clone().count() + 1 == self.config.repairs_max;
            let is_as_good = |other: &SessionSlot| other.throughput.is_fast() || !slot.throughput.is_fast();
            let duplicates = slot.throughput.is_download()
                && older.any(|other| other.throughput.is_download() && is_as_good(other));
            now >= slot.session.started_at().mono + TIME_SLICE
                && !self.requested.contains(&slot.session.peer())
                && (duplicates || (holds_last_permit && !slot.throughput.is_fast()))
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
    pub fn record_outcome(&mut self, session: &Session, session_outcome: &SessionOutcome, now: Duration) {
        let peer = session.peer();
        let (outcome, failure) = match session_outcome {
            SessionOutcome::Identical => (RepairOutcome::Identical, None),
            SessionOutcome::Partial => (RepairOutcome::More, None),
            SessionOutcome::Withheld if session.counters().declined_keys > 0 => {
                let message = "this node's disk has no space for the values";
                self.peers.record_contact(now);
                self.record_failure(session, "disk_full".to_owned(), message.to_owned(), now);
                (RepairOutcome::Failed, Some(message.to_owned()))
            }
            SessionOutcome::Withheld => {
                let message = "both sides are behind: of some keys neither can say whether they were deleted";
                (RepairOutcome::More, Some(message.to_owned()))
            }
            SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy) => (RepairOutcome::Busy, None),
            SessionOutcome::Aborted(reason) => {
                self.record_failure(session, format!("peer_{}", reason.kind()), reason.to_string(), now);
                (RepairOutcome::Aborted, Some(reason.to_string()))
            }
            SessionOutcome::Failed(failure) => {
                self.record_failure(session, failure.kind().to_owned(), failure.to_string(), now);
                // A caller who waits for this peer can follow the session that has replaced this one.
                let is_replaced = matches!(failure, SessionError::Replaced);
                (
                    if is_replaced { RepairOutcome::More } else { RepairOutcome::Failed },
                    Some(failure.to_string()),
                )
            }
            SessionOutcome::MembershipMismatch(_) | SessionOutcome::GcBoundsMismatch => return,
        };
        match session_outcome {
            SessionOutcome::Identical => self.peers.record_completed(peer, now),
            SessionOutcome::Partial | SessionOutcome::Withheld if outcome == RepairOutcome::More => {
                self.peers.record_exchange(peer, now)
            }
            SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy) => {
                self.peers.record_busy_response(peer, now)
            }
            _ => {}
        }
        let is_check = outcome == RepairOutcome::Identical && session.is_check_only();
        let report = session.report(now);
        self.history.record_outcome(&report, outcome, is_check);
        if outcome == RepairOutcome::Busy {
            return;
        }
        if matches!(session_outcome, SessionOutcome::Failed(SessionError::PeerGone)) && session.is_opening() {
            // The session ended before it began, so a request for it still stands.
            if session.is_initiator() && self.requested.contains(&peer) {
                self.schedule.request(peer, now + BUSY_RETRY_DELAY);
            }
            return;
        }
        let was_requested = session.is_initiator() && self.requested.remove(&peer);
        if was_requested || !is_check {
            let (phase, outcome) = (RepairPhase::Ended, Some(outcome));
            self.history.push_report(RepairSession { phase, outcome, failure, remaining_ms: None, ..report });
        }
    }

    fn record_failure(&mut self, session: &Session, kind: String, message: String, now: Duration) {
        self.history.record_failure(kind.clone());
        self.peers.record_failure(
            LastSessionError { peer: session.peer(), kind, message, at: now },
            !session.is_opening(),
        );
    }

    /// Starts measuring progress from now, because this node has just got its first peer.
    pub fn restart_progress(&mut self, now: Duration) {
        self.peers.restart(now);
    }

    /// When this node last exchanged something with any peer. A running session counts while it moves, unless the two before it
    /// failed: sessions that fail one after another are no progress.
    pub fn last_exchange(&self) -> Duration {
        let is_progressing =
            |slot: &&SessionSlot| !slot.session.is_opening() && !self.peers.is_failing(slot.session.peer());
        // The sender of a large frame learns only from keepalives that it is arriving.
        let last_activity = |slot: &SessionSlot| {
            if slot.throughput.is_upload() {
                slot.session.last_activity()
            } else {
                slot.session.last_progress()
            }
        };
        self.slots
            .values()
            .filter(is_progressing)
            .map(last_activity)
            .fold(self.peers.last_exchange(), Duration::max)
    }

    /// The time since which this node has completed a session with each of `count` different peers.
    pub fn completed_with_peers_since(&self, count: usize) -> Duration {
        self.peers.completed_with_peers_since(count)
    }

    /// The latest error among the peers whose last session failed.
    pub fn last_error(&self) -> Option<&LastSessionError> {
        self.peers.last_error()
    }
}
