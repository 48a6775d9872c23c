//! Performs the handshake of an inbound connection. The *caller* (the node that dialed) requests one of three
//! things: to join the cluster, to send RPCs, or to send one-way protocol frames. For RPCs and frames, the
//! caller identifies itself in a *hello*, and this node responds with a *welcome* or a refusal.
//!
//! An *incarnation* is one run of a node. `LocalIncarnation` holds the identity of this node's current run.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use gossip::bootstrap::JoinRequest;
use gossip::policy::connections::{HelloIds, HelloRejection, check_hello};
use model::NodeId;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::limiter::ConnectionPermit;
use crate::counters::{BadInputKind, increment};
use crate::events::{DisconnectReason, JoinReply, TransportEvent};
use crate::foreign_calls::ForeignCall;
use crate::handshake::{
    ConnectionPurpose, FirstFrame, HEADER_BYTES, HandshakeRequest, HandshakeResponse, Hello, Welcome,
};
use crate::refusal::{Refusal, RefusalCode};
use crate::rpc::{self, RpcHandler};
use crate::shared::{LocalIncarnation, Shared};
use crate::stream::{ReadTimeout, classify_read_error, codec, write_frames};
use crate::tls::{DetachedStream, PeerAuth, PeerStream, Reader, TLS_FIRST_BYTE, TlsError, Writer, accept};

/// An accepted connection, from its first frame until it closes.
pub(super) struct InboundConnection {
    pub shared: Arc<Shared>,
    pub remote: SocketAddr,
    pub reader: FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>,
    pub writer: Writer,
    pub auth: PeerAuth,
}

/// Serves an inbound connection until it closes. An RPC connection is instead handed over to the RPC
/// handler's runtime after the handshake.
pub(super) async fn serve(
    shared: Arc<Shared>,
    stream: TcpStream,
    remote: SocketAddr,
    permit: ConnectionPermit,
) {
    if stream.set_nodelay(true).is_err() {
        return;
    }
    let serving = async {
        let PeerStream { reader, writer, auth } = accept_tls(&shared, stream, remote).await?;
        let limits = &shared.limits;
        let reader = ReadTimeout::new(reader, limits.idle_timeout);
        let reader = FramedRead::new(reader, codec(limits.first_frame_bytes_max()));
        let mut connection = InboundConnection { shared: Arc::clone(&shared), remote, reader, writer, auth };
        let caller = connection.handshake_and_serve(permit).await?;
        Some((connection, caller))
    };
    let rpc_connection = tokio::select! {
        biased;
        rpc_connection = serving => rpc_connection,
        () = shared.force_stop.cancelled() => None,
    };
    if let Some((connection, caller)) = rpc_connection {
        connection.spawn_rpc_server(caller);
    }
}

/// A peer that has completed the handshake of an RPC connection.
struct RpcCaller {
    peer: NodeId,
    local_incarnation: Arc<LocalIncarnation>,
    rpc_handler: RpcHandler,
    permit: ConnectionPermit,
}

/// Performs the TLS handshake if TLS is enabled. On failure, reports bad input and returns `None`.
async fn accept_tls(shared: &Shared, stream: TcpStream, remote: SocketAddr) -> Option<PeerStream> {
    let keys = shared.keys();
    match timeout(shared.limits.handshake_timeout, accept(keys.as_deref(), stream)).await {
        Ok(Ok(peer_stream)) => return Some(peer_stream),
        Ok(Err(error)) => match TlsError::from_io_error(&error) {
            Some(TlsError { kind, message: reason, .. }) => {
                shared.report_bad_input(remote, kind, format_args!("refused a caller: {reason}"))
            }
            None => shared.report_bad_input(
                remote,
                BadInputKind::Truncated,
                format_args!("TLS handshake failed: {error}"),
            ),
        },
        Err(_) => shared.report_bad_input(remote, BadInputKind::HandshakeTimeout, "TLS handshake timed out"),
    }
    None
}

