//! `mangrove bench`: load, repair and fleet benchmarks, run against real node processes over HTTP.

pub mod clients;
pub mod connection;
mod dataset;
mod fill;
mod fleet;
pub mod foreground;
mod history;
mod load;
mod measure;
mod nodes;
mod repair;
mod scenario;
pub mod stats;
mod work_dir;

use std::future::Future;

use clap::{Args, Subcommand};
use client::{Client, Credentials};
use futures_util::future::LocalBoxFuture;

use super::error::CliError;
use super::signals::StopSignals;

/// Benchmark request throughput, the costs of repair and history, and a fleet of followers
#[derive(Debug, Args)]
pub struct BenchArgs<C: Args> {
    #[command(subcommand)]
    command: BenchCommand<C>,
}

// `C` has the options for credentials, which the program shares among all of its commands.
#[derive(Debug, Subcommand)]
enum BenchCommand<C: Args> {
    Repair {
        #[command(flatten)]
        arguments: Box<repair::RepairArgs>,
        #[command(flatten)]
        credentials: C,
    },
    Load {
        #[command(flatten)]
        arguments: Box<load::LoadArgs>,
        #[command(flatten)]
        credentials: C,
    },
    Fleet(Box<fleet::FleetArgs>),
    History(history::HistoryArgs),
}

/// A benchmark whose credentials have been read. It is not generic, so that this crate compiles its code.
pub struct Benchmark(BenchmarkKind);

enum BenchmarkKind {
    Repair(Box<repair::RepairArgs>, Credentials),
    Load(Box<load::LoadArgs>, Credentials),
    Fleet(Box<fleet::FleetArgs>),
    History(history::HistoryArgs),
}

impl<C: Args> BenchArgs<C> {
    /// Calls `read` if the benchmark can use an existing cluster.
    ///
    /// # Errors
    /// Returns the error of `read`.
    pub fn into_benchmark(self, read: fn(C) -> Result<Credentials, CliError>) -> Result<Benchmark, CliError> {
        Ok(Benchmark(match self.command {
            BenchCommand::Repair { arguments, credentials } => {
                BenchmarkKind::Repair(arguments, read(credentials)?)
            }
            BenchCommand::Load { arguments, credentials } => {
                BenchmarkKind::Load(arguments, read(credentials)?)
            }
            BenchCommand::Fleet(arguments) => BenchmarkKind::Fleet(arguments),
            BenchCommand::History(arguments) => BenchmarkKind::History(arguments),
        }))
    }
}

/// Runs the selected benchmark. A stop signal aborts it and kills any nodes that it started.
///
/// The future is boxed so that this crate compiles it, and not the caller's.
#[inline(never)]
pub fn run(benchmark: Benchmark) -> LocalBoxFuture<'static, Result<(), CliError>> {
    Box::pin(run_benchmark(benchmark.0))
}

async fn run_benchmark(benchmark: BenchmarkKind) -> Result<(), CliError> {
    // Install the handlers before starting any child, so that an early signal cannot leave nodes running.
    let mut signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("cannot install signal handlers: {error}")))?;
    let stop_signal = async move { signals.next().await };
    match benchmark {
        BenchmarkKind::Repair(arguments, credentials) => {
            repair::run(*arguments, &credentials, stop_signal).await
        }
        BenchmarkKind::Load(arguments, credentials) => load::run(*arguments, &credentials, stop_signal).await,
        BenchmarkKind::History(arguments) => history::run(&arguments, stop_signal).await,
        BenchmarkKind::Fleet(arguments) => fleet::run(&arguments, stop_signal).await,
    }
}

/// Runs `work`, or returns an error if `stop_signal` completes first. In both cases, the caller must then
/// stop the nodes that it started and remove their directories.
async fn run_until_interrupted<T>(
    stop_signal: impl Future<Output = ()>,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        result = work => result,
        () = stop_signal => Err(CliError::Failed("interrupted by a signal".to_owned())),
    }
}

/// Returns the key count if all nodes report the same Merkle root, or `None` if the roots differ.
async fn key_count_if_converged(nodes: &[Client]) -> Result<Option<u64>, CliError> {
    let (mut first_root, mut key_count) = (None, 0);
    for node in nodes {
        let status = node.cluster().await?;
        key_count = status.keys;
        if *first_root.get_or_insert_with(|| status.root.clone()) != status.root {
            return Ok(None);
        }
    }
    Ok(Some(key_count))
}
