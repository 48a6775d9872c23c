//! Tests the Redis port of followers.

use std::fs;
use std::sync::atomic::Ordering;

use hyper::Method;

use super::{add_follower, start_member_and_follower, start_node, wait_for_reply};
use crate::support::{
    Cluster, RedisClient, build_fault_shim, operator_token, run_cli_with_token, start_proxy,
    start_with_access_tokens,
};

const MEDIA_TYPE: &str = "application/vnd.mangrove.redis.v1";
const MEMBER_FLAGS: &[&str] = &["--followers-max", "1"];

#[test]
fn writes_reach_a_member_without_a_redis_port_through_a_relay() {
    let mut cluster = Cluster::start(1, &[MEMBER_FLAGS, &["--value-bytes-max", "8KiB"]].concat());
    let relay = cluster.add_relay("relay", &[0], &[]);
    let address = add_follower(&mut cluster, &[relay], &["--redis-db0-prefix", "redis/0/"]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.start_and_wait());
    let mut client = RedisClient::connect(address);
    let too_large = format!("SET large {}", "v".repeat(9_000));
    cluster.api(0).put("other", "kept");
    client.expect(&[
        ("SET a 1 NX", "OK"),
        ("SET a 2 NX", "nil"),
        ("INCR a", "2"),
        ("RENAME a b", "OK"),
        ("MGET a b", "[nil, 2]"),
        ("SADD b x", "WRONGTYPE*"),
        ("FLUSHALL", "REFUSED*"),
        (&too_large, "REFUSED*"),
        ("MULTI", "OK"),
        ("DEL b", "QUEUED"),
        (&too_large, "QUEUED"),
        ("EXEC", "EXECABORT*"),
    ]);
    cluster.wait_everywhere("redis/0/b", Some("2"));

    client.send_bytes("INCR n\n".repeat(1_500) + "SET n\nDECR n\nGET n\nFLUSHDB\n");
    (1..=1_500).for_each(|number| assert_eq!(client.read_text(), number.to_string()));
    assert!(client.read_text().starts_with("ERR wrong number"));
    assert_eq!([(); 3].map(|()| client.read_text()), ["1499", "1499", "OK"]);

    client.send_bytes("MULTI\nSELECT 2\nHSET h f 1\nECHO e\nHGETALL h\nEXEC\n");
    assert_eq!((0..6).map(|_| client.read_text()).last().unwrap(), "[OK, 1, e, [f, 1]]");
    client.expect(&[("HGET h f", "1"), ("SUBSCRIBE __keyspace@2__:flag", "[subscribe*")]);
    assert_eq!(cluster.api(0).list_keys(""), ["other", "redis/2/h"]);
    cluster.api(0).put("redis/2/flag", "on");
    assert_eq!(client.read_text(), "[message, __keyspace@2__:flag, set]");
}

#[test]
fn disconnected_follower_serves_reads_and_refuses_writes() {
    let (mut cluster, [_, address]) = start_member_and_follower(&[]);
    let mut client = RedisClient::connect(address);
    client.expect(&[("INCR n", "1"), ("GET n", "1")]);
    cluster.nodes[0].stop();
    client.expect(&[
        ("INCR n", "UNAVAILABLE*"),
        ("MULTI", "OK"),
        ("INCR n", "QUEUED"),
        ("EXEC", "UNAVAILABLE nothing was stored*"),
        ("MULTI", "OK"),
        ("GET n", "QUEUED"),
        ("EXEC", "[1]"),
        ("PING", "PONG"),
        ("SCAN 0", "[0, [n]]"),
    ]);
    assert!(
        cluster.api(1).fetch("/metrics").unwrap().text().contains("\nmangrove_redis_server_errors_total 2\n")
    );
    cluster.nodes[0].start_and_wait();
    client.expect(&[("INCR n", "2")]);
}

#[test]
fn follower_whose_member_is_silent_refuses_writes_without_trying_them() {
    let (mut cluster, member, _) = start_node(&["--followers-max", "1"]);
    let address = add_follower(&mut cluster, &[0], &["--follow-heartbeat", "100ms"]);
    cluster.nodes[1].start_and_wait();
    let (mut client, follower) = (RedisClient::connect(address), &cluster.nodes[1]);
    client.expect(&[("INCR n", "1")]);
    cluster.nodes[0].pause();
    follower.wait_log("receives no updates", 1);
    let reply = client.call("INCR n");
    assert!(reply.starts_with("UNAVAILABLE nothing was stored"), "{reply}");
    follower.wait_log("no seed answers", 1);
    let response = follower.api().try_put("n", "lost").unwrap();
    assert!(
        response.status == 503 && response.text().contains("none of them answers"),
        "{}",
        response.text()
    );
    client.expect(&[("GET n", "1")]);
    cluster.nodes[0].resume();
    follower.wait_log("forwards writes again", 1);
    client.expect(&[("INCR n", "2")]);
    RedisClient::connect(member).expect(&[("GET n", "2")]);
}

