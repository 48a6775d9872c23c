//! `mangrove serve`: runs one node.

#[cfg(target_os = "linux")]
mod allocator;
mod restart;

use std::fs::File;
use std::io;
use std::process::Command;
use std::time::Duration;

use cli::ServeArgs;
use command::error::{CliError, EXIT_INTERRUPTED};
use command::exit::FatalError;
use command::signals::StopSignals;
use settings::{LoadedSettings, Settings};
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::follower;
use crate::host::disk::files::create_only_private_files;
use crate::host::{logging, systemd, tasks};
use crate::member::{self, NodeExit};
use crate::replica::Supervisor;
use crate::service::NodeService;

/// The allocator cannot reuse the freed memory of a thread that sleeps, so a spare thread exits soon.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(250);

/// Runs the node on a Tokio runtime that suits its role.
///
/// A member gets one worker per core, plus one because a worker may be blocked on disk I/O at any time. A
/// follower shares its machine with an application, so it counts as having one core.
pub(crate) fn run(arguments: &ServeArgs) -> Result<(), CliError> {
    let loaded = arguments.load_settings()?;
    create_only_private_files();
    restart::record_program_path();
    #[cfg(target_os = "linux")]
    allocator::configure(&loaded.settings, arguments.can_load_settings_again());
    let cores = match loaded.settings.is_follower() {
        true => 1,
        false => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
    };
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(cores + 1).thread_keep_alive(IDLE_THREAD_LIFETIME);
    cli::block_on(builder, serve(loaded, arguments))
}

/// Prepares this process to run for a long time with little memory, and returns a runtime with one thread.
pub(super) fn prepare_small_daemon() -> Builder {
    restart::record_program_path();
    #[cfg(target_os = "linux")]
    allocator::apply(Some("0"), true);
    let mut builder = Builder::new_current_thread();
    builder.thread_keep_alive(IDLE_THREAD_LIFETIME);
    builder
}

async fn serve(loaded: LoadedSettings, arguments: &ServeArgs) -> Result<(), CliError> {
    let LoadedSettings { settings, warnings, .. } = loaded;
    // A failed `exec` in `allocator` makes SIGPIPE fatal. Tokio's handler stays installed, and undoes that.
    drop(signal(SignalKind::pipe()));
    logging::init(&settings)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    raise_open_file_limit();
    let shutdown = CancellationToken::new();
    stop_on_signals(shutdown.clone())?;
    if arguments.stop_with_stdin {
        stop_on_stdin_eof(shutdown.clone());
    }
    let exit = run_node(settings, shutdown.clone()).await?;
    if exit == NodeExit::Stopped || shutdown.is_cancelled() {
        return Ok(());
    }
    // systemd has been told that the node is stopping, so it must see the process exit.
    if arguments.can_load_settings_again() && !systemd::is_under_service_manager() {
        restart::exec();
    }
    Err(CliError::Failed("this node is no longer a member: start it again, and it joins as a new one".into()))
}

/// Runs a node until `shutdown` is cancelled. The node then stops accepting requests, notifies its peers and
/// flushes its store.
///
/// # Errors
/// Returns an error if the node cannot start or fails while running.
async fn run_node(settings: Settings, shutdown: CancellationToken) -> Result<NodeExit, FatalError> {
    let supervisor = Supervisor::new(&settings);
    // The guard lives until this function returns, so the watchdog also covers the final flush.
    let _watchdog_guard = supervisor.watchdog.start(&settings.data_dir, settings.is_follower())?;
    let result = match settings.is_follower() {
        true => follower::run(settings, &supervisor, shutdown, NodeService::Follower)
            .await
            .map(|()| NodeExit::Stopped),
        false => member::run(settings, &supervisor, shutdown, NodeService::Member).await,
    };
    supervisor.ensure_not_moved().and(result)
}

/// Raises the soft limit on open files to the hard limit. The soft limit is usually 1,024 because the
/// `select` system call cannot handle more. Mangrove does not use `select`.
fn raise_open_file_limit() {
    // 2^21 files are enough for the largest allowed `connections_max`. The number is finite because some
    // systems refuse an infinite soft limit.
    if let Err(error) = rlimit::increase_nofile_limit(1 << 21) {
        tracing::warn!(%error, "the limit of open files cannot be raised");
    }
}

/// Starts a graceful shutdown on the first stop signal, or when the terminal is closed. A further signal
/// exits immediately.
fn stop_on_signals(shutdown: CancellationToken) -> Result<(), CliError> {
    let listen_error =
        |error: std::io::Error| CliError::Failed(format!("cannot install signal handlers: {error}"));
    let mut signals = StopSignals::listen().map_err(listen_error)?;
    let mut hangups = HangupListener::listen().map_err(listen_error)?;
    tasks::spawn(async move {
        tokio::select! {
            () = signals.next() => {}
            () = hangups.terminal_closed() => {}
        }
        tracing::info!("stopping; send the signal again to exit immediately");
        shutdown.cancel();
        signals.next().await;
        logging::flush();
        std::process::exit(i32::from(EXIT_INTERRUPTED));
    });
    Ok(())
}

fn stop_on_stdin_eof(shutdown: CancellationToken) {
    // Reading stdin blocks, and a blocked task would delay the runtime's shutdown, so use a dedicated thread.
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        shutdown.cancel();
    });
}

/// Handles SIGHUP, which would otherwise kill the node.
///
/// Administrators send SIGHUP to request a reload, which must not stop the node. The kernel also sends SIGHUP
/// when the terminal is closed. Users then expect the node to stop, unless they started it with `nohup`.
struct HangupListener {
    signals: Signal,
    /// Whether the node stops when its controlling terminal is closed.
    stop_on_terminal_close: bool,
}

impl HangupListener {
    fn listen() -> io::Result<Self> {
        // Check for `nohup` before installing the handler. `nohup` sets SIGHUP to be ignored, and the handler
        // overwrites that disposition.
        let stop_on_terminal_close = has_terminal() && !is_sighup_ignored();
        Ok(Self { signals: signal(SignalKind::hangup())?, stop_on_terminal_close })
    }

    /// Completes when the controlling terminal is closed, if the node should stop in that case.
    async fn terminal_closed(&mut self) {
        while self.signals.recv().await.is_some() {
            if self.stop_on_terminal_close && !has_terminal() {
                return;
            }
            tracing::info!(
                "SIGHUP ignored: secrets and certificates are reloaded whenever their files change, and other settings at the \
                 next start"
            );
        }
        std::future::pending().await
    }
}

/// Returns whether the process has an open controlling terminal.
fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Returns whether the parent process set SIGHUP to be ignored, as `nohup` does.
///
/// Only unsafe code can query that directly. A child process inherits an ignored signal, so this function checks
/// whether a shell survives it.
fn is_sighup_ignored() -> bool {
    Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).status().is_ok_and(|status| status.success())
}
