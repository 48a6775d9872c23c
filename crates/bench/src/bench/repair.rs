//! `mangrove bench repair`: measures the cost of repairing diverged nodes and compares it with the
//! theoretical minimum.
//!
//! A case is one combination of repair method, round-trip time, divergence shape and number of differing
//! keys.

mod report;

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use client::{Client, Liveness, RepairMethod, RepairOutcome, RepairSession};
use command::explain::explain_write;
use tokio::time::{Instant, sleep, sleep_until};

use self::report::{BenchCase, CaseResult, Sample};
use super::connection::Host;
use super::dataset::{self, Dataset, SplitMix64, mix64};
use super::fill::{WriteSpec, fill};
use super::load::VALUE_BYTES_MAX;
use super::nodes::BenchCluster;
use super::progress::Progress;
use super::work_dir;
use super::{key_count_if_converged, run_until_interrupted};
use crate::error::CliError;
use crate::output::{self, Screen};

/// Measure the cost of repairing nodes that have diverged
///
/// Without --cluster, the benchmark starts local nodes (`mangrove serve`, with data on disk, over loopback
/// TCP) in a temporary directory and removes them at the end. Each case makes the nodes diverge by writing to
/// individual nodes, and then starts a repair. A result is valid only if all roots are equal afterwards.
/// Times and byte counts are reported by the nodes (GET /v1/repairs), and CPU time is the total of all nodes.
#[derive(Debug, Clone, Args)]
pub(crate) struct RepairArgs {
    /// Number of keys that every node starts with
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    keys: u64,

    /// Numbers of differing keys, with one case for each [default: 0,1,100,1000,10000,100000, up to --keys]
    #[arg(long, value_name = "COUNT", value_delimiter = ',')]
    differ: Vec<String>,

    /// Length of a key in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    key_size: usize,

    /// Length of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 128)]
    value_size: u64,

    /// How the keys differ: random (half are updated, a quarter are missing on each side), cluster (like
    /// random, but adjacent in the Merkle tree), missing (all are missing on one side) or updated (all are
    /// updated)
    #[arg(long, value_name = "SHAPE", value_delimiter = ',', default_value = "random")]
    shape: Vec<String>,

    /// Round-trip times to simulate in the transport between nodes
    #[arg(long, value_name = "DURATION", value_delimiter = ',', default_value = "0")]
    rtt: Vec<String>,

    /// Methods for finding the differences: auto, tree or sketch
    #[arg(long, value_name = "METHOD", value_delimiter = ',', default_value = "auto")]
    method: Vec<String>,

    /// Number of nodes, from 2 to 5. With more than two, repairs run in rounds until all nodes are equal, and
    /// their costs are summed
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    nodes: usize,

    /// Number of runs per case. The median is shown; --json and --csv add the minimum and maximum
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    repeat: u64,

    /// Generate a cluster secret, so that the nodes use TLS and sealed heartbeats
    #[arg(long, conflicts_with = "cluster")]
    secret: bool,

    /// Storage engine of the local nodes [default: sled]
    #[arg(long, value_name = "ENGINE", value_parser = ["sled", "fjall"], conflicts_with = "cluster")]
    engine: Option<String>,

    /// Seed for generating keys, values and differences
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,

    /// Number of concurrent writers
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    clients: u16,

    /// HTTP addresses of an existing cluster. The last node is isolated temporarily with POST /v1/drills (it
    /// must run with --allow-drills), and the benchmark times convergence by polling. Keys have the prefix
    /// bench/ and are not deleted afterwards
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    cluster: Vec<String>,

    /// How long to isolate the last node, from 1s to 10m [default: long enough to write the differences]
    #[arg(long, value_name = "DURATION")]
    isolate: Option<String>,

    /// Directory for the data of local nodes [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Print one JSON object per row
    #[arg(long, conflicts_with = "csv")]
    json: bool,

    /// Print CSV with a header line
    #[arg(long)]
    csv: bool,

    /// Also write an SVG chart of bytes transferred versus differing keys
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

pub(crate) async fn run(
    arguments: RepairArgs,
    interrupted: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let plan = build_plan(&arguments)?;
    let mut rows = Vec::new();
    let result = if arguments.cluster.is_empty() {
        if let Some(warning) = work_dir::check_work_dir(arguments.dir.as_deref(), plan.estimate_disk_bytes())?
        {
            output::print_stderr(&warning);
        }
        let mut nodes = BenchCluster::new(plan.nodes, arguments.dir.as_deref())?;
        if let Some(engine) = &arguments.engine {
            nodes.add_common_flag("--engine", engine);
        }
        if arguments.secret {
            nodes.enable_secret()?;
        }
        let mut emit = |row: CaseResult| report::emit_row(&arguments, &mut rows, row);
        let result =
            run_until_interrupted(interrupted, run_on_local_cluster(&mut nodes, &plan, &mut emit)).await;
        nodes.kill_all().await;
        result
    } else {
        let mut emit = |row: CaseResult| report::emit_row(&arguments, &mut rows, row);
        run_until_interrupted(interrupted, run_on_external_cluster(&arguments.cluster, &plan, &mut emit))
            .await
    };
    // Print the completed cases even if a later case failed.
    if !arguments.json && !arguments.csv && !rows.is_empty() {
        output::print(report::format_table(Screen::stdout(), &rows))?;
    }
    result?;
    if let Some(path) = &arguments.plot {
        std::fs::write(path, report::render_svg(&rows, &plan)).map_err(|error| {
            CliError::Failed(format!("the chart cannot be written to {}: {error}", path.display()))
        })?;
    }
    Ok(())
}

// Argument validation.

/// The default for `--differ`.
const DEFAULT_DIFFERING: [u64; 6] = [0, 1, 100, 1_000, 10_000, 100_000];

const KEYS_MAX: u64 = 1_000_000_000;
const NODE_COUNT_RANGE: std::ops::RangeInclusive<usize> = 2..=5;
const REPEAT_MAX: u64 = 1_000;

/// Twice the transport's maximum one-way delay of 5 s.
const RTT_MAX: Duration = Duration::from_secs(10);

const ISOLATE_MIN: Duration = Duration::from_secs(1);
const ISOLATE_MAX: Duration = Duration::from_secs(600);

/// The method for finding differences, as passed to `--repair-method`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Auto,
    Tree,
    Sketch,
}

