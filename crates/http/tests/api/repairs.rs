//! Tests `/v1/repairs` and `/v1/drills`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use service::ServiceError;
use test_support::fake::InjectedFailure;
use test_support::router::{TestApi, TestResponse};

const JSON_HEADERS: &[(&str, &str)] = &[("content-type", "application/json")];

async fn post(api: &TestApi, target: &str, body: &str) -> TestResponse {
    api.call("POST", target, JSON_HEADERS, body.to_owned()).await
}

#[tokio::test]
async fn repair_sessions_have_expected_json() {
    let api = TestApi::new();
    let response = api.get("/v1/repairs").await;
    assert_eq!(response.status, 200);
    assert_eq!(response.header("content-type"), Some("application/json"));
    let running = serde_json::json!({
        "id": "0000000000000001-9", "peer": "b", "peer_id": "0000000000000002", "initiated": true,
        "started_ms": 1_700_000_000_500_u64, "elapsed_ms": 500, "elapsed_us": 500_250, "phase": "exchanging", "outcome": null,
        "failure": null, "method": "sketch", "reason": "about 900 keys differ: cheapest by sketch",
        "estimate": 900, "found": 880, "sent": 200, "received": 20, "bytes_sent": 40_000,
        "bytes_received": 14_000, "bytes_find": 12_000, "bytes_names": 9_000, "bytes_ideal": 30_000,
        "round_trips": 2, "frames": 40, "rate_bytes_per_second": 108_000, "remaining_ms": 1_500,
    });
    let document = response.json();
    assert_eq!(document["repairs"][0], running);
    let aborted = &document["repairs"][1];
    assert_eq!((&aborted["phase"], &aborted["outcome"]), (&"ended".into(), &"aborted".into()));
    assert_eq!(aborted["failure"], "the peer lost its snapshot");
    assert!(aborted["method"].is_null() && aborted["remaining_ms"].is_null() && aborted["reason"] == "");
    assert_eq!((&document["node"], &document["node_id"]), (&"a".into(), &"0000000000000001".into()));
    assert_eq!((&document["checks"], &document["now_ms"]), (&7.into(), &1_700_000_001_000_u64.into()));
    assert_eq!(document["failures"], serde_json::json!({"timed out": 2}));
    assert_eq!(
        document["governor"],
        serde_json::json!({
            "limit_bytes_per_second": 50_000_000, "brake": "cap", "reason": "the operator's limit",
            "rate_bytes_per_second": 108_000, "p99_us": 900, "baseline_p99_us": null,
        })
    );
    let head = api.call("HEAD", "/v1/repairs", &[], "").await;
    assert_eq!((head.status.as_u16(), head.body.len()), (200, 0));
}

