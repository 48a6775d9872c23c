//! `mangrove bench load`: what nodes carry, at full speed or at a fixed rate, alone and while repair runs.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use client::{Client, RepairOutcome, RepairSession};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::data::{self, Data};
use super::fill::{Write, fill};
use super::measure::{Job, Kind, Measured, Members, Mix, Until, measure, per_second};
use super::nodes::{self, Nodes, Place};
use super::progress::Progress;
use super::wire::Host;
use super::{scenario, unless};
use crate::error::CliError;
use crate::output::{self, Colour, Screen, TableCell, format_bytes};

/// The largest value that a benchmark writes: what a node takes without a setting.
pub(crate) const VALUE_BYTES_MAX: u64 = 1 << 20;

/// Measure how many requests nodes answer and how fast, alone or beside a repair
///
/// Without --endpoint it starts nodes of its own (`mangrove serve`, data on disk, loopback) in a temporary folder
/// and removes them at the end. Keys are written before anything is measured; on a cluster that is not its own
/// they begin with bench/ and stay.
#[derive(Debug, Clone, Args)]
pub(crate) struct Load {
    /// What is measured: requests, or the rows that other clusters are compared by (PUT rate, visible on all nodes,
    /// idle cost, catch-up, refill), or what three nodes give back after all keys were deleted or have expired, or what a
    /// thousand watches cost, or listings and batches (all but requests on own nodes only)
    #[arg(long, value_enum, default_value_t = Scenario::Requests)]
    scenario: Scenario,

    /// Connections, each with one request at a time
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    clients: u16,

    /// Threads that drive the connections [default: half of the cores]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    threads: Option<u16>,

    /// What the requests are, by weight: put, get, delete
    #[arg(long, value_name = "MIX", default_value = "put=50,get=50")]
    mix: Mix,

    #[command(flatten)]
    members: Members,

    /// Keys written before, among which requests choose evenly
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    keys: u64,

    /// Length of a key in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 20)]
    key_size: usize,

    /// Length of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    value_size: u64,

    /// How long each measurement takes
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,

    /// Requests a second, sent at fixed times whatever the answers do; latency counts from the time at which a
    /// request was due. Without it every client sends its next request when it has its answer
    #[arg(long, value_name = "RATE", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,

    /// Measure again while a repair runs, with and without the governor (own nodes only; at half of the rate found
    /// at full speed unless --rate says otherwise)
    #[arg(long)]
    with_repair: bool,

    /// The same seed makes the same keys and values
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,

    /// HTTP addresses of nodes that run already; clients are spread over them
    #[arg(
        long,
        value_name = "URL",
        env = "MANGROVE_ENDPOINTS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    endpoint: Vec<String>,

    /// How many nodes to start where no endpoint is given
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,

    /// When own nodes answer a write: once it is on disk, or at once
    #[arg(long, value_name = "fsync|interval", value_enum, default_value_t = Durability::Fsync)]
    durability: Durability,

    /// Where own nodes keep their data [default: the system's folder for temporary files]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Print one JSON object a line
    #[arg(long)]
    json: bool,
}

/// What is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Requests of the mix
    Requests,
    /// A whole three-node cluster
    Cluster,
    /// What three nodes give back after all keys were deleted
    Deletes,
    /// What is left after all keys have expired, although one of three nodes is down
    Ttl,
    /// What a thousand watches cost one node, and how soon a write has reached them
    Watch,
    /// Listings of all keys, and batches beside single PUTs, on one node
    Many,
}

/// As the setting of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    Fsync,
    Interval,
}

impl Durability {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Fsync => "fsync",
            Self::Interval => "interval",
        }
    }
}

