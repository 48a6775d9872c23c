//! The sketch: a keyed rateless IBLT (invertible Bloom lookup table) of all entries. It is an array of cells,
//! and any sufficiently long prefix of it reveals the differences between two stores.
//!
//! The design follows Yang, Gilad and Alizadeh, "Practical Rateless Set Reconciliation" (SIGCOMM 2024), but
//! an item is a key rather than a version of a key. More precisely, an item is a *unit*: a small contiguous
//! range of tokens (key hash positions), which usually contains at most one key. The value v of unit k is its
//! entry's digest, mapped into a prime field. The unit adds (v, kv, k²v) to each cell in its pseudorandom
//! index sequence.
//!
//! Cells are linear, so subtracting a peer's cells leaves only the units that differ. A *pure* cell contains
//! exactly one unit and reveals it. *Peeling* that unit, which subtracts it from all of its cells, may make
//! other cells pure.

use std::fmt;

/// The number of cells per leaf of the Merkle tree. At 6 to 12 keys per leaf, this gives a quarter to half as
/// many cells as keys, which is enough to decode a difference of a fifth of the keys.
const CELLS_PER_LEAF: usize = 3;

/// Returns the number of cells for a tree with `2^leaf_bits` leaves. The cell count and the field both depend
/// only on `leaf_bits`, so two nodes can derive them from their tree summaries without negotiation.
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
    /// Creates cells `start..end` for an empty store. The zeroed memory is touched only when it is used.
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

/// The values that one unit adds to each of its cells, and the position reached in its index sequence.
struct Contribution<const P: u64> {
    indices: IndexSequence,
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

    /// Adds the contribution to the unit's cells in `chunk`. Chunks must be passed in ascending order.
    fn add_to(&mut self, chunk: &mut SketchCells) {
        let start = chunk.start as u64;
        while self.indices.index() < start {
            self.indices.advance();
        }
        while let Some(cell) = chunk.cells.get_mut((self.indices.index() - start) as usize) {
            for (element, moment) in cell.iter_mut().zip(self.moments) {
                *element = add::<P>(*element, moment);
            }
            self.indices.advance();
        }
    }
}

/// All cells of a tree's sketch. Each growth of the tree appends a chunk, so existing cells are never copied.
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

    pub(crate) fn field(&self) -> SketchField {
        self.field
    }

    /// Records a changed digest. `new_chunk` is the chunk that a resize is filling, if that chunk also needs
    /// the change.
    pub(crate) fn update(
        &mut self,
        token: u64,
        old: Option<u128>,
        new: Option<u128>,
        new_chunk: Option<&mut SketchCells>,
    ) {
        // A chunk in another field has different units and starts at index 0, so it is updated separately.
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
            let first = start.max(chunk.start).min(chunk.end()) - chunk.start;
            let last = end.clamp(chunk.start, chunk.end()) - chunk.start;
            copied.extend_from_slice(chunk.cells.get(first..last).unwrap_or(&[]));
        }
        SketchCells { field: self.field, start, cells: copied }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.len() * size_of::<[u32; 3]>()
    }
}

/// A copy of live cells, with the changes that roll them back to a snapshot. Rolling back costs about half a
/// microsecond per change, so it is done after releasing the store's lock.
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

/// The number of leading cells for which all units use a = 1/2 (see `IndexSequence`).
const REGULAR_CELLS: u64 = 64;

/// L'Ecuyer's multiplier for a multiplicative congruential generator modulo 2^64.
const MULTIPLIER: u64 = 0xDA94_2042_E4DD_58B5;

/// A cursor over the indices of the cells that a unit is added to. Every sequence starts at index 0.
///
/// A unit is in cell i with probability 1 / (1 + ai), independently of other cells. The first 64 cells use
/// the regular distribution, a = 1/2. After them, a fifth of the units use a = 1/8 and the rest use a = 3/4,
/// which needs fewer cells for large differences. For about a hundred differences, the regular cells are what
/// prevents two units from sharing all of their cells. With 32 regular cells, one such difference in fifty
/// needs two cells per unit, and with 64 only about one in a thousand does.
///
/// The gap after index i is sampled directly as (i + o)(u^-a - 1), rounded up, where u is uniform in (0, 1].
/// The offset o = (1 + 1/a) / 2 fits the continuous distribution to the discrete one.
///
/// Every machine must compute the same sequence. The code therefore uses only a multiplicative generator and
/// IEEE 754 square root, multiplication and division, which are correctly rounded. Any change to the sequence
/// changes the wire format.
#[derive(Clone, Copy, Debug)]
struct IndexSequence {
    state: u64,
    index: u64,
    is_dense: bool,
}

impl IndexSequence {
    /// Returns the sequence of a unit, positioned at its first index.
    fn for_unit(unit: u32) -> IndexSequence {
        let seed = splitmix64(u64::from(unit));
        IndexSequence { state: seed | 1, index: 0, is_dense: (seed >> 32) * 5 < 1 << 32 }
    }

