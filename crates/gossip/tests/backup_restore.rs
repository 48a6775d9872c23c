//! Tests that restoring a member from a backup never resurrects deleted data, even together with other
//! faults.
//!
//! The watermark is the time up to which every member knows every write. A restored node is *behind*, and
//! rejects clients, if its disk is older than the other members' watermark.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::time::Duration;

use gossip::core::{CoreConfig, CoreResponse, Event, QuorumBatch, QuorumRead, ReplyId, ServingState, Status};
use gossip::meta::Meta;
use gossip::quorum::BatchItems;
use gossip::quorum::QuorumError;
use gossip::stability::{BehindReason, floor_to_step};
use model::{Context, Hlc, HowMany, Key, NodeId};
use rand::RngExt;
use storage::{Batch, Engine, MemoryEngine, Space, ValuePart};

use crate::quorum::write_response;
use crate::support::{TestCluster, id, key, sessions_only};

fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn status(cluster: &TestCluster, member: u64) -> &Status {
    cluster.nodes[&id(member)].status.as_ref().unwrap()
}

fn watermark(cluster: &TestCluster, member: u64) -> Hlc {
    status(cluster, member).gc.watermark
}

fn tombstone_counts(cluster: &TestCluster) -> Vec<u64> {
    cluster.nodes.values().filter(|node| node.is_up).map(|node| node.store.counts().tombstones).collect()
}

/// Returns the timestamp of the latest write to `k` that the member has.
fn latest_write_time(cluster: &TestCluster, member: u64, k: &Key) -> Hlc {
    cluster.get(id(member), k).unwrap().context().max_timestamp()
}

/// A copy of a member's metadata and engine rows.
struct Backup(Meta, Vec<(Space, Vec<u8>, Vec<u8>)>);

