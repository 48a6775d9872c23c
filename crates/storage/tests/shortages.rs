//! A disk that takes for ever to sync, a system that starts no more threads, and space that has to be reclaimed.

mod reclaim;

use std::fs;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use storage::{EngineKind, Store};

use crate::common::*;
use crate::disk::{Child, home};

/// Who has written nothing for so long is taken to wait for the disk.
const STILL: Duration = Duration::from_millis(500);
/// What must come comes within this time.
const LONG: Duration = Duration::from_secs(30);

fn store((kind, home): (EngineKind, &Path)) -> Arc<Store> {
    let store = Arc::new(open(engine(kind, &home.join("engine"))));
    put(&store, &key("first"), dot(1, 1), b"v");
    store.flush().unwrap();
    store
}

/// 4 KiB under the n-th key.
fn write(store: &Store, n: u64) {
    put(store, &key(format!("key {n}")), dot(n, 1), &[n as u8; 4 << 10]);
}

fn succeeds(child: Child) {
    let output = child.command().output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Not a test: a child. A flush is under way for as long as this takes, and somebody writes until that has to wait.
#[test]
fn writes_while_no_sync_ends() {
    let Some((kind, home)) = home() else { return };
    let store = store((kind, &home));
    let short = home.join("short");
    fs::write(&short, "").unwrap();
    write(&store, 2);
    let (of_writer, of_flusher, of_reader) = (store.clone(), store.clone(), store.clone());
    let (tell, told) = mpsc::channel();
    thread::spawn(move || {
        (3..).try_for_each(|n| {
            write(&of_writer, n);
            tell.send(n)
        })
    });
    let flusher = thread::spawn(move || of_flusher.flush());
    let mut last = told.recv_timeout(LONG).expect("nothing was written beside the flush");
    while let Ok(n) = told.recv_timeout(STILL) {
        last = n;
    }
    // Whoever has just read asks this, and waits for a write that is under way.
    let (answer, answered) = mpsc::channel();
    thread::spawn(move || answer.send((of_reader.written(), of_reader.freeze().is_ok())));
    let (written, froze) =
        answered.recv_timeout(LONG).expect("a write that waits for the disk holds up others");
    assert!(written.0 >= last && froze);
    fs::remove_file(short).unwrap();
    flusher.join().unwrap().unwrap();
    told.recv_timeout(LONG).expect("the writer goes on");
}

on_each_engine! {
    a_write_that_waits_for_the_disk_holds_up_nobody_else,
    a_store_goes_on_where_no_thread_can_be_started,
}

fn a_write_that_waits_for_the_disk_holds_up_nobody_else(kind: EngineKind) {
    let home = tempfile::tempdir().unwrap();
    succeeds(Child::short_of("DISK_HELD", "shortages::writes_while_no_sync_ends", kind, home.path()));
}

/// Not a test: a child. It writes several segments of the log.
#[test]
fn writes_while_no_thread_starts() {
    let Some((kind, home)) = home() else { return };
    let store = store((kind, &home));
    fs::write(home.join("short"), "").unwrap();
    assert!(thread::Builder::new().spawn(|| ()).is_err());
    (2..2_000).for_each(|n| write(&store, n));
    store.flush().unwrap();
}

fn a_store_goes_on_where_no_thread_can_be_started(kind: EngineKind) {
    let home = tempfile::tempdir().unwrap();
    succeeds(Child::short_of("DISK_CROWDED", "shortages::writes_while_no_thread_starts", kind, home.path()));
}
