//! Tests `/v1/batch`, which runs several operations in one request.

use std::sync::atomic::Ordering;
use std::time::Duration;

use http_api::BATCH_BYTES_MAX;
use model::HowMany;
use serde_json::{Value, json};
use service::ServiceError;
use test_support::fake::InjectedFailure;
use test_support::router::{TestApi, TestResponse};

const JSON_HEADERS: &[(&str, &str)] = &[("content-type", "application/json")];
const NDJSON_HEADERS: &[(&str, &str)] = &[("content-type", "application/x-ndjson")];

async fn send_batch(api: &TestApi, operations: Value) -> TestResponse {
    api.call("POST", "/v1/batch", JSON_HEADERS, json!({ "operations": operations }).to_string()).await
}

#[tokio::test]
async fn operations_run_in_order_with_individual_results() {
    let api = TestApi::new();
    let response = send_batch(
        &api,
        json!([
            {"op": "put", "key": "a/%FF", "value": "/w==", "content_type": "x/y", "ttl": "30s"},
            {"op": "get", "key": "a/%FF", "text": true},
            {"op": "put", "key": "a/%FF", "text": "h\u{fc}"},
            {"op": "get", "key": "a/%FF", "text": true},
            {"op": "put", "key": "b", "text": "", "context": "not one"},
            {"op": "delete", "key": "a/%FF"},
            {"op": "get", "key": "a/%FF"},
            {"op": "put", "key": "b", "text": "1", "add": true},
        ]),
    )
    .await;
    assert_eq!(response.status, 200);
    let body = response.json();
    let results = body["results"].as_array().unwrap();
    let statuses: Vec<u64> = results.iter().map(|result| result["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [201, 200, 204, 200, 400, 204, 404, 201]);
    assert_eq!(results[0]["key"], "a/%FF");
    assert!(results[0]["etag"] == "e1" && results[0]["expires"].is_string(), "{}", results[0]);
    let fields = ["value", "content_type", "siblings"].map(|name| results[1][name].clone());
    assert_eq!(fields, [json!("/w=="), json!("x/y"), json!(1)]);
    assert_eq!((&results[3]["text"], &results[3]["value"]), (&json!("h\u{fc}"), &Value::Null));
    assert_eq!(results[4]["problem"]["type"], "urn:mangrove:problem:bad-context");
    assert_eq!(results[6]["problem"]["type"], "urn:mangrove:problem:key-not-found");
    assert_eq!(api.fake.values(b"b"), [b"1"]);
}

#[tokio::test]
async fn preconditions_apply_per_operation() {
    let api = TestApi::new();
    let response = send_batch(
        &api,
        json!([
            {"op": "put", "key": "a", "text": "1", "if_none_match": "*"},
            {"op": "put", "key": "a", "text": "2", "if_none_match": "*"},
            {"op": "put", "key": "a", "text": "3", "if_match": "e1"},
            {"op": "delete", "key": "a", "if_match": ["e1", "e9"]},
            {"op": "delete", "key": "a", "if_match": ["e1", "e2"], "if_none_match": "e1"},
            {"op": "put", "key": "a", "text": "4", "if_match": "*"},
        ]),
    )
    .await;
    let results = response.json()["results"].clone();
    let statuses: Vec<&Value> = results.as_array().unwrap().iter().map(|result| &result["status"]).collect();
    assert_eq!(statuses, [201, 412, 204, 412, 204, 412]);
    // Each result has the fields that a standalone PUT would return as headers.
    let etag_and_siblings = |index: usize| ["etag", "siblings"].map(|name| results[index][name].clone());
    assert_eq!(
        (etag_and_siblings(1), etag_and_siblings(3)),
        ([json!("e1"), json!(1)], [json!("e2"), json!(1)])
    );
    assert_eq!((etag_and_siblings(5), results[5]["context"].is_string()), ([Value::Null, json!(0)], true));
    assert_eq!(results[1]["problem"]["type"], "urn:mangrove:problem:condition-failed");
}

/// A plain word such as `test` is also valid base64. The server still decodes and stores it as base64, but
/// adds a hint to the result.
#[tokio::test]
async fn hints_when_base64_value_looks_like_plain_text() {
    let api = TestApi::new();
    let put = |value: &str| json!({"op": "put", "key": "a", "value": value});
    let words = ["test", "Test", "true", "1234", "hello123"];
    let non_words = ["", "dGVzdA==", "/w==", "3q2+7w==", "AAEC"];
    let operations: Vec<Value> = words.into_iter().chain(non_words).map(put).collect();
    let results = send_batch(&api, operations.into()).await.json()["results"].clone();
    for (result, index) in results.as_array().unwrap().iter().zip(0..) {
        assert!(result["status"].as_u64().unwrap() < 300, "{result}");
        let hint = result["hint"].as_str();
        assert_eq!(hint.is_some_and(|hint| hint.contains("'text'")), index < words.len(), "{result}");
    }
    assert_eq!(api.fake.values(b"a"), [[0, 1, 2]]);
}

#[tokio::test]
async fn w_applies_to_whole_batch_and_is_reported_per_operation() {
    let api = TestApi::new();
    let operations =
        json!({"operations": [{"op": "put", "key": "a", "text": "1"}, {"op": "get", "key": "a"}]});
    let send_with_query = async |query: &str| {
        api.call("POST", &format!("/v1/batch{query}"), JSON_HEADERS, operations.to_string()).await
    };
    assert_eq!(send_with_query("").await.status, 200);
    assert_eq!(api.fake.state.lock().unwrap().last_batch_options, (HowMany::default(), None));
    api.fake.state.lock().unwrap().batch_write_error =
        Some(ServiceError::TooFewCopies { stored: 2, required: 3, counts_zones: false });
    let results = send_with_query("?w=all&timeout=2s").await.json()["results"].clone();
    assert_eq!(
        api.fake.state.lock().unwrap().last_batch_options,
        (HowMany::All, Some(Duration::from_secs(2)))
    );
    assert_eq!((&results[0]["status"], &results[0]["copies"]), (&json!(503), &json!(2)));
    assert_eq!(results[0]["problem"]["type"], "urn:mangrove:problem:too-few-copies");
    assert_eq!((&results[1]["status"], &results[1]["copies"]), (&json!(200), &Value::Null));
    for invalid_query in ["?w=0", "?w=1025", "?timeout=21s"] {
        send_with_query(invalid_query).await.assert_problem(400, "bad-parameter");
    }
    api.fake.inject_failure(InjectedFailure::Error(ServiceError::TooFewMembers {
        required: 2,
        live: 1,
        members: 3,
    }));
    send_with_query("?w=2").await.assert_problem(503, "too-few-members");
}

#[tokio::test]
async fn ndjson_batch_gets_ndjson_response() {
    let api = TestApi::new();
    let body = "{\"op\":\"put\",\"key\":\"a\",\"text\":\"1\"}\r\n\n{\"op\":\"get\",\"key\":\"a\"}";
    let response = api.call("POST", "/v1/batch", NDJSON_HEADERS, body).await;
    assert_eq!(response.header("content-type"), Some("application/x-ndjson"));
    let text = String::from_utf8(response.body.to_vec()).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.len(), 2);
    assert_eq!((&lines[0]["status"], &lines[1]["value"]), (&json!(201), &json!("MQ==")));
    let empty_response = api.call("POST", "/v1/batch", NDJSON_HEADERS, "").await;
    assert!(empty_response.status == 200 && empty_response.body.is_empty());
    assert_eq!(send_batch(&api, json!([])).await.json(), json!({"results": []}));
}

#[tokio::test]
async fn malformed_batch_applies_no_operations() {
    let api = TestApi::new();
    let valid_line = "{\"op\":\"put\",\"key\":\"a\",\"text\":\"1\"}\n";
    for (headers, body, status, slug) in [
        (NDJSON_HEADERS, format!("{valid_line}{valid_line}{{\"op\":"), 400, "bad-json"),
        (NDJSON_HEADERS, format!("{valid_line}{{\"op\":\"put\",\"key\":\"b\"}}"), 400, "bad-field"),
        (
            JSON_HEADERS,
            format!("{{\"operations\":[{valid_line},{{\"op\":\"get\",\"key\":\"a\",\"x\":1}}]}}"),
            400,
            "unknown-field",
        ),
        (JSON_HEADERS, valid_line.to_owned(), 400, "unknown-field"),
        (JSON_HEADERS, String::new(), 400, "bad-json"),
        (&[], valid_line.to_owned(), 415, "unsupported-media-type"),
        (NDJSON_HEADERS, "\n".repeat(BATCH_BYTES_MAX + 1), 413, "body-too-large"),
    ] {
        let document =
            api.call("POST", "/v1/batch", headers, body.clone()).await.assert_problem(status, slug);
        if status == 400 {
            let detail = document["detail"].as_str().unwrap();
            assert!(
                detail.contains("Nothing was done")
                    && (detail.contains("ine ") || detail.contains("Operation 2"))
            );
        }
    }
    api.call("POST", "/v1/batch?sync=true", JSON_HEADERS, "{}")
        .await
        .assert_problem(400, "unknown-parameter");
    let get_response = api.get("/v1/batch").await;
    get_response.assert_problem(405, "method-not-allowed");
    assert_eq!(get_response.header("allow"), Some("POST, OPTIONS"));
    assert!(api.fake.is_empty() && api.fake.call_count.load(Ordering::SeqCst) == 0);
    api.fake.not_ready.store(true, Ordering::SeqCst);
    send_batch(&api, json!([])).await.assert_problem(503, "not-ready");
}
