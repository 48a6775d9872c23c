//! What the tasks of one transport share.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use model::NodeId;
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
use crate::gate::DurabilityGate;
use crate::handshake::Identity;
use crate::inbound::InboundLinks;
use crate::isolation::Isolation;
use crate::rpc::RpcHandler;
use crate::tls::PeerAuth;

/// This node's identity for as long as connections made under it may live.
#[derive(Debug)]
pub(super) struct LocalIncarnation {
    pub identity: Identity,
    /// Cancelled when the node begins another incarnation or changes its cluster.
    pub cancellation: CancellationToken,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub limits: Limits,
    pub counters: Counters,
    pub log_throttle: LogThrottle,
    pub gate: DurabilityGate,
    pub event_sender: EventSender,
    pub rpc_handler: OnceLock<RpcHandler>,
    pub inbound_links: InboundLinks,
    pub isolation: Isolation,
    pub peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// Where datagrams go.
    pub dns_cache: Mutex<DnsCache>,
    pub local_incarnation: watch::Sender<Option<Arc<LocalIncarnation>>>,
    /// What proves members to each other; for good none where there was none at the start.
    keys: watch::Sender<Option<Arc<ClusterKeys>>>,
    /// Seals heartbeats, where there are keys.
    pub cipher: Option<Mutex<DatagramCipher>>,
    /// Stop taking new things, finish what is queued.
    pub closing: CancellationToken,
    /// Stop everything.
    pub stop: CancellationToken,
    runtime: Handle,
    /// Each task holds a copy; all have ended when the last is dropped.
    task_guard: Mutex<Option<mpsc::Sender<()>>>,
}

impl Shared {
    pub(super) fn new(
        limits: Limits,
        gate: DurabilityGate,
        event_sender: EventSender,
        keys: Option<ClusterKeys>,
    ) -> (Arc<Shared>, mpsc::Receiver<()>) {
        let (task_guard, tasks_done) = mpsc::channel(1);
        let cipher = keys.as_ref().map(|keys| {
            let heartbeat_keys = keys.heartbeat_keys.clone();
            Mutex::new(DatagramCipher::new(
                keys.node,
                heartbeat_keys,
                rand::random(),
                rand::random(),
                Instant::now(),
            ))
        });
        let dns_cache = Mutex::new(DnsCache::new(limits.dns_cache_entries_max, limits.dns_ttl));
        let shared = Shared {
            limits,
            counters: Counters::default(),
            log_throttle: LogThrottle::default(),
            gate,
            event_sender,
            rpc_handler: OnceLock::new(),
            inbound_links: InboundLinks::default(),
            isolation: Isolation::default(),
            peers: Mutex::default(),
            dns_cache,
            local_incarnation: watch::Sender::new(None),
            keys: watch::Sender::new(keys.map(Arc::new)),
            cipher,
            closing: CancellationToken::new(),
            stop: CancellationToken::new(),
            runtime: Handle::current(),
            task_guard: Mutex::new(Some(task_guard)),
        };
        (Arc::new(shared), tasks_done)
    }

    /// Starts a task, unless the transport is stopping.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.runtime, task);
    }

    /// The same on another runtime.
    pub(super) fn spawn_on(&self, runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
        let Some(task_guard) = lock(&self.task_guard).clone() else { return };
        runtime.spawn(async move {
            task.await;
            drop(task_guard);
        });
    }

    /// No task starts from now on.
    pub(super) fn stop_spawning(&self) {
        lock(&self.task_guard).take();
    }

    /// Tells the driver. Once the transport is stopping, nothing waits for a driver that no longer
    /// listens: what it does not take at once is lost.
    pub(super) async fn send_event(&self, event: TransportEvent) -> Result<(), InboxClosed> {
        tokio::select! {
            biased;
            result = self.event_sender.send(event) => result,
            () = self.stop.cancelled() => Err(InboxClosed),
            () = self.closing.cancelled() => Ok(()),
        }
    }

    pub(super) fn local_incarnation(&self) -> Option<Arc<LocalIncarnation>> {
        self.local_incarnation.borrow().clone()
    }

    pub(super) fn keys(&self) -> Option<Arc<ClusterKeys>> {
        self.keys.borrow().clone()
    }

    /// Proves this node by these from now on, and others, too: whose connections these do not accept are ended.
    pub(super) fn set_keys(&self, keys: ClusterKeys) {
        let Some(cipher) = &self.cipher else { return };
        lock(cipher).set_keys(keys.heartbeat_keys.clone());
        self.keys.send_replace(Some(Arc::new(keys)));
    }

    /// Ends when what the other side of a connection has shown is accepted no more.
    pub(super) async fn wait_until_untrusted(&self, auth: &PeerAuth) -> DisconnectReason {
        let mut keys = self.keys.subscribe();
        if let PeerAuth::Certificates(chain) = auth {
            let is_rejected =
                |keys: &Option<Arc<ClusterKeys>>| keys.as_ref().is_some_and(|keys| !keys.accepts(chain));
            if keys.wait_for(is_rejected).await.is_ok() {
                return DisconnectReason::CertificateRejected;
            }
        }
        std::future::pending().await
    }

    /// Whether who has shown this may call itself this node.
    pub(super) fn authenticates_as(&self, auth: &PeerAuth, node: NodeId) -> bool {
        match (auth, self.keys()) {
            (PeerAuth::Certificates(chain), Some(keys)) => keys.authenticates_as(chain, node),
            (_, keys) => keys.is_none(),
        }
    }

    /// Counts an attempt to connect that failed for want of proof.
    pub(super) fn record_tls_failure(&self, error: &DialError) {
        if let DialError::Untrusted { tls_error, .. } = error {
            self.counters.record_bad_input(tls_error.kind);
        }
    }

    pub(super) fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        lock(&self.peers).get(&id).cloned()
    }

    /// Counts bad input, and says so unless the address was spoken of within the minute.
    pub(super) fn report_bad_input(&self, remote: SocketAddr, kind: BadInputKind, detail: impl Display) {
        self.counters.record_bad_input(kind);
        if self.log_throttle.should_log(remote.ip(), Instant::now()) {
            tracing::warn!(%remote, reason = ?kind, "bad input on the gossip port: {detail}");
        }
    }
}

/// A lock whose holder panicked is still good: all that is guarded here is whole between statements.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
