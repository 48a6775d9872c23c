//! Tests how read and write options are passed to the service, and how they affect the response.

use std::time::Duration;

use model::{HowMany, Tags};
use service::{ReadOptions, ServiceError, WriteOptions};
use test_support::fake::{FENCE, InjectedFailure};
use test_support::router::TestApi;

#[tokio::test]
async fn passes_options_to_service_unchanged() {
    let api = TestApi::new();
    api.put("/v1/kv/k", "v").await;
    assert_eq!(api.fake.state.lock().unwrap().last_write_options, WriteOptions::default());
    let options = |w, timeout| WriteOptions { w, timeout, ..WriteOptions::default() };
    for (query, expected) in [
        ("w=1", options(HowMany::ONE, None)),
        ("w=quorum", options(HowMany::Quorum, None)),
        ("timeout=1.5s&w=all", options(HowMany::All, Some(Duration::from_millis(1_500)))),
        ("w=3&timeout=1ms", options("3".parse().unwrap(), Some(Duration::from_millis(1)))),
    ] {
        for (method, target) in [("PUT", "/v1/kv/k?"), ("PUT", "/v1/kv?key=k&"), ("DELETE", "/v1/kv/k?")] {
            assert_eq!(
                api.call(method, &format!("{target}{query}"), &[], "v").await.status.as_u16() / 100,
                2
            );
            assert_eq!(
                api.fake.state.lock().unwrap().last_write_options,
                expected,
                "{method} {target}{query}"
            );
        }
    }
    let headers = [("mangrove-context", "any")];
    api.call("HEAD", "/v1/kv/k?r=quorum&timeout=20s", &headers, "").await;
    let (r, timeout) = (HowMany::Quorum, Some(Duration::from_secs(20)));
    let expected = ReadOptions { r, timeout, context: Some("any".into()), ..ReadOptions::default() };
    assert_eq!(api.fake.state.lock().unwrap().last_read_options, expected);
}

#[tokio::test]
async fn rejects_invalid_options_without_storing() {
    let api = TestApi::new();
    for (method, target, slug) in [
        ("PUT", "/v1/kv/a?w=0", "bad-parameter"),
        ("PUT", "/v1/kv/a?w=%2B1", "bad-parameter"),
        ("PUT", "/v1/kv/a?w=most", "bad-parameter"),
        ("PUT", "/v1/kv/a?r=2", "bad-parameter"),
        ("DELETE", "/v1/kv/a?w=%ff", "bad-parameter"),
        ("GET", "/v1/kv/a?r=", "bad-parameter"),
        ("GET", "/v1/kv/a?r=99999999999", "bad-parameter"),
        ("GET", "/v1/kv/a?w=1", "unknown-parameter"),
        ("PUT", "/v1/kv/a?timeout=5", "bad-parameter"),
        ("PUT", "/v1/kv/a?timeout=0s", "bad-parameter"),
        ("DELETE", "/v1/kv/a?timeout=21s", "bad-parameter"),
        ("GET", "/v1/kv/a?timeout=-1s", "bad-parameter"),
    ] {
        api.call(method, target, &[], "value").await.assert_problem(400, slug);
        assert!(api.fake.is_empty(), "{method} {target}");
    }
}

#[tokio::test]
async fn failed_precondition_returns_412_with_current_etag() {
    let api = TestApi::new();
    let put = async |name: &str, tags: &str| api.call("PUT", "/v1/kv/k", &[(name, tags)], "v").await;
    assert_eq!(put("if-none-match", "*").await.status, 201);
    let conflict = put("if-none-match", "*").await;
    conflict.assert_problem(412, "condition-failed");
    assert_eq!((conflict.header("etag"), conflict.header("mangrove-siblings")), (Some("\"e1\""), Some("1")));
    assert_eq!(conflict.header("mangrove-context"), None, "the client has not seen the value");
    put("if-match", "\"e0\"").await.assert_problem(412, "condition-failed");
    assert_eq!(put("if-match", "\"e0\", \"e1\"").await.status, 204);
    // Repeated headers are combined into one list.
    let repeated_headers = [("if-match", "\"e0\""), ("if-match", "\"e2\"")];
    assert_eq!(api.call("DELETE", "/v1/kv/k", &repeated_headers, "").await.status, 204);
    let tags = Tags::These(vec!["e0".into(), "e2".into()]);
    assert_eq!(api.fake.state.lock().unwrap().last_write_options.conditions.if_match, Some(tags));
    let after_delete = put("if-match", "*").await;
    after_delete.assert_problem(412, "condition-failed");
    assert_eq!((after_delete.header("etag"), after_delete.header("mangrove-siblings")), (None, Some("0")));
    assert!(after_delete.header("mangrove-context").is_some(), "a deleted key must have a context token");
}

#[tokio::test]
async fn write_accepts_a_tag_that_a_proxy_has_weakened() {
    let api = TestApi::new();
    api.put("/v1/kv/k", "v").await;
    for status in [204, 412] {
        assert_eq!(api.call("PUT", "/v1/kv/k", &[("if-match", "W/\"e1\"")], "w").await.status, status);
    }
}

