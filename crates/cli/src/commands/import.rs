//! `mangrove import`: imports an export file, or stores each readable file in a directory tree as a key.

mod exclude;
mod from_directory;
mod from_export;
mod prune;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::Skipped;
use bytes::Bytes;
use clap::Args;
use client::{Changed, Error, KeyRange, PutOptions};
use command::error::CliError;
use command::explain::{error_message, is_retryable};
use command::output::{self, Colour, Screen, TableCell, format_bytes, pluralize};
use futures_util::StreamExt;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use model::Key;
use serde::Serialize;

use self::exclude::Exclusion;
use self::from_directory::{DirectoryScan, FileOutcome, ImportTarget, PutError, SourceFile};
use crate::arguments::keys;
use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::operations::delete::delete_keys;
use crate::transfer::locks::{explain_kept, fail_if_possible_locks, locked_keys};
use crate::transfer::report::describe_skip;
use crate::transfer::skipped::{
    SkipReason, SkippedPath, SkippedPathView, display_path, fail_if_skipped, render_skipped_table,
    unchanged_note,
};

/// The maximum number of failures that are listed individually.
const FAILURES_LISTED_MAX: usize = 10;

/// The import aborts after this many consecutive failures, which indicate a problem with the cluster rather
/// than with the files.
const CONSECUTIVE_FAILURES_MAX: usize = 20;

/// Import an export file, or all readable files in a directory with their paths as keys
///
/// The file may come from `mangrove export`, `consul kv export`, Consul's HTTP API or
/// `etcdctl get --prefix '' -w json`, and may be compressed with gzip or Zstandard.
///
/// Values that already exist are not written again, so an import is safe to repeat. By default, importing an
/// export keeps newer values and does not undo deletes; see --restore and --bring-back. Locks are left alone. Exits with 3 if files
/// or possible locks were skipped, or if --restore reads a file that lacks some of etcd's keys.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The export file, or - for stdin
    #[arg(value_name = "FILE", required_unless_present = "dir", conflicts_with_all = ["dir", "jobs", "exclude"])]
    file: Option<PathBuf>,

    #[command(flatten)]
    file_options: from_export::FromExportArgs,

    /// Import this directory instead of an export file
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// For an export, import only keys with this prefix. For a directory, prepend this prefix to each path.
    /// Percent-encoded like keys
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,

    /// With --dir, omit the files and directories that match this pattern, such as .git or '*.bak'. A pattern with a
    /// slash before its end is relative to DIR. May be repeated
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<Exclusion>,

    /// Number of files to write concurrently
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: ImportArgs) -> Result<(), CliError> {
    let prefix = keys::parse_prefix(&arguments.prefix)?;
    if let Some(file) = &arguments.file {
        return from_export::run(
            file,
            &prefix,
            &arguments.file_options,
            arguments.json,
            &arguments.endpoints,
        )
        .await;
    }
    let from_export::FromExportArgs { dry_run, delete_added, yes, locks: lock_options, .. } =
        arguments.file_options;
    let (directory, jobs) = (arguments.dir.unwrap_or_default(), usize::from(arguments.jobs));
    let mut remote = arguments.endpoints.connect()?;
    remote.client =
        remote.client.for_import().overwrite_possible_locks(lock_options.overwrite_possible_locks);
    let scan = from_directory::scan_directory(&directory, &prefix, &arguments.exclude)?;
    from_export::wait_until_reachable(&remote.client).await?;
    let mut added_keys = Vec::new();
    if delete_added {
        added_keys =
            prune::find_keys_without_file(&remote.client, &directory, &prefix, &arguments.exclude, &scan)
                .await?;
    }
    let mut locks = locked_keys(&remote.client, &added_keys).await;
    added_keys.retain(|key| !locks.contains(key));
    warn_about_likely_mistakes(&directory, &prefix, &scan);
    let mut summary = if dry_run {
        // If the keys cannot be read, every file would appear to have changed.
        remote.client.count(&KeyRange::prefix(prefix)).await?;
        let summary = import_files(&DryRunTarget(&remote), scan, jobs).await;
        DirectoryImportSummary { is_dry_run: true, ..summary }
    } else {
        let keys = pluralize(added_keys.len() as u64, "key", "keys");
        let prompt = format!("this deletes {keys} without a file (--dry-run lists them)");
        output::confirm(yes || added_keys.is_empty(), /* require_yes_without_terminal */ true, &prompt)?;
        import_files(&remote, scan, jobs).await
    };
    // The old key of a renamed file must stay until the new one exists.
    if summary.has_all_regular_files() {
        if !dry_run {
            locks.extend(delete_keys(&remote.client, &added_keys).await?);
            added_keys.retain(|key| !locks.contains(key));
        }
        (summary.deleted_keys, summary.kept_locks) = (added_keys, explain_kept(&remote.client, &locks).await);
    } else if !added_keys.is_empty() {
        output::print_stderr(
            "warning: --delete-added deletes nothing until every file is imported or matches --exclude",
        );
    }
    if arguments.json {
        output::print_json(&summary.to_view())?;
    } else {
        output::print(summary.render(Screen::stdout()))?;
    }
    match summary.failures.len() {
        0 => {
            fail_if_skipped(&summary.skipped, "file was", "files were")?;
            let possible_locks =
                summary.kept_locks.iter().filter(|kept| kept.reason == Skipped::POSSIBLE_LOCK);
            fail_if_possible_locks(possible_locks.count() as u64)
        }
        count => {
            Err(CliError::Failed(format!("{count} of the files were not written; run the same import again")))
        }
    }
}

