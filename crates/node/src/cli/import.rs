//! `mangrove import`: takes back an export, or has every readable file under a folder become a key.

mod back;
mod walk;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use client::{Error, PutOptions};
use command::explain::{error_message, is_retryable};
use futures_util::StreamExt;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;

pub(crate) use self::back::{Run, Way};
use self::walk::{Found, Outcome, PutError, Target, ToWrite};
use super::endpoint::{Endpoints, Remote};
use super::error::CliError;
use super::keys;
use super::output::{self, Colour, Screen, TableCell, format_bytes, pluralize, sanitize};

/// How many failures are shown one by one.
const FAILURES_SHOWN: usize = 10;

/// After this many failures in a row nothing more is tried: the cluster is gone, not the files.
const FAILURES_IN_A_ROW_MAX: usize = 20;

/// Write back an export, or all readable files of a folder with their paths as keys
///
/// Values that exist already are not written again, so you can repeat an import. An export replaces no newer values and brings
/// back no deleted ones, unless you say --restore or --bring-back. Exit code 3: some files were left out.
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// An export, or - for stdin
    #[arg(value_name = "FILE", required_unless_present = "dir", conflicts_with_all = ["dir", "jobs"])]
    file: Option<PathBuf>,

    #[command(flatten)]
    back: back::Back,

    /// A folder, instead of an export
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// For an export: only keys that start with this. For a folder: put this before each path. Percent-encoded like keys
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,

    /// How many files are written at the same time
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,

    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

pub(crate) async fn run(arguments: Import) -> Result<(), CliError> {
    let prefix = keys::prefix(&arguments.prefix)?;
    if let Some(file) = &arguments.file {
        return back::run(file, &prefix, &arguments.back, arguments.json, &arguments.endpoints).await;
    }
    let remote = arguments.endpoints.connect()?;
    let found = walk::walk(&arguments.dir.unwrap_or_default(), &prefix)?;
    back::answers(&remote.client).await?;
    let summary = import(&remote, found, usize::from(arguments.jobs)).await;
    if arguments.json {
        output::print_json(&summary.view())?;
    } else {
        output::print(summary.text(Screen::stdout()))?;
    }
    match summary.failed.len() {
        0 => told(&summary.skipped, "file was", "files were"),
        count => {
            Err(CliError::Failed(format!("{count} of the files were not written; run the same import again")))
        }
    }
}

/// Writes all that was found, `jobs` files at a time.
async fn import(target: &impl Target, found: Found, jobs: usize) -> Summary {
    let (started, mut left) = (Instant::now(), found.files.len());
    let mut summary = Summary { skipped: found.skipped, ..Summary::default() };
    let mut progress =
        FileProgress::new(found.files.len() as u64, found.files.iter().map(|file| file.bytes).sum());
    let mut outcomes = futures_util::stream::iter(found.files)
        .map(|file| async move { (walk::write(target, &file).await, file) })
        .buffer_unordered(jobs);
    let mut failures_in_a_row = 0;
    while let Some((outcome, file)) = outcomes.next().await {
        progress.step(file.bytes);
        left -= 1;
        failures_in_a_row = if matches!(outcome, Outcome::Failed(_)) { failures_in_a_row + 1 } else { 0 };
        summary.add(file, outcome);
        if failures_in_a_row >= FAILURES_IN_A_ROW_MAX {
            summary.left = left;
            break;
        }
    }
    progress.finish();
    summary.skipped.sort_by(|one, other| one.path.cmp(&other.path));
    summary.took = started.elapsed();
    summary
}

/// What an import did.
#[derive(Debug, Default)]
struct Summary {
    /// Files whose content the cluster has under their keys now.
    files: u64,
    /// Those of them that it had before.
    there: u64,
    bytes: u64,
    took: Duration,
    skipped: Vec<Skipped>,
    failed: Vec<(PathBuf, String)>,
    /// Files that were left because too many in a row had failed.
    left: usize,
}

