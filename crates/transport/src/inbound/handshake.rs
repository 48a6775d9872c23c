//! Performs the handshake of an inbound connection, and then serves it as a join request, an RPC connection
//! or a frame connection.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use gossip::policy::connections::{HelloIds, HelloRejection, check_hello};
use model::NodeId;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::limiter::ConnectionPermit;
use crate::counters::{BadInputKind, increment};
use crate::events::{DisconnectReason, JoinReply, TransportEvent};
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

/// Serves an inbound connection until it closes, or until it is handed over to the RPC runtime.
pub(super) async fn serve(
    shared: Arc<Shared>,
    stream: TcpStream,
    remote: SocketAddr,
    permit: ConnectionPermit,
) {
    if stream.set_nodelay(true).is_err() {
        return;
    }
    let handshake = async {
        let PeerStream { reader, writer, auth } = accept_tls(&shared, stream, remote).await?;
        let limits = &shared.limits;
        let reader = ReadTimeout::new(reader, limits.idle_timeout);
        let reader = FramedRead::new(reader, codec(limits.first_frame_bytes_max()));
        let mut connection = InboundConnection { shared: Arc::clone(&shared), remote, reader, writer, auth };
        let caller = connection.handshake(permit).await?;
        Some((connection, caller))
    };
    let rpc_connection = tokio::select! {
        biased;
        rpc_connection = handshake => rpc_connection,
        () = shared.stop.cancelled() => None,
    };
    if let Some((connection, caller)) = rpc_connection {
        connection.spawn_rpc_server(caller);
    }
}

/// A peer that has completed the handshake of an RPC connection.
struct RpcCaller {
    peer: NodeId,
    local: Arc<LocalIncarnation>,
    rpc_handler: RpcHandler,
    permit: ConnectionPermit,
}

