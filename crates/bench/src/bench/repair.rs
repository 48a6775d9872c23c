//! `mangrove bench repair`: what it costs to make nodes identical again, against what it must cost at least.

mod report;

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use client::{Client, Liveness, RepairMethod, RepairOutcome, RepairSession};
use command::explain::explain_write;
use tokio::time::{Instant, sleep, sleep_until};

use self::report::{Cell, Row, Sample};
use super::data::{self, Data, Dice, mix};
use super::fill::{Write, fill};
use super::load::VALUE_BYTES_MAX;
use super::nodes::{self, Nodes, Place};
use super::progress::Progress;
use super::wire::Host;
use super::{same, unless};
use crate::error::CliError;
use crate::output::{self, Screen};

/// Measure what it costs to make nodes identical again
///
/// Without --cluster it starts nodes of its own (`mangrove serve`, data on disk, loopback TCP) in a temporary folder
/// and removes them at the end. Each cell makes them differ by clients' writes to single nodes, begins a repair, and
/// counts only if all roots are equal afterwards. Times and bytes are the nodes' own (GET /v1/repairs), CPU is of
/// all nodes.
#[derive(Debug, Clone, Args)]
pub(crate) struct Repair {
    /// How many keys every node holds before
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    keys: u64,

    /// How many keys differ, one measurement each [default: of 0,1,100,1000,10000,100000 those that --keys allows]
    #[arg(long, value_name = "COUNT", value_delimiter = ',')]
    differ: Vec<String>,

    /// Length of a key in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    key_size: usize,

    /// Length of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 128)]
    value_size: u64,

    /// In what way they differ: random (half updated, a quarter missing on each side), cluster (the same, all
    /// neighbours in the tree), missing (all on one side), updated
    #[arg(long, value_name = "SHAPE", value_delimiter = ',', default_value = "random")]
    shape: Vec<String>,

    /// Round-trip times between nodes, added inside of the transport
    #[arg(long, value_name = "DURATION", value_delimiter = ',', default_value = "0")]
    rtt: Vec<String>,

    /// How what differs is found: auto, tree, sketch
    #[arg(long, value_name = "METHOD", value_delimiter = ',', default_value = "auto")]
    method: Vec<String>,

    /// How many nodes, 2 to 5; more than two are repaired in rounds until all are equal, and costs are summed
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    nodes: usize,

    /// How often each cell is measured; the median is shown, with least and greatest in --json and --csv
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    repeat: u64,

    /// With TLS between the nodes, and sealed heartbeats, by a cluster secret of their own
    #[arg(long, conflicts_with = "cluster")]
    secret: bool,

    /// The storage engine of its own nodes [default: sled]
    #[arg(long, value_name = "ENGINE", value_parser = ["sled", "fjall"], conflicts_with = "cluster")]
    engine: Option<String>,

    /// The same seed makes the same keys, values and differences
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,

    /// Connections that write
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    clients: u16,

    /// HTTP addresses of a cluster that runs already: the last one is held apart from the others for a while by
    /// POST /v1/drills (it must run with --allow-drills), and convergence is timed from outside. Keys begin with
    /// bench/ and stay
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    cluster: Vec<String>,

    /// How long it is held apart, 1s to 10m [default: as long as writing the differences takes]
    #[arg(long, value_name = "DURATION")]
    isolate: Option<String>,

    /// Where own nodes keep their data [default: the system's folder for temporary files]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Print one JSON object a row
    #[arg(long, conflicts_with = "csv")]
    json: bool,

    /// Print comma-separated values, names in the first line
    #[arg(long)]
    csv: bool,

    /// Also draw bytes against divergence into an SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

pub(crate) async fn run(arguments: Repair, interrupted: impl Future<Output = ()>) -> Result<(), CliError> {
    let plan = plan(&arguments)?;
    let mut rows = Vec::new();
    let outcome = if arguments.cluster.is_empty() {
        if let Some(warning) = nodes::check(arguments.dir.as_deref(), plan.bytes_needed())? {
            output::print_stderr(&warning);
        }
        let mut nodes = Nodes::plan(plan.nodes, Place::make(arguments.dir.as_deref())?)?;
        if let Some(engine) = &arguments.engine {
            nodes.with_setting("--engine", engine);
        }
        if arguments.secret {
            nodes.with_secret()?;
        }
        let mut show = |row: Row| report::each(&arguments, &mut rows, row);
        let outcome = unless(interrupted, on_own_nodes(&mut nodes, &plan, &mut show)).await;
        nodes.end().await;
        outcome
    } else {
        let mut show = |row: Row| report::each(&arguments, &mut rows, row);
        unless(interrupted, on_running_cluster(&arguments.cluster, &plan, &mut show)).await
    };
    // What was measured before an error is shown all the same.
    if !arguments.json && !arguments.csv && !rows.is_empty() {
        output::print(report::table(Screen::stdout(), &rows))?;
    }
    outcome?;
    if let Some(path) = &arguments.plot {
        std::fs::write(path, report::svg(&rows, &plan)).map_err(|error| {
            CliError::Failed(format!("the chart cannot be written to {}: {error}", path.display()))
        })?;
    }
    Ok(())
}

// What was asked for, checked before any work.

/// How many keys differ where nobody says.
const DIFFER: [u64; 6] = [0, 1, 100, 1_000, 10_000, 100_000];

const KEYS_MAX: u64 = 1_000_000_000;
const NODES: std::ops::RangeInclusive<usize> = 2..=5;
const REPEAT_MAX: u64 = 1_000;

/// The transport holds frames back for up to 5 s each way.
const RTT_MAX: Duration = Duration::from_secs(10);

const ISOLATE_MIN: Duration = Duration::from_secs(1);
const ISOLATE_MAX: Duration = Duration::from_secs(600);

/// How what differs is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Auto,
    Tree,
    Sketch,
}

