//! What a node needs for itself before it is one: its data directory, its ports and the transport's thread. Another process may
//! still have directory and ports.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gossip::meta::Meta;
use model::NodeId;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::{CancellationToken, DropGuard};
use transport::{BindError, ClusterKeys, DurabilityGate, Inbox, Limits, Transport};

use super::retry::Retry;
use crate::driver::disk::files::NodeFiles;
use crate::driver::disk::watchdog::{DiskOperation, Watchdog};
use crate::driver::security::credentials::CredentialReloader;
use crate::driver::state::NodeState;
use crate::exit::FatalError;
use crate::settings::Settings;

/// All of it, taken.
pub struct NodeResources {
    pub files: Arc<NodeFiles>,
    pub meta: Option<Meta>,
    pub node: NodeId,
    /// Carries the transport.
    pub runtime: TransportRuntime,
    pub http: TcpListener,
    pub transport: Transport,
    pub inbox: Inbox,
}

impl NodeResources {
    /// Takes the data directory, and then the ports. What may pass is waited for, as long as the settings say.
    ///
    /// # Errors
    /// Why there is no node.
    pub async fn acquire(settings: &Settings, gate: DurabilityGate) -> Result<Self, FatalError> {
        let mut retry = Retry::new(settings.start_wait);
        let watchdog = Arc::<Watchdog>::default();
        let _watchdog_guard = watchdog.start(&settings.data_dir);
        let open = async || {
            if settings.require_data {
                NodeFiles::require_data(&settings.data_dir)?;
            }
            watchdog.tracker(DiskOperation::Startup).track(|| NodeFiles::open(&settings.data_dir))
        };
        let files = retry.run(open).await?;
        let meta = files.load_meta()?;
        let node = files.load_or_create_node_id(meta.as_ref())?;
        let (reloader, keys) = CredentialReloader::load(settings, node).await?.unzip();
        let runtime = TransportRuntime::new()?;
        // All or none: clients would wait at a port behind which there is no node yet.
        let bind_ports = async || {
            let http = TcpListener::bind(settings.http).await;
            let http =
                http.map_err(|error| FatalError::from_bind_error("HTTP", settings.http, "--http", &error))?;
            let (transport, inbox) = runtime.start(settings, gate.clone(), keys.clone()).await?;
            Ok((http, transport, inbox))
        };
        let (http, transport, inbox) = retry.run(bind_ports).await?;
        if let Some(reloader) = reloader {
            runtime.spawn_reloader(reloader, &transport);
        }
        Ok(Self { files: Arc::new(files), meta, node, runtime, http, transport, inbox })
    }
}

/// How often the node checks that the path of its data directory still leads to the directory that it locked.
const PATH_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `node` with a token that is cancelled by `shutdown`, or when the path of the data directory leads elsewhere. What the node
/// writes from then on would be invisible to its next start.
///
/// # Errors
/// The path leads elsewhere, or `node` failed.
pub async fn run_with_data_dir_check(
    files: &Arc<NodeFiles>,
    shutdown: &CancellationToken,
    run_node: impl AsyncFnOnce(&CancellationToken) -> Result<(), FatalError>,
) -> Result<(), FatalError> {
    let stop = shutdown.child_token();
    let watcher = tokio::spawn(watch_path(Arc::clone(files), stop.clone()));
    let result = run_node(&stop).await;
    stop.cancel();
    let Ok(Some(reason)) = watcher.await else { return result };
    Err(FatalError::Failed(format!(
        "{reason}. The node stopped. What it wrote is in the directory that it started with; start it again once the path leads to \
         the right data"
    )))
}

/// Cancels `stop` and returns the cause if the path leads elsewhere. Returns `None` if something else cancels `stop` first.
async fn watch_path(files: Arc<NodeFiles>, stop: CancellationToken) -> Option<String> {
    let path_changed = async {
        loop {
            tokio::time::sleep(PATH_CHECK_INTERVAL).await;
            let files = Arc::clone(&files);
            if let Ok(Some(reason)) =
                tokio::task::spawn_blocking(move || files.dir().displacement_reason()).await
            {
                return reason;
            }
        }
    };
    let reason = stop.run_until_cancelled(path_changed).await?;
    tracing::error!("{reason}; stopping");
    stop.cancel();
    Some(reason)
}

// The transport's own thread, so that a client's request which waits for a disk never keeps a heartbeat or
// a frame waiting.

/// A runtime for the transport; it ends with this.
pub struct TransportRuntime {
    runtime: Option<Runtime>,
    shutdown: CancellationToken,
    _shutdown_guard: DropGuard,
}

impl TransportRuntime {
    /// Starts the thread.
    ///
    /// # Errors
    /// The operating system gives none.
    pub fn new() -> Result<Self, FatalError> {
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("transport").enable_all().build();
        let runtime =
            runtime.map_err(|error| FatalError::Failed(format!("no thread for the transport: {error}")))?;
        let shutdown = CancellationToken::new();
        Ok(Self { runtime: Some(runtime), _shutdown_guard: shutdown.clone().drop_guard(), shutdown })
    }

    /// Binds the gossip port and begins to listen.
    ///
    /// # Errors
    /// The port cannot be bound.
    pub async fn start(
        &self,
        settings: &Settings,
        gate: DurabilityGate,
        keys: Option<ClusterKeys>,
    ) -> Result<(Transport, Inbox), FatalError> {
        let thread_exited = || FatalError::Failed("the transport's thread ended".into());
        let runtime = self.runtime.as_ref().ok_or_else(thread_exited)?;
        let limits = Limits { send_delay: settings.transport_delay, ..Default::default() };
        let started = runtime.spawn(Transport::start(settings.gossip, limits, gate, keys)).await;
        started.map_err(|_| thread_exited())?.map_err(bind_error)
    }

    /// Looks at what proves the node again and again, as long as this lives.
    pub fn spawn_reloader(&self, reloader: CredentialReloader, transport: &Transport) {
        // Not on the transport's thread: it reads files.
        tokio::spawn(self.shutdown.clone().run_until_cancelled_owned(reloader.run(transport.clone())));
    }
}

impl Drop for TransportRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // A runtime must not be waited for inside another one.
            runtime.shutdown_background();
        }
    }
}

/// Lets nothing out before it is durable, in the store that the node has at that time.
pub fn durable_gate(node_state_cell: Arc<OnceLock<Arc<NodeState>>>) -> DurabilityGate {
    DurabilityGate::new(move |seq| {
        let member = node_state_cell.get().and_then(|node_state| node_state.member());
        async move {
            match member {
                Some(member) => member.flusher.wait_durable(seq).await.map_err(|error| error.to_string()),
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
