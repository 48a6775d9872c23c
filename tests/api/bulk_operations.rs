//! Tests listings, counts, batches and prefix deletes, over HTTP and through the command line.

use std::fs;
use std::io::{Read, Write};

use crate::support::{
    Api, Cluster, FAST_REPAIR, Response, WAIT_TIMEOUT, assert_fails, connect, parse_json, run_cli, wait_until,
};
use hyper::Method;
use serde_json::{Value, json};

const ACCEPT_NDJSON: &[(&str, &str)] = &[("accept", "application/x-ndjson")];
const JSON: &[(&str, &str)] = &[("content-type", "application/json")];

#[track_caller]
fn get_json(api: Api, target: &str) -> Value {
    let response = api.fetch(target).unwrap();
    assert_eq!(response.status, 200, "{target}: {}", response.text());
    response.json()
}

/// Returns the keys and common prefixes of a streamed listing, and asserts that the stream is complete.
#[track_caller]
fn list_streamed(api: Api, query: &str) -> Vec<String> {
    let response = api.send(Method::GET, &format!("/v1/kv?{query}"), ACCEPT_NDJSON, "").unwrap();
    let text = response.text();
    let mut lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let trailer = lines.pop().unwrap();
    assert_eq!((&trailer["complete"], &trailer["count"]), (&json!(true), &json!(lines.len())), "{query}");
    let name = |line: &Value| line["key"].as_str().or(line["prefix"].as_str()).unwrap().to_owned();
    lines.iter().map(name).collect()
}

#[track_caller]
fn run_batch(api: Api, operations: &[Value]) -> Vec<Value> {
    let body = json!({ "operations": operations }).to_string();
    let response = api.send(Method::POST, "/v1/batch", JSON, body).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["results"].as_array().unwrap().clone()
}

/// Writes the keys in batches of 1,000. Each value equals its key.
#[track_caller]
fn fill(api: Api, names: &[String]) {
    for chunk in names.chunks(1_000) {
        let put = |name: &String| json!({"op": "put", "key": name, "text": name});
        let results = run_batch(api, &chunk.iter().map(put).collect::<Vec<_>>());
        assert!(results.iter().all(|result| result["status"] == 201));
    }
}

fn key_names(prefix_count: usize, keys_per_prefix: usize) -> Vec<String> {
    (0..prefix_count).flat_map(|a| (0..keys_per_prefix).map(move |b| format!("dir{a:02}/{b:04}"))).collect()
}

#[test]
fn all_listing_formats_agree_on_every_node() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let mut all_keys = key_names(12, 300);
    fill(cluster.api(0), &all_keys);
    cluster.api(1).put("alone", "1");
    let expiring = cluster.api(2).send(Method::PUT, "/v1/kv/dir03/soon?ttl=1s", &[], "gone").unwrap();
    assert_eq!(expiring.status, 201);
    all_keys.push("alone".to_owned());
    all_keys.sort();
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        wait_until("the expired value is no longer counted", WAIT_TIMEOUT, || {
            let count = get_json(api, "/v1/kv?count=true")["count"].clone();
            if count == all_keys.len() { Ok(()) } else { Err(count.to_string()) }
        });
        assert_eq!(api.list_keys(""), all_keys);
        assert_eq!(list_streamed(api, ""), all_keys);
        assert_eq!(list_streamed(api, "keys=true"), all_keys);
        let mut reversed = list_streamed(api, "keys=true&reverse=true");
        reversed.reverse();
        assert_eq!(reversed, all_keys);
        assert_eq!(list_streamed(api, "prefix=dir03/&start=dir03/0298"), ["dir03/0298", "dir03/0299"]);
        assert_eq!(list_streamed(api, "start=dir03/0298&end=dir04/0001&keys=true").len(), 3);
        assert_eq!(get_json(api, "/v1/kv?count=true&prefix=dir07/")["count"], 300);
        let prefixes: Vec<String> = (0..12).map(|a| format!("dir{a:02}/")).collect();
        assert_eq!(list_streamed(api, "delimiter=/&start=b"), prefixes);
        let page = get_json(api, "/v1/kv?delimiter=/&limit=4&values=text");
        assert_eq!((&page["items"][0]["text"], &page["next"]), (&json!("1"), &json!("dir03/0000")));
        assert_eq!(page["prefixes"], json!(["dir00/", "dir01/", "dir02/"]));
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn stalled_listing_reader_does_not_block_other_clients() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let value = "v".repeat(20_000);
    for chunk in key_names(1, 1_000).chunks(500) {
        let put = |name: &String| json!({"op": "put", "key": name, "text": value});
        run_batch(api, &chunk.iter().map(put).collect::<Vec<_>>());
    }
    let mut reader = connect(api.address);
    let request =
        "GET /v1/kv?values=true HTTP/1.1\r\nhost: localhost\r\naccept: application/x-ndjson\r\n\r\n";
    reader.write_all(request.as_bytes()).unwrap();
    let mut first = [0; 64];
    reader.read_exact(&mut first).unwrap();
    assert!(first.starts_with(b"HTTP/1.1 200 OK"));
    for number in 0..20 {
        api.put(&format!("dir00/{number:04}"), "new");
        assert_eq!(get_json(api, "/v1/kv?count=true")["count"], 1_000);
    }
    // The stream completes, so the other clients did not have to wait until the node gave up on its reader.
    let mut tail = String::new();
    let mut chunk = vec![0; 1 << 16];
    while !tail.ends_with("0\r\n\r\n") {
        let count = reader.read(&mut chunk).unwrap();
        assert!(count > 0, "the stream was truncated");
        tail.push_str(std::str::from_utf8(&chunk[..count]).unwrap());
        let excess = tail.len().saturating_sub(300);
        tail.drain(..excess);
    }
    assert!(tail.contains("{\"complete\":true,\"count\":1000,"), "{tail}");
}

