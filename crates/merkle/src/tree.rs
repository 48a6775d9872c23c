//! The range tree: every level a flat array of additive digests, an update one addition a level.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::estimator::DiffEstimator;
use crate::sketch::{Sketch, SketchCells};
use crate::snapshot::{SnapshotError, TreeSummary};

/// The fewest bits the leaves of a tree have.
pub const LEAF_BITS_MIN: u8 = 4;
/// The most bits the leaves of a tree have; enough for 50 thousand million keys.
pub const LEAF_BITS_MAX: u8 = 32;
/// Keys a leaf, on average, above which a tree wants to grow. Growing halves it.
pub const KEYS_PER_LEAF_MAX: u64 = 12;

/// Keys that a tree makes room for before they come, at most: others say how many will. The memory is touched only as it is used.
const EXPECTED_KEYS_MAX: u64 = 1 << 24;

/// Bits from one kept level to the next: the token space is cut 16 ways at each.
const LEVEL_BITS: u8 = 4;

/// Bits of the leaves that suit so many keys.
fn leaf_bits_for(key_count: u64) -> u8 {
    let fits = |bits: &u8| key_count <= KEYS_PER_LEAF_MAX << bits;
    (LEAF_BITS_MIN..LEAF_BITS_MAX).find(fits).unwrap_or(LEAF_BITS_MAX)
}

/// Digests of token ranges at 4, 8, 12, ... bits and at the leaves, over all entries of a store, and a sketch of them.
///
/// The tree cannot know what is stored: whoever changes an entry must call [`Tree::update`] in the same critical
/// section. Memory is about 30 bytes a leaf and 36 for its cells of the sketch, which at 6 to 12 keys a leaf is 5.5 to
/// 11 bytes a key. A tree grows, and shrinks where most of its keys have gone, in steps that whoever keeps it takes.
#[derive(Clone, Debug)]
pub struct Tree {
    pub(crate) root: RangeDigest,
    estimator: DiffEstimator,
    pub(crate) sketch: Sketch,
    inner_levels: Vec<Level>,
    pub(crate) leaves: Level,
    resize: Option<Resize>,
    /// The fewest bits that leaves keep for keys to come.
    leaf_bits_floor: u8,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree::new()
    }
}

impl Tree {
    /// An empty tree of the least size.
    pub fn new() -> Tree {
        Tree::with_leaf_bits(LEAF_BITS_MIN)
    }

    /// An empty tree of the size that suits `expected` keys, so that filling it needs no growth.
    pub fn with_capacity(expected_keys: u64) -> Tree {
        Tree::with_leaf_bits(leaf_bits_for(expected_keys))
    }

    /// So many keys are about to come, some millions at most: an empty tree takes the size that suits them, and no tree
    /// shrinks below it. 0 ends that.
    pub fn set_expected_keys(&mut self, key_count: u64) {
        let leaf_bits = leaf_bits_for(key_count.min(EXPECTED_KEYS_MAX));
        if self.root.is_zero() && self.resize.is_none() && self.leaf_bits() < leaf_bits {
            *self = Tree::with_leaf_bits(leaf_bits);
        }
        self.leaf_bits_floor = leaf_bits;
    }

    fn with_leaf_bits(leaf_bits: u8) -> Tree {
        let inner_levels = (LEVEL_BITS..leaf_bits).step_by(usize::from(LEVEL_BITS)).map(Level::new).collect();
        Tree {
            root: RangeDigest::ZERO,
            estimator: DiffEstimator::default(),
            sketch: Sketch::new(leaf_bits),
            inner_levels,
            leaves: Level::new(leaf_bits),
            resize: None,
            leaf_bits_floor: LEAF_BITS_MIN,
        }
    }

    /// Takes in that the entry of a key at `token` went from digest `old` to `new`; `None` stands for no entry, so
    /// this is an insert, an update or a removal. `old` must be what the tree was last told for that key.
    pub fn update(&mut self, token: u64, old: Option<u128>, new: Option<u128>) {
        let delta = RangeDigest::delta(old, new);
        if delta.is_zero() {
            return;
        }
        self.root = self.root.add(delta);
        self.estimator.update(token, old, new);
        for level in &mut self.inner_levels {
            level.add(token, delta);
        }
        self.leaves.add(token, delta);
        let new_cells = self.resize.as_mut().and_then(|resize| resize.update(token, delta));
        self.sketch.update(token, old, new, new_cells);
    }

