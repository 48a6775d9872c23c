//! Benchmarks the store on each engine, with 100,000 keys and 128-byte values. The timed sections do not
//! flush.
//!
//! Two further benchmarks run without Criterion:
//!
//! - `refill` uses the disk engines and flushes each batch while it writes the next. It fills an empty store
//!   in token order, as when a wiped node is refilled, and compares that with writing the same batches,
//!   including the key index, directly to the engine. It then updates 20,000 evenly spread keys, as a repair
//!   does.
//! - `opening` runs only when selected by name. It fills a store with a million keys and measures the time to
//!   open it after a clean stop and after a kill. `MANGROVE_BENCH_KEYS` sets the number of keys; ten million
//!   take 6 GB and several minutes.
#![allow(missing_docs, clippy::unwrap_used)]

mod open_time;
mod refill;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput, criterion_group};
use mangrove_benches::{
    EngineUnderTest, TempEngine, apply_overwrite, dot, fill, key, open_store, overwrite, value,
};
use model::{Entry, Key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{LIST_BYTES_MAX, ListingQuery, Store};

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 128;
/// The number of calls per timed iteration, and of entries per merged batch.
const CALLS_PER_ITERATION: u64 = 256;
const PAGE_KEYS: u64 = 100;

struct Fixture {
    store: Store,
    value: Bytes,
    rng: RefCell<StdRng>,
    /// The timestamp of the next writes, which is later than that of all earlier writes.
    millis: RefCell<u64>,
    /// Declared last so that the engine is dropped after the store.
    _temp_engine: TempEngine,
}

impl Fixture {
    fn new(kind: EngineUnderTest) -> Fixture {
        let (temp_engine, value) = (kind.open(), value(VALUE_BYTES));
        let store = open_store(Arc::clone(&temp_engine.engine));
        fill(&store, KEYS, &value);
        let rng = RefCell::new(StdRng::seed_from_u64(1));
        Fixture { store, value, rng, millis: RefCell::new(10), _temp_engine: temp_engine }
    }

    fn random_key_number(&self) -> u64 {
        self.rng.borrow_mut().random_range(0..KEYS)
    }

    fn random_keys(&self) -> Vec<Key> {
        (0..CALLS_PER_ITERATION).map(|_| key(self.random_key_number())).collect()
    }

    fn next_millis(&self) -> u64 {
        self.millis.replace_with(|millis| *millis + 1)
    }

    /// Flushes earlier writes and returns a new timestamp and random keys to write.
    fn keys_to_write(&self) -> (u64, Vec<Key>) {
        self.store.flush().unwrap();
        (self.next_millis(), self.random_keys())
    }

    /// Returns newer versions of random keys, as another replica would send them.
    fn newer_entries(&self) -> Vec<(Key, Entry)> {
        let (millis, keys) = self.keys_to_write();
        let newer = |key: Key| {
            let stored_entry = self.store.get(&key).unwrap().unwrap();
            (key, apply_overwrite(stored_entry, dot(millis, 3), self.value.clone()))
        };
        keys.into_iter().map(newer).collect()
    }
}

fn bench_reads(c: &mut Criterion, kind: EngineUnderTest, fixture: &Fixture) {
    let store = &fixture.store;
    let mut group = c.benchmark_group(format!("store/{}", kind.name()));
    group.throughput(Throughput::Elements(CALLS_PER_ITERATION));
    group.bench_function("get", |b| {
        b.iter_batched_ref(
            || fixture.random_keys(),
            |keys| keys.iter().filter(|key| store.get(key).unwrap().is_some()).count(),
            BatchSize::PerIteration,
        );
    });
    group.throughput(Throughput::Elements(PAGE_KEYS));
    group.bench_function("list/100", |b| {
        b.iter_batched_ref(
            || key(fixture.rng.borrow_mut().random_range(0..KEYS - PAGE_KEYS)),
            |start| {
                let start = Some(start.as_bytes().to_vec());
                let listing = ListingQuery { start, include_entries: true, ..ListingQuery::default() };
                store.list(&listing, PAGE_KEYS as usize, LIST_BYTES_MAX).unwrap()
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

fn bench_writes(c: &mut Criterion, kind: EngineUnderTest, fixture: &Fixture) {
    let store = &fixture.store;
    let mut group = c.benchmark_group(format!("store/{}", kind.name()));
    group.throughput(Throughput::Elements(CALLS_PER_ITERATION));
    group.bench_function("update", |b| {
        b.iter_batched_ref(
            || fixture.keys_to_write(),
            |(millis, keys)| keys.iter().for_each(|key| overwrite(store, key, *millis, &fixture.value)),
            BatchSize::PerIteration,
        );
    });
    group.bench_function("merge/256", |b| {
        b.iter_batched_ref(
            || fixture.newer_entries(),
            |batch| store.merge(batch).unwrap(),
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

fn bench_stores(c: &mut Criterion) {
    for kind in EngineUnderTest::ALL {
        let fixture = Fixture::new(kind);
        bench_reads(c, kind, &fixture);
        bench_writes(c, kind, &fixture);
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2));
    targets = bench_stores
}

fn main() {
    let filter = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    if filter.as_ref().is_none_or(|filter| "refill".contains(&**filter)) {
        refill::run();
    }
    if filter.as_deref() == Some("opening") {
        open_time::run();
    }
    benches();
    Criterion::default().configure_from_args().final_summary();
}
