//! Deletes a list of keys in batches.

use client::{Client, DeleteOptions, Error, Operation};
use command::error::CliError;
use command::explain::explain_write_error;
use model::Key;

/// The number of keys deleted per batch request.
pub(crate) const DELETE_BATCH_KEYS: usize = 1_000;

/// Deletes all siblings that the node has for each key. Returns the keys that the node has kept because they hold locks, which it
/// does for the client of an import.
pub(crate) async fn delete_keys(client: &Client, keys: &[Key]) -> Result<Vec<Key>, CliError> {
    let mut locks = Vec::new();
    let delete = |key: &Key| Operation::Delete { key: key.clone(), options: DeleteOptions::default() };
    for keys in keys.chunks(DELETE_BATCH_KEYS) {
        let operations: Vec<Operation> = keys.iter().map(delete).collect();
        let outcomes = client.batch(&operations).await.map_err(explain_write_error)?;
        for (key, outcome) in keys.iter().zip(outcomes) {
            match outcome.map_err(|problem| Error::Problem(Box::new(problem))) {
                Ok(_) => {}
                Err(error) if error.is_failed_condition() => locks.push(key.clone()),
                Err(error) => return Err(explain_write_error(error)),
            }
        }
    }
    Ok(locks)
}
