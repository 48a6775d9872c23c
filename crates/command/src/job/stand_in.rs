//! A caller that only represents its job to a shell or a service manager.
//!
//! The terminal stops and continues it together with the command, while the supervisor keeps running.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::{Arc, OnceLock};
use std::thread;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook::low_level::siginfo::Origin;

use super::link::Supervisor;
use super::processes::Descendants;
use super::{KILL_INTERVAL, die_of, exit_code, exit_with, processes, setup_error, signals};
use crate::error::CliError;

/// Starts a supervisor, passes signals on to it, and ends as it does. If the supervisor dismisses this process instead,
/// `on_dismissal` gets the supervisor's process ID.
pub fn stand_in(role: &str, arguments: &[OsString], on_dismissal: impl FnOnce(Pid)) -> Result<(), CliError> {
    let descendants = Descendants::adopt().map_err(setup_error)?;
    let end = wait_for_supervisor(role, arguments).map_err(setup_error)?;
    let result = match end.outcome {
        Outcome::Dismissed { supervisor, code } => {
            on_dismissal(supervisor);
            exit_with(code)
        }
        Outcome::Exited(status) if status.signal().is_none() => exit_with(exit_code(status)),
        Outcome::Exited(status) => {
            // The supervisor dies of these signals only before it has a job.
            if let Some(signal) = signals::forwarded().find(|signal| Some(signal.as_raw()) == status.signal())
            {
                return Err(die_of(signal));
            }
            // This process has inherited whatever the supervisor has left.
            while descendants.kill() && processes::reap(Pid::INIT).has_children {
                thread::sleep(KILL_INTERVAL);
            }
            let message = format!("the supervisor has died ({status}), so its command was killed");
            Err(CliError::Exit { code: exit_code(status), message: Some(message) })
        }
    };
    end.interruption.map_or(result, |signal| Err(die_of(signal)))
}

struct End {
    outcome: Outcome,
    /// The signal that the user has typed. It must also stop a calling script, even if the command has handled it.
    interruption: Option<Signal>,
}

enum Outcome {
    Exited(ExitStatus),
    Dismissed { supervisor: Pid, code: u8 },
}

fn wait_for_supervisor(role: &str, arguments: &[OsString]) -> io::Result<End> {
    let handled = signals::forwarded().chain([Signal::CHILD]).map(Signal::as_raw);
    let mut received = SignalsInfo::<WithOrigin>::new(handled)?;
    let (mut link, mut start) = Supervisor::command(role)?;
    let supervisor = Pid::from_child(&start.spawn()?);
    drop(start);
    // If a signal has already ended the supervisor, its status says so.
    let _ = link.send_task(io::stdin().as_fd(), arguments);
    let command = Arc::new(OnceLock::new());
    let dismissal = thread::Builder::new().spawn({
        let (command, handle) = (Arc::clone(&command), received.handle());
        move || {
            let _ = command.set(link.wait_for_start()?);
            link.wait_for_dismissal().inspect(|_| handle.close())
        }
    })?;
    let mut interruption = None;
    let mut status = None;
    for origin in &mut received {
        match Signal::from_named_raw(origin.signal) {
            Some(Signal::CHILD) => status = processes::reap(supervisor).status,
            // Many programs abort if they get this twice. The terminal has sent it to the command as well, unless that has
            // started a group of its own.
            Some(signal @ (Signal::INT | Signal::QUIT)) if is_from_kernel(&origin) => {
                interruption = Some(signal);
                if let Some(command) = command.get() {
                    let _ = kill_process_group(*command, signal);
                }
            }
            Some(signal) => _ = kill_process(supervisor, signal),
            None => {}
        }
        if status.is_some() {
            break;
        }
    }
    let outcome = match (dismissal.join(), status) {
        (Ok(Ok(code)), _) => Outcome::Dismissed { supervisor, code },
        (_, Some(status)) => Outcome::Exited(status),
        _ => return Err(io::ErrorKind::UnexpectedEof.into()),
    };
    Ok(End { outcome, interruption })
}

/// Linux reports the process ID 0 for a sender outside the container, and macOS for the kernel.
fn is_from_kernel(origin: &Origin) -> bool {
    origin.process.is_none_or(|sender| cfg!(target_os = "macos") && sender.pid == 0)
}
