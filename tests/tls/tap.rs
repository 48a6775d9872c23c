//! Somebody on the network between two nodes, who hears all and may say it again.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;

use crate::support::{listen, listen_udp};

/// Stands in front of a node's gossip port: what others send there goes on to the node, and what it answers goes back.
pub struct Tap {
    pub address: SocketAddr,
    node: SocketAddr,
    heard: Arc<Mutex<Heard>>,
    datagrams: UdpSocket,
}

#[derive(Default)]
struct Heard {
    /// All bytes of all connections, in both directions.
    streamed: Vec<u8>,
    /// The datagrams for the node.
    datagrams: Vec<Vec<u8>>,
}

impl Tap {
    pub fn in_front_of(node: SocketAddr, address: SocketAddr) -> Self {
        let (listener, socket) = (listen(address), listen_udp(address));
        let heard: Arc<Mutex<Heard>> = Arc::default();
        let tap = Self { address, node, heard: Arc::clone(&heard), datagrams: socket.try_clone().unwrap() };
        let streams = Arc::clone(&heard);
        thread::spawn(move || {
            for caller in listener.incoming().map_while(Result::ok) {
                // A node that is not there yet is called again.
                let Ok(node) = TcpStream::connect(node) else { continue };
                pass(caller.try_clone().unwrap(), node.try_clone().unwrap(), Arc::clone(&streams));
                pass(node, caller, Arc::clone(&streams));
            }
        });
        thread::spawn(move || {
            let (mut bytes, mut other) = ([0; 2_000], None);
            loop {
                let Ok((length, from)) = socket.recv_from(&mut bytes) else { continue };
                let to = if from == node { other } else { Some(node) };
                if from != node {
                    other = Some(from);
                    heard.lock().unwrap().datagrams.push(bytes[..length].to_vec());
                }
                if let Some(to) = to {
                    let _ = socket.send_to(&bytes[..length], to);
                }
            }
        });
        tap
    }

    /// How many datagrams for the node were heard.
    pub fn datagrams(&self) -> usize {
        self.heard.lock().unwrap().datagrams.len()
    }

    /// Whether these bytes went by, in a stream or in a datagram.
    pub fn has_heard(&self, words: &[u8]) -> bool {
        let heard = self.heard.lock().unwrap();
        let is_in = |bytes: &[u8]| bytes.windows(words.len()).any(|window| window == words);
        assert!(heard.streamed.len() > 500 && !heard.datagrams.is_empty(), "nothing went by");
        is_in(&heard.streamed) || heard.datagrams.iter().any(|datagram| is_in(datagram))
    }

    /// Sends the node all datagrams that it was ever sent, once more.
    pub fn replay(&self) {
        let datagrams = self.heard.lock().unwrap().datagrams.clone();
        for datagram in datagrams {
            self.datagrams.send_to(&datagram, self.node).unwrap();
        }
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, heard: Arc<Mutex<Heard>>) {
    thread::spawn(move || {
        let mut bytes = [0; 16 << 10];
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            heard.lock().unwrap().streamed.extend(&bytes[..length]);
            if to.write_all(&bytes[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}