    /// Returns the current index.
    fn index(&self) -> u64 {
        self.index
    }

    /// Moves to the next index.
    #[inline]
    fn advance(&mut self) {
        if self.index < REGULAR_CELLS - 1 {
            let sqrt = self.next_uniform().sqrt();
            let next = index_after_gap(self.index, 1.5, 1.0 / sqrt);
            if next < REGULAR_CELLS {
                self.index = next;
                return;
            }
            // The unit has no more regular cells. The distribution is memoryless, so sampling can restart
            // from the last regular cell with the unit's own parameter.
            self.index = REGULAR_CELLS - 1;
        }
        let sqrt = self.next_uniform().sqrt();
        let fourth_root = sqrt.sqrt();
        self.index = if self.is_dense {
            index_after_gap(self.index, 4.5, 1.0 / fourth_root.sqrt())
        } else {
            index_after_gap(self.index, 7.0 / 6.0, 1.0 / (sqrt * fourth_root))
        };
    }

    /// Returns a uniformly distributed number in (0, 1].
    #[inline]
    fn next_uniform(&mut self) -> f64 {
        self.state = self.state.wrapping_mul(MULTIPLIER);
        ((self.state >> 32) + 1) as i64 as f64 * (1.0 / 4_294_967_296.0)
    }
}

/// Returns `index` plus a gap of `(index + offset) * (stretch - 1)`, rounded up. The conversions go through
/// `i64` because that takes one instruction. For any existing cell, the result is far below 2^63.
#[inline]
fn index_after_gap(index: u64, offset: f64, stretch: f64) -> u64 {
    index + 1 + ((index as i64 as f64 + offset) * (stretch - 1.0)) as i64 as u64
}

/// Returns the probability that a random unit is in cell `index`.
fn inclusion_probability(index: u64) -> f64 {
    let index = index as f64;
    if index < REGULAR_CELLS as f64 {
        1.0 / (1.0 + index / 2.0)
    } else {
        0.2 / (1.0 + index / 8.0) + 0.8 / (1.0 + index * 0.75)
    }
}

