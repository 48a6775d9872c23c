//! Imports an export file, or a dump from Consul or etcd, into a cluster.
//!
//! The command sends the file in chunks, and the node decides whether to write each value. By default,
//! nothing is replaced. To *bring back* a value means to write it again although it was deleted after the
//! export. `--bring-back` does that, and `--restore` also overwrites newer values. With either flag, the
//! command first shows how many values are affected, and asks for confirmation.

mod pipeline;
mod upload;

use std::collections::HashSet;
use std::future::ready;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use api::DRY_RUN_CHANGES_MAX;
use clap::Args;
use client::{
    BatchOptions, Changed, Client, Error, ImportOptions, Imported, KeyRange, Listing, Refused, Show,
};
use command::error::CliError;
use command::explain::{explain_read_error, is_retryable};
use command::output::{self, Colour, Screen, TableCell, format_bytes, pluralize, sanitize};
use command::output_file::is_readable_only_once;
use command::progress::StatusLine;
use futures_util::{StreamExt, TryStreamExt};
use model::{ExportEntry, ExportHeader, Key, Token};
use serde::Serialize;

use self::upload::{ImportChunk, Uploader};
use super::source::{DumpReport, Source};
use crate::arguments::keys;
use crate::commands::delete::{DELETE_BATCH_KEYS, delete_keys};
use crate::endpoint::{EndpointArgs, RemoteClient};

const CHUNK_TOKENS_MAX: u64 = 500;

/// Options for importing an export file
#[derive(Debug, Clone, Args)]
pub(crate) struct FromExportArgs {
    /// Also write values whose keys were deleted after the export. Shows how many, and asks for confirmation
    #[arg(long, conflicts_with = "dir")]
    bring_back: bool,

    /// Reset each key to its state in the export: replace newer values and bring back deleted ones. Shows how
    /// many, and asks for confirmation
    #[arg(long, conflicts_with_all = ["dir", "bring_back"])]
    restore: bool,

    /// With --restore, also delete keys that were added after the export. With --dir, delete the keys under --prefix
    /// that have no file. Shows how many, and asks for confirmation
    // Clap ignores `requires` if --dir is present, because --restore conflicts with it.
    #[arg(long, requires = "restore", conflicts_with_all = ["start_offset", "bring_back"])]
    pub(super) delete_added: bool,

    /// Also import the access tokens, which an admin's export of all keys contains. Tokens that were revoked after the
    /// export become valid again
    #[arg(long, conflicts_with_all = ["dir", "prefix", "start_offset"])]
    tokens: bool,

    /// Skip the confirmation prompt
    #[arg(long)]
    pub(super) yes: bool,

    /// Show what would happen to the values, without writing anything
    #[arg(long)]
    pub(super) dry_run: bool,

    /// Resume at this byte offset, where an earlier import stopped
    #[arg(long = "from", value_name = "OFFSET", conflicts_with = "dir")]
    start_offset: Option<u64>,
}

pub(super) async fn run(
    file: &Path,
    prefix: &[u8],
    arguments: &FromExportArgs,
    json: bool,
    endpoints: &EndpointArgs,
) -> Result<(), CliError> {
    let reads_file_twice = arguments.bring_back || (arguments.restore && !arguments.yes);
    if reads_file_twice && !arguments.dry_run && is_readable_only_once(file) {
        return Err(CliError::Refused(
            "the export is read twice, first to preview the changes: specify a file, not a pipe".to_owned(),
        ));
    }
    let remote = endpoints.connect_to_first_ready_member().await?;
    if arguments.tokens {
        output::print_stderr(
            "warning: --tokens also brings back tokens that were revoked after the export: check `mangrove token list`",
        );
    }
    let job = ImportJob {
        remote: &remote,
        file,
        start_offset: arguments.start_offset,
        prefix,
        deletes_added: arguments.delete_added,
        imports_tokens: arguments.tokens,
        is_unattended: arguments.yes,
        json,
    };
    let report = if arguments.restore {
        restore(&job, arguments).await?
    } else {
        import_missing(&job, arguments).await?
    };
    if arguments.tokens && report.tokens + report.tokens_replaced == 0 {
        output::print_stderr(
            "warning: the export has no valid access token; only an admin's export of all keys contains them",
        );
    }
    if let Some(hint) = &report.empty_result_hint {
        output::print_stderr(&format!("warning: {hint}"));
    }
    if json {
        output::print_json(&report)?;
    } else {
        output::print(report.render(arguments.dry_run, Screen::stdout()))?;
    }
    match report.refused_entries {
        0 if arguments.restore && report.dump.is_some_and(|dump| dump.is_partial) => Err(CliError::Partial(
            "the file lacks some of etcd's keys: run etcdctl without --limit".to_owned(),
        )),
        0 => Ok(()),
        count => Err(CliError::Failed(format!(
            "{} refused for the reasons above: fix the causes and run the import again; {}",
            pluralize(count, "entry was", "entries were"),
            rerun_note(arguments.restore)
        ))),
    }
}

