//! Decides which connections to accept, and which connections to a peer to keep.
//!
//! Each member dials its peer and sends frames on the connection that it dialed, so a pair of members
//! normally has two connections. A newer connection replaces an older one in the same direction, because a
//! node dials again only if it considers the older connection dead.
//!
//! All connections must be to the peer's most recently seen incarnation (one run of the peer, identified by a
//! writer ID). Frames from an earlier incarnation may refer to data that the peer has lost in the meantime.

use std::time::Duration;

use model::{ClusterId, NodeId, WriterId};

/// How often a connection reports progress to the protocol core while a frame is arriving slowly.
pub const PARTIAL_FRAME_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The IDs in a *hello*, the first handshake message that the dialing node sends.
#[derive(Clone, Copy, Debug)]
pub struct HelloIds {
    /// The dialer's cluster.
    pub cluster: ClusterId,
    /// The dialer's node ID.
    pub from: NodeId,
    /// The node that the dialer expects to reach, or `None` if it accepts any node.
    pub to: Option<NodeId>,
}

/// The reason why a hello is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HelloRejection {
    /// The dialer belongs to another cluster. Clusters with different IDs must never merge.
    WrongCluster,
    /// The dialer has this node's ID.
    SelfConnection,
    /// The dialer expects another node at this address.
    WrongNode,
}

/// Decides whether the node `local_node` of `local_cluster` may accept a hello.
pub fn check_hello(
    hello: HelloIds,
    local_cluster: ClusterId,
    local_node: NodeId,
) -> Result<(), HelloRejection> {
    if hello.cluster != local_cluster {
        Err(HelloRejection::WrongCluster)
    } else if hello.from == local_node {
        Err(HelloRejection::SelfConnection)
    } else if hello.to.is_some_and(|to| to != local_node) {
        Err(HelloRejection::WrongNode)
    } else {
        Ok(())
    }
}

/// A connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// Whether this node dialed the connection, as opposed to accepting it.
    pub is_outbound: bool,
    /// The peer's incarnation.
    pub incarnation: WriterId,
}

/// The reason why a new connection supersedes an existing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupersedeReason {
    /// The new connection has the same direction.
    SameDirection,
    /// The peer has started a new incarnation.
    NewIncarnation,
}

impl Connection {
    /// Returns the reason to close this connection when `new_connection` to the same peer opens, or `None` to
    /// keep both.
    pub fn superseded_by(self, new_connection: Connection) -> Option<SupersedeReason> {
        if self.incarnation != new_connection.incarnation {
            return Some(SupersedeReason::NewIncarnation);
        }
        (self.is_outbound == new_connection.is_outbound).then_some(SupersedeReason::SameDirection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_hellos_from_peers_in_the_same_cluster() {
        let node = |id: u8| NodeId(id.into());
        let check = |cluster: u8, from: u8, to: Option<u8>| {
            let hello = HelloIds { cluster: ClusterId([cluster; 16]), from: node(from), to: to.map(node) };
            check_hello(hello, ClusterId([1; 16]), node(1))
        };
        assert_eq!(check(1, 2, Some(1)), Ok(()));
        assert_eq!(check(1, 2, None), Ok(()));
        assert_eq!(check(2, 2, Some(1)), Err(HelloRejection::WrongCluster));
        assert_eq!(check(2, 1, Some(3)), Err(HelloRejection::WrongCluster));
        assert_eq!(check(1, 1, Some(3)), Err(HelloRejection::SelfConnection));
        assert_eq!(check(1, 2, Some(3)), Err(HelloRejection::WrongNode));
    }

    #[test]
    fn keeps_one_connection_per_direction_and_one_incarnation() {
        let connection =
            |is_outbound, incarnation| Connection { is_outbound, incarnation: WriterId(incarnation) };
        assert_eq!(connection(true, 1).superseded_by(connection(false, 1)), None);
        assert_eq!(connection(false, 1).superseded_by(connection(true, 1)), None);
        assert_eq!(
            connection(false, 1).superseded_by(connection(false, 1)),
            Some(SupersedeReason::SameDirection)
        );
        for is_outbound in [true, false] {
            assert_eq!(
                connection(is_outbound, 1).superseded_by(connection(false, 2)),
                Some(SupersedeReason::NewIncarnation)
            );
            assert_eq!(
                connection(is_outbound, 1).superseded_by(connection(true, 2)),
                Some(SupersedeReason::NewIncarnation)
            );
        }
    }
}
