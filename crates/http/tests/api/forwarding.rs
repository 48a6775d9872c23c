//! Tests a follower that forwards requests to a member. Both are fakes, and no data replicates between them.

use std::sync::Arc;
use std::time::Duration;

use api::KeyRange;
use bytes::Bytes;
use http_api::{RequestLimits, RouterOptions};
use model::Key;
use service::{ExpectedState, ForwardedRequest, ForwardedResponse, ServiceError};
use test_support::fake::{FakeForwarder, VALUE_BYTES_MAX};
use test_support::router::{TestApi, TestResponse};

const JSON: (&str, &str) = ("content-type", "application/json");

struct Pair {
    member: TestApi,
    follower: TestApi,
    forwarder: Arc<FakeForwarder>,
}

impl Pair {
    fn new() -> Self {
        Self::of(TestApi::new(), TestApi::new())
    }

    fn with_access_tokens() -> Self {
        let api = || TestApi::with_access_tokens(RouterOptions::default());
        Self::of(api(), api())
    }

    fn of(member: TestApi, follower: TestApi) -> Self {
        let forwarder = follower.fake.become_follower(member.router.clone());
        Pair { member, follower, forwarder }
    }

    fn take_requests(&self) -> Vec<ForwardedRequest> {
        std::mem::take(&mut self.forwarder.requests.lock().unwrap())
    }

    fn take_expected(&self) -> Vec<ExpectedState> {
        std::mem::take(&mut self.forwarder.expected.lock().unwrap())
    }
}

fn key(name: &'static str) -> Key {
    Key::new(name).unwrap()
}

fn covers(name: &'static str, response: &TestResponse) -> ExpectedState {
    ExpectedState::Covers { key: key(name), context: response.header("mangrove-context").unwrap().into() }
}

fn header_lines(request: &ForwardedRequest) -> Vec<String> {
    let format = |(name, value): &(String, Bytes)| format!("{name}: {}", String::from_utf8_lossy(value));
    let mut lines: Vec<String> = request.headers.iter().map(format).collect();
    lines.sort();
    lines
}

#[tokio::test]
async fn forwards_writes_once_and_waits_for_their_result() {
    let pair = Pair::new();
    let put = pair.follower.put("/v1/kv/a%2Fb?w=2&ttl=1h", "1").await;
    assert_eq!((put.status.as_u16(), put.header("etag")), (201, Some("\"e1\"")));
    assert!(put.header("mangrove-expires").is_some());
    assert_eq!(pair.member.fake.values(b"a/b"), [b"1"]);
    assert_eq!(pair.take_expected(), [covers("a/b", &put)]);
    // A write that leaves siblings returns no context token.
    pair.follower.put("/v1/kv?key=a/b&add=true", "2").await;
    assert_eq!(pair.take_expected(), [ExpectedState::HasValue { key: key("a/b"), etag: "e2".into() }]);
    let delete = pair.follower.call("DELETE", "/v1/kv/a/b", &[], "").await;
    assert_eq!(delete.status, 204);
    assert_eq!(pair.take_expected(), [covers("a/b", &delete)]);
    assert!(pair.member.fake.values(b"a/b").is_empty() && pair.follower.fake.is_empty());
    let targets: Vec<String> = pair.take_requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv/a%2Fb?w=2&ttl=1h", "/v1/kv?key=a/b&add=true", "/v1/kv/a/b"]);
}

#[tokio::test]
async fn forwards_only_the_access_token_and_the_end_to_end_headers() {
    let pair = Pair::with_access_tokens();
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    let headers = [
        ("authorization", "Bearer web"),
        ("cookie", "other=1"),
        ("content-type", "text/plain"),
        ("if-none-match", "\"x\""),
        ("if-none-match", "\"y\""),
        ("accept", "*/*"),
        ("traceparent", trace),
        ("connection", "keep-alive"),
        ("expect", "100-continue"),
        ("x-other", "1"),
        ("via", "1.0 proxy"),
    ];
    assert!(pair.follower.call("PUT", "/v1/kv/app/web/a", &headers, "1").await.status.is_success());
    let expected = [
        "accept: */*",
        "authorization: Bearer web",
        "content-type: text/plain",
        "if-none-match: \"x\"",
        "if-none-match: \"y\"",
        "mangrove-hops: 1",
        &format!("traceparent: {trace}"),
        "via: 1.0 proxy",
        "via: 1.1 mangrove",
    ];
    assert_eq!(header_lines(&pair.take_requests()[0]), expected);
}

