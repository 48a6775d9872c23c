//! Small request-response calls between peers, on dedicated connections.
//!
//! RPCs serve quorum reads, where latency matters, so they avoid handing work to other threads. The client
//! side runs on the requesting task's runtime, and the server handles each request on the task that receives
//! it. Routing the requests through each node's gossip protocol thread would make quorum reads five times
//! slower.
//!
//! RPCs are only an optimization. If no connection exists or a request gets no response, the caller sends the
//! request as an ordinary gossip message instead. Connections are dialed on demand and closed when idle.
//!
//! RPCs are read-only, so their order relative to protocol events does not matter. If the responses show that
//! members hold different data, the gossip protocol merges and repairs that data.

use std::collections::VecDeque;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt};
use model::NodeId;
use storage::Seq;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::codec::FramedRead;

use super::counters::{increment, increment_by};
use super::dial::{FrameReader, OutboundConnection, dial};
use super::events::DisconnectReason;
use super::handshake::ConnectionPurpose;
use super::peer::Peer;
use super::shared::Shared;
use super::stream::{classify_read_error, write_frames};
use crate::counters::BadInputKind;
use crate::stream::{ReadTimeout, codec};
use crate::tls::{DetachedStream, Writer};

const REQUEST_BYTES_MAX: usize = 2 << 10;
const RESPONSE_BYTES_MAX: usize = 64;
/// The maximum number of in-flight requests per peer. The limit is low enough that all responses fit into the
/// socket buffers. The server therefore never blocks on a write, and the two sides cannot deadlock.
const IN_FLIGHT_MAX: usize = 512;
/// The connection is closed if a request waits this long for its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a request has waited this long, the caller receives `RpcReply::Pending`. One timer with this period
/// checks all requests, because a timer per request would cost as much as the request itself.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_millis(15);
/// How long an unfinished dial prevents another dial to the same peer.
const REDIAL_DELAY: Duration = Duration::from_secs(5);

/// The first result of an RPC: either the response, or a notice that the response is late.
#[derive(Debug)]
pub enum RpcReply {
    /// The response has arrived.
    Response(Bytes),
    /// The response has not arrived yet, because the peer is slow, distant or down. If it arrives later, this
    /// receiver yields it.
    Pending(oneshot::Receiver<Bytes>),
}

/// A queued request and the channel for its reply. Dropping the request closes the channel, which signals
/// failure to the caller.
#[derive(Debug)]
pub(super) struct RpcRequest {
    bytes: Bytes,
    reply: oneshot::Sender<RpcReply>,
    /// One of the [`IN_FLIGHT_MAX`] permits, held until the response arrives.
    permit: OwnedSemaphorePermit,
}

/// The handle to a peer's outbound RPC connection. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct RpcClient {
    sender: Option<mpsc::Sender<RpcRequest>>,
    permits: Arc<Semaphore>,
    /// The earliest time for the next dial. Prevents concurrent dials and adds a backoff after a failure.
    next_dial_at: Option<Instant>,
}

impl Default for RpcClient {
    fn default() -> Self {
        Self { sender: None, permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX)), next_dial_at: None }
    }
}

/// The reply channel of an in-flight request. It starts as `Initial`, and becomes `Deferred` once the caller
/// has been sent `RpcReply::Pending`.
enum ReplySender {
    Initial(oneshot::Sender<RpcReply>),
    Deferred(oneshot::Sender<Bytes>),
}

/// Sends a request to a peer, or returns `None` if that is not possible now. Starts to dial if there is no
/// RPC connection.
pub(super) fn send(
    peer: &Arc<Peer>,
    shared: &Arc<Shared>,
    bytes: Bytes,
) -> Option<oneshot::Receiver<RpcReply>> {
    let mut state = peer.state.lock();
    let client = &mut state.rpc_client;
    if let Some(sender) = client.sender.as_ref().filter(|sender| !sender.is_closed()) {
        let permit = Arc::clone(&client.permits).try_acquire_owned().ok()?;
        let (reply, receiver) = oneshot::channel();
        return sender.try_send(RpcRequest { bytes, reply, permit }).is_ok().then_some(receiver);
    }
    let now = Instant::now();
    if client.next_dial_at.is_none_or(|dial_at| dial_at <= now) {
        client.next_dial_at = Some(now + REDIAL_DELAY);
        drop(state);
        shared.spawn_on(&Handle::current(), dial_and_run_client(Arc::clone(peer), Arc::clone(shared)));
    }
    None
}

