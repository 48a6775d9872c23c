//! The transport's own thread, so that a client's request which waits for a disk never keeps a heartbeat or
//! a frame waiting.

use std::sync::{Arc, OnceLock};

use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::{CancellationToken, DropGuard};
use transport::{BindError, DurableGate, Inbox, Keys, Limits, Transport};

use super::keys::Proofs;
use super::member::NodeState;
use crate::exit::Fatal;
use crate::settings::Settings;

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
        gate: DurableGate,
        keys: Option<Keys>,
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
pub fn gate(holder: Arc<OnceLock<Arc<NodeState>>>) -> DurableGate {
    DurableGate::new(move |seq| {
        let member = holder.get().and_then(|node_state| node_state.member());
        async move {
            match member {
                Some(member) => member.flusher.durable(seq).await.map_err(|error| error.to_string()),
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