    /// The digest of everything.
    pub fn root(&self) -> RangeDigest {
        self.root
    }

    /// Bits of a leaf's prefix: there are 2^leaf_bits leaves.
    pub fn leaf_bits(&self) -> u8 {
        self.leaves.bits()
    }

    /// What an opening message says of this tree as it is now.
    pub fn tree_summary(&self) -> TreeSummary {
        TreeSummary { root: self.root, leaf_bits: self.leaf_bits(), estimator: self.estimator }
    }

    /// The digest of a range. At most eight slots of one level are added up for it.
    ///
    /// # Errors
    /// [`SnapshotError::TooDeep`] when the prefix has more bits than the leaves.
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
            .ok_or(SnapshotError::TooDeep)?;
        let extra_bits = level.bits() - prefix.bits();
        Ok(level.sum_ranges((prefix.value() << extra_bits) as usize, 1 << extra_bits))
    }

    /// Cells `from..to` of the sketch as it is now, as far as they are kept: three for each leaf.
    pub fn cells(&self, from: usize, to: usize) -> SketchCells {
        self.sketch.copy_range(from, to)
    }

    /// Bytes of memory that levels and cells hold.
    pub fn memory_bytes(&self) -> usize {
        let level_bytes =
            self.inner_levels.iter().chain([&self.leaves]).map(Level::memory_bytes).sum::<usize>();
        level_bytes + self.sketch.memory_bytes() + self.resize.as_ref().map_or(0, Resize::memory_bytes)
    }
}

// Growth of the tree without a pause: new leaves are filled in steps while the tree goes on working. It shrinks in the
// same way, where most of what it held has gone.
//
// Leaves double, one bit at a time: that needs as much new memory as there is, filled a few entries with each write, so no
// write ever waits for it.

/// Keys a leaf, on average, under which a tree should shrink, which doubles it. Far enough from [`KEYS_PER_LEAF_MAX`]
/// that a tree does not grow and shrink in turns.
const KEYS_PER_LEAF_MIN: u64 = 3;

/// The leaves to come, of one bit more or less, and the cells to come. They hold every entry whose token lies under
/// `cursor`.
#[derive(Clone, Debug)]
struct Resize {
    leaves: Level,
    cells: SketchCells,
    cursor: u64,
}

impl Resize {
    /// A change under the cursor has been read already, so it goes to the new leaves and, by who called this, to the
    /// new cells too; above it, it will be read.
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

    /// Compares each leaf of the coarser of two levels that ends between the cursor and the next one with the two of
    /// the finer level.
    fn verify_leaves(&self, old_leaves: &Level, next_cursor: Option<u64>) -> Result<(), ResizeError> {
        let (coarse, fine) = if self.leaves.bits() > old_leaves.bits() {
            (old_leaves, &self.leaves)
        } else {
            (&self.leaves, old_leaves)
        };
        let end = next_cursor.map_or(coarse.range_count(), |next| coarse.slot(next));
        for slot in coarse.slot(self.cursor)..end {
            if coarse.sum_ranges(slot, 1) != fine.sum_ranges(2 * slot, 2) {
                return Err(ResizeError::Drifted { bits: coarse.bits(), value: slot as u64 });
            }
        }
        Ok(())
    }
}

/// Why a step of growth was refused. The growth is given up and the tree is as it was without it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ResizeError {
    /// Neither [`Tree::start_growing`] nor [`Tree::start_shrinking`] was called, or an earlier step failed or ended it.
    #[error("the tree is not growing")]
    NotResizing,
    /// The batch is not in token order, or leaves the part of the token space it should cover, or covers nothing.
    #[error("the batch at token {token:016x} does not go on from where the last one ended")]
    OutOfOrder {
        /// The token at fault: one in the batch, or the next cursor.
        token: u64,
    },
    /// What the store holds in a range is not what the tree was told of it.
    #[error("the tree has drifted from the data in the range {value:x} of {bits} bits")]
    Drifted {
        /// Bits of the range's prefix.
        bits: u8,
        /// The range's prefix.
        value: u64,
    },
}

