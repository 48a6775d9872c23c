//! Keys and values: one, many, and as they change.

use hyper::Method;
use serde_json::json;

use super::{JSON, ask, until};
use crate::support::{Answer, Api, Cluster, SOON, Watching};

fn header(answer: &Answer, name: &str) -> String {
    answer.header(name).unwrap_or_else(|| panic!("no {name}: {:?}", answer.headers)).to_owned()
}

#[track_caller]
fn read(api: Api, target: &str, headers: &[(&str, &str)], status: u16) -> Answer {
    ask(api, Method::GET, target, headers, "", status)
}

pub fn put(cluster: &mut Cluster) {
    let [one, two, three] = [0, 1, 2].map(|node| cluster.api(node));
    let at = "/v1/kv/put/a";
    let typed = [("content-type", "text/plain; charset=utf-8")];
    let created = ask(one, Method::PUT, &format!("{at}?w=all"), &typed, "1", 201);
    assert_eq!(created.header("mangrove-siblings"), Some("1"));
    let read = three.get("put/a");
    assert_eq!((read.text().as_str(), read.header("content-type")), ("1", Some(typed[0].1)));
    assert_eq!(read.header("etag"), created.header("etag"));

    // Conditions, at a node that did not take the write.
    let tag = header(&created, "etag");
    let refused = ask(two, Method::PUT, at, &[("if-none-match", "*")], "2", 412);
    assert_eq!(refused.header("etag"), Some(tag.as_str()));
    let changed = ask(two, Method::PUT, &format!("{at}?w=quorum"), &[("if-match", &tag)], "2", 204);
    ask(two, Method::PUT, at, &[("if-match", &tag)], "3", 412);
    // A token from one node serves at any other.
    let seen = header(&changed, "mangrove-context");
    let over = ask(three, Method::PUT, at, &[("mangrove-context", &seen)], "4", 204);
    assert_eq!(over.header("mangrove-siblings"), Some("1"));
    cluster.wait_everywhere("put/a", Some("4"));

    let brief = ask(one, Method::PUT, "/v1/kv/put/brief?ttl=1h&w=all", &[], "v", 201);
    let expires = header(&brief, "mangrove-expires");
    assert_eq!(two.get("put/brief").header("mangrove-expires"), Some(expires.as_str()));
    ask(one, Method::PUT, "/v1/kv/put/brief?ttl=1500ms&w=all", &[], "v", 204);
    cluster.wait_everywhere("put/brief", None);

    // The second form, for keys that URL libraries fold away.
    ask(one, Method::PUT, "/v1/kv?key=..%2Fput&w=all", &[], "folded", 201);
    assert_eq!(ask(two, Method::GET, "/v1/kv?key=..%2Fput", &[], "", 200).text(), "folded");
    assert_eq!(ask(three, Method::HEAD, "/v1/kv?key=..%2Fput", &[], "", 200).text(), "");
    ask(three, Method::DELETE, "/v1/kv?key=..%2Fput&w=all", &[], "", 204);
    ask(one, Method::GET, "/v1/kv?key=..%2Fput", &[], "", 404);
}

/// Two values that did not see each other, written at two nodes, and known to all.
fn siblings(cluster: &Cluster, key: &str) {
    let first = ask(cluster.api(0), Method::PUT, &format!("/v1/kv/{key}?w=all"), &[], "old", 201);
    let seen = header(&first, "mangrove-context");
    cluster.api(0).put_over(key, "one", &seen);
    cluster.api(2).put_over(key, "two", &seen);
    for api in cluster.apis() {
        until(format!("both values at {}", api.address), SOON, || {
            let values = api.try_siblings(key)?.values;
            if values.len() == 2 { Ok(()) } else { Err(format!("{values:?}")) }
        });
    }
}

