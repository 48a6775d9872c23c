//! Carries frames (TCP) and heartbeats (UDP) between cluster members.
//!
//! The transport manages peers, connections and limits. It does not interpret frames or decide membership.
//! Both are left to the *driver*, the code in the `node` crate that runs the protocol and consumes the
//! transport's events.
//!
//! A *frame* is a length-prefixed protocol message. Each connection carries frames one way only: a node sends
//! on the connections that it dials, and receives on the connections that peers dial. If two nodes dial each
//! other at the same time, both connections stay open, because moving a node's traffic from one connection to
//! the other could reorder its frames.
//!
//! A frame is sent at most once. When a connection closes, its queued frames are dropped and the driver
//! receives [`TransportEvent::Disconnected`]. Frames queued after that use the next connection.
//!
//! Small RPCs use separate connections that carry both requests and responses ([`Transport::send_rpc`]).
//!
//! If the node has [`ClusterKeys`] (its credentials), connections use mutual TLS 1.3 and datagrams are
//! encrypted. Otherwise all traffic is plaintext.
//!
//! Every queue is bounded. [`Transport::try_send`] fails when a peer's send queue is full. When the driver's
//! inbox is full, the transport stops reading, which applies backpressure to the sender. Both ends of a frame
//! connection send a keepalive every few seconds.
//!
//! | Module | Purpose |
//! |---|---|
//! | `peer`, `dial`, `writer`, `join` | Outbound connections and join requests |
//! | `bind`, `inbound` | The gossip port and inbound connections |
//! | `tls` | Plain TCP or TLS streams, and descriptions of TLS errors |
//! | `handshake`, `identity`, `refusal` | The first exchange on a connection |
//! | `closer` | Closing a connection from another task |
//! | `duplicate_node` | Detection of two processes with the same node ID |
//! | `foreign_calls` | Calls from the members of another cluster |
//! | `events` | The events for the driver, and its inbox |
//! | `isolation`, `delay` | Simulated partitions and latency |
//! | `rpc` | Small requests and their responses |
//! | `datagrams`, `cipher`, `dns_cache` | Sending, encrypting and addressing heartbeats |
//! | `keys`, `secret`, `certificate`, `access_token` | Credentials of members and clients |
//! | `stream` | Framed reads and writes with timeouts |
//! | `shared` | State shared by the transport's tasks |
//! | `gate` | Delaying a frame until its data is durable |
//! | `limits`, `counters`, `log_throttle` | Limits and timeouts, counters, and log rate limiting |
//!
//! The send queue is in [`gossip::policy::outgoing`].

mod bind;
pub mod certificate;
mod cipher;
mod closer;
mod counters;
mod datagrams;
mod delay;
mod dial;
mod dns_cache;
mod duplicate_node;
mod events;
mod foreign_calls;
mod gate;
mod handshake;
mod identity;
mod inbound;
mod isolation;
mod join;
mod keys;
mod limits;
mod log_throttle;
mod peer;
mod refusal;
mod rpc;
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
pub use credentials::{access_token, secret};
use datagrams::{AddressedDatagram, Datagram};
use events::EventSender;
pub use events::{Direction, DisconnectReason, Inbox, JoinReply, TransportEvent};
pub use foreign_calls::ForeignCall;
pub use gossip::policy::outgoing::OutFrame;
pub use join::JoinError;
pub use keys::{Certificates, ClusterKeys, KeysError, crypto_provider};
pub use limits::Limits;
use model::NodeId;
use peer::Peer;
pub use peer::SendError;
pub use rpc::RpcReply;
use shared::{LocalIncarnation, Shared};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

pub use crate::bind::BindError;
use crate::datagrams::UdpSockets;
pub use crate::gate::DurabilityGate;
pub use crate::identity::{ContactRecord, IDENTITY_FIELD_BYTES_MAX, Identity, IdentityError};
pub use crate::refusal::{Refusal, RefusalCode};
pub use crate::rpc::RpcHandler;

