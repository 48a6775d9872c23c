//! Example views of a cluster, for the tests of the dashboard and the metrics. The field names are those of
//! the JSON API.

use api::{Liveness, RepairMethod, RepairPhase, RepairSession, Repairs};
use model::{ClusterId, NodeId};
use service::{ClusterView, MemberView, NodeView, UnixMillis};

/// The current time in all fixtures, in Unix milliseconds.
pub(crate) const NOW: u64 = 1_700_000_000_000;

/// Returns a member that was last verified in sync `sync_age_ms` ago (`last_identical`), and has all writes
/// up to that time (`holds_until`).
pub(crate) fn member(id: u64, liveness: Liveness, sync_age_ms: u64) -> MemberView {
    let mut member = MemberView::new(NodeId(id), format!("n{id}"), liveness);
    member.root = Some("aa".into());
    member.last_identical = Some(UnixMillis(NOW - sync_age_ms));
    member.holds_until = Some(UnixMillis(NOW - sync_age_ms));
    member
}

/// Returns the view of node n1. The members last converged `converged_age_ms` ago. If `has_differences` is
/// true, they have differed since then.
pub(crate) fn cluster_view(
    members: Vec<MemberView>,
    converged_age_ms: u64,
    has_differences: bool,
) -> ClusterView {
    let mut view = ClusterView::new(NodeView {
        ready: Some(true),
        reason: None,
        warnings: Vec::new(),
        id: NodeId(1),
        name: "n1".into(),
        version: "0.1.0".into(),
        // The oldest and newest supported versions of the wire protocol.
        wire: Some([1, 1]),
        uptime_ms: 5_000,
        http: "127.0.0.1:7710".into(),
        gossip: "127.0.0.1:7711".into(),
    });
    view.cluster = Some(ClusterId([7; 16]));
    view.root = "aa".into();
    view.converged_at = Some(UnixMillis(NOW - converged_age_ms));
    view.difference_age_ms = has_differences.then_some(converged_age_ms);
    view.keys = 7;
    view.members = members;
    view
}

pub(crate) fn repairs_view(running: Option<RepairSession>) -> Repairs {
    Repairs {
        node: "n1".into(),
        node_id: NodeId(1),
        now_ms: NOW,
        repairs: running.into_iter().collect(),
        checks: 0,
        outcomes: Default::default(),
        failures: Default::default(),
        totals: Default::default(),
        // The state of the throttle for repair traffic.
        governor: None,
    }
}

/// Returns a repair session with n3 that has exchanged some of about 3,000 differing keys.
pub(crate) fn running_session() -> RepairSession {
    RepairSession {
        id: "a-1".into(),
        peer: "n3".into(),
        peer_id: NodeId(3),
        initiated: true,
        started_ms: NOW - 4_000,
        elapsed_ms: 4_000,
        elapsed_us: 4_000_000,
        phase: RepairPhase::Exchanging,
        outcome: None,
        failure: None,
        method: Some(RepairMethod::Sketch),
        reason: String::new(),
        estimate: 3_000,
        found: 2_990,
        sent: 1_200,
        received: 34,
        bytes_sent: 1 << 20,
        bytes_received: 1 << 10,
        // The bytes used to find the differences, the bytes used to list the differing keys, and the
        // theoretical minimum of the transfer.
        bytes_find: 0,
        bytes_names: 0,
        bytes_ideal: 0,
        round_trips: 2,
        frames: 9,
        rate_bytes_per_second: 3 << 20,
        remaining_ms: Some(11_500),
    }
}
