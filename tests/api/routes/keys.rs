//! Checks the routes that read, write, list and watch keys.

use hyper::Method;
use serde_json::json;

use super::{JSON, request, wait_until};
use crate::support::{Api, Cluster, Response, WAIT_TIMEOUT, WatchClient};

fn header(response: &Response, name: &str) -> String {
    response.header(name).unwrap_or_else(|| panic!("no {name}: {:?}", response.headers)).to_owned()
}

#[track_caller]
fn request_get(api: Api, target: &str, headers: &[(&str, &str)], status: u16) -> Response {
    request(api, Method::GET, target, headers, "", status)
}

pub fn put(cluster: &mut Cluster) {
    let [api1, api2, api3] = [0, 1, 2].map(|node| cluster.api(node));
    let target = "/v1/kv/put/a";
    let text_headers = [("content-type", "text/plain; charset=utf-8")];
    let created = request(api1, Method::PUT, &format!("{target}?w=all"), &text_headers, "1", 201);
    assert_eq!(created.header("mangrove-siblings"), Some("1"));
    let response = api3.get("put/a");
    assert_eq!((response.text().as_str(), response.header("content-type")), ("1", Some(text_headers[0].1)));
    assert_eq!(response.header("etag"), created.header("etag"));

    // Conditional writes work on a node that did not coordinate the original write.
    let etag = header(&created, "etag");
    let rejection = request(api2, Method::PUT, target, &[("if-none-match", "*")], "2", 412);
    assert_eq!(rejection.header("etag"), Some(etag.as_str()));
    let updated = request(api2, Method::PUT, &format!("{target}?w=quorum"), &[("if-match", &etag)], "2", 204);
    request(api2, Method::PUT, target, &[("if-match", &etag)], "3", 412);
    // A context token from one node is valid on every other node.
    let context_token = header(&updated, "mangrove-context");
    let overwritten = request(api3, Method::PUT, target, &[("mangrove-context", &context_token)], "4", 204);
    assert_eq!(overwritten.header("mangrove-siblings"), Some("1"));
    cluster.wait_everywhere("put/a", Some("4"));

    let expiring = request(api1, Method::PUT, "/v1/kv/put/brief?ttl=1h&w=all", &[], "v", 201);
    let expires = header(&expiring, "mangrove-expires");
    assert_eq!(api2.get("put/brief").header("mangrove-expires"), Some(expires.as_str()));
    request(api1, Method::PUT, "/v1/kv/put/brief?ttl=1500ms&w=all", &[], "v", 204);
    cluster.wait_everywhere("put/brief", None);

    // The `?key=` form supports keys that URL libraries would normalize away, such as `..`.
    request(api1, Method::PUT, "/v1/kv?key=..%2Fput&w=all", &[], "folded", 201);
    assert_eq!(request(api2, Method::GET, "/v1/kv?key=..%2Fput", &[], "", 200).text(), "folded");
    assert_eq!(request(api3, Method::HEAD, "/v1/kv?key=..%2Fput", &[], "", 200).text(), "");
    request(api3, Method::DELETE, "/v1/kv?key=..%2Fput&w=all", &[], "", 204);
    request(api1, Method::GET, "/v1/kv?key=..%2Fput", &[], "", 404);
}

/// Writes two concurrent values on different nodes, and waits until every node has both.
fn create_siblings(cluster: &Cluster, key: &str) {
    let first = request(cluster.api(0), Method::PUT, &format!("/v1/kv/{key}?w=all"), &[], "old", 201);
    let context_token = header(&first, "mangrove-context");
    cluster.api(0).put_with_context(key, "one", &context_token);
    cluster.api(2).put_with_context(key, "two", &context_token);
    for api in cluster.apis() {
        wait_until(format!("both values at {}", api.address), WAIT_TIMEOUT, || {
            let values = api.try_siblings(key)?.values;
            if values.len() == 2 { Ok(()) } else { Err(format!("{values:?}")) }
        });
    }
}

