//! Decides which anti-entropy sessions a node runs, when it starts them, and when it aborts them.
//!
//! [`RepairScheduler`] owns the open sessions. It knows nothing about membership or garbage collection. The
//! `runner` module opens the sessions, passes them frames and executes their actions.
//!
//! A session is a *check* as long as it has found no difference, and a *repair* afterwards. A node repairs
//! with up to [`SessionConfig::concurrent_repairs_max`] peers concurrently, so that a slow peer does not
//! delay the others. The limit acts as a pool of *permits*, one per repair. A session uses bounded memory, so
//! the permits also bound the memory used for repair.
//!
//! A repair is *fast* if its throughput is high or if this node is the bottleneck, and *slow* otherwise. A
//! repair that mostly receives data is a *download*, and one that mostly sends data is an *upload*.
//! Concurrent downloads may fetch the same entries. Three rules limit that waste and keep the permits
//! available:
//!
//! * No other repair starts while a running repair is too new for its speed to be known, or while it
//!   downloads as fast as this node can store the data.
//! * Of two concurrent downloads, the newer one is only a trial, unless it is much faster.
//! * A slow repair that holds the last permit ends after a time slice, so that short repairs always get a
//!   turn.
//!
//! The *governor* is the rate limiter that keeps repair from slowing down client requests. A node is *behind*
//! if it may lack data that the other members assume it has.
//!
//! | module | contents |
//! |---|---|
//! | `schedule` | the choice of the next peer |
//! | `throughput` | the speed and direction of a session |
//! | `download` | the choice between concurrent downloads |
//! | `claims` | the same choice between the members of a zone |
//! | `windows` | how much a session may have in flight |
//! | `transfer` | the optional features that a repair uses |
//! | `peers` | the backoff, last completed session and last error of each peer |
//! | `history` | counters and reports of ended sessions |

mod claims;
mod download;
mod history;
mod peers;
mod schedule;
mod throughput;
mod transfer;
mod windows;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::{RepairOutcome, RepairPhase, RepairSession};
use model::NodeId;
use rand::{Rng, RngExt};

use claims::Claims;
pub use claims::DownloadClaim;
use download::{Download, Progress};
pub use history::{REPORTS_MAX, SessionHistory};
pub use peers::LastSessionError;
use peers::PeerRepairStates;
use schedule::Schedule;
use throughput::Throughput;
use transfer::TransferPolicy;
use windows::WindowSizer;

use crate::capabilities::Capabilities;
use crate::limits::QUEUE_FRAMES_MAX;
use crate::repair::config::SessionConfig;
use crate::repair::governor::{ForegroundLoad, Governor, GovernorConfig, GovernorStatus};
use crate::repair::session::{
    AbortReason, DATA_CREDIT_BATCH, Direction, RepairBudget, Session, SessionError, SessionFrame, SessionId,
    SessionOutcome, TransferOptions, Windows, session_frame_len,
};
use crate::stability::MergeMode;

/// The size of the length prefix that the transport adds to each frame.
const LENGTH_PREFIX_BYTES: u64 = 4;
/// After this node asks a peer to open a session, it starts no other session until the peer responds or this
/// time has passed. The wait is limited because the peer may have stalled.
const OPEN_RESPONSE_WAIT: Duration = Duration::from_secs(3);
/// The interval between keepalives while the governor throttles a session.
const THROTTLED_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between keepalives while the peer's data is arriving. It is shorter than the failure
/// detector's suspicion timeout.
const RECEIVING_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// The lowest throughput that counts as progress: a quarter of the capacity of a 64 kbit/s link.
const BYTES_PER_SEC_MIN: u64 = 2_000;
/// The maximum number of sent bytes that the timeouts assume to be in transit. A receiver sends flow-control
/// credit at least once per this many bytes.
const UNACKNOWLEDGED_BYTES_MAX: u64 = 1 << 20;
/// How long a session runs before it can be preempted.
const TIME_SLICE: Duration = Duration::from_secs(10);

/// The backoff after a session fails on a full disk, as a multiple of that session's duration.
const DISK_FULL_BACKOFF_FACTOR: u32 = 4;
const DISK_FULL_BACKOFF_MIN: Duration = Duration::from_secs(10);

/// The delay before the first retry with a busy peer. It is short because usually both nodes just tried to
/// open a session with each other at the same time.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The delay before the second retry. It doubles with each further retry, up to 16 times this value. A node
/// that is behind does not increase the delay.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An open session and its throughput.
#[derive(Debug)]
struct SessionSlot {
    session: Session,
    throughput: Throughput,
    window_sizer: WindowSizer,
    /// `None` unless the session is a download.
    download: Option<Download>,
    /// The bytes that are missing from a large entry whose first chunks have arrived.
    incomplete_entry_bytes: u64,
    last_sent_at: Duration,
    /// Whether an open request of the peer has crossed that of this session.
    was_crossed: bool,
}

