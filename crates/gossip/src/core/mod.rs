//! One member of a cluster as a state machine: events in, actions out.
//!
//! No clock, no socket, no task, no thread: [`Core::handle`] is the one entry point. It is handed the
//! instant, the store to read from and the clock to stamp with, mutates once, and returns all there is
//! to do, in order. The store is read here and written only by actions. The same code runs under a
//! driver on tokio and under a simulator.
//!
//! | file | what it holds |
//! |---|---|
//! | `event` | what comes in, what goes out |
//! | `membership` | who belongs and who answers: memberships, heartbeats, goodbyes |
//! | `joining` | letting in a node that asks to join |
//! | `eviction` | removing a member that is down, by promises |
//! | `leaving` | leaving the cluster, and what a removed member does with what only it may hold |
//! | `anti_entropy` | the frames, steps and outcomes of sessions |
//! | `forgetting` | summary vectors, the watermark and the horizon |
//! | `publishing` | when this node publishes its summary vector |
//! | `validation` | whether this node holds what the others count on |
//! | `evidence` | since when members are proven to hold the same |
//! | `rumors` | spreading and taking news |
//! | `quorum` | what clients want of several members, and answers to those of others |
//! | `status` | what people see, and how much there is of all that has a bound |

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

/// How the protocol is paced.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// Members a rumor is pushed to in a round, 1 to 64; 0 switches rumors off.
    pub fanout: usize,
    /// Anti-entropy.
    pub sessions: SessionConfig,
    /// Heartbeats.
    pub liveness: LivenessConfig,
    /// How fast repair may go.
    pub governor: GovernorConfig,
    /// Whether watermark and horizon rise by what members publish. Without, deletes are remembered for ever.
    pub gc_enabled: bool,
    /// How long a purged tombstone stays on the disk after it has left the tree; longer than a session may last.
    pub purge_grace: Duration,
    /// From so many ids on, removed ones included, the membership forgets those that were removed. Late, since a program that cannot
    /// forget may never agree with the others on who is a member.
    pub membership_gc_threshold: usize,
    /// What this program speaks: a node that speaks nothing of it is not let in.
    pub wire_versions: WireVersions,
    /// All of them, outside of the simulator.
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

/// The hybrid logical clock, as the core needs it: shared with the coordinators of client writes.
pub trait TimeSource {
    /// A new timestamp; none while no reservation for it is on disk.
    fn tick(&self, wall_ms: u64) -> Option<Hlc>;
    /// A new timestamp above `seen`, unless that lies too far ahead.
    ///
    /// # Errors
    /// A reservation must be on disk first.
    fn stamp(&self, above: Hlc, wall_ms: u64) -> Result<Hlc, ReservationRequired>;
    /// Learns of a timestamp made elsewhere.
    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew;
    /// Makes all later timestamps lie above one that an earlier incarnation of this node may have published.
    fn start_above(&self, timestamp: Hlc);
    /// The time by which values expire, where the horizon stands there.
    fn expiry_time(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryTime;
}

/// What is lent to the core while it handles one event.
#[derive(Clone, Copy)]
pub struct Env<'a> {
    /// The instant.
    pub now: Now,
    /// The store, to read from.
    pub store: &'a Store,
    /// The clock, to stamp with.
    pub clock: &'a dyn TimeSource,
}

/// What this node knows of another member beyond the membership; forgotten at a restart.
#[derive(Clone, Debug, Default)]
struct PeerState {
    incarnation: Option<WriterId>,
    /// The incarnation before this one.
    previous_incarnation: Option<WriterId>,
    behind: Option<bool>,
    root: Option<merkle::RangeDigest>,
    /// The log has said that it passed on timestamps far ahead, of an unknown writer.
    relayed_skew_logged: bool,
    membership_sent: bool,
    up: bool,
    /// No session with it was completed since it came or returned.
    needs_first_session: bool,
    /// It left a probe unanswered, or its connection has ended.
    suspected: bool,
    /// It said goodbye: that it is down is no news.
    goodbye_received: bool,
    /// Its program knows memberships that have forgotten who was removed.
    supports_gc: bool,
}

