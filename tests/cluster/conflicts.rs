//! Tests concurrent writes and deletes on nodes that cannot reach each other.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::TcpStream;

use crate::support::{Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, wait_until};
use hyper::Method;
use jiff::Timestamp;

/// Simulates a partition: runs `first` while only n1 is up, and then `second` while only n2 and n3 are up.
/// All nodes are running on return, but they may not have converged.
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
        assert_eq!(response.body, winner.body, "all nodes must return the same sibling");
        assert_eq!(api.siblings("key").values, string_set(&["one side", "other side"]));
    }
    // The later write is returned, because all nodes share one system clock.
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
#[ignore = "slow: .ci/run slow runs it"]
fn conflicts_are_counted_across_restarts_until_resolved() {
    let mut cluster = Cluster::start(3, &[FAST_REPAIR, &["--followers-max", "1"]].concat());
    let write = |api: Api, method, target: &str| {
        wait_until(target, WAIT_TIMEOUT, || {
            match api.send(Method::clone(&method), &format!("/v1/kv/{target}"), &[], "")? {
                response if response.is_success() => Ok(()),
                response => Err(response.text()),
            }
        });
    };
    // A member accepts these types during a partition only if it has seen that all members support them.
    cluster.apis().into_iter().for_each(|api| write(api, Method::PATCH, "counter?incr=1"));
    let write_side = |api: Api, mixed| {
        api.put("plain", "value");
        write(api, Method::PATCH, "counter?incr=1");
        ["hash?field=f", "set?element=e", mixed]
            .into_iter()
            .for_each(|target| write(api, Method::PUT, target));
    };
    run_on_separate_sides(
        &mut cluster,
        |cluster| write_side(cluster.api(0), "mixed?field=f"),
        |cluster| write_side(cluster.api(1), "mixed"),
    );
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    wait_for_conflicts(&cluster, &["mixed", "plain"]);

    cluster.nodes[1].stop();
    cluster.nodes[2].kill9();
    cluster.nodes[1..3].iter_mut().for_each(|node| node.start_and_wait());
    wait_for_conflicts(&cluster, &["mixed", "plain"]);
    cluster.api(1).put("plain", "resolved");
    wait_for_conflicts(&cluster, &["mixed"]);
    cluster.api(2).delete("mixed");
    wait_for_conflicts(&cluster, &[]);
}

fn wait_for_conflicts(cluster: &Cluster, keys: &[&str]) {
    for api in cluster.apis() {
        wait_until(format!("the conflicts are {keys:?}"), WAIT_TIMEOUT, || {
            let count = api.metric("mangrove_conflicted_keys") as usize;
            if count == keys.len() { Ok(()) } else { Err(count.to_string()) }
        });
        let page = api.fetch("/dashboard/conflicts").unwrap().text();
        let listed: Vec<&str> =
            page.split('"').filter_map(|text| text.strip_prefix("/dashboard/key?key=")).collect();
        assert_eq!(listed, keys);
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
    // The second pass checks that deleted keys stay deleted after a restart and further repair sessions.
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
        // The root may differ from the one before the restart, because tombstones may have been collected.
        cluster.wait_equal_roots();
        assert_eq!(cluster.nodes[0].view().keys, keys);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn paused_node_catches_up_without_resurrecting_deletes() {
    let cluster = Cluster::start_for_faults(3, FAST_REPAIR);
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
    // Apply half of the changes before the peers detect that n3 is down, and half afterwards.
    apply_changes(0..45);
    for node in &cluster.nodes[..2] {
        node.wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    }
    apply_changes(45..90);
    cluster.api(0).put("clash", "from a running node");
    // Send a write to the paused node, which processes it when it resumes.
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
    // The paused node may or may not have received the other write before it applied its own. In both cases,
    // its own value must survive and all nodes must agree.
    let conflicting_values = cluster.api(0).siblings("clash").values;
    assert!(
        conflicting_values.contains("of the paused") && !conflicting_values.contains("before"),
        "{conflicting_values:?}"
    );
    for api in cluster.apis() {
        assert_eq!(api.siblings("clash").values, conflicting_values);
    }
}
