//! Tests with slow or stalled links, hung disks and idle clusters.
//!
//! `h(n)` is host n. A *session* is one round of anti-entropy between two members. A *repair* is a session
//! that transfers data. A tombstone is *purged* when it is deleted from disk, some time after it was
//! garbage-collected.

use std::time::Duration;

use gossip::core::{ServingState, Status};
use gossip::liveness::LivenessState;
use gossip::meta::Meta;

use super::{h, partition, secs};
use crate::client::{OpResult, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::throttle::ThrottledLink;
use crate::world::{SimConfig, World};

const FOREVER: Duration = secs(100_000);
/// A satellite link of 64 kbit/s.
const SATELLITE: ThrottledLink =
    ThrottledLink { bytes_per_second: 8_000, round_trip: Duration::from_millis(600), loss_permille: 0 };
const ONE_MBIT: ThrottledLink =
    ThrottledLink { bytes_per_second: 125_000, round_trip: Duration::from_millis(20), loss_permille: 0 };

/// Starts a cluster. Each new write is gossiped to `fanout` members. With 0, writes spread only by repair.
fn start_cluster_with_fanout(member_count: u16, fanout: usize) -> World {
    let mut config = SimConfig { seed: 1, ..SimConfig::default() };
    config.core.fanout = fanout;
    config.limits.value_bytes_max = requests::coordinator::VALUE_BYTES_HARD_MAX;
    let mut world = World::new(&config);
    world.start_cluster(member_count).unwrap();
    world
}

impl World {
    pub(super) fn status(&self, host: HostId) -> &Status {
        self.hosts[&host].member().unwrap().status.as_ref().unwrap()
    }

    fn throttle(&mut self, a: u16, b: u16, link: ThrottledLink) {
        self.inject(&Fault::Throttle { a: h(a), b: h(b), link, duration: FOREVER });
    }

    /// Writes a 20 kB value to each key in `0..key_count`.
    fn write_20kb_values(&mut self, host: HostId, key_count: u16) {
        for key_number in 0..key_count {
            assert!(matches!(
                self.put(host, &key(key_number), vec![7; 20_000].into(), None),
                OpResult::Written(_)
            ));
        }
        self.run_for(secs(1)).unwrap();
    }

    pub(super) fn key_count(&self, host: HostId) -> u64 {
        self.hosts[&host].member().map_or(0, |member| member.store.counts().keys)
    }

    /// Returns how long the host has been unable to complete repairs with a majority of the members, or
    /// `None` if its status reports no stall.
    fn repair_stalled_for(&self, host: HostId) -> Option<Duration> {
        self.status(host)
            .majority_repair
            .stalled_for(self.now() - self.hosts[&host].member().unwrap().started_at)
    }

    /// Runs for `duration` and returns how many times the host wrote its member metadata to disk.
    fn count_meta_writes(&mut self, host: HostId, duration: Duration) -> usize {
        let stored_meta = |world: &World| world.hosts[&host].stored_meta().unwrap();
        let (deadline, mut last_meta, mut write_count): (_, std::rc::Rc<Meta>, _) =
            (self.now() + duration, stored_meta(self), 0);
        while self.now() < deadline {
            self.run_for(Duration::from_millis(5)).unwrap();
            // Each write replaces the `Rc`, so a different pointer means a write.
            write_count += usize::from(!std::rc::Rc::ptr_eq(
                &std::mem::replace(&mut last_meta, stored_meta(self)),
                &stored_meta(self),
            ));
        }
        write_count
    }
}

#[test]
fn large_values_replicate_over_satellite_link_near_line_rate() {
    for (bytes, fanout, loss_permille) in
        [(100_000, 4, 0), (1 << 20, 4, 0), (1 << 20, 0, 20), (16 << 20, 4, 0)]
    {
        let mut world = start_cluster_with_fanout(2, fanout);
        world.throttle(1, 2, ThrottledLink { loss_permille, ..SATELLITE });
        world.put_acked(h(1), 1, &"v".repeat(bytes), None).unwrap();
        // Allow the transfer time at line rate, plus 25% and 45 seconds.
        let timeout = secs(bytes as u64 / 8_000 * 5 / 4 + 45);
        assert!(
            world.run_until(timeout, |world| world.key_count(h(2)) == 1).unwrap(),
            "a value of {bytes} bytes did not arrive in time with fanout {fanout}"
        );
    }
}

#[test]
fn member_stays_alive_while_repair_delays_heartbeats() {
    let mut world = start_cluster_with_fanout(2, 0);
    world.throttle(1, 2, SATELLITE);
    world.put_acked(h(1), 1, &"v".repeat(1 << 20), None).unwrap();
    let reports_member_down = |world: &World, host| {
        world.status(host).members.iter().any(|member| member.state == LivenessState::Down)
    };
    let is_either_reported_down =
        |world: &World| reports_member_down(world, h(1)) || reports_member_down(world, h(2));
    assert!(!world.run_until(secs(120), is_either_reported_down).unwrap());
    world.inject(&partition(&[2], FOREVER));
    assert!(
        world.run_until(secs(20), |world| reports_member_down(world, h(1))).unwrap(),
        "an unreachable host must still be detected"
    );
}

#[test]
fn repair_survives_paused_peer() {
    let mut world = start_cluster_with_fanout(2, 0);
    world.throttle(1, 2, ONE_MBIT);
    world.write_20kb_values(h(1), 100);
    assert!(world.run_until(secs(20), |world| world.key_count(h(2)) > 0).unwrap());
    world.inject(&Fault::Pause { host: h(2), duration: secs(8) });
    assert!(world.run_until(secs(60), |world| world.key_count(h(2)) == 100).unwrap());
    assert_eq!(world.status(h(1)).session_failures, Default::default());
}

/// Host 1 has the data, host 2 is the fast peer, and all other hosts are slow. The partitions make the slow
/// peers start their repairs first.
#[test]
fn slow_peers_do_not_block_repair_of_fast_peer() {
    for slow_peer_count in [1, 5] {
        let mut world = start_cluster_with_fanout(slow_peer_count + 2, 0);
        let peers: Vec<u16> = (2..slow_peer_count + 3).collect();
        world.inject(&partition(&peers, secs(8)));
        world.inject(&Fault::PartitionPair { a: h(1), b: h(2), duration: secs(20) });
        for slow_host in 3..slow_peer_count + 3 {
            (1..slow_host).for_each(|other_host| {
                world.throttle(slow_host, other_host, ThrottledLink { bytes_per_second: 20_000, ..ONE_MBIT })
            });
        }
        world.write_20kb_values(h(1), 300);
        world.run_for(secs(19)).unwrap();
        assert!(
            world.run_until(secs(30), |world| world.key_count(h(2)) == 300).unwrap(),
            "the fast peer did not catch up while {slow_peer_count} slow peers were being repaired"
        );
        assert!(
            (3..slow_peer_count + 3).all(|host| world.key_count(h(host)) < 300),
            "slow repairs ended early"
        );
        assert!(
            world
                .run_until(secs(900), |world| (3..slow_peer_count + 3)
                    .all(|host| world.key_count(h(host)) == 300))
                .unwrap()
        );
    }
}

#[test]
fn joining_node_switches_from_slow_peer_to_fast_peer() {
    let mut world = start_cluster_with_fanout(2, 4);
    world.write_20kb_values(h(1), 300);
    world.throttle(1, 3, SATELLITE);
    world.inject(&Fault::PartitionPair { a: h(2), b: h(3), duration: secs(20) });
    world.add_and_start_host(h(3), "n3", &[h(1)]);
    world.run_for(secs(20)).unwrap();
    // The repair from the slow peer is still running.
    assert!(world.status(h(3)).repairs.iter().any(|repair| repair.peer == "n1" && repair.outcome.is_none()));
    assert!(world.run_until(secs(30), |world| world.status(h(3)).serving == ServingState::Ready).unwrap());
    assert_eq!(world.key_count(h(3)), 300);
}

/// Starts a cluster in which host 3 lacks 20 MB. It soon reaches host 1, and host 2 `second_peer_delay` later.
fn start_download_over(links: [ThrottledLink; 2], second_peer_delay: Duration) -> World {
    let mut world = start_cluster_with_fanout(3, 4);
    world.inject(&partition(&[3], secs(20)));
    world.inject(&Fault::PartitionPair { a: h(2), b: h(3), duration: secs(20) + second_peer_delay });
    world.run_for(secs(10)).unwrap();
    world.write_20kb_values(h(1), 1_000);
    (1..).zip(links).for_each(|(host, link)| world.throttle(host, 3, link));
    world
}

#[test]
fn member_downloads_its_missing_data_once() {
    let link = |megabits: u32, round_trip_ms| ThrottledLink {
        bytes_per_second: megabits * 125_000,
        round_trip: Duration::from_millis(round_trip_ms),
        loss_permille: 0,
    };
    // A source that is replaced has already sent a window of 4 MiB.
    for (links, delay, seconds_max, bytes_max) in [
        ([link(20, 20); 2], 0, 30, 22_000_000),
        ([link(10, 200); 2], 0, 40, 22_000_000),
        ([link(1, 80); 2], 0, 200, 23_000_000),
        ([link(1, 20), link(100, 20)], 10, 40, 26_000_000),
    ] {
        let mut world = start_download_over(links, secs(delay));
        let has_finished = world.run_until(secs(seconds_max), |world| world.key_count(h(3)) == 1_000);
        assert!(has_finished.unwrap(), "{links:?}");
        world.run_for(secs(200)).unwrap();
        let bytes: u64 = [1, 2].iter().map(|host| world.status(h(*host)).totals.bytes_sent).sum();
        assert!((20_000_000..bytes_max).contains(&bytes), "{bytes} bytes over {links:?}");
    }
}

/// A restart interrupts the first repair, and the second repair takes minutes. The traffic of the second
/// repair must count as contact with the peer, even though no session has completed.
#[test]
fn node_does_not_appear_isolated_during_long_repair() {
    let mut world = start_cluster_with_fanout(2, 0);
    world.throttle(1, 2, SATELLITE);
    world.put_acked(h(1), 1, &"v".repeat(4 << 20), None).unwrap();
    world.run_for(secs(20)).unwrap();
    world.inject(&Fault::Restart { host: h(2), downtime: secs(1), new_address: false });
    world.run_for(secs(20)).unwrap();
    assert!(world.status(h(1)).majority_repair.last_error.is_some());
    let is_isolated = |world: &World| {
        let uptime = world.now() - world.hosts[&h(1)].member().unwrap().started_at;
        uptime - world.status(h(1)).last_exchange.at > secs(15)
    };
    assert!(!world.run_until(secs(200), is_isolated).unwrap());
}

/// Host 3 starts a repair with each of its two peers, and then preempts (ends early) one of the repairs.
/// Neither peer may count that as a failed session.
#[test]
fn sender_does_not_count_preempted_repair_as_failure() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.inject(&partition(&[3], secs(10)));
    world.write_20kb_values(h(1), 300);
    (1..=2).for_each(|host| world.throttle(host, 3, ONE_MBIT));
    assert!(world.run_until(secs(20), |world| world.key_count(h(3)) > 0).unwrap());
    let failures = |world: &World| [1, 2].map(|host| world.status(h(host)).session_failures.clone());
    let failures_before = failures(&world);
    let active_session_count =
        |world: &World| world.status(h(3)).members.iter().flat_map(|member| member.session).count();
    assert!(world.run_until(secs(20), |world| active_session_count(world) == 2).unwrap());
    assert!(world.run_until(secs(15), |world| active_session_count(world) == 1).unwrap());
    world.run_for(secs(5)).unwrap();
    assert!(world.key_count(h(3)) < 300, "the repair ended too early");
    assert_eq!(failures(&world), failures_before);
}

