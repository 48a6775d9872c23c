//! The rows by which whole clusters are compared: three nodes on one machine.

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::ClusterView;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::data::Data;
use super::fill::{Act, Write, each, fill};
use super::load::Durability;
use super::measure::{Job, Members, Mix, Operation, Until, measure, per_second};
use super::nodes::Nodes;
use super::progress::Progress;
use super::wire::{Fault, Host, Wire};
use crate::bench;
use crate::error::CliError;
use crate::output::{self, Screen, TableCell};

/// How many nodes the cluster has.
pub(crate) const NODES: usize = 3;

/// How it is measured.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) data: Data,
    /// Rows that a node misses after it was down, and that a wiped one is refilled with, beside what the load wrote.
    pub(crate) keys: u64,
    pub(crate) clients: usize,
    pub(crate) threads: usize,
    pub(crate) seconds: u64,
    pub(crate) json: bool,
}

/// One measured row.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Row {
    /// What was measured.
    row: &'static str,
    value: f64,
    unit: &'static str,
    /// What else there is to know.
    #[serde(skip_serializing_if = "String::is_empty")]
    note: String,
}

impl Row {
    fn new(row: &'static str, value: f64, unit: &'static str) -> Self {
        Self { row, value: (value * 100.0).round() / 100.0, unit, note: String::new() }
    }

    fn noted(mut self, note: impl Into<String>) -> Self {
        self.note = note.into();
        self
    }
}

/// Measures all rows by which clusters are compared.
pub(crate) async fn run(nodes: &mut Nodes, plan: &Plan) -> Result<(), CliError> {
    let mut shown = Shown::new(plan);
    measure_cluster(nodes, plan, &mut |row| shown.show(row)).await?;
    shown.end()
}

/// Writes all keys, deletes them, and measures what is given back, and when.
pub(crate) async fn deletes(nodes: &mut Nodes, plan: &Plan) -> Result<(), CliError> {
    let mut shown = Shown::new(plan);
    measure_deletes(nodes, plan, &mut |row| shown.show(row)).await?;
    shown.end()
}

/// Writes all keys with a time to live while one node is down, and measures when nothing is left of them.
pub(crate) async fn expiry(nodes: &mut Nodes, plan: &Plan) -> Result<(), CliError> {
    let mut shown = Shown::new(plan);
    measure_expiry(nodes, plan, &mut |row| shown.show(row)).await?;
    shown.end()
}

/// Measures what watches cost one node, and how soon a write has reached a thousand of them.
pub(crate) async fn watches(nodes: &mut Nodes, plan: &Plan) -> Result<(), CliError> {
    let mut shown = Shown::new(plan);
    measure_watches(nodes, plan, &mut |row| shown.show(row)).await?;
    shown.end()
}

/// Lists all keys of one node in several ways, and writes in batches and without them.
pub(crate) async fn many(nodes: &mut Nodes, plan: &Plan) -> Result<(), CliError> {
    let mut shown = Shown { title: "one node", ..Shown::new(plan) };
    measure_many(nodes, plan, &mut |row| shown.show(row)).await?;
    shown.end()
}

/// Rows, each shown when it is known where programs read, as one table at the end for people.
struct Shown {
    title: &'static str,
    json: bool,
    rows: Vec<Row>,
}

impl Shown {
    fn new(plan: &Plan) -> Self {
        Self { title: "three nodes, one machine", json: plan.json, rows: Vec::new() }
    }

    fn show(&mut self, row: Row) -> Result<(), CliError> {
        if self.json {
            output::print(output::json_line(&row)?)?;
        }
        self.rows.push(row);
        Ok(())
    }

    fn end(self) -> Result<(), CliError> {
        if self.json { Ok(()) } else { output::print(text(Screen::stdout(), self.title, &self.rows)) }
    }
}

fn text(screen: Screen, title: &str, rows: &[Row]) -> String {
    let cells = |row: &Row| {
        let value =
            if row.value >= 100.0 { format!("{:.0}", row.value) } else { format!("{:.2}", row.value) };
        [row.row.to_owned(), value, row.unit.to_owned(), row.note.clone()].map(TableCell::plain).to_vec()
    };
    screen.table(&[title, "", "", ""], rows.iter().map(cells).collect())
}

// The measurements of a three-node cluster, one after the other.

/// How many rows a node misses while it is down.
const MISSED: u64 = 100_000;

/// Writes that are followed to every node.
const FOLLOWED: u64 = 500;

