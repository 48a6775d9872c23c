//! Sends the commands of the lock libraries that the tests cannot run, and tests `WATCH`.

use super::decided::start_members_and_follower;
use super::transactions::exec;
use super::{start_node, wait_for_reply};
use crate::support::RedisClient;

const DAY_MS: &str = "86400000";

/// The hash of each script that releases a lock, and its replies to the owner, to another client, and if there is no lock.
const RELEASES: [(&str, [&str; 3]); 13] = [
    ("e950836ed1e694540c503ef9972b8de518044d3b", ["1", "0", "-1"]),
    ("00583931c4e4d483f6233879c133c71ed5393f9d", ["1", "0", "0"]),
    ("194f3902b2dd08557818d09fc2e7682d91480e53", ["1", "0", "0"]),
    ("cf0e94b2e9ffc7e04395cf88f7583fc309985910", ["1", "0", "0"]),
    ("18b2a577dbe847b16bebde190d69a1613d68e60e", ["1", "0", "0"]),
    ("cb0427378f700ddb2f0e9394dbb0a40bd6dba04a", ["1", "0", "0"]),
    ("2e47b373b4dbd63ee966d2eb9fe24ed6a138ad4e", ["1", "0", "0"]),
    ("7157921a7cc7cfba979acf6d63f073151df17d12", ["1", "0", "0"]),
    ("a4aada0b36710970eedaaaeec4a6b7d8c78c4f80", ["1", "0", "0"]),
    ("daf86bbf8740dd3ca86733367a016364b2110627", ["1", "0", "0"]),
    ("64fb5624bc429fd3a7351146e3f479a4c8bb251e", ["1", "0", "0"]),
    ("a3c474d56e072c9dde09ba0b8a0018a026cdff7f", ["1", "0", "0"]),
    ("d220654d7721ae520b15ed0e24a4cc97024efa08", ["1", "0", "0"]),
];

/// The same for the scripts that extend a lock. One that replies with 1 if there is no lock has taken it.
const EXTENSIONS: [(&str, [&str; 3]); 12] = [
    ("d75bb8b5bd13532ddedd17762e772346e39b321e", ["1", "0", "0"]),
    ("53692746b44cae854b8dfa32b177218bbe40baee", ["1", "0", "0"]),
    ("b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79", ["1", "0", "1"]),
    ("67256370c2d1c87e2250898075542b1a7fa5b917", ["1", "0", "0"]),
    ("a7aba3bc5d6e99b3003da8b9d80a63b9f4092ecf", ["1", "0", "0"]),
    ("9f614a785a5f9ae8c6396c6b4bf94d2087342603", ["1", "-1", "1"]),
    ("3e7c6bf3e080bb97a92e77362149c26252b98212", ["1", "-1", "1"]),
    ("e95849a1757fe494b3c802dc09b717d0c074eb21", ["1", "0", "0"]),
    ("594683e49a64ebaf975caf5f8079a1d097c438f1", ["1", "0", "0"]),
    ("15c8f9866a66624fdde522d8ee86a463c6a7b821", ["1", "0", "1"]),
    ("ba015a80261b616e7a62d35df0b8e3edbe6c9414", ["1", "0", "0"]),
    ("17a49af0c4b1a9034503fa84f3570f5ca76c4cbf", ["1", "0", "0"]),
];

/// Returns the lock's TTL in days. A day is far longer than a test, so the rounded number is exact.
fn days(client: &mut RedisClient, key: &str) -> i64 {
    (client.call(&format!("TTL {key}")).parse::<i64>().unwrap() + 43_200) / 86_400
}

#[test]
fn scripts_release_and_extend_only_the_callers_lock() {
    let (_cluster, addresses) = start_members_and_follower();
    for (address, database) in [(addresses[0], "SELECT 1"), (addresses[3], "SELECT 2")] {
        let mut client = RedisClient::connect(address);
        client.expect(&[(database, "OK")]);
        for (hash, [own, other, absent]) in RELEASES {
            let release = |owner| format!("EVALSHA {hash} 1 lock {owner}");
            client.expect(&[
                ("SET lock ada NX EX 600", "OK"),
                (&release("bob"), other),
                (&release("ada"), own),
                (&release("ada"), absent),
            ]);
        }
        for (hash, [own, other, absent]) in EXTENSIONS {
            let extend = |key: &str, owner: &str| format!("EVALSHA {hash} 1 {key} {owner} {DAY_MS}");
            let free = format!("{hash}/free");
            client.expect(&[(&format!("SET {hash} ada NX EX 600"), "OK"), (&extend(hash, "bob"), other)]);
            assert_eq!(days(&mut client, hash), 0, "{hash}");
            client.expect(&[(&extend(hash, "ada"), own), (&extend(&free, "ada"), absent)]);
            assert_eq!([hash, &free].map(|key| days(&mut client, key).to_string()), ["1", absent], "{hash}");
        }
    }
}

