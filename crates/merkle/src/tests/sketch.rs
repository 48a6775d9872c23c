//! Tests the sketch (a rateless IBLT). Its items are *units*: small ranges of tokens (key hash positions).
//! Decoding the difference of two stores' cells must yield exactly the units in which the stores differ.
//!
//! A cell is *pure* if it contains only one unit. The decoder *peels* a pure cell by subtracting that unit
//! from every cell that contains it. Cells hold elements of a prime *field*, either a small or a large one.

use std::{collections::BTreeSet, fmt::Write};

use proptest::{collection::vec, prelude::*};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{DecodeStatus, SketchCells, SketchDecoder, SketchField, Tree, pack_cells, unpack_cells};

const FIELDS: [SketchField; 2] = [SketchField::Small, SketchField::Large];

fn token_to_unit(token: u64, field: SketchField) -> u32 {
    ((u128::from(token) * u128::from(field.prime())) >> 64) as u32
}

fn run_decoder(decoder: &mut SketchDecoder) -> DecodeStatus {
    loop {
        match decoder.step(100) {
            DecodeStatus::InProgress => {}
            status => return status,
        }
    }
}

/// A differing key's token, its local digest and its remote digest.
type KeyDifference = (u64, Option<u128>, Option<u128>);

/// Returns the first `len` cells of the difference between the two sketches. The remote cells pass through
/// the wire encoding, as they do between peers.
fn difference_cells(field: SketchField, differences: &[KeyDifference], len: usize) -> Vec<[u32; 3]> {
    let (mut local, mut remote) = (SketchCells::empty(field, 0, len), SketchCells::empty(field, 0, len));
    for (token, local_digest, remote_digest) in differences {
        local.update(*token, None, *local_digest);
        remote.update(*token, None, *remote_digest);
    }
    let mut bytes = Vec::new();
    pack_cells(field, remote.as_slice(), &mut bytes);
    local.subtract(&unpack_cells(field, &bytes).unwrap())
}

/// Gives the decoder `chunk_len` cells at a time until it succeeds. Returns the number of cells that it
/// needed and the decoded units.
fn min_cells_to_decode(cells: &[[u32; 3]], field: SketchField, chunk_len: usize) -> (usize, Vec<u32>) {
    let mut decoder = SketchDecoder::new(field);
    for chunk in cells.chunks(chunk_len) {
        decoder.push(chunk);
        if run_decoder(&mut decoder) == DecodeStatus::Decoded {
            return (decoder.cell_count(), decoder.differing_units());
        }
    }
    panic!("{} units peeled from {} cells", decoder.peeled_count(), cells.len());
}

/// Generates a key that is updated, missing locally or missing remotely.
fn any_difference() -> impl Strategy<Value = KeyDifference> {
    let token = prop_oneof![3 => any::<u64>(), 1 => (0..16_u64).prop_map(|top| top << 60)];
    (token, 0..4_u8, any::<u128>(), any::<u128>()).prop_map(|(token, kind, local_digest, remote_digest)| {
        match kind {
            0 => (token, Some(local_digest), None),
            1 => (token, None, Some(remote_digest)),
            _ => (token, Some(local_digest), Some(remote_digest)),
        }
    })
}

proptest! {
    #[test]
    fn decoding_yields_exactly_the_differing_units(
        differences in vec(any_difference(), 0..200),
        equal_entries in vec((any::<u64>(), any::<u128>()), 0..50),
        use_large_field in any::<bool>(),
    ) {
        let field = FIELDS[usize::from(use_large_field)];
        let unchanged = equal_entries.iter().map(|(token, digest)| (*token, Some(*digest), Some(*digest)));
        let all: Vec<KeyDifference> = differences.iter().copied().chain(unchanged).collect();
        let cells = difference_cells(field, &all, 1_200);
        let (cells_needed, units) = min_cells_to_decode(&cells, field, 20);
        let differing: BTreeSet<u32> = differences.iter().map(|(token, _, _)| token_to_unit(*token, field)).collect();
        prop_assert_eq!(units, differing.into_iter().collect::<Vec<_>>(), "from {} cells", cells_needed);
    }

    /// For arbitrary cells, the decoder's work and memory are bounded by the number of cells, and the decoded
    /// units are sorted and in range.
    #[test]
    fn decoding_invalid_cells_terminates(
        numbers in vec([0..40_u32, 0..40_u32, 0..40_u32], 1..300),
        use_large_field in any::<bool>(),
        is_random in any::<bool>(),
        chunk_len in 1..50_usize,
    ) {
        let field = FIELDS[usize::from(use_large_field)];
        // Unless `is_random` is set, every cell looks pure, as if it contained a single unit. Most of these
        // apparent units are invalid, because the sketch would not add them to that cell.
        let cells: Vec<[u32; 3]> = numbers
            .iter()
            .map(|[a, b, c]| if is_random { [*a, *b, *c] } else { [*a, a * b, a * b * b] })
            .collect();
        let mut decoder = SketchDecoder::new(field);
        for chunk in cells.chunks(chunk_len) {
            decoder.push(chunk);
            let mut steps = 0;
            while decoder.step(1) == DecodeStatus::InProgress {
                steps += 1;
                prop_assert!(steps < 100_000);
            }
            // The decoder stops once it has peeled more units than the cell count plus `PEEL_LIMIT_SLACK`
            // (64).
            prop_assert!(decoder.peeled_count() <= decoder.cell_count() + 65);
        }
        let is_ascending = decoder.differing_units().windows(2).all(|pair| pair[0] < pair[1]);
        prop_assert!(is_ascending && decoder.differing_units().iter().all(|unit| u64::from(*unit) < field.prime()));
    }
}

