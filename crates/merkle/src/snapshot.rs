//! Point-in-time snapshots of the Merkle tree, and the interface through which a *diff* (the search for the
//! keys that differ between two nodes) reads them.
//!
//! A snapshot does not copy the tree. It records later changes. To answer a read, it reads the *live*
//! (current) tree and undoes those changes in the result.
//!
//! A *token* is a key's hash position, and the *sketch* is a rateless IBLT of all entries. The sketch is an
//! array of *cells*, which hold sums modulo a prime (in a *prime field*). A larger store uses a larger prime.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::ControlFlow;
use std::slice;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use thiserror::Error;

use crate::estimator::DiffEstimator;
use crate::sketch::{SketchCells, SketchField, SnapshotCells, sketch_cell_count};
use crate::tree::{RangeDigest, TokenPrefix, Tree};

/// The token, key and digest of an entry in a snapshot.
pub type SnapshotEntry = (u64, Box<[u8]>, u128);

/// The reason that a snapshot cannot be read. The anti-entropy session then ends without a result, and the
/// next session takes a new snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// More keys have changed than the snapshot can track.
    #[error("too many keys have changed since the snapshot was taken")]
    Overflowed,
    /// The snapshot was released or never existed.
    #[error("the snapshot is not open")]
    Released,
    /// The requested range is smaller than a leaf, or the requested cells are beyond the end of the sketch.
    #[error("the requested range is below the leaves of the tree, or the requested cells do not exist")]
    OutOfRange,
    /// The store has grown, and its sketch now uses a different prime field. Everything except the cells is
    /// still readable.
    #[error("the sketch has switched to another prime field since the snapshot was taken")]
    SketchFieldChanged,
    /// The store could not read an entry.
    #[error("the store cannot be read: {0}")]
    Unreadable(String),
}

/// A callback for [`SnapshotReader::scan_many`]. It receives the index of a span (a range of tokens), and the
/// token, key and digest of one entry in that span.
pub type SpanVisitor<'a> = &'a mut dyn FnMut(usize, u64, &[u8], u128);

/// Reads a store as of one point in time, regardless of later writes. All methods must return data from the
/// same point in time, and return an error once the snapshot is no longer readable.
pub trait SnapshotReader {
    /// Returns the root digest, the depth of the leaves and the diff estimator.
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError>;

    /// Returns the digest of all entries.
    fn root(&self) -> Result<RangeDigest, SnapshotError> {
        Ok(self.tree_summary()?.root)
    }

    /// Returns the digest of the entries whose tokens start with `prefix`. The prefix must not be longer than
    /// the summary's `leaf_bits`.
    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError>;

    /// Returns the digest of each range, like [`SnapshotReader::range`]. Override this to read them all under
    /// one lock. Callers request at most 90,000 ranges at a time.
    fn ranges(&self, prefixes: &[TokenPrefix]) -> Result<Vec<RangeDigest>, SnapshotError> {
        prefixes.iter().map(|prefix| self.range(*prefix)).collect()
    }

    /// Returns cells `from..to` of the sketch, which has three cells per leaf.
    ///
    /// # Errors
    /// Returns an error if the snapshot is unreadable, if the cells do not exist, or if the sketch has
    /// switched to another prime field.
    fn cells(&self, from: usize, to: usize) -> Result<SketchCells, SnapshotError>;

    /// Returns up to `limit` entries with tokens in `first..=last`, in (token, key) order, starting after
    /// `after`. Fewer than `limit` entries means that the range is exhausted.
    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError>;

    /// Like [`SnapshotReader::entries`], but passes the token, key and digest of each entry to `visit`.
    /// Override this to avoid copying keys. Most copies would be wasted, because a diff reads about ten
    /// entries for each one that it reports.
    ///
    /// # Errors
    /// Returns an error if the snapshot is unreadable. Some entries may already have been visited by then.
    fn scan(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: &mut dyn FnMut(u64, &[u8], u128),
    ) -> Result<(), SnapshotError> {
        for (token, key, digest) in self.entries(first, last, after, limit)? {
            visit(token, &key, digest);
        }
        Ok(())
    }

