//! Tests `/v1/cluster/leave`, `/v1/cluster/evict` and writes with `add=true`.

use test_support::router::{TestApi, TestResponse};

const JSON_HEADERS: &[(&str, &str)] = &[("content-type", "application/json")];

async fn post(api: &TestApi, target: &str, body: &str) -> TestResponse {
    api.call("POST", target, JSON_HEADERS, body.to_owned()).await
}

#[tokio::test]
async fn leave_reports_progress() {
    let api = TestApi::new();
    let response = post(&api, "/v1/cluster/leave", "{}").await;
    let expected = serde_json::json!({
        "node": "a", "node_id": "0000000000000001", "state": "leaving", "detail": "Waiting for b to respond.",
        "waits_for": ["b"], "keys_alone": 7,
    });
    assert_eq!((response.status.as_u16(), response.json()), (202, expected));
    // A GET reports the status without starting to leave.
    let leave_status = api.get("/v1/cluster/leave").await;
    assert_eq!((leave_status.status.as_u16(), &leave_status.json()["state"]), (200, &"member".into()));
    assert_eq!(leave_status.json()["keys_alone"], 7);
    let forced = post(&api, "/v1/cluster/leave", r#"{"force": true}"#).await;
    assert_eq!((forced.status.as_u16(), &forced.json()["state"]), (200, &"left".into()));
}

#[tokio::test]
async fn evict_removes_member_or_explains_refusal() {
    let api = TestApi::new();
    let document =
        post(&api, "/v1/cluster/evict", r#"{"member": "b"}"#).await.assert_problem(409, "member-answers");
    assert_eq!(document["detail"], "b is still reachable. Stop it first.");
    let response = post(&api, "/v1/cluster/evict", r#"{"member": "b", "force": true}"#).await;
    let expected = serde_json::json!({
        "member": "b", "member_id": "0000000000000002", "forced": true, "promised": null, "needed": null,
        "last_identical": "2023-11-14T22:13:20.000Z", "detail": "The member was removed.",
    });
    assert_eq!((response.status.as_u16(), response.json()), (200, expected));
}

#[tokio::test]
async fn rejects_invalid_leave_and_evict_requests() {
    let api = TestApi::new();
    for (target, body, slug, expected_detail) in [
        ("/v1/cluster/leave", "", "bad-json", "force"),
        ("/v1/cluster/leave", r#"{"force": "yes"}"#, "bad-field", "'force' must be true or false"),
        ("/v1/cluster/leave", r#"{"member": "b"}"#, "unknown-field", "Known: force."),
        ("/v1/cluster/evict", "{}", "bad-field", "'member' is missing"),
        ("/v1/cluster/evict", r#"{"member": 2}"#, "bad-field", "'member' must be a string"),
        ("/v1/cluster/evict", r#"{"member": "b", "force": 1}"#, "bad-field", "'force' must be true or false"),
    ] {
        let document = post(&api, target, body).await.assert_problem(400, slug);
        assert!(document["detail"].as_str().unwrap().contains(expected_detail), "{body}: {document}");
    }
    for target in ["/v1/cluster/leave", "/v1/cluster/evict"] {
        let rejection = api.call("PUT", target, &[], "").await;
        let allows_get = target.ends_with("leave");
        assert_eq!(
            rejection.header("allow"),
            Some(if allows_get { "GET, HEAD, POST, OPTIONS" } else { "POST, OPTIONS" })
        );
        rejection.assert_problem(405, "method-not-allowed");
        post(&api, &format!("{target}?force=true"), "{}").await.assert_problem(400, "unknown-parameter");
        // Content types that a cross-origin page can send without a CORS preflight are rejected.
        let plain_text = [("content-type", "text/plain")];
        api.call("POST", target, &plain_text, "{}").await.assert_problem(415, "unsupported-media-type");
    }
}

#[tokio::test]
async fn add_keeps_existing_siblings_and_rejects_context_token() {
    let api = TestApi::new();
    for (target, status) in [("/v1/kv/k?add=true", 201), ("/v1/kv?key=k&add=true", 204)] {
        assert_eq!(api.call("PUT", target, &[], "v").await.status, status, "{target}");
    }
    let body = api.get("/v1/kv/k?siblings=true").await.json();
    assert_eq!(body["siblings"].as_array().unwrap().len(), 2, "{body}");
    let context_header = [("mangrove-context", "any")];
    api.call("PUT", "/v1/kv/k?add=true", &context_header, "v").await.assert_problem(400, "bad-parameter");
    api.call("PUT", "/v1/kv/k?add=perhaps", &[], "v").await.assert_problem(400, "bad-parameter");
    api.call("DELETE", "/v1/kv/k?add=true", &[], "").await.assert_problem(400, "unknown-parameter");
}
