//! Tests that clusters converge through rumors and anti-entropy sessions, including after partitions and
//! crashes.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use gossip::bootstrap::{JoinRequest, WireVersions};
use gossip::capabilities::Capabilities;
use gossip::core::{Action, CoreConfig, Env, Event, ReplyId, ServingState};
use gossip::repair::session::{OpenResponse, SessionFrame};
use gossip::wire::{Frame, WIRE_VERSION};
use rand::RngExt;

use crate::support::{TestCluster, id, key, rumors_only, sessions_only};

fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

#[test]
fn rumors_alone_reach_all_live_members() {
    let mut cluster = TestCluster::new(3, 1, rumors_only());
    cluster.run_for(secs(3));
    for i in 0..100 {
        cluster.put(id(i % 3 + 1), &key(&format!("k{i}")), "v", None);
    }
    cluster.run_for(Duration::from_millis(100));
    cluster.assert_converged();
    assert_eq!(cluster.nodes[&id(2)].store.counts().keys, 100);
}

#[test]
fn stopping_node_sends_pending_rumors() {
    let mut cluster = TestCluster::new(3, 1, rumors_only());
    cluster.run_for(secs(3));
    // The second write follows the first too closely to trigger its own rumor round.
    cluster.put(id(1), &key("first"), "v", None);
    cluster.put(id(1), &key("last"), "v", None);
    cluster.stop(id(1));
    cluster.run_for(Duration::from_millis(100));
    for member in [2, 3] {
        assert_eq!(cluster.values(id(member), &key("last")), ["v"]);
    }
}

#[test]
fn sessions_alone_converge() {
    let mut cluster = TestCluster::new(5, 2, sessions_only());
    cluster.run_for(secs(3));
    for i in 0..500 {
        cluster.put(id(i % 5 + 1), &key(&format!("k{i}")), "v", None);
    }
    cluster.run_for(secs(12));
    cluster.assert_converged();
    assert_eq!(cluster.nodes[&id(4)].store.counts().keys, 500);
}

/// A write ends the idle backoff of the session schedule, and the writer then checks every member.
#[test]
fn idle_cluster_repairs_lost_rumor_promptly() {
    for (member_count, timeout_secs) in [(2, 2), (3, 4), (7, 6)] {
        for seed in 0..10 {
            let mut cluster = TestCluster::new(member_count, seed, sessions_only());
            cluster.run_for(secs(120) + Duration::from_millis(seed * 911));
            cluster.put_without_rumor(id(1), &key("k"), "v", None);
            cluster.run_for(secs(timeout_secs));
            assert!(cluster.roots_equal(), "{member_count} members, seed {seed}");
            for member in 1..=member_count {
                assert_eq!(cluster.values(id(member), &key("k")), ["v"]);
            }
        }
    }
}

/// The coordinator of a write dies after replicating it to only one other member.
#[test]
fn write_spreads_promptly_after_coordinator_dies() {
    let mut cluster = TestCluster::new(3, 5, sessions_only());
    cluster.run_for(secs(120));
    cluster.put(id(1), &key("k"), "v", None);
    cluster.step_until(Duration::from_millis(1), |cluster| {
        cluster.get(id(2), &key("k")).is_some() || cluster.get(id(3), &key("k")).is_some()
    });
    cluster.kill(id(1));
    // One survivor may wait up to 3 s for the dead member to respond to its open request.
    cluster.run_for(secs(4));
    assert!(cluster.roots_equal());
    assert_eq!(cluster.values(id(2), &key("k")), ["v"]);
}

/// Returns whether member 1 is overdue for an exchange with any peer.
fn is_isolated(cluster: &TestCluster) -> bool {
    cluster.nodes[&id(1)].status.as_ref().unwrap().last_exchange.isolated_since(cluster.now).is_some()
}

