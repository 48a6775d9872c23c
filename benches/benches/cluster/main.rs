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
mod mangrove_cas;
mod nats_adapter;
mod nodes;
mod options;
mod protobuf;
mod replica_fault;
mod rows;
mod samples;
mod steps;
mod system;
mod table;

use std::io;
use std::process::ExitCode;

use clap::Parser;
use etcd_adapter::Etcd;
use mangrove_adapter::{Mangrove, Settings};
use nats_adapter::Nats;
use options::{Options, WriteParameter};
use replica_fault::ReplicaFault;
use steps::Measurement;
use steps::conditions::{self, Conditions};
use steps::durable_writes::{self, DurableWrites};
use system::{Durability, System, block_on};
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
    let mut engines = Vec::new();
    for binary in [&binary].into_iter().chain(&options.baseline) {
        let settings = Settings {
            round_trip_ms: options.round_trip_ms,
            has_slow_disk: options.fault == Some(ReplicaFault::SlowDisk),
            majority_query: match options.parameter {
                Some(WriteParameter::Local) => "?w=1",
                Some(WriteParameter::NoRead) => "?r=1",
                None => "",
            },
        };
        match Mangrove::for_each_engine(binary, settings) {
            Ok(found) => engines.extend(found),
            Err(error) => {
                eprintln!("cluster: cannot run {}: {error}", binary.display());
                return ExitCode::from(2);
            }
        }
    }
    match report(engines, &options) {
        Ok(text) => print!("{text}"),
        Err(error) => {
            eprintln!("cluster: {error}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// Runs the selected measurements, and returns the output.
fn report(engines: Vec<Mangrove>, options: &Options) -> io::Result<String> {
    if options.writes_only {
        let systems = take_turns::<DurableWrites>(engines, options)?;
        if options.prints_samples {
            return Ok(durable_writes::to_samples(&systems));
        }
        return Ok(durable_writes::to_text(&systems, options));
    }
    if options.conditions_only {
        let systems = take_turns::<Conditions>(engines, options)?;
        if options.prints_samples {
            return Ok(conditions::to_samples(&systems));
        }
        return Ok(conditions::to_text(&systems, options));
    }
    let table = compare(engines, options);
    if options.prints_samples {
        return table.to_samples().map_err(io::Error::other);
    }
    Ok(table.to_text(options))
}

/// Returns the name and the runs of each selected system.
fn take_turns<M: Measurement>(
    mut engines: Vec<Mangrove>,
    options: &Options,
) -> io::Result<Vec<(String, Vec<M::Run>)>> {
    let includes_peers = options.round_trip_ms == 0 && options.fault != Some(ReplicaFault::SlowDisk);
    let etcd = Etcd::installed().filter(|etcd| includes_peers && options.is_selected(&etcd.name()));
    let mut nats = Nats::installed().filter(|_| includes_peers).unwrap_or_default();
    nats.retain(|nats| nats.durabilities().contains(&Durability::Fsync) && options.is_selected(&nats.name()));
    engines.retain(|engine| options.is_selected(&engine.name()));
    let names = engines
        .iter()
        .map(System::name)
        .chain(etcd.iter().map(System::name))
        .chain(nats.iter().map(System::name));
    let mut systems: Vec<(String, Vec<M::Run>)> = names.map(|name| (name, Vec::new())).collect();
    for _ in 0..options.repeat {
        let engine_runs = engines.iter().map(|engine| block_on(M::run_once(engine, options)));
        let etcd_runs = etcd.iter().map(|etcd| block_on(M::run_once(etcd, options)));
        let nats_runs = nats.iter().map(|nats| block_on(M::run_once(nats, options)));
        for ((name, runs), run) in systems.iter_mut().zip(engine_runs.chain(etcd_runs).chain(nats_runs)) {
            runs.push(run.map_err(|error| io::Error::other(format!("{name}: {error}")))?);
        }
    }
    Ok(systems)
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
        table.add(block_on(steps::run_all(system, options)));
    }
}
