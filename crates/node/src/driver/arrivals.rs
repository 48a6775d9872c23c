//! What the transport brings, with its frames decoded. Other threads decode and unpack the large ones while the protocol's thread
//! handles those in front of them. The order stays; heartbeats overtake, as they do in the inbox.

use std::ops::RangeInclusive;

use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use gossip::wire::{self, Frame, WireError};
use model::{NodeId, WriterId};
use transport::{Inbox, TransportEvent};

/// Frames for another thread. A smaller one is unpacked sooner than a thread wakes; a larger one is left to its session.
const LARGE_BYTES: RangeInclusive<usize> = 32 << 10..=wire::EAGER_UNPACK_BYTES_MAX;
/// Arrivals that are out of the inbox and not handled yet. Unpacked, a frame takes more memory than the inbox has counted for it.
const AHEAD_MAX: usize = 3;

/// One thing that has come.
#[derive(Debug)]
pub enum Arrival {
    /// A frame, or why its bytes are none.
    Frame { peer: NodeId, incarnation: WriterId, frame: Result<Frame, WireError> },
    /// Anything but a frame.
    Other(TransportEvent),
}

/// An inbox, and what was taken out of it ahead of time.
pub struct Arrivals {
    inbox: Inbox,
    ahead: FuturesOrdered<BoxFuture<'static, Result<Arrival, String>>>,
}

impl Arrivals {
    pub fn new(inbox: Inbox) -> Self {
        Self { inbox, ahead: FuturesOrdered::new() }
    }

    /// The next one. May be dropped at any time: nothing is lost.
    ///
    /// # Errors
    /// The transport has ended, or a thread has panicked: the node must not go on.
    pub async fn next(&mut self) -> Result<Arrival, String> {
        loop {
            let incoming = tokio::select! {
                Some(arrival) = self.ahead.next() => return arrival,
                incoming = self.inbox.recv(), if self.ahead.len() < AHEAD_MAX => incoming,
            };
            let incoming = incoming.ok_or("the transport ended")?;
            if matches!(&incoming, TransportEvent::Frame { bytes, .. } if LARGE_BYTES.contains(&bytes.len()))
            {
                let unpacked = tokio::task::spawn_blocking(|| Arrival::of(incoming));
                self.ahead.push_back(unpacked.map(|done| done.map_err(|error| error.to_string())).boxed());
            } else if self.ahead.is_empty() || matches!(incoming, TransportEvent::Datagram { .. }) {
                return Ok(Arrival::of(incoming));
            } else {
                self.ahead.push_back(ready(Ok(Arrival::of(incoming))).boxed());
            }
        }
    }

    /// For a member that ends. What was taken ahead was meant for it, and ends with it.
    pub fn into_inbox(self) -> Inbox {
        self.inbox
    }
}

impl Arrival {
    fn of(incoming: TransportEvent) -> Arrival {
        match incoming {
            TransportEvent::Frame { peer, incarnation, bytes } => {
                Arrival::Frame { peer, incarnation, frame: wire::decode(&bytes).map(Frame::into_unpacked) }
            }
            other => Arrival::Other(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use gossip::session::{SessionFrame, SessionId};
    use model::ClusterId;
    use transport::{Contact, DurabilityGate, Identity, Limits, OutFrame, Transport};

    use super::*;

    async fn node(number: u64) -> (Transport, Inbox) {
        let (anywhere, gate) =
            ("127.0.0.1:0".parse().unwrap(), DurabilityGate::new(|_| ready(Ok::<_, String>(()))));
        let (transport, inbox) = Transport::start(anywhere, Limits::default(), gate, None).await.unwrap();
        let address = transport.local_address().to_string();
        let contact = Contact { gossip: address.clone(), http: address, stamp: 1 };
        let (cluster, node, incarnation) = (ClusterId([1; 16]), NodeId(number), WriterId(number));
        transport
            .set_identity(Identity { cluster, node, incarnation, name: format!("n{number}"), contact })
            .unwrap();
        (transport, inbox)
    }

    #[tokio::test]
    async fn large_and_small_frames_stay_in_order_however_often_the_wait_is_given_up() {
        let ((sender, _inbox), (receiver, inbox)) = (node(1).await, node(2).await);
        sender.set_contact(NodeId(2), &receiver.local_address().to_string());
        for number in 0..200 {
            let bytes: bytes::Bytes = vec![7; [200_000, 1, 40_000, 1, 300_000][number as usize % 5]].into();
            let (id, body) = (SessionId { initiator: NodeId(1), number }, SessionFrame::Data(bytes.into()));
            let bytes = wire::encode(&Frame::Session { id, body }).unwrap();
            sender
                .try_send(NodeId(2), OutFrame { bytes, after: storage::Seq(0), best_effort: false })
                .unwrap();
        }
        let (mut arrivals, mut numbers) = (Arrivals::new(inbox), Vec::new());
        let all = async {
            while numbers.len() < 200 {
                match arrivals.next().now_or_never().transpose().unwrap() {
                    Some(Arrival::Frame { frame: Ok(Frame::Session { id, .. }), .. }) => {
                        numbers.push(id.number)
                    }
                    _ => tokio::task::yield_now().await,
                }
                assert!(arrivals.ahead.len() <= AHEAD_MAX);
            }
        };
        tokio::time::timeout(Duration::from_secs(60), all).await.unwrap();
        assert!(numbers.into_iter().eq(0..200));
    }
}