/// How often a node that starts is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(3);

/// How long the nodes may take to hold the same.
const SAME_WITHIN: Duration = Duration::from_secs(600);

/// How long nothing is asked before the idle cost is measured, so that what went before has died away: nodes compare
/// themselves less and less often, until after some fifteen seconds it is every eighth.
const QUIET: Duration = Duration::from_secs(20);

type Show<'a> = &'a mut dyn FnMut(Row) -> Result<(), CliError>;

async fn measure_cluster(nodes: &mut Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    up(nodes, Durability::Interval).await?;
    let one = nodes.host(0)?;
    written(&one, plan, 0, plan.keys, "writing keys").await?;
    same(nodes).await?;
    show(put_rate(&one, plan, "single PUT, interval durability").await?)?;
    same(nodes).await?;
    for index in 0..NODES {
        nodes.stop(index).await?;
    }
    up(nodes, Durability::Fsync).await?;
    show(put_rate(&one, plan, "single PUT, fsync").await?)?;
    same(nodes).await?;
    visible(nodes, plan, show).await?;
    same(nodes).await?;
    idle(nodes, plan, show).await?;
    caught_up(nodes, plan, show).await?;
    refilled(nodes, show).await
}

async fn up(nodes: &mut Nodes, durability: Durability) -> Result<(), CliError> {
    let settings = ["--durability".to_owned(), durability.word().to_owned()];
    for index in 0..NODES {
        nodes.start(index, &settings)?;
    }
    for index in 0..NODES {
        nodes.ready(index).await?;
    }
    Ok(())
}

async fn written(host: &Arc<Host>, plan: &Plan, from: u64, count: u64, what: &str) -> Result<(), CliError> {
    let write = |number: u64| Write { node: 0, index: from + number, version: 0 };
    let progress = Progress::new(what, count);
    fill(std::slice::from_ref(host), plan.data, count, &write, plan.clients, &progress).await
}

/// Waits until all nodes hold the same and gives back how many keys.
async fn same(nodes: &Nodes) -> Result<u64, CliError> {
    let mut controls = Vec::new();
    for index in 0..NODES {
        controls.push(nodes.host(index)?.remote()?);
    }
    let deadline = Instant::now() + SAME_WITHIN;
    loop {
        if let Some(keys) = bench::same(&controls).await? {
            return Ok(keys);
        }
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!("the nodes did not hold the same within {SAME_WITHIN:?}")));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn put_rate(host: &Arc<Host>, plan: &Plan, name: &'static str) -> Result<Row, CliError> {
    let measured = measure(Job {
        hosts: vec![host.clone()],
        data: plan.data,
        keys: plan.keys,
        mix: Mix::only(Operation::Put),
        members: Members::default(),
        clients: plan.clients,
        threads: plan.threads,
        rate: None,
        until: Until::after(Duration::from_secs(plan.seconds)),
    })
    .await?;
    let failed = measured.tally.failed();
    let p99 = measured.tally.kinds().map(|(_, kind)| kind.latencies.value_at_quantile(0.99)).max();
    let note = format!(
        "{} clients on one node, p99 {:.1} ms{}",
        plan.clients,
        p99.unwrap_or_default() as f64 / 1000.0,
        if failed == 0 { String::new() } else { format!(", {failed} failed") }
    );
    Ok(Row::new(name, measured.per_second(), "a second").noted(note))
}

/// Writes single keys to one node and asks the others for each until both have it.
async fn visible(nodes: &Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    let mut writer = Wire::new(nodes.host(0)?);
    let mut others = (Wire::new(nodes.host(1)?), Wire::new(nodes.host(2)?));
    let (mut value, mut times) = (Vec::new(), Vec::new());
    for number in 0..FOLLOWED {
        let index = plan.keys + MISSED + number;
        plan.data.value(index, 0, &mut value);
        let target = format!("/v1/kv/{}", plan.data.key(index));
        let began = Instant::now();
        match writer.call("PUT", &target, &value).await {
            Ok(reply) if reply.status < 300 => {}
            _ => return Err(CliError::Failed("a key could not be written".to_owned())),
        }
        let (one, two) = tokio::join!(appears(&mut others.0, &target), appears(&mut others.1, &target));
        one.and(two)?;
        times.push(began.elapsed());
        sleep(Duration::from_millis(3)).await;
    }
    times.sort_unstable();
    for (name, part) in [("visible on all nodes, p50", 50), ("visible on all nodes, p99", 99)] {
        let at = times.len() * part / 100;
        let time = times.get(at).copied().unwrap_or_default();
        show(Row::new(name, time.as_secs_f64() * 1000.0, "ms").noted("from the start of the write, fsync"))?;
    }
    Ok(())
}

