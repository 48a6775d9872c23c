//! Tests of followers on real processes.

mod access;
mod bad_input;
mod commands;
mod fleet;
mod forwarding;
mod lost_zone;
mod networks;
mod replaced_members;
pub mod roster;
mod scopes;
mod security;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use hyper::Method;
use serde_json::Value;

use crate::support::{Api, Cluster, Node, WAIT_TIMEOUT, WatchClient, run_cli, wait_until};

const MEMBER_FLAGS: &[&str] = &["--repair-interval", "200ms", "--followers-max", "4"];
const FAST_HEARTBEAT: &[&str] = &["--follow-heartbeat", "300ms"];

/// Starts one member (index 0) and one follower of it (index 1).
fn start_pair(follower_flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    cluster.add_follower("f1", &[0], &[FAST_HEARTBEAT, follower_flags].concat());
    cluster.nodes[1].start_and_wait();
    cluster
}

/// Waits until the node's `/v1/followers` satisfies `condition`, and returns it.
#[track_caller]
fn wait_followers_view(node: Api, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_until(format!("{} reports {description}", node.address), WAIT_TIMEOUT, || {
        let response = node.fetch("/v1/followers")?;
        if response.status == 200 && condition(&response.json()) {
            Ok(response.json())
        } else {
            Err(response.text())
        }
    })
}

/// Waits until the node's `/readyz` has this status and contains `text`.
#[track_caller]
fn wait_readiness(node: &Node, status: u16, text: &str) {
    wait_until(format!("/readyz of {} is {status} with {text:?}", node.name), WAIT_TIMEOUT, || {
        let response = node.api().fetch("/readyz")?;
        let is_expected = response.status == status && response.text().contains(text);
        if is_expected { Ok(()) } else { Err(format!("{} {}", response.status, response.text())) }
    });
}

/// Waits until the member has garbage-collected all of its tombstones.
#[track_caller]
fn wait_deletes_forgotten(member: &Node) {
    member.wait_view("no tombstones", |view| view.tombstones == 0);
}

