//! Exchanges and merges full memberships, and garbage-collects the records of removed members (*membership
//! GC*). A member's *contact record* has its addresses and the start time of its current run.
//!
//! A `Rule` is a safety rule that only the simulator can disable.

use model::{Hlc, NodeId};

use super::Peers;
use crate::core::Env;
use crate::core::local::{LocalNode, MembershipChange, membership_change_count};
use crate::liveness::LivenessState;
use crate::membership::{IDS_MAX, Membership, MembershipVersion};
use crate::rules::Rule;
use crate::wire::Frame;

impl Peers {
    /// Sends the membership to `peer` once per connection, because memberships must be exchanged before data.
    pub(in crate::core) fn ensure_membership_sent(&mut self, peer: NodeId, node: &mut LocalNode) {
        let peer_state = self.peer_states.entry(peer).or_default();
        if !peer_state.membership_sent {
            peer_state.membership_sent = true;
            self.send_membership_or_version(peer, node);
        }
    }

    /// Sends the membership to `peer`. In a large cluster, sends only two versions (hashes), one of the
    /// member list and one of the contact records. If either differs, the peer responds with its full
    /// membership. This node also sends its own contact record, which the peer needs in order to respond.
    pub(super) fn send_membership_or_version(&mut self, peer: NodeId, node: &mut LocalNode) {
        if self.is_large_cluster() {
            let own_contact_update = node.meta.membership.subset(&[node.meta.node].into());
            node.send(peer, Frame::MembershipUpdate(Box::new(own_contact_update)));
            let (members_version, contacts_version) = (node.membership_version, self.contacts_version(node));
            node.send(peer, Frame::MembershipVersions { members_version, contacts_version });
        } else {
            node.send_membership(peer);
        }
    }

    fn contacts_version(&self, node: &LocalNode) -> MembershipVersion {
        *self.contacts_version.get_or_init(|| node.meta.membership.contacts_version())
    }

    /// Sends the full membership to a peer whose versions differ. If the peer knows of changes that this node
    /// lacks, it responds with its own membership.
    pub(in crate::core) fn handle_membership_version(
        &mut self,
        from: NodeId,
        members_version: MembershipVersion,
        contacts_version: MembershipVersion,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let versions_match =
            (members_version, contacts_version) == (node.membership_version, self.contacts_version(node));
        // Shortly after a change, incremental updates will probably resolve the mismatch, so wait for them. A
        // non-member neither sends nor receives such updates, so respond immediately if either node is not a
        // member.
        if !versions_match && (self.is_membership_settled(env) || !node.are_self_and_peer_members(from)) {
            node.send_membership(from);
        }
    }

    /// Registers the members and contact records that are new since `previous`, and gossips the change.
    pub(in crate::core) fn apply_and_gossip(
        &mut self,
        previous: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        for peer in &node.other_members().collect::<Vec<_>>() {
            self.peer_states.entry(*peer).or_default();
            if !previous.contains(*peer) {
                tracing::info!(member = %node.meta.membership.display_name(*peer), "added to the membership");
                self.add_peers(&[*peer], node, env);
            } else {
                self.handle_contact_change(*peer, previous.contact(*peer), node, env);
            }
        }
        // An update can miss a peer. A peer that misses an addition or a new address soon hears from the
        // member itself. Only a session would correct a missed removal or GC cutoff, so those are broadcast
        // unless the cluster is large.
        let membership = &node.meta.membership;
        let needs_broadcast = !self.uses_sampling(node)
            || previous.members().any(|id| !membership.contains(id))
            || previous.gc_cutoff() != membership.gc_cutoff();
        if self.is_large_cluster() || !needs_broadcast {
            self.queue_membership_update(previous, node, env);
        } else {
            self.neighbours(node).iter().for_each(|peer| node.send_membership(*peer));
        }
    }

