//! `mangrove quarantine`: lists, prints and imports the values in a quarantine file.
//!
//! A node that was removed, or restored from a backup, may have values that no other member has. The node
//! does not serve such values. It moves them to the quarantine file for an operator to review.
//!
//! Each value is identified by its *dot*, the ID of the write that created it.

mod receipts;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::{Args, Subcommand};
use client::{PutOptions, Siblings};
use command::error::CliError;
use command::explain::ValueError;
use command::output::{self, Screen, TableCell, format_bytes};
use jiff::Timestamp;
use model::{ClusterId, Component, Contents, Dot, Hlc, Key, Kind, Sibling};
use serde::Serialize;
use service::{render, rfc3339};
use storage::{QuarantineError, QuarantineReader, QuarantinedEntry};

use self::recovery::Recovery;
use crate::arguments::keys::{self, NonOptionParser};
use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::transfer::locks::{LockArgs, OVERWRITE_ADVICE, POSSIBLE_LOCK_REASON, find_locks};

/// The name of the quarantine file in a data directory.
const FILE_NAME: &str = "quarantine";

/// Inspect and recover quarantined values, which existed only on a removed or restored node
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

/// Options that select the quarantine file
#[derive(Debug, Args)]
struct SourceArgs {
    /// The quarantine file, or the data directory that contains it
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// If the file is damaged, use the part before the damage
    #[arg(long)]
    up_to_damage: bool,
}

/// List the key, size, time and dot (write ID) of each value in a quarantine file
#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    source: SourceArgs,

    /// Print the result as JSON, including the values
    #[arg(long)]
    json: bool,
}

/// Print a value from a quarantine file
#[derive(Debug, Args)]
struct ShowArgs {
    #[command(flatten)]
    source: SourceArgs,

    /// The key
    #[arg(value_name = "KEY", value_parser = NonOptionParser, allow_hyphen_values = true)]
    key: OsString,

    /// Select one of several siblings by its dot (write ID), as printed by `list`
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

/// One write of a quarantined entry.
#[derive(Debug, Clone)]
struct QuarantinedItem {
    quarantined_at_ms: u64,
    key: Key,
    change: Change,
}

#[derive(Debug, Clone)]
enum Change {
    /// A plain value or a component.
    Value(Sibling),
    Delete(Dot),
    /// A removal of some of the key's siblings, or a TTL update.
    Update(Dot),
}

impl QuarantinedItem {
    fn new(saved: &QuarantinedEntry, change: Change) -> Self {
        Self { quarantined_at_ms: saved.at_ms, key: saved.key.clone(), change }
    }

    fn sibling(&self) -> Option<&Sibling> {
        match &self.change {
            Change::Value(sibling) => Some(sibling),
            Change::Delete(_) | Change::Update(_) => None,
        }
    }

    fn dot(&self) -> Dot {
        match &self.change {
            Change::Value(sibling) => sibling.dot(),
            Change::Delete(dot) | Change::Update(dot) => *dot,
        }
    }

    fn change_name(&self) -> &'static str {
        match self.change {
            Change::Value(_) => "value",
            Change::Delete(_) => "delete",
            Change::Update(_) => "update",
        }
    }
}

/// Returns the writes of an entry that the cluster may lack.
fn list_items(saved: &QuarantinedEntry) -> Vec<QuarantinedItem> {
    let (entry, saved_after) = (&saved.entry, saved.bounds.unwrap_or_default().saved_after);
    let is_value = |sibling: &&Sibling| sibling.kind() != Kind::ResetMarker;
    let values = entry.siblings().iter().filter(is_value).filter(|sibling| sibling.dot().hlc > saved_after);
    let mut changes: Vec<Change> = values.cloned().map(Change::Value).collect();
    // A write that has left no sibling shows only as the latest dot of its writer.
    let latest_dots =
        entry.context().latest_writes().filter(|dot| saved.bounds.is_some() && dot.hlc > saved_after);
    match latest_dots.max() {
        Some(dot) if !entry.is_live() => changes.push(Change::Delete(dot)),
        Some(dot) if entry.sibling(dot).filter(is_value).is_none() => changes.push(Change::Update(dot)),
        _ => {}
    }
    changes.into_iter().map(|change| QuarantinedItem::new(saved, change)).collect()
}