impl Method {
    const ALL: [Self; 3] = [Self::Auto, Self::Tree, Self::Sketch];

    fn word(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Tree => "tree",
            Self::Sketch => "sketch",
        }
    }
}

/// All cells: each method with each round-trip time, shape and divergence.
#[derive(Debug, Clone)]
struct Plan {
    data: Data,
    keys: u64,
    differ: Vec<u64>,
    shapes: Vec<Shape>,
    rtts: Vec<Duration>,
    methods: Vec<Method>,
    nodes: usize,
    repeat: u64,
    clients: usize,
    isolate: Option<Duration>,
}

impl Plan {
    /// What own nodes may take on disk: the keys, and what every cell writes.
    fn bytes_needed(&self) -> u64 {
        let cells = (self.shapes.len() * self.rtts.len() * self.methods.len()) as u64;
        let writes = self.differ.iter().sum::<u64>().saturating_mul(self.repeat).saturating_mul(cells);
        let keys = self.keys.saturating_add(writes);
        nodes::bytes_needed(self.nodes as u64, keys, self.data.key_bytes, self.data.value_bytes)
    }
}

/// Reads the arguments.
///
/// # Errors
/// One line that says which of them cannot be and what to write instead.
fn plan(arguments: &Repair) -> Result<Plan, CliError> {
    checked(arguments).map_err(CliError::Refused)
}

fn checked(arguments: &Repair) -> Result<Plan, String> {
    if arguments.keys == 0 {
        return Err("--keys is 0: there has to be something to repair, 1 at least".into());
    }
    if arguments.keys > KEYS_MAX {
        return Err(format!("--keys is {} and can be {KEYS_MAX} at most", arguments.keys));
    }
    if arguments.cluster.is_empty() && !NODES.contains(&arguments.nodes) {
        return Err(format!("--nodes is {} and wants 2 to 5: repair is between nodes", arguments.nodes));
    }
    let differ = if arguments.differ.is_empty() {
        DIFFER.into_iter().filter(|differ| *differ <= arguments.keys).collect()
    } else {
        each(&arguments.differ, "--differ", |word| divergence(word, arguments.keys))?
    };
    let named = |word: &str| Shape::ALL.into_iter().find(|shape| shape.word() == word);
    let shapes = each(&arguments.shape, "--shape", |word| {
        named(word).ok_or_else(|| format!("--shape is {word:?}: write random, cluster, missing or updated"))
    })?;
    let named = |word: &str| Method::ALL.into_iter().find(|method| method.word() == word);
    let methods = each(&arguments.method, "--method", |word| {
        named(word).ok_or_else(|| format!("--method is {word:?}: write auto, tree or sketch"))
    })?;
    let rtts = each(&arguments.rtt, "--rtt", round_trip)?;
    if arguments.repeat == 0 || arguments.repeat > REPEAT_MAX {
        return Err(format!("--repeat is {} and wants 1 to {REPEAT_MAX}", arguments.repeat));
    }
    let isolate = arguments.isolate.as_deref().map(isolation).transpose()?;
    places(arguments, &rtts, &methods)?;
    Ok(Plan {
        data: data(arguments, &differ)?,
        keys: arguments.keys,
        differ,
        shapes,
        rtts,
        methods,
        nodes: arguments.nodes,
        repeat: arguments.repeat,
        clients: usize::from(arguments.clients),
        isolate,
    })
}

/// Each word of a list that has at least one.
fn each<T>(words: &[String], flag: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    let values: Vec<T> = words.iter().map(|word| read(word.trim())).collect::<Result<_, _>>()?;
    if values.is_empty() { Err(format!("{flag} is empty")) } else { Ok(values) }
}

fn divergence(word: &str, keys: u64) -> Result<u64, String> {
    let number: u64 =
        word.parse().map_err(|_| format!("--differ is {word:?}: write numbers of keys, like 0,100"))?;
    if number > keys {
        return Err(format!("--differ is {number}, more than the --keys that there are ({keys})"));
    }
    Ok(number)
}

fn round_trip(word: &str) -> Result<Duration, String> {
    let wrong = || format!("--rtt is {word:?}: write 0 or durations of up to {RTT_MAX:?}, like 50ms");
    let time =
        if word == "0" { Duration::ZERO } else { humantime::parse_duration(word).map_err(|_| wrong())? };
    if time > RTT_MAX { Err(wrong()) } else { Ok(time) }
}

fn isolation(word: &str) -> Result<Duration, String> {
    let wrong = || format!("--isolate is {word:?}: write a duration from 1s to 10m");
    let time = humantime::parse_duration(word.trim()).map_err(|_| wrong())?;
    if (ISOLATE_MIN..=ISOLATE_MAX).contains(&time) { Ok(time) } else { Err(wrong()) }
}

/// Where it is measured, and where the chart goes.
fn places(arguments: &Repair, rtts: &[Duration], methods: &[Method]) -> Result<(), String> {
    if arguments.cluster.is_empty() {
        if arguments.isolate.is_some() {
            return Err("--isolate goes with --cluster: own nodes are written to one by one".to_owned());
        }
    } else {
        if arguments.cluster.len() < 2 {
            return Err("--cluster names one node: repair is between nodes, name two or more".to_owned());
        }
        if rtts != [Duration::ZERO] || methods != [Method::Auto] {
            return Err(
                "--rtt and --method are settings of own nodes: leave them away with --cluster".to_owned()
            );
        }
    }
    let Some(path) = &arguments.plot else { return Ok(()) };
    output::check_writable(path).map_err(|why| format!("--plot is {}: {why}", path.display()))?;
    Ok(())
}

