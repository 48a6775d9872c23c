//! Tests that a node drops no connection of a burst, because its client would retry only after a second.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::{Cluster, WAIT_TIMEOUT};

#[test]
fn connections_wait_for_a_busy_node() {
    let mut cluster = Cluster::new(1, &[]);
    let node = &mut cluster.nodes[0];
    node.start_and_wait();
    node.pause();
    let streams: Result<Vec<_>, _> =
        (0..200).map(|_| TcpStream::connect_timeout(&node.http, WAIT_TIMEOUT)).collect();
    node.resume();
    for mut stream in streams.expect("a connection was dropped") {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
}
