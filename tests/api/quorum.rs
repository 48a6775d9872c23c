//! Tests of quorum reads and writes, conditional requests and read-your-writes on three-node clusters.

use std::thread;
use std::time::Duration;

use crate::support::{Api, Cluster, FAST_REPAIR, Response, assert_fails, parse_json, run_cli};
use hyper::Method;
use serde_json::{Value, json};

/// Disables background replication, so that data only moves between nodes as part of a client request.
pub(super) const NO_AUTO_REPLICATION: &[&str] =
    &["--rumors", "off", "--anti-entropy", "off", "--consistency", "local", "--allow-drills"];

#[track_caller]
fn send(api: Api, method: Method, target: &str, headers: &[(&str, &str)], body: &str) -> Response {
    api.send(method, target, headers, body.to_owned()).unwrap()
}

#[track_caller]
fn get(api: Api, key: &str) -> Response {
    send(api, Method::GET, &format!("/v1/kv/{key}"), &[], "")
}

#[track_caller]
fn put(api: Api, target: &str, value: &str) -> Response {
    send(api, Method::PUT, target, &[], value)
}

#[track_caller]
fn assert_problem(response: &Response, status: u16, problem_type: &str) {
    assert_eq!(
        (response.status, response.problem_type().as_deref()),
        (status, Some(problem_type)),
        "{}",
        response.text()
    );
}

#[test]
fn write_is_durable_on_requested_number_of_members() {
    // A write with `w` is flushed on each replica, even if plain writes are acknowledged from memory.
    let flags = [NO_AUTO_REPLICATION, &["--durability", "interval"]].concat();
    let mut cluster = Cluster::start(3, &flags);
    assert_eq!(put(cluster.api(0), "/v1/kv/alone", "v").status, 201);
    assert_eq!(put(cluster.api(0), "/v1/kv/all?w=all", "v").status, 201);
    cluster.assert_everywhere("all", Some("v"));
    assert_eq!(cluster.api(1).get_text("alone"), None);
    let deletion = send(cluster.api(1), Method::DELETE, "/v1/kv/all?w=3", &[], "");
    assert_eq!(deletion.status, 204);
    cluster.assert_everywhere("all", None);
    let too_many = put(cluster.api(0), "/v1/kv/k?w=4", "v");
    assert_problem(&too_many, 409, "not-so-many-members");
    assert!(too_many.text().contains("the cluster has 3."), "{}", too_many.text());

    // The write survives a crash of every member that acknowledged it.
    assert_eq!(put(cluster.api(0), "/v1/kv/kept?w=all", "v").status, 201);
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
    cluster.start_all();
    cluster.assert_everywhere("kept", Some("v"));

    cluster.nodes[2].stop();
    cluster.nodes[0].wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    let rejection = cluster.api(0).send(Method::PUT, "/v1/kv/refused?w=all", &[], "v").unwrap();
    assert_problem(&rejection, 503, "too-few-members");
    assert_eq!(rejection.header("retry-after"), Some("1"));
    assert_eq!(cluster.api(0).get_text("refused"), None, "a rejected write must not be stored");
    assert_problem(&cluster.api(0).get("kept?r=all"), 503, "too-few-members");
    assert_eq!(put(cluster.api(0), "/v1/kv/most?w=quorum", "v").status, 201);
    cluster.assert_everywhere("most", Some("v"));
    assert_eq!(get(cluster.api(1), "most?r=quorum").text(), "v");
}

