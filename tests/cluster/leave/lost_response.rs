//! Tests `mangrove leave` if the node exits before the command has learned that it has left.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

use super::FLAGS;
use crate::support::{Cluster, WAIT_TIMEOUT, mangrove, parse_json, run};

/// Starts a proxy that closes a connection instead of passing on the state `left`.
fn start_lossy_proxy(node: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || forward(client, node));
        }
    });
    address
}

fn forward(mut client: TcpStream, node: SocketAddr) -> io::Result<()> {
    let mut server = TcpStream::connect(node)?;
    let (mut requests, mut upstream) = (client.try_clone()?, server.try_clone()?);
    thread::spawn(move || io::copy(&mut requests, &mut upstream));
    let mut buffer = vec![0; 1 << 16];
    loop {
        let length = server.read(&mut buffer).unwrap_or(0);
        if length == 0 || String::from_utf8_lossy(&buffer[..length]).contains("\"left\"") {
            return client.shutdown(Shutdown::Both);
        }
        client.write_all(&buffer[..length])?;
    }
}

#[test]
fn another_member_confirms_a_leave_whose_response_is_lost() {
    let mut cluster = Cluster::start_for_faults(2, FLAGS);
    let proxy = start_lossy_proxy(cluster.nodes[1].http).to_string();
    let output = run(mangrove().args(["leave", "--yes", "--json", "--endpoint", &proxy]), WAIT_TIMEOUT);
    let report = parse_json(&output.expect_code(0));
    assert_eq!((&report["state"], &report["node"]), (&"left".into(), &"n2".into()));
    assert_eq!(cluster.nodes[1].wait_exit().code(), Some(0));
}
