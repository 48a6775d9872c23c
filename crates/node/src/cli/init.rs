//! `mangrove init`: a settings file to begin with.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use command::output_file::{OutputFile, is_stdout};

use super::error::CliError;
use super::output;
use crate::settings::setting;

/// Write a settings file for serve, with every setting explained
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The file to write; - is stdout
    #[arg(value_name = "FILE", default_value = "mangrove.toml", value_hint = ValueHint::FilePath)]
    file: PathBuf,

    /// Replace a file that is there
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

/// Writes the whole file or none of it.
fn write_sample_file(path: &Path, force: bool) -> Result<(), CliError> {
    let write_error = |error: std::io::Error| match error.kind() {
        ErrorKind::AlreadyExists => CliError::Refused(format!(
            "{} is there already: name another file, or add --force",
            path.display()
        )),
        _ => CliError::Refused(format!("{} cannot be written: {error}", path.display())),
    };
    // Readable for the user that the node will run as; it holds no secrets.
    let mut file = OutputFile::open(path, 0o666).map_err(CliError::Refused)?;
    file.write(setting::sample_file().as_bytes()).and_then(|()| file.commit(force)).map_err(write_error)
}
