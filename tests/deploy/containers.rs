//! Tests the shipped compose file with startup, partitions, kills, restarts, membership changes and followers.
//!
//! The tests need Docker with the Compose plugin or docker-compose, so they are ignored by default. Run them
//! with:
//! `cargo test -p mangrove --test system containers:: -- --ignored --test-threads=1`

mod cluster;
mod memory;
mod wait;

use crate::support::{Api, WAIT_TIMEOUT, wait_until};
use cluster::{ComposeCluster, NODES};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use wait::{wait_equal_roots, wait_in_sync, wait_watermark};

/// Asserts that every node returns the expected value, or 404 if `expected` is `None`.
fn assert_everywhere(nodes: &[Api], key: &str, expected: Option<&str>) {
    for node in nodes {
        let response = node.get(key);
        match expected {
            Some(text) => {
                let actual = (response.status, response.header("mangrove-siblings"), response.text());
                assert_eq!(actual, (200, Some("1"), text.to_owned()), "{key} at {node:?}");
            }
            None => assert_eq!(response.status, 404, "{key} at {node:?}: {response:?}"),
        }
    }
}

#[test]
#[ignore = "needs Docker; .ci/run runs them explicitly"]
fn three_containers_start_serve_and_stop_cleanly() {
    let cluster = ComposeCluster::up("serve");
    let nodes = NODES.map(|node| cluster.api(node));
    for number in 0..100 {
        nodes[number % 3].put(&format!("file/{number}"), format!("content {number}"));
    }
    wait_equal_roots(&nodes);
    for number in 0..100 {
        assert_everywhere(&nodes, &format!("file/{number}"), Some(&format!("content {number}")));
    }
    for node in &nodes {
        let view = node.view().unwrap();
        assert_eq!(view.keys, 100, "{view:#?}");
        assert_eq!(view.members.len(), 3, "{view:#?}");
    }
    assert_eq!(cluster.exec("n2", &["get", "file/7"]), "content 7");
    assert_eq!(cluster.exec("n3", &["--version"]).split_whitespace().next(), Some("mangrove"));
    for node in NODES {
        assert_eq!(cluster.stop(node), "0", "{node}'s exit code after SIGTERM:\n{}", cluster.log(node));
    }
}

#[test]
#[ignore = "needs Docker; .ci/run runs them explicitly"]
fn partitioned_node_converges_without_resurrecting_deletes() {
    let cluster = ComposeCluster::up("cut");
    let nodes = NODES.map(|node| cluster.api(node));
    for key in ["kept", "over-here", "over-there", "del-here", "del-there", "del-both", "del-over", "clash"] {
        nodes[0].put(key, "before");
    }
    wait_equal_roots(&nodes);

    cluster.disconnect("n3");
    write_on_both_sides(&cluster, nodes[0], nodes[1]);
    let deleted_at = Timestamp::now();
    assert_eq!(cluster.exec("n3", &["get", "over-here"]), "before", "n3 must be partitioned");
    cluster.reconnect("n3");

    wait_equal_roots(&nodes);
    assert_merged_state(&nodes);
    // Deleted keys stay deleted after their tombstones have been collected.
    for node in &nodes {
        wait_watermark(*node, deleted_at);
    }
    wait_equal_roots(&nodes);
    assert_merged_state(&nodes);
}

/// Writes, overwrites and deletes keys on both sides of the partition. The published port of n3 is
/// disconnected too, so its commands run inside the container.
fn write_on_both_sides(cluster: &ComposeCluster, n1: Api, n2: Api) {
    let run_on_n3 = |arguments: &[&str]| cluster.exec("n3", arguments);
    n1.put("over-here", "here");
    run_on_n3(&["put", "over-there", "there"]);
    n2.delete("del-here");
    run_on_n3(&["delete", "del-there"]);
    n1.delete("del-both");
    run_on_n3(&["delete", "del-both"]);
    n2.delete("del-over");
    run_on_n3(&["put", "del-over", "there"]);
    n2.put("clash", "here");
    run_on_n3(&["put", "clash", "there"]);
    for number in 0..50 {
        n1.put(&format!("new-here/{number}"), "here");
    }
    for number in 0..10 {
        run_on_n3(&["put", &format!("new-there/{number}"), "there"]);
    }
}

