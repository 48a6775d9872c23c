//! The cluster's membership: a replicated two-phase set of added and removed node IDs, plus each member's
//! addresses.
//!
//! [`Membership::merge`] is commutative, associative and idempotent, so members converge regardless of the
//! order in which they exchange memberships. A removed ID can never be added again. Its addition and removal
//! are kept until [`Membership::collect_removed`] replaces them with a cutoff time. Members compare
//! memberships by [`Membership::version`], which is a hash rather than a counter because two members can
//! admit nodes concurrently (`Rule::MembershipVersionIsHash`). The member that admits a node is called its
//! *introducer*.
//!
//! An introducer enforces unique names only within its own membership, so two partitioned introducers can add
//! different IDs under one name. Both nodes remain members, because dropping one could lose acknowledged
//! writes. Until an operator removes one, [`Membership::by_name`] returns the older addition (by time, then
//! ID), and [`Membership::display_name`] appends an ID prefix to both names.
//!
//! Membership is independent of liveness: a node that is down or leaving is still a member. A leaving member
//! has a marker that stays until its removal. The marker is part of the version, so two members agree on
//! which nodes are leaving before they exchange data (`Rule::NoHandOverToLeavingNode`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use blake3::Hasher;
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The maximum number of IDs, including removed ones, up to which an introducer admits new nodes.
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
    /// The introducer's timestamp at admission, which is durable on the introducer before the new member
    /// learns it. All of the new member's timestamps are greater (`Rule::ClockStartsAboveWatermark`).
    pub at: Hlc,
    /// The member that admitted the node. The founder is its own introducer.
    pub introducer: NodeId,
    /// The node's human-readable name. See [`check_name`].
    pub name: String,
}

/// The record of a node's permanent removal from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Removal {
    /// The time of the removal, on the clock of `removed_by`.
    pub at: Hlc,
    /// The member that removed the node, or the node itself if it left voluntarily.
    pub removed_by: NodeId,
}

/// A member's addresses. The introducer creates the first contact with the time of the addition. After that,
/// the member itself updates its contact and stamps it with its own clock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Contact {
    /// The time of the update. The contact with the greater stamp wins a merge.
    pub stamp: Hlc,
    /// The `host:port` for frames (TCP) and heartbeats (UDP).
    pub gossip: String,
    /// The `host:port` of the HTTP API.
    pub http: String,
}

impl Contact {
    /// Returns whether both contacts have the same addresses, ignoring their stamps.
    pub fn has_same_addresses(&self, other: &Self) -> bool {
        (&self.gossip, &self.http) == (&other.gossip, &other.http)
    }
}

/// A hash of a membership. Equal versions imply equal additions, removals and leaving markers. Contacts are
/// hashed separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MembershipVersion(pub [u8; 16]);

impl MembershipVersion {
    /// Returns the first 64 bits, which context tokens carry.
    pub fn short(self) -> u64 {
        (u128::from_be_bytes(self.0) >> 64) as u64
    }
}

impl fmt::Display for MembershipVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for MembershipVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MembershipVersion({self})")
    }
}

/// The parts of a membership that a merge or an update changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    /// Whether the additions, removals or leaving markers changed, and with them `Membership::version`.
    pub members: bool,
    /// Whether the contacts changed, and with them `Membership::contacts_version`.
    pub contacts: bool,
}

impl MembershipChange {
    /// Returns whether anything changed, in which case the membership must be persisted.
    pub fn any(self) -> bool {
        self.members || self.contacts
    }
}

/// The replicated set of members. Every instance, including a decoded one, satisfies
/// [`Membership::validate`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "MembershipRepr")]
pub struct Membership {
    adds: BTreeMap<NodeId, Addition>,
    removes: BTreeMap<NodeId, Removal>,
    contacts: BTreeMap<NodeId, Contact>,
    /// The members that are leaving, each with the time (on its own clock) at which it started to leave.
    leaving: BTreeMap<NodeId, Hlc>,
}

impl Membership {
    /// Creates the membership of a new cluster. The founder is its only member and is added at
    /// `contact.stamp`.
    ///
    /// # Errors
    /// Returns the errors of [`Membership::add`] and [`Membership::set_contact`].
    pub fn with_founder(id: NodeId, name: &str, contact: Contact) -> Result<Self, MembershipError> {
        let mut membership = Self::default();
        membership.add(id, Addition { at: contact.stamp, introducer: id, name: name.to_owned() })?;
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
        if self.removes.contains_key(&id) || id == GC_SENTINEL {
            return Err(MembershipError::Removed(id));
        }
        if self.adds.len() >= IDS_MAX && !self.adds.contains_key(&id) {
            return Err(MembershipError::Full(IDS_MAX));
        }
        Ok(MembershipChange { members: join_addition(&mut self.adds, id, &addition), contacts: false })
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
        let members = join_removal(&mut self.removes, id, removal);
        let contacts = self.contacts.remove(&id).is_some();
        self.leaving.remove(&id);
        Ok(MembershipChange { members, contacts })
    }

    /// Marks a member as leaving. If it is already marked, the earlier time is kept.
    ///
    /// # Errors
    /// Returns [`MembershipError::Unknown`] if the ID is not a member.
    pub fn mark_leaving(&mut self, id: NodeId, since: Hlc) -> Result<MembershipChange, MembershipError> {
        if !self.contains(id) {
            return Err(MembershipError::Unknown(id));
        }
        Ok(MembershipChange { members: join_leaving(&mut self.leaving, id, since), contacts: false })
    }

