//! Pure functions that undo a recorded change of a key.
//!
//! An undo is a new write, like an import, so the rules for tombstones are unaffected. It cannot see a later write whose
//! entry has been garbage-collected, but such a write has left no value to overwrite.

use model::{Entry, Value};

use super::WriteOp;
use super::coordinator::Visibility;
use super::import::{ImportOptions, import_entry};
use super::operations::{EntryEditor, OperationError};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndoStatus {
    /// The key is as the change left it.
    Restorable,
    /// The key already has its earlier values, apart from those that have expired.
    Unchanged,
    /// The key has a write or a delete that the change had not seen.
    Superseded,
}

/// Compares the stored entry with the entries from before and after a change.
pub fn classify(stored: &Entry, before: &Entry, after: &Entry, visibility: Visibility) -> UndoStatus {
    let describe = |entry| -> Vec<_> {
        visibility
            .values(entry)
            .into_iter()
            .map(|Value { contents, ttl, .. }| (contents, ttl.expiry))
            .collect()
    };
    let values = describe(stored);
    if values == describe(before) {
        UndoStatus::Unchanged
    } else if values == describe(after)
        && stored.context().latest_dots().all(|dot| after.context().covers(dot))
    {
        UndoStatus::Restorable
    } else {
        UndoStatus::Superseded
    }
}

/// Gives `stored` the values of `before`. Returns `None` if there is nothing to write.
///
/// # Errors
/// Returns an error if the result would violate a limit, or if the clock cannot issue a timestamp.
pub fn restore(
    stored: Entry,
    before: &Entry,
    editor: &EntryEditor<'_>,
) -> Result<Option<Entry>, OperationError> {
    if editor.visibility().count(before) == 0 {
        return Ok(editor.write(stored, &WriteOp::Delete, None)?.0);
    }
    let options = ImportOptions { is_same_cluster: true, undelete: true, restore: true, dry_run: false };
    Ok(import_entry(&stored, before, options, editor)?.entry)
}
