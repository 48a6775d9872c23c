//! A store as of one instant: what a search reads of it, and the tree as it was then, which is the live one minus what has
//! changed since.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::ControlFlow;
use std::slice;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::estimator::DiffEstimator;
use crate::sketch::{SketchCells, SketchField, SnapshotCells, sketch_cell_count};
use crate::tree::{RangeDigest, TokenPrefix, Tree};

/// An entry of a frozen view: its token, its key, its digest.
pub type SnapshotEntry = (u64, Box<[u8]>, u128);

/// Why a frozen view cannot answer. A session that meets it ends and claims nothing; the next one freezes again.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// More changed since the freezing than the view may remember.
    #[error("more has changed since the view was frozen than it can remember")]
    Overflowed,
    /// The view was released, or never was.
    #[error("the view is not open")]
    Released,
    /// The range asked for is finer than the leaves, or the cells are more than go with so many leaves.
    #[error("the range is finer than the leaves of the tree, or more cells are asked for than are kept")]
    TooDeep,
    /// The store has grown past the field that the view's sketch was in. All else can still be read.
    #[error("the sketch is in another field since")]
    FieldChanged,
    /// The store could not read an entry.
    #[error("the store cannot be read: {0}")]
    Unreadable(String),
}

/// Called with the number of a span, and token, key and digest of an entry in it.
pub type SpanVisitor<'a> = &'a mut dyn FnMut(usize, u64, &[u8], u128);

/// A store as of one instant, whatever is written meanwhile. All answers of one value must be of the same instant.
pub trait SnapshotReader {
    /// Root, leaf bits and size hint.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError>;

    /// The digest of everything.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn root(&self) -> Result<RangeDigest, SnapshotError> {
        Ok(self.tree_summary()?.root)
    }

    /// The digest of a range of at most as many bits as the opening's `leaf_bits`.
    ///
    /// # Errors
    /// The view cannot answer any more, or the range is finer than that.
    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError>;

    /// The digests of many ranges, in their order. Worth overriding where one lock can serve them all; at most
    /// 90,000 are asked for at a time.
    ///
    /// # Errors
    /// As [`SnapshotReader::range`].
    fn ranges(&self, prefixes: &[TokenPrefix]) -> Result<Vec<RangeDigest>, SnapshotError> {
        prefixes.iter().map(|prefix| self.range(*prefix)).collect()
    }

    /// Cells `from..to` of the sketch. Three for each of the opening's leaves are kept.
    ///
    /// # Errors
    /// The view cannot answer any more, more cells are asked for than are kept, or the sketch is in another field now.
    fn cells(&self, from: usize, to: usize) -> Result<SketchCells, SnapshotError>;

    /// Up to `limit` entries with tokens in `first..=last`, in (token, key) order, from the first one after `after`
    /// on. Fewer than `limit` means that there are no more.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError>;

    /// Passes to `visit` (token, key, digest) of what [`SnapshotReader::entries`] would give, in that order. Worth overriding:
    /// a search looks at some ten entries for each that it names, and this way their keys need not be copied.
    ///
    /// # Errors
    /// The view cannot answer any more. Some entries may have been visited.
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

    /// Passes to `visit` the number of a span (first and last token) and what [`SnapshotReader::scan`] would give of it, for
    /// many spans at once, which ascend and do not overlap: the first `limit` entries in all, of the first span from
    /// behind `after` on. Fewer than `limit` means that all were visited. Worth overriding where neighbouring spans
    /// can be read with one lock; at most 1,024 are asked for at a time.
    ///
    /// # Errors
    /// As [`SnapshotReader::scan`].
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

    /// The digest of one key's entry, `None` when there is no entry.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError>;
}

// The tree as of one instant.

/// Bytes of keys that a view may remember for each change it may remember, on average; beside them one whole key.
const KEY_BYTES_PER_CHANGE: usize = 64;
const KEY_BYTES_SLACK: usize = 1024;

/// What one key's entry was when the view was frozen, and what it is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DigestChange {
    snapshot_digest: Option<u128>,
    live_digest: Option<u128>,
}

impl DigestChange {
    /// What must be added to a live digest to get the frozen one.
    fn undo_delta(self) -> RangeDigest {
        RangeDigest::delta(self.live_digest, self.snapshot_digest)
    }
}

type KeyChange = (Box<[u8]>, DigestChange);
/// The changed keys of one token, ascending; nearly always one.
type TokenChanges = Vec<KeyChange>;

/// A key that has changed since a view was frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedKey<'a> {
    /// The key's token.
    pub token: u64,
    /// The key.
    pub key: &'a [u8],
    /// Its digest when the view was frozen, `None` for no entry.
    pub snapshot_digest: Option<u128>,
    /// Its digest now, `None` for no entry.
    pub live_digest: Option<u128>,
}