    /// Updates a member's contact if `contact` is newer than the stored one.
    ///
    /// # Errors
    /// Returns an error if an address is invalid or the ID is not a member.
    pub fn set_contact(&mut self, id: NodeId, contact: Contact) -> Result<MembershipChange, MembershipError> {
        check_address(&contact.gossip)?;
        check_http(&contact.http)?;
        if !self.contains(id) {
            return Err(MembershipError::Unknown(id));
        }
        Ok(MembershipChange { members: false, contacts: join_contact(&mut self.contacts, id, &contact) })
    }

    /// Merges another membership into this one.
    ///
    /// # Errors
    /// Returns [`MembershipError::Full`] if the result would have more than [`IDS_HARD_MAX`] IDs.
    pub fn merge(&mut self, other: &Self) -> Result<MembershipChange, MembershipError> {
        self.merge_as(GC_SENTINEL, other)
    }

    /// Like [`Membership::merge`], but keeps the removal of `local_id` even if other members have collected
    /// it, so that a removed node remembers its own removal.
    pub fn merge_as(&mut self, local_id: NodeId, other: &Self) -> Result<MembershipChange, MembershipError> {
        if self.gc_cutoff().max(other.gc_cutoff()) == Hlc::ZERO {
            return self.join(other);
        }
        let remote = self.without_collected(other);
        let mut merged = self.clone();
        let gc_change = merged.apply_remote_gc(other);
        let join_change = merged.join(&remote)?;
        merged.prune_collected(local_id);
        *self = merged;
        Ok(MembershipChange {
            members: gc_change.members || join_change.members,
            contacts: gc_change.contacts || join_change.contacts,
        })
    }

