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
const CELLS_A_LEAF: usize = 3;

/// Number of cells that are kept beside leaves of so many bits. It follows from the leaves, as the field does: so two nodes know
/// from their openings what both keep, and agree on nothing.
pub fn kept_cells(leaf_bits: u8) -> usize {
    CELLS_A_LEAF << leaf_bits
}

/// A run of neighbouring cells of a sketch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cells {
    field: Field,
    from: usize,
    cells: Vec<[u32; 3]>,
}

impl Cells {
    /// Cells `from..to` of an empty store. The zeroed memory is touched only as it is used.
    pub fn empty(field: Field, from: usize, to: usize) -> Cells {
        Cells { field, from, cells: vec![[0; 3]; to.saturating_sub(from)] }
    }

    /// The field they are of.
    pub fn field(&self) -> Field {
        self.field
    }

    /// The index of the first cell.
    pub fn from(&self) -> usize {
        self.from
    }

    /// The index behind the last cell.
    pub fn end(&self) -> usize {
        self.from + self.cells.len()
    }

    /// The cells in order, three numbers under the field's prime each.
    pub fn as_slice(&self) -> &[[u32; 3]] {
        &self.cells
    }

    /// Takes in that the entry of a key at `token` went from digest `old` to `new`; `None` stands for no entry.
    pub fn change(&mut self, token: u64, old: Option<u128>, new: Option<u128>) {
        let unit = unit_of(token, self.field);
        match self.field {
            Field::Small => self.add_change(Adding::<P24>::change(unit, old, new)),
            Field::Large => self.add_change(Adding::<P30>::change(unit, old, new)),
        }
    }

    fn add_change<const P: u64>(&mut self, adding: Option<Adding<P>>) {
        if let Some(mut adding) = adding {
            adding.add_to(self);
        }
    }

    /// What is left of these cells, three numbers each, when those of another store at the same places are taken away, number by number.
    pub fn less(mut self, theirs: &[[u32; 3]]) -> Vec<[u32; 3]> {
        let prime = self.field.prime() as u32;
        for (mine, theirs) in self.cells.iter_mut().flatten().zip(theirs.iter().flatten()) {
            let apart = mine.wrapping_sub(*theirs);
            *mine = if *mine >= *theirs { apart } else { apart.wrapping_add(prime) };
        }
        self.cells
    }
}

/// What one unit adds to each of its cells, and how far it has been added.
struct Adding<const P: u64> {
    walk: Walk,
    moments: [u32; 3],
}

impl<const P: u64> Adding<P> {
    fn of(unit: u32, value: u32) -> Adding<P> {
        let first = mul::<P>(unit, value);
        Adding { walk: Walk::of(unit), moments: [value, first, mul::<P>(unit, first)] }
    }

    /// `None` when the field does not see the change.
    fn change(unit: u32, old: Option<u128>, new: Option<u128>) -> Option<Adding<P>> {
        let value = change_of::<P>(old, new);
        (value != 0).then(|| Adding::of(unit, value))
    }

    /// Adds to the cells of a run that have not been reached yet.
    fn add_to(&mut self, run: &mut Cells) {
        let from = run.from as u64;
        while self.walk.at() < from {
            self.walk.advance();
        }
        while let Some(cell) = run.cells.get_mut((self.walk.at() - from) as usize) {
            for (number, moment) in cell.iter_mut().zip(self.moments) {
                *number = add::<P>(*number, moment);
            }
            self.walk.advance();
        }
    }
}

/// The kept cells of a tree, in runs: each growth adds one, so that none is ever copied.
#[derive(Clone, Debug)]
pub(crate) struct Sketch {
    field: Field,
    runs: Vec<Cells>,
}

impl Sketch {
    pub(crate) fn new(leaf_bits: u8) -> Sketch {
        let field = Field::of_leaves(leaf_bits);
        Sketch { field, runs: vec![Cells::empty(field, 0, kept_cells(leaf_bits))] }
    }

    pub(crate) fn field(&self) -> Field {
        self.field
    }

    /// Takes a change in; `more` is the run that is to follow, where it must have the change, too.
    pub(crate) fn change(
        &mut self,
        token: u64,
        old: Option<u128>,
        new: Option<u128>,
        more: Option<&mut Cells>,
    ) {
        // Cells of another field, or from the start in this one, are none that the same walk can reach.
        let more = match more {
            Some(cells) if cells.field != self.field => {
                cells.change(token, old, new);
                None
            }
            more => more,
        };
        let unit = unit_of(token, self.field);
        match self.field {
            Field::Small => self.add_change(Adding::<P24>::change(unit, old, new), more),
            Field::Large => self.add_change(Adding::<P30>::change(unit, old, new), more),
        }
    }

