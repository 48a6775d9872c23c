//! How things stood over the last hour: a sample every ten seconds, in memory.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::Liveness;
use gossip::core::Status;
use http_api::{ClusterView, SAMPLE_INTERVAL, SAMPLES_MAX, SampleView};
use tokio_util::sync::CancellationToken;

use super::clock::wall_ms;
use super::member::NodeState;

/// How often members are checked between two samples, so that a short absence is recorded too.
const CHECKS_A_SAMPLE: u32 = 10;

/// The samples of a node.
#[derive(Debug, Default)]
pub struct History(Mutex<VecDeque<SampleView>>);

/// What only rises, as of a sample.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    requests: u64,
    repair_bytes: u64,
}

impl History {
    /// Takes samples until the node stops.
    pub fn begin(node_state: &Arc<NodeState>, stop: CancellationToken) {
        let node_state = Arc::clone(node_state);
        tokio::spawn(async move {
            let mut before = Counts::default();
            while let Some(away) = stop.run_until_cancelled(most_away(|| node_state.away())).await {
                let now = node_state.counts();
                let looking = Arc::clone(&node_state);
                let looked = tokio::task::spawn_blocking(move || looking.cluster_view()).await;
                let Ok(view) = looked else { continue };
                let sample = sample(&view, away, before, now);
                node_state.history.push(sample);
                before = now;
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
async fn most_away(mut away: impl FnMut() -> usize) -> usize {
    let mut most = 0;
    for _ in 0..CHECKS_A_SAMPLE {
        tokio::time::sleep(SAMPLE_INTERVAL / CHECKS_A_SAMPLE).await;
        most = most.max(away());
    }
    most
}

impl NodeState {
    fn away(&self) -> usize {
        let down =
            |status: &Status| status.members.iter().filter(|member| member.state == Liveness::Down).count();
        self.member().map_or(0, |member| down(&member.status.borrow()))
    }

    fn counts(&self) -> Counts {
        let repair_bytes = self.member().map_or(0, |member| repair_bytes(&member.status.borrow()));
        Counts { requests: self.requests.ended_so_far(), repair_bytes }
    }
}

/// Of ended sessions and of those that run.
fn repair_bytes(status: &Status) -> u64 {
    let running = status.repairs.iter().filter(|report| report.outcome.is_none());
    let running: u64 = running.map(|report| report.bytes_sent + report.bytes_received).sum();
    status.totals.bytes_sent + status.totals.bytes_received + running
}

fn sample(view: &ClusterView, away: usize, before: Counts, now: Counts) -> SampleView {
    // A node that begins another incarnation counts from the start.
    let rate = |before: u64, now: u64| now.saturating_sub(before) / SAMPLE_INTERVAL.as_secs();
    SampleView {
        at_ms: wall_ms(),
        member_count: view.members.len(),
        // The dashboard shows a node that does not serve like a member that is away.
        unreachable: away + usize::from(view.node.ready != Some(true)),
        difference_age_ms: view.difference_age_ms,
        requests_per_second: rate(before.requests, now.requests),
        repair_bytes_per_second: rate(before.repair_bytes, now.repair_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_absence_between_two_samples_is_recorded() {
        let began = tokio::time::Instant::now();
        assert_eq!(most_away(|| usize::from((3..5).contains(&began.elapsed().as_secs()))).await, 1);
        assert_eq!(began.elapsed(), SAMPLE_INTERVAL);
    }

    #[test]
    fn an_hour_is_kept_and_no_more() {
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
