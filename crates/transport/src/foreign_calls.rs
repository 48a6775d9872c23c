//! Reports calls from the members of another cluster, which may show that this node was one of them and has lost its disk.

use model::{ClusterId, NodeId};
use tokio::sync::watch;

use crate::Transport;
use crate::shared::Shared;

/// A call from a member of another cluster. If this node has credentials, the caller's are valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignCall {
    pub cluster: ClusterId,
    /// The gossip address that the caller advertises.
    pub caller_address: String,
    /// The node that the caller wanted to reach, or `None` if it polled its seeds.
    pub callee: Option<NodeId>,
}

impl Transport {
    /// Returns the latest such call. Callers retry, so none needs to be queued.
    pub fn foreign_calls(&self) -> watch::Receiver<Option<ForeignCall>> {
        self.shared.foreign_call.subscribe()
    }
}

impl Shared {
    /// Reports the call unless it comes from this node's cluster, or is meant for this node.
    pub(super) fn report_if_foreign(&self, call: ForeignCall) {
        let Some(local) = self.local_incarnation() else { return };
        if call.cluster != local.identity.cluster && call.callee != Some(local.identity.node) {
            self.foreign_call.send_replace(Some(call));
        }
    }
}