/// The SplitMix64 finalizer, which gives adjacent units unrelated seeds.
fn splitmix64(value: u64) -> u64 {
    let value = (value + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let value = (value ^ value >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let value = (value ^ value >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ value >> 31
}

/// Returns the quotient and the remainder of 2^64 / `prime`.
const fn token_space_div_rem(prime: u64) -> (u64, u64) {
    let quotient = (1_u128 << 64) / prime as u128;
    (quotient as u64, ((1_u128 << 64) % prime as u128) as u64)
}

/// Returns the unit that contains `token`. The token space is divided into one contiguous range per field
/// element.
fn token_to_unit(token: u64, field: SketchField) -> u32 {
    ((u128::from(token) * u128::from(field.prime())) >> 64) as u32
}

/// Returns the first and the last token of `unit`, which must be less than the field's prime.
pub(crate) fn unit_token_range(unit: u32, field: SketchField) -> (u64, u64) {
    let next = u64::from(unit) + 1;
    let last = if next == field.prime() { u64::MAX } else { first_token(next, field).wrapping_sub(1) };
    (first_token(u64::from(unit), field), last)
}

/// Returns `unit * 2^64 / P`, rounded up. It divides only by compile-time constants.
fn first_token(unit: u64, field: SketchField) -> u64 {
    match field {
        SketchField::Small => first_token_mod::<{ P24 }>(unit),
        SketchField::Large => first_token_mod::<{ P30 }>(unit),
    }
}

fn first_token_mod<const P: u64>(unit: u64) -> u64 {
    let (quotient, remainder) = const { token_space_div_rem(P) };
    unit * quotient + (unit * remainder).div_ceil(P)
}

/// Maps a digest to a nonzero field element, or a missing entry to 0. The result depends mainly on digest
/// bits that neither truncated range digests nor entry fingerprints include.
fn digest_to_value<const P: u64>(digest: Option<u128>) -> u32 {
    digest.map_or(0, |digest| 1 + ((u128::from(digest as u64) * u128::from(P - 1)) >> 64) as u32)
}

/// Returns the change in a unit's value when an entry's digest changes from `old` to `new`.
fn value_delta<const P: u64>(old: Option<u128>, new: Option<u128>) -> u32 {
    sub::<P>(digest_to_value::<P>(new), digest_to_value::<P>(old))
}

/// Appends each cell as three little-endian elements, which takes 9 or 12 bytes depending on the field.
pub fn pack_cells(field: SketchField, cells: &[[u32; 3]], bytes: &mut Vec<u8>) {
    bytes.reserve(cells.len() * field.cell_bytes());
    match field {
        SketchField::Small => cells.iter().flatten().for_each(|element| {
            let [low, middle, high, _] = element.to_le_bytes();
            bytes.extend([low, middle, high]);
        }),
        SketchField::Large => cells.iter().flatten().for_each(|element| bytes.extend(element.to_le_bytes())),
    }
}

/// Decodes the output of [`pack_cells`]. Returns `None` if the last cell is incomplete or an element is
/// outside the field.
pub fn unpack_cells(field: SketchField, bytes: &[u8]) -> Option<Vec<[u32; 3]>> {
    let width = field.element_bytes();
    if !bytes.len().is_multiple_of(3 * width) {
        return None;
    }
    let read_element =
        |bytes: &[u8]| bytes.iter().rev().fold(0, |element, byte| element << 8 | u32::from(*byte));
    let mut cells = vec![[0; 3]; bytes.len() / (3 * width)];
    let mut max_element = 0;
    for (element, bytes) in cells.iter_mut().flatten().zip(bytes.chunks_exact(width)) {
        *element = read_element(bytes);
        max_element = max_element.max(*element);
    }
    (u64::from(max_element) < field.prime()).then_some(cells)
}

/// The amount by which the number of peeled units may exceed the number of cells. A valid sketch yields at
/// most one real unit per cell. The slack allows for a few false units, each of which is peeled again to undo
/// it.
const PEEL_LIMIT_SLACK: usize = 64;

/// The number of cells that can be scanned for the cost of peeling one unit.
const CELLS_PER_SCAN_STEP: usize = 16;

/// The result of a decoder step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeStatus {
    /// The step used up its budget, and the caller must call `step` again.
    InProgress,
    /// Every cell is empty, so all differing units have been found.
    Decoded,
    /// More cells are needed.
    NeedsMoreCells,
    /// More units were peeled than the cells can contain. Cells from a real store never cause this.
    PeelLimitExceeded,
}

/// A peeling decoder that finds the units in the difference of two sketches. It receives the cells
/// incrementally, in index order.
///
/// It peels at most about one unit per cell, so forged cells cost no more than valid ones: about 60 bytes of
/// memory and one traversal of an index sequence per cell.
#[derive(Clone, Debug)]
pub struct SketchDecoder {
    field: SketchField,
    /// The cells of the difference, minus the units peeled so far.
    cells: Vec<[u32; 3]>,
    peeled: Vec<PeeledUnit>,
    /// The number of units in `peeled` that have been subtracted from all received cells.
    subtracted_count: usize,
    /// The number of cells that have been checked for purity since the last `push`.
    scanned_count: usize,
    /// The indices of cells that may be pure, without duplicates.
    queue: Vec<u32>,
    cell_states: Vec<CellState>,
    nonempty_count: usize,
    /// The occupancy of the cells as received, before any peeling.
    histogram: OccupancyHistogram,
    index_buffer: Vec<u32>,
}

/// A decoded unit, its contribution to each cell, and the next cell that it must be subtracted from.
#[derive(Clone, Copy, Debug)]
struct PeeledUnit {
    unit: u32,
    moments: [u32; 3],
    indices: IndexSequence,
}

#[derive(Clone, Copy, Debug, Default)]
struct CellState {
    is_queued: bool,
    /// The number of units that were peeled from this cell since the last `push`.
    peel_count: u8,
}

impl SketchDecoder {
    /// Creates a decoder with no cells.
    pub fn new(field: SketchField) -> SketchDecoder {
        SketchDecoder {
            field,
            cells: Vec::new(),
            peeled: Vec::new(),
            subtracted_count: 0,
            scanned_count: 0,
            queue: Vec::new(),
            cell_states: Vec::new(),
            nonempty_count: 0,
            histogram: OccupancyHistogram::default(),
            index_buffer: Vec::new(),
        }
    }

    /// Appends the next cells of the difference. Every element must be less than the field's prime.
    pub fn push(&mut self, cells: &[[u32; 3]]) {
        match self.field {
            SketchField::Small => self.record_cells::<P24>(cells),
            SketchField::Large => self.record_cells::<P30>(cells),
        }
        self.cells.extend_from_slice(cells);
        // New cells may resolve a false peel, so every cell becomes eligible for peeling again.
        self.cell_states.iter_mut().for_each(|cell_state| cell_state.peel_count = 0);
        self.cell_states.resize(self.cells.len(), CellState::default());
        self.scanned_count = 0;
        self.subtracted_count = 0;
    }

    /// Returns the number of cells received so far.
    pub fn cell_count(&self) -> usize {
        self.cells.len()
    }

    /// Returns the number of peels so far. A few units may have been peeled more than once.
    pub fn peeled_count(&self) -> usize {
        self.peeled.len()
    }

    /// Continues decoding, doing about as much work as peeling `budget` units.
    pub fn step(&mut self, budget: usize) -> DecodeStatus {
        match self.field {
            SketchField::Small => self.step_mod::<P24>(budget),
            SketchField::Large => self.step_mod::<P30>(budget),
        }
    }

    /// Estimates the number of differing units from the received cells. The result is at least 1, and at most
    /// 64 per cell.
    pub fn estimate_unit_count(&self) -> u64 {
        self.estimate_with_prior(None).units.round() as u64
    }

    /// Estimates the number of differing units from the received cells and a prior estimate.
    pub(crate) fn estimate_with_prior(&self, prior: Option<Prior>) -> UnitCountEstimate {
        self.histogram.estimate_with_prior(prior)
    }

    /// Returns the differing units in ascending order. The list is complete only after
    /// [`DecodeStatus::Decoded`].
    pub fn differing_units(&self) -> Vec<u32> {
        let mut unit_values: Vec<(u32, u32)> =
            self.peeled.iter().map(|peeled| (peeled.unit, peeled.moments[0])).collect();
        unit_values.sort_unstable_by_key(|(unit, _)| *unit);
        let prime = self.field.prime();
        // A false unit was later peeled again with the opposite value, so its values sum to zero.
        let differing = unit_values.chunk_by(|(a, _), (b, _)| a == b).filter_map(|group| {
            let sum: u64 = group.iter().map(|(_, value)| u64::from(*value)).sum();
            group.first().filter(|_| !sum.is_multiple_of(prime)).map(|(unit, _)| *unit)
        });
        differing.collect()
    }

    fn record_cells<const P: u64>(&mut self, cells: &[[u32; 3]]) {
        for cell in cells {
            let is_empty = *cell == [0; 3];
            self.histogram.record(is_empty, looks_pure::<P>(cell));
            self.nonempty_count += usize::from(!is_empty);
        }
    }

    fn step_mod<const P: u64>(&mut self, budget: usize) -> DecodeStatus {
        let mut remaining = budget.max(1);
        while self.subtracted_count < self.peeled.len() {
            if remaining == 0 {
                return DecodeStatus::InProgress;
            }
            remaining -= 1;
            self.subtract_next_peeled::<P>();
        }
        while self.scanned_count < self.cells.len() {
            if remaining == 0 {
                return DecodeStatus::InProgress;
            }
            remaining -= 1;
            self.scan_next_cells::<P>();
        }
        while self.nonempty_count > 0 {
            if remaining == 0 {
                return DecodeStatus::InProgress;
            }
            let Some(index) = self.queue.pop() else { return DecodeStatus::NeedsMoreCells };
            if let Some(cell_state) = self.cell_states.get_mut(index as usize) {
                cell_state.is_queued = false;
            }
            if self.peel::<P>(index) {
                remaining -= 1;
            }
            if self.peeled.len() > self.cells.len() + PEEL_LIMIT_SLACK {
                return DecodeStatus::PeelLimitExceeded;
            }
        }
        DecodeStatus::Decoded
    }

    /// Subtracts the next previously peeled unit from the cells that have arrived since it was peeled.
    fn subtract_next_peeled<const P: u64>(&mut self) {
        let Some(peeled) = self.peeled.get_mut(self.subtracted_count) else { return };
        while let Some(cell) = self.cells.get_mut(peeled.indices.index() as usize) {
            subtract_unit::<P>(cell, peeled.moments, &mut self.nonempty_count);
            peeled.indices.advance();
        }
        self.subtracted_count += 1;
    }

    /// Scans the next few cells and queues those that look pure.
    fn scan_next_cells<const P: u64>(&mut self) {
        let end = (self.scanned_count + CELLS_PER_SCAN_STEP).min(self.cells.len());
        for index in self.scanned_count..end {
            if self.cells.get(index).is_some_and(looks_pure::<P>) {
                enqueue(&mut self.cell_states, &mut self.queue, index as u32);
            }
        }
        self.scanned_count = end;
    }

    /// Peels the unit in a cell if the cell is pure. Returns false if the work was negligible.
    fn peel<const P: u64>(&mut self, index: u32) -> bool {
        let Some(moments) = self.cells.get(index as usize).copied().filter(looks_pure::<P>) else {
            return false;
        };
        let Some(unit) = inverse::<P>(moments[0]).map(|inverse| mul::<P>(moments[1], inverse)) else {
            return false;
        };
        let mut indices = IndexSequence::for_unit(unit);
        let end = self.cells.len() as u64;
        self.index_buffer.clear();
        let mut contains_cell = false;
        while indices.index() < end {
            contains_cell |= indices.index() == u64::from(index);
            // The cell is not in this unit's sequence, so it contains several units and only looks pure by
            // chance.
            if !contains_cell && indices.index() > u64::from(index) {
                return true;
            }
            self.index_buffer.push(indices.index() as u32);
            indices.advance();
        }
        let mut nonempty_count = self.nonempty_count;
        for index in &self.index_buffer {
            let Some(cell) = self.cells.get_mut(*index as usize) else { continue };
            let residual = subtract_unit::<P>(cell, moments, &mut nonempty_count);
            if looks_pure::<P>(&residual) {
                enqueue(&mut self.cell_states, &mut self.queue, *index);
            }
        }
        self.nonempty_count = nonempty_count;
        if let Some(cell_state) = self.cell_states.get_mut(index as usize) {
            cell_state.peel_count += 1;
        }
        self.peeled.push(PeeledUnit { unit, moments, indices });
        self.subtracted_count = self.peeled.len();
        true
    }
}

/// Queues a cell, unless it is already queued or has been peeled twice. A pure cell is peeled only once. A
/// cell that merely looks pure yields a false unit, and looks pure again when that unit is undone. Without
/// the limit, this would repeat forever.
fn enqueue(cell_states: &mut [CellState], queue: &mut Vec<u32>, index: u32) {
    if let Some(cell_state) = cell_states
        .get_mut(index as usize)
        .filter(|cell_state| !cell_state.is_queued && cell_state.peel_count < 2)
    {
        cell_state.is_queued = true;
        queue.push(index);
    }
}

/// Subtracts a unit from a cell and returns the new contents. Returning them avoids reloading the cell,
/// because one wide load after three narrow stores would cause a store-forwarding stall.
fn subtract_unit<const P: u64>(
    cell: &mut [u32; 3],
    moments: [u32; 3],
    nonempty_count: &mut usize,
) -> [u32; 3] {
    let [value, first, second] = *cell;
    let was_empty = value | first | second == 0;
    let [value, first, second] =
        [sub::<P>(value, moments[0]), sub::<P>(first, moments[1]), sub::<P>(second, moments[2])];
    *cell = [value, first, second];
    let is_empty = value | first | second == 0;
    *nonempty_count = *nonempty_count + usize::from(was_empty) - usize::from(is_empty);
    [value, first, second]
}

/// Returns whether a cell has the form (v, kv, k²v) of a single unit. A cell with several units passes with
/// probability 1/P.
fn looks_pure<const P: u64>(cell: &[u32; 3]) -> bool {
    let [value, first, second] = *cell;
    value != 0 && square_equals_product::<P>(first, value, second)
}

/// The prime of the small field, 2^24 - 3.
const P24: u64 = (1 << 24) - 3;
/// The prime of the large field, 2^30 - 35.
const P30: u64 = (1 << 30) - 35;

/// The largest `leaf_bits` that uses the small field. Above about three million keys, its units would often
/// contain unchanged keys along with the differing ones.
const SMALL_FIELD_LEAF_BITS_MAX: u8 = 18;

/// The prime field of a sketch, which is determined by the size of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SketchField {
    /// The integers modulo 2^24 - 3. A cell takes 9 bytes on the wire.
    Small,
    /// The integers modulo 2^30 - 35. A cell takes 12 bytes on the wire.
    Large,
}

impl SketchField {
    /// Returns the field for a tree with `2^leaf_bits` leaves.
    pub fn for_leaf_bits(leaf_bits: u8) -> SketchField {
        if leaf_bits <= SMALL_FIELD_LEAF_BITS_MAX { SketchField::Small } else { SketchField::Large }
    }

    /// Returns the field's prime, which is also the number of units.
    pub fn prime(self) -> u64 {
        match self {
            SketchField::Small => P24,
            SketchField::Large => P30,
        }
    }

    /// Returns the size of one field element on the wire.
    fn element_bytes(self) -> usize {
        match self {
            SketchField::Small => 3,
            SketchField::Large => 4,
        }
    }

    /// Returns the size of one cell on the wire.
    pub fn cell_bytes(self) -> usize {
        3 * self.element_bytes()
    }
}

impl fmt::Display for SketchField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SketchField::Small => "2^24 - 3",
            SketchField::Large => "2^30 - 35",
        })
    }
}

