//! Measures the round trips, messages and bytes that two stores need to find the keys in which they differ,
//! using the Merkle tree or the sketch (a rateless IBLT). The figures cover both directions and include the
//! tree summaries that open a session. The random seeds are fixed, so any change in cost shows up in the
//! `insta` snapshots.
//!
//! The workload uses 16-byte keys. Half of the differing keys have different values, a quarter are missing
//! from one store, and a quarter from the other. An entry consists of a *token* (the key's hash position),
//! the key, and a *digest* (the hash of its contents).

use std::{collections::BTreeSet, fmt::Write, sync::OnceLock};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::support::{
    SearchResult, StaticStore, differing_entries, digest, search_by_tree, search_with_preference, token,
};
use crate::{DiffMethod, DigestWidth, MethodPreference, SnapshotEntry, SnapshotReader};

fn base_store(key_count: u64) -> StaticStore {
    let entry = |key_number: u64| {
        let key: Box<[u8]> = [key_number.to_be_bytes(), (!key_number).to_be_bytes()].concat().into();
        (token(&key), key.clone(), digest(&key, 0))
    };
    let mut entries: Vec<SnapshotEntry> = (0..key_count).map(entry).collect();
    entries.sort_unstable();
    StaticStore::from_entries(entries, key_count)
}

/// Returns a store that the tests share, because building it takes seconds.
fn million_key_store() -> &'static StaticStore {
    static STORE: OnceLock<StaticStore> = OnceLock::new();
    STORE.get_or_init(|| base_store(1_000_000))
}

/// Returns two copies of `base` that differ in `diff_count` keys, which `seed` selects.
fn diverged_pair(base: &StaticStore, diff_count: u64, seed: u64) -> (StaticStore, StaticStore) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut differing_indices = BTreeSet::new();
    while (differing_indices.len() as u64) < diff_count {
        differing_indices.insert(rng.random_range(0..base.entries.len()));
    }
    let (mut a, mut b) = (base.clone(), base.clone());
    let (mut removed_from_a, mut removed_from_b) = (BTreeSet::new(), BTreeSet::new());
    for index in differing_indices {
        let (token, key, old_digest) = &base.entries[index];
        match rng.random_range(0..4) {
            0 => {
                a.tree.update(*token, Some(*old_digest), None);
                removed_from_a.insert(index);
            }
            1 => {
                b.tree.update(*token, Some(*old_digest), None);
                removed_from_b.insert(index);
            }
            _ => {
                let new_digest = digest(key, 1);
                b.tree.update(*token, Some(*old_digest), Some(new_digest));
                b.entries[index].2 = new_digest;
            }
        }
    }
    remove_entries(&mut a, &removed_from_a);
    remove_entries(&mut b, &removed_from_b);
    (a, b)
}

fn remove_entries(store: &mut StaticStore, indices: &BTreeSet<usize>) {
    let mut entry_indices = 0..;
    store.entries.retain(|_| !indices.contains(&entry_indices.next().unwrap()));
}

/// Runs a search with the given method preference, and asserts that it reports every differing entry. The
/// search may also report a few equal entries, because the sketch identifies only small ranges of key hashes,
/// not single keys.
fn run_search_with_preference(
    base: &StaticStore,
    diff_count: u64,
    seed: u64,
    preference: MethodPreference,
) -> SearchResult {
    let (a, b) = diverged_pair(base, diff_count, seed);
    let result = search_with_preference(&a, &b, DigestWidth::Truncated, preference).unwrap();
    for (reported, expected) in [
        (&result.initiator_entries, differing_entries(&a.entries, &b.entries)),
        (&result.responder_entries, differing_entries(&b.entries, &a.entries)),
    ] {
        let reported: BTreeSet<_> = reported.iter().collect();
        assert!(
            expected.iter().all(|entry| reported.contains(entry)),
            "{diff_count} differences, seed {seed}"
        );
        assert!(
            reported.len() <= expected.len() + expected.len() / 8 + 1,
            "reported {} entries for {} differences",
            reported.len(),
            expected.len()
        );
    }
    result
}

fn run_tree_search(base: &StaticStore, diff_count: u64, seed: u64, width: DigestWidth) -> SearchResult {
    let (a, b) = diverged_pair(base, diff_count, seed);
    let result = search_by_tree(&a, &b, width).unwrap();
    assert_eq!(
        result.initiator_entries,
        differing_entries(&a.entries, &b.entries),
        "{diff_count} differences, seed {seed}"
    );
    assert_eq!(
        result.responder_entries,
        differing_entries(&b.entries, &a.entries),
        "{diff_count} differences, seed {seed}"
    );
    result
}

