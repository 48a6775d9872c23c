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

use super::endpoint::{EndpointArgs, RemoteClient};
use super::error::CliError;
use super::keys::{self, TextParser};
use super::output::{self, Screen, TableCell, format_bytes};

/// The file's name in a data directory.
const FILE_NAME: &str = "quarantine";

/// Look at values that only one node still had, and bring them back
#[derive(Debug, Args)]
pub(crate) struct QuarantineArgs {
    #[command(subcommand)]
    command: QuarantineCommand,
}

#[derive(Debug, Subcommand)]
enum QuarantineCommand {
    List(ListArgs),
    Show(ShowArgs),
    Import(ImportArgs),
}

/// Which file to read
#[derive(Debug, Args)]
struct SourceArgs {
    /// The file, or the data directory that it is in
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// If the file is damaged, use the part before the damage
    #[arg(long)]
    up_to_damage: bool,
}

/// List the values in a quarantine file: key, size, dot and time of each
#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    from: SourceArgs,

    /// Print one JSON document, the values in it
    #[arg(long)]
    json: bool,
}

/// Write a value of a quarantine file to stdout
#[derive(Debug, Args)]
struct ShowArgs {
    #[command(flatten)]
    from: SourceArgs,

    /// The key
    #[arg(value_name = "KEY", value_parser = TextParser, allow_hyphen_values = true)]
    key: OsString,

    /// Which of several siblings: its dot, as `list` shows it
    #[arg(long, value_name = "DOT")]
    dot: Option<String>,
}

pub(crate) async fn run(arguments: QuarantineArgs) -> Result<(), CliError> {
    match arguments.command {
        QuarantineCommand::List(arguments) => list(&arguments),
        QuarantineCommand::Show(arguments) => show(&arguments),
        QuarantineCommand::Import(arguments) => import(arguments).await,
    }
}

/// One value that was put aside.
#[derive(Debug, Clone)]
struct QuarantinedValue {
    quarantined_at_ms: u64,
    key: Key,
    sibling: Sibling,
}

/// A row of `list --json`.
#[derive(Debug, Serialize)]
struct ValueRow {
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
struct QuarantineContents {
    /// The cluster whose data it is.
    cluster: ClusterId,
    values: Vec<QuarantinedValue>,
}

/// Reads a whole file: of one that is cut or altered nothing is used, unless that was asked for.
fn read_quarantine(source: &SourceArgs) -> Result<QuarantineContents, CliError> {
    let path = source.path();
    let mut reader = QuarantineReader::open(&path).map_err(|error| to_cli_error(&error))?;
    let mut values = Vec::new();
    for result in reader.by_ref() {
        match result {
            Ok(QuarantinedEntry { at_ms: quarantined_at_ms, key, entry }) => {
                let siblings = entry.siblings().iter().cloned();
                values.extend(siblings.map(|sibling| QuarantinedValue {
                    quarantined_at_ms,
                    key: key.clone(),
                    sibling,
                }));
            }
            Err(error @ QuarantineError::Damaged { .. }) if source.up_to_damage => {
                output::print_stderr(&format!("{error}; going on with what lies before"));
            }
            Err(error) => return Err(to_cli_error(&error)),
        }
    }
    Ok(QuarantineContents { cluster: reader.cluster(), values })
}

impl SourceArgs {
    fn path(&self) -> PathBuf {
        if self.file.is_dir() { self.file.join(FILE_NAME) } else { self.file.clone() }
    }

    /// Whether it names a data directory in which no node has put anything aside.
    fn has_no_quarantine_file(&self) -> bool {
        self.file.is_dir() && !self.path().exists()
    }

    /// Whether it names a folder that no node has ever had for itself.
    fn is_unrelated_directory(&self) -> bool {
        let known_files = [FILE_NAME, "lock", "node", "member"];
        self.file.is_dir() && !known_files.iter().any(|name| self.file.join(name).exists())
    }