/// A row of `list --json`.
#[derive(Debug, Serialize)]
struct ValueRow {
    /// The percent-encoded key.
    key: String,
    /// `value`, `delete`, or `update` for a partial removal or a TTL update. Only the first has a value.
    change: &'static str,
    /// The dot, which is the ID of the write that created the value.
    dot: String,
    /// The time of the write by the writer's clock, in RFC 3339 format.
    #[serde(rename = "written")]
    written_at: Option<String>,
    /// The time at which the value was quarantined.
    #[serde(rename = "quarantined")]
    quarantined_at: Option<String>,
    expires: Option<String>,
    content_type: Option<String>,
    bytes: usize,
    /// The value in base64.
    value: String,
}

#[derive(Debug)]
struct QuarantineContents {
    /// The cluster that the values came from.
    cluster: ClusterId,
    entries: Vec<QuarantinedEntry>,
}

impl QuarantineContents {
    fn items(&self) -> Vec<QuarantinedItem> {
        self.entries.iter().flat_map(list_items).collect()
    }
}

/// Reads the whole file. A truncated or corrupt file is an error unless `--up-to-damage` is set.
fn read_quarantine(source: &SourceArgs) -> Result<QuarantineContents, CliError> {
    let path = source.path();
    let mut reader = QuarantineReader::open(&path).map_err(|error| to_cli_error(&error))?;
    let (mut entries, mut positions) = (Vec::<QuarantinedEntry>::new(), BTreeMap::new());
    for result in reader.by_ref() {
        match result {
            Ok(mut saved) => {
                // A scan that was interrupted saves an entry again. If an earlier release began that scan, it has
                // moved siblings out of the entry, and these must not count as deleted.
                let position = *positions.entry(saved.key.clone()).or_insert(entries.len());
                match entries.get_mut(position) {
                    Some(earlier)
                        if saved.bounds.is_some() && earlier.entry.context() == saved.entry.context() =>
                    {
                        for sibling in earlier.entry.siblings() {
                            if saved.entry.sibling(sibling.dot()).is_none() {
                                saved.entry.insert(sibling.clone());
                            }
                        }
                        *earlier = saved;
                    }
                    _ => {
                        positions.insert(saved.key.clone(), entries.len());
                        entries.push(saved);
                    }
                }
            }
            Err(error @ QuarantineError::Damaged { .. }) if source.up_to_damage => {
                output::print_stderr(&format!("{error}; continuing with the values before the damage"));
            }
            Err(error) => return Err(to_cli_error(&error)),
        }
    }
    Ok(QuarantineContents { cluster: reader.cluster(), entries })
}

impl SourceArgs {
    fn path(&self) -> PathBuf {
        if self.file.is_dir() { self.file.join(FILE_NAME) } else { self.file.clone() }
    }

    /// Returns whether the argument is a directory that contains no quarantine file.
    fn is_directory_without_quarantine_file(&self) -> bool {
        self.file.is_dir() && !self.path().exists()
    }

    /// Returns whether the argument is a directory that is not a node's data directory.
    fn is_unrelated_directory(&self) -> bool {
        let known_files = [FILE_NAME, "lock", "node", "member"];
        self.file.is_dir() && !known_files.iter().any(|name| self.file.join(name).exists())
    }

    /// Returns the names of older quarantine files (`quarantine.*`). If a node finds that its quarantine file
    /// is damaged or from another cluster, it adds a suffix to the name and starts a new file.
    fn older_quarantine_files(&self) -> Vec<String> {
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
        QuarantineError::Damaged { intact_value_count: 1.., .. } => {
            format!("{error}; pass --up-to-damage to use the values before the damage")
        }
        QuarantineError::Damaged { .. } => {
            format!(
                "{error}; look for another copy of it, such as one in a backup of that node's data directory"
            )
        }
        QuarantineError::Io { .. } => {
            format!("{error}; specify the file, or the data directory that contains it")
        }
    })
}

