//! `mangrove delete`: deletes one key, or all keys with a prefix.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::Args;
use client::{
    BatchOptions, DeleteOptions, Error, HowMany, KeyRange, RangeDeleteOptions, RangeDeleteOutcome, UndoMode,
    UndoOffer, Update,
};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, pluralize, sanitize};
use command::progress::Progress;
use serde::Serialize;

use crate::arguments::keys::{self, NonOptionParser};
use crate::arguments::options::{PartArgs, WriteArgs, WriteQuorumArgs};
use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::operations::update;

/// Delete a key, or all keys with a prefix. A missing key is not an error
#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// The key, percent-encoded as in the output of mangrove list
    #[arg(value_name = "KEY", required_unless_present = "prefix", conflicts_with = "prefix", value_parser = NonOptionParser,
          allow_hyphen_values = true)]
    key: Option<OsString>,

    /// Context token from an earlier get. Deletes exactly the values that the get returned, and no newer ones
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["prefix", "part"])]
    context: Option<String>,

    /// Delete every key with this prefix, percent-encoded like keys
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["if_match", "if_none_match", "part"])]
    prefix: Option<OsString>,

    /// Print how many keys would be deleted, without deleting them
    // Clap ignores `requires` if the required argument conflicts with one that is present.
    #[arg(long, requires = "prefix", conflicts_with = "key")]
    dry_run: bool,

    /// Skip the confirmation prompt
    #[arg(long, requires = "prefix")]
    yes: bool,

    /// Allow an empty --prefix, which deletes every key
    #[arg(long, requires = "prefix")]
    all: bool,

    /// Do not save the values for mangrove undo
    #[arg(long, requires = "prefix", conflicts_with = "key")]
    no_undo: bool,

    /// Print the result as JSON
    #[arg(long, requires = "prefix")]
    json: bool,

    #[command(flatten)]
    part: PartArgs,
    #[command(flatten)]
    options: WriteArgs,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The output of `delete --prefix --json`.
#[derive(Debug, Default, Serialize)]
struct PrefixDeleteReport {
    /// The number of keys that were deleted, or would be deleted in a dry run.
    keys: u64,
    dry_run: bool,
    undo: UndoOffer,
}

impl PrefixDeleteReport {
    fn add(&mut self, outcome: &RangeDeleteOutcome) {
        self.keys += outcome.keys;
        self.undo.unsaved += outcome.undo.as_ref().map_or(outcome.keys, |offer| offer.unsaved);
        if let Some(UndoOffer { id: Some(id), seconds, .. }) = &outcome.undo {
            self.undo.seconds =
                if self.undo.id.is_some() { self.undo.seconds.min(*seconds) } else { *seconds };
            self.undo.id = Some(id.clone());
        }
    }

    fn undo_hint(&self) -> Option<String> {
        let id = self.undo.id.as_ref()?;
        if self.undo.unsaved >= self.keys {
            return None;
        }
        let time = match self.undo.seconds {
            seconds if seconds.is_multiple_of(3_600) => format!("{}h", seconds / 3_600),
            seconds => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
        };
        Some(format!("; to undo within {time}: mangrove undo {}", sanitize(id)))
    }
}

pub(crate) async fn run(arguments: DeleteArgs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    if let Some(prefix) = &arguments.prefix {
        return delete_by_prefix(&remote, prefix, &arguments).await;
    }
    let key = keys::parse_key(arguments.key.as_deref().unwrap_or_default())?;
    if let Some(part) = arguments.part.parse()? {
        return update::apply(
            &remote,
            &key,
            &Update::Remove(part),
            arguments.options,
            /* as_json */ false,
        )
        .await;
    }
    let explain_error = arguments.options.error_explainer();
    // `w` is the number of members that must store the delete before it is acknowledged.
    let WriteArgs { quorum: WriteQuorumArgs { w, timeout }, if_match, if_none_match } = arguments.options;
    let options = DeleteOptions { context: arguments.context, w, timeout, if_match, if_none_match };
    let remaining_siblings = remote.client.delete_with(&key, &options).await.map_err(explain_error)?.siblings;
    if key.as_bytes().ends_with(b"/") || key.as_bytes().ends_with(b"*") {
        let prefix = keys::percent_encode(key.as_bytes().strip_suffix(b"*").unwrap_or(key.as_bytes()));
        output::warn_at_terminal(&format!(
            "this has deleted only the key with exactly that name; for all keys below it, use: mangrove delete --prefix '{prefix}'"
        ));
    }
    if remaining_siblings > 0 {
        output::print_stderr(&format!(
            "{key} still has {remaining_siblings} values that the context token does not cover; see them with: \
             mangrove get --siblings {key}"
        ));
    }
    Ok(())
}

