//! Imports an export file, or a dump from Consul or etcd, into a cluster.
//!
//! The command sends the file in chunks, and the node decides whether to write each value. By default,
//! nothing is replaced. To *bring back* a value means to write it again although it was deleted after the
//! export. `--bring-back` does that, and `--restore` also overwrites newer values. With either flag, the
//! command first shows how many values are affected, and asks for confirmation.

use std::collections::HashSet;
use std::future::ready;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use client::{Changed, Client, Error, ImportOptions, KeyRange, Listing, Show};
use command::error::CliError;
use command::explain::explain_read_error;
use command::output::{self, Screen, pluralize};
use command::output_file::is_readable_only_once;
use futures_util::{StreamExt, TryStreamExt};
use model::{ExportEntry, Key, Token};

use crate::arguments::keys;
use crate::endpoint::EndpointArgs;
use crate::operations::delete::{DELETE_BATCH_KEYS, delete_keys};
use crate::transfer::job::ImportJob;
use crate::transfer::locks::{LockArgs, explain_kept, fail_if_possible_locks, locked_keys};
use crate::transfer::mode::{ImportMode, rerun_note};
use crate::transfer::report::{DELETED_CHANGE_LABEL, ImportReport};
use crate::transfer::source::DumpReport;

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

    #[command(flatten)]
    pub(super) locks: LockArgs,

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
    let mut remote = endpoints.connect_for_restore().await?;
    remote.client = remote.client.overwrite_possible_locks(arguments.locks.overwrite_possible_locks);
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
        0 => fail_if_possible_locks(report.possible_locks),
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
        .send_entries(
            ImportMode::Merge(ImportOptions { bring_back, tokens: false, dry_run: arguments.dry_run }),
            |_| true,
        )
        .await?;
    if arguments.bring_back && !arguments.dry_run && report.outcomes.deleted > 0 {
        let deleted = pluralize(report.outcomes.deleted, "value", "values");
        let prompt = format!("this brings back {deleted} deleted since the export");
        output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
        let mode = ImportMode::Merge(ImportOptions { bring_back: true, tokens: false, dry_run: false });
        let second_pass = job.send_entries(mode, |_| true).await?;
        (report.outcomes.brought_back, report.outcomes.deleted) =
            (second_pass.outcomes.brought_back, second_pass.outcomes.deleted);
        // `brought` counts missing values that were written. `brought_back` counts deleted values that were
        // written again.
        report.outcomes.brought += second_pass.outcomes.brought;
        (report.outcomes.locked, report.outcomes.skipped) =
            (second_pass.outcomes.locked, second_pass.outcomes.skipped);
        report.possible_locks = second_pass.possible_locks;
        (report.refused_entries, report.outcomes.refused) =
            (second_pass.refused_entries, second_pass.outcomes.refused);
    }
    Ok(report)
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
        let client = job.remote.client.clone().for_import();
        let rows = client.list_stream(&listing).map_ok(|row| row.name().clone());
        let added_keys = rows.try_filter(|key| ready(!exported_tokens.contains(&key.token())));
        let mut added_keys = pin!(added_keys.try_chunks(DELETE_BATCH_KEYS));
        while let Some(keys) = added_keys.next().await {
            // `error.1` is the stream's error, without the partial chunk.
            let keys = keys.map_err(|error| error.1)?;
            let locks =
                if dry_run { locked_keys(&client, &keys).await } else { delete_keys(&client, &keys).await? };
            report.added_keys_deleted += (keys.len() - locks.len()) as u64;
            if dry_run {
                let change =
                    |key: &Key| Changed { key: key.to_percent(), change: DELETED_CHANGE_LABEL.to_owned() };
                report.record_changes(keys.iter().filter(|key| !locks.contains(key)).map(change));
            }
            explain_kept(&client, &locks).await.into_iter().for_each(|skipped| report.record_skip(skipped));
        }
    }
    Ok(report)
}

/// Waits a few seconds for a node to accept connections, in case it is starting. Fails if no node does.
///
/// Call this before importing, so that a wrong endpoint fails quickly. The longer delays in `transfer::upload`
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
