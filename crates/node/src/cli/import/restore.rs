//! `import --restore`: keys become what they were in an export, whatever was written since.

use std::collections::HashSet;
use std::future::ready;
use std::pin::pin;

use client::{Changed, Client, DeleteOptions, Error, KeyRange, Listing, Operation, Show};
use command::why::explained_write;
use futures_util::{StreamExt, TryStreamExt};
use model::{Exported, Key, Token};

use super::super::error::CliError;
use super::super::output;
use super::back::{Back, Run};
use super::outcome::{DELETED, Outcome};
use super::retry::Way;

/// Keys that are deleted at a time.
const KEYS_A_BATCH: usize = 1_000;

/// Says first what it takes away, and asks, unless it was told not to.
pub(super) async fn run(run: &Run<'_>, how: &Back) -> Result<Outcome, CliError> {
    if how.dry_run || !how.yes {
        let would = pass(run, how.delete_added, true).await?;
        if how.dry_run {
            return Ok(would);
        }
        if let Some(what) = would.takes_away() {
            output::confirm(false, true, &what)?;
        }
    }
    pass(run, how.delete_added, false).await
}

/// All of it once. Keys are deleted only once the export was read to its end.
async fn pass(run: &Run<'_>, delete_added: bool, dry_run: bool) -> Result<Outcome, CliError> {
    // Some bytes a key. Of two with one token, which nobody will meet, the one that came since would stay.
    let mut exported: HashSet<Token> = HashSet::new();
    let see = |one: &Exported| {
        if delete_added {
            exported.insert(one.key.token());
        }
        true
    };
    let mut outcome = run.all(Way::Restore { dry_run }, see).await?;
    if delete_added {
        let listing =
            Listing { range: KeyRange::prefix(outcome.of.clone()), show: Show::Keys, ..Listing::default() };
        let rows = run.remote.client.list_stream(&listing).map_ok(|row| row.name().clone());
        let since = rows.try_filter(|key| ready(!exported.contains(&key.token())));
        let mut since = pin!(since.try_chunks(KEYS_A_BATCH));
        while let Some(keys) = since.next().await {
            let keys = keys.map_err(|error| error.1)?;
            outcome.deleted_added += keys.len() as u64;
            if dry_run {
                let change = |key: &Key| Changed { key: key.to_percent(), change: DELETED.to_owned() };
                outcome.name(keys.iter().map(change));
            } else {
                delete_all(&run.remote.client, &keys).await?;
            }
        }
    }
    Ok(outcome)
}

/// Deletes keys, at most as many as a batch takes: all that the node holds of each.
async fn delete_all(client: &Client, keys: &[Key]) -> Result<(), CliError> {
    let delete = |key: &Key| Operation::Delete { key: key.clone(), options: DeleteOptions::default() };
    let all: Vec<Operation> = keys.iter().map(delete).collect();
    let outcomes = client.batch(&all).await.map_err(explained_write)?;
    match outcomes.into_iter().find_map(Result::err) {
        Some(problem) => Err(explained_write(Error::Problem(Box::new(problem)))),
        None => Ok(()),
    }
}
