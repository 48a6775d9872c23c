//! The `watch` scenario: the overhead of watches on writes, and the latency of delivering events.
//!
//! The names and units of the results are stable identifiers in the `--json` output.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::ScenarioConfig;
use super::report::{ResultRow, RowSink};
use super::watcher_pool::WatcherPool;
use crate::bench::connection::{Connection, Host};
use crate::bench::load::Durability;
use crate::bench::measure::{measure, per_second};
use crate::bench::nodes::BenchCluster;
use crate::bench::stats::Samples;
use crate::error::CliError;

/// The number of concurrent watches. The run in which writes match the watches uses a few more, because
/// `hex_prefixes` rounds the number up.
const WATCH_COUNT: usize = 1_000;
/// The number of pairs of runs. Each pair has one run without watches and one with them. Alternating the runs
/// makes changes in the machine's speed affect both equally.
const MEASUREMENT_PAIRS: usize = 3;
/// The number of writes whose delivery to all watches is timed.
const FANOUT_SAMPLES: u64 = 200;

pub(crate) async fn measure_watches(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    nodes.start_and_wait(0, &Durability::Fsync.flags()).await?;
    let host = nodes.host(0)?;
    // This warm-up run creates the keys, so that the measured runs only overwrite them.
    PutStats::default().run_and_accumulate(nodes, &host, config).await?;
    let unrelated_prefixes: Vec<String> =
        (0..WATCH_COUNT).map(|number| format!("elsewhere/{number}/")).collect();
    let mut matching_prefixes = hex_prefixes(WATCH_COUNT);
    matching_prefixes.iter_mut().for_each(|prefix| *prefix = config.dataset.padded_prefix() + prefix);
    // The "PUT rate kept" is the rate with watches, as a percentage of the rate without them.
    for (prefixes, name, description) in [
        (unrelated_prefixes, "PUT rate kept, watches of other keys", "no write matches a watch"),
        (matching_prefixes, "PUT rate kept, watches of these keys", "each write matches one watch"),
    ] {
        let (mut without_watches, mut with_watches, mut event_count) =
            (PutStats::default(), PutStats::default(), 0);
        for _ in 0..MEASUREMENT_PAIRS {
            without_watches.run_and_accumulate(nodes, &host, config).await?;
            let watchers = WatcherPool::start(&host, prefixes.clone()).await?;
            with_watches.run_and_accumulate(nodes, &host, config).await?;
            event_count += watchers.event_count();
            watchers.stop()?;
        }
        let note = format!(
            "with {} watches: {with_watches}; without: {without_watches}; {description}; \
             {event_count} events",
            prefixes.len()
        );
        emit(
            ResultRow::new(name, 100.0 * with_watches.rate() / without_watches.rate().max(1.0), "%")
                .with_note(note),
        )?;
    }
    measure_watch_fanout(&host, emit).await
}

/// The totals of several full-speed write runs: successful writes, duration and the node's CPU time.
#[derive(Debug, Default)]
struct PutStats {
    successful_writes: u64,
    elapsed: Duration,
    cpu_time: Duration,
}

impl PutStats {
    async fn run_and_accumulate(
        &mut self,
        nodes: &BenchCluster,
        host: &Arc<Host>,
        config: &ScenarioConfig,
    ) -> Result<(), CliError> {
        let cpu_before = nodes.sample_cpu();
        let measurement = measure(config.put_load(host)).await?;
        self.cpu_time += nodes.cpu_time_since(&cpu_before);
        self.successful_writes += measurement.stats.success_count();
        self.elapsed += measurement.elapsed;
        match measurement.stats.error_count() {
            0 => Ok(()),
            failed => Err(CliError::Failed(format!("{failed} writes failed"))),
        }
    }

    fn rate(&self) -> f64 {
        per_second(self.successful_writes, self.elapsed)
    }
}

impl fmt::Display for PutStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu_us_per_put = self.cpu_time.as_secs_f64() * 1e6 / self.successful_writes.max(1) as f64;
        write!(formatter, "{:.0} PUTs/s, {cpu_us_per_put:.0} us of node CPU time per PUT", self.rate())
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

/// Measures the time from the start of a write until all watches have received its event. This
/// latency is reported as "one write told to N watches".
async fn measure_watch_fanout(host: &Arc<Host>, emit: RowSink<'_>) -> Result<(), CliError> {
    // All watches observe the same key, named "bell".
    let watchers = WatcherPool::start(host, vec!["bell".to_owned(); WATCH_COUNT]).await?;
    let mut writer = Connection::new(host.clone());
    let (mut write_latencies, mut delivery_latencies) = (Vec::new(), Vec::new());
    for write_number in 1..=FANOUT_SAMPLES {
        let started_at = Instant::now();
        match writer.request("PUT", "/v1/kv/bell", &write_number.to_le_bytes()).await {
            Ok(response) if response.status < 300 => {
                write_latencies.push(started_at.elapsed().as_secs_f64() * 1000.0)
            }
            _ => return Err(CliError::Failed("failed to write a key".to_owned())),
        }
        watchers.wait_for_events(write_number * WATCH_COUNT as u64).await?;
        delivery_latencies.push(started_at.elapsed().as_secs_f64() * 1000.0);
        sleep(Duration::from_millis(5)).await;
    }
    watchers.stop()?;
    let write_ms = Samples::from_iter(write_latencies).upper_percentile(50);
    let note = format!("from the start of the write, which itself took {write_ms:.2} ms");
    let deliveries = Samples::from_iter(delivery_latencies);
    let row = |name, percent| ResultRow::new(name, deliveries.upper_percentile(percent), "ms");
    emit(row("one write told to 1,000 watches, p50", 50).with_note(note))?;
    emit(row("one write told to 1,000 watches, p99", 99))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_matches_exactly_one_prefix() {
        let prefixes = hex_prefixes(WATCH_COUNT);
        assert_eq!(prefixes.len(), 1_006);
        for number in 0_u64..5_000 {
            let digits = format!("{:016x}", crate::bench::dataset::mix64(number));
            assert_eq!(prefixes.iter().filter(|prefix| digits.starts_with(*prefix)).count(), 1);
        }
    }
}
