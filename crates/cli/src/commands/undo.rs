//! `mangrove undo`: returns the keys of a recorded change to their earlier state.

use std::ffi::OsString;
use std::io::{IsTerminal, stdin};

use clap::Args;
use client::{Client, HistoryQuery, RecordedChange, RestoreRequest, Restored, UndoRequest, Undone};
use command::error::CliError;
use command::explain::{explain_read_error, explain_write_error};
use command::output::{self, pluralize, sanitize};

use crate::arguments::keys;
use crate::endpoint::EndpointArgs;
use crate::transfer::locks::{LockArgs, OVERWRITE_ADVICE};

const LOOKUP_PAGES_MAX: usize = 3;
/// An ID ends with more digits than a date or an offset does.
const ID_DIGITS_MIN: usize = 5;

/// Undo a range delete or a recorded write, or return recorded keys to an earlier time
///
/// With an ID, whatever was changed or deleted later stays as it is. With --to, all later changes are reversed. Locks are left alone. It is
/// safe to repeat the command with the same ID or time. If the cluster requires tokens, this needs an admin token. The
/// exit code is 3 if some keys were skipped, or if records may be missing.
#[derive(Debug, Args)]
pub(crate) struct UndoArgs {
    /// The ID that mangrove delete or mangrove history has printed
    #[arg(value_name = "ID", required_unless_present = "to", conflicts_with_all = ["to", "prefix", "key", "all"])]
    id: Option<String>,

    /// Return to this time, such as 2026-12-31T09:00:00Z, or to the moment before the change with this ID
    #[arg(long, value_name = "TIME", requires = "selection", value_parser = parse_target)]
    to: Option<String>,

    /// With --to, select the keys with this prefix, percent-encoded like keys
    #[arg(long, value_name = "PREFIX", group = "selection")]
    prefix: Option<OsString>,

    /// With --to, select this key
    #[arg(long, value_name = "KEY", group = "selection")]
    key: Option<OsString>,

    /// Allow an empty --prefix, which selects every key
    #[arg(long)]
    all: bool,

    /// Print what would be restored, without restoring it
    #[arg(long)]
    dry_run: bool,

    /// Skip the preview and the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Proceed although members are down. A later write that only they have becomes an older sibling, or is lost if it
    /// has changed a restored field of a hash. With --to, also proceed across gaps in the history
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    locks: LockArgs,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Checks the form of `--to`. Only a member can tell whether an ID is valid, or a time is past.
fn parse_target(text: &str) -> Result<String, String> {
    let is_id = text.rsplit_once('-').is_some_and(|(_, digits)| {
        digits.len() >= ID_DIGITS_MIN && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    });
    if is_id || text.parse::<jiff::Timestamp>().is_ok() {
        return Ok(text.to_owned());
    }
    let age = humantime::parse_duration(text).ok();
    Err(match age.and_then(|age| jiff::Timestamp::now().checked_sub(age).ok()) {
        Some(time) => {
            format!("a duration would select another state when the command is repeated: pass --to {time:.0}")
        }
        None => {
            "expected a time with its zone, such as 2026-12-31T09:00:00Z, or the ID of a change".to_owned()
        }
    })
}

pub(crate) async fn run(arguments: UndoArgs) -> Result<(), CliError> {
    let client = arguments.endpoints.connect()?.client;
    let execute = async |dry_run| match &arguments.id {
        Some(id) => {
            undo(
                &client,
                UndoRequest {
                    id: id.clone(),
                    dry_run,
                    force: arguments.force,
                    overwrite_possible_locks: arguments.locks.overwrite_possible_locks,
                    start: None,
                },
            )
            .await
        }
        None => restore(&client, &arguments, dry_run).await,
    };
    if arguments.dry_run || !arguments.yes {
        let preview = execute(true).await?;
        let count = preview.keys.restored + preview.keys.deleted;
        if arguments.dry_run || count == 0 {
            return preview.print(&arguments);
        }
        output::print_stderr((preview.list_keys() + &sanitize(&preview.keys.problems.join(" "))).trim_end());
        preview.print_warnings();
        let keys = pluralize(count, "key", "keys");
        if !stdin().is_terminal() {
            return Err(CliError::Refused(format!(
                "nothing was changed: pass --yes to restore the earlier state of {keys}"
            )));
        }
        let prompt = format!("This restores the earlier state of {keys}");
        output::confirm(false, /* require_yes_without_terminal */ true, &prompt)?;
    }
    execute(false).await?.print(&arguments)
}

/// The outcome of either form of the command.
struct Report {
    keys: Restored,
    /// The response to the undo of an ID.
    undone: Option<Undone>,
}

fn explain(dry_run: bool) -> impl Fn(client::Error) -> CliError {
    if dry_run { explain_read_error } else { explain_write_error }
}

async fn restore(client: &Client, arguments: &UndoArgs, dry_run: bool) -> Result<Report, CliError> {
    let prefix = match &arguments.key {
        Some(key) => keys::parse_key(key)?.as_bytes().to_vec(),
        None => keys::parse_prefix(&arguments.prefix.clone().unwrap_or_default())?,
    };
    if prefix.is_empty() && !arguments.all {
        return Err(CliError::Refused(
            "an empty --prefix matches every key: pass --all if you intend that".to_owned(),
        ));
    }
    let (is_key, to) = (arguments.key.is_some(), arguments.to.clone().unwrap_or_default());
    let request = RestoreRequest {
        prefix,
        is_key,
        to,
        dry_run,
        force: arguments.force,
        overwrite_possible_locks: arguments.locks.overwrite_possible_locks,
        start: None,
    };
    Ok(Report { keys: client.restore_keys(&request).await.map_err(explain(dry_run))?, undone: None })
}

async fn undo(client: &Client, request: UndoRequest) -> Result<Report, CliError> {
    let undone = client.undo(&request).await.map_err(explain(request.dry_run))?;
    let Undone { restored, restored_keys, unchanged, locked, locked_keys, problems, .. } = undone.clone();
    let rest = Restored { unchanged, locked, locked_keys, problems, ..Restored::default() };
    let keys = match deletes_key(client, &undone, &request).await {
        Some(true) => Restored { deleted: restored, deleted_keys: restored_keys, ..rest },
        _ => Restored { restored, restored_keys, ..rest },
    };
    Ok(Report { keys, undone: Some(undone) })
}

/// Returns whether the undo of a single write leaves its key without a value, or `None` for any other undo.
async fn deletes_key(client: &Client, undone: &Undone, request: &UndoRequest) -> Option<bool> {
    let [key] = &undone.restored_keys[..] else { return None };
    let mut query = HistoryQuery {
        prefix: model::prefix_from_percent(key).ok()?,
        is_key: true,
        ..HistoryQuery::default()
    };
    let mut current = None;
    for _ in 0..LOOKUP_PAGES_MAX {
        let page = client.history(&query).await.ok()?;
        for change in page.changes.iter().filter(|change| change.action != RecordedChange::RANGE_DELETE) {
            let current = current.get_or_insert_with(|| change.new.clone());
            if change.id == request.id {
                let is_past =
                    |time: &str| humantime::parse_rfc3339(time).is_ok_and(|time| time.elapsed().is_ok());
                let had_no_value =
                    change.old.iter().all(|value| value.expires.as_deref().is_some_and(is_past));
                // Later fields, elements and increments keep the key alive.
                return Some(had_no_value && (current.is_empty() || *current == change.new));
            }
        }
        query.start = Some(page.next?);
    }
    None
}

impl Report {
    fn list_keys(&self) -> String {
        let Restored { restored, restored_keys, deleted, deleted_keys, locked, locked_keys, .. } = &self.keys;
        let skipped = self.undone.iter().map(|undone| ("skip   ", &undone.newer_keys, &undone.newer));
        let mut text = String::new();
        for (label, keys, count) in [
            ("restore", restored_keys, restored),
            ("delete ", deleted_keys, deleted),
            ("lock   ", locked_keys, locked),
        ]
        .into_iter()
        .chain(skipped)
        {
            text.extend(keys.iter().map(|key| format!("{label}  {}\n", sanitize(key))));
            if let more @ 1.. = count.saturating_sub(keys.len() as u64) {
                text += &format!("{label}  ... and {more} more\n");
            }
        }
        text
    }

