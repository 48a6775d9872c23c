//! Tests the times that members report for when pairs of members, and the whole cluster, were last in sync.

use std::sync::Arc;
use std::time::Duration;

use gossip::core::{CoreConfig, Status};
use gossip::membership::Addition;
use gossip::meta::Meta;
use gossip::stability::StabilityState;
use gossip::wire::Frame;
use model::Hlc;
use storage::MemoryEngine;

use crate::support::{TestCluster, id, key};

const START_MS: u64 = 1_700_000_000_000;

fn now_ms(cluster: &TestCluster) -> u64 {
    START_MS + cluster.now.as_millis() as u64
}

fn status(cluster: &TestCluster, node: u64) -> &Status {
    cluster.nodes[&id(node)].status.as_ref().unwrap()
}

/// Returns the time at which `first` and `second` were last verified in sync, according to `observer`.
fn pair_synced_ms(cluster: &TestCluster, observer: u64, first: u64, second: u64) -> Option<u64> {
    let pairs = &status(cluster, observer).pairs;
    pairs.iter().find(|pair| (pair.first, pair.second) == (id(first), id(second))).unwrap().synced_ms
}

#[test]
fn every_member_knows_last_sync_time_of_each_pair() {
    let mut cluster = TestCluster::new(4, 11, CoreConfig::default());
    cluster.run_for(Duration::from_secs(10));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run_for(Duration::from_secs(90));
    let cutoff_ms = now_ms(&cluster) - 60_000;
    for observer in 1..=4 {
        for (first, second) in [(1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)] {
            let synced_ms = pair_synced_ms(&cluster, observer, first, second);
            assert!(
                synced_ms > Some(cutoff_ms),
                "{first} and {second}, according to {observer}: {synced_ms:?}"
            );
        }
        assert!(status(&cluster, observer).converged_ms > Some(cutoff_ms));
    }

    // While member 4 is partitioned, its sync times and the cluster's convergence time stop advancing.
    cluster.partitioned.insert(id(4));
    let partitioned_ms = now_ms(&cluster);
    cluster.put(id(1), &key("k"), "another", None);
    cluster.run_for(Duration::from_secs(120));
    let stalled_ms = status(&cluster, 1).converged_ms;
    assert!(stalled_ms <= Some(partitioned_ms), "member 4 lacks the write");
    assert!(
        pair_synced_ms(&cluster, 1, 2, 4) <= Some(partitioned_ms)
            && pair_synced_ms(&cluster, 1, 2, 3) > Some(partitioned_ms + 60_000)
    );
    let complete_until_ms =
        status(&cluster, 1).members.iter().find(|member| member.id == id(4)).unwrap().has_all_data_until_ms;
    assert!(complete_until_ms <= Some(partitioned_ms), "{complete_until_ms:?}");

    // A restarted member recovers the times from its disk and from its peers.
    cluster.stop(id(1));
    cluster.restart(id(1));
    cluster.run_for(Duration::from_secs(40));
    assert!(
        status(&cluster, 1).converged_ms >= stalled_ms
            && status(&cluster, 1).converged_ms <= Some(partitioned_ms)
    );
    assert!(pair_synced_ms(&cluster, 1, 2, 3) > Some(partitioned_ms + 60_000), "peers must report this time");
    assert!(
        pair_synced_ms(&cluster, 1, 1, 4).is_some()
            && pair_synced_ms(&cluster, 1, 1, 4) <= Some(partitioned_ms)
    );

    cluster.partitioned.clear();
    cluster.run_for(Duration::from_secs(90));
    let cutoff_ms = now_ms(&cluster) - 60_000;
    for observer in 1..=4 {
        assert!(status(&cluster, observer).converged_ms > Some(cutoff_ms), "according to {observer}");
    }
}

/// Above 50 members, the table of pairs would be too large, so each member reports only its own completeness.
#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn large_cluster_reports_completeness_per_member() {
    let mut cluster = TestCluster::new(52, 3, CoreConfig::default());
    cluster.run_for(Duration::from_secs(240));
    let status = status(&cluster, 1);
    assert!(status.pairs.is_empty());
    assert!(status.converged_ms > Some(now_ms(&cluster) - 200_000), "{:?}", status.converged_ms);
    assert!(status.members.iter().all(|member| member.has_all_data_until_ms >= status.converged_ms));
}

