//! `--with-repair`: measures the same load without a repair, during a throttled repair, and during an
//! unthrottled repair. The governor is the component that throttles repair in favour of client requests.
//!
//! The repair is always a *fill*: an empty node joins and copies all data from the node under load. This is
//! the worst case for clients.

use std::time::Duration;

use client::{Client, RepairOutcome, RepairSession};
use tokio::time::{Instant, sleep};

use super::args::{Durability, LoadArgs};
use super::report::{MeasurementReport, RepairStats, round_to_hundredths};
use crate::bench::foreground::WARM_UP_DELAY;
use crate::bench::measure::{LoadSpec, Measurement, StopCondition, measure, per_second};
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;
use crate::output;

/// Node 0 serves the client load. The other nodes join one at a time and copy its data: node 1 without load,
/// node 2 under load with the governor on, and node 3 under load with the governor off.
pub(super) const WITH_REPAIR_NODE_COUNT: usize = 4;

const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time limit for the fill without load.
const FILL_TIMEOUT: Duration = Duration::from_secs(900);

/// The time limit for the first repair session to start.
const SESSION_START_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run_with_repair(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<(), CliError> {
    nodes.start_and_wait(0, &node_flags("on", arguments.durability)).await?;
    let hosts = vec![nodes.host(0)?];
    arguments.preload_keys(&hosts).await?;

    let baseline_repair_rate = measure_fill_without_load(nodes, arguments).await?;
    output::print_stderr(&format!("repair without load: {baseline_repair_rate:.0} entries per second"));
    let request_rate = match arguments.rate {
        Some(rate) => rate,
        None => {
            let full_speed = measure(arguments.load_spec(hosts.clone(), None)).await?;
            arguments.print_report(&MeasurementReport::new("full speed, no repair", &full_speed))?;
            ((full_speed.requests_per_second() / 2.0) as u64).max(1)
        }
    };
    let without_repair = measure(arguments.load_spec(hosts.clone(), Some(request_rate))).await?;
    arguments.print_report(&MeasurementReport::new("fixed rate, no repair", &without_repair))?;
    for (index, governor_setting) in [(2, "on"), (3, "off")] {
        if governor_setting == "off" {
            // Node 0 was started with the governor on, so it needs a restart.
            nodes.stop(0).await?;
            nodes.start_and_wait(0, &node_flags(governor_setting, arguments.durability)).await?;
        }
        let (measurement, mut repair_stats) =
            measure_fill_under_load(nodes, arguments, index, governor_setting, request_rate).await?;
        repair_stats.fraction_of_baseline_rate =
            round_to_hundredths(repair_stats.entries_per_second / baseline_repair_rate.max(1e-9));
        let name = format!("fixed rate, repair, governor {governor_setting}");
        arguments.print_report(&MeasurementReport::new(&name, &measurement).with_repair(repair_stats))?;
        nodes.kill(index).await?;
    }
    Ok(())
}

/// Returns the flags of a node. Rumors (the gossip of new writes) and periodic anti-entropy are disabled, so
/// that only the fill replicates data.
fn node_flags(governor_setting: &str, durability: Durability) -> Vec<String> {
    let fixed_flags =
        ["--anti-entropy", "off", "--rumors", "off", "--repair-governor", governor_setting, "--durability"];
    let mut flags: Vec<String> = fixed_flags.map(str::to_owned).to_vec();
    flags.push(durability.as_str().to_owned());
    flags
}

/// Fills node 1 without any client load, and returns the rate in entries per second.
async fn measure_fill_without_load(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<f64, CliError> {
    nodes.start(1, &node_flags("on", arguments.durability))?;
    let control_client = nodes.client(0)?;
    let peer_name = nodes.name(1)?;
    // Start counting towards `FILL_TIMEOUT` only once the transfer has started.
    wait_for_transfer_sessions(&control_client, &peer_name).await?;
    let started_at = Instant::now();
    while !wait_for_transfer_sessions(&control_client, &peer_name).await?.iter().any(ended_in_sync) {
        if started_at.elapsed() > FILL_TIMEOUT {
            return Err(CliError::Failed(format!("{peer_name} was not filled within {FILL_TIMEOUT:?}")));
        }
        sleep(REPAIR_POLL_INTERVAL).await;
    }
    let sessions = wait_for_transfer_sessions(&control_client, &peer_name).await?;
    let entries: u64 = sessions.iter().map(|session| session.sent).sum();
    let millis: u64 = sessions.iter().map(|session| session.elapsed_ms).sum();
    nodes.kill(1).await?;
    Ok(per_second(entries, Duration::from_millis(millis.max(1))))
}

fn ended_in_sync(session: &RepairSession) -> bool {
    session.outcome == Some(RepairOutcome::Identical)
}

/// Waits until a repair session with `peer` has found differences or sent entries, and returns all such
/// sessions. Once the transfer has started, this returns immediately, so callers also use it to poll.
async fn wait_for_transfer_sessions(
    control_client: &Client,
    peer: &str,
) -> Result<Vec<RepairSession>, CliError> {
    let deadline = Instant::now() + SESSION_START_TIMEOUT;
    loop {
        let mut sessions = control_client.repairs().await?.repairs;
        // `found` is the number of differing keys that the session found.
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

/// Runs the load while node `index` joins and copies all data. The measurement begins with the start of that node, and
/// ends when the fill has finished or has run for the duration of a measurement.
async fn measure_fill_under_load(
    nodes: &mut BenchCluster,
    arguments: &LoadArgs,
    index: usize,
    governor: &'static str,
    request_rate: u64,
) -> Result<(Measurement, RepairStats), CliError> {
    let (control_client, peer_name) = (nodes.client(0)?, nodes.name(index)?);
    let spec = arguments.load_spec(vec![nodes.host(0)?], Some(request_rate));
    let duration = spec.stop_condition.duration;
    measure(LoadSpec { stop_condition: StopCondition::after(WARM_UP_DELAY), ..spec.clone() }).await?;
    nodes.start(index, &node_flags(governor, arguments.durability))?;
    let stop_condition = StopCondition::after(SESSION_START_TIMEOUT + duration);
    let spec = LoadSpec { stop_condition: stop_condition.clone(), ..spec };
    let monitor_repair = async {
        let before = sum_entries_and_bytes(&wait_for_transfer_sessions(&control_client, &peer_name).await?);
        let started_at = Instant::now();
        loop {
            sleep(REPAIR_POLL_INTERVAL).await;
            let sessions = wait_for_transfer_sessions(&control_client, &peer_name).await?;
            let is_fill_complete = sessions.iter().any(ended_in_sync);
            if is_fill_complete || started_at.elapsed() >= duration {
                stop_condition.stop();
                return Ok((
                    before,
                    sum_entries_and_bytes(&sessions),
                    started_at.elapsed(),
                    is_fill_complete,
                ));
            }
        }
    };
    let (measurement, progress) = tokio::try_join!(measure(spec), monitor_repair)?;
    let ((entries_before, bytes_before), (entries_after, bytes_after), elapsed, finished_during_load) =
        progress;
    let entries = entries_after.saturating_sub(entries_before);
    let bytes = bytes_after.saturating_sub(bytes_before);
    let repair_stats = RepairStats {
        governor,
        entries,
        entries_per_second: round_to_hundredths(per_second(entries, elapsed)),
        bytes_per_second: round_to_hundredths(per_second(bytes, elapsed)),
        // The caller sets this field, because it knows the baseline rate.
        fraction_of_baseline_rate: 0.0,
        finished_during_load,
    };
    Ok((measurement, repair_stats))
}

/// Returns the total number of entries sent and bytes transferred in `sessions`.
fn sum_entries_and_bytes(sessions: &[RepairSession]) -> (u64, u64) {
    let entries = sessions.iter().map(|session| session.sent).sum();
    (entries, sessions.iter().map(RepairSession::bytes_total).sum())
}
