//! `mangrove bench repair`: what it costs to make nodes identical again, against what it must cost at least.

mod own;
mod plot;
mod row;
mod running;

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use client::{Client, RepairMethod, RepairOutcome, RepairSession};
use command::why::explained_write;
use tokio::time::{Instant, sleep};

use self::row::Row;
use super::nodes::Nodes;
use super::place::{self, Place};
use super::{data, unless};
use crate::bench::data::{Data, Dice, mix};
use crate::bench::fill::Write;
use crate::bench::load::VALUE_BYTES_MAX;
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
        if let Some(warning) = place::check(arguments.dir.as_deref(), plan.bytes_needed())? {
            output::say(&warning);
        }
        let mut nodes = Nodes::plan(plan.nodes, Place::make(arguments.dir.as_deref())?)?;
        if let Some(engine) = &arguments.engine {
            nodes.with_setting("--engine", engine);
        }
        if arguments.secret {
            nodes.with_secret()?;
        }
        let mut show = |row: Row| row::each(&arguments, &mut rows, row);
        let outcome = unless(interrupted, own::run(&mut nodes, &plan, &mut show)).await;
        nodes.end().await;
        outcome
    } else {
        let mut show = |row: Row| row::each(&arguments, &mut rows, row);
        unless(interrupted, running::run(&arguments.cluster, &plan, &mut show)).await
    };
    // What was measured before an error is shown all the same.
    if !arguments.json && !arguments.csv && !rows.is_empty() {
        output::print(row::table(Screen::stdout(), &rows))?;
    }
    outcome?;
    if let Some(path) = &arguments.plot {
        std::fs::write(path, plot::svg(&rows, &plan)).map_err(|error| {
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
pub(crate) const ISOLATE_MAX: Duration = Duration::from_secs(600);

/// How what differs is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    Auto,
    Tree,
    Sketch,
}

impl Method {
    const ALL: [Self; 3] = [Self::Auto, Self::Tree, Self::Sketch];

    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Tree => "tree",
            Self::Sketch => "sketch",
        }
    }
}

/// All cells: each method with each round-trip time, shape and divergence.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) data: Data,
    pub(crate) keys: u64,
    pub(crate) differ: Vec<u64>,
    pub(crate) shapes: Vec<Shape>,
    pub(crate) rtts: Vec<Duration>,
    pub(crate) methods: Vec<Method>,
    pub(crate) nodes: usize,
    pub(crate) repeat: u64,
    pub(crate) clients: usize,
    pub(crate) isolate: Option<Duration>,
}

impl Plan {
    /// What own nodes may take on disk: the keys, and what every cell writes.
    pub(crate) fn bytes_needed(&self) -> u64 {
        let cells = (self.shapes.len() * self.rtts.len() * self.methods.len()) as u64;
        let writes = self.differ.iter().sum::<u64>().saturating_mul(self.repeat).saturating_mul(cells);
        let keys = self.keys.saturating_add(writes);
        place::bytes_needed(self.nodes as u64, keys, self.data.key_bytes, self.data.value_bytes)
    }
}

/// Reads the arguments.
///
/// # Errors
/// One line that says which of them cannot be and what to write instead.
pub(crate) fn plan(arguments: &Repair) -> Result<Plan, CliError> {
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
    output::writable(path).map_err(|why| format!("--plot is {}: {why}", path.display()))?;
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
pub(crate) fn fixed_segments(keys: u64, key_bytes: usize, differ: f64) -> f64 {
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
pub(crate) enum Shape {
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
    pub(crate) const ALL: [Self; 4] = [Self::Random, Self::Cluster, Self::Missing, Self::Updated];

    pub(crate) fn word(self) -> &'static str {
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
pub(crate) struct Keys {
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
    pub(crate) fn new(data: Data, count: u64) -> Self {
        Self { data, held: (0..count).collect(), next: count, version: 0 }
    }

    pub(crate) fn count(&self) -> u64 {
        self.held.len() as u64
    }

    /// The writes that make `differ` keys differ between `nodes` nodes. Once nodes are repaired all hold them.
    /// The same calls give the same writes.
    pub(crate) fn differ(&mut self, differ: u64, shape: Shape, nodes: usize) -> Result<Vec<Write>, CliError> {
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

/// Longest time for one repair. A session takes 5 minutes at most, and several may be needed.
const REPAIR_WITHIN: Duration = Duration::from_secs(1800);

/// Between two looks at a session: at first short, since it may take a millisecond, then longer, since looking costs
/// the node time that would count as repair's.
const LOOK_FIRST: Duration = Duration::from_millis(2);
const LOOK_MAX: Duration = Duration::from_millis(100);

/// What a repair cost, all of its sessions and both directions together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Costs {
    pub(crate) sessions: u64,
    pub(crate) round_trips: u64,
    pub(crate) found: u64,
    pub(crate) bytes_find: u64,
    pub(crate) bytes_names: u64,
    pub(crate) bytes_total: u64,
    pub(crate) bytes_ideal: u64,
    pub(crate) wall: Duration,
}

impl Costs {
    pub(crate) fn add(&mut self, session: &RepairSession) {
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
pub(crate) struct Repaired {
    pub(crate) costs: Costs,
    pub(crate) methods: Vec<&'static str>,
}

impl Repaired {
    pub(crate) fn add(&mut self, session: &RepairSession) {
        self.costs.add(session);
        if let Some(method) = session.method.map(RepairMethod::name)
            && !self.methods.contains(&method)
        {
            self.methods.push(method);
        }
    }
}

/// Has a node repair itself with a member, and waits until a session has proven both identical.
pub(crate) async fn repair(node: &Client, peer: &str, into: &mut Repaired) -> Result<(), CliError> {
    let begun = node.repair(peer).await.map_err(explained_write)?;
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

#[cfg(test)]
mod cost_tests {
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
}

#[cfg(test)]
mod tests;
