//! Tests for which replicas a stream of quorum writes waits.

use std::time::Duration;

use model::HowMany;

use super::{h, secs};
use crate::client::{OpRequest, RequestOptions, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::world::{SimConfig, World};

const STEP: Duration = Duration::from_micros(250);
const WRITES_PER_ROUND: u16 = 4;
const ROUNDS: u16 = 300;

fn start_cluster(member_count: u16) -> World {
    let mut config = SimConfig::default();
    config.network.tail_permille = 0;
    let mut world = World::new(&config);
    world.start_cluster(member_count).unwrap();
    world.run_for(secs(10)).unwrap();
    world
}

impl World {
    /// Writes in rounds at host 1, and returns the duration of each round in ascending order.
    fn time_quorum_writes(&mut self) -> Vec<Duration> {
        let mut durations = Vec::new();
        for round in 0..ROUNDS {
            let started_at = self.now();
            let acknowledged = self.stats.acknowledged_writes + u64::from(WRITES_PER_ROUND);
            for number in 0..WRITES_PER_ROUND {
                let options = Some(RequestOptions::new(HowMany::Quorum));
                // The checks of a key cost more with each of its writes.
                let key = key(round / 10 * WRITES_PER_ROUND + number);
                let request = OpRequest { host: h(1), key: &key, context_token: None, options };
                self.put_with_options(request, round.to_string().into(), None);
            }
            while self.stats.acknowledged_writes < acknowledged || self.has_pending_requests() {
                self.run_for(STEP).unwrap();
            }
            durations.push(self.now() - started_at);
        }
        durations.sort_unstable();
        durations
    }

    /// Returns the number of writes that the host has merged and not synced.
    fn unflushed_count(&self, host: HostId) -> u64 {
        let member = self.hosts[&host].member().unwrap();
        member.store.last_seq().0 - member.flusher.durable_seq.0
    }
}

fn percentile_97(durations: &[Duration]) -> Duration {
    durations[durations.len() * 97 / 100]
}

#[test]
fn spare_replica_has_the_writes_without_syncing_them() {
    let mut world = start_cluster(3);
    world.time_quorum_writes();
    world.run_for(Duration::from_millis(20)).unwrap();
    let mut unflushed = [2, 3].map(|host| world.unflushed_count(h(host)));
    unflushed.sort_unstable();
    assert!(unflushed[0] == 0 && unflushed[1] > 0, "{unflushed:?}");
    let roots = [1, 2, 3].map(|host| world.hosts[&h(host)].member().unwrap().store.root());
    assert_eq!(roots, [roots[0]; 3]);
}

#[test]
fn one_frozen_or_slow_replica_delays_only_the_first_writes() {
    for member_count in [3, 5] {
        for host in (2..=member_count).map(h) {
            let duration = secs(600);
            for fault in [Fault::Pause { host, duration }, Fault::SlowDisk { host, factor: 50, duration }] {
                let mut world = start_cluster(member_count);
                let healthy = percentile_97(&world.time_quorum_writes());
                world.inject(&fault);
                let durations = world.time_quorum_writes();
                assert!(percentile_97(&durations) < healthy * 3 / 2, "{fault:?}: {healthy:?}, {durations:?}");
                assert!(
                    durations[durations.len() - 1] < 5 * healthy,
                    "{fault:?}: {healthy:?}, {durations:?}"
                );
            }
        }
    }
}

#[test]
fn replica_that_was_always_slow_becomes_the_spare() {
    let healthy = percentile_97(&start_cluster(3).time_quorum_writes());
    for host in [h(2), h(3)] {
        let mut world = start_cluster(3);
        world.inject(&Fault::SlowDisk { host, factor: 20, duration: secs(600) });
        let durations = world.time_quorum_writes();
        assert!(percentile_97(&durations) < healthy * 3 / 2, "{host}: {healthy:?}, {durations:?}");
    }
}
