//! The intervals, timeouts and limits of repair.

use std::time::Duration;

use merkle::MethodPreference;

/// While all peers are identical, the interval between sessions grows up to this factor.
pub const IDLE_FACTOR_MAX: u32 = 8;

/// How sessions are paced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionConfig {
    /// Whether this node begins sessions. Off, it still answers them, and begins some while it is behind. For tests
    /// and benchmarks.
    pub enabled: bool,
    /// The time between two sessions begun, 10 ms to 1 h; a quarter of it is jitter. Shorter finds what rumors missed
    /// sooner, and costs a round trip each time. It doubles up to eightfold while nothing changes and all
    /// live members were found identical.
    pub interval: Duration,
    /// An answered check ends after this long without a byte from the peer.
    pub check_idle_timeout: Duration,
    /// The same for a session that repairs or waits for the answer to its opening. It must exceed the longest round trip.
    pub repair_idle_timeout: Duration,
    /// A session ends if the peer sends nothing but keepalives for this long, plus the time that the bytes sent to it may take.
    pub progress_timeout: Duration,
    /// A session ends after this long, plus the time that its bytes take at the lowest throughput that counts as progress.
    pub total_timeout: Duration,
    /// How this node searches in the sessions that it answers. The responder chooses the method.
    pub diff_preference: MethodPreference,
    /// Sessions open at a time, begun and answered together.
    pub open_max: usize,
    /// How many of them may repair at a time.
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
    /// The time between two sessions begun while all is quiet, but for jitter.
    #[must_use]
    pub fn interval_max(&self) -> Duration {
        self.interval * IDLE_FACTOR_MAX
    }
}
