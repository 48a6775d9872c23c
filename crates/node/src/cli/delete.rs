//! `mangrove delete`: deletes one key, or all keys with a prefix.

use std::ffi::{OsStr, OsString};
use std::pin::pin;

use clap::Args;
use client::{
    BatchOptions, Client, DeleteOptions, Error, HowMany, KeyRange, Listing, Operation, Show, Update,
};
use command::explain::explain_write_error;
use command::progress::Progress;
use futures_util::TryStreamExt;
use model::Key;
use serde::Serialize;

use super::endpoint::{EndpointArgs, RemoteClient};
use super::error::CliError;
use super::keys::{self, NonOptionParser};
use super::options::{WriteArgs, WriteQuorumArgs};
use super::output::{self, pluralize};
use super::update::{self, PartArgs};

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
#[derive(Debug, Serialize)]
struct PrefixDeleteReport {
    /// The number of keys that were deleted, or would be deleted in a dry run.
    keys: u64,
    dry_run: bool,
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
    // `w` is the number of members that must store the delete before it is acknowledged.
    let WriteArgs { quorum: WriteQuorumArgs { w, timeout }, if_match, if_none_match } = arguments.options;
    let options = DeleteOptions { context: arguments.context, w, timeout, if_match, if_none_match };
    let remaining_siblings =
        remote.client.delete_with(&key, &options).await.map_err(explain_write_error)?.siblings;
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
    let mut range = KeyRange::prefix(keys::parse_prefix(prefix)?);
    if range.prefix.is_empty() && !arguments.all {
        let message = "an empty --prefix matches every key: pass --all if you intend that";
        return Err(CliError::Refused(message.to_owned()));
    }
    let total = remote.client.count(&range).await?;
    if arguments.dry_run || total == 0 {
        return print_result(total, arguments);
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
    let progress = Progress::new("deleting keys", total);
    let WriteQuorumArgs { w, timeout } = arguments.options.quorum;
    let mut replicated_count = None;
    if w != HowMany::default() {
        replicated_count =
            Some(delete_listed_keys(remote, &range, BatchOptions { w, timeout }, &progress).await?);
    }
    // A range delete cannot wait for other members, but it also finds the keys that a listing omits: those that have
    // expired on this node, or that a follower has not received yet.
    let mut deleted_count = replicated_count.unwrap_or(0);
    loop {
        let batch = remote.client.delete_range(&range, arguments.all).await;
        let batch = batch.map_err(|error| match explain_write_error(error) {
            CliError::Failed(reason) => CliError::Failed(format!(
                "{deleted_count} of {total} keys were deleted before an error: {}. Run the command again to continue",
                reason.trim_end_matches('.')
            )),
            other => other,
        })?;
        deleted_count += batch.keys;
        progress.add(batch.keys);
        let Some(next) = batch.next else { break };
        range.start = Some(next.as_bytes().to_vec());
    }
    drop(progress);
    if let Some(late_count @ 1..) = replicated_count.map(|count| deleted_count - count) {
        let keys = pluralize(late_count, "key", "keys");
        output::print_stderr(&format!(
            "warning: --w did not apply to {keys} that arrived during the command"
        ));
    }
    print_result(deleted_count, arguments)
}

/// Lists the keys in `range` and deletes them in batches. Returns their number.
async fn delete_listed_keys(
    remote: &RemoteClient,
    range: &KeyRange,
    options: BatchOptions,
    progress: &Progress,
) -> Result<u64, CliError> {
    let listing = Listing { range: range.clone(), show: Show::Keys, ..Listing::default() };
    let (mut pages, mut count) = (pin!(remote.client.list_pages(&listing)), 0);
    let stopped = |count, error: CliError| match error {
        CliError::Failed(reason) if count > 0 => CliError::Failed(format!(
            "{} deleted before an error: {reason}",
            pluralize(count, "key was", "keys were")
        )),
        other => other,
    };
    while let Some(rows) = pages.try_next().await.map_err(|error| stopped(count, error.into()))? {
        let keys: Vec<Key> = rows.iter().map(|row| row.name().clone()).collect();
        delete_keys(&remote.client, &keys, options).await.map_err(|error| stopped(count, error))?;
        count += keys.len() as u64;
        progress.add(keys.len() as u64);
    }
    Ok(count)
}

/// The number of keys deleted per batch request.
pub(super) const DELETE_BATCH_KEYS: usize = 1_000;

/// Deletes all siblings that the node has for each key.
pub(super) async fn delete_keys(
    client: &Client,
    keys: &[Key],
    options: BatchOptions,
) -> Result<(), CliError> {
    let delete = |key: &Key| Operation::Delete { key: key.clone(), options: DeleteOptions::default() };
    for keys in keys.chunks(DELETE_BATCH_KEYS) {
        let operations: Vec<Operation> = keys.iter().map(delete).collect();
        let outcomes = client.batch_with(&operations, options).await.map_err(explain_write_error)?;
        if let Some(problem) = outcomes.into_iter().find_map(Result::err) {
            return Err(explain_write_error(Error::Problem(Box::new(problem))));
        }
    }
    Ok(())
}

fn print_result(key_count: u64, arguments: &DeleteArgs) -> Result<(), CliError> {
    let dry_run = arguments.dry_run;
    if arguments.json {
        return output::print_json(&PrefixDeleteReport { keys: key_count, dry_run });
    }
    let keys = pluralize(key_count, "key", "keys");
    output::print(format!("{keys} {}\n", if dry_run { "would be deleted" } else { "deleted" }))
}
