//! Closes a connection from another task.

use std::sync::OnceLock;

use tokio_util::sync::CancellationToken;

use crate::events::DisconnectReason;

/// Lets another task close a connection and record the reason.
#[derive(Debug)]
pub(super) struct Closer {
    cancellation: CancellationToken,
    reason: OnceLock<DisconnectReason>,
}

impl Closer {
    /// Creates a closer. Cancelling `parent` also closes the connection. The transport cancels `parent` when
    /// this node's *incarnation* (its current run) ends.
    pub(super) fn new(parent: &CancellationToken) -> Closer {
        Closer { cancellation: parent.child_token(), reason: OnceLock::new() }
    }

    /// Closes the connection. If called more than once, the first reason is kept.
    pub(super) fn close(&self, reason: DisconnectReason) {
        let _ = self.reason.set(reason);
        self.cancellation.cancel();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    /// Waits until the connection must close, and returns the reason.
    pub(super) async fn closed(&self) -> DisconnectReason {
        self.cancellation.cancelled().await;
        // If no reason is set, the parent token was cancelled.
        self.reason.get().copied().unwrap_or(DisconnectReason::LocalIncarnationChanged)
    }
}
