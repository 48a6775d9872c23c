//! Tests how members learn whether all others can store counters, hashes, sets and TTL updates.

use std::time::Duration;

use gossip::capabilities::Capabilities;
use gossip::core::{Event, ReplyId};
use model::WriterId;

use crate::support::{TestCluster, id, sessions_only};

fn members_without_types(cluster: &mut TestCluster, node: u64) -> Vec<String> {
    cluster.run_for(Duration::from_secs(30));
    cluster.nodes[&id(node)].status.as_ref().unwrap().members_without_types.clone()
}

#[test]
fn support_is_learned_indirectly_and_remembered_until_an_old_member_connects() {
    let mut cluster = TestCluster::new(3, 1, sessions_only());
    cluster.connect(id(1), id(2));
    assert_eq!(members_without_types(&mut cluster, 1), ["n3"]);
    cluster.connect(id(2), id(3));
    assert!(members_without_types(&mut cluster, 1).is_empty(), "n2 has passed on what it learned");

    cluster.kill(id(1));
    cluster.partitioned.insert(id(1));
    cluster.restart(id(1));
    assert!(
        members_without_types(&mut cluster, 1).is_empty(),
        "a restart during a partition changes nothing"
    );

    cluster.partitioned.clear();
    cluster.connect(id(1), id(2));
    cluster.capabilities = Capabilities::ALL.without(Capabilities::TYPES);
    cluster.connect(id(1), id(3));
    // n2 still believes that n3 has support, but the handshake of n1 is more reliable.
    assert_eq!(members_without_types(&mut cluster, 1), ["n3"]);
}

#[test]
fn an_upgrade_is_learned_from_a_peer_once_the_old_connection_has_ended() {
    let mut cluster = TestCluster::new(3, 1, sessions_only());
    cluster.connect(id(1), id(2));
    cluster.capabilities = Capabilities::ALL.without(Capabilities::TYPES);
    cluster.connect(id(1), id(3));
    assert_eq!(members_without_types(&mut cluster, 1), ["n3"]);

    for is_outbound in [false, true] {
        cluster.handle_event(id(1), Event::Disconnected { peer: id(3), is_outbound });
    }
    cluster.capabilities = Capabilities::ALL;
    cluster.connect(id(2), id(3));
    assert!(members_without_types(&mut cluster, 1).is_empty());
}

#[test]
fn an_old_node_that_connects_before_it_is_a_member_disables_types() {
    let mut cluster = TestCluster::new(2, 1, sessions_only());
    cluster.connect(id(1), id(2));
    assert!(members_without_types(&mut cluster, 1).is_empty());
    assert!(cluster.nodes[&id(1)].meta.are_types_enabled);

    let capabilities = Capabilities::ALL.without(Capabilities::TYPES);
    let connected = Event::Connected { peer: id(3), incarnation: WriterId(3), address: None, capabilities };
    cluster.handle_event(id(1), connected);
    let request = cluster.join_request(3).encode().into();
    cluster
        .handle_event(id(1), Event::JoinRequest { reply: ReplyId(1), request, is_address_verified: false });
    assert_eq!(members_without_types(&mut cluster, 1), ["n3"]);
    assert!(!cluster.nodes[&id(1)].meta.are_types_enabled, "a restart must not allow typed writes again");
}
