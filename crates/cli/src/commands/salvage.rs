//! The arguments of `mangrove salvage`. The `node` crate runs the command.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueHint};
use command::error::CliError;

use crate::arguments::keys;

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

    /// Export only keys with this prefix, percent-encoded like keys. A follower with a scope needs one within it
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,

    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

impl SalvageArgs {
    /// Returns the decoded `--prefix`.
    pub fn prefix(&self) -> Result<Vec<u8>, CliError> {
        keys::parse_prefix(&self.prefix)
    }
}
