//! Decides which connections to a peer to keep.
//!
//! Each member dials its peer and sends frames on the connection that it dialed, so a pair of members
//! normally has two connections. A newer connection replaces an older one in the same direction, because the
//! dialing side knows best when the older one is dead. All connections must be to the peer's most recently
//! seen incarnation, because frames from an earlier incarnation may depend on data that has been lost.

use std::time::Duration;

use model::WriterId;

/// The interval at which the core is notified of progress while a frame is arriving slowly.
pub const PARTIAL_FRAME_INTERVAL: Duration = Duration::from_millis(500);

/// A connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// Whether this node dialed the connection, as opposed to accepting it.
    pub dialed: bool,
    /// The peer's incarnation.
    pub incarnation: WriterId,
}

/// The reason why a new connection supersedes an existing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupersedeReason {
    /// The new connection has the same direction.
    Replaced,
    /// The peer has started a new incarnation.
    NewIncarnation,
}

impl Connection {
    /// Returns the reason to close this connection when `next` is established with the same peer, or `None`
    /// to keep both.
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
