//! Tests nodes with limited connectivity: blocked UDP, a wrong advertised address, a dual-stack socket and a
//! blocked log pipe.

use std::io::Read;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::process::Stdio;
use std::sync::atomic::Ordering;

use crate::support::{
    ChildGuard, Cluster, FAST_REPAIR, Node, PortBlock, WAIT_TIMEOUT, put_behind_proxy, start_proxy,
    wait_until,
};

/// Makes a node advertise the address of a TCP proxy, which simulates a firewall that blocks inbound UDP.
fn put_behind_tcp_proxy(cluster: &mut Cluster, node: usize) {
    let address = cluster.ports.next_address();
    cluster.nodes[node].flags.extend(["--advertise".to_owned(), address.to_string()]);
    start_proxy(address, cluster.nodes[node].gossip, /* limits_responses */ false);
}

/// Only n3 can receive UDP datagrams, so no heartbeat reaches n1 or n2.
#[test]
fn replication_and_failure_detection_work_without_udp() {
    let mut cluster = Cluster::new_for_faults(3, FAST_REPAIR);
    put_behind_tcp_proxy(&mut cluster, 0);
    put_behind_tcp_proxy(&mut cluster, 1);
    cluster.start_all();
    for node in 0..3 {
        let key = format!("of/{node}");
        cluster.api(node).put(&key, "here");
        cluster.wait_everywhere(&key, Some("here"));
    }
    cluster.nodes[0].wait_log("UDP", 1);
    cluster.nodes[1].kill9();
    cluster.nodes[0].wait_view("n2 down", |view| view.member("n2").unwrap().liveness == "down");
    cluster.nodes[1].start_and_wait();
    cluster.nodes[0].wait_view("n2 back", |view| view.all_peers_are("alive"));
    cluster.wait_equal_roots();
}

/// The node can join, because it initiates that connection, but no peer can connect to its advertised
/// address.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn unreachable_node_reports_same_cause_everywhere() {
    let mut cluster = Cluster::new_for_faults(2, FAST_REPAIR);
    let unreachable = cluster.ports.next_address().to_string();
    cluster.nodes[1].flags.extend(["--advertise".to_owned(), unreachable.clone()]);
    cluster.nodes[0].seeds.clear();
    cluster.nodes[0].start_and_wait();
    cluster.nodes[1].start();
    let api = cluster.api(1);
    let reason = format!("cannot reach this node at {unreachable}");
    wait_until("/readyz, /v1/cluster and the log report the cause", WAIT_TIMEOUT, || {
        let reports =
            [api.fetch("/readyz")?.text(), api.fetch("/v1/cluster")?.text(), cluster.nodes[1].log()];
        if reports.iter().all(|report| report.contains(&reason)) { Ok(()) } else { Err(reports.join("\n")) }
    });
    assert!(!cluster.nodes[1].log().contains("heartbeat"), "{}", cluster.nodes[1].log());
    cluster.nodes[0].wait_log("cannot connect to a peer", 1);
}

/// The frames for n2 vanish, while its own frames and all heartbeats arrive.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn one_way_link_is_reported_with_both_ends_until_it_works_again() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    let link = put_behind_proxy(&mut cluster, 1);
    cluster.start_all();
    let api = cluster.api(0);
    let signs = [
        ("/readyz", "broken from n1 to n2"),
        ("/v1/cluster", "broken from n1 to n2"),
        ("/metrics", "mangrove_link_broken{member=\"n2\"} 1"),
    ];
    for is_broken in [true, false] {
        link.is_silent.store(is_broken, Ordering::SeqCst);
        api.put("k", "v");
        for (path, sign) in signs {
            wait_until(path, WAIT_TIMEOUT, || {
                let report = api.fetch(path)?.text();
                if report.contains(sign) == is_broken { Ok(()) } else { Err(report) }
            });
        }
        assert_eq!(api.fetch("/readyz").unwrap().status, 200);
    }
    cluster.wait_equal_roots();
}

/// The nodes listen on dual-stack sockets and advertise IPv4 addresses.
#[test]
fn ipv6_socket_sends_heartbeats_to_ipv4_addresses() {
    if TcpListener::bind("[::]:0").is_err() {
        return println!("this machine has no IPv6");
    }
    let mut cluster = Cluster::new_for_faults(2, FAST_REPAIR);
    for node in &mut cluster.nodes {
        node.flags.extend(["--advertise".to_owned(), node.gossip.to_string(), "--insecure".to_owned()]);
        node.gossip = SocketAddr::from((Ipv6Addr::UNSPECIFIED, node.gossip.port()));
    }
    cluster.start_all();
    cluster.api(0).put("k", "v");
    cluster.wait_everywhere("k", Some("v"));
    // Replication also works over TCP alone, so check separately that heartbeats arrive.
    for api in cluster.apis() {
        wait_until("heartbeats arrive", WAIT_TIMEOUT, || {
            let metrics = api.fetch("/metrics")?.text();
            let parse_count =
                |line: &str| line.strip_prefix("mangrove_heartbeats_received_total ")?.parse().ok();
            let heartbeats: Option<u64> = metrics.lines().find_map(parse_count);
            if heartbeats > Some(0) { Ok(()) } else { Err(metrics) }
        });
    }
}

/// The node logs at trace level into a pipe that is not being read.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn blocked_log_pipe_does_not_stall_node_and_drops_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut ports = PortBlock::reserve();
    let node = Node::new(temp_dir.path(), "n1", ports.next_address(), ports.next_address(), &[]);
    let mut command = node.command();
    command.env("MANGROVE_LOG", "trace").arg("--stop-with-stdin").stdin(Stdio::piped());
    let mut process = ChildGuard(command.stderr(Stdio::piped()).spawn().unwrap());
    wait_until("the node is ready", WAIT_TIMEOUT, || match node.api().fetch("/readyz")?.status {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
    // These requests reach the engine, which logs more for them than the pipe and the node's log queue can buffer.
    for _ in 0..1_200 {
        assert_eq!(node.api().fetch("/v1/kv").unwrap().status, 200);
    }
    node.api().put("k", "v");
    assert_eq!(node.api().get_text("k").as_deref(), Some("v"));
    let mut log = process.0.stderr.take().unwrap();
    let mut log_text = String::new();
    wait_until("the log reports dropped lines", WAIT_TIMEOUT, || {
        let mut bytes = [0; 64 << 10];
        let length = log.read(&mut bytes).map_err(|error| error.to_string())?;
        log_text += &String::from_utf8_lossy(&bytes[..length]);
        if log_text.contains("log lines were dropped") { Ok(()) } else { Err(String::new()) }
    });
}