/// The whole of `import --json`.
#[derive(Debug, Serialize)]
struct SummaryView {
    files: u64,
    there: u64,
    bytes: u64,
    seconds: f64,
    skipped: Vec<SkippedView>,
    failed: Vec<FailedView>,
    given_up: bool,
    left: usize,
}

#[derive(Debug, Serialize)]
struct FailedView {
    path: String,
    error: String,
}

impl Summary {
    fn add(&mut self, file: ToWrite, outcome: Outcome) {
        match outcome {
            Outcome::Written(bytes) => {
                self.files += 1;
                self.bytes += bytes;
            }
            Outcome::There(bytes) => {
                self.files += 1;
                self.there += 1;
                self.bytes += bytes;
            }
            Outcome::Skipped(reason) => self.skipped.push(Skipped { path: file.path, reason }),
            Outcome::Failed(why) => self.failed.push((file.path, why)),
        }
    }

    fn view(&self) -> SummaryView {
        let failed = self
            .failed
            .iter()
            .map(|(path, error)| FailedView { path: walk::shown(path), error: error.clone() });
        SummaryView {
            files: self.files,
            there: self.there,
            bytes: self.bytes,
            seconds: self.took.as_secs_f64(),
            skipped: self.skipped.iter().map(Skipped::view).collect(),
            failed: failed.collect(),
            given_up: self.left > 0,
            left: self.left,
        }
    }

    fn text(&self, screen: Screen) -> String {
        let there = there(self.there);
        let line = format!(
            "imported {}, {}, in {:.1} s{there}",
            pluralize(self.files, "file", "files"),
            format_bytes(self.bytes),
            self.took.as_secs_f64()
        );
        let mut text = format!("{}\n", screen.paint(Colour::Green, &line));
        if !self.skipped.is_empty() {
            text.push_str(&format!("skipped {}:\n{}", self.skipped.len(), table(screen, &self.skipped)));
        }
        for (path, why) in self.failed.iter().take(FAILURES_SHOWN) {
            let line = format!("not written: {}: {}", walk::shown(path), output::sanitize(why));
            text.push_str(&format!("{}\n", screen.paint(Colour::Red, &line)));
        }
        if let Some(more) = self.failed.len().checked_sub(FAILURES_SHOWN).filter(|more| *more > 0) {
            text.push_str(&format!("and {more} more were not written\n"));
        }
        if self.left > 0 {
            text.push_str(&format!("gave up: too many in a row failed; {} more were left\n", self.left));
        }
        text
    }
}

impl Target for Remote {
    async fn put(&self, file: &ToWrite, value: Bytes, content_type: &str) -> Result<(), PutError> {
        let options = PutOptions { content_type: Some(content_type.to_owned()), ..PutOptions::default() };
        match self.client.put_with(&file.key, value, &options).await {
            Ok(_) => Ok(()),
            Err(Error::Problem(problem)) if problem.status == 413 => Err(PutError::TooLarge),
            Err(error) if is_retryable(&error) => Err(PutError::NotNow(error_message(error, true))),
            Err(error) => Err(PutError::Failed(error_message(error, true))),
        }
    }

    async fn has(&self, file: &ToWrite, value: &Bytes, content_type: &str) -> bool {
        // Where that cannot be told a write says why.
        let Ok(headed) = self.client.head(&file.key).await else { return false };
        let alike = headed.head.is_some_and(|head| {
            head.size == value.len() as u64 && head.content_type == content_type && head.expires.is_none()
        });
        if !alike || headed.siblings > 1 {
            return false;
        }
        let there = self.client.get(&file.key).await.ok().and_then(|read| read.value);
        there.is_some_and(|there| there.bytes == *value)
    }
}

// A small guess at what a file is, by the end of its name; what is not known is octets.

