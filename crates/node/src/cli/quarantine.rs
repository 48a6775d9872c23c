//! `mangrove quarantine`: values that only one node still had, put aside for a person to look at.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use client::{PutOptions, Siblings};
use command::explain::ValueError;
use http_api::rfc3339;
use jiff::Timestamp;
use model::{ClusterId, Key, Sibling};
use serde::Serialize;
use storage::{QuarantineError, QuarantineReader, QuarantinedEntry};

use super::endpoint::{Endpoints, Remote};
use super::error::CliError;
use super::keys::{self, Text};
use super::output::{self, Screen, TableCell, format_bytes};

/// The file's name in a data directory.
const FILE_NAME: &str = "quarantine";

/// Look at values that only one node still had, and bring them back
#[derive(Debug, Args)]
pub(crate) struct Quarantine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    List(List),
    Show(Show),
    Import(Import),
}

/// Which file to read
#[derive(Debug, Args)]
struct From {
    /// The file, or the data directory that it is in
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// If the file is damaged, use the part before the damage
    #[arg(long)]
    up_to_damage: bool,
}

/// List the values in a quarantine file: key, size, dot and time of each
#[derive(Debug, Args)]
struct List {
    #[command(flatten)]
    from: From,

    /// Print one JSON document, the values in it
    #[arg(long)]
    json: bool,
}

/// Write a value of a quarantine file to stdout
#[derive(Debug, Args)]
struct Show {
    #[command(flatten)]
    from: From,

    /// The key
    #[arg(value_name = "KEY", value_parser = Text, allow_hyphen_values = true)]
    key: OsString,

    /// Which of several siblings: its dot, as `list` shows it
    #[arg(long, value_name = "DOT")]
    dot: Option<String>,
}

pub(crate) async fn run(arguments: Quarantine) -> Result<(), CliError> {
    match arguments.command {
        Command::List(arguments) => list(&arguments),
        Command::Show(arguments) => show(&arguments),
        Command::Import(arguments) => import(arguments).await,
    }
}

/// One value that was put aside.
#[derive(Debug, Clone)]
struct Aside {
    at_ms: u64,
    key: Key,
    sibling: Sibling,
}

/// A row of `list --json`.
#[derive(Debug, Serialize)]
struct Row {
    /// Percent-encoded.
    key: String,
    dot: String,
    /// When it was written, by its writer's clock; RFC 3339.
    written: Option<String>,
    /// When it was put aside.
    quarantined: Option<String>,
    expires: Option<String>,
    content_type: Option<String>,
    bytes: usize,
    /// Base64.
    value: String,
}

/// What was read of a file.
#[derive(Debug)]
struct Told {
    /// The cluster whose data it is.
    cluster: ClusterId,
    values: Vec<Aside>,
}

/// Reads a whole file: of one that is cut or altered nothing is used, unless that was asked for.
fn read(from: &From) -> Result<Told, CliError> {
    let path = from.path();
    let mut reader = QuarantineReader::open(&path).map_err(|error| unusable(&error))?;
    let mut values = Vec::new();
    for read in reader.by_ref() {
        match read {
            Ok(QuarantinedEntry { at_ms, key, entry }) => {
                let siblings = entry.siblings().iter().cloned();
                values.extend(siblings.map(|sibling| Aside { at_ms, key: key.clone(), sibling }));
            }
            Err(error @ QuarantineError::Damaged { .. }) if from.up_to_damage => {
                output::print_stderr(&format!("{error}; going on with what lies before"));
            }
            Err(error) => return Err(unusable(&error)),
        }
    }
    Ok(Told { cluster: reader.cluster(), values })
}

impl From {
    fn path(&self) -> PathBuf {
        if self.file.is_dir() { self.file.join(FILE_NAME) } else { self.file.clone() }
    }

    /// Whether it names a data directory in which no node has put anything aside.
    fn is_empty(&self) -> bool {
        self.file.is_dir() && !self.path().exists()
    }

    /// Whether it names a folder that no node has ever had for itself.
    fn is_no_data_dir(&self) -> bool {
        let theirs = [FILE_NAME, "lock", "node", "member"];
        self.file.is_dir() && !theirs.iter().any(|name| self.file.join(name).exists())
    }

    /// Files beside the one that are of other clusters, or damaged.
    fn moved_aside(&self) -> Vec<String> {
        let files = std::fs::read_dir(&self.file).into_iter().flatten().flatten();
        let names = files.map(|file| file.file_name().to_string_lossy().into_owned());
        let mut names: Vec<String> = names
            .filter(|name| name.strip_prefix(FILE_NAME).is_some_and(|rest| rest.starts_with('.')))
            .collect();
        names.sort_unstable();
        names
    }
}

