//! The signals that a job's caller and supervisor pass on.

use std::future::pending;

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll, poll_fn};
use rustix::process::{Signal, getpid};
use tokio::signal::unix::{SignalKind, signal};

use super::{has_terminal, processes, setup_error};
use crate::error::CliError;

const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

pub(super) fn forwarded() -> impl Iterator<Item = Signal> {
    without_ignored(FORWARDED)
}

/// Keeps the terminal from stopping this process. Its commands do not inherit that.
pub(super) fn resist_job_control() -> Result<(), CliError> {
    for kind in without_ignored([Signal::TSTP, Signal::TTIN, Signal::TTOU]) {
        // The handler outlives the listener.
        drop(signal(SignalKind::from_raw(kind.as_raw())).map_err(setup_error)?);
    }
    Ok(())
}

/// Omits the signals that this process ignores, such as SIGHUP under nohup, because a handler would keep the command from
/// inheriting that setting.
fn without_ignored(signals: impl IntoIterator<Item = Signal>) -> impl Iterator<Item = Signal> {
    let ignored = processes::ignored_signals();
    signals.into_iter().filter(move |signal| {
        // A script ignores these in its background commands only to shield them from the terminal, and may still send them.
        let is_for_terminal = matches!(*signal, Signal::INT | Signal::QUIT);
        ignored & (1 << (signal.as_raw() - 1)) == 0 || (is_for_terminal && !has_terminal())
    })
}

/// The signals that a supervisor has received since its call of [`Signals::listen`].
pub struct Signals(SelectAll<BoxStream<'static, Signal>>);

impl Signals {
    pub fn listen() -> Result<Self, CliError> {
        let listen = |kind: Signal| {
            let mut listener = signal(SignalKind::from_raw(kind.as_raw())).map_err(setup_error)?;
            Ok(poll_fn(move |context| listener.poll_recv(context)).map(move |()| kind).boxed())
        };
        forwarded().map(listen).collect::<Result<_, _>>().map(Self)
    }

    pub async fn next(&mut self) -> Signal {
        match self.0.next().await {
            Some(signal) => signal,
            None => pending().await,
        }
    }
}

/// Ends this process as if it had no handler for the signal. A shell stops its script only after such an end, and systemd
/// counts it as a clean stop. A container's first process cannot end in that way, so it returns the matching exit code.
pub fn die_of(signal: Signal) -> CliError {
    if !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
    }
    CliError::Exit { code: u8::try_from(128 + signal.as_raw()).unwrap_or(u8::MAX), message: None }
}
