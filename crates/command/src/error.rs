//! The error type of CLI commands, and the process exit codes.

use std::io;

/// The reason why a command did not complete.
#[derive(Debug)]
pub enum CliError {
    /// The command was not attempted, because its arguments or environment are invalid. An inconclusive
    /// comparison is also reported this way. Exit code 2.
    Refused(String),
    /// The command was attempted and failed. Exit code 1.
    Failed(String),
    /// The command finished, but deliberately skipped some items. Exit code 3.
    Partial(String),
    /// A check or comparison had a negative result, which the command has already printed. Exit code 1.
    CheckFailed,
    /// The process that reads the output has closed the pipe, as in `mangrove list | head`. Exit code 0.
    BrokenPipe,
    /// The command has exit codes of its own, or passes on that of another program.
    Exit { code: u8, message: Option<String> },
}

impl CliError {
    /// Returns the message to print to stderr, if any.
    pub fn message(&self) -> Option<String> {
        match self {
            Self::Refused(text) | Self::Failed(text) | Self::Partial(text) => Some(text.clone()),
            Self::CheckFailed | Self::BrokenPipe => None,
            Self::Exit { message, .. } => message.clone(),
        }
    }

    /// Returns the process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Refused(_) => EXIT_REFUSED,
            Self::Failed(_) | Self::CheckFailed => EXIT_FAILED,
            Self::Partial(_) => EXIT_PARTIAL,
            Self::BrokenPipe => 0,
            Self::Exit { code, .. } => *code,
        }
    }

    /// Changes the exit code of a failure from 1 to 2. Commands that compare data follow diff(1): 1 means
    /// that the data differs, and 2 means that the comparison could not be made.
    pub fn into_inconclusive(self) -> Self {
        match self {
            Self::Failed(text) => Self::Refused(text),
            other => other,
        }
    }

    /// Converts an error from writing the command's output.
    pub fn from_output_error(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::BrokenPipe;
        }
        Self::Failed(format!("cannot write the output: {error}"))
    }
}

/// The exit code when a request or a node failed.
pub const EXIT_FAILED: u8 = 1;

/// The exit code when the command was not attempted, for example because of invalid arguments or settings, or
/// because another process is using the data directory or a port.
pub const EXIT_REFUSED: u8 = 2;

/// The exit code when the command finished, but skipped some items and reported them.
pub const EXIT_PARTIAL: u8 = 3;

/// The exit code when `mangrove lock` has not run its command. This is `EX_TEMPFAIL` of `sysexits.h`.
pub const EXIT_LOCK_NOT_OBTAINED: u8 = 75;

/// The exit code when `mangrove lock` has lost its lock while its command ran.
pub const EXIT_LOCK_LOST: u8 = 76;

/// The exit code when a second signal aborted a slow shutdown.
pub const EXIT_INTERRUPTED: u8 = 130;

/// All exit codes with their descriptions, for the help text and the docs.
pub const EXIT_CODES: [(u8, &str); 7] = [
    (0, "success"),
    (EXIT_FAILED, "failed, or the result is negative (key not found, condition not met, node not ready)"),
    (EXIT_REFUSED, "not attempted (bad argument, setting, port or directory), or the result is inconclusive"),
    (EXIT_PARTIAL, "partial success: files or keys were skipped; the output lists them with reasons"),
    (EXIT_LOCK_NOT_OBTAINED, "mangrove lock did not obtain the lock"),
    (EXIT_LOCK_LOST, "mangrove lock lost the lock while its command ran"),
    (EXIT_INTERRUPTED, "stopped immediately by a second signal"),
];