    /// Garbage-collects the records of removed members once there are many of them.
    ///
    /// The membership records removals so that a removed member cannot return. A single cutoff time can
    /// replace old records (`Rule::CollectRemovedMembers`): if an ID was added before the cutoff and is
    /// missing from the membership, it must have been removed.
    ///
    /// This is safe only if every member knows all additions before the cutoff. The cutoff therefore never
    /// exceeds the *watermark*, the time up to which every member has every write.
    pub(in crate::core) fn gc_removal_records(&mut self, node: &mut LocalNode) -> Option<MembershipChange> {
        let membership = &node.meta.membership;
        // This node's membership may be outdated if the node lacks data, or if its disk may be a restored
        // backup. `cap_while_unvalidated` is set as long as a restore has not been ruled out.
        let is_validated_and_caught_up = node.is_active_member()
            && node.meta.caught_up
            && node.meta.stability.cap_while_unvalidated.is_none();
        if membership.id_count() < node.config.membership_gc_threshold || !is_validated_and_caught_up {
            return None;
        }
        let is_live = |id| self.liveness.state(id) != LivenessState::Down;
        // With the rule disabled, the time of this node's last progress report replaces the watermark,
        // although it is not a safe cutoff.
        let (max_cutoff, may_collect) = match node.config.rules.is_enabled(Rule::CollectRemovedMembers) {
            true => (node.meta.stability.watermark, node.other_members().all(is_live)),
            false => (node.meta.stability.published_at, true),
        };
        // Collect in batches of at least a quarter of `membership_gc_threshold`. A cluster with nearly
        // `IDS_MAX` members can never accumulate that many removed IDs. The minimum batch is therefore capped
        // at half of the IDs that current members leave free.
        let half_of_free_ids = IDS_MAX.saturating_sub(membership.len()) / 2;
        let (collectable_count, cutoff) = membership.collectable_count_and_cutoff(max_cutoff);
        let min_batch_size = (node.config.membership_gc_threshold / 4).min(half_of_free_ids).max(1);
        if collectable_count < min_batch_size || !may_collect {
            return None;
        }
        let previous = membership.clone();
        node.meta.membership.collect_removed(cutoff, node.meta.node);
        tracing::info!(ids = previous.id_count() - node.meta.membership.id_count(), %cutoff, "garbage-collected removed members");
        Some(MembershipChange { previous })
    }
}

/// Merges a peer's membership into the local one.
pub(in crate::core) fn merge_remote_membership(
    remote: &Membership,
    node: &mut LocalNode,
) -> Option<MembershipChange> {
    if !node.meta.membership.preview_merge(remote).has_changes() {
        return None;
    }
    let previous = node.meta.membership.clone();
    // With this rule disabled, the membership version is a count of changes instead of a hash. The node then
    // ignores a peer's membership unless that membership has the higher count.
    if !node.config.rules.is_enabled(Rule::MembershipVersionIsHash)
        && membership_change_count(remote) <= membership_change_count(&previous)
    {
        return None;
    }
    match node.meta.membership.merge_keeping_own_removal(node.meta.node, remote) {
        Ok(change) => change.has_changes().then_some(MembershipChange { previous }),
        Err(error) => {
            tracing::warn!(%error, "failed to merge a peer's membership");
            None
        }
    }
}

/// Responds to a peer that has sent its membership, if that membership is outdated or the peer is no longer a
/// member. An evicted node must learn of its removal, and a node that has left waits for an acknowledgement.
pub(in crate::core) fn respond_to_membership(from: NodeId, remote: &Membership, node: &mut LocalNode) {
    let local = &node.meta.membership;
    // A peer without membership GC retains IDs that this node has garbage-collected. After a GC, the peer is
    // therefore outdated only if merging the local membership would change the peer's.
    let is_peer_outdated = if local.gc_cutoff() > Hlc::ZERO {
        remote.preview_merge(local).has_changes()
    } else {
        local != remote
    };
    if is_peer_outdated && local.contains(from) {
        node.send_membership(from);
    } else if local.may_have_been_removed(from) {
        let notice = Box::new(local.for_removed_node(from, remote));
        node.send(from, Frame::Membership(notice));
    }
}