/// The content type for a file of this name.
pub(crate) fn content_type(path: &Path) -> &'static str {
    let ending = path.extension().and_then(|ending| ending.to_str()).unwrap_or_default();
    match ending.to_ascii_lowercase().as_str() {
        "txt" | "conf" | "cfg" | "ini" | "log" | "list" | "rules" | "sh" | "env" => {
            "text/plain; charset=utf-8"
        }
        "md" => "text/markdown; charset=utf-8",
        "html" | "htm" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "csv" => "text/csv; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "json" => "application/json",
        "xml" => "application/xml",
        "yaml" | "yml" => "application/yaml",
        "toml" => "application/toml",
        "pdf" => "application/pdf",
        "gz" => "application/gzip",
        "zip" => "application/zip",
        "tar" => "application/x-tar",
        "wasm" => "application/wasm",
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "svg" => "image/svg+xml",
        "webp" => "image/webp",
        _ => "application/octet-stream",
    }
}

// How far an import is: a bar where a person watches, a line now and then where output is piped.

/// Between two lines where output is piped.
const LINE_EVERY: Duration = Duration::from_secs(2);

/// Shown on stderr, so that stdout holds the result alone.
struct FileProgress {
    bar: Option<ProgressBar>,
    files: u64,
    done: u64,
    last_line: Instant,
}

impl FileProgress {
    fn new(files: u64, bytes: u64) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| bar(bytes));
        Self { bar, files, done: 0, last_line: Instant::now() }
    }

    /// One more file is dealt with; it was found with this size.
    fn step(&mut self, bytes: u64) {
        self.done += 1;
        if let Some(bar) = &self.bar {
            bar.inc(bytes);
            bar.set_message(format!("{} of {} files", self.done, self.files));
        } else if self.last_line.elapsed() >= LINE_EVERY {
            self.last_line = Instant::now();
            output::print_stderr(&format!("{} of {} files", self.done, self.files));
        }
    }

    fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn bar(bytes: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::stderr());
    let template = "{wide_bar} {msg}  {bytes}/{total_bytes}  {bytes_per_sec}  {eta} left";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

// What was left out on the way from a folder or into one, and why.

/// How many paths are shown for each reason; `--json` has them all.
const SHOWN_EACH: usize = 5;

/// A path, or a key, that was left out.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Skipped {
    pub(crate) path: PathBuf,
    pub(crate) reason: Reason,
}

/// Ends a command that has said what it left out: the exit code says so, too.
pub(crate) fn told(left: &[Skipped], one: &str, several: &str) -> Result<(), CliError> {
    match left.len() as u64 {
        0 => Ok(()),
        count => Err(CliError::Partial(format!(
            "{} left out, for the reasons given",
            pluralize(count, one, several)
        ))),
    }
}

/// How many files or keys had their content before, behind how many have it now; nothing where none had.
pub(crate) fn there(count: u64) -> String {
    if count == 0 { String::new() } else { format!("; {count} of them were there already") }
}

/// Why it was left out. None of these keeps back what comes behind it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    Symlink,
    NotRegular,
    KeyTooLong,
    TooLarge,
    Unreadable(String),
    NoPath,
    NameTooLong,
    InTheWay,
    Taken,
}

impl Reason {
    pub(crate) fn unreadable(error: &io::Error) -> Self {
        Self::Unreadable(match error.kind() {
            io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
            io::ErrorKind::NotFound => "it was removed meanwhile".to_owned(),
            _ => error.to_string(),
        })
    }

    pub(crate) fn text(&self) -> String {
        match self {
            Self::Symlink => "a symbolic link".to_owned(),
            Self::NotRegular => "not a regular file".to_owned(),
            Self::KeyTooLong => "its key would be longer than 1,024 bytes".to_owned(),
            Self::TooLarge => {
                "larger than the node takes (--value-bytes-max, 1 MiB unless it was changed)".to_owned()
            }
            Self::Unreadable(why) => format!("unreadable: {}", sanitize(why)),
            Self::NoPath => "what follows the prefix is no path in a folder".to_owned(),
            Self::NameTooLong => "its name is longer than a file's may be".to_owned(),
            Self::InTheWay => "a folder, a link or another key's file is in its way".to_owned(),
            Self::Taken => "another key has the file of that name".to_owned(),
        }
    }
}

