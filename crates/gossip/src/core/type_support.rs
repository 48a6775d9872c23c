//! Tracks whether all members can store *extended siblings*: counters, hashes, sets and TTL updates.
//!
//! A handshake shows this for one member. A node that has run a supporting release cannot go back on the same disk, so
//! members pass the knowledge on, and need not all connect to each other. Once all members have been confirmed,
//! [`crate::meta::Meta::are_types_enabled`] keeps typed writes available across restarts and partitions.
//!
//! This only protects an older member from falling out of date. It never receives an extended sibling in any case.

use std::collections::BTreeMap;

use model::NodeId;

use super::local::LocalNode;
use crate::capabilities::Capabilities;
use crate::liveness::Liveness;
use crate::wire::Frame;

/// The number of former and future members that are remembered.
const NON_MEMBERS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct TypeSupport {
    /// Whether each member supports extended siblings, as far as that is known.
    members: BTreeMap<NodeId, bool>,
}

impl TypeSupport {
    pub(super) fn is_confirmed(&self, member: NodeId) -> bool {
        self.members.get(&member) == Some(&true)
    }

    /// Returns whether writes must not create extended siblings because of this member.
    pub(super) fn blocks_writes(&self, member: NodeId, node: &LocalNode) -> bool {
        member != node.meta.node && !self.members.get(&member).copied().unwrap_or(node.meta.are_types_enabled)
    }

    pub(super) fn handle_connected(
        &mut self,
        peer: NodeId,
        capabilities: Capabilities,
        node: &mut LocalNode,
    ) {
        // A peer may connect before this node knows that it is a member, and the connection is not reported again.
        self.record(peer, capabilities.contains(Capabilities::TYPES), node);
        if node.meta.membership.contains(peer) {
            self.ask(peer, node);
        }
    }

    fn record(&mut self, member: NodeId, has_support: bool, node: &mut LocalNode) {
        if self.members.len() > node.meta.membership.len() + NON_MEMBERS_MAX {
            self.members.retain(|id, _| node.meta.membership.contains(*id));
        }
        node.status_dirty |= self.members.insert(member, has_support) != Some(has_support);
    }

    /// Enables types if all members are confirmed, and disables them if one is known to be old. Returns the members that
    /// keep them disabled.
    pub(super) fn enable_if_confirmed(&self, node: &mut LocalNode) -> Vec<NodeId> {
        let is_old_member =
            |(id, has_support): (&NodeId, &bool)| !has_support && node.meta.membership.contains(*id);
        if node.meta.are_types_enabled && !self.members.iter().any(is_old_member) {
            return Vec::new();
        }
        let unconfirmed: Vec<NodeId> = node.other_members().filter(|id| !self.is_confirmed(*id)).collect();
        set_enabled(unconfirmed.is_empty(), node);
        unconfirmed
    }

    /// Asks a peer about the unconfirmed members, unless types are enabled.
    pub(super) fn ask(&self, peer: NodeId, node: &mut LocalNode) {
        let unconfirmed = self.enable_if_confirmed(node);
        if !unconfirmed.is_empty() && self.is_confirmed(peer) {
            node.send(peer, Frame::TypeSupportRequest(unconfirmed));
        }
    }

    pub(super) fn handle_request(&self, from: NodeId, mut members: Vec<NodeId>, node: &mut LocalNode) {
        members.retain(|id| self.is_confirmed(*id));
        node.send(
            from,
            Frame::TypeSupportResponse { members, are_types_enabled: node.meta.are_types_enabled },
        );
    }

    pub(super) fn handle_response(
        &mut self,
        members: Vec<NodeId>,
        are_types_enabled: bool,
        liveness: &Liveness,
        node: &mut LocalNode,
    ) {
        for member in members {
            // The responder may describe an earlier run of a member, so the handshake of an open connection takes
            // precedence. Once that connection has ended, the member may have been upgraded.
            let is_known = self.members.contains_key(&member) && liveness.is_connected(member);
            if node.meta.membership.contains(member) && !is_known {
                self.record(member, true, node);
            }
        }
        let unconfirmed = self.enable_if_confirmed(node);
        if are_types_enabled && unconfirmed.iter().all(|id| !self.members.contains_key(id)) {
            set_enabled(true, node);
        }
    }
}

fn set_enabled(is_enabled: bool, node: &mut LocalNode) {
    if std::mem::replace(&mut node.meta.are_types_enabled, is_enabled) != is_enabled {
        node.persist();
    }
}
