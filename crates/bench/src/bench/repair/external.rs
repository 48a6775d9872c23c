//! The repair benchmark on an existing cluster. It isolates one member with a drill (a simulated partition)
//! and writes to both sides. After the partition heals, the benchmark measures the time until all Merkle
//! roots are equal.

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use command::explain::explain_write_error;
use tokio::time::{Instant, sleep, sleep_until};

use super::RowSink;
use super::args::{BenchPlan, ISOLATION_TIME_MAX};
use super::divergence::{DivergencePattern, KeySet};
use super::results::{BenchCase, CaseResult, Sample};
use super::session::SessionTotals;
use crate::bench::Credentials;
use crate::bench::connection::Host;
use crate::bench::fill::KeyWriter;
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

/// The time that the other members need to detect the partition. Without `--isolate`, the isolation lasts
/// this long plus the estimated time for the writes.
const BASE_ISOLATION_TIME: Duration = Duration::from_secs(8);

/// Runs all cases on an existing cluster.
pub(super) async fn run_on_external_cluster(
    urls: &[String],
    credentials: &Credentials,
    plan: &BenchPlan,
    emit_row: RowSink<'_>,
) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    for url in urls {
        hosts.push(Arc::new(Host::from_url(url.trim(), credentials)?));
    }
    // The control clients send the requests that are not part of the workload, such as status polls.
    let control_clients: Vec<Client> =
        hosts.iter().map(|host| host.control_client()).collect::<Result<_, _>>()?;
    wait_converged(&control_clients, READY_TIMEOUT).await?;
    ensure_drills_allowed(&hosts, &control_clients).await?;
    let started_at = Instant::now();
    KeyWriter::new(&hosts, plan.dataset, plan.client_count).preload(plan.key_count).await?;
    let writes_per_second = plan.key_count as f64 / started_at.elapsed().as_secs_f64().max(1e-3);
    wait_converged(&control_clients, CONVERGENCE_TIMEOUT).await?;
    let mut key_set = KeySet::new(plan.dataset, plan.key_count);
    // A divergence pattern determines which keys differ, and on which node.
    for pattern in &plan.divergence_patterns {
        for differing_count in &plan.differing_counts {
            let mut samples = Vec::new();
            for _ in 0..plan.runs_per_case {
                let isolation_time = plan
                    .isolation_time
                    .unwrap_or_else(|| estimate_isolation_time(*differing_count, writes_per_second));
                let cluster = ExternalCluster { hosts: &hosts, control_clients: &control_clients, plan };
                samples.push(
                    cluster
                        .measure_partition(&mut key_set, *differing_count, *pattern, isolation_time)
                        .await?,
                );
            }
            emit_row(CaseResult {
                case: external_case(plan, hosts.len(), *differing_count, *pattern),
                samples,
            })?;
        }
    }
    Ok(())
}

/// Returns an isolation time that is long enough to write the differing keys, even if writes slow down to a
/// quarter of `writes_per_second`.
fn estimate_isolation_time(differing_count: u64, writes_per_second: f64) -> Duration {
    let write_time =
        Duration::from_secs_f64((differing_count as f64 * 4.0 / writes_per_second.max(1.0)).min(600.0));
    (BASE_ISOLATION_TIME + write_time).min(ISOLATION_TIME_MAX)
}

fn external_case(
    plan: &BenchPlan,
    node_count: usize,
    differing_count: u64,
    pattern: DivergencePattern,
) -> BenchCase {
    BenchCase {
        key_count: plan.key_count,
        differing_count,
        divergence_pattern: pattern.as_str(),
        requested_method: "auto",
        node_count,
        rtt: None,
        request_rate: 0,
        key_bytes: plan.dataset.key_bytes,
        value_bytes: plan.dataset.value_bytes,
    }
}

async fn are_ready_and_converged(control_clients: &[Client]) -> Result<bool, CliError> {
    for client in control_clients {
        if !client.ready().await?.ready {
            return Ok(false);
        }
    }
    Ok(key_count_if_converged(control_clients).await?.is_some())
}

