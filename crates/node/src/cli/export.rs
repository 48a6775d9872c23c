//! `mangrove export`: all keys in one file, with their siblings and their history; and such a file compared with the cluster.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Instant;

use clap::Args;
use client::{ImportOptions, KeyRange, Listed, Listing, Row, Show};
use command::explain;
use command::output_file::{OutputFile, is_read_once, is_stdout};
use command::progress::StatusLine;
use futures_util::StreamExt;
use model::{
    EXPORT_RANGE_COUNT, ExportFormatError, ExportHeader, ExportItem, ExportReader, ExportTrailer, ShownHash,
};
use serde::Serialize;

use super::endpoint::{Endpoints, Remote};
use super::error::CliError;
use super::import::{self, Reason, Run, Skipped, SkippedView, Way};
use super::keys;
use super::output::{self, Colour, Screen, format_bytes, pluralize};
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
struct Summary {
    cluster: String,
    keys: u64,
    bytes: u64,
    seconds: f64,
}

pub(crate) async fn run(arguments: Export) -> Result<(), CliError> {
    if arguments.verify {
        return verify(&arguments.file, arguments.json, &arguments.endpoints).await;
    }
    let prefix = keys::prefix(&arguments.prefix)?;
    if arguments.dir {
        return to_folder(&arguments.file, &prefix, arguments.json, &arguments.endpoints).await;
    }
    let to_stdout = is_stdout(&arguments.file);
    if to_stdout && arguments.json {
        return Err(CliError::Refused(
            "the export goes to stdout, and so would the JSON: name a file".to_owned(),
        ));
    }
    let remote = arguments.endpoints.one().await?;
    let mut target = OutputFile::open(&arguments.file, OWNER_ALONE).map_err(CliError::Refused)?;
    let is_file = matches!(target, OutputFile::Atomic(..));
    let mut signals =
        is_file.then(StopSignals::listen).transpose().map_err(|error| CliError::from_output_error(&error))?;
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
    target.commit(true).map_err(|error| CliError::from_output_error(&error))?;
    let line = format!(
        "exported {}, {}, in {:.1} s",
        pluralize(summary.keys, "key", "keys"),
        format_bytes(summary.bytes),
        summary.seconds
    );
    if arguments.json {
        output::print_json(&summary)
    } else if to_stdout {
        output::print_stderr(&line);
        Ok(())
    } else {
        output::print(format!("{}\n", Screen::stdout().paint(Colour::Green, &line)))
    }
}

/// Hands on what the node streams, and reads it along the way: only what is whole is an export.
async fn export(
    remote: &Remote,
    prefix: &[u8],
    to: &mut OutputFile,
    json: bool,
) -> Result<Summary, CliError> {
    let began = Instant::now();
    let whole = if prefix.is_empty() { remote.client.cluster().await?.keys } else { 0 };
    let mut progress = StatusLine::new(whole, json);
    let mut reader = ExportReader::default();
    let (mut bytes, mut cluster) = (0, String::new());
    let mut pieces = std::pin::pin!(remote.client.export(prefix).await?);
    let again = "run the export again, or name another node with --endpoint";
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| {
            let why = explain::error_message(error, false);
            CliError::Failed(format!("the export broke off after {} keys: {why}", reader.entry_count()))
        })?;
        reader.feed(&piece);
        while let Some(item) = reader.read().map_err(|damage| broken(&damage, again))? {
            if let ExportItem::Header(head) = item {
                cluster = head.cluster.to_string();
            }
        }
        to.write(&piece).map_err(|error| CliError::from_output_error(&error))?;
        bytes += piece.len() as u64;
        let keys = reader.entry_count();
        progress.update(keys, || format!("{keys} keys, {}", format_bytes(bytes)));
    }
    reader.finish().map_err(|damage| broken(&damage, again))?;
    Ok(Summary { cluster, keys: reader.entry_count(), bytes, seconds: began.elapsed().as_secs_f64() })
}

