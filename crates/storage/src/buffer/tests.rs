use std::sync::atomic::{AtomicBool, AtomicU64};

use proptest::prelude::*;

use super::queue::SEALED_WRITES_MAX;
use super::*;
use crate::engine::memory::MemoryEngine;
use crate::engine::{Ingest, KeyRange};

const CACHE_BYTES: u64 = 1 << 20;

pub(crate) fn unlogged_buffer() -> WriteBuffer<MemoryEngine> {
    WriteBuffer::new(MemoryEngine::new(), CACHE_BYTES, None)
}

impl BaseEngine for MemoryEngine {
    fn as_ingest(&self) -> Option<&dyn Ingest> {
        None
    }

    fn paged_bytes(&self) -> u64 {
        0
    }
}

/// Returns a buffer without a thread, whose log is in use.
fn logged_buffer() -> (tempfile::TempDir, WriteBuffer<MemoryEngine>) {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let options = EngineOptions { cache_bytes: 16 << 20, ..EngineOptions::default() };
    let buffer = WriteBuffer::with_log(MemoryEngine::new(), dir.path(), &options, None).unwrap();
    buffer.apply(Batch::new().remove(Space::Entries, *b"absent")).unwrap();
    buffer.flush().unwrap();
    (dir, buffer)
}

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns at most `limit` rows of a forward scan, and at most `limit` keys of a reverse scan.
fn scan_both_directions(
    engine: &dyn Engine,
    space: Space,
    range: KeyRange<'_>,
    limit: usize,
) -> (Rows, Vec<Vec<u8>>) {
    let (from, to) = range;
    let (mut rows, mut reversed_keys) = (Vec::new(), Vec::new());
    let flow = |len| if len < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        flow(rows.len())
    };
    engine.range(space, from, to, ValuePart::Full, &mut visit).unwrap();
    let mut visit = |key: &[u8]| {
        reversed_keys.push(key.to_vec());
        flow(reversed_keys.len())
    };
    engine.range_keys_rev(space, from, to, &mut visit).unwrap();
    (rows, reversed_keys)
}

#[test]
fn cached_reads_never_return_a_record_older_than_the_last_write() {
    let buffer = unlogged_buffer().start().unwrap();
    let (written, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    let check = |read: &dyn Fn() -> Result<Option<Bytes>, EngineError>| {
        let oldest_allowed = written.load(Ordering::SeqCst);
        let version = read().unwrap().map_or(0, |record| u64::from_be_bytes(record[..].try_into().unwrap()));
        assert!(version >= oldest_allowed, "read {version} after {oldest_allowed} was written");
    };
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_done.load(Ordering::SeqCst) {
                    check(&|| buffer.get(Space::Entries, b"the hot key"));
                    check(&|| buffer.get_value_head(Space::Entries, b"the hot key"));
                }
            });
        }
        let _stop = test_support::set_on_drop::SetOnDrop(&is_done);
        for version in 1..=3_000_u64 {
            // A small batch replaces the cached record, and a large one removes it.
            let mut batch = batch_of_puts(0..if version % 3 == 0 { 0 } else { UNCACHED_WRITES_MIN });
            batch.put(Space::Entries, &b"the hot key"[..], version.to_be_bytes().to_vec());
            buffer.apply(&batch).unwrap();
            written.store(version, Ordering::SeqCst);
        }
    });
}

impl<E: BaseEngine> WriteBuffer<E> {
    pub(crate) fn engine(&self) -> &E {
        &self.shared.engine
    }
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    // Some keys are long enough to have a distinct `key_prefix`.
    let prefix = prop_oneof![Just(Vec::new()), (0..2_u8).prop_map(|byte| vec![byte; 7])];
    (prefix, prop::collection::vec(0..3_u8, 0..4)).prop_map(|(prefix, rest)| [prefix, rest].concat())
}

fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
    prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)]
}

