//! The sketch: a keyed rateless IBLT (invertible Bloom lookup table) of all entries. It is an array of cells.
//! Any sufficiently long prefix of the array reveals the differences between two stores.
//!
//! The design follows Yang, Gilad and Alizadeh, "Practical Rateless Set Reconciliation" (SIGCOMM 2024). In
//! the paper, a changed key would be two items: the old version and the new one. Here it is one item, whose
//! value changes.
//!
//! More precisely, an item is a *unit*: a small contiguous range of tokens (key hash positions), which
//! usually contains at most one key. Each unit has a number k and a value v, which is its entry's digest
//! mapped into a prime field. The unit adds (v, kv, k²v) to some of the cells. A pseudorandom *index
//! sequence*, derived from k, selects those cells.
//!
//! Cells are linear, so subtracting a peer's cells leaves only the units that differ. A *pure* cell contains
//! exactly one unit, and reveals that unit's k and v. *Peeling* subtracts the revealed unit from all of its
//! cells, which may make other cells pure.

mod decoder;
mod field;
mod occupancy;
mod packing;
mod sequence;
mod unit;

pub use self::decoder::{DecodeStatus, SketchDecoder};
pub use self::field::SketchField;
use self::field::{P24, P30, add, mul};
pub(crate) use self::occupancy::{PriorEstimate, UnitCountEstimate};
pub use self::packing::{pack_cells, unpack_cells};
use self::sequence::IndexSequence;
pub(crate) use self::unit::unit_token_range;
use self::unit::{token_to_unit, value_delta};

/// The number of cells per leaf of the Merkle tree. A leaf has 6 to 12 keys, so there is one cell for every
/// two to four keys. That is enough to decode the difference if up to a fifth of the keys differ.
const CELLS_PER_LEAF: usize = 3;

/// Returns the number of cells for a tree with `2^leaf_bits` leaves. The cell count and the prime field both
/// depend only on `leaf_bits`. Two nodes exchange that value at the start of a session, so they need no
/// further negotiation.
pub fn sketch_cell_count(leaf_bits: u8) -> usize {
    CELLS_PER_LEAF << leaf_bits
}

/// A contiguous range of cells of a sketch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SketchCells {
    field: SketchField,
    start: usize,
    cells: Vec<[u32; 3]>,
}

impl SketchCells {
    /// Creates cells `start..end` for an empty store. The operating system commits the zeroed memory only
    /// when the cells are first written.
    pub fn empty(field: SketchField, start: usize, end: usize) -> SketchCells {
        SketchCells { field, start, cells: vec![[0; 3]; end.saturating_sub(start)] }
    }

    /// Returns the prime field that the cells use.
    pub fn field(&self) -> SketchField {
        self.field
    }

    /// Returns the index of the first cell.
    pub fn start(&self) -> usize {
        self.start
    }

    /// Returns the index after the last cell.
    pub fn end(&self) -> usize {
        self.start + self.cells.len()
    }

    /// Returns the cells. Each consists of three field elements.
    pub fn as_slice(&self) -> &[[u32; 3]] {
        &self.cells
    }

    /// Records that the digest of a key at `token` changed from `old` to `new`. `None` means that there is no
    /// entry.
    pub fn update(&mut self, token: u64, old: Option<u128>, new: Option<u128>) {
        let unit = token_to_unit(token, self.field);
        match self.field {
            SketchField::Small => self.apply(Contribution::<P24>::from_update(unit, old, new)),
            SketchField::Large => self.apply(Contribution::<P30>::from_update(unit, old, new)),
        }
    }

    fn apply<const P: u64>(&mut self, contribution: Option<Contribution<P>>) {
        if let Some(mut contribution) = contribution {
            contribution.add_to(self);
        }
    }

