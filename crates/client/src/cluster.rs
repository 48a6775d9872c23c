//! What a node tells about itself and its cluster.

use std::time::Duration;

use api::{Drills, Health, Leave, Ready, RepairBegun, Repairs, TreeRange};
use hyper::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::send::Call;
use crate::{Client, Error};

// Names of their own, so that a literal needs no type. Moments are RFC 3339.

/// The cluster as one node sees it.
pub type ClusterView = api::ClusterView<String>;
/// The node that answered.
pub type NodeView = api::NodeView<String>;
/// One member of the cluster.
pub type MemberView = api::MemberView<String>;
/// A node that was a member.
pub type RemovedView = api::RemovedView<String>;
/// What a node has lost of its records since its process began, and what became of it.
pub type DamageView = api::DamageView<String>;
/// What somebody should look into although a node serves.
pub type Warning = api::Warning<String>;
/// When members were last proven identical.
pub type AgreementView = api::AgreementView<String>;
/// Two members.
pub type PairView = api::PairView<String>;
/// A member was removed.
pub type Evicted = api::Evicted<String>;
/// How far deletes are forgotten, and what keeps it from going further.
pub type Forgetting = api::Forgetting<String>;
/// A member that is waited for.
pub type WaitsFor = api::WaitsFor<String>;

/// Whether a node serves reads and writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Readiness {
    /// True: it does.
    pub ready: bool,
    /// Why not.
    pub reason: Option<String>,
}

impl Client {
    /// The cluster as the node sees it that answers.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn cluster(&self) -> Result<ClusterView, Error> {
        self.send(Call::new(Method::GET, "/v1/cluster")).await?.json()
    }

    /// When each two members were last proven identical, as far as the node has heard that answers.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn agreement(&self) -> Result<AgreementView, Error> {
        self.send(Call::new(Method::GET, "/v1/cluster/agreement")).await?.json()
    }

    /// Whether a node serves reads and writes. Of several endpoints: whether any does, and if
    /// none, the reason of the last that answered.
    ///
    /// # Errors
    /// Any [`Error`]; that a node is not ready is none.
    pub async fn ready(&self) -> Result<Readiness, Error> {
        match self.send_once(&Call::new(Method::GET, "/readyz")).await {
            Ok(response) => {
                let Ready::<IgnoredAny> { ready, .. } = response.json()?;
                Ok(Readiness { ready, reason: None })
            }
            Err(Error::Problem(problem)) if problem.status == 503 => {
                Ok(Readiness { ready: false, reason: Some(problem.detail) })
            }
            Err(error) => Err(error),
        }
    }

    /// Whether a node's program runs and answers, ready or not.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn healthy(&self) -> Result<bool, Error> {
        let Health { healthy } = self.send_once(&Call::new(Method::GET, "/healthz")).await?.json()?;
        Ok(healthy)
    }
}

// A node that leaves its cluster, and a member that is removed from it.

impl Client {
    /// How far the node is that leaves its cluster, or would, and what nobody else is known to hold. Changes nothing. Of
    /// several endpoints any may answer.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn leaving(&self) -> Result<Leave, Error> {
        self.send(Call::new(Method::GET, "/v1/cluster/leave")).await?.json()
    }

    /// Has the node leave its cluster; by `force` at once, handing nothing over. The node answers once that is done, or
    /// after some seconds while it goes on. Asking again asks how far it is. Of several endpoints any may be the one:
    /// give the client that of the node alone.
    ///
    /// # Errors
    /// Any [`Error`]; a [`super::Problem`] where the node does not begin to leave, and has changed nothing.
    pub async fn leave(&self, force: bool) -> Result<Leave, Error> {
        self.post_json("/v1/cluster/leave", &serde_json::json!({ "force": force })).await
    }

    /// Has a member of this name or id removed for ever; by `force` without asking the others. Takes some seconds.
    ///
    /// # Errors
    /// Any [`Error`]; a [`super::Problem`] where it was not removed.
    pub async fn evict(&self, member: &str, force: bool) -> Result<Evicted, Error> {
        self.post_json("/v1/cluster/evict", &serde_json::json!({ "member": member, "force": force })).await
    }
}

// What repair does, a repair begun by hand, and drills.

impl Client {
    /// The sessions of the node that answers.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn repairs(&self) -> Result<Repairs, Error> {
        self.send(Call::new(Method::GET, "/v1/repairs")).await?.json()
    }

    /// Begins a session of the node that answers with a member of this name or id, and returns
    /// before it is done.
    ///
    /// # Errors
    /// Any [`Error`]; a problem `no-such-member`, `member-down` or `not-a-peer` says that nothing
    /// was begun.
    pub async fn repair(&self, peer: &str) -> Result<RepairBegun, Error> {
        self.post_json("/v1/repairs", &serde_json::json!({ "peer": peer })).await
    }

    /// The drills of the node that answers.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn drills(&self) -> Result<Drills, Error> {
        self.send(Call::new(Method::GET, "/v1/drills")).await?.json()
    }

    /// Cuts the node that answers off from the others for so long (1 s to 10 min, in whole
    /// milliseconds), whatever drill ran before. Give this client one endpoint.
    ///
    /// # Errors
    /// Any [`Error`]; a problem `drills-not-allowed` says that the node takes no drills.
    pub async fn drill_isolate(&self, duration: Duration) -> Result<Drills, Error> {
        self.post_json("/v1/drills", &serde_json::json!({ "isolate": format!("{}ms", duration.as_millis()) }))
            .await
    }

    pub(crate) async fn post_json<T: for<'de> Deserialize<'de>>(
        &self,
        target: &str,
        body: &serde_json::Value,
    ) -> Result<T, Error> {
        let mut call = Call::new(Method::POST, target).header("content-type", "application/json")?;
        call.body = body.to_string().into();
        self.send(call).await?.json()
    }
}

// What a node holds in a range of the data, as hashes to compare members by.

impl Client {
    /// What the node that answers holds in the range of tokens that begin with these hexadecimal digits, 0 to 16 of them.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn tree(&self, path: &str) -> Result<TreeRange, Error> {
        let target = if path.is_empty() { "/v1/tree".to_owned() } else { format!("/v1/tree/{path}") };
        self.send(Call::new(Method::GET, target)).await?.json()
    }
}
