//! Tests malformed input on the HTTP and gossip ports, and configurations with which a node must refuse to
//! start.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use crate::support::{
    Cluster, CommandOutput, FAST_REPAIR, Node, WAIT_TIMEOUT, listen, listen_udp, mangrove, random_bytes, run,
};
use hyper::Method;
use jiff::Timestamp;
use serde::Serialize;

/// A description, followed by the method, target, headers and expected status.
type BadRequest<'a> = (&'a str, Method, &'a str, &'a [(&'a str, &'a str)], u16);

#[test]
fn bad_requests_return_problem_document_and_store_nothing() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let long_key_path = format!("/v1/kv/{}", "k".repeat(1_025));
    let forged_headers = [("mangrove-context", "Zm9yZ2VkIGFuZCBub3QgZXZlbiBjbG9zZQ")];
    let cases: &[BadRequest] = &[
        ("an empty key", Method::PUT, "/v1/kv/", &[], 400),
        ("a key of 1025 bytes", Method::PUT, &long_key_path, &[], 400),
        ("a broken percent-encoding", Method::PUT, "/v1/kv/a%4", &[], 400),
        ("a non-hex percent-encoding", Method::GET, "/v1/kv/%zz", &[], 400),
        ("an unknown parameter", Method::PUT, "/v1/kv/a?tll=3s", &[], 400),
        ("a forged context token", Method::PUT, "/v1/kv/a", &forged_headers, 400),
        ("an unsupported method", Method::POST, "/v1/kv/a", &[], 405),
        ("an unknown path", Method::GET, "/v2/kv/a", &[], 404),
        ("a missing key", Method::GET, "/v1/kv/a", &[], 404),
    ];
    for (description, method, target, headers, status) in cases {
        let response = api.send(method.clone(), target, headers, "x").unwrap();
        assert_eq!(response.status, *status, "{description}: {}", response.text());
        assert!(response.problem_type().is_some(), "{description}: {}", response.text());
    }
    // An oversized value is rejected by its `Content-Length`, before the body is sent.
    let mut stream = TcpStream::connect(api.address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1048577\r\n\r\n").unwrap();
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 413");
    assert!(api.list_keys("").is_empty());
    let view = api.view().unwrap();
    assert_eq!((view.keys, view.tombstones), (0, 0));
}

/// The first frame of a peer connection in wire version 1.
#[derive(Serialize)]
struct Hello {
    cluster: model::ClusterId,
    from: model::NodeId,
    to: Option<model::NodeId>,
    incarnation: model::WriterId,
    name: String,
    contact: (String, String, u64),
}

fn hello_frame(cluster: model::ClusterId, wire_version: u16) -> Vec<u8> {
    let body = Hello {
        cluster,
        from: model::NodeId(77),
        to: None,
        incarnation: model::WriterId(78),
        name: "stranger".to_owned(),
        contact: ("127.0.0.1:9".to_owned(), "127.0.0.1:9".to_owned(), 1),
    };
    let mut frame = b"MGRV\x01".to_vec();
    frame.extend([wire_version.to_be_bytes(), wire_version.to_be_bytes()].concat());
    frame.extend(bincode::serde::encode_to_vec(&body, bincode::config::standard()).unwrap());
    with_length_prefix(&frame)
}

fn with_length_prefix(frame: &[u8]) -> Vec<u8> {
    let length = u32::try_from(frame.len()).unwrap();
    [&length.to_be_bytes(), frame].concat()
}

/// Sends bytes to a gossip port, and returns everything that the node sends before it closes the connection.
fn send_raw(gossip: SocketAddr, bytes: &[u8], half_close: bool) -> Vec<u8> {
    let mut stream = TcpStream::connect(gossip).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    // The node may close the connection before it has read everything.
    let _ = stream.write_all(bytes);
    if half_close {
        let _ = stream.shutdown(std::net::Shutdown::Write);
    }
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        Ok(_) => response,
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => response,
        Err(error) => panic!("the connection stays open: {error}"),
    }
}

/// Returns the reason code of a rejection frame, or `None` if the response is not a rejection.
fn rejection_code(response: &[u8]) -> Option<u8> {
    const REFUSED: u8 = 17;
    response.get(8).filter(|kind| **kind == REFUSED).map(|_| response[13])
}

