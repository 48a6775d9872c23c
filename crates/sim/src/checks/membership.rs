//! A member is removed only by the promises of more than half of the members, each on a disk; and a name is given to one
//! member at a time, as far as its introducer can see.

use std::collections::BTreeSet;
use std::rc::Rc;

use gossip::core::LeavingStatus;
use gossip::membership::GC_SENTINEL;
use gossip::meta::Meta;
use model::NodeId;

use crate::host::{Host, HostId};
use crate::world::World;

impl World {
    /// A host has put its record on disk, over the one before.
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
        // One that was put back to before that, and hears of it, has handed over nothing of what it wrote since.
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

    /// Who was removed was promised to be, by more than half.
    fn check_removals(
        &mut self,
        host: HostId,
        previously_removed: &BTreeSet<NodeId>,
        previous: &Meta,
        current: &Meta,
    ) {
        for (removed, removal) in current.membership.removed() {
            // Who leaves needs nobody's promise, and whom an operator removes by force neither.
            let needs_promises =
                removed != current.node && !self.ledger.forced_removals.contains(&(current.node, removed));
            // One that it had removed before its disk was put back, and hears of again, was looked at then.
            let is_new = previous.membership.contains(removed) && !previously_removed.contains(&removed);
            // Who turns out to have been let in too late is removed at once (H32).
            let is_late = |meta: &Meta| {
                let add = meta.membership.addition(removed);
                add.is_some_and(|add| add.at <= current.stability.watermark)
            };
            let is_new = is_new && (is_late(previous) || !is_late(current));
            if is_new && removal.removed_by == current.node && needs_promises {
                let result = self.verify_promises(previous, removed);
                self.record_check("roster", result.map_err(|reason| format!("{host} {reason}")));
            }
        }
    }

    /// Who is forgotten was removed, by somebody.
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
            Some(node) => Err(format!("{host} has forgotten {node}, whom nobody has removed")),
        };
        self.record_check("roster", result);
    }

    /// A name is given to one. Adds only come.
    fn check_additions(&mut self, host: HostId, previous: &Meta, current: &Meta) {
        let is_new = |id: &NodeId| previous.membership.addition(*id).is_none();
        let grew = current.membership.id_count() > previous.membership.id_count();
        for added in current.membership.members().filter(|id| grew && is_new(id)) {
            let Some(add) = current.membership.addition(added).filter(|add| add.introducer == current.node)
            else {
                continue;
            };
            // One that it had let in before its disk was put back, and hears of again, was looked at then.
            if !self.ledger.admitted.insert((current.cluster, added)) {
                continue;
            }
            // An addition and the removal that made room for it may be in one record.
            let namesake =
                current.membership.all_by_name(&add.name).into_iter().find(|other| *other != added);
            let result = namesake.map_or(Ok(()), |other| {
                Err(format!("{host} let {added} in under the name {}, which {other} has", add.name))
            });
            self.record_check("roster", result);
        }
    }

    /// Where no member knows what the others have forgotten, they go on with what they hold together.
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

    /// A version names one set of members: what two publish under one version is of the same members.
    fn check_membership_version(&mut self, host: HostId, current: &Meta) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        // Of the core as it is: a record may be of a moment before.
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
                "{host} calls its roster by the version by which another member calls one of other members: what one \
                 publishes the other takes for its own members'"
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
            |id: &&NodeId| previous.membership.addition(**id).is_some_and(|add| add.at <= watermark);
        let established: Vec<&NodeId> = members.iter().filter(is_established).collect();
        let established_promisers = established.iter().filter(|id| has_promised(id)).count();
        // The watermark may not have passed yet what all know.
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
                "removed {target} by the promises of {established_promisers} of the {} members whose additions everybody knows",
                established.len()
            ));
        }
        if promisers >= needed {
            return Ok(());
        }
        Err(format!(
            "removed {target} by {promisers} promises, where {needed} of {} are needed",
            members.len()
        ))
    }
}
