//! A FIFO queue that releases each item after a fixed delay, to simulate network latency in tests and
//! benchmarks.
//!
//! The queue is unbounded, so it does not limit bandwidth. Callers must limit how many items they push.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

#[derive(Debug)]
pub(super) struct DelayLine<T> {
    delay: Duration,
    queue: VecDeque<(Instant, T)>,
}

impl<T> DelayLine<T> {
    pub(super) fn new(delay: Duration) -> Self {
        DelayLine { delay, queue: VecDeque::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn push(&mut self, now: Instant, item: T) {
        self.queue.push_back((now + self.delay, item));
    }

    /// Removes and returns the oldest item if its delay has elapsed.
    pub(super) fn pop(&mut self, now: Instant) -> Option<T> {
        self.queue.front().filter(|(due, _)| *due <= now)?;
        self.queue.pop_front().map(|(_, item)| item)
    }

    /// Waits until [`DelayLine::pop`] would return an item. Never completes if the queue is empty.
    pub(super) async fn wait_until_due(&self) {
        match self.queue.front() {
            Some((due, _)) => sleep_until(*due).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn delays_all_items_equally() {
        let start = Instant::now();
        let mut line = DelayLine::new(50 * MS);
        // Push 1,000 items within one millisecond. Their delays must overlap rather than add up.
        for n in 0..1_000_u32 {
            line.push(start + MS * n / 1_000, n);
        }
        assert_eq!(line.pop(start + 49 * MS), None);
        assert_eq!(line.pop(start + 50 * MS), Some(0));
        assert_eq!(line.len(), 999);
        for n in 1..1_000 {
            assert_eq!(line.pop(start + 51 * MS), Some(n));
        }
        assert_eq!(line.pop(start + 3_600_000 * MS), None);
    }

    #[test]
    fn zero_delay_releases_immediately() {
        let start = Instant::now();
        let mut line = DelayLine::new(Duration::ZERO);
        line.push(start, 'a');
        assert_eq!(line.pop(start), Some('a'));
    }

    #[tokio::test]
    async fn wait_ends_when_first_item_is_due() {
        let mut line = DelayLine::new(20 * MS);
        assert!(tokio::time::timeout(30 * MS, line.wait_until_due()).await.is_err());
        let pushed_at = Instant::now();
        line.push(pushed_at, ());
        line.wait_until_due().await;
        assert!(pushed_at.elapsed() >= 20 * MS);
        assert_eq!(line.pop(Instant::now()), Some(()));
    }
}
