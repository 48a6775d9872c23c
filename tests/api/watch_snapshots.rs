//! Tests of watches that keep a copy current: snapshots, freshness, and the limits on staleness.

use std::collections::BTreeMap;

use hyper::Method;

use crate::support::{Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, WatchClient, WatchEvent, wait_until};

const QUERY: &str = "prefix=k/&initial=true&values=text";

/// Applies events to `copy` up to the one with this summary, and returns the reasons of the resets among them.
fn apply_until(watch: &mut WatchClient, copy: &mut BTreeMap<String, String>, summary: &str) -> Vec<String> {
    let mut resets = Vec::new();
    loop {
        let event = watch.next_event().unwrap();
        let field = |name| event.data[name].as_str().unwrap().to_owned();
        match event.name.as_str() {
            "put" => drop(copy.insert(field("key"), field("text"))),
            "delete" => drop(copy.remove(&field("key"))),
            "reset" => {
                assert_eq!(event.id.as_deref(), Some(""));
                copy.clear();
                resets.push(field("reason"));
            }
            name => assert!(["synced", "heartbeat"].contains(&name), "{event:?}"),
        }
        if event.summary() == summary {
            return resets;
        }
    }
}

fn put_many(api: Api, keys: impl Iterator<Item = String>, value: &str) {
    for keys in keys.collect::<Vec<_>>().chunks(200) {
        let lines: Vec<_> =
            keys.iter().map(|key| format!(r#"{{"op":"put","key":"{key}","text":"{value}"}}"#)).collect();
        let response = api
            .send(Method::POST, "/v1/batch", &[("content-type", "application/x-ndjson")], lines.join("\n"))
            .unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
}

/// Returns a watch whose snapshot is under way, and is too large for the sockets' buffers.
fn start_large_snapshot(api: Api, copy: &mut BTreeMap<String, String>) -> WatchClient {
    put_many(api, (100..500).map(|number| format!("k/{number}")), &"v".repeat(20_000));
    let mut watch = WatchClient::open(api, QUERY, None);
    assert_eq!(apply_until(&mut watch, copy, "put k/101"), ["initial"]);
    watch
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn writes_during_a_snapshot_leave_no_gap() {
    let (cluster, mut copy) = (Cluster::start(1, &[]), BTreeMap::new());
    let api = cluster.api(0);
    let mut watch = start_large_snapshot(api, &mut copy);
    for (deleted, changed) in [("k/100", "k/101"), ("k/498", "k/499")] {
        api.delete(deleted);
        api.put(changed, "new\nline");
    }
    api.put("k/0", "before the listed keys");
    assert!(apply_until(&mut watch, &mut copy, "synced -").is_empty());
    assert!(copy.keys().eq(&api.list_keys("k/")));
    assert_eq!([&copy["k/101"], &copy["k/499"]], ["new\nline"; 2]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn client_that_falls_out_of_the_change_log_gets_a_new_snapshot() {
    let (cluster, mut copy) = (Cluster::start(1, &[]), BTreeMap::new());
    let api = cluster.api(0);
    // JSON makes this an event of 6 MiB. Reading it slowly keeps the connection open without advancing the snapshot.
    api.put("k/101/large", vec![1; 1 << 20]);
    let mut watch = start_large_snapshot(api, &mut copy);
    api.delete("k/100");
    for _ in 0..9 {
        put_many(api, (0..2_000).map(|number| format!("other/{:01000}", number % 200)), "");
        watch.skip_bytes(128 << 10);
    }
    watch.read_line();
    apply_until(&mut watch, &mut copy, "synced -");
    assert_eq!(apply_until(&mut watch, &mut copy, "synced -"), ["too-old"]);
    assert!(copy.keys().eq(&api.list_keys("k/")));
}

#[test]
fn reconnect_gets_a_snapshot_only_if_it_cannot_resume() {
    let (mut cluster, mut copy) = (Cluster::start(1, &[]), BTreeMap::new());
    let api = cluster.api(0);
    api.put("k/1", "v");
    let mut watch = WatchClient::open(api, QUERY, None);
    apply_until(&mut watch, &mut copy, "synced -");
    api.put("k/2", "v");
    api.delete("k/1");
    let reconnect = || WatchClient::open(api, QUERY, watch.last_event_id.as_deref());
    assert!(apply_until(&mut reconnect(), &mut copy.clone(), "delete k/1").is_empty());
    assert!(apply_until(&mut reconnect(), &mut copy.clone(), "synced -").is_empty());
    cluster.nodes[0].stop();
    cluster.nodes[0].start_and_wait();
    assert_eq!(apply_until(&mut reconnect(), &mut copy, "synced -"), ["other-life"]);
    assert!(copy.keys().eq(["k/2"]));
}

fn wait_event(watch: &mut WatchClient, condition: impl Fn(&WatchEvent) -> bool) {
    wait_until("an event arrives", WAIT_TIMEOUT, || {
        let event = watch.next_event().unwrap();
        if condition(&event) { Ok(()) } else { Err(format!("{event:?}")) }
    });
}

#[test]
fn cut_shows_in_heartbeats_and_ends_the_watches_that_have_a_limit() {
    let mut cluster = Cluster::start_for_faults(2, &[FAST_REPAIR, &["--followers-max=1"]].concat());
    cluster.add_follower("f1", &[0], &["--staleness-max=8s"]);
    cluster.nodes[2].start_and_wait();
    let api = cluster.api(0);
    let (mut unlimited, mut limited) =
        (WatchClient::open(api, "heartbeat=500ms", None), WatchClient::open(cluster.api(2), "", None));
    wait_event(&mut unlimited, |event| event.data["stale"] == false && event.data["staleness_ms"].is_u64());
    let [watch, long_poll] = ["/v1/watch", "/v1/kv/k?wait=5m"].map(|target| {
        std::thread::spawn(move || {
            api.send(Method::GET, target, &[("mangrove-majority", "required")], "").unwrap()
        })
    });
    wait_until("all are open", WAIT_TIMEOUT, || {
        (api.metric("mangrove_watches") > 2.0).then_some(()).ok_or(String::new())
    });
    cluster.nodes[1].kill9();
    assert!(watch.join().unwrap().text().contains("event: cut"));
    assert_eq!(long_poll.join().unwrap().header("mangrove-majority"), Some("unreachable"));
    wait_event(&mut unlimited, |event| {
        event.data["stale"] == true && event.data["staleness_ms"].as_u64() > Some(5_000)
    });
    assert_eq!(limited.next_event().unwrap().name, "cut");
}

#[test]
fn node_that_leaves_its_balancer_ends_earlier_watches_but_serves_new_ones() {
    let mut cluster = Cluster::start_for_faults(2, &[FAST_REPAIR, &["--ready-isolated=off"]].concat());
    let mut watch = WatchClient::open(cluster.api(0), "heartbeat=1s", None);
    cluster.nodes[1].kill9();
    assert!((0..120).any(|_| watch.next_event().unwrap().name == "cut"));
    let mut watch = WatchClient::open(cluster.api(0), "heartbeat=1s", None);
    assert!((0..2).all(|_| watch.next_event().unwrap().name == "heartbeat"));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn stalled_snapshots_leave_memory_for_other_watches() {
    let (cluster, mut copy) = (Cluster::start(1, &["--response-memory-max=32MiB"]), BTreeMap::new());
    let (api, value) = (cluster.api(0), "v".repeat(1 << 20));
    for number in 0..4 {
        api.put(&format!("large/{number}"), value.clone());
    }
    let mut healthy = WatchClient::open(api, QUERY, None);
    apply_until(&mut healthy, &mut copy, "synced -");
    // Each reader stops at its first value, until one gets nothing but heartbeats for three seconds.
    let mut stalled = Vec::new();
    assert!((0..64).any(|_| {
        let mut watch = WatchClient::open(api, "prefix=large/&initial=true&values=text&heartbeat=1s", None);
        watch.read_until("reset -");
        let lacks_memory = (0..3).all(|_| watch.next_event_or_heartbeat().unwrap().name.is_empty());
        stalled.push(watch);
        lacks_memory
    }));
    let _waiting = [(); 16].map(|()| WatchClient::open(api, "prefix=large/&initial=true&values=text", None));
    api.put("small", "v");
    WatchClient::open(api, "prefix=small&initial=true", None).read_until("synced -");
    api.put("k/1", value);
    apply_until(&mut healthy, &mut copy, "put k/1");
}

#[test]
fn events_without_metadata_have_only_the_key_and_the_value() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    api.put("k", "on");
    let formats = [
        ("text", r#"{"key":"k","text":"on"}"#),
        ("true", r#"{"key":"k","value":"b24="}"#),
        ("false", r#"{"key":"k"}"#),
    ];
    let mut watches = formats.map(|(values, expected)| {
        (WatchClient::open(api, &format!("initial=true&metadata=false&values={values}"), None), expected)
    });
    // The first event is part of the snapshot, and the second is a change.
    for _ in 0..2 {
        for (watch, expected) in &mut watches {
            wait_event(watch, |event| event.data == expected.parse::<serde_json::Value>().unwrap());
        }
        api.put("k", "on");
    }
}
