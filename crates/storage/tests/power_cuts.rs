//! Tests that a power cut loses no write that was reported as durable.
//!
//! The file operations of a child process are traced and then replayed on a disk model. A simulated power cut
//! preserves all synced data, plus either a prefix or random pages of the unsynced writes.

use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use storage::EngineKind;

use crate::common::on_each_engine;
use crate::disk::replay::{DiskModel, TraceEvent, parse_trace};
use crate::disk::{ChildProcess, assert_durable_writes_survive, parse_last_durable};

/// Traces `write_count` writes, spread over `run_count` child processes, and simulates a power cut at
/// `cut_count` random points of the trace.
fn run_power_cuts(kind: EngineKind, write_count: u64, run_count: u64, cut_count: usize, seed: u64) {
    let child = |data_dir: &Path| ChildProcess::new(kind, data_dir, write_count / run_count);
    let check = |dir: &Path, last_durable, context: &str| {
        assert_durable_writes_survive(kind, dir, last_durable, context)
    };
    cut_power(&child, run_count, cut_count, seed, &check);
}

/// Traces `run_count` child processes, and calls `check` after each of `cut_count` power cuts. `check` receives the
/// remaining directory and the last number that a child had reported as durable, and returns what survived.
pub fn cut_power(
    child: &dyn Fn(&Path) -> ChildProcess,
    run_count: u64,
    cut_count: usize,
    seed: u64,
    check: &dyn Fn(&Path, u64, &str) -> u64,
) {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let temp_dir = temp_dir_in_memory();
    let (data_dir, trace_path) =
        (temp_dir.path().canonicalize().unwrap().join("data"), temp_dir.path().join("record"));
    std::fs::create_dir(&data_dir).unwrap();
    for _ in 0..run_count {
        let output = child(&data_dir).with_trace(&data_dir, &trace_path).into_command().output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let trace = std::fs::read(trace_path).unwrap();
    let events = parse_trace(&trace);
    let mut cut_points: Vec<usize> = (0..cut_count).map(|_| rng.random_range(0..events.len())).collect();
    cut_points.sort_unstable();
    let (mut disk, mut stdout) = (DiskModel::default(), String::new());
    for (event_index, event) in events.iter().enumerate() {
        while cut_points.first() == Some(&event_index) {
            cut_points.remove(0);
            let (crashed_dir, last_durable) = (temp_dir_in_memory(), parse_last_durable(&stdout));
            let description = disk.simulate_power_cut(&trace, &data_dir, crashed_dir.path(), &mut rng);
            let context = format!("event {event_index}: {description}");
            let survived = check(crashed_dir.path(), last_durable, &context);
            println!("{context}: {last_durable} durable, {survived} survived");
        }
        disk.apply_event(event, &trace);
        if let TraceEvent::Stdout(text) = event {
            stdout.push_str(text);
        }
    }
}

/// Creates a temporary directory in memory if possible. These tests need no real disk, and its syncs would
/// dominate their run time.
pub fn temp_dir_in_memory() -> tempfile::TempDir {
    let shm = Path::new("/dev/shm");
    if shm.is_dir() { tempfile::tempdir_in(shm).unwrap() } else { tempfile::tempdir().unwrap() }
}

on_each_engine! {
    #[ignore = "takes minutes: cargo test -p mangrove-storage busy_hour -- --ignored --nocapture"]
    power_cuts_over_busy_hour_lose_no_durable_writes,
    power_cut_loses_no_durable_writes,
}

fn power_cuts_over_busy_hour_lose_no_durable_writes(kind: EngineKind) {
    for seed in 0..10 {
        run_power_cuts(kind, 6_000, 12, 30, seed);
    }
}

fn power_cut_loses_no_durable_writes(kind: EngineKind) {
    run_power_cuts(kind, 240, 2, 12, 1);
}