#[tokio::test]
async fn starts_repair_only_with_reachable_peer() {
    let api = TestApi::new();
    let response = post(&api, "/v1/repairs", r#"{"peer": "b"}"#).await;
    assert_eq!(response.status, 202);
    let expected =
        serde_json::json!({"peer": "b", "peer_id": "0000000000000002", "since_ms": 1_700_000_000_000_u64});
    assert_eq!(response.json(), expected);
    for (peer, status, slug, expected_detail) in [
        ("nobody", 404, "no-such-member", "a, b"),
        ("c", 409, "member-down", "Start it"),
        ("a", 409, "not-a-peer", "another member"),
        ("", 404, "no-such-member", "called ''"),
    ] {
        let body = serde_json::json!({ "peer": peer }).to_string();
        let document = post(&api, "/v1/repairs", &body).await.assert_problem(status, slug);
        assert!(document["detail"].as_str().unwrap().contains(expected_detail), "{document}");
    }
    assert_eq!(api.fake.state.lock().unwrap().repair_requests, ["b", "nobody", "c", "a", ""]);
    api.fake.inject_failure(InjectedFailure::Error(ServiceError::WritesStopped {
        reason: "fdatasync failed".into(),
    }));
    post(&api, "/v1/repairs", r#"{"peer": "b"}"#).await.assert_problem(503, "writes-stopped");
    api.fake.not_ready.store(true, Ordering::SeqCst);
    post(&api, "/v1/repairs", r#"{"peer": "b"}"#).await.assert_problem(503, "not-ready");
    assert_eq!(api.get("/v1/repairs").await.status, 200);
}

#[tokio::test]
async fn drill_requires_valid_duration_and_permission() {
    let api = TestApi::new();
    let no_drill = serde_json::json!({
        "node": "a", "allowed": true, "isolated_until_ms": null, "remaining_ms": null,
    });
    assert_eq!(api.get("/v1/drills").await.json(), no_drill);
    for (text, seconds) in [("30s", 30), ("1s", 1), ("10m", 600), ("1m 30s", 90)] {
        let body = serde_json::json!({ "isolate": text }).to_string();
        let response = post(&api, "/v1/drills", &body).await;
        assert_eq!(response.status, 202, "{text}");
        assert_eq!(response.json()["remaining_ms"], seconds * 1_000, "{text}");
        assert_eq!(response.json()["isolated_until_ms"], 1_700_000_000_000_u64 + seconds * 1_000);
        assert_eq!(api.fake.state.lock().unwrap().drill_requests.pop(), Some(Duration::from_secs(seconds)));
    }
    for text in ["", "30", "0s", "999ms", "601s", "-1s", "1h", "99999999999999999999999s", "soon"] {
        let body = serde_json::json!({ "isolate": text }).to_string();
        let document = post(&api, "/v1/drills", &body).await.assert_problem(400, "bad-field");
        assert!(document["detail"].as_str().unwrap().contains("from 1s to 10m"), "{document}");
    }
    api.fake.state.lock().unwrap().drills_disabled = true;
    let document =
        post(&api, "/v1/drills", r#"{"isolate": "30s"}"#).await.assert_problem(403, "drills-not-allowed");
    assert!(document["detail"].as_str().unwrap().contains("--allow-drills"), "{document}");
    assert_eq!(api.get("/v1/drills").await.json()["allowed"], false);
    assert!(api.fake.state.lock().unwrap().drill_requests.is_empty());
}

#[tokio::test]
async fn rejects_invalid_bodies_without_starting_repair_or_drill() {
    let api = TestApi::new();
    let long_body = format!("{{\"peer\": \"{}\"}}", "b".repeat(5_000));
    let cases: &[(&str, &str, u16, &str, &str)] = &[
        ("/v1/repairs", "", 400, "bad-json", "peer"),
        ("/v1/repairs", "peer=b", 400, "bad-json", "peer"),
        ("/v1/repairs", "[\"b\"]", 400, "bad-json", "peer"),
        ("/v1/repairs", "{\"peer\": \"b\"", 400, "bad-json", "peer"),
        ("/v1/repairs", "{\"peer\": \"b\"} {}", 400, "bad-json", "peer"),
        ("/v1/repairs", "{\"peer\": \"\u{1}\"}", 400, "bad-json", "peer"),
        ("/v1/repairs", "{}", 400, "bad-field", "'peer' is missing"),
        ("/v1/repairs", "{\"peer\": 2}", 400, "bad-field", "'peer' must be a string"),
        ("/v1/repairs", "{\"peer\": \"b\", \"peer\": \"c\"}", 400, "bad-field", "more than once"),
        ("/v1/repairs", "{\"pear\": \"b\"}", 400, "unknown-field", "Unknown field 'pear'. Known: peer."),
        ("/v1/repairs", "{\"peer\": \"b\", \"force\": true}", 400, "unknown-field", "'force'"),
        ("/v1/repairs", &long_body, 413, "body-too-large", "4096"),
        ("/v1/drills", "{\"isolate\": 30}", 400, "bad-field", "'isolate' must be a string"),
        ("/v1/drills", "{\"isolate\": \"30s\", \"node\": \"n3\"}", 400, "unknown-field", "Known: isolate."),
        ("/v1/drills", &" ".repeat(5_000), 413, "body-too-large", "4096"),
    ];
    for (target, body, status, slug, expected_detail) in cases {
        let document = post(&api, target, body).await.assert_problem(*status, slug);
        assert!(document["detail"].as_str().unwrap().contains(expected_detail), "{body}: {document}");
    }
    for (method, target, status, slug) in [
        ("GET", "/v1/repairs?peer=b", 400, "unknown-parameter"),
        ("POST", "/v1/repairs?peer=b", 400, "unknown-parameter"),
        ("POST", "/v1/drills?isolate=30s", 400, "unknown-parameter"),
        ("GET", "/v1/repairs/", 404, "no-such-route"),
        ("PUT", "/v1/repairs", 405, "method-not-allowed"),
        ("DELETE", "/v1/drills", 405, "method-not-allowed"),
    ] {
        api.call(method, target, JSON_HEADERS, r#"{"peer": "b"}"#).await.assert_problem(status, slug);
    }
    // Content types that a cross-origin page can send without a CORS preflight are rejected.
    for content_type in ["text/plain", "application/x-www-form-urlencoded", "", "application/json-patch+json"]
    {
        for target in ["/v1/repairs", "/v1/drills"] {
            let response =
                api.call("POST", target, &[("content-type", content_type)], r#"{"peer": "b"}"#).await;
            response.assert_problem(415, "unsupported-media-type");
        }
    }
    api.call("POST", "/v1/repairs", &[], r#"{"peer": "b"}"#)
        .await
        .assert_problem(415, "unsupported-media-type");
    {
        let state = api.fake.state.lock().unwrap();
        assert!(state.repair_requests.is_empty() && state.drill_requests.is_empty());
    }
    let headers = [("content-type", "Application/JSON; charset=utf-8")];
    assert_eq!(api.call("POST", "/v1/repairs", &headers, r#"{"peer": "b"}"#).await.status, 202);
}
