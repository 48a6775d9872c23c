//! The intervals, timeouts and limits of anti-entropy sessions.

use std::time::Duration;

use merkle::MethodPreference;

/// While all peers are in sync with this node, the interval between sessions grows by up to this factor.
pub const IDLE_INTERVAL_FACTOR_MAX: u32 = 8;

/// The configuration of anti-entropy sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionConfig {
    /// Whether this node starts sessions automatically. If false, the node only starts sessions on request or
    /// to catch up on data that it may lack. It always responds to sessions. Only tests and benchmarks set
    /// this to false.
    pub enabled: bool,
    /// How often this node starts a session, from 10 ms to 1 h, with a jitter of ±12.5%. A shorter interval
    /// repairs missed writes sooner, but each session costs a round trip. While nothing changes and all live
    /// members are in sync, the interval doubles repeatedly, up to a factor of 8.
    pub interval: Duration,
    /// How long the peer may be silent during a *check*. A session is a check until it finds a difference,
    /// and a repair afterwards.
    pub check_idle_timeout: Duration,
    /// How long the peer may be silent during a repair, or before it answers a request to open a session.
    /// This must exceed the longest round trip.
    pub repair_idle_timeout: Duration,
    /// How long the peer may send nothing but keepalives. While data is still in flight to the peer, the
    /// limit is extended.
    pub progress_timeout: Duration,
    /// How long a whole session may take. The limit grows with the bytes transferred, so that a large repair
    /// on a slow link can finish.
    pub total_timeout: Duration,
    /// The preferred method for finding differences. It applies only to sessions that a peer opens, because
    /// the responder chooses the method.
    pub diff_preference: MethodPreference,
    /// The maximum number of open sessions, as initiator and responder combined.
    pub open_sessions_max: usize,
    /// The maximum number of sessions that repair differences concurrently.
    pub concurrent_repairs_max: usize,
    /// The number of keys from which hints are worth a session of their own. A diff finds fewer keys in less time.
    pub hints_min: u64,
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
            open_sessions_max: 8,
            concurrent_repairs_max: 4,
            hints_min: 256,
        }
    }
}

impl SessionConfig {
    /// Returns the interval between sessions on an idle node, without jitter.
    #[must_use]
    pub fn idle_interval(&self) -> Duration {
        self.interval * IDLE_INTERVAL_FACTOR_MAX
    }
}