#[tokio::test]
async fn member_checks_the_token_even_if_the_follower_requires_none() {
    let pair = Pair::of(TestApi::with_access_tokens(RouterOptions::default()), TestApi::new());
    pair.follower.put("/v1/kv/a", "1").await.assert_problem(401, "unauthorized");
    pair.follower.call_as("web", "PUT", "/v1/kv/a", "1").await.assert_problem(403, "forbidden");
    assert_eq!(pair.follower.call_as("root", "PUT", "/v1/kv/a", "1").await.status, 201);
}

#[tokio::test]
async fn does_not_forward_invalid_forbidden_or_administrative_requests() {
    let pair = Pair::with_access_tokens();
    let forbidden_batch = r#"{"operations": [{"op": "put", "key": "a", "text": "1"}]}"#;
    for (access_token, method, target, body, status, slug) in [
        ("", "PUT", "/v1/kv/a", "1", 401, "unauthorized"),
        ("web", "PUT", "/v1/kv/a", "1", 403, "forbidden"),
        ("web", "GET", "/v1/kv/a?r=2", "", 403, "forbidden"),
        ("web", "DELETE", "/v1/kv?prefix=a", "", 403, "forbidden"),
        ("web", "POST", "/v1/batch", forbidden_batch, 403, "forbidden"),
        ("root", "PUT", "/v1/kv/%00mangrove/a", "1", 403, "reserved-key"),
        ("root", "PUT", "/v1/kv/a?w=none", "1", 400, "bad-parameter"),
        ("root", "POST", "/v1/batch", "{", 400, "bad-json"),
        ("root", "POST", "/v1/cluster/leave", "{}", 409, "member-required"),
        ("root", "POST", "/v1/followers/reset", "{}", 409, "member-required"),
    ] {
        pair.follower.call_as(access_token, method, target, body).await.assert_problem(status, slug);
    }
    assert_eq!(pair.take_requests(), []);
}

#[tokio::test]
async fn relays_and_counts_the_problems_of_the_member() {
    let pair = Pair::new();
    pair.member.put("/v1/kv/a", "1").await;
    let condition = [("if-match", "\"other\"")];
    let relayed = pair.follower.call("PUT", "/v1/kv/a", &condition, "2").await;
    relayed.assert_problem(412, "condition-failed");
    let direct = pair.member.call("PUT", "/v1/kv/a", &condition, "2").await;
    assert_eq!((relayed.headers, relayed.body), (direct.headers, direct.body));
    assert_eq!(pair.take_expected(), []);
    let metrics = pair.follower.get("/metrics").await.text();
    assert!(metrics.contains("mangrove_http_problems_total{type=\"condition-failed\"} 1\n"));
}

#[tokio::test]
async fn does_not_relay_hop_by_hop_headers() {
    let pair = Pair::new();
    let headers = [
        ("connection", "close, X-Private"),
        ("x-private", "1"),
        ("transfer-encoding", "chunked"),
        ("content-length", "99"),
        ("x-public", "7"),
    ];
    let headers = headers.map(|(name, value)| (name.to_owned(), Bytes::from(value))).into();
    let response = ForwardedResponse { status: 502, headers, body: "proxy".into() };
    *pair.forwarder.next_outcome.lock().unwrap() = Some(Ok(response));
    let response = pair.follower.put("/v1/kv/a", "1").await;
    assert_eq!((response.status.as_u16(), response.text().as_str()), (502, "proxy"));
    assert_eq!((response.header("x-public"), response.header("content-length")), (Some("7"), Some("5")));
    assert_eq!(response.headers.len(), 2, "{:?}", response.headers);
}

