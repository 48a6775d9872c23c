//! Lends the terminal to the command's process group, because only the foreground group can read from it.

use std::io::{IsTerminal, stdin, stdout};

use command::error::CliError;
use rustix::process::{Pid, getpgrp};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::process::Command;

/// The argument with which this program only runs [`reclaim`].
pub(crate) const RECLAIM_ARGUMENT: &str = "--reclaim-terminal";
/// A background process can take the terminal only while it ignores SIGTTOU. Safe Rust cannot ignore a signal, but a
/// program inherits that setting from the shell.
const RECLAIM_SCRIPT: &str = r#"trap '' TTOU; exec "$@""#;

/// Shows that another process group has this process's terminal.
pub(super) struct Foreground(());

impl Foreground {
    /// Returns `None` unless this process is in the foreground, and outside a pipeline. A pager in the same pipeline would
    /// otherwise lose the terminal, and be suspended together with this process.
    pub fn give_to(group: Pid) -> Option<Self> {
        if !stdout().is_terminal() || tcgetpgrp(stdin()) != Ok(getpgrp()) {
            return None;
        }
        tcsetpgrp(stdin(), group).ok().map(Self)
    }

    /// Returns the terminal to this process's group, in which a script may read from it next.
    pub async fn take_back(self) {
        let Ok(program) = std::env::current_exe() else { return };
        // This fails if the terminal was closed, and an interactive shell takes the terminal back by itself.
        let _ = Command::new("/bin/sh")
            .args(["-c", RECLAIM_SCRIPT, "sh"])
            .arg(program)
            .arg(RECLAIM_ARGUMENT)
            .status()
            .await;
    }
}

/// Makes this process's group the foreground group.
pub(crate) fn reclaim() -> Result<(), CliError> {
    tcsetpgrp(stdin(), getpgrp()).map_err(|_| CliError::CheckFailed)
}
