//! Tests invalid requests and service failures. Each must return a problem document with the right status,
//! type and detail, and must store nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use futures_util::future::poll_immediate;
use futures_util::{StreamExt, stream};
use http_api::{RequestLimits, RouterOptions};
use service::{AccessPolicy, ServiceError, ServiceHandle, ShareLimits};
use test_support::fake::{FakeService, InjectedFailure, VALUE_BYTES_MAX};
use test_support::router::TestApi;
use tokio::time::timeout;
use tower::ServiceExt;

const OVERSIZED_KEY_LEN: usize = 1025;

#[tokio::test]
async fn rejects_invalid_targets_without_storing() {
    let api = TestApi::new();
    let long_key = "k".repeat(OVERSIZED_KEY_LEN);
    let huge_key = "k".repeat(17 * 1024);
    let cases: &[(&str, &str, u16, &str)] = &[
        ("PUT", "/v1/kv/", 400, "key-empty"),
        ("GET", "/v1/kv/", 400, "key-empty"),
        ("PUT", "/v1/kv?key=", 400, "key-empty"),
        ("GET", "/v1/kv?key", 400, "key-empty"),
        ("PUT", "/v1/kv", 400, "key-missing"),
        ("DELETE", "/v1/kv", 400, "key-missing"),
        ("PUT", &format!("/v1/kv/{long_key}"), 400, "key-too-long"),
        ("GET", &format!("/v1/kv/{long_key}"), 400, "key-too-long"),
        ("PUT", &format!("/v1/kv?key={long_key}"), 400, "key-too-long"),
        ("PUT", &format!("/v1/kv/{huge_key}"), 414, "uri-too-long"),
        ("GET", &format!("/{huge_key}"), 414, "uri-too-long"),
        ("PUT", "/v1/kv/a%", 400, "bad-percent-encoding"),
        ("PUT", "/v1/kv/a%4", 400, "bad-percent-encoding"),
        ("PUT", "/v1/kv/a%zz", 400, "bad-percent-encoding"),
        ("PUT", "/v1/kv?key=%g1", 400, "bad-percent-encoding"),
        ("GET", "/v1/kv?prefix=%", 400, "bad-percent-encoding"),
        ("PUT", "/v1/kv/a?ttl=30", 400, "bad-ttl"),
        ("PUT", "/v1/kv/a?siblings=true", 400, "unknown-parameter"),
        ("GET", "/v1/kv/a?key=b", 400, "unknown-parameter"),
        ("DELETE", "/v1/kv/a?x", 400, "unknown-parameter"),
        ("PUT", "/v1/kv?key=a&limit=1", 400, "unknown-parameter"),
        ("GET", "/v1/kv?key=a&prefix=b", 400, "unknown-parameter"),
        ("GET", "/v1/kv?perfix=a", 400, "unknown-parameter"),
        ("GET", "/v1/kv?siblings=true", 400, "unknown-parameter"),
        ("GET", "/v1/cluster?verbose", 400, "unknown-parameter"),
        ("GET", "/healthz?a=b", 400, "unknown-parameter"),
        ("GET", "/readyz?a=b", 400, "unknown-parameter"),
        ("PUT", "/v1/kv?key=a&key=b", 400, "duplicate-parameter"),
        ("GET", "/v1/kv/a?siblings=true&siblings=true", 400, "duplicate-parameter"),
        ("GET", "/v1/kv?limit=1&limit=2", 400, "duplicate-parameter"),
        ("GET", "/v1/kv/a?siblings=yes", 400, "bad-parameter"),
        ("GET", "/v1/kv/a?siblings", 400, "bad-parameter"),
        ("GET", &format!("/v1/kv?prefix={long_key}"), 400, "bad-parameter"),
        ("GET", &format!("/v1/kv?start={long_key}"), 400, "bad-parameter"),
        ("GET", "/v1/kv?limit=0", 400, "bad-limit"),
        ("GET", "/v1/kv?limit=1001", 400, "bad-limit"),
        ("GET", "/v1/kv?limit=", 400, "bad-limit"),
        ("GET", "/v1/kv?limit=-1", 400, "bad-limit"),
        ("GET", "/v1/kv?limit=%2B1", 400, "bad-limit"),
        ("GET", "/v1/kv?limit=99999999999999999999999", 400, "bad-limit"),
        ("GET", "/nothing", 404, "no-such-route"),
        ("PUT", "/v1/kvs/a", 404, "no-such-route"),
        ("PUT", "/v1", 404, "no-such-route"),
        ("GET", "/v1/cluster/", 404, "no-such-route"),
        ("GET", "/v1/kv/never", 404, "key-not-found"),
        ("POST", "/v1/kv/a", 405, "method-not-allowed"),
        ("TRACE", "/v1/kv/a", 405, "method-not-allowed"),
        ("BREW", "/v1/kv/", 405, "method-not-allowed"),
        ("PUT", "/v1/cluster", 405, "method-not-allowed"),
        ("POST", "/healthz", 405, "method-not-allowed"),
        ("DELETE", "/readyz", 405, "method-not-allowed"),
    ];
    for (method, target, status, slug) in cases {
        let response = api.call(method, target, &[], "value").await;
        let document = response.assert_problem(*status, slug);
        let instance = document.get("instance").and_then(|instance| instance.as_str());
        assert_eq!(instance, Some(*target).filter(|target| target.len() < 2048), "{method} {target}");
        assert!(api.fake.is_empty(), "{method} {target}");
    }
}

