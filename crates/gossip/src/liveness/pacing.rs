//! Slows down probing while responses are late, in the manner of Lifeguard (Dadgar, Phillips, Currey, 2018).
//!
//! A late response means that a machine or the network is overloaded. A probe that times out adds a dozen packets
//! of indirect probes, and then gossip about a false suspicion, which makes the overload worse. A dead member
//! sends no response at all, so it does not slow down its own detection.

use std::time::Duration;

use super::{Identity, Message, Timer};

/// The largest factor by which the probe period, the probe timeout and a suspicion are lengthened.
const SLOWDOWN_MAX: u32 = 4;
/// Probing speeds up once this many probes in a row get no response at all, because the node may be cut off.
const UNANSWERED_PROBES_MAX: u32 = 3;

/// Tracks how quickly probes are acknowledged.
pub(super) struct ProbePacing {
    slowdown: u32,
    /// The number of the latest probe, and the time at which it was sent.
    last_probe: Option<(u8, Duration)>,
    /// The number of probes that were sent since the last acknowledgement.
    unanswered_count: u32,
    /// The last time at which that number was at least `UNANSWERED_PROBES_MAX`.
    unheard_at: Option<Duration>,
}

impl Default for ProbePacing {
    /// Starts slowly, because the peers of a new member drop its probes until they have learned of it.
    fn default() -> Self {
        Self { slowdown: SLOWDOWN_MAX, last_probe: None, unanswered_count: 0, unheard_at: None }
    }
}

impl ProbePacing {
    pub(super) fn record_sent(&mut self, now: Duration, message: &Message<Identity>) {
        if let Message::Ping(number) = message {
            if self.unanswered_count >= UNANSWERED_PROBES_MAX {
                self.slowdown = (self.slowdown - 1).max(1);
                self.unheard_at = Some(now);
            }
            self.unanswered_count = self.unanswered_count.saturating_add(1);
            self.last_probe = Some((*number, now));
        }
    }

    /// Slows down by one step after an acknowledgement that missed its deadline, and speeds up by one step after
    /// one that would have met the shorter deadline. `timeout` is the deadline at full speed.
    pub(super) fn record_received(&mut self, now: Duration, message: &Message<Identity>, timeout: Duration) {
        let (Message::Ack(number), Some((last_number, sent_at))) = (message, self.last_probe) else { return };
        self.unanswered_count = 0;
        let elapsed = now.saturating_sub(sent_at);
        if *number != last_number || elapsed > timeout * self.slowdown {
            self.slowdown = (self.slowdown + 1).min(SLOWDOWN_MAX);
        } else if elapsed < timeout * (self.slowdown - 1) {
            self.slowdown -= 1;
        }
    }

    /// Returns the earliest end of a suspicion that has started at `since`, and lasts `timeout` at full speed. That time
    /// starts again whenever nobody answers this node, up to the longest slowdown.
    pub(super) fn earliest_failure(&self, since: Duration, timeout: Duration) -> Duration {
        let counts_from = self.unheard_at.map_or(since, |unheard_at| unheard_at.max(since));
        (counts_from + timeout).min(since + timeout * SLOWDOWN_MAX)
    }

    pub(super) fn slowdown(&self) -> u32 {
        self.slowdown
    }

    /// Returns the delay to use for `timer`, whose delay at full speed is `delay`.
    pub(super) fn scale(&self, delay: Duration, timer: &Timer<Identity>) -> Duration {
        match timer {
            Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. } => delay * self.slowdown,
            _ => delay,
        }
    }
}
