//! A Merkle tree over token ranges, where a token is a key's hash position.
//!
//! Each node of the tree covers all tokens that start with a given bit prefix, so the prefix length is the
//! node's depth. The digest of such a range is the sum of its entries' digests, and each level is a flat
//! array. An update therefore costs one addition per level.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::estimator::DiffEstimator;
use crate::sketch::{DigestUpdate, Sketch, SketchCells};
use crate::snapshot::{SnapshotError, TreeSummary};

/// The minimum prefix length of the leaves.
pub const LEAF_BITS_MIN: u8 = 4;
/// The maximum prefix length of the leaves, which is enough for 50 billion keys.
pub const LEAF_BITS_MAX: u8 = 32;
/// Fewer updates than this are faster one by one.
const BATCHED_UPDATES_MIN: usize = 8;
/// A tree should grow when its leaves average more than this many keys. Growing halves that average.
pub const KEYS_PER_LEAF_MAX: u64 = 12;

/// The upper limit for the key count in `Tree::set_expected_keys`. That count comes from other nodes, so it
/// must not cause an unbounded allocation. Preallocated pages take no physical memory until they are written.
const EXPECTED_KEYS_MAX: u64 = 1 << 24;

/// The difference in prefix length between stored levels, which gives a fanout of 16.
const LEVEL_BITS: u8 = 4;

/// Returns the prefix length of the leaves for a tree with `key_count` keys.
pub(crate) fn leaf_bits_for(key_count: u64) -> u8 {
    let fits = |bits: &u8| key_count <= KEYS_PER_LEAF_MAX << bits;
    (LEAF_BITS_MIN..LEAF_BITS_MAX).find(fits).unwrap_or(LEAF_BITS_MAX)
}

/// A Merkle tree and a sketch of the same entries. The *sketch* is a rateless IBLT (invertible Bloom lookup
/// table): an array of *cells* from which a peer can decode the differing entries. The tree stores one level
/// for each prefix length of 4, 8, 12, ... bits, and one for the leaves.
///
/// Code that changes an entry must call [`Tree::update`] in the same critical section. The tree uses about 30
/// bytes per leaf and the sketch another 36, which is 5.5 to 11 bytes per key at 6 to 12 keys per leaf. The
/// store resizes the tree incrementally as the number of keys changes.
///
/// # Examples
///
/// The root depends only on the current entries, not on the order of the updates.
///
/// ```
/// use merkle::Tree;
///
/// let (token, old_digest, new_digest) = (42, 0xaaaa, 0xbbbb);
/// let (mut local, mut remote) = (Tree::new(), Tree::new());
/// local.update(token, None, Some(old_digest));
/// remote.update(token, None, Some(new_digest));
/// assert_ne!(local.root(), remote.root());
///
/// local.update(token, Some(old_digest), Some(new_digest));
/// assert_eq!(local.root(), remote.root());
/// ```
#[derive(Clone, Debug)]
pub struct Tree {
    pub(crate) root: RangeDigest,
    /// Lets two peers estimate how many of their keys differ.
    estimator: DiffEstimator,
    pub(crate) sketch: Sketch,
    inner_levels: Vec<Level>,
    pub(crate) leaves: Level,
    resize: Option<Resize>,
    /// The tree should not shrink below this prefix length, which [`Tree::set_expected_keys`] sets.
    min_leaf_bits: u8,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree::new()
    }
}

impl Tree {
    /// Creates an empty tree of the minimum size.
    pub fn new() -> Tree {
        Tree::with_leaf_bits(LEAF_BITS_MIN)
    }

    /// Creates an empty tree that can hold `expected_keys` keys without growing.
    pub fn with_capacity(expected_keys: u64) -> Tree {
        Tree::with_leaf_bits(leaf_bits_for(expected_keys))
    }

