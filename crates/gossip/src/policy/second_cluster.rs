//! Decides whether a cluster's only member has founded a second cluster by mistake.
//!
//! A node without seeds that starts on an empty disk cannot know that it was a member, and founds a cluster at once. Its
//! former peers keep calling the member that they expect at its address, its *predecessor*. The node then asks a caller
//! for its membership, and compares itself with the predecessor.
//!
//! | the node | verdict |
//! |---|---|
//! | was founded before the predecessor's last start, or an operator has accepted its data since that start | unrelated |
//! | has the predecessor's name | successor |
//! | has another name, and was founded less than [`YOUNG_AGE_MAX`] ago | suspect |
//! | has another name, and is older | unrelated |

use std::time::Duration;

use model::{Hlc, NodeId};

use crate::membership::Membership;

/// Former peers call within seconds. A node with another name that has run for longer has merely inherited an address.
pub const YOUNG_AGE_MAX: Duration = Duration::from_secs(600);

/// The only member of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct SoleMember<'a> {
    pub name: &'a str,
    /// The advertised gossip address.
    pub gossip: &'a str,
    pub founded_at: Hlc,
    /// The last time at which an operator declared this node's data valid, or zero.
    pub accepted_at: Hlc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The node keeps serving.
    Unrelated,
    /// The node stops serving until an operator decides.
    Suspect,
    /// The node stops serving. If it has no data, it joins the callers' cluster in place of its predecessor.
    Successor,
}

impl SoleMember<'_> {
    /// Judges a call from a cluster with the given membership. `callee` is the node that the caller wanted to reach. A node
    /// that polls its seeds names none.
    pub fn judge(&self, callee: Option<NodeId>, membership: &Membership, now_ms: u64) -> Verdict {
        let is_predecessor = |id: &NodeId| match callee {
            Some(callee) => *id == callee,
            None => membership.contact(*id).is_some_and(|contact| contact.gossip == self.gossip),
        };
        let Some(predecessor) = membership.members().find(is_predecessor) else { return Verdict::Unrelated };
        // A contact record has the timestamp of its member's last start.
        let last_start = membership.contact(predecessor).map_or(Hlc::ZERO, |contact| contact.stamp);
        let age = Duration::from_millis(now_ms.saturating_sub(self.founded_at.millis()));
        if self.founded_at < last_start || self.accepted_at > last_start {
            Verdict::Unrelated
        } else if membership.name(predecessor) == Some(self.name) {
            Verdict::Successor
        } else if age < YOUNG_AGE_MAX {
            Verdict::Suspect
        } else {
            Verdict::Unrelated
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::ContactRecord;

    #[test]
    fn only_a_node_that_took_a_members_place_stops_serving() {
        let at = Hlc::end_of_millisecond;
        let contact = ContactRecord { stamp: at(1_000), gossip: "a:1".into(), http: "a:2".into() };
        let membership = Membership::with_founder(NodeId(1), "n1", contact).unwrap();
        let successor =
            SoleMember { name: "n1", gossip: "a:1", founded_at: at(2_000), accepted_at: Hlc::ZERO };
        let renamed = SoleMember { name: "other", ..successor };
        let moved = SoleMember { gossip: "b:1", ..successor };
        let (soon, late, callee) = (3_000, 1_000_000, Some(NodeId(1)));
        for (node, callee, now_ms, verdict) in [
            (successor, callee, late, Verdict::Successor),
            (successor, None, soon, Verdict::Successor),
            (successor, Some(NodeId(2)), soon, Verdict::Unrelated),
            (moved, callee, soon, Verdict::Successor),
            (moved, None, soon, Verdict::Unrelated),
            (renamed, callee, soon, Verdict::Suspect),
            (renamed, callee, late, Verdict::Unrelated),
            (SoleMember { founded_at: at(500), ..successor }, callee, soon, Verdict::Unrelated),
            (SoleMember { accepted_at: at(2_500), ..successor }, callee, soon, Verdict::Unrelated),
        ] {
            assert_eq!(node.judge(callee, &membership, now_ms), verdict, "{node:?}, {callee:?}, {now_ms}");
        }
    }
}
