//! Parses the benchmark's command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use mangrove_benches::{NameFilter, number_in};

use crate::changes::Changes;
use crate::replica_fault::ReplicaFault;
use crate::rows::Rows;
use crate::table::Recovery;

/// Compares three-node clusters of Mangrove (with each storage engine), etcd and NATS
#[derive(Parser)]
pub struct Options {
    /// Rows to transfer in the catch-up and the refill
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = number_in::<u64>(1..=10_000_000))]
    #[arg(default_value_if("quick", "true", "2000"))]
    pub rows: u64,
    /// Writes that a node misses when it already has --rows [default: a tenth of --rows]
    #[arg(long, value_name = "N", value_parser = number_in::<u64>(1..=10_000_000))]
    missed: Option<u64>,
    /// Client requests per second while a node recovers, a tenth of them writes. 0 runs no clients. Each of
    /// several rates gets its own rows
    #[arg(long = "rate", value_name = "N,...", default_value = "500", value_delimiter = ',')]
    #[arg(value_parser = number_in::<u32>(0..=1_000_000))]
    pub rates: Vec<u32>,
    /// Repeat each measurement except the loading N times, and show the median
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = number_in::<usize>(1..=99))]
    pub repeat: usize,
    /// Duration of each write rate measurement
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "30", value_parser = parse_seconds)]
    #[arg(default_value_if("quick", "true", "1"))]
    pub duration: Duration,
    /// Duration of the idle measurement
    #[arg(long = "idle", value_name = "SECONDS", default_value = "30", value_parser = parse_seconds)]
    #[arg(default_value_if("quick", "true", "1"))]
    pub idle_duration: Duration,
    /// Number of connections, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = number_in::<usize>(1..=512))]
    pub clients: usize,
    /// Length of each random value
    #[arg(long = "value-size", value_name = "BYTES", default_value = "64", conflicts_with = "json")]
    #[arg(value_parser = |text: &str| number_in(1..=500_000)(text).map(Rows::Random))]
    random: Rows,
    /// Load Mangrove with N rows per request. The other systems always get one
    #[arg(long = "batch", value_name = "N", default_value_t = 1, value_parser = number_in::<u64>(1..=10_000))]
    pub batch_rows: u64,
    /// Take the values from the array in FILE, instead of random bytes
    #[arg(long, value_name = "FILE", value_parser = Rows::from_json_file)]
    json: Option<Rows>,
    /// Limit all traffic to N Mbit/s while a node recovers
    #[arg(long = "mbit", value_name = "N", value_parser = number_in::<u64>(1..=10_000))]
    pub link_megabits: Option<u64>,
    /// Add this round-trip time between the nodes. Only Mangrove can simulate it, so the other systems are skipped
    #[arg(long = "rtt", value_name = "MILLISECONDS", default_value_t = 0, value_parser = number_in::<u64>(0..=1_000))]
    pub round_trip_ms: u64,
    /// Measure only the loading, the disk usage and the steps in which one node is down
    #[arg(long = "recovery")]
    recovery_only: bool,
    /// Measure only these steps, which always run in the order below [default: all]
    #[arg(long, value_name = "STEP,...", value_delimiter = ',')]
    steps: Vec<Step>,
    /// Measure this `mangrove` executable instead of the code that the benchmark was built with
    #[arg(long, value_name = "FILE")]
    pub binary: Option<PathBuf>,
    /// Measure only the writes that are durable on two nodes, with their latency and CPU time. The systems take turns
    #[arg(long = "writes", conflicts_with_all = ["recovery_only", "steps"])]
    pub writes_only: bool,
    /// With --writes, also measure this `mangrove` executable
    #[arg(long, value_name = "FILE", requires = "writes_only")]
    pub baseline: Option<PathBuf>,
    /// With --writes, send Mangrove's writes with this parameter instead of the default
    #[arg(long, requires = "writes_only")]
    pub parameter: Option<WriteParameter>,
    /// With --writes, start N writes a second at independent times, instead of each client's next write after its last
    #[arg(long, value_name = "N", requires = "writes_only", value_parser = number_in::<u32>(1..=1_000_000))]
    pub arrivals: Option<u32>,
    /// With --writes, give one replica this fault after a second
    #[arg(long, requires = "writes_only")]
    pub fault: Option<ReplicaFault>,
    /// Measure only compare-and-set, with 32 or 256 clients regardless of --clients. The systems take turns
    #[arg(long = "conditions", conflicts_with_all = ["recovery_only", "steps", "writes_only"])]
    pub conditions_only: bool,
    /// With --conditions, measure only these parts [default: all]
    #[arg(long, value_name = "PART,...", value_delimiter = ',', requires = "conditions_only")]
    parts: Vec<Part>,
    /// In the part `kill`, a client moves to the next node after this time without a response. It must exceed the usual latency
    #[arg(
        long = "failover-after",
        value_name = "MILLISECONDS",
        default_value_t = 250,
        requires = "conditions_only"
    )]
    #[arg(value_parser = number_in::<u64>(1..=30_000))]
    pub failover_ms: u64,
    /// Print each measured value as a line of JSON instead of the table, and fail if a system stops early
    #[arg(long = "samples")]
    pub prints_samples: bool,
    /// Shorten all defaults for a smoke test. The latency and the idle cost are then not meaningful
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    filter: NameFilter,
}

