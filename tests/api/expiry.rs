//! Tests TTLs: an expired value disappears on every node, and a new write renews or removes the expiry.

use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, parse_json, run_cli, wait_until};
use hyper::Method;
use jiff::Timestamp;

fn parse_expires(response: &crate::support::Response) -> Option<Timestamp> {
    response.header("mangrove-expires").map(|text| text.parse().unwrap())
}

#[test]
fn expired_value_is_hidden_on_every_node() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    let before = Timestamp::now();
    let put_response = api1.send(Method::PUT, "/v1/kv/session/1?ttl=4s", &[], "v").unwrap();
    let expires_at = parse_expires(&put_response).unwrap();
    let ttl_ms = expires_at.duration_since(before).as_millis();
    // Expiry times are truncated to milliseconds.
    assert!((3_999..60_000).contains(&ttl_ms), "{ttl_ms} ms");
    api1.send(Method::PUT, "/v1/kv/session/2?ttl=1h", &[], "v").unwrap();
    api1.put("session/3", "stays");
    cluster.wait_everywhere("session/3", Some("stays"));
    let replicated = wait_until("the value is replicated", WAIT_TIMEOUT, || {
        let response = api3.fetch("/v1/kv/session/1")?;
        let has_expired = response.status != 200 && Timestamp::now() >= expires_at;
        (response.status == 200 || has_expired).then_some(response).ok_or("not replicated yet".into())
    });
    if replicated.status == 200 {
        assert_eq!((replicated.text(), parse_expires(&replicated)), ("v".into(), Some(expires_at)));
    }
    for api in cluster.apis() {
        let not_found = wait_until("the value expires", WAIT_TIMEOUT, || {
            let response = api.fetch("/v1/kv/session/1")?;
            (response.status == 404).then_some(response).ok_or("still visible".into())
        });
        assert!(Timestamp::now() >= expires_at);
        assert_eq!(not_found.problem_type().as_deref(), Some("key-not-found"));
        assert_eq!(api.send(Method::HEAD, "/v1/kv/session/1", &[], "").unwrap().status, 404);
        let listing = api.fetch("/v1/kv?prefix=session/").unwrap().json();
        let keys: Vec<_> =
            listing["items"].as_array().unwrap().iter().map(|item| item["key"].clone()).collect();
        assert_eq!(keys, ["session/2", "session/3"]);
        assert!(listing["items"][0]["expires"].is_string() && listing["items"][1]["expires"].is_null());
    }
    // An expired value counts as absent, so the write returns 201.
    assert_eq!(api1.send(Method::PUT, "/v1/kv/session/1?ttl=1h", &[], "again").unwrap().status, 201);
    cluster.wait_everywhere("session/1", Some("again"));
}

#[test]
fn write_renews_or_removes_ttl() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let put = |target: &str| parse_expires(&api.send(Method::PUT, target, &[], "v").unwrap());
    let first = put("/v1/kv/k?ttl=2s").unwrap();
    let second = put("/v1/kv/k?ttl=1h").unwrap();
    assert!(second > first);
    put("/v1/kv/lasting?ttl=2s").unwrap();
    assert_eq!(put("/v1/kv/lasting"), None);
    put("/v1/kv/control?ttl=2s").unwrap();
    wait_until("the original TTLs have elapsed", WAIT_TIMEOUT, || {
        (api.fetch("/v1/kv/control")?.status == 404).then_some(()).ok_or("not yet".into())
    });
    assert_eq!((parse_expires(&api.get("k")), parse_expires(&api.get("lasting"))), (Some(second), None));
    assert_eq!(api.try_delete("control").unwrap().status, 204);
    assert_eq!(api.fetch("/v1/kv/control").unwrap().status, 404);
}

#[test]
fn rejects_invalid_ttl() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    for ttl in
        ["0s", "0ms", "1us", "-1s", "30", "", "soon", "1M", "2y", "101years", "36526d", "999999999999999999w"]
    {
        let response = api.send(Method::PUT, &format!("/v1/kv/k?ttl={ttl}"), &[], "v").unwrap();
        assert_eq!((response.status, response.problem_type().as_deref()), (400, Some("bad-ttl")), "{ttl}");
    }
    assert_eq!(api.fetch("/v1/kv/k").unwrap().status, 404);
    assert_eq!(api.send(Method::PUT, "/v1/kv/k?ttl=36525d", &[], "v").unwrap().status, 201);
    assert_fails(run_cli(api, &["put", "k", "v", "--ttl", "0s"]), 1, "100 years");
    for ttl in ["30", "-1s", "1M", "1y"] {
        let rejection = run_cli(api, &["put", "k", "v", "--ttl", ttl]).expect_code(2);
        assert!(rejection.stderr.contains("a number with its unit"), "{ttl}: {}", rejection.stderr);
    }
}

#[test]
fn commands_show_expiry_time() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let put = parse_json(&run_cli(api, &["put", "k", "v", "--ttl", "7d", "--json"]).expect_code(0));
    let expires_at = put["expires"].as_str().unwrap();
    run_cli(api, &["put", "lasting", "v"]).expect_code(0);
    assert_eq!(run_cli(api, &["get", "k"]).expect_code(0).stdout_text(), "v");
    assert_eq!(
        parse_json(&run_cli(api, &["get", "k", "--json"]).expect_code(0))["siblings"][0]["expires"],
        expires_at
    );
    assert!(run_cli(api, &["get", "k", "--siblings"]).expect_code(0).stdout_text().contains(expires_at));
    let long_listing = run_cli(api, &["list", "--long"]).expect_code(0).stdout_text();
    let expiries: Vec<_> = long_listing.lines().map(|line| line.rsplit('\t').next().unwrap()).collect();
    assert_eq!(expiries, [expires_at, "never"]);
}
