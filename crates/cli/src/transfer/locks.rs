//! Tells a report which keys hold [locks](model::Lock). The node itself spares them when they are written.

use std::collections::HashMap;

use api::Skipped;
use clap::Args;
use client::Client;
use command::error::CliError;
use command::output::pluralize;
use model::{ExportWriter, Key};

use super::source::{foreign_entry, foreign_header};

/// The longest keys then fit into the 1 MiB that a proxy accepts.
const REQUEST_KEYS_MAX: usize = 500;

/// Follows the key in a line of a report.
pub(crate) const LOCK_REASON: &str = "it is a lock, which only its holder may write";

/// Like [`LOCK_REASON`], for a value that may also be data.
pub(crate) const POSSIBLE_LOCK_REASON: &str = "it may be a lock";

/// Tells the user how to complete a command that has left possible locks alone.
pub(crate) const OVERWRITE_ADVICE: &str = "If these are data, and no client holds one as a lock, repeat the command with --overwrite-possible-locks.";

/// Options for the values that may be locks
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct LockArgs {
    /// Spare only the locks of Mangrove's command and libraries. Other values that may be locks, such as those of SET NX,
    /// count as data, so a lock of a Redis library can get a second holder
    #[arg(long)]
    pub(crate) overwrite_possible_locks: bool,
}

/// Fails with the exit code of an incomplete result unless `count` is 0.
pub(crate) fn fail_if_possible_locks(count: u64) -> Result<(), CliError> {
    if count == 0 {
        return Ok(());
    }
    let locks = pluralize(count, "possible lock", "possible locks");
    Err(CliError::Partial(format!("the import skips {locks}. {OVERWRITE_ADVICE}")))
}

/// Returns those of `keys` that hold locks, each with the reason of a [`Skipped`]. The dry run of a restore reveals them, and only
/// an admin may ask a member for one, so other clients get `None`.
pub(crate) async fn find_locks(client: &Client, keys: &[Key]) -> Option<HashMap<Key, &'static str>> {
    let mut locks = HashMap::new();
    for keys in keys.chunks(REQUEST_KEYS_MAX) {
        let entry = foreign_entry(Vec::new());
        let mut body = Vec::new();
        let mut writer = ExportWriter::start(&foreign_header(), &mut body);
        keys.iter().for_each(|key| writer.write_entry(key, &entry, &[0; 16], &mut body));
        writer.finish(&[0; 16], &[], &mut body);
        let skipped = client.restore(body, /* dry_run */ true).await.ok()?.skipped;
        let reasons: HashMap<_, _> = skipped.iter().map(|row| (&row.key, row.reason.as_str())).collect();
        locks.extend(keys.iter().filter_map(|key| match *reasons.get(&key.to_percent())? {
            Skipped::LOCKED => Some((key.clone(), Skipped::LOCKED)),
            Skipped::POSSIBLE_LOCK => Some((key.clone(), Skipped::POSSIBLE_LOCK)),
            _ => None,
        }));
    }
    Some(locks)
}

/// Returns those of `keys` that a dry run must report as kept.
pub(crate) async fn locked_keys(client: &Client, keys: &[Key]) -> Vec<Key> {
    let locks = find_locks(client, keys).await.unwrap_or_default();
    keys.iter().filter(|key| locks.contains_key(key)).cloned().collect()
}

/// Gives the reason why the node has kept each of `keys`. A value that has gone meanwhile was a lock.
pub(crate) async fn explain_kept(client: &Client, keys: &[Key]) -> Vec<Skipped> {
    let locks = find_locks(client, keys).await;
    let reason = |key: &Key| match &locks {
        Some(locks) => locks.get(key).copied().unwrap_or(Skipped::LOCKED),
        None => Skipped::POSSIBLE_LOCK,
    };
    keys.iter().map(|key| Skipped::new(key, reason(key))).collect()
}
