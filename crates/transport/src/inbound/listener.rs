//! The accept loop of the gossip port.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;
use tokio::net::{TcpListener, TcpStream};

use super::handshake::serve;
use super::limiter::ConnectionLimiter;
use crate::counters::{BadInputKind, increment};
use crate::datagrams::canonical_address;
use crate::handshake::HandshakeResponse;
use crate::refusal::{Refusal, RefusalCode};
use crate::shared::Shared;

/// The pause after an accept error, so that running out of file descriptors does not cause a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts connections until shutdown begins.
pub(crate) async fn run(listener: TcpListener, shared: Arc<Shared>) {
    let limiter = ConnectionLimiter::new(&shared);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shared.shutdown_started.cancelled() => return,
        };
        let (stream, remote) = match accepted {
            Ok((stream, remote)) => (stream, canonical_address(remote)),
            Err(error) => {
                increment(&shared.counters.accept_errors);
                tracing::warn!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if shared.isolation.is_active() {
            // This node is simulating a network partition, so drop the connection.
            continue;
        }
        match limiter.try_acquire(remote.ip()) {
            Some(permit) => {
                shared.spawn(serve(Arc::clone(&shared), stream, remote, permit));
            }
            None => refuse_over_limit(&shared, stream, remote),
        }
        // Let the handshakes run. Otherwise a backlog of connections from one address would exceed that address's
        // limit before any of them was served.
        tokio::task::yield_now().await;
    }
}

/// Refuses a connection that exceeds a connection limit, without blocking the accept loop.
fn refuse_over_limit(shared: &Shared, stream: TcpStream, remote: SocketAddr) {
    shared.report_bad_input(remote, BadInputKind::TooMany, "too many connections");
    if shared.keys().is_some() {
        // TLS is enabled, and a TLS client cannot read a plaintext refusal. Just close the connection.
        return;
    }
    let refusal = Refusal::new(RefusalCode::TooManyConnections, "too many connections, try again later");
    let limits = &shared.limits;
    let Ok(encoded) = HandshakeResponse::Refused(refusal)
        .encode(limits.transport_version_min, limits.transport_version_max)
    else {
        return;
    };
    let mut framed = Vec::with_capacity(size_of::<u32>() + encoded.len());
    framed.put_u32(u32::try_from(encoded.len()).unwrap_or(0));
    framed.put_slice(&encoded);
    if let Ok(mut stream) = stream.into_std() {
        // The write is best effort. If it fails, the dialing node still sees the connection close.
        let _ = stream.write(&framed);
    }
}
