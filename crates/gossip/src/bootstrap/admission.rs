//! Decides how a member responds to a join request. Also decides whether a node dissolves (abandons) its own
//! cluster when it meets another cluster.
//!
//! Names such as `Rule::RandomClusterId` refer to the safety rules in [`crate::rules`].

use model::{Hlc, NodeId};

use super::messages::{ClusterSummary, JoinRejection, JoinRequest, WireVersions};
use crate::liveness::LivenessState;
use crate::membership::{
    Addition, IDS_MAX, Membership, MembershipChange, MembershipError, check_address, check_http_address,
    check_name,
};

/// A member's decision about a join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinDecision {
    /// Call [`admit`], persist the membership, and then respond with it.
    Add,
    /// The requester is already a member. It missed the response to an earlier join request, or changed its
    /// address. Update its addresses and respond with the membership.
    AlreadyMember,
    /// The requested name belongs to `owner`, a member that is down. The requester replaces that member
    /// (`Rule::JoinReplacesDownMember`). Evict the owner and then decide again. Like any eviction, this
    /// requires a majority of the members (`Rule::ReplacementIsEviction`).
    EvictFirst {
        owner: NodeId,
    },
    Reject(JoinRejection),
}

/// Decides how the member `local_id` responds to a join request, based on the membership and the liveness of
/// its members.
pub fn decide_join(
    membership: &Membership,
    local_id: NodeId,
    liveness: impl Fn(NodeId) -> LivenessState,
    local_wire_versions: WireVersions,
    request: &JoinRequest,
) -> JoinDecision {
    let reject = JoinDecision::Reject;
    if let Err(error) = check_request(request) {
        return reject(JoinRejection::BadRequest(error.to_string()));
    }
    if !local_wire_versions.overlaps(request.wire_versions) {
        return reject(JoinRejection::IncompatibleWire(local_wire_versions));
    }
    if membership.removal(request.node).is_some() {
        return reject(JoinRejection::PermanentlyRemoved);
    }
    if membership.contains(request.node) {
        return JoinDecision::AlreadyMember;
    }
    // Several members can have the same name if each side of a partition admitted one. The requester can take
    // the name only if all of them are down.
    let name_owners = membership.all_by_name(&request.name);
    let may_be_running = |id: &&NodeId| **id == local_id || liveness(**id) != LivenessState::Down;
    if let Some(owner) = name_owners.iter().find(may_be_running) {
        return reject(JoinRejection::NameInUse { owner: *owner });
    }
    // Removed IDs still count towards the limit. Evicting the name's owner would therefore not make room in a
    // full membership.
    if membership.id_count() >= IDS_MAX {
        return reject(JoinRejection::MembershipFull);
    }
    match name_owners.first() {
        Some(owner) => JoinDecision::EvictFirst { owner: *owner },
        None => JoinDecision::Add,
    }
}

/// Adds the requester to the membership and records its addresses. For an existing member, this only updates
/// the addresses.
///
/// `timestamp` comes from the admitting member's clock. The new member starts its own clock above this
/// timestamp. Otherwise its writes could look so old that the other members discard them as already replaced
/// (`Rule::ClockStartsAboveWatermark`). The caller must persist the membership before responding.
///
/// # Errors
/// Returns the errors of [`Membership::add`] and [`Membership::set_contact`]. If an address is invalid, the
/// node stays added despite the error. Call [`decide_join`] first, which rejects invalid addresses.
pub fn admit(
    membership: &mut Membership,
    local_id: NodeId,
    timestamp: Hlc,
    request: &JoinRequest,
) -> Result<MembershipChange, MembershipError> {
    let mut change = MembershipChange::default();
    if !membership.contains(request.node) {
        change = membership.add(
            request.node,
            Addition { added_at: timestamp, introducer: local_id, name: request.name.clone() },
        )?;
    }
    // A member that joins again may have lost data, so its record must change even if this node's clock is behind.
    let stamp_min =
        membership.contact(request.node).and_then(|stored| stored.stamp.next()).unwrap_or_default();
    change.contacts_changed |=
        membership.set_contact(request.node, request.contact(timestamp.max(stamp_min)))?.contacts_changed;
    Ok(change)
}

fn check_request(request: &JoinRequest) -> Result<(), MembershipError> {
    check_name(&request.name)?;
    check_address(&request.gossip)?;
    check_http_address(&request.http)
}

/// Returns whether this node should abandon its cluster and join `remote`.
///
/// Only an empty single-member cluster dissolves. If both clusters qualify, the one with the greater ID
/// dissolves. All other clusters stay separate, so that their data never mixes (`Rule::RandomClusterId`).
pub fn should_dissolve(local: ClusterSummary, remote: ClusterSummary) -> bool {
    let is_empty_single_member =
        |summary: ClusterSummary| summary.member_count == 1 && summary.entry_count == 0;
    local.cluster != remote.cluster
        && is_empty_single_member(local)
        && (!is_empty_single_member(remote) || local.cluster > remote.cluster)
}
