//! Tests the commands that a majority decides.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::thread;

use super::transactions::{exec, items};
use super::{add_follower, start_cluster, start_member_and_follower, wait_for_reply};
use crate::support::{Cluster, RedisClient, run_cli};

const ROUNDS: usize = 10;
const UNDECIDED: &str = "UNAVAILABLE a majority of the members must decide this command*";

// These are the starts of the commands that run the scripts of redis-py, Laravel, aiocache, django-redis and limits.
pub const RELEASE: &str = "EVALSHA c3f8721cbb97f72bc19e972846bd7aaf91901658 1";
const EXTEND: &str = "EVALSHA f335028e570b0f7f958d558097d9857b8dd9b09b 1";
const REFRESH: &str = "EVALSHA d5f94f1848f0c54fff99d99dbc4d54184a157c02 1";
const ADD: &str = "EVALSHA a08c9c69b7c07ae2485190873b90d128a23e502d 1";
const COMPARE_AND_SET: &str = "EVALSHA 782e993d12091daacc7a3164ddf5c4624fe56042 1";
pub const INCREMENT_EXISTING: &str = "EVALSHA f4a7da3e5d8ea3b46642af08427151cae0190400 1";
pub const COUNT_REQUEST: &str = "EVALSHA 628bd136a573a06b346879695681af12ccef300f 1";

/// Starts three members and a follower of the last one, and returns the Redis addresses of all four.
pub fn start_members_and_follower() -> (Cluster, Vec<SocketAddr>) {
    let (mut cluster, mut addresses) = start_cluster(3, &["--followers-max", "1"]);
    addresses.push(add_follower(&mut cluster, &[2], &[]));
    cluster.nodes[3].start_and_wait();
    (cluster, addresses)
}

/// Lets all clients run `request` at the same moment, and returns their sorted results. Its number identifies the client.
fn race<T: Ord + Send>(
    clients: &mut [RedisClient],
    request: impl Fn(&mut RedisClient, usize) -> T + Sync,
) -> Vec<T> {
    let (barrier, request) = (&Barrier::new(clients.len()), &request);
    let mut results: Vec<T> = thread::scope(|scope| {
        let threads = Vec::from_iter(clients.iter_mut().enumerate().map(|(number, client)| {
            scope.spawn(move || {
                barrier.wait();
                request(client, number)
            })
        }));
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    results.sort();
    results
}

#[test]
fn racing_commands_have_one_winner() {
    let (_cluster, addresses) = start_members_and_follower();
    let mut clients = Vec::from_iter(addresses.into_iter().map(RedisClient::connect));
    for round in 0..ROUNDS {
        // Each command finds the state that the previous one has left.
        for (command, expected) in [
            ("SET KEY a NX PX 600000".to_owned(), ["OK", "nil", "nil", "nil"]),
            ("GETSET KEY b".to_owned(), ["a", "b", "b", "b"]),
            ("SET KEY c XX GET".to_owned(), ["b", "c", "c", "c"]),
            (format!("{COMPARE_AND_SET} KEY d c"), ["0", "0", "0", "OK"]),
            ("GETDEL KEY".to_owned(), ["d", "nil", "nil", "nil"]),
            ("SETNX KEY e".to_owned(), ["0", "0", "0", "1"]),
            (format!("{RELEASE} KEY e"), ["0", "0", "0", "1"]),
            (format!("{ADD} KEY 0 600"), ["OK", "nil", "nil", "nil"]),
            (format!("{INCREMENT_EXISTING} KEY 2"), ["2", "4", "6", "8"]),
            ("HSETNX KEY/hash field a".to_owned(), ["0", "0", "0", "1"]),
        ] {
            let command = command.replace("KEY", &round.to_string());
            assert_eq!(race(&mut clients, |client, _| client.call(&command)), expected, "{command}");
        }
        let replies = race(&mut clients, |client, number| {
            exec(client, &[&format!("SET plain/{number} 1"), &format!("SETNX job/{round} {number}")])
        });
        assert_eq!(replies, ["[OK, 0]", "[OK, 0]", "[OK, 0]", "[OK, 1]"]);
    }
}

#[test]
fn increments_return_distinct_numbers() {
    let (cluster, addresses) = start_members_and_follower();
    let mut clients = Vec::from_iter(addresses.into_iter().map(RedisClient::connect));
    let results = race(&mut clients, |client, number| {
        let mut replies = Vec::new();
        for _ in 0..ROUNDS {
            replies.push(client.call("INCR id"));

            client.send_bytes(format!("INCRBY id 1\nSET plain/{number} 1\nDECRBY id -1\n"));
            let [first, plain, second] = [(); 3].map(|()| client.read_text());
            assert_eq!(plain, "OK");
            replies.extend([first, second]);

            let reply = exec(client, &["INCR id", "EXPIRE id 600", "SET plain 1", "INCR id", "GET id"]);
            let [first, "1", "OK", second, read] = items(&reply)[..] else { panic!("{reply}") };
            assert!(
                first.parse().map(|first: usize| first + 1) == second.parse() && read == second,
                "{reply}"
            );
            replies.extend([first.to_owned(), second.to_owned()]);
        }
        let numbers = Vec::from_iter(replies.iter().map(|reply| reply.parse::<usize>().expect(reply)));
        assert!(numbers.is_sorted(), "{numbers:?}");
        numbers
    });
    let mut numbers = results.concat();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=numbers.len()));
    cluster.wait_everywhere("id", Some(&numbers.len().to_string()));
}

