//! Tests the roster as an operator uses it.

use serde_json::{Value, json};

use super::{FAST_HEARTBEAT, MEMBER_FLAGS, start_pair};
use crate::support::{
    Api, Cluster, WAIT_TIMEOUT, assert_fails, parse_json, run_cli, wait_status_text, wait_until,
};

fn describe(roster: &Value) -> String {
    let lines = roster["followers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| format!("{} {}", entry["name"], entry["state"]));
    lines.collect::<Vec<_>>().join(", ").replace('"', "")
}

/// Waits until a member lists exactly these names and states, and returns its entries.
#[track_caller]
pub fn wait_roster(member: Api, expected: &str) -> Value {
    wait_until(format!("{} lists {expected}", member.address), WAIT_TIMEOUT, || {
        let roster = member.fetch("/v1/followers/roster")?.json();
        if describe(&roster) == expected { Ok(roster["followers"].clone()) } else { Err(roster.to_string()) }
    })
}

#[test]
fn dead_follower_is_missing_at_every_member_until_it_is_forgotten() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    cluster.add_node("n2", &[]).start_and_wait();
    let (n1, n2) = (cluster.api(0), cluster.api(1));
    let relay = cluster.add_relay("relay", &[0], &[]);
    let [dead, stopped] =
        ["shop-1", "shop-2"].map(|name| cluster.add_follower(name, &[relay], &["--zone", "oslo"]));
    cluster.nodes[relay..].iter_mut().for_each(|node| node.start_and_wait());
    let entries = wait_roster(n2, "relay connected, shop-1 connected, shop-2 connected");
    assert_eq!(
        [&entries[0]["upstream"], &entries[1]["upstream"], &entries[1]["version"]],
        ["n1", "relay", env!("CARGO_PKG_VERSION")]
    );
    n2.put("price?w=all", "2");
    assert_eq!(
        run_cli(n2, &["followers", "wait"]).expect_code(0).stdout_text(),
        "3 followers are up to date\n"
    );
    cluster.assert_everywhere("price", Some("2"));

    cluster.nodes[dead].kill9();
    cluster.nodes[stopped].stop();
    let after_faults = "relay connected, shop-1 missing, shop-2 stopped";
    wait_roster(n2, after_faults);
    cluster.nodes[1].wait_log("shop-1", 1);
    wait_status_text(n2, &["1 follower is missing (shop-1)"]);
    assert!(n2.fetch("/metrics").unwrap().text().contains("\nmangrove_fleet_followers_missing 1\n"));
    for (filter, expected) in [
        ("--state=missing", "shop-1 missing"),
        ("--name=P-2", "shop-2 stopped"),
        ("--zone=oslo", "shop-1 missing, shop-2 stopped"),
        ("--upstream=n1", "relay connected"),
        ("--runs=0.0.1", ""),
    ] {
        assert_eq!(
            describe(&parse_json(&run_cli(n2, &["followers", "list", "--json", filter]).expect_code(0))),
            expected
        );
    }
    let next = n2.fetch("/v1/followers/roster?limit=2").unwrap().json()["next"].as_str().unwrap().to_owned();
    assert_eq!(
        describe(&n2.fetch(&format!("/v1/followers/roster?start={next}")).unwrap().json()),
        "shop-2 stopped"
    );
    let unconfirmed = run_cli(n2, &["followers", "wait", "--timeout", "1s"]).expect_code(1).stdout_text();
    assert!(unconfirmed.contains("shop-1") && !unconfirmed.contains("shop-2"), "{unconfirmed}");

    // One member restarts from its file. The other has a damaged file, and learns the roster from the first.
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill9());
    std::fs::write(cluster.nodes[1].data_dir.join("roster"), "damaged").unwrap();
    cluster.nodes[..2].iter_mut().for_each(|node| node.start());
    wait_roster(n2, after_faults);

    let result = parse_json(
        &run_cli(n2, &["followers", "forget", "shop-1", "relay", "typo", "--json"]).expect_code(3),
    );
    assert_eq!(result, json!({"forgotten": ["shop-1"], "running": ["relay"], "unknown": ["typo"]}));
    wait_roster(n1, "relay connected, shop-2 stopped");
    run_cli(n1, &["followers", "wait"]).expect_code(0);
    cluster.nodes[dead].start();
    wait_roster(n2, "relay connected, shop-1 connected, shop-2 stopped");
}

