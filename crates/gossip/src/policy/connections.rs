//! Connections with one peer: which of them stays. Each of two members dials the other and sends its frames on what it has dialed, so
//! there are two as a rule.
//!
//! Of two that the peer has made the later one stays: it knows best when the earlier one is dead. And all are with one incarnation of
//! the peer, the one that was met last: frames of an earlier one may rest on data that is gone.

use std::time::Duration;

use model::WriterId;

/// While a frame arrives slowly, the core is told of its progress at this interval.
pub const PARTIAL_FRAME_INTERVAL: Duration = Duration::from_millis(500);

/// A connection with a peer, as this node has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// Whether this node has dialed it, and not the peer.
    pub dialed: bool,
    /// The peer's incarnation.
    pub incarnation: WriterId,
}

/// Why a connection ends as another one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupersedeReason {
    /// The other one is the same way.
    Replaced,
    /// The peer has begun another incarnation.
    NewIncarnation,
}

impl Connection {
    /// Whether this one ends as `next` begins with the same peer, and why.
    pub fn superseded_by(self, next: Connection) -> Option<SupersedeReason> {
        if self.incarnation != next.incarnation {
            return Some(SupersedeReason::NewIncarnation);
        }
        (self.dialed == next.dialed).then_some(SupersedeReason::Replaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_one_connection_per_direction_and_one_incarnation() {
        let connection = |dialed, incarnation| Connection { dialed, incarnation: WriterId(incarnation) };
        assert_eq!(connection(true, 1).superseded_by(connection(false, 1)), None);
        assert_eq!(connection(false, 1).superseded_by(connection(true, 1)), None);
        assert_eq!(connection(false, 1).superseded_by(connection(false, 1)), Some(SupersedeReason::Replaced));
        for dialed in [true, false] {
            assert_eq!(
                connection(dialed, 1).superseded_by(connection(false, 2)),
                Some(SupersedeReason::NewIncarnation)
            );
            assert_eq!(
                connection(dialed, 1).superseded_by(connection(true, 2)),
                Some(SupersedeReason::NewIncarnation)
            );
        }
    }
}