#[tokio::test]
async fn conditions_ignore_the_encoding_that_a_proxy_has_added_to_a_tag() {
    let api = TestApi::new();
    api.put("/v1/kv/k", "v").await;
    for (method, name, tag, status) in [
        ("GET", "if-match", "\"e1-gzip\"", 200),
        ("GET", "if-none-match", "\"e1-br\"", 304),
        ("PUT", "if-none-match", "\"e1-gzip\"", 412),
        ("PUT", "if-match", "W/\"e1-zstd\"", 204),
        ("PUT", "if-match", "\"e1-gzip\"", 412),
    ] {
        assert_eq!(api.call(method, "/v1/kv/k", &[(name, tag)], "").await.status, status, "{method} {name}");
    }
    let batch = r#"{"operations": [{"op": "delete", "key": "k", "if_match": "e2-gzip"}]}"#;
    let response = api.call("POST", "/v1/batch", &[("content-type", "application/json")], batch).await;
    assert_eq!(response.json()["results"][0]["status"], 204);
}

#[tokio::test]
async fn only_decided_writes_have_a_fence() {
    let api = TestApi::new();
    let fence = FENCE.to_string();
    for (method, query) in
        [("PUT", "ttl=1h"), ("PUT", "field=f"), ("PATCH", "ttl=1h"), ("DELETE", "timeout=1s")]
    {
        let target = format!("/v1/kv/k?{query}");
        let condition = [("if-none-match", "\"other\"")];
        assert_eq!(api.call(method, &target, &condition, "").await.header("mangrove-fence"), Some(&*fence));
        assert_eq!(api.call(method, &target, &[], "").await.header("mangrove-fence"), None);
    }
    let lines = r#"{"op":"put","key":"b","text":"v","if_none_match":"*"}
        {"op":"patch","key":"b","ttl":"1h","if_match":"*"}
        {"op":"delete","key":"b","if_match":"*"}
        {"op":"put","key":"b","text":"v"}"#;
    let response = api.call("POST", "/v1/batch", &[("content-type", "application/x-ndjson")], lines).await;
    let field = format!(r#""fence":"{fence}""#);
    let has_fence: Vec<bool> = response.text().lines().map(|line| line.contains(&field)).collect();
    assert_eq!(has_fence, [true, true, true, false], "{}", response.text());
}

#[tokio::test]
async fn only_a_read_of_one_key_can_be_linearizable() {
    let api = TestApi::new();
    for (method, target) in [
        ("PUT", "/v1/kv/k?r=linearizable"),
        ("DELETE", "/v1/kv?prefix=k&r=linearizable"),
        ("POST", "/v1/batch?r=linearizable"),
    ] {
        let document = api.call(method, target, &[], "").await.assert_problem(400, "bad-parameter");
        assert!(document["detail"].as_str().unwrap().contains("GET or HEAD of one key"), "{document}");
    }
    api.put("/v1/kv/k?w=linearizable", "v").await.assert_problem(400, "bad-parameter");
    api.get("/v1/kv?r=linearizable").await.assert_problem(400, "unknown-parameter");
    api.put("/v1/kv/k", "v").await;
    for method in ["GET", "HEAD"] {
        assert_eq!(api.call(method, "/v1/kv/k?r=linearizable", &[], "").await.status, 200);
        assert_eq!(api.fake.state.lock().unwrap().last_read_options.r, HowMany::Linearizable);
    }
}

#[tokio::test]
async fn too_few_copies_reports_copy_count() {
    let api = TestApi::new();
    api.fake.inject_failure(InjectedFailure::Error(ServiceError::TooFewCopies {
        stored: 2,
        required: 3,
        counts_zones: false,
    }));
    let response = api.put("/v1/kv/k?w=3", "v").await;
    let document = response.assert_problem(503, "too-few-copies");
    assert_eq!(response.header("mangrove-copies"), Some("2"));
    assert!(document["detail"].as_str().unwrap().contains("by 2 of the 3 members"), "{document}");
}

#[tokio::test]
async fn returns_siblings_as_multipart_when_accepted() {
    let api = TestApi::new();
    api.fake.add_sibling(b"k", b"one\r\n--", Some("text/plain"));
    api.fake.add_sibling(b"k", b"\x00\xff", None);
    let target = "/v1/kv/k?siblings=true";
    let response = api.call("GET", target, &[("accept", "multipart/mixed")], "").await;
    assert_eq!((response.status.as_u16(), response.header("mangrove-siblings")), (200, Some("2")));
    assert!(response.header("mangrove-context").is_some());
    let boundary =
        response.header("content-type").unwrap().strip_prefix("multipart/mixed; boundary=").unwrap();
    let mut expected = Vec::new();
    for (content_type, etag, value) in
        [("application/octet-stream", "e2", &b"\x00\xff"[..]), ("text/plain", "e1", b"one\r\n--")]
    {
        let part_headers =
            format!("--{boundary}\r\nContent-Type: {content_type}\r\nETag: \"{etag}\"\r\n\r\n");
        expected.extend([part_headers.as_bytes(), value, b"\r\n"].concat());
    }
    expected.extend(format!("--{boundary}--\r\n").as_bytes());
    assert_eq!(response.body, expected);
    let second_response = api.call("GET", target, &[("accept", "multipart/mixed")], "").await;
    assert_ne!(
        second_response.header("content-type"),
        response.header("content-type"),
        "the boundary must be unpredictable"
    );
    let json_response = api.call("GET", target, &[("accept", "application/json")], "").await;
    assert_eq!(json_response.header("content-type"), Some("application/json"));
    // A read without `siblings=true` never returns a multipart response.
    let single_value = api.call("GET", "/v1/kv/k", &[("accept", "multipart/mixed")], "").await;
    assert_eq!(&single_value.body[..], b"\x00\xff");
}
