//! Accepts inbound connections, performs their handshakes and forwards their frames to the driver.
//!
//! The number of connections is limited in total, and per IP address during the handshake. Each peer has at
//! most one inbound frame connection, called its *link*.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use gossip::policy::connections::Connection;
use model::{NodeId, WriterId};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};
use tokio_util::sync::CancellationToken;

use crate::counters::{BadInputKind, increment, increment_by};
use crate::datagrams::canonical_address;
use crate::events::{Direction, DisconnectReason, InboxClosed, JoinReply, TransportEvent};
use crate::handshake::{
    ConnectionPurpose, FirstFrame, HEADER_BYTES, HandshakeRequest, HandshakeResponse, Hello, Refusal,
    RefusalCode, Welcome,
};
use crate::rpc::{self, RpcHandler};
use crate::shared::{LocalIncarnation, Shared, lock};
use crate::stream::{
    FrameProgress, ReadOutcome, ReadTimeout, classify_read_error, codec, write_frames, write_keepalive,
};
use crate::tls::{DetachedStream, PeerAuth, PeerStream, Reader, TLS_FIRST_BYTE, TlsError, Writer, accept};
use crate::writer::Closer;

struct InboundConnection {
    shared: Arc<Shared>,
    remote: SocketAddr,
    reader: FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>,
    writer: Writer,
    auth: PeerAuth,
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

    /// Registers the connection as the peer's link and receives frames until it closes.
    async fn serve_frames(&mut self, local: &LocalIncarnation, hello: Hello, wire_version: u16) {
        let shared = Arc::clone(&self.shared);
        let closer = Closer::new(&local.cancellation);
        let (link, previous) = shared.inbound_links.register(&hello, self.remote, closer);
        let _guard = shared.inbound_links.unregister_on_drop(&link);
        if let Some(peer) = shared.peer(hello.from) {
            peer.handle_inbound_connection(&link.address);
            peer.close_if_superseded(&shared, link.connection());
        }
        if let Some(previous) = previous {
            previous.wait_finished().await;
        }
        if link.closer.is_closed() {
            // An even newer connection from this peer has replaced this one during the wait.
            return;
        }
        // An error means that the driver has exited, so the transport is about to stop as well.
        let _ = self.run_link(&link, local, hello, wire_version).await;
    }

    /// Sends the welcome, receives frames until the connection closes, and then sends `Disconnected` to the
    /// driver.
    async fn run_link(
        &mut self,
        link: &InboundLink,
        local: &LocalIncarnation,
        hello: Hello,
        wire_version: u16,
    ) -> Result<(), InboxClosed> {
        if !self.send_welcome(local, wire_version).await {
            return Ok(());
        }
        increment(&self.shared.counters.accepted);
        let (peer, incarnation, remote) = (hello.from, hello.incarnation, self.remote);
        let capabilities = self.shared.limits.negotiate_capabilities(hello.capabilities, wire_version);
        let (name, contact) = (hello.name, hello.contact);
        let accepted_event =
            TransportEvent::Accepted { peer, incarnation, name, contact, capabilities, remote };
        let reason = self.receive(link, accepted_event).await;
        tracing::debug!(%peer, %remote, "a peer's connection ended: {reason}");
        self.shared
            .send_event(TransportEvent::Disconnected {
                peer,
                incarnation: Some(incarnation),
                direction: Direction::Inbound,
                reason,
            })
            .await
    }

