//! The state machine of one cluster member.
//!
//! [`Core::handle`] is the only entry point. It takes an event, the current time, the store and the hybrid
//! logical clock, and returns the actions that the driver must execute in order. The core does no I/O except
//! reading the store; it writes only through actions. The same code therefore runs under Tokio and in the
//! simulator.
//!
//! An *incarnation* is one run of a node, with its own writer ID. A node is *behind* if it may lack data that
//! the other members assume it has; it then rejects clients until a session has repaired it.
//!
//! | module | contents |
//! |---|---|
//! | `event` | the events and actions |
//! | `membership` | membership gossip, heartbeats and goodbyes |
//! | `joining` | admitting nodes that request to join |
//! | `eviction` | removing a member that is down |
//! | `leaving` | leaving the cluster, and quarantining unreplicated values afterwards |
//! | `anti_entropy` | the frames, actions and outcomes of sessions |
//! | `gc` | summary vectors, the watermark, the expiry horizon and tombstone purging |
//! | `publishing` | the timer for publishing the summary vector |
//! | `validation` | detecting restored backups, and catching up when behind |
//! | `evidence` | the times at which members were last verified in sync |
//! | `rumors` | sending and receiving rumors |
//! | `quorum` | quorum reads and writes, as coordinator and as replica |
//! | `status` | the status snapshot and resource usage |

mod anti_entropy;
mod event;
mod eviction;
mod evidence;
mod gc;
mod joining;
mod leaving;
mod membership;
mod publishing;
mod quorum;
mod rumors;
mod status;
mod validation;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use event::{Action, CoreResponse, Event, PendingOp, QuorumRead, QuorumWrite, ReplyId};
pub use eviction::{EvictError, EvictionResult};
pub use leaving::{LeaveError, LeavingStatus};
use model::{Hlc, NodeId, WriterId};
use rand::SeedableRng;
use rand::rngs::StdRng;
pub use status::{
    GcStatus, LastExchange, MajorityRepairStatus, MemberStatus, RemovedStatus, ServingState, SessionStatus,
    Status, WaitsWhy,
};
use storage::{Seq, Store};

use crate::bootstrap::WireVersions;
use crate::clock::{ExpiryTime, Now, ReservationRequired, Skew};
pub use crate::core::leaving::ReplicatedBound;
pub use crate::core::status::ResourceUsage;
use crate::governor::GovernorConfig;
use crate::liveness::{Liveness, LivenessConfig};
use crate::membership::{Contact, IDS_MAX, MembershipVersion};
use crate::meta::Meta;
use crate::repair::RepairScheduler;
use crate::rules::Rules;
use crate::rumor::RumorSpreader;
use crate::session::{AbortReason, SessionConfig, SessionFrame, SessionId};
use crate::wire::{Frame, WIRE_VERSION};

/// The configuration of a `Core`.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The number of members that receive a rumor in each round, from 1 to 64. Zero disables rumors.
    pub fanout: usize,
    /// The settings of anti-entropy sessions.
    pub sessions: SessionConfig,
    /// The settings of the failure detector.
    pub liveness: LivenessConfig,
    /// The rate limits of repair.
    pub governor: GovernorConfig,
    /// Whether to advance the watermark and the expiry horizon. If false, tombstones are kept forever.
    pub gc_enabled: bool,
    /// The time for which a tombstone stays on disk after its removal from the Merkle tree. It must exceed
    /// the duration of a session.
    pub purge_grace: Duration,
    /// The number of IDs in the membership, including removed members, at which removed members are
    /// garbage-collected. The default is high, because an older version without this feature may never agree
    /// with the others on the membership afterwards.
    pub membership_gc_threshold: usize,
    /// The supported wire versions. A node that supports none of them cannot join.
    pub wire_versions: WireVersions,
    /// The enabled safety rules. Only the simulator disables any.
    pub rules: Rules,
}