/// Hosts 2 and 3 are restored from backups, and only host 3's backup has values that were later deleted. The
/// two hosts start a repair with each other before host 1 tells them that the tombstones have been
/// garbage-collected.
#[test]
fn slow_repair_between_restored_nodes_resurrects_nothing() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.run_for(secs(20)).unwrap();
    world.inject(&Fault::BackUp { host: h(2) });
    world.write_20kb_values(h(1), 300);
    world.run_for(secs(20)).unwrap();
    world.inject(&Fault::BackUp { host: h(3) });
    (0..300).for_each(|key_number| drop(world.delete(h(1), &key(key_number), None)));
    world.run_for(secs(700)).unwrap();
    assert!(!world.has_record(h(1), &key(1)), "the tombstone was not purged");
    world.throttle(2, 3, ONE_MBIT);
    world.inject(&partition(&[1], secs(15)));
    for host in [2, 3] {
        world.inject(&Fault::Restore { host: h(host), downtime: secs(1) });
    }
    assert!(world.run_until(secs(14), |world| world.key_count(h(2)) > 0).unwrap(), "no repair started");
    world.run_for(secs(200)).unwrap();
    assert_eq!([1, 2, 3].map(|host| world.key_count(h(host))), [0; 3]);
}

#[test]
fn reports_failing_sessions_until_one_completes() {
    let mut world = start_cluster_with_fanout(2, 0);
    world.inject(&Fault::StallConnections { a: h(1), b: h(2), max_frame_bytes: 1_400, duration: secs(200) });
    world.write_20kb_values(h(1), 1);
    world.run_for(secs(60)).unwrap();
    // Host 2 must keep reporting the stall for as long as the connections are stalled.
    assert!(!world.run_until(secs(130), |world| world.repair_stalled_for(h(2)).is_none()).unwrap());
    let error = world.status(h(2)).majority_repair.last_error.clone().unwrap();
    assert_eq!(error.peer, world.status(h(1)).node);
    assert!(
        world
            .run_until(secs(330), |world| world.key_count(h(2)) == 1
                && world.repair_stalled_for(h(2)).is_none())
            .unwrap()
    );
    assert_eq!(world.status(h(2)).majority_repair.last_error, None);
}