/// Imports the values that the cluster is missing. With `--bring-back`, a second pass imports deleted values
/// after confirmation.
async fn import_missing(job: &ImportJob<'_>, arguments: &FromExportArgs) -> Result<ImportReport, CliError> {
    // A real import sets `bring_back` only in the second pass, after the user confirms. A dry run writes
    // nothing, so it needs no second pass. `outcomes.deleted` counts the values that were skipped because
    // they were deleted after the export.
    let bring_back = arguments.bring_back && arguments.dry_run;
    let mut report = job
        .send_entries(ImportMode::Merge(ImportOptions { bring_back, dry_run: arguments.dry_run }), |_| true)
        .await?;
    if arguments.bring_back && !arguments.dry_run && report.outcomes.deleted > 0 {
        let deleted = pluralize(report.outcomes.deleted, "value", "values");
        let prompt = format!("this brings back {deleted} deleted since the export");
        output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
        let mode = ImportMode::Merge(ImportOptions { bring_back: true, dry_run: false });
        let second_pass = job.send_entries(mode, |_| true).await?;
        (report.outcomes.brought_back, report.outcomes.deleted) =
            (second_pass.outcomes.brought_back, second_pass.outcomes.deleted);
        // `brought` counts missing values that were written. `brought_back` counts deleted values that were
        // written again.
        report.outcomes.brought += second_pass.outcomes.brought;
    }
    Ok(report)
}

/// An import of one file into one node.
pub(crate) struct ImportJob<'a> {
    pub(crate) remote: &'a RemoteClient,
    pub(crate) file: &'a Path,
    /// The byte offset at which to resume an earlier import.
    pub(crate) start_offset: Option<u64>,
    /// Only keys with this prefix are imported.
    pub(crate) prefix: &'a [u8],
    /// Whether a restore deletes the keys that the file lacks.
    pub(crate) deletes_added: bool,
    pub(crate) imports_tokens: bool,
    /// Whether a restore starts without a preview, so that nobody has seen its warnings.
    pub(crate) is_unattended: bool,
    pub(crate) json: bool,
}