impl Tree {
    /// True when there are too many keys a leaf and no growth is under way.
    pub fn should_grow(&self) -> bool {
        let capacity = KEYS_PER_LEAF_MAX << self.leaf_bits();
        self.resize.is_none() && self.root.count > capacity && self.leaf_bits() < LEAF_BITS_MAX
    }

    /// Begins to grow the leaves by one bit. No effect when growth is under way or the leaves have their most bits.
    pub fn start_growing(&mut self) {
        if self.resize.is_none() && self.leaf_bits() < LEAF_BITS_MAX {
            let leaf_bits = self.leaf_bits() + 1;
            let cells = self.sketch.chunk_for_grow(leaf_bits);
            self.resize = Some(Resize { leaves: Level::new(leaf_bits), cells, cursor: 0 });
        }
    }

    /// True when leaves hold so few keys that half as many would do, and neither growth nor shrinking is under way.
    pub fn should_shrink(&self) -> bool {
        self.resize.is_none()
            && self.leaf_bits() > self.leaf_bits_floor
            && self.root.count < KEYS_PER_LEAF_MIN << self.leaf_bits()
    }

    /// Begins to shrink the leaves by one bit, in the steps of growth. No effect when growth or shrinking is under
    /// way, or the leaves have their fewest bits.
    ///
    /// Whoever holds a frozen view of more leaves than there are in the end has lost it: take the last step when no
    /// view is open.
    pub fn start_shrinking(&mut self) {
        if self.resize.is_none() && self.leaf_bits() > LEAF_BITS_MIN {
            let leaf_bits = self.leaf_bits() - 1;
            let cells = self.sketch.chunk_for_shrink(leaf_bits);
            self.resize = Some(Resize { leaves: Level::new(leaf_bits), cells, cursor: 0 });
        }
    }

    /// Whether the steps of growth under way make fewer leaves.
    pub fn is_shrinking(&self) -> bool {
        self.resize.as_ref().is_some_and(|resize| resize.leaves.bits() < self.leaf_bits())
    }

    /// The token from which the next step must read; `None` when the tree is neither growing nor shrinking.
    pub fn resize_cursor(&self) -> Option<u64> {
        self.resize.as_ref().map(|resize| resize.cursor)
    }

    /// Fills in the next part of the new leaves. `batch` is (token, digest) of all entries, as they are now, from
    /// [`Tree::resize_cursor`] up to but without `next_cursor`, in token order; `None` stands for the end of the
    /// token space. Several keys of one token belong in one batch. Returns true when the tree has grown, or shrunk.
    ///
    /// Every old leaf that has been passed is compared with the new ones that replace it.
    ///
    /// # Errors
    /// See [`ResizeError`]. After an error the tree is not growing and otherwise unchanged.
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

    /// The new leaves take their place; the old ones stay as a level if they lie at a kept depth.
    fn install_grown_leaves(&mut self, leaves: Level) {
        let old_leaves = std::mem::replace(&mut self.leaves, leaves);
        if old_leaves.bits().is_multiple_of(LEAF_BITS_MIN) {
            self.inner_levels.push(old_leaves);
        }
    }

    /// A kept level of as many bits says the same as the new leaves, which take its place.
    fn install_shrunk_leaves(&mut self, resize: Resize) {
        let bits = resize.leaves.bits();
        self.leaves = resize.leaves;
        self.inner_levels.pop_if(|level| level.bits() == bits);
        self.sketch.finish_shrink(resize.cells, bits);
    }
}

// One level of the tree: a flat array with a digest for every range of so many bits.

/// Digests of all 2^bits ranges. Sums and counts lie apart, and counts are 32 bits wide, so that a range takes 20
/// bytes; a range would need four billion entries before its count wrapped.
#[derive(Clone, Debug)]
pub(crate) struct Level {
    bits: u8,
    sums: Vec<u128>,
    counts: Vec<u32>,
}

