//! Runs a user's command so that none of its processes can escape.
//!
//! A *job* is a command with all of its descendants, whatever their process group or session. The process that needs it, the
//! *caller*, starts this program again as the job's *supervisor*. The supervisor inherits the job's orphans, so it can find and
//! await all of them, and it kills them if the caller dies.
//!
//! | module | runs in | contents |
//! |---|---|---|
//! | this one | the supervisor | [`Job`] |
//! | `link` | both | the start of a supervisor, and the socket between the two |
//! | `stand_in` | the caller | a caller that represents the job to a shell |
//! | `signals`, `processes` | both | what the operating system provides |

mod link;
mod processes;
mod signals;
mod stand_in;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::Duration;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process, kill_process_group, setsid};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

pub use self::link::{Caller, Supervisor};
use self::processes::Descendants;
pub use self::signals::{Signals, die_of};
pub use self::stand_in::stand_in;
use crate::error::CliError;
use crate::output::sanitize;

/// The argument with which this program only runs [`supervise_command`].
pub const SUPERVISE_COMMAND: &str = "--supervise-command";

/// A process can fork between the search and the signal, so the search is repeated.
const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// The exit codes that a shell has for these cases.
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// The only job of a supervisor. Each of its waits also forwards the supervisor's signals.
pub struct Job {
    command: Pid,
    descendants: Descendants,
    status: Option<ExitStatus>,
    has_ended: bool,
    is_terminating: bool,
    exits: unix::Signal,
    signals: Signals,
}

impl Job {
    /// Starts a command, and moves the supervisor to a session of its own, where no signal for the caller's group reaches it.
    ///
    /// With `shares_terminal`, the command stays in the caller's process group, so the terminal treats both as one job.
    /// Otherwise it gets its own group, so that it receives a signal for the caller's group only once.
    pub fn start(
        command: &mut Command,
        caller: &Caller,
        signals: Signals,
        shares_terminal: bool,
    ) -> Result<Self, CliError> {
        let descendants = Descendants::adopt().map_err(setup_error)?;
        let exits = unix::signal(SignalKind::child()).map_err(setup_error)?;
        if shares_terminal {
            // The command can make the terminal stop its group before the supervisor has left it.
            signals::resist_job_control()?;
        } else {
            setsid().map_err(setup_error)?;
            command.process_group(0);
        }
        let child = command.spawn().map_err(|error| CliError::Exit {
            code: if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE },
            message: Some(sanitize(&format!("cannot run {}: {error}", command.get_program().display()))),
        })?;
        if shares_terminal {
            // This fails only for the leader of a group, which a supervisor never is.
            let _ = setsid();
        }
        let command = Pid::from_child(&child);
        caller.report_start(command);
        Ok(Self {
            command,
            descendants,
            status: None,
            has_ended: false,
            is_terminating: false,
            exits,
            signals,
        })
    }

    /// Sends SIGTERM to every process, unless they have already had it.
    pub fn terminate(&mut self) {
        if !self.is_terminating {
            self.forward(Signal::TERM);
        }
    }

    /// Returns whether the job has been told to end.
    pub fn is_terminating(&self) -> bool {
        self.is_terminating
    }

    fn forward(&mut self, signal: Signal) {
        if signal == Signal::TERM {
            self.is_terminating = true;
            self.descendants.terminate();
        } else if self.status.is_none() {
            for signal in [signal, Signal::CONT] {
                let _ =
                    kill_process_group(self.command, signal).or_else(|_| kill_process(self.command, signal));
            }
        }
    }

    pub async fn wait_for_command(&mut self) -> ExitStatus {
        loop {
            match self.status {
                Some(status) => return status,
                None => self.wait_for_event().await,
            }
        }
    }

    /// Waits until no process is left, or SIGTERM has arrived.
    pub async fn wait_for_all_or_termination(&mut self) {
        while !self.has_ended && !self.is_terminating {
            self.wait_for_event().await;
        }
    }

    /// Waits until no process is left, and returns whether that has happened within `limit`.
    pub async fn wait_for_all(&mut self, limit: Duration) -> bool {
        let end = async {
            while !self.has_ended {
                self.wait_for_event().await;
            }
        };
        timeout(limit, end).await.is_ok()
    }

    /// Kills all processes, and returns the command's status. This waits for any process that this user may not kill.
    pub async fn kill(mut self) -> ExitStatus {
        let mut interval = KILL_INTERVAL;
        while !self.has_ended {
            self.descendants.kill();
            self.wait_for_all(interval).await;
            interval = (interval + interval / 8).min(Duration::from_secs(1));
        }
        self.status.unwrap_or(ExitStatus::from_raw(Signal::KILL.as_raw()))
    }

    async fn wait_for_event(&mut self) {
        tokio::select! {
            biased;
            signal = self.signals.next() => self.forward(signal),
            _ = self.exits.recv() => {
                let reaped = processes::reap(self.command);
                self.status = self.status.or(reaped.status);
                self.has_ended = !reaped.has_children;
            }
        }
    }
}

/// Is the supervisor of the program that the caller names. The daemons that it starts survive its exit.
pub async fn supervise_command(caller: Caller, arguments: Vec<OsString>) -> Result<(), CliError> {
    let mut job = Job::start(&mut command_from(&arguments)?, &caller, Signals::listen()?, false)?;
    let status = tokio::select! {
        status = job.wait_for_command() => status,
        () = caller.wait_until_gone() => job.kill().await,
    };
    exit_with(exit_code(status))
}

/// Returns whether this process has a controlling terminal.
pub fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Returns the command for a program and its arguments.
pub fn command_from(words: &[OsString]) -> Result<Command, CliError> {
    let (program, arguments) = words.split_first().ok_or(CliError::Refused("no command was given".into()))?;
    let mut command = Command::new(program);
    command.args(arguments);
    Ok(command)
}

/// Returns the code that a shell would report.
pub fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

/// Returns the result with which this process exits with `code`.
pub fn exit_with(code: u8) -> Result<(), CliError> {
    if code == 0 { Ok(()) } else { Err(CliError::Exit { code, message: None }) }
}

fn setup_error(error: impl Into<io::Error>) -> CliError {
    CliError::Failed(format!("cannot supervise a command: {}", error.into()))
}
