//! Tests what a member reports while it fetches the writes that it missed, and that clients avoid it meanwhile.

use hyper::Method;
use serde_json::{Value, json};

use crate::support::{
    Api, Cluster, Node, RedisClient, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, random_bytes, run,
    run_cli, wait_status_text, wait_until,
};

const FLAGS: &[&str] = &["--repair-interval", "200ms", "--allow-drills", "--followers-max", "8"];
const SESSION_COUNT: usize = 20;
const VALUE_BYTES: usize = 256 << 10;
/// At the slow rate, this many values take more than a minute, so the catch-up outlasts a test's checks.
const MANY_VALUES: usize = 40;
const SLOW_REPAIR: &[&str] = &["--repair-max-bytes-per-second", "128KiB"];
/// At the moderate rate, this many values take a few seconds.
const FEW_VALUES: usize = 12;
const MODERATE_REPAIR: &[&str] = &["--repair-max-bytes-per-second", "1MiB"];

fn add_flags(node: &mut Node, flags: &[&str]) {
    node.flags.extend(flags.iter().map(ToString::to_string));
}

fn write_sessions(cluster: &Cluster) {
    for number in 0..SESSION_COUNT {
        cluster.api(0).put(&format!("sessions/{number}"), "user");
    }
    cluster.wait_equal_roots();
}

/// Deletes the sessions and writes `value_count` large values, on n1 and n2.
fn change_data(cluster: &Cluster, value_count: usize) {
    let api = cluster.api(0);
    assert!(api.send(Method::DELETE, "/v1/kv?prefix=sessions/&w=2", &[], "").unwrap().is_success());
    for number in 0..value_count {
        let value = random_bytes(number as u64, VALUE_BYTES);
        assert!(
            api.send(Method::PUT, &format!("/v1/kv/data/{number}?w=2"), &[], value).unwrap().is_success()
        );
    }
}

/// Returns a cluster in which n3 is stopped and has missed `change_data`.
fn cluster_with_stale_member(value_count: usize, repair_flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(3, FLAGS);
    write_sessions(&cluster);
    cluster.nodes[2].stop();
    change_data(&cluster, value_count);
    add_flags(&mut cluster.nodes[2], repair_flags);
    cluster
}

/// Waits until `/readyz` has this status and contains `text`, and returns its body.
#[track_caller]
fn wait_readiness(api: Api, status: u16, text: &str) -> Value {
    wait_until(format!("/readyz is {status} with {text:?}"), WAIT_TIMEOUT, || {
        let response = api.fetch("/readyz")?;
        let is_match = response.status == status && response.text().contains(text);
        if is_match { Ok(response.json()) } else { Err(response.text()) }
    })
}

/// Waits until the node reports exactly these members as catching up.
#[track_caller]
fn wait_catching_up(api: Api, expected: &[&str]) {
    wait_until(format!("{expected:?} are catching up"), WAIT_TIMEOUT, || {
        let view = api.fetch("/v1/cluster")?.json();
        let members =
            view["members"].as_array().unwrap().iter().filter(|member| member["catching_up"] == true);
        let names: Vec<&str> = members.map(|member| member["name"].as_str().unwrap()).collect();
        if names == expected { Ok(()) } else { Err(format!("{names:?}")) }
    });
}

#[track_caller]
fn assert_current(api: Api, value_count: usize) {
    assert_eq!(api.list_keys("sessions/"), [""; 0]);
    assert_eq!(api.list_keys("data/").len(), value_count);
}

