//! `mangrove lock`: runs a command while holding a lock.

mod job;
pub(super) mod terminal;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use clap::{Args, ValueHint};
use client::{Client, Error, Lock, LockError, LockOptions};
use command::error::{CliError, EXIT_LOCK_LOST, EXIT_LOCK_NOT_OBTAINED};
use command::explain::error_message;
use command::output::{print_stderr, sanitize};
use model::Key;
use rustix::process::Signal;
use tokio::time::Instant;

use self::job::Job;
use crate::arguments::keys;
use crate::endpoint::EndpointArgs;

/// Run a command while holding a lock, which only one program in the cluster can have
///
/// The command gets the lock's fencing token in MANGROVE_FENCE, and the signals that this process receives. The lock is
/// renewed until the command ends. If no renewal succeeds, the command's process group gets SIGTERM at 75% of the TTL,
/// and SIGKILL at 90%.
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

    /// How long to wait for the lock. With 0s, the command runs only if the lock is free [default: without a limit]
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

pub(crate) async fn run(arguments: LockArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    let remote = arguments.endpoints.connect()?;
    let options = LockOptions::new(arguments.ttl).holder(arguments.holder.unwrap_or_else(default_holder));
    let lock =
        acquire(&remote.client, &key, options, arguments.wait).await.map_err(|error| CliError::Exit {
            code: EXIT_LOCK_NOT_OBTAINED,
            message: Some(format!("{key} was not locked: {}", describe(error))),
        })?;
    let result = supervise(&lock, &arguments.command, arguments.ttl).await;
    match lock.release().await {
        Ok(()) => {}
        Err(loss @ (LockError::NotRenewed { .. } | LockError::Replaced)) => {
            let message = format!("the lock {key} was lost, and the command has ended: {}", describe(loss));
            return Err(CliError::Exit { code: EXIT_LOCK_LOST, message: Some(message) });
        }
        Err(error) => print_stderr(&format!("the lock {key} may stay until it expires: {}", describe(error))),
    }
    match exit_code(result?) {
        0 => Ok(()),
        code => Err(CliError::Exit { code, message: None }),
    }
}

fn default_holder() -> String {
    format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), std::process::id())
}

/// Prints the reason for a wait once. If no node accepts the first connection, the endpoints are probably wrong.
async fn acquire(
    client: &Client,
    key: &Key,
    options: LockOptions,
    wait_max: Option<Duration>,
) -> Result<Lock, LockError> {
    let mut is_waiting = false;
    let should_wait = |reason: &LockError| {
        if !is_waiting && !matches!(reason, LockError::Request(Error::Unreachable { sent: false, .. })) {
            is_waiting = true;
            print_stderr(&format!("waiting for {key}: {}", describe(reason.clone())));
        }
        is_waiting
    };
    client.lock_while(key, options.wait(wait_max.unwrap_or(Duration::MAX)), should_wait).await
}

/// Runs the command, and stops it if the lock is lost. Nothing is printed meanwhile, because a write could block.
async fn supervise(lock: &Lock, command: &[OsString], ttl: Duration) -> Result<ExitStatus, CliError> {
    let mut job = Job::start(command, lock.fence())?;
    let kill_time = || {
        let latest = Instant::from_std(lock.expires_at()) - ttl / 10;
        latest.min(Instant::now() + ttl * 3 / 20)
    };
    let status = tokio::select! {
        biased;
        _ = lock.lost() => {
            job.signal(Signal::TERM);
            job.stop_by(kill_time()).await
        }
        status = job.wait() => match status {
            // A shell that a signal has ended leaves its children behind, which must not outlive the lock.
            Ok(status) if status.signal().is_some() => job.stop_by(kill_time()).await,
            status => status,
        },
    };
    let status = status.map_err(|error| CliError::Failed(format!("cannot wait for the command: {error}")))?;
    job.finish().await;
    Ok(status)
}

/// Returns the code that a shell would report.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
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