#[test]
fn write_that_misses_quorum_still_replicates_later() {
    let flags = [FAST_REPAIR, &["--allow-drills"]].concat();
    let cluster = Cluster::start(3, &flags);
    let api3 = cluster.api(2);
    // The patient failure detector still takes the peers for alive.
    api3.isolate("10m");
    let read_response = get(api3, "k?r=2&timeout=300ms");
    let write_response = put(api3, "/v1/kv/k?w=2&r=1&timeout=500ms", "v");
    assert_problem(&write_response, 503, "too-few-copies");
    assert_eq!(
        (write_response.header("mangrove-copies"), write_response.header("retry-after")),
        (Some("1"), None)
    );
    assert_eq!(api3.get_text("k").as_deref(), Some("v"), "the write must not be rolled back");
    assert_problem(&read_response, 503, "too-few-answers");

    // Once the node knows that its peers are down, it rejects the write without storing it.
    cluster.nodes[2].wait_view("the others down", |view| view.all_peers_are("down"));
    assert_fails(run_cli(api3, &["put", "none", "v", "--w", "quorum"]), 1, "only 1 of 3 are reachable");
    assert_eq!((api3.get_text("none"), cluster.api(0).get_text("k")), (None, None));
    run_cli(cluster.api(0), &["drill", "isolate", "--node", "n3", "--for", "1s"]).expect_code(0);
    cluster.wait_everywhere("k", Some("v"));
}

#[test]
fn quorum_read_returns_latest_value_and_repairs_replicas() {
    let cluster = Cluster::start(3, NO_AUTO_REPLICATION);
    let [api1, api2, api3] = [cluster.api(0), cluster.api(1), cluster.api(2)];
    assert_eq!(put(api1, "/v1/kv/k?w=2", "v").status, 201);
    // The first write reached two or three members, but this one stays on n1.
    api1.put("k", "w");
    assert_ne!(api2.get_text("k").as_deref(), Some("w"));
    assert_eq!(get(api2, "k?r=all").text(), "w");
    assert_eq!((api2.get_text("k").as_deref(), api1.get_text("k").as_deref()), (Some("w"), Some("w")));
    cluster.wait_everywhere("k", Some("w"));

    // A quorum read also returns and repairs a delete, and HEAD behaves like GET.
    api3.delete("k");
    let not_found = send(api1, Method::HEAD, "/v1/kv/k?r=all", &[], "");
    assert_eq!((not_found.status, not_found.header("mangrove-siblings")), (404, Some("0")));
    cluster.wait_everywhere("k", None);
}

/// The quorum of a read may include a member that has not received the acknowledged write yet.
#[test]
fn quorum_read_is_never_older_than_acknowledged_quorum_write() {
    let cluster = Cluster::start(3, NO_AUTO_REPLICATION);
    let apis = cluster.apis();
    thread::scope(|scope| {
        for client in 0..3 {
            let apis = &apis;
            scope.spawn(move || {
                let mut context_token: Option<String> = None;
                for round in 0..60 {
                    let (writer, reader) = (apis[(client + round) % 3], apis[(client + 2 * round + 1) % 3]);
                    let headers: Vec<_> = context_token
                        .iter()
                        .map(|context_token| ("mangrove-context", context_token.as_str()))
                        .collect();
                    let target = format!("/v1/kv/k{client}?w=quorum");
                    let written = send(writer, Method::PUT, &target, &headers, &round.to_string());
                    assert_eq!(written.status / 100, 2, "{}", written.text());
                    for _ in 0..3 {
                        let read = get(reader, &format!("k{client}?r=quorum"));
                        assert_eq!((read.status, read.text()), (200, round.to_string()));
                        context_token = read.header("mangrove-context").map(str::to_owned);
                    }
                }
            });
        }
    });
}