pub fn get(cluster: &mut Cluster) {
    create_siblings(cluster, "get/s");
    for api in cluster.apis() {
        let latest = request_get(api, "/v1/kv/get/s", &[], 200);
        assert_eq!((latest.text().as_str(), latest.header("mangrove-siblings")), ("two", Some("2")));
        let head = request(api, Method::HEAD, "/v1/kv/get/s", &[], "", 200);
        assert_eq!((head.body.len(), head.header("content-length")), (0, Some("3")));
        assert_eq!(head.header("etag"), latest.header("etag"));
        request_get(api, "/v1/kv/get/s", &[("if-none-match", &header(&latest, "etag"))], 304);

        let all_siblings = request_get(api, "/v1/kv/get/s?siblings=true", &[], 200);
        assert_eq!(
            (&all_siblings.json()["key"], &all_siblings.json()["siblings"][0]["value"]),
            (&"get/s".into(), &"dHdv".into())
        );
        assert_eq!(all_siblings.json()["siblings"][1]["value"], "b25l");
        let multipart = request_get(api, "/v1/kv/get/s?siblings=true", &[("accept", "multipart/mixed")], 200);
        let content_type = header(&multipart, "content-type");
        let boundary = content_type.strip_prefix("multipart/mixed; boundary=").unwrap();
        let text = multipart.text();
        let bodies: Vec<&str> =
            text.split(&format!("--{boundary}")).filter_map(|p| p.split("\r\n\r\n").nth(1)).collect();
        assert_eq!(bodies, ["two\r\n", "one\r\n"], "{text}");
        assert_eq!(multipart.header("mangrove-context"), all_siblings.header("mangrove-context"));
        let not_found = request_get(api, "/v1/kv/get/none?r=quorum", &[], 404);
        assert_eq!(not_found.problem_type().as_deref(), Some("key-not-found"));
    }
    // A client that has read both siblings replaces both. With the new context token, it reads its own write
    // on every node.
    let read_context = cluster.api(1).siblings("get/s").context.unwrap();
    let merged = cluster.api(1).put_with_context("get/s", "both", &read_context);
    let context_token = header(&merged, "mangrove-context");
    for api in cluster.apis() {
        let response = request_get(api, "/v1/kv/get/s", &[("mangrove-context", &context_token)], 200);
        assert_eq!((response.text().as_str(), response.header("mangrove-siblings")), ("both", Some("1")));
    }
}

pub fn delete(cluster: &mut Cluster) {
    create_siblings(cluster, "delete/s");
    request(cluster.api(1), Method::DELETE, "/v1/kv/delete/never", &[], "", 204);
    let deletion = request(cluster.api(1), Method::DELETE, "/v1/kv/delete/s?w=all", &[], "", 204);
    assert_eq!(deletion.header("mangrove-siblings"), Some("0"));
    cluster.assert_everywhere("delete/s", None);
}

pub fn patch(cluster: &mut Cluster) {
    for (api, expected) in cluster.apis().into_iter().zip(["2", "4", "6"]) {
        assert_eq!(request(api, Method::PATCH, "/v1/kv/patch/n?incr=2&w=all", &[], "", 200).text(), expected);
    }
    let extension = request(cluster.api(0), Method::PATCH, "/v1/kv/patch/n?ttl=1h&w=all", &[], "", 204);
    assert_eq!(header(&cluster.api(2).get("patch/n"), "etag"), header(&extension, "etag"));
}