/// Waits until all nodes are ready and report the same root, printing a status message periodically.
async fn wait_converged(control_clients: &[Client], timeout: Duration) -> Result<(), CliError> {
    let deadline = Instant::now() + timeout;
    let mut next_log_at = Instant::now() + WAIT_LOG_INTERVAL / 4;
    loop {
        let result = are_ready_and_converged(control_clients).await;
        if matches!(result, Ok(true)) {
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
                Ok(_) => "they are not ready, or have not converged yet".to_owned(),
            };
            output::print_stderr(&format!("waiting for the nodes, for up to {remaining} s more: {reason}"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Checks that the last node, which will be isolated, allows drills. This lets the benchmark fail before it
/// writes any keys.
async fn ensure_drills_allowed(hosts: &[Arc<Host>], control_clients: &[Client]) -> Result<(), CliError> {
    let (Some(host), Some(last_node)) = (hosts.last(), control_clients.last()) else { return Ok(()) };
    if last_node.drills().await?.allowed {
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
    /// Isolates the last member and splits the writes between it and the first member, so that they diverge.
    /// Then times convergence after the partition heals.
    async fn measure_partition(
        self,
        key_set: &mut KeySet,
        differing_count: u64,
        pattern: DivergencePattern,
        isolation_time: Duration,
    ) -> Result<Sample, CliError> {
        // The writes go to two nodes, one on each side of the partition.
        let (keys_before_run, writes) = (key_set.count(), key_set.diverge(differing_count, pattern, 2)?);
        let partition_sides: Vec<Arc<Host>> =
            self.hosts.first().into_iter().chain(self.hosts.last()).cloned().collect();
        let Some(last_node) = self.control_clients.last() else {
            return Err(CliError::Failed("there is no node to isolate".to_owned()));
        };
        let drill = last_node.drill_isolate(isolation_time).await.map_err(explain_write_error)?;
        let remaining = drill.remaining_ms.map_or(isolation_time, Duration::from_millis);
        let heals_at = Instant::now() + remaining;
        let writer = KeyWriter::new(&partition_sides, self.plan.dataset, self.plan.client_count);
        writer.write_list(&format!("making {differing_count} keys differ"), &writes).await?;
        if Instant::now() >= heals_at {
            return Err(CliError::Failed(format!(
                "writing {differing_count} keys took longer than the isolation time of {isolation_time:?}: choose a \
                 longer --isolate"
            )));
        }
        // Read the node's clock, so that earlier repair sessions can be excluded from the totals. Do so
        // before the partition heals, because the new session may start before this task wakes up.
        let node_time_before_heal_ms = last_node.repairs().await?.now_ms;
        sleep_until(heals_at).await;
        let wall_time = loop {
            if key_count_if_converged(self.control_clients).await?.is_some() {
                break heals_at.elapsed();
            }
            if heals_at.elapsed() > CONVERGENCE_TIMEOUT {
                let message = format!(
                    "{differing_count} keys differed and the nodes did not converge within {CONVERGENCE_TIMEOUT:?}"
                );
                return Err(CliError::Failed(message));
            }
            sleep(ROOT_POLL_INTERVAL).await;
        };
        let mut totals = SessionTotals::default();
        // Wait for the repair session to finish, because the roots can be equal before the session's final
        // messages are exchanged.
        sleep(Duration::from_millis(300)).await;
        let sessions = match self.control_clients.last() {
            Some(last_node) => last_node.repairs().await?.repairs,
            None => Vec::new(),
        };
        // `found` is the number of differing keys that a session found.
        let new_sessions = sessions
            .iter()
            .filter(|session| session.started_ms >= node_time_before_heal_ms && session.found > 0);
        new_sessions.for_each(|session| totals.add(session));
        Ok(Sample { totals, wall_time, cpu: None, keys_before_run, foreground: Default::default() })
    }
}