#[test]
fn batch_is_durable_on_requested_number_of_members() {
    let flags = [NO_AUTO_REPLICATION, &["--durability", "interval"]].concat();
    let mut cluster = Cluster::start(3, &flags);
    let headers = [("content-type", "application/json")];
    let body = |operations: &[Value]| json!({ "operations": operations }).to_string();
    let batch = |api: Api, query: &str, operations: &[Value]| {
        api.send(Method::POST, &format!("/v1/batch{query}"), &headers, body(operations)).unwrap()
    };
    let results = |response: &Response| response.json()["results"].as_array().unwrap().clone();
    let mut operations: Vec<Value> =
        (0..1_000).map(|n| json!({"op": "put", "key": format!("k{n}"), "text": n.to_string()})).collect();
    operations.push(json!({"op": "put", "key": "k7", "text": "again", "if_match": "*"}));
    operations.push(json!({"op": "put", "key": "k8", "text": "never", "if_none_match": "*"}));
    operations.push(json!({"op": "delete", "key": "k9"}));
    operations.push(json!({"op": "delete", "key": "none"}));
    let outcomes = results(&send(
        cluster.api(0),
        Method::POST,
        "/v1/batch?w=all&timeout=20s",
        &headers,
        &body(&operations),
    ));
    assert!(outcomes[..1_000].iter().all(|result| result["status"] == 201));
    let statuses: Vec<&Value> = outcomes[1_000..].iter().map(|result| &result["status"]).collect();
    assert_eq!(statuses, [204, 412, 204, 204]);
    assert_eq!(outcomes[1_001]["etag"], outcomes[8]["etag"]);
    // The batch survives a crash of every member that acknowledged it.
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
    cluster.start_all();
    for (key, value) in [("k0", Some("0")), ("k999", Some("999")), ("k7", Some("again")), ("k9", None)] {
        cluster.assert_everywhere(key, value);
    }

    let api3 = cluster.api(2);
    let two_operations =
        [json!({"op": "put", "key": "k0", "text": "alone"}), json!({"op": "get", "key": "k1", "text": true})];
    api3.isolate("10m");
    let write_response = batch(api3, "?w=2&r=1&timeout=500ms", &two_operations);
    let batch_results = results(&write_response);
    assert_eq!(
        (&batch_results[0]["status"], &batch_results[0]["copies"]),
        (&json!(503), &json!(1)),
        "{}",
        batch_results[0]
    );
    assert_eq!((&batch_results[1]["status"], &batch_results[1]["text"]), (&json!(200), &json!("1")));
    assert_eq!(api3.get_text("k0").as_deref(), Some("alone"), "the write must not be rolled back");
    cluster.nodes[2].wait_view("the others down", |view| view.all_peers_are("down"));
    assert_problem(
        &batch(api3, "?w=quorum", &[json!({"op": "delete", "key": "k0"})]),
        503,
        "too-few-members",
    );
    assert_eq!(api3.get_text("k0").as_deref(), Some("alone"), "a rejected batch must have no effect");
}

#[test]
fn context_token_gives_read_your_writes_on_any_node() {
    let cluster = Cluster::start(3, NO_AUTO_REPLICATION);
    let [api1, api2, api3] = [cluster.api(0), cluster.api(1), cluster.api(2)];
    let read = |api: Api, context_token: &str, query: &str| {
        send(api, Method::GET, &format!("/v1/kv/k{query}"), &[("mangrove-context", context_token)], "")
    };
    let context_of = |response: &Response| response.header("mangrove-context").unwrap().to_owned();
    let mut written = api1.put("k", "1");
    for round in 2..20 {
        let (writer, reader) = if round % 2 == 0 { (api2, api3) } else { (api3, api1) };
        assert_eq!(read(writer, &context_of(&written), "").text(), (round - 1).to_string());
        written = writer.put_with_context("k", &round.to_string(), &context_of(&written));
        assert_eq!(written.header("mangrove-siblings"), Some("1"));
        assert_eq!(read(reader, &context_of(&written), "").text(), round.to_string());
    }
    // The guarantee also covers deletes, where neither node has a value.
    let headers = [("mangrove-context", context_of(&written))];
    let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
    let deletion = send(api2, Method::DELETE, "/v1/kv/k", &headers, "");
    assert_eq!(read(api1, &context_of(&deletion), "").status, 404);

    // A late response to a read triggers read repair with the entry that the coordinator has at that time,
    // which must not be the next write. Reading with `r=all` first brings every member up to date.
    assert_eq!(read(api1, &context_of(&deletion), "?r=all").status, 404);
    cluster.wait_everywhere("k", None);

    // If no member that has the write is reachable, the read fails instead of returning an older value.
    let last_write = api1.put("k", "last");
    run_cli(api1, &["drill", "isolate", "--node", "n1", "--for", "10m"]).expect_code(0);
    let not_yet_visible = read(api2, &context_of(&last_write), "?timeout=300ms");
    assert_problem(&not_yet_visible, 503, "not-seen-yet");
    assert_eq!(not_yet_visible.header("retry-after"), Some("1"));
    let awaited_context = context_of(&last_write);
    let blocked_read = thread::spawn(move || read(api2, &awaited_context, "?timeout=20s"));
    run_cli(api1, &["drill", "isolate", "--node", "n1", "--for", "1s"]).expect_code(0);
    assert_eq!(blocked_read.join().unwrap().text(), "last");

    let foreign_context = context_of(&api1.put("other", "v"));
    assert_problem(&read(api1, &foreign_context, ""), 400, "bad-context");
    assert_problem(&read(api1, "forged", ""), 400, "bad-context");
    let output = run_cli(
        api3,
        &["get", "k", "--context", &context_of(&last_write), "--r", "quorum", "--timeout", "20s"],
    );
    assert_eq!(output.expect_code(0).stdout_text(), "last");
}

