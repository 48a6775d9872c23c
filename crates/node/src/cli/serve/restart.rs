//! Replaces the running process with a new run of the same command line.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Returns the command that started this process.
pub(super) fn own_command() -> io::Result<Command> {
    let mut arguments = own_arguments().into_iter();
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    Ok(command)
}

fn own_arguments() -> Vec<OsString> {
    // Unlike `args_os`, this Linux file also has the arguments of the dynamic loader, if that was run directly.
    let Ok(command_line) = std::fs::read("/proc/self/cmdline") else { return std::env::args_os().collect() };
    let command_line = command_line.strip_suffix(&[0]).unwrap_or(&command_line);
    command_line.split(|byte| *byte == 0).map(|argument| OsStr::from_bytes(argument).to_owned()).collect()
}

/// Executes the command line again. Returns only if that fails.
pub(super) fn exec() {
    crate::logging::flush();
    let error = own_command().map_or_else(|error| error, |mut command| command.exec());
    tracing::warn!(%error, "the node cannot restart itself");
}
