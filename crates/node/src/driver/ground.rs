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

use super::files::NodeFiles;
use super::keys::Proofs;
use super::member::NodeState;
use super::patience::Patience;
use super::watchdog::{Operation, Watchdog};
use crate::exit::Fatal;
use crate::settings::Settings;

/// All of it, taken.
pub struct Ground {
    pub files: Arc<NodeFiles>,
    pub meta: Option<Meta>,
    pub node: NodeId,
    /// Carries the transport.
    pub runtime: TransportRuntime,
    pub http: TcpListener,
    pub transport: Transport,
    pub inbox: Inbox,
}

impl Ground {
    /// Takes the data directory, and then the ports. What may pass is waited for, as long as the settings say.
    ///
    /// # Errors
    /// Why there is no node.
    pub async fn take(settings: &Settings, gate: DurabilityGate) -> Result<Self, Fatal> {
        let mut patience = Patience::new(settings.start_wait);
        let watchdog = Arc::<Watchdog>::default();
        let _watching = watchdog.start(&settings.data_dir);
        let open = async || {
            if settings.require_data {
                NodeFiles::require_data(&settings.data_dir)?;
            }
            watchdog.operation(Operation::Start).track(|| NodeFiles::open(&settings.data_dir))
        };
        let files = patience.have(open).await?;
        let meta = files.meta()?;
        let node = files.node_id(meta.as_ref())?;
        let (proofs, keys) = Proofs::begin(settings, node).await?.unzip();
        let runtime = TransportRuntime::new()?;
        // All or none: clients would wait at a port behind which there is no node yet.
        let ports = async || {
            let http = TcpListener::bind(settings.http).await;
            let http = http.map_err(|error| Fatal::bind("HTTP", settings.http, "--http", &error))?;
            let (transport, inbox) = runtime.start(settings, gate.clone(), keys.clone()).await?;
            Ok((http, transport, inbox))
        };
        let (http, transport, inbox) = patience.have(ports).await?;
        if let Some(proofs) = proofs {
            runtime.follow(proofs, &transport);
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
pub async fn run_while_in_place(
    files: &Arc<NodeFiles>,
    shutdown: &CancellationToken,
    node: impl AsyncFnOnce(&CancellationToken) -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    let stop = shutdown.child_token();
    let watcher = tokio::spawn(watch_path(Arc::clone(files), stop.clone()));
    let ended = node(&stop).await;
    stop.cancel();
    let Ok(Some(why)) = watcher.await else { return ended };
    Err(Fatal::Failed(format!(
        "{why}. The node stopped. What it wrote is in the directory that it started with; start it again once the path leads to \
         the right data"
    )))
}

/// Cancels `stop` and returns the cause if the path leads elsewhere. Returns `None` if something else cancels `stop` first.
async fn watch_path(files: Arc<NodeFiles>, stop: CancellationToken) -> Option<String> {
    let displaced = async {
        loop {
            tokio::time::sleep(PATH_CHECK_INTERVAL).await;
            let files = Arc::clone(&files);
            if let Ok(Some(why)) =
                tokio::task::spawn_blocking(move || files.dir().displacement_reason()).await
            {
                return why;
            }
        }
    };
    let why = stop.run_until_cancelled(displaced).await?;
    tracing::error!("{why}; stopping");
    stop.cancel();
    Some(why)
}

// The transport's own thread, so that a client's request which waits for a disk never keeps a heartbeat or
// a frame waiting.

/// A runtime for the transport; it ends with this.
pub struct TransportRuntime {
    runtime: Option<Runtime>,
    ended: CancellationToken,
    _ends: DropGuard,
}

impl TransportRuntime {
    /// Starts the thread.
    ///
    /// # Errors
    /// The operating system gives none.
    pub fn new() -> Result<Self, Fatal> {
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("transport").enable_all().build();
        let runtime =
            runtime.map_err(|error| Fatal::Failed(format!("no thread for the transport: {error}")))?;
        let ended = CancellationToken::new();
        Ok(Self { runtime: Some(runtime), _ends: ended.clone().drop_guard(), ended })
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
    ) -> Result<(Transport, Inbox), Fatal> {
        let ended = || Fatal::Failed("the transport's thread ended".into());
        let runtime = self.runtime.as_ref().ok_or_else(ended)?;
        let limits = Limits { send_delay: settings.transport_delay, ..Default::default() };
        let started = runtime.spawn(Transport::start(settings.gossip, limits, gate, keys)).await;
        started.map_err(|_| ended())?.map_err(bind_failed)
    }

    /// Looks at what proves the node again and again, as long as this lives.
    pub fn follow(&self, proofs: Proofs, transport: &Transport) {
        // Not on the transport's thread: it reads files.
        tokio::spawn(self.ended.clone().run_until_cancelled_owned(proofs.follow(transport.clone())));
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
pub fn gate(holder: Arc<OnceLock<Arc<NodeState>>>) -> DurabilityGate {
    DurabilityGate::new(move |seq| {
        let member = holder.get().and_then(|node_state| node_state.member());
        async move {
            match member {
                Some(member) => member.flusher.wait_durable(seq).await.map_err(|error| error.to_string()),
                None => Err("there is no store yet".to_owned()),
            }
        }
    })
}

fn bind_failed(error: BindError) -> Fatal {
    match error {
        BindError::InUse { address, .. } => Fatal::PortInUse { what: "gossip", address, flag: "--gossip" },
        BindError::Io { address, source, .. } => Fatal::bind("gossip", address, "--gossip", &source),
    }
}