impl ImportJob<'_> {
    /// Sends the entries that match the prefix and `filter`, in chunks. If the file is corrupt, sends the
    /// entries before the corruption and then fails.
    pub(crate) async fn send_entries(
        &self,
        mode: ImportMode,
        mut filter: impl FnMut(&ExportEntry) -> bool,
    ) -> Result<ImportReport, CliError> {
        let mut file = Source::open(self.file, self.prefix, self.start_offset)?;
        if file.is_dump() && self.deletes_added && self.prefix.is_empty() {
            return Err(CliError::Refused(
                "a file from Consul or etcd does not say which keys it covers, so --delete-added needs --prefix".to_owned(),
            ));
        }
        if !mode.is_dry_run() {
            file.check_dump()?;
        }
        let mut uploader = Uploader::new(&self.remote.client);
        let mut progress = StatusLine::new(file.size_bytes, self.json);
        let mut report =
            ImportReport { prefix: self.effective_prefix(&file.header)?, ..ImportReport::default() };
        let mut chunk = ImportChunk::new(&file, file.offset);
        let mut tokens = ImportChunk::for_tokens(&file);
        loop {
            let offset = file.offset;
            let next = file.next_entry();
            let should_send = match &next {
                Ok(Some(item)) => item.as_ref().is_ok_and(|exported| !chunk.has_room_for(exported)),
                Ok(None) | Err(_) => true,
            };
            if should_send {
                let mut finished_chunk = std::mem::replace(&mut chunk, ImportChunk::new(&file, offset));
                finished_chunk.must_not_overwrite = self.is_unattended && file.may_lack_values;
                uploader.send(finished_chunk, mode, &mut report).await?;
                let processed = report.entries;
                progress.update(offset, || format!("{processed} keys, {}", format_bytes(offset)));
            }
            if matches!(next, Ok(None)) || tokens.entry_count >= CHUNK_TOKENS_MAX {
                let finished_chunk = std::mem::replace(&mut tokens, ImportChunk::for_tokens(&file));
                let token_mode = ImportMode::Tokens { dry_run: mode.is_dry_run() };
                uploader.send(finished_chunk, token_mode, &mut report).await?;
            }
            if matches!(next, Ok(None) | Err(_)) {
                uploader.finish(&mut report).await?;
            }
            match next {
                Ok(Some(Ok(entry))) if self.imports_tokens && entry.key.is_access_token() => {
                    tokens.add(&entry, &mut report)
                }
                // An export includes the cluster's internal (reserved) keys, which clients cannot import.
                Ok(Some(Ok(entry))) if entry.key.is_reserved() => {
                    report.tokens_skipped += u64::from(entry.key.is_access_token())
                }
                Ok(Some(Ok(entry))) if filter(&entry) => chunk.add(&entry, &mut report),
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(refused))) => {
                    report.record_processed(1, 1);
                    report.record_refusal(refused);
                }
                Ok(None) => {
                    report.empty_result_hint =
                        file.explain_empty_result().filter(|_| self.start_offset.is_none());
                    return Ok(ImportReport { dump: file.into_dump_report(), ..report });
                }
                Err(error) => {
                    let reason = error.message().unwrap_or_default();
                    let progress_text = report.describe_progress(mode.is_dry_run());
                    return Err(CliError::Failed(format!("{reason}. Progress so far: {progress_text}")));
                }
            }
        }
    }

    /// Returns the longer of the export's prefix and the requested prefix. Fails if no key can match both.
    fn effective_prefix(&self, header: &ExportHeader) -> Result<Vec<u8>, CliError> {
        let (export_prefix, requested) = (&header.prefix, self.prefix);
        if export_prefix.starts_with(requested) {
            return Ok(export_prefix.clone());
        }
        if requested.starts_with(export_prefix) {
            return Ok(requested.to_vec());
        }
        Err(CliError::Refused(format!(
            "{} has only keys that begin with {}, and none of them begins with {}",
            self.file.display(),
            keys::percent_encode(export_prefix),
            keys::percent_encode(requested)
        )))
    }
}

/// Returns a clause that tells the user what a second run does to the keys that were already imported.
fn rerun_note(is_restore: bool) -> &'static str {
    if is_restore {
        "a second run also overwrites any later writes to the restored keys"
    } else {
        "a second run does not write duplicates"
    }
}

/// Runs `import --restore`, which resets keys to their state in the export regardless of later writes. Unless
/// `--yes` is set, a dry run first finds the destructive changes for the user to confirm.
async fn restore(job: &ImportJob<'_>, arguments: &FromExportArgs) -> Result<ImportReport, CliError> {
    if arguments.dry_run || !arguments.yes {
        let preview = restore_pass(job, /* dry_run */ true).await?;
        if arguments.dry_run {
            return Ok(preview);
        }
        if let Some(prompt) = preview.describe_destructive_changes() {
            for warning in preview.dump.iter().flat_map(DumpReport::warnings).chain(preview.empty_result_hint)
            {
                output::print_stderr(&format!("warning: {warning}"));
            }
            output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
        }
    }
    restore_pass(job, /* dry_run */ false).await
}

/// Runs one pass of a restore. With `--delete-added`, it then deletes the keys that are in the cluster but not
/// in the export.
async fn restore_pass(job: &ImportJob<'_>, dry_run: bool) -> Result<ImportReport, CliError> {
    // To save memory, remember only the token (the 64-bit hash) of each exported key. In the unlikely case
    // that an added key has the same token as an exported key, the added key is kept.
    let mut exported_tokens: HashSet<Token> = HashSet::new();
    let record_token = |entry: &ExportEntry| {
        if job.deletes_added {
            exported_tokens.insert(entry.key.token());
        }
        true
    };
    let mut report = job.send_entries(ImportMode::Restore { dry_run }, record_token).await?;
    if job.deletes_added {
        if report.dump.as_ref().is_some_and(|dump| dump.is_partial) {
            return Err(CliError::Failed(format!(
                "etcd has more keys than this file, so none was deleted: run etcdctl without --limit. Progress so far: {}",
                report.describe_progress(dry_run)
            )));
        }
        // Consul and etcd answer a mistyped prefix with an empty dump.
        if report.dump.is_some() && exported_tokens.is_empty() {
            return Err(CliError::Refused(format!(
                "{} has no key that starts with {}; to delete all keys with the prefix, use `mangrove delete --prefix`",
                job.file.display(),
                keys::percent_encode(job.prefix)
            )));
        }
        let listing = Listing {
            range: KeyRange::prefix(report.prefix.clone()),
            show: Show::Keys,
            ..Listing::default()
        };
        let rows = job.remote.client.list_stream(&listing).map_ok(|row| row.name().clone());
        let added_keys = rows.try_filter(|key| ready(!exported_tokens.contains(&key.token())));
        let mut added_keys = pin!(added_keys.try_chunks(DELETE_BATCH_KEYS));
        while let Some(keys) = added_keys.next().await {
            // `error.1` is the stream's error, without the partial chunk.
            let keys = keys.map_err(|error| error.1)?;
            report.added_keys_deleted += keys.len() as u64;
            if dry_run {
                let change =
                    |key: &Key| Changed { key: key.to_percent(), change: DELETED_CHANGE_LABEL.to_owned() };
                report.record_changes(keys.iter().map(change));
            } else {
                delete_keys(&job.remote.client.clone().for_import(), &keys, BatchOptions::default()).await?;
            }
        }
    }
    Ok(report)
}