fn list(arguments: &ListArgs) -> Result<(), CliError> {
    let older_files = arguments.source.older_quarantine_files();
    if !older_files.is_empty() {
        output::print_stderr(&format!(
            "the directory also has older quarantine files; pass the path of one to read it: {}",
            older_files.join(", ")
        ));
    }
    if arguments.source.is_unrelated_directory() && older_files.is_empty() {
        return Err(CliError::Refused(format!(
            "{} is not a data directory: specify a node's --data-dir, or a quarantine file",
            arguments.source.file.display()
        )));
    }
    let items = if arguments.source.is_directory_without_quarantine_file() {
        Vec::new()
    } else {
        read_quarantine(&arguments.source)?.items()
    };
    if arguments.json {
        return output::print_json(&items.iter().map(build_row).collect::<Vec<_>>());
    }
    if items.is_empty() {
        return output::print("no values are quarantined\n");
    }
    let rows = items.iter().map(|item| {
        let ValueRow { key, dot, written_at, quarantined_at, content_type, bytes, .. } = build_row(item);
        let unknown = || "?".to_owned();
        let type_cell = match item.change {
            Change::Value(_) => content_type.unwrap_or_else(|| "-".to_owned()),
            Change::Delete(_) => "(delete)".to_owned(),
            Change::Update(_) => "(removal or TTL update)".to_owned(),
        };
        let cells = [
            key,
            format_bytes(bytes as u64),
            type_cell,
            written_at.unwrap_or_else(unknown),
            quarantined_at.unwrap_or_else(unknown),
            dot,
        ];
        cells.into_iter().map(|text| TableCell::plain(output::sanitize(&text))).collect()
    });
    let header = ["key", "size", "type", "written", "quarantined", "dot"];
    output::print(Screen::stdout().table(&header, rows.collect()))
}

/// Returns the value and the content type. A component is shown as a counter, hash or set that has no other components.
fn render_sibling(sibling: &Sibling) -> (Bytes, Option<String>) {
    match sibling.component() {
        None => (sibling.value().clone(), sibling.content_type().map(str::to_owned)),
        Some(Component::Contribution(part) | Component::ResetMarker(part)) => {
            render(Contents::Counter(part.total))
        }
        Some(Component::CompactedTotal { total, .. }) => render(Contents::Counter(total)),
        Some(Component::Field { name, value }) => render(Contents::Hash(Arc::new([(name, value)].into()))),
        Some(Component::Element(name)) => render(Contents::Set(Arc::new([name].into()))),
    }
}

fn build_row(item: &QuarantinedItem) -> ValueRow {
    let (value, content_type) = item.sibling().map(render_sibling).unwrap_or_default();
    ValueRow {
        key: item.key.to_percent(),
        change: item.change_name(),
        dot: item.dot().to_string(),
        written_at: rfc3339(item.dot().hlc.millis()),
        quarantined_at: rfc3339(item.quarantined_at_ms),
        expires: item.sibling().and_then(|sibling| rfc3339(sibling.expiry().time()?.millis())),
        content_type,
        bytes: value.len(),
        value: STANDARD.encode(value),
    }
}

fn show(arguments: &ShowArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    let items = read_quarantine(&arguments.source)?.items();
    let is_match =
        |sibling: &&Sibling| arguments.dot.as_ref().is_none_or(|dot| sibling.dot().to_string() == *dot);
    let of_key = items.iter().filter(|item| item.key == key);
    let matching: Vec<&Sibling> = of_key.filter_map(QuarantinedItem::sibling).filter(is_match).collect();
    match matching.as_slice() {
        [] if arguments.dot.is_none() && items.iter().any(|item| item.key == key) => Err(CliError::Failed(
            "the file has no value for this key, only a delete, a removal or a TTL update".into(),
        )),
        [] => Err(CliError::Failed(
            "the file has no such value; list its values with `mangrove quarantine list`".into(),
        )),
        [only] => output::print(render_sibling(only).0),
        several => {
            let dots: Vec<String> = several.iter().map(|sibling| sibling.dot().to_string()).collect();
            Err(CliError::Refused(format!(
                "the key has several siblings; select one with --dot: {}",
                dots.join(", ")
            )))
        }
    }
}

