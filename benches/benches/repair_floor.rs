//! Measures the engines' share of a repair of 100,000 scattered differences among 1,000,000 keys.
//!
//! Two engines work in parallel, as two nodes do. Each scans its records once, and writes the half of the differences
//! that it lacks while their pages are cached. There is no search, network, hashing, merge or key index, so the result
//! is a lower bound for the time of `mangrove bench repair --keys 1000000 --differ 100000`.
#![allow(clippy::unwrap_used)]

use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Parser;
use mangrove_benches::{NameFilter, engine_key, key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{Batch, Engine, EngineKind, EngineOptions, FjallEngine, SledEngine, Space, ValuePart, WriteOp};

const KEYS: u64 = 1_000_000;
/// The number of keys that each side updates in a round, and also the number that it creates.
const UPDATES: u64 = 25_000;
/// The approximate size of a record with a 128-byte value.
const RECORD_BYTES: usize = 176;
const WRITES_PER_BATCH: usize = 128;
const ROUNDS: u64 = 3;
const SETTLE_DELAY: Duration = Duration::from_millis(1_500);

/// Measures the engines' share of a scattered repair
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    filter: NameFilter,
}

fn open(kind: EngineKind, dir: &Path) -> Box<dyn Engine> {
    let options = EngineOptions::default();
    match kind {
        EngineKind::Sled => Box::new(SledEngine::open(dir, &options).unwrap().engine),
        EngineKind::Fjall => Box::new(FjallEngine::open(dir, &options).unwrap().engine),
    }
}

/// Returns the batches that write these keys in token order.
fn sorted_batches(numbers: impl Iterator<Item = u64>, rng: &mut StdRng) -> Vec<Batch> {
    let mut keys: Vec<Vec<u8>> = numbers.map(|number| engine_key(&key(number))).collect();
    keys.sort_unstable();
    keys.dedup();
    let to_batch = |keys: &[Vec<u8>]| {
        let mut batch = Batch::new();
        batch.mark_as_load();
        for key in keys {
            batch.put(Space::Entries, &key[..], Bytes::copy_from_slice(&rng.random::<[u8; RECORD_BYTES]>()));
        }
        batch
    };
    keys.chunks(WRITES_PER_BATCH).map(to_batch).collect()
}

/// Returns one side's updates of random keys, and its new keys from `first_new` on.
fn differences(first_new: u64, rng: &mut StdRng) -> Vec<Batch> {
    let updated: Vec<u64> = (0..UPDATES).map(|_| rng.random_range(0..KEYS)).collect();
    sorted_batches(updated.into_iter().chain(first_new..first_new + UPDATES), rng)
}

fn write(engine: &dyn Engine, batches: &[Batch]) {
    batches.iter().for_each(|batch| engine.apply(batch).unwrap());
    engine.flush().unwrap();
}

fn scan_and_write(engine: &dyn Engine, batches: &[Batch]) {
    let (mut from, mut row_count) = (Bound::Unbounded, 0);
    for batch in batches {
        let Some(WriteOp::Put { key: last, .. }) = batch.writes().last() else { continue };
        let mut visit = |_: &[u8], _: &[u8]| {
            row_count += 1;
            ControlFlow::Continue(())
        };
        engine.range(Space::Entries, from, Bound::Included(last), ValuePart::Full, &mut visit).unwrap();
        engine.apply(batch).unwrap();
        from = Bound::Excluded(last);
    }
    engine.flush().unwrap();
    assert!(row_count >= KEYS);
}

fn main() {
    let Options { filter } = Options::parse();
    for kind in EngineKind::ALL.into_iter().filter(|kind| filter.matches("repair_floor", kind.name())) {
        let (dir, mut rng) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(1));
        let engines = ["first", "second"].map(|name| open(kind, &dir.path().join(name)));
        let records = sorted_batches(0..KEYS, &mut rng);
        engines.iter().for_each(|engine| write(&**engine, &records));
        for round in 0..ROUNDS {
            let own = [0, 1].map(|side| differences(KEYS + (2 * round + side) * UPDATES, &mut rng));
            engines.iter().zip(&own).for_each(|(engine, batches)| write(&**engine, batches));
            std::thread::sleep(SETTLE_DELAY);
            let started_at = Instant::now();
            std::thread::scope(|scope| {
                for (engine, batches) in engines.iter().zip(own.iter().rev()) {
                    scope.spawn(|| scan_and_write(&**engine, batches));
                }
            });
            println!("repair_floor/{}: {:.2?}", kind.name(), started_at.elapsed());
        }
    }
}