    /// Like [`SnapshotReader::scan`], but for several *spans*. A span is a range of tokens, given by its
    /// first and last token. The spans must be ascending and disjoint.
    ///
    /// `visit` also receives the index of the span. `after` applies only to the first span, and `limit`
    /// applies to the total. Fewer than `limit` entries means that all spans are exhausted. Override this to
    /// read adjacent spans under one lock. Callers pass at most 1,024 spans at a time.
    fn scan_many(
        &self,
        spans: &[(u64, u64)],
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: SpanVisitor<'_>,
    ) -> Result<(), SnapshotError> {
        let mut remaining = limit;
        for (span_index, (first, last)) in spans.iter().enumerate() {
            if remaining == 0 {
                break;
            }
            self.scan(
                *first,
                *last,
                after.filter(|_| span_index == 0),
                remaining,
                &mut |token, key, digest| {
                    remaining = remaining.saturating_sub(1);
                    visit(span_index, token, key, digest);
                },
            )?;
        }
        Ok(())
    }

    /// Returns the digest of a key's entry, or `None` if there is no entry.
    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError>;
}

/// The number of key bytes that a snapshot budgets for each changed key. The tracked keys can take up to
/// `changes_max * KEY_BYTES_PER_CHANGE + KEY_BYTES_SLACK` bytes in total.
const KEY_BYTES_PER_CHANGE: usize = 64;
/// Extra space for one key of the maximum length, even if `changes_max` is small.
const KEY_BYTES_SLACK: usize = 1024;

/// The digest of a key when the snapshot was taken, and its current digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DigestChange {
    snapshot_digest: Option<u128>,
    live_digest: Option<u128>,
}

impl DigestChange {
    /// Returns the delta that converts a live range digest to the snapshot's.
    fn undo_delta(self) -> RangeDigest {
        RangeDigest::delta(self.live_digest, self.snapshot_digest)
    }
}

type KeyChange = (Box<[u8]>, DigestChange);
/// The changed keys of one token, in ascending order. There is almost always just one.
type TokenChanges = SmallVec<KeyChange, 1>;

/// A key that has changed since a snapshot was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedKey<'a> {
    /// The key's hash position.
    pub token: u64,
    pub key: &'a [u8],
    /// The digest when the snapshot was taken, or `None` if there was no entry.
    pub snapshot_digest: Option<u128>,
    /// The current digest, or `None` if there is no entry.
    pub live_digest: Option<u128>,
}

/// A snapshot of a [`Tree`]. It stores the tree's summary at the time of the snapshot, and the old digest of
/// every key that has changed since. A range's digest is the sum of its entries' digests, so these changes
/// can be undone exactly when the live tree is read.
///
/// Code that updates the tree must call [`TreeSnapshot::record_change`] in the same critical section. The
/// number of tracked changes is limited. Once the limit is exceeded, the snapshot has *overflowed* and all
/// reads fail.
#[derive(Clone, Debug)]
pub struct TreeSnapshot {
    summary: TreeSummary,
    changes: BTreeMap<u64, TokenChanges>,
    change_count: usize,
    revert_count: u64,
    key_bytes: usize,
    changes_max: usize,
    overflowed: bool,
}

impl TreeSnapshot {
    /// Takes a snapshot of `tree`. It tracks at most `changes_max` changed keys, with an average length of up
    /// to 64 bytes.
    pub fn new(tree: &Tree, changes_max: usize) -> TreeSnapshot {
        TreeSnapshot {
            summary: tree.tree_summary(),
            changes: BTreeMap::new(),
            change_count: 0,
            revert_count: 0,
            key_bytes: 0,
            changes_max,
            overflowed: false,
        }
    }

