//! Tests that the Merkle tree always matches the digests computed directly from the data, under any updates
//! and resizes. A *token* is a key's hash position, and *cells* are the contents of the sketch (a rateless
//! IBLT) that the tree also maintains. The tree has `2^leaf_bits` leaves, each of which covers the tokens
//! with one prefix of `leaf_bits` bits. The *estimator* lets two nodes estimate how many keys differ.

use proptest::{collection::vec, prelude::*};

use super::support::{StoreData, digest, token};
use crate::{
    KEYS_PER_LEAF_MAX, LEAF_BITS_MIN, RangeDigest, ResizeError, SketchCells, SketchField, TokenPrefix, Tree,
};

fn assert_tree_matches_data(tree: &Tree, data: &StoreData, prefixes: &[TokenPrefix]) {
    tree.verify().unwrap();
    let mut rebuilt = Tree::with_capacity(data.len() as u64);
    for ((token, _), digest) in data {
        rebuilt.update(*token, None, Some(*digest));
    }
    assert_eq!(tree.root(), rebuilt.root());
    assert_eq!(
        tree.tree_summary().estimator,
        rebuilt.tree_summary().estimator,
        "the estimator should depend only on the data"
    );
    // The sketch has three cells per leaf.
    let mut cells =
        SketchCells::empty(SketchField::for_leaf_bits(tree.leaf_bits()), 0, 3 << tree.leaf_bits());
    for ((token, _), digest) in data {
        cells.update(*token, None, Some(*digest));
    }
    assert_eq!(tree.cells(0, usize::MAX), cells, "the cells should depend only on the data");
    for prefix in prefixes.iter().filter(|prefix| prefix.bits() <= tree.leaf_bits()) {
        let entries_in_range = data
            .range((prefix.first_token(), Box::default())..)
            .take_while(|((token, _), _)| *token <= prefix.last_token());
        let sum = entries_in_range
            .fold(RangeDigest::ZERO, |sum, (_, digest)| sum.add(RangeDigest::from_entry(*digest)));
        assert_eq!(tree.range(*prefix).unwrap(), sum);
    }
}

/// Runs one resize step over about `batch_len` entries of the current data, and returns whether the resize
/// has finished. Entries with the same token always go into the same step.
fn resize_step(tree: &mut Tree, data: &StoreData, batch_len: usize) -> Result<bool, ResizeError> {
    let cursor = tree.resize_cursor().unwrap();
    let remaining_entries = data.range((cursor, Box::default())..);
    let next_cursor = remaining_entries
        .clone()
        .nth(batch_len)
        .map(|((token, _), _)| *token)
        .filter(|token| *token > cursor);
    let batch = remaining_entries
        .take_while(|((token, _), _)| next_cursor.is_none_or(|next_cursor| *token < next_cursor));
    tree.resize_step(batch.map(|((token, _), digest)| (*token, *digest)), next_cursor)
}

/// Sets `key` to the version `new` in both the tree and the data, or removes the key if `new` is `None`.
fn update(tree: &mut Tree, data: &mut StoreData, token: u64, key: u8, new: Option<u64>) {
    let key: Box<[u8]> = [key].into();
    let new = new.map(|version| digest(&key, version));
    let old = match new {
        Some(new) => data.insert((token, key), new),
        None => data.remove(&(token, key)),
    };
    tree.update(token, old, new);
}

/// Generates tokens that are uniformly random, close together, or at the ends of the token space.
fn any_token() -> impl Strategy<Value = u64> {
    prop_oneof![
        any::<u64>(),
        0..20_u64,
        (0..20_u64).prop_map(|low| u64::MAX - low),
        (0..16_u64).prop_map(|top| top << 60)
    ]
}

#[derive(Clone, Debug)]
enum Op {
    Update { token: u64, key: u8, new: Option<u64> },
    StartGrowing,
    StartShrinking,
    ResizeStep { batch_len: usize },
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => (any_token(), 0..3_u8, proptest::option::weighted(0.7, 0..5_u64))
            .prop_map(|(token, key, new)| Op::Update { token, key, new }),
        1 => Just(Op::StartGrowing),
        1 => Just(Op::StartShrinking),
        3 => (1..12_usize).prop_map(|batch_len| Op::ResizeStep { batch_len }),
    ]
}