    /// Prepares for `key_count` keys, capped at `EXPECTED_KEYS_MAX`. An empty tree grows to the required size
    /// immediately. A non-empty tree does so in its next resize. In both cases, it does not shrink below the
    /// required size until this method is called with 0.
    pub fn set_expected_keys(&mut self, key_count: u64) {
        let leaf_bits = leaf_bits_for(key_count.min(EXPECTED_KEYS_MAX));
        if self.root.is_zero() && self.resize.is_none() && self.leaf_bits() < leaf_bits {
            *self = Tree::with_leaf_bits(leaf_bits);
        }
        self.min_leaf_bits = leaf_bits;
    }

    pub(crate) fn with_leaf_bits(leaf_bits: u8) -> Tree {
        let inner_levels = (LEVEL_BITS..leaf_bits).step_by(usize::from(LEVEL_BITS)).map(Level::new).collect();
        Tree {
            root: RangeDigest::ZERO,
            estimator: DiffEstimator::default(),
            sketch: Sketch::new(leaf_bits),
            inner_levels,
            leaves: Level::new(leaf_bits),
            resize: None,
            min_leaf_bits: LEAF_BITS_MIN,
        }
    }

    /// Records that the digest of a key at `token` changed from `old` to `new`. `None` means that there is no
    /// entry, so this covers inserts, updates and removals. `old` must be the digest that was last recorded
    /// for the key.
    pub fn update(&mut self, token: u64, old: Option<u128>, new: Option<u128>) {
        let delta = RangeDigest::delta(old, new);
        if delta.is_zero() {
            return;
        }
        self.update_digests(token, old, new);
        let new_cells = self.resize.as_mut().and_then(|resize| resize.update(token, delta));
        self.sketch.update(token, old, new, new_cells);
    }

    /// Calls [`Tree::update`] for each token with its old and new digest. This is faster than separate calls.
    pub fn update_many(&mut self, updates: impl ExactSizeIterator<Item = DigestUpdate>) {
        if self.resize.is_some() || updates.len() < BATCHED_UPDATES_MIN {
            return updates.for_each(|(token, old, new)| self.update(token, old, new));
        }
        let updates: Vec<DigestUpdate> = updates.collect();
        updates.iter().for_each(|(token, old, new)| self.update_digests(*token, *old, *new));
        self.sketch.update_many(&updates);
    }

    /// Updates everything except the sketch and a resize in progress.
    pub(crate) fn update_digests(&mut self, token: u64, old: Option<u128>, new: Option<u128>) {
        let delta = RangeDigest::delta(old, new);
        self.root = self.root.add(delta);
        self.estimator.update(token, old, new);
        for level in &mut self.inner_levels {
            level.add(token, delta);
        }
        self.leaves.add(token, delta);
    }

    /// Returns the digest of all entries.
    pub fn root(&self) -> RangeDigest {
        self.root
    }

    /// Returns the prefix length of the leaves. The tree has `2^leaf_bits` leaves.
    pub fn leaf_bits(&self) -> u8 {
        self.leaves.bits()
    }

    /// Returns the summary that is sent to the peer when an anti-entropy session opens.
    pub fn tree_summary(&self) -> TreeSummary {
        TreeSummary { root: self.root, leaf_bits: self.leaf_bits(), estimator: self.estimator }
    }

    /// Returns the digest of a range. This adds up at most eight digests of one stored level.
    ///
    /// # Errors
    /// Returns [`SnapshotError::OutOfRange`] if the prefix is longer than those of the leaves.
    pub fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        if prefix.bits() == 0 {
            return Ok(self.root);
        }
        let is_deep_enough = |level: &&Level| level.bits() >= prefix.bits();
        let level = self
            .inner_levels
            .iter()
            .chain([&self.leaves])
            .find(is_deep_enough)
            .ok_or(SnapshotError::OutOfRange)?;
        let extra_bits = level.bits() - prefix.bits();
        Ok(level.sum_ranges((prefix.value() << extra_bits) as usize, 1 << extra_bits))
    }

    /// Returns cells `from..to` of the sketch. The sketch has three cells per leaf. If `to` exceeds that
    /// total, the result ends at the last cell.
    pub fn cells(&self, from: usize, to: usize) -> SketchCells {
        self.sketch.copy_range(from, to)
    }

    /// Returns the memory that the levels and the sketch use.
    pub fn memory_bytes(&self) -> usize {
        let level_bytes =
            self.inner_levels.iter().chain([&self.leaves]).map(Level::memory_bytes).sum::<usize>();
        level_bytes + self.sketch.memory_bytes() + self.resize.as_ref().map_or(0, Resize::memory_bytes)
    }
}

