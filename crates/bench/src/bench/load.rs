//! `mangrove bench load`: measures request throughput and latency, at full speed or at a fixed rate,
//! optionally during a repair.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use client::{Client, RepairOutcome, RepairSession};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::connection::Host;
use super::dataset::{self, Dataset};
use super::fill::{WriteSpec, fill};
use super::measure::{
    LoadSpec, Measurement, OperationMix, OperationStats, QuorumArgs, StopCondition, measure, per_second,
};
use super::nodes::BenchCluster;
use super::progress::Progress;
use super::work_dir;
use super::{run_until_interrupted, scenario};
use crate::error::CliError;
use crate::output::{self, Colour, Screen, TableCell, format_bytes};

/// The maximum value size in benchmarks, which equals a node's default limit.
pub(crate) const VALUE_BYTES_MAX: u64 = 1 << 20;

/// Measure request throughput and latency, optionally during a repair
///
/// Without --endpoint, the benchmark starts local nodes (`mangrove serve`, with data on disk, over loopback)
/// in a temporary directory and removes them at the end. Keys are written before the measurement starts. On
/// an existing cluster the keys have the prefix bench/ and are not deleted afterwards.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    /// Scenario to run: a request mix (requests); PUT rate, replication latency, idle cost, catch-up and
    /// refill (cluster); space reclaimed after deletes (deletes) or expiry (ttl); the cost of 1,000 watches
    /// (watch); or listings and batches (many). Only requests works with --endpoint
    #[arg(long, value_enum, default_value_t = Scenario::Requests)]
    scenario: Scenario,

    /// Number of connections, each with one request in flight
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    clients: u16,

    /// Number of client threads [default: half of the cores]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    threads: Option<u16>,

    /// Relative weights of put, get and delete requests
    #[arg(long, value_name = "MIX", default_value = "put=50,get=50")]
    mix: OperationMix,

    #[command(flatten)]
    quorums: QuorumArgs,

    /// Number of keys to write in advance. Requests select from them uniformly
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    keys: u64,

    /// Length of a key in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 20)]
    key_size: usize,

    /// Length of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    value_size: u64,

    /// Duration of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,

    /// Send this many requests per second on a fixed schedule, and measure latency from each request's
    /// scheduled time. By default, each client sends its next request as soon as it has a response
    #[arg(long, value_name = "RATE", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,

    /// Also measure during a repair, with and without the repair governor. Local nodes only. The load runs at
    /// --rate, or by default at half of the measured maximum rate
    #[arg(long)]
    with_repair: bool,

    /// Seed for generating keys and values
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,

    /// HTTP addresses of running nodes. Clients are distributed across them
    #[arg(
        long,
        value_name = "URL",
        env = "MANGROVE_ENDPOINTS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    endpoint: Vec<String>,

    /// Number of local nodes to start if no endpoint is given
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,

    /// When local nodes acknowledge a write: after it is on disk (fsync), or immediately (interval)
    #[arg(long, value_name = "fsync|interval", value_enum, default_value_t = Durability::Fsync)]
    durability: Durability,

    /// Directory for the data of local nodes [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// The requests selected by --mix
    Requests,
    /// PUT rate, replication latency, idle cost, catch-up and refill on three nodes
    Cluster,
    /// Space reclaimed on three nodes after all keys are deleted
    Deletes,
    /// Space reclaimed after all keys expire while one of three nodes is down
    Ttl,
    /// Overhead and delivery latency of 1,000 watches on one node
    Watch,
    /// Listings of all keys, and batched versus single PUTs, on one node
    Many,
}

/// The values of a node's `--durability` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    Fsync,
    Interval,
}

impl Durability {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Fsync => "fsync",
            Self::Interval => "interval",
        }
    }
}