async fn appears(wire: &mut Wire, target: &str) -> Result<(), CliError> {
    let deadline = Instant::now() + SAME_WITHIN;
    while Instant::now() < deadline {
        if wire.call("GET", target, b"").await.is_ok_and(|reply| reply.status == 200) {
            return Ok(());
        }
        // Not at once again: on a small machine the asking would slow down what is waited for.
        sleep(Duration::from_micros(200)).await;
    }
    Err(CliError::Failed("a key did not appear on another node".to_owned()))
}

async fn idle(nodes: &Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    sleep(QUIET).await;
    let time = Duration::from_secs(plan.seconds.max(5));
    let (cpu, bytes, began) = (nodes.cpu(), loopback_bytes(), Instant::now());
    sleep(time).await;
    let (after, time) = (loopback_bytes(), began.elapsed());
    let used = nodes.cpu_since(&cpu).as_secs_f64() * 1000.0 / time.as_secs_f64();
    if let (Some(before), Some(after)) = (bytes, after) {
        let rate = per_second(after.saturating_sub(before), time);
        let note = "all that went over loopback, headers and other programs included";
        show(Row::new("idle, between all nodes", rate, "B a second").noted(note))?;
    }
    show(Row::new("idle, CPU of all nodes", used, "ms a second"))
}

/// Bytes that have arrived over the loopback interface.
fn loopback_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/net/dev").ok()?;
    let line = text.lines().find_map(|line| line.trim().strip_prefix("lo:"))?;
    line.split_whitespace().next()?.parse().ok()
}

/// What a node's return looked like from outside.
struct Return {
    first: Duration,
    all: Duration,
    rows: u64,
}

impl Return {
    /// Rows a second from the first that came on; of a single look, from the start on.
    fn rows_per_second(&self) -> f64 {
        let time = self.all.saturating_sub(self.first);
        per_second(self.rows, if time.is_zero() { self.all } else { time })
    }
}

async fn caught_up(nodes: &mut Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    let before = same(nodes).await?;
    let last = NODES - 1;
    nodes.stop(last).await?;
    let one = nodes.host(0)?;
    written(&one, plan, plan.keys, MISSED, "writing what a node misses").await?;
    let seen = returned(nodes, last, before).await?;
    let note = format!("{} rows, {:.2} s after the process started", seen.rows, seen.all.as_secs_f64());
    show(Row::new("catch-up after a node was down", seen.rows_per_second(), "rows a second").noted(note))?;
    show(Row::new("first missing row back", seen.first.as_secs_f64(), "s").noted("after the process started"))
}

async fn refilled(nodes: &mut Nodes, show: Show<'_>) -> Result<(), CliError> {
    let last = NODES - 1;
    nodes.kill(last).await?;
    nodes.wipe(last)?;
    let seen = returned(nodes, last, 0).await?;
    let sessions = nodes.host(last)?.remote()?.repairs().await?.repairs;
    let bytes: u64 = sessions.iter().map(|session| session.bytes_total()).sum();
    let note = format!("{} rows, {:.2} s after the process started", seen.rows, seen.all.as_secs_f64());
    show(Row::new("wiped node refilled", seen.rows_per_second(), "rows a second").noted(note))?;
    let each = bytes as f64 / seen.rows.max(1) as f64;
    show(Row::new("wiped node refilled, on the wire", each, "bytes a row").noted("frames, both directions"))
}

/// Starts a node that held `before` keys and watches it until it holds what the others do.
async fn returned(nodes: &mut Nodes, index: usize, before: u64) -> Result<Return, CliError> {
    let target = nodes.host(0)?.remote()?.cluster().await?;
    let control = nodes.host(index)?.remote()?;
    let settings = ["--durability".to_owned(), Durability::Fsync.word().to_owned()];
    let began = Instant::now();
    nodes.start(index, &settings)?;
    let mut first = None;
    while began.elapsed() < SAME_WITHIN {
        if let Ok(held) = control.cluster().await {
            if held.keys > before {
                first.get_or_insert_with(|| began.elapsed());
            }
            if held.root == target.root {
                let all = began.elapsed();
                return Ok(Return {
                    first: first.unwrap_or(all),
                    all,
                    rows: held.keys.saturating_sub(before),
                });
            }
        }
        sleep(LOOK_EVERY).await;
    }
    Err(CliError::Failed(format!("the node did not hold the same within {SAME_WITHIN:?}")))
}

