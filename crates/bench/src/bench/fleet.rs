//! `mangrove bench fleet`: measures followers, and the start of many members, on local processes.
//!
//! The names and units of the result rows must stay stable, because scripts match on them in the `--json`
//! output.

mod affinity;
mod agents;
mod args;
mod catch_up;
mod cluster_size;
mod fill;
mod idle;
mod load;
mod members;
mod memory;
mod nodes;
mod proxy;
mod recovery;
mod reports;
mod roster;
mod scope;
mod thin_link;

use std::future::Future;
use std::pin::{Pin, pin};

pub(crate) use self::args::FleetArgs;
use self::args::Part;
use self::nodes::Fleet;
use super::scenario::report::{Reporter, RowSink};
use super::{run_until_interrupted, work_dir};
use crate::error::CliError;

/// The number of members in the parts `fill`, `idle` and `load`.
const MEMBER_COUNT: usize = 3;

/// The requested limit on open files. The benchmark holds several files for each node, and the usual soft
/// limit is 1,024.
const OPEN_FILES: u64 = 16_384;

/// Runs the selected parts. If a part fails, prints the results so far and returns the error.
pub(crate) async fn run(
    arguments: &FleetArgs,
    stop_signal: impl Future<Output = ()>,
) -> Result<(), CliError> {
    arguments.validate()?;
    work_dir::check_work_dir(arguments.dir.as_deref(), arguments.disk_bytes())?;
    // If the limit stays too low, starting a node fails with an error that says so.
    let _ = rlimit::increase_nofile_limit(OPEN_FILES);
    let mut runner = Runner { arguments, stop_signal: pin!(stop_signal) };
    let mut reporter = Reporter::new("fleet, one machine", arguments.json);
    let result = run_parts(&mut runner, &mut |row| reporter.add(row)).await;
    result.and(reporter.finish())
}

async fn run_parts(runner: &mut Runner<'_>, emit: RowSink<'_>) -> Result<(), CliError> {
    let arguments = runner.arguments;
    if arguments.includes(Part::Fill) || arguments.includes(Part::Idle) {
        let fill_and_idle = async |fleet: &mut Fleet| {
            let fill = fill::fill_followers(fleet, arguments).await?;
            if arguments.includes(Part::Fill) {
                emit(fill)?;
                fill::measure_write_latency(fleet, arguments, emit).await?;
            }
            if arguments.includes(Part::Idle) {
                idle::measure(fleet, arguments, emit).await?;
            }
            Ok(())
        };
        runner.with_fleet(MEMBER_COUNT, arguments.followers.into(), fill_and_idle).await?;
    }
    if arguments.includes(Part::Load) {
        load::measure(runner, emit).await?;
    }
    if arguments.includes(Part::CatchUp) {
        let measure = async |fleet: &mut Fleet| catch_up::measure(fleet, arguments, emit).await;
        runner.with_fleet(catch_up::MEMBER_COUNT, 1, measure).await?;
    }
    if arguments.includes(Part::Members) {
        members::measure(runner, emit).await?;
    }
    if arguments.includes(Part::Memory) {
        runner.with_fleet(1, 2, async |fleet| memory::measure(fleet, arguments, emit).await).await?;
    }
    if arguments.includes(Part::ThinLink) {
        thin_link::measure(runner, emit).await?;
    }
    if arguments.includes(Part::Roster) {
        runner
            .with_fleet(MEMBER_COUNT, 1, async |fleet| roster::measure(fleet, arguments, emit).await)
            .await?;
    }
    if arguments.includes(Part::Scope) {
        runner.with_fleet(1, 1, async |fleet| scope::measure(fleet, arguments, emit).await).await?;
    }
    if arguments.includes(Part::Recovery) {
        runner.with_fleet(1, 1, async |fleet| recovery::measure(fleet, arguments, emit).await).await?;
    }
    if arguments.includes(Part::Bundle) || arguments.includes(Part::IdleAgent) {
        runner
            .with_fleet(MEMBER_COUNT, 0, async |fleet| agents::measure(fleet, arguments, emit).await)
            .await?;
    }
    if arguments.includes(Part::Reports) {
        runner
            .with_fleet(MEMBER_COUNT, 0, async |fleet| reports::measure(fleet, arguments, emit).await)
            .await?;
    }
    Ok(())
}

/// Gives each measurement a new fleet, and cleans up after it.
struct Runner<'a> {
    arguments: &'a FleetArgs,
    stop_signal: Pin<&'a mut dyn Future<Output = ()>>,
}

impl Runner<'_> {
    /// Runs `work` on a fleet whose nodes are not yet started. Afterwards, kills the nodes and removes their
    /// files, even if `work` failed or a stop signal interrupted it.
    async fn with_fleet<T>(
        &mut self,
        member_count: usize,
        follower_count: usize,
        work: impl AsyncFnOnce(&mut Fleet) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let mut fleet = Fleet::new(member_count, follower_count, self.arguments)?;
        let result = run_until_interrupted(self.stop_signal.as_mut(), work(&mut fleet)).await;
        fleet.nodes.kill_all().await;
        result
    }
}
