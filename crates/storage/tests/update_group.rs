//! Tests `Store::update_group`, which stores the writes of a batch or a pipeline.

use std::sync::Arc;

use model::{Entry, Key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{MemoryEngine, Seq, Store};

use crate::common::*;

#[derive(Clone, Copy)]
enum Change {
    Put(usize),
    Delete,
    Keep,
    Reject,
}

fn apply(change: Change, time: u64, stored: Entry) -> Result<Option<Entry>, Entry> {
    match change {
        Change::Put(bytes) => Ok(Some(with_write(stored, dot(time, 1), Some(&vec![7; bytes])))),
        Change::Delete => Ok(Some(with_write(stored, dot(time, 1), None))),
        Change::Keep => Ok(None),
        Change::Reject => Err(stored),
    }
}

/// The entry with whether it was written, or the entry that a rejection has found.
type ChangeResult = Result<(Entry, bool), Entry>;

/// Applies all changes, and returns their results and the size of each group.
fn update_in_groups(
    store: &Store,
    changes: &[(Key, Change)],
    size_max: usize,
) -> (Vec<ChangeResult>, Vec<usize>) {
    let mut results = Vec::new();
    let mut sizes = Vec::new();
    while results.len() < changes.len() {
        let remaining = changes.iter().zip(1..).skip(results.len()).take(size_max);
        let updates =
            remaining.map(|((key, change), time)| (key, move |stored| apply(*change, time, stored)));
        let outcomes = store.update_group(updates).unwrap();
        assert!(outcomes.iter().flatten().all(|outcome| outcome.seq == store.last_seq()));
        sizes.push(outcomes.len());
        results.extend(
            outcomes.into_iter().map(|result| result.map(|outcome| (outcome.entry, outcome.changed))),
        );
    }
    (results, sizes)
}

#[test]
fn groups_have_the_results_of_single_updates() {
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let key_count = [3, 30, 300][seed as usize % 3];
        let kinds = [
            Change::Put(10),
            Change::Put(10),
            Change::Put(5_000),
            Change::Delete,
            Change::Keep,
            Change::Reject,
        ];
        let changes: Vec<_> = (0..200)
            .map(|_| {
                (key(format!("k{}", rng.random_range(0..key_count))), kinds[rng.random_range(0..kinds.len())])
            })
            .collect();
        let [single, grouped] = [1, usize::MAX].map(|size_max| {
            let store = open_store(Arc::new(MemoryEngine::new()));
            let (results, _) = update_in_groups(&store, &changes, size_max);
            (results, store.root(), list_all(&store, b"", 100), store.changes_after(Seq(0), 1_000, false))
        });
        assert!(single == grouped, "seed {seed}");
    }
}

#[test]
fn group_ends_before_a_repeated_key_and_after_much_data() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let small = ["a", "b", "c", "a", "d"].map(|name| (key(name), Change::Put(10)));
    assert_eq!(update_in_groups(&store, &small, usize::MAX).1, [3, 2]);
    let large = ["e", "f", "g"].map(|name| (key(name), Change::Put(200_000)));
    assert_eq!(update_in_groups(&store, &large, usize::MAX).1, [2, 1]);
    let many: Vec<_> = (0..200).map(|number| (key(format!("k{number}")), Change::Put(10))).collect();
    assert_eq!(update_in_groups(&store, &many, usize::MAX).1, [128, 72]);
}