pub fn list(cluster: &mut Cluster) {
    let keys = ["list/a", "list/b/1", "list/b/2", "list/c"];
    keys.iter().for_each(|key| {
        drop(request(cluster.api(0), Method::PUT, &format!("/v1/kv/{key}?w=all"), &[], key, 201))
    });
    let ndjson_headers = [("accept", "application/x-ndjson")];
    for api in cluster.apis() {
        let page = super::get_json(api, "/v1/kv?prefix=list/&limit=2&values=text");
        let item_field = |index: usize, field: &str| page["items"][index][field].clone();
        assert_eq!((item_field(0, "key"), item_field(1, "text")), (json!("list/a"), json!("list/b/1")));
        assert_eq!(page["next"], "list/b/2");
        let next_page = super::get_json(api, "/v1/kv?prefix=list/&start=list/b/2&keys=true");
        assert_eq!(next_page, json!({"items": [{"key": "list/b/2"}, {"key": "list/c"}], "next": null}));
        let reversed = super::get_json(api, "/v1/kv?prefix=list/&end=list/c&reverse=true&keys=true&limit=1");
        assert_eq!(reversed, json!({"items": [{"key": "list/b/2"}], "next": "list/b/2"}));
        let grouped = super::get_json(api, "/v1/kv?prefix=list/&delimiter=/&keys=true");
        assert_eq!(
            (&grouped["prefixes"], grouped["items"].as_array().unwrap().len()),
            (&json!(["list/b/"]), 2)
        );
        assert_eq!(super::get_json(api, "/v1/kv?prefix=list/&count=true"), json!({"count": 4}));
        let streamed =
            request_get(api, "/v1/kv?prefix=list/&keys=true&delimiter=/", &ndjson_headers, 200).text();
        let trailer = "{\"complete\":true,\"count\":3,\"next\":null}\n";
        let expected =
            format!("{{\"key\":\"list/a\"}}\n{{\"prefix\":\"list/b/\"}}\n{{\"key\":\"list/c\"}}\n{trailer}");
        assert_eq!(streamed, expected);
    }
}

pub fn delete_range(cluster: &mut Cluster) {
    for number in 0..5 {
        request(cluster.api(number % 3), Method::PUT, &format!("/v1/kv/range/{number}?w=all"), &[], "v", 201);
    }
    let delete = |query: &str| {
        request(cluster.api(1), Method::DELETE, &format!("/v1/kv?{query}"), &[], "", 200).json()
    };
    assert_eq!(delete("prefix=range/&dry_run=true"), json!({"keys": 5, "dry_run": true, "next": null}));
    cluster.assert_everywhere("range/0", Some("v"));
    let first = delete("prefix=range/&end=range/1");
    let undo = json!({"id": first["undo"]["id"].as_str().unwrap(), "seconds": 86_400, "unsaved": 0});
    assert_eq!(first, json!({"keys": 1, "dry_run": false, "next": null, "undo": undo}));
    assert_eq!(delete("prefix=range/&undo=false"), json!({"keys": 4, "dry_run": false, "next": null}));
    cluster.wait_everywhere("range/4", None);
}

pub fn batch(cluster: &mut Cluster) {
    let operations = [
        json!({"op": "put", "key": "batch/a", "text": "1", "content_type": "text/plain"}),
        json!({"op": "get", "key": "batch/a", "text": true}),
        json!({"op": "delete", "key": "batch/a"}),
        json!({"op": "get", "key": "batch/a"}),
        json!({"op": "put", "key": "batch/b", "value": "Mg=="}),
    ];
    let statuses = |results: &[serde_json::Value]| -> Vec<u64> {
        results.iter().map(|result| result["status"].as_u64().unwrap()).collect()
    };
    let document = json!({"operations": operations}).to_string();
    let response = request(cluster.api(0), Method::POST, "/v1/batch", &[JSON], &document, 200).json();
    let results = response["results"].as_array().unwrap();
    assert_eq!((statuses(results), &results[1]["text"]), (vec![201, 200, 204, 404, 201], &json!("1")));
    cluster.wait_everywhere("batch/b", Some("2"));

    let lines: String = operations.iter().map(|operation| format!("{operation}\n")).collect();
    let headers = [("content-type", "application/x-ndjson")];
    let response = request(cluster.api(1), Method::POST, "/v1/batch", &headers, &lines, 200).text();
    let results: Vec<serde_json::Value> =
        response.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(statuses(&results), [201, 200, 204, 404, 204]);
}