pub(crate) async fn run(arguments: LoadArgs, interrupted: impl Future<Output = ()>) -> Result<(), CliError> {
    validate(&arguments)?;
    if !arguments.endpoint.is_empty() {
        return run_until_interrupted(interrupted, run_on_endpoints(&arguments)).await;
    }
    let count = if arguments.with_repair { WITH_REPAIR_NODES } else { usize::from(arguments.nodes) };
    let count = match arguments.scenario {
        Scenario::Requests => count,
        Scenario::Watch | Scenario::Many => 1,
        _ => scenario::NODES,
    };
    let disk_bytes = work_dir::estimate_disk_bytes(
        count as u64,
        arguments.keys,
        arguments.key_size,
        value_bytes(&arguments),
    );
    if let Some(warning) = work_dir::check_work_dir(arguments.dir.as_deref(), disk_bytes)? {
        output::print_stderr(&warning);
    }
    let mut nodes = BenchCluster::new(count, arguments.dir.as_deref())?;
    let result = match arguments.scenario {
        Scenario::Cluster => {
            run_until_interrupted(
                interrupted,
                scenario::run_cluster(&mut nodes, &arguments.scenario_config()),
            )
            .await
        }
        Scenario::Deletes => {
            run_until_interrupted(
                interrupted,
                scenario::run_deletes(&mut nodes, &arguments.scenario_config()),
            )
            .await
        }
        Scenario::Ttl => {
            run_until_interrupted(interrupted, scenario::run_expiry(&mut nodes, &arguments.scenario_config()))
                .await
        }
        Scenario::Watch => {
            run_until_interrupted(
                interrupted,
                scenario::run_watches(&mut nodes, &arguments.scenario_config()),
            )
            .await
        }
        Scenario::Many => {
            run_until_interrupted(interrupted, scenario::run_bulk(&mut nodes, &arguments.scenario_config()))
                .await
        }
        Scenario::Requests if arguments.with_repair => {
            run_until_interrupted(interrupted, run_with_repair(&mut nodes, &arguments)).await
        }
        Scenario::Requests => {
            run_until_interrupted(interrupted, run_on_local_cluster(&mut nodes, &arguments)).await
        }
    };
    nodes.kill_all().await;
    result
}

/// Validates the arguments before any work starts.
fn validate(arguments: &LoadArgs) -> Result<(), CliError> {
    let reject = |message: String| Err(CliError::Refused(message));
    let dataset = arguments.dataset();
    if arguments.keys == 0 {
        return reject("--keys is 0: requests need at least one key".to_owned());
    }
    let key_bytes_min = dataset.prefix.len() + dataset::KEY_BYTES_MIN;
    if !(key_bytes_min..=model::KEY_BYTES_MAX).contains(&arguments.key_size) {
        return reject(format!("--key-size must be {key_bytes_min} to {} bytes", model::KEY_BYTES_MAX));
    }
    if arguments.keys > dataset.keys_max() {
        return reject(format!("there are only {} keys of that size: choose fewer", dataset.keys_max()));
    }
    if arguments.value_size > VALUE_BYTES_MAX {
        return reject(format!(
            "--value-size must be at most {VALUE_BYTES_MAX} bytes: nodes reject larger values"
        ));
    }
    if !arguments.endpoint.is_empty() {
        let scenario = arguments.scenario.to_possible_value();
        let scenario = scenario.as_ref().map_or("", |value| value.get_name());
        for (is_set, flag) in [
            (arguments.with_repair, "--with-repair".to_owned()),
            (arguments.scenario != Scenario::Requests, format!("--scenario {scenario}")),
        ] {
            if is_set {
                return reject(format!(
                    "{flag} stops and starts nodes, so it requires local nodes: omit --endpoint and unset \
                     MANGROVE_ENDPOINTS"
                ));
            }
        }
    }
    Ok(())
}

fn value_bytes(arguments: &LoadArgs) -> usize {
    usize::try_from(arguments.value_size).unwrap_or(usize::MAX)
}

impl LoadArgs {
    fn dataset(&self) -> Dataset {
        Dataset {
            prefix: if self.endpoint.is_empty() { "" } else { dataset::KEY_PREFIX },
            key_bytes: self.key_size,
            value_bytes: value_bytes(self),
            seed: self.seed,
        }
    }

    fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        self.threads.map_or((cores / 2).max(1), usize::from).min(usize::from(self.clients))
    }

    fn load_spec(&self, hosts: Vec<Arc<Host>>, rate: Option<u64>) -> LoadSpec {
        LoadSpec {
            hosts,
            dataset: self.dataset(),
            keys: self.keys,
            mix: self.mix.clone(),
            quorums: self.quorums,
            clients: usize::from(self.clients),
            threads: self.threads(),
            rate,
            stop_condition: StopCondition::after(Duration::from_secs(self.seconds)),
        }
    }

    fn scenario_config(&self) -> scenario::ScenarioConfig {
        scenario::ScenarioConfig {
            dataset: self.dataset(),
            keys: self.keys,
            clients: usize::from(self.clients),
            threads: self.threads(),
            seconds: self.seconds,
            json: self.json,
        }
    }

    /// Writes the keys that the measured requests will access.
    async fn preload_keys(&self, hosts: &[Arc<Host>]) -> Result<(), CliError> {
        let progress = Progress::new("writing keys", self.keys);
        let count = hosts.len() as u64;
        let write_at =
            |number: u64| WriteSpec { node: (number % count) as usize, key_number: number, version: 0 };
        fill(hosts, self.dataset(), self.keys, &write_at, usize::from(self.clients), &progress).await
    }

    fn print_report(&self, phase: &PhaseReport) -> Result<(), CliError> {
        if self.json {
            output::print(output::json_line(&phase)?)
        } else {
            output::print(phase.to_text(output::Screen::stdout()))
        }
    }
}

/// Runs the load against an existing cluster.
async fn run_on_endpoints(arguments: &LoadArgs) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    for url in arguments.endpoint.iter().map(|url| url.trim()).filter(|url| !url.is_empty()) {
        hosts.push(Arc::new(Host::resolve(url).await?));
    }
    if hosts.is_empty() {
        return Err(CliError::Refused(
            "--endpoint is empty: specify an address such as http://127.0.0.1:7710".to_owned(),
        ));
    }
    arguments.preload_keys(&hosts).await?;
    let measurement = measure(arguments.load_spec(hosts, arguments.rate)).await?;
    arguments.print_report(&PhaseReport::new("load", &measurement))
}