    /// Records that a key's digest changed from `old` to `new` in the live tree. If that exceeds the limit,
    /// the snapshot overflows and immediately frees its memory.
    pub fn record_change(&mut self, token: u64, key: &[u8], old: Option<u128>, new: Option<u128>) {
        if self.overflowed || old == new {
            return;
        }
        let token_changes = self.changes.entry(token).or_default();
        match token_changes.binary_search_by(|(changed_key, _)| (**changed_key).cmp(key)) {
            Err(index) => {
                token_changes
                    .insert(index, (key.into(), DigestChange { snapshot_digest: old, live_digest: new }));
                self.change_count += 1;
                self.key_bytes += key.len();
            }
            Ok(index) => {
                if let Some((_, change)) = token_changes.get_mut(index) {
                    change.live_digest = new;
                    // The key has reverted to its digest in the snapshot, so it no longer needs tracking.
                    if change.snapshot_digest == new {
                        token_changes.remove(index);
                        self.change_count -= 1;
                        self.revert_count += 1;
                        self.key_bytes -= key.len();
                    }
                }
                if token_changes.is_empty() {
                    self.changes.remove(&token);
                }
            }
        }
        if self.exceeds_limits_divided_by(1) {
            self.overflowed = true;
            self.changes = BTreeMap::new();
        }
    }

    fn exceeds_limits_divided_by(&self, divisor: usize) -> bool {
        let key_bytes_max =
            self.changes_max.saturating_mul(KEY_BYTES_PER_CHANGE).saturating_add(KEY_BYTES_SLACK);
        self.change_count > self.changes_max / divisor || self.key_bytes > key_bytes_max / divisor
    }

    /// Returns whether the snapshot has used more than half of its capacity for changes.
    pub fn is_half_full(&self) -> bool {
        self.exceeds_limits_divided_by(2)
    }

    /// Returns the number of keys that differ from the snapshot, or 0 if the snapshot has overflowed.
    pub fn change_count(&self) -> usize {
        if self.overflowed { 0 } else { self.change_count }
    }

    /// Returns how often a changed key has returned to its digest in the snapshot, which leaves no other trace.
    pub fn revert_count(&self) -> u64 {
        self.revert_count
    }

    /// Returns the tree's summary as of the snapshot.
    pub fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        self.ensure_not_overflowed().map(|()| self.summary)
    }

    /// Returns the digest of all entries as of the snapshot.
    pub fn root(&self) -> Result<RangeDigest, SnapshotError> {
        Ok(self.tree_summary()?.root)
    }

    /// Returns the digest of a range as of the snapshot. `tree` is the live tree, which may have grown since.
    ///
    /// # Errors
    /// Returns an error if the snapshot has overflowed or the range is smaller than a leaf of the live tree.
    pub fn range(&self, tree: &Tree, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.ensure_not_overflowed()?;
        let live = tree.range(prefix)?;
        if self.changes.is_empty() {
            return Ok(live);
        }
        let changes = self.changes.range(prefix.first_token()..=prefix.last_token());
        let undo_deltas =
            changes.flat_map(|(_, token_changes)| token_changes).map(|(_, change)| change.undo_delta());
        Ok(undo_deltas.fold(live, RangeDigest::add))
    }

    /// Returns the live cells `from..to` of the sketch in `tree`, together with the changes that roll them
    /// back to the snapshot.
    ///
    /// # Errors
    /// Returns an error if the snapshot has overflowed, if the cells did not exist when it was taken, or if
    /// the sketch has since switched to another prime field.
    pub fn cells(&self, tree: &Tree, from: usize, to: usize) -> Result<SnapshotCells, SnapshotError> {
        let summary = self.tree_summary()?;
        if from > to || to > sketch_cell_count(summary.leaf_bits) {
            return Err(SnapshotError::OutOfRange);
        }
        if tree.sketch.field() != SketchField::for_leaf_bits(summary.leaf_bits) {
            return Err(SnapshotError::SketchFieldChanged);
        }
        let mut cells = SnapshotCells::new(tree.cells(from, to));
        for (token, changes) in &self.changes {
            changes.iter().for_each(|(_, change)| {
                cells.record_change(*token, change.snapshot_digest, change.live_digest)
            });
        }
        Ok(cells)
    }

    /// Returns a key's digest as of the snapshot, given its digest in the live store. `None` means that there
    /// is no entry.
    pub fn digest_at_snapshot(
        &self,
        token: u64,
        key: &[u8],
        live_digest: Option<u128>,
    ) -> Result<Option<u128>, SnapshotError> {
        self.ensure_not_overflowed()?;
        let token_changes = self.changes.get(&token).map_or(&[][..], SmallVec::as_slice);
        let change = token_changes.iter().find(|(changed_key, _)| **changed_key == *key);
        Ok(change.map_or(live_digest, |(_, change)| change.snapshot_digest))
    }

    /// Returns the changed keys with tokens in `first..=last`, in (token, key) order. The iterator is empty
    /// if the range is inverted or the snapshot has overflowed.
    pub fn changed_keys_in(&self, first: u64, last: u64) -> impl Iterator<Item = ChangedKey<'_>> {
        ChangedKeysIter { tokens: self.changes.range(first..=last.max(first)), current: None }
            .filter(move |_| first <= last)
    }

    fn ensure_not_overflowed(&self) -> Result<(), SnapshotError> {
        if self.overflowed { Err(SnapshotError::Overflowed) } else { Ok(()) }
    }
}

