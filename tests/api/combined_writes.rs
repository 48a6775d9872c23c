//! Tests that a batch or a pipeline stores a key once for consecutive operations on it, with unchanged results.

#![cfg(target_os = "linux")]

use hyper::Method;
use serde_json::{Value, json};

use crate::support::{Api, Cluster, Node, RedisClient, random_bytes};

const FIELD_COUNT: u64 = 500;
/// Storing the hash after each field would write more than 125 MB. A busy node stores it a few times.
const WRITTEN_BYTES_MAX: u64 = 40_000_000;

/// Returns 1,000 characters that do not compress well.
fn field_value(number: u64) -> String {
    model::hex::hex(&random_bytes(number, 500))
}

fn written_bytes(node: &Node) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

fn run_batch(api: Api, operations: &[Value]) -> Vec<Value> {
    let body = json!({ "operations": operations }).to_string();
    let response =
        api.send(Method::POST, "/v1/batch", &[("content-type", "application/json")], body).unwrap();
    response.json()["results"].as_array().unwrap().clone()
}

#[test]
fn batch_stores_a_hash_once_for_many_fields() {
    let cluster = Cluster::start(1, &[]);
    let put = |number: u64| json!({"op": "put", "key": "h", "field": number.to_string(), "text": field_value(number)});
    let before = written_bytes(&cluster.nodes[0]);
    let results = run_batch(cluster.api(0), &(0..FIELD_COUNT).map(put).collect::<Vec<_>>());
    let written = written_bytes(&cluster.nodes[0]) - before;
    assert!(written < WRITTEN_BYTES_MAX, "{written}");
    assert!(results.iter().all(|result| result["status"] == 201));
    assert!(results.windows(2).all(|pair| pair[0]["etag"] != pair[1]["etag"]));
    assert_eq!(cluster.api(0).get("h").header("etag").unwrap().trim_matches('"'), results[499]["etag"]);
    assert_eq!(cluster.api(0).get_text("h?field=250"), Some(field_value(250)));
}

#[test]
fn consecutive_operations_of_a_batch_have_the_results_of_separate_ones() {
    let cluster = Cluster::start(1, &[]);
    let operations = |key: &str| {
        [
            json!({"op": "patch", "key": key, "ttl": "1h"}),
            json!({"op": "put", "key": key, "field": "a", "text": "1", "if_match": "*"}),
            json!({"op": "put", "key": key, "field": "a", "text": "1", "if_none_match": "*"}),
            json!({"op": "put", "key": key, "field": "b", "text": "2", "if_none_match": "*"}),
            json!({"op": "put", "key": key, "field": "a", "text": "3"}),
            json!({"op": "patch", "key": key, "incr": 1}),
            json!({"op": "patch", "key": key, "ttl": "1h"}),
            json!({"op": "delete", "key": key, "field": "a"}),
            json!({"op": "patch", "key": key, "incr": 2}),
            json!({"op": "patch", "key": key, "incr": 3}),
        ]
    };
    let summarize = |result: &Value| {
        let present = ["etag", "context", "expires"].map(|name| !result[name].is_null());
        json!([result["status"], result["text"], result["siblings"], result["problem"]["type"], present])
    };
    let combined = run_batch(cluster.api(0), &operations("combined"));
    let separate = operations("separate").map(|operation| run_batch(cluster.api(0), &[operation]).remove(0));
    assert_eq!(combined.iter().map(summarize).collect::<Vec<_>>(), separate.each_ref().map(summarize));
    let statuses: Vec<_> = combined.iter().map(|result| result["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [404, 412, 201, 412, 204, 409, 204, 204, 200, 200]);
}

#[test]
fn pipeline_stores_a_hash_once_for_many_fields_and_keeps_its_replies() {
    let mut cluster = Cluster::new(1, &[]);
    let address = cluster.ports.next_address();
    cluster.nodes[0].flags.extend(["--redis".to_owned(), address.to_string()]);
    cluster.start_all();
    let (node, mut client) = (&cluster.nodes[0], RedisClient::connect(address));
    let before = written_bytes(node);
    client.send_bytes(
        (0..FIELD_COUNT)
            .map(|number| format!("HSET h {number} {}\n", field_value(number)))
            .collect::<String>(),
    );
    assert!((0..FIELD_COUNT).all(|_| client.read_text() == "1"));
    let written = written_bytes(node) - before;
    assert!(written < WRITTEN_BYTES_MAX, "{written}");

    let steps = [
        ("HSET h 0 x new y", "1"),
        ("INCR h", "WRONGTYPE*"),
        ("HSETNX h new z", "0"),
        ("HSET h odd", "ERR wrong number*"),
        ("HDEL h 1 2 missing", "2"),
        ("HLEN h", "499"),
        ("INCR n", "1"),
        ("INCRBY n 5", "6"),
        ("NOSUCH", "ERR unknown command*"),
        ("INCR n", "7"),
        ("SELECT 1", "OK"),
        ("INCR n", "1"),
        ("MULTI", "OK"),
        ("INCR n", "QUEUED"),
        ("EXEC", "[2]"),
        ("INCR n", "3"),
        ("*x", "ERR Protocol error*"),
    ];
    client.expect_in_pipeline(&steps);
}
