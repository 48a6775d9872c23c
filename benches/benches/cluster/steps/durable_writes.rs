//! Measures writes that are durable on two nodes. Each run has a new cluster, and the systems take turns, so that the
//! machine's noise affects them alike.

use std::cell::RefCell;
use std::fmt::Write;
use std::io;
use std::time::{Duration, Instant};

use bench::bench::clients::run_clients;
use bench::bench::stats::Samples;
use clap::ValueEnum;
use command::usage::CpuSample;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::{Cluster, Measurement, with_cluster};
use crate::load::connect_clients;
use crate::nodes::{NODES, cpu_time};
use crate::options::Options;
use crate::replica_fault::ReplicaFault;
use crate::samples::sample_line;
use crate::system::{Acks, Client, Durability, System};

/// The rate of this first part of a run is shown separately, because an engine can defer its work for that long.
const EARLY_PERIOD: Duration = Duration::from_secs(2);
/// A fault starts after this time, when the coordinator has chosen its replica.
const FAULT_DELAY: Duration = Duration::from_secs(1);

/// The figures of one run.
#[derive(Clone, Copy)]
pub struct Run {
    rate: f64,
    early_rate: f64,
    median_ms: f64,
    p99_ms: f64,
    /// Each client waits for its write, so a stall delays too few writes to show in a percentile.
    longest_ms: f64,
    cpu_us_per_write: f64,
}

type Figure = fn(&Run) -> f64;

const ROWS: [(&str, usize, Figure); 6] = [
    ("writes/s", 0, |run| run.rate),
    ("writes/s in the first 2 s", 0, |run| run.early_rate),
    ("median latency, ms", 2, |run| run.median_ms),
    ("p99 latency, ms", 2, |run| run.p99_ms),
    ("longest write, ms", 0, |run| run.longest_ms),
    ("CPU time of all nodes, µs/write", 0, |run| run.cpu_us_per_write),
];

/// A Poisson process, which is the same in every run. Gathering flatters clients that wait for each other, but not these.
struct Arrivals {
    rate: f64,
    last_time: Instant,
    rng: StdRng,
}

impl Arrivals {
    fn new(rate: u32, start: Instant) -> Self {
        Self { rate: rate.into(), last_time: start, rng: StdRng::seed_from_u64(1) }
    }

    fn next_time(&mut self) -> Instant {
        self.last_time += Duration::from_secs_f64(-(1.0 - self.rng.random::<f64>()).ln() / self.rate);
        self.last_time
    }
}

/// Returns the time from which the write's latency counts. That includes the wait for a free client, but not the error of the
/// timer, whose resolution is a millisecond.
async fn wait_for_arrival(due_at: Instant) -> Instant {
    let Some(wait) = due_at.checked_duration_since(Instant::now()) else { return due_at };
    sleep(wait).await;
    Instant::now()
}

pub struct DurableWrites;

impl Measurement for DurableWrites {
    type Run = Run;

    async fn run_once<S: System>(system: &S, options: &Options) -> io::Result<Run> {
        with_cluster(system, Durability::Fsync, options, async |cluster| {
            cluster.measure_durable_writes(options).await
        })
        .await
    }
}