/// Determines how an import treats keys that have changed since the export.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ImportMode {
    /// Changes made since the export are preserved, unless the options ask to bring back deleted values.
    Merge(ImportOptions),
    /// Keys are reset to their state in the export.
    Restore { dry_run: bool },
    /// The entries are access tokens. Revoked ones return, but a newer token of the same name is preserved.
    Tokens { dry_run: bool },
}

impl ImportMode {
    fn is_dry_run(self) -> bool {
        match self {
            Self::Merge(options) => options.dry_run,
            Self::Restore { dry_run } | Self::Tokens { dry_run } => dry_run,
        }
    }

    /// Returns whether a chunk may be sent again after `error`. If a restore request got no response, the
    /// node may have applied it. Repeating it would then overwrite any writes made in between.
    fn can_retry(self, error: &Error) -> bool {
        let is_idempotent = self.is_dry_run() || !matches!(self, Self::Restore { .. });
        is_retryable(error) || (is_idempotent && matches!(error, Error::Unreachable { .. }))
    }
}

/// Waits a few seconds for a node to accept connections, in case it is starting. Fails if no node does.
///
/// Call this before importing, so that a wrong endpoint fails quickly. The longer delays in `upload`
/// are meant for a node that becomes unavailable during the import.
pub(super) async fn wait_until_reachable(client: &Client) -> Result<(), CliError> {
    for delay in [200, 400, 800, 1_600].map(Duration::from_millis) {
        match client.healthy().await {
            Err(Error::Unreachable { sent: false, .. }) => tokio::time::sleep(delay).await,
            // The first real request reports any other error.
            _ => return Ok(()),
        }
    }
    match client.healthy().await {
        Err(error @ Error::Unreachable { sent: false, .. }) => Err(explain_read_error(error)),
        _ => Ok(()),
    }
}

/// The maximum number of refused entries that are listed individually.
const LISTED_REFUSALS_MAX: usize = 1_000;

/// The output of `import FILE --json`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ImportReport {
    /// The number of keys processed.
    entries: u64,
    /// The number of values in those keys, whatever their outcome.
    #[serde(rename = "total")]
    total_values: u64,
    /// The number of values with each outcome. `brought` counts missing values that were written, and `there`
    /// counts values that were already present.
    #[serde(flatten)]
    pub(crate) outcomes: Imported,
    /// The number of refused entries. Only the first `LISTED_REFUSALS_MAX` are listed.
    pub(crate) refused_entries: u64,
    /// The number of keys that the restore deleted because they were added after the export.
    #[serde(rename = "deleted_added")]
    added_keys_deleted: u64,
    /// The number of access tokens that `--tokens` has imported or found present.
    tokens: u64,
    /// The number of access tokens whose names belong to newer tokens.
    tokens_replaced: u64,
    /// The number of access tokens that were skipped because `--tokens` is not set.
    tokens_skipped: u64,
    #[serde(flatten)]
    dump: Option<DumpReport>,
    #[serde(skip)]
    empty_result_hint: Option<String>,
    /// The prefix that the import covered.
    #[serde(skip)]
    prefix: Vec<u8>,
}

impl ImportReport {
    fn record_processed(&mut self, entries: u64, values: u64) {
        self.entries += entries;
        self.total_values += values;
    }

