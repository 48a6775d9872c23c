//! Tests the sessions that deliver hints.

use std::ops::Range;
use std::time::Duration;

use api::RepairOutcome;
use gossip::core::Event;
use storage::HINT_BYTES_MAX;

use crate::bulk_transfer::{connected_cluster, finished_repairs};
use crate::cost::sample_entries;
use crate::support::{TestCluster, id, key};

const SHARED_KEYS: usize = 100;

fn cluster_with_shared_keys() -> TestCluster {
    connected_cluster(&sample_entries(SHARED_KEYS, "v"), SHARED_KEYS)
}

/// Writes keys to one of the two members, which keeps them as hints for the other.
fn write_hinted_keys(cluster: &mut TestCluster, member: u64, numbers: Range<u64>) {
    let store = &cluster.nodes[&id(member)].store;
    store.set_hint_limit(HINT_BYTES_MAX);
    store.hints().start_recording(id(3 - member), cluster.now(id(member)).wall_ms);
    for number in numbers {
        cluster.put_without_rumor(id(member), &key(&format!("{member}/{number}")), "v", None);
    }
    cluster.nodes[&id(member)].store.hints().stop_recording(id(3 - member));
}

/// Lets the members converge. Returns for each repair of member 2 whether it was a handoff, and the entries that it
/// has sent and received.
fn converge(cluster: &mut TestCluster) -> Vec<(bool, u64, u64)> {
    cluster.run_for(Duration::from_secs(10));
    cluster.assert_converged();
    assert!(cluster.nodes.values().all(|node| node.store.hint_bytes() == 0));
    let repairs = finished_repairs(cluster);
    repairs.iter().map(|repair| (repair.reason.contains("hints"), repair.sent, repair.received)).collect()
}

#[test]
fn both_sides_deliver_their_hints_in_one_session() {
    let mut cluster = cluster_with_shared_keys();
    write_hinted_keys(&mut cluster, 1, 0..400);
    write_hinted_keys(&mut cluster, 2, 0..300);
    assert_eq!(converge(&mut cluster), [(true, 300, 400)]);
}

#[test]
fn next_session_repairs_what_the_hints_lack() {
    for initiator in [1, 2] {
        let mut cluster = cluster_with_shared_keys();
        write_hinted_keys(&mut cluster, 1, 0..400);
        cluster.put_without_rumor(id(1), &key("not hinted"), "v", None);
        cluster.put_without_rumor(id(2), &key("only here"), "v", None);
        cluster.handle_event(id(initiator), Event::RepairRequest { peer: id(3 - initiator) });
        assert_eq!(converge(&mut cluster)[..2], [(true, 0, 400), (false, 1, 1)]);
        assert_eq!(finished_repairs(&cluster)[0].outcome, Some(RepairOutcome::More));
    }
}

#[test]
fn hints_that_the_peer_mostly_has_are_not_sent() {
    let mut cluster = cluster_with_shared_keys();
    write_hinted_keys(&mut cluster, 1, 0..2_000);
    let keys = (100..2_000).map(|number| key(&format!("1/{number}")));
    let delivered: Vec<_> = keys.map(|key| (key.clone(), cluster.get(id(1), &key).unwrap())).collect();
    cluster.nodes[&id(2)].store.merge(&delivered).unwrap();
    assert_eq!(converge(&mut cluster), [(false, 0, 100)]);
}

#[test]
fn nearly_full_disk_takes_no_hinted_values() {
    let mut cluster = cluster_with_shared_keys();
    write_hinted_keys(&mut cluster, 1, 0..400);
    cluster.nodes[&id(2)].store.set_peer_budget(0);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.nodes[&id(2)].store.counts().keys, SHARED_KEYS as u64);
    cluster.nodes[&id(2)].store.set_peer_budget(u64::MAX);
    cluster.run_for(Duration::from_secs(300));
    cluster.assert_converged();
}