impl SessionSlot {
    fn progress(&self, now: Duration) -> Progress {
        let (bytes, age) =
            (self.throughput.entry_bytes_received(), now.saturating_sub(self.session.started_at().mono));
        Progress { bytes, bytes_per_second: bytes as f64 / age.as_secs_f64().max(0.001) }
    }

    fn claim(&self, now: Duration) -> DownloadClaim {
        let age_ms = now.saturating_sub(self.session.started_at().mono).as_millis() as u64;
        DownloadClaim { bytes: self.throughput.entry_bytes_received(), age_ms }
    }

    /// Returns how many more bytes the session may receive, if it is a trial. A trial may complete its first
    /// large entry, which the other peer may lack.
    fn trial_bytes_left(&self) -> Option<u64> {
        let bytes = self.download?.trial_bytes()?.saturating_sub(self.throughput.entry_bytes_received());
        let is_first_entry = self.session.counters().entries_received == 0;
        Some(if is_first_entry { bytes.max(self.incomplete_entry_bytes) } else { bytes })
    }
}

/// The sessions of one node, and the policy that starts and ends them.
#[derive(Debug)]
pub struct RepairScheduler {
    config: SessionConfig,
    slots: BTreeMap<SessionId, SessionSlot>,
    /// The sessions that have more work to do, in round-robin order.
    runnable: VecDeque<SessionId>,
    /// The time at which throttled sessions send their next keepalive.
    throttled_keepalive_deadline: Duration,
    /// The peers with which a session was explicitly requested and has not finished yet.
    requested_peers: BTreeSet<NodeId>,
    /// The peers with which the next session is to be a pull, each with the time at which that request lapses.
    pulls: BTreeMap<NodeId, Duration>,
    schedule: Schedule,
    governor: Governor,
    peers: PeerRepairStates,
    history: SessionHistory,
    transfer_policy: TransferPolicy,
    /// The last unknown session for which this node sent an abort frame.
    last_rejected_session: Option<SessionId>,
    pub(super) claims: Claims,
}

// Access to the open sessions.
impl RepairScheduler {
    /// Creates a scheduler without sessions. The first session is due within one interval.
    pub fn new(config: SessionConfig, governor: GovernorConfig, now: Duration, rng: &mut impl Rng) -> Self {
        Self {
            config,
            slots: BTreeMap::new(),
            runnable: VecDeque::new(),
            throttled_keepalive_deadline: Duration::ZERO,
            requested_peers: BTreeSet::new(),
            pulls: BTreeMap::new(),
            schedule: Schedule::new(config, now, rng),
            governor: Governor::new(governor, now),
            peers: PeerRepairStates::new(now),
            history: SessionHistory::default(),
            transfer_policy: TransferPolicy::default(),
            last_rejected_session: None,
            claims: Claims::default(),
        }
    }

    pub fn config(&self) -> &SessionConfig {
        &self.config
    }

    /// Returns all open sessions.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.slots.values().map(|slot| &slot.session)
    }

    /// Returns the open session with this ID.
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.slots.get(&id).map(|slot| &slot.session)
    }

    /// Returns the open session with this ID, mutably.
    pub fn session_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.slots.get_mut(&id).map(|slot| &mut slot.session)
    }

    /// Returns the open session with `peer`. There is at most one.
    pub fn session_with(&self, peer: NodeId) -> Option<&Session> {
        self.sessions().find(|session| session.peer() == peer)
    }

    /// Returns whether any session is searching for differences or exchanging data.
    pub fn is_repairing(&self) -> bool {
        self.repairs().next().is_some()
    }

    /// Returns whether the session with `peer` is searching for differences or exchanging data.
    pub fn is_repairing_with(&self, peer: NodeId) -> bool {
        self.session_with(peer).is_some_and(|session| !session.has_only_compared_roots())
    }

    /// Returns whether the session is an upload that is limited by the link or the peer.
    pub fn is_slow_upload(&self, id: SessionId) -> bool {
        self.slots.get(&id).is_some_and(|slot| slot.throughput.is_upload() && !slot.throughput.is_fast())
    }

    /// Returns whether most of the data of the session with `peer` flows to that peer, and no frame from it is arriving.
    pub fn is_uploading_to(&self, peer: NodeId) -> bool {
        let slot = self.slots.values().find(|slot| slot.session.peer() == peer);
        slot.is_some_and(|slot| slot.throughput.is_upload() && !slot.throughput.has_partial_frame())
    }

    fn repairs(&self) -> impl Iterator<Item = &SessionSlot> + Clone {
        self.slots.values().filter(|slot| !slot.session.has_only_compared_roots())
    }

    /// Adds a session that this node has just initiated or accepted.
    pub fn insert(&mut self, session: Session, now: Duration) {
        self.slots.insert(
            session.id(),
            SessionSlot {
                session,
                throughput: Throughput::new(now),
                window_sizer: WindowSizer::new(now),
                download: None,
                incomplete_entry_bytes: 0,
                last_sent_at: now,
                was_crossed: false,
            },
        );
    }

    /// Removes a session that has ended. The caller must release the session's store snapshot and call
    /// [`RepairScheduler::record_outcome`].
    pub fn remove(&mut self, id: SessionId, now: Duration) -> Option<Session> {
        let SessionSlot { session, .. } = self.slots.remove(&id)?;
        self.runnable.retain(|other| *other != id);
        self.record_work(now);
        if !session.has_only_compared_roots() && !self.is_repairing() {
            self.governor.refund_unused_credit(now);
            self.peers.clear_preemptions();
        }
        Some(session)
    }

    /// Records that a frame of an unknown session was rejected. Returns false if the previous rejected frame
    /// belonged to the same session.
    pub fn record_rejection(&mut self, id: SessionId) -> bool {
        self.last_rejected_session.replace(id) != Some(id)
    }

    /// Returns the optional features for a repair with `peer`.
    pub fn transfer_options(&self, peer: NodeId) -> TransferOptions {
        let options = self.transfer_policy.options(peer);
        let hints_min = if options.sends_records { Some(self.config.hints_min) } else { None };
        TransferOptions { hints_min, ..options }
    }

    /// Returns the counters and reports of ended sessions.
    pub fn history(&self) -> &SessionHistory {
        &self.history
    }
}

