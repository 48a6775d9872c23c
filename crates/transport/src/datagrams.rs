//! Heartbeats: datagrams out and in. Any of them may be lost.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::NodeId;
use tokio::net::UdpSocket;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{Instant, sleep};

use super::cipher::{MAGIC, Opened};
use super::counters::{Bad, add};
use super::dial::resolve;
use super::shared::{Shared, lock};
use crate::delay::DelayLine;

/// Something to say, and to whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Datagram {
    pub to: NodeId,
    pub bytes: Bytes,
}

/// A datagram and the `host:port` it is for.
pub(super) type Addressed = (String, Datagram);

/// What a name resolved to; nothing when it failed.
type Found = (String, Vec<SocketAddr>);

/// Names being resolved and not yet taken note of; each is one message.
const FOUND_MAX: usize = 32;

/// Pause after a failure to receive, so that a lasting one does not become a busy loop.
const RECEIVE_PAUSE: Duration = Duration::from_millis(50);

/// Hands received datagrams to the driver, until all stops.
pub(super) async fn receive(socket: Arc<Udp>, shared: Arc<Shared>) {
    let longest = shared.limits.datagram_bytes_max;
    // One byte more than allowed tells a datagram that is too long from one that just fits.
    let mut buffer = vec![0; longest.saturating_add(1)];
    loop {
        let received = tokio::select! {
            received = socket.receive(&mut buffer) => received,
            () = shared.stop.cancelled() => return,
        };
        let (length, from) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!("cannot receive a datagram: {error}");
                sleep(RECEIVE_PAUSE).await;
                continue;
            }
        };
        if shared.isolation.holds() {
            continue;
        }
        add(&shared.counters.datagrams_in);
        match buffer.get(..length) {
            Some(bytes) if length > 0 && length <= longest => {
                let Some(bytes) = open(&socket, &shared, bytes, from).await else { continue };
                lock(&shared.names).heard(from);
                let handed = tokio::select! {
                    handed = shared.handoff.datagram(bytes, from) => handed,
                    () = shared.stop.cancelled() => return,
                };
                if handed.is_err() {
                    return;
                }
            }
            _ => shared.bad(from, Bad::Datagram, "a datagram is empty or longer than allowed"),
        }
    }
}

/// What a datagram says, if it counts. Where this node has keys it must be sealed, and may have to be answered.
async fn open(socket: &Udp, shared: &Shared, bytes: &[u8], from: SocketAddr) -> Option<Bytes> {
    let Some(cipher) = &shared.cipher else {
        if bytes.starts_with(&MAGIC) {
            let what = "a sealed heartbeat, and this node has no cluster secret: give it the sender's with --secret-file";
            shared.bad(from, Bad::Encrypted, what);
            return None;
        }
        return Some(Bytes::copy_from_slice(bytes));
    };
    let opened = lock(cipher).open(bytes, from, std::time::Instant::now());
    match opened {
        Ok(Opened { said, answers, late }) => {
            if late {
                add(&shared.counters.datagrams_late);
            }
            for (at, answer) in answers {
                // Lost, it will be asked for again.
                let _ = socket.send(&answer, at).await;
            }
            said
        }
        Err(bad) => {
            shared.bad(from, bad, match bad {
                Bad::Plain => "a heartbeat in the clear: give its sender this node's cluster secret with --secret-file",
                Bad::Seal => "a heartbeat sealed by another secret, or altered: compare --secret-file on both nodes",
                Bad::Replayed => "a heartbeat that was sent before",
                _ => "more senders of heartbeats than a cluster has",
            });
            None
        }
    }
}

/// Sends what is queued, until all stops; what is queued by then still leaves.
pub(super) async fn send(socket: Arc<Udp>, shared: Arc<Shared>, mut queue: mpsc::Receiver<Addressed>) {
    let (found, mut found_out) = mpsc::channel(FOUND_MAX);
    // Those on their way are at most as many as may wait to be sent.
    let (mut line, held_max) = (DelayLine::new(shared.limits.send_delay), shared.limits.datagrams_out_max);
    let sender = Sender { socket, shared: Arc::clone(&shared), found };
    loop {
        tokio::select! {
            biased;
            Some((address, addresses)) = found_out.recv() => sender.found(&address, &addresses).await,
            () = line.due() => {
                while let Some((address, datagram)) = line.pop(Instant::now()) {
                    sender.take(address, datagram).await;
                }
            }
            Some(addressed) = queue.recv(), if line.len() < held_max.max(1) => {
                line.push(Instant::now(), addressed);
                // Without a delay it leaves at once.
                if let Some((address, datagram)) = line.pop(Instant::now()) {
                    sender.take(address, datagram).await;
                }
            }
            () = shared.stop.cancelled() => return,
        }
    }
}

struct Sender {
    socket: Arc<Udp>,
    shared: Arc<Shared>,
    found: mpsc::Sender<Found>,
}

