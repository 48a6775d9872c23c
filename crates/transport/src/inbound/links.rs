//! The table of links. A *link* is the connection on which this node currently receives a peer's frames
//! (protocol messages). An *incarnation* is one run of a node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use gossip::policy::connections::Connection;
use model::{NodeId, WriterId};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::closer::Closer;
use crate::events::DisconnectReason;
use crate::handshake::Hello;

/// The current inbound frame connection of each peer.
#[derive(Debug, Default)]
pub(crate) struct InboundLinks {
    by_peer: Mutex<BTreeMap<NodeId, Arc<InboundLink>>>,
}

/// An inbound frame connection.
#[derive(Debug)]
pub(super) struct InboundLink {
    pub peer: NodeId,
    pub incarnation: WriterId,
    pub remote_address: SocketAddr,
    /// The gossip address that the peer advertised in its `Hello` (handshake request).
    pub advertised_address: String,
    pub closer: Closer,
    /// Cancelled once this connection's `Disconnected` event has been sent to the driver (the code that runs
    /// the protocol).
    finished: CancellationToken,
}

impl InboundLinks {
    /// Registers a connection as its peer's current link and closes the previous link, if any. Returns the
    /// new link and the previous one.
    ///
    /// Await [`InboundLink::wait_finished`] on the previous link before reporting the new link to the driver.
    /// Otherwise frames from the two connections could interleave.
    pub(super) fn register(
        &self,
        hello: &Hello,
        remote: SocketAddr,
        closer: Closer,
    ) -> (Arc<InboundLink>, Option<Arc<InboundLink>>) {
        let (peer, incarnation, advertised_address) =
            (hello.from, hello.incarnation, hello.contact.gossip.clone());
        let link = Arc::new(InboundLink {
            peer,
            incarnation,
            remote_address: remote,
            advertised_address,
            closer,
            finished: CancellationToken::new(),
        });
        let previous = self.by_peer.lock().insert(peer, Arc::clone(&link));
        if let Some(previous) = &previous {
            previous.close_if_superseded(link.connection());
        }
        (link, previous)
    }

    /// Returns a guard that unregisters `link` when dropped.
    pub(super) fn unregister_on_drop<'a>(&'a self, link: &'a Arc<InboundLink>) -> LinkGuard<'a> {
        LinkGuard { links: self, link }
    }

    /// Returns the source address of the peer's link.
    pub(crate) fn remote_address(&self, peer: NodeId) -> Option<SocketAddr> {
        self.by_peer.lock().get(&peer).map(|link| link.remote_address)
    }

    /// Returns the incarnation and advertised address of the peer's link.
    pub(crate) fn incarnation_and_address(&self, peer: NodeId) -> Option<(WriterId, String)> {
        self.by_peer.lock().get(&peer).map(|link| (link.incarnation, link.advertised_address.clone()))
    }

    pub(crate) fn close(&self, peer: NodeId, reason: DisconnectReason) {
        if let Some(link) = self.by_peer.lock().get(&peer) {
            link.closer.close(reason);
        }
    }

    pub(crate) fn close_all(&self, reason: DisconnectReason) {
        self.by_peer.lock().values().for_each(|link| link.closer.close(reason));
    }

    /// Closes the peer's link if the connection `newer` supersedes it, for example because the peer has
    /// restarted.
    pub(crate) fn close_if_superseded(&self, peer: NodeId, newer: Connection) {
        if let Some(link) = self.by_peer.lock().get(&peer) {
            link.close_if_superseded(newer);
        }
    }
}

/// Unregisters a link when dropped. The peer's next link may then start to deliver frames.
#[derive(Debug)]
pub(super) struct LinkGuard<'a> {
    links: &'a InboundLinks,
    link: &'a Arc<InboundLink>,
}

impl Drop for LinkGuard<'_> {
    fn drop(&mut self) {
        let mut links = self.links.by_peer.lock();
        if links.get(&self.link.peer).is_some_and(|current| Arc::ptr_eq(current, self.link)) {
            links.remove(&self.link.peer);
        }
        self.link.finished.cancel();
    }
}

impl InboundLink {
    /// Describes this link for `Connection::superseded_by`, which decides whether one connection replaces
    /// another.
    pub(super) fn connection(&self) -> Connection {
        Connection { is_outbound: false, incarnation: self.incarnation }
    }

    fn close_if_superseded(&self, newer: Connection) {
        if let Some(reason) = self.connection().superseded_by(newer) {
            self.closer.close(reason.into());
        }
    }

    /// Waits until this connection's `Disconnected` event has been sent to the driver.
    pub(super) async fn wait_finished(&self) {
        self.finished.cancelled().await;
    }
}
