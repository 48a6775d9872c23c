//! `mangrove export`: all keys in one file, with their siblings and their history; and such a file compared with the cluster.

mod folder;
mod verify;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use command::outlet::{Outlet, is_stdout};
use command::why;
use futures_util::StreamExt;
use model::{ExportDamage, ExportHead, ExportItem, ExportReader};
use serde::Serialize;

use super::endpoint::{Endpoints, Remote};
use super::error::CliError;
use super::keys;
use super::output::{self, Colour, Screen, bytes_shown, counted};
use super::progress::Progress;
use super::signals::StopSignals;

/// Write all keys to a file, with siblings, expiries and history, or to a folder, or compare such a file with the cluster
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// The file, or - for stdout. An existing file is replaced once the export is complete
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// FILE is a folder: write each value as a file there, named like its key without the prefix. import --dir reads them
    /// again. Exit code 3: some keys cannot be file names and were left out
    #[arg(long)]
    dir: bool,

    /// Only keys that start with this; percent-encoded like keys
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,

    /// Write nothing, and show what has changed in the cluster since FILE was written. Exit code 1: something has
    #[arg(long, conflicts_with_all = ["prefix", "dir"])]
    verify: bool,

    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

/// An export holds all that the cluster does.
const OWNER_ALONE: u32 = 0o600;

/// The whole of `export --json`.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    cluster: String,
    keys: u64,
    bytes: u64,
    seconds: f64,
}

pub(crate) async fn run(arguments: Export) -> Result<(), CliError> {
    if arguments.verify {
        return verify::run(&arguments.file, arguments.json, &arguments.endpoints).await;
    }
    let prefix = keys::prefix(&arguments.prefix)?;
    if arguments.dir {
        return folder::run(&arguments.file, &prefix, arguments.json, &arguments.endpoints).await;
    }
    let to_stdout = is_stdout(&arguments.file);
    if to_stdout && arguments.json {
        return Err(CliError::Refused(
            "the export goes to stdout, and so would the JSON: name a file".to_owned(),
        ));
    }
    let remote = arguments.endpoints.one().await?;
    let mut target = Outlet::open(&arguments.file, OWNER_ALONE).map_err(CliError::Refused)?;
    let is_file = matches!(target, Outlet::New(..));
    let mut signals =
        is_file.then(StopSignals::listen).transpose().map_err(|error| CliError::output(&error))?;
    let stopped = async {
        match &mut signals {
            Some(signals) => signals.next().await,
            None => std::future::pending().await,
        }
    };
    // Who stops it leaves no half of a file.
    let summary = tokio::select! {
        summary = export(&remote, &prefix, &mut target, arguments.json) => summary?,
        () = stopped => return Err(CliError::Failed("the export was stopped: nothing was written".to_owned())),
    };
    target.keep(true).map_err(|error| CliError::output(&error))?;
    let line = format!(
        "exported {}, {}, in {:.1} s",
        counted(summary.keys, "key", "keys"),
        bytes_shown(summary.bytes),
        summary.seconds
    );
    if arguments.json {
        output::print_json(&summary)
    } else if to_stdout {
        output::say(&line);
        Ok(())
    } else {
        output::print(format!("{}\n", Screen::stdout().paint(Colour::Green, &line)))
    }
}

/// Hands on what the node streams, and reads it along the way: only what is whole is an export.
async fn export(remote: &Remote, prefix: &[u8], to: &mut Outlet, json: bool) -> Result<Summary, CliError> {
    let began = Instant::now();
    let whole = if prefix.is_empty() { remote.client.cluster().await?.keys } else { 0 };
    let mut progress = Progress::new(whole, json);
    let mut reader = ExportReader::default();
    let (mut bytes, mut cluster) = (0, String::new());
    let mut pieces = std::pin::pin!(remote.client.export(prefix).await?);
    let again = "run the export again, or name another node with --endpoint";
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| {
            let why = why::text(error, false);
            CliError::Failed(format!("the export broke off after {} keys: {why}; {again}", reader.entries()))
        })?;
        reader.feed(&piece);
        while let Some(item) = reader.read().map_err(|damage| broken(&damage, again))? {
            if let ExportItem::Head(head) = item {
                cluster = head.cluster.to_string();
            }
        }
        to.write(&piece).map_err(|error| CliError::output(&error))?;
        bytes += piece.len() as u64;
        let keys = reader.entries();
        progress.show(keys, || format!("{keys} keys, {}", bytes_shown(bytes)));
    }
    reader.finish().map_err(|damage| broken(&damage, again))?;
    Ok(Summary { cluster, keys: reader.entries(), bytes, seconds: began.elapsed().as_secs_f64() })
}

