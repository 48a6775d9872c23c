//! Tests that acknowledged writes are on disk, by tracing the system calls before each acknowledgement and by
//! killing the process. The writer is this test binary, started again as a child process.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use storage::{DataDir, EngineKind, Flusher};

use crate::common::*;

/// The environment variable that contains the child's data directory.
const DIR_VAR: &str = "STORAGE_TEST_DIR";
const ENGINE_VAR: &str = "STORAGE_TEST_ENGINE";
/// The environment variable that contains the child's write numbers, as `first+count`.
const WRITE_RANGE_VAR: &str = "STORAGE_TEST_WRITE_RANGE";

/// Returns the key and value of write number `n`. There are few keys, and many values are large.
fn nth_write(n: u64) -> (model::Key, Vec<u8>) {
    let size = [10, 100, 1_000, 70_000][n as usize % 4];
    (key(format!("key {}", n % 37)), [&n.to_be_bytes()[..], &vec![n as u8; size]].concat())
}

/// The entry point of the child process, which does nothing in a normal test run. It performs the requested
/// writes one at a time, and prints the number of each write once it is durable.
#[test]
fn child() {
    let Some(dir) = std::env::var_os(DIR_VAR).map(PathBuf::from) else { return };
    let (first_write, count) = std::env::var(WRITE_RANGE_VAR)
        .unwrap()
        .split_once('+')
        .map(|(a, b)| (a.parse().unwrap(), b.parse().unwrap()))
        .unwrap();
    let (first_write, count): (u64, u64) = (first_write, count);
    let dir = DataDir::lock(&dir).unwrap();
    let name = std::env::var(ENGINE_VAR).unwrap();
    let kind = EngineKind::ALL.into_iter().find(|kind| kind.name() == name).unwrap();
    let store = Arc::new(open_store(open_engine(kind, &dir.engine_path())));
    let flusher = Flusher::spawn(store.clone()).unwrap();
    let mut stdout = std::io::stdout();
    for n in first_write..first_write + count {
        let (key, value) = nth_write(n);
        let seq = put(&store, &key, dot(n, 1), &value).seq;
        let (sender, receiver) = mpsc::channel();
        flusher.on_durable(seq, Box::new(move |result| sender.send(result).unwrap()));
        receiver.recv().unwrap().unwrap();
        stdout.write_all(format!("durable {n}\n").as_bytes()).unwrap();
        stdout.flush().unwrap();
    }
}

fn child_command(
    kind: EngineKind,
    mut command: Command,
    dir: &Path,
    first_write: u64,
    count: u64,
) -> Command {
    command.args(["--exact", "durability::child", "--nocapture", "--test-threads=1"]);
    command
        .env(DIR_VAR, dir)
        .env(ENGINE_VAR, kind.name())
        .env(WRITE_RANGE_VAR, format!("{first_write}+{count}"))
        .stdout(Stdio::piped());
    command
}

fn current_exe_command() -> Command {
    Command::new(std::env::current_exe().unwrap())
}

/// Returns the numbers of the writes that the child reports as durable.
fn acknowledged_writes(child: &mut Child) -> impl Iterator<Item = u64> + use<> {
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    // The test harness may print its own text at the start of the first line.
    lines.map_while(Result::ok).filter_map(|line| line.rsplit_once("durable ")?.1.parse().ok())
}

on_each_engine! {
    write_is_synced_before_acknowledgement,
    acknowledged_writes_survive_process_kill,
}

