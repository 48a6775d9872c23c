//! Tests that a scoped follower refuses every request outside its scope, and that clients then use another node.

use hyper::Method;

use super::{SCOPE, assert_outside_scope, wait_value};
use crate::bundles::setup::{Agent, publish};
use crate::followers::{MEMBER_FLAGS, start_pair};
use crate::redis::add_follower as add_redis_follower;
use crate::support::{
    Api, Cluster, CommandOutput, RedisClient, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, run, run_cli,
};

/// Each request with its body. `secrets/db` exists at the members, and `sites/` is only partly in the scope.
const REQUESTS: &[(&str, &str)] = &[
    ("GET /v1/kv/secrets/db", ""),
    ("GET /v1/kv/absent", ""),
    ("GET /v1/kv/flags", ""),
    ("GET /v1/kv?key=secrets/db", ""),
    ("GET /v1/kv/secrets/db?r=quorum", ""),
    ("GET /v1/kv/secrets/db?siblings=true", ""),
    ("GET /v1/kv/secrets/db?wait=1s", ""),
    ("GET /v1/kv/secrets/db?field=a", ""),
    ("PUT /v1/kv/secrets/db", "new"),
    ("PUT /v1/kv/secrets/hash?field=a", "new"),
    ("PATCH /v1/kv/secrets/count?incr=1", ""),
    ("DELETE /v1/kv/secrets/db", ""),
    ("GET /v1/kv", ""),
    ("GET /v1/kv?prefix=sites/", ""),
    ("GET /v1/kv?prefix=secrets/&count=true", ""),
    ("GET /v1/kv?start=flags/&end=z", ""),
    ("DELETE /v1/kv?prefix=secrets/", ""),
    ("DELETE /v1/kv?prefix=secrets/&dry_run=true", ""),
    ("POST /v1/batch", r#"{"operations":[{"op":"get","key":"flags/a"},{"op":"get","key":"secrets/db"}]}"#),
    (
        "POST /v1/batch",
        r#"{"operations":[{"op":"delete","key":"flags/a"},{"op":"delete","key":"secrets/db"}]}"#,
    ),
    ("GET /v1/watch", ""),
    ("GET /v1/watch?prefix=sites/&initial=true", ""),
    ("GET /v1/export", ""),
    ("GET /v1/export?prefix=secrets/", ""),
    ("GET /v1/discovery/prometheus?prefix=services/", ""),
    ("GET /v1/history?key=secrets/db", ""),
    ("POST /v1/history/purge", r#"{"prefix":"secrets/"}"#),
    ("GET /v1/reports/web", ""),
    ("PUT /v1/reports/web/shop", "{}"),
    ("GET /v1/usage", ""),
    ("GET /v1/tree", ""),
];

/// Checks every route that takes keys, at a follower that has [`SCOPE`].
pub(super) fn assert_routes_refuse(follower: Api, access_token: &str) {
    let authorization = format!("Bearer {access_token}");
    let headers = [("authorization", &*authorization), ("content-type", "application/json")];
    for (request, body) in REQUESTS {
        println!("{request}");
        let (method, target) = request.split_once(' ').unwrap();
        let headers = if body.starts_with('{') { &headers[..] } else { &headers[..1] };
        assert_outside_scope(
            &follower.send(method.parse().unwrap(), target, headers, *body).unwrap(),
            "sites/oslo/",
        );
    }
    assert_eq!(follower.send(Method::HEAD, "/v1/kv/secrets/db", &headers, "").unwrap().status, 403);
    for (page, status) in [
        ("key?key=secrets/db", 403),
        ("keys?prefix=secrets/", 403),
        ("keys?prefix=secrets/&search=db", 403),
        ("conflicts?prefix=secrets/", 403),
        ("keys", 200),
        ("keys?search=db", 200),
    ] {
        let response = follower.send(Method::GET, &format!("/dashboard/{page}"), &headers, "").unwrap();
        assert_eq!(response.status, status, "{page}");
        assert!(response.text().contains("holds only flags/, sites/oslo/"), "{page}: {}", response.text());
    }
}

#[track_caller]
fn assert_names_scope(output: CommandOutput, code: i32) {
    let stderr = output.expect_code(code).stderr;
    assert!(stderr.contains("flags/") && stderr.contains("sites/oslo/"), "{stderr}");
}

#[test]
fn every_route_and_redis_command_names_the_scope() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let member = cluster.api(0);
    member.put("secrets/db", "password");
    member.put("flags/a", "1");
    let address = add_redis_follower(&mut cluster, &[0], &[SCOPE]);
    cluster.nodes[1].start_and_wait();
    assert_routes_refuse(cluster.api(1), "");

    let mut client = RedisClient::connect(address);
    for command in [
        "GET secrets/db",
        "EXISTS absent",
        "TTL secrets/db",
        "MGET flags/a secrets/db",
        "HGETALL secrets/hash",
        "SET secrets/db new",
        "DEL flags/a secrets/db",
        "RENAME flags/a secrets/db",
        "KEYS *",
        "SCAN 0",
        "SCAN 0 MATCH sites/*",
        "DBSIZE",
        "FLUSHDB",
        "SUBSCRIBE __keyspace@0__:secrets/db",
        "PSUBSCRIBE __keyspace@0__:*",
        "PSUBSCRIBE __keyspace@*__:secrets/*",
        "PSUBSCRIBE *",
    ] {
        let reply = client.call(command);
        assert!(
            reply.starts_with("NOPERM") && reply.contains("'flags/' or 'sites/oslo/'"),
            "{command}: {reply}"
        );
    }
    client.expect(&[
        ("MULTI", "OK"),
        ("DEL flags/a", "QUEUED"),
        ("GET secrets/db", "NOPERM*"),
        ("EXEC", "EXECABORT*"),
    ]);
    assert_eq!(member.list_keys(""), ["flags/a", "secrets/db"]);
    assert_eq!(member.get_text("secrets/db").as_deref(), Some("password"));
}

#[test]
fn scoped_relay_forwards_nothing_outside_its_scope() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let relay = cluster.add_relay("oslo", &[0], &[]);
    let address = add_redis_follower(&mut cluster, &[relay], &[]);
    cluster.nodes[relay..].iter_mut().for_each(|node| node.start_and_wait());
    // The full follower keeps its copy, and still sends its writes to the relay.
    super::change_scope(&mut cluster.nodes[relay], Some("flags/"));
    cluster.nodes[relay].wait_ready();
    let mut client = RedisClient::connect(address);
    crate::redis::wait_for_reply(&mut client, "SET flags/a 1", "OK");
    let reply = client.call("SET secrets/db 1");
    assert!(reply.contains("'flags/'"), "{reply}");
    let response = cluster.api(2).try_put("secrets/db", "1").unwrap();
    assert!(response.status == 503 && response.text().contains("'flags/'"), "{}", response.text());
    assert_eq!(cluster.api(0).list_keys(""), ["flags/a"]);
}

