//! The repair benchmark on local nodes. It writes different keys to each node, starts a repair, and measures
//! the cost until all Merkle roots are equal.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Liveness};
use tokio::time::{Instant, sleep};

use super::RowSink;
use super::args::{BenchPlan, Method};
use super::divergence::{DivergencePattern, KeySet};
use super::results::{BenchCase, CaseResult, REFILL_PATTERN, Sample};
use super::session::{SessionTotals, repair_with_peer};
use crate::bench::connection::{Connection, Host};
use crate::bench::fill::{KeyAction, KeyWriter};
use crate::bench::foreground::{ForegroundRequest, ForegroundStats, with_foreground_load};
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

/// The foreground load overwrites only this many keys. Rumors are off, so each of them is one more difference.
const FOREGROUND_WRITE_KEYS: u64 = 16;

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

pub(super) fn local_case(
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
        request_rate: plan.request_rate,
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
        ["--consistency", "local"],
        ["--repair-method", method.as_str()],
        ["--transport-delay", &one_way_delay],
        ["--durability", durability],
    ];
    pairs.iter().flatten().map(|text| (*text).to_owned()).collect()
}

/// Writes all keys to the first node. This step is not measured, so it does not wait for an fsync per write.
pub(super) async fn preload_keys(nodes: &mut BenchCluster, plan: &BenchPlan) -> Result<(), CliError> {
    nodes.start_and_wait(0, &node_flags(Method::Auto, Duration::ZERO, "interval")).await?;
    let writer = KeyWriter::new(&[nodes.host(0)?], plan.dataset, plan.client_count);
    writer.with_action(KeyAction::BatchedPut).preload(plan.key_count).await
}

/// Restarts node 0 and starts the other nodes, which are empty and copy all keys from it. Returns the cost of
/// the copy to node 1, as a case with [`REFILL_PATTERN`].
async fn measure_initial_fill(
    nodes: &mut BenchCluster,
    plan: &BenchPlan,
    method: Method,
    rtt: Duration,
    flags: &[String],
) -> Result<CaseResult, CliError> {
    nodes.start_and_wait(0, flags).await?;
    sleep(SETTLE_DELAY).await;
    let (sources, new_node_name) = (nodes.hosts(0..1)?, nodes.name(1)?);
    let (source, new_node) = (nodes.client(0)?, nodes.client(1)?);
    let fill = async {
        let cpu_before = nodes.sample_cpu();
        nodes.start_and_wait(1, flags).await?;
        // Node 1 was not running when `cpu_before` was sampled, so append a zero sample for it. All of its CPU
        // time then counts.
        Ok(nodes.cpu_time_since(&[cpu_before, vec![Default::default()]].concat()))
    };
    let (cpu_time, foreground) = run_beside_clients(plan, &sources, fill).await?;
    let sessions = new_node.repairs().await?.repairs;
    if plan.request_rate > 0 {
        // This repair replicates the clients' last writes, and is not measured.
        repair_with_peer(&new_node, &nodes.name(0)?, &mut SessionTotals::default()).await?;
    }
    let key_count = match key_count_if_converged(&[source, new_node]).await? {
        Some(key_count) => key_count,
        None => {
            let message = format!("{new_node_name} is ready, but its data differs from the first node's");
            return Err(CliError::Failed(message));
        }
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
    let case = local_case(plan, plan.key_count, REFILL_PATTERN, method, rtt);
    Ok(CaseResult {
        case,
        samples: vec![Sample {
            totals,
            wall_time,
            cpu: Some(cpu_time),
            keys_before_run: key_count,
            foreground,
        }],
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
    // The roots differ for as long as clients write, so only the necessary rounds are measured under load.
    let measured_rounds = match plan.request_rate {
        0 => ROUNDS_MAX,
        _ if plan.node_count == 2 || pattern == DivergencePattern::Missing => 1,
        _ => 2,
    };
    for _ in 0..plan.runs_per_case {
        let keys_before_run = key_set.count();
        let writes = key_set.diverge(differing_count, pattern, plan.node_count)?;
        writer.write_list(&format!("making {differing_count} keys differ"), &writes).await?;
        if writes.len() <= FEW_WRITES {
            sleep(SHORT_SETTLE_DELAY).await;
        } else {
            tokio::join!(sleep(SETTLE_DELAY), nodes.wait_until_quiet());
        }
        let repair = async {
            let cpu_before = nodes.sample_cpu();
            let totals = repair_until_converged(nodes, plan, control_clients, measured_rounds).await?;
            Ok((totals, nodes.cpu_time_since(&cpu_before)))
        };
        let ((totals, cpu_time), foreground) = run_beside_clients(plan, &hosts, repair).await?;
        if plan.request_rate > 0 {
            repair_until_converged(nodes, plan, control_clients, ROUNDS_MAX).await?;
        }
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
            foreground,
        });
    }
    Ok(samples)
}

/// Runs `work` under the plan's foreground load, which is spread over `hosts` and adds no keys.
pub(super) async fn run_beside_clients<T>(
    plan: &BenchPlan,
    hosts: &[Arc<Host>],
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<(T, ForegroundStats), CliError> {
    let connections =
        hosts.iter().cycle().take(plan.client_count.max(hosts.len())).cloned().map(Connection::new);
    let has_deleted_keys = plan.divergence_patterns.contains(&DivergencePattern::Changed);
    let send = async |connection: &mut Connection, request| {
        let mut value = Vec::new();
        let (method, key_number) = match request {
            ForegroundRequest::Read(random) => ("GET", random % plan.key_count),
            ForegroundRequest::Write(random) => {
                let key_number = random % plan.key_count.min(FOREGROUND_WRITE_KEYS);
                plan.dataset.generate_value(key_number, random, &mut value);
                ("PUT", key_number)
            }
        };
        let target = format!("/v1/kv/{}", plan.dataset.key(key_number));
        let response = connection.request(method, &target, &value).await;
        response.is_ok_and(|response| response.status < 300 || (has_deleted_keys && response.status == 404))
    };
    let (result, stats) = with_foreground_load(plan.request_rate, connections, send, work).await;
    Ok((result?, stats))
}

/// Runs rounds of repair until all roots are equal or `rounds_max` is reached. In each round, node 0 repairs
/// with every other node.
async fn repair_until_converged(
    nodes: &BenchCluster,
    plan: &BenchPlan,
    control_clients: &[Client],
    rounds_max: usize,
) -> Result<SessionTotals, CliError> {
    let mut totals = SessionTotals::default();
    for round in 0..rounds_max {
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
