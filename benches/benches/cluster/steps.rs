//! The sequence of measurements that runs against each system.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bench::bench::stats::Samples;
use command::cluster::{LocalCluster, NodeCommand};
use command::usage::loopback_bytes;
use tokio::time::{sleep, timeout};

use crate::link::LinkLimit;
use crate::load::{FOREGROUND_ROWS, run_beside_clients, write_rows};
use crate::nodes::{
    DataCopy, NODES, cpu_time, create_cluster, disk_bytes, resident_bytes, to_io_error, wait_until_quiet,
};
use crate::options::Options;
use crate::system::{Acks, Client, Durability, System};
use crate::table::{Column, Metric, Recovery};

/// The time limit for every wait in this module. A wait for data gets another millisecond for each row.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The time limit for one bootstrap attempt.
const BOOTSTRAP_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The spacing of row numbers between write rate runs, which keeps their keys distinct from all other rows.
const RATE_ROWS_OFFSET: u64 = 1 << 32;
/// The interval between polls of a starting or recovering node.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between polls for a new row. Busy polling would slow down replication on a small machine.
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The pause after writes, which lets deferred flushes complete.
const SETTLE_DELAY: Duration = Duration::from_secs(3);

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
    if durabilities.contains(&Durability::Deferred) && !options.recovery_only {
        with_cluster(system, Durability::Deferred, options, async |cluster| {
            cluster.measure_write_rates(options, column).await
        })
        .await?;
    }
    with_cluster(system, durabilities[0], options, async |cluster| {
        cluster.measure_recovery(options, column).await?;
        if options.recovery_only {
            return Ok(());
        }
        cluster.measure_visibility(options, column).await?;
        cluster.measure_idle(options, column).await;
        if durabilities[0] == Durability::Fsync {
            cluster.measure_write_rates(options, column).await?;
        }
        Ok(())
    })
    .await
}