fn data(arguments: &Repair, differ: &[u64]) -> Result<Data, String> {
    let data = Data {
        prefix: if arguments.cluster.is_empty() { "" } else { data::PREFIX },
        key_bytes: arguments.key_size,
        value_bytes: usize::try_from(arguments.value_size).unwrap_or(usize::MAX),
        seed: arguments.seed,
    };
    let shortest = data.prefix.len() + data::KEY_BYTES_MIN;
    if !(shortest..=model::KEY_BYTES_MAX).contains(&arguments.key_size) {
        return Err(format!(
            "--key-size is {} and wants {shortest} to {}",
            arguments.key_size,
            model::KEY_BYTES_MAX
        ));
    }
    let most = arguments.keys.saturating_add(differ.iter().sum::<u64>().saturating_mul(arguments.repeat));
    // Neighbours in the tree are looked for among keys that are not used yet.
    if most.saturating_mul(8) > data.keys_max() {
        return Err(format!(
            "there are too few keys of --key-size {}: choose longer ones",
            arguments.key_size
        ));
    }
    if arguments.value_size > VALUE_BYTES_MAX {
        return Err(format!("--value-size is {} and can be {VALUE_BYTES_MAX} at most", arguments.value_size));
    }
    Ok(data)
}

// What other ways to repair would cost for the same keys: computed, not measured.

/// How a tree of fixed segments is cut: Riak's shape, 1,024 times 1,024 segments.
const BUCKETS: f64 = 1024.0;
const SEGMENTS: f64 = 1024.0 * 1024.0;

/// One hash with the number of what it is of, in bytes.
const HASH_BYTES: f64 = 20.0;

/// Bytes to find what differs with fixed segments, on average over keys that differ anywhere: a root, the hashes of
/// all buckets, those of the segments of each bucket that differs, and key and hash of each key in each segment
/// that differs. Both sides compare, one side sends.
fn fixed_segments(keys: u64, key_bytes: usize, differ: f64) -> f64 {
    if differ < 1.0 {
        return HASH_BYTES;
    }
    let touched = |of: f64| of * -f64::exp_m1(differ * f64::ln_1p(-1.0 / of));
    let (buckets, segments) = (touched(BUCKETS), touched(SEGMENTS));
    // A segment that differs holds one key that does, and of the others its share.
    let in_segments = differ.max(segments) + segments * (keys as f64 - differ).max(0.0) / SEGMENTS;
    HASH_BYTES * (1.0 + BUCKETS + buckets * BUCKETS) + in_segments * (key_bytes as f64 + HASH_BYTES)
}

// How nodes come to differ: which key is written to which node.

/// In what way nodes differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// Half updated, a quarter missing on each side, anywhere.
    Random,
    /// The same, all within one range of tokens. Keys that begin alike lie as far apart as any others, because
    /// their places are hashes: neighbours in the tree are the nearest to a cluster that there can be.
    Cluster,
    /// All missing on every node but the first.
    Missing,
    /// All updated.
    Updated,
}

impl Shape {
    const ALL: [Self; 4] = [Self::Random, Self::Cluster, Self::Missing, Self::Updated];

    fn word(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Cluster => "cluster",
            Self::Missing => "missing",
            Self::Updated => "updated",
        }
    }
}

/// The keys that all nodes hold.
#[derive(Debug, Clone)]
struct Keys {
    data: Data,
    /// Their numbers, in an order that each choice changes.
    held: Vec<u64>,
    /// The least number that was never used.
    next: u64,
    /// The version of values written next.
    version: u64,
}

/// How many keys are looked at for each one wanted within a range, over what is expected.
const PATIENCE: u64 = 64;

impl Keys {
    /// Keys 0 to `count`, version 0.
    fn new(data: Data, count: u64) -> Self {
        Self { data, held: (0..count).collect(), next: count, version: 0 }
    }

    fn count(&self) -> u64 {
        self.held.len() as u64
    }

    /// The writes that make `differ` keys differ between `nodes` nodes. Once nodes are repaired all hold them.
    /// The same calls give the same writes.
    fn differ(&mut self, differ: u64, shape: Shape, nodes: usize) -> Result<Vec<Write>, CliError> {
        self.version += 1;
        let created = match shape {
            Shape::Random | Shape::Cluster => differ / 4 * 2,
            Shape::Missing => differ,
            Shape::Updated => 0,
        };
        let updated = usize::try_from(differ - created).unwrap_or(usize::MAX).min(self.held.len());
        let mut dice = Dice::new(mix(self.data.seed).wrapping_add(self.version));
        let range = if shape == Shape::Cluster { Some(self.neighbours(updated, &mut dice)) } else { None };
        if range.is_none() {
            self.choose(updated, &mut dice);
        }
        let version = self.version;
        let mut writes: Vec<Write> = self
            .held
            .iter()
            .take(updated)
            .map(|index| (*index, version))
            .enumerate()
            .map(|(number, (index, version))| Write { node: number % nodes.max(1), index, version })
            .collect();
        for number in 0..created {
            let node = if shape == Shape::Missing { 0 } else { (number % nodes.max(1) as u64) as usize };
            let index = self.fresh(range)?;
            writes.push(Write { node, index, version });
            self.held.push(index);
        }
        // In no order: else one node would get all of its writes first.
        for at in (1..writes.len()).rev() {
            writes.swap(at, dice.below(at as u64 + 1) as usize);
        }
        Ok(writes)
    }

    /// Puts this many keys, chosen evenly, in front.
    fn choose(&mut self, count: usize, dice: &mut Dice) {
        for at in 0..count {
            let other = at as u64 + dice.below((self.held.len() - at) as u64);
            self.held.swap(at, other as usize);
        }
    }

