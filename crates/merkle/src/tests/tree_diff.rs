//! Tests that descending two Merkle trees finds the same differences as comparing all entries.
//!
//! A *token* is a key's hash position. The *width* of a search says whether it sends truncated or full
//! digests.

use proptest::prelude::*;

use super::support::{self, StaticStore, any_store_pair, differing_entries, digest, search_by_tree, token};
use crate::{
    DiffError, DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotEntry, SnapshotReader,
};

fn assert_exact_diff(a: &StaticStore, b: &StaticStore, width: DigestWidth) -> support::SearchResult {
    let result = search_by_tree(a, b, width).unwrap();
    assert_eq!(result.initiator_entries, differing_entries(&a.entries, &b.entries));
    assert_eq!(result.responder_entries, differing_entries(&b.entries, &a.entries));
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

/// Returns `len` entries with evenly spaced tokens whose top four bits are `top_bits`. They all fall into
/// one leaf of a tree of the minimum size.
fn entries_in_one_leaf(top_bits: u64, len: u64) -> Vec<SnapshotEntry> {
    let entry = |index: u64| {
        let token = (top_bits << 60) + index * ((1 << 60) / len);
        (token, Box::from(index.to_le_bytes()), digest(&index.to_le_bytes(), 0))
    };
    (0..len).map(entry).collect()
}

/// Generates values for `expected_keys` that result in trees with 2^4 to 2^12 leaves. A tree with 2^4 leaves
/// holds up to 192 keys.
fn any_expected_key_count() -> impl Strategy<Value = u64> {
    (0..9_u32).prop_map(|shift| 192 << shift)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn full_digests_find_every_difference((a, b) in any_store_pair(300, 6), sizes in (any_expected_key_count(), any_expected_key_count())) {
        assert_exact_diff(&StaticStore::new(&a, sizes.0), &StaticStore::new(&b, sizes.1), DigestWidth::Full);
    }

    #[test]
    fn truncated_digests_report_only_differing_entries((a, b) in any_store_pair(300, 6), sizes in (any_expected_key_count(), any_expected_key_count())) {
        let (a, b) = (StaticStore::new(&a, sizes.0), StaticStore::new(&b, sizes.1));
        let result = search_by_tree(&a, &b, DigestWidth::Truncated).unwrap();
        for (reported, differing) in [
            (result.initiator_entries, differing_entries(&a.entries, &b.entries)),
            (result.responder_entries, differing_entries(&b.entries, &a.entries)),
        ] {
            prop_assert!(reported.iter().all(|entry| differing.contains(entry)));
            // A truncated digest hides a differing range with a probability of one in 16 million. The default
            // seed is fixed, so this assertion is not flaky.
            prop_assert_eq!(reported.len(), differing.len());
        }
    }
}

#[test]
fn equal_or_empty_stores_need_no_messages() {
    let populated = build_store((0..3_000).map(|key_number| (key_number, 0)), 3_000);
    let empty = build_store([], 0);
    for width in [DigestWidth::Truncated, DigestWidth::Full] {
        for (a, b) in [(&populated, &populated), (&populated, &empty), (&empty, &populated), (&empty, &empty)]
        {
            assert_eq!(assert_exact_diff(a, b, width).message_count(), 0);
        }
    }
}

#[test]
fn equal_stores_with_different_tree_depths_need_no_messages() {
    let shallow = build_store((0..500).map(|key_number| (key_number, 0)), 10);
    let deep = build_store((0..500).map(|key_number| (key_number, 0)), 1 << 20);
    assert_ne!(shallow.tree.leaf_bits(), deep.tree.leaf_bits());
    assert_eq!(assert_exact_diff(&shallow, &deep, DigestWidth::Truncated).message_count(), 0);
}

#[test]
fn diff_of_small_and_large_store_costs_few_bytes() {
    let large = build_store((0..50_000).map(|key_number| (key_number, 0)), 50_000);
    for small_count in [1_u32, 10, 1_000] {
        let small = build_store(
            (0..small_count).map(|key_number| (key_number, u64::from(key_number % 2))),
            u64::from(small_count),
        );
        for width in [DigestWidth::Truncated, DigestWidth::Full] {
            for result in [assert_exact_diff(&small, &large, width), assert_exact_diff(&large, &small, width)]
            {
                // Only the small store sends the digests of individual entries, so the cost depends only on
                // the size of that store.
                assert!(result.total_bytes() < 1_000 + 80 * small.entries.len(), "{}", result.total_bytes());
            }
        }
    }
}

#[test]
fn diff_of_large_leaf_is_split_into_several_messages() {
    let mut a_entries = entries_in_one_leaf(5, 300_000);
    let mut b_entries = a_entries.clone();
    // Remove a different small subset from each side, and change the digest of one entry.
    a_entries.retain(|(token, ..)| token % 7 != 0 || token % 64 != 0);
    b_entries.retain(|(token, ..)| token % 1_001 != 1);
    b_entries[200_000].2 += 1 << 64;
    let (a, b) = (StaticStore::from_entries(a_entries, 0), StaticStore::from_entries(b_entries, 0));
    assert_eq!(a.tree.leaf_bits(), 4);
    let result = assert_exact_diff(&a, &b, DigestWidth::Truncated);
    assert!(result.message_sizes_by_turn.iter().any(|turn| turn.len() > 1));
    assert_exact_diff(&b, &a, DigestWidth::Full);
}

#[test]
fn finds_diff_when_every_key_differs() {
    let a = build_store((0..60_000).map(|key_number| (key_number, 1)), 60_000);
    let b = build_store((0..60_000).map(|key_number| (key_number, 2)), 60_000);
    assert_exact_diff(&a, &b, DigestWidth::Truncated);
    assert_exact_diff(&a, &b, DigestWidth::Full);
}

#[test]
fn token_collisions_are_handled_up_to_a_limit() {
    let colliding_entries = |len: u32, version| {
        let entry = |key_number: u32| {
            (77, Box::from(key_number.to_be_bytes()), digest(&key_number.to_be_bytes(), version))
        };
        (0..len).map(entry).collect::<Vec<_>>()
    };
    let (a, b) = (
        StaticStore::from_entries(colliding_entries(9_000, 0), 0),
        StaticStore::from_entries(colliding_entries(8_500, 0), 0),
    );
    assert_exact_diff(&a, &b, DigestWidth::Full);
    let (a, b) = (
        StaticStore::from_entries(colliding_entries(40_000, 0), 0),
        StaticStore::from_entries(colliding_entries(39_999, 0), 0),
    );
    // The digests of this many keys with one token fit in a message only if they are truncated.
    assert_exact_diff(&a, &b, DigestWidth::Truncated);
    assert_eq!(
        search_by_tree(&a, &b, DigestWidth::Full).unwrap_err(),
        DiffError::TooManyTokenCollisions { token: 77 }
    );
}

#[test]
fn rejects_message_while_busy_without_changing_state() {
    let a = build_store((0..5_000).map(|key_number| (key_number, 0)), 5_000);
    let b = build_store([(1, 0), (9_999, 0)], 0);
    let (a_summary, b_summary) = (a.tree_summary().unwrap(), b.tree_summary().unwrap());
    let mut responder =
        DiffSearch::responder(&b_summary, &a_summary, DigestWidth::Truncated, MethodPreference::Tree);
    let message = responder.start(&b).unwrap().message.unwrap();
    let mut busy_search =
        DiffSearch::responder(&a_summary, &b_summary, DigestWidth::Truncated, MethodPreference::Tree);
    // A responder has pending work until it has been started, so it cannot accept a message yet.
    assert_eq!(busy_search.handle_message(&a, message.clone()).unwrap_err(), DiffError::Busy);
    assert!(busy_search.start(&a).unwrap().message.is_some());
    let mut initiator = DiffSearch::initiator(&a_summary, &b_summary, DigestWidth::Truncated);
    assert_eq!(initiator.start(&a).unwrap().next, NextAction::Wait);
    assert!(initiator.handle_message(&a, message).unwrap().message.is_some());
}

#[test]
fn search_is_deterministic() {
    let run_search = || {
        let a = build_store((0..9_000).map(|key_number| (key_number, 0)), 9_000);
        let b =
            build_store((50..9_050).map(|key_number| (key_number, u64::from(key_number % 500 == 0))), 9_000);
        let (a_summary, b_summary) = (a.tree_summary().unwrap(), b.tree_summary().unwrap());
        let mut initiator = support::SearchDriver::new(
            &a,
            DiffSearch::initiator(&a_summary, &b_summary, DigestWidth::Truncated),
        );
        let mut responder = support::SearchDriver::new(
            &b,
            DiffSearch::responder(&b_summary, &a_summary, DigestWidth::Truncated, MethodPreference::Tree),
        );
        initiator.start().unwrap();
        responder.start().unwrap();
        let mut sent = Vec::new();
        while !(initiator.is_done && responder.is_done) {
            for bytes in std::mem::take(&mut responder.outbox) {
                initiator.advance(support::decode(&bytes)).unwrap();
                sent.push(bytes);
            }
            for bytes in std::mem::take(&mut initiator.outbox) {
                responder.advance(support::decode(&bytes)).unwrap();
                sent.push(bytes);
            }
        }
        sent
    };
    assert_eq!(run_search(), run_search());
}
