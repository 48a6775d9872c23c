//! Sends and receives heartbeats as UDP datagrams, on a best-effort basis.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::NodeId;
use tokio::net::UdpSocket;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{Instant, sleep};

use super::cipher::{MAGIC, OpenedPacket};
use super::counters::{BadInputKind, increment};
use super::dial::resolve;
use super::shared::Shared;
use crate::delay::DelayLine;

/// An outgoing payload and the ID of its recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Datagram {
    pub to: NodeId,
    pub bytes: Bytes,
}

/// A datagram paired with its destination `host:port`.
pub(super) type AddressedDatagram = (String, Datagram);

/// A `host:port` and its resolved addresses. The list is empty if the lookup failed.
type Resolution = (String, Vec<SocketAddr>);

/// The capacity of the channel that carries finished DNS lookups to the send task.
const RESOLUTIONS_QUEUED_MAX: usize = 32;

/// The pause after a receive error, so that a persistent error does not cause a busy loop.
const RECEIVE_BACKOFF: Duration = Duration::from_millis(50);

/// Forwards received datagrams to the driver (the code that runs the protocol) until the transport stops.
pub(super) async fn receive(sockets: Arc<UdpSockets>, shared: Arc<Shared>) {
    let bytes_max = shared.limits.datagram_bytes_max;
    // The extra byte distinguishes an oversized datagram from one of exactly the maximum length.
    let mut buffer = vec![0; bytes_max.saturating_add(1)];
    loop {
        let received = tokio::select! {
            received = sockets.receive(&mut buffer) => received,
            () = shared.force_stop.cancelled() => return,
        };
        let (length, from) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!("cannot receive a datagram: {error}");
                sleep(RECEIVE_BACKOFF).await;
                continue;
            }
        };
        if shared.isolation.is_active() {
            // This node is simulating a partition, so drop the datagram.
            continue;
        }
        increment(&shared.counters.datagrams_in);
        match buffer.get(..length) {
            Some(bytes) if length > 0 && length <= bytes_max => {
                let Some(bytes) = extract_payload(&sockets, &shared, bytes, from).await else { continue };
                shared.dns_cache.lock().record_source(from);
                let delivered = tokio::select! {
                    delivered = shared.event_sender.send_datagram(bytes, from) => delivered,
                    () = shared.force_stop.cancelled() => return,
                };
                if delivered.is_err() {
                    return;
                }
            }
            _ => shared.report_bad_input(
                from,
                BadInputKind::InvalidDatagram,
                "a datagram is empty or longer than allowed",
            ),
        }
    }
}

/// Returns the payload of a received datagram, or `None` if there is nothing to deliver. If encryption is
/// enabled, decrypts the datagram and sends any replies that the cipher requires.
async fn extract_payload(
    sockets: &UdpSockets,
    shared: &Shared,
    bytes: &[u8],
    from: SocketAddr,
) -> Option<Bytes> {
    let Some(cipher) = &shared.cipher else {
        // Every encrypted datagram starts with `MAGIC`.
        if bytes.starts_with(&MAGIC) {
            let reason = "received an encrypted heartbeat, but this node has no cluster secret: start this \
                          node with the sender's --secret-file";
            shared.report_bad_input(from, BadInputKind::UnexpectedlyEncrypted, reason);
            return None;
        }
        return Some(Bytes::copy_from_slice(bytes));
    };
    let opened = cipher.lock().open(bytes, from, std::time::Instant::now());
    match opened {
        Ok(OpenedPacket { payload, replies, stale }) => {
            // A stale packet is too old, was addressed to another node, or was addressed to this node before
            // its last restart.
            if stale {
                increment(&shared.counters.datagrams_stale);
            }
            for (target, reply) in replies {
                // A send error can be ignored, because the peer's next heartbeat triggers another reply.
                let _ = sockets.send(&reply, target).await;
            }
            payload
        }
        Err(kind) => {
            // docs/operate/credentials.md tells operators to look for these messages. "Sealed by" means encrypted with.
            // A heartbeat "that was sent before" is a replay or a duplicate packet.
            let reason = match kind {
                BadInputKind::Unencrypted => {
                    "received an unencrypted heartbeat: start the sender with this node's --secret-file"
                }
                BadInputKind::DecryptionFailed => {
                    "a heartbeat sealed by another secret, or altered: compare --secret-file on both nodes"
                }
                BadInputKind::Replayed => "a heartbeat that was sent before was received again",
                _ => "too many distinct heartbeat senders",
            };
            shared.report_bad_input(from, kind, reason);
            None
        }
    }
}

