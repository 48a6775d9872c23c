//! Tests the Redis port of real nodes.

mod bad_input;
mod consistency;
mod database_zero;
mod decided;
mod differential;
mod follower_prefix;
mod followers;
mod locks;
mod monitoring;
mod programs;
mod retries;
mod security;
mod tools;
mod transactions;

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use crate::support::{ChildGuard, Cluster, FAST_REPAIR, RedisClient, WAIT_TIMEOUT, run_cli, wait_until};

/// Gives each node a Redis port, and returns the addresses. The nodes must not be running.
pub fn add_redis_ports(cluster: &mut Cluster) -> Vec<SocketAddr> {
    let addresses: Vec<SocketAddr> = cluster.nodes.iter().map(|_| cluster.ports.next_address()).collect();
    for (node, address) in cluster.nodes.iter_mut().zip(&addresses) {
        node.flags.extend(["--redis".to_owned(), address.to_string()]);
    }
    addresses
}

fn start_cluster(count: usize, flags: &[&str]) -> (Cluster, Vec<SocketAddr>) {
    let mut cluster = Cluster::new(count, &[FAST_REPAIR, &["--allow-drills"], flags].concat());
    cluster.nodes[0].seeds.clear();
    let addresses = add_redis_ports(&mut cluster);
    cluster.start_all();
    // Typed writes are refused until each node has heard from all others.
    for address in &addresses {
        wait_for_reply(&mut RedisClient::connect(*address), "SET warm-up 1 PX 1", "OK");
    }
    (cluster, addresses)
}

/// Adds a follower with a Redis port, without starting it.
pub fn add_follower(cluster: &mut Cluster, seeds: &[usize], flags: &[&str]) -> SocketAddr {
    let (name, address) = (format!("f{}", cluster.nodes.len()), cluster.ports.next_address());
    cluster.add_follower(&name, seeds, &[&["--redis", &address.to_string()], flags].concat());
    address
}

/// Starts a member and its follower, and returns their Redis addresses.
fn start_member_and_follower(flags: &[&str]) -> (Cluster, [SocketAddr; 2]) {
    let (mut cluster, member, _) = start_node(&[&["--followers-max", "1"], flags].concat());
    let follower = add_follower(&mut cluster, &[0], flags);
    cluster.nodes[1].start_and_wait();
    (cluster, [member, follower])
}

fn start_node(flags: &[&str]) -> (Cluster, SocketAddr, RedisClient) {
    let (cluster, addresses) = start_cluster(1, flags);
    (cluster, addresses[0], RedisClient::connect(addresses[0]))
}

/// Starts a Valkey server, whose replies are the expected ones.
fn start_valkey(cluster: &mut Cluster) -> (ChildGuard, SocketAddr) {
    let address = cluster.ports.next_address();
    let mut valkey = Command::new("valkey-server");
    valkey.args(["--bind", "127.0.0.1", "--save", "", "--port", &address.port().to_string()]);
    let process = ChildGuard(valkey.current_dir(cluster.temp_dir()).stdout(Stdio::null()).spawn().unwrap());
    wait_for_reply(&mut RedisClient::connect(address), "PING", "PONG");
    (process, address)
}

#[track_caller]
pub fn wait_for_reply(client: &mut RedisClient, command: &str, expected: &str) {
    wait_until(format!("{command} returns {expected}"), WAIT_TIMEOUT, || match client.call(command) {
        reply if expected.strip_suffix('*').map_or(reply == expected, |start| reply.starts_with(start)) => {
            Ok(())
        }
        reply => Err(reply),
    });
}

fn metric(cluster: &Cluster, series: &str) -> f64 {
    let text = cluster.api(0).fetch("/metrics").unwrap().text();
    text.lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
        .unwrap_or_else(|| panic!("no {series}"))
}

#[test]
fn redis_and_http_share_one_store() {
    let (cluster, addresses) = start_cluster(2, &[]);
    let [mut first, mut second] = [0, 1].map(|index| RedisClient::connect(addresses[index]));
    first.expect(&[
        ("SET greeting hello", "OK"),
        ("SELECT 3", "OK"),
        ("INCRBY visits 5", "5"),
        ("KEYS *", "[visits]"),
    ]);
    second.expect(&[("HSET user:1 city London", "1")]);
    cluster.wait_everywhere("greeting", Some("hello"));
    cluster.wait_everywhere("redis/3/visits", Some("5"));
    cluster.wait_everywhere("user:1?field=city", Some("London"));
    cluster.api(0).put("redis/3/from-http", "x");
    first.expect(&[("GET from-http", "x"), ("DBSIZE", "2")]);
    assert_eq!(metric(&cluster, "mangrove_redis_commands_total{command=\"incrby\"}"), 1.0);
}