/// A path for programs.
#[derive(Debug, Serialize)]
pub(crate) struct SkippedView {
    path: String,
    reason: String,
}

impl Skipped {
    pub(crate) fn view(&self) -> SkippedView {
        SkippedView { path: walk::shown(&self.path), reason: self.reason.text() }
    }
}

/// A table: for each reason how many, and some of the paths. Empty where nothing was left out.
pub(crate) fn table(screen: Screen, skipped: &[Skipped]) -> String {
    let mut by_reason: BTreeMap<&Reason, Vec<&Skipped>> = BTreeMap::new();
    for one in skipped {
        by_reason.entry(&one.reason).or_default().push(one);
    }
    let mut rows = Vec::new();
    for (reason, paths) in by_reason {
        for (index, one) in paths.iter().take(SHOWN_EACH).enumerate() {
            let count = if index == 0 { paths.len().to_string() } else { String::new() };
            let text = if index == 0 { reason.text() } else { String::new() };
            rows.push(vec![count, text, walk::shown(&one.path)]);
        }
        if let Some(more) = paths.len().checked_sub(SHOWN_EACH).filter(|more| *more > 0) {
            rows.push(vec![String::new(), String::new(), format!("and {more} more")]);
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let rows = rows.into_iter().map(|row| row.into_iter().map(TableCell::plain).collect()).collect();
    screen.table(&["skipped", "why", "path"], rows)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use axum::extract::State;
    use axum::http::{HeaderMap, StatusCode, Uri, header};
    use axum::response::{IntoResponse, Response};
    use axum::routing::put;

    use super::*;

    #[test]
    fn names_tell_what_they_can() {
        assert_eq!(content_type(Path::new("a/b.JSON")), "application/json");
        assert_eq!(content_type(Path::new("a/hosts")), "application/octet-stream");
        assert_eq!(content_type(Path::new(".toml")), "application/octet-stream");
    }

    #[test]
    fn reasons_are_grouped_and_long_lists_cut() {
        let mut skipped: Vec<Skipped> = (0..7)
            .map(|index| Skipped { path: format!("/etc/link{index}").into(), reason: Reason::Symlink })
            .collect();
        let denied = Reason::unreadable(&io::ErrorKind::PermissionDenied.into());
        skipped.push(Skipped { path: "/etc/shadow".into(), reason: denied });
        insta::assert_snapshot!(table(Screen::PLAIN, &skipped), @r"
        skipped  why                            path
        7        a symbolic link                /etc/link0
                                                /etc/link1
                                                /etc/link2
                                                /etc/link3
                                                /etc/link4
                                                and 2 more
        1        unreadable: permission denied  /etc/shadow
        ");
        assert_eq!(table(Screen::PLAIN, &[]), "");
    }

    // An import against a node that is not one: it keeps what it is sent.

    /// The raw path and the content type of what was put, and its bytes.
    type Kept = Arc<Mutex<BTreeMap<String, (String, Bytes)>>>;

    fn problem(status: StatusCode, slug: &str, detail: &str) -> Response {
        let document = serde_json::json!({
            "type": format!("urn:mangrove:problem:{slug}"), "title": slug, "status": status.as_u16(), "detail": detail,
        });
        (status, [(header::CONTENT_TYPE, "application/problem+json")], document.to_string()).into_response()
    }

    async fn keep(State(kept): State<Kept>, uri: Uri, headers: HeaderMap, body: Bytes) -> Response {
        if body.len() > 100 {
            return problem(StatusCode::PAYLOAD_TOO_LARGE, "value-too-large", "too large");
        }
        if body.starts_with(b"refused") {
            return problem(StatusCode::CONFLICT, "too-many-siblings", "resolve them first");
        }
        let content_type = headers.get(header::CONTENT_TYPE).unwrap().to_str().unwrap().to_owned();
        let mut kept = kept.lock().unwrap();
        if body.starts_with(b"later") && !kept.contains_key("asked") {
            kept.insert("asked".to_owned(), Default::default());
            return problem(StatusCode::SERVICE_UNAVAILABLE, "not-ready", "not joined yet");
        }
        kept.insert(uri.path().to_owned(), (content_type, body));
        (StatusCode::CREATED, [("mangrove-siblings", "1"), ("etag", "\"e\"")]).into_response()
    }

    async fn fake_node() -> (Remote, Kept) {
        let kept = Kept::default();
        let app = Router::new().route("/v1/kv/{*key}", put(keep)).with_state(Arc::clone(&kept));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { axum::serve(listener, app).await });
        (Remote::to(&address, Duration::from_secs(10)).unwrap(), kept)
    }

    async fn imported(remote: &Remote, files: &[(&str, &[u8])]) -> Summary {
        let home = tempfile::tempdir().unwrap();
        for (name, value) in files {
            let path = home.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, value).unwrap();
        }
        import(remote, walk::walk(home.path(), b"p/").unwrap(), 4).await
    }

    #[tokio::test]
    async fn files_arrive_whole_under_their_keys() {
        let (remote, kept) = fake_node().await;
        let files: [(&str, &[u8]); 4] =
            [("a b.json", b"{}"), ("deep/er/c%d", b"\x00\xff"), ("empty", b""), ("busy", b"later")];
        let summary = imported(&remote, &files).await;
        assert_eq!((summary.files, summary.bytes), (4, 9));
        assert!(summary.skipped.is_empty() && summary.failed.is_empty());
        let mut kept = kept.lock().unwrap();
        assert!(kept.remove("asked").is_some());
        let octets = "application/octet-stream".to_owned();
        let expected = BTreeMap::from([
            ("/v1/kv/p/a%20b.json".to_owned(), ("application/json".to_owned(), Bytes::from("{}"))),
            ("/v1/kv/p/busy".to_owned(), (octets.clone(), Bytes::from("later"))),
            ("/v1/kv/p/deep/er/c%25d".to_owned(), (octets.clone(), Bytes::from_static(b"\x00\xff"))),
            ("/v1/kv/p/empty".to_owned(), (octets, Bytes::new())),
        ]);
        assert_eq!(*kept, expected);
    }

    #[tokio::test]
    async fn too_large_is_skipped_and_refused_fails() {
        let (remote, _) = fake_node().await;
        let summary = imported(&remote, &[("large", &[b'x'; 101]), ("no", b"refused"), ("yes", b"1")]).await;
        assert_eq!(summary.files, 1);
        assert_eq!(summary.skipped.iter().map(|one| &one.reason).collect::<Vec<_>>(), [&Reason::TooLarge]);
        assert_eq!(
            summary.failed.iter().map(|(_, why)| why.as_str()).collect::<Vec<_>>(),
            ["resolve them first"]
        );
    }

    #[test]
    fn the_summary_says_what_was_done_left_out_and_not_written() {
        let summary = Summary {
            files: 2,
            bytes: 2048,
            took: Duration::from_millis(1_230),
            skipped: vec![Skipped { path: "/etc/link".into(), reason: Reason::Symlink }],
            failed: vec![("/etc/x".into(), "resolve them first".into())],
            there: 1,
            left: 3,
        };
        insta::assert_snapshot!(summary.text(Screen::PLAIN), @r"
    imported 2 files, 2.0 KiB, in 1.2 s; 1 of them were there already
    skipped 1:
    skipped  why              path
    1        a symbolic link  /etc/link
    not written: /etc/x: resolve them first
    gave up: too many in a row failed; 3 more were left
    ");
    }
}
