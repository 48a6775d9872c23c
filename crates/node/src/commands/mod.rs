//! The commands that need a node's own code. The `cli` crate parses the command line and runs all other commands.

mod convert;
mod salvage;
mod serve;

use std::process::ExitCode;

use cli::NodeCommands;
use command::terminal::filter_for_stderr;

use crate::host::logging;

/// Runs the command given on the command line and returns its exit code. An error is printed to stderr as a single line.
pub fn run() -> ExitCode {
    let result = cli::run(&NodeCommands {
        serve: serve::run,
        convert: convert::run,
        salvage: salvage::run,
        prepare_small_daemon: serve::prepare_small_daemon,
    });
    if let Some(message) = result.as_ref().err().and_then(|error| error.message()) {
        logging::print_final_line(&filter_for_stderr(&format!("mangrove: {message}")));
    }
    logging::flush();
    result.map_or_else(|error| ExitCode::from(error.exit_code()), |()| ExitCode::SUCCESS)
}
