//! The repair benchmark on an existing cluster. It isolates one member, writes to both sides of the
//! partition, and polls the roots to time their convergence.

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use command::explain::explain_write;
use command::progress::Progress;
use tokio::time::{Instant, sleep, sleep_until};

use super::RowSink;
use super::args::{BenchPlan, ISOLATE_MAX};
use super::divergence::{DivergenceShape, KeySet};
use super::results::{BenchCase, CaseResult, Sample};
use super::session::RepairTotals;
use crate::bench::connection::Host;
use crate::bench::fill::{WriteSpec, fill};
use crate::bench::key_count_if_converged;
use crate::error::CliError;
use crate::output;

/// The time limit for all nodes to respond with equal roots before the benchmark starts.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(900);

/// The interval between status messages while waiting for convergence.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(8);

/// The interval between root polls, which is also the resolution of the measured times.
const ROOT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The minimum default isolation time. The other members need this long to detect the partition.
const DEFAULT_ISOLATION_MIN: Duration = Duration::from_secs(8);

/// Runs all cases on an existing cluster.
pub(super) async fn run_on_external_cluster(
    urls: &[String],
    plan: &BenchPlan,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    for url in urls {
        hosts.push(Arc::new(Host::resolve(url.trim()).await?));
    }
    let control_clients: Vec<Client> =
        hosts.iter().map(|host| host.control_client()).collect::<Result<_, _>>()?;
    wait_converged(&control_clients, READY_TIMEOUT).await?;
    ensure_drills_allowed(&hosts, &control_clients).await?;
    let progress = Progress::new("writing keys", plan.keys);
    let count = hosts.len() as u64;
    let write_at =
        |number: u64| WriteSpec { node: (number % count) as usize, key_number: number, version: 0 };
    let started_at = Instant::now();
    fill(&hosts, plan.dataset, plan.keys, &write_at, plan.clients, &progress).await?;
    let rate = plan.keys as f64 / started_at.elapsed().as_secs_f64().max(1e-3);
    drop(progress);
    wait_converged(&control_clients, CONVERGENCE_TIMEOUT).await?;
    let mut keys = KeySet::new(plan.dataset, plan.keys);
    for shape in &plan.shapes {
        for differing in &plan.differing_counts {
            let mut samples = Vec::new();
            for _ in 0..plan.repeat {
                let isolation_time =
                    plan.isolate.unwrap_or_else(|| estimate_isolation_time(*differing, rate));
                let cluster = ExternalCluster { hosts: &hosts, control_clients: &control_clients, plan };
                samples.push(cluster.measure_partition(&mut keys, *differing, *shape, isolation_time).await?);
            }
            emit(CaseResult { case: external_case(plan, hosts.len(), *differing, *shape), samples })?;
        }
    }
    Ok(())
}

/// Returns an isolation time that is long enough to write `differing` keys at a quarter of the initial write
/// `rate`.
fn estimate_isolation_time(differing: u64, rate: f64) -> Duration {
    let write_time = Duration::from_secs_f64((differing as f64 * 4.0 / rate.max(1.0)).min(600.0));
    (DEFAULT_ISOLATION_MIN + write_time).min(ISOLATE_MAX)
}

fn external_case(plan: &BenchPlan, nodes: usize, differing: u64, shape: DivergenceShape) -> BenchCase {
    BenchCase {
        keys: plan.keys,
        differing,
        shape: shape.as_str(),
        method: "auto",
        nodes,
        rtt: None,
        key_bytes: plan.dataset.key_bytes,
        value_bytes: plan.dataset.value_bytes,
    }
}

