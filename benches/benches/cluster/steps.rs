//! The sequence of measurements that runs against each system.

pub mod conditions;
pub mod durable_writes;
mod recovery;

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bench::bench::stats::Samples;
use command::cluster::{LocalCluster, NodeCommand};
use command::usage::loopback_bytes;
use tokio::time::sleep;

use crate::load::write_rows;
use crate::nodes::{NODES, create_cluster, resident_bytes, to_io_error, wait_until_ready};
use crate::options::{Options, Step};
use crate::system::{Acks, Client, Durability, System, Target};
use crate::table::{Column, Metric};

/// The time limit for every wait in this module. A wait for data gets another millisecond for each row.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The spacing of row numbers between write rate runs, which keeps their keys distinct from all other rows.
const RATE_ROWS_OFFSET: u64 = 1 << 32;
/// The interval between polls of a starting or recovering node.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between polls for a new row. Busy polling would slow down replication on a small machine.
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The pause after writes, which lets deferred flushes complete.
const SETTLE_DELAY: Duration = Duration::from_secs(3);

/// A measurement with fsync, in which the systems take turns.
pub trait Measurement {
    /// The figures of one turn.
    type Run;

    async fn run_once<S: System>(system: &S, options: &Options) -> io::Result<Self::Run>;
}

/// Runs all measurements for one system. On failure, it skips the remaining ones and records the error in the
/// column.
pub async fn run_all<S: System>(system: &S, options: &Options) -> Column {
    let mut column = Column::new(system.name(), options);
    let started_at = Instant::now();
    if let Err(error) = measure(system, options, &mut column).await {
        eprintln!("{} stopped early: {error}", column.name);
        column.error = Some(error.to_string());
    }
    eprintln!("{}: {:.0} s", column.name, started_at.elapsed().as_secs_f64());
    column
}

async fn measure<S: System>(system: &S, options: &Options, column: &mut Column) -> io::Result<()> {
    let durabilities = system.durabilities();
    if durabilities.contains(&Durability::Deferred) && options.has_write_rates() {
        with_cluster(system, Durability::Deferred, options, async |cluster| {
            cluster.measure_write_rates(options, column).await
        })
        .await?;
    }
    with_cluster(system, durabilities[0], options, async |cluster| {
        cluster.measure_recovery(options, column).await?;
        if options.has_step(Step::Latency) {
            for round in 0..options.repeat as u64 {
                cluster.measure_visibility(round, options, column).await?;
            }
        }
        if options.has_step(Step::Idle) {
            sleep(options.settle_delay()).await;
            for _ in 0..options.repeat {
                cluster.measure_idle(options, column).await;
            }
        }
        if options.has_write_rates() && durabilities[0] == Durability::Fsync {
            cluster.measure_write_rates(options, column).await?;
        }
        // This step is last, because a faster system stores more rows in it, which would distort the other results.
        if options.has_step(Step::PutWhileDown) {
            cluster.measure_write_rate_with_node_down(options, column).await?;
        }
        Ok(())
    })
    .await
}

/// Runs `work` on a new cluster. The nodes are killed afterwards, even on failure, so that they cannot affect
/// the next measurement.
async fn with_cluster<'a, S: System, T>(
    system: &'a S,
    durability: Durability,
    options: &Options,
    work: impl AsyncFnOnce(&mut Cluster<'a, S>) -> io::Result<T>,
) -> io::Result<T> {
    let data_timeout = WAIT_TIMEOUT + Duration::from_millis(options.rows + options.missed_rows());
    let mut cluster = Cluster { system, nodes: create_cluster(NODES)?, durability, leader: 0, data_timeout };
    let result = match cluster.bootstrap().await {
        Ok(()) => work(&mut cluster).await,
        Err(error) => Err(error),
    };
    cluster.nodes.kill_all().await;
    result
}

/// A running three-node cluster of the system under test.
struct Cluster<'a, S> {
    system: &'a S,
    nodes: LocalCluster,
    durability: Durability,
    /// The index of the node that receives the writes.
    leader: usize,
    data_timeout: Duration,
}

