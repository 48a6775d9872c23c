//! `mangrove secret`: cluster secrets, made.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueHint};

use super::error::CliError;
use super::output;
use crate::secret::Secret as ClusterSecret;

/// Make a cluster secret, which a node needs to join
#[derive(Debug, Args)]
pub(crate) struct SecretArgs {
    #[command(subcommand)]
    what: SecretCommand,
}

#[derive(Debug, Subcommand)]
enum SecretCommand {
    New(NewSecretArgs),
}

/// Make a new secret, and print it or write it to a file
///
/// Give the file to every node of the cluster, as --secret-file. Anyone who has it can join, read and write.
#[derive(Debug, Args)]
struct NewSecretArgs {
    /// The file to write, readable only for its owner. An existing file is not changed [default: stdout]
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    file: Option<PathBuf>,
}

pub(crate) fn run(arguments: SecretArgs) -> Result<(), CliError> {
    let SecretCommand::New(NewSecretArgs { file }) = arguments.what;
    let Some(path) = file else { return output::print(ClusterSecret::random().encode() + "\n") };
    match write_new_secret(&path) {
        Ok(()) => {
            output::print_stderr(&format!(
                "wrote {path}; copy it to every node, and start them with: mangrove serve --secret-file {path}",
                path = path.display()
            ));
            Ok(())
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(CliError::Refused(format!(
            "{} is there already, and was left as it is: name another file",
            path.display()
        ))),
        Err(error) => Err(CliError::Refused(format!("{} cannot be written: {error}", path.display()))),
    }
}

/// Writes a new secret to a file that is not there yet, for its owner alone.
pub(crate) fn write_new_secret(path: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{}", ClusterSecret::random().encode())?;
    file.sync_all()
}