impl Default for CoreConfig {
    fn default() -> Self {
        Self {
            fanout: 4,
            sessions: SessionConfig::default(),
            liveness: LivenessConfig::default(),
            governor: GovernorConfig::default(),
            gc_enabled: true,
            purge_grace: Duration::from_secs(600),
            membership_gc_threshold: IDS_MAX / 4 * 3,
            wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
            rules: Rules::default(),
        }
    }
}

/// The core's interface to the hybrid logical clock, which it shares with the write coordinators.
pub trait TimeSource {
    /// Returns a new timestamp, or `None` if the clock's reservation on disk does not cover it yet.
    fn tick(&self, wall_ms: u64) -> Option<Hlc>;
    /// Returns a new timestamp that is later than `above`, unless `above` is too far in the future.
    ///
    /// # Errors
    /// Returns an error if the clock's reservation on disk must be extended first.
    fn stamp(&self, above: Hlc, wall_ms: u64) -> Result<Hlc, ReservationRequired>;
    /// Updates the clock with a timestamp from another node, and returns how far ahead that timestamp is.
    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew;
    /// Ensures that all future timestamps are later than `timestamp`, which an earlier incarnation of this
    /// node may have published.
    fn start_above(&self, timestamp: Hlc);
    /// Returns the time against which expiries are checked, given the expiry horizon.
    fn expiry_time(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryTime;
}

/// The inputs that the core borrows while it handles one event.
#[derive(Clone, Copy)]
pub struct Env<'a> {
    /// The current time.
    pub now: Now,
    /// The store, which the core only reads.
    pub store: &'a Store,
    /// The hybrid logical clock.
    pub clock: &'a dyn TimeSource,
}

/// The in-memory state that this node tracks for another member.
#[derive(Clone, Debug, Default)]
struct PeerState {
    incarnation: Option<WriterId>,
    previous_incarnation: Option<WriterId>,
    behind: Option<bool>,
    root: Option<merkle::RangeDigest>,
    /// Whether a warning was logged that this peer relayed far-future timestamps of an unknown writer.
    relayed_skew_logged: bool,
    membership_sent: bool,
    up: bool,
    /// True until a session with the peer completes after it joined or came back up.
    needs_first_session: bool,
    /// Whether the peer has missed a probe or its connection has closed.
    suspected: bool,
    /// Whether the peer announced its shutdown, in which case it is expected to go down.
    goodbye_received: bool,
    /// Whether the peer's version supports garbage collection of removed members.
    supports_gc: bool,
}

/// The state machine of one cluster member.
pub struct Core {
    config: CoreConfig,
    meta: Meta,
    /// The addresses of this node in this incarnation.
    local_contact: Contact,
    rng: StdRng,
    liveness: Liveness,
    peers: BTreeMap<NodeId, PeerState>,
    /// The clock skew of each writer whose timestamps were too far ahead of this node's clock.
    skews_ms: BTreeMap<WriterId, u64>,
    live_peers: OnceLock<Arc<[NodeId]>>,
    /// The cached version of the members' contacts.
    contacts_version: OnceLock<MembershipVersion>,
    display_names: OnceLock<status::DisplayNames>,
    repair: RepairScheduler,
    /// The store's sequence number at the last poll.
    last_seen_seq: Seq,
    /// The time at which the store next writes index keys that a repair has deferred.
    maintenance_deadline: Option<Duration>,
    /// The time until which a restarted node waits for a peer's response before it serves clients. It is
    /// `None` once the wait is over.
    first_response_deadline: Option<Duration>,
    /// Whether a session has made progress since the last status update.
    has_session_progress: bool,
    last_status_at: Duration,
    /// The serving state in the last status update.
    last_serving_state: Option<ServingState>,
    rumors: RumorSpreader,
    quorum_requests: quorum::QuorumRequests,
    range_requests: quorum::RangeRequests,
    evictions: eviction::Evictions,
    join_state: joining::JoinState,
    leave_state: leaving::LeaveState,
    unreplicated_scan: leaving::UnreplicatedScan,
    gc: gc::GcState,
    evidence: evidence::SyncEvidence,
    membership_updates: membership::MembershipUpdates,
    pending_ops: BTreeMap<u64, PendingOp>,
    last_op: u64,
    /// The last unknown session for which this node sent an abort.
    last_rejected_session: Option<SessionId>,
    /// The time of the next attempt to contact members that are down.
    retry_down_deadline: Duration,
    /// The nodes that are temporarily dialed at an address that is not in the membership, each with the start
    /// time of the attempt.
    alternate_address_attempts: BTreeMap<NodeId, Duration>,
    store_error: Option<String>,
    stopping: bool,
    status_dirty: bool,
    actions: VecDeque<Action>,
}