/// Iterates over the changed keys of a token range.
struct ChangedKeysIter<'a> {
    tokens: btree_map::Range<'a, u64, TokenChanges>,
    current: Option<(u64, slice::Iter<'a, KeyChange>)>,
}

impl<'a> Iterator for ChangedKeysIter<'a> {
    type Item = ChangedKey<'a>;

    fn next(&mut self) -> Option<ChangedKey<'a>> {
        loop {
            if let Some((token, keys)) = &mut self.current
                && let Some((key, change)) = keys.next()
            {
                return Some(ChangedKey {
                    token: *token,
                    key,
                    snapshot_digest: change.snapshot_digest,
                    live_digest: change.live_digest,
                });
            }
            let (token, keys) = self.tokens.next()?;
            self.current = Some((*token, keys.iter()));
        }
    }
}

/// A snapshot's root digest minus the digests of the keys that the diff has reported so far.
///
/// An anti-entropy session uses this for its final check. Both sides exclude the same keys, and each side
/// subtracts its own digests of them. If the remainders are equal, the diff has found every difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootRemainder {
    digest: RangeDigest,
}

impl RootRemainder {
    /// Creates a remainder with no keys excluded.
    pub fn new(root: RangeDigest) -> RootRemainder {
        RootRemainder { digest: root }
    }

    /// Excludes a key, given its digest in the local snapshot, or `None` if it has no local entry. Each key
    /// must be excluded exactly once, even if both sides reported it.
    pub fn exclude(&mut self, digest: Option<u128>) {
        self.digest = self.digest.add(RangeDigest::delta(digest, None));
    }

    pub fn digest(&self) -> RangeDigest {
        self.digest
    }
}

/// Returns the root digest of `snapshot` without the given (token, key) pairs, which must be distinct.
pub fn root_remainder<'a>(
    snapshot: &impl SnapshotReader,
    excluded_keys: impl IntoIterator<Item = (u64, &'a [u8])>,
) -> Result<RangeDigest, SnapshotError> {
    let mut remainder = RootRemainder::new(snapshot.root()?);
    for (token, key) in excluded_keys {
        remainder.exclude(snapshot.entry_digest(token, key)?);
    }
    Ok(remainder.digest())
}

