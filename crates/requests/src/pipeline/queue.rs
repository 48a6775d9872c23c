//! Lets the small writes of different clients wait for each other, so that they share their frames, transactions and syncs.
//!
//! Clients that are answered together tend to return together. A busy node therefore *gathers*: it waits until as many requests
//! are queued as it has lately had at once. A quiet node starts each request immediately. No request waits longer than
//! [`GATHER_TIME_MAX`], so the number of groups in flight grows with the round trip, and a slow group delays no later one.

use std::time::Duration;

use super::Terms;

/// A larger request gains nothing from company, and is not queued.
pub const QUEUED_BYTES_MAX: usize = 8 << 10;
const GATHER_TIME_MAX: Duration = Duration::from_millis(2);
/// With fewer requests at once, a wait would cost more latency than it saves.
const BUSY_REQUESTS_MIN: usize = 8;
/// A request counts as company for one or two such periods. One that takes longer waits for a slow or distant member, so its
/// client does not return with the others.
const COMPANY_PERIOD: Duration = Duration::from_millis(16);
/// The waiting requests start once they have this size.
const GROUP_BYTES_MAX: usize = 64 << 10;
/// What a request adds to that size beside its keys and values.
const REQUEST_OVERHEAD_BYTES: usize = 128;
/// The timeouts within a group exceed that of any of its requests by at most this much.
const TIMEOUT_SPREAD_MAX: Duration = Duration::from_millis(10);
/// A request looks for company only in this many of the latest groups.
const OPEN_GROUPS_MAX: usize = 16;

/// Requests with the same level and nearly the same timeout, of which the longest applies.
pub struct Group<R> {
    pub terms: Terms,
    pub requests: Vec<R>,
    shortest_timeout: Duration,
    bytes: usize,
}

impl<R> Group<R> {
    fn accepts(&self, terms: Terms) -> bool {
        let spread = self.terms.timeout.max(terms.timeout) - self.shortest_timeout.min(terms.timeout);
        Terms { timeout: terms.timeout, ..self.terms } == terms
            && spread <= TIMEOUT_SPREAD_MAX
            && self.bytes < GROUP_BYTES_MAX
    }
}

/// What the driver must do after a request has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// It must call [`WriteQueue::take`] until that returns the request.
    First,
    /// It must repeat that call now.
    Last,
    Other,
}

pub struct WriteQueue<R> {
    groups: Vec<Group<R>>,
    waiting_count: usize,
    waiting_bytes: usize,
    first_arrival: Duration,
    /// The numbers of unanswered requests that have arrived in the current [`COMPANY_PERIOD`], and in the one before it.
    open_counts: [usize; 2],
    period: u128,
    /// The highest sum of those since the last start.
    peak_count: usize,
    /// The number of requests for which the queue waits.
    expected_count: usize,
    /// The last time at which a request has started or ended.
    active_at: Duration,
}

impl<R> Default for WriteQueue<R> {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            waiting_count: 0,
            waiting_bytes: 0,
            first_arrival: Duration::ZERO,
            open_counts: [0; 2],
            period: 0,
            peak_count: 0,
            expected_count: 0,
            active_at: Duration::ZERO,
        }
    }
}

impl<R> WriteQueue<R> {
    /// Adds a request with `bytes` of keys and values. The driver must call [`Self::record_end`] for it.
    pub fn push(&mut self, terms: Terms, request: R, bytes: usize, now: Duration) -> Arrival {
        let bytes = bytes + REQUEST_OVERHEAD_BYTES;
        match self.groups.iter_mut().rev().take(OPEN_GROUPS_MAX).find(|group| group.accepts(terms)) {
            Some(group) => {
                group.terms.timeout = group.terms.timeout.max(terms.timeout);
                group.shortest_timeout = group.shortest_timeout.min(terms.timeout);
                group.bytes += bytes;
                group.requests.push(request);
            }
            None => self.groups.push(Group {
                terms,
                requests: vec![request],
                shortest_timeout: terms.timeout,
                bytes,
            }),
        }
        let was_gathered = self.is_gathered();
        self.waiting_count += 1;
        self.waiting_bytes += bytes;
        let period = period_of(now).max(self.period);
        let [current, previous] = match (period - self.period, self.open_counts) {
            (0, counts) => counts,
            (1, [current, _]) => [0, current],
            _ => [0, 0],
        };
        self.period = period;
        self.open_counts = [current + 1, previous];
        self.peak_count = self.peak_count.max(current + 1 + previous);
        if self.waiting_count == 1 {
            self.first_arrival = now;
            Arrival::First
        } else if self.is_gathered() && !was_gathered {
            Arrival::Last
        } else {
            Arrival::Other
        }
    }

    fn is_gathered(&self) -> bool {
        self.waiting_count >= self.expected_count || self.waiting_bytes >= GROUP_BYTES_MAX
    }