    fn join(&mut self, other: &Self) -> Result<MembershipChange, MembershipError> {
        let new_id_count = other.adds.keys().filter(|id| !self.adds.contains_key(id)).count();
        if self.adds.len() + new_id_count > IDS_HARD_MAX {
            return Err(MembershipError::Full(IDS_HARD_MAX));
        }
        let mut change = MembershipChange::default();
        for (id, addition) in &other.adds {
            change.members |= join_addition(&mut self.adds, *id, addition);
        }
        for (id, removal) in &other.removes {
            change.members |= join_removal(&mut self.removes, *id, *removal);
            change.contacts |= self.contacts.remove(id).is_some();
            self.leaving.remove(id);
        }
        for (id, since) in &other.leaving {
            if !self.removes.contains_key(id) {
                change.members |= join_leaving(&mut self.leaving, *id, *since);
            }
        }
        for (id, contact) in &other.contacts {
            if !self.removes.contains_key(id) {
                change.contacts |= join_contact(&mut self.contacts, *id, contact);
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
        let adds = self.adds.iter().filter(|(id, _)| !self.removes.contains_key(id));
        adds.map(|(id, addition)| (*id, addition))
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.members().count()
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

    /// Returns the removals that have not been garbage collected, sorted by ID.
    pub fn removed(&self) -> impl Iterator<Item = (NodeId, Removal)> {
        self.removes.iter().filter(|(id, _)| **id != GC_SENTINEL).map(|(id, removal)| (*id, *removal))
    }

    /// Returns whether `id` was removed, or is unknown and may be among the garbage-collected IDs.
    pub fn may_be_removed(&self, id: NodeId) -> bool {
        self.removes.contains_key(&id) || (!self.adds.contains_key(&id) && self.gc_cutoff() > Hlc::ZERO)
    }

    pub fn contact(&self, id: NodeId) -> Option<&Contact> {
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
            .map(|(id, addition)| (addition.at, *id))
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
        let named = || self.members().filter_map(|id| Some((id, self.name(id)?)));
        let mut name_counts: BTreeMap<&str, usize> = BTreeMap::new();
        named().for_each(|(_, name)| *name_counts.entry(name).or_default() += 1);
        let display = |(id, name): (NodeId, &str)| {
            let is_ambiguous = name_counts.get(name).is_some_and(|count| *count > 1);
            (id, if is_ambiguous { disambiguate_name(name, id) } else { name.to_owned() })
        };
        named().map(display).collect()
    }

    /// Returns a hash of all additions, removals and leaving markers.
    pub fn version(&self) -> MembershipVersion {
        members_version(&self.adds, &self.removes, &self.leaving)
    }

    /// Returns a hash of the version and the stamps of all contacts. A member restamps its contact in each
    /// incarnation, so equal hashes imply the same members in the same incarnations.
    pub fn incarnations_version(&self) -> MembershipVersion {
        incarnations_version(self.version(), &self.contacts)
    }

    /// Returns a hash of all contacts, with which peers detect that one of them has newer addresses.
    pub fn contacts_version(&self) -> MembershipVersion {
        contacts_version(&self.contacts)
    }
}

/// Appends an ID prefix to a name that several members share.
fn disambiguate_name(name: &str, id: NodeId) -> String {
    let digits = id.to_string();
    format!("{name}#{}", digits.get(..8).unwrap_or(&digits))
}

/// Keeps the earlier addition and returns whether the map changed. A node that was admitted by two
/// introducers may know only one of the additions, so only the earlier one is guaranteed to be below all of
/// its timestamps.
fn join_addition(adds: &mut BTreeMap<NodeId, Addition>, id: NodeId, addition: &Addition) -> bool {
    match adds.get(&id) {
        Some(existing) if existing <= addition => false,
        _ => {
            adds.insert(id, addition.clone());
            true
        }
    }
}

/// Keeps the earlier removal and returns whether the map changed.
fn join_removal(removes: &mut BTreeMap<NodeId, Removal>, id: NodeId, removal: Removal) -> bool {
    match removes.get(&id) {
        Some(existing) if *existing <= removal => false,
        _ => {
            removes.insert(id, removal);
            true
        }
    }
}

/// Keeps the earlier time and returns whether the map changed.
fn join_leaving(leaving: &mut BTreeMap<NodeId, Hlc>, id: NodeId, since: Hlc) -> bool {
    match leaving.get(&id) {
        Some(existing) if *existing <= since => false,
        _ => {
            leaving.insert(id, since);
            true
        }
    }
}

/// Keeps the newer contact and returns whether the map changed. A member never reuses a stamp, but a tie
/// would be broken by comparing the addresses.
fn join_contact(contacts: &mut BTreeMap<NodeId, Contact>, id: NodeId, contact: &Contact) -> bool {
    match contacts.get(&id) {
        Some(existing) if existing >= contact => false,
        _ => {
            contacts.insert(id, contact.clone());
            true
        }
    }
}

// Garbage collection of removed IDs lets a cluster replace machines indefinitely without reaching `IDS_MAX`.
//
// Once every member knows all additions up to a cutoff time, any ID that was added by then and is absent from
// the membership must have been removed, so the cutoff can replace those records. It is stored as the
// addition and removal of `GC_SENTINEL`, which leaves the encoding unchanged. A node ignores unknown
// additions at or below its cutoff. When it receives a membership with a cutoff, it removes the members that
// were added by then and are absent from that membership (`Rule::CollectRemovedMembers`).
//
// Only a full membership may carry the cutoff. A subset with a cutoff would remove every member that it
// omits.

/// The reserved ID under which the garbage collection cutoff is stored. No node has this ID.
pub const GC_SENTINEL: NodeId = NodeId(u64::MAX);

/// The name displayed as the remover of a node whose original removal has been collected.
const GC_SENTINEL_NAME: &str = "others";

impl Membership {
    /// Returns the time up to which removed IDs have been collected, or [`Hlc::ZERO`] if none have.
    pub fn gc_cutoff(&self) -> Hlc {
        self.adds.get(&GC_SENTINEL).map_or(Hlc::ZERO, |addition| addition.at)
    }

    /// Returns whether `addition` belongs to a removed ID that this membership has already collected.
    pub fn has_collected(&self, id: NodeId, addition: &Addition) -> bool {
        let cutoff = self.gc_cutoff();
        cutoff > Hlc::ZERO
            && addition.at <= cutoff
            && self.adds.get(&id).is_none_or(|existing| existing.at > cutoff)
    }

    /// Returns the number of IDs that were both added and removed by `cutoff`, and the lowest cutoff that
    /// would collect all of them.
    pub fn collectable(&self, cutoff: Hlc) -> (usize, Hlc) {
        let collectable = self.removed().filter(|(id, removal)| self.is_collectable(*id, *removal, cutoff));
        collectable.fold((0, Hlc::ZERO), |(count, latest), (id, removal)| {
            let added_at = self.adds.get(&id).map_or(Hlc::ZERO, |addition| addition.at);
            (count + 1, latest.max(removal.at).max(added_at))
        })
    }

    /// Returns the membership to send to the possibly removed node `id`, whose own membership is `remote`.
    ///
    /// If `id` has been collected, the result includes its addition and removal again. The removed node then
    /// converges to exactly the membership that it receives, and a version without garbage collection still
    /// learns of its removal.
    pub fn for_removed_node(&self, id: NodeId, remote: &Self) -> Self {
        let mut membership = self.clone();
        if let Some(addition) = remote.adds.get(&id).filter(|addition| self.has_collected(id, addition)) {
            let removal = Removal { at: self.gc_cutoff(), removed_by: GC_SENTINEL };
            membership.adds.insert(id, addition.clone());
            membership.removes.insert(id, remote.removal(id).unwrap_or(removal));
        }
        membership
    }

    /// Collects the IDs that were added and removed by `cutoff`, except for `local_id`. Every member must
    /// already know all additions up to `cutoff`.
    pub fn collect_removed(&mut self, cutoff: Hlc, local_id: NodeId) {
        self.raise_gc_cutoff(cutoff);
        self.prune_collected(local_id);
    }

    fn raise_gc_cutoff(&mut self, cutoff: Hlc) {
        if cutoff > self.gc_cutoff() {
            self.adds.insert(
                GC_SENTINEL,
                Addition { at: cutoff, introducer: GC_SENTINEL, name: GC_SENTINEL_NAME.to_owned() },
            );
            self.removes.insert(GC_SENTINEL, Removal { at: cutoff, removed_by: GC_SENTINEL });
        }
    }

    fn is_collectable(&self, id: NodeId, removal: Removal, cutoff: Hlc) -> bool {
        removal.at <= cutoff && self.adds.get(&id).is_some_and(|addition| addition.at <= cutoff)
    }

    /// Drops the records of IDs that the cutoff covers. A removed node keeps the record of its own removal.
    fn prune_collected(&mut self, local_id: NodeId) {
        let cutoff = self.gc_cutoff();
        if cutoff == Hlc::ZERO {
            return;
        }
        let is_collectable =
            |(id, removal): &(NodeId, Removal)| *id != local_id && self.is_collectable(*id, *removal, cutoff);
        let collected: Vec<NodeId> = self.removed().filter(is_collectable).map(|(id, _)| id).collect();
        for id in collected {
            self.adds.remove(&id);
            self.removes.remove(&id);
        }
    }

    /// Removes the members that `other` has collected, and adopts its cutoff if that is later.
    fn apply_remote_gc(&mut self, other: &Self) -> MembershipChange {
        let cutoff = other.gc_cutoff();
        let cutoff_rises = cutoff > self.gc_cutoff();
        let collected: Vec<NodeId> = self
            .adds
            .iter()
            .filter(|(id, addition)| other.has_collected(**id, addition))
            .map(|(id, _)| *id)
            .collect();
        let mut change = MembershipChange { members: cutoff_rises, contacts: false };
        for id in collected {
            let removal_change =
                self.remove(id, Removal { at: cutoff, removed_by: GC_SENTINEL }).unwrap_or_default();
            change.members |= removal_change.members;
            change.contacts |= removal_change.contacts;
        }
        self.raise_gc_cutoff(cutoff);
        change
    }

    /// Returns a copy of `other` without its cutoff and without the IDs that this membership has collected.
    fn without_collected(&self, other: &Self) -> Self {
        let mut remote = other.clone();
        for (id, addition) in &other.adds {
            if *id == GC_SENTINEL || self.has_collected(*id, addition) {
                remote.adds.remove(id);
                remote.removes.remove(id);
                remote.contacts.remove(id);
                remote.leaving.remove(id);
            }
        }
        remote
    }
}

/// The maximum length of a node's name.
pub const NAME_BYTES_MAX: usize = 63;

/// The maximum length of a `host:port` address.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// A serde helper that validates a membership on deserialization.
#[derive(Deserialize)]
pub(crate) struct MembershipRepr {
    adds: BTreeMap<NodeId, Addition>,
    removes: BTreeMap<NodeId, Removal>,
    contacts: BTreeMap<NodeId, Contact>,
    leaving: BTreeMap<NodeId, Hlc>,
}

impl TryFrom<MembershipRepr> for Membership {
    type Error = MembershipError;

    fn try_from(repr: MembershipRepr) -> Result<Self, MembershipError> {
        let MembershipRepr { adds, removes, contacts, leaving } = repr;
        let membership = Self { adds, removes, contacts, leaving };
        membership.validate()?;
        Ok(membership)
    }
}

impl Membership {
    /// Checks the invariants of a membership and returns the first violation. Deserialization always calls
    /// this.
    ///
    /// The number of IDs must be within bounds, and names and addresses must be valid. Every removal must
    /// have an addition, and only current members may have a contact or a leaving marker.
    pub fn validate(&self) -> Result<(), MembershipError> {
        if self.adds.len() > IDS_HARD_MAX {
            return Err(MembershipError::Full(IDS_HARD_MAX));
        }
        self.adds.values().try_for_each(|addition| check_name(&addition.name))?;
        if let Some(id) = self.removes.keys().find(|id| !self.adds.contains_key(id)) {
            return Err(MembershipError::Unknown(*id));
        }
        if self.contains(GC_SENTINEL) {
            return Err(MembershipError::Removed(GC_SENTINEL));
        }
        for (id, contact) in &self.contacts {
            check_address(&contact.gossip)?;
            check_http(&contact.http)?;
            if !self.contains(*id) {
                return Err(MembershipError::Unknown(*id));
            }
        }
        match self.leaving.keys().find(|id| !self.contains(**id)) {
            Some(id) => Err(MembershipError::Unknown(*id)),
            None => Ok(()),
        }
    }
}

/// Checks that a node's name consists of 1 to [`NAME_BYTES_MAX`] characters from `a-z A-Z 0-9 - _ .`.
///
/// # Errors
/// Returns [`MembershipError::Name`] with the first 64 characters of the name.
pub fn check_name(name: &str) -> Result<(), MembershipError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    Err(MembershipError::Name(truncate_for_error(name)))
}

/// Checks that an address is `host:port` and consists of at most [`ADDRESS_BYTES_MAX`] printable ASCII
/// characters. The host must not contain `/ @ # ?`, and needs brackets if it contains colons. The port must
/// be between 1 and 65535.
///
/// # Errors
/// Returns [`MembershipError::Address`] with the first 64 characters of the address.
pub fn check_address(address: &str) -> Result<(), MembershipError> {
    let is_valid = address.len() <= ADDRESS_BYTES_MAX
        && address.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port));
    if is_valid { Ok(()) } else { Err(MembershipError::Address(truncate_for_error(address))) }
}

