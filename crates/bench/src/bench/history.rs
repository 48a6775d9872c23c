//! `mangrove bench history`: what recording writes and saving range deletes cost, and how fast a full history is searched.
//!
//! Each round measures every variant on a new single node, and every second round reverses their order. A result is the
//! median of the rounds' ratios, so that a slow drift of the machine cancels out.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use client::{HistoryQuery, KeyRange, RangeDeleteOptions, UndoMode};
use command::progress::Progress;
use command::usage::resident_bytes;
use serde_json::json;

use super::connection::Connection;
use super::dataset::Dataset;
use super::fill::{KeyAction, KeyWriter, WriteSpec};
use super::nodes::BenchCluster;
use super::stats::Samples;
use super::{run_until_interrupted, work_dir};
use crate::error::CliError;
use crate::output;

const DATASET: Dataset = Dataset { prefix: "bench/", key_bytes: 24, value_bytes: 100, seed: 1 };
const CLIENTS: usize = 64;
/// The writes overwrite this many keys, so that their records have old values.
const HOT_KEYS: u64 = 1_000;

/// Measure the cost of recording writes and of saving range deletes, and the time to search a full history
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// The number of PUTs, and of deleted keys, in each measurement
    #[arg(long, default_value = "40000", value_parser = value_parser!(u64).range(1..=10_000_000))]
    keys: u64,

    /// How often to measure each variant
    #[arg(long, default_value = "7", value_parser = value_parser!(u16).range(1..))]
    rounds: u16,

    /// The size of the history that is searched, in MiB
    #[arg(long, default_value = "256", value_parser = value_parser!(u64).range(1..=4_096))]
    history_mib: u64,

    /// The storage engine
    #[arg(long, default_value = "sled", value_parser = ["sled", "fjall"])]
    engine: String,

    /// The directory in which to create the temporary node
    #[arg(long)]
    dir: Option<PathBuf>,

    /// Print each result as a line of JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy)]
enum Variant {
    /// Has the node's `history_prefix`.
    Put(Option<&'static str>),
    Delete {
        saves: bool,
    },
}

/// The first variant of each group is its baseline.
const GROUPS: [&[(&str, Variant)]; 2] = [
    &[
        ("PUT, history off", Variant::Put(None)),
        ("PUT, recorded keys", Variant::Put(Some(DATASET.prefix))),
        ("PUT, other keys", Variant::Put(Some("other/"))),
    ],
    &[
        ("range delete, no undo", Variant::Delete { saves: false }),
        ("range delete, undo", Variant::Delete { saves: true }),
    ],
];

#[derive(Clone, Copy)]
struct Sample {
    keys_per_second: f64,
    cpu_micros: f64,
}

pub(crate) async fn run(
    arguments: &HistoryArgs,
    stop_signal: impl Future<Output = ()>,
) -> Result<(), CliError> {
    work_dir::check_work_dir(
        arguments.dir.as_deref(),
        (arguments.history_mib << 22) + (arguments.keys << 10),
    )?;
    let mut nodes = BenchCluster::new(1, arguments.dir.as_deref())?;
    nodes.add_common_flag("--engine", &arguments.engine);
    let measure = async {
        for group in GROUPS {
            compare(&mut nodes, group, arguments).await?;
        }
        measure_queries(&mut nodes, arguments).await
    };
    let result = run_until_interrupted(stop_signal, measure).await;
    nodes.kill_all().await;
    result
}

impl HistoryArgs {
    fn print(&self, json: &serde_json::Value, text: String) -> Result<(), CliError> {
        output::print(if self.json { output::json_line(json)? } else { text + "\n" })
    }
}

/// Returns the minimum, the median and the maximum.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let samples = Samples::from_iter(values);
    [samples.percentile(0), samples.upper_percentile(50), samples.percentile(100)]
}

fn cycle_through(key_count: u64) -> impl Fn(u64) -> WriteSpec {
    move |number| WriteSpec { node_index: 0, key_number: number % key_count, value_version: number }
}

async fn compare(
    nodes: &mut BenchCluster,
    group: &[(&str, Variant)],
    arguments: &HistoryArgs,
) -> Result<(), CliError> {
    let mut series = vec![Vec::new(); group.len()];
    let mut order: Vec<_> = group.iter().zip(&mut series).collect();
    for _ in 0..arguments.rounds {
        for ((_, variant), samples) in &mut order {
            samples.push(measure(nodes, *variant, arguments.keys).await?);
        }
        order.reverse();
    }
    for ((name, _), samples) in group.iter().zip(&series) {
        let summarize = |value: fn(&Sample) -> f64| {
            let pairs = samples.iter().zip(series.iter().flatten());
            (
                spread(samples.iter().map(value))[1],
                spread(pairs.map(|(sample, baseline)| 100.0 * value(sample) / value(baseline))),
            )
        };
        let (rate, [low, rate_percent, high]) = summarize(|sample| sample.keys_per_second);
        let (cpu, [cpu_low, cpu_percent, cpu_high]) = summarize(|sample| sample.cpu_micros);
        arguments.print(
            &json!({"name": name, "keys_per_second": rate, "rate_percent": rate_percent, "cpu_micros": cpu, "cpu_percent": cpu_percent}),
            format!(
                "{name:<22} {rate:>7.0} keys/s, {rate_percent:.1} % ({low:.0} to {high:.0}); \
                 {cpu:.1} µs of CPU each, {cpu_percent:.1} % ({cpu_low:.0} to {cpu_high:.0})"
            ),
        )?;
    }
    Ok(())
}

