//! Remembers why peers refuse the connections of this node.

use std::collections::BTreeMap;

use model::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;
use transport::{Refusal, RefusalCode};

/// Tracks the two kinds of connection refusal that do not resolve by themselves.
///
/// - A peer has no wire protocol version in common with this node. This blocks the garbage collection of
///   tombstones. The peer still looks healthy, because heartbeats continue.
/// - A peer reports a duplicate node: another process with this node's identity.
#[derive(Debug, Default)]
pub struct PeerRefusals {
    version_refusals: Mutex<BTreeMap<NodeId, String>>,
    duplicate_reporter: watch::Sender<Option<NodeId>>,
}

impl PeerRefusals {
    /// Records a peer's refusal if the cause is an incompatible wire version.
    pub fn record_refusal(&self, peer: NodeId, refusal: &Refusal) {
        if refusal.code == RefusalCode::NoCommonVersion {
            self.version_refusals.lock().insert(peer, refusal.reason.clone());
        }
    }

    /// Records that `reporter` has reported another process with this node's identity.
    pub fn record_duplicate(&self, reporter: NodeId) {
        self.duplicate_reporter.send_replace(Some(reporter));
    }

    /// Waits until a member reports a duplicate of this node, which normally never happens, and returns that
    /// member. Each report is returned once.
    pub async fn wait_for_duplicate_report(&self) -> NodeId {
        loop {
            // This cannot fail, because `self` owns the sender.
            let _ = self.duplicate_reporter.subscribe().wait_for(Option::is_some).await;
            if let Some(reporter) = self.duplicate_reporter.send_replace(None) {
                return reporter;
            }
        }
    }

    /// Clears the refusal of a peer that has accepted a connection.
    pub fn clear_refusal(&self, peer: NodeId) {
        self.version_refusals.lock().remove(&peer);
    }

    /// Returns the reason that a peer gave, if it refuses connections because of an incompatible wire
    /// version.
    pub fn version_refusal_reason(&self, peer: NodeId) -> Option<String> {
        self.version_refusals.lock().get(&peer).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retains_version_refusal_until_peer_accepts_connection() {
        let refusals = PeerRefusals::default();
        let (peer, reason) =
            (NodeId(7), "wire versions 2 to 2 were offered, this node speaks 3 to 4".to_owned());
        let refusal = |code| Refusal { code, reason: reason.clone() };
        refusals.record_refusal(peer, &refusal(RefusalCode::NotReady));
        assert_eq!(refusals.version_refusal_reason(peer), None);
        refusals.record_refusal(peer, &refusal(RefusalCode::NoCommonVersion));
        assert_eq!(refusals.version_refusal_reason(peer), Some(reason.clone()));
        refusals.clear_refusal(peer);
        assert_eq!(refusals.version_refusal_reason(peer), None);
    }
}