/// One member.
pub struct Core {
    config: CoreConfig,
    meta: Meta,
    /// Where this node is reached in this incarnation.
    local_contact: Contact,
    rng: StdRng,
    liveness: Liveness,
    peers: BTreeMap<NodeId, PeerState>,
    /// How far the timestamps of each writer lay ahead of this node's clock, where that was too far.
    skews_ms: BTreeMap<WriterId, u64>,
    live_peers: OnceLock<Arc<[NodeId]>>,
    /// The version of the membership's contacts, once it was needed.
    contacts_version: OnceLock<MembershipVersion>,
    display_names: OnceLock<status::DisplayNames>,
    repair: RepairScheduler,
    /// The store's last write when it was looked at last.
    last_seen_seq: Seq,
    /// When the store is to write more of the names that a repair has left waiting.
    maintenance_deadline: Option<Duration>,
    /// Until when this node waits for the first answer of a peer before it serves. None once the wait is over.
    first_response_deadline: Option<Duration>,
    /// What running sessions did since the last status.
    has_session_progress: bool,
    last_status_at: Duration,
    /// What was said last of whether this node serves.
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
    /// The session that is not open here whose frame came last.
    last_rejected_session: Option<SessionId>,
    /// When members that are down are tried again.
    retry_down_deadline: Duration,
    /// Members that are tried for a while at an address that the membership does not name, and since when.
    alternate_address_attempts: BTreeMap<NodeId, Duration>,
    store_error: Option<String>,
    stopping: bool,
    status_dirty: bool,
    actions: VecDeque<Action>,
}

impl Core {
    /// A member that starts an incarnation. `contact` is where it is reached now, stamped with the first timestamp of that
    /// incarnation; `seed` is its randomness.
    pub fn start(
        config: CoreConfig,
        mut meta: Meta,
        contact: Contact,
        seed: u64,
        env: Env<'_>,
    ) -> (Self, Vec<Action>) {
        let mut rng = StdRng::seed_from_u64(seed);
        // What a program that knows nothing of forgetting has kept.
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

    /// Takes in one event; returns what to do, in order.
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
                // What people see of running sessions goes on as often.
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
        // A client waits. What else is due has its own wake.
        if is_read_request { self.actions.drain(..).collect() } else { self.poll(env) }
    }

    /// When [`Event::Wake`] is due at the latest.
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

    /// The durable record as it stands.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// By which version this node calls its membership: publications count under one version only.
    pub fn membership_version(&self) -> MembershipVersion {
        self.gc.membership_version
    }

    /// Everything that time and what came before make due, then the latest status.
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

    fn register_op(&mut self, register_op: PendingOp) -> u64 {
        self.last_op += 1;
        self.pending_ops.insert(self.last_op, register_op);
        self.last_op
    }

    fn send_after(&mut self, to: NodeId, frame: Frame, after: Seq) {
        self.actions.push_back(Action::Send { to, frame, after });
    }

    /// Sends what depends on nothing in the store.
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
            tracing::error!(%reason, "the store stopped; this node takes no more writes");
            self.store_error = Some(reason);
            self.end_all_sessions(env);
            self.status_dirty = true;
        }
    }

    fn stop(&mut self, env: Env<'_>) {
        // Else the last writes would be on this disk alone until the node returns.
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

/// A member that restarts may have been removed meanwhile, and the writes that it acknowledged would end up in quarantine. So it serves
/// only once a peer has answered, or after this time: a node that is cut off must still start.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Members that are down are told this node's membership, and so where it is, this often: heartbeats alone never reach one
/// that knows a former address.
const RETRY_DOWN_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the heartbeats' random numbers apart from the rest's.
const SWIM_SEED_SALT: u64 = 0x5357_494d;

/// In a founder's first incarnation what the founding stamped stands: nobody has to hear of another.
fn founding_contact(meta: &Meta, contact: &Contact) -> Option<Contact> {
    let stored = meta.membership.contact(meta.node).filter(|_| meta.stability.just_founded);
    stored.filter(|stored| stored.has_same_addresses(contact)).cloned()
}

// What comes from others, and from the store: to which part of the core it goes.

impl Core {
    /// A frame came: whoever sent it must be a member, as this node is, in the incarnation that it is known to be in.
    fn handle_frame(&mut self, from: NodeId, incarnation: WriterId, frame: Frame, env: Env<'_>) {
        if self.stopping || from == self.meta.node {
            return;
        }
        if self
            .peers
            .get(&from)
            .is_some_and(|peer_state| peer_state.previous_incarnation == Some(incarnation))
        {
            tracing::debug!(%from, "a frame of an earlier incarnation is refused");
            return;
        }
        // A peer that knows of this node's removal sends that refusal and its membership, and nothing else. The status is made after
        // the membership was merged. Where sessions run, the wait lasts until one has shown whether this disk is a restored backup.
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
        // Every frame is checked: data flows only between members of both memberships (H12, H13).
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

    /// A frame from a node that is no member here, or came while this node is none.
    fn reject_non_member(&mut self, from: NodeId, frame: &Frame) {
        if let Frame::Session { id, body: SessionFrame::Open(_) } = frame {
            let body = SessionFrame::Abort(AbortReason::NotMember);
            self.send(from, Frame::Session { id: *id, body });
            self.send_membership(from);
        }
        tracing::debug!(%from, "a frame from a node that is not a member is refused");
    }

    /// What was to be merged is in the store.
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
