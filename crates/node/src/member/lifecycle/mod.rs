//! Starts and stops a member: acquires its data directory and ports, finds its cluster, opens its store, and runs one
//! incarnation after another.

mod bootstrap;
mod client_server;
mod duplicate_node;
mod open_store;
mod rejoin;
mod resources;
mod second_cluster;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use command::exit::FatalError;
use command::test_timeouts::suspicion_timeout;
use gossip::bootstrap::{JoinRequest, WireVersions};
use gossip::core::{Core, CoreConfig, Env};
use gossip::liveness::LivenessConfig;
use gossip::meta::Meta;
use gossip::policy::identity::{self, PreviousWriters};
use gossip::policy::reopen::ReopenBackoff;
use gossip::policy::startup::first_timestamp;
use gossip::repair::SessionConfig;
use gossip::repair::governor::GovernorConfig;
use gossip::wire::WIRE_VERSION;
use http_api::ClientDrain;
use model::WriterId;
use parking_lot::Mutex;
use requests::coordinator::WriteLimits;
use requests::quotas::Quotas;
use service::Service;
use settings::Settings;
use storage::Engine;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use transport::{Inbox, Transport};

use self::resources::NodeResources;
use super::history::{ChangeHistory, RollbackDetector};
use super::runtime::protocol::{ProtocolDriver, ProtocolOutput};
use super::runtime::upstream;
use super::service::{MemberService, quorum};
use super::state::drill::DrillController;
use super::state::roster::SharedRoster;
use super::state::written_keys::WrittenKeyQueue;
use super::state::{ActiveMember, NodeIdentity, NodeParts, NodeState, WriteGate, damage, initial_status};
use super::telemetry::readiness;
use crate::host::clock::{IncarnationClock, SharedClock, wall_ms};
use crate::host::disk::files::{NodeFiles, refuse_follower_directory};
use crate::host::disk::watchdog::DiskOperation;
use crate::host::ports::stop_after_drain;
use crate::host::{security, traces};
use crate::replica::metrics::MetricsCollector;
use crate::replica::{Replica, ReplicaParts, Supervisor};

/// The capacity of the protocol thread's event channel. Request handlers and the task that polls the seeds
/// send to it.
const EVENT_QUEUE_CAPACITY: usize = 1_024;
/// How long a shutdown waits for in-flight client writes. The same limit then applies to sending the queued
/// frames.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

fn random_bytes<const N: usize>() -> [u8; N] {
    rand::random()
}

/// Why [`run`] returned without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeExit {
    /// Shutdown was requested, or the node has left its cluster.
    Stopped,
    /// The node must run again in a new process, to join its cluster as a new member.
    Restart,
}

/// Why an incarnation ended without an error.
enum IncarnationExit {
    /// Shutdown was requested.
    Stopped,
    /// The node has left its cluster.
    LeftCluster,
    /// The node was evicted, has completed its quarantine file, and either was leaving or is configured to rejoin.
    Evicted,
    /// The node was the only member of a cluster without data. It abandoned that cluster in order to join the
    /// cluster of its seeds or of its former peers.
    ClusterDissolved,
    /// The store has stopped, and the next incarnation opens it again. After a damaged record, the storage engine stays
    /// open, and is reused.
    StoreStopped(Option<Arc<dyn Engine>>),
}

/// The cancellation tokens for the stages of stopping a node.
#[derive(Clone, Copy)]
struct StopSignals<'a> {
    /// Cancelled from outside, to request a shutdown.
    shutdown: &'a CancellationToken,
    /// Cancelled by the node, to stop serving clients.
    draining: &'a CancellationToken,
    /// Cancelled once the clients' last connection has closed or was aborted.
    drained: &'a CancellationToken,
}

/// The resources of a node that live as long as the process, across incarnations and changes of cluster.
pub(crate) struct Node {
    settings: Settings,
    files: Arc<NodeFiles>,
    clock: Arc<SharedClock>,
    transport: Transport,
    node_state: Arc<NodeState>,
    join_request: JoinRequest,
    client_drain: ClientDrain,
    reopen_backoff: Mutex<ReopenBackoff>,
}