// An import displays its plan first. A node of the same cluster applies whole entries (see `recovery`). Of any other
// entry, the import adds the plain values as siblings, and replaces nothing.

/// Apply the values, deletes, increments and TTL updates of a quarantine file to the cluster
#[derive(Debug, Args)]
struct ImportArgs {
    #[command(flatten)]
    source: SourceArgs,

    /// Import even if the file is from a different cluster
    #[arg(long)]
    force: bool,

    /// Also write values that the cluster may have deleted or let expire, and those that were imported before
    #[arg(long)]
    bring_back: bool,

    #[command(flatten)]
    locks: LockArgs,

    /// Show what would be written, without writing anything
    #[arg(long)]
    dry_run: bool,

    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The planned or actual outcome of importing one value. The serialized names are a stable interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ImportOutcome {
    /// The write is applied. A plain value becomes a sibling of any concurrent values.
    #[serde(rename = "brought")]
    Added,
    /// The key already has this write, or has an equal value that lives at least as long.
    #[serde(rename = "there")]
    AlreadyPresent,
    /// The cluster has replaced or deleted the value since.
    Superseded,
    /// The value has expired since it was quarantined.
    Expired,
    /// The value is a lock, or its key holds one.
    Locked,
    /// The node rejected this particular value.
    Refused,
}

/// Expiry times come from different clocks, so times that differ by at most this much count as equal.
const CLOCK_SKEW_TOLERANCE_MS: u64 = 1_000;

/// One value in the output of `quarantine import --json`. The serialized field names are a stable interface.
#[derive(Debug, Serialize)]
struct ImportRow {
    key: String,
    change: &'static str,
    dot: String,
    #[serde(rename = "written")]
    written_at: Option<String>,
    bytes: usize,
    #[serde(rename = "fate")]
    outcome: ImportOutcome,
    /// The number of values that the key has in the cluster before the import.
    #[serde(rename = "beside")]
    existing_sibling_count: usize,
    /// The reason why the value was refused, if it was.
    #[serde(rename = "why")]
    reason: Option<String>,
}

impl ImportRow {
    fn new(
        item: &QuarantinedItem,
        outcome: ImportOutcome,
        existing_sibling_count: usize,
        reason: Option<String>,
    ) -> Self {
        let ValueRow { key, change, dot, written_at, bytes, .. } = build_row(item);
        Self { key, change, dot, written_at, bytes, outcome, existing_sibling_count, reason }
    }
}

/// The output of `quarantine import --json`.
#[derive(Debug, Serialize)]
struct ImportReport {
    #[serde(rename = "brought")]
    added: usize,
    #[serde(rename = "there")]
    already_present: usize,
    superseded: usize,
    expired: usize,
    locked: usize,
    refused: usize,
    values: Vec<ImportRow>,
}

impl ImportReport {
    fn from_rows(values: Vec<ImportRow>) -> Self {
        let count = |outcome| values.iter().filter(|row| row.outcome == outcome).count();
        let (added, already_present) = (count(ImportOutcome::Added), count(ImportOutcome::AlreadyPresent));
        Self {
            added,
            already_present,
            superseded: count(ImportOutcome::Superseded),
            expired: count(ImportOutcome::Expired),
            locked: count(ImportOutcome::Locked),
            refused: count(ImportOutcome::Refused),
            values,
        }
    }

