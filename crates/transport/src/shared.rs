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
use super::counters::{Bad, Counters};
use super::dial::DialError;
use super::incoming::{DriverGone, Handoff, Incoming, Loss};
use super::keys::Keys;
use super::limits::Limits;
use super::log_throttle::LogThrottle;
use super::names::Names;
use super::peer::Peer;
use crate::accepted::Links;
use crate::gate::DurableGate;
use crate::hello::Identity;
use crate::isolation::Isolation;
use crate::questions::Answerer;
use crate::secured::Proof;

/// This node's identity for as long as connections made under it may live.
#[derive(Debug)]
pub(super) struct Incarnation {
    pub identity: Identity,
    /// Cancelled when the node begins another incarnation or changes its cluster.
    pub ends: CancellationToken,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub limits: Limits,
    pub counters: Counters,
    pub log_throttle: LogThrottle,
    pub gate: DurableGate,
    pub handoff: Handoff,
    pub answerer: OnceLock<Answerer>,
    pub links: Links,
    pub isolation: Isolation,
    pub peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// Where datagrams go.
    pub names: Mutex<Names>,
    pub present: watch::Sender<Option<Arc<Incarnation>>>,
    /// What proves members to each other; for good none where there was none at the start.
    keys: watch::Sender<Option<Arc<Keys>>>,
    /// Seals heartbeats, where there are keys.
    pub cipher: Option<Mutex<DatagramCipher>>,
    /// Stop taking new things, finish what is queued.
    pub closing: CancellationToken,
    /// Stop everything.
    pub stop: CancellationToken,
    runtime: Handle,
    /// Each task holds a copy; all have ended when the last is dropped.
    running: Mutex<Option<mpsc::Sender<()>>>,
}

impl Shared {
    pub(super) fn new(
        limits: Limits,
        gate: DurableGate,
        handoff: Handoff,
        keys: Option<Keys>,
    ) -> (Arc<Shared>, mpsc::Receiver<()>) {
        let (running, ended) = mpsc::channel(1);
        let cipher = keys.as_ref().map(|keys| {
            let heartbeats = keys.heartbeats.clone();
            Mutex::new(DatagramCipher::new(
                keys.node,
                heartbeats,
                rand::random(),
                rand::random(),
                Instant::now(),
            ))
        });
        let names = Mutex::new(Names::new(limits.names_max, limits.name_fresh));
        let shared = Shared {
            limits,
            counters: Counters::default(),
            log_throttle: LogThrottle::default(),
            gate,
            handoff,
            answerer: OnceLock::new(),
            links: Links::default(),
            isolation: Isolation::default(),
            peers: Mutex::default(),
            names,
            present: watch::Sender::new(None),
            keys: watch::Sender::new(keys.map(Arc::new)),
            cipher,
            closing: CancellationToken::new(),
            stop: CancellationToken::new(),
            runtime: Handle::current(),
            running: Mutex::new(Some(running)),
        };
        (Arc::new(shared), ended)
    }

    /// Starts a task, unless the transport is stopping.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.runtime, task);
    }

    /// The same on another runtime.
    pub(super) fn spawn_on(&self, runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
        let Some(running) = lock(&self.running).clone() else { return };
        runtime.spawn(async move {
            task.await;
            drop(running);
        });
    }

    /// No task starts from now on.
    pub(super) fn start_no_more(&self) {
        lock(&self.running).take();
    }

    /// Tells the driver. Once the transport is stopping, nothing waits for a driver that no longer
    /// listens: what it does not take at once is lost.
    pub(super) async fn tell(&self, event: Incoming) -> Result<(), DriverGone> {
        tokio::select! {
            biased;
            told = self.handoff.tell(event) => told,
            () = self.stop.cancelled() => Err(DriverGone),
            () = self.closing.cancelled() => Ok(()),
        }
    }

    pub(super) fn present(&self) -> Option<Arc<Incarnation>> {
        self.present.borrow().clone()
    }

    pub(super) fn keys(&self) -> Option<Arc<Keys>> {
        self.keys.borrow().clone()
    }

    /// Proves this node by these from now on, and others, too: whose connections these do not accept are ended.
    pub(super) fn set_keys(&self, keys: Keys) {
        let Some(cipher) = &self.cipher else { return };
        lock(cipher).set_keys(keys.heartbeats.clone());
        self.keys.send_replace(Some(Arc::new(keys)));
    }

    /// Ends when what the other side of a connection has shown is accepted no more.
    pub(super) async fn withdrawn(&self, proof: &Proof) -> Loss {
        let mut keys = self.keys.subscribe();
        if let Proof::Shown(shown) = proof {
            let refuses = |keys: &Option<Arc<Keys>>| keys.as_ref().is_some_and(|keys| !keys.accepts(shown));
            if keys.wait_for(refuses).await.is_ok() {
                return Loss::Unproven;
            }
        }
        std::future::pending().await
    }

    /// Whether who has shown this may call itself this node.
    pub(super) fn speaks_for(&self, proof: &Proof, node: NodeId) -> bool {
        match (proof, self.keys()) {
            (Proof::Shown(shown), Some(keys)) => keys.speaks_for(shown, node),
            (_, keys) => keys.is_none(),
        }
    }

    /// Counts an attempt to connect that failed for want of proof.
    pub(super) fn count_unproven(&self, error: &DialError) {
        if let DialError::Unproven { tls_error, .. } = error {
            self.counters.bad(tls_error.bad);
        }
    }

    pub(super) fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        lock(&self.peers).get(&id).cloned()
    }

    /// Counts bad input, and says so unless the address was spoken of within the minute.
    pub(super) fn bad(&self, remote: SocketAddr, bad: Bad, what: impl Display) {
        self.counters.bad(bad);
        if self.log_throttle.may_say(remote.ip(), Instant::now()) {
            tracing::warn!(%remote, reason = ?bad, "bad input on the gossip port: {what}");
        }
    }
}

/// A lock whose holder panicked is still good: all that is guarded here is whole between statements.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