#[tokio::test]
async fn errors_list_known_parameters_and_allowed_methods() {
    let api = TestApi::new();
    for (target, expected_detail) in [
        ("/v1/kv/a?x=1", "Known: siblings, r, timeout, wait, field, element, raw."),
        ("/v1/kv?key=a&x=1", "Known: key, siblings, r, timeout, wait, field, element, raw."),
        ("/v1/kv?x=1", "Known: prefix, start, end, limit,"),
    ] {
        let document = api.get(target).await.assert_problem(400, "unknown-parameter");
        assert!(document["detail"].as_str().unwrap().contains(expected_detail), "{document}");
    }
    let post_response = api.call("POST", "/v1/kv/a", &[], "").await;
    assert_eq!(post_response.header("allow"), Some("PUT, GET, HEAD, DELETE, PATCH, OPTIONS"));
    assert_eq!(api.put("/v1/cluster", "").await.header("allow"), Some("GET, HEAD, OPTIONS"));
    assert_eq!(api.put("/v1/repairs", "").await.header("allow"), Some("GET, HEAD, POST, OPTIONS"));
}

/// The request's method and headers, followed by the expected status and problem type.
type HeaderCase<'a> = (&'a str, &'a [(&'a str, &'a str)], u16, &'a str);

#[tokio::test]
async fn rejects_invalid_headers_without_storing() {
    let api = TestApi::new();
    let long_value = "x".repeat(257);
    let huge_value = "x".repeat(33 * 1024);
    let cases: &[HeaderCase] = &[
        ("PUT", &[("content-type", &long_value)], 400, "bad-header"),
        ("PUT", &[("content-type", "t\u{e9}xt")], 400, "bad-header"),
        ("PUT", &[("content-type", "a/b"), ("content-type", "c/d")], 400, "bad-header"),
        ("PUT", &[("content-range", "bytes 0-4/10")], 400, "bad-header"),
        ("PUT", &[("mangrove-context", "x"), ("mangrove-context", "y")], 400, "bad-header"),
        ("PUT", &[("mangrove-context", "forged")], 400, "bad-context"),
        ("PUT", &[("mangrove-context", "")], 400, "bad-context"),
        ("PUT", &[("mangrove-context", "t\u{e9}")], 400, "bad-context"),
        ("DELETE", &[("mangrove-context", "forged")], 400, "bad-context"),
        ("DELETE", &[("mangrove-context", "x"), ("mangrove-context", "y")], 400, "bad-header"),
        ("PUT", &[("content-encoding", "gzip")], 415, "unsupported-encoding"),
        ("PUT", &[("if-match", "\"e1\"")], 412, "condition-failed"),
        ("DELETE", &[("if-match", "*")], 412, "condition-failed"),
        ("PUT", &[("if-match", "e1")], 400, "bad-header"),
        ("PUT", &[("if-match", "")], 400, "bad-header"),
        ("PUT", &[("if-none-match", "*, \"e1\"")], 400, "bad-header"),
        ("DELETE", &[("if-none-match", "\"e\u{e9}\"")], 400, "bad-header"),
        ("PUT", &[("if-unmodified-since", "x")], 501, "unsupported-condition"),
        ("DELETE", &[("if-unmodified-since", "x")], 501, "unsupported-condition"),
        ("GET", &[("mangrove-context", "x"), ("mangrove-context", "y")], 400, "bad-header"),
        ("PUT", &[("x-huge", &huge_value)], 431, "headers-too-large"),
        ("GET", &[("cookie", &huge_value)], 431, "headers-too-large"),
    ];
    for (method, headers, status, slug) in cases {
        api.call(method, "/v1/kv/a", headers, "value").await.assert_problem(*status, slug);
        assert!(api.fake.is_empty(), "{method} {slug}");
    }
    let identity = api.call("PUT", "/v1/kv/a", &[("content-encoding", "identity")], "value").await;
    assert_eq!(identity.status, 201);
}