#[test]
fn restarted_member_is_ready_only_once_it_is_current() {
    let mut cluster = cluster_with_stale_member(FEW_VALUES, MODERATE_REPAIR);
    cluster.nodes[2].start_and_wait();
    assert_current(cluster.api(2), FEW_VALUES);
    wait_catching_up(cluster.api(0), &[]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn waiting_member_is_not_ready_but_answers_direct_requests() {
    let mut cluster = cluster_with_stale_member(MANY_VALUES, SLOW_REPAIR);
    let redis_address = cluster.ports.next_address();
    add_flags(&mut cluster.nodes[2], &["--redis", &redis_address.to_string()]);
    cluster.nodes[2].start();
    let stale = cluster.api(2);
    let problem = wait_readiness(stale, 503, "has fetched");
    let detail = problem["detail"].as_str().unwrap();
    for text in ["Catching up", "may have newer data", "are answered", "--catch-up-wait (5m)"] {
        assert!(detail.contains(text), "{detail}");
    }
    assert_eq!(stale.fetch("/v1/cluster").unwrap().json()["node"]["ready"], false);
    assert_eq!(stale.metric("mangrove_serving"), 0.0);
    assert_eq!(stale.metric("mangrove_catching_up"), 1.0);
    assert_fails(run_cli(stale, &["health"]), 1, "Catching up");
    assert_fails(run_cli(stale, &["status", "--wait", "1s"]), 1, "Catching up");

    assert!(stale.list_keys("data/").len() < MANY_VALUES);
    stale.put("direct", "answered");
    assert_eq!(stale.get_text("direct").as_deref(), Some("answered"));
    cluster.wait_everywhere("direct", Some("answered"));
    let mut redis = RedisClient::connect(redis_address);
    assert!(redis.call("GET direct").contains("answered"));
    assert!(redis.call("PING").contains("LOADING"));
    let export = cluster.temp_dir().join("export").display().to_string();
    run_cli(stale, &["export", &export]).expect_code(3);
    run_cli(stale, &["import", &export]).expect_code(0);
    let follower = cluster.add_follower("f1", &[2], &[]);
    cluster.nodes[follower].start_and_wait();
    cluster.api(follower).put("forwarded", "answered");

    for index in 0..3 {
        let api = cluster.api(index);
        wait_catching_up(api, &["n3"]);
        wait_status_text(api, &["alive, catching up", "n3 is catching up"]);
        assert!(api.fetch("/").unwrap().text().contains("n3 is catching up"));
    }
    let status = parse_json(&run_cli(cluster.api(0), &["status", "--json"]));
    for member in status["members"].as_array().unwrap() {
        assert_eq!(member["catching_up"], member["name"] == "n3", "{member}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_warns_after_the_wait_and_clients_still_prefer_another() {
    let mut cluster = cluster_with_stale_member(MANY_VALUES, SLOW_REPAIR);
    add_flags(&mut cluster.nodes[2], &["--catch-up-wait", "2s"]);
    cluster.nodes[2].start();
    let stale = cluster.api(2);
    let readiness = wait_readiness(stale, 200, "catching-up");
    assert!(readiness["warnings"][0]["since"].is_string(), "{readiness}");
    assert_eq!(stale.metric(r#"mangrove_warning{type="catching-up"}"#), 1.0);
    assert_eq!(cluster.api(0).metric(r#"mangrove_warning{type="catching-up"}"#), 0.0);
    assert_fails(run_cli(cluster.api(0), &["upgrade-check"]), 1, "n3 is catching up");

    let list_through = |urls: &[String]| {
        let output = run(mangrove().args(["list", "data/", "--endpoint", &urls.join(",")]), WAIT_TIMEOUT);
        output.expect_code(0).stdout_text().matches("data/").count()
    };
    let stale_url = cluster.nodes[2].url();
    let unused_url = format!("http://{}", cluster.ports.next_address());
    assert_eq!(list_through(&[stale_url.clone(), cluster.nodes[0].url()]), MANY_VALUES);
    assert!(list_through(&[stale_url, unused_url]) < MANY_VALUES);

    // A follower tries its seeds in random order, so one alone could avoid the stale member by chance.
    for number in 0..4 {
        let follower = cluster.add_follower(&format!("f{number}"), &[2, 0], &["--memory"]);
        cluster.nodes[follower].start_and_wait();
        assert_current(cluster.api(follower), MANY_VALUES);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_without_peers_is_ready() {
    let mut cluster = cluster_with_stale_member(1, &[]);
    cluster.nodes[0].stop();
    cluster.nodes[1].stop();
    cluster.nodes[2].start_and_wait();
    assert_eq!(cluster.api(2).list_keys("sessions/").len(), SESSION_COUNT);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn only_the_stale_member_waits_after_a_restart_of_the_whole_cluster() {
    let mut cluster = cluster_with_stale_member(MANY_VALUES, SLOW_REPAIR);
    cluster.nodes[0].stop();
    cluster.nodes[1].stop();
    // The stale member finds no peer, so it is ready until it does.
    cluster.nodes[2].start_and_wait();
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    wait_readiness(cluster.api(2), 503, "has fetched");
    cluster.nodes[0].wait_ready();
    cluster.nodes[1].wait_ready();
    wait_catching_up(cluster.api(0), &["n3"]);
    assert_eq!(cluster.api(2).fetch("/readyz").unwrap().status, 503);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_that_returns_from_a_partition_stays_ready_and_warns_until_it_is_current() {
    let mut cluster = Cluster::new_for_faults(3, FLAGS);
    add_flags(&mut cluster.nodes[2], MODERATE_REPAIR);
    cluster.start_all();
    write_sessions(&cluster);
    let stale = cluster.api(2);
    stale.isolate("5m");
    cluster.nodes[2].wait_view("its peers down", |view| view.all_peers_are("down"));
    change_data(&cluster, MANY_VALUES);
    stale.isolate("1s");
    wait_readiness(stale, 200, "has fetched");
    wait_catching_up(cluster.api(0), &["n3"]);
    wait_until("n3 no longer warns", WAIT_TIMEOUT, || {
        for index in 0..2 {
            let text = cluster.api(index).fetch("/readyz")?.text();
            assert!(!text.contains("catching-up"), "{text}");
        }
        let response = stale.fetch("/readyz")?;
        assert_eq!(response.status, 200, "{}", response.text());
        if response.json() == json!({"ready": true}) { Ok(()) } else { Err(response.text()) }
    });
    assert_current(stale, MANY_VALUES);
}
