//! What a node is at the moment: looking for its cluster, or a member with a store.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use blake3::Hash;
use gossip::coordinator::WriteLimits;
use gossip::core::{Event, GcStatus, ReplicatedBound, ServingState, Status};
use gossip::governor::GovernorStatus;
use gossip::meta::Meta;
use model::{ClusterId, ContextTokenKey, DigestKey, NodeId, WriterId};
use storage::{Flusher, Seq, Store, StoreError};
use tokio::sync::{Mutex, mpsc, watch};
use transport::Transport;

use super::disk::blocking_limiter::BlockingLimiter;
use super::disk::damage::{DamageTracker, Scrubber};
use super::disk::disk_space::DiskSpace;
use super::disk::files::NodeFiles;
use super::disk::watchdog::{OperationTracker, Watchdog};
use super::runtime::clock::{IncarnationClock, Timeline};
use super::runtime::pending_requests::PendingRequests;
use super::runtime::written_keys::WrittenKeyQueue;
use super::service::drill::DrillController;
use super::service::watches::Watches;
use super::startup::bootstrap::ForeignSeeds;
use super::telemetry::connectivity::PeerRefusals;
use super::telemetry::history::History;
use super::telemetry::latency::LatencyTracker;
use super::telemetry::metrics::MetricsCollector;
use super::telemetry::traces::Tracer;

/// A member at work: what clients' requests need of it.
pub struct ActiveMember {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// The cluster's digest key.
    pub digest_key: DigestKey,
    /// The cluster's key for context tokens.
    pub context_token_key: ContextTokenKey,
    /// This incarnation.
    pub incarnation: WriterId,
    /// What a coordinator accepts.
    pub limits: WriteLimits,
    /// Entries and tree.
    pub store: Arc<Store>,
    /// How the threads that answer clients get at the store.
    pub blocking: BlockingLimiter,
    /// Group commit.
    pub flusher: Flusher,
    /// Whether a write is acknowledged before it is on disk (durability "interval").
    pub acknowledge_early: bool,
    /// The clock.
    pub clock: Arc<IncarnationClock>,
    /// Moves frames and questions.
    pub transport: Transport,
    /// The protocol's mailbox.
    pub events: mpsc::Sender<Event>,
    /// What clients have written and the protocol is to tell on.
    pub written_keys: WrittenKeyQueue,
    /// The protocol's time.
    pub timeline: Timeline,
    /// What people see.
    pub status: watch::Receiver<Status>,
    /// The clients' writes under way.
    pub write_gate: WriteGate,
    /// Requests that wait for the protocol's answer.
    pub pending_requests: PendingRequests,
    /// The scrub.
    pub scrubber: Scrubber,
    /// Whoever follows keys.
    pub watches: Arc<Watches>,
    /// Peers that take no connection.
    pub peer_refusals: PeerRefusals,
    /// Seeds that belong to another cluster.
    pub foreign_seeds: ForeignSeeds,
    /// Tells the watchdog while a write waits for the clock's reservation.
    pub reservation_tracker: OperationTracker,
    /// What it keeps apart from the data.
    pub files: Arc<NodeFiles>,
}

/// A door that clients' writes pass, so that it can be known that none is under way.
#[derive(Debug, Default)]
pub struct WriteGate {
    in_flight: AtomicUsize,
    closed: AtomicBool,
    /// Held by the one writer that waits for the disk on a thread of its own; the others wait for this.
    pub(crate) disk_wait_lock: Mutex<()>,
}

/// A write under way.
#[derive(Debug)]
pub struct WritePermit<'a>(&'a WriteGate);

