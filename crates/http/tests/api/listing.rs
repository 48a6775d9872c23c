//! Tests key listings (JSON pages and NDJSON streams), counts and range deletes.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use service::ServiceError;
use test_support::fake::InjectedFailure;
use test_support::router::{TestApi, TestResponse};

use crate::raw_http::TestServer;

const ACCEPT_NDJSON: &[(&str, &str)] = &[("accept", "application/x-ndjson")];

async fn populated_api() -> TestApi {
    let api = TestApi::new();
    for key in ["a", "dir/1", "dir/2", "dir/sub/3", "z"] {
        api.put(&format!("/v1/kv/{key}"), "xyz").await;
    }
    api
}

fn parse_ndjson(response: &TestResponse) -> Vec<Value> {
    assert_eq!(response.header("content-type"), Some("application/x-ndjson"));
    assert!(response.body.ends_with(b"\n"));
    response
        .body
        .trim_ascii_end()
        .split(|byte| *byte == b'\n')
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect()
}

fn item_keys(page: &Value) -> Vec<&str> {
    page["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn query_selects_range_and_level_of_detail() {
    let api = populated_api().await;
    let keys_only = api.get("/v1/kv?prefix=dir/&keys=true").await.json();
    let expected = json!([{"key": "dir/1"}, {"key": "dir/2"}, {"key": "dir/sub/3"}]);
    assert_eq!(keys_only, json!({"items": expected, "next": null}));
    assert_eq!(api.get("/v1/kv?values=true&limit=1").await.json()["items"][0]["value"], "eHl6");
    let text_values = api.get("/v1/kv?values=text&limit=1").await.json();
    assert_eq!(
        (&text_values["items"][0]["text"], &text_values["items"][0]["value"]),
        (&json!("xyz"), &Value::Null)
    );
    assert_eq!(item_keys(&api.get("/v1/kv?start=dir/2&end=z").await.json()), ["dir/2", "dir/sub/3"]);
    assert_eq!(api.get("/v1/kv?count=true&prefix=dir/").await.json(), json!({"count": 3}));
    assert_eq!(api.get("/v1/kv?count=true&end=dir/2").await.json(), json!({"count": 2}));
}

#[tokio::test]
async fn delimiter_groups_common_prefixes_and_reverse_listing_paginates() {
    let api = populated_api().await;
    let full_page = api.get("/v1/kv?delimiter=/&keys=true").await.json();
    assert_eq!(full_page, json!({"items": [{"key": "a"}, {"key": "z"}], "prefixes": ["dir/"], "next": null}));
    let (mut target, mut names) = ("/v1/kv?reverse=true&delimiter=/&limit=1".to_owned(), Vec::new());
    loop {
        let page = api.get(&target).await.json();
        names.extend(item_keys(&page).into_iter().map(str::to_owned));
        names.extend(
            page["prefixes"].as_array().unwrap().iter().map(|prefix| prefix.as_str().unwrap().to_owned()),
        );
        let Some(next) = page["next"].as_str() else { break };
        target = format!("/v1/kv?reverse=true&delimiter=/&limit=1&end={next}");
    }
    assert_eq!(names, ["z", "dir/", "a"]);
}

#[tokio::test]
async fn ndjson_listing_is_unbounded_and_ends_with_summary_line() {
    let api = TestApi::new();
    for number in 0..2_500 {
        api.put(&format!("/v1/kv/k{number:04}"), "v").await;
    }
    let all_lines = parse_ndjson(&api.call("GET", "/v1/kv?keys=true", ACCEPT_NDJSON, "").await);
    assert_eq!(all_lines.len(), 2_501);
    assert_eq!((&all_lines[0], &all_lines[2_499]), (&json!({"key": "k0000"}), &json!({"key": "k2499"})));
    assert_eq!(all_lines[2_500], json!({"complete": true, "count": 2_500, "next": null}));
    let limited = parse_ndjson(&api.call("GET", "/v1/kv?reverse=true&limit=1500", ACCEPT_NDJSON, "").await);
    assert_eq!((limited.len(), &limited[1_499]["key"]), (1_501, &json!("k1000")));
    assert_eq!(limited[1_500], json!({"complete": true, "count": 1_500, "next": "k1000"}));
    let delimited = parse_ndjson(&api.call("GET", "/v1/kv?delimiter=2&limit=3", ACCEPT_NDJSON, "").await);
    assert_eq!(delimited[2], json!({"prefix": "k0002"}));
    let head = api.call("HEAD", "/v1/kv", ACCEPT_NDJSON, "").await;
    assert!(head.status == 200 && head.body.is_empty());
}

#[tokio::test]
async fn interrupted_stream_reports_error_in_last_line() {
    let server = TestServer::start_default().await;
    for number in 0..6_000 {
        server.fake.add_sibling(format!("k{number:05}").as_bytes(), &[b'x'; 3_000], None);
    }
    let mut connection = server.connect().await;
    connection
        .send("GET /v1/kv?values=true HTTP/1.1\r\nhost: a\r\naccept: application/x-ndjson\r\n\r\n")
        .await;
    // The client does not read, so the socket's buffers fill up and the server stops fetching pages.
    let mut previous_calls = 0;
    loop {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        let calls = server.fake.call_count.load(Ordering::SeqCst);
        if calls == previous_calls {
            break;
        }
        previous_calls = calls;
    }
    assert!(
        (1..6).contains(&previous_calls),
        "{previous_calls} pages were fetched for a client that does not read"
    );
    server.fake.inject_failure(InjectedFailure::Error(ServiceError::WritesStopped {
        reason: "the disk failed".into(),
    }));
    let text = connection.read_until(b"writes-stopped").await;
    let text = String::from_utf8_lossy(&text);
    assert!(
        text.contains("\"complete\":false") && text.contains("\"next\":\"k0"),
        "{}",
        &text[text.len() - 900..]
    );

    server.fake.not_ready.store(true, Ordering::SeqCst);
    let rejection =
        server.send_request("GET /v1/kv HTTP/1.1\r\nhost: a\r\naccept: application/x-ndjson\r\n\r\n").await;
    rejection.unwrap().assert_problem(503, "not-ready");
}

#[tokio::test]
async fn range_delete_requires_prefix_or_all_flag() {
    let api = populated_api().await;
    let delete = async |query: &str| api.call("DELETE", &format!("/v1/kv?{query}"), &[], "").await;
    delete("").await.assert_problem(400, "key-missing");
    for query in ["prefix=", "start=a", "end=z&prefix=", "all=false", "dry_run=true"] {
        let problem = delete(query).await.assert_problem(400, "bad-parameter");
        assert!(problem["detail"].as_str().unwrap().contains("all=true"), "{problem}");
    }
    for (query, slug) in [
        ("prefix=a&limit=0", "bad-limit"),
        ("prefix=a&dry_run=1", "bad-parameter"),
        ("prefix=a&ttl=1s", "unknown-parameter"),
        ("prefix=a&prefix=b", "duplicate-parameter"),
    ] {
        delete(query).await.assert_problem(400, slug);
    }
    let context_header = &[("mangrove-context", "t:1:1")];
    api.call("DELETE", "/v1/kv?prefix=a", context_header, "").await.assert_problem(400, "bad-header");
    assert_eq!(api.get("/v1/kv?count=true").await.json(), json!({"count": 5}));

    let dry_run = delete("prefix=dir/&dry_run=true").await.json();
    assert_eq!(dry_run, json!({"keys": 3, "dry_run": true, "next": null}));
    let limited = delete("prefix=dir/&limit=2").await.json();
    assert_eq!(limited, json!({"keys": 2, "dry_run": false, "next": "dir/sub/3"}));
    assert_eq!(item_keys(&api.get("/v1/kv").await.json()), ["a", "dir/sub/3", "z"]);
    assert_eq!(delete("all=true").await.json()["keys"], 3);
    assert_eq!(item_keys(&api.get("/v1/kv").await.json()), [""; 0]);
}

#[tokio::test]
async fn rejects_invalid_listing_parameters() {
    let api = TestApi::new();
    for (query, slug) in [
        ("limit=0", "bad-limit"),
        ("limit=1001", "bad-limit"),
        ("limit=%2B1", "bad-limit"),
        ("reverse=yes", "bad-parameter"),
        ("values=base64", "bad-parameter"),
        ("keys=true&values=true", "bad-parameter"),
        ("count=true&limit=1", "bad-parameter"),
        ("count=true&delimiter=/", "bad-parameter"),
        ("delimiter=%", "bad-percent-encoding"),
        ("order=desc", "unknown-parameter"),
    ] {
        api.get(&format!("/v1/kv?{query}")).await.assert_problem(400, slug);
    }
    for name in ["prefix", "start", "end", "delimiter"] {
        let long_target = format!("/v1/kv?{name}={}", "x".repeat(1_025));
        api.get(&long_target).await.assert_problem(400, "bad-parameter");
    }
    api.call("GET", "/v1/kv?limit=0", ACCEPT_NDJSON, "").await.assert_problem(400, "bad-limit");
    assert_eq!(api.fake.call_count.load(Ordering::SeqCst), 0);
}