    /// Removes all waiting requests if they are due.
    ///
    /// # Errors
    /// Otherwise returns the time of the next attempt.
    pub fn take(&mut self, now: Duration) -> Result<Vec<Group<R>>, Duration> {
        let due_at = self.first_arrival.min(self.active_at) + GATHER_TIME_MAX;
        if !self.is_gathered() && now < due_at {
            return Err(due_at);
        }
        let peak_count = std::mem::take(&mut self.peak_count);
        self.expected_count = if peak_count >= BUSY_REQUESTS_MIN { peak_count } else { 0 };
        self.waiting_count = 0;
        self.waiting_bytes = 0;
        self.active_at = now;
        Ok(std::mem::take(&mut self.groups))
    }

    /// Call this before a request's client is answered, because its next request could otherwise count beside this one.
    pub fn record_end(&mut self, arrived_at: Duration, now: Duration) {
        let age = usize::try_from(self.period.saturating_sub(period_of(arrived_at))).unwrap_or(usize::MAX);
        if let Some(count) = self.open_counts.get_mut(age) {
            *count = count.saturating_sub(1);
        }
        self.active_at = now;
    }
}

fn period_of(time: Duration) -> u128 {
    time.as_millis() / COMPANY_PERIOD.as_millis()
}

#[cfg(test)]
mod tests {
    use model::HowMany;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn terms(level: HowMany, timeout_ms: u32) -> Terms {
        Terms { level, skips_read: false, timeout: timeout_ms * MS, trace: None }
    }

    fn push(queue: &mut WriteQueue<usize>, count: usize, now: Duration) -> Vec<Arrival> {
        (0..count).map(|number| queue.push(terms(HowMany::Default, 5_000), number, 100, now)).collect()
    }

    fn take(queue: &mut WriteQueue<usize>, now: Duration) -> Result<usize, Duration> {
        Ok(queue.take(now)?.iter().map(|group| group.requests.len()).sum())
    }

    /// Returns a queue whose clients were all answered at 10 ms.
    fn after_round(client_count: usize) -> WriteQueue<usize> {
        let mut queue = WriteQueue::default();
        push(&mut queue, client_count, 9 * MS);
        assert_eq!(take(&mut queue, 9 * MS), Ok(client_count));
        (0..client_count).for_each(|_| queue.record_end(9 * MS, 10 * MS));
        queue
    }

    #[test]
    fn few_clients_never_wait() {
        let mut queue = after_round(BUSY_REQUESTS_MIN - 1);
        assert_eq!(push(&mut queue, 1, 10 * MS), [Arrival::First]);
        assert_eq!(take(&mut queue, 10 * MS), Ok(1));
    }

    #[test]
    fn busy_clients_start_when_the_last_has_returned() {
        let mut queue = after_round(32);
        assert!(!push(&mut queue, 31, 10 * MS).contains(&Arrival::Last));
        assert_eq!(take(&mut queue, 11 * MS), Err(10 * MS + GATHER_TIME_MAX));
        assert_eq!(push(&mut queue, 1, 11 * MS), [Arrival::Last]);
        assert_eq!(take(&mut queue, 11 * MS), Ok(32));
    }

    #[test]
    fn client_that_remains_alone_waits_at_most_once() {
        let mut queue = after_round(32);
        push(&mut queue, 1, 10 * MS);
        let due_at = take(&mut queue, 10 * MS).unwrap_err();
        assert_eq!(take(&mut queue, due_at), Ok(1));
        queue.record_end(10 * MS, due_at);
        push(&mut queue, 1, due_at);
        assert_eq!(take(&mut queue, due_at), Ok(1));

        let mut queue = after_round(32);
        push(&mut queue, 1, 20 * MS);
        assert_eq!(take(&mut queue, 20 * MS), Ok(1));
    }

    #[test]
    fn requests_that_wait_for_a_frozen_replica_are_no_company() {
        let mut queue = WriteQueue::default();
        push(&mut queue, 32, MS);
        assert_eq!(take(&mut queue, MS), Ok(32));
        for now in (100..110).map(|millis| millis * MS) {
            push(&mut queue, 1, now);
            assert_eq!(take(&mut queue, now), Ok(1));
            queue.record_end(now, now + MS);
        }
    }

    #[test]
    fn each_request_keeps_its_level_and_its_timeout() {
        let mut queue = WriteQueue::default();
        let requests = [
            (HowMany::Quorum, 5_000),
            (HowMany::All, 5_000),
            (HowMany::Quorum, 100),
            (HowMany::Quorum, 5_004),
        ];
        for (number, (level, timeout_ms)) in requests.into_iter().enumerate() {
            queue.push(terms(level, timeout_ms), number, 100, MS);
        }
        let groups =
            Vec::from_iter(queue.take(MS).unwrap().into_iter().map(|group| (group.terms, group.requests)));
        let expected = [
            (terms(HowMany::Quorum, 5_004), vec![0, 3]),
            (terms(HowMany::All, 5_000), vec![1]),
            (terms(HowMany::Quorum, 100), vec![2]),
        ];
        assert_eq!(groups, expected);
    }

    #[test]
    fn groups_are_bounded() {
        let mut queue = WriteQueue::default();
        push(&mut queue, 10_000, MS);
        let groups = queue.take(MS).unwrap();
        assert!(groups.iter().all(|group| group.bytes <= GROUP_BYTES_MAX + QUEUED_BYTES_MAX));
        assert_eq!(groups.iter().map(|group| group.requests.len()).sum::<usize>(), 10_000);
    }
}
