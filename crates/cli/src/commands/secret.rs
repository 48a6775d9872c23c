//! `mangrove secret`: generates cluster secrets.

use std::io::ErrorKind;
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};
use command::error::CliError;
use command::output;
use transport::secret::Secret;

use crate::formats::secret_file::write_new_secret;

/// Generate a cluster secret, which nodes need in order to join
#[derive(Debug, Args)]
pub(crate) struct SecretArgs {
    #[command(subcommand)]
    command: SecretCommand,
}

#[derive(Debug, Subcommand)]
enum SecretCommand {
    New(NewSecretArgs),
}

/// Generate a new secret, and print it or write it to a file
///
/// Pass the file to every node of the cluster with --secret-file. Anyone who has it can join, read and write.
#[derive(Debug, Args)]
struct NewSecretArgs {
    /// The file to create, readable only by its owner. An existing file is never overwritten [default:
    /// stdout]
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    file: Option<PathBuf>,
}

pub(crate) fn run(arguments: SecretArgs) -> Result<(), CliError> {
    let SecretCommand::New(NewSecretArgs { file }) = arguments.command;
    let Some(path) = file else { return output::print(Secret::random().encode() + "\n") };
    match write_new_secret(&path) {
        Ok(()) => {
            output::print_stderr(&format!(
                "wrote {path}; give it to every node of a new cluster with --secret-file {path}. A running cluster must \
                 first accept both secrets (docs/operate/credentials.md#replace-the-secret)",
                path = path.display()
            ));
            Ok(())
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(CliError::Refused(format!(
            "{} already exists and was not changed: choose another file",
            path.display()
        ))),
        Err(error) => Err(CliError::Refused(format!("{} cannot be written: {error}", path.display()))),
    }
}