    /// Files beside the one that are of other clusters, or damaged.
    fn rotated_files(&self) -> Vec<String> {
        let files = std::fs::read_dir(&self.file).into_iter().flatten().flatten();
        let names = files.map(|file| file.file_name().to_string_lossy().into_owned());
        let mut names: Vec<String> = names
            .filter(|name| name.strip_prefix(FILE_NAME).is_some_and(|rest| rest.starts_with('.')))
            .collect();
        names.sort_unstable();
        names
    }
}

fn to_cli_error(error: &QuarantineError) -> CliError {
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

fn list(arguments: &ListArgs) -> Result<(), CliError> {
    let rotated = arguments.from.rotated_files();
    if !rotated.is_empty() {
        output::print_stderr(&format!(
            "files that were moved aside there, to be named by themselves: {}",
            rotated.join(", ")
        ));
    }
    if arguments.from.is_unrelated_directory() && rotated.is_empty() {
        return Err(CliError::Refused(format!(
            "{} is no data directory of a node: name that (--data-dir of the node), or a quarantine file",
            arguments.from.file.display()
        )));
    }
    let items = if arguments.from.has_no_quarantine_file() {
        Vec::new()
    } else {
        read_quarantine(&arguments.from)?.values
    };
    if arguments.json {
        return output::print_json(&items.iter().map(build_row).collect::<Vec<_>>());
    }
    if items.is_empty() {
        return output::print("nothing is in quarantine there\n");
    }
    let rows = items.iter().map(|item| {
        let ValueRow { key, dot, written, quarantined, content_type, bytes, .. } = build_row(item);
        let unknown = || "?".to_owned();
        let type_cell = content_type.unwrap_or_else(|| "-".to_owned());
        let cells = [
            key,
            format_bytes(bytes as u64),
            type_cell,
            written.unwrap_or_else(unknown),
            quarantined.unwrap_or_else(unknown),
            dot,
        ];
        cells.into_iter().map(|text| TableCell::plain(output::sanitize(&text))).collect()
    });
    let header = ["key", "size", "type", "written", "put aside", "dot"];
    output::print(Screen::stdout().table(&header, rows.collect()))
}

fn build_row(item: &QuarantinedValue) -> ValueRow {
    let QuarantinedValue { quarantined_at_ms, key, sibling } = item;
    ValueRow {
        key: key.to_percent(),
        dot: sibling.dot().to_string(),
        written: rfc3339(sibling.dot().hlc.millis()),
        quarantined: rfc3339(*quarantined_at_ms),
        expires: sibling.expiry().time().and_then(|at| rfc3339(at.millis())),
        content_type: sibling.content_type().map(str::to_owned),
        bytes: sibling.value().len(),
        value: STANDARD.encode(sibling.value()),
    }
}

fn show(arguments: &ShowArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    let items = read_quarantine(&arguments.from)?.values;
    let is_match = |item: &&QuarantinedValue| {
        item.key == key && arguments.dot.as_ref().is_none_or(|dot| item.sibling.dot().to_string() == *dot)
    };
    let matching: Vec<&QuarantinedValue> = items.iter().filter(is_match).collect();
    match matching.as_slice() {
        [] => Err(CliError::Failed(
            "the file has no such value; see what it has with `mangrove quarantine list`".into(),
        )),
        [only] => output::print(only.sibling.value()),
        several => {
            let dots: Vec<String> = several.iter().map(|item| item.sibling.dot().to_string()).collect();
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
struct ImportArgs {
    #[command(flatten)]
    from: SourceArgs,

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
    endpoints: EndpointArgs,
}

/// What becomes of one value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ImportOutcome {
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
const CLOCK_SKEW_TOLERANCE_MS: u64 = 1_000;

#[derive(Debug, Serialize)]
struct ImportRow {
    key: String,
    dot: String,
    written: Option<String>,
    bytes: usize,
    fate: ImportOutcome,
    /// Values that the key has in the cluster now.
    beside: usize,
    /// Why it was refused, if it was.
    why: Option<String>,
}

/// The whole of `import --json`.
#[derive(Debug, Serialize)]
struct ImportReport {
    brought: usize,
    there: usize,
    expired: usize,
    refused: usize,
    values: Vec<ImportRow>,
}

impl ImportReport {
    fn from_rows(values: Vec<ImportRow>) -> Self {
        let count = |outcome| values.iter().filter(|row| row.fate == outcome).count();
        let (added, present) = (count(ImportOutcome::Brought), count(ImportOutcome::There));
        Self {
            brought: added,
            there: present,
            expired: count(ImportOutcome::Expired),
            refused: count(ImportOutcome::Refused),
            values,
        }
    }

    fn to_result(&self) -> Result<(), CliError> {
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

async fn import(arguments: ImportArgs) -> Result<(), CliError> {
    // Whole before anything is asked or written: of a damaged file nothing is used.
    let mut seen = BTreeSet::new();
    let QuarantineContents { cluster, values: mut items } = read_quarantine(&arguments.from)?;
    items.retain(|item| seen.insert((item.key.clone(), item.sibling.dot())));
    let remote = arguments.endpoints.connect()?;
    if !arguments.force {
        ensure_same_cluster(&remote, cluster).await?;
    }
    let mut rows = Vec::with_capacity(items.len());
    for item in &items {
        rows.push(plan_import(&remote, item).await?);
    }
    let mut report = ImportReport::from_rows(rows);
    if !arguments.json {
        output::print(render_table(Screen::stdout(), &report.values))?;
    }
    if report.brought > 0 && !arguments.dry_run {
        let prompt = format!(
            "{} values are added, each beside what its key has now; one that was deleted on purpose is back then",
            report.brought
        );
        output::confirm(arguments.yes, true, &prompt)?;
        report = ImportReport::from_rows(import_values(&remote, &items, report.values).await?);
    }
    if arguments.json {
        output::print_json(&report)?;
    } else {
        let ImportReport { brought: added, there: present, expired, refused, .. } = &report;
        let verb = if arguments.dry_run { "would be added" } else { "added" };
        let refused = if *refused == 0 { String::new() } else { format!(", {refused} were refused") };
        output::print(format!(
            "{added} values {verb}, {present} are there already, {expired} have expired{refused}\n"
        ))?;
    }
    report.to_result()
}

/// What becomes of one value, by what its key has now.
async fn plan_import(remote: &RemoteClient, item: &QuarantinedValue) -> Result<ImportRow, CliError> {
    let value_row = build_row(item);
    let current = remote.client.get_siblings(&item.key).await;
    let (outcome, sibling_count, reason) = match current.map_err(|error| ValueError::classify(error, false)) {
        Ok(current) => (classify(item, &current), current.siblings.len(), None),
        Err(ValueError::Refused(reason)) => {
            output::print_stderr(&format!("{} cannot be looked at: {reason}", value_row.key));
            (ImportOutcome::Refused, 0, Some(reason))
        }
        Err(ValueError::Failed(error)) => return Err(error),
    };
    Ok(ImportRow {
        key: value_row.key,
        dot: value_row.dot,
        written: value_row.written,
        bytes: value_row.bytes,
        fate: outcome,
        beside: sibling_count,
        why: reason,
    })
}

/// Adds what is to be brought. A value that is refused is named, and does not keep back those behind it: the next import
/// would come no further either.
async fn import_values(
    remote: &RemoteClient,
    items: &[QuarantinedValue],
    mut rows: Vec<ImportRow>,
) -> Result<Vec<ImportRow>, CliError> {
    for (item, row) in items.iter().zip(&mut rows).filter(|(_, row)| row.fate == ImportOutcome::Brought) {
        match import_value(remote, item).await {
            Ok(()) => {}
            Err(ValueError::Refused(reason)) => {
                output::print_stderr(&format!("{} was refused: {reason}", row.key));
                (row.fate, row.why) = (ImportOutcome::Refused, Some(reason));
            }
            Err(ValueError::Failed(error)) => return Err(import_aborted_error(row, error)),
        }
    }
    Ok(rows)
}

/// What was written in one cluster means nothing in another.
async fn ensure_same_cluster(remote: &RemoteClient, cluster: ClusterId) -> Result<(), CliError> {
    match remote.client.cluster().await?.cluster {
        Some(node_cluster) if node_cluster != cluster => Err(CliError::Refused(format!(
            "the file is of cluster {cluster}, and the node asked is of cluster {node_cluster}: name a node of the former with \
             --endpoint, or say --force"
        ))),
        _ => Ok(()),
    }
}

fn import_aborted_error(row: &ImportRow, error: CliError) -> CliError {
    let reason = error.message().unwrap_or_default();
    CliError::Failed(format!(
        "{} was not added: {reason}; what comes before it was; run the import again, which adds nothing twice",
        row.key
    ))
}

fn classify(item: &QuarantinedValue, current: &Siblings) -> ImportOutcome {
    let dot = item.sibling.dot().to_string();
    let is_present = current.siblings.iter().any(|sibling| {
        let is_same_value = sibling.value == *item.sibling.value()
            && sibling.content_type.as_deref() == item.sibling.content_type();
        sibling.dot == dot || (is_same_value && expires_no_earlier(item, sibling))
    });
    match remaining_ttl(item) {
        _ if is_present => ImportOutcome::There,
        Some(ttl) if ttl.is_zero() => ImportOutcome::Expired,
        _ => ImportOutcome::Brought,
    }
}

/// Whether a value that is held is there for at least as long as the one put aside would be.
fn expires_no_earlier(item: &QuarantinedValue, current: &client::Sibling) -> bool {
    let Some(expires) = &current.expires else { return true };
    let expires = expires.parse::<Timestamp>().ok().and_then(|at| u64::try_from(at.as_millisecond()).ok());
    match (item.sibling.expiry().time(), expires) {
        (Some(quarantined_expiry), Some(current_expiry)) => {
            current_expiry + CLOCK_SKEW_TOLERANCE_MS >= quarantined_expiry.millis()
        }
        _ => false,
    }
}

/// How long it still is to live; none for a value that stays.
fn remaining_ttl(item: &QuarantinedValue) -> Option<Duration> {
    let at = item.sibling.expiry().time()?.millis();
    let now = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
    Some(Duration::from_millis(at.saturating_sub(now)))
}

async fn import_value(remote: &RemoteClient, item: &QuarantinedValue) -> Result<(), ValueError> {
    let options = PutOptions {
        content_type: item.sibling.content_type().map(str::to_owned),
        ttl: remaining_ttl(item).map(|ttl| ttl.max(Duration::from_millis(1))),
        add: true,
        ..PutOptions::default()
    };
    let result = remote.client.put_with(&item.key, item.sibling.value().clone(), &options).await;
    result.map(drop).map_err(|error| ValueError::classify(error, true))
}

fn render_table(screen: Screen, rows: &[ImportRow]) -> String {
    let cells = |row: &ImportRow| {
        let action = match (row.fate, row.beside) {
            (ImportOutcome::There, _) => "there already".to_owned(),
            (ImportOutcome::Expired, _) => "has expired".to_owned(),
            (ImportOutcome::Refused, _) => "refused".to_owned(),
            (ImportOutcome::Brought, 0) => "added: the key has no value now".to_owned(),
            (ImportOutcome::Brought, sibling_count) => format!("added beside {sibling_count}"),
        };
        let written = row.written.clone().unwrap_or_else(|| "?".to_owned());
        let texts = [row.key.clone(), format_bytes(row.bytes as u64), written, action];
        texts.into_iter().map(|text| TableCell::plain(output::sanitize(&text))).collect()
    };
    screen.table(&["key", "size", "written", "becomes"], rows.iter().map(cells).collect())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::{Dot, Expiry, Hlc, WriterId};

    use super::*;

    fn quarantined_value(expiry: Expiry) -> QuarantinedValue {
        let dot = Dot { hlc: Hlc::new(1_000, 0), writer: WriterId(1) };
        let sibling = Sibling::new(dot, Bytes::from("same"), None, expiry);
        QuarantinedValue { quarantined_at_ms: 0, key: Key::new("k").unwrap(), sibling }
    }

    fn current_siblings(expires: Option<&str>) -> Siblings {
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
    fn equal_value_counts_as_present_only_if_it_expires_no_earlier() {
        let (never, until_2100) = (Expiry::NEVER, Expiry::at(Hlc::new(4_102_444_800_000, 0)));
        let (before, at) = (Some("2099-12-31T23:59:50Z"), Some("2100-01-01T00:00:00.000Z"));
        let outcome_for = |expiry, expires| classify(&quarantined_value(expiry), &current_siblings(expires));
        assert_eq!(outcome_for(never, None), ImportOutcome::There);
        assert_eq!(outcome_for(never, at), ImportOutcome::Brought, "the one there expires");
        assert_eq!(outcome_for(until_2100, None), ImportOutcome::There);
        assert_eq!(outcome_for(until_2100, at), ImportOutcome::There);
        assert_eq!(outcome_for(until_2100, before), ImportOutcome::Brought);
    }
}