/// How long shutdown waits for the tasks to exit after cancelling them.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A cloneable, thread-safe handle to a node's transport. No method blocks the calling thread. The background
/// tasks run until [`Transport::shutdown`] is called.
#[derive(Clone, Debug)]
pub struct Transport {
    shared: Arc<Shared>,
    datagram_queue: mpsc::Sender<AddressedDatagram>,
    address: SocketAddr,
    /// A channel that closes when the last background task has exited.
    tasks_done: Arc<tokio::sync::Mutex<mpsc::Receiver<()>>>,
}

impl Transport {
    /// Binds TCP and UDP to the same port and starts listening. Port 0 selects a port that is free for both
    /// protocols. Must be called inside a Tokio runtime.
    ///
    /// Peer connections are refused until [`Transport::set_identity`] is called, but join requests and
    /// datagrams are delivered immediately. If `keys` is set, only authenticated traffic is accepted.
    /// `durability_gate` delays each outgoing frame until the writes that it depends on are on disk.
    ///
    /// # Errors
    /// Returns [`BindError`] if either socket cannot be bound. Neither socket stays bound in that case.
    pub async fn start(
        address: SocketAddr,
        limits: Limits,
        durability_gate: DurabilityGate,
        keys: Option<ClusterKeys>,
    ) -> Result<(Transport, Inbox), BindError> {
        let sockets = bind::bind(address).await?;
        let (event_sender, inbox) = EventSender::new(&limits);
        let (datagram_queue, datagram_receiver) = mpsc::channel(limits.queue_datagrams_max.max(1));
        let (shared, tasks_done) = Shared::new(limits, durability_gate, event_sender, keys);
        let udp = Arc::new(UdpSockets::new(sockets.udp));
        shared.spawn(inbound::run(sockets.tcp, Arc::clone(&shared)));
        shared.spawn(datagrams::receive(Arc::clone(&udp), Arc::clone(&shared)));
        shared.spawn(datagrams::send(udp, Arc::clone(&shared), datagram_receiver));
        let tasks_done = Arc::new(tokio::sync::Mutex::new(tasks_done));
        Ok((Transport { shared, datagram_queue, address: sockets.address, tasks_done }, inbox))
    }

