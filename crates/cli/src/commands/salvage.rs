//! The arguments of `mangrove salvage`. The `node` crate runs the command.

use std::path::PathBuf;

use clap::{Args, ValueHint};

/// Export the readable keys of a stopped member or follower, even if its store is damaged
///
/// The directory is not changed. Exits with 3 if keys may be missing or outdated, and names those that it can.
#[derive(Debug, Args)]
pub struct SalvageArgs {
    /// The data directory, or a store that the node has moved aside in it: engine.damaged.N or replica.damaged
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: PathBuf,

    /// The new export. Its directory also needs space for a temporary copy of the store
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}