/// In a three-member cluster, one member can spend minutes refilling another. Both respond `Busy` to the
/// third member, although its writes still reach them.
#[test]
fn node_with_only_busy_peers_is_not_isolated() {
    let mut cluster = TestCluster::new(2, 61, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.impersonated = Some(id(2));
    for _ in 0..600 {
        cluster.run_for(Duration::from_millis(100));
        while let Some((_, frame)) = cluster.intercepted.pop_front() {
            if let Frame::Session { id: session_id, body: SessionFrame::Open(_) } = frame {
                let body = SessionFrame::Opened(OpenResponse::Busy);
                cluster.inject_frame(id(2), id(1), Frame::Session { id: session_id, body });
            }
        }
    }
    assert!(!is_isolated(&cluster));
}

/// `Busy` usually means that two open requests crossed, so the first retry comes quickly.
#[test]
fn retries_busy_peer_with_backoff() {
    let mut cluster = TestCluster::new(2, 61, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.impersonated = Some(id(2));
    let (mut last_open_at, mut delays) = (None, Vec::new());
    while delays.len() < 4 {
        assert!(cluster.now < Duration::from_secs(600), "too few sessions were opened: {delays:?}");
        cluster.run_for(Duration::from_millis(1));
        while let Some((_, frame)) = cluster.intercepted.pop_front() {
            if let Frame::Session { id: session_id, body: SessionFrame::Open(_) } = frame {
                delays.extend(
                    last_open_at.replace(cluster.now).map(|previous| (cluster.now - previous).as_millis()),
                );
                let body = SessionFrame::Opened(OpenResponse::Busy);
                cluster.inject_frame(id(2), id(1), Frame::Session { id: session_id, body });
            }
        }
    }
    let expected_ranges = [7..=20, 75..=160, 150..=310, 300..=610];
    assert!(delays.iter().zip(expected_ranges).all(|(delay, range)| range.contains(delay)), "{delays:?}");
}

#[test]
fn node_is_isolated_if_only_peer_has_stopped_store() {
    let mut cluster = TestCluster::new(2, 62, CoreConfig::default());
    cluster.run_for(secs(3));
    assert!(!is_isolated(&cluster));
    cluster.handle_event(id(2), Event::StoreStopped { reason: "a bad disk".into() });
    cluster.run_for(secs(60));
    assert!(is_isolated(&cluster));
}

#[test]
fn converges_after_writes_on_both_sides_of_partition() {
    let mut cluster = TestCluster::new(3, 3, CoreConfig::default());
    cluster.run_for(secs(3));
    for k in ["kept", "both", "gone", "over"] {
        cluster.put(id(1), &key(k), "old", None);
    }
    cluster.run_for(secs(1));
    cluster.assert_converged();
    cluster.partitioned = [id(3)].into();
    cluster.run_for(secs(8));
    cluster.put(id(3), &key("both"), "three", None);
    cluster.put(id(1), &key("both"), "one", None);
    cluster.delete(id(3), &key("gone"));
    cluster.put(id(2), &key("over"), "new", None);
    cluster.run_for(secs(2));
    assert!(!cluster.roots_equal());
    cluster.partitioned.clear();
    cluster.run_for(secs(8));
    cluster.assert_converged();
    for n in 1..=3 {
        let mut values = cluster.values(id(n), &key("both"));
        values.sort();
        assert_eq!(values, ["one", "three"], "both concurrent writes must survive");
        assert!(cluster.get(id(n), &key("gone")).unwrap().is_tombstone());
        assert_eq!(cluster.values(id(n), &key("over")), ["new"]);
        assert_eq!(cluster.values(id(n), &key("kept")), ["old"]);
    }
}

#[test]
fn restarted_member_is_verified_in_sync() {
    let mut cluster = TestCluster::new(3, 4, CoreConfig::default());
    cluster.run_for(secs(3));
    for i in 0..50 {
        cluster.put(id(2), &key(&format!("a{i}")), "v", None);
    }
    cluster.kill(id(2));
    for i in 0..50 {
        cluster.put(id(1), &key(&format!("b{i}")), "v", None);
    }
    cluster.run_for(secs(10));
    let restarted_at = cluster.now;
    cluster.restart(id(2));
    cluster.run_for(secs(5));
    cluster.assert_converged();
    let status = cluster.nodes[&id(1)].status.clone().unwrap();
    let verified_ms =
        status.members.iter().find(|member| member.id == id(2)).unwrap().last_identical_ms.unwrap();
    assert!(verified_ms > 1_700_000_000_000 + restarted_at.as_millis() as u64);
}

#[test]
fn large_entry_is_sent_in_chunks_and_applied_atomically() {
    let mut cluster = TestCluster::new(2, 5, CoreConfig::default());
    cluster.run_for(secs(3));
    let large = "x".repeat(9 << 20);
    cluster.put(id(1), &key("large"), &large, None);
    cluster.put(id(1), &key("small"), "v", None);
    cluster.run_for(secs(3));
    cluster.assert_converged();
    assert_eq!(cluster.values(id(2), &key("large")), [large]);
}

fn abort_frames(cluster: &TestCluster) -> Vec<&String> {
    cluster.trace.iter().filter(|line| line.contains("Abort")).collect()
}

/// The offers exceed the flow-control windows while the peer is busy with data.
#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn one_session_repairs_many_overwritten_keys() {
    let mut cluster = TestCluster::new(2, 6, sessions_only());
    cluster.run_for(secs(3));
    for value in ["v".to_owned(), "x".repeat(8_000)] {
        for i in 0..16_000 {
            cluster.put(id(1), &key(&format!("k{i}")), &value, None);
        }
        cluster.trace_enabled = true;
        cluster.run_for(secs(4));
        cluster.assert_converged();
    }
    assert_eq!(abort_frames(&cluster), Vec::<&String>::new());
}

/// A bulk fill needs no diff and no offers, so the limit on offers does not apply.
#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn one_session_fills_empty_member_of_any_size() {
    let mut cluster = TestCluster::new(2, 8, sessions_only());
    cluster.run_for(secs(3));
    cluster.kill(id(2));
    for i in 0..140_000 {
        cluster.put(id(1), &key(&format!("k{i}")), "v", None);
    }
    cluster.trace_enabled = true;
    cluster.restart(id(2));
    cluster.connect(id(1), id(2));
    cluster.run_for(secs(6));
    cluster.assert_converged();
    assert_eq!(abort_frames(&cluster), Vec::<&String>::new());
    let status = cluster.nodes[&id(1)].status.clone().unwrap();
    assert!(status.members.iter().any(|member| member.id == id(2) && member.last_identical_ms.is_some()));
}