/// The new member is partitioned before it receives any data.
#[test]
fn convergence_is_not_reported_while_new_member_is_empty() {
    let mut cluster = TestCluster::new(3, 5, CoreConfig::default());
    cluster.run_for(Duration::from_secs(5));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run_for(Duration::from_secs(60));
    assert!(
        (1..=3).all(|observer| status(&cluster, observer).converged_ms > Some(now_ms(&cluster) - 60_000))
    );

    let joined_ms = now_ms(&cluster);
    let introducer = cluster.nodes[&id(1)].meta.clone();
    let mut membership = introducer.membership.clone();
    membership
        .add(id(4), Addition { added_at: Hlc::new(joined_ms, 0), introducer: id(1), name: "n4".into() })
        .unwrap();
    cluster.partitioned.insert(id(4));
    let (stability, last_identical_ms) = (StabilityState::default(), Default::default());
    let meta = Meta {
        node: id(4),
        name: "n4".into(),
        membership: membership.clone(),
        stability,
        last_identical_ms,
        ..introducer
    };
    cluster.start(Meta { caught_up: false, converged_ms: 0, ..meta }, Arc::new(MemoryEngine::new()));
    cluster.inject_frame(id(2), id(1), Frame::Membership(Box::new(membership)));
    for _ in 0..60 {
        cluster.run_for(Duration::from_secs(1));
        for observer in 1..=4 {
            assert_eq!(status(&cluster, observer).converged_ms, None, "according to {observer}");
        }
    }
    // A member that restarts must not report convergence either.
    cluster.stop(id(1));
    cluster.restart(id(1));
    cluster.run_for(Duration::from_secs(30));
    assert_eq!(status(&cluster, 1).converged_ms, None);

    cluster.partitioned.clear();
    cluster.run_for(Duration::from_secs(90));
    cluster.assert_converged();
    for observer in 1..=4 {
        assert!(
            status(&cluster, observer).converged_ms > Some(joined_ms + 90_000),
            "according to {observer}"
        );
    }
}

#[test]
fn data_loss_clears_convergence_time_until_repaired() {
    let mut cluster = TestCluster::new(3, 6, CoreConfig::default());
    cluster.run_for(Duration::from_secs(5));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run_for(Duration::from_secs(60));
    cluster.kill(id(3));
    let node = cluster.nodes.get_mut(&id(3)).unwrap();
    node.engine = Arc::new(MemoryEngine::new());
    node.meta.mark_data_lost();
    cluster.restart(id(3));
    let contact_stamp = |cluster: &TestCluster, observer| {
        cluster.nodes[&id(observer)].meta.membership.contact(id(3)).unwrap().stamp
    };
    let mut observers_checked = 0;
    while cluster.get(id(3), &key("k")).is_none() {
        assert!(cluster.now < Duration::from_secs(600), "the write is not repaired");
        for observer in 1..=3 {
            if contact_stamp(&cluster, observer) == contact_stamp(&cluster, 3) {
                assert_eq!(status(&cluster, observer).converged_ms, None, "according to {observer}");
                observers_checked |= 1 << observer;
            }
        }
        cluster.run_for(Duration::from_micros(250));
    }
    assert_eq!(observers_checked, 0b1110, "all members must learn of the restart before the repair");
    let filled_ms = now_ms(&cluster);
    cluster.run_for(Duration::from_secs(60));
    assert!((1..=3).all(|observer| status(&cluster, observer).converged_ms > Some(filled_ms)));
}

const HOUR_MS: i64 = 3_600_000;

