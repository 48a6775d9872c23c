//! `mangrove quota`: sets, lists and removes the limits on the bytes under prefixes.

use std::ffi::OsString;
use std::time::Duration;

use api::format::format_count;
use clap::{Args, Subcommand};
use client::{QuotaView, QuotasView};
use command::error::CliError;
use command::explain::{explain_read_error, explain_write_error};
use command::output::{self, Colour, Screen, TableCell, format_bytes, print_stderr, sanitize};

use crate::arguments::keys;
use crate::endpoint::{EndpointArgs, RemoteClient};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Limit the bytes under a prefix
///
/// A member refuses a write that would exceed a quota, but never the delete of a stored key. These commands need admin rights.
#[derive(Debug, Args)]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    Set(SetArgs),
    List(ListArgs),
    Remove(RemoveArgs),
}

/// Create or change a quota, and wait until one member has counted the prefix
#[derive(Debug, Args)]
struct SetArgs {
    /// Prefix to limit, such as team-a/. The empty one matches all keys
    prefix: OsString,

    /// Limit on the size of the live keys and records, such as 1GiB. With 0, keys can only be deleted
    #[arg(value_parser = parse_limit)]
    limit: u64,

    #[command(flatten)]
    common: CommonArgs,
}

/// List the quotas, with their usage at one member
#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    common: CommonArgs,
}

/// Remove a quota. The keys stay
#[derive(Debug, Args)]
struct RemoveArgs {
    /// Prefix of the quota
    prefix: OsString,

    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Args)]
struct CommonArgs {
    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

fn parse_limit(text: &str) -> Result<u64, &'static str> {
    settings::values::parse_size(text)
        .filter(|bytes| i64::try_from(*bytes).is_ok())
        .ok_or("expected a number with an optional unit, below 8EiB, such as 500MiB, 1.5GiB or 10Gi")
}

pub(crate) async fn run(arguments: QuotaArgs) -> Result<(), CliError> {
    match arguments.command {
        QuotaCommand::Set(arguments) => set(arguments).await,
        QuotaCommand::List(arguments) => list(arguments).await,
        QuotaCommand::Remove(arguments) => remove(arguments).await,
    }
}

async fn set(SetArgs { prefix, limit, common }: SetArgs) -> Result<(), CliError> {
    let prefix = keys::parse_prefix(&prefix)?;
    let remote = common.endpoints.connect_to_first_ready_member().await?;
    let stored = remote.client.set_quota(&prefix, limit).await.map_err(explain_write_error)?;
    let view = wait_until_counted(&remote, stored).await?;
    let [quota] = view.quotas.as_slice() else {
        return Err(CliError::Failed("the quota was set, but somebody has removed it since".to_owned()));
    };
    if prefix.iter().any(|byte| matches!(byte, b'*' | b',') || byte.is_ascii_control()) {
        print_stderr(
            "warning: a quota has one literal prefix, so its star, comma or control character matches only itself",
        );
    }
    if quota.usage_bytes > quota.limit_bytes {
        print_stderr("warning: the prefix already exceeds the quota, so new keys are refused");
    }
    if common.json {
        return output::print_json(&view);
    }
    output::print(format!(
        "'{}' uses {} of its quota of {}\n",
        sanitize(&quota.prefix),
        format_bytes(quota.usage_bytes),
        format_bytes(quota.limit_bytes)
    ))
}

/// Polls the one quota of `view` until the member has counted its prefix, or no longer has it.
async fn wait_until_counted(remote: &RemoteClient, mut view: QuotasView) -> Result<QuotasView, CliError> {
    let Some(prefix) = view.quotas.iter().find(|quota| !quota.counted).map(|quota| quota.prefix.clone())
    else {
        return Ok(view);
    };
    print_stderr("the quota is stored; waiting until the member has counted the prefix");
    while view.quotas.iter().any(|quota| !quota.counted) {
        tokio::time::sleep(POLL_INTERVAL).await;
        view = remote.client.quotas().await?;
        view.quotas.retain(|quota| quota.prefix == prefix);
    }
    Ok(view)
}

async fn list(ListArgs { common }: ListArgs) -> Result<(), CliError> {
    let remote = common.endpoints.connect_to_first_ready_member().await?;
    let view = remote.client.quotas().await.map_err(explain_read_error)?;
    if common.json {
        return output::print_json(&view);
    }
    if view.quotas.is_empty() {
        print_stderr("no quotas; `mangrove quota set PREFIX LIMIT` creates one");
        return Ok(());
    }
    let rows = view.quotas.iter().map(table_row).collect();
    output::print(Screen::stdout().table(&["prefix", "keys", "usage", "limit", "used", "garbage"], rows))
}

fn table_row(quota: &QuotaView) -> Vec<TableCell> {
    let prefix = if quota.prefix.is_empty() { "(all keys)".to_owned() } else { sanitize(&quota.prefix) };
    let used = match quota.usage_bytes.saturating_mul(100).checked_div(quota.limit_bytes) {
        _ if !quota.counted => TableCell::plain("still counting"),
        Some(percent) if quota.is_nearly_full() => TableCell::coloured(Colour::Yellow, format!("{percent}%")),
        Some(percent) => TableCell::plain(format!("{percent}%")),
        None => TableCell::plain("-"),
    };
    let texts =
        [prefix, format_count(quota.keys), format_bytes(quota.usage_bytes), format_bytes(quota.limit_bytes)];
    let garbage =
        format!("{} of {}", format_bytes(quota.garbage_bytes), format_bytes(quota.garbage_limit_bytes));
    texts.into_iter().map(TableCell::plain).chain([used, TableCell::plain(garbage)]).collect()
}

async fn remove(RemoveArgs { prefix, common }: RemoveArgs) -> Result<(), CliError> {
    let prefix = keys::parse_prefix(&prefix)?;
    let remote = common.endpoints.connect_to_first_ready_member().await?;
    remote.client.remove_quota(&prefix).await.map_err(explain_write_error)?;
    let prefix = model::prefix_to_percent(&prefix);
    if common.json {
        return output::print_json(&serde_json::json!({ "removed": prefix }));
    }
    output::print(format!("removed the quota of '{prefix}'\n"))
}
