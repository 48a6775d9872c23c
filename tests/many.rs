//! Many keys at once over HTTP, on three nodes: listings, counts, batches, deletes by prefix, and the commands for them.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::support::{Answer, Api, Cluster, QUICK, ask, fails, json as document, until};
use hyper::Method;
use serde_json::{Value, json};

const AS_LINES: &[(&str, &str)] = &[("accept", "application/x-ndjson")];
const JSON: &[(&str, &str)] = &[("content-type", "application/json")];

#[track_caller]
fn get(api: Api, target: &str) -> Value {
    let answer = api.fetch(target).unwrap();
    assert_eq!(answer.status, 200, "{target}: {}", answer.text());
    answer.json()
}

/// The keys and folders of a stream, which must be complete.
#[track_caller]
fn streamed(api: Api, query: &str) -> Vec<String> {
    let answer = api.send(Method::GET, &format!("/v1/kv?{query}"), AS_LINES, "").unwrap();
    let text = answer.text();
    let mut lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let end = lines.pop().unwrap();
    assert_eq!((&end["complete"], &end["count"]), (&json!(true), &json!(lines.len())), "{query}");
    let name = |line: &Value| line["key"].as_str().or(line["prefix"].as_str()).unwrap().to_owned();
    lines.iter().map(name).collect()
}

#[track_caller]
fn batch(api: Api, operations: &[Value]) -> Vec<Value> {
    let body = json!({ "operations": operations }).to_string();
    let answer = api.send(Method::POST, "/v1/batch", JSON, body).unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()["results"].as_array().unwrap().clone()
}

/// Writes keys of these names, a thousand at a time; each value is its key.
#[track_caller]
fn fill(api: Api, names: &[String]) {
    for some in names.chunks(1_000) {
        let put = |name: &String| json!({"op": "put", "key": name, "text": name});
        let results = batch(api, &some.iter().map(put).collect::<Vec<_>>());
        assert!(results.iter().all(|result| result["status"] == 201));
    }
}

fn names(folders: usize, each: usize) -> Vec<String> {
    (0..folders).flat_map(|a| (0..each).map(move |b| format!("dir{a:02}/{b:04}"))).collect()
}

#[test]
fn every_node_lists_the_same_in_every_form() {
    let cluster = Cluster::start(3, QUICK);
    let mut all = names(12, 300);
    fill(cluster.api(0), &all);
    cluster.api(1).put("alone", "1");
    let soon = cluster.api(2).send(Method::PUT, "/v1/kv/dir03/soon?ttl=1s", &[], "gone").unwrap();
    assert_eq!(soon.status, 201);
    all.push("alone".to_owned());
    all.sort();
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        until("the value that expires is not listed", Duration::from_secs(10), || {
            let count = get(api, "/v1/kv?count=true")["count"].clone();
            if count == all.len() { Ok(()) } else { Err(count.to_string()) }
        });
        assert_eq!(api.keys(""), all);
        assert_eq!(streamed(api, ""), all);
        assert_eq!(streamed(api, "keys=true"), all);
        let mut back = streamed(api, "keys=true&reverse=true");
        back.reverse();
        assert_eq!(back, all);
        assert_eq!(streamed(api, "prefix=dir03/&start=dir03/0298"), ["dir03/0298", "dir03/0299"]);
        assert_eq!(streamed(api, "start=dir03/0298&end=dir04/0001&keys=true").len(), 3);
        assert_eq!(get(api, "/v1/kv?count=true&prefix=dir07/")["count"], 300);
        let folders: Vec<String> = (0..12).map(|a| format!("dir{a:02}/")).collect();
        assert_eq!(streamed(api, "delimiter=/&start=b"), folders);
        let page = get(api, "/v1/kv?delimiter=/&limit=4&values=text");
        assert_eq!((&page["items"][0]["text"], &page["next"]), (&json!("1"), &json!("dir03/0000")));
        assert_eq!(page["prefixes"], json!(["dir00/", "dir01/", "dir02/"]));
    }
}

#[test]
fn a_reader_that_takes_nothing_holds_up_nobody() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let value = "v".repeat(20_000);
    for some in names(1, 1_000).chunks(500) {
        let put = |name: &String| json!({"op": "put", "key": name, "text": value});
        batch(api, &some.iter().map(put).collect::<Vec<_>>());
    }
    let mut reader = TcpStream::connect(api.address).unwrap();
    let request =
        "GET /v1/kv?values=true HTTP/1.1\r\nhost: localhost\r\naccept: application/x-ndjson\r\n\r\n";
    reader.write_all(request.as_bytes()).unwrap();
    let mut first = [0; 64];
    reader.read_exact(&mut first).unwrap();
    assert!(first.starts_with(b"HTTP/1.1 200 OK"));
    let began = Instant::now();
    for number in 0..20 {
        api.put(&format!("dir00/{number:04}"), "new");
        assert_eq!(get(api, "/v1/kv?count=true")["count"], 1_000);
    }
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
    // It goes on where it stopped, and ends whole.
    let mut rest = String::new();
    reader.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let mut piece = vec![0; 1 << 16];
    while !rest.ends_with("0\r\n\r\n") {
        let count = reader.read(&mut piece).unwrap();
        assert!(count > 0, "cut off");
        rest.push_str(std::str::from_utf8(&piece[..count]).unwrap());
        let keep = rest.len().saturating_sub(300);
        rest.drain(..keep);
    }
    assert!(rest.contains("{\"complete\":true,\"count\":1000,"), "{rest}");
}

