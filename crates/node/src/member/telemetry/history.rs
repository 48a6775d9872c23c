//! Keeps the last hour of the node's status in memory for the dashboard, with one sample every ten seconds.

use std::sync::Arc;

use gossip::core::Status;
use service::{ClusterView, SAMPLE_INTERVAL, SampleView};
use tokio_util::sync::CancellationToken;

use crate::host::clock::wall_ms;
use crate::host::tasks;
use crate::member::state::NodeState;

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
        while stop.run_until_cancelled(tokio::time::sleep(SAMPLE_INTERVAL)).await.is_some() {
            if let Some(member) = node_state.member() {
                node_state.history.record_status(&member.status.borrow(), wall_ms());
            }
            let down_count = node_state.history.take_peak_down_count();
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

impl NodeState {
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
