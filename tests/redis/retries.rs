//! Tests that no reply makes a client repeat a write that may have been stored, or replace it with a plain one.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use command::test_timeouts::RESPONSE_VARIABLE;

use super::decided::{COUNT_REQUEST, INCREMENT_EXISTING};
use super::transactions::exec;
use super::{add_follower, add_redis_ports, start_node, wait_for_reply};
use crate::support::{Cluster, RedisClient, RedisReply, build_fault_shim};

const TOO_LATE: &str = "UNAVAILABLE an earlier command of this pipeline has taken too long";

/// Starts a member with the normal timeouts, whose disk hangs once the returned file exists.
pub fn start_with_faulty_disk() -> (Cluster, SocketAddr, PathBuf) {
    let mut cluster = Cluster::new(1, &["--followers-max", "1"]);
    let address = add_redis_ports(&mut cluster)[0];
    let hang_file = cluster.temp_dir().join("hang");
    let mut command = cluster.nodes[0].command();
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir())).env("HANG", &hang_file);
    command.env_remove(RESPONSE_VARIABLE);
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_ready();
    (cluster, address, hang_file)
}

/// Without the port's deadline, these writes would wait until the watchdog ends them with `UNAVAILABLE`, after 10 s.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn unrepeatable_writes_end_while_the_disk_hangs() {
    let (mut cluster, member, hang_file) = start_with_faulty_disk();
    let follower = add_follower(&mut cluster, &[0], &[]);
    cluster.nodes[1].start_and_wait();
    wait_for_reply(&mut RedisClient::connect(follower), "SET old 1", "OK");
    fs::write(&hang_file, "").unwrap();
    let cases: [fn(&mut RedisClient); 4] = [
        |client| client.expect(&[("SET lock ada NX", "OUTCOMEUNKNOWN*")]),
        |client| assert!(exec(client, &["SET old 2", "RENAME old new"]).starts_with("OUTCOMEUNKNOWN")),
        |client| assert!(exec(client, &["SET a 1", "INCR b"]).starts_with("OUTCOMEUNKNOWN")),
        |client| {
            let count_request = format!("{COUNT_REQUEST} requests 600 1");
            client.expect_in_pipeline(&[("SET c 1", "OUTCOMEUNKNOWN*"), (&count_request, "OUTCOMEUNKNOWN*")]);
        },
    ];
    std::thread::scope(|scope| {
        for address in [member, follower] {
            for case in cases {
                scope.spawn(move || case(&mut RedisClient::connect(address)));
            }
        }
    });
    fs::remove_file(&hang_file).unwrap();
}

#[test]
fn pipeline_starts_only_repeatable_writes_after_a_slow_one() {
    let (mut cluster, member, _) = start_node(&["--followers-max", "1"]);
    // With such rare heartbeats, the follower still trusts its link when the member has stopped.
    let address = add_follower(&mut cluster, &[0], &["--follow-heartbeat", "60s"]);
    let mut command = cluster.nodes[1].command();
    command.env_remove(RESPONSE_VARIABLE);
    cluster.nodes[1].start_with(command);
    cluster.nodes[1].wait_ready();
    let mut client = RedisClient::connect(address);
    wait_for_reply(&mut client, "SET a 1", "OK");
    cluster.nodes[0].pause();
    client.send_bytes("GETSET b 1\r\nSET c 1\r\nINCR n\r\nSET d 1\r\n");
    assert!(client.read_text().starts_with("OUTCOMEUNKNOWN"));
    cluster.nodes[0].resume();
    let [before, increment, after] = [(); 3].map(|()| client.read_text());
    assert!(increment.starts_with(TOO_LATE), "{increment}");
    for reply in [before, after] {
        // A busy machine can miss the deadline.
        assert!(reply == "OK" || reply.starts_with("OUTCOMEUNKNOWN"), "{reply}");
    }
    wait_for_reply(&mut client, "SET a 3 XX", "OK");
    RedisClient::connect(member).expect(&[("MGET a n", "[3, nil]")]);
}

/// redis-py and go-redis repeat a whole pipeline after `LOADING`.
#[test]
fn pipeline_with_a_stored_increment_gets_no_loading() {
    let (cluster, _, mut client) = start_node(&["--drain-time", "15s"]);
    cluster.nodes[0].terminate();
    wait_for_reply(&mut client, "PING", "LOADING*");
    client.expect_in_pipeline(&[("INCR n", "1"), ("PING", "UNAVAILABLE this node is not ready*")]);
    client.expect_in_pipeline(&[("PING", "LOADING*"), ("SET a 1", "OK"), ("INCR n", "LOADING*")]);
    assert!(exec(&mut client, &["PING", "INCR n"]).starts_with("[UNAVAILABLE"));
    client.expect(&[("INCR n", "3")]);
}

#[test]
fn djangos_increment_gets_loading_at_capacity() {
    let (cluster, _, mut client) = start_node(&["--requests-max", "1"]);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                cluster.api(0).try_put("busy", "x").unwrap();
            }
        });
        let _stop = test_support::set_on_drop::SetOnDrop(&is_done);
        let replies = std::iter::repeat_with(|| client.call(&format!("{INCREMENT_EXISTING} n 1")));
        let refusal = replies.take(100_000).find(|reply| reply != "nil").unwrap();
        assert!(refusal.starts_with("LOADING this node is at capacity"), "{refusal}");
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn djangos_increment_with_an_unknown_outcome_gets_no_error_that_it_handles() {
    let (_cluster, address, hang_file) = start_with_faulty_disk();
    let mut client = RedisClient::connect(address);
    client.expect(&[
        ("SET text a", "OK"),
        (&format!("{INCREMENT_EXISTING} text 1"), "ERR value is not an integer*"),
    ]);
    client.expect(&[("SET n 1", "OK")]);
    fs::write(&hang_file, "").unwrap();
    client.send_bytes(format!("{INCREMENT_EXISTING} n 1\r\n"));
    let reply = client.read().unwrap();
    assert!(
        matches!(&reply, RedisReply::Scalar(b'O', rest) if rest.starts_with("UTCOMEUNKNOWN ")),
        "{reply}"
    );
    fs::remove_file(&hang_file).unwrap();
}