// Choosing the next session.
impl RepairScheduler {
    /// Postpones all sessions that were not explicitly requested.
    pub fn pause_sessions(&mut self, until: Duration) {
        self.schedule.pause(until);
    }

    /// Schedules a session with `peer`, unless automatic sessions are disabled.
    pub fn schedule_session(&mut self, peer: NodeId, at: Duration) {
        self.schedule.schedule_urgent(peer, at);
    }

    /// Requests a session with `peer`, even if automatic sessions are disabled. The request remains pending
    /// until a session has run.
    pub fn request_session(&mut self, peer: NodeId, at: Duration) {
        self.requested_peers.insert(peer);
        self.schedule.request(peer, at);
    }

    /// Replaces the running repair with `peer` by [a pull](SessionFrame::OpenPull). The peer gets no repair until the pull
    /// starts, but for at most a time slice.
    pub fn request_pull(&mut self, peer: NodeId, now: Duration) {
        self.pulls.insert(peer, now + TIME_SLICE);
    }

    pub fn wants_pull(&self, peer: NodeId, now: Duration) -> bool {
        self.pulls.get(&peer).is_some_and(|deadline| now < *deadline)
    }

    /// Returns the peers with a pending request.
    pub fn requested_peers(&self) -> &BTreeSet<NodeId> {
        &self.requested_peers
    }

    /// Cancels the request for a session with `peer`.
    pub fn cancel_request(&mut self, peer: NodeId) {
        self.requested_peers.remove(&peer);
        self.schedule.cancel_request(peer);
    }

    /// Schedules another attempt with `peer`. A pending request for a session carries over to that attempt.
    pub fn retry(&mut self, peer: NodeId, at: Duration) {
        self.schedule.schedule_urgent(peer, at);
        if self.requested_peers.contains(&peer) {
            self.schedule.request(peer, at);
        }
    }

    /// Schedules another attempt after one of the two sides was busy.
    pub fn retry_after_busy(&mut self, peer: NodeId, behind: bool, now: Duration, rng: &mut impl Rng) {
        let delay = match self.peers.record_retry(peer) {
            0 => FIRST_RETRY_DELAY,
            _ if behind => BUSY_RETRY_DELAY,
            retries => BUSY_RETRY_DELAY * (1 << (retries - 1).min(4)),
        };
        let at = now + delay.mul_f64(rng.random_range(0.75..1.5));
        if self.requested_peers.contains(&peer) {
            self.schedule.request(peer, at);
        } else {
            self.schedule.schedule_urgent(peer, at);
        }
    }

    /// Counts a retry with `peer`. Returns a short delay for the first of consecutive retries, and `None` for
    /// the later ones.
    pub fn first_retry_delay(&mut self, peer: NodeId, rng: &mut impl Rng) -> Option<Duration> {
        (self.peers.record_retry(peer) == 0).then(|| FIRST_RETRY_DELAY.mul_f64(rng.random_range(0.75..1.5)))
    }

    /// Backs off from `peer` after a failed session. The delay doubles with each failure that the peer
    /// caused.
    pub fn back_off(&mut self, peer: NodeId, now: Duration, is_peer_at_fault: bool) {
        self.peers.back_off(peer, now, is_peer_at_fault);
    }

