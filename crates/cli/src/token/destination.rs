//! Prints a new access token, or writes it to a file.

use std::path::PathBuf;

use clap::{Args, ValueHint};
use client::{NewAccessToken, WithFollowRight, WithReportRight};
use command::output_file::OutputFile;

use super::describe_permissions;
use crate::error::CliError;
use crate::output::{self, sanitize};

#[derive(Debug, Args)]
pub(super) struct DestinationArgs {
    /// Write the token to this file, which stays unchanged if the command fails. A new file is readable only by its
    /// owner [default: stdout]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "json")]
    output: Option<PathBuf>,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(super) enum Destination {
    Stdout,
    Json,
    File(PathBuf, OutputFile),
}

impl DestinationArgs {
    /// Call this before creating the token, which would be lost if the file could not be opened.
    pub(super) fn open(self) -> Result<Destination, CliError> {
        let Some(path) = self.output else {
            return Ok(if self.json { Destination::Json } else { Destination::Stdout });
        };
        let file = OutputFile::open(&path, 0o600).map_err(|error| CliError::Refused(error.to_string()))?;
        Ok(Destination::File(path, file))
    }
}

impl Destination {
    pub(super) fn deliver(self, created: &WithReportRight<NewAccessToken>) -> Result<(), CliError> {
        let WithFollowRight { token: NewAccessToken { view, token }, follow } = &created.inner;
        let (name, text) = (&view.name, format!("{token}\n"));
        let location = match self {
            Self::Json => return output::print_json(created),
            Self::Stdout => {
                output::print(text)?;
                "this is the only time that its token is shown".to_owned()
            }
            Self::File(path, mut file) => {
                let path = path.display();
                file.write(text.as_bytes()).and_then(|()| file.commit(true)).map_err(|error| {
                    CliError::Failed(sanitize(&format!(
                        "{path} cannot be written: {error}; the new token is lost, so get another with: mangrove token rotate {name}"
                    )))
                })?;
                format!("its token is in {path}")
            }
        };
        let permissions = describe_permissions(view, *follow, created.report);
        output::print_stderr(&sanitize(&format!("{name} may {permissions}; {location}")));
        Ok(())
    }
}