/// A parameter with which Mangrove's writes do less than by default.
#[derive(Clone, Copy, ValueEnum)]
pub enum WriteParameter {
    /// The write does not read from a majority first
    #[value(name = "r=1")]
    NoRead,
    /// The write waits for one node only
    #[value(name = "w=1")]
    Local,
}

/// A measurement on the cluster that has the loaded rows.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Step {
    /// The node was down while all rows were loaded
    CatchUp,
    /// The node has lost its disk
    Refill,
    /// The node is stopped and started, and has missed nothing
    Start,
    /// The node was stopped, and has missed new rows
    Return,
    /// The node was killed, and has missed new rows
    Killed,
    /// The node was stopped, and has missed overwrites and deletes
    Changed,
    /// The time until a write is readable on all nodes
    Latency,
    /// The CPU time, traffic and memory of idle nodes
    Idle,
    /// The write rate while the node is down
    PutWhileDown,
}

/// A measurement of compare-and-set.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// 32 clients each update their own key
    #[value(name = "distinct-32")]
    Distinct32,
    /// 256 clients each update their own key
    #[value(name = "distinct-256")]
    Distinct256,
    /// 32 clients increment one key, which they read from one node
    OneKey,
    /// 32 clients increment one key, which they read linearizably
    OneKeyLinearizable,
    /// A node is killed while 32 clients each update their own key
    Kill,
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    number_in(1..=3_600)(text).map(Duration::from_secs)
}

impl Options {
    pub fn missed_rows(&self) -> u64 {
        self.missed.unwrap_or(self.rows.div_ceil(10))
    }

    pub fn changes(&self) -> Changes {
        Changes::new(self.missed_rows(), self.rows)
    }

    /// Returns the number of rows that the node fetches in a recovery.
    pub fn rows_of(&self, recovery: Recovery) -> u64 {
        match recovery {
            Recovery::CatchUp | Recovery::Refill => self.rows,
            Recovery::Return | Recovery::Killed => self.missed_rows(),
            Recovery::Changed => self.changes().count(),
        }
    }

    /// Returns the client rates of a recovery. A node with most rows is measured only at the last one.
    pub fn rates_of(&self, recovery: Recovery) -> &[u32] {
        match recovery {
            Recovery::CatchUp | Recovery::Refill => &self.rates,
            Recovery::Return | Recovery::Killed | Recovery::Changed => &self.rates[self.rates.len() - 1..],
        }
    }

    pub fn has_write_rates(&self) -> bool {
        !self.recovery_only && self.steps.is_empty()
    }

    pub fn has_step(&self, step: Step) -> bool {
        if !self.steps.is_empty() {
            return self.steps.contains(&step);
        }
        !self.recovery_only || !matches!(step, Step::Latency | Step::Idle)
    }

    pub fn parts(&self) -> &[Part] {
        if self.parts.is_empty() { Part::value_variants() } else { &self.parts }
    }

    pub fn row_source(&self) -> &Rows {
        self.json.as_ref().unwrap_or(&self.random)
    }

    /// Returns the quiet period before idle cost is measured. Mangrove's anti-entropy backs off on an idle cluster,
    /// and reaches its maximum interval of 8 s after 15 s.
    pub fn settle_delay(&self) -> Duration {
        Duration::from_secs(if self.quick { 0 } else { 15 })
    }

    /// Returns the number of writes whose replication latency is measured.
    pub fn visibility_samples(&self) -> u64 {
        if self.quick { 20 } else { 500 }
    }

    pub fn is_selected(&self, name: &str) -> bool {
        self.filter.matches("cluster", name)
    }
}
