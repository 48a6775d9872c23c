//! Allocates ports that no other test uses.
//!
//! Ports are reserved in blocks below the ephemeral port range. A listener on the first port of a block acts
//! as a lock on the whole block. This lock works across processes and is released when its process exits.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{LazyLock, Mutex};

const FIRST_PORT: u16 = 12_000;
const BLOCK_SIZE: u16 = 40;
const BLOCK_COUNT: u16 = 500;

static NEXT_BLOCK: AtomicU16 = AtomicU16::new(0);

/// A block of ports that stays reserved until it is dropped. It grows when it is used up.
#[derive(Debug)]
pub struct PortBlock {
    locks: Vec<TcpListener>,
    next: u16,
    end: u16,
}

impl PortBlock {
    pub fn reserve() -> Self {
        let start = std::process::id().wrapping_mul(37) % u32::from(BLOCK_COUNT);
        for _ in 0..BLOCK_COUNT {
            let offset = u32::from(NEXT_BLOCK.fetch_add(1, Ordering::Relaxed));
            let block = u16::try_from((start + offset) % u32::from(BLOCK_COUNT)).unwrap();
            let first = FIRST_PORT + block * BLOCK_SIZE;
            if let Ok(lock) = TcpListener::bind(loopback(first)) {
                return Self { locks: vec![lock], next: first + 1, end: first + BLOCK_SIZE };
            }
        }
        panic!("all port blocks above {FIRST_PORT} are reserved");
    }

    /// Returns the next address that is free for both TCP and UDP.
    pub fn next_address(&mut self) -> SocketAddr {
        loop {
            if self.next == self.end {
                let block = Self::reserve();
                (self.next, self.end) = (block.next, block.end);
                self.locks.extend(block.locks);
            }
            let address = loopback(self.next);
            self.next += 1;
            if is_free(address) {
                return address;
            }
        }
    }

    /// Returns a base port for `mangrove dev` with three nodes. The nodes are ten ports apart and use three
    /// ports each.
    pub fn next_dev_base(&mut self) -> u16 {
        while self.next + 23 < self.end {
            let base = self.next;
            self.next += 1;
            let mut addresses =
                [0, 1, 2, 10, 11, 12, 20, 21, 22].map(|offset| loopback(base + offset)).into_iter();
            if addresses.all(is_free) {
                self.next = base + 23;
                return base;
            }
        }
        panic!("too few free ports for three nodes below {}", self.end);
    }
}

/// Returns an address that stays reserved until the process exits. Use it for a port that must be closed at some
/// point, because the kernel can give a closed ephemeral port to another test at any time.
pub fn unused_address() -> SocketAddr {
    static BLOCK: LazyLock<Mutex<PortBlock>> = LazyLock::new(|| Mutex::new(PortBlock::reserve()));
    BLOCK.lock().unwrap().next_address()
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}