fn warn_about_likely_mistakes(directory: &Path, prefix: &[u8], scan: &DirectoryScan) {
    if let Some(file) = scan.files.first().filter(|_| keys::ends_within_name(prefix)) {
        output::print_stderr(&format!(
            "warning: the prefix does not end with a slash, so the first key is {}",
            file.key
        ));
    }
    let paths = scan.files.iter().filter_map(|file| file.path.strip_prefix(directory).ok());
    for name in [".git", ".hg", ".svn"] {
        if paths.clone().flatten().any(|segment| segment == name) {
            output::print_stderr(&format!(
                "warning: the import includes {name}, with the repository's history and remote URLs; omit it with --exclude {name}"
            ));
        }
    }
}

/// Imports the scanned files, up to `jobs` of them concurrently.
async fn import_files(
    target: &impl ImportTarget,
    scan: DirectoryScan,
    jobs: usize,
) -> DirectoryImportSummary {
    let (started, mut remaining) = (Instant::now(), scan.files.len());
    let mut summary = DirectoryImportSummary { skipped: scan.skipped, ..DirectoryImportSummary::default() };
    let mut progress =
        FileProgress::new(scan.files.len() as u64, scan.files.iter().map(|file| file.size_bytes).sum());
    let mut outcomes = futures_util::stream::iter(scan.files)
        .map(|file| async move { (from_directory::import_file(target, &file).await, file) })
        .buffer_unordered(jobs);
    let mut consecutive_failures = 0;
    while let Some((outcome, file)) = outcomes.next().await {
        progress.advance(file.size_bytes);
        remaining -= 1;
        consecutive_failures =
            if matches!(outcome, FileOutcome::Failed(_)) { consecutive_failures + 1 } else { 0 };
        summary.record(file, outcome);
        if consecutive_failures >= CONSECUTIVE_FAILURES_MAX {
            summary.not_attempted = remaining;
            break;
        }
    }
    progress.finish();
    summary.skipped.sort_by(|a, b| a.path.cmp(&b.path));
    summary.written_keys.sort();
    summary.elapsed = started.elapsed();
    summary
}

#[derive(Debug, Default)]
struct DirectoryImportSummary {
    /// The number of files whose content is now stored under their keys.
    imported_files: u64,
    /// The number of those files that the cluster already had.
    unchanged_files: u64,
    bytes: u64,
    elapsed: Duration,
    skipped: Vec<SkippedPath>,
    failures: Vec<(PathBuf, String)>,
    /// The number of files that were not attempted because the import was aborted.
    not_attempted: usize,
    is_dry_run: bool,
    written_keys: Vec<Key>,
    deleted_keys: Vec<Key>,
    /// The keys without a file that `--delete-added` has left alone.
    kept_locks: Vec<Skipped>,
}

/// The output of `import --dir --json`. The serialized field names are a stable interface.
#[derive(Debug, Serialize)]
struct DirectoryImportView {
    files: u64,
    #[serde(rename = "there")]
    unchanged: u64,
    bytes: u64,
    seconds: f64,
    skipped: Vec<SkippedPathView>,
    failed: Vec<FailedFileView>,
    #[serde(rename = "given_up")]
    aborted: bool,
    #[serde(rename = "left")]
    not_attempted: usize,
    deleted_added: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    locked_keys: Vec<String>,
    /// The keys that a dry run would write or delete.
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<Vec<Changed>>,
}

