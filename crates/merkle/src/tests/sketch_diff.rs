//! Tests finding the differences between two stores with the sketch (a rateless IBLT). The sketch identifies
//! the differing *units*, which are small ranges of tokens (key hash positions). Each side must report all of
//! its entries in those units. If the sketch cannot be used, both sides must fall back to the Merkle tree.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::support::{
    self, StaticStore, any_store_pair, differing_entries, digest, search_with_preference, token,
};
use crate::{
    ChoiceReason, DiffMethod, DigestWidth, MethodPreference, RangeDigest, SketchCells, SketchField,
    SnapshotEntry, SnapshotError, SnapshotReader, TokenPrefix, TreeSummary,
};

fn token_to_unit(token: u64) -> u64 {
    ((u128::from(token) * u128::from(SketchField::Small.prime())) >> 64) as u64
}

/// Returns the entries of `local` in all units in which the two stores differ.
fn entries_in_differing_units(local: &StaticStore, remote: &StaticStore) -> Vec<SnapshotEntry> {
    let differences = [
        differing_entries(&local.entries, &remote.entries),
        differing_entries(&remote.entries, &local.entries),
    ];
    let units: BTreeSet<u64> =
        differences.iter().flatten().map(|(token, _, _)| token_to_unit(*token)).collect();
    local.entries.iter().filter(|(token, _, _)| units.contains(&token_to_unit(*token))).cloned().collect()
}

/// Runs a search and asserts that both sides report exactly the entries that the chosen method should find.
fn assert_exact_diff(
    a: &StaticStore,
    b: &StaticStore,
    preference: MethodPreference,
) -> support::SearchResult {
    let result = search_with_preference(a, b, DigestWidth::Truncated, preference).unwrap();
    match result.choice {
        Some(choice) if choice.method == DiffMethod::Sketch => {
            assert_eq!(result.initiator_entries, entries_in_differing_units(a, b));
            assert_eq!(result.responder_entries, entries_in_differing_units(b, a));
        }
        _ => {
            assert_eq!(result.initiator_entries, differing_entries(&a.entries, &b.entries));
            assert_eq!(result.responder_entries, differing_entries(&b.entries, &a.entries));
        }
    }
    result
}

/// Builds a store from pairs of a key number and a version, with a tree that is sized for `expected_keys`
/// keys.
fn build_store(keys: impl IntoIterator<Item = (u32, u64)>, expected_keys: u64) -> StaticStore {
    let entry = |(key_number, version): (u32, u64)| {
        let key: Box<[u8]> = key_number.to_le_bytes().into();
        ((token(&key), key.clone()), digest(&key, version))
    };
    StaticStore::new(&keys.into_iter().map(entry).collect(), expected_keys)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn finds_exact_diff_of_any_two_stores(
        (a, b) in any_store_pair(400, 40),
        expected_key_counts in (0..3_000_u64, 0..3_000_u64),
        preference in prop_oneof![Just(MethodPreference::Auto), Just(MethodPreference::Sketch)],
    ) {
        assert_exact_diff(&StaticStore::new(&a, expected_key_counts.0), &StaticStore::new(&b, expected_key_counts.1), preference);
    }
}

#[test]
fn single_difference_takes_two_round_trips_and_few_bytes() {
    let (a, b) =
        (build_store((0..5_000).map(|n| (n, 0)), 5_000), build_store((1..5_000).map(|n| (n, 0)), 5_000));
    for (a, b) in [(&a, &b), (&b, &a)] {
        let result = assert_exact_diff(a, b, MethodPreference::Auto);
        assert_eq!(
            result.choice.unwrap().reason,
            ChoiceReason::SmallDifference { estimate: result.choice.unwrap().estimate }
        );
        assert_eq!((result.round_trips(), result.message_sizes_by_turn.len()), (2, 2));
        assert!(result.total_bytes() <= 300, "{} bytes", result.total_bytes());
    }
}