    /// Backs off from the session's peer after the received values did not fit on the disk. An immediate
    /// retry would only transfer the same values again.
    pub fn back_off_for_full_disk(&mut self, session: &Session, now: Duration) {
        let delay = now.saturating_sub(session.started_at().mono) * DISK_FULL_BACKOFF_FACTOR;
        self.peers.back_off_until(session.peer(), now + delay.max(DISK_FULL_BACKOFF_MIN));
    }

    /// Keeps values that a near peer has, and that do not fit on the disk, from crossing between zones again and again.
    pub fn back_off_from_other_zones(&mut self, now: Duration) {
        for peer in &self.claims.distant_peers {
            self.peers.back_off_until(*peer, now + 3 * DISK_FULL_BACKOFF_MIN);
        }
    }

    /// Resets the backoff of a peer that has restarted.
    pub fn reset_backoff(&mut self, peer: NodeId) {
        self.peers.reset_backoff(peer);
    }

    /// Drops all state of a peer that is no longer a member.
    pub fn remove_peer(&mut self, peer: NodeId) {
        self.requested_peers.remove(&peer);
        self.pulls.remove(&peer);
        self.schedule.remove_peer(peer);
        self.peers.remove(peer);
    }

    /// Restores the configured interval between sessions, which grows while the cluster is idle. Call this
    /// when the data, the membership or the outcome of sessions changes.
    pub fn reset_session_interval(&mut self, now: Duration, rng: &mut impl Rng) {
        self.schedule.reset_interval(now, rng);
    }

    /// Records that a session that this node initiated has found this node's current Merkle root at `peer`.
    pub fn record_identical(&mut self, peer: NodeId) {
        self.schedule.record_identical(peer);
    }

    /// Returns whether a session has found equal roots with `peer` since the last
    /// [`RepairScheduler::reset_session_interval`].
    pub fn is_identical(&self, peer: NodeId) -> bool {
        self.schedule.is_identical(peer)
    }

    /// Keeps the configured interval between sessions while this node has followers.
    pub fn set_has_followers(&mut self, has_followers: bool, now: Duration, rng: &mut impl Rng) {
        self.schedule.set_slows_when_idle(!has_followers, now, rng);
    }

    /// Sets whether this node is behind, in which case it starts sessions even if they are disabled.
    pub fn set_behind(&mut self, behind: bool) {
        self.schedule.set_force_enabled(behind);
    }

    /// Returns the next time at which [`RepairScheduler::pick_peer`] may return a peer.
    pub fn next_session_start_at(&self) -> Option<Duration> {
        self.schedule.next_deadline()
    }