// What a cluster gives back: after its keys were deleted, and after they have expired while a node is down.

/// The shortest that a node takes.
const GRACE_MINUTES: u64 = 6;
/// From the last write on, or from the last expiry: much longer than it takes.
const GONE_WITHIN: Duration = Duration::from_secs(1_800);
const GONE_LOOK_EVERY: Duration = Duration::from_millis(250);
/// Keys live so long that most are there at once, where this many are written a second.
const KEYS_A_SECOND: u64 = 5_000;
const TTL_SECONDS_MIN: u64 = 5;

/// Three nodes, or what is left of them.
struct Cluster<'a> {
    nodes: &'a mut Nodes,
    hosts: Vec<Arc<Host>>,
    plan: &'a Plan,
}

impl<'a> Cluster<'a> {
    async fn start(nodes: &'a mut Nodes, plan: &'a Plan) -> Result<Cluster<'a>, CliError> {
        let mut cluster = Cluster { nodes, hosts: Vec::new(), plan };
        for index in 0..NODES {
            cluster.begin(index)?;
        }
        for index in 0..NODES {
            cluster.nodes.ready(index).await?;
            cluster.hosts.push(cluster.nodes.host(index)?);
        }
        Ok(cluster)
    }

    fn begin(&mut self, index: usize) -> Result<(), CliError> {
        let grace = format!("{GRACE_MINUTES}m");
        let settings = ["--durability", "interval", "--forget-deletes", "on", "--forget-grace", &grace];
        self.nodes.start(index, &settings.map(str::to_owned))
    }

    /// Does the same with every key, at all nodes in turn.
    async fn each(&self, act: Act, what: &str) -> Result<(), CliError> {
        let (plan, count) = (self.plan, self.hosts.len() as u64);
        let write = |number: u64| Write { node: (number % count) as usize, index: number, version: 0 };
        let progress = Progress::new(what, plan.keys);
        each(&self.hosts, plan.data, plan.keys, (act, &write), plan.clients, &progress).await
    }

    async fn views(&self) -> Result<Vec<ClusterView>, CliError> {
        let mut views = Vec::new();
        for host in &self.hosts {
            views.push(host.remote()?.cluster().await?);
        }
        Ok(views)
    }

    /// Waits until every node's view is as wanted and all roots are equal, and says how long it took since `from`.
    async fn until(
        &self,
        what: &str,
        from: Instant,
        wanted: impl Fn(&ClusterView) -> bool,
    ) -> Result<Duration, CliError> {
        loop {
            let views = self.views().await?;
            let equal = views.windows(2).all(|two| matches!(two, [one, other] if one.root == other.root));
            if equal && views.iter().all(&wanted) {
                return Ok(from.elapsed());
            }
            if from.elapsed() >= GONE_WITHIN {
                let seen: Vec<String> = views.iter().map(summary).collect();
                let seen = seen.join("; ");
                return Err(CliError::Failed(format!("{what}: not within {GONE_WITHIN:?}: {seen}")));
            }
            sleep(GONE_LOOK_EVERY).await;
        }
    }

    /// Shows what the nodes hold at this moment: tree and sketch, rows on disk, memory, files.
    async fn weigh(&self, when: &str, show: Show<'_>) -> Result<(), CliError> {
        let views = self.views().await?;
        let sum = |of: fn(&ClusterView) -> u64| views.iter().map(of).sum::<u64>() as f64;
        let note = |what: &str| format!("{when}; {what}, all nodes");
        let each = views.len() as f64;
        show(Row::new("rows a node has on disk", sum(rows) / each, "").noted(when))?;
        let tree = Row::new("tree and sketch", sum(|view| view.tree_bytes) / 1_024.0, "KiB");
        show(tree.noted(note("memory")))?;
        if let Some(resident) = self.nodes.resident() {
            let row = Row::new("processes", mib(resident as f64), "MiB");
            show(row.noted(note("resident memory, the engines' caches included")))?;
        }
        let files = Row::new("files", mib(self.nodes.on_disk() as f64), "MiB");
        show(files.noted(note("the engine reuses room rather than give it back")))
    }
}

fn rows(view: &ClusterView) -> u64 {
    view.keys + view.tombstones + view.forgetting.waiting.purged
}

fn mib(bytes: f64) -> f64 {
    bytes / f64::from(1 << 20)
}

