//! Two processes with one identity, as of a copied data directory: one goes on, and the other one says why it does not.

use std::net::SocketAddr;

use crate::support::{Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, copy_dir, wait_until};
use jiff::Timestamp;

/// Where a cluster of three has its second node.
const ORIGINAL: usize = 1;

/// A node on a copy of the second one's disk, with the same settings at another address. The second is stopped.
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

/// It ends by itself, having served nothing, and names where the other one is.
#[track_caller]
fn assert_exits_as_duplicate(node: &mut Node, survivor_address: SocketAddr) {
    assert_eq!(node.wait_exit().code(), Some(2));
    let expected = format!("copies of each other: n2 runs already, at {survivor_address}");
    assert!(node.log().contains(&expected), "{expected}: {}", node.log());
}

/// What is written at the one that goes on comes to all.
#[track_caller]
fn assert_serves(cluster: &Cluster, node: &Node) {
    let key = format!("after/{}", Timestamp::now().as_nanosecond());
    node.api().put(&key, "y");
    cluster.wait_everywhere(&key, Some("y"));
    cluster.wait_everywhere("before", Some("x"));
    for other in cluster.nodes.iter().filter(|other| other.name != "n2") {
        other.wait_view("the one that goes on", |view| {
            let gossip = view.member("n2").and_then(|n2| n2.gossip.clone());
            // Heartbeats may still look for the one that has ended: then connections say that it is there.
            let none_is_down = view.members.iter().all(|member| member.liveness != "down");
            view.members.len() == 3 && none_is_down && gossip == Some(node.gossip.to_string())
        });
    }
}

/// Waits until one of two processes has ended, and returns whether it is the first.
#[track_caller]
fn first_exits_first(first: &mut Node, second: &mut Node) -> bool {
    wait_until("one of the two has ended", WAIT_TIMEOUT, || match (first.is_alive(), second.is_alive()) {
        (true, true) => Err("both run".to_owned()),
        (first, _) => Ok(!first),
    })
}

/// Starts a process beside one that runs, and checks that the late one gives way.
///
/// Members give the running one a second to answer. If the machine stalls just then, the late one rightly takes its place. So the
/// first arrangement is restored and the start is repeated, twice at most.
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
