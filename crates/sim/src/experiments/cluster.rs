//! Whole nodes: the core, the store and the connections that ship, in the surroundings that random runs have, with all
//! their checkers. How long until every node has a write, and what that costs.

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

/// What is written, among how many, on what network.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Nodes, 1 to [`super::FULL_NODES_MAX`].
    pub nodes: u16,
    /// Writes, each of a key of its own, at nodes drawn at random.
    pub writes: u16,
    /// Of datagrams so many thousandths are lost; of frames as many are sent again.
    pub loss_permille: u32,
    /// Whether the network is cut.
    pub partition: Option<Partition>,
    /// How long it runs at least, the start included.
    pub min_duration: Duration,
    /// How the protocol is paced.
    pub core: CoreConfig,
    /// Where all randomness comes from.
    pub seed: u64,
}

/// How writes came to all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClusterReport {
    /// From a write until another node has it, on average.
    pub mean_latency: Duration,
    /// From a write until the last node has it, on average over the writes.
    pub mean_convergence: Duration,
    /// The same for the slowest write; after a cut that is counted from its end, where the write came before it.
    pub max_convergence: Duration,
    /// Rumors and their answers sent by the busiest node.
    pub max_rumors_sent: u64,
    /// Datagrams sent, per node and second.
    pub datagram_rate: f64,
    /// Frames sent, per node and second.
    pub frame_rate: f64,
    /// Bytes of both, per node and second.
    pub byte_rate: f64,
    /// How long it ran, in the time of the simulation.
    pub simulated_time: Duration,
    /// What happened, in numbers.
    pub stats: RunStats,
}

/// What a machine needs to send again what was lost: the shortest time that TCP waits on Linux.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// They know each other by then.
const WARMUP: Duration = Duration::from_secs(5);
/// Longer than that nothing takes that ever ends.
const RUN_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Runs whole nodes until every one has every write, and for as long as was asked for; then all checks there are.
/// `progress` is told the share that is done, now and then.
///
/// # Errors
/// What a checker found, or that a write did not come to every node.
pub fn run(config: &ClusterConfig, progress: &mut dyn FnMut(f64)) -> Result<ClusterReport, Violation> {
    let mut world = build_world(config, NetworkConfig::default());
    let violation = |world: &World, reason: String| {
        let (at, step) = (world.now, world.stats.steps);
        Violation { check: "crowd", reason, at, step }
    };
    if let Err(error) = world.add_preformed_cluster(config.nodes) {
        return Err(violation(&world, error.to_string()));
    }
    world.run_for(WARMUP)?;
    world.monitor = Some(Box::default());
    let started_at = world.now;
    if let Some(partition) = config.partition {
        let group = (1..=config.nodes)
            .take(partition.first_side_size(usize::from(config.nodes)))
            .map(HostId)
            .collect();
        world.inject(&Fault::Partition { group, one_way: false, duration: partition.duration });
    }
    let mut rng = world.rng_source.derive("crowd", (0, 0));
    for key_index in 0..config.writes {
        let host = HostId(rng.random_range(1..=config.nodes));
        world.put_tracked(host, key_index)?;
        world.run_for(WRITE_INTERVAL)?;
    }
    let min_end = config.min_duration.max(world.now);
    while (world.now < min_end || !world.all_writes_replicated(config.nodes)) && world.now < RUN_TIMEOUT {
        world.run_for(Duration::from_millis(100))?;
        progress(world.now.as_secs_f64() / min_end.as_secs_f64().max(0.001));
    }
    if !world.all_writes_replicated(config.nodes) {
        return Err(violation(&world, format!("a write is not at every node after {RUN_TIMEOUT:?}")));
    }
    world.check_all()?;
    Ok(build_report(config, &world, started_at))
}

/// A world with the network of an experiment.
pub(super) fn build_world(config: &ClusterConfig, network: NetworkConfig) -> World {
    let network = NetworkConfig {
        loss_permille: config.loss_permille,
        retransmit_timeout: RETRANSMIT_TIMEOUT,
        ..network
    };
    World::new(&SimConfig { seed: config.seed, network, core: config.core.clone(), ..SimConfig::default() })
}

impl World {
    /// A write that is followed.
    pub(super) fn put_tracked(&mut self, host: HostId, key_index: u16) -> Result<(), Violation> {
        let (key, started_at) = (key(key_index), self.now);
        if let Some(monitor) = &mut self.monitor {
            monitor.writes.insert(key.clone(), TrackedWrite { started_at, arrivals: Vec::new() });
        }
        match self.put(host, &key, format!("value {key_index}").into(), None) {
            OpResult::Refused(reason) => {
                let (at, step) = (self.now, self.stats.steps);
                Err(Violation {
                    check: "crowd",
                    reason: format!("{host} refuses a write: {reason}"),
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
        // The first is the one that took it.
        for (at, _) in tracked.arrivals.iter().skip(1) {
            total_latency += at.saturating_sub(tracked.started_at);
            arrival_count += 1;
        }
        let last_arrival = tracked.arrivals.last().map_or(tracked.started_at, |(at, _)| *at);
        let since = if last_arrival >= partition_end {
            tracked.started_at.max(partition_end)
        } else {
            tracked.started_at
        };
        convergence_times.push(last_arrival.saturating_sub(since));
    }
    let elapsed = world.now.saturating_sub(started_at);
    let total = monitor.traffic.values().fold(TrafficCounters::default(), |sum, sent| TrafficCounters {
        rumors: sum.rumors + sent.rumors,
        frames: sum.frames + sent.frames,
        datagrams: sum.datagrams + sent.datagrams,
        bytes: sum.bytes + sent.bytes,
    });
    let per_node_rate =
        |number: u64| number as f64 / f64::from(config.nodes) / elapsed.as_secs_f64().max(0.001);
    ClusterReport {
        mean_latency: total_latency / arrival_count.max(1),
        mean_convergence: convergence_times.iter().sum::<Duration>()
            / u32::try_from(convergence_times.len().max(1)).unwrap_or(1),
        max_convergence: convergence_times.into_iter().max().unwrap_or_default(),
        max_rumors_sent: monitor.traffic.values().map(|sent| sent.rumors).max().unwrap_or(0),
        datagram_rate: per_node_rate(total.datagrams),
        frame_rate: per_node_rate(total.frames),
        byte_rate: per_node_rate(total.bytes),
        simulated_time: world.now,
        stats: world.stats(),
    }
}