/// Runs a member until `shutdown` is cancelled. `into_service` completes the member's part of the service.
pub async fn run<S: Service>(
    settings: Settings,
    supervisor: &Arc<Supervisor>,
    shutdown: CancellationToken,
    into_service: fn(MemberService) -> S,
) -> Result<NodeExit, FatalError> {
    refuse_follower_directory(&settings.data_dir)?;
    if !open_store::wait_for_data_dir(&settings, &shutdown).await {
        return Ok(NodeExit::Stopped);
    }
    // The transport's *durability gate* holds back an outgoing frame until the writes in it are durable. The
    // gate reaches the store through `NodeState`, which in turn needs the transport's bound address.
    // `node_state_cell` is filled in later, which breaks this cycle.
    let node_state_cell: Arc<std::sync::OnceLock<Arc<NodeState>>> = Arc::default();
    let gate = resources::durability_gate(Arc::clone(&node_state_cell));
    let acquire = NodeResources::acquire(&settings, supervisor, gate);
    let Some(resources) = shutdown.run_until_cancelled(acquire).await.transpose()? else {
        return Ok(NodeExit::Stopped);
    };
    let NodeResources { files, meta, node: node_id, runtime: _runtime, listeners, transport, mut inbox } =
        resources;
    let bound_http_address = listeners.http.local_addr().unwrap_or(settings.http);
    let bound_redis_address = listeners.redis.as_ref().and_then(|listener| listener.local_addr().ok());
    let name = meta.as_ref().map_or_else(|| settings.name.to_string(), |meta| meta.name.clone());
    if name != settings.name.to_string() {
        tracing::warn!(%name, "the data directory stores a different node name; using the stored name");
    }
    let changes = ChangeHistory::start(&settings, &files, meta.is_none())?;
    let clock = files.open_clock()?;
    let limits = WriteLimits {
        value_bytes_max: usize::try_from(settings.value_bytes_max).unwrap_or(usize::MAX),
        ..WriteLimits::default()
    };
    let draining = CancellationToken::new();
    let https = security::https::start(&settings, &draining).await?;
    let certificate_resolver = https.as_ref().map(|https| Arc::clone(&https.resolver));
    let tls = https.map(|https| https.config);
    let bound_gossip_address = transport.local_address();
    let (gossip_address, http_address) = (
        settings.advertised_gossip_address(bound_gossip_address),
        settings.advertised_http_address(bound_http_address, bound_gossip_address),
    );
    // A *drill* is a simulated partition: an operator isolates this node for a limited time.
    let drills = DrillController::new(name.clone(), settings.allow_drills, transport.clone());
    let node_identity = NodeIdentity {
        node: node_id,
        name: name.clone(),
        http: http_address.clone(),
        gossip: gossip_address.clone(),
    };
    let metrics =
        MetricsCollector::new(Some(&settings.data_dir), Some(transport.clone()), certificate_resolver);
    let (tracer, exporter) = traces::start_exporter(&settings, &name)?.unzip();
    let parts = NodeParts { drills, metrics, changes, tracer, settings: &settings };
    let node_state = NodeState::new(node_identity, limits, parts, Arc::clone(supervisor), transport.clone());
    let node_state = Arc::clone(node_state_cell.get_or_init(|| Arc::new(node_state)));
    transport.set_rpc_handler(quorum::digest_request_handler(&node_state));
    let join_request = JoinRequest {
        node: node_id,
        name,
        gossip: gossip_address,
        http: http_address,
        wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
        // The `found` setting controls whether this node may found (create) a new cluster.
        can_found: settings.can_found(),
        cluster: None,
    };
    let client_drain = ClientDrain::new(settings.drain_time);
    let node = Node {
        settings,
        files,
        clock,
        transport,
        node_state,
        join_request,
        client_drain,
        reopen_backoff: Default::default(),
    };
    let data_dir = settings::values::absolute_path(&node.settings.data_dir);
    tracing::info!(name = %node.join_request.name, id = %node_id, http = %bound_http_address, gossip = %node.transport.local_address(), redis = bound_redis_address.map(tracing::field::display), data = %data_dir.display(), cache_mib = node.settings.cache_memory >> 20, "starting");
    let roster = SharedRoster::start(
        &node.node_state,
        &node.files,
        node.settings.followers_forget_after,
        draining.clone(),
    )
    .await;
    upstream::spawn(&node.node_state, &roster, &node.settings, draining.clone())?;
    let drained = node.spawn_client_server(into_service, listeners, tls, &draining);
    readiness::log_if_removed(meta.as_ref().filter(|_| !node.settings.rejoin));
    // The marker lets a later start detect that the data volume is not mounted.
    let is_marker_needed = !node.settings.require_data && !node.settings.rejoin;
    supervisor.track_opening(|| node.files.write_volume_marker(is_marker_needed));
    let node_state = Arc::clone(&node.node_state);
    let is_ready = move || node_state.not_ready_reason().is_none();
    let stop = &supervisor.stop;
    stop_after_drain(shutdown, stop.clone(), node.client_drain.clone(), is_ready);
    let stop_signals = StopSignals { shutdown: stop, draining: &draining, drained: &drained };
    let result = node.run_until_shutdown(meta, &mut inbox, stop_signals).await;
    stop.cancel();
    draining.cancel();
    drained.cancelled().await;
    tokio::join!(roster.save(), node.transport.shutdown(DRAIN_TIMEOUT), traces::shutdown_exporter(exporter));
    let result = close_store(&node.node_state, result).await;
    Arc::clone(&node.node_state.changes).close(node.node_state.member().is_some()).await;
    if let Some(member) = node.node_state.member() {
        let _ = tokio::task::spawn_blocking(move || member.replica.store.prepare_for_restart()).await;
    }
    result
}