fn take_backup(cluster: &TestCluster, member: NodeId) -> Backup {
    let node = &cluster.nodes[&member];
    let mut rows = Vec::new();
    for space in Space::ALL {
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            rows.push((space, engine_key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        node.engine.range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit).unwrap();
    }
    Backup(node.meta.clone(), rows)
}

impl Backup {
    /// Kills the member and restarts it from this backup.
    fn restore(&self, cluster: &mut TestCluster) {
        let Self(meta, rows) = self;
        let engine = MemoryEngine::new();
        let mut batch = Batch::new();
        for (space, engine_key, value) in rows {
            batch.put(*space, engine_key.clone(), value.clone());
        }
        engine.apply(&batch).unwrap();
        engine.flush().unwrap();
        cluster.kill(meta.node);
        cluster.nodes.remove(&meta.node);
        cluster.start(meta.clone(), Arc::new(engine));
    }
}

/// A member is restored from a backup that contains keys whose tombstones have since been garbage collected
/// (`Rule::RejectStaleRumorSiblings`, `Rule::DataLossResetsVector`, `Rule::CapOwnComponentUntilValidated`).
#[test]
fn restored_backup_resurrects_nothing_and_serves_after_one_session() {
    for (seed, config) in (0..20).flat_map(|seed| [(seed, sessions_only()), (seed, CoreConfig::default())]) {
        let mut cluster = TestCluster::new(3, 100 + seed, config);
        cluster.run_for(secs(40));
        for i in 0..200 {
            cluster.put(id(i % 3 + 1), &key(&format!("k{i}")), "old", None);
        }
        cluster.run_for(secs(45));
        cluster.assert_converged();
        let backup = take_backup(&cluster, id(3));
        let deleted_count = 1 + seed * 10;
        for i in 0..deleted_count {
            cluster.delete(id(i % 3 + 1), &key(&format!("k{i}")));
        }
        cluster.put(id(3), &key("k199"), "newer", None);
        // With odd seeds, the tombstones have left the trees but are not yet purged from disk.
        cluster.run_for(secs(if seed % 2 == 0 { 720 } else { 60 }));
        assert_eq!(tombstone_counts(&cluster), [0; 3]);
        let watermark_before = watermark(&cluster, 1);
        backup.restore(&mut cluster);
        cluster.put(id(3), &key("k0"), "beside", Some(&Context::default()));
        let restored_at = cluster.now;
        let mut saw_behind = false;
        while status(&cluster, 3).serving != ServingState::Ready || watermark(&cluster, 3) < watermark_before
        {
            saw_behind |= status(&cluster, 3).gc.behind_reason == Some(BehindReason::Restored);
            cluster.run_for(Duration::from_micros(500));
            assert!(cluster.now < restored_at + secs(10), "seed {seed}: {:?}", status(&cluster, 3));
        }
        cluster.run_for(secs(4));
        cluster.assert_converged();
        for member in 1..=3 {
            for i in 1..deleted_count {
                assert_eq!(
                    cluster.values(id(member), &key(&format!("k{i}"))),
                    Vec::<String>::new(),
                    "seed {seed}"
                );
            }
            assert_eq!(cluster.values(id(member), &key("k0")), ["beside"], "seed {seed}");
            assert_eq!(cluster.values(id(member), &key("k199")), ["newer"]);
            assert_eq!(cluster.nodes[&id(member)].store.counts().keys, 200 - deleted_count + 1);
        }
        let quarantined = &cluster.nodes[&id(3)].quarantine;
        assert!(
            quarantined
                .iter()
                .all(|(_, entry)| entry.siblings().iter().all(|sibling| sibling.value() == "old"))
        );
        let reported = status(&cluster, 3).gc.quarantined;
        assert_eq!(reported, quarantined.iter().map(|(_, entry)| entry.siblings().len() as u64).sum::<u64>());
        assert!(saw_behind, "seed {seed}: the restored node was never behind");
        if seed % 2 == 0 {
            let quarantined_keys: Vec<&Key> = quarantined.iter().map(|(key, _)| key).collect();
            let quarantined_deleted = (0..deleted_count)
                .filter(|i| quarantined_keys.contains(&&key(&format!("k{i}"))))
                .count() as u64;
            assert_eq!(
                quarantined_deleted, deleted_count,
                "seed {seed}: all purged keys must be quarantined"
            );
            assert_eq!(reported, deleted_count, "seed {seed}: no other key may be quarantined");
        }
        cluster.run_for(secs(60));
        assert!(watermark(&cluster, 3) > watermark_before);
    }
}

#[test]
fn restoring_recent_backup_does_not_put_node_behind() {
    let mut cluster = TestCluster::new(3, 34, CoreConfig::default());
    cluster.run_for(secs(60));
    let backup = take_backup(&cluster, id(2));
    cluster.put(id(1), &key("k"), "v", None);
    cluster.run_for(secs(1));
    backup.restore(&mut cluster);
    for _ in 0..600 {
        cluster.run_for(Duration::from_millis(100));
        assert_eq!(status(&cluster, 2).serving, ServingState::Ready);
    }
    cluster.assert_converged();
    assert!(watermark(&cluster, 2) > latest_write_time(&cluster, 2, &key("k")));
}

/// Runs until a restored member has `k` again, and asserts that it does not serve clients under a watermark above the
/// missing write. Its next write to the key would replace that one.
#[track_caller]
fn assert_behind_until_repaired(cluster: &mut TestCluster, member: u64, k: &Key, write_time: Hlc, seed: u64) {
    let deadline = cluster.now + secs(20);
    while cluster.values(id(member), k).is_empty() {
        let is_ready = status(cluster, member).serving == ServingState::Ready;
        assert!(
            !is_ready || watermark(cluster, member) < write_time,
            "seed {seed}: serves without the write"
        );
        cluster.run_for(Duration::from_micros(100));
        assert!(cluster.now < deadline, "seed {seed}: the write is not repaired");
    }
    cluster.run_for(secs(5));
    assert_eq!(status(cluster, member).serving, ServingState::Ready, "seed {seed}");
}

/// The backup lacks the last write of member 3. It is taken just before or just after that member's removal.
#[test]
fn backup_taken_around_removal_is_behind_until_it_has_the_removed_members_writes() {
    let k = key("k");
    for (seed, knows_removal) in (0..10).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut cluster = TestCluster::new(3, seed, sessions_only());
        // The fast clock makes the backup's component for member 2 look recent.
        cluster.clock_skew_ms.insert(id(2), 100_000);
        cluster.run_for(secs(40));
        cluster.partitioned = [id(3)].into();
        cluster.put(id(3), &k, "v", None);
        let write_time = latest_write_time(&cluster, 3, &k);
        cluster.run_for(secs(40 + seed));
        cluster.partitioned = [id(1)].into();
        cluster.connect(id(2), id(3));
        cluster.step_until(Duration::from_millis(100), |cluster| !cluster.values(id(2), &k).is_empty());
        cluster.run_for(Duration::from_millis(100));
        cluster.kill(id(3));
        let backup_before = take_backup(&cluster, id(1));
        cluster.handle_event(id(1), Event::EvictRequest { reply: ReplyId(1), target: id(3), force: true });
        let backup = if knows_removal { take_backup(&cluster, id(1)) } else { backup_before };
        assert!(backup.0.membership.contains(id(3)) != knows_removal && cluster.values(id(1), &k).is_empty());

        cluster.partitioned.clear();
        while watermark(&cluster, 2) < write_time {
            cluster.run_for(Duration::from_millis(100));
            assert!(cluster.now < secs(200), "seed {seed}: the watermark does not advance");
        }
        backup.restore(&mut cluster);
        assert_behind_until_repaired(&mut cluster, 1, &k, write_time, seed);
    }
}