#[derive(Debug, Serialize)]
struct FailedFileView {
    path: String,
    error: String,
}

impl DirectoryImportSummary {
    fn record(&mut self, file: SourceFile, outcome: FileOutcome) {
        match outcome {
            FileOutcome::Written(bytes) => {
                self.written_keys.push(file.key);
                self.imported_files += 1;
                self.bytes += bytes;
            }
            FileOutcome::Unchanged(bytes) => {
                self.imported_files += 1;
                self.unchanged_files += 1;
                self.bytes += bytes;
            }
            FileOutcome::Skipped(reason) => self.skipped.push(SkippedPath { path: file.path, reason }),
            FileOutcome::Failed(message) => self.failures.push((file.path, message)),
        }
    }

    fn has_all_regular_files(&self) -> bool {
        self.failures.is_empty()
            && self.skipped.iter().all(|path| {
                matches!(path.reason, SkipReason::Symlink | SkipReason::NotRegularFile | SkipReason::Lock)
            })
    }

    fn changes(&self) -> impl Iterator<Item = Changed> {
        let written = self.written_keys.iter().map(|key| (key, "written"));
        let deleted = self.deleted_keys.iter().map(|key| (key, "deleted"));
        written
            .chain(deleted)
            .map(|(key, change)| Changed { key: key.to_percent(), change: change.to_owned() })
    }

    fn to_view(&self) -> DirectoryImportView {
        let failed = self
            .failures
            .iter()
            .map(|(path, error)| FailedFileView { path: display_path(path), error: error.clone() });
        DirectoryImportView {
            files: self.imported_files,
            unchanged: self.unchanged_files,
            bytes: self.bytes,
            seconds: self.elapsed.as_secs_f64(),
            skipped: self.skipped.iter().map(SkippedPath::to_view).collect(),
            failed: failed.collect(),
            aborted: self.not_attempted > 0,
            not_attempted: self.not_attempted,
            deleted_added: self.deleted_keys.len(),
            locked_keys: self.kept_locks.iter().map(|kept| kept.key.clone()).collect(),
            changes: self.is_dry_run.then(|| self.changes().collect()),
        }
    }

    fn render(&self, screen: Screen) -> String {
        let unchanged_suffix = unchanged_note(self.unchanged_files);
        let tense = if self.is_dry_run { "to be " } else { "" };
        let verb = if self.is_dry_run { "would import" } else { "imported" };
        let line = format!(
            "{verb} {}, {}, in {:.1} s{unchanged_suffix}",
            pluralize(self.imported_files, "file", "files"),
            format_bytes(self.bytes),
            self.elapsed.as_secs_f64()
        );
        let mut text = format!("{}\n", screen.paint(Colour::Green, &line));
        if self.is_dry_run && self.changes().next().is_some() {
            let rows =
                self.changes().map(|row| vec![TableCell::plain(row.key), TableCell::plain(row.change)]);
            text = format!("{}\n{text}", screen.table(&["key", "change"], rows.collect()));
        }
        if !self.deleted_keys.is_empty() {
            let keys = pluralize(self.deleted_keys.len() as u64, "key", "keys");
            text.push_str(&format!("{tense}deleted: {keys} without a file\n"));
        }
        text.extend(self.kept_locks.iter().map(|kept| describe_skip(kept) + "\n"));
        if !self.skipped.is_empty() {
            text.push_str(&format!(
                "skipped {}:\n{}",
                pluralize(self.skipped.len() as u64, "file", "files"),
                render_skipped_table(screen, &self.skipped)
            ));
        }
        for (path, message) in self.failures.iter().take(FAILURES_LISTED_MAX) {
            let line = format!("not written: {}: {}", display_path(path), output::sanitize(message));
            text.push_str(&format!("{}\n", screen.paint(Colour::Red, &line)));
        }
        if let Some(omitted) =
            self.failures.len().checked_sub(FAILURES_LISTED_MAX).filter(|omitted| *omitted > 0)
        {
            text.push_str(&format!("and {omitted} more were not written\n"));
        }
        if self.not_attempted > 0 {
            text.push_str(&format!(
                "aborted after too many consecutive failures; {} more files were not attempted\n",
                self.not_attempted
            ));
        }
        text
    }
}

