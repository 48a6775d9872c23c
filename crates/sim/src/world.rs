//! The discrete-event loop of the simulator. A `World` owns all hosts and the network, and processes their
//! events from one queue in one thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::WireVersions;
use gossip::core::{CoreConfig, Event, ReplyId};
use gossip::membership::ContactRecord;
use gossip::policy::written_keys::WrittenKeys;
use gossip::rules::Rules;
use gossip::wire::WIRE_VERSION;
use model::{Hlc, NodeId};
use rand::SeedableRng;
use rand::rngs::StdRng;
use requests::coordinator::WriteLimits;

use crate::checks::Violation;
use crate::client::Op;
use crate::clock::WallClock;
use crate::digest_reads::DigestRpc;
use crate::disk::Disk;
use crate::exemption::ExemptionCounts;
use crate::fault::{Fault, StepFault};
use crate::fleet::{Fleet, FleetConfig, FleetEvent};
use crate::host::{Host, HostId, HostSettings, HostState};
use crate::ledger::{Ledger, LedgerWrite};
use crate::links::LinkChecks;
use crate::network::{ConnectionId, Network, NetworkConfig, Side, SimConnection};
use crate::quorum::PendingOp;
use crate::seeds::SeedRequest;
use crate::trace::Trace;

/// The settings that stay fixed for a whole run.
#[derive(Clone, Debug, Default)]
pub struct SimConfig {
    /// The seed from which all randomness derives.
    pub seed: u64,
    /// The safety rules that are enabled.
    pub rules: Rules,
    /// The network's behaviour in the absence of faults.
    pub network: NetworkConfig,
    /// The protocol settings. The `rules` field above overrides `core.rules`.
    pub core: CoreConfig,
    /// The limits on client writes. The `rules` field above overrides `limits.rules`.
    pub limits: WriteLimits,
    /// Whether clients save the context tokens (causal contexts) from write responses for later requests.
    /// They always save the tokens from reads that return all siblings, and the others only with this flag.
    pub retain_context_tokens_from_writes: bool,
    /// Whether quorum reads skip the comparison of digests and always merge the members' entries. A real node
    /// skips the comparison while it has no RPC connection to a peer.
    pub disable_digest_reads: bool,
    /// Whether typed writes pad their values, so that later changes are sent as patches.
    pub pads_values: bool,
    /// The checks of a run that measures gossip, if this is one.
    pub link_checks: Option<LinkChecks>,
    /// The followers, if there are any.
    pub fleet: FleetConfig,
}

/// The counters of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunStats {
    /// Events handled.
    pub steps: u64,
    /// Faults injected.
    pub faults: u64,
    /// Client requests issued.
    pub requests: u64,
    /// Writes acknowledged.
    pub acknowledged_writes: u64,
    /// Conditional writes that took effect while their key had the guarantee.
    pub decided_writes: u64,
    /// Frames (messages on connections) delivered.
    pub frames: u64,
    /// The bytes of the frames and datagrams that members sent to other zones.
    pub bytes_between_zones: u64,
    /// Invariant checks performed.
    pub checks: u64,
    /// Acknowledged writes whose loss is not a violation. Either faults destroyed every copy, or the
    /// documented guarantees do not cover the way in which the write was lost.
    pub lost_writes: u64,
    /// Acknowledged writes that a node moved to its quarantine file, because it could not tell whether the
    /// cluster had deleted them. This excludes writes that were later overwritten.
    pub quarantined_writes: u64,
    /// How often the checks needed each exemption.
    pub exemptions: ExemptionCounts,
}

impl RunStats {
    /// Returns the sum of both sets of counters.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            steps: self.steps + other.steps,
            faults: self.faults + other.faults,
            requests: self.requests + other.requests,
            acknowledged_writes: self.acknowledged_writes + other.acknowledged_writes,
            decided_writes: self.decided_writes + other.decided_writes,
            frames: self.frames + other.frames,
            bytes_between_zones: self.bytes_between_zones + other.bytes_between_zones,
            checks: self.checks + other.checks,
            lost_writes: self.lost_writes + other.lost_writes,
            quarantined_writes: self.quarantined_writes + other.quarantined_writes,
            exemptions: self.exemptions.plus(other.exemptions),
        }
    }
}

