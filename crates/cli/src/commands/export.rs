//! `mangrove export`: writes keys to an export file or a directory, or compares an export file with the
//! cluster.
//!
//! An export file preserves each key's siblings and causal history.

mod prune;
mod retention;
mod source;

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use client::{ImportOptions, KeyRange, Listed, Listing, Row, Show};
use command::error::CliError;
use command::explain;
use command::output::{self, Colour, Screen, format_bytes, pluralize};
use command::output_file::{OutputFile, is_readable_only_once, is_stdout, start_replacement};
use command::progress::StatusLine;
use command::signals::StopSignals;
use futures_util::StreamExt;
use model::{
    EXPORT_RANGE_COUNT, ExportEntry, ExportItem, ExportReader, ExportTrailer, Hlc, ShownHash, has_lock_format,
};
use serde::Serialize;

use self::source::{ListingSource, Source};
use crate::arguments::keys;
use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::transfer::export_file::ExportFile;
use crate::transfer::job::ImportJob;
use crate::transfer::locks::LOCK_REASON;
use crate::transfer::mode::ImportMode;
use crate::transfer::skipped::{
    SkipReason, SkippedPath, SkippedPathView, fail_if_skipped, render_skipped_table, unchanged_note,
};

/// Export keys to a file or a directory, or compare an export file with the cluster
///
/// An export file preserves each key's siblings, expiry and causal history. The command waits until an endpoint has
/// every write that a majority had at its start. If none does, it exports the best copy, and exits with 3.
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// The output file, or - for stdout unless that is a terminal. An existing file is replaced only once the export has ended
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// Treat FILE as a directory and write one file per key, named after the key without the prefix. This is
    /// the layout that import --dir reads. Only you can read new files. Exits with 3 if keys were skipped because they are not valid paths.
    /// Locks are left out, which does not change the exit code
    #[arg(long)]
    dir: bool,

    /// With --dir, also delete the files that have no key, except hidden ones. Shows how many, and asks for
    /// confirmation. Nothing is deleted if the export may be incomplete
    #[arg(long, requires = "dir", conflicts_with_all = ["keep", "verify"])]
    delete: bool,

    /// Skip the confirmation prompt
    #[arg(long, requires = "delete")]
    yes: bool,

    /// Treat FILE as a directory of exports: add one that is named after the time in UTC, and then delete all but
    /// the newest COUNT. Other files are left alone. Incomplete exports are counted separately, and never displace
    /// a complete one
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["dir", "verify"])]
    keep: Option<NonZeroUsize>,

    /// Export only keys with this prefix, percent-encoded like keys
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,

    /// Instead of exporting, show what has changed in the cluster since FILE was written. Exits with 1 if
    /// anything has changed
    #[arg(long, conflicts_with_all = ["prefix", "dir"])]
    verify: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Only the owner may read an export, because it contains all of the cluster's data.
const OWNER_ONLY_MODE: u32 = 0o600;
/// The names of the files are keys, which can be secret too.
const OWNER_ONLY_DIRECTORY_MODE: u32 = 0o700;

/// The output of `export --json`.
#[derive(Debug, Serialize)]
struct ExportSummary {
    cluster: String,
    keys: u64,
    /// The number of access tokens, which do not count as keys.
    tokens: u64,
    bytes: u64,
    seconds: f64,
    /// The export has every write that a majority had at this time. It is null if the node does not know that.
    complete_until: Option<String>,
    /// Why the export may be incomplete.
    warning: Option<String>,
    /// The file that `--keep` has added.
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
}

impl ExportSummary {
    fn render(&self) -> String {
        let tokens = match self.tokens {
            0 => String::new(),
            count => format!(" and {}", pluralize(count, "access token", "access tokens")),
        };
        format!(
            "exported {}{tokens}, {}, in {:.1} s{}{}",
            pluralize(self.keys, "key", "keys"),
            format_bytes(self.bytes),
            self.seconds,
            self.complete_until
                .as_ref()
                .map_or_else(String::new, |time| format!(", complete up to {}", output::sanitize(time))),
            self.file.as_ref().map_or_else(String::new, |file| format!(", to {file}"))
        )
    }
}

