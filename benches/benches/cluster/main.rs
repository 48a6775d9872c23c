//! Compares three-node clusters of Mangrove, etcd and NATS, one at a time. It measures write throughput,
//! replication latency, recovery after downtime or disk loss, and idle resource usage.
//!
//! Run it with `cargo bench -p mangrove-benches --bench cluster [-- OPTIONS]`; `--help` lists the options.
//! Each node is a separate process on 127.0.0.1, with its data in a temporary directory.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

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

use etcd_adapter::Etcd;
use mangrove_adapter::Mangrove;
use nats_adapter::Nats;
// Linking this crate installs the same global allocator as the `mangrove` binary.
use mangrove_benches as _;
use options::Options;
use system::System;
use table::Table;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match args[..] {
        // The benchmark starts Mangrove nodes by running its own executable with `serve`.
        ["serve", ..] => return node::cli::run(),
        ["--help" | "-h"] => println!("{}", options::HELP),
        _ => match Options::parse(&args).and_then(prepare_network) {
            Ok(options) => print!("{}", compare(&options).to_text(&options)),
            Err(error) => {
                eprintln!("cluster: {error}");
                return ExitCode::from(2);
            }
        },
    }
    ExitCode::SUCCESS
}

fn prepare_network(options: Options) -> Result<Options, String> {
    if options.link_megabits.is_some() {
        link::enter_namespace().map_err(|error| format!("--mbit needs a network namespace: {error}"))?;
    }
    Ok(options)
}

fn compare(options: &Options) -> Table {
    let mut table = Table::default();
    for mangrove in Mangrove::for_each_engine() {
        run(Some(mangrove), "Mangrove", options, &mut table);
    }
    run(Etcd::installed(), "etcd", options, &mut table);
    run(Nats::installed(), "NATS", options, &mut table);
    table
}

fn run<S: System>(system: Option<S>, name: &str, options: &Options, table: &mut Table) {
    if !options.is_selected(name) {
        return;
    }
    let Some(system) = system else {
        let package = format!("{}-server", name.to_lowercase());
        table.notes.push(format!("{name} is not installed (Debian: apt install {package})"));
        return;
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let local = tokio::task::LocalSet::new();
    let column = runtime.block_on(local.run_until(steps::run_all(&system, options)));
    table.add(column);
}