    fn fail_if_any_refused(&self) -> Result<(), CliError> {
        for row in &self.values {
            if let Some(reason) = &row.reason {
                output::print_stderr(&output::sanitize(&format!("{} was refused: {reason}", row.key)));
            }
        }
        match self.refused {
            0 => Ok(()),
            refused => Err(CliError::Failed(format!(
                "{refused} of {} values were refused for the reasons above: fix the causes or choose another \
                 node with --endpoint, and run the import again; it does not add duplicates",
                self.values.len()
            ))),
        }
    }
}

async fn import(arguments: ImportArgs) -> Result<(), CliError> {
    // Read the whole file before sending any request, so that a damaged file imports nothing.
    let QuarantineContents { cluster, entries } = read_quarantine(&arguments.source)?;
    let mut remote = arguments.endpoints.connect()?;
    remote.client = remote.client.overwrite_possible_locks(arguments.locks.overwrite_possible_locks);
    let is_same_cluster = check_cluster(&remote, cluster, arguments.force).await?;
    let (whole, partial): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|saved| is_same_cluster && saved.bounds.is_some());
    let recovery = Recovery::new(&remote, cluster, &arguments.source.path(), arguments.bring_back)?;
    let mut recovered_rows = recovery.run(&whole, /* dry_run */ true).await?;
    let mut items: Vec<_> = partial.iter().flat_map(list_items).collect();
    // If the file lists a write more than once, import it only once.
    let mut seen_writes = BTreeSet::new();
    items.retain(|item| seen_writes.insert((item.key.clone(), item.dot())));
    let mut rows = Vec::with_capacity(items.len());
    for item in &items {
        rows.push(plan_import(&remote, item).await?);
    }
    let keys = Vec::from_iter(items.iter().map(|item| item.key.clone()));
    let held_locks = find_locks(&remote.client, &keys).await.unwrap_or_default();
    let saved_locks = partial.iter().filter_map(|saved| saved.entry.lock_at(Hlc::ZERO));
    let own_lock_dots: BTreeSet<Dot> =
        saved_locks.filter(|lock| lock.is_own()).map(|lock| lock.value.dot()).collect();
    for (item, row) in items.iter().zip(&mut rows) {
        if row.outcome == ImportOutcome::Added
            && (held_locks.contains_key(&item.key) || own_lock_dots.contains(&item.dot()))
        {
            row.outcome = ImportOutcome::Locked;
        }
    }
    rows.append(&mut recovered_rows);
    let mut report = ImportReport::from_rows(rows);
    if !arguments.json {
        output::print(render_table(Screen::stdout(), &report.values))?;
    }
    if report.added > 0 && !arguments.dry_run {
        let prompt = format!(
            "{} writes will be applied; a value becomes the newest sibling of any concurrent ones, and reappears if the \
             cluster deleted its key without having seen it",
            report.added
        );
        output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
        report.values.truncate(items.len());
        let mut rows = import_values(&remote, &items, report.values).await?;
        rows.extend(recovery.run(&whole, /* dry_run */ false).await?);
        report = ImportReport::from_rows(rows);
    }
    if arguments.json {
        output::print_json(&report)?;
    } else {
        let ImportReport { added, already_present, superseded, expired, locked, refused, .. } = report;
        let verb = if arguments.dry_run { "would be added" } else { "added" };
        let optional = |count, label| if count == 0 { String::new() } else { format!(", {count} {label}") };
        let others =
            optional(superseded, "superseded") + &optional(locked, "locked") + &optional(refused, "refused");
        output::print(format!(
            "{added} values {verb}, {already_present} already present, {expired} expired{others}\n"
        ))?;
    }
    report.fail_if_any_refused()?;
    if report.locked > 0 && !arguments.locks.overwrite_possible_locks {
        return Err(CliError::Partial(format!(
            "the import skips values that may be locks. {OVERWRITE_ADVICE}"
        )));
    }
    Ok(())
}

