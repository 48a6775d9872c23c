//! A member's side of a join, and of meeting another cluster: decisions only.

use model::{ClusterId, Hlc, NodeId};
use serde::{Deserialize, Serialize};
use storage::Store;

use super::{JoinRefusal, JoinRequest, WireVersions};
use crate::liveness::LivenessState;
use crate::membership::{
    Add, IDS_MAX, Membership, MembershipChange, MembershipError, check_address, check_http, check_name,
};

/// What a member does about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinDecision {
    /// [`admit`] it, put the membership on disk, then answer with it.
    Add,
    /// It was let in already and has not heard of it, or moved: refresh its contact, answer with the membership.
    AlreadyMember,
    /// A member of that name is down: evict it by promises first (H23, H34), then decide again.
    ReplaceFirst {
        /// The member to evict.
        old: NodeId,
    },
    /// Answer with the reason.
    Refuse(JoinRefusal),
}

/// What member `me` does about a request, by its membership and by who answers. Changes nothing.
pub fn decide_join(
    membership: &Membership,
    me: NodeId,
    liveness: impl Fn(NodeId) -> LivenessState,
    wire: WireVersions,
    request: &JoinRequest,
) -> JoinDecision {
    let refuse = JoinDecision::Refuse;
    if let Err(error) = check_request(request) {
        return refuse(JoinRefusal::BadRequest(error.to_string()));
    }
    if !wire.meets(request.wire) {
        return refuse(JoinRefusal::Wire(wire));
    }
    if membership.removal(request.node).is_some() {
        return refuse(JoinRefusal::RemovedForEver);
    }
    if membership.contains(request.node) {
        return JoinDecision::AlreadyMember;
    }
    // After a partition several members may have the name; all of them must be down.
    let owners = membership.all_by_name(&request.name);
    let answers = |id: &&NodeId| **id == me || liveness(**id) != LivenessState::Down;
    if let Some(by) = owners.iter().find(answers) {
        return refuse(JoinRefusal::NameInUse { by: *by });
    }
    // A replaced id stays in the membership as removed, so a full one has no room for its successor either.
    if membership.ids() >= IDS_MAX {
        return refuse(JoinRefusal::Full);
    }
    match owners.first() {
        Some(old) => JoinDecision::ReplaceFirst { old: *old },
        None => JoinDecision::Add,
    }
}

/// Adds the asker under the introducer's clock `at` (H11), with its contact; for a member, refreshes the
/// contact alone. To be put on disk before it is answered.
///
/// # Errors
/// Those of [`Membership::add`] and [`Membership::set_contact`]. After a bad contact the add may have been made;
/// a request that [`decide_join`] accepted has none.
pub fn admit(
    membership: &mut Membership,
    me: NodeId,
    at: Hlc,
    request: &JoinRequest,
) -> Result<MembershipChange, MembershipError> {
    let mut change = MembershipChange::default();
    if !membership.contains(request.node) {
        change = membership.add(request.node, Add { at, introducer: me, name: request.name.clone() })?;
    }
    change.contacts |= membership.set_contact(request.node, request.contact(at))?.contacts;
    Ok(change)
}

fn check_request(request: &JoinRequest) -> Result<(), MembershipError> {
    check_name(&request.name)?;
    check_address(&request.gossip)?;
    check_http(&request.http)
}

/// What matters of a cluster when two meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// Which one.
    pub cluster: ClusterId,
    /// How many members it has.
    pub members: usize,
    /// How many entries this side has, tombstones included: a delete is data too.
    pub entries: u64,
}

impl ClusterFacts {
    /// Those of a cluster of so many members, by what this one holds.
    pub fn of(cluster: ClusterId, members: usize, store: &Store) -> Self {
        let counts = store.counts();
        Self { cluster, members, entries: counts.keys + counts.tombstones }
    }
}

/// Whether this node gives up its cluster to join the other: only one that is alone in it and has no
/// entries does, and of two such the one of the greater id (H16). All other clusters never merge.
pub fn should_dissolve(own: ClusterFacts, other: ClusterFacts) -> bool {
    let nothing_lost = |facts: ClusterFacts| facts.members == 1 && facts.entries == 0;
    own.cluster != other.cluster && nothing_lost(own) && (!nothing_lost(other) || own.cluster > other.cluster)
}