fn unusable(error: &QuarantineError) -> CliError {
    CliError::Refused(match error {
        QuarantineError::Damaged { values: 1.., .. } => {
            format!("{error}; to use just what lies before, say --up-to-damage")
        }
        QuarantineError::Damaged { .. } => {
            format!(
                "{error}; look for another copy of it, such as one in a backup of that node's data directory"
            )
        }
        QuarantineError::Io { .. } => {
            format!("{error}; name the file, or the data directory of the node that it lies in")
        }
    })
}

fn list(arguments: &List) -> Result<(), CliError> {
    let aside = arguments.from.moved_aside();
    if !aside.is_empty() {
        output::print_stderr(&format!(
            "files that were moved aside there, to be named by themselves: {}",
            aside.join(", ")
        ));
    }
    if arguments.from.is_no_data_dir() && aside.is_empty() {
        return Err(CliError::Refused(format!(
            "{} is no data directory of a node: name that (--data-dir of the node), or a quarantine file",
            arguments.from.file.display()
        )));
    }
    let all = if arguments.from.is_empty() { Vec::new() } else { read(&arguments.from)?.values };
    if arguments.json {
        return output::print_json(&all.iter().map(row).collect::<Vec<_>>());
    }
    if all.is_empty() {
        return output::print("nothing is in quarantine there\n");
    }
    let rows = all.iter().map(|aside| {
        let Row { key, dot, written, quarantined, content_type, bytes, .. } = row(aside);
        let unknown = || "?".to_owned();
        let what = content_type.unwrap_or_else(|| "-".to_owned());
        let cells = [
            key,
            format_bytes(bytes as u64),
            what,
            written.unwrap_or_else(unknown),
            quarantined.unwrap_or_else(unknown),
            dot,
        ];
        cells.into_iter().map(|text| TableCell::plain(output::sanitize(&text))).collect()
    });
    let header = ["key", "size", "type", "written", "put aside", "dot"];
    output::print(Screen::stdout().table(&header, rows.collect()))
}

fn row(aside: &Aside) -> Row {
    let Aside { at_ms, key, sibling } = aside;
    Row {
        key: key.to_percent(),
        dot: sibling.dot().to_string(),
        written: rfc3339(sibling.dot().hlc.millis()),
        quarantined: rfc3339(*at_ms),
        expires: sibling.expiry().time().and_then(|at| rfc3339(at.millis())),
        content_type: sibling.content_type().map(str::to_owned),
        bytes: sibling.value().len(),
        value: STANDARD.encode(sibling.value()),
    }
}

fn show(arguments: &Show) -> Result<(), CliError> {
    let key = keys::key(&arguments.key)?;
    let all = read(&arguments.from)?.values;
    let is_wanted = |aside: &&Aside| {
        aside.key == key && arguments.dot.as_ref().is_none_or(|dot| aside.sibling.dot().to_string() == *dot)
    };
    let found: Vec<&Aside> = all.iter().filter(is_wanted).collect();
    match found.as_slice() {
        [] => Err(CliError::Failed(
            "the file has no such value; see what it has with `mangrove quarantine list`".into(),
        )),
        [one] => output::print(one.sibling.value()),
        several => {
            let dots: Vec<String> = several.iter().map(|aside| aside.sibling.dot().to_string()).collect();
            Err(CliError::Refused(format!(
                "there are several siblings: say which, with --dot: {}",
                dots.join(", ")
            )))
        }
    }
}

// Bringing values back from a quarantine file: shown first, then added beside all there is. Nothing is replaced: what was
// written or deleted meanwhile may have been right (H18).

/// Write the values of a quarantine file back, beside those that their keys have
#[derive(Debug, Args)]
struct Import {
    #[command(flatten)]
    from: From,

    /// Write them even into a different cluster
    #[arg(long)]
    force: bool,

    /// Show what it would write, and write nothing
    #[arg(long)]
    dry_run: bool,

    /// Do not ask
    #[arg(long)]
    yes: bool,

    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

/// What becomes of one value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Fate {
    /// It is brought, beside so many values.
    Brought,
    /// It is there: this very write, or the same value for at least as long.
    There,
    /// It would have expired by now.
    Expired,
    /// The node asked takes this one value in no way.
    Refused,
}

/// What was reckoned by two clocks is not taken for two times.
const CLOCKS_DIFFER_MS: u64 = 1_000;

