//! The response of `/v1/cluster/endpoints`.

use serde::{Deserialize, Serialize};

/// The addresses at which clients can reach the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EndpointsView {
    /// The cluster ID in hex, or null if the node has not joined a cluster yet.
    pub cluster: Option<String>,
    /// The URL of each member that is neither down nor leaving. A follower lists none.
    pub endpoints: Vec<String>,
}

impl EndpointsView {
    /// Creates a view from its fields.
    #[must_use]
    pub fn new(cluster: Option<String>, endpoints: Vec<String>) -> Self {
        Self { cluster, endpoints }
    }
}