#[test]
fn follower_serves_reads_listings_and_exports_without_any_member() {
    let mut cluster = start_pair(&[]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    member.put("flags/a", "1");
    member.put("flags/b", vec![7; 900_000]);
    cluster.wait_equal_roots();
    wait_followers_view(follower, "its staleness", |view| view["follower"]["staleness_ms"].is_u64());
    assert!(follower.get("flags/a").header("mangrove-as-of").is_some());
    assert_eq!(follower.get("flags/a").header("etag"), member.get("flags/a").header("etag"));

    cluster.nodes[0].stop();
    cluster.nodes[1].stop();
    cluster.nodes[1].start_and_wait();
    assert_eq!(follower.get_text("flags/a").as_deref(), Some("1"));
    assert_eq!(follower.get_value("flags/b"), Some(vec![7; 900_000]));
    assert_eq!(follower.list_keys("flags/"), ["flags/a", "flags/b"]);
    assert!(follower.fetch("/v1/export").unwrap().is_success());
    assert!(follower.fetch("/metrics").unwrap().text().contains("mangrove_upstream_connected 0"));
    assert_eq!(follower.get("flags/a").header("mangrove-as-of"), None, "the staleness is unknown");
    assert_eq!(follower.try_put("flags/c", "1").unwrap().status, 503);
}

#[test]
#[cfg(target_os = "linux")]
fn neither_members_nor_followers_use_huge_pages() {
    for node in &start_pair(&[]).nodes {
        let read = |file| std::fs::read_to_string(format!("/proc/{}/{file}", node.pid())).unwrap();
        assert!(!read("status").contains("THP_enabled:\t1"));
        let memory = read("smaps_rollup");
        let huge_pages = memory.lines().find_map(|line| line.strip_prefix("AnonHugePages:"));
        assert_eq!(huge_pages.map(str::trim), Some("0 kB"));
    }
}

#[test]
fn initial_sync_is_compressed_unless_either_side_turns_that_off() {
    const OFF: &[&str] = &["--repair-compression", "off"];
    for (member_flags, follower_flags, is_compressed) in
        [(&[][..], &[][..], true), (OFF, &[], false), (&[], OFF, false)]
    {
        let mut cluster = Cluster::start(1, &[MEMBER_FLAGS, member_flags].concat());
        cluster.api(0).put("k", "x".repeat(500_000));
        cluster.add_follower("f1", &[0], &[FAST_HEARTBEAT, follower_flags].concat());
        cluster.nodes[1].start_and_wait();
        cluster.wait_equal_roots();
        let view = wait_followers_view(cluster.api(1), "its staleness", |view| {
            view["follower"]["staleness_ms"].is_u64()
        });
        assert_eq!(view["follower"]["bytes_received"].as_u64().unwrap() < 50_000, is_compressed, "{view}");
    }
}

#[test]
fn clients_of_a_follower_read_their_own_writes() {
    let cluster = start_pair(&["--memory"]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    for number in 0..20 {
        let written = follower.put("k", number.to_string());
        let context = [("mangrove-context", written.header("mangrove-context").unwrap())];
        assert_eq!(follower.send(Method::GET, "/v1/kv/k", &context, "").unwrap().text(), number.to_string());
    }
    assert_eq!(member.siblings("k").values.len(), 1);
    assert_eq!(follower.fetch("/v1/kv/k?r=quorum").unwrap().text(), "19");
    let conflict = follower.send(Method::PUT, "/v1/kv/k", &[("if-none-match", "*")], "x").unwrap();
    assert_eq!(conflict.status, 412);
    follower.delete("k");
    cluster.wait_everywhere("k", None);
    assert!(!cluster.nodes[1].data_dir.exists(), "--memory writes nothing to disk");
}

#[test]
fn watch_at_a_follower_reports_a_delete_that_the_members_have_forgotten() {
    let cluster = start_pair(&[]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    let mut watch = WatchClient::open(follower, "prefix=w/", None);
    member.put("w/a", "1");
    watch.read_until("put w/a");
    cluster.nodes[1].pause();
    wait_followers_view(member, "no child", |view| view["slots"]["used"] == 0);
    member.delete("w/a");
    wait_deletes_forgotten(&cluster.nodes[0]);
    cluster.nodes[1].resume();
    watch.read_until("delete w/a");
    assert_eq!(follower.get_text("w/a"), None);
}

#[test]
fn killed_follower_keeps_every_value_that_it_has_served() {
    let mut cluster = start_pair(&[]);
    for number in 0..3 {
        let value = number.to_string();
        cluster.api(0).put("k", value.clone());
        cluster.wait_everywhere("k", Some(&value));
        cluster.nodes[1].kill9();
        cluster.nodes[0].pause();
        cluster.nodes[1].start_and_wait();
        assert_eq!(cluster.api(1).get_text("k"), Some(value));
        cluster.nodes[0].resume();
    }
}

#[test]
fn expired_values_disappear_at_a_disconnected_follower() {
    let mut cluster = start_pair(&[]);
    cluster.api(0).put("kept", "1");
    cluster.api(0).put("session?ttl=3s", "1");
    cluster.wait_equal_roots();
    cluster.nodes[0].kill9();
    cluster.wait_everywhere("session", None);
    assert_eq!(cluster.api(1).list_keys(""), ["kept"]);
}

#[test]
fn staleness_max_refuses_reads_until_the_follower_is_fresh_again() {
    let mut cluster = start_pair(&["--staleness-max", "3s"]);
    cluster.api(0).put("k", "1");
    cluster.wait_everywhere("k", Some("1"));
    cluster.nodes[0].stop();
    wait_readiness(&cluster.nodes[1], 503, "stale");
    assert_eq!(cluster.api(1).get("k").status, 503);
    cluster.nodes[0].start_and_wait();
    cluster.wait_everywhere("k", Some("1"));
}

#[test]
fn follower_keeps_its_data_until_a_new_cluster_replaces_the_old_one() {
    let mut cluster = start_pair(&[]);
    cluster.api(0).put("old", "1");
    cluster.wait_equal_roots();
    let old_cluster = cluster.nodes[1].view().cluster.unwrap();
    cluster.nodes[0].stop();
    cluster.nodes[0].wipe();
    cluster.nodes[0].start_and_wait();
    cluster.api(0).put("new", "1");
    wait_readiness(&cluster.nodes[1], 200, "another cluster");
    cluster.nodes[1].wait_log("another cluster", 1);
    assert_eq!(cluster.api(1).list_keys(""), ["old"]);
    assert_eq!(cluster.api(1).try_put("misdirected", "1").unwrap().status, 503);

    run_cli(cluster.api(0), &["followers", "reset", "--yes", "--replaces", &old_cluster]).expect_code(0);
    cluster.wait_equal_roots();
    assert_eq!(cluster.api(1).list_keys(""), ["new"]);
    cluster.nodes[1].kill9();
    cluster.nodes[1].start_and_wait();
    assert_eq!(cluster.api(1).list_keys(""), ["new"]);
}

#[test]
fn follower_with_a_damaged_directory_syncs_again() {
    let mut cluster = start_pair(&[]);
    cluster.api(0).put("k", "1");
    cluster.wait_equal_roots();
    for file in ["node", "replicas/1/keyspaces/1/current", "follower"] {
        cluster.nodes[1].stop();
        std::fs::write(cluster.nodes[1].data_dir.join(file), "damaged").unwrap();
        cluster.nodes[1].start_and_wait();
        cluster.assert_everywhere("k", Some("1"));
    }
}

#[test]
fn follower_leaves_a_seed_that_hangs_and_keeps_serving_reads() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    cluster.api(0).put("k", "1");
    let relay = cluster.add_relay("r1", &[0], &[]);
    let leaf = cluster.add_follower("f1", &[0, relay], &["--requests-max", "4"]);
    cluster.nodes[relay].start_and_wait();
    cluster.nodes[leaf].start_and_wait();
    let follower = cluster.api(leaf);
    let start_put = || {
        let mut stream = TcpStream::connect(follower.address).unwrap();
        stream.write_all(b"PUT /v1/kv/w HTTP/1.0\r\nContent-Length: 1\r\n\r\n1").unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        stream
    };
    let read_status = |stream: &mut TcpStream| {
        let mut start = [0; 12];
        stream.read_exact(&mut start).map_err(|error| error.to_string())?;
        Ok::<_, String>(String::from_utf8_lossy(&start[9..]).into_owned())
    };

    // While no seed responds, pending writes leave permits for reads.
    cluster.nodes[0].pause();
    cluster.nodes[relay].pause();
    let mut pending = Vec::new();
    wait_until("the follower rejects further writes", WAIT_TIMEOUT, || {
        let mut stream = start_put();
        let status = read_status(&mut stream);
        pending.push(stream);
        status
    });
    assert_eq!(follower.get_text("k").as_deref(), Some("1"));
    drop(pending);

    // Impatient clients never see their requests fail, and still reach the seed that works.
    cluster.nodes[0].resume();
    wait_until("a write succeeds", WAIT_TIMEOUT, || {
        read_status(&mut start_put())
            .and_then(|status| if status.starts_with('2') { Ok(()) } else { Err(status) })
    });
}

#[test]
fn relay_that_is_its_own_seed_forwards_writes_to_the_member() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let relay = cluster.add_relay("r1", &[0], &["--memory"]);
    let (member_url, node) = (cluster.nodes[0].url(), &mut cluster.nodes[relay]);
    let seeds = format!("{0},{member_url},{0}", node.url());
    *node.flags.iter_mut().find(|flag| **flag == member_url).unwrap() = seeds;
    // Each start picks a random seed.
    for _ in 0..4 {
        node.start_and_wait();
        node.api().put("k", "1");
        node.stop();
    }
}

#[test]
fn leaf_warns_when_its_relay_has_lost_the_members() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let relay = cluster.add_relay("r1", &[0], FAST_HEARTBEAT);
    let leaf = cluster.add_follower("f1", &[relay], FAST_HEARTBEAT);
    cluster.nodes[relay].start_and_wait();
    cluster.nodes[leaf].start_and_wait();
    cluster.nodes[0].stop();
    // A restart makes the staleness unknown, which saves the wait until the leaf is stale.
    for index in [leaf, relay] {
        cluster.nodes[index].stop();
    }
    for index in [relay, leaf] {
        cluster.nodes[index].start_and_wait();
    }
    wait_readiness(&cluster.nodes[leaf], 200, "its relay has no connection to a member");
}

#[test]
fn follower_counts_once_after_its_member_has_stopped_or_died() {
    for end in [Node::stop, Node::kill9] {
        let mut cluster = Cluster::start_for_faults(3, MEMBER_FLAGS);
        cluster.add_follower("f1", &[0, 1, 2], FAST_HEARTBEAT);
        cluster.nodes[3].start_and_wait();
        let members = [0, 1, 2].map(|index| cluster.api(index));
        for member in members {
            wait_followers_view(member, "the follower", |view| view["fleet"]["followers"] == 1);
        }
        let is_upstream = |member: &Api| member.fetch("/v1/followers").unwrap().json()["slots"]["used"] == 1;
        let first = members.iter().position(is_upstream).unwrap();

        end(&mut cluster.nodes[first]);
        let view = wait_until("the follower has another upstream", WAIT_TIMEOUT, || {
            let others = members.iter().filter(|member| member.address != members[first].address);
            let mut views = others.map(|member| member.fetch("/v1/followers").unwrap().json());
            views
                .find(|view| view["slots"]["used"] == 1 && view["fleet"]["followers"] != 0)
                .ok_or(String::new())
        });
        assert_eq!(view["fleet"]["followers"], 1, "{view}");
    }
}
