//! What `/v1/cluster` says, as a program would read it.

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

/// The node that answers.
#[derive(Debug, Clone, Deserialize)]
pub struct NodeView {
    pub id: String,
    pub name: String,
    pub gossip: String,
}

/// One member of the cluster.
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

    /// Whether all members but the answering node itself are seen as this.
    pub fn all_peers_are(&self, liveness: &str) -> bool {
        self.members
            .iter()
            .filter(|member| member.id != self.node.id)
            .all(|member| member.liveness == liveness)
    }

    /// Names and what is said of them, short enough for a message.
    pub fn summary(&self) -> String {
        let describe_member = |describe_member: &MemberView| {
            let last = describe_member.last_identical.map_or("never".to_owned(), |time| time.to_string());
            format!("{} {} identical {last}", describe_member.name, describe_member.liveness)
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
