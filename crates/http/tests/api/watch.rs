//! Tests the HTTP layer of watches and long-polling reads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http_api::{RequestLimits, RouterOptions};
use model::WriterId;
use service::{EventId, ServiceError, WatchRequest};
use test_support::fake::InjectedFailure;
use test_support::router::{TestApi, TestResponse};
use tokio::time::timeout;

const EVENT_ID: &str = "00000000000000ab-17";

#[tokio::test]
async fn watch_returns_event_stream() {
    let api = TestApi::new();
    let response = api.get("/v1/watch?prefix=a%2Fb&values=true").await;
    assert_eq!(response.status, 200);
    assert_eq!(response.text(), ": beat\nid: 0000000000000001-1\n\n: beat\nid: 0000000000000001-2\n\n");
    assert_eq!(response.header("content-type"), Some("text/event-stream"));
    assert_eq!(response.header("cache-control"), Some("no-store"));
    api.get(&format!("/v1/watch?last_event_id={EVENT_ID}")).await;
    // A client that reconnects automatically repeats its original query and adds `Last-Event-ID`, so the
    // header takes precedence.
    let reconnect_target = "/v1/watch?last_event_id=0000000000000001-1";
    api.call("GET", reconnect_target, &[("last-event-id", EVENT_ID)], "").await;
    let resume_after = Some(EventId { incarnation: WriterId(0xab), sequence: 17 });
    let watch_request = |prefix: &str, include_values, resume_after| WatchRequest {
        prefix: prefix.into(),
        include_values,
        resume_after,
        ..WatchRequest::default()
    };
    assert_eq!(
        api.fake.state.lock().unwrap().watch_requests,
        [
            watch_request("a/b", true, None),
            watch_request("", false, resume_after),
            watch_request("", false, resume_after)
        ]
    );
}

#[tokio::test]
async fn rejects_invalid_watch_and_wait_requests() {
    let api = TestApi::new();
    let long_target = format!("/v1/watch?prefix={}", "a".repeat(1_025));
    for (target, slug) in [
        ("/v1/watch?last_event_id=", "bad-parameter"),
        ("/v1/watch?last_event_id=12", "bad-parameter"),
        ("/v1/watch?last_event_id=%ff", "bad-parameter"),
        ("/v1/watch?values=1", "bad-parameter"),
        ("/v1/watch?renewals=false", "bad-parameter"),
        ("/v1/watch?timeout=0s", "bad-parameter"),
        ("/v1/watch?timeout=25h", "bad-parameter"),
        ("/v1/watch?limit=1", "unknown-parameter"),
        (&long_target, "bad-parameter"),
        ("/v1/kv/a?wait=0s", "bad-parameter"),
        ("/v1/kv/a?wait=30", "bad-parameter"),
        ("/v1/kv/a?wait=11m", "bad-parameter"),
        ("/v1/kv/a?wait=%ff", "bad-parameter"),
        ("/v1/kv/a?wait=1s&siblings=true", "bad-parameter"),
        ("/v1/kv?prefix=a&wait=1s", "unknown-parameter"),
    ] {
        api.get(target).await.assert_problem(400, slug);
    }
    for id in ["", "x", "00000000000000ab-17, 00000000000000ab-18"] {
        api.call("GET", "/v1/watch", &[("last-event-id", id)], "").await.assert_problem(400, "bad-header");
    }
    api.call("GET", "/v1/watch", &[("last-event-id", EVENT_ID), ("last-event-id", EVENT_ID)], "")
        .await
        .assert_problem(400, "bad-header");
    api.call("PUT", "/v1/kv/a?wait=1s", &[], "x").await.assert_problem(400, "unknown-parameter");
    api.call("POST", "/v1/watch", &[], "").await.assert_problem(405, "method-not-allowed");
    assert!(api.fake.state.lock().unwrap().watch_requests.is_empty());
    api.fake.inject_failure(InjectedFailure::Error(ServiceError::TooManyWatches { limit: 7 }));
    let rejection = api.get("/v1/watch").await;
    assert!(rejection.assert_problem(503, "overloaded")["detail"].as_str().unwrap().contains("7 watches"));
    assert_eq!(rejection.header("retry-after"), Some("1"));
}

