//! Keeps a follower's merges (LSM compactions) from holding dozens of large values in memory.
//!
//! A merge keeps the last key of each block that it has written until it completes a partition of the table's index,
//! which has about 60 keys. The first key of a block is read as a slice that keeps the whole block alive, whereas later
//! keys are copied. A large value ends its block, so it would also be the first row, and the merge would hold 60 values.
//!
//! Each large value is therefore followed by a *spacer*, an empty row that becomes the first row of the next value's
//! block. Nothing reads spacers, so a missing or leftover one affects no result.

use model::KEY_BYTES_MAX;

/// The padding makes a spacer's key longer than that of any record, so the two cannot collide. Tables compress it.
const PADDING: [u8; KEY_BYTES_MAX + 1] = [0; KEY_BYTES_MAX + 1];

/// Returns the key of the spacer that follows the large value at `key`.
pub(super) fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &PADDING].concat()
}

#[cfg(test)]
mod tests {
    use fjall::AbstractTree;

    use crate::engine::disk::{EngineOptions, EngineProfile};
    use crate::engine::fjall::OpenDatabase;
    use crate::engine::fjall::directory::WorkerThreads;
    use crate::engine::{Batch, Space};

    #[test]
    fn spacers_detach_keys_from_their_blocks_and_leave_with_their_values() {
        let dir = tempfile::tempdir().unwrap();
        let options = EngineOptions { profile: EngineProfile::Follower, ..EngineOptions::default() };
        let (database, _) =
            OpenDatabase::open(&dir.path().join("engine"), &options, WorkerThreads::Disabled).ok().unwrap();
        let large_values = &database.trees.large_values;
        for key in 0..20 {
            database.apply(Batch::new().put(Space::Entries, [key], vec![key; 20_000])).unwrap();
        }
        large_values.tree.flush_active_memtable(0).unwrap();
        let version = large_values.tree.current_version();
        let rows = version.iter_tables().flat_map(|table| table.scan().unwrap()).map(Result::unwrap);
        let keys =
            rows.filter(|row| row.value.len() == 20_000).map(|row| bytes::Bytes::from(row.key.user_key));
        assert_eq!(keys.filter(bytes::Bytes::is_unique).count(), 20);

        for key in 0..10 {
            database
                .apply(Batch::new().remove(Space::Entries, [key]).put(Space::Entries, [key + 10], "small"))
                .unwrap();
        }
        assert_eq!(large_values.len().unwrap(), 1, "only the flush count remains");
    }
}
