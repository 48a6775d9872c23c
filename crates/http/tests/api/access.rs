//! Tests authentication and authorization on a node that requires access tokens.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use http_api::RouterOptions;
use test_support::router::TestApi;
use tower::ServiceExt;

fn api_with_auth() -> TestApi {
    TestApi::with_access_tokens(RouterOptions::default())
}

/// Returns a method and a request target for every operation in the OpenAPI document, except HEAD and
/// `/v1/follow`. That route needs a socket, so the module `followers` tests its authorization.
async fn documented_operations(api: &TestApi) -> Vec<(String, String)> {
    let spec = api.get("/openapi.json").await.json();
    let mut operations = Vec::new();
    for (path, item) in spec["paths"].as_object().unwrap().iter().filter(|(path, _)| *path != "/v1/follow") {
        let path = path.replace("{key}", "other").replace("{path}", "0").replace("{name}", "web");
        let path = path.replace("{agent}", "shop-1");
        for method in item.as_object().unwrap().keys().filter(|method| *method != "head") {
            let needs_key_param = path == "/v1/kv" && method != "get";
            let path = if needs_key_param { "/v1/kv?key=other".to_owned() } else { path.clone() };
            operations.push((method.to_uppercase(), path));
        }
    }
    assert!(operations.len() > 25, "{operations:?}");
    operations
}

#[tokio::test]
async fn unauthenticated_client_reaches_only_public_routes() {
    let api = api_with_auth();
    let public_paths = ["/healthz", "/readyz", "/openapi.json", "/docs"];
    for (method, path) in documented_operations(&api).await {
        for access_token in ["", "guessed"] {
            let response = api.call_as(access_token, &method, &path, "{}").await;
            if public_paths.contains(&path.as_str()) {
                assert!(response.status.as_u16() < 400, "{method} {path}: {}", response.text());
                continue;
            }
            assert_eq!(response.status, StatusCode::UNAUTHORIZED, "{method} {path}: {}", response.text());
            // The scheme is `Bearer` because a scheme such as `Basic` would make the browser open its own
            // login dialog over the page.
            assert_eq!(response.header("www-authenticate"), Some("Bearer realm=\"mangrove\""));
            if path == "/" {
                assert!(response.text().contains("<form") && !response.text().contains("members"));
            } else {
                response.assert_problem(401, "unauthorized");
            }
        }
    }
    assert!(api.fake.is_empty());
}

