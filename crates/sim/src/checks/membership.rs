//! Checks membership changes. To evict a member, a node needs persisted votes (promises, as in Paxos) from a
//! majority of the members. A member must not admit a node under a name that it knows to be in use.
//!
//! The *watermark* is the time up to which every member has every write, so older tombstones can be
//! garbage-collected. The *horizon* is the time up to which expired values can be removed. A deleted value
//! that reappears is *resurrected*. A member's *addition* is the record of its admission, which includes the
//! time.
//!
//! Violations are reported under the check name `roster` (another word for the membership).

use std::collections::BTreeSet;
use std::rc::Rc;

use gossip::core::LeavingStatus;
use gossip::membership::GC_SENTINEL;
use gossip::meta::Meta;
use model::NodeId;

use crate::exemption::Exemption;
use crate::host::{Host, HostId};
use crate::world::World;

impl World {
    /// Runs the checks after the host has persisted new metadata, and updates the ledger (the simulator's
    /// record of the run). `previous` is the metadata that `current` replaced.
    pub(crate) fn check_meta_update(&mut self, host: HostId, previous: Option<&Meta>, current: &Meta) {
        for (target, evictor, _) in current.promises.iter() {
            self.ledger.promises.insert((current.node, target, evictor));
        }
        if previous.is_none_or(|previous| previous.membership.id_count() != current.membership.id_count()) {
            self.ledger.known_member_pairs.extend(current.membership.members().map(|id| (current.node, id)));
        }
        self.record_membership_disruptions(previous, current);
        let previously_removed = self.ledger.removed_nodes.clone();
        self.ledger.removed_nodes.extend(current.membership.removals().map(|(id, _)| id));
        // After a start, a node's disk could be a restored backup. The node is *unvalidated* until an
        // anti-entropy session has checked the disk. `cap_while_unvalidated` is `Some` during that time.
        let was_unvalidated =
            previous.is_some_and(|previous| previous.stability.cap_while_unvalidated.is_some());
        let became_validated = current.stability.cap_while_unvalidated.is_none() && was_unvalidated;
        if became_validated {
            self.ledger.unvalidated_restored_nodes.remove(&current.node);
        }
        // A restored node's watermark stops being stale once it matches or exceeds those on all other disks.
        let is_validated = current.stability.cap_while_unvalidated.is_none();
        if is_validated
            && current.stability.watermark >= self.stored_gc_bounds(current.cluster, Some(host)).watermark
        {
            self.ledger.restored_with_stale_watermark.remove(&current.node);
        }
        let watermark = self.ledger.max_watermarks.entry(current.cluster).or_default();
        *watermark = current.stability.watermark.max(*watermark);
        let horizon = self.ledger.max_horizons.entry(current.cluster).or_default();
        *horizon = current.stability.horizon.max(*horizon);
        self.check_membership_version(host, current);
        self.check_summary_vector(host, previous.filter(|previous| previous.node == current.node), current);
        let Some(previous) =
            previous.filter(|previous| previous.cluster == current.cluster && previous.node == current.node)
        else {
            return;
        };
        self.allow_resurrection_if_all_were_behind(previous, current);
        // A node that falls behind may discard the writes that the other members lack.
        if previous.caught_up && !current.caught_up {
            self.forget_applied_writes(host, None);
        }
        self.check_watermark(host, previous, current);
        // An *orphan* is a node whose introducer (the member that admitted it) was later removed. The other
        // members may have advanced the watermark without waiting for the orphan.
        //
        // A node must have no resurrected values once it is validated or has caught up (no longer lacks
        // data). The same holds for an orphan once it has learned the cluster's watermark. The call below
        // detects that moment: it asks whether, before this update, the node was an orphan that lagged behind
        // the watermark that it has now.
        let orphan_learned_watermark = self.is_orphan(previous, current.stability.watermark);
        if became_validated || (current.caught_up && !previous.caught_up) || orphan_learned_watermark {
            self.check_no_resurrected_keys(host);
        }
        let local_node = current.node;
        // Record that the node has handed over its data only if it is announcing its own, unforced leave. The
        // ledger stores a forced leave as a forced removal of the node by itself. A node that was restored
        // from a backup may learn that it has already left, without announcing anything. Such a node has not
        // handed over the writes that it accepted since the restore.
        let leaving = self.hosts.get(&host).and_then(|host| host.member()?.core.leaving_status());
        if leaving == Some(LeavingStatus::Announcing)
            && previous.membership.contains(local_node)
            && !self.ledger.forced_removals.contains(&(local_node, local_node))
        {
            self.record_handover(host);
        }
        self.check_evictions(host, &previously_removed, previous, current);
        self.check_pruned_members(host, &previously_removed, previous, current);
        self.check_additions(host, previous, current);
    }

