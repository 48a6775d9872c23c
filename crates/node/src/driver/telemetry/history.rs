//! How things stood over the last hour: a sample every ten seconds, in memory.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::Liveness;
use gossip::core::Status;
use http_api::{ClusterView, SAMPLE_INTERVAL, SAMPLES_MAX, SampleView};
use tokio_util::sync::CancellationToken;

use crate::driver::runtime::clock::wall_ms;
use crate::driver::state::NodeState;

/// How often members are checked between two samples, so that a short absence is recorded too.
const CHECKS_PER_SAMPLE: u32 = 10;

/// The samples of a node.
#[derive(Debug, Default)]
pub struct History(Mutex<VecDeque<SampleView>>);

/// What only rises, as of a sample.
#[derive(Clone, Copy, Debug, Default)]
struct CumulativeCounters {
    requests: u64,
    repair_bytes: u64,
}

impl History {
    /// Takes samples until the node stops.
    pub fn spawn_sampler(node_state: &Arc<NodeState>, stop: CancellationToken) {
        let node_state = Arc::clone(node_state);
        tokio::spawn(async move {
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

    /// The samples, the latest at the end.
    pub fn samples(&self) -> Vec<SampleView> {
        self.lock().iter().copied().collect()
    }

    fn push(&self, sample: SampleView) {
        let mut samples = self.lock();
        if samples.len() >= SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<SampleView>> {
        // Nothing under this lock can leave it half changed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until the next sample is due, and returns the most members that were away at once meanwhile.
async fn peak_down_count(mut count_down: impl FnMut() -> usize) -> usize {
    let mut peak = 0;
    for _ in 0..CHECKS_PER_SAMPLE {
        tokio::time::sleep(SAMPLE_INTERVAL / CHECKS_PER_SAMPLE).await;
        peak = peak.max(count_down());
    }
    peak
}

impl NodeState {
    fn down_member_count(&self) -> usize {
        let count_down =
            |status: &Status| status.members.iter().filter(|member| member.state == Liveness::Down).count();
        self.member().map_or(0, |member| count_down(&member.status.borrow()))
    }

    fn cumulative_counters(&self) -> CumulativeCounters {
        let repair_bytes = self.member().map_or(0, |member| total_repair_bytes(&member.status.borrow()));
        CumulativeCounters { requests: self.latency.total_requests(), repair_bytes }
    }
}

/// Of ended sessions and of those that run.
fn total_repair_bytes(status: &Status) -> u64 {
    let running = status.repairs.iter().filter(|report| report.outcome.is_none());
    let running: u64 = running.map(|report| report.bytes_sent + report.bytes_received).sum();
    status.totals.bytes_sent + status.totals.bytes_received + running
}

fn build_sample(
    view: &ClusterView,
    down_count: usize,
    previous: CumulativeCounters,
    current: CumulativeCounters,
) -> SampleView {
    // A node that begins another incarnation counts from the start.
    let rate = |previous: u64, current: u64| current.saturating_sub(previous) / SAMPLE_INTERVAL.as_secs();
    SampleView {
        at_ms: wall_ms(),
        member_count: view.members.len(),
        // The dashboard shows a node that does not serve like a member that is away.
        unreachable: down_count + usize::from(view.node.ready != Some(true)),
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

    #[test]
    fn retains_one_hour_of_samples() {
        let history = History::default();
        for at_ms in 0..1_000 {
            history.push(SampleView { at_ms, ..SampleView::default() });
        }
        let samples = history.samples();
        assert_eq!(
            (samples.len(), samples[0].at_ms, samples[SAMPLES_MAX - 1].at_ms),
            (SAMPLES_MAX, 640, 999)
        );
    }
}