impl InboundConnection {
    /// Performs the handshake. For a join request or a frame connection, serves the connection until it
    /// closes and returns `None`. For an RPC connection, returns the caller, so that the connection can move
    /// to another runtime.
    async fn handshake_and_serve(&mut self, mut permit: ConnectionPermit) -> Option<RpcCaller> {
        let shared = Arc::clone(&self.shared);
        let first_frame = tokio::select! {
            first_frame = self.read_first_frame() => first_frame,
            () = shared.isolation.wait_until_isolated() => None,
            () = shared.shutdown_started.cancelled() => None,
        };
        let FirstFrame { transport_version_min: remote_min, transport_version_max: remote_max, request } =
            first_frame?;
        if matches!(self.auth, PeerAuth::Missing) {
            // The caller connected without TLS. docs/operate/credentials.md quotes this message, so do not reword it.
            let reason = "this node has a cluster secret, and the caller speaks without one: start the \
                          caller with the same --secret-file";
            self.refuse(RefusalCode::Unauthenticated, Some(BadInputKind::Unencrypted), reason).await;
            return None;
        }
        let Some(transport_version) = shared.limits.negotiate_transport_version(remote_min, remote_max)
        else {
            let limits = &shared.limits;
            let (local_min, local_max) = (limits.transport_version_min, limits.transport_version_max);
            // This message says "wire versions" for the versions of the transport. They are separate from the
            // `WireVersions` of the protocol's frames.
            let reason = format!(
                "wire versions {remote_min} to {remote_max} were offered, this node speaks {local_min} to {local_max}"
            );
            self.refuse(RefusalCode::NoCommonVersion, Some(BadInputKind::NoCommonVersion), reason).await;
            return None;
        };
        match request {
            HandshakeRequest::Join(request) => {
                // The response may wait for a disk write, during which other nodes at this address must get through.
                permit.finish_handshake();
                self.handle_join_request(request).await
            }
            HandshakeRequest::Hello(purpose, body) => match Hello::decode(&body) {
                Ok(hello) => return self.handle_hello(purpose, hello, transport_version, permit).await,
                Err(error) => {
                    // The error's text completes the sentence, as in "the first frame cannot be decoded".
                    self.report_bad_input(BadInputKind::InvalidFirstFrame, format!("the first frame {error}"))
                }
            },
        }
        None
    }

    async fn read_first_frame(&mut self) -> Option<FirstFrame> {
        let limits = &self.shared.limits;
        let frame = match timeout(limits.handshake_timeout, self.reader.next()).await {
            Ok(Some(Ok(frame))) => frame,
            // The caller closed without sending anything, as a port probe does.
            Ok(None) => return None,
            Ok(Some(Err(_))) if self.is_unexpected_tls() => {
                let reason = "the caller has a cluster secret, but this node has none: start this node with \
                              the same --secret-file";
                self.refuse(RefusalCode::Unauthenticated, Some(BadInputKind::UnexpectedlyEncrypted), reason)
                    .await;
                return None;
            }
            Ok(Some(Err(error))) => {
                if let (_, Some(kind)) = classify_read_error(&error) {
                    self.report_bad_input(kind, format!("the first frame cannot be read: {error}"));
                }
                return None;
            }
            Err(_) => {
                self.report_bad_input(
                    BadInputKind::HandshakeTimeout,
                    "timed out waiting for the first frame",
                );
                return None;
            }
        };
        match FirstFrame::decode(frame.freeze(), limits.handshake_bytes_max) {
            Ok(first_frame) => Some(first_frame),
            Err(error) => {
                // The error's text completes the sentence, as in "the first frame is too long".
                self.report_bad_input(BadInputKind::InvalidFirstFrame, format!("the first frame {error}"));
                None
            }
        }
    }

    /// Returns whether the buffered bytes start a TLS handshake, although TLS is disabled on this node.
    fn is_unexpected_tls(&self) -> bool {
        matches!(self.auth, PeerAuth::NotRequired)
            && self.reader.read_buffer().first() == Some(&TLS_FIRST_BYTE)
    }