    /// Adds the node's response for one chunk to the totals.
    fn merge_response(&mut self, imported: Imported) {
        let Imported {
            brought: missing_written,
            brought_back,
            there: already_present,
            restored,
            newer,
            deleted,
            expired,
            refused,
            changes,
        } = imported;
        let outcomes = &mut self.outcomes;
        outcomes.brought += missing_written;
        outcomes.brought_back += brought_back;
        outcomes.there += already_present;
        outcomes.restored += restored;
        outcomes.newer += newer;
        outcomes.deleted += deleted;
        outcomes.expired += expired;
        self.record_changes(changes);
        refused.into_iter().for_each(|refusal| self.record_refusal(refusal));
    }

    /// Records the keys that a dry run would write or delete, up to `DRY_RUN_CHANGES_MAX` in total.
    fn record_changes(&mut self, changes: impl IntoIterator<Item = Changed>) {
        let free_slots = DRY_RUN_CHANGES_MAX.saturating_sub(self.outcomes.changes.len());
        self.outcomes.changes.extend(changes.into_iter().take(free_slots));
    }

    fn record_refusal(&mut self, refused: Refused) {
        self.refused_entries += 1;
        if self.outcomes.refused.len() < LISTED_REFUSALS_MAX {
            self.outcomes.refused.push(refused);
        }
    }

    fn written_count(&self) -> u64 {
        self.outcomes.brought + self.outcomes.brought_back + self.outcomes.restored
    }

    fn describe_progress(&self, dry_run: bool) -> String {
        let (values, keys) =
            (pluralize(self.total_values, "value", "values"), pluralize(self.entries, "key", "keys"));
        let (written, already_present) = (self.written_count(), self.outcomes.there);
        let verb = if dry_run { "to be written" } else { "written" };
        format!("{values} processed ({keys}), {written} {verb}, {already_present} already present")
    }

    /// Describes which later writes and deletes a restore would undo. Returns `None` if the restore only adds
    /// missing values.
    fn describe_destructive_changes(&self) -> Option<String> {
        let Imported { restored, brought_back, .. } = self.outcomes;
        let parts = [
            (restored, "writes", "over newer ones", "value", "values"),
            (brought_back, "brings back", "deleted since the export", "value", "values"),
            (self.added_keys_deleted, "deletes", "added since the export", "key", "keys"),
        ];
        let describe = |&(count, verb, qualifier, singular, plural): &(u64, &str, &str, &str, &str)| {
            (count > 0).then(|| format!("{verb} {} {qualifier}", pluralize(count, singular, plural)))
        };
        let parts: Vec<String> = parts.iter().filter_map(describe).collect();
        (!parts.is_empty()).then(|| format!("this {} (--dry-run lists them)", parts.join(", ")))
    }

    /// Renders the final report. The counts of all outcomes add up to the number of values processed.
    fn render(&self, dry_run: bool, screen: Screen) -> String {
        let Imported { newer, deleted, expired, refused, .. } = &self.outcomes;
        let mut lines = vec![screen.paint(Colour::Green, &self.describe_progress(dry_run))];
        let mut add_line = |count: u64, label: &str| {
            if count > 0 {
                lines.push(format!("{} {label}", pluralize(count, "value", "values")));
            }
        };
        let when = if self.dump.is_some() { "in this cluster" } else { "since the export" };
        add_line(*newer, "skipped: the key has another value; pass --restore to overwrite it");
        add_line(*deleted, &format!("skipped: deleted {when}; pass --bring-back to write deleted values"));
        add_line(*expired, "skipped: expired");
        let not_refused = self.written_count() + self.outcomes.there + newer + deleted + expired;
        add_line(self.total_values.saturating_sub(not_refused), "skipped: refused");
        let token_outcomes = [
            (self.tokens, if dry_run { "to be imported" } else { "imported" }),
            (self.tokens_replaced, "skipped: the name belongs to a newer token"),
            (self.tokens_skipped, "skipped: pass --tokens to import access tokens"),
        ];
        for (count, outcome) in token_outcomes.into_iter().filter(|(count, _)| *count > 0) {
            lines.push(format!("{} {outcome}", pluralize(count, "access token", "access tokens")));
        }
        if self.added_keys_deleted > 0 {
            let (verb, keys) = (if dry_run { "to be deleted" } else { "deleted" }, self.added_keys_deleted);
            lines.push(format!("{verb}: {} added since the export", pluralize(keys, "key", "keys")));
        }
        let warnings = self.dump.iter().flat_map(DumpReport::warnings);
        lines.extend(warnings.map(|line| screen.paint(Colour::Yellow, &line)));
        lines.extend(refused.iter().map(|refusal| {
            screen.paint(Colour::Red, &sanitize(&format!("refused: {}: {}", refusal.key, refusal.reason)))
        }));
        self.changes_table(screen) + &lines.join("\n") + "\n"
    }

