//! Tests that a follower has its cluster's database 0 unless it is given another.

use std::fs;

use super::{add_follower, start_node, wait_for_reply};
use crate::support::{RedisClient, operator_token, run_cli_with_token, start_with_access_tokens};

const UNKNOWN: &str = "LOADING this node is not ready: this follower has not learned the prefix*";

#[test]
fn follower_learns_the_prefix_through_a_relay_and_keeps_it_offline() {
    let (mut cluster, _, mut member) = start_node(&["--followers-max", "2", "--redis-db0-prefix", "cache/"]);
    let relay = cluster.add_relay("relay", &[0], &["--redis-db0-prefix", "site/"]);
    let address = add_follower(&mut cluster, &[relay], &[]);
    let without_prefix = add_follower(&mut cluster, &[0], &["--redis-db0-prefix="]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.start_and_wait());
    member.expect(&[("SET lock ada NX", "OK")]);
    let mut client = RedisClient::connect(address);
    client.expect(&[("SET lock bob NX", "nil"), ("INCR n", "1"), ("GET n", "1")]);
    wait_for_reply(&mut RedisClient::connect(without_prefix), "KEYS *", "[cache/lock, cache/n]");

    cluster.nodes.iter_mut().rev().for_each(|node| node.stop());
    cluster.nodes[2].start_and_wait();
    RedisClient::connect(address).expect(&[("MGET lock n", "[ada, 1]")]);

    // The data directory of an earlier release has no such file.
    cluster.nodes[2].stop();
    fs::remove_file(cluster.nodes[2].data_dir.join("redis-db0-prefix")).unwrap();
    cluster.nodes[2].start_and_wait();
    let mut client = RedisClient::connect(address);
    client.expect_in_pipeline(&[
        ("GET cache/lock", UNKNOWN),
        ("SCAN 0", UNKNOWN),
        ("PSUBSCRIBE *", UNKNOWN),
        ("SELECT 1", "OK"),
        ("GET lock", "nil"),
        ("FLUSHALL", UNKNOWN),
        ("MULTI", "OK"),
        ("SELECT 0", "QUEUED"),
        ("GET lock", UNKNOWN),
        ("EXEC", "EXECABORT*"),
        ("SELECT 0", "OK"),
    ]);
    cluster.nodes[..2].iter_mut().for_each(|node| node.start_and_wait());
    wait_for_reply(&mut client, "GET lock", "ada");
}

#[test]
fn follower_with_a_token_adopts_a_new_prefix_of_its_member() {
    let (mut cluster, secret_file) = start_with_access_tokens(1);
    let [access_file, token_file] = ["site.access", "app.token"].map(|name| cluster.temp_dir().join(name));
    let [access_path, token_path] = [&access_file, &token_file].map(|path| path.to_str().unwrap());
    for arguments in [
        &["token", "new", "site", "--follow", "--access-file", access_path][..],
        &["token", "new", "app", "--read", "--write", "--output", token_path],
    ] {
        run_cli_with_token(&operator_token(&secret_file), cluster.api(0), arguments).expect_code(0);
    }
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--followers-max=1".to_owned());
    let address = add_follower(&mut cluster, &[0], &["--follow-token-file", access_path]);
    cluster.nodes.iter_mut().for_each(|node| node.start_and_wait());
    let mut client = RedisClient::connect(address);
    let sign_in = format!("AUTH {}", fs::read_to_string(&token_file).unwrap().trim());
    client.expect(&[(&sign_in, "OK"), ("SET cache/a 1", "OK")]);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--redis-db0-prefix=cache/".to_owned());
    cluster.nodes[0].start_and_wait();
    wait_for_reply(&mut client, "GET a", "1");
}
