//! Tests what health checks and monitors learn from the Redis port.

use super::{add_redis_ports, metric, start_node, wait_for_reply};
use crate::support::{Cluster, RedisClient, WAIT_TIMEOUT, wait_until};

#[track_caller]
pub fn wait_for_keyspace(client: &mut RedisClient, expected: &[&str]) {
    wait_until("INFO has the key counts", WAIT_TIMEOUT, || {
        let text = client.call("INFO keyspace");
        if text.split_terminator(r"\r\n").skip(1).eq(expected.iter().copied()) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn ping_fails_while_a_member_joins_or_drains() {
    let mut cluster = Cluster::new(2, &["--drain-time", "15s"]);
    cluster.nodes[0].seeds.clear();
    let addresses = add_redis_ports(&mut cluster);
    cluster.nodes[1].start();
    let mut joining = RedisClient::connect(addresses[1]);
    joining.expect(&[("PING", "LOADING*"), ("GET a", "LOADING*")]);
    assert!(joining.call("INFO").contains("loading:1"));
    cluster.start_all();
    wait_for_reply(&mut joining, "PING", "PONG");
    assert!(joining.call("INFO").contains("loading:0"));

    let mut draining = RedisClient::connect(addresses[0]);
    cluster.nodes[0].terminate();
    cluster.nodes[0].wait_log("draining clients", 1);
    draining.expect(&[("PING", "LOADING*"), ("SET a 1", "OK")]);
    assert!(draining.call("INFO").contains("loading:1"));
    assert_eq!(metric(&cluster, "mangrove_redis_server_errors_total"), 0.0);
}

#[test]
fn info_counts_each_key_once() {
    let (_cluster, _, mut client) = start_node(&[]);
    client.expect(&[
        ("MSET a 1 redis/1/a 1 redis/10 1 redis/10/a 1 redis/16/a 1 z 1", "OK"),
        ("SET redis/1/b 1 EX 600", "OK"),
        ("MGET a z b", "[1, 1, nil]"),
    ]);
    wait_for_keyspace(
        &mut client,
        &["db0:keys=4,expires=0", "db1:keys=2,expires=1", "db10:keys=1,expires=0"],
    );
    assert!(client.call("INFO stats").contains(r"keyspace_hits:2\r\nkeyspace_misses:1\r"));
    client.expect(&[
        ("DEL a redis/1/b redis/10/a", "3"),
        ("HSET h ab cde", "1"),
        ("MEMORY USAGE h SAMPLES 0", "6"),
        ("MEMORY USAGE a", "nil"),
    ]);
    wait_for_keyspace(&mut client, &["db0:keys=4,expires=0", "db1:keys=1,expires=0"]);
}