fn assert_merged_state(nodes: &[Api]) {
    let assert_key = |key: &str, expected| assert_everywhere(nodes, key, expected);
    assert_key("kept", Some("before"));
    assert_key("over-here", Some("here"));
    assert_key("over-there", Some("there"));
    assert_key("del-here", None);
    assert_key("del-there", None);
    assert_key("del-both", None);
    // The delete removes the earlier value, but not the concurrent write on the other side.
    assert_key("del-over", Some("there"));
    for number in 0..50 {
        assert_key(&format!("new-here/{number}"), Some("here"));
    }
    for number in 0..10 {
        assert_key(&format!("new-there/{number}"), Some("there"));
    }
    let winner = nodes[0].get("clash");
    for node in nodes {
        let response = node.get("clash");
        assert_eq!(response.header("mangrove-siblings"), Some("2"), "{response:?}");
        assert_eq!(
            (response.status, response.text()),
            (winner.status, winner.text()),
            "all nodes must return the same sibling"
        );
        assert_eq!(Vec::from_iter(node.siblings("clash").values), ["here", "there"]);
    }
}

#[test]
#[ignore = "needs Docker; .ci/run runs them explicitly"]
fn killed_node_restarts_with_its_volume_and_converges() {
    let cluster = ComposeCluster::up("kill");
    let nodes = NODES.map(|node| cluster.api(node));
    for number in 0..200 {
        nodes[number % 3].put(&format!("old/{number}"), "old");
    }
    // n2 acknowledges this write immediately before it is killed.
    nodes[1].put("last-words", "kept");
    cluster.kill("n2");
    for number in 0..100 {
        nodes[0].put(&format!("new/{number}"), "new");
    }
    for number in 0..50 {
        nodes[2].delete(&format!("old/{number}"));
    }

    let restarted_at = Timestamp::now();
    cluster.start("n2");
    cluster.wait_healthy("n2", Duration::from_secs(60));
    wait_equal_roots(&nodes);
    for member in ["n1", "n3"] {
        wait_in_sync(nodes[1], member, restarted_at);
    }
    wait_in_sync(nodes[0], "n2", restarted_at);
    assert_everywhere(&nodes, "last-words", Some("kept"));
    for number in 0..100 {
        assert_everywhere(&nodes, &format!("new/{number}"), Some("new"));
    }
    for number in 0..200 {
        let expected = if number < 50 { None } else { Some("old") };
        assert_everywhere(&nodes, &format!("old/{number}"), expected);
    }
}

#[test]
#[ignore = "needs Docker; .ci/run runs them explicitly"]
fn scaled_followers_replicate_through_relays() {
    let cluster = ComposeCluster::up("followers");
    let member = cluster.api("n1");
    member.put("early", "from a member");
    let followers = cluster.start_followers(5);
    followers[4].put("late", "from a follower");
    wait_equal_roots(&[&NODES.map(|node| cluster.api(node))[..], &followers[..]].concat());
    assert_everywhere(&followers, "early", Some("from a member"));
    assert_everywhere(&followers, "late", Some("from a follower"));

    let name_of = |follower: &Api| follower.fetch("/v1/followers").unwrap().json()["node"].to_string();
    assert_eq!(followers.iter().map(name_of).collect::<BTreeSet<_>>().len(), 5, "the names must differ");
    wait_until("five followers, some of them below a relay", WAIT_TIMEOUT, || {
        let view = member.fetch("/v1/followers")?.json();
        let (count, depth) = (view["fleet"]["followers"].as_u64(), view["fleet"]["depth_max"].as_u64());
        if count == Some(5) && depth > Some(1) { Ok(()) } else { Err(view.to_string()) }
    });
}

