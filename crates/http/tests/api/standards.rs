//! Tests conformance to the HTTP standards on which caches, proxies and browsers rely.

use crate::raw_http::TestServer;
use test_support::router::{TestApi, TestResponse};

type Headers<'a> = &'a [(&'a str, &'a str)];

const ACCEPT_NDJSON: Headers = &[("accept", "application/x-ndjson")];

#[tokio::test]
async fn get_honors_if_match() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "1").await;
    for (tags, status) in
        [("\"e1\"", 200), ("\"x\", \"e1\",", 200), ("*", 200), ("\"x\"", 412), ("W/\"e1\"", 412), ("e1", 400)]
    {
        for (method, target) in [("GET", "/v1/kv/a"), ("HEAD", "/v1/kv?key=a"), ("GET", "/v1/kv/a?wait=1m")] {
            let response = api.call(method, target, &[("if-match", tags)], "").await;
            assert_eq!(response.status, status, "{method} {target} {tags}");
            assert_eq!(response.header("etag"), (status != 400).then_some("\"e1\""), "{method} {tags}");
        }
    }
    let mismatch = api.call("GET", "/v1/kv/a", &[("if-match", "\"x\"")], "").await;
    mismatch.assert_problem(412, "condition-failed");
    // When all siblings are requested, `If-Match` must list every one of them, as it must for a write.
    api.fake.add_sibling(b"a", b"2", None);
    for (tags, status) in [("\"e2\"", 412), ("\"e2\", \"e1\"", 200)] {
        let all_siblings = api.call("GET", "/v1/kv/a?siblings=true", &[("if-match", tags)], "").await;
        assert_eq!(all_siblings.status, status, "{tags}");
    }
    // A missing key returns 404 regardless of the precondition.
    api.call("GET", "/v1/kv/none", &[("if-match", "*")], "").await.assert_problem(404, "key-not-found");
}

fn is_uncacheable(response: &TestResponse) -> bool {
    matches!(response.header("cache-control"), Some("no-store" | "no-cache"))
}

#[tokio::test]
async fn responses_are_uncacheable_and_vary_by_accept() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "1").await;
    for target in [
        "/v1/kv/a",
        "/v1/kv/none",
        "/v1/kv?key=none",
        "/v1/kv?count=true",
        "/v1/cluster",
        "/v1/repairs",
        "/v1/tree",
        "/v1/export",
        "/v1/nothing",
        "/metrics",
        "/healthz",
        "/readyz",
        "/openapi.json",
        "/",
    ] {
        for method in ["GET", "HEAD"] {
            let response = api.call(method, target, &[], "").await;
            assert!(is_uncacheable(&response), "{method} {target}: {:?}", response.headers);
        }
    }
    for (target, headers) in [
        ("/v1/kv?limit=1", &[][..]),
        ("/v1/kv?limit=1", ACCEPT_NDJSON),
        ("/v1/kv/a?siblings=true", &[]),
        ("/v1/kv/a?siblings=true", &[("accept", "multipart/mixed")]),
        ("/v1/watch", &[]),
    ] {
        let response = api.call("GET", target, headers, "").await;
        assert!(is_uncacheable(&response), "{target}: {:?}", response.headers);
        assert_eq!(response.header("vary"), Some("accept"), "{target} {headers:?}");
    }
    let rejects_ndjson = [("accept", "application/json, application/x-ndjson;q=0")];
    let page = api.call("GET", "/v1/kv", &rejects_ndjson, "").await;
    assert_eq!(page.header("content-type"), Some("application/json"));
}

