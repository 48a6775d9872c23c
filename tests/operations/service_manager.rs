//! Tests of a node under a service manager: it reports its state and raises its open file limit.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;

use crate::support::{Cluster, WAIT_TIMEOUT, connect, wait_until};

#[test]
fn reports_state_to_path_and_abstract_notify_sockets() {
    for is_abstract in [false, true] {
        let mut cluster = Cluster::new(1, &[]);
        let name = cluster.temp_dir().join("notify").display().to_string();
        let address = if is_abstract {
            SocketAddr::from_abstract_name(&name)
        } else {
            SocketAddr::from_pathname(&name)
        };
        let manager = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
        manager.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let wait_for = |state: &str| {
            let mut message = [0; 4_096];
            loop {
                let length = manager.recv(&mut message).unwrap_or_else(|error| panic!("no {state}: {error}"));
                if String::from_utf8_lossy(&message[..length]).lines().any(|line| line == state) {
                    break;
                }
            }
        };
        let mut command = cluster.nodes[0].command();
        command.env("NOTIFY_SOCKET", if is_abstract { format!("@{name}") } else { name });
        cluster.nodes[0].start_with(command);
        wait_for("READY=1");
        wait_for("STATUS=serves reads and writes");
        cluster.nodes[0].terminate();
        wait_for("STOPPING=1");
    }
}

#[test]
fn raises_open_file_limit_and_idle_connections_do_not_starve_probes() {
    let mut cluster = Cluster::new(1, &[]);
    let serve_command = cluster.nodes[0].command();
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -Sn 100; ulimit -Hn 300; exec \"$0\" \"$@\""]);
    command.arg(serve_command.get_program()).args(serve_command.get_args());
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_ready();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", cluster.nodes[0].pid())).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    assert_eq!(files.split_whitespace().take(2).collect::<Vec<_>>(), ["300", "300"]);

    // A limit of 300 files allows 44 connections, of which 33 may come from one address.
    let api = cluster.api(0);
    let mut idle: Vec<TcpStream> = (0..33).map(|_| connect(api.address)).collect();
    wait_until("a probe on a new connection succeeds", WAIT_TIMEOUT, || {
        let mut probe = connect(api.address);
        probe.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut status = [0; 12];
        probe.read_exact(&mut status).map_err(|error| error.to_string())?;
        idle.push(probe);
        if &status == b"HTTP/1.1 200" { Ok(()) } else { Err(String::from_utf8_lossy(&status).into_owned()) }
    });
}
