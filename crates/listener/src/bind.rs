//! Binds a port for clients.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

/// The number of connections that can wait to be accepted. The kernel drops further ones, whose clients then retry
/// after a second. Tokio's default of 128 is less than the connection pools of a few applications.
const BACKLOG: u32 = 1_024;

/// Listens on `address`, with room for a burst of connections.
///
/// # Errors
///
/// Fails if the address is in use, or is not available to this process.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restarted node must not wait for its old connections to expire.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