fn summary(view: &ClusterView) -> String {
    let waits = view.forgetting.waits_for.as_ref().map_or("nobody", |waits| &waits.name);
    format!(
        "{}: {} keys, {} tombstones, {} more on disk, waits for {waits}",
        view.node.name, view.keys, view.tombstones, view.forgetting.waiting.purged
    )
}

async fn measure_deletes(nodes: &mut Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    let cluster = Cluster::start(nodes, plan).await?;
    cluster.weigh("empty", show).await?;
    cluster.each(Act::Put, "writing keys").await?;
    cluster.until("all nodes hold all keys", Instant::now(), |view| view.keys == plan.keys).await?;
    cluster.weigh("all keys written", show).await?;
    let began = Instant::now();
    cluster.each(Act::Delete, "deleting them").await?;
    let deleted = Instant::now();
    let rate = plan.keys as f64 / deleted.duration_since(began).as_secs_f64().max(0.001);
    show(Row::new("deletes", rate, "a second").noted(format!("{} of them", plan.keys)))?;
    let told = cluster.until("all nodes know all deletes", deleted, |view| view.keys == 0).await?;
    show(Row::new("known to all nodes", told.as_secs_f64(), "s").noted("after the last delete"))?;
    let gone = |view: &ClusterView| view.keys + view.tombstones == 0;
    let left = cluster.until("tombstones leave the trees", deleted, gone).await?;
    show(
        Row::new("tombstones out of tree and count", left.as_secs_f64(), "s").noted("after the last delete"),
    )?;
    cluster.weigh("tombstones out of the trees", show).await?;
    let left = cluster.until("tombstones leave the disks", deleted, |view| rows(view) == 0).await?;
    let note = format!("after the last delete; the grace is {GRACE_MINUTES} min");
    show(Row::new("tombstones off the disks", left.as_secs_f64(), "s").noted(note))?;
    cluster.weigh("tombstones off the disks", show).await
}

async fn measure_expiry(nodes: &mut Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    let mut cluster = Cluster::start(nodes, plan).await?;
    let last = NODES - 1;
    cluster.nodes.stop(last).await?;
    cluster.hosts.truncate(last);
    cluster.weigh("empty, one node down", show).await?;
    let ttl = (plan.keys / KEYS_A_SECOND).max(TTL_SECONDS_MIN);
    cluster.each(Act::PutFor(ttl), "writing keys that expire").await?;
    let written = Instant::now();
    cluster.weigh("all keys written", show).await?;
    let expired = written + Duration::from_secs(ttl);
    let left = cluster.until("keys vanish", written, |view| rows(view) == 0).await?;
    let after = left.saturating_sub(expired.duration_since(written));
    let note = format!("after the last of {} expired, {ttl} s after its write; one node is down", plan.keys);
    show(Row::new("nothing left of any key", after.as_secs_f64(), "s").noted(note))?;
    cluster.weigh("all expired", show).await?;
    cluster.begin(last)?;
    let began = Instant::now();
    cluster.nodes.ready(last).await?;
    cluster.hosts.push(cluster.nodes.host(last)?);
    let back = cluster.until("the third node is back", began, |view| rows(view) == 0).await?;
    show(
        Row::new("the third node back, as empty", back.as_secs_f64(), "s").noted("after its process started"),
    )
}

// What watches cost: the write rate with and without a thousand of them, and how soon a write has reached them all.

/// Watches at once, at least.
const WATCHES: usize = 1_000;
/// Measurements with and without watches, in turn, so that a machine that gets slower harms both.
const TURNS: usize = 3;
/// Writes that are followed to all watches.
const FOLLOWED_TO_WATCHES: u64 = 200;
const REACHED_WITHIN: Duration = Duration::from_secs(30);

async fn measure_watches(nodes: &mut Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    nodes.start(0, &["--durability".to_owned(), Durability::Fsync.word().to_owned()])?;
    nodes.ready(0).await?;
    let host = nodes.host(0)?;
    // Nothing that is measured writes a key for the first time.
    Puts::default().measure(nodes, &host, plan).await?;
    let elsewhere: Vec<String> = (0..WATCHES).map(|number| format!("elsewhere/{number}/")).collect();
    let mut own = split(WATCHES);
    own.iter_mut().for_each(|prefix| *prefix = plan.data.padding() + prefix);
    for (prefixes, name, what) in [
        (elsewhere, "PUT rate kept, watches of other keys", "no write is told to any"),
        (own, "PUT rate kept, watches of these keys", "each write is told to one"),
    ] {
        let (mut without, mut with, mut told) = (Puts::default(), Puts::default(), 0);
        for _ in 0..TURNS {
            without.measure(nodes, &host, plan).await?;
            let crowd = Crowd::begin(&host, prefixes.clone()).await?;
            with.measure(nodes, &host, plan).await?;
            told += crowd.told();
            crowd.end()?;
        }
        let note =
            format!("with {} watches {with}, without {without}; {what}; {told} events", prefixes.len());
        show(Row::new(name, 100.0 * with.rate() / without.rate().max(1.0), "%").noted(note))?;
    }
    reached(&host, show).await
}

