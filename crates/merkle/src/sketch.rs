//! A keyed rateless invertible sketch of all entries: a row of cells, kept in step with the tree, of which any prefix
//! long enough gives away what differs between two stores.
//!
//! After Yang, Gilad and Alizadeh, "Practical Rateless Set Reconciliation" (SIGCOMM 2024), with one unit a key instead
//! of one a version. A unit k is a contiguous range of tokens, its value v the digest of the entry in a prime field;
//! it adds (v, kv, k²v) to each cell of its own index sequence. Cells are linear: taking the peer's from one's own
//! leaves only units that differ, and a cell with exactly one of them shows it.

use std::fmt;

// The cells that a tree keeps, and runs of cells as of some instant.

/// Cells kept for each leaf: a quarter to a half of the keys at 6 to 12 keys a leaf, enough to decode a fifth.
const CELLS_PER_LEAF: usize = 3;

/// Number of cells that are kept beside leaves of so many bits. It follows from the leaves, as the field does: so two nodes know
/// from their openings what both keep, and agree on nothing.
pub fn sketch_cell_count(leaf_bits: u8) -> usize {
    CELLS_PER_LEAF << leaf_bits
}

/// A run of neighbouring cells of a sketch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SketchCells {
    field: SketchField,
    start: usize,
    cells: Vec<[u32; 3]>,
}

impl SketchCells {
    /// Cells `from..to` of an empty store. The zeroed memory is touched only as it is used.
    pub fn empty(field: SketchField, start: usize, end: usize) -> SketchCells {
        SketchCells { field, start, cells: vec![[0; 3]; end.saturating_sub(start)] }
    }

    /// The field they are of.
    pub fn field(&self) -> SketchField {
        self.field
    }

    /// The index of the first cell.
    pub fn start(&self) -> usize {
        self.start
    }

    /// The index behind the last cell.
    pub fn end(&self) -> usize {
        self.start + self.cells.len()
    }

    /// The cells in order, three numbers under the field's prime each.
    pub fn as_slice(&self) -> &[[u32; 3]] {
        &self.cells
    }

    /// Takes in that the entry of a key at `token` went from digest `old` to `new`; `None` stands for no entry.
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

    /// What is left of these cells, three numbers each, when those of another store at the same places are taken away, number by number.
    pub fn subtract(mut self, remote: &[[u32; 3]]) -> Vec<[u32; 3]> {
        let prime = self.field.prime() as u32;
        for (local, remote) in self.cells.iter_mut().flatten().zip(remote.iter().flatten()) {
            let difference = local.wrapping_sub(*remote);
            *local = if *local >= *remote { difference } else { difference.wrapping_add(prime) };
        }
        self.cells
    }
}

/// What one unit adds to each of its cells, and how far it has been added.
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

    /// `None` when the field does not see the change.
    fn from_update(unit: u32, old: Option<u128>, new: Option<u128>) -> Option<Contribution<P>> {
        let value = value_delta::<P>(old, new);
        (value != 0).then(|| Contribution::new(unit, value))
    }

    /// Adds to the cells of a run that have not been reached yet.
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

/// The kept cells of a tree, in runs: each growth adds one, so that none is ever copied.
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

    /// Takes a change in; `more` is the run that is to follow, where it must have the change, too.
    pub(crate) fn update(
        &mut self,
        token: u64,
        old: Option<u128>,
        new: Option<u128>,
        new_chunk: Option<&mut SketchCells>,
    ) {
        // Cells of another field, or from the start in this one, are none that the same walk can reach.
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

    /// The cells that leaves of one bit more need beside those that are kept: the rest of them in the same field, all
    /// of them in another.
    pub(crate) fn chunk_for_grow(&self, leaf_bits: u8) -> SketchCells {
        let field = SketchField::for_leaf_bits(leaf_bits);
        let start = if field == self.field { self.len() } else { 0 };
        SketchCells::empty(field, start, sketch_cell_count(leaf_bits))
    }

    /// Takes in a run made by [`Sketch::chunk_for_grow`], filled.
    pub(crate) fn install_chunk(&mut self, chunk: SketchCells) {
        if chunk.field != self.field {
            self.field = chunk.field;
            self.chunks.clear();
        }
        self.chunks.push(chunk);
    }

    /// What leaves of one bit less need that is not kept: nothing in the same field, all cells in another.
    pub(crate) fn chunk_for_shrink(&self, leaf_bits: u8) -> SketchCells {
        let field = SketchField::for_leaf_bits(leaf_bits);
        SketchCells::empty(field, 0, if field == self.field { 0 } else { sketch_cell_count(leaf_bits) })
    }

    /// Keeps what goes with leaves of so many bits, given what [`Sketch::chunk_for_shrink`] made, filled. Any first cells of a
    /// sketch are a sketch, so in the same field the others are dropped.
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

    /// A copy of cells `from..to`, as far as they are kept.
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

    /// Bytes of memory held.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.len() * size_of::<[u32; 3]>()
    }
}

