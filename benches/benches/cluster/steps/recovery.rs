//! The steps in which one node is down or returns. After each step, all nodes are running and have the same data.

use std::io;
use std::time::Instant;

use super::{Cluster, RATE_ROWS_OFFSET, WAIT_TIMEOUT};
use crate::changes::Change;
use crate::link::LinkLimit;
use crate::load::{FOREGROUND_ROWS, change_rows, run_beside_clients, write_rows};
use crate::nodes::{DataCopy, NODES, cpu_time, disk_bytes, to_io_error, wait_until_quiet};
use crate::options::{Options, Step};
use crate::system::{Client, System};
use crate::table::{Column, Metric, Recovery};

/// The number of the first write rate run with a node down, which is above those of all other runs.
const FIRST_RUN_WITH_NODE_DOWN: u64 = 1_000;

impl<S: System> Cluster<'_, S> {
    /// Loads the rows, and measures the selected steps in which one node starts.
    pub(super) async fn measure_recovery(
        &mut self,
        options: &Options,
        column: &mut Column,
    ) -> io::Result<()> {
        let node = (self.leader + 1) % NODES;
        self.load_rows(FOREGROUND_ROWS, options).await?;
        self.stop(node).await?;
        self.measure_loading(options, column).await?;
        match options.has_step(Step::CatchUp) {
            true => self.catch_up(node, Recovery::CatchUp, options, column).await?,
            false => self.bring_back(node).await?,
        }
        if options.has_step(Step::Refill) {
            self.measure_refill(node, options, column).await?;
        }
        if options.has_step(Step::Start) {
            self.measure_clean_start(node, options, column).await?;
        }
        let missed = options.missed_rows();
        if options.has_step(Step::Return) {
            self.stop(node).await?;
            self.load_rows(options.rows..options.rows + missed, options).await?;
            self.catch_up(node, Recovery::Return, options, column).await?;
        }
        if options.has_step(Step::Killed) {
            wait_until_quiet(&self.nodes).await;
            self.nodes.kill(node).await.map_err(to_io_error)?;
            self.load_rows(options.rows + missed..options.rows + 2 * missed, options).await?;
            self.catch_up(node, Recovery::Killed, options, column).await?;
        }
        if options.has_step(Step::Changed) {
            self.stop(node).await?;
            self.apply_changes(options).await?;
            self.catch_up(node, Recovery::Changed, options, column).await?;
        }
        Ok(())
    }

    /// Measures the write rate while one node is down. Each repetition stops a node that is current.
    pub(super) async fn measure_write_rate_with_node_down(
        &mut self,
        options: &Options,
        column: &mut Column,
    ) -> io::Result<()> {
        let node = (self.leader + 1) % NODES;
        let acks = self.system.ack_levels(self.durability)[0];
        for run_number in (FIRST_RUN_WITH_NODE_DOWN..).take(options.repeat) {
            self.stop(node).await?;
            self.settle().await?;
            wait_until_quiet(&self.nodes).await;
            let slot = &self.nodes.slots()[self.leader];
            let new_rows = run_number * RATE_ROWS_OFFSET..u64::MAX;
            let (rows, elapsed) =
                write_rows(self.system, slot, acks, options, new_rows, 1, options.duration).await?;
            column.set(Metric::OneDownRate, rows as f64 / elapsed.as_secs_f64());
            self.bring_back(node).await?;
        }
        Ok(())
    }

    async fn stop(&mut self, node: usize) -> io::Result<()> {
        self.nodes.stop(node, WAIT_TIMEOUT).await.map_err(to_io_error)
    }

    /// Starts a stopped node, and lets it catch up without a measurement.
    async fn bring_back(&mut self, node: usize) -> io::Result<()> {
        self.start_node(node)?;
        self.wait_ready(node).await?;
        self.settle().await?;
        wait_until_quiet(&self.nodes).await;
        Ok(())
    }

    /// Loads the rows while one node is down, and measures the CPU time and the disk usage of the other two.
    async fn measure_loading(&mut self, options: &Options, column: &mut Column) -> io::Result<()> {
        let disk_before = disk_bytes(&self.nodes);
        let cpu_before = cpu_time(&self.nodes);
        self.load_rows(0..options.rows, options).await?;
        column.set(Metric::LoadCpu, cpu_time(&self.nodes).saturating_sub(cpu_before).as_secs_f64());
        let written = disk_bytes(&self.nodes).saturating_sub(disk_before);
        column.set(Metric::DiskPerRow, written as f64 / (NODES - 1) as f64 / options.rows as f64);
        Ok(())
    }

    /// Overwrites and deletes rows on the leader, and lets the running nodes settle.
    async fn apply_changes(&mut self, options: &Options) -> io::Result<()> {
        let slot = self.nodes.slots()[self.leader].clone();
        let acks = self.system.ack_levels(self.durability)[0];
        change_rows(self.system, &slot, acks, options).await?;
        self.settle().await?;
        // Each system accepts a delete that matches nothing, so check that the first one had an effect.
        if options.changes().count() > 1
            && let Change::Delete(key) = options.changes().get(1, options.row_source())
            && self.system.connect(&slot, acks).await?.get(&key).await?
        {
            return Err(io::Error::other("a deleted row can still be read"));
        }
        Ok(())
    }

    async fn measure_refill(
        &mut self,
        node: usize,
        options: &Options,
        column: &mut Column,
    ) -> io::Result<()> {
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
        Ok(())
    }

    async fn measure_clean_start(
        &mut self,
        node: usize,
        options: &Options,
        column: &mut Column,
    ) -> io::Result<()> {
        for _ in 0..options.repeat {
            self.stop(node).await?;
            let target = self.leader_state().await?;
            let elapsed = self.time_start(node, &target).await? + self.wait_ready(node).await?;
            column.set(Metric::CleanStart, elapsed.as_secs_f64() * 1_000.0);
            self.settle().await?;
        }
        Ok(())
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
        let target = self.leader_state().await?;
        let sources = [1, 2].map(|offset| (node + offset) % NODES);
        for source in sources {
            self.stop(source).await?;
        }
        let copy = DataCopy::save(&self.nodes)?;
        for rate in rates {
            self.nodes.kill_all().await;
            copy.restore(&self.nodes)?;
            self.start_node(sources[0])?;
            self.time_start(sources[1], &target).await?;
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
        let system = self.system;
        let acks = system.ack_levels(self.durability)[0];
        let mut sources = self.nodes.slots().to_vec();
        sources.remove(node);
        let mut target = self.leader_state().await?;
        if recovery == Recovery::Changed {
            target.overwritten_rows = options.changes().sample_of_overwrites(options.row_source());
        }
        let _link_limit = options.link_megabits.map(LinkLimit::apply).transpose()?;
        let start = async { Ok((Instant::now(), self.time_start(node, &target).await?)) };
        let ((started_at, elapsed), clients) =
            run_beside_clients(system, &sources, acks, options, rate, start).await?;
        self.wait_ready(node).await?;
        let time_until_ready = started_at.elapsed();
        column.set(
            Metric::RecoveryRate(recovery, rate),
            options.rows_of(recovery) as f64 / elapsed.as_secs_f64(),
        );
        column.set(Metric::TimeUntilReady(recovery, rate), time_until_ready.as_secs_f64() * 1_000.0);
        if let Some(p99) = clients.p99 {
            column.set(Metric::ClientP99(recovery, rate), p99.as_secs_f64() * 1_000.0);
            column.set(Metric::ClientFailures(recovery, rate), clients.failures as f64);
        }
        self.settle().await
    }
}