pub(crate) async fn run(arguments: Load, interrupted: impl Future<Output = ()>) -> Result<(), CliError> {
    check(&arguments)?;
    if !arguments.endpoint.is_empty() {
        return unless(interrupted, against(&arguments)).await;
    }
    let count = if arguments.with_repair { BESIDE_NODES } else { usize::from(arguments.nodes) };
    let count = match arguments.scenario {
        Scenario::Requests => count,
        Scenario::Watch | Scenario::Many => 1,
        _ => scenario::NODES,
    };
    let needed =
        nodes::bytes_needed(count as u64, arguments.keys, arguments.key_size, value_bytes(&arguments));
    if let Some(warning) = nodes::check(arguments.dir.as_deref(), needed)? {
        output::print_stderr(&warning);
    }
    let mut nodes = Nodes::plan(count, Place::make(arguments.dir.as_deref())?)?;
    let outcome = match arguments.scenario {
        Scenario::Cluster => unless(interrupted, scenario::run(&mut nodes, &arguments.scenario())).await,
        Scenario::Deletes => unless(interrupted, scenario::deletes(&mut nodes, &arguments.scenario())).await,
        Scenario::Ttl => unless(interrupted, scenario::expiry(&mut nodes, &arguments.scenario())).await,
        Scenario::Watch => unless(interrupted, scenario::watches(&mut nodes, &arguments.scenario())).await,
        Scenario::Many => unless(interrupted, scenario::many(&mut nodes, &arguments.scenario())).await,
        Scenario::Requests if arguments.with_repair => {
            unless(interrupted, beside_repair(&mut nodes, &arguments)).await
        }
        Scenario::Requests => unless(interrupted, own(&mut nodes, &arguments)).await,
    };
    nodes.end().await;
    outcome
}

/// One line for what cannot be done, before anything is.
fn check(arguments: &Load) -> Result<(), CliError> {
    let refused = |text: String| Err(CliError::Refused(text));
    let data = arguments.data();
    if arguments.keys == 0 {
        return refused("--keys is 0: requests need at least one key".to_owned());
    }
    let shortest = data.prefix.len() + data::KEY_BYTES_MIN;
    if !(shortest..=model::KEY_BYTES_MAX).contains(&arguments.key_size) {
        return refused(format!("--key-size wants {shortest} to {} bytes", model::KEY_BYTES_MAX));
    }
    if arguments.keys > data.keys_max() {
        return refused(format!("there are only {} keys of that size: choose fewer", data.keys_max()));
    }
    if arguments.value_size > VALUE_BYTES_MAX {
        return refused(format!(
            "--value-size wants at most {VALUE_BYTES_MAX} bytes: nodes take no larger values"
        ));
    }
    if !arguments.endpoint.is_empty() {
        let scenario = arguments.scenario.to_possible_value();
        let scenario = scenario.as_ref().map_or("", |value| value.get_name());
        for (wanted, flag) in [
            (arguments.with_repair, "--with-repair".to_owned()),
            (arguments.scenario != Scenario::Requests, format!("--scenario {scenario}")),
        ] {
            if wanted {
                return refused(format!(
                    "{flag} stops and starts nodes, which is only done to own ones: leave --endpoint and \
                     MANGROVE_ENDPOINTS away"
                ));
            }
        }
    }
    Ok(())
}

fn value_bytes(arguments: &Load) -> usize {
    usize::try_from(arguments.value_size).unwrap_or(usize::MAX)
}

impl Load {
    fn data(&self) -> Data {
        Data {
            prefix: if self.endpoint.is_empty() { "" } else { data::PREFIX },
            key_bytes: self.key_size,
            value_bytes: value_bytes(self),
            seed: self.seed,
        }
    }

    fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        self.threads.map_or((cores / 2).max(1), usize::from).min(usize::from(self.clients))
    }

    fn job(&self, hosts: Vec<Arc<Host>>, rate: Option<u64>) -> Job {
        Job {
            hosts,
            data: self.data(),
            keys: self.keys,
            mix: self.mix.clone(),
            members: self.members,
            clients: usize::from(self.clients),
            threads: self.threads(),
            rate,
            until: Until::after(Duration::from_secs(self.seconds)),
        }
    }

    fn scenario(&self) -> scenario::Plan {
        scenario::Plan {
            data: self.data(),
            keys: self.keys,
            clients: usize::from(self.clients),
            threads: self.threads(),
            seconds: self.seconds,
            json: self.json,
        }
    }

    /// Writes the keys that requests choose from.
    async fn prepare(&self, hosts: &[Arc<Host>]) -> Result<(), CliError> {
        let progress = Progress::new("writing keys", self.keys);
        let count = hosts.len() as u64;
        let write = |number: u64| Write { node: (number % count) as usize, index: number, version: 0 };
        fill(hosts, self.data(), self.keys, &write, usize::from(self.clients), &progress).await
    }

    /// Shows one measurement.
    fn show(&self, phase: &Phase) -> Result<(), CliError> {
        if self.json {
            output::print(output::json_line(&phase)?)
        } else {
            output::print(phase.text(output::Screen::stdout()))
        }
    }
}

