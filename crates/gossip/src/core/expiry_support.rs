//! Decides when a member changes from [`model::ExpiryRules::Legacy`] to the current rules.
//!
//! A member changes once a handshake with every other member has shown [`Capabilities::EXPIRY_RULES`], or once a peer
//! reports that it has changed. [`crate::meta::Meta::has_current_expiry_rules`] keeps that decision across restarts, so
//! that it does not depend on which members are reachable. Only a handshake with an older member reverses it.

use std::collections::BTreeMap;

use model::NodeId;

use super::local::LocalNode;
use crate::capabilities::Capabilities;
use crate::wire::Frame;

/// The number of former and future members that are remembered.
const NON_MEMBERS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct ExpirySupport {
    /// Whether the last handshake of each peer had the capability. A peer may connect before it is known as a member.
    peers: BTreeMap<NodeId, bool>,
}

impl ExpirySupport {
    pub(super) fn handle_connected(
        &mut self,
        peer: NodeId,
        capabilities: Capabilities,
        node: &mut LocalNode,
    ) {
        if self.peers.len() > node.meta.membership.len() + NON_MEMBERS_MAX {
            self.peers.retain(|id, _| node.meta.membership.contains(*id));
        }
        let has_support = capabilities.contains(Capabilities::EXPIRY_RULES);
        self.peers.insert(peer, has_support);
        if has_support && node.meta.has_current_expiry_rules && !self.has_older_member(node) {
            node.send(peer, Frame::ExpiryRulesEnabled);
        }
    }

    /// Handles [`Frame::ExpiryRulesEnabled`].
    pub(super) fn handle_enabled(&self, node: &mut LocalNode) {
        self.set_enabled(!self.has_older_member(node), node);
    }

    /// Applies the effects of new handshakes and of changes to the membership.
    pub(super) fn poll(&self, node: &mut LocalNode) {
        let is_enabled = match node.meta.has_current_expiry_rules {
            true => !self.has_older_member(node),
            false => node.other_members().all(|id| self.peers.get(&id) == Some(&true)),
        };
        self.set_enabled(is_enabled, node);
    }

    fn has_older_member(&self, node: &LocalNode) -> bool {
        self.peers.iter().any(|(id, has_support)| !has_support && node.meta.membership.contains(*id))
    }

    fn set_enabled(&self, is_enabled: bool, node: &mut LocalNode) {
        if std::mem::replace(&mut node.meta.has_current_expiry_rules, is_enabled) == is_enabled {
            return;
        }
        node.persist();
        for (peer, _) in self.peers.iter().filter(|(_, has_support)| is_enabled && **has_support) {
            if node.meta.membership.contains(*peer) {
                node.send(*peer, Frame::ExpiryRulesEnabled);
            }
        }
    }
}
