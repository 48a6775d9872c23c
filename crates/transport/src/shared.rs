//! The state shared by all tasks of one transport.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use model::NodeId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::cipher::DatagramCipher;
use super::counters::{BadInputKind, Counters};
use super::dial::DialError;
use super::dns_cache::DnsCache;
use super::events::{DisconnectReason, EventSender, InboxClosed, TransportEvent};
use super::keys::ClusterKeys;
use super::limits::Limits;
use super::log_throttle::LogThrottle;
use super::peer::Peer;
use crate::foreign_calls::ForeignCall;
use crate::gate::DurabilityGate;
use crate::identity::Identity;
use crate::inbound::InboundLinks;
use crate::isolation::Isolation;
use crate::rpc::RpcHandler;
use crate::tls::{PeerAuth, PeerStream};

/// This node's current *incarnation* (run): its identity, and a token that cancels the connections opened
/// with that identity.
#[derive(Debug)]
pub(super) struct LocalIncarnation {
    pub identity: Identity,
    /// Cancelled when the node starts a new incarnation or changes its cluster.
    pub cancellation: CancellationToken,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub limits: Limits,
    pub counters: Counters,
    pub log_throttle: LogThrottle,
    /// Delays an outgoing frame (protocol message) until the store writes that it depends on are durable.
    pub durability_gate: DurabilityGate,
    pub event_sender: EventSender,
    pub rpc_handler: OnceLock<RpcHandler>,
    /// The connection on which each peer currently sends frames to this node.
    pub inbound_links: InboundLinks,
    /// Cuts this node off from the network, to simulate a partition.
    pub isolation: Isolation,
    pub peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// The streams that `preconnect` has opened, and that no dial has taken yet.
    pub preconnected: Mutex<BTreeMap<(NodeId, SocketAddr), PeerStream>>,
    /// The resolved addresses of datagram destinations.
    pub dns_cache: Mutex<DnsCache>,
    /// `None` until the node's identity is set.
    pub local_incarnation: watch::Sender<Option<Arc<LocalIncarnation>>>,
    pub foreign_call: watch::Sender<Option<ForeignCall>>,
    /// The current TLS credentials and heartbeat keys. Always `None` if the transport was started without
    /// them.
    keys: watch::Sender<Option<Arc<ClusterKeys>>>,
    /// Encrypts and decrypts heartbeats. `None` if the transport has no keys.
    pub cipher: Option<Mutex<DatagramCipher>>,
    /// Cancelled when shutdown begins. Tasks reject new work but still send queued frames.
    pub shutdown_started: CancellationToken,
    /// Cancelled at the end of shutdown. Tasks exit immediately.
    pub force_stop: CancellationToken,
    runtime: Handle,
    /// Each task holds a clone of this sender, so the channel closes when the last task exits.
    task_guard: Mutex<Option<mpsc::Sender<()>>>,
}

impl Shared {
    pub(super) fn new(
        limits: Limits,
        durability_gate: DurabilityGate,
        event_sender: EventSender,
        keys: Option<ClusterKeys>,
    ) -> (Arc<Shared>, mpsc::Receiver<()>) {
        let (task_guard, tasks_done) = mpsc::channel(1);
        let cipher = keys.as_ref().map(|keys| {
            let heartbeat_keys = keys.heartbeat_keys.clone();
            // The cipher's replay protection needs new random values at each start.
            let (boot_id, initial_clock) = (rand::random(), rand::random());
            Mutex::new(DatagramCipher::new(keys.node, heartbeat_keys, boot_id, initial_clock, Instant::now()))
        });
        let dns_cache = Mutex::new(DnsCache::new(limits.dns_cache_entries_max, limits.dns_ttl));
        let shared = Shared {
            limits,
            counters: Counters::default(),
            log_throttle: LogThrottle::default(),
            durability_gate,
            event_sender,
            rpc_handler: OnceLock::new(),
            inbound_links: InboundLinks::default(),
            isolation: Isolation::default(),
            peers: Mutex::default(),
            preconnected: Mutex::default(),
            dns_cache,
            local_incarnation: watch::Sender::new(None),
            foreign_call: watch::Sender::new(None),
            keys: watch::Sender::new(keys.map(Arc::new)),
            cipher,
            shutdown_started: CancellationToken::new(),
            force_stop: CancellationToken::new(),
            runtime: Handle::current(),
            task_guard: Mutex::new(Some(task_guard)),
        };
        (Arc::new(shared), tasks_done)
    }

