//! Tests the time as of which a member has the data of a majority. The staleness of its followers starts there.

use std::time::Duration;

use gossip::core::{CoreConfig, Event};

use crate::support::{TestCluster, id, key, sessions_only};

const STEP: Duration = Duration::from_millis(100);

fn as_of(cluster: &TestCluster, node: u64) -> Option<Duration> {
    cluster.nodes[&id(node)].status.as_ref().unwrap().majority_repair.has_majority_data_as_of
}

/// Runs the cluster for a minute, and returns the greatest staleness that member 1 reported.
fn staleness_max(cluster: &mut TestCluster) -> Duration {
    let sample = |_| {
        cluster.run_for(STEP);
        cluster.now - as_of(cluster, 1).unwrap()
    };
    (0..600).map(sample).max().unwrap()
}

#[test]
fn member_has_every_write_that_a_majority_had_at_the_reported_time() {
    for seed in 0..5 {
        let mut cluster = TestCluster::new(5, seed, sessions_only());
        cluster.handle_event(id(1), Event::HasFollowers(true));
        let (mut writes, mut checked_count) = (Vec::new(), 0);
        for step in 0..200 {
            // Three members other than member 1 get the same entry at once.
            let key = key(&format!("k{step}"));
            let holders = [0, 1, 2].map(|offset| id(2 + (step + offset) % 4));
            cluster.put_without_rumor(holders[0], &key, "v", None);
            let batch = [(key.clone(), cluster.get(holders[0], &key).unwrap())];
            for holder in holders {
                cluster.nodes[&holder].store.merge(&batch).unwrap();
                cluster.nodes[&holder].store.flush().unwrap();
            }
            writes.push((cluster.now, key));
            cluster.run_for(STEP);
            checked_count = writes.partition_point(|(time, _)| Some(*time) < as_of(&cluster, 1));
            for (time, key) in &writes[..checked_count] {
                assert!(cluster.get(id(1), key).is_some(), "seed {seed}: the write at {time:?} is missing");
            }
        }
        assert!(checked_count >= 100, "seed {seed}: the time covers only {checked_count} writes");
    }
}

#[test]
fn time_stops_in_a_minority_and_is_unknown_after_a_restart() {
    let mut cluster = TestCluster::new(5, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(20));
    cluster.partitioned.extend([id(1), id(2)]);
    let partitioned_at = cluster.now;
    cluster.run_for(Duration::from_secs(60));
    assert!(as_of(&cluster, 1).unwrap() <= partitioned_at);
    assert!(as_of(&cluster, 3).unwrap() > partitioned_at);

    cluster.stop(id(1));
    cluster.restart(id(1));
    cluster.run_for(Duration::from_secs(30));
    assert_eq!(as_of(&cluster, 1), None);

    cluster.partitioned.clear();
    let healed_at = cluster.now;
    cluster.run_for(Duration::from_secs(90));
    assert!(as_of(&cluster, 1).unwrap() >= healed_at);
}

#[test]
fn idle_member_keeps_its_session_interval_only_while_it_has_followers() {
    let mut cluster = TestCluster::new(3, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(60));
    for has_followers in [false, true, false] {
        cluster.handle_event(id(1), Event::HasFollowers(has_followers));
        cluster.run_for(Duration::from_secs(2));
        let staleness = staleness_max(&mut cluster);
        let expected_ms = if has_followers { 0..1_500 } else { 6_000..10_000 };
        assert!(expected_ms.contains(&staleness.as_millis()), "followers: {has_followers}, {staleness:?}");
    }
}