async fn measure(nodes: &mut BenchCluster, variant: Variant, keys: u64) -> Result<Sample, CliError> {
    let (prefix, key_count) =
        if let Variant::Put(prefix) = variant { (prefix, HOT_KEYS.min(keys)) } else { (None, keys) };
    nodes.start_and_wait(0, prefix.map(|prefix| format!("--history-prefix={prefix}")).as_slice()).await?;
    let (writer, client) = (KeyWriter::new(&[nodes.host(0)?], DATASET, CLIENTS), nodes.client(0)?);
    let (nth_write, progress) = (cycle_through(key_count), Progress::new("writing keys", key_count + keys));
    writer.clone().with_action(KeyAction::BatchedPut).write(key_count, &nth_write, &progress).await?;

    let (cpu_before, started_at) = (nodes.sample_cpu(), Instant::now());
    if let Variant::Delete { saves } = variant {
        let options = RangeDeleteOptions {
            undo: if saves { UndoMode::On } else { UndoMode::Off },
            ..RangeDeleteOptions::default()
        };
        let mut range = Some(KeyRange::prefix(DATASET.prefix));
        while let Some(rest) = range {
            let outcome = client.delete_range(&rest, &options).await?;
            if outcome.undo.is_some_and(|offer| offer.unsaved > 0) {
                return Err(CliError::Failed(
                    "the node did not save all deleted keys: lower --keys".to_owned(),
                ));
            }
            range = outcome.next.map(|next| KeyRange { start: Some(next.as_bytes().to_vec()), ..rest });
        }
    } else {
        writer.write(keys, &nth_write, &progress).await?;
    }
    let (elapsed, cpu) = (started_at.elapsed(), nodes.cpu_time_since(&cpu_before));
    if read_metric(nodes, "lost_records_total").await? > 0 {
        return Err(CliError::Failed("the node dropped records, so the result would be too good".to_owned()));
    }
    nodes.kill(0).await?;
    nodes.wipe(0)?;
    Ok(Sample {
        keys_per_second: keys as f64 / elapsed.as_secs_f64(),
        cpu_micros: cpu.as_secs_f64() * 1e6 / keys as f64,
    })
}

async fn read_metric(nodes: &BenchCluster, name: &str) -> Result<u64, CliError> {
    let (mut connection, series) =
        (Connection::new(nodes.host(0)?), format!("mangrove_history_{name}{{log=\"writes\"}} "));
    let text = connection
        .request("GET", "/metrics", b"")
        .await
        .ok()
        .and_then(|response| str::from_utf8(response.body).ok());
    let value = text.and_then(|text| text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()));
    value.ok_or_else(|| CliError::Failed(format!("cannot read the metric {series}")))
}

async fn measure_queries(nodes: &mut BenchCluster, arguments: &HistoryArgs) -> Result<(), CliError> {
    let flags = [
        format!("--history-prefix={}", DATASET.prefix),
        format!("--history-bytes-max={}MiB", arguments.history_mib),
    ];
    nodes.start_and_wait(0, &flags).await?;
    // A record is larger than its key, its two values and 64 bytes, so these writes overfill the history.
    let writes = (arguments.history_mib << 20) / (DATASET.key_bytes + 2 * DATASET.value_bytes + 64) as u64;
    let writer = KeyWriter::new(&[nodes.host(0)?], DATASET, CLIENTS).with_action(KeyAction::BatchedPut);
    writer.write(writes, &cycle_through(HOT_KEYS), &Progress::new("filling the history", writes)).await?;
    for (name, prefix, is_key) in
        [("query of one key", DATASET.key(0), true), ("query of all keys", DATASET.prefix.to_owned(), false)]
    {
        // A new process has no freed memory that the query could reuse unnoticed.
        nodes.stop(0).await?;
        nodes.start_and_wait(0, &flags).await?;
        let (client, query) =
            (nodes.client(0)?, HistoryQuery { prefix: prefix.into(), is_key, ..HistoryQuery::default() });
        let resident = || nodes.pid(0).and_then(resident_bytes).unwrap_or(0);
        let (before, started_at) = (resident(), Instant::now());
        let (mut request, mut peak) = (std::pin::pin!(client.history(&query)), before);
        let changes = loop {
            let response = tokio::time::timeout(Duration::from_millis(5), &mut request).await;
            peak = peak.max(resident());
            if let Ok(view) = response {
                break view?.changes.len();
            }
        };
        let (seconds, bytes) = (started_at.elapsed().as_secs_f64(), read_metric(nodes, "bytes").await?);
        let [size, growth] = [bytes, peak - before].map(api::format::format_bytes);
        arguments.print(
            &json!({"name": name, "seconds": seconds, "history_bytes": bytes, "changes": changes, "added_resident_bytes": peak - before}),
            format!("{name:<22} {seconds:>7.2} s for {changes} changes from {size}; resident memory grew by {growth}"),
        )?;
    }
    Ok(())
}