/// Writes at full speed, and what they took of the node's processor.
#[derive(Debug, Default)]
struct Puts {
    count: u64,
    time: Duration,
    cpu: Duration,
}

impl Puts {
    async fn measure(&mut self, nodes: &Nodes, host: &Arc<Host>, plan: &Plan) -> Result<(), CliError> {
        let before = nodes.cpu();
        let measured = measure(Job {
            hosts: vec![host.clone()],
            data: plan.data,
            keys: plan.keys,
            mix: Mix::only(Operation::Put),
            members: Members::default(),
            clients: plan.clients,
            threads: plan.threads,
            rate: None,
            until: Until::after(Duration::from_secs(plan.seconds)),
        });
        let measured = measured.await?;
        self.cpu += nodes.cpu_since(&before);
        self.count += measured.tally.done();
        self.time += measured.time;
        match measured.tally.failed() {
            0 => Ok(()),
            failed => Err(CliError::Failed(format!("{failed} writes failed"))),
        }
    }

    fn rate(&self) -> f64 {
        per_second(self.count, self.time)
    }
}

impl fmt::Display for Puts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let each = self.cpu.as_secs_f64() * 1e6 / self.count.max(1) as f64;
        write!(formatter, "{:.0} a second at {each:.0} us of the node's CPU", self.rate())
    }
}

/// Prefixes of hexadecimal digits, at least so many: each number begins with exactly one of them.
fn split(count: usize) -> Vec<String> {
    let mut prefixes = std::collections::VecDeque::from([String::new()]);
    while prefixes.len() < count {
        let shortest = prefixes.pop_front().unwrap_or_default();
        prefixes.extend((0..16).map(|digit| format!("{shortest}{digit:x}")));
    }
    prefixes.into()
}

/// Writes single keys, and waits for each until all watches have told it.
async fn reached(host: &Arc<Host>, show: Show<'_>) -> Result<(), CliError> {
    let crowd = Crowd::begin(host, vec!["bell".to_owned(); WATCHES]).await?;
    let mut writer = Wire::new(host.clone());
    let (mut written, mut times) = (Vec::new(), Vec::new());
    for number in 1..=FOLLOWED_TO_WATCHES {
        let began = Instant::now();
        match writer.call("PUT", "/v1/kv/bell", &number.to_le_bytes()).await {
            Ok(reply) if reply.status < 300 => written.push(began.elapsed()),
            _ => return Err(CliError::Failed("a key could not be written".to_owned())),
        }
        crowd.until(number * WATCHES as u64).await?;
        times.push(began.elapsed());
        sleep(Duration::from_millis(5)).await;
    }
    crowd.end()?;
    let at = |times: &mut Vec<Duration>, percent: usize| {
        times.sort_unstable();
        times.get(times.len() * percent / 100).copied().unwrap_or_default().as_secs_f64() * 1000.0
    };
    let note = format!("from the start of the write, which itself took {:.2} ms", at(&mut written, 50));
    show(Row::new("one write told to 1,000 watches, p50", at(&mut times, 50), "ms").noted(note))?;
    show(Row::new("one write told to 1,000 watches, p99", at(&mut times, 99), "ms"))
}

/// Watches that read and count, in a thread of their own.
struct Crowd {
    shared: Arc<Counts>,
    _stop: oneshot::Sender<()>,
}

#[derive(Default)]
struct Counts {
    begun: AtomicU64,
    told: AtomicU64,
    ended: AtomicU64,
    /// Rung when all have begun, at each event that makes the count a multiple of theirs, and when one ends.
    bell: Notify,
}

