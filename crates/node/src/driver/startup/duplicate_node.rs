//! Another process that runs as this node, as from a copied data directory or a cloned machine: one of the two ends.

use std::sync::Arc;
use std::time::Duration;

use gossip::membership::Contact;
use gossip::meta::Meta;
use model::WriterId;
use tokio::time::timeout;
use transport::Identity;

use crate::driver::Node;
use crate::driver::state::ActiveMember;
use crate::exit::FatalError;

/// Clients' writes that are under way may take so long.
const WRITE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Says who this node is from now on. Where its record is one from an earlier start members are asked first, before this
    /// process says or takes anything, whether they have another one in its place.
    ///
    /// # Errors
    /// They have; or the settings cannot be told.
    pub(crate) async fn set_identity(
        &self,
        meta: &Meta,
        incarnation: WriterId,
        contact: &Contact,
        is_restart: bool,
    ) -> Result<(), FatalError> {
        let identity = Identity {
            cluster: meta.cluster,
            node: meta.node,
            incarnation,
            name: meta.name.clone(),
            contact: transport::Contact {
                gossip: contact.gossip.clone(),
                http: contact.http.clone(),
                stamp: contact.stamp.as_u64(),
            },
        };
        let peers = meta.membership.members().filter(|id| is_restart && *id != meta.node);
        let peers: Vec<_> =
            peers.filter_map(|id| Some((id, meta.membership.contact(id)?.gossip.clone()))).collect();
        if let Some(refusal) = self.transport.check_for_duplicate(&identity, &peers).await {
            return Err(self.duplicate_error(refusal.reason));
        }
        self.transport.set_identity(identity).map_err(|error| FatalError::InvalidSettings(error.to_string()))
    }

    /// Waits until it turns out that this process is to give way to another one, mostly for ever. From then on it is silent.
    pub(crate) async fn wait_until_duplicate_detected(&self, member: &Arc<ActiveMember>) -> FatalError {
        let refusal = loop {
            let reporter = member.peer_refusals.wait_for_duplicate_report().await;
            if let Some(refusal) = self.transport.yield_to_duplicate(reporter).await {
                break refusal;
            }
            tracing::warn!(
                "a member had another process in this one's place, and did not say so again: going on"
            );
        };
        // Nobody would count on this disk.
        let _ = timeout(WRITE_DRAIN_TIMEOUT, member.write_gate.close()).await;
        self.duplicate_error(refusal.reason)
    }

    fn duplicate_error(&self, reason: String) -> FatalError {
        FatalError::DuplicateNode { path: self.files.path(), reason }
    }
}
