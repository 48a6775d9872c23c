//! Keeps the latest samples of the node's status, for the dashboard.

use std::collections::VecDeque;

use parking_lot::Mutex;
use service::{SAMPLES_MAX, SampleView};

/// A ring buffer of the most recent samples.
#[derive(Debug, Default)]
pub struct History(Mutex<VecDeque<SampleView>>);

impl History {
    /// Returns the samples, oldest first.
    pub fn samples(&self) -> Vec<SampleView> {
        self.0.lock().iter().copied().collect()
    }

    pub fn push(&self, sample: SampleView) {
        let mut samples = self.0.lock();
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