/// Like [`check_address`], but also accepts an `https://` prefix, which marks a node that serves clients over
/// TLS.
pub fn check_http(address: &str) -> Result<(), MembershipError> {
    check_address(address.strip_prefix("https://").unwrap_or(address))
}

fn is_host(host: &str) -> bool {
    let inner = match host.strip_prefix('[') {
        Some(rest) => match rest.strip_suffix(']') {
            Some(inner) => inner,
            None => return false,
        },
        None if host.contains(':') => return false,
        None => host,
    };
    !inner.is_empty()
        && inner
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b'@' | b'#' | b'?' | b'[' | b']'))
}

fn is_port(port: &str) -> bool {
    port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Truncates untrusted input so that it can be included in an error message.
fn truncate_for_error(text: &str) -> String {
    text.chars().take(64).collect()
}

fn members_version(
    adds: &BTreeMap<NodeId, Addition>,
    removes: &BTreeMap<NodeId, Removal>,
    leaving: &BTreeMap<NodeId, Hlc>,
) -> MembershipVersion {
    let mut hasher = Hasher::new_derive_key("mangrove roster members 2");
    hash_len(&mut hasher, adds.len());
    for (id, addition) in adds {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, addition.at);
        hash_u64(&mut hasher, addition.introducer.0);
        hash_str(&mut hasher, &addition.name);
    }
    hash_len(&mut hasher, removes.len());
    for (id, removal) in removes {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, removal.at);
        hash_u64(&mut hasher, removal.removed_by.0);
    }
    hash_len(&mut hasher, leaving.len());
    for (id, since) in leaving {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, *since);
    }
    finish_version(&hasher)
}

