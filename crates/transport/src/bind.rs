//! Binds the gossip port, which carries both protocol messages (TCP) and heartbeats (UDP).

use std::io;
use std::net::SocketAddr;

use thiserror::Error;
use tokio::net::{TcpListener, UdpSocket};

/// How many ports to try if the caller requests port 0 (any port). The OS picks a free TCP port, but the same
/// port may be in use for UDP.
const ANY_PORT_ATTEMPTS: u32 = 32;

/// An error in binding the gossip port. Neither socket stays bound.
#[derive(Debug, Error)]
pub enum BindError {
    /// Another process is using the port.
    #[error("the gossip address {address} ({protocol}) is in use by another process")]
    InUse {
        /// The requested address.
        address: SocketAddr,
        /// `TCP` or `UDP`.
        protocol: &'static str,
    },
    /// Any other error, such as a non-local address or a privileged port.
    #[error("the gossip address {address} ({protocol}) cannot be used: {source}")]
    Io {
        /// The requested address.
        address: SocketAddr,
        /// `TCP` or `UDP`.
        protocol: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
}

impl BindError {
    fn new(address: SocketAddr, protocol: &'static str, source: io::Error) -> BindError {
        match source.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse { address, protocol },
            _ => BindError::Io { address, protocol, source },
        }
    }
}

/// A TCP listener and a UDP socket bound to the same port.
#[derive(Debug)]
pub(super) struct Sockets {
    pub tcp: TcpListener,
    pub udp: UdpSocket,
    pub address: SocketAddr,
}

/// Binds TCP and UDP to the same port. For port 0, retries until it finds a port that is free for both.
pub(super) async fn bind(requested: SocketAddr) -> Result<Sockets, BindError> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        match bind_once(requested).await {
            Err(BindError::InUse { protocol: "UDP", .. })
                if requested.port() == 0 && attempt < ANY_PORT_ATTEMPTS => {}
            result => return result,
        }
    }
}

async fn bind_once(requested: SocketAddr) -> Result<Sockets, BindError> {
    let bind_error = |protocol| move |source| BindError::new(requested, protocol, source);
    let tcp = TcpListener::bind(requested).await.map_err(bind_error("TCP"))?;
    let address = tcp.local_addr().map_err(bind_error("TCP"))?;
    let udp = match UdpSocket::bind(address).await {
        Ok(udp) => udp,
        Err(source) => return Err(BindError::new(address, "UDP", source)),
    };
    Ok(Sockets { tcp, udp, address })
}