#[tokio::test]
async fn access_token_without_rights_sees_only_cluster_status() {
    let api = api_with_auth();
    let status_paths =
        ["/", "/metrics", "/v1/cluster", "/v1/cluster/agreement", "/v1/cluster/endpoints", "/v1/followers"];
    let read_only_paths = ["/v1/repairs", "/v1/drills", "/v1/followers/roster", "/v1/followers/wait"];
    for (method, path) in documented_operations(&api).await {
        if ["/healthz", "/readyz", "/openapi.json", "/docs"].contains(&path.as_str()) {
            continue;
        }
        let body = if path == "/v1/batch" { r#"{"operations":[{"op":"get","key":"a"}]}"# } else { "{}" };
        let response = api.call_as("none", &method, &path, body).await;
        let is_allowed = status_paths.contains(&path.as_str())
            || (method == "GET" && read_only_paths.contains(&path.as_str()));
        let expected_status = if is_allowed { 200 } else { 403 };
        assert_eq!(response.status.as_u16(), expected_status, "{method} {path}: {}", response.text());
    }
}

#[tokio::test]
async fn access_token_prefixes_apply_to_every_route() {
    let api = api_with_auth();
    for key in ["app/web/1", "app/db/1", "etc"] {
        assert_eq!(api.call_as("root", "PUT", &format!("/v1/kv/{key}"), "v").await.status, 201);
    }
    for (method, target, status) in [
        ("GET", "/v1/kv/app/db/1", 200),
        ("GET", "/v1/kv?key=app%2Fdb%2F1", 200),
        ("GET", "/v1/kv/etc", 403),
        ("GET", "/v1/history?key=app/web/1", 403),
        ("POST", "/v1/undo", 403),
        ("POST", "/v1/history/restore", 403),
        ("GET", "/v1/history/values", 403),
        ("POST", "/v1/history/purge", 403),
        ("HEAD", "/v1/kv/etc", 403),
        ("GET", "/v1/kv/etc?wait=1s", 403),
        ("PUT", "/v1/kv/app/web/2", 201),
        ("PUT", "/v1/kv/app/db/2", 403),
        ("DELETE", "/v1/kv/app/db/1", 403),
        ("DELETE", "/v1/kv/app/web/2", 204),
        ("GET", "/v1/kv?prefix=app/", 200),
        ("GET", "/v1/kv?prefix=app/&count=true", 200),
        ("GET", "/v1/kv?prefix=app", 403),
        ("GET", "/v1/kv", 403),
        ("GET", "/v1/kv?start=app/&end=app0", 403),
        ("DELETE", "/v1/kv?prefix=app/", 403),
        ("DELETE", "/v1/kv?prefix=&all=true", 403),
        ("DELETE", "/v1/kv?prefix=app/web/&dry_run=true", 200),
        ("GET", "/v1/watch?prefix=app/&timeout=1ms", 200),
        ("GET", "/v1/watch?timeout=1ms", 403),
        ("GET", "/dashboard/keys?prefix=app/", 200),
        ("GET", "/dashboard/keys?prefix=etc", 403),
        ("GET", "/dashboard/keys?prefix=etc&search=a", 403),
        ("GET", "/dashboard/conflicts?prefix=etc", 403),
        ("GET", "/dashboard/key?key=etc", 403),
        ("GET", "/dashboard/differences", 403),
        ("GET", "/dashboard/live-differences", 403),
        ("GET", "/v1/export?prefix=app/", 200),
        ("GET", "/v1/export?prefix=app", 403),
        ("GET", "/v1/export", 403),
    ] {
        let response = api.call_as("web", method, target, "v").await;
        assert_eq!(response.status.as_u16(), status, "{method} {target}: {}", response.text());
    }
    let forbidden_batch = r#"{"operations":[{"op":"put","key":"app/web/3","text":"v"},{"op":"put","key":"app/db/3","text":"v"}]}"#;
    api.call_as("web", "POST", "/v1/batch", forbidden_batch).await.assert_problem(403, "forbidden");
    assert_eq!(
        api.call_as("root", "GET", "/v1/kv/app/web/3", "").await.status,
        404,
        "part of the forbidden batch was applied"
    );
    let allowed_batch =
        r#"{"operations":[{"op":"get","key":"app/db/1"},{"op":"put","key":"app/web/3","text":"v"}]}"#;
    assert_eq!(api.call_as("web", "POST", "/v1/batch", allowed_batch).await.status, 200);
}

#[tokio::test]
async fn reserved_keys_are_forbidden_even_for_admins() {
    for api in [TestApi::new(), api_with_auth()] {
        let key = "%00mangrove/token/web";
        for (method, target) in [
            ("PUT", format!("/v1/kv/{key}")),
            ("GET", format!("/v1/kv/{key}")),
            ("DELETE", format!("/v1/kv?key={key}")),
            ("GET", format!("/dashboard/key?key={key}")),
        ] {
            let response = api.call_as("root", method, &target, "v").await;
            assert_eq!(response.status, StatusCode::FORBIDDEN, "{method} {target}");
        }
        let batch = r#"{"operations":[{"op":"delete","key":"%00mangrove/token/web"}]}"#;
        api.call_as("root", "POST", "/v1/batch", batch).await.assert_problem(403, "reserved-key");
    }
}

#[tokio::test]
async fn only_admins_see_warning_and_not_ready_details() {
    let api = api_with_auth();
    api.fake.has_warning.store(true, Ordering::SeqCst);
    for (access_token, sees_detail) in [("", false), ("web", false), ("root", true)] {
        for response in [
            api.call_as(access_token, "GET", "/readyz", "").await,
            api.call_as(access_token, "GET", "/v1/cluster", "").await,
        ] {
            assert_eq!(response.text().contains("b does not answer"), sees_detail, "{access_token}");
        }
    }
    api.fake.not_ready.store(true, Ordering::SeqCst);
    for (access_token, sees_detail) in [("", false), ("web", false), ("root", true)] {
        let readiness = api.call_as(access_token, "GET", "/readyz", "").await;
        assert_eq!(
            (readiness.status.as_u16(), readiness.text().contains("joined")),
            (503, sees_detail),
            "{access_token}"
        );
        let cluster_json = &api.call_as(access_token, "GET", "/v1/cluster", "").await.text();
        assert_eq!(cluster_json.contains("the record of a"), sees_detail, "{access_token}");
    }
    for target in ["/v1/kv/app/a", "/dashboard/keys?prefix=app/", "/dashboard/key?key=app/a"] {
        let rejection = api.call_as("web", "GET", target, "").await;
        assert!(rejection.status == 503 && !rejection.text().contains("joined"), "{}", rejection.text());
    }
    let batch = r#"{"operations":[{"op":"get","key":"app/a"}]}"#;
    let rejection = api.call_as("web", "POST", "/v1/batch", batch).await.text();
    assert!(rejection.contains("not-ready") && !rejection.contains("joined"), "{rejection}");
    assert!(TestApi::new().get("/v1/cluster").await.text().contains("the record of a"));
}

#[tokio::test]
async fn only_admins_see_why_listing_was_interrupted() {
    for (access_token, sees_detail) in [("web", false), ("root", true)] {
        let api = api_with_auth();
        (0..9_999).for_each(|number| api.fake.add_sibling(format!("app/{number}").as_bytes(), b"v", None));
        let request =
            Request::get("/v1/kv?prefix=app/").header("host", "a").header("accept", "application/x-ndjson");
        let request =
            request.header("authorization", format!("Bearer {access_token}")).body(Body::empty()).unwrap();
        let listing = api.router.clone().oneshot(request).await.unwrap();
        api.fake.not_ready.store(true, Ordering::SeqCst);
        let body = to_bytes(listing.into_body(), usize::MAX).await.unwrap();
        let last_line = String::from_utf8_lossy(&body).lines().last().unwrap().to_owned();
        assert!(
            last_line.contains("\"complete\":false") && last_line.contains("joined") == sees_detail,
            "{access_token}: {last_line}"
        );
    }
}

#[tokio::test]
async fn long_poll_returns_401_after_access_token_is_revoked() {
    let api = api_with_auth();
    assert_eq!(api.call_as("root", "PUT", "/v1/kv/app/a", "v").await.status, 201);
    let bearer = [("authorization", "Bearer web"), ("if-none-match", "\"e1\"")];
    let long_poll = api.call("GET", "/v1/kv/app/a?w%61it=1m", &bearer, "");
    let revoke_and_write = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        api.fake.web_token_revoked.store(true, Ordering::SeqCst);
        api.call_as("root", "PUT", "/v1/kv/app/a", "secret").await
    };
    let (response, put_response) = tokio::join!(long_poll, revoke_and_write);
    assert_eq!(put_response.status, 204);
    response.assert_problem(401, "unauthorized");
}