pub fn watch(cluster: &mut Cluster) {
    let [api1, api2, api3] = [0, 1, 2].map(|node| cluster.api(node));
    let mut watch = WatchClient::open(api1, "prefix=watch/&values=true", None);
    api2.put("watch/a", "v");
    let event = watch.next_event().unwrap();
    assert_eq!((event.summary(), &event.data["value"]), ("put watch/a".into(), &json!("dg==")));
    drop(watch);
    // A node can delete only values that it has received.
    cluster.wait_everywhere("watch/a", Some("v"));
    api3.delete("watch/a");
    cluster.wait_everywhere("watch/a", None);
    // The original node replays missed events to a client that reconnects. Any other node sends `reset`.
    assert_eq!(
        WatchClient::open(api1, "prefix=watch/", event.id.as_deref()).next_event().unwrap().summary(),
        "delete watch/a"
    );
    let resume_query = format!("prefix=watch/&last_event_id={}", event.id.unwrap());
    assert_eq!(WatchClient::open(api2, &resume_query, None).next_event().unwrap().name, "reset");
}

pub fn wait(cluster: &mut Cluster) {
    let [api1, api2, _] = [0, 1, 2].map(|node| cluster.api(node));
    let long_poll = std::thread::spawn(move || api1.fetch("/v1/kv/wait/a?wait=30s").unwrap());
    api2.put("wait/a", "v");
    let first = long_poll.join().unwrap();
    assert_eq!((first.status, first.text().as_str()), (200, "v"));
    let etag = header(&first, "etag");
    request_get(api1, "/v1/kv/wait/a?wait=50ms", &[("if-none-match", &etag)], 304);
}

pub fn usage(cluster: &mut Cluster) {
    let api = cluster.api(0);
    for key in ["usage/a/1", "usage/a/2", "usage/b"] {
        api.put(key, "v");
    }
    let page = api.fetch("/v1/usage?prefix=usage/&after=usage/a/1").unwrap().json();
    assert!(page["folders"][0]["prefix"] == "usage/a/" && page["folders"][0]["keys"] == 1, "{page}");
    assert!(page["direct"]["keys"] == 1 && page["next"].is_null(), "{page}");
}

pub fn discovery(cluster: &mut Cluster) {
    let api = cluster.api(0);
    let discover = || api.fetch("/v1/discovery/prometheus?prefix=targets/").unwrap().json();
    assert_eq!(discover(), serde_json::json!([]));
    api.put(
        "targets/web/a",
        r#"{"address":"https://[::1]:8443/x","app.version":2,"tags":[],"__address__":"\"x"}"#,
    );
    api.put("targets/web/b", "\u{feff}10.0.0.6:80\r\n");
    for (number, junk) in
        ["", "on", "{", "{}", "8080", ":80", "a:99999", "a:+1", "ftp://a:1", "http://u:p@a:1"]
            .into_iter()
            .enumerate()
    {
        api.put(&format!("targets/junk/{number}"), junk);
    }
    let expected = serde_json::json!([
        {"targets": ["[::1]:8443"], "labels": {
            "__scheme__": "https", "__meta_mangrove_key": "targets/web/a", "__meta_mangrove_service": "web",
            "__meta_mangrove_field_app_version": "2", "__meta_mangrove_field___address__": "\"x",
        }},
        {"targets": ["10.0.0.6:80"], "labels": {"__meta_mangrove_key": "targets/web/b", "__meta_mangrove_service": "web"}},
    ]);
    assert_eq!(discover(), expected);
    let log = cluster.nodes[0].wait_log("skips values that have no address", 1);
    assert!(log.contains("targets/junk/0") && log.contains("count=10"), "{log}");
    (0..300).for_each(|number| drop(api.put(&format!("targets/many/{number}"), "a:1")));
    assert_eq!(discover().as_array().unwrap().len(), 302);
    assert_eq!(cluster.nodes[0].log().matches("skips values that have no address").count(), 1);
}
