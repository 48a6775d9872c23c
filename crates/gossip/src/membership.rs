//! The cluster's membership: a replicated two-phase set of added and removed node IDs, plus each member's
//! addresses.
//!
//! [`Membership::merge`] is commutative, associative and idempotent, so members converge regardless of the
//! order in which they exchange memberships. A removed ID can never be added again. The membership keeps the
//! ID's addition and removal records until [`Membership::collect_removed`] garbage-collects them. Members
//! compare memberships by their *version*, [`Membership::member_set_hash`]. It is a hash because a counter
//! would not distinguish two concurrent admissions (`Rule::MembershipVersionIsHash`). A `Rule` is a safety
//! rule that only the simulator can disable.
//!
//! The member that admits a node is called the node's *introducer*. An introducer enforces unique names only
//! within its own membership, so two partitioned introducers can add different IDs under one name. Both nodes
//! remain members, because dropping one could lose acknowledged writes. Until an operator removes one,
//! [`Membership::by_name`] returns the older addition (by time, then ID), and [`Membership::display_name`]
//! appends an ID prefix to both names.
//!
//! Membership is independent of liveness: a node that is down or leaving is still a member. A leaving member
//! has a marker, which stays until the member is removed. The marker is part of the version, so two members
//! agree on which nodes are leaving before they exchange data. Otherwise two leaving nodes could hand their
//! data over to each other and both exit (`Rule::NoHandOverToLeavingNode`).

mod delta;
mod gc;
#[cfg(test)]
mod tests;
mod validation;
mod version;

use std::collections::BTreeMap;

use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::gc::GC_SENTINEL;
use self::validation::MembershipRepr;
pub use self::validation::{
    ADDRESS_BYTES_MAX, NAME_BYTES_MAX, check_address, check_http_address, check_name,
};
pub use self::version::MembershipVersion;

/// An introducer admits no more nodes once the membership has this many IDs, including removed ones.
pub const IDS_MAX: usize = 1_024;

/// The maximum number of IDs in a received or merged membership. It exceeds [`IDS_MAX`] because partitioned
/// introducers may each reach that limit, and their memberships must still merge.
pub const IDS_HARD_MAX: usize = 4 * IDS_MAX;

/// The error returned when a membership or a change to it is invalid. A failed change has no effect.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum MembershipError {
    /// The name is not 1 to 63 characters from `a-z A-Z 0-9 - _ .`.
    #[error("invalid node name {0:?}: use 1 to {NAME_BYTES_MAX} of the characters a-z A-Z 0-9 - _ .")]
    Name(String),
    /// The address is not `host:port`, or is longer than 255 bytes.
    #[error("invalid address {0:?}: expected host:port, at most {ADDRESS_BYTES_MAX} bytes")]
    Address(String),
    /// The ID has been removed and cannot be added again.
    #[error("node {0} was removed from the cluster and can never be a member again")]
    Removed(NodeId),
    /// The ID does not belong to a member.
    #[error("node {0} is not in the membership")]
    Unknown(NodeId),
    /// The membership would exceed this number of IDs.
    #[error("a membership can contain at most {0} ids, including removed ones")]
    Full(usize),
}

/// The record of a node's admission to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Addition {
    /// The time of the admission, on the introducer's clock. The introducer persists it before responding.
    /// The new member starts its clock above this time (`Rule::ClockStartsAboveWatermark`).
    pub added_at: Hlc,
    /// The member that admitted the node. The *founder*, which created the cluster, is its own introducer.
    pub introducer: NodeId,
    /// The node's human-readable name. See [`check_name`].
    pub name: String,
}

/// The record of a node's permanent removal from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Removal {
    /// The time of the removal, on the clock of `removed_by`.
    pub removed_at: Hlc,
    /// The member that removed the node, or the node itself if it left voluntarily.
    pub removed_by: NodeId,
}

/// A member's *contact record*, or *contact* for short: its addresses and the time of their last update. The
/// introducer creates the first record. After that, only the member updates it, with a timestamp from its own
/// clock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContactRecord {
    /// The time of the update. The contact with the greater stamp wins a merge.
    pub stamp: Hlc,
    /// The `host:port` for messages between members (TCP) and heartbeats (UDP).
    pub gossip: String,
    /// The `host:port` of the HTTP API.
    pub http: String,
}

impl ContactRecord {
    /// Returns whether both contacts have the same addresses, ignoring their stamps.
    pub fn has_same_addresses(&self, other: &Self) -> bool {
        (&self.gossip, &self.http) == (&other.gossip, &other.http)
    }
}