    /// Subtracts another store's cells at the same indices, element by element, and returns the difference.
    pub fn subtract(mut self, remote: &[[u32; 3]]) -> Vec<[u32; 3]> {
        let prime = self.field.prime() as u32;
        for (local, remote) in self.cells.iter_mut().flatten().zip(remote.iter().flatten()) {
            let difference = local.wrapping_sub(*remote);
            *local = if *local >= *remote { difference } else { difference.wrapping_add(prime) };
        }
        self.cells
    }
}

/// What one unit adds to each of its cells, with a cursor over the indices of those cells. `P` is the prime
/// of the field: `P24` (24 bits) or `P30` (30 bits).
struct Contribution<const P: u64> {
    indices: IndexSequence,
    /// The triple (v, kv, k²v) for unit k with value v: the zeroth, first and second moment of k.
    moments: [u32; 3],
}

impl<const P: u64> Contribution<P> {
    fn new(unit: u32, value: u32) -> Contribution<P> {
        let first_moment = mul::<P>(unit, value);
        Contribution {
            indices: IndexSequence::for_unit(unit),
            moments: [value, first_moment, mul::<P>(unit, first_moment)],
        }
    }

    /// Returns the contribution of an update, or `None` if the unit's value in the field does not change.
    fn from_update(unit: u32, old: Option<u128>, new: Option<u128>) -> Option<Contribution<P>> {
        let value = value_delta::<P>(old, new);
        (value != 0).then(|| Contribution::new(unit, value))
    }

    /// Adds the contribution to the unit's cells that lie in `chunk`, one range of the sketch. Successive
    /// calls must pass chunks in ascending order.
    fn add_to(&mut self, chunk: &mut SketchCells) {
        let start = chunk.start as u64;
        while self.indices.index() < start {
            self.indices.advance();
        }
        while self.add_to_current_cell(chunk) {
            self.indices.advance();
        }
    }

    /// Adds the contribution to the current cell. Returns false if that cell is not in `chunk`.
    #[inline]
    fn add_to_current_cell(&self, chunk: &mut SketchCells) -> bool {
        let Some(cell) = chunk.cells.get_mut((self.indices.index() - chunk.start as u64) as usize) else {
            return false;
        };
        for (element, moment) in cell.iter_mut().zip(self.moments) {
            *element = add::<P>(*element, moment);
        }
        true
    }

    /// Calls [`Contribution::add_to`] for each contribution. All earlier chunks must already have been passed.
    ///
    /// Each index of a sequence takes several square roots and depends on the previous one. Advancing all sequences
    /// in rounds lets the processor overlap their arithmetic and their cache misses.
    fn add_all_to(mut contributions: &mut [Self], chunk: &mut SketchCells) {
        let end = chunk.end() as u64;
        while !contributions.is_empty() {
            // Move the unfinished sequences to the front, without a branch that would often be mispredicted.
            let mut unfinished = 0;
            for position in 0..contributions.len() {
                let is_unfinished =
                    contributions.get(position).is_some_and(|next| next.indices.index() < end);
                contributions.swap(unfinished, position);
                unfinished += usize::from(is_unfinished);
            }
            contributions = contributions.split_at_mut(unfinished).0;
            // The additions have a loop of their own, because more cache misses overlap in a short loop.
            for contribution in &*contributions {
                contribution.add_to_current_cell(chunk);
            }
            contributions.iter_mut().for_each(|contribution| contribution.indices.advance());
        }
    }
}

/// A change of the digest of a key: its token, the old digest and the new one. `None` means that there is no entry.
pub type DigestUpdate = (u64, Option<u128>, Option<u128>);

/// The number of updates whose sequences are advanced together. Their state fits in the L1 cache.
const INTERLEAVED_UPDATES: usize = 256;

/// All cells of a tree's sketch, stored as consecutive *chunks*. When the tree grows, the sketch appends a
/// chunk, so it never copies existing cells.
#[derive(Clone, Debug)]
pub(crate) struct Sketch {
    field: SketchField,
    chunks: Vec<SketchCells>,
}

