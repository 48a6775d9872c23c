//! Opens outbound connections: resolves the host name, tries each address, and performs the TLS and Mangrove
//! handshakes. In the Mangrove handshake, this node identifies itself with a `Hello`, and the peer responds
//! with a `Welcome` or a refusal.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt};
use gossip::capabilities::Capabilities;
use model::NodeId;
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use crate::handshake::{ConnectionPurpose, HandshakeResponse, Hello, Welcome};
use crate::identity::Identity;
use crate::keys::ClusterKeys;
use crate::limits::Limits;
use crate::refusal::Refusal;
use crate::shared::Shared;
use crate::stream::{ReadTimeout, codec, write_frames};
use crate::tls::{self, PeerAuth, PeerStream, Reader, TlsError, Writer};

/// The maximum number of addresses tried per host name.
const ADDRESSES_MAX: usize = 16;
/// The handshakes take two round trips, and may lose a packet. The TCP connect measures one round trip.
const HANDSHAKE_ROUND_TRIPS: u32 = 4;

#[derive(Debug, Error)]
pub(super) enum DialError {
    #[error("{address} cannot be resolved: {source}")]
    Resolve { address: String, source: io::Error },
    #[error("{remote}: {source}")]
    Io { remote: SocketAddr, source: io::Error },
    /// A `Refusal` is displayed as "refused: " and its reason.
    #[error("{remote} {refusal}")]
    Refused { remote: SocketAddr, refusal: Refusal },
    #[error("{remote} is not trusted: {}", tls_error.message)]
    Untrusted { remote: SocketAddr, tls_error: TlsError },
    #[error("{remote} sent an invalid response: {reason}")]
    BadResponse { remote: SocketAddr, reason: String },
    /// This node is simulating a network partition (a *drill*).
    #[error("this node is isolated by a drill")]
    Isolated,
}

pub(super) type FrameReader = FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>;

/// An outbound connection that has completed the handshake.
#[derive(Debug)]
pub(super) struct OutboundConnection {
    pub reader: FrameReader,
    pub writer: Writer,
    pub auth: PeerAuth,
    /// The peer's handshake response.
    pub welcome: Welcome,
    /// The optional protocol features that both nodes support.
    pub capabilities: Capabilities,
}

pub(super) struct HandshakeParams<'a> {
    pub limits: &'a Limits,
    /// The TLS credentials, or `None` for a plaintext connection.
    pub tls_keys: Option<&'a ClusterKeys>,
    /// The name that the remote node's certificate must contain.
    pub server_name: Option<ServerName<'static>>,
    /// A stream to use instead of a new one.
    pub preconnected: Option<PeerStream>,
    pub first_frame: Bytes,
    pub response_bytes_max: usize,
    /// The timeout for the TLS and Mangrove handshakes together. It excludes the TCP connect and the round trips.
    pub handshake_timeout: Duration,
}

/// Resolves `host:port` to at least one and at most `ADDRESSES_MAX` socket addresses.
pub(super) async fn resolve(address: &str, time_limit: Duration) -> Result<Vec<SocketAddr>, DialError> {
    let resolve_error = |source| DialError::Resolve { address: address.to_owned(), source };
    let lookup = timeout(time_limit, tokio::net::lookup_host(address)).await;
    let addresses =
        lookup.map_err(|_| resolve_error(io::ErrorKind::TimedOut.into()))?.map_err(resolve_error)?;
    let addresses: Vec<SocketAddr> = addresses.take(ADDRESSES_MAX).collect();
    if addresses.is_empty() {
        return Err(resolve_error(io::ErrorKind::NotFound.into()));
    }
    Ok(addresses)
}

