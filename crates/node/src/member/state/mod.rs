//! The state shared by the parts of a running member.
//!
//! `NodeState` lives as long as the process. It holds an `ActiveMember` once the node belongs to a cluster
//! and has opened its store.

pub mod damage;
pub mod decisions;
pub mod drill;
pub mod fleet;
pub mod foreign_seeds;
pub mod latency;
pub mod loss;
pub mod peer_refusals;
pub mod pending_requests;
mod quotas;
pub mod roster;
pub mod samples;
pub mod written_keys;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use blake3::Hash;
use gossip::core::{Event, GcStatus, ReplicatedBound, ServingState, Status};
use gossip::meta::Meta;
use gossip::repair::governor::GovernorStatus;
use model::{Hlc, NodeId, WriterId};
use parking_lot::RwLock;
use requests::coordinator::WriteLimits;
use requests::quotas::Quotas;
use settings::{Consistency, Settings};
use tokio::sync::{Mutex, mpsc, watch};
use transport::Transport;

use self::damage::DamageTracker;
use self::decisions::DecisionQueue;
use self::drill::DrillController;
use self::fleet::Fleet;
use self::foreign_seeds::ForeignSeeds;
use self::latency::LatencyTracker;
use self::peer_refusals::PeerRefusals;
use self::pending_requests::PendingRequests;
use self::samples::History;
use self::written_keys::WrittenKeyQueue;
use super::history::ChangeHistory;
use crate::host::clock::{IncarnationClock, MonotonicClock};
use crate::host::disk::files::NodeFiles;
use crate::host::disk::watchdog::{OperationTracker, Watchdog};
use crate::host::traces::Tracer;
use crate::replica::metrics::MetricsCollector;
use crate::replica::{Replica, Supervisor};

/// This node's state as a cluster member, which request handlers use. Each incarnation (one run of the node
/// as a member) has its own instance.
pub struct ActiveMember {
    /// The local copy of the data. A request that only reads local data needs no other field.
    pub replica: Arc<Replica>,
    /// The random writer ID of this incarnation. It is part of the ID of every write that this node
    /// coordinates.
    pub incarnation: WriterId,
    /// The limits on client writes.
    pub limits: WriteLimits,
    pub quotas: Quotas,
    /// The hybrid logical clock that timestamps writes.
    pub clock: Arc<IncarnationClock>,
    pub transport: Transport,
    /// Sends events to the protocol thread, which runs the gossip state machine.
    pub events: mpsc::Sender<Event>,
    /// The keys that clients have written. They wait here until the protocol pushes them to the peers.
    pub written_keys: WrittenKeyQueue,
    pub decisions: DecisionQueue,
    /// Supplies the protocol's monotonic time.
    pub monotonic_clock: MonotonicClock,
    /// The latest status published by the protocol thread.
    pub status: watch::Receiver<Status>,
    /// Whether the node has been leaving at any time in this incarnation. An eviction clears that from `status`.
    pub was_leaving: AtomicBool,
    pub write_gate: WriteGate,
    /// The requests that are waiting for a response from the protocol thread.
    pub pending_requests: PendingRequests,
    /// The peers that refuse connections from this node.
    pub peer_refusals: PeerRefusals,
    /// The seeds (the addresses in `--join`) that belong to another cluster.
    pub foreign_seeds: ForeignSeeds,
    /// The clock issues timestamps only up to a limit that it has saved on disk, so client writes may wait
    /// for that save. This tracker lets the disk watchdog detect a save that hangs.
    pub clock_save_tracker: OperationTracker,
    pub files: Arc<NodeFiles>,
}

/// Counts in-flight client writes, so that the node can reject new writes and wait for the remaining ones to
/// finish.
#[derive(Debug, Default)]
pub struct WriteGate {
    in_flight: Arc<AtomicUsize>,
    closed: AtomicBool,
    /// Only the writer that holds this lock waits for the disk on a blocking thread. Other writers queue on
    /// the lock and occupy no thread.
    pub(crate) disk_wait_lock: Mutex<()>,
}

/// A guard that counts one write as in flight until it is dropped.
#[derive(Debug)]
pub struct WritePermit(Arc<AtomicUsize>);