    /// Returns a live peer with which a session is due. A periodic session goes to one of `periodic`. While a repair is
    /// running, only peers that satisfy `can_repair_concurrently_with` are considered.
    pub fn pick_peer(
        &mut self,
        now: Duration,
        live: &[NodeId],
        periodic: &BTreeSet<NodeId>,
        can_repair_concurrently_with: impl Fn(NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Option<NodeId> {
        let is_repairing = self.is_repairing();
        let is_available = |peer: &NodeId| {
            self.session_with(*peer).is_none()
                && !self.is_backed_off(*peer, now)
                && (!is_repairing || can_repair_concurrently_with(*peer))
        };
        let available: BTreeSet<NodeId> = live.iter().copied().filter(is_available).collect();
        let can_run_concurrently = true;
        let is_saturated =
            !self.can_start_repair(can_run_concurrently) || self.has_unanswered_open_request(now);
        // `usize::MAX` exceeds the limit on open sessions, so the schedule postpones all due sessions.
        let open_count = if is_saturated { usize::MAX } else { self.slots.len() };
        self.schedule.pick_peer(now, periodic, &available, open_count, rng)
    }

    /// Returns whether another repair may start. If `can_run_concurrently` is false, it may start only while
    /// no repair is running.
    pub fn can_start_repair(&self, can_run_concurrently: bool) -> bool {
        // `AllBehind` and `NoAuthority` mean that both sides are behind. Each side then relies on the state
        // of its store at the end of the session, so no other repair may change the store in the meantime.
        let runs_alone = |slot: &SessionSlot| {
            matches!(slot.session.merge_mode(), MergeMode::AllBehind | MergeMode::NoAuthority)
                || slot.throughput.should_run_alone()
        };
        match self.repairs().count() {
            0 => true,
            running => {
                can_run_concurrently
                    && running < self.config.concurrent_repairs_max
                    && !self.repairs().any(runs_alone)
            }
        }
    }

    /// Records that the peer has asked for a session while `id` awaits its response. Returns whether it has done so before.
    pub fn record_crossing_request(&mut self, id: SessionId) -> bool {
        self.slots.get_mut(&id).is_some_and(|slot| std::mem::replace(&mut slot.was_crossed, true))
    }

    /// Returns whether another session may be opened.
    pub fn has_free_slot(&self) -> bool {
        self.slots.len() < self.config.open_sessions_max
    }

    /// Returns whether this node declines repairs with `peer` after a failure or a preemption. An explicit
    /// request overrides the backoff.
    pub fn is_backed_off(&self, peer: NodeId, now: Duration) -> bool {
        (self.peers.is_backed_off(peer, now) || self.claims.is_yielding(peer, now))
            && !self.requested_peers.contains(&peer)
    }

    pub fn has_last_session_failed(&self, peer: NodeId) -> bool {
        self.peers.has_error(peer)
    }

    /// Returns whether this node recently asked a peer to open a session and is still waiting for the
    /// response.
    pub fn has_unanswered_open_request(&self, now: Duration) -> bool {
        self.sessions()
            .any(|session| session.is_opening() && now < session.started_at().mono + OPEN_RESPONSE_WAIT)
    }
}

// Sharing the governor's rate between sessions.
impl RepairScheduler {
    /// Returns how much repair work the session with `peer` may do now.
    pub fn budget(&self, peer: NodeId, capabilities: Capabilities, now: Duration) -> RepairBudget {
        let slot = self.slots.values().find(|slot| slot.session.peer() == peer);
        let windows = match slot {
            Some(slot) if capabilities.contains(Capabilities::LARGE_WINDOWS) => slot.window_sizer.windows(),
            _ => Windows::MIN,
        };
        let governor = &self.governor;
        // Small frames must not fill the peer's send queue.
        let frames_max = QUEUE_FRAMES_MAX as u64 / 8;
        let credit_bytes_max =
            governor.credit_bytes_max().min(governor.slice_bytes().saturating_mul(frames_max));
        let trial_bytes = slot.and_then(SessionSlot::trial_bytes_left);
        let credit_bytes_max = trial_bytes.map_or(credit_bytes_max, |bytes| {
            credit_bytes_max.min(bytes.next_multiple_of(DATA_CREDIT_BATCH))
        });
        RepairBudget {
            is_ready: governor.ready_at(now) <= now,
            is_paused: governor.is_paused(now),
            slice_bytes: governor.slice_bytes(),
            windows: Windows { data_bytes: windows.data_bytes.min(credit_bytes_max), ..windows },
        }
    }

    /// Charges the sessions' work so far to the governor. Call this whenever a session may have started or finished
    /// a slice.
    pub fn record_work(&mut self, now: Duration) {
        let is_working = self.sessions().any(Session::is_busy);
        self.governor.set_working(now, is_working);
    }

    /// Queues a session whose inputs wait for the end of the governor's pause.
    pub fn resume_after_pause(&mut self, id: SessionId, now: Duration) {
        if self.governor.is_paused(now) && self.session(id).is_some_and(Session::has_queued_inputs) {
            self.make_runnable(id);
        }
    }

    /// Passes the latency of client requests to the governor.
    pub fn record_foreground_load(&mut self, now: Duration, load: ForegroundLoad) {
        self.governor.record_foreground_load(now, load);
    }

    /// Returns the governor's state.
    pub fn governor_status(&self, now: Duration) -> GovernorStatus {
        self.governor.status(now, self.is_repairing())
    }

    /// Records a sent or received frame in the session's counters and in the governor.
    pub fn record_frame(&mut self, id: SessionId, direction: Direction, frame: &SessionFrame, now: Duration) {
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let bytes = session_frame_len(&id, frame) as u64 + LENGTH_PREFIX_BYTES;
        slot.session.record_frame(direction, frame, bytes, now);
        slot.throughput.add_frame(direction, bytes, frame.data_bytes());
        slot.window_sizer.record_frame(direction, frame, now);
        if let (Direction::Received, SessionFrame::Chunk { remaining, .. }) = (direction, frame) {
            slot.incomplete_entry_bytes = Windows::MAX.data_bytes.min(*remaining);
        }
        let is_repair = !slot.session.has_only_compared_roots();
        match direction {
            Direction::Received if is_repair => self.governor.record_received(now, bytes, frame.data_bytes()),
            Direction::Received => {}
            Direction::Sent => {
                slot.last_sent_at = now;
                if is_repair {
                    self.governor.record_sent(now, bytes);
                }
                if let SessionFrame::Credit { data_bytes, .. } = frame {
                    self.governor.record_credit_granted(now, *data_bytes);
                }
            }
        }
        if frame.data_bytes() > 0 {
            self.update_download(id, now);
        }
    }

    /// Returns the progress of the fastest unlimited download other than `id`.
    fn rival_of(&self, id: SessionId, now: Duration) -> Option<Progress> {
        (self.slots.iter())
            .filter(|(other, slot)| **other != id && matches!(slot.download, Some(Download::Unlimited)))
            .map(|(_, slot)| slot.progress(now))
            .max_by(|a, b| a.bytes_per_second.total_cmp(&b.bytes_per_second))
    }

    fn update_download(&mut self, id: SessionId, now: Duration) {
        let rival = self.rival_of(id, now);
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let claimed = self.claims.rival(slot.session.peer(), now);
        let state =
            slot.download.filter(|_| claimed.is_none() || !self.claims.has_lost_tie(slot.claim(now), now));
        let rival =
            rival.into_iter().chain(claimed).max_by(|a, b| a.bytes_per_second.total_cmp(&b.bytes_per_second));
        let download = match self.requested_peers.contains(&slot.session.peer()) {
            true => Download::Unlimited,
            false => Download::advance(state, slot.progress(now), rival),
        };
        slot.download = slot.throughput.is_download().then_some(download);
    }

    /// Returns the claim to send, if one is due for a session that has just received data.
    pub fn poll_claim(&mut self, id: SessionId, now: Duration) -> Option<DownloadClaim> {
        let slot = self.slots.get(&id).filter(|slot| matches!(slot.download, Some(Download::Unlimited)))?;
        self.claims.poll_renewal(id, slot.session.peer(), now).then(|| slot.claim(now))
    }

    /// Queues a session that has more work to do.
    pub fn make_runnable(&mut self, id: SessionId) {
        if !self.runnable.contains(&id) {
            self.runnable.push_back(id);
        }
    }

    /// Returns the number of sessions that are waiting for their turn.
    pub fn runnable_count(&self) -> usize {
        self.runnable.len()
    }

    /// Dequeues the next runnable session, if the governor allows work.
    pub fn next_runnable(&mut self, now: Duration) -> Option<SessionId> {
        (self.governor.ready_at(now) <= now).then(|| self.runnable.pop_front()).flatten()
    }

    /// Returns the sessions that are waiting for the governor and are due to send a keepalive.
    pub fn poll_throttled_keepalives(&mut self, now: Duration) -> Vec<SessionId> {
        if self.runnable.is_empty()
            || now < self.throttled_keepalive_deadline
            || self.governor.ready_at(now) <= now
        {
            return Vec::new();
        }
        self.throttled_keepalive_deadline = now + THROTTLED_KEEPALIVE_INTERVAL;
        let has_opened = |id: &SessionId| self.session(*id).is_some_and(|session| !session.is_opening());
        self.runnable.iter().copied().filter(has_opened).collect()
    }
}

// Timeouts and preemption.
impl RepairScheduler {
    /// Records that part of a frame has arrived from `peer`. This counts as progress even if the frame does
    /// not belong to the session, because the session's next frame is queued behind that frame on the
    /// connection.
    pub fn record_partial_frame(&mut self, peer: NodeId, bytes: u64, now: Duration) {
        if let Some(slot) = self.slots.values_mut().find(|slot| slot.session.peer() == peer) {
            slot.session.record_progress(now);
            slot.throughput.add_partial_frame(bytes);
        }
    }

    /// Returns the session with `peer` if this node should send a keepalive in it. On a slow link, keepalives
    /// tell the peer that its data is arriving.
    pub fn session_due_for_keepalive(&self, peer: NodeId, now: Duration) -> Option<SessionId> {
        let slot = self.slots.values().find(|slot| slot.session.peer() == peer)?;
        let peer_expects_keepalives = slot.session.is_opening() || !slot.session.has_only_compared_roots();
        (peer_expects_keepalives && now >= slot.last_sent_at + RECEIVING_KEEPALIVE_INTERVAL)
            .then(|| slot.session.id())
    }

    /// Updates the throughput of each session. The caller does this before and after each batch of work.
    pub fn sample_throughput(&mut self, now: Duration) {
        for (id, slot) in &mut self.slots {
            let is_waiting_locally = slot.session.is_busy() || self.runnable.contains(id);
            slot.throughput.sample(now, is_waiting_locally, slot.window_sizer.round_trip());
        }
    }

    /// Returns the sessions that have timed out, each with the reason.
    pub fn timed_out_sessions(&self, now: Duration) -> Vec<(SessionId, SessionError)> {
        let reason = |slot| {
            if now >= self.total_deadline(slot) { SessionError::TooSlow } else { SessionError::TimedOut }
        };
        let overdue = self.slots.iter().filter(|(_, slot)| now >= self.timeout_deadline(slot));
        overdue.map(|(id, slot)| (*id, reason(slot))).collect()
    }

    /// Returns the deadline for the whole session. Each transferred byte extends the deadline, so a session
    /// that is faster than `BYTES_PER_SEC_MIN` never reaches it.
    fn total_deadline(&self, slot: &SessionSlot) -> Duration {
        slot.session.started_at().mono
            + self.config.total_timeout
            + transfer_time_at_minimum_rate(slot.throughput.bytes())
    }

    /// Returns the time at which a session times out if nothing more arrives.
    fn timeout_deadline(&self, slot: &SessionSlot) -> Duration {
        let session = &slot.session;
        let is_answered_check = session.has_only_compared_roots() && !session.is_opening();
        let idle_timeout =
            if is_answered_check { self.config.check_idle_timeout } else { self.config.repair_idle_timeout };
        // On a slow link, sent data may still be in transit, so allow extra time for it.
        let transit_time =
            transfer_time_at_minimum_rate(slot.throughput.bytes_sent().min(UNACKNOWLEDGED_BYTES_MAX));
        let deadline = self
            .total_deadline(slot)
            .min(session.last_progress() + self.config.progress_timeout + transit_time);
        // While this node throttles the session, the peer has no reason to send.
        if self.runnable.contains(&session.id()) {
            deadline
        } else {
            deadline.min(session.last_activity() + idle_timeout)
        }
    }

    /// Returns the next time at which a session times out, can resume or, if `can_start_sessions` is set, is due
    /// to start.
    pub fn next_deadline(&self, can_start_sessions: bool) -> Option<Duration> {
        let resume_deadline =
            || self.governor.ready_at(Duration::ZERO).min(self.throttled_keepalive_deadline);
        let timeouts = self.slots.values().map(|slot| self.timeout_deadline(slot));
        let next_start = if can_start_sessions { self.next_session_start_at() } else { None };
        timeouts.chain((!self.runnable.is_empty()).then(resume_deadline)).chain(next_start).min()
    }

    /// Returns a session that must make way for others. Also backs off from that session's
    /// peer, unless a pull with it is to follow.
    pub fn preempt(&mut self, now: Duration) -> Option<SessionId> {
        let blocks_pull = |session: &&Session| !session.is_pull() && self.wants_pull(session.peer(), now);
        if let Some(session) = self.repairs().map(|slot| &slot.session).find(blocks_pull) {
            return Some(session.id());
        }
        let start_order = |slot: &SessionSlot| (slot.session.started_at().mono, slot.session.id());
        let all_permits_taken = self.repairs().count() >= self.config.concurrent_repairs_max;
        let must_yield = |slot: &&SessionSlot| {
            let older = self.repairs().filter(|other| start_order(other) < start_order(slot));
            let holds_last_permit =
                all_permits_taken && older.count() + 1 == self.config.concurrent_repairs_max;
            let has_used_slice = now >= slot.session.started_at().mono + TIME_SLICE;
            if let Some(bytes_left) = slot.trial_bytes_left() {
                // The data that has arrived is stored first.
                return (bytes_left == 0 || has_used_slice)
                    && !slot.session.is_busy()
                    && !slot.session.has_queued_inputs();
            }
            let is_superseded = slot.download.is_some()
                && self
                    .rival_of(slot.session.id(), now)
                    .is_some_and(|rival| rival.supersedes(slot.progress(now)));
            !self.requested_peers.contains(&slot.session.peer())
                && (is_superseded || (has_used_slice && holds_last_permit && !slot.throughput.is_fast()))
        };
        let (id, peer) =
            self.repairs().find(must_yield).map(|slot| (slot.session.id(), slot.session.peer()))?;
        // A trial that has outlived its rival may start again at once, with a new diff.
        let is_trial = self.slots.get(&id).and_then(SessionSlot::trial_bytes_left).is_some();
        if !is_trial || self.rival_of(id, now).is_some() {
            self.peers.back_off_after_preemption(peer, now);
        }
        if is_trial && let Some(near_peer) = self.claims.start_yielding(peer, now) {
            self.schedule_session(near_peer, now);
        }
        Some(id)
    }
}

fn transfer_time_at_minimum_rate(bytes: u64) -> Duration {
    Duration::from_secs(bytes / BYTES_PER_SEC_MIN)
}

// Outcomes and progress tracking.
impl RepairScheduler {
    /// Returns the outcome that counts for a session that has ended. A series of partial sessions without progress
    /// counts as a failure, so that a faulty peer gets a backoff instead of causing a busy loop.
    pub fn check_progress(&mut self, session: &Session, outcome: SessionOutcome) -> SessionOutcome {
        match outcome {
            SessionOutcome::Partial if !session.is_pull() && !self.peers.record_partial(session) => {
                SessionOutcome::Failed(SessionError::NoProgress)
            }
            outcome => outcome,
        }
    }

    /// Records the outcome of a session that was removed, and continues a partial one.
    pub fn record_outcome(&mut self, session: &Session, session_outcome: &SessionOutcome, now: Duration) {
        let peer = session.peer();
        self.transfer_policy.record_outcome(peer, session, session_outcome);
        if session.is_pull() && session.is_initiator() && !session.is_opening() {
            self.pulls.remove(&peer);
        }
        let (outcome, failure) = match session_outcome {
            SessionOutcome::Identical => (RepairOutcome::Identical, None),
            // `More` means that differences remain for a later session.
            SessionOutcome::Partial => (RepairOutcome::More, None),
            SessionOutcome::EntriesUnmerged if session.counters().disk_full_keys > 0 => {
                let message = "this node's disk has no space for the values";
                // The peer did deliver data, so the session counts as an exchange although it failed.
                self.peers.set_last_exchange_at(now);
                self.record_failure(session, "disk_full".to_owned(), message.to_owned(), now);
                (RepairOutcome::Failed, Some(message.to_owned()))
            }
            SessionOutcome::EntriesUnmerged => {
                let message =
                    "both sides are behind, so neither can determine whether some keys were deleted";
                (RepairOutcome::More, Some(message.to_owned()))
            }
            SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy) => (RepairOutcome::Busy, None),
            SessionOutcome::Aborted(reason) => {
                self.record_failure(session, format!("peer_{}", reason.kind()), reason.to_string(), now);
                (RepairOutcome::Aborted, Some(reason.to_string()))
            }
            SessionOutcome::Failed(failure) => {
                self.record_failure(session, failure.kind().to_owned(), failure.to_string(), now);
                // A session is replaced when the peer opens a new one. Report `More` instead of `Failed`, so
                // that a caller who is waiting for this peer waits for the new session.
                let is_replaced = matches!(failure, SessionError::Replaced);
                (
                    if is_replaced { RepairOutcome::More } else { RepairOutcome::Failed },
                    Some(failure.to_string()),
                )
            }
            SessionOutcome::MembershipMismatch(_) | SessionOutcome::GcBoundsMismatch => return,
        };
        match session_outcome {
            SessionOutcome::Identical => {
                self.peers.record_in_sync(peer, now);
                self.claims.record_in_sync(peer);
            }
            SessionOutcome::Partial | SessionOutcome::EntriesUnmerged if outcome == RepairOutcome::More => {
                self.peers.record_exchange(peer, now)
            }
            SessionOutcome::Busy | SessionOutcome::Aborted(AbortReason::Busy) => {
                self.peers.record_busy_response(peer, now)
            }
            _ => {}
        }
        let found_no_difference = outcome == RepairOutcome::Identical && session.has_only_compared_roots();
        let report = session.report(now);
        self.history.record_outcome(&report, outcome, found_no_difference);
        if outcome == RepairOutcome::Busy {
            return;
        }
        if matches!(session_outcome, SessionOutcome::Failed(SessionError::PeerGone)) && session.is_opening() {
            // The connection was lost before the session opened, so any request remains pending.
            if session.is_initiator() && self.requested_peers.contains(&peer) {
                self.schedule.request(peer, now + BUSY_RETRY_DELAY);
            }
            return;
        }
        let was_requested = session.is_initiator() && self.requested_peers.contains(&peer);
        if matches!(session_outcome, SessionOutcome::Partial) {
            self.retry(peer, now);
        } else if was_requested && !self.schedule.is_requested(peer) {
            // A session that was already running does not answer the request.
            self.requested_peers.remove(&peer);
        }
        if was_requested || !found_no_difference {
            let (phase, outcome) = (RepairPhase::Ended, Some(outcome));
            self.history.push_report(RepairSession { phase, outcome, failure, remaining_ms: None, ..report });
        }
    }

    fn record_failure(&mut self, session: &Session, kind: String, message: String, now: Duration) {
        self.history.record_failure(kind.clone());
        let error = LastSessionError { peer: session.peer(), kind, message, at: now };
        let had_opened = !session.is_opening();
        self.peers.record_failure(error, had_opened);
    }

    /// Restarts progress tracking, because this node has just gained its first peer.
    pub fn restart_progress_tracking(&mut self, now: Duration) {
        self.peers.restart_progress_tracking(now);
    }

    /// Returns when this node last exchanged data with any peer. Progress in a running session counts too.
    /// If the last two sessions with its peer failed, the start of a session does not count: a series of failing
    /// sessions must not look like progress.
    pub fn last_exchange(&self) -> Duration {
        const START_DURATION: Duration = Duration::from_secs(5);
        // During an upload, keepalives count too. They are the only sign that a large frame is arriving.
        let last_exchange_of_session = |slot: &SessionSlot| {
            if slot.throughput.is_upload() {
                slot.session.last_activity()
            } else {
                slot.session.last_progress()
            }
        };
        let is_progressing = |slot: &&SessionSlot| {
            let has_lasted =
                last_exchange_of_session(slot) >= slot.session.started_at().mono + START_DURATION;
            !slot.session.is_opening() && (has_lasted || !self.peers.is_failing(slot.session.peer()))
        };
        self.slots
            .values()
            .filter(is_progressing)
            .map(last_exchange_of_session)
            .fold(self.peers.last_exchange_at(), Duration::max)
    }

    /// Returns the latest time T such that this node has synced with `peer_count` distinct peers at or after
    /// T.
    pub fn nth_latest_sync_time(&self, peer_count: usize) -> Duration {
        self.peers.nth_latest_sync_time(peer_count)
    }

    /// Returns the latest error among the peers whose last session failed.
    pub fn last_error(&self) -> Option<&LastSessionError> {
        self.peers.last_error()
    }
}