#[tokio::test]
async fn rejects_context_token_of_another_key() {
    let api = TestApi::new();
    let context_token = api.put("/v1/kv/a", "1").await.header("mangrove-context").unwrap().to_owned();
    let response = api.call("PUT", "/v1/kv/b", &[("mangrove-context", &context_token)], "2").await;
    response.assert_problem(400, "bad-context");
    assert_eq!(api.call("PUT", "/v1/kv/a", &[("mangrove-context", &context_token)], "2").await.status, 204);
}

/// Returns a body of `count` chunks that has no `Content-Length`.
fn chunked_body(count: usize, chunk_len: usize) -> Body {
    Body::from_stream(
        stream::iter(0..count).map(move |_| Ok::<_, std::io::Error>(Bytes::from(vec![7; chunk_len]))),
    )
}

#[tokio::test]
async fn rejects_oversized_value_with_content_length_or_chunked() {
    let api = TestApi::new();
    let oversized_value = vec![0; VALUE_BYTES_MAX + 1];
    let response = api.call("PUT", "/v1/kv/a", &[], oversized_value).await;
    let document = response.assert_problem(413, "value-too-large");
    assert!(document["detail"].as_str().unwrap().contains("65536"));
    for body in [chunked_body(65, 1024), chunked_body(1, VALUE_BYTES_MAX + 1), chunked_body(100_000, 1024)] {
        api.call("PUT", "/v1/kv/a", &[], body).await.assert_problem(413, "value-too-large");
    }
    assert_eq!(api.fake.call_count.load(Ordering::SeqCst), 0);
    assert_eq!(api.call("PUT", "/v1/kv/a", &[], chunked_body(64, 1024)).await.status, 201);
    assert_eq!(api.fake.values(b"a"), [vec![7; VALUE_BYTES_MAX]]);
}

#[tokio::test]
async fn interrupted_or_stalled_body_stores_nothing() {
    let options = RouterOptions { body_idle_timeout: Duration::from_millis(50), ..RouterOptions::default() };
    let api = TestApi::with_options(options);
    let interrupted = stream::iter([Ok(Bytes::from("half")), Err(std::io::Error::other("gone"))]);
    api.call("PUT", "/v1/kv/a", &[], Body::from_stream(interrupted)).await.assert_problem(400, "bad-body");
    let stalled = stream::iter([Ok::<_, std::io::Error>(Bytes::from("half"))]).chain(stream::pending());
    api.call("PUT", "/v1/kv/a", &[], Body::from_stream(stalled)).await.assert_problem(408, "request-timeout");
    let options =
        RouterOptions { body_total_timeout: Duration::from_millis(100), ..RouterOptions::default() };
    let short_timeout_api = TestApi::with_options(options);
    let trickle = stream::unfold((), |()| async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        Some((Ok::<_, std::io::Error>(Bytes::from("x")), ()))
    });
    short_timeout_api
        .call("PUT", "/v1/kv/a", &[], Body::from_stream(trickle))
        .await
        .assert_problem(408, "request-timeout");
    assert_eq!(
        api.fake.call_count.load(Ordering::SeqCst) + short_timeout_api.fake.call_count.load(Ordering::SeqCst),
        0
    );
}

#[tokio::test(start_paused = true)]
async fn steadily_arriving_body_does_not_time_out() {
    let api = TestApi::with_options(RouterOptions {
        body_total_timeout: Duration::from_secs(2),
        ..RouterOptions::default()
    });
    let at_64_kbit = stream::iter(0..VALUE_BYTES_MAX / 1024).then(|_| async {
        tokio::time::sleep(Duration::from_millis(128)).await;
        Ok::<_, std::io::Error>(Bytes::from(vec![7; 1024]))
    });
    assert_eq!(api.call("PUT", "/v1/kv/a", &[], Body::from_stream(at_64_kbit)).await.status, 201);
    assert_eq!(api.fake.values(b"a"), [vec![7; VALUE_BYTES_MAX]]);
}