#[test]
fn preconditions_are_checked_atomically_with_write() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let api1 = cluster.api(0);
    let conditional = |api: Api, method: Method, name: &str, etag: &str| {
        send(api, method, "/v1/kv/k", &[(name, etag)], "v")
    };
    // Exactly one of many concurrent attempts to create the key succeeds.
    let clients =
        (0..16).map(|_| thread::spawn(move || conditional(api1, Method::PUT, "if-none-match", "*")));
    let responses: Vec<Response> =
        clients.collect::<Vec<_>>().into_iter().map(|client| client.join().unwrap()).collect();
    let count = |status| responses.iter().filter(|response| response.status == status).count();
    assert_eq!((count(201), count(412)), (1, 15));
    let first_etag =
        responses.iter().find(|response| response.status == 201).unwrap().header("etag").unwrap();
    for rejection in responses.iter().filter(|response| response.status == 412) {
        assert_eq!(
            (rejection.problem_type().as_deref(), rejection.header("etag")),
            (Some("condition-failed"), Some(first_etag))
        );
    }

    // An ETag is valid on every node that has the value.
    cluster.wait_everywhere("k", Some("v"));
    let updated = conditional(cluster.api(1), Method::PUT, "if-match", first_etag);
    assert_eq!(updated.status, 204);
    let second_etag = updated.header("etag").unwrap();
    let stale = conditional(cluster.api(1), Method::DELETE, "if-match", first_etag);
    assert_eq!((stale.status, stale.header("etag")), (412, Some(second_etag)));
    let etag = second_etag.trim_matches('"');
    let api2 = cluster.api(1);
    assert_fails(
        run_cli(api2, &["put", "k", "w", "--if-match", "another"]),
        1,
        "does not satisfy the condition",
    );
    assert_fails(
        run_cli(api2, &["put", "k", "w", "--if-none-match", "*"]),
        1,
        "does not satisfy the condition",
    );
    let written = parse_json(
        &run_cli(api2, &["put", "k", "w", "--if-match", etag, "--w", "all", "--json"]).expect_code(0),
    );
    cluster.assert_everywhere("k", Some("w"));
    let etag = written["etag"].as_str().unwrap();
    run_cli(cluster.api(2), &["delete", "k", "--if-match", etag, "--w", "quorum"]).expect_code(0);
    assert_fails(run_cli(cluster.api(2), &["delete", "k", "--if-match", "*"]), 1, "There is no value");

    // `If-Match` must list the latest sibling, and replaces all that it lists.
    send(api1, Method::PUT, "/v1/kv/s?add=true", &[], "a");
    send(api1, Method::PUT, "/v1/kv/s?add=true", &[], "b");
    let document = api1.get("s?siblings=true").json();
    let etags: Vec<String> = document["siblings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|sibling| format!("\"{}\"", sibling["etag"].as_str().unwrap()))
        .collect();
    let put_if_match = |etags: &str| send(api1, Method::PUT, "/v1/kv/s", &[("if-match", etags)], "both");
    let rejection = put_if_match(&etags[1]);
    assert_problem(&rejection, 412, "condition-failed");
    assert!(rejection.text().contains("2 siblings"), "{}", rejection.text());
    assert_eq!(put_if_match(&etags.join(", ")).header("mangrove-siblings"), Some("1"));
}

