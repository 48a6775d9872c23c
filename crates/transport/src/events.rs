//! The transport's events, and the bounded inbox that delivers them to the driver (the code that runs the
//! protocol).
//!
//! A *frame* is a length-prefixed protocol message on a TCP connection. A *datagram* is a UDP heartbeat.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use gossip::capabilities::Capabilities;
use gossip::policy::connections::SupersedeReason;
use model::{NodeId, WriterId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::limits::Limits;
use crate::identity::ContactRecord;
use crate::refusal::Refusal;

/// After this many consecutive datagrams, the inbox returns one event of another kind, so that datagrams
/// cannot starve frames.
const CONSECUTIVE_DATAGRAMS_MAX: u32 = 32;

/// An event that the transport reports to the driver.
#[derive(Debug)]
pub enum TransportEvent {
    /// A peer has connected to this node. The peer's frames follow this event. If the connection replaces an
    /// earlier one from the same peer, the earlier connection's [`TransportEvent::Disconnected`] is delivered
    /// first.
    Accepted {
        /// The node ID that the peer sent in the handshake.
        peer: NodeId,
        /// The peer's incarnation, which identifies its current run. Each incarnation has a new writer ID.
        incarnation: WriterId,
        /// The peer's node name.
        name: String,
        /// The addresses that the peer advertises.
        contact: ContactRecord,
        /// The optional protocol features that both nodes support.
        capabilities: Capabilities,
        /// The source address of the connection.
        remote: SocketAddr,
    },
    /// This node has connected to a peer and will now write the queued frames.
    Dialed {
        /// The peer that was dialed.
        peer: NodeId,
        /// The peer's incarnation.
        incarnation: WriterId,
        /// The optional protocol features that both nodes support.
        capabilities: Capabilities,
    },
    /// A frame has arrived. It counts against `Limits::inbox_bytes_max` until `bytes` and all slices of it
    /// are dropped. To keep part of a frame for a long time, copy that part.
    Frame {
        /// The sender.
        peer: NodeId,
        /// The sender's incarnation.
        incarnation: WriterId,
        /// The frame's contents, which are never empty.
        bytes: Bytes,
    },
    /// Part of a frame has arrived over a slow link. This event repeats about twice a second while bytes
    /// arrive.
    PartialFrame {
        /// The sender.
        peer: NodeId,
        /// The number of bytes received since the last `PartialFrame` or `Frame` event.
        bytes: u64,
    },
    /// A connection has closed, or the frames queued for an unreachable peer were dropped. Frames queued
    /// before this event are never resent.
    ///
    /// While the inbox is full, a connection may close before its `Accepted` or `Dialed` event is delivered.
    /// The driver then receives only this event.
    Disconnected {
        /// The remote node.
        peer: NodeId,
        /// The peer's incarnation, or `None` if no connection was established.
        incarnation: Option<WriterId>,
        /// Whether the inbound or the outbound connection has closed.
        direction: Direction,
        /// The reason for closing.
        reason: DisconnectReason,
    },
    /// A peer has refused this node's connection. The peer is redialed with the maximum backoff.
    Refused {
        /// The peer that was dialed.
        peer: NodeId,
        /// The peer's refusal.
        refusal: Refusal,
    },
    /// A node requests to join the cluster. Dropping `reply` refuses the request.
    JoinRequest {
        /// The encoded request.
        request: Bytes,
        /// The source address of the connection.
        remote: SocketAddr,
        /// The handle for the response, which must be sent within 10 s.
        reply: JoinReply,
    },
    /// A datagram has arrived.
    Datagram {
        /// The payload, 1 to 1,472 bytes long.
        bytes: Bytes,
        /// The source address, which is not authenticated.
        from: SocketAddr,
    },
}

/// The direction of a frame connection, as seen from this node. Each connection carries frames one way only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The peer dialed the connection, and this node receives frames on it.
    Inbound,
    /// This node dialed the connection and sends frames on it.
    Outbound,
}

/// The reason why a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisconnectReason {
    /// The peer closed the connection.
    ClosedByPeer,
    /// An I/O error occurred.
    ConnectionError,
    /// Nothing was received within the timeout.
    IdleTimeout,
    /// A write blocked for longer than the timeout.
    WriteTimeout,
    /// The peer violated the protocol.
    BadInput,
    /// A newer connection from the same peer replaced this one.
    Replaced,
    /// The peer has started a new incarnation.
    PeerIncarnationChanged,
    /// This node has started a new incarnation or changed its cluster.
    LocalIncarnationChanged,
    /// The driver closed the connection.
    ClosedLocally,
    /// The peer could not be reached before its queued frames timed out.
    Unreachable,
    /// A frame was waiting for a local write to become durable, and the store failed to persist that write.
    NotDurable,
    /// The peer's certificate is no longer accepted.
    CertificateRejected,
    /// This node is simulating a network partition (`Transport::isolate`).
    Isolated,
    /// This node is shutting down.
    ShuttingDown,
}

impl From<SupersedeReason> for DisconnectReason {
    fn from(reason: SupersedeReason) -> Self {
        match reason {
            SupersedeReason::SameDirection => Self::Replaced,
            SupersedeReason::NewIncarnation => Self::PeerIncarnationChanged,
        }
    }
}

