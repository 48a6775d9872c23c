//! The voting protocol for evicting a member that is down.
//!
//! Two partitioned members must never evict each other: the merged membership would contain neither, and
//! their acknowledged writes would be lost (`Rule::EvictionNeedsMajority`). An *evictor* therefore collects
//! promises, as in Paxos, before it removes its *target*. Each voter persists its promise before responding.
//! The same vote is needed when a wiped node rejoins under its old name, because that removes its old ID
//! (`Rule::ReplacementIsEviction`). An eviction needs two majorities:
//!
//! * A majority of the **whole** membership. The target counts towards the total but never promises; the
//!   evictor's own promise counts.
//! * A majority of the *established* members. A member is established once all members know that it was
//!   added. This prevents a partitioned member from outvoting the others with nodes that it admitted itself
//!   (`Rule::EvictionNeedsEstablishedMajority`). While no member is established, this condition gives no
//!   protection.
//!
//! The evictor counts member M as established in two cases:
//!
//! * M was added at or below the *watermark*, the time up to which every member has every write.
//! * The evictor has been in sync with each of the other members at a time when that member knew of M.
//!
//! A voter promises only if all of the following hold:
//!
//! 1. The voter has the same membership as the evictor, the evictor is a member, and the voter considers the
//!    target down.
//! 2. The voter has not promised to evict the evictor.
//! 3. If the voter has promised to support evictions that the target itself started, the request has a later
//!    timestamp (*stamp*) than all of them.
//!
//! These conditions rule out cycles of evictions under one membership. Suppose that A evicts B and B evicts
//! C. The two majorities share a voter. That voter must have accepted B's request before A's: after promising
//! to evict B, it would refuse B's request (condition 2). By condition 3, A's stamp is then later than B's.
//! Stamps would have to decrease all the way around a cycle, which is impossible, so at least one member
//! always remains. The tests check all message orders.
//!
//! As a consequence, **a two-member cluster cannot replace a member that is down**. One member is not a
//! majority, and it cannot distinguish a dead peer from a partitioned one that still serves clients. An
//! operator must force that eviction; see `core/eviction.rs`.

use std::collections::{BTreeMap, BTreeSet};

use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::membership::{Membership, MembershipVersion};

/// An evictor's request for a promise, sent to every member except the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromiseRequest {
    /// The member that is running the eviction.
    pub evictor: NodeId,
    /// The member to be removed.
    pub target: NodeId,
    /// The start time of this attempt on the evictor's clock. Each retry uses a later stamp.
    pub stamp: Hlc,
    /// The version of the membership in which the majority is counted.
    pub membership_version: MembershipVersion,
}

/// The response to a [`PromiseRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromiseResponse {
    /// The request that this response belongs to.
    pub request: PromiseRequest,
    pub decision: PromiseDecision,
}

/// A member's vote on an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromiseDecision {
    /// The member has persisted its promise.
    Promised,
    /// The member refused, and its state is unchanged.
    Rejected(PromiseRejection),
}

/// The reason why a voter refuses a promise. In the messages, "it" is that voter.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromiseRejection {
    /// The memberships differ. The evictor should retry after they have been merged.
    #[error("it has a different membership")]
    MembershipMismatch,
    /// The evictor or the target is not a member, or they are the same node.
    #[error("the evictor and the target are not two distinct members")]
    InvalidMembers,
    /// The voter does not consider the target down, or is itself the target.
    #[error("it does not consider the target to be down")]
    TargetNotDown,
    /// The voter has promised to evict the evictor.
    #[error("it has promised to remove the evictor")]
    EvictorBeingEvicted,
    /// The voter has promised to support an eviction that the target started. A retry with a later stamp may
    /// succeed.
    #[error("it has promised to support an eviction by the target at {must_exceed}, and needs a later stamp")]
    StampTooOld { must_exceed: Hlc },
}

/// The outstanding promises that a member has made. They are persisted in its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promises {
    /// Maps each target to its evictors, and each evictor to the greatest stamp promised.
    by_target: BTreeMap<NodeId, BTreeMap<NodeId, Hlc>>,
}

impl Promises {
    /// Returns the response to a request, and the updated promises if they changed. The caller must **persist
    /// the updated promises before sending the response**.
    ///
    /// `target_down` states whether the local node considers the target down.
    pub fn handle_request(
        &self,
        local_id: NodeId,
        membership: &Membership,
        request: &PromiseRequest,
        target_down: bool,
    ) -> (PromiseResponse, Option<Self>) {
        match self.try_promise(local_id, membership, request, target_down) {
            Err(rejection) => {
                (PromiseResponse { request: *request, decision: PromiseDecision::Rejected(rejection) }, None)
            }
            Ok(promises) => (
                PromiseResponse { request: *request, decision: PromiseDecision::Promised },
                (promises != *self).then_some(promises),
            ),
        }
    }