impl Sketch {
    pub(crate) fn new(leaf_bits: u8) -> Sketch {
        let field = SketchField::for_leaf_bits(leaf_bits);
        Sketch { field, chunks: vec![SketchCells::empty(field, 0, sketch_cell_count(leaf_bits))] }
    }

    /// Creates the sketch of a tree with `2^leaf_bits` leaves from all of its cells.
    pub(crate) fn from_cells(leaf_bits: u8, cells: Vec<[u32; 3]>) -> Sketch {
        let field = SketchField::for_leaf_bits(leaf_bits);
        Sketch { field, chunks: vec![SketchCells { field, start: 0, cells }] }
    }

    /// Adds the entries of a sketch of the same size.
    pub(crate) fn add_sketch(&mut self, other: &Sketch) {
        let add = match self.field {
            SketchField::Small => add::<P24>,
            SketchField::Large => add::<P30>,
        };
        let elements = self.chunks.iter_mut().flat_map(|chunk| &mut chunk.cells).flatten();
        for (element, addend) in elements.zip(other.cells().flatten()) {
            *element = add(*element, *addend);
        }
    }

    pub(crate) fn cells(&self) -> impl Iterator<Item = &[u32; 3]> {
        self.chunks.iter().flat_map(SketchCells::as_slice)
    }

    pub(crate) fn field(&self) -> SketchField {
        self.field
    }

    /// Records a changed digest. While the tree is being resized, `new_chunk` is the chunk that is being
    /// filled. The caller passes that chunk only if the resize has already scanned past `token`. Otherwise
    /// the resize will see the new digest itself.
    pub(crate) fn update(
        &mut self,
        token: u64,
        old: Option<u128>,
        new: Option<u128>,
        new_chunk: Option<&mut SketchCells>,
    ) {
        // If the resize switches to another prime field, the new chunk has different units and starts at
        // index 0. It therefore needs its own contribution.
        let new_chunk = match new_chunk {
            Some(cells) if cells.field != self.field => {
                cells.update(token, old, new);
                None
            }
            new_chunk => new_chunk,
        };
        let unit = token_to_unit(token, self.field);
        match self.field {
            SketchField::Small => self.apply(Contribution::<P24>::from_update(unit, old, new), new_chunk),
            SketchField::Large => self.apply(Contribution::<P30>::from_update(unit, old, new), new_chunk),
        }
    }

    fn apply<const P: u64>(
        &mut self,
        contribution: Option<Contribution<P>>,
        new_chunk: Option<&mut SketchCells>,
    ) {
        let Some(mut contribution) = contribution else { return };
        self.chunks.iter_mut().chain(new_chunk).for_each(|chunk| contribution.add_to(chunk));
    }

    /// Records many changed digests, while the tree is not being resized.
    pub(crate) fn update_many(&mut self, updates: &[DigestUpdate]) {
        for updates in updates.chunks(INTERLEAVED_UPDATES) {
            match self.field {
                SketchField::Small => self.apply_interleaved::<P24>(updates),
                SketchField::Large => self.apply_interleaved::<P30>(updates),
            }
        }
    }

    fn apply_interleaved<const P: u64>(&mut self, updates: &[DigestUpdate]) {
        let to_contribution = |(token, old, new): &DigestUpdate| {
            Contribution::<P>::from_update(token_to_unit(*token, self.field), *old, *new)
        };
        // The two kinds of sequences take different branches, which are predictable only if they are kept apart.
        let (dense, sparse): (Vec<_>, Vec<_>) = updates
            .iter()
            .filter_map(to_contribution)
            .partition(|contribution| contribution.indices.is_dense());
        for mut contributions in [dense, sparse] {
            self.chunks.iter_mut().for_each(|chunk| Contribution::add_all_to(&mut contributions, chunk));
        }
    }

    /// Returns the empty chunk to fill when the tree grows to `leaf_bits`. It covers only the additional
    /// cells if the field stays the same, and all cells otherwise.
    pub(crate) fn chunk_for_grow(&self, leaf_bits: u8) -> SketchCells {
        let field = SketchField::for_leaf_bits(leaf_bits);
        let start = if field == self.field { self.len() } else { 0 };
        SketchCells::empty(field, start, sketch_cell_count(leaf_bits))
    }

