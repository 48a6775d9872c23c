//! `mangrove convert`: the data directory of a stopped node, kept by another engine from then on.

use std::path::PathBuf;
use std::time::Instant;

use clap::builder::PossibleValuesParser;
use clap::{Args, ValueHint};
use command::progress::StatusLine;
use storage::{Converted, DataDir, EngineKind, EngineOptions};

use super::error::CliError;
use super::output::{self, Colour, Screen, counted};
use crate::settings::Settings;

/// Have another storage engine keep the data of a node that is stopped
///
/// The data is copied beside the old, which needs as much room, and compared. Only then does it take the place of the old. If you
/// stop the command, nothing is lost: run it again.
#[derive(Debug, Args)]
pub(crate) struct Convert {
    /// The data directory
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    data_dir: PathBuf,

    /// The engine that is to keep it
    #[arg(value_name = "ENGINE", value_parser = PossibleValuesParser::new(EngineKind::ALL.map(EngineKind::name)))]
    engine: String,
}

pub(crate) fn run(arguments: &Convert) -> Result<(), CliError> {
    let shown = arguments.data_dir.display();
    let none = || {
        CliError::Refused(format!(
            "{shown} is no data directory with data in it: name the node's folder that has engine/ in it"
        ))
    };
    let to = EngineKind::ALL.into_iter().find(|kind| kind.name() == arguments.engine).unwrap_or_default();
    if !arguments.data_dir.join("node").is_file() {
        return Err(none());
    }
    let dir = DataDir::lock(&arguments.data_dir).map_err(|error| CliError::Refused(error.to_string()))?;
    let from = EngineKind::of(&dir.engine()).ok_or_else(none)?;
    if from == to {
        return output::print(format!("{shown} is kept by {} already\n", to.name()));
    }
    let options = EngineOptions { cache_bytes: Settings::default().cache_memory, ..EngineOptions::default() };
    let (began, mut progress) = (Instant::now(), StatusLine::new(1 << 32, false));
    let mut show = |done: Converted| progress.show(done.part, || counted(done.rows, "row", "rows"));
    let converted = storage::convert(&dir.engine(), to, &options, &mut show);
    drop(progress);
    let Converted { rows, .. } = converted.map_err(|error| {
        let keeps = EngineKind::of(&dir.engine()).unwrap_or(from).name();
        CliError::Failed(format!("{shown} has all its data, kept by {keeps}: {error}"))
    })?;
    let line = format!(
        "{shown} is kept by {} now: {} copied and compared in {:.1} s",
        to.name(),
        counted(rows, "row", "rows"),
        began.elapsed().as_secs_f64()
    );
    output::print(format!("{}\n", Screen::stdout().paint(Colour::Green, &line)))
}