#[test]
fn concurrent_writes_merge_after_a_partition() {
    let (cluster, addresses) = start_cluster(2, &[]);
    let [mut first, mut second] = [0, 1].map(|index| RedisClient::connect(addresses[index]));
    first.expect(&[
        ("SET session alice EX 600", "OK"),
        ("HSET user a 1 b 1", "2"),
        ("SADD tags x y", "2"),
        ("INCRBY reset 9", "9"),
    ]);
    cluster.wait_equal_roots();
    cluster.api(0).isolate("10m");
    first.expect(&[
        ("AUTH local any", "OK"),
        ("DEL session reset", "2"),
        ("HDEL user a", "1"),
        ("SREM tags x y", "2"),
        ("INCR visits", "1"),
        ("SETNX lock 1", "1"),
    ]);
    second.expect(&[
        ("AUTH local any", "OK"),
        ("EXPIRE session 900", "1"),
        ("HSET user c 1", "1"),
        ("SADD tags y", "0"),
        ("INCR visits", "1"),
        ("INCR reset", "10"),
        ("SETNX lock 2", "1"),
    ]);
    cluster.heal(0);
    for client in [&mut first, &mut second] {
        client.expect(&[
            ("GET session", "nil"),
            ("HKEYS user", "[b, c]"),
            ("SMEMBERS tags", "[y]"),
            ("MGET visits reset", "[2, 1]"),
        ]);
    }
}

#[test]
fn expired_key_is_reported_once() {
    let (cluster, addresses) = start_cluster(2, &[]);
    let [mut writer, mut subscriber] = [0, 0].map(|index| RedisClient::connect(addresses[index]));
    writer.expect(&[("HSET a x 1 y 1", "2")]);
    subscriber.expect(&[("PSUBSCRIBE __keyspace@0__:?", "[psubscribe*")]);
    writer.expect(&[("PEXPIRE a 500", "1")]);
    while !subscriber.read().unwrap().to_string().ends_with("a, expired]") {}
    cluster.nodes[0].wait_view("no stored key", |view| view.keys == 0);
    writer.expect(&[("SET b 1", "OK")]);
    let message =
        std::iter::repeat_with(|| subscriber.read_text()).find(|message| !message.ends_with("a, expired]"));
    assert!(message.as_ref().unwrap().ends_with("b, set]"), "{message:?}");
}

#[test]
fn export_restores_a_set_that_merging_has_taken_beyond_the_limit() {
    let (source, addresses) = start_cluster(2, &[]);
    source.api(0).isolate("10m");
    for (site, address) in addresses.iter().enumerate() {
        let elements: String = (0..600).map(|number| format!(" {site}-{number}")).collect();
        RedisClient::connect(*address).expect(&[(&format!("SADD set{elements}"), "600")]);
    }
    source.heal(0);
    let (target, _, mut client) = start_node(&[]);
    let file = source.temp_dir().join("export").display().to_string();
    run_cli(source.api(0), &["export", &file]).expect_code(0);
    run_cli(target.api(0), &["import", &file]).expect_code(0);
    client.expect(&[("SCARD set", "1200"), ("SADD set more", "REFUSED*"), ("SREM set 0-0", "1")]);
}

#[test]
fn pipeline_shares_flushes_and_survives_a_crash() {
    const COUNT: usize = 1_000;
    let (mut cluster, address, mut client) = start_node(&[]);
    let flushes = metric(&cluster, "mangrove_flush_duration_seconds_count");
    client.send_bytes("INCR n\r\n".repeat(COUNT));
    (1..=COUNT).for_each(|number| assert_eq!(client.read_text(), number.to_string()));
    // The node also flushes periodically, so the count depends a little on the time.
    let added_flushes = metric(&cluster, "mangrove_flush_duration_seconds_count") - flushes;
    assert!(added_flushes < 200.0, "{added_flushes}");
    cluster.nodes[0].kill9();
    cluster.nodes[0].start_and_wait();
    RedisClient::connect(address).expect(&[("INCR n", "1001")]);
}

#[test]
fn pipelined_writes_to_different_keys_keep_their_order_and_results() {
    let (mut cluster, address, mut client) = start_node(&[]);
    let steps = [
        ("SET a 1", "OK"),
        ("SADD b x", "1"),
        ("INCR b", "WRONGTYPE*"),
        ("SET a 2 NX", "nil"),
        ("INCR a", "2"),
        ("INCR a", "3"),
        ("DEL b", "1"),
        ("GET a", "3"),
        ("SET b 7 NX", "OK"),
        ("DEL c", "0"),
    ];
    client.expect_in_pipeline(&steps);
    client.send_bytes(String::from_iter((0..300).map(|number| format!("SET k{number} {number}\r\n"))));
    (0..300).for_each(|_| assert_eq!(client.read_text(), "OK"));
    cluster.nodes[0].kill9();
    cluster.nodes[0].start_and_wait();
    RedisClient::connect(address).expect(&[("MGET a b k0 k299", "[3, 7, 0, 299]"), ("DBSIZE", "302")]);
}