pub(crate) async fn run(arguments: ExportArgs) -> Result<(), CliError> {
    if arguments.verify {
        return verify(&arguments.file, arguments.json, &arguments.endpoints).await;
    }
    let prefix = keys::parse_prefix(&arguments.prefix)?;
    if arguments.dir {
        return export_to_directory(&arguments, &prefix).await;
    }
    let path = match arguments.keep {
        Some(_) => retention::new_export_path(&arguments.file).await?,
        None => arguments.file.clone(),
    };
    let to_stdout = is_stdout(&path);
    if to_stdout && arguments.json {
        return Err(CliError::Refused(
            "the export and the --json output cannot both go to stdout: specify a file".to_owned(),
        ));
    }
    if to_stdout && Screen::stdout().is_terminal {
        return Err(CliError::Refused(
            "an export is binary, and stdout is a terminal: specify a file, or redirect the output"
                .to_owned(),
        ));
    }
    let mut source = source::choose(&arguments.endpoints, &prefix).await?;
    let export = source.start_export(&prefix).await?;
    let needs_label = arguments.keep.is_some() && source.doubt.is_some();
    let path = if needs_label { path.with_extension(retention::INCOMPLETE_EXTENSION) } else { path };
    let mut target =
        OutputFile::open(&path, OWNER_ONLY_MODE).map_err(|error| CliError::Refused(error.to_string()))?;
    // A regular file is written under a temporary name. Handle stop signals in that case, so that an
    // interrupted export removes the temporary file.
    let is_regular_file = matches!(target, OutputFile::Atomic(..));
    let mut signals = is_regular_file
        .then(StopSignals::listen)
        .transpose()
        .map_err(|error| CliError::from_output_error(&error))?;
    let stop_signal = async {
        match &mut signals {
            Some(signals) => signals.next().await,
            None => std::future::pending().await,
        }
    };
    let mut summary = tokio::select! {
        summary = write_export(&source, export, &prefix, (&path, &mut target), arguments.json) => summary?,
        () = stop_signal => return Err(CliError::Failed("the export was stopped: nothing was written".to_owned())),
    };
    let overwrite = true;
    target.commit(overwrite).map_err(|error| CliError::from_output_error(&error))?;
    summary.file = arguments.keep.map(|_| path.display().to_string());
    if let Some(keep) = arguments.keep {
        retention::delete_old_exports(&arguments.file, &path, keep).map_err(|error| {
            CliError::Failed(format!(
                "{} was written, but older exports cannot be deleted: {error}",
                path.display()
            ))
        })?;
    }
    if summary.keys == 0 {
        warn_about_unused_prefix(&prefix);
    }
    let line = summary.render();
    if arguments.json {
        output::print_json(&summary)?;
    } else if to_stdout {
        output::print_stderr(&line);
    } else {
        let colour = if summary.warning.is_some() { Colour::Yellow } else { Colour::Green };
        output::print(format!("{}\n", Screen::stdout().paint(colour, &line)))?;
    }
    fail_if_incomplete(
        summary.warning,
        if arguments.keep.is_some() { ", and no complete one was deleted" } else { "" },
    )
}

fn fail_if_incomplete(warning: Option<String>, consequence: &str) -> Result<(), CliError> {
    match warning {
        Some(warning) => {
            Err(CliError::Partial(format!("{warning}. The export has only that node's copy{consequence}")))
        }
        None => Ok(()),
    }
}

fn warn_about_unused_prefix(prefix: &[u8]) {
    if !prefix.is_empty() {
        output::print_stderr(&format!("warning: no key starts with {}", keys::percent_encode(prefix)));
    }
}

/// A node ends an export when its token ends. If the token has been rotated, an export to a regular file starts again.
async fn write_export(
    source: &Source,
    mut export: client::Export,
    prefix: &[u8],
    (path, target): (&Path, &mut OutputFile),
    json: bool,
) -> Result<ExportSummary, CliError> {
    let client = &source.remote.client;
    loop {
        let token = client.authorization_header();
        let result = stream_export(source, export, prefix, target, json).await;
        let can_restart = result.is_err() && matches!(target, OutputFile::Atomic(..));
        match token {
            Some(token) if can_restart && client.replace_token(&token).await => {}
            _ => return result,
        }
        output::print_stderr("the export was interrupted, and starts again with the new token");
        *target =
            OutputFile::open(path, OWNER_ONLY_MODE).map_err(|error| CliError::Failed(error.to_string()))?;
        export = client.export(prefix).await?;
    }
}

