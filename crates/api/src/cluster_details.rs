//! The complete response of `GET /v1/cluster`. The types in `cluster` are exhaustive, so further fields are defined here.

use model::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    ClusterView, DamageView, Forgetting, MemberView, NodeView, RemovedView, ScrubView, SecretsView,
    TokenExpiry, text,
};

/// A [`ClusterView`] whose members are [`MemberDetails`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterDetails<Time = String> {
    /// See [`ClusterView::cluster`].
    #[serde(with = "text::optional")]
    pub cluster: Option<ClusterId>,
    /// See [`ClusterView::node`].
    pub node: NodeView<Time>,
    /// See [`ClusterView::root`].
    pub root: String,
    /// See [`ClusterView::converged_at`].
    pub converged_at: Option<Time>,
    /// See [`ClusterView::difference_age_ms`].
    pub difference_age_ms: Option<u64>,
    /// See [`ClusterView::keys`].
    pub keys: u64,
    /// See [`ClusterView::conflicts`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<u64>,
    /// See [`ClusterView::tombstones`].
    pub tombstones: u64,
    /// See [`ClusterView::tree_bytes`].
    #[serde(default)]
    pub tree_bytes: u64,
    /// See [`ClusterView::forgetting`].
    #[serde(default)]
    pub forgetting: Forgetting<Time>,
    /// See [`ClusterView::scrub`].
    pub scrub: Option<ScrubView>,
    /// See [`ClusterView::damage`].
    pub damage: Option<DamageView<Time>>,
    /// See [`ClusterView::quarantine_bytes`].
    #[serde(default)]
    pub quarantine_bytes: u64,
    /// See [`ClusterView::disk_nearly_full`].
    #[serde(default)]
    pub disk_nearly_full: bool,
    /// All members of the cluster, including the responding node.
    pub members: Vec<MemberDetails<Time>>,
    /// See [`ClusterView::removed`].
    #[serde(default)]
    pub removed: Vec<RemovedView<Time>>,
    /// See [`ClusterView::secrets`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<SecretsView>,
    /// See [`ClusterView::expiring_tokens`].
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub expiring_tokens: Vec<TokenExpiry<Time>>,
}

/// A member of the cluster, as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = MemberView))]
#[non_exhaustive]
pub struct MemberDetails<Time = String> {
    /// The member's other fields.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(value_type = MemberView, inline))]
    pub view: MemberView<Time>,
    /// Whether the member is fetching writes that it missed while it was stopped or cut off. Its reads may be stale
    /// until then. It is false for a member that is down, or whose version does not report this.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub catching_up: bool,
    /// Whether the responding node's frames do not reach the member, although it is alive. It is false if the
    /// responding node's version does not report this.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub link_broken: bool,
}

/// Returns the base URL for a member's advertised HTTP address, which has a scheme only if the member serves HTTPS.
#[must_use]
pub fn member_url(address: &str) -> String {
    if address.contains("://") { address.to_owned() } else { format!("http://{address}") }
}

impl<Time> ClusterDetails<Time> {
    /// Adds to `view` which of its members are catching up.
    pub fn new(view: ClusterView<Time>, catching_up: &[NodeId]) -> Self {
        let to_details = |view: MemberView<Time>| MemberDetails {
            catching_up: catching_up.contains(&view.id),
            link_broken: false,
            view,
        };
        Self {
            cluster: view.cluster,
            node: view.node,
            root: view.root,
            converged_at: view.converged_at,
            difference_age_ms: view.difference_age_ms,
            keys: view.keys,
            conflicts: view.conflicts,
            tombstones: view.tombstones,
            tree_bytes: view.tree_bytes,
            forgetting: view.forgetting,
            scrub: view.scrub,
            damage: view.damage,
            quarantine_bytes: view.quarantine_bytes,
            disk_nearly_full: view.disk_nearly_full,
            members: view.members.into_iter().map(to_details).collect(),
            removed: view.removed,
            secrets: view.secrets,
            expiring_tokens: view.expiring_tokens,
        }
    }

    /// Marks the members to which the responding node's link is broken.
    #[must_use]
    pub fn with_broken_links(mut self, members: &[NodeId]) -> Self {
        self.members.iter_mut().for_each(|member| member.link_broken = members.contains(&member.view.id));
        self
    }

    /// Returns the IDs of the members that are catching up.
    pub fn members_catching_up(&self) -> Vec<NodeId> {
        self.members.iter().filter(|member| member.catching_up).map(|member| member.view.id).collect()
    }

    /// Drops the fields that a [`ClusterView`] lacks.
    pub fn into_view(self) -> ClusterView<Time> {
        ClusterView {
            cluster: self.cluster,
            node: self.node,
            root: self.root,
            converged_at: self.converged_at,
            difference_age_ms: self.difference_age_ms,
            keys: self.keys,
            conflicts: self.conflicts,
            tombstones: self.tombstones,
            tree_bytes: self.tree_bytes,
            forgetting: self.forgetting,
            scrub: self.scrub,
            damage: self.damage,
            quarantine_bytes: self.quarantine_bytes,
            disk_nearly_full: self.disk_nearly_full,
            members: self.members.into_iter().map(|member| member.view).collect(),
            removed: self.removed,
            secrets: self.secrets,
            expiring_tokens: self.expiring_tokens,
        }
    }
}