/// A scheduled event.
///
/// A host's *epoch* increases whenever its node starts or stops, which includes the in-process restart after
/// a corrupted record. An event with an `epoch` is dropped if the host's epoch has changed by the time the
/// event is due.
///
/// `Hello` and `Welcome` are the two messages of a connection's handshake. `Delivery` is the arrival of a
/// frame. `WriteNotification` tells the protocol core which keys were written. `Op` is a client request. The
/// `Digest` events belong to the fast path of a quorum read, which compares only digests. `DigestReadSlow`
/// fires when that path has taken too long. The `Seed` events concern seed nodes, not the random seed.
#[derive(Debug)]
pub(crate) enum SimEvent {
    Start { host: HostId },
    Timer { host: HostId, epoch: u64 },
    CoreEvent { host: HostId, epoch: u64, event: Box<Event> },
    Datagram { to: HostId, bytes: Bytes },
    FlushCompleted { host: HostId, epoch: u64 },
    BackgroundFlush { host: HostId, epoch: u64 },
    MergeCompleted { host: HostId, epoch: u64, merge_id: u64 },
    RepairStep { host: HostId, epoch: u64, step: Box<gossip::repair::session::RepairStep> },
    WriteNotification { host: HostId, epoch: u64 },
    DecisionsQueued { host: HostId, epoch: u64 },
    WritesQueued { host: HostId, epoch: u64 },
    Dial { host: HostId, epoch: u64, peer: NodeId },
    DialFailed { host: HostId, epoch: u64, peer: NodeId, refused: bool },
    Hello { conn: ConnectionId },
    Welcome { conn: ConnectionId },
    Delivery { conn: ConnectionId },
    PartialFrameProgress { conn: ConnectionId },
    StallTimeout { conn: ConnectionId, since: Duration },
    ConnectionLost { conn: ConnectionId, side: Side },
    SeedRequest { request_id: u64, to: HostId },
    SeedResponse { request_id: u64, response: Bytes },
    SeedTimeout { request_id: u64 },
    SeedPoll { host: HostId, epoch: u64, is_first_poll: bool },
    DigestRequest(Box<DigestRpc>),
    DigestResponse(Box<DigestRpc>),
    DigestReadSlow { host: HostId, epoch: u64, reply: ReplyId },
    Op(Op),
    Fault(Fault),
    FaultEnd(Fault),
    Fleet(FleetEvent),
}

/// The whole simulation: the hosts of one or more clusters, the network, the clients and the state of the
/// checks.
pub struct World {
    pub(crate) now: Duration,
    pub(crate) event_queue: EventQueue<SimEvent>,
    pub(crate) hosts: BTreeMap<HostId, Host>,
    pub(crate) net: Network,
    pub(crate) connections: BTreeMap<ConnectionId, SimConnection>,
    pub(crate) last_connection_id: u64,
    pub(crate) seed_requests: BTreeMap<u64, SeedRequest>,
    pub(crate) last_seed_request_id: u64,
    /// The record of all client writes, against which the checks compare the nodes' data.
    pub(crate) ledger: Ledger,
    pub(crate) rng_source: RngSource,
    pub(crate) core_config: CoreConfig,
    pub(crate) limits: WriteLimits,
    pub(crate) pads_values: bool,
    /// Set by a scenario while its cluster has no fault.
    pub(crate) expects_majorities: bool,
    pub(crate) woken_tasks: crate::write_host::WokenTasks,
    pub(crate) last_task_id: u64,
    pub(crate) link_checks: Option<LinkChecks>,
    pub(crate) trace: Trace,
    pub(crate) stats: RunStats,
    pub(crate) violation: Option<Violation>,
    /// The context tokens that clients have saved for later requests.
    pub(crate) context_tokens: Vec<crate::client::ReceivedContextToken>,
    /// See [`SimConfig::retain_context_tokens_from_writes`].
    pub(crate) retain_context_tokens_from_writes: bool,
    /// See [`SimConfig::disable_digest_reads`].
    pub(crate) disable_digest_reads: bool,
    /// The request number of the most recent client write or delete.
    pub(crate) last_write_id: u64,
    /// The client requests that are waiting for other members.
    pub(crate) pending_ops: BTreeMap<ReplyId, PendingOp>,
    pub(crate) last_reply_id: u64,
    /// The faults that wait for a step of a conditional write.
    pub(crate) step_faults: Vec<StepFault>,
    /// Set when any host's store stops after a failure, and cleared by `recover_damaged_stores`.
    pub(crate) store_stopped: Arc<AtomicBool>,
    /// Collects measurements during experiments.
    pub(crate) monitor: Option<Box<crate::experiments::monitor::Monitor>>,
    pub(crate) fleet: Fleet,
}

