//! Tests garbage collection: watermarks advance, tombstones are removed, and deleted values never return.
//!
//! The watermark is the time up to which every member knows every write. A node is *behind* if it may lack
//! data that the other members expect it to have.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::time::Duration;

use gossip::core::{CoreConfig, ServingState, Status};
use gossip::membership::Addition;
use gossip::stability::BehindReason;
use gossip::wire::{Frame, Rumor};
use model::{Context, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
use storage::{Batch, Engine, MemoryEngine, Space, ValuePart};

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

#[test]
fn watermark_passes_last_write_within_a_minute() {
    for (member_count, config) in
        [(1, sessions_only()), (2, sessions_only()), (3, CoreConfig::default()), (7, CoreConfig::default())]
    {
        let mut cluster = TestCluster::new(member_count, 31, config);
        cluster.run_for(secs(47));
        for i in 0..30 {
            cluster.put(id(i % member_count + 1), &key(&format!("k{i}")), "v", None);
        }
        let last_write_time = latest_write_time(&cluster, 29 % member_count + 1, &key("k29"));
        cluster.run_for(secs(60));
        cluster.assert_converged();
        for member in 1..=member_count {
            assert!(
                watermark(&cluster, member) > last_write_time,
                "{member_count} members: {:?}",
                status(&cluster, member)
            );
        }
    }
}

#[test]
fn tombstones_are_collected_within_a_minute_and_purged_after_grace_period() {
    let mut cluster = TestCluster::new(3, 32, CoreConfig::default());
    cluster.run_for(secs(5));
    for i in 0..50 {
        cluster.put(id(i % 3 + 1), &key(&format!("k{i}")), "v", None);
    }
    cluster.run_for(secs(3));
    let root_before = cluster.nodes[&id(1)].store.root();
    for i in 0..40 {
        cluster.delete(id((i + 1) % 3 + 1), &key(&format!("k{i}")));
    }
    let deleted_at = cluster.now;
    cluster.run_for(secs(2));
    assert_eq!(tombstone_counts(&cluster), [40; 3]);
    cluster.run_for(secs(58));
    assert_eq!(tombstone_counts(&cluster), [0; 3], "{:?}", status(&cluster, 1).gc);
    cluster.assert_converged();
    assert_ne!(cluster.nodes[&id(1)].store.root(), root_before);
    assert!(cluster.get(id(2), &key("k7")).unwrap().is_tombstone(), "merges must still see the tombstone");
    // The tombstones are purged from disk within the grace period plus one minute.
    cluster.run_for(deleted_at + CoreConfig::default().purge_grace + secs(60) - cluster.now);
    for member in 1..=3 {
        assert_eq!(cluster.get(id(member), &key("k7")), None, "the tombstone must be purged");
        assert_eq!(cluster.nodes[&id(member)].store.counts().keys, 10);
    }
    cluster.assert_converged();
}

/// Sessions are rare in an idle cluster, but once one member collects tombstones, the others must follow
/// quickly.
#[test]
fn roots_differ_for_at_most_a_second_during_gc() {
    for seed in 0..10 {
        let mut cluster = TestCluster::new(3, 700 + seed, CoreConfig::default());
        cluster.run_for(secs(40));
        for i in 0..20 {
            cluster.put(id(i % 3 + 1), &key(&format!("k{i}")), "v", None);
        }
        cluster.run_for(secs(1));
        for i in 0..10 {
            cluster.delete(id(i % 3 + 1), &key(&format!("k{i}")));
        }
        cluster.run_for(secs(2));
        assert_eq!(tombstone_counts(&cluster), [10; 3]);
        let (mut divergent_polls, mut divergent_polls_max) = (0, 0);
        for _ in 0..1_200 {
            cluster.run_for(Duration::from_millis(50));
            let roots: Vec<_> = cluster.nodes.values().map(|node| node.store.root()).collect();
            divergent_polls =
                if roots.iter().all(|root| *root == roots[0]) { 0 } else { divergent_polls + 1 };
            divergent_polls_max = divergent_polls.max(divergent_polls_max);
        }
        assert_eq!(tombstone_counts(&cluster), [0; 3]);
        assert!(divergent_polls_max <= 20, "seed {seed}: roots differed for {} ms", divergent_polls_max * 50);
    }
}

#[test]
fn down_member_stalls_only_the_watermark() {
    let mut cluster = TestCluster::new(3, 33, CoreConfig::default());
    cluster.run_for(secs(35));
    cluster.put(id(1), &key("k"), "old", None);
    cluster.run_for(secs(11));
    let watermark_before = watermark(&cluster, 1);
    cluster.kill(id(3));
    let killed_at = cluster.now;
    cluster.run_for(secs(10));
    cluster.delete(id(2), &key("k"));
    cluster.put(id(1), &key("other"), "new", None);
    let delete_time = latest_write_time(&cluster, 2, &key("k"));
    cluster.run_for(secs(120));
    cluster.assert_converged();
    assert_eq!(tombstone_counts(&cluster), [1, 1]);
    for member in 1..=2 {
        let member_status = status(&cluster, member);
        assert_eq!(
            (&member_status.serving, cluster.values(id(member), &key("other"))),
            (&ServingState::Ready, vec!["new".into()])
        );
        assert!(
            (watermark_before..delete_time).contains(&member_status.gc.watermark),
            "{:?}",
            member_status.gc
        );
        let blocker = member_status.gc.blocker.unwrap();
        assert_eq!(blocker.member, id(3));
        let since_ms = blocker.stuck_at.millis() - 1_700_000_000_000;
        assert!(
            since_ms <= killed_at.as_millis() as u64 && since_ms + 30_000 > killed_at.as_millis() as u64,
            "{since_ms}"
        );
        assert!(member_status.gc.horizon > delete_time, "the horizon must keep advancing");
    }
    cluster.restart(id(3));
    cluster.run_for(secs(60));
    assert_eq!(tombstone_counts(&cluster), [0; 3]);
    cluster.assert_converged();
}

fn rumor_frame(k: &Key, entry: &Entry) -> Frame {
    let items = vec![(k.clone(), entry.clone())];
    Frame::Rumor(Rumor { batch: 1, wants_response: false, already_sent_to: Vec::new(), items })
}

/// Such a rumor was either delayed beyond the grace period, or sent by a node that does not yet know that it
/// is behind (`Rule::RejectStaleRumorSiblings`, `Rule::RejectStaleRumorEntries`).
#[test]
fn late_rumor_does_not_resurrect_deleted_value() {
    let mut cluster = TestCluster::new(3, 39, CoreConfig::default());
    cluster.run_for(secs(5));
    let k = key("k");
    cluster.put(id(2), &k, "old", None);
    cluster.run_for(secs(1));
    let old_entry = cluster.get(id(2), &k).unwrap();
    cluster.delete(id(3), &k);
    let tombstone = cluster.get(id(3), &k).unwrap();
    for (wait_secs, on_disk) in [(60, true), (660, false)] {
        cluster.run_for(secs(wait_secs));
        assert_eq!(cluster.get(id(1), &k).is_some(), on_disk);
        let root = cluster.nodes[&id(1)].store.root();
        let blocked_before = status(&cluster, 1).gc.resurrections_blocked;
        for stale_entry in [&old_entry, &tombstone] {
            cluster.inject_frame(id(2), id(1), rumor_frame(&k, stale_entry));
        }
        cluster.run_for(Duration::from_millis(20));
        assert_eq!(cluster.nodes[&id(1)].store.root(), root);
        assert_eq!(cluster.get(id(1), &k).is_some(), on_disk, "a purged tombstone must not be stored again");
        assert_eq!(status(&cluster, 1).gc.resurrections_blocked, blocked_before + 1);
    }
    // A new sibling in an otherwise stale rumor is still accepted.
    let mut with_new_sibling = old_entry.clone();
    let dot =
        Dot { hlc: Hlc::new(1_700_000_000_000 + cluster.now.as_millis() as u64, 9), writer: WriterId(77) };
    let new_sibling = Sibling::new(dot, "new".into(), None, Expiry::NEVER);
    with_new_sibling.write(&Context::default(), dot, Some(new_sibling));
    assert_eq!(with_new_sibling.siblings().len(), 2);
    cluster.inject_frame(id(2), id(1), rumor_frame(&k, &with_new_sibling));
    cluster.run_for(secs(4));
    cluster.assert_converged();
    assert!((1..=3).all(|member| cluster.values(id(member), &k) == ["new"]));
}

/// A node that is behind could mistake an old value in a rumor for a replaced one, and spread that mistake
/// (`Rule::BehindNodeIgnoresRumors`).
#[test]
fn behind_node_ignores_rumors() {
    let mut cluster = TestCluster::new(3, 40, CoreConfig::default());
    cluster.run_for(secs(5));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run_for(secs(1));
    let entry = cluster.get(id(2), &key("k")).unwrap();
    cluster.kill(id(1));
    cluster.nodes.get_mut(&id(1)).unwrap().engine = Arc::new(MemoryEngine::new());
    cluster.nodes.get_mut(&id(1)).unwrap().meta.mark_data_lost();
    cluster.restart(id(1));
    cluster.inject_frame(id(2), id(1), rumor_frame(&key("k"), &entry));
    assert_eq!((cluster.get(id(1), &key("k")), &status(&cluster, 1).serving), (None, &ServingState::Behind));
    cluster.run_for(secs(5));
    assert_eq!(
        (cluster.values(id(1), &key("k")), &status(&cluster, 1).serving),
        (vec!["v".into()], &ServingState::Ready)
    );
}

/// A partitioned member admits a node at a time that the other members' watermark has since passed
/// (`Rule::RemoveLateAdditions`).
#[test]
fn member_added_below_local_watermark_is_removed() {
    let mut cluster = TestCluster::new(2, 41, sessions_only());
    cluster.run_for(secs(60));
    let addition = |added_at: Hlc, name: &str| Addition { added_at, introducer: id(1), name: name.into() };
    let mut membership = cluster.nodes[&id(1)].meta.membership.clone();
    let local_watermark = watermark(&cluster, 2);
    membership.add(id(8), addition(local_watermark, "late")).unwrap();
    membership.add(id(9), addition(local_watermark.next().unwrap(), "early")).unwrap();
    cluster.inject_frame(id(1), id(2), Frame::Membership(Box::new(membership)));
    let merged = &cluster.nodes[&id(2)].meta.membership;
    assert!(merged.removal(id(8)).is_some() && merged.contains(id(9)));
    cluster.run_for(secs(1));
    assert!(cluster.nodes[&id(1)].meta.membership.removal(id(8)).is_some(), "the removal must propagate");
}

/// Sessions from before a membership change do not count, so the watermark stalls until the new member has
/// synchronized with the others (`Rule::ResyncAfterReconfiguration`).
#[test]
fn unreachable_new_member_stalls_watermark() {
    let mut cluster = TestCluster::new(2, 42, sessions_only());
    cluster.run_for(secs(60));
    let added_at = Hlc::new(1_700_000_000_000 + 60_000, 0);
    let mut membership = cluster.nodes[&id(1)].meta.membership.clone();
    membership.add(id(9), Addition { added_at, introducer: id(1), name: "n9".into() }).unwrap();
    cluster.inject_frame(id(1), id(2), Frame::Membership(Box::new(membership)));
    cluster.run_for(secs(90));
    for member in 1..=2 {
        assert!(watermark(&cluster, member) <= added_at);
        assert_eq!(status(&cluster, member).gc.blocker.unwrap().member, id(9));
        assert_eq!(status(&cluster, member).serving, ServingState::Ready);
    }
}

#[test]
fn restarts_put_no_member_behind() {
    let mut cluster = TestCluster::new(3, 35, CoreConfig::default());
    for round in 0..12 {
        cluster.run_for(Duration::from_millis(7_300));
        cluster.put(id(round % 3 + 1), &key(&format!("k{round}")), "v", None);
        cluster.kill(id((round + 1) % 3 + 1));
        cluster.run_for(Duration::from_millis(1_700 * (round % 4)));
        cluster.restart(id((round + 1) % 3 + 1));
        for member in 1..=3 {
            let restarted = member == (round + 1) % 3 + 1;
            let expected = if restarted { ServingState::Starting } else { ServingState::Ready };
            assert_eq!(status(&cluster, member).serving, expected, "round {round}");
        }
    }
    cluster.run_for(secs(60));
    cluster.assert_converged();
    let last_write_time = latest_write_time(&cluster, 1, &key("k11"));
    assert!((1..=3).all(|member| watermark(&cluster, member) > last_write_time));
}

/// Every member loses records, as after a power failure. No member can tell which values were replaced, so
/// they merge everything that they have (`Rule::MergeWhenAllBehind`).
#[test]
fn cluster_recovers_when_all_members_are_behind() {
    let mut cluster = TestCluster::new(3, 36, CoreConfig::default());
    cluster.run_for(secs(3));
    for i in 0..30 {
        cluster.put(id(i % 3 + 1), &key(&format!("k{i}")), "v", None);
    }
    cluster.run_for(secs(60));
    for member in 1..=3 {
        cluster.kill(id(member));
        let node = cluster.nodes.get_mut(&id(member)).unwrap();
        node.meta.mark_data_lost();
        // Each member loses a different third of the records.
        let engine = Arc::new(MemoryEngine::new());
        let mut rows = Vec::new();
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            rows.push((engine_key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        node.engine
            .range(Space::Entries, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit)
            .unwrap();
        let mut batch = Batch::new();
        for (n, (engine_key, value)) in
            rows.into_iter().enumerate().filter(|(n, _)| *n as u64 % 3 + 1 != member)
        {
            let _ = n;
            batch.put(Space::Entries, engine_key, value);
        }
        engine.apply(&batch).unwrap();
        engine.flush().unwrap();
        node.engine = engine;
    }
    for member in 1..=2 {
        cluster.restart(id(member));
    }
    cluster.run_for(secs(20));
    for member in 1..=2 {
        let status = status(&cluster, member);
        assert_eq!(
            (&status.serving, &status.gc.awaited_members[..]),
            (&ServingState::Behind, &[id(3)][..]),
            "both members must wait for member 3"
        );
    }
    cluster.restart(id(3));
    assert_eq!(status(&cluster, 3).serving, ServingState::Behind);
    cluster.run_for(secs(30));
    for member in 1..=3 {
        assert_eq!(status(&cluster, member).serving, ServingState::Ready, "{:?}", status(&cluster, member));
        assert!(status(&cluster, member).gc.awaited_members.is_empty());
        assert!(
            status(&cluster, member).recovered_after_all_members_were_behind,
            "member {member} must report that it recovered from peers that were also behind"
        );
        assert_eq!(
            cluster.nodes[&id(member)].store.counts().keys,
            30,
            "all surviving records must be replicated"
        );
        assert!(cluster.nodes[&id(member)].quarantine.is_empty());
    }
    cluster.assert_converged();
    let watermark_before = watermark(&cluster, 1);
    cluster.put(id(1), &key("later"), "v", None);
    cluster.run_for(secs(60));
    assert!(watermark(&cluster, 1) > watermark_before, "garbage collection must resume");
}

/// One member loses its records while the other two stay up to date.
#[test]
fn member_with_lost_records_is_refilled_by_up_to_date_peer() {
    let mut cluster = TestCluster::new(3, 37, CoreConfig::default());
    cluster.run_for(secs(3));
    for i in 0..30 {
        cluster.put(id(i % 3 + 1), &key(&format!("k{i}")), "v", None);
    }
    cluster.run_for(secs(60));
    cluster.kill(id(2));
    cluster.nodes.get_mut(&id(2)).unwrap().engine = Arc::new(MemoryEngine::new());
    cluster.nodes.get_mut(&id(2)).unwrap().meta.mark_data_lost();
    cluster.restart(id(2));
    assert_eq!(status(&cluster, 2).gc.behind_reason, Some(BehindReason::LostRecords));
    cluster.run_for(secs(5));
    cluster.assert_converged();
    assert_eq!(
        (&status(&cluster, 2).serving, status(&cluster, 2).gc.behind_reason),
        (&ServingState::Ready, None)
    );
    assert_eq!(cluster.nodes[&id(2)].store.counts().keys, 30);
}

#[test]
fn context_size_stays_bounded_across_incarnations() {
    let mut cluster = TestCluster::new(3, 38, CoreConfig::default());
    cluster.run_for(secs(3));
    let mut writers_max = 0;
    for i in 0..1_000_u64 {
        let node = id(i % 3 + 1);
        cluster.put(node, &key("k"), &i.to_string(), None);
        writers_max = writers_max.max(cluster.get(node, &key("k")).unwrap().context().writer_count());
        cluster.run_for(Duration::from_millis(400));
        if i % 50 == 49 {
            let restarted = id(i / 50 % 3 + 1);
            cluster.kill(restarted);
            cluster.run_for(secs(1));
            cluster.restart(restarted);
            // The new incarnation has a new writer ID. The watermark soon makes the old writer's context
            // component redundant.
            cluster.run_for(secs(30));
        }
    }
    assert!(writers_max <= 4, "{writers_max} components");
    cluster.assert_converged();
    assert_eq!(cluster.values(id(1), &key("k")), ["999"]);
}
