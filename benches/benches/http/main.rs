//! Compares the HTTP throughput and CPU usage of a single node with two axum baselines and etcd.
//!
//! Run it with `cargo bench -p mangrove-benches --bench http [-- OPTIONS]`; `--help` lists the options. Each
//! server and the load generator run in separate processes. The servers take turns in each round, and ratios
//! compare results from the same round.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod baseline;
mod load;
mod table;
mod target;

use std::process::ExitCode;

use clap::Parser;
use load::RequestKind;
use mangrove_benches::{NameFilter, number_in};
use table::Table;
use target::Target;

/// Compares the HTTP performance of one node with other servers. The parts are GET, PUT interval and PUT fsync
#[derive(Clone, Parser)]
pub struct Options {
    /// Duration of each measurement
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = number_in::<u64>(1..=600))]
    seconds: u64,
    /// Measurements per server
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = number_in::<usize>(1..=100))]
    rounds: usize,
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = number_in::<u64>(1..=512))]
    clients: u64,
    /// Number of keys written in advance
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = number_in::<u64>(1..=10_000_000))]
    keys: u64,
    /// Size of a value in bytes
    #[arg(long = "value-size", value_name = "N", default_value_t = 128, value_parser = number_in::<usize>(0..=1 << 20))]
    value_bytes: usize,
    /// Print one JSON object per row instead of a table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    filter: NameFilter,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match args[..] {
        // This binary doubles as the node, by passing its arguments to the node's CLI.
        ["serve", ..] => return node::run(),
        ["plain", address, dir] => baseline::serve_plain(address.parse().unwrap(), dir.as_ref()),
        ["bare", address, bytes] => baseline::serve_bare(address.parse().unwrap(), bytes.parse().unwrap()),
        ["load", spec_json] => {
            let result = load::run(serde_json::from_str(spec_json).unwrap()).unwrap();
            println!("{}", serde_json::to_string(&result).unwrap());
        }
        _ => print!("{}", compare(&Options::parse())),
    }
    ExitCode::SUCCESS
}

impl Options {
    fn is_selected(&self, section: &str) -> bool {
        self.filter.matches("http", section)
    }
}

fn compare(options: &Options) -> String {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = |name: &str| temp_dir.path().join(name);
    let mut table = Table::default();
    let (get, put) = ("GET", "PUT interval");
    if options.is_selected(get) || options.is_selected(put) {
        let targets = [
            Target::mangrove("Mangrove", &dir("interval"), "interval"),
            Target::plain(&dir("plain")),
            Target::bare(options.value_bytes),
        ];
        targets.iter().for_each(|target| _ = target.run_load(RequestKind::Fill, options));
        for (section, kind) in [(get, RequestKind::Get), (put, RequestKind::Put)] {
            if options.is_selected(section) {
                run_rounds(
                    &mut table,
                    section,
                    options,
                    &[(&targets[1], kind), (&targets[0], kind), (&targets[2], kind)],
                );
            }
        }
    }
    let section = "PUT fsync";
    if options.is_selected(section) {
        let mangrove = Target::mangrove("Mangrove", &dir("fsync"), "fsync");
        mangrove.run_load(RequestKind::Fill, options);
        match Target::etcd(&dir("etcd")) {
            Some(etcd) => run_rounds(
                &mut table,
                section,
                options,
                &[(&etcd, RequestKind::EtcdPut), (&mangrove, RequestKind::Put)],
            ),
            None => {
                table.notes.push(
                    "etcd is not installed, so PUT fsync has no baseline (Debian: apt install etcd-server)",
                );
                run_rounds(&mut table, section, options, &[(&mangrove, RequestKind::Put)]);
            }
        }
    }
    if options.json { table.to_json() } else { table.to_text(options) }
}

/// Measures the targets in turn for several rounds. The first target is the baseline for the ratios.
fn run_rounds(
    table: &mut Table,
    section: &'static str,
    options: &Options,
    targets: &[(&Target, RequestKind)],
) {
    // Warm up caches and sockets with one unmeasured run per target.
    for (target, kind) in targets {
        target.run_load(*kind, &Options { seconds: 1, ..options.clone() });
    }
    let mut runs = vec![Vec::new(); targets.len()];
    for round in 0..options.rounds {
        for ((target, kind), runs) in targets.iter().zip(&mut runs) {
            runs.push(target.run_load(*kind, options));
        }
        eprintln!("{section}: round {} of {} done", round + 1, options.rounds);
    }
    let baseline_runs = runs[0].clone();
    for ((target, _), runs) in targets.iter().zip(runs) {
        table.add(section, target.name, &runs, &baseline_runs);
    }
}
