//! Runs a command in a process group of its own, so that all of its processes can be stopped.

use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use command::error::CliError;
use command::output::sanitize;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll, poll_fn};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

use super::terminal::Foreground;

/// The *guard* reads the ID of the command's process group, and kills that group when its input closes. The command
/// therefore ends even if this process is killed.
const GUARD_SCRIPT: &str = r#"read -r group || exit; read -r _; kill -s KILL -- "-$group""#;
const FORWARDED_SIGNALS: [Signal; 5] = [Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The exit codes that a shell has for these cases.
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// A command with its process group, which is killed if the job is dropped before [`Job::finish`].
pub(super) struct Job {
    child: Child,
    group: Pid,
    guard: Child,
    guard_input: io::PipeWriter,
    signals: SelectAll<BoxStream<'static, Signal>>,
    foreground: Option<Foreground>,
}

impl Job {
    pub fn start(command: &[OsString], fence: u64) -> Result<Self, CliError> {
        let setup_error = |error| CliError::Failed(format!("cannot supervise a command: {error}"));
        let (program, arguments) =
            command.split_first().ok_or(CliError::Refused("no command was given".into()))?;
        let mut signals = SelectAll::new();
        for kind in FORWARDED_SIGNALS.into_iter().chain([Signal::TSTP, Signal::CHILD]) {
            signals.push(listen(kind).map_err(setup_error)?);
        }
        let (guard, mut guard_input) = start_guard().map_err(setup_error)?;
        let child = Command::new(program)
            .args(arguments)
            .env("MANGROVE_FENCE", fence.to_string())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| CliError::Exit {
                code: if error.kind() == io::ErrorKind::NotFound {
                    EXIT_NOT_FOUND
                } else {
                    EXIT_NOT_EXECUTABLE
                },
                message: Some(sanitize(&format!("cannot run {}: {error}", program.display()))),
            })?;
        let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let group = group.ok_or_else(|| setup_error(io::Error::other("it has no process ID")))?;
        io::Write::write_all(&mut guard_input, format!("{}\n", group.as_raw_nonzero()).as_bytes())
            .map_err(setup_error)?;
        // These handlers come last, so that the command inherits ignored signals, such as SIGHUP from nohup.
        for kind in [Signal::HUP, Signal::TTIN, Signal::TTOU] {
            signals.push(listen(kind).map_err(setup_error)?);
        }
        let job = Self { child, group, guard, guard_input, signals, foreground: Foreground::give_to(group) };
        // The command was stopped if it has read from the terminal too early.
        job.resume_at_terminal();
        Ok(job)
    }

    /// Sends a signal to the process group, which handles it even if it was stopped. The group may already be gone.
    pub fn signal(&self, kind: Signal) {
        let _ = kill_process_group(self.group, kind);
        let _ = kill_process_group(self.group, Signal::CONT);
    }

    fn resume_at_terminal(&self) {
        if self.foreground.is_some() {
            let _ = kill_process_group(self.group, Signal::CONT);
        }
    }

    /// Forwards signals until the command has exited. The terminal cannot suspend this process, because the command
    /// would then outlive its lock.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                biased;
                status = self.child.wait() => return status,
                Some(kind) = self.signals.next() => match kind {
                    Signal::TSTP | Signal::TTIN | Signal::TTOU => {}
                    Signal::CHILD => self.resume_at_terminal(),
                    kind => self.signal(kind),
                },
            }
        }
    }

    /// Waits until the whole process group has exited, and kills what remains of it at `deadline`.
    pub async fn stop_by(&mut self, deadline: Instant) -> io::Result<ExitStatus> {
        let group_exit = async {
            let _ = self.wait().await;
            while test_kill_process_group(self.group).is_ok() {
                sleep(GROUP_POLL_INTERVAL).await;
            }
        };
        if timeout_at(deadline, group_exit).await.is_err() {
            self.signal(Signal::KILL);
            // The command may have left its group.
            let _ = self.child.start_kill();
        }
        self.child.wait().await
    }

    /// Ends the supervision. A daemon that the command has started keeps running.
    pub async fn finish(mut self) {
        let _ = self.guard.kill().await;
        drop(self.guard_input);
        if let Some(foreground) = self.foreground {
            foreground.take_back().await;
        }
    }
}

fn start_guard() -> io::Result<(Child, io::PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    let guard = Command::new("/bin/sh")
        .args(["-c", GUARD_SCRIPT])
        .env_clear()
        .stdin(reader)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::other(format!("/bin/sh: {error}")))?;
    Ok((guard, writer))
}

fn listen(kind: Signal) -> io::Result<BoxStream<'static, Signal>> {
    let mut listener = signal(SignalKind::from_raw(kind.as_raw()))?;
    Ok(poll_fn(move |context| listener.poll_recv(context)).map(move |()| kind).boxed())
}
