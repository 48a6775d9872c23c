//! Moves bytes between members. It knows peers, connections and limits; what a frame says is the
//! driver's business, and so is who belongs.
//!
//! Each node dials one connection to each peer that it has frames for, and receives on the
//! connections that peers dial: a frame leaves on the own connection and its answer arrives on the
//! other's. So nobody has to settle which of two connections stays that were dialed at once, and the order of frames does not
//! depend on it. A frame is sent at most once. When a connection ends, what was queued for it is dropped
//! and the driver is told ([`TransportEvent::Disconnected`]); frames queued later go to the next one.
//!
//! Short questions go by connections of their own, on which they are answered ([`Transport::send_rpc`]).
//! With [`ClusterKeys`] connections are TLS 1.3, on which both sides prove that they belong, and datagrams are sealed; without, all
//! is in the clear.
//!
//! Every queue is bounded. Towards a peer [`Transport::try_send`] says so when one is full; from a
//! peer nothing more is read until the driver has taken what there is, so that the peer's own queue
//! fills in turn. Both sides of a connection say every few seconds that they are alive.
//!
//! | file | what it holds |
//! |---|---|
//! | `peer`, `dial`, `writer` | the connection out, and asking to join; its queue is [`gossip::policy::outgoing`] |
//! | `accepted` | connections that come in, at most one for each peer |
//! | `secured` | the streams under frames: TCP, or TLS, and why somebody is refused there |
//! | `hello`, `twins` | the first exchange, and two processes that run as one node |
//! | `incoming`, `isolation` | what the driver is told, and holding the node apart |
//! | `questions` | short questions |
//! | `datagrams`, `cipher`, `names` | heartbeats, how they are encrypted, and where they go |
//! | `keys`, `secret`, `certificate`, `access_token` | what proves members and clients |
//! | `stream`, `shared` | reading and writing within time, and what the tasks share |
//! | `gate` | nothing leaves before it is durable |
//! | `limits`, `counters`, `log_throttle` | every bound, what is counted, and what is logged once a minute |

pub mod access_token;
mod bind;
pub mod certificate;
mod cipher;
mod counters;
mod datagrams;
mod delay;
mod dial;
mod dns_cache;
mod duplicate_node;
mod events;
mod gate;
mod handshake;
mod inbound;
mod isolation;
mod keys;
mod limits;
mod log_throttle;
mod peer;
mod rpc;
pub mod secret;
mod shared;
mod stream;
mod tls;
mod writer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use counters::increment;
pub use counters::{BadInputKind, CounterSnapshot, Counters};
use datagrams::{AddressedDatagram, Datagram};
pub use dial::JoinError;
use events::EventSender;
pub use events::{Direction, DisconnectReason, Inbox, JoinReply, TransportEvent};
pub use gossip::policy::outgoing::OutFrame;
pub use keys::{Certificates, ClusterKeys, KeysError, crypto_provider};
pub use limits::{Limits, WIRE_VERSION_MEMBER_GC};
use model::NodeId;
use peer::Peer;
pub use peer::SendError;
pub use rpc::RpcReply;
use shared::{LocalIncarnation, Shared, lock};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

pub use crate::bind::BindError;
use crate::datagrams::UdpSockets;
pub use crate::gate::DurabilityGate;
pub use crate::handshake::{Contact, Identity, IdentityError, Refusal, RefusalCode, TEXT_BYTES_MAX};
pub use crate::rpc::RpcHandler;

/// How long tasks may take to end once everything has been told to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The transport of one node: a handle that may be cloned and used from any thread. Nothing it does
/// blocks, and what it does in the background ends with [`Transport::shutdown`].
#[derive(Clone, Debug)]
pub struct Transport {
    shared: Arc<Shared>,
    datagrams: mpsc::Sender<AddressedDatagram>,
    address: SocketAddr,
    tasks_done: Arc<tokio::sync::Mutex<mpsc::Receiver<()>>>,
}

impl Transport {
    /// Binds TCP and UDP to one port (port 0: any that is free for both) and begins to listen. Must
    /// be called inside a tokio runtime. Peers are refused until [`Transport::set_identity`];
    /// requests to join and datagrams arrive at once. With keys only those who prove themselves are heard.
    ///
    /// # Errors
    /// [`BindError`] names the address; nothing is bound then.
    pub async fn start(
        address: SocketAddr,
        limits: Limits,
        gate: DurabilityGate,
        keys: Option<ClusterKeys>,
    ) -> Result<(Transport, Inbox), BindError> {
        let sockets = bind::bind(address).await?;
        let (event_sender, inbox) = EventSender::new(&limits);
        let (datagrams, queue) = mpsc::channel(limits.datagrams_out_max.max(1));
        let (shared, tasks_done) = Shared::new(limits, gate, event_sender, keys);
        let udp = Arc::new(UdpSockets::new(sockets.udp));
        shared.spawn(inbound::run(sockets.tcp, Arc::clone(&shared)));
        shared.spawn(datagrams::receive(Arc::clone(&udp), Arc::clone(&shared)));
        shared.spawn(datagrams::send(udp, Arc::clone(&shared), queue));
        let tasks_done = Arc::new(tokio::sync::Mutex::new(tasks_done));
        Ok((Transport { shared, datagrams, address: sockets.address, tasks_done }, inbox))
    }