/// Sends queued datagrams until the transport stops. Datagrams that are already queued at that point are
/// still sent.
pub(super) async fn send(
    sockets: Arc<UdpSockets>,
    shared: Arc<Shared>,
    mut queue: mpsc::Receiver<AddressedDatagram>,
) {
    let (resolution_sender, mut resolution_receiver) = mpsc::channel(RESOLUTIONS_QUEUED_MAX);
    // The delay line adds artificial latency in tests and benchmarks. It holds at most as many datagrams as
    // the send queue.
    let (mut delay_line, delay_line_capacity) =
        (DelayLine::new(shared.limits.send_delay), shared.limits.queue_datagrams_max);
    let sender = DatagramSender { sockets, shared: Arc::clone(&shared), resolution_sender };
    loop {
        tokio::select! {
            biased;
            Some((host_port, addresses)) = resolution_receiver.recv() => sender.handle_resolved(&host_port, &addresses).await,
            () = delay_line.wait_until_due() => {
                while let Some((host_port, datagram)) = delay_line.pop(Instant::now()) {
                    sender.dispatch(host_port, datagram).await;
                }
            }
            Some(addressed) = queue.recv(), if delay_line.len() < delay_line_capacity.max(1) => {
                delay_line.push(Instant::now(), addressed);
                // With a zero delay, the datagram is due immediately.
                if let Some((host_port, datagram)) = delay_line.pop(Instant::now()) {
                    sender.dispatch(host_port, datagram).await;
                }
            }
            () = shared.force_stop.cancelled() => return,
        }
    }
}

struct DatagramSender {
    sockets: Arc<UdpSockets>,
    shared: Arc<Shared>,
    resolution_sender: mpsc::Sender<Resolution>,
}

impl DatagramSender {
    /// Sends the datagram to the cached addresses of `host_port`, and starts a DNS lookup if one is due.
    async fn dispatch(&self, host_port: String, datagram: Datagram) {
        let plan = self.shared.dns_cache.lock().plan_send(&host_port, &datagram, Instant::now());
        if plan.dropped {
            increment(&self.shared.counters.datagrams_dropped);
        }
        if !plan.targets.is_empty() {
            self.send_to_targets(&host_port, &plan.targets, &datagram).await;
        }
        if plan.should_resolve {
            self.spawn_lookup(host_port);
        }
    }

    /// Resolves the host name in a separate task, so that the lookup does not delay other datagrams.
    fn spawn_lookup(&self, host_port: String) {
        let (shared, resolution_sender) = (Arc::clone(&self.shared), self.resolution_sender.clone());
        self.shared.spawn(async move {
            let addresses = resolve(&host_port, shared.limits.resolve_timeout).await.unwrap_or_default();
            // This fails only if the transport has stopped.
            let _ = resolution_sender.send((host_port, addresses)).await;
        });
    }

    /// Caches the result of a DNS lookup, and sends the datagrams that were waiting for it.
    async fn handle_resolved(&self, host_port: &str, addresses: &[SocketAddr]) {
        let (targets, pending) =
            self.shared.dns_cache.lock().handle_resolved(host_port, addresses, Instant::now());
        for datagram in pending {
            if targets.is_empty() {
                increment(&self.shared.counters.datagrams_dropped);
            } else {
                self.send_to_targets(host_port, &targets, &datagram).await;
            }
        }
    }