#[test]
fn node_survives_bad_input_on_gossip_port() {
    let cluster = Cluster::start(2, FAST_REPAIR);
    let node = &cluster.nodes[0];
    let cluster_id: model::ClusterId = node.view().cluster.unwrap().parse().unwrap();
    let other_cluster_id = model::ClusterId([9; 16]);
    let valid_hello = hello_frame(cluster_id, 1);
    let unanswered_cases: [(&str, Vec<u8>, bool); 6] = [
        ("too long", (u32::MAX - 1).to_be_bytes().to_vec(), false),
        ("too long, with the full body", with_length_prefix(&random_bytes(1, 64 * 1024)), false),
        ("truncated body", valid_hello[..valid_hello.len() - 3].to_vec(), true),
        ("truncated length prefix", vec![0, 0], true),
        ("another protocol", b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(), false),
        (
            "valid header with a malformed body",
            with_length_prefix(b"MGRV\x01\0\x01\0\x01\xff\xff\xff\xff\xff\xff"),
            false,
        ),
    ];
    for (description, bytes, half_close) in &unanswered_cases {
        let response = send_raw(node.gossip, bytes, *half_close);
        assert!(response.is_empty(), "{description}: {response:?}");
    }
    assert_eq!(
        rejection_code(&send_raw(node.gossip, &hello_frame(other_cluster_id, 1), false)),
        Some(1),
        "another cluster"
    );
    assert_eq!(
        rejection_code(&send_raw(node.gossip, &hello_frame(cluster_id, 900), false)),
        Some(2),
        "another version"
    );
    for seed in 0..40 {
        let mut bytes = random_bytes(seed, 1 + seed as usize * 97);
        send_raw(node.gossip, &bytes, true);
        // Send the same bytes with a valid length prefix and header, so that they reach the body parser.
        bytes.splice(0..0, *b"MGRV\x02\0\x01\0\x01");
        send_raw(node.gossip, &with_length_prefix(&bytes), true);
    }
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for seed in 0..200 {
        let _ = socket.send_to(&random_bytes(seed, seed as usize * 8 % 1_472), node.gossip);
    }
    let _ = socket.send_to(&random_bytes(1, 9_000), node.gossip);
    assert_cluster_healthy(&cluster);
}

/// Asserts that both nodes still respond and replicate, and that the log was not flooded.
fn assert_cluster_healthy(cluster: &Cluster) {
    let started_at = Timestamp::now();
    cluster.api(0).put("after", "bad input");
    cluster.wait_everywhere("after", Some("bad input"));
    cluster.wait_in_sync(started_at);
    for node in &cluster.nodes {
        let view = node.wait_view("the peer is alive", |view| view.all_peers_are("alive"));
        assert_eq!(view.members.len(), 2);
        assert!(!node.log().contains("panicked"), "{}", node.log());
    }
    // Warnings about one address are limited to one per minute, and the test may span two minutes.
    let log = cluster.nodes[0].log();
    let warning_count = log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")).count();
    assert!((1..=4).contains(&warning_count), "{warning_count} warnings:\n{log}");
}

#[test]
fn ignores_garbage_from_non_member_after_valid_handshake() {
    let cluster = Cluster::start(2, FAST_REPAIR);
    let node = &cluster.nodes[0];
    let cluster_id: model::ClusterId = node.view().cluster.unwrap().parse().unwrap();
    for seed in 0..10 {
        // The node may or may not accept a non-member's handshake. It must ignore the following garbage or
        // close the connection.
        let mut stream = TcpStream::connect(node.gossip).unwrap();
        stream
            .write_all(&[hello_frame(cluster_id, 1), with_length_prefix(&random_bytes(seed, 3_000))].concat())
            .unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    }
    assert_cluster_healthy(&cluster);
    assert_eq!(node.view().members.len(), 2, "a handshake must not add a member");
}

/// Runs `serve`, and asserts that it exits with code 2 and a final line that contains every expected
/// fragment.
#[track_caller]
fn assert_start_fails(command: &mut Command, expected: &[&str]) -> CommandOutput {
    // Disable the retries for transient startup errors.
    let output = run(command.env("MANGROVE_START_WAIT", "0s"), WAIT_TIMEOUT).expect_code(2);
    // Log lines may precede the error message, which is the last line and is not formatted as a log line.
    let line = output.stderr.lines().last().unwrap_or_default().to_owned();
    for fragment in expected {
        assert!(line.contains(fragment), "{fragment:?} is not in the last line of: {}", output.stderr);
    }
    assert!(!output.stderr.contains("panicked") && !line.contains("ERROR"), "{}", output.stderr);
    output
}

#[test]
fn rejects_data_dir_in_use() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let dir = cluster.nodes[0].data_dir.clone();
    let (http, gossip) = (cluster.ports.next_address().to_string(), cluster.ports.next_address().to_string());
    let mut second = mangrove();
    second.args(["serve", "--http", &http, "--gossip", &gossip, "--data-dir"]).arg(&dir);
    assert_start_fails(&mut second, &["in use by another process", &dir.display().to_string()]);
    cluster.api(0).put("a", "1");
    // The lock is released when its process is killed.
    cluster.nodes[0].kill9();
    cluster.nodes[0].start_and_wait();
    cluster.assert_everywhere("a", Some("1"));
}

#[test]
fn rejects_unwritable_data_dir() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let temp_dir = cluster.temp_dir().to_owned();
    let file = temp_dir.join("a-file");
    fs::write(&file, "not a directory").unwrap();
    // Even root cannot create a directory under a regular file, a device or `/proc`.
    for dir in [file.clone(), file.join("below"), "/proc/mangrove".into(), "/dev/null/x".into()] {
        let node: &mut Node = &mut cluster.nodes[0];
        node.data_dir = dir.clone();
        assert_start_fails(&mut node.command(), &["data directory", &dir.display().to_string()]);
    }
    assert_eq!(fs::read_to_string(&file).unwrap(), "not a directory");
}

