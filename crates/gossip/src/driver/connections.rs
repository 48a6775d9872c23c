//! Connections with one peer: which of them stays. Each of two members dials the other and sends its frames on what it has dialed, so
//! there are two as a rule.
//!
//! Of two that the peer has made the later one stays: it knows best when the earlier one is dead. And all are with one incarnation of
//! the peer, the one that was met last: frames of an earlier one may rest on data that is gone.

use std::time::Duration;

use model::WriterId;

/// While a frame arrives slowly, the core is told of its progress at this interval.
pub const RECEIVING_EVERY: Duration = Duration::from_millis(500);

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
pub enum Superseded {
    /// The other one is the same way.
    Replaced,
    /// The peer has begun another incarnation.
    OtherIncarnation,
}

impl Connection {
    /// Whether this one ends as `next` begins with the same peer, and why.
    pub fn superseded_by(self, next: Connection) -> Option<Superseded> {
        if self.incarnation != next.incarnation {
            return Some(Superseded::OtherIncarnation);
        }
        (self.dialed == next.dialed).then_some(Superseded::Replaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_connection_each_way_stays_and_all_are_with_one_incarnation() {
        let of = |dialed, incarnation| Connection { dialed, incarnation: WriterId(incarnation) };
        assert_eq!(of(true, 1).superseded_by(of(false, 1)), None);
        assert_eq!(of(false, 1).superseded_by(of(true, 1)), None);
        assert_eq!(of(false, 1).superseded_by(of(false, 1)), Some(Superseded::Replaced));
        for way in [true, false] {
            assert_eq!(of(way, 1).superseded_by(of(false, 2)), Some(Superseded::OtherIncarnation));
            assert_eq!(of(way, 1).superseded_by(of(true, 2)), Some(Superseded::OtherIncarnation));
        }
    }
}
