//! Tests when members remove an expired value from an entry that outlives it.

use std::time::Duration;

use gossip::capabilities::Capabilities;
use gossip::core::TimeSource;
use model::{Dot, Entry, Expiry, ExpiryRules, Hlc, Ttl, WriterId};

use crate::support::{TestClock, TestCluster, id, key, sessions_only};

const MINUTE: Duration = Duration::from_secs(60);

/// Starts three members that have a value with a TTL of two minutes, which has replaced a value without one.
fn cluster_with_expiring_value(capabilities: Capabilities) -> TestCluster {
    let mut cluster = TestCluster::new(3, 1, sessions_only());
    cluster.capabilities = capabilities;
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
    let mut cluster = cluster_with_expiring_value(Capabilities::ALL);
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

/// An older member removes the value at the horizon, so the others must do the same to have its root.
#[test]
fn value_waits_for_the_watermark_unless_a_member_is_older() {
    let older = Capabilities::ALL.without(Capabilities::EXPIRY_RULES);
    for (capabilities, stored_count) in [(Capabilities::ALL, 1), (older, 0)] {
        let mut cluster = cluster_with_expiring_value(capabilities);
        cluster.kill(id(3));
        cluster.run_for(12 * MINUTE);
        let stored = cluster.get(id(1), &key("k")).unwrap_or_default();
        assert_eq!(stored.siblings().len(), stored_count, "{capabilities:?}");

        cluster.restart(id(3));
        cluster.run_for(2 * MINUTE);
        cluster.assert_converged();
        assert!(cluster.get(id(1), &key("k")).unwrap_or_default().siblings().is_empty());
    }
}

#[test]
fn restart_changes_no_rules_while_a_member_is_down() {
    let older = Capabilities::ALL.without(Capabilities::EXPIRY_RULES);
    for (capabilities, rules) in [(Capabilities::ALL, ExpiryRules::Current), (older, ExpiryRules::Legacy)] {
        let mut cluster = cluster_with_expiring_value(capabilities);
        let rules_of = |cluster: &TestCluster, node| cluster.nodes[&id(node)].store.gc_bounds().expiry_rules;
        cluster.kill(id(3));
        cluster.capabilities = Capabilities::ALL;
        for node in [1, 2] {
            cluster.kill(id(node));
            cluster.restart(id(node));
            cluster.connect(id(1), id(2));
            cluster.run_for(MINUTE);
        }
        assert_eq!([1, 2].map(|node| rules_of(&cluster, node)), [rules; 2]);

        // The first member learns from the second that all are upgraded.
        cluster.restart(id(3));
        cluster.connect(id(2), id(3));
        cluster.run_for(MINUTE);
        assert_eq!([1, 2, 3].map(|node| rules_of(&cluster, node)), [ExpiryRules::Current; 3]);
    }
}