fn add<const P: u64>(a: u32, b: u32) -> u32 {
    let sum = a + b;
    if sum >= P as u32 { sum - P as u32 } else { sum }
}

fn sub<const P: u64>(a: u32, b: u32) -> u32 {
    if a >= b { a - b } else { a + P as u32 - b }
}

fn mul<const P: u64>(a: u32, b: u32) -> u32 {
    (u64::from(a) * u64::from(b) % P) as u32
}

/// Returns whether `a² = bc` modulo P. The arguments must be reduced, so that no product exceeds 2^60.
fn square_equals_product<const P: u64>(a: u32, b: u32, c: u32) -> bool {
    let (square, product) = (u64::from(a) * u64::from(a), u64::from(b) * u64::from(c));
    (square + P * P - product).is_multiple_of(P)
}

/// Returns the multiplicative inverse of `number`, or `None` for 0. Uses the extended Euclidean algorithm.
fn inverse<const P: u64>(number: u32) -> Option<u32> {
    if number == 0 {
        return None;
    }
    let (mut low, mut high) = (number, P as u32);
    // The invariant, modulo P, is `low_coefficient * number = low` and `high_coefficient * number = high`.
    let (mut low_coefficient, mut high_coefficient) = (1_i64, 0_i64);
    while low > 1 {
        let quotient = high / low;
        (low, high) = (high - quotient * low, low);
        (low_coefficient, high_coefficient) =
            (high_coefficient - i64::from(quotient) * low_coefficient, low_coefficient);
    }
    Some(low_coefficient.rem_euclid(P as i64) as u32)
}