/// The parts of a membership that a merge or an update changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    /// Whether the additions, removals or leaving markers changed. If so, `Membership::member_set_hash`
    /// changed too.
    pub members_changed: bool,
    /// Whether the contact records changed. If so, `Membership::contacts_version` changed too.
    pub contacts_changed: bool,
}

impl MembershipChange {
    /// Returns whether anything changed, in which case the membership must be persisted.
    pub fn has_changes(self) -> bool {
        self.members_changed || self.contacts_changed
    }
}

/// The replicated set of members. Every instance, including a decoded one, satisfies
/// [`Membership::validate`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "MembershipRepr")]
pub struct Membership {
    adds: BTreeMap<NodeId, Addition>,
    removes: BTreeMap<NodeId, Removal>,
    contacts: BTreeMap<NodeId, ContactRecord>,
    /// The members that are leaving, each with the time (on its own clock) at which it started to leave.
    leaving: BTreeMap<NodeId, Hlc>,
}

impl Membership {
    /// Creates the membership of a new cluster. The founder is its only member and is added at
    /// `contact.stamp`.
    ///
    /// # Errors
    /// Returns the errors of [`Membership::add`] and [`Membership::set_contact`].
    pub fn with_founder(id: NodeId, name: &str, contact: ContactRecord) -> Result<Self, MembershipError> {
        let mut membership = Self::default();
        membership.add(id, Addition { added_at: contact.stamp, introducer: id, name: name.to_owned() })?;
        membership.set_contact(id, contact)?;
        Ok(membership)
    }

    /// Adds a member. If the ID was already added, the earlier addition is kept.
    ///
    /// # Errors
    /// Returns an error if the name is invalid, the ID was removed, or the membership already has [`IDS_MAX`]
    /// IDs.
    pub fn add(&mut self, id: NodeId, addition: Addition) -> Result<MembershipChange, MembershipError> {
        check_name(&addition.name)?;
        // `GC_SENTINEL` is reserved: its entry in `removes` stores the cutoff of garbage collection.
        if self.removes.contains_key(&id) || id == GC_SENTINEL {
            return Err(MembershipError::Removed(id));
        }
        if self.adds.len() >= IDS_MAX && !self.adds.contains_key(&id) {
            return Err(MembershipError::Full(IDS_MAX));
        }
        Ok(MembershipChange {
            members_changed: merge_addition(&mut self.adds, id, &addition),
            contacts_changed: false,
        })
    }

    /// Permanently removes a member and drops its contact. If it was already removed, the earlier removal is
    /// kept.
    ///
    /// # Errors
    /// Returns [`MembershipError::Unknown`] if the ID was never added.
    pub fn remove(&mut self, id: NodeId, removal: Removal) -> Result<MembershipChange, MembershipError> {
        if !self.adds.contains_key(&id) {
            return Err(MembershipError::Unknown(id));
        }
        let members_changed = merge_removal(&mut self.removes, id, removal);
        let contacts_changed = self.contacts.remove(&id).is_some();
        self.leaving.remove(&id);
        Ok(MembershipChange { members_changed, contacts_changed })
    }

    /// Marks a member as leaving. If it is already marked, the earlier time is kept.
    ///
    /// # Errors
    /// Returns [`MembershipError::Unknown`] if the ID is not a member.
    pub fn mark_leaving(&mut self, id: NodeId, since: Hlc) -> Result<MembershipChange, MembershipError> {
        if !self.contains(id) {
            return Err(MembershipError::Unknown(id));
        }
        Ok(MembershipChange {
            members_changed: merge_leaving_marker(&mut self.leaving, id, since),
            contacts_changed: false,
        })
    }

    /// Updates a member's contact if `contact` is newer than the stored one.
    ///
    /// # Errors
    /// Returns an error if an address is invalid or the ID is not a member.
    pub fn set_contact(
        &mut self,
        id: NodeId,
        contact: ContactRecord,
    ) -> Result<MembershipChange, MembershipError> {
        check_address(&contact.gossip)?;
        check_http_address(&contact.http)?;
        if !self.contains(id) {
            return Err(MembershipError::Unknown(id));
        }
        Ok(MembershipChange {
            members_changed: false,
            contacts_changed: merge_contact(&mut self.contacts, id, &contact),
        })
    }