    /// Returns the listening address, including the assigned port if port 0 was requested.
    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// Sets this node's identity, which enables dialing and accepting peers.
    ///
    /// If the cluster, node ID or incarnation (the ID of this node's current run) changes, all connections
    /// are closed and all queued frames are dropped. If only the name or the advertised addresses change,
    /// existing connections stay open and later handshakes carry the new values.
    ///
    /// # Errors
    /// Returns [`IdentityError`], and changes nothing, if peers would reject the name or an address.
    pub fn set_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        identity.validate()?;
        let previous = self.shared.local_incarnation();
        let cancellation = match &previous {
            Some(local) if local.identity.is_same_incarnation(&identity) => local.cancellation.clone(),
            _ => self.shared.force_stop.child_token(),
        };
        let same_incarnation =
            previous.as_ref().is_some_and(|local| local.identity.is_same_incarnation(&identity));
        self.shared
            .local_incarnation
            .send_replace(Some(Arc::new(LocalIncarnation { identity, cancellation })));
        if let Some(previous_incarnation) = previous
            && !same_incarnation
        {
            for peer in self.shared.peers.lock().values() {
                peer.close(&self.shared, DisconnectReason::LocalIncarnationChanged);
            }
            previous_incarnation.cancellation.cancel();
        }
        Ok(())
    }

    /// Replaces the keys that authenticate this node and verify its peers.
    ///
    /// An open connection is closed and redialed only if the peer's certificate is not valid under the new
    /// keys. Has no effect on a transport that was started without keys.
    pub fn set_keys(&self, keys: ClusterKeys) {
        self.shared.set_keys(keys);
    }

    /// Returns the current cluster keys, or `None` if the transport is unauthenticated.
    #[must_use]
    pub fn keys(&self) -> Option<Arc<ClusterKeys>> {
        self.shared.keys()
    }

    /// Sets a peer's address, as `host:port`. The host name is resolved again for each connection.
    ///
    /// An open connection stays open. If the transport is backing off after a failed dial, it dials the new
    /// address immediately.
    pub fn set_peer_address(&self, peer: NodeId, address: &str) {
        if self.shared.shutdown_started.is_cancelled() {
            return;
        }
        let mut peers = self.shared.peers.lock();
        if let Some(existing) = peers.get(&peer) {
            existing.set_address(address.to_owned());
            return;
        }
        peers.insert(peer, Arc::new(Peer::new(peer, address.to_owned())));
    }

    /// Sets whether to dial and redial the peer even when no frames are queued. An established connection is
    /// kept either way. Has no effect if the peer's address is not set.
    #[cfg(test)]
    pub fn set_keep_connected(&self, peer: NodeId, keep_connected: bool) {
        if let Some(peer) = self.shared.peer(peer) {
            peer.set_keep_connected(keep_connected);
            peer.ensure_task(&self.shared);
        }
    }

    /// Appends a frame to a peer's send queue without waiting.
    ///
    /// # Errors
    /// Returns [`SendError`] if the frame was not queued. The queue is unchanged in that case.
    pub fn try_send(&self, peer: NodeId, frame: OutFrame) -> Result<(), SendError> {
        if self.shared.shutdown_started.is_cancelled() {
            return Err(SendError::ShuttingDown);
        }
        let peer = self.shared.peer(peer).ok_or(SendError::NoAddress)?;
        let result = peer.push(frame, &self.shared);
        peer.ensure_task(&self.shared);
        if result == Err(SendError::QueueFull) {
            increment(&self.shared.counters.queue_full);
        }
        result
    }

    /// Sets the handler for peers' RPCs. Only the first call has an effect.
    pub fn set_rpc_handler(&self, handler: RpcHandler) {
        let _ = self.shared.rpc_handler.set(handler);
    }

    /// Sends an RPC request to a peer without waiting. The request must be 1 byte to 2 KiB long. Must be
    /// called inside a Tokio runtime.
    ///
    /// The returned receiver completes within a few tens of milliseconds. It yields the response, or
    /// `RpcReply::Pending` if the peer is slow. If the RPC fails, the channel closes.
    ///
    /// Returns `None` if the request cannot be sent now. If there is no RPC connection, the call also starts
    /// to dial one on the current runtime.
    pub fn send_rpc(&self, peer: NodeId, request: Bytes) -> Option<oneshot::Receiver<RpcReply>> {
        // RPCs would bypass the artificial latency of `send_delay`, so they are disabled while that delay is
        // set.
        let rpcs_enabled =
            self.shared.limits.send_delay.is_zero() && !self.shared.shutdown_started.is_cancelled();
        let peer = self.shared.peer(peer).filter(|_| rpcs_enabled && !self.is_isolated())?;
        rpc::send(&peer, &self.shared, request)
    }

    /// Returns the error of the last attempt to dial a peer. Returns `None` if that attempt succeeded or the
    /// peer was never dialed.
    pub fn last_dial_error(&self, peer: NodeId) -> Option<String> {
        self.shared.peer(peer)?.last_dial_error()
    }

    /// Returns the writer ID of a peer's current run, if there is a frame connection with that peer.
    pub fn peer_incarnation(&self, peer: NodeId) -> Option<model::WriterId> {
        let inbound = self.shared.inbound_links.incarnation_and_address(peer);
        Some(inbound.or_else(|| self.shared.peer(peer)?.incarnation_and_address())?.0)
    }

    /// Returns whether the outbound frame connection to a peer is established.
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.shared.peer(peer).is_some_and(|peer| peer.is_connected())
    }

    /// Closes the connections with a peer and drops its queued frames. The driver receives an event for each
    /// closed frame connection. The peer's address is kept, so the next frame opens a new connection.
    pub fn close(&self, peer: NodeId) {
        self.shared.inbound_links.close(peer, DisconnectReason::ClosedLocally);
        if let Some(peer) = self.shared.peer(peer) {
            peer.close(&self.shared, DisconnectReason::ClosedLocally);
        }
    }

    /// Like `close`, but also removes the peer's address, so that the peer is no longer dialed.
    pub fn remove_peer(&self, peer: NodeId) {
        self.shared.inbound_links.close(peer, DisconnectReason::ClosedLocally);
        let removed_peer = self.shared.peers.lock().remove(&peer);
        if let Some(removed_peer) = removed_peer {
            removed_peer.remove(&self.shared);
        }
    }

    /// Reports that the driver cannot decode a frame from `peer`. Counts the error, logs it at most once a
    /// minute, and calls [`Transport::close`].
    pub fn report_bad_frame(&self, peer: NodeId, reason: &str) {
        match self.shared.inbound_links.remote_address(peer) {
            Some(remote) => self.shared.report_bad_input(
                remote,
                BadInputKind::InvalidFrame,
                format_args!("from node {peer}: {reason}"),
            ),
            None => self.shared.counters.record_bad_input(BadInputKind::InvalidFrame),
        }
        self.close(peer);
    }

    /// Isolates this node from all others for `duration`, to simulate a network partition. `None` ends the
    /// isolation immediately, and each call overrides the previous one.
    ///
    /// Isolation closes all connections, prevents new ones, and drops datagrams and join requests in both
    /// directions. Frames queued during isolation wait or time out, as they do for an unreachable peer.
    pub fn isolate(&self, duration: Option<Duration>) {
        self.shared.isolation.set(duration);
        if duration.is_none() {
            return;
        }
        self.shared.inbound_links.close_all(DisconnectReason::Isolated);
        for peer in self.shared.peers.lock().values() {
            peer.close(&self.shared, DisconnectReason::Isolated);
        }
    }

    /// Returns whether this node is currently isolated by [`Transport::isolate`].
    pub fn is_isolated(&self) -> bool {
        self.shared.isolation.is_active()
    }

    /// Queues a datagram for the peer at `host:port` without waiting. Delivery is best effort: the datagram
    /// is dropped and counted if the queue is full, the host name does not resolve or the payload is too
    /// long.
    pub fn send_datagram(&self, to: NodeId, address: &str, bytes: Bytes) {
        let overhead = if self.shared.cipher.is_some() { cipher::OVERHEAD_BYTES } else { 0 };
        let is_valid_length =
            !bytes.is_empty() && bytes.len() + overhead <= self.shared.limits.datagram_bytes_max;
        let datagram = (address.to_owned(), Datagram { to, bytes });
        if !is_valid_length || self.is_isolated() || self.datagram_queue.try_send(datagram).is_err() {
            increment(&self.shared.counters.datagrams_dropped);
        }
    }

    /// Sends a join request to the node at `host:port` and returns its response. Resolves the host name and
    /// tries each address in turn, for at most about 12 s per address.
    ///
    /// # Errors
    /// Returns the most informative [`JoinError`] among the addresses tried. The call is safe to retry.
    pub async fn join(&self, address: &str, request: Bytes) -> Result<Bytes, JoinError> {
        let result =
            self.shared.isolation.run_unless_isolated(join::join(&self.shared, address, &request)).await;
        result.unwrap_or_else(|| Err(JoinError::isolated(address)))
    }

    /// Returns the totals counted since the transport started.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// Shuts the transport down. Stops accepting, closes inbound connections, sends queued frames for at most
    /// `flush_timeout`, and then cancels all tasks.
    ///
    /// Nothing can be sent afterwards. The method is safe to call twice, and the driver need not drain the
    /// inbox while it runs.
    pub async fn shutdown(&self, flush_timeout: Duration) {
        self.shared.shutdown_started.cancel();
        let flushed = async {
            let peers: Vec<_> = self.shared.peers.lock().values().cloned().collect();
            for peer in peers {
                peer.wait_for_task_exit().await;
            }
        };
        if timeout(flush_timeout, flushed).await.is_err() {
            tracing::warn!("some frames could not be sent before stopping");
        }
        self.shared.stop_spawning();
        self.shared.force_stop.cancel();
        let mut tasks_done = self.tasks_done.lock().await;
        // Nothing is ever sent on this channel. It closes when the last task drops its sender.
        let _ = timeout(STOP_TIMEOUT, tasks_done.recv()).await;
    }
}

#[cfg(test)]
mod tests;
