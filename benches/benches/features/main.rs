//! Measures the CPU time of each feature at two sizes, beside the cheapest of its peers.
//!
//! Run it with `cargo bench -p mangrove-benches --bench features [-- OPTIONS]`; `--help` lists the options.
//! Each server is a separate process on 127.0.0.1, with its data in a temporary directory.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod cases;
mod inputs;
mod options;
mod resp;
mod run;
mod servers;
mod session;
mod table;
mod watchers;

#[path = "../cluster"]
#[allow(dead_code, reason = "`cluster` uses the rest of these modules")]
mod cluster {
    pub mod etcd_adapter;
    pub mod mangrove_adapter;
    pub mod mangrove_cas;
    pub mod nats_adapter;
    pub mod nodes;
    pub mod protobuf;
    pub mod replica_fault;
    pub mod rows;
    pub mod system;
}

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
// The modules of `cluster` expect each other at the root of the crate.
use cluster::{
    etcd_adapter, mangrove_adapter, mangrove_cas, nats_adapter, nodes, protobuf, replica_fault, rows, system,
};
use options::Options;
use run::Run;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use servers::SystemId;
use table::Table;

/// A copy of the benchmark's executable with this name is the `mangrove` program.
const PROGRAM_NAME: &str = "mangrove";

fn main() -> ExitCode {
    if std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(PROGRAM_NAME)) {
        return node::run();
    }
    match measure(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("features: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the table of each selected case as soon as it is complete, and then the worst rows.
fn measure(options: &Options) -> io::Result<()> {
    let cases = options.cases();
    if cases.is_empty() {
        return Ok(());
    }
    // Each watcher has a connection, and the servers inherit the limit.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let dir = tempfile::tempdir()?;
    let program = options.binary.clone().unwrap_or_else(|| dir.path().join(PROGRAM_NAME));
    if options.binary.is_none() {
        std::fs::copy(std::env::current_exe()?, &program)?;
    }

    println!("{}", options.inputs);
    let needed: BTreeSet<SystemId> = cases.iter().flat_map(|case| options.systems(case)).collect();
    let (installed, missing): (Vec<_>, Vec<_>) = needed.into_iter().partition(|system| system.is_installed());
    for system in missing {
        println!("{system} is not installed, and is skipped.");
    }

    let pool = tokio::runtime::Builder::new_current_thread().max_blocking_threads(options.jobs()).build()?;
    let mut queue = Vec::new();
    for case in cases {
        let mut runs = Vec::new();
        for size in options.sizes(case) {
            for system in options.systems(case).filter(|system| installed.contains(system)) {
                let (program, inputs) = (program.clone(), options.inputs);
                let job = move || system::block_on(Run::execute(case, system, size, inputs, program));
                runs.push((size, system, pool.spawn_blocking(job)));
            }
        }
        queue.push((case, runs));
    }

    let (mut table, mut failures) = (Table::default(), 0);
    for (case, runs) in queue {
        let mut notes = BTreeSet::new();
        for (size, system, job) in runs {
            match pool.block_on(job).map_err(io::Error::other).flatten() {
                Ok(figures) => table.add(case, size, system, figures),
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    notes.insert(format!("{system} is skipped: {error}"));
                }
                Err(error) => {
                    notes.insert(format!("{system} has failed at size {size}: {error}"));
                    failures += 1;
                }
            }
        }
        table.print_case(case);
        notes.iter().for_each(|note| println!("{note}"));
    }
    table.print_worst_rows();
    if let Some(path) = &options.samples {
        std::fs::write(path, table.to_samples())?;
    }
    run::ensure(failures == 0, format_args!("{failures} of the runs failed"))
}
