//! Tests of thin and stalling links, hung disks and idle clusters.

use std::time::Duration;

use gossip::core::{ServingState, Status};
use gossip::liveness::LivenessState;
use gossip::meta::Meta;

use super::{cut, h, secs};
use crate::client::{Answer, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::thin::ThinLink;
use crate::world::{Setting, World};

const FOR_GOOD: Duration = secs(100_000);
/// 64 kbit/s over a satellite.
const SATELLITE: ThinLink =
    ThinLink { bytes_per_second: 8_000, round_trip: Duration::from_millis(600), lost_permille: 0 };
/// 1 Mbit/s.
const SLOW: ThinLink =
    ThinLink { bytes_per_second: 125_000, round_trip: Duration::from_millis(20), lost_permille: 0 };

fn cluster(members: u16, fanout: usize) -> World {
    let mut setting = Setting { seed: 1, ..Setting::default() };
    setting.core.fanout = fanout;
    setting.limits.value_bytes_max = gossip::coordinator::VALUE_BYTES_LIMIT;
    let mut world = World::new(&setting);
    world.cluster(members).unwrap();
    world
}

impl World {
    fn status(&self, host: HostId) -> &Status {
        self.hosts[&host].member().unwrap().status.as_ref().unwrap()
    }

    fn thin(&mut self, one: u16, other: u16, link: ThinLink) {
        self.inject(&Fault::Thin { one: h(one), other: h(other), link, time: FOR_GOOD });
    }

    /// Writes values of 20 kB under the keys from 0 on.
    fn fill(&mut self, host: HostId, keys: u16) {
        for number in 0..keys {
            assert!(matches!(self.put(host, &key(number), vec![7; 20_000].into(), None), Answer::Written(_)));
        }
        self.run_for(secs(1)).unwrap();
    }

    fn keys(&self, host: HostId) -> u64 {
        self.hosts[&host].member().map_or(0, |member| member.store.counts().keys)
    }

    /// For how long the host has completed no repair with a majority, if it warns of that.
    fn stalled_for(&self, host: HostId) -> Option<Duration> {
        self.status(host).majority_repair.stalled_for(self.now() - self.hosts[&host].member().unwrap().since)
    }

    /// Runs for so long, and counts the writes of the host's member record.
    fn record_writes(&mut self, host: HostId, time: Duration) -> usize {
        let record = |world: &World| world.hosts[&host].record().unwrap();
        let (end, mut last, mut writes): (_, std::rc::Rc<Meta>, _) = (self.now() + time, record(self), 0);
        while self.now() < end {
            self.run_for(Duration::from_millis(5)).unwrap();
            writes +=
                usize::from(!std::rc::Rc::ptr_eq(&std::mem::replace(&mut last, record(self)), &record(self)));
        }
        writes
    }
}

#[test]
fn a_value_of_any_allowed_size_crosses_a_satellite_link_in_about_the_time_of_its_bytes() {
    for (bytes, fanout, lost_permille) in
        [(100_000, 4, 0), (1 << 20, 4, 0), (1 << 20, 0, 20), (16 << 20, 4, 0)]
    {
        let mut world = cluster(2, fanout);
        world.thin(1, 2, ThinLink { lost_permille, ..SATELLITE });
        world.put_surely(h(1), 1, &"v".repeat(bytes), None).unwrap();
        let within = secs(bytes as u64 / 8_000 * 5 / 4 + 45);
        assert!(
            world.until(within, |world| world.keys(h(2)) == 1).unwrap(),
            "{bytes} bytes, fanout {fanout}"
        );
    }
}

#[test]
fn a_member_counts_as_alive_while_its_repair_crowds_out_the_heartbeats() {
    let mut world = cluster(2, 0);
    world.thin(1, 2, SATELLITE);
    world.put_surely(h(1), 1, &"v".repeat(1 << 20), None).unwrap();
    let sees_down = |world: &World, host| {
        world.status(host).members.iter().any(|member| member.state == LivenessState::Down)
    };
    assert!(!world.until(secs(120), |world| sees_down(world, h(1)) || sees_down(world, h(2))).unwrap());
    world.inject(&cut(&[2], FOR_GOOD));
    assert!(
        world.until(secs(20), |world| sees_down(world, h(1))).unwrap(),
        "a machine that vanishes is still detected"
    );
}

#[test]
fn a_repair_survives_a_peer_that_is_too_busy_to_answer_heartbeats() {
    let mut world = cluster(2, 0);
    world.thin(1, 2, SLOW);
    world.fill(h(1), 100);
    assert!(world.until(secs(20), |world| world.keys(h(2)) > 0).unwrap());
    world.inject(&Fault::Pause { host: h(2), time: secs(8) });
    assert!(world.until(secs(60), |world| world.keys(h(2)) == 100).unwrap());
    assert_eq!(world.status(h(1)).session_failures, Default::default());
}

#[test]
fn a_fast_peer_is_repaired_while_any_number_of_slow_ones_are() {
    for slow in [1, 5] {
        let mut world = cluster(slow + 2, 0);
        let others: Vec<u16> = (2..slow + 3).collect();
        world.inject(&cut(&others, secs(8)));
        world.inject(&Fault::CutPair { one: h(1), other: h(2), time: secs(20) });
        for one in 3..slow + 3 {
            (1..one).for_each(|other| world.thin(one, other, ThinLink { bytes_per_second: 20_000, ..SLOW }));
        }
        world.fill(h(1), 300);
        world.run_for(secs(19)).unwrap();
        assert!(world.until(secs(30), |world| world.keys(h(2)) == 300).unwrap(), "beside {slow} slow peers");
        assert!((3..slow + 3).all(|host| world.keys(h(host)) < 300), "the slow repairs were over");
        assert!(
            world.until(secs(900), |world| (3..slow + 3).all(|host| world.keys(h(host)) == 300)).unwrap()
        );
    }
}

#[test]
fn a_node_that_is_refilled_over_a_thin_link_switches_to_a_fast_one() {
    let mut world = cluster(2, 4);
    world.fill(h(1), 300);
    world.thin(1, 3, SATELLITE);
    world.inject(&Fault::CutPair { one: h(2), other: h(3), time: secs(20) });
    world.join(h(3), "n3", &[h(1)], false);
    world.run_for(secs(20)).unwrap();
    assert!(world.status(h(3)).repairs.iter().any(|repair| repair.peer == "n1" && repair.outcome.is_none()));
    assert!(world.until(secs(30), |world| world.status(h(3)).serving == ServingState::Ready).unwrap());
    assert_eq!(world.keys(h(3)), 300);
}

#[test]
fn a_long_repair_counts_as_progress_after_one_interruption() {
    let mut world = cluster(2, 0);
    world.thin(1, 2, SATELLITE);
    world.put_surely(h(1), 1, &"v".repeat(4 << 20), None).unwrap();
    world.run_for(secs(20)).unwrap();
    world.inject(&Fault::Restart { host: h(2), off: secs(1), moves: false });
    world.run_for(secs(20)).unwrap();
    assert!(world.status(h(1)).majority_repair.last_error.is_some());
    let is_isolated = |world: &World| {
        world.now() - world.hosts[&h(1)].member().unwrap().since - world.status(h(1)).last_exchange.at
            > secs(15)
    };
    assert!(!world.until(secs(200), is_isolated).unwrap());
}

#[test]
fn a_peer_whose_download_is_preempted_sees_no_failure() {
    let mut world = cluster(3, 4);
    world.inject(&cut(&[3], secs(10)));
    world.fill(h(1), 300);
    (1..=2).for_each(|host| world.thin(host, 3, SLOW));
    assert!(world.until(secs(20), |world| world.keys(h(3)) > 0).unwrap());
    let failures = |world: &World| [1, 2].map(|host| world.status(h(host)).session_failures.clone());
    let (before, sources) = (failures(&world), |world: &World| {
        world.status(h(3)).members.iter().flat_map(|member| member.session).count()
    });
    assert!(world.until(secs(20), |world| sources(world) == 2).unwrap());
    assert!(world.until(secs(15), |world| sources(world) == 1).unwrap());
    world.run_for(secs(5)).unwrap();
    assert!(world.keys(h(3)) < 300, "the repair is over");
    assert_eq!(failures(&world), before);
}

/// Hosts 2 and 3 are restored, and only host 3 has the deleted values. The two repair with each other before they hear of the watermark.
#[test]
fn a_slow_repair_with_a_restored_peer_brings_no_deleted_value_past_a_refill() {
    let mut world = cluster(3, 4);
    world.run_for(secs(20)).unwrap();
    world.inject(&Fault::BackUp { host: h(2) });
    world.fill(h(1), 300);
    world.run_for(secs(20)).unwrap();
    world.inject(&Fault::BackUp { host: h(3) });
    (0..300).for_each(|number| drop(world.delete(h(1), &key(number), None)));
    world.run_for(secs(700)).unwrap();
    assert!(!world.holds(h(1), &key(1)), "the tombstone is still there");
    world.thin(2, 3, SLOW);
    world.inject(&cut(&[1], secs(15)));
    for host in [2, 3] {
        world.inject(&Fault::Restore { host: h(host), off: secs(1) });
    }
    assert!(world.until(secs(14), |world| world.keys(h(2)) > 0).unwrap(), "no repair has begun");
    world.run_for(secs(200)).unwrap();
    assert_eq!([1, 2, 3].map(|host| world.keys(h(host))), [0; 3]);
}

#[test]
fn sessions_that_keep_failing_are_reported_with_their_error_until_one_completes() {
    let mut world = cluster(2, 0);
    world.inject(&Fault::Stall { one: h(1), other: h(2), passes: 1_400, time: secs(200) });
    world.fill(h(1), 1);
    world.run_for(secs(60)).unwrap();
    assert!(!world.until(secs(130), |world| world.stalled_for(h(2)).is_none()).unwrap());
    let error = world.status(h(2)).majority_repair.last_error.clone().unwrap();
    assert_eq!(error.peer, world.status(h(1)).node);
    assert!(
        world.until(secs(330), |world| world.keys(h(2)) == 1 && world.stalled_for(h(2)).is_none()).unwrap()
    );
    assert_eq!(world.status(h(2)).majority_repair.last_error, None);
}

#[test]
fn a_minority_reports_stalled_repair_and_the_majority_does_not() {
    let mut world = cluster(5, 4);
    let stalled =
        |world: &World| (1..=5).filter(|host| world.stalled_for(h(*host)).is_some()).collect::<Vec<_>>();
    assert!(!world.until(secs(400), |world| !stalled(world).is_empty()).unwrap(), "an idle cluster warns");
    world.inject(&cut(&[4, 5], secs(100)));
    world.run_for(secs(90)).unwrap();
    assert_eq!(stalled(&world), [4, 5]);
    assert!(world.until(secs(40), |world| stalled(world).is_empty()).unwrap());
}

#[test]
fn a_member_whose_disk_hangs_delays_no_other_and_catches_up_afterwards() {
    let mut world = cluster(3, 0);
    world.inject(&Fault::HungDisk { host: h(3), time: secs(90) });
    world.fill(h(1), 10);
    assert!(world.until(secs(15), |world| world.keys(h(2)) == 10).unwrap());
    world.run_for(secs(90)).unwrap();
    world.quiet().unwrap();
    assert_eq!(world.keys(h(3)), 10);
}

#[test]
fn a_member_without_space_takes_deletes_claims_nothing_and_catches_up_afterwards() {
    let mut world = cluster(3, 4);
    world.fill(h(1), 2);
    world.inject(&Fault::NoSpaceForPeers { host: h(3), time: secs(120) });
    world.put_surely(h(1), 2, "does not fit", None).unwrap();
    world.delete(h(1), &key(0), None);
    world.run_for(secs(110)).unwrap();
    assert_eq!(world.keys(h(3)), 1);
    assert!(world.stalled_for(h(3)).is_some());
    assert_eq!(world.status(h(3)).majority_repair.last_error.as_ref().unwrap().kind, "disk_full");
    assert!(world.status(h(3)).session_failures["disk_full"] < 30);
    assert!(
        world.until(secs(40), |world| world.keys(h(3)) == 2 && world.stalled_for(h(3)).is_none()).unwrap()
    );
}

#[test]
fn a_removed_member_that_restarts_acknowledges_nothing() {
    let mut world = cluster(3, 4);
    world.run_for(secs(30)).unwrap();
    world.inject(&Fault::Restart { host: h(3), off: secs(20), moves: false });
    world.run_for(secs(10)).unwrap();
    world.inject(&Fault::Evict { host: h(1), target: h(3), force: false });
    world.run_for(secs(10)).unwrap();
    for _ in 0..30_000 {
        assert!(matches!(world.put(h(3), &key(1), "v".into(), None), Answer::Refused(_)));
        world.run_for(Duration::from_micros(100)).unwrap();
    }
    assert_eq!(world.status(h(3)).serving, ServingState::Removed);
}

#[test]
fn a_member_that_restarts_behind_a_cut_serves_after_two_seconds() {
    let mut world = cluster(3, 4);
    world.inject(&cut(&[3], FOR_GOOD));
    world.inject(&Fault::Restart { host: h(3), off: secs(1), moves: false });
    world.run_for(Duration::from_millis(2_900)).unwrap();
    assert_eq!(world.status(h(3)).serving, ServingState::Starting);
    world.run_for(Duration::from_millis(200)).unwrap();
    assert_eq!(world.status(h(3)).serving, ServingState::Ready);
}

#[test]
fn an_idle_member_leaves_its_disk_alone_and_its_proofs_stay_fresh() {
    let mut world = cluster(3, 4);
    world.put_surely(h(1), 1, "v", None).unwrap();
    world.run_for(secs(20)).unwrap();
    assert_eq!(world.record_writes(h(2), secs(240)), 0);
    let now_ms = world.hosts[&h(2)].wall.ms(world.now());
    assert!(world.status(h(2)).converged_ms.is_some_and(|at| now_ms - at < 30_000));
    assert!(world.record_writes(h(2), secs(900)) <= 15);
}

#[test]
fn tombstones_that_wait_for_a_member_that_is_down_cause_no_writes() {
    let mut world = cluster(3, 4);
    world.put_surely(h(1), 1, "v", None).unwrap();
    world.inject(&Fault::Restart { host: h(3), off: secs(280), moves: false });
    world.delete(h(1), &key(1), None);
    world.run_for(secs(30)).unwrap();
    assert_eq!(world.record_writes(h(2), secs(240)), 0);
    let tombstones = |world: &World| world.hosts[&h(2)].member().unwrap().store.counts().tombstones;
    assert!(world.until(secs(60), |world| tombstones(world) == 0).unwrap());
}

#[test]
fn a_backup_of_an_idle_member_is_detected_after_a_delete_was_forgotten() {
    let mut world = cluster(3, 4);
    world.put_surely(h(1), 1, "v", None).unwrap();
    world.run_for(secs(200)).unwrap();
    world.inject(&Fault::BackUp { host: h(3) });
    world.delete(h(1), &key(1), None);
    world.run_for(secs(700)).unwrap();
    assert!(!world.holds(h(1), &key(1)), "the tombstone is still there");
    world.inject(&Fault::Restore { host: h(3), off: secs(1) });
    let serves_deleted =
        |world: &World| world.keys(h(3)) > 0 && world.status(h(3)).serving == ServingState::Ready;
    assert!(!world.until(secs(10), serves_deleted).unwrap());
    assert_eq!([1, 2, 3].map(|host| world.keys(h(host))), [0; 3]);
    assert_eq!(world.status(h(3)).gc.quarantined, 1);
}

#[test]
fn a_value_that_expires_in_an_idle_cluster_leaves_the_disks() {
    let mut world = cluster(3, 4);
    world.put_for(h(1), &key(1), "v".into(), Some(secs(100)), None);
    world.run_for(secs(99)).unwrap();
    assert!(world.until(secs(30), |world| (1..=3).all(|host| world.keys(h(host)) == 0)).unwrap());
}
