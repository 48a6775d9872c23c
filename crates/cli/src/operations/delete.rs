//! Deletes a list of keys in batches.

use client::{Client, DeleteOptions, Error, Operation};
use command::error::CliError;
use command::explain::explain_write_error;
use model::Key;

/// The number of keys deleted per batch request.
pub(crate) const DELETE_BATCH_KEYS: usize = 1_000;

/// Deletes all siblings that the node has for each key.
pub(crate) async fn delete_keys(client: &Client, keys: &[Key]) -> Result<(), CliError> {
    let delete = |key: &Key| Operation::Delete { key: key.clone(), options: DeleteOptions::default() };
    for keys in keys.chunks(DELETE_BATCH_KEYS) {
        let operations: Vec<Operation> = keys.iter().map(delete).collect();
        let outcomes = client.batch(&operations).await.map_err(explain_write_error)?;
        if let Some(problem) = outcomes.into_iter().find_map(Result::err) {
            return Err(explain_write_error(Error::Problem(Box::new(problem))));
        }
    }
    Ok(())
}
