//! Hybrid logical clock timestamps, write IDs (dots) and expiry times.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::WriterId;

/// A hybrid logical clock timestamp: 48 bits of Unix time in milliseconds, followed by a 16-bit counter.
///
/// See Kulkarni, Demirbas, Madappa, Avva, Leone, "Logical Physical Clocks", 2014.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Hlc(u64);

impl Hlc {
    /// The smallest timestamp, which is never assigned to a write.
    pub const ZERO: Self = Self(0);
    /// The greatest timestamp.
    pub const MAX: Self = Self(u64::MAX);
    /// The greatest number of milliseconds a timestamp can hold (the year 10889).
    pub const MILLIS_MAX: u64 = (1 << 48) - 1;

    /// Creates a timestamp. `millis` saturates at [`Hlc::MILLIS_MAX`].
    pub const fn new(millis: u64, counter: u16) -> Self {
        let millis = if millis > Self::MILLIS_MAX { Self::MILLIS_MAX } else { millis };
        Self((millis << 16) | counter as u64)
    }

    /// Returns the last timestamp in the millisecond `millis`. A value is hidden if it has expired at this time.
    pub const fn end_of_millisecond(millis: u64) -> Self {
        Self::new(millis, u16::MAX)
    }

    /// Returns the physical part, in milliseconds since the Unix epoch.
    pub const fn millis(self) -> u64 {
        self.0 >> 16
    }

    /// Returns the logical counter within the millisecond.
    pub const fn counter(self) -> u16 {
        (self.0 & 0xffff) as u16
    }

    /// Returns the raw 64-bit representation.
    pub const fn as_u64(self) -> u64 {
        self.0
    }

    /// Creates a timestamp from its raw 64-bit representation.
    pub const fn from_u64(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the next timestamp, or `None` if this is [`Hlc::MAX`].
    pub const fn next(self) -> Option<Self> {
        match self.0.checked_add(1) {
            Some(bits) => Some(Self(bits)),
            None => None,
        }
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.millis(), self.counter())
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hlc({self})")
    }
}

/// The globally unique ID of a write, consisting of its timestamp and its writer. Dots are ordered by
/// timestamp first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// The timestamp that the coordinator assigned to the write.
    pub hlc: Hlc,
    /// The ID of the process that coordinated the write. A node gets a new writer ID each time it starts.
    pub writer: WriterId,
}

impl Dot {
    /// Returns the dot that stands for the [mark](crate::Context::mark) `ballot`.
    pub fn mark(ballot: Hlc) -> Self {
        Self { hlc: ballot, writer: WriterId::MARK }
    }

    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (time, writer) = text.split_once('@')?;
        let (millis, counter) = time.split_once('.')?;
        Some(Self {
            hlc: Hlc::new(millis.parse().ok()?, counter.parse().ok()?),
            writer: writer.parse().ok()?,
        })
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.hlc, self.writer)
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Dot({self})")
    }
}

/// The time at which a value expires. [`Expiry::NEVER`] sorts after all other expiries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Expiry(Hlc);

impl Expiry {
    /// The expiry of a value that never expires.
    pub const NEVER: Self = Self(Hlc::MAX);
    /// The smallest expiry. It is the initial value of an entry's maximum expiry, before any write.
    pub const UNSET: Self = Self(Hlc::ZERO);

    /// Creates an expiry at `time`.
    pub const fn at(time: Hlc) -> Self {
        Self(time)
    }

    /// Returns the expiry time, or `None` if the value never expires.
    pub fn time(self) -> Option<Hlc> {
        (self != Self::NEVER).then_some(self.0)
    }

    /// Returns whether the expiry is at or before `time`. This is always false for [`Expiry::NEVER`].
    pub fn is_expired_at(self, time: Hlc) -> bool {
        self != Self::NEVER && self.0 <= time
    }

    /// Returns the time from `now_ms`, in Unix milliseconds, until the expiry, or `None` if the value never expires.
    pub fn remaining(self, now_ms: u64) -> Option<Duration> {
        self.time().map(|time| Duration::from_millis(time.millis().saturating_sub(now_ms)))
    }

    pub(crate) const fn as_u64(self) -> u64 {
        self.0.as_u64()
    }
}

impl Default for Expiry {
    fn default() -> Self {
        Self::UNSET
    }
}

impl fmt::Debug for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time() {
            None => f.write_str("Expiry(never)"),
            Some(time) => write!(f, "Expiry({time})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_has_48_bits_of_millis_and_16_of_counter() {
        let timestamp = Hlc::new(1_700_000_000_000, 7);
        assert_eq!((timestamp.millis(), timestamp.counter()), (1_700_000_000_000, 7));
        assert_eq!(Hlc::new(u64::MAX, u16::MAX), Hlc::MAX);
        assert_eq!(Hlc::new(5, u16::MAX).next(), Some(Hlc::new(6, 0)));
        assert_eq!(Hlc::MAX.next(), None);
    }

    #[test]
    fn expiries_are_ordered_and_inclusive() {
        assert!(Expiry::NEVER > Expiry::at(Hlc::new(Hlc::MILLIS_MAX, 0)));
        assert!(Expiry::UNSET < Expiry::at(Hlc::new(1, 0)));
        assert!(!Expiry::NEVER.is_expired_at(Hlc::MAX));
        let expiry = Expiry::at(Hlc::new(5, 1));
        assert!(!expiry.is_expired_at(Hlc::new(5, 0)) && expiry.is_expired_at(Hlc::new(5, 1)));
    }
}