    /// Spawns a task on the transport's runtime. Does nothing after `stop_spawning`.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.runtime, task);
    }

    /// Like `spawn`, but uses the given runtime.
    pub(super) fn spawn_on(&self, runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
        let Some(task_guard) = self.task_guard.lock().clone() else { return };
        runtime.spawn(async move {
            task.await;
            drop(task_guard);
        });
    }

    /// Turns all later calls to `spawn` and `spawn_on` into no-ops.
    pub(super) fn stop_spawning(&self) {
        self.task_guard.lock().take();
    }

    /// Sends an event to the driver (the code that runs the protocol), waiting for inbox capacity. During
    /// shutdown, the driver may have stopped receiving, so the event is dropped if the inbox is full.
    pub(super) async fn send_event(&self, event: TransportEvent) -> Result<(), InboxClosed> {
        tokio::select! {
            biased;
            result = self.event_sender.send(event) => result,
            () = self.force_stop.cancelled() => Err(InboxClosed),
            () = self.shutdown_started.cancelled() => Ok(()),
        }
    }

    pub(super) fn local_incarnation(&self) -> Option<Arc<LocalIncarnation>> {
        self.local_incarnation.borrow().clone()
    }

    pub(super) fn keys(&self) -> Option<Arc<ClusterKeys>> {
        self.keys.borrow().clone()
    }

    /// Replaces the cluster keys. An open connection closes if the new keys reject its peer's certificate.
    pub(super) fn set_keys(&self, keys: ClusterKeys) {
        let Some(cipher) = &self.cipher else { return };
        cipher.lock().set_keys(keys.heartbeat_keys.clone());
        self.keys.send_replace(Some(Arc::new(keys)));
    }

    /// Waits until the cluster keys no longer accept the certificates in `auth`.
    pub(super) async fn wait_until_certificate_rejected(&self, auth: &PeerAuth) -> DisconnectReason {
        let mut keys = self.keys.subscribe();
        if let PeerAuth::Certificates(chain) = auth {
            let is_rejected = |keys: &Option<Arc<ClusterKeys>>| {
                keys.as_ref().is_some_and(|keys| !keys.accepts_chain(chain))
            };
            if keys.wait_for(is_rejected).await.is_ok() {
                return DisconnectReason::CertificateRejected;
            }
        }
        std::future::pending().await
    }

    /// Returns whether a peer with the credentials `auth` may claim the node ID `node`.
    pub(super) fn authenticates_as(&self, auth: &PeerAuth, node: NodeId) -> bool {
        match (auth, self.keys()) {
            (PeerAuth::Certificates(chain), Some(keys)) => keys.authenticates_as(chain, node),
            (_, keys) => keys.is_none(),
        }
    }

    /// Increments a bad-input counter if TLS caused the dial error.
    pub(super) fn record_if_tls_failure(&self, error: &DialError) {
        if let DialError::Untrusted { tls_error, .. } = error {
            self.counters.record_bad_input(tls_error.kind);
        }
    }

    pub(super) fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.lock().get(&id).cloned()
    }

    /// Counts bad input and logs it, at most once a minute per IP address.
    pub(super) fn report_bad_input(&self, remote: SocketAddr, kind: BadInputKind, detail: impl Display) {
        self.counters.record_bad_input(kind);
        if !self.log_throttle.should_log(remote.ip(), Instant::now()) {
            return;
        }
        if kind == BadInputKind::IdleTimeout {
            tracing::warn!(%remote, "a connection has fallen silent, so its peer or the link has failed: {detail}");
        } else {
            tracing::warn!(%remote, reason = ?kind, "bad input on the gossip port: {detail}");
        }
    }
}
