//! The intervals, timeouts and limits of repair.

use std::time::Duration;

use merkle::MethodPreference;

/// While all peers are identical, the interval between sessions grows up to this factor.
pub const IDLE_FACTOR_MAX: u32 = 8;

/// The configuration of anti-entropy sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionConfig {
    /// Whether this node starts sessions automatically. If false, it still responds to sessions, and starts
    /// them while it is behind. Only tests and benchmarks disable this.
    pub enabled: bool,
    /// The interval at which this node starts sessions, from 10 ms to 1 h, with a jitter of ±12.5%. A shorter
    /// interval finds writes that rumors missed sooner, but each session costs a round trip. The interval
    /// doubles, up to a factor of 8, while nothing changes and all live members are identical.
    pub interval: Duration,
    /// The longest silence from the peer in an open session that has found no difference.
    pub check_idle_timeout: Duration,
    /// The longest silence from the peer during a repair or after an open request. It must exceed the longest
    /// round trip.
    pub repair_idle_timeout: Duration,
    /// The longest time for which the peer may send only keepalives. It is extended by the time that data
    /// sent to the peer may take to arrive.
    pub progress_timeout: Duration,
    /// The longest duration of a session. It is extended by the time that the transferred bytes would take at
    /// the minimum throughput.
    pub total_timeout: Duration,
    /// The preferred method for finding differences. It applies when this node is the responder, because the
    /// responder chooses.
    pub diff_preference: MethodPreference,
    /// The most sessions that can be open at a time, as initiator and responder combined.
    pub open_max: usize,
    /// The most sessions that can repair at a time.
    pub repairs_max: usize,
}

impl Default for SessionConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            interval: Duration::from_secs(1),
            check_idle_timeout: Duration::from_secs(30),
            repair_idle_timeout: Duration::from_secs(15),
            progress_timeout: Duration::from_secs(120),
            total_timeout: Duration::from_secs(300),
            diff_preference: MethodPreference::Auto,
            open_max: 8,
            repairs_max: 4,
        }
    }
}

impl SessionConfig {
    /// Returns the interval between sessions on an idle node, without jitter.
    #[must_use]
    pub fn interval_max(&self) -> Duration {
        self.interval * IDLE_FACTOR_MAX
    }
}