#[test]
fn pipelined_reads_keep_their_order_and_see_earlier_writes() {
    let (_cluster, addresses) = start_member_and_follower(&[]);
    // A value of this size needs a reservation of memory, so it cannot be read in a group.
    let large = "x".repeat(20_000);
    let set_large = format!("SET large {large}");
    for (address, database) in addresses.into_iter().zip(["SELECT 1", "SELECT 2"]) {
        let mut steps = vec![("GET a", "nil"), (database, "OK"), ("SADD set x", "1"), (&set_large, "OK")];
        for value in ["SET a 1", "SET a 2"] {
            let expected = value.trim_start_matches("SET a ");
            steps.push((value, "OK"));
            steps.extend([("GET a", expected); 40]);
            steps.extend([
                ("GET large", &*large),
                ("GET set", "WRONGTYPE*"),
                ("GET a", expected),
                ("SCARD set", "1"),
            ]);
        }
        steps.extend([("DEL a", "1"), ("EXISTS a", "0"), ("GET a", "nil")]);
        RedisClient::connect(address).expect_in_pipeline(&steps);
    }
}

#[test]
fn client_may_send_a_large_pipeline_before_it_reads() {
    const COUNT: usize = 3_000;
    let (_cluster, _, mut client) = start_node(&[]);
    let text = "x".repeat(4_000);
    (0..COUNT).for_each(|_| client.send(&["ECHO", &text]));
    (0..COUNT).for_each(|_| assert_eq!(client.read_text(), text));
}

#[test]
fn transaction_on_one_key_is_atomic() {
    let (_cluster, address, mut client) = start_node(&[]);
    client.expect(&[("HSET pair a 0 b 0", "2")]);
    let writer = std::thread::spawn(move || {
        let mut client = RedisClient::connect(address);
        for round in 0..300 {
            client.send_bytes(format!("MULTI\nDEL pair\nHSET pair a {round}\nHSET pair b {round}\nEXEC\n"));
        }
        assert_eq!((0..1_500).map(|_| client.read_text()).last().unwrap(), "[1, 1, 1]");
    });
    while !writer.is_finished() {
        let reply = client.call("HMGET pair a b");
        let (a, b) = reply.trim_matches(['[', ']']).split_once(", ").unwrap();
        assert!(a == b && a != "nil", "{reply}");
    }
    writer.join().unwrap();
}

#[test]
fn scan_returns_every_key_once() {
    let (_cluster, _, mut client) = start_node(&[]);
    let mut expected: Vec<String> = (0..1_500).map(|number| format!("key:{number}")).collect();
    client.expect(&[(&format!("MSET other v {} v", expected.join(" v ")), "OK")]);
    let (mut cursor, mut found, mut pages) = ("0".to_owned(), Vec::new(), 0);
    while pages == 0 || cursor != "0" {
        let reply = client.call(&format!("SCAN {cursor} MATCH key:*")).replace(['[', ']', ','], "");
        let mut words = reply.split_whitespace().map(str::to_owned);
        (cursor, pages) = (words.next().unwrap(), pages + 1);
        found.extend(words);
        assert!(pages < 2_000, "the scan does not end");
    }
    found.sort();
    expected.sort();
    assert!(pages > 1 && found == expected, "{pages} pages, {} keys", found.len());
    client.expect(&[
        ("SCAN 0 COUNT 2000", "[0, [key:0, *"),
        ("SELECT 2", "OK"),
        ("SET a 1", "OK"),
        ("SADD b 1", "1"),
        ("SCAN 0", "[0, [a, b]]"),
        ("SCAN 0 TYPE set", "[0, [b]]"),
    ]);
}

#[test]
fn flushing_keys_of_other_clients_needs_a_setting() {
    let (mut cluster, address, mut client) = start_node(&[]);
    let refusal = "REFUSED this would delete every key*";
    client.expect(&[
        ("MSET a 1 redis/1/b 2 redis/10/c 3", "OK"),
        ("FLUSHDB", refusal),
        ("SELECT 1", "OK"),
        ("INCR n", "1"),
    ]);
    client.expect(&[
        ("FLUSHALL", refusal),
        ("FLUSHDB", "OK"),
        ("SELECT 0", "OK"),
        ("MGET a redis/1/b redis/10/c", "[1, nil, 3]"),
    ]);
    cluster.nodes[0].stop();
    assert_eq!(client.read(), None);
    cluster.nodes[0].flags.push("--redis-flush-all".to_owned());
    cluster.nodes[0].start_and_wait();
    RedisClient::connect(address).expect(&[("FLUSHALL", "OK"), ("EXISTS a redis/10/c", "0")]);
}

