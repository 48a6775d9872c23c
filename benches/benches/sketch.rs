//! Benchmarks updating and decoding the sketch (a rateless IBLT), and compares diff searches that may use the
//! sketch with searches that use only the Merkle tree.
//!
//! The searches read snapshots of two in-memory stores. Both sides run on one thread, so the times include
//! the CPU time of both.
#![allow(missing_docs, clippy::unwrap_used)]

use std::cell::RefCell;
use std::time::Duration;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use mangrove_benches::{LazyPair, ReplicaPair, StorePair};
use merkle::{DecodeStatus, MethodPreference, SketchCells, SketchDecoder, SketchField};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KEYS: u64 = 1_000_000;
/// The number of sketch cells that a node maintains for a million keys.
const CELLS: usize = 3 << 17;
const DIFFERING: [u64; 7] = [0, 1, 100, 1_000, 10_000, 100_000, 500_000];

/// Measures updates of the sketch alone. The `tree` benchmark updates the tree and the sketch together.
fn bench_change(c: &mut Criterion) {
    let mut rng = StdRng::seed_from_u64(1);
    let changes: Vec<(u64, u128, u128)> =
        (0..10_000).map(|_| (rng.random(), rng.random(), rng.random())).collect();
    let mut group = c.benchmark_group("sketch/change/1M");
    group.throughput(Throughput::Elements(changes.len() as u64));
    for field in [SketchField::Small, SketchField::Large] {
        let mut cells = SketchCells::empty(field, 0, CELLS);
        group.bench_function(format!("modulo {field}"), |b| {
            b.iter(|| {
                changes.iter().for_each(|(token, old, new)| cells.update(*token, Some(*old), Some(*new)))
            });
        });
    }
    group.finish();
}

fn bench_decode(c: &mut Criterion) {
    let mut group = c.benchmark_group("sketch/decode");
    for differing in [1, 100, 1_000, 10_000, 100_000] {
        let mut rng = StdRng::seed_from_u64(differing);
        let mut cells = SketchCells::empty(SketchField::Small, 0, differing as usize * 6 / 5 + 100);
        (0..differing).for_each(|_| cells.update(rng.random(), None, Some(rng.random())));
        group.throughput(Throughput::Elements(differing));
        group.bench_function(differing.to_string(), |b| {
            b.iter_batched(
                || cells.as_slice(),
                |cells| {
                    let mut decoder = SketchDecoder::new(SketchField::Small);
                    decoder.push(cells);
                    while decoder.step(1_024) == DecodeStatus::InProgress {}
                    decoder.differing_units()
                },
                BatchSize::LargeInput,
            );
        });
    }
    group.finish();
}

fn bench_search(c: &mut Criterion) {
    let pair = RefCell::new(LazyPair::<StorePair>::new(KEYS));
    let mut group = c.benchmark_group("search/store/1M");
    for differing in DIFFERING {
        for (method, preference) in [("tree", MethodPreference::Tree), ("auto", MethodPreference::Auto)] {
            group.throughput(Throughput::Elements(differing));
            group.bench_function(format!("{method}/{differing}"), |b| {
                let mut pair = pair.borrow_mut();
                let pair = pair.diverged_by(method, differing, preference);
                b.iter(|| pair.search(preference));
            });
        }
    }
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2));
    targets = bench_change, bench_decode, bench_search
}
criterion_main!(benches);
