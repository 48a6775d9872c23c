//! Tests what a member reports when it returns, and how it gets the writes that it has missed. All settings are the
//! defaults, unless a test says otherwise.

use std::time::Duration;

use gossip::core::STARTUP_WAIT_TIMEOUT;

use super::{h, partition, secs};
use crate::client::{OpResult, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::hints::HintFault;
use crate::host::HostId;
use crate::links::OneWayBreak;
use crate::throttle::ThrottledLink;
use crate::world::{SimConfig, World};

const STORED_KEYS: u16 = 50;
/// These are enough for a handoff.
const MISSED_KEYS: u16 = 400;
/// The missed values fill several frames.
const VALUE_BYTES: usize = 2_000;
const ALL_KEYS: u64 = (STORED_KEYS + MISSED_KEYS) as u64;
const THIN_LINK: ThrottledLink =
    ThrottledLink { bytes_per_second: 32_000, round_trip: Duration::from_millis(100), loss_permille: 0 };

fn start_cluster(member_count: u16, config: &SimConfig) -> World {
    let mut world = World::new(config);
    world.start_cluster(member_count).unwrap();
    world.write_keys(h(1), 0..STORED_KEYS);
    world
}

/// Returns a cluster whose host 3 is stopped, and has missed writes.
fn cluster_with_stopped_member(config: &SimConfig) -> World {
    let mut world = start_cluster(3, config);
    world.stop(h(3));
    world.run_for(secs(1)).unwrap();
    world.write_missed_keys(h(1));
    world
}

impl World {
    fn write_keys(&mut self, host: HostId, key_numbers: std::ops::Range<u16>) {
        for key_number in key_numbers {
            let result = self.put(host, &key(key_number), vec![7; VALUE_BYTES].into(), None);
            assert!(matches!(result, OpResult::Written(_)), "{result}");
        }
        // The rumors for an absent member are dropped meanwhile.
        self.run_for(secs(10)).unwrap();
    }

    fn write_missed_keys(&mut self, host: HostId) {
        self.write_keys(host, STORED_KEYS..STORED_KEYS + MISSED_KEYS);
    }

    fn overwrite_with_large_values(&mut self, host: HostId) {
        for key_number in 0..MISSED_KEYS {
            self.put(host, &key(key_number), vec![7; 20_000].into(), None);
        }
        self.run_for(secs(10)).unwrap();
    }

    fn assert_ready_only_with_all_keys(&mut self, mut waiting: Vec<HostId>, timeout: Duration) {
        let deadline = self.now() + timeout;
        while !waiting.is_empty() {
            assert!(self.now() < deadline, "{waiting:?} still wait");
            for host in waiting.extract_if(.., |host| !self.is_waiting(*host)) {
                assert_eq!(self.key_count(host), ALL_KEYS, "{host}");
            }
            self.run_for(Duration::from_millis(1)).unwrap();
        }
    }

    fn is_catching_up(&self, host: HostId) -> bool {
        self.status(host).catch_up.is_some()
    }

    fn is_waiting(&self, host: HostId) -> bool {
        self.status(host).catch_up.as_ref().is_some_and(|catch_up| catch_up.is_waiting)
    }

    /// Starts a host, and returns the time for which it was not ready.
    fn time_start(&mut self, host: HostId) -> Duration {
        let started_at = self.now();
        self.start(host);
        assert!(self.run_until(secs(600), |world| !world.is_waiting(host)).unwrap(), "{host} still waits");
        self.now() - started_at
    }

    fn hints_received_by(&self, host: HostId) -> u64 {
        let handoffs = self.status(host).repairs.iter().filter(|repair| repair.reason.contains("hints"));
        handoffs.map(|repair| repair.received).sum()
    }

    fn throttle_links_of_third_host(&mut self) {
        for peer in [h(1), h(2)] {
            self.inject(&Fault::Throttle { a: peer, b: h(3), link: THIN_LINK, duration: secs(600) });
        }
    }
}

#[test]
fn member_is_ready_as_soon_as_it_has_its_hints() {
    // With a few seeds, the other peer's regular session starts during the handoff, and sends the hints too.
    let mut world = cluster_with_stopped_member(&SimConfig { seed: 1, ..SimConfig::default() });
    assert!(world.time_start(h(3)) < Duration::from_millis(200));
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
    world.run_for(secs(60)).unwrap();
    assert_eq!(world.hints_received_by(h(3)), u64::from(MISSED_KEYS));
    assert_eq!([1, 2, 3].map(|host| world.hint_bytes(h(host))), [0; 3]);
}

#[test]
fn members_keep_no_hints_while_all_are_up() {
    let mut world = start_cluster(3, &SimConfig::default());
    world.write_missed_keys(h(1));
    world.put_acked(h(2), 0, "overwritten", None).unwrap();
    assert_eq!([1, 2, 3].map(|host| world.hint_bytes(h(host))), [0; 3]);
}

#[test]
fn hints_survive_only_a_clean_restart_with_an_intact_file() {
    let cases = [
        (true, None, MISSED_KEYS),
        (false, None, 0),
        (true, Some(HintFault::FlipBit(999)), 0),
        (true, Some(HintFault::Truncate(500)), 0),
    ];
    for (is_clean, fault, expected_hints) in cases {
        let mut world = cluster_with_stopped_member(&SimConfig::default());
        for host in [h(1), h(2)] {
            match is_clean {
                true => world.stop(host),
                false => world.crash(host, SurvivingWrites::Nothing, false),
            }
            fault.into_iter().for_each(|fault| world.inject(&Fault::Hints { host, fault }));
            world.start(host);
            world.run_for(secs(5)).unwrap();
        }
        world.time_start(h(3));
        assert_eq!(world.key_count(h(3)), ALL_KEYS, "{is_clean}, {fault:?}");
        world.run_for(secs(2)).unwrap();
        assert_eq!(world.hints_received_by(h(3)), u64::from(expected_hints), "{is_clean}, {fault:?}");
    }
}

#[test]
fn member_on_thin_link_waits_until_it_has_everything() {
    let mut world = cluster_with_stopped_member(&SimConfig::default());
    world.throttle_links_of_third_host();
    assert!(world.time_start(h(3)) > STARTUP_WAIT_TIMEOUT);
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
}

#[test]
fn member_stops_waiting_at_its_limit_but_still_reports_the_catch_up() {
    let mut config = SimConfig::default();
    config.core.catch_up_wait = secs(4);
    let mut world = cluster_with_stopped_member(&config);
    world.throttle_links_of_third_host();
    assert_eq!(world.time_start(h(3)).as_secs(), 4);
    assert!(world.is_catching_up(h(3)) && world.key_count(h(3)) < ALL_KEYS);
    assert!(!world.is_catching_up(h(1)) && !world.is_catching_up(h(2)));
    world.wait_until("the member is current", |world| !world.is_catching_up(h(3))).unwrap();
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
}

#[test]
fn member_that_reaches_no_peer_is_ready_until_one_has_newer_data() {
    let mut world = cluster_with_stopped_member(&SimConfig::default());
    world.throttle_links_of_third_host();
    world.inject(&partition(&[3], secs(20)));
    assert!(world.time_start(h(3)) <= STARTUP_WAIT_TIMEOUT + secs(1));
    assert!(!world.is_catching_up(h(3)));
    world.wait_until("the member waits", |world| world.is_waiting(h(3))).unwrap();
    assert!(world.key_count(h(3)) < ALL_KEYS);
    world.assert_ready_only_with_all_keys(vec![h(3)], secs(60));
}

#[test]
fn only_the_side_that_was_cut_off_catches_up() {
    let mut world = start_cluster(3, &SimConfig::default());
    world.throttle_links_of_third_host();
    world.inject(&partition(&[3], secs(30)));
    world.run_for(secs(10)).unwrap();
    world.write_missed_keys(h(1));
    world.wait_until("the member warns", |world| world.is_catching_up(h(3))).unwrap();
    while world.is_catching_up(h(3)) {
        assert!(!world.is_waiting(h(3)));
        assert!(!world.is_catching_up(h(1)) && !world.is_catching_up(h(2)));
        world.run_for(Duration::from_millis(100)).unwrap();
    }
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
}

#[test]
fn member_that_started_alone_stays_ready_after_it_was_once_in_sync() {
    let mut world = start_cluster(1, &SimConfig::default());
    world.stop(h(1));
    world.time_start(h(1));
    for host in [h(2), h(3)] {
        world.add_and_start_host(host, &host.to_string(), &[h(1)]);
        world.run_for(secs(10)).unwrap();
        world.inject(&Fault::Throttle { a: h(1), b: host, link: THIN_LINK, duration: secs(600) });
    }
    world.inject(&partition(&[1], secs(30)));
    world.run_for(secs(10)).unwrap();
    world.write_missed_keys(h(2));
    world.wait_until("entries arrive", |world| world.key_count(h(1)) > u64::from(STORED_KEYS)).unwrap();
    world.run_for(secs(1)).unwrap();
    assert!(world.is_catching_up(h(1)) && !world.is_waiting(h(1)));
}

#[test]
fn member_that_was_paused_warns_until_it_is_current() {
    let mut world = start_cluster(3, &SimConfig::default());
    world.throttle_links_of_third_host();
    world.inject(&Fault::Pause { host: h(3), duration: secs(40) });
    world.run_for(secs(15)).unwrap();
    world.write_missed_keys(h(1));
    world.wait_until("the member warns", |world| world.is_catching_up(h(3))).unwrap();
    assert!(!world.is_waiting(h(3)) && world.key_count(h(3)) < ALL_KEYS);
    world.wait_until("the member is current", |world| !world.is_catching_up(h(3))).unwrap();
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
}

#[test]
fn cluster_that_restarts_as_a_whole_becomes_ready_with_all_data() {
    for member_count in [2, 3, 5, 8] {
        let mut world = start_cluster(member_count, &SimConfig::default());
        let hosts: Vec<HostId> = (1..=member_count).map(h).collect();
        for host in &hosts[1..] {
            world.stop(*host);
        }
        world.write_missed_keys(h(1));
        world.stop(h(1));
        hosts.iter().for_each(|host| world.start(*host));
        world.assert_ready_only_with_all_keys(hosts, secs(5));
    }
}

#[test]
fn only_the_stale_member_waits_for_a_slow_repair_after_a_restart_of_all() {
    for head_start in [secs(0), secs(5)] {
        let mut world = cluster_with_stopped_member(&SimConfig::default());
        world.write_keys(h(1), 1_000..2_000);
        world.throttle_links_of_third_host();
        world.stop(h(1));
        world.stop(h(2));
        world.start(h(3));
        world.run_for(head_start).unwrap();
        world.start(h(1));
        world.start(h(2));
        world.run_for(secs(25)).unwrap();
        assert_eq!([1, 2, 3].map(|host| world.is_waiting(h(host))), [false, false, true], "{head_start:?}");
    }
}

/// With some of these delays, one current member becomes ready while the other is comparing roots with it.
#[test]
fn member_verifies_a_peer_again_that_becomes_current_during_their_session() {
    for delay_ms in (0..600).step_by(20) {
        let mut world = cluster_with_stopped_member(&SimConfig::default());
        world.throttle_links_of_third_host();
        let link = ThrottledLink { bytes_per_second: 1_000_000, ..THIN_LINK };
        world.inject(&Fault::Throttle { a: h(1), b: h(2), link, duration: secs(600) });
        world.stop(h(1));
        world.stop(h(2));
        world.start(h(3));
        world.start(h(1));
        world.run_for(Duration::from_millis(delay_ms)).unwrap();
        world.start(h(2));
        world.run_for(secs(8)).unwrap();
        assert_eq!([1, 2, 3].map(|host| world.is_waiting(h(host))), [false, false, true], "{delay_ms}");
    }
}

#[test]
fn members_that_return_together_wait_for_one_that_stayed_up() {
    let mut world = start_cluster(7, &SimConfig::default());
    let returning: Vec<HostId> = (2..=7).map(h).collect();
    returning.iter().for_each(|host| world.stop(*host));
    world.write_missed_keys(h(1));
    for host in &returning {
        world.inject(&Fault::Throttle { a: h(1), b: *host, link: THIN_LINK, duration: secs(600) });
        world.start(*host);
    }
    world.assert_ready_only_with_all_keys(returning, secs(300));
}

#[test]
fn member_keeps_waiting_for_a_download_after_it_has_met_a_stale_peer() {
    let mut world = start_cluster(5, &SimConfig::default());
    world.stop(h(3));
    world.inject(&partition(&[1], secs(20)));
    world.write_missed_keys(h(1));
    for peer in [2, 4, 5].map(h) {
        world.inject(&Fault::PartitionPair { a: h(1), b: peer, duration: secs(600) });
    }
    world.run_for(secs(20)).unwrap();
    for peer in [2, 4, 5].map(h) {
        world.inject(&Fault::PartitionPair { a: h(3), b: peer, duration: secs(20) });
    }
    let link = ThrottledLink { bytes_per_second: 16_000, ..THIN_LINK };
    world.inject(&Fault::Throttle { a: h(1), b: h(3), link, duration: secs(600) });
    world.start(h(3));
    world.assert_ready_only_with_all_keys(vec![h(3)], secs(300));
}

#[test]
fn member_with_one_thin_link_is_ready_once_another_peer_has_supplied_it() {
    let mut world = cluster_with_stopped_member(&SimConfig::default());
    world.overwrite_with_large_values(h(1));
    world.inject(&Fault::Throttle { a: h(1), b: h(3), link: THIN_LINK, duration: secs(600) });
    world.inject(&Fault::PartitionPair { a: h(2), b: h(3), duration: secs(5) });
    assert!(world.time_start(h(3)) < secs(30));
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
}

#[test]
fn member_that_sends_many_hints_waits_for_the_few_writes_that_it_lacks() {
    let mut world = start_cluster(2, &SimConfig::default());
    world.stop(h(2));
    world.run_for(secs(1)).unwrap();
    for key_number in 0..1_500 {
        world.put(h(1), &key(1_000 + key_number), vec![7; 3_000].into(), None);
    }
    world.stop(h(1));
    world.time_start(h(2));
    world.write_keys(h(2), STORED_KEYS..STORED_KEYS + 10);
    let link = ThrottledLink { bytes_per_second: 125_000, ..THIN_LINK };
    world.inject(&Fault::Throttle { a: h(1), b: h(2), link, duration: secs(600) });
    world.time_start(h(1));
    assert_eq!(world.key_count(h(1)), u64::from(STORED_KEYS) + 1_500 + 10);
}

#[test]
fn member_waits_for_a_connection_to_peers_whose_heartbeats_arrive() {
    let mut world = cluster_with_stopped_member(&SimConfig::default());
    // The first attempts to connect are lost, and the next begin only after their timeout.
    world.inject(&partition(&[3], Duration::from_millis(100)));
    assert!(world.time_start(h(3)) > STARTUP_WAIT_TIMEOUT);
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
}

#[test]
fn only_the_stale_members_wait_after_a_staggered_restart() {
    let mut world = start_cluster(5, &SimConfig::default());
    let (complete, stale) = ([1, 2, 3].map(h), [4, 5].map(h));
    stale.iter().for_each(|host| world.stop(*host));
    world.write_missed_keys(h(1));
    complete.iter().for_each(|host| world.stop(*host));
    for host in stale {
        for peer in complete {
            world.inject(&Fault::Throttle { a: peer, b: host, link: THIN_LINK, duration: secs(600) });
        }
        world.start(host);
    }
    world.run_for(secs(10)).unwrap();
    assert!(!stale.iter().any(|host| world.is_waiting(*host)));
    complete.iter().for_each(|host| world.start(*host));
    world.run_for(secs(8)).unwrap();
    assert_eq!([1, 2, 3, 4, 5].map(|host| world.is_waiting(h(host))), [false, false, false, true, true]);
    world.assert_ready_only_with_all_keys(stale.into(), secs(120));
}

#[test]
fn member_pulls_from_a_majority_although_its_pulls_compete() {
    let mut world = start_cluster(5, &SimConfig::default());
    world.inject(&partition(&[5], secs(30)));
    for key_number in 1_000..2_000 {
        world.put(h(5), &key(key_number), vec![7; 20_000].into(), None);
    }
    world.write_missed_keys(h(1));
    world.stop(h(5));
    world.run_for(secs(30)).unwrap();
    for peer in [1, 2, 3, 4].map(h) {
        world.inject(&Fault::Throttle { a: peer, b: h(5), link: THIN_LINK, duration: secs(600) });
    }
    assert!(world.time_start(h(5)) < secs(120));
    assert_eq!(world.key_count(h(5)), ALL_KEYS + 1_000);
}

/// With 3 stored keys, the upload is a bulk transfer.
#[test]
fn member_gets_what_it_lacks_without_waiting_for_its_upload() {
    for stored_keys in [3, STORED_KEYS] {
        let mut world = World::new(&SimConfig::default());
        world.start_cluster(3).unwrap();
        world.write_keys(h(1), 0..stored_keys);
        world.stop(h(1));
        world.stop(h(2));
        world.run_for(secs(1)).unwrap();
        for key_number in 1_000..1_400 {
            world.put(h(3), &key(key_number), vec![7; 20_000].into(), None);
        }
        world.run_for(secs(1)).unwrap();
        world.stop(h(3));
        world.start(h(1));
        world.time_start(h(2));
        world.delete(h(1), &key(0), None);
        world.run_for(secs(10)).unwrap();
        world.throttle_links_of_third_host();
        assert!(world.time_start(h(3)) < secs(20), "{stored_keys}");
        assert_eq!(world.read_all_siblings(h(3), 0).unwrap().0, 0, "{stored_keys}");
        assert!(world.key_count(h(1)) < 200, "{stored_keys}: the upload was too fast for this test");
        let has_all_keys = |world: &World| world.key_count(h(1)) == world.key_count(h(3));
        assert!(world.run_until(secs(600), has_all_keys).unwrap(), "{stored_keys}");
    }
}

#[test]
fn members_keep_waiting_while_their_source_restarts() {
    let mut world = start_cluster(3, &SimConfig::default());
    let stale = [2, 3].map(h);
    stale.iter().for_each(|host| world.stop(*host));
    world.write_missed_keys(h(1));
    for host in stale {
        world.inject(&Fault::Throttle { a: h(1), b: host, link: THIN_LINK, duration: secs(600) });
        world.start(host);
    }
    world.run_for(secs(12)).unwrap();
    world.stop(h(1));
    world.run_for(secs(10)).unwrap();
    assert!(stale.iter().all(|host| world.is_waiting(*host)));
    world.start(h(1));
    world.assert_ready_only_with_all_keys(stale.into(), secs(120));
}

#[test]
fn member_catches_up_when_its_broken_links_heal() {
    let mut world = start_cluster(3, &SimConfig::default());
    // Heartbeats still pass, so no member is declared down.
    for peer in [h(1), h(2)] {
        for (from, to) in [(peer, h(3)), (h(3), peer)] {
            world.inject(&Fault::BreakOneWay {
                from,
                to,
                kind: OneWayBreak::Connections,
                duration: secs(60),
            });
        }
    }
    world.write_keys(h(3), 0..1);
    world.run_for(secs(20)).unwrap();
    world.write_missed_keys(h(1));
    world.throttle_links_of_third_host();
    let is_cut_off = |world: &World| {
        world
            .status(h(3))
            .members
            .iter()
            .all(|member| member.id == world.status(h(3)).node || member.link_broken_since.is_some())
    };
    assert!(is_cut_off(&world));
    assert!(world.run_until(secs(120), |world| !is_cut_off(world)).unwrap());
    assert!(world.is_catching_up(h(3)));
    assert!(world.run_until(secs(300), |world| !world.is_catching_up(h(3))).unwrap());
    assert_eq!(world.key_count(h(3)), ALL_KEYS);
}

#[test]
fn one_of_two_members_catches_up_if_a_third_has_joined_in_its_absence() {
    let mut world = start_cluster(2, &SimConfig::default());
    world.add_and_start_host(h(3), "n3", &[h(1)]);
    world.inject(&partition(&[2], secs(60)));
    world.wait_until_serving(&[h(3)]).unwrap();
    world.write_missed_keys(h(1));
    assert_eq!(world.status(h(2)).members.len(), 2);
    for peer in [h(1), h(3)] {
        world.inject(&Fault::Throttle { a: peer, b: h(2), link: THIN_LINK, duration: secs(600) });
    }
    assert!(world.run_until(secs(120), |world| world.status(h(2)).members.len() == 3).unwrap());
    assert!(world.is_catching_up(h(2)));
    assert!(world.run_until(secs(300), |world| !world.is_catching_up(h(2))).unwrap());
    assert_eq!(world.key_count(h(2)), ALL_KEYS);
}

#[test]
fn backup_of_a_sole_member_catches_up_once_it_learns_of_the_others() {
    let mut world = start_cluster(1, &SimConfig::default());
    world.inject(&Fault::BackUp { host: h(1) });
    for number in [2, 3] {
        world.add_and_start_host(h(number), &format!("n{number}"), &[h(1)]);
    }
    world.wait_until_serving(&[h(2), h(3)]).unwrap();
    world.inject(&Fault::Restore { host: h(1), downtime: secs(15) });
    world.write_missed_keys(h(2));
    assert!(world.run_until(secs(10), |world| world.accepts_writes(h(1))).unwrap());
    assert!(world.run_until(secs(120), |world| world.status(h(1)).members.len() == 3).unwrap());
    assert!(world.is_catching_up(h(1)));
}