fn broken(damage: &model::ExportFormatError, again: &str) -> CliError {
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
    pub(crate) head: ExportHeader,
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
                Some(ExportItem::Header(head)) => break head,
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
            reader.resume_at(offset);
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
            let entries = self.reader.entry_count();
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

fn damaged(path: &Path, damage: ExportFormatError, entries: u64) -> CliError {
    let next = match damage.next_frame_offset {
        Some(next) => {
            format!("; the one behind it begins at byte {next}: go on there with import --from {next}")
        }
        None => "; look for another copy of it".to_owned(),
    };
    CliError::Failed(format!("{}: {damage}; the {entries} entries before are whole{next}", path.display()))
}

// An export compared with the cluster: by root where nothing was written since, else range by range, and the entries of
// ranges that differ by what an import of them would do.

/// The whole of `export --verify --json`. All but `keys` counts values.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Report {
    /// Whether the cluster holds what the export has, and no more keys.
    equal: bool,
    /// Whether one hash over all of it has shown that.
    by_root: bool,
    /// Keys in the export.
    keys: u64,
    /// Keys in the cluster now; null for an export of a prefix.
    keys_now: Option<u64>,
    /// Values that were replaced since.
    newer: u64,
    /// Values that were deleted since.
    deleted: u64,
    /// Values that the cluster has nothing of: an import would bring them.
    missing: u64,
    /// Values that have expired.
    expired: u64,
    /// Entries that cannot be compared.
    refused: u64,
}

async fn verify(path: &Path, json: bool, endpoints: &Endpoints) -> Result<(), CliError> {
    if is_read_once(path) {
        return Err(CliError::Refused(
            "an export is read twice to be compared: name a file, not a pipe".to_owned(),
        ));
    }
    let remote = endpoints.one().await.map_err(CliError::into_comparison_error)?;
    let report = compare(&remote, path, json).await.map_err(CliError::into_comparison_error)?;
    if json {
        output::print_json(&report)?;
    } else {
        output::print(report.text(Screen::stdout()))?;
    }
    if report.equal { Ok(()) } else { Err(CliError::Differs) }
}

async fn compare(remote: &Remote, path: &Path, json: bool) -> Result<Report, CliError> {
    let (of_prefix, cluster, end) = read(path, json)?;
    let root = remote.client.tree("").await?;
    let is_ours = root.cluster == cluster;
    if is_ours && !of_prefix && (root.hash, root.count) == (end.hash, end.entry_count) {
        let keys_now = Some(end.entry_count);
        return Ok(Report {
            equal: true,
            by_root: true,
            keys: end.entry_count,
            keys_now,
            ..Report::default()
        });
    }
    let differs =
        if is_ours { ranges(remote, &end.range_hashes).await? } else { vec![true; EXPORT_RANGE_COUNT] };
    let way = Way::Import(ImportOptions { bring_back: false, dry_run: true });
    let wanted = |token: u64| differs.get((token >> 56) as usize).is_none_or(|differs| *differs);
    let run = Run { remote, file: path, from: None, prefix: &[], json };
    let outcome = run.all(way, |one| wanted(one.key.token().0)).await?;
    let keys_now = if of_prefix { None } else { Some(remote.client.cluster().await?.keys) };
    let values = outcome.values;
    let mut report = Report {
        keys: end.entry_count,
        keys_now,
        newer: values.newer,
        deleted: values.deleted,
        missing: values.brought,
        expired: values.expired,
        refused: outcome.refused_entries,
        ..Report::default()
    };
    let changed = report.newer + report.deleted + report.missing + report.refused;
    report.equal = changed == 0 && keys_now.is_none_or(|now| now <= report.keys);
    Ok(report)
}

/// Reads all of the file: whether it is of a prefix, whose data it is, and its end.
fn read(path: &Path, json: bool) -> Result<(bool, model::ClusterId, ExportTrailer), CliError> {
    let mut file = ExportFile::open(path, None)?;
    let mut progress = StatusLine::new(file.bytes, json);
    let mut end = ExportTrailer::default();
    while let Some(item) = file.next()? {
        if let ExportItem::Trailer(last) = item {
            end = last;
        }
        let offset = file.offset();
        progress.update(offset, || format!("read {}", format_bytes(offset)));
    }
    Ok((!file.head.prefix.is_empty(), file.head.cluster, end))
}

/// Which ranges, by the first byte of their tokens, are not as they were. All, where the export does not say how they were.
async fn ranges(remote: &Remote, were: &[ShownHash]) -> Result<Vec<bool>, CliError> {
    if were.is_empty() {
        return Ok(vec![true; EXPORT_RANGE_COUNT]);
    }
    let mut differs = Vec::with_capacity(EXPORT_RANGE_COUNT);
    for digit in 0..16 {
        let now = remote.client.tree(&format!("{digit:x}")).await?;
        differs.extend(now.parts.iter().map(|part| part.hash));
    }
    Ok(differs.iter().zip(were).map(|(now, was)| now != was).collect())
}