#[test]
fn follower_does_not_repeat_a_command_whose_response_is_lost() {
    let (mut cluster, member, _) = start_node(MEMBER_FLAGS);
    let [proxy, relay_address] = [(); 2].map(|()| cluster.ports.next_address());
    let link = start_proxy(proxy, cluster.nodes[0].http, /* limits_responses */ true);
    let relay = cluster.add_relay("relay", &[0], &["--redis", &relay_address.to_string()]);
    let seed = cluster.nodes[0].url();
    *cluster.nodes[relay].flags.iter_mut().find(|flag| **flag == seed).unwrap() = format!("http://{proxy}");
    let follower_address = add_follower(&mut cluster, &[relay], &[]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.start_and_wait());
    let large = "v".repeat(500_000);
    RedisClient::connect(member).expect(&[(&format!("MSET a {large} b {large}"), "OK")]);
    cluster.wait_equal_roots();
    // Only the reply with the large value breaks its connection, so a repeated command would succeed.
    link.break_after_bytes.store(2 * large.len() / 3, Ordering::SeqCst);
    cluster.api(0).put("reconnect", "now");
    cluster.wait_equal_roots();
    for (address, key) in [(relay_address, "a"), (follower_address, "b")] {
        RedisClient::connect(address).expect(&[(&format!("GETSET {key} small"), "OUTCOMEUNKNOWN*")]);
        cluster.wait_everywhere(key, Some("small"));
    }
}

