//! `mangrove init`: writes a sample settings file.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use command::output_file::{OutputFile, is_stdout};
use settings::setting;

use super::error::CliError;
use super::output;

/// Write a settings file for serve, with every setting explained
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The file to write, or - for stdout
    #[arg(value_name = "FILE", default_value = "mangrove.toml", value_hint = ValueHint::FilePath)]
    file: PathBuf,

    /// Overwrite an existing file
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(arguments: &InitArgs) -> Result<(), CliError> {
    let path = &arguments.file;
    if is_stdout(path) {
        return output::print(setting::sample_file());
    }
    write_sample_file(path, arguments.force)?;
    output::print_stderr(&format!(
        "wrote {path}; start a node with it: mangrove serve --config {path}",
        path = path.display()
    ));
    Ok(())
}

/// Writes the sample file atomically.
fn write_sample_file(path: &Path, force: bool) -> Result<(), CliError> {
    let write_error = |error: std::io::Error| match error.kind() {
        ErrorKind::AlreadyExists => CliError::Refused(format!(
            "{} already exists: choose another file, or pass --force",
            path.display()
        )),
        _ => CliError::Refused(format!("{} cannot be written: {error}", path.display())),
    };
    // The file contains no secrets, and the node may run as a different user, so it can be world-readable.
    let mut file = OutputFile::open(path, 0o666).map_err(|error| CliError::Refused(error.to_string()))?;
    file.write(setting::sample_file().as_bytes()).and_then(|()| file.commit(force)).map_err(write_error)
}