    /// Checks that each eviction that this node has just carried out had promises from a majority.
    fn check_evictions(
        &mut self,
        host: HostId,
        previously_removed: &BTreeSet<NodeId>,
        previous: &Meta,
        current: &Meta,
    ) {
        for (removed_node, removal) in current.membership.removals() {
            // Neither a voluntary leave nor a forced eviction needs promises.
            let needs_promises = removed_node != current.node
                && !self.ledger.forced_removals.contains(&(current.node, removed_node));
            // A restored node can learn again of an eviction that it carried out earlier. That eviction was
            // already checked.
            let is_new_removal =
                previous.membership.contains(removed_node) && !previously_removed.contains(&removed_node);
            // Removing a *late addition* needs no promises either (`Rule::RemoveLateAdditions`). An addition
            // is late if the node learns of it only after the watermark has passed the time of the addition.
            // The added member's writes could be mistaken for superseded writes, so the node removes that
            // member immediately.
            let is_added_below_watermark = |meta: &Meta| {
                let addition = meta.membership.addition(removed_node);
                addition.is_some_and(|addition| addition.added_at <= current.stability.watermark)
            };
            let is_late_addition = !is_added_below_watermark(previous) && is_added_below_watermark(current);
            if is_new_removal && !is_late_addition && removal.removed_by == current.node && needs_promises {
                let result = self.verify_promises(previous, removed_node);
                self.record_check("roster", result.map_err(|reason| format!("{host} {reason}")));
            }
        }
    }

    /// Checks that garbage collection of the membership drops only the ids of nodes that were really removed.
    fn check_pruned_members(
        &mut self,
        host: HostId,
        previously_removed: &BTreeSet<NodeId>,
        previous: &Meta,
        current: &Meta,
    ) {
        let pruned = previous.membership.members().filter(|id| current.membership.addition(*id).is_none());
        // If a peer has garbage-collected a member's id, this node infers that the member was removed. It
        // does not know who removed the member, so it records the placeholder `GC_SENTINEL`.
        let inferred_removals = current
            .membership
            .removals()
            .filter(|(_, removal)| removal.removed_by == GC_SENTINEL)
            .map(|(id, _)| id);
        let result = match pruned.chain(inferred_removals).find(|id| !previously_removed.contains(id)) {
            None => Ok(()),
            Some(node) => Err(format!("{host} dropped {node} from its membership, but no node removed it")),
        };
        self.record_check("roster", result);
    }

    /// Checks that the members that this node has just admitted have unique names.
    fn check_additions(&mut self, host: HostId, previous: &Meta, current: &Meta) {
        let is_new = |id: &NodeId| previous.membership.addition(*id).is_none();
        let has_more_ids = current.membership.id_count() > previous.membership.id_count();
        for added in current.membership.members().filter(|id| has_more_ids && is_new(id)) {
            let Some(addition) =
                current.membership.addition(added).filter(|addition| addition.introducer == current.node)
            else {
                continue;
            };
            // A restored node can learn again of a member that it admitted earlier. That addition was already
            // checked.
            if !self.ledger.admitted_nodes.insert((current.cluster, added)) {
                continue;
            }
            // Look for the name in the current membership, not the previous one. A single update can contain
            // both an addition and the removal that freed the name.
            let other_name_owner =
                current.membership.all_by_name(&addition.name).into_iter().find(|other| *other != added);
            let result = other_name_owner.map_or(Ok(()), |other| {
                Err(format!("{host} admitted {added} under the name {}, which {other} uses", addition.name))
            });
            self.record_check("roster", result);
        }
    }