proptest! {
    #[test]
    fn buffered_writes_are_visible_to_reads(
        batches in prop::collection::vec(
            prop::collection::vec((0..2_usize, key(), prop::option::of(any::<u8>())), 1..UNCACHED_WRITES_MIN * 5 / 4), 1..6),
        steps in prop::collection::vec(0..4, 6),
        applied_count in 0..12_u64,
        ranges in prop::collection::vec((bound(), bound(), 1..20_usize), 8),
    ) {
        let ((_dir, buffer), reference) = (logged_buffer(), MemoryEngine::new());
        for (writes, step) in batches.iter().zip(steps) {
            match step {
                0 => buffer.shared.lock().queue.stop_log(),
                1 => buffer.shared.lock().queue.start_log(crate::buffer::commit_log::Segment::random()),
                2 => buffer.shared.request_checkpoint(&mut buffer.shared.lock(), 1),
                _ => buffer.flush().unwrap(),
            }
            let mut batch = Batch::new();
            for (space, key, value) in writes {
                match value {
                    Some(value) => batch.put(Space::ALL[*space], &key[..], vec![*value]),
                    None => batch.remove(Space::ALL[*space], &key[..]),
                };
            }
            buffer.apply(&batch).unwrap();
            reference.apply(&batch).unwrap();
        }
        std::thread::scope(|scope| {
            // Another thread applies some of the batches concurrently with the reads.
            scope.spawn(|| buffer.shared.apply_up_to(applied_count).unwrap());
            for (from, to, limit) in &ranges {
                let range = (from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]));
                for space in [Space::Entries, Space::KeyIndex] {
                    prop_assert_eq!(scan_both_directions(&buffer, space, range, *limit), scan_both_directions(&reference, space, range, *limit));
                }
            }
            for (space, key, _) in batches.iter().flatten() {
                let space = Space::ALL[*space];
                prop_assert_eq!(buffer.get(space, key).unwrap(), reference.get(space, key).unwrap());
            }
            Ok(())
        })?;
        buffer.close_log().unwrap();
        prop_assert_eq!(buffer.shared.buffered_spaces.load(Ordering::Acquire), 0);
        let all = (Bound::Unbounded, Bound::Unbounded);
        let inner = &buffer.shared.engine;
        prop_assert_eq!(scan_both_directions(inner, Space::KeyIndex, all, 1_000), scan_both_directions(&reference, Space::KeyIndex, all, 1_000));
    }
}

fn batch_of_puts(keys: std::ops::Range<usize>) -> Batch {
    let mut batch = Batch::new();
    keys.for_each(|key| _ = batch.put(Space::Entries, key.to_be_bytes(), vec![1]));
    batch
}

#[test]
fn failed_engine_rejects_writes_and_keeps_buffered_data_readable() {
    for write_count in [1, UNCACHED_WRITES_MIN, SEALED_WRITES_MAX] {
        let (buffer, batch) = (unlogged_buffer().start().unwrap(), batch_of_puts(0..write_count));
        buffer.shared.engine.fail_next_apply(0);
        buffer.apply(&batch).unwrap();
        assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
        assert!(matches!(buffer.apply(&batch), Err(EngineError::Injected(_))));
        assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
        assert_eq!(buffer.get(Space::Entries, &0_usize.to_be_bytes()).unwrap().as_deref(), Some(&[1][..]));
        buffer.wait_for_write_capacity();
    }
}

#[test]
fn rejects_writes_after_failed_flush() {
    let buffer = unlogged_buffer().start().unwrap();
    buffer.shared.engine.fail_next_flush();
    assert!(buffer.flush().is_err());
    assert!(matches!(buffer.apply(&batch_of_puts(0..1)), Err(EngineError::Injected(_))));
}

#[test]
fn dropping_buffer_applies_the_memtable() {
    let (_dir, buffer) = logged_buffer();
    let shared = Arc::clone(&buffer.shared);
    let is_written = || shared.engine.get(Space::Entries, &0_usize.to_be_bytes()).unwrap().is_some();
    buffer.apply(&batch_of_puts(0..1)).unwrap();
    assert!(!is_written());
    drop(buffer);
    assert!(is_written());
}

#[test]
fn flush_covers_all_earlier_writes() {
    let buffer = unlogged_buffer().start().unwrap();
    std::thread::scope(|scope| {
        for (writer, writes_per_batch) in
            [1, 3, UNCACHED_WRITES_MIN, SEALED_WRITES_MAX].into_iter().enumerate()
        {
            let buffer = &buffer;
            scope.spawn(move || {
                for first_key in (writer << 24..).step_by(writes_per_batch).take(40) {
                    buffer.apply(&batch_of_puts(first_key..first_key + writes_per_batch)).unwrap();
                    buffer.flush().unwrap();
                    let last_key = (first_key + writes_per_batch - 1).to_be_bytes();
                    assert!(buffer.shared.engine.get(Space::Entries, &last_key).unwrap().is_some());
                }
            });
        }
    });
    assert!(buffer.has_write_capacity());
}

#[test]
fn flushes_leave_the_engine_alone_until_the_buffer_is_idle() {
    let (_dir, buffer) = logged_buffer();
    let calls_after_idling = || {
        let maintenance =
            MaintenanceContext { disk_is_low: false, may_rewrite_data: true, should_continue: &|| true };
        (0..IDLE_STEPS).for_each(|_| buffer.run_maintenance(&maintenance).unwrap());
        buffer.shared.apply_up_to(u64::MAX).unwrap();
        buffer.shared.engine.call_counts()
    };
    let calls = calls_after_idling();
    buffer.apply(&batch_of_puts(0..1)).unwrap();
    assert_eq!(calls_after_idling(), calls, "nobody has flushed the write");
    buffer.flush().unwrap();
    assert_eq!(buffer.shared.engine.call_counts(), calls);
    let calls = calls_after_idling();
    assert!(buffer.shared.engine.durable_value(Space::Entries, &0_usize.to_be_bytes()).is_some());
    assert_eq!(calls_after_idling(), calls);
}