proptest! {
    #[test]
    fn tree_matches_data_under_random_updates_and_resizes(ops in vec(any_op(), 1..200), prefix_specs in vec((any_token(), 0..9_u8), 20)) {
        let (mut tree, mut data) = (Tree::new(), StoreData::new());
        let prefixes: Vec<TokenPrefix> = prefix_specs.iter().map(|(token, bits)| TokenPrefix::containing(*token, *bits)).collect();
        let mut expected_leaf_bits = tree.leaf_bits();
        for op in ops {
            match op {
                Op::Update { token, key, new } => update(&mut tree, &mut data, token, key, new),
                Op::StartGrowing if tree.leaf_bits() < 9 => tree.start_growing(),
                Op::StartShrinking => tree.start_shrinking(),
                Op::ResizeStep { batch_len } if tree.resize_cursor().is_some() => {
                    let bits_after_resize = if tree.is_shrinking() { expected_leaf_bits - 1 } else { expected_leaf_bits + 1 };
                    if resize_step(&mut tree, &data, batch_len).unwrap() {
                        expected_leaf_bits = bits_after_resize;
                    }
                }
                _ => {}
            }
            assert_tree_matches_data(&tree, &data, &prefixes);
        }
        prop_assert_eq!(tree.leaf_bits(), expected_leaf_bits);
    }
}

#[test]
fn tree_grows_as_store_fills() {
    let (mut tree, mut data) = (Tree::new(), StoreData::new());
    for key_number in 0..20_000_u32 {
        let key: Box<[u8]> = key_number.to_le_bytes().into();
        let digest = digest(&key, 0);
        tree.update(token(&key), None, Some(digest));
        data.insert((token(&key), key), digest);
        if tree.should_grow() {
            tree.start_growing();
        }
        // Reading ten entries per write completes each resize long before the next one is due.
        if tree.resize_cursor().is_some() {
            resize_step(&mut tree, &data, 10).unwrap();
        }
    }
    assert!(tree.root().count <= KEYS_PER_LEAF_MAX << tree.leaf_bits());
    assert_eq!(tree.leaf_bits(), 11);
    assert_eq!(tree.leaf_bits(), Tree::with_capacity(20_000).leaf_bits());
    let prefixes: Vec<TokenPrefix> = (0..=11).flat_map(|bits| TokenPrefix::ROOT.children(bits)).collect();
    // Check a sample of the 4,095 ranges: the largest ones and the last leaves.
    assert_tree_matches_data(&tree, &data, &prefixes[..600]);
    assert_tree_matches_data(&tree, &data, &prefixes[3_900..]);
}

/// The tree stores only every fourth level, but shrinks by one level (one prefix bit) at a time. The test
/// therefore covers trees whose leaves are on a stored level, and trees whose leaves are between two stored
/// levels. Afterwards, the tree must be able to grow again.
#[test]
fn tree_shrinks_and_frees_memory_as_store_empties() {
    let mut data = StoreData::new();
    for key_number in 0..30_000_u32 {
        let key: Box<[u8]> = key_number.to_le_bytes().into();
        let digest = digest(&key, 0);
        data.insert((token(&key), key), digest);
    }
    let mut tree = Tree::with_capacity(data.len() as u64);
    data.iter().for_each(|((token, _), digest)| tree.update(*token, None, Some(*digest)));
    let (full_bytes, full_leaf_bits) = (tree.memory_bytes(), tree.leaf_bits());
    assert!(!tree.should_shrink(), "a tree that fits its data should not shrink");
    let keys_to_remove: Vec<_> = data.keys().skip(40).cloned().collect();
    for (removed_count, map_key) in keys_to_remove.into_iter().enumerate() {
        let digest = data.remove(&map_key);
        tree.update(map_key.0, digest, None);
        if tree.should_shrink() {
            tree.start_shrinking();
        }
        if tree.resize_cursor().is_some() {
            resize_step(&mut tree, &data, 10).unwrap();
        }
        if removed_count % 3_000 == 0 {
            assert_tree_matches_data(&tree, &data, &[TokenPrefix::ROOT]);
        }
    }
    while tree.resize_cursor().is_some() {
        resize_step(&mut tree, &data, 10).unwrap();
        if tree.should_shrink() {
            tree.start_shrinking();
        }
    }
    assert_eq!((full_leaf_bits, tree.leaf_bits()), (12, LEAF_BITS_MIN));
    assert!(tree.memory_bytes() * 100 < full_bytes, "{} of {full_bytes} bytes", tree.memory_bytes());
    assert_eq!(tree.memory_bytes(), Tree::new().memory_bytes());
    let prefixes: Vec<TokenPrefix> = (0..=4).flat_map(|bits| TokenPrefix::ROOT.children(bits)).collect();
    assert_tree_matches_data(&tree, &data, &prefixes);
    assert!(!tree.should_shrink(), "the tree already has its minimum size");
    tree.start_shrinking();
    assert_eq!(tree.resize_cursor(), None);
    for _ in 0..5 {
        tree.start_growing();
        while !resize_step(&mut tree, &data, 7).unwrap() {}
        assert_tree_matches_data(&tree, &data, &prefixes);
    }
}

