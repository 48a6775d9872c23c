//! Acquires the resources that a node needs before it can start: its data directory, its ports and the
//! transport thread.
//!
//! Acquisition is retried, because another process may still hold the directory or the ports.

use std::sync::{Arc, OnceLock};

use command::exit::FatalError;
use gossip::capabilities::Capabilities;
use gossip::meta::Meta;
use gossip::repair::session::Windows;
use model::NodeId;
use settings::Settings;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::{CancellationToken, DropGuard};
use transport::{BindError, ClusterKeys, DurabilityGate, Inbox, Limits, Transport};

use crate::host::disk::files::NodeFiles;
use crate::host::ports::ClientListeners;
use crate::host::retry::Retry;
use crate::host::security::credentials::CredentialReloader;
use crate::host::tasks;
use crate::member::state::NodeState;
use crate::replica::Supervisor;

/// The resources that a node holds exclusively.
pub struct NodeResources {
    pub files: Arc<NodeFiles>,
    /// The node's persisted metadata, such as its cluster ID and membership, if the data directory has any.
    pub meta: Option<Meta>,
    pub node: NodeId,
    /// The runtime on which the transport runs.
    pub runtime: TransportRuntime,
    pub listeners: ClientListeners,
    pub transport: Transport,
    /// Receives the messages and connection events from the transport.
    pub inbox: Inbox,
}

impl NodeResources {
    /// Locks the data directory and then binds the ports. Transient errors are retried for as long as the
    /// `start_wait` setting allows. `gate` comes from [`durability_gate`].
    pub async fn acquire(
        settings: &Settings,
        supervisor: &Supervisor,
        gate: DurabilityGate,
    ) -> Result<Self, FatalError> {
        let mut retry = Retry::new(settings.start_wait);
        let open = async || {
            if settings.require_data {
                NodeFiles::require_data(&settings.data_dir)?;
            }
            supervisor.lock_data_dir()
        };
        let files = retry.run(open).await?;
        files.delete_retired_member()?;
        let meta = files.load_meta()?;
        let node = files.load_or_create_node_id(meta.as_ref())?;
        let (reloader, keys) = CredentialReloader::load(settings, node).await?.unzip();
        let runtime = TransportRuntime::new()?;
        // If the gossip port is unavailable, the client ports are released until the next attempt, so that
        // clients do not hang on an open port that nothing serves yet.
        let bind_ports = async || {
            let listeners = ClientListeners::bind(settings)?;
            let (transport, inbox) = runtime.start(settings, gate.clone(), keys.clone()).await?;
            Ok((listeners, transport, inbox))
        };
        let (listeners, transport, inbox) = retry.run(bind_ports).await?;
        if let Some(reloader) = reloader {
            runtime.spawn_reloader(reloader, &transport);
        }
        Ok(Self { files, meta, node, runtime, listeners, transport, inbox })
    }
}

/// A dedicated runtime for the transport, so that a client request that blocks on the disk never delays a
/// heartbeat or another message to a peer. Dropping this value shuts the runtime down.
pub struct TransportRuntime {
    runtime: Option<Runtime>,
    shutdown: CancellationToken,
    _shutdown_guard: DropGuard,
}

impl TransportRuntime {
    /// Starts the runtime's worker thread.
    pub fn new() -> Result<Self, FatalError> {
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("transport").enable_all().build();
        let runtime = runtime
            .map_err(|error| FatalError::Failed(format!("cannot start the transport thread: {error}")))?;
        let shutdown = CancellationToken::new();
        Ok(Self { runtime: Some(runtime), _shutdown_guard: shutdown.clone().drop_guard(), shutdown })
    }

    /// Binds the gossip port and starts listening on it.
    pub async fn start(
        &self,
        settings: &Settings,
        gate: DurabilityGate,
        keys: Option<ClusterKeys>,
    ) -> Result<(Transport, Inbox), FatalError> {
        let thread_exited = || FatalError::Failed("the transport thread exited".into());
        let runtime = self.runtime.as_ref().ok_or_else(thread_exited)?;
        let mut capabilities = match settings.repair_compression {
            true => Capabilities::ALL,
            false => Capabilities::ALL.without(Capabilities::COMPRESSION),
        };
        // Four repairs with large windows can hold 64 MiB. By default, this excludes a node with less than 512 MiB.
        if settings.response_memory_max < 4 * Windows::MAX.data_bytes {
            capabilities = capabilities.without(Capabilities::LARGE_WINDOWS);
        }
        let limits = Limits { send_delay: settings.transport_delay, capabilities, ..Default::default() };
        let started = runtime.spawn(Transport::start(settings.gossip, limits, gate, keys)).await;
        started.map_err(|_| thread_exited())?.map_err(bind_error)
    }

    /// Spawns a task that reloads the cluster secrets and certificates until `self` is dropped.
    pub fn spawn_reloader(&self, reloader: CredentialReloader, transport: &Transport) {
        // The task blocks on file reads, so it runs on the caller's runtime rather than the transport's.
        tasks::spawn(self.shutdown.clone().run_until_cancelled_owned(reloader.run(transport.clone())));
    }
}

impl Drop for TransportRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Dropping a runtime blocks, which is not allowed inside another runtime.
            runtime.shutdown_background();
        }
    }
}

/// Returns the transport's durability gate. The gate delays each outgoing message until the writes in that
/// message are durable in the local store. `node_state_cell` is filled later, because the node state is
/// created after the transport.
pub fn durability_gate(node_state_cell: Arc<OnceLock<Arc<NodeState>>>) -> DurabilityGate {
    DurabilityGate::new(move |seq| {
        let member = node_state_cell.get().and_then(|node_state| node_state.member());
        async move {
            match member {
                Some(member) => {
                    member.replica.flusher.wait_durable(seq).await.map_err(|error| error.to_string())
                }
                None => Err("there is no store yet".to_owned()),
            }
        }
    })
}

fn bind_error(error: BindError) -> FatalError {
    match error {
        BindError::InUse { address, .. } => {
            FatalError::PortInUse { listener: "gossip", address, flag: "--gossip" }
        }
        BindError::Io { address, source, .. } => {
            FatalError::from_bind_error("gossip", address, "--gossip", &source)
        }
    }
}