#[tokio::test]
async fn relays_retry_after_only_if_nothing_was_stored() {
    let pair = Pair::new();
    let problem = |slug: &str| {
        format!(r#"{{"type": "urn:mangrove:problem:{slug}", "title": "", "status": 503, "detail": ""}}"#)
    };
    for (method, target, body, expected) in [
        ("PUT", "/v1/kv/a", problem("overloaded"), Some("7")),
        ("PUT", "/v1/kv/a", problem("too-few-copies"), None),
        ("DELETE", "/v1/kv/a", "proxy".to_owned(), None),
        ("GET", "/v1/kv/a?r=2", "proxy".to_owned(), Some("7")),
    ] {
        let headers = vec![("retry-after".to_owned(), Bytes::from("7"))];
        let response = ForwardedResponse { status: 503, headers, body: body.into() };
        *pair.forwarder.next_outcome.lock().unwrap() = Some(Ok(response));
        let response = pair.follower.call(method, target, &[], "").await;
        assert_eq!(response.header("retry-after"), expected, "{method} {}", response.text());
    }
}

#[tokio::test]
async fn distinguishes_an_unsent_request_from_an_unknown_outcome() {
    let pair = Pair::with_access_tokens();
    *pair.forwarder.seed.lock().unwrap() = None;
    for (access_token, sees_url) in [("web", false), ("root", true)] {
        let put = || pair.follower.call_as(access_token, "PUT", "/v1/kv/app/web/a", "1");
        let unsent = put().await;
        unsent.assert_problem(503, "not-ready");
        let timeout = ServiceError::Timeout { reason: "http://seed.example did not respond".into() };
        *pair.forwarder.next_outcome.lock().unwrap() = Some(Err(timeout));
        let unknown = put().await;
        unknown.assert_problem(503, "timed-out");
        assert_eq!([&unsent, &unknown].map(|response| response.header("retry-after")), [Some("1"), None]);
        assert_eq!([unsent, unknown].map(|response| response.text().contains("seed.example")), [sees_url; 2]);
        assert_eq!(pair.take_requests().len(), 2, "a request is never sent again");
    }
}

#[tokio::test]
async fn forwarding_loop_ends_after_four_hops() {
    let api = TestApi::new();
    let forwarder = api.fake.become_follower(api.router.clone());
    api.put("/v1/kv/a", "1").await.assert_problem(508, "too-many-hops");
    assert_eq!(forwarder.requests.lock().unwrap().len(), 4);
    api.call("PUT", "/v1/kv/a", &[("mangrove-hops", "-1")], "1").await.assert_problem(400, "bad-header");
}

#[tokio::test]
async fn forwards_reads_that_need_a_member() {
    let pair = Pair::new();
    let put = pair.member.put("/v1/kv/a", "new").await;
    pair.follower.fake.add_sibling(b"a", b"stale", None);
    assert_eq!(pair.follower.get("/v1/kv/a").await.text(), "stale");
    assert_eq!(pair.take_requests(), []);
    let context = [("mangrove-context", put.header("mangrove-context").unwrap())];
    for (target, headers) in [("/v1/kv/a?r=quorum", &[][..]), ("/v1/kv?key=a", &context)] {
        let response = pair.follower.call("GET", target, headers, "").await;
        assert_eq!(response.text(), "new");
        assert_eq!(response.header("content-security-policy"), Some("sandbox"));
        assert_eq!(pair.take_expected(), [covers("a", &response)]);
    }
    let head = pair.follower.call("HEAD", "/v1/kv/a?r=2", &[], "").await;
    assert_eq!((head.header("content-length"), head.body.len()), (Some("3"), 0));
    let unchanged = pair.follower.call("GET", "/v1/kv/a?r=2", &[("if-none-match", "\"e1\"")], "").await;
    assert_eq!((unchanged.status.as_u16(), unchanged.header("content-length")), (304, None));
    pair.take_expected();
    pair.member.call("DELETE", "/v1/kv/a", &[], "").await;
    let deleted = pair.follower.get("/v1/kv/a?r=2").await;
    deleted.assert_problem(404, "key-not-found");
    assert_eq!(pair.take_expected(), [covers("a", &deleted)]);
}

#[tokio::test(start_paused = true)]
async fn long_poll_waits_at_the_follower_and_forwards_each_read() {
    let pair = Pair::new();
    let write = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        pair.member.put("/v1/kv/a", "1").await;
        pair.follower.fake.change_notifier.send_modify(|count| *count += 1);
    };
    let (response, ()) = tokio::join!(pair.follower.get("/v1/kv/a?w%61it=1m&r=2"), write);
    assert_eq!(response.text(), "1");
    let targets: Vec<String> = pair.take_requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv/a?r=2"; 2]);
}