    /// Forwards a join request to the driver (the code that runs the protocol), sends the driver's response
    /// and closes the connection.
    async fn handle_join_request(&mut self, request: Bytes) {
        increment(&self.shared.counters.joins);
        if let Ok(JoinRequest { cluster: Some(cluster), gossip, .. }) = JoinRequest::decode(&request) {
            self.shared.report_if_foreign(ForeignCall { cluster, caller_address: gossip, callee: None });
        }
        let (reply, receiver) = JoinReply::new();
        let event = TransportEvent::JoinRequest { request, remote: self.remote, reply };
        let shared = Arc::clone(&self.shared);
        let response = async {
            shared.send_event(event).await.ok()?;
            receiver.await.ok()
        };
        let response = timeout(shared.limits.join_timeout, response);
        let response = tokio::select! {
            response = shared.isolation.run_unless_isolated(response) => response,
            () = wait_for_close(&mut self.reader) => None,
        };
        // `None` means that the caller has disconnected, or that this node is simulating a partition.
        let Some(response) = response else { return };
        match response {
            Ok(Some(response)) if response.len() <= shared.limits.frame_bytes_max => {
                self.send_response(HandshakeResponse::JoinResponse(response)).await;
            }
            _ => {
                self.refuse(RefusalCode::NotReady, None, "this node cannot answer now, try again later").await
            }
        }
    }

    /// Accepts or refuses a hello. Returns the caller of an accepted RPC connection. Serves a frame
    /// connection until it closes, and then returns `None`.
    async fn handle_hello(
        &mut self,
        purpose: ConnectionPurpose,
        hello: Hello,
        transport_version: u16,
        mut permit: ConnectionPermit,
    ) -> Option<RpcCaller> {
        let rpc_handler = self.shared.rpc_handler.get().cloned();
        // The node is ready once it has an identity. An RPC connection also needs an RPC handler.
        let local_incarnation = self
            .shared
            .local_incarnation()
            .filter(|_| purpose == ConnectionPurpose::Frames || rpc_handler.is_some());
        let Some(local_incarnation) = local_incarnation else {
            let reason = "this node is not ready yet: it is starting, stopping or joining";
            self.refuse(RefusalCode::NotReady, None, reason).await;
            return None;
        };
        if let Some((code, bad_input_kind, reason)) = find_refusal_reason(&local_incarnation, &hello) {
            let caller_address = hello.contact.gossip;
            self.shared.report_if_foreign(ForeignCall {
                cluster: hello.cluster,
                caller_address,
                callee: hello.to,
            });
            self.refuse(code, bad_input_kind, reason).await;
            return None;
        }
        if !self.shared.authenticates_as(&self.auth, hello.from) {
            let reason = format!("the caller's certificate does not name node {}", hello.from);
            self.refuse(RefusalCode::Unauthenticated, Some(BadInputKind::CertificateRejected), reason).await;
            return None;
        }
        let capabilities = match self.shared.limits.negotiate_capabilities(&hello.name, hello.capabilities) {
            Ok(capabilities) => capabilities,
            Err(Refusal { code, reason }) => {
                self.refuse(code, Some(BadInputKind::NoCommonVersion), reason).await;
                return None;
            }
        };
        // Refuse the caller if another running process has the same node ID.
        if let Some(address) = self.shared.find_live_duplicate(&local_incarnation.identity, &hello).await {
            // "Runs already" means "is already running". docs/operate/runbook.md quotes it, so do not reword it.
            let reason =
                format!("{} runs already, at {address}, and that process takes precedence", hello.name);
            self.refuse(RefusalCode::DuplicateNode, None, reason).await;
            return None;
        }
        permit.finish_handshake();
        // The first connection of a restarted peer is its check for a duplicate. Dialing back now lets both frame
        // connections open at the same time, instead of one after the other.
        if let Some(peer) = self.shared.peer(hello.from) {
            peer.handle_inbound_connection(&hello.contact.gossip);
        }
        let Some(rpc_handler) = rpc_handler.filter(|_| purpose == ConnectionPurpose::Rpc) else {
            self.serve_frames(&local_incarnation, hello, transport_version, capabilities).await;
            return None;
        };
        let welcome_sent = self.send_welcome(&local_incarnation, transport_version).await;
        welcome_sent.then_some(RpcCaller { peer: hello.from, local_incarnation, rpc_handler, permit })
    }

