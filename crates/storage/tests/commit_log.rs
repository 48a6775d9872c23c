//! Tests a member's commit log under kills, power cuts, damage and disk faults.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use storage::{
    Engine, EngineKind, EngineOptions, EngineProfile, MaintenanceContext, Store, read_all, remove_loss_marker,
};

use crate::common::*;
use crate::disk::{ChildProcess, child_config, parse_last_durable};
use crate::power_cuts::{cut_power, temp_dir_in_memory};

/// With this cache, about 20 of the writes below fill a memtable.
const OPTIONS: EngineOptions =
    EngineOptions { cache_bytes: 8 << 20, allow_empty_replacement: false, profile: EngineProfile::Member };
const WRITES_PER_RUN: u64 = 80;

on_each_engine! {
    #[ignore = "heavy: .ci/run heavy runs it"]
    kill_at_each_file_change_leaves_a_prefix,
    power_cut_leaves_a_prefix,
    full_disk_leaves_a_prefix,
    damage_is_reported_once_and_other_frames_are_kept,
    torn_end_is_overwritten,
    stale_log_is_not_replayed_over_a_stopped_store,
    conversion_and_recovery_include_the_log,
    replacement_of_an_unreadable_engine_keeps_the_logged_writes,
}

/// Returns the key and value of write number `n`. One write near the end of each run stops the log.
fn nth_write(n: u64) -> (model::Key, Option<Vec<u8>>) {
    let len = if n % WRITES_PER_RUN == 70 { 300_000 } else { [50, 9_000, 35_000][n as usize % 3] };
    (key(format!("key {}", n * 7 % 13)), (!n.is_multiple_of(11)).then(|| random_bytes(len, n)))
}

/// Applies write number `n`. After the first few, every fourth updates the TTL instead, which amends a large value.
fn with_nth_write(entry: model::Entry, n: u64) -> model::Entry {
    if n > 20 && n % 4 == 1 {
        return with_ttl_update(entry, dot(n, 1));
    }
    with_write(entry, dot(n, 1), nth_write(n).1.as_deref())
}

fn write(store: &Store, numbers: RangeInclusive<u64>) {
    for n in numbers {
        store.update(&nth_write(n).0, |entry| Ok::<_, ()>(Some(with_nth_write(entry, n)))).unwrap();
        if n % 2 == 0 {
            store.flush().unwrap();
            println!("durable {n}");
        }
    }
}

/// Opens the store, and asserts that it has exactly the writes up to some number, which it also returns.
fn open_prefix(kind: EngineKind, base_dir: &Path, last_durable: u64, context: &str) -> (Store, u64) {
    let opened =
        kind.open(&base_dir.join("engine"), &OPTIONS).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(opened.loss_description, None, "{context}");
    open_prefix_in(opened.engine, last_durable, context)
}

fn open_prefix_in(engine: Arc<dyn Engine>, last_durable: u64, context: &str) -> (Store, u64) {
    let stored: EntryMap = read_all(&*engine, &DIGEST_KEY).unwrap().into_iter().collect();
    let (mut expected, mut n) = (EntryMap::new(), 0);
    while expected != stored {
        n += 1;
        assert!(n <= 3 * WRITES_PER_RUN, "{context}: the records are no prefix of the writes");
        let key = nth_write(n).0;
        let entry = with_nth_write(expected.remove(&key).unwrap_or_default(), n);
        expected.insert(key, entry);
    }
    assert!(n >= last_durable, "{context}: {n} writes are left of {last_durable}");
    let store = open_store(engine);
    assert_eq!(store.stop_reason(), None, "{context}");
    assert_contents(&store, &expected);
    (store, n)
}

fn idle_until_the_log_shrinks(engine: &dyn Engine, base_dir: &Path) {
    let is_small = || largest_file(&base_dir.join("engine/commit-log")).1 == 128 << 10;
    let maintenance =
        MaintenanceContext { disk_is_low: false, may_rewrite_data: false, should_continue: &|| true };
    assert!((0..30_000).any(|_| {
        engine.run_maintenance(&maintenance).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(2));
        is_small()
    }));
}

/// The entry point of the child process, which does nothing in a normal test run. Its first run leaves the log in use.
#[test]
fn child() {
    let Some((kind, base_dir)) = child_config() else { return };
    let opened = kind.open(&base_dir.join("engine"), &OPTIONS).unwrap();
    assert_eq!(opened.loss_description, None);
    let (store, last) = open_prefix_in(Arc::clone(&opened.engine), 0, "the child");
    write(&store, last + 1..=last + WRITES_PER_RUN / 2);
    idle_until_the_log_shrinks(&*opened.engine, &base_dir);
    write(&store, last + WRITES_PER_RUN / 2 + 1..=last + WRITES_PER_RUN);
    assert!(base_dir.join("engine/commit-log").exists());
    if last == 0 {
        std::process::exit(0);
    }
    store.record_clean_stop().unwrap();
    assert!(!base_dir.join("engine/commit-log").exists());
}