fn write_is_synced_before_acknowledgement(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, trace_path) = (temp_dir.path().join("data"), temp_dir.path().join("trace"));
    let mut strace = Command::new("strace");
    strace
        .args(["-f", "-y", "-s", "64", "-e", "trace=fdatasync,fsync,write,rename,mkdir", "-o"])
        .arg(&trace_path);
    strace.arg(std::env::current_exe().unwrap()).stderr(Stdio::piped());
    let write_count = 12;
    let output = match child_command(kind, strace, &dir, 1, write_count).output() {
        Ok(output) => output,
        Err(error) => return println!("skipped: strace cannot be run here: {error}"),
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    if stderr.contains("ptrace") || stderr.contains("Operation not permitted") {
        return println!("skipped: strace may not trace here: {stderr}");
    }
    assert!(output.status.success(), "{stderr}");

    let syscalls = std::fs::read_to_string(&trace_path).unwrap();
    let (log, created_name, conf) = match kind {
        EngineKind::Sled => ("db", "engine", "conf"),
        // fjall's directory is created under a temporary name and then renamed.
        EngineKind::Fjall => ("0.jnl", "engine.making", "version"),
    };
    let (created_dir, created_log) = (dir.join(created_name), dir.join(created_name).join(log));
    let logs = [log, "commit-log/0", "commit-log/1"].map(|name| dir.join("engine").join(name));
    let is_sync_of = |line: &str, call: &str, path: &Path| {
        line.contains(&format!("{call}(")) && line.contains(&format!("<{}>)", path.display()))
    };
    let mut synced_since_last_ack = false;
    let mut acknowledged = 0;
    for line in syscalls.lines() {
        // Only completed calls count. If another thread's call intervenes, strace splits a call into an
        // "unfinished" line and a "resumed" line.
        synced_since_last_ack |=
            logs.iter().any(|log| is_sync_of(line, "fdatasync", log)) && !line.contains("unfinished");
        synced_since_last_ack |= line.contains("fdatasync resumed");
        if line.contains("write(1") && line.contains("durable ") {
            assert!(synced_since_last_ack, "acknowledged without a sync: {line}\n{syscalls}");
            (synced_since_last_ack, acknowledged) = (false, acknowledged + 1);
        }
    }
    assert_eq!(acknowledged, write_count);
    // The log and the directories and files needed to open it must be synced before the first
    // acknowledgement.
    let calls_before_first_ack: Vec<&str> =
        syscalls.lines().take_while(|line| !line.contains("\"durable 1")).collect();
    for path in [dir.as_path(), &created_dir, &created_dir.join(conf), &created_log] {
        assert!(
            calls_before_first_ack.iter().any(|line| is_sync_of(line, "fsync", path)),
            "{} is not synced",
            path.display()
        );
    }
}

fn acknowledged_writes_survive_process_kill(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("data");
    let mut next_write = 1;
    // This map holds the number of the last acknowledged write of each key.
    let mut acknowledged: BTreeMap<model::Key, u64> = BTreeMap::new();
    for round in 0..8_u64 {
        let mut child =
            child_command(kind, current_exe_command(), &dir, next_write, 1_000_000).spawn().unwrap();
        let pid = child.id();
        let mut lines = acknowledged_writes(&mut child);
        let mut last_acknowledged = None;
        for n in lines.by_ref() {
            acknowledged.insert(nth_write(n).0, n);
            last_acknowledged = Some(n);
            if n >= next_write + 10 + round * 13 {
                break;
            }
        }
        assert!(last_acknowledged.is_some(), "the child {pid} acknowledged no write");
        // Vary the point at which the kill interrupts the following writes.
        std::thread::sleep(Duration::from_micros(round * 377));
        child.kill().unwrap();
        child.wait().unwrap();
        acknowledged.extend(lines.map(|n| (nth_write(n).0, n)));

        let locked = DataDir::lock(&dir).unwrap();
        let store = open_store(open_engine(kind, &locked.engine_path()));
        assert_eq!((store.open_report().damaged_count, store.open_report().key_index_rows_added), (0, 0));
        for (key, n) in &acknowledged {
            let entry =
                store.get(key).unwrap().unwrap_or_else(|| panic!("{key}, acknowledged as {n}, is lost"));
            let winner = entry.winner().unwrap();
            let stored_write = winner.dot().hlc.millis();
            assert!(stored_write >= *n, "{key}: found write {stored_write}, but {n} was acknowledged");
            assert_eq!(winner.value(), &nth_write(stored_write).1, "{key}");
            next_write = next_write.max(stored_write + 1);
        }
    }
    assert!(acknowledged.len() == 37);
}

#[test]
fn data_dir_lock_excludes_other_processes() {
    let kind = EngineKind::default();
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("data");
    let mut child = child_command(kind, current_exe_command(), &dir, 1, 1_000_000).spawn().unwrap();
    let first = acknowledged_writes(&mut child).next();
    assert!(first.is_some());
    let message = DataDir::lock(&dir).unwrap_err().to_string();
    assert!(
        message.contains("in use by another process") && message.contains(&child.id().to_string()),
        "{message}"
    );
    child.kill().unwrap();
    child.wait().unwrap();
    DataDir::lock(&dir).unwrap();
}