    /// Serves the connection on the RPC handler's runtime, so that the handler's disk reads never delay
    /// frames or heartbeats.
    fn spawn_rpc_server(self, caller: RpcCaller) {
        let InboundConnection { shared, reader, writer, auth, .. } = self;
        let RpcCaller { peer, local_incarnation, rpc_handler, permit } = caller;
        // Moving the stream to another runtime would lose any bytes that are already buffered. A correct
        // caller sends nothing before it receives the welcome, so close the connection if there are such
        // bytes.
        let has_early_data = !reader.read_buffer().is_empty();
        let Some(stream) =
            DetachedStream::new(reader.into_inner().into_inner(), writer).filter(|_| !has_early_data)
        else {
            return;
        };
        increment(&shared.counters.accepted);
        let runtime = rpc_handler.runtime().clone();
        shared.clone().spawn_on(&runtime, async move {
            let reason = tokio::select! {
                reason = rpc::serve(&shared, &rpc_handler, peer, stream) => reason,
                reason = shared.wait_until_certificate_rejected(&auth) => reason,
                () = local_incarnation.cancellation.cancelled() => DisconnectReason::LocalIncarnationChanged,
                () = shared.isolation.wait_until_isolated() => DisconnectReason::Isolated,
                () = shared.shutdown_started.cancelled() => DisconnectReason::ShuttingDown,
            };
            drop(permit);
            tracing::debug!(%peer, "inbound RPC connection closed: {reason}");
        });
    }

    fn report_bad_input(&self, kind: BadInputKind, reason: impl std::fmt::Display) {
        self.shared.report_bad_input(self.remote, kind, reason);
    }

    /// Sends a refusal. If `bad_input_kind` is set, also counts and logs the connection as bad input.
    async fn refuse(
        &mut self,
        code: RefusalCode,
        bad_input_kind: Option<BadInputKind>,
        reason: impl Into<String>,
    ) {
        let refusal = Refusal::new(code, reason);
        if let Some(kind) = bad_input_kind {
            self.report_bad_input(kind, &refusal.reason);
        }
        self.send_response(HandshakeResponse::Refused(refusal)).await;
    }

    /// Accepts the caller's hello, and returns whether the write succeeded.
    pub(super) async fn send_welcome(
        &mut self,
        local_incarnation: &LocalIncarnation,
        transport_version: u16,
    ) -> bool {
        let (from, incarnation) = (local_incarnation.identity.node, local_incarnation.identity.incarnation);
        let welcome = Welcome { from, incarnation, capabilities: Some(self.shared.limits.capabilities) };
        self.send_response(HandshakeResponse::Welcome { transport_version, welcome }).await
    }

    /// Sends a handshake response and returns whether the write succeeded. Any response other than a welcome
    /// also shuts down the stream.
    async fn send_response(&mut self, response: HandshakeResponse) -> bool {
        let limits = &self.shared.limits;
        let should_close = !matches!(response, HandshakeResponse::Welcome { .. });
        let Ok(bytes) = response.encode(limits.transport_version_min, limits.transport_version_max) else {
            return false;
        };
        debug_assert!(bytes.len() <= limits.frame_bytes_max + HEADER_BYTES);
        let write_timeout = limits.response_write_timeout();
        let written = write_frames(&mut self.writer, &[bytes], &mut BytesMut::new(), write_timeout).await;
        if should_close {
            // A TLS shutdown writes a `close_notify` alert, which blocks if the peer is not reading, so it
            // needs a timeout. An error means that the connection is already closed.
            let _ = timeout(write_timeout, self.writer.shutdown()).await;
        }
        written.is_ok()
    }
}

/// Returns the refusal code, bad-input kind and reason if the hello must be refused.
fn find_refusal_reason(
    local_incarnation: &LocalIncarnation,
    hello: &Hello,
) -> Option<(RefusalCode, Option<BadInputKind>, String)> {
    let identity = &local_incarnation.identity;
    let ids = HelloIds { cluster: hello.cluster, from: hello.from, to: hello.to };
    Some(match check_hello(ids, identity.cluster, identity.node).err()? {
        HelloRejection::WrongCluster => {
            let reason = format!(
                "node {:?} belongs to cluster {}, but this node belongs to cluster {}",
                hello.name, hello.cluster, identity.cluster
            );
            (RefusalCode::WrongCluster, Some(BadInputKind::WrongCluster), reason)
        }
        HelloRejection::SelfConnection => {
            (RefusalCode::SelfConnection, None, "the node has connected to itself".to_owned())
        }
        HelloRejection::WrongNode => {
            let reason = format!("this address belongs to node {} ({:?})", identity.node, identity.name);
            (RefusalCode::WrongNode, Some(BadInputKind::WrongNode), reason)
        }
    })
}

/// Discards incoming frames until the connection closes or fails.
async fn wait_for_close(reader: &mut FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>) {
    while let Some(Ok(_)) = reader.next().await {}
}
