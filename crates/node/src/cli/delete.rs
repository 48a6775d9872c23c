//! `mangrove delete`: delete one key, or all that begin alike.

use std::ffi::{OsStr, OsString};

use clap::Args;
use client::{DeleteOptions, KeyRange};
use command::explain::explain_write;
use command::progress::Progress;
use serde::Serialize;

use super::endpoint::{EndpointArgs, RemoteClient};
use super::error::CliError;
use super::keys::{self, TextParser};
use super::options::{WriteArgs, WriteQuorumArgs};
use super::output;

/// Delete a key, or with --prefix many. A missing key is not an error
#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// The key, percent-encoded as list prints it
    #[arg(value_name = "KEY", required_unless_present = "prefix", conflicts_with = "prefix", value_parser = TextParser,
          allow_hyphen_values = true)]
    key: Option<OsString>,

    /// The context token of a get: delete exactly what that get showed, and nothing newer
    #[arg(long, value_name = "TOKEN", conflicts_with = "prefix")]
    context: Option<String>,

    /// Delete every key that starts with this; percent-encoded like keys
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,

    /// Only say how many keys that would be
    #[arg(long, requires = "prefix")]
    dry_run: bool,

    /// Do not ask first
    #[arg(long, requires = "prefix")]
    yes: bool,

    /// With --prefix '': every key there is
    #[arg(long, requires = "prefix")]
    all: bool,

    /// Print one JSON document
    #[arg(long, requires = "prefix")]
    json: bool,

    #[command(flatten)]
    options: WriteArgs,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

#[derive(Debug, Serialize)]
struct DeletedView {
    /// Keys that were deleted, or would be.
    keys: u64,
    dry_run: bool,
}

pub(crate) async fn run(arguments: DeleteArgs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    if let Some(prefix) = &arguments.prefix {
        return delete_by_prefix(&remote, prefix, &arguments).await;
    }
    let key = keys::parse_key(arguments.key.as_deref().unwrap_or_default())?;
    let WriteArgs { copies: WriteQuorumArgs { w, timeout }, if_match, if_none_match } = arguments.options;
    let options = DeleteOptions { context: arguments.context, w, timeout, if_match, if_none_match };
    let remaining = remote.client.delete_with(&key, &options).await.map_err(explain_write)?.siblings;
    if remaining > 0 {
        output::print_stderr(&format!(
            "{key} still has {remaining} values that the context token does not cover; see them with: \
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
        let message = "an empty --prefix stands for every key there is: say --all if that is meant";
        return Err(CliError::Refused(message.to_owned()));
    }
    let total = remote.client.count(&range).await?;
    if arguments.dry_run || total == 0 {
        return print_result(total, arguments);
    }
    let encoded_prefix = keys::percent_encode(&range.prefix);
    output::confirm(
        arguments.yes,
        true,
        &format!("This deletes {total} keys that start with '{encoded_prefix}'"),
    )?;
    let progress = Progress::new("deleting keys", total);
    let mut deleted = 0;
    loop {
        let batch = remote.client.delete_range(&range, arguments.all).await;
        let batch = batch.map_err(|error| match explain_write(error) {
            CliError::Failed(reason) => CliError::Failed(format!(
                "{deleted} of {total} keys are deleted, then: {}. Run the command again to continue",
                reason.trim_end_matches('.')
            )),
            other => other,
        })?;
        deleted += batch.keys;
        progress.add(batch.keys);
        let Some(next) = batch.next else { break };
        range.start = Some(next.as_bytes().to_vec());
    }
    drop(progress);
    print_result(deleted, arguments)
}

fn print_result(keys: u64, arguments: &DeleteArgs) -> Result<(), CliError> {
    let dry_run = arguments.dry_run;
    if arguments.json {
        return output::print_json(&DeletedView { keys, dry_run });
    }
    output::print(format!("{keys} keys {}\n", if dry_run { "would be deleted" } else { "deleted" }))
}
