//! Tests two processes with one node identity, which happens when a data directory is copied. One process
//! must keep running, and the other must exit with an explanation.

use std::net::SocketAddr;

use crate::support::{Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, copy_dir, wait_until};
use jiff::Timestamp;

/// The index of the node that is copied.
const ORIGINAL: usize = 1;

/// Stops the original node and returns an unstarted copy of it, with the same data and settings but new
/// addresses.
fn clone_node(cluster: &mut Cluster, dir_name: &str) -> Node {
    let (http, gossip) = (cluster.ports.next_address(), cluster.ports.next_address());
    let mut copy = Node::new(cluster.temp_dir(), dir_name, http, gossip, FAST_REPAIR);
    cluster.nodes[ORIGINAL].stop();
    copy_dir(&cluster.nodes[ORIGINAL].data_dir, &copy.data_dir);
    (copy.name, copy.seeds) = ("n2".to_owned(), cluster.nodes[ORIGINAL].seeds.clone());
    copy
}

fn start_cluster() -> Cluster {
    let cluster = Cluster::start(3, FAST_REPAIR);
    cluster.api(ORIGINAL).put("before", "x");
    cluster.wait_equal_roots();
    cluster
}

/// Asserts that the node exits with code 2 and logs the address of the surviving process.
#[track_caller]
fn assert_exits_as_duplicate(node: &mut Node, survivor_address: SocketAddr) {
    assert_eq!(node.wait_exit().code(), Some(2));
    let expected = format!("copies of each other: n2 runs already, at {survivor_address}");
    assert!(node.log().contains(&expected), "{expected}: {}", node.log());
}

/// Asserts that a write to the surviving process replicates, and that the other members know its address.
#[track_caller]
fn assert_serves(cluster: &Cluster, node: &Node) {
    let key = format!("after/{}", Timestamp::now().as_nanosecond());
    node.api().put(&key, "y");
    cluster.wait_everywhere(&key, Some("y"));
    cluster.wait_everywhere("before", Some("x"));
    for other in cluster.nodes.iter().filter(|other| other.name != "n2") {
        other.wait_view("n2 at the survivor's address", |view| {
            let gossip = view.member("n2").and_then(|n2| n2.gossip.clone());
            // Heartbeats may still target the process that exited. Its open connections then keep n2 from
            // being marked down.
            let none_is_down = view.members.iter().all(|member| member.liveness != "down");
            view.members.len() == 3 && none_is_down && gossip == Some(node.gossip.to_string())
        });
    }
}

/// Waits until one of two processes has exited, and returns `true` if it was the first.
#[track_caller]
fn first_exits_first(first: &mut Node, second: &mut Node) -> bool {
    wait_until("one of the two processes exits", WAIT_TIMEOUT, || {
        match (first.is_alive(), second.is_alive()) {
            (true, true) => Err("both are running".to_owned()),
            (first, _) => Ok(!first),
        }
    })
}

/// Starts a duplicate of a running process, and asserts that the duplicate exits.
///
/// Members give the running process one second to respond. If the machine stalls at that moment, the
/// duplicate correctly replaces it. In that case, the original setup is restored and the check is retried up
/// to twice.
#[track_caller]
fn assert_late_duplicate_exits(cluster: &Cluster, late: &mut Node, running: &mut Node) {
    for _ in 0..3 {
        late.start();
        if first_exits_first(late, running) {
            return assert_exits_as_duplicate(late, running.gossip);
        }
        assert_exits_as_duplicate(running, late.gossip);
        late.stop();
        running.start_and_wait();
        assert_serves(cluster, running);
    }
    panic!("the late process has replaced the running one three times");
}

#[test]
fn copy_started_beside_original_exits() {
    let mut cluster = start_cluster();
    let mut copy = clone_node(&mut cluster, "copy");
    cluster.start_all();
    let mut original = cluster.nodes.remove(ORIGINAL);
    assert_late_duplicate_exits(&cluster, &mut copy, &mut original);
    cluster.nodes.insert(ORIGINAL, original);
    assert!(cluster.nodes[ORIGINAL].is_alive());
    assert_serves(&cluster, &cluster.nodes[ORIGINAL]);
    cluster.wait_in_sync(Timestamp::now());
}

#[test]
fn original_started_after_copy_exits_and_rejoins_once_copy_stops() {
    let mut cluster = start_cluster();
    let mut copy = clone_node(&mut cluster, "copy");
    copy.start_and_wait();
    assert_serves(&cluster, &copy);
    let mut original = cluster.nodes.remove(ORIGINAL);
    assert_late_duplicate_exits(&cluster, &mut original, &mut copy);
    cluster.nodes.insert(ORIGINAL, original);
    copy.api().put("by the copy", "z");
    cluster.wait_everywhere("by%20the%20copy", Some("z"));
    copy.stop();
    cluster.start_all();
    cluster.wait_everywhere("by%20the%20copy", Some("z"));
    assert_serves(&cluster, &cluster.nodes[ORIGINAL]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn one_of_two_concurrently_started_duplicates_survives() {
    let mut cluster = start_cluster();
    for round in 0..4 {
        let mut copy = clone_node(&mut cluster, &format!("copy{round}"));
        copy.start();
        cluster.nodes[ORIGINAL].start();
        if !first_exits_first(&mut copy, &mut cluster.nodes[ORIGINAL]) {
            std::mem::swap(&mut copy, &mut cluster.nodes[ORIGINAL]);
        }
        assert_exits_as_duplicate(&mut copy, cluster.nodes[ORIGINAL].gossip);
        cluster.nodes[ORIGINAL].wait_ready();
        assert_serves(&cluster, &cluster.nodes[ORIGINAL]);
    }
}