/// Starts local nodes and runs the load against them.
async fn run_on_local_cluster(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<(), CliError> {
    let flags = ["--durability".to_owned(), arguments.durability.as_str().to_owned()];
    let mut hosts = Vec::new();
    for index in 0..usize::from(arguments.nodes) {
        nodes.start(index, &flags)?;
        hosts.push(nodes.host(index)?);
        if index == 0 {
            nodes.wait_ready(0).await?;
        }
    }
    for index in 0..hosts.len() {
        nodes.wait_ready(index).await?;
    }
    arguments.preload_keys(&hosts).await?;
    let measurement = measure(arguments.load_spec(hosts, arguments.rate)).await?;
    arguments.print_report(&PhaseReport::new("load", &measurement))
}

// `--with-repair`: compares the same load with and without a concurrent repair, and with and without the
// governor, which throttles repair in favour of client requests.
//
// The repair is the worst case, called a fill: an empty node joins and copies all data from the node under
// load.

/// Node 0 receives the load. Node 1 is filled without load, node 2 under load with the governor, and node 3
/// under load without the governor.
const WITH_REPAIR_NODES: usize = 4;

const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time limit for the fill without load.
const FILL_TIMEOUT: Duration = Duration::from_secs(900);

/// The time limit for the first repair session to start.
const SESSION_START_TIMEOUT: Duration = Duration::from_secs(60);

async fn run_with_repair(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<(), CliError> {
    nodes.start(0, &node_flags("on", arguments.durability))?;
    nodes.wait_ready(0).await?;
    let hosts = vec![nodes.host(0)?];
    arguments.preload_keys(&hosts).await?;

    let baseline_rate = measure_fill_without_load(nodes, arguments).await?;
    output::print_stderr(&format!("repair without load: {baseline_rate:.0} entries per second"));
    let rate = match arguments.rate {
        Some(rate) => rate,
        None => {
            let full_speed = measure(arguments.load_spec(hosts.clone(), None)).await?;
            arguments.print_report(&PhaseReport::new("full speed, no repair", &full_speed))?;
            ((full_speed.per_second() / 2.0) as u64).max(1)
        }
    };
    let without_repair = measure(arguments.load_spec(hosts.clone(), Some(rate))).await?;
    arguments.print_report(&PhaseReport::new("fixed rate, no repair", &without_repair))?;
    for (index, governor) in [(2, "on"), (3, "off")] {
        if governor == "off" {
            nodes.stop(0).await?;
            nodes.start(0, &node_flags(governor, arguments.durability))?;
            nodes.wait_ready(0).await?;
        }
        let (measurement, mut repair_stats) =
            measure_fill_under_load(nodes, arguments, index, governor, rate).await?;
        repair_stats.of_unhindered =
            round_to_hundredths(repair_stats.entries_per_second / baseline_rate.max(1e-9));
        let name = format!("fixed rate, repair, governor {governor}");
        arguments.print_report(&PhaseReport::new(&name, &measurement).with_repair(repair_stats))?;
        nodes.kill(index).await?;
    }
    Ok(())
}

fn node_flags(governor: &str, durability: Durability) -> Vec<String> {
    let fixed_flags =
        ["--anti-entropy", "off", "--rumors", "off", "--repair-governor", governor, "--durability"];
    let mut flags: Vec<String> = fixed_flags.map(str::to_owned).to_vec();
    flags.push(durability.as_str().to_owned());
    flags
}

/// Fills node 1 without any client load, and returns the rate in entries per second.
async fn measure_fill_without_load(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<f64, CliError> {
    nodes.start(1, &node_flags("on", arguments.durability))?;
    let control_client = nodes.host(0)?.control_client()?;
    let name = nodes.name(1)?;
    wait_for_sessions(&control_client, &name).await?;
    let started_at = Instant::now();
    while !wait_for_sessions(&control_client, &name).await?.iter().any(ended_identical) {
        if started_at.elapsed() > FILL_TIMEOUT {
            return Err(CliError::Failed(format!("{name} was not filled within {FILL_TIMEOUT:?}")));
        }
        sleep(REPAIR_POLL_INTERVAL).await;
    }
    let sessions = wait_for_sessions(&control_client, &name).await?;
    let entries: u64 = sessions.iter().map(|session| session.sent).sum();
    let millis: u64 = sessions.iter().map(|session| session.elapsed_ms).sum();
    nodes.kill(1).await?;
    Ok(per_second(entries, Duration::from_millis(millis.max(1))))
}

fn ended_identical(session: &RepairSession) -> bool {
    session.outcome == Some(RepairOutcome::Identical)
}

/// Waits until a repair session with `peer` has found or sent entries, and returns all such sessions.
async fn wait_for_sessions(control_client: &Client, peer: &str) -> Result<Vec<RepairSession>, CliError> {
    let deadline = Instant::now() + SESSION_START_TIMEOUT;
    loop {
        let mut sessions = control_client.repairs().await?.repairs;
        sessions.retain(|session| session.peer == peer && session.sent + session.found > 0);
        if !sessions.is_empty() {
            return Ok(sessions);
        }
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!(
                "no repair with {peer} started within {SESSION_START_TIMEOUT:?}"
            )));
        }
        sleep(Duration::from_millis(2)).await;
    }
}