/// Connects to a peer, trying each resolved address in turn.
pub(super) async fn dial(
    shared: &Shared,
    identity: &Identity,
    peer: NodeId,
    address: &str,
    purpose: ConnectionPurpose,
) -> Result<OutboundConnection, DialError> {
    let mut best_error = None;
    let (limits, tls_keys) = (&shared.limits, shared.keys());
    let server_name = tls_keys.as_ref().and_then(|tls_keys| tls_keys.server_name(Some(peer), address));
    for remote in resolve(address, limits.resolve_timeout).await? {
        match dial_address(shared, tls_keys.as_deref(), server_name.clone(), identity, peer, remote, purpose)
            .await
        {
            Ok(connection) => return Ok(connection),
            Err(error) => {
                // Another node with the cluster secret has the peer's address, perhaps the peer itself after losing its disk. It
                // learns that only from a hello, so send one under the name that all members share, and drop the connection.
                let any_member = tls_keys.as_ref().and_then(|tls_keys| tls_keys.server_name(None, address));
                if matches!(&error, DialError::Untrusted { tls_error, .. } if tls_error.is_wrong_name)
                    && purpose == ConnectionPurpose::Frames
                    && any_member != server_name
                {
                    let _ = dial_address(
                        shared,
                        tls_keys.as_deref(),
                        any_member,
                        identity,
                        peer,
                        remote,
                        purpose,
                    )
                    .await;
                }
                keep_most_informative(&mut best_error, error);
            }
        }
    }
    Err(best_error.unwrap_or(DialError::Resolve {
        address: address.to_owned(),
        source: io::ErrorKind::NotFound.into(),
    }))
}

/// Keeps the more informative of `best_error` and `error`. A refusal or a TLS error is more informative than
/// any other error. On a tie, the earlier error is kept.
pub(super) fn keep_most_informative(best_error: &mut Option<DialError>, error: DialError) {
    let is_refusal_or_tls_error =
        |error: &DialError| matches!(error, DialError::Refused { .. } | DialError::Untrusted { .. });
    let is_better = match best_error {
        None => true,
        Some(current) => !is_refusal_or_tls_error(current) && is_refusal_or_tls_error(&error),
    };
    if is_better {
        *best_error = Some(error);
    }
}

async fn dial_address(
    shared: &Shared,
    tls_keys: Option<&ClusterKeys>,
    server_name: Option<ServerName<'static>>,
    identity: &Identity,
    peer: NodeId,
    remote: SocketAddr,
    purpose: ConnectionPurpose,
) -> Result<OutboundConnection, DialError> {
    let limits = &shared.limits;
    let hello = Hello {
        cluster: identity.cluster,
        from: identity.node,
        to: Some(peer),
        incarnation: identity.incarnation,
        name: identity.name.clone(),
        contact: identity.contact.clone(),
        capabilities: Some(limits.capabilities),
    };
    let bad_response = |reason: String| DialError::BadResponse { remote, reason };
    let first_frame = hello
        .encode(purpose, limits.transport_version_min, limits.transport_version_max)
        .map_err(|e| bad_response(e.to_string()))?;
    let (response_bytes_max, handshake_timeout) = (limits.handshake_bytes_max, limits.handshake_timeout);
    let preconnected = match purpose {
        ConnectionPurpose::Frames => shared.preconnected.lock().remove(&(peer, remote)),
        ConnectionPurpose::Rpc => None,
    };
    let params = HandshakeParams {
        limits,
        tls_keys,
        server_name,
        preconnected,
        first_frame,
        response_bytes_max,
        handshake_timeout,
    };
    let (reader, writer, auth, response) = connect_and_handshake(params, remote).await?;
    match response {
        HandshakeResponse::Welcome { welcome, .. } if welcome.from != peer => {
            Err(bad_response(format!("expected node {peer}, but reached node {}", welcome.from)))
        }
        HandshakeResponse::Welcome { transport_version, .. }
            if transport_version < limits.transport_version_min
                || transport_version > limits.transport_version_max =>
        {
            // Messages for operators call the transport version the "wire version".
            Err(bad_response(format!("unsupported wire version {transport_version}")))
        }
        HandshakeResponse::Welcome { welcome, .. } => {
            let capabilities = limits
                .negotiate_capabilities("the member", welcome.capabilities)
                .map_err(|refusal| DialError::Refused { remote, refusal })?;
            Ok(OutboundConnection { reader, writer, auth, welcome, capabilities })
        }
        HandshakeResponse::Refused(refusal) => Err(DialError::Refused { remote, refusal }),
        HandshakeResponse::JoinResponse(_) => Err(bad_response("unexpected response type".to_owned())),
    }
}

