//! The state machine of one cluster member.
//!
//! [`Core::handle`] is the only entry point. It takes an event, the current time, the store and the hybrid
//! logical clock, and returns actions. The caller, or *driver*, must execute them in order. The core does no
//! I/O except small reads of the store. It writes, and reads for repairs, only through actions. The same code
//! therefore runs under Tokio and in the simulator.
//!
//! This module uses these terms:
//!
//! - An *incarnation* is one run of a node, with its own writer ID.
//! - A node is *behind* if it may lack data that the other members assume it has. It rejects clients until an
//!   anti-entropy session has repaired it.
//! - A *rumor* is a recent write that members forward to each other by gossip.
//! - The *watermark* is the time up to which every member has every write.
//! - The *expiry horizon* is the time up to which expired values are removed.
//! - The *GC bounds* are the watermark and the expiry horizon. Each member *publishes* (gossips) its
//!   replication progress, and each node computes the bounds from those reports.
//!
//! The core consists of smaller state machines with private state. Each machine receives the `LocalNode`,
//! through which it queues actions, and references to the other machines that it needs. A machine that
//! changes the membership returns a `MembershipChange`. The core then passes that change to all other
//! machines.
//!
//! | module | state machine | responsibility |
//! |---|---|---|
//! | `peers` | `Peers` | liveness, links, neighbours, addresses and membership gossip |
//! | `joining` | `Joins` | admitting nodes that request to join |
//! | `eviction` | `Evictions` | removing a member that is down |
//! | `auto_eviction` | `AutoEviction` | deciding when a member has been down for too long |
//! | `leaving` | `LeaveState` | leaving the cluster |
//! | `unreplicated` | `UnreplicatedScan` | after a removal, saving values that only this node may have |
//! | `gc` | `GarbageCollector` | publishing, the GC bounds, purging tombstones, and detecting restores |
//! | `catch_up` | `CatchUp` | whether this member has returned and still lacks newer data |
//! | `clock_check` | `ClockCheck` | whether this member's clock differs from a majority's |
//! | `absences` | `Absences` | the peers for which the store records hints |
//! | `verifications` | `Verifications` | how recent this node's copy of each member's data is |
//! | `rumors` | `Rumors` | sending and receiving rumors |
//! | `patches` | `PatchSender` | choosing the changes that rumors and quorum writes send in place of entries |
//! | `quorum` | `QuorumCoordinator`, `RangeRequests` | quorum reads and writes, and range queries |
//! | `decisions` | `Decisions` | conditional writes and linearizable reads |
//!
//! The other modules connect them:
//!
//! | module | contents |
//! |---|---|
//! | `event` | the events and actions |
//! | `local` | the shared state and the action queue |
//! | `timers` | every timer with its deadline and handler |
//! | `dispatch` | routing of frames and completed store operations |
//! | `reconfiguration` | routing of changes in membership, liveness and connections |
//! | `lifecycle` | routing of requests to join, evict and leave |
//! | `sessions` | routing between [`crate::repair`] and the other machines |
//! | `links` | routing between [`crate::links`] and the other machines |
//! | `ingest` | filtering and merging the entries that peers send |
//! | `zones` | exchanging zones, and choosing near peers |
//! | `status` | the status snapshot and resource usage |

mod absences;
mod auto_eviction;
mod catch_up;
mod clock_check;
mod decisions;
mod dispatch;
mod event;
mod eviction;
mod gc;
mod ingest;
mod joining;
mod leaving;
mod lifecycle;
mod links;
mod local;
mod patches;
mod peers;
mod quorum;
mod reconfiguration;
mod rumors;
mod sessions;
mod status;
mod timers;
mod unreplicated;
mod verifications;
mod zones;

pub use decisions::{Attempt, Change, Decision, DecisionError, DecisionOp, DecisionRequest};
pub use event::{Action, CoreResponse, Event, PendingOp, QuorumBatch, QuorumRead, RangeQuery, ReplyId};
pub use eviction::{EvictError, EvictionResult};
pub use leaving::{LeaveError, LeavingStatus};
pub use status::{
    CatchUpStatus, DecisionStatus, GcStatus, LastExchange, MajorityRepairStatus, MemberStatus, RemovedStatus,
    ResourceUsage, ServingState, SessionStatus, Status, WaitsWhy,
};
pub use unreplicated::ReplicatedBound;