impl WriteGate {
    /// Registers a write, or returns `None` if the gate is closed.
    pub fn enter(&self) -> Option<WritePermit> {
        // The increment precedes the check, so either `close` sees this write or this write sees the closed
        // gate.
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        let permit = WritePermit(Arc::clone(&self.in_flight));
        (!self.closed.load(Ordering::SeqCst)).then_some(permit)
    }

    /// Rejects new writes and waits until all in-flight writes have finished.
    pub async fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        while self.in_flight.load(Ordering::SeqCst) > 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Admits writes again.
    pub fn open(&self) {
        self.closed.store(false, Ordering::SeqCst);
    }
}

impl Clone for WritePermit {
    fn clone(&self) -> Self {
        self.0.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(&self.0))
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ActiveMember {
    /// Returns whether the store has found damage, or could not read all records when it opened. Nobody then knows which
    /// keys are affected.
    pub fn has_unhandled_damage(&self) -> bool {
        self.replica.store.has_found_damage() || !self.replica.store.open_report().is_healthy()
    }

    /// Waits until the store can accept a write without blocking on the disk. The wait occupies no worker
    /// thread, so other requests are still served.
    ///
    /// This does not use `BlockingLimiter`, which is meant for short operations. Every writer may wait here
    /// for a long time, so writers would take all of the limiter's permits and starve reads.
    pub async fn wait_for_write_capacity(&self) {
        if self.replica.store.has_write_capacity() {
            return;
        }
        let _guard = self.write_gate.disk_wait_lock.lock().await;
        if !self.replica.store.has_write_capacity() {
            let store = Arc::clone(&self.replica.store);
            let operations = Arc::clone(&self.replica.supervisor.watchdog.client_operations);
            // A panic can be ignored here, because the write that follows reports the failure.
            let _ = tokio::task::spawn_blocking(move || operations.track(|| store.wait_for_write_capacity()))
                .await;
        }
    }
}

/// The state of a node that lives as long as its process.
pub struct NodeState {
    pub node: NodeId,
    pub name: String,
    /// The advertised address of the HTTP API.
    pub http: String,
    /// The advertised gossip address.
    pub gossip: String,
    /// The limits on client writes.
    pub limits: WriteLimits,
    /// The approximate start time of the process.
    pub started_at: Instant,
    /// The latency of client requests.
    pub latency: Arc<LatencyTracker>,
    /// Samples of the node's status over the last hour.
    pub history: History,
    /// The storage damage found since the process started.
    pub damage: DamageTracker,
    pub metrics: MetricsCollector,
    /// The number of events that the protocol thread has handled.
    pub protocol_events: AtomicU64,
    pub consistency: Consistency,
    /// The values of the settings that must be equal on all members.
    pub shared_settings: BTreeMap<String, String>,
    /// The number of requests whose writes have proceeded without a majority.
    pub degraded_writes: AtomicU64,
    pub supervisor: Arc<Supervisor>,
    /// The supervisor's watchdog, which detects a disk that hangs.
    pub watchdog: Arc<Watchdog>,
    /// Records spans. `None` if tracing is disabled.
    pub tracer: Option<Arc<Tracer>>,
    /// Runs drills if the settings allow them. A drill isolates this node from its peers for a limited time.
    pub drills: DrillController,
    pub fleet: Fleet,
    pub changes: Arc<ChangeHistory>,
    pub(super) transport: Transport,
    phase: RwLock<Phase>,
}

/// A node's identity and advertised addresses.
pub struct NodeIdentity {
    pub node: NodeId,
    pub name: String,
    pub http: String,
    pub gossip: String,
}

/// The components that a `NodeState` takes over.
pub struct NodeParts<'a> {
    pub drills: DrillController,
    pub metrics: MetricsCollector,
    pub changes: Arc<ChangeHistory>,
    pub tracer: Option<Arc<Tracer>>,
    pub settings: &'a Settings,
}

enum Phase {
    /// The text describes the current startup step.
    Starting(String),
    Member(Arc<ActiveMember>),
}