/// A tree should shrink when its leaves average fewer than this many keys. Shrinking doubles that average.
/// The result is still well below [`KEYS_PER_LEAF_MAX`], so a tree does not oscillate between two sizes.
const KEYS_PER_LEAF_MIN: u64 = 3;

/// The state of an incremental resize, which multiplies or halves the number of leaves.
///
/// The new leaves and sketch cells are filled a few entries at a time while the tree stays in use, so no
/// write waits for a resize. At any time, they include exactly the entries whose tokens are below `cursor`.
#[derive(Clone, Debug)]
struct Resize {
    leaves: Level,
    /// The sketch cells that the resize must compute. The sketch calls them a *chunk*.
    cells: SketchCells,
    cursor: u64,
}

impl Resize {
    /// Applies a change to the new leaves if the resize has already passed its token. In that case, returns
    /// the new cells, which the caller must update too. Otherwise does nothing, because a later resize step
    /// will read the changed entry from the store.
    fn update(&mut self, token: u64, delta: RangeDigest) -> Option<&mut SketchCells> {
        let is_scanned = token < self.cursor;
        if is_scanned {
            self.leaves.add(token, delta);
        }
        is_scanned.then_some(&mut self.cells)
    }

    fn memory_bytes(&self) -> usize {
        self.leaves.memory_bytes() + size_of_val(self.cells.as_slice())
    }

    /// Checks that the old and new leaves agree between the cursor and `next_cursor`. Each completed leaf
    /// of the coarser level must equal the sum of its leaves in the finer level.
    fn verify_leaves(&self, old_leaves: &Level, next_cursor: Option<u64>) -> Result<(), ResizeError> {
        let (coarse, fine) = if self.leaves.bits() > old_leaves.bits() {
            (old_leaves, &self.leaves)
        } else {
            (&self.leaves, old_leaves)
        };
        let end = next_cursor.map_or(coarse.range_count(), |next| coarse.slot(next));
        let ratio = fine.range_count() / coarse.range_count();
        for slot in coarse.slot(self.cursor)..end {
            if coarse.sum_ranges(slot, 1) != fine.sum_ranges(ratio * slot, ratio) {
                return Err(ResizeError::Drifted { bits: coarse.bits(), value: slot as u64 });
            }
        }
        Ok(())
    }
}

/// The reason that a resize step failed. The resize is aborted, and the tree is otherwise unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ResizeError {
    /// No resize is in progress. Neither [`Tree::start_growing`] nor [`Tree::start_shrinking`] was called, or
    /// the resize has already finished or failed.
    #[error("the tree is not being resized")]
    NotResizing,
    /// The batch is not in token order, the batch has a token outside the range of this step, or the cursor
    /// does not advance.
    #[error("the batch at token {token:016x} does not continue from the previous batch")]
    OutOfOrder {
        /// The offending token, which is either in the batch or the next cursor.
        token: u64,
    },
    /// The entries that the store has in a range do not match the tree.
    #[error("the tree does not match the data in the range with the {bits}-bit prefix {value:x}")]
    Drifted {
        /// The length of the range's prefix.
        bits: u8,
        /// The range's prefix.
        value: u64,
    },
}

impl Tree {
    /// Returns whether there are too many keys per leaf and no resize is in progress.
    pub fn should_grow(&self) -> bool {
        let capacity = KEYS_PER_LEAF_MAX << self.leaf_bits();
        self.resize.is_none() && self.root.count > capacity && self.leaf_bits() < LEAF_BITS_MAX
    }

