//! A TCP proxy that makes a link slow, flaky or silent.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use super::{Cluster, listen, listen_udp};

/// The limits that the proxy applies in one direction. Zero means no limit.
#[derive(Default)]
pub struct LinkLimits {
    pub bytes_per_second: AtomicUsize,
    /// The number of bytes after which the proxy closes a connection.
    pub break_after_bytes: AtomicUsize,
    /// While this is set, the proxy holds all data back.
    pub is_silent: AtomicBool,
    /// The pause before each packet, which suits only small messages.
    pub delay_ms: AtomicUsize,
    /// The number of connections that the proxy has forwarded. It is not a limit.
    pub connection_count: AtomicUsize,
}

/// Forwards connections from `address` to `server`. The limits apply to the traffic towards the server, or to that from
/// it if `limits_responses` is set.
pub fn start_proxy(address: SocketAddr, server: SocketAddr, limits_responses: bool) -> Arc<LinkLimits> {
    let (listener, link) = (listen(address), Arc::<LinkLimits>::default());
    let mut limits = [Arc::clone(&link), Arc::default()];
    limits.rotate_left(limits_responses.into());
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(node) = TcpStream::connect(server) else { continue };
            forward(client.try_clone().unwrap(), node.try_clone().unwrap(), Arc::clone(&limits[0]));
            forward(node, client, Arc::clone(&limits[1]));
        }
    });
    link
}

/// Limits the traffic towards a member, apart from its heartbeats.
pub fn put_behind_proxy(cluster: &mut Cluster, index: usize) -> Arc<LinkLimits> {
    let address = cluster.ports.next_address();
    let node = &mut cluster.nodes[index];
    node.flags.push(format!("--advertise={address}"));
    forward_datagrams(address, node.gossip, Arc::default());
    start_proxy(address, node.gossip, /* limits_responses */ false)
}

/// Forwards datagrams from `address` to `server`, and drops them while the link is silent.
pub fn forward_datagrams(address: SocketAddr, server: SocketAddr, link: Arc<LinkLimits>) {
    let (socket, mut buffer) = (listen_udp(address), [0; 2_048]);
    thread::spawn(move || {
        while let Ok((length, sender)) = socket.recv_from(&mut buffer) {
            if sender != server && !link.is_silent.load(Ordering::SeqCst) {
                let _ = socket.send_to(&buffer[..length], server);
            }
        }
    });
}

fn forward(mut from: TcpStream, mut to: TcpStream, link: Arc<LinkLimits>) {
    thread::spawn(move || {
        link.connection_count.fetch_add(1, Ordering::SeqCst);
        let (mut buffer, mut forwarded_bytes) = ([0; 1_400], 0);
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            while link.is_silent.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_millis(20));
            }
            thread::sleep(Duration::from_millis(link.delay_ms.load(Ordering::SeqCst) as u64));
            forwarded_bytes += length;
            if (1..forwarded_bytes).contains(&link.break_after_bytes.load(Ordering::SeqCst))
                || to.write_all(&buffer[..length]).is_err()
            {
                break;
            }
            let micros = (length * 1_000_000).checked_div(link.bytes_per_second.load(Ordering::SeqCst));
            thread::sleep(Duration::from_micros(micros.unwrap_or(0) as u64));
        }
        let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
    });
}