fn child_process(kind: EngineKind, base_dir: &Path) -> ChildProcess {
    ChildProcess::for_test("commit_log::child", kind, base_dir)
}

/// Resumes a log in one child after another, each with the fault of its number, until a child finishes.
fn fail_at_each_step(kind: EngineKind, add_fault: impl Fn(ChildProcess, &Path, u32) -> ChildProcess) -> u32 {
    let template = temp_dir_in_memory();
    assert!(child_process(kind, template.path()).into_command().output().unwrap().status.success());
    trim_journal(&template.path().join("engine"));
    let finishes = |step: &u32| {
        let dir = temp_dir_in_memory();
        copy_dir(template.path(), dir.path());
        let output =
            add_fault(child_process(kind, dir.path()), dir.path(), *step).into_command().output().unwrap();
        let last_durable = parse_last_durable(&String::from_utf8_lossy(&output.stdout)).max(WRITES_PER_RUN);
        open_prefix(kind, dir.path(), last_durable, &format!("step {step}"));
        output.status.success()
    };
    (0..2_000).find(finishes).expect("no child has finished")
}

fn kill_at_each_file_change_leaves_a_prefix(kind: EngineKind) {
    assert!(fail_at_each_step(kind, ChildProcess::killed_at) > 100);
}

fn full_disk_leaves_a_prefix(kind: EngineKind) {
    assert!(
        fail_at_each_step(kind, |child, dir, step| child.with_free_space(dir, u64::from(step * step) << 14))
            > 3
    );
}

fn power_cut_leaves_a_prefix(kind: EngineKind) {
    let check = |dir: &Path, last_durable, context: &str| open_prefix(kind, dir, last_durable, context).1;
    cut_power(&|dir| child_process(kind, dir), 2, 60, 1, &check);
}

/// Removes the preallocated part of fjall's journal, which takes long to copy.
fn trim_journal(engine_dir: &Path) {
    if let Ok(mut journal) = fs::read(engine_dir.join("0.jnl")) {
        journal.truncate(4 << 20);
        fs::write(
            engine_dir.join("0.jnl"),
            &journal[..=journal.iter().rposition(|byte| *byte != 0).unwrap()],
        )
        .unwrap();
    }
}

/// Returns a copy of an open store, as a kill would leave it.
fn copy_of(base_dir: &Path) -> tempfile::TempDir {
    let copy = temp_dir_in_memory();
    copy_dir(base_dir, copy.path());
    trim_journal(&copy.path().join("engine"));
    copy
}

/// Returns a killed store whose engine has writes 1 and 2, and whose log has three frames with two writes each.
fn killed_store(kind: EngineKind) -> tempfile::TempDir {
    let dir = temp_dir_in_memory();
    let (store, _) = open_prefix(kind, dir.path(), 0, "");
    write(&store, 1..=8);
    copy_of(dir.path())
}

/// Calls `edit` with the contents of the file that has write `n`, and the offset of its value. `None` removes the file.
fn edit_log(base_dir: &Path, n: u64, edit: impl Fn(Vec<u8>, usize) -> Option<Vec<u8>>) {
    let value = nth_write(n).1.unwrap();
    let find = |name: &str| {
        let path = base_dir.join("engine/commit-log").join(name);
        let bytes = fs::read(&path).unwrap();
        Some((bytes.windows(value.len()).position(|window| window == value)?, bytes, path))
    };
    let (offset, bytes, path) = find("0").or_else(|| find("1")).expect("the write is not in the log");
    edit(bytes, offset).map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
}

fn flip(mut bytes: Vec<u8>, offset: usize) -> Option<Vec<u8>> {
    bytes[offset] ^= 1;
    Some(bytes)
}

/// A power cut can undo all updates of the marker.
fn reset_marker(base_dir: &Path) {
    fs::write(base_dir.join("engine/commit-log/mark"), "").unwrap();
}

