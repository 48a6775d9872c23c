//! Measures a large fleet of followers below five members. All nodes run the production state machines and
//! stores.
//!
//! A run has four phases:
//!
//! 1. All followers start at once with empty disks.
//! 2. A tenth of them go offline, others keep stopping and returning, and a key is written every second.
//! 3. A member loses power, and then the relay with the most followers below it. Each time, a key is written at
//!    the same moment.
//! 4. The roster is measured: all followers return and are idle, a member waits for them, and then one in a hundred loses
//!    power, with a top relay among them.
//!
//! The *central broadcaster* is a model: one member that has a connection to every online follower, and sends
//! each write through the same network. Its only limit is its uplink.

mod roster;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;

pub use self::roster::RosterReport;
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::fleet::{Chunking, FleetConfig, FollowerFault, FollowerId, FollowerSettings, LinkConfig, Node};
use crate::host::HostId;
use crate::world::{SimConfig, SimEvent, World};

/// The largest fleet that can be measured.
pub const FOLLOWERS_MAX: u32 = 50_000;
/// The number of members.
pub const MEMBERS: u16 = 5;
/// The number of children that a member or a relay accepts.
pub const SLOTS: usize = 16;
/// One of this many followers is a relay.
pub const FOLLOWERS_PER_RELAY: u32 = 10;
/// The network between all machines of the fleet.
pub const LINKS: LinkConfig = LinkConfig {
    round_trip_min: Duration::from_millis(10),
    round_trip_max: Duration::from_millis(150),
    loss_permille: 10,
    bytes_per_second: 12_500_000,
    chunking: Chunking::Whole,
};
/// The number of keys that exist before the followers start.
pub const INITIAL_KEYS: u16 = 50;
/// The time that a follower needs to store an entry. It makes a small data set behave like a large one.
pub const STORAGE_TIME_PER_ENTRY: Duration = Duration::from_millis(20);
/// The time that a follower needs to store the initial keys. An initial sync also takes a few round trips.
pub const INITIAL_SYNC: Duration = STORAGE_TIME_PER_ENTRY.saturating_mul(INITIAL_KEYS as u32);
/// The number of measured writes.
pub const WRITES: u16 = 20;
/// The size of the value of a measured write.
pub const VALUE_BYTES: usize = 1_024;
/// The mean time for which a follower runs before it stops. It is then offline for a ninth of this time.
pub const MEAN_UPTIME: Duration = Duration::from_secs(1_800);

const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The time that the tree gets to heal between two measurements.
const SETTLING_TIME: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The experiment fails if a follower has not received a write after this long.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The distribution of the time from a client's write to its storage at a follower, over all writes and all
/// followers that were online.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latencies {
    /// The median.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The 99.9th percentile.
    pub p999: Duration,
    /// The maximum.
    pub max: Duration,
}

impl Latencies {
    fn of(mut samples: Vec<Duration>) -> Self {
        samples.sort_unstable();
        let at = |permille: usize| {
            samples
                .get((samples.len() * permille).div_ceil(1_000).saturating_sub(1))
                .copied()
                .unwrap_or_default()
        };
        Self { p50: at(500), p99: at(990), p999: at(999), max: at(1_000) }
    }
}

/// The measurements of one fleet.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FleetReport {
    /// The size of the fleet.
    pub followers: u32,
    /// The time from the common start until the last follower serves reads.
    pub fill_time: Duration,
    /// The number of followers that were online during all measured writes.
    pub online: usize,
    /// The greatest number of hops between a member and a follower.
    pub depth_max: u8,
    /// The latencies of the measured writes.
    pub latencies: Latencies,
    /// The mean number of entries that an online follower received, per write.
    pub copies_received: f64,
    /// The number of entries that the busiest node sent, per write. It includes the entries for followers that
    /// return and catch up.
    pub busiest_node_copies: f64,
    /// The latencies with a central broadcaster, which sends one copy to each online follower.
    pub broadcaster_latencies: Latencies,
    /// The time until all online followers have a write that was made as a member lost power.
    pub member_failure_recovery: Duration,
    /// The same for the relay with the most followers below it.
    pub relay_failure_recovery: Duration,
    /// The measurements of the roster.
    pub roster: RosterReport,
}

/// Measures a fleet. `progress` receives the share of the run that is complete.
///
/// # Errors
/// Returns a violation if a member fails a check, or if a follower does not receive all data.
pub fn measure(followers: u32, seed: u64, progress: &mut dyn FnMut(f64)) -> Result<FleetReport, Violation> {
    let fleet = FleetConfig {
        member_slots: SLOTS,
        links: LINKS,
        storage_time_per_entry: STORAGE_TIME_PER_ENTRY,
        skips_step_checks: true,
        ..FleetConfig::default()
    };
    let mut world = World::new(&SimConfig { seed, fleet, ..SimConfig::default() });
    world.disable_trace_hash();
    let rng = world.rng_source.derive("fleet experiment", [0, 0]);
    let mut experiment = Experiment { world, rng, written_at: Vec::new() };
    let mut report =
        FleetReport { followers, fill_time: experiment.fill(followers)?, ..FleetReport::default() };
    progress(0.2);
    experiment.measure_writes(&mut report)?;
    progress(0.4);
    report.member_failure_recovery = experiment.measure_member_failure()?;
    progress(0.5);
    report.relay_failure_recovery = experiment.measure_relay_failure()?;
    experiment.run_until("all online followers equal the members", |world| {
        world.fleet.followers.keys().all(|id| world.follower(*id).is_none() || world.equals_members(*id))
    })?;
    report.roster = experiment.measure_roster()?;
    Ok(report)
}