/// The load on a cluster that runs already.
async fn against(arguments: &Load) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    for given in arguments.endpoint.iter().map(|given| given.trim()).filter(|given| !given.is_empty()) {
        hosts.push(Arc::new(Host::find(given).await?));
    }
    if hosts.is_empty() {
        return Err(CliError::Refused(
            "--endpoint names no node: write one like http://127.0.0.1:7710".to_owned(),
        ));
    }
    arguments.prepare(&hosts).await?;
    let measured = measure(arguments.job(hosts, arguments.rate)).await?;
    arguments.show(&Phase::new("load", &measured))
}

/// The load on nodes of its own.
async fn own(nodes: &mut Nodes, arguments: &Load) -> Result<(), CliError> {
    let settings = ["--durability".to_owned(), arguments.durability.word().to_owned()];
    let mut hosts = Vec::new();
    for index in 0..usize::from(arguments.nodes) {
        nodes.start(index, &settings)?;
        hosts.push(nodes.host(index)?);
        if index == 0 {
            nodes.ready(0).await?;
        }
    }
    for index in 0..hosts.len() {
        nodes.ready(index).await?;
    }
    arguments.prepare(&hosts).await?;
    let measured = measure(arguments.job(hosts, arguments.rate)).await?;
    arguments.show(&Phase::new("load", &measured))
}

// The same load without and with a repair beside it, and with and without the governor.
//
// The repair is the largest there is: a node that joins with nothing and is filled by the one that the load is on.

/// The node under load; one filled without a load; one filled beside it; one without the governor.
const BESIDE_NODES: usize = 4;

/// How often the repair is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The longest time that a fill without a load may take.
const FILL_WITHIN: Duration = Duration::from_secs(900);

/// How long the first session may take to begin.
const BEGIN_WITHIN: Duration = Duration::from_secs(60);

async fn beside_repair(nodes: &mut Nodes, load: &Load) -> Result<(), CliError> {
    nodes.start(0, &settings("on", load.durability))?;
    nodes.ready(0).await?;
    let hosts = vec![nodes.host(0)?];
    load.prepare(&hosts).await?;

    let unhindered = filled_alone(nodes, load).await?;
    output::print_stderr(&format!("repair alone: {unhindered:.0} entries a second"));
    let rate = match load.rate {
        Some(rate) => rate,
        None => {
            let fastest = measure(load.job(hosts.clone(), None)).await?;
            load.show(&Phase::new("full speed, no repair", &fastest))?;
            ((fastest.per_second() / 2.0) as u64).max(1)
        }
    };
    let alone = measure(load.job(hosts.clone(), Some(rate))).await?;
    load.show(&Phase::new("fixed rate, no repair", &alone))?;
    for (index, governor) in [(2, "on"), (3, "off")] {
        if governor == "off" {
            nodes.stop(0).await?;
            nodes.start(0, &settings(governor, load.durability))?;
            nodes.ready(0).await?;
        }
        let (measured, mut beside) = filled_beside(nodes, load, index, governor, rate).await?;
        beside.of_unhindered = rounded(beside.entries_per_second / unhindered.max(1e-9));
        let name = format!("fixed rate, repair, governor {governor}");
        load.show(&Phase::new(&name, &measured).beside(beside))?;
        nodes.kill(index).await?;
    }
    Ok(())
}

fn settings(governor: &str, durability: Durability) -> Vec<String> {
    let said = ["--anti-entropy", "off", "--rumors", "off", "--repair-governor", governor, "--durability"];
    let mut settings: Vec<String> = said.map(str::to_owned).to_vec();
    settings.push(durability.word().to_owned());
    settings
}