pub fn get(cluster: &mut Cluster) {
    siblings(cluster, "get/s");
    for api in cluster.apis() {
        let latest = read(api, "/v1/kv/get/s", &[], 200);
        assert_eq!((latest.text().as_str(), latest.header("mangrove-siblings")), ("two", Some("2")));
        assert_eq!(latest.header("mangrove-context"), None, "not all was shown");
        let head = ask(api, Method::HEAD, "/v1/kv/get/s", &[], "", 200);
        assert_eq!((head.body.len(), head.header("content-length")), (0, Some("3")));
        assert_eq!(head.header("etag"), latest.header("etag"));
        read(api, "/v1/kv/get/s", &[("if-none-match", &header(&latest, "etag"))], 304);

        let all = read(api, "/v1/kv/get/s?siblings=true", &[], 200);
        assert_eq!(
            (&all.json()["key"], &all.json()["siblings"][0]["value"]),
            (&"get/s".into(), &"dHdv".into())
        );
        assert_eq!(all.json()["siblings"][1]["value"], "b25l");
        let parts = read(api, "/v1/kv/get/s?siblings=true", &[("accept", "multipart/mixed")], 200);
        let kind = header(&parts, "content-type");
        let boundary = kind.strip_prefix("multipart/mixed; boundary=").unwrap();
        let text = parts.text();
        let bodies: Vec<&str> =
            text.split(&format!("--{boundary}")).filter_map(|p| p.split("\r\n\r\n").nth(1)).collect();
        assert_eq!(bodies, ["two\r\n", "one\r\n"], "{text}");
        assert_eq!(parts.header("mangrove-context"), all.header("mangrove-context"));
        let gone = read(api, "/v1/kv/get/none?r=quorum", &[], 404);
        assert_eq!(gone.problem().as_deref(), Some("key-not-found"));
    }
    // Whoever was shown both replaces both, and reads that at once at every node.
    let token = cluster.api(1).siblings("get/s").context.unwrap();
    let merged = cluster.api(1).put_over("get/s", "both", &token);
    let seen = header(&merged, "mangrove-context");
    for api in cluster.apis() {
        let read = read(api, "/v1/kv/get/s", &[("mangrove-context", &seen)], 200);
        assert_eq!((read.text().as_str(), read.header("mangrove-siblings")), ("both", Some("1")));
    }
}

pub fn delete(cluster: &mut Cluster) {
    siblings(cluster, "delete/s");
    ask(cluster.api(1), Method::DELETE, "/v1/kv/delete/never", &[], "", 204);
    let gone = ask(cluster.api(1), Method::DELETE, "/v1/kv/delete/s?w=all", &[], "", 204);
    assert_eq!(gone.header("mangrove-siblings"), Some("0"));
    cluster.assert_everywhere("delete/s", None);
}

pub fn list(cluster: &mut Cluster) {
    let keys = ["list/a", "list/b/1", "list/b/2", "list/c"];
    keys.iter().for_each(|key| {
        drop(ask(cluster.api(0), Method::PUT, &format!("/v1/kv/{key}?w=all"), &[], key, 201))
    });
    let lines = [("accept", "application/x-ndjson")];
    for api in cluster.apis() {
        let page = super::get(api, "/v1/kv?prefix=list/&limit=2&values=text");
        let shown = |at: usize, field: &str| page["items"][at][field].clone();
        assert_eq!((shown(0, "key"), shown(1, "text")), (json!("list/a"), json!("list/b/1")));
        assert_eq!(page["next"], "list/b/2");
        let rest = super::get(api, "/v1/kv?prefix=list/&start=list/b/2&keys=true");
        assert_eq!(rest, json!({"items": [{"key": "list/b/2"}, {"key": "list/c"}], "next": null}));
        let back = super::get(api, "/v1/kv?prefix=list/&end=list/c&reverse=true&keys=true&limit=1");
        assert_eq!(back, json!({"items": [{"key": "list/b/2"}], "next": "list/b/2"}));
        let folded = super::get(api, "/v1/kv?prefix=list/&delimiter=/&keys=true");
        assert_eq!(
            (&folded["prefixes"], folded["items"].as_array().unwrap().len()),
            (&json!(["list/b/"]), 2)
        );
        assert_eq!(super::get(api, "/v1/kv?prefix=list/&count=true"), json!({"count": 4}));
        let streamed = read(api, "/v1/kv?prefix=list/&keys=true&delimiter=/", &lines, 200).text();
        let end = "{\"complete\":true,\"count\":3,\"next\":null}\n";
        let all =
            format!("{{\"key\":\"list/a\"}}\n{{\"prefix\":\"list/b/\"}}\n{{\"key\":\"list/c\"}}\n{end}");
        assert_eq!(streamed, all);
    }
}

