//! The hashes, called *versions*, by which members compare their memberships.

use std::collections::BTreeMap;
use std::fmt;

use blake3::Hasher;
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};

use super::{Addition, ContactRecord, Membership, Removal};

/// A hash of part of a membership. Depending on the method that computed it, the hash covers the member set
/// (the added, removed and leaving nodes), the contact records (the members' addresses), or parts of both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MembershipVersion(pub [u8; 16]);

impl MembershipVersion {
    /// Returns the first 64 bits. The causal context tokens that clients receive contain this short hash.
    pub fn short_hash(self) -> u64 {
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

impl Membership {
    /// Returns a hash of the records of added, removed and leaving members.
    pub fn member_set_hash(&self) -> MembershipVersion {
        hash_members(&self.adds, &self.removes, &self.leaving)
    }

    /// Returns a hash of the member set and of the timestamps of all contact records. A member updates its
    /// record's timestamp whenever it starts a new *incarnation* (one run of the node). Equal hashes
    /// therefore imply the same members in the same incarnations.
    pub fn incarnations_version(&self) -> MembershipVersion {
        hash_incarnations(self.member_set_hash(), &self.contacts)
    }

    /// Returns a hash of all contact records. If two peers have different hashes, one of them has newer
    /// addresses.
    pub fn contacts_version(&self) -> MembershipVersion {
        hash_contacts(&self.contacts)
    }
}

fn hash_members(
    adds: &BTreeMap<NodeId, Addition>,
    removes: &BTreeMap<NodeId, Removal>,
    leaving: &BTreeMap<NodeId, Hlc>,
) -> MembershipVersion {
    // The domain strings in this file must not change. In them, "roster" means the membership and "lives"
    // means incarnations.
    let mut hasher = Hasher::new_derive_key("mangrove roster members 2");
    hash_len(&mut hasher, adds.len());
    for (id, addition) in adds {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, addition.added_at);
        hash_u64(&mut hasher, addition.introducer.0);
        hash_str(&mut hasher, &addition.name);
    }
    hash_len(&mut hasher, removes.len());
    for (id, removal) in removes {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, removal.removed_at);
        hash_u64(&mut hasher, removal.removed_by.0);
    }
    hash_len(&mut hasher, leaving.len());
    for (id, since) in leaving {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, *since);
    }
    finish_version(&hasher)
}

fn hash_incarnations(
    member_set_hash: MembershipVersion,
    contacts: &BTreeMap<NodeId, ContactRecord>,
) -> MembershipVersion {
    let mut hasher = Hasher::new_derive_key("mangrove roster lives 1");
    hasher.update(&member_set_hash.0);
    for (id, contact) in contacts {
        hash_u64(&mut hasher, id.0);
        hash_time(&mut hasher, contact.stamp);
    }
    finish_version(&hasher)
}

fn hash_contacts(contacts: &BTreeMap<NodeId, ContactRecord>) -> MembershipVersion {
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