/// Runs the load while node `index` is filled. The measurement ends when either the load or the fill
/// finishes.
async fn measure_fill_under_load(
    nodes: &mut BenchCluster,
    arguments: &LoadArgs,
    index: usize,
    governor: &'static str,
    rate: u64,
) -> Result<(Measurement, RepairStats), CliError> {
    nodes.start(index, &node_flags(governor, arguments.durability))?;
    let (control_client, name) = (nodes.host(0)?.control_client()?, nodes.name(index)?);
    let before = sum_entries_and_bytes(&wait_for_sessions(&control_client, &name).await?);
    let spec = arguments.load_spec(vec![nodes.host(0)?], Some(rate));
    let stop_condition = spec.stop_condition.clone();
    let started_at = Instant::now();
    let monitor_repair = async {
        loop {
            sleep(REPAIR_POLL_INTERVAL).await;
            let sessions = wait_for_sessions(&control_client, &name).await?;
            let (current, ended) = (sum_entries_and_bytes(&sessions), sessions.iter().any(ended_identical));
            if ended || stop_condition.is_stopped() || started_at.elapsed() >= stop_condition.duration {
                stop_condition.stop();
                return Ok::<_, CliError>((current, started_at.elapsed(), ended));
            }
        }
    };
    let (measurement, repair_result) = tokio::join!(measure(spec), monitor_repair);
    let (after, elapsed, ended) = repair_result?;
    let entries = after.0.saturating_sub(before.0);
    let repair_stats = RepairStats {
        governor,
        entries,
        entries_per_second: round_to_hundredths(per_second(entries, elapsed)),
        bytes_per_second: round_to_hundredths(per_second(after.1.saturating_sub(before.1), elapsed)),
        of_unhindered: 0.0,
        ended,
    };
    Ok((measurement?, repair_stats))
}

/// Returns the total number of entries sent and bytes transferred in `sessions`.
fn sum_entries_and_bytes(sessions: &[RepairSession]) -> (u64, u64) {
    let entries = sessions.iter().map(|session| session.sent).sum();
    (entries, sessions.iter().map(RepairSession::bytes_total).sum())
}

// Text and JSON reports.

/// The report of one measurement. The field names are part of the `--json` output.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct PhaseReport {
    /// The name of the measurement.
    phase: String,
    clients: usize,
    threads: usize,
    mix: String,
    /// The target rate in requests per second, or `None` for full speed.
    rate: Option<u64>,
    keys: u64,
    key_size: usize,
    value_size: usize,
    seconds: f64,
    /// The number of successful requests.
    requests: u64,
    per_second: f64,
    /// The number of requests that failed or were rejected.
    failed: u64,
    /// The number of requests that were due but never sent. Always 0 at full speed.
    unsent: u64,
    operations: BTreeMap<&'static str, OperationReport>,
    /// The statistics of the concurrent repair, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    repair: Option<RepairStats>,
}

/// The report for one operation type. At a fixed rate, latencies are measured from each request's scheduled
/// time.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct OperationReport {
    requests: u64,
    per_second: f64,
    mean_us: f64,
    p50_us: u64,
    p90_us: u64,
    p99_us: u64,
    p999_us: u64,
    max_us: u64,
    errors: BTreeMap<String, u64>,
}

/// The statistics of a repair that ran concurrently with the load.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct RepairStats {
    governor: &'static str,
    /// The number of entries transferred during the measurement.
    entries: u64,
    entries_per_second: f64,
    bytes_per_second: f64,
    /// The transfer rate as a fraction of the rate without load.
    of_unhindered: f64,
    /// Whether the repair finished before the load did.
    ended: bool,
}

impl OperationReport {
    fn new(stats: &OperationStats, elapsed: Duration) -> Self {
        let latencies = &stats.latencies;
        let latency_at =
            |quantile: f64| if latencies.is_empty() { 0 } else { latencies.value_at_quantile(quantile) };
        Self {
            requests: latencies.len(),
            per_second: round_to_hundredths(per_second(latencies.len(), elapsed)),
            mean_us: round_to_hundredths(if latencies.is_empty() { 0.0 } else { latencies.mean() }),
            p50_us: latency_at(0.5),
            p90_us: latency_at(0.9),
            p99_us: latency_at(0.99),
            p999_us: latency_at(0.999),
            max_us: latency_at(1.0),
            errors: stats.errors.clone(),
        }
    }