/// Follows the procedures of docs/operate/members.md on a small data set, with an upgrade and an import in between.
#[test]
#[ignore = "needs Docker; .ci/run runs them explicitly"]
fn cluster_survives_growth_upgrade_restore_shrink_and_majority_loss() {
    let cluster = ComposeCluster::up("upkeep");
    let nodes = NODES.map(|node| cluster.api(node));
    let run_on_n1 = |arguments: &[&str]| cluster.exec("n1", arguments);
    let wait_for_members = |count: usize| {
        wait_until(format!("{count} members, all alive"), WAIT_TIMEOUT, || {
            let view = nodes[0].view()?;
            let alive = view.members.iter().filter(|member| member.liveness == "alive").count();
            if view.members.len() == count && alive == count { Ok(()) } else { Err(view.summary()) }
        });
    };
    for number in 0..100 {
        nodes[number % 3].put(&format!("k/{number}"), "v");
    }

    let n4 = cluster.add_node("n4");
    wait_for_members(4);
    wait_until("all members are in sync", WAIT_TIMEOUT, || {
        let status_json = cluster.try_exec("n1", &["status", "--json"])?;
        let status: Value = serde_json::from_str(&status_json).map_err(|error| error.to_string())?;
        if status["identical"] == true { Ok(()) } else { Err(status_json) }
    });

    for node in NODES {
        wait_until("upgrade-check passes", WAIT_TIMEOUT, || cluster.try_exec("n1", &["upgrade-check"]));
        assert_eq!(cluster.stop(node), "0");
        cluster.start(node);
        cluster.wait_healthy(node, Duration::from_secs(60));
    }

    run_on_n1(&["export", "/data/backup"]);
    run_on_n1(&["delete", "--prefix", "k/", "--yes"]);
    run_on_n1(&["import", "/data/backup", "--bring-back", "--yes"]);
    wait_equal_roots(&nodes);
    assert_everywhere(&nodes, "k/99", Some("v"));

    run_on_n1(&["leave", "--node", "n4", "--yes"]);
    assert_eq!(n4.wait_exit(), "0");
    wait_for_members(3);

    // n3 loses its disk and rejoins under the same name.
    cluster.destroy("n3");
    cluster.recreate("n3");
    cluster.wait_healthy("n3", Duration::from_secs(90));
    wait_for_members(3);
    wait_equal_roots(&nodes);
    assert_everywhere(&nodes, "k/99", Some("v"));

    // The only surviving node keeps serving, and evicts the other two by force.
    ["n2", "n3"].into_iter().for_each(|node| cluster.destroy(node));
    nodes[0].put("alone", "v");
    ["n2", "n3"].into_iter().for_each(|node| drop(run_on_n1(&["evict", node, "--force", "--yes"])));
    wait_for_members(1);
    ["n2", "n3"].into_iter().for_each(|node| cluster.recreate(node));
    ["n2", "n3"].into_iter().for_each(|node| cluster.wait_healthy(node, Duration::from_secs(90)));
    wait_for_members(3);
    wait_equal_roots(&nodes);
    assert_everywhere(&nodes, "alone", Some("v"));
}

#[test]
#[ignore = "needs Docker; .ci/run runs them explicitly"]
fn nginx_containers_serve_a_published_bundle() {
    let cluster = ComposeCluster::up("bundles");
    let compose = |line: &str| cluster.compose(&Vec::from_iter(line.split(' ')));
    compose("--profile bundles up -d --build --scale nginx=2 nginx");
    compose("run --rm -T bundle publish web /conf");
    let nginx = Api { address: compose("--profile bundles port --index=1 nginx 8080").parse().unwrap() };
    wait_until("both agents are healthy, and nginx serves the bundle", WAIT_TIMEOUT, || {
        let text = nginx.fetch("/")?.text() + &compose("run --rm -T bundle status web");
        if text.starts_with("Hello from") && text.contains("2 current") { Ok(()) } else { Err(text) }
    });
    compose("run --rm -T bundle publish web /conf --stages=1 --bake=1s");
}
