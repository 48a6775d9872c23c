//! `mangrove undo`: returns the keys of a recorded change to their earlier state.

use clap::Args;
use client::{Client, HistoryQuery, RecordedChange, UndoRequest, Undone};
use command::explain::{explain_read_error, explain_write_error};

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::history::explain_with;
use super::output::{self, pluralize, sanitize};

const LOOKUP_PAGES_MAX: usize = 3;

/// Undo a range delete or a recorded write
///
/// A key that was written later stays as it is, and repeating an undo changes nothing. A later delete is noticed only
/// while its tombstone exists, for about ten minutes. If the cluster requires tokens, this needs an admin token. The exit
/// code is 3 if some keys were skipped, or may be missing.
#[derive(Debug, Args)]
pub(crate) struct UndoArgs {
    /// The ID that mangrove delete or mangrove history has printed
    #[arg(value_name = "ID")]
    id: String,

    /// Print what would be restored, without restoring it
    #[arg(long)]
    dry_run: bool,

    /// Skip the preview and the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Proceed although members are down. A later write that only they have becomes an older sibling, or is lost if it
    /// has changed a restored field of a hash or a counter
    #[arg(long)]
    force: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: UndoArgs) -> Result<(), CliError> {
    let client = arguments.endpoints.connect()?.client;
    let request =
        |dry_run| UndoRequest { id: arguments.id.clone(), dry_run, force: arguments.force, start: None };
    if arguments.dry_run || !arguments.yes {
        let preview = client.undo(&request(true)).await.map_err(explain_with(explain_read_error))?;
        if arguments.dry_run || preview.restored == 0 {
            return report(&client, &preview, &arguments).await;
        }
        output::print_stderr(
            (list_keys(&client, &preview, &arguments.id).await + &sanitize(&preview.problems.join(" ")))
                .trim_end(),
        );
        let prompt =
            format!("This restores the earlier state of {}", pluralize(preview.restored, "key", "keys"));
        output::confirm(false, /* require_yes_without_terminal */ true, &prompt)?;
    }
    report(
        &client,
        &client.undo(&request(false)).await.map_err(explain_with(explain_write_error))?,
        &arguments,
    )
    .await
}

/// Returns whether the undo of a single write leaves its key without a value, or `None` for any other undo.
async fn deletes_key(client: &Client, undone: &Undone, id: &str) -> Option<bool> {
    let [key] = &undone.restored_keys[..] else { return None };
    // A change that can be undone is among the newest of its key.
    let mut query = HistoryQuery {
        prefix: model::prefix_from_percent(key).ok()?,
        is_key: true,
        ..HistoryQuery::default()
    };
    for _ in 0..LOOKUP_PAGES_MAX {
        let page = client.history(&query).await.ok()?;
        if let Some(change) = page.changes.iter().find(|change| change.id == id) {
            let is_past =
                |time: &str| humantime::parse_rfc3339(time).is_ok_and(|time| time.elapsed().is_ok());
            let has_no_value = change.old.iter().all(|value| value.expires.as_deref().is_some_and(is_past));
            return (change.action != RecordedChange::RANGE_DELETE).then_some(has_no_value);
        }
        query.start = Some(page.next?);
    }
    None
}

async fn list_keys(client: &Client, undone: &Undone, id: &str) -> String {
    let verb = if deletes_key(client, undone, id).await == Some(true) { "delete " } else { "restore" };
    let mut text = String::new();
    for (label, keys, count) in
        [(verb, &undone.restored_keys, undone.restored), ("skip   ", &undone.newer_keys, undone.newer)]
    {
        text.extend(keys.iter().map(|key| format!("{label}  {}\n", sanitize(key))));
        if let more @ 1.. = count.saturating_sub(keys.len() as u64) {
            text += &format!("{label}  ... and {more} more\n");
        }
    }
    text
}

async fn report(client: &Client, undone: &Undone, arguments: &UndoArgs) -> Result<(), CliError> {
    if arguments.json {
        output::print_json(undone)?;
    } else {
        let verb = if arguments.dry_run { "would be restored" } else { "restored" };
        let unchanged = (undone.unchanged > 0).then(|| format!("; {} needed no change", undone.unchanged));
        let keys = pluralize(undone.restored, "key", "keys");
        let list = list_keys(client, undone, &arguments.id).await;
        output::print(format!("{list}{keys} {verb}{}\n", unchanged.unwrap_or_default()))?;
    }
    let newer = (undone.newer > 0).then(|| {
        format!("the undo skips {} changed later.", pluralize(undone.newer, "key that was", "keys that were"))
    });
    let problems: Vec<String> = newer.into_iter().chain(undone.problems.iter().cloned()).collect();
    if problems.is_empty() { Ok(()) } else { Err(CliError::Partial(sanitize(&problems.join(" ")))) }
}
