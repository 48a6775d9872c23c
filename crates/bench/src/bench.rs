//! `mangrove bench`: what nodes carry and what repair costs, measured on real processes over HTTP.

mod connection;
mod dataset;
mod fill;
mod load;
mod measure;
mod nodes;
mod repair;
mod scenario;

use std::future::Future;

use clap::{Args, Subcommand};
use client::Client;
use command::progress;

use super::error::CliError;
use super::signals::StopSignals;

/// Measure: the load that nodes carry, and what repair costs
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    Repair(Box<repair::RepairArgs>),
    Load(Box<load::LoadArgs>),
}

/// Measures what was asked for. A signal ends it, and the nodes that it started.
pub async fn run(arguments: BenchArgs) -> Result<(), CliError> {
    // Before the first child: a signal in between must not leave nodes behind.
    let mut signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("signals cannot be listened for: {error}")))?;
    let interrupted = async move { signals.next().await };
    match arguments.command {
        BenchCommand::Repair(arguments) => repair::run(*arguments, interrupted).await,
        BenchCommand::Load(arguments) => load::run(*arguments, interrupted).await,
    }
}

/// The work's outcome, or a refusal to go on once a signal came. Nodes and folders belong to the caller, which
/// ends and removes them either way.
async fn run_until_interrupted<T>(
    interrupted: impl Future<Output = ()>,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        result = work => result,
        () = interrupted => Err(CliError::Failed("stopped by a signal before the end".to_owned())),
    }
}

// Whether nodes hold the same.

/// Whether all nodes show the same root; gives back how many keys they hold.
async fn key_count_if_converged(nodes: &[Client]) -> Result<Option<u64>, CliError> {
    let (mut root, mut keys) = (None, 0);
    for node in nodes {
        let status = node.cluster().await?;
        keys = status.keys;
        if *root.get_or_insert_with(|| status.root.clone()) != status.root {
            return Ok(None);
        }
    }
    Ok(Some(keys))
}