/// Waits until all nodes report the same root, printing a status message periodically.
async fn wait_converged(control_clients: &[Client], timeout: Duration) -> Result<(), CliError> {
    let deadline = Instant::now() + timeout;
    let mut next_log_at = Instant::now() + WAIT_LOG_INTERVAL / 4;
    loop {
        let result = key_count_if_converged(control_clients).await;
        if matches!(result, Ok(Some(_))) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let timeout_error = || CliError::Failed(format!("the nodes did not converge within {timeout:?}"));
            return Err(result.err().unwrap_or_else(timeout_error));
        }
        if Instant::now() >= next_log_at {
            next_log_at += WAIT_LOG_INTERVAL;
            let remaining = deadline.duration_since(Instant::now()).as_secs();
            let reason = match &result {
                Err(error) => error.message().unwrap_or_default(),
                Ok(_) => "they have not converged yet".to_owned(),
            };
            output::print_stderr(&format!("waiting for the nodes, for up to {remaining} s more: {reason}"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Checks that the member to be isolated allows drills, so that the benchmark fails before it writes any
/// keys.
async fn ensure_drills_allowed(hosts: &[Arc<Host>], control_clients: &[Client]) -> Result<(), CliError> {
    let (Some(host), Some(last)) = (hosts.last(), control_clients.last()) else { return Ok(()) };
    if last.drills().await?.allowed {
        return Ok(());
    }
    Err(CliError::Refused(format!(
        "{} does not allow drills: start that node with --allow-drills (MANGROVE_ALLOW_DRILLS=on), or list another node last",
        host.url
    )))
}

struct ExternalCluster<'a> {
    hosts: &'a [Arc<Host>],
    control_clients: &'a [Client],
    plan: &'a BenchPlan,
}

impl ExternalCluster<'_> {
    /// Isolates the last member, writes different keys to it and to the first member, and times convergence
    /// after the partition heals.
    async fn measure_partition(
        self,
        keys: &mut KeySet,
        differing: u64,
        shape: DivergenceShape,
        isolation_time: Duration,
    ) -> Result<Sample, CliError> {
        let (key_count, writes) = (keys.count(), keys.diverge(differing, shape, 2)?);
        let sides: Vec<Arc<Host>> =
            self.hosts.first().into_iter().chain(self.hosts.last()).cloned().collect();
        let Some(last) = self.control_clients.last() else {
            return Err(CliError::Failed("there is no node to isolate".to_owned()));
        };
        let drill = last.drill_isolate(isolation_time).await.map_err(explain_write)?;
        let remaining = drill.remaining_ms.map_or(isolation_time, Duration::from_millis);
        let heals_at = Instant::now() + remaining;
        let progress = Progress::new(format!("making {differing} keys differ"), writes.len() as u64);
        let placeholder = WriteSpec { node: 0, key_number: 0, version: 0 };
        let write_at = |number: u64| writes.get(number as usize).copied().unwrap_or(placeholder);
        fill(&sides, self.plan.dataset, writes.len() as u64, &write_at, self.plan.clients, &progress).await?;
        drop(progress);
        if Instant::now() >= heals_at {
            return Err(CliError::Failed(format!(
                "writing {differing} keys took longer than the isolation time of {isolation_time:?}: choose a \
                 longer --isolate"
            )));
        }
        // Read the node's clock during the partition, because the repair session may start before this task
        // wakes up.
        let since_ms = last.repairs().await?.now_ms;
        sleep_until(heals_at).await;
        let wall_time = loop {
            if key_count_if_converged(self.control_clients).await?.is_some() {
                break heals_at.elapsed();
            }
            if heals_at.elapsed() > CONVERGENCE_TIMEOUT {
                let message = format!(
                    "{differing} keys differed and the nodes did not converge within {CONVERGENCE_TIMEOUT:?}"
                );
                return Err(CliError::Failed(message));
            }
            sleep(ROOT_POLL_INTERVAL).await;
        };
        let mut totals = RepairTotals::default();
        // The roots can be equal before the session has exchanged its final messages.
        sleep(Duration::from_millis(300)).await;
        let sessions = match self.control_clients.last() {
            Some(last) => last.repairs().await?.repairs,
            None => Vec::new(),
        };
        let new_sessions =
            sessions.iter().filter(|session| session.started_ms >= since_ms && session.found > 0);
        new_sessions.for_each(|session| totals.add(session));
        Ok(Sample { totals, wall_time, cpu: None, key_count })
    }
}