/// Copies the export stream from the node to `target`, parsing it on the way to detect a truncated or corrupt
/// export.
async fn stream_export(
    source: &Source,
    client::Export { complete_until, mut chunks, .. }: client::Export,
    prefix: &[u8],
    target: &mut OutputFile,
    json: bool,
) -> Result<ExportSummary, CliError> {
    let started = Instant::now();
    // For a prefix export, the key count is not known in advance. A total of 0 means "unknown".
    let total_keys = if prefix.is_empty() { source.view.keys } else { 0 };
    let mut progress = StatusLine::new(total_keys, json);
    let mut reader = ExportReader::default();
    let (mut bytes, mut keys, mut tokens, mut cluster) = (0, 0, 0, String::new());
    let retry_hint = "run the export again, or choose another node with --endpoint";
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| {
            let is_write = false;
            let reason = explain::error_message(error, is_write);
            CliError::Failed(format!(
                "the export was interrupted after {} keys: {reason}",
                reader.entry_count()
            ))
        })?;
        reader.feed(&chunk);
        while let Some(item) =
            reader.read().map_err(|format_error| incomplete_export_error(&format_error, retry_hint))?
        {
            match item {
                ExportItem::Header(header) => cluster = header.cluster.to_string(),
                ExportItem::Entry(exported) => {
                    keys += u64::from(is_user_key(&exported));
                    tokens += u64::from(exported.key.is_access_token());
                }
                ExportItem::Trailer(_) => {}
            }
        }
        target.write(&chunk).map_err(|error| CliError::from_output_error(&error))?;
        bytes += chunk.len() as u64;
        progress.update(keys, || format!("{keys} keys, {}", format_bytes(bytes)));
    }
    reader.finish().map_err(|format_error| incomplete_export_error(&format_error, retry_hint))?;
    let seconds = started.elapsed().as_secs_f64();
    Ok(ExportSummary {
        cluster,
        keys,
        tokens,
        bytes,
        seconds,
        complete_until,
        warning: source.warning(),
        file: None,
    })
}

/// Returns whether the entry has a value, and is not part of the cluster's internal data.
fn is_user_key(exported: &ExportEntry) -> bool {
    exported.entry.is_live() && !exported.key.is_reserved()
}

fn incomplete_export_error(format_error: &model::ExportFormatError, retry_hint: &str) -> CliError {
    CliError::Failed(format!("the node sent an incomplete export: {format_error}; {retry_hint}"))
}

/// The output of `export --verify --json`. The serialized field names are a stable interface.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct VerifyReport {
    /// Whether the cluster has everything in the export, and no additional keys.
    equal: bool,
    /// Whether the Merkle roots were equal, so that no entries had to be compared.
    #[serde(rename = "by_root")]
    roots_match: bool,
    /// The number of keys in the export.
    #[serde(rename = "keys")]
    exported_keys: u64,
    /// The current number of keys in the cluster, or null if the export covers only a prefix.
    #[serde(rename = "keys_now")]
    current_keys: Option<u64>,
    /// The number of values that were replaced since the export.
    #[serde(rename = "newer")]
    replaced: u64,
    /// The number of values that were deleted since the export.
    deleted: u64,
    /// The number of values that the cluster has no record of, and that an import would write.
    missing: u64,
    /// The number of values that have expired.
    expired: u64,
    /// The number of entries that could not be compared.
    #[serde(rename = "refused")]
    uncomparable_entries: u64,
}

async fn verify(path: &Path, json: bool, endpoints: &EndpointArgs) -> Result<(), CliError> {
    if is_readable_only_once(path) {
        return Err(CliError::Refused(
            "--verify reads the export twice: specify a file, not a pipe".to_owned(),
        ));
    }
    let remote = endpoints.connect_to_first_ready().await.map_err(CliError::into_inconclusive)?;
    let report = compare_with_cluster(&remote, path, json).await.map_err(CliError::into_inconclusive)?;
    if json {
        output::print_json(&report)?;
    } else {
        output::print(report.render(Screen::stdout()))?;
    }
    if report.equal { Ok(()) } else { Err(CliError::CheckFailed) }
}

