//! The repair benchmark on local nodes. It writes different keys to each node, starts a repair, and measures
//! the cost until all Merkle roots are equal.

use std::time::Duration;

use client::{Client, Liveness};
use tokio::time::{Instant, sleep};

use super::RowSink;
use super::args::{BenchPlan, Method};
use super::divergence::{DivergencePattern, KeySet};
use super::results::{BenchCase, CaseResult, Sample};
use super::session::{SessionTotals, repair_with_peer};
use crate::bench::fill::{KeyAction, KeyWriter};
use crate::bench::key_count_if_converged;
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;

/// The maximum number of repair rounds. A cluster of three or more nodes needs two: the first brings all
/// writes to node 0, and the second distributes them.
const ROUNDS_MAX: usize = 4;

/// The time limit for all nodes to report each other as alive.
const MEMBERS_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay between writing and measuring, which lets background work from the writes finish.
const SETTLE_DELAY: Duration = Duration::from_millis(1_500);
/// The delay after at most `FEW_WRITES` writes, which leave little background work.
const SHORT_SETTLE_DELAY: Duration = Duration::from_millis(250);
const FEW_WRITES: usize = 1_000;

/// Runs all cases on local nodes. A case combines a repair method, a round-trip time, a number of differing
/// keys and a divergence pattern (which keys differ, and on which node).
pub(super) async fn run_on_local_cluster(
    nodes: &mut BenchCluster,
    plan: &BenchPlan,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    preload_keys(nodes, plan).await?;
    let mut key_set = KeySet::new(plan.dataset, plan.key_count);
    // In the initial fill, the other nodes start empty and copy all keys from node 0.
    let mut needs_initial_fill = true;
    for method in &plan.methods {
        for rtt in &plan.rtts {
            let flags = node_flags(*method, *rtt, "fsync");
            for index in 0..plan.node_count {
                nodes.stop(index).await?;
            }
            if needs_initial_fill {
                emit(measure_initial_fill(nodes, plan, *method, *rtt, &flags).await?)?;
            } else {
                for index in 0..plan.node_count {
                    nodes.start(index, &flags)?;
                }
            }
            needs_initial_fill = false;
            let control_clients = wait_all_ready(nodes, plan).await?;
            sleep(SETTLE_DELAY).await;
            for pattern in &plan.divergence_patterns {
                for differing_count in &plan.differing_counts {
                    let case = local_case(plan, *differing_count, pattern.as_str(), *method, *rtt);
                    let samples =
                        measure_case(nodes, plan, &control_clients, &mut key_set, *differing_count, *pattern)
                            .await?;
                    emit(CaseResult { case, samples })?;
                }
            }
        }
    }
    Ok(())
}

fn local_case(
    plan: &BenchPlan,
    differing_count: u64,
    pattern: &'static str,
    method: Method,
    rtt: Duration,
) -> BenchCase {
    BenchCase {
        key_count: plan.key_count,
        differing_count,
        divergence_pattern: pattern,
        requested_method: method.as_str(),
        node_count: plan.node_count,
        rtt: Some(rtt),
        key_bytes: plan.dataset.key_bytes,
        value_bytes: plan.dataset.value_bytes,
    }
}

/// Returns the node flags for a case. Rumors (the gossip of new writes) and periodic anti-entropy are
/// disabled, so that only the measured repairs replicate data.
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
    nodes.start_and_wait(0, &node_flags(Method::Auto, Duration::ZERO, "interval")).await?;
    let writer = KeyWriter::new(&[nodes.host(0)?], plan.dataset, plan.client_count);
    writer.with_action(KeyAction::BatchedPut).preload(plan.key_count).await
}

