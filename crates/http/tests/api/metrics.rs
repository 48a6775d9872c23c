//! Tests `/metrics`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http_api::METRICS;
use service::{Metric, MetricKind, ServiceError};
use test_support::fake::{InjectedFailure, sample_fleet_view};
use test_support::router::TestApi;

fn all_metrics() -> impl Iterator<Item = &'static Metric> {
    METRICS.iter().flat_map(|group| group.metrics)
}

async fn scrape(api: &TestApi) -> String {
    let response = api.get("/metrics").await;
    assert_eq!(response.status, 200);
    assert_eq!(response.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
    String::from_utf8(response.body.to_vec()).unwrap()
}

/// Asserts that the scraped `text` contains each of the given lines, including its value.
#[track_caller]
fn assert_has_series(text: &str, series: &[&str]) {
    for expected in series {
        assert!(text.lines().any(|line| line == *expected), "{expected}\n{text}");
    }
}

/// Returns the metric name and the label names of a sample line.
fn parse_series(line: &str) -> (&str, Vec<&str>) {
    let (series, _value) = line.rsplit_once(' ').unwrap();
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    (name, labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0)).collect())
}

#[tokio::test]
async fn served_metrics_match_metric_table() {
    let (member, follower) = (TestApi::new(), TestApi::new());
    member.fake.state.lock().unwrap().followers = sample_fleet_view();
    follower.fake.become_follower(member.router.clone());
    let (text, follower_text) = (scrape(&member).await, scrape(&follower).await);
    let mut served = BTreeSet::new();
    for line in text.lines().chain(follower_text.lines()).filter(|line| !line.starts_with('#')) {
        let (name, mut labels) = parse_series(line);
        let metric = all_metrics()
            .find(|metric| match metric.kind {
                MetricKind::Histogram => ["_bucket", "_sum", "_count"]
                    .map(|suffix| format!("{}{suffix}", metric.name))
                    .contains(&name.to_owned()),
                _ => metric.name == name,
            })
            .unwrap_or_else(|| panic!("{line} is not in the table"));
        labels.retain(|label| metric.kind != MetricKind::Histogram || *label != "le");
        assert_eq!(labels, metric.labels, "{line}");
        served.insert(metric.name);
    }
    // This metric has no sample, because the only peer has never been verified in sync.
    served.insert("mangrove_member_identical_age_seconds");
    // The fake service has no token that expires. `tests/api/credentials/tokens.rs` checks this metric.
    served.insert("mangrove_token_expiry_timestamp_seconds");
    // No token has reached its share. `tests/api/shares.rs` checks this metric.
    served.insert("mangrove_share_refusals_total");
    // The fake service omits the metrics that a real node collects about itself. The end-to-end tests check
    // that every metric in the table is served.
    for metric in all_metrics().filter(|metric| text.contains(&format!("# TYPE {} ", metric.name))) {
        assert!(served.contains(metric.name), "{} is not served", metric.name);
        let header =
            format!("# HELP {0} {1}\n# TYPE {0} {2}\n", metric.name, metric.help, metric.kind.name());
        assert_eq!(text.matches(&header).count(), 1, "{header}");
    }
}

#[test]
fn names_and_help_follow_prometheus_conventions() {
    let names: BTreeSet<&str> = all_metrics().map(|metric| metric.name).collect();
    assert_eq!(names.len(), all_metrics().count(), "duplicate metric name");
    for Metric { name, kind, help, .. } in all_metrics() {
        assert_eq!(name.ends_with("_total"), *kind == MetricKind::Counter, "{name}");
        assert!(help.ends_with('.') && !help.contains(['\n', '\\']), "{name}: {help}");
        assert!(
            !name.split('_').any(|word| ["ms", "millis", "milliseconds", "us", "kb", "mb"].contains(&word)),
            "{name}"
        );
    }
}

