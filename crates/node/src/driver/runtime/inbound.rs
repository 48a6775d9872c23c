//! Receives messages from the transport and decodes their frames.
//!
//! Decoding includes *unpacking*, which expands the compact payload of a repair session's data frame. Large
//! frames are decoded on other threads while the protocol thread handles earlier messages. Order is
//! preserved, except that datagrams (heartbeats) overtake other messages, as in the transport's inbox.

use std::ops::RangeInclusive;

use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use gossip::wire::{self, Frame, WireError};
use model::{NodeId, WriterId};
use transport::{Inbox, TransportEvent};

/// Frames in this size range are decoded on another thread. Decoding a smaller frame takes less time than
/// waking a thread. A frame above the range is also cheap to decode, because it is not unpacked until its
/// repair session has accepted it.
const OFFLOADED_FRAME_BYTES: RangeInclusive<usize> = 32 << 10..=wire::EAGER_UNPACK_BYTES_MAX;
/// The maximum number of messages that were read from the inbox but are not handled yet. It is small because
/// the inbox's memory limit counts only packed bytes, and an unpacked frame is much larger.
const READ_AHEAD_MAX: usize = 3;

/// A transport event whose frame, if it has one, has been decoded.
#[derive(Debug)]
pub enum InboundMessage {
    /// A decoded frame, or the decoding error. `incarnation` identifies the peer's current run.
    Frame { peer: NodeId, incarnation: WriterId, frame: Result<Frame, WireError> },
    /// Any event other than a frame.
    Other(TransportEvent),
}

/// Wraps the transport's inbox and decodes a few messages ahead of the consumer.
pub struct InboundDecoder {
    inbox: Inbox,
    read_ahead: FuturesOrdered<BoxFuture<'static, Result<InboundMessage, String>>>,
}

impl InboundDecoder {
    pub fn new(inbox: Inbox) -> Self {
        Self { inbox, read_ahead: FuturesOrdered::new() }
    }

    /// Returns the next message. This method is cancel safe.
    ///
    /// # Errors
    /// Returns an error if the transport has stopped or a decoding thread has panicked. The node must then
    /// exit.
    pub async fn next(&mut self) -> Result<InboundMessage, String> {
        loop {
            let incoming = tokio::select! {
                Some(message) = self.read_ahead.next() => return message,
                incoming = self.inbox.recv(), if self.read_ahead.len() < READ_AHEAD_MAX => incoming,
            };
            let incoming = incoming.ok_or("the transport stopped")?;
            if matches!(&incoming, TransportEvent::Frame { bytes, .. } if OFFLOADED_FRAME_BYTES.contains(&bytes.len()))
            {
                let decoding = tokio::task::spawn_blocking(|| InboundMessage::decode(incoming));
                self.read_ahead
                    .push_back(decoding.map(|result| result.map_err(|error| error.to_string())).boxed());
            } else if self.read_ahead.is_empty() || matches!(incoming, TransportEvent::Datagram { .. }) {
                return Ok(InboundMessage::decode(incoming));
            } else {
                self.read_ahead.push_back(ready(Ok(InboundMessage::decode(incoming))).boxed());
            }
        }
    }

    /// Returns the inbox at the end of an incarnation (one run of this node as a member). Messages that were
    /// read ahead are dropped, because they were addressed to that incarnation.
    pub fn into_inbox(self) -> Inbox {
        self.inbox
    }
}

impl InboundMessage {
    fn decode(incoming: TransportEvent) -> InboundMessage {
        match incoming {
            TransportEvent::Frame { peer, incarnation, bytes } => InboundMessage::Frame {
                peer,
                incarnation,
                frame: wire::decode(&bytes).map(Frame::into_unpacked),
            },
            other => InboundMessage::Other(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use gossip::session::{SessionFrame, SessionId};
    use model::ClusterId;
    use transport::{ContactRecord, DurabilityGate, Identity, Limits, OutFrame, Transport};

    use super::*;

    async fn start_transport(node_number: u64) -> (Transport, Inbox) {
        let (any_port, gate) =
            ("127.0.0.1:0".parse().unwrap(), DurabilityGate::new(|_| ready(Ok::<_, String>(()))));
        let (transport, inbox) = Transport::start(any_port, Limits::default(), gate, None).await.unwrap();
        let address = transport.local_address().to_string();
        let contact = ContactRecord { gossip: address.clone(), http: address, stamp: 1 };
        let (cluster, node, incarnation) = (ClusterId([1; 16]), NodeId(node_number), WriterId(node_number));
        transport
            .set_identity(Identity { cluster, node, incarnation, name: format!("n{node_number}"), contact })
            .unwrap();
        (transport, inbox)
    }

    #[tokio::test]
    async fn keeps_frame_order_when_receive_is_cancelled() {
        let ((sender, _inbox), (receiver, inbox)) = (start_transport(1).await, start_transport(2).await);
        sender.set_peer_address(NodeId(2), &receiver.local_address().to_string());
        for number in 0..200 {
            let bytes: bytes::Bytes = vec![7; [200_000, 1, 40_000, 1, 300_000][number as usize % 5]].into();
            let (id, body) = (SessionId { initiator: NodeId(1), number }, SessionFrame::Data(bytes.into()));
            let bytes = wire::encode(&Frame::Session { id, body }).unwrap();
            sender
                .try_send(
                    NodeId(2),
                    OutFrame {
                        bytes,
                        required_seq: storage::Seq(0),
                        required_capabilities: Default::default(),
                        best_effort: false,
                    },
                )
                .unwrap();
        }
        let (mut decoder, mut numbers) = (InboundDecoder::new(inbox), Vec::new());
        let receive_all = async {
            while numbers.len() < 200 {
                match decoder.next().now_or_never().transpose().unwrap() {
                    Some(InboundMessage::Frame { frame: Ok(Frame::Session { id, .. }), .. }) => {
                        numbers.push(id.number)
                    }
                    _ => tokio::task::yield_now().await,
                }
                assert!(decoder.read_ahead.len() <= READ_AHEAD_MAX);
            }
        };
        tokio::time::timeout(Duration::from_secs(60), receive_all).await.unwrap();
        assert!(numbers.into_iter().eq(0..200));
    }
}
