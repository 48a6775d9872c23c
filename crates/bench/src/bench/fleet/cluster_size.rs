//! The second half of the part `members`: what a member costs in a large cluster compared with a small one, and whether the
//! large one stays whole while its members restart.

use std::collections::BTreeMap;
use std::time::Duration;

use command::usage;
use tokio::time::{Instant, sleep, sleep_until};

use super::Runner;
use super::args::FleetArgs;
use super::fill::time_writes;
use super::idle::pause;
use super::nodes::{Fleet, put_value};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::error::CliError;
use crate::output;

/// The longest wait before the idle measurement. By then, sessions have slowed down and unused connections are closed.
const SETTLE_DELAY: Duration = Duration::from_secs(120);
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const VALUE_BYTES: usize = 100;
/// One member is stopped for this number of writes, and then runs again for as many before the next one is stopped.
const WRITES_PER_OUTAGE: u64 = 50;
/// For this long after a member was started again, the others may still report its outage.
const DETECTION_TIME_MAX: Duration = Duration::from_secs(20);

/// The names of the rows for the small cluster, the large one and their ratio, and the unit, for each field of [`Cost`].
const ROWS: [([&str; 3], &str); 4] = [
    (["sockets, small cluster", "sockets, large cluster", "sockets ratio"], "a member"),
    (["idle traffic, small cluster", "idle traffic, large cluster", "idle traffic ratio"], "B/s a member"),
    (["idle CPU, small cluster", "idle CPU, large cluster", "idle CPU ratio"], "ms/s a member"),
    (
        ["write on all members, small cluster", "write on all members, large cluster", "write latency ratio"],
        "ms (median)",
    ),
];

/// The mean cost of one member, and the median time until a write is on all.
#[derive(Clone, Copy)]
struct Cost {
    sockets: f64,
    idle_bytes_per_second: f64,
    idle_cpu_ms_per_second: f64,
    write_ms: f64,
}

impl Cost {
    fn values(self) -> [f64; 4] {
        [self.sockets, self.idle_bytes_per_second, self.idle_cpu_ms_per_second, self.write_ms]
    }
}

pub(super) async fn measure(runner: &mut Runner<'_>, emit: RowSink<'_>) -> Result<(), CliError> {
    let arguments = runner.arguments;
    let [small_size, large_size] = arguments.compared_cluster_sizes();
    let small = runner.with_fleet(small_size, 0, async |fleet| measure_cost(fleet, arguments).await).await?;
    runner
        .with_fleet(large_size, 0, async |fleet| {
            let large = measure_cost(fleet, arguments).await?;
            for ((names, unit), (small, large)) in
                ROWS.into_iter().zip(small.values().into_iter().zip(large.values()))
            {
                let [small_name, large_name, ratio_name] = names;
                emit(ResultRow::new(small_name, small, unit).with_note(format!("{small_size} members")))?;
                emit(ResultRow::new(large_name, large, unit).with_note(format!("{large_size} members")))?;
                emit(ResultRow::new(ratio_name, large / small, "times"))?;
            }
            write_during_restarts(fleet, arguments, emit).await
        })
        .await
}

async fn measure_cost(fleet: &mut Fleet, arguments: &FleetArgs) -> Result<Cost, CliError> {
    let member_count = fleet.members.len() as f64;
    let started_at = Instant::now();
    fleet.nodes.enable_secret()?;
    fleet.start_members_in_turn().await?;
    output::print_stderr(&format!(
        "{member_count} members are ready after {:.0} s",
        started_at.elapsed().as_secs_f64()
    ));

    let window = Duration::from_secs(arguments.idle_seconds);
    pause("letting the members settle", SETTLE_DELAY.min(window)).await;
    let cpu_before = fleet.nodes.sample_cpu();
    let bytes_before = usage::loopback_bytes().unwrap_or(0);
    let measured_from = Instant::now();
    pause("measuring the idle members", window).await;
    let member_seconds = member_count * measured_from.elapsed().as_secs_f64();
    let bytes = usage::loopback_bytes().unwrap_or(0).saturating_sub(bytes_before);
    let cpu_time = fleet.nodes.cpu_time_since(&cpu_before);
    let sockets: usize =
        fleet.members.clone().filter_map(|index| usage::socket_count(fleet.nodes.pid(index)?)).sum();
    fleet.nodes.ensure_none_exited()?;

    let latencies = time_writes(fleet, fleet.members.clone(), arguments.writes).await?;
    Ok(Cost {
        sockets: sockets as f64 / member_count,
        idle_bytes_per_second: bytes as f64 / member_seconds,
        idle_cpu_ms_per_second: cpu_time.as_secs_f64() * 1_000.0 / member_seconds,
        write_ms: latencies.median(),
    })
}

