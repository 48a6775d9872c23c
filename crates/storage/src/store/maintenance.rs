//! The store's background work, which runs in bounded steps: resizing the Merkle tree, and writing deferred
//! updates to the key index (the ordered list of keys).
//!
//! The Merkle tree is resized incrementally to avoid pauses. A resize reads the digests of all entries in the
//! order of their tokens (hash positions). Each write advances the resize by a few entries.

use std::ops::{Bound, ControlFlow};

use super::{GcCursor, Store, StoreError, StoreState, record};
use crate::engine::{Space, ValuePart};

/// The number of entries that a resize processes for each changed key. The tree grows again only after the key count
/// has doubled, which takes one write per existing entry, so a resize finishes before the next one is due.
const RESIZE_ENTRIES_PER_CHANGE: usize = 4;
/// A resize in progress continues once this many entries are due. Small transactions share a step, because starting
/// a range read costs as much as reading dozens of entries.
const RESIZE_ENTRIES_DUE_MIN: usize = 64;
/// The maximum number of entries that one transaction processes while the tree is resizing.
const RESIZE_ENTRIES_PER_TXN_MAX: usize = 1024;
/// The number of entries that one call of [`Store::maintain`] processes while the tree is resizing.
pub(super) const RESIZE_ENTRIES_PER_STEP: usize = 512;

/// A page of `(token, digest)` pairs in token order, and the token at which the next page starts, if any.
type DigestPage = (Vec<(u64, u128)>, Option<u64>);

impl Store {
    /// Runs one bounded step of background work, and returns whether more work remains. Call this when the
    /// node is idle.
    ///
    /// A step either resizes the tree or updates the key index. It takes well under a millisecond if the
    /// engine has the data in its cache.
    ///
    /// A bulk load defers its key index updates to these steps. The store flushes the loaded entries after the last
    /// update, or sooner if another write or a waiting caller needs a flush.
    ///
    /// # Errors
    /// Returns an error if the store has stopped (rejects writes after a failure). The step also stops the
    /// store if the tree does not match the entries.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        let mut state = self.lock_if_open()?;
        if !self.has_deferred_index_keys() {
            return self.resize_tree_step(&mut state, RESIZE_ENTRIES_PER_STEP);
        }
        // If the disk is not keeping up, a write would block, so leave the updates to a later step.
        if self.has_write_capacity() {
            self.write_deferred_index_keys(&mut state)?;
        }
        Ok(true)
    }

    /// Announces that `entry_count` entries are about to arrive from a peer, so that the store can size
    /// its tree in advance. Otherwise the tree would grow several times, and read all entries each time. Pass
    /// 0 when the transfer is over.
    pub fn set_expected_entries(&self, entry_count: u64) {
        let mut state = self.lock();
        state.tree.set_expected_keys(entry_count);
        // A failure stops the store, which the next write reports.
        let _ = self.ensure_not_stopped().and_then(|()| self.grow_filter_for(&mut state, entry_count));
    }

    /// Starts or continues a resize after a transaction that changed `change_count` keys.
    pub(super) fn resize_tree_after_txn(
        &self,
        state: &mut StoreState,
        change_count: usize,
    ) -> Result<(), StoreError> {
        state.resize_entries_due += change_count * RESIZE_ENTRIES_PER_CHANGE;
        if state.tree.resize_cursor().is_some() && state.resize_entries_due < RESIZE_ENTRIES_DUE_MIN {
            return Ok(());
        }
        let limit = std::mem::take(&mut state.resize_entries_due).min(RESIZE_ENTRIES_PER_TXN_MAX);
        self.resize_tree_step(state, limit.max(RESIZE_ENTRIES_PER_CHANGE)).map(drop)
    }

    /// Starts or continues a resize if the tree needs one, and returns whether more work remains. The tree
    /// does not shrink while a snapshot is open, because a snapshot cannot be read from a tree with fewer
    /// leaves.
    pub(super) fn resize_tree_step(&self, state: &mut StoreState, limit: usize) -> Result<bool, StoreError> {
        let can_shrink = state.snapshots.is_empty();
        if state.tree.should_grow() {
            state.tree.start_growing();
        } else if can_shrink && state.tree.should_shrink() {
            state.tree.start_shrinking();
        }
        let Some(cursor) = state.tree.resize_cursor() else { return Ok(false) };
        if state.tree.is_shrinking() && !can_shrink {
            return Ok(false);
        }
        let (digests, next_token) = self.read_digests_from(cursor, limit, &state.gc_cursor)?;
        let finished = state
            .tree
            .resize_step(digests, next_token)
            .map_err(|error| self.stop_for_failure(&format!("the tree cannot be resized: {error}")))?;
        Ok(!finished || state.tree.should_grow() || (can_shrink && state.tree.should_shrink()))
    }

    /// Reads the digests of about `limit` entries, starting at `start_token`. Skips tombstones that garbage
    /// collection has removed from the tree.
    fn read_digests_from(
        &self,
        start_token: u64,
        limit: usize,
        gc_cursor: &GcCursor,
    ) -> Result<DigestPage, StoreError> {
        let mut digests: Vec<(u64, u128)> = Vec::with_capacity(limit);
        let (mut next_token, mut found_truncated_record, mut row_count, mut last_token) =
            (None, false, 0, None);
        let from = record::token_lower_bound(start_token);
        let mut visit = |key: &[u8], value: &[u8]| {
            let (Some((token, _)), Some(header)) =
                (record::split_engine_key(key), record::decode_header(value))
            else {
                found_truncated_record = true;
                return ControlFlow::Break(());
            };
            // A page never ends between two keys that have the same token.
            if row_count >= limit && last_token.is_some_and(|last_token| last_token != token) {
                next_token = Some(token);
                return ControlFlow::Break(());
            }
            (row_count, last_token) = (row_count + 1, Some(token));
            if !header.is_collected(key, gc_cursor) {
                digests.push((token, header.digest));
            }
            ControlFlow::Continue(())
        };
        let part = ValuePart::Prefix(record::HEADER_BYTES);
        let result =
            self.engine.range(Space::Entries, Bound::Included(&from), Bound::Unbounded, part, &mut visit);
        result.map_err(|error| self.stop_for_read_error("entries cannot be read", &error))?;
        if found_truncated_record {
            return Err(self.stop_for_damage("a record is truncated"));
        }
        Ok((digests, next_token))
    }
}