    fn summarize(&self, is_dry_run: bool) -> String {
        let Restored { restored, deleted, unchanged, .. } = self.keys;
        let mood = if is_dry_run { "would be " } else { "" };
        let clause = |count, verb| format!("{} {mood}{verb}", pluralize(count, "key", "keys"));
        let clauses = [
            (restored > 0 || deleted == 0).then(|| clause(restored, "restored")),
            (deleted > 0).then(|| clause(deleted, "deleted")),
            (unchanged > 0).then(|| format!("{unchanged} needed no change")),
        ];
        clauses.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }

    fn print_warnings(&self) {
        for warning in self.undone.iter().flat_map(|undone| &undone.warnings) {
            output::print_stderr(&format!("warning: {}", sanitize(warning)));
        }
    }

    fn print(self, arguments: &UndoArgs) -> Result<(), CliError> {
        match &self.undone {
            _ if !arguments.json => {
                output::print(format!("{}{}\n", self.list_keys(), self.summarize(arguments.dry_run)))?
            }
            Some(undone) => output::print_json(undone)?,
            None => output::print_json(&self.keys)?,
        }
        self.print_warnings();
        let skipped = self.undone.filter(|undone| undone.newer > 0).zip(arguments.id.as_ref()).map(|(undone, id)| {
            format!(
                "the undo skips {} changed later, in whole or in part. `mangrove history KEY --before {id}` prints an \
                 earlier value, and `mangrove undo --key KEY --to {id}` restores it.",
                pluralize(undone.newer, "key that was", "keys that were")
            )
        });
        let locks = (self.keys.locked > 0).then(|| {
            let locks = pluralize(self.keys.locked, "lock", "locks");
            match arguments.locks.overwrite_possible_locks {
                true => format!("the undo skips {locks}, which only a holder may write."),
                false => format!("the undo skips {locks}, which only a holder may write. {OVERWRITE_ADVICE}"),
            }
        });
        let problems: Vec<String> = skipped.into_iter().chain(locks).chain(self.keys.problems).collect();
        if problems.is_empty() { Ok(()) } else { Err(CliError::Partial(sanitize(&problems.join(" ")))) }
    }
}