use std::sync::OnceLock;
use std::time::Duration;

use model::Hlc;
use rand::SeedableRng;
use rand::rngs::StdRng;
use storage::{Seq, Store};

use self::absences::Absences;
use self::auto_eviction::AutoEviction;
use self::catch_up::CatchUp;
use self::clock_check::ClockCheck;
use self::decisions::coordinator::Decisions;
use self::eviction::Evictions;
use self::gc::GarbageCollector;
use self::joining::Joins;
use self::leaving::LeaveState;
use self::local::LocalNode;
use self::peers::Peers;
use self::peers::connections::DOWN_MEMBER_RETRY_INTERVAL;
use self::quorum::QuorumContext;
use self::quorum::coordinator::QuorumCoordinator;
use self::quorum::ranges::RangeRequests;
use self::rumors::Rumors;
use self::status::report::DisplayNames;
use self::status::timer::StatusTimer;
use self::timers::Timer;
use self::unreplicated::UnreplicatedScan;
use self::verifications::Verifications;
use crate::bootstrap::WireVersions;
use crate::clock::{ExpiryClockReading, Now, ReservationRequired, Skew};
use crate::liveness::LivenessConfig;
use crate::membership::{ContactRecord, IDS_MAX, MembershipVersion};
use crate::meta::Meta;
use crate::neighbours::NEIGHBOURS_MAX;
use crate::repair::governor::GovernorConfig;
use crate::repair::{RepairScheduler, SessionConfig};
use crate::rules::Rules;
use crate::wire::WIRE_VERSION;

/// How long a restarted node waits for a peer's response before it serves clients.
///
/// The node may have been removed while it was down, and only a peer can tell it so. A removed node's writes
/// never replicate. They end up in its quarantine file, for an operator to inspect. The wait is limited
/// because a partitioned node must still start.
pub const STARTUP_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration of a `Core`.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// This node's zone. See [`crate::zones`].
    pub zone: Option<String>,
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
    /// How long a tombstone stays on disk after its removal from the Merkle tree. This must exceed the
    /// duration of a session.
    pub purge_grace: Duration,
    /// The records of removed members are garbage-collected once the membership has this many IDs, counting
    /// both current and removed members.
    pub membership_gc_threshold: usize,
    /// The limit on this node's [neighbours](crate::neighbours). A node with at most this many peers also sends them its
    /// whole membership after each change. Every recipient repeats a broadcast, so the cost of starting N members
    /// together would otherwise grow with N⁴.
    pub neighbours_max: usize,
    /// The traffic that a node with more peers than that may spend on summary vectors and publications. Their size grows
    /// with the cluster, so garbage collection gets slower instead of more expensive.
    pub gc_bytes_per_second: u32,
    /// How long a member may be down before this node evicts it. `None` leaves that to an operator.
    pub evict_after: Option<Duration>,
    /// How long a member that has started is not ready while it catches up. See [`CatchUpStatus`].
    pub catch_up_wait: Duration,
    /// Whether the store is deleted after this node was removed. The node then quarantines every value that not
    /// all members are known to have, because the one member that has a copy may have lost its disk.
    pub deletes_store_after_removal: bool,
    /// The supported wire versions. A node that supports none of them cannot join.
    pub wire_versions: WireVersions,
    /// The enabled safety rules. Only the simulator disables any.
    pub rules: Rules,
}

impl Default for CoreConfig {
    fn default() -> Self {
        Self {
            zone: None,
            fanout: 4,
            sessions: SessionConfig::default(),
            liveness: LivenessConfig::default(),
            governor: GovernorConfig::default(),
            gc_enabled: true,
            purge_grace: Duration::from_secs(600),
            membership_gc_threshold: IDS_MAX / 4 * 3,
            neighbours_max: NEIGHBOURS_MAX,
            gc_bytes_per_second: 2_500,
            evict_after: None,
            catch_up_wait: Duration::from_secs(300),
            deletes_store_after_removal: false,
            wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
            rules: Rules::default(),
        }
    }
}