/// Decides the outcome for one write from the current siblings of its key.
async fn plan_import(remote: &RemoteClient, item: &QuarantinedItem) -> Result<ImportRow, CliError> {
    let siblings_result = remote.client.get_siblings(&item.key).await;
    let current =
        match siblings_result.map_err(|error| ValueError::classify(error, /* is_write */ false)) {
            Ok(current) => current,
            Err(ValueError::Rejected(reason)) => {
                return Ok(ImportRow::new(item, ImportOutcome::Refused, 0, Some(reason)));
            }
            Err(ValueError::Fatal(error)) => return Err(error),
        };
    let (outcome, reason) = match &item.change {
        Change::Value(sibling) if sibling.kind() == Kind::Plain => (plan_outcome(sibling, &current), None),
        Change::Delete(_) if current.siblings.is_empty() => (ImportOutcome::AlreadyPresent, None),
        // The cluster may still count part of a contribution, and a field would replace the current one.
        _ => {
            let reason = "it is not a plain value, and can be applied only if a removed node of release 0.3 or later saved it \
                          and a member of the same cluster imports it; compare `mangrove quarantine list` with the key, \
                          and write what is missing";
            (ImportOutcome::Refused, Some(reason.to_owned()))
        }
    };
    Ok(ImportRow::new(item, outcome, current.siblings.len(), reason))
}

/// Writes the values whose planned outcome is `Added`. If the node refuses a value, this function reports the
/// refusal and continues, so that one bad value cannot block the rest on every retry.
async fn import_values(
    remote: &RemoteClient,
    items: &[QuarantinedItem],
    mut rows: Vec<ImportRow>,
) -> Result<Vec<ImportRow>, CliError> {
    for (item, row) in items.iter().zip(&mut rows).filter(|(_, row)| row.outcome == ImportOutcome::Added) {
        let Some(sibling) = item.sibling() else { continue };
        match import_value(remote, &item.key, sibling).await {
            Ok(outcome) => row.outcome = outcome,
            Err(ValueError::Rejected(reason)) => {
                (row.outcome, row.reason) = (ImportOutcome::Refused, Some(reason));
            }
            Err(ValueError::Fatal(error)) => return Err(import_aborted_error(row, error)),
        }
    }
    Ok(rows)
}

/// Returns whether the node and the file belong to the same cluster. If not, it fails unless `force` is set, because
/// the values may be meaningless in another cluster.
async fn check_cluster(remote: &RemoteClient, cluster: ClusterId, force: bool) -> Result<bool, CliError> {
    match remote.client.cluster().await?.cluster {
        Some(node_cluster) if node_cluster != cluster && force => Ok(false),
        Some(node_cluster) if node_cluster != cluster => Err(CliError::Refused(format!(
            "the file is from cluster {cluster}, but the node belongs to cluster {node_cluster}: choose a node of the file's \
             cluster with --endpoint, or pass --force"
        ))),
        _ => Ok(true),
    }
}

fn import_aborted_error(row: &ImportRow, error: CliError) -> CliError {
    let reason = error.message().unwrap_or_default();
    CliError::Failed(format!(
        "{} was not added: {reason}; the preceding values were added; run the import again, which does not \
         add duplicates",
        row.key
    ))
}

fn plan_outcome(value: &Sibling, current: &Siblings) -> ImportOutcome {
    let dot = value.dot().to_string();
    let is_present = current.siblings.iter().any(|sibling| {
        let is_same_value =
            sibling.value == *value.value() && sibling.content_type.as_deref() == value.content_type();
        sibling.dot == dot || (is_same_value && lives_at_least_as_long(sibling, value))
    });
    match remaining_ttl(value) {
        _ if is_present => ImportOutcome::AlreadyPresent,
        Some(ttl) if ttl.is_zero() => ImportOutcome::Expired,
        _ => ImportOutcome::Added,
    }
}

/// Returns whether `existing_sibling` lives at least as long as the quarantined value would.
fn lives_at_least_as_long(existing_sibling: &client::Sibling, value: &Sibling) -> bool {
    let Some(expires) = &existing_sibling.expires else { return true };
    let expires = expires.parse::<Timestamp>().ok().and_then(|at| u64::try_from(at.as_millisecond()).ok());
    match (value.expiry().time(), expires) {
        (Some(quarantined_expiry), Some(current_expiry)) => {
            current_expiry + CLOCK_SKEW_TOLERANCE_MS >= quarantined_expiry.millis()
        }
        _ => false,
    }
}