/// Flushes and closes the store, and records that the shutdown was clean. An error in `result` takes precedence.
async fn close_store(
    node_state: &NodeState,
    result: Result<NodeExit, FatalError>,
) -> Result<NodeExit, FatalError> {
    let Some(member) = node_state.member() else { return result };
    let flushed = tokio::task::spawn_blocking(move || member.replica.store.record_clean_stop()).await;
    let exit = result?;
    match flushed {
        Ok(Ok(())) => Ok(exit),
        Ok(Err(error)) => Err(FatalError::Failed(error.to_string())),
        Err(error) => Err(FatalError::Failed(format!("the final flush did not finish: {error}"))),
    }
}

impl Node {
    /// Finds a cluster if the node has none, then runs one incarnation after another until the node shuts
    /// down or leaves.
    async fn run_until_shutdown(
        &self,
        mut meta: Option<Meta>,
        inbox: &mut Inbox,
        stop_signals: StopSignals<'_>,
    ) -> Result<NodeExit, FatalError> {
        let shutdown = stop_signals.shutdown;
        let had_left_at_start = meta.as_ref().is_some_and(Meta::has_left);
        let (mut is_process_restart, mut reusable_engine) = (meta.is_some(), None);
        loop {
            let member_meta = match meta.take() {
                Some(member_meta) => member_meta,
                None => {
                    let new_meta = tokio::select! {
                        () = shutdown.cancelled() => return Ok(NodeExit::Stopped),
                        new_meta = bootstrap::find_cluster(self, inbox) => new_meta?,
                    };
                    self.save_meta(&new_meta)?;
                    self.forget_former_peers();
                    new_meta
                }
            };
            match self
                .run_incarnation(member_meta, reusable_engine.take(), is_process_restart, inbox, stop_signals)
                .await?
            {
                IncarnationExit::Stopped => return Ok(NodeExit::Stopped),
                IncarnationExit::LeftCluster => {
                    return self.handle_left_cluster(had_left_at_start, shutdown).await;
                }
                IncarnationExit::Evicted => return self.handle_eviction(),
                IncarnationExit::ClusterDissolved => {
                    self.files.remove_cluster_data()?;
                    self.node_state.damage.loss.discard(&self.files);
                    // The values of one cluster must not be restored in another.
                    let _ =
                        tokio::time::timeout(DRAIN_TIMEOUT, self.node_state.changes.purge(Vec::new())).await;
                }
                IncarnationExit::StoreStopped(released_engine) => {
                    (meta, reusable_engine) = (self.files.load_meta()?, released_engine)
                }
            }
            // The restart checks apply only to the first incarnation of the process. They look for a second
            // process with this node's identity, and for seeds that belong to another cluster.
            is_process_restart = false;
        }
    }

    fn save_meta(&self, meta: &Meta) -> Result<(), FatalError> {
        self.files.save_meta(meta).map_err(|error| self.files.unusable_dir_error(error))
    }

    /// Returns a random writer ID, which identifies a new incarnation. The previous ID is reused only if a
    /// test has disabled a safety rule.
    fn next_writer_id(&self, after_data_loss: bool) -> WriterId {
        let last_writer = self.node_state.member().map(|member| member.incarnation);
        let previous =
            PreviousWriters { before_data_loss: last_writer.filter(|_| after_data_loss), stored: None };
        identity::writer_id(previous, self.node_state.limits.rules, || WriterId(rand::random()))
    }