    /// Merges another membership into this one.
    ///
    /// # Errors
    /// Returns [`MembershipError::Full`] if the result would have more than [`IDS_HARD_MAX`] IDs.
    pub fn merge(&mut self, other: &Self) -> Result<MembershipChange, MembershipError> {
        // Pass an ID that no node has, so that no removal record is exempt from garbage collection.
        self.merge_keeping_own_removal(GC_SENTINEL, other)
    }

    /// Like [`Membership::merge`], but keeps the removal record of `local_id` even if other members have
    /// garbage-collected that record. A removed node therefore remembers its own removal.
    pub fn merge_keeping_own_removal(
        &mut self,
        local_id: NodeId,
        other: &Self,
    ) -> Result<MembershipChange, MembershipError> {
        // `gc_cutoff` is the time up to which removed IDs have been garbage-collected. It is zero until the
        // first collection.
        if self.gc_cutoff().max(other.gc_cutoff()) == Hlc::ZERO {
            return self.merge_records(other);
        }
        let other_uncollected = self.copy_without_collected_ids(other);
        let mut merged = self.clone();
        let gc_change = merged.apply_remote_gc(other);
        let records_change = merged.merge_records(&other_uncollected)?;
        merged.prune_collected(local_id);
        *self = merged;
        Ok(MembershipChange {
            members_changed: gc_change.members_changed || records_change.members_changed,
            contacts_changed: gc_change.contacts_changed || records_change.contacts_changed,
        })
    }

    /// Merges the records of `other` without applying any garbage collection cutoff.
    fn merge_records(&mut self, other: &Self) -> Result<MembershipChange, MembershipError> {
        let new_id_count = other.adds.keys().filter(|id| !self.adds.contains_key(id)).count();
        if self.adds.len() + new_id_count > IDS_HARD_MAX {
            return Err(MembershipError::Full(IDS_HARD_MAX));
        }
        let mut change = MembershipChange::default();
        for (id, addition) in &other.adds {
            change.members_changed |= merge_addition(&mut self.adds, *id, addition);
        }
        for (id, removal) in &other.removes {
            change.members_changed |= merge_removal(&mut self.removes, *id, *removal);
            change.contacts_changed |= self.contacts.remove(id).is_some();
            self.leaving.remove(id);
        }
        for (id, since) in &other.leaving {
            if !self.removes.contains_key(id) {
                change.members_changed |= merge_leaving_marker(&mut self.leaving, *id, *since);
            }
        }
        for (id, contact) in &other.contacts {
            if !self.removes.contains_key(id) {
                change.contacts_changed |= merge_contact(&mut self.contacts, *id, contact);
            }
        }
        Ok(change)
    }

