//! Tests the automatic eviction of members that stay down.

use std::sync::Arc;
use std::time::Duration;

use gossip::core::{CoreConfig, Event, ReplyId};
use gossip::meta::Meta;
use storage::MemoryEngine;

use crate::support::{TestCluster, id};

const EVICT_AFTER_SECS: u64 = 60;
/// Enough time to detect a failure and to collect the promises for an eviction.
const MARGIN_SECS: u64 = 25;

fn start_cluster(member_count: u64) -> TestCluster {
    let evict_after = Some(Duration::from_secs(EVICT_AFTER_SECS));
    let mut cluster = TestCluster::new(member_count, 1, CoreConfig { evict_after, ..CoreConfig::default() });
    run(&mut cluster, 10);
    cluster
}

fn run(cluster: &mut TestCluster, seconds: u64) {
    cluster.run_for(Duration::from_secs(seconds));
}

fn members_of(cluster: &TestCluster, node: u64) -> Vec<u64> {
    cluster.nodes[&id(node)].meta.membership.members().map(|member| member.0).collect()
}

#[test]
fn is_off_by_default() {
    let mut cluster = TestCluster::new(3, 1, CoreConfig::default());
    run(&mut cluster, 10);
    cluster.kill(id(3));
    run(&mut cluster, 600);
    assert_eq!(members_of(&cluster, 1), [1, 2, 3]);
}

#[test]
fn evicts_every_member_that_stays_down_and_not_earlier() {
    let mut cluster = start_cluster(5);
    cluster.kill(id(1));
    cluster.kill(id(4));
    run(&mut cluster, EVICT_AFTER_SECS);
    assert_eq!(members_of(&cluster, 2), [1, 2, 3, 4, 5]);
    run(&mut cluster, MARGIN_SECS);
    for node in [2, 3, 5] {
        assert_eq!(members_of(&cluster, node), [2, 3, 5]);
    }
}

#[test]
fn downtime_restarts_when_member_returns() {
    let mut cluster = start_cluster(3);
    for _ in 0..3 {
        cluster.kill(id(3));
        run(&mut cluster, EVICT_AFTER_SECS - 5);
        cluster.restart(id(3));
        run(&mut cluster, 3);
    }
    assert_eq!(members_of(&cluster, 1), [1, 2, 3]);
}

#[test]
fn only_majority_side_of_partition_evicts() {
    let mut cluster = start_cluster(5);
    cluster.partitioned = [id(1), id(2)].into();
    run(&mut cluster, 3 * EVICT_AFTER_SECS);
    assert_eq!(members_of(&cluster, 1), [1, 2, 3, 4, 5]);
    assert_eq!(members_of(&cluster, 3), [3, 4, 5]);
}

/// Member 1 sees member 3 as down during the whole partition, but member 3 stops only at its end.
#[test]
fn time_without_majority_does_not_count() {
    let mut cluster = start_cluster(4);
    cluster.partitioned = [id(1), id(2)].into();
    run(&mut cluster, 3 * EVICT_AFTER_SECS);
    cluster.kill(id(3));
    cluster.partitioned.clear();
    run(&mut cluster, EVICT_AFTER_SECS - 5);
    assert_eq!(members_of(&cluster, 1), [1, 2, 3, 4]);
    run(&mut cluster, 2 * MARGIN_SECS);
    assert_eq!(members_of(&cluster, 1), [1, 2, 4]);
}

#[test]
fn time_during_which_cluster_was_paused_does_not_count() {
    let mut cluster = start_cluster(3);
    cluster.kill(id(3));
    run(&mut cluster, 15);
    cluster.now += Duration::from_secs(10 * EVICT_AFTER_SECS);
    run(&mut cluster, MARGIN_SECS);
    assert_eq!(members_of(&cluster, 1), [1, 2, 3]);
}

#[test]
fn one_member_with_the_setting_is_enough() {
    let mut cluster = start_cluster(3);
    cluster.config.evict_after = None;
    cluster.stop(id(1));
    cluster.restart(id(1));
    run(&mut cluster, 20);
    cluster.kill(id(3));
    run(&mut cluster, EVICT_AFTER_SECS + MARGIN_SECS);
    assert_eq!(members_of(&cluster, 1), [1, 2]);
}

/// Admits a node through member `seed_node`, and starts it on that member's side of any partition.
fn join(cluster: &mut TestCluster, seed_node: u64, node: u64) {
    let request = cluster.join_request(node);
    let event = Event::JoinRequest {
        reply: ReplyId(node),
        request: request.encode().into(),
        is_address_verified: false,
    };
    cluster.handle_event(id(seed_node), event);
    let meta = Meta {
        node: id(node),
        name: request.name,
        caught_up: false,
        stability: Default::default(),
        last_identical_ms: Default::default(),
        ..cluster.nodes[&id(seed_node)].meta.clone()
    };
    assert!(meta.membership.contains(id(node)));
    if cluster.partitioned.contains(&id(seed_node)) {
        cluster.partitioned.insert(id(node));
    }
    cluster.start(meta, Arc::new(MemoryEngine::new()));
    run(cluster, 5);
}

#[test]
fn evicts_member_whose_replacement_has_already_joined() {
    let mut cluster = start_cluster(3);
    cluster.kill(id(3));
    join(&mut cluster, 1, 4);
    run(&mut cluster, EVICT_AFTER_SECS + MARGIN_SECS);
    assert_eq!(members_of(&cluster, 1), [1, 2, 4]);
}

/// Without garbage collection the watermark stays at zero, so the new nodes know no established member.
#[test]
fn minority_that_admits_new_nodes_evicts_no_one() {
    let evict_after = Some(Duration::from_secs(EVICT_AFTER_SECS));
    let config = CoreConfig { evict_after, gc_enabled: false, ..CoreConfig::default() };
    let mut cluster = TestCluster::new(3, 1, config);
    run(&mut cluster, 10);
    cluster.partitioned = [id(1)].into();
    join(&mut cluster, 1, 4);
    join(&mut cluster, 1, 5);
    run(&mut cluster, 4 * EVICT_AFTER_SECS);
    assert_eq!(members_of(&cluster, 2), [2, 3]);
    assert_eq!(members_of(&cluster, 4), [1, 2, 3, 4, 5]);
}

#[test]
fn evicts_from_a_cluster_that_uses_sampling() {
    let mut cluster = start_cluster(20);
    cluster.kill(id(20));
    run(&mut cluster, EVICT_AFTER_SECS + MARGIN_SECS);
    for node in 1..20 {
        assert_eq!(members_of(&cluster, node), (1..20).collect::<Vec<_>>());
    }
}