/// Compares an export with the cluster. If the Merkle roots differ, compares the hash of each range of tokens
/// (key hashes). A dry-run import of the changed ranges then reports what happened to each value.
async fn compare_with_cluster(
    remote: &RemoteClient,
    path: &Path,
    json: bool,
) -> Result<VerifyReport, CliError> {
    // The trailer at the end of the file has the Merkle root and the range hashes at the time of the export.
    let ExportMetadata { is_prefix_export, cluster, keys, unexpired_keys, trailer } =
        read_export_metadata(path, json)?;
    // The empty path selects the root of the Merkle tree.
    let root = remote.client.tree("").await?;
    let is_same_cluster = root.cluster == cluster;
    if is_same_cluster && !is_prefix_export && (root.hash, root.count) == (trailer.hash, trailer.entry_count)
    {
        let current_keys = Some(keys);
        return Ok(VerifyReport {
            equal: true,
            roots_match: true,
            exported_keys: keys,
            current_keys,
            ..VerifyReport::default()
        });
    }
    let range_has_changed = if is_same_cluster {
        changed_ranges(remote, &trailer.range_hashes).await?
    } else {
        vec![true; EXPORT_RANGE_COUNT]
    };
    // `bring_back` would recreate the values that were deleted after the export. It is off, so that the dry
    // run counts those values as deleted.
    let mode = ImportMode::Merge(ImportOptions { bring_back: false, tokens: false, dry_run: true });
    // The first byte of a token is the index of its range.
    let is_in_changed_range =
        |token: u64| range_has_changed.get((token >> 56) as usize).is_none_or(|has_changed| *has_changed);
    let job = ImportJob {
        remote,
        file: path,
        start_offset: None,
        prefix: &[],
        deletes_added: false,
        imports_tokens: false,
        is_unattended: false,
        json,
    };
    let dry_run_report =
        job.send_entries(mode, |exported| is_in_changed_range(exported.key.token().0)).await?;
    // Unlike the number in the cluster's status, a count omits access tokens and expired keys.
    let current_keys =
        if is_prefix_export { None } else { Some(remote.client.count(&KeyRange::default()).await?) };
    let value_counts = dry_run_report.outcomes;
    let mut report = VerifyReport {
        exported_keys: keys,
        current_keys,
        replaced: value_counts.newer,
        deleted: value_counts.deleted,
        // `brought` counts the values that the import would write because the cluster lacks them.
        missing: value_counts.brought,
        expired: value_counts.expired,
        uncomparable_entries: dry_run_report.refused_entries,
        ..VerifyReport::default()
    };
    // A key may still have all exported writes, but also another TTL, field or element. A restore would undo that.
    let mode = ImportMode::Restore { dry_run: true };
    let restore_report =
        job.send_entries(mode, |exported| is_in_changed_range(exported.key.token().0)).await?;
    let changed = restore_report.outcomes.restored.saturating_sub(report.deleted + report.missing);
    report.replaced = report.replaced.max(changed);
    // The dry run sees only the exported keys, so added keys show up only as a higher key count.
    report.equal =
        report.difference_count() == 0 && current_keys.is_none_or(|current| current <= unexpired_keys);
    Ok(report)
}

struct ExportMetadata {
    is_prefix_export: bool,
    cluster: model::ClusterId,
    keys: u64,
    unexpired_keys: u64,
    trailer: ExportTrailer,
}

/// Reads the whole file.
fn read_export_metadata(path: &Path, json: bool) -> Result<ExportMetadata, CliError> {
    let mut file = ExportFile::open(path)?;
    let mut progress = StatusLine::new(file.size_bytes, json);
    let (mut trailer, mut keys, mut unexpired_keys) = (ExportTrailer::default(), 0, 0);
    let now = Hlc::end_of_millisecond(jiff::Timestamp::now().as_millisecond().try_into().unwrap_or(0));
    while let Some(item) = file.next_item()? {
        match item {
            ExportItem::Trailer(item_trailer) => trailer = item_trailer,
            ExportItem::Entry(exported) if is_user_key(&exported) => {
                keys += 1;
                let mut siblings = exported.entry.siblings().iter();
                unexpired_keys += u64::from(siblings.any(|sibling| !sibling.expiry().is_expired_at(now)));
            }
            ExportItem::Entry(_) | ExportItem::Header(_) => {}
        }
        let offset = file.offset();
        progress.update(offset, || format!("read {}", format_bytes(offset)));
    }
    Ok(ExportMetadata {
        is_prefix_export: !file.header.prefix.is_empty(),
        cluster: file.header.cluster,
        keys,
        unexpired_keys,
        trailer,
    })
}

