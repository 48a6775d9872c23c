//! The frames that a member of version 0.13 needs during a rolling upgrade. This file can go once
//! [`crate::capabilities::OLDEST_PEER_VERSION`] is higher, but the variants of [`Frame`] must keep their positions.
//!
//! Such a member joins with its typed values and its current expiry rules switched off. While any member is down, only these
//! frames switch them on. Without them, it would refuse counters, and remove other expired values than its peers do.

use model::NodeId;

use super::local::LocalNode;
use crate::wire::Frame;

pub(super) fn handle_connected(peer: NodeId, node: &mut LocalNode) {
    node.send(peer, Frame::ExpiryRulesEnabled);
}

pub(super) fn handle_type_support_request(from: NodeId, members: Vec<NodeId>, node: &mut LocalNode) {
    node.send(from, Frame::TypeSupportResponse { members, are_types_enabled: true });
}