impl Method {
    const ALL: [Self; 3] = [Self::Auto, Self::Tree, Self::Sketch];

    fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Tree => "tree",
            Self::Sketch => "sketch",
        }
    }
}

/// The validated arguments. The benchmark runs every combination of method, round-trip time, shape and
/// differing count.
#[derive(Debug, Clone)]
struct BenchPlan {
    dataset: Dataset,
    keys: u64,
    differing_counts: Vec<u64>,
    shapes: Vec<DivergenceShape>,
    rtts: Vec<Duration>,
    methods: Vec<Method>,
    nodes: usize,
    repeat: u64,
    clients: usize,
    isolate: Option<Duration>,
}

impl BenchPlan {
    /// Estimates the disk usage of the local nodes, counting the initial keys and the writes of every case.
    fn estimate_disk_bytes(&self) -> u64 {
        let case_count = (self.shapes.len() * self.rtts.len() * self.methods.len()) as u64;
        let writes =
            self.differing_counts.iter().sum::<u64>().saturating_mul(self.repeat).saturating_mul(case_count);
        let keys = self.keys.saturating_add(writes);
        work_dir::estimate_disk_bytes(
            self.nodes as u64,
            keys,
            self.dataset.key_bytes,
            self.dataset.value_bytes,
        )
    }
}

/// Validates the arguments. The error is a single line that identifies the invalid argument and the accepted
/// values.
fn build_plan(arguments: &RepairArgs) -> Result<BenchPlan, CliError> {
    parse_plan(arguments).map_err(CliError::Refused)
}

fn parse_plan(arguments: &RepairArgs) -> Result<BenchPlan, String> {
    if arguments.keys == 0 {
        return Err("--keys is 0: a repair needs at least one key".into());
    }
    if arguments.keys > KEYS_MAX {
        return Err(format!("--keys is {} but must be at most {KEYS_MAX}", arguments.keys));
    }
    if arguments.cluster.is_empty() && !NODE_COUNT_RANGE.contains(&arguments.nodes) {
        return Err(format!("--nodes is {} but must be between 2 and 5", arguments.nodes));
    }
    let differing_counts = if arguments.differ.is_empty() {
        DEFAULT_DIFFERING.into_iter().filter(|differing| *differing <= arguments.keys).collect()
    } else {
        parse_list(&arguments.differ, "--differ", |text| parse_differing(text, arguments.keys))?
    };
    let find_shape = |text: &str| DivergenceShape::ALL.into_iter().find(|shape| shape.as_str() == text);
    let shapes = parse_list(&arguments.shape, "--shape", |text| {
        find_shape(text)
            .ok_or_else(|| format!("--shape is {text:?}: expected random, cluster, missing or updated"))
    })?;
    let find_method = |text: &str| Method::ALL.into_iter().find(|method| method.as_str() == text);
    let methods = parse_list(&arguments.method, "--method", |text| {
        find_method(text).ok_or_else(|| format!("--method is {text:?}: expected auto, tree or sketch"))
    })?;
    let rtts = parse_list(&arguments.rtt, "--rtt", parse_rtt)?;
    if arguments.repeat == 0 || arguments.repeat > REPEAT_MAX {
        return Err(format!("--repeat is {} but must be 1 to {REPEAT_MAX}", arguments.repeat));
    }
    let isolate = arguments.isolate.as_deref().map(parse_isolation).transpose()?;
    validate_target_and_plot(arguments, &rtts, &methods)?;
    Ok(BenchPlan {
        dataset: build_dataset(arguments, &differing_counts)?,
        keys: arguments.keys,
        differing_counts,
        shapes,
        rtts,
        methods,
        nodes: arguments.nodes,
        repeat: arguments.repeat,
        clients: usize::from(arguments.clients),
        isolate,
    })
}

/// Parses each item of a list argument. An empty list is an error.
fn parse_list<T>(
    items: &[String],
    flag: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let values: Vec<T> = items.iter().map(|text| parse(text.trim())).collect::<Result<_, _>>()?;
    if values.is_empty() { Err(format!("{flag} is empty")) } else { Ok(values) }
}

fn parse_differing(text: &str, keys: u64) -> Result<u64, String> {
    let number: u64 =
        text.parse().map_err(|_| format!("--differ is {text:?}: expected key counts, such as 0,100"))?;
    if number > keys {
        return Err(format!("--differ is {number}, which exceeds --keys ({keys})"));
    }
    Ok(number)
}

fn parse_rtt(text: &str) -> Result<Duration, String> {
    let invalid = || format!("--rtt is {text:?}: expected 0 or a duration up to {RTT_MAX:?}, such as 50ms");
    let duration =
        if text == "0" { Duration::ZERO } else { humantime::parse_duration(text).map_err(|_| invalid())? };
    if duration > RTT_MAX { Err(invalid()) } else { Ok(duration) }
}

fn parse_isolation(text: &str) -> Result<Duration, String> {
    let invalid = || format!("--isolate is {text:?}: expected a duration from 1s to 10m");
    let duration = humantime::parse_duration(text.trim()).map_err(|_| invalid())?;
    if (ISOLATE_MIN..=ISOLATE_MAX).contains(&duration) { Ok(duration) } else { Err(invalid()) }
}

/// Checks that the flags suit the target (local nodes or `--cluster`), and that the `--plot` file is
/// writable.
fn validate_target_and_plot(
    arguments: &RepairArgs,
    rtts: &[Duration],
    methods: &[Method],
) -> Result<(), String> {
    if arguments.cluster.is_empty() {
        if arguments.isolate.is_some() {
            return Err("--isolate requires --cluster: local nodes diverge without isolation".to_owned());
        }
    } else {
        if arguments.cluster.len() < 2 {
            return Err("--cluster lists only one node: a repair needs at least two".to_owned());
        }
        if rtts != [Duration::ZERO] || methods != [Method::Auto] {
            return Err(
                "--rtt and --method apply only to local nodes: omit them when using --cluster".to_owned()
            );
        }
    }
    let Some(path) = &arguments.plot else { return Ok(()) };
    output::check_writable(path).map_err(|reason| format!("--plot is {}: {reason}", path.display()))?;
    Ok(())
}