impl Report {
    fn text(&self, screen: Screen) -> String {
        let keys = |count| pluralize(count, "key", "keys");
        if self.equal {
            let how = if self.by_root { ", by root" } else { "" };
            let line = format!("the cluster holds all that the export has: {}{how}", keys(self.keys));
            return format!("{}\n", screen.paint(Colour::Green, &line));
        }
        let mut lines = vec![format!("the cluster has changed since the export of {}:", keys(self.keys))];
        let mut tell = |count: u64, what: &str| {
            if count > 0 {
                lines.push(format!("  {} {what}", pluralize(count, "value", "values")));
            }
        };
        tell(self.newer, "replaced by newer ones");
        tell(self.deleted, "deleted");
        tell(self.missing, "missing: `mangrove import` would write what is missing");
        tell(self.expired, "expired");
        if self.refused > 0 {
            lines.push(format!("  {} that cannot be compared", pluralize(self.refused, "entry", "entries")));
        }
        if let Some(now) = self.keys_now {
            lines.push(format!("  it has {} now", keys(now)));
        }
        lines.join("\n") + "\n"
    }
}

// `mangrove export --dir`: the values of a prefix as files, as `import --dir` takes them back. A key may be any bytes; nothing is
// ever written outside of the folder.

/// The whole of `export --dir --json`.
#[derive(Debug, Default, Serialize)]
struct FolderSummary {
    /// Files that have the value of their key now.
    files: u64,
    /// Those of them that had it before.
    there: u64,
    bytes: u64,
    /// Keys with siblings, of which a file has the latest.
    with_siblings: u64,
    skipped: Vec<SkippedView>,
}

async fn to_folder(folder: &Path, prefix: &[u8], json: bool, from: &Endpoints) -> Result<(), CliError> {
    let unusable =
        |error: io::Error| CliError::Refused(format!("{} cannot be written to: {error}", folder.display()));
    if folder == Path::new("-") {
        return Err(CliError::Refused("--dir wants a folder, and - is stdout: name another one".to_owned()));
    }
    let remote = from.connect()?;
    fs::create_dir_all(folder).map_err(unusable)?;
    let mut files = Files { folder, written: HashSet::new() };
    let (mut summary, mut left, mut progress) =
        (FolderSummary::default(), Vec::new(), StatusLine::new(0, json));
    let listing = Listing { range: KeyRange::prefix(prefix), show: Show::Values, ..Listing::default() };
    let mut rows = pin!(remote.client.list_stream(&listing));
    while let Some(row) = rows.next().await {
        let row = row.map_err(|error| {
            let (why, files) = (explain::error_message(error, false), summary.files);
            CliError::Failed(format!("it broke off after {files} files: {why}"))
        })?;
        let Row::Item(Listed { key, value: Some(value), siblings, .. }) = row else { continue };
        let name = key.as_bytes().get(prefix.len()..).unwrap_or_default();
        match files.write(name, &value).map_err(unusable)? {
            Ok(is_new) => {
                summary.files += 1;
                summary.there += u64::from(!is_new);
                summary.bytes += value.len() as u64;
                summary.with_siblings += u64::from(siblings > 1);
            }
            Err(reason) => left.push(Skipped { path: key.to_percent().into(), reason }),
        }
        let (files, bytes) = (summary.files, summary.bytes);
        progress.update(files, || format!("{files} files, {}", format_bytes(bytes)));
    }
    drop(progress);
    summary.skipped = left.iter().map(Skipped::view).collect();
    if json {
        output::print_json(&summary)?;
    } else {
        output::print(summary.text(folder, Screen::stdout()) + &import::table(Screen::stdout(), &left))?;
    }
    import::told(&left, "key was", "keys were")
}

impl FolderSummary {
    fn text(&self, folder: &Path, screen: Screen) -> String {
        let (files, bytes) = (pluralize(self.files, "file", "files"), format_bytes(self.bytes));
        let there = import::there(self.there);
        let line =
            format!("exported {files}, {bytes}, to {}{there}", output::sanitize(&folder.to_string_lossy()));
        let mut text = format!("{}\n", screen.paint(Colour::Green, &line));
        if self.with_siblings > 0 {
            let keys = pluralize(self.with_siblings, "key has", "keys have");
            text.push_str(&format!("{keys} siblings, of which the latest was written\n"));
        }
        text
    }
}

/// A folder, and what was written there.
struct Files<'a> {
    folder: &'a Path,
    /// By device and inode: some file systems take two names for one.
    written: HashSet<(u64, u64)>,
}