fn incarnations_version(
    members: MembershipVersion,
    contacts: &BTreeMap<NodeId, Contact>,
) -> MembershipVersion {
    let mut hasher = Hasher::new_derive_key("mangrove roster lives 1");
    hasher.update(&members.0);
    for (id, contact) in contacts {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, contact.stamp);
    }
    finish_version(&hasher)
}

fn contacts_version(contacts: &BTreeMap<NodeId, Contact>) -> MembershipVersion {
    let mut hasher = Hasher::new_derive_key("mangrove roster contacts 1");
    hash_len(&mut hasher, contacts.len());
    for (id, contact) in contacts {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, contact.stamp);
        hash_str(&mut hasher, &contact.gossip);
        hash_str(&mut hasher, &contact.http);
    }
    finish_version(&hasher)
}

fn finish_version(hasher: &Hasher) -> MembershipVersion {
    let mut version = [0; 16];
    hasher.finalize_xof().fill(&mut version);
    MembershipVersion(version)
}

fn hash_u64(hasher: &mut Hasher, n: u64) {
    hasher.update(&n.to_le_bytes());
}

fn hash_time(hasher: &mut Hasher, at: Hlc) {
    hash_u64(hasher, at.as_u64());
}

fn hash_len(hasher: &mut Hasher, n: usize) {
    hash_u64(hasher, n as u64);
}

fn hash_str(hasher: &mut Hasher, text: &str) {
    hash_len(hasher, text.len());
    hasher.update(text.as_bytes());
}

impl Membership {
    /// Returns a partial membership with all records of the given IDs. The garbage collection cutoff is
    /// omitted, because only a full membership may carry it.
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
        let mut ids = changed_keys(&self.adds, &before.adds);
        ids.append(&mut changed_keys(&self.removes, &before.removes));
        ids.append(&mut changed_keys(&self.contacts, &before.contacts));
        ids.append(&mut changed_keys(&self.leaving, &before.leaving));
        ids
    }

    /// Returns the change that merging `other` would cause, without applying it.
    pub fn preview_merge(&self, other: &Self) -> MembershipChange {
        if self.gc_cutoff().max(other.gc_cutoff()) > Hlc::ZERO {
            // If the merge fails, this reports a change so that the caller attempts the merge and sees the
            // error.
            return self.clone().merge(other).unwrap_or(MembershipChange { members: true, contacts: false });
        }
        let is_not_removed = |id: &NodeId| !self.removes.contains_key(id);
        let would_change = |is_better: Option<bool>| is_better.unwrap_or(true);
        let adds = other
            .adds
            .iter()
            .any(|(id, addition)| would_change(self.adds.get(id).map(|existing| existing > addition)));
        let removes = other
            .removes
            .iter()
            .any(|(id, removal)| would_change(self.removes.get(id).map(|existing| existing > removal)));
        let leaving = other.leaving.iter().any(|(id, since)| {
            is_not_removed(id) && would_change(self.leaving.get(id).map(|existing| existing > since))
        });
        let contacts = other.contacts.iter().any(|(id, contact)| {
            is_not_removed(id) && would_change(self.contacts.get(id).map(|existing| existing < contact))
        });
        MembershipChange { members: adds || removes || leaving, contacts }
    }
}

