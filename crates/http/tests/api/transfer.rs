//! `/v1/tree`, `/v1/export` and `/v1/import`.

use std::sync::atomic::Ordering;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use http_api::{EXPORT_TYPE, IMPORT_BYTES_MAX};
use model::{ClusterId, Entry, ExportHeader, ExportWriter, Key};
use tower::ServiceExt;

use crate::support::Api;

fn export(keys: &[&'static str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let head = ExportHeader { cluster: ClusterId([9; 16]), started_ms: 0, prefix: Vec::new() };
    let mut writer = ExportWriter::start(&head, &mut bytes);
    for key in keys {
        writer.write_entry(&Key::new(*key).unwrap(), &Entry::default(), &[0; 16], &mut bytes);
    }
    writer.finish(&[0; 16], &[], &mut bytes);
    bytes
}

#[tokio::test]
async fn a_range_is_told_by_counts_and_hashes() {
    let api = Api::new();
    api.put("/v1/kv/a%20b", "x").await;
    let answer = api.get("/v1/tree/0F").await;
    let hash = "ab".repeat(16);
    let part = serde_json::json!({"count": 1, "hash": hash});
    let told = serde_json::json!({
        "cluster": "09".repeat(16), "node": "a", "node_id": "0000000000000001", "path": "0f", "count": 1, "hash": hash,
        "parts": [part, part], "entries": [{"key": "a%20b", "hash": "01".repeat(16)}],
    });
    assert_eq!((answer.status.as_u16(), answer.json()), (200, told));
    assert_eq!(api.get("/v1/tree").await.json()["path"], "");
    for path in ["x", "00000000000000000", "%30", "-1"] {
        api.get(&format!("/v1/tree/{path}")).await.is_problem(400, "bad-path");
    }
    api.get("/v1/tree/0/0").await.is_problem(404, "no-such-route");
    api.get("/v1/tree?depth=2").await.is_problem(400, "unknown-parameter");
    api.put("/v1/tree", "").await.is_problem(405, "method-not-allowed");
}

#[tokio::test]
async fn an_export_is_streamed_and_breaks_off_where_the_node_fails() {
    let api = Api::new();
    let answer = api.get("/v1/export?prefix=a%2Fb").await;
    assert_eq!((answer.header("content-type"), &answer.body[..]), (Some(EXPORT_TYPE), &b"a/brest"[..]));
    let long = format!("/v1/export?prefix={}", "a".repeat(1_025));
    api.get(&long).await.is_problem(400, "bad-parameter");
    api.fake.export_breaks.store(true, Ordering::SeqCst);
    let request = Request::get("/v1/export").header("host", "a").body(Body::empty()).unwrap();
    let response = api.router.clone().oneshot(request).await.unwrap();
    assert!(to_bytes(response.into_body(), usize::MAX).await.is_err(), "it must not look whole");
    api.fake.not_ready.store(true, Ordering::SeqCst);
    api.get("/v1/export").await.is_problem(503, "not-ready");
}

#[tokio::test]
async fn an_import_is_a_whole_export_or_nothing_is_stored() {
    let api = Api::new();
    let typed = [("content-type", EXPORT_TYPE)];
    let whole = export(&["a b", "c"]);
    let answer = api.call("POST", "/v1/import?bring_back=true", &typed, whole.clone()).await;
    let refused = serde_json::json!([{"key": "a%20b", "reason": "no"}, {"key": "c", "reason": "no"}]);
    assert_eq!((answer.status.as_u16(), &answer.json()["refused"]), (200, &refused));
    assert_eq!((&answer.json()["brought"], &answer.json()["there"]), (&1.into(), &0.into()));
    let calls = api.fake.calls.load(Ordering::SeqCst);
    for (at, bad) in [
        (0, Vec::new()),
        (0, b"{}".to_vec()),
        (whole.len() / 2, [&whole[..whole.len() / 2], &[0; 90]].concat()),
        (whole.len(), [&whole[..], b"x"].concat()),
        (0, whole[..whole.len() - 1].to_vec()),
    ] {
        let problem = api.call("POST", "/v1/import", &typed, bad).await.is_problem(400, "bad-export");
        assert!(problem["detail"].as_str().unwrap().contains("at byte") || at == 0, "{problem}");
    }
    api.call("POST", "/v1/import", &[], whole.clone()).await.is_problem(415, "unsupported-media-type");
    api.call("POST", "/v1/import?dry=true", &typed, whole).await.is_problem(400, "unknown-parameter");
    let long = vec![0; IMPORT_BYTES_MAX + 1];
    api.call("POST", "/v1/import", &typed, long).await.is_problem(413, "body-too-large");
    api.get("/v1/import").await.is_problem(405, "method-not-allowed");
    assert_eq!(api.fake.calls.load(Ordering::SeqCst), calls);
}