impl NodeState {
    /// Creates the state of a node that is starting and is not a member yet.
    pub fn new(
        identity: NodeIdentity,
        limits: WriteLimits,
        NodeParts { drills, metrics, changes, tracer, settings }: NodeParts<'_>,
        supervisor: Arc<Supervisor>,
        transport: Transport,
    ) -> Self {
        let NodeIdentity { node, name, http, gossip } = identity;
        let phase = RwLock::new(Phase::Starting("starting".into()));
        let (latency, damage) = (Arc::default(), DamageTracker::default());
        let (started_at, history) = (Instant::now(), History::default());
        Self {
            node,
            name,
            http,
            gossip,
            limits,
            started_at,
            latency,
            history,
            damage,
            metrics,
            protocol_events: AtomicU64::new(0),
            consistency: settings.consistency,
            shared_settings: settings.shared_values(),
            degraded_writes: AtomicU64::new(0),
            watchdog: Arc::clone(&supervisor.watchdog),
            supervisor,
            fleet: Fleet::default(),
            changes,
            tracer,
            transport,
            drills,
            phase,
        }
    }

    /// Returns the hashes of the operator tokens, which are the access tokens derived from the cluster
    /// secrets.
    pub fn operator_token_hashes(&self) -> Vec<Hash> {
        self.transport.keys().map(|keys| keys.operator_token_hashes().to_vec()).unwrap_or_default()
    }

    /// Returns the active member's state, or `None` while the node is starting.
    pub fn member(&self) -> Option<Arc<ActiveMember>> {
        match &*self.phase.read() {
            Phase::Starting(_) => None,
            Phase::Member(member) => Some(Arc::clone(member)),
        }
    }

    /// Describes the current startup step, or returns an empty string if the node is a member.
    pub fn startup_status(&self) -> String {
        match &*self.phase.read() {
            Phase::Starting(reason) => reason.clone(),
            Phase::Member(_) => String::new(),
        }
    }

    /// Marks the node as starting: it is looking for its cluster or opening its store. `reason` describes the
    /// current step.
    pub fn set_starting(&self, reason: String) {
        *self.phase.write() = Phase::Starting(reason);
    }

    /// Marks the node as a running member.
    pub fn set_member(&self, member: Arc<ActiveMember>) {
        *self.phase.write() = Phase::Member(member);
    }
}

/// Returns the placeholder status that applies until the protocol thread publishes a real one.
pub fn initial_status(meta: &Meta) -> Status {
    Status {
        cluster: meta.cluster,
        node: meta.node,
        name: meta.name.clone(),
        started_at: Hlc::ZERO,
        // `Behind` means that the node may lack data, so it answers 503.
        serving: ServingState::Behind,
        catch_up: None,
        clock_error_ms: None,
        is_clock_ahead_of_a_peer: false,
        membership_version: meta.membership.member_set_hash(),
        members: Vec::new(),
        last_exchange: gossip::core::LastExchange::default(),
        majority_repair: gossip::core::MajorityRepairStatus::default(),
        pairs: Vec::new(),
        converged_ms: Some(meta.converged_ms).filter(|time_ms| *time_ms > 0),
        removed: Arc::default(),
        governor: GovernorStatus::default(),
        repairs: Vec::new(),
        equal_root_sessions: 0,
        session_outcomes: BTreeMap::new(),
        session_failures: BTreeMap::new(),
        totals: api::RepairTotals::default(),
        gc: GcStatus::default(),
        decisions: gossip::core::DecisionStatus::default(),
        leaving: None,
        // The time up to which this node's data is known to exist on another member.
        replicated_bound: ReplicatedBound::default(),
        has_complete_data: false,
        quarantine_pending: meta.quarantine_pending,
        recovered_after_all_members_were_behind: false,
        store_error: None,
    }
}

/// Returns the status of a newly started member, for tests of status reporting.
#[cfg(test)]
pub(crate) fn test_status() -> Status {
    initial_status(&Meta {
        node: NodeId(1),
        name: "a".into(),
        cluster: model::ClusterId([9; 16]),
        digest_key: model::DigestKey([7; 32]),
        membership: gossip::membership::Membership::default(),
        promises: Default::default(),
        caught_up: true,
        stability: Default::default(),
        last_identical_ms: Default::default(),
        converged_ms: 0,
        quarantine_pending: false,
    })
}
