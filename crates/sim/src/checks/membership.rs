//! Checks membership changes. Evicting a member requires persisted promises from a majority of the members,
//! and a member must not admit a node under a name that it knows to be in use.
//!
//! Violations are reported under the name `roster`.

use std::collections::BTreeSet;
use std::rc::Rc;

use gossip::core::LeavingStatus;
use gossip::membership::GC_SENTINEL;
use gossip::meta::Meta;
use model::NodeId;

use crate::host::{Host, HostId};
use crate::world::World;

impl World {
    /// Updates the ledger and runs the checks after the host replaced its persisted metadata `previous` with
    /// `current`.
    pub(crate) fn check_meta_update(&mut self, host: HostId, previous: Option<&Meta>, current: &Meta) {
        for (target, evictor, _) in current.promises.iter() {
            self.ledger.promises.insert((current.node, target, evictor));
        }
        if previous.is_none_or(|previous| previous.membership.id_count() != current.membership.id_count()) {
            self.ledger.known_member_pairs.extend(current.membership.members().map(|id| (current.node, id)));
        }
        let previously_removed = self.ledger.removed.clone();
        self.ledger.removed.extend(current.membership.removed().map(|(id, _)| id));
        let was_unvalidated = previous.is_some_and(|previous| previous.stability.unvalidated_limit.is_some());
        let became_validated = current.stability.unvalidated_limit.is_none() && was_unvalidated;
        if became_validated {
            self.ledger.restored_unvalidated.remove(&current.node);
        }
        let is_validated = current.stability.unvalidated_limit.is_none();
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
        self.check_vector(host, previous.filter(|previous| previous.node == current.node), current);
        let Some(previous) =
            previous.filter(|previous| previous.cluster == current.cluster && previous.node == current.node)
        else {
            return;
        };
        self.record_all_behind(previous, current);
        self.check_watermark(host, previous, current);
        let orphan_learned_watermark = self.is_orphan(previous, current.stability.watermark);
        if became_validated || (current.caught_up && !previous.caught_up) || orphan_learned_watermark {
            self.check_no_resurrected_keys(host);
        }
        let local_node = current.node;
        // Only a node that announces its own departure has handed off its data. A restored node that learns
        // of its earlier departure has not handed off the writes that it accepted since the restore.
        let leaving = self.hosts.get(&host).and_then(|host| host.member()?.core.leaving_status());
        if leaving == Some(LeavingStatus::Announcing)
            && previous.membership.contains(local_node)
            && !self.ledger.forced_removals.contains(&(local_node, local_node))
        {
            self.record_handoff(host);
        }
        self.check_removals(host, &previously_removed, previous, current);
        self.check_pruned_members(host, &previously_removed, previous, current);
        self.check_additions(host, previous, current);
    }

    /// Checks that a majority promised each eviction that this node has just carried out.
    fn check_removals(
        &mut self,
        host: HostId,
        previously_removed: &BTreeSet<NodeId>,
        previous: &Meta,
        current: &Meta,
    ) {
        for (removed, removal) in current.membership.removed() {
            // Neither a voluntary leave nor a forced eviction needs promises.
            let needs_promises =
                removed != current.node && !self.ledger.forced_removals.contains(&(current.node, removed));
            // A restored node can learn again of an eviction that it carried out earlier. That eviction was
            // already checked.
            let is_new = previous.membership.contains(removed) && !previously_removed.contains(&removed);
            // A node whose addition arrives at or below the watermark is removed without promises
            // (`Rule::RemoveLateAdditions`).
            let is_late = |meta: &Meta| {
                let add = meta.membership.addition(removed);
                add.is_some_and(|add| add.added_at <= current.stability.watermark)
            };
            let is_new = is_new && (is_late(previous) || !is_late(current));
            if is_new && removal.removed_by == current.node && needs_promises {
                let result = self.verify_promises(previous, removed);
                self.record_check("roster", result.map_err(|reason| format!("{host} {reason}")));
            }
        }
    }

    /// Checks that every member whose id was garbage-collected from the membership had been removed by some
    /// node.
    fn check_pruned_members(
        &mut self,
        host: HostId,
        removed: &BTreeSet<NodeId>,
        previous: &Meta,
        current: &Meta,
    ) {
        let pruned = previous.membership.members().filter(|id| current.membership.addition(*id).is_none());
        let inferred_removals = current
            .membership
            .removed()
            .filter(|(_, removal)| removal.removed_by == GC_SENTINEL)
            .map(|(id, _)| id);
        let result = match pruned.chain(inferred_removals).find(|id| !removed.contains(id)) {
            None => Ok(()),
            Some(node) => Err(format!("{host} dropped {node} from its membership, but no node removed it")),
        };
        self.record_check("roster", result);
    }

