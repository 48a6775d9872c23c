//! Tests the upgrade of a follower's connection, the `/v1/followers` routes and the right to follow.

use std::sync::atomic::Ordering;
use std::time::Duration;

use api::FollowersView;
use http_api::{AllowedHosts, RequestLimits, RouterOptions, ServeOptions};
use model::ClusterId;
use test_support::fake::sample_fleet_view;
use test_support::router::TestApi;
use tokio::time::timeout;

use crate::raw_http::{RawConnection, TestServer};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

const UPGRADE_REQUEST: &str = "GET /v1/follow HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\n\
    Upgrade: mangrove-follow/1\r\nAuthorization: Bearer edge\r\n\r\n";

async fn start_member(router_options: RouterOptions, options: ServeOptions) -> TestServer {
    let server = TestServer::start(router_options, options).await;
    server.fake.state.lock().unwrap().followers = sample_fleet_view();
    server
}

async fn connect_follower(server: &TestServer) -> RawConnection {
    let mut connection = server.connect().await;
    connection.send(UPGRADE_REQUEST).await;
    assert_eq!(timeout(TEST_TIMEOUT, connection.read_response()).await.unwrap().unwrap().status, 101);
    connection
}

/// Asserts that the connection reaches the fake service, which echoes what it receives.
async fn assert_echoes(connection: &mut RawConnection) {
    connection.send("ping").await;
    assert_eq!(timeout(TEST_TIMEOUT, connection.read_until(b"ping")).await.unwrap(), b"ping");
}

#[tokio::test]
async fn upgrade_hands_all_bytes_after_the_request_to_the_service() {
    let server = start_member(RouterOptions::default(), ServeOptions::default()).await;
    let mut connection = server.connect().await;
    let request = UPGRADE_REQUEST.replace("Connection: upgrade", "Connection: keep-alive, Upgrade");
    connection.send(request + "early").await;
    let response = connection.read_response().await.unwrap();
    assert_eq!(response.status, 101);
    assert!(response.head.contains("upgrade: mangrove-follow/1\r\n"), "{}", response.head);
    assert!(response.head.contains("connection: upgrade\r\n"), "{}", response.head);
    assert_eq!(timeout(TEST_TIMEOUT, connection.read_until(b"early")).await.unwrap(), b"early");
    assert_echoes(&mut connection).await;
}

#[tokio::test]
async fn upgraded_connections_hold_no_permits_and_are_not_evicted() {
    let router_options =
        RouterOptions { limits: RequestLimits::new(1, usize::MAX), ..RouterOptions::default() };
    let options = ServeOptions { connections_max: 1, ..ServeOptions::default() };
    let server = start_member(router_options, options).await;
    let mut followers = Vec::new();
    for _ in 0..3 {
        let mut follower = connect_follower(&server).await;
        assert_echoes(&mut follower).await;
        followers.push(follower);
    }
    let read = server.send_request("GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n");
    timeout(TEST_TIMEOUT, read).await.unwrap().unwrap().assert_problem(404, "key-not-found");
    for follower in &mut followers {
        assert_echoes(follower).await;
    }
}

#[tokio::test]
async fn upgraded_connection_does_not_delay_shutdown() {
    let options = ServeOptions { drain_timeout: 10 * TEST_TIMEOUT, ..ServeOptions::default() };
    let server = start_member(RouterOptions::default(), options).await;
    let mut follower = connect_follower(&server).await;
    assert_echoes(&mut follower).await;
    server.shutdown.send(()).unwrap();
    assert_eq!(timeout(TEST_TIMEOUT, server.task).await.unwrap().unwrap(), 0);
    assert_echoes(&mut follower).await;
}

#[tokio::test]
async fn rejects_requests_that_cannot_be_upgraded() {
    let server = start_member(RouterOptions::default(), ServeOptions::default()).await;
    for (valid, replacement, status, slug) in [
        ("Connection: upgrade\r\n", "", 426, "upgrade-required"),
        ("Upgrade: mangrove-follow/1\r\n", "", 426, "upgrade-required"),
        ("follow/1", "follow/2", 426, "upgrade-required"),
        ("HTTP/1.1", "HTTP/1.0", 426, "upgrade-required"),
        ("Authorization: Bearer edge\r\n", "", 401, "unauthorized"),
        ("Authorization: Bearer edge", "Cookie: mangrove-token=edge", 401, "unauthorized"),
        ("Bearer edge", "Basic edge", 401, "unauthorized"),
        ("Bearer edge", "Bearer unknown", 401, "unauthorized"),
        ("Bearer edge", "Bearer web", 403, "forbidden"),
    ] {
        let response = server.send_request(UPGRADE_REQUEST.replace(valid, replacement)).await.unwrap();
        response.assert_problem(status, slug);
        assert_eq!(response.head.contains("upgrade: mangrove-follow/1"), status == 426, "{}", response.head);
    }
    server.fake.state.lock().unwrap().followers.slots.max = 0;
    server.send_request(UPGRADE_REQUEST).await.unwrap().assert_problem(403, "followers-disabled");
    server.fake.not_ready.store(true, Ordering::SeqCst);
    server.send_request(UPGRADE_REQUEST).await.unwrap().assert_problem(503, "not-ready");
}

