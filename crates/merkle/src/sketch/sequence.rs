//! Chooses the cells of a sketch (a rateless IBLT) to which each item is added. The items are *units*, which
//! are small ranges of key hashes. Each unit has its own pseudorandom sequence of cell indices.

/// The number of *regular* cells at the start of the sketch. All units are equally likely to be in a given
/// regular cell (see `IndexSequence`).
const REGULAR_CELLS: u64 = 64;

/// L'Ecuyer's multiplier for a multiplicative congruential generator modulo 2^64.
const MULTIPLIER: u64 = 0xDA94_2042_E4DD_58B5;

/// A cursor over the indices of the cells that a unit is added to. Every sequence starts at index 0.
///
/// A unit is in cell `i` with probability `1 / (1 + a * i)`, independently of other cells. In the first 64
/// cells, the *regular* cells, all units use `a = 1/2`. In later cells, a fifth of the units are *dense* and
/// use `a = 1/8`, while the rest use `a = 3/4`. With this mix, a large difference needs fewer cells to
/// decode.
///
/// The regular cells matter when about a hundred units differ. Two units that share all of their cells cannot
/// be decoded, and the regular cells make that unlikely. With only 32 regular cells, 2% of the diffs of that
/// size would need as many as two cells per unit to decode. With 64, only about 0.1% do.
///
/// The *gap* from index `i` to the next index is sampled directly as `(i + offset) * (u^-a - 1)`, rounded up,
/// where `u` is uniform in (0, 1]. The constant `offset = (1 + 1/a) / 2` fits the continuous distribution to
/// the discrete one.
///
/// Every machine must compute the same sequence. The code therefore uses only a multiplicative generator and
/// IEEE 754 square root, multiplication and division, which are correctly rounded. Any change to the sequence
/// changes the wire format.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexSequence {
    state: u64,
    index: u64,
    is_dense: bool,
}

impl IndexSequence {
    /// Returns the sequence of a unit, positioned at its first index.
    pub(super) fn for_unit(unit: u32) -> IndexSequence {
        let seed = splitmix64(u64::from(unit));
        // The upper half of the seed selects a fifth of the units as dense.
        IndexSequence { state: seed | 1, index: 0, is_dense: (seed >> 32) * 5 < 1 << 32 }
    }

    /// Returns the current index.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    pub(super) fn is_dense(&self) -> bool {
        self.is_dense
    }

    /// Moves to the next index.
    #[inline]
    pub(super) fn advance(&mut self) {
        // In each call to `index_after_gap`, the last two arguments are `offset` and `u^-a` (see
        // `IndexSequence`).
        if self.index < REGULAR_CELLS - 1 {
            let sqrt = self.next_uniform().sqrt();
            let next = index_after_gap(self.index, 1.5, 1.0 / sqrt);
            if next < REGULAR_CELLS {
                self.index = next;
                return;
            }
            // The unit is in no further regular cell. Cells are chosen independently, so sampling can restart
            // from the last regular cell, now with a = 1/8 or a = 3/4.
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

/// Returns `index` plus a gap of `(index + offset) * (gap_factor - 1)`, rounded up. `gap_factor` is `u^-a`
/// (see `IndexSequence`).
///
/// The conversions go through `i64` because a signed conversion takes only one instruction. They cannot
/// overflow, because the result is far below 2^63 for the index of any real cell.
#[inline]
fn index_after_gap(index: u64, offset: f64, gap_factor: f64) -> u64 {
    index + 1 + ((index as i64 as f64 + offset) * (gap_factor - 1.0)) as i64 as u64
}

/// Returns the probability that a random unit is in cell `index`.
pub(super) fn inclusion_probability(index: u64) -> f64 {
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
        for (first, end) in [(1, 2), (3, 8), (8, 24), (24, 64), (64, 80), (100, 200), (1_000, 4_096)] {
            let observed: f64 = counts[first..end].iter().map(|count| f64::from(*count)).sum();
            let expected: f64 =
                (first..end).map(|index| inclusion_probability(index as u64) * f64::from(UNITS)).sum();
            assert!(
                (observed / expected - 1.0).abs() < 0.04,
                "cells {first}..{end}: observed {observed}, expected {expected}"
            );
        }
    }
}