#[test]
fn follower_without_a_slot_is_named_with_the_cause() {
    let mut cluster = Cluster::start(1, &["--followers-max", "1"]);
    let (member, [first, second]) =
        (cluster.api(0), ["f1", "f2"].map(|name| cluster.add_follower(name, &[0], &[])));
    cluster.nodes[first].start_and_wait();
    cluster.nodes[second].start();
    wait_roster(member, "f1 connected, f2 disconnected");
    let text = run_cli(member, &["followers", "list", "--warnings"]).expect_code(0).stdout_text();
    assert!(text.contains("has no free slot"), "{text}");
    cluster.nodes[second].stop();
    wait_roster(member, "f1 connected, f2 stopped");
    assert_fails(
        run_cli(member, &["followers", "wait", "--name", "f2", "--timeout", "1s"]),
        1,
        "have stopped",
    );
}

#[test]
fn site_that_stops_at_once_is_not_missing_and_leaves_the_roster_in_time() {
    let mut cluster = Cluster::start(1, &[MEMBER_FLAGS, &["--followers-forget-after", "10s"]].concat());
    let relay = cluster.add_relay("relay", &[0], FAST_HEARTBEAT);
    cluster.add_follower("shop", &[relay], FAST_HEARTBEAT);
    cluster.nodes[relay..].iter_mut().for_each(|node| node.start_and_wait());
    wait_roster(cluster.api(0), "relay connected, shop connected");
    cluster.nodes[relay..].iter().for_each(|node| node.terminate());
    wait_roster(cluster.api(0), "relay stopped, shop stopped");
    wait_roster(cluster.api(0), "");
}

#[test]
fn wait_fails_if_a_namesake_vanishes_without_the_write() {
    let mut cluster = start_pair(&[]);
    let twin = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[twin].data_dir.set_file_name("twin");
    cluster.nodes[twin].start_and_wait();
    assert!(wait_roster(cluster.api(0), "f1 connected, f1 connected").to_string().contains("duplicate-name"));
    cluster.nodes[twin].pause();
    let waited = cluster.api(0).fetch("/v1/followers/wait?timeout=8s").unwrap().json();
    assert!(waited["complete"] == false && waited["reason"].to_string().contains("named f1"), "{waited}");
}

#[test]
fn member_serves_and_stops_while_a_read_of_its_roster_hangs() {
    let mut cluster = start_pair(&[]);
    cluster.nodes[0].stop();
    // Opening a FIFO blocks until it has a writer.
    let path = cluster.nodes[0].data_dir.join("roster");
    let _ = std::fs::remove_file(&path);
    assert!(std::process::Command::new("mkfifo").arg(path).status().unwrap().success());
    cluster.nodes[0].start_and_wait();
    wait_roster(cluster.api(0), "f1 connected");
    cluster.nodes[0].stop();
}

#[test]
fn commands_explain_bad_input() {
    let cluster = start_pair(&[]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    assert_fails(run_cli(member, &["followers", "wait", "--zone", "typo"]), 1, "no follower matches");
    assert_fails(run_cli(member, &["followers", "wait", "--timeout", "2h"]), 2, "at most 1h");
    run_cli(member, &["followers", "wait", "--zone", ""]).expect_code(2);
    let forget = ["followers", "forget", "--json"]
        .map(str::to_owned)
        .into_iter()
        .chain((0..150).map(|n| format!("{n:063}")));
    let result = parse_json(&run_cli(member, &forget.collect::<Vec<_>>()).expect_code(1));
    assert_eq!(result["unknown"].as_array().unwrap().len(), 150);
    assert!(run_cli(follower, &["followers", "list"]).stderr.contains(&cluster.nodes[0].url()));
    assert_eq!(
        follower.fetch("/v1/followers/roster").unwrap().problem_type().as_deref(),
        Some("member-required")
    );
    for query in ["roster?state=gone", "roster?limit=1001", "wait?timeout=2h", "wait?timeout=5"] {
        let response = member.fetch(&format!("/v1/followers/{query}")).unwrap();
        assert_eq!(response.problem_type().as_deref(), Some("bad-parameter"), "{query}");
    }
}
