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

use load::RequestKind;
// Linking this crate installs the same allocator as in the `mangrove` binary.
use mangrove_benches as _;
use table::Table;
use target::Target;

const HELP: &str = "Compares the HTTP performance of one node with other servers.

  cargo bench -p mangrove-benches --bench http -- [OPTIONS]

  --seconds N      duration of each measurement       [3]
  --rounds N       measurements per server            [5]
  --clients N      number of connections              [64]
  --keys N         number of keys written in advance  [20000]
  --value-size N   size of a value in bytes           [128]
  --only TEXT      run only the sections whose name contains TEXT: GET, PUT interval, PUT fsync;
                   a positional TEXT or http/TEXT is equivalent
  --json           print one JSON object per row instead of a table";

/// The command-line options.
pub struct Options {
    clients: u64,
    keys: u64,
    value_bytes: usize,
    duration_ms: u64,
    rounds: usize,
    filter: Option<String>,
    json: bool,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match args[..] {
        // This binary doubles as the node, by passing its arguments to the node's CLI.
        ["serve", ..] => return node::cli::run(),
        ["plain", address, dir] => baseline::serve_plain(address.parse().unwrap(), dir.as_ref()),
        ["bare", address, bytes] => baseline::serve_bare(address.parse().unwrap(), bytes.parse().unwrap()),
        ["load", spec_json] => {
            let result = load::run(serde_json::from_str(spec_json).unwrap()).unwrap();
            println!("{}", serde_json::to_string(&result).unwrap());
        }
        ["--help" | "-h"] => println!("{HELP}"),
        _ => match Options::parse(&args) {
            Ok(options) => print!("{}", compare(&options)),
            Err(error) => {
                eprintln!("http: {error}");
                return ExitCode::from(2);
            }
        },
    }
    ExitCode::SUCCESS
}

impl Options {
    fn parse(args: &[&str]) -> Result<Options, String> {
        let mut options = Options {
            clients: 64,
            keys: 20_000,
            value_bytes: 128,
            duration_ms: 3_000,
            rounds: 5,
            filter: None,
            json: false,
        };
        let mut args = args.iter();
        while let Some(flag) = args.next() {
            let mut next_value =
                || args.next().copied().ok_or_else(|| format!("{flag} needs a value; see --help"));
            let parse_number = |text: &str, min: u64, max: u64| {
                let number = text.parse().ok().filter(|number| (min..=max).contains(number));
                number.ok_or_else(|| format!("{flag} takes {min} to {max}, not \"{text}\""))
            };
            match *flag {
                "--seconds" => options.duration_ms = parse_number(next_value()?, 1, 600)? * 1_000,
                "--rounds" => options.rounds = parse_number(next_value()?, 1, 100)? as usize,
                "--clients" => options.clients = parse_number(next_value()?, 1, 512)?,
                "--keys" => options.keys = parse_number(next_value()?, 1, 10_000_000)?,
                "--value-size" => options.value_bytes = parse_number(next_value()?, 0, 1 << 20)? as usize,
                "--only" => options.filter = Some(next_value()?.to_owned()),
                "--json" => options.json = true,
                // Accept a positional filter, as Criterion does.
                name if !name.starts_with('-') => {
                    options.filter = Some(name.strip_prefix("http/").unwrap_or(name).to_owned());
                }
                other => return Err(format!("unknown option {other}; see --help")),
            }
        }
        Ok(options)
    }

    fn is_selected(&self, section: &str) -> bool {
        self.filter.as_ref().is_none_or(|filter| section.to_lowercase().contains(&filter.to_lowercase()))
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
        target.run_load(
            *kind,
            &Options { duration_ms: options.duration_ms.min(1_000), filter: None, ..*options },
        );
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