/// A summary of a tree snapshot. The two sides exchange their summaries when an anti-entropy session opens. A
/// summary takes about 50 bytes on the wire for a million keys.
///
/// If the roots are equal, the session ends. The other fields affect only how the diff starts and which side
/// sends the digests of individual entries. [`super::DiffSearch`] also uses the summaries to validate the
/// peer's messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeSummary {
    /// The digest of all entries.
    pub root: RangeDigest,
    /// The depth of the leaves: the number of leading token bits that identify a leaf.
    pub leaf_bits: u8,
    /// The counters for estimating the number of differing keys.
    pub estimator: DiffEstimator,
}

impl TreeSummary {
    /// Returns the approximate number of keys that differ between the two snapshots, or 0 if the roots are
    /// equal. Both sides compute the same value. The estimate is off by about a third on average, unless a
    /// summary is forged.
    pub fn estimate_diff(&self, other: &TreeSummary) -> u64 {
        if self.root == other.root {
            return 0;
        }
        let count_difference = self.root.count.abs_diff(other.root.count);
        let count_sum = self.root.count.saturating_add(other.root.count);
        self.estimator.estimate_diff(&other.estimator).max(count_difference).min(count_sum).max(1)
    }
}

/// Converts a scan of live entries into one page of a snapshot's entries.
///
/// The store scans the live entries of the token range in (token, key) order, starting after `after`. It
/// passes each entry to [`SnapshotOverlay::push_current`] until a call returns `Break` or the scan ends. It
/// then calls [`SnapshotOverlay::finish`] to get the page.
pub struct SnapshotOverlay<'a> {
    changed_keys: Peekable<Box<dyn Iterator<Item = ChangedKey<'a>> + 'a>>,
    page: Vec<SnapshotEntry>,
    limit: usize,
}

impl<'a> SnapshotOverlay<'a> {
    /// Starts a page of at most `limit` entries with tokens in `first..=last`, starting after `after`.
    pub fn new(
        snapshot: &'a TreeSnapshot,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<SnapshotOverlay<'a>, SnapshotError> {
        // Fail if the snapshot has overflowed.
        snapshot.root()?;
        let start_token = after.map_or(first, |(token, _)| token.max(first));
        let after: Option<(u64, Box<[u8]>)> = after.map(|(token, key)| (token, key.into()));
        let is_after_cursor = move |changed: &ChangedKey<'a>| {
            after.as_ref().is_none_or(|(token, key)| (changed.token, changed.key) > (*token, &**key))
        };
        let changed_keys: Box<dyn Iterator<Item = ChangedKey<'a>> + 'a> =
            Box::new(snapshot.changed_keys_in(start_token, last).filter(is_after_cursor));
        Ok(SnapshotOverlay { changed_keys: changed_keys.peekable(), page: Vec::new(), limit })
    }

    /// Adds the next live entry. Returns `Break` when the page is full.
    pub fn push_current(&mut self, token: u64, key: &[u8], digest: u128) -> ControlFlow<()> {
        // These changed keys sort before `key`, but the scan did not return them. They are no longer in the
        // store, so add them from the snapshot.
        while let Some(changed) =
            self.changed_keys.next_if(|changed| (changed.token, changed.key) < (token, key))
        {
            self.push(changed.token, changed.key, changed.snapshot_digest)?;
        }
        let matching_change =
            self.changed_keys.next_if(|changed| (changed.token, changed.key) == (token, key));
        let snapshot_digest = matching_change.map_or(Some(digest), |changed| changed.snapshot_digest);
        self.push(token, key, snapshot_digest)
    }

    /// Returns the page in (token, key) order. Call this after the scan has ended or
    /// [`SnapshotOverlay::push_current`] has returned `Break`.
    pub fn finish(mut self) -> Vec<SnapshotEntry> {
        while let Some(changed) = self.changed_keys.next() {
            if self.push(changed.token, changed.key, changed.snapshot_digest).is_break() {
                break;
            }
        }
        self.page
    }

    fn push(&mut self, token: u64, key: &[u8], digest: Option<u128>) -> ControlFlow<()> {
        if let Some(digest) = digest
            && self.page.len() < self.limit
        {
            self.page.push((token, key.into(), digest));
        }
        if self.page.len() < self.limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}