impl Files<'_> {
    /// Writes a value, or says why it has no place; whether that changed anything.
    fn write(&mut self, name: &[u8], value: &[u8]) -> io::Result<Result<bool, Reason>> {
        let path = match self.place(name) {
            Ok(Ok(path)) => path,
            Ok(Err(reason)) => return Ok(Err(reason)),
            Err(error) => return left_out(error),
        };
        match path.symlink_metadata() {
            Ok(there) if self.written.contains(&id(&there)) => return Ok(Err(Reason::Taken)),
            Ok(there) if !there.is_file() => return Ok(Err(Reason::InTheWay)),
            Ok(there) if there.len() == value.len() as u64 && fs::read(&path)? == value => {
                self.written.insert(id(&there));
                return Ok(Ok(false));
            }
            _ => {}
        }
        // Who reads it meanwhile sees the old value or the new one.
        let readable = Permissions::from_mode(0o666);
        let mut file = tempfile::Builder::new()
            .permissions(readable)
            .tempfile_in(path.parent().unwrap_or(self.folder))?;
        if let Ok(there) = path.symlink_metadata() {
            file.as_file().set_permissions(there.permissions())?;
        }
        file.write_all(value)?;
        match file.persist(&path) {
            Ok(file) => {
                self.written.insert(id(&file.metadata()?));
                Ok(Ok(true))
            }
            Err(error) => left_out(error.error),
        }
    }

    /// Where a value goes. Its folders are made, and no link is followed.
    fn place(&self, name: &[u8]) -> io::Result<Result<PathBuf, Reason>> {
        let parts: Vec<&[u8]> = name.split(|byte| *byte == b'/').collect();
        if parts.iter().any(|part| matches!(*part, b"" | b"." | b"..") || part.contains(&0)) {
            return Ok(Err(Reason::NoPath));
        }
        let mut path = self.folder.to_path_buf();
        for (index, part) in parts.iter().enumerate() {
            if index > 0 {
                match path.symlink_metadata() {
                    Ok(there) if there.is_dir() => {}
                    Ok(_) => return Ok(Err(Reason::InTheWay)),
                    Err(error) if error.kind() == ErrorKind::NotFound => fs::create_dir(&path)?,
                    Err(error) => return Err(error),
                }
            }
            path.push(std::ffi::OsStr::from_bytes(part));
        }
        Ok(Ok(path))
    }
}

/// A name that is too long keeps back no others.
fn left_out<T>(error: io::Error) -> io::Result<Result<T, Reason>> {
    if error.kind() == ErrorKind::InvalidFilename { Ok(Err(Reason::NameTooLong)) } else { Err(error) }
}

fn id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_key_leads_out_of_the_folder_and_none_takes_anothers_place() {
        let home = tempfile::tempdir().unwrap();
        let (folder, outside) = (home.path().join("folder"), home.path().join("outside"));
        fs::create_dir_all(folder.join("sub")).unwrap();
        fs::write(&outside, "mine").unwrap();
        symlink(&outside, folder.join("link")).unwrap();
        symlink(home.path(), folder.join("up")).unwrap();
        let mut files = Files { folder: &folder, written: HashSet::new() };
        let mut write = |name: &[u8]| files.write(name, b"value").unwrap();
        for name in [&b"a"[..], b"sub/b", b"c d/\xff/%2F", b"...", b"-rf"] {
            assert_eq!(write(name), Ok(true), "{name:?}");
            assert_eq!(fs::read(folder.join(std::ffi::OsStr::from_bytes(name))).unwrap(), b"value");
        }
        let long = [b'x'; 300];
        for (name, reason) in [
            (&b""[..], Reason::NoPath),
            (b"../outside", Reason::NoPath),
            (b"sub/../../outside", Reason::NoPath),
            (b"/etc/x", Reason::NoPath),
            (b"sub//b", Reason::NoPath),
            (b"sub/", Reason::NoPath),
            (b"nul\0", Reason::NoPath),
            (b"link", Reason::InTheWay),
            (b"up/outside", Reason::InTheWay),
            (b"a/b", Reason::InTheWay),
            (b"sub", Reason::InTheWay),
            (b"a", Reason::Taken),
            (&long, Reason::NameTooLong),
            (&[&long[..], b"/x"].concat(), Reason::NameTooLong),
        ] {
            assert_eq!(write(name), Err(reason), "{name:?}");
        }
        assert_eq!(fs::read_to_string(&outside).unwrap(), "mine");
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 2);
        // Again, as the next export would.
        let mut files = Files { folder: &folder, written: HashSet::new() };
        assert_eq!(
            (files.write(b"a", b"value").unwrap(), files.write(b"sub/b", b"other").unwrap()),
            (Ok(false), Ok(true))
        );
    }
}