fn damage_is_reported_once_and_other_frames_are_kept(kind: EngineKind) {
    type Damage = fn(&Path);
    let template = killed_store(kind);
    let cases: [(&str, Damage, bool, usize); 8] = [
        ("a zeroed log", |dir| edit_log(dir, 3, |bytes, _| Some(vec![0; bytes.len()])), true, 2),
        ("a frame in the middle", |dir| edit_log(dir, 5, flip), true, 6),
        ("the first position", |dir| edit_log(dir, 3, |bytes, _| flip(bytes, 0)), true, 6),
        ("the last frame", |dir| edit_log(dir, 8, flip), false, 6),
        ("a zeroed file", |dir| edit_log(dir, 3, |bytes, _| Some(vec![0; bytes.len()])), false, 2),
        ("a truncated file", |dir| edit_log(dir, 5, |bytes, offset| Some(bytes[..offset].into())), true, 4),
        ("a missing file", |dir| edit_log(dir, 3, |_, _| None), true, 2),
        ("a missing log", |dir| fs::remove_dir_all(dir.join("engine/commit-log")).unwrap(), true, 2),
    ];
    for (case, damage, has_stale_marker, record_count) in cases {
        let dir = copy_of(template.path());
        if has_stale_marker {
            reset_marker(dir.path());
        }
        damage(dir.path());
        let engine_dir = dir.path().join("engine");
        let opened = kind.open(&engine_dir, &OPTIONS).unwrap();
        assert!(opened.loss_description.is_some_and(|loss| loss.contains("the commit log")), "{case}");
        drop(opened.engine);
        remove_loss_marker(&engine_dir).unwrap();
        assert_eq!(
            read_all(&*open_engine(kind, &engine_dir), &DIGEST_KEY).unwrap().len(),
            record_count,
            "{case}"
        );
    }
}

fn torn_end_is_overwritten(kind: EngineKind) {
    let dir = killed_store(kind);
    reset_marker(dir.path());
    edit_log(dir.path(), 8, flip);
    let (store, last) = open_prefix(kind, dir.path(), 6, "torn");
    assert_eq!(last, 6);
    open_prefix(kind, copy_of(dir.path()).path(), 6, "partly overwritten");
    write(&store, 7..=10);
    open_prefix(kind, copy_of(dir.path()).path(), 10, "overwritten");
}

fn stale_log_is_not_replayed_over_a_stopped_store(kind: EngineKind) {
    let killed = killed_store(kind);
    let dir = copy_of(killed.path());
    let (engine_dir, (store, _)) = (dir.path().join("engine"), open_prefix(kind, dir.path(), 8, ""));
    write(&store, 9..=30);
    store.record_clean_stop().unwrap();
    drop(store);
    copy_dir(&killed.path().join("engine/commit-log"), &engine_dir.join("commit-log"));
    assert!(kind.open(&engine_dir, &OPTIONS).unwrap().loss_description.is_some());
    assert!(engine_dir.join("commit-log.damaged/0").exists());
    remove_loss_marker(&engine_dir).unwrap();
    open_prefix(kind, dir.path(), 30, "");
}

fn conversion_and_recovery_include_the_log(kind: EngineKind) {
    let template = killed_store(kind);
    for target in EngineKind::ALL {
        let dir = copy_of(template.path());
        storage::convert(&dir.path().join("engine"), target, &OPTIONS, &mut |_| {}).unwrap();
        open_prefix(target, dir.path(), 8, "converted");
    }
    let dir = tempfile::tempdir().unwrap();
    copy_dir(template.path(), dir.path());
    kind.replace(&dir.path().join("engine"), &OPTIONS, "a test", true).unwrap();
    remove_loss_marker(&dir.path().join("engine")).unwrap();
    open_prefix(kind, dir.path(), 8, "recovered");
}

fn replacement_of_an_unreadable_engine_keeps_the_logged_writes(kind: EngineKind) {
    let dir = killed_store(kind);
    let (engine_dir, options) =
        (dir.path().join("engine"), EngineOptions { allow_empty_replacement: true, ..OPTIONS });
    kind.replace(&engine_dir, &options, "a test", false).unwrap();
    let opened = kind.open(&engine_dir, &options).unwrap();
    assert!(opened.loss_description.is_some());
    let to_entry = |n| (nth_write(n).0, with_write(Default::default(), dot(n, 1), nth_write(n).1.as_deref()));
    assert_contents(&open_store_with_recovery(opened.engine), &(3..=8).map(to_entry).collect());
}

#[test]
fn log_alone_does_not_count_as_a_recovered_engine() {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(killed_store(EngineKind::Sled).path(), dir.path());
    let engine_dir = dir.path().join("engine");
    fs::write(engine_dir.join("db"), "").unwrap();
    assert!(EngineKind::Sled.replace(&engine_dir, &OPTIONS, "a test", true).is_err());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn fuzz_seed_and_its_truncations_are_read_safely() {
    let seed = include_bytes!("../../../fuzz/seeds/commit_log/writes");
    let counts: Vec<_> =
        (0..=seed.len()).map(|len| test_support::fuzz::commit_log::fuzz_segment(&seed[..len])).collect();
    assert_eq!(counts.into_iter().filter(|count| *count > 0).collect::<Vec<_>>(), [1, 2]);
}