/// A throttled node tells its peer that it is waiting, so the session does not time out.
#[test]
fn rate_limit_slows_repair_without_aborting_sessions() {
    let mut config = sessions_only();
    config.governor.max_bytes_per_second = NonZeroU64::new(10_000);
    let mut cluster = TestCluster::new(2, 12, config);
    cluster.run_for(secs(3));
    cluster.connect(id(1), id(2));
    for i in 0..4_000 {
        cluster.put(id(1), &key(&format!("k{i}")), &"v".repeat(90), None);
    }
    cluster.run_for(secs(10));
    let key_count = cluster.nodes[&id(2)].store.counts().keys;
    assert!(key_count < 3_000, "{key_count} keys of 150 bytes within 10 s");
    cluster.run_for(secs(80));
    cluster.assert_converged();
    for n in 1..=2 {
        let status = cluster.nodes[&id(n)].status.clone().unwrap();
        assert!(
            status.session_failures.keys().all(|kind| kind.contains("gone")),
            "{:?}",
            status.session_failures
        );
    }
}

/// A new node with the same name replaces the partitioned member. When the old member reconnects, it must
/// learn of its removal and stop serving.
#[test]
fn partitioned_member_learns_of_its_removal() {
    let mut cluster = TestCluster::new(3, 9, CoreConfig::default());
    cluster.run_for(secs(3));
    cluster.partitioned = [id(3)].into();
    cluster.run_for(secs(8));
    let replacement = JoinRequest {
        node: id(99),
        name: "n3".into(),
        gossip: "twin:7711".into(),
        http: "twin:7710".into(),
        wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
        can_found: false,
        cluster: None,
    };
    for _ in 0..2 {
        let request = replacement.encode().into();
        cluster.handle_event(
            id(1),
            Event::JoinRequest { reply: ReplyId(1), request, is_address_verified: false },
        );
        cluster.run_for(secs(1));
    }
    let member_ids = |cluster: &TestCluster, n| -> Vec<_> {
        cluster.nodes[&id(n)].status.as_ref().unwrap().members.iter().map(|member| member.id).collect()
    };
    assert_eq!(member_ids(&cluster, 2), [id(1), id(2), id(99)], "two of three members promised the removal");
    assert_eq!(cluster.nodes[&id(3)].status.as_ref().unwrap().serving, ServingState::Ready);
    cluster.partitioned.clear();
    let incarnation = cluster.nodes[&id(3)].incarnation;
    let address = Some("n3:7711".to_owned());
    cluster.handle_event(
        id(1),
        Event::Connected { peer: id(3), incarnation, address, capabilities: Capabilities::ALL },
    );
    cluster.run_for(secs(1));
    assert_eq!(cluster.nodes[&id(3)].status.as_ref().unwrap().serving, ServingState::Removed);
}

