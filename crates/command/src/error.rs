//! Why a command failed, what to do next, and the exit code that says so to programs.

use std::io;

/// Why a command ended without doing all it was asked for.
#[derive(Debug)]
pub enum CliError {
    /// Nothing was tried: the arguments or surroundings do not allow it. Exit code 2.
    Refused(String),
    /// Tried, and failed. Exit code 1.
    Failed(String),
    /// Done, but for what was left out on purpose. Exit code 3.
    Partial(String),
    /// What was compared differs, and that was said. Exit code 1.
    Differs,
    /// Whoever reads our output has seen enough (`mangrove list | head`): no error.
    BrokenPipe,
}

impl CliError {
    /// The line for stderr, where there is something to say.
    pub fn message(&self) -> Option<String> {
        match self {
            Self::Refused(text) | Self::Failed(text) | Self::Partial(text) => Some(text.clone()),
            Self::Differs | Self::BrokenPipe => None,
        }
    }

    /// The exit code that says so to programs.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Refused(_) => EXIT_REFUSED,
            Self::Failed(_) | Self::Differs => EXIT_FAILED,
            Self::Partial(_) => EXIT_PARTIAL,
            Self::BrokenPipe => 0,
        }
    }

    /// The same of a command that compares: exit code 1 says there that something differs, 2 that nobody can tell.
    pub fn into_comparison_error(self) -> Self {
        match self {
            Self::Failed(text) => Self::Refused(text),
            other => other,
        }
    }

    /// The error for output that cannot be written.
    pub fn from_output_error(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::BrokenPipe;
        }
        Self::Failed(format!("the output cannot be written: {error}"))
    }
}

// The exit codes of the program.

/// Exit code after a request or a node failed.
pub const EXIT_FAILED: u8 = 1;

/// Exit code when nothing was done, because what was asked for cannot be done as asked: bad arguments or
/// settings, a data directory or a port that another process holds.
pub const EXIT_REFUSED: u8 = 2;

/// Exit code when all was done but what had to be left out, and that was said.
pub const EXIT_PARTIAL: u8 = 3;

/// Exit code after a second signal ended a stop that took too long.
pub const EXIT_INTERRUPTED: u8 = 130;

/// Every exit code and what it means, for help texts and documents.
pub const EXIT_CODES: [(u8, &str); 5] = [
    (0, "done"),
    (EXIT_FAILED, "failed, or the answer is no (no such key, a node that is not ready)"),
    (EXIT_REFUSED, "nothing was tried: an argument, a setting, a port or a folder forbids it"),
    (EXIT_PARTIAL, "done in part: files or keys were left out, and the output says which and why"),
    (EXIT_INTERRUPTED, "stopped at once by a second signal"),
];