    /// Starts to double the number of leaves, or to grow to the size for the expected keys if that is larger. Does
    /// nothing if a resize is in progress or the tree has its maximum size.
    pub fn start_growing(&mut self) {
        if self.resize.is_none() && self.leaf_bits() < LEAF_BITS_MAX {
            let leaf_bits = (self.leaf_bits() + 1).max(self.min_leaf_bits);
            let cells = self.sketch.chunk_for_grow(leaf_bits);
            self.resize = Some(Resize { leaves: Level::new(leaf_bits), cells, cursor: 0 });
        }
    }

    /// Returns whether half as many leaves would be enough and no resize is in progress.
    pub fn should_shrink(&self) -> bool {
        self.resize.is_none()
            && self.leaf_bits() > self.min_leaf_bits
            && self.root.count < KEYS_PER_LEAF_MIN << self.leaf_bits()
    }

    /// Starts to halve the number of leaves. Does nothing if a resize is in progress or the tree has its
    /// minimum size.
    ///
    /// Run the last step of a shrink only when no snapshot of the tree is open. A snapshot is not a copy, so
    /// it still reads this tree's old, finer leaves.
    pub fn start_shrinking(&mut self) {
        if self.resize.is_none() && self.leaf_bits() > LEAF_BITS_MIN {
            let leaf_bits = self.leaf_bits() - 1;
            let cells = self.sketch.chunk_for_shrink(leaf_bits);
            self.resize = Some(Resize { leaves: Level::new(leaf_bits), cells, cursor: 0 });
        }
    }

    /// Returns whether the resize in progress reduces the number of leaves.
    pub fn is_shrinking(&self) -> bool {
        self.resize.as_ref().is_some_and(|resize| resize.leaves.bits() < self.leaf_bits())
    }

    /// Returns the token at which the next resize step must start, or `None` if no resize is in progress.
    pub fn resize_cursor(&self) -> Option<u64> {
        self.resize.as_ref().map(|resize| resize.cursor)
    }

    /// Fills the next part of the new leaves, and verifies it against the old leaves. Returns true if the
    /// resize is complete.
    ///
    /// `batch` must contain the current (token, digest) of every entry from [`Tree::resize_cursor`] up to but
    /// excluding `next_cursor`, in token order. A `next_cursor` of `None` means the end of the token space.
    /// All keys of one token must be in the same batch.
    ///
    /// # Errors
    /// After a [`ResizeError`], the resize is aborted and the tree is otherwise unchanged.
    pub fn resize_step(
        &mut self,
        batch: impl IntoIterator<Item = (u64, u128)>,
        next_cursor: Option<u64>,
    ) -> Result<bool, ResizeError> {
        let mut resize = self.resize.take().ok_or(ResizeError::NotResizing)?;
        let mut min_token = resize.cursor;
        for (token, digest) in batch {
            if token < min_token || next_cursor.is_some_and(|next| token >= next) {
                return Err(ResizeError::OutOfOrder { token });
            }
            resize.leaves.add(token, RangeDigest::from_entry(digest));
            resize.cells.update(token, None, Some(digest));
            min_token = token;
        }
        if let Some(next) = next_cursor.filter(|next| *next <= resize.cursor) {
            return Err(ResizeError::OutOfOrder { token: next });
        }
        resize.verify_leaves(&self.leaves, next_cursor)?;
        match next_cursor {
            Some(next) => {
                resize.cursor = next;
                self.resize = Some(resize);
            }
            None if resize.leaves.bits() > self.leaf_bits() => {
                self.install_grown_leaves(resize.leaves);
                self.sketch.install_chunk(resize.cells);
            }
            None => self.install_shrunk_leaves(resize),
        }
        Ok(next_cursor.is_none())
    }

