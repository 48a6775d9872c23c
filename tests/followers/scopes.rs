//! Tests what a scoped follower holds and serves.

mod outside;
mod tokens;

use std::io::Read;
use std::path::Path;
use std::sync::atomic::Ordering;

use hyper::Method;
use serde_json::json;

use super::roster::wait_roster;
use super::{
    FAST_HEARTBEAT, MEMBER_FLAGS, start_pair, wait_deletes_forgotten, wait_followers_view, wait_readiness,
};
use crate::bundles::setup::{Agent, publish, wait_count};
use crate::redis::{add_follower as add_redis_follower, wait_for_reply};
use crate::support::{
    Api, Cluster, NetworkTap, Node, PortBlock, RedisClient, Response, WAIT_TIMEOUT, WatchClient, parse_json,
    percent_encode, random_bytes, run_cli, start_proxy, wait_until,
};

const SCOPE: &str = "--follow-prefix=flags/,sites/oslo/";
const WALKED_KEYS: &str = "mangrove_follower_walked_keys_total";

/// Waits until a node returns `value` for the key, or 404 if `value` is `None`.
#[track_caller]
fn wait_value(node: Api, key: &str, value: Option<&str>) {
    wait_until(format!("{key} is {value:?} at {}", node.address), WAIT_TIMEOUT, || {
        let response = node.fetch(&format!("/v1/kv/{key}"))?;
        match (response.status, value) {
            (404, None) => Ok(()),
            (200, Some(value)) if response.text() == value => Ok(()),
            _ => Err(format!("{} {}", response.status, response.text())),
        }
    });
}

#[track_caller]
fn assert_outside_scope(response: &Response, prefix: &str) {
    let text = response.text();
    assert_eq!((response.status, response.problem_type().as_deref()), (403, Some("outside-scope")), "{text}");
    assert!(text.contains(&format!("'{prefix}'")), "{text}");
}

/// Restarts a follower with another scope, or with none, and does not wait for it.
fn change_scope(follower: &mut Node, scope: Option<&str>) {
    follower.stop();
    follower.flags.retain(|flag| !flag.starts_with("--follow-prefix="));
    follower.flags.extend(scope.map(|scope| format!("--follow-prefix={scope}")));
    follower.start();
}