impl World {
    /// Creates a world without hosts, but with the configured followers.
    pub fn new(config: &SimConfig) -> Self {
        let rng_source = RngSource::new(config.seed);
        let mut world = Self {
            now: Duration::ZERO,
            event_queue: EventQueue::default(),
            hosts: BTreeMap::new(),
            net: Network::new(config.network, rng_source),
            connections: BTreeMap::new(),
            last_connection_id: 0,
            seed_requests: BTreeMap::new(),
            last_seed_request_id: 0,
            ledger: Ledger::default(),
            rng_source,
            core_config: CoreConfig { rules: config.rules, ..config.core.clone() },
            limits: WriteLimits { rules: config.rules, ..config.limits },
            trace: Trace::default(),
            stats: RunStats::default(),
            violation: None,
            context_tokens: Vec::new(),
            retain_context_tokens_from_writes: config.retain_context_tokens_from_writes,
            disable_digest_reads: config.disable_digest_reads,
            pads_values: config.pads_values,
            expects_majorities: false,
            woken_tasks: Arc::default(),
            last_task_id: 0,
            link_checks: config.link_checks.clone(),
            last_write_id: 0,
            pending_ops: BTreeMap::new(),
            last_reply_id: 0,
            step_faults: Vec::new(),
            store_stopped: Arc::default(),
            monitor: None,
            fleet: Fleet::new(&config.fleet, rng_source),
        };
        world.add_configured_followers();
        world
    }

    /// Enables the readable event log, which helps to debug a failure.
    pub fn enable_log(&mut self) {
        self.trace.enable_log();
    }

    /// Stops computing [`World::trace_hash`], because the hashing takes much of a run's time.
    pub(crate) fn disable_trace_hash(&mut self) {
        self.trace.disable_hash();
    }

    /// Adds a host that is powered off and has an empty disk. Its address is derived from `id`.
    pub fn add_host(&mut self, id: HostId, settings: HostSettings) {
        let address = gossip_address(id, 0);
        self.net.listen(id, &address);
        self.net.register_dns_name(id, seed_name(id));
        let host = Host {
            settings,
            address,
            address_change_count: 0,
            disk: Disk::default(),
            wall_clock: WallClock::default(),
            state: HostState::Down,
            epoch: 0,
            paused_until: Duration::ZERO,
            scheduled_crash: None,
            permanent_exit_reason: None,
            has_handed_over: false,
            rng: self.rng_source.derive("host", [u64::from(id.0), 0]),
            wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
            writer_before_data_loss: None,
            has_prepopulated_disk: false,
        };
        self.hosts.insert(id, host);
    }

    /// Returns the simulated time since the start of the run.
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Returns the counters of the run so far.
    pub fn stats(&self) -> RunStats {
        let acknowledged_writes = || self.ledger.writes.values().filter(|write| write.acknowledged);
        let lost = acknowledged_writes().filter(|write| write.loss.is_some()).count() as u64;
        let is_only_in_quarantine = |write: &&LedgerWrite| write.quarantined && write.replaced_by.is_empty();
        RunStats {
            lost_writes: lost,
            quarantined_writes: acknowledged_writes().filter(is_only_in_quarantine).count() as u64,
            exemptions: self.ledger.exemptions.counts(),
            ..self.stats
        }
    }

    /// Returns a hash of all events so far. Identical runs have the same hash.
    pub fn trace_hash(&self) -> [u8; 32] {
        self.trace.hash()
    }

    /// Returns the event log, oldest line first. The log is empty unless it was enabled.
    pub fn log_lines(&self) -> impl Iterator<Item = &str> {
        self.trace.log_lines()
    }

    pub(crate) fn epoch_of(&self, host: HostId) -> u64 {
        self.hosts.get(&host).map_or(0, |host| host.epoch)
    }

    /// Records a violation, unless an earlier one is already recorded.
    pub(crate) fn record_violation(&mut self, violation: Violation) {
        if self.violation.is_none() {
            self.trace.log(self.now, || format!("VIOLATION {violation}"));
            self.violation = Some(violation);
        }
    }