#[test]
fn commands_refuse_a_scoped_follower_or_use_another_endpoint() {
    let mut cluster = start_pair(&[SCOPE]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    let urls = [cluster.nodes[1].url(), cluster.nodes[0].url()];
    let file = cluster.temp_dir().join("export").display().to_string();
    member.put("secrets/db", "password");
    let run_at_both = |arguments: &[&str]| {
        run(mangrove().args(arguments).args(["--endpoint", &urls.join(",")]), WAIT_TIMEOUT)
    };
    for arguments in [&["get", "secrets/db"][..], &["put", "secrets/new", "v"], &["list"], &["export", &file]]
    {
        assert_names_scope(run_cli(follower, arguments), 1);
        run_at_both(arguments).expect_code(0);
    }
    assert_names_scope(run_cli(follower, &["watch"]), 1);
    assert_names_scope(run_cli(follower, &["export", "--verify", &file]), 2);
    assert_names_scope(run_cli(follower, &["verify"]), 2);
    assert_names_scope(run_cli(member, &["diff", &urls[0], &urls[1]]), 2);
    publish(member, "one", &[]).expect_code(0);
    assert_names_scope(Agent::new(cluster.temp_dir(), "shop", &urls[0]).run_once(), 1);
    let agent = Agent::new(cluster.temp_dir(), "both", &urls.join(","));
    agent.run_once().expect_code(0);
    agent.assert_files("one");

    // The refusal says nothing about the key, so the error is that of the member.
    cluster.nodes[0].stop();
    assert_fails(run_at_both(&["get", "secrets/db"]), 1, &member.address.to_string());
}

#[test]
fn exports_of_a_scoped_follower_state_their_prefix() {
    let mut cluster = start_pair(&[SCOPE]);
    let (member, follower) = (cluster.api(0), cluster.api(1));
    let [exported, salvaged] =
        ["exported", "salvaged"].map(|name| cluster.temp_dir().join(name).display().to_string());
    for key in ["secrets/db", "sites/oslo/a", "flags/a", "flags/b", "flags/c"] {
        member.put(key, "1");
    }
    wait_value(follower, "flags/c", Some("1"));
    run_cli(follower, &["export", "--prefix=flags/", &exported]).expect_code(0);
    cluster.nodes[1].stop();
    let salvage = |prefix: &str| {
        run(
            mangrove().args(["salvage", "--json", prefix]).arg(&cluster.nodes[1].data_dir).arg(&salvaged),
            WAIT_TIMEOUT,
        )
    };
    assert_names_scope(salvage("--prefix="), 2);
    assert_names_scope(salvage("--prefix=sites/"), 2);
    assert_eq!(parse_json(&salvage("--prefix=flags/").expect_code(0))["keys"], 3);
    for file in [exported, salvaged] {
        member.delete("flags/a");
        member.put("flags/added", "1");
        run_cli(member, &["import", &file, "--restore", "--delete-added", "--yes"]).expect_code(0);
        assert_eq!(member.list_keys(""), ["flags/a", "flags/b", "flags/c", "secrets/db", "sites/oslo/a"]);
    }
}
