//! Keeps the latest samples of the node's status, for the dashboard.

use std::collections::VecDeque;

use gossip::core::{MemberStatus, ServingState, Status};
use gossip::liveness::LivenessState;
use parking_lot::Mutex;
use service::{SAMPLES_MAX, SampleView};

/// The failure detector reports a member as down until its first heartbeat. For this long after that member has joined, or
/// this node has started, that is no outage.
const FIRST_HEARTBEAT_WAIT_MS: u64 = 5_000;

/// A ring buffer of the most recent samples.
#[derive(Debug, Default)]
pub struct History {
    samples: Mutex<VecDeque<SampleView>>,
    down_counts: Mutex<DownCounts>,
}

/// The number of members that are down now, and the highest one since the last sample.
#[derive(Debug, Default)]
struct DownCounts {
    current: usize,
    peak: usize,
}

impl History {
    /// Returns the samples, oldest first.
    pub fn samples(&self) -> Vec<SampleView> {
        self.samples.lock().iter().copied().collect()
    }

    /// Records the members that are down, except for those whose first heartbeat may still arrive.
    pub fn record_status(&self, status: &Status, now_ms: u64) {
        if status.serving == ServingState::Starting {
            return;
        }
        let own_status = status.members.iter().find(|member| member.id == status.node);
        let started_ms = own_status.and_then(|member| member.started_ms);
        let is_overdue = |member: &&MemberStatus| {
            let expected_since_ms = member.joined_ms.max(started_ms).unwrap_or(0);
            member.state == LivenessState::Down
                && now_ms.abs_diff(expected_since_ms) >= FIRST_HEARTBEAT_WAIT_MS
        };
        self.record_down_count(status.members.iter().filter(is_overdue).count());
    }

    fn record_down_count(&self, count: usize) {
        let mut counts = self.down_counts.lock();
        *counts = DownCounts { current: count, peak: counts.peak.max(count) };
    }

    /// Returns the highest number of members that were down at the same time since the last call, so that a sample shows
    /// short outages too.
    pub fn take_peak_down_count(&self) -> usize {
        let counts = &mut *self.down_counts.lock();
        std::mem::replace(&mut counts.peak, counts.current)
    }

    pub fn push(&self, sample: SampleView) {
        let mut samples = self.samples.lock();
        if samples.len() >= SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_outage_between_samples() {
        let history = History::default();
        history.record_down_count(2);
        history.record_down_count(1);
        assert_eq!([history.take_peak_down_count(), history.take_peak_down_count()], [2, 1]);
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
