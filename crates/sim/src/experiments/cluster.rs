//! Measures how long writes take to reach every node, and how much traffic they cause. The experiment runs
//! complete nodes, with the same simulated environment and invariant checks as the randomized fault tests.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::core::CoreConfig;
use rand::RngExt;

use super::monitor::{Monitor, TrackedWrite, TrafficCounters};
use super::{Partition, WRITE_INTERVAL};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::network::NetworkConfig;
use crate::world::{RunStats, SimConfig, World};
use crate::zones::ZoneLayout;

/// The parameters of a cluster experiment.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The number of nodes, from 1 to [`super::FULL_NODES_MAX`].
    pub nodes: u16,
    /// The number of writes. Each writes a different key at a random node.
    pub writes: u16,
    /// The packet loss rate, in thousandths. Lost messages are retransmitted only on connections, as in TCP.
    pub loss_permille: u32,
    /// An optional network partition.
    pub partition: Option<Partition>,
    /// The zones of the nodes, if they have any.
    pub zones: Option<ZoneLayout>,
    /// The minimum simulated time, including startup.
    pub min_duration: Duration,
    /// The protocol configuration.
    pub core: CoreConfig,
    /// The seed from which all randomness derives.
    pub seed: u64,
}

/// The results of a cluster experiment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClusterReport {
    /// The mean time from a write until it arrives at another node.
    pub mean_latency: Duration,
    /// The mean time from a write until it has reached every node.
    pub mean_convergence: Duration,
    /// The longest time from a write until it has reached every node. If a partition delayed the write, the
    /// time is measured from the end of the partition.
    pub max_convergence: Duration,
    /// The number of rumors (messages that gossip new writes) and rumor responses that the busiest node sent.
    pub max_rumors_sent: u64,
    /// The number of datagrams (failure detector messages) sent per node per second.
    pub datagram_rate: f64,
    /// The number of frames (messages on connections) sent per node per second.
    pub frame_rate: f64,
    /// The number of bytes in datagrams and frames sent per node per second.
    pub byte_rate: f64,
    /// The total simulated time.
    pub simulated_time: Duration,
    /// The simulator's counters for the run.
    pub stats: RunStats,
}

/// The delay before a lost frame is retransmitted. This is the minimum retransmission timeout of TCP on
/// Linux.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// The time that the nodes get to connect to each other before the first write.
const WARMUP: Duration = Duration::from_secs(5);
/// How long the experiment waits for the cluster to converge before it fails.
const RUN_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Runs the cluster until every node has every write and `min_duration` has passed, and then runs all
/// invariant checks. Calls `progress` periodically with the completed fraction.
///
/// # Errors
/// Returns an error if an invariant check fails or a write does not reach every node.
pub fn run(config: &ClusterConfig, progress: &mut dyn FnMut(f64)) -> Result<ClusterReport, Violation> {
    let mut world = build_world(config, NetworkConfig::default());
    let violation = |world: &World, reason: String| {
        let (at, step) = (world.now, world.stats.steps);
        // "crowd" is this experiment's name in violation reports. It also labels the random stream below.
        Violation { check: "crowd", reason, at, step }
    };
    // The nodes start with a prepared membership on disk, so they do not have to join.
    if let Err(error) = world.add_preformed_cluster(config.nodes) {
        return Err(violation(&world, error.to_string()));
    }
    world.run_for(WARMUP)?;
    world.monitor = Some(Box::default());
    world.stats.bytes_between_zones = 0;
    let started_at = world.now;
    if let Some(partition) = config.partition {
        let group = (1..=config.nodes)
            .take(partition.first_side_size(usize::from(config.nodes)))
            .map(HostId)
            .collect();
        world.inject(&Fault::Partition { group, one_way: false, duration: partition.duration });
    }
    let mut rng = world.rng_source.derive("crowd", [0, 0]);
    for key_number in 0..config.writes {
        let host = HostId(rng.random_range(1..=config.nodes));
        world.put_tracked(host, key_number)?;
        world.run_for(WRITE_INTERVAL)?;
    }
    let earliest_end = config.min_duration.max(world.now);
    while (world.now < earliest_end || !world.all_writes_replicated(config.nodes)) && world.now < RUN_TIMEOUT
    {
        world.run_for(Duration::from_millis(100))?;
        progress(world.now.as_secs_f64() / earliest_end.as_secs_f64().max(0.001));
    }
    if !world.all_writes_replicated(config.nodes) {
        return Err(violation(&world, format!("a write has not reached every node after {RUN_TIMEOUT:?}")));
    }
    world.check_all()?;
    Ok(build_report(config, &world, started_at))
}