    /// Installs the new leaves. The old leaves become an inner level if their prefix length is a multiple of
    /// four, and are dropped otherwise.
    fn install_grown_leaves(&mut self, leaves: Level) {
        let old_leaves = std::mem::replace(&mut self.leaves, leaves);
        let skipped_bits =
            (old_leaves.bits() + 1..self.leaf_bits()).filter(|bits| bits.is_multiple_of(LEVEL_BITS));
        if old_leaves.bits().is_multiple_of(LEVEL_BITS) {
            self.inner_levels.push(old_leaves);
        }
        self.inner_levels.extend(skipped_bits.map(|bits| self.leaves.coarsened(bits)));
    }

    /// Installs the new leaves, and drops any inner level at the same depth because it is now redundant.
    fn install_shrunk_leaves(&mut self, resize: Resize) {
        let bits = resize.leaves.bits();
        self.leaves = resize.leaves;
        self.inner_levels.pop_if(|level| level.bits() == bits);
        self.sketch.finish_shrink(resize.cells, bits);
    }
}

/// One level of the tree: the digests of all `2^bits` ranges. Sums and 32-bit counts are stored in separate
/// arrays so that a range takes 20 bytes. A count would wrap only at four billion entries in one range.
#[derive(Clone, Debug)]
pub(crate) struct Level {
    bits: u8,
    sums: Vec<u128>,
    counts: Vec<u32>,
}

impl Level {
    /// Creates a level of empty ranges. `bits` must be in `1..=32`. The zeroed pages take no physical memory
    /// until they are written.
    pub(crate) fn new(bits: u8) -> Level {
        let range_count = 1_usize << bits;
        Level { bits, sums: vec![0; range_count], counts: vec![0; range_count] }
    }

    /// Returns the level of the same entries with shorter prefixes.
    fn coarsened(&self, bits: u8) -> Level {
        let ratio = self.range_count() >> bits;
        let ranges = (0..1 << bits).map(|slot| self.sum_ranges(slot * ratio, ratio));
        let (sums, counts) = ranges.map(|range| (range.sum, range.count as u32)).unzip();
        Level { bits, sums, counts }
    }

    pub(crate) fn bits(&self) -> u8 {
        self.bits
    }

    pub(crate) fn range_count(&self) -> usize {
        self.sums.len()
    }

    /// Returns the index of the range that contains `token`.
    fn slot(&self, token: u64) -> usize {
        TokenPrefix::containing(token, self.bits).value() as usize
    }

    pub(crate) fn add(&mut self, token: u64, delta: RangeDigest) {
        let slot = self.slot(token);
        if let (Some(sum), Some(count)) = (self.sums.get_mut(slot), self.counts.get_mut(slot)) {
            *sum = sum.wrapping_add(delta.sum);
            *count = count.wrapping_add(delta.count as u32);
        }
    }

    /// Returns the combined digest of `range_count` adjacent ranges that start at `slot`, or an empty digest
    /// if they are out of bounds.
    fn sum_ranges(&self, slot: usize, range_count: usize) -> RangeDigest {
        let end = slot.saturating_add(range_count);
        let sums = self.sums.get(slot..end).unwrap_or(&[]);
        let counts = self.counts.get(slot..end).unwrap_or(&[]);
        RangeDigest {
            count: counts.iter().map(|count| u64::from(*count)).sum(),
            sum: sums.iter().fold(0, |total: u128, sum| total.wrapping_add(*sum)),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.sums.len() * (size_of::<u128>() + size_of::<u32>())
    }
}

/// The range of all tokens whose first `bits` bits (0 to 64) equal `value`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct TokenPrefix {
    bits: u8,
    value: u64,
}

impl TokenPrefix {
    /// The whole token space.
    pub const ROOT: TokenPrefix = TokenPrefix { bits: 0, value: 0 };

    /// Returns the range of tokens that start with the low `bits` bits of `value`. Returns `None` if `bits`
    /// exceeds 64 or `value` does not fit in `bits` bits.
    pub fn new(bits: u8, value: u64) -> Option<TokenPrefix> {
        let fits = match bits {
            0..=63 => value >> bits == 0,
            64 => true,
            _ => false,
        };
        fits.then_some(TokenPrefix { bits, value })
    }