    /// Puts this many neighbours in token order in front, and gives back the range of tokens around them.
    fn neighbours(&mut self, count: usize, dice: &mut Dice) -> (u64, u64) {
        let data = self.data;
        self.held.sort_by_cached_key(|index| token(&data, *index));
        let from = dice.below((self.held.len() - count) as u64 + 1) as usize;
        self.held.rotate_left(from);
        let at = |number: usize| self.held.get(number).map(|index| token(&data, *index));
        // Up to the next one; a range that would wrap around the end goes up to the end.
        let first = at(0).unwrap_or(0);
        let last = at(count).filter(|last| *last > first).unwrap_or(u64::MAX);
        (first, last)
    }

    /// A key that was never used, of a token within the range.
    fn fresh(&mut self, range: Option<(u64, u64)>) -> Result<u64, CliError> {
        let Some((first, last)) = range else {
            self.next += 1;
            return Ok(self.next - 1);
        };
        let part = (last - first) as f64 / u64::MAX as f64;
        let patience = (PATIENCE as f64 / part.max(1e-15)) as u64;
        for index in self.next..self.next.saturating_add(patience).min(self.data.keys_max()) {
            if (first..=last).contains(&token(&self.data, index)) {
                self.next = index + 1;
                return Ok(index);
            }
        }
        Err(CliError::Failed("no further keys are found in the range: choose a longer --key-size".to_owned()))
    }
}

fn token(data: &Data, index: u64) -> u64 {
    model::Key::new(data.key(index)).map_or(0, |key| key.token().0)
}

// One repair between two nodes, from being asked for to equal roots.

/// Longest time for one repair. It may take several sessions.
const REPAIR_WITHIN: Duration = Duration::from_secs(1800);

/// Between two looks at a session: at first short, since it may take a millisecond, then longer, since looking costs
/// the node time that would count as repair's.
const LOOK_FIRST: Duration = Duration::from_millis(2);
const LOOK_MAX: Duration = Duration::from_millis(100);

/// What a repair cost, all of its sessions and both directions together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Costs {
    sessions: u64,
    round_trips: u64,
    found: u64,
    bytes_find: u64,
    bytes_names: u64,
    bytes_total: u64,
    bytes_ideal: u64,
    wall: Duration,
}

impl Costs {
    fn add(&mut self, session: &RepairSession) {
        self.sessions += 1;
        self.round_trips += u64::from(session.round_trips);
        self.found += session.found;
        self.bytes_find += session.bytes_find;
        self.bytes_names += session.bytes_names;
        self.bytes_total += session.bytes_total();
        self.bytes_ideal += session.bytes_ideal;
        self.wall += Duration::from_micros(session.elapsed_us);
    }
}

/// The costs, and how what differed was found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Repaired {
    costs: Costs,
    methods: Vec<&'static str>,
}

impl Repaired {
    fn add(&mut self, session: &RepairSession) {
        self.costs.add(session);
        if let Some(method) = session.method.map(RepairMethod::name)
            && !self.methods.contains(&method)
        {
            self.methods.push(method);
        }
    }
}

/// Has a node repair itself with a member, and waits until a session has proven both identical.
async fn repair(node: &Client, peer: &str, into: &mut Repaired) -> Result<(), CliError> {
    let begun = node.repair(peer).await.map_err(explain_write)?;
    let deadline = Instant::now() + REPAIR_WITHIN;
    let mut pause = LOOK_FIRST;
    loop {
        sleep(pause).await;
        pause = (pause * 2).min(LOOK_MAX);
        let mut sessions = node.repairs().await?.repairs;
        sessions.retain(|session| session.peer == peer && session.started_ms >= begun.since_ms);
        if let Some(failed) = sessions.iter().find(|session| is_failure(session)) {
            let why = failed.failure.as_deref().unwrap_or("it does not say why");
            return Err(CliError::Failed(format!("a session with {peer} was given up: {why}")));
        }
        if sessions.iter().any(|session| session.outcome == Some(RepairOutcome::Identical)) {
            sessions.iter().filter(|session| session.outcome.is_some()).for_each(|session| into.add(session));
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!("a repair with {peer} took longer than {REPAIR_WITHIN:?}")));
        }
    }
}

fn is_failure(session: &RepairSession) -> bool {
    matches!(session.outcome, Some(RepairOutcome::Aborted | RepairOutcome::Failed))
}

// The measurement on nodes of its own.

/// In how many rounds nodes must have become equal. Of more than two, the first round brings everything to the
/// first node and the second one back to all.
const ROUNDS_MAX: usize = 4;

/// How long nodes may take to see each other.
const SEEN_WITHIN: Duration = Duration::from_secs(60);

/// Between writing and measuring, so that what the writes left to do is done.
const SETTLE: Duration = Duration::from_millis(1_500);

type Show<'a> = &'a mut dyn FnMut(Row) -> Result<(), CliError>;

/// Measures all cells.
async fn on_own_nodes(nodes: &mut Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    loaded(nodes, plan).await?;
    let mut keys = Keys::new(plan.data, plan.keys);
    let mut fresh = true;
    for method in &plan.methods {
        for rtt in &plan.rtts {
            let settings = settings(*method, *rtt, "fsync");
            for index in 0..plan.nodes {
                nodes.stop(index).await?;
            }
            if fresh {
                show(filled(nodes, plan, *method, *rtt, &settings).await?)?;
            } else {
                for index in 0..plan.nodes {
                    nodes.start(index, &settings)?;
                }
            }
            fresh = false;
            let controls = up(nodes, plan).await?;
            for shape in &plan.shapes {
                for differ in &plan.differ {
                    let cell = own_cell(plan, *differ, shape.word(), *method, *rtt);
                    let samples = cell_measured(nodes, plan, &controls, &mut keys, (*differ, *shape)).await?;
                    show(Row { cell, samples })?;
                }
            }
        }
    }
    Ok(())
}

