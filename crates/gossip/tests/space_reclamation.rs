//! Tests that deletes and expiry free the memory of the tree and sketch, and the rows on disk. The `deletes`
//! and `ttl` scenarios of `mangrove bench load` do the same with a million keys.

use std::ops::{Bound, ControlFlow};
use std::time::Duration;

use gossip::core::CoreConfig;
use model::Key;
use storage::{Engine, Space, TombstoneStats, ValuePart};

use crate::support::{TestCluster, id, key};

const KEY_COUNT: u64 = 2_000;

fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn nth_key(n: u64) -> Key {
    key(&format!("k{n}"))
}

/// Returns the number of engine rows on each running member, excluding metadata.
fn row_counts(cluster: &TestCluster) -> Vec<usize> {
    let live_nodes = cluster.nodes.values().filter(|node| node.is_up);
    live_nodes
        .map(|node| {
            let mut row_count = 0;
            for space in Space::ALL.into_iter().filter(|space| *space != Space::Metadata) {
                let mut visit = |_: &[u8], _: &[u8]| {
                    row_count += 1;
                    ControlFlow::Continue(())
                };
                node.engine
                    .range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Prefix(0), &mut visit)
                    .unwrap();
            }
            row_count
        })
        .collect()
}

fn tree_bytes(cluster: &TestCluster) -> Vec<usize> {
    cluster.nodes.values().filter(|node| node.is_up).map(|node| node.store.tree_bytes()).collect()
}

#[test]
fn deletes_free_tree_within_a_minute_and_rows_after_grace_period() {
    let mut cluster = TestCluster::new(3, 51, CoreConfig::default());
    cluster.run_for(secs(5));
    let empty_bytes = tree_bytes(&cluster);
    for n in 0..KEY_COUNT {
        cluster.put(id(n % 3 + 1), &nth_key(n), "v", None);
    }
    cluster.run_for(secs(20));
    let full_bytes = tree_bytes(&cluster);
    assert!(
        full_bytes.iter().zip(&empty_bytes).all(|(full_bytes, empty_bytes)| *full_bytes > 2 * empty_bytes),
        "{empty_bytes:?} {full_bytes:?}"
    );
    // Each key has one row in the key index and one row for its entry.
    assert_eq!(row_counts(&cluster), [2 * KEY_COUNT as usize; 3]);
    for n in 0..KEY_COUNT {
        cluster.delete(id((n + 1) % 3 + 1), &nth_key(n));
    }
    let deleted_at = cluster.now;
    cluster.run_for(secs(60));
    for node in cluster.nodes.values() {
        let TombstoneStats { tombstones, awaiting_purge: collected, .. } = node.store.tombstone_stats();
        assert_eq!((tombstones, collected, node.store.root().count), (0, KEY_COUNT, 0));
    }
    cluster.run_for(deleted_at + CoreConfig::default().purge_grace + secs(60) - cluster.now);
    assert_eq!(row_counts(&cluster), [0; 3]);
    for node in cluster.nodes.values() {
        assert_eq!(node.store.tombstone_stats(), TombstoneStats::default());
    }
    let final_bytes = tree_bytes(&cluster);
    assert!(
        final_bytes.iter().zip(&empty_bytes).all(|(final_bytes, empty_bytes)| final_bytes <= empty_bytes),
        "{empty_bytes:?} {full_bytes:?} {final_bytes:?}"
    );
    cluster.assert_converged();
}

#[test]
fn expired_keys_are_removed_while_a_member_is_down() {
    let mut cluster = TestCluster::new(3, 52, CoreConfig::default());
    cluster.run_for(secs(30));
    let empty_bytes = tree_bytes(&cluster)[0];
    cluster.kill(id(3));
    for n in 0..KEY_COUNT {
        cluster.put_with_ttl(id(n % 2 + 1), &nth_key(n), "v", None, Some(secs(30)));
    }
    let written_at = cluster.now;
    cluster.run_for(secs(15));
    assert_eq!(cluster.nodes[&id(1)].store.counts().keys, KEY_COUNT);
    cluster.run_for(written_at + secs(30) + secs(60) - cluster.now);
    assert_eq!(row_counts(&cluster), [0; 2]);
    for node in cluster.nodes.values().filter(|node| node.is_up) {
        assert_eq!((node.store.root().count, node.store.tombstone_stats()), (0, TombstoneStats::default()));
    }
    // The tree shrinks by one step each time the expiry horizon advances.
    cluster.run_for(secs(60));
    for node in cluster.nodes.values().filter(|node| node.is_up) {
        assert!(node.store.tree_bytes() <= empty_bytes, "{} {empty_bytes}", node.store.tree_bytes());
    }
    cluster.restart(id(3));
    cluster.run_for(secs(30));
    assert_eq!(row_counts(&cluster), [0; 3]);
    cluster.assert_converged();
}