pub fn delete_range(cluster: &mut Cluster) {
    for number in 0..5 {
        ask(cluster.api(number % 3), Method::PUT, &format!("/v1/kv/range/{number}?w=all"), &[], "v", 201);
    }
    let delete =
        |query: &str| ask(cluster.api(1), Method::DELETE, &format!("/v1/kv?{query}"), &[], "", 200).json();
    assert_eq!(delete("prefix=range/&dry_run=true"), json!({"keys": 5, "dry_run": true, "next": null}));
    cluster.assert_everywhere("range/0", Some("v"));
    assert_eq!(delete("prefix=range/&end=range/1"), json!({"keys": 1, "dry_run": false, "next": null}));
    assert_eq!(delete("prefix=range/"), json!({"keys": 4, "dry_run": false, "next": null}));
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
    let whole = json!({"operations": operations}).to_string();
    let answer = ask(cluster.api(0), Method::POST, "/v1/batch", &[JSON], &whole, 200).json();
    let results = answer["results"].as_array().unwrap();
    assert_eq!((statuses(results), &results[1]["text"]), (vec![201, 200, 204, 404, 201], &json!("1")));
    cluster.wait_everywhere("batch/b", Some("2"));

    let lines: String = operations.iter().map(|operation| format!("{operation}\n")).collect();
    let kind = [("content-type", "application/x-ndjson")];
    let answer = ask(cluster.api(1), Method::POST, "/v1/batch", &kind, &lines, 200).text();
    let results: Vec<serde_json::Value> =
        answer.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(statuses(&results), [201, 200, 204, 404, 204]);
}

pub fn watch(cluster: &mut Cluster) {
    let [one, two, three] = [0, 1, 2].map(|node| cluster.api(node));
    let mut watch = Watching::begin(one, "prefix=watch/&values=true", None);
    two.put("watch/a", "v");
    let told = watch.next().unwrap();
    assert_eq!((told.brief(), &told.data["value"]), ("put watch/a".into(), &json!("dg==")));
    drop(watch);
    // Who does not know the value deletes nothing.
    cluster.wait_everywhere("watch/a", Some("v"));
    three.delete("watch/a");
    cluster.wait_everywhere("watch/a", None);
    // What was missed is told to who comes back; another node says that it cannot.
    assert_eq!(
        Watching::begin(one, "prefix=watch/", told.id.as_deref()).next().unwrap().brief(),
        "delete watch/a"
    );
    let elsewhere = format!("prefix=watch/&last_event_id={}", told.id.unwrap());
    assert_eq!(Watching::begin(two, &elsewhere, None).next().unwrap().name, "reset");
}

pub fn wait(cluster: &mut Cluster) {
    let [one, two, _] = [0, 1, 2].map(|node| cluster.api(node));
    let waiting = std::thread::spawn(move || one.fetch("/v1/kv/wait/a?wait=30s").unwrap());
    two.put("wait/a", "v");
    let first = waiting.join().unwrap();
    assert_eq!((first.status, first.text().as_str()), (200, "v"));
    let tag = header(&first, "etag");
    read(one, "/v1/kv/wait/a?wait=50ms", &[("if-none-match", &tag)], 304);
}
