//! The `cluster` scenario: write rate, replication latency, idle cost, catch-up and refill on three nodes.
//!
//! In a catch-up, a node fetches the writes that it missed while it was down. In a refill, a node has lost
//! its disk and fetches all data. The names and units of the results are stable identifiers in the `--json`
//! output. In them, "row" means a transferred key (unlike in `ResultRow`, a line of the report), and "a
//! second" means "per second".

use std::sync::Arc;
use std::time::Duration;

use command::usage::loopback_bytes;
use tokio::time::{Instant, sleep};

use super::report::{ResultRow, RowSink};
use super::{NODE_COUNT, ScenarioConfig};
use crate::bench::connection::{Connection, Host};
use crate::bench::key_count_if_converged;
use crate::bench::load::Durability;
use crate::bench::measure::{measure, per_second};
use crate::bench::nodes::BenchCluster;
use crate::bench::stats::Samples;
use crate::error::CliError;

/// The number of keys written while a node is down.
const KEYS_WRITTEN_WHILE_DOWN: u64 = 100_000;

/// The number of writes whose replication latency is measured.
const REPLICATION_LATENCY_SAMPLES: u64 = 500;

/// The interval between status requests to a node that is catching up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(3);

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(600);

/// How long to wait before measuring the idle cost. On an idle cluster, the anti-entropy interval grows for
/// about 15 s, until it reaches its maximum of 8 s.
const IDLE_SETTLE_DELAY: Duration = Duration::from_secs(20);

pub(crate) async fn measure_cluster(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    nodes.start_all(&Durability::Interval.flags()).await?;
    let first_host = nodes.host(0)?;
    config.writer(&first_host).preload(config.key_count).await?;
    wait_converged(nodes).await?;
    emit(measure_put_rate(&first_host, config, "single PUT, interval durability").await?)?;
    wait_converged(nodes).await?;
    for index in 0..NODE_COUNT {
        nodes.stop(index).await?;
    }
    nodes.start_all(&Durability::Fsync.flags()).await?;
    emit(measure_put_rate(&first_host, config, "single PUT, fsync").await?)?;
    wait_converged(nodes).await?;
    measure_replication_latency(nodes, config, emit).await?;
    wait_converged(nodes).await?;
    measure_idle(nodes, config, emit).await?;
    measure_catch_up(nodes, config, emit).await?;
    measure_refill(nodes, emit).await
}