/// Member 1 is backed up when it has published that it has every write up to some time. Member 2 is then restored with
/// a slow clock, and writes below that time. The backup's claim is false from then on, so restore detection cannot rely
/// on a single time that only rises.
#[test]
fn backup_is_behind_if_a_peer_has_since_written_below_its_last_publication() {
    let k = key("k");
    for seed in 0..10 {
        let mut cluster = TestCluster::new(2, seed, sessions_only());
        cluster.run_for(secs(5));
        let early_backup = take_backup(&cluster, id(2));
        cluster.run_for(secs(20));
        cluster.put(id(1), &key("other"), "keeps the members publishing", None);
        let complete_step = |cluster: &TestCluster| {
            let meta = &cluster.nodes[&id(1)].meta;
            floor_to_step(meta.stability.stable_time(id(1), &meta.membership))
        };
        let step_before = complete_step(&cluster);
        cluster.step_until(Duration::from_micros(200), |cluster| complete_step(cluster) > step_before);
        cluster.kill(id(2));
        cluster.run_for(secs(2));
        let (backup, complete) = (take_backup(&cluster, id(1)), complete_step(&cluster));
        assert!(watermark(&cluster, 1) < complete, "seed {seed}");

        let ahead_ms = cluster.now(id(2)).wall_ms - complete.millis();
        cluster.clock_skew_ms.insert(id(2), -9_000 - ahead_ms as i64);
        early_backup.restore(&mut cluster);
        cluster.run_for(secs(4));
        assert_eq!(status(&cluster, 2).serving, ServingState::Ready, "seed {seed}");
        cluster.put(id(2), &k, "v", None);
        let write_time = latest_write_time(&cluster, 2, &k);
        cluster.step_until(Duration::from_millis(100), |cluster| watermark(cluster, 2) >= write_time);
        assert_eq!(watermark(&cluster, 2), complete, "seed {seed}");

        backup.restore(&mut cluster);
        assert_behind_until_repaired(&mut cluster, 1, &k, write_time, seed);
    }
}

/// The restored member catches up with a peer that does not know the latest watermark yet. That peer has the data below
/// it, so the member must not reject clients a second time when it learns the watermark.
#[test]
fn node_that_has_caught_up_keeps_serving_when_it_learns_a_later_watermark() {
    let mut cluster = TestCluster::new(3, 37, sessions_only());
    cluster.run_for(secs(5));
    let backups: Vec<Backup> = (1..=3).map(|member| take_backup(&cluster, id(member))).collect();
    cluster.put(id(1), &key("k"), "v", None);
    cluster.run_for(secs(60));
    cluster.put(id(1), &key("k"), "moves the watermark", None);
    let old_watermark = watermark(&cluster, 1);
    let first_with_new_watermark =
        |cluster: &TestCluster| (1..=3).find(|member| watermark(cluster, *member) > old_watermark);
    cluster.step_until(Duration::from_micros(200), |cluster| first_with_new_watermark(cluster).is_some());
    let informed = first_with_new_watermark(&cluster).unwrap();
    // The restart keeps the new watermark from the frames that are in flight.
    let (restored, authority) = (informed % 3 + 1, (informed + 1) % 3 + 1);
    cluster.partitioned = [id(informed)].into();
    cluster.kill(id(authority));
    cluster.kill(id(restored));
    cluster.run_for(secs(1));
    cluster.restart(id(authority));
    backups[restored as usize - 1].restore(&mut cluster);
    cluster.run_for(secs(10));
    assert_eq!(status(&cluster, restored).serving, ServingState::Ready);
    assert_eq!(watermark(&cluster, restored), old_watermark);

    cluster.partitioned = [id(authority)].into();
    cluster.put_without_rumor(id(informed), &key("k"), "makes the session a repair", None);
    cluster.connect(id(informed), id(restored));
    cluster.step_until(Duration::from_micros(200), |cluster| watermark(cluster, restored) > old_watermark);
    assert_eq!(status(&cluster, restored).serving, ServingState::Ready);
}

