//! HTTP on one node beside a plain axum handler that does the same to the same engine, a bare one, and etcd: rates and
//! the servers' CPU, in one run.
//!
//! `cargo bench -p mangrove-benches --bench http [-- OPTIONS]`; `--help` has the options. Each server and the load are
//! processes of their own; rounds are interleaved, and a ratio is one of the same round.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod baseline;
mod connection;
mod load;
mod table;
mod target;

use std::process::ExitCode;

use load::RequestKind;
// For its allocator, which is the program's.
use mangrove_benches as _;
use table::Table;
use target::Target;

const HELP: &str = "HTTP on one node beside other servers.

  cargo bench -p mangrove-benches --bench http -- [OPTIONS]

  --seconds N      of each measurement              [3]
  --rounds N       of all servers in turn           [5]
  --clients N      connections                      [64]
  --keys N         keys, written beforehand         [20000]
  --value-size N   bytes of a value                 [128]
  --only TEXT      parts whose name contains this: GET, PUT interval, PUT fsync;
                   TEXT or http/TEXT alone says the same
  --json           one object a row instead of a table";

/// What is to be run.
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
        // The node's own command line, in this process.
        ["serve", ..] => return node::cli::run(),
        ["plain", address, dir] => baseline::serve_plain(address.parse().unwrap(), dir.as_ref()),
        ["bare", address, bytes] => baseline::serve_bare(address.parse().unwrap(), bytes.parse().unwrap()),
        ["load", spec_json] => {
            let result = load::run(serde_json::from_str(spec_json).unwrap());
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
                // A name to choose by, as criterion takes it.
                name if !name.starts_with('-') => {
                    options.filter = Some(name.strip_prefix("http/").unwrap_or(name).to_owned());
                }
                other => return Err(format!("there is no {other}; see --help")),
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
                table
                    .notes
                    .push("etcd is not installed: PUT fsync stands alone (Debian: apt install etcd-server)");
                run_rounds(&mut table, section, options, &[(&mangrove, RequestKind::Put)]);
            }
        }
    }
    if options.json { table.to_json() } else { table.to_text(options) }
}

/// Each target in turn, some rounds. The first is what the others are held against.
fn run_rounds(
    table: &mut Table,
    section: &'static str,
    options: &Options,
    targets: &[(&Target, RequestKind)],
) {
    // Everything once, not counted: caches, and sockets.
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
