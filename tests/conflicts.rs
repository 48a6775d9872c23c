//! Writes and deletes on sides that do not see each other.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::TcpStream;

use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT};
use jiff::Timestamp;

/// What `first` does at n1 while n2 and n3 are down, and what `second` does at n2 while n1 is down. All run
/// when this returns, and nothing is waited for.
fn run_on_separate_sides(cluster: &mut Cluster, first: impl Fn(&Cluster), second: impl Fn(&Cluster)) {
    cluster.nodes[1..].iter_mut().for_each(|node| node.stop());
    first(cluster);
    cluster.nodes[0].stop();
    cluster.nodes[1..].iter_mut().for_each(|node| node.start_and_wait());
    second(cluster);
    cluster.nodes[0].start_and_wait();
}

fn string_set(values: &[&str]) -> BTreeSet<String> {
    values.iter().map(|value| (*value).to_owned()).collect()
}

#[test]
fn concurrent_writes_stay_siblings_until_resolved() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    cluster.api(0).put("key", "before");
    cluster.wait_equal_roots();
    run_on_separate_sides(
        &mut cluster,
        |cluster| drop(cluster.api(0).put("key", "one side")),
        |cluster| drop(cluster.api(1).put("key", "other side")),
    );
    cluster.wait_in_sync(Timestamp::now());
    let winner = cluster.api(0).get("key");
    for api in cluster.apis() {
        let response = api.get("key");
        assert_eq!((response.status, response.header("mangrove-siblings")), (200, Some("2")));
        assert_eq!(response.body, winner.body, "both show the same of the two");
        assert_eq!(response.header("mangrove-context"), None, "no token for one who was not shown both");
        assert_eq!(api.siblings("key").values, string_set(&["one side", "other side"]));
    }
    // The later of the two is shown, since the clocks of one machine agree.
    assert_eq!(winner.text(), "other side");

    let context = cluster.api(0).siblings("key").context.unwrap();
    let rejection =
        cluster.api(0).send(hyper::Method::PUT, "/v1/kv/another", &[("mangrove-context", &context)], "x");
    assert_eq!(rejection.unwrap().problem_type().as_deref(), Some("bad-context"));
    cluster.api(1).put_with_context("key", "both", &context);
    cluster.wait_in_sync(Timestamp::now());
    for api in cluster.apis() {
        assert_eq!(api.siblings("key").values, string_set(&["both"]));
    }
}

#[test]
fn delete_does_not_remove_concurrent_write() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    for key in ["deleted-here", "deleted-there", "deleted-both", "over", "under"] {
        cluster.api(0).put(key, "before");
    }
    cluster.wait_equal_roots();
    run_on_separate_sides(
        &mut cluster,
        |cluster| {
            let api = cluster.api(0);
            for key in ["deleted-here", "deleted-both", "over"] {
                api.delete(key);
            }
            api.put("under", "written here");
            api.put("new-here", "1");
        },
        |cluster| {
            let api = cluster.api(1);
            for key in ["deleted-there", "deleted-both", "under"] {
                api.delete(key);
            }
            api.put("over", "written there");
            api.put("new-there", "2");
        },
    );
    // And once more after further sessions and restarts: what is deleted stays deleted.
    for _ in 0..2 {
        cluster.wait_in_sync(Timestamp::now());
        let keys = cluster.nodes[0].view().keys;
        for key in ["deleted-here", "deleted-there", "deleted-both"] {
            cluster.assert_everywhere(key, None);
        }
        cluster.assert_everywhere("over", Some("written there"));
        cluster.assert_everywhere("under", Some("written here"));
        cluster.assert_everywhere("new-here", Some("1"));
        cluster.assert_everywhere("new-there", Some("2"));
        cluster.nodes.iter_mut().for_each(|node| node.kill9());
        cluster.start_all();
        // Not the same root as before: tombstones may have been forgotten meanwhile.
        cluster.wait_equal_roots();
        assert_eq!(cluster.nodes[0].view().keys, keys);
    }
}

#[test]
fn paused_node_catches_up_without_resurrecting_deletes() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    for number in 0..90 {
        cluster.api(number % 3).put(&format!("k/{number}"), "before");
    }
    cluster.api(0).put("clash", "before");
    cluster.wait_equal_roots();
    cluster.nodes[2].pause();
    let apply_changes = |numbers: std::ops::Range<usize>| {
        for number in numbers {
            let (api, key) = (cluster.api(number % 2), format!("k/{number}"));
            match number % 3 {
                0 => drop(api.put(&key, format!("after {number}"))),
                1 => drop(api.delete(&key)),
                _ => drop(api.put(&format!("new/{number}"), "new")),
            }
        }
    };
    // Before the others know, while they find out, and after.
    apply_changes(0..45);
    for node in &cluster.nodes[..2] {
        node.wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    }
    apply_changes(45..90);
    cluster.api(0).put("clash", "of those who went on");
    // A client that has sent its write to the paused node: that takes it when it wakes.
    let mut client = TcpStream::connect(cluster.nodes[2].http).unwrap();
    client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let request_head =
        "PUT /v1/kv/clash HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: 13";
    write!(client, "{request_head}\r\n\r\nof the paused").unwrap();
    cluster.nodes[2].resume();
    let response = io::read_to_string(client).unwrap();
    assert!(response.starts_with("HTTP/1.1 2"), "{response}");
    let resumed_at = Timestamp::now();

    cluster.wait_in_sync(resumed_at);
    for node in &cluster.nodes {
        node.wait_view("all alive", |view| view.members.len() == 3 && view.all_peers_are("alive"));
    }
    assert_changes_applied(&cluster);
    cluster.wait_in_sync(Timestamp::now());
    assert_changes_applied(&cluster);
}

fn assert_changes_applied(cluster: &Cluster) {
    for number in 0..90 {
        let expected = match number % 3 {
            0 => Some(format!("after {number}")),
            1 => None,
            _ => Some("before".to_owned()),
        };
        cluster.assert_everywhere(&format!("k/{number}"), expected.as_deref());
        if number % 3 == 2 {
            cluster.assert_everywhere(&format!("new/{number}"), Some("new"));
        }
    }
    // Whether the paused node heard of the other write before it took its own is open; that its own is there
    // is not, and neither is that all say the same.
    let conflicting_values = cluster.api(0).siblings("clash").values;
    assert!(
        conflicting_values.contains("of the paused") && !conflicting_values.contains("before"),
        "{conflicting_values:?}"
    );
    for api in cluster.apis() {
        assert_eq!(api.siblings("clash").values, conflicting_values);
    }
}
