//! Sample cluster state for the fake service. The local node is `a`. Its peer `b` shows every kind of problem
//! that a member can have.

use api::{Liveness, ScrubView, WarningType};
use model::{ClusterId, NodeId};
use service::{ClusterView, DamageView, MemberView, NodeView, PairView, RemovedView, UnixMillis, Warning};

use super::sessions::sample_gc_view;

/// Returns the cluster view of node `a`, which stores `key_count` keys.
pub fn sample_cluster_view(key_count: u64) -> ClusterView {
    // `last_identical` is the last time at which the member was verified in sync with `a`.
    let member = |id, name: &str, liveness, last_identical: Option<UnixMillis>, repair: Option<&str>| {
        let mut member = MemberView::new(NodeId(id), name.into(), liveness);
        member.leaving = name == "b";
        member.joined = Some(UnixMillis(1_699_999_990_000));
        member.root = last_identical.map(|_| "abcd".into());
        member.last_identical = last_identical;
        // The member is known to have all data up to this time.
        member.holds_until = last_identical.map(|time| UnixMillis(time.0 - 1_000));
        member.clock_ahead_ms = if id == 2 { 7_500 } else { 0 };
        member.repair = repair.map(str::to_owned);
        // The reason why the member rejects connections from `a`.
        member.refused =
            (id == 2).then(|| "wire versions 1 to 2 were offered, this node speaks 3 to 4".into());
        member.gossip = Some("127.0.0.1:7711".into());
        member
    };
    let mut view = ClusterView::new(sample_node_view());
    view.cluster = Some(ClusterId([7; 16]));
    view.root = "abcd".into();
    // The time up to which every member has every write.
    view.converged_at = Some(UnixMillis(1_700_000_000_100));
    // An upper bound on the age of any difference between two members.
    view.difference_age_ms = Some(6_500);
    view.keys = key_count;
    view.tree_bytes = 4_096;
    // The status of tombstone garbage collection.
    view.forgetting = sample_gc_view();
    view.scrub = Some(ScrubView {
        bytes_per_second: 2 << 20,
        running: true,
        entries: 12,
        bytes: 3_456,
        passes: 1,
        oldest_unverified_age_ms: Some(7_000),
    });
    view.damage = Some(DamageView {
        found_at: Some(UnixMillis(1_700_000_000_000)),
        // A description of the damage.
        what: "the record of a was damaged: it does not match its digest".into(),
        records: 1,
        // The number of damaged records that were recovered from other members.
        held_again: 1,
        // The number of damaged records that no other member had.
        held_by_none: 0,
        healed: true,
        // The file in which the damaged records were saved.
        kept_in: Some("/data/damaged".into()),
    });
    // The size of the values that only a removed or restored node had. They are kept but not served.
    view.quarantine_bytes = 600;
    view.disk_nearly_full = true;
    view.removed = vec![RemovedView {
        id: NodeId(3),
        name: "c".into(),
        at: Some(UnixMillis(1_700_000_000_500)),
        by: "a".into(),
    }];
    view.members = vec![
        member(1, "a", Liveness::Alive, Some(UnixMillis(1_700_000_000_123)), None),
        member(2, "b", Liveness::Suspect, None, Some("running")),
    ];
    view
}

/// Returns the time at which `a` and `b` were last verified in sync.
pub fn sample_pairs() -> Vec<PairView> {
    vec![PairView {
        ids: [NodeId(1), NodeId(2)].map(|id| id.to_string()),
        names: ["a".into(), "b".into()],
        last_identical: Some(UnixMillis(1_700_000_000_123)),
    }]
}

/// Returns a warning whose detail mentions another member.
pub(crate) fn isolated_warning() -> Warning {
    Warning {
        kind: WarningType::Isolated.name().into(),
        since: Some(UnixMillis(1_700_000_000_000)),
        detail: "This node cannot reach any other member: b does not answer.".into(),
    }
}

fn sample_node_view() -> NodeView {
    NodeView {
        ready: Some(true),
        reason: None,
        warnings: vec![isolated_warning()],
        id: NodeId(1),
        name: "a".into(),
        version: "0.1.0".into(),
        // The oldest and newest supported versions of the inter-node protocol.
        wire: Some([1; 2]),
        uptime_ms: 5_000,
        http: "127.0.0.1:7710".into(),
        gossip: "127.0.0.1:7711".into(),
    }
}
