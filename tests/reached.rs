//! Members that heartbeats do not reach, and connections do: whoever a connection reaches is repaired with.

use std::io::Read;
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::thread;

use crate::support::{Cluster, Killed, Node, Ports, QUICK, SOON, listen, until};

/// As a firewall that lets TCP pass alone: others are told to reach a node here.
fn without_datagrams(cluster: &mut Cluster, node: usize) {
    let (listener, to) = (listen(cluster.ports.address()), cluster.nodes[node].gossip);
    let address = listener.local_addr().unwrap();
    cluster.nodes[node].flags.extend(["--advertise".to_owned(), address.to_string()]);
    thread::spawn(move || {
        for caller in listener.incoming().map_while(Result::ok) {
            // A node that is not there is called again.
            let Ok(node) = TcpStream::connect(to) else { continue };
            pass(caller.try_clone().unwrap(), node.try_clone().unwrap());
            pass(node, caller);
        }
    });
}

fn pass(mut from: TcpStream, mut to: TcpStream) {
    thread::spawn(move || {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
        let _ = from.shutdown(Shutdown::Both);
    });
}

/// Between n1 and n2 no datagram passes, to either of them from n3 none, and from them to n3 all do.
#[test]
fn where_datagrams_do_not_pass_members_join_and_are_equal_and_one_that_ends_is_down() {
    let mut cluster = Cluster::planned(3, QUICK);
    without_datagrams(&mut cluster, 0);
    without_datagrams(&mut cluster, 1);
    cluster.start_all();
    for node in 0..3 {
        let key = format!("of/{node}");
        cluster.api(node).put(&key, "here");
        cluster.wait_everywhere(&key, Some("here"));
    }
    cluster.nodes[0].wait_log("UDP", 1);
    cluster.nodes[1].kill9();
    cluster.nodes[0].wait_view("n2 down", |view| view.member("n2").unwrap().liveness == "down");
    cluster.nodes[1].start_ready();
    cluster.nodes[0].wait_view("n2 back", |view| view.others_are("alive"));
    cluster.wait_equal_roots();
}

/// It joins, for that it asks; and then nobody finds it.
#[test]
fn a_node_that_meets_nobody_names_the_cause_alike_wherever_it_is_asked() {
    let mut cluster = Cluster::planned(2, QUICK);
    let nowhere = cluster.ports.address().to_string();
    cluster.nodes[1].flags.extend(["--advertise".to_owned(), nowhere.clone()]);
    cluster.nodes[0].seeds.clear();
    cluster.nodes[0].start_ready();
    cluster.nodes[1].start();
    let api = cluster.api(1);
    let why = format!("does not reach this node at {nowhere}");
    until("readyz, the cluster's view and the log say why", SOON, || {
        let told = [api.fetch("/readyz")?.text(), api.fetch("/v1/cluster")?.text(), cluster.nodes[1].log()];
        if told.iter().all(|told| told.contains(&why)) { Ok(()) } else { Err(told.join("\n")) }
    });
    assert!(!cluster.nodes[1].log().contains("heartbeat"), "{}", cluster.nodes[1].log());
    cluster.nodes[0].wait_log("cannot connect to a peer", 1);
}

/// A socket for both families, and addresses of one.
#[test]
fn heartbeats_leave_an_ipv6_socket_for_ipv4_addresses() {
    if TcpListener::bind("[::]:0").is_err() {
        return println!("this machine has no IPv6");
    }
    let mut cluster = Cluster::planned(2, QUICK);
    for node in &mut cluster.nodes {
        node.flags.extend(["--advertise".to_owned(), node.gossip.to_string(), "--insecure".to_owned()]);
        node.gossip = SocketAddr::from((Ipv6Addr::UNSPECIFIED, node.gossip.port()));
    }
    cluster.start_all();
    cluster.api(0).put("k", "v");
    cluster.wait_everywhere("k", Some("v"));
    // Connections alone do as much.
    for api in cluster.apis() {
        until("heartbeats come", SOON, || {
            let metrics = api.fetch("/metrics")?.text();
            let received =
                |line: &str| line.strip_prefix("mangrove_heartbeats_received_total ")?.parse().ok();
            let heartbeats: Option<u64> = metrics.lines().find_map(received);
            if heartbeats > Some(0) { Ok(()) } else { Err(metrics) }
        });
    }
}

/// Nobody reads the log, and the node says so much that no pipe has room for it.
#[test]
fn a_log_that_nobody_reads_holds_up_nothing_and_says_so_later() {
    let home = tempfile::tempdir().unwrap();
    let mut ports = Ports::reserve();
    let node = Node::new(home.path(), "n1", ports.address(), ports.address(), &[]);
    let mut command = node.command();
    command.env("MANGROVE_LOG", "trace").arg("--stop-with-stdin").stdin(Stdio::piped());
    let mut process = Killed(command.stderr(Stdio::piped()).spawn().unwrap());
    until("it is ready", SOON, || match node.api().fetch("/readyz")?.status {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
    // Twice as much as waits in the pipe and in the node.
    for _ in 0..1_200 {
        assert_eq!(node.api().fetch("/v1/kv/k").unwrap().status, 404);
    }
    node.api().put("k", "v");
    assert_eq!(node.api().text("k").as_deref(), Some("v"));
    let mut log = process.0.stderr.take().unwrap();
    let mut said = String::new();
    until("the log says that lines were dropped", SOON, || {
        let mut bytes = [0; 64 << 10];
        let length = log.read(&mut bytes).map_err(|error| error.to_string())?;
        said += &String::from_utf8_lossy(&bytes[..length]);
        if said.contains("log lines were dropped") { Ok(()) } else { Err(String::new()) }
    });
}
