//! Defines the interface of a reconciliation method, and helpers that measure CPU time and memory.

use std::any::Any;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::workload::{Item, Key, Workload};

/// A protocol with which two replicas find their differences.
pub trait ReconciliationMethod: Sized {
    /// The data structure that one side maintains between sessions.
    type State: 'static;

    /// The name displayed in the results.
    const NAME: &'static str;
    /// A description of the method's settings, including any assumptions made in its favor.
    const SETTINGS: &'static str;

    /// Builds the state of one side from the entries that both sides share.
    fn build_state(common: &[Item]) -> Self::State;

    /// Builds the state for the memory measurement, omitting data that only the benchmark needs.
    fn build_state_for_memory_probe(common: &[Item]) -> Box<dyn Any> {
        Box::new(Self::build_state(common))
    }

    /// Whether to measure the write and memory overhead. It is false if another method has the same overhead.
    const MEASURE_OVERHEAD: bool = true;

    /// Builds two diverged replicas that are ready for a session. This is not timed.
    fn build_pair(state: &Self::State, workload: &Workload) -> Self;

    /// Runs both sides of a session on this thread, encoding and decoding every message.
    fn run_session(&self) -> SessionStats;

    /// Returns the reason to skip the method for this number of differing keys, if any.
    fn skip_reason(_differing: usize) -> Option<&'static str> {
        None
    }

    /// Applies `(old, new)` updates to existing keys, and does any work that is required before a session.
    /// Returns `None` if the method maintains no state between sessions.
    fn apply_writes(_state: &mut Self::State, _updates: &[(Item, Item)]) -> Option<()> {
        None
    }
}

/// The cost and result of a session.
#[derive(Clone, Debug, Default)]
pub struct SessionStats {
    /// The total size of the messages in both directions.
    pub bytes: usize,
    /// The number of requests from the initiator, each of which gets a response.
    pub round_trips: usize,
    /// The number of rows that either side sent because they are in a differing range.
    pub rows: usize,
    /// The differing keys that were found, in any order.
    pub differing_keys: Vec<Key>,
    /// The number of differing IDs found, for methods that recover only IDs and not keys.
    pub differing_ids: Option<usize>,
}

impl SessionStats {
    /// Encodes a message, counts its bytes and returns the decoded copy.
    pub fn send<T: Serialize + DeserializeOwned>(&mut self, message: &T) -> T {
        let bytes = bincode::serde::encode_to_vec(message, bincode::config::standard()).unwrap();
        self.bytes += bytes.len();
        bincode::serde::decode_from_slice(&bytes, bincode::config::standard()).unwrap().0
    }
}

/// Returns the total user and system CPU time of this thread.
pub fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns the CPU time of one call, as the median of several rounds after a warm-up call. Each round is long
/// enough for the clock's resolution. A call that takes seconds is measured only once.
pub fn measure_cpu<T>(mut call: impl FnMut() -> T) -> Duration {
    const ROUND_TIME_MIN: Duration = Duration::from_millis(5);
    const ROUNDS: usize = 7;
    const SINGLE_RUN_THRESHOLD: Duration = Duration::from_secs(2);
    let mut run_round = |calls: u32| {
        let cpu_before = thread_cpu_time();
        for _ in 0..calls {
            std::hint::black_box(call());
        }
        (thread_cpu_time() - cpu_before) / calls
    };
    let first = run_round(1);
    if first > SINGLE_RUN_THRESHOLD {
        return first;
    }
    let calls = (ROUND_TIME_MIN.as_nanos() / first.as_nanos().max(1)).clamp(1, 10_000) as u32;
    let mut rounds: Vec<Duration> = (0..ROUNDS).map(|_| run_round(calls)).collect();
    rounds.sort_unstable();
    rounds[ROUNDS / 2]
}

/// Returns the amount of resident memory of this process that is not backed by a file.
pub fn anonymous_memory_bytes() -> usize {
    let rollup = std::fs::read_to_string("/proc/self/smaps_rollup").unwrap_or_default();
    let line = rollup.lines().find_map(|line| line.strip_prefix("Anonymous:"));
    let kib = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse::<usize>().ok());
    kib.unwrap_or(0) * 1_024
}
