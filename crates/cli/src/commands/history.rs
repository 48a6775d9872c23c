//! `mangrove history`: lists or purges the changes that the members have recorded.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::num::NonZeroUsize;
use std::time::Duration;

use api::format::format_bytes;
use api::history::PAGE_MAX;
use clap::{Args, Subcommand};
use client::{Client, HistoryQuery, HistoryView, MemberHistory, RecordedChange, RecordedValue, ValuesQuery};
use command::error::CliError;
use command::explain::{explain_read_error, explain_write_error};
use command::output::{self, escape, pluralize, sanitize};

use crate::arguments::keys;
use crate::endpoint::EndpointArgs;

/// The bytes of a value that the text output shows.
const SHOWN_BYTES_MAX: usize = 200;

/// Show who changed a key, when, and its old and new values
///
/// The members record the keys that their --history-prefix selects, and all range deletes. If the cluster requires
/// tokens, this needs an admin token. The exit code is 3 if changes may be missing from the list.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
pub(crate) struct HistoryArgs {
    #[command(subcommand)]
    command: Option<HistoryCommand>,

    /// The key, percent-encoded as in the output of mangrove list
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "range_deletes"], conflicts_with = "prefix")]
    key: Option<OsString>,

    /// Show the changes of every key with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,

    /// Show only the range deletes that have saved their keys
    #[arg(long)]
    range_deletes: bool,

    /// Show only the changes of this recent period, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = http_api::parse_duration)]
    since: Option<Duration>,

    /// Show this many of the newest changes
    #[arg(long, value_name = "NUMBER", default_value = "100")]
    limit: NonZeroUsize,

    /// Print the whole value that the key had before this change. With --json, print all of its siblings
    #[arg(long, value_name = "ID", requires = "key", conflicts_with_all = ["after", "prefix", "range_deletes", "since", "limit"])]
    before: Option<String>,

    /// Print the whole value that the key had after this change
    #[arg(long, value_name = "ID", requires = "key", conflicts_with_all = ["prefix", "range_deletes", "since", "limit"])]
    after: Option<String>,

    /// Print the result as JSON. A list of changes has up to 32 KiB of each value
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

#[derive(Debug, Subcommand)]
enum HistoryCommand {
    Purge(PurgeArgs),
}

/// Remove the old values of keys from every member. Their changes can then no longer be undone
#[derive(Debug, Args)]
struct PurgeArgs {
    /// The prefix of the keys, percent-encoded like keys
    #[arg(long, value_name = "PREFIX")]
    prefix: OsString,

    /// Allow an empty --prefix, which selects every key
    #[arg(long)]
    all: bool,

    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: HistoryArgs) -> Result<(), CliError> {
    if let Some(HistoryCommand::Purge(arguments)) = arguments.command {
        return purge(arguments).await;
    }
    if let Some((key, id)) =
        arguments.key.as_ref().zip(arguments.before.as_ref().or(arguments.after.as_ref()))
    {
        let query =
            ValuesQuery { id: id.clone(), key: keys::parse_key(key)?, after: arguments.after.is_some() };
        return print_value(&arguments.endpoints.connect()?.client, &query, arguments.json).await;
    }
    let mut query = match &arguments.key {
        Some(key) => HistoryQuery::key(&keys::parse_key(key)?),
        None => HistoryQuery {
            prefix: keys::parse_prefix(&arguments.prefix.unwrap_or_default())?,
            ..HistoryQuery::default()
        },
    };
    (query.range_deletes, query.since) = (arguments.range_deletes, arguments.since);
    let (client, limit) = (arguments.endpoints.connect()?.client, arguments.limit.get());
    let fetch = async |start, count: usize| {
        let query = HistoryQuery { start, limit: Some(count.min(PAGE_MAX)), ..query.clone() };
        client.history(&query).await.map_err(explain_read_error)
    };
    let mut view = fetch(None, limit).await?;
    while view.next.is_some() && view.changes.len() < limit {
        let mut page = fetch(view.next, limit - view.changes.len()).await?;
        page.problems.retain(|problem| !view.problems.contains(problem));
        view.problems.extend(page.problems);
        view.changes.extend(page.changes);
        (view.next, view.complete) = (page.next, page.complete && view.problems.is_empty());
    }
    match arguments.json {
        true => output::print_json(&view)?,
        false if view.changes.is_empty() && view.complete && query.is_key => output::print_stderr(
            "no changes of this key are recorded; for the keys that start with it, use --prefix",
        ),
        false if view.changes.is_empty() && view.complete => output::print_stderr("no changes are recorded"),
        false => output::print(view.changes.iter().map(format_change).collect::<String>())?,
    }
    check_complete(view)
}

