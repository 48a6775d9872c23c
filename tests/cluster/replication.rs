//! Tests that writes reach all nodes unchanged, both by rumors and by anti-entropy.

use std::thread;
use std::time::Duration;

use crate::support::{
    Api, Cluster, FAST_REPAIR, Input, WAIT_TIMEOUT, percent_encode, random_bytes, real_files, wait_until,
};
use hyper::Method;
use jiff::Timestamp;

/// The number of concurrent clients.
const CLIENTS: usize = 4;

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn thousand_real_files_replicate_byte_for_byte() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let files = real_files(1_000);
    let started_at = Timestamp::now();
    for_each_concurrently(&files, |file| drop(cluster.api(0).put(&file.key, file.value.clone())));
    let root = cluster.wait_equal_roots();
    for api in [cluster.api(1), cluster.api(2)] {
        for_each_concurrently(&files, |file| {
            let actual = api.get_value(&file.key);
            assert!(actual.as_ref() == Some(&file.value), "{} at {}: {actual:?}", file.key, api.address);
        });
        assert_listed(api, &files);
    }
    // The nodes also verify that they are in sync, and doing so leaves the root unchanged.
    assert_eq!(cluster.wait_in_sync(started_at), root);
    let view = cluster.nodes[1].view();
    assert_eq!((view.keys, view.tombstones), (1_000, 0));
}

fn assert_listed(api: Api, files: &[Input]) {
    let mut expected: Vec<&str> = files.iter().map(|file| file.key.as_str()).collect();
    let mut listed_keys = api.list_keys("");
    assert_eq!(listed_keys.len(), expected.len());
    // The listing is ordered by the raw bytes of the keys, which can differ from their percent-encoded order.
    listed_keys.sort_unstable();
    expected.sort_unstable();
    assert_eq!(listed_keys, expected);
}

/// Calls `action` for each input, from several threads.
fn for_each_concurrently<T: Sync>(inputs: &[T], action: impl Fn(&T) + Sync) {
    let action = &action;
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || inputs.iter().skip(client).step_by(CLIENTS).for_each(action));
        }
    });
}

#[test]
fn converges_with_anti_entropy_only() {
    let cluster = assert_converges(&[
        "--rumors",
        "off",
        "--consistency",
        "local",
        "--repair-interval",
        "100ms",
        "--forget-deletes",
        "on",
    ]);
    // A tombstone is collected once every member is known to have it.
    wait_until("tombstones are collected", Duration::from_secs(90), || {
        let views = cluster.apis().iter().map(|api| api.view()).collect::<Result<Vec<_>, _>>()?;
        match views.iter().all(|view| view.tombstones == 0) {
            true => Ok(()),
            false => Err(views.iter().map(|view| view.summary() + "\n").collect::<String>()),
        }
    });
    cluster.wait_equal_roots();
    cluster.assert_everywhere("k/1", None);
}

#[test]
fn converges_with_rumors_only() {
    assert_converges(&["--anti-entropy", "off", "--consistency", "local"]);
}

/// The write's rumor waits for a flush, but the goodbye datagram does not and can overtake it.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn write_just_before_clean_stop_is_replicated() {
    let mut cluster = Cluster::start(3, &["--durability", "interval"]);
    cluster.wait_in_sync(jiff::Timestamp::now());
    let value = "v".repeat(100_000);
    cluster.api(2).put("last", value.clone());
    cluster.nodes[2].stop();
    cluster.wait_everywhere("last", Some(&value));
}

#[test]
fn clean_stop_completes_the_quorum_writes_that_it_has_accepted() {
    let mut cluster = Cluster::start(2, &["--transport-delay=200ms"]);
    let api = cluster.api(0);
    let batch = r#"{"operations":[{"op":"put","key":"batch","text":"v"}]}"#;
    let requests = [(Method::PUT, "/v1/kv/single?w=all", "1"), (Method::POST, "/v1/batch?w=all", batch)];
    let clients = requests.map(|(method, target, body)| {
        thread::spawn(move || {
            api.send(method, target, &[("content-type", "application/json")], body).unwrap()
        })
    });
    wait_until("the member has accepted both writes", WAIT_TIMEOUT, || {
        let keys = api.list_keys("");
        if keys.len() == 2 { Ok(()) } else { Err(format!("{keys:?}")) }
    });
    cluster.nodes[0].stop();
    for response in clients.map(|client| client.join().unwrap()) {
        assert!(response.is_success() && !response.text().contains("too-few-copies"), "{}", response.text());
    }
    assert_eq!(cluster.api(1).list_keys(""), ["batch", "single"]);
}