/// Dials an RPC connection and runs it until it closes. Requests that are still in flight then fail, because
/// their reply channels are dropped.
async fn dial_and_run_client(peer: Arc<Peer>, shared: Arc<Shared>) {
    let Some(local) = shared.local_incarnation() else { return };
    let address = peer.state.lock().address.clone();
    let connection = async {
        match dial(&shared, &local.identity, peer.id, &address, ConnectionPurpose::Rpc).await {
            Ok(OutboundConnection { reader, writer, auth, .. }) => {
                increment(&shared.counters.dialed);
                let (sender, requests) = mpsc::channel(IN_FLIGHT_MAX);
                peer.state.lock().rpc_client = RpcClient { sender: Some(sender), ..RpcClient::default() };
                tokio::select! {
                    reason = run_client(&shared, reader, writer, requests) => reason,
                    reason = shared.wait_until_certificate_rejected(&auth) => reason,
                }
            }
            Err(error) => {
                increment(&shared.counters.dial_failures);
                tracing::debug!(peer = %peer.id, %error, "cannot open an RPC connection");
                peer.state.lock().rpc_client.next_dial_at = Some(Instant::now() + shared.limits.backoff_max);
                DisconnectReason::Unreachable
            }
        }
    };
    let reason = tokio::select! {
        reason = connection => reason,
        () = local.cancellation.cancelled() => DisconnectReason::LocalIncarnationChanged,
        () = shared.isolation.wait_until_isolated() => DisconnectReason::Isolated,
        () = shared.shutdown_started.cancelled() => DisconnectReason::ShuttingDown,
    };
    tracing::debug!(peer = %peer.id, "outbound RPC connection closed: {reason}");
}

/// Writes requests as they are queued and matches responses to them in FIFO order.
async fn run_client(
    shared: &Shared,
    mut reader: FrameReader,
    mut writer: Writer,
    mut requests: mpsc::Receiver<RpcRequest>,
) -> DisconnectReason {
    reader.decoder_mut().set_max_frame_length(RESPONSE_BYTES_MAX);
    // Each entry holds the time at which a request was sent, its reply channel and its permit.
    let mut in_flight: VecDeque<(Instant, ReplySender, OwnedSemaphorePermit)> = VecDeque::new();
    let (mut batch, mut buffer) = (Vec::new(), BytesMut::new());
    let mut slow_request_timer = pin!(sleep(SLOW_REQUEST_THRESHOLD));
    let mut timer_armed = false;
    loop {
        tokio::select! {
            count = requests.recv_many(&mut batch, IN_FLIGHT_MAX) => {
                if count == 0 {
                    return DisconnectReason::ClosedLocally;
                }
                let now = Instant::now();
                let frames: Vec<Bytes> = batch.drain(..).map(|RpcRequest { bytes, reply, permit }| {
                    in_flight.push_back((now, ReplySender::Initial(reply), permit));
                    bytes
                }).collect();
                // The write timeout is short, because callers can fall back to gossip messages if the
                // connection is congested.
                if write_frames(&mut writer, &frames, &mut buffer, SLOW_REQUEST_THRESHOLD).await.is_err() {
                    return DisconnectReason::WriteTimeout;
                }
                increment_by(&shared.counters.frames_out, frames.len());
                increment_by(&shared.counters.bytes_out, frames.iter().map(Bytes::len).sum());
                if !timer_armed {
                    slow_request_timer.as_mut().reset(now + SLOW_REQUEST_THRESHOLD);
                    timer_armed = true;
                }
            }
            response = reader.next() => match (response, in_flight.pop_front()) {
                (Some(Ok(response)), Some((_, reply_sender, _permit))) => reply_sender.complete(response.freeze()),
                (Some(Ok(_)), None) => return DisconnectReason::BadInput,
                // This includes the idle timeout, which closes an unused connection.
                (Some(Err(error)), _) => return classify_read_error(&error).0,
                (None, _) => return DisconnectReason::ClosedByPeer,
            },
            () = &mut slow_request_timer, if timer_armed => {
                let now = Instant::now();
                if in_flight.front().is_some_and(|(sent_at, ..)| now - *sent_at >= RESPONSE_TIMEOUT) {
                    return DisconnectReason::IdleTimeout;
                }
                let overdue = in_flight.iter_mut().take_while(|(sent_at, ..)| now - *sent_at >= SLOW_REQUEST_THRESHOLD);
                overdue.for_each(|(_, reply_sender, _)| reply_sender.defer());
                timer_armed = !in_flight.is_empty();
                slow_request_timer.as_mut().reset(now + SLOW_REQUEST_THRESHOLD);
            }
        }
    }
}

impl ReplySender {
    /// Delivers the response, unless the caller has dropped its receiver.
    fn complete(self, response: Bytes) {
        match self {
            Self::Initial(reply) => drop(reply.send(RpcReply::Response(response))),
            Self::Deferred(reply) => drop(reply.send(response)),
        }
    }

