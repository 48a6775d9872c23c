//! Garbage-collects the addition and removal records of removed node IDs, so that a cluster can replace
//! machines indefinitely without reaching `IDS_MAX`, the limit on IDs in a membership. An ID whose records
//! have been dropped is called *collected*.
//!
//! A single *cutoff* time replaces those records. The cutoff advances only after every member has learned of
//! all IDs that were added up to that time (`Rule::CollectRemovedMembers`). So if a membership lacks such an
//! ID, the ID cannot be new and must have been removed. This has two consequences:
//!
//! * A node ignores an unknown ID that was added at or before the node's own cutoff.
//! * If a peer's membership lacks a member that was added at or before the peer's cutoff, a node that
//!   receives the peer's membership removes that member.
//!
//! The cutoff is stored as the addition and removal of `GC_SENTINEL`, so the encoding needs no extra field.
//!
//! Only a full membership may carry the cutoff. A subset with a cutoff would remove every member that it
//! omits.

use model::{Hlc, NodeId};

use super::{Addition, Membership, MembershipChange, Removal};

/// The reserved ID under which the garbage collection cutoff is stored. No node has this ID.
pub const GC_SENTINEL: NodeId = NodeId(u64::MAX);

/// The name of `GC_SENTINEL`. Once a node's removal record has been collected, it is no longer known who
/// removed the node. Operators then see this name in place of the remover's.
const GC_SENTINEL_NAME: &str = "others";

impl Membership {
    /// Returns the time up to which removed IDs have been collected, or [`Hlc::ZERO`] if none have.
    pub fn gc_cutoff(&self) -> Hlc {
        self.adds.get(&GC_SENTINEL).map_or(Hlc::ZERO, |addition| addition.added_at)
    }

    /// Returns whether `addition` belongs to a removed ID that this membership has already collected: the
    /// addition is at or before the cutoff, and this membership has no such addition for `id`.
    pub fn has_collected(&self, id: NodeId, addition: &Addition) -> bool {
        let cutoff = self.gc_cutoff();
        cutoff > Hlc::ZERO
            && addition.added_at <= cutoff
            && self.adds.get(&id).is_none_or(|existing| existing.added_at > cutoff)
    }

    /// Counts the IDs that were both added and removed at or before `cutoff`. Also returns the lowest cutoff
    /// that would collect all of them.
    pub fn collectable_count_and_cutoff(&self, cutoff: Hlc) -> (usize, Hlc) {
        let collectable = self.removals().filter(|(id, removal)| self.is_collectable(*id, *removal, cutoff));
        collectable.fold((0, Hlc::ZERO), |(count, latest), (id, removal)| {
            let added_at = self.adds.get(&id).map_or(Hlc::ZERO, |addition| addition.added_at);
            (count + 1, latest.max(removal.removed_at).max(added_at))
        })
    }

    /// Returns the membership to send to node `id`, which may have been removed. `remote` is that node's own
    /// membership.
    ///
    /// If `id` has been collected, the result includes its addition and removal records again. A removed node
    /// keeps its own records, so its membership would otherwise never equal the one that it receives.
    pub fn for_removed_node(&self, id: NodeId, remote: &Self) -> Self {
        let mut membership = self.clone();
        if let Some(addition) = remote.adds.get(&id).filter(|addition| self.has_collected(id, addition)) {
            let removal = Removal { removed_at: self.gc_cutoff(), removed_by: GC_SENTINEL };
            membership.adds.insert(id, addition.clone());
            membership.removes.insert(id, remote.removal(id).unwrap_or(removal));
        }
        membership
    }

    /// Collects the IDs that were added and removed at or before `cutoff`, except for `local_id`. Every
    /// member must already know all additions up to `cutoff`.
    pub fn collect_removed(&mut self, cutoff: Hlc, local_id: NodeId) {
        self.raise_gc_cutoff(cutoff);
        self.prune_collected(local_id);
    }

    fn raise_gc_cutoff(&mut self, cutoff: Hlc) {
        if cutoff > self.gc_cutoff() {
            self.adds.insert(
                GC_SENTINEL,
                Addition { added_at: cutoff, introducer: GC_SENTINEL, name: GC_SENTINEL_NAME.to_owned() },
            );
            self.removes.insert(GC_SENTINEL, Removal { removed_at: cutoff, removed_by: GC_SENTINEL });
        }
    }

    fn is_collectable(&self, id: NodeId, removal: Removal, cutoff: Hlc) -> bool {
        removal.removed_at <= cutoff && self.adds.get(&id).is_some_and(|addition| addition.added_at <= cutoff)
    }

    /// Drops the records of IDs that the cutoff covers. A removed node keeps the record of its own removal.
    pub(super) fn prune_collected(&mut self, local_id: NodeId) {
        let cutoff = self.gc_cutoff();
        if cutoff == Hlc::ZERO {
            return;
        }
        let should_drop =
            |(id, removal): &(NodeId, Removal)| *id != local_id && self.is_collectable(*id, *removal, cutoff);
        let collected: Vec<NodeId> = self.removals().filter(should_drop).map(|(id, _)| id).collect();
        for id in collected {
            self.adds.remove(&id);
            self.removes.remove(&id);
        }
    }

    /// Removes the members that `other` has collected, and raises the local cutoff to the cutoff of `other`.
    pub(super) fn apply_remote_gc(&mut self, other: &Self) -> MembershipChange {
        let cutoff = other.gc_cutoff();
        let cutoff_rises = cutoff > self.gc_cutoff();
        let collected: Vec<NodeId> = self
            .adds
            .iter()
            .filter(|(id, addition)| other.has_collected(**id, addition))
            .map(|(id, _)| *id)
            .collect();
        let mut change = MembershipChange { members_changed: cutoff_rises, contacts_changed: false };
        for id in collected {
            let removal_change =
                self.remove(id, Removal { removed_at: cutoff, removed_by: GC_SENTINEL }).unwrap_or_default();
            change.members_changed |= removal_change.members_changed;
            change.contacts_changed |= removal_change.contacts_changed;
        }
        self.raise_gc_cutoff(cutoff);
        change
    }

    /// Returns a copy of `other` without its cutoff and without the IDs that this membership has collected.
    pub(super) fn copy_without_collected_ids(&self, other: &Self) -> Self {
        let mut stripped = other.clone();
        for (id, addition) in &other.adds {
            if *id == GC_SENTINEL || self.has_collected(*id, addition) {
                stripped.adds.remove(id);
                stripped.removes.remove(id);
                stripped.contacts.remove(id);
                stripped.leaving.remove(id);
            }
        }
        stripped
    }
}