fn build_dataset(arguments: &RepairArgs, differing_counts: &[u64]) -> Result<Dataset, String> {
    let dataset = Dataset {
        prefix: if arguments.cluster.is_empty() { "" } else { dataset::KEY_PREFIX },
        key_bytes: arguments.key_size,
        value_bytes: usize::try_from(arguments.value_size).unwrap_or(usize::MAX),
        seed: arguments.seed,
    };
    let key_bytes_min = dataset.prefix.len() + dataset::KEY_BYTES_MIN;
    if !(key_bytes_min..=model::KEY_BYTES_MAX).contains(&arguments.key_size) {
        return Err(format!(
            "--key-size is {} but must be {key_bytes_min} to {}",
            arguments.key_size,
            model::KEY_BYTES_MAX
        ));
    }
    let keys_needed =
        arguments.keys.saturating_add(differing_counts.iter().sum::<u64>().saturating_mul(arguments.repeat));
    // The `cluster` shape searches the unused keys for tokens in a given range, so it needs spare keys.
    if keys_needed.saturating_mul(8) > dataset.keys_max() {
        return Err(format!("--key-size {} allows too few keys: choose a larger size", arguments.key_size));
    }
    if arguments.value_size > VALUE_BYTES_MAX {
        return Err(format!(
            "--value-size is {} but must not exceed {VALUE_BYTES_MAX}",
            arguments.value_size
        ));
    }
    Ok(dataset)
}

// A cost model of a fixed-segment Merkle tree, which the chart shows for comparison.

/// The tree has Riak's layout of 1,024 buckets with 1,024 segments each.
const BUCKETS: f64 = 1024.0;
const SEGMENTS: f64 = 1024.0 * 1024.0;

/// The size of one hash together with the index of its bucket or segment.
const HASH_BYTES: f64 = 20.0;

/// Returns the expected number of bytes that a fixed-segment tree needs to find `differing` uniformly
/// distributed keys.
///
/// Only one side sends hashes. It sends the root, all bucket hashes, the segment hashes of each differing
/// bucket, and every key with its hash in each differing segment.
fn fixed_segment_tree_bytes(keys: u64, key_bytes: usize, differing: f64) -> f64 {
    if differing < 1.0 {
        return HASH_BYTES;
    }
    let expected_touched = |total: f64| total * -f64::exp_m1(differing * f64::ln_1p(-1.0 / total));
    let (buckets, segments) = (expected_touched(BUCKETS), expected_touched(SEGMENTS));
    // The differing segments contain all differing keys, plus a proportional share of the other keys.
    let keys_in_segments = differing.max(segments) + segments * (keys as f64 - differing).max(0.0) / SEGMENTS;
    HASH_BYTES * (1.0 + BUCKETS + buckets * BUCKETS) + keys_in_segments * (key_bytes as f64 + HASH_BYTES)
}

// Generation of the writes that make nodes diverge.

/// The pattern of differences between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DivergenceShape {
    /// Half of the differing keys are updated, and a quarter are missing on each side. Their tokens are
    /// uniformly distributed.
    Random,
    /// Like `Random`, but within one token range. Tokens are hashes, so keys with a common prefix are not
    /// adjacent in the tree, and only a token range can produce clustered differences.
    Clustered,
    /// The differing keys exist only on the first node.
    Missing,
    /// The differing keys exist on all nodes, but one node has a newer value.
    Updated,
}

impl DivergenceShape {
    const ALL: [Self; 4] = [Self::Random, Self::Clustered, Self::Missing, Self::Updated];

    fn as_str(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Clustered => "cluster",
            Self::Missing => "missing",
            Self::Updated => "updated",
        }
    }
}

/// The set of keys that all nodes store.
#[derive(Debug, Clone)]
struct KeySet {
    dataset: Dataset,
    /// The dataset indices of the keys. The `choose_*` methods reorder them.
    indices: Vec<u64>,
    /// The index at which the search for unused keys continues.
    next_index: u64,
    /// The value version, which each call to `diverge` increments.
    version: u64,
}

/// Limits the search for a key in a token range to this multiple of the expected number of attempts.
const SEARCH_LIMIT_FACTOR: u64 = 64;

impl KeySet {
    /// Creates a set with the keys `0..count` at version 0.
    fn new(dataset: Dataset, count: u64) -> Self {
        Self { dataset, indices: (0..count).collect(), next_index: count, version: 0 }
    }

    fn count(&self) -> u64 {
        self.indices.len() as u64
    }

    /// Returns the writes that make `differing` keys differ between `nodes` nodes, and adds any new keys to
    /// the set. The same sequence of calls always returns the same writes.
    fn diverge(
        &mut self,
        differing: u64,
        shape: DivergenceShape,
        nodes: usize,
    ) -> Result<Vec<WriteSpec>, CliError> {
        self.version += 1;
        let created = match shape {
            DivergenceShape::Random | DivergenceShape::Clustered => differing / 4 * 2,
            DivergenceShape::Missing => differing,
            DivergenceShape::Updated => 0,
        };
        let updated = usize::try_from(differing - created).unwrap_or(usize::MAX).min(self.indices.len());
        let mut rng = SplitMix64::new(mix64(self.dataset.seed).wrapping_add(self.version));
        let range = if shape == DivergenceShape::Clustered {
            Some(self.choose_adjacent(updated, &mut rng))
        } else {
            None
        };
        if range.is_none() {
            self.choose_random(updated, &mut rng);
        }
        let version = self.version;
        let mut writes: Vec<WriteSpec> = self
            .indices
            .iter()
            .take(updated)
            .map(|index| (*index, version))
            .enumerate()
            .map(|(number, (index, version))| WriteSpec {
                node: number % nodes.max(1),
                key_number: index,
                version,
            })
            .collect();
        for number in 0..created {
            let node =
                if shape == DivergenceShape::Missing { 0 } else { (number % nodes.max(1) as u64) as usize };
            let index = self.next_unused(range)?;
            writes.push(WriteSpec { node, key_number: index, version });
            self.indices.push(index);
        }
        // Shuffle the writes, so that no node receives all of its writes before the others.
        for position in (1..writes.len()).rev() {
            writes.swap(position, rng.next_below(position as u64 + 1) as usize);
        }
        Ok(writes)
    }