#[test]
fn large_difference_uses_tree_unless_sketch_is_configured() {
    let (a, b) = (
        build_store((0..3_000).map(|n| (n, 0)), 3_000),
        build_store((0..3_000).map(|n| (n, u64::from(n % 3 != 0))), 3_000),
    );
    let auto_choice = assert_exact_diff(&a, &b, MethodPreference::Auto).choice.unwrap();
    assert_eq!((auto_choice.method, auto_choice.reason), (DiffMethod::Tree, ChoiceReason::LargeDifference));
    let forced_choice = assert_exact_diff(&a, &b, MethodPreference::Sketch).choice.unwrap();
    // The sketch has 768 cells, which are too few to decode 2,000 units.
    assert_eq!((forced_choice.method, forced_choice.reason), (DiffMethod::Tree, ChoiceReason::DecodeFailed));
    let slightly_different = build_store((0..3_000).map(|n| (n, u64::from(n % 9 == 0))), 3_000);
    let forced_choice = assert_exact_diff(&a, &slightly_different, MethodPreference::Sketch).choice.unwrap();
    assert_eq!((forced_choice.method, forced_choice.reason), (DiffMethod::Sketch, ChoiceReason::Configured));
}

#[test]
fn diff_is_exact_when_sketches_have_different_lengths() {
    let (a, b) =
        (build_store((0..2_000).map(|n| (n, 0)), 20_000), build_store((5..2_000).map(|n| (n, 0)), 200));
    assert_exact_diff(&a, &b, MethodPreference::Auto);
    assert_exact_diff(&b, &a, MethodPreference::Auto);
    // A much larger tree (with 2^19 leaves) would also use a different prime field for its sketch.
    let large_summary = TreeSummary { leaf_bits: 19, ..a.tree_summary().unwrap() };
    assert_ne!(SketchField::for_leaf_bits(large_summary.leaf_bits), SketchField::for_leaf_bits(8));
}

/// The roots differ, but the sketch decodes to an empty difference, so the search finds nothing. An
/// anti-entropy session detects the miss in its final check, and retries with full-width (untruncated)
/// digests. Such a retry always uses the tree (see `Rule::RetryDiffAtFullWidth` in the gossip crate).
#[test]
fn retry_with_full_digests_finds_difference_that_sketch_misses() {
    let mut a = build_store((0..1_000).map(|n| (n, 0)), 1_000);
    let mut b = a.clone();
    let (token, key, old) = a.entries[500].clone();
    // Flip a bit in the digest's upper half, which the sketch does not use.
    let new = old ^ 1 << 127;
    a.entries[500] = (token, key.clone(), old);
    b.entries[500] = (token, key, new);
    b.tree.update(token, Some(old), Some(new));
    let truncated_result =
        search_with_preference(&a, &b, DigestWidth::Truncated, MethodPreference::Auto).unwrap();
    assert_eq!(truncated_result.choice.unwrap().method, DiffMethod::Sketch);
    assert_eq!((truncated_result.initiator_entries.len(), truncated_result.responder_entries.len()), (0, 0));
    let full_width_result =
        search_with_preference(&a, &b, DigestWidth::Full, MethodPreference::Sketch).unwrap();
    assert_eq!(full_width_result.choice.unwrap().reason, ChoiceReason::FullWidth);
    assert_eq!(
        (full_width_result.initiator_entries, full_width_result.responder_entries),
        (vec![a.entries[500].clone()], vec![b.entries[500].clone()])
    );
}

/// Simulates a store that has grown so much since a snapshot was taken that its sketch now uses a different
/// prime field. The snapshot's cells can then no longer be read.
struct StoreWithUnreadableSketch(StaticStore);

impl SnapshotReader for StoreWithUnreadableSketch {
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        self.0.tree_summary()
    }

    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.0.range(prefix)
    }

    fn cells(&self, _from: usize, _to: usize) -> Result<SketchCells, SnapshotError> {
        Err(SnapshotError::SketchFieldChanged)
    }

    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError> {
        self.0.entries(first, last, after, limit)
    }

    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError> {
        self.0.entry_digest(token, key)
    }
}

#[test]
fn unreadable_sketch_falls_back_to_tree() {
    let (a, b) =
        (build_store((0..3_000).map(|n| (n, 0)), 3_000), build_store((7..3_000).map(|n| (n, 0)), 3_000));
    let unreadable = StoreWithUnreadableSketch(a.clone());
    for result in [
        search_with_preference(&unreadable, &b, DigestWidth::Truncated, MethodPreference::Auto).unwrap(),
        search_with_preference(&b, &unreadable, DigestWidth::Truncated, MethodPreference::Auto).unwrap(),
    ] {
        assert_eq!(result.choice.unwrap().method, DiffMethod::Tree);
        assert_eq!(result.initiator_entries.len() + result.responder_entries.len(), 7);
    }
}