/// Waits until all nodes have the same root, and returns their key count.
async fn wait_converged(nodes: &BenchCluster) -> Result<u64, CliError> {
    let control_clients = (0..NODE_COUNT).map(|index| nodes.client(index)).collect::<Result<Vec<_>, _>>()?;
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        if let Some(keys) = key_count_if_converged(&control_clients).await? {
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
    let measurement = measure(config.put_load(host)).await?;
    measurement.stats.check_failures()?;
    let failed_count = measurement.stats.error_count();
    let p99 = measurement.stats.operations().map(|(_, stats)| stats.latencies.value_at_quantile(0.99)).max();
    let note = format!(
        "{} clients on one node, p99 {:.1} ms{}",
        config.clients,
        p99.unwrap_or_default() as f64 / 1000.0,
        if failed_count == 0 { String::new() } else { format!(", {failed_count} failed") }
    );
    Ok(ResultRow::new(name, measurement.requests_per_second(), "a second").with_note(note))
}

/// Measures the time from the start of a write to node 0 until both other nodes return the key.
async fn measure_replication_latency(
    nodes: &BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let mut writer = Connection::new(nodes.host(0)?);
    let mut readers = (Connection::new(nodes.host(1)?), Connection::new(nodes.host(2)?));
    let (mut value, mut latencies) = (Vec::new(), Vec::new());
    for sample_number in 0..REPLICATION_LATENCY_SAMPLES {
        // Use a new key. The lower key numbers belong to the initial keys and to `measure_catch_up`.
        let key_number = config.key_count + KEYS_WRITTEN_WHILE_DOWN + sample_number;
        config.dataset.generate_value(key_number, 0, &mut value);
        let request_path = format!("/v1/kv/{}", config.dataset.key(key_number));
        let started_at = Instant::now();
        match writer.request("PUT", &request_path, &value).await {
            Ok(response) if response.status < 300 => {}
            _ => return Err(CliError::Failed("failed to write a key".to_owned())),
        }
        let (first, second) = tokio::join!(
            wait_until_visible(&mut readers.0, &request_path),
            wait_until_visible(&mut readers.1, &request_path)
        );
        first.and(second)?;
        latencies.push(started_at.elapsed().as_secs_f64() * 1000.0);
        sleep(Duration::from_millis(3)).await;
    }
    let latencies = Samples::from_iter(latencies);
    for (name, percentile) in [("visible on all nodes, p50", 50), ("visible on all nodes, p99", 99)] {
        let row = ResultRow::new(name, latencies.upper_percentile(percentile), "ms");
        emit(row.with_note("from the start of the write, fsync"))?;
    }
    Ok(())
}

async fn wait_until_visible(connection: &mut Connection, request_path: &str) -> Result<(), CliError> {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    while Instant::now() < deadline {
        if connection.request("GET", request_path, b"").await.is_ok_and(|response| response.status == 200) {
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
    let (bytes_after, elapsed) = (loopback_bytes(), started_at.elapsed());
    let cpu_ms_per_second = nodes.cpu_time_since(&cpu_before).as_secs_f64() * 1000.0 / elapsed.as_secs_f64();
    if let (Some(before), Some(after)) = (bytes_before, bytes_after) {
        // The network traffic of the idle cluster.
        let rate = per_second(after.saturating_sub(before), elapsed);
        let note = "all loopback traffic, including packet headers and other processes";
        emit(ResultRow::new("idle, between all nodes", rate, "B a second").with_note(note))?;
    }
    emit(ResultRow::new("idle, CPU of all nodes", cpu_ms_per_second, "ms a second"))
}

/// The catch-up times of a restarted node, measured from the start of its process.
struct CatchUpStats {
    time_to_first_key: Duration,
    time_to_converge: Duration,
    keys_received: u64,
}

impl CatchUpStats {
    fn to_row(&self, name: &'static str) -> ResultRow {
        let (keys, seconds) = (self.keys_received, self.time_to_converge.as_secs_f64());
        let note = format!("{keys} keys, complete {seconds:.2} s after the process started");
        ResultRow::new(name, self.keys_per_second(), "rows a second").with_note(note)
    }

    /// Returns the transfer rate since the first key arrived. If all keys arrived between two polls, the
    /// measured transfer time is zero. The rate is then based on the time since the process started.
    fn keys_per_second(&self) -> f64 {
        let transfer_time = self.time_to_converge.saturating_sub(self.time_to_first_key);
        per_second(
            self.keys_received,
            if transfer_time.is_zero() { self.time_to_converge } else { transfer_time },
        )
    }
}

async fn measure_catch_up(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let keys_before = wait_converged(nodes).await?;
    let last_node = NODE_COUNT - 1;
    nodes.stop(last_node).await?;
    let keys = config.key_count..config.key_count + KEYS_WRITTEN_WHILE_DOWN;
    config.writer(&nodes.host(0)?).write_range("writing keys, one node down", keys, 0).await?;
    let stats = restart_and_time_catch_up(nodes, last_node, keys_before).await?;
    emit(stats.to_row("catch-up after a node was down"))?;
    // The time until the node received the first key that it had missed.
    emit(
        ResultRow::new("first missing row back", stats.time_to_first_key.as_secs_f64(), "s")
            .with_note("after the process started"),
    )
}

async fn measure_refill(nodes: &mut BenchCluster, emit: RowSink<'_>) -> Result<(), CliError> {
    let last_node = NODE_COUNT - 1;
    nodes.kill(last_node).await?;
    nodes.wipe(last_node)?;
    let stats = restart_and_time_catch_up(nodes, last_node, 0).await?;
    let sessions = nodes.client(last_node)?.repairs().await?.repairs;
    let bytes: u64 = sessions.iter().map(|session| session.bytes_total()).sum();
    emit(stats.to_row("wiped node refilled"))?;
    let bytes_per_key = bytes as f64 / stats.keys_received.max(1) as f64;
    emit(
        ResultRow::new("wiped node refilled, on the wire", bytes_per_key, "bytes a row")
            .with_note("frames, both directions"),
    )
}

/// Starts node `index`, which has `keys_before` keys, and polls it until it has the same Merkle root as
/// node 0.
async fn restart_and_time_catch_up(
    nodes: &mut BenchCluster,
    index: usize,
    keys_before: u64,
) -> Result<CatchUpStats, CliError> {
    let first_node_status = nodes.client(0)?.cluster().await?;
    let control_client = nodes.client(index)?;
    let flags = Durability::Fsync.flags();
    let started_at = Instant::now();
    nodes.start(index, &flags)?;
    let mut time_to_first_key = None;
    while started_at.elapsed() < CONVERGENCE_TIMEOUT {
        if let Ok(status) = control_client.cluster().await {
            if status.keys > keys_before {
                time_to_first_key.get_or_insert_with(|| started_at.elapsed());
            }
            if status.root == first_node_status.root {
                let time_to_converge = started_at.elapsed();
                return Ok(CatchUpStats {
                    time_to_first_key: time_to_first_key.unwrap_or(time_to_converge),
                    time_to_converge,
                    keys_received: status.keys.saturating_sub(keys_before),
                });
            }
        }
        sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    Err(CliError::Failed(format!("the node did not catch up within {CONVERGENCE_TIMEOUT:?}")))
}
