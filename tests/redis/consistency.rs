//! Tests which members the writes of a Redis connection involve.

use std::thread;
use std::time::Duration;

use super::{add_follower, add_redis_ports};
use crate::cluster::consistency::{FLAGS, observe_with_majority};
use crate::support::{Cluster, RedisClient};

/// Sends the commands as one pipeline, and returns the replies.
fn run(client: &mut RedisClient, commands: &[&str]) -> String {
    client.send_bytes(commands.join("\n") + "\n");
    Vec::from_iter(commands.iter().map(|_| client.read_text())).join(" ")
}

#[test]
fn writes_involve_a_majority_unless_the_user_is_local() {
    let mut cluster = Cluster::new(2, FLAGS);
    let members = add_redis_ports(&mut cluster);
    cluster.start_all();
    let follower = add_follower(&mut cluster, &[0], &[]);
    cluster.nodes[2].start_and_wait();
    let large = format!("SET large {}", "v".repeat(20_000));

    for (address, first_database) in [(members[0], 0), (follower, 5)] {
        let observed = observe_with_majority(&[cluster.api(0), cluster.api(1)], |round| {
            let select = format!("SELECT {}", first_database + round);
            let mut first = RedisClient::connect(address);
            let mut second = RedisClient::connect(members[1]);
            run(&mut first, &[&select, "SET single 1", "MSET a 1 b 2", "SET c 3", &large, "HSET hash f v"]);
            run(&mut first, &["AUTH local any", "SET f 1", "MSET d 1 e 1", "SET g 1", "SET h 1", "SET i 1"]);
            let counts = run(&mut second, &[&select, "EXISTS single a b c large hash", "EXISTS d e f g h i"]);
            let writes = run(&mut second, &["INCR f", "DEL d e", "SET g 2 NX", "SET h 2 NX", "FLUSHDB"]);
            (counts, writes, cluster.api(0).list_keys(&format!("redis/{}/", first_database + round)).len())
        });
        assert_eq!(observed, ("OK 6 0".into(), "2 2 nil nil OK".into(), 0));
    }
}

#[test]
fn write_at_a_member_that_has_missed_a_renewal_erases_nothing() {
    const TTL: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::new(3, &["--allow-drills"]);
    let members = add_redis_ports(&mut cluster);
    cluster.start_all();
    let (mut majority, mut cut_off) = (RedisClient::connect(members[0]), RedisClient::connect(members[2]));
    // The member that will be cut off writes the values, so that its own increment is among the expired ones.
    run(&mut cut_off, &["HSET cart user ada", "INCRBY count 100"]);
    cluster.wait_equal_roots();
    cluster.api(2).isolate("10m");
    // The majority gets only the later TTL, so a slow machine cannot make its renewal come too late.
    let expire = |key: &str| format!("EXPIRE {key} {}", TTL.as_secs());
    assert_eq!(run(&mut cut_off, &[&expire("cart"), &expire("count")]), "1 1");
    assert_eq!(run(&mut majority, &["AUTH local any", "EXPIRE cart 3600", "EXPIRE count 3600"]), "OK 1 1");
    thread::sleep(TTL);
    let commands = ["HSET cart seen now", "HLEN cart", "AUTH local any", "INCR count"];
    assert_eq!(run(&mut cut_off, &commands), "1 1 OK 1");

    cluster.heal(2);
    for client in [&mut majority, &mut cut_off] {
        assert_eq!(run(client, &["HGET cart user", "HGET cart seen", "GET count"]), "ada now 101");
    }
}
