//! Tests `--drain-time`: a node moves its clients away before it stops or leaves.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::{Api, Cluster, WAIT_TIMEOUT, assert_fails, run_cli, wait_until};

/// The drain is long enough for a test's requests to fall within it on a busy machine.
const FLAGS: &[&str] = &["--repair-interval", "200ms", "--drain-time", "8s", "--followers-max", "1"];

#[track_caller]
fn wait_draining(api: Api) {
    wait_until("/readyz reports the drain", WAIT_TIMEOUT, || {
        let response = api.fetch("/readyz")?;
        let is_draining = response.status == 503 && response.text().contains("Draining");
        if is_draining { Ok(()) } else { Err(response.text()) }
    });
}

#[test]
fn stopping_member_and_follower_keep_serving_but_close_connections() {
    let mut cluster = Cluster::start(1, FLAGS);
    cluster.api(0).put("k", "v");
    let follower = cluster.add_follower("f1", &[0], &["--drain-time", "8s"]);
    cluster.nodes[follower].start_and_wait();
    for index in [follower, 0] {
        let api = cluster.api(index);
        assert_eq!(api.get("k").header("connection"), None);
        cluster.nodes[index].terminate();
        wait_draining(api);
        assert_eq!(api.put("during", "v").header("connection"), Some("close"));
        assert_eq!(api.get_text("k").as_deref(), Some("v"));
        assert_eq!(cluster.nodes[index].wait_exit().code(), Some(0));
    }
}

#[test]
fn leaving_member_accepts_writes_until_its_clients_have_moved() {
    // With `--rejoin`, the process outlives the leave, so only the drain can close the idle connection.
    let mut cluster = Cluster::new(2, FLAGS);
    cluster.nodes[1].flags.push("--rejoin".to_owned());
    cluster.start_all();
    let api = cluster.api(1);
    let mut idle = TcpStream::connect(api.address).unwrap();
    idle.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(idle, "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let leave = std::thread::spawn(move || run_cli(api, &["leave", "--yes"]));
    wait_draining(api);
    assert_eq!(api.put("during", "v").header("connection"), Some("close"));
    leave.join().unwrap().expect_code(0);
    idle.read_to_end(&mut Vec::new()).expect("the node should close the idle connection");
    assert_eq!(cluster.api(0).get_text("during").as_deref(), Some("v"));
}

#[test]
fn node_does_not_drain_for_a_refused_leave_or_if_it_is_not_ready() {
    let mut cluster = Cluster::start(1, FLAGS);
    assert_fails(run_cli(cluster.api(0), &["leave", "--yes"]), 1, "last member");
    let unused_address = cluster.ports.next_address();
    let waiting = cluster.add_node("n2", FLAGS);
    waiting.seeds = vec![unused_address];
    waiting.start();
    wait_until("n2 responds", WAIT_TIMEOUT, || waiting.api().fetch("/healthz"));
    waiting.stop();
    for node in &cluster.nodes {
        assert!(!node.log().contains("draining clients"), "{}", node.log());
    }
}