fn own_cell(plan: &Plan, differ: u64, shape: &'static str, method: Method, rtt: Duration) -> Cell {
    Cell {
        keys: plan.keys,
        differ,
        shape,
        method: method.word(),
        nodes: plan.nodes,
        rtt: Some(rtt),
        key_bytes: plan.data.key_bytes,
        value_bytes: plan.data.value_bytes,
    }
}

/// Nothing but what is asked for: no sessions of their own, no rumors.
fn settings(method: Method, rtt: Duration, durability: &str) -> Vec<String> {
    let one_way = format!("{}us", (rtt / 2).as_micros());
    let said = [
        ["--anti-entropy", "off"],
        ["--rumors", "off"],
        ["--repair-method", method.word()],
        ["--transport-delay", &one_way],
        ["--durability", durability],
    ];
    said.iter().flatten().map(|word| (*word).to_owned()).collect()
}

/// All keys by clients into the first node; nothing is measured, so it need not wait for the disk.
async fn loaded(nodes: &mut Nodes, plan: &Plan) -> Result<(), CliError> {
    nodes.start(0, &settings(Method::Auto, Duration::ZERO, "interval"))?;
    nodes.ready(0).await?;
    let progress = Progress::new("writing keys", plan.keys);
    let write = |number: u64| Write { node: 0, index: number, version: 0 };
    fill(&[nodes.host(0)?], plan.data, plan.keys, &write, plan.clients, &progress).await
}

/// The nodes without anything are filled: the repair of everything. The row is of the second node.
async fn filled(
    nodes: &mut Nodes,
    plan: &Plan,
    method: Method,
    rtt: Duration,
    settings: &[String],
) -> Result<Row, CliError> {
    nodes.start(0, settings)?;
    nodes.ready(0).await?;
    sleep(SETTLE).await;
    let (cpu, name) = (nodes.cpu(), nodes.name(1)?);
    nodes.start(1, settings)?;
    nodes.ready(1).await?;
    // The second node's whole life, and what the first one did meanwhile.
    let used = nodes.cpu_since(&[cpu, vec![Default::default()]].concat());
    let controls = vec![nodes.host(0)?.remote()?, nodes.host(1)?.remote()?];
    let held = match same(&controls).await? {
        Some(held) => held,
        None => return Err(CliError::Failed(format!("{name} is ready and does not hold what n1 holds"))),
    };
    let sessions = match controls.last() {
        Some(control) => control.repairs().await?.repairs,
        None => Vec::new(),
    };
    let mut repaired = Repaired::default();
    sessions.iter().filter(|session| session.found + session.received > 0).for_each(|s| repaired.add(s));
    let wall = repaired.costs.wall;
    for index in 2..plan.nodes {
        nodes.start(index, settings)?;
        nodes.ready(index).await?;
    }
    let cell = own_cell(plan, plan.keys, "empty", method, rtt);
    Ok(Row { cell, samples: vec![Sample { repaired, wall, cpu: Some(used), held }] })
}