/// Returns one flag per token range, which is true if the range has changed since the export. If the export
/// has no range hashes, all ranges count as changed.
async fn changed_ranges(remote: &RemoteClient, exported_hashes: &[ShownHash]) -> Result<Vec<bool>, CliError> {
    if exported_hashes.is_empty() {
        return Ok(vec![true; EXPORT_RANGE_COUNT]);
    }
    let mut current_hashes = Vec::with_capacity(EXPORT_RANGE_COUNT);
    // The root has 16 children, each with 16 subranges (`parts`). Together they are the 256 ranges of an
    // export.
    for hex_digit in 0..16 {
        let range = remote.client.tree(&format!("{hex_digit:x}")).await?;
        current_hashes.extend(range.parts.iter().map(|part| part.hash));
    }
    Ok(current_hashes.iter().zip(exported_hashes).map(|(current, exported)| current != exported).collect())
}

impl VerifyReport {
    fn difference_count(&self) -> u64 {
        self.replaced + self.deleted + self.missing + self.uncomparable_entries
    }

    fn render(&self, screen: Screen) -> String {
        let format_key_count = |count| pluralize(count, "key", "keys");
        if self.equal {
            let roots_note = if self.roots_match { ", with equal roots" } else { "" };
            let line = format!(
                "the cluster holds everything in the export: {}{roots_note}",
                format_key_count(self.exported_keys)
            );
            return format!("{}\n", screen.paint(Colour::Green, &line));
        }
        let mut lines = vec![format!(
            "the cluster has changed since the export of {}:",
            format_key_count(self.exported_keys)
        )];
        let mut add_line = |count: u64, label: &str| {
            if count > 0 {
                lines.push(format!("  {} {label}", pluralize(count, "value", "values")));
            }
        };
        add_line(self.replaced, "replaced or changed");
        add_line(self.deleted, "deleted");
        add_line(self.missing, "missing: `mangrove import` would write them");
        add_line(self.expired, "expired");
        if self.uncomparable_entries > 0 {
            lines.push(format!(
                "  {} that cannot be compared",
                pluralize(self.uncomparable_entries, "entry", "entries")
            ));
        }
        if let Some(current) = self.current_keys {
            lines.push(format!("  the cluster now has {}", format_key_count(current)));
        }
        lines.join("\n") + "\n"
    }
}

/// The output of `export --dir --json`. The serialized field names are a stable interface.
#[derive(Debug, Default, Serialize)]
struct DirectoryExportSummary {
    /// The number of files that now contain their key's value.
    files: u64,
    /// The number of those files that already had the right content.
    #[serde(rename = "there")]
    unchanged: u64,
    bytes: u64,
    /// The number of keys with siblings. Only the latest sibling is written.
    #[serde(rename = "with_siblings")]
    keys_with_siblings: u64,
    skipped: Vec<SkippedPathView>,
    /// The locks, which get no file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    locked_keys: Vec<String>,
    /// The number of files that `--delete` has removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<u64>,
}

