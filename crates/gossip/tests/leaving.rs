//! Leaving the cluster, being evicted from it, and what becomes of the data.

use std::time::Duration;

use gossip::core::{
    Answered, CoreConfig, Event, EvictRefusal, Evicted, LeaveRefusal, LeavingStatus, ReplyId, Serving,
};
use model::NodeId;

use crate::support::{Cluster, id, key, sessions_only};

const REPLY: ReplyId = ReplyId(7);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn members(cluster: &Cluster, at: u64) -> Vec<NodeId> {
    cluster.nodes[&id(at)].meta.membership.members().collect()
}

fn serving(cluster: &Cluster, at: u64) -> Serving {
    cluster.nodes[&id(at)].status.as_ref().unwrap().serving.clone()
}

fn leaving(cluster: &Cluster, at: u64) -> Option<LeavingStatus> {
    cluster.nodes[&id(at)].status.as_ref().unwrap().leaving
}

fn leave(cluster: &mut Cluster, at: u64, force: bool) -> Result<(), LeaveRefusal> {
    cluster.event(id(at), Event::LeaveWanted { reply: REPLY, force });
    match cluster.nodes.get_mut(&id(at)).unwrap().answers.pop() {
        Some(Answered::Leave(answer)) => answer,
        other => panic!("{other:?}"),
    }
}