/// Creates a world whose network has the experiment's loss rate.
pub(super) fn build_world(config: &ClusterConfig, network: NetworkConfig) -> World {
    let network = NetworkConfig {
        loss_permille: config.loss_permille,
        retransmit_timeout: RETRANSMIT_TIMEOUT,
        zones: config.zones,
        ..network
    };
    World::new(&SimConfig { seed: config.seed, network, core: config.core.clone(), ..SimConfig::default() })
}

impl World {
    /// Writes a key and records when it arrives at each node.
    pub(super) fn put_tracked(&mut self, host: HostId, key_number: u16) -> Result<(), Violation> {
        let (key, started_at) = (key(key_number), self.now);
        if let Some(monitor) = &mut self.monitor {
            monitor.writes.insert(key.clone(), TrackedWrite { started_at, arrivals: Vec::new() });
        }
        match self.put(host, &key, format!("value {key_number}").into(), None) {
            OpResult::Refused(reason) => {
                let (at, step) = (self.now, self.stats.steps);
                Err(Violation {
                    check: "crowd",
                    reason: format!("{host} refused a write: {reason}"),
                    at,
                    step,
                })
            }
            _ => Ok(()),
        }
    }

    fn all_writes_replicated(&self, nodes: u16) -> bool {
        let Some(monitor) = &self.monitor else { return true };
        monitor.writes.values().all(|tracked| tracked.replica_count() == usize::from(nodes))
    }
}

impl TrackedWrite {
    fn replica_count(&self) -> usize {
        self.arrivals.iter().map(|(_, host)| host).collect::<BTreeSet<_>>().len()
    }
}

fn build_report(config: &ClusterConfig, world: &World, started_at: Duration) -> ClusterReport {
    let empty = Monitor::default();
    let monitor = world.monitor.as_deref().unwrap_or(&empty);
    let partition_end = config.partition.map_or(Duration::ZERO, |partition| started_at + partition.duration);
    let mut convergence_times = Vec::new();
    let (mut total_latency, mut arrival_count) = (Duration::ZERO, 0_u32);
    for tracked in monitor.writes.values() {
        // The first arrival is at the write's coordinator.
        for (at, _) in tracked.arrivals.iter().skip(1) {
            total_latency += at.saturating_sub(tracked.started_at);
            arrival_count += 1;
        }
        let last_arrival = tracked.arrivals.last().map_or(tracked.started_at, |(at, _)| *at);
        let measured_from = if last_arrival >= partition_end {
            tracked.started_at.max(partition_end)
        } else {
            tracked.started_at
        };
        convergence_times.push(last_arrival.saturating_sub(measured_from));
    }
    let elapsed = world.now.saturating_sub(started_at);
    let total = monitor.traffic.values().fold(TrafficCounters::default(), |sum, sent| TrafficCounters {
        rumor_frames: sum.rumor_frames + sent.rumor_frames,
        frames: sum.frames + sent.frames,
        datagrams: sum.datagrams + sent.datagrams,
        bytes: sum.bytes + sent.bytes,
    });
    let per_node_rate =
        |count: u64| count as f64 / f64::from(config.nodes) / elapsed.as_secs_f64().max(0.001);
    ClusterReport {
        mean_latency: total_latency / arrival_count.max(1),
        mean_convergence: convergence_times.iter().sum::<Duration>()
            / u32::try_from(convergence_times.len().max(1)).unwrap_or(1),
        max_convergence: convergence_times.into_iter().max().unwrap_or_default(),
        max_rumors_sent: monitor.traffic.values().map(|sent| sent.rumor_frames).max().unwrap_or(0),
        datagram_rate: per_node_rate(total.datagrams),
        frame_rate: per_node_rate(total.frames),
        byte_rate: per_node_rate(total.bytes),
        simulated_time: world.now,
        stats: world.stats(),
    }
}
