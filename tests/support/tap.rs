//! A proxy between two nodes that records their traffic and can replay datagrams.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;

use super::{listen, listen_udp};

/// A proxy in front of a node's port that forwards TCP and UDP in both directions.
pub struct NetworkTap {
    pub address: SocketAddr,
    node: SocketAddr,
    capture: Arc<Mutex<Capture>>,
    socket: UdpSocket,
}

#[derive(Default)]
struct Capture {
    /// The bytes of all connections, in both directions.
    stream_bytes: Vec<u8>,
    /// The datagrams that were sent to the node.
    datagrams: Vec<Vec<u8>>,
}

impl NetworkTap {
    pub fn start(node: SocketAddr, address: SocketAddr) -> Self {
        let (listener, socket) = (listen(address), listen_udp(address));
        let capture: Arc<Mutex<Capture>> = Arc::default();
        let tap = Self { address, node, capture: Arc::clone(&capture), socket: socket.try_clone().unwrap() };
        let tcp_capture = Arc::clone(&capture);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                // The node may not be listening yet, in which case the peer will reconnect.
                let Ok(node) = TcpStream::connect(node) else { continue };
                forward(client.try_clone().unwrap(), node.try_clone().unwrap(), Arc::clone(&tcp_capture));
                forward(node, client, Arc::clone(&tcp_capture));
            }
        });
        thread::spawn(move || {
            let (mut bytes, mut peer) = ([0; 2_000], None);
            loop {
                let Ok((length, from)) = socket.recv_from(&mut bytes) else { continue };
                let to = if from == node { peer } else { Some(node) };
                if from != node {
                    peer = Some(from);
                    capture.lock().unwrap().datagrams.push(bytes[..length].to_vec());
                }
                if let Some(to) = to {
                    let _ = socket.send_to(&bytes[..length], to);
                }
            }
        });
        tap
    }

    /// Returns the number of captured datagrams.
    pub fn datagram_count(&self) -> usize {
        self.capture.lock().unwrap().datagrams.len()
    }

    /// Returns whether `needle` occurs in the captured streams or datagrams.
    pub fn has_captured(&self, needle: &[u8]) -> bool {
        let datagrams = self.capture.lock().unwrap().datagrams.clone();
        assert!(!datagrams.is_empty(), "no datagram was captured");
        self.has_captured_in_streams(needle) || datagrams.iter().any(|datagram| contains(datagram, needle))
    }

    pub fn has_captured_in_streams(&self, needle: &[u8]) -> bool {
        let capture = self.capture.lock().unwrap();
        assert!(capture.stream_bytes.len() > 500, "no traffic was captured");
        contains(&capture.stream_bytes, needle)
    }

    /// Sends all captured datagrams to the node again.
    pub fn replay(&self) {
        let datagrams = self.capture.lock().unwrap().datagrams.clone();
        for datagram in datagrams {
            self.socket.send_to(&datagram, self.node).unwrap();
        }
    }
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

fn forward(mut from: TcpStream, mut to: TcpStream, capture: Arc<Mutex<Capture>>) {
    thread::spawn(move || {
        let mut bytes = [0; 16 << 10];
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            capture.lock().unwrap().stream_bytes.extend(&bytes[..length]);
            if to.write_all(&bytes[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}