/// A browser's `EventSource` stops permanently after any status other than 200.
#[tokio::test]
async fn event_source_gets_retry_event_instead_of_503() {
    let accept_events = [("accept", "text/event-stream")];
    for (error, slug, reason) in [
        (ServiceError::NotReady { reason: "Joining.".into() }, "not-ready", "not-ready"),
        (ServiceError::TooManyWatches { limit: 7 }, "overloaded", "overloaded"),
    ] {
        let api = TestApi::new();
        api.fake.inject_failure(InjectedFailure::Error(error));
        api.get("/v1/watch").await.assert_problem(503, slug);
        let response = api.call("GET", "/v1/watch", &accept_events, "").await;
        assert_eq!(
            (response.status.as_u16(), response.header("content-type")),
            (200, Some("text/event-stream"))
        );
        let text = response.text();
        assert!(text.starts_with("retry: 2000\nevent: cut\n") && text.ends_with("\n\n"), "{text}");
        assert!(text.contains(&format!("\"reason\":\"{reason}\"")), "{text}");
        // Permanent errors, and requests to other routes, still return a problem document.
        api.call("GET", "/v1/watch?limit=1", &accept_events, "")
            .await
            .assert_problem(400, "unknown-parameter");
        api.call("GET", "/v1/kv/a", &accept_events, "").await.assert_problem(503, slug);
    }
}

/// Starts a long-polling read and returns once the read is waiting for a change.
async fn start_long_poll(
    api: &Arc<TestApi>,
    target: &'static str,
    etag: Option<String>,
) -> tokio::task::JoinHandle<TestResponse> {
    let (shared_api, receivers_before) = (Arc::clone(api), api.fake.change_notifier.receiver_count());
    let task = tokio::spawn(async move {
        let headers: Vec<(&str, &str)> = etag.iter().map(|etag| ("if-none-match", etag.as_str())).collect();
        shared_api.call("GET", target, &headers, "").await
    });
    while api.fake.change_notifier.receiver_count() == receivers_before {
        assert!(!task.is_finished(), "the request did not wait");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(!task.is_finished());
    task
}

#[tokio::test]
async fn long_poll_returns_when_value_differs_from_client_etag() {
    let api = Arc::new(TestApi::new());
    // The key is missing and the client has no ETag, so the read waits for the first value.
    let first = start_long_poll(&api, "/v1/kv/a?wait=1m", None).await;
    api.put("/v1/kv/b", "other").await;
    api.put("/v1/kv/a", "one").await;
    let first = first.await.unwrap();
    assert_eq!((first.status.as_u16(), &first.body[..]), (200, &b"one"[..]));
    // The client's ETag is current, so the read waits for a change.
    let etag = first.header("etag").unwrap().to_owned();
    let second = start_long_poll(&api, "/v1/kv?key=a&wait=1m", Some(etag.clone())).await;
    api.put("/v1/kv/a", "two").await;
    let second = second.await.unwrap();
    assert_eq!((second.status.as_u16(), &second.body[..]), (200, &b"two"[..]));
    // The read returns immediately if the client's ETag is stale or absent.
    let immediate = api.call("GET", "/v1/kv/a?wait=1m", &[("if-none-match", &etag)], "").await;
    assert_eq!(immediate.body, "two");
    assert_eq!(api.get("/v1/kv/a?wait=1m").await.body, "two");
    // A delete counts as a change for a client that has an ETag.
    let third = start_long_poll(&api, "/v1/kv/a?wait=1m", second.header("etag").map(str::to_owned)).await;
    api.call("DELETE", "/v1/kv/a", &[], "").await;
    third.await.unwrap().assert_problem(404, "key-not-found");
    let if_none_match = [("if-none-match", etag.as_str())];
    api.call("GET", "/v1/kv/a?wait=1m", &if_none_match, "").await.assert_problem(404, "key-not-found");
}

#[tokio::test]
async fn long_poll_times_out() {
    let api = TestApi::new();
    let started_at = Instant::now();
    api.get("/v1/kv/a?wait=50ms").await.assert_problem(404, "key-not-found");
    let etag = api.put("/v1/kv/a", "one").await.header("etag").unwrap().to_owned();
    let not_modified = api.call("GET", "/v1/kv/a?wait=50ms", &[("if-none-match", &etag)], "").await;
    assert_eq!((not_modified.status.as_u16(), not_modified.body.len()), (304, 0));
    assert!(started_at.elapsed() >= Duration::from_millis(100));
}

#[tokio::test]
async fn long_polls_hold_no_request_permits() {
    let api = Arc::new(TestApi::with_options(RouterOptions {
        limits: RequestLimits::new(1, usize::MAX),
        ..RouterOptions::default()
    }));
    let tasks = [
        start_long_poll(&api, "/v1/kv/a?wait=1m", None).await,
        start_long_poll(&api, "/v1/kv/a?wait=1m", None).await,
        start_long_poll(&api, "/v1/kv/a?wait=1m", None).await,
    ];
    assert_eq!(timeout(Duration::from_secs(20), api.put("/v1/kv/a", "x")).await.unwrap().status, 201);
    for task in tasks {
        assert_eq!(task.await.unwrap().body, "x");
    }
}