    fn table_cells(&self, name: &str) -> Vec<TableCell> {
        let failed: u64 = self.errors.values().sum();
        let colour = if failed == 0 { Colour::Dim } else { Colour::Red };
        let errors = if failed == 0 {
            "-".to_owned()
        } else {
            let parts: Vec<String> =
                self.errors.iter().map(|(error, count)| format!("{error}: {count}")).collect();
            parts.join(", ")
        };
        let percentiles = [self.p50_us, self.p90_us, self.p99_us, self.p999_us, self.max_us];
        let mut table_cells = vec![TableCell::plain(name), TableCell::plain(self.requests.to_string())];
        table_cells.push(TableCell::coloured(Colour::Bold, format!("{:.0}", self.per_second)));
        table_cells.extend(percentiles.into_iter().map(|micros| TableCell::plain(format_millis(micros))));
        table_cells.push(TableCell::coloured(colour, errors));
        table_cells
    }
}

impl PhaseReport {
    fn new(phase: &str, measurement: &Measurement) -> Self {
        let (spec, stats) = (&measurement.spec, &measurement.stats);
        let rows = stats.operations().map(|(operation, operation_stats)| {
            (operation.as_str(), OperationReport::new(operation_stats, measurement.elapsed))
        });
        Self {
            phase: phase.to_owned(),
            clients: spec.clients,
            threads: spec.threads,
            mix: spec.mix.to_string(),
            rate: spec.rate,
            keys: spec.keys,
            key_size: spec.dataset.key_bytes,
            value_size: spec.dataset.value_bytes,
            seconds: round_to_hundredths(measurement.elapsed.as_secs_f64()),
            requests: stats.succeeded(),
            per_second: round_to_hundredths(measurement.per_second()),
            failed: stats.failed(),
            unsent: stats.unsent,
            operations: rows.collect(),
            repair: None,
        }
    }

    fn with_repair(mut self, repair: RepairStats) -> Self {
        self.repair = Some(repair);
        self
    }

    fn to_text(&self, screen: Screen) -> String {
        let rate_label = match self.rate {
            Some(rate) => format!("target of {rate} requests per second"),
            None => "at full speed".to_owned(),
        };
        let mut text = format!(
            "{}: {} clients, {rate_label}, {:.1} s, {} keys of {} + {} bytes: {} requests per second\n",
            screen.paint(Colour::Bold, &self.phase),
            self.clients,
            self.seconds,
            self.keys,
            self.key_size,
            self.value_size,
            screen.paint(Colour::Bold, &format!("{:.0}", self.per_second)),
        );
        let rows = self.operations.iter().map(|(name, row)| row.table_cells(name)).collect();
        let header = ["ms", "requests", "per second", "p50", "p90", "p99", "p99.9", "max", "errors"];
        text.push_str(&screen.table(&header, rows));
        // Tolerate a few unsent requests, which became due just as the measurement ended.
        if self.unsent > self.requests / 100 {
            let warning =
                format!("{} requests were due but never sent: the nodes were too slow\n", self.unsent);
            text.push_str(&screen.paint(Colour::Red, &warning));
        }
        if let Some(repair) = &self.repair {
            text.push_str(&repair.to_text());
        }
        text.push('\n');
        text
    }
}

impl RepairStats {
    fn to_text(&self) -> String {
        format!(
            "concurrent repair, governor {}: {:.0} entries per second, {}/s, {:.0}% of its rate without load{}\n",
            self.governor,
            self.entries_per_second,
            format_bytes(self.bytes_per_second as u64),
            self.of_unhindered * 100.0,
            if self.ended { "; it finished before the load did" } else { "" }
        )
    }
}

