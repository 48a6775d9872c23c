//! Tests that nodes keep all acknowledged writes when they are killed or stopped.

use std::io::{Read, Write};

use crate::support::{Cluster, FAST_REPAIR, connect, random_bytes};
use jiff::Timestamp;

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn killing_one_node_under_load_loses_no_acknowledged_writes() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let apis = cluster.apis();
    let workload = cluster.start_workload(2, "w");
    let mut restarted_at = Timestamp::now();
    // Kill an ordinary member first, and then the founder, which generated the key for context tokens.
    for victim in [1, 0] {
        workload.wait_more_writes(&apis, 60);
        cluster.nodes[victim].kill9();
        let others = cluster.apis_except(victim);
        workload.wait_more_writes(&others, 60);
        cluster.nodes[victim].start_and_wait();
        restarted_at = Timestamp::now();
        workload.wait_more_writes(&apis, 30);
    }
    let ledger = workload.finish();
    cluster.wait_in_sync(restarted_at);
    ledger.assert_no_violations(&apis);
}

#[test]
fn killing_all_nodes_under_load_loses_no_acknowledged_writes() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let apis = cluster.apis();
    let workload = cluster.start_workload(2, "w");
    workload.wait_more_writes(&apis, 60);
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
    cluster.start_all();
    let restarted_at = Timestamp::now();
    workload.wait_more_writes(&apis, 30);
    let ledger = workload.finish();
    cluster.wait_in_sync(restarted_at);
    ledger.assert_no_violations(&apis);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn clean_restart_of_all_nodes_preserves_data() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    for number in 0..150 {
        cluster.api(number % 3).put(&format!("k/{number}"), number.to_string());
    }
    // A node can delete only values that it has received.
    cluster.wait_equal_roots();
    for number in 0..50 {
        cluster.api(number % 2).delete(&format!("k/{number}"));
    }
    cluster.wait_equal_roots();
    // This shows that `.ci/run fjall` really tests fjall.
    let engine = std::env::var("TEST_ENGINE").unwrap_or_else(|_| "sled".to_owned());
    cluster.nodes[0].wait_log(&format!("engine={engine}"), 1);
    let ids: Vec<String> = cluster.nodes.iter().map(|node| node.view().node.id).collect();
    // An idle client connection must not block shutdown.
    let mut idle = connect(cluster.nodes[0].http);
    idle.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    assert!(idle.read(&mut [0; 512]).unwrap() > 0);
    // A client that stalls in the middle of a request body must not block it either.
    let mut stalled = connect(cluster.nodes[1].http);
    stalled
        .write_all(b"PUT /v1/kv/half HTTP/1.1\r\nHost: localhost\r\nContent-Length: 8\r\n\r\nhalf")
        .unwrap();
    cluster.nodes.iter().for_each(|node| node.terminate());
    for node in &mut cluster.nodes {
        let status = node.wait_exit();
        assert_eq!(status.code(), Some(0), "{}: {status}", node.name);
    }

    cluster.start_all();
    let restarted_at = Timestamp::now();
    // The root may differ from the one before the restart, because tombstones may have been collected.
    cluster.wait_in_sync(restarted_at);
    assert_eq!(cluster.nodes[2].view().keys, 100);
    let ids_after_restart: Vec<String> = cluster.nodes.iter().map(|node| node.view().node.id).collect();
    assert_eq!(ids_after_restart, ids);
    cluster.assert_everywhere("half", None);
    for number in 0..150 {
        let expected = (number >= 50).then(|| number.to_string());
        cluster.assert_everywhere(&format!("k/{number}"), expected.as_deref());
    }
}

#[test]
fn graceful_stop_notifies_peers_and_keeps_acknowledged_writes() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let apis = cluster.apis();
    let workload = cluster.start_workload(1, "w");
    workload.wait_more_writes(&apis, 40);
    cluster.nodes[2].stop();
    // The peers mark n3 as down immediately. It remains a member until it leaves or is evicted.
    for node in &cluster.nodes[..2] {
        let view =
            node.wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
        assert_eq!(view.members.len(), 3);
        // A graceful stop must not log the "down" warning, which could trigger an alert.
        let log = node.wait_log("said goodbye", 1);
        assert!(!log.contains("down member="), "{log}");
    }
    workload.wait_more_writes(&apis[..2], 40);
    cluster.nodes[2].start_and_wait();
    let restarted_at = Timestamp::now();
    workload.wait_more_writes(&apis, 20);
    let ledger = workload.finish();
    cluster.wait_in_sync(restarted_at);
    ledger.assert_no_violations(&apis);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn node_stops_while_peer_hangs() {
    let mut cluster = Cluster::start_for_faults(3, FAST_REPAIR);
    cluster.nodes[2].pause();
    // Write more data than the socket buffers can hold for a peer that is not reading.
    for number in 0..16 {
        cluster.api(0).put(&format!("k/{number}"), random_bytes(number, 1 << 20));
    }
    cluster.nodes[0].stop();
    cluster.nodes[2].resume();
    cluster.nodes[0].start_and_wait();
    cluster.wait_in_sync(Timestamp::now());
    for api in cluster.apis() {
        for number in 0..16 {
            assert!(
                api.get_value(&format!("k/{number}")) == Some(random_bytes(number, 1 << 20)),
                "k/{number}"
            );
        }
    }
}