fn tree_cost_table(base: &StaticStore, diff_counts: &[u64], seed_count: u64, width: DigestWidth) -> String {
    format_cost_table(diff_counts, seed_count, |diff_count, seed| {
        run_tree_search(base, diff_count, seed, width)
    })
}

fn cost_table_with_preference(
    base: &StaticStore,
    diff_counts: &[u64],
    seed_count: u64,
    preference: MethodPreference,
) -> String {
    format_cost_table(diff_counts, seed_count, |diff_count, seed| {
        run_search_with_preference(base, diff_count, seed, preference)
    })
}

/// Formats one line for each number of differing keys, with the mean costs and the maximum number of round
/// trips over all seeds.
fn format_cost_table(diff_counts: &[u64], seed_count: u64, run: impl Fn(u64, u64) -> SearchResult) -> String {
    let mut table = String::new();
    for diff_count in diff_counts {
        let runs: Vec<SearchResult> = (0..seed_count).map(|seed| run(*diff_count, seed)).collect();
        let mean = |metric: fn(&SearchResult) -> usize| {
            runs.iter().map(metric).sum::<usize>() as f64 / seed_count as f64
        };
        let max_round_trips = runs.iter().map(SearchResult::round_trips).max().unwrap();
        let mean_bytes = mean(SearchResult::total_bytes);
        let (round_trips, messages) = (mean(SearchResult::round_trips), mean(SearchResult::message_count));
        let bytes_per_key = mean_bytes / (*diff_count).max(1) as f64;
        let max_bytes = runs.iter().map(SearchResult::total_bytes).max().unwrap();
        let used_sketch =
            |run: &&SearchResult| run.choice.is_some_and(|choice| choice.method == DiffMethod::Sketch);
        let method_note = match runs.iter().filter(used_sketch).count() as u64 {
            0 => String::new(),
            count if count == seed_count => format!(", by sketch, at most {max_bytes} bytes"),
            count => format!(", {count} of {seed_count} runs by sketch, at most {max_bytes} bytes"),
        };
        writeln!(
            table,
            "{diff_count:>6} differences: {round_trips:.1} round trips (at most {max_round_trips}), \
             {messages:>4.1} messages, {mean_bytes:>7.0} bytes \
             ({bytes_per_key:.1} per difference){method_note}"
        )
        .unwrap();
    }
    table
}

#[test]
fn tree_cost_for_1k_keys() {
    insta::assert_snapshot!(tree_cost_table(
        &base_store(1_000),
        &[0, 1, 10, 100, 1_000],
        10,
        DigestWidth::Truncated
    ));
}

#[test]
fn tree_cost_for_10k_keys() {
    insta::assert_snapshot!(tree_cost_table(
        &base_store(10_000),
        &[1, 10, 100, 1_000, 10_000],
        10,
        DigestWidth::Truncated
    ));
}

#[test]
fn tree_cost_for_100k_keys() {
    insta::assert_snapshot!(tree_cost_table(
        &base_store(100_000),
        &[1, 10, 100, 1_000, 10_000],
        5,
        DigestWidth::Truncated
    ));
}

/// With `DigestWidth::Full`, the search sends whole digests instead of truncated ones.
#[test]
fn tree_cost_for_100k_keys_at_full_width() {
    insta::assert_snapshot!(tree_cost_table(&base_store(100_000), &[1, 100, 10_000], 2, DigestWidth::Full));
}

#[test]
fn tree_cost_for_1m_keys() {
    insta::assert_snapshot!(tree_cost_table(
        million_key_store(),
        &[1, 100, 1_000, 10_000, 100_000],
        1,
        DigestWidth::Truncated
    ));
}

/// Uses a small store so that the test runs quickly. The cost targets are:
///
/// * 1 differing key: at most 300 bytes in 2 round trips.
/// * 100 differing keys: at most 2,500 bytes in 3 round trips.
/// * 1,000 differing keys: at most 18,000 bytes in 4 round trips.
#[test]
fn cost_by_method_for_20k_keys() {
    let base = base_store(20_000);
    let auto = cost_table_with_preference(&base, &[0, 1, 10, 100, 1_000, 10_000], 20, MethodPreference::Auto);
    let sketch =
        cost_table_with_preference(&base, &[1, 100, 1_000, 4_000, 10_000], 5, MethodPreference::Sketch);
    let tree = cost_table_with_preference(&base, &[1, 100, 1_000, 10_000], 5, MethodPreference::Tree);
    insta::assert_snapshot!(format!("auto\n{auto}sketch\n{sketch}tree\n{tree}"));
}