impl WriteGate {
    /// Passes the door; none when it is closed.
    pub fn enter(&self) -> Option<WritePermit<'_>> {
        // Counted before looking: whoever closes either sees this write or is seen by it.
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        let permit = WritePermit(self);
        (!self.closed.load(Ordering::SeqCst)).then_some(permit)
    }

    /// Lets no more in and waits until all are out.
    pub async fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        while self.in_flight.load(Ordering::SeqCst) > 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Lets writes in again.
    pub fn open(&self) {
        self.closed.store(false, Ordering::SeqCst);
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ActiveMember {
    /// Waits until all that can be read now is durable.
    pub async fn wait_all_durable(&self) -> Result<(), StoreError> {
        let written_seq = self.blocking.run(|| self.store.last_seq()).await;
        self.flusher.wait_durable(written_seq).await
    }

    /// Waits until a write may be acknowledged.
    pub async fn wait_until_acknowledgeable(&self, seq: Seq) -> Result<(), StoreError> {
        if self.acknowledge_early {
            return Ok(());
        }
        self.flusher.wait_durable(seq).await
    }

    /// Where a write would have to wait for the disk, waits off the runtime's threads: others are answered meanwhile. [`BlockingLimiter`] is
    /// for what is mostly over at once. Here all writers wait, and long: they would take every place there from those who read.
    pub async fn wait_for_write_capacity(&self) {
        if self.store.has_write_capacity() {
            return;
        }
        let _guard = self.write_gate.disk_wait_lock.lock().await;
        if !self.store.has_write_capacity() {
            let store = Arc::clone(&self.store);
            // Of a panic the write itself tells.
            let _ = tokio::task::spawn_blocking(move || store.wait_for_write_capacity()).await;
        }
    }
}

/// The node at this moment.
pub struct NodeState {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Where its HTTP API is reached.
    pub http: String,
    /// Where it is reached for frames.
    pub gossip: String,
    /// What a coordinator accepts.
    pub limits: WriteLimits,
    /// When the process began, about.
    pub started_at: Instant,
    /// How long clients' requests take.
    pub latency: LatencyTracker,
    /// How things stood over the last hour.
    pub history: History,
    /// What was found damaged since the process began.
    pub damage: DamageTracker,
    /// What it measures of itself.
    pub metrics: MetricsCollector,
    /// Room on its disk.
    pub disk_space: DiskSpace,
    /// Detects a disk that hangs.
    pub watchdog: Arc<Watchdog>,
    /// Where spans go, if anywhere.
    pub tracer: Option<Arc<Tracer>>,
    /// Holds it apart from the others, where that is allowed.
    pub drills: DrillController,
    transport: Transport,
    phase: RwLock<Phase>,
}

enum Phase {
    Starting(String),
    Member(Arc<ActiveMember>),
}

impl NodeState {
    /// A node that looks for its cluster.
    pub fn new(
        node: NodeId,
        name: String,
        (http, gossip): (String, String),
        limits: WriteLimits,
        (drills, metrics, transport): (DrillController, MetricsCollector, Transport),
        tracer: Option<Arc<Tracer>>,
    ) -> Self {
        let phase = RwLock::new(Phase::Starting("starting".into()));
        let (latency, damage) = (LatencyTracker::default(), DamageTracker::default());
        let (started_at, history, disk_space) = (Instant::now(), History::default(), DiskSpace::default());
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
            disk_space,
            watchdog: Arc::default(),
            tracer,
            transport,
            drills,
            phase,
        }
    }

    /// Hashes of the access tokens that follow from the cluster's secrets.
    pub fn operator_token_hashes(&self) -> Vec<Hash> {
        self.transport.keys().map(|keys| keys.operator_token_hashes().to_vec()).unwrap_or_default()
    }

    /// The member, if it is one.
    pub fn member(&self) -> Option<Arc<ActiveMember>> {
        match &*self.phase.read().unwrap_or_else(PoisonError::into_inner) {
            Phase::Starting(_) => None,
            Phase::Member(member) => Some(Arc::clone(member)),
        }
    }

    /// Why it is not a member yet.
    pub fn startup_status(&self) -> String {
        match &*self.phase.read().unwrap_or_else(PoisonError::into_inner) {
            Phase::Starting(reason) => reason.clone(),
            Phase::Member(_) => String::new(),
        }
    }

    /// It still looks for its cluster, or opens its store; the text says what it waits for.
    pub fn set_starting(&self, reason: String) {
        *self.phase.write().unwrap_or_else(PoisonError::into_inner) = Phase::Starting(reason);
    }

    /// It is a member now.
    pub fn set_member(&self, member: Arc<ActiveMember>) {
        *self.phase.write().unwrap_or_else(PoisonError::into_inner) = Phase::Member(member);
    }
}

/// What people see of a member before its protocol has spoken.
pub fn initial_status(meta: &Meta) -> Status {
    Status {
        cluster: meta.cluster,
        node: meta.node,
        name: meta.name.clone(),
        serving: ServingState::Behind,
        membership: meta.membership.version(),
        members: Vec::new(),
        last_exchange: gossip::core::LastExchange::default(),
        majority_repair: gossip::core::MajorityRepairStatus::default(),
        pairs: Vec::new(),
        converged_ms: Some(meta.converged_ms).filter(|time_ms| *time_ms > 0),
        majority_synced_ms: None,
        removed: Arc::default(),
        governor: GovernorStatus::default(),
        repairs: Vec::new(),
        checks: 0,
        session_outcomes: BTreeMap::new(),
        session_failures: BTreeMap::new(),
        totals: api::RepairTotals::default(),
        gc: GcStatus::default(),
        leaving: None,
        replicated: ReplicatedBound::default(),
        has_complete_data: false,
        quarantine_pending: meta.quarantine_pending,
        recovered_from_all_behind: false,
        store_error: None,
    }
}

/// The status of a member to which nothing has happened: for tests of what is shown.
#[cfg(test)]
pub(crate) fn test_status() -> Status {
    initial_status(&Meta {
        node: NodeId(1),
        name: "a".into(),
        cluster: ClusterId([9; 16]),
        digest_key: DigestKey([7; 32]),
        membership: gossip::membership::Membership::default(),
        promises: Default::default(),
        caught_up: true,
        stability: Default::default(),
        last_identical_ms: Default::default(),
        converged_ms: 0,
        quarantine_pending: false,
    })
}