    fn add_change<const P: u64>(&mut self, adding: Option<Adding<P>>, more: Option<&mut Cells>) {
        let Some(mut adding) = adding else { return };
        self.runs.iter_mut().chain(more).for_each(|run| adding.add_to(run));
    }

    /// The cells that leaves of one bit more need beside those that are kept: the rest of them in the same field, all
    /// of them in another.
    pub(crate) fn next_run(&self, leaf_bits: u8) -> Cells {
        let field = Field::of_leaves(leaf_bits);
        let from = if field == self.field { self.len() } else { 0 };
        Cells::empty(field, from, kept_cells(leaf_bits))
    }

    /// Takes in a run made by [`Sketch::next_run`], filled.
    pub(crate) fn put_run(&mut self, run: Cells) {
        if run.field != self.field {
            self.field = run.field;
            self.runs.clear();
        }
        self.runs.push(run);
    }

    /// What leaves of one bit less need that is not kept: nothing in the same field, all cells in another.
    pub(crate) fn fewer(&self, leaf_bits: u8) -> Cells {
        let field = Field::of_leaves(leaf_bits);
        Cells::empty(field, 0, if field == self.field { 0 } else { kept_cells(leaf_bits) })
    }

    /// Keeps what goes with leaves of so many bits, given what [`Sketch::fewer`] made, filled. Any first cells of a
    /// sketch are a sketch, so in the same field the others are dropped.
    pub(crate) fn put_fewer(&mut self, cells: Cells, leaf_bits: u8) {
        if cells.field != self.field {
            self.put_run(cells);
            return;
        }
        let kept = kept_cells(leaf_bits);
        self.runs.retain(|run| run.from < kept);
        if let Some(last) = self.runs.last_mut() {
            last.cells.truncate(kept - last.from);
            last.cells.shrink_to_fit();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.runs.last().map_or(0, Cells::end)
    }

    /// A copy of cells `from..to`, as far as they are kept.
    pub(crate) fn copy(&self, from: usize, to: usize) -> Cells {
        let to = to.min(self.len());
        let mut copy = Vec::with_capacity(to.saturating_sub(from));
        for run in &self.runs {
            let first = from.max(run.from).min(run.end()) - run.from;
            let last = to.clamp(run.from, run.end()) - run.from;
            copy.extend_from_slice(run.cells.get(first..last).unwrap_or(&[]));
        }
        Cells { field: self.field, from, cells: copy }
    }

    /// Bytes of memory held.
    pub(crate) fn bytes(&self) -> usize {
        self.len() * size_of::<[u32; 3]>()
    }
}

/// Live cells, and what must be taken back from them to get those of a frozen instant. Taking it back costs about
/// half a microsecond a change, so it is done outside of the critical section that both were read in.
#[derive(Clone, Debug)]
pub struct CellsThen {
    live: Cells,
    /// Units, and what must be added to their values.
    back: Vec<(u32, u32)>,
}

impl CellsThen {
    pub(crate) fn new(live: Cells) -> CellsThen {
        CellsThen { live, back: Vec::new() }
    }

    /// Remembers that the entry at `token` is `now` what was `then`.
    pub(crate) fn changed(&mut self, token: u64, then: Option<u128>, now: Option<u128>) {
        let change = match self.live.field {
            Field::Small => change_of::<P24>(now, then),
            Field::Large => change_of::<P30>(now, then),
        };
        self.back.push((unit_of(token, self.live.field), change));
    }