#[tokio::test]
async fn reports_node_and_cluster_metrics() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "1").await;
    // Member b is reachable, has a different root and joined at Unix time 1,699,999,990. The current time is
    // 1,700,000,001.
    assert_has_series(
        &scrape(&api).await,
        &[
            "mangrove_converged 0",
            "mangrove_difference_age_seconds 11",
            "mangrove_serving 1",
            "mangrove_behind 0",
            r#"mangrove_build_info{version="0.1.0"} 1"#,
            "mangrove_keys 1",
            r#"mangrove_member_up{member="b"} 1"#,
            r#"mangrove_member_clock_ahead_seconds{member="b"} 7.5"#,
            r#"mangrove_members{state="alive"} 1"#,
            r#"mangrove_members{state="leaving"} 1"#,
            r#"mangrove_members{state="removed"} 1"#,
            "mangrove_flush_age_seconds 1.5",
            "mangrove_oldest_unverified_age_seconds 7",
            "mangrove_records_damaged_total 1",
            "mangrove_repair_running 1",
            "mangrove_repair_limit_bytes_per_second 50000000",
            r#"mangrove_repair_brake{brake="cap"} 1"#,
            r#"mangrove_repair_brake{brake="none"} 0"#,
            r#"mangrove_repair_sessions_total{outcome="identical"} 7"#,
            r#"mangrove_repair_sessions_total{outcome="busy"} 0"#,
            r#"mangrove_repair_failures_total{reason="timed out"} 2"#,
            r#"mangrove_tombstone_waiting_bytes{for="watermark"} 400"#,
            "mangrove_watermark_lag_seconds 21.5",
        ],
    );
    // A node serves metrics even when it is not ready.
    api.fake.not_ready.store(true, Ordering::SeqCst);
    assert!(scrape(&api).await.contains("mangrove_keys 1"));
    api.get("/metrics?x=1").await.assert_problem(400, "unknown-parameter");
    api.call("POST", "/metrics", &[], "").await.assert_problem(405, "method-not-allowed");
}

#[tokio::test]
async fn counts_requests_by_call_and_status() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "1").await;
    api.put("/v1/kv?key=a", "1").await;
    api.get("/v1/kv/a").await;
    api.call("HEAD", "/v1/kv/a", &[], "").await;
    api.get("/v1/kv/none").await;
    api.get("/v1/kv?prefix=a").await;
    api.call("DELETE", "/v1/kv?prefix=a", &[], "").await;
    api.call("DELETE", "/v1/kv/a", &[], "").await;
    api.call("TRACE", "/v1/kv/a", &[], "").await;
    api.get("/nowhere").await;
    api.fake.inject_failure(InjectedFailure::Error(ServiceError::TooFewCopies {
        stored: 1,
        required: 2,
        counts_zones: false,
    }));
    api.put("/v1/kv/a?w=2", "1").await;
    api.fake.inject_failure(InjectedFailure::Panic);
    api.put("/v1/kv/a", "1").await;
    assert_has_series(
        &scrape(&api).await,
        &[
            r#"mangrove_http_requests_total{call="put",status="2xx"} 2"#,
            r#"mangrove_http_requests_total{call="put",status="5xx"} 2"#,
            r#"mangrove_http_requests_total{call="get",status="2xx"} 2"#,
            r#"mangrove_http_requests_total{call="get",status="4xx"} 1"#,
            r#"mangrove_http_requests_total{call="list",status="2xx"} 1"#,
            r#"mangrove_http_requests_total{call="delete-range",status="2xx"} 1"#,
            r#"mangrove_http_requests_total{call="delete",status="2xx"} 1"#,
            r#"mangrove_http_requests_total{call="unknown",status="4xx"} 2"#,
            r#"mangrove_http_request_duration_seconds_count{call="put"} 4"#,
            r#"mangrove_http_request_duration_seconds_bucket{call="put",le="+Inf"} 4"#,
            r#"mangrove_http_problems_total{type="too-few-copies"} 1"#,
            r#"mangrove_http_problems_total{type="internal"} 1"#,
            r#"mangrove_http_problems_total{type="key-not-found"} 1"#,
            // The scrape itself is the one request in progress.
            "mangrove_http_requests_under_way 1",
        ],
    );
}

