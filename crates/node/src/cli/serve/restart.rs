//! Replaces the running process with a new run of the same command line.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Returns the command that started this process. Only Linux provides the necessary file.
pub(super) fn own_command() -> io::Result<Command> {
    // Unlike `args_os`, this file also has the arguments of the dynamic loader, if that was run directly.
    let command_line = std::fs::read("/proc/self/cmdline")?;
    let command_line = command_line.strip_suffix(&[0]).unwrap_or(&command_line);
    let mut arguments = command_line.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    Ok(command)
}

/// Executes the command line again. Returns only if that fails.
pub(super) fn exec() {
    crate::logging::flush();
    let error = own_command().map_or_else(|error| error, |mut command| command.exec());
    tracing::warn!(%error, "the node cannot restart itself");
}