    /// Moves `count` uniformly chosen keys to the front of `indices`.
    fn choose_random(&mut self, count: usize, rng: &mut SplitMix64) {
        for position in 0..count {
            let other = position as u64 + rng.next_below((self.indices.len() - position) as u64);
            self.indices.swap(position, other as usize);
        }
    }

    /// Moves `count` keys with adjacent tokens to the front of `indices`, and returns their token range.
    fn choose_adjacent(&mut self, count: usize, rng: &mut SplitMix64) -> (u64, u64) {
        let dataset = self.dataset;
        self.indices.sort_by_cached_key(|index| token_of(&dataset, *index));
        let offset = rng.next_below((self.indices.len() - count) as u64 + 1) as usize;
        self.indices.rotate_left(offset);
        let token_at = |number: usize| self.indices.get(number).map(|index| token_of(&dataset, *index));
        // The range extends to the next key's token, or to the maximum token if it would wrap around.
        let first = token_at(0).unwrap_or(0);
        let last = token_at(count).filter(|last| *last > first).unwrap_or(u64::MAX);
        (first, last)
    }

    /// Returns the index of an unused key. If `range` is given, the key's token is in that range.
    fn next_unused(&mut self, range: Option<(u64, u64)>) -> Result<u64, CliError> {
        let Some((first, last)) = range else {
            self.next_index += 1;
            return Ok(self.next_index - 1);
        };
        let fraction = (last - first) as f64 / u64::MAX as f64;
        let attempts_max = (SEARCH_LIMIT_FACTOR as f64 / fraction.max(1e-15)) as u64;
        for index in
            self.next_index..self.next_index.saturating_add(attempts_max).min(self.dataset.keys_max())
        {
            if (first..=last).contains(&token_of(&self.dataset, index)) {
                self.next_index = index + 1;
                return Ok(index);
            }
        }
        Err(CliError::Failed("no unused key is in the token range: choose a larger --key-size".to_owned()))
    }
}

fn token_of(dataset: &Dataset, index: u64) -> u64 {
    model::Key::new(dataset.key(index)).map_or(0, |key| key.token().0)
}

// Running one repair between two nodes.

/// The time limit for one repair, which may take several sessions.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(1800);

/// The bounds of the exponential polling backoff. Polling starts fast, because a session may take only a
/// millisecond. It then slows down, because the node's CPU time for polls is counted as repair cost.
const SESSION_POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const SESSION_POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The cost of a repair, summed over all sessions and both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct RepairCosts {
    sessions: u64,
    round_trips: u64,
    differing_found: u64,
    diff_bytes: u64,
    offer_bytes: u64,
    total_bytes: u64,
    ideal_bytes: u64,
    wall_time: Duration,
}

impl RepairCosts {
    fn add(&mut self, session: &RepairSession) {
        self.sessions += 1;
        self.round_trips += u64::from(session.round_trips);
        self.differing_found += session.found;
        self.diff_bytes += session.bytes_find;
        self.offer_bytes += session.bytes_names;
        self.total_bytes += session.bytes_total();
        self.ideal_bytes += session.bytes_ideal;
        self.wall_time += Duration::from_micros(session.elapsed_us);
    }
}

/// The cost of a repair and the methods that its sessions used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct RepairTotals {
    costs: RepairCosts,
    methods: Vec<&'static str>,
}

impl RepairTotals {
    fn add(&mut self, session: &RepairSession) {
        self.costs.add(session);
        if let Some(method) = session.method.map(RepairMethod::name)
            && !self.methods.contains(&method)
        {
            self.methods.push(method);
        }
    }
}

/// Asks `node` to repair with `peer`, and waits until a session verifies that they are identical. Adds the
/// cost of the sessions to `totals`.
async fn repair_with_peer(node: &Client, peer: &str, totals: &mut RepairTotals) -> Result<(), CliError> {
    let started = node.repair(peer).await.map_err(explain_write)?;
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    let mut poll_interval = SESSION_POLL_INTERVAL_MIN;
    loop {
        sleep(poll_interval).await;
        poll_interval = (poll_interval * 2).min(SESSION_POLL_INTERVAL_MAX);
        let mut sessions = node.repairs().await?.repairs;
        sessions.retain(|session| session.peer == peer && session.started_ms >= started.since_ms);
        if let Some(failed) = sessions.iter().find(|session| is_failure(session)) {
            let reason = failed.failure.as_deref().unwrap_or("no reason given");
            return Err(CliError::Failed(format!("a session with {peer} failed: {reason}")));
        }
        if sessions.iter().any(|session| session.outcome == Some(RepairOutcome::Identical)) {
            sessions
                .iter()
                .filter(|session| session.outcome.is_some())
                .for_each(|session| totals.add(session));
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!(
                "a repair with {peer} took longer than {REPAIR_TIMEOUT:?}"
            )));
        }
    }
}

fn is_failure(session: &RepairSession) -> bool {
    matches!(session.outcome, Some(RepairOutcome::Aborted | RepairOutcome::Failed))
}

// The benchmark on local nodes.

/// The maximum number of repair rounds. More than two nodes need two rounds: the first collects all writes on
/// the first node, and the second distributes them.
const ROUNDS_MAX: usize = 4;

/// The time limit for all nodes to report each other as alive.
const MEMBERS_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay between writing and measuring, which lets background work from the writes finish.
const SETTLE_DELAY: Duration = Duration::from_millis(1_500);

type RowSink<'a> = &'a mut dyn FnMut(CaseResult) -> Result<(), CliError>;

/// Runs all cases on local nodes.
async fn run_on_local_cluster(
    nodes: &mut BenchCluster,
    plan: &BenchPlan,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    preload_keys(nodes, plan).await?;
    let mut keys = KeySet::new(plan.dataset, plan.keys);
    let mut is_first_run = true;
    for method in &plan.methods {
        for rtt in &plan.rtts {
            let flags = node_flags(*method, *rtt, "fsync");
            for index in 0..plan.nodes {
                nodes.stop(index).await?;
            }
            if is_first_run {
                emit(measure_initial_fill(nodes, plan, *method, *rtt, &flags).await?)?;
            } else {
                for index in 0..plan.nodes {
                    nodes.start(index, &flags)?;
                }
            }
            is_first_run = false;
            let control_clients = wait_all_ready(nodes, plan).await?;
            for shape in &plan.shapes {
                for differing in &plan.differing_counts {
                    let case = local_case(plan, *differing, shape.as_str(), *method, *rtt);
                    let samples =
                        measure_case(nodes, plan, &control_clients, &mut keys, (*differing, *shape)).await?;
                    emit(CaseResult { case, samples })?;
                }
            }
        }
    }
    Ok(())
}