/// The cost targets are:
///
/// * 10,000 differing keys: 16 bytes per differing key, in 4 round trips.
/// * 100,000 differing keys: 16 bytes per differing key, in 5 round trips.
/// * 500,000 differing keys: 22 bytes per differing key, in 3 round trips.
#[test]
fn auto_method_cost_for_1m_keys() {
    let base = million_key_store();
    let table = [
        cost_table_with_preference(base, &[0, 1, 100, 1_000, 10_000], 2, MethodPreference::Auto),
        cost_table_with_preference(base, &[100_000, 500_000], 1, MethodPreference::Auto),
    ];
    insta::assert_snapshot!(table.concat());
}

/// Returns two stores whose trees are sized for a million keys, but which contain only the differing keys.
/// The cost of the sketch method does not depend on the equal keys.
fn stores_with_only_differing_keys(diff_count: u64, seed: u64) -> (StaticStore, StaticStore) {
    let mut rng = StdRng::seed_from_u64(seed);
    // One shared entry keeps both stores non-empty, because a search against an empty store sends no
    // messages.
    let (mut a, mut b) = (vec![(0, [].into(), 0)], vec![(0, [].into(), 0)]);
    for key_number in 0..diff_count {
        let key: Box<[u8]> = key_number.to_le_bytes().into();
        let (token, digests): (u64, [u128; 2]) = (rng.random(), rng.random());
        match rng.random_range(0..4) {
            0 => a.push((token, key, digests[0])),
            1 => b.push((token, key, digests[1])),
            _ => {
                a.push((token, key.clone(), digests[0]));
                b.push((token, key, digests[1]));
            }
        }
    }
    a.sort_unstable();
    b.sort_unstable();
    (StaticStore::from_entries(a, 1_000_000), StaticStore::from_entries(b, 1_000_000))
}

/// Averages hide the worst cases, so this test records the distribution of round trips and bytes over 100
/// seeds.
#[test]
fn sketch_cost_distribution_over_100_seeds() {
    let mut table = String::new();
    for diff_count in [1, 10, 100, 1_000, 10_000] {
        let runs: Vec<SearchResult> = (0..100)
            .map(|seed| {
                let (a, b) = stores_with_only_differing_keys(diff_count, seed);
                search_with_preference(&a, &b, DigestWidth::Truncated, MethodPreference::Sketch).unwrap()
            })
            .collect();
        let mut bytes: Vec<usize> = runs.iter().map(SearchResult::total_bytes).collect();
        bytes.sort_unstable();
        let mean = bytes.iter().sum::<usize>() / 100;
        let count_with_round_trips =
            |round_trips| runs.iter().filter(|run| run.round_trips() == round_trips).count();
        let [runs_with_2, runs_with_3, runs_with_4] = [2, 3, 4].map(count_with_round_trips);
        writeln!(
            table,
            "{diff_count:>5} differences: {runs_with_2:>3} runs took 2 round trips, {runs_with_3:>3} took 3, \
             {runs_with_4:>3} took 4, {:>2} took more; bytes: mean {mean}, p90 {}, max {}",
            100 - runs_with_2 - runs_with_3 - runs_with_4,
            bytes[90],
            bytes[99]
        )
        .unwrap();
    }
    insta::assert_snapshot!(table);
}

/// Records the size of each message in a small search.
#[test]
fn message_sizes_for_one_difference_in_100_keys() {
    let result = run_tree_search(&base_store(100), 1, 0, DigestWidth::Truncated);
    insta::assert_debug_snapshot!(result.message_sizes_by_turn);
}

#[test]
fn equal_stores_exchange_only_summaries() {
    let (a, b) = diverged_pair(&base_store(100_000), 0, 0);
    assert_eq!(a.tree_summary(), b.tree_summary());
    let result = search_by_tree(&a, &b, DigestWidth::Truncated).unwrap();
    assert_eq!((result.message_count(), result.round_trips()), (0, 1));
    assert!(result.total_bytes() <= 110, "{} bytes", result.total_bytes());
}
