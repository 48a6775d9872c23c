//! The fixed scenarios of `mangrove bench load --scenario`, which run on a local cluster of up to three
//! nodes.
//!
//! The names and units of the result rows must stay stable, because scripts match on them in the `--json`
//! output.

mod bulk;
mod cluster;
mod gc;
mod ranges;
pub(super) mod report;
mod watch;
mod watcher_pool;

use self::bulk::measure_bulk;
use self::cluster::measure_cluster;
use self::gc::{measure_deletes, measure_expiry};
use self::ranges::measure_ranges;
use self::report::Reporter;
use self::watch::measure_watches;
use super::dataset::Dataset;
use super::nodes::BenchCluster;
use crate::error::CliError;

/// The number of nodes in multi-node scenarios.
pub(crate) const NODE_COUNT: usize = 3;

/// The parameters shared by all scenarios.
#[derive(Debug, Clone)]
pub(crate) struct ScenarioConfig {
    pub(crate) dataset: Dataset,
    /// The number of keys that a scenario writes at the start. The measured requests access these keys.
    pub(crate) key_count: u64,
    pub(crate) clients: usize,
    pub(crate) threads: usize,
    pub(crate) seconds: u64,
    pub(crate) json: bool,
}

const THREE_NODES_TITLE: &str = "three nodes, one machine";

/// Measures write rate, replication latency and idle cost on three nodes. Also measures how fast a node
/// recovers after downtime (catch-up) and after losing its disk (refill).
pub(crate) async fn run_cluster(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new(THREE_NODES_TITLE, config.json);
    measure_cluster(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Writes and deletes all keys, then measures how much memory and disk space is reclaimed, and when.
pub(crate) async fn run_deletes(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new(THREE_NODES_TITLE, config.json);
    measure_deletes(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Writes all keys with a TTL while one node is down, then measures the time until they have expired and are
/// removed from disk.
pub(crate) async fn run_expiry(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new(THREE_NODES_TITLE, config.json);
    measure_expiry(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Measures the overhead of watches on one node, and the time to deliver a write to 1,000 watches.
pub(crate) async fn run_watches(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new("one node", config.json);
    measure_watches(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Measures key listings on one node, and compares batched with single writes.
pub(crate) async fn run_bulk(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new("one node", config.json);
    measure_bulk(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Compares the CPU time of range operations on all keys with that on a node with a tenth of them.
pub(crate) async fn run_ranges(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new("one node", config.json);
    measure_ranges(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}