fn local_case(
    plan: &BenchPlan,
    differing: u64,
    shape: &'static str,
    method: Method,
    rtt: Duration,
) -> BenchCase {
    BenchCase {
        keys: plan.keys,
        differing,
        shape,
        method: method.as_str(),
        nodes: plan.nodes,
        rtt: Some(rtt),
        key_bytes: plan.dataset.key_bytes,
        value_bytes: plan.dataset.value_bytes,
    }
}

/// Returns the node flags for a case. Rumors and automatic anti-entropy are disabled, so that only the
/// measured repairs replicate data.
fn node_flags(method: Method, rtt: Duration, durability: &str) -> Vec<String> {
    let one_way_delay = format!("{}us", (rtt / 2).as_micros());
    let pairs = [
        ["--anti-entropy", "off"],
        ["--rumors", "off"],
        ["--repair-method", method.as_str()],
        ["--transport-delay", &one_way_delay],
        ["--durability", durability],
    ];
    pairs.iter().flatten().map(|text| (*text).to_owned()).collect()
}

/// Writes all keys to the first node. This step is not measured, so it does not wait for an fsync per write.
async fn preload_keys(nodes: &mut BenchCluster, plan: &BenchPlan) -> Result<(), CliError> {
    nodes.start(0, &node_flags(Method::Auto, Duration::ZERO, "interval"))?;
    nodes.wait_ready(0).await?;
    let progress = Progress::new("writing keys", plan.keys);
    let write_at = |number: u64| WriteSpec { node: 0, key_number: number, version: 0 };
    fill(&[nodes.host(0)?], plan.dataset, plan.keys, &write_at, plan.clients, &progress).await
}

/// Starts the empty nodes, which copy all keys from the first node. Returns the cost of filling the second
/// node.
async fn measure_initial_fill(
    nodes: &mut BenchCluster,
    plan: &BenchPlan,
    method: Method,
    rtt: Duration,
    flags: &[String],
) -> Result<CaseResult, CliError> {
    nodes.start(0, flags)?;
    nodes.wait_ready(0).await?;
    sleep(SETTLE_DELAY).await;
    let (cpu_before, name) = (nodes.sample_cpu(), nodes.name(1)?);
    nodes.start(1, flags)?;
    nodes.wait_ready(1).await?;
    // This counts all CPU time of the second node, plus the first node's CPU time during the fill.
    let cpu_time = nodes.cpu_time_since(&[cpu_before, vec![Default::default()]].concat());
    let control_clients = vec![nodes.host(0)?.control_client()?, nodes.host(1)?.control_client()?];
    let key_count = match key_count_if_converged(&control_clients).await? {
        Some(key_count) => key_count,
        None => return Err(CliError::Failed(format!("{name} is ready, but its data differs from n1"))),
    };
    let sessions = match control_clients.last() {
        Some(control_client) => control_client.repairs().await?.repairs,
        None => Vec::new(),
    };
    let mut totals = RepairTotals::default();
    sessions
        .iter()
        .filter(|session| session.found + session.received > 0)
        .for_each(|session| totals.add(session));
    let wall_time = totals.costs.wall_time;
    for index in 2..plan.nodes {
        nodes.start(index, flags)?;
        nodes.wait_ready(index).await?;
    }
    let case = local_case(plan, plan.keys, "empty", method, rtt);
    Ok(CaseResult { case, samples: vec![Sample { totals, wall_time, cpu: Some(cpu_time), key_count }] })
}