    /// Returns the range with a prefix of `bits` bits, capped at 64, that contains `token`.
    pub fn containing(token: u64, bits: u8) -> TokenPrefix {
        let bits = bits.min(64);
        TokenPrefix { bits, value: shift_right(token, 64 - bits) }
    }

    /// Returns the length of the prefix, from 0 to 64.
    pub fn bits(&self) -> u8 {
        self.bits
    }

    /// Returns the prefix as a number below `2^bits`.
    pub fn value(&self) -> u64 {
        self.value
    }

    /// Returns the smallest token in the range.
    pub fn first_token(&self) -> u64 {
        shift_left(self.value, 64 - self.bits)
    }

    /// Returns the largest token in the range.
    pub fn last_token(&self) -> u64 {
        self.first_token() | shift_right(u64::MAX, self.bits)
    }

    pub fn contains(&self, token: u64) -> bool {
        TokenPrefix::containing(token, self.bits) == *self
    }

    /// Returns the subranges with prefixes of `bits` bits, in token order. The iterator is empty if `bits` is
    /// less than this prefix's length or exceeds 64.
    pub fn children(&self, bits: u8) -> impl Iterator<Item = TokenPrefix> + use<> {
        let extra_bits = if bits > 64 { None } else { bits.checked_sub(self.bits) };
        let values = extra_bits.map(|extra_bits| {
            let first = shift_left(self.value, extra_bits);
            first..=(first | shift_right(u64::MAX, 64 - extra_bits))
        });
        values.into_iter().flatten().map(move |value| TokenPrefix { bits, value })
    }
}

impl<'de> Deserialize<'de> for TokenPrefix {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<TokenPrefix, D::Error> {
        #[derive(Deserialize)]
        struct TokenPrefixRepr {
            bits: u8,
            value: u64,
        }
        let TokenPrefixRepr { bits, value } = TokenPrefixRepr::deserialize(deserializer)?;
        TokenPrefix::new(bits, value)
            .ok_or_else(|| serde::de::Error::custom("the value of a token prefix does not fit in its length"))
    }
}

/// Returns `value << shift`, or 0 for a shift by 64.
fn shift_left(value: u64, shift: u8) -> u64 {
    value.checked_shl(u32::from(shift)).unwrap_or(0)
}

/// Returns `value >> shift`, or 0 for a shift by 64.
fn shift_right(value: u64, shift: u8) -> u64 {
    value.checked_shr(u32::from(shift)).unwrap_or(0)
}

/// The number of entries in a token range, and the wrapping sum of their digests.
///
/// A range's digest depends only on the data, not on the order of writes or the depth of the tree. All
/// arithmetic wraps, so the difference of two digests is also a digest. Only cluster members see the sum.
/// Users and tools see [`RangeDigest::root_hash`] instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeDigest {
    /// The number of entries, modulo 2^64.
    pub count: u64,
    /// The sum of the entries' digests, modulo 2^128.
    #[serde(with = "raw_sum")]
    pub sum: u128,
}

impl RangeDigest {
    /// The digest of an empty range.
    pub const ZERO: RangeDigest = RangeDigest { count: 0, sum: 0 };

    /// Returns the digest of a range that contains only the entry with this digest.
    pub fn from_entry(digest: u128) -> RangeDigest {
        RangeDigest { count: 1, sum: digest }
    }

    /// Returns the change in a range's digest when one entry changes from `old` to `new`. `None` means that
    /// there is no entry.
    pub fn delta(old: Option<u128>, new: Option<u128>) -> RangeDigest {
        let to_range_digest = |entry: Option<u128>| entry.map_or(RangeDigest::ZERO, RangeDigest::from_entry);
        to_range_digest(new).sub(to_range_digest(old))
    }

