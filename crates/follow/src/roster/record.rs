//! A member's record of one run of a follower.
//!
//! The *holder* of a record is the member that had the run in its branch. The record is *present* while that is still so,
//! and otherwise *absent*.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::report::{Activity, DIRECT_INTERVAL, Report, RunId};
use super::table::Row;
use crate::frames::{SILENT_INTERVALS_MAX, to_millis};

const ROW_OVERHEAD_BYTES: usize = 560;
/// A lost follower is missing once it has had the time to notice a dead upstream, and this much more to find another.
const RECONNECT_TIME: Duration = Duration::from_secs(9);
const GRACE_MIN: Duration = Duration::from_secs(15);

/// Records are sorted by name.
pub type RecordKey = (Arc<str>, RunId);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Presence {
    Present,
    Lost,
    Stopped,
    /// An operator has removed the follower. The record stays, so that it also replaces those of the other members.
    Forgotten,
}

/// The state of a follower, as operators see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Connected,
    /// The follower reports that it receives no updates, or it was lost only moments ago.
    Disconnected,
    Missing,
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub report: Arc<Report>,
    pub account: Arc<str>,
    pub presence: Presence,
    /// The ID of the holder's roster.
    pub holder: u64,
    /// A hybrid logical time, which orders records with the same report, and the runs of one name.
    pub stamp: u64,
    /// The wall-clock time of the report's arrival, or of its loss. It is only displayed.
    pub seen_ms: u64,
    /// How long the record had been absent at the monotonic time `aged_at`. Members exchange this age instead of a time,
    /// so a wrong clock makes no follower missing.
    pub absent_ms: u64,
    #[serde(skip)]
    pub aged_at: Duration,
}

impl Record {
    pub fn key(&self) -> RecordKey {
        (Arc::clone(&self.report.name), self.report.run)
    }

    pub fn is_present(&self) -> bool {
        self.presence == Presence::Present
    }

    pub fn is_held_by(&self, holder: u64) -> bool {
        self.is_present() && self.holder == holder
    }

    /// Of two records of one run, the one with the higher precedence wins. A member that stops hearing a holder marks its
    /// records as lost without a new stamp, so the holder's own word prevails.
    pub fn precedence(&self) -> impl Ord + use<> {
        (self.report.number, self.stamp, self.holder, self.is_present())
    }

    /// Returns whether links to the run are open, which shows that it has not ended.
    pub fn is_linked(&self) -> bool {
        self.is_present() && !self.report.is_direct
    }

    /// Among the runs of one name, the one with the highest rank replaces all absent ones.
    pub fn rank(&self) -> (bool, u64, RunId) {
        (self.is_present(), self.stamp, self.report.run)
    }

    pub fn absent_for(&self, now: Duration) -> Duration {
        match self.presence {
            Presence::Present => Duration::ZERO,
            _ => Duration::from_millis(self.absent_ms).saturating_add(now.saturating_sub(self.aged_at)),
        }
    }

    /// Returns a copy to send or to save.
    pub fn aged(&self, now: Duration) -> Self {
        Self { absent_ms: to_millis(self.absent_for(now)), aged_at: now, ..self.clone() }
    }

    /// Returns the record of a present run that is lost now. Its links were last known to be open at `linked_ms`.
    pub fn lost(&self, linked_ms: u64, now: Duration) -> Self {
        let seen_ms = if self.is_linked() { linked_ms } else { self.seen_ms };
        Self { presence: Presence::Lost, seen_ms, absent_ms: 0, aged_at: now, ..self.clone() }
    }

    /// Returns the time from the loss of the run until it is missing.
    pub fn grace(&self) -> Duration {
        let heartbeat_interval = Duration::from_millis(self.report.heartbeat_interval_ms.into());
        GRACE_MIN.max(heartbeat_interval * SILENT_INTERVALS_MAX + RECONNECT_TIME)
            + if self.report.is_direct { DIRECT_INTERVAL } else { Duration::ZERO }
    }

    /// Returns how long the record stays listed once it is absent.
    pub fn listed_for(&self, retention: Duration) -> Duration {
        if self.presence == Presence::Lost { self.grace() + retention } else { retention }
    }

    /// Returns `None` if the follower is forgotten.
    pub fn state(&self, now: Duration) -> Option<State> {
        match self.presence {
            Presence::Present if self.report.activity == Activity::Connected => Some(State::Connected),
            Presence::Lost if self.absent_for(now) >= self.grace() => Some(State::Missing),
            Presence::Present | Presence::Lost => Some(State::Disconnected),
            Presence::Stopped => Some(State::Stopped),
            Presence::Forgotten => None,
        }
    }

    /// Estimates the size of the encoded record.
    pub fn encoded_bytes(&self) -> usize {
        32 + self.account.len() + self.report.bytes()
    }
}

impl Row for Record {
    fn account(&self) -> &Arc<str> {
        &self.account
    }

    fn bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.encoded_bytes()
    }

    fn priority(&self) -> u8 {
        match self.presence {
            Presence::Stopped | Presence::Forgotten => 0,
            Presence::Lost => 1,
            Presence::Present => 2,
        }
    }
}