/// Returns random text, which no compression shortens.
fn marker(seed: u64) -> String {
    random_bytes(seed, 12).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn has_file_with(dir: &Path, text: &str) -> bool {
    walkdir::WalkDir::new(dir).into_iter().flatten().any(|entry| {
        // A journal is sparse, and its data is at the start.
        let mut bytes = Vec::new();
        let _ = std::fs::File::open(entry.path()).and_then(|file| file.take(4 << 20).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

fn put_many(member: Api, keys: impl Iterator<Item = String>) {
    let lines: String =
        keys.map(|key| format!("{}\n", json!({"op": "put", "key": key, "text": "v"}))).collect();
    let response =
        member.send(Method::POST, "/v1/batch", &[("content-type", "application/x-ndjson")], lines).unwrap();
    assert!(response.is_success(), "{}", response.text());
}

#[test]
fn keys_outside_the_scope_reach_neither_the_link_nor_the_disk() {
    let mut cluster = Cluster::start(1, &[MEMBER_FLAGS, &["--repair-compression=off"]].concat());
    let member = cluster.api(0);
    let tap = NetworkTap::start(member.address, cluster.ports.next_address());
    let index = cluster.add_follower("f1", &[0], &[FAST_HEARTBEAT, &[SCOPE]].concat());
    *cluster.nodes[index].flags.last_mut().unwrap() = format!("http://{}", tap.address);
    let follower = cluster.api(index);
    let [secret_key, secret, flag_key, flag] = [1, 2, 3, 4].map(marker);
    // The prefixes sort before, between and after those of the scope. Large hashes replicate as patches.
    let write_round = |round: &str| {
        for prefix in ["a/", "flags", "flags0/", "sites/", "sites/oslo", "sites/oslo2/", "z/"] {
            let key = format!("{prefix}{secret_key}-{round}");
            member.put(&key, secret.clone());
            member.put(&format!("{key}-hash?field=large"), secret.repeat(2_000));
            member.put(&format!("{key}-hash?field=small"), secret.clone());
            member.put(&format!("{key}-deleted?ttl=1h"), secret.clone());
            member.delete(&format!("{key}-deleted"));
        }
        member.put(&format!("flags/{flag_key}-{round}"), flag.clone());
    };
    write_round("before");
    cluster.nodes[index].start_and_wait();
    write_round("connected");
    wait_value(follower, &format!("flags/{flag_key}-connected"), Some(&flag));
    cluster.nodes[index].stop();
    write_round("away");
    cluster.nodes[index].start_and_wait();
    wait_value(follower, &format!("flags/{flag_key}-away"), Some(&flag));
    assert_outside_scope(&follower.try_put(&format!("z/{secret_key}"), secret.clone()).unwrap(), "flags/");
    assert_outside_scope(&follower.get(&format!("z/{secret_key}-away?r=quorum")), "flags/");
    assert_eq!(cluster.nodes[index].view().keys, 3);
    cluster.nodes[index].stop();
    for (text, is_expected) in [(secret_key, false), (secret, false), (flag_key, true), (flag, true)] {
        assert_eq!(tap.has_captured_in_streams(text.as_bytes()), is_expected, "{text} on the link");
        assert_eq!(has_file_with(&cluster.nodes[index].data_dir, &text), is_expected, "{text} on the disk");
    }
}

#[test]
fn scoped_follower_learns_of_deletes_that_the_members_have_forgotten() {
    let mut cluster = start_pair(&[SCOPE]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    put_many(member, (0..600).map(|number| format!("flags/{number:03}")));
    let mut watch = WatchClient::open(follower, "prefix=sites/oslo/", None);
    member.put("sites/oslo/a", "1");
    watch.read_until("put sites/oslo/a");

    cluster.nodes[1].pause();
    wait_followers_view(member, "no child", |view| view["slots"]["used"] == 0);
    member.delete("sites/oslo/a");
    wait_deletes_forgotten(&cluster.nodes[0]);
    cluster.nodes[1].resume();
    watch.read_until("delete sites/oslo/a");

    cluster.nodes[1].kill9();
    ["flags/000", "flags/300", "flags/599"].into_iter().for_each(|key| drop(member.delete(key)));
    wait_deletes_forgotten(&cluster.nodes[0]);
    cluster.nodes[1].start_and_wait();
    cluster.nodes[1].wait_view("the deletes", |view| view.keys == 597);
    assert_eq!(follower.list_keys("flags/"), member.list_keys("flags/"));
}

#[test]
fn change_of_scope_replaces_the_copy_and_never_serves_a_partial_one() {
    let mut cluster = start_pair(&[]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    let secret = marker(1);
    member.put("secrets/db", secret.clone());
    member.put("flags/a", "1");
    member.put("sites/oslo/a", "1");
    cluster.wait_equal_roots();

    // The old copy includes a narrower scope, so it is served even without a member.
    cluster.nodes[0].stop();
    change_scope(&mut cluster.nodes[1], Some("flags/"));
    wait_value(follower, "flags/a", Some("1"));
    assert_outside_scope(&follower.get("secrets/db"), "flags/");
    let data_dir = cluster.nodes[1].data_dir.clone();
    assert!(has_file_with(&data_dir, &secret));
    cluster.nodes[0].start_and_wait();
    cluster.nodes[1].wait_view("only its scope", |view| view.keys == 1);
    wait_until("the old copy is deleted", WAIT_TIMEOUT, || {
        if has_file_with(&data_dir, &secret) { Err("a file has the secret".into()) } else { Ok(()) }
    });

    for (scope, new_key, value) in
        [(Some("flags/,sites/"), "sites/oslo/a", "1"), (None, "secrets/db", &*secret)]
    {
        cluster.nodes[0].stop();
        change_scope(&mut cluster.nodes[1], scope);
        wait_readiness(&cluster.nodes[1], 503, "initial sync");
        assert_eq!(follower.get(new_key).status, 503);
        cluster.nodes[0].start_and_wait();
        cluster.nodes[1].wait_ready();
        assert_eq!(follower.get_text(new_key).as_deref(), Some(value));
    }
    cluster.wait_equal_roots();
}

#[test]
fn scoped_relay_feeds_its_site_and_the_roster_shows_each_scope() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let member = cluster.api(0);
    let relay = cluster.add_relay("oslo", &[0], &[FAST_HEARTBEAT, &[SCOPE]].concat());
    let same = cluster.add_follower("shop-1", &[relay], &[FAST_HEARTBEAT, &[SCOPE]].concat());
    let narrower =
        cluster.add_follower("shop-2", &[relay], &[FAST_HEARTBEAT, &["--follow-prefix=flags/"]].concat());
    let full = cluster.add_follower("shop-3", &[relay], &[]);
    let wider = cluster.add_follower("shop-4", &[relay], &["--follow-prefix=sites/"]);
    member.put("sites/bergen/a", "1");
    cluster.nodes[relay..=narrower].iter_mut().for_each(Node::start_and_wait);
    for index in [full, wider] {
        cluster.nodes[index].start();
        wait_readiness(&cluster.nodes[index], 503, "--follow-prefix");
        assert_eq!(cluster.api(index).get("sites/bergen/a").status, 503);
        cluster.nodes[index].stop();
    }
    cluster.api(same).put("sites/oslo/a", "1");
    cluster.api(narrower).put("flags/a", "1");
    run_cli(member, &["followers", "wait"]).expect_code(0);
    assert_eq!(cluster.api(same).get_text("flags/a").as_deref(), Some("1"));
    assert_eq!(cluster.api(relay).get_text("sites/oslo/a").as_deref(), Some("1"));
    assert_outside_scope(&cluster.api(narrower).get("sites/oslo/a"), "flags/");

    let entries = wait_roster(
        member,
        "oslo connected, shop-1 connected, shop-2 connected, shop-3 stopped, shop-4 stopped",
    );
    let scopes: Vec<_> = entries.as_array().unwrap().iter().map(|entry| entry["scope"].clone()).collect();
    let site = json!(["flags/", "sites/oslo/"]);
    assert_eq!(scopes, [site.clone(), site.clone(), json!(["flags/"]), json!(null), json!(["sites/"])]);
    assert_eq!(entries[0]["warnings"], json!([]));
    assert_eq!(member.metric("mangrove_fleet_followers_with_warnings") as u64, 0);
    let table = run_cli(member, &["followers", "list"]).expect_code(0).stdout_text();
    assert!(table.contains("flags/,sites/oslo/") && table.contains("all keys"), "{table}");
    assert!(member.fetch("/dashboard/followers").unwrap().text().contains("flags/, sites/oslo/"));
    let leaf = cluster.api(same);
    assert_eq!(parse_json(&run_cli(leaf, &["status", "--json"]).expect_code(0))["follower"]["scope"], site);
    for command in ["status", "followers"] {
        assert!(run_cli(leaf, &[command]).expect_code(0).stdout_text().contains("flags/, sites/oslo/"));
    }

    // A site without its uplink still fills a new follower.
    cluster.nodes[0].stop();
    cluster.nodes[same].stop();
    cluster.nodes[same].wipe();
    cluster.nodes[same].start_and_wait();
    assert_eq!(leaf.list_keys("sites/oslo/"), ["sites/oslo/a"]);
}

#[test]
fn roster_counts_the_prefixes_that_do_not_fit() {
    let prefixes: Vec<String> = (0..16).map(|number| format!("{number:x}, {}/", "x".repeat(80))).collect();
    let encoded: Vec<String> = prefixes.iter().map(|prefix| percent_encode(prefix.as_bytes())).collect();
    let cluster = start_pair(&["--follow-prefix", &encoded.join(",")]);
    let scope = &wait_roster(cluster.api(0), "f1 connected")[0]["scope"];
    assert_eq!(scope[0], format!("0%2C%20{}/", "x".repeat(80)));
    assert_eq!(scope[3], "(13 more)");
    assert_eq!(cluster.api(1).fetch("/v1/followers").unwrap().json()["scope"].as_array().unwrap().len(), 16);
}

#[test]
fn follower_forwards_past_a_seed_with_another_scope() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let relay = cluster.add_relay("other", &[0], &["--follow-prefix=sites/"]);
    let leaf = cluster.add_follower("f1", &[relay, 0], &["--follow-prefix=flags/", "--memory"]);
    cluster.nodes[relay].start_and_wait();
    // Each start picks a random seed.
    for _ in 0..4 {
        cluster.nodes[leaf].start_and_wait();
        cluster.api(leaf).put("flags/a", "1");
        cluster.nodes[leaf].stop();
    }
}

#[test]
fn agent_installs_a_bundle_from_a_scoped_follower() {
    let mut cluster = start_pair(&["--follow-prefix=bundles/web/"]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    publish(member, "one", &[]).expect_code(0);
    let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[1].url());
    agent.start();
    wait_count(member, "current", 1);
    publish(follower, "large", &["--wait"]).expect_code(0);
    agent.assert_files("large");
    agent.stop();

    cluster.nodes[0].stop();
    let offline = Agent::new(cluster.temp_dir(), "offline", &cluster.nodes[1].url());
    offline.run_once().expect_code(0);
    offline.assert_files("large");
}

#[test]
fn redis_works_within_the_scope() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let address = add_redis_follower(&mut cluster, &[0], &["--follow-prefix=flags/,redis/1/"]);
    cluster.nodes[1].start_and_wait();
    let [mut client, mut subscriber] = [(); 2].map(|()| RedisClient::connect(address));
    // Traefik sends such a pattern.
    assert!(subscriber.call("PSUBSCRIBE __keyspace*:flags/*").contains("psubscribe"));
    client.expect(&[
        ("SET flags/a on", "OK"),
        ("GET flags/a", "on"),
        ("INCR flags/n", "1"),
        ("HSET flags/h f v", "1"),
    ]);
    assert!(subscriber.read_text().contains("__keyspace@0__:flags/a"));
    for command in ["SCAN 0 MATCH flags/*", "KEYS flags/*"] {
        assert!(client.call(command).contains("flags/h"), "{command}");
    }
    cluster.api(0).put("redis/1/k", "v");
    client.expect(&[("SELECT 1", "OK")]);
    wait_for_reply(&mut client, "DBSIZE", "1");
    client.expect(&[("FLUSHDB", "OK"), ("DBSIZE", "0")]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn scoped_follower_keeps_its_catalogue_while_it_is_cut_off() {
    let mut cluster = Cluster::start(1, &[MEMBER_FLAGS, &["--catalogue-prefix=services/"]].concat());
    let flags =
        [FAST_HEARTBEAT, &["--catalogue-prefix=services/", "--follow-prefix=services/web/,sessions/"]]
            .concat();
    cluster.add_follower("f1", &[0], &flags);
    cluster.nodes[1].start_and_wait();
    let (member, follower) = (cluster.api(0), cluster.api(1));
    member.put("services/web/1?ttl=15s", "a:1");
    member.put("sessions/1?ttl=15s", "v");
    wait_value(follower, "sessions/1", Some("v"));
    cluster.nodes[0].stop();
    wait_value(follower, "sessions/1", None);
    let targets = follower.fetch("/v1/discovery/prometheus?prefix=services/web/").unwrap();
    assert_eq!(
        (targets.json()[0]["targets"][0].as_str(), targets.header("mangrove-stale")),
        (Some("a:1"), Some("true"))
    );
    cluster.nodes[0].start_and_wait();
    wait_value(follower, "services/web/1", None);
}

/// Cuts the links of followers that each have their own prefix, while other keys change.
fn check_reconnect_without_scan(count: usize) {
    let mut cluster = Cluster::start(1, &["--followers-max", &count.to_string()]);
    let member = cluster.api(0);
    put_many(member, (0..count * 20).map(|number| format!("sites/{}/{number}", number % count)));
    let address = cluster.ports.next_address();
    let link = start_proxy(address, member.address, /* limits_responses */ true);
    // A block of ports is too small for so many nodes.
    let mut port_blocks = Vec::new();
    for number in 0..count {
        if number % 32 == 0 {
            port_blocks.push(PortBlock::reserve());
        }
        let http = port_blocks.last_mut().unwrap().next_address();
        let flags =
            [&format!("--follow=http://{address}"), &format!("--follow-prefix=sites/{number}/"), "--memory"];
        let mut node = Node::new(cluster.temp_dir(), &format!("f{number}"), http, http, &flags);
        node.start_and_wait();
        cluster.nodes.push(node);
    }
    run_cli(member, &["followers", "wait"]).expect_code(0);
    let walked_keys = member.metric(WALKED_KEYS) as usize;
    assert!(walked_keys >= count * 20, "the initial syncs have read only {walked_keys} keys");

    link.break_after_bytes.store(1, Ordering::SeqCst);
    wait_followers_view(member, "no child", |view| view["slots"]["used"] == 0);
    put_many(member, (0..1_000).map(|number| format!("sessions/{number}")));
    link.break_after_bytes.store(0, Ordering::SeqCst);
    wait_followers_view(member, "all children", |view| view["slots"]["used"] == count);
    run_cli(member, &["followers", "wait"]).expect_code(0);
    assert_eq!(member.metric(WALKED_KEYS) as usize, walked_keys);
    for follower in cluster.apis_except(0) {
        assert_eq!(follower.metric("mangrove_upstream_received_entries_total") as u64, 20);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn scoped_followers_reconnect_without_a_scan() {
    check_reconnect_without_scan(4);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn hundreds_of_scoped_followers_reconnect_without_a_scan() {
    check_reconnect_without_scan(256);
}