struct Experiment {
    world: World,
    rng: StdRng,
    /// The time at which each tracked key was written.
    written_at: Vec<Duration>,
}

impl Experiment {
    fn failure(&self, reason: String) -> Violation {
        Violation { check: "experiment", reason, at: self.world.now, step: self.world.stats.steps }
    }

    fn run_until(&mut self, description: &str, condition: impl Fn(&World) -> bool) -> Result<(), Violation> {
        let deadline = self.world.now + TIMEOUT;
        while !condition(&self.world) {
            if self.world.now >= deadline {
                return Err(self.failure(format!("timed out waiting until {description}")));
            }
            self.world.run_for(POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn put(&mut self, host: HostId, key_number: u16, value: Bytes) -> Result<(), Violation> {
        match self.world.put(host, &key(key_number), value, None) {
            OpResult::Written(_) => Ok(()),
            other => Err(self.failure(format!("a write at {host} failed: {other}"))),
        }
    }

    /// Writes a new key, and records its arrival at each follower.
    fn put_tracked(&mut self, host: HostId) -> Result<(), Violation> {
        let key_number = INITIAL_KEYS + self.written_at.len() as u16;
        self.written_at.push(self.world.now);
        self.world.fleet.tracked_keys.push(key(key_number));
        self.put(host, key_number, vec![b'0'; VALUE_BYTES].into())
    }

    /// Waits until the followers that have been running since `since` have all tracked writes from that time
    /// on, and returns the latencies.
    fn await_tracked_writes(&mut self, since: Duration) -> Result<Vec<Duration>, Violation> {
        let written_at = self.written_at.clone();
        let latencies = |world: &World| -> Option<Vec<Duration>> {
            let processes = world.fleet.followers.values().filter_map(|host| host.process.as_ref());
            let writes = || written_at.iter().enumerate().filter(|(_, at)| **at >= since);
            processes
                .filter(|process| process.started_at <= since)
                .flat_map(|process| writes().map(|(index, at)| Some((*process.arrivals.get(index)?)? - *at)))
                .collect()
        };
        self.run_until("all online followers have the writes", |world| latencies(world).is_some())?;
        Ok(latencies(&self.world).unwrap_or_default())
    }

    /// Starts the members and then all followers, and returns the time until the followers are filled.
    fn fill(&mut self, followers: u32) -> Result<Duration, Violation> {
        self.world.add_preformed_cluster(MEMBERS).map_err(|error| self.failure(error.to_string()))?;
        self.world.run_for(Duration::from_secs(8))?;
        (0..INITIAL_KEYS).try_for_each(|key_number| self.put(HostId(1), key_number, "initial".into()))?;
        self.world.run_for(Duration::from_secs(2))?;
        let started_at = self.world.now;
        let seeds: Vec<Node> = (1..=MEMBERS).map(|number| Node::Member(HostId(number))).collect();
        for id in (1..=followers).map(FollowerId) {
            let is_relay = id.0 % FOLLOWERS_PER_RELAY == 1;
            let leaf = FollowerSettings::leaf(seeds.clone());
            let slots = if is_relay { SLOTS } else { 0 };
            self.world.add_follower(id, FollowerSettings { slots, may_relay: is_relay, ..leaf });
            self.world.start_follower(id);
        }
        let last_filled_at = |world: &World| {
            let mut hosts = world.fleet.followers.values();
            hosts.try_fold(started_at, |last, host| Some(last.max(host.process.as_ref()?.filled_at?)))
        };
        self.run_until("all followers are filled", |world| last_filled_at(world).is_some())?;
        Ok(last_filled_at(&self.world).unwrap_or(started_at) - started_at)
    }

    /// Takes a tenth of the followers offline, and schedules the stops and returns of the next `duration`. Half
    /// of all stops are silent.
    fn schedule_churn(&mut self, duration: Duration) {
        let (start, rng) = (self.world.now, &mut self.rng);
        let exponential = |mean: Duration, rng: &mut StdRng| mean.mul_f64(-(1.0 - rng.random::<f64>()).ln());
        for follower in self.world.fleet.followers.keys().copied() {
            let stop_after =
                if rng.random_ratio(1, 10) { Duration::ZERO } else { exponential(MEAN_UPTIME, rng) };
            if stop_after >= duration {
                continue;
            }
            let downtime = exponential(MEAN_UPTIME / 9, rng);
            let fault = match rng.random() {
                true => FollowerFault::PowerLoss(SurvivingWrites::Prefix(1_000), downtime),
                false => FollowerFault::Restart(downtime),
            };
            self.world
                .event_queue
                .push(start + stop_after, SimEvent::Fault(Fault::Follower { follower, fault }));
        }
    }

    /// Returns the entries that each node has received and sent, for the nodes that have run since `since`.
    fn entry_counts(&self, since: Duration) -> BTreeMap<Node, (u64, u64)> {
        let fleet = &self.world.fleet;
        let members = fleet
            .upstreams
            .iter()
            .map(|(id, state)| (Node::Member(*id), (0, state.upstream.status().entries_sent)));
        let followers = fleet.followers.iter().filter_map(|(id, host)| {
            let status =
                host.process.as_ref().filter(|process| process.started_at <= since)?.follower.status();
            let sent = status.relay.map_or(0, |relay| relay.entries_sent);
            Some((Node::Follower(*id), (status.traffic.entries_received, sent)))
        });
        members.chain(followers).collect()
    }

    fn measure_writes(&mut self, report: &mut FleetReport) -> Result<(), Violation> {
        self.schedule_churn(SETTLING_TIME + WRITE_INTERVAL * u32::from(WRITES));
        self.world.run_for(SETTLING_TIME)?;
        let since = self.world.now;
        let counts_before = self.entry_counts(since);
        for _ in 0..WRITES {
            let host = HostId(self.rng.random_range(1..=MEMBERS));
            self.put_tracked(host)?;
            self.world.run_for(WRITE_INTERVAL)?;
        }
        report.latencies = Latencies::of(self.await_tracked_writes(since)?);
        let (mut online, mut received_sum, mut sent_max) = (Vec::new(), 0, 0);
        for (node, (received, sent)) in self.entry_counts(since) {
            let (received_before, sent_before) = counts_before.get(&node).copied().unwrap_or_default();
            received_sum += received - received_before;
            sent_max = sent_max.max(sent - sent_before);
            online.extend(matches!(node, Node::Follower(_)).then_some(node));
        }
        report.online = online.len();
        report.copies_received = received_sum as f64 / online.len().max(1) as f64 / f64::from(WRITES);
        report.busiest_node_copies = sent_max as f64 / f64::from(WRITES);
        let upstreams = self.world.fleet.upstreams.values();
        report.depth_max =
            upstreams.map(|state| state.upstream.status().subtree.depth_max).max().unwrap_or(0);
        report.broadcaster_latencies = self.model_broadcaster(&online);
        Ok(())
    }

    /// Sends each write from one additional machine to all `followers`. A write starts when the previous one has
    /// been delivered, so the broadcaster never builds up a backlog.
    fn model_broadcaster(&mut self, followers: &[Node]) -> Latencies {
        let broadcaster = Node::Member(HostId(MEMBERS + 1));
        let (mut written_at, mut samples) = (self.world.now, Vec::new());
        for _ in 0..WRITES {
            let net = &mut self.world.fleet.net;
            let arrivals: Vec<Duration> =
                followers.iter().map(|to| net.transmit(broadcaster, *to, VALUE_BYTES, written_at)).collect();
            samples.extend(arrivals.iter().map(|at| *at - written_at + STORAGE_TIME_PER_ENTRY));
            written_at = arrivals.into_iter().max().unwrap_or(written_at);
        }
        Latencies::of(samples)
    }

    /// Injects a fault and writes a key. Returns the time until all online followers have it.
    fn measure_recovery(&mut self, fault: &Fault, coordinator: HostId) -> Result<Duration, Violation> {
        let since = self.world.now;
        self.world.inject(fault);
        self.put_tracked(coordinator)?;
        Ok(self.await_tracked_writes(since)?.into_iter().max().unwrap_or_default())
    }

    /// Cuts the power of the member with the most followers below it.
    fn measure_member_failure(&mut self) -> Result<Duration, Violation> {
        let upstreams = self.world.fleet.upstreams.iter();
        let busiest = upstreams.max_by_key(|(_, state)| state.upstream.status().subtree.follower_count());
        let host = busiest.map_or(HostId(1), |(id, _)| *id);
        let (surviving, downtime) = (SurvivingWrites::Nothing, SETTLING_TIME);
        let fault = Fault::Crash { host, surviving, power_loss: true, downtime, new_address: false };
        let started_at = self.world.now;
        let recovery = self.measure_recovery(&fault, HostId(host.0 % MEMBERS + 1))?;
        self.run_until("the member is back", |world| {
            world.now > started_at + downtime && world.accepts_writes(host)
        })?;
        Ok(recovery)
    }

    /// Returns the relay with the most followers below it.
    fn top_relay(&self) -> FollowerId {
        let subtree_size =
            |id: &FollowerId| Some(self.world.follower(*id)?.status().relay?.subtree.follower_count());
        self.world.fleet.followers.keys().copied().max_by_key(subtree_size).unwrap_or(FollowerId(1))
    }

    fn measure_relay_failure(&mut self) -> Result<Duration, Violation> {
        let follower = self.top_relay();
        let fault = FollowerFault::PowerLoss(SurvivingWrites::Nothing, 2 * TIMEOUT);
        self.measure_recovery(&Fault::Follower { follower, fault }, HostId(1))
    }
}