/// Performs the TLS handshake if this node has keys. Reports a failure as bad input and returns `None`.
async fn accept_tls(shared: &Shared, stream: TcpStream, remote: SocketAddr) -> Option<PeerStream> {
    let keys = shared.keys();
    match timeout(shared.limits.handshake_timeout, accept(keys.as_deref(), stream)).await {
        Ok(Ok(authenticated)) => return Some(authenticated),
        Ok(Err(error)) => match TlsError::from_io_error(&error) {
            Some(TlsError { kind, message: reason }) => {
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
    async fn handshake(&mut self, permit: ConnectionPermit) -> Option<RpcCaller> {
        let shared = Arc::clone(&self.shared);
        let first_frame = tokio::select! {
            first_frame = self.read_first_frame() => first_frame,
            () = shared.isolation.wait_until_active() => None,
            () = shared.closing.cancelled() => None,
        };
        let FirstFrame { wire_version_min, wire_version_max, request } = first_frame?;
        if matches!(self.auth, PeerAuth::Missing) {
            let reason = "this node has a cluster secret, and the caller speaks without one: pass the caller the same secret with --secret-file";
            self.refuse(RefusalCode::Unauthenticated, Some(BadInputKind::Unencrypted), reason).await;
            return None;
        }
        let Some(wire_version) = shared.limits.negotiate_wire_version(wire_version_min, wire_version_max)
        else {
            let limits = &shared.limits;
            let (local_min, local_max) = (limits.wire_version_min, limits.wire_version_max);
            let reason = format!(
                "wire versions {wire_version_min} to {wire_version_max} were offered, this node speaks {local_min} to {local_max}"
            );
            self.refuse(RefusalCode::NoCommonVersion, Some(BadInputKind::NoCommonVersion), reason).await;
            return None;
        };
        match request {
            HandshakeRequest::Join(request) => self.handle_join_request(request).await,
            HandshakeRequest::Hello(purpose, body) => match Hello::decode(&body) {
                Ok(hello) => return self.handle_hello(purpose, hello, wire_version, permit).await,
                Err(error) => {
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
            Ok(Some(Err(_))) if self.is_tls() => {
                let reason = "the caller has a cluster secret, but this node has none: pass this node the same secret with --secret-file";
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
        match FirstFrame::decode(frame.freeze(), limits.hello_bytes_max) {
            Ok(first_frame) => Some(first_frame),
            Err(error) => {
                self.report_bad_input(BadInputKind::InvalidFirstFrame, format!("the first frame {error}"));
                None
            }
        }
    }

    /// Returns whether the buffered bytes start a TLS handshake although this node has no keys.
    fn is_tls(&self) -> bool {
        matches!(self.auth, PeerAuth::NotRequired)
            && self.reader.read_buffer().first() == Some(&TLS_FIRST_BYTE)
    }

    /// Forwards a join request to the driver, sends the driver's response and closes the connection.
    async fn handle_join_request(&mut self, request: Bytes) {
        increment(&self.shared.counters.joins);
        let (reply, receiver) = JoinReply::new();
        let event = TransportEvent::JoinRequest { request, remote: self.remote, reply };
        let shared = Arc::clone(&self.shared);
        let response = async {
            shared.send_event(event).await.ok()?;
            receiver.await.ok()
        };
        let response = timeout(shared.limits.join_timeout, response);
        let response = tokio::select! {
            response = shared.isolation.run_unless_active(response) => response,
            () = wait_for_close(&mut self.reader) => None,
        };
        let Some(response) = response else { return };
        match response {
            Ok(Some(response)) if response.len() <= shared.limits.frame_bytes_max => {
                self.send_response(HandshakeResponse::Joined(response)).await;
            }
            _ => {
                self.refuse(RefusalCode::NotReady, None, "this node cannot answer now, try again later").await
            }
        }
    }

    async fn handle_hello(
        &mut self,
        purpose: ConnectionPurpose,
        hello: Hello,
        wire_version: u16,
        mut permit: ConnectionPermit,
    ) -> Option<RpcCaller> {
        let rpc_handler = self.shared.rpc_handler.get().cloned();
        let local = self
            .shared
            .local_incarnation()
            .filter(|_| purpose == ConnectionPurpose::Frames || rpc_handler.is_some());
        let Some(local) = local else {
            let reason = "this node is not ready yet: it is starting, stopping or joining";
            self.refuse(RefusalCode::NotReady, None, reason).await;
            return None;
        };
        if let Some((code, kind, reason)) = validate_hello(&local, &hello) {
            self.refuse(code, kind, reason).await;
            return None;
        }
        if !self.shared.authenticates_as(&self.auth, hello.from) {
            let reason = format!("the caller's certificate does not name node {}", hello.from);
            self.refuse(RefusalCode::Unauthenticated, Some(BadInputKind::CertificateRejected), reason).await;
            return None;
        }
        if let Some(address) = self.shared.find_live_duplicate(&local.identity, &hello).await {
            let reason = format!("{} runs already, at {address}, and that process is the member", hello.name);
            self.refuse(RefusalCode::DuplicateNode, None, reason).await;
            return None;
        }
        permit.finish_handshake();
        let Some(rpc_handler) = rpc_handler.filter(|_| purpose == ConnectionPurpose::Rpc) else {
            self.serve_frames(&local, hello, wire_version).await;
            return None;
        };
        let welcomed = self.send_welcome(&local, wire_version).await;
        welcomed.then_some(RpcCaller { peer: hello.from, local, rpc_handler, permit })
    }

    /// Serves the connection on the RPC handler's runtime, so that the handler's disk reads never delay
    /// frames or heartbeats.
    fn spawn_rpc_server(self, caller: RpcCaller) {
        let InboundConnection { shared, reader, writer, auth, .. } = self;
        let RpcCaller { peer, local, rpc_handler, permit } = caller;
        // If the caller sent a request before it received the welcome, close the connection without a
        // response.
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
                reason = shared.wait_until_untrusted(&auth) => reason,
                () = local.cancellation.cancelled() => DisconnectReason::LocalIncarnationChanged,
                () = shared.isolation.wait_until_active() => DisconnectReason::Isolated,
                () = shared.closing.cancelled() => DisconnectReason::ShuttingDown,
            };
            drop(permit);
            tracing::debug!(%peer, "inbound RPC connection closed: {reason}");
        });
    }

    fn report_bad_input(&self, kind: BadInputKind, reason: impl std::fmt::Display) {
        self.shared.report_bad_input(self.remote, kind, reason);
    }

    async fn refuse(&mut self, code: RefusalCode, kind: Option<BadInputKind>, reason: impl Into<String>) {
        let refusal = Refusal::new(code, reason);
        if let Some(kind) = kind {
            self.report_bad_input(kind, &refusal.reason);
        }
        self.send_response(HandshakeResponse::Refused(refusal)).await;
    }

    /// Accepts the caller's hello, and returns whether the write succeeded.
    pub(super) async fn send_welcome(&mut self, local: &LocalIncarnation, wire_version: u16) -> bool {
        let (from, incarnation) = (local.identity.node, local.identity.incarnation);
        let welcome = Welcome { from, incarnation, capabilities: Some(self.shared.limits.capabilities) };
        self.send_response(HandshakeResponse::Welcome { wire_version, welcome }).await
    }

    /// Sends a handshake response and returns whether the write succeeded. Any response other than a welcome
    /// also shuts down the stream.
    async fn send_response(&mut self, response: HandshakeResponse) -> bool {
        let limits = &self.shared.limits;
        let is_final = !matches!(response, HandshakeResponse::Welcome { .. });
        let Ok(bytes) = response.encode(limits.wire_version_min, limits.wire_version_max) else {
            return false;
        };
        debug_assert!(bytes.len() <= limits.frame_bytes_max + HEADER_BYTES);
        let write_timeout = limits.response_write_timeout();
        let written = write_frames(&mut self.writer, &[bytes], &mut BytesMut::new(), write_timeout).await;
        if is_final {
            // A TLS shutdown writes a `close_notify` alert, which blocks if the peer is not reading, so it
            // needs a timeout. An error means that the connection is already closed.
            let _ = timeout(write_timeout, self.writer.shutdown()).await;
        }
        written.is_ok()
    }
}

/// Returns the refusal code, bad-input kind and reason if the hello must be refused.
fn validate_hello(
    local: &LocalIncarnation,
    hello: &Hello,
) -> Option<(RefusalCode, Option<BadInputKind>, String)> {
    let identity = &local.identity;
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
            let reason = format!("this is node {} ({:?})", identity.node, identity.name);
            (RefusalCode::WrongNode, Some(BadInputKind::WrongNode), reason)
        }
    })
}

/// Discards incoming frames until the connection closes or fails.
async fn wait_for_close(reader: &mut FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>) {
    while let Some(Ok(_)) = reader.next().await {}
}
