//! Tests join requests from nodes that ask for the name of an existing member.

use std::sync::Arc;
use std::time::Duration;

use gossip::bootstrap::{ADDRESS_PROBE, JoinRejection, JoinRequest, JoinResponse, SeedResult};
use gossip::core::{Action, CoreConfig, Env, Event, ReplyId};
use gossip::meta::Meta;
use storage::MemoryEngine;

use crate::support::{TestCluster, id};

const SECOND: Duration = Duration::from_secs(1);

/// Starts a cluster and runs it until the members have contacted each other.
fn started_cluster(member_count: u64, seed: u64) -> TestCluster {
    let mut cluster = TestCluster::new(member_count, seed, CoreConfig::default());
    cluster.run_for(3 * SECOND);
    cluster
}

fn request_join(cluster: &mut TestCluster, seed_node: u64, address: &str) {
    request_join_as(cluster, seed_node, 99, 3, address);
}

fn request_join_as(cluster: &mut TestCluster, seed_node: u64, node: u64, name: u64, address: &str) {
    let request = JoinRequest {
        name: format!("n{name}"),
        gossip: address.into(),
        http: "n3:7710".into(),
        ..cluster.join_request(node)
    };
    cluster.handle_event(
        id(seed_node),
        Event::JoinRequest {
            reply: ReplyId(seed_node),
            request: request.encode().into(),
            is_address_verified: false,
        },
    );
}

/// Kills a node and reports the closed connections to its peers.
fn kill_and_disconnect(cluster: &mut TestCluster, node: u64) {
    cluster.kill(id(node));
    for peer in cluster.nodes.keys().copied().filter(|peer| *peer != id(node)).collect::<Vec<_>>() {
        for dialed in [true, false] {
            cluster.handle_event(peer, Event::Disconnected { peer: id(node), is_outbound: dialed });
        }
    }
}

fn join_responses(cluster: &TestCluster, seed_node: u64) -> &[JoinResponse] {
    &cluster.nodes[&id(seed_node)].join_responses
}

#[test]
fn wiped_node_with_same_name_and_address_is_admitted_immediately() {
    let mut cluster = started_cluster(3, 1);
    kill_and_disconnect(&mut cluster, 3);
    (1..=2).for_each(|seed_node| request_join(&mut cluster, seed_node, "n3:7711"));
    cluster.run_for(SECOND);
    for seed_node in 1..=2 {
        assert!(
            matches!(join_responses(&cluster, seed_node), [JoinResponse::Joined { membership, .. }] if membership.len() == 3)
        );
    }
}

/// Requests the name of member 3 from member 1, and returns whether the node is admitted before a probe can fail.
fn is_admitted_without_probe(cluster: &mut TestCluster, address: &str, is_address_verified: bool) -> bool {
    let request = JoinRequest { name: "n3".into(), gossip: address.into(), ..cluster.join_request(99) };
    let request = request.encode().into();
    cluster.handle_event(id(1), Event::JoinRequest { reply: ReplyId(1), request, is_address_verified });
    cluster.run_for(SECOND / 10);
    matches!(join_responses(cluster, 1), [JoinResponse::Joined { .. }])
}

#[test]
fn only_a_node_that_is_verified_at_the_old_address_skips_the_probe() {
    for (address, is_verified, expected) in
        [("n3:7711", true, true), ("n3:7711", false, false), ("elsewhere:7711", true, false)]
    {
        for seed in 0..8 {
            let mut cluster = started_cluster(3, seed);
            cluster.run_for(seed as u32 * SECOND);
            kill_and_disconnect(&mut cluster, 3);
            assert_eq!(
                is_admitted_without_probe(&mut cluster, address, is_verified),
                expected,
                "{address}, seed {seed}"
            );
        }
    }
}

#[test]
fn verified_address_does_not_replace_a_member_with_a_connection_or_heartbeats() {
    for (closed_directions, delay) in [(&[false][..], Duration::ZERO), (&[true, false], SECOND)] {
        let mut cluster = started_cluster(3, 1);
        cluster.connect(id(1), id(3));
        for &is_outbound in closed_directions {
            cluster.handle_event(id(1), Event::Disconnected { peer: id(3), is_outbound });
        }
        cluster.run_for(delay);
        assert!(!is_admitted_without_probe(&mut cluster, "n3:7711", true));
        cluster.run_for(3 * SECOND);
        assert_eq!(
            join_responses(&cluster, 1),
            [JoinResponse::Rejected(JoinRejection::NameInUse { owner: id(3) })]
        );
    }
}