#[test]
fn connection_never_reads_a_value_from_before_its_own_write() {
    // The member has one slot, so the follower replicates through the proxy but forwards directly.
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let proxy = cluster.ports.next_address();
    let relay = cluster.add_follower("relay", &[0], &["--relay", &format!("http://{proxy}")]);
    let link = start_proxy(proxy, cluster.nodes[relay].http, /* limits_responses */ true);
    let address = add_follower(&mut cluster, &[0], &[]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.start_and_wait());
    let mut client = RedisClient::connect(address);
    client.expect(&[("MSET a old b old", "OK"), ("MGET a b", "[old, old]")]);
    link.is_silent.store(true, Ordering::SeqCst);
    client.expect(&[
        ("SET a new", "OK"),
        ("GET a", "UNAVAILABLE this connection's write*"),
        ("GET b", "old"),
    ]);
    link.is_silent.store(false, Ordering::SeqCst);
    wait_for_reply(&mut client, "GET a", "new");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn hung_disk_of_either_node_fails_writes() {
    let mut cluster = Cluster::new(1, MEMBER_FLAGS);
    let address = add_follower(&mut cluster, &[0], &[]);
    let (shim, hang_files) = (
        build_fault_shim(cluster.temp_dir()),
        ["member", "follower"].map(|name| cluster.temp_dir().join(name)),
    );
    for (node, hang_file) in cluster.nodes.iter_mut().zip(&hang_files) {
        let mut command = node.command();
        command.env("LD_PRELOAD", &shim).env("HANG", hang_file);
        node.start_with(command);
        node.wait_ready();
    }
    let mut client = RedisClient::connect(address);
    client.expect(&[("SET before 1", "OK"), ("GET before", "1")]);
    fs::write(&hang_files[0], "").unwrap();
    client.expect(&[
        ("SET waiting 1", "UNAVAILABLE*"),
        ("SET refused 1", "UNAVAILABLE nothing was stored*"),
        ("GET before", "1"),
    ]);
    fs::rename(&hang_files[0], &hang_files[1]).unwrap();
    wait_for_reply(&mut client, "INCR n", "LOADING*");
    client.expect(&[("PING", "LOADING*"), ("SET refused 1", "LOADING*")]);
    assert!(client.call("INFO").contains("loading:1"));
    fs::remove_file(&hang_files[1]).unwrap();
    wait_for_reply(&mut client, "SETNX refused 1", "1");
}

#[test]
fn member_checks_the_token_of_the_client() {
    let (mut cluster, secret_file) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--followers-max=2".to_owned());
    cluster.nodes[0].start_and_wait();
    let create_token = |arguments: &[&str]| {
        let arguments = [&["token", "new"], arguments].concat();
        run_cli_with_token(&operator_token(&secret_file), cluster.api(0), &arguments)
            .expect_code(0)
            .stdout_text()
    };
    let sign_in = format!("AUTH {}", create_token(&["app", "--read", "app/", "--write", "app/"]).trim());
    let token_file = cluster.temp_dir().join("follow.token");
    fs::write(&token_file, create_token(&["follower", "--follow"])).unwrap();
    let token_flag = format!("--follow-token-file={}", token_file.display());
    let mut clients = ["--require-token=off", "--require-token"].map(|flag| {
        let address = add_follower(&mut cluster, &[0], &[&token_flag, flag]);
        cluster.nodes.last_mut().unwrap().start_and_wait();
        RedisClient::connect(address)
    });
    for (client, count) in clients.iter_mut().zip(["1", "2"]) {
        client.expect(&[
            ("INCR app/n", "NOAUTH*"),
            (&sign_in, "OK"),
            ("MSET app/n 9 other 1", "NOPERM*"),
            ("INCR app/n", count),
        ]);
    }
    cluster.nodes[0].stop();
    let refusal = clients[1].call("INCR app/n");
    assert!(refusal.starts_with("UNAVAILABLE") && !refusal.contains("127.0.0.1"), "{refusal}");
}

#[test]
fn follower_enforces_permissions_although_its_member_requires_no_token() {
    let (mut cluster, secret_file) = start_with_access_tokens(1);
    let arguments = ["token", "new", "app", "--read", "app/", "--write", "app/"];
    let token = run_cli_with_token(&operator_token(&secret_file), cluster.api(0), &arguments)
        .expect_code(0)
        .stdout_text();
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.retain(|flag| flag != "--require-token");
    cluster.nodes[0].flags.push("--followers-max=1".to_owned());
    let follower = cluster.add_follower("f", &[0], &["--require-token"]);
    cluster.nodes.iter_mut().for_each(|node| node.start_and_wait());
    cluster.api(0).put("other", "secret");
    let authorization = format!("Bearer {}", token.trim());
    let headers = [("content-type", MEDIA_TYPE), ("authorization", authorization.as_str())];
    for (body, status) in [
        ("pipeline 0 '' 0\nGET other\n", 403),
        ("pipeline 0 '' 1\nFLUSHALL\n", 403),
        ("pipeline 0 p/ 0\nSET app/a 1\n", 403),
        ("transaction 0 '' 0\nSET app/a 1\nSELECT 1\nSET app/a 1\n", 403),
        ("pipeline 1 '' 0\nSELECT 0\nSET app/a 1\n", 400),
        ("pipeline 0 '' 0\nLATERCOMMAND other\n", 400),
        ("pipeline 0 '' 0\nSET app/b 1\n", 200),
        ("transaction 1 '' 0\nSELECT 0\nINCRBY app/c x\nINCR app/c\n", 200),
    ] {
        let response =
            cluster.api(follower).send(Method::POST, "/v1/follow/redis", &headers, body.to_owned()).unwrap();
        assert_eq!(response.status, status, "{body}: {}", response.text());
    }
    assert_eq!(cluster.api(0).list_keys(""), ["app/b", "app/c", "other"]);
}

/// Followers and members of different releases exchange these bytes.
#[test]
fn forwarded_requests_keep_their_format_and_malformed_ones_store_nothing() {
    let cluster = Cluster::start(1, &[]);
    let post = |media_type, body: String| {
        cluster.api(0).send(Method::POST, "/v1/follow/redis", &[("content-type", media_type)], body).unwrap()
    };
    let request = "*4\r\n$8\r\npipeline\r\n$1\r\n0\r\n$2\r\np/\r\n$1\r\n0\r\n*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n";
    assert_eq!(post("text/plain", request.into()).status, 415);
    for end in ["*2\r\n", "*x\r\n", "SUBSCRIBE a\r\n", &"DEL a\r\n".repeat(1_024)] {
        assert_eq!(post(MEDIA_TYPE, format!("{request}{end}")).status, 400, "{end:.20}");
    }
    let response = post(MEDIA_TYPE, request.into()).text();
    assert!(response.starts_with(":1\r\n*2\r\n$3\r\np/n\r\n$"), "{response}");
    assert!(response.lines().last().and_then(model::Dot::parse).is_some(), "{response}");
    let response =
        post(MEDIA_TYPE, "transaction 0 \"\" 1\r\nKEYS p/*\r\nSELECT 1\r\nFLUSHDB\r\n".into()).text();
    assert_eq!(response, "*3\r\n*1\r\n$3\r\np/n\r\n+OK\r\n+OK\r\n*2\r\n$8\r\nredis/1/\r\n_\r\n");

    cluster.api(0).put("p/large", "v".repeat(1_000_000));
    let response = post(MEDIA_TYPE, request.to_owned() + &"GET large\r\n".repeat(50));
    assert!(response.status == 200 && response.body.len() < 20_000_000, "{}", response.body.len());
}