#[tokio::test]
async fn head_omits_content_length_or_matches_get() {
    let server = TestServer::start_default().await;
    server.fake.add_sibling(b"a", b"12345", None);
    let mut connection = server.connect().await;
    for (target, header, length) in [
        ("/v1/kv/a", "x: y", Some("5")),
        ("/v1/kv/a", "if-none-match: \"e1\"", None),
        ("/v1/kv", "accept: application/x-ndjson", None),
        ("/v1/export", "x: y", None),
        ("/v1/watch", "x: y", None),
    ] {
        // All requests share one connection, which must stay usable after each response.
        connection.send(format!("HEAD {target} HTTP/1.1\r\nHost: x\r\n{header}\r\n\r\n")).await;
        let head = connection.read_head().await.unwrap();
        let content_length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        assert_eq!(content_length, length, "{target} {header}: {head}");
    }
    connection.send("GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nif-none-match: \"e1\"\r\n\r\n").await;
    assert_eq!(connection.read_response().await.unwrap().status, 304);
    connection.send("GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(connection.read_response().await.unwrap().body, b"12345");
}

#[tokio::test]
async fn requires_exactly_one_host_header() {
    let server = TestServer::start_default().await;
    for (version, hosts, status) in [
        ("1.1", "", 400),
        ("1.1", "Host: x\r\n", 200),
        ("1.1", "Host: x\r\nHost: x\r\n", 400),
        ("1.0", "", 200),
        ("1.0", "Host: x\r\nHost: y\r\n", 400),
    ] {
        let response =
            server.send_request(format!("GET /healthz HTTP/{version}\r\n{hosts}\r\n")).await.unwrap();
        assert_eq!(response.status, status, "{version} {hosts:?}");
        if status == 400 {
            response.assert_problem(400, "bad-header");
        }
    }
}

#[tokio::test]
async fn options_lists_allowed_methods() {
    let api = TestApi::new();
    for (target, methods) in [
        ("/v1/kv/a", "PUT, GET, HEAD, DELETE, PATCH, OPTIONS"),
        ("/v1/cluster", "GET, HEAD, OPTIONS"),
        ("/v1/tokens/web", "DELETE, OPTIONS"),
    ] {
        let response = api.call("OPTIONS", target, &[], "").await;
        assert_eq!((response.status.as_u16(), response.header("allow")), (204, Some(methods)), "{target}");
        assert_eq!(api.call("BREW", target, &[], "").await.header("allow"), Some(methods), "{target}");
    }
    api.call("OPTIONS", "/v1/nothing", &[], "").await.assert_problem(404, "no-such-route");
}

#[tokio::test]
async fn rejection_415_lists_accepted_encodings_and_media_types() {
    let api = TestApi::new();
    for headers in [
        &[("content-encoding", "identity"), ("content-encoding", "gzip")][..],
        &[("content-encoding", "identity, br")],
    ] {
        let rejection = api.call("PUT", "/v1/kv/a", headers, "x").await;
        rejection.assert_problem(415, "unsupported-encoding");
        assert_eq!(rejection.header("accept-encoding"), Some("identity"), "{headers:?}");
    }
    assert!(api.fake.is_empty());
    for (target, accepted_types) in [
        ("/v1/batch", "application/json, application/x-ndjson"),
        ("/v1/drills", "application/json"),
        ("/v1/import", http_api::EXPORT_MEDIA_TYPE),
    ] {
        let rejection = api.call("POST", target, &[], "{}").await;
        rejection.assert_problem(415, "unsupported-media-type");
        assert_eq!(rejection.header("accept"), Some(accepted_types), "{target}");
    }
}

#[tokio::test]
async fn if_unmodified_since_is_ignored_with_if_match_and_unsupported_alone() {
    let api = TestApi::new();
    let date = "Mon, 01 Jan 2024 00:00:00 GMT";
    for (headers, status) in [
        (&[("if-modified-since", date)][..], 201),
        (&[("if-match", "\"e1\""), ("if-unmodified-since", date)], 204),
        (&[("if-match", "\"e1\""), ("if-unmodified-since", date)], 412),
        (&[("if-unmodified-since", date)], 501),
    ] {
        assert_eq!(api.call("PUT", "/v1/kv/a", headers, "x").await.status, status, "{headers:?}");
    }
}
