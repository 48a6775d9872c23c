//! Exchanges and merges full memberships, and garbage-collects removed members.

use model::{Hlc, NodeId};

use super::Peers;
use crate::capabilities::Capabilities;
use crate::core::Env;
use crate::core::local::{LocalNode, MembershipChange, change_count};
use crate::liveness::LivenessState;
use crate::membership::{IDS_MAX, Membership, MembershipVersion};
use crate::rules::Rule;
use crate::wire::Frame;

impl Peers {
    /// Sends the membership to `peer` once per connection, because memberships must be exchanged before data.
    pub(in crate::core) fn ensure_membership_sent(&mut self, peer: NodeId, node: &mut LocalNode) {
        let peer_state = self.table.entry(peer).or_default();
        if !peer_state.membership_sent {
            peer_state.membership_sent = true;
            self.send_membership_or_version(peer, node);
        }
    }

    /// Sends the membership to `peer`. In a large cluster, sends only this node's contact, which the peer
    /// needs to respond, and the membership's version. A peer with another version responds with its
    /// membership.
    pub(super) fn send_membership_or_version(&mut self, peer: NodeId, node: &mut LocalNode) {
        if self.is_large_cluster() {
            let local = node.meta.membership.subset(&[node.meta.node].into());
            node.send(peer, Frame::MembershipUpdate(Box::new(local)));
            let (members, contacts) = (node.membership_version, self.contacts_version(node));
            node.send(peer, Frame::MembershipVersions { members, contacts });
        } else {
            node.send_membership(peer);
        }
    }

    fn contacts_version(&self, node: &LocalNode) -> MembershipVersion {
        *self.contacts_version.get_or_init(|| node.meta.membership.contacts_version())
    }

    /// Sends the full membership to a peer whose version differs. The peer responds with its own membership
    /// if it knows more.
    pub(in crate::core) fn handle_membership_version(
        &mut self,
        from: NodeId,
        members: MembershipVersion,
        contacts: MembershipVersion,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let is_same = (members, contacts) == (node.membership_version, self.contacts_version(node));
        // Do not delay if either node is a non-member, because then no other frames are exchanged.
        if !is_same && (self.is_membership_settled(env) || !node.are_both_members(from)) {
            node.send_membership(from);
        }
    }

    /// Registers the members and contacts that are new since `previous`, and gossips the change.
    pub(in crate::core) fn apply_and_gossip(
        &mut self,
        previous: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        for peer in &node.other_members().collect::<Vec<_>>() {
            self.table.entry(*peer).or_default();
            if !previous.contains(*peer) {
                tracing::info!(member = %node.meta.membership.display_name(*peer), "added to the roster");
                self.add_peer(*peer, node, env);
            } else {
                self.handle_contact_change(*peer, previous.contact(*peer), node, env);
            }
        }
        if self.is_large_cluster() {
            self.queue_membership_update(previous, node, env);
        } else {
            self.live_peers(node).iter().for_each(|peer| node.send_membership(*peer));
        }
    }

    /// Garbage-collects removed members once there are many of them.
    ///
    /// The membership records removals so that a removed member cannot return. Every member knows all
    /// additions below the watermark, so a single cutoff can replace the records of all members that were
    /// added and removed by then (`Rule::CollectRemovedMembers`).
    pub(in crate::core) fn collect_removed_members(
        &mut self,
        node: &mut LocalNode,
    ) -> Option<MembershipChange> {
        let membership = &node.meta.membership;
        let is_up_to_date =
            node.can_repair() && node.meta.caught_up && node.meta.stability.unvalidated_limit.is_none();
        if membership.id_count() < node.config.membership_gc_threshold || !is_up_to_date {
            return None;
        }
        // A peer without membership GC would retain the IDs, and its membership version would never match
        // again. A peer that is down could come back with such an older version.
        let supports_gc = |id| {
            let is_down = self.liveness.state(id) == LivenessState::Down;
            !is_down
                && self
                    .table
                    .get(&id)
                    .is_some_and(|peer_state| peer_state.capabilities.contains(Capabilities::MEMBER_GC))
        };
        let (cutoff, can_collect) = match node.config.rules.is_enabled(Rule::CollectRemovedMembers) {
            true => (node.meta.stability.watermark, node.other_members().all(supports_gc)),
            false => (node.meta.stability.published_at, true),
        };
        // A membership with very many members has little space left, so fewer removed IDs justify a
        // collection.
        let headroom = IDS_MAX.saturating_sub(membership.len()) / 2;
        let (count, cutoff) = membership.collectable(cutoff);
        if count < (node.config.membership_gc_threshold / 4).min(headroom).max(1) || !can_collect {
            return None;
        }
        let previous = membership.clone();
        node.meta.membership.collect_removed(cutoff, node.meta.node);
        tracing::info!(ids = previous.id_count() - node.meta.membership.id_count(), %cutoff, "garbage-collected removed members");
        Some(MembershipChange { previous })
    }
}

/// Merges a peer's membership into the local one.
pub(in crate::core) fn merge_remote(
    membership: &Membership,
    node: &mut LocalNode,
) -> Option<MembershipChange> {
    if !node.meta.membership.preview_merge(membership).has_changes() {
        return None;
    }
    let previous = node.meta.membership.clone();
    if !node.config.rules.is_enabled(Rule::MembershipVersionIsHash)
        && change_count(membership) <= change_count(&previous)
    {
        return None;
    }
    match node.meta.membership.merge_as(node.meta.node, membership) {
        Ok(change) => change.has_changes().then_some(MembershipChange { previous }),
        Err(error) => {
            tracing::warn!(%error, "failed to merge a peer's membership");
            None
        }
    }
}

/// Responds to a peer's membership if it is outdated, or if the peer is no longer a member. A removed node
/// must learn of its removal, and a node that has left waits for an acknowledgement.
pub(in crate::core) fn respond_to_membership(from: NodeId, membership: &Membership, node: &mut LocalNode) {
    let local = &node.meta.membership;
    // A peer without membership GC retains IDs that were collected here, so inequality does not imply
    // that it is outdated.
    let is_peer_outdated = if local.gc_cutoff() > Hlc::ZERO {
        membership.preview_merge(local).has_changes()
    } else {
        local != membership
    };
    if is_peer_outdated && local.contains(from) {
        node.send_membership(from);
    } else if local.may_be_removed(from) {
        let notice = Box::new(local.for_removed_node(from, membership));
        node.send(from, Frame::Membership(notice));
    }
}
