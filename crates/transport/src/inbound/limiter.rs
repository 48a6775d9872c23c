//! The limits on inbound connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::shared::Shared;

/// Limits the total number of inbound connections, and the number of unfinished handshakes per IP address.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    handshake_counts: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    handshakes_per_address_max: usize,
}

/// A permit for one inbound connection, released on drop.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    handshake_slot: Option<HandshakeSlot>,
}

/// Counts as one unfinished handshake from `address` until it is dropped.
#[derive(Debug)]
struct HandshakeSlot {
    address: IpAddr,
    handshake_counts: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

impl ConnectionLimiter {
    pub(super) fn new(shared: &Shared) -> ConnectionLimiter {
        ConnectionLimiter {
            permits: Arc::new(Semaphore::new(shared.limits.inbound_connections_max)),
            handshake_counts: Arc::default(),
            handshakes_per_address_max: shared.limits.handshakes_per_address_max,
        }
    }

    /// Returns a permit for a connection from `address`, or `None` if either limit has been reached.
    pub(super) fn try_acquire(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        let mut counts = self.handshake_counts.lock();
        let count = counts.entry(address).or_insert(0);
        if *count >= self.handshakes_per_address_max {
            return None;
        }
        *count += 1;
        let slot = HandshakeSlot { address, handshake_counts: Arc::clone(&self.handshake_counts) };
        Some(ConnectionPermit { _permit: permit, handshake_slot: Some(slot) })
    }
}

impl ConnectionPermit {
    /// Releases the per-address handshake slot once the peer has identified itself.
    pub(super) fn finish_handshake(&mut self) {
        self.handshake_slot = None;
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        let mut counts = self.handshake_counts.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}