impl Core {
    /// Starts a new incarnation and returns the core with its initial actions.
    ///
    /// `contact` holds the node's current addresses, stamped with the first timestamp of the incarnation.
    /// `seed` seeds the random number generator.
    pub fn start(
        config: CoreConfig,
        mut meta: Meta,
        contact: Contact,
        seed: u64,
        env: Env<'_>,
    ) -> (Self, Vec<Action>) {
        let mut rng = StdRng::seed_from_u64(seed);
        // An older version without membership GC may have stored members that are already collected.
        meta.membership.collect_removed(meta.membership.gc_cutoff(), meta.node);
        let epoch = contact.stamp.millis();
        let liveness =
            Liveness::new(meta.node, meta.cluster, epoch, seed ^ SWIM_SEED_SALT, config.liveness.clone());
        let mut repair = RepairScheduler::new(config.sessions, config.governor, env.now.mono, &mut rng);
        repair.set_behind(!meta.caught_up);
        let has_restarted = meta.has_other_members() && !meta.stability.just_founded;
        let rumors = RumorSpreader::new(meta.node, config.fanout);
        let local_contact = founding_contact(&meta, &contact).unwrap_or_else(|| contact.clone());
        let mut core = Self {
            config,
            meta,
            local_contact,
            rng,
            liveness,
            peers: BTreeMap::new(),
            skews_ms: BTreeMap::new(),
            live_peers: OnceLock::new(),
            contacts_version: OnceLock::new(),
            display_names: OnceLock::new(),
            repair,
            last_seen_seq: env.store.last_assigned_seq(),
            first_response_deadline: has_restarted.then_some(env.now.mono + FIRST_RESPONSE_TIMEOUT),
            has_session_progress: false,
            last_status_at: env.now.mono,
            last_serving_state: None,
            rumors,
            quorum_requests: quorum::QuorumRequests::new(contact.stamp),
            range_requests: quorum::RangeRequests::new(contact.stamp.as_u64()),
            evictions: eviction::Evictions::default(),
            join_state: joining::JoinState::default(),
            leave_state: leaving::LeaveState::default(),
            unreplicated_scan: leaving::UnreplicatedScan::default(),
            gc: gc::GcState::default(),
            evidence: evidence::SyncEvidence::default(),
            membership_updates: membership::MembershipUpdates::default(),
            pending_ops: BTreeMap::new(),
            last_op: 0,
            last_rejected_session: None,
            maintenance_deadline: None,
            retry_down_deadline: env.now.mono + RETRY_DOWN_INTERVAL,
            alternate_address_attempts: BTreeMap::new(),
            store_error: None,
            stopping: false,
            status_dirty: true,
            actions: VecDeque::new(),
        };
        core.init_gc(contact.stamp, env);
        core.init_membership(env);
        core.resume_leave(env);
        core.release_own_promises();
        core.resume_unreplicated_scan();
        let actions = core.poll(env);
        (core, actions)
    }

