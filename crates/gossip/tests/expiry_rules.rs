//! Tests when members remove an expired value from an entry that outlives it.

use std::time::Duration;

use gossip::core::TimeSource;
use model::{Dot, Entry, Expiry, Hlc, Ttl, WriterId};

use crate::support::{TestClock, TestCluster, id, key, sessions_only};

const MINUTE: Duration = Duration::from_secs(60);

/// Starts three members that have a value with a TTL of two minutes, which has replaced a value without one.
fn cluster_with_expiring_value() -> TestCluster {
    let mut cluster = TestCluster::new(3, 1, sessions_only());
    for (a, b) in [(1, 2), (1, 3), (2, 3)] {
        cluster.connect(id(a), id(b));
    }
    cluster.run_for(MINUTE);
    cluster.put_without_rumor(id(1), &key("k"), "draft", None);
    cluster.put_with_ttl(id(1), &key("k"), "paid", None, Some(2 * MINUTE));
    cluster.run_for(MINUTE);
    assert_eq!(cluster.values(id(3), &key("k")), ["paid"]);
    cluster
}

#[test]
fn returning_member_keeps_a_value_whose_ttl_was_removed() {
    let mut cluster = cluster_with_expiring_value();
    cluster.kill(id(3));
    let updated = TestClock::new(Hlc::ZERO).tick(cluster.now(id(1)).wall_ms).unwrap();
    let remove_ttl = |mut entry: Entry| {
        entry.set_ttls(&[Ttl { updated, expiry: Expiry::NEVER }]);
        entry.record_write(Dot { hlc: updated, writer: WriterId(7) }, Expiry::NEVER);
        Ok::<_, ()>(Some(entry))
    };
    cluster.nodes[&id(1)].store.update(&key("k"), remove_ttl).unwrap();
    cluster.nodes[&id(1)].store.flush().unwrap();
    cluster.run_for(12 * MINUTE);
    cluster.restart(id(3));
    cluster.run_for(MINUTE);
    cluster.assert_converged();
    assert_eq!(cluster.values(id(3), &key("k")), ["paid"]);
}

#[test]
fn value_waits_for_the_watermark() {
    let mut cluster = cluster_with_expiring_value();
    cluster.kill(id(3));
    cluster.run_for(12 * MINUTE);
    assert_eq!(cluster.get(id(1), &key("k")).unwrap().siblings().len(), 1);

    cluster.restart(id(3));
    cluster.run_for(2 * MINUTE);
    cluster.assert_converged();
    assert!(cluster.get(id(1), &key("k")).unwrap_or_default().siblings().is_empty());
}