    /// Installs a chunk from [`Sketch::chunk_for_grow`] after it has been filled.
    pub(crate) fn install_chunk(&mut self, chunk: SketchCells) {
        if chunk.field != self.field {
            self.field = chunk.field;
            self.chunks.clear();
        }
        self.chunks.push(chunk);
    }

    /// Returns the empty chunk to fill when the tree shrinks to `leaf_bits`. It has no cells if the field
    /// stays the same, and covers all cells otherwise.
    pub(crate) fn chunk_for_shrink(&self, leaf_bits: u8) -> SketchCells {
        let field = SketchField::for_leaf_bits(leaf_bits);
        SketchCells::empty(field, 0, if field == self.field { 0 } else { sketch_cell_count(leaf_bits) })
    }

    /// Completes a shrink with the filled chunk from [`Sketch::chunk_for_shrink`]. Any prefix of a sketch is
    /// itself a sketch, so the cells are just truncated if the field stays the same.
    pub(crate) fn finish_shrink(&mut self, cells: SketchCells, leaf_bits: u8) {
        if cells.field != self.field {
            self.install_chunk(cells);
            return;
        }
        let cell_count = sketch_cell_count(leaf_bits);
        self.chunks.retain(|chunk| chunk.start < cell_count);
        if let Some(last) = self.chunks.last_mut() {
            last.cells.truncate(cell_count - last.start);
            last.cells.shrink_to_fit();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.chunks.last().map_or(0, SketchCells::end)
    }

    /// Returns a copy of cells `start..end`, truncated to the length of the sketch.
    pub(crate) fn copy_range(&self, start: usize, end: usize) -> SketchCells {
        let end = end.min(self.len());
        let mut copied = Vec::with_capacity(end.saturating_sub(start));
        for chunk in &self.chunks {
            let start_offset = start.max(chunk.start).min(chunk.end()) - chunk.start;
            let end_offset = end.clamp(chunk.start, chunk.end()) - chunk.start;
            copied.extend_from_slice(chunk.cells.get(start_offset..end_offset).unwrap_or(&[]));
        }
        SketchCells { field: self.field, start, cells: copied }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.len() * size_of::<[u32; 3]>()
    }
}

/// A copy of the sketch's current (*live*) cells, with the changes that roll them back to a snapshot. Rolling
/// back costs about half a microsecond per change, so the caller does it after releasing the store's lock.
#[derive(Clone, Debug)]
pub struct SnapshotCells {
    live: SketchCells,
    /// Pairs of a unit and the delta to add to its value.
    undo_deltas: Vec<(u32, u32)>,
}

impl SnapshotCells {
    pub(crate) fn new(live: SketchCells) -> SnapshotCells {
        SnapshotCells { live, undo_deltas: Vec::new() }
    }

    /// Records that the digest of the entry at `token` has changed since the snapshot.
    pub(crate) fn record_change(
        &mut self,
        token: u64,
        snapshot_digest: Option<u128>,
        live_digest: Option<u128>,
    ) {
        let delta = match self.live.field {
            SketchField::Small => value_delta::<P24>(live_digest, snapshot_digest),
            SketchField::Large => value_delta::<P30>(live_digest, snapshot_digest),
        };
        self.undo_deltas.push((token_to_unit(token, self.live.field), delta));
    }

    /// Returns the cells as of the snapshot.
    pub fn roll_back(self) -> SketchCells {
        let SnapshotCells { live: mut cells, undo_deltas } = self;
        for (unit, delta) in undo_deltas {
            match cells.field {
                SketchField::Small => Contribution::<P24>::new(unit, delta).add_to(&mut cells),
                SketchField::Large => Contribution::<P30>::new(unit, delta).add_to(&mut cells),
            }
        }
        cells
    }
}