#[test]
fn only_minority_reports_stalled_repair() {
    let mut world = start_cluster_with_fanout(5, 4);
    let stalled_hosts = |world: &World| {
        (1..=5).filter(|host| world.repair_stalled_for(h(*host)).is_some()).collect::<Vec<_>>()
    };
    assert!(
        !world.run_until(secs(400), |world| !stalled_hosts(world).is_empty()).unwrap(),
        "an idle cluster reported a stalled repair"
    );
    world.inject(&partition(&[4, 5], secs(100)));
    world.run_for(secs(90)).unwrap();
    assert_eq!(stalled_hosts(&world), [4, 5]);
    assert!(world.run_until(secs(40), |world| stalled_hosts(world).is_empty()).unwrap());
}

#[test]
fn hung_disk_does_not_delay_peers_and_its_member_catches_up() {
    let mut world = start_cluster_with_fanout(3, 0);
    world.inject(&Fault::HungDisk { host: h(3), duration: secs(90) });
    world.write_20kb_values(h(1), 10);
    assert!(world.run_until(secs(15), |world| world.key_count(h(2)) == 10).unwrap());
    world.run_for(secs(90)).unwrap();
    world.run_until_quiescent().unwrap();
    assert_eq!(world.key_count(h(3)), 10);
}

#[test]
fn member_with_full_disk_accepts_only_deletes_and_catches_up() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.write_20kb_values(h(1), 2);
    // Host 3's disk is nearly full, so it rejects values from its peers but still accepts deletes.
    world.inject(&Fault::NoSpaceForPeers { host: h(3), duration: secs(120) });
    world.put_acked(h(1), 2, "does not fit", None).unwrap();
    world.delete(h(1), &key(0), None);
    world.run_for(secs(110)).unwrap();
    assert_eq!(world.key_count(h(3)), 1);
    assert!(world.repair_stalled_for(h(3)).is_some());
    assert_eq!(world.status(h(3)).majority_repair.last_error.as_ref().unwrap().kind, "disk_full");
    // The node must not retry in a tight loop.
    assert!(world.status(h(3)).session_failures["disk_full"] < 30);
    assert!(
        world
            .run_until(secs(40), |world| world.key_count(h(3)) == 2
                && world.repair_stalled_for(h(3)).is_none())
            .unwrap()
    );
}