/// Live cells, and what must be taken back from them to get those of a frozen instant. Taking it back costs about
/// half a microsecond a change, so it is done outside of the critical section that both were read in.
#[derive(Clone, Debug)]
pub struct SnapshotCells {
    live: SketchCells,
    /// Units, and what must be added to their values.
    undo_deltas: Vec<(u32, u32)>,
}

impl SnapshotCells {
    pub(crate) fn new(live: SketchCells) -> SnapshotCells {
        SnapshotCells { live, undo_deltas: Vec::new() }
    }

    /// Remembers that the entry at `token` is `now` what was `then`.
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

    /// The cells of the frozen instant.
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

// Which cells a unit is added to: its index sequence.
//
// A unit is in cell i with the chance 1 / (1 + ai), independently of all others. The first 64 cells follow the
// regular law, a = 1/2; from there on a fifth of the units has a = 1/8 and the rest a = 3/4, which takes fewer cells
// in all where many differ. Where a hundred do, it is the head that keeps two units from sharing all of their cells:
// with 32 one difference in fifty takes two cells a unit, with 64 one in a thousand or so. The gap behind index i is drawn at once: with u uniform in (0, 1] it is (i + o)(u^-a - 1), rounded up,
// where o = (1 + 1/a) / 2 makes the continuous law fit the discrete one.
//
// Every machine must compute the same sequence, so it uses nothing but square roots, multiplication and division of
// IEEE doubles, which are exactly rounded, and a multiplicative generator. A change here changes what is on the wire.

/// Cells that follow the regular law.
const REGULAR_CELLS: u64 = 64;

/// L'Ecuyer's multiplier for a multiplicative generator modulo 2^64, as a good one of its kind.
const MULTIPLIER: u64 = 0xDA94_2042_E4DD_58B5;

/// A place in a unit's index sequence; it begins at 0.
#[derive(Clone, Copy, Debug)]
struct IndexSequence {
    state: u64,
    index: u64,
    is_dense: bool,
}

impl IndexSequence {
    /// The sequence of a unit, at its first index.
    fn for_unit(unit: u32) -> IndexSequence {
        let seed = splitmix64(u64::from(unit));
        IndexSequence { state: seed | 1, index: 0, is_dense: (seed >> 32) * 5 < 1 << 32 }
    }

    /// The index that comes next.
    fn index(&self) -> u64 {
        self.index
    }