    /// Sends `accepted_event` and then each received frame to the driver, until the connection closes.
    async fn receive(&mut self, link: &InboundLink, accepted_event: TransportEvent) -> DisconnectReason {
        let InboundConnection { shared, remote, reader, writer, auth } = self;
        reader.decoder_mut().set_max_frame_length(shared.limits.frame_bytes_max);
        let receiving = async {
            match shared.send_event(accepted_event).await {
                Ok(()) => read_frames(reader, shared, *remote, link).await,
                Err(InboxClosed) => DisconnectReason::ShuttingDown,
            }
        };
        let serving = async {
            tokio::select! {
                reason = receiving => reason,
                reason = send_keepalives(writer, shared) => reason,
                reason = link.closer.closed() => reason,
                reason = shared.wait_until_untrusted(auth) => reason,
                () = shared.closing.cancelled() => DisconnectReason::ShuttingDown,
            }
        };
        shared.isolation.run_unless_active(serving).await.unwrap_or(DisconnectReason::Isolated)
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
    async fn send_welcome(&mut self, local: &LocalIncarnation, wire_version: u16) -> bool {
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
    if hello.cluster != identity.cluster {
        let reason = format!(
            "node {:?} belongs to cluster {}, but this node belongs to cluster {}",
            hello.name, hello.cluster, identity.cluster
        );
        return Some((RefusalCode::WrongCluster, Some(BadInputKind::WrongCluster), reason));
    }
    if hello.from == identity.node {
        return Some((RefusalCode::SelfConnection, None, "the node has connected to itself".to_owned()));
    }
    if hello.to.is_some_and(|to| to != identity.node) {
        let reason = format!("this is node {} ({:?})", identity.node, identity.name);
        return Some((RefusalCode::WrongNode, Some(BadInputKind::WrongNode), reason));
    }
    None
}

/// Discards incoming frames until the connection closes or fails.
async fn wait_for_close(reader: &mut FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>) {
    while let Some(Ok(_)) = reader.next().await {}
}

async fn read_frames(
    reader: &mut FramedRead<ReadTimeout<Reader>, LengthDelimitedCodec>,
    shared: &Shared,
    remote: SocketAddr,
    link: &InboundLink,
) -> DisconnectReason {
    let mut progress = FrameProgress::default();
    loop {
        let frame = match progress.next(reader).await {
            ReadOutcome::Frame(frame) => frame,
            ReadOutcome::Partial(bytes) => {
                match shared.send_event(TransportEvent::PartialFrame { peer: link.peer, bytes }).await {
                    Ok(()) => continue,
                    Err(InboxClosed) => return DisconnectReason::ShuttingDown,
                }
            }
        };
        let frame = match frame {
            None => return DisconnectReason::ClosedByPeer,
            Some(Ok(frame)) if frame.is_empty() => continue,
            Some(Ok(frame)) => frame.freeze(),
            Some(Err(error)) => {
                let (reason, kind) = classify_read_error(&error);
                if let Some(kind) = kind {
                    shared.report_bad_input(remote, kind, format!("from node {}: {error}", link.peer));
                }
                return reason;
            }
        };
        increment(&shared.counters.frames_in);
        increment_by(&shared.counters.bytes_in, frame.len());
        if let Err(InboxClosed) = shared.event_sender.send_frame(link.peer, link.incarnation, frame).await {
            return DisconnectReason::ShuttingDown;
        }
    }
}

/// Sends a keepalive at every `keepalive_interval` until a write fails.
async fn send_keepalives(writer: &mut Writer, shared: &Shared) -> DisconnectReason {
    loop {
        sleep(shared.limits.keepalive_interval).await;
        if write_keepalive(writer, shared.limits.write_timeout).await.is_err() {
            return DisconnectReason::ConnectionError;
        }
    }
}

/// The pause after an accept error, so that running out of file descriptors does not cause a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts connections until shutdown begins.
pub(super) async fn run(listener: TcpListener, shared: Arc<Shared>) {
    let limiter = ConnectionLimiter::new(&shared);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shared.closing.cancelled() => return,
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
            continue;
        }
        match limiter.try_acquire(remote.ip()) {
            Some(permit) => {
                shared.spawn(serve(Arc::clone(&shared), stream, remote, permit));
            }
            None => refuse_over_limit(&shared, stream, remote),
        }
    }
}

/// Refuses a connection that exceeds a connection limit, without blocking the accept loop.
fn refuse_over_limit(shared: &Shared, stream: TcpStream, remote: SocketAddr) {
    shared.report_bad_input(remote, BadInputKind::TooMany, "too many connections");
    if shared.keys().is_some() {
        // A TLS client could not read a plaintext refusal, so just close the connection.
        return;
    }
    let refusal = Refusal::new(RefusalCode::TooManyConnections, "too many connections, try again later");
    let limits = &shared.limits;
    let Ok(encoded) =
        HandshakeResponse::Refused(refusal).encode(limits.wire_version_min, limits.wire_version_max)
    else {
        return;
    };
    let mut framed = Vec::with_capacity(encoded.len() + 4);
    framed.put_u32(u32::try_from(encoded.len()).unwrap_or(0));
    framed.put_slice(&encoded);
    if let Ok(mut stream) = stream.into_std() {
        // The write is best effort. If it fails, the caller still sees the connection close.
        let _ = stream.write(&framed);
    }
}

/// Limits the total number of inbound connections, and the number of unfinished handshakes per IP address.
#[derive(Debug)]
struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    handshakes: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    handshakes_per_address_max: usize,
}

/// A permit for one inbound connection, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    handshake_slot: Option<HandshakeSlot>,
}

#[derive(Debug)]
struct HandshakeSlot {
    address: IpAddr,
    counts: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

impl ConnectionLimiter {
    fn new(shared: &Shared) -> ConnectionLimiter {
        ConnectionLimiter {
            permits: Arc::new(Semaphore::new(shared.limits.inbound_connections_max)),
            handshakes: Arc::default(),
            handshakes_per_address_max: shared.limits.handshakes_per_address_max,
        }
    }