/// Writes at all members in turn, while one after another is killed or stopped, and started again.
async fn write_during_restarts(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    output::print_stderr(&format!("writing and restarting members for {} s", arguments.restart_seconds));
    let started_at = Instant::now();
    let member_count = fleet.members.len();
    let mut downs = FalseDowns::default();
    downs.read_logs(fleet);
    let mut write_count = 0;
    let mut restart_count = 0;
    while started_at.elapsed().as_secs() < arguments.restart_seconds {
        let victim = restart_count % member_count;
        match restart_count % 2 {
            0 => fleet.nodes.kill(victim).await?,
            _ => fleet.nodes.stop(victim).await?,
        }
        downs.excused_until.insert(fleet.nodes.name(victim)?, None);
        write_beside(victim, &mut write_count, fleet).await?;
        fleet.start_member_with_few_seeds(victim)?;
        downs.excused_until.insert(fleet.nodes.name(victim)?, Some(Instant::now() + DETECTION_TIME_MAX));
        write_beside(victim, &mut write_count, fleet).await?;
        fleet.nodes.wait_ready(victim).await?;
        downs.read_logs(fleet);
        restart_count += 1;
    }
    let stopped_at = Instant::now();
    let keys = fleet.wait_members_identical().await?.keys;
    let seconds = stopped_at.elapsed().as_secs_f64();
    if keys != write_count + arguments.writes {
        return Err(CliError::Failed(format!(
            "the members have {keys} keys after {} writes",
            write_count + arguments.writes
        )));
    }
    sleep(WRITE_INTERVAL).await;
    downs.read_logs(fleet);
    let note = format!("{member_count} members, after {write_count} writes and {restart_count} restarts");
    emit(ResultRow::new("equal roots after restarts", seconds, "s").with_note(note))?;
    emit(
        ResultRow::new("running members declared down", downs.count as f64, "")
            .with_note("since the first start"),
    )
}

/// Writes `WRITES_PER_OUTAGE` new keys at members other than `victim`.
async fn write_beside(victim: usize, write_count: &mut u64, fleet: &Fleet) -> Result<(), CliError> {
    let member_count = fleet.members.len();
    for _ in 0..WRITES_PER_OUTAGE {
        let next_at = Instant::now() + WRITE_INTERVAL;
        let writer = (victim + 1 + *write_count as usize % (member_count - 1)) % member_count;
        put_value(&fleet.client(writer)?, &format!("restarts/{write_count}"), *write_count, VALUE_BYTES)
            .await?;
        *write_count += 1;
        sleep_until(next_at).await;
    }
    Ok(())
}

/// Counts and prints the log lines that declare a running member down.
#[derive(Default)]
struct FalseDowns {
    /// The members that were stopped, and the time until which their outage may be reported. `None` means that it lasts.
    excused_until: BTreeMap<String, Option<Instant>>,
    count: usize,
}

impl FalseDowns {
    fn read_logs(&mut self, fleet: &mut Fleet) {
        for index in fleet.members.clone() {
            for line in fleet.nodes.last_log_lines(index, usize::MAX) {
                if member_declared_down(&line).is_some_and(|name| !self.excused_until.contains_key(name)) {
                    output::print_stderr(&format!("n{} logged: {line}", index + 1));
                    self.count += 1;
                }
            }
        }
        self.excused_until.retain(|_, until| until.is_none_or(|until| Instant::now() < until));
    }
}

fn member_declared_down(log_line: &str) -> Option<&str> {
    let (message, member) = log_line.rsplit_once("member=")?;
    message.trim_end().ends_with(" down").then(|| member.trim())
}
