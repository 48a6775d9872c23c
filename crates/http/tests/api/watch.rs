//! Watches and waiting reads: what of them is the API's own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http_api::{EventId, RouterOptions, ServiceError, WatchRequest};
use model::WriterId;
use tokio::time::timeout;

use crate::support::{Answer, Api, Failure};

const ID: &str = "00000000000000ab-17";

#[tokio::test]
async fn a_watch_is_a_stream_of_events() {
    let api = Api::new();
    let answer = api.get("/v1/watch?prefix=a%2Fb&values=true").await;
    assert_eq!((answer.status.as_u16(), &answer.body[..]), (200, &b"event: one\n\nevent: two\n\n"[..]));
    assert_eq!(answer.header("content-type"), Some("text/event-stream"));
    assert_eq!(answer.header("cache-control"), Some("no-store"));
    api.get(&format!("/v1/watch?last_event_id={ID}")).await;
    // Who connects again by itself sends the header, with the parameters of the first time.
    let again = "/v1/watch?last_event_id=0000000000000001-1";
    api.call("GET", again, &[("last-event-id", ID)], "").await;
    let after = Some(EventId { incarnation: WriterId(0xab), change: 17 });
    let watch = |prefix: &str, values, after| WatchRequest { prefix: prefix.into(), values, after };
    assert_eq!(
        api.fake.state.lock().unwrap().watches,
        [watch("a/b", true, None), watch("", false, after), watch("", false, after)]
    );
}

#[tokio::test]
async fn what_is_no_watch_is_refused() {
    let api = Api::new();
    let long = format!("/v1/watch?prefix={}", "a".repeat(1_025));
    for (target, slug) in [
        ("/v1/watch?last_event_id=", "bad-parameter"),
        ("/v1/watch?last_event_id=12", "bad-parameter"),
        ("/v1/watch?last_event_id=%ff", "bad-parameter"),
        ("/v1/watch?values=1", "bad-parameter"),
        ("/v1/watch?timeout=0s", "bad-parameter"),
        ("/v1/watch?timeout=25h", "bad-parameter"),
        ("/v1/watch?limit=1", "unknown-parameter"),
        (&long, "bad-parameter"),
        ("/v1/kv/a?wait=0s", "bad-parameter"),
        ("/v1/kv/a?wait=30", "bad-parameter"),
        ("/v1/kv/a?wait=11m", "bad-parameter"),
        ("/v1/kv/a?wait=%ff", "bad-parameter"),
        ("/v1/kv/a?wait=1s&siblings=true", "bad-parameter"),
        ("/v1/kv?prefix=a&wait=1s", "unknown-parameter"),
    ] {
        api.get(target).await.is_problem(400, slug);
    }
    for id in ["", "x", "00000000000000ab-17, 00000000000000ab-18"] {
        api.call("GET", "/v1/watch", &[("last-event-id", id)], "").await.is_problem(400, "bad-header");
    }
    api.call("GET", "/v1/watch", &[("last-event-id", ID), ("last-event-id", ID)], "")
        .await
        .is_problem(400, "bad-header");
    api.call("PUT", "/v1/kv/a?wait=1s", &[], "x").await.is_problem(400, "unknown-parameter");
    api.call("POST", "/v1/watch", &[], "").await.is_problem(405, "method-not-allowed");
    assert!(api.fake.state.lock().unwrap().watches.is_empty());
    api.fake.fail(Failure::Error(ServiceError::TooManyWatches { limit: 7 }));
    let refused = api.get("/v1/watch").await;
    assert!(refused.is_problem(503, "overloaded")["detail"].as_str().unwrap().contains("7 watches"));
    assert_eq!(refused.header("retry-after"), Some("1"));
}

