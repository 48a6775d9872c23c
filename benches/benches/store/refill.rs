//! Measures how fast an on-disk store merges replicated entries, compared with writing directly to its
//! engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mangrove_benches::{
    DIGEST_KEY, EngineUnderTest, TempEngine, apply_overwrite, dot, engine_key, entry, open_store, value,
};
use model::{Entry, Key, compact};
use storage::{Batch, Flusher, Space, Store};

const KEYS: u64 = 200_000;
const UPDATED_KEYS: u64 = 20_000;
const VALUE_BYTES: usize = 64;
/// The number of entries per merge.
const BATCH_KEYS: usize = 512;
const ROUNDS: usize = 3;
/// The interval at which a simulated client acquires the store's write lock.
const CLIENT_POLL_INTERVAL: Duration = Duration::from_micros(200);

struct RunResult {
    keys: u64,
    elapsed: Duration,
    /// The times that the simulated client waited for the write lock during the merges.
    lock_waits: Vec<Duration>,
}

/// Prints, for each disk engine, the median rates of raw engine writes, refill and repair over interleaved
/// rounds. Also prints the refill rate as a percentage of the raw rate.
pub fn run() {
    [EngineUnderTest::Sled, EngineUnderTest::Fjall].into_iter().for_each(run_engine);
}

fn run_engine(engine: EngineUnderTest) {
    let rows = generate_rows(KEYS, |number| entry(dot(1 + number, 1), value(VALUE_BYTES)));
    let batches: Vec<Batch> = rows.chunks(BATCH_KEYS).map(engine_batch).collect();
    let (mut engine_runs, mut refill_runs, mut repair_runs) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        engine_runs.push(measure_raw_engine(engine, &batches));
        let (refill, repair) = measure_refill_and_repair(engine, &rows);
        refill_runs.push(refill);
        repair_runs.push(repair);
    }
    let (engine_rate, refill_rate) = (
        print_median(engine, "raw engine writes", &mut engine_runs),
        print_median(engine, "refill of a wiped node", &mut refill_runs),
    );
    print_median(engine, "repair", &mut repair_runs);
    println!(
        "refill: {}: the store reaches {:.0} % of the raw engine's rate",
        engine.name(),
        100.0 * refill_rate / engine_rate
    );
}

/// Returns rows with 20-byte keys, in token order.
fn generate_rows(keys: u64, entry: impl Fn(u64) -> Entry) -> Vec<(Key, Entry)> {
    let key = |number| Key::new(format!("user/{number:015}").into_bytes()).unwrap();
    let mut rows: Vec<_> = (0..keys).map(|number| (key(number), entry(number))).collect();
    rows.sort_by_cached_key(|(key, _)| key.token());
    rows
}

/// Returns the batch that the store would write: the key index rows in key order, followed by the records.
fn engine_batch(rows: &[(Key, Entry)]) -> Batch {
    let mut batch = Batch::new();
    let mut index_keys: Vec<&[u8]> = rows.iter().map(|(key, _)| key.as_bytes()).collect();
    index_keys.sort_unstable();
    for index_key in index_keys {
        batch.put(Space::KeyIndex, index_key, Bytes::new());
    }
    for (key, entry) in rows {
        let storage_key = engine_key(key);
        let mut record = entry.digest(key, &DIGEST_KEY).to_be_bytes().to_vec();
        compact::encode_into(entry, &mut record);
        batch.put(Space::Entries, storage_key, record);
    }
    batch
}

fn measure_raw_engine(engine: EngineUnderTest, batches: &[Batch]) -> RunResult {
    let TempEngine { engine, .. } = &engine.open();
    let done = AtomicBool::new(false);
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                engine.flush().unwrap();
            }
        });
        batches.iter().for_each(|batch| engine.apply(batch).unwrap());
        done.store(true, Ordering::Relaxed);
    });
    engine.flush().unwrap();
    RunResult { keys: KEYS, elapsed: started_at.elapsed(), lock_waits: Vec::new() }
}

fn measure_refill_and_repair(engine: EngineUnderTest, rows: &[(Key, Entry)]) -> (RunResult, RunResult) {
    let temp_engine = engine.open();
    let store = Arc::new(open_store(Arc::clone(&temp_engine.engine)));
    let refill = measure_merge(&store, rows);
    let newer = |(key, stored_entry): &(Key, Entry)| {
        (key.clone(), apply_overwrite(stored_entry.clone(), dot(1 << 30, 2), value(VALUE_BYTES)))
    };
    let updated: Vec<_> = rows.iter().step_by((KEYS / UPDATED_KEYS) as usize).map(newer).collect();
    (refill, measure_merge(&store, &updated))
}

/// Measures merging `rows` while a flusher runs and a simulated client competes for the write lock.
fn measure_merge(store: &Arc<Store>, rows: &[(Key, Entry)]) -> RunResult {
    let flusher = Flusher::spawn(Arc::clone(store)).unwrap();
    let done = AtomicBool::new(false);
    let started_at = Instant::now();
    let lock_waits = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut lock_waits = Vec::new();
            while !done.load(Ordering::Relaxed) {
                let started_at = Instant::now();
                // This call takes the write lock, as an update does.
                let _seq = store.last_seq();
                lock_waits.push(started_at.elapsed());
                std::thread::sleep(CLIENT_POLL_INTERVAL);
            }
            lock_waits
        });
        for batch in rows.chunks(BATCH_KEYS) {
            let seq = store.merge(batch).unwrap().seq;
            flusher.on_durable(seq, Box::new(|durable| durable.unwrap()));
        }
        done.store(true, Ordering::Relaxed);
        client.join().unwrap()
    });
    store.flush().unwrap();
    RunResult { keys: rows.len() as u64, elapsed: started_at.elapsed(), lock_waits }
}

fn print_median(engine: EngineUnderTest, label: &str, runs: &mut [RunResult]) -> f64 {
    runs.sort_by_key(|run| run.elapsed);
    let mut lock_waits: Vec<Duration> = runs.iter().flat_map(|run| run.lock_waits.iter().copied()).collect();
    lock_waits.sort_unstable();
    let wait_summary = match (lock_waits.get(lock_waits.len() * 99 / 100), lock_waits.last()) {
        (Some(p99), Some(longest)) => {
            format!(", client lock wait p99 {p99:.1?}, max {longest:.1?}")
        }
        _ => String::new(),
    };
    let median = runs.get(runs.len() / 2).unwrap();
    let rate = median.keys as f64 / median.elapsed.as_secs_f64();
    println!(
        "refill: {}: {label}: {rate:.0} keys/s ({} keys, batches of {BATCH_KEYS}){wait_summary}",
        engine.name(),
        median.keys
    );
    rate
}
