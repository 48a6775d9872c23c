//! Benchmarks the Merkle tree and its sketch: updates, reading the root, and snapshots.
#![allow(missing_docs, clippy::unwrap_used)]

use std::cell::RefCell;
use std::time::Duration;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use merkle::{Tree, TreeSnapshot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SIZES: [(&str, u64); 3] = [("1k", 1_000), ("100k", 100_000), ("1M", 1_000_000)];
/// The maximum number of updated keys. They are spread over the tree and touch more of it than fits in a
/// small CPU cache.
const CHANGES_MAX: u64 = 10_000;
const SNAPSHOT_CHANGES: usize = 1_000;

/// An update that alternates an entry between two digests, so that it can be repeated indefinitely.
#[derive(Clone)]
struct Update {
    token: u64,
    current: u128,
    next: u128,
}

impl Update {
    fn apply(&mut self, tree: &mut Tree) {
        tree.update(self.token, Some(self.current), Some(self.next));
        std::mem::swap(&mut self.current, &mut self.next);
    }
}

/// Returns a tree with `keys` keys, and updates for up to `CHANGES_MAX` of them.
fn build_tree(keys: u64) -> (Tree, Vec<Update>) {
    let mut rng = StdRng::seed_from_u64(keys);
    let mut tree = Tree::with_capacity(keys);
    let mut updates = Vec::new();
    for number in 0..keys {
        let update = Update { token: rng.random(), current: rng.random(), next: rng.random() };
        tree.update(update.token, None, Some(update.current));
        if number < CHANGES_MAX {
            updates.push(update);
        }
    }
    (tree, updates)
}

fn bench_change(c: &mut Criterion) {
    let mut group = c.benchmark_group("tree/change");
    for (name, keys) in SIZES {
        let (mut tree, mut updates) = build_tree(keys);
        group.throughput(Throughput::Elements(updates.len() as u64));
        group.bench_function(name, |b| {
            b.iter(|| updates.iter_mut().for_each(|update| update.apply(&mut tree)));
        });
        tree.verify().unwrap();
    }
    group.finish();
}

fn bench_root(c: &mut Criterion) {
    let (tree, _) = build_tree(1_000_000);
    c.bench_function("tree/root of 1M", |b| b.iter(|| std::hint::black_box(&tree).root()));
}

/// Measures the cost of taking a snapshot, and of a write while a session holds one.
fn bench_snapshot(c: &mut Criterion) {
    let (tree, mut updates) = build_tree(1_000_000);
    updates.truncate(SNAPSHOT_CHANGES);
    let keys: Vec<[u8; 16]> = (0..SNAPSHOT_CHANGES as u128).map(u128::to_be_bytes).collect();
    let (tree, updates) = (RefCell::new(tree), RefCell::new(updates));
    let mut group = c.benchmark_group("tree/view/1M");
    group.bench_function("freeze", |b| b.iter(|| TreeSnapshot::new(&tree.borrow(), 262_144)));
    group.throughput(Throughput::Elements(SNAPSHOT_CHANGES as u64));
    group.bench_function("change_and_record", |b| {
        b.iter_batched_ref(
            || TreeSnapshot::new(&tree.borrow(), 262_144),
            |snapshot| {
                let (tree, updates) = (&mut *tree.borrow_mut(), &mut *updates.borrow_mut());
                for (update, key) in updates.iter_mut().zip(&keys) {
                    snapshot.record_change(update.token, key, Some(update.current), Some(update.next));
                    update.apply(tree);
                }
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(30)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2));
    targets = bench_change, bench_root, bench_snapshot
}
criterion_main!(benches);
