//! Tests leaving and eviction, and what happens to the data of the departing member.

use std::time::Duration;

use gossip::core::{
    CoreConfig, CoreResponse, Event, EvictError, EvictionResult, LeaveError, LeavingStatus, ReplyId,
    ServingState,
};
use model::NodeId;

use crate::support::{TestCluster, id, key, rumors_only, sessions_only};

const REPLY: ReplyId = ReplyId(7);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn members_of(cluster: &TestCluster, node: u64) -> Vec<NodeId> {
    cluster.nodes[&id(node)].meta.membership.members().collect()
}

fn serving_state(cluster: &TestCluster, node: u64) -> ServingState {
    cluster.nodes[&id(node)].status.as_ref().unwrap().serving.clone()
}

fn leave_status(cluster: &TestCluster, node: u64) -> Option<LeavingStatus> {
    cluster.nodes[&id(node)].status.as_ref().unwrap().leaving
}

fn leave(cluster: &mut TestCluster, node: u64, force: bool) -> Result<(), LeaveError> {
    cluster.handle_event(id(node), Event::LeaveRequest { reply: REPLY, force });
    match cluster.nodes.get_mut(&id(node)).unwrap().responses.pop() {
        Some(CoreResponse::Leave(result)) => result,
        other => panic!("{other:?}"),
    }
}

/// Requests an eviction and runs the cluster for the maximum time that an eviction can take.
fn evict(
    cluster: &mut TestCluster,
    node: u64,
    target: u64,
    force: bool,
) -> Result<EvictionResult, EvictError> {
    cluster.handle_event(id(node), Event::EvictRequest { reply: REPLY, target: id(target), force });
    cluster.run_for(secs(6));
    match cluster.nodes.get_mut(&id(node)).unwrap().responses.pop() {
        Some(CoreResponse::Evict(result)) => result,
        other => panic!("{other:?}"),
    }
}

#[test]
fn leaving_node_hands_over_unreplicated_writes() {
    let mut cluster = TestCluster::new(3, 1, sessions_only());
    cluster.run_for(secs(3));
    cluster.put(id(1), &key("k"), "the last write", None);
    assert_eq!(leave(&mut cluster, 1, false), Ok(()));
    assert_eq!(serving_state(&cluster, 1), ServingState::Leaving);
    cluster.run_for(secs(5));
    assert!(cluster.nodes[&id(1)].has_left);
    assert_eq!(serving_state(&cluster, 1), ServingState::Removed);
    assert_eq!(leave_status(&cluster, 1), Some(LeavingStatus::Left));
    for node in [2, 3] {
        assert_eq!(members_of(&cluster, node), [id(2), id(3)]);
    }
    cluster.kill(id(1));
    cluster.run_for(secs(5));
    for node in [2, 3] {
        assert_eq!(cluster.values(id(node), &key("k")), ["the last write"]);
    }
    // The handover succeeded, so the node had no reason to quarantine anything.
    assert!(cluster.nodes[&id(1)].quarantine.is_empty());
}