#[derive(Debug, Serialize)]
struct Line {
    key: String,
    dot: String,
    written: Option<String>,
    bytes: usize,
    fate: Fate,
    /// Values that the key has in the cluster now.
    beside: usize,
    /// Why it was refused, if it was.
    why: Option<String>,
}

/// The whole of `import --json`.
#[derive(Debug, Serialize)]
struct Report {
    brought: usize,
    there: usize,
    expired: usize,
    refused: usize,
    values: Vec<Line>,
}

impl Report {
    fn of(values: Vec<Line>) -> Self {
        let count = |fate| values.iter().filter(|line| line.fate == fate).count();
        let (brought, there) = (count(Fate::Brought), count(Fate::There));
        Self { brought, there, expired: count(Fate::Expired), refused: count(Fate::Refused), values }
    }

    fn end(&self) -> Result<(), CliError> {
        match self.refused {
            0 => Ok(()),
            refused => Err(CliError::Failed(format!(
                "{refused} of {} values were refused, each for the reason that stands above: see to that, or name \
                 another node with --endpoint, and run the import again; it adds nothing twice",
                self.values.len()
            ))),
        }
    }
}

async fn import(arguments: Import) -> Result<(), CliError> {
    // Whole before anything is asked or written: of a damaged file nothing is used.
    let mut seen = BTreeSet::new();
    let Told { cluster, values: mut all } = read(&arguments.from)?;
    all.retain(|aside| seen.insert((aside.key.clone(), aside.sibling.dot())));
    let remote = arguments.endpoints.connect()?;
    if !arguments.force {
        same_cluster(&remote, cluster).await?;
    }
    let mut lines = Vec::with_capacity(all.len());
    for aside in &all {
        lines.push(look_at(&remote, aside).await?);
    }
    let mut report = Report::of(lines);
    if !arguments.json {
        output::print(table(Screen::stdout(), &report.values))?;
    }
    if report.brought > 0 && !arguments.dry_run {
        let what = format!(
            "{} values are added, each beside what its key has now; one that was deleted on purpose is back then",
            report.brought
        );
        output::confirm(arguments.yes, true, &what)?;
        report = Report::of(add_all(&remote, &all, report.values).await?);
    }
    if arguments.json {
        output::print_json(&report)?;
    } else {
        let Report { brought, there, expired, refused, .. } = &report;
        let done = if arguments.dry_run { "would be added" } else { "added" };
        let refused = if *refused == 0 { String::new() } else { format!(", {refused} were refused") };
        output::print(format!(
            "{brought} values {done}, {there} are there already, {expired} have expired{refused}\n"
        ))?;
    }
    report.end()
}

/// What becomes of one value, by what its key has now.
async fn look_at(remote: &Remote, aside: &Aside) -> Result<Line, CliError> {
    let shown = row(aside);
    let held = remote.client.get_siblings(&aside.key).await;
    let (fate, beside, why) = match held.map_err(|error| ValueError::classify(error, false)) {
        Ok(held) => (fate(aside, &held), held.siblings.len(), None),
        Err(ValueError::Refused(why)) => {
            output::print_stderr(&format!("{} cannot be looked at: {why}", shown.key));
            (Fate::Refused, 0, Some(why))
        }
        Err(ValueError::Failed(error)) => return Err(error),
    };
    Ok(Line { key: shown.key, dot: shown.dot, written: shown.written, bytes: shown.bytes, fate, beside, why })
}

/// Adds what is to be brought. A value that is refused is named, and does not keep back those behind it: the next import
/// would come no further either.
async fn add_all(remote: &Remote, all: &[Aside], mut lines: Vec<Line>) -> Result<Vec<Line>, CliError> {
    for (aside, line) in all.iter().zip(&mut lines).filter(|(_, line)| line.fate == Fate::Brought) {
        match add(remote, aside).await {
            Ok(()) => {}
            Err(ValueError::Refused(why)) => {
                output::print_stderr(&format!("{} was refused: {why}", line.key));
                (line.fate, line.why) = (Fate::Refused, Some(why));
            }
            Err(ValueError::Failed(error)) => return Err(stopped_at(line, error)),
        }
    }
    Ok(lines)
}

/// What was written in one cluster means nothing in another.
async fn same_cluster(remote: &Remote, cluster: ClusterId) -> Result<(), CliError> {
    match remote.client.cluster().await?.cluster {
        Some(theirs) if theirs != cluster => Err(CliError::Refused(format!(
            "the file is of cluster {cluster}, and the node asked is of cluster {theirs}: name a node of the former with \
             --endpoint, or say --force"
        ))),
        _ => Ok(()),
    }
}

