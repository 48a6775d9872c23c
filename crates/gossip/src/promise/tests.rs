//! Tests of eviction voting, including exhaustive checks of all message orders.
//!
//! An *evictor* removes a *target* after it has collected promises, as in Paxos. Each attempt has a
//! timestamp, its *stamp*. The evictor needs a majority of all members, and a majority of the established
//! members.
//!
//! A member is *established* once all members know that it was added. The *watermark* is the time up to which
//! every member has every write, so a member that was added by then is established.
//!
//! The last argument of `Eviction::start` and `handle_request` says whether the voter considers the target
//! down.

use proptest::prelude::*;

use super::*;
use crate::membership::{Addition, ContactRecord, Removal};

fn new_membership(member_count: u64) -> Membership {
    let address = || "a:1".to_owned();
    let contact = ContactRecord { stamp: Hlc::new(1, 0), gossip: address(), http: address() };
    let mut membership = Membership::with_founder(NodeId(0), "n0", contact).unwrap();
    for id in 1..member_count {
        let addition =
            Addition { added_at: Hlc::new(1 + id, 0), introducer: NodeId(0), name: format!("n{id}") };
        membership.add(NodeId(id), addition).unwrap();
    }
    membership
}

fn promise_request(membership: &Membership, evictor: u64, target: u64, stamp: u64) -> PromiseRequest {
    PromiseRequest {
        evictor: NodeId(evictor),
        target: NodeId(target),
        stamp: Hlc::new(stamp, 0),
        membership_version: membership.member_set_hash(),
    }
}

fn new_eviction(membership: &Membership, evictor: u64, target: u64, watermark: Hlc) -> Eviction {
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
    let membership = new_membership(3);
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

    let mut membership_after_removal = membership.clone();
    membership_after_removal.remove(NodeId(2), Removal { removed_at: stamp, removed_by: NodeId(0) }).unwrap();
    assert!(!eviction.can_remove(&membership_after_removal));
    assert!(a.release_for_former_members(&membership_after_removal) && a.is_empty());
    assert!(b.release_for_former_members(&membership_after_removal) && b.is_empty());
}

#[test]
fn two_member_cluster_cannot_evict() {
    let eviction = new_eviction(&new_membership(2), 0, 1, Hlc::ZERO);
    assert_eq!(eviction.pending_members().count(), 0);
    assert!(!eviction.counts().is_sufficient());
}

#[test]
fn rejections_give_reason_and_leave_state_unchanged() {
    let membership = new_membership(4);
    let mut smaller_membership = membership.clone();
    smaller_membership
        .remove(NodeId(3), Removal { removed_at: Hlc::new(7, 0), removed_by: NodeId(0) })
        .unwrap();
    let no_promises = Promises::default();
    let decision_of =
        |promises: &Promises, membership: &Membership, request: &PromiseRequest, target_down| {
            let (response, updated) = promises.handle_request(NodeId(1), membership, request, target_down);
            assert_eq!(updated, None);
            response.decision
        };
    let valid_request = promise_request(&membership, 0, 2, 10);
    assert_eq!(
        decision_of(&no_promises, &smaller_membership, &valid_request, true),
        rejected(PromiseRejection::MembershipMismatch)
    );
    assert_eq!(
        decision_of(&no_promises, &membership, &valid_request, false),
        rejected(PromiseRejection::TargetNotDown)
    );
    assert_eq!(
        decision_of(&no_promises, &membership, &promise_request(&membership, 0, 1, 10), true),
        rejected(PromiseRejection::TargetNotDown)
    );
    assert_eq!(
        decision_of(&no_promises, &membership, &promise_request(&membership, 0, 0, 10), true),
        rejected(PromiseRejection::InvalidMembers)
    );
    assert_eq!(
        decision_of(&no_promises, &membership, &promise_request(&membership, 0, 9, 10), true),
        rejected(PromiseRejection::InvalidMembers)
    );
    assert_eq!(
        decision_of(&no_promises, &smaller_membership, &promise_request(&smaller_membership, 3, 2, 10), true),
        rejected(PromiseRejection::InvalidMembers)
    );
    let mut promises_after_vote = Promises::default();
    assert_eq!(decide(&mut promises_after_vote, 1, &membership, &valid_request), PromiseDecision::Promised);
    assert_eq!(
        decision_of(&promises_after_vote, &membership, &promise_request(&membership, 2, 3, 99), true),
        rejected(PromiseRejection::EvictorBeingEvicted)
    );
    let must_exceed = valid_request.stamp;
    assert_eq!(
        decision_of(&promises_after_vote, &membership, &promise_request(&membership, 3, 0, 10), true),
        rejected(PromiseRejection::StampTooOld { must_exceed })
    );
    assert_eq!(
        decide(&mut promises_after_vote, 1, &membership, &promise_request(&membership, 3, 0, 11)),
        PromiseDecision::Promised
    );
    assert_eq!(promises_after_vote.iter().count(), promises_after_vote.len());
}