#[tokio::test]
async fn lists_creates_and_revokes_access_tokens() {
    let api = api_with_auth();
    let list = api.call_as("root", "GET", "/v1/tokens", "").await.json();
    assert_eq!(list["tokens"][0]["name"], "web");
    assert_eq!(list["tokens"][0]["read"], serde_json::json!(["app/"]));
    let created =
        api.call_as("root", "POST", "/v1/tokens", r#"{"name":"new","read":["app/"],"ttl":"1h"}"#).await;
    assert_eq!((created.status.as_u16(), created.header("cache-control")), (201, Some("no-store")));
    assert_eq!((&created.json()["token"], &created.json()["name"]), (&"the-secret".into(), &"new".into()));
    let duplicate = api.call_as("root", "POST", "/v1/tokens", r#"{"name":"web","admin":true}"#).await;
    duplicate.assert_problem(409, "token-exists");
    api.call_as("root", "POST", "/v1/tokens", r#"{"name":"a b"}"#).await.assert_problem(400, "bad-field");
    assert_eq!(api.call_as("root", "DELETE", "/v1/tokens/web", "").await.status, 204);
    api.call_as("root", "DELETE", "/v1/tokens/nobody", "").await.assert_problem(404, "no-such-token");
}

#[tokio::test]
async fn dashboard_streams_ask_for_a_token() {
    let api = api_with_auth();
    for path in ["/dashboard/live", "/dashboard/live-cluster", "/dashboard/live-differences"] {
        assert_eq!(api.get(path).await.status, 401, "{path}");
    }
}

#[tokio::test]
async fn token_in_a_cookie_is_refused_and_deleted() {
    let api = api_with_auth();
    for (cookie, deletion) in [
        ("a=é; mangrove-token=web", Some("mangrove-token=; Path=/; Max-Age=0")),
        ("__Host-mangrove-token=web", Some("__Host-mangrove-token=; Path=/; Max-Age=0; Secure")),
        ("x-mangrove-token=web; mangrove-tokens=1", None),
    ] {
        for path in ["/", "/dashboard/live", "/v1/kv?prefix=app/"] {
            let response = api.call("GET", path, &[("cookie", cookie)], "").await;
            assert_eq!((response.status.as_u16(), response.header("set-cookie")), (401, deletion), "{path}");
        }
    }
}

#[tokio::test]
async fn page_of_a_key_shows_its_history_as_text_and_only_to_admins() {
    let api = api_with_auth();
    for (access_token, count) in [("root", 2), ("web", 0)] {
        let response = api.call_as(access_token, "GET", "/dashboard/key?key=app/web/1", "").await;
        assert_eq!((response.status.as_u16(), response.text().matches("&lt;i&gt;").count()), (200, count));
    }
}
