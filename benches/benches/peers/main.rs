//! Compares Mangrove's diff search with other set reconciliation crates and with models of Riak's and
//! Cassandra's hash trees, by bytes, round trips and CPU time.
//!
//! Run it with `cargo bench -p mangrove-benches --bench peers [-- OPTIONS]`; `--help` lists the options. Both
//! sides run on one thread with in-memory data, and every message is encoded and decoded. Each method's
//! result is checked against the actual differences.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod full_tree;
mod mangrove_adapter;
mod method;
mod negentropy_adapter;
mod options;
mod riblt_adapter;
mod search_tree_adapter;
mod segment_tree;
mod table;
mod workload;

use std::process::Command;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use full_tree::FullTreeMethod;
use mangrove_adapter::{AutoSelect, MangroveMethod, SketchOnly, TreeOnly};
use method::{ReconciliationMethod, SessionStats, anonymous_memory_bytes, measure_cpu};
use negentropy_adapter::NegentropyMethod;
use options::Options;
use riblt_adapter::RibltMethod;
use search_tree_adapter::SearchTreeMethod;
use segment_tree::SegmentTreeMethod;
use table::{Overhead, Row};
use workload::{Item, Workload};

/// The assumed number of writes between two sessions, for measuring the cost of a write.
const WRITES_PER_ROUND: usize = 1_000;

fn main() {
    let options = Options::from_command_line();
    if let Some(name) = &options.memory_probe_method {
        return print_memory_usage(name, options.keys);
    }
    let mut report = table::Report::new(&options);
    run::<MangroveMethod<AutoSelect>>(&options, &mut report);
    run::<MangroveMethod<SketchOnly>>(&options, &mut report);
    run::<MangroveMethod<TreeOnly>>(&options, &mut report);
    run::<NegentropyMethod>(&options, &mut report);
    run::<SearchTreeMethod>(&options, &mut report);
    run::<RibltMethod>(&options, &mut report);
    run::<SegmentTreeMethod>(&options, &mut report);
    run::<FullTreeMethod>(&options, &mut report);
    print!("{}", if options.json { report.to_json() } else { report.to_text() });
}

/// Runs all measurements for one method and adds them to the report.
fn run<M: ReconciliationMethod>(options: &Options, report: &mut table::Report) {
    if !options.is_selected(M::NAME) {
        return;
    }
    let mut state = None;
    for differing in &options.differing_counts {
        if let Some(reason) = M::skip_reason(*differing) {
            report.rows.push(Row::skipped(M::NAME, *differing, reason));
            continue;
        }
        let workload = Workload::new(options.keys, *differing);
        let state = state.get_or_insert_with(|| M::build_state(&workload.common));
        let pair = M::build_pair(state, &workload);
        let session = pair.run_session();
        verify_result(M::NAME, &workload, &session);
        report.rows.push(Row::measured(M::NAME, *differing, &session, measure_cpu(|| pair.run_session())));
        eprintln!("{}: {differing} done", M::NAME);
    }
    if options.measure_overhead {
        let (mut write_ns, mut bytes_per_key) = (None, None);
        if M::MEASURE_OVERHEAD {
            let state = state.get_or_insert_with(|| M::build_state(&Workload::new(options.keys, 0).common));
            write_ns = measure_write_cost::<M>(state, options.keys);
            bytes_per_key = measure_memory_in_child(M::NAME, options.keys);
        }
        report.overheads.push(Overhead { method: M::NAME, settings: M::SETTINGS, write_ns, bytes_per_key });
    }
}

/// Asserts that a session found all differences. Otherwise, an incomplete method would win every comparison.
fn verify_result(name: &str, workload: &Workload, session: &SessionStats) {
    let expected = workload.differing_keys();
    if let Some(ids) = session.differing_ids {
        assert_eq!(ids, expected.len() + workload.updated_count(), "{name} did not find all versions");
        return;
    }
    let mut found = session.differing_keys.clone();
    found.sort_unstable();
    found.dedup();
    let (reported_count, expected_count) = (found.len(), expected.len());
    found.retain(|key| expected.binary_search(key).is_ok());
    assert!(found == expected, "{name} found {} keys of {expected_count}", found.len());
    // The sketch identifies small groups of keys, so it also reports a few identical keys.
    assert!(
        reported_count <= expected_count + expected_count / 5 + 5,
        "{name} reported {reported_count} keys, but {expected_count} differ"
    );
}

/// Returns the CPU time in nanoseconds of updating a random key, including its share of the work that
/// precedes a session.
fn measure_write_cost<M: ReconciliationMethod>(state: &mut M::State, keys: usize) -> Option<f64> {
    let mut items = Workload::new(keys, 0).common;
    let mut rng = StdRng::seed_from_u64(5);
    let mut rounds: Vec<f64> = Vec::new();
    for _ in 0..7 {
        let mut updates: Vec<(Item, Item)> = Vec::with_capacity(WRITES_PER_ROUND);
        for _ in 0..WRITES_PER_ROUND {
            let item = &mut items[rng.random_range(0..keys)];
            let new = (item.0, rng.random());
            updates.push((*item, new));
            *item = new;
        }
        let cpu_before = method::thread_cpu_time();
        M::apply_writes(state, &updates)?;
        rounds.push((method::thread_cpu_time() - cpu_before).as_nanos() as f64 / WRITES_PER_ROUND as f64);
    }
    rounds.sort_by(f64::total_cmp);
    Some(rounds[rounds.len() / 2])
}

/// Returns the memory per key that one side needs in addition to its entries, measured in a fresh process.
fn measure_memory_in_child(name: &str, keys: usize) -> Option<f64> {
    let binary = std::env::current_exe().ok()?;
    let mut command = Command::new(binary);
    command.args(["--memory-of", name, "--keys", &keys.to_string()]);
    // Return freed memory to the OS immediately, so that its reuse does not hide later allocations.
    command
        .env("MALLOC_MMAP_THRESHOLD_", "65536")
        .env("MALLOC_TRIM_THRESHOLD_", "0")
        .env("MALLOC_TOP_PAD_", "0");
    let output = command.output().ok()?;
    String::from_utf8(output.stdout).ok()?.trim().parse().ok()
}

fn print_memory_usage(name: &str, keys: usize) {
    fn measure_if_selected<M: ReconciliationMethod>(name: &str, common: &[Item]) {
        if M::NAME == name && size_of::<M::State>() > 0 {
            let before = anonymous_memory_bytes();
            let state = std::hint::black_box(M::build_state_for_memory_probe(common));
            println!("{}", (anonymous_memory_bytes() - before) as f64 / common.len() as f64);
            drop(state);
        }
    }
    // A partly used 2 MiB huge page would be counted in full.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let common = workload::generate_common(keys, &mut StdRng::seed_from_u64(1));
    measure_if_selected::<MangroveMethod<AutoSelect>>(name, &common);
    measure_if_selected::<NegentropyMethod>(name, &common);
    measure_if_selected::<SearchTreeMethod>(name, &common);
    measure_if_selected::<RibltMethod>(name, &common);
    measure_if_selected::<SegmentTreeMethod>(name, &common);
    measure_if_selected::<FullTreeMethod>(name, &common);
}