impl Crowd {
    async fn begin(host: &Host, prefixes: Vec<String>) -> Result<Self, CliError> {
        let (stop, stopped) = oneshot::channel::<()>();
        let shared = Arc::new(Counts::default());
        let (count, counts, address) = (prefixes.len() as u64, Arc::clone(&shared), host.address());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| CliError::Failed(error.to_string()))?;
        std::thread::spawn(move || {
            runtime.block_on(async move {
                for prefix in prefixes {
                    let counts = Arc::clone(&counts);
                    tokio::spawn(async move {
                        let _ended = read(address, &prefix, count, &counts).await;
                        counts.ended.fetch_add(1, Ordering::SeqCst);
                        counts.bell.notify_one();
                    });
                }
                let _ = stopped.await;
            });
        });
        let crowd = Self { shared, _stop: stop };
        crowd.wait(|counts| counts.begun.load(Ordering::SeqCst) >= count).await?;
        Ok(crowd)
    }

    fn told(&self) -> u64 {
        self.shared.told.load(Ordering::SeqCst)
    }

    /// Waits until so many events have come, of all watches together.
    async fn until(&self, events: u64) -> Result<(), CliError> {
        self.wait(|counts| counts.told.load(Ordering::SeqCst) >= events).await
    }

    async fn wait(&self, enough: impl Fn(&Counts) -> bool) -> Result<(), CliError> {
        let waiting = async {
            while !enough(&self.shared) && self.shared.ended.load(Ordering::SeqCst) == 0 {
                self.shared.bell.notified().await;
            }
        };
        timeout(REACHED_WITHIN, waiting).await.map_err(|_| {
            CliError::Failed(format!("not all watches were reached within {REACHED_WITHIN:?}"))
        })?;
        self.check()
    }

    fn check(&self) -> Result<(), CliError> {
        match self.shared.ended.load(Ordering::SeqCst) {
            0 => Ok(()),
            ended => Err(CliError::Failed(format!("{ended} watches were refused or cut off"))),
        }
    }

    /// Ends them. One that the node has ended before is an error.
    fn end(self) -> Result<(), CliError> {
        self.check()
    }
}

/// Watches one prefix and counts its events.
async fn read(address: std::net::SocketAddr, prefix: &str, all: u64, counts: &Counts) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /v1/watch?prefix={prefix} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let (mut messages, mut buffer) = (Messages::default(), vec![0; 16 << 10]);
    let mut begun = false;
    loop {
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        let events = messages.add(buffer.get(..length).unwrap_or_default());
        let before = counts.told.fetch_add(events, Ordering::SeqCst);
        if !begun && messages.beats > 0 {
            begun = true;
            if counts.begun.fetch_add(1, Ordering::SeqCst) + 1 == all {
                counts.bell.notify_one();
            }
        }
        if before / all != (before + events) / all {
            counts.bell.notify_one();
        }
    }
}

/// Tells events from beats, by how each begins.
#[derive(Debug, Default)]
struct Messages {
    before: u8,
    first: Option<u8>,
    beats: u64,
}

impl Messages {
    /// How many events end in this piece.
    fn add(&mut self, piece: &[u8]) -> u64 {
        let mut events = 0;
        for byte in piece.iter().copied().filter(|byte| *byte != b'\r') {
            if byte == b'\n' && self.before == b'\n' {
                match self.first.take() {
                    Some(b'e') => events += 1,
                    Some(b':') => self.beats += 1,
                    _ => {}
                }
            } else if byte != b'\n' {
                self.first.get_or_insert(byte);
            }
            self.before = byte;
        }
        events
    }
}

// Many keys at once, on one node: listings of all of them, and batches beside single puts.

/// Puts in a batch.
const BATCH: u64 = 1_000;
/// How often a listing is read; the fastest counts, since what else the machine does can only slow one down.
const READ_TIMES: usize = 3;