/// Member 3 accepts a write while it is partitioned. No clock skew may make that write appear replicated.
#[test]
fn clock_skew_never_overstates_convergence_time() {
    for (skewed_node, skew_ms) in [(3, HOUR_MS), (3, -HOUR_MS), (1, HOUR_MS), (1, -HOUR_MS)] {
        let mut cluster = TestCluster::new(3, 7, CoreConfig::default());
        cluster.clock_skew_ms.insert(id(skewed_node), skew_ms);
        cluster.run_for(Duration::from_secs(90));
        let wall_ms = |cluster: &TestCluster, observer| {
            now_ms(cluster).saturating_add_signed(if observer == skewed_node { skew_ms } else { 0 })
        };
        for observer in 1..=2 {
            // An observer with a fast clock still receives the other members' correct, earlier times.
            let cutoff_ms = wall_ms(&cluster, observer).min(now_ms(&cluster)) - 75_000;
            let converged_ms = status(&cluster, observer).converged_ms;
            assert!(
                converged_ms > Some(cutoff_ms),
                "node {skewed_node} skewed by {skew_ms} ms: {observer} reports {converged_ms:?}, expected after {cutoff_ms}"
            );
        }
        cluster.partitioned.insert(id(3));
        let partitioned_ms = [1, 2].map(|observer| wall_ms(&cluster, observer));
        cluster.put(id(3), &key("k"), "v", None);
        for _ in 0..20 {
            cluster.run_for(Duration::from_secs(10));
            for (observer, partitioned_ms) in (1..=2).zip(partitioned_ms) {
                let converged_ms = status(&cluster, observer).converged_ms;
                assert!(
                    converged_ms <= Some(partitioned_ms),
                    "node {skewed_node} skewed by {skew_ms} ms: {observer} reports {converged_ms:?}, partitioned at {partitioned_ms}"
                );
            }
        }
    }
}

/// A sync time recorded while the clock was an hour fast must not become valid an hour later.
#[test]
fn corrected_clock_discards_future_sync_times() {
    let mut cluster = TestCluster::new(2, 8, CoreConfig::default());
    cluster.clock_skew_ms.insert(id(1), HOUR_MS);
    cluster.run_for(Duration::from_secs(60));
    cluster.partitioned.insert(id(2));
    cluster.clock_skew_ms.clear();
    let partitioned_ms = now_ms(&cluster);
    cluster.put(id(2), &key("k"), "v", None);
    for _ in 0..75 {
        cluster.run_for(Duration::from_secs(60));
        let Status { converged_ms, members, .. } = status(&cluster, 1);
        assert!(*converged_ms <= Some(partitioned_ms), "{converged_ms:?}, partitioned at {partitioned_ms}");
        let verified_ms = members.iter().find(|member| member.id == id(2)).unwrap().last_identical_ms;
        assert!(verified_ms <= Some(partitioned_ms), "{verified_ms:?}, partitioned at {partitioned_ms}");
    }
}

#[test]
fn clock_skew_is_attributed_to_writer_not_relay() {
    let mut cluster = TestCluster::new(3, 14, CoreConfig::default());
    cluster.run_for(Duration::from_secs(10));
    let reported_skew_ms = |cluster: &TestCluster, peer| {
        status(cluster, 1).members.iter().find(|member| member.id == id(peer)).unwrap().skew_ms
    };
    // Member 1 receives the write through member 2, before it has contacted the incarnation that wrote it.
    cluster.partitioned = [id(1)].into();
    cluster.stop(id(3));
    cluster.clock_skew_ms.insert(id(3), HOUR_MS);
    cluster.restart(id(3));
    cluster.put(id(3), &key("k"), "v", None);
    cluster.run_for(Duration::from_secs(10));
    cluster.partitioned = [id(3)].into();
    cluster.run_for(Duration::from_secs(30));
    assert_eq!(cluster.values(id(1), &key("k")), ["v"]);
    assert_eq!(reported_skew_ms(&cluster, 2), 0);

    cluster.partitioned.clear();
    cluster.run_for(Duration::from_secs(30));
    assert!(
        (3_500_000..=3_600_000).contains(&reported_skew_ms(&cluster, 3)),
        "{}",
        reported_skew_ms(&cluster, 3)
    );
    assert_eq!(reported_skew_ms(&cluster, 2), 0);
}