#[tokio::test]
async fn range_delete_waits_for_the_deleted_part_of_the_range() {
    let pair = Pair::new();
    for name in ["p/1", "p/2", "p/3"] {
        pair.member.fake.add_sibling(name.as_bytes(), b"v", None);
    }
    let delete = |target| pair.follower.call("DELETE", target, &[], "");
    assert_eq!(delete("/v1/kv?prefix=p/&dry_run=true").await.json()["keys"], 0);
    assert_eq!(pair.take_requests(), []);
    for (target, count, end) in
        [("/v1/kv?prefix=p/&limit=2", 2, "p/3"), ("/v1/kv?prefix=p/&end=p/9", 1, "p/9")]
    {
        assert_eq!(delete(target).await.json()["keys"], count);
        let range = KeyRange { end: Some(end.into()), ..KeyRange::prefix("p/") };
        assert_eq!(pair.take_expected(), [ExpectedState::EmptyRange(range)]);
    }
}

#[tokio::test]
async fn batch_with_a_write_waits_for_the_last_result_of_each_key() {
    let operations = [
        r#"{"op": "put", "key": "a", "text": "1"}"#,
        r#"{"op": "put", "key": "a", "text": "2", "add": true}"#,
        r#"{"op": "put", "key": "b", "text": "3"}"#,
        r#"{"op": "delete", "key": "b", "if_match": "other"}"#,
        r#"{"op": "get", "key": "c"}"#,
    ];
    for (content_type, body) in [
        ("application/json", format!("{{\"operations\": [{}]}}", operations.join(","))),
        ("application/x-ndjson", operations.join("\n")),
    ] {
        let (pair, headers) = (Pair::new(), [("content-type", content_type)]);
        let response = pair.follower.call("POST", "/v1/batch", &headers, body.clone()).await;
        assert_eq!(response.body, TestApi::new().call("POST", "/v1/batch", &headers, body).await.body);
        let read = pair.member.get("/v1/kv/b").await;
        let has_value = ExpectedState::HasValue { key: key("a"), etag: "e2".into() };
        assert_eq!(pair.take_expected(), [has_value, covers("b", &read)]);
    }
}

#[tokio::test]
async fn forwarded_batch_reports_its_writes_even_if_its_reads_exceed_the_memory_budget() {
    let options =
        RouterOptions { limits: RequestLimits::new(1_024, VALUE_BYTES_MAX), ..RouterOptions::default() };
    let pair = Pair::of(TestApi::new(), TestApi::with_options(options));
    pair.member.fake.add_sibling(b"large", &[0; VALUE_BYTES_MAX], None);
    // The body of this response holds the whole budget.
    let _held = pair.follower.get("/v1/kv/large?r=2").await;
    let body = r#"{"operations": [{"op": "put", "key": "a", "text": "1"}, {"op": "get", "key": "large"}]}"#;
    let results = &pair.follower.call("POST", "/v1/batch", &[JSON], body).await.json()["results"];
    assert_eq!((&results[0]["status"], &results[1]["status"]), (&201.into(), &503.into()));
}

#[tokio::test]
async fn every_local_read_of_a_follower_states_its_age() {
    let pair = Pair::new();
    pair.follower.fake.add_sibling(b"a", b"1", None);
    let gets = r#"{"operations": [{"op": "get", "key": "a"}]}"#;
    for (method, target, headers, body) in [
        ("GET", "/v1/kv/a", &[][..], ""),
        ("GET", "/v1/kv/missing", &[], ""),
        ("GET", "/v1/kv", &[], ""),
        ("GET", "/v1/kv", &[("accept", "application/x-ndjson")], ""),
        ("GET", "/v1/kv?count=true", &[], ""),
        ("DELETE", "/v1/kv?prefix=a&dry_run=true", &[], ""),
        ("POST", "/v1/batch", &[JSON], gets),
        ("GET", "/v1/watch", &[], ""),
        ("GET", "/v1/export", &[], ""),
        ("GET", "/v1/tree", &[], ""),
    ] {
        let response = pair.follower.call(method, target, headers, body).await;
        assert_eq!(response.header("mangrove-as-of"), Some("2023-11-14T22:13:20.000Z"), "{target}");
    }
    assert_eq!(pair.take_requests(), []);
}