#[test]
fn evicted_member_refuses_writes_after_restart() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.run_for(secs(30)).unwrap();
    world.inject(&Fault::Restart { host: h(3), downtime: secs(20), new_address: false });
    world.run_for(secs(10)).unwrap();
    world.inject(&Fault::Evict { host: h(1), target: h(3), force: false });
    world.run_for(secs(10)).unwrap();
    for _ in 0..30_000 {
        assert!(matches!(world.put(h(3), &key(1), "v".into(), None), OpResult::Refused(_)));
        world.run_for(Duration::from_micros(100)).unwrap();
    }
    assert_eq!(world.status(h(3)).serving, ServingState::Removed);
}

#[test]
fn member_restarted_during_partition_serves_after_two_seconds() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.inject(&partition(&[3], FOREVER));
    world.inject(&Fault::Restart { host: h(3), downtime: secs(1), new_address: false });
    // The node is down for the first second, so it has then been running for 1.9 seconds.
    world.run_for(Duration::from_millis(2_900)).unwrap();
    assert_eq!(world.status(h(3)).serving, ServingState::Starting);
    world.run_for(Duration::from_millis(200)).unwrap();
    assert_eq!(world.status(h(3)).serving, ServingState::Ready);
}

#[test]
fn idle_member_stays_in_sync_and_rarely_writes_metadata() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.put_acked(h(1), 1, "v", None).unwrap();
    world.run_for(secs(20)).unwrap();
    assert_eq!(world.count_meta_writes(h(2), secs(240)), 0);
    let now_ms = world.hosts[&h(2)].wall_clock.unix_ms(world.now());
    // `converged_ms` is the time up to which all members are known to be in sync.
    assert!(world.status(h(2)).converged_ms.is_some_and(|at| now_ms - at < 30_000));
    assert!(world.count_meta_writes(h(2), secs(900)) <= 15);
}