    /// Handles one event and returns the actions to execute, in order.
    pub fn handle(&mut self, event: Event, env: Env<'_>) -> Vec<Action> {
        let is_read_request = event.is_read_request();
        match event {
            Event::Wake => {}
            Event::Heartbeat { bytes } => self.handle_heartbeat(&bytes, env),
            Event::Frame { from, incarnation, frame } => self.handle_frame(from, incarnation, frame, env),
            Event::PartialFrame { peer, bytes } => self.handle_partial_frame(peer, bytes, env),
            Event::Connected { peer, incarnation, address, supports_gc } => {
                self.handle_connected(peer, incarnation, address, env);
                let peer_state = self
                    .peers
                    .get_mut(&peer)
                    .filter(|peer_state| peer_state.incarnation == Some(incarnation));
                peer_state.into_iter().for_each(|peer_state| peer_state.supports_gc = supports_gc);
            }
            Event::Disconnected { peer, dialed } => self.handle_disconnected(peer, dialed, env),
            Event::LocalWrites { keys } => {
                keys.into_iter().for_each(|key| self.rumors.enqueue(env.now.mono, key, []));
            }
            Event::Stored { op, changed } => self.handle_stored(op, &changed, env),
            Event::Durable { op } => self.handle_durable(op, env),
            Event::GcAdvanced { op, done } => self.handle_gc_advanced(op, done, env),
            Event::Purged { op, done } => self.handle_purged(op, done),
            Event::JoinRequest { reply, request } => self.handle_join_request(reply, &request, env),
            Event::StoreStopped { reason } => self.handle_store_stopped(reason, env),
            Event::ForegroundLoad(load) => {
                self.repair.record_foreground_load(env.now.mono, load);
                // Refresh the progress of running repairs at the same rate.
                self.status_dirty |= self.repair.is_repairing();
            }
            Event::SeedMembership { membership } => self.handle_seed_membership(&membership, env),
            Event::RepairRequest { peer } => self.request_repair(peer, env),
            Event::LeaveRequest { reply, force } => self.handle_leave_request(reply, force, env),
            Event::EvictRequest { reply, target, force } => {
                self.handle_evict_request(reply, target, force, env)
            }
            Event::QuorumWrite(request) => self.handle_quorum_write(*request, env),
            Event::QuorumRead(request) => self.handle_quorum_read(*request, env),
            Event::RangeQuery(request) => self.handle_range_query(request),
            Event::Cancel { reply } => {
                self.quorum_requests.cancel(reply);
                self.range_requests.cancel(reply);
                self.join_state.cancel(reply);
            }
            Event::WritesClosed => self.handle_writes_closed(env),
            Event::Stop => self.stop(env),
        }
        // A client is waiting, so skip the poll. Any other due work has its own deadline.
        if is_read_request { self.actions.drain(..).collect() } else { self.poll(env) }
    }

    /// Returns the time by which the driver must send [`Event::Wake`].
    pub fn next_deadline(&self) -> Option<Duration> {
        let liveness = self.liveness.next_deadline();
        let can_start_session = self.can_repair() && self.store_has_gc_bounds();
        let sessions = if can_start_session { self.repair.next_pick_deadline() } else { None };
        let timeouts = self.repair.next_deadline();
        let rumors = if self.can_spread_rumors() { self.rumors.next_deadline() } else { None };
        let evidence = self.evidence.save_deadline();
        let status = self.status_deadline();
        let first_response = self.first_response_deadline.filter(|_| !self.stopping);
        let retry = (!self.stopping).then_some(self.retry_down_deadline);
        let (evictions, gc) = (self.evictions.next_deadline(), self.gc_deadline());
        let leave =
            [self.leave_deadline(), self.unreplicated_scan.next_deadline()].into_iter().flatten().min();
        let protocol =
            [liveness, sessions, timeouts, rumors, evictions, self.join_state.next_deadline(), gc, leave];
        let housekeeping = [
            evidence,
            first_response,
            retry,
            status,
            self.membership_update_deadline(),
            self.quorum_requests.next_deadline(),
        ];
        protocol.into_iter().chain(housekeeping).chain([self.maintenance_deadline]).flatten().min()
    }

    /// Returns the current persistent state of this member.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Returns the current membership version. Only publications made under this version count toward the
    /// watermark.
    pub fn membership_version(&self) -> MembershipVersion {
        self.gc.membership_version
    }