/// Returns the value's remaining time to live, or `None` if it does not expire.
fn remaining_ttl(value: &Sibling) -> Option<Duration> {
    let expiry_ms = value.expiry().time()?.millis();
    let now_ms = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
    Some(Duration::from_millis(expiry_ms.saturating_sub(now_ms)))
}

async fn import_value(
    remote: &RemoteClient,
    key: &Key,
    value: &Sibling,
) -> Result<ImportOutcome, ValueError> {
    let options = PutOptions {
        content_type: value.content_type().map(str::to_owned),
        ttl: remaining_ttl(value).map(|ttl| ttl.max(Duration::from_millis(1))),
        // Add the value as a sibling instead of replacing the existing values.
        add: true,
        ..PutOptions::default()
    };
    match remote.client.clone().for_import().put_with(key, value.value().clone(), &options).await {
        Ok(_) => Ok(ImportOutcome::Added),
        Err(error) if error.is_failed_condition() => Ok(ImportOutcome::Locked),
        Err(error) => Err(ValueError::classify(error, /* is_write */ true)),
    }
}

fn render_table(screen: Screen, rows: &[ImportRow]) -> String {
    let cells = |row: &ImportRow| {
        let action = match (row.outcome, row.existing_sibling_count) {
            (ImportOutcome::AlreadyPresent, _) => {
                "already present, or handled by an earlier import".to_owned()
            }
            (ImportOutcome::Expired, _) => "expired".to_owned(),
            (ImportOutcome::Locked, _) => format!("skipped: {POSSIBLE_LOCK_REASON}"),
            (ImportOutcome::Refused, _) => "refused".to_owned(),
            (ImportOutcome::Superseded, _) => {
                "skipped: replaced since, or gone (--bring-back restores what is gone)".to_owned()
            }
            (ImportOutcome::Added, _) if row.change == "delete" => {
                "deleted, except for concurrent writes".to_owned()
            }
            (ImportOutcome::Added, _) if row.change == "update" => "removal or TTL update applied".to_owned(),
            (ImportOutcome::Added, 0) => "added: the key has no other value".to_owned(),
            (ImportOutcome::Added, existing_sibling_count) => {
                format!("merged with {existing_sibling_count} existing, as a concurrent write")
            }
        };
        let written_at = row.written_at.clone().unwrap_or_else(|| "?".to_owned());
        let texts = [row.key.clone(), format_bytes(row.bytes as u64), written_at, action];
        texts.into_iter().map(|text| TableCell::plain(output::sanitize(&text))).collect()
    };
    screen.table(&["key", "size", "written", "outcome"], rows.iter().map(cells).collect())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::{Dot, Expiry, Hlc, WriterId};

    use super::*;

    fn quarantined_value(expiry: Expiry) -> Sibling {
        let dot = Dot { hlc: Hlc::new(1_000, 0), writer: WriterId(1) };
        Sibling::new(dot, Bytes::from("same"), None, expiry)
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
        let (just_before_2100, at_2100) = (Some("2099-12-31T23:59:50Z"), Some("2100-01-01T00:00:00.000Z"));
        let outcome_for =
            |expiry, expires| plan_outcome(&quarantined_value(expiry), &current_siblings(expires));
        assert_eq!(outcome_for(never, None), ImportOutcome::AlreadyPresent);
        assert_eq!(outcome_for(never, at_2100), ImportOutcome::Added, "the existing value expires");
        assert_eq!(outcome_for(until_2100, None), ImportOutcome::AlreadyPresent);
        assert_eq!(outcome_for(until_2100, at_2100), ImportOutcome::AlreadyPresent);
        assert_eq!(outcome_for(until_2100, just_before_2100), ImportOutcome::Added);
    }
}