/// The expected key count is only a hint, and far fewer keys may arrive.
#[test]
fn expected_key_count_sets_minimum_size_until_cleared() {
    let mut tree = Tree::new();
    tree.set_expected_keys(20_000);
    assert_eq!(tree.leaf_bits(), Tree::with_capacity(20_000).leaf_bits());
    tree.update(5 << 60, None, Some(1));
    assert!(!tree.should_shrink() && !tree.should_grow());
    tree.verify().unwrap();
    let bits = tree.leaf_bits();
    tree.set_expected_keys(1_000_000);
    assert_eq!(
        (tree.leaf_bits(), tree.root().count),
        (bits, 1),
        "a non-empty tree cannot resize without rereading its entries"
    );
    tree.set_expected_keys(0);
    assert!(tree.should_shrink());
    tree.update(5 << 60, Some(1), None);
    tree.set_expected_keys(u64::MAX);
    assert_eq!(
        tree.leaf_bits(),
        Tree::with_capacity(1 << 24).leaf_bits(),
        "the expected key count should be capped"
    );
}

#[test]
fn tree_with_entries_grows_to_the_expected_size_in_one_resize() {
    for bits in [5, 8, 13, 19] {
        let (mut tree, mut data) = (Tree::new(), StoreData::new());
        (0..50).for_each(|n| update(&mut tree, &mut data, u64::from(n) << 58, n, Some(1)));
        tree.set_expected_keys(KEYS_PER_LEAF_MAX << bits);
        tree.start_growing();
        for n in 50.. {
            update(&mut tree, &mut data, u64::from(n).reverse_bits(), n, Some(2));
            resize_step(&mut tree, &data, 3).unwrap();
            if tree.resize_cursor().is_none() {
                break;
            }
        }
        assert_eq!(tree.memory_bytes(), Tree::with_capacity(KEYS_PER_LEAF_MAX << bits).memory_bytes());
        let prefixes: Vec<_> = (0..=bits).map(|bits| TokenPrefix::containing(7 << 58, bits)).collect();
        assert_tree_matches_data(&tree, &data, &prefixes);
    }
}

/// The sketch computes in a prime field that depends on the prefix length of the leaves. The field changes
/// between 18 and 19 bits.
#[test]
fn tree_shrinks_across_sketch_field_boundary() {
    let mut tree = Tree::with_capacity((KEYS_PER_LEAF_MAX << 18) + 1);
    let mut data = StoreData::new();
    (0..50).for_each(|n| update(&mut tree, &mut data, u64::from(n) << 58, n, Some(1)));
    tree.start_shrinking();
    assert!(tree.is_shrinking());
    for n in 50..100 {
        resize_step(&mut tree, &data, 3).unwrap();
        update(&mut tree, &mut data, u64::from(n) << 57, n, Some(2));
        update(&mut tree, &mut data, u64::from(n - 50) << 58, n - 50, None);
        if tree.resize_cursor().is_none() {
            break;
        }
    }
    while tree.resize_cursor().is_some() {
        resize_step(&mut tree, &data, 3).unwrap();
    }
    assert_eq!(tree.leaf_bits(), 18);
    assert_tree_matches_data(&tree, &data, &[TokenPrefix::ROOT]);
}