/// Waits until all nodes serve and see each other, and checks that they hold the same.
async fn up(nodes: &mut Nodes, plan: &Plan) -> Result<Vec<Client>, CliError> {
    let mut controls = Vec::new();
    for index in 0..plan.nodes {
        nodes.ready(index).await?;
        controls.push(nodes.host(index)?.remote()?);
    }
    let deadline = Instant::now() + SEEN_WITHIN;
    for (index, control) in controls.iter().enumerate() {
        loop {
            let members = control.cluster().await?.members;
            let alive = members.iter().filter(|member| member.liveness == Liveness::Alive).count();
            if alive >= plan.nodes {
                break;
            }
            if Instant::now() >= deadline {
                return Err(CliError::Failed(format!("{} does not see all others", nodes.host(index)?.url)));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
    if same(&controls).await?.is_none() {
        return Err(CliError::Failed(
            "the nodes do not hold the same before anything is measured".to_owned(),
        ));
    }
    Ok(controls)
}

/// All repeats of one cell. A repeat after which roots are not equal is an error, never a number.
async fn cell_measured(
    nodes: &Nodes,
    plan: &Plan,
    controls: &[Client],
    keys: &mut Keys,
    (differ, shape): (u64, Shape),
) -> Result<Vec<Sample>, CliError> {
    let mut samples = Vec::new();
    let hosts = (0..plan.nodes).map(|index| nodes.host(index)).collect::<Result<Vec<_>, _>>()?;
    for _ in 0..plan.repeat {
        let held = keys.count();
        let writes = keys.differ(differ, shape, plan.nodes)?;
        let progress = Progress::new(format!("making {differ} keys differ"), writes.len() as u64);
        let nothing = Write { node: 0, index: 0, version: 0 };
        let write = |number: u64| writes.get(number as usize).copied().unwrap_or(nothing);
        fill(&hosts, plan.data, writes.len() as u64, &write, plan.clients, &progress).await?;
        drop(progress);
        sleep(SETTLE).await;
        let cpu = nodes.cpu();
        let repaired = repaired(nodes, plan, controls).await?;
        let used = nodes.cpu_since(&cpu);
        let equal = same(controls).await?;
        if equal != Some(keys.count()) {
            return Err(CliError::Failed(format!(
                "{differ} keys differed and the nodes did not become equal with {} keys: {equal:?}",
                keys.count()
            )));
        }
        samples.push(Sample { wall: repaired.costs.wall, repaired, cpu: Some(used), held });
    }
    Ok(samples)
}

/// Rounds of repairs between the first node and each other one, until all roots are equal.
async fn repaired(nodes: &Nodes, plan: &Plan, controls: &[Client]) -> Result<Repaired, CliError> {
    let mut total = Repaired::default();
    for round in 0..ROUNDS_MAX {
        if round > 0 && same(controls).await?.is_some() {
            break;
        }
        for index in 1..plan.nodes {
            let name = nodes.name(index)?;
            if let Some(first) = controls.first() {
                repair(first, &name, &mut total).await?;
            }
        }
    }
    Ok(total)
}

// The measurement on a cluster that runs already: one member is held apart, the two sides are written to, and
// their becoming equal again is timed from outside.

/// How long the nodes may take to answer at all, and to hold the same before anything is measured.
const READY_WITHIN: Duration = Duration::from_secs(60);
const SAME_WITHIN: Duration = Duration::from_secs(900);

/// Between two lines that say what is waited for.
const SAY_EVERY: Duration = Duration::from_secs(8);

/// How often roots are asked for; the times measured are as exact as this.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The least time apart: that much is needed for the others to notice.
const APART_MIN: Duration = Duration::from_secs(8);

/// Measures all cells.
async fn on_running_cluster(urls: &[String], plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    for url in urls {
        hosts.push(Arc::new(Host::find(url.trim()).await?));
    }
    let controls: Vec<Client> = hosts.iter().map(|host| host.remote()).collect::<Result<_, _>>()?;
    wait_same(&controls, READY_WITHIN).await?;
    may_drill(&hosts, &controls).await?;
    let progress = Progress::new("writing keys", plan.keys);
    let count = hosts.len() as u64;
    let write = |number: u64| Write { node: (number % count) as usize, index: number, version: 0 };
    let began = Instant::now();
    fill(&hosts, plan.data, plan.keys, &write, plan.clients, &progress).await?;
    let rate = plan.keys as f64 / began.elapsed().as_secs_f64().max(1e-3);
    drop(progress);
    wait_same(&controls, SAME_WITHIN).await?;
    let mut keys = Keys::new(plan.data, plan.keys);
    for shape in &plan.shapes {
        for differ in &plan.differ {
            let mut samples = Vec::new();
            for _ in 0..plan.repeat {
                let apart = plan.isolate.unwrap_or_else(|| apart(*differ, rate));
                let cluster = Cluster { hosts: &hosts, controls: &controls, plan };
                samples.push(cluster.measured(&mut keys, *differ, *shape, apart).await?);
            }
            show(Row { cell: cluster_cell(plan, hosts.len(), *differ, *shape), samples })?;
        }
    }
    Ok(())
}

/// Long enough for the writes at a quarter of the rate at which the cluster took the first ones.
fn apart(differ: u64, rate: f64) -> Duration {
    let writing = Duration::from_secs_f64((differ as f64 * 4.0 / rate.max(1.0)).min(600.0));
    (APART_MIN + writing).min(ISOLATE_MAX)
}

fn cluster_cell(plan: &Plan, nodes: usize, differ: u64, shape: Shape) -> Cell {
    Cell {
        keys: plan.keys,
        differ,
        shape: shape.word(),
        method: "auto",
        nodes,
        rtt: None,
        key_bytes: plan.data.key_bytes,
        value_bytes: plan.data.value_bytes,
    }
}

/// Waits until all nodes answer and show the same root; says what it waits for, now and then.
async fn wait_same(controls: &[Client], within: Duration) -> Result<(), CliError> {
    let deadline = Instant::now() + within;
    let mut say_at = Instant::now() + SAY_EVERY / 4;
    loop {
        let outcome = same(controls).await;
        if matches!(outcome, Ok(Some(_))) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let unequal = || CliError::Failed(format!("the nodes do not hold the same after {within:?}"));
            return Err(outcome.err().unwrap_or_else(unequal));
        }
        if Instant::now() >= say_at {
            say_at += SAY_EVERY;
            let left = deadline.duration_since(Instant::now()).as_secs();
            let why = match &outcome {
                Err(error) => error.message().unwrap_or_default(),
                Ok(_) => "they do not hold the same yet".to_owned(),
            };
            output::print_stderr(&format!("waiting for the nodes, for up to {left} s more: {why}"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Asks the member that will be held apart whether it lets itself be, before a million keys are written.
async fn may_drill(hosts: &[Arc<Host>], controls: &[Client]) -> Result<(), CliError> {
    let (Some(host), Some(last)) = (hosts.last(), controls.last()) else { return Ok(()) };
    if last.drills().await?.allowed {
        return Ok(());
    }
    Err(CliError::Refused(format!(
        "{} takes no drills: start that node with --allow-drills (MANGROVE_ALLOW_DRILLS=on), or name another last",
        host.url
    )))
}

struct Cluster<'a> {
    hosts: &'a [Arc<Host>],
    controls: &'a [Client],
    plan: &'a Plan,
}

impl Cluster<'_> {
    /// Holds the last member apart, makes it and the first differ, and times how they become equal.
    async fn measured(
        self,
        keys: &mut Keys,
        differ: u64,
        shape: Shape,
        apart: Duration,
    ) -> Result<Sample, CliError> {
        let (held, writes) = (keys.count(), keys.differ(differ, shape, 2)?);
        let sides: Vec<Arc<Host>> =
            self.hosts.first().into_iter().chain(self.hosts.last()).cloned().collect();
        let Some(last) = self.controls.last() else {
            return Err(CliError::Failed("there is no node to hold apart".to_owned()));
        };
        let drill = last.drill_isolate(apart).await.map_err(explain_write)?;
        let left = drill.remaining_ms.map_or(apart, Duration::from_millis);
        let ends = Instant::now() + left;
        let progress = Progress::new(format!("making {differ} keys differ"), writes.len() as u64);
        let nothing = Write { node: 0, index: 0, version: 0 };
        let write = |number: u64| writes.get(number as usize).copied().unwrap_or(nothing);
        fill(&sides, self.plan.data, writes.len() as u64, &write, self.plan.clients, &progress).await?;
        drop(progress);
        if Instant::now() >= ends {
            return Err(CliError::Failed(format!(
                "writing {differ} keys took longer than the {apart:?} that the member was held apart: choose a \
                 longer --isolate"
            )));
        }
        // Asked while it is apart: the session that repairs may begin before this process wakes.
        let since = last.repairs().await?.now_ms;
        sleep_until(ends).await;
        let wall = loop {
            if same(self.controls).await?.is_some() {
                break ends.elapsed();
            }
            if ends.elapsed() > SAME_WITHIN {
                let text =
                    format!("{differ} keys differed and the nodes did not become equal in {SAME_WITHIN:?}");
                return Err(CliError::Failed(text));
            }
            sleep(LOOK_EVERY).await;
        };
        let mut repaired = Repaired::default();
        // The session that made them equal may still have to say so to the other side.
        sleep(Duration::from_millis(300)).await;
        let sessions = match self.controls.last() {
            Some(last) => last.repairs().await?.repairs,
            None => Vec::new(),
        };
        let of_this = sessions.iter().filter(|session| session.started_ms >= since && session.found > 0);
        of_this.for_each(|session| repaired.add(session));
        Ok(Sample { repaired, wall, cpu: None, held })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser;

    use super::report::Spread;
    use super::*;

    #[test]
    fn fixed_segments_cost_what_their_shape_says() {
        assert_eq!(fixed_segments(1_000_000, 16, 0.0), 20.0);
        // All buckets and one bucket's segments: twice 1,024 hashes.
        assert!((40_000.0..42_000.0).contains(&fixed_segments(1_000_000, 16, 1.0)));
        // Nearly every bucket is touched long before all segments are.
        let each = |differ: u32| fixed_segments(1_000_000, 16, f64::from(differ)) / f64::from(differ);
        assert!((12_000.0..15_000.0).contains(&each(1_000)), "{}", each(1_000));
        assert!((2_000.0..2_500.0).contains(&each(10_000)), "{}", each(10_000));
        assert!((200.0..300.0).contains(&each(100_000)), "{}", each(100_000));
    }

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        repair: Repair,
    }

    fn repair(arguments: &[&str]) -> Repair {
        Line::try_parse_from(["repair"].iter().chain(arguments)).unwrap().repair
    }

    #[test]
    fn impossible_arguments_are_one_line_each() {
        for (arguments, says) in [
            (["--keys", "10", "--differ", "0,11"].as_slice(), "--differ is 11, more than the --keys"),
            (&["--differ", "many"], "--differ is \"many\""),
            (&["--differ=-1,2"], "--differ is \"-1\""),
            (&["--nodes", "1"], "--nodes is 1 and wants 2 to 5"),
            (&["--nodes", "6"], "--nodes is 6"),
            (&["--shape", "round"], "--shape is \"round\""),
            (&["--method", "magic"], "--method is \"magic\""),
            (&["--rtt", "50"], "--rtt is \"50\""),
            (&["--rtt", "1m"], "--rtt is \"1m\""),
            (&["--repeat", "0"], "--repeat is 0"),
            (&["--value-size", "99999999"], "--value-size is 99999999"),
            (&["--key-size", "5"], "--key-size is 5"),
            (&["--key-size", "8", "--keys", "600000000"], "too few keys"),
            (&["--keys", "10000000000"], "--keys is 10000000000"),
            (&["--plot", "no/such/folder/x.svg"], "--plot is no/such/folder/x.svg"),
            (&["--plot", "/"], "--plot is /"),
            (&["--isolate", "5s"], "--isolate goes with --cluster"),
            (&["--cluster", "a:1"], "--cluster names one node"),
            (&["--cluster", "a:1,b:1", "--rtt", "50ms"], "settings of own nodes"),
            (&["--cluster", "a:1,b:1", "--isolate", "1h"], "--isolate is \"1h\""),
        ] {
            let error = plan(&repair(arguments)).unwrap_err();
            let line = error.message().unwrap();
            assert!(
                error.exit_code() == 2 && line.contains(says) && !line.contains('\n'),
                "{arguments:?}: {line}"
            );
        }
        let plan =
            plan(&repair(&["--rtt", "0,50ms", "--method", "tree,sketch", "--keys", "100000"])).unwrap();
        assert_eq!(plan.rtts, [Duration::ZERO, Duration::from_millis(50)]);
        assert_eq!(plan.methods, [Method::Tree, Method::Sketch]);
        assert_eq!((plan.differ.len(), plan.nodes, plan.repeat), (6, 2, 5));
        assert!(plan.bytes_needed() > 100_000_000);
    }

    fn keys(count: u64) -> Keys {
        Keys::new(plan(&repair(&[])).unwrap().data, count)
    }

    #[test]
    fn the_same_seed_makes_the_same_differences() {
        let (mut one, mut two) = (keys(1_000), keys(1_000));
        for shape in Shape::ALL {
            let writes = one.differ(100, shape, 2).unwrap();
            assert_eq!(writes, two.differ(100, shape, 2).unwrap());
            assert_ne!(writes, two.clone().differ(100, shape, 2).unwrap(), "each time others");
            let written: BTreeSet<u64> = writes.iter().map(|write| write.index).collect();
            assert_eq!(written.len(), 100, "{shape:?}: no key twice");
        }
        assert_eq!(one.count(), 1_000 + 50 + 50 + 100);
    }

    #[test]
    fn each_shape_writes_what_it_says() {
        let new = |writes: &[Write], node| {
            writes.iter().filter(|write| write.index >= 1_000 && write.node == node).count()
        };
        let old = |writes: &[Write]| writes.iter().filter(|write| write.index < 1_000).count();
        let of = |shape| keys(1_000).differ(40, shape, 2).unwrap();
        let random = of(Shape::Random);
        assert_eq!((old(&random), new(&random, 0), new(&random, 1)), (20, 10, 10));
        let missing = of(Shape::Missing);
        assert_eq!((old(&missing), new(&missing, 0), new(&missing, 1)), (0, 40, 0));
        assert_eq!(old(&of(Shape::Updated)), 40);
        let cluster = of(Shape::Cluster);
        assert_eq!((old(&cluster), new(&cluster, 0), new(&cluster, 1)), (20, 10, 10));
        let data = plan(&repair(&[])).unwrap().data;
        let token = |write: &Write| model::Key::new(data.key(write.index)).unwrap().token().0;
        let tokens: Vec<u64> = cluster.iter().map(token).collect();
        let width = tokens.iter().max().unwrap() - tokens.iter().min().unwrap();
        assert!(width < u64::MAX / 20, "{width}: 20 of 1,000 keys lie within a thirtieth");
        for differ in [0, 1, 3, 4, 999, 1_000] {
            for shape in Shape::ALL {
                assert_eq!(keys(1_000).differ(differ, shape, 3).unwrap().len() as u64, differ, "{shape:?}");
            }
        }
    }

    /// A row such as real nodes give.
    fn row(differ: u64, repeats: u64) -> Row {
        let cell = Cell {
            keys: 1_000_000,
            differ,
            shape: "random",
            method: "auto",
            nodes: 2,
            rtt: Some(Duration::ZERO),
            key_bytes: 16,
            value_bytes: 128,
        };
        let sample = |number: u64| {
            let costs = Costs {
                sessions: 1,
                round_trips: 2,
                found: differ,
                bytes_find: 150 + 12 * differ,
                bytes_names: 20 * differ,
                bytes_total: 500 + 200 * differ,
                bytes_ideal: 170 * differ,
                wall: Duration::from_micros(1_500 + 20 * differ + number),
            };
            let repaired = Repaired { costs, methods: vec!["sketch"] };
            Sample {
                wall: costs.wall,
                repaired,
                cpu: Some(Duration::from_micros(900 + 15 * differ)),
                held: 1_000_000,
            }
        };
        Row { cell, samples: (0..repeats).map(sample).collect() }
    }

    #[test]
    fn the_median_and_what_lies_around_it() {
        let of = |numbers: &[f64]| Spread::of(numbers.to_vec()).map(|s| (s.min, s.median, s.max));
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[3.0]), Some((3.0, 3.0, 3.0)));
        assert_eq!(of(&[9.0, 1.0, 2.0]), Some((1.0, 2.0, 9.0)));
        assert_eq!(of(&[4.0, 1.0, 2.0, 9.0]), Some((1.0, 3.0, 9.0)));
    }

    #[test]
    fn rows_as_a_table() {
        let rows: Vec<Row> = [0, 1, 1_000, 100_000].map(|differ| row(differ, 3)).into();
        insta::assert_snapshot!(report::table(Screen::PLAIN, &rows));
    }

    #[test]
    fn rows_as_json_and_as_comma_separated_values() {
        insta::assert_snapshot!(output::json_line(&row(1_000, 2)).unwrap());
        let csv = report::csv(&row(1_000, 2), true)
            + &report::csv(&Row { cell: Cell { rtt: None, ..row(1, 1).cell }, ..row(1, 1) }, false);
        insta::assert_snapshot!(csv);
        let counts: BTreeSet<usize> = csv.lines().map(|line| line.split(',').count()).collect();
        assert_eq!(counts.len(), 1, "{counts:?}");
    }

    #[test]
    fn the_chart_is_well_formed_whatever_was_measured() {
        let plan = plan(&repair(&[])).unwrap();
        let rows: Vec<Row> = [0, 1, 100, 1_000, 10_000, 100_000].map(|differ| row(differ, 1)).into();
        let chart = report::svg(&rows, &plan);
        well_formed(&chart);
        insta::assert_snapshot!(chart);
        assert_eq!(chart.matches("<polyline").count(), 4);
        assert_eq!(chart.matches("<circle").count(), 5, "a logarithm has no place for 0");
        for words in ["Mangrove (measured)", "ideal", "naive", "fixed segments", "1,000,000 keys", "dark"] {
            assert!(chart.contains(words), "{words}");
        }
        for few in [&rows[..0], &rows[..1], &rows[1..2]] {
            let chart = report::svg(few, &plan);
            well_formed(&chart);
            assert!(!chart.contains("NaN") && !chart.contains("inf"), "{chart}");
        }
    }

    /// Every tag is closed in order, every attribute quoted.
    fn well_formed(xml: &str) {
        let mut open = Vec::new();
        let mut rest = xml;
        while let Some(at) = rest.find('<') {
            let end = at + rest[at..].find('>').expect("a tag ends");
            let tag = &rest[at + 1..end];
            assert!(tag.matches('"').count().is_multiple_of(2), "{tag}");
            let name = |tag: &str| tag.split_whitespace().next().unwrap().to_owned();
            match tag.strip_prefix('/') {
                Some(closed) => assert_eq!(open.pop().as_deref(), Some(closed)),
                None if tag.ends_with('/') => {}
                None => open.push(name(tag)),
            }
            rest = &rest[end + 1..];
            assert!(!rest[..rest.find('<').unwrap_or(rest.len())].contains('&'));
        }
        assert!(open.is_empty(), "{open:?}");
    }
}
