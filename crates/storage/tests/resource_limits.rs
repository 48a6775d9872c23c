//! Tests the store when resources run out: syncs block indefinitely, the OS refuses new threads, or disk
//! space has to be reclaimed.

mod reclaim;

use std::fs;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use storage::{EngineKind, Store};

use crate::common::*;
use crate::disk::{ChildProcess, FAULT_FILE, child_config};

/// A writer that makes no progress for this long is assumed to be waiting for the disk.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// The maximum time to wait for an expected event.
const TIMEOUT: Duration = Duration::from_secs(30);

fn open_seeded_store(kind: EngineKind, base_dir: &Path) -> Arc<Store> {
    let store = Arc::new(open_store(open_engine(kind, &base_dir.join("engine"))));
    put(&store, &key("first"), dot(1, 1), b"v");
    store.flush().unwrap();
    store
}

/// Writes a 4 KiB value to key number `n`.
fn write_nth(store: &Store, n: u64) {
    put(store, &key(format!("key {n}")), dot(n, 1), &[n as u8; 4 << 10]);
}

fn assert_child_succeeds(child: ChildProcess) {
    let output = child.into_command().output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The entry point of a child process, which does nothing in a normal test run. It blocks a flush in its
/// sync, writes until the writer stalls, and then checks that readers still make progress.
#[test]
fn child_writes_while_sync_is_blocked() {
    let Some((kind, base_dir)) = child_config() else { return };
    let store = open_seeded_store(kind, &base_dir);
    let fault_file = base_dir.join(FAULT_FILE);
    fs::write(&fault_file, "").unwrap();
    write_nth(&store, 2);
    let (writer_store, flusher_store, reader_store) = (store.clone(), store.clone(), store.clone());
    let (progress_tx, progress_rx) = mpsc::channel();
    thread::spawn(move || {
        (3..).try_for_each(|n| {
            write_nth(&writer_store, n);
            progress_tx.send(n)
        })
    });
    let flusher = thread::spawn(move || flusher_store.flush());
    let mut last_written = progress_rx.recv_timeout(TIMEOUT).expect("no write completed during the flush");
    while let Ok(n) = progress_rx.recv_timeout(STALL_THRESHOLD) {
        last_written = n;
    }
    // Readers make these calls after a read. Both wait for any write that holds the store's lock.
    let (result_tx, result_rx) = mpsc::channel();
    thread::spawn(move || result_tx.send((reader_store.last_seq(), reader_store.take_snapshot().is_ok())));
    let (last_seq, snapshot_taken) =
        result_rx.recv_timeout(TIMEOUT).expect("a stalled write blocked a reader");
    assert!(last_seq.0 >= last_written && snapshot_taken);
    fs::remove_file(fault_file).unwrap();
    flusher.join().unwrap().unwrap();
    progress_rx.recv_timeout(TIMEOUT).expect("the writer should resume");
}

on_each_engine! {
    #[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
    write_waiting_for_disk_does_not_block_readers,
    #[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
    store_keeps_working_when_thread_spawn_fails,
}

fn write_waiting_for_disk_does_not_block_readers(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    assert_child_succeeds(ChildProcess::with_fault(
        "DISK_BLOCK_SYNC",
        "resource_limits::child_writes_while_sync_is_blocked",
        kind,
        temp_dir.path(),
    ));
}

/// The entry point of a child process, which does nothing in a normal test run. It writes several log
/// segments while no thread can be spawned.
#[test]
fn child_writes_while_thread_spawn_fails() {
    let Some((kind, base_dir)) = child_config() else { return };
    let store = open_seeded_store(kind, &base_dir);
    fs::write(base_dir.join(FAULT_FILE), "").unwrap();
    assert!(thread::Builder::new().spawn(|| ()).is_err());
    (2..2_000).for_each(|n| write_nth(&store, n));
    store.flush().unwrap();
}

fn store_keeps_working_when_thread_spawn_fails(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    assert_child_succeeds(ChildProcess::with_fault(
        "DISK_FAIL_SPAWN",
        "resource_limits::child_writes_while_thread_spawn_fails",
        kind,
        temp_dir.path(),
    ));
}