impl Level {
    /// All ranges empty. `bits` lies in 1..=32. The zeroed memory is touched only as it is used.
    pub(crate) fn new(bits: u8) -> Level {
        let range_count = 1_usize << bits;
        Level { bits, sums: vec![0; range_count], counts: vec![0; range_count] }
    }

    pub(crate) fn bits(&self) -> u8 {
        self.bits
    }

    pub(crate) fn range_count(&self) -> usize {
        self.sums.len()
    }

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

    /// The digest of `ranges` neighbouring ranges from `slot` on; those past the end count as empty.
    fn sum_ranges(&self, slot: usize, range_count: usize) -> RangeDigest {
        let end = slot.saturating_add(range_count);
        let sums = self.sums.get(slot..end).unwrap_or(&[]);
        let counts = self.counts.get(slot..end).unwrap_or(&[]);
        RangeDigest {
            count: counts.iter().map(|count| u64::from(*count)).sum(),
            sum: sums.iter().fold(0, |total: u128, sum| total.wrapping_add(*sum)),
        }
    }

    /// Bytes of memory held.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.sums.len() * (size_of::<u128>() + size_of::<u32>())
    }
}

// A token range named by the bits its tokens begin with.

/// The range of all tokens whose first `bits` bits (0 to 64) are `value`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct TokenPrefix {
    bits: u8,
    value: u64,
}

impl TokenPrefix {
    /// The whole token space.
    pub const ROOT: TokenPrefix = TokenPrefix { bits: 0, value: 0 };

    /// The range whose tokens begin with the low `bits` bits of `value`.
    /// `None` when `bits` is over 64 or `value` needs more than `bits` bits.
    pub fn new(bits: u8, value: u64) -> Option<TokenPrefix> {
        let fits = match bits {
            0..=63 => value >> bits == 0,
            64 => true,
            _ => false,
        };
        fits.then_some(TokenPrefix { bits, value })
    }

    /// The range of `bits` bits (more than 64 count as 64) that holds `token`.
    pub fn containing(token: u64, bits: u8) -> TokenPrefix {
        let bits = bits.min(64);
        TokenPrefix { bits, value: shift_right(token, 64 - bits) }
    }

    /// How many leading bits are fixed, 0 to 64.
    pub fn bits(&self) -> u8 {
        self.bits
    }

    /// The fixed bits, as a number under 2^bits.
    pub fn value(&self) -> u64 {
        self.value
    }

    /// The least token in the range.
    pub fn first_token(&self) -> u64 {
        shift_left(self.value, 64 - self.bits)
    }

    /// The greatest token in the range.
    pub fn last_token(&self) -> u64 {
        self.first_token() | shift_right(u64::MAX, self.bits)
    }

    /// True when the range holds `token`.
    pub fn contains(&self, token: u64) -> bool {
        TokenPrefix::containing(token, self.bits) == *self
    }

    /// The ranges of `bits` bits that make up this one, in token order. Nothing when `bits` is less than this
    /// range's own or over 64. There are 2^(bits - own bits) of them.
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
            .ok_or_else(|| serde::de::Error::custom("a prefix whose value does not fit its bits"))
    }
}

/// `value << by`, where a shift by 64 gives 0 instead of being an error.
fn shift_left(value: u64, shift: u8) -> u64 {
    value.checked_shl(u32::from(shift)).unwrap_or(0)
}

/// `value >> by`, where a shift by 64 gives 0 instead of being an error.
fn shift_right(value: u64, shift: u8) -> u64 {
    value.checked_shr(u32::from(shift)).unwrap_or(0)
}

// The additive digest of a range.

/// How many entries a token range holds, and the wrapping sum of their digests.
///
/// It depends on the data alone, never on the order of writes or the depth of a tree. All arithmetic wraps, so a
/// difference of two digests is a digest too. The sum never leaves the members of a cluster: people and tools see
/// [`RangeDigest::root_hash`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeDigest {
    /// Number of entries, modulo 2^64.
    pub count: u64,
    /// Sum of the entries' digests, modulo 2^128.
    #[serde(with = "raw_sum")]
    pub sum: u128,
}