    /// Returns the digest of the union of two disjoint ranges.
    #[must_use]
    #[expect(
        clippy::should_implement_trait,
        reason = "the sum wraps by design, which an operator would hide"
    )]
    pub fn add(self, other: RangeDigest) -> RangeDigest {
        RangeDigest { count: self.count.wrapping_add(other.count), sum: self.sum.wrapping_add(other.sum) }
    }

    /// Returns the digest of this range without its subset `other`.
    #[must_use]
    #[expect(
        clippy::should_implement_trait,
        reason = "the difference wraps by design, which an operator would hide"
    )]
    pub fn sub(self, other: RangeDigest) -> RangeDigest {
        RangeDigest { count: self.count.wrapping_sub(other.count), sum: self.sum.wrapping_sub(other.sum) }
    }

    /// Returns whether this is the digest of an empty range.
    pub fn is_zero(&self) -> bool {
        *self == RangeDigest::ZERO
    }

    /// Returns the hash that users and tools see instead of the sum: a keyed BLAKE3 hash of the sum and the
    /// count, truncated to 16 bytes. An attacker who could read many raw sums could solve for a collision,
    /// whereas the keyed hash reveals nothing.
    pub fn root_hash(&self, key: &[u8; 32]) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new_keyed(key);
        hasher.update(&self.sum.to_le_bytes());
        hasher.update(&self.count.to_le_bytes());
        let mut hash = [0; 16];
        hasher.finalize_xof().fill(&mut hash);
        hash
    }
}

/// An inconsistency between two levels of a tree, which indicates a bug or faulty memory.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the {bits}-bit prefix {value:x} has the digest {stored:?}, but its leaves add up to {computed:?}")]
pub struct LevelMismatchError {
    /// The length of the range's prefix, which is 0 for the root.
    pub bits: u8,
    /// The range's prefix.
    pub value: u64,
    /// The digest that the tree stores for the range.
    pub stored: RangeDigest,
    /// The sum of the leaves in the range.
    pub computed: RangeDigest,
}

impl Tree {
    /// Checks the root and every inner level against the sums of the leaves. Takes time proportional to the
    /// number of leaves.
    ///
    /// # Errors
    /// Returns the first range, from the root down, whose digest is not the sum of its leaves.
    pub fn verify(&self) -> Result<(), LevelMismatchError> {
        verify_range(0, 0, self.root, self.leaves.sum_ranges(0, self.leaves.range_count()))?;
        self.inner_levels.iter().try_for_each(|level| self.verify_level(level))
    }

    fn verify_level(&self, level: &Level) -> Result<(), LevelMismatchError> {
        let leaves_per_range = 1_usize << (self.leaf_bits() - level.bits());
        (0..level.range_count()).try_for_each(|slot| {
            verify_range(
                level.bits(),
                slot as u64,
                level.sum_ranges(slot, 1),
                self.leaves.sum_ranges(slot * leaves_per_range, leaves_per_range),
            )
        })
    }
}

fn verify_range(
    bits: u8,
    value: u64,
    stored: RangeDigest,
    computed: RangeDigest,
) -> Result<(), LevelMismatchError> {
    if stored == computed { Ok(()) } else { Err(LevelMismatchError { bits, value, stored, computed }) }
}

