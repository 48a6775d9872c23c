//! Detects a second process with this node's identity, for example from a copied data directory or a cloned
//! machine. A member reports such a duplicate by refusing its connection, and the refused process exits.

use std::sync::Arc;
use std::time::Duration;

use command::exit::FatalError;
use gossip::membership::ContactRecord;
use gossip::meta::Meta;
use model::WriterId;
use tokio::time::timeout;
use transport::Identity;

use super::Node;
use crate::member::state::ActiveMember;

/// The time allowed for in-flight client writes to finish before the process exits.
const WRITE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Sets the identity that the transport presents to peers. `incarnation` identifies this run of the node,
    /// and `contact` holds its advertised addresses.
    ///
    /// After a restart, this first asks the other members whether another process is already running as this
    /// node. The node sends and accepts no data until that check has passed.
    ///
    /// # Errors
    /// Returns an error if a member reports a duplicate node, or if the transport rejects the identity as
    /// invalid.
    pub(crate) async fn set_identity(
        &self,
        meta: &Meta,
        incarnation: WriterId,
        contact: &ContactRecord,
        is_restart: bool,
    ) -> Result<(), FatalError> {
        let identity = Identity {
            cluster: meta.cluster,
            node: meta.node,
            incarnation,
            name: meta.name.clone(),
            contact: transport::ContactRecord {
                gossip: contact.gossip.clone(),
                http: contact.http.clone(),
                // The time at which the addresses were last updated.
                stamp: contact.stamp.as_u64(),
            },
        };
        // On a first start, the list of peers is empty, which skips the check.
        let peers = meta.membership.members().filter(|id| is_restart && *id != meta.node);
        let peers: Vec<_> =
            peers.filter_map(|id| Some((id, meta.membership.contact(id)?.gossip.clone()))).collect();
        if let Some(refusal) = self.transport.check_for_duplicate(&identity, &peers).await {
            return Err(self.duplicate_error(refusal.reason));
        }
        self.transport.set_identity(identity).map_err(|error| FatalError::InvalidSettings(error.to_string()))
    }

    /// Waits until a member confirms that another process is running as this node, which normally never
    /// happens. When this function returns, the transport is isolated from all peers and the process must
    /// exit.
    pub(crate) async fn wait_until_duplicate_detected(&self, member: &Arc<ActiveMember>) -> FatalError {
        let refusal = loop {
            let reporter = member.peer_refusals.wait_for_duplicate_report().await;
            // Disconnect from all peers, and ask the reporting member to confirm its report.
            if let Some(refusal) = self.transport.isolate_and_recheck_duplicate(reporter).await {
                break refusal;
            }
            tracing::warn!(
                "a member reported another process running as this node, but did not confirm it; continuing"
            );
        };
        // Client writes must stop, because the cluster will not replicate anything from this data directory.
        let _ = timeout(WRITE_DRAIN_TIMEOUT, member.write_gate.close()).await;
        self.duplicate_error(refusal.reason)
    }

    fn duplicate_error(&self, reason: String) -> FatalError {
        FatalError::DuplicateNode { path: self.files.path(), reason }
    }
}