    fn try_acquire(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        let mut counts = lock(&self.handshakes);
        let count = counts.entry(address).or_insert(0);
        if *count >= self.handshakes_per_address_max {
            return None;
        }
        *count += 1;
        let slot = HandshakeSlot { address, counts: Arc::clone(&self.handshakes) };
        Some(ConnectionPermit { _permit: permit, handshake_slot: Some(slot) })
    }
}

impl ConnectionPermit {
    /// Releases the per-address handshake slot once the peer has identified itself.
    fn finish_handshake(&mut self) {
        self.handshake_slot = None;
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        let mut counts = lock(&self.counts);
        if let Some(count) = counts.get_mut(&self.address) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// The current inbound frame connection of each peer.
#[derive(Debug, Default)]
pub(super) struct InboundLinks {
    by_peer: Mutex<BTreeMap<NodeId, Arc<InboundLink>>>,
}

/// An inbound frame connection.
#[derive(Debug)]
pub(super) struct InboundLink {
    pub peer: NodeId,
    pub incarnation: WriterId,
    pub remote: SocketAddr,
    /// The gossip address that the peer advertised in its hello.
    pub address: String,
    pub closer: Closer,
    /// Cancelled after this connection's `Disconnected` event has been sent to the driver.
    finished: CancellationToken,
}

impl InboundLinks {
    /// Registers a connection as its peer's current link and closes the previous link, if any. Returns the
    /// new link and the previous one.
    ///
    /// The caller must await [`InboundLink::wait_finished`] on the previous link before it reports the new
    /// one to the driver, so that frames from the two connections never interleave.
    pub(super) fn register(
        &self,
        hello: &Hello,
        remote: SocketAddr,
        closer: Closer,
    ) -> (Arc<InboundLink>, Option<Arc<InboundLink>>) {
        let (peer, incarnation, address) = (hello.from, hello.incarnation, hello.contact.gossip.clone());
        let link = Arc::new(InboundLink {
            peer,
            incarnation,
            remote,
            address,
            closer,
            finished: CancellationToken::new(),
        });
        let previous = lock(&self.by_peer).insert(peer, Arc::clone(&link));
        if let Some(previous) = &previous {
            previous.close_if_superseded(link.connection());
        }
        (link, previous)
    }

    /// Returns a guard that unregisters `link` when dropped.
    pub(super) fn unregister_on_drop<'a>(&'a self, link: &'a Arc<InboundLink>) -> LinkGuard<'a> {
        LinkGuard { links: self, link }
    }

    /// Returns the source address of the peer's link.
    pub(super) fn remote(&self, peer: NodeId) -> Option<SocketAddr> {
        lock(&self.by_peer).get(&peer).map(|link| link.remote)
    }

    /// Returns the incarnation and advertised address of the peer's link.
    pub(super) fn incarnation(&self, peer: NodeId) -> Option<(WriterId, String)> {
        lock(&self.by_peer).get(&peer).map(|link| (link.incarnation, link.address.clone()))
    }

    pub(super) fn close(&self, peer: NodeId, reason: DisconnectReason) {
        if let Some(link) = lock(&self.by_peer).get(&peer) {
            link.closer.close(reason);
        }
    }

    pub(super) fn close_all(&self, reason: DisconnectReason) {
        lock(&self.by_peer).values().for_each(|link| link.closer.close(reason));
    }

    /// Closes the peer's link if `newer` supersedes it.
    pub(super) fn close_if_superseded(&self, peer: NodeId, newer: Connection) {
        if let Some(link) = lock(&self.by_peer).get(&peer) {
            link.close_if_superseded(newer);
        }
    }
}

/// Unregisters a link when dropped, and lets the link that replaces it start delivering frames.
#[derive(Debug)]
pub(crate) struct LinkGuard<'a> {
    links: &'a InboundLinks,
    link: &'a Arc<InboundLink>,
}

impl Drop for LinkGuard<'_> {
    fn drop(&mut self) {
        let mut links = lock(&self.links.by_peer);
        if links.get(&self.link.peer).is_some_and(|current| Arc::ptr_eq(current, self.link)) {
            links.remove(&self.link.peer);
        }
        self.link.finished.cancel();
    }
}

impl InboundLink {
    pub(super) fn connection(&self) -> Connection {
        Connection { dialed: false, incarnation: self.incarnation }
    }

    fn close_if_superseded(&self, newer: Connection) {
        if let Some(reason) = self.connection().superseded_by(newer) {
            self.closer.close(reason.into());
        }
    }

    /// Waits until this connection's `Disconnected` event has been sent to the driver.
    pub(super) async fn wait_finished(&self) {
        self.finished.cancelled().await;
    }
}
