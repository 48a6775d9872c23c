//! What the transport tells the driver, and the bounded way there.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use gossip::policy::connections::SupersedeReason;
use model::{NodeId, WriterId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::limits::Limits;
use crate::handshake::{Contact, Refusal};

/// After so many datagrams in a row, an event waiting in the other queue comes first.
const CONSECUTIVE_DATAGRAMS_MAX: u32 = 32;

/// One thing that happened.
#[derive(Debug)]
pub enum TransportEvent {
    /// A peer connected to this node; its frames follow. A later connection of the same peer takes
    /// the place of an earlier one, whose [`TransportEvent::Disconnected`] comes first.
    Accepted {
        /// Who connected, by its own word.
        peer: NodeId,
        /// The incarnation it is in.
        incarnation: WriterId,
        /// Its name.
        name: String,
        /// Where it says it is reached.
        contact: Contact,
        /// The wire version agreed on.
        wire_version: u16,
        /// Where the connection comes from.
        remote: SocketAddr,
    },
    /// This node connected to a peer; frames queued for it are now being written.
    Dialed {
        /// Who was reached.
        peer: NodeId,
        /// The incarnation it is in.
        incarnation: WriterId,
        /// The wire version agreed on.
        wire_version: u16,
    },
    /// A frame. While its bytes (or parts of them) are held, they count against the bytes that may
    /// wait for the driver: copy what is to be kept for long.
    Frame {
        /// Who sent it.
        peer: NodeId,
        /// The incarnation it was sent in.
        incarnation: WriterId,
        /// The frame, never empty.
        bytes: Bytes,
    },
    /// Part of a frame has arrived over a slow link. It is reported about twice a second while bytes arrive.
    PartialFrame {
        /// The sender.
        peer: NodeId,
        /// The bytes that have arrived since the last report or frame.
        bytes: u64,
    },
    /// A connection ended, or frames for a peer that could not be reached were dropped. None of
    /// the frames queued before this will be sent again. A connection that ends before the driver
    /// took note of its beginning is told of by this alone.
    Disconnected {
        /// The other side.
        peer: NodeId,
        /// The incarnation it was in; `None` when it was never reached.
        incarnation: Option<WriterId>,
        /// Which of the two connections with this peer.
        direction: Direction,
        /// Why.
        reason: DisconnectReason,
    },
    /// A peer refused this node's connection. It is dialed again, slowly.
    Refused {
        /// Who was dialed.
        peer: NodeId,
        /// What it said.
        refusal: Refusal,
    },
    /// A node asks to join. Dropping the reply refuses it.
    JoinRequest {
        /// The request as sent.
        request: Bytes,
        /// Where it comes from.
        remote: SocketAddr,
        /// Takes the answer, within 10 s.
        reply: JoinReply,
    },
    /// A datagram, never empty.
    Datagram {
        /// Its bytes, at most 1,472.
        bytes: Bytes,
        /// Where it comes from, by its own word.
        from: SocketAddr,
    },
}

/// Which of the two connections between this node and a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The peer's connection, on which its frames arrive.
    Inbound,
    /// This node's connection, on which its own frames leave.
    Outbound,
}

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisconnectReason {
    /// The other side closed it.
    ClosedByPeer,
    /// The network or the other side broke it.
    ConnectionError,
    /// Nothing was heard for too long.
    IdleTimeout,
    /// Nothing could be written for too long.
    WriteTimeout,
    /// The other side sent what it must not.
    BadInput,
    /// A later connection of the same peer took its place.
    Replaced,
    /// The peer has begun another incarnation.
    PeerIncarnationChanged,
    /// This node has begun another incarnation or changed its cluster.
    LocalIncarnationChanged,
    /// The driver asked for it.
    ClosedLocally,
    /// No connection could be made, and what waited for it has waited too long.
    Unreachable,
    /// A write that a frame tells of will never be durable.
    NotDurable,
    /// The certificate by which the peer proved itself is accepted no more.
    CertificateRejected,
    /// A drill holds this node apart.
    Isolated,
    /// This node is stopping.
    ShuttingDown,
}

impl From<SupersedeReason> for DisconnectReason {
    fn from(reason: SupersedeReason) -> Self {
        match reason {
            SupersedeReason::Replaced => Self::Replaced,
            SupersedeReason::NewIncarnation => Self::PeerIncarnationChanged,
        }
    }
}

impl fmt::Display for DisconnectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DisconnectReason::ClosedByPeer => "closed by the other side",
            DisconnectReason::ConnectionError => "connection broken",
            DisconnectReason::IdleTimeout => "nothing heard for too long",
            DisconnectReason::WriteTimeout => "nothing could be written for too long",
            DisconnectReason::BadInput => "bad input",
            DisconnectReason::Replaced => "replaced by a later connection",
            DisconnectReason::PeerIncarnationChanged => "the peer began another life",
            DisconnectReason::LocalIncarnationChanged => "this node began another life",
            DisconnectReason::ClosedLocally => "closed by this node",
            DisconnectReason::Unreachable => "cannot be reached",
            DisconnectReason::NotDurable => "a write cannot be made durable",
            DisconnectReason::CertificateRejected => "its certificate is accepted no more",
            DisconnectReason::Isolated => "a drill holds this node apart",
            DisconnectReason::ShuttingDown => "this node is stopping",
        })
    }
}

/// Takes the answer to a node that asks to join.
#[derive(Debug)]
pub struct JoinReply {
    sender: oneshot::Sender<Bytes>,
}

impl JoinReply {
    pub(super) fn new() -> (JoinReply, oneshot::Receiver<Bytes>) {
        let (sender, receiver) = oneshot::channel();
        (JoinReply { sender }, receiver)
    }

    /// Whether nobody waits for the answer any more: the asker has gone, or its time (10 s) is over.
    pub fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends the answer, at most as long as a frame. An asker that has gone meanwhile gets none.
    pub fn send(self, response: Bytes) {
        // The asker may be gone; it will ask again.
        let _ = self.sender.send(response);
    }
}

/// The driver's end: bounded queues of what happened. While it is not emptied, peers wait.
#[derive(Debug)]
pub struct Inbox {
    events: mpsc::Receiver<TransportEvent>,
    datagrams: mpsc::Receiver<TransportEvent>,
    consecutive_datagrams: u32,
}

impl Inbox {
    /// An inbox that nothing arrives in: what is left where another one was taken from.
    pub fn closed() -> Inbox {
        let ((_, events), (_, datagrams)) = (mpsc::channel(1), mpsc::channel(1));
        Inbox { events, datagrams, consecutive_datagrams: 0 }
    }

    /// The next thing that happened; `None` once the transport is gone. Datagrams overtake the
    /// rest, so that heartbeats do not wait behind data. Safe to cancel.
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

/// The driver has gone away; there is nobody to tell anything.
#[derive(Debug)]
pub(super) struct InboxClosed;

/// The transport's end.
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

    /// Waits for room, then tells the driver.
    pub(super) async fn send(&self, event: TransportEvent) -> Result<(), InboxClosed> {
        self.events.send(event).await.map_err(|_| InboxClosed)
    }

    /// Waits for room in events and in bytes, then hands the frame over.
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

/// Bytes that count as waiting for the driver until the last reference to them is dropped.
struct BudgetedBytes {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