/// The length of a histogram block is its start index divided by this number, so that its cells have about
/// the same load. The *load* of a cell is the expected number of units in it.
const BLOCK_LEN_DIVISOR: u64 = 8;
/// The number of bisection steps for the estimate, which gives a precision of 0.1%.
const BISECTION_STEPS: u32 = 14;
/// The load above which a cell is practically certain to contain several units.
const LOAD_SATURATED: f64 = 24.0;
/// The load below which the probability of several units in a cell is too small to compute by subtraction.
const LOAD_NEGLIGIBLE: f64 = 1e-4;
/// A lower bound on the Fisher information, which is the reciprocal of the squared relative error.
const FISHER_INFORMATION_MIN: f64 = 0.3;
/// The relative step size for the numerical derivative.
const DERIVATIVE_STEP: f64 = 0.02;

/// An estimate of the number of differing units.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnitCountEstimate {
    pub(crate) units: f64,
    /// The relative standard deviation of the estimate.
    pub(crate) relative_error: f64,
}

/// A prior estimate of the number of differing units, from the mean square of `counters` counters (see
/// `DiffEstimator`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prior {
    pub(crate) units: f64,
    pub(crate) counters: f64,
}

/// Counts of the empty and pure cells before any peeling, grouped into blocks of adjacent cells.
#[derive(Clone, Debug, Default)]
struct OccupancyHistogram {
    blocks: Vec<OccupancyBlock>,
    cell_count: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct OccupancyBlock {
    start: u64,
    len: u64,
    empty: u64,
    pure: u64,
}

impl OccupancyHistogram {
    /// Records whether the next cell is empty or looks pure.
    fn record(&mut self, is_empty: bool, is_pure: bool) {
        let is_full = |block: &OccupancyBlock| block.len >= (block.start / BLOCK_LEN_DIVISOR).max(1);
        if self.blocks.last().is_none_or(is_full) {
            self.blocks.push(OccupancyBlock { start: self.cell_count, ..OccupancyBlock::default() });
        }
        if let Some(block) = self.blocks.last_mut() {
            block.len += 1;
            block.empty += u64::from(is_empty);
            block.pure += u64::from(is_pure);
        }
        self.cell_count += 1;
    }