    /// Sends a datagram to every address in `targets`, which are resolved addresses of `host_port`. The
    /// datagram counts as dropped if no send succeeds.
    async fn send_to_targets(
        &self,
        host_port: &str,
        targets: &[SocketAddr],
        Datagram { to, bytes }: &Datagram,
    ) {
        let packets = match &self.shared.cipher {
            Some(cipher) => cipher.lock().seal(*to, targets, bytes, std::time::Instant::now()),
            None => targets.iter().map(|target| (*target, bytes.to_vec())).collect(),
        };
        let mut any_send_succeeded = false;
        for (target, packet) in packets {
            match self.sockets.send(&packet, target).await {
                Ok(()) => {
                    any_send_succeeded = true;
                    increment(&self.shared.counters.datagrams_out);
                }
                Err(error) => {
                    tracing::debug!(address = host_port, at = %target, "cannot send a datagram: {error}")
                }
            }
        }
        if !any_send_succeeded {
            increment(&self.shared.counters.datagrams_dropped);
            self.shared.dns_cache.lock().invalidate(host_port);
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4. A dual-stack socket reports IPv4 peers in the mapped form,
/// so one host could otherwise appear under two addresses.
pub(super) fn canonical_address(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) if v6.ip().to_ipv4_mapped().is_some() => {
            SocketAddr::new(v6.ip().to_canonical(), v6.port())
        }
        other => other,
    }
}

/// The heartbeat sockets. Datagrams are received on the gossip port. They can be sent to any IPv4 or IPv6
/// address, even if the gossip port's own socket cannot reach that address.
#[derive(Debug)]
pub(super) struct UdpSockets {
    primary: UdpSocket,
    /// A socket bound to the wildcard address, for destinations that `primary` cannot reach. It is created on
    /// first use.
    fallback: OnceCell<UdpSocket>,
}

impl UdpSockets {
    pub(super) fn new(primary: UdpSocket) -> UdpSockets {
        UdpSockets { primary, fallback: OnceCell::new() }
    }

    /// Receives a datagram on the gossip port and returns its length and source address.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, from) = self.primary.recv_from(buffer).await?;
        Ok((length, canonical_address(from)))
    }

    /// Sends a datagram from the gossip port, or from the fallback socket if that fails.
    pub(super) async fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        let Err(error) = send_via(&self.primary, bytes, to).await else { return Ok(()) };
        let fallback = self.fallback.get_or_try_init(bind_fallback).await;
        let Ok(fallback) = fallback else { return Err(error) };
        send_via(fallback, bytes, to).await.map_err(|_| error)
    }
}

async fn send_via(socket: &UdpSocket, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
    let to = match to {
        SocketAddr::V4(v4) if socket.local_addr()?.is_ipv6() => {
            SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port())
        }
        other => other,
    };
    socket.send_to(bytes, to).await.map(drop)
}

/// Binds a dual-stack socket, or an IPv4 socket if IPv6 is unavailable.
async fn bind_fallback() -> io::Result<UdpSocket> {
    match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await {
        Ok(socket) => Ok(socket),
        Err(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `None` if this machine cannot bind the address, for example because it lacks IPv6.
    async fn try_bind(address: &str) -> Option<UdpSockets> {
        UdpSocket::bind(address).await.ok().map(UdpSockets::new)
    }

    #[tokio::test]
    async fn sends_between_ipv4_and_ipv6_sockets() {
        for from in ["127.0.0.1:0", "0.0.0.0:0", "[::1]:0", "[::]:0"] {
            for to in ["127.0.0.1:0", "[::1]:0"] {
                let (Some(from), Some(to)) = (try_bind(from).await, try_bind(to).await) else { continue };
                let mut buffer = [0; 8];
                from.send(b"here", to.primary.local_addr().unwrap()).await.unwrap();
                assert_eq!(to.receive(&mut buffer).await.unwrap().0, 4);
            }
        }
    }

    #[tokio::test]
    async fn reports_ipv4_mapped_sender_as_ipv4() {
        let (Some(dual_stack), Some(v4)) = (try_bind("[::]:0").await, try_bind("127.0.0.1:0").await) else {
            return;
        };
        let port = dual_stack.primary.local_addr().unwrap().port();
        v4.send(b"here", SocketAddr::from(([127, 0, 0, 1], port))).await.unwrap();
        let from = dual_stack.receive(&mut [0; 8]).await.unwrap().1;
        assert_eq!(from, v4.primary.local_addr().unwrap());
        assert_eq!(canonical_address("[::1]:7711".parse().unwrap()).to_string(), "[::1]:7711");
    }
}