/// One member stops just before it learns that the watermark has passed the removed member's writes.
#[test]
fn ordinary_restart_after_removal_does_not_put_node_behind() {
    let mut cluster = TestCluster::new(3, 36, CoreConfig::default());
    cluster.run_for(secs(40));
    cluster.kill(id(3));
    cluster.run_for(secs(40));
    let old_watermark = watermark(&cluster, 1).max(watermark(&cluster, 2));
    cluster.handle_event(id(1), Event::EvictRequest { reply: ReplyId(1), target: id(3), force: true });
    while watermark(&cluster, 1).max(watermark(&cluster, 2)) == old_watermark {
        cluster.run_for(Duration::from_micros(100));
        assert!(cluster.now < secs(200), "the watermark does not advance");
    }
    let member = (1..=2).find(|member| watermark(&cluster, *member) <= old_watermark).unwrap();
    cluster.kill(id(member));
    // A session between identical members would complete at once, and hide that the node was behind.
    cluster.put_without_rumor(id(3 - member), &key("k"), "v", None);
    cluster.restart(id(member));
    while watermark(&cluster, member) <= old_watermark {
        cluster.run_for(Duration::from_micros(100));
        assert_eq!(cluster.nodes[&id(member)].meta.stability.behind_reason, None);
        assert!(cluster.now < secs(220), "the node does not learn the watermark");
    }
}

/// Each peer may have a different part of the writes that a stale disk lacks, so the restored node needs a
/// session with every peer before its disk counts as validated. If the disk is current, one session is
/// enough.
#[test]
fn stale_disk_must_be_validated_by_every_member() {
    for is_stale in [true, false] {
        let mut cluster = TestCluster::new(3, 35, sessions_only());
        cluster.run_for(secs(40));
        let mut backup = take_backup(&cluster, id(3));
        cluster.put(id(3), &key("k"), "later", None);
        cluster.run_for(secs(40));
        if !is_stale {
            backup = take_backup(&cluster, id(3));
        }
        cluster.kill(id(2));
        backup.restore(&mut cluster);
        cluster.run_for(secs(5));
        assert_eq!(status(&cluster, 3).serving, ServingState::Ready);
        assert_eq!(cluster.values(id(3), &key("k")), ["later"]);
        let stability = &cluster.nodes[&id(3)].meta.stability;
        assert_eq!(
            (stability.cap_while_unvalidated.is_some(), stability.lost_own_writes),
            (is_stale, is_stale)
        );
        cluster.restart(id(2));
        cluster.run_for(secs(5));
        let stability = &cluster.nodes[&id(3)].meta.stability;
        assert!(stability.cap_while_unvalidated.is_none() && !stability.lost_own_writes);
        let write_time = latest_write_time(&cluster, 3, &key("k"));
        cluster.run_for(secs(40));
        assert!(watermark(&cluster, 3) > write_time);
    }
}

