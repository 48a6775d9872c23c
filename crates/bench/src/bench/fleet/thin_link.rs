//! The part `thin-link`: the time that a small write needs on a link that overwrites of other keys saturate.

use std::time::Duration;

use client::Client;
use tokio::time::{Instant, interval, sleep, timeout};

use super::Runner;
use super::args::{DATASET, FleetArgs};
use super::nodes::{Fleet, put_value};
use super::proxy::{Link, THIN_KBIT_PER_SECOND};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::stats::Samples;
use crate::error::CliError;

/// The name of each row, and the size of the values that saturate the link.
const CASES: [(&str, usize); 2] =
    [("small write behind 20 kB values", 20_000), ("small write behind 1 MB values", 1_000_000)];
const HOT_KEY_COUNT: u64 = 3;
const OVERWRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before each timed write. The first one lets the overwrites fill the link.
const WRITE_PAUSE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn measure(runner: &mut Runner<'_>, emit: RowSink<'_>) -> Result<(), CliError> {
    let arguments = runner.arguments;
    for (name, value_bytes) in CASES {
        let measure = async |fleet: &mut Fleet| measure_case(fleet, arguments, name, value_bytes).await;
        emit(runner.with_fleet(1, 1, measure).await?)?;
    }
    Ok(())
}

async fn measure_case(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    name: &'static str,
    value_bytes: usize,
) -> Result<ResultRow, CliError> {
    fleet.start_members().await?;
    let proxy = fleet.start_follower_behind_proxy().await?;
    proxy.set(Link::Thin);
    let (member, follower) = (fleet.client(0)?, fleet.client(fleet.followers.start)?);
    let result = tokio::select! {
        Err(error) = overwrite(&member, value_bytes) => Err(error),
        row = time_writes(&member, &follower, name, Duration::from_secs(arguments.fault_seconds)) => row,
    };
    fleet.nodes.ensure_none_exited().and(result)
}

/// Overwrites the hot keys in turn, until the future is dropped.
async fn overwrite(member: &Client, value_bytes: usize) -> Result<(), CliError> {
    let mut ticks = interval(OVERWRITE_INTERVAL);
    for version in 0..u64::MAX {
        ticks.tick().await;
        put_value(member, &format!("hot/{}", version % HOT_KEY_COUNT), version, value_bytes).await?;
    }
    Ok(())
}

/// Times one small write after another for `duration`, which also limits the wait for each of them.
async fn time_writes(
    member: &Client,
    follower: &Client,
    name: &'static str,
    duration: Duration,
) -> Result<ResultRow, CliError> {
    let (end, mut latencies) = (Instant::now() + duration, Vec::new());
    while latencies.is_empty() || Instant::now() < end {
        sleep(WRITE_PAUSE).await;
        let started_at = Instant::now();
        let (key, _) =
            put_value(member, &format!("small/{}", latencies.len()), 0, DATASET.value_bytes).await?;
        let arrival = async {
            while follower.get(&key).await?.value.is_none() {
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, client::Error>(())
        };
        if timeout(duration, arrival).await.ok().transpose()?.is_none() {
            let note = "a lower bound: the write had not arrived";
            return Ok(ResultRow::new(name, duration.as_secs_f64(), "s").with_note(note));
        }
        latencies.push(started_at.elapsed().as_secs_f64());
    }
    let (count, latencies) = (latencies.len(), Samples::from_iter(latencies));
    let note =
        format!("slowest of {count} at {THIN_KBIT_PER_SECOND} kbit/s; median {:.2} s", latencies.median());
    Ok(ResultRow::new(name, latencies.percentile(100), "s").with_note(note))
}
