//! The fixed scenarios of `mangrove bench load --scenario`, which run on a local cluster of up to three
//! nodes.
//!
//! The names, units and notes of the result rows are part of the `--json` output.

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::ClusterView;
use command::usage::loopback_bytes;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::connection::{Connection, Host, RequestError};
use super::dataset::Dataset;
use super::fill::{KeyAction, WriteSpec, apply_to_keys, fill};
use super::load::Durability;
use super::measure::{LoadSpec, Operation, OperationMix, QuorumArgs, StopCondition, measure, per_second};
use super::nodes::BenchCluster;
use super::progress::Progress;
use crate::bench;
use crate::error::CliError;
use crate::output::{self, Screen, TableCell};

/// The number of nodes in multi-node scenarios.
pub(crate) const NODES: usize = 3;

/// The parameters shared by all scenarios.
#[derive(Debug, Clone)]
pub(crate) struct ScenarioConfig {
    pub(crate) dataset: Dataset,
    /// The number of keys that a scenario writes at the start, and that its load selects from.
    pub(crate) keys: u64,
    pub(crate) clients: usize,
    pub(crate) threads: usize,
    pub(crate) seconds: u64,
    pub(crate) json: bool,
}

/// One result of a scenario.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct ResultRow {
    /// The name of the metric.
    row: &'static str,
    value: f64,
    unit: &'static str,
    /// Additional context, which may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    note: String,
}

impl ResultRow {
    fn new(row: &'static str, value: f64, unit: &'static str) -> Self {
        Self { row, value: (value * 100.0).round() / 100.0, unit, note: String::new() }
    }

    fn with_note(mut self, note: impl Into<String>) -> Self {
        self.note = note.into();
        self
    }
}