/// Runs random writes, deletes, partitions, crashes and restores for long enough that the watermarks advance.
/// Afterwards, the members must have converged with no resurrected values, no lost acknowledged writes and no
/// remaining tombstones.
#[test]
#[ignore = "large: .ci/run large runs it"]
fn deletes_and_writes_survive_random_faults_and_restores() {
    for seed in 0..60_u64 {
        let config = if seed % 3 == 0 { sessions_only() } else { CoreConfig::default() };
        let mut cluster = TestCluster::new(2 + seed % 3, 500 + seed, config);
        cluster.heartbeat_loss = 0.1;
        cluster.run_for(secs(3));
        let member_count = cluster.nodes.len() as u64;
        // Each key has a single writer, so its last acknowledged state is the expected final state.
        let mut acknowledged: BTreeMap<String, Option<String>> = BTreeMap::new();
        let mut backups: Vec<Backup> = Vec::new();
        let mut watermarks: BTreeMap<NodeId, Hlc> = BTreeMap::new();
        for step in 0..80u32 {
            let node_id = id(cluster.rng.random_range(1..=member_count));
            match cluster.rng.random_range(0..24) {
                0 => cluster.partitioned = [node_id].into(),
                1 | 2 => cluster.partitioned.clear(),
                3 if cluster.nodes[&node_id].is_up => cluster.kill(node_id),
                4 | 5 => restart_all(&mut cluster),
                6 | 7 if cluster.nodes[&node_id].is_up => backups.push(take_backup(&cluster, node_id)),
                8 if !backups.is_empty() => {
                    // Let all members converge first, because the restore would lose any unreplicated writes.
                    cluster.partitioned.clear();
                    restart_all(&mut cluster);
                    cluster.run_for(secs(30));
                    let index = cluster.rng.random_range(0..backups.len());
                    let backup = backups.remove(index);
                    watermarks.remove(&backup.0.node);
                    backup.restore(&mut cluster);
                    cluster.run_for(secs(5 + u64::from(step % 3) * 7));
                }
                _ if cluster.nodes[&node_id].is_up
                    && status(&cluster, node_id.0).serving == ServingState::Ready =>
                {
                    let k = format!("{}/{}", node_id.0, cluster.rng.random_range(0..8));
                    if cluster.rng.random_bool(0.4) {
                        cluster.delete(node_id, &key(&k));
                        // Deleting a key that is already absent writes nothing.
                        acknowledged.insert(k, None);
                    } else {
                        cluster.put(node_id, &key(&k), &step.to_string(), None);
                        acknowledged.insert(k, Some(step.to_string()));
                    }
                }
                _ => {}
            }
            let delay = cluster.rng.random_range(0..9_000);
            cluster.run_for(Duration::from_millis(delay));
            check_watermarks(&cluster, &mut watermarks, seed);
        }
        cluster.partitioned.clear();
        cluster.heartbeat_loss = 0.0;
        restart_all(&mut cluster);
        cluster.run_for(secs(120));
        cluster.assert_converged();
        assert_eq!(tombstone_counts(&cluster), vec![0; member_count as usize], "seed {seed}");
        for (k, value) in &acknowledged {
            for i in 1..=member_count {
                let expected: Vec<String> = value.iter().cloned().collect();
                assert_eq!(cluster.values(id(i), &key(k)), expected, "seed {seed} key {k} at {i}");
            }
        }
        for i in 1..=member_count {
            assert_eq!(status(&cluster, i).serving, ServingState::Ready, "seed {seed}");
        }
    }
}

fn restart_all(cluster: &mut TestCluster) {
    let down: Vec<_> = cluster.nodes.iter().filter(|(_, node)| !node.is_up).map(|(i, _)| *i).collect();
    down.into_iter().for_each(|i| cluster.restart(i));
}

/// Asserts that no watermark has decreased, and that none exceeds the stable time of a caught-up member.
fn check_watermarks(cluster: &TestCluster, watermarks: &mut BTreeMap<NodeId, Hlc>, seed: u64) {
    for (node_id, node) in cluster.nodes.iter().filter(|(_, node)| node.is_up) {
        let current = node.meta.stability.watermark;
        let previous = watermarks.insert(*node_id, current).unwrap_or_default();
        assert!(current >= previous, "seed {seed}: the watermark of {node_id} fell");
        let stable = node.meta.stability.stable_time(*node_id, &node.meta.membership);
        assert!(
            !node.meta.caught_up || current <= stable,
            "seed {seed}: the watermark of {node_id} exceeds its stable time"
        );
    }
}

/// Starts three members, backs up member 1 and then asks it to leave.
fn backup_then_request_leave(seed: u64) -> (TestCluster, Backup) {
    let mut cluster = TestCluster::new(3, seed, CoreConfig::default());
    cluster.run_for(secs(20));
    let backup = take_backup(&cluster, id(1));
    cluster.handle_event(id(1), Event::LeaveRequest { reply: ReplyId(1), force: false });
    (cluster, backup)
}

