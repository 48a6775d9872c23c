//! The peeling decoder, which finds the differences between two sketches (rateless IBLTs).
//!
//! The items of a sketch are *units*: small ranges of key hashes that usually contain at most one key. Each
//! unit has an *index sequence*, which is a pseudorandom list of the cells that it belongs to. A unit has a
//! number k and a value v, which derives from the digests of its entries. It adds the *moments* (v, kv, k²v)
//! to each of its cells. A *pure* cell contains exactly one unit and reveals it. *Peeling* subtracts that
//! unit from all of its cells, which may make other cells pure.
//!
//! A cell with several units can look pure by chance. Peeling such a cell yields a *false unit*. The decoder
//! later peels the same unit with the opposite value, which undoes the mistake.

use super::field::{P24, P30, SketchField, inverse, mul, square_equals_product, sub};
use super::occupancy::{OccupancyHistogram, PriorEstimate, UnitCountEstimate};
use super::sequence::IndexSequence;

/// The decoder fails once it has peeled more than `cell count + PEEL_LIMIT_SLACK` units. A valid sketch
/// yields at most one real unit per cell. The slack allows for peeling and undoing a few false units.
const PEEL_LIMIT_SLACK: usize = 64;

/// The number of cells to check for purity at a time. Checking them costs about as much as peeling one unit.
const CELLS_PER_SCAN: usize = 16;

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
/// The decoder peels at most about one unit per cell. Forged cells therefore cost no more than valid ones:
/// each cell takes about 60 bytes of memory and one traversal of an index sequence.
#[derive(Clone, Debug)]
pub struct SketchDecoder {
    field: SketchField,
    /// The cells of the difference, minus the units peeled so far.
    cells: Vec<[u32; 3]>,
    peeled: Vec<PeeledUnit>,
    /// How many units at the start of `peeled` have been subtracted from all received cells. The rest have
    /// yet to be subtracted from the cells of the last `push`.
    subtracted_count: usize,
    /// The number of cells that have been checked for purity since the last `push`.
    scanned_count: usize,
    /// The indices of cells that may be pure, without duplicates.
    pure_candidates: Vec<u32>,
    cell_states: Vec<CellState>,
    nonempty_count: usize,
    /// Counts the cells that were empty or pure on arrival, for estimating the number of differing units.
    histogram: OccupancyHistogram,
    /// A reusable buffer for the cell indices of the unit that is being peeled.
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
    /// The number of times that this cell has yielded a unit since the last `push`.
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
            pure_candidates: Vec::new(),
            cell_states: Vec::new(),
            nonempty_count: 0,
            histogram: OccupancyHistogram::default(),
            index_buffer: Vec::new(),
        }
    }

    /// Appends the next cells of the difference. Every element must be less than the field's prime.
    pub fn push(&mut self, cells: &[[u32; 3]]) {
        match self.field {
            SketchField::Small => self.record_occupancy::<P24>(cells),
            SketchField::Large => self.record_occupancy::<P30>(cells),
        }
        self.cells.extend_from_slice(cells);
        // `enqueue` limits how often a cell is peeled. Reset the counts, because the new cells may help to
        // undo a false unit.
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
            SketchField::Small => self.step_in_field::<P24>(budget),
            SketchField::Large => self.step_in_field::<P30>(budget),
        }
    }

    /// Estimates the number of differing units from the received cells. The result is at least 1, and at most
    /// 64 times the number of cells.
    pub fn estimate_unit_count(&self) -> u64 {
        self.estimate_with_prior(None).unit_count.round() as u64
    }

    /// Estimates the number of differing units from the received cells and a prior estimate.
    pub(crate) fn estimate_with_prior(&self, prior: Option<PriorEstimate>) -> UnitCountEstimate {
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

    fn record_occupancy<const P: u64>(&mut self, cells: &[[u32; 3]]) {
        for cell in cells {
            let is_empty = *cell == [0; 3];
            self.histogram.record(is_empty, looks_pure::<P>(cell));
            self.nonempty_count += usize::from(!is_empty);
        }
    }

    fn step_in_field<const P: u64>(&mut self, budget: usize) -> DecodeStatus {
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
            let Some(index) = self.pure_candidates.pop() else { return DecodeStatus::NeedsMoreCells };
            if let Some(cell_state) = self.cell_states.get_mut(index as usize) {
                cell_state.is_queued = false;
            }
            let counts_against_budget = self.try_peel::<P>(index);
            if counts_against_budget {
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
        let end = (self.scanned_count + CELLS_PER_SCAN).min(self.cells.len());
        for index in self.scanned_count..end {
            if self.cells.get(index).is_some_and(looks_pure::<P>) {
                enqueue(&mut self.cell_states, &mut self.pure_candidates, index as u32);
            }
        }
        self.scanned_count = end;
    }

    /// Peels the unit in a cell if the cell is pure. Returns true if the attempt traversed an index sequence,
    /// even if nothing was peeled. Only such attempts count against the step's budget.
    fn try_peel<const P: u64>(&mut self, index: u32) -> bool {
        let Some(moments) = self.cells.get(index as usize).copied().filter(looks_pure::<P>) else {
            return false;
        };
        // A pure cell is (v, kv, k²v), so dividing kv by v gives the unit k.
        let Some(unit) = inverse::<P>(moments[0]).map(|inverse| mul::<P>(moments[1], inverse)) else {
            return false;
        };
        let mut indices = IndexSequence::for_unit(unit);
        let end = self.cells.len() as u64;
        self.index_buffer.clear();
        let mut sequence_includes_cell = false;
        while indices.index() < end {
            sequence_includes_cell |= indices.index() == u64::from(index);
            // The cell is not in this unit's sequence, so it contains several units and only looks pure by
            // chance.
            if !sequence_includes_cell && indices.index() > u64::from(index) {
                return true;
            }
            self.index_buffer.push(indices.index() as u32);
            indices.advance();
        }
        let mut nonempty_count = self.nonempty_count;
        for cell_index in &self.index_buffer {
            let Some(cell) = self.cells.get_mut(*cell_index as usize) else { continue };
            let residual = subtract_unit::<P>(cell, moments, &mut nonempty_count);
            if looks_pure::<P>(&residual) {
                enqueue(&mut self.cell_states, &mut self.pure_candidates, *cell_index);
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

/// Queues a cell for peeling, unless it is already queued or has been peeled twice since the last `push`.
///
/// A truly pure cell is peeled only once. A cell that merely looks pure yields a false unit, and undoing that
/// unit makes the cell look pure again. Without the limit, this cycle would repeat forever.
fn enqueue(cell_states: &mut [CellState], pure_candidates: &mut Vec<u32>, index: u32) {
    if let Some(cell_state) = cell_states
        .get_mut(index as usize)
        .filter(|cell_state| !cell_state.is_queued && cell_state.peel_count < 2)
    {
        cell_state.is_queued = true;
        pure_candidates.push(index);
    }
}

/// Subtracts a unit from a cell and returns the cell's new contents. Returning them saves the caller from
/// reloading the cell. A reload would be one wide load after three narrow stores, which causes a
/// store-forwarding stall in the CPU.
fn subtract_unit<const P: u64>(
    cell: &mut [u32; 3],
    moments: [u32; 3],
    nonempty_count: &mut usize,
) -> [u32; 3] {
    let [value, first_moment, second_moment] = *cell;
    let was_empty = value | first_moment | second_moment == 0;
    let [value, first_moment, second_moment] = [
        sub::<P>(value, moments[0]),
        sub::<P>(first_moment, moments[1]),
        sub::<P>(second_moment, moments[2]),
    ];
    *cell = [value, first_moment, second_moment];
    let is_empty = value | first_moment | second_moment == 0;
    *nonempty_count = *nonempty_count + usize::from(was_empty) - usize::from(is_empty);
    [value, first_moment, second_moment]
}

/// Returns whether a cell has the form (v, kv, k²v) of a single unit. A cell with several units passes with
/// probability 1/P.
fn looks_pure<const P: u64>(cell: &[u32; 3]) -> bool {
    let [value, first_moment, second_moment] = *cell;
    value != 0 && square_equals_product::<P>(first_moment, value, second_moment)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sketch::{Contribution, SketchCells};

    const P: u64 = P24;

    /// Returns the cells of a sketch that contains three units. Their values are chosen so that the first
    /// cell looks pure and yields a false unit.
    fn cells_whose_first_cell_looks_pure(units: [u32; 3]) -> SketchCells {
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
    fn decodes_when_mixed_cell_looks_pure() {
        for (seed, chunk_len) in
            (1..400_u32).flat_map(|seed| [2, 3, 5, 8, 60].map(|chunk_len| (seed, chunk_len)))
        {
            let units = [seed * 101, seed * 20_009 + 5, seed * 40_001 + 77];
            let mut decoder = SketchDecoder::new(SketchField::Small);
            let mut status = None;
            for cells in cells_whose_first_cell_looks_pure(units).as_slice().chunks(chunk_len) {
                decoder.push(cells);
                status = std::iter::repeat_with(|| decoder.step(10))
                    .find(|step| *step != DecodeStatus::InProgress);
            }
            let peeled_count = decoder.peeled_count();
            assert_eq!(
                status,
                Some(DecodeStatus::Decoded),
                "seed {seed}, chunks of {chunk_len}: {peeled_count} peeled"
            );
            assert_eq!(decoder.differing_units(), units, "seed {seed}, chunks of {chunk_len}");
            assert!(peeled_count <= 63, "seed {seed}, chunks of {chunk_len}: {peeled_count} peeled");
        }
    }
}