    /// Returns a copy of the promises that includes one for `request`, or the reason for refusing it.
    fn try_promise(
        &self,
        local_id: NodeId,
        membership: &Membership,
        request: &PromiseRequest,
        target_down: bool,
    ) -> Result<Self, PromiseRejection> {
        if !membership.contains(request.evictor)
            || !membership.contains(request.target)
            || request.evictor == request.target
        {
            return Err(PromiseRejection::InvalidMembers);
        }
        if membership.member_set_hash() != request.membership_version {
            return Err(PromiseRejection::MembershipMismatch);
        }
        if !target_down || request.target == local_id {
            return Err(PromiseRejection::TargetNotDown);
        }
        if self.has_promised_to_remove(request.evictor) {
            return Err(PromiseRejection::EvictorBeingEvicted);
        }
        if let Some(must_exceed) =
            self.latest_stamp_promised_to(request.target).filter(|must_exceed| request.stamp <= *must_exceed)
        {
            return Err(PromiseRejection::StampTooOld { must_exceed });
        }
        let mut promises = self.clone();
        let stamp = promises.by_target.entry(request.target).or_default().entry(request.evictor).or_default();
        *stamp = request.stamp.max(*stamp);
        Ok(promises)
    }

    /// Returns whether this node has promised to support any eviction of `member`.
    pub fn has_promised_to_remove(&self, member: NodeId) -> bool {
        self.by_target.contains_key(&member)
    }

    /// Returns the latest stamp of any promise made to `evictor`.
    pub(crate) fn latest_stamp_promised_to(&self, evictor: NodeId) -> Option<Hlc> {
        self.by_target.values().filter_map(|evictors| evictors.get(&evictor)).max().copied()
    }

    /// Drops the promises whose target or evictor is no longer a member, and returns whether any were
    /// dropped. Persisting this change is optional.
    pub fn release_for_former_members(&mut self, membership: &Membership) -> bool {
        let len_before = self.len();
        self.by_target.retain(|target, evictors| {
            evictors.retain(|evictor, _| membership.contains(*evictor));
            membership.contains(*target) && !evictors.is_empty()
        });
        self.len() != len_before
    }

    /// Drops the promises that the local node (`evictor`) made to itself for evictions that it has since
    /// abandoned. Returns whether any promises were dropped. Persisting this change is optional.
    ///
    /// This is safe because an abandoned attempt is never resumed; a retry collects new promises. Keeping
    /// these promises would make the node reject requests from a target that has recovered.
    pub fn release_abandoned(&mut self, evictor: NodeId, is_still_evicting: impl Fn(NodeId) -> bool) -> bool {
        let len_before = self.len();
        self.by_target.retain(|target, evictors| {
            if !is_still_evicting(*target) {
                evictors.remove(&evictor);
            }
            !evictors.is_empty()
        });
        self.len() != len_before
    }

    /// Returns all promises as `(target, evictor, stamp)`.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, NodeId, Hlc)> {
        self.by_target.iter().flat_map(|(target, evictors)| {
            evictors.iter().map(|(evictor, stamp)| (*target, *evictor, *stamp))
        })
    }

    pub fn len(&self) -> usize {
        self.by_target.values().map(BTreeMap::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.by_target.is_empty()
    }
}

/// The vote count of an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PromiseCounts {
    /// The number of members that have promised, including the evictor.
    pub promised: usize,
    /// The size of a majority of the whole membership.
    pub needed: usize,
    /// The number of established members that have promised.
    pub established_promised: usize,
    /// The size of a majority of the established members, or 0 if there are none.
    pub established_needed: usize,
}

impl PromiseCounts {
    /// Returns whether both majorities have been reached.
    pub fn is_sufficient(self) -> bool {
        self.promised >= self.needed && self.established_promised >= self.established_needed
    }

    /// Returns `(promised, needed)` for the established members if only their majority is missing. Otherwise
    /// returns the counts for the whole membership.
    pub fn promised_and_needed(self) -> (usize, usize) {
        if self.promised >= self.needed && !self.is_sufficient() {
            return (self.established_promised, self.established_needed);
        }
        (self.promised, self.needed)
    }
}

/// The evictor's state for one attempt. It is not persisted; a new attempt collects all promises again.
#[derive(Clone, Debug)]
pub struct Eviction {
    request: PromiseRequest,
    members: BTreeSet<NodeId>,
    established: BTreeSet<NodeId>,
    promised: BTreeSet<NodeId>,
    rejections: BTreeMap<NodeId, PromiseRejection>,
}