#[test]
fn acknowledged_batch_survives_kill_and_replicates() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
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
    let results = run_batch(api, &operations);
    cluster.nodes[0].kill9();
    for (number, result) in results.iter().enumerate() {
        let status = [201, 204, if number % 2 == 0 { 204 } else { 200 }][number % 3];
        assert_eq!(result["status"], status, "{number}: {result}");
        if status == 200 {
            assert_eq!(result["text"], (number - 1).to_string());
        }
    }
    cluster.nodes[0].start_and_wait();
    assert_eq!(get_json(api, "/v1/kv?count=true&prefix=k/")["count"], 150);
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        assert_eq!(api.get_text("k/3").as_deref(), Some("4"));
        assert_eq!(api.get_text("k/0"), None);
    }
    // A context token from one batch is valid in the next batch, but only for its own key.
    let context_token = run_batch(api, &[json!({"op": "get", "key": "k/3"})])[0]["context"].clone();
    let results = run_batch(
        api,
        &[
            json!({"op": "put", "key": "k/9", "text": "x", "context": context_token}),
            json!({"op": "put", "key": "k/3", "text": "x", "context": context_token}),
            json!({"op": "put", "key": "k/3", "text": "x", "ttl": "200w"}),
            json!({"op": "put", "key": "k/3", "text": "x", "ttl": "9999w"}),
            json!({"op": "put", "key": "big", "text": "x".repeat((1 << 20) + 1)}),
        ],
    );
    let statuses: Vec<u64> = results.iter().map(|result| result["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [400, 204, 204, 400, 413]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn batch_response_size_is_bounded() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    api.put("mebibyte", vec![b'x'; 1 << 20]);
    let results = run_batch(api, &vec![json!({"op": "get", "key": "mebibyte", "text": true}); 20]);
    let first_rejected = results.iter().position(|result| result["status"] == 413).unwrap();
    assert_eq!(first_rejected, 16);
    assert_eq!(results[19]["problem"]["type"], "urn:mangrove:problem:answer-too-large");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn prefix_delete_replicates_and_is_not_undone_by_returning_node() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    fill(cluster.api(0), &key_names(3, 1_500));
    cluster.wait_equal_roots();
    cluster.nodes[2].stop();
    let api = cluster.api(1);
    assert_fails(
        run_cli(api, &["delete", "--prefix", "dir01/"]),
        2,
        "This deletes 1500 keys that start with 'dir01/'",
    );
    assert_fails(run_cli(api, &["delete", "--prefix", "", "--yes"]), 2, "--all");
    // Only a range delete has a dry run, so the key must not be deleted.
    api.put("kept", "v");
    run_cli(api, &["delete", "kept", "--dry-run"]).expect_code(2);
    assert_eq!(api.get_text("kept").as_deref(), Some("v"));
    api.delete("kept");
    // A range delete cannot check a condition, so it must not run as if there were none.
    for condition in ["--if-match", "--if-none-match"] {
        let output = run_cli(api, &["delete", "--prefix", "dir01/", "--yes", condition, "*"]).expect_code(2);
        assert!(output.stderr.contains("cannot be used with"), "{}", output.stderr);
    }
    assert!(run_cli(api, &["delete"]).expect_code(2).stderr.contains("KEY"));
    assert_eq!(
        run_cli(api, &["delete", "--prefix", "dir01/", "--dry-run"]).expect_code(0).stdout_text(),
        "1500 keys would be deleted\n"
    );
    assert_eq!(get_json(api, "/v1/kv?count=true")["count"], 4_500);
    assert_eq!(
        run_cli(api, &["delete", "--prefix", "dir01/", "--yes", "--no-undo"]).expect_code(0).stdout_text(),
        "1500 keys deleted\n"
    );
    let partial = api.send(Method::DELETE, "/v1/kv?prefix=dir00/&limit=1400", &[], "").unwrap().json();
    assert_eq!(
        partial,
        json!({"keys": 1_400, "dry_run": false, "next": "dir00/1400", "undo": partial["undo"]})
    );
    assert_eq!(get_json(api, "/v1/kv?count=true")["count"], 1_600);
    // The node that missed the deletes must not resurrect the keys.
    cluster.nodes[2].start_and_wait();
    cluster.wait_equal_roots();
    for api in cluster.apis() {
        assert_eq!(get_json(api, "/v1/kv?count=true")["count"], 1_600);
        assert_eq!(api.list_keys("dir01/"), [""; 0]);
    }
    let report =
        parse_json(&run_cli(api, &["delete", "--prefix", "", "--all", "--yes", "--json"]).expect_code(0));
    assert_eq!(report, json!({"keys": 1_600, "dry_run": false, "undo": report["undo"]}));
    cluster.wait_everywhere("dir02/0000", None);
}

#[test]
fn rejects_malformed_bulk_requests_without_changes() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    api.put("a/1", "1");
    let ndjson = &[("content-type", "application/x-ndjson")][..];
    let assert_rejected = |response: Response, problem_type: &str| {
        assert_eq!(
            response.problem_type().as_deref(),
            Some(problem_type),
            "{} {}",
            response.status,
            response.text()
        );
        assert!((400..500).contains(&response.status));
    };
    for (query, problem_type) in [
        ("limit=99999999999999999999999", "bad-limit"),
        ("delimiter=%zz", "bad-percent-encoding"),
        ("values=%00", "bad-parameter"),
        ("prefix=a&prefix=b", "duplicate-parameter"),
        ("count=true&reverse=true", "bad-parameter"),
    ] {
        assert_rejected(api.fetch(&format!("/v1/kv?{query}")).unwrap(), problem_type);
    }
    for query in ["start=a", "prefix=", "end=z", "dry_run=true"] {
        assert_rejected(
            api.send(Method::DELETE, &format!("/v1/kv?{query}"), &[], "").unwrap(),
            "bad-parameter",
        );
    }
    let valid = "{\"op\":\"delete\",\"key\":\"a/1\"}\n";
    for (headers, body, problem_type) in [
        (JSON, "{\"operations\":".repeat(10_000), "bad-field"),
        (JSON, "[".repeat(100_000), "bad-json"),
        (JSON, format!("{{\"operations\":[{valid}]"), "bad-json"),
        (ndjson, format!("{valid}\u{0}"), "bad-json"),
        (ndjson, format!("{valid}{{\"op\":\"put\",\"key\":\"a\",\"value\":\"*\"}}"), "bad-field"),
        (ndjson, valid.repeat(10_001), "body-too-large"),
        (ndjson, " ".repeat((32 << 20) + 1), "body-too-large"),
        (&[], valid.to_owned(), "unsupported-media-type"),
    ] {
        assert_rejected(api.send(Method::POST, "/v1/batch", headers, body).unwrap(), problem_type);
    }
    assert_eq!(api.get_text("a/1").as_deref(), Some("1"));
    assert_eq!(get_json(api, "/v1/kv?count=true")["count"], 1);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn batch_and_list_commands_handle_many_keys() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let file = cluster.temp_dir().join("operations");
    let put = |number: usize| format!("{{\"op\":\"put\",\"key\":\"d/{number:04}\",\"text\":\"{number}\"}}\n");
    fs::write(&file, (0..2_345).map(put).collect::<String>()).unwrap();
    let results = run_cli(api, &["batch", file.to_str().unwrap()]).expect_code(0).stdout_text();
    assert_eq!(results.lines().filter(|line| line.contains("\"status\":201")).count(), 2_345);
    assert_eq!(run_cli(api, &["list", "--count"]).expect_code(0).stdout_text(), "2345\n");
    assert_eq!(
        run_cli(api, &["list", "d/", "--reverse", "--limit", "2"]).expect_code(0).stdout_text(),
        "d/2344\nd/2343\n"
    );
    assert_eq!(run_cli(api, &["list"]).expect_code(0).stdout_text().lines().count(), 2_345);
    assert_eq!(run_cli(api, &["list", "--delimiter", "/"]).expect_code(0).stdout_text(), "d/\n");
    api.put("e/f/g", "1");
    assert_eq!(
        run_cli(api, &["list", "--start", "d/2343", "--tree"]).expect_code(0).stdout_text(),
        "d/\n  2343\n  2344\ne/\n  f/\n    g\n"
    );

    fs::write(&file, put(7) + "{\"op\":\"put\",\"key\":\"x\",\"text\":\"\",\"context\":\"forged\"}").unwrap();
    let output = run_cli(api, &["batch", file.to_str().unwrap()]).expect_code(1);
    assert!(
        output.stdout_text().contains("bad-context") && output.stderr.contains("1 of 2 operations failed"),
        "{}",
        output.stderr
    );
    fs::write(&file, (0..1_001).map(put).collect::<String>() + "{}").unwrap();
    let output = run_cli(api, &["batch", file.to_str().unwrap()]).expect_code(1);
    assert!(output.stderr.contains("1000 earlier operations were completed"), "{}", output.stderr);
    assert!(
        output.stderr.contains("1001 to 1002") && output.stderr.contains("line 1002, column 2:"),
        "{}",
        output.stderr
    );
}