impl Sender {
    async fn take(&self, address: String, datagram: Datagram) {
        let plan = lock(&self.shared.names).plan(&address, &datagram, Instant::now());
        if plan.dropped {
            add(&self.shared.counters.datagrams_dropped);
        }
        if !plan.to.is_empty() {
            self.send_one(&address, &plan.to, &datagram).await;
        }
        if plan.resolve {
            self.resolve(address);
        }
    }

    /// Resolves in a task of its own, so that nothing waits for it.
    fn resolve(&self, address: String) {
        let (shared, found) = (Arc::clone(&self.shared), self.found.clone());
        self.shared.spawn(async move {
            let addresses = resolve(&address, shared.limits.resolve_time_max).await.unwrap_or_default();
            // The sender is gone only when all has stopped.
            let _ = found.send((address, addresses)).await;
        });
    }

    async fn found(&self, address: &str, addresses: &[SocketAddr]) {
        let (to, held) = lock(&self.shared.names).found(address, addresses, Instant::now());
        for datagram in held {
            if to.is_empty() {
                add(&self.shared.counters.datagrams_dropped);
            } else {
                self.send_one(address, &to, &datagram).await;
            }
        }
    }

    /// Sends it to each of these places, which are one node's. It is lost if it can go to none.
    async fn send_one(&self, address: &str, places: &[SocketAddr], Datagram { to, bytes }: &Datagram) {
        let packets = match &self.shared.cipher {
            Some(cipher) => lock(cipher).seal(*to, places, bytes, std::time::Instant::now()),
            None => places.iter().map(|at| (*at, bytes.to_vec())).collect(),
        };
        let mut sent = false;
        for (at, packet) in packets {
            match self.socket.send(&packet, at).await {
                Ok(()) => {
                    sent = true;
                    add(&self.shared.counters.datagrams_out);
                }
                Err(error) => tracing::debug!(address, %at, "cannot send a datagram: {error}"),
            }
        }
        if !sent {
            add(&self.shared.counters.datagrams_dropped);
            lock(&self.shared.names).failed(address);
        }
    }
}

// The sockets of heartbeats: they reach every address that connections reach, whatever the gossip port is bound to.

/// An address as people write it. A socket for both families shows one of IPv4 as one of IPv6, and would else have two names for
/// one machine.
pub(super) fn plain(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) if v6.ip().to_ipv4_mapped().is_some() => {
            SocketAddr::new(v6.ip().to_canonical(), v6.port())
        }
        other => other,
    }
}

/// Sends to addresses of either family, and receives on the gossip port.
#[derive(Debug)]
pub(super) struct Udp {
    bound: UdpSocket,
    /// Bound to nothing, as those that make connections are: for addresses to which the other one cannot send. Made once there
    /// is such an address.
    free: OnceCell<UdpSocket>,
}

impl Udp {
    pub(super) fn new(bound: UdpSocket) -> Udp {
        Udp { bound, free: OnceCell::new() }
    }

    /// A datagram for the gossip port, and where it comes from.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, from) = self.bound.recv_from(buffer).await?;
        Ok((length, plain(from)))
    }

    /// Sends a datagram, by the gossip port where that can be.
    pub(super) async fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        let Err(error) = send_by(&self.bound, bytes, to).await else { return Ok(()) };
        let free = self.free.get_or_try_init(unbound).await;
        let Ok(free) = free else { return Err(error) };
        send_by(free, bytes, to).await.map_err(|_| error)
    }
}

async fn send_by(socket: &UdpSocket, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
    let to = match to {
        SocketAddr::V4(v4) if socket.local_addr()?.is_ipv6() => {
            SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port())
        }
        other => other,
    };
    socket.send_to(bytes, to).await.map(drop)
}

/// For both families, where this machine has both.
async fn unbound() -> io::Result<UdpSocket> {
    match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await {
        Ok(socket) => Ok(socket),
        Err(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bound there, if this machine has such addresses.
    async fn bound(address: &str) -> Option<Udp> {
        UdpSocket::bind(address).await.ok().map(Udp::new)
    }

    #[tokio::test]
    async fn datagrams_reach_either_family_from_a_socket_of_either() {
        for from in ["127.0.0.1:0", "0.0.0.0:0", "[::1]:0", "[::]:0"] {
            for to in ["127.0.0.1:0", "[::1]:0"] {
                let (Some(from), Some(to)) = (bound(from).await, bound(to).await) else { continue };
                let mut buffer = [0; 8];
                from.send(b"here", to.bound.local_addr().unwrap()).await.unwrap();
                assert_eq!(to.receive(&mut buffer).await.unwrap().0, 4);
            }
        }
    }

    #[tokio::test]
    async fn an_ipv4_address_is_shown_as_one() {
        let (Some(both), Some(v4)) = (bound("[::]:0").await, bound("127.0.0.1:0").await) else { return };
        let port = both.bound.local_addr().unwrap().port();
        v4.send(b"here", SocketAddr::from(([127, 0, 0, 1], port))).await.unwrap();
        let from = both.receive(&mut [0; 8]).await.unwrap().1;
        assert_eq!(from, v4.bound.local_addr().unwrap());
        assert_eq!(plain("[::1]:7711".parse().unwrap()).to_string(), "[::1]:7711");
    }
}