    /// Runs one incarnation. `reusable_engine` is set if the previous incarnation ended because of a damaged
    /// record. `is_process_restart` is true if the process has just started with existing member metadata.
    async fn run_incarnation(
        &self,
        meta: Meta,
        reusable_engine: Option<Arc<dyn Engine>>,
        is_process_restart: bool,
        inbox: &mut Inbox,
        stop_signals: StopSignals<'_>,
    ) -> Result<IncarnationExit, FatalError> {
        let incarnation = self.next_writer_id(reusable_engine.is_some());
        let Some(opened) = self.open_store(meta, reusable_engine, stop_signals.shutdown).await? else {
            return Ok(IncarnationExit::Stopped);
        };
        let open_store::OpenedStore { store, meta, open_started_ms } = opened;
        let clock = IncarnationClock::new(&self.clock);
        // Issuing the first timestamp can fail, because the clock must persist an upper bound (its
        // *reservation*) before it issues timestamps.
        let start_timestamp = first_timestamp(&meta, &clock, wall_ms(), self.node_state.limits.rules)
            .ok_or_else(|| self.files.unusable_dir_error("the clock's reservation cannot be written"))?;
        // The contact record announces this node's addresses to the other members.
        let contact = self.join_request.contact(start_timestamp);
        // Give the transport the identity that it presents to peers.
        self.set_identity(&meta, incarnation, &contact, is_process_restart).await?;
        let (events_tx, events_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (status_tx, status_rx) = watch::channel(initial_status(&meta));
        let (serving_tx, serving) = watch::channel(false);
        let node_state = Arc::downgrade(&self.node_state);
        let parts = ReplicaParts {
            cluster: meta.cluster,
            digest_key: meta.digest_key.clone(),
            store,
            run_id: incarnation,
            open_started_ms,
            serving,
            expiry_clock: Arc::clone(&clock.expiry),
            contact: Box::new(move || node_state.upgrade().map(|state| state.contact()).unwrap_or_default()),
        };
        let NodeState { supervisor, metrics, .. } = &*self.node_state;
        let replica = Replica::start(parts, supervisor, metrics, stop_signals.draining)?;
        replica.spawn_scrub_thread()?;
        let (clock, monotonic_clock, limits) =
            (Arc::new(clock), replica.monotonic_clock, self.node_state.limits);
        let member = Arc::new(ActiveMember {
            quotas: Quotas::new(&replica.store),
            replica,
            incarnation,
            limits,
            clock,
            transport: self.transport.clone(),
            events: events_tx,
            written_keys: WrittenKeyQueue::default(),
            decisions: Default::default(),
            monotonic_clock,
            status: status_rx,
            was_leaving: false.into(),
            write_gate: WriteGate::default(),
            pending_requests: Default::default(),
            peer_refusals: Default::default(),
            foreign_seeds: Default::default(),
            clock_save_tracker: self.node_state.watchdog.tracker(DiskOperation::ClockSave),
            files: Arc::clone(&self.files),
        });
        let env =
            Env { now: member.monotonic_clock.now(), store: &member.replica.store, clock: &*member.clock };
        let rollback_detector = RollbackDetector::new(&meta);
        let was_caught_up = meta.caught_up;
        let (core, initial_actions) = Core::start(self.core_config(), meta, contact, rand::random(), env);
        let protocol = ProtocolDriver {
            core,
            member: Arc::clone(&member),
            node_state: Arc::clone(&self.node_state),
            transport: self.transport.clone(),
            files: Arc::clone(&self.files),
            status: status_tx,
            serving: serving_tx,
            join_replies: BTreeMap::new(),
            io_runtime: tokio::runtime::Handle::current(),
            replica_spans: traces::ReplicaSpans::default(),
            rollback_detector,
            was_caught_up,
            has_left: false,
        };
        self.run_protocol(protocol, initial_actions, inbox, events_rx, is_process_restart, stop_signals).await
    }

    /// Runs the protocol on a dedicated thread until the incarnation ends for one of these reasons:
    ///
    /// - The node shuts down.
    /// - The store has stopped, and can be opened again.
    /// - The node must switch to the cluster of its seeds or former peers, or rejoin or exit after an eviction.
    /// - Another process has this node's identity.
    /// - The thread exits.
    async fn run_protocol(
        &self,
        protocol: ProtocolDriver,
        initial_actions: Vec<gossip::core::Action>,
        inbox: &mut Inbox,
        events_rx: mpsc::Receiver<gossip::core::Event>,
        is_process_restart: bool,
        stop_signals: StopSignals<'_>,
    ) -> Result<IncarnationExit, FatalError> {
        let StopSignals { shutdown, draining, drained } = stop_signals;
        let member = Arc::clone(&protocol.member);
        let meta = protocol.core.meta();
        let founded_at =
            meta.membership.addition(meta.node).map(|addition| addition.added_at).unwrap_or_default();
        self.pause_serving_if_just_founded(founded_at);
        self.node_state.set_member(Arc::clone(&member));
        damage::DamageTracker::spawn_recovery_check(&self.node_state, &member);
        member.spawn_quota_counter(draining.clone());
        if let Some(tracer) = &self.node_state.tracer {
            traces::spawn_repair_tracing(tracer, member.status.clone());
        }
        let stop_protocol = CancellationToken::new();
        let owned_inbox = std::mem::replace(inbox, Inbox::closed());
        let (result_tx, mut result_rx) = oneshot::channel();
        let stop_requested = stop_protocol.clone();
        std::thread::Builder::new()
            .name("protocol".into())
            .spawn(move || {
                // This runtime has no I/O driver, so its tasks must not open sockets. The transport has its own.
                let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
                let result = match runtime {
                    Ok(runtime) => runtime.block_on(protocol.run(
                        initial_actions,
                        owned_inbox,
                        events_rx,
                        stop_requested,
                    )),
                    Err(error) => Err(error.to_string()),
                };
                let _ = result_tx.send(result);
            })
            .map_err(|error| FatalError::Failed(format!("cannot start the protocol thread: {error}")))?;
        let exit = tokio::select! {
            () = shutdown.cancelled() => Ok(IncarnationExit::Stopped),
            engine = damage::wait_until_must_reopen(&member, &self.reopen_backoff) => Ok(IncarnationExit::StoreStopped(engine)),
            dissolved = bootstrap::wait_until_must_dissolve(self, &member, is_process_restart) => dissolved.map(|()| IncarnationExit::ClusterDissolved),
            called = self.wait_until_former_peers_call(&member, founded_at) => called.map(|()| IncarnationExit::ClusterDissolved),
            () = self.wait_until_eviction_ends_incarnation(&member) => Ok(IncarnationExit::Evicted),
            duplicate_error = self.wait_until_duplicate_detected(&member) => Err(duplicate_error),
            result = &mut result_rx => return to_incarnation_exit(result),
        };
        // Open requests finish first, because they need the protocol to reach other members.
        if matches!(exit, Ok(IncarnationExit::Stopped)) {
            draining.cancel();
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, member.write_gate.close()).await;
            drained.cancelled().await;
        }
        stop_protocol.cancel();
        match result_rx.await {
            Ok(Ok(output)) => *inbox = output.inbox,
            other => return to_incarnation_exit(other),
        }
        exit
    }