impl ImportTarget for RemoteClient {
    async fn put(&self, file: &SourceFile, value: Bytes, content_type: &str) -> Result<(), PutError> {
        let options = PutOptions { content_type: Some(content_type.to_owned()), ..PutOptions::default() };
        let is_write = true;
        match self.client.put_with(&file.key, value, &options).await {
            Ok(_) => Ok(()),
            Err(Error::Problem(problem)) if problem.status == 413 => Err(PutError::TooLarge),
            Err(error) if error.is_failed_condition() => Err(PutError::Lock),
            Err(error) if is_retryable(&error) => Err(PutError::Retryable(error_message(error, is_write))),
            Err(error) => Err(PutError::Failed(error_message(error, is_write))),
        }
    }

    async fn has_value(&self, file: &SourceFile, value: &Bytes, content_type: &str) -> bool {
        // If this check fails, the write that follows reports the error.
        let Ok(response) = self.client.head(&file.key).await else { return false };
        let metadata_matches = response.head.is_some_and(|head| {
            head.size == value.len() as u64 && head.content_type == content_type && head.expires.is_none()
        });
        if !metadata_matches || response.siblings > 1 {
            return false;
        }
        let existing = self.client.get(&file.key).await.ok().and_then(|response| response.value);
        existing.is_some_and(|existing| existing.bytes == *value)
    }
}

/// A target that compares files with the cluster, but discards writes.
struct DryRunTarget<'a>(&'a RemoteClient);

impl ImportTarget for DryRunTarget<'_> {
    async fn put(&self, file: &SourceFile, _: Bytes, _: &str) -> Result<(), PutError> {
        let locks = locked_keys(&self.0.client, std::slice::from_ref(&file.key)).await;
        if locks.is_empty() { Ok(()) } else { Err(PutError::Lock) }
    }

    async fn has_value(&self, file: &SourceFile, value: &Bytes, content_type: &str) -> bool {
        self.0.has_value(file, value, content_type).await
    }
}

/// The interval between progress lines when stderr is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(2);

/// A progress bar on a terminal, or periodic lines otherwise. Both go to stderr, so that stdout contains only
/// the result.
struct FileProgress {
    bar: Option<ProgressBar>,
    total_files: u64,
    processed_files: u64,
    last_printed: Instant,
}

