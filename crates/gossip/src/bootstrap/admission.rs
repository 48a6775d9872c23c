//! Decides how a member responds to a join request, and which of two clusters dissolves when they meet.

use model::{Hlc, NodeId};

use super::messages::{ClusterSummary, JoinRejection, JoinRequest, WireVersions};
use crate::liveness::LivenessState;
use crate::membership::{
    Addition, IDS_MAX, Membership, MembershipChange, MembershipError, check_address, check_http, check_name,
};

/// A member's decision about a join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinDecision {
    /// Call [`admit`], persist the membership, and then respond with it.
    Add,
    /// The requester is already a member, but missed the response or changed its address. Refresh its contact
    /// and respond with the membership.
    AlreadyMember,
    /// A member with the same name is down. Evict it and then decide again (`Rule::JoinReplacesDownMember`,
    /// `Rule::ReplacementIsEviction`).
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
    wire_versions: WireVersions,
    request: &JoinRequest,
) -> JoinDecision {
    let reject = JoinDecision::Reject;
    if let Err(error) = check_request(request) {
        return reject(JoinRejection::BadRequest(error.to_string()));
    }
    if !wire_versions.overlaps(request.wire_versions) {
        return reject(JoinRejection::IncompatibleWire(wire_versions));
    }
    if membership.removal(request.node).is_some() {
        return reject(JoinRejection::PermanentlyRemoved);
    }
    if membership.contains(request.node) {
        return JoinDecision::AlreadyMember;
    }
    // After a partition, several members may share the name. All of them must be down.
    let owners = membership.all_by_name(&request.name);
    let is_reachable = |id: &&NodeId| **id == local_id || liveness(**id) != LivenessState::Down;
    if let Some(owner) = owners.iter().find(is_reachable) {
        return reject(JoinRejection::NameInUse { owner: *owner });
    }
    // A replaced ID stays in the membership as a removal, so a full membership cannot accept a replacement
    // either.
    if membership.id_count() >= IDS_MAX {
        return reject(JoinRejection::MembershipFull);
    }
    match owners.first() {
        Some(owner) => JoinDecision::EvictFirst { owner: *owner },
        None => JoinDecision::Add,
    }
}

/// Adds the requester to the membership and records its contact. For an existing member, this only refreshes
/// the contact.
///
/// `timestamp` comes from the admitting member's clock (`Rule::ClockStartsAboveWatermark`). The caller must
/// persist the membership before responding.
///
/// # Errors
/// Returns the errors of [`Membership::add`] and [`Membership::set_contact`]. An invalid contact can leave
/// the node added, but [`decide_join`] rejects such requests beforehand.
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
    change.contacts |= membership.set_contact(request.node, request.contact(timestamp))?.contacts;
    Ok(change)
}

fn check_request(request: &JoinRequest) -> Result<(), MembershipError> {
    check_name(&request.name)?;
    check_address(&request.gossip)?;
    check_http(&request.http)
}

/// Returns whether this node should abandon its cluster and join `remote`.
///
/// Only an empty single-member cluster dissolves. If both clusters qualify, the one with the greater ID
/// dissolves. All other clusters stay separate (`Rule::RandomClusterId`).
pub fn should_dissolve(local: ClusterSummary, remote: ClusterSummary) -> bool {
    let is_disposable = |summary: ClusterSummary| summary.members == 1 && summary.entries == 0;
    local.cluster != remote.cluster
        && is_disposable(local)
        && (!is_disposable(remote) || local.cluster > remote.cluster)
}