impl<S: System> Cluster<'_, S> {
    async fn bootstrap(&mut self) -> io::Result<()> {
        for node in 0..NODES {
            self.start_node(node)?;
        }
        let (system, slots) = (self.system, self.nodes.slots().to_vec());
        wait_until_ready(&mut self.nodes, async || system.bootstrap(&slots).await).await?;
        self.leader = system.find_leader(&slots).await?;
        Ok(())
    }

    fn start_node(&mut self, node: usize) -> io::Result<()> {
        let command = self.system.node_command(self.nodes.slots(), node, self.durability)?;
        self.nodes.start(node, NodeCommand::server(&command)).map_err(to_io_error)
    }

    /// Sleeps before the next poll. Returns an error if a node has exited or `data_timeout` has elapsed.
    async fn wait_before_retry(&mut self, started_at: Instant, reason: &str) -> io::Result<()> {
        self.nodes.ensure_none_exited().map_err(to_io_error)?;
        if started_at.elapsed() > self.data_timeout {
            return Err(io::Error::other(format!("timeout after {:?}: {reason}", self.data_timeout)));
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Waits until all running nodes have the same fingerprint.
    async fn wait_converged(&mut self) -> io::Result<()> {
        let started_at = Instant::now();
        loop {
            let mut states = Vec::new();
            for node in (0..NODES).filter(|node| self.nodes.pid(*node).is_some()) {
                states.push(self.system.state_fingerprint(&self.nodes.slots()[node]).await.ok());
            }
            if states.iter().all(|state| state.is_some() && *state == states[0]) {
                return Ok(());
            }
            self.wait_before_retry(started_at, &format!("the nodes differ: {states:?}")).await?;
        }
    }

    /// Waits until the running nodes have converged and have had time to flush.
    async fn settle(&mut self) -> io::Result<()> {
        self.wait_converged().await?;
        sleep(SETTLE_DELAY).await;
        Ok(())
    }

    async fn leader_progress(&self) -> io::Result<u64> {
        self.system.progress(&self.nodes.slots()[self.leader]).await
    }

    async fn leader_state(&self) -> io::Result<Target> {
        Ok(Target {
            progress: self.leader_progress().await?,
            fingerprint: self.system.state_fingerprint(&self.nodes.slots()[self.leader]).await?,
            overwritten_rows: Vec::new(),
        })
    }

    /// Starts a node, and returns the time until it has reached `target`.
    async fn time_start(&mut self, node: usize, target: &Target) -> io::Result<Duration> {
        let (slot, started_at) = (self.nodes.slots()[node].clone(), Instant::now());
        self.start_node(node)?;
        loop {
            let reason = match self.system.has_reached(&slot, target).await {
                Ok(true) => return Ok(started_at.elapsed()),
                Ok(false) => format!("{} has not caught up", slot.name),
                Err(error) => format!("{}: {error}", slot.name),
            };
            self.wait_before_retry(started_at, &reason).await?;
        }
    }

    /// Waits until the node is ready, and returns the duration of the wait.
    async fn wait_ready(&mut self, node: usize) -> io::Result<Duration> {
        let started_at = Instant::now();
        while let Err(error) = self.system.check_ready(&self.nodes.slots()[node]).await {
            self.wait_before_retry(started_at, &error.to_string()).await?;
        }
        Ok(started_at.elapsed())
    }

    /// Writes new rows to the leader, and lets the running nodes settle.
    async fn load_rows(&mut self, rows: Range<u64>, options: &Options) -> io::Result<()> {
        let expected = self.leader_progress().await? + (rows.end - rows.start);
        let (slot, acks) = (&self.nodes.slots()[self.leader], self.system.ack_levels(self.durability)[0]);
        write_rows(self.system, slot, acks, options, rows, options.batch_rows, Duration::MAX).await?;
        self.settle().await?;
        match self.leader_progress().await? {
            progress if progress == expected => Ok(()),
            progress => Err(io::Error::other(format!("the loading ended at {progress}, not {expected}"))),
        }
    }

    async fn measure_write_rates(&mut self, options: &Options, column: &mut Column) -> io::Result<()> {
        for (run_number, acks) in (1..).zip(self.system.ack_levels(self.durability).repeat(options.repeat)) {
            let (slot, first) = (&self.nodes.slots()[self.leader], run_number * RATE_ROWS_OFFSET);
            let (rows, elapsed) =
                write_rows(self.system, slot, acks, options, first..u64::MAX, 1, options.duration).await?;
            let metric = match (self.durability, acks) {
                (Durability::Fsync, Acks::Majority) => Metric::FsyncMajorityRate,
                (Durability::Fsync, Acks::One) => Metric::FsyncOneRate,
                (Durability::Deferred, Acks::Majority) => Metric::DeferredMajorityRate,
                (Durability::Deferred, Acks::One) => Metric::DeferredOneRate,
            };
            column.set(metric, rows as f64 / elapsed.as_secs_f64());
            self.wait_converged().await?;
        }
        Ok(())
    }

    /// Measures replication latency by writing rows to the leader and polling the other two nodes until both
    /// have each row.
    async fn measure_visibility(
        &mut self,
        round: u64,
        options: &Options,
        column: &mut Column,
    ) -> io::Result<()> {
        self.wait_converged().await?;
        let (system, slots, acks) =
            (self.system, self.nodes.slots(), self.system.ack_levels(self.durability)[0]);
        let mut writer = system.connect(&slots[self.leader], acks).await?;
        let mut readers = [
            system.connect(&slots[(self.leader + 1) % NODES], acks).await?,
            system.connect(&slots[(self.leader + 2) % NODES], acks).await?,
        ];
        let mut latencies = Vec::new();
        let first = options.rows + 2 * options.missed_rows() + round * options.visibility_samples();
        for number in first..first + options.visibility_samples() {
            let ((key, value), started_at) = (options.row_source().get(number), Instant::now());
            let seq = writer.put(&key, &value).await?;
            wait_until_visible(&mut readers, &key, seq).await?;
            latencies.push(started_at.elapsed().as_secs_f64() * 1_000.0);
            sleep(Duration::from_millis(3)).await;
        }
        let latencies = Samples::from_iter(latencies);
        column.set(Metric::VisibilityMedian, latencies.upper_percentile(50));
        column.set(Metric::VisibilityP99, latencies.upper_percentile(99));
        Ok(())
    }

    async fn measure_idle(&self, options: &Options, column: &mut Column) {
        let cpu_before = self.nodes.sample_cpu();
        let bytes_before = loopback_bytes().unwrap_or(0);
        let started_at = Instant::now();
        sleep(options.idle_duration).await;
        let seconds = started_at.elapsed().as_secs_f64();
        let cpu_time = self.nodes.cpu_time_since(&cpu_before);
        column.set(Metric::IdleCpu, cpu_time.as_secs_f64() * 1_000.0 / seconds);
        column.set(Metric::IdleBytes, (loopback_bytes().unwrap_or(0) - bytes_before) as f64 / seconds);
        column.set(Metric::Memory, resident_bytes(&self.nodes) as f64 / NODES as f64 / f64::from(1 << 20));
    }
}

/// Polls both readers concurrently until each has returned the row.
async fn wait_until_visible([first, second]: &mut [impl Client; 2], key: &str, seq: u64) -> io::Result<()> {
    let (started_at, mut is_visible) = (Instant::now(), (false, false));
    loop {
        is_visible = tokio::try_join!(
            async { io::Result::Ok(is_visible.0 || first.has_row(key, seq).await?) },
            async { io::Result::Ok(is_visible.1 || second.has_row(key, seq).await?) }
        )?;
        if is_visible == (true, true) {
            return Ok(());
        }
        if started_at.elapsed() > WAIT_TIMEOUT {
            return Err(io::Error::other("a row did not appear on another node"));
        }
        // Tokio would round this pause up to between one and two milliseconds, which exceeds the latency that is
        // being measured. No request is in flight, so the thread may block.
        std::thread::sleep(VISIBILITY_POLL_INTERVAL);
    }
}