/// Entries a second of a fill without a load.
async fn filled_alone(nodes: &mut Nodes, load: &Load) -> Result<f64, CliError> {
    nodes.start(1, &settings("on", load.durability))?;
    let control = nodes.host(0)?.remote()?;
    let name = nodes.name(1)?;
    begun(&control, &name).await?;
    let began = Instant::now();
    while !begun(&control, &name).await?.iter().any(identical) {
        if began.elapsed() > FILL_WITHIN {
            return Err(CliError::Failed(format!("{name} was not filled within {FILL_WITHIN:?}")));
        }
        sleep(LOOK_EVERY).await;
    }
    let sessions = begun(&control, &name).await?;
    let entries: u64 = sessions.iter().map(|session| session.sent).sum();
    let millis: u64 = sessions.iter().map(|session| session.elapsed_ms).sum();
    nodes.kill(1).await?;
    Ok(per_second(entries, Duration::from_millis(millis.max(1))))
}

fn identical(session: &RepairSession) -> bool {
    session.outcome == Some(RepairOutcome::Identical)
}

/// The sessions with this member, once there is one.
async fn begun(control: &Client, peer: &str) -> Result<Vec<RepairSession>, CliError> {
    let deadline = Instant::now() + BEGIN_WITHIN;
    loop {
        let mut sessions = control.repairs().await?.repairs;
        sessions.retain(|session| session.peer == peer && session.sent + session.found > 0);
        if !sessions.is_empty() {
            return Ok(sessions);
        }
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!("no repair with {peer} began within {BEGIN_WITHIN:?}")));
        }
        sleep(Duration::from_millis(2)).await;
    }
}

/// The load while a node is filled; both end with whichever is through first.
async fn filled_beside(
    nodes: &mut Nodes,
    load: &Load,
    index: usize,
    governor: &'static str,
    rate: u64,
) -> Result<(Measured, Beside), CliError> {
    nodes.start(index, &settings(governor, load.durability))?;
    let (control, name) = (nodes.host(0)?.remote()?, nodes.name(index)?);
    let before = totals(&begun(&control, &name).await?);
    let job = load.job(vec![nodes.host(0)?], Some(rate));
    let until = job.until.clone();
    let began = Instant::now();
    let watching = async {
        loop {
            sleep(LOOK_EVERY).await;
            let sessions = begun(&control, &name).await?;
            let (now, ended) = (totals(&sessions), sessions.iter().any(identical));
            if ended || until.is_stopped() || began.elapsed() >= until.time {
                until.stop();
                return Ok::<_, CliError>((now, began.elapsed(), ended));
            }
        }
    };
    let (measured, seen) = tokio::join!(measure(job), watching);
    let (after, time, ended) = seen?;
    let entries = after.0.saturating_sub(before.0);
    let beside = Beside {
        governor,
        entries,
        entries_per_second: rounded(per_second(entries, time)),
        bytes_per_second: rounded(per_second(after.1.saturating_sub(before.1), time)),
        of_unhindered: 0.0,
        ended,
    };
    Ok((measured?, beside))
}

/// Entries sent and bytes of frames, over all of these sessions.
fn totals(sessions: &[RepairSession]) -> (u64, u64) {
    let entries = sessions.iter().map(|session| session.sent).sum();
    (entries, sessions.iter().map(RepairSession::bytes_total).sum())
}

// A measurement as a table for people and as an object for programs.

/// One measurement. The names are those of the JSON form.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Phase {
    /// What was measured.
    phase: String,
    clients: usize,
    threads: usize,
    mix: String,
    /// The rate asked for, requests a second; null for as many as possible.
    rate: Option<u64>,
    keys: u64,
    key_size: usize,
    value_size: usize,
    seconds: f64,
    /// Answered requests, all kinds.
    requests: u64,
    per_second: f64,
    /// Requests not answered as asked, all kinds.
    failed: u64,
    /// Requests that were due and never sent; 0 without a rate.
    unsent: u64,
    operations: BTreeMap<&'static str, Row>,
    /// The repair beside it, where there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    repair: Option<Beside>,
}