#[test]
fn only_the_requester_itself_verifies_an_ip_address() {
    let cluster = started_cluster(1, 1);
    let request = |node, address: &str| JoinRequest { gossip: address.into(), ..cluster.join_request(node) };
    let requester = request(99, "127.0.0.1:7711");
    let own_response = SeedResult::Response(requester.respond_to_probe(ADDRESS_PROBE).unwrap());
    assert!(requester.is_address_verified_by(&own_response));
    assert!(!request(98, "127.0.0.1:7711").is_address_verified_by(&own_response));
    assert!(!request(99, "n3:7711").is_address_verified_by(&own_response));
    let member_response =
        JoinResponse::for_request(ADDRESS_PROBE, |_| unreachable!("the probe is malformed"));
    assert!(!requester.is_address_verified_by(&SeedResult::Response(member_response)));
}

#[test]
fn join_with_name_of_suspect_waits_until_it_is_down() {
    let mut cluster = started_cluster(3, 2);
    kill_and_disconnect(&mut cluster, 3);
    cluster.run_for(SECOND);
    request_join(&mut cluster, 1, "elsewhere:7711");
    assert!(join_responses(&cluster, 1).is_empty());
    cluster.run_for(2 * SECOND);
    assert!(
        matches!(join_responses(&cluster, 1), [JoinResponse::Joined { .. }]),
        "{:?}",
        join_responses(&cluster, 1)
    );
}

#[test]
fn rejects_join_with_name_and_address_of_live_member() {
    let mut cluster = started_cluster(3, 3);
    // Send more requests than the seed can defer.
    (0..100).for_each(|_| request_join(&mut cluster, 1, "n3:7711"));
    cluster.run_for(3 * SECOND);
    let rejection = JoinResponse::Rejected(JoinRejection::NameInUse { owner: id(3) });
    assert_eq!(join_responses(&cluster, 1), vec![rejection; 100]);
    assert_eq!(cluster.nodes[&id(2)].meta.membership.members().collect::<Vec<_>>(), [id(1), id(2), id(3)]);
}

/// A duplicate node with the same name and address tries to join while the member is paused. The paused
/// member's connections remain open.
#[test]
fn paused_member_is_not_replaced_immediately() {
    let mut cluster = started_cluster(3, 5);
    (1..=2).for_each(|peer| cluster.connect(id(peer), id(3)));
    cluster.partitioned.insert(id(3));
    for _ in 0..3 {
        (1..=2).for_each(|seed_node| request_join(&mut cluster, seed_node, "n3:7711"));
        cluster.run_for(SECOND / 2);
    }
    cluster.partitioned.clear();
    cluster.run_for(10 * SECOND);
    for member in 1..=3 {
        assert_eq!(
            cluster.nodes[&id(member)].meta.membership.members().collect::<Vec<_>>(),
            [id(1), id(2), id(3)]
        );
    }
}

#[test]
fn duplicate_node_does_not_replace_restarting_member() {
    let mut cluster = started_cluster(3, 7);
    for _ in 0..12 {
        request_join(&mut cluster, 1, "copy:7711");
        cluster.run_for(SECOND);
    }
    cluster.stop(id(3));
    cluster.run_for(SECOND);
    // Keep retrying for longer than `NAME_CONFLICT_TTL`, after which an inactive duplicate would be
    // forgotten.
    for _ in 0..100 {
        request_join(&mut cluster, 1, "copy:7711");
        cluster.run_for(SECOND);
    }
    let rejection = JoinResponse::Rejected(JoinRejection::NameInUse { owner: id(3) });
    assert_eq!(join_responses(&cluster, 1), vec![rejection; 112]);
    // A node that never ran concurrently with the member is admitted.
    request_join_as(&mut cluster, 1, 98, 3, "new:7711");
    cluster.run_for(SECOND);
    assert!(matches!(join_responses(&cluster, 1).last(), Some(JoinResponse::Joined { .. })));
}