/// Any other status than 200 would end a browser's `EventSource` for ever.
#[tokio::test]
async fn a_browser_that_follows_comes_again_where_another_client_is_refused() {
    let asks = [("accept", "text/event-stream")];
    for (error, slug, reason) in [
        (ServiceError::NotReady { reason: "Joining.".into() }, "not-ready", "not-ready"),
        (ServiceError::TooManyWatches { limit: 7 }, "overloaded", "overloaded"),
    ] {
        let api = Api::new();
        api.fake.fail(Failure::Error(error));
        api.get("/v1/watch").await.is_problem(503, slug);
        let told = api.call("GET", "/v1/watch", &asks, "").await;
        assert_eq!((told.status.as_u16(), told.header("content-type")), (200, Some("text/event-stream")));
        let text = told.text();
        assert!(text.starts_with("retry: 2000\nevent: cut\n") && text.ends_with("\n\n"), "{text}");
        assert!(text.contains(&format!("\"reason\":\"{reason}\"")), "{text}");
        // What does not pass is said as it is.
        api.call("GET", "/v1/watch?limit=1", &asks, "").await.is_problem(400, "unknown-parameter");
        api.call("GET", "/v1/kv/a", &asks, "").await.is_problem(503, slug);
    }
}

/// A read that waits, begun and not answered yet.
async fn waiting(
    api: &Arc<Api>,
    target: &'static str,
    tag: Option<String>,
) -> tokio::task::JoinHandle<Answer> {
    let (shared, before) = (Arc::clone(api), api.fake.changed.receiver_count());
    let task = tokio::spawn(async move {
        let headers: Vec<(&str, &str)> = tag.iter().map(|tag| ("if-none-match", tag.as_str())).collect();
        shared.call("GET", target, &headers, "").await
    });
    while api.fake.changed.receiver_count() == before {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(!task.is_finished());
    task
}

#[tokio::test]
async fn a_read_waits_for_what_the_client_does_not_hold() {
    let api = Arc::new(Api::new());
    // Nothing there, nothing held: it waits until there is something.
    let first = waiting(&api, "/v1/kv/a?wait=1m", None).await;
    api.put("/v1/kv/b", "other").await;
    api.put("/v1/kv/a", "one").await;
    let first = first.await.unwrap();
    assert_eq!((first.status.as_u16(), &first.body[..]), (200, &b"one"[..]));
    // The same is not news.
    let tag = first.header("etag").unwrap().to_owned();
    let second = waiting(&api, "/v1/kv?key=a&wait=1m", Some(tag.clone())).await;
    api.put("/v1/kv/a", "two").await;
    let second = second.await.unwrap();
    assert_eq!((second.status.as_u16(), &second.body[..]), (200, &b"two"[..]));
    // What is held is old already: the answer comes at once, as it does where the client holds nothing.
    let at_once = api.call("GET", "/v1/kv/a?wait=1m", &[("if-none-match", &tag)], "").await;
    assert_eq!(at_once.body, "two");
    assert_eq!(api.get("/v1/kv/a?wait=1m").await.body, "two");
    // That it is gone is news for who holds a value.
    let third = waiting(&api, "/v1/kv/a?wait=1m", second.header("etag").map(str::to_owned)).await;
    api.call("DELETE", "/v1/kv/a", &[], "").await;
    third.await.unwrap().is_problem(404, "key-not-found");
    let tagged = [("if-none-match", tag.as_str())];
    api.call("GET", "/v1/kv/a?wait=1m", &tagged, "").await.is_problem(404, "key-not-found");
}

#[tokio::test]
async fn a_wait_ends_with_its_time() {
    let api = Api::new();
    let began = Instant::now();
    api.get("/v1/kv/a?wait=50ms").await.is_problem(404, "key-not-found");
    let tag = api.put("/v1/kv/a", "one").await.header("etag").unwrap().to_owned();
    let same = api.call("GET", "/v1/kv/a?wait=50ms", &[("if-none-match", &tag)], "").await;
    assert_eq!((same.status.as_u16(), same.body.len()), (304, 0));
    assert!(began.elapsed() >= Duration::from_millis(100));
}

#[tokio::test]
async fn who_waits_takes_no_place_of_other_requests() {
    let api = Arc::new(Api::with(RouterOptions { requests_max: 1, ..RouterOptions::default() }));
    let tasks = [
        waiting(&api, "/v1/kv/a?wait=1m", None).await,
        waiting(&api, "/v1/kv/a?wait=1m", None).await,
        waiting(&api, "/v1/kv/a?wait=1m", None).await,
    ];
    assert_eq!(timeout(Duration::from_secs(20), api.put("/v1/kv/a", "x")).await.unwrap().status, 201);
    for task in tasks {
        assert_eq!(task.await.unwrap().body, "x");
    }
}
