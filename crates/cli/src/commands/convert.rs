//! The arguments of `mangrove convert`. The `node` crate runs the conversion.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{Args, ValueHint};
use storage::EngineKind;

/// Convert the data of a stopped node to another storage engine, or compact it
///
/// The data is copied to a new store next to the old one, which requires enough free space for the live data.
/// The copy replaces the old store only after it has been verified. If the command is interrupted, nothing is
/// lost: run it again. When run as root, it switches to the user who owns the data.
#[derive(Debug, Args)]
pub struct ConvertArgs {
    /// The data directory
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: PathBuf,

    /// The target storage engine
    #[arg(value_name = "ENGINE", value_parser = PossibleValuesParser::new(EngineKind::ALL.map(EngineKind::name)))]
    pub engine: String,

    /// Rewrite the store even if the engine stays the same, to return unused space to the file system
    #[arg(long)]
    pub compact: bool,

    /// Internal. Set when the command restarts itself as the owner of the data, with DIR as its working
    /// directory
    #[arg(long, hide = true)]
    pub as_owner: bool,
}