    /// Sends `RpcReply::Pending` to the caller. Only the first call has an effect.
    fn defer(&mut self) {
        if let Self::Initial(_) = self {
            let (sender, receiver) = oneshot::channel();
            if let Self::Initial(reply) = std::mem::replace(self, Self::Deferred(sender)) {
                drop(reply.send(RpcReply::Pending(receiver)));
            }
        }
    }
}

/// The maximum number of queued responses per connection. A response may depend on recent writes to the
/// store, and stays queued until those writes are durable.
const QUEUED_RESPONSES_MAX: usize = 256;

pub(crate) type HandlerFn = dyn Fn(NodeId, &[u8]) -> Option<(Bytes, Seq)> + Send + Sync;

/// The function that handles peers' RPC requests, and the runtime on which it runs.
#[derive(Clone)]
pub struct RpcHandler {
    handler_fn: Arc<HandlerFn>,
    runtime: Handle,
}

impl RpcHandler {
    /// Creates a handler that runs `handler_fn` on the current runtime. `handler_fn` may read from disk.
    ///
    /// `handler_fn` receives the requesting peer's node ID and the request. It returns a response of 1 to 64
    /// bytes and a sequence number. The response is sent once all store writes up to that number are durable.
    ///
    /// `handler_fn` returns `None` to close the connection, for example if the peer is not a member or the
    /// request is malformed.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn new(handler_fn: impl Fn(NodeId, &[u8]) -> Option<(Bytes, Seq)> + Send + Sync + 'static) -> Self {
        Self { handler_fn: Arc::new(handler_fn), runtime: Handle::current() }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

impl fmt::Debug for RpcHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RpcHandler")
    }
}

/// Handles a peer's requests in order until the connection closes. Must run on the handler's runtime.
pub(super) async fn serve(
    shared: &Shared,
    handler: &RpcHandler,
    peer: NodeId,
    stream: DetachedStream,
) -> DisconnectReason {
    let Ok((reader, mut writer)) = stream.attach() else { return DisconnectReason::ConnectionError };
    // The server's idle timeout is twice the client's, so that the client closes an idle connection first.
    let idle_timeout = shared.limits.idle_timeout * 2;
    let mut requests = FramedRead::new(ReadTimeout::new(reader, idle_timeout), codec(REQUEST_BYTES_MAX));
    let mut queued_responses: VecDeque<(Bytes, Seq)> = VecDeque::new();
    let mut buffer = BytesMut::new();
    loop {
        let first_required_seq = queued_responses.front().map(|(_, required_seq)| *required_seq);
        tokio::select! {
            // Read all available requests first, so that their responses are written in one batch.
            biased;
            request = requests.next(), if queued_responses.len() < QUEUED_RESPONSES_MAX => match request {
                None => return DisconnectReason::ClosedByPeer,
                Some(Err(error)) => return classify_read_error(&error).0,
                Some(Ok(request)) => {
                    increment(&shared.counters.frames_in);
                    increment_by(&shared.counters.bytes_in, request.len());
                    match (handler.handler_fn)(peer, &request) {
                        Some(response) if response.0.len() <= RESPONSE_BYTES_MAX => queued_responses.push_back(response),
                        _ => {
                            shared.counters.record_bad_input(BadInputKind::InvalidFrame);
                            return DisconnectReason::BadInput;
                        }
                    }
                }
            },
            result = shared.durability_gate.wait_durable(first_required_seq.unwrap_or_default()), if first_required_seq.is_some() => {
                if result.is_err() {
                    return DisconnectReason::NotDurable;
                }
                let responses = take_durable_responses(shared, &mut queued_responses, first_required_seq.unwrap_or_default());
                let write_timeout = shared.limits.response_write_timeout();
                if write_frames(&mut writer, &responses, &mut buffer, write_timeout).await.is_err() {
                    return DisconnectReason::ConnectionError;
                }
                increment_by(&shared.counters.frames_out, responses.len());
                increment_by(&shared.counters.bytes_out, responses.iter().map(Bytes::len).sum());
            }
        }
    }
}

/// Removes and returns the responses at the front of the queue whose store writes are already durable. Never
/// waits. The caller guarantees that all writes up to `durable_seq` are durable.
fn take_durable_responses(
    shared: &Shared,
    queued_responses: &mut VecDeque<(Bytes, Seq)>,
    mut durable_seq: Seq,
) -> Vec<Bytes> {
    let mut responses = Vec::new();
    while let Some(next_required_seq) = queued_responses.front().map(|(_, required_seq)| *required_seq) {
        if next_required_seq > durable_seq
            && !matches!(shared.durability_gate.wait_durable(next_required_seq).now_or_never(), Some(Ok(())))
        {
            break;
        }
        durable_seq = durable_seq.max(next_required_seq);
        responses.extend(queued_responses.pop_front().map(|(response, _)| response));
    }
    responses
}