/// The error identifies the unusable file and suggests a fix. A missing file that is redundant is recreated.
#[test]
fn rejects_data_dir_with_unusable_file_and_names_it() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("a", "1");
    cluster.nodes[0].stop();
    let node = &mut cluster.nodes[0];
    let dir = node.data_dir.clone();
    for name in ["clock", "member", "node"] {
        let (file, backup) = (dir.join(name), dir.join("aside"));
        fs::rename(&file, &backup).unwrap();
        fs::write(&file, "something else").unwrap();
        let file_name = file.display().to_string();
        assert_start_fails(
            &mut node.command(),
            &[&file_name, "is damaged", "move the whole directory aside", "--join"],
        );
        fs::rename(&backup, &file).unwrap();
    }
    for name in ["lock", "engine/mark"] {
        let (file, backup) = (dir.join(name), dir.join("aside"));
        fs::rename(&file, &backup).unwrap();
        fs::create_dir(&file).unwrap();
        assert_start_fails(&mut node.command(), &[&file.display().to_string(), "directory"]);
        fs::remove_dir(&file).unwrap();
        fs::rename(&backup, &file).unwrap();
    }
    // A member recovers its ID if the `node` file is missing.
    fs::remove_file(dir.join("node")).unwrap();
    node.start_and_wait();
    let id = node.view().node.id;
    let log = node.log();
    let startup_line = log.lines().rfind(|line| line.contains("starting")).unwrap();
    assert!(startup_line.contains(&id.to_string()), "{id}: {startup_line}");
    assert!(dir.join("node").exists());
    cluster.assert_everywhere("a", Some("1"));
}

#[test]
fn rejects_data_dir_of_another_cluster() {
    let mut local = Cluster::start(1, FAST_REPAIR);
    local.api(0).put("a", "ours");
    let foreign = Cluster::start(1, FAST_REPAIR);
    foreign.api(0).put("a", "theirs");
    local.nodes[0].stop();
    let seed = foreign.nodes[0].gossip;
    local.nodes[0].seeds = vec![seed];
    let dir = local.nodes[0].data_dir.display().to_string();
    assert_start_fails(&mut local.nodes[0].command(), &["cluster", &dir]);
    local.nodes[0].seeds.clear();
    local.nodes[0].start_and_wait();
    local.assert_everywhere("a", Some("ours"));
    foreign.assert_everywhere("a", Some("theirs"));
    for cluster in [&local, &foreign] {
        assert_eq!(cluster.nodes[0].view().members.len(), 1);
    }
}

#[test]
fn rejects_port_in_use() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let tcp_listener = listen(cluster.ports.next_address());
    let udp_socket = listen_udp(cluster.ports.next_address());
    let (tcp, udp) = (tcp_listener.local_addr().unwrap(), udp_socket.local_addr().unwrap());
    let free = cluster.ports.next_address();
    for (http, gossip, busy_address) in [(tcp, free, tcp), (free, tcp, tcp), (free, udp, udp)] {
        let node = &mut cluster.nodes[0];
        (node.http, node.gossip) = (http, gossip);
        assert_start_fails(&mut node.command(), &["in use", &busy_address.to_string()]);
    }
    // The failed starts left nothing behind that would block the next start.
    cluster.nodes[0].http = cluster.ports.next_address();
    cluster.nodes[0].gossip = cluster.ports.next_address();
    cluster.nodes[0].start_and_wait();
}

#[test]
fn rejects_invalid_settings() {
    let mut cluster = Cluster::new(1, &[]);
    let port = cluster.ports.next_address().port();
    let node = &cluster.nodes[0];
    let cases: &[(&[&str], &[&str])] = &[
        (&["--http", &format!("0.0.0.0:{port}")], &["--http", "--insecure"]),
        (&["--gossip", &format!("0.0.0.0:{port}")], &["--gossip", "--insecure"]),
        (&["--gossip", &format!("0.0.0.0:{port}"), "--insecure"], &["--advertise"]),
        (&["--repair-interval", "soon"], &["--repair-interval", "soon"]),
        (&["--value-bytes-max", "17MiB"], &["--value-bytes-max", "16MiB"]),
        (&["--name", ""], &["--name"]),
    ];
    for (flags, expected) in cases {
        let mut command = mangrove();
        command.args(["serve", "--data-dir"]).arg(&node.data_dir);
        if !flags.contains(&"--http") {
            command.args(["--http", &node.http.to_string()]);
        }
        if !flags.contains(&"--gossip") {
            command.args(["--gossip", &node.gossip.to_string()]);
        }
        assert_start_fails(command.args(*flags), expected);
    }
    let mut command = node.command();
    assert_start_fails(command.env("MANGROVE_FANOUT", "none"), &["MANGROVE_FANOUT"]);
    assert!(!node.data_dir.exists(), "the data directory must not be created");
}