    /// Processes events until `duration` of simulated time has passed.
    ///
    /// # Errors
    /// Stops at the first invariant violation and returns it.
    pub fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let deadline = self.now + duration;
        while self.violation.is_none() {
            let Some((at, event)) = self.event_queue.pop(deadline) else { break };
            self.now = self.now.max(at);
            if let Some(until) = self.deferred_until(&event) {
                self.event_queue.push(until, event);
                continue;
            }
            self.stats.steps += 1;
            self.dispatch(event);
            self.run_woken_tasks();
            self.recover_damaged_stores();
            self.poll_notified_upstreams();
        }
        match &self.violation {
            Some(violation) => Err(violation.clone()),
            None => {
                self.now = self.now.max(deadline);
                Ok(())
            }
        }
    }

    /// If the event's host is paused or its disk hangs, returns the time until which the event must wait.
    fn deferred_until(&self, event: &SimEvent) -> Option<Duration> {
        let host = match event {
            SimEvent::Fleet(event) => return self.fleet_event_deferred_until(event),
            SimEvent::FlushCompleted { host, .. } => {
                let until = self.hosts.get(host).map(|host| host.paused_until.max(host.disk.hangs_until));
                return until.filter(|until| *until > self.now);
            }
            SimEvent::Timer { host, .. }
            | SimEvent::CoreEvent { host, .. }
            | SimEvent::BackgroundFlush { host, .. }
            | SimEvent::MergeCompleted { host, .. }
            | SimEvent::RepairStep { host, .. }
            | SimEvent::WriteNotification { host, .. }
            | SimEvent::DecisionsQueued { host, .. }
            | SimEvent::WritesQueued { host, .. }
            | SimEvent::Dial { host, .. }
            | SimEvent::DialFailed { host, .. }
            | SimEvent::SeedPoll { host, .. }
            | SimEvent::DigestReadSlow { host, .. }
            | SimEvent::Datagram { to: host, .. }
            | SimEvent::SeedRequest { to: host, .. } => *host,
            SimEvent::DigestRequest(request) => request.peer_host,
            SimEvent::DigestResponse(response) => response.coordinator_host,
            SimEvent::Hello { conn }
            | SimEvent::Delivery { conn }
            | SimEvent::PartialFrameProgress { conn }
            | SimEvent::ConnectionLost { conn, side: Side::Acceptor } => self.connections.get(conn)?.acceptor,
            SimEvent::Welcome { conn } | SimEvent::ConnectionLost { conn, side: Side::Dialer } => {
                self.connections.get(conn)?.dialer
            }
            _ => return None,
        };
        self.hosts.get(&host).map(|host| host.paused_until).filter(|until| *until > self.now)
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Start { host } => self.start(host),
            SimEvent::Timer { host, epoch } if epoch == self.epoch_of(host) => self.handle_timer(host),
            SimEvent::CoreEvent { host, epoch, event: core_event } if epoch == self.epoch_of(host) => {
                self.handle_core_event(host, *core_event)
            }
            SimEvent::Datagram { to, bytes } => {
                self.trace.hash_message(self.now, to, "datagram", &bytes);
                self.handle_core_event(to, Event::Heartbeat { bytes });
            }
            SimEvent::FlushCompleted { host, epoch } if epoch == self.epoch_of(host) => {
                self.handle_flush_completed(host)
            }
            SimEvent::BackgroundFlush { host, epoch } if epoch == self.epoch_of(host) => {
                self.handle_background_flush(host)
            }
            SimEvent::MergeCompleted { host, epoch, merge_id } if epoch == self.epoch_of(host) => {
                self.finish_merge(host, merge_id)
            }
            SimEvent::RepairStep { host, epoch, step } if epoch == self.epoch_of(host) => {
                self.run_repair_step(host, *step)
            }
            SimEvent::WriteNotification { host, epoch } if epoch == self.epoch_of(host) => {
                self.deliver_written_keys(host, WrittenKeys::take_oldest)
            }
            SimEvent::DecisionsQueued { host, epoch } if epoch == self.epoch_of(host) => {
                self.submit_queued_decisions(host)
            }
            SimEvent::WritesQueued { host, epoch } if epoch == self.epoch_of(host) => {
                self.start_queued_writes(host)
            }
            SimEvent::Dial { host, epoch, peer } if epoch == self.epoch_of(host) => self.dial(host, peer),
            SimEvent::DialFailed { host, epoch, peer, refused } if epoch == self.epoch_of(host) => {
                self.handle_dial_failed(host, peer, refused);
            }
            SimEvent::Hello { conn } => self.handle_hello(conn),
            SimEvent::Welcome { conn } => self.handle_welcome(conn),
            SimEvent::Delivery { conn } => self.deliver(conn),
            SimEvent::PartialFrameProgress { conn } => self.report_partial_frame(conn),
            SimEvent::StallTimeout { conn, since } => self.handle_stall_timeout(conn, since),
            SimEvent::ConnectionLost { conn, side } => self.handle_connection_lost(conn, side),
            SimEvent::SeedRequest { request_id, to } => self.handle_seed_request(request_id, to),
            SimEvent::SeedResponse { request_id, response } => {
                self.handle_seed_response(request_id, &response)
            }
            SimEvent::SeedTimeout { request_id } => self.handle_seed_timeout(request_id),
            SimEvent::SeedPoll { host, epoch, is_first_poll } if epoch == self.epoch_of(host) => {
                self.poll_seeds(host, is_first_poll)
            }
            SimEvent::DigestRequest(request) => self.handle_digest_request(*request),
            SimEvent::DigestResponse(response) => self.handle_digest_response(&response),
            SimEvent::DigestReadSlow { host, epoch, reply } if epoch == self.epoch_of(host) => {
                self.start_full_read(host, reply)
            }
            SimEvent::Op(op) => self.execute_op(op),
            SimEvent::Fault(fault) => self.inject(&fault),
            SimEvent::FaultEnd(fault) => self.end_fault(&fault),
            SimEvent::Fleet(event) => self.handle_fleet_event(event),
            // The event belongs to an earlier epoch of its host.
            _ => {}
        }
    }
}