/// The core's interface to the hybrid logical clock, which it shares with the write coordinators.
pub trait TimeSource {
    /// Returns a new timestamp, or `None` if it would exceed the clock's *reservation* (an upper bound that
    /// is persisted on disk).
    fn tick(&self, wall_ms: u64) -> Option<Hlc>;
    /// Returns a new timestamp that is later than `observed`, unless `observed` is too far in the future.
    ///
    /// # Errors
    /// Returns an error if the clock's reservation on disk must be extended first.
    fn tick_after(&self, observed: Hlc, wall_ms: u64) -> Result<Hlc, ReservationRequired>;
    /// Updates the clock with a timestamp from another node, and returns how far ahead that timestamp is.
    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew;
    /// Ensures that all future timestamps are later than `timestamp`, which an earlier incarnation of this
    /// node may have published.
    fn advance_past(&self, timestamp: Hlc);
    /// Returns the current time for expiry checks. It is the wall-clock time, unless `horizon` is far ahead.
    fn read_expiry_clock(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryClockReading;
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

/// The state machine of one cluster member.
///
/// # Examples
///
/// A driver passes each event to the core, executes the actions in order, and then sets its timer:
///
/// ```
/// use std::time::Duration;
///
/// use gossip::core::{Action, Core, Env, Event};
///
/// /// Handles `event`, and returns the time at which to send `Event::Wake`.
/// fn step(core: &mut Core, event: Event, env: Env<'_>) -> Option<Duration> {
///     for action in core.handle(event, env) {
///         match action {
///             Action::Persist(meta) => { /* Write `meta` to disk before the next action. */ }
///             Action::Send { to, frame, required_seq } => { /* Send once `required_seq` is durable. */ }
///             Action::Merge { op, entries, .. } => { /* Merge, then queue `Event::Stored`. */ }
///             _ => { /* A real driver executes every action. */ }
///         }
///     }
///     core.next_deadline()
/// }
/// ```
pub struct Core {
    node: LocalNode,
    peers: Peers,
    joins: Joins,
    evictions: Evictions,
    auto_eviction: AutoEviction,
    leave_state: LeaveState,
    unreplicated_scan: UnreplicatedScan,
    gc: GarbageCollector,
    repair: RepairScheduler,
    catch_up: CatchUp,
    clock_check: ClockCheck,
    absences: Absences,
    verifications: Verifications,
    /// The first timestamp of this incarnation.
    started_at: Hlc,
    rumors: Rumors,
    quorums: QuorumCoordinator,
    decisions: Decisions,
    range_requests: RangeRequests,
    status_timer: StatusTimer,
    display_names: OnceLock<DisplayNames>,
    /// The store's sequence number when the core last polled its timers.
    last_polled_seq: Seq,
}

impl Core {
    /// Starts a new incarnation and returns the core with its initial actions.
    ///
    /// `contact` holds the node's current addresses. Its `stamp` is the first timestamp of the incarnation.
    pub fn start(
        config: CoreConfig,
        mut meta: Meta,
        contact: ContactRecord,
        rng_seed: u64,
        env: Env<'_>,
    ) -> (Self, Vec<Action>) {
        let mut rng = StdRng::seed_from_u64(rng_seed);
        // The metadata may come from an older release, which does not garbage-collect the records of
        // removed members. Drop the records that the rest of the cluster has already collected.
        meta.membership.collect_removed(meta.membership.gc_cutoff(), meta.node);
        let mut repair = RepairScheduler::new(config.sessions, config.governor, env.now.mono, &mut rng);
        repair.set_behind(!meta.caught_up);
        let should_wait_for_peer = meta.has_other_members() && !meta.stability.just_founded;
        let mut node = LocalNode::new(config, meta, rng);
        if should_wait_for_peer {
            node.timers.set(Timer::StartupWait, env.now.mono + STARTUP_WAIT_TIMEOUT);
        }
        node.timers.set(Timer::RetryDownMembers, env.now.mono + DOWN_MEMBER_RETRY_INTERVAL);
        let peers = Peers::new(&contact, rng_seed, &node);
        let mut core = Self {
            joins: Joins::default(),
            evictions: Evictions::default(),
            auto_eviction: AutoEviction::new(env.now.mono),
            leave_state: LeaveState::default(),
            unreplicated_scan: UnreplicatedScan::default(),
            gc: GarbageCollector::new(&node.meta.membership, env.now.mono),
            repair,
            catch_up: CatchUp::new(should_wait_for_peer, &node, env.now),
            clock_check: ClockCheck::default(),
            absences: Absences::new(&node, &peers, env),
            verifications: Verifications::default(),
            started_at: contact.stamp,
            rumors: Rumors::new(node.meta.node, node.config.fanout),
            quorums: QuorumCoordinator::new(contact.stamp),
            decisions: Decisions::new(contact.stamp, &mut node, env),
            range_requests: RangeRequests::new(contact.stamp.as_u64()),
            status_timer: StatusTimer::new(env.now.mono),
            display_names: OnceLock::new(),
            last_polled_seq: env.store.last_assigned_seq(),
            peers,
            node,
        };
        core.init(contact.stamp, env);
        let actions = core.poll(env);
        (core, actions)
    }

    fn init(&mut self, incarnation: Hlc, env: Env<'_>) {
        // A member is *established* once all other members know of it.
        self.evictions.update_established_members(&self.node, &self.gc);
        self.gc.init(incarnation, &mut self.node, &mut self.repair, env);
        self.peers.init(&mut self.node, env);
        self.leave_state.resume(&mut self.node, env);
        // A *promise* is a persisted vote for an eviction. The restart aborted any eviction that this node
        // had started, so the promises that it made to itself are obsolete.
        self.evictions.release_own_promises(&mut self.node);
        self.unreplicated_scan.request_if_needed(&mut self.node);
    }

    /// Handles one event and returns the actions to execute, in order.
    pub fn handle(&mut self, event: Event, env: Env<'_>) -> Vec<Action> {
        let can_skip_poll = event.can_skip_poll();
        self.rumors.patches.settle(env);
        match event {
            Event::Wake => {}
            Event::Heartbeat { bytes } => self.peers.handle_heartbeat(&bytes, env),
            Event::Frame { from, incarnation, frame } => self.handle_frame(from, incarnation, frame, env),
            Event::PartialFrame { peer, bytes } => self.handle_partial_frame(peer, bytes, env),
            Event::Connected { peer, incarnation, address, capabilities } => {
                let is_outbound = address.is_none();
                if is_outbound {
                    self.peers.handle_outbound_connection(peer, &mut self.node, env.now.mono);
                    self.peers.links.record_handshake(peer);
                }
                self.handle_connected(peer, incarnation, address, env);
                if is_outbound {
                    self.announce_zones(peer);
                    self.decisions.handle_connection_change(peer, /* is_open */ true, env.now.mono);
                    self.clock_check.request_if_due(peer, &mut self.node, &self.peers, env.now.mono);
                }
                self.peers.record_capabilities(peer, incarnation, capabilities);
            }
            Event::Disconnected { peer, is_outbound } => {
                self.decisions.handle_connection_change(peer, /* is_open */ false, env.now.mono);
                self.handle_disconnected(peer, is_outbound, env);
            }
            Event::LocalWrites { keys } => {
                self.rumors.enqueue_all(env.now.mono, keys, &[], &[], &self.peers.neighbours(&self.node));
            }
            Event::Stored { op, changed } => self.handle_stored(op, &changed, env),
            Event::RepairStepFinished(step) => self.sessions(env).handle_repair_step(*step),
            Event::Durable { op } => self.handle_durable(op, env),
            Event::GcAdvanced { op, done } => {
                self.gc.handle_gc_advanced(op, done, &mut self.node, &self.peers, &mut self.repair, env)
            }
            Event::Purged { op, done } => self.gc.handle_purged(op, done, &mut self.node),
            Event::JoinRequest { reply, request, is_address_verified } => {
                self.handle_join_request(reply, &request, is_address_verified, env)
            }
            Event::StoreStopped { reason } => self.handle_store_stopped(reason, env),
            Event::ForegroundLoad(load) => self.sessions(env).handle_foreground_load(load),
            Event::HasFollowers(has_followers) => {
                self.repair.set_has_followers(has_followers, env.now.mono, &mut self.node.rng)
            }
            Event::SeedMembership { membership } => self.merge_membership_and_check_leave(&membership, env),
            Event::RepairRequest { peer } => {
                sessions::request_repair(peer, &mut self.node, &mut self.repair, env)
            }
            Event::LeaveRequest { reply, force } => self.handle_leave_request(reply, force, env),
            Event::EvictRequest { reply, target, force } => {
                self.handle_evict_request(reply, target, force, env)
            }
            Event::QuorumRead(request) => {
                self.with_quorum_coordinator(env, |quorums, cx| quorums.start_read(*request, cx))
            }
            Event::QuorumBatch(batch) => {
                self.with_quorum_coordinator(env, |quorums, cx| quorums.start(*batch, cx))
            }
            Event::Decide(requests) => self.decisions.handle_requests(requests, &mut self.node, env.now.mono),
            Event::RangeQuery(request) => {
                self.range_requests.handle_query(request, &mut self.node, &mut self.peers)
            }
            Event::Cancel { reply } => {
                self.quorums.cancel(reply);
                self.range_requests.cancel(reply);
                self.joins.cancel(reply);
            }
            Event::WritesClosed => self.handle_writes_closed(env),
            Event::Stop => self.stop(env),
        }
        // Polling the timers would delay a client that is waiting for a read. Skipping the poll is safe,
        // because the driver sends `Event::Wake` when a timer is due.
        if !can_skip_poll {
            return self.poll(env);
        }
        self.poll_decisions(env);
        self.take_actions(env.now.mono)
    }

    /// Returns the current persistent state of this member.
    pub fn meta(&self) -> &Meta {
        &self.node.meta
    }

    /// Returns the current membership version. The watermark is computed only from progress that members
    /// published under this version.
    pub fn membership_version(&self) -> MembershipVersion {
        self.node.membership_version
    }

    /// Returns [`Status::recovered_after_all_members_were_behind`] without waiting for the next status.
    pub fn has_recovered_from_all_behind(&self) -> bool {
        self.gc.has_recovered_from_all_behind()
    }

    /// Lends the quorum coordinator and its context to `handler`.
    fn with_quorum_coordinator(
        &mut self,
        env: Env<'_>,
        handler: impl FnOnce(&mut QuorumCoordinator, &mut QuorumContext<'_>),
    ) {
        let Self { node, peers, repair, rumors, quorums, .. } = self;
        handler(quorums, &mut QuorumContext { env, node, peers, repair, rumors });
    }

    fn with_decisions(
        &mut self,
        env: Env<'_>,
        handler: impl FnOnce(&mut Decisions, &mut QuorumCoordinator, &mut QuorumContext<'_>),
    ) {
        let Self { node, peers, repair, rumors, quorums, decisions, .. } = self;
        handler(decisions, quorums, &mut QuorumContext { env, node, peers, repair, rumors });
    }

    fn handle_store_stopped(&mut self, reason: String, env: Env<'_>) {
        if self.node.store_error.is_none() {
            tracing::error!(%reason, "the store stopped; this node no longer accepts writes");
            self.node.store_error = Some(reason);
            self.sessions(env).fail_all_sessions();
            self.node.status_dirty = true;
        }
    }

    fn stop(&mut self, env: Env<'_>) {
        self.rumors.flush(&mut self.node, &self.peers, &mut self.repair, env);
        self.node.persist_unsaved();
        self.peers.send_goodbye(&mut self.node, env);
        self.dispatch_liveness_changes(env);
        self.decisions.fail_all(&mut self.node);
        self.with_quorum_coordinator(env, |quorums, cx| quorums.end_all(cx));
        self.sessions(env).fail_all_sessions();
        self.node.timers.stop(Timer::Maintenance);
        self.node.stopping = true;
        self.node.status_dirty = true;
    }
}
