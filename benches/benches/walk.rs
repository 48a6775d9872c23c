//! Benchmarks the diff search that descends the Merkle tree, with both sides on one thread and no concurrent
//! writes.
//!
//! Entries come from a sorted array, so the results show the cost of the search alone. The `sketch` benchmark
//! measures both diff methods on real stores, as a session uses them.
#![allow(missing_docs, clippy::unwrap_used)]

use std::cell::RefCell;
use std::time::Duration;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use mangrove_benches::{LazyPair, ReplicaPair, SortedPair};
use merkle::MethodPreference;

const DIFFERING: [u64; 4] = [1, 100, 1_000, 10_000];

fn bench_walk(c: &mut Criterion, name: &str, keys: u64) {
    let pair = RefCell::new(LazyPair::<SortedPair>::new(keys));
    let mut group = c.benchmark_group(name);
    for differing in DIFFERING {
        group.throughput(Throughput::Elements(differing));
        group.bench_function(differing.to_string(), |b| {
            let mut pair = pair.borrow_mut();
            let pair = pair.diverged_by(name, differing, MethodPreference::Tree);
            b.iter(|| pair.search(MethodPreference::Tree));
        });
    }
    group.finish();
}

fn bench_sorted(c: &mut Criterion) {
    bench_walk(c, "walk/sorted/100k", 100_000);
    bench_walk(c, "walk/sorted/1M", 1_000_000);
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(3));
    targets = bench_sorted
}
criterion_main!(benches);