    /// Returns the IDs that were added and not removed, in ascending order.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.member_additions().map(|(id, _)| id)
    }

    /// Returns each member's ID and addition, sorted by ID.
    pub fn member_additions(&self) -> impl Iterator<Item = (NodeId, &Addition)> {
        // The removed IDs are a subset in the same order, so none needs a lookup.
        let mut removed = self.removes.keys().peekable();
        let adds = self.adds.iter().filter(move |(id, _)| removed.next_if_eq(id).is_none());
        adds.map(|(id, addition)| (*id, addition))
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        // Every removed ID was added.
        self.adds.len() - self.removes.len()
    }

    /// Returns the number of IDs, including removed ones.
    pub fn id_count(&self) -> usize {
        self.adds.len()
    }

    /// Returns whether there are no members, as is the case before a node has joined.
    pub fn is_empty(&self) -> bool {
        self.members().next().is_none()
    }

    /// Returns whether `id` is a current member.
    pub fn contains(&self, id: NodeId) -> bool {
        self.adds.contains_key(&id) && !self.removes.contains_key(&id)
    }

    pub fn is_leaving(&self, id: NodeId) -> bool {
        self.leaving.contains_key(&id)
    }

    pub fn removal(&self, id: NodeId) -> Option<Removal> {
        self.removes.get(&id).copied()
    }

    /// Returns the addition of `id`, even if the node has since been removed.
    pub fn addition(&self, id: NodeId) -> Option<&Addition> {
        self.adds.get(&id)
    }

    /// Returns the additions that have not been garbage collected, including those of removed nodes, sorted by ID.
    pub fn additions(&self) -> impl Iterator<Item = (NodeId, &Addition)> {
        self.adds.iter().filter(|(id, _)| **id != GC_SENTINEL).map(|(id, addition)| (*id, addition))
    }

    /// Returns the removals that have not been garbage collected, sorted by ID.
    pub fn removals(&self) -> impl Iterator<Item = (NodeId, Removal)> {
        self.removes.iter().filter(|(id, _)| **id != GC_SENTINEL).map(|(id, removal)| (*id, *removal))
    }

    /// Returns whether `id` has a removal record, or may have had one that was garbage-collected.
    pub fn may_have_been_removed(&self, id: NodeId) -> bool {
        self.removes.contains_key(&id) || (!self.adds.contains_key(&id) && self.gc_cutoff() > Hlc::ZERO)
    }

    pub fn contact(&self, id: NodeId) -> Option<&ContactRecord> {
        self.contacts.get(&id)
    }

    /// Returns the name of `id`, even if the node has since been removed.
    pub fn name(&self, id: NodeId) -> Option<&str> {
        self.adds.get(&id).map(|addition| addition.name.as_str())
    }

    /// Returns the member with the given name. If several members share it, returns the one that was added
    /// first.
    pub fn by_name(&self, name: &str) -> Option<NodeId> {
        self.all_by_name(name).into_iter().next()
    }

    /// Returns all members with the given name, in the order in which they were added.
    pub fn all_by_name(&self, name: &str) -> Vec<NodeId> {
        let mut matches: Vec<(Hlc, NodeId)> = self
            .adds
            .iter()
            .filter(|(id, addition)| addition.name == name && !self.removes.contains_key(id))
            .map(|(id, addition)| (addition.added_at, *id))
            .collect();
        matches.sort_unstable();
        matches.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the name to display for `id`. If several members share the name, `#` and the first eight
    /// digits of the ID are appended. An unknown node is displayed as its ID.
    pub fn display_name(&self, id: NodeId) -> String {
        let Some(name) = self.name(id) else { return id.to_string() };
        let mut others = self.members().filter(|other| *other != id);
        let is_ambiguous = self.contains(id) && others.any(|other| self.name(other) == Some(name));
        if is_ambiguous { disambiguate_name(name, id) } else { name.to_owned() }
    }

    /// Returns each member's ID and display name, sorted by ID.
    pub fn display_names(&self) -> Vec<(NodeId, String)> {
        let ids_and_names = || self.members().filter_map(|id| Some((id, self.name(id)?)));
        let mut name_counts: BTreeMap<&str, usize> = BTreeMap::new();
        ids_and_names().for_each(|(_, name)| *name_counts.entry(name).or_default() += 1);
        let display = |(id, name): (NodeId, &str)| {
            let is_ambiguous = name_counts.get(name).is_some_and(|count| *count > 1);
            (id, if is_ambiguous { disambiguate_name(name, id) } else { name.to_owned() })
        };
        ids_and_names().map(display).collect()
    }
}

/// Appends an ID prefix to a name that several members share.
fn disambiguate_name(name: &str, id: NodeId) -> String {
    let digits = id.to_string();
    format!("{name}#{}", digits.get(..8).unwrap_or(&digits))
}

/// Keeps the earlier addition and returns whether the map changed.
///
/// Two introducers can admit the same node, and the node may learn of only one addition. It starts its clock
/// from the time of that addition. So only the earlier addition is certain to precede all of the node's
/// timestamps.
fn merge_addition(adds: &mut BTreeMap<NodeId, Addition>, id: NodeId, addition: &Addition) -> bool {
    match adds.get(&id) {
        Some(existing) if existing <= addition => false,
        _ => {
            adds.insert(id, addition.clone());
            true
        }
    }
}

/// Keeps the earlier removal and returns whether the map changed.
fn merge_removal(removes: &mut BTreeMap<NodeId, Removal>, id: NodeId, removal: Removal) -> bool {
    match removes.get(&id) {
        Some(existing) if *existing <= removal => false,
        _ => {
            removes.insert(id, removal);
            true
        }
    }
}

/// Keeps the earlier time and returns whether the map changed.
fn merge_leaving_marker(leaving: &mut BTreeMap<NodeId, Hlc>, id: NodeId, since: Hlc) -> bool {
    match leaving.get(&id) {
        Some(existing) if *existing <= since => false,
        _ => {
            leaving.insert(id, since);
            true
        }
    }
}

/// Keeps the newer contact and returns whether the map changed. Equal stamps should not occur; if they do,
/// the addresses break the tie.
fn merge_contact(
    contacts: &mut BTreeMap<NodeId, ContactRecord>,
    id: NodeId,
    contact: &ContactRecord,
) -> bool {
    match contacts.get(&id) {
        Some(existing) if existing >= contact => false,
        _ => {
            contacts.insert(id, contact.clone());
            true
        }
    }
}
