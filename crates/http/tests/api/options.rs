//! The options of reads and writes: what reaches the service, and what comes back.

use std::time::Duration;

use http_api::{ReadOptions, ServiceError, WriteOptions};
use model::{HowMany, Tags};

use crate::support::{Api, Failure};

#[tokio::test]
async fn the_options_reach_the_service_as_they_were_given() {
    let api = Api::new();
    api.put("/v1/kv/k", "v").await;
    assert_eq!(api.fake.state.lock().unwrap().written, WriteOptions::default());
    let options = |w, timeout| WriteOptions { w, timeout, ..WriteOptions::default() };
    for (query, expected) in [
        ("w=1", options(HowMany::default(), None)),
        ("w=quorum", options(HowMany::Quorum, None)),
        ("timeout=1.5s&w=all", options(HowMany::All, Some(Duration::from_millis(1_500)))),
        ("w=3&timeout=1ms", options("3".parse().unwrap(), Some(Duration::from_millis(1)))),
    ] {
        for (method, target) in [("PUT", "/v1/kv/k?"), ("PUT", "/v1/kv?key=k&"), ("DELETE", "/v1/kv/k?")] {
            assert_eq!(
                api.call(method, &format!("{target}{query}"), &[], "v").await.status.as_u16() / 100,
                2
            );
            assert_eq!(api.fake.state.lock().unwrap().written, expected, "{method} {target}{query}");
        }
    }
    let headers = [("mangrove-context", "any")];
    api.call("HEAD", "/v1/kv/k?r=quorum&timeout=20s", &headers, "").await;
    let (r, timeout) = (HowMany::Quorum, Some(Duration::from_secs(20)));
    let expected = ReadOptions { r, timeout, context: Some("any".into()), trace: None };
    assert_eq!(api.fake.state.lock().unwrap().read, expected);
}

#[tokio::test]
async fn every_wrong_term_is_named_and_stores_nothing() {
    let api = Api::new();
    for (method, target, slug) in [
        ("PUT", "/v1/kv/a?w=0", "bad-parameter"),
        ("PUT", "/v1/kv/a?w=%2B1", "bad-parameter"),
        ("PUT", "/v1/kv/a?w=most", "bad-parameter"),
        ("PUT", "/v1/kv/a?r=1", "unknown-parameter"),
        ("DELETE", "/v1/kv/a?w=%ff", "bad-parameter"),
        ("GET", "/v1/kv/a?r=", "bad-parameter"),
        ("GET", "/v1/kv/a?r=99999999999", "bad-parameter"),
        ("GET", "/v1/kv/a?w=1", "unknown-parameter"),
        ("PUT", "/v1/kv/a?timeout=5", "bad-parameter"),
        ("PUT", "/v1/kv/a?timeout=0s", "bad-parameter"),
        ("DELETE", "/v1/kv/a?timeout=21s", "bad-parameter"),
        ("GET", "/v1/kv/a?timeout=-1s", "bad-parameter"),
    ] {
        api.call(method, target, &[], "value").await.is_problem(400, slug);
        assert!(api.fake.is_empty(), "{method} {target}");
    }
}

#[tokio::test]
async fn a_condition_that_does_not_hold_is_412_with_the_tag_that_is_there() {
    let api = Api::new();
    let put = async |name: &str, tags: &str| api.call("PUT", "/v1/kv/k", &[(name, tags)], "v").await;
    assert_eq!(put("if-none-match", "*").await.status, 201);
    let taken = put("if-none-match", "*").await;
    taken.is_problem(412, "condition-failed");
    assert_eq!((taken.header("etag"), taken.header("mangrove-siblings")), (Some("\"e1\""), Some("1")));
    assert_eq!(taken.header("mangrove-context"), None, "the value was not shown");
    put("if-match", "\"e0\"").await.is_problem(412, "condition-failed");
    assert_eq!(put("if-match", "\"e0\", \"e1\"").await.status, 204);
    // Two lines are one list.
    let lines = [("if-match", "\"e0\""), ("if-match", "\"e2\"")];
    assert_eq!(api.call("DELETE", "/v1/kv/k", &lines, "").await.status, 204);
    let tags = Tags::These(vec!["e0".into(), "e2".into()]);
    assert_eq!(api.fake.state.lock().unwrap().written.conditions.if_match, Some(tags));
    let gone = put("if-match", "*").await;
    gone.is_problem(412, "condition-failed");
    assert_eq!((gone.header("etag"), gone.header("mangrove-siblings")), (None, Some("0")));
    assert!(gone.header("mangrove-context").is_some(), "there was nothing to show");
}

#[tokio::test]
async fn a_write_that_too_few_have_says_how_many_do() {
    let api = Api::new();
    api.fake.fail(Failure::Error(ServiceError::TooFewCopies { stored: 2, wanted: 3 }));
    let answer = api.put("/v1/kv/k?w=3", "v").await;
    let document = answer.is_problem(503, "too-few-copies");
    assert_eq!(answer.header("mangrove-copies"), Some("2"));
    assert!(document["detail"].as_str().unwrap().contains("by 2 of the 3 members"), "{document}");
}

#[tokio::test]
async fn siblings_come_in_parts_to_who_asks_for_them() {
    let api = Api::new();
    api.fake.add_sibling(b"k", b"one\r\n--", Some("text/plain"));
    api.fake.add_sibling(b"k", b"\x00\xff", None);
    let target = "/v1/kv/k?siblings=true";
    let answer = api.call("GET", target, &[("accept", "multipart/mixed")], "").await;
    assert_eq!((answer.status.as_u16(), answer.header("mangrove-siblings")), (200, Some("2")));
    assert!(answer.header("mangrove-context").is_some());
    let boundary = answer.header("content-type").unwrap().strip_prefix("multipart/mixed; boundary=").unwrap();
    let mut expected = Vec::new();
    for (kind, tag, value) in
        [("application/octet-stream", "e2", &b"\x00\xff"[..]), ("text/plain", "e1", b"one\r\n--")]
    {
        let head = format!("--{boundary}\r\nContent-Type: {kind}\r\nETag: \"{tag}\"\r\n\r\n");
        expected.extend([head.as_bytes(), value, b"\r\n"].concat());
    }
    expected.extend(format!("--{boundary}--\r\n").as_bytes());
    assert_eq!(answer.body, expected);
    let again = api.call("GET", target, &[("accept", "multipart/mixed")], "").await;
    assert_ne!(
        again.header("content-type"),
        answer.header("content-type"),
        "nobody can foresee the boundary"
    );
    let json = api.call("GET", target, &[("accept", "application/json")], "").await;
    assert_eq!(json.header("content-type"), Some("application/json"));
    // One value is not in parts.
    let one = api.call("GET", "/v1/kv/k", &[("accept", "multipart/mixed")], "").await;
    assert_eq!(&one.body[..], b"\x00\xff");
}
