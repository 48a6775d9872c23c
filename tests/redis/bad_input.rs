//! Tests that the Redis port answers bad input with an error, and stores nothing.

use std::sync::atomic::{AtomicBool, Ordering};

use super::transactions::exec;
use super::{metric, start_node};
use crate::support::{RedisClient, WAIT_TIMEOUT, assert_fails, mangrove, run, wait_until};

#[test]
fn invalid_commands_change_nothing() {
    let (cluster, _, mut client) = start_node(&["--value-bytes-max", "8KiB"]);
    let (long_key, large_value, half_value) = ("k".repeat(1_025), "v".repeat(8_193), "v".repeat(4_100));
    let elements: Vec<String> = (0..1_024).map(|number| number.to_string()).collect();
    client.expect(&[
        ("SET max 9223372036854775807", "OK"),
        (&format!("SADD full {}", elements.join(" ")), "1024"),
        (&format!("HSET hash a {half_value}"), "1"),
    ]);
    client.expect(&[
        ("NOSUCH a\r\n+OK", "ERR unknown command 'NOSUCH'*"),
        ("NO\r\n+OK", "ERR unknown command 'NO  +OK'*"),
        ("EVAL x 0", "REFUSED unknown script*"),
        ("SCRIPT LOAD x", "REFUSED unknown script*"),
        ("MULTI", "OK"),
        ("SET a 1", "QUEUED"),
        ("EVALSHA 00 0", "REFUSED unknown script*"),
        ("EXEC", "EXECABORT*"),
        ("WATCH max", "REFUSED unknown command 'WATCH'. Members accept plain writes independently*"),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        ("INCR hash", "WRONGTYPE*"),
        ("INCR max", "ERR increment or decrement would overflow"),
        ("SET a 1 EX 9223372036854775807", "ERR invalid expire time*"),
        (&format!("MSET a 1 {long_key} 2"), "REFUSED a key must have 1 to 1024 bytes*"),
        (&format!("MSET a 1 b {large_value}"), "REFUSED a value, hash or set may have at most 8192 bytes*"),
        (&format!("HSET hash b {half_value}"), "REFUSED a value, hash or set may have at most 8192 bytes*"),
        (&format!("SADD a {long_key}"), "REFUSED a field name or an element may have at most 1024 bytes"),
        ("SADD full one-more", "REFUSED a key may have at most 1024*"),
        ("MSET a 1 \0mangrove/x 2", "NOPERM*"),
        ("MULTI", "OK"),
        ("SET a 1", "QUEUED"),
        (&format!("SET b {large_value}"), "REFUSED*"),
        ("EXEC", "EXECABORT*"),
    ]);
    client.expect(&[
        ("KEYS *", "[full, hash, max]"),
        ("SCARD full", "1024"),
        ("HLEN hash", "1"),
        ("SREM full 0", "1"),
    ]);
    client.expect(&[(&format!("WATCH {large_value}"), "REFUSED*")]);
    assert!(exec(&mut client, &["SET a 1"]).ends_with("a refused WATCH."));
    assert!(client.call("SADD full a b").ends_with("(key 'full')"));
    assert!(client.call("RESTORE a 0 x").contains("docs/build/migration.md"));
    client
        .expect(&[(&format!("CONFIG GET{}", " a".repeat(257)), "ERR 'config|get' takes at most 256 names")]);
    assert_eq!(metric(&cluster, "mangrove_redis_server_errors_total"), 0.0);
    assert_eq!(metric(&cluster, "mangrove_redis_errors_total{prefix=\"WRONGTYPE\"}"), 1.0);
}

