//! `mangrove bench repair --restart`: stops the last node, writes to the first, and measures the return of the
//! stopped node with the default replication settings.

mod phases;
mod report;
mod watch;

use std::future::Future;
use std::time::Duration;

use client::{Client, Liveness};
use tokio::time::{Instant, sleep};

use self::report::{RestartResult, RestartSample};
use self::watch::start_and_watch;
use super::args::{BenchPlan, Method, RepairArgs, StopKind};
use super::divergence::{DivergencePattern, KeySet};
use super::local::{local_case, preload_keys, run_beside_clients};
use crate::bench::fill::{KeyAction, KeyWriter};
use crate::bench::nodes::BenchCluster;
use crate::bench::{key_count_if_converged, run_until_interrupted};
use crate::error::CliError;
use crate::output::{self, Screen};

/// The time limit for a node to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1800);
const CONVERGENCE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs all cases and prints their results. The caller must stop the nodes afterwards.
pub(super) async fn run(
    nodes: &mut BenchCluster,
    plan: &BenchPlan,
    stop_kind: StopKind,
    arguments: &RepairArgs,
    stop_signal: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let key_set = KeySet::new(plan.dataset, plan.key_count);
    let mut bench = RestartBench { nodes, plan, stop_kind, key_set, rows: Vec::new() };
    let result = run_until_interrupted(stop_signal, bench.run_cases(arguments)).await;
    // Print the completed cases even if a later case failed.
    if !arguments.json && !arguments.csv {
        output::print(report::format_table(Screen::stdout(), &bench.rows))?;
    }
    result
}

struct RestartBench<'a> {
    nodes: &'a mut BenchCluster,
    plan: &'a BenchPlan,
    stop_kind: StopKind,
    key_set: KeySet,
    rows: Vec<RestartResult>,
}

impl RestartBench<'_> {
    async fn run_cases(&mut self, arguments: &RepairArgs) -> Result<(), CliError> {
        let plan = self.plan;
        preload_keys(self.nodes, plan).await?;
        for &method in &plan.methods {
            for &rtt in &plan.rtts {
                let flags = node_flags(method, rtt);
                self.restart_all(&flags).await?;
                for &pattern in &plan.divergence_patterns {
                    for &differing_count in &plan.differing_counts {
                        let mut samples = Vec::new();
                        for _ in 0..plan.runs_per_case {
                            samples.push(self.measure_restart(differing_count, pattern, &flags).await?);
                        }
                        let case = local_case(plan, differing_count, pattern.as_str(), method, rtt);
                        let row = RestartResult { case, stop_kind: self.stop_kind, samples };
                        report::print_row(arguments, &row, self.rows.is_empty())?;
                        self.rows.push(row);
                    }
                }
            }
        }
        Ok(())
    }

    async fn restart_all(&mut self, flags: &[String]) -> Result<(), CliError> {
        for index in 0..self.plan.node_count {
            self.nodes.stop(index).await?;
        }
        self.nodes.start_all(flags).await?;
        self.settle(self.plan.node_count).await.map(drop)
    }

    /// Runs one outage of the last node. All nodes are running and equal before and after it.
    async fn measure_restart(
        &mut self,
        differing_count: u64,
        pattern: DivergencePattern,
        flags: &[String],
    ) -> Result<RestartSample, CliError> {
        let plan = self.plan;
        let last_node = plan.node_count - 1;
        match self.stop_kind {
            StopKind::Clean => self.nodes.stop(last_node).await?,
            StopKind::Kill => self.nodes.kill(last_node).await?,
        }
        self.wait_until_seen_down(last_node).await?;
        let mut puts = self.key_set.diverge(differing_count, pattern, 1)?;
        let delete_count = if pattern == DivergencePattern::Changed { puts.len() / 2 } else { 0 };
        let deletes = puts.split_off(puts.len() - delete_count);
        let writer = KeyWriter::new(&self.nodes.hosts(0..1)?, plan.dataset, plan.client_count);
        let batch_writer = writer.clone().with_action(KeyAction::BatchedPut);
        batch_writer.write_list("writing the missed keys", &puts).await?;
        writer.with_action(KeyAction::Delete).write_list("deleting keys", &deletes).await?;
        self.settle(last_node).await?;

        let peers = self.nodes.hosts(0..last_node)?;
        let restart = start_and_watch(self.nodes, last_node, flags, plan.request_rate > 0);
        let (restart, foreground) = run_beside_clients(plan, &peers, restart).await?;

        // The next run needs the same number of keys.
        batch_writer.write_list("restoring the deleted keys", &deletes).await?;
        let key_count = self.settle(plan.node_count).await?;
        let expected = self.key_set.count();
        if key_count != expected {
            let message = format!("after the restart, the nodes have {key_count} keys instead of {expected}");
            return Err(CliError::Failed(message));
        }
        Ok(RestartSample { restart, foreground })
    }

    /// Waits until the other nodes regard the last one as down. Until then they queue rumors for it, so it would miss nothing.
    async fn wait_until_seen_down(&mut self, last_node: usize) -> Result<(), CliError> {
        let name = self.nodes.name(last_node)?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        for index in 0..last_node {
            let client = self.nodes.client(index)?;
            while !is_seen_down(&client, &name).await? {
                if Instant::now() >= deadline {
                    return Err(CliError::Failed(format!("{name} is not down after {CATCH_UP_TIMEOUT:?}")));
                }
                sleep(CONVERGENCE_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Waits until the first `node_count` nodes have equal roots and are quiet. Returns their key count.
    async fn settle(&mut self, node_count: usize) -> Result<u64, CliError> {
        let clients: Vec<Client> =
            (0..node_count).map(|index| self.nodes.client(index)).collect::<Result<_, _>>()?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while Instant::now() < deadline {
            self.nodes.ensure_none_exited()?;
            if let Some(key_count) = key_count_if_converged(&clients).await? {
                self.nodes.wait_until_quiet().await;
                return Ok(key_count);
            }
            sleep(CONVERGENCE_POLL_INTERVAL).await;
        }
        Err(CliError::Failed(format!("the nodes still differ after {CATCH_UP_TIMEOUT:?}")))
    }
}

async fn is_seen_down(observer: &Client, name: &str) -> Result<bool, CliError> {
    let members = observer.cluster().await?.members;
    Ok(members.iter().any(|member| member.name == name && member.liveness == Liveness::Down))
}

fn node_flags(method: Method, rtt: Duration) -> Vec<String> {
    let one_way_delay = format!("{}us", (rtt / 2).as_micros());
    ["--repair-method", method.as_str(), "--transport-delay", &one_way_delay].map(str::to_owned).into()
}