/// Restarts node 0 and starts the other nodes, which are empty and copy all keys from it. Returns the cost of
/// the copy to node 1, as a case with the pattern "empty".
async fn measure_initial_fill(
    nodes: &mut BenchCluster,
    plan: &BenchPlan,
    method: Method,
    rtt: Duration,
    flags: &[String],
) -> Result<CaseResult, CliError> {
    nodes.start_and_wait(0, flags).await?;
    sleep(SETTLE_DELAY).await;
    let (cpu_before, new_node_name) = (nodes.sample_cpu(), nodes.name(1)?);
    nodes.start_and_wait(1, flags).await?;
    // Node 1 was not running when `cpu_before` was sampled, so append a zero sample for it. All of its CPU
    // time then counts.
    let cpu_time = nodes.cpu_time_since(&[cpu_before, vec![Default::default()]].concat());
    let control_clients = vec![nodes.client(0)?, nodes.client(1)?];
    let key_count = match key_count_if_converged(&control_clients).await? {
        Some(key_count) => key_count,
        None => {
            let message = format!("{new_node_name} is ready, but its data differs from the first node's");
            return Err(CliError::Failed(message));
        }
    };
    let sessions = match control_clients.last() {
        Some(control_client) => control_client.repairs().await?.repairs,
        None => Vec::new(),
    };
    let mut totals = SessionTotals::default();
    // Count only the sessions that did work. `found` is the number of differing keys that a session found.
    sessions
        .iter()
        .filter(|session| session.found + session.received > 0)
        .for_each(|session| totals.add(session));
    let wall_time = totals.costs.wall_time;
    for index in 2..plan.node_count {
        nodes.start_and_wait(index, flags).await?;
    }
    let case = local_case(plan, plan.key_count, "empty", method, rtt);
    Ok(CaseResult {
        case,
        samples: vec![Sample { totals, wall_time, cpu: Some(cpu_time), keys_before_run: key_count }],
    })
}

/// Waits until all nodes are ready and report each other as alive, then checks that their roots are equal.
/// Returns a client for each node.
async fn wait_all_ready(nodes: &mut BenchCluster, plan: &BenchPlan) -> Result<Vec<Client>, CliError> {
    let mut control_clients = Vec::new();
    for index in 0..plan.node_count {
        nodes.wait_ready(index).await?;
        control_clients.push(nodes.client(index)?);
    }
    let deadline = Instant::now() + MEMBERS_ALIVE_TIMEOUT;
    for (index, control_client) in control_clients.iter().enumerate() {
        loop {
            let members = control_client.cluster().await?.members;
            let alive = members.iter().filter(|member| member.liveness == Liveness::Alive).count();
            if alive >= plan.node_count {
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

/// Runs one case `plan.runs_per_case` times. Returns an error if the nodes fail to converge.
async fn measure_case(
    nodes: &BenchCluster,
    plan: &BenchPlan,
    control_clients: &[Client],
    key_set: &mut KeySet,
    differing_count: u64,
    pattern: DivergencePattern,
) -> Result<Vec<Sample>, CliError> {
    let mut samples = Vec::new();
    let hosts = nodes.hosts(0..plan.node_count)?;
    let writer = KeyWriter::new(&hosts, plan.dataset, plan.client_count).with_action(KeyAction::BatchedPut);
    for _ in 0..plan.runs_per_case {
        let keys_before_run = key_set.count();
        let writes = key_set.diverge(differing_count, pattern, plan.node_count)?;
        writer.write_list(&format!("making {differing_count} keys differ"), &writes).await?;
        if writes.len() <= FEW_WRITES {
            sleep(SHORT_SETTLE_DELAY).await;
        } else {
            tokio::join!(sleep(SETTLE_DELAY), nodes.wait_until_quiet());
        }
        let cpu_before = nodes.sample_cpu();
        let totals = repair_until_converged(nodes, plan, control_clients).await?;
        let cpu_time = nodes.cpu_time_since(&cpu_before);
        let converged_key_count = key_count_if_converged(control_clients).await?;
        if converged_key_count != Some(key_set.count()) {
            return Err(CliError::Failed(format!(
                "after repairing {differing_count} differing keys, expected equal roots and {} keys, but {}",
                key_set.count(),
                converged_key_count
                    .map_or("the roots differ".to_owned(), |count| format!("the nodes have {count} keys"))
            )));
        }
        samples.push(Sample {
            wall_time: totals.costs.wall_time,
            totals,
            cpu: Some(cpu_time),
            keys_before_run,
        });
    }
    Ok(samples)
}

/// Runs rounds of repair until all roots are equal or `ROUNDS_MAX` is reached. In each round, node 0 repairs
/// with every other node.
async fn repair_until_converged(
    nodes: &BenchCluster,
    plan: &BenchPlan,
    control_clients: &[Client],
) -> Result<SessionTotals, CliError> {
    let mut totals = SessionTotals::default();
    for round in 0..ROUNDS_MAX {
        if round > 0 && key_count_if_converged(control_clients).await?.is_some() {
            break;
        }
        for index in 1..plan.node_count {
            let peer_name = nodes.name(index)?;
            if let Some(first_node_client) = control_clients.first() {
                repair_with_peer(first_node_client, &peer_name, &mut totals).await?;
            }
        }
    }
    Ok(totals)
}
