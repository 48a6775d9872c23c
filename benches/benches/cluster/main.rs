//! Compares three-node clusters of Mangrove, etcd and NATS, one at a time. It measures write throughput,
//! replication latency, recovery after downtime or disk loss, and idle resource usage.
//!
//! Run it with `cargo bench -p mangrove-benches --bench cluster [-- OPTIONS]`; `--help` lists the options.
//! Each node is a separate process on 127.0.0.1, with its data in a temporary directory.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod changes;
mod etcd_adapter;
mod link;
mod load;
mod mangrove_adapter;
mod nats_adapter;
mod nodes;
mod options;
mod rows;
mod steps;
mod system;
mod table;

use std::process::ExitCode;

use clap::Parser;
use etcd_adapter::Etcd;
use mangrove_adapter::Mangrove;
use nats_adapter::Nats;
use options::Options;
use system::System;
use table::Table;

fn main() -> ExitCode {
    // The benchmark starts Mangrove nodes by running its own executable with `serve`, and reads their
    // version in the same way.
    if std::env::args_os().nth(1).is_some_and(|argument| argument == "serve" || argument == "--version") {
        return node::run();
    }
    let options = Options::parse();
    if options.link_megabits.is_some()
        && let Err(error) = link::enter_namespace()
    {
        eprintln!("cluster: --mbit needs a network namespace: {error}");
        return ExitCode::from(2);
    }
    let binary = options.binary.clone().unwrap_or_else(|| std::env::current_exe().unwrap());
    let engines = match Mangrove::for_each_engine(&binary, options.round_trip_ms) {
        Ok(engines) => engines,
        Err(error) => {
            eprintln!("cluster: cannot run {}: {error}", binary.display());
            return ExitCode::from(2);
        }
    };
    print!("{}", compare(engines, &options).to_text(&options));
    ExitCode::SUCCESS
}

fn compare(engines: Vec<Mangrove>, options: &Options) -> Table {
    let mut table = Table::default();
    run(engines, "Mangrove", options, &mut table);
    if options.round_trip_ms > 0 {
        table.notes.push(format!("The round trip between the nodes takes {} ms.", options.round_trip_ms));
        return table;
    }
    run(Vec::from_iter(Etcd::installed()), "etcd", options, &mut table);
    run(Nats::installed().unwrap_or_default(), "NATS", options, &mut table);
    table
}

/// Measures the selected configurations of one system.
fn run<S: System>(configurations: Vec<S>, name: &str, options: &Options, table: &mut Table) {
    if configurations.is_empty() && options.is_selected(name) {
        let package = format!("{}-server", name.to_lowercase());
        table.notes.push(format!("{name} is not installed (Debian: apt install {package})"));
    }
    for system in configurations.iter().filter(|system| options.is_selected(&system.name())) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let local = tokio::task::LocalSet::new();
        table.add(runtime.block_on(local.run_until(steps::run_all(system, options))));
    }
}