async fn measure_many(nodes: &mut Nodes, plan: &Plan, show: Show<'_>) -> Result<(), CliError> {
    nodes.start(0, &["--durability".to_owned(), Durability::Fsync.word().to_owned()])?;
    nodes.ready(0).await?;
    let host = nodes.host(0)?;
    let write = |index: u64| Write { node: 0, index, version: 0 };
    let progress = Progress::new("writing keys", plan.keys);
    fill(std::slice::from_ref(&host), plan.data, plan.keys, &write, plan.clients, &progress).await?;
    drop(progress);
    for (name, target) in [
        ("listing, keys alone", "/v1/kv?keys=true"),
        ("listing, with size, tag and time", "/v1/kv"),
        ("listing, with values", "/v1/kv?values=true"),
    ] {
        let mut best = None;
        for _ in 0..READ_TIMES {
            let read = host.lines(target).await.map_err(failed)?;
            if read.lines != plan.keys {
                let text = format!("{} of {} keys were listed", read.lines, plan.keys);
                return Err(CliError::Failed(text));
            }
            best = best.filter(|best: &super::wire::Streamed| best.time <= read.time).or(Some(read));
        }
        let Some(best) = best else { continue };
        let note = format!("{} keys, {:.0} MB/s", best.lines, per_second(best.bytes, best.time) / 1e6);
        show(Row::new(name, per_second(best.lines, best.time), "keys a second").noted(note))?;
    }
    let single = puts(&mut Wire::new(host.clone()), plan, 1).await?;
    show(Row::new("PUTs of one client", single, "a second").noted("fsync, one after the other"))?;
    let batched = puts(&mut Wire::new(host), plan, BATCH).await?;
    let note = format!("fsync, batches of {BATCH}, one after the other");
    show(Row::new("puts in batches of one client", batched, "a second").noted(note))?;
    show(Row::new("batches against PUTs", batched / single, "times"))
}

/// Overwrites keys, so many with each request, and gives the rate.
async fn puts(wire: &mut Wire, plan: &Plan, at_a_time: u64) -> Result<f64, CliError> {
    let (time, began) = (Duration::from_secs(plan.seconds), Instant::now());
    let (mut done, mut value) = (0, Vec::new());
    while began.elapsed() < time {
        if at_a_time == 1 {
            plan.data.value(done % plan.keys, 1, &mut value);
            let target = format!("/v1/kv/{}", plan.data.key(done % plan.keys));
            expect(wire.call("PUT", &target, &value).await.map_err(failed)?.status, 204)?;
        } else {
            let body = batch(plan, done, at_a_time, &mut value);
            let reply = wire.call("POST", "/v1/batch", body.as_bytes()).await.map_err(failed)?;
            expect(reply.status, 200)?;
            let stored = reply.body.windows(12).filter(|window| window == b"\"status\":204").count();
            expect(u16::try_from(stored).unwrap_or_default(), u16::try_from(at_a_time).unwrap_or_default())?;
        }
        done += at_a_time;
    }
    Ok(per_second(done, began.elapsed()))
}

fn batch(plan: &Plan, from: u64, count: u64, value: &mut Vec<u8>) -> String {
    let mut body = "{\"operations\":[".to_owned();
    for number in from..from + count {
        let index = number % plan.keys;
        plan.data.value(index, 2, value);
        let value = STANDARD.encode(&*value);
        let comma = if number == from { "" } else { "," };
        // Writing into a string cannot fail.
        let _ = write!(
            body,
            "{comma}{{\"op\":\"put\",\"key\":\"{}\",\"value\":\"{value}\"}}",
            plan.data.key(index)
        );
    }
    body + "]}"
}

fn failed(fault: Fault) -> CliError {
    CliError::Failed(format!("the node gave no answer: {}", fault.word()))
}

fn expect(found: u16, wanted: u16) -> Result<(), CliError> {
    if found == wanted {
        return Ok(());
    }
    Err(CliError::Failed(format!("the node answered with {found} where {wanted} was expected")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_shown() {
        let rows = [
            Row::new("single PUT, fsync", 4_321.987, "a second"),
            Row::new("visible on all nodes, p50", 2.345, "ms").noted("500 writes"),
        ];
        insta::assert_snapshot!(text(Screen::PLAIN, "three nodes, one machine", &rows));
        insta::assert_snapshot!(serde_json::to_string(&rows[1]).unwrap());
    }

    #[test]
    fn every_key_has_one_prefix() {
        let prefixes = split(WATCHES);
        assert_eq!(prefixes.len(), 1_006);
        for number in 0_u64..5_000 {
            let digits = format!("{:016x}", crate::bench::data::mix(number));
            assert_eq!(prefixes.iter().filter(|prefix| digits.starts_with(*prefix)).count(), 1);
        }
    }

    #[test]
    fn events_are_counted_in_pieces_of_any_size() {
        let text = b"HTTP/1.0 200 OK\r\na: b\r\n\r\n: beat\nid: a-1\n\nevent: put\ndata: 1\n\n\nevent: delete\ndata: 2\n\nev";
        for size in 1..=text.len() {
            let mut messages = Messages::default();
            let events: u64 = text.chunks(size).map(|piece| messages.add(piece)).sum();
            assert_eq!((events, messages.beats), (2, 1), "{size}");
        }
    }
}
