//! Opens sockets, with a limit on every wait.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use super::timing::WAIT_TIMEOUT;
use super::wait::wait_until;

/// Binds a TCP listener to an address from a `PortBlock`. It retries because a child process of another test
/// may briefly inherit the socket with which the block probed the port.
pub fn listen(address: SocketAddr) -> TcpListener {
    wait_until(format!("{address} is free"), WAIT_TIMEOUT, || {
        TcpListener::bind(address).map_err(|error| error.to_string())
    })
}

/// Binds a UDP socket, retrying like `listen`.
pub fn listen_udp(address: SocketAddr) -> UdpSocket {
    wait_until(format!("{address} is free"), WAIT_TIMEOUT, || {
        UdpSocket::bind(address).map_err(|error| error.to_string())
    })
}

/// Opens a connection whose reads and writes time out.
#[track_caller]
pub fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}