impl FileProgress {
    fn new(files: u64, bytes: u64) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| progress_bar(bytes));
        Self { bar, total_files: files, processed_files: 0, last_printed: Instant::now() }
    }

    /// Records one processed file. `bytes` is its size at the time of the scan.
    fn advance(&mut self, bytes: u64) {
        self.processed_files += 1;
        if let Some(bar) = &self.bar {
            bar.inc(bytes);
            bar.set_message(format!("{} of {} files", self.processed_files, self.total_files));
        } else if self.last_printed.elapsed() >= PROGRESS_LINE_INTERVAL {
            self.last_printed = Instant::now();
            output::print_stderr(&format!("{} of {} files", self.processed_files, self.total_files));
        }
    }

    fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn progress_bar(bytes: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::stderr());
    let template = "{wide_bar} {msg}  {bytes}/{total_bytes}  {bytes_per_sec}  {eta} left";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use axum::extract::State;
    use axum::http::{HeaderMap, StatusCode, Uri, header};
    use axum::response::{IntoResponse, Response};
    use axum::routing::put;

    use super::*;

    // The following tests import into a fake node that records its requests.

    /// The content type and body of each PUT, by raw request path.
    type ReceivedPuts = Arc<Mutex<BTreeMap<String, (String, Bytes)>>>;

    fn problem_response(status: StatusCode, slug: &str, detail: &str) -> Response {
        let document = serde_json::json!({
            "type": format!("urn:mangrove:problem:{slug}"), "title": slug, "status": status.as_u16(), "detail": detail,
        });
        (status, [(header::CONTENT_TYPE, "application/problem+json")], document.to_string()).into_response()
    }

    /// Records a PUT, or returns an error that depends on the body:
    ///
    /// - A body over 100 bytes gets 413.
    /// - The body `refused` gets 409.
    /// - The body `later` gets 503 on its first attempt. To remember that attempt, the handler inserts the
    ///   key `attempted` into `received`.
    async fn handle_put(
        State(received): State<ReceivedPuts>,
        uri: Uri,
        headers: HeaderMap,
        body: Bytes,
    ) -> Response {
        if body.len() > 100 {
            return problem_response(StatusCode::PAYLOAD_TOO_LARGE, "value-too-large", "too large");
        }
        if body.starts_with(b"refused") {
            return problem_response(StatusCode::CONFLICT, "too-many-siblings", "resolve them first");
        }
        let content_type = headers.get(header::CONTENT_TYPE).unwrap().to_str().unwrap().to_owned();
        let mut received = received.lock().unwrap();
        if body.starts_with(b"later") && !received.contains_key("attempted") {
            received.insert("attempted".to_owned(), Default::default());
            return problem_response(StatusCode::SERVICE_UNAVAILABLE, "not-ready", "not joined yet");
        }
        received.insert(uri.path().to_owned(), (content_type, body));
        (StatusCode::CREATED, [("mangrove-siblings", "1"), ("etag", "\"e\"")]).into_response()
    }

    async fn fake_node() -> (RemoteClient, ReceivedPuts) {
        let received = ReceivedPuts::default();
        let app = Router::new().route("/v1/kv/{*key}", put(handle_put)).with_state(Arc::clone(&received));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { axum::serve(listener, app).await });
        (RemoteClient::anonymous(&address, Duration::from_secs(10)).unwrap(), received)
    }

    async fn run_import(remote: &RemoteClient, files: &[(&str, &[u8])]) -> DirectoryImportSummary {
        let temp_dir = tempfile::tempdir().unwrap();
        for (name, value) in files {
            let path = temp_dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, value).unwrap();
        }
        import_files(remote, from_directory::scan_directory(temp_dir.path(), b"p/", &[]).unwrap(), 4).await
    }

    #[tokio::test]
    async fn imports_files_under_their_keys() {
        let (remote, received) = fake_node().await;
        let files: [(&str, &[u8]); 4] =
            [("a b.json", b"{}"), ("deep/er/c%d", b"\x00\xff"), ("empty", b""), ("busy", b"later")];
        let summary = run_import(&remote, &files).await;
        assert_eq!((summary.imported_files, summary.bytes), (4, 9));
        assert!(summary.skipped.is_empty() && summary.failures.is_empty());
        let mut received = received.lock().unwrap();
        assert!(received.remove("attempted").is_some());
        let octet_stream = "application/octet-stream".to_owned();
        let expected = BTreeMap::from([
            ("/v1/kv/p/a%20b.json".to_owned(), ("application/json".to_owned(), Bytes::from("{}"))),
            ("/v1/kv/p/busy".to_owned(), (octet_stream.clone(), Bytes::from("later"))),
            ("/v1/kv/p/deep/er/c%25d".to_owned(), (octet_stream.clone(), Bytes::from_static(b"\x00\xff"))),
            ("/v1/kv/p/empty".to_owned(), (octet_stream, Bytes::new())),
        ]);
        assert_eq!(*received, expected);
    }

    #[tokio::test]
    async fn skips_oversized_files_and_reports_rejected_ones() {
        let (remote, _) = fake_node().await;
        let summary =
            run_import(&remote, &[("large", &[b'x'; 101]), ("no", b"refused"), ("yes", b"1")]).await;
        assert_eq!(summary.imported_files, 1);
        assert_eq!(
            summary.skipped.iter().map(|item| &item.reason).collect::<Vec<_>>(),
            [&SkipReason::TooLarge]
        );
        assert_eq!(
            summary.failures.iter().map(|(_, message)| message.as_str()).collect::<Vec<_>>(),
            ["resolve them first"]
        );
    }

    #[test]
    fn summary_lists_imported_skipped_and_failed_files() {
        let summary = DirectoryImportSummary {
            imported_files: 2,
            bytes: 2048,
            elapsed: Duration::from_millis(1_230),
            skipped: vec![SkippedPath { path: "/etc/link".into(), reason: SkipReason::Symlink }],
            failures: vec![("/etc/x".into(), "resolve them first".into())],
            unchanged_files: 1,
            not_attempted: 3,
            ..DirectoryImportSummary::default()
        };
        insta::assert_snapshot!(summary.render(Screen::PLAIN), @r"
    imported 2 files, 2.0 KiB, in 1.2 s; 1 of them were already up to date
    skipped 1 file:
    skipped  reason           path
    1        a symbolic link  /etc/link
    not written: /etc/x: resolve them first
    aborted after too many consecutive failures; 3 more files were not attempted
    ");
    }
}