/// One kind of request. Latencies in microseconds; with a rate they count from when a request was due.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Row {
    requests: u64,
    per_second: f64,
    mean_us: f64,
    p50_us: u64,
    p90_us: u64,
    p99_us: u64,
    p999_us: u64,
    max_us: u64,
    errors: BTreeMap<String, u64>,
}

/// A repair beside a load.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Beside {
    governor: &'static str,
    /// Entries that it brought over meanwhile.
    entries: u64,
    entries_per_second: f64,
    bytes_per_second: f64,
    /// Against the rate of the same repair without a load, 1 is as fast.
    of_unhindered: f64,
    /// Whether it was through before the measurement was.
    ended: bool,
}

impl Row {
    fn new(kind: &Kind, time: Duration) -> Self {
        let latencies = &kind.latencies;
        let at = |quantile: f64| if latencies.is_empty() { 0 } else { latencies.value_at_quantile(quantile) };
        Self {
            requests: latencies.len(),
            per_second: rounded(per_second(latencies.len(), time)),
            mean_us: rounded(if latencies.is_empty() { 0.0 } else { latencies.mean() }),
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p999_us: at(0.999),
            max_us: at(1.0),
            errors: kind.errors.clone(),
        }
    }

    fn cells(&self, name: &str) -> Vec<TableCell> {
        let failed: u64 = self.errors.values().sum();
        let colour = if failed == 0 { Colour::Dim } else { Colour::Red };
        let errors = if failed == 0 {
            "-".to_owned()
        } else {
            let parts: Vec<String> =
                self.errors.iter().map(|(kind, count)| format!("{kind}: {count}")).collect();
            parts.join(", ")
        };
        let times = [self.p50_us, self.p90_us, self.p99_us, self.p999_us, self.max_us];
        let mut cells = vec![TableCell::plain(name), TableCell::plain(self.requests.to_string())];
        cells.push(TableCell::coloured(Colour::Bold, format!("{:.0}", self.per_second)));
        cells.extend(times.into_iter().map(|micros| TableCell::plain(millis(micros))));
        cells.push(TableCell::coloured(colour, errors));
        cells
    }
}

impl Phase {
    fn new(phase: &str, measured: &Measured) -> Self {
        let (job, tally) = (&measured.job, &measured.tally);
        let rows = tally.kinds().map(|(operation, kind)| (operation.word(), Row::new(kind, measured.time)));
        Self {
            phase: phase.to_owned(),
            clients: job.clients,
            threads: job.threads,
            mix: job.mix.to_string(),
            rate: job.rate,
            keys: job.keys,
            key_size: job.data.key_bytes,
            value_size: job.data.value_bytes,
            seconds: rounded(measured.time.as_secs_f64()),
            requests: tally.done(),
            per_second: rounded(measured.per_second()),
            failed: tally.failed(),
            unsent: tally.unsent,
            operations: rows.collect(),
            repair: None,
        }
    }

    fn beside(mut self, repair: Beside) -> Self {
        self.repair = Some(repair);
        self
    }

    fn text(&self, screen: Screen) -> String {
        let pace = match self.rate {
            Some(rate) => format!("{rate} requests a second asked for"),
            None => "at full speed".to_owned(),
        };
        let mut text = format!(
            "{}: {} clients, {pace}, {:.1} s, {} keys of {} + {} bytes: {} requests a second\n",
            screen.paint(Colour::Bold, &self.phase),
            self.clients,
            self.seconds,
            self.keys,
            self.key_size,
            self.value_size,
            screen.paint(Colour::Bold, &format!("{:.0}", self.per_second)),
        );
        let rows = self.operations.iter().map(|(name, row)| row.cells(name)).collect();
        let header = ["ms", "requests", "a second", "p50", "p90", "p99", "p99.9", "max", "errors"];
        text.push_str(&screen.table(&header, rows));
        // The last few were due as the measurement ended.
        if self.unsent > self.requests / 100 {
            let words =
                format!("{} requests were due and never sent: the nodes were too slow\n", self.unsent);
            text.push_str(&screen.paint(Colour::Red, &words));
        }
        if let Some(repair) = &self.repair {
            text.push_str(&repair.text());
        }
        text.push('\n');
        text
    }
}

