//! Differences between memberships, which let members exchange only the records that changed.

use std::collections::{BTreeMap, BTreeSet};

use model::{Hlc, NodeId};

use super::{GC_SENTINEL, Membership, MembershipChange};

impl Membership {
    /// Returns a partial membership with all records of the given IDs.
    ///
    /// The result omits the *GC cutoff*, which is stored under the ID `GC_SENTINEL`. The cutoff is a
    /// timestamp that replaces old removal records. If a node joined before the cutoff and the membership has
    /// no record of it, the node counts as removed. If the subset had a cutoff, the receiver would treat the
    /// omitted members as removed.
    pub fn subset(&self, ids: &BTreeSet<NodeId>) -> Self {
        fn select<T: Clone>(map: &BTreeMap<NodeId, T>, ids: &BTreeSet<NodeId>) -> BTreeMap<NodeId, T> {
            let ids = ids.iter().filter(|id| **id != GC_SENTINEL);
            ids.filter_map(|id| Some((*id, map.get(id)?.clone()))).collect()
        }
        Self {
            adds: select(&self.adds, ids),
            removes: select(&self.removes, ids),
            contacts: select(&self.contacts, ids),
            leaving: select(&self.leaving, ids),
        }
    }

    /// Returns the IDs whose records differ from those in `before`, which must be an earlier state of this
    /// membership.
    pub fn changed_ids(&self, before: &Self) -> BTreeSet<NodeId> {
        let mut ids = ids_with_changed_values(&self.adds, &before.adds);
        ids.append(&mut ids_with_changed_values(&self.removes, &before.removes));
        ids.append(&mut ids_with_changed_values(&self.contacts, &before.contacts));
        ids.append(&mut ids_with_changed_values(&self.leaving, &before.leaving));
        ids
    }

    /// Returns the change that merging `other` would cause, without applying it.
    pub fn preview_merge(&self, other: &Self) -> MembershipChange {
        // With a GC cutoff, a merge can also drop records, so try the merge on a copy.
        if self.gc_cutoff().max(other.gc_cutoff()) > Hlc::ZERO {
            // If the merge fails, report a change, so that the caller attempts the merge and sees the error.
            return self
                .clone()
                .merge(other)
                .unwrap_or(MembershipChange { members_changed: true, contacts_changed: false });
        }
        let is_not_removed = |id: &NodeId| !self.removes.contains_key(id);
        // `incoming_wins` is `None` if this membership has no record for the ID. The merge would then add
        // one.
        let would_change = |incoming_wins: Option<bool>| incoming_wins.unwrap_or(true);
        // If two additions, removals or leave times conflict, the smaller one wins. If two contact records (a
        // member's addresses) conflict, the greater one wins.
        let adds_would_change = other
            .adds
            .iter()
            .any(|(id, addition)| would_change(self.adds.get(id).map(|existing| existing > addition)));
        let removes_would_change = other
            .removes
            .iter()
            .any(|(id, removal)| would_change(self.removes.get(id).map(|existing| existing > removal)));
        let leaving_would_change = other.leaving.iter().any(|(id, since)| {
            is_not_removed(id) && would_change(self.leaving.get(id).map(|existing| existing > since))
        });
        let contacts_would_change = other.contacts.iter().any(|(id, contact)| {
            is_not_removed(id) && would_change(self.contacts.get(id).map(|existing| existing < contact))
        });
        MembershipChange {
            members_changed: adds_would_change || removes_would_change || leaving_would_change,
            contacts_changed: contacts_would_change,
        }
    }
}

/// Returns the IDs in `current` that `before` lacks or maps to a different value.
fn ids_with_changed_values<T: PartialEq>(
    current: &BTreeMap<NodeId, T>,
    before: &BTreeMap<NodeId, T>,
) -> BTreeSet<NodeId> {
    current.iter().filter(|(id, value)| before.get(id) != Some(value)).map(|(id, _)| *id).collect()
}
