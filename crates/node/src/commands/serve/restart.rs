//! Replaces the running process with a new run of the same command line.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

static PROGRAM_PATH: OnceLock<PathBuf> = OnceLock::new();

/// Records the path of the program. Once an upgrade has replaced that file, the system no longer reports its path.
pub(super) fn record_program_path() {
    if let Ok(path) = std::env::current_exe() {
        let _ = PROGRAM_PATH.set(path);
    }
}

/// Returns the command that started this process. If the program's file has been replaced, the command runs the new
/// one, as a supervisor would. If the file is gone, Linux can still run the image of this process.
pub(super) fn own_command() -> Command {
    let mut arguments = own_arguments().into_iter();
    let program = PROGRAM_PATH.get().map(PathBuf::as_path).filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or(Path::new("/proc/self/exe")));
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command
}

fn own_arguments() -> Vec<OsString> {
    // Unlike `args_os`, this Linux file also has the arguments of the dynamic loader, if that was run directly.
    let Ok(command_line) = std::fs::read("/proc/self/cmdline") else { return std::env::args_os().collect() };
    let command_line = command_line.strip_suffix(&[0]).unwrap_or(&command_line);
    command_line.split(|byte| *byte == 0).map(|argument| OsStr::from_bytes(argument).to_owned()).collect()
}

/// Executes the command line again. Returns only if that fails.
pub(super) fn exec() {
    crate::host::logging::flush();
    let error = own_command().exec();
    tracing::warn!(%error, "the node cannot restart itself");
}