async fn print_value(client: &Client, query: &ValuesQuery, is_json: bool) -> Result<(), CliError> {
    let recorded = client.recorded_values(query).await.map_err(explain_read_error)?;
    if is_json {
        return output::print_json(&recorded);
    }
    let [newest, others @ ..] = &recorded.values[..] else {
        return Err(CliError::Failed("the key had no value then".to_owned()));
    };
    if !others.is_empty() {
        output::print_stderr("warning: this is the newest of several siblings; --json prints them all");
    }
    if !std::io::stdout().is_terminal() {
        return output::print(newest.bytes());
    }
    output::print(
        newest.bytes().split(|byte| *byte == b'\n').map(|line| escape(line) + "\n").collect::<String>(),
    )
}

fn check_complete(mut view: HistoryView) -> Result<(), CliError> {
    let last_gap = view.members.iter().flat_map(|member| &member.gaps).map(|gap| &gap.until).max();
    view.problems.extend(last_gap.map(|end| format!("The last gap ends at {end}; --since can exclude it.")));
    view.problems.extend(view.next.map(|_| {
        "There are older changes; raise --limit to see them, or select --range-deletes.".to_owned()
    }));
    let problems = sanitize(&view.problems.join(" "));
    if view.complete {
        Ok(())
    } else if view.changes.is_empty()
        && view.members.iter().all(|member| member.state == MemberHistory::NOT_RECORDING)
    {
        Err(CliError::Failed(format!("there is no history: {problems}")))
    } else {
        Err(CliError::Partial(format!("this history is incomplete: {problems}")))
    }
}

fn format_change(change: &RecordedChange) -> String {
    let RecordedChange { id, time, action, key, .. } = change;
    let by = change.by.as_ref().map(|name| format!("by {name} ")).unwrap_or_default();
    let from = change.from.as_deref().unwrap_or("an unknown address");
    let heading = |subject| sanitize(&format!("{time}  {id}  {action} {subject}  {by}from {from}"));
    if action == RecordedChange::RANGE_DELETE {
        let saved = change.keys.saturating_sub(change.unsaved);
        return format!(
            "{}\n  {} in the whole range, {saved} saved\n",
            heading(format!("{key}*")),
            pluralize(change.keys, "key", "keys")
        );
    }
    let start = change
        .old
        .first()
        .zip(change.new.first())
        .map_or(0, |(old, new)| excerpt_start(old.bytes(), new.bytes()));
    let format_side = |sign, values: &[RecordedValue]| -> String {
        values
            .iter()
            .map(|value| format_value(sign, value, if values.len() == 1 { start } else { 0 }))
            .collect()
    };
    format!("{}\n{}{}", heading(key.clone()), format_side('-', &change.old), format_side('+', &change.new))
}

/// Returns the offset from which two values are shown, so that their first difference is visible.
fn excerpt_start(old: &[u8], new: &[u8]) -> usize {
    let common = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    if old == new || old.len().max(new.len()) <= SHOWN_BYTES_MAX {
        0
    } else {
        common.saturating_sub(SHOWN_BYTES_MAX / 2)
    }
}

fn format_value(sign: char, value: &RecordedValue, start: usize) -> String {
    let is_boundary =
        |offset: &usize| value.content.text.as_ref().is_none_or(|text| text.is_char_boundary(*offset));
    let [start, end] = [start, start + SHOWN_BYTES_MAX]
        .map(|offset| (0..=offset.min(value.bytes().len())).rfind(is_boundary).unwrap_or(0));
    let (lead, shown) =
        (if start > 0 { "..." } else { "" }, value.bytes().get(start..end).unwrap_or_default());
    let rest = ((end as u64) < value.size).then(|| format!("... ({})", format_bytes(value.size)));
    let expiry = value.expires.as_ref().map(|time| format!(" (expires {})", sanitize(time)));
    format!("  {sign} {lead}{}{}{}\n", escape(shown), rest.unwrap_or_default(), expiry.unwrap_or_default())
}

async fn purge(arguments: PurgeArgs) -> Result<(), CliError> {
    let (client, prefix) = (arguments.endpoints.connect()?.client, keys::parse_prefix(&arguments.prefix)?);
    if prefix.is_empty() && !arguments.all {
        return Err(CliError::Refused(
            "an empty --prefix matches every key: pass --all if you intend that".to_owned(),
        ));
    }
    let prompt = format!(
        "This removes the old values of all keys that start with '{}'",
        keys::percent_encode(&prefix)
    );
    output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
    let result = client.purge_history(&prefix).await.map_err(explain_write_error)?;
    match arguments.json {
        true => output::print_json(&result),
        false => output::print(format!("{} purged\n", pluralize(result.purged, "record", "records"))),
    }
}