fn stopped_at(line: &Line, error: CliError) -> CliError {
    let why = error.message().unwrap_or_default();
    CliError::Failed(format!(
        "{} was not added: {why}; what comes before it was; run the import again, which adds nothing twice",
        line.key
    ))
}

fn fate(aside: &Aside, held: &Siblings) -> Fate {
    let dot = aside.sibling.dot().to_string();
    let there = held.siblings.iter().any(|sibling| {
        let same = sibling.value == *aside.sibling.value()
            && sibling.content_type.as_deref() == aside.sibling.content_type();
        sibling.dot == dot || (same && lasts_as_long(aside, sibling))
    });
    match left(aside) {
        _ if there => Fate::There,
        Some(time) if time.is_zero() => Fate::Expired,
        _ => Fate::Brought,
    }
}

/// Whether a value that is held is there for at least as long as the one put aside would be.
fn lasts_as_long(aside: &Aside, held: &client::Sibling) -> bool {
    let Some(expires) = &held.expires else { return true };
    let expires = expires.parse::<Timestamp>().ok().and_then(|at| u64::try_from(at.as_millisecond()).ok());
    match (aside.sibling.expiry().time(), expires) {
        (Some(wanted), Some(held)) => held + CLOCKS_DIFFER_MS >= wanted.millis(),
        _ => false,
    }
}

/// How long it still is to live; none for a value that stays.
fn left(aside: &Aside) -> Option<Duration> {
    let at = aside.sibling.expiry().time()?.millis();
    let now = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
    Some(Duration::from_millis(at.saturating_sub(now)))
}

async fn add(remote: &Remote, aside: &Aside) -> Result<(), ValueError> {
    let options = PutOptions {
        content_type: aside.sibling.content_type().map(str::to_owned),
        ttl: left(aside).map(|time| time.max(Duration::from_millis(1))),
        add: true,
        ..PutOptions::default()
    };
    let written = remote.client.put_with(&aside.key, aside.sibling.value().clone(), &options).await;
    written.map(drop).map_err(|error| ValueError::classify(error, true))
}

fn table(screen: Screen, lines: &[Line]) -> String {
    let cells = |line: &Line| {
        let becomes = match (line.fate, line.beside) {
            (Fate::There, _) => "there already".to_owned(),
            (Fate::Expired, _) => "has expired".to_owned(),
            (Fate::Refused, _) => "refused".to_owned(),
            (Fate::Brought, 0) => "added: the key has no value now".to_owned(),
            (Fate::Brought, beside) => format!("added beside {beside}"),
        };
        let written = line.written.clone().unwrap_or_else(|| "?".to_owned());
        let texts = [line.key.clone(), format_bytes(line.bytes as u64), written, becomes];
        texts.into_iter().map(|text| TableCell::plain(output::sanitize(&text))).collect()
    };
    screen.table(&["key", "size", "written", "becomes"], lines.iter().map(cells).collect())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::{Dot, Expiry, Hlc, WriterId};

    use super::*;

    fn aside(expiry: Expiry) -> Aside {
        let dot = Dot { hlc: Hlc::new(1_000, 0), writer: WriterId(1) };
        let sibling = Sibling::new(dot, Bytes::from("same"), None, expiry);
        Aside { at_ms: 0, key: Key::new("k").unwrap(), sibling }
    }

    fn held(expires: Option<&str>) -> Siblings {
        let sibling = client::Sibling {
            value: Bytes::from("same"),
            content_type: None,
            etag: String::new(),
            dot: "another".into(),
            time: None,
            expires: expires.map(str::to_owned),
        };
        Siblings { siblings: vec![sibling], context: None }
    }

    #[test]
    fn a_value_is_there_only_if_it_lasts_as_long() {
        let (lasting, until_2100) = (Expiry::NEVER, Expiry::at(Hlc::new(4_102_444_800_000, 0)));
        let (before, at) = (Some("2099-12-31T23:59:50Z"), Some("2100-01-01T00:00:00.000Z"));
        let told = |expiry, expires| fate(&aside(expiry), &held(expires));
        assert_eq!(told(lasting, None), Fate::There);
        assert_eq!(told(lasting, at), Fate::Brought, "the one there expires");
        assert_eq!(told(until_2100, None), Fate::There);
        assert_eq!(told(until_2100, at), Fate::There);
        assert_eq!(told(until_2100, before), Fate::Brought);
    }
}
