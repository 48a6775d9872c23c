//! Applies operations to any number of keys in one step of the store, either all of them or none.

use std::collections::BTreeSet;

use model::{Entry, Key, Operation, Outcome};
use storage::{StoreTransaction, TransactionWrites, UpdateError};

use crate::WriteCoordinator;
use crate::operations::{self, EntryEditor, OperationError};
use crate::quotas::WriteKind;

/// The state of [`WriteCoordinator::transact`]. All of its operations have the same time.
pub struct Transaction<'a, 's, 'k> {
    entries: &'a mut StoreTransaction<'s, 'k>,
    /// It ignores quotas, which apply to the net result.
    editor: EntryEditor<'a>,
    /// The keys to which an operation has written a value.
    value_keys: BTreeSet<&'k Key>,
}

impl<'k> Transaction<'_, '_, 'k> {
    /// Applies an operation. The inner error means that the operation does not suit the key's value. It is the result of
    /// that operation alone, as in Redis.
    ///
    /// # Errors
    /// Returns an error if the store fails or the node refuses the operation. The caller must pass it on, so that the
    /// transaction stores nothing.
    pub fn apply<E: From<OperationError>>(
        &mut self,
        key: &'k Key,
        operation: &Operation,
    ) -> Result<Result<Outcome, OperationError>, UpdateError<E>> {
        if !operation.is_write() {
            return Ok(operations::read(self.entries.entry(key)?, operation, self.editor.visibility()));
        }
        let entry = self.entries.entry_mut(key)?;
        let context_before = entry.context().clone();
        let result = self.editor.apply(entry, operation);
        // Each written value has a new dot.
        if WriteKind::from(&operation.action) == WriteKind::Value && *entry.context() != context_before {
            self.value_keys.insert(key);
        }
        match result {
            Ok(_)
            | Err(
                OperationError::WrongType { .. } | OperationError::NotAnInteger | OperationError::Overflow,
            ) => Ok(result),
            Err(error @ (OperationError::LimitExceeded(_) | OperationError::NeedsReservation(_))) => {
                Err(UpdateError::Rejected(error.into()))
            }
        }
    }

    /// Returns each key that an operation has tried to write, with its stored entry.
    pub fn replaced_entries(&self) -> impl Iterator<Item = (&'k Key, &Entry)> {
        self.entries.edits().map(|(key, stored, _)| (key, stored))
    }
}

impl WriteCoordinator<'_> {
    /// Calls `run` under the store's write lock, and stores its writes if the quotas admit their net growth. The other
    /// arguments are those of [`storage::Store::transact`].
    ///
    /// # Errors
    /// Returns an error if the store fails, if `run` does, or if a quota refuses the transaction. A rejection stores nothing.
    pub fn transact<'k, T, E: From<OperationError>>(
        &self,
        keys: &BTreeSet<&'k Key>,
        reserve: &mut dyn FnMut(usize) -> bool,
        run: impl FnOnce(&mut Transaction<'_, '_, 'k>) -> Result<T, UpdateError<E>>,
    ) -> Result<(T, TransactionWrites<'k>), UpdateError<E>> {
        let quotas = self.begin_quota_transaction()?;
        self.store.transact(keys, reserve, |entries| {
            let mut transaction = Transaction { entries, editor: self.editor(), value_keys: BTreeSet::new() };
            let result = run(&mut transaction)?;
            let Transaction { entries, value_keys, .. } = transaction;
            let writes = entries.edits().map(|(key, before, after)| {
                let kind = if value_keys.contains(key) { WriteKind::Value } else { WriteKind::Exempt };
                (key, kind, before, after)
            });
            quotas
                .admit_together(writes)
                .map_err(|error| UpdateError::Rejected(OperationError::from(error).into()))?;
            Ok(result)
        })
    }
}