/// Waits until all nodes are ready and report each other as alive, then checks that their roots are equal.
async fn wait_all_ready(nodes: &mut BenchCluster, plan: &BenchPlan) -> Result<Vec<Client>, CliError> {
    let mut control_clients = Vec::new();
    for index in 0..plan.nodes {
        nodes.wait_ready(index).await?;
        control_clients.push(nodes.host(index)?.control_client()?);
    }
    let deadline = Instant::now() + MEMBERS_ALIVE_TIMEOUT;
    for (index, control_client) in control_clients.iter().enumerate() {
        loop {
            let members = control_client.cluster().await?.members;
            let alive = members.iter().filter(|member| member.liveness == Liveness::Alive).count();
            if alive >= plan.nodes {
                break;
            }
            if Instant::now() >= deadline {
                return Err(CliError::Failed(format!("{} cannot see all its peers", nodes.host(index)?.url)));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
    if key_count_if_converged(&control_clients).await?.is_none() {
        return Err(CliError::Failed("the nodes already differ before the first measurement".to_owned()));
    }
    Ok(control_clients)
}

/// Runs one case `plan.repeat` times. Returns an error instead of a sample if the nodes fail to converge.
async fn measure_case(
    nodes: &BenchCluster,
    plan: &BenchPlan,
    control_clients: &[Client],
    keys: &mut KeySet,
    (differing, shape): (u64, DivergenceShape),
) -> Result<Vec<Sample>, CliError> {
    let mut samples = Vec::new();
    let hosts = (0..plan.nodes).map(|index| nodes.host(index)).collect::<Result<Vec<_>, _>>()?;
    for _ in 0..plan.repeat {
        let key_count = keys.count();
        let writes = keys.diverge(differing, shape, plan.nodes)?;
        let progress = Progress::new(format!("making {differing} keys differ"), writes.len() as u64);
        let placeholder = WriteSpec { node: 0, key_number: 0, version: 0 };
        let write_at = |number: u64| writes.get(number as usize).copied().unwrap_or(placeholder);
        fill(&hosts, plan.dataset, writes.len() as u64, &write_at, plan.clients, &progress).await?;
        drop(progress);
        sleep(SETTLE_DELAY).await;
        let cpu_before = nodes.sample_cpu();
        let totals = repair_until_converged(nodes, plan, control_clients).await?;
        let cpu_time = nodes.cpu_time_since(&cpu_before);
        let converged_keys = key_count_if_converged(control_clients).await?;
        if converged_keys != Some(keys.count()) {
            return Err(CliError::Failed(format!(
                "{differing} keys differed and the nodes did not converge to {} keys: {converged_keys:?}",
                keys.count()
            )));
        }
        samples.push(Sample { wall_time: totals.costs.wall_time, totals, cpu: Some(cpu_time), key_count });
    }
    Ok(samples)
}

/// Repairs the first node with each other node in rounds, until all roots are equal or `ROUNDS_MAX` is
/// reached.
async fn repair_until_converged(
    nodes: &BenchCluster,
    plan: &BenchPlan,
    control_clients: &[Client],
) -> Result<RepairTotals, CliError> {
    let mut totals = RepairTotals::default();
    for round in 0..ROUNDS_MAX {
        if round > 0 && key_count_if_converged(control_clients).await?.is_some() {
            break;
        }
        for index in 1..plan.nodes {
            let name = nodes.name(index)?;
            if let Some(first) = control_clients.first() {
                repair_with_peer(first, &name, &mut totals).await?;
            }
        }
    }
    Ok(totals)
}

// The benchmark on an existing cluster. It isolates one member, writes to both sides of the partition, and
// polls the roots to time their convergence.

/// The time limit for all nodes to respond with equal roots before the benchmark starts.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(900);

/// The interval between status messages while waiting for convergence.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(8);

/// The interval between root polls, which is also the resolution of the measured times.
const ROOT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The minimum default isolation time. The other members need this long to detect the partition.
const DEFAULT_ISOLATION_MIN: Duration = Duration::from_secs(8);

/// Runs all cases on an existing cluster.
async fn run_on_external_cluster(
    urls: &[String],
    plan: &BenchPlan,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    for url in urls {
        hosts.push(Arc::new(Host::resolve(url.trim()).await?));
    }
    let control_clients: Vec<Client> =
        hosts.iter().map(|host| host.control_client()).collect::<Result<_, _>>()?;
    wait_converged(&control_clients, READY_TIMEOUT).await?;
    ensure_drills_allowed(&hosts, &control_clients).await?;
    let progress = Progress::new("writing keys", plan.keys);
    let count = hosts.len() as u64;
    let write_at =
        |number: u64| WriteSpec { node: (number % count) as usize, key_number: number, version: 0 };
    let started_at = Instant::now();
    fill(&hosts, plan.dataset, plan.keys, &write_at, plan.clients, &progress).await?;
    let rate = plan.keys as f64 / started_at.elapsed().as_secs_f64().max(1e-3);
    drop(progress);
    wait_converged(&control_clients, CONVERGENCE_TIMEOUT).await?;
    let mut keys = KeySet::new(plan.dataset, plan.keys);
    for shape in &plan.shapes {
        for differing in &plan.differing_counts {
            let mut samples = Vec::new();
            for _ in 0..plan.repeat {
                let isolation_time =
                    plan.isolate.unwrap_or_else(|| estimate_isolation_time(*differing, rate));
                let cluster = ExternalCluster { hosts: &hosts, control_clients: &control_clients, plan };
                samples.push(cluster.measure_partition(&mut keys, *differing, *shape, isolation_time).await?);
            }
            emit(CaseResult { case: external_case(plan, hosts.len(), *differing, *shape), samples })?;
        }
    }
    Ok(())
}

/// Returns an isolation time that is long enough to write `differing` keys at a quarter of the initial write
/// `rate`.
fn estimate_isolation_time(differing: u64, rate: f64) -> Duration {
    let write_time = Duration::from_secs_f64((differing as f64 * 4.0 / rate.max(1.0)).min(600.0));
    (DEFAULT_ISOLATION_MIN + write_time).min(ISOLATE_MAX)
}

fn external_case(plan: &BenchPlan, nodes: usize, differing: u64, shape: DivergenceShape) -> BenchCase {
    BenchCase {
        keys: plan.keys,
        differing,
        shape: shape.as_str(),
        method: "auto",
        nodes,
        rtt: None,
        key_bytes: plan.dataset.key_bytes,
        value_bytes: plan.dataset.value_bytes,
    }
}

/// Waits until all nodes report the same root, printing a status message periodically.
async fn wait_converged(control_clients: &[Client], timeout: Duration) -> Result<(), CliError> {
    let deadline = Instant::now() + timeout;
    let mut next_log_at = Instant::now() + WAIT_LOG_INTERVAL / 4;
    loop {
        let result = key_count_if_converged(control_clients).await;
        if matches!(result, Ok(Some(_))) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let timeout_error = || CliError::Failed(format!("the nodes did not converge within {timeout:?}"));
            return Err(result.err().unwrap_or_else(timeout_error));
        }
        if Instant::now() >= next_log_at {
            next_log_at += WAIT_LOG_INTERVAL;
            let remaining = deadline.duration_since(Instant::now()).as_secs();
            let reason = match &result {
                Err(error) => error.message().unwrap_or_default(),
                Ok(_) => "they have not converged yet".to_owned(),
            };
            output::print_stderr(&format!("waiting for the nodes, for up to {remaining} s more: {reason}"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Checks that the member to be isolated allows drills, so that the benchmark fails before it writes any
/// keys.
async fn ensure_drills_allowed(hosts: &[Arc<Host>], control_clients: &[Client]) -> Result<(), CliError> {
    let (Some(host), Some(last)) = (hosts.last(), control_clients.last()) else { return Ok(()) };
    if last.drills().await?.allowed {
        return Ok(());
    }
    Err(CliError::Refused(format!(
        "{} does not allow drills: start that node with --allow-drills (MANGROVE_ALLOW_DRILLS=on), or list another node last",
        host.url
    )))
}

struct ExternalCluster<'a> {
    hosts: &'a [Arc<Host>],
    control_clients: &'a [Client],
    plan: &'a BenchPlan,
}

impl ExternalCluster<'_> {
    /// Isolates the last member, writes different keys to it and to the first member, and times convergence
    /// after the partition heals.
    async fn measure_partition(
        self,
        keys: &mut KeySet,
        differing: u64,
        shape: DivergenceShape,
        isolation_time: Duration,
    ) -> Result<Sample, CliError> {
        let (key_count, writes) = (keys.count(), keys.diverge(differing, shape, 2)?);
        let sides: Vec<Arc<Host>> =
            self.hosts.first().into_iter().chain(self.hosts.last()).cloned().collect();
        let Some(last) = self.control_clients.last() else {
            return Err(CliError::Failed("there is no node to isolate".to_owned()));
        };
        let drill = last.drill_isolate(isolation_time).await.map_err(explain_write)?;
        let remaining = drill.remaining_ms.map_or(isolation_time, Duration::from_millis);
        let heals_at = Instant::now() + remaining;
        let progress = Progress::new(format!("making {differing} keys differ"), writes.len() as u64);
        let placeholder = WriteSpec { node: 0, key_number: 0, version: 0 };
        let write_at = |number: u64| writes.get(number as usize).copied().unwrap_or(placeholder);
        fill(&sides, self.plan.dataset, writes.len() as u64, &write_at, self.plan.clients, &progress).await?;
        drop(progress);
        if Instant::now() >= heals_at {
            return Err(CliError::Failed(format!(
                "writing {differing} keys took longer than the isolation time of {isolation_time:?}: choose a \
                 longer --isolate"
            )));
        }
        // Read the node's clock during the partition, because the repair session may start before this task
        // wakes up.
        let since_ms = last.repairs().await?.now_ms;
        sleep_until(heals_at).await;
        let wall_time = loop {
            if key_count_if_converged(self.control_clients).await?.is_some() {
                break heals_at.elapsed();
            }
            if heals_at.elapsed() > CONVERGENCE_TIMEOUT {
                let message = format!(
                    "{differing} keys differed and the nodes did not converge within {CONVERGENCE_TIMEOUT:?}"
                );
                return Err(CliError::Failed(message));
            }
            sleep(ROOT_POLL_INTERVAL).await;
        };
        let mut totals = RepairTotals::default();
        // The roots can be equal before the session has exchanged its final messages.
        sleep(Duration::from_millis(300)).await;
        let sessions = match self.control_clients.last() {
            Some(last) => last.repairs().await?.repairs,
            None => Vec::new(),
        };
        let new_sessions =
            sessions.iter().filter(|session| session.started_ms >= since_ms && session.found > 0);
        new_sessions.for_each(|session| totals.add(session));
        Ok(Sample { totals, wall_time, cpu: None, key_count })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser;

    use super::report::SampleSummary;
    use super::*;

    #[test]
    fn fixed_segment_model_gives_expected_byte_counts() {
        assert_eq!(fixed_segment_tree_bytes(1_000_000, 16, 0.0), 20.0);
        // One difference costs the 1,024 bucket hashes plus the 1,024 segment hashes of one bucket.
        assert!((40_000.0..42_000.0).contains(&fixed_segment_tree_bytes(1_000_000, 16, 1.0)));
        // Nearly all buckets differ long before all segments do, so the cost per key falls.
        let bytes_per_key = |differing: u32| {
            fixed_segment_tree_bytes(1_000_000, 16, f64::from(differing)) / f64::from(differing)
        };
        assert!((12_000.0..15_000.0).contains(&bytes_per_key(1_000)), "{}", bytes_per_key(1_000));
        assert!((2_000.0..2_500.0).contains(&bytes_per_key(10_000)), "{}", bytes_per_key(10_000));
        assert!((200.0..300.0).contains(&bytes_per_key(100_000)), "{}", bytes_per_key(100_000));
    }

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: RepairArgs,
    }

    fn parse_args(arguments: &[&str]) -> RepairArgs {
        TestCli::try_parse_from(["repair"].iter().chain(arguments)).unwrap().args
    }

    #[test]
    fn rejects_invalid_arguments_with_one_line_errors() {
        for (arguments, expected) in [
            (["--keys", "10", "--differ", "0,11"].as_slice(), "--differ is 11, which exceeds --keys"),
            (&["--differ", "many"], "--differ is \"many\""),
            (&["--differ=-1,2"], "--differ is \"-1\""),
            (&["--nodes", "1"], "--nodes is 1 but must be between 2 and 5"),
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
            (&["--isolate", "5s"], "--isolate requires --cluster"),
            (&["--cluster", "a:1"], "--cluster lists only one node"),
            (&["--cluster", "a:1,b:1", "--rtt", "50ms"], "apply only to local nodes"),
            (&["--cluster", "a:1,b:1", "--isolate", "1h"], "--isolate is \"1h\""),
        ] {
            let error = build_plan(&parse_args(arguments)).unwrap_err();
            let line = error.message().unwrap();
            assert!(
                error.exit_code() == 2 && line.contains(expected) && !line.contains('\n'),
                "{arguments:?}: {line}"
            );
        }
        let plan =
            build_plan(&parse_args(&["--rtt", "0,50ms", "--method", "tree,sketch", "--keys", "100000"]))
                .unwrap();
        assert_eq!(plan.rtts, [Duration::ZERO, Duration::from_millis(50)]);
        assert_eq!(plan.methods, [Method::Tree, Method::Sketch]);
        assert_eq!((plan.differing_counts.len(), plan.nodes, plan.repeat), (6, 2, 5));
        assert!(plan.estimate_disk_bytes() > 100_000_000);
    }

    fn key_set(count: u64) -> KeySet {
        KeySet::new(build_plan(&parse_args(&[])).unwrap().dataset, count)
    }

    #[test]
    fn same_seed_generates_same_differences() {
        let (mut first, mut second) = (key_set(1_000), key_set(1_000));
        for shape in DivergenceShape::ALL {
            let writes = first.diverge(100, shape, 2).unwrap();
            assert_eq!(writes, second.diverge(100, shape, 2).unwrap());
            assert_ne!(writes, second.clone().diverge(100, shape, 2).unwrap(), "calls must differ");
            let written: BTreeSet<u64> = writes.iter().map(|write| write.key_number).collect();
            assert_eq!(written.len(), 100, "{shape:?}: a key was written twice");
        }
        assert_eq!(first.count(), 1_000 + 50 + 50 + 100);
    }

    #[test]
    fn each_shape_generates_expected_writes() {
        let count_created = |writes: &[WriteSpec], node| {
            writes.iter().filter(|write| write.key_number >= 1_000 && write.node == node).count()
        };
        let count_updated =
            |writes: &[WriteSpec]| writes.iter().filter(|write| write.key_number < 1_000).count();
        let writes_for = |shape| key_set(1_000).diverge(40, shape, 2).unwrap();
        let random = writes_for(DivergenceShape::Random);
        assert_eq!(
            (count_updated(&random), count_created(&random, 0), count_created(&random, 1)),
            (20, 10, 10)
        );
        let missing = writes_for(DivergenceShape::Missing);
        assert_eq!(
            (count_updated(&missing), count_created(&missing, 0), count_created(&missing, 1)),
            (0, 40, 0)
        );
        assert_eq!(count_updated(&writes_for(DivergenceShape::Updated)), 40);
        let cluster = writes_for(DivergenceShape::Clustered);
        assert_eq!(
            (count_updated(&cluster), count_created(&cluster, 0), count_created(&cluster, 1)),
            (20, 10, 10)
        );
        let dataset = build_plan(&parse_args(&[])).unwrap().dataset;
        let token = |write: &WriteSpec| model::Key::new(dataset.key(write.key_number)).unwrap().token().0;
        let tokens: Vec<u64> = cluster.iter().map(token).collect();
        let width = tokens.iter().max().unwrap() - tokens.iter().min().unwrap();
        assert!(width < u64::MAX / 20, "{width}: 20 of 1,000 keys should span under 5% of all tokens");
        for differing in [0, 1, 3, 4, 999, 1_000] {
            for shape in DivergenceShape::ALL {
                assert_eq!(
                    key_set(1_000).diverge(differing, shape, 3).unwrap().len() as u64,
                    differing,
                    "{shape:?}"
                );
            }
        }
    }

    /// Returns a result with realistic values.
    fn sample_row(differing: u64, repeats: u64) -> CaseResult {
        let case = BenchCase {
            keys: 1_000_000,
            differing,
            shape: "random",
            method: "auto",
            nodes: 2,
            rtt: Some(Duration::ZERO),
            key_bytes: 16,
            value_bytes: 128,
        };
        let sample = |number: u64| {
            let costs = RepairCosts {
                sessions: 1,
                round_trips: 2,
                differing_found: differing,
                diff_bytes: 150 + 12 * differing,
                offer_bytes: 20 * differing,
                total_bytes: 500 + 200 * differing,
                ideal_bytes: 170 * differing,
                wall_time: Duration::from_micros(1_500 + 20 * differing + number),
            };
            let totals = RepairTotals { costs, methods: vec!["sketch"] };
            Sample {
                wall_time: costs.wall_time,
                totals,
                cpu: Some(Duration::from_micros(900 + 15 * differing)),
                key_count: 1_000_000,
            }
        };
        CaseResult { case, samples: (0..repeats).map(sample).collect() }
    }

    #[test]
    fn summarizes_min_median_and_max() {
        let summarize = |numbers: &[f64]| {
            SampleSummary::from_values(numbers.to_vec())
                .map(|summary| (summary.min, summary.median, summary.max))
        };
        assert_eq!(summarize(&[]), None);
        assert_eq!(summarize(&[3.0]), Some((3.0, 3.0, 3.0)));
        assert_eq!(summarize(&[9.0, 1.0, 2.0]), Some((1.0, 2.0, 9.0)));
        assert_eq!(summarize(&[4.0, 1.0, 2.0, 9.0]), Some((1.0, 3.0, 9.0)));
    }

    #[test]
    fn formats_rows_as_table() {
        let rows: Vec<CaseResult> = [0, 1, 1_000, 100_000].map(|differing| sample_row(differing, 3)).into();
        insta::assert_snapshot!(report::format_table(Screen::PLAIN, &rows));
    }

    #[test]
    fn formats_rows_as_json_and_csv() {
        insta::assert_snapshot!(output::json_line(&sample_row(1_000, 2)).unwrap());
        let csv = report::format_csv(&sample_row(1_000, 2), true)
            + &report::format_csv(
                &CaseResult { case: BenchCase { rtt: None, ..sample_row(1, 1).case }, ..sample_row(1, 1) },
                false,
            );
        insta::assert_snapshot!(csv);
        let counts: BTreeSet<usize> = csv.lines().map(|line| line.split(',').count()).collect();
        assert_eq!(counts.len(), 1, "{counts:?}");
    }

    #[test]
    fn chart_is_well_formed_for_any_row_count() {
        let plan = build_plan(&parse_args(&[])).unwrap();
        let rows: Vec<CaseResult> =
            [0, 1, 100, 1_000, 10_000, 100_000].map(|differing| sample_row(differing, 1)).into();
        let chart = report::render_svg(&rows, &plan);
        assert_well_formed(&chart);
        insta::assert_snapshot!(chart);
        assert_eq!(chart.matches("<polyline").count(), 4);
        assert_eq!(chart.matches("<circle").count(), 5, "a logarithmic axis cannot show 0");
        for label in ["Mangrove (measured)", "ideal", "naive", "fixed segments", "1,000,000 keys", "dark"] {
            assert!(chart.contains(label), "{label}");
        }
        for subset in [&rows[..0], &rows[..1], &rows[1..2]] {
            let chart = report::render_svg(subset, &plan);
            assert_well_formed(&chart);
            assert!(!chart.contains("NaN") && !chart.contains("inf"), "{chart}");
        }
    }

    /// Asserts that tags are properly nested, quotes are balanced, and text contains no `&`.
    fn assert_well_formed(xml: &str) {
        let mut open_tags = Vec::new();
        let mut rest = xml;
        while let Some(start) = rest.find('<') {
            let end = start + rest[start..].find('>').expect("unterminated tag");
            let tag = &rest[start + 1..end];
            assert!(tag.matches('"').count().is_multiple_of(2), "{tag}");
            let name = |tag: &str| tag.split_whitespace().next().unwrap().to_owned();
            match tag.strip_prefix('/') {
                Some(closed) => assert_eq!(open_tags.pop().as_deref(), Some(closed)),
                None if tag.ends_with('/') => {}
                None => open_tags.push(name(tag)),
            }
            rest = &rest[end + 1..];
            assert!(!rest[..rest.find('<').unwrap_or(rest.len())].contains('&'));
        }
        assert!(open_tags.is_empty(), "{open_tags:?}");
    }
}