impl<S: System> Cluster<'_, S> {
    async fn measure_durable_writes(&self, options: &Options) -> io::Result<Run> {
        let clients =
            connect_clients(self.system, &self.nodes.slots()[self.leader], Acks::Majority, options).await?;
        // The time of each acknowledgement, and its latency.
        let writes = RefCell::new(Vec::new());
        let cpu_before = cpu_time(&self.nodes);
        let started_at = Instant::now();
        let arrivals = options.arrivals.map(|rate| RefCell::new(Arrivals::new(rate, started_at)));
        let load = run_clients(
            clients,
            |_| started_at.elapsed() < options.duration,
            async |client, number| {
                let (key, value) = options.row_source().get(number);
                let sent_at = match &arrivals {
                    Some(arrivals) => {
                        let due_at = arrivals.borrow_mut().next_time();
                        wait_for_arrival(due_at).await
                    }
                    None => Instant::now(),
                };
                client.put(&key, &value).await?;
                writes.borrow_mut().push((started_at.elapsed(), sent_at.elapsed()));
                io::Result::Ok(())
            },
        );
        let (count, ()) = tokio::try_join!(load, self.inject_fault(options.fault))?;
        let elapsed = started_at.elapsed();
        let writes = writes.into_inner();
        let early_count = writes.iter().take_while(|(at, _)| *at < EARLY_PERIOD).count();
        let latencies = Samples::from_iter(writes.iter().map(|(_, latency)| latency.as_secs_f64() * 1e3));
        Ok(Run {
            rate: count as f64 / elapsed.as_secs_f64(),
            early_rate: early_count as f64 / elapsed.min(EARLY_PERIOD).as_secs_f64(),
            median_ms: latencies.percentile(50),
            p99_ms: latencies.percentile(99),
            longest_ms: latencies.percentile(100),
            cpu_us_per_write: (cpu_time(&self.nodes) - cpu_before).as_secs_f64() * 1e6 / count as f64,
        })
    }

    /// Applies the fault to the busier replica, which is the one that the writes wait for.
    async fn inject_fault(&self, fault: Option<ReplicaFault>) -> io::Result<()> {
        let Some(fault) = fault else { return Ok(()) };
        let mut replicas = Vec::new();
        for node in (0..NODES).filter(|node| *node != self.leader) {
            let pid = self.nodes.pid(node).ok_or(io::ErrorKind::NotFound)?;
            replicas.push((node, pid, CpuSample::read(pid).unwrap_or_default()));
        }
        sleep(FAULT_DELAY).await;
        let busiest =
            replicas.iter().max_by_key(|(_, pid, before)| CpuSample::read(*pid).map(|now| now.since(before)));
        let (node, pid, _) = busiest.ok_or(io::ErrorKind::NotFound)?;
        fault.inject(&self.nodes.slots()[*node], *pid)
    }
}

/// Returns all measured values of the named systems.
pub fn to_samples(systems: &[(String, Vec<Run>)]) -> String {
    let mut text = String::new();
    for (name, runs) in systems {
        for (title, _, figure) in ROWS {
            text.extend(runs.iter().map(|run| sample_line(name, title, figure(run))));
        }
    }
    text
}

/// Returns the table of the named systems and their runs.
pub fn to_text(systems: &[(String, Vec<Run>)], options: &Options) -> String {
    let fault = options.fault.map_or(String::new(), |fault| format!(" {}", fault.describe()));
    let parameter = match options.parameter.and_then(|parameter| parameter.to_possible_value()) {
        Some(parameter) => format!(
            " Mangrove instead gets {}: {}.",
            parameter.get_name(),
            parameter.get_help().cloned().unwrap_or_default()
        ),
        None => String::new(),
    };
    let arrivals =
        options.arrivals.map_or(String::new(), |rate| format!(" {rate} arrive each second, independently."));
    let mut text = format!(
        "Writes that are durable on two of three nodes, from {} clients, {}.{arrivals}{parameter}{fault}\n\
         Medians of {} alternating runs of {:?}, with the range in parentheses.\n\n{:32}",
        options.clients,
        options.row_source().describe(),
        options.repeat,
        options.duration,
        ""
    );
    systems.iter().for_each(|(name, _)| _ = write!(text, "{name:>27}"));
    for (title, decimals, figure) in ROWS {
        let _ = write!(text, "\n{title:32}");
        for (_, runs) in systems {
            let samples = Samples::from_iter(runs.iter().map(figure));
            let [min, median, max] = [0, 50, 100].map(|percent| samples.percentile(percent));
            let _ =
                write!(text, "{:>27}", format!("{median:.decimals$} ({min:.decimals$} to {max:.decimals$})"));
        }
    }
    text + "\n"
}