    /// The cells of the frozen instant.
    pub fn undo(self) -> Cells {
        let CellsThen { live: mut cells, back } = self;
        for (unit, change) in back {
            match cells.field {
                Field::Small => Adding::<P24>::of(unit, change).add_to(&mut cells),
                Field::Large => Adding::<P30>::of(unit, change).add_to(&mut cells),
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
const HEAD: u64 = 64;

/// L'Ecuyer's multiplier for a multiplicative generator modulo 2^64, as a good one of its kind.
const MULTIPLIER: u64 = 0xDA94_2042_E4DD_58B5;

/// A place in a unit's index sequence; it begins at 0.
#[derive(Clone, Copy, Debug)]
struct Walk {
    state: u64,
    at: u64,
    is_dense: bool,
}

impl Walk {
    /// The sequence of a unit, at its first index.
    fn of(unit: u32) -> Walk {
        let seed = mix(u64::from(unit));
        Walk { state: seed | 1, at: 0, is_dense: (seed >> 32) * 5 < 1 << 32 }
    }

    /// The index that comes next.
    fn at(&self) -> u64 {
        self.at
    }

    /// Goes to the next index.
    #[inline]
    fn advance(&mut self) {
        if self.at < HEAD - 1 {
            let root = self.draw().sqrt();
            let next = gap_end(self.at, 1.5, 1.0 / root);
            if next < HEAD {
                self.at = next;
                return;
            }
            // Nothing more in the head. The law has no memory, so the own one goes on from its last cell.
            self.at = HEAD - 1;
        }
        let root = self.draw().sqrt();
        let fourth = root.sqrt();
        self.at = if self.is_dense {
            gap_end(self.at, 4.5, 1.0 / fourth.sqrt())
        } else {
            gap_end(self.at, 7.0 / 6.0, 1.0 / (root * fourth))
        };
    }

    /// Uniform in (0, 1].
    #[inline]
    fn draw(&mut self) -> f64 {
        self.state = self.state.wrapping_mul(MULTIPLIER);
        ((self.state >> 32) + 1) as i64 as f64 * (1.0 / 4_294_967_296.0)
    }
}

/// `at` and a gap of `(at + offset) * (stretch - 1)`, rounded up. Numbers go through `i64`, where one instruction converts
/// them; a gap from a cell that is kept ends far under 2^63.
#[inline]
fn gap_end(at: u64, offset: f64, stretch: f64) -> u64 {
    at + 1 + ((at as i64 as f64 + offset) * (stretch - 1.0)) as i64 as u64
}

/// How many of the units that differ are in cell `index`, on average, for each that there is.
fn load(index: u64) -> f64 {
    let index = index as f64;
    if index < HEAD as f64 {
        1.0 / (1.0 + index / 2.0)
    } else {
        0.2 / (1.0 + index / 8.0) + 0.8 / (1.0 + index * 0.75)
    }
}

/// The finalizer of SplitMix64: neighbouring units get unrelated seeds.
fn mix(number: u64) -> u64 {
    let number = (number + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let number = (number ^ number >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let number = (number ^ number >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    number ^ number >> 31
}

// From tokens to units and back, from digests to values.

/// 2^64 / P, rounded down, and what is left of it.
const fn cut(prime: u64) -> (u64, u64) {
    let whole = (1_u128 << 64) / prime as u128;
    (whole as u64, ((1_u128 << 64) % prime as u128) as u64)
}

/// The unit of a token: the token space in order, cut into as many ranges as the field has elements.
fn unit_of(token: u64, field: Field) -> u32 {
    ((u128::from(token) * u128::from(field.prime())) >> 64) as u32
}

/// The first and the last token of a unit, which must be under the field's prime.
pub(crate) fn tokens_of(unit: u32, field: Field) -> (u64, u64) {
    let next = u64::from(unit) + 1;
    let last = if next == field.prime() { u64::MAX } else { first_token(next, field).wrapping_sub(1) };
    (first_token(u64::from(unit), field), last)
}

/// `unit * 2^64 / P`, rounded up, without a division by a number that is not known beforehand.
fn first_token(unit: u64, field: Field) -> u64 {
    match field {
        Field::Small => first::<{ P24 }>(unit),
        Field::Large => first::<{ P30 }>(unit),
    }
}

fn first<const P: u64>(unit: u64) -> u64 {
    let (whole, left) = const { cut(P) };
    unit * whole + (unit * left).div_ceil(P)
}

/// An entry's digest as a value of the field: never 0, which stands for no entry. It rests on bits that neither
/// truncated sums nor tags show.
fn value_of<const P: u64>(digest: Option<u128>) -> u32 {
    digest.map_or(0, |digest| 1 + ((u128::from(digest as u64) * u128::from(P - 1)) >> 64) as u32)
}

/// What the value of a unit changes by when an entry goes from `old` to `new`.
fn change_of<const P: u64>(old: Option<u128>, new: Option<u128>) -> u32 {
    sub::<P>(value_of::<P>(new), value_of::<P>(old))
}

// Cells as bytes: three numbers each, lowest byte first, of as many bytes as the field needs.

/// Appends cells; 9 or 12 bytes each, by the field.
pub fn pack_cells(field: Field, cells: &[[u32; 3]], bytes: &mut Vec<u8>) {
    bytes.reserve(cells.len() * field.cell_bytes());
    match field {
        Field::Small => cells.iter().flatten().for_each(|number| {
            let [low, middle, high, _] = number.to_le_bytes();
            bytes.extend([low, middle, high]);
        }),
        Field::Large => cells.iter().flatten().for_each(|number| bytes.extend(number.to_le_bytes())),
    }
}

/// Reads cells that [`pack_cells`] wrote; `None` when the bytes are not of whole cells, or a number is not of the field.
pub fn unpack_cells(field: Field, bytes: &[u8]) -> Option<Vec<[u32; 3]>> {
    let width = field.number_bytes();
    if !bytes.len().is_multiple_of(3 * width) {
        return None;
    }
    let read = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte));
    let mut cells = vec![[0; 3]; bytes.len() / (3 * width)];
    let mut greatest = 0;
    for (number, bytes) in cells.iter_mut().flatten().zip(bytes.chunks_exact(width)) {
        *number = read(bytes);
        greatest = greatest.max(*number);
    }
    (u64::from(greatest) < field.prime()).then_some(cells)
}

// Peeling: from the cells of a difference to the units that differ, in bounded steps.

/// Units that may be peeled beyond the number of cells. Honest cells never give more units than there are; a few
/// false ones, each peeled once more to undo it, are a matter of chance.
const PEELED_SPARE: usize = 64;

/// Cells looked at for the work of one unit peeled.
const CELLS_A_UNIT: usize = 16;

/// How far a decoder has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// There is more to do: step again.
    Working,
    /// Every cell is empty: the units are all that differ.
    Decoded,
    /// More cells are needed.
    Stuck,
    /// More units were peeled than so many cells can hold. No store makes such cells.
    Endless,
}

/// Finds the units in the difference of two sketches, given cell by cell from the first one on.
///
/// It peels at most one unit a cell, so a peer that makes cells up gets no more work and memory than one that does
/// not: some 60 bytes a cell, and a walk along the cells for each.
#[derive(Clone, Debug)]
pub struct Decoder {
    field: Field,
    /// The difference less the units peeled so far.
    cells: Vec<[u32; 3]>,
    peeled: Vec<Peeled>,
    /// How many of `peeled` have been taken out of all cells.
    caught_up: usize,
    /// How many cells have been looked at since the last ones came.
    looked_at: usize,
    /// Cells that may hold one unit, each at most once.
    queue: Vec<u32>,
    marks: Vec<Mark>,
    not_empty: usize,
    /// Cells as they came.
    census: Census,
    sequence: Vec<u32>,
}

/// A unit that was found, what it takes away from each of its cells, and how far along them.
#[derive(Clone, Copy, Debug)]
struct Peeled {
    unit: u32,
    moments: [u32; 3],
    walk: Walk,
}

/// What is known of a cell.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    is_queued: bool,
    /// How many units were peeled because of it since cells came last.
    peels: u8,
}

impl Decoder {
    /// A decoder without cells.
    pub fn new(field: Field) -> Decoder {
        Decoder {
            field,
            cells: Vec::new(),
            peeled: Vec::new(),
            caught_up: 0,
            looked_at: 0,
            queue: Vec::new(),
            marks: Vec::new(),
            not_empty: 0,
            census: Census::default(),
            sequence: Vec::new(),
        }
    }

    /// Takes in the next cells of the difference: three numbers each, which must be under the field's prime.
    pub fn push(&mut self, cells: &[[u32; 3]]) {
        match self.field {
            Field::Small => self.count::<P24>(cells),
            Field::Large => self.count::<P30>(cells),
        }
        self.cells.extend_from_slice(cells);
        // With more cells to go by, each gets its chances again.
        self.marks.iter_mut().for_each(|mark| mark.peels = 0);
        self.marks.resize(self.cells.len(), Mark::default());
        self.looked_at = 0;
        self.caught_up = 0;
    }

    /// Cells taken in so far.
    pub fn cells(&self) -> usize {
        self.cells.len()
    }

    /// Units peeled so far, a few more than once by bad luck.
    pub fn peeled(&self) -> usize {
        self.peeled.len()
    }

    /// Goes on peeling, by about `budget` units.
    pub fn step(&mut self, budget: usize) -> Progress {
        match self.field {
            Field::Small => self.step_in::<P24>(budget),
            Field::Large => self.step_in::<P30>(budget),
        }
    }

    /// About how many units differ, told from the cells as they came: at least 1, at most 64 for each cell.
    pub fn estimate(&self) -> u64 {
        self.likely(None).units.round() as u64
    }

    /// About how many units differ, told from the cells as they came and what is known from elsewhere.
    pub(crate) fn likely(&self, prior: Option<Prior>) -> Likely {
        self.census.likely(prior)
    }

    /// The units that differ, ascending. All of them only once the decoder has said [`Progress::Decoded`].
    pub fn units(&self) -> Vec<u32> {
        let mut found: Vec<(u32, u32)> = self.peeled.iter().map(|one| (one.unit, one.moments[0])).collect();
        found.sort_unstable_by_key(|(unit, _)| *unit);
        let prime = self.field.prime();
        // What was peeled by mistake was peeled again with the opposite value.
        let sums = found.chunk_by(|(one, _), (other, _)| one == other).filter_map(|same| {
            let sum: u64 = same.iter().map(|(_, value)| u64::from(*value)).sum();
            same.first().filter(|_| !sum.is_multiple_of(prime)).map(|(unit, _)| *unit)
        });
        sums.collect()
    }

    fn count<const P: u64>(&mut self, cells: &[[u32; 3]]) {
        for cell in cells {
            let is_none = *cell == [0; 3];
            self.census.count(is_none, may_be_one::<P>(cell));
            self.not_empty += usize::from(!is_none);
        }
    }

    fn step_in<const P: u64>(&mut self, budget: usize) -> Progress {
        let mut left = budget.max(1);
        while self.caught_up < self.peeled.len() {
            if left == 0 {
                return Progress::Working;
            }
            left -= 1;
            self.catch_up::<P>();
        }
        while self.looked_at < self.cells.len() {
            if left == 0 {
                return Progress::Working;
            }
            left -= 1;
            self.look_at_next::<P>();
        }
        while self.not_empty > 0 {
            if left == 0 {
                return Progress::Working;
            }
            let Some(index) = self.queue.pop() else { return Progress::Stuck };
            if let Some(mark) = self.marks.get_mut(index as usize) {
                mark.is_queued = false;
            }
            if self.peel::<P>(index) {
                left -= 1;
            }
            if self.peeled.len() > self.cells.len() + PEELED_SPARE {
                return Progress::Endless;
            }
        }
        Progress::Decoded
    }

    /// Takes the next unit that was peeled before out of the cells that have come since.
    fn catch_up<const P: u64>(&mut self) {
        let Some(peeled) = self.peeled.get_mut(self.caught_up) else { return };
        while let Some(cell) = self.cells.get_mut(peeled.walk.at() as usize) {
            take_out::<P>(cell, peeled.moments, &mut self.not_empty);
            peeled.walk.advance();
        }
        self.caught_up += 1;
    }

    /// Queues those of the next few cells that may hold one unit.
    fn look_at_next<const P: u64>(&mut self) {
        let end = (self.looked_at + CELLS_A_UNIT).min(self.cells.len());
        for index in self.looked_at..end {
            if self.cells.get(index).is_some_and(may_be_one::<P>) {
                enqueue(&mut self.marks, &mut self.queue, index as u32);
            }
        }
        self.looked_at = end;
    }

    /// Peels the unit of a cell, if it holds exactly one. False when there was next to nothing to do.
    fn peel<const P: u64>(&mut self, index: u32) -> bool {
        let Some(moments) = self.cells.get(index as usize).copied().filter(may_be_one::<P>) else {
            return false;
        };
        let Some(unit) = inverse::<P>(moments[0]).map(|inverse| mul::<P>(moments[1], inverse)) else {
            return false;
        };
        let mut walk = Walk::of(unit);
        let end = self.cells.len() as u64;
        self.sequence.clear();
        let mut is_own = false;
        while walk.at() < end {
            is_own |= walk.at() == u64::from(index);
            // Not one of its cells: by chance several units look like this one.
            if !is_own && walk.at() > u64::from(index) {
                return true;
            }
            self.sequence.push(walk.at() as u32);
            walk.advance();
        }
        let mut not_empty = self.not_empty;
        for index in &self.sequence {
            let Some(cell) = self.cells.get_mut(*index as usize) else { continue };
            let left = take_out::<P>(cell, moments, &mut not_empty);
            if may_be_one::<P>(&left) {
                enqueue(&mut self.marks, &mut self.queue, *index);
            }
        }
        self.not_empty = not_empty;
        if let Some(mark) = self.marks.get_mut(index as usize) {
            mark.peels += 1;
        }
        self.peeled.push(Peeled { unit, moments, walk });
        self.caught_up = self.peeled.len();
        true
    }
}

/// Queues a cell, unless it waits already or has given units twice: once is what a cell of one unit does. One that only
/// looks like it gives a false unit, gets it back when another cell gives that away, and would go on so for ever.
fn enqueue(marks: &mut [Mark], queue: &mut Vec<u32>, index: u32) {
    if let Some(mark) = marks.get_mut(index as usize).filter(|mark| !mark.is_queued && mark.peels < 2) {
        mark.is_queued = true;
        queue.push(index);
    }
}

/// Takes a unit out of a cell, and gives what is left. The cell is read and written once, each number by itself: reading
/// back in one piece what was just written in three makes a processor wait.
fn take_out<const P: u64>(cell: &mut [u32; 3], moments: [u32; 3], not_empty: &mut usize) -> [u32; 3] {
    let [value, first, second] = *cell;
    let was_empty = value | first | second == 0;
    let [value, first, second] =
        [sub::<P>(value, moments[0]), sub::<P>(first, moments[1]), sub::<P>(second, moments[2])];
    *cell = [value, first, second];
    let is_empty = value | first | second == 0;
    *not_empty = *not_empty + usize::from(was_empty) - usize::from(is_empty);
    [value, first, second]
}

/// True for a cell of one unit: (v, kv, k²v). For one of several units it is true once in P times.
fn may_be_one<const P: u64>(cell: &[u32; 3]) -> bool {
    let [value, first, second] = *cell;
    value != 0 && is_square_of::<P>(first, value, second)
}

// Arithmetic in the two prime fields of the sketch.

/// 2^24 - 3.
const P24: u64 = (1 << 24) - 3;
/// 2^30 - 35.
const P30: u64 = (1 << 30) - 35;

/// Leaves of more bits than this have their sketch in the large field: over some three million keys, units of the
/// small one would hold keys that do not differ beside those that do.
const LEAF_BITS_MAX_OF_SMALL: u8 = 18;

/// The field that a sketch computes in. It follows from the size of the tree's leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// Modulo 2^24 - 3; a cell takes 9 bytes on the wire.
    Small,
    /// Modulo 2^30 - 35; a cell takes 12 bytes on the wire.
    Large,
}

impl Field {
    /// The field of a sketch beside leaves of so many bits.
    pub fn of_leaves(leaf_bits: u8) -> Field {
        if leaf_bits <= LEAF_BITS_MAX_OF_SMALL { Field::Small } else { Field::Large }
    }

    /// The number of its elements, and of units.
    pub fn prime(self) -> u64 {
        match self {
            Field::Small => P24,
            Field::Large => P30,
        }
    }

    /// Bytes of one number on the wire; a cell has three.
    fn number_bytes(self) -> usize {
        match self {
            Field::Small => 3,
            Field::Large => 4,
        }
    }

    /// Bytes of one cell on the wire.
    pub fn cell_bytes(self) -> usize {
        3 * self.number_bytes()
    }
}

impl fmt::Display for Field {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Field::Small => "2^24 - 3",
            Field::Large => "2^30 - 35",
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
fn is_square_of<const P: u64>(a: u32, b: u32, c: u32) -> bool {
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
    let (mut of_low, mut of_high) = (1_i64, 0_i64);
    while low > 1 {
        let times = high / low;
        (low, high) = (high - times * low, low);
        (of_low, of_high) = (of_high - i64::from(times) * of_low, of_low);
    }
    Some(of_low.rem_euclid(P as i64) as u32)
}

// How many units differ, told from how many cells of the difference hold none, one or more of them.

/// Blocks of cells with about the same load are this part of their index long.
const BLOCK_PART: u64 = 8;
/// Halvings of the interval in which the number lies: right within a tenth of a percent.
const HALVINGS: u32 = 14;
/// A cell that many units are expected in holds several, whatever their number is exactly.
const LOAD_SURE: f64 = 24.0;
/// Under this load a cell holds several units so rarely that the chance cannot be computed as a difference.
const LOAD_NEXT_TO_NOTHING: f64 = 1e-4;
/// The least that is known of the number, as one over the square of its relative error.
const KNOWN_MIN: f64 = 0.3;
/// The step in which the derivative is taken, relative.
const STEP: f64 = 0.02;

/// About how many units differ.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Likely {
    pub(crate) units: f64,
    /// By how much the number may be wrong: one standard deviation, relative.
    pub(crate) error: f64,
}

/// What is known of the number before any cell: an estimate from `counters` counters whose mean square it is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prior {
    pub(crate) units: f64,
    pub(crate) counters: f64,
}

/// Cells as they came, before anything was peeled, counted in blocks of neighbours.
#[derive(Clone, Debug, Default)]
struct Census {
    blocks: Vec<Block>,
    cells: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Block {
    first: u64,
    len: u64,
    none: u64,
    one: u64,
}

impl Census {
    /// Takes in the next cell: whether it holds no unit, or looks as if it held exactly one.
    fn count(&mut self, is_none: bool, is_one: bool) {
        let is_full = |block: &Block| block.len >= (block.first / BLOCK_PART).max(1);
        if self.blocks.last().is_none_or(is_full) {
            self.blocks.push(Block { first: self.cells, ..Block::default() });
        }
        if let Some(block) = self.blocks.last_mut() {
            block.len += 1;
            block.none += u64::from(is_none);
            block.one += u64::from(is_one);
        }
        self.cells += 1;
    }