/// Returns the DNS name that other nodes use for `host` in their lists of seed nodes. The name stays valid
/// when the host's address changes.
pub(crate) fn seed_name(host: HostId) -> String {
    format!("{host}.example:7711")
}

/// Returns a host's gossip address after `address_change_count` address changes.
pub(crate) fn gossip_address(host: HostId, address_change_count: u32) -> String {
    match address_change_count {
        0 => format!("{host}:7711"),
        address_change_count => format!("{host}-{address_change_count}:7711"),
    }
}

/// Returns the HTTP address that corresponds to a gossip address.
pub(crate) fn http_address(gossip_address: &str) -> String {
    gossip_address.replace(":7711", ":7710")
}

/// Builds a member's contact record, which holds its addresses and a timestamp. `address` is the gossip
/// address.
pub(crate) fn build_contact(address: &str, stamp: Hlc) -> ContactRecord {
    ContactRecord { stamp, gossip: address.to_owned(), http: http_address(address) }
}

/// A priority queue of events, ordered by time and then by insertion order.
#[derive(Debug)]
pub(crate) struct EventQueue<T> {
    events: BTreeMap<(Duration, u64), T>,
    last_seq: u64,
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        Self { events: BTreeMap::new(), last_seq: 0 }
    }
}

impl<T> EventQueue<T> {
    /// Schedules an event. Events with the same time are returned in insertion order.
    pub(crate) fn push(&mut self, at: Duration, event: T) {
        self.last_seq += 1;
        self.events.insert((at, self.last_seq), event);
    }

    /// Returns the time of the next event.
    pub(crate) fn next_time(&self) -> Option<Duration> {
        self.events.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes and returns the next event, unless it is due after `deadline`.
    pub(crate) fn pop(&mut self, deadline: Duration) -> Option<(Duration, T)> {
        let first = self.events.first_entry()?;
        if first.key().0 > deadline {
            return None;
        }
        let ((at, _), event) = first.remove_entry();
        Some((at, event))
    }
}

/// Derives all random number generators of a run from one seed.
///
/// Each purpose has its own generator, so that a failing run can be minimized by removing faults from it.
/// With a single generator, each removal would change every later random value, and the failure would not
/// reproduce.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RngSource {
    seed: u64,
}

impl RngSource {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// Returns the generator for `purpose`. `index` distinguishes several generators with the same purpose.
    pub(crate) fn derive(&self, purpose: &str, index: [u64; 2]) -> StdRng {
        let mut hasher = blake3::Hasher::new();
        for number in std::iter::once(self.seed).chain(index) {
            hasher.update(&number.to_be_bytes());
        }
        hasher.update(purpose.as_bytes());
        StdRng::from_seed(*hasher.finalize().as_bytes())
    }
}