async fn delete_by_prefix(
    remote: &RemoteClient,
    prefix: &OsStr,
    arguments: &DeleteArgs,
) -> Result<(), CliError> {
    let range = KeyRange::prefix(keys::parse_prefix(prefix)?);
    if range.prefix.is_empty() && !arguments.all {
        let message = "an empty --prefix matches every key: pass --all if you intend that";
        return Err(CliError::Refused(message.to_owned()));
    }
    let total = remote.client.count(&range).await?;
    let undo = if arguments.no_undo { UndoMode::Off } else { UndoMode::On };
    let mut options = RangeDeleteOptions { everything: arguments.all, undo, ..RangeDeleteOptions::default() };
    let mut preview = PrefixDeleteReport { dry_run: arguments.dry_run, ..PrefixDeleteReport::default() };
    // The estimate is optional, because it needs a member and the permission to write, unlike the count.
    if total > 0
        && (arguments.dry_run || !arguments.yes)
        && let Ok(estimate) =
            remote.client.delete_range(&range, &RangeDeleteOptions { dry_run: true, ..options.clone() }).await
    {
        preview.undo = estimate.undo.unwrap_or(UndoOffer { unsaved: total, ..UndoOffer::default() });
        warn_about_unsaved(&preview, "would not be", arguments);
    }
    let WriteQuorumArgs { w, timeout } = arguments.options.quorum;
    options.quorum = BatchOptions { w, timeout };
    // The request keeps the undo of an earlier delete from restoring these keys. With nothing to delete, a local one may
    // fail. Any other must also delete the keys that only other members have.
    if total == 0 && arguments.yes && !arguments.dry_run && w == HowMany::ONE {
        let result = delete_range(remote, range, options, total).await;
        if let Some(message) = result.as_ref().err().and_then(CliError::message) {
            output::print_stderr(&format!("warning: no member has confirmed this delete: {message}"));
        }
        return print_result(&result.unwrap_or(preview), arguments);
    }
    if arguments.dry_run || (total == 0 && !arguments.yes) {
        return print_result(&PrefixDeleteReport { keys: total, ..preview }, arguments);
    }
    let encoded_prefix = keys::percent_encode(&range.prefix);
    let require_yes_without_terminal = true;
    output::confirm(
        arguments.yes,
        require_yes_without_terminal,
        &format!(
            "This deletes {} with '{encoded_prefix}'",
            pluralize(total, "key that starts", "keys that start")
        ),
    )?;
    let report = delete_range(remote, range, options, total).await?;
    warn_about_unsaved(&report, "could not be", arguments);
    print_result(&report, arguments)
}

async fn delete_range(
    remote: &RemoteClient,
    mut range: KeyRange,
    mut options: RangeDeleteOptions,
    total: u64,
) -> Result<PrefixDeleteReport, CliError> {
    let progress = Progress::new("deleting keys", total);
    let mut report = PrefixDeleteReport::default();
    loop {
        let result = remote.client.delete_range(&range, &options).await;
        let outcome = result.map_err(|error| explain_interruption(error, &report, total, &options))?;
        report.add(&outcome);
        progress.add(outcome.keys);
        let Some(next) = outcome.next else { break };
        range.start = Some(next.as_bytes().to_vec());
        if let Some(id) = report.undo.id.clone().filter(|_| options.undo == UndoMode::On) {
            options.undo = UndoMode::Continue(id);
        }
    }
    Ok(report)
}

fn explain_interruption(
    error: Error,
    report: &PrefixDeleteReport,
    total: u64,
    options: &RangeDeleteOptions,
) -> CliError {
    let stored_nothing = matches!(&error, Error::Problem(problem) if problem.stored_nothing());
    let may_be_saved = options.undo != UndoMode::Off && !stored_nothing;
    let progress = match report.keys {
        0 if stored_nothing => "no key was deleted".to_owned(),
        0 => "the delete is not confirmed, although it may have taken effect".to_owned(),
        count => format!("at least {count} of {total} keys were deleted before an error"),
    };
    let general_hint =
        may_be_saved.then(|| "; to undo it, find its ID with: mangrove history --range-deletes".to_owned());
    match explain_write_error(error) {
        CliError::Failed(reason) => CliError::Failed(format!(
            "{progress}: {}. Run the command again to continue{}",
            reason.trim_end_matches('.'),
            report.undo_hint().or(general_hint).unwrap_or_default()
        )),
        other => other,
    }
}

fn warn_about_unsaved(report: &PrefixDeleteReport, verb: &str, arguments: &DeleteArgs) {
    if report.undo.unsaved > 0 && !arguments.no_undo {
        let keys = pluralize(report.undo.unsaved, "key", "keys");
        output::print_stderr(&format!(
            "warning: {keys} {verb} saved for an undo; check the member's disk and its --undo-bytes-max"
        ));
    }
}

fn print_result(report: &PrefixDeleteReport, arguments: &DeleteArgs) -> Result<(), CliError> {
    if arguments.json {
        return output::print_json(report);
    }
    let (keys, verb) =
        (pluralize(report.keys, "key", "keys"), if report.dry_run { "would be deleted" } else { "deleted" });
    output::print(format!("{keys} {verb}{}\n", report.undo_hint().unwrap_or_default()))
}