#[test]
fn checkpoint_has_spare_time_only_while_it_leads_the_writers_and_nothing_waits_for_it() {
    let (_dir, buffer) = logged_buffer();
    buffer.apply(&batch_of_puts(0..10)).unwrap();
    assert!(buffer.shared.lock().queue.rotate(1));
    let batch = batch_of_puts(0..10);
    buffer.apply(&batch).unwrap();
    let queue = &mut buffer.shared.lock().queue;
    queue.memtable_weight_max = 4 * memtable::weight(&batch);
    for (progress, expected) in [(0.0, false), (0.3, false), (0.4, true)] {
        queue.checkpoint_progress = progress;
        assert_eq!(queue.checkpoint_has_spare_time(), expected, "{progress}");
    }
    queue.stop_log();
    assert!(!queue.checkpoint_has_spare_time());
    queue.start_log(commit_log::Segment::random());
    assert!(!queue.checkpoint_has_spare_time(), "a flush waits for the start of the log");
}

#[test]
fn heavy_memtable_gets_an_early_checkpoint_and_keeps_its_log_until_then() {
    let (dir, buffer) = logged_buffer();
    let maintenance =
        MaintenanceContext { disk_is_low: false, may_rewrite_data: true, should_continue: &|| true };
    let has_grown_after = |steps| {
        (0..steps).for_each(|_| buffer.run_maintenance(&maintenance).unwrap());
        commit_log::replay_space_bytes(dir.path()) > 0
    };
    buffer.apply(&batch_of_puts(0..10)).unwrap();
    buffer.flush().unwrap();
    assert!(!has_grown_after(PAUSE_STEPS));
    assert!(buffer.shared.lock().queue.layers.is_empty(), "a light memtable waits");
    buffer.shared.lock().queue.memtable_weight_max = 8 << 20;
    buffer.apply(&batch_of_puts(0..10_000)).unwrap();
    buffer.flush().unwrap();
    assert!(has_grown_after(PAUSE_STEPS));
    assert_eq!(buffer.shared.lock().queue.layers.len(), 1);
    assert!(has_grown_after(IDLE_STEPS));
    buffer.shared.apply_up_to(u64::MAX).unwrap();
    assert!(!has_grown_after(1));
}

#[test]
fn memtable_with_a_high_limit_does_not_overflow_its_segment() {
    let dir = tempfile::tempdir().unwrap();
    let buffer =
        WriteBuffer::with_log(MemoryEngine::new(), dir.path(), &EngineOptions::default(), None).unwrap();
    let (buffer, mut batch) = (buffer.start().unwrap(), Batch::new());
    buffer.shared.lock().queue.memtable_weight_max = 20 << 20;
    (0..31).for_each(|key| _ = batch.put(Space::Entries, [key], vec![0; 128 << 10]));
    for _ in 0..10 {
        buffer.apply(&batch).unwrap();
        buffer.flush().unwrap();
    }
    assert!(buffer.shared.lock().queue.active.is_some());
}

#[test]
fn load_stops_the_log_until_an_ordinary_write_is_flushed() {
    let (_dir, buffer) = logged_buffer();
    let (buffer, mut load) = (buffer.start().unwrap(), batch_of_puts(0..256));
    let is_logging_after = |batch: &Batch, count| {
        (0..count).for_each(|_| buffer.apply(batch).unwrap());
        buffer.flush().unwrap();
        buffer.shared.engine.durable_value(Space::Metadata, LOG_ROW_KEY).is_some()
    };
    load.mark_as_load();
    assert!(is_logging_after(&load, 2));
    assert!(!is_logging_after(&load, 40) && !is_logging_after(&load, 1));
    assert!(is_logging_after(&batch_of_puts(0..1), 1));
}

#[test]
fn hung_checkpoint_blocks_writers_and_flushes() {
    let (_dir, buffer) = logged_buffer();
    assert!((0..100).any(|_| buffer.apply(&batch_of_puts(0..256)).is_ok() && !buffer.has_write_capacity()));
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| buffer.flush().unwrap());
        std::thread::sleep(std::time::Duration::from_millis(100));
        assert!(!flush.is_finished());
        buffer.shared.apply_up_to(u64::MAX).unwrap();
    });
    assert!(buffer.has_write_capacity());
}

#[test]
fn writes_of_a_removed_log_are_saved() {
    let (dir, buffer) = logged_buffer();
    buffer.apply(&batch_of_puts(0..1)).unwrap();
    buffer.flush().unwrap();
    commit_log::remove(dir.path()).unwrap();
    let maintenance =
        MaintenanceContext { disk_is_low: false, may_rewrite_data: true, should_continue: &|| true };
    buffer.run_maintenance(&maintenance).unwrap();
    assert!(buffer.shared.engine.durable_value(Space::Entries, &0_usize.to_be_bytes()).is_some());
    assert_eq!(buffer.shared.engine.durable_value(Space::Metadata, LOG_ROW_KEY), None);
}