impl RangeDigest {
    /// The digest of an empty range.
    pub const ZERO: RangeDigest = RangeDigest { count: 0, sum: 0 };

    /// The digest of a range that holds exactly one entry, whose digest is given.
    pub fn from_entry(digest: u128) -> RangeDigest {
        RangeDigest { count: 1, sum: digest }
    }

    /// What a range changes by when one entry goes from `old` to `new`; `None` stands for no entry.
    pub fn delta(old: Option<u128>, new: Option<u128>) -> RangeDigest {
        let to_range_digest = |entry: Option<u128>| entry.map_or(RangeDigest::ZERO, RangeDigest::from_entry);
        to_range_digest(new).sub(to_range_digest(old))
    }

    /// The digest of two disjoint ranges together.
    #[must_use]
    #[expect(
        clippy::should_implement_trait,
        reason = "the sum wraps by design, which an operator would hide"
    )]
    pub fn add(self, other: RangeDigest) -> RangeDigest {
        RangeDigest { count: self.count.wrapping_add(other.count), sum: self.sum.wrapping_add(other.sum) }
    }

    /// What is left of this range when `other`, a part of it, is taken out.
    #[must_use]
    #[expect(
        clippy::should_implement_trait,
        reason = "the difference wraps by design, which an operator would hide"
    )]
    pub fn sub(self, other: RangeDigest) -> RangeDigest {
        RangeDigest { count: self.count.wrapping_sub(other.count), sum: self.sum.wrapping_sub(other.sum) }
    }

    /// True for the digest of an empty range.
    pub fn is_zero(&self) -> bool {
        *self == RangeDigest::ZERO
    }

    /// The 16 bytes that people and tools are shown in place of the sum: keyed BLAKE3 over sum and count, cut short.
    /// Who could read many sums could solve for a forgery; a keyed hash of them gives nothing away.
    pub fn root_hash(&self, key: &[u8; 32]) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new_keyed(key);
        hasher.update(&self.sum.to_le_bytes());
        hasher.update(&self.count.to_le_bytes());
        let mut hash = [0; 16];
        hasher.finalize_xof().fill(&mut hash);
        hash
    }
}

// The invariant of the tree, for tests, drills and tools.

/// Two levels of a tree that do not tell the same story. It can only come from a defect or from bad memory.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the range {value:x} of {bits} bits is {stored:?}, but the leaves under it add up to {computed:?}")]
pub struct DriftError {
    /// Bits of the range's prefix; 0 for the root.
    pub bits: u8,
    /// The range's prefix.
    pub value: u64,
    /// What the tree keeps for the range.
    pub stored: RangeDigest,
    /// What the leaves add up to.
    pub computed: RangeDigest,
}

impl Tree {
    /// Adds up the leaves and compares every level and the root with them. Time is proportional to the leaves.
    ///
    /// # Errors
    /// The first range, from the root down, whose digest is not the sum of its leaves. The tree is not changed.
    pub fn verify(&self) -> Result<(), DriftError> {
        verify_range(0, 0, self.root, self.leaves.sum_ranges(0, self.leaves.range_count()))?;
        self.inner_levels.iter().try_for_each(|level| self.verify_level(level))
    }

    fn verify_level(&self, level: &Level) -> Result<(), DriftError> {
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

fn verify_range(bits: u8, value: u64, stored: RangeDigest, computed: RangeDigest) -> Result<(), DriftError> {
    if stored == computed { Ok(()) } else { Err(DriftError { bits, value, stored, computed }) }
}

/// A sum as its 16 bytes: a variable-length number would take 17 of them.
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
        // Where leaves hold the fewest keys.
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
                let inside = tokens.iter().filter(|token| prefix.contains(**token));
                assert_eq!(tree.range(prefix).unwrap().count, inside.count() as u64);
            }
        }
        assert_eq!(tree.range(TokenPrefix::containing(0, tree.leaf_bits() + 1)), Err(SnapshotError::TooDeep));
    }

    #[test]
    fn prefix_bounds_are_correct_at_both_ends() {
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
