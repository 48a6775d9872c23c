//! Tests `/v1/tree`, `/v1/export` and `/v1/import`.

use std::sync::atomic::Ordering;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use http_api::{EXPORT_MEDIA_TYPE, IMPORT_BYTES_MAX};
use model::{ClusterId, Entry, ExportHeader, ExportWriter, Key};
use test_support::router::TestApi;
use tower::ServiceExt;

fn build_export(keys: &[&'static str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let header = ExportHeader { cluster: ClusterId([9; 16]), started_ms: 0, prefix: Vec::new() };
    let mut writer = ExportWriter::start(&header, &mut bytes);
    for key in keys {
        writer.write_entry(&Key::new(*key).unwrap(), &Entry::default(), &[0; 16], &mut bytes);
    }
    writer.finish(&[0; 16], &[], &mut bytes);
    bytes
}

#[tokio::test]
async fn tree_range_reports_counts_and_hashes() {
    let api = TestApi::new();
    api.put("/v1/kv/a%20b", "x").await;
    let response = api.get("/v1/tree/0F").await;
    let hash = "ab".repeat(16);
    let part = serde_json::json!({"count": 1, "hash": hash});
    let expected = serde_json::json!({
        "cluster": "09".repeat(16), "node": "a", "node_id": "0000000000000001", "path": "0f", "count": 1, "hash": hash,
        "parts": [part, part], "entries": [{"key": "a%20b", "hash": "01".repeat(16)}],
    });
    assert_eq!((response.status.as_u16(), response.json()), (200, expected));
    assert_eq!(api.get("/v1/tree").await.json()["path"], "");
    for path in ["x", "00000000000000000", "%30", "-1"] {
        api.get(&format!("/v1/tree/{path}")).await.assert_problem(400, "bad-path");
    }
    api.get("/v1/tree/0/0").await.assert_problem(404, "no-such-route");
    api.get("/v1/tree?depth=2").await.assert_problem(400, "unknown-parameter");
    api.put("/v1/tree", "").await.assert_problem(405, "method-not-allowed");
}

#[tokio::test]
async fn export_streams_and_aborts_on_node_failure() {
    let api = TestApi::new();
    let response = api.get("/v1/export?prefix=a%2Fb").await;
    assert_eq!(
        (response.header("content-type"), &response.body[..]),
        (Some(EXPORT_MEDIA_TYPE), &b"a/brest"[..])
    );
    let long_target = format!("/v1/export?prefix={}", "a".repeat(1_025));
    api.get(&long_target).await.assert_problem(400, "bad-parameter");
    api.fake.export_fails.store(true, Ordering::SeqCst);
    let request = Request::get("/v1/export").header("host", "a").body(Body::empty()).unwrap();
    let response = api.router.clone().oneshot(request).await.unwrap();
    assert!(to_bytes(response.into_body(), usize::MAX).await.is_err(), "the body must end in an error");
    api.fake.not_ready.store(true, Ordering::SeqCst);
    api.get("/v1/export").await.assert_problem(503, "not-ready");
}

#[tokio::test]
async fn import_rejects_incomplete_or_corrupt_export() {
    let api = TestApi::new();
    let export_headers = [("content-type", EXPORT_MEDIA_TYPE)];
    let valid_export = build_export(&["a b", "c"]);
    let response =
        api.call("POST", "/v1/import?bring_back=true", &export_headers, valid_export.clone()).await;
    let refused = serde_json::json!([{"key": "a%20b", "reason": "no"}, {"key": "c", "reason": "no"}]);
    assert_eq!((response.status.as_u16(), &response.json()["refused"]), (200, &refused));
    assert_eq!((&response.json()["brought"], &response.json()["there"]), (&1.into(), &0.into()));
    let calls = api.fake.call_count.load(Ordering::SeqCst);
    for (offset, corrupt_export) in [
        (0, Vec::new()),
        (0, b"{}".to_vec()),
        (valid_export.len() / 2, [&valid_export[..valid_export.len() / 2], &[0; 90]].concat()),
        (valid_export.len(), [&valid_export[..], b"x"].concat()),
        (0, valid_export[..valid_export.len() - 1].to_vec()),
    ] {
        let problem = api
            .call("POST", "/v1/import", &export_headers, corrupt_export)
            .await
            .assert_problem(400, "bad-export");
        assert!(problem["detail"].as_str().unwrap().contains("at byte") || offset == 0, "{problem}");
    }
    api.call("POST", "/v1/import", &[], valid_export.clone())
        .await
        .assert_problem(415, "unsupported-media-type");
    api.call("POST", "/v1/import?dry=true", &export_headers, valid_export)
        .await
        .assert_problem(400, "unknown-parameter");
    let oversized_body = vec![0; IMPORT_BYTES_MAX + 1];
    api.call("POST", "/v1/import", &export_headers, oversized_body)
        .await
        .assert_problem(413, "body-too-large");
    api.get("/v1/import").await.assert_problem(405, "method-not-allowed");
    assert_eq!(api.fake.call_count.load(Ordering::SeqCst), calls);
}
