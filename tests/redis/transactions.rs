//! Tests that `MULTI` and the commands on several keys are atomic on one node, and change nothing if they are refused.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use test_support::set_on_drop::SetOnDrop;

use super::{start_member_and_follower, start_node};
use crate::support::{RedisClient, run_cli};

const ROUNDS: usize = 100;
const OVER_QUOTA: &str = "EXECABORT Transaction discarded because of: REFUSED quota exceeded";

/// Runs commands in a transaction, and returns the reply to `EXEC`.
pub fn exec(client: &mut RedisClient, commands: &[&str]) -> String {
    client.send(&["MULTI"]);
    commands.iter().for_each(|command| client.send(&Vec::from_iter(command.split(' '))));
    client.send(&["EXEC"]);
    (0..commands.len() + 2).map(|_| client.read_text()).last().unwrap()
}

#[track_caller]
fn assert_starts_with(reply: &str, start: &str) {
    assert!(reply.starts_with(start), "{reply:.300}");
}

pub fn items(reply: &str) -> Vec<&str> {
    reply.trim_matches(['[', ']']).split(", ").collect()
}

fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(word)).join(" ")
}

/// Lets a client of each address send its request of each round at the same moment, and returns their replies.
fn race(
    addresses: [SocketAddr; 2],
    request: impl Fn(&mut RedisClient, usize, usize) -> String + Sync,
) -> Vec<(String, String)> {
    let barrier = Barrier::new(2);
    let run = |side: usize| {
        let mut client = RedisClient::connect(addresses[side]);
        Vec::from_iter((0..ROUNDS).map(|round| {
            barrier.wait();
            request(&mut client, side, round)
        }))
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| run(1));
        run(0).into_iter().zip(other.join().unwrap()).collect()
    })
}

#[test]
fn quota_applies_to_the_net_growth_and_a_refusal_changes_nothing() {
    let (cluster, addresses) = start_member_and_follower(&[]);
    let mut observer = RedisClient::connect(addresses[0]);
    let large = "v".repeat(2_000);
    observer.expect(&[("HSET app/cart a 1 b 2", "2"), (&format!("SET app/large {large}"), "OK")]);
    run_cli(cluster.api(0), &["quota", "set", "app/", "2000"]).expect_code(0);
    for address in addresses {
        let client = &mut RedisClient::connect(address);
        assert_eq!(exec(client, &["DEL app/cart", "HSET app/cart a 1 b 2"]), "[1, 2]");
        assert_eq!(exec(client, &["SET app/new 1", "DEL app/new"]), "[OK, 1]");
        for commands in [
            &["DEL app/cart", "HSET app/cart a 1 b 2 c 3"][..],
            &["DEL app/cart", &format!("SET app/cart {large}")],
            &["SET other 1", "RENAME app/large app/large-with-a-much-longer-name"],
            &["SET app/new 1", "SELECT 1"],
        ] {
            assert_starts_with(&exec(client, commands), OVER_QUOTA);
        }
        client.expect(&[
            ("MSET other 1 app/cart 1 app/new 1", "REFUSED quota exceeded*"),
            ("EXISTS app/large", "1"),
        ]);
        observer.expect(&[("KEYS *", "[app/cart, app/large]"), ("HGETALL app/cart", "[a, 1, b, 2]")]);
    }
    // The space that a transaction frees is available to it, whatever the order of its commands.
    let smaller = format!("SET app/smaller {}", "v".repeat(1_500));
    assert_eq!(exec(&mut observer, &[&smaller, "DEL app/large"]), "[OK, 1]");
    observer.expect(&[("RENAME app/smaller app/moved", "OK"), ("KEYS *", "[app/cart, app/moved]")]);
}

#[test]
fn size_limit_refuses_the_whole_transaction() {
    let (_cluster, addresses) = start_member_and_follower(&["--value-bytes-max", "8KiB"]);
    let mut observer = RedisClient::connect(addresses[0]);
    observer.expect(&[("HSET cart a 1", "1")]);
    let (half, long_name) = ("v".repeat(4_100), "n".repeat(1_025));
    for address in addresses {
        for refused in [
            format!("HSET cart {}", words(1_025, |number| format!("{number} v"))),
            format!("SADD cart {}", words(1_025, |number| number.to_string())),
            format!("HSET cart a {half} b {half}"),
            format!("HSET cart {long_name} 1"),
            format!("SET {long_name} 1"),
            format!("MSET cart 1 {long_name} 1"),
        ] {
            let reply = exec(&mut RedisClient::connect(address), &["SET other 1", "DEL cart", &refused]);
            assert_starts_with(&reply, "EXECABORT");
            observer.expect(&[("KEYS *", "[cart]"), ("HGETALL cart", "[a, 1]")]);
        }
    }
}

#[test]
fn full_disk_refuses_the_whole_transaction() {
    let (mut cluster, address, mut client) = start_node(&[]);
    client.expect(&[("MSET a 1 b 2", "OK")]);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--disk-kept-free=1000GiB".to_owned());
    cluster.nodes[0].start();
    let mut client = RedisClient::connect(address);
    super::wait_for_reply(&mut client, "SET probe 1", "OOM*");
    assert_starts_with(&exec(&mut client, &["DEL a", "SET b 3"]), "OOM");
    client.expect(&[("RENAME a c", "OOM*"), ("MGET a b c", "[1, 2, nil]"), ("DEL a b", "2")]);
}