#[test]
fn refusals_that_libraries_mishandle_are_avoided_or_logged() {
    let (cluster, addresses) = start_cluster(1, &[]);
    let mut client = RedisClient::connect(addresses[0]);
    assert_eq!(client.call("ZSCAN tags 0 MATCH * COUNT 1000"), client.call("SSCAN tags 0"));
    assert!(client.call("EVAL return 0").contains("unknown script"));
    for command in ["EVAL return 0", "EVALSHA 0123abcd 0"] {
        assert!(client.call(command).contains("unknown script"));
    }
    assert_eq!(cluster.nodes[0].wait_log("0123abcd", 1).matches("unknown script").count(), 2);
}

#[test]
fn notifications_report_changes_from_any_member() {
    let (_cluster, addresses) = start_cluster(2, &[]);
    let [mut writer, mut resp2, mut resp3] = [0, 1, 1].map(|index| RedisClient::connect(addresses[index]));
    resp2.expect(&[
        ("SUBSCRIBE news", "ERR only keyspace notifications*"),
        ("SUBSCRIBE __keyspace@2__:a", "[subscribe, __keyspace@2__:a, 1]"),
        ("GET a", "ERR Can't execute 'get'*"),
        ("PING", "[pong, ]"),
    ]);
    resp3.expect(&[
        ("HELLO 3", "[server, mangrove*"),
        ("PSUBSCRIBE __keyspace*:a*", "[psubscribe, __keyspace*:a*, 1]"),
        ("GET a", "nil"),
    ]);
    writer.expect(&[("SELECT 2", "OK"), ("MSET b 1 ab 1", "OK")]);
    assert_eq!(resp3.read_text(), "[pmessage, __keyspace*:a*, __keyspace@2__:ab, set]");
    for (command, event) in
        [("INCR a", "set"), ("DEL a", "del"), ("SET a 1 EX 600", "set"), ("PEXPIRE a 1", "expired")]
    {
        writer.call(command);
        // The watch may see the key once more before it expires.
        let expected = format!("[message, __keyspace@2__:a, {event}]");
        assert_eq!(
            std::iter::repeat_with(|| resp2.read_text())
                .find(|message| event == "set" || !message.ends_with("set]")),
            Some(expected)
        );
    }
    assert_eq!(resp3.read_text(), "[pmessage, __keyspace*:a*, __keyspace@2__:a, set]");
    resp2.send(&["UNSUBSCRIBE"]);
    while !resp2.read().unwrap().to_string().starts_with("[unsubscribe, __keyspace@2__:a, 0]") {}
    resp2.expect(&[("GET ab", "nil")]);
}

#[test]
fn distant_expiry_is_shortened_to_a_hundred_years() {
    let (_cluster, _, mut client) = start_node(&[]);
    client.expect(&[("SET a 1 EXAT 253402300799", "OK"), ("TTL a", "31557*"), ("EXPIRE a 99999999999", "1")]);
}

#[test]
fn prefix_confines_database_zero() {
    let (mut cluster, address, mut client) = start_node(&["--redis-db0-prefix", "cache/"]);
    let mut subscriber = RedisClient::connect(address);
    subscriber.expect(&[("PSUBSCRIBE __keyspace*:?", "[psubscribe*")]);
    cluster.api(0).put("h", "kept");
    client.expect(&[("SET a 1", "OK")]);
    assert_eq!(subscriber.read_text(), "[pmessage, __keyspace*:?, __keyspace@0__:a, set]");
    cluster.assert_everywhere("cache/a", Some("1"));
    cluster.api(0).put("redis/1/b", "2");
    wait_for_reply(&mut client, "KEYS *", "[a]");
    client.expect(&[("FLUSHALL", "REFUSED*"), ("FLUSHDB", "OK"), ("SET c 3", "OK")]);
    assert_eq!(cluster.api(0).list_keys(""), ["cache/c", "h", "redis/1/b"]);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--redis-flush-all".to_owned());
    cluster.nodes[0].start_and_wait();
    RedisClient::connect(address).expect(&[("FLUSHALL", "OK")]);
    assert_eq!(cluster.api(0).list_keys(""), ["h"]);
}