/// Serializes a sum as 16 raw bytes, because a varint would take 17.
mod raw_sum {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(sum: &u128, serializer: S) -> Result<S::Ok, S::Error> {
        sum.to_le_bytes().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
        <[u8; 16]>::deserialize(deserializer).map(u128::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_a_level_every_four_bits() {
        let level_bits = |tree: &Tree| tree.inner_levels.iter().map(Level::bits).collect::<Vec<_>>();
        assert!(level_bits(&Tree::new()).is_empty());
        let tree = Tree::with_capacity(1_000_000);
        assert_eq!((level_bits(&tree), tree.leaf_bits()), (vec![4, 8, 12, 16], 17));
        assert_eq!(Tree::with_capacity(12 << 12).leaf_bits(), 12);
        assert_eq!(Tree::with_capacity((12 << 12) + 1).leaf_bits(), 13);
        assert_eq!(level_bits(&Tree::with_capacity(12 << 12)), vec![4, 8]);
    }

    #[test]
    fn tree_and_sketch_use_under_12_bytes_per_key() {
        let bytes = Tree::with_capacity(1_000_000).memory_bytes();
        assert!(bytes < 12_000_000, "{bytes}");
        // The worst case is just above a growth threshold, where the leaves have the fewest keys.
        let key_count = (KEYS_PER_LEAF_MAX << 16) + 1;
        assert!(Tree::with_capacity(key_count).memory_bytes() as u64 <= 12 * key_count);
    }

    #[test]
    fn range_counts_are_correct_at_every_depth() {
        let mut tree = Tree::with_capacity(5_000);
        let tokens = [0, 1, u64::MAX / 3, u64::MAX / 2, u64::MAX - 1, u64::MAX];
        for token in tokens {
            tree.update(token, None, Some(u128::from(token) << 64 | 1));
        }
        tree.verify().unwrap();
        for bits in 0..=tree.leaf_bits() {
            for token in tokens {
                let prefix = TokenPrefix::containing(token, bits);
                let tokens_in_range = tokens.iter().filter(|token| prefix.contains(**token));
                assert_eq!(tree.range(prefix).unwrap().count, tokens_in_range.count() as u64);
            }
        }
        assert_eq!(
            tree.range(TokenPrefix::containing(0, tree.leaf_bits() + 1)),
            Err(SnapshotError::OutOfRange)
        );
    }

    #[test]
    fn first_and_last_tokens_of_prefix_are_correct() {
        assert_eq!((TokenPrefix::ROOT.first_token(), TokenPrefix::ROOT.last_token()), (0, u64::MAX));
        let single_token = TokenPrefix::new(64, 5).unwrap();
        assert_eq!((single_token.first_token(), single_token.last_token()), (5, 5));
        let last = TokenPrefix::new(4, 15).unwrap();
        assert_eq!((last.first_token(), last.last_token()), (0xF << 60, u64::MAX));
        assert!(last.contains(u64::MAX) && !last.contains(0));
        assert_eq!(TokenPrefix::new(4, 16), None);
        assert_eq!(TokenPrefix::new(65, 0), None);
    }

    #[test]
    fn children_partition_their_parent() {
        let parent = TokenPrefix::new(3, 5).unwrap();
        let children: Vec<TokenPrefix> = parent.children(5).collect();
        assert_eq!(children.len(), 4);
        assert_eq!(children.first().unwrap().first_token(), parent.first_token());
        assert_eq!(children.last().unwrap().last_token(), parent.last_token());
        assert!(children.windows(2).all(|pair| pair[0].last_token() + 1 == pair[1].first_token()));
        assert_eq!(parent.children(3).collect::<Vec<_>>(), vec![parent]);
        assert_eq!(parent.children(2).count(), 0);
        assert_eq!(parent.children(65).count(), 0);
        assert_eq!(TokenPrefix::new(64, 9).unwrap().children(64).count(), 1);
    }

    #[test]
    fn range_delta_is_reversible() {
        let start = RangeDigest { count: 3, sum: u128::MAX - 1 };
        let insert_delta = RangeDigest::delta(None, Some(7));
        assert_eq!(start.add(insert_delta), RangeDigest { count: 4, sum: 5 });
        assert_eq!(start.add(insert_delta).add(RangeDigest::delta(Some(7), None)), start);
        assert!(RangeDigest::delta(Some(7), Some(7)).is_zero());
    }

    #[test]
    fn root_hash_depends_on_key_sum_and_count() {
        let digest = RangeDigest { count: 1, sum: 2 };
        let hash = digest.root_hash(&[1; 32]);
        assert_ne!(hash, digest.root_hash(&[2; 32]));
        assert_ne!(hash, RangeDigest { count: 2, sum: 2 }.root_hash(&[1; 32]));
        assert_ne!(hash, RangeDigest { count: 1, sum: 3 }.root_hash(&[1; 32]));
    }
}
