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
    for other in [&cluster.nodes[0], &cluster.nodes[2]] {
        other.wait_view("the one that goes on", |view| {
            let gossip = view.member("n2").and_then(|n2| n2.gossip.clone());
            // Heartbeats may still look for the one that has ended: then connections say that it is there.
            let is_there = view.members.iter().all(|member| member.liveness != "down");
            view.members.len() == 3 && is_there && gossip == Some(node.gossip.to_string())
        });
    }
}

#[test]
fn a_copy_that_starts_beside_its_original_ends_and_serves_nothing() {
    let mut cluster = started();
    let mut copy = copied(&mut cluster, "copy");
    cluster.start_all();
    copy.start();
    gives_way(&mut copy, cluster.nodes[ORIGINAL].gossip);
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
    cluster.nodes[ORIGINAL].start();
    gives_way(&mut cluster.nodes[ORIGINAL], copy.gossip);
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
        let copy_ended = until("one of the two has ended", SOON, || {
            match (copy.is_alive(), cluster.nodes[ORIGINAL].is_alive()) {
                (true, true) => Err("both run".to_owned()),
                (copy, _) => Ok(!copy),
            }
        });
        if !copy_ended {
            std::mem::swap(&mut copy, &mut cluster.nodes[ORIGINAL]);
        }
        gives_way(&mut copy, cluster.nodes[ORIGINAL].gossip);
        cluster.nodes[ORIGINAL].wait_ready();
        goes_on(&cluster, &cluster.nodes[ORIGINAL]);
    }
}