#[test]
fn dead_evictor_does_not_block_later_evictions() {
    // Node 0 collected promises to evict node 4 and then died. The others can still evict node 0 by using
    // a later stamp.
    let membership = new_membership(5);
    let mut promises_by_member: BTreeMap<u64, Promises> =
        (1..4).map(|local_id| (local_id, Promises::default())).collect();
    for (local_id, promises) in &mut promises_by_member {
        assert_eq!(
            decide(promises, *local_id, &membership, &promise_request(&membership, 0, 4, 10)),
            PromiseDecision::Promised
        );
    }
    let start_with_old_stamp = Eviction::start(
        NodeId(1),
        NodeId(0),
        Hlc::new(10, 0),
        &membership,
        Hlc::ZERO,
        &promises_by_member[&1],
        true,
    );
    assert!(matches!(start_with_old_stamp, Err(PromiseRejection::StampTooOld { .. })));
    let mut eviction = new_eviction(&membership, 1, 0, Hlc::ZERO);
    for local_id in [2, 3] {
        let (response, _) = promises_by_member[&local_id].handle_request(
            NodeId(local_id),
            &membership,
            eviction.request(),
            true,
        );
        eviction.handle_response(NodeId(local_id), &response);
    }
    assert!(eviction.can_remove(&membership));
}

#[test]
fn abandoned_attempt_does_not_block_its_target() {
    let membership = new_membership(3);
    let (mut own_promises, no_promises) = (Promises::default(), Promises::default());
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
    assert!(own_promises.release_abandoned(NodeId(1), |_| false) && own_promises == no_promises);
    assert_eq!(
        decide(&mut own_promises, 1, &membership, &promise_request(&membership, 2, 0, 11)),
        PromiseDecision::Promised
    );
    assert!(!own_promises.release_abandoned(NodeId(1), |_| false), "promises to other evictors are kept");
}

#[test]
fn next_stamp_must_exceed_the_stamps_in_rejections() {
    let membership = new_membership(3);
    let mut eviction = new_eviction(&membership, 0, 2, Hlc::ZERO);
    let must_exceed = Hlc::new(70, 3);
    let response = PromiseResponse {
        request: *eviction.request(),
        decision: rejected(PromiseRejection::StampTooOld { must_exceed }),
    };
    eviction.handle_response(NodeId(1), &response);
    assert_eq!(eviction.next_stamp_lower_bound(), must_exceed);
    assert_eq!(eviction.rejections().len(), 1);
}

#[test]
fn ignores_stale_responses_duplicates_and_non_voters() {
    let membership = new_membership(5);
    let mut eviction = new_eviction(&membership, 0, 4, Hlc::ZERO);
    let valid_response =
        PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised };
    let stale_response = PromiseResponse {
        request: PromiseRequest { stamp: Hlc::new(1, 0), ..valid_response.request },
        ..valid_response
    };
    eviction.handle_response(NodeId(4), &valid_response);
    eviction.handle_response(NodeId(77), &valid_response);
    eviction.handle_response(NodeId(1), &stale_response);
    for _ in 0..3 {
        eviction.handle_response(NodeId(2), &valid_response);
    }
    assert_eq!(eviction.counts().promised, 2);
}