    /// Renders a table of the keys that would change, or an empty string if none are listed.
    fn changes_table(&self, screen: Screen) -> String {
        let changes = &self.outcomes.changes;
        if changes.is_empty() {
            return String::new();
        }
        let describe_change = |change: &str| match change {
            "brought" => "written: missing from the cluster".to_owned(),
            "brought_back" => "brought back: deleted since the export".to_owned(),
            "restored" => "restored: overwrites a newer value".to_owned(),
            DELETED_CHANGE_LABEL => "deleted: added since the export".to_owned(),
            other => sanitize(other),
        };
        let mut rows: Vec<_> = changes
            .iter()
            .map(|changed| (sanitize(&changed.key), describe_change(&changed.change)))
            .collect();
        rows.sort();
        let rows =
            rows.into_iter().map(|(key, change)| vec![TableCell::plain(key), TableCell::plain(change)]);
        let table = screen.table(&["key", "change"], rows.collect());
        let truncation_note = if changes.len() < DRY_RUN_CHANGES_MAX {
            ""
        } else {
            "the list is truncated; more keys may change\n"
        };
        format!("{table}{truncation_note}\n")
    }
}

/// The change label for a key that `--delete-added` deletes.
const DELETED_CHANGE_LABEL: &str = "deleted";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_retry_restore_request_that_was_already_sent() {
        let connection_error =
            |sent| Error::Unreachable { endpoint: "a".to_owned(), reason: "closed".to_owned(), sent };
        let restore = |dry_run| ImportMode::Restore { dry_run };
        assert!(!restore(false).can_retry(&connection_error(true)));
        assert!(
            restore(false).can_retry(&connection_error(false))
                && restore(true).can_retry(&connection_error(true))
        );
        assert!(ImportMode::Merge(ImportOptions::default()).can_retry(&connection_error(true)));
    }

    #[test]
    fn retries_request_whose_body_did_not_arrive() {
        let problem = |status: u16| {
            let document = serde_json::json!({"type": "", "title": "", "status": status, "detail": ""});
            Error::Problem(serde_json::from_value(document).unwrap())
        };
        let restore = ImportMode::Restore { dry_run: false };
        assert!(restore.can_retry(&problem(408)) && !restore.can_retry(&problem(400)));
    }

    #[test]
    fn report_accounts_for_every_value_and_suggests_flags() {
        let refused = vec![Refused { key: "a%20b".into(), reason: "too long".into() }];
        let mut report = ImportReport::default();
        report.record_processed(12, 14);
        report.merge_response(Imported { brought: 2, there: 7, deleted: 3, refused, ..Imported::default() });
        insta::assert_snapshot!(report.render(false, Screen::PLAIN), @r"
        14 values processed (12 keys), 2 written, 7 already present
        3 values skipped: deleted since the export; pass --bring-back to write deleted values
        2 values skipped: refused
        refused: a%20b: too long
        ");
        assert_eq!(report.describe_destructive_changes(), None);
    }

    #[test]
    fn dry_run_restore_lists_changed_keys() {
        let change = |key: &str, change: &str| Changed { key: key.into(), change: change.into() };
        let changes = vec![change("app/b", "restored"), change("app/a", "brought_back")];
        let mut report = ImportReport { added_keys_deleted: 1, ..ImportReport::default() };
        report.record_processed(3, 3);
        report.merge_response(Imported {
            restored: 1,
            brought_back: 1,
            there: 1,
            changes,
            ..Imported::default()
        });
        report.record_changes([change("app/new", DELETED_CHANGE_LABEL)]);
        insta::assert_snapshot!(report.render(true, Screen::PLAIN), @r"
        key      change
        app/a    brought back: deleted since the export
        app/b    restored: overwrites a newer value
        app/new  deleted: added since the export

        3 values processed (3 keys), 2 to be written, 1 already present
        to be deleted: 1 key added since the export
        ");
        insta::assert_snapshot!(report.describe_destructive_changes().unwrap(), @"this writes 1 value over newer ones, brings back 1 value deleted since the export, deletes 1 key added since the export (--dry-run lists them)");
    }
}