/// Writes, overwrites and deletes keys through all nodes, and asserts that every node has the final state.
fn assert_converges(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(3, flags);
    let numbers: Vec<usize> = (0..300).collect();
    for_each_concurrently(&numbers, |number| {
        drop(cluster.api(number % 3).put(&format!("k/{number}"), "first"))
    });
    cluster.wait_equal_roots();
    for_each_concurrently(&numbers, |number| match number % 3 {
        0 => drop(cluster.api((number + 1) % 3).put(&format!("k/{number}"), format!("second {number}"))),
        1 => drop(cluster.api((number + 2) % 3).delete(&format!("k/{number}"))),
        _ => {}
    });
    cluster.wait_equal_roots();
    for number in &numbers {
        let expected = match number % 3 {
            0 => Some(format!("second {number}")),
            1 => None,
            _ => Some("first".to_owned()),
        };
        cluster.wait_everywhere(&format!("k/{number}"), expected.as_deref());
    }
    let view = cluster.nodes[2].view();
    assert!(view.keys == 200 && view.tombstones <= 100, "{}", view.summary());
    cluster
}

#[test]
fn replicates_maximum_size_value_and_rejects_larger() {
    assert_value_size_limit(FAST_REPAIR, 1 << 20);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn replicates_16_mib_values_when_configured() {
    assert_value_size_limit(&["--repair-interval", "200ms", "--value-bytes-max", "16MiB"], 16 << 20);
}

fn assert_value_size_limit(flags: &[&str], bytes: usize) {
    let mut cluster = Cluster::start(3, flags);
    let value = random_bytes(1, bytes);
    // The second value is written while n3 is down, so that a repair session has to transfer it.
    cluster.api(0).put("pushed", value.clone());
    cluster.nodes[2].stop();
    cluster.api(1).put("repaired", [&value[1..], &[7]].concat());
    let rejection = cluster.api(1).try_put("refused", [&value[..], &[7]].concat()).unwrap();
    assert_eq!((rejection.status, rejection.problem_type().as_deref()), (413, Some("value-too-large")));
    cluster.nodes[2].start_and_wait();
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        assert!(api.get_value("pushed").as_ref() == Some(&value), "pushed, at {}", api.address);
        let repaired = api.get_value("repaired").unwrap();
        assert!(
            repaired[..bytes - 1] == value[1..] && repaired[bytes - 1] == 7,
            "repaired, at {}",
            api.address
        );
        assert_eq!(api.get_value("refused"), None);
    }
}

#[test]
fn binary_keys_and_content_types_replicate_unchanged() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let all_bytes: Vec<u8> = (0..=255).collect();
    let longest = "k".repeat(1_024);
    let keys =
        [percent_encode(&all_bytes), percent_encode("ä ö/ü?#&=+%25".as_bytes()), "a//b/".to_owned(), longest];
    for (number, key) in keys.iter().enumerate() {
        let headers = [("content-type", "text/x-number; charset=utf-8")];
        let target = format!("/v1/kv/{key}");
        let response =
            cluster.api(number % 3).send(hyper::Method::PUT, &target, &headers, number.to_string());
        assert_eq!(response.unwrap().status, 201, "{key}");
    }
    cluster.api(0).put("empty", "");
    cluster.wait_equal_roots();
    let etags = |api: Api| -> Vec<String> {
        keys.iter().map(|key| api.get(key).header("etag").unwrap().to_owned()).collect()
    };
    for api in cluster.apis() {
        for (number, key) in keys.iter().enumerate() {
            let response = api.get(key);
            assert_eq!((response.status, response.text()), (200, number.to_string()), "{key}");
            assert_eq!(response.header("content-type"), Some("text/x-number; charset=utf-8"));
            assert_eq!(response.header("mangrove-siblings"), Some("1"));
        }
        assert_eq!(api.get_value("empty"), Some(Vec::new()));
        assert_eq!(etags(api), etags(cluster.api(0)));
        assert_eq!(api.list_keys("").len(), 5);
    }
}

#[test]
fn cluster_view_has_expected_fields() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let started_at = Timestamp::now();
    cluster.api(0).put("a", "1");
    cluster.wait_in_sync(started_at);
    let view = cluster.api(0).fetch("/v1/cluster").unwrap().json();
    let is_hex = |value: &serde_json::Value| {
        value.as_str().is_some_and(|text| text.len() >= 16 && text.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    assert!(is_hex(&view["cluster"]) && is_hex(&view["root"]) && is_hex(&view["node"]["id"]), "{view:#}");
    assert_eq!(view["node"]["name"], "n1");
    assert_eq!(view["node"]["http"], cluster.nodes[0].http.to_string());
    assert_eq!(view["node"]["gossip"], cluster.nodes[0].gossip.to_string());
    assert!(view["node"]["version"].is_string() && view["keys"] == 1 && view["tombstones"] == 0);
    let members = view["members"].as_array().unwrap();
    let mut names: Vec<&str> = members.iter().map(|member| member["name"].as_str().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, ["n1", "n2", "n3"]);
    for member in members {
        assert!(is_hex(&member["id"]) && member["liveness"] == "alive", "{view:#}");
        let fields = member.as_object().unwrap();
        for name in ["root", "last_identical", "repair"] {
            assert!(fields.contains_key(name), "no {name} in {view:#}");
        }
        if member["name"] != "n1" {
            let last: Timestamp = member["last_identical"].as_str().unwrap().parse().unwrap();
            assert!(last > started_at && last <= Timestamp::now(), "{view:#}");
        }
    }
}