/// The old and the new digest of a key can map to the same field element. The sketch then misses the update,
/// but the root digests still differ. An anti-entropy session notices this in its final check, and repeats
/// the search with the Merkle tree and untruncated digests (see `Rule::RetryDiffAtFullWidth` in the gossip
/// crate).
#[test]
fn sketch_misses_update_with_colliding_field_elements_but_root_detects_it() {
    let (old, new) = (1_u128, 1_u128 | 1 << 64);
    let (mut local, mut remote) = (Tree::new(), Tree::new());
    local.update(77, None, Some(old));
    remote.update(77, None, Some(new));
    assert_eq!(local.cells(0, 48), remote.cells(0, 48));
    assert_ne!(local.root(), remote.root());
    // The field element depends on the top bits of the digest's lower half, so the sketch detects a change in
    // bit 63.
    remote.update(77, Some(new), Some(old | 1 << 63));
    assert_ne!(local.cells(0, 48), remote.cells(0, 48));
}

#[test]
fn empty_difference_decodes_from_any_number_of_cells() {
    let mut decoder = SketchDecoder::new(SketchField::Small);
    decoder.push(&[[0; 3]; 4]);
    assert_eq!((run_decoder(&mut decoder), decoder.differing_units()), (DecodeStatus::Decoded, vec![]));
}

/// Each of the 300 cells appears to contain only unit 0, but with a different value. After the unit is peeled
/// from one cell, the unit's other cells still look pure. They could be peeled in turn forever.
#[test]
fn cyclic_peeling_terminates() {
    // A pure cell of unit 0 is (v, 0, 0) for any v. Two limits can end the cycle: each cell is peeled at most
    // twice, and the total number of peeled units is bounded.
    let mut decoder = SketchDecoder::new(SketchField::Small);
    let cells: Vec<[u32; 3]> = (0..300_u32).map(|value| [value + 1, 0, 0]).collect();
    decoder.push(&cells);
    assert!(matches!(
        run_decoder(&mut decoder),
        DecodeStatus::NeedsMoreCells | DecodeStatus::PeelLimitExceeded
    ));
    // The decoder stops once it has peeled more units than the cell count plus `PEEL_LIMIT_SLACK` (64).
    assert!(decoder.peeled_count() <= 365);
}

#[test]
fn decoding_respects_step_budget() {
    let mut rng = StdRng::seed_from_u64(5);
    let differences: Vec<KeyDifference> =
        (0..5_000).map(|_| (rng.random(), Some(rng.random()), None)).collect();
    let mut decoder = SketchDecoder::new(SketchField::Large);
    decoder.push(&difference_cells(SketchField::Large, &differences, 7_000));
    let mut peeled_before = 0;
    while decoder.step(10) == DecodeStatus::InProgress {
        assert!(decoder.peeled_count() <= peeled_before + 10);
        peeled_before = decoder.peeled_count();
    }
    assert_eq!(decoder.differing_units().len(), 5_000);
}

fn random_differences(rng: &mut StdRng, diff_count: usize) -> Vec<KeyDifference> {
    let random_difference = |rng: &mut StdRng| match rng.random_range(0..4) {
        0 => (rng.random(), Some(rng.random()), None),
        1 => (rng.random(), None, Some(rng.random())),
        _ => (rng.random(), Some(rng.random()), Some(rng.random())),
    };
    (0..diff_count).map(|_| random_difference(rng)).collect()
}

/// Records how many cells decoding needs per differing unit. Also records how well the decoder estimates the
/// number of differing units when it has too few cells (two for every three units), as the ratio of the
/// estimate to the true number.
#[test]
fn overhead() {
    let mut table = String::new();
    for (diff_count, seed_count, chunk_len) in [
        (1, 400, 1),
        (3, 400, 1),
        (10, 400, 1),
        (30, 400, 1),
        (100, 400, 1),
        (1_000, 100, 5),
        (10_000, 20, 50),
    ] {
        let mut cells_per_unit = Vec::new();
        let mut estimate_ratios = Vec::new();
        for seed in 0..seed_count {
            let mut rng = StdRng::seed_from_u64(seed);
            let differences = random_differences(&mut rng, diff_count);
            let cells = difference_cells(SketchField::Small, &differences, 3 * diff_count + 60);
            let (cells_needed, units) = min_cells_to_decode(&cells, SketchField::Small, chunk_len);
            assert!(units.len() <= diff_count);
            cells_per_unit.push(cells_needed as f64 / diff_count as f64);
            let mut decoder = SketchDecoder::new(SketchField::Small);
            decoder.push(&cells[..(diff_count * 2 / 3).max(1)]);
            estimate_ratios.push(decoder.estimate_unit_count() as f64 / diff_count as f64);
        }
        cells_per_unit.sort_unstable_by(f64::total_cmp);
        estimate_ratios.sort_unstable_by(f64::total_cmp);
        let mean = |samples: &[f64]| samples.iter().sum::<f64>() / samples.len() as f64;
        // Returns the given percentile of sorted samples.
        let percentile = |samples: &[f64], percent: usize| {
            samples[(samples.len() * percent).div_ceil(100).min(samples.len()) - 1]
        };
        writeln!(
            table,
            "{diff_count:>5} differences: cells per unit: mean {:.2}, p90 {:.2}, p99 {:.2}; \
             estimate / actual: mean {:.2}, p5 {:.2}, p95 {:.2}",
            mean(&cells_per_unit),
            percentile(&cells_per_unit, 90),
            percentile(&cells_per_unit, 99),
            mean(&estimate_ratios),
            percentile(&estimate_ratios, 5),
            percentile(&estimate_ratios, 95),
        )
        .unwrap();
    }
    insta::assert_snapshot!(table);
}