#[test]
fn pipelined_counters_with_ttls_share_their_rounds() {
    const COUNTERS: usize = 200;
    let (cluster, addresses) = start_cluster(3, &["--anti-entropy", "off"]);
    let mut client = RedisClient::connect(addresses[0]);
    client.expect(&[("INCR first", "1")]);
    let frames_before = cluster.api(0).metric("mangrove_peer_sent_frames_total");
    client.send_bytes(String::from_iter((0..COUNTERS).map(|key| format!("INCR {key}\nEXPIRE {key} 600\n"))));
    assert!((0..2 * COUNTERS).all(|_| client.read_text() == "1"));
    // A decision for each counter would take at least six frames.
    let frames = cluster.api(0).metric("mangrove_peer_sent_frames_total") - frames_before;
    assert!(frames < 4.0 * COUNTERS as f64, "{frames}");
    client.expect(&[("PERSIST 7", "1")]);
}

#[test]
fn lock_is_extended_and_released_at_any_node() {
    let (_cluster, addresses) = start_members_and_follower();
    let mut clients = Vec::from_iter(addresses.into_iter().map(RedisClient::connect));
    // A day is far longer than the test, so the rounded TTLs are exact.
    let steps = [
        ("SET lock ada NX EX 86400".to_owned(), "OK", Some(1)),
        (format!("{EXTEND} lock bob 86400000 0"), "0", None),
        (format!("{EXTEND} lock ada 86400000 0"), "1", Some(2)),
        (format!("{EXTEND} lock ada 86400000 0"), "1", Some(3)),
        (format!("{REFRESH} lock bob 0"), "0", None),
        (format!("{REFRESH} lock ada 0"), "1", None),
        (format!("{EXTEND} lock ada 86400000 1"), "0", None),
        (format!("{REFRESH} lock ada 345600"), "1", Some(4)),
        (format!("{RELEASE} lock bob"), "0", None),
        ("SET lock bob NX".to_owned(), "nil", None),
        (format!("{RELEASE} lock ada"), "1", None),
        (format!("{REFRESH} lock ada 600"), "0", None),
        ("SET lock bob NX PX 1".to_owned(), "OK", None),
    ];
    for ((command, expected, days), index) in steps.into_iter().zip((0..clients.len()).cycle()) {
        clients[index].expect(&[(&command, expected)]);
        if let Some(days) = days {
            let seconds: u64 = clients[index].call("TTL lock").parse().unwrap();
            assert_eq!((seconds + 43_200) / 86_400, days, "{command}");
        }
    }
    wait_for_reply(&mut clients[1], "SET lock eve NX", "OK");
}