impl Eviction {
    /// Starts an attempt and makes the evictor's own promise. The caller must **persist the returned promises
    /// before sending the request**.
    ///
    /// `stamp` comes from the evictor's clock and must exceed the [`Eviction::next_stamp_lower_bound`] of the
    /// previous attempt. Members added at or below `watermark` count as established.
    ///
    /// # Errors
    /// Returns a [`PromiseRejection`] if the evictor cannot make its own promise.
    pub fn start(
        local_id: NodeId,
        target: NodeId,
        stamp: Hlc,
        membership: &Membership,
        watermark: Hlc,
        own_promises: &Promises,
        target_down: bool,
    ) -> Result<(Self, Promises), PromiseRejection> {
        let request = PromiseRequest {
            evictor: local_id,
            target,
            stamp,
            membership_version: membership.member_set_hash(),
        };
        let promises = own_promises.try_promise(local_id, membership, &request, target_down)?;
        let members = membership.members().collect();
        let established = BTreeSet::new();
        let mut eviction =
            Self { request, members, established, promised: [local_id].into(), rejections: BTreeMap::new() };
        eviction.establish_members_added_up_to(membership, watermark);
        Ok((eviction, promises))
    }

    /// Marks the members added at or below `watermark` as established. Call this whenever the watermark
    /// advances. With more established members, the promises collected so far may no longer form a majority.
    pub fn establish_members_added_up_to(&mut self, membership: &Membership, watermark: Hlc) {
        let is_established =
            |id: &NodeId| membership.addition(*id).is_some_and(|add| add.added_at <= watermark);
        self.established.extend(self.members.iter().copied().filter(is_established));
    }

    /// Marks `members` as established. The caller must have verified that the whole cluster knows of their
    /// addition.
    pub fn add_established(&mut self, members: &[NodeId]) {
        self.established.extend(members.iter().copied().filter(|id| self.members.contains(id)));
    }

    /// Returns the request to send to each of [`Eviction::pending_members`].
    pub fn request(&self) -> &PromiseRequest {
        &self.request
    }

    /// Returns the members, other than the target, that have not promised yet. The request is idempotent, so
    /// the caller should resend it periodically.
    pub fn pending_members(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|id| *id != self.request.target && !self.promised.contains(id))
    }

    /// Records a response. `from` must be the connection's peer, not an ID taken from the message. Responses
    /// to other requests, from non-members or from the target are ignored.
    pub fn handle_response(&mut self, from: NodeId, response: &PromiseResponse) {
        if response.request != self.request || from == self.request.target || !self.members.contains(&from) {
            return;
        }
        match response.decision {
            PromiseDecision::Promised => {
                self.rejections.remove(&from);
                self.promised.insert(from);
            }
            PromiseDecision::Rejected(rejection) if !self.promised.contains(&from) => {
                self.rejections.insert(from, rejection);
            }
            PromiseDecision::Rejected(_) => {}
        }
    }

    /// Returns the current vote count.
    pub fn counts(&self) -> PromiseCounts {
        self.count_promises(|id| self.promised.contains(&id))
    }

    /// Returns the vote count that would result if exactly the members selected by `would_promise` promised.
    pub fn counts_assuming(&self, would_promise: impl Fn(NodeId) -> bool) -> PromiseCounts {
        self.count_promises(|id| id != self.request.target && would_promise(id))
    }

    fn count_promises(&self, has_promised: impl Fn(NodeId) -> bool) -> PromiseCounts {
        let established_needed =
            if self.established.is_empty() { 0 } else { majority(self.established.len()) };
        PromiseCounts {
            promised: self.members.iter().filter(|id| has_promised(**id)).count(),
            needed: majority(self.members.len()),
            established_promised: self.established.iter().filter(|id| has_promised(**id)).count(),
            established_needed,
        }
    }

    /// Returns whether the target may be removed: both majorities have promised, and the membership has not
    /// changed. A membership change requires a new attempt.
    pub fn can_remove(&self, membership: &Membership) -> bool {
        membership.member_set_hash() == self.request.membership_version && self.counts().is_sufficient()
    }

    /// Returns whether the established members that promised outnumber all members that did not. `counts`
    /// must belong to this attempt. An automatic eviction needs this in addition to the two majorities.
    ///
    /// The two majorities can exist on both sides of a partition if one side knows few or no established
    /// members and admits new nodes. This condition cannot. Each side's established voters are known to the
    /// other side, where they count as members that did not promise, so each group would have to be larger
    /// than the other.
    pub fn has_established_lead(&self, counts: PromiseCounts) -> bool {
        counts.established_promised > self.members.len() - counts.promised
    }

    /// Returns the members that refused, with their reasons.
    pub fn rejections(&self) -> &BTreeMap<NodeId, PromiseRejection> {
        &self.rejections
    }

    /// Returns the lower bound that the next attempt's stamp must exceed. It is the maximum of this attempt's
    /// stamp and the stamps in all `StampTooOld` rejections.
    pub fn next_stamp_lower_bound(&self) -> Hlc {
        let rejected_stamps = self.rejections.values().filter_map(|rejection| match rejection {
            PromiseRejection::StampTooOld { must_exceed } => Some(*must_exceed),
            _ => None,
        });
        rejected_stamps.fold(self.request.stamp, Hlc::max)
    }
}

fn majority(n: usize) -> usize {
    n / 2 + 1
}

#[cfg(test)]
mod tests;
