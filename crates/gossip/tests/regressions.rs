//! Minimal reproductions of bugs that the simulator or a review found.

use std::sync::Arc;
use std::time::Duration;

use gossip::capabilities::Capabilities;
use gossip::core::{CoreConfig, Event, ServingState};
use gossip::membership::ContactRecord;
use model::{Hlc, WriterId};
use storage::MemoryEngine;

use crate::support::{TestCluster, id, key, sessions_only};

/// After a pause or a network delay, a connection from a killed process can arrive later than one from its
/// successor. The node must not mistake the successor for the older incarnation and reject its frames
/// forever. Found by simulator seeds 1976 and 2188.
#[test]
fn late_connection_from_dead_process_does_not_block_successor() {
    let mut cluster = TestCluster::new(2, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(3));
    let incarnation = cluster.nodes[&id(2)].incarnation;
    let late_connection = Event::Connected {
        peer: id(2),
        incarnation: WriterId(999),
        address: Some("n2:7711".into()),
        capabilities: Capabilities::ALL,
    };
    cluster.handle_event(id(1), late_connection);
    // The transport closes its connection to the other incarnation and dials the peer. The incarnation that
    // responds is the live one.
    cluster.handle_event(
        id(1),
        Event::Connected { peer: id(2), incarnation, address: None, capabilities: Capabilities::ALL },
    );
    cluster.handle_event(id(1), Event::Disconnected { peer: id(2), is_outbound: false });
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.values(id(1), &key("k")), ["v"]);
    cluster.assert_converged();
}

/// A joining node's disk fails before the node has received any data. The node must stay behind and reject
/// reads. In the stopped state it would serve them, and report existing keys as missing
/// (`Rule::BehindNodeRejectsClients`). Found by simulator seed 45.
#[test]
fn joining_node_with_stopped_store_serves_no_reads() {
    let mut cluster = TestCluster::new(2, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(3));
    cluster.put(id(1), &key("k"), "v", None);
    let mut meta = cluster.nodes[&id(2)].meta.clone();
    meta.caught_up = false;
    cluster.start(meta, Arc::new(MemoryEngine::new()));
    cluster.handle_event(id(2), Event::StoreStopped { reason: "the disk failed".into() });
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.nodes[&id(2)].status.as_ref().unwrap().serving, ServingState::Behind);
}

/// A node restarts at a new address while its introducer's clock is briefly fast. The introducer has stamped
/// the old address with a future time, but the old address must not win forever. Found by simulator seed
/// 12302.
#[test]
fn current_address_wins_over_old_one_stamped_by_fast_clock() {
    let mut cluster = TestCluster::new(2, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(3));
    let mut membership = cluster.nodes[&id(1)].meta.membership.clone();
    let stamp = Hlc::new(1_700_000_060_000, 0);
    let old_contact = ContactRecord { stamp, gossip: "before:7711".into(), http: "before:7710".into() };
    membership.set_contact(id(2), old_contact).unwrap();
    cluster.handle_event(id(1), Event::SeedMembership { membership: Box::new(membership) });
    cluster.run_for(Duration::from_secs(12));
    for node in [id(1), id(2)] {
        assert_eq!(cluster.nodes[&node].meta.membership.contact(id(2)).unwrap().gossip, "n2:7711");
    }
}

/// A sole member that restarts may have been restored from a backup taken before others joined, so it cannot
/// trust its membership immediately. If it advanced its watermark, its next write would claim to have seen
/// data that only the other members have. Found by simulator seed 275 with garbage collection and restores.
#[test]
fn restarted_sole_member_delays_advancing_watermark() {
    let mut cluster = TestCluster::new(1, 5, CoreConfig::default());
    let watermark = |cluster: &TestCluster| cluster.nodes[&id(1)].meta.stability.watermark;
    cluster.run_for(Duration::from_secs(25));
    let initial_watermark = watermark(&cluster);
    assert!(initial_watermark > model::Hlc::ZERO, "a founder must advance without delay");
    cluster.kill(id(1));
    cluster.restart(id(1));
    cluster.run_for(Duration::from_secs(500));
    assert_eq!(watermark(&cluster), initial_watermark);
    assert_eq!(cluster.nodes[&id(1)].status.as_ref().unwrap().serving, ServingState::Ready);
    cluster.run_for(Duration::from_secs(120));
    assert!(watermark(&cluster) > initial_watermark);
}

/// A cluster of more than 64 members limits the rate of status updates. The progress of a session must not
/// leave a deadline that is due but has no effect, because the node would then wake in a busy loop.
#[test]
fn session_progress_causes_no_busy_loop_in_large_cluster() {
    let mut cluster = TestCluster::new(66, 1, sessions_only());
    cluster.run_for(Duration::from_secs(4));
    cluster.put(id(1), &key("k"), "v", None);
    cluster.run_for(Duration::from_secs(4));
    let copies = (1..=66).filter(|n| cluster.get(id(*n), &key("k")).is_some()).count();
    assert!(copies > 1, "no session has repaired the key");
}

/// Quorums are computed from the status, so its rate limit must not delay a membership change.
#[test]
fn status_of_large_cluster_reports_a_membership_change_immediately() {
    let mut cluster = TestCluster::new(66, 1, sessions_only());
    cluster.run_for(Duration::from_secs(1));
    for number in [100, 101] {
        let mut membership = cluster.nodes[&id(1)].core.meta().membership.clone();
        let request = cluster.join_request(number);
        let added_at = cluster.nodes[&id(1)].core.meta().stability.reconfigured_at.next().unwrap();
        gossip::bootstrap::admit(&mut membership, id(2), added_at, &request).unwrap();
        let member_count = membership.len();
        cluster.handle_event(id(1), Event::SeedMembership { membership: Box::new(membership) });
        assert_eq!(cluster.nodes[&id(1)].status.as_ref().unwrap().members.len(), member_count);
    }
}
