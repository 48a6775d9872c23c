//! Ports that no other test uses.
//!
//! They lie below the range from which systems choose ports for outgoing connections, in blocks; whoever
//! listens on the first port of a block owns the rest of it, across processes, until it ends.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};

use super::wait::{WAIT_TIMEOUT, wait_until};

const FIRST_PORT: u16 = 12_000;
const BLOCK_SIZE: u16 = 40;
const BLOCK_COUNT: u16 = 500;

static NEXT_BLOCK: AtomicU16 = AtomicU16::new(0);

/// A block of ports.
#[derive(Debug)]
pub struct PortBlock {
    _lock: TcpListener,
    next: u16,
    end: u16,
}

impl PortBlock {
    /// Takes a block that nobody owns.
    pub fn reserve() -> Self {
        let start = std::process::id().wrapping_mul(37) % u32::from(BLOCK_COUNT);
        for _ in 0..BLOCK_COUNT {
            let offset = u32::from(NEXT_BLOCK.fetch_add(1, Ordering::Relaxed));
            let block = u16::try_from((start + offset) % u32::from(BLOCK_COUNT)).unwrap();
            let first = FIRST_PORT + block * BLOCK_SIZE;
            if let Ok(lock) = TcpListener::bind(loopback(first)) {
                return Self { _lock: lock, next: first + 1, end: first + BLOCK_SIZE };
            }
        }
        panic!("no block of free ports from {FIRST_PORT} on");
    }

    /// An address on which neither TCP nor UDP is in use.
    pub fn next_address(&mut self) -> SocketAddr {
        while self.next < self.end {
            let address = loopback(self.next);
            self.next += 1;
            if is_free(address) {
                return address;
            }
        }
        panic!("the block of ports up to {} is used up", self.end);
    }

    /// The first port for a `dev` of three nodes, which steps by ten and takes two each.
    pub fn next_dev_base(&mut self) -> u16 {
        while self.next + 22 < self.end {
            let base = self.next;
            self.next += 1;
            let mut addresses = [0, 1, 10, 11, 20, 21].map(|offset| loopback(base + offset)).into_iter();
            if addresses.all(is_free) {
                self.next = base + 22;
                return base;
            }
        }
        panic!("no room for three nodes below {}", self.end);
    }
}

/// Listens at an address of a block. A process that another test starts may hold the probe's socket for a moment.
pub fn listen(address: SocketAddr) -> TcpListener {
    wait_until(format!("{address} is free"), WAIT_TIMEOUT, || {
        TcpListener::bind(address).map_err(|error| error.to_string())
    })
}

/// The same for datagrams.
pub fn listen_udp(address: SocketAddr) -> UdpSocket {
    wait_until(format!("{address} is free"), WAIT_TIMEOUT, || {
        UdpSocket::bind(address).map_err(|error| error.to_string())
    })
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}
