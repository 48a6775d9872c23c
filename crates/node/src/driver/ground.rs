//! What a node needs for itself before it is one: its data directory and its ports. Another process may still have them.

use std::sync::Arc;

use gossip::meta::Meta;
use model::NodeId;
use tokio::net::TcpListener;
use transport::{DurableGate, Inbox, Transport};

use super::files::NodeFiles;
use super::keys::Proofs;
use super::patience::Patience;
use super::transport_runtime::TransportRuntime;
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
    pub async fn take(settings: &Settings, gate: DurableGate) -> Result<Self, Fatal> {
        let mut patience = Patience::new(settings.start_wait);
        let files = patience.have(async || NodeFiles::open(&settings.data_dir)).await?;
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