#[test]
fn cancelled_join_evicts_no_member() {
    let mut cluster = started_cluster(3, 8);
    kill_and_disconnect(&mut cluster, 3);
    cluster.run_for(SECOND);
    request_join(&mut cluster, 1, "elsewhere:7711");
    cluster.handle_event(id(1), Event::Cancel { reply: ReplyId(1) });
    cluster.run_for(10 * SECOND);
    assert!(join_responses(&cluster, 1).is_empty() && cluster.nodes[&id(1)].meta.membership.contains(id(3)));
}

#[test]
fn two_wiped_nodes_rejoin_concurrently() {
    let mut cluster = started_cluster(5, 6);
    for wiped in [3, 4] {
        kill_and_disconnect(&mut cluster, wiped);
    }
    for wiped in [3, 4] {
        request_join_as(&mut cluster, 1, 90 + wiped, wiped, &format!("n{wiped}:7711"));
    }
    cluster.run_for(SECOND);
    assert!(matches!(
        join_responses(&cluster, 1),
        [JoinResponse::Joined { .. }, JoinResponse::Joined { .. }]
    ));
    let members: Vec<_> = cluster.nodes[&id(5)].meta.membership.members().collect();
    assert_eq!(members, [1, 2, 5, 93, 94].map(id));
}

#[test]
fn join_is_rejected_immediately_without_eviction_majority() {
    let mut cluster = started_cluster(3, 4);
    cluster.kill(id(2));
    kill_and_disconnect(&mut cluster, 3);
    cluster.run_for(6 * SECOND);
    request_join(&mut cluster, 1, "n3:7711");
    let rejection = JoinRejection::NoMajority { owner: id(3), promised: 1, needed: 2 };
    assert_eq!(join_responses(&cluster, 1), [JoinResponse::Rejected(rejection)]);
}

/// Admits node 99 through member 1, starts it with an empty disk, and returns whether it has announced a contact
/// record other than that of its admission.
fn join_renews_contact_record(cluster: &mut TestCluster) -> bool {
    let request = cluster.join_request(99);
    cluster.handle_event(
        id(1),
        Event::JoinRequest {
            reply: ReplyId(1),
            request: request.encode().into(),
            is_address_verified: false,
        },
    );
    let admitter = cluster.nodes[&id(1)].meta.clone();
    let meta = Meta::joined(&request, admitter.cluster, admitter.digest_key, admitter.membership.clone());
    // The test clock of the new member is then later than its admission.
    cluster.run_for(SECOND);
    cluster.start(meta, Arc::new(MemoryEngine::new()));
    cluster.run_for(7 * SECOND);
    assert!(cluster.nodes[&id(99)].meta.caught_up);
    cluster.nodes[&id(2)].meta.membership.contact(id(99)) != admitter.membership.contact(id(99))
}

#[test]
fn only_a_first_join_of_a_cluster_with_sampling_keeps_the_contact_record() {
    assert!(join_renews_contact_record(&mut started_cluster(3, 1)));
    let mut cluster = started_cluster(18, 1);
    assert!(!join_renews_contact_record(&mut cluster));
    cluster.kill(id(99));
    assert!(join_renews_contact_record(&mut cluster));
}

#[test]
fn burst_of_joins_is_persisted_in_one_write_before_the_responses() {
    let mut cluster = started_cluster(18, 1);
    for node in 90..95 {
        let request = cluster.join_request(node).encode().into();
        cluster.handle_event(
            id(1),
            Event::JoinRequest { reply: ReplyId(node), request, is_address_verified: false },
        );
    }
    assert_eq!(join_responses(&cluster, 1).len(), 1, "only the first request is not deferred");
    cluster.now += Duration::from_millis(20);
    let now = cluster.now(id(1));
    let node = cluster.nodes.get_mut(&id(1)).unwrap();
    let actions = node.core.handle(Event::Wake, Env { now, store: &node.store, clock: &node.clock });
    let steps: Vec<String> = actions
        .iter()
        .filter_map(|action| match action {
            Action::Persist(meta) => Some(format!("persist {}", meta.membership.len())),
            Action::RespondToJoin { .. } => Some("respond".to_owned()),
            _ => None,
        })
        .collect();
    assert_eq!(steps, ["persist 23", "respond", "respond", "respond", "respond"]);
}