    fn core_config(&self) -> CoreConfig {
        let settings = &self.settings;
        let sessions = SessionConfig {
            enabled: settings.anti_entropy,
            interval: settings.repair_interval,
            diff_preference: settings.repair_method,
            ..SessionConfig::default()
        };
        // A *rumor* spreads a new write by gossip.
        let fanout = if settings.rumors { settings.fanout } else { 0 };
        // The *governor* is the component that throttles repair traffic.
        let governor = GovernorConfig {
            max_bytes_per_second: settings.repair_max_bytes_per_second,
            adaptive: settings.repair_governor,
        };
        // The `forget_*` settings control the garbage collection of tombstones.
        let (gc_enabled, purge_grace) = (settings.forget_deletes, settings.forget_grace);
        let mut liveness = LivenessConfig::default();
        liveness.suspect_to_down_after = suspicion_timeout(liveness.suspect_to_down_after);
        CoreConfig {
            zone: settings.zone.as_ref().map(ToString::to_string),
            fanout,
            sessions,
            liveness,
            governor,
            gc_enabled,
            purge_grace,
            evict_after: settings.evict_after,
            catch_up_wait: settings.catch_up_wait,
            deletes_store_after_removal: settings.rejoin,
            ..CoreConfig::default()
        }
    }
}

/// Converts the result of a protocol thread that exited on its own, because the node left its cluster or
/// failed.
fn to_incarnation_exit(
    result: Result<Result<ProtocolOutput, String>, oneshot::error::RecvError>,
) -> Result<IncarnationExit, FatalError> {
    match result {
        Ok(Ok(ProtocolOutput { has_left: true, .. })) => Ok(IncarnationExit::LeftCluster),
        Ok(Err(reason)) => Err(FatalError::Failed(reason)),
        _ => Err(FatalError::Failed("the protocol thread exited".into())),
    }
}
