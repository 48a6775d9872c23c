//! Moves clients to other nodes before this node stops or leaves its cluster.
//!
//! A load balancer needs several probes to notice that a node is going away, and it does not move the
//! connections that are already open. A *draining* node therefore keeps serving, but fails `/readyz` and closes
//! each HTTP connection after its next response.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// Starts drains. The router and the server must have clones of the same value.
#[derive(Debug, Clone, Default)]
pub struct ClientDrain(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    duration: Duration,
    /// The number of live guards.
    guards: AtomicUsize,
    elapsed: Notify,
}

/// Keeps the node draining until it is dropped.
#[derive(Debug)]
pub struct DrainGuard(Arc<Shared>);

impl ClientDrain {
    /// Creates a handle whose drains last for `duration`. Zero disables draining.
    #[must_use]
    pub fn new(duration: Duration) -> Self {
        Self(Arc::new(Shared { duration, ..Shared::default() }))
    }

    /// Drains for the configured duration, and then closes the connections that stayed idle. Returns `None`
    /// immediately if draining is disabled. Dropping the future cancels the drain.
    pub async fn run(&self) -> Option<DrainGuard> {
        if self.0.duration.is_zero() {
            return None;
        }
        self.0.guards.fetch_add(1, Ordering::Relaxed);
        let guard = DrainGuard(Arc::clone(&self.0));
        tracing::info!(duration = ?self.0.duration, "draining clients");
        tokio::time::sleep(self.0.duration).await;
        self.0.elapsed.notify_one();
        Some(guard)
    }

    /// Returns whether the node is draining.
    pub fn is_active(&self) -> bool {
        self.0.guards.load(Ordering::Relaxed) > 0
    }

    /// Completes each time that a drain has lasted for its full duration.
    pub(crate) async fn elapsed(&self) {
        self.0.elapsed.notified().await;
    }
}

impl Drop for DrainGuard {
    fn drop(&mut self) {
        self.0.guards.fetch_sub(1, Ordering::Relaxed);
    }
}
