//! Decides how long a flush waits for more writers.
//!
//! A fast disk syncs the commit log thousands of times a second, for a few writers each. Those syncs take CPU time from
//! requests, and can exceed the quota of a virtual machine, which then stalls all of them. Flushes are therefore *spaced*
//! while many writers are active. A flush never waits on a slow disk or with a full group.

use std::time::{Duration, Instant};

/// A spaced flush waits at most until this long after the start of the previous one.
const SPACING: Duration = Duration::from_micros(700);
/// This many waiters are a *full group*, which is flushed at once.
pub(super) const FULL_GROUP: usize = 16;
/// Flushes are spaced for `BUSY_PERIOD` after this many writers were waiting together. The number exceeds a full group,
/// so that the node has other requests to work on during a flush.
const BUSY_WAITERS: usize = 24;
const BUSY_PERIOD: Duration = Duration::from_millis(250);
/// That period ends early after this many consecutive flushes for at most one writer, whom waiting only slows down.
const LONE_FLUSHES_MAX: u8 = 3;

#[derive(Default)]
pub(super) struct FlushSpacing {
    busy_until: Option<Instant>,
    lone_flushes: u8,
    next_flush_at: Option<Instant>,
}

impl FlushSpacing {
    /// Records a flush. `waiter_count` includes the waiters that arrived during it.
    pub fn record_flush(&mut self, started_at: Instant, waiter_count: usize) {
        self.lone_flushes = if waiter_count > 1 { 0 } else { self.lone_flushes.saturating_add(1) };
        if waiter_count >= BUSY_WAITERS {
            self.busy_until = Some(started_at + BUSY_PERIOD);
        } else if self.lone_flushes >= LONE_FLUSHES_MAX {
            self.busy_until = None;
        }
        self.next_flush_at =
            self.busy_until.filter(|until| started_at < *until).map(|_| started_at + SPACING);
    }

    /// Returns how long the next flush may wait for a full group, if at all.
    pub fn delay(&self, now: Instant) -> Option<Duration> {
        self.next_flush_at?.checked_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_only_after_a_fast_flush_while_many_writers_are_active() {
        let (start, mut spacing) = (Instant::now(), FlushSpacing::default());
        let mut delay_after = |started_at: Instant, duration: Duration, waiter_count: usize| {
            spacing.record_flush(started_at, waiter_count);
            spacing.delay(started_at + duration)
        };
        let (fast, slow) = (SPACING / 4, SPACING * 2);
        assert_eq!(delay_after(start, fast, BUSY_WAITERS - 1), None);
        assert_eq!(delay_after(start, slow, BUSY_WAITERS), None);
        assert_eq!(delay_after(start + slow, fast, 1), Some(SPACING - fast));
        assert_eq!(delay_after(start + BUSY_PERIOD, fast, 2), None);
        let is_delayed = [BUSY_WAITERS, 1, 1, 2, 1, 1, 1, 2]
            .map(|count| delay_after(start + BUSY_PERIOD, fast, count).is_some());
        assert_eq!(is_delayed, [true, true, true, true, true, true, false, false]);
    }
}