    /// Allows deleted values to reappear if this node is the first to resume serving after all members were
    /// *behind* (possibly lacking data). No member then knows which tombstones were garbage-collected, so the
    /// members merge all of their data.
    fn allow_resurrection_if_all_were_behind(&mut self, previous: &Meta, current: &Meta) {
        let is_caught_up_peer = |meta: Rc<Meta>| {
            let is_peer = meta.cluster == current.cluster && meta.node != current.node;
            is_peer && meta.caught_up && current.membership.contains(meta.node)
        };
        if current.caught_up
            && !previous.caught_up
            && !self.hosts.values().filter_map(Host::stored_meta).any(is_caught_up_peer)
        {
            self.ledger.allow_resurrection(current.cluster, Exemption::AllMembersBehind);
        }
    }

    /// Checks that a membership version always identifies the same set of members. Nodes compute the
    /// watermark from each other's progress reports. They use the version to tell whether a report refers to
    /// the same members.
    fn check_membership_version(&mut self, host: HostId, current: &Meta) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        // This reads the core's current state, because the persisted metadata can be slightly older.
        let (version, membership) = (member.core.membership_version(), &member.core.meta().membership);
        let membership_summary = (version, membership.id_count(), membership.removals().count());
        if self.ledger.last_checked_memberships.insert(host, membership_summary) == Some(membership_summary) {
            return;
        }
        // Unlike `version`, this hash does not change when a member restarts.
        let member_set_hash = membership.member_set_hash();
        let recorded_hash =
            *self.ledger.member_sets_by_version.entry((current.cluster, version)).or_insert(member_set_hash);
        let result = if recorded_hash == member_set_hash {
            Ok(())
        } else {
            Err(format!(
                "{host} and another node use the same membership version for different sets of members, so \
                 each misinterprets the other's progress reports"
            ))
        };
        self.record_check("roster", result);
    }

    /// Verifies that the eviction of `target` had promises from a majority of all members, and from a
    /// majority of the established members. A member is *established* once all members know of its addition,
    /// which is certain if the addition is at or below the watermark.
    fn verify_promises(&self, previous: &Meta, target: NodeId) -> Result<(), String> {
        let members: BTreeSet<NodeId> = previous.membership.members().collect();
        let has_promised = |id: &NodeId| self.ledger.promises.contains(&(*id, target, previous.node));
        let promise_count = members.iter().filter(|id| has_promised(id)).count();
        let promises_needed = members.len() / 2 + 1;
        let watermark = previous.stability.watermark;
        let is_established = |id: &&NodeId| {
            previous.membership.addition(**id).is_some_and(|addition| addition.added_at <= watermark)
        };
        let established: Vec<&NodeId> = members.iter().filter(is_established).collect();
        let established_promise_count = established.iter().filter(|id| has_promised(id)).count();
        // `established` may be incomplete: a member whose addition is above the watermark can already be
        // known to all. The ledger records which members are really known to all, so the check accepts a
        // majority of those too.
        let is_known_to_all = |id: &&NodeId| {
            members.iter().all(|member| self.ledger.known_member_pairs.contains(&(*member, **id)))
        };
        let known_to_all: Vec<&NodeId> = members.iter().filter(is_known_to_all).collect();
        let has_majority_of_known_to_all =
            known_to_all.iter().filter(|id| has_promised(id)).count() > known_to_all.len() / 2;
        if promise_count >= promises_needed
            && !established.is_empty()
            && established_promise_count <= established.len() / 2
            && !has_majority_of_known_to_all
        {
            return Err(format!(
                "removed {target} with promises from only {established_promise_count} of the {} \
                 established members",
                established.len()
            ));
        }
        if promise_count >= promises_needed {
            return Ok(());
        }
        Err(format!(
            "removed {target} with {promise_count} promises, but {promises_needed} of {} are needed",
            members.len()
        ))
    }
}