impl Beside {
    fn text(&self) -> String {
        format!(
            "repair beside it, governor {}: {:.0} entries a second, {}/s, {:.0} % of its rate alone{}\n",
            self.governor,
            self.entries_per_second,
            format_bytes(self.bytes_per_second as u64),
            self.of_unhindered * 100.0,
            if self.ended { "; it was through before the load was" } else { "" }
        )
    }
}

/// Two digits behind the point: more is noise, and makes the output long.
fn rounded(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

/// Microseconds as milliseconds.
fn millis(micros: u64) -> String {
    format!("{:.2}", micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::bench::data::Dice;
    use crate::bench::measure::{Operation, Outcome, Tally};
    use crate::bench::wire::Fault;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        load: Load,
    }

    fn load(arguments: &[&str]) -> Load {
        Line::try_parse_from(["load"].iter().chain(arguments)).unwrap().load
    }

    #[test]
    fn impossible_arguments_are_one_line_each() {
        for (arguments, says) in [
            (["--keys", "0"].as_slice(), "--keys is 0"),
            (&["--key-size", "7"], "--key-size wants 8 to 1024"),
            (&["--key-size", "1025"], "--key-size wants"),
            (&["--keys", "5000000000", "--key-size", "8"], "only 4294967296 keys"),
            (&["--value-size", "1048577"], "at most 1048576"),
            (&["--endpoint", "a:1", "--with-repair"], "--with-repair stops and starts nodes"),
            (&["--endpoint", "a:1", "--scenario", "cluster"], "--scenario cluster stops"),
        ] {
            let error = check(&load(arguments)).unwrap_err();
            let line = error.message().unwrap();
            assert!(error.exit_code() == 2 && line.contains(says) && !line.contains('\n'), "{line}");
        }
        for bad in
            [["--clients", "0"], ["--mix", "put"], ["--seconds", "0"], ["--rate", "0"], ["--durability", "x"]]
        {
            assert!(Line::try_parse_from(["load"].iter().chain(&bad)).is_err(), "{bad:?}");
        }
        check(&load(&[])).unwrap();
    }

    #[test]
    fn a_mix_is_picked_by_weight() {
        let mix: Mix = "put=1,get=3".parse().unwrap();
        let mut dice = Dice::new(5);
        let puts = (0..4_000).filter(|_| mix.pick(&mut dice) == Operation::Put).count();
        assert!((850..1150).contains(&puts), "{puts}");
        assert_eq!(mix.to_string(), "put=1,get=3");
        for bad in ["", "put", "put=x", "put=0", "put=1,put=2", "watch=1", "put=-1", "put=9999999999"] {
            assert!(bad.parse::<Mix>().is_err(), "{bad}");
        }
    }

    fn measured() -> Measured {
        let mut tally = Tally::default();
        for millis in 1..=100 {
            tally.note(Operation::Put, Outcome::Done, Duration::from_millis(millis));
            tally.note(Operation::Get, Outcome::Done, Duration::from_micros(millis * 10));
        }
        let mut other = Tally::default();
        other.note(Operation::Put, Outcome::Refused(503), Duration::ZERO);
        other.note(Operation::Put, Outcome::Fault(Fault::Timeout), Duration::ZERO);
        other.note(Operation::Put, Outcome::Refused(503), Duration::ZERO);
        other.unsent = 7;
        tally.add(other);
        Measured { job: load(&[]).job(Vec::new(), Some(50)), tally, time: Duration::from_secs(4) }
    }

    #[test]
    fn rates_latencies_and_errors_are_shown_to_people() {
        let mut phase =
            Phase::new("load", &Measured { job: Job { threads: 1, ..measured().job }, ..measured() });
        insta::assert_snapshot!(phase.text(output::Screen::PLAIN));
        let beside = Beside {
            governor: "on",
            entries: 400,
            entries_per_second: 100.0,
            bytes_per_second: 20_480.0,
            of_unhindered: 0.25,
            ended: false,
        };
        phase = phase.beside(beside);
        assert!(phase.text(output::Screen::PLAIN).contains(
            "repair beside it, governor on: 100 entries a second, 20.0 KiB/s, 25 % of its rate alone"
        ));
        insta::assert_snapshot!(output::json_line(&phase).unwrap());
    }
}