/// Runs `work` on a new cluster. The nodes are killed afterwards, even on failure, so that they cannot affect
/// the next measurement.
async fn with_cluster<'a, S: System>(
    system: &'a S,
    durability: Durability,
    options: &Options,
    work: impl AsyncFnOnce(&mut Cluster<'a, S>) -> io::Result<()>,
) -> io::Result<()> {
    let data_timeout = WAIT_TIMEOUT + Duration::from_millis(options.rows + options.missed_rows());
    let mut cluster = Cluster { system, nodes: create_cluster()?, durability, leader: 0, data_timeout };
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
        // A request may hang until the nodes have discovered each other.
        let is_ready =
            async || matches!(timeout(BOOTSTRAP_REQUEST_TIMEOUT, system.bootstrap(&slots)).await, Ok(Ok(())));
        if !self.nodes.wait_until(WAIT_TIMEOUT, POLL_INTERVAL, is_ready).await.map_err(to_io_error)? {
            return Err(io::Error::other(format!(
                "timeout after {WAIT_TIMEOUT:?}: the cluster is not ready"
            )));
        }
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

    /// Starts a node, and returns the time until its progress reaches `target`.
    async fn time_start(&mut self, node: usize, target: u64) -> io::Result<Duration> {
        let (slot, started_at) = (self.nodes.slots()[node].clone(), Instant::now());
        self.start_node(node)?;
        loop {
            let progress = self.system.progress(&slot).await;
            if progress.as_ref().is_ok_and(|progress| *progress >= target) {
                return Ok(started_at.elapsed());
            }
            let reason = format!("{} reports {progress:?} instead of {target}", slot.name);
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

    /// Measures each [`Recovery`] of one node, and between them the disk usage, the CPU times and a clean start.
    async fn measure_recovery(&mut self, options: &Options, column: &mut Column) -> io::Result<()> {
        let (rows, node) = (options.rows, (self.leader + 1) % NODES);
        self.load_rows(FOREGROUND_ROWS, options).await?;
        self.nodes.stop(node, WAIT_TIMEOUT).await.map_err(to_io_error)?;
        let (disk_before, cpu_before) = (disk_bytes(&self.nodes), cpu_time(&self.nodes));
        self.load_rows(0..rows, options).await?;
        column.set(Metric::LoadCpu, cpu_time(&self.nodes).saturating_sub(cpu_before).as_secs_f64());
        let written = disk_bytes(&self.nodes).saturating_sub(disk_before);
        column.set(Metric::DiskPerRow, written as f64 / (NODES - 1) as f64 / rows as f64);
        self.catch_up(node, Recovery::CatchUp, options, column).await?;

        for rate in options.rates.repeat(options.repeat) {
            self.nodes.kill(node).await.map_err(to_io_error)?;
            self.nodes.wipe(node).map_err(to_io_error)?;
            let started_at = Instant::now();
            while let Err(error) = self.system.prepare_wiped_node(self.nodes.slots(), node).await {
                self.wait_before_retry(started_at, &error.to_string()).await?;
            }
            let cpu_before = cpu_time(&self.nodes);
            self.recover(node, Recovery::Refill, rate, options, column).await?;
            if rate == options.rates[0] {
                column.set(Metric::RefillCpu, cpu_time(&self.nodes).saturating_sub(cpu_before).as_secs_f64());
            }
        }

        self.nodes.stop(node, WAIT_TIMEOUT).await.map_err(to_io_error)?;
        let target = self.leader_progress().await?;
        let elapsed = self.time_start(node, target).await? + self.wait_ready(node).await?;
        column.set(Metric::CleanStart, elapsed.as_secs_f64() * 1_000.0);

        self.settle().await?;
        self.nodes.stop(node, WAIT_TIMEOUT).await.map_err(to_io_error)?;
        self.load_rows(rows..rows + options.missed_rows(), options).await?;
        self.catch_up(node, Recovery::Return, options, column).await
    }

    /// Measures the catch-up of a stopped node. Repetitions start from a copy of all three directories, because loading
    /// takes much longer than a catch-up, and because etcd does not allow one node alone to return to an earlier state.
    async fn catch_up(
        &mut self,
        node: usize,
        recovery: Recovery,
        options: &Options,
        column: &mut Column,
    ) -> io::Result<()> {
        let rates = options.rates_of(recovery).repeat(options.repeat);
        if let [rate] = rates[..] {
            return self.recover(node, recovery, rate, options, column).await;
        }
        let (target, sources) = (self.leader_progress().await?, [1, 2].map(|offset| (node + offset) % NODES));
        for source in sources {
            self.nodes.stop(source, WAIT_TIMEOUT).await.map_err(to_io_error)?;
        }
        let copy = DataCopy::save(&self.nodes)?;
        for rate in rates {
            self.nodes.kill_all().await;
            copy.restore(&self.nodes)?;
            self.start_node(sources[0])?;
            self.time_start(sources[1], target).await?;
            for source in sources {
                self.wait_ready(source).await?;
            }
            self.wait_converged().await?;
            wait_until_quiet(&self.nodes).await;
            self.leader = sources[0];
            self.recover(node, recovery, rate, options, column).await?;
        }
        self.leader = self.system.find_leader(self.nodes.slots()).await?;
        match self.leader == node {
            true => Err(io::Error::other("the recovered node has become the leader")),
            false => Ok(()),
        }
    }

    /// Starts `node` and measures its recovery while clients use the other two nodes, either of which may be the
    /// source. Fails unless all nodes converge after the clients have stopped.
    async fn recover(
        &mut self,
        node: usize,
        recovery: Recovery,
        rate: u32,
        options: &Options,
        column: &mut Column,
    ) -> io::Result<()> {
        let (system, acks) = (self.system, self.system.ack_levels(self.durability)[0]);
        let mut sources = self.nodes.slots().to_vec();
        sources.remove(node);
        let target = self.leader_progress().await?;
        let _link_limit = options.link_megabits.map(LinkLimit::apply).transpose()?;
        let (elapsed, clients) =
            run_beside_clients(system, &sources, acks, options, rate, self.time_start(node, target)).await?;
        let rows = if recovery == Recovery::Return { options.missed_rows() } else { options.rows };
        column.set(Metric::RecoveryRate(recovery, rate), rows as f64 / elapsed.as_secs_f64());
        if let Some(p99) = clients.p99 {
            column.set(Metric::ClientP99(recovery, rate), p99.as_secs_f64() * 1_000.0);
            column.set(Metric::ClientFailures(recovery, rate), clients.failures as f64);
        }
        self.wait_ready(node).await?;
        self.settle().await
    }

    /// Measures replication latency by writing rows to the leader and polling the other two nodes until both
    /// have each row.
    async fn measure_visibility(&mut self, options: &Options, column: &mut Column) -> io::Result<()> {
        self.wait_converged().await?;
        let (system, slots, acks) =
            (self.system, self.nodes.slots(), self.system.ack_levels(self.durability)[0]);
        let mut writer = system.connect(&slots[self.leader], acks).await?;
        let mut readers = [
            system.connect(&slots[(self.leader + 1) % NODES], acks).await?,
            system.connect(&slots[(self.leader + 2) % NODES], acks).await?,
        ];
        let mut latencies = Vec::new();
        let first = options.rows + options.missed_rows();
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
        sleep(options.settle_delay()).await;
        let (cpu_before, bytes_before, started_at) =
            (cpu_time(&self.nodes), loopback_bytes().unwrap_or(0), Instant::now());
        sleep(options.idle_duration).await;
        let seconds = started_at.elapsed().as_secs_f64();
        column.set(Metric::IdleCpu, (cpu_time(&self.nodes) - cpu_before).as_secs_f64() * 1_000.0 / seconds);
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
