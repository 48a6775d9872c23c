//! Cuts the power of a store that repairs scattered keys, keeps hints, and saves its hints and its sketch at each stop.

use std::path::Path;

use model::{Entry, Key};
use storage::{EngineKind, HINT_BYTES_MAX, Store, read_all};

use crate::common::*;
use crate::disk::{ChildProcess, child_config};
use crate::hints::{PEER, read_hints, stop_cleanly};
use crate::power_cuts::cut_power;
use crate::saved_sketch::{ENTRY_COUNT, expected_sketch, sketch_of};

const RUN_COUNT: u64 = 4;
/// Each run after the first loads this many entries, which are scattered among the others.
const REPAIRED_COUNT: u64 = 300;

/// Returns the entries that a run loads, in token order.
fn entries_of_run(run: u64) -> Vec<(Key, Entry)> {
    let numbers = match run {
        0 => 0..ENTRY_COUNT,
        _ => entry_count_after(run - 1)..entry_count_after(run),
    };
    let value = vec![7; if run == 0 { 10 } else { 300 }];
    let mut entries: Vec<_> =
        numbers.map(|number| (key(number.to_string()), single_value(dot(number + 1, 1), &value))).collect();
    entries.sort_by_cached_key(|(key, _)| key.token());
    entries
}

fn entry_count_after(run: u64) -> u64 {
    ENTRY_COUNT + run * REPAIRED_COUNT
}

/// The entry point of the child process, which performs the next run. It does nothing in a normal test run.
#[test]
fn child() {
    let Some((kind, base_dir)) = child_config() else { return };
    let store = open_store(open_engine(kind, &base_dir.join("engine")));
    let run = (0..).find(|run| entry_count_after(*run) > store.root().count).unwrap();
    if run > 0 {
        store.set_hint_limit(HINT_BYTES_MAX);
        store.hints().start_recording(PEER, 0);
    }
    store.load(&entries_of_run(run)).unwrap();
    store.flush().unwrap();
    println!("durable {}", entry_count_after(run));
    if run > 0 {
        assert!(base_dir.join("engine/hints").exists());
        assert!(kind == EngineKind::Fjall || base_dir.join("engine/commit-log").exists());
    }
    while store.maintain().unwrap() {}
    stop_cleanly(store);
    assert!(base_dir.join("engine/sketch").exists());
}

fn assert_hints_are_stored(store: &Store, context: &str) {
    for (key, digest) in read_hints(store, PEER, usize::MAX) {
        let stored = store.get(&key).unwrap().map(|entry| entry.digest(&key, &DIGEST_KEY));
        assert_eq!(stored, Some(digest), "{context}: {key}");
    }
}

on_each_engine! {
    #[ignore = "large: .ci/run large runs it"]
    power_cut_leaves_no_wrong_hint_or_sketch,
}

fn power_cut_leaves_no_wrong_hint_or_sketch(kind: EngineKind) {
    let check = |dir: &Path, durable_count: u64, context: &str| {
        let engine = open_engine(kind, &dir.join("engine"));
        let stored = read_all(&*engine, &DIGEST_KEY).unwrap();
        let store = open_store(engine);
        let count = store.root().count;
        assert!(count >= durable_count, "{context}: {count} entries are left of {durable_count}");
        let prefix: EntryMap = (0..RUN_COUNT).flat_map(entries_of_run).take(count as usize).collect();
        assert_eq!((store.root(), store.stop_reason()), (root_of(&prefix), None), "{context}");
        assert_hints_are_stored(&store, context);
        while store.maintain().unwrap() {}
        assert!(count < ENTRY_COUNT || sketch_of(&store) == expected_sketch(&stored), "{context}");
        count
    };
    cut_power(&|dir| ChildProcess::for_test("returns::child", kind, dir), RUN_COUNT, 40, 1, &check);
}
