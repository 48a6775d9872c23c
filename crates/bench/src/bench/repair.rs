//! `mangrove bench repair`: measures the cost of repairing diverged nodes and compares it with the
//! theoretical minimum.
//!
//! A *case* is one combination of repair method, round-trip time, number of differing keys and divergence
//! pattern (`--shape`). Each case produces one row of output.

mod args;
mod chart;
mod conclusion;
mod divergence;
mod external;
mod fixed_segments;
mod local;
mod report;
mod restart;
mod results;
mod session;
#[cfg(test)]
mod test_support;

use std::future::Future;

pub(crate) use self::args::RepairArgs;
use self::args::build_plan;
use self::chart::render_svg;
use self::external::run_on_external_cluster;
use self::local::run_on_local_cluster;
use self::report::{LEGEND_WIDTH, emit_row, format_table};
use self::results::CaseResult;
use super::nodes::BenchCluster;
use super::{Credentials, run_until_interrupted, work_dir};
use crate::error::CliError;
use crate::output::{self, Screen};

/// A callback that receives the result of each completed case.
type RowSink<'a> = &'a mut dyn FnMut(CaseResult) -> Result<(), CliError>;

pub(crate) async fn run(
    arguments: RepairArgs,
    credentials: &Credentials,
    stop_signal: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let plan = build_plan(&arguments)?;
    let mut rows = Vec::new();
    let result = if arguments.cluster_urls.is_empty() {
        work_dir::check_work_dir(arguments.dir.as_deref(), plan.estimate_disk_bytes())?;
        let mut cluster = BenchCluster::new(plan.node_count, arguments.dir.as_deref())?;
        if let Some(engine) = &arguments.engine {
            cluster.add_common_flag("--engine", engine);
        }
        if arguments.secret {
            cluster.enable_secret()?;
        }
        let mut emit = |row: CaseResult| emit_row(&arguments, &mut rows, row);
        let result = match arguments.restart {
            Some(stop_kind) => restart::run(&mut cluster, &plan, stop_kind, &arguments, stop_signal).await,
            None => {
                run_until_interrupted(stop_signal, run_on_local_cluster(&mut cluster, &plan, &mut emit)).await
            }
        };
        cluster.kill_all().await;
        result
    } else {
        let mut emit = |row: CaseResult| emit_row(&arguments, &mut rows, row);
        let work = run_on_external_cluster(&arguments.cluster_urls, credentials, &plan, &mut emit);
        run_until_interrupted(stop_signal, work).await
    };
    // Print the completed cases even if a later case failed.
    if !arguments.json && !arguments.csv && !rows.is_empty() {
        let screen = Screen::stdout();
        let conclusion = screen.wrap(&conclusion::describe(&rows), LEGEND_WIDTH);
        output::print(format!("{conclusion}\n\n{}", format_table(screen, &rows)))?;
    }
    result?;
    if let Some(path) = &arguments.plot {
        std::fs::write(path, render_svg(&rows, &plan)).map_err(|error| {
            CliError::Failed(format!("the chart cannot be written to {}: {error}", path.display()))
        })?;
    }
    Ok(())
}
