//! The fields of the `/v1/cluster` response that the tests read.

use jiff::Timestamp;
use serde::Deserialize;

/// The cluster as one node sees it.
#[derive(Debug, Clone, Deserialize)]
pub struct ClusterView {
    pub cluster: Option<String>,
    pub node: NodeView,
    pub root: String,
    pub keys: u64,
    pub tombstones: u64,
    pub members: Vec<MemberView>,
}

/// The node that sent the response.
#[derive(Debug, Clone, Deserialize)]
pub struct NodeView {
    pub id: String,
    pub name: String,
    pub gossip: String,
}

#[derive(Debug, Clone, Deserialize)]
pub struct MemberView {
    pub id: String,
    pub name: String,
    pub liveness: String,
    pub last_identical: Option<Timestamp>,
    pub gossip: Option<String>,
}

impl ClusterView {
    pub fn member(&self, name: &str) -> Option<&MemberView> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns whether every member except the responding node has the given liveness.
    pub fn all_peers_are(&self, liveness: &str) -> bool {
        self.members
            .iter()
            .filter(|member| member.id != self.node.id)
            .all(|member| member.liveness == liveness)
    }

    /// Returns a one-line description for failure messages.
    pub fn summary(&self) -> String {
        let describe_member = |member: &MemberView| {
            let last = member.last_identical.map_or("never".to_owned(), |time| time.to_string());
            format!("{} {} identical {last}", member.name, member.liveness)
        };
        let members: Vec<String> = self.members.iter().map(describe_member).collect();
        format!(
            "{}: root {} keys {} tombstones {} [{}]",
            self.node.name,
            self.root,
            self.keys,
            self.tombstones,
            members.join("; ")
        )
    }
}