/// Writes each value under `prefix` to its own file, in the layout that `import --dir` reads.
async fn export_to_directory(arguments: &ExportArgs, prefix: &[u8]) -> Result<(), CliError> {
    let (directory, json) = (arguments.file.as_path(), arguments.json);
    let write_error =
        |error: io::Error| CliError::Refused(format!("{} is not writable: {error}", directory.display()));
    if directory == Path::new("-") {
        return Err(CliError::Refused("--dir cannot write to stdout (-): specify a directory".to_owned()));
    }
    let mut source = ListingSource::choose(&arguments.endpoints, prefix).await?;
    create_private_directory(directory).map_err(write_error)?;
    let mut writer = DirectoryWriter { directory, written_inodes: HashSet::new() };
    let (mut summary, mut skipped, mut progress) =
        (DirectoryExportSummary::default(), Vec::new(), StatusLine::new(0, json));
    let listing = Listing { range: KeyRange::prefix(prefix), show: Show::Values, ..Listing::default() };
    let mut lacks_slash = false;
    let mut remaining = Some(listing);
    while let Some(listing) = remaining {
        let page = source.read_page(&listing).await.map_err(|error| {
            let is_write = false;
            let (reason, files) = (explain::error_message(error, is_write), summary.files);
            CliError::Failed(format!("the export was interrupted after {files} files: {reason}"))
        })?;
        remaining = page.remaining;
        for row in page.rows {
            // `Listed` holds one key with its metadata and value.
            let Row::Item(Listed { key, value: Some(value), siblings, content_type, expires, .. }) = row
            else {
                continue;
            };
            // A file has no TTL, so its import would block the lock for ever.
            if expires.is_some() && has_lock_format(&value, content_type.as_deref()) {
                summary.locked_keys.push(key.to_percent());
                continue;
            }
            let name = key.as_bytes().get(prefix.len()..).unwrap_or_default();
            lacks_slash |= name.starts_with(b"/") && !prefix.ends_with(b"/");
            match writer.write(name, &value).map_err(write_error)? {
                Ok(was_written) => {
                    summary.files += 1;
                    summary.unchanged += u64::from(!was_written);
                    summary.bytes += value.len() as u64;
                    summary.keys_with_siblings += u64::from(siblings > 1);
                }
                Err(reason) => skipped.push(SkippedPath { path: key.to_percent().into(), reason }),
            }
            progress.update(summary.files, || {
                format!("{} files, {}", summary.files, format_bytes(summary.bytes))
            });
        }
    }
    drop(progress);
    let warning = source.finish(arguments.delete).await?;
    if summary.files == 0 && skipped.is_empty() {
        warn_about_unused_prefix(prefix);
    }
    if lacks_slash {
        let prefix = keys::percent_encode(prefix);
        output::print_stderr(&format!(
            "warning: a path cannot start with a slash; did you mean --prefix {prefix}/?"
        ));
    }
    if arguments.delete && warning.is_none() {
        let is_exported = |file: &Metadata| writer.written_inodes.contains(&inode_id(file));
        summary.deleted = Some(prune::delete_other_files(directory, is_exported, arguments.yes)?);
    }
    summary.skipped = skipped.iter().map(SkippedPath::to_view).collect();
    if json {
        output::print_json(&summary)?;
    } else {
        output::print(
            summary.render(directory, Screen::stdout()) + &render_skipped_table(Screen::stdout(), &skipped),
        )?;
    }
    fail_if_incomplete(warning, if arguments.delete { ", and no file was deleted" } else { "" })?;
    fail_if_skipped(&skipped, "key was", "keys were")
}

impl DirectoryExportSummary {
    fn render(&self, directory: &Path, screen: Screen) -> String {
        let (files, bytes) = (pluralize(self.files, "file", "files"), format_bytes(self.bytes));
        let unchanged_note = unchanged_note(self.unchanged);
        let line = format!(
            "exported {files}, {bytes}, to {}{unchanged_note}",
            output::sanitize(&directory.to_string_lossy())
        );
        let mut text = format!("{}\n", screen.paint(Colour::Green, &line));
        if let Some(count @ 1..) = self.deleted {
            text.push_str(&format!("deleted {} without a key\n", pluralize(count, "file", "files")));
        }
        text.extend(self.locked_keys.iter().map(|key| format!("skipped: {key}: {LOCK_REASON}\n")));
        if self.keys_with_siblings > 0 {
            let count_and_verb = pluralize(self.keys_with_siblings, "key has", "keys have");
            text.push_str(&format!("{count_and_verb} siblings; only the latest was written\n"));
        }
        text
    }
}

/// Writes values as files. A key can contain any bytes, but nothing is ever written outside of `directory`.
struct DirectoryWriter<'a> {
    directory: &'a Path,
    /// The device and inode of each exported file. They reveal when the file system maps two keys to one
    /// file, for example because it ignores case.
    written_inodes: HashSet<(u64, u64)>,
}

