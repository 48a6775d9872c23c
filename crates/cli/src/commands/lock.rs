//! `mangrove lock`: runs a command while holding a lock.
//!
//! The job's supervisor holds the lock. It keeps renewing it while the terminal has suspended the job, and until the job's last
//! process has ended, even if the process that the user has started is killed.

use std::ffi::OsString;
use std::mem::discriminant;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use clap::{Args, ValueHint};
use client::{Client, Error, Lock, LockError, LockOptions};
use command::error::{CliError, EXIT_LOCK_LOST, EXIT_LOCK_NOT_OBTAINED};
use command::explain::error_message;
use command::job::{self, Caller, Job, Signals};
use command::output::{print_stderr, sanitize};
use model::Key;
use rustix::process::{Pid, getppid};
use tokio::time::Instant;

use crate::arguments::keys;
use crate::endpoint::EndpointArgs;

/// The argument with which this program only runs [`supervise`].
pub(crate) const SUPERVISE_LOCK: &str = "--supervise-lock";
/// The time that helpers, such as the `tee` of a script, get to end after the command before they count as left behind.
const HELPER_TIMEOUT: Duration = Duration::from_millis(200);

/// Run a command while holding a lock, which only one program in the cluster can have
///
/// Waiters get the lock in the order of their arrival. The command gets the lock's fencing token in MANGROVE_FENCE, and
/// the signals that this process receives. The lock is renewed until the command and all processes that it has started
/// have ended. If no renewal succeeds, they get SIGTERM at 75% of the TTL, and SIGKILL at 90%.
///
/// The exit code is that of the command, or 128 plus the signal that ended it. It is 75 if the lock was not obtained, 76
/// if the lock was lost, and 126 or 127 if the command cannot be started.
#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// The key of the lock, percent-encoded as in the output of mangrove list
    #[arg(value_name = "KEY")]
    key: OsString,

    /// The command and its arguments
    #[arg(value_name = "COMMAND", last = true, required = true, value_hint = ValueHint::CommandWithArguments)]
    command: Vec<OsString>,

    /// How long the lock outlives a holder that has died or is cut off, from 1s to 24h
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_ttl)]
    ttl: Duration,

    /// How long to wait for the lock. With 0s, the command runs only if nobody holds or awaits the lock [default: without a limit]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,

    /// The name that mangrove get and other waiters show for this holder [default: the host name and the process ID]
    #[arg(long, value_name = "NAME")]
    holder: Option<String>,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = http_api::parse_duration(text).map_err(|error| error.to_string())?;
    if !(LockOptions::TTL_MIN..=LockOptions::TTL_MAX).contains(&ttl) {
        return Err("the TTL must be from 1s to 24h".to_owned());
    }
    Ok(ttl)
}

/// Passes the arguments to a supervisor.
pub(crate) fn run() -> Result<(), CliError> {
    job::stand_in(SUPERVISE_LOCK, &Vec::from_iter(std::env::args_os().skip(1)), |supervisor| {
        print_stderr(&format!(
            "the command has left processes behind, which keep the lock until they end; `kill {supervisor}` stops them"
        ));
    })
}

pub(crate) async fn supervise(caller: Caller, arguments: LockArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    let mut command = job::command_from(&arguments.command)?;
    let remote = arguments.endpoints.connect()?;
    let options = LockOptions::new(arguments.ttl).holder(arguments.holder.unwrap_or_else(default_holder));
    let options = options.wait(arguments.wait.unwrap_or(Duration::MAX));
    let mut signals = Signals::listen()?;
    let lock = acquire(&remote.client, &key, options, &caller, &mut signals).await?;
    command.env("MANGROVE_FENCE", lock.fence().to_string());
    let result = match Job::start(&mut command, &caller, signals, job::has_terminal()) {
        Ok(job) => Ok(run_job(job, &lock, arguments.ttl, &caller).await),
        Err(error) => Err(error),
    };
    match lock.release().await {
        Ok(()) => {}
        Err(loss @ (LockError::NotRenewed { .. } | LockError::Replaced)) => {
            let message = format!("the lock {key} was lost, and the command has ended: {}", describe(loss));
            return Err(CliError::Exit { code: EXIT_LOCK_LOST, message: Some(message) });
        }
        Err(error) => print_stderr(&format!("the lock {key} may stay until it expires: {}", describe(error))),
    }
    job::exit_with(result?)
}

