//! The voting protocol for evicting a member that is down.
//!
//! Two partitioned members must never evict each other: the merged membership would contain neither, and
//! their acknowledged writes would be lost (`Rule::EvictionNeedsMajority`). An *evictor* therefore collects
//! promises, as in Paxos, before it removes its *target*. The same applies when a wiped node rejoins under
//! its old name (`Rule::ReplacementIsEviction`). Each member persists its promise before responding. An
//! eviction needs two majorities:
//!
//! * A majority of the **whole** membership. The target counts towards the total but never promises; the
//!   evictor's own promise counts.
//! * A majority of the *established* members, whose additions every member knows. This prevents a partitioned
//!   member from outvoting the others with nodes that it admitted itself
//!   (`Rule::EvictionNeedsEstablishedMajority`). A member is established if it was added at or below the
//!   watermark, or if each other member knew of it when the evictor last verified that member to be in sync.
//!   While no member is established, this condition is vacuous and gives no protection.
//!
//! A member promises only if all of the following hold:
//!
//! 1. It has the same membership, the evictor is a member, and it considers the target down.
//! 2. It has not promised to evict the evictor.
//! 3. The request's stamp is later than that of any promise that it has made to the *target*, acting as an
//!    evictor.
//!
//! These conditions rule out cycles of evictions under one membership. Any two majorities share a member. If
//! A evicts B and B evicts C, the shared member must have promised B first, because of condition 2. By
//! condition 3, A's stamp is then later than B's. Stamps would have to decrease all the way around a cycle,
//! which is impossible, so at least one member always remains. The tests check all message orders.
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
    pub membership: MembershipVersion,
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

