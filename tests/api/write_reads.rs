//! Tests that a write acts on the values that other members have confirmed.

use std::thread;

use hyper::Method;
use serde_json::json;

use super::quorum::NO_AUTO_REPLICATION;
use crate::support::{Api, Cluster, Node, Response, WAIT_TIMEOUT, wait_until};

#[track_caller]
fn send(api: Api, method: Method, target: &str, body: &str) -> Response {
    api.send(method, target, &[("content-type", "application/json")], body.to_owned()).unwrap()
}

/// Returns two members, of which only the first has `value` under each key.
fn cluster_with_lagging_member(keys: &[&str], value: &str) -> Cluster {
    let cluster = Cluster::start(2, NO_AUTO_REPLICATION);
    for key in keys {
        assert_eq!(send(cluster.api(0), Method::PUT, &format!("/v1/kv/{key}?w=1"), value).status, 201);
        assert_eq!(cluster.api(1).get_text(key), None);
    }
    cluster
}

#[test]
fn quorum_write_replaces_a_value_that_its_member_lacks() {
    for value in ["small".to_owned(), "large".repeat(100_000)] {
        let cluster = cluster_with_lagging_member(&["deleted", "replaced", "unread"], &value);
        let lagging = cluster.api(1);
        assert_eq!(send(lagging, Method::DELETE, "/v1/kv/deleted?w=quorum", "").status, 204);
        cluster.assert_everywhere("deleted", None);
        let replaced = send(lagging, Method::PUT, "/v1/kv/replaced?w=all", "new");
        assert_eq!((replaced.status, replaced.header("mangrove-siblings")), (204, Some("1")));
        assert_eq!(cluster.api(0).get("replaced").header("mangrove-siblings"), Some("1"));

        assert_eq!(send(lagging, Method::PUT, "/v1/kv/unread?w=all&r=1", "new").status, 201);
        assert_eq!(cluster.api(0).get("unread").header("mangrove-siblings"), Some("2"));
    }
}

#[test]
fn increments_conditions_and_batches_read_first() {
    let cluster = cluster_with_lagging_member(&["number", "taken", "batched"], "41");
    let lagging = cluster.api(1);
    assert_eq!(send(lagging, Method::PATCH, "/v1/kv/number?incr=1&w=2", "").text(), "42");
    let creation = lagging.send(Method::PUT, "/v1/kv/taken?w=2", &[("if-none-match", "*")], "mine").unwrap();
    assert_eq!(creation.status, 412);
    let batch = json!({"operations": [{"op": "delete", "key": "batched"}]});
    assert_eq!(send(lagging, Method::POST, "/v1/batch?w=2", &batch.to_string()).status, 200);
    cluster.assert_everywhere("batched", None);
}

#[test]
fn write_whose_read_fails_stores_nothing() {
    let cluster = Cluster::start(2, NO_AUTO_REPLICATION);
    cluster.nodes[1].pause();
    let response = send(cluster.api(0), Method::PUT, "/v1/kv/k?w=2&timeout=100ms", "v");
    cluster.nodes[1].resume();
    assert_eq!(response.status, 503);
    // On a slow machine, the member may already count as down.
    assert!(matches!(response.problem_type().as_deref(), Some("too-few-answers" | "too-few-members")));
    cluster.assert_everywhere("k", None);
}

#[test]
fn prefix_delete_removes_the_keys_that_its_member_lacks() {
    let cluster = cluster_with_lagging_member(&["kept"], "v");
    // The keys fill several pages of the listing.
    let puts = (0..5_000).map(|number| json!({"op": "put", "key": format!("log/{number}"), "text": "v"}));
    for operations in Vec::from_iter(puts).chunks(1_000) {
        let batch = json!({ "operations": operations }).to_string();
        assert_eq!(send(cluster.api(0), Method::POST, "/v1/batch?w=1", &batch).status, 200);
    }
    let mut start = "log/".to_owned();
    loop {
        let outcome =
            send(cluster.api(1), Method::DELETE, &format!("/v1/kv?prefix=log/&start={start}&w=2"), "");
        assert_eq!(outcome.status, 200, "{}", outcome.text());
        let Some(next) = outcome.json()["next"].as_str().map(str::to_owned) else { break };
        start = next;
    }
    assert_eq!(cluster.api(0).list_keys(""), ["kept"]);
    assert_eq!(cluster.api(1).get_text("kept"), None);
}

#[test]
fn clean_stop_completes_a_write_that_is_still_reading() {
    let mut cluster = Cluster::start(4, NO_AUTO_REPLICATION);
    let api = cluster.api(0);
    cluster.api(1).put("k?w=1", "old");
    cluster.nodes[2..].iter().for_each(Node::pause);
    let client = thread::spawn(move || send(api, Method::PUT, "/v1/kv/k?w=quorum&timeout=20s", "new"));
    wait_until("the read has fetched the old value", WAIT_TIMEOUT, || api.get_text("k").ok_or("none".into()));
    cluster.nodes[0].terminate();
    wait_until("the member refuses new writes", WAIT_TIMEOUT, || {
        match api.send(Method::PUT, "/v1/kv/other?w=1", &[], "v") {
            Ok(response) if response.is_success() => Err("it has accepted one".into()),
            _ => Ok(()),
        }
    });
    cluster.nodes[2..].iter().for_each(Node::resume);
    assert_eq!(client.join().unwrap().status, 204);
    assert!(cluster.nodes[0].wait_exit().success());
    assert_eq!(cluster.api(1).get_text("k?r=quorum").as_deref(), Some("new"));
}