#[test]
fn minority_refuses_unless_the_user_is_local_or_the_command_merges() {
    let (cluster, addresses) = start_members_and_follower();
    let mut majority = RedisClient::connect(addresses[0]);
    majority.expect(&[("SET lock ada NX", "OK"), ("INCR n", "1")]);
    cluster.wait_equal_roots();
    cluster.api(2).isolate("10m");
    let count_request = format!("{COUNT_REQUEST} requests 600 1");
    for (address, count) in [(addresses[2], 1), (addresses[3], 2)] {
        let mut client = RedisClient::connect(address);
        // The follower's copy has the lock, but a reply from it could be stale.
        for command in [
            "SET lock bob NX",
            "SET new 1 NX",
            "SET new 1 NX PXAT 1",
            "SET lock bob XX",
            "GETSET lock bob",
            "GETDEL lock",
            "HSETNX new field 1",
            "DECR n",
            &format!("{RELEASE} lock ada"),
            &format!("{EXTEND} lock ada 0 1"),
            &format!("{ADD} new 1 600"),
        ] {
            client.expect(&[(command, UNDECIDED)]);
        }
        let refusal = exec(&mut client, &["SET new 1", "INCR n"]);
        assert!(refusal.contains("nothing was stored") && refusal.contains("redis://local:"), "{refusal}");
        client.expect_in_pipeline(&[
            ("SET plain 1", "OK"),
            ("INCR n", UNDECIDED),
            ("EXPIRE plain 600 NX", "1"),
            (&count_request, &count.to_string()),
            ("MGET lock new n", "[ada, nil, 1]"),
        ]);
        client.expect(&[
            ("AUTH local any", "OK"),
            (&format!("SET session/{count} bob NX"), "OK"),
            ("INCR visits", &count.to_string()),
        ]);
        assert_eq!(exec(&mut client, &["SETNX lock bob", "GET lock"]), "[0, ada]");
    }
    majority.expect(&[(&count_request, "1"), ("INCR visits", "1"), ("INCR n", "2")]);
    cluster.heal(2);
    for address in addresses {
        RedisClient::connect(address)
            .expect(&[("MGET lock new n requests visits session/2", "[ada, nil, 2, 3, 3, bob]")]);
    }
}

#[test]
fn refused_part_of_a_transaction_reports_its_own_error() {
    let (cluster, addresses) = start_members_and_follower();
    run_cli(cluster.api(0), &["quota", "set", "app/", "2000"]).expect_code(0);
    let mut client = RedisClient::connect(addresses[0]);
    let reply = exec(&mut client, &["INCR n", &format!("MSET other 1 app/large {}", "v".repeat(3_000))]);
    assert!(reply.starts_with("[1, REFUSED quota exceeded"), "{reply}");
    client.expect(&[("MGET n other app/large", "[1, nil, nil]"), ("HSET cart a 1", "1")]);

    // The commands on one key still take effect together or not at all.
    let fields = String::from_iter((0..1_025).map(|number| format!(" {number} v")));
    let reply = exec(&mut client, &["DEL cart", "HSETNX cart b 1", &format!("HSET cart{fields}")]);
    assert!(reply.contains("REFUSED a key may have at most"), "{reply}");
    client.expect(&[("HGETALL cart", "[a, 1]")]);
}

#[test]
fn transaction_renames_a_decided_key_only_with_local_consistency() {
    const REFUSAL: &str = "REFUSED a transaction cannot RENAME*";
    let (_cluster, addresses) = start_member_and_follower(&[]);
    let (_local_cluster, local_addresses) = start_member_and_follower(&["--consistency", "local"]);
    let assert_renames = |client: &mut RedisClient| {
        assert_eq!(exec(client, &["INCR a", "RENAME a b", "GETDEL b"]), "[1, OK, 1]");
    };
    for address in addresses {
        let mut client = RedisClient::connect(address);
        for [first, second] in [["INCR a", "RENAME a b"], ["RENAME b a", "SETNX a 1"]] {
            client.expect(&[("MULTI", "OK"), (first, "QUEUED"), (second, REFUSAL), ("EXEC", "EXECABORT*")]);
        }
        let commands = ["SET a 1", "RENAME a b", "SELECT 1", "GETDEL a", "SELECT 0", "DEL b"];
        assert_eq!(exec(&mut client, &commands), "[OK, OK, OK, nil, OK, 1]");
        client.expect(&[("AUTH local any", "OK")]);
        assert_renames(&mut client);
    }
    local_addresses.into_iter().for_each(|address| assert_renames(&mut RedisClient::connect(address)));
}
