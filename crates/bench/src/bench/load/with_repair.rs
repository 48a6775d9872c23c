//! `--with-repair`: measures the same load without a repair, during a throttled repair, and during an
//! unthrottled repair. The governor is the component that throttles repair in favour of client requests.
//!
//! The repair is always a *fill*: an empty node joins and copies all data from the node under load. This is
//! the worst case for clients.

use std::time::Duration;

use client::{RepairOutcome, RepairSession};
use tokio::time::{Instant, sleep};

use super::args::{Durability, LoadArgs};
use super::report::{MeasurementReport, RepairStats};
use crate::bench::foreground::WARM_UP_DELAY;
use crate::bench::measure::{LoadSpec, Measurement, StopCondition, measure, per_second};
use crate::bench::nodes::BenchCluster;
use crate::bench::stats::round_to_hundredths;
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
            arguments.report("full speed, no repair", &full_speed)?;
            ((full_speed.requests_per_second() / 2.0) as u64).max(1)
        }
    };
    let without_repair = measure(arguments.load_spec(hosts.clone(), Some(request_rate))).await?;
    arguments.report("fixed rate, no repair", &without_repair)?;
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
        measurement.stats.check_failures()?;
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
    flags.push("--consistency=local".to_owned());
    flags
}

/// Fills node 1 without any client load, and returns the rate in entries per second.
async fn measure_fill_without_load(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<f64, CliError> {
    nodes.start(1, &node_flags("on", arguments.durability))?;
    let fill = monitor_fill(nodes, 1, FILL_TIMEOUT).await?;
    if !fill.is_complete {
        return Err(CliError::Failed(format!("{} was not filled within {FILL_TIMEOUT:?}", nodes.name(1)?)));
    }
    nodes.kill(1).await?;
    Ok(per_second(fill.entries, fill.elapsed))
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
    let spec = arguments.load_spec(vec![nodes.host(0)?], Some(request_rate));
    let duration = spec.stop_condition.duration;
    measure(LoadSpec { stop_condition: StopCondition::after(WARM_UP_DELAY), ..spec.clone() }).await?;
    nodes.start(index, &node_flags(governor, arguments.durability))?;
    let stop_condition = StopCondition::after(SESSION_START_TIMEOUT + duration);
    let load = measure(LoadSpec { stop_condition: stop_condition.clone(), ..spec });
    let monitor = async { monitor_fill(nodes, index, duration).await.inspect(|_| stop_condition.stop()) };
    let (measurement, fill) = tokio::try_join!(load, monitor)?;
    let repair_stats = RepairStats {
        governor,
        entries: fill.entries,
        entries_per_second: round_to_hundredths(per_second(fill.entries, fill.elapsed)),
        bytes_per_second: round_to_hundredths(per_second(fill.bytes, fill.elapsed)),
        // The caller sets this field, because it knows the baseline rate.
        fraction_of_baseline_rate: 0.0,
        finished_during_load: fill.is_complete,
    };
    Ok((measurement, repair_stats))
}

/// The totals of node 0's sessions that have found differences or sent entries.
struct FillProgress {
    entries: u64,
    bytes: u64,
    elapsed: Duration,
    is_complete: bool,
}

/// Polls the fill of node `index` until it is complete, or until `duration` has passed since its first session began.
async fn monitor_fill(
    nodes: &mut BenchCluster,
    index: usize,
    duration: Duration,
) -> Result<FillProgress, CliError> {
    let (control_client, peer_name) = (nodes.client(0)?, nodes.name(index)?);
    let (start_deadline, mut started_at) = (Instant::now() + SESSION_START_TIMEOUT, None);
    loop {
        sleep(REPAIR_POLL_INTERVAL).await;
        let response = control_client.repairs().await;
        // The exit of a node explains a failed request better than the request's own error.
        nodes.ensure_none_exited()?;
        let mut sessions = response?.repairs;
        // `found` is the number of differing keys that the session found.
        sessions.retain(|session| session.peer == peer_name && session.sent + session.found > 0);
        if sessions.is_empty() {
            if Instant::now() < start_deadline {
                continue;
            }
            return Err(CliError::Failed(format!(
                "no repair with {peer_name} started within {SESSION_START_TIMEOUT:?}"
            )));
        }
        let is_complete = sessions.iter().any(|session| session.outcome == Some(RepairOutcome::Identical));
        if is_complete || started_at.get_or_insert_with(Instant::now).elapsed() >= duration {
            let sum = |count: fn(&RepairSession) -> u64| sessions.iter().map(count).sum::<u64>();
            return Ok(FillProgress {
                entries: sum(|session| session.sent),
                bytes: sum(RepairSession::bytes_total),
                elapsed: Duration::from_millis(sum(|session| session.elapsed_ms).max(1)),
                is_complete,
            });
        }
    }
}
