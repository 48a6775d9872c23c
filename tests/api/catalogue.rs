//! Tests of `--catalogue-prefix`: a node that may have missed renewals keeps the last known services.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::redis::{add_follower, add_redis_ports};
use crate::support::{Api, Cluster, FAST_REPAIR, RedisClient, WAIT_TIMEOUT, WatchClient, wait_until};

const CATALOGUE: &str = "--catalogue-prefix=services/";
const SERVICES: [&str; 2] = ["services/dead", "services/live"];

#[track_caller]
fn wait_for(description: &str, condition: impl Fn() -> bool) {
    // The expiry horizon advances in steps of several seconds.
    wait_until(description, WAIT_TIMEOUT + Duration::from_secs(40), || {
        condition().then_some(()).ok_or(String::new())
    });
}

fn is_stale(api: Api) -> bool {
    api.fetch("/v1/kv?prefix=services/").unwrap().header("mangrove-stale") == Some("true")
}

fn register(cluster: &Cluster) {
    wait_for("all catalogues are current", || !cluster.apis().into_iter().any(is_stale));
    for key in [SERVICES[0], SERVICES[1], "session"] {
        cluster.api(1).put(&format!("{key}?ttl=15s"), "a:1");
    }
    cluster.wait_equal_roots();
}

/// Renews one service, and waits until the majority has removed the old values from its disks. A node that returns after
/// that removes them too, before it receives the renewal.
fn renew_and_outlive_ttl(api: Api) {
    api.put("services/live?ttl=1h", "a:2");
    wait_for("the expired values are collected", || api.metric("mangrove_keys") < 2.0);
    // A stalled disk or CPU makes even a member of the majority keep its last known values for a while.
    wait_for("the majority has dropped the dead service", || api.list_keys("") == ["services/live"]);
}

fn assert_stale_snapshot_has_services(api: Api) {
    let (mut watch, mut keys) = (WatchClient::open(api, "initial=true", None), BTreeSet::new());
    // The snapshot repeats a key whose expiry reaches the change log while it loads.
    loop {
        let event = watch.next_event().unwrap();
        match (event.name.as_str(), event.data["key"].as_str()) {
            ("put", Some(key)) => _ = keys.insert(key.to_owned()),
            ("reset", _) | ("delete", Some("session")) => {}
            ("synced", _) if event.data["stale"] == true => break,
            _ => panic!("{event:?}"),
        }
    }
    assert_eq!(Vec::from_iter(keys), SERVICES);
}

fn assert_listed_until_current(apis: &[Api]) {
    wait_for("the dead service is gone", || {
        let lists: Vec<_> = apis.iter().map(|api| api.list_keys("services/")).collect();
        assert!(lists.iter().all(|list| list.contains(&"services/live".to_owned())), "{lists:?}");
        lists.iter().all(|list| list.len() == 1) && !apis.iter().copied().any(is_stale)
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn cut_off_member_and_its_follower_keep_services_but_not_sessions() {
    let flags = [CATALOGUE, "--allow-drills", "--followers-max=1", "--transport-delay=50ms"];
    let mut cluster = Cluster::new_for_faults(3, &[FAST_REPAIR, &flags].concat());
    let member_redis = add_redis_ports(&mut cluster)[0];
    cluster.start_all();
    let follower_redis = add_follower(&mut cluster, &[0], &[CATALOGUE]);
    cluster.nodes[3].start_and_wait();
    register(&cluster);
    let apis = [cluster.api(0), cluster.api(3)];
    apis[0].isolate("10m");
    wait_for("both notice the cut", || apis.into_iter().all(is_stale));
    let queries = ["prefix=services/", "prefix=services/&initial=true&renewals=false"];
    let watches = apis.map(|api| queries.map(|query| WatchClient::open(api, query, None)));
    renew_and_outlive_ttl(cluster.api(1));
    for (api, redis) in apis.into_iter().zip([member_redis, follower_redis]) {
        assert_eq!(api.list_keys(""), SERVICES);
        let (service, session) = (api.get("services/live"), api.get("session"));
        assert_eq!((service.text().as_str(), service.header("mangrove-stale")), ("a:1", Some("true")));
        assert_eq!((session.status, session.header("mangrove-stale")), (404, None));
        assert!(api.metric("mangrove_catalogue_stale") > 0.0);
        assert_stale_snapshot_has_services(api);
        let mut redis = RedisClient::connect(redis);
        for (command, expected) in [
            ("GET services/live", "a:1"),
            ("KEYS *", "live"),
            ("SCAN 0", "live"),
            ("INFO", "catalogue_stale:1"),
        ] {
            assert!(redis.call(command).contains(expected), "{command}");
        }
    }
    apis[0].isolate("1s");
    assert_listed_until_current(&apis);
    for mut watch in watches.into_iter().flatten() {
        let events = watch.read_until("delete services/dead");
        assert!(!events.contains(&"delete services/live".to_owned()), "{events:?}");
    }
    cluster.wait_equal_roots();
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn restarted_member_keeps_services_until_it_has_synced() {
    let mut cluster = Cluster::start(3, &[FAST_REPAIR, &[CATALOGUE, "--transport-delay=50ms"]].concat());
    register(&cluster);
    cluster.nodes[0].stop();
    renew_and_outlive_ttl(cluster.api(1));
    cluster.nodes[0].start_and_wait();
    assert_listed_until_current(&[cluster.api(0)]);
}

#[test]
fn reads_of_the_catalogue_wait_briefly_for_the_first_sync() {
    let mut cluster = Cluster::start(3, &[CATALOGUE, "--transport-delay=50ms"]);
    cluster.nodes[0].stop();
    cluster.api(1).put("services/live?w=quorum", "a:1");
    let started_at = Instant::now();
    cluster.nodes[0].start_and_wait();
    let keys = cluster.api(0).list_keys("services/");
    // An overloaded node may reach the deadline before it has synced.
    assert!(keys == ["services/live"] || started_at.elapsed() >= Duration::from_secs(3), "{keys:?}");

    cluster.wait_equal_roots();
    for node in &mut cluster.nodes {
        node.stop();
    }
    let started_at = Instant::now();
    cluster.nodes[0].start_and_wait();
    assert_eq!(cluster.api(0).get("services/live").text(), "a:1");
    assert!(started_at.elapsed() >= Duration::from_secs(3), "the read did not wait for the peers");
}

#[test]
fn follower_of_a_slow_relay_becomes_current() {
    let mut cluster = Cluster::start(1, &["--followers-max=1"]);
    cluster.add_relay("r1", &[0], &["--follow-heartbeat=6s"]);
    cluster.add_follower("f1", &[1], &[CATALOGUE, "--follow-heartbeat=200ms"]);
    cluster.nodes[1].start_and_wait();
    cluster.nodes[2].start_and_wait();
    wait_for("the catalogue is current", || !is_stale(cluster.api(2)));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn returning_follower_gives_services_time_to_renew() {
    let mut cluster = Cluster::start(1, &["--followers-max=1"]);
    cluster.add_follower("f1", &[0], &[CATALOGUE]);
    cluster.nodes[1].start_and_wait();
    register(&cluster);
    cluster.nodes[1].stop();
    renew_and_outlive_ttl(cluster.api(0));
    let started_at = Instant::now();
    cluster.nodes[1].start_and_wait();
    wait_for("the dead service is gone", || cluster.api(1).list_keys("services/") != SERVICES);
    assert!(started_at.elapsed() >= Duration::from_secs(5), "the grace period was skipped");
    assert_listed_until_current(&[cluster.api(1)]);
}
