//! `mangrove serve`: one node.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use clap::{Args, ValueHint};
use serde::Serialize;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::error::CliError;
use super::output::{self, Colour, Screen, TableCell, sanitize};
use super::signals::StopSignals;
use crate::exit::{EXIT_INTERRUPTED, FatalError};
use crate::settings::setting::Setting;
use crate::settings::{self, LoadedSettings, SettingFlags, table};
use crate::{driver, logging};

/// Run one node
///
/// Each setting is a flag here, a variable (--data-dir is MANGROVE_DATA_DIR) and a key of the settings file (data_dir). A
/// flag wins over its variable, that over the file.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// A TOML file with settings; mangrove init writes one to begin with
    #[arg(long, value_name = "FILE", env = "MANGROVE_CONFIG", hide_env_values = true, value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Print the effective settings and the source of each, then exit
    #[arg(long)]
    print_config: bool,

    /// With --print-config: print one JSON document
    #[arg(long, requires = "print_config")]
    json: bool,

    #[command(flatten)]
    flags: SettingFlags,

    /// Stop when stdin ends: a node of `mangrove dev` does not outlive it
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
}

pub(crate) async fn run(arguments: ServeArgs) -> Result<(), CliError> {
    let config = arguments.config.filter(|path| !path.as_os_str().is_empty());
    let loaded =
        settings::load(&arguments.flags, std::env::vars_os(), config.as_deref()).map_err(FatalError::from)?;
    if arguments.print_config {
        return print_config(&loaded, arguments.json);
    }
    let LoadedSettings { settings, warnings, .. } = loaded;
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
    driver::run(settings, shutdown).await?;
    Ok(())
}

/// Raises the soft limit of open files to the hard limit. The soft limit is usually 1,024 for the sake of programs that call
/// `select`, which a node does not.
fn raise_open_file_limit() {
    // This is enough for the greatest `connections_max`. Some systems refuse an infinite soft limit.
    if let Err(error) = rlimit::increase_nofile_limit(1 << 21) {
        tracing::warn!(%error, "the limit of open files cannot be raised");
    }
}

/// The first signal asks for a clean stop, as the end of its terminal does; a second one ends a stop that takes too long.
fn stop_on_signals(shutdown: CancellationToken) -> Result<(), CliError> {
    let listen_error =
        |error: std::io::Error| CliError::Failed(format!("signals cannot be listened for: {error}"));
    let mut signals = StopSignals::listen().map_err(listen_error)?;
    let mut hangups = HangupListener::listen().map_err(listen_error)?;
    tokio::spawn(async move {
        tokio::select! {
            () = signals.next() => {}
            () = hangups.terminal_closed() => {}
        }
        tracing::info!("stopping; once more to stop at once");
        shutdown.cancel();
        signals.next().await;
        logging::flush();
        std::process::exit(i32::from(EXIT_INTERRUPTED));
    });
    Ok(())
}

fn stop_on_stdin_eof(shutdown: CancellationToken) {
    // A thread of its own: a read of stdin blocks, and a blocked task of the runtime would hold up its end.
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        shutdown.cancel();
    });
}

// SIGHUP, which a node does not die of. It is what administrators send to have files read again, and what a process is sent whose
// terminal is closed: there the node stops, as people expect, unless it was started by `nohup`.

/// SIGHUP, from the moment this is made on.
struct HangupListener {
    signals: Signal,
    /// Whether the node is to end with the terminal that it was started in.
    stop_on_terminal_close: bool,
}

impl HangupListener {
    fn listen() -> io::Result<Self> {
        // Looked at first: listening ends the ignoring.
        let stop_on_terminal_close = has_terminal() && !is_sighup_ignored();
        Ok(Self { signals: signal(SignalKind::hangup())?, stop_on_terminal_close })
    }

    /// Comes back once the terminal is closed that the node is to end with.
    async fn terminal_closed(&mut self) {
        while self.signals.recv().await.is_some() {
            if self.stop_on_terminal_close && !has_terminal() {
                return;
            }
            tracing::info!(
                "SIGHUP: there is nothing to do; secrets and certificates are read again whenever their files change, and other \
                 settings at the next start"
            );
        }
        std::future::pending().await
    }
}

/// Whether the process belongs to a terminal that is open.
fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Whether whoever started the process has had it ignore SIGHUP. Where the system does not say, nobody has.
fn is_sighup_ignored() -> bool {
    const SIGHUP_MASK: u64 = 1;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & SIGHUP_MASK != 0)
}

// `--print-config`: the settings that hold, and who said each.

/// One setting of `serve --print-config --json`.
#[derive(Debug, Serialize)]
struct SettingRow {
    key: &'static str,
    /// As a flag would say it; null for no value.
    value: Option<String>,
    /// default, file, environment or flag.
    source: &'static str,
    /// The flag, the variable, or the file with line and column; null for a default.
    said_by: Option<String>,
    #[serde(skip)]
    display_value: String,
}

impl SettingRow {
    fn new(loaded: &LoadedSettings, setting: &Setting) -> Self {
        let origin = loaded.source_of(setting);
        let value = (setting.format)(&loaded.settings);
        Self {
            key: setting.key,
            display_value: value.clone().unwrap_or_else(|| format!("({})", setting.describe_default())),
            value,
            source: origin.map_or("default", |origin| origin.kind()),
            said_by: origin.map(ToString::to_string),
        }
    }

    fn cells(&self) -> Vec<TableCell> {
        let origin = self.said_by.as_deref().map_or_else(|| "default".to_owned(), sanitize);
        let colour = if self.said_by.is_some() { Colour::Bold } else { Colour::Dim };
        vec![
            TableCell::plain(self.key),
            TableCell::coloured(colour, sanitize(&self.display_value)),
            TableCell::plain(origin),
        ]
    }
}

/// Shows what holds and who said it.
fn print_config(loaded: &LoadedSettings, json: bool) -> Result<(), CliError> {
    let rows: Vec<SettingRow> = table::all().map(|setting| SettingRow::new(loaded, setting)).collect();
    for warning in &loaded.warnings {
        output::print_stderr(&format!("mangrove: {}", sanitize(warning)));
    }
    if json {
        return output::print_json(&rows);
    }
    let rows = rows.iter().map(SettingRow::cells).collect();
    output::print(Screen::stdout().table(&["setting", "value", "said by"], rows))
}