impl DirectoryWriter<'_> {
    /// Writes `value` to the file `name`. The inner result says whether the file changed, or why the key was
    /// skipped. An outer error aborts the export.
    fn write(&mut self, name: &[u8], value: &[u8]) -> io::Result<Result<bool, SkipReason>> {
        let path = match self.prepare_path(name) {
            Ok(Ok(path)) => path,
            Ok(Err(reason)) => return Ok(Err(reason)),
            Err(error) => return skip_if_name_too_long(error),
        };
        match path.symlink_metadata() {
            Ok(existing) if self.written_inodes.contains(&inode_id(&existing)) => {
                return Ok(Err(SkipReason::NameCollision));
            }
            Ok(existing) if !existing.is_file() => return Ok(Err(SkipReason::PathBlocked)),
            Ok(existing) if existing.len() == value.len() as u64 && fs::read(&path)? == value => {
                self.written_inodes.insert(inode_id(&existing));
                return Ok(Ok(false));
            }
            _ => {}
        }
        // Replace the file atomically, so that a concurrent reader sees either the old or the new value.
        let mut file = start_replacement(&path, OWNER_ONLY_MODE)?;
        file.write_all(value)?;
        match file.commit_without_sync() {
            Ok(file) => {
                self.written_inodes.insert(inode_id(&file.metadata()?));
                Ok(Ok(true))
            }
            Err(error) => skip_if_name_too_long(error),
        }
    }

    /// Returns the path for `name` and creates its parent directories. Never follows symbolic links.
    fn prepare_path(&self, name: &[u8]) -> io::Result<Result<PathBuf, SkipReason>> {
        let segments: Vec<&[u8]> = name.split(|byte| *byte == b'/').collect();
        if segments.iter().any(|segment| matches!(*segment, b"" | b"." | b"..") || segment.contains(&0)) {
            return Ok(Err(SkipReason::InvalidPath));
        }
        let mut path = self.directory.to_path_buf();
        for (index, segment) in segments.iter().enumerate() {
            if index > 0 {
                match path.symlink_metadata() {
                    Ok(existing) if existing.is_dir() => {}
                    Ok(_) => return Ok(Err(SkipReason::PathBlocked)),
                    Err(error) if error.kind() == ErrorKind::NotFound => create_private_directory(&path)?,
                    Err(error) => return Err(error),
                }
            }
            path.push(std::ffi::OsStr::from_bytes(segment));
        }
        Ok(Ok(path))
    }
}

fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(OWNER_ONLY_DIRECTORY_MODE).create(path)
}

/// Turns a "file name too long" error into a skipped key, so that the export continues.
fn skip_if_name_too_long<T>(error: io::Error) -> io::Result<Result<T, SkipReason>> {
    if error.kind() == ErrorKind::InvalidFilename { Ok(Err(SkipReason::NameTooLong)) } else { Err(error) }
}

fn inode_id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs file names that are not UTF-8")]
    fn keys_cannot_escape_directory_or_overwrite_each_other() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (directory, outside) = (temp_dir.path().join("folder"), temp_dir.path().join("outside"));
        fs::create_dir_all(directory.join("sub")).unwrap();
        fs::write(&outside, "mine").unwrap();
        symlink(&outside, directory.join("link")).unwrap();
        symlink(temp_dir.path(), directory.join("up")).unwrap();
        let mut writer = DirectoryWriter { directory: &directory, written_inodes: HashSet::new() };
        let mut write = |name: &[u8]| writer.write(name, b"value").unwrap();
        for name in [&b"a"[..], b"sub/b", b"c d/\xff/%2F", b"...", b"-rf"] {
            assert_eq!(write(name), Ok(true), "{name:?}");
            assert_eq!(fs::read(directory.join(std::ffi::OsStr::from_bytes(name))).unwrap(), b"value");
        }
        let long_name = [b'x'; 300];
        for (name, reason) in [
            (&b""[..], SkipReason::InvalidPath),
            (b"../outside", SkipReason::InvalidPath),
            (b"sub/../../outside", SkipReason::InvalidPath),
            (b"/etc/x", SkipReason::InvalidPath),
            (b"sub//b", SkipReason::InvalidPath),
            (b"sub/", SkipReason::InvalidPath),
            (b"nul\0", SkipReason::InvalidPath),
            (b"link", SkipReason::PathBlocked),
            (b"up/outside", SkipReason::PathBlocked),
            (b"a/b", SkipReason::PathBlocked),
            (b"sub", SkipReason::PathBlocked),
            (b"a", SkipReason::NameCollision),
            (&long_name, SkipReason::NameTooLong),
            (&[&long_name[..], b"/x"].concat(), SkipReason::NameTooLong),
        ] {
            assert_eq!(write(name), Err(reason), "{name:?}");
        }
        assert_eq!(fs::read_to_string(&outside).unwrap(), "mine");
        assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 2);
        // A second export rewrites only the files whose values changed.
        let mut writer = DirectoryWriter { directory: &directory, written_inodes: HashSet::new() };
        assert_eq!(
            (writer.write(b"a", b"value").unwrap(), writer.write(b"sub/b", b"other").unwrap()),
            (Ok(false), Ok(true))
        );
    }
}
