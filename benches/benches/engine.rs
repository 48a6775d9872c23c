//! Benchmarks the storage engines directly, with 100,000 records of 200 bytes under 24-byte keys in the
//! store's layout.
//!
//! Flushes are real, so their results depend on the disk that holds the system's temporary directory.
#![allow(missing_docs, clippy::unwrap_used)]

use std::cell::RefCell;
use std::ops::{Bound, ControlFlow};
use std::time::Duration;

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use mangrove_benches::{EngineUnderTest, TempEngine, engine_key, key, value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{Batch, Engine, Space, ValuePart};

const KEYS: u64 = 100_000;
const RECORD_BYTES: usize = 200;
const CALLS_PER_ITERATION: u64 = 256;
/// The length of the record prefix that a diff search reads.
const DIGEST_BYTES: usize = 16;

fn storage_key(number: u64) -> Box<[u8]> {
    engine_key(&key(number)).into()
}

fn put_batch(number: u64, value: &Bytes) -> Batch {
    let mut batch = Batch::new();
    batch.put(Space::Entries, storage_key(number), value.clone());
    batch
}

/// A filled engine and a deterministic random number generator.
struct Fixture {
    temp_engine: TempEngine,
    value: Bytes,
    rng: RefCell<StdRng>,
}

impl Fixture {
    fn new(kind: EngineUnderTest) -> Fixture {
        let (temp_engine, value) = (kind.open(), value(RECORD_BYTES));
        for number in 0..KEYS {
            temp_engine.engine.apply(&put_batch(number, &value)).unwrap();
        }
        temp_engine.engine.flush().unwrap();
        Fixture { temp_engine, value, rng: RefCell::new(StdRng::seed_from_u64(1)) }
    }

    fn random_key_numbers(&self, count: u64) -> Vec<u64> {
        let mut rng = self.rng.borrow_mut();
        (0..count).map(|_| rng.random_range(0..KEYS)).collect()
    }

    /// Flushes earlier writes and returns `count` batches, each of which overwrites a random key.
    fn prepare_puts(&self, count: u64) -> Vec<Batch> {
        self.temp_engine.engine.flush().unwrap();
        self.random_key_numbers(count).into_iter().map(|number| put_batch(number, &self.value)).collect()
    }

    fn apply(&self, batches: &[Batch]) {
        batches.iter().for_each(|batch| self.temp_engine.engine.apply(batch).unwrap());
    }
}

fn bench_point_operations(c: &mut Criterion, kind: EngineUnderTest, fixture: &Fixture) {
    let engine = &fixture.temp_engine.engine;
    let mut group = c.benchmark_group(format!("engine/{}", kind.name()));
    group.throughput(Throughput::Elements(CALLS_PER_ITERATION));
    group.bench_function("get", |b| {
        b.iter_batched_ref(
            || {
                fixture
                    .random_key_numbers(CALLS_PER_ITERATION)
                    .into_iter()
                    .map(storage_key)
                    .collect::<Vec<_>>()
            },
            |keys| keys.iter().filter(|key| engine.get(Space::Entries, key).unwrap().is_some()).count(),
            BatchSize::PerIteration,
        );
    });
    group.bench_function("put", |b| {
        b.iter_batched_ref(
            || fixture.prepare_puts(CALLS_PER_ITERATION),
            |batches| fixture.apply(batches),
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

/// Measures reading the digests of consecutive rows in token order. Ten rows are about one Merkle tree leaf.
fn bench_scan(c: &mut Criterion, kind: EngineUnderTest, fixture: &Fixture) {
    let mut group = c.benchmark_group(format!("engine/{}/scan", kind.name()));
    for rows in [10, 1_000] {
        group.throughput(Throughput::Elements(rows));
        group.bench_function(rows.to_string(), |b| {
            b.iter_batched_ref(
                || storage_key(fixture.rng.borrow_mut().random_range(0..KEYS)),
                |from| scan_digests(&*fixture.temp_engine.engine, from, rows),
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

fn scan_digests(engine: &dyn Engine, from: &[u8], rows: u64) -> usize {
    let (mut remaining, mut bytes) = (rows, 0);
    let mut visit = |_: &[u8], record: &[u8]| {
        bytes += record.len();
        remaining -= 1;
        if remaining == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let (from, part) = (Bound::Included(from), ValuePart::Prefix(DIGEST_BYTES));
    engine.range(Space::Entries, from, Bound::Unbounded, part, &mut visit).unwrap();
    bytes
}

fn bench_flush(c: &mut Criterion, kind: EngineUnderTest, fixture: &Fixture) {
    let mut group = c.benchmark_group(format!("engine/{}/flush_after_puts", kind.name()));
    for puts in [1, 100, 1_000] {
        group.bench_function(puts.to_string(), |b| {
            b.iter_batched(
                || fixture.apply(&fixture.prepare_puts(puts)),
                |()| fixture.temp_engine.engine.flush().unwrap(),
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn bench_engines(c: &mut Criterion) {
    for kind in EngineUnderTest::ALL {
        let fixture = Fixture::new(kind);
        bench_point_operations(c, kind, &fixture);
        bench_scan(c, kind, &fixture);
        bench_flush(c, kind, &fixture);
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2));
    targets = bench_engines
}
criterion_main!(benches);