    /// Runs all work that is due, updates the status if necessary, and returns the queued actions.
    fn poll(&mut self, env: Env<'_>) -> Vec<Action> {
        if !self.stopping {
            if self.first_response_deadline.is_some_and(|deadline| deadline <= env.now.mono) {
                self.finish_startup_wait();
            }
            self.poll_liveness(env);
            self.poll_down_members(env);
            self.poll_membership_updates(env);
            self.poll_evictions(env);
            self.poll_joins(env);
            self.poll_store_writes(env);
            self.poll_gc(env);
            self.poll_unreplicated_scan(env);
            self.poll_leave(env);
            self.poll_sessions(env);
            self.poll_maintenance(env);
            self.poll_quorum_requests(env);
            if self.rumors.next_deadline().is_some_and(|deadline| deadline <= env.now.mono) {
                self.poll_rumors(env);
            }
            self.poll_evidence_save(env);
        }
        if self.poll_status_due(env.now.mono) {
            (self.status_dirty, self.has_session_progress, self.last_status_at) =
                (false, false, env.now.mono);
            let evidence = self.gather_evidence(env);
            let status = Box::new(self.build_status(evidence, env.now.mono));
            self.actions.push_back(Action::UpdateStatus(status));
        }
        self.actions.drain(..).collect()
    }

    fn register_op(&mut self, op: PendingOp) -> u64 {
        self.last_op += 1;
        self.pending_ops.insert(self.last_op, op);
        self.last_op
    }

    fn send_after(&mut self, to: NodeId, frame: Frame, after: Seq) {
        self.actions.push_back(Action::Send { to, frame, after });
    }

    /// Sends a frame that does not have to wait for any write to become durable.
    fn send(&mut self, to: NodeId, frame: Frame) {
        self.send_after(to, frame, Seq::default());
    }

    fn persist(&mut self) {
        self.evidence.mark_saved();
        self.actions.push_back(Action::Persist(Box::new(self.meta.clone())));
        self.status_dirty = true;
    }

    fn finish_startup_wait(&mut self) {
        self.status_dirty |= self.first_response_deadline.take().is_some();
    }

    fn handle_store_stopped(&mut self, reason: String, env: Env<'_>) {
        if self.store_error.is_none() {
            tracing::error!(%reason, "the store stopped; this node no longer accepts writes");
            self.store_error = Some(reason);
            self.end_all_sessions(env);
            self.status_dirty = true;
        }
    }

    fn stop(&mut self, env: Env<'_>) {
        // Push pending rumors now, or the last writes would stay only on this disk until the node returns.
        self.rumors.expedite(env.now.mono);
        self.poll_rumors(env);
        self.save_evidence();
        self.send_goodbye(env);
        self.fail_all_quorum_requests();
        self.end_all_sessions(env);
        self.maintenance_deadline = None;
        self.stopping = true;
        self.status_dirty = true;
    }
}

/// The longest time for which a restarted node waits for a peer's response before it serves clients.
///
/// The node may have been removed while it was down, and any writes that it acknowledged would then end up in
/// quarantine. The wait is limited because a partitioned node must still start.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval at which members that are down are sent this node's membership, which includes its address.
/// Heartbeats alone cannot restore contact with a member that knows only an old address.
const RETRY_DOWN_INTERVAL: Duration = Duration::from_secs(5);

/// Gives the failure detector a random sequence that differs from the core's.
const SWIM_SEED_SALT: u64 = 0x5357_494d;

/// Returns the contact that was stored when this process founded the cluster, if its addresses are unchanged.
/// Reusing it avoids a needless membership change.
fn founding_contact(meta: &Meta, contact: &Contact) -> Option<Contact> {
    let stored = meta.membership.contact(meta.node).filter(|_| meta.stability.just_founded);
    stored.filter(|stored| stored.has_same_addresses(contact)).cloned()
}

// Dispatch of frames and of completed store operations.