    /// The address listened on, with the port that was chosen if any would do.
    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// Says who this node is; dialing begins and peers are welcomed. With another cluster, node id
    /// or incarnation than before, all connections end and all queued frames are dropped; with another
    /// name or contact only, connections stay and later ones tell the new ones.
    ///
    /// # Errors
    /// [`IdentityError`] when peers would not accept the texts; nothing has changed then.
    pub fn set_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        identity.validate()?;
        let previous = self.shared.local_incarnation();
        let cancellation = match &previous {
            Some(current) if current.identity.is_same_incarnation(&identity) => current.cancellation.clone(),
            _ => self.shared.stop.child_token(),
        };
        let same_incarnation =
            previous.as_ref().is_some_and(|current| current.identity.is_same_incarnation(&identity));
        self.shared
            .local_incarnation
            .send_replace(Some(Arc::new(LocalIncarnation { identity, cancellation })));
        if let Some(previous_incarnation) = previous
            && !same_incarnation
        {
            for peer in lock(&self.shared.peers).values() {
                peer.close(&self.shared, DisconnectReason::LocalIncarnationChanged);
            }
            previous_incarnation.cancellation.cancel();
        }
        Ok(())
    }

    /// Proves this node by other keys from now on, and others, too. Connections stay, but for those whose other side proved
    /// itself by what is accepted no more: they end, and are made again. Without effect on a transport that began without keys.
    pub fn set_keys(&self, keys: ClusterKeys) {
        self.shared.set_keys(keys);
    }

    /// What proves members to each other now; none where nothing does.
    #[must_use]
    pub fn keys(&self) -> Option<Arc<ClusterKeys>> {
        self.shared.keys()
    }

    /// Says where a peer is reached, as `host:port`; the name is resolved again for each connection.
    /// A connection that stands is kept; one being tried is tried at the new address at once.
    pub fn set_contact(&self, peer: NodeId, address: &str) {
        if self.shared.closing.is_cancelled() {
            return;
        }
        let mut peers = lock(&self.shared.peers);
        if let Some(existing) = peers.get(&peer) {
            existing.set_address(address.to_owned());
            return;
        }
        let new_peer = Arc::new(Peer::new(peer, address.to_owned()));
        peers.insert(peer, Arc::clone(&new_peer));
        drop(peers);
        self.shared.spawn(peer::run(new_peer, Arc::clone(&self.shared)));
    }

    /// Says whether a connection to the peer is made, and made again, even while there is nothing to
    /// send. One that stands is kept either way. Without effect on a peer whose contact is not set.
    #[cfg(test)]
    pub fn set_keep_connected(&self, peer: NodeId, keep_connected: bool) {
        if let Some(peer) = self.shared.peer(peer) {
            peer.set_keep_connected(keep_connected);
        }
    }

    /// Queues a frame for a peer, in order behind those queued before. Never waits.
    ///
    /// # Errors
    /// [`SendError`]; the frame is not queued then and nothing else has changed.
    pub fn try_send(&self, peer: NodeId, frame: OutFrame) -> Result<(), SendError> {
        if self.shared.closing.is_cancelled() {
            return Err(SendError::ShuttingDown);
        }
        let peer = self.shared.peer(peer).ok_or(SendError::NoAddress)?;
        let result = peer.push(frame, &self.shared);
        if result == Err(SendError::QueueFull) {
            increment(&self.shared.counters.queue_full);
        }
        result
    }

    /// Says what answers peers' questions, from now on; once for each transport.
    pub fn set_rpc_handler(&self, handler: RpcHandler) {
        let _ = self.shared.rpc_handler.set(handler);
    }

    /// Asks a peer something short, 1 byte to 2 KiB, by a connection that lives on the runtime of whoever had it made. Within some
    /// milliseconds the receiver hears the answer, or that there is none yet, or it ends. None where the peer cannot be asked now,
    /// as before there is a connection, which this has made. Never waits. Must be called inside a runtime.
    pub fn send_rpc(&self, peer: NodeId, request: Bytes) -> Option<oneshot::Receiver<RpcReply>> {
        // A longer round trip is made for frames alone.
        let allowed = self.shared.limits.send_delay.is_zero() && !self.shared.closing.is_cancelled();
        let peer = self.shared.peer(peer).filter(|_| allowed && !self.is_isolated())?;
        rpc::send(&peer, &self.shared, request)
    }

    /// Why this node cannot connect to a peer, in words; none where it can, or has not tried.
    pub fn last_dial_error(&self, peer: NodeId) -> Option<String> {
        self.shared.peer(peer)?.last_dial_error()
    }

    /// Whether this node's own connection to a peer stands.
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.shared.peer(peer).is_some_and(|peer| peer.incarnation().is_some())
    }

    /// Ends all connections with a peer and drops what is queued for it. The driver is told of
    /// each connection that ends. The contact stays: what is sent from now on makes a new connection.
    pub fn close(&self, peer: NodeId) {
        self.shared.inbound_links.close(peer, DisconnectReason::ClosedLocally);
        if let Some(peer) = self.shared.peer(peer) {
            peer.close(&self.shared, DisconnectReason::ClosedLocally);
        }
    }

    /// The same, and forgets where the peer is reached: it is dialed no more.
    pub fn remove_peer(&self, peer: NodeId) {
        self.shared.inbound_links.close(peer, DisconnectReason::ClosedLocally);
        let removed = lock(&self.shared.peers).remove(&peer);
        if let Some(removed) = removed {
            removed.remove(&self.shared);
        }
    }

    /// Counts a frame that the driver cannot read, says so once a minute, and ends the peer's
    /// connections as [`Transport::close`] does.
    pub fn report_bad_frame(&self, peer: NodeId, reason: &str) {
        match self.shared.inbound_links.remote(peer) {
            Some(remote) => self.shared.report_bad_input(
                remote,
                BadInputKind::InvalidFrame,
                format_args!("from node {peer}: {reason}"),
            ),
            None => self.shared.counters.record_bad_input(BadInputKind::InvalidFrame),
        }
        self.close(peer);
    }

    /// Holds this node apart from all others for this long, to practise a partition: connections end and none is made
    /// or taken, datagrams are dropped in both directions, and nobody is asked or let to join. Ends by itself, or at once
    /// with none; a later call takes the place of an earlier one. What is queued for peers waits, or is dropped as for
    /// peers that cannot be reached.
    pub fn isolate(&self, duration: Option<Duration>) {
        self.shared.isolation.set(duration);
        if duration.is_none() {
            return;
        }
        self.shared.inbound_links.close_all(DisconnectReason::Isolated);
        for peer in lock(&self.shared.peers).values() {
            peer.close(&self.shared, DisconnectReason::Isolated);
        }
    }

    /// Whether [`Transport::isolate`] holds this node apart now.
    pub fn is_isolated(&self) -> bool {
        self.shared.isolation.is_active()
    }

    /// Queues a datagram for the peer at `host:port`. Never waits; a datagram may be lost, here too: when the
    /// queue is full, the name does not resolve or the bytes are too many, it is dropped and counted.
    pub fn send_datagram(&self, to: NodeId, address: &str, bytes: Bytes) {
        let overhead = if self.shared.cipher.is_some() { cipher::OVERHEAD_BYTES } else { 0 };
        let fits = !bytes.is_empty() && bytes.len() + overhead <= self.shared.limits.datagram_bytes_max;
        let datagram = (address.to_owned(), Datagram { to, bytes });
        if !fits || self.is_isolated() || self.datagrams.try_send(datagram).is_err() {
            increment(&self.shared.counters.datagrams_dropped);
        }
    }

    /// Asks a node at `host:port` to let this one join: resolves the name now, tries each of its
    /// addresses, and gives back the first answer. Takes at most some 12 s for each address.
    ///
    /// # Errors
    /// [`JoinError`] says what happened at the address that got furthest. Nothing has changed.
    pub async fn join(&self, address: &str, request: Bytes) -> Result<Bytes, JoinError> {
        let result =
            self.shared.isolation.run_unless_active(dial::join(&self.shared, address, &request)).await;
        result.unwrap_or_else(|| Err(JoinError::isolated(address)))
    }

    /// What has been counted since the start.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// Stops: accepts nothing more, ends the peers' connections, sends what is queued for at most
    /// `deadline`, then ends everything. Safe to call twice; nothing can be sent afterwards. The
    /// inbox need not be emptied meanwhile.
    pub async fn shutdown(&self, flush_timeout: Duration) {
        self.shared.closing.cancel();
        let flushed = async {
            let peers: Vec<_> = lock(&self.shared.peers).values().cloned().collect();
            for peer in peers {
                peer.wait_flushed().await;
            }
        };
        if timeout(flush_timeout, flushed).await.is_err() {
            tracing::warn!("some frames could not be sent before stopping");
        }
        self.shared.stop_spawning();
        self.shared.stop.cancel();
        let mut tasks_done = self.tasks_done.lock().await;
        // Nothing is ever sent on this channel: it ends when the last task does.
        let _ = timeout(STOP_TIMEOUT, tasks_done.recv()).await;
    }
}

#[cfg(test)]
#[path = "../../../tests/frozen/golden.rs"]
mod golden;
#[cfg(test)]
mod tests;
