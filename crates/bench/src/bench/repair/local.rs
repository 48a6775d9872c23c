//! The repair benchmark on local nodes.

use std::time::Duration;

use client::{Client, Liveness};
use command::progress::Progress;
use tokio::time::{Instant, sleep};

use super::RowSink;
use super::args::{BenchPlan, Method};
use super::divergence::{DivergenceShape, KeySet};
use super::results::{BenchCase, CaseResult, Sample};
use super::session::{RepairTotals, repair_with_peer};
use crate::bench::fill::{WriteSpec, fill};
use crate::bench::key_count_if_converged;
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;

/// The maximum number of repair rounds. More than two nodes need two rounds: the first collects all writes on
/// the first node, and the second distributes them.
const ROUNDS_MAX: usize = 4;

/// The time limit for all nodes to report each other as alive.
const MEMBERS_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay between writing and measuring, which lets background work from the writes finish.
const SETTLE_DELAY: Duration = Duration::from_millis(1_500);

/// Runs all cases on local nodes.
pub(super) async fn run_on_local_cluster(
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
                        measure_case(nodes, plan, &control_clients, &mut keys, *differing, *shape).await?;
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
    differing: u64,
    shape: DivergenceShape,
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