    /// Returns the maximum likelihood estimate of the number of differing units, given the cells and the
    /// prior. The result is at least 1, and is capped at 64 per cell.
    ///
    /// The number of units in a cell is modeled as a Poisson variable whose mean is the cell's load.
    /// Bisection finds the zero of the log-likelihood's derivative, and the slope at that point gives the
    /// error.
    fn estimate_with_prior(&self, prior: Option<Prior>) -> UnitCountEstimate {
        let blocks: Vec<_> = self.blocks.iter().map(OccupancyBlock::to_observation).collect();
        let prior = prior.unwrap_or(Prior { units: 1.0, counters: 0.0 });
        let log_likelihood_slope = |units: f64| {
            let observed_slope: f64 = blocks.iter().map(|block| block.log_likelihood_slope(units)).sum();
            observed_slope + prior.counters / 2.0 * (prior.units / units - 1.0)
        };
        let (mut low, mut high) = (0.0_f64, (64.0 * self.cell_count as f64).max(1.0).ln());
        for _ in 0..BISECTION_STEPS {
            let middle = (low + high) / 2.0;
            if log_likelihood_slope(middle.exp()) > 0.0 {
                low = middle;
            } else {
                high = middle;
            }
        }
        let units = ((low + high) / 2.0).exp();
        let information = (log_likelihood_slope(units * (1.0 - DERIVATIVE_STEP))
            - log_likelihood_slope(units * (1.0 + DERIVATIVE_STEP)))
            / (2.0 * DERIVATIVE_STEP);
        UnitCountEstimate { units, relative_error: 1.0 / information.max(FISHER_INFORMATION_MIN).sqrt() }
    }
}

impl OccupancyBlock {
    fn to_observation(&self) -> BlockObservation {
        let mixed = self.len - (self.empty + self.pure).min(self.len);
        BlockObservation {
            inclusion_probability: inclusion_probability(self.start + self.len / 2),
            empty_or_pure: (self.empty + self.pure) as f64,
            pure: self.pure as f64,
            mixed: mixed as f64,
        }
    }
}

/// The inclusion probability of a block's cells, and the number of cells with at most one unit, exactly one,
/// and several.
struct BlockObservation {
    inclusion_probability: f64,
    empty_or_pure: f64,
    pure: f64,
    mixed: f64,
}

impl BlockObservation {
    /// Returns the derivative of the log-likelihood with respect to the logarithm of the number of units.
    fn log_likelihood_slope(&self, units: f64) -> f64 {
        let load = self.inclusion_probability * units;
        let empty_or_pure_term = self.pure - load * self.empty_or_pure;
        if load > LOAD_SATURATED || self.mixed == 0.0 {
            return empty_or_pure_term;
        }
        let empty_probability = (-load).exp();
        // For a tiny load, rounding errors would dominate the quotient, so its limit of 2 is used.
        let mixed_term = if load < LOAD_NEGLIGIBLE {
            2.0
        } else {
            load * load * empty_probability / (1.0 - empty_probability * (1.0 + load))
        };
        empty_or_pure_term + self.mixed * mixed_term
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell_indices(unit: u32, end: u64) -> Vec<u64> {
        let mut sequence = IndexSequence::for_unit(unit);
        let mut indices = Vec::new();
        while sequence.index() < end {
            indices.push(sequence.index());
            sequence.advance();
        }
        indices
    }

    /// Nodes that compute different sequences could not decode each other's cells.
    #[test]
    fn index_sequences_are_platform_independent() {
        let sequences = [0, 1, 77_777, (1 << 24) - 4, (1 << 30) - 36].map(|unit| cell_indices(unit, 100_000));
        insta::assert_debug_snapshot!(sequences.map(|indices| format!("{indices:?}")));
    }

    #[test]
    fn cell_occupancy_matches_inclusion_probability() {
        const UNITS: u32 = 40_000;
        let mut counts = vec![0_u32; 4_096];
        for unit in 0..UNITS {
            cell_indices(unit, 4_096).into_iter().for_each(|index| counts[index as usize] += 1);
        }
        assert_eq!(counts[0], UNITS, "every unit is in the first cell");
        for (first, last) in [(1, 2), (3, 8), (8, 24), (24, 64), (64, 80), (100, 200), (1_000, 4_096)] {
            let observed: f64 = counts[first..last].iter().map(|count| f64::from(*count)).sum();
            let expected: f64 =
                (first..last).map(|index| inclusion_probability(index as u64) * f64::from(UNITS)).sum();
            assert!(
                (observed / expected - 1.0).abs() < 0.04,
                "cells {first}..{last}: observed {observed}, expected {expected}"
            );
        }
    }

    #[test]
    fn units_partition_token_space() {
        for field in [SketchField::Small, SketchField::Large] {
            let last_unit = (field.prime() - 1) as u32;
            assert_eq!((unit_token_range(0, field).0, unit_token_range(last_unit, field).1), (0, u64::MAX));
            for unit in [0, 1, 2, 1_000, last_unit / 3, last_unit - 1] {
                let (first, last) = unit_token_range(unit, field);
                assert!(first < last);
                assert_eq!([first, last].map(|token| token_to_unit(token, field)), [unit, unit]);
                assert_eq!(unit_token_range(unit + 1, field).0, last + 1);
            }
            assert_eq!(token_to_unit(u64::MAX, field), last_unit);
        }
    }

    #[test]
    fn only_absent_entry_maps_to_zero_value() {
        for digest in [0, 1, u128::MAX, u128::from(u64::MAX), 1 << 64] {
            assert!((1..P24).contains(&u64::from(digest_to_value::<P24>(Some(digest)))));
            assert!((1..P30).contains(&u64::from(digest_to_value::<P30>(Some(digest)))));
        }
        assert_eq!(digest_to_value::<P24>(None), 0);
        assert_eq!(value_delta::<P24>(Some(5), Some(5)), 0);
    }

    #[test]
    fn packed_cells_round_trip_and_invalid_cells_are_rejected() {
        for field in [SketchField::Small, SketchField::Large] {
            let last = (field.prime() - 1) as u32;
            let cells = vec![[0, 1, last], [last, 256, 0x12_3456]];
            let mut bytes = Vec::new();
            pack_cells(field, &cells, &mut bytes);
            assert_eq!(bytes.len(), 2 * field.cell_bytes());
            assert_eq!(unpack_cells(field, &bytes), Some(cells));
            assert_eq!(unpack_cells(field, &bytes[1..]), None);
            let mut out_of_field = Vec::new();
            pack_cells(field, &[[0, last + 1, 0]], &mut out_of_field);
            assert_eq!(unpack_cells(field, &out_of_field), None);
            assert_eq!(unpack_cells(field, &[]), Some(Vec::new()));
        }
    }

    const P: u64 = P24;

    /// Returns the cells of three units whose values are chosen so that the first cell looks pure, as if it
    /// contained a fourth unit.
    fn cells_with_false_pure_cell(units: [u32; 3]) -> SketchCells {
        let [a, b, c] = units;
        let squared_difference = |x, y| {
            let difference = sub::<P>(x, y);
            mul::<P>(difference, difference)
        };
        // For the values 1, 1 and v, the cell looks pure if (a-b)² + v((a-c)² + (b-c)²) = 0.
        let inverse_sum =
            inverse::<P>((squared_difference(a, c) + squared_difference(b, c)) % P as u32).unwrap();
        let value = mul::<P>(sub::<P>(0, squared_difference(a, b)), inverse_sum);
        let mut cells = SketchCells::empty(SketchField::Small, 0, 60);
        for (unit, value) in units.into_iter().zip([1, 1, value]) {
            Contribution::<P>::new(unit, value).add_to(&mut cells);
        }
        assert!(looks_pure::<P>(cells.as_slice().first().unwrap()));
        cells
    }

    #[test]
    fn decodes_despite_false_pure_cell() {
        for (seed, chunk_len) in
            (1..400_u32).flat_map(|seed| [2, 3, 5, 8, 60].map(|chunk_len| (seed, chunk_len)))
        {
            let units = [seed * 101, seed * 20_009 + 5, seed * 40_001 + 77];
            let mut decoder = SketchDecoder::new(SketchField::Small);
            let mut status = None;
            for cells in cells_with_false_pure_cell(units).as_slice().chunks(chunk_len) {
                decoder.push(cells);
                status = std::iter::repeat_with(|| decoder.step(10))
                    .find(|step| *step != DecodeStatus::InProgress);
            }
            let peeled_count = decoder.peeled_count();
            assert_eq!(status, Some(DecodeStatus::Decoded), "{seed} by {chunk_len}: {peeled_count} peeled");
            assert_eq!(decoder.differing_units(), units, "{seed} by {chunk_len}");
            assert!(peeled_count <= 63, "{seed} by {chunk_len}: {peeled_count} peeled");
        }
    }

    fn is_prime(number: u64) -> bool {
        (2..).take_while(|factor| factor * factor <= number).all(|factor| !number.is_multiple_of(factor))
    }

    fn assert_field_axioms<const P: u64>() {
        assert!(is_prime(P));
        let (last, mut number) = (P as u32 - 1, 1_u32);
        assert_eq!((add::<P>(last, 1), add::<P>(last, last), sub::<P>(0, 1)), (0, last - 1, last));
        assert_eq!((inverse::<P>(0), inverse::<P>(1), inverse::<P>(last)), (None, Some(1), Some(last)));
        for step in 0..1_000 {
            number = mul::<P>(number, 0x9E_3779) + 1;
            let number = number % P as u32;
            assert_eq!(mul::<P>(number, inverse::<P>(number).unwrap()), 1, "{number} at {step}");
            assert_eq!(sub::<P>(add::<P>(number, last), last), number);
            let square = mul::<P>(number, number);
            assert!(square_equals_product::<P>(mul::<P>(number, 7), square, 49));
            assert!(!square_equals_product::<P>(mul::<P>(number, 7), square, 48));
        }
    }

    #[test]
    fn both_fields_satisfy_field_axioms() {
        assert_field_axioms::<P24>();
        assert_field_axioms::<P30>();
    }

    fn histogram_of(kinds: impl IntoIterator<Item = u8>) -> OccupancyHistogram {
        let mut histogram = OccupancyHistogram::default();
        kinds.into_iter().for_each(|kind| histogram.record(kind == 0, kind == 1));
        histogram
    }

    #[test]
    fn estimate_is_bounded_for_any_cells() {
        let prior = |units| Some(Prior { units, counters: 16.0 });
        for len in [0, 1, 4, 300, 100_000] {
            for kind in 0..3 {
                let histogram = histogram_of(std::iter::repeat_n(kind, len));
                for prior in [None, prior(1.0), prior(1e6), prior(1e19)] {
                    let UnitCountEstimate { units, relative_error } = histogram.estimate_with_prior(prior);
                    assert!((1.0..=64.1 * len.max(1) as f64).contains(&units), "{len} of {kind}: {units}");
                    assert!(
                        relative_error > 0.0 && relative_error < 2.0,
                        "{len} of {kind}: {relative_error}"
                    );
                }
            }
        }
        assert!(histogram_of([0; 50]).estimate_with_prior(None).units < 1.1);
        assert!(histogram_of([2; 50]).estimate_with_prior(None).units > 300.0);
    }

    #[test]
    fn prior_matters_less_with_more_cells() {
        // Simulate the occupancy that 100 units would produce.
        let simulated_histogram = |len: u64| {
            histogram_of((0..len).map(|index| {
                let load = inclusion_probability(index) * 100.0;
                let sample = ((index * 619 + 500) % 1_000) as f64 / 1_000.0;
                u8::from(sample > (-load).exp()) + u8::from(sample > (-load).exp() * (1.0 + load))
            }))
        };
        let [from_few_cells, from_many_cells] = [90, 400].map(|len| {
            let estimate =
                simulated_histogram(len).estimate_with_prior(Some(Prior { units: 200.0, counters: 16.0 }));
            assert!(
                (estimate.units / 100.0).ln().abs() < 2.0 * estimate.relative_error,
                "{estimate:?} from {len} cells"
            );
            estimate
        });
        assert!(
            from_many_cells.units < from_few_cells.units
                && from_many_cells.relative_error < from_few_cells.relative_error,
            "{from_few_cells:?}, {from_many_cells:?}"
        );
    }
}