/// A frozen view of a [`Tree`]: root and hint of the instant it was made, and every key changed since with what it
/// was then. Digests are additive, so "live minus what changed" is exact.
///
/// Whoever changes the tree calls [`TreeSnapshot::record_change`] in the same critical section. What is remembered is
/// bounded; past the bound the view is lost for good and says so.
#[derive(Clone, Debug)]
pub struct TreeSnapshot {
    summary: TreeSummary,
    changes: BTreeMap<u64, TokenChanges>,
    change_count: usize,
    key_bytes: usize,
    changes_max: usize,
    overflowed: bool,
}

impl TreeSnapshot {
    /// Freezes `tree` as it is now. The view remembers at most `limit_changes` keys changed since, whose keys are 64
    /// bytes long on average.
    pub fn new(tree: &Tree, changes_max: usize) -> TreeSnapshot {
        TreeSnapshot {
            summary: tree.tree_summary(),
            changes: BTreeMap::new(),
            change_count: 0,
            key_bytes: 0,
            changes_max,
            overflowed: false,
        }
    }

    /// Takes in that a key went from `old` to `new` in the live tree. Past the limit the view is lost, and its
    /// memory given back at once.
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
                    // Back to what it was: nothing to remember.
                    if change.snapshot_digest == new {
                        token_changes.remove(index);
                        self.change_count -= 1;
                        self.key_bytes -= key.len();
                    }
                }
                if token_changes.is_empty() {
                    self.changes.remove(&token);
                }
            }
        }
        let key_bytes_max =
            self.changes_max.saturating_mul(KEY_BYTES_PER_CHANGE).saturating_add(KEY_BYTES_SLACK);
        if self.change_count > self.changes_max || self.key_bytes > key_bytes_max {
            self.overflowed = true;
            self.changes = BTreeMap::new();
        }
    }

    /// Number of keys that differ from what they were when the view was frozen; 0 once it is lost.
    pub fn change_count(&self) -> usize {
        if self.overflowed { 0 } else { self.change_count }
    }

    /// Root, leaf bits and hint of the frozen instant.
    ///
    /// # Errors
    /// The view is lost.
    pub fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        self.ensure_valid().map(|()| self.summary)
    }

    /// The digest of everything at the frozen instant.
    ///
    /// # Errors
    /// The view is lost.
    pub fn root(&self) -> Result<RangeDigest, SnapshotError> {
        Ok(self.tree_summary()?.root)
    }

    /// The digest of a range at the frozen instant; `tree` is the live tree that was frozen, however grown since.
    ///
    /// # Errors
    /// The view is lost, or the range is finer than the live leaves.
    pub fn range(&self, tree: &Tree, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.ensure_valid()?;
        let live = tree.range(prefix)?;
        if self.changes.is_empty() {
            return Ok(live);
        }
        let changes = self.changes.range(prefix.first_token()..=prefix.last_token());
        let undo_deltas =
            changes.flat_map(|(_, token_changes)| token_changes).map(|(_, change)| change.undo_delta());
        Ok(undo_deltas.fold(live, RangeDigest::add))
    }

    /// Cells `from..to` of the sketch and what has changed since the frozen instant; taking that back gives the cells
    /// of that instant. `tree` is the live tree that was frozen.
    ///
    /// # Errors
    /// The view is lost, cells that the frozen tree did not keep are asked for, or the tree has grown past the field
    /// that its sketch was in.
    pub fn cells(&self, tree: &Tree, from: usize, to: usize) -> Result<SnapshotCells, SnapshotError> {
        let summary = self.tree_summary()?;
        if from > to || to > sketch_cell_count(summary.leaf_bits) {
            return Err(SnapshotError::TooDeep);
        }
        if tree.sketch.field() != SketchField::for_leaf_bits(summary.leaf_bits) {
            return Err(SnapshotError::FieldChanged);
        }
        let mut cells = SnapshotCells::new(tree.cells(from, to));
        for (token, changes) in &self.changes {
            changes.iter().for_each(|(_, change)| {
                cells.record_change(*token, change.snapshot_digest, change.live_digest)
            });
        }
        Ok(cells)
    }

    /// The digest that a key's entry had at the frozen instant, given what it has `now` in the live store; `None`
    /// stands for no entry.
    ///
    /// # Errors
    /// The view is lost.
    pub fn digest_at_snapshot(
        &self,
        token: u64,
        key: &[u8],
        live_digest: Option<u128>,
    ) -> Result<Option<u128>, SnapshotError> {
        self.ensure_valid()?;
        let token_changes = self.changes.get(&token).map_or(&[][..], Vec::as_slice);
        let change = token_changes.iter().find(|(changed_key, _)| **changed_key == *key);
        Ok(change.map_or(live_digest, |(_, change)| change.snapshot_digest))
    }

    /// The keys with tokens in `first..=last` that are not what they were, in (token, key) order. Nothing when
    /// `first` is above `last`, or the view is lost.
    pub fn changed_keys_in(&self, first: u64, last: u64) -> impl Iterator<Item = ChangedKey<'_>> {
        ChangedKeysIter { tokens: self.changes.range(first..=last.max(first)), current: None }
            .filter(move |_| first <= last)
    }

    fn ensure_valid(&self) -> Result<(), SnapshotError> {
        if self.overflowed { Err(SnapshotError::Overflowed) } else { Ok(()) }
    }
}