    /// About how many units differ; at least 1, and at most 64 a cell, which stands for "many".
    ///
    /// A cell holds about as many of them as the law says, spread as by Poisson: the number sought is the one that makes
    /// what was seen, and what is known from elsewhere, most likely. It is where the derivative of the likelihood passes
    /// zero; how steeply tells how sure it is.
    fn likely(&self, prior: Option<Prior>) -> Likely {
        let blocks: Vec<_> = self.blocks.iter().map(Block::evidence).collect();
        let prior = prior.unwrap_or(Prior { units: 1.0, counters: 0.0 });
        let slope = |units: f64| {
            let seen: f64 = blocks.iter().map(|block| block.slope(units)).sum();
            seen + prior.counters / 2.0 * (prior.units / units - 1.0)
        };
        let (mut low, mut high) = (0.0_f64, (64.0 * self.cells as f64).max(1.0).ln());
        for _ in 0..HALVINGS {
            let middle = (low + high) / 2.0;
            if slope(middle.exp()) > 0.0 {
                low = middle;
            } else {
                high = middle;
            }
        }
        let units = ((low + high) / 2.0).exp();
        let known = (slope(units * (1.0 - STEP)) - slope(units * (1.0 + STEP))) / (2.0 * STEP);
        Likely { units, error: 1.0 / known.max(KNOWN_MIN).sqrt() }
    }
}

impl Block {
    fn evidence(&self) -> Evidence {
        let more = self.len - (self.none + self.one).min(self.len);
        Evidence {
            load: load(self.first + self.len / 2),
            few: (self.none + self.one) as f64,
            one: self.one as f64,
            more: more as f64,
        }
    }
}

/// What a block of cells says: the load of each, and how many hold at most one unit, exactly one, or more.
struct Evidence {
    load: f64,
    few: f64,
    one: f64,
    more: f64,
}

impl Evidence {
    /// The derivative of the likelihood's logarithm by the logarithm of the number of units.
    fn slope(&self, units: f64) -> f64 {
        let load = self.load * units;
        let few = self.one - load * self.few;
        if load > LOAD_SURE || self.more == 0.0 {
            return few;
        }
        let none = (-load).exp();
        // Where next to nothing is expected, rounding would spoil the quotient; it comes to two.
        let more =
            if load < LOAD_NEXT_TO_NOTHING { 2.0 } else { load * load * none / (1.0 - none * (1.0 + load)) };
        few + self.more * more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn indices(unit: u32, below: u64) -> Vec<u64> {
        let mut walk = Walk::of(unit);
        let mut indices = Vec::new();
        while walk.at() < below {
            indices.push(walk.at());
            walk.advance();
        }
        indices
    }

    /// Two nodes that compute other sequences can never decode each other's cells.
    #[test]
    fn the_sequences_are_these_on_every_machine() {
        let some = [0, 1, 77_777, (1 << 24) - 4, (1 << 30) - 36].map(|unit| indices(unit, 100_000));
        insta::assert_debug_snapshot!(some.map(|indices| format!("{indices:?}")));
    }

    #[test]
    fn a_cell_holds_as_many_units_as_the_law_says() {
        const UNITS: u32 = 40_000;
        let mut counts = vec![0_u32; 4_096];
        for unit in 0..UNITS {
            indices(unit, 4_096).into_iter().for_each(|index| counts[index as usize] += 1);
        }
        assert_eq!(counts[0], UNITS, "every unit is in the first cell");
        for (first, last) in [(1, 2), (3, 8), (8, 24), (24, 64), (64, 80), (100, 200), (1_000, 4_096)] {
            let seen: f64 = counts[first..last].iter().map(|count| f64::from(*count)).sum();
            let told: f64 = (first..last).map(|index| load(index as u64) * f64::from(UNITS)).sum();
            assert!((seen / told - 1.0).abs() < 0.04, "cells {first}..{last}: {seen} for {told}");
        }
    }

    #[test]
    fn units_tile_the_tokens() {
        for field in [Field::Small, Field::Large] {
            let last_unit = (field.prime() - 1) as u32;
            assert_eq!((tokens_of(0, field).0, tokens_of(last_unit, field).1), (0, u64::MAX));
            for unit in [0, 1, 2, 1_000, last_unit / 3, last_unit - 1] {
                let (first, last) = tokens_of(unit, field);
                assert!(first < last);
                assert_eq!([first, last].map(|token| unit_of(token, field)), [unit, unit]);
                assert_eq!(tokens_of(unit + 1, field).0, last + 1);
            }
            assert_eq!(unit_of(u64::MAX, field), last_unit);
        }
    }

    #[test]
    fn values_are_in_the_field_and_only_no_entry_is_zero() {
        for digest in [0, 1, u128::MAX, u128::from(u64::MAX), 1 << 64] {
            assert!((1..P24).contains(&u64::from(value_of::<P24>(Some(digest)))));
            assert!((1..P30).contains(&u64::from(value_of::<P30>(Some(digest)))));
        }
        assert_eq!(value_of::<P24>(None), 0);
        assert_eq!(change_of::<P24>(Some(5), Some(5)), 0);
    }

    #[test]
    fn cells_come_back_and_others_are_refused() {
        for field in [Field::Small, Field::Large] {
            let last = (field.prime() - 1) as u32;
            let cells = vec![[0, 1, last], [last, 256, 0x12_3456]];
            let mut bytes = Vec::new();
            pack_cells(field, &cells, &mut bytes);
            assert_eq!(bytes.len(), 2 * field.cell_bytes());
            assert_eq!(unpack_cells(field, &bytes), Some(cells));
            assert_eq!(unpack_cells(field, &bytes[1..]), None);
            let mut past = Vec::new();
            pack_cells(field, &[[0, last + 1, 0]], &mut past);
            assert_eq!(unpack_cells(field, &past), None);
            assert_eq!(unpack_cells(field, &[]), Some(Vec::new()));
        }
    }

    const P: u64 = P24;

    /// Three units whose sum looks like a fourth one, which all of them share the first cell with.
    fn looks_like_one(units: [u32; 3]) -> Cells {
        let [a, b, c] = units;
        let square = |one, other| {
            let apart = sub::<P>(one, other);
            mul::<P>(apart, apart)
        };
        // With the values 1, 1 and v: (a-b)² + v((a-c)² + (b-c)²) = 0.
        let rest = inverse::<P>((square(a, c) + square(b, c)) % P as u32).unwrap();
        let value = mul::<P>(sub::<P>(0, square(a, b)), rest);
        let mut cells = Cells::empty(Field::Small, 0, 60);
        for (unit, value) in units.into_iter().zip([1, 1, value]) {
            Adding::<P>::of(unit, value).add_to(&mut cells);
        }
        assert!(may_be_one::<P>(cells.as_slice().first().unwrap()));
        cells
    }

    #[test]
    fn a_cell_of_three_units_that_looks_like_one_is_no_trap() {
        for (seed, piece) in (1..400_u32).flat_map(|seed| [2, 3, 5, 8, 60].map(|piece| (seed, piece))) {
            let units = [seed * 101, seed * 20_009 + 5, seed * 40_001 + 77];
            let mut decoder = Decoder::new(Field::Small);
            let mut progress = None;
            for cells in looks_like_one(units).as_slice().chunks(piece) {
                decoder.push(cells);
                progress =
                    std::iter::repeat_with(|| decoder.step(10)).find(|step| *step != Progress::Working);
            }
            let peeled = decoder.peeled();
            assert_eq!(progress, Some(Progress::Decoded), "{seed} by {piece}: {peeled} peeled");
            assert_eq!(decoder.units(), units, "{seed} by {piece}");
            assert!(peeled <= 63, "{seed} by {piece}: {peeled} peeled");
        }
    }

    fn is_prime(number: u64) -> bool {
        (2..).take_while(|factor| factor * factor <= number).all(|factor| !number.is_multiple_of(factor))
    }

    fn holds<const P: u64>() {
        assert!(is_prime(P));
        let (last, mut number) = (P as u32 - 1, 1_u32);
        assert_eq!((add::<P>(last, 1), add::<P>(last, last), sub::<P>(0, 1)), (0, last - 1, last));
        assert_eq!((inverse::<P>(0), inverse::<P>(1), inverse::<P>(last)), (None, Some(1), Some(last)));
        for step in 0..1_000 {
            number = mul::<P>(number, 0x9E_3779) + 1;
            let number = number % P as u32;
            assert_eq!(mul::<P>(number, inverse::<P>(number).unwrap()), 1, "{number} at {step}");
            assert_eq!(sub::<P>(add::<P>(number, last), last), number);
            let other = mul::<P>(number, number);
            assert!(is_square_of::<P>(mul::<P>(number, 7), other, 49));
            assert!(!is_square_of::<P>(mul::<P>(number, 7), other, 48));
        }
    }

    #[test]
    fn both_fields_are_fields() {
        holds::<P24>();
        holds::<P30>();
    }

    fn census(kinds: impl IntoIterator<Item = u8>) -> Census {
        let mut census = Census::default();
        kinds.into_iter().for_each(|kind| census.count(kind == 0, kind == 1));
        census
    }

    #[test]
    fn any_cells_give_a_number_within_bounds() {
        let prior = |units| Some(Prior { units, counters: 16.0 });
        for len in [0, 1, 4, 300, 100_000] {
            for kind in 0..3 {
                let census = census(std::iter::repeat_n(kind, len));
                for prior in [None, prior(1.0), prior(1e6), prior(1e19)] {
                    let Likely { units, error } = census.likely(prior);
                    assert!((1.0..=64.1 * len.max(1) as f64).contains(&units), "{len} of {kind}: {units}");
                    assert!(error > 0.0 && error < 2.0, "{len} of {kind}: {error}");
                }
            }
        }
        assert!(census([0; 50]).likely(None).units < 1.1);
        assert!(census([2; 50]).likely(None).units > 300.0);
    }

    #[test]
    fn openings_weigh_less_the_more_cells_there_are() {
        // Kinds as a hundred units make them, by the law.
        let kinds = |len: u64| {
            census((0..len).map(|index| {
                let load = load(index) * 100.0;
                let place = ((index * 619 + 500) % 1_000) as f64 / 1_000.0;
                u8::from(place > (-load).exp()) + u8::from(place > (-load).exp() * (1.0 + load))
            }))
        };
        let [few, many] = [90, 400].map(|len| {
            let told = kinds(len).likely(Some(Prior { units: 200.0, counters: 16.0 }));
            assert!((told.units / 100.0).ln().abs() < 2.0 * told.error, "{told:?} from {len} cells");
            told
        });
        assert!(many.units < few.units && many.error < few.error, "{few:?}, {many:?}");
    }
}
