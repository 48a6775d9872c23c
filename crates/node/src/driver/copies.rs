//! Another process that runs as this node, as from a copied data directory or a cloned machine: one of the two ends.

use std::sync::Arc;
use std::time::Duration;

use gossip::membership::Contact;
use gossip::meta::Meta;
use model::WriterId;
use tokio::time::timeout;
use transport::Identity;

use super::Node;
use super::member::ActiveMember;
use crate::exit::Fatal;

/// Clients' writes that are under way may take so long.
const CLOSED_WITHIN: Duration = Duration::from_secs(1);

impl Node {
    /// Says who this node is from now on. Where its record is one from an earlier start members are asked first, before this
    /// process says or takes anything, whether they have another one in its place.
    ///
    /// # Errors
    /// They have; or the settings cannot be told.
    pub(super) async fn identify(
        &self,
        meta: &Meta,
        incarnation: WriterId,
        contact: &Contact,
        with_data: bool,
    ) -> Result<(), Fatal> {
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
        let others = meta.membership.members().filter(|id| with_data && *id != meta.node);
        let others: Vec<_> =
            others.filter_map(|id| Some((id, meta.membership.contact(id)?.gossip.clone()))).collect();
        if let Some(refusal) = self.transport.check_for_duplicate(&identity, &others).await {
            return Err(self.copy(refusal.reason));
        }
        self.transport.set_identity(identity).map_err(|error| Fatal::Settings(error.to_string()))
    }

    /// Waits until it turns out that this process is to give way to another one, mostly for ever. From then on it is silent.
    pub(super) async fn until_copy(&self, member: &Arc<ActiveMember>) -> Fatal {
        let refusal = loop {
            let refusing = member.refusals.next_as_copy().await;
            if let Some(refusal) = self.transport.yield_to_duplicate(refusing).await {
                break refusal;
            }
            tracing::warn!(
                "a member had another process in this one's place, and did not say so again: going on"
            );
        };
        // Nobody would count on this disk.
        let _ = timeout(CLOSED_WITHIN, member.writes.close()).await;
        self.copy(refusal.reason)
    }

    fn copy(&self, why: String) -> Fatal {
        Fatal::RunsAlready { path: self.files.path(), why }
    }
}