/// Connects to one address, performs the TLS handshake if `params.tls_keys` is set, sends the first frame and
/// reads the response.
pub(super) async fn connect_and_handshake(
    params: HandshakeParams<'_>,
    remote: SocketAddr,
) -> Result<(FrameReader, Writer, PeerAuth, HandshakeResponse), DialError> {
    let HandshakeParams {
        limits,
        tls_keys,
        server_name,
        preconnected,
        first_frame,
        response_bytes_max,
        handshake_timeout,
    } = params;
    let dial_error = |source: io::Error| match TlsError::from_io_error(&source) {
        Some(tls_error) => DialError::Untrusted { remote, tls_error },
        None => DialError::Io { remote, source },
    };
    let timeout_error = |_| dial_error(io::ErrorKind::TimedOut.into());
    let started_at = Instant::now();
    let stream = match preconnected {
        Some(stream) => std::future::ready(Ok(stream)).left_future(),
        None => {
            let stream = connect_tcp(limits, remote).await.map_err(dial_error)?;
            tls::connect(tls_keys, server_name, stream).right_future()
        }
    };
    let handshake_timeout = handshake_timeout + started_at.elapsed() * HANDSHAKE_ROUND_TRIPS;
    let handshake = async {
        let PeerStream { reader, mut writer, auth } = stream.await?;
        let reader = ReadTimeout::new(reader, limits.idle_timeout);
        let mut reader = FramedRead::new(reader, codec(response_bytes_max));
        write_frames(&mut writer, &[first_frame], &mut BytesMut::new(), handshake_timeout).await?;
        let response = reader.next().await.unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))?;
        Ok::<_, io::Error>((reader, writer, auth, response))
    };
    let (reader, writer, auth, response) =
        timeout(handshake_timeout, handshake).await.map_err(timeout_error)?.map_err(dial_error)?;
    let response = HandshakeResponse::decode(response.freeze())
        .map_err(|e| DialError::BadResponse { remote, reason: e.to_string() })?;
    Ok((reader, writer, auth, response))
}

async fn connect_tcp(limits: &Limits, remote: SocketAddr) -> io::Result<TcpStream> {
    let stream = timeout(limits.connect_timeout, TcpStream::connect(remote)).await??;
    stream.set_nodelay(true)?;
    // A backlog must stay in the send queue, because no frame can overtake it in the kernel. This does not limit the
    // bytes in flight.
    #[cfg(target_os = "linux")]
    if let Err(error) = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(32 << 10) {
        tracing::debug!(%error, "failed to set TCP_NOTSENT_LOWAT");
    }
    Ok(stream)
}

/// Performs the TCP and TLS handshakes for the next frame connection to a peer, which then needs only one round trip.
/// Errors are left to that dial. An unused stream is closed before the peer would report a missing hello.
pub(super) async fn preconnect(shared: &Shared, peer: NodeId, address: &str) -> Option<()> {
    let (limits, tls_keys) = (&shared.limits, shared.keys());
    let server_name = tls_keys.as_ref().and_then(|tls_keys| tls_keys.server_name(Some(peer), address));
    let remote = *resolve(address, limits.resolve_timeout).await.ok()?.first()?;
    let handshake = tls::connect(tls_keys.as_deref(), server_name, connect_tcp(limits, remote).await.ok()?);
    let stream = timeout(limits.handshake_timeout, handshake).await.ok()?.ok()?;
    shared.preconnected.lock().insert((peer, remote), stream);
    shared.shutdown_started.run_until_cancelled(sleep(limits.handshake_timeout / 2)).await;
    let mut unused = shared.preconnected.lock().remove(&(peer, remote))?;
    timeout(limits.handshake_timeout, unused.writer.shutdown()).await.ok()?.ok()
}