#[test]
fn repeated_prefix_delete_waits_for_earlier_tombstones() {
    let mut cluster = Cluster::start(2, NO_AUTO_REPLICATION);
    let (near, far) = (cluster.api(0), cluster.api(1));
    for key in ["k/1", "k/2", "k/3", "other"] {
        put(near, &format!("/v1/kv/{key}?w=all"), "v");
    }
    // This leaves the same state as a timeout does: the tombstones are on one member.
    assert_eq!(send(near, Method::DELETE, "/v1/kv?all=true", &[], "").json()["keys"], 4);
    cluster.nodes[0].kill9();
    cluster.start_all();

    let repeat = |range: &str| {
        let target = format!("/v1/kv?{range}&w=all&timeout=20s");
        let response = send(near, Method::DELETE, &target, &[], "").json();
        assert_eq!(response, json!({"keys": 0, "dry_run": false, "next": null}));
        far.list_keys("")
    };
    assert_eq!(repeat("prefix=k/&start=k/2&end=k/3"), ["k/1", "k/3", "other"]);
    let command = ["delete", "--prefix=k/3", "--yes", "--w=all", "--timeout=20s"];
    crate::support::run_cli(near, &command).expect_code(0);
    assert_eq!(far.list_keys(""), ["k/1", "other"]);
    assert_eq!(repeat("prefix=k/"), ["other"]);

    cluster.nodes[1].pause();
    let unconfirmed = near.send(Method::DELETE, "/v1/kv?prefix=o&w=all&timeout=100ms", &[], "").unwrap();
    cluster.nodes[1].resume();
    assert!(!unconfirmed.is_success(), "{}", unconfirmed.text());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn batch_prefix_delete_and_undo_need_no_response_for_each_key() {
    const KEYS: u64 = 2_500;
    let cluster = Cluster::start(2, &[NO_AUTO_REPLICATION, &["--transport-delay", "100ms"]].concat());
    let (near, far) = (cluster.api(0), cluster.api(1));
    put(near, "/v1/kv/other?w=all", "v");
    let bytes_before = near.metric("mangrove_peer_received_bytes_total");
    let operations: Vec<_> =
        (0..KEYS).map(|number| json!({"op": "put", "key": format!("k/{number}"), "value": "dg=="})).collect();
    let (headers, body) =
        ([("content-type", "application/json")], json!({"operations": operations}).to_string());
    let response = send(near, Method::POST, "/v1/batch?w=all&timeout=20s", &headers, &body).json();
    assert_eq!(response["results"].as_array().unwrap().iter().find(|result| result["status"] != 201), None);
    assert_eq!(far.view().unwrap().keys, KEYS + 1);

    let deleted = send(near, Method::DELETE, "/v1/kv?prefix=k/&w=all&r=1&timeout=20s", &[], "").json();
    // A busy machine may end the delete early.
    let remaining = near.view().unwrap().keys;
    assert!(remaining < KEYS && far.view().unwrap().keys == remaining, "{deleted}");

    run_cli(near, &["undo", deleted["undo"]["id"].as_str().unwrap(), "--yes"]).expect_code(0);
    assert_eq!(far.view().unwrap().keys, KEYS + 1);
    // The response for a single key takes at least 13 bytes.
    let bytes_per_key = (near.metric("mangrove_peer_received_bytes_total") - bytes_before) / KEYS as f64;
    assert!(bytes_per_key < 13.0, "{bytes_per_key}");
}

/// The other tests rely on this when a busy machine delays a node.
#[test]
fn test_cluster_outlasts_a_stall_beyond_the_normal_timeouts() {
    let cluster = Cluster::start(2, &[]);
    let api = cluster.api(0);
    api.put("before?w=all", "v");
    cluster.nodes[1].pause();
    let write = thread::spawn(move || put(api, "/v1/kv/during?w=all", "v"));
    // A quorum normally times out after five seconds, and a silent member is down by then.
    thread::sleep(Duration::from_secs(7));
    let view = cluster.nodes[0].view();
    cluster.nodes[1].resume();
    assert!(!view.all_peers_are("down"), "{}", view.summary());
    assert_eq!(write.join().unwrap().status, 201);
}
