//! The *index of deleted keys*, which lists the stored entries without a value in key order: tombstones, and entries that
//! have only markers. Together with the key index, it lists all stored keys of a prefix.
//!
//! Only tallies and scoped followers need it, so a store maintains it only from its first use, or if it opens with rows.
//! Another version may have written without maintaining it, so the start compares it with the records. If it is
//! incomplete, its first use completes it with a scan of all headers.
//!
//! Its rows are in the tombstone index, under a time that no tombstone has. A stale row is harmless.

use std::ops::{Bound, ControlFlow};

use model::Key;

use super::scan::Fingerprint;
use super::txn::WriteTxn;
use super::{Store, StoreError, StoreState, record};
use crate::engine::{Engine, EngineError, Space, ValuePart};

/// All rows start with these bytes, and all rows of tombstones sort before them.
pub(super) const ROW_PREFIX: [u8; 8] = [u8::MAX; 8];
/// A step of the scan ends after this many records, or after `DELETED_KEYS_PER_STEP` without a value.
const RECORDS_PER_STEP: usize = 4_096;
const DELETED_KEYS_PER_STEP: usize = 128;

/// How much of the index can be relied on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IndexProgress {
    /// Transactions do not maintain the index.
    Unused,
    /// The index has the rows of the records up to this engine key.
    ScannedUpTo(Box<[u8]>),
    Complete,
}

impl IndexProgress {
    /// An index that has rows stays in use, so that they are removed together with their records. `expected` is the
    /// fingerprint of the tokens of all records without a value.
    pub(super) fn at_open(engine: &dyn Engine, expected: &Fingerprint) -> IndexProgress {
        let mut stored = Fingerprint::default();
        let from = Bound::Included(&ROW_PREFIX[..]);
        let result =
            engine.range(Space::Tombstones, from, Bound::Unbounded, ValuePart::Prefix(0), &mut |row, _| {
                stored.add(decode_row(row).map_or(0, |key| key.token().0));
                ControlFlow::Continue(())
            });
        match result {
            Ok(()) if stored == Fingerprint::default() => IndexProgress::Unused,
            Ok(()) if stored == *expected => IndexProgress::Complete,
            _ => IndexProgress::ScannedUpTo(Box::default()),
        }
    }
}

fn decode_row(row: &[u8]) -> Option<Key> {
    Key::new(row.strip_prefix(&ROW_PREFIX)?.to_vec()).ok()
}

pub(super) fn encode_row(key: &[u8]) -> Box<[u8]> {
    [&ROW_PREFIX, key].concat().into()
}

/// Returns the first `limit` keys of the index between the bounds.
pub(super) fn read_keys(
    engine: &dyn Engine,
    from: Bound<&[u8]>,
    to: Bound<&[u8]>,
    limit: usize,
) -> Result<Vec<Key>, EngineError> {
    let from = match from {
        Bound::Unbounded => Bound::Included(encode_row(&[])),
        bound => bound.map(encode_row),
    };
    let to = to.map(encode_row);
    let mut keys = Vec::new();
    engine.range(
        Space::Tombstones,
        from.as_ref().map(|row| &**row),
        to.as_ref().map(|row| &**row),
        ValuePart::Prefix(0),
        &mut |row, _| {
            keys.extend(decode_row(row));
            if keys.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        },
    )?;
    Ok(keys)
}

impl Store {
    /// Does one step of completing the index. Returns false if the index was already complete.
    pub(super) fn complete_deleted_keys(&self) -> Result<bool, StoreError> {
        let Some(after) = start_scan(&mut *self.lock_if_open()?) else { return Ok(false) };
        let (keys, progress) = self.scan_deleted_keys(&after)?;
        let mut unindexed_keys = Vec::new();
        for key in keys {
            let row = self.engine.get(Space::Tombstones, &encode_row(key.as_bytes()));
            if row.map_err(|error| self.fail_read("an index cannot be read", error))?.is_none() {
                unindexed_keys.push(key);
            }
        }
        let mut state = self.lock_for_write()?;
        let mut txn = WriteTxn::for_gc(0);
        for key in &unindexed_keys {
            if self.read_head(key)?.is_some_and(|head| !head.header.is_live) {
                txn.put_index_row(Space::Tombstones, encode_row(key.as_bytes()));
            }
        }
        self.commit(&mut state, txn)?;
        state.deleted_keys = progress.max(state.deleted_keys.clone());
        Ok(true)
    }

    /// Returns the keys without a value among the next records after an engine key, and the progress after them.
    fn scan_deleted_keys(&self, after: &[u8]) -> Result<(Vec<Key>, IndexProgress), StoreError> {
        let mut engine_keys: Vec<Box<[u8]>> = Vec::new();
        let mut record_count = 0;
        let mut progress = IndexProgress::Complete;
        let from = if after.is_empty() { Bound::Unbounded } else { Bound::Excluded(after) };
        let part = ValuePart::Prefix(record::HEADER_BYTES);
        let result =
            self.engine.range(Space::Entries, from, Bound::Unbounded, part, &mut |engine_key, value| {
                if !record::decode_header(value).is_some_and(|header| header.is_live) {
                    engine_keys.push(engine_key.into());
                }
                record_count += 1;
                if record_count < RECORDS_PER_STEP && engine_keys.len() < DELETED_KEYS_PER_STEP {
                    return ControlFlow::Continue(());
                }
                progress = IndexProgress::ScannedUpTo(engine_key.into());
                ControlFlow::Break(())
            });
        result.map_err(|error| self.fail_read("entries cannot be read", error))?;
        let keys = engine_keys.iter().map(|engine_key| self.decode_scanned_key(engine_key));
        Ok((keys.collect::<Result<_, _>>()?, progress))
    }
}

/// Puts the index to use, and returns the engine key after which its scan continues.
fn start_scan(state: &mut StoreState) -> Option<Box<[u8]>> {
    // The tree also has the entries with only markers.
    let has_only_live_keys =
        state.tree.root().count == state.stats.live_keys && state.stats.tombstone_stats.awaiting_purge == 0;
    match &state.deleted_keys {
        IndexProgress::Unused if has_only_live_keys => {
            state.deleted_keys = IndexProgress::Complete;
            None
        }
        IndexProgress::Unused => {
            state.deleted_keys = IndexProgress::ScannedUpTo(Box::default());
            Some(Box::default())
        }
        IndexProgress::ScannedUpTo(engine_key) => Some(engine_key.clone()),
        IndexProgress::Complete => None,
    }
}
