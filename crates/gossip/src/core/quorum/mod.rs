//! Quorum reads and writes, on both the coordinator and the replicas.
//!
//! A write completes when enough members have stored it durably. A read completes when enough members have
//! responded. If the client sent a context token, which lists the writes that it has seen, the result must
//! also include those writes.
//!
//! Each request to a replica adds latency. A write therefore first goes to only a few more members than the
//! quorum needs, and a read goes to exactly the number needed. It goes to the nearest members, of which
//! [some](spares) need not sync it. After their round trip and a short delay, the coordinator retries
//! with all members that have not responded.
//!
//! A request with the default level [stops waiting](availability) once too few members are available.
//!
//! For a read, the coordinator merges the replicas' entries in the same way as entries that arrive by gossip
//! (*rumors*). It then responds to the client, and sends a read repair to the replicas with older data.

mod availability;
mod batches;
pub(super) mod coordinator;
pub(super) mod counting;
mod delivery;
mod keys;
pub(super) mod ranges;
pub(super) mod replica;
mod request;
mod spares;
mod targets;

use model::NodeId;

use super::Env;
use super::local::LocalNode;
use super::peers::Peers;
use super::rumors::Rumors;
use crate::repair::RepairScheduler;

/// The parts of the protocol state machine (`Core`) that quorum requests use.
pub(super) struct QuorumContext<'a> {
    pub(super) env: Env<'a>,
    pub(super) node: &'a mut LocalNode,
    pub(super) peers: &'a mut Peers,
    /// Transfers the entries that are too large for a frame.
    pub(super) repair: &'a mut RepairScheduler,
    /// Spreads new entries to the members outside the quorum.
    pub(super) rumors: &'a mut Rumors,
}

impl QuorumContext<'_> {
    /// Returns the members that a write may list as informed: this node, and the recipients that it can be expected to reach.
    fn informed_among(&self, members: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let is_informed = |member: &NodeId| {
            *member == self.node.meta.node || self.peers.link_state(*member, self.env.now.mono).delivers()
        };
        members.into_iter().filter(is_informed).collect()
    }
}
