//! Tests `/v1/cluster`, `/healthz` and `/readyz`.

use std::sync::atomic::Ordering;

use http_api::RouterOptions;
use test_support::router::TestApi;

fn isolated_warning_json() -> serde_json::Value {
    serde_json::json!({
        "type": "isolated", "since": "2023-11-14T22:13:20.000Z",
        "detail": "This node cannot reach any other member: b does not answer.",
    })
}

#[tokio::test]
async fn cluster_view_has_expected_json() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "1").await;
    let response = api.get("/v1/cluster").await;
    assert_eq!(response.status, 200);
    assert_eq!(
        response.json(),
        serde_json::json!({
            "cluster": "07070707070707070707070707070707",
            "node": {
                "ready": true, "reason": null, "warnings": [isolated_warning_json()], "id": "0000000000000001", "name": "a", "version": "0.1.0",
                "wire": [1, 1],
                "uptime_ms": 5_000, "http": "127.0.0.1:7710", "gossip": "127.0.0.1:7711",
            },
            "root": "abcd",
            "converged_at": "2023-11-14T22:13:20.100Z",
            "difference_age_ms": 6_500,
            "keys": 1,
            "tombstones": 0,
            "tree_bytes": 4_096,
            "forgetting": {
                "on": true, "watermark": "2023-11-14T22:13:20.000Z", "watermark_lag_ms": 21_500,
                "waits_for": {"id": "0000000000000002", "name": "b", "since": "2023-11-14T22:13:23.250Z", "why": "slow"},
                "horizon": null, "behind": null, "resurrections_blocked": 3, "quarantined": 0,
                "waiting": {"tombstones": 4, "tombstone_bytes": 400, "purged": 5, "purged_bytes": 500},
            },
            "scrub": {
                "bytes_per_second": 2_097_152, "running": true, "entries": 12, "bytes": 3_456, "passes": 1,
                "oldest_unverified_age_ms": 7_000,
            },
            "damage": {
                "found_at": "2023-11-14T22:13:20.000Z",
                "what": "the record of a was damaged: it does not match its digest",
                "records": 1, "held_again": 1, "held_by_none": 0, "healed": true, "kept_in": "/data/damaged",
            },
            "quarantine_bytes": 600,
            "disk_nearly_full": true,
            "removed": [
                {"id": "0000000000000003", "name": "c", "at": "2023-11-14T22:13:20.500Z", "by": "a"},
            ],
            "members": [
                {
                    "id": "0000000000000001", "name": "a", "zone": null, "liveness": "alive", "leaving": false,
                    "joined": "2023-11-14T22:13:10.000Z", "root": "abcd",
                    "last_identical": "2023-11-14T22:13:20.123Z",
                    "holds_until": "2023-11-14T22:13:19.123Z", "clock_ahead_ms": 0, "repair": null,
                    "refused": null, "http": null, "gossip": "127.0.0.1:7711", "catching_up": false,
                    "link_broken": false,
                },
                {
                    "id": "0000000000000002", "name": "b", "zone": null, "liveness": "suspect", "leaving": true,
                    "joined": "2023-11-14T22:13:10.000Z", "root": null,
                    "last_identical": null, "holds_until": null, "clock_ahead_ms": 7_500, "repair": "running",
                    "refused": "wire versions 1 to 2 were offered, this node speaks 3 to 4", "http": null, "gossip": "127.0.0.1:7711",
                    "catching_up": false, "link_broken": false,
                },
            ],
        })
    );
}

#[tokio::test]
async fn agreement_reports_last_sync_time_per_member_pair() {
    let response = TestApi::new().get("/v1/cluster/agreement").await;
    assert_eq!(
        response.json(),
        serde_json::json!({
            "node": "a", "converged_at": "2023-11-14T22:13:20.100Z", "difference_age_ms": 6_500,
            "pairs": [{
                "ids": ["0000000000000001", "0000000000000002"], "names": ["a", "b"],
                "last_identical": "2023-11-14T22:13:20.123Z",
            }],
        })
    );
}

/// Only `/readyz` fails, so that load balancers avoid the node. The node itself keeps serving.
#[tokio::test]
async fn isolated_node_is_not_ready_when_so_configured() {
    let api = TestApi::with_options(RouterOptions { ready_when_isolated: false, ..RouterOptions::default() });
    assert_eq!(api.get("/readyz").await.status, 200);
    api.fake.has_warning.store(true, Ordering::SeqCst);
    let problem = api.get("/readyz").await.assert_problem(503, "not-ready");
    assert!(problem["detail"].as_str().unwrap().contains("b does not answer"), "{problem}");
    assert_eq!(api.put("/v1/kv/a", "1").await.status, 201);
}

#[tokio::test]
async fn unready_node_reports_reason_and_stays_healthy() {
    let api = TestApi::new();
    assert_eq!(api.get("/readyz").await.json(), serde_json::json!({"ready": true}));
    api.fake.has_warning.store(true, Ordering::SeqCst);
    let expected = serde_json::json!({"ready": true, "warnings": [isolated_warning_json()]});
    assert_eq!(api.get("/readyz").await.json(), expected);
    api.fake.not_ready.store(true, Ordering::SeqCst);
    for (method, target) in [
        ("GET", "/readyz"),
        ("GET", "/v1/kv"),
        ("GET", "/v1/kv/a"),
        ("PUT", "/v1/kv/a"),
        ("DELETE", "/v1/kv/a"),
    ] {
        let response = api.call(method, target, &[], "").await;
        let document = response.assert_problem(503, "not-ready");
        assert!(document["detail"].as_str().unwrap().contains("not joined"), "{method} {target}");
        assert_eq!(response.header("retry-after"), Some("1"));
    }
    assert_eq!(api.get("/healthz").await.json(), serde_json::json!({"healthy": true}));
    assert_eq!(api.get("/v1/cluster").await.status, 200);
}