/// If these requests were not counted, a node whose clients all time out would appear idle.
#[tokio::test]
async fn counts_requests_abandoned_by_client() {
    let api = TestApi::new();
    api.fake.inject_failure(InjectedFailure::Hang);
    // The wait begins after the request has started, however long that takes.
    let mut request = Box::pin(api.get("/v1/kv/a"));
    assert!(tokio::time::timeout(Duration::ZERO, &mut request).await.is_err());
    assert!(tokio::time::timeout(Duration::from_millis(20), request).await.is_err());
    assert_has_series(
        &scrape(&api).await,
        &[
            r#"mangrove_http_requests_total{call="get",status="gone"} 1"#,
            r#"mangrove_http_request_duration_seconds_bucket{call="get",le="0.01"} 0"#,
            r#"mangrove_http_request_duration_seconds_count{call="get"} 1"#,
        ],
    );
}

#[track_caller]
fn assert_has_no_series(text: &str, prefixes: &[&str]) {
    for prefix in prefixes {
        assert!(!text.lines().any(|line| line.starts_with(prefix)), "{prefix}\n{text}");
    }
}

#[tokio::test]
async fn member_reports_the_fleet() {
    let api = TestApi::new();
    api.fake.state.lock().unwrap().followers = sample_fleet_view();
    let text = scrape(&api).await;
    assert_has_series(
        &text,
        &[
            "mangrove_is_follower 0",
            "mangrove_fleet_followers 200",
            "mangrove_fleet_relays 20",
            "mangrove_fleet_depth_max 3",
            r#"mangrove_fleet_followers_fresher_than{seconds="0.5"} 0"#,
            r#"mangrove_fleet_followers_fresher_than{seconds="5"} 190"#,
            r#"mangrove_fleet_followers_fresher_than{seconds="60"} 199"#,
            r#"mangrove_fleet_followers_fresher_than{seconds="+Inf"} 200"#,
            r#"mangrove_fleet_followers_by_version{version="<b>\"x"} 1"#,
            "mangrove_fleet_staleness_max_seconds 90",
            "mangrove_follower_slots 16",
            "mangrove_follower_slots_used 12",
            "mangrove_follower_sent_bytes_total 450000",
            "mangrove_follower_sent_entries_total 3000",
            "mangrove_follower_redirects_total 40",
            r#"mangrove_follower_refusals_total{reason="token"} 2"#,
            r#"mangrove_follower_refusals_total{reason="generation"} 0"#,
        ],
    );
    assert_has_no_series(&text, &["mangrove_upstream_", "mangrove_staleness_"]);
}

#[tokio::test]
async fn follower_reports_its_upstream_and_omits_the_metrics_of_members() {
    let api = TestApi::new();
    api.fake.become_follower(TestApi::new().router);
    let text = scrape(&api).await;
    assert_has_series(
        &text,
        &[
            "mangrove_is_follower 1",
            "mangrove_serving 1",
            "mangrove_keys 0",
            "mangrove_upstream_connected 1",
            "mangrove_upstream_depth 2",
            "mangrove_staleness_seconds 2.5",
            r#"mangrove_upstream_blocked{reason="watermark"} 0"#,
            "mangrove_upstream_received_bytes_total 9000",
            "mangrove_upstream_received_entries_total 70",
            "mangrove_upstream_connections_total 2",
        ],
    );
    let member_only = ["fleet_", "member", "converged", "difference_", "repair_", "forgets_", "watermark_"];
    for name in member_only {
        assert_has_no_series(&text, &[&format!("mangrove_{name}")]);
    }
    if let Some(follower) = &mut api.fake.state.lock().unwrap().followers.follower {
        (follower.blocked, follower.disconnected_ms, follower.depth) = (true, Some(61_000), None);
    }
    let text = scrape(&api).await;
    assert_has_series(
        &text,
        &[
            "mangrove_upstream_connected 0",
            r#"mangrove_upstream_blocked{reason="watermark"} 1"#,
            r#"mangrove_upstream_blocked{reason="token"} 0"#,
        ],
    );
    assert_has_no_series(&text, &["mangrove_upstream_depth"]);
}