/// The reason why a member refuses a promise.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromiseRejection {
    /// The memberships differ. The evictor should retry after they have been merged.
    #[error("it has a different membership")]
    MembershipMismatch,
    /// The evictor or the target is not a member, or they are the same node.
    #[error("the evictor and the target are not two distinct members")]
    InvalidMembers,
    /// The responder does not consider the target down, or is itself the target.
    #[error("it does not consider the target to be down")]
    TargetNotDown,
    /// The responder has promised to evict the evictor.
    #[error("it has promised to remove the evictor")]
    EvictorBeingEvicted,
    /// The responder has promised to support an eviction run by the target. A retry with a later stamp may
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
        if membership.version() != request.membership {
            return Err(PromiseRejection::MembershipMismatch);
        }
        if !target_down || request.target == local_id {
            return Err(PromiseRejection::TargetNotDown);
        }
        if self.has_promised_to_remove(request.evictor) {
            return Err(PromiseRejection::EvictorBeingEvicted);
        }
        if let Some(must_exceed) =
            self.latest_stamp_for(request.target).filter(|must_exceed| request.stamp <= *must_exceed)
        {
            return Err(PromiseRejection::StampTooOld { must_exceed });
        }
        let mut promises = self.clone();
        let stamp = promises.by_target.entry(request.target).or_default().entry(request.evictor).or_default();
        *stamp = request.stamp.max(*stamp);
        Ok(promises)
    }

    /// Returns whether this node has promised any evictor to remove `member`.
    pub fn has_promised_to_remove(&self, member: NodeId) -> bool {
        self.by_target.contains_key(&member)
    }

    /// Returns the latest stamp of any promise made to `evictor`.
    pub(crate) fn latest_stamp_for(&self, evictor: NodeId) -> Option<Hlc> {
        self.by_target.values().filter_map(|evictors| evictors.get(&evictor)).max().copied()
    }

    /// Drops the promises whose target or evictor is no longer a member, and returns whether any were
    /// dropped. Persisting this change is optional.
    pub fn release(&mut self, membership: &Membership) -> bool {
        let len_before = self.len();
        self.by_target.retain(|target, evictors| {
            evictors.retain(|evictor, _| membership.contains(*evictor));
            membership.contains(*target) && !evictors.is_empty()
        });
        self.len() != len_before
    }

    /// Drops the promises that `evictor`, the local node, made to itself for evictions that are no longer
    /// pending. Returns whether any were dropped. Persisting this change is optional.
    ///
    /// This is safe because an abandoned attempt is never resumed; a retry collects new promises. Keeping
    /// these promises would make the node reject requests from a target that has recovered.
    pub fn release_abandoned(&mut self, evictor: NodeId, is_pending: impl Fn(NodeId) -> bool) -> bool {
        let len_before = self.len();
        self.by_target.retain(|target, evictors| {
            if !is_pending(*target) {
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

    /// Returns `(promised, needed)` for the established members if only their majority is missing, and for
    /// the whole membership otherwise.
    pub fn limiting_counts(self) -> (usize, usize) {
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
    /// `stamp` comes from the evictor's clock and must exceed the [`Eviction::stamp_floor`] of the previous
    /// attempt. Members added at or below `watermark` count as established.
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
        let request = PromiseRequest { evictor: local_id, target, stamp, membership: membership.version() };
        let promises = own_promises.try_promise(local_id, membership, &request, target_down)?;
        let members = membership.members().collect();
        let established = BTreeSet::new();
        let mut eviction =
            Self { request, members, established, promised: [local_id].into(), rejections: BTreeMap::new() };
        eviction.update_watermark(membership, watermark);
        Ok((eviction, promises))
    }

    /// Marks the members added at or below `watermark` as established. Call this whenever the watermark
    /// advances, because the promises that sufficed under the old watermark may all come from one side of a
    /// partition.
    pub fn update_watermark(&mut self, membership: &Membership, watermark: Hlc) {
        let is_established = |id: &NodeId| membership.addition(*id).is_some_and(|add| add.at <= watermark);
        self.established.extend(self.members.iter().copied().filter(is_established));
    }

    /// Marks `members` as established. The caller must have verified that every member knows their additions.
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
        membership.version() == self.request.membership && self.counts().is_sufficient()
    }

    /// Returns the members that refused, with their reasons.
    pub fn rejections(&self) -> &BTreeMap<NodeId, PromiseRejection> {
        &self.rejections
    }

    /// Returns the timestamp that the next attempt's stamp must exceed: the greatest of this attempt's stamp
    /// and those in `StampTooOld` rejections.
    pub fn stamp_floor(&self) -> Hlc {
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
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::membership::{Addition, Contact, Removal};

    fn membership(members: u64) -> Membership {
        let address = || "a:1".to_owned();
        let contact = Contact { stamp: Hlc::new(1, 0), gossip: address(), http: address() };
        let mut membership = Membership::with_founder(NodeId(0), "n0", contact).unwrap();
        for id in 1..members {
            let add = Addition { at: Hlc::new(1 + id, 0), introducer: NodeId(0), name: format!("n{id}") };
            membership.add(NodeId(id), add).unwrap();
        }
        membership
    }

    fn promise_request(membership: &Membership, evictor: u64, target: u64, stamp: u64) -> PromiseRequest {
        PromiseRequest {
            evictor: NodeId(evictor),
            target: NodeId(target),
            stamp: Hlc::new(stamp, 0),
            membership: membership.version(),
        }
    }

    fn start(membership: &Membership, evictor: u64, target: u64, watermark: Hlc) -> Eviction {
        let stamp = Hlc::new(50, 0);
        let own_promises = Promises::default();
        Eviction::start(NodeId(evictor), NodeId(target), stamp, membership, watermark, &own_promises, true)
            .unwrap()
            .0
    }

    fn decide(
        promises: &mut Promises,
        local_id: u64,
        membership: &Membership,
        request: &PromiseRequest,
    ) -> PromiseDecision {
        let (response, updated) = promises.handle_request(NodeId(local_id), membership, request, true);
        if let Some(updated) = updated {
            *promises = updated;
        }
        response.decision
    }

    fn rejected(rejection: PromiseRejection) -> PromiseDecision {
        PromiseDecision::Rejected(rejection)
    }

    #[test]
    fn two_of_three_promises_evict_a_member() {
        let membership = membership(3);
        let (mut a, mut b) = (Promises::default(), Promises::default());
        let stamp = Hlc::new(9, 0);
        let (mut eviction, own_promises) =
            Eviction::start(NodeId(0), NodeId(2), stamp, &membership, Hlc::ZERO, &a, true).unwrap();
        a = own_promises;
        assert!(a.has_promised_to_remove(NodeId(2)));
        assert_eq!(eviction.pending_members().collect::<Vec<_>>(), [NodeId(1)]);
        assert!(!eviction.can_remove(&membership));
        let (response, updated) = b.handle_request(NodeId(1), &membership, eviction.request(), true);
        b = updated.unwrap();
        eviction.handle_response(NodeId(1), &response);
        let counts = PromiseCounts { promised: 2, needed: 2, established_promised: 0, established_needed: 0 };
        assert_eq!(eviction.counts(), counts);
        assert!(eviction.can_remove(&membership));
        let (repeated, updated_again) = b.handle_request(NodeId(1), &membership, eviction.request(), true);
        assert_eq!((repeated.decision, updated_again), (PromiseDecision::Promised, None));

        let mut after = membership.clone();
        after.remove(NodeId(2), Removal { at: stamp, removed_by: NodeId(0) }).unwrap();
        assert!(!eviction.can_remove(&after));
        assert!(a.release(&after) && a.is_empty());
        assert!(b.release(&after) && b.is_empty());
    }

    #[test]
    fn two_member_cluster_cannot_evict() {
        let eviction = start(&membership(2), 0, 1, Hlc::ZERO);
        assert_eq!(eviction.pending_members().count(), 0);
        assert!(!eviction.counts().is_sufficient());
    }

    #[test]
    fn rejections_give_reason_and_leave_state_unchanged() {
        let membership = membership(4);
        let mut other = membership.clone();
        other.remove(NodeId(3), Removal { at: Hlc::new(7, 0), removed_by: NodeId(0) }).unwrap();
        let fresh = Promises::default();
        let decision_of = |promises: &Promises, membership: &Membership, request: &PromiseRequest, down| {
            let (response, updated) = promises.handle_request(NodeId(1), membership, request, down);
            assert_eq!(updated, None);
            response.decision
        };
        let valid = promise_request(&membership, 0, 2, 10);
        assert_eq!(decision_of(&fresh, &other, &valid, true), rejected(PromiseRejection::MembershipMismatch));
        assert_eq!(
            decision_of(&fresh, &membership, &valid, false),
            rejected(PromiseRejection::TargetNotDown)
        );
        assert_eq!(
            decision_of(&fresh, &membership, &promise_request(&membership, 0, 1, 10), true),
            rejected(PromiseRejection::TargetNotDown)
        );
        assert_eq!(
            decision_of(&fresh, &membership, &promise_request(&membership, 0, 0, 10), true),
            rejected(PromiseRejection::InvalidMembers)
        );
        assert_eq!(
            decision_of(&fresh, &membership, &promise_request(&membership, 0, 9, 10), true),
            rejected(PromiseRejection::InvalidMembers)
        );
        assert_eq!(
            decision_of(&fresh, &other, &promise_request(&other, 3, 2, 10), true),
            rejected(PromiseRejection::InvalidMembers)
        );
        let mut promised = Promises::default();
        assert_eq!(decide(&mut promised, 1, &membership, &valid), PromiseDecision::Promised);
        assert_eq!(
            decision_of(&promised, &membership, &promise_request(&membership, 2, 3, 99), true),
            rejected(PromiseRejection::EvictorBeingEvicted)
        );
        let must_exceed = valid.stamp;
        assert_eq!(
            decision_of(&promised, &membership, &promise_request(&membership, 3, 0, 10), true),
            rejected(PromiseRejection::StampTooOld { must_exceed })
        );
        assert_eq!(
            decide(&mut promised, 1, &membership, &promise_request(&membership, 3, 0, 11)),
            PromiseDecision::Promised
        );
        assert_eq!(promised.iter().count(), promised.len());
    }

    #[test]
    fn dead_evictor_does_not_block_later_evictions() {
        // Node 0 collected promises to evict node 4 and then died. The others can still evict node 0 by using
        // a later stamp.
        let membership = membership(5);
        let mut disks: BTreeMap<u64, Promises> =
            (1..4).map(|local_id| (local_id, Promises::default())).collect();
        for (local_id, disk) in &mut disks {
            assert_eq!(
                decide(disk, *local_id, &membership, &promise_request(&membership, 0, 4, 10)),
                PromiseDecision::Promised
            );
        }
        let too_early =
            Eviction::start(NodeId(1), NodeId(0), Hlc::new(10, 0), &membership, Hlc::ZERO, &disks[&1], true);
        assert!(matches!(too_early, Err(PromiseRejection::StampTooOld { .. })));
        let mut eviction = start(&membership, 1, 0, Hlc::ZERO);
        for local_id in [2, 3] {
            let (response, _) =
                disks[&local_id].handle_request(NodeId(local_id), &membership, eviction.request(), true);
            eviction.handle_response(NodeId(local_id), &response);
        }
        assert!(eviction.can_remove(&membership));
    }

    #[test]
    fn abandoned_attempt_does_not_block_its_target() {
        let membership = membership(3);
        let (mut own_promises, other) = (Promises::default(), Promises::default());
        assert_eq!(
            decide(&mut own_promises, 1, &membership, &promise_request(&membership, 1, 2, 10)),
            PromiseDecision::Promised
        );
        assert_eq!(
            decide(&mut own_promises, 1, &membership, &promise_request(&membership, 2, 0, 11)),
            rejected(PromiseRejection::EvictorBeingEvicted)
        );
        assert!(
            !own_promises.release_abandoned(NodeId(1), |target| target == NodeId(2)),
            "the eviction is still pending"
        );
        assert!(own_promises.release_abandoned(NodeId(1), |_| false) && own_promises == other);
        assert_eq!(
            decide(&mut own_promises, 1, &membership, &promise_request(&membership, 2, 0, 11)),
            PromiseDecision::Promised
        );
        assert!(!own_promises.release_abandoned(NodeId(1), |_| false), "promises to other evictors are kept");
    }

    #[test]
    fn retry_stamp_exceeds_rejected_stamps() {
        let membership = membership(3);
        let mut eviction = start(&membership, 0, 2, Hlc::ZERO);
        let must_exceed = Hlc::new(70, 3);
        let response = PromiseResponse {
            request: *eviction.request(),
            decision: rejected(PromiseRejection::StampTooOld { must_exceed }),
        };
        eviction.handle_response(NodeId(1), &response);
        assert_eq!(eviction.stamp_floor(), must_exceed);
        assert_eq!(eviction.rejections().len(), 1);
    }

    #[test]
    fn ignores_foreign_stale_and_duplicate_responses() {
        let membership = membership(5);
        let mut eviction = start(&membership, 0, 4, Hlc::ZERO);
        let valid = PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised };
        let stale =
            PromiseResponse { request: PromiseRequest { stamp: Hlc::new(1, 0), ..valid.request }, ..valid };
        eviction.handle_response(NodeId(4), &valid);
        eviction.handle_response(NodeId(77), &valid);
        eviction.handle_response(NodeId(1), &stale);
        for _ in 0..3 {
            eviction.handle_response(NodeId(2), &valid);
        }
        assert_eq!(eviction.counts().promised, 2);
    }

    #[test]
    fn new_members_cannot_outvote_established_members() {
        // Node 0 was partitioned from nodes 1 and 2, and admitted nodes 3 and 4. Nodes 0, 1 and 2 were added
        // at times 1, 2 and 3, so they are established.
        let membership = membership(5);
        let mut eviction = start(&membership, 0, 1, Hlc::new(3, 0));
        for id in [3, 4] {
            eviction.handle_response(
                NodeId(id),
                &PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised },
            );
        }
        let counts = PromiseCounts { promised: 3, needed: 3, established_promised: 1, established_needed: 2 };
        assert_eq!(eviction.counts(), counts);
        assert!(!eviction.can_remove(&membership));
        eviction.handle_response(
            NodeId(2),
            &PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised },
        );
        assert!(eviction.can_remove(&membership));
        // The result is the same if the watermark advances after the promises were collected.
        let mut eviction = start(&membership, 0, 1, Hlc::ZERO);
        for id in [3, 4] {
            eviction.handle_response(
                NodeId(id),
                &PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised },
            );
        }
        assert!(eviction.can_remove(&membership));
        eviction.update_watermark(&membership, Hlc::new(3, 0));
        assert_eq!(eviction.counts(), counts);
        assert!(!eviction.can_remove(&membership));
    }

    /// Two disks are lost in quick succession: node 0 has just replaced the first, and node 1 is the second.
    /// The watermark cannot advance while node 1 is down.
    #[test]
    fn member_known_to_all_is_established_before_watermark() {
        let membership = membership(3);
        let mut eviction = start(&membership, 2, 1, Hlc::ZERO);
        eviction.add_established(&[NodeId(1), NodeId(2)]);
        eviction.handle_response(
            NodeId(0),
            &PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised },
        );
        assert_eq!((eviction.counts().limiting_counts(), eviction.can_remove(&membership)), ((1, 2), false));
        eviction.add_established(&[NodeId(0), NodeId(1), NodeId(2), NodeId(77)]);
        assert_eq!((eviction.counts().limiting_counts(), eviction.can_remove(&membership)), ((2, 2), true));
    }

    /// Returns every permutation of every subset of `items`, including the empty one.
    fn orderings(items: &[usize]) -> Vec<Vec<usize>> {
        let mut all = vec![vec![]];
        for item in items {
            let rest: Vec<usize> = items.iter().copied().filter(|other| other != item).collect();
            all.extend(orderings(&rest).into_iter().map(|mut order| {
                order.insert(0, *item);
                order
            }));
        }
        all
    }

    /// Calls `check` with the success of each eviction, for every order in which each member can receive or
    /// miss the requests. An evictor's own promise is ordered like any other, and its eviction cannot succeed
    /// without it.
    fn for_each_outcome(members: u64, requests: &[(u64, u64, u64)], check: impl Fn(&[bool])) {
        let membership = membership(members);
        let requests: Vec<PromiseRequest> = requests
            .iter()
            .map(|(evictor, target, stamp)| promise_request(&membership, *evictor, *target, *stamp))
            .collect();
        let orderings = orderings(&(0..requests.len()).collect::<Vec<_>>());
        // A member's promises depend only on the order in which that member receives the requests.
        let promised: Vec<Vec<u32>> = (0..members)
            .map(|local_id| {
                let mut masks: Vec<u32> = orderings
                    .iter()
                    .map(|order| promise_mask(local_id, &membership, &requests, order))
                    .collect();
                masks.sort_unstable();
                masks.dedup();
                masks
            })
            .collect();
        let mut choice = vec![0; promised.len()];
        loop {
            let masks: Vec<u32> = choice.iter().zip(&promised).map(|(i, masks)| masks[*i]).collect();
            let succeeded = |(i, request): (usize, &PromiseRequest)| {
                let has_promised = |id: usize| masks[id] >> i & 1 == 1;
                let count = (0..masks.len()).filter(|id| has_promised(*id)).count();
                has_promised(request.evictor.0 as usize) && count >= majority(masks.len())
            };
            check(&requests.iter().enumerate().map(succeeded).collect::<Vec<_>>());
            let Some(next) = (0..choice.len()).find(|i| choice[*i] + 1 < promised[*i].len()) else { return };
            choice[next] += 1;
            choice[..next].fill(0);
        }
    }

    fn promise_mask(
        local_id: u64,
        membership: &Membership,
        requests: &[PromiseRequest],
        order: &[usize],
    ) -> u32 {
        let mut promises = Promises::default();
        let granted = order.iter().filter(|i| {
            decide(&mut promises, local_id, membership, &requests[**i]) == PromiseDecision::Promised
        });
        granted.fold(0, |mask, i| mask | 1 << i)
    }

    #[test]
    fn two_members_never_evict_each_other_in_any_order() {
        for members in 2..=6 {
            for (first, second) in [(10, 20), (20, 10), (10, 10)] {
                for_each_outcome(members, &[(0, 1, first), (1, 0, second)], |succeeded| {
                    assert!(!(succeeded[0] && succeeded[1]))
                });
            }
        }
    }

    #[test]
    fn two_members_never_evict_each_other_with_retries() {
        let requests = [(0, 1, 10), (1, 0, 11), (0, 1, 12), (1, 0, 13)];
        for members in 2..=5 {
            for_each_outcome(members, &requests, |succeeded| {
                assert!(!((succeeded[0] || succeeded[2]) && (succeeded[1] || succeeded[3])))
            });
        }
    }

    #[test]
    fn three_member_eviction_cycle_never_completes() {
        for members in 3..=5 {
            for stamps in [[10, 20, 30], [30, 20, 10], [20, 10, 30], [10, 10, 10]] {
                let [a, b, c] = stamps;
                for_each_outcome(members, &[(0, 1, a), (1, 2, b), (2, 0, c)], |succeeded| {
                    assert!(succeeded.contains(&false))
                });
            }
        }
    }

    /// A member in the randomized test below, with its durable state and its eviction in progress.
    #[derive(Clone)]
    struct Member {
        membership: Membership,
        promises: Promises,
        eviction: Option<Eviction>,
    }

    proptest! {
        /// Runs random sequences of evictions, pairwise membership merges, crashes and repeated requests. Two
        /// members must never evict each other, and at least one member must remain.
        #[test]
        fn evictions_are_never_mutual_in_long_runs(
            count in 2..=6_usize,
            steps in prop::collection::vec((0..5_u8, 0..6_usize, 0..6_usize), 1..400),
        ) {
            let initial = membership(count as u64);
            let fresh = Member { membership: initial, promises: Promises::default(), eviction: None };
            let mut members = vec![fresh; count];
            let mut evicted: BTreeSet<(usize, usize)> = BTreeSet::new();
            for (now, (kind, a, b)) in steps.into_iter().enumerate() {
                let (a, b) = (a % count, b % count);
                match kind {
                    0 => start_eviction(&mut members[a], a, b, now),
                    1 | 2 => request_promise(&mut members, a, b),
                    3 => complete_eviction(&mut members[a], a, now, &mut evicted),
                    _ if now % 7 == 0 => {
                        members[a].eviction = None;
                        members[a].promises.release_abandoned(NodeId(a as u64), |_| false);
                    }
                    _ => {
                        let other = members[b].membership.clone();
                        members[a].membership.merge(&other).unwrap();
                        let membership = members[a].membership.clone();
                        members[a].promises.release(&membership);
                    }
                }
                prop_assert!(evicted.iter().all(|(a, b)| !evicted.contains(&(*b, *a))), "{evicted:?}");
            }
            let mut all = Membership::default();
            for member in &members {
                all.merge(&member.membership).unwrap();
            }
            prop_assert!(!all.is_empty(), "{evicted:?}");
        }
    }

    fn start_eviction(member: &mut Member, local_id: usize, target: usize, now: usize) {
        let stamp_floor = member.eviction.as_ref().map_or(Hlc::ZERO, Eviction::stamp_floor);
        let stamp = Hlc::new(now as u64, 0).max(stamp_floor.next().unwrap());
        let (local_id, target) = (NodeId(local_id as u64), NodeId(target as u64));
        let started =
            Eviction::start(local_id, target, stamp, &member.membership, Hlc::ZERO, &member.promises, true);
        if let Ok((eviction, promises)) = started {
            member.promises = promises;
            member.eviction = Some(eviction);
        }
    }

    fn request_promise(members: &mut [Member], evictor: usize, voter: usize) {
        let Some(mut eviction) = members[evictor].eviction.clone() else { return };
        let member = &mut members[voter];
        let (response, updated) = member.promises.handle_request(
            NodeId(voter as u64),
            &member.membership,
            eviction.request(),
            true,
        );
        if let Some(updated) = updated {
            member.promises = updated;
        }
        eviction.handle_response(NodeId(voter as u64), &response);
        members[evictor].eviction = Some(eviction);
    }

    fn complete_eviction(
        member: &mut Member,
        local_id: usize,
        now: usize,
        evicted: &mut BTreeSet<(usize, usize)>,
    ) {
        let Some(eviction) =
            member.eviction.clone().filter(|eviction| eviction.can_remove(&member.membership))
        else {
            return;
        };
        let target = eviction.request().target;
        let removal = Removal { at: Hlc::new(now as u64, 0), removed_by: NodeId(local_id as u64) };
        member.membership.remove(target, removal).unwrap();
        member.promises.release(&member.membership);
        member.eviction = None;
        evicted.insert((local_id, target.0 as usize));
    }
}
