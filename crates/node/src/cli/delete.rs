//! `mangrove delete`: deletes one key, or all keys with a prefix.

use std::ffi::{OsStr, OsString};

use clap::Args;
use client::{DeleteOptions, KeyRange, Update};
use command::explain::explain_write_error;
use command::progress::Progress;
use serde::Serialize;

use super::endpoint::{EndpointArgs, RemoteClient};
use super::error::CliError;
use super::keys::{self, NonOptionParser};
use super::options::{WriteArgs, WriteQuorumArgs};
use super::output;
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

    /// Delete every key with this prefix, percent-encoded like keys. Ignores --w and --timeout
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
        &format!("This deletes {total} keys that start with '{encoded_prefix}'"),
    )?;
    let progress = Progress::new("deleting keys", total);
    let mut deleted_count = 0;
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
    print_result(deleted_count, arguments)
}

fn print_result(key_count: u64, arguments: &DeleteArgs) -> Result<(), CliError> {
    let dry_run = arguments.dry_run;
    if arguments.json {
        return output::print_json(&PrefixDeleteReport { keys: key_count, dry_run });
    }
    output::print(format!("{key_count} keys {}\n", if dry_run { "would be deleted" } else { "deleted" }))
}