/// The tree has *drifted* if it no longer matches the entries that the store passes to a resize step.
#[test]
fn shrinking_detects_drift() {
    let mut tree = Tree::with_capacity(KEYS_PER_LEAF_MAX << 5);
    tree.update(5 << 60, None, Some(1));
    tree.start_shrinking();
    // The batch omits the entry, so the step reports drift in that entry's range (the 4-bit prefix 5).
    assert_eq!(tree.clone().resize_step([], None), Err(ResizeError::Drifted { bits: 4, value: 5 }));
    assert!(!tree.resize_step([], Some(5 << 60)).unwrap());
    assert!(tree.resize_step([(5 << 60, 1)], None).unwrap());
    assert_eq!(tree.leaf_bits(), 4);
    tree.verify().unwrap();
}

#[test]
fn resize_rejects_out_of_order_or_drifted_batches() {
    let mut tree = Tree::new();
    assert_eq!(tree.resize_step([], None), Err(ResizeError::NotResizing));
    tree.update(5 << 60, None, Some(1));
    let growing_copy = || {
        let mut tree = tree.clone();
        tree.start_growing();
        tree
    };
    assert_eq!(growing_copy().resize_step([(9, 1), (8, 1)], None), Err(ResizeError::OutOfOrder { token: 8 }));
    assert_eq!(growing_copy().resize_step([(9, 1)], Some(9)), Err(ResizeError::OutOfOrder { token: 9 }));
    assert_eq!(growing_copy().resize_step([], Some(0)), Err(ResizeError::OutOfOrder { token: 0 }));
    // The batch omits the entry, or contains a different digest than the tree does.
    assert_eq!(growing_copy().resize_step([], None), Err(ResizeError::Drifted { bits: 4, value: 5 }));
    assert_eq!(
        growing_copy().resize_step([(5 << 60, 2)], None),
        Err(ResizeError::Drifted { bits: 4, value: 5 })
    );
    let mut resized_tree = growing_copy();
    assert!(!resized_tree.resize_step([], Some(1)).unwrap());
    assert_eq!(resized_tree.resize_cursor(), Some(1));
    assert_eq!(resized_tree.resize_step([(0, 1)], None), Err(ResizeError::OutOfOrder { token: 0 }));
    assert_eq!(
        (resized_tree.resize_cursor(), resized_tree.leaf_bits(), resized_tree.root()),
        (None, 4, tree.root()),
        "the resize should be aborted without changing the tree"
    );
    resized_tree.start_growing();
    assert!(resized_tree.resize_step([(5 << 60, 1)], None).unwrap());
    assert_eq!(resized_tree.leaf_bits(), 5);
    resized_tree.verify().unwrap();
}

#[test]
fn batched_updates_equal_single_updates() {
    // The sketches have a single short chunk, several chunks, a resize in progress, and the large field.
    let grown = |finished_resizes: usize, is_resizing: bool| {
        let mut tree = Tree::new();
        for _ in 0..finished_resizes {
            tree.start_growing();
            assert!(tree.resize_step([], None).unwrap());
        }
        if is_resizing {
            tree.start_growing();
            assert!(!tree.resize_step([], Some(u64::MAX / 2)).unwrap());
        }
        tree
    };
    for mut batched in [grown(0, false), grown(5, false), grown(2, true), Tree::with_capacity(4_000_000)] {
        let mut single = batched.clone();
        let inserts =
            (0..700_u64).map(|n| (token(&n.to_be_bytes()), None, Some(digest(&n.to_be_bytes(), 0))));
        let changes = (0..300_u64).map(|n| {
            (
                token(&n.to_be_bytes()),
                Some(digest(&n.to_be_bytes(), 0)),
                (n % 3 > 0).then(|| digest(&n.to_be_bytes(), n % 2)),
            )
        });
        let updates: Vec<_> = inserts.chain(changes).collect();
        batched.update_many(updates.iter().copied());
        updates.into_iter().for_each(|(token, old, new)| single.update(token, old, new));
        assert!(batched.cells(0, usize::MAX) == single.cells(0, usize::MAX));
        assert_eq!(batched.tree_summary(), single.tree_summary());
        assert_eq!(batched.root().count, 600);
        batched.verify().unwrap();
    }
}