#[tokio::test]
async fn other_routes_ignore_an_upgrade_and_keep_the_connection() {
    let server = start_member(RouterOptions::default(), ServeOptions::default()).await;
    let mut connection = server.connect().await;
    for _ in 0..2 {
        connection.send(UPGRADE_REQUEST.replace("/v1/follow", "/healthz")).await;
        assert_eq!(connection.read_response().await.unwrap().status, 200);
    }
}

#[tokio::test]
async fn followers_may_use_the_same_host_names_as_clients() {
    let allowed_hosts = AllowedHosts::Named(vec!["store.example".into()]);
    let router_options = RouterOptions { allowed_hosts, ..RouterOptions::default() };
    let server = start_member(router_options, ServeOptions::default()).await;
    for (host, statuses) in
        [("store.example:7710", [101, 200]), ("127.0.0.1:7710", [101, 200]), ("other.example", [421, 421])]
    {
        let follow = server.send_request(UPGRADE_REQUEST.replace("localhost", host)).await.unwrap();
        let status = format!("GET /v1/followers HTTP/1.1\r\nHost: {host}\r\n\r\n");
        assert_eq!([follow.status, server.send_request(status).await.unwrap().status], statuses, "{host}");
    }
}

#[tokio::test]
async fn any_token_may_read_the_fleet() {
    let api = TestApi::with_access_tokens(RouterOptions::default());
    api.fake.state.lock().unwrap().followers = sample_fleet_view();
    api.get("/v1/followers").await.assert_problem(401, "unauthorized");
    let response = api.call_as("none", "GET", "/v1/followers", "").await;
    assert_eq!(serde_json::from_slice::<FollowersView>(&response.body).unwrap(), sample_fleet_view());
}

#[tokio::test]
async fn any_token_may_read_the_roster_but_only_admins_see_details_and_forget() {
    let api = TestApi::with_access_tokens(RouterOptions::default());
    api.fake.state.lock().unwrap().followers = sample_fleet_view();
    for path in ["/v1/followers/roster", "/v1/followers/wait", "/dashboard/followers"] {
        assert_ne!(api.get(path).await.status, 200, "{path}");
        for (token, sees_details) in [("none", false), ("root", true)] {
            let text = String::from_utf8(api.call_as(token, "GET", path, "").await.body.to_vec()).unwrap();
            assert_eq!(text.contains("seed.example"), sees_details, "{text}");
            let is_escaped = text.contains("&lt;i&gt;name") && !text.contains("<i>");
            assert!(if path.starts_with("/v1") { text.contains("<i>name") } else { is_escaped }, "{text}");
        }
    }
    let forget = |token| api.call_as(token, "POST", "/v1/followers/forget", r#"{"names": ["a"]}"#);
    forget("web").await.assert_problem(403, "forbidden");
    assert_eq!(forget("root").await.json()["unknown"][0], "a");
}

#[tokio::test]
async fn reset_needs_an_admin_and_a_valid_cluster_id() {
    let api = TestApi::with_access_tokens(RouterOptions::default());
    let reset = |access_token, body| api.call_as(access_token, "POST", "/v1/followers/reset", body);
    reset("web", "{}").await.assert_problem(403, "forbidden");
    reset("root", r#"{"replaces": "09"}"#).await.assert_problem(400, "bad-field");
    reset("root", r#"{"cluster": "09"}"#).await.assert_problem(400, "unknown-field");
    let without_type = api.call("POST", "/v1/followers/reset", &[("authorization", "Bearer root")], "").await;
    without_type.assert_problem(415, "unsupported-media-type");
    for body in ["", "{}"] {
        let expected = serde_json::json!({"generation": "2023-11-14T22:13:20.000Z", "replaces": null});
        assert_eq!(reset("root", body).await.json(), expected);
    }
    let response = reset("root", r#"{"replaces": "09090909090909090909090909090909"}"#).await;
    assert_eq!(response.json()["replaces"], "09".repeat(16));
    assert_eq!(api.fake.state.lock().unwrap().follower_resets, [None, None, Some(ClusterId([9; 16]))]);
}

#[tokio::test]
async fn token_routes_carry_the_right_to_follow() {
    let api = TestApi::with_access_tokens(RouterOptions::default());
    api.fake.state.lock().unwrap().followers = sample_fleet_view();
    let create = |body| api.call_as("root", "POST", "/v1/tokens", body);
    let created = create(r#"{"name": "site", "follow": "relay"}"#).await.json();
    assert_eq!((&created["follow"], &created["token"]), (&"relay".into(), &"the-secret".into()));
    create(r#"{"name": "site", "follow": "leaf", "write": ["a"]}"#).await.assert_problem(400, "bad-field");
    create(r#"{"name": "site", "follow": "leaf", "admin": true}"#).await.assert_problem(400, "bad-field");
    let listed = api.call_as("root", "GET", "/v1/tokens", "").await.json();
    assert_eq!(listed["tokens"][0]["follow"], "leaf");
    assert_eq!((&listed["tokens"][1]["name"], listed["tokens"][1].get("follow")), (&"web".into(), None));
}