impl fmt::Display for DisconnectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DisconnectReason::ClosedByPeer => "closed by the other side",
            DisconnectReason::ConnectionError => "connection broken",
            DisconnectReason::IdleTimeout => "idle timeout",
            DisconnectReason::WriteTimeout => "write timeout",
            DisconnectReason::BadInput => "bad input",
            DisconnectReason::Replaced => "replaced by a later connection",
            DisconnectReason::PeerIncarnationChanged => "the peer started a new incarnation",
            DisconnectReason::LocalIncarnationChanged => "this node started a new incarnation",
            DisconnectReason::ClosedLocally => "closed by this node",
            DisconnectReason::Unreachable => "cannot be reached",
            DisconnectReason::NotDurable => "a write cannot be made durable",
            DisconnectReason::CertificateRejected => "the peer's certificate is no longer accepted",
            // A drill is a simulated network partition.
            DisconnectReason::Isolated => "this node is isolated by a drill",
            DisconnectReason::ShuttingDown => "this node is stopping",
        })
    }
}

/// The handle with which the driver responds to a join request.
#[derive(Debug)]
pub struct JoinReply {
    sender: oneshot::Sender<Bytes>,
}

impl JoinReply {
    pub(super) fn new() -> (JoinReply, oneshot::Receiver<Bytes>) {
        let (sender, receiver) = oneshot::channel();
        (JoinReply { sender }, receiver)
    }

    /// Returns whether a response would be useless, because the requester has disconnected or the join
    /// timeout (10 s) has expired.
    pub fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends the response, which must not exceed the maximum frame length. Does nothing if the request was
    /// abandoned.
    pub fn send(self, response: Bytes) {
        // A requester that has disconnected will retry.
        let _ = self.sender.send(response);
    }
}

/// The driver's bounded queue of transport events. A full inbox applies backpressure to peers.
#[derive(Debug)]
pub struct Inbox {
    events: mpsc::Receiver<TransportEvent>,
    datagrams: mpsc::Receiver<TransportEvent>,
    consecutive_datagrams: u32,
}

impl Inbox {
    /// Returns an empty, closed inbox. It serves as a placeholder after the real inbox has been moved out.
    pub fn closed() -> Inbox {
        let ((_, events), (_, datagrams)) = (mpsc::channel(1), mpsc::channel(1));
        Inbox { events, datagrams, consecutive_datagrams: 0 }
    }

    /// Returns the next event, or `None` once the transport has been dropped. Datagrams have priority, so
    /// that data does not delay heartbeats. This method is cancel-safe.
    pub async fn recv(&mut self) -> Option<TransportEvent> {
        if self.consecutive_datagrams >= CONSECUTIVE_DATAGRAMS_MAX {
            self.consecutive_datagrams = 0;
            if let Ok(event) = self.events.try_recv() {
                return Some(event);
            }
        }
        tokio::select! {
            biased;
            Some(datagram) = self.datagrams.recv() => {
                self.consecutive_datagrams += 1;
                Some(datagram)
            }
            Some(event) = self.events.recv() => {
                self.consecutive_datagrams = 0;
                Some(event)
            }
            else => None,
        }
    }
}

/// The error returned when the driver no longer receives events.
#[derive(Debug)]
pub(super) struct InboxClosed;

/// The sending half of the `Inbox`.
#[derive(Debug)]
pub(super) struct EventSender {
    events: mpsc::Sender<TransportEvent>,
    datagrams: mpsc::Sender<TransportEvent>,
    byte_budget: Arc<Semaphore>,
    bytes_max: u32,
}

impl EventSender {
    pub(super) fn new(limits: &Limits) -> (EventSender, Inbox) {
        let (events, event_receiver) = mpsc::channel(limits.inbox_events_max.max(1));
        let (datagrams, datagram_receiver) = mpsc::channel(limits.inbox_datagrams_max.max(1));
        let bytes_max = u32::try_from(limits.inbox_bytes_max).unwrap_or(u32::MAX).max(1);
        let byte_budget = Arc::new(Semaphore::new(bytes_max as usize));
        let inbox = Inbox { events: event_receiver, datagrams: datagram_receiver, consecutive_datagrams: 0 };
        (EventSender { events, datagrams, byte_budget, bytes_max }, inbox)
    }

    /// Sends an event to the driver, waiting for inbox capacity.
    pub(super) async fn send(&self, event: TransportEvent) -> Result<(), InboxClosed> {
        self.events.send(event).await.map_err(|_| InboxClosed)
    }

    /// Sends a frame to the driver, waiting until both the byte budget and the inbox have capacity.
    pub(super) async fn send_frame(
        &self,
        peer: NodeId,
        incarnation: WriterId,
        bytes: Bytes,
    ) -> Result<(), InboxClosed> {
        let cost = u32::try_from(bytes.len()).unwrap_or(u32::MAX).min(self.bytes_max);
        let permit = Arc::clone(&self.byte_budget).acquire_many_owned(cost).await.map_err(|_| InboxClosed)?;
        let bytes = Bytes::from_owner(BudgetedBytes { bytes, _permit: permit });
        self.send(TransportEvent::Frame { peer, incarnation, bytes }).await
    }

    pub(super) async fn send_datagram(&self, bytes: Bytes, from: SocketAddr) -> Result<(), InboxClosed> {
        self.datagrams.send(TransportEvent::Datagram { bytes, from }).await.map_err(|_| InboxClosed)
    }
}

/// A frame's bytes, with a permit for their share of the inbox's byte budget. Dropping the last reference to
/// the bytes releases the permit.
struct BudgetedBytes {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