#[tokio::test]
async fn maps_every_service_error_to_problem() {
    let api = TestApi::new();
    let owned = |text: &str| text.to_owned();
    let cases = [
        (ServiceError::NotReady { reason: owned("Joining.") }, 503, "not-ready", Some("1")),
        (ServiceError::WritesStopped { reason: owned("fdatasync failed.") }, 503, "writes-stopped", None),
        (ServiceError::BadContext { reason: owned("Cut short.") }, 400, "bad-context", None),
        (ServiceError::ValueTooLarge { limit_bytes: 5 }, 413, "value-too-large", None),
        (ServiceError::TooManySiblings { limit: 64 }, 409, "too-many-siblings", None),
        (ServiceError::ContextTooLarge { limit: 256 }, 409, "context-too-large", None),
        (ServiceError::ClusterTooSmall { required: 4, members: 3 }, 409, "not-so-many-members", None),
        (ServiceError::TooFewMembers { required: 3, live: 2, members: 3 }, 503, "too-few-members", Some("1")),
        (
            ServiceError::TooFewCopies { stored: 1, required: 2, counts_zones: false },
            503,
            "too-few-copies",
            None,
        ),
        (ServiceError::TooFewResponses { responded: 1, required: 2 }, 503, "too-few-answers", Some("1")),
        (ServiceError::Undecided, 503, "undecided", Some("1")),
        // A client library or a proxy could take `Retry-After` as a request to repeat the write.
        (ServiceError::OutcomeUnknown, 503, "outcome-unknown", None),
        (ServiceError::ContextNotReplicated, 503, "not-seen-yet", Some("1")),
        (ServiceError::Timeout { reason: owned("The disk is slow.") }, 503, "timed-out", None),
        (ServiceError::Internal { reason: owned("secret") }, 500, "internal", None),
    ];
    for (error, status, slug, retry_after) in cases {
        api.fake.inject_failure(InjectedFailure::Error(error));
        for (method, target) in
            [("PUT", "/v1/kv/a"), ("DELETE", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("GET", "/v1/kv")]
        {
            let response = api.call(method, target, &[], "v").await;
            let document = response.assert_problem(status, slug);
            let expected = if method == "GET" && status == 503 { Some("1") } else { retry_after };
            assert_eq!(response.header("retry-after"), expected, "{method} {slug}");
            assert!(!document.to_string().contains("secret"), "the internal reason leaked to the client");
        }
    }
}

#[tokio::test]
async fn write_that_may_be_stored_is_never_invited_again() {
    let api = TestApi::with_access_tokens(RouterOptions::default());
    let batch = r#"{"operations": [{"op": "delete", "key": "app/web/a"}]}"#;
    for error in [
        ServiceError::TooFewCopies { stored: 1, required: 2, counts_zones: false },
        ServiceError::Timeout { reason: "The seed is silent.".into() },
        ServiceError::WritesStopped { reason: "fdatasync failed.".into() },
    ] {
        api.fake.inject_failure(InjectedFailure::Error(error));
        for (method, target, body) in [
            ("PUT", "/v1/kv/app/web/a", "v"),
            ("PATCH", "/v1/kv/app/web/a?incr=1", ""),
            ("DELETE", "/v1/kv?prefix=app/web/", ""),
            ("POST", "/v1/batch", batch),
        ] {
            let response = api.call_as("web", method, target, body).await;
            assert_eq!((response.status.as_u16(), response.header("retry-after")), (503, None), "{target}");
            assert!(!response.text().contains("Try again"), "{}", response.text());
        }
    }
}

#[tokio::test]
async fn panic_fails_only_one_request() {
    let api = TestApi::new();
    api.fake.inject_failure(InjectedFailure::Panic);
    let document = api.put("/v1/kv/a", "v").await.assert_problem(500, "internal");
    assert!(!document.to_string().contains("injected panic"));
    api.fake.state.lock().unwrap().failure = None;
    assert_eq!(api.put("/v1/kv/a", "v").await.status, 201);
}

#[tokio::test]
async fn rejects_requests_over_concurrency_limit() {
    let api = TestApi::with_options(RouterOptions {
        limits: RequestLimits::new(1, usize::MAX),
        ..RouterOptions::default()
    });
    api.fake.inject_failure(InjectedFailure::Hang);
    let mut hanging_request = Box::pin(api.get("/v1/kv/a"));
    assert!(poll_immediate(&mut hanging_request).await.is_none());
    let rejection = api.put("/v1/kv/b", "v").await;
    rejection.assert_problem(503, "overloaded");
    assert_eq!(rejection.header("retry-after"), Some("1"));
    assert_eq!(api.get("/healthz").await.status, 200);
    assert_eq!(api.get("/readyz").await.status, 200);
    drop(hanging_request);
    api.fake.state.lock().unwrap().failure = None;
    assert_eq!(api.put("/v1/kv/b", "v").await.status, 201);
}

#[tokio::test]
async fn greedy_token_leaves_requests_for_the_others() {
    let fake = Arc::new(FakeService::default());
    let service = ServiceHandle::new(Arc::clone(&fake), AccessPolicy::RequireAccessToken)
        .with_share_limits(ShareLimits { requests: 16, ..ShareLimits::UNLIMITED });
    let options = RouterOptions { limits: RequestLimits::new(16, usize::MAX), ..RouterOptions::default() };
    let api = TestApi { fake, router: http_api::router(service, options) };
    api.fake.inject_failure(InjectedFailure::Hang);
    let read = || Box::pin(api.call_as("web", "GET", "/v1/kv/app/a", ""));
    let mut hanging_requests = Vec::from_iter((0..14).map(|_| read()));
    for request in &mut hanging_requests {
        assert!(poll_immediate(request).await.is_none());
    }
    api.fake.state.lock().unwrap().failure = None;
    let refusal = read().await;
    refusal.assert_problem(503, "overloaded");
    assert!(
        refusal.json()["detail"]
            .as_str()
            .unwrap()
            .contains("share of this node's requests, which is 14 of 16")
    );
    assert_eq!(api.call_as("root", "GET", "/v1/kv/app/a", "").await.status, 404);
    drop(hanging_requests);
    assert_eq!(read().await.status, 404);
}

#[tokio::test]
async fn stalled_uploads_hold_no_permits_or_memory() {
    let options =
        RouterOptions { limits: RequestLimits::new(1, VALUE_BYTES_MAX), ..RouterOptions::default() };
    let api = TestApi::with_options(options);
    let json_headers = [("content-type", "application/json")];
    let stalled_body = || Body::from_stream(stream::pending::<Result<&str, std::io::Error>>());
    let mut stalled_requests = Vec::new();
    for (method, target, headers) in
        [("PUT", "/v1/kv/a", &[][..]), ("POST", "/v1/batch", &json_headers)].repeat(3)
    {
        let mut request = Box::pin(api.call(method, target, headers, stalled_body()));
        assert!(timeout(Duration::from_millis(100), &mut request).await.is_err());
        stalled_requests.push(request);
    }
    assert_eq!(api.call("PUT", "/v1/kv/b", &[], vec![7; VALUE_BYTES_MAX]).await.status, 201);
    assert_eq!(api.get("/v1/kv/b").await.status, 200);
}

#[tokio::test]
async fn large_responses_share_memory_budget_and_small_ones_are_exempt() {
    let api = TestApi::with_options(RouterOptions {
        limits: RequestLimits::new(1_024, VALUE_BYTES_MAX),
        ..RouterOptions::default()
    });
    assert_eq!(api.call("PUT", "/v1/kv/long", &[], vec![7; VALUE_BYTES_MAX]).await.status, 201);
    api.put("/v1/kv/short", "v").await;
    let request = Request::get("/v1/kv/long").header("host", "a").body(Body::empty()).unwrap();
    let unread_response = api.router.clone().oneshot(request).await.unwrap();
    api.get("/v1/kv/long").await.assert_problem(503, "overloaded");
    assert_eq!(api.get("/v1/kv/short").await.status, 200);
    let operations =
        ["get\",\"key\":\"long", "get\",\"key\":\"short", "put\",\"text\":\"w\",\"key\":\"short"];
    let operations = operations.map(|operation| format!("{{\"op\":\"{operation}\"}}")).join(",");
    let json_headers = [("content-type", "application/json")];
    let batch = api
        .call("POST", "/v1/batch", &json_headers, format!("{{\"operations\":[{operations}]}}"))
        .await
        .json();
    let statuses: Vec<u64> =
        (0..3).map(|index| batch["results"][index]["status"].as_u64().unwrap()).collect();
    // The write still reports its result. Only the reads are rejected, because they are safe to retry.
    assert_eq!(statuses, [503, 503, 204], "{batch}");
    drop(unread_response);
    assert_eq!(api.get("/v1/kv/long").await.body.len(), VALUE_BYTES_MAX);
}

#[tokio::test]
async fn request_bodies_share_memory_budget() {
    let api = TestApi::with_options(RouterOptions {
        limits: RequestLimits::new(1_024, VALUE_BYTES_MAX),
        ..RouterOptions::default()
    });
    api.fake.inject_failure(InjectedFailure::Hang);
    let mut hanging_request = Box::pin(api.call("PUT", "/v1/kv/a", &[], vec![0; VALUE_BYTES_MAX]));
    assert!(poll_immediate(&mut hanging_request).await.is_none());
    api.put("/v1/kv/b", "v").await.assert_problem(503, "overloaded");
    drop(hanging_request);
    api.fake.state.lock().unwrap().failure = None;
    assert_eq!(api.put("/v1/kv/b", "v").await.status, 201);
}
