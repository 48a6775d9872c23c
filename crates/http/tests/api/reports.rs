//! Tests the routes and the dashboard page for the reports of bundles.

use http_api::RouterOptions;
use serde_json::json;
use test_support::router::TestApi;

#[tokio::test]
async fn reports_are_validated_and_may_come_from_a_newer_agent() {
    let api = TestApi::with_access_tokens(RouterOptions::default());
    for (agent, field, value, status) in [
        ("a", "newer", json!(1), 200),
        ("a", "state", json!("newer"), 400),
        ("a%20b", "run", json!(1), 400),
        ("a", "run", json!(-1), 400),
        ("a", "installed", json!("a\nb"), 400),
        ("a", "error", json!("e".repeat(301)), 400),
    ] {
        let mut report = json!({ "run": 1, "uptime_ms": 1, "state": "healthy" });
        report[field] = value;
        let response =
            api.call_as("root", "PUT", &format!("/v1/reports/web/{agent}"), report.to_string().leak()).await;
        assert_eq!(response.status, status, "{report}: {}", response.text());
    }
}

#[tokio::test]
async fn page_escapes_reports_and_needs_the_right_to_read_the_bundle() {
    let api = TestApi::with_access_tokens(RouterOptions::default());
    let page = api.call_as("root", "GET", "/dashboard/bundles?name=web", "").await;
    assert!(page.text().contains("&lt;i&gt;error") && !page.text().contains("<i>"), "{}", page.text());
    assert_eq!(api.call_as("none", "GET", "/dashboard/bundles?name=web", "").await.status, 403);
}