/// Host 3 is down and has not seen the delete, so the tombstone cannot be garbage-collected until host 3
/// returns.
#[test]
fn uncollected_tombstones_cause_no_metadata_writes() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.put_acked(h(1), 1, "v", None).unwrap();
    world.inject(&Fault::Restart { host: h(3), downtime: secs(280), new_address: false });
    world.delete(h(1), &key(1), None);
    world.run_for(secs(30)).unwrap();
    assert_eq!(world.count_meta_writes(h(2), secs(240)), 0);
    let tombstones = |world: &World| world.hosts[&h(2)].member().unwrap().store.counts().tombstones;
    assert!(world.run_until(secs(60), |world| tombstones(world) == 0).unwrap());
}

/// Host 3 is restored from a backup that contains a deleted value. It must never serve that value. It must
/// move the value to its quarantine file, where an operator can inspect it.
#[test]
fn restored_member_quarantines_value_whose_tombstone_was_purged() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.put_acked(h(1), 1, "v", None).unwrap();
    world.run_for(secs(200)).unwrap();
    world.inject(&Fault::BackUp { host: h(3) });
    world.delete(h(1), &key(1), None);
    world.run_for(secs(700)).unwrap();
    assert!(!world.has_record(h(1), &key(1)), "the tombstone was not purged");
    world.inject(&Fault::Restore { host: h(3), downtime: secs(1) });
    let serves_deleted_key =
        |world: &World| world.key_count(h(3)) > 0 && world.status(h(3)).serving == ServingState::Ready;
    assert!(!world.run_until(secs(10), serves_deleted_key).unwrap());
    assert_eq!([1, 2, 3].map(|host| world.key_count(h(host))), [0; 3]);
    assert_eq!(world.status(h(3)).gc.quarantined, 1);
}

#[test]
fn idle_cluster_purges_expired_value() {
    let mut world = start_cluster_with_fanout(3, 4);
    world.put_with_ttl(h(1), &key(1), "v".into(), Some(secs(100)), None);
    world.run_for(secs(99)).unwrap();
    assert!(world.run_until(secs(30), |world| (1..=3).all(|host| world.key_count(h(host)) == 0)).unwrap());
}
