//! Tests that a database 0 without a prefix leaves out the keys of the other databases and of bundles.

use std::fs;

use super::monitoring::wait_for_keyspace;
use super::{start_member_and_follower, start_node};
use crate::support::{RedisClient, run_cli};

/// The keys of an application that only resemble foreign ones, in byte order.
const OWN_KEYS: [&str; 7] =
    ["bundles/42", "bundles/web/logo", "bundles0", "page", "redis/1", "redis/10", "redis/16/a"];

#[test]
fn clearing_it_spares_other_databases_and_bundles() {
    let (cluster, addresses) = start_member_and_follower(&["--redis-flush-all"]);
    let (api, source) = (cluster.api(0), cluster.temp_dir().join("source"));
    fs::create_dir(&source).unwrap();
    fs::write(source.join("app.ini"), "timeout = 5").unwrap();
    run_cli(api, &["bundle", "publish", "web", source.to_str().unwrap()]).expect_code(0);
    let bundle_keys = api.list_keys("bundles/");
    for key in ["redis/1/session", "redis/15/session"] {
        api.put(key, "ada");
    }
    let foreign_keys = api.list_keys("");
    cluster.wait_equal_roots();
    let listing = format!("[{}]", OWN_KEYS.join(", "));
    for address in addresses {
        let mut client = RedisClient::connect(address);
        client.expect(&[(&format!("MSET {} v", OWN_KEYS.join(" v ")), "OK")]);
        cluster.wait_equal_roots();
        client.expect(&[
            ("KEYS *", &listing),
            ("SCAN 0", &format!("[0, {listing}]")),
            ("KEYS bundles/*", "[bundles/42, bundles/web/logo]"),
            ("KEYS redis/1*", "[redis/1, redis/10, redis/16/a]"),
            ("DBSIZE", "7"),
        ]);
        wait_for_keyspace(
            &mut client,
            &["db0:keys=7,expires=0", "db1:keys=1,expires=0", "db15:keys=1,expires=0"],
        );
        client.expect(&[("FLUSHDB", "OK")]);
        assert_eq!(api.list_keys(""), foreign_keys);
    }
    RedisClient::connect(addresses[0]).expect(&[("FLUSHALL", "OK")]);
    assert_eq!(api.list_keys(""), bundle_keys);
}

#[test]
fn scan_with_a_cursor_omits_foreign_keys() {
    let (_cluster, _, mut client) = start_node(&[]);
    let pairs = String::from_iter((0..1_100).map(|number| format!(" key:{number} v")));
    client.expect(&[(&format!("MSET redis/1/a v bundles/web/index v{pairs}"), "OK")]);
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        let reply = client.call(&format!("SCAN {cursor} COUNT 100")).replace(['[', ']', ','], "");
        let mut words = reply.split_whitespace().map(str::to_owned);
        cursor = words.next().unwrap();
        found.extend(words);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found.len(), 1_100);
    assert!(found.iter().all(|key| key.starts_with("key:")));
}

#[test]
fn foreign_keys_are_reached_only_by_naming_them() {
    let (_cluster, address, mut client) = start_node(&[]);
    let [mut everything, mut named] = [address; 2].map(RedisClient::connect);
    everything.expect(&[("PSUBSCRIBE __keyspace@0__:*[ab]", "[psubscribe*")]);
    named.expect(&[("SUBSCRIBE __keyspace@0__:redis/1/a", "[subscribe*")]);
    client.expect(&[
        ("SET redis/1/a 1", "OK"),
        ("SET bundles/web/parts/a 2", "OK"),
        ("SET b 3", "OK"),
        ("KEYS *", "[b]"),
        ("MGET redis/1/a bundles/web/parts/a", "[1, 2]"),
        ("KEYS redis/1/*", "[redis/1/a]"),
        ("KEYS bundles/web/parts/*", "[bundles/web/parts/a]"),
    ]);
    assert_eq!(everything.read_text(), "[pmessage, __keyspace@0__:*[ab], __keyspace@0__:b, set]");
    assert_eq!(named.read_text(), "[message, __keyspace@0__:redis/1/a, set]");
}
