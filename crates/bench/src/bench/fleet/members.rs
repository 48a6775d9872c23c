//! The part `members`: the CPU time until members that start together see each other alive and are ready, for
//! two cluster sizes. `cluster_size` has the rest of the part.

use command::usage::CpuSample;
use tokio::time::Instant;

use super::nodes::Fleet;
use super::{Runner, cluster_size};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::stats::Samples;
use crate::error::CliError;
use crate::output;

/// The cost of starting one cluster.
struct StartCost {
    /// The CPU time of all members together.
    cpu_seconds: f64,
    wall_seconds: f64,
}

pub(super) async fn measure(runner: &mut Runner<'_>, emit: RowSink<'_>) -> Result<(), CliError> {
    if CpuSample::read(std::process::id()).is_none() {
        output::print_stderr("skipping the part members: /proc does not report the CPU time of processes");
        return Ok(());
    }
    let (count, rounds) = (usize::from(runner.arguments.members), runner.arguments.rounds);
    let (mut smaller, mut larger) = (Vec::new(), Vec::new());
    for number in 1..=rounds {
        output::print_stderr(&format!(
            "starting {count} and {} members: round {number} of {rounds}",
            2 * count
        ));
        smaller.push(runner.with_fleet(count, 0, start_together).await?);
        larger.push(runner.with_fleet(2 * count, 0, start_together).await?);
    }
    let mut emit_median = |name, count: usize, costs: &[StartCost]| {
        let cpu: Samples = costs.iter().map(|cost| cost.cpu_seconds).collect();
        let wall: Samples = costs.iter().map(|cost| cost.wall_seconds).collect();
        let note = format!("{count} members, ready after {:.1} s; {}", wall.median(), cpu.describe_rounds(2));
        emit(ResultRow::new(name, cpu.median(), "s of CPU").with_note(note)).map(|()| cpu.median())
    };
    let smaller_cpu = emit_median("start of members", count, &smaller)?;
    let larger_cpu = emit_median("start of twice as many members", 2 * count, &larger)?;
    emit(ResultRow::new("start CPU ratio", larger_cpu / smaller_cpu, "times"))?;
    cluster_size::measure(runner, emit).await
}

async fn start_together(fleet: &mut Fleet) -> Result<StartCost, CliError> {
    let started_at = Instant::now();
    fleet.start_members().await?;
    let wall_seconds = started_at.elapsed().as_secs_f64();
    // Both figures are lower bounds: `total` is rounded down to ticks, and `since` omits exited threads.
    let cpu_time = |sample: &CpuSample| sample.total().max(sample.since(&CpuSample::default())).as_secs_f64();
    let cpu_seconds = fleet.nodes.sample_cpu().iter().map(cpu_time).sum();
    fleet.nodes.ensure_none_exited()?;
    Ok(StartCost { cpu_seconds, wall_seconds })
}
