//! Keeps the last hour of the node's status in memory for the dashboard, with one sample every ten seconds.

use std::sync::Arc;

use api::Liveness;
use gossip::core::Status;
use service::{ClusterView, SAMPLE_INTERVAL, SampleView};
use tokio_util::sync::CancellationToken;

use crate::host::clock::wall_ms;
use crate::host::tasks;
use crate::member::state::NodeState;

/// The number of liveness checks per sample, so that short outages are recorded too.
const CHECKS_PER_SAMPLE: u32 = 10;

/// The counters from which a sample's rates are computed.
#[derive(Clone, Copy, Debug, Default)]
struct CumulativeCounters {
    requests: u64,
    repair_bytes: u64,
}

/// Spawns a task that takes samples until `stop` is cancelled.
pub fn spawn_sampler(node_state: &Arc<NodeState>, stop: CancellationToken) {
    let node_state = Arc::clone(node_state);
    tasks::spawn(async move {
        let mut previous = CumulativeCounters::default();
        while let Some(down_count) =
            stop.run_until_cancelled(peak_down_count(|| node_state.down_member_count())).await
        {
            let current = node_state.cumulative_counters();
            let task_state = Arc::clone(&node_state);
            let result = tokio::task::spawn_blocking(move || task_state.cluster_view()).await;
            let Ok(view) = result else { continue };
            let sample = build_sample(&view, down_count, previous, current);
            node_state.history.push(sample);
            previous = current;
        }
    });
}

/// Waits for one sample interval, and returns the highest number of members that were down at the same time.
async fn peak_down_count(mut count_down_members: impl FnMut() -> usize) -> usize {
    let mut peak = 0;
    for _ in 0..CHECKS_PER_SAMPLE {
        tokio::time::sleep(SAMPLE_INTERVAL / CHECKS_PER_SAMPLE).await;
        peak = peak.max(count_down_members());
    }
    peak
}

impl NodeState {
    fn down_member_count(&self) -> usize {
        let count_down_members =
            |status: &Status| status.members.iter().filter(|member| member.state == Liveness::Down).count();
        self.member().map_or(0, |member| count_down_members(&member.status.borrow()))
    }

    fn cumulative_counters(&self) -> CumulativeCounters {
        let repair_bytes = self.member().map_or(0, |member| total_repair_bytes(&member.status.borrow()));
        CumulativeCounters { requests: self.latency.total_requests(), repair_bytes }
    }
}

/// Returns the bytes sent and received by all repair sessions, both finished and running.
fn total_repair_bytes(status: &Status) -> u64 {
    let running_sessions = status.repairs.iter().filter(|report| report.outcome.is_none());
    let running_bytes: u64 = running_sessions.map(|report| report.bytes_sent + report.bytes_received).sum();
    status.totals.bytes_sent + status.totals.bytes_received + running_bytes
}

fn build_sample(
    view: &ClusterView,
    down_count: usize,
    previous: CumulativeCounters,
    current: CumulativeCounters,
) -> SampleView {
    // The subtraction saturates because the repair counters reset when the process reopens its store or
    // rejoins a cluster.
    let rate = |previous: u64, current: u64| current.saturating_sub(previous) / SAMPLE_INTERVAL.as_secs();
    SampleView {
        at_ms: wall_ms(),
        member_count: view.members.len(),
        // The dashboard treats a node that is not serving like a member that is down.
        unreachable_count: down_count + usize::from(view.node.ready != Some(true)),
        // An upper bound on how long the members' data has differed.
        difference_age_ms: view.difference_age_ms,
        requests_per_second: rate(previous.requests, current.requests),
        repair_bytes_per_second: rate(previous.repair_bytes, current.repair_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn records_outage_between_samples() {
        let start = tokio::time::Instant::now();
        assert_eq!(peak_down_count(|| usize::from((3..5).contains(&start.elapsed().as_secs()))).await, 1);
        assert_eq!(start.elapsed(), SAMPLE_INTERVAL);
    }
}
