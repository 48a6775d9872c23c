//! Cluster administration: status, membership changes, repair sessions, drills (simulated partitions) and the
//! Merkle tree.

use std::time::Duration;

use api::{Drills, Health, Leave, Ready, RepairBegun, Repairs, TreeRange};
use hyper::Method;

use crate::client::Client;
use crate::error::Error;
use crate::send::{BufferedResponse, PreparedRequest};

// These aliases use RFC 3339 strings for the `Time` type parameter of the `api` types, so that struct
// literals need no type annotation.

/// The state of the cluster, as seen by the responding node.
pub type ClusterView = api::ClusterView<String>;
/// Details of the responding node.
pub type NodeView = api::NodeView<String>;
/// A member of the cluster, as seen by the responding node.
pub type MemberView = api::MemberView<String>;
/// A former member of the cluster.
pub type RemovedView = api::RemovedView<String>;
/// The storage damage that a node has detected since its process started, and the progress of recovery.
pub type DamageView = api::DamageView<String>;
/// A condition that needs an operator's attention even if the node is ready.
pub type Warning = api::Warning<String>;
/// The last time at which each pair of members was verified to be in sync.
pub type AgreementView = api::AgreementView<String>;
/// A pair of members, and when they were last verified to be in sync.
pub type PairView = api::PairView<String>;
/// The result of evicting a member.
pub type Evicted = api::Evicted<String>;
/// The progress of tombstone garbage collection, which the API calls "forgetting". Includes the member that
/// the collection is waiting for.
pub type Forgetting = api::Forgetting<String>;
/// The member that tombstone garbage collection is waiting for.
pub type WaitsFor = api::WaitsFor<String>;

/// The result of a readiness check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Readiness {
    /// Whether the node serves reads and writes.
    pub ready: bool,
    /// The reason why the node is not ready.
    pub reason: Option<String>,
    /// The warnings of a node that is ready.
    pub warnings: Vec<Warning>,
}

impl Client {
    /// Returns the state of the cluster, as seen by the responding node.
    pub async fn cluster(&self) -> Result<ClusterView, Error> {
        decode_cluster_view(&self.send(PreparedRequest::new(Method::GET, "/v1/cluster")).await?)
    }

    /// Returns the time at which each pair of members was last verified to be in sync, as far as the
    /// responding node knows.
    pub async fn agreement(&self) -> Result<AgreementView, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/cluster/agreement")).await?.json()
    }

    /// Returns the URLs of the members. It fails if the responding node is cut off or catching up.
    pub async fn member_endpoints(&self) -> Result<api::EndpointsView, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/cluster/endpoints")).await?.json()
    }

    /// Checks whether a node is ready to serve reads and writes. If it is not ready, this still returns `Ok`,
    /// with `ready` set to `false`.
    ///
    /// With several endpoints, `ready` is `true` if any endpoint is ready. If none is, `reason` has the
    /// cause at each endpoint.
    pub async fn ready(&self) -> Result<Readiness, Error> {
        match self.send_without_retry(&PreparedRequest::new(Method::GET, "/readyz")).await {
            Ok(response) => {
                let Ready::<serde_json::Value> { ready, warnings } = response.json()?;
                // A warning in an unknown format must not fail the check.
                let warnings = warnings.into_iter().flat_map(serde_json::from_value).collect();
                Ok(Readiness { ready, reason: None, warnings })
            }
            Err(Error::Problem(problem)) if problem.status == 503 => {
                Ok(Readiness { ready: false, reason: Some(problem.detail), warnings: Vec::new() })
            }
            Err(error) => Err(error),
        }
    }

    /// Checks whether a node's process is running and responding, regardless of whether the node is ready.
    pub async fn healthy(&self) -> Result<bool, Error> {
        let Health { healthy } =
            self.send_without_retry(&PreparedRequest::new(Method::GET, "/healthz")).await?.json()?;
        Ok(healthy)
    }
}

/// This decoder is large and several crates need it, so it is compiled only here.
#[inline(never)]
fn decode_cluster_view(response: &BufferedResponse) -> Result<ClusterView, Error> {
    response.json()
}

// Membership changes.

impl Client {
    /// Returns the node's progress in leaving the cluster, including the number of keys that may exist only
    /// on that node. This call does not make the node leave. With several endpoints, any of them may respond.
    pub async fn leaving(&self) -> Result<Leave, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/cluster/leave")).await?.json()
    }

    /// Makes the node hand over its data and leave the cluster. With `force`, it leaves immediately without a
    /// handover.
    ///
    /// The node responds once it has left, or after a few seconds if the handover is still in progress. Call
    /// this again to poll the progress. Use a client with only that node's endpoint, because the request may
    /// go to any of the client's endpoints.
    ///
    /// # Errors
    /// Returns a [`super::Problem`] if the node refuses to leave, in which case nothing has changed.
    pub async fn leave(&self, force: bool) -> Result<Leave, Error> {
        self.post_json("/v1/cluster/leave", &serde_json::json!({ "force": force })).await
    }

    /// Permanently removes the member with the given name or ID. This takes a few seconds. With `force`, the
    /// responding node does not ask the other members to agree.
    ///
    /// # Errors
    /// Returns a [`super::Problem`] if the member was not removed.
    pub async fn evict(&self, member: &str, force: bool) -> Result<Evicted, Error> {
        self.post_json("/v1/cluster/evict", &serde_json::json!({ "member": member, "force": force })).await
    }
}

// Repair sessions and drills.

impl Client {
    /// Returns the running and recent repair sessions of the responding node.
    pub async fn repairs(&self) -> Result<Repairs, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/repairs")).await?.json()
    }

    /// Starts a repair session between the responding node and the member with the given name or ID. Returns
    /// without waiting for the session to finish.
    ///
    /// # Errors
    /// A [`super::Problem`] of type `no-such-member`, `member-down` or `not-a-peer` means that no session was
    /// started.
    pub async fn repair(&self, peer: &str) -> Result<RepairBegun, Error> {
        self.post_json("/v1/repairs", &serde_json::json!({ "peer": peer })).await
    }

    /// Returns whether the responding node allows drills (simulated partitions), and whether one is running.
    pub async fn drills(&self) -> Result<Drills, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/drills")).await?.json()
    }

    /// Simulates a partition by isolating the responding node from its peers. `duration` must be from 1 s to
    /// 10 min, and is truncated to whole milliseconds. The drill replaces any running drill. Use a client
    /// with only the endpoint of the node to isolate.
    ///
    /// # Errors
    /// Returns a [`super::Problem`] of type `drills-not-allowed` if drills are disabled on the node.
    pub async fn drill_isolate(&self, duration: Duration) -> Result<Drills, Error> {
        self.post_json("/v1/drills", &serde_json::json!({ "isolate": format!("{}ms", duration.as_millis()) }))
            .await
    }
}

// The Merkle tree.

impl Client {
    /// Returns the entry counts and hashes of one range of the responding node's Merkle tree, for comparing
    /// members. `path` is a prefix of 0 to 16 hex digits that selects a range of tokens (key hashes).
    pub async fn tree(&self, path: &str) -> Result<TreeRange, Error> {
        let target = if path.is_empty() { "/v1/tree".to_owned() } else { format!("/v1/tree/{path}") };
        self.send(PreparedRequest::new(Method::GET, target)).await?.json()
    }
}