/// Measures write rate, replication latency, idle cost, catch-up and refill on three nodes.
pub(crate) async fn run_cluster(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new(config);
    measure_cluster(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Writes and deletes all keys, then measures how much memory and disk space is reclaimed, and when.
pub(crate) async fn run_deletes(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new(config);
    measure_deletes(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Writes all keys with a TTL while one node is down, then measures the time until they are purged.
pub(crate) async fn run_expiry(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new(config);
    measure_expiry(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Measures the overhead of watches on one node, and the time to deliver a write to 1,000 watches.
pub(crate) async fn run_watches(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter::new(config);
    measure_watches(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Measures key listings on one node, and compares batched with single writes.
pub(crate) async fn run_bulk(nodes: &mut BenchCluster, config: &ScenarioConfig) -> Result<(), CliError> {
    let mut reporter = Reporter { title: "one node", ..Reporter::new(config) };
    measure_bulk(nodes, config, &mut |row| reporter.add(row)).await?;
    reporter.finish()
}

/// Prints results, either immediately as JSON lines or as one table at the end.
struct Reporter {
    title: &'static str,
    json: bool,
    rows: Vec<ResultRow>,
}

impl Reporter {
    fn new(config: &ScenarioConfig) -> Self {
        Self { title: "three nodes, one machine", json: config.json, rows: Vec::new() }
    }

    fn add(&mut self, row: ResultRow) -> Result<(), CliError> {
        if self.json {
            output::print(output::json_line(&row)?)?;
        }
        self.rows.push(row);
        Ok(())
    }

    fn finish(self) -> Result<(), CliError> {
        if self.json { Ok(()) } else { output::print(format_table(Screen::stdout(), self.title, &self.rows)) }
    }
}

fn format_table(screen: Screen, title: &str, rows: &[ResultRow]) -> String {
    let to_cells = |row: &ResultRow| {
        let value =
            if row.value >= 100.0 { format!("{:.0}", row.value) } else { format!("{:.2}", row.value) };
        [row.row.to_owned(), value, row.unit.to_owned(), row.note.clone()].map(TableCell::plain).to_vec()
    };
    screen.table(&[title, "", "", ""], rows.iter().map(to_cells).collect())
}

// The `cluster` scenario.

/// The number of keys written while a node is down.
const MISSED_KEYS: u64 = 100_000;

/// The number of writes whose replication latency is measured.
const VISIBILITY_SAMPLES: u64 = 500;

/// The interval between status requests to a node that is catching up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(3);

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(600);

/// The quiet period before idle cost is measured. Anti-entropy backs off on an idle cluster, and reaches its
/// maximum interval of 8 s after about 15 s.
const IDLE_SETTLE_DELAY: Duration = Duration::from_secs(20);

type RowSink<'a> = &'a mut dyn FnMut(ResultRow) -> Result<(), CliError>;

async fn measure_cluster(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    start_all(nodes, Durability::Interval).await?;
    let first_host = nodes.host(0)?;
    write_keys(&first_host, config, 0, config.keys, "writing keys").await?;
    wait_converged(nodes).await?;
    emit(measure_put_rate(&first_host, config, "single PUT, interval durability").await?)?;
    wait_converged(nodes).await?;
    for index in 0..NODES {
        nodes.stop(index).await?;
    }
    start_all(nodes, Durability::Fsync).await?;
    emit(measure_put_rate(&first_host, config, "single PUT, fsync").await?)?;
    wait_converged(nodes).await?;
    measure_visibility(nodes, config, emit).await?;
    wait_converged(nodes).await?;
    measure_idle(nodes, config, emit).await?;
    measure_catch_up(nodes, config, emit).await?;
    measure_refill(nodes, emit).await
}

async fn start_all(nodes: &mut BenchCluster, durability: Durability) -> Result<(), CliError> {
    let flags = ["--durability".to_owned(), durability.as_str().to_owned()];
    for index in 0..NODES {
        nodes.start(index, &flags)?;
    }
    for index in 0..NODES {
        nodes.wait_ready(index).await?;
    }
    Ok(())
}

async fn write_keys(
    host: &Arc<Host>,
    config: &ScenarioConfig,
    first_key: u64,
    count: u64,
    label: &str,
) -> Result<(), CliError> {
    let write_at = |number: u64| WriteSpec { node: 0, key_number: first_key + number, version: 0 };
    let progress = Progress::new(label, count);
    fill(std::slice::from_ref(host), config.dataset, count, &write_at, config.clients, &progress).await
}

/// Waits until all nodes have the same root, and returns their key count.
async fn wait_converged(nodes: &BenchCluster) -> Result<u64, CliError> {
    let mut control_clients = Vec::new();
    for index in 0..NODES {
        control_clients.push(nodes.host(index)?.control_client()?);
    }
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        if let Some(keys) = bench::key_count_if_converged(&control_clients).await? {
            return Ok(keys);
        }
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!(
                "the nodes did not converge within {CONVERGENCE_TIMEOUT:?}"
            )));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn measure_put_rate(
    host: &Arc<Host>,
    config: &ScenarioConfig,
    name: &'static str,
) -> Result<ResultRow, CliError> {
    let measurement = measure(LoadSpec {
        hosts: vec![host.clone()],
        dataset: config.dataset,
        keys: config.keys,
        mix: OperationMix::only(Operation::Put),
        quorums: QuorumArgs::default(),
        clients: config.clients,
        threads: config.threads,
        rate: None,
        stop_condition: StopCondition::after(Duration::from_secs(config.seconds)),
    })
    .await?;
    let failed = measurement.stats.failed();
    let p99 = measurement.stats.operations().map(|(_, stats)| stats.latencies.value_at_quantile(0.99)).max();
    let note = format!(
        "{} clients on one node, p99 {:.1} ms{}",
        config.clients,
        p99.unwrap_or_default() as f64 / 1000.0,
        if failed == 0 { String::new() } else { format!(", {failed} failed") }
    );
    Ok(ResultRow::new(name, measurement.per_second(), "a second").with_note(note))
}

/// Measures replication latency by writing keys to one node and polling the other two until both have each
/// key.
async fn measure_visibility(
    nodes: &BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let mut writer = Connection::new(nodes.host(0)?);
    let mut readers = (Connection::new(nodes.host(1)?), Connection::new(nodes.host(2)?));
    let (mut value, mut latencies) = (Vec::new(), Vec::new());
    for number in 0..VISIBILITY_SAMPLES {
        let index = config.keys + MISSED_KEYS + number;
        config.dataset.write_value(index, 0, &mut value);
        let target = format!("/v1/kv/{}", config.dataset.key(index));
        let started_at = Instant::now();
        match writer.request("PUT", &target, &value).await {
            Ok(response) if response.status < 300 => {}
            _ => return Err(CliError::Failed("failed to write a key".to_owned())),
        }
        let (first, second) = tokio::join!(
            wait_until_visible(&mut readers.0, &target),
            wait_until_visible(&mut readers.1, &target)
        );
        first.and(second)?;
        latencies.push(started_at.elapsed());
        sleep(Duration::from_millis(3)).await;
    }
    latencies.sort_unstable();
    for (name, percentile) in [("visible on all nodes, p50", 50), ("visible on all nodes, p99", 99)] {
        let rank = latencies.len() * percentile / 100;
        let latency = latencies.get(rank).copied().unwrap_or_default();
        emit(
            ResultRow::new(name, latency.as_secs_f64() * 1000.0, "ms")
                .with_note("from the start of the write, fsync"),
        )?;
    }
    Ok(())
}

async fn wait_until_visible(connection: &mut Connection, target: &str) -> Result<(), CliError> {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    while Instant::now() < deadline {
        if connection.request("GET", target, b"").await.is_ok_and(|response| response.status == 200) {
            return Ok(());
        }
        // Pause between polls, because busy polling would slow down replication on a small machine.
        sleep(Duration::from_micros(200)).await;
    }
    Err(CliError::Failed("a key did not appear on another node".to_owned()))
}

async fn measure_idle(
    nodes: &BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    sleep(IDLE_SETTLE_DELAY).await;
    let duration = Duration::from_secs(config.seconds.max(5));
    let (cpu_before, bytes_before, started_at) = (nodes.sample_cpu(), loopback_bytes(), Instant::now());
    sleep(duration).await;
    let (after, elapsed) = (loopback_bytes(), started_at.elapsed());
    let cpu_ms_per_second = nodes.cpu_time_since(&cpu_before).as_secs_f64() * 1000.0 / elapsed.as_secs_f64();
    if let (Some(before), Some(after)) = (bytes_before, after) {
        let rate = per_second(after.saturating_sub(before), elapsed);
        let note = "all that went over loopback, headers and other programs included";
        emit(ResultRow::new("idle, between all nodes", rate, "B a second").with_note(note))?;
    }
    emit(ResultRow::new("idle, CPU of all nodes", cpu_ms_per_second, "ms a second"))
}

/// The catch-up times of a restarted node, measured from the start of its process.
struct CatchUpStats {
    first_row_after: Duration,
    converged_after: Duration,
    rows: u64,
}

impl CatchUpStats {
    /// Returns the transfer rate since the first row arrived. If all rows arrived between two polls, the rate
    /// is computed from the start of the process instead.
    fn rows_per_second(&self) -> f64 {
        let transfer_time = self.converged_after.saturating_sub(self.first_row_after);
        per_second(self.rows, if transfer_time.is_zero() { self.converged_after } else { transfer_time })
    }
}

async fn measure_catch_up(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let keys_before = wait_converged(nodes).await?;
    let last = NODES - 1;
    nodes.stop(last).await?;
    let first_host = nodes.host(0)?;
    write_keys(&first_host, config, config.keys, MISSED_KEYS, "writing what a node misses").await?;
    let stats = restart_and_time_catch_up(nodes, last, keys_before).await?;
    let note = format!(
        "{} rows, {:.2} s after the process started",
        stats.rows,
        stats.converged_after.as_secs_f64()
    );
    emit(
        ResultRow::new("catch-up after a node was down", stats.rows_per_second(), "rows a second")
            .with_note(note),
    )?;
    emit(
        ResultRow::new("first missing row back", stats.first_row_after.as_secs_f64(), "s")
            .with_note("after the process started"),
    )
}

async fn measure_refill(nodes: &mut BenchCluster, emit: RowSink<'_>) -> Result<(), CliError> {
    let last = NODES - 1;
    nodes.kill(last).await?;
    nodes.wipe(last)?;
    let stats = restart_and_time_catch_up(nodes, last, 0).await?;
    let sessions = nodes.host(last)?.control_client()?.repairs().await?.repairs;
    let bytes: u64 = sessions.iter().map(|session| session.bytes_total()).sum();
    let note = format!(
        "{} rows, {:.2} s after the process started",
        stats.rows,
        stats.converged_after.as_secs_f64()
    );
    emit(ResultRow::new("wiped node refilled", stats.rows_per_second(), "rows a second").with_note(note))?;
    let bytes_per_row = bytes as f64 / stats.rows.max(1) as f64;
    emit(
        ResultRow::new("wiped node refilled, on the wire", bytes_per_row, "bytes a row")
            .with_note("frames, both directions"),
    )
}

/// Starts a node that has `keys_before` keys, and polls it until its root matches that of node 0.
async fn restart_and_time_catch_up(
    nodes: &mut BenchCluster,
    index: usize,
    keys_before: u64,
) -> Result<CatchUpStats, CliError> {
    let reference = nodes.host(0)?.control_client()?.cluster().await?;
    let control_client = nodes.host(index)?.control_client()?;
    let flags = ["--durability".to_owned(), Durability::Fsync.as_str().to_owned()];
    let started_at = Instant::now();
    nodes.start(index, &flags)?;
    let mut first_row_after = None;
    while started_at.elapsed() < CONVERGENCE_TIMEOUT {
        if let Ok(status) = control_client.cluster().await {
            if status.keys > keys_before {
                first_row_after.get_or_insert_with(|| started_at.elapsed());
            }
            if status.root == reference.root {
                let converged_after = started_at.elapsed();
                return Ok(CatchUpStats {
                    first_row_after: first_row_after.unwrap_or(converged_after),
                    converged_after,
                    rows: status.keys.saturating_sub(keys_before),
                });
            }
        }
        sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    Err(CliError::Failed(format!("the node did not catch up within {CONVERGENCE_TIMEOUT:?}")))
}

// The `deletes` and `ttl` scenarios, which measure garbage collection.

/// The smallest `--forget-grace` that a node accepts.
const GRACE_MINUTES: u64 = 6;
/// The time limit for each garbage collection stage. It is far above the expected time.
const GC_TIMEOUT: Duration = Duration::from_secs(1_800);
const GC_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The write rate used to choose a TTL, so that most keys are still live when the last one is written.
const ASSUMED_WRITES_PER_SECOND: u64 = 5_000;
const TTL_SECONDS_MIN: u64 = 5;

/// A three-node cluster with garbage collection enabled. `hosts` lists only the running nodes.
struct GcCluster<'a> {
    nodes: &'a mut BenchCluster,
    hosts: Vec<Arc<Host>>,
    config: &'a ScenarioConfig,
}

impl<'a> GcCluster<'a> {
    async fn start(
        nodes: &'a mut BenchCluster,
        config: &'a ScenarioConfig,
    ) -> Result<GcCluster<'a>, CliError> {
        let mut cluster = GcCluster { nodes, hosts: Vec::new(), config };
        for index in 0..NODES {
            cluster.start_node(index)?;
        }
        for index in 0..NODES {
            cluster.nodes.wait_ready(index).await?;
            cluster.hosts.push(cluster.nodes.host(index)?);
        }
        Ok(cluster)
    }

    fn start_node(&mut self, index: usize) -> Result<(), CliError> {
        let grace = format!("{GRACE_MINUTES}m");
        let flags = ["--durability", "interval", "--forget-deletes", "on", "--forget-grace", &grace];
        self.nodes.start(index, &flags.map(str::to_owned))
    }

    /// Applies `action` to every key, distributing the requests round-robin over the running nodes.
    async fn apply_to_all_keys(&self, action: KeyAction, label: &str) -> Result<(), CliError> {
        let (config, count) = (self.config, self.hosts.len() as u64);
        let write_at =
            |number: u64| WriteSpec { node: (number % count) as usize, key_number: number, version: 0 };
        let progress = Progress::new(label, config.keys);
        apply_to_keys(
            &self.hosts,
            config.dataset,
            config.keys,
            (action, &write_at),
            config.clients,
            &progress,
        )
        .await
    }

    async fn fetch_views(&self) -> Result<Vec<ClusterView>, CliError> {
        let mut views = Vec::new();
        for host in &self.hosts {
            views.push(host.control_client()?.cluster().await?);
        }
        Ok(views)
    }

    /// Waits until all roots are equal and `condition` holds on every node. Returns the time elapsed since
    /// `since`.
    async fn wait_until(
        &self,
        label: &str,
        since: Instant,
        condition: impl Fn(&ClusterView) -> bool,
    ) -> Result<Duration, CliError> {
        loop {
            let views = self.fetch_views().await?;
            let roots_equal = views.windows(2).all(|pair| matches!(pair, [a, b] if a.root == b.root));
            if roots_equal && views.iter().all(&condition) {
                return Ok(since.elapsed());
            }
            if since.elapsed() >= GC_TIMEOUT {
                let summaries: Vec<String> = views.iter().map(summarize).collect();
                let summaries = summaries.join("; ");
                return Err(CliError::Failed(format!("{label}: timeout after {GC_TIMEOUT:?}: {summaries}")));
            }
            sleep(GC_POLL_INTERVAL).await;
        }
    }

    /// Reports the current resource usage: rows on disk, memory for the tree and sketch, resident memory and
    /// file sizes.
    async fn report_footprint(&self, stage: &str, emit: RowSink<'_>) -> Result<(), CliError> {
        let views = self.fetch_views().await?;
        let sum = |field: fn(&ClusterView) -> u64| views.iter().map(field).sum::<u64>() as f64;
        let note = |label: &str| format!("{stage}; {label}, all nodes");
        let node_count = views.len() as f64;
        emit(ResultRow::new("rows a node has on disk", sum(rows_on_disk) / node_count, "").with_note(stage))?;
        let tree = ResultRow::new("tree and sketch", sum(|view| view.tree_bytes) / 1_024.0, "KiB");
        emit(tree.with_note(note("memory")))?;
        if let Some(resident) = self.nodes.resident_bytes() {
            let row = ResultRow::new("processes", to_mib(resident as f64), "MiB");
            emit(row.with_note(note("resident memory, the engines' caches included")))?;
        }
        let files = ResultRow::new("files", to_mib(self.nodes.disk_bytes() as f64), "MiB");
        emit(files.with_note(note("the engine reuses room rather than give it back")))
    }
}

fn rows_on_disk(view: &ClusterView) -> u64 {
    view.keys + view.tombstones + view.forgetting.waiting.purged
}

fn to_mib(bytes: f64) -> f64 {
    bytes / f64::from(1 << 20)
}

fn summarize(view: &ClusterView) -> String {
    let blocker = view.forgetting.waits_for.as_ref().map_or("no node", |blocker| &blocker.name);
    format!(
        "{}: {} keys, {} tombstones, {} more on disk, waits for {blocker}",
        view.node.name, view.keys, view.tombstones, view.forgetting.waiting.purged
    )
}

async fn measure_deletes(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let cluster = GcCluster::start(nodes, config).await?;
    cluster.report_footprint("empty", emit).await?;
    cluster.apply_to_all_keys(KeyAction::Put, "writing keys").await?;
    cluster.wait_until("replicating all keys", Instant::now(), |view| view.keys == config.keys).await?;
    cluster.report_footprint("all keys written", emit).await?;
    let started_at = Instant::now();
    cluster.apply_to_all_keys(KeyAction::Delete, "deleting keys").await?;
    let deleted_at = Instant::now();
    let rate = config.keys as f64 / deleted_at.duration_since(started_at).as_secs_f64().max(0.001);
    emit(ResultRow::new("deletes", rate, "a second").with_note(format!("{} of them", config.keys)))?;
    let propagation_time =
        cluster.wait_until("replicating all deletes", deleted_at, |view| view.keys == 0).await?;
    emit(
        ResultRow::new("known to all nodes", propagation_time.as_secs_f64(), "s")
            .with_note("after the last delete"),
    )?;
    let is_tree_empty = |view: &ClusterView| view.keys + view.tombstones == 0;
    let gc_time = cluster.wait_until("collecting tombstones", deleted_at, is_tree_empty).await?;
    emit(
        ResultRow::new("tombstones out of tree and count", gc_time.as_secs_f64(), "s")
            .with_note("after the last delete"),
    )?;
    cluster.report_footprint("tombstones out of the trees", emit).await?;
    let purge_time =
        cluster.wait_until("purging all tombstones", deleted_at, |view| rows_on_disk(view) == 0).await?;
    let note = format!("after the last delete; the grace is {GRACE_MINUTES} min");
    emit(ResultRow::new("tombstones off the disks", purge_time.as_secs_f64(), "s").with_note(note))?;
    cluster.report_footprint("tombstones off the disks", emit).await
}

async fn measure_expiry(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let mut cluster = GcCluster::start(nodes, config).await?;
    let last = NODES - 1;
    cluster.nodes.stop(last).await?;
    cluster.hosts.truncate(last);
    cluster.report_footprint("empty, one node down", emit).await?;
    let ttl = (config.keys / ASSUMED_WRITES_PER_SECOND).max(TTL_SECONDS_MIN);
    cluster.apply_to_all_keys(KeyAction::PutWithTtl(ttl), "writing keys that expire").await?;
    let written_at = Instant::now();
    cluster.report_footprint("all keys written", emit).await?;
    let expired_at = written_at + Duration::from_secs(ttl);
    let purge_time = cluster.wait_until("purging keys", written_at, |view| rows_on_disk(view) == 0).await?;
    let after_expiry = purge_time.saturating_sub(expired_at.duration_since(written_at));
    let note =
        format!("after the last of {} expired, {ttl} s after its write; one node is down", config.keys);
    emit(ResultRow::new("nothing left of any key", after_expiry.as_secs_f64(), "s").with_note(note))?;
    cluster.report_footprint("all expired", emit).await?;
    cluster.start_node(last)?;
    let started_at = Instant::now();
    cluster.nodes.wait_ready(last).await?;
    cluster.hosts.push(cluster.nodes.host(last)?);
    let rejoin_time =
        cluster.wait_until("syncing the third node", started_at, |view| rows_on_disk(view) == 0).await?;
    emit(
        ResultRow::new("the third node back, as empty", rejoin_time.as_secs_f64(), "s")
            .with_note("after its process started"),
    )
}

// The `watch` scenario.

/// The minimum number of concurrent watches.
const WATCHES: usize = 1_000;
/// The number of measurement pairs. Runs with and without watches alternate, so that changes in the machine's
/// speed affect both equally.
const WATCH_ROUNDS: usize = 3;
/// The number of writes whose delivery to all watches is timed.
const FANOUT_SAMPLES: u64 = 200;
const WATCH_DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

async fn measure_watches(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    nodes.start(0, &["--durability".to_owned(), Durability::Fsync.as_str().to_owned()])?;
    nodes.wait_ready(0).await?;
    let host = nodes.host(0)?;
    // This warm-up run creates the keys, so that the measured runs only overwrite them.
    PutStats::default().measure(nodes, &host, config).await?;
    let unrelated_prefixes: Vec<String> = (0..WATCHES).map(|number| format!("elsewhere/{number}/")).collect();
    let mut matching_prefixes = hex_prefixes(WATCHES);
    matching_prefixes.iter_mut().for_each(|prefix| *prefix = config.dataset.padded_prefix() + prefix);
    for (prefixes, name, description) in [
        (unrelated_prefixes, "PUT rate kept, watches of other keys", "no write is told to any"),
        (matching_prefixes, "PUT rate kept, watches of these keys", "each write is told to one"),
    ] {
        let (mut without_watches, mut with_watches, mut events) =
            (PutStats::default(), PutStats::default(), 0);
        for _ in 0..WATCH_ROUNDS {
            without_watches.measure(nodes, &host, config).await?;
            let watchers = WatcherPool::start(&host, prefixes.clone()).await?;
            with_watches.measure(nodes, &host, config).await?;
            events += watchers.event_count();
            watchers.stop()?;
        }
        let note = format!(
            "with {} watches {with_watches}, without {without_watches}; {description}; {events} events",
            prefixes.len()
        );
        emit(
            ResultRow::new(name, 100.0 * with_watches.rate() / without_watches.rate().max(1.0), "%")
                .with_note(note),
        )?;
    }
    measure_watch_fanout(&host, emit).await
}

/// The accumulated count, duration and node CPU time of full-speed writes.
#[derive(Debug, Default)]
struct PutStats {
    count: u64,
    elapsed: Duration,
    cpu: Duration,
}

impl PutStats {
    async fn measure(
        &mut self,
        nodes: &BenchCluster,
        host: &Arc<Host>,
        config: &ScenarioConfig,
    ) -> Result<(), CliError> {
        let cpu_before = nodes.sample_cpu();
        let measuring = measure(LoadSpec {
            hosts: vec![host.clone()],
            dataset: config.dataset,
            keys: config.keys,
            mix: OperationMix::only(Operation::Put),
            quorums: QuorumArgs::default(),
            clients: config.clients,
            threads: config.threads,
            rate: None,
            stop_condition: StopCondition::after(Duration::from_secs(config.seconds)),
        });
        let measurement = measuring.await?;
        self.cpu += nodes.cpu_time_since(&cpu_before);
        self.count += measurement.stats.succeeded();
        self.elapsed += measurement.elapsed;
        match measurement.stats.failed() {
            0 => Ok(()),
            failed => Err(CliError::Failed(format!("{failed} writes failed"))),
        }
    }

    fn rate(&self) -> f64 {
        per_second(self.count, self.elapsed)
    }
}

impl fmt::Display for PutStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu_us_per_put = self.cpu.as_secs_f64() * 1e6 / self.count.max(1) as f64;
        write!(formatter, "{:.0} a second at {cpu_us_per_put:.0} us of the node's CPU", self.rate())
    }
}

/// Returns at least `count` hex prefixes, such that every hex key matches exactly one of them.
fn hex_prefixes(count: usize) -> Vec<String> {
    let mut prefixes = std::collections::VecDeque::from([String::new()]);
    while prefixes.len() < count {
        let shortest = prefixes.pop_front().unwrap_or_default();
        prefixes.extend((0..16).map(|digit| format!("{shortest}{digit:x}")));
    }
    prefixes.into()
}

/// Measures the time from the start of a write until all watches have received its event.
async fn measure_watch_fanout(host: &Arc<Host>, emit: RowSink<'_>) -> Result<(), CliError> {
    let watchers = WatcherPool::start(host, vec!["bell".to_owned(); WATCHES]).await?;
    let mut writer = Connection::new(host.clone());
    let (mut write_latencies, mut latencies) = (Vec::new(), Vec::new());
    for number in 1..=FANOUT_SAMPLES {
        let started_at = Instant::now();
        match writer.request("PUT", "/v1/kv/bell", &number.to_le_bytes()).await {
            Ok(response) if response.status < 300 => write_latencies.push(started_at.elapsed()),
            _ => return Err(CliError::Failed("failed to write a key".to_owned())),
        }
        watchers.wait_for_events(number * WATCHES as u64).await?;
        latencies.push(started_at.elapsed());
        sleep(Duration::from_millis(5)).await;
    }
    watchers.stop()?;
    let percentile_ms = |latencies: &mut Vec<Duration>, percent: usize| {
        latencies.sort_unstable();
        latencies.get(latencies.len() * percent / 100).copied().unwrap_or_default().as_secs_f64() * 1000.0
    };
    let note = format!(
        "from the start of the write, which itself took {:.2} ms",
        percentile_ms(&mut write_latencies, 50)
    );
    emit(
        ResultRow::new("one write told to 1,000 watches, p50", percentile_ms(&mut latencies, 50), "ms")
            .with_note(note),
    )?;
    emit(ResultRow::new("one write told to 1,000 watches, p99", percentile_ms(&mut latencies, 99), "ms"))
}

/// A set of watches that count their events on a dedicated thread.
struct WatcherPool {
    shared: Arc<WatchCounters>,
    _stop_sender: oneshot::Sender<()>,
}

#[derive(Default)]
struct WatchCounters {
    started: AtomicU64,
    events: AtomicU64,
    ended: AtomicU64,
    /// Notified when all watches have started, when the event count reaches a multiple of the number of
    /// watches, and when a watch ends.
    notify: Notify,
}

impl WatcherPool {
    async fn start(host: &Host, prefixes: Vec<String>) -> Result<Self, CliError> {
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let shared = Arc::new(WatchCounters::default());
        let (count, counters, address) = (prefixes.len() as u64, Arc::clone(&shared), host.address());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| CliError::Failed(error.to_string()))?;
        std::thread::spawn(move || {
            runtime.block_on(async move {
                for prefix in prefixes {
                    let counters = Arc::clone(&counters);
                    tokio::spawn(async move {
                        let _result = run_watch(address, &prefix, count, &counters).await;
                        counters.ended.fetch_add(1, Ordering::SeqCst);
                        counters.notify.notify_one();
                    });
                }
                let _ = stop_receiver.await;
            });
        });
        let watchers = Self { shared, _stop_sender: stop_sender };
        watchers.wait_for(|counters| counters.started.load(Ordering::SeqCst) >= count).await?;
        Ok(watchers)
    }

    fn event_count(&self) -> u64 {
        self.shared.events.load(Ordering::SeqCst)
    }

    /// Waits until the watches have received `events` events in total.
    async fn wait_for_events(&self, events: u64) -> Result<(), CliError> {
        self.wait_for(|counters| counters.events.load(Ordering::SeqCst) >= events).await
    }

    async fn wait_for(&self, condition: impl Fn(&WatchCounters) -> bool) -> Result<(), CliError> {
        let waiting = async {
            while !condition(&self.shared) && self.shared.ended.load(Ordering::SeqCst) == 0 {
                self.shared.notify.notified().await;
            }
        };
        timeout(WATCH_DELIVERY_TIMEOUT, waiting).await.map_err(|_| {
            CliError::Failed(format!("waiting for the watches timed out after {WATCH_DELIVERY_TIMEOUT:?}"))
        })?;
        self.ensure_none_ended()
    }

    fn ensure_none_ended(&self) -> Result<(), CliError> {
        match self.shared.ended.load(Ordering::SeqCst) {
            0 => Ok(()),
            ended => Err(CliError::Failed(format!("{ended} watches were rejected or disconnected"))),
        }
    }

    /// Stops the watches. Returns an error if any of them had already ended.
    fn stop(self) -> Result<(), CliError> {
        self.ensure_none_ended()
    }
}

/// Watches one prefix and counts its events.
async fn run_watch(
    address: std::net::SocketAddr,
    prefix: &str,
    watch_count: u64,
    counters: &WatchCounters,
) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /v1/watch?prefix={prefix} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let (mut counter, mut buffer) = (SseCounter::default(), vec![0; 16 << 10]);
    let mut has_started = false;
    loop {
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        let events = counter.feed(buffer.get(..length).unwrap_or_default());
        let events_before = counters.events.fetch_add(events, Ordering::SeqCst);
        if !has_started && counter.heartbeats > 0 {
            has_started = true;
            if counters.started.fetch_add(1, Ordering::SeqCst) + 1 == watch_count {
                counters.notify.notify_one();
            }
        }
        if events_before / watch_count != (events_before + events) / watch_count {
            counters.notify.notify_one();
        }
    }
}

/// Counts the events and heartbeats in a server-sent event stream, distinguishing them by their first byte.
#[derive(Debug, Default)]
struct SseCounter {
    previous_byte: u8,
    first_byte: Option<u8>,
    heartbeats: u64,
}

impl SseCounter {
    /// Consumes `chunk` and returns the number of events that it completes.
    fn feed(&mut self, chunk: &[u8]) -> u64 {
        let mut events = 0;
        for byte in chunk.iter().copied().filter(|byte| *byte != b'\r') {
            if byte == b'\n' && self.previous_byte == b'\n' {
                match self.first_byte.take() {
                    Some(b'e') => events += 1,
                    Some(b':') => self.heartbeats += 1,
                    _ => {}
                }
            } else if byte != b'\n' {
                self.first_byte.get_or_insert(byte);
            }
            self.previous_byte = byte;
        }
        events
    }
}

// The `many` scenario: listings and batched writes on one node.

const BATCH_SIZE: u64 = 1_000;
/// The number of times each listing is read. The fastest run is reported, because background activity can
/// only slow a run down.
const LISTING_REPEATS: usize = 3;

async fn measure_bulk(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    nodes.start(0, &["--durability".to_owned(), Durability::Fsync.as_str().to_owned()])?;
    nodes.wait_ready(0).await?;
    let host = nodes.host(0)?;
    let write_at = |index: u64| WriteSpec { node: 0, key_number: index, version: 0 };
    let progress = Progress::new("writing keys", config.keys);
    fill(std::slice::from_ref(&host), config.dataset, config.keys, &write_at, config.clients, &progress)
        .await?;
    drop(progress);
    for (name, target) in [
        ("listing, keys alone", "/v1/kv?keys=true"),
        ("listing, with size, tag and time", "/v1/kv"),
        ("listing, with values", "/v1/kv?values=true"),
    ] {
        let mut best = None;
        for _ in 0..LISTING_REPEATS {
            let listing = host.read_listing(target).await.map_err(no_response_error)?;
            if listing.lines != config.keys {
                let message = format!("{} of {} keys were listed", listing.lines, config.keys);
                return Err(CliError::Failed(message));
            }
            best = best
                .filter(|best: &super::connection::ListingStats| best.elapsed <= listing.elapsed)
                .or(Some(listing));
        }
        let Some(best) = best else { continue };
        let note = format!("{} keys, {:.0} MB/s", best.lines, per_second(best.bytes, best.elapsed) / 1e6);
        emit(ResultRow::new(name, per_second(best.lines, best.elapsed), "keys a second").with_note(note))?;
    }
    let single_rate = measure_sequential_puts(&mut Connection::new(host.clone()), config, 1).await?;
    emit(
        ResultRow::new("PUTs of one client", single_rate, "a second").with_note("fsync, one after the other"),
    )?;
    let batch_rate = measure_sequential_puts(&mut Connection::new(host), config, BATCH_SIZE).await?;
    let note = format!("fsync, batches of {BATCH_SIZE}, one after the other");
    emit(ResultRow::new("puts in batches of one client", batch_rate, "a second").with_note(note))?;
    emit(ResultRow::new("batches against PUTs", batch_rate / single_rate, "times"))
}

/// Overwrites keys with sequential requests of `batch_size` puts each, and returns the puts per second.
async fn measure_sequential_puts(
    connection: &mut Connection,
    config: &ScenarioConfig,
    batch_size: u64,
) -> Result<f64, CliError> {
    let (duration, started_at) = (Duration::from_secs(config.seconds), Instant::now());
    let (mut completed, mut value) = (0, Vec::new());
    while started_at.elapsed() < duration {
        if batch_size == 1 {
            config.dataset.write_value(completed % config.keys, 1, &mut value);
            let target = format!("/v1/kv/{}", config.dataset.key(completed % config.keys));
            expect_equal(
                connection.request("PUT", &target, &value).await.map_err(no_response_error)?.status,
                204,
            )?;
        } else {
            let body = batch_body(config, completed, batch_size, &mut value);
            let response =
                connection.request("POST", "/v1/batch", body.as_bytes()).await.map_err(no_response_error)?;
            expect_equal(response.status, 200)?;
            let stored = response.body.windows(12).filter(|window| window == b"\"status\":204").count();
            expect_equal(
                u16::try_from(stored).unwrap_or_default(),
                u16::try_from(batch_size).unwrap_or_default(),
            )?;
        }
        completed += batch_size;
    }
    Ok(per_second(completed, started_at.elapsed()))
}

fn batch_body(config: &ScenarioConfig, first_key: u64, count: u64, value: &mut Vec<u8>) -> String {
    let mut body = "{\"operations\":[".to_owned();
    for number in first_key..first_key + count {
        let index = number % config.keys;
        config.dataset.write_value(index, 2, value);
        let value = STANDARD.encode(&*value);
        let comma = if number == first_key { "" } else { "," };
        // Writing to a `String` cannot fail.
        let _ = write!(
            body,
            "{comma}{{\"op\":\"put\",\"key\":\"{}\",\"value\":\"{value}\"}}",
            config.dataset.key(index)
        );
    }
    body + "]}"
}

fn no_response_error(error: RequestError) -> CliError {
    CliError::Failed(format!("no valid response from the node: {}", error.as_str()))
}

fn expect_equal(actual: u16, expected: u16) -> Result<(), CliError> {
    if actual == expected {
        return Ok(());
    }
    Err(CliError::Failed(format!("the node returned {actual}, expected {expected}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_rows_as_table_and_json() {
        let rows = [
            ResultRow::new("single PUT, fsync", 4_321.987, "a second"),
            ResultRow::new("visible on all nodes, p50", 2.345, "ms").with_note("500 writes"),
        ];
        insta::assert_snapshot!(format_table(Screen::PLAIN, "three nodes, one machine", &rows));
        insta::assert_snapshot!(serde_json::to_string(&rows[1]).unwrap());
    }

    #[test]
    fn every_key_matches_exactly_one_prefix() {
        let prefixes = hex_prefixes(WATCHES);
        assert_eq!(prefixes.len(), 1_006);
        for number in 0_u64..5_000 {
            let digits = format!("{:016x}", crate::bench::dataset::mix64(number));
            assert_eq!(prefixes.iter().filter(|prefix| digits.starts_with(*prefix)).count(), 1);
        }
    }

    #[test]
    fn counts_events_across_chunk_boundaries() {
        let text = b"HTTP/1.0 200 OK\r\na: b\r\n\r\n: beat\nid: a-1\n\nevent: put\ndata: 1\n\n\nevent: delete\ndata: 2\n\nev";
        for size in 1..=text.len() {
            let mut counter = SseCounter::default();
            let events: u64 = text.chunks(size).map(|chunk| counter.feed(chunk)).sum();
            assert_eq!((events, counter.heartbeats), (2, 1), "{size}");
        }
    }
}
