//! Keeps a node from downloading the same entries from two peers.
//!
//! A download that starts beside another one is a *trial*, and gets little credit. That is enough to finish a short repair,
//! or to show that its peer is much faster. A trial that does neither ends.

use crate::repair::session::Windows;

/// A trial passes at this multiple of the other download's rate. A smaller gain is not worth the data in flight.
const SPEEDUP_MIN: f64 = 2.0;
/// A trial is judged only after this many bytes, which are within a session's initial credit.
const TRIAL_BYTES_MIN: u64 = 384 << 10;
/// A trial may also receive the bytes of the other download divided by this number. Later trials are thus long enough for
/// a distant peer to leave TCP's slow start.
const TRIAL_BYTES_DIVISOR: u64 = 16;

/// The entries that a session has received.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    pub bytes: u64,
    pub bytes_per_second: f64,
}

impl Progress {
    /// Returns whether the `other` unlimited download should end. It loses an incomplete value, so a short download is no
    /// reason for that.
    pub fn supersedes(self, other: Self) -> bool {
        self.bytes_per_second > other.bytes_per_second && self.bytes > Windows::MIN.data_bytes
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Download {
    Unlimited,
    /// `rival` is the last known progress of the other download. A trial continues after that one has ended, because its
    /// peer would still send the same entries.
    Trial {
        rival: Progress,
    },
}

impl Download {
    /// Returns the next state of a download. `rival` is the fastest other one that is unlimited.
    pub fn advance(state: Option<Self>, own: Progress, rival: Option<Progress>) -> Self {
        let rival = match state {
            None => rival,
            Some(Self::Trial { rival: last_known }) => rival.or(Some(last_known)),
            Some(Self::Unlimited) => None,
        };
        match rival {
            Some(rival)
                if own.bytes < TRIAL_BYTES_MIN
                    || own.bytes_per_second < rival.bytes_per_second * SPEEDUP_MIN =>
            {
                Self::Trial { rival }
            }
            _ => Self::Unlimited,
        }
    }

    /// Returns the number of bytes after which a trial has failed.
    pub fn trial_bytes(self) -> Option<u64> {
        let Self::Trial { rival } = self else { return None };
        Some((rival.bytes / TRIAL_BYTES_DIVISOR).clamp(TRIAL_BYTES_MIN, Windows::MAX.data_bytes))
    }
}
