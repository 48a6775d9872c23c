//! Keeps several requests of an import in flight, so that a distant node does not wait for each one.
//!
//! The *window* is the number of requests that may be in flight. It starts at one, grows with each response that arrives
//! within a few round trips, and shrinks otherwise. A near node or a thin link therefore gets one request at a time,
//! because more would only compete with other clients, or time out.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use gossip::policy::written_keys::BULK_KEYS_MAX;
use model::Token;
use tokio::task::JoinHandle;
use tokio::time::Instant;

const WINDOW_MAX: usize = 8;
/// A larger request travels alone.
const IN_FLIGHT_BYTES_MAX: usize = 10 << 20;
/// A new connection needs about ten round trips for its handshakes and its first megabyte.
const TARGET_ROUND_TRIPS: u32 = 16;
const TARGET_LATENCY_MAX: Duration = Duration::from_secs(5);

/// Runs requests concurrently, and returns their results in order.
pub(super) struct Pipeline<T> {
    in_flight: VecDeque<(Footprint, JoinHandle<(T, Duration)>)>,
    window: usize,
    round_trip: Option<Duration>,
}

/// The properties of a request that decide when it may start.
#[derive(Default)]
pub(super) struct Footprint {
    pub(super) bytes: usize,
    /// The tokens of the request's keys. A dump may repeat a key, and the node must get its values in order.
    pub(super) tokens: HashSet<Token>,
}

impl<T: Send + 'static> Pipeline<T> {
    pub(super) fn new() -> Self {
        Self { in_flight: VecDeque::new(), window: 1, round_trip: None }
    }

    /// Returns whether a request is in flight, but the window cannot grow before [`Self::set_round_trip`] is called.
    pub(super) fn needs_round_trip(&self) -> bool {
        self.round_trip.is_none() && !self.in_flight.is_empty()
    }

    pub(super) fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = Some(round_trip);
    }

    /// Returns whether the request may start now. If not, call [`Self::next_result`] and ask again.
    pub(super) fn has_room_for(&self, request: &Footprint) -> bool {
        if self.in_flight.is_empty() {
            return true;
        }
        let mut footprints = self.in_flight.iter().map(|(footprint, _)| footprint);
        let bytes: usize = footprints.clone().map(|footprint| footprint.bytes).sum();
        let key_count: usize = footprints.clone().map(|footprint| footprint.tokens.len()).sum();
        // A result that has arrived may be a failure, after which no request should start.
        !self.in_flight.iter().any(|(_, task)| task.is_finished())
            && self.in_flight.len() < self.window
            && bytes + request.bytes <= IN_FLIGHT_BYTES_MAX
            // Keys that overflow the node's rumor queue would stay on that node until the next repair.
            && key_count + request.tokens.len() <= BULK_KEYS_MAX
            && footprints.all(|footprint| footprint.tokens.is_disjoint(&request.tokens))
    }

    /// Starts a request in its own task, so that it proceeds while the caller blocks on its input.
    pub(super) fn start(&mut self, footprint: Footprint, request: impl Future<Output = T> + Send + 'static) {
        let started_at = Instant::now();
        let task = tokio::spawn(async move { (request.await, started_at.elapsed()) });
        self.in_flight.push_back((footprint, task));
    }

    /// Waits for the oldest request, or returns `None` if none is in flight.
    pub(super) async fn next_result(&mut self) -> Option<T> {
        let (_, task) = self.in_flight.pop_front()?;
        // No task is cancelled, so only a panic can fail it.
        let (result, latency) =
            task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        let target_latency =
            (self.round_trip.unwrap_or_default() * TARGET_ROUND_TRIPS).min(TARGET_LATENCY_MAX);
        let window = if latency < target_latency { self.window + 1 } else { self.window - 1 };
        self.window = window.clamp(1, WINDOW_MAX);
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Mutex;
    use tokio::time::sleep;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends 40 requests over a link that each of them occupies for `transfer`. Returns the highest number in flight.
    async fn peak_in_flight(
        round_trip: Duration,
        transfer: Duration,
        request: fn(u64) -> Footprint,
    ) -> usize {
        let (mut pipeline, link) = (Pipeline::new(), Arc::new(Mutex::new(())));
        pipeline.set_round_trip(round_trip);
        let (mut results, mut peak) = (Vec::new(), 0);
        for number in 0..40 {
            while !pipeline.has_room_for(&request(number)) {
                results.extend(pipeline.next_result().await);
            }
            let link = Arc::clone(&link);
            pipeline.start(request(number), async move {
                let turn = link.lock().await;
                sleep(transfer).await;
                drop(turn);
                // Every other response is overtaken by the next one.
                sleep(round_trip * (1 + number as u32 % 2)).await;
                number
            });
            peak = peak.max(pipeline.in_flight.len());
        }
        while let Some(result) = pipeline.next_result().await {
            results.push(result);
        }
        assert_eq!(results, Vec::from_iter(0..40));
        peak
    }

    fn megabyte(number: u64) -> Footprint {
        Footprint { bytes: 1_000_000, tokens: HashSet::from([Token(number)]) }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_distant_node_on_a_fast_link_gets_several_requests() {
        assert_eq!(peak_in_flight(200 * MS, 40 * MS, megabyte).await, WINDOW_MAX);
        assert_eq!(peak_in_flight(MS, 40 * MS, megabyte).await, 1);
        assert_eq!(peak_in_flight(200 * MS, 30_000 * MS, megabyte).await, 1);
        assert_eq!(peak_in_flight(2_000 * MS, 8_000 * MS, megabyte).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_and_repeated_keys_wait() {
        let large = |number| Footprint { bytes: IN_FLIGHT_BYTES_MAX + 1, ..megabyte(number) };
        assert_eq!(peak_in_flight(200 * MS, 40 * MS, large).await, 1);
        let many_keys = |number| Footprint {
            tokens: (0..8_000).map(|index| Token(number * 8_000 + index)).collect(),
            ..megabyte(number)
        };
        assert_eq!(peak_in_flight(200 * MS, 40 * MS, many_keys).await, 2);
        assert_eq!(peak_in_flight(200 * MS, 40 * MS, |number| megabyte(number % 3)).await, 3);
    }
}
