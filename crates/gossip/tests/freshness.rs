//! Tests the time as of which a member has the data of a majority. It is the member's `Mangrove-As-Of`, and
//! the staleness of its followers starts there.

use std::time::Duration;

use gossip::core::{CoreConfig, Event, Status};
use gossip::repair::session::SessionFrame;
use gossip::wire::Frame;

use crate::support::{TestCluster, id, key, sessions_only};

const STEP: Duration = Duration::from_millis(100);

fn as_of(cluster: &TestCluster, node: u64) -> Option<Duration> {
    Some(status(cluster, node).majority_data_as_of(cluster.now(id(node)))?.mono)
}

fn status(cluster: &TestCluster, node: u64) -> &Status {
    cluster.nodes[&id(node)].status.as_ref().unwrap()
}

/// Returns the member's `Mangrove-As-Of`, followed by its `last_identical` for each peer.
fn reported_times_ms(cluster: &TestCluster, node: u64) -> Vec<u64> {
    let (status, now) = (status(cluster, node), cluster.now(id(node)));
    let as_of_ms = status.majority_data_as_of(now).map(|as_of| as_of.wall_ms_seen_from(now));
    let peers = status.members.iter().filter(|member| member.id != id(node));
    [as_of_ms].into_iter().chain(peers.map(|peer| peer.last_identical_ms)).map(Option::unwrap).collect()
}

/// Asserts that the member reports no time after `limit`, which is a true time, by the member's present clock.
#[track_caller]
fn assert_reports_nothing_after(cluster: &TestCluster, node: u64, limit: Duration) {
    let limit_ms = cluster.now(id(node)).wall_ms - (cluster.now - limit).as_millis() as u64;
    let times_ms = reported_times_ms(cluster, node);
    assert!(times_ms.iter().all(|time_ms| *time_ms <= limit_ms), "{times_ms:?}, limit {limit_ms}");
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

/// The open requests of both peers wait in the sockets of member 1 while it is paused, and it reads them after it was
/// partitioned.
#[test]
fn sessions_that_waited_during_a_pause_do_not_advance_the_times() {
    let mut cluster = TestCluster::new(3, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(60));
    cluster.impersonated = Some(id(1));
    for peer in [2, 3] {
        cluster.handle_event(id(peer), Event::RepairRequest { peer: id(1) });
    }
    cluster.run_for(STEP);
    let queued = std::mem::take(&mut cluster.intercepted);
    (cluster.impersonated, cluster.partitioned) = (None, [id(1)].into());
    let partitioned_at = cluster.now;
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run_for(Duration::from_secs(20));

    let sessions_before = status(&cluster, 1).equal_root_sessions;
    for (from, frame) in queued {
        if matches!(frame, Frame::Session { body: SessionFrame::Open(_), .. }) {
            cluster.inject_frame(from, id(1), frame);
        }
    }
    cluster.run_for(STEP);
    assert!(status(&cluster, 1).equal_root_sessions > sessions_before, "no queued session completed");
    assert_eq!(cluster.get(id(1), &key("k")), None);
    assert_reports_nothing_after(&cluster, 1, partitioned_at);
}

#[test]
fn times_stop_in_a_partition_if_the_clock_is_wrong() {
    for skew_ms in [-120_000, 120_000] {
        let mut cluster = TestCluster::new(3, 1, CoreConfig::default());
        cluster.clock_skew_ms.insert(id(1), skew_ms);
        cluster.run_for(Duration::from_secs(30));
        cluster.partitioned.insert(id(1));
        let (partitioned_at, partitioned_ms) = (cluster.now, cluster.now(id(1)).wall_ms);
        for _ in 0..40 {
            // Writes keep the member publishing its summary vector.
            cluster.put(id(1), &key("k"), "v", None);
            cluster.run_for(Duration::from_secs(5));
            assert_reports_nothing_after(&cluster, 1, partitioned_at);
            let own_status = status(&cluster, 1).members.iter().find(|member| member.id == id(1)).unwrap();
            assert!(
                own_status.has_all_data_until_ms <= Some(partitioned_ms),
                "skew {skew_ms}: {own_status:?}"
            );
        }
    }
}

#[test]
fn times_move_back_with_the_clock() {
    let mut cluster = TestCluster::new(3, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(30));
    cluster.partitioned.insert(id(1));
    let partitioned_at = cluster.now;
    cluster.run_for(Duration::from_secs(60));
    cluster.clock_skew_ms.insert(id(1), -45_000);
    cluster.run_for(Duration::from_secs(20));
    assert_reports_nothing_after(&cluster, 1, partitioned_at);
}

/// The monotonic clock stands still while a machine is suspended, so only the wall clock shows the gap.
#[test]
fn times_do_not_advance_during_a_suspension() {
    let mut cluster = TestCluster::new(3, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(30));
    let times_before = reported_times_ms(&cluster, 1);
    cluster.clock_skew_ms.insert(id(1), 3_600_000);
    assert_eq!(reported_times_ms(&cluster, 1), times_before);
}

/// An idle member checks one peer at least every nine seconds, whatever sessions its peers initiate.
#[test]
fn times_of_an_idle_cluster_stay_recent() {
    for member_count in [2, 3, 5, 9] {
        let mut cluster = TestCluster::new(member_count, member_count, CoreConfig::default());
        cluster.run_for(Duration::from_secs(30));
        for _ in 0..1_200 {
            cluster.run_for(Duration::from_secs(1));
            for node in 1..=member_count {
                let now_ms = cluster.now(id(node)).wall_ms;
                let ages_ms: Vec<u64> =
                    reported_times_ms(&cluster, node).iter().map(|ms| now_ms - ms).collect();
                assert!(
                    ages_ms[0] <= member_count / 2 * 9_100
                        && ages_ms.iter().all(|age_ms| *age_ms <= (member_count - 1) * 9_100),
                    "member {node} of {member_count} at {:?}: {ages_ms:?}",
                    cluster.now
                );
            }
        }
    }
}