/// Asks, and waits for as long as an eviction may take.
fn evict(cluster: &mut Cluster, at: u64, target: u64, force: bool) -> Result<Evicted, EvictRefusal> {
    cluster.event(id(at), Event::EvictWanted { reply: REPLY, target: id(target), force });
    cluster.run(secs(6));
    match cluster.nodes.get_mut(&id(at)).unwrap().answers.pop() {
        Some(Answered::Evict(answer)) => answer,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_node_hands_over_what_it_alone_has_and_is_gone() {
    let mut cluster = Cluster::new(3, 1, sessions_only());
    cluster.run(secs(3));
    cluster.put(id(1), &key("k"), "the last write", None);
    assert_eq!(leave(&mut cluster, 1, false), Ok(()));
    assert_eq!(serving(&cluster, 1), Serving::Leaving);
    cluster.run(secs(5));
    assert!(cluster.nodes[&id(1)].left);
    assert_eq!(serving(&cluster, 1), Serving::Removed);
    assert_eq!(leaving(&cluster, 1), Some(LeavingStatus::Left));
    for node in [2, 3] {
        assert_eq!(members(&cluster, node), [id(2), id(3)]);
    }
    cluster.kill(id(1));
    cluster.run(secs(5));
    for node in [2, 3] {
        assert_eq!(cluster.values(id(node), &key("k")), ["the last write"]);
    }
    // It was not needed for that: nothing of it is in quarantine.
    assert!(cluster.nodes[&id(1)].quarantine.is_empty());
}

#[test]
fn a_node_that_nobody_answers_waits_over_a_restart_too() {
    let mut cluster = Cluster::new(3, 2, CoreConfig::default());
    cluster.run(secs(3));
    cluster.cut.insert(id(1));
    cluster.run(secs(10));
    cluster.put(id(1), &key("k"), "v", None);
    leave(&mut cluster, 1, false).unwrap();
    cluster.run(secs(20));
    assert_eq!(leaving(&cluster, 1), Some(LeavingStatus::HandingOver));
    cluster.kill(id(1));
    cluster.restart(id(1));
    cluster.run(secs(10));
    assert_eq!(serving(&cluster, 1), Serving::Leaving);
    assert!(!cluster.nodes[&id(1)].left);
    cluster.cut.clear();
    cluster.run(secs(20));
    assert!(cluster.nodes[&id(1)].left);
    assert_eq!(members(&cluster, 3), [id(2), id(3)]);
    assert_eq!(cluster.values(id(3), &key("k")), ["v"]);
}

/// What it holds, and others lack, is handed over as its first session ends its being behind; then it goes.
#[test]
fn a_node_that_is_behind_leaves_when_it_has_caught_up() {
    let mut cluster = Cluster::new(3, 12, sessions_only());
    cluster.run(secs(30));
    cluster.cut.insert(id(1));
    cluster.run(secs(10));
    cluster.put(id(1), &key("k"), "v", None);
    cluster.put(id(3), &key("there"), "w", None);
    cluster.run(secs(1));
    cluster.kill(id(1));
    let meta = &mut cluster.nodes.get_mut(&id(1)).unwrap().meta;
    (meta.caught_up, meta.stability.behind) = (false, Some(gossip::stability::Cause::Restored));
    cluster.restart(id(1));
    assert_eq!(leave(&mut cluster, 1, false), Ok(()));
    assert_eq!(serving(&cluster, 1), Serving::Behind);
    assert_eq!(leave(&mut cluster, 1, false), Ok(()), "twice is once");
    cluster.run(secs(10));
    assert!(!cluster.nodes[&id(1)].left, "it has met nobody");
    cluster.cut.clear();
    cluster.run(secs(30));
    assert!(cluster.nodes[&id(1)].left);
    assert_eq!(members(&cluster, 3), [id(2), id(3)]);
    assert_eq!(cluster.values(id(3), &key("k")), ["v"]);
}

#[test]
fn the_others_see_that_a_member_is_leaving() {
    let mut cluster = Cluster::new(2, 3, CoreConfig::default());
    cluster.run(secs(3));
    leave(&mut cluster, 1, false).unwrap();
    cluster.run(Duration::from_micros(600));
    let status = cluster.nodes[&id(2)].status.clone().unwrap();
    let leaving: Vec<_> = status.members.iter().filter(|m| m.leaving).map(|m| m.id).collect();
    assert_eq!(leaving, [id(1)]);
}

#[test]
fn two_that_leave_at_once_hand_over_to_the_third() {
    let mut cluster = Cluster::new(3, 4, sessions_only());
    cluster.run(secs(3));
    cluster.put(id(1), &key("one"), "1", None);
    cluster.put(id(2), &key("two"), "2", None);
    leave(&mut cluster, 1, false).unwrap();
    leave(&mut cluster, 2, false).unwrap();
    cluster.run(secs(10));
    assert!(cluster.nodes[&id(1)].left && cluster.nodes[&id(2)].left);
    assert_eq!(members(&cluster, 3), [id(3)]);
    assert_eq!(cluster.values(id(3), &key("one")), ["1"]);
    assert_eq!(cluster.values(id(3), &key("two")), ["2"]);
}

#[test]
fn the_last_one_stays_unless_forced() {
    let mut cluster = Cluster::new(2, 5, CoreConfig::default());
    cluster.run(secs(3));
    cluster.put(id(2), &key("k"), "v", None);
    leave(&mut cluster, 1, false).unwrap();
    // Both at once: the second knows of the first, or will, and then waits for somebody to come.
    cluster.run(Duration::from_micros(600));
    assert_eq!(leave(&mut cluster, 2, false), Err(LeaveRefusal::NobodyStays));
    cluster.run(secs(10));
    assert!(cluster.nodes[&id(1)].left);
    cluster.kill(id(1));
    assert_eq!(leave(&mut cluster, 2, false), Err(LeaveRefusal::LastMember));
    assert_eq!(serving(&cluster, 2), Serving::Yes);
    assert_eq!(leave(&mut cluster, 2, true), Ok(()));
    cluster.run(secs(10));
    assert!(cluster.nodes[&id(2)].left);
    assert_eq!(cluster.nodes[&id(2)].quarantine.len(), 1, "what is nowhere else is kept for people");
    assert_eq!(leave(&mut cluster, 2, false), Ok(()), "it has left");
}

/// Killed as it filled its quarantine file, it goes on at the next start: nothing else reads what is left in its store.
#[test]
fn one_that_was_killed_as_it_left_by_force_puts_aside_the_rest_at_its_next_start() {
    let mut cluster = Cluster::new(2, 5, CoreConfig::default());
    cluster.run(secs(3));
    cluster.cut.insert(id(2));
    cluster.run(secs(10));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run(secs(10));
    cluster.doomed = Some(id(2));
    leave(&mut cluster, 2, true).unwrap();
    cluster.kill(id(2));
    cluster.doomed = None;
    for starts in 1..3 {
        cluster.restart(id(2));
        cluster.cut.clear();
        cluster.run(secs(10));
        let node = cluster.nodes.get_mut(&id(2)).unwrap();
        let kept: Vec<_> = node.quarantine.drain(..).map(|(key, _)| key).collect();
        let expected: &[model::Key] = if starts == 1 { &[key("k")] } else { &[] };
        assert!(node.left && kept == expected, "{starts}: {kept:?}");
        cluster.kill(id(2));
    }
}

#[test]
fn a_member_that_is_down_is_removed_and_one_that_answers_is_not() {
    let mut cluster = Cluster::new(3, 6, CoreConfig::default());
    cluster.run(secs(3));
    assert_eq!(evict(&mut cluster, 1, 3, false), Err(EvictRefusal::Answers));
    assert_eq!(evict(&mut cluster, 1, 1, false), Err(EvictRefusal::Oneself));
    assert_eq!(evict(&mut cluster, 1, 9, false), Err(EvictRefusal::NotAMember));
    assert_eq!(evict(&mut cluster, 1, 9, true), Err(EvictRefusal::NotAMember));
    cluster.kill(id(3));
    cluster.run(secs(10));
    let evicted = evict(&mut cluster, 1, 3, false).unwrap();
    assert!(evicted.promised.is_some_and(|tally| tally.promised == 2 && tally.enough()));
    assert!(evicted.identical_ms.is_some());
    assert_eq!((members(&cluster, 1), members(&cluster, 2)), (vec![id(1), id(2)], vec![id(1), id(2)]));
}

/// Whom it was about is back, and wants to remove another that is down: it finds the promises it needs.
#[test]
fn an_eviction_that_came_to_nothing_does_not_stand_in_the_way_of_others() {
    let mut cluster = Cluster::new(3, 13, CoreConfig::default());
    cluster.run(secs(3));
    cluster.kill(id(1));
    cluster.cut.insert(id(3));
    cluster.run(secs(10));
    let refused = evict(&mut cluster, 2, 1, false);
    assert!(matches!(refused, Err(EvictRefusal::NoMajority(..))), "{refused:?}");
    cluster.cut.clear();
    cluster.restart(id(1));
    cluster.run(secs(10));
    cluster.kill(id(3));
    cluster.run(secs(10));
    assert!(evict(&mut cluster, 1, 3, false).is_ok());
    assert_eq!(members(&cluster, 2), [id(1), id(2)]);
}

#[test]
fn without_a_majority_a_member_is_removed_by_force_alone() {
    let mut cluster = Cluster::new(2, 7, CoreConfig::default());
    cluster.run(secs(3));
    cluster.kill(id(2));
    cluster.run(secs(10));
    let refused = evict(&mut cluster, 1, 2, false).unwrap_err();
    assert!(
        matches!(&refused, EvictRefusal::NoMajority(tally, 2) if (tally.promised, tally.needed) == (1, 2))
    );
    assert_eq!(refused.to_string(), "too few members answer: 1 of 2 could promise it, 2 are needed");
    assert_eq!(members(&cluster, 1).len(), 2);
    let forced = evict(&mut cluster, 1, 2, true).unwrap();
    assert_eq!((forced.promised, members(&cluster, 1)), (None, vec![id(1)]));
}

/// What it took while it was cut off, and told nobody, is in quarantine; what the others have is not.
#[test]
fn an_evicted_member_that_returns_serves_nothing_and_puts_aside_what_only_it_has() {
    let mut cluster = Cluster::new(3, 8, CoreConfig::default());
    cluster.run(secs(3));
    cluster.put(id(3), &key("known"), "to all", None);
    cluster.run(secs(20));
    cluster.cut.insert(id(3));
    cluster.run(secs(10));
    cluster.put(id(3), &key("alone"), "here", None);
    cluster.put(id(1), &key("there"), "v", None);
    evict(&mut cluster, 1, 3, false).unwrap();
    cluster.kill(id(3));
    cluster.restart(id(3));
    cluster.cut.clear();
    cluster.run(secs(5));
    cluster.meet(id(3), id(1));
    for _ in 0..2 {
        cluster.run(secs(20));
        assert_eq!(serving(&cluster, 3), Serving::Removed);
        let kept = &cluster.nodes[&id(3)].quarantine;
        let kept: Vec<_> = kept.iter().map(|(key, entry)| (key.clone(), entry.siblings().len())).collect();
        assert_eq!(kept, [(key("alone"), 1)]);
        // Once more, and nothing is put aside twice.
        cluster.kill(id(3));
        let kept = std::mem::take(&mut cluster.nodes.get_mut(&id(3)).unwrap().quarantine);
        cluster.restart(id(3));
        cluster.nodes.get_mut(&id(3)).unwrap().quarantine = kept;
    }
    assert!(cluster.get(id(1), &key("alone")).is_none());
}

/// Data taken over from a member that left is nobody else's, however old: the last proof of being identical says nothing
/// of it.
#[test]
fn what_was_inherited_from_a_member_that_left_is_put_aside_too() {
    let mut cluster = Cluster::new(3, 9, sessions_only());
    cluster.run(secs(3));
    cluster.cut.insert(id(1));
    cluster.run(secs(10));
    cluster.put(id(1), &key("old"), "of the one that left", None);
    cluster.run(secs(30));
    // Members 1 and 3 meet, and 2 does not: it is evicted later with what it holds. Here 2 is on their side, 3 is not.
    cluster.cut = [id(3)].into();
    leave(&mut cluster, 1, false).unwrap();
    let mut waited = 0;
    while !cluster.nodes[&id(1)].left {
        cluster.run(Duration::from_millis(10));
        waited += 1;
        assert!(waited < 3_000);
    }
    cluster.cut = [id(2)].into();
    cluster.kill(id(1));
    cluster.run(secs(20));
    evict(&mut cluster, 3, 2, true).unwrap();
    cluster.cut.clear();
    cluster.run(secs(5));
    cluster.meet(id(2), id(3));
    cluster.run(secs(10));
    assert_eq!(serving(&cluster, 2), Serving::Removed);
    let kept: Vec<_> = cluster.nodes[&id(2)].quarantine.iter().map(|(key, _)| key.clone()).collect();
    assert_eq!(kept, [key("old")]);
}