#[test]
fn broken_frames_and_http_requests_close_the_connection() {
    let (_cluster, address, mut observer) = start_node(&[]);
    let long_line = "a".repeat(70_000);
    for start in [
        "POST / HTTP/1.1\r\nHost: localhost\r\n",
        "GET /a HTTP/1.1",
        "*1\r\n*1",
        "*1\r\n$999999999999",
        "\x16\x03\x01",
        &long_line,
    ] {
        let mut client = RedisClient::connect(address);
        client.send_bytes(format!("{start}\r\nSET a 1\r\n"));
        assert!(client.read_text().starts_with("ERR Protocol error"), "{start:.20}");
        assert_eq!(client.read(), None);
    }
    observer.expect(&[("DBSIZE", "0")]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn requests_and_replies_are_limited_in_size() {
    let (_cluster, address, mut client) =
        start_node(&["--value-bytes-max", "1MiB", "--body-memory-max", "72MiB"]);
    let value = "v".repeat(1 << 20);
    client.expect(&[
        (&format!("SET large {value}"), "OK"),
        (&format!("MGET{}", " large".repeat(33)), "REFUSED the reply would exceed*"),
        (
            &format!("MSET{}", format!(" a {value}").repeat(33)),
            "REFUSED a command or transaction may have at most*",
        ),
    ]);
    // A value that cannot be returned is not deleted.
    client.send_bytes(format!("MULTI\nMGET{}\nGETDEL large\nEXEC\n", " large".repeat(31)));
    assert!((0..4).map(|_| client.read_text()).last().unwrap().ends_with("request fewer keys at a time"));
    // An idle connection holds no memory, however large its last command was.
    let mut idle_clients: Vec<RedisClient> = (0..60).map(|_| RedisClient::connect(address)).collect();
    idle_clients.iter_mut().for_each(|client| client.expect(&[(&format!("ECHO {value}"), &value)]));
    // Open transactions use up the address's share of the memory budget, which HTTP uses too.
    let mut holders: Vec<RedisClient> = (0..2).map(|_| RedisClient::connect(address)).collect();
    let mut replies = Vec::new();
    for holder in &mut holders {
        holder.expect(&[("MULTI", "OK")]);
        replies.extend((0..30).map(|_| holder.call(&format!("SET a {value}"))));
    }
    assert!(
        replies[40] == "QUEUED"
            && replies.iter().any(|reply| reply.starts_with("UNAVAILABLE this node is at capacity")),
        "{replies:?}"
    );
    holders[1].expect(&[("EXEC", "EXECABORT*")]);
    // A command that finds no memory does not affect the connection's next transaction.
    let large_write = format!("MSET{}", format!(" a {value}").repeat(31));
    client.expect(&[(&large_write, "UNAVAILABLE this node is at capacity*")]);
    assert_eq!(exec(&mut client, &["GET a"]), "[nil]");
    client.expect(&[("KEYS *", "[large]")]);
}

#[test]
fn overload_never_moves_a_write_out_of_its_database_or_transaction() {
    let (cluster, _, mut client) = start_node(&["--requests-max", "1"]);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                cluster.api(0).try_put("busy", "x").unwrap();
            }
        });
        let _stop = test_support::set_on_drop::SetOnDrop(&is_done);
        let mut refusals = 0;
        let replies = std::iter::repeat_with(|| {
            ["SELECT 1", "MULTI", "DISCARD", "GET a"].map(|command| client.call(command))
        });
        let failure = replies
            .take(100_000)
            .take_while(|replies| {
                refusals += usize::from(replies[3].starts_with("UNAVAILABLE this node is at capacity"));
                refusals < 20
            })
            .find(|replies| replies[..3] != ["OK"; 3]);
        assert_eq!((failure, refusals), (None, 20));
    });
}

#[test]
fn connection_limit_is_shared_with_http() {
    let (cluster, address, first) = start_node(&["--connections-each-max", "3", "--watches-max", "10"]);
    drop(first);
    let subscribe = || {
        wait_until("a subscriber is admitted", WAIT_TIMEOUT, || {
            let mut client = RedisClient::connect(address);
            let reply = client.call("SUBSCRIBE __keyspace@0__:a");
            if reply.starts_with("[subscribe") { Ok(client) } else { Err(reply) }
        })
    };
    let _subscribers = [subscribe(), subscribe(), subscribe()];
    RedisClient::connect(address).expect(&[("PING", "ERR max number of clients reached")]);
    wait_until("HTTP is refused too", WAIT_TIMEOUT, || match cluster.api(0).fetch("/v1/kv/a")?.status {
        503 => Ok(()),
        status => Err(status.to_string()),
    });
}

#[test]
fn unsafe_or_impossible_settings_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    for (flags, expected) in [
        (&["--redis", "0.0.0.0:7712"][..], "anyone could read and write data"),
        (&["--redis", "127.0.0.1:7710"], "HTTP and Redis cannot both listen"),
        (
            &["--redis", "127.0.0.1:7710", "--follow", "http://127.0.0.1:7720"],
            "HTTP and Redis cannot both listen",
        ),
        (&["--redis-db0-prefix", "redis/"], "do not overlap"),
        (&["--redis-db0-prefix", "redis/1/a/"], "do not overlap"),
        (&["--redis-db0-prefix", "app"], "end with /"),
        (
            &["--redis", "0.0.0.0:7712", "--follow", "http://127.0.0.1:7720"],
            "anyone could read and write data",
        ),
    ] {
        let mut command = mangrove();
        command.args(["serve", "--print-config", "--data-dir"]).arg(directory.path()).args(flags);
        assert_fails(run(&mut command, WAIT_TIMEOUT), 2, expected);
    }
}

#[test]
fn unread_replies_do_not_use_up_the_memory_budget() {
    const COUNT: usize = 200;
    let (_cluster, address, mut writer) = start_node(&["--response-memory-max", "32MiB"]);
    let value = "v".repeat(100_000);
    writer.expect(&[(&format!("SET a {value}"), "OK")]);
    let mut clients = [(); 5].map(|()| RedisClient::connect(address));
    clients.iter_mut().for_each(|client| client.send_bytes("GET a\r\n".repeat(COUNT)));
    for client in &mut clients {
        client.send(&["PING"]);
        (0..COUNT).for_each(|_| assert_eq!(client.read_text().len(), value.len()));
        assert_eq!(client.read_text(), "PONG");
    }
}