#[test]
fn a_batch_that_was_answered_survives_a_kill_and_reaches_all() {
    let mut cluster = Cluster::start(3, QUICK);
    let api = cluster.api(0);
    let operations: Vec<Value> = (0..900)
        .map(|number| match number % 3 {
            0 => {
                json!({"op": "put", "key": format!("k/{number}"), "text": "1", "content_type": "text/plain"})
            }
            1 => json!({"op": "put", "key": format!("k/{}", number - 1), "text": number.to_string()}),
            _ if number % 2 == 0 => json!({"op": "delete", "key": format!("k/{}", number - 2)}),
            _ => json!({"op": "get", "key": format!("k/{}", number - 2), "text": true}),
        })
        .collect();
    let results = batch(api, &operations);
    cluster.nodes[0].kill9();
    for (number, result) in results.iter().enumerate() {
        let status = [201, 204, if number % 2 == 0 { 204 } else { 200 }][number % 3];
        assert_eq!(result["status"], status, "{number}: {result}");
        if status == 200 {
            assert_eq!(result["text"], (number - 1).to_string());
        }
    }
    cluster.nodes[0].start_ready();
    assert_eq!(get(api, "/v1/kv?count=true&prefix=k/")["count"], 150);
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        assert_eq!(api.text("k/3").as_deref(), Some("4"));
        assert_eq!(api.text("k/0"), None);
    }
    // A token of one answer serves the next batch; one of another key serves none.
    let token = batch(api, &[json!({"op": "get", "key": "k/3"})])[0]["context"].clone();
    let results = batch(
        api,
        &[
            json!({"op": "put", "key": "k/9", "text": "x", "context": token}),
            json!({"op": "put", "key": "k/3", "text": "x", "context": token}),
            json!({"op": "put", "key": "k/3", "text": "x", "ttl": "200w"}),
            json!({"op": "put", "key": "k/3", "text": "x", "ttl": "9999w"}),
            json!({"op": "put", "key": "big", "text": "x".repeat((1 << 20) + 1)}),
        ],
    );
    let seen: Vec<u64> = results.iter().map(|result| result["status"].as_u64().unwrap()).collect();
    assert_eq!(seen, [400, 204, 204, 400, 413]);
}

#[test]
fn what_a_batch_reads_is_bounded() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    api.put("mebibyte", vec![b'x'; 1 << 20]);
    let results = batch(api, &vec![json!({"op": "get", "key": "mebibyte", "text": true}); 20]);
    let full = results.iter().position(|result| result["status"] == 413).unwrap();
    assert_eq!(full, 16);
    assert_eq!(results[19]["problem"]["type"], "urn:mangrove:problem:answer-too-large");
}

#[test]
fn a_prefix_is_deleted_everywhere_and_for_good() {
    let mut cluster = Cluster::start(3, QUICK);
    fill(cluster.api(0), &names(3, 1_500));
    cluster.wait_equal_roots();
    cluster.nodes[2].stop();
    let api = cluster.api(1);
    fails(ask(api, &["delete", "--prefix", "dir01/"]), 2, "This deletes 1500 keys that start with 'dir01/'");
    fails(ask(api, &["delete", "--prefix", "", "--yes"]), 2, "--all");
    assert!(ask(api, &["delete"]).expect(2).stderr.contains("KEY"));
    assert_eq!(
        ask(api, &["delete", "--prefix", "dir01/", "--dry-run"]).expect(0).text(),
        "1500 keys would be deleted\n"
    );
    assert_eq!(get(api, "/v1/kv?count=true")["count"], 4_500);
    assert_eq!(ask(api, &["delete", "--prefix", "dir01/", "--yes"]).expect(0).text(), "1500 keys deleted\n");
    let part = api.send(Method::DELETE, "/v1/kv?prefix=dir00/&limit=1400", &[], "").unwrap().json();
    assert_eq!(part, json!({"keys": 1_400, "dry_run": false, "next": "dir00/1400"}));
    assert_eq!(get(api, "/v1/kv?count=true")["count"], 1_600);
    // The one that was away brings nothing back.
    cluster.nodes[2].start_ready();
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        assert_eq!(get(api, "/v1/kv?count=true")["count"], 1_600);
        assert_eq!(api.keys("dir01/"), [""; 0]);
    }
    let gone = document(&ask(api, &["delete", "--prefix", "", "--all", "--yes", "--json"]).expect(0));
    assert_eq!(gone, json!({"keys": 1_600, "dry_run": false}));
    cluster.wait_everywhere("dir02/0000", None);
}