fn broken(damage: &model::ExportDamage, again: &str) -> CliError {
    CliError::Failed(format!("what the node sent is no whole export: {damage}; {again}"))
}

// Reading an export from a file or from stdin, entry by entry.

const READ_BYTES: usize = 256 * 1024;

/// An export that is being read.
pub(crate) struct ExportFile {
    path: PathBuf,
    from: Box<dyn Read>,
    /// Length in bytes; 0 where it is not known.
    pub(crate) bytes: u64,
    pub(crate) head: ExportHead,
    reader: ExportReader,
    room: Vec<u8>,
}

impl ExportFile {
    /// Opens an export, `-` for stdin, and reads its head. `from`: where to begin, as an earlier import said it.
    pub(crate) fn open(path: &Path, from: Option<u64>) -> Result<Self, CliError> {
        let refused =
            |error: io::Error| CliError::Refused(format!("{} cannot be read: {error}", path.display()));
        if path.is_dir() {
            let path = path.display();
            return Err(CliError::Refused(format!(
                "{path} is a folder: name an export, or say import --dir {path}"
            )));
        }
        let is_stdin = path == Path::new("-");
        let (mut input, bytes): (Box<dyn Read>, u64) = if is_stdin {
            (Box::new(io::stdin()), 0)
        } else {
            let file = File::open(path).map_err(refused)?;
            let bytes = file.metadata().map_err(refused)?.len();
            (Box::new(file), bytes)
        };
        let (mut reader, mut room) = (ExportReader::default(), vec![0; READ_BYTES]);
        let head = loop {
            match reader.read().map_err(|damage| damaged(path, damage, 0))? {
                Some(ExportItem::Head(head)) => break head,
                _ if !feed(&mut reader, &mut *input, &mut room).map_err(refused)? => {
                    reader.finish().map_err(|damage| damaged(path, damage, 0))?;
                }
                _ => {}
            }
        };
        if let Some(offset) = from {
            if is_stdin {
                return Err(CliError::Refused("--from needs a file, not stdin".to_owned()));
            }
            let mut file = File::open(path).map_err(refused)?;
            file.seek(SeekFrom::Start(offset)).map_err(refused)?;
            reader.go_on_at(offset);
            input = Box::new(file);
        }
        Ok(Self { path: path.into(), from: input, bytes, head, reader, room })
    }

    /// Where the next entry begins.
    pub(crate) fn offset(&self) -> u64 {
        self.reader.offset()
    }

    /// The next entry, or the end; none behind that.
    pub(crate) fn next(&mut self) -> Result<Option<ExportItem>, CliError> {
        loop {
            let entries = self.reader.entries();
            if let Some(item) = self.reader.read().map_err(|damage| damaged(&self.path, damage, entries))? {
                return Ok(Some(item));
            }
            let more = feed(&mut self.reader, &mut *self.from, &mut self.room).map_err(|error| {
                CliError::Failed(format!("{} cannot be read: {error}", self.path.display()))
            })?;
            if !more {
                return self
                    .reader
                    .finish()
                    .map(|()| None)
                    .map_err(|damage| damaged(&self.path, damage, entries));
            }
        }
    }
}

/// False at the end of the input.
fn feed(reader: &mut ExportReader, from: &mut dyn Read, room: &mut [u8]) -> io::Result<bool> {
    loop {
        match from.read(room) {
            Ok(0) => return Ok(false),
            Ok(bytes) => {
                reader.feed(room.get(..bytes).unwrap_or_default());
                return Ok(true);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn damaged(path: &Path, damage: ExportDamage, entries: u64) -> CliError {
    let next = match damage.next {
        Some(next) => {
            format!("; the one behind it begins at byte {next}: go on there with import --from {next}")
        }
        None => "; look for another copy of it".to_owned(),
    };
    CliError::Failed(format!("{}: {damage}; the {entries} entries before are whole{next}", path.display()))
}