/// Returns the IDs in `current` whose values are absent from or different in `before`.
fn changed_keys<T: PartialEq>(
    current: &BTreeMap<NodeId, T>,
    before: &BTreeMap<NodeId, T>,
) -> BTreeSet<NodeId> {
    current.iter().filter(|(id, value)| before.get(id) != Some(value)).map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(millis: u64) -> Hlc {
        Hlc::new(millis, 0)
    }

    fn addition(name: &str, introducer: u64, millis: u64) -> Addition {
        Addition { at: at(millis), introducer: NodeId(introducer), name: name.to_owned() }
    }

    fn contact(host: &str, millis: u64) -> Contact {
        Contact { stamp: at(millis), gossip: format!("{host}:7711"), http: format!("{host}:7710") }
    }

    fn single_member() -> Membership {
        Membership::with_founder(NodeId(1), "one", contact("a", 10)).unwrap()
    }

    #[test]
    fn removed_id_cannot_rejoin() {
        let mut membership = single_member();
        membership.add(NodeId(2), addition("two", 1, 20)).unwrap();
        membership.set_contact(NodeId(2), contact("b", 21)).unwrap();
        let before = membership.clone();
        membership.remove(NodeId(2), Removal { at: at(30), removed_by: NodeId(1) }).unwrap();
        assert!(!membership.contains(NodeId(2)));
        assert_eq!(membership.contact(NodeId(2)), None);
        assert_eq!(
            membership.add(NodeId(2), addition("two", 1, 40)),
            Err(MembershipError::Removed(NodeId(2)))
        );
        assert_eq!(
            membership.set_contact(NodeId(2), contact("b", 41)),
            Err(MembershipError::Unknown(NodeId(2)))
        );
        assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
        assert!(!membership.contains(NodeId(2)));
        assert_eq!(membership.name(NodeId(2)), Some("two"));
        assert_eq!(membership.members().collect::<Vec<_>>(), [NodeId(1)]);
    }

    #[test]
    fn leaving_marker_affects_version_until_removal() {
        let mut membership = single_member();
        membership.add(NodeId(2), addition("two", 1, 20)).unwrap();
        let before = membership.clone();
        assert!(membership.mark_leaving(NodeId(2), at(30)).unwrap().members);
        assert!(
            membership.is_leaving(NodeId(2))
                && membership.contains(NodeId(2))
                && !membership.is_leaving(NodeId(1))
        );
        assert_ne!(membership.version(), before.version());
        assert_eq!(membership.mark_leaving(NodeId(2), at(31)), Ok(MembershipChange::default()));
        assert_eq!(membership.mark_leaving(NodeId(9), at(31)), Err(MembershipError::Unknown(NodeId(9))));
        assert!(!membership.merge(&before).unwrap().any(), "the leaving marker survives a merge");
        membership.remove(NodeId(2), Removal { at: at(40), removed_by: NodeId(2) }).unwrap();
        assert!(!membership.is_leaving(NodeId(2)));
        let mut late = before;
        late.mark_leaving(NodeId(2), at(30)).unwrap();
        assert!(!membership.merge(&late).unwrap().any());
        late.merge(&membership).unwrap();
        assert_eq!((late.version(), late.is_leaving(NodeId(2))), (membership.version(), false));
    }

    #[test]
    fn concurrent_adds_produce_different_versions() {
        let (mut a, mut b) = (single_member(), single_member());
        a.add(NodeId(4), addition("d", 1, 20)).unwrap();
        b.add(NodeId(5), addition("e", 1, 20)).unwrap();
        assert_ne!(a.version(), b.version());
        let (old_a, old_b) = (a.clone(), b.clone());
        assert!(a.merge(&old_b).unwrap().members);
        assert!(b.merge(&old_a).unwrap().members);
        assert_eq!(a.version(), b.version());
        assert_eq!(a.len(), 3);
    }

    #[test]
    fn contacts_have_separate_version() {
        let mut membership = single_member();
        let version = membership.version();
        let contacts = membership.contacts_version();
        assert!(membership.set_contact(NodeId(1), contact("a", 11)).unwrap().contacts);
        assert_eq!(membership.version(), version);
        assert_ne!(membership.contacts_version(), contacts);
        let newest = membership.contacts_version();
        assert!(!membership.set_contact(NodeId(1), contact("older", 10)).unwrap().any());
        assert_eq!(membership.contacts_version(), newest);
    }

    #[test]
    fn new_incarnation_changes_incarnations_version() {
        let mut membership = single_member();
        membership.set_contact(NodeId(1), contact("a", 11)).unwrap();
        let (members, incarnations) = (membership.version(), membership.incarnations_version());
        assert!(!membership.set_contact(NodeId(1), contact("elsewhere", 11)).unwrap().members);
        membership.set_contact(NodeId(1), contact("a", 12)).unwrap();
        assert_eq!(membership.version(), members);
        assert_ne!(membership.incarnations_version(), incarnations);
    }

    #[test]
    fn name_conflict_keeps_both_members_and_older_owns_name() {
        let (mut a, mut b) = (single_member(), single_member());
        a.add(NodeId(9 << 32), addition("web", 1, 30)).unwrap();
        b.add(NodeId(0xabcd_ef01 << 32), addition("web", 1, 20)).unwrap();
        a.merge(&b).unwrap();
        assert_eq!(a.len(), 3);
        assert_eq!(a.by_name("web"), Some(NodeId(0xabcd_ef01 << 32)));
        assert_eq!(a.display_name(NodeId(0xabcd_ef01 << 32)), "web#abcdef01");
        assert_eq!(a.display_name(NodeId(9 << 32)), "web#00000009");
        assert_eq!(a.display_name(NodeId(1)), "one");
        a.remove(NodeId(9 << 32), Removal { at: at(40), removed_by: NodeId(1) }).unwrap();
        assert_eq!(a.display_name(NodeId(0xabcd_ef01 << 32)), "web");
        assert_eq!(a.display_name(NodeId(77)), "000000000000004d");
        assert_eq!(a.by_name("nobody"), None);
    }

    #[test]
    fn validates_names_and_addresses() {
        for good in ["a", "node-1", "A_b.c", &"x".repeat(63)] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in ["", " ", "a b", "ä", "a/b", "a\n", &"x".repeat(64)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
        for good in ["127.0.0.1:7711", "node1:1", "[::1]:65535", "a.example.com:80"] {
            assert_eq!(check_address(good), Ok(()), "{good}");
        }
        let long = format!("{}:80", "x".repeat(253));
        for bad in [
            "", "a", ":80", "a:", "a:0", "a:65536", "a:+80", "::1:80", "[::1:80", "[]:80", "a b:80",
            "a/b:80", "a@b:80", &long,
        ] {
            assert!(check_address(bad).is_err(), "{bad}");
        }
        assert_eq!(check_http("https://n1.example:7710"), Ok(()));
        assert!(check_http("https://https://n1:7710").is_err() && check_http("http://n1:7710").is_err());
    }

    #[test]
    fn add_enforces_soft_limit_and_merge_hard_limit() {
        let fill = |from: u64| {
            let mut membership = single_member();
            for id in from..from + IDS_MAX as u64 - 1 {
                membership.add(NodeId(id), addition("x", 1, id)).unwrap();
            }
            membership
        };
        let mut membership = fill(1_000);
        assert_eq!(membership.add(NodeId(2), addition("x", 1, 1)), Err(MembershipError::Full(IDS_MAX)));
        assert!(membership.add(NodeId(1_000), addition("x", 1, 1)).unwrap().members);
        for part in 2..=4 {
            membership.merge(&fill(part * 10_000)).unwrap();
        }
        let before = membership.clone();
        assert_eq!(membership.merge(&fill(90_000)), Err(MembershipError::Full(IDS_HARD_MAX)));
        assert_eq!(membership, before);
    }

    fn encode(membership: &Membership) -> Vec<u8> {
        bincode::serde::encode_to_vec(membership, bincode::config::standard()).unwrap()
    }

    fn decode(bytes: &[u8]) -> Result<Membership, String> {
        let config = bincode::config::standard().with_limit::<65_536>();
        bincode::serde::decode_from_slice(bytes, config)
            .map(|(membership, _)| membership)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn decode_rejects_invalid_membership() {
        let mut good = single_member();
        good.set_contact(NodeId(1), contact("a", 11)).unwrap();
        assert_eq!(decode(&encode(&good)), Ok(good.clone()));
        let bad_name =
            Membership { adds: [(NodeId(1), addition("a b", 1, 1))].into(), ..Membership::default() };
        let removal_without_add = Membership {
            removes: [(NodeId(3), Removal { at: at(1), removed_by: NodeId(1) })].into(),
            ..good.clone()
        };
        let contact_without_add =
            Membership { contacts: [(NodeId(3), contact("a", 1))].into(), ..good.clone() };
        let mut bad_address = good.clone();
        bad_address.contacts.get_mut(&NodeId(1)).unwrap().http = "nowhere".to_owned();
        for bad in [bad_name, removal_without_add, contact_without_add, bad_address] {
            assert!(decode(&encode(&bad)).is_err(), "{bad:?}");
        }
    }

    #[derive(Clone, Debug)]
    enum Change {
        Add(u64, u64, u64),
        Remove(u64, u64),
        Leave(u64, u64),
        Contact(u64, u64, u8),
    }

    fn memberships() -> impl Strategy<Value = Membership> {
        let id = 1..6_u64;
        let change = prop_oneof![
            3 => (id.clone(), 1..4_u64, 1..20_u64).prop_map(|(id, name, t)| Change::Add(id, name, t)),
            1 => (id.clone(), 1..20_u64).prop_map(|(id, t)| Change::Remove(id, t)),
            1 => (id.clone(), 1..20_u64).prop_map(|(id, t)| Change::Leave(id, t)),
            2 => (id, 1..20_u64, any::<u8>()).prop_map(|(id, t, host)| Change::Contact(id, t, host)),
        ];
        prop::collection::vec(change, 0..20).prop_map(|changes| {
            let mut membership = Membership::default();
            for change in changes {
                // Invalid changes are generated on purpose, so errors are ignored.
                let _ = match change {
                    Change::Add(id, name, t) => {
                        membership.add(NodeId(id), addition(&format!("n{name}"), t % 3, t))
                    }
                    Change::Remove(id, t) => {
                        membership.remove(NodeId(id), Removal { at: at(t), removed_by: NodeId(t % 4) })
                    }
                    Change::Leave(id, t) => membership.mark_leaving(NodeId(id), at(t)),
                    Change::Contact(id, t, host) => {
                        membership.set_contact(NodeId(id), contact(&format!("h{host}"), t))
                    }
                };
            }
            membership
        })
    }

    fn merged(a: &Membership, b: &Membership) -> Membership {
        let mut combined = a.clone();
        combined.merge(b).unwrap();
        combined
    }

    #[test]
    fn gc_cutoff_replaces_removed_ids() {
        let mut membership = single_member();
        for id in 2..=5 {
            membership.add(NodeId(id), addition(&format!("n{id}"), 1, 10 * id)).unwrap();
        }
        let before = membership.clone();
        for id in [2, 3, 5] {
            membership.remove(NodeId(id), Removal { at: at(60), removed_by: NodeId(1) }).unwrap();
        }
        assert_eq!(membership.collectable(at(59)), (0, at(0)));
        assert_eq!(membership.collectable(at(70)), (3, at(60)));
        membership.collect_removed(at(60), NodeId(1));
        assert_eq!(
            (membership.members().collect::<Vec<_>>(), membership.removed().count()),
            (vec![NodeId(1), NodeId(4)], 0)
        );
        assert_eq!(decode(&encode(&membership)), Ok(membership.clone()));
        // Merging an old membership does not restore collected IDs. A node with the old membership learns of
        // the removals and keeps the record of its own.
        assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
        let mut old = before.clone();
        assert!(old.merge_as(NodeId(3), &membership).unwrap().members);
        assert_eq!((old.len(), old.removed().map(|(id, _)| id).collect::<Vec<_>>()), (2, vec![NodeId(3)]));
        assert_eq!(old.merge_as(NodeId(3), &membership), Ok(MembershipChange::default()));
        assert_eq!(old.display_name(old.removal(NodeId(3)).unwrap().removed_by), "others");
        assert_eq!(
            membership.for_removed_node(NodeId(3), &old),
            old,
            "otherwise the two nodes would exchange memberships forever"
        );
        assert!(membership.for_removed_node(NodeId(3), &before).removal(NodeId(3)).is_some());
        assert_eq!(membership.for_removed_node(NodeId(4), &before), membership);
        // A node added after the cutoff is a normal member, and its removal is retained.
        membership.add(NodeId(6), addition("n6", 1, 70)).unwrap();
        let with_new_member = membership.clone();
        membership.remove(NodeId(6), Removal { at: at(80), removed_by: NodeId(1) }).unwrap();
        assert!(
            !membership.merge(&with_new_member).unwrap().any() && membership.removal(NodeId(6)).is_some()
        );
        // A subset carries no cutoff, and the sentinel ID cannot be added.
        let subset = with_new_member.subset(&with_new_member.changed_ids(&before));
        assert_eq!(before.clone().merge(&subset).map(|_| subset.gc_cutoff()), Ok(Hlc::ZERO));
        assert_eq!(
            single_member().add(GC_SENTINEL, addition("x", 1, 1)),
            Err(MembershipError::Removed(GC_SENTINEL))
        );
    }

    /// Generates three members' partial views of one history, in which each ID is added at a distinct time
    /// and some IDs are removed. Each member knows all additions up to its own cutoff.
    fn memberships_with_gc() -> impl Strategy<Value = [Membership; 3]> {
        const IDS: usize = 10;
        let removals = prop::collection::vec(prop::option::of(1..30_u64), IDS);
        let knowledge = || (0..=IDS as u64 + 3, prop::collection::vec(any::<(bool, bool)>(), IDS));
        (removals, [knowledge(), knowledge(), knowledge()]).prop_map(|(removals, members)| {
            members.map(|(cutoff, flags)| {
                let mut membership = Membership::default();
                for (id, (removal, (knows_addition, knows_removal))) in (1..).zip(removals.iter().zip(flags))
                {
                    if id <= cutoff || knows_addition {
                        membership.add(NodeId(id), addition(&format!("n{id}"), 1, id)).unwrap();
                        if let Some(delay) = removal.filter(|_| knows_removal) {
                            membership
                                .remove(NodeId(id), Removal { at: at(id + delay), removed_by: NodeId(1) })
                                .unwrap();
                        }
                    }
                }
                membership.collect_removed(at(cutoff), GC_SENTINEL);
                membership
            })
        })
    }

    proptest! {
        #[test]
        fn merge_is_a_join_after_gc([a, b, c] in memberships_with_gc()) {
            prop_assert_eq!(merged(&a, &a), a.clone());
            prop_assert_eq!(merged(&a, &b), merged(&b, &a));
            prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
            prop_assert_eq!(merged(&a, &b).validate(), Ok(()));
            let (mut combined, preview) = (a.clone(), a.preview_merge(&b));
            let change = combined.merge(&b).unwrap();
            prop_assert_eq!((change.members, preview.members), (combined.version() != a.version(), change.members));
            for (id, _) in a.removed().chain(b.removed()) {
                prop_assert!(!combined.contains(id));
            }
        }

        #[test]
        fn merge_is_a_join(a in memberships(), b in memberships(), c in memberships()) {
            prop_assert_eq!(merged(&a, &a), a.clone());
            prop_assert_eq!(merged(&a, &b), merged(&b, &a));
            prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
            prop_assert_eq!(merged(&a, &b).validate(), Ok(()));
        }

        #[test]
        fn merge_reports_what_changed(a in memberships(), b in memberships()) {
            let mut combined = a.clone();
            let change = combined.merge(&b).unwrap();
            prop_assert_eq!(change.members, combined.version() != a.version());
            prop_assert_eq!(change.contacts, combined.contacts_version() != a.contacts_version());
            prop_assert_eq!(combined.merge(&b), Ok(MembershipChange::default()));
        }

        #[test]
        fn preview_merge_matches_merge(a in memberships(), b in memberships()) {
            let (preview, change) = (a.preview_merge(&b), a.clone().merge(&b).unwrap());
            prop_assert_eq!((preview.members, preview.any()), (change.members, change.any()));
        }

        #[test]
        fn subset_of_changed_ids_is_a_valid_delta(a in memberships(), b in memberships()) {
            let after = merged(&a, &b);
            let delta = after.subset(&after.changed_ids(&a));
            prop_assert_eq!(delta.validate(), Ok(()));
            prop_assert_eq!(merged(&a, &delta), after.clone());
            prop_assert_eq!(after.subset(&after.changed_ids(&after)), Membership::default());
        }

        #[test]
        fn removed_id_stays_removed_after_merge(a in memberships(), b in memberships()) {
            let combined = merged(&a, &b);
            for (id, _) in a.removed().chain(b.removed()) {
                prop_assert!(!combined.contains(id));
            }
        }

        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes);
        }
    }
}