    /// Checks that the members that this node has just admitted have unique names.
    fn check_additions(&mut self, host: HostId, previous: &Meta, current: &Meta) {
        let is_new = |id: &NodeId| previous.membership.addition(*id).is_none();
        let grew = current.membership.id_count() > previous.membership.id_count();
        for added in current.membership.members().filter(|id| grew && is_new(id)) {
            let Some(add) = current.membership.addition(added).filter(|add| add.introducer == current.node)
            else {
                continue;
            };
            // A restored node can learn again of a member that it admitted earlier. That addition was already
            // checked.
            if !self.ledger.admitted.insert((current.cluster, added)) {
                continue;
            }
            // One update can contain both an addition and the removal that freed the name.
            let namesake =
                current.membership.all_by_name(&add.name).into_iter().find(|other| *other != added);
            let result = namesake.map_or(Ok(()), |other| {
                Err(format!("{host} admitted {added} under the name {}, which {other} uses", add.name))
            });
            self.record_check("roster", result);
        }
    }

    /// Allows deleted values to reappear if this node stopped being behind while all of its peers still were.
    /// No member then knows which tombstones were collected, so they merge all of their data.
    fn record_all_behind(&mut self, previous: &Meta, current: &Meta) {
        let is_caught_up_peer = |meta: Rc<Meta>| {
            let is_peer = meta.cluster == current.cluster && meta.node != current.node;
            is_peer && meta.caught_up && current.membership.contains(meta.node)
        };
        if current.caught_up
            && !previous.caught_up
            && !self.hosts.values().filter_map(Host::stored_meta).any(is_caught_up_peer)
        {
            self.ledger.allow_resurrection(current.cluster);
        }
    }

    /// Checks that a membership version always identifies the same set of members.
    fn check_membership_version(&mut self, host: HostId, current: &Meta) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        // This reads the core's current state, because the persisted metadata can be slightly older.
        let (version, membership) = (member.core.membership_version(), &member.core.meta().membership);
        let fingerprint = (version, membership.id_count(), membership.removed().count());
        if self.ledger.last_checked_version.insert(host, fingerprint) == Some(fingerprint) {
            return;
        }
        let member_set = membership.version();
        let recorded =
            *self.ledger.member_sets_by_version.entry((current.cluster, version)).or_insert(member_set);
        let result = if recorded == member_set {
            Ok(())
        } else {
            Err(format!(
                "{host} and another node use the same membership version for different sets of members, so \
                 each misinterprets the other's publications"
            ))
        };
        self.record_check("roster", result);
    }

    fn verify_promises(&self, previous: &Meta, target: NodeId) -> Result<(), String> {
        let members: BTreeSet<NodeId> = previous.membership.members().collect();
        let has_promised = |id: &NodeId| self.ledger.promises.contains(&(*id, target, previous.node));
        let promisers = members.iter().filter(|id| has_promised(id)).count();
        let needed = members.len() / 2 + 1;
        let watermark = previous.stability.watermark;
        let is_established =
            |id: &&NodeId| previous.membership.addition(**id).is_some_and(|add| add.added_at <= watermark);
        let established: Vec<&NodeId> = members.iter().filter(is_established).collect();
        let established_promisers = established.iter().filter(|id| has_promised(id)).count();
        // An addition can be known to all members before the watermark passes it.
        let is_known_to_all = |id: &&NodeId| {
            members.iter().all(|member| self.ledger.known_member_pairs.contains(&(*member, **id)))
        };
        let known_to_all: Vec<&NodeId> = members.iter().filter(is_known_to_all).collect();
        let has_known_majority =
            known_to_all.iter().filter(|id| has_promised(id)).count() > known_to_all.len() / 2;
        if promisers >= needed
            && !established.is_empty()
            && established_promisers <= established.len() / 2
            && !has_known_majority
        {
            return Err(format!(
                "removed {target} with promises from only {established_promisers} of the {} established members",
                established.len()
            ));
        }
        if promisers >= needed {
            return Ok(());
        }
        Err(format!(
            "removed {target} with {promisers} promises, but {needed} of {} are needed",
            members.len()
        ))
    }
}