#[test]
fn batch_errors_report_position_in_file() {
    let cluster = Cluster::start(1, &[]);
    let file = cluster.temp_dir().join("operations");
    let valid = r#"{"op": "get", "key": "a"}"#;
    let (unparsable, invalid) = (r#"{"op": "PUT", "key": "b"}"#, r#"{"op": "get", "key": "b", "ttl": "1s"}"#);
    let document = |valid_count: usize, bad: &str| {
        format!("{{\n\"operations\": [\n{}{bad}]}}", format!("{valid},\n").repeat(valid_count))
    };
    for (text, position, code) in [
        (document(1, unparsable), ", operation 2: ", 2),
        (document(1_001, unparsable), ", operation 1002: ", 1),
        (document(1_001, invalid), ", operation 1002: ", 1),
        (format!("{valid}\n\n{invalid}\n"), ", line 3: ", 2),
    ] {
        fs::write(&file, text).unwrap();
        let output = run_cli(cluster.api(0), &["batch", file.to_str().unwrap()]).expect_code(code);
        assert!(
            output.stderr.contains(position) && !output.stderr.contains("Line "),
            "{position}: {}",
            output.stderr
        );
    }
}

#[test]
fn prefix_delete_command_waits_for_the_requested_members() {
    let mut cluster = Cluster::start(2, &[]);
    let api = cluster.api(0);
    api.put("p/1", "v");
    api.put("q/1", "v");
    cluster.wait_equal_roots();
    let delete = |prefix, w, timeout| {
        run_cli(api, &["delete", "--prefix", prefix, "--yes", "--w", w, "--timeout", timeout])
    };
    delete("p/", "9", "20s").expect_code(1);
    assert!(delete("p/", "all", "20s").expect_code(0).stdout_text().starts_with("1 key deleted; to undo"));
    assert_eq!(cluster.api(1).list_keys(""), ["q/1"]);
    cluster.nodes[1].kill9();
    delete("q/", "all", "100ms").expect_code(1);
}