    /// Goes to the next index.
    #[inline]
    fn advance(&mut self) {
        if self.index < REGULAR_CELLS - 1 {
            let sqrt = self.next_uniform().sqrt();
            let next = index_after_gap(self.index, 1.5, 1.0 / sqrt);
            if next < REGULAR_CELLS {
                self.index = next;
                return;
            }
            // Nothing more in the head. The law has no memory, so the own one goes on from its last cell.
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

    /// Uniform in (0, 1].
    #[inline]
    fn next_uniform(&mut self) -> f64 {
        self.state = self.state.wrapping_mul(MULTIPLIER);
        ((self.state >> 32) + 1) as i64 as f64 * (1.0 / 4_294_967_296.0)
    }
}

/// `at` and a gap of `(at + offset) * (stretch - 1)`, rounded up. Numbers go through `i64`, where one instruction converts
/// them; a gap from a cell that is kept ends far under 2^63.
#[inline]
fn index_after_gap(index: u64, offset: f64, stretch: f64) -> u64 {
    index + 1 + ((index as i64 as f64 + offset) * (stretch - 1.0)) as i64 as u64
}

/// How many of the units that differ are in cell `index`, on average, for each that there is.
fn inclusion_probability(index: u64) -> f64 {
    let index = index as f64;
    if index < REGULAR_CELLS as f64 {
        1.0 / (1.0 + index / 2.0)
    } else {
        0.2 / (1.0 + index / 8.0) + 0.8 / (1.0 + index * 0.75)
    }
}

/// The finalizer of SplitMix64: neighbouring units get unrelated seeds.
fn splitmix64(value: u64) -> u64 {
    let value = (value + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let value = (value ^ value >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let value = (value ^ value >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ value >> 31
}

// From tokens to units and back, from digests to values.

/// 2^64 / P, rounded down, and what is left of it.
const fn token_space_div_rem(prime: u64) -> (u64, u64) {
    let quotient = (1_u128 << 64) / prime as u128;
    (quotient as u64, ((1_u128 << 64) % prime as u128) as u64)
}

/// The unit of a token: the token space in order, cut into as many ranges as the field has elements.
fn token_to_unit(token: u64, field: SketchField) -> u32 {
    ((u128::from(token) * u128::from(field.prime())) >> 64) as u32
}

/// The first and the last token of a unit, which must be under the field's prime.
pub(crate) fn unit_token_range(unit: u32, field: SketchField) -> (u64, u64) {
    let next = u64::from(unit) + 1;
    let last = if next == field.prime() { u64::MAX } else { first_token(next, field).wrapping_sub(1) };
    (first_token(u64::from(unit), field), last)
}

/// `unit * 2^64 / P`, rounded up, without a division by a number that is not known beforehand.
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

/// An entry's digest as a value of the field: never 0, which stands for no entry. It rests on bits that neither
/// truncated sums nor tags show.
fn digest_to_value<const P: u64>(digest: Option<u128>) -> u32 {
    digest.map_or(0, |digest| 1 + ((u128::from(digest as u64) * u128::from(P - 1)) >> 64) as u32)
}

/// What the value of a unit changes by when an entry goes from `old` to `new`.
fn value_delta<const P: u64>(old: Option<u128>, new: Option<u128>) -> u32 {
    sub::<P>(digest_to_value::<P>(new), digest_to_value::<P>(old))
}

// Cells as bytes: three numbers each, lowest byte first, of as many bytes as the field needs.

/// Appends cells; 9 or 12 bytes each, by the field.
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

/// Reads cells that [`pack_cells`] wrote; `None` when the bytes are not of whole cells, or a number is not of the field.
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

// Peeling: from the cells of a difference to the units that differ, in bounded steps.

/// Units that may be peeled beyond the number of cells. Honest cells never give more units than there are; a few
/// false ones, each peeled once more to undo it, are a matter of chance.
const PEEL_LIMIT_SLACK: usize = 64;

/// Cells looked at for the work of one unit peeled.
const CELLS_PER_SCAN_STEP: usize = 16;

/// How far a decoder has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeStatus {
    /// There is more to do: step again.
    InProgress,
    /// Every cell is empty: the units are all that differ.
    Decoded,
    /// More cells are needed.
    NeedsMoreCells,
    /// More units were peeled than so many cells can hold. No store makes such cells.
    PeelLimitExceeded,
}

/// Finds the units in the difference of two sketches, given cell by cell from the first one on.
///
/// It peels at most one unit a cell, so a peer that makes cells up gets no more work and memory than one that does
/// not: some 60 bytes a cell, and a walk along the cells for each.
#[derive(Clone, Debug)]
pub struct SketchDecoder {
    field: SketchField,
    /// The difference less the units peeled so far.
    cells: Vec<[u32; 3]>,
    peeled: Vec<PeeledUnit>,
    /// How many of `peeled` have been taken out of all cells.
    subtracted_count: usize,
    /// How many cells have been looked at since the last ones came.
    scanned_count: usize,
    /// Cells that may hold one unit, each at most once.
    queue: Vec<u32>,
    cell_states: Vec<CellState>,
    nonempty_count: usize,
    /// Cells as they came.
    histogram: OccupancyHistogram,
    index_buffer: Vec<u32>,
}

/// A unit that was found, what it takes away from each of its cells, and how far along them.
#[derive(Clone, Copy, Debug)]
struct PeeledUnit {
    unit: u32,
    moments: [u32; 3],
    indices: IndexSequence,
}

/// What is known of a cell.
#[derive(Clone, Copy, Debug, Default)]
struct CellState {
    is_queued: bool,
    /// How many units were peeled because of it since cells came last.
    peel_count: u8,
}

impl SketchDecoder {
    /// A decoder without cells.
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

    /// Takes in the next cells of the difference: three numbers each, which must be under the field's prime.
    pub fn push(&mut self, cells: &[[u32; 3]]) {
        match self.field {
            SketchField::Small => self.record_cells::<P24>(cells),
            SketchField::Large => self.record_cells::<P30>(cells),
        }
        self.cells.extend_from_slice(cells);
        // With more cells to go by, each gets its chances again.
        self.cell_states.iter_mut().for_each(|cell_state| cell_state.peel_count = 0);
        self.cell_states.resize(self.cells.len(), CellState::default());
        self.scanned_count = 0;
        self.subtracted_count = 0;
    }

    /// Cells taken in so far.
    pub fn cell_count(&self) -> usize {
        self.cells.len()
    }

    /// Units peeled so far, a few more than once by bad luck.
    pub fn peeled_count(&self) -> usize {
        self.peeled.len()
    }

    /// Goes on peeling, by about `budget` units.
    pub fn step(&mut self, budget: usize) -> DecodeStatus {
        match self.field {
            SketchField::Small => self.step_mod::<P24>(budget),
            SketchField::Large => self.step_mod::<P30>(budget),
        }
    }

    /// About how many units differ, told from the cells as they came: at least 1, at most 64 for each cell.
    pub fn estimate_unit_count(&self) -> u64 {
        self.estimate_with_prior(None).units.round() as u64
    }

    /// About how many units differ, told from the cells as they came and what is known from elsewhere.
    pub(crate) fn estimate_with_prior(&self, prior: Option<Prior>) -> UnitCountEstimate {
        self.histogram.estimate_with_prior(prior)
    }

    /// The units that differ, ascending. All of them only once the decoder has said [`DecodeStatus::Decoded`].
    pub fn differing_units(&self) -> Vec<u32> {
        let mut unit_values: Vec<(u32, u32)> =
            self.peeled.iter().map(|peeled| (peeled.unit, peeled.moments[0])).collect();
        unit_values.sort_unstable_by_key(|(unit, _)| *unit);
        let prime = self.field.prime();
        // What was peeled by mistake was peeled again with the opposite value.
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

    /// Takes the next unit that was peeled before out of the cells that have come since.
    fn subtract_next_peeled<const P: u64>(&mut self) {
        let Some(peeled) = self.peeled.get_mut(self.subtracted_count) else { return };
        while let Some(cell) = self.cells.get_mut(peeled.indices.index() as usize) {
            subtract_unit::<P>(cell, peeled.moments, &mut self.nonempty_count);
            peeled.indices.advance();
        }
        self.subtracted_count += 1;
    }

    /// Queues those of the next few cells that may hold one unit.
    fn scan_next_cells<const P: u64>(&mut self) {
        let end = (self.scanned_count + CELLS_PER_SCAN_STEP).min(self.cells.len());
        for index in self.scanned_count..end {
            if self.cells.get(index).is_some_and(looks_pure::<P>) {
                enqueue(&mut self.cell_states, &mut self.queue, index as u32);
            }
        }
        self.scanned_count = end;
    }

    /// Peels the unit of a cell, if it holds exactly one. False when there was next to nothing to do.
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
            // Not one of its cells: by chance several units look like this one.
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

/// Queues a cell, unless it waits already or has given units twice: once is what a cell of one unit does. One that only
/// looks like it gives a false unit, gets it back when another cell gives that away, and would go on so for ever.
fn enqueue(cell_states: &mut [CellState], queue: &mut Vec<u32>, index: u32) {
    if let Some(cell_state) = cell_states
        .get_mut(index as usize)
        .filter(|cell_state| !cell_state.is_queued && cell_state.peel_count < 2)
    {
        cell_state.is_queued = true;
        queue.push(index);
    }
}

/// Takes a unit out of a cell, and gives what is left. The cell is read and written once, each number by itself: reading
/// back in one piece what was just written in three makes a processor wait.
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

/// True for a cell of one unit: (v, kv, k²v). For one of several units it is true once in P times.
fn looks_pure<const P: u64>(cell: &[u32; 3]) -> bool {
    let [value, first, second] = *cell;
    value != 0 && square_equals_product::<P>(first, value, second)
}

// Arithmetic in the two prime fields of the sketch.

/// 2^24 - 3.
const P24: u64 = (1 << 24) - 3;
/// 2^30 - 35.
const P30: u64 = (1 << 30) - 35;

/// Leaves of more bits than this have their sketch in the large field: over some three million keys, units of the
/// small one would hold keys that do not differ beside those that do.
const SMALL_FIELD_LEAF_BITS_MAX: u8 = 18;

/// The field that a sketch computes in. It follows from the size of the tree's leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SketchField {
    /// Modulo 2^24 - 3; a cell takes 9 bytes on the wire.
    Small,
    /// Modulo 2^30 - 35; a cell takes 12 bytes on the wire.
    Large,
}

impl SketchField {
    /// The field of a sketch beside leaves of so many bits.
    pub fn for_leaf_bits(leaf_bits: u8) -> SketchField {
        if leaf_bits <= SMALL_FIELD_LEAF_BITS_MAX { SketchField::Small } else { SketchField::Large }
    }

    /// The number of its elements, and of units.
    pub fn prime(self) -> u64 {
        match self {
            SketchField::Small => P24,
            SketchField::Large => P30,
        }
    }

    /// Bytes of one number on the wire; a cell has three.
    fn element_bytes(self) -> usize {
        match self {
            SketchField::Small => 3,
            SketchField::Large => 4,
        }
    }

    /// Bytes of one cell on the wire.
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

/// True when `a² = bc`. The three are reduced, so that no product passes 2^60.
fn square_equals_product<const P: u64>(a: u32, b: u32, c: u32) -> bool {
    let (square, product) = (u64::from(a) * u64::from(a), u64::from(b) * u64::from(c));
    (square + P * P - product).is_multiple_of(P)
}

/// The number whose product with `number` is 1; `None` for 0. Euclid's algorithm.
fn inverse<const P: u64>(number: u32) -> Option<u32> {
    if number == 0 {
        return None;
    }
    let (mut low, mut high) = (number, P as u32);
    // Always: of_low * number = low and of_high * number = high, both modulo P.
    let (mut low_coefficient, mut high_coefficient) = (1_i64, 0_i64);
    while low > 1 {
        let quotient = high / low;
        (low, high) = (high - quotient * low, low);
        (low_coefficient, high_coefficient) =
            (high_coefficient - i64::from(quotient) * low_coefficient, low_coefficient);
    }
    Some(low_coefficient.rem_euclid(P as i64) as u32)
}

// How many units differ, told from how many cells of the difference hold none, one or more of them.

/// Blocks of cells with about the same load are this part of their index long.
const BLOCK_LEN_DIVISOR: u64 = 8;
/// Halvings of the interval in which the number lies: right within a tenth of a percent.
const BISECTION_STEPS: u32 = 14;
/// A cell that many units are expected in holds several, whatever their number is exactly.
const LOAD_SATURATED: f64 = 24.0;
/// Under this load a cell holds several units so rarely that the chance cannot be computed as a difference.
const LOAD_NEGLIGIBLE: f64 = 1e-4;
/// The least that is known of the number, as one over the square of its relative error.
const FISHER_INFORMATION_MIN: f64 = 0.3;
/// The step in which the derivative is taken, relative.
const DERIVATIVE_STEP: f64 = 0.02;

/// About how many units differ.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnitCountEstimate {
    pub(crate) units: f64,
    /// By how much the number may be wrong: one standard deviation, relative.
    pub(crate) relative_error: f64,
}

/// What is known of the number before any cell: an estimate from `counters` counters whose mean square it is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prior {
    pub(crate) units: f64,
    pub(crate) counters: f64,
}

/// Cells as they came, before anything was peeled, counted in blocks of neighbours.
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
    /// Takes in the next cell: whether it holds no unit, or looks as if it held exactly one.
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

    /// About how many units differ; at least 1, and at most 64 a cell, which stands for "many".
    ///
    /// A cell holds about as many of them as the law says, spread as by Poisson: the number sought is the one that makes
    /// what was seen, and what is known from elsewhere, most likely. It is where the derivative of the likelihood passes
    /// zero; how steeply tells how sure it is.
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

/// What a block of cells says: the load of each, and how many hold at most one unit, exactly one, or more.
struct BlockObservation {
    inclusion_probability: f64,
    empty_or_pure: f64,
    pure: f64,
    mixed: f64,
}

impl BlockObservation {
    /// The derivative of the likelihood's logarithm by the logarithm of the number of units.
    fn log_likelihood_slope(&self, units: f64) -> f64 {
        let load = self.inclusion_probability * units;
        let empty_or_pure_term = self.pure - load * self.empty_or_pure;
        if load > LOAD_SATURATED || self.mixed == 0.0 {
            return empty_or_pure_term;
        }
        let empty_probability = (-load).exp();
        // Where next to nothing is expected, rounding would spoil the quotient; it comes to two.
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

    /// Two nodes that compute other sequences can never decode each other's cells.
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
                "cells {first}..{last}: {observed} for {expected}"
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

    /// Three units whose sum looks like a fourth one, which all of them share the first cell with.
    fn cells_with_false_pure_cell(units: [u32; 3]) -> SketchCells {
        let [a, b, c] = units;
        let squared_difference = |x, y| {
            let difference = sub::<P>(x, y);
            mul::<P>(difference, difference)
        };
        // With the values 1, 1 and v: (a-b)² + v((a-c)² + (b-c)²) = 0.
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
        // Kinds as a hundred units make them, by the law.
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