#[test]
fn isolated_node_keeps_waiting_to_leave_across_restart() {
    let mut cluster = TestCluster::new(3, 2, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.partitioned.insert(id(1));
    cluster.run_for(secs(10));
    cluster.put(id(1), &key("k"), "v", None);
    leave(&mut cluster, 1, false).unwrap();
    cluster.run_for(secs(20));
    assert_eq!(leave_status(&cluster, 1), Some(LeavingStatus::HandingOver));
    cluster.kill(id(1));
    cluster.restart(id(1));
    cluster.run_for(secs(10));
    assert_eq!(serving_state(&cluster, 1), ServingState::Leaving);
    assert!(!cluster.nodes[&id(1)].has_left);
    cluster.partitioned.clear();
    cluster.run_for(secs(20));
    assert!(cluster.nodes[&id(1)].has_left);
    assert_eq!(members_of(&cluster, 3), [id(2), id(3)]);
    assert_eq!(cluster.values(id(3), &key("k")), ["v"]);
}

/// A node that is behind (it may lack data) catches up in its first session. That session also hands over its
/// unreplicated writes, after which the node leaves.
#[test]
fn behind_node_leaves_after_catching_up() {
    let mut cluster = TestCluster::new(3, 12, sessions_only());
    cluster.run_for(secs(30));
    cluster.partitioned.insert(id(1));
    cluster.run_for(secs(10));
    cluster.put(id(1), &key("k"), "v", None);
    cluster.put(id(3), &key("there"), "w", None);
    cluster.run_for(secs(1));
    cluster.kill(id(1));
    let meta = &mut cluster.nodes.get_mut(&id(1)).unwrap().meta;
    (meta.caught_up, meta.stability.behind_reason) = (false, Some(gossip::stability::BehindReason::Restored));
    cluster.restart(id(1));
    assert_eq!(leave(&mut cluster, 1, false), Ok(()));
    assert_eq!(serving_state(&cluster, 1), ServingState::Behind);
    assert_eq!(leave(&mut cluster, 1, false), Ok(()), "leaving must be idempotent");
    cluster.run_for(secs(10));
    assert!(!cluster.nodes[&id(1)].has_left, "the node cannot leave before a session");
    cluster.partitioned.clear();
    cluster.run_for(secs(30));
    assert!(cluster.nodes[&id(1)].has_left);
    assert_eq!(members_of(&cluster, 3), [id(2), id(3)]);
    assert_eq!(cluster.values(id(3), &key("k")), ["v"]);
}

#[test]
fn peers_see_member_as_leaving() {
    let mut cluster = TestCluster::new(2, 3, CoreConfig::default());
    cluster.run_for(secs(3));
    leave(&mut cluster, 1, false).unwrap();
    cluster.run_for(Duration::from_micros(600));
    let status = cluster.nodes[&id(2)].status.clone().unwrap();
    let leaving_ids: Vec<_> =
        status.members.iter().filter(|member| member.leaving).map(|member| member.id).collect();
    assert_eq!(leaving_ids, [id(1)]);
}

#[test]
fn concurrent_leavers_hand_over_to_remaining_member() {
    let mut cluster = TestCluster::new(3, 4, sessions_only());
    cluster.run_for(secs(3));
    cluster.put(id(1), &key("one"), "1", None);
    cluster.put(id(2), &key("two"), "2", None);
    leave(&mut cluster, 1, false).unwrap();
    leave(&mut cluster, 2, false).unwrap();
    cluster.run_for(secs(10));
    assert!(cluster.nodes[&id(1)].has_left && cluster.nodes[&id(2)].has_left);
    assert_eq!(members_of(&cluster, 3), [id(3)]);
    assert_eq!(cluster.values(id(3), &key("one")), ["1"]);
    assert_eq!(cluster.values(id(3), &key("two")), ["2"]);
}

#[test]
fn last_member_leaves_only_when_forced() {
    let mut cluster = TestCluster::new(2, 5, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.put(id(2), &key("k"), "v", None);
    leave(&mut cluster, 1, false).unwrap();
    // Member 2 tries to leave just after it learns that member 1 is leaving.
    cluster.run_for(Duration::from_micros(600));
    assert_eq!(leave(&mut cluster, 2, false), Err(LeaveError::AllOthersLeaving));
    cluster.run_for(secs(10));
    assert!(cluster.nodes[&id(1)].has_left);
    cluster.kill(id(1));
    assert_eq!(leave(&mut cluster, 2, false), Err(LeaveError::LastMember));
    assert_eq!(serving_state(&cluster, 2), ServingState::Ready);
    assert_eq!(leave(&mut cluster, 2, true), Ok(()));
    cluster.run_for(secs(10));
    assert!(cluster.nodes[&id(2)].has_left);
    assert_eq!(cluster.nodes[&id(2)].quarantine.len(), 1, "the only copy must be quarantined");
    assert_eq!(leave(&mut cluster, 2, false), Ok(()), "the node has already left");
}

/// A node that is killed while it writes its quarantine file must resume after a restart, because the data
/// left in its store is otherwise never read again.
#[test]
fn forced_leave_resumes_quarantine_after_crash() {
    let mut cluster = TestCluster::new(2, 5, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.partitioned.insert(id(2));
    cluster.run_for(secs(10));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run_for(secs(10));
    cluster.drop_quarantine_writes_of = Some(id(2));
    leave(&mut cluster, 2, true).unwrap();
    cluster.kill(id(2));
    cluster.drop_quarantine_writes_of = None;
    for start_count in 1..3 {
        cluster.restart(id(2));
        cluster.partitioned.clear();
        cluster.run_for(secs(10));
        let node = cluster.nodes.get_mut(&id(2)).unwrap();
        let quarantined: Vec<_> = node.quarantine.drain(..).map(|(key, _)| key).collect();
        let expected: &[model::Key] = if start_count == 1 { &[key("k")] } else { &[] };
        assert!(node.has_left && quarantined == expected, "{start_count}: {quarantined:?}");
        cluster.kill(id(2));
    }
}

#[test]
fn evicts_only_members_that_are_down() {
    let mut cluster = TestCluster::new(3, 6, CoreConfig::default());
    cluster.run_for(secs(3));
    assert_eq!(evict(&mut cluster, 1, 3, false), Err(EvictError::TargetNotDown));
    assert_eq!(evict(&mut cluster, 1, 1, false), Err(EvictError::TargetIsSelf));
    assert_eq!(evict(&mut cluster, 1, 9, false), Err(EvictError::NotAMember));
    assert_eq!(evict(&mut cluster, 1, 9, true), Err(EvictError::NotAMember));
    cluster.kill(id(3));
    cluster.run_for(secs(10));
    let result = evict(&mut cluster, 1, 3, false).unwrap();
    assert!(result.promise_counts.is_some_and(|counts| counts.promised == 2 && counts.is_sufficient()));
    assert!(result.last_in_sync_ms.is_some());
    assert_eq!((members_of(&cluster, 1), members_of(&cluster, 2)), (vec![id(1), id(2)], vec![id(1), id(2)]));
}

/// Without sessions, nothing would correct a member that the news of a removal misses.
#[test]
fn removal_is_sent_to_every_member_of_medium_cluster() {
    let mut cluster = TestCluster::new(24, 1, rumors_only());
    cluster.run_for(secs(3));
    cluster.kill(id(24));
    cluster.handle_event(id(1), Event::EvictRequest { reply: REPLY, target: id(24), force: true });
    // Every member passes the removal on to all of its neighbours, and does not wait for a batch.
    cluster.run_for(Duration::from_millis(5));
    assert!((1..24).all(|node| members_of(&cluster, node).len() == 23));
}

/// The target of a failed eviction comes back, and can still collect the promises to evict another member.
#[test]
fn failed_eviction_does_not_block_later_ones() {
    let mut cluster = TestCluster::new(3, 13, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.kill(id(1));
    cluster.partitioned.insert(id(3));
    cluster.run_for(secs(10));
    let result = evict(&mut cluster, 2, 1, false);
    assert!(matches!(result, Err(EvictError::NoMajority(..))), "{result:?}");
    cluster.partitioned.clear();
    cluster.restart(id(1));
    cluster.run_for(secs(10));
    cluster.kill(id(3));
    cluster.run_for(secs(10));
    assert!(evict(&mut cluster, 1, 3, false).is_ok());
    assert_eq!(members_of(&cluster, 2), [id(1), id(2)]);
}

#[test]
fn eviction_without_majority_requires_force() {
    let mut cluster = TestCluster::new(2, 7, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.kill(id(2));
    cluster.run_for(secs(10));
    let error = evict(&mut cluster, 1, 2, false).unwrap_err();
    assert!(
        matches!(&error, EvictError::NoMajority(counts, 2) if (counts.promised, counts.needed) == (1, 2))
    );
    assert_eq!(
        error.to_string(),
        "too few members are reachable: 1 of 2 could promise the removal, 2 are needed"
    );
    assert_eq!(members_of(&cluster, 1).len(), 2);
    let forced = evict(&mut cluster, 1, 2, true).unwrap();
    assert_eq!((forced.promise_counts, members_of(&cluster, 1)), (None, vec![id(1)]));
}

/// Only the write accepted during the partition is quarantined. Data that the other members have is not.
#[test]
fn evicted_member_stops_serving_and_quarantines_unreplicated_writes() {
    let mut cluster = TestCluster::new(3, 8, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.put(id(3), &key("known"), "to all", None);
    cluster.run_for(secs(20));
    cluster.partitioned.insert(id(3));
    cluster.run_for(secs(10));
    cluster.put(id(3), &key("alone"), "here", None);
    cluster.put(id(1), &key("there"), "v", None);
    evict(&mut cluster, 1, 3, false).unwrap();
    cluster.kill(id(3));
    cluster.restart(id(3));
    cluster.partitioned.clear();
    cluster.run_for(secs(5));
    cluster.connect(id(3), id(1));
    for _ in 0..2 {
        cluster.run_for(secs(20));
        assert_eq!(serving_state(&cluster, 3), ServingState::Removed);
        let quarantined = &cluster.nodes[&id(3)].quarantine;
        let quarantined: Vec<_> =
            quarantined.iter().map(|(key, entry)| (key.clone(), entry.siblings().len())).collect();
        assert_eq!(quarantined, [(key("alone"), 1)]);
        // Restart the node to check that it quarantines nothing twice.
        cluster.kill(id(3));
        let quarantined = std::mem::take(&mut cluster.nodes.get_mut(&id(3)).unwrap().quarantine);
        cluster.restart(id(3));
        cluster.nodes.get_mut(&id(3)).unwrap().quarantine = quarantined;
    }
    assert!(cluster.get(id(1), &key("alone")).is_none());
}

/// Data received from a leaving member may exist nowhere else. Even if it is older than the last session that
/// verified the node in sync, that session did not cover it.
#[test]
fn evicted_member_quarantines_data_handed_over_to_it() {
    let mut cluster = TestCluster::new(3, 9, sessions_only());
    cluster.run_for(secs(3));
    cluster.partitioned.insert(id(1));
    cluster.run_for(secs(10));
    cluster.put(id(1), &key("old"), "of the one that left", None);
    cluster.run_for(secs(30));
    // Member 1 can reach only member 2, which receives the handover and is later evicted.
    cluster.partitioned = [id(3)].into();
    leave(&mut cluster, 1, false).unwrap();
    let mut polls = 0;
    while !cluster.nodes[&id(1)].has_left {
        cluster.run_for(Duration::from_millis(10));
        polls += 1;
        assert!(polls < 3_000);
    }
    cluster.partitioned = [id(2)].into();
    cluster.kill(id(1));
    cluster.run_for(secs(20));
    evict(&mut cluster, 3, 2, true).unwrap();
    cluster.partitioned.clear();
    cluster.run_for(secs(5));
    cluster.connect(id(2), id(3));
    cluster.run_for(secs(10));
    assert_eq!(serving_state(&cluster, 2), ServingState::Removed);
    let quarantined: Vec<_> = cluster.nodes[&id(2)].quarantine.iter().map(|(key, _)| key.clone()).collect();
    assert_eq!(quarantined, [key("old")]);
}