#[test]
fn scripts_with_other_arguments_or_replies_work() {
    // These belong to DistributedLock, python-redis-lock, bsm/redislock and Pottery.
    const EXTEND: &str = "EVALSHA 6294299faa74c6d411ac7d0da9416eef4a07d268 1 lock lock";
    const RELEASE: &str = "EVALSHA d0dada9c1dfc9ec23dd124919a35b6e72da5a780 1 lock lock";
    const EXTEND_WITH_CODE: &str = "EVALSHA fed16109024d968d9496e4140fe1355bac05ebff 2 lock signal";
    const RELEASE_WITH_CODE: &str = "EVALSHA 90da91872223f85eb1376a17e3c4df21ace8c54b 2 lock signal";
    const TTL: &str = "EVALSHA 6484da7d58920897fdc22b7f9afd1a3d47524ea8 1 lock";
    const TTL_OR_ZERO: &str = "EVALSHA f5f7bd3a3aa4a63c507c1155c5ea1219b350d992 1 lock";
    let (_cluster, _, mut client) = start_node(&[]);
    client.expect(&[
        ("SET lock ada NX", "OK"),
        (&format!("{EXTEND_WITH_CODE} ada 600"), "2"),
        (&format!("{TTL} ada"), "-1"),
        (&format!("{EXTEND} bob 600000"), "0"),
        (&format!("{EXTEND} ada 600000"), "1"),
        (&format!("{EXTEND_WITH_CODE} bob 600"), "1"),
        (&format!("{EXTEND_WITH_CODE} ada 89999"), "0"),
        (&format!("{TTL} ada"), "89*"),
        (&format!("{TTL_OR_ZERO} ada"), "89*"),
        (&format!("{TTL} bob"), "-3"),
        (&format!("{TTL_OR_ZERO} bob"), "0"),
        (&format!("{RELEASE} bob"), "0"),
        (&format!("{RELEASE_WITH_CODE} bob 1000"), "1"),
        (&format!("{RELEASE_WITH_CODE} ada 1000"), "0"),
        ("SET lock bob NX", "OK"),
        (&format!("{RELEASE} bob"), "1"),
    ]);
}

#[test]
fn exec_fails_after_a_refused_watch() {
    let (_cluster, _, mut client) = start_node(&[]);
    client.expect(&[("SET lock ada EX 600", "OK"), ("SET other bob EX 600", "OK")]);
    for watches in [&["WATCH seat"][..], &["WATCH"], &["WATCH lock other"], &["WATCH lock", "WATCH other"]] {
        for watch in watches {
            client.call(watch);
        }
        // Neither of these ends a watch outside a transaction.
        client.expect(&[("EXEC", "ERR*"), ("DISCARD", "ERR*")]);
        assert_eq!(
            exec(&mut client, &["DEL lock"]),
            "EXECABORT Transaction discarded because of a refused WATCH."
        );
        assert_eq!(exec(&mut client, &["GET lock"]), "[ada]");
    }
    for end in [&[("UNWATCH", "OK")][..], &[("MULTI", "OK"), ("DISCARD", "OK")]] {
        client.expect(&[("WATCH seat", "REFUSED*")]);
        client.expect(end);
        assert_eq!(exec(&mut client, &["SET seat 1"]), "[OK]");
    }
    for commands in [&["SET lock bob"][..], &["DEL other"], &["DEL lock other"], &["DEL lock", "DEL other"]] {
        client.expect(&[("WATCH lock", "OK")]);
        assert!(exec(&mut client, commands).starts_with("EXECABORT"), "{commands:?}");
    }
    client.expect(&[("MGET lock other", "[ada, bob]")]);
}

/// These are the commands of `LockExtend` and `LockRelease` in StackExchange.Redis.
#[test]
fn watch_protects_the_next_holder_of_a_lock() {
    let (cluster, addresses) = start_members_and_follower();
    let mut rival = RedisClient::connect(addresses[0]);
    let watch = [("WATCH lock", "OK"), ("GET lock", "ada")];
    for address in [addresses[2], addresses[3]] {
        let mut client = RedisClient::connect(address);
        client.expect(&[("SET lock ada NX EX 600", "OK")]);
        client.expect(&watch);
        assert_eq!(exec(&mut client, &["EXPIRE lock 86400"]), "[1]");
        assert_eq!(days(&mut client, "lock"), 1);
        client.expect(&watch);
        assert_eq!(exec(&mut client, &["UNLINK lock"]), "[1]");

        client.expect(&[("SET lock ada NX EX 600", "OK")]);
        client.expect(&watch);
        rival.expect(&[("SET lock bob XX EX 600", "OK")]);
        assert_eq!(exec(&mut client, &["DEL lock"]), "nil");
        rival.expect(&[("GETDEL lock", "bob")]);
    }

    // A node that has missed the next holder must not trust its own copy.
    let mut client = RedisClient::connect(addresses[2]);
    client.expect(&[("SET lock ada NX EX 600", "OK")]);
    cluster.api(2).isolate("10m");
    wait_for_reply(&mut rival, "SET lock bob XX EX 600", "OK");
    client.expect(&watch);
    assert!(exec(&mut client, &["DEL lock"]).starts_with("UNAVAILABLE"));
}
