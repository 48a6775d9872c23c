//! Tests how gossip goes around broken links, and how a large cluster keeps to its neighbours. All settings are the defaults.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::core::Status;
use gossip::liveness::LivenessState;
use gossip::neighbours::NEIGHBOURS_MAX;
use model::HowMany;

use super::{h, partition, secs};
use crate::client::{Op, OpKind, RequestOptions, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::HostId;
use crate::links::OneWayBreak;
use crate::network::NetworkConfig;
use crate::world::{SimConfig, SimEvent, World};
use crate::zones::ZoneLayout;

const LARGE_CLUSTER: u16 = 60;

fn small_cluster(member_count: u16, seed: u64) -> World {
    let mut world = World::new(&SimConfig { seed, ..SimConfig::default() });
    world.start_cluster(member_count).unwrap();
    world
}

fn settled_large_cluster(zones: Option<ZoneLayout>) -> World {
    let network = NetworkConfig { zones, ..NetworkConfig::default() };
    let mut world = World::new(&SimConfig { seed: 2, network, ..SimConfig::default() });
    world.add_preformed_cluster(LARGE_CLUSTER).unwrap();
    world.run_for(secs(150)).unwrap();
    world
}

impl World {
    fn status_of(&self, host: HostId) -> &Status {
        self.hosts[&host].member().unwrap().status.as_ref().unwrap()
    }

    fn broken_links(&self, host: HostId) -> Vec<&str> {
        let members = self.status_of(host).members.iter();
        members
            .filter(|member| member.link_broken_since.is_some())
            .map(|member| member.name.as_str())
            .collect()
    }

    fn connection_count_max(&self) -> usize {
        self.hosts.values().filter_map(|host| host.member()).map(|member| member.inbound.len()).max().unwrap()
    }

    /// Writes a key, and returns whether all running hosts have it after `delay`.
    fn spreads_within(&mut self, writer: HostId, key_number: u16, delay: Duration) -> bool {
        self.put(writer, &key(key_number), "value".into(), None);
        self.run_for(delay).unwrap();
        let mut members = self.hosts.values().filter_map(|host| host.member());
        members.all(|member| member.store.get(&key(key_number)).unwrap().is_some())
    }
}

#[test]
fn third_member_passes_writes_on_and_the_broken_link_is_reported_until_it_heals() {
    let duration = secs(60);
    for fault in [
        Fault::PartitionPair { a: h(1), b: h(3), duration },
        Fault::BreakOneWay { from: h(1), to: h(3), kind: OneWayBreak::Packets, duration },
        Fault::BreakOneWay { from: h(1), to: h(3), kind: OneWayBreak::Connections, duration },
    ] {
        let mut world = small_cluster(3, 1);
        world.inject(&fault);
        let is_on_time: Vec<bool> = (0..400)
            .map(|key_number| world.spreads_within(h(1), key_number, Duration::from_millis(100)))
            .collect();
        assert!(is_on_time[35..].iter().all(|is_on_time| *is_on_time), "{fault}");
        assert_eq!((world.broken_links(h(1)), world.broken_links(h(2))), (vec!["n3"], vec![]), "{fault}");
        world.run_for(secs(35)).unwrap();
        assert!((1..=3).all(|id| world.broken_links(h(id)).is_empty()), "{fault}");
        world.run_until_quiescent().unwrap();
    }
}

#[test]
fn idle_members_report_a_broken_link_and_still_verify_each_other() {
    let mut world = small_cluster(3, 1);
    world.inject(&Fault::PartitionPair { a: h(1), b: h(3), duration: secs(600) });
    assert!(world.spreads_within(h(2), 0, secs(200)));
    assert_eq!((world.broken_links(h(1)), world.broken_links(h(3))), (vec!["n3"], vec!["n1"]));
    let [_, n2, n3] = &world.status_of(h(1)).members[..] else { panic!("there are three members") };
    assert_eq!(n3.root, n2.root);
    assert!(n2.last_identical_ms.unwrap() < n3.last_identical_ms.unwrap() + 40_000, "{n2:?}, {n3:?}");
}

#[test]
fn healthy_members_keep_their_connections_when_another_returns() {
    for seed in 0..6 {
        let mut world = small_cluster(5, seed);
        let connections = |world: &World| {
            let healthy =
                world.connections.iter().filter(|(_, conn)| conn.dialer != h(5) && conn.acceptor != h(5));
            healthy.map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let before = connections(&world);
        world.inject(&partition(&[5], secs(6)));
        world.run_for(secs(15)).unwrap();
        assert_eq!(connections(&world), before, "seed {seed}");
    }
}

#[test]
fn no_suspicion_outlasts_a_short_partition() {
    for seed in 0..10 {
        let mut world = small_cluster(5, seed);
        world.inject(&partition(&[5], Duration::from_millis(2_000 + 100 * seed)));
        world.run_for(secs(10)).unwrap();
        let mut members = (1..=5).flat_map(|id| &world.status_of(h(id)).members);
        assert!(members.all(|member| member.state == LivenessState::Alive), "seed {seed}");
    }
}

#[test]
fn member_that_loses_its_datagrams_stays_alive_on_its_connections() {
    let mut world = small_cluster(3, 1);
    let last_connection_id = world.last_connection_id;
    world.inject(&Fault::DropDatagrams {
        hosts: vec![h(3)],
        outgoing: true,
        incoming: true,
        duration: secs(60),
    });
    for _ in 0..1_000 {
        world.run_for(Duration::from_millis(10)).unwrap();
        let mut members = (1..=3).flat_map(|id| &world.status_of(h(id)).members);
        assert!(members.all(|member| member.state != LivenessState::Down));
    }
    assert!(world.status_of(h(1)).members[2].connection_only_since.is_some());
    assert_eq!(world.last_connection_id, last_connection_id);
}

#[test]
fn large_cluster_closes_unused_connections_and_knows_that_it_is_in_sync() {
    let mut world = settled_large_cluster(None);
    let options = Some(RequestOptions::new(HowMany::All));
    let op = Op { host: h(1), key_number: 0, kind: OpKind::Put(1), context_token_index: None, options };
    world.event_queue.push(world.now(), SimEvent::Op(op));
    world.run_for(secs(2)).unwrap();
    let written_ms = world.hosts[&h(1)].wall_clock.unix_ms(world.now());
    assert_eq!(world.connection_count_max(), usize::from(LARGE_CLUSTER) - 1);

    world.run_for(secs(60)).unwrap();
    assert!(world.connection_count_max() <= NEIGHBOURS_MAX);
    world.run_for(secs(120)).unwrap();
    let last_connection_id = world.last_connection_id;
    world.run_for(secs(60)).unwrap();
    assert_eq!(world.last_connection_id, last_connection_id);
    for host in (1..=LARGE_CLUSTER).map(h) {
        let status = world.status_of(host);
        let peers = status.members.iter().filter(|member| member.id != status.node);
        assert!(peers.clone().all(|peer| peer.last_identical_ms > Some(written_ms)), "{host}");
        assert_eq!(peers.map(|peer| peer.root).collect::<BTreeSet<_>>().len(), 1);
        assert!(
            status.converged_ms > Some(written_ms) && status.gc.watermark.millis() > written_ms,
            "{host}"
        );
        assert!(
            status.majority_repair.has_majority_data_as_of.unwrap().wall_ms > written_ms + 120_000,
            "{host}"
        );
    }
}

#[test]
fn rumors_reach_every_member_of_a_large_cluster_after_half_of_it_has_failed() {
    for zones in
        [None, Some(ZoneLayout { round_trip: Duration::from_millis(2), ..ZoneLayout::THREE_REGIONS })]
    {
        let mut world = settled_large_cluster(zones);
        for id in (2..=LARGE_CLUSTER).step_by(2) {
            world.crash(h(id), SurvivingWrites::Nothing, /* power_loss */ true);
        }
        world.run_for(secs(30)).unwrap();
        let late = (0..30)
            .filter(|number| !world.spreads_within(h(1 + 2 * number), *number, Duration::from_millis(300)));
        assert_eq!(late.count(), 0, "{zones:?}");
        let zone_count = world.status_of(h(1)).members.iter().filter(|member| member.zone.is_some()).count();
        assert_eq!(zone_count, if zones.is_some() { LARGE_CLUSTER.into() } else { 0 });
    }
}

#[test]
fn member_without_datagrams_stays_alive_for_all_of_a_large_cluster() {
    let mut world = World::new(&SimConfig::default());
    world.add_preformed_cluster(70).unwrap();
    world.run_for(secs(30)).unwrap();
    let duration = secs(600);
    world.inject(&Fault::DropDatagrams { hosts: vec![h(3)], outgoing: true, incoming: true, duration });
    world.run_for(secs(90)).unwrap();
    for host in (1..=70).map(h) {
        let members = &world.status_of(host).members;
        assert!(members.iter().all(|member| member.state != LivenessState::Down), "{host}");
    }
}

/// The watermark stands still, and the roots differ all the time.
#[test]
fn live_members_count_as_in_sync_during_writes_while_one_is_down() {
    let mut world = settled_large_cluster(None);
    world.crash(h(LARGE_CLUSTER), SurvivingWrites::Nothing, /* power_loss */ true);
    let crashed_ms = world.hosts[&h(1)].wall_clock.unix_ms(world.now());
    for key_number in 0..60 {
        world.spreads_within(h(1), key_number, secs(1));
    }
    let status = world.status_of(h(1));
    let mut peers = status
        .members
        .iter()
        .filter(|member| member.id != status.node && member.state == LivenessState::Alive);
    assert!(peers.all(|peer| peer.last_identical_ms > Some(crashed_ms)));
}

#[test]
fn changed_zone_reaches_all_members_of_a_large_cluster() {
    let layout = ZoneLayout { round_trip: Duration::from_millis(2), ..ZoneLayout::THREE_REGIONS };
    let mut world = settled_large_cluster(Some(layout));
    world.crash(h(3), SurvivingWrites::Nothing, /* power_loss */ false);
    world.net.config.zones = Some(ZoneLayout { count: 2, ..layout });
    world.start(h(3));
    world.run_for(secs(90)).unwrap();
    for host in (1..=LARGE_CLUSTER).map(h) {
        let moved = world.status_of(host).members.iter().find(|member| member.name == "n3").unwrap();
        assert_eq!(moved.zone.as_deref(), Some("z1"), "{host}");
    }
}