#[test]
fn commands_see_earlier_ones_and_fail_separately_as_in_redis() {
    let (_cluster, _, mut client) = start_node(&[]);
    let commands = [
        "DBSIZE",
        "SET a 1 EX 600",
        "SADD a x",
        "RENAME missing b",
        "RENAME a b",
        "GET b",
        "SELECT 1",
        "MSET a 3 c 4",
        "KEYS *",
        "MGET a b c",
    ];
    assert_eq!(
        exec(&mut client, &commands),
        "[0, OK, WRONGTYPE Operation against a key holding the wrong kind of value, ERR no such key, OK, 1, OK, OK, \
         [a, c], [3, nil, 4]]"
    );
    for commands in [&["FLUSHDB", "SET a 5"][..], &["DEL a", "KEYS *", "DEL c"]] {
        assert_starts_with(&exec(&mut client, commands), "EXECABORT");
    }
    assert_eq!(exec(&mut client, &["DBSIZE", "FLUSHDB", "DBSIZE"]), "[2, OK, 0]");
    client.expect(&[("SELECT 0", "OK"), ("PERSIST b", "1")]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn writes_to_several_keys_do_not_interleave() {
    let (_cluster, addresses) = start_member_and_follower(&["--durability", "interval"]);
    let mut observer = RedisClient::connect(addresses[0]);
    for (run, addresses) in [[addresses[0]; 2], addresses].into_iter().enumerate() {
        let keys = |round| words(20, |number| format!("{run}/{round}/{number}"));
        race(addresses, |client, side, round| {
            client.call(&format!("MSET {} {side}", keys(round).replace(' ', &format!(" {side} "))))
        });
        for round in 0..ROUNDS {
            let reply = observer.call(&format!("MGET {}", keys(round)));
            assert!(items(&reply) == ["0"; 20] || items(&reply) == ["1"; 20], "{reply}");
        }
        for replies in
            race(addresses, |client, side, round| client.call(&format!("RENAME {run}/{round}/0 to/{side}")))
        {
            assert!((replies.0 == "OK") != (replies.1 == "OK"), "{replies:?}");
        }
        for replies in race(addresses, |client, _, round| client.call(&format!("DEL {}", keys(round)))) {
            assert!(matches!((&*replies.0, &*replies.1), ("19", "0") | ("0", "19")), "{replies:?}");
        }
        for (reply, _) in race(addresses, |client, _, _| exec(client, &["INCR x", "INCR y", "INCR z"])) {
            assert_eq!(items(&reply), [items(&reply)[0]; 3]);
        }
    }
}

#[test]
fn reads_see_all_of_a_transaction_or_nothing() {
    let (_cluster, address, mut client) = start_node(&["--durability", "interval"]);
    let keys = words(20, |number| format!("k{number}"));
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut writer = RedisClient::connect(address);
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let mset = format!("MSET {} {round}", keys.replace(' ', &format!(" {round} ")));
                writer.expect(&[(&mset, "OK"), (&format!("DEL {keys}"), "20")]);
            }
        });
        let _stop = SetOnDrop(&is_done);
        for _ in 0..ROUNDS {
            for reply in [client.call(&format!("MGET {keys}")), exec(&mut client, &["GET k0", "GET k19"])] {
                assert!(items(&reply).windows(2).all(|pair| pair[0] == pair[1]), "{reply}");
            }
            let count = client.call(&format!("EXISTS {keys}"));
            assert!(count == "0" || count == "20", "{count}");
        }
    });
}

#[test]
fn http_writes_never_fall_inside_a_transaction() {
    let (cluster, _, mut client) = start_node(&["--durability", "interval"]);
    let mut commands = vec!["SET shared mine"];
    commands.extend(["INCR a", "INCR b"].repeat(20));
    commands.push("GET shared");
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                cluster.api(0).put("shared", "theirs");
            }
        });
        let _stop = SetOnDrop(&is_done);
        for _ in 0..ROUNDS / 2 {
            assert_eq!(items(&exec(&mut client, &commands)).last(), Some(&"mine"));
        }
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn transaction_beyond_the_memory_limit_is_refused_unless_it_only_reads_or_deletes() {
    let (_cluster, _, mut client) =
        start_node(&["--response-memory-max", "32MiB", "--durability", "interval"]);
    let (value, keys) = ("v".repeat(1_000_000), words(40, |number| format!("k{number}")));
    keys.split(' ').for_each(|key| client.expect(&[(&format!("SET {key} {value}"), "OK")]));
    let delete = format!("DEL {keys} missing");
    let reply = exec(&mut client, &[&delete, "SET a 1"]);
    assert!(reply.starts_with("EXECABORT") && reply.contains("in the changelog"), "{reply}");
    client.expect(&[(&format!("EXISTS {keys}"), "40"), (&delete, "40"), ("DBSIZE", "0")]);
}