#[test]
fn hostile_requests_get_a_reason_and_change_nothing() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    api.put("a/1", "1");
    let lines = &[("content-type", "application/x-ndjson")][..];
    let refused = |answer: Answer, kind: &str| {
        assert_eq!(answer.problem().as_deref(), Some(kind), "{} {}", answer.status, answer.text());
        assert!((400..500).contains(&answer.status));
    };
    for (query, kind) in [
        ("limit=99999999999999999999999", "bad-limit"),
        ("delimiter=%zz", "bad-percent-encoding"),
        ("values=%00", "bad-parameter"),
        ("prefix=a&prefix=b", "duplicate-parameter"),
        ("count=true&reverse=true", "bad-parameter"),
    ] {
        refused(api.fetch(&format!("/v1/kv?{query}")).unwrap(), kind);
    }
    for query in ["start=a", "prefix=", "end=z", "dry_run=true"] {
        refused(api.send(Method::DELETE, &format!("/v1/kv?{query}"), &[], "").unwrap(), "bad-parameter");
    }
    let good = "{\"op\":\"delete\",\"key\":\"a/1\"}\n";
    for (headers, body, kind) in [
        (JSON, "{\"operations\":".repeat(10_000), "bad-field"),
        (JSON, "[".repeat(100_000), "bad-json"),
        (JSON, format!("{{\"operations\":[{good}]"), "bad-json"),
        (lines, format!("{good}\u{0}"), "bad-json"),
        (lines, format!("{good}{{\"op\":\"put\",\"key\":\"a\",\"value\":\"*\"}}"), "bad-field"),
        (lines, good.repeat(10_001), "body-too-large"),
        (lines, " ".repeat((32 << 20) + 1), "body-too-large"),
        (&[], good.to_owned(), "unsupported-media-type"),
    ] {
        refused(api.send(Method::POST, "/v1/batch", headers, body).unwrap(), kind);
    }
    assert_eq!(api.text("a/1").as_deref(), Some("1"));
    assert_eq!(get(api, "/v1/kv?count=true")["count"], 1);
}

#[test]
fn the_commands_show_and_do_many_keys() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let file = cluster.home().join("operations");
    let put = |number: usize| format!("{{\"op\":\"put\",\"key\":\"d/{number:04}\",\"text\":\"{number}\"}}\n");
    fs::write(&file, (0..2_345).map(put).collect::<String>()).unwrap();
    let answers = ask(api, &["batch", file.to_str().unwrap()]).expect(0).text();
    assert_eq!(answers.lines().filter(|line| line.contains("\"status\":201")).count(), 2_345);
    assert_eq!(ask(api, &["list", "--count"]).expect(0).text(), "2345\n");
    assert_eq!(ask(api, &["list", "d/", "--reverse", "--limit", "2"]).expect(0).text(), "d/2344\nd/2343\n");
    assert_eq!(ask(api, &["list"]).expect(0).text().lines().count(), 2_345);
    assert_eq!(ask(api, &["list", "--delimiter", "/"]).expect(0).text(), "d/\n");
    api.put("e/f/g", "1");
    assert_eq!(
        ask(api, &["list", "--start", "d/2343", "--tree"]).expect(0).text(),
        "d/\n  2343\n  2344\ne/\n  f/\n    g\n"
    );

    fs::write(&file, put(7) + "{\"op\":\"put\",\"key\":\"x\",\"text\":\"\",\"context\":\"forged\"}").unwrap();
    let ran = ask(api, &["batch", file.to_str().unwrap()]).expect(1);
    assert!(
        ran.text().contains("bad-context") && ran.stderr.contains("1 of 2 operations failed"),
        "{}",
        ran.stderr
    );
    fs::write(&file, (0..1_001).map(put).collect::<String>() + "{}").unwrap();
    let ran = ask(api, &["batch", file.to_str().unwrap()]).expect(1);
    assert!(ran.stderr.contains("1000 operations before them are done"), "{}", ran.stderr);
    assert!(
        ran.stderr.contains("1001 to 1002") && ran.stderr.contains("line 1002, column 2:"),
        "{}",
        ran.stderr
    );
}

#[test]
fn a_mistake_in_a_batch_is_located_in_the_file() {
    let cluster = Cluster::start(1, &[]);
    let file = cluster.home().join("operations");
    let good = r#"{"op": "get", "key": "a"}"#;
    let (unreadable, invalid) = (r#"{"op": "PUT", "key": "b"}"#, r#"{"op": "get", "key": "b", "ttl": "1s"}"#);
    let document = |before: usize, bad: &str| {
        format!("{{\n\"operations\": [\n{}{bad}]}}", format!("{good},\n").repeat(before))
    };
    for (text, position) in [
        (document(1, unreadable), ", operation 2: "),
        (document(1_001, unreadable), ", operation 1002: "),
        (document(1_001, invalid), ", operation 1002: "),
        (format!("{good}\n\n{invalid}\n"), ", line 3: "),
    ] {
        fs::write(&file, text).unwrap();
        let ran = ask(cluster.api(0), &["batch", file.to_str().unwrap()]).expect(1);
        assert!(ran.stderr.contains(position) && !ran.stderr.contains("Line "), "{position}: {}", ran.stderr);
    }
}
