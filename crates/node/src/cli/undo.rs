//! `mangrove undo`: returns the keys of a recorded change to their earlier state.

use clap::Args;
use client::{UndoRequest, Undone};
use command::explain::{explain_read_error, explain_write_error};

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::history::explain_with;
use super::output::{self, pluralize, sanitize};

/// Undo a range delete or a recorded write
///
/// A key that was written or deleted later stays as it is, and repeating an undo changes nothing. This needs an admin
/// token. The exit code is 3 if some keys were not restored.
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

    /// Proceed although members are down. A later write that only they have becomes an older sibling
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
            return report(&preview, &arguments);
        }
        output::print_stderr((list_keys(&preview) + &sanitize(&preview.problems.join(" "))).trim_end());
        let prompt =
            format!("This restores the earlier state of {}", pluralize(preview.restored, "key", "keys"));
        output::confirm(false, /* require_yes_without_terminal */ true, &prompt)?;
    }
    report(&client.undo(&request(false)).await.map_err(explain_with(explain_write_error))?, &arguments)
}

fn list_keys(undone: &Undone) -> String {
    let mut text = String::new();
    for (label, keys, count) in
        [("restore", &undone.restored_keys, undone.restored), ("skip   ", &undone.newer_keys, undone.newer)]
    {
        text.extend(keys.iter().map(|key| format!("{label}  {}\n", sanitize(key))));
        if let more @ 1.. = count.saturating_sub(keys.len() as u64) {
            text += &format!("{label}  ... and {more} more\n");
        }
    }
    text
}

fn report(undone: &Undone, arguments: &UndoArgs) -> Result<(), CliError> {
    if arguments.json {
        output::print_json(undone)?;
    } else {
        let verb = if arguments.dry_run { "would be restored" } else { "restored" };
        let unchanged = (undone.unchanged > 0).then(|| format!("; {} needed no change", undone.unchanged));
        let keys = pluralize(undone.restored, "key", "keys");
        output::print(format!("{}{keys} {verb}{}\n", list_keys(undone), unchanged.unwrap_or_default()))?;
    }
    let newer = (undone.newer > 0).then(|| {
        format!("the undo skips {} changed later.", pluralize(undone.newer, "key that was", "keys that were"))
    });
    let problems: Vec<String> = newer.into_iter().chain(undone.problems.iter().cloned()).collect();
    if problems.is_empty() { Ok(()) } else { Err(CliError::Partial(sanitize(&problems.join(" ")))) }
}