fn default_holder() -> String {
    format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), Pid::as_raw(getppid()))
}

/// Prints each new kind of reason for a wait. If no node accepts the first connection, the endpoints are probably wrong.
async fn acquire(
    client: &Client,
    key: &Key,
    options: LockOptions,
    caller: &Caller,
    signals: &mut Signals,
) -> Result<Lock, CliError> {
    let mut printed_kind = None;
    let should_wait = |reason: &LockError| {
        if printed_kind.is_none()
            && matches!(reason, LockError::Request(Error::Unreachable { sent: false, .. }))
        {
            return false;
        }
        if printed_kind.replace(discriminant(reason)) != Some(discriminant(reason)) {
            print_stderr(&format!("waiting for {key}: {}", describe(reason.clone())));
        }
        true
    };
    let mut stop_signal = None;
    let stop = async {
        tokio::select! {
            signal = signals.next() => stop_signal = Some(signal),
            () = caller.wait_until_gone() => {}
        }
    };
    let result = client.lock_until(key, options, should_wait, stop).await;
    result.map_err(|error| match stop_signal {
        Some(signal) => job::die_of(signal),
        None => CliError::Exit {
            code: EXIT_LOCK_NOT_OBTAINED,
            message: Some(format!("{key} was not locked: {}", describe(error))),
        },
    })
}

/// Returns the command's exit code once no process of the job is left. Nothing is printed meanwhile, because a write could
/// block.
async fn run_job(mut job: Job, lock: &Lock, ttl: Duration, caller: &Caller) -> u8 {
    let stop_timeout = ttl * 3 / 20;
    let end = async {
        tokio::select! {
            biased;
            _ = lock.lost() => {
                job.terminate();
                let latest = Instant::from_std(lock.expires_at()) - ttl / 10;
                job.wait_for_all(stop_timeout.min(latest - Instant::now())).await;
            }
            () = wait_for_end(&mut job, stop_timeout, caller) => {}
        }
    };
    tokio::select! {
        () = end => {}
        () = caller.wait_until_gone() => {}
    }
    job::exit_code(job.kill().await)
}

/// Returns when the job has ended, or its rest must be killed.
async fn wait_for_end(job: &mut Job, stop_timeout: Duration, caller: &Caller) {
    let status = job.wait_for_command().await;
    if status.signal().is_some() && !job.is_terminating() {
        // The other processes may be handling the same signal, which SIGTERM would interrupt.
        if !job.wait_for_all(stop_timeout / 2).await {
            job.terminate();
            job.wait_for_all(stop_timeout / 2).await;
        }
        return;
    }
    if job.wait_for_all(HELPER_TIMEOUT.min(stop_timeout)).await {
        return;
    }
    // As under flock, the caller returns, and the background processes keep the lock. A container would end with its first
    // process, and kill the supervisor before it can release the lock.
    let can_continue = !job.is_terminating() && getppid() != Some(Pid::INIT);
    if can_continue && caller.dismiss(job::exit_code(status)).is_ok() {
        job.wait_for_all_or_termination().await;
    }
    job.terminate();
    job.wait_for_all(stop_timeout).await;
}

fn describe(error: LockError) -> String {
    match error {
        // The node's advice to use the local check does not apply to a lock.
        LockError::Request(Error::Problem(problem))
            if matches!(problem.slug(), "undecided" | "too-few-members") =>
        {
            "no majority of the members is available".to_owned()
        }
        LockError::Request(error) => error_message(error, false),
        LockError::NotRenewed { cause: Some(cause) } => {
            format!("{}: {}", LockError::NotRenewed { cause: None }, describe(*cause))
        }
        error => sanitize(&error.to_string()),
    }
}