impl Core {
    /// Dispatches a frame. Frames from the sender's previous incarnation are dropped. Except for membership
    /// exchanges, both the sender and this node must be members.
    fn handle_frame(&mut self, from: NodeId, incarnation: WriterId, frame: Frame, env: Env<'_>) {
        if self.stopping || from == self.meta.node {
            return;
        }
        if self
            .peers
            .get(&from)
            .is_some_and(|peer_state| peer_state.previous_incarnation == Some(incarnation))
        {
            tracing::debug!(%from, "rejected a frame from a previous incarnation");
            return;
        }
        // A peer that knows of this node's removal sends only a `NotMember` abort and its membership. The
        // abort must not end the startup wait. The membership may end it, because the status is built after
        // the merge. If sessions are enabled, the wait continues until a session has shown whether this disk
        // is a restored backup.
        let is_not_member_abort =
            matches!(frame, Frame::Session { body: SessionFrame::Abort(AbortReason::NotMember), .. });
        if !is_not_member_abort && !self.config.sessions.enabled {
            self.finish_startup_wait();
        }
        if let Frame::Membership(membership) = frame {
            return self.handle_membership(from, &membership, env);
        }
        if let Frame::MembershipVersions { members, contacts } = frame {
            return self.handle_membership_version(from, (members, contacts), env);
        }
        // Data may flow only between nodes that are members in each other's view, so every frame is checked
        // (`Rule::MembershipVersionIsHash`, `Rule::ResyncAfterReconfiguration`).
        if !self.are_both_members(from) {
            return self.reject_non_member(from, &frame);
        }
        if self.peers.entry(from).or_default().incarnation != Some(incarnation) {
            self.handle_peer_incarnation(from, incarnation, env);
        }
        match frame {
            Frame::Membership(_) | Frame::MembershipVersions { .. } => {}
            Frame::MembershipUpdate(update) => self.handle_membership_update(&update, env),
            Frame::Rumor(rumor) => self.handle_rumor(from, rumor, env),
            Frame::RumorResponse { batch, duplicates } => self.rumors.handle_response(batch, &duplicates),
            Frame::PromiseRequest(request) => self.handle_promise_request(from, request, env),
            Frame::PromiseResponse(response) => self.handle_promise_response(from, &response),
            Frame::Session { id, body } => self.handle_session_frame(from, id, body, env),
            Frame::Goodbye => self.handle_goodbye(from, env),
            Frame::KeyRequest(request) => self.handle_key_request(from, *request, env),
            Frame::KeyResponse { request_id, watermark, response } => {
                self.handle_key_response(from, (request_id, watermark), response, env);
            }
            Frame::RangeRequest(request) => self.handle_range_request(from, request, env),
            Frame::RangeResponse { request_id, summary } => {
                self.handle_range_response(from, request_id, summary)
            }
        }
    }

    /// Rejects a frame because its sender or this node is not a member.
    fn reject_non_member(&mut self, from: NodeId, frame: &Frame) {
        if let Frame::Session { id, body: SessionFrame::Open(_) } = frame {
            let body = SessionFrame::Abort(AbortReason::NotMember);
            self.send(from, Frame::Session { id: *id, body });
            self.send_membership(from);
        }
        tracing::debug!(%from, "rejected a frame from a non-member");
    }

    /// Continues the operation whose merge or quarantine action the store has applied.
    fn handle_stored(&mut self, op: u64, changed: &[bool], env: Env<'_>) {
        match self.pending_ops.remove(&op) {
            Some(PendingOp::Session(id)) => self.handle_session_stored(id, env),
            Some(PendingOp::Rumor { from, batch, wants_response, informed, keys }) => {
                self.handle_rumor_stored((from, batch, wants_response), informed, keys, changed, env);
            }
            Some(PendingOp::QuarantineUnreplicated) => self.handle_unreplicated_quarantined(op),
            Some(PendingOp::ReadResponse { from, request_id, digest, key }) => {
                self.handle_read_response_stored(
                    (from, request_id, digest),
                    key,
                    changed.contains(&true),
                    env,
                );
            }
            Some(PendingOp::ReplicaWrite { from, request_id, informed, key }) => {
                self.handle_replica_write_stored(
                    (from, request_id),
                    informed,
                    key,
                    changed.contains(&true),
                    env,
                );
            }
            Some(
                PendingOp::Flush(..)
                | PendingOp::Publish(_)
                | PendingOp::ReplicaWriteFlush { .. }
                | PendingOp::AdvanceGc
                | PendingOp::Purge,
            )
            | None => {}
        }
    }
}