/// Replaying a failure relies on the same seed producing exactly the same frames.
#[test]
fn same_seed_produces_same_trace() {
    let run = || {
        let mut cluster = TestCluster::new(4, 21, CoreConfig::default());
        cluster.trace_enabled = true;
        cluster.heartbeat_loss = 0.1;
        for step in 0..40 {
            let node = id(cluster.rng.random_range(1..=4));
            cluster.put(node, &key(&format!("k{}", step % 7)), &step.to_string(), None);
            match step {
                10 => cluster.partitioned = [id(2)].into(),
                20 => cluster.kill(id(3)),
                30 => {
                    cluster.partitioned.clear();
                    cluster.restart(id(3));
                }
                _ => {}
            }
            cluster.run_for(Duration::from_millis(400));
        }
        (cluster.trace, cluster.traffic)
    };
    let (first, second) = (run(), run());
    assert!(first.0.len() > 100);
    assert_eq!(first, second);
}

/// Runs random writes, deletes, partitions and crashes before it checks the final state of every key.
#[test]
fn converges_without_losing_acknowledged_writes_under_random_faults() {
    for seed in 0..40 {
        let config = if seed % 3 == 0 { sessions_only() } else { CoreConfig::default() };
        let mut cluster = TestCluster::new(2 + seed % 4, seed, config);
        cluster.heartbeat_loss = 0.1;
        cluster.run_for(secs(3));
        let member_count = cluster.nodes.len() as u64;
        // Each key has a single writer, so its last acknowledged state is the expected final state.
        let mut acknowledged: BTreeMap<String, Option<String>> = BTreeMap::new();
        for step in 0..60u32 {
            let node = id(cluster.rng.random_range(1..=member_count));
            match cluster.rng.random_range(0..20) {
                0 => cluster.partitioned = [node].into(),
                1 => cluster.partitioned.clear(),
                2 if cluster.nodes[&node].is_up => cluster.kill(node),
                3 => {
                    let down: Vec<_> =
                        cluster.nodes.iter().filter(|(_, member)| !member.is_up).map(|(i, _)| *i).collect();
                    down.into_iter().for_each(|i| cluster.restart(i));
                }
                _ if cluster.nodes[&node].is_up => {
                    let k = format!("{}/{}", node.0, cluster.rng.random_range(0..8));
                    if cluster.rng.random_bool(0.3) {
                        cluster.delete(node, &key(&k));
                        acknowledged.insert(k, None);
                    } else {
                        cluster.put(node, &key(&k), &step.to_string(), None);
                        acknowledged.insert(k, Some(step.to_string()));
                    }
                }
                _ => {}
            }
            let delay = cluster.rng.random_range(0..1500);
            cluster.run_for(Duration::from_millis(delay));
        }
        cluster.partitioned.clear();
        let down: Vec<_> =
            cluster.nodes.iter().filter(|(_, member)| !member.is_up).map(|(i, _)| *i).collect();
        down.into_iter().for_each(|i| cluster.restart(i));
        cluster.run_for(secs(30));
        // Roots can differ briefly while a new watermark propagates.
        for _ in 0..60 {
            if !cluster.roots_equal() {
                cluster.run_for(secs(1));
            }
        }
        cluster.assert_converged();
        for (k, value) in &acknowledged {
            for i in 1..=member_count {
                let expected: Vec<String> = value.iter().cloned().collect();
                assert_eq!(cluster.values(id(i), &key(k)), expected, "seed {seed} key {k} at {i}");
            }
        }
    }
}

/// Two processes share a node ID, and member 1 treats the second as the successor of the first. The second
/// process then stops, and the first one connects again.
#[test]
fn dials_earlier_incarnation_at_address_it_connects_from() {
    let mut cluster = TestCluster::new(2, 1, sessions_only());
    cluster.run_for(secs(3));
    let (peer, first_incarnation) = (id(2), cluster.nodes[&id(2)].incarnation);
    let connected_event = |incarnation, address: &str| Event::Connected {
        peer,
        incarnation,
        address: Some(address.into()),
        capabilities: Capabilities::ALL,
    };
    cluster.handle_event(
        id(1),
        connected_event(model::WriterId(first_incarnation.0 + 1_000), "second.example:7711"),
    );
    let now = cluster.now(id(1));
    let node = cluster.nodes.get_mut(&id(1)).unwrap();
    let env = Env { now, store: &node.store, clock: &node.clock };
    let actions = node.core.handle(connected_event(first_incarnation, "first.example:7711"), env);
    let sets_address = |action: &Action| matches!(action, Action::SetAddress { address, .. } if address == "first.example:7711");
    assert!(actions.iter().any(sets_address), "{actions:?}");
    assert!(
        actions.iter().any(|action| matches!(action, Action::Send { to, .. } if *to == peer)),
        "{actions:?}"
    );
}