/// The restored node learns from its peers that it was asked to leave.
#[test]
fn node_restored_to_before_leave_request_still_leaves() {
    let (mut cluster, backup) = backup_then_request_leave(7);
    cluster.run_for(Duration::from_micros(600));
    assert!(cluster.nodes[&id(2)].meta.membership.is_leaving(id(1)));
    backup.restore(&mut cluster);
    assert!(!cluster.nodes[&id(1)].meta.membership.is_leaving(id(1)));
    cluster.put(id(1), &key("k"), "written before it has heard", None);
    cluster.run_for(secs(10));
    assert!(cluster.nodes[&id(1)].has_left, "{:?}", status(&cluster, 1).serving);
    assert_eq!(cluster.nodes[&id(3)].meta.membership.members().collect::<Vec<_>>(), [id(2), id(3)]);
    assert_eq!(cluster.values(id(3), &key("k")), ["written before it has heard"]);
}

/// The restored node does not know that it has already left, so it accepts a write that was never handed
/// over.
#[test]
fn node_restored_after_leaving_quarantines_new_writes() {
    let (mut cluster, backup) = backup_then_request_leave(8);
    cluster.run_for(secs(10));
    assert!(cluster.nodes[&id(1)].has_left);
    cluster.partitioned.insert(id(1));
    backup.restore(&mut cluster);
    cluster.put(id(1), &key("k"), "written before it has heard", None);
    cluster.run_for(secs(3));
    cluster.partitioned.clear();
    // Kill the node before the quarantine write completes. It must resume after the restart.
    cluster.drop_quarantine_writes_of = Some(id(1));
    cluster.run_for(secs(10));
    assert_eq!(status(&cluster, 1).serving, ServingState::Removed);
    cluster.kill(id(1));
    cluster.drop_quarantine_writes_of = None;
    cluster.restart(id(1));
    cluster.run_for(secs(10));
    let node = &cluster.nodes[&id(1)];
    let quarantined: Vec<&Key> = node.quarantine.iter().map(|(key, _)| key).collect();
    // The node must not report that it has left, or an operator would assume that all its data was handed
    // over.
    assert_eq!((quarantined, node.has_left), (vec![&key("k")], false));
    assert_eq!(status(&cluster, 1).serving, ServingState::Removed);
}

/// The writes made since the backup may exist only on the member that is down.
#[test]
fn node_with_lost_writes_counts_for_write_but_not_read_quorum() {
    let mut cluster = TestCluster::new(3, 35, sessions_only());
    cluster.run_for(secs(40));
    let backup = take_backup(&cluster, id(3));
    cluster.put(id(3), &key("k"), "later", None);
    cluster.run_for(secs(40));
    cluster.kill(id(2));
    backup.restore(&mut cluster);
    cluster.run_for(secs(5));
    assert_eq!(status(&cluster, 3).serving, ServingState::Ready);
    assert!(!status(&cluster, 3).has_complete_data && status(&cluster, 1).has_complete_data);
    let quorum_read = |cluster: &mut TestCluster, node_id| {
        let (reply, key, timeout) = (ReplyId(1), key("k"), secs(2));
        let request =
            QuorumRead { reply, key, client_context: None, quorum: HowMany::Quorum, timeout, trace: None };
        cluster.handle_event(id(node_id), Event::QuorumRead(Box::new(request)));
        cluster.run_for(secs(3));
        cluster.nodes.get_mut(&id(node_id)).unwrap().responses.pop()
    };
    // Only member 1 counts toward the read quorum, regardless of which member coordinates the read.
    assert_eq!(quorum_read(&mut cluster, 1), Some(CoreResponse::Read(Err(QuorumError::TooFewResponses(1)))));
    assert!(matches!(
        quorum_read(&mut cluster, 3),
        Some(CoreResponse::Read(Err(QuorumError::TooFewResponses(_))))
    ));
    let (reply, k, timeout) = (ReplyId(2), key("k"), secs(2));
    let entry = cluster.get(id(1), &k).unwrap();
    let request = QuorumBatch {
        reply,
        items: BatchItems::Writes(vec![(k, entry)]),
        quorum: HowMany::Quorum,
        timeout,
        trace: None,
    };
    cluster.handle_event(id(1), Event::QuorumBatch(Box::new(request)));
    cluster.run_for(secs(1));
    assert_eq!(cluster.nodes.get_mut(&id(1)).unwrap().responses.pop(), write_response(Ok(())));
    // The node counts toward read quorums again once it has recovered all its data.
    cluster.restart(id(2));
    cluster.run_for(secs(5));
    assert!(status(&cluster, 3).has_complete_data);
    assert!(matches!(quorum_read(&mut cluster, 3), Some(CoreResponse::Read(Ok(_)))));
}