#[test]
fn new_members_cannot_outvote_established_members() {
    // Node 0 was partitioned from nodes 1 and 2, and admitted nodes 3 and 4. Nodes 0, 1 and 2 were added at
    // times 1, 2 and 3, so a watermark of 3 makes them established.
    let membership = new_membership(5);
    let mut eviction = new_eviction(&membership, 0, 1, Hlc::new(3, 0));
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
    let mut eviction = new_eviction(&membership, 0, 1, Hlc::ZERO);
    for id in [3, 4] {
        eviction.handle_response(
            NodeId(id),
            &PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised },
        );
    }
    assert!(eviction.can_remove(&membership));
    eviction.establish_members_added_up_to(&membership, Hlc::new(3, 0));
    assert_eq!(eviction.counts(), counts);
    assert!(!eviction.can_remove(&membership));
}

/// Two members lose their disks in quick succession. Node 0 is the replacement for the first. The second,
/// node 1, is still down, so the watermark cannot advance.
#[test]
fn member_known_to_all_is_established_without_the_watermark() {
    let membership = new_membership(3);
    let mut eviction = new_eviction(&membership, 2, 1, Hlc::ZERO);
    eviction.add_established(&[NodeId(1), NodeId(2)]);
    eviction.handle_response(
        NodeId(0),
        &PromiseResponse { request: *eviction.request(), decision: PromiseDecision::Promised },
    );
    // Only the majority of the established members is missing, so `promised_and_needed` returns their counts.
    assert_eq!((eviction.counts().promised_and_needed(), eviction.can_remove(&membership)), ((1, 2), false));
    eviction.add_established(&[NodeId(0), NodeId(1), NodeId(2), NodeId(77)]);
    assert_eq!((eviction.counts().promised_and_needed(), eviction.can_remove(&membership)), ((2, 2), true));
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

/// Tries every order in which each member can receive or miss the requests. Each request is
/// `(evictor, target, stamp)`. For each outcome, `check` gets one flag per request, which is true if that
/// eviction succeeded.
///
/// An evictor receives its own request like any other member, and needs its own promise to succeed.
fn for_each_outcome(member_count: u64, requests: &[(u64, u64, u64)], check: impl Fn(&[bool])) {
    let membership = new_membership(member_count);
    let requests: Vec<PromiseRequest> = requests
        .iter()
        .map(|(evictor, target, stamp)| promise_request(&membership, *evictor, *target, *stamp))
        .collect();
    let orderings = orderings(&(0..requests.len()).collect::<Vec<_>>());
    // A member's promises depend only on the order in which that member receives the requests.
    let masks_by_member: Vec<Vec<u32>> = (0..member_count)
        .map(|local_id| {
            let mut masks: Vec<u32> =
                orderings.iter().map(|order| promise_mask(local_id, &membership, &requests, order)).collect();
            masks.sort_unstable();
            masks.dedup();
            masks
        })
        .collect();
    // Iterate over all combinations of one mask per member.
    let mut mask_indexes = vec![0; masks_by_member.len()];
    loop {
        let masks: Vec<u32> = mask_indexes.iter().zip(&masks_by_member).map(|(i, masks)| masks[*i]).collect();
        let succeeded = |(i, request): (usize, &PromiseRequest)| {
            let has_promised = |id: usize| masks[id] >> i & 1 == 1;
            let count = (0..masks.len()).filter(|id| has_promised(*id)).count();
            has_promised(request.evictor.0 as usize) && count >= majority(masks.len())
        };
        check(&requests.iter().enumerate().map(succeeded).collect::<Vec<_>>());
        let Some(next) = (0..mask_indexes.len()).find(|i| mask_indexes[*i] + 1 < masks_by_member[*i].len())
        else {
            return;
        };
        mask_indexes[next] += 1;
        mask_indexes[..next].fill(0);
    }
}

/// Returns a bit mask of the requests that a member grants if it receives them in `order`.
fn promise_mask(local_id: u64, membership: &Membership, requests: &[PromiseRequest], order: &[usize]) -> u32 {
    let mut promises = Promises::default();
    let granted = order
        .iter()
        .filter(|i| decide(&mut promises, local_id, membership, &requests[**i]) == PromiseDecision::Promised);
    granted.fold(0, |mask, i| mask | 1 << i)
}

#[test]
fn two_members_never_evict_each_other_in_any_order() {
    for member_count in 2..=6 {
        for (first_stamp, second_stamp) in [(10, 20), (20, 10), (10, 10)] {
            for_each_outcome(member_count, &[(0, 1, first_stamp), (1, 0, second_stamp)], |succeeded| {
                assert!(!(succeeded[0] && succeeded[1]))
            });
        }
    }
}

#[test]
fn two_members_never_evict_each_other_with_retries() {
    let requests = [(0, 1, 10), (1, 0, 11), (0, 1, 12), (1, 0, 13)];
    for member_count in 2..=5 {
        for_each_outcome(member_count, &requests, |succeeded| {
            assert!(!((succeeded[0] || succeeded[2]) && (succeeded[1] || succeeded[3])))
        });
    }
}

#[test]
fn three_member_eviction_cycle_never_completes() {
    for member_count in 3..=5 {
        for stamps in [[10, 20, 30], [30, 20, 10], [20, 10, 30], [10, 10, 10]] {
            let [a, b, c] = stamps;
            for_each_outcome(member_count, &[(0, 1, a), (1, 2, b), (2, 0, c)], |succeeded| {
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
        member_count in 2..=6_usize,
        steps in prop::collection::vec((0..5_u8, 0..6_usize, 0..6_usize), 1..400),
    ) {
        let initial = new_membership(member_count as u64);
        let initial_member = Member { membership: initial, promises: Promises::default(), eviction: None };
        let mut members = vec![initial_member; member_count];
        // The evictor and the target of each completed eviction.
        let mut evicted: BTreeSet<(usize, usize)> = BTreeSet::new();
        for (now, (kind, a, b)) in steps.into_iter().enumerate() {
            let (a, b) = (a % member_count, b % member_count);
            match kind {
                0 => start_eviction(&mut members[a], a, b, now),
                1 | 2 => request_promise(&mut members, a, b),
                3 => complete_eviction(&mut members[a], a, now, &mut evicted),
                // Occasionally, member `a` crashes and abandons its eviction.
                _ if now % 7 == 0 => {
                    members[a].eviction = None;
                    members[a].promises.release_abandoned(NodeId(a as u64), |_| false);
                }
                // Otherwise, member `a` merges the membership of member `b`.
                _ => {
                    let other = members[b].membership.clone();
                    members[a].membership.merge(&other).unwrap();
                    let membership = members[a].membership.clone();
                    members[a].promises.release_for_former_members(&membership);
                }
            }
            prop_assert!(evicted.iter().all(|(a, b)| !evicted.contains(&(*b, *a))), "{evicted:?}");
        }
        let mut merged_membership = Membership::default();
        for member in &members {
            merged_membership.merge(&member.membership).unwrap();
        }
        prop_assert!(!merged_membership.is_empty(), "{evicted:?}");
    }
}

fn start_eviction(member: &mut Member, local_id: usize, target: usize, now: usize) {
    let stamp_lower_bound = member.eviction.as_ref().map_or(Hlc::ZERO, Eviction::next_stamp_lower_bound);
    let stamp = Hlc::new(now as u64, 0).max(stamp_lower_bound.next().unwrap());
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
    let (response, updated) =
        member.promises.handle_request(NodeId(voter as u64), &member.membership, eviction.request(), true);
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
    let Some(eviction) = member.eviction.clone().filter(|eviction| eviction.can_remove(&member.membership))
    else {
        return;
    };
    let target = eviction.request().target;
    let removal = Removal { removed_at: Hlc::new(now as u64, 0), removed_by: NodeId(local_id as u64) };
    member.membership.remove(target, removal).unwrap();
    member.promises.release_for_former_members(&member.membership);
    member.eviction = None;
    evicted.insert((local_id, target.0 as usize));
}
