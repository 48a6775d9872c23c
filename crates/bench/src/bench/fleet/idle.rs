//! The part `idle`: the memory, threads, CPU time and disk writes of a follower while nothing is written.

use std::time::{Duration, SystemTime};

use command::progress::StatusLine;
use command::usage::{self, CpuSample};
use model::Key;
use tokio::time::{Instant, sleep};

use super::args::FleetArgs;
use super::fill::wait_connected;
use super::nodes::{Fleet, require};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::stats::Samples;
use crate::error::CliError;
use crate::output;

/// The delay between the last request and the measurement. Tokio stops an idle blocking thread after 10 s.
const SETTLE_DELAY: Duration = Duration::from_secs(12);

/// The resource usage of a process at one moment.
pub(super) struct Usage {
    sampled_at: Instant,
    cpu: CpuSample,
    resident_bytes: u64,
    /// The part of `resident_bytes` that is not a mapped file, such as the program, which processes share.
    pub(super) private_bytes: u64,
    threads: u64,
    /// The bytes written to disk since the process started, or 0 if the kernel does not count them.
    pub(super) written_bytes: u64,
}

impl Usage {
    pub(super) fn read(pid: u32) -> Option<Self> {
        let read_number = |file: &str, label: &str| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
            text.lines()
                .find_map(|line| line.strip_prefix(label))?
                .trim_end_matches("kB")
                .trim()
                .parse::<u64>()
                .ok()
        };
        Some(Self {
            sampled_at: Instant::now(),
            cpu: CpuSample::read(pid)?,
            resident_bytes: usage::resident_bytes(pid)?,
            private_bytes: read_number("status", "RssAnon:")? << 10,
            threads: read_number("status", "Threads:")?,
            written_bytes: read_number("io", "write_bytes:").unwrap_or(0),
        })
    }

    pub(super) fn cpu_ms_per_second_since(&self, earlier: &Self) -> f64 {
        let elapsed = self.sampled_at.duration_since(earlier.sampled_at);
        self.cpu.since(&earlier.cpu).as_secs_f64() * 1000.0 / elapsed.as_secs_f64()
    }
}

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    wait_for_watermark(fleet).await?;
    let window = Duration::from_secs(arguments.idle_seconds);
    pause("letting the followers settle", SETTLE_DELAY.min(window)).await;
    let before = read_usage(fleet);
    pause("measuring the idle followers", window).await;
    let after = read_usage(fleet);
    fleet.nodes.ensure_none_exited()?;
    let Some((before, after)) = before.zip(after) else {
        output::print_stderr("skipping the part idle: /proc does not report the usage of processes");
        return Ok(());
    };
    let mut emit_pair = |names: [&'static str; 2], unit, value: fn(&Usage, &Usage) -> f64, note: &str| {
        let samples: Samples =
            before.iter().zip(&after).map(|(before, after)| value(before, after)).collect();
        let [median_name, max_name] = names;
        emit(ResultRow::new(median_name, samples.median(), unit).with_note(note))?;
        emit(ResultRow::new(max_name, samples.percentile(100), unit))
    };
    let scope = format!("{} followers, including relays", after.len());
    let period = format!("over {} s", window.as_secs());
    emit_pair(
        ["idle follower memory, median", "idle follower memory, max"],
        "MiB",
        |_, after| after.resident_bytes as f64 / f64::from(1 << 20),
        &format!("resident; {scope}"),
    )?;
    emit_pair(
        ["idle follower private memory, median", "idle follower private memory, max"],
        "MiB",
        |_, after| after.private_bytes as f64 / f64::from(1 << 20),
        "without the program's pages, which all followers share",
    )?;
    emit_pair(
        ["idle follower threads, median", "idle follower threads, max"],
        "",
        |_, after| after.threads as f64,
        "",
    )?;
    emit_pair(
        ["idle follower CPU, median", "idle follower CPU, max"],
        "ms a second",
        |before, after| after.cpu_ms_per_second_since(before),
        &period,
    )?;
    // Every follower has written its copy, so a count of 0 means that writes are not counted, as on tmpfs.
    if before.iter().any(|usage| usage.written_bytes == 0) {
        output::print_stderr(
            "skipping the idle disk writes: the kernel does not count writes to this directory",
        );
        return Ok(());
    }
    emit_pair(
        ["idle follower disk writes, median", "idle follower disk writes, max"],
        "B",
        |before, after| after.written_bytes.saturating_sub(before.written_bytes) as f64,
        &period,
    )
}

/// Writes one last key, and waits until every follower has it and the watermark of every node has passed it.
async fn wait_for_watermark(fleet: &mut Fleet) -> Result<(), CliError> {
    let key = Key::new("last").map_err(|error| CliError::Failed(error.to_string()))?;
    // The time is taken before the write. An idle cluster advances the watermark promptly only until it has
    // passed the last write, so passing a later time could take minutes.
    let written_at = SystemTime::now();
    fleet.client(0)?.put(&key, "").await?;
    let member = fleet.wait_members_identical().await?;
    fleet.wait_followers_identical(&member).await?;
    fleet
        .wait_for("the watermark to pass the last write", 0..fleet.followers.end, async |node| {
            let watermark = node.cluster().await?.forgetting.watermark;
            let time = watermark.as_deref().and_then(|text| humantime::parse_rfc3339(text).ok());
            require(time.is_some_and(|time| time > written_at), || {
                let written_at = humantime::format_rfc3339_millis(written_at);
                format!(
                    "its watermark is {}, and the write was at {written_at}",
                    watermark.as_deref().unwrap_or("unknown")
                )
            })
        })
        .await?;
    wait_connected(fleet).await
}

fn read_usage(fleet: &Fleet) -> Option<Vec<Usage>> {
    fleet.followers.clone().map(|index| Usage::read(fleet.nodes.pid(index)?)).collect()
}

/// Sleeps for `duration`, which must be whole seconds, and displays the progress.
pub(super) async fn pause(label: &str, duration: Duration) {
    let seconds = duration.as_secs();
    let mut status_line = StatusLine::new(seconds, false);
    for second in 0..seconds {
        status_line.update(second, || format!("{label}: {second} of {seconds} s"));
        sleep(Duration::from_secs(1)).await;
    }
}