/// Rounds to two decimal places. Further digits would be noise.
fn round_to_hundredths(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

fn format_millis(micros: u64) -> String {
    format!("{:.2}", micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::bench::connection::RequestError;
    use crate::bench::dataset::SplitMix64;
    use crate::bench::measure::{Operation, RequestOutcome, RequestStats};

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: LoadArgs,
    }

    fn parse_args(arguments: &[&str]) -> LoadArgs {
        TestCli::try_parse_from(["load"].iter().chain(arguments)).unwrap().args
    }

    #[test]
    fn rejects_invalid_arguments_with_one_line_errors() {
        for (arguments, expected) in [
            (["--keys", "0"].as_slice(), "--keys is 0"),
            (&["--key-size", "7"], "--key-size must be 8 to 1024"),
            (&["--key-size", "1025"], "--key-size must be"),
            (&["--keys", "5000000000", "--key-size", "8"], "only 4294967296 keys"),
            (&["--value-size", "1048577"], "at most 1048576"),
            (&["--endpoint", "a:1", "--with-repair"], "--with-repair stops and starts nodes"),
            (&["--endpoint", "a:1", "--scenario", "cluster"], "--scenario cluster stops"),
        ] {
            let error = validate(&parse_args(arguments)).unwrap_err();
            let line = error.message().unwrap();
            assert!(error.exit_code() == 2 && line.contains(expected) && !line.contains('\n'), "{line}");
        }
        for bad in
            [["--clients", "0"], ["--mix", "put"], ["--seconds", "0"], ["--rate", "0"], ["--durability", "x"]]
        {
            assert!(TestCli::try_parse_from(["load"].iter().chain(&bad)).is_err(), "{bad:?}");
        }
        validate(&parse_args(&[])).unwrap();
    }

    #[test]
    fn mix_picks_operations_by_weight() {
        let mix: OperationMix = "put=1,get=3".parse().unwrap();
        let mut rng = SplitMix64::new(5);
        let puts = (0..4_000).filter(|_| mix.pick(&mut rng) == Operation::Put).count();
        assert!((850..1150).contains(&puts), "{puts}");
        assert_eq!(mix.to_string(), "put=1,get=3");
        for bad in ["", "put", "put=x", "put=0", "put=1,put=2", "watch=1", "put=-1", "put=9999999999"] {
            assert!(bad.parse::<OperationMix>().is_err(), "{bad}");
        }
    }

    fn sample_measurement() -> Measurement {
        let mut stats = RequestStats::default();
        for millis in 1..=100 {
            stats.record(Operation::Put, RequestOutcome::Succeeded, Duration::from_millis(millis));
            stats.record(Operation::Get, RequestOutcome::Succeeded, Duration::from_micros(millis * 10));
        }
        let mut other = RequestStats::default();
        other.record(Operation::Put, RequestOutcome::Rejected(503), Duration::ZERO);
        other.record(Operation::Put, RequestOutcome::Failed(RequestError::Timeout), Duration::ZERO);
        other.record(Operation::Put, RequestOutcome::Rejected(503), Duration::ZERO);
        other.unsent = 7;
        stats.merge(other);
        Measurement {
            spec: parse_args(&[]).load_spec(Vec::new(), Some(50)),
            stats,
            elapsed: Duration::from_secs(4),
        }
    }

    #[test]
    fn reports_rates_latencies_and_errors() {
        let mut phase = PhaseReport::new(
            "load",
            &Measurement {
                spec: LoadSpec { threads: 1, ..sample_measurement().spec },
                ..sample_measurement()
            },
        );
        insta::assert_snapshot!(phase.to_text(output::Screen::PLAIN));
        let repair_stats = RepairStats {
            governor: "on",
            entries: 400,
            entries_per_second: 100.0,
            bytes_per_second: 20_480.0,
            of_unhindered: 0.25,
            ended: false,
        };
        phase = phase.with_repair(repair_stats);
        assert!(phase.to_text(output::Screen::PLAIN).contains(
            "concurrent repair, governor on: 100 entries per second, 20.0 KiB/s, 25% of its rate without load"
        ));
        insta::assert_snapshot!(output::json_line(&phase).unwrap());
    }
}
