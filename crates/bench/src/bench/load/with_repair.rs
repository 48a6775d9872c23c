//! `--with-repair`: compares the same load with and without a concurrent repair, and with and without the
//! governor, which throttles repair in favour of client requests.
//!
//! The repair is the worst case, called a fill: an empty node joins and copies all data from the node under
//! load.

use std::time::Duration;

use client::{Client, RepairOutcome, RepairSession};
use tokio::time::{Instant, sleep};

use super::args::{Durability, LoadArgs};
use super::report::{PhaseReport, RepairStats, round_to_hundredths};
use crate::bench::measure::{Measurement, measure, per_second};
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;
use crate::output;

/// Node 0 receives the load. Node 1 is filled without load, node 2 under load with the governor, and node 3
/// under load without the governor.
pub(super) const WITH_REPAIR_NODES: usize = 4;

const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time limit for the fill without load.
const FILL_TIMEOUT: Duration = Duration::from_secs(900);

/// The time limit for the first repair session to start.
const SESSION_START_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run_with_repair(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<(), CliError> {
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