/// Walks tokens, then the keys of each.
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

// The closing check: what is left of a frozen root when all that was named is taken out.

/// A frozen root minus the digests of the keys named so far. Both sides name the same keys, each takes out its own
/// digests of them, and equal remainders, at full width, prove that everything that differed was named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootRemainder {
    digest: RangeDigest,
}

impl RootRemainder {
    /// Nothing named yet: the remainder is the root.
    pub fn new(root: RangeDigest) -> RootRemainder {
        RootRemainder { digest: root }
    }

    /// Takes out one named key, by its frozen digest on this side; `None` when this side had no entry. Each key must
    /// be named once, whichever side named it and even if both did.
    pub fn exclude(&mut self, digest: Option<u128>) {
        self.digest = self.digest.add(RangeDigest::delta(digest, None));
    }

    /// What is left.
    pub fn digest(&self) -> RangeDigest {
        self.digest
    }
}

/// The remainder of `frozen` when the keys `named` are taken out of it. `named` is a set of (token, key): no key may
/// come twice.
///
/// # Errors
/// The view cannot answer any more.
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

// What each side says of its frozen view when a session opens.

/// Root, size and hint of one frozen view; about 50 bytes on the wire at a million keys.
///
/// Equal roots end a session right here. What a peer claims in the rest decides only where a search starts and who
/// sends tags; [`super::DiffSearch`] holds the peer to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeSummary {
    /// The digest of everything in the view.
    pub root: RangeDigest,
    /// Bits of the leaves' prefixes.
    pub leaf_bits: u8,
    /// Counters to estimate the number of differing keys from.
    pub estimator: DiffEstimator,
}

impl TreeSummary {
    /// About how many keys differ between the two views, 0 when the roots are equal. Right within a third
    /// on average when both sides are honest. It is the same on both sides.
    pub fn estimate_diff(&self, other: &TreeSummary) -> u64 {
        if self.root == other.root {
            return 0;
        }
        let count_difference = self.root.count.abs_diff(other.root.count);
        let count_sum = self.root.count.saturating_add(other.root.count);
        self.estimator.estimate_diff(&other.estimator).max(count_difference).min(count_sum).max(1)
    }
}

// Turns a scan of live entries into the entries of a frozen view.

/// Collects one page of frozen entries while the store scans its live ones in (token, key) order.
///
/// The store pushes each live entry of the token range, from the first one after `after` on, into [`SnapshotOverlay::push_live`]
/// until that breaks or the scan ends, then takes the page from [`SnapshotOverlay::finish`].
pub struct SnapshotOverlay<'a> {
    changed_keys: Peekable<Box<dyn Iterator<Item = ChangedKey<'a>> + 'a>>,
    page: Vec<SnapshotEntry>,
    limit: usize,
}

impl<'a> SnapshotOverlay<'a> {
    /// A page of at most `limit` frozen entries with tokens in `first..=last`, after `after`.
    ///
    /// # Errors
    /// The view is lost.
    pub fn new(
        snapshot: &'a TreeSnapshot,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<SnapshotOverlay<'a>, SnapshotError> {
        snapshot.root()?;
        let from = after.map_or(first, |(token, _)| token.max(first));
        let after: Option<(u64, Box<[u8]>)> = after.map(|(token, key)| (token, key.into()));
        let is_after_cursor = move |changed: &ChangedKey<'a>| {
            after.as_ref().is_none_or(|(token, key)| (changed.token, changed.key) > (*token, &**key))
        };
        let changed_keys: Box<dyn Iterator<Item = ChangedKey<'a>> + 'a> =
            Box::new(snapshot.changed_keys_in(from, last).filter(is_after_cursor));
        Ok(SnapshotOverlay { changed_keys: changed_keys.peekable(), page: Vec::new(), limit })
    }

    /// Takes the next live entry. Breaks when the page is full.
    pub fn push_live(&mut self, token: u64, key: &[u8], digest: u128) -> ControlFlow<()> {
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

    /// The page, in (token, key) order, once the scan has ended or [`SnapshotOverlay::push_live`] has broken.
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
