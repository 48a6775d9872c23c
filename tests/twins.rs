//! Two processes with one identity, as of a copied data directory: one goes on, and the other one says why it does not.

use std::net::SocketAddr;

use crate::support::{Cluster, Node, QUICK, SOON, copy_folder, until};
use jiff::Timestamp;

/// Where a cluster of three has its second node.
const ORIGINAL: usize = 1;

/// A node on a copy of the second one's disk, with the same settings at another address. The second is stopped.
fn copied(cluster: &mut Cluster, folder: &str) -> Node {
    let (http, gossip) = (cluster.ports.address(), cluster.ports.address());
    let mut copy = Node::new(cluster.home(), folder, http, gossip, QUICK);
    cluster.nodes[ORIGINAL].stop();
    copy_folder(&cluster.nodes[ORIGINAL].data_dir, &copy.data_dir);
    (copy.name, copy.seeds) = ("n2".to_owned(), cluster.nodes[ORIGINAL].seeds.clone());
    copy
}

fn started() -> Cluster {
    let cluster = Cluster::start(3, QUICK);
    cluster.api(ORIGINAL).put("before", "x");
    cluster.wait_equal_roots();
    cluster
}

/// It ends by itself, having served nothing, and names where the other one is.
#[track_caller]
fn gives_way(node: &mut Node, to: SocketAddr) {
    assert_eq!(node.wait_end().code(), Some(2));
    let said = format!("copies of each other: n2 runs already, at {to}");
    assert!(node.log().contains(&said), "{said}: {}", node.log());
}

/// What is written at the one that goes on comes to all.
#[track_caller]
fn goes_on(cluster: &Cluster, node: &Node) {
    let key = format!("after/{}", Timestamp::now().as_nanosecond());
    node.api().put(&key, "y");
    cluster.wait_everywhere(&key, Some("y"));
    cluster.wait_everywhere("before", Some("x"));
    for other in cluster.nodes.iter().filter(|other| other.name != "n2") {
        other.wait_view("the one that goes on", |view| {
            let gossip = view.member("n2").and_then(|n2| n2.gossip.clone());
            // Heartbeats may still look for the one that has ended: then connections say that it is there.
            let is_there = view.members.iter().all(|member| member.liveness != "down");
            view.members.len() == 3 && is_there && gossip == Some(node.gossip.to_string())
        });
    }
}

/// Waits until one of two processes has ended, and returns whether it is the first.
#[track_caller]
fn first_has_ended(first: &mut Node, second: &mut Node) -> bool {
    until("one of the two has ended", SOON, || match (first.is_alive(), second.is_alive()) {
        (true, true) => Err("both run".to_owned()),
        (first, _) => Ok(!first),
    })
}

/// Starts a process beside one that runs, and checks that the late one gives way.
///
/// Members give the running one a second to answer. If the machine stalls just then, the late one rightly takes its place. So the
/// first arrangement is restored and the start is repeated, twice at most.
#[track_caller]
fn gives_way_to_the_running_one(cluster: &Cluster, late: &mut Node, running: &mut Node) {
    for _ in 0..3 {
        late.start();
        if first_has_ended(late, running) {
            return gives_way(late, running.gossip);
        }
        gives_way(running, late.gossip);
        late.stop();
        running.start_ready();
        goes_on(cluster, running);
    }
    panic!("the late process has replaced the running one three times");
}

#[test]
fn a_copy_that_starts_beside_its_original_ends_and_serves_nothing() {
    let mut cluster = started();
    let mut copy = copied(&mut cluster, "copy");
    cluster.start_all();
    let mut original = cluster.nodes.remove(ORIGINAL);
    gives_way_to_the_running_one(&cluster, &mut copy, &mut original);
    cluster.nodes.insert(ORIGINAL, original);
    assert!(cluster.nodes[ORIGINAL].is_alive());
    goes_on(&cluster, &cluster.nodes[ORIGINAL]);
    cluster.wait_proven(Timestamp::now());
}

#[test]
fn an_original_that_starts_after_its_copy_ends_and_is_taken_again_once_that_is_gone() {
    let mut cluster = started();
    let mut copy = copied(&mut cluster, "copy");
    copy.start_ready();
    goes_on(&cluster, &copy);
    let mut original = cluster.nodes.remove(ORIGINAL);
    gives_way_to_the_running_one(&cluster, &mut original, &mut copy);
    cluster.nodes.insert(ORIGINAL, original);
    copy.api().put("by the copy", "z");
    cluster.wait_everywhere("by%20the%20copy", Some("z"));
    copy.stop();
    cluster.start_all();
    cluster.wait_everywhere("by%20the%20copy", Some("z"));
    goes_on(&cluster, &cluster.nodes[ORIGINAL]);
}

#[test]
fn of_two_that_start_at_once_one_goes_on() {
    let mut cluster = started();
    for round in 0..4 {
        let mut copy = copied(&mut cluster, &format!("copy{round}"));
        copy.start();
        cluster.nodes[ORIGINAL].start();
        if !first_has_ended(&mut copy, &mut cluster.nodes[ORIGINAL]) {
            std::mem::swap(&mut copy, &mut cluster.nodes[ORIGINAL]);
        }
        gives_way(&mut copy, cluster.nodes[ORIGINAL].gossip);
        cluster.nodes[ORIGINAL].wait_ready();
        goes_on(&cluster, &cluster.nodes[ORIGINAL]);
    }
}
