//! Questions to a peer, each with one short answer, on a connection for them alone.
//!
//! A client waits for each of them, so no other thread is woken on the way: this connection lives on the runtime of whoever asks,
//! and is answered where the question comes in. Whoever finds none has it made, and asks in another way; it ends where
//! nothing was asked for a while. Nothing rests on it: a question that is not answered is asked by a frame.
//!
//! By way of both protocols' threads a read of several members took five times as long. A question needs no place in the order of
//! the protocol's events, since it changes nothing. If members do not hold the same, the protocol merges and repairs that.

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
use super::shared::{Shared, lock};
use super::stream::{classify_read_error, write_frames};
use crate::counters::BadInputKind;
use crate::stream::{ReadTimeout, codec};
use crate::tls::{DetachedStream, Writer};

/// The longest question and the longest answer, in bytes.
const REQUEST_BYTES_MAX: usize = 2 << 10;
const RESPONSE_BYTES_MAX: usize = 64;
/// Questions that may wait for one peer. Their answers fit into what a connection holds by itself, so that neither side can
/// keep the other from reading.
const IN_FLIGHT_MAX: usize = 512;
/// A connection on which a question has waited for so long is given up.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// This often whoever waits is told so. One timer for all: one for each question would cost as much as its answer.
const POLL_INTERVAL: Duration = Duration::from_millis(15);
/// How long making a connection may take before another one is tried.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// What has come of a question within some milliseconds.
#[derive(Debug)]
pub enum RpcReply {
    /// The answer.
    Response(Bytes),
    /// Nothing yet: the way is long, or nobody answers. The answer would come here.
    Pending(oneshot::Receiver<Bytes>),
}

/// Something asked, and where the answer goes. Dropped, it says that there is none.
#[derive(Debug)]
pub(super) struct RpcRequest {
    bytes: Bytes,
    reply: oneshot::Sender<RpcReply>,
    /// One of [`IN_FLIGHT_MAX`], until it is answered.
    permit: OwnedSemaphorePermit,
}

/// The way to one peer's connection for questions. Dropping it ends that.
#[derive(Debug)]
pub(super) struct RpcClient {
    sender: Option<mpsc::Sender<RpcRequest>>,
    permits: Arc<Semaphore>,
    /// While a connection is made, and for a while after that has failed, no other one is.
    next_dial_at: Option<Instant>,
}

impl Default for RpcClient {
    fn default() -> Self {
        Self { sender: None, permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX)), next_dial_at: None }
    }
}

/// Who waits for an answer.
enum Waiter {
    Initial(oneshot::Sender<RpcReply>),
    Deferred(oneshot::Sender<Bytes>),
}

/// Asks a peer. None: it cannot be asked now; where there is no connection for it, one is made.
pub(super) fn send(
    peer: &Arc<Peer>,
    shared: &Arc<Shared>,
    bytes: Bytes,
) -> Option<oneshot::Receiver<RpcReply>> {
    let mut state = lock(&peer.state);
    let client = &mut state.rpc_client;
    if let Some(sender) = client.sender.as_ref().filter(|sender| !sender.is_closed()) {
        let permit = Arc::clone(&client.permits).try_acquire_owned().ok()?;
        let (reply, receiver) = oneshot::channel();
        return sender.try_send(RpcRequest { bytes, reply, permit }).is_ok().then_some(receiver);
    }
    let now = Instant::now();
    if client.next_dial_at.is_none_or(|dial_at| dial_at <= now) {
        client.next_dial_at = Some(now + DIAL_TIMEOUT);
        drop(state);
        shared.spawn_on(&Handle::current(), run(Arc::clone(peer), Arc::clone(shared)));
    }
    None
}

/// Makes the connection and keeps it until it ends in any way; whoever waits then is told by that.
async fn run(peer: Arc<Peer>, shared: Arc<Shared>) {
    let Some(local) = shared.local_incarnation() else { return };
    let address = lock(&peer.state).address.clone();
    let connection = async {
        match dial(&shared, &local.identity, peer.id, &address, ConnectionPurpose::Rpc).await {
            Ok(OutboundConnection { reader, writer, auth, .. }) => {
                increment(&shared.counters.dialed);
                let (sender, requests) = mpsc::channel(IN_FLIGHT_MAX);
                lock(&peer.state).rpc_client = RpcClient { sender: Some(sender), ..RpcClient::default() };
                tokio::select! {
                    reason = run_client(&shared, reader, writer, requests) => reason,
                    reason = shared.wait_until_untrusted(&auth) => reason,
                }
            }
            Err(error) => {
                increment(&shared.counters.dial_failures);
                tracing::debug!(peer = %peer.id, %error, "cannot connect to ask a peer");
                lock(&peer.state).rpc_client.next_dial_at = Some(Instant::now() + shared.limits.backoff_max);
                DisconnectReason::Unreachable
            }
        }
    };
    let reason = tokio::select! {
        reason = connection => reason,
        () = local.cancellation.cancelled() => DisconnectReason::LocalIncarnationChanged,
        () = shared.isolation.wait_until_active() => DisconnectReason::Isolated,
        () = shared.closing.cancelled() => DisconnectReason::ShuttingDown,
    };
    tracing::debug!(peer = %peer.id, "questions to a peer ended: {reason}");
}

/// Writes questions as they come and gives each the answer that is next: they come in order.
async fn run_client(
    shared: &Shared,
    mut reader: FrameReader,
    mut writer: Writer,
    mut requests: mpsc::Receiver<RpcRequest>,
) -> DisconnectReason {
    reader.decoder_mut().set_max_frame_length(RESPONSE_BYTES_MAX);
    let mut in_flight: VecDeque<(Instant, Waiter, OwnedSemaphorePermit)> = VecDeque::new();
    let (mut batch, mut buffer) = (Vec::new(), BytesMut::new());
    let mut poll_timer = pin!(sleep(POLL_INTERVAL));
    let mut timer_armed = false;
    loop {
        tokio::select! {
            count = requests.recv_many(&mut batch, IN_FLIGHT_MAX) => {
                if count == 0 {
                    return DisconnectReason::ClosedLocally;
                }
                let now = Instant::now();
                let frames: Vec<Bytes> = batch.drain(..).map(|RpcRequest { bytes, reply, permit }| {
                    in_flight.push_back((now, Waiter::Initial(reply), permit));
                    bytes
                }).collect();
                // What a connection cannot take at once is asked in another way.
                if write_frames(&mut writer, &frames, &mut buffer, POLL_INTERVAL).await.is_err() {
                    return DisconnectReason::WriteTimeout;
                }
                increment_by(&shared.counters.frames_out, frames.len());
                increment_by(&shared.counters.bytes_out, frames.iter().map(Bytes::len).sum());
                if !timer_armed {
                    poll_timer.as_mut().reset(now + POLL_INTERVAL);
                    timer_armed = true;
                }
            }
            response = reader.next() => match (response, in_flight.pop_front()) {
                (Some(Ok(response)), Some((_, waiter, _permit))) => waiter.complete(response.freeze()),
                (Some(Ok(_)), None) => return DisconnectReason::BadInput,
                // Nothing was asked for a while.
                (Some(Err(error)), _) => return classify_read_error(&error).0,
                (None, _) => return DisconnectReason::ClosedByPeer,
            },
            () = &mut poll_timer, if timer_armed => {
                let now = Instant::now();
                if in_flight.front().is_some_and(|(sent_at, ..)| now - *sent_at >= RESPONSE_TIMEOUT) {
                    return DisconnectReason::IdleTimeout;
                }
                let overdue = in_flight.iter_mut().take_while(|(sent_at, ..)| now - *sent_at >= POLL_INTERVAL);
                overdue.for_each(|(_, waiter, _)| waiter.defer());
                timer_armed = !in_flight.is_empty();
                poll_timer.as_mut().reset(now + POLL_INTERVAL);
            }
        }
    }
}

impl Waiter {
    /// Whoever asked may have gone away.
    fn complete(self, response: Bytes) {
        match self {
            Self::Initial(reply) => drop(reply.send(RpcReply::Response(response))),
            Self::Deferred(reply) => drop(reply.send(response)),
        }
    }

    /// Says to whoever waits that there is no answer yet, once.
    fn defer(&mut self) {
        if let Self::Initial(_) = self {
            let (sender, receiver) = oneshot::channel();
            if let Self::Initial(reply) = std::mem::replace(self, Self::Deferred(sender)) {
                drop(reply.send(RpcReply::Pending(receiver)));
            }
        }
    }
}

// Answering what peers ask, each question where it comes in.

/// Answers of one connection that may wait until what they tell of is durable.
const PENDING_RESPONSES_MAX: usize = 256;

pub(crate) type HandlerFn = dyn Fn(NodeId, &[u8]) -> Option<(Bytes, Seq)> + Send + Sync;

/// What answers peers' questions, and on which runtime.
#[derive(Clone)]
pub struct RpcHandler {
    handler_fn: Arc<HandlerFn>,
    runtime: Handle,
}

impl RpcHandler {
    /// Of a function that is told who asks, and what; it gives the answer, 1 to 64 bytes, and the write that must be durable
    /// before that may leave. None ends the connection: whoever asks is no member, or asks what cannot be read. It runs on
    /// the runtime from which this is called, and may read from a disk there.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn new(handler_fn: impl Fn(NodeId, &[u8]) -> Option<(Bytes, Seq)> + Send + Sync + 'static) -> Self {
        Self { handler_fn: Arc::new(handler_fn), runtime: Handle::current() }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

impl fmt::Debug for RpcHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Answerer")
    }
}

/// Answers a peer's questions, in order, until the connection ends. To be run on the answerer's runtime.
pub(super) async fn serve(
    shared: &Shared,
    handler: &RpcHandler,
    peer: NodeId,
    stream: DetachedStream,
) -> DisconnectReason {
    let Ok((reader, mut writer)) = stream.attach() else { return DisconnectReason::ConnectionError };
    // The asker ends it before, where it has nothing to ask.
    let idle_timeout = shared.limits.idle_timeout * 2;
    let mut requests = FramedRead::new(ReadTimeout::new(reader, idle_timeout), codec(REQUEST_BYTES_MAX));
    let mut pending: VecDeque<(Bytes, Seq)> = VecDeque::new();
    let mut buffer = BytesMut::new();
    loop {
        let first_required_seq = pending.front().map(|(_, required_seq)| *required_seq);
        tokio::select! {
            // What has come already is answered together.
            biased;
            request = requests.next(), if pending.len() < PENDING_RESPONSES_MAX => match request {
                None => return DisconnectReason::ClosedByPeer,
                Some(Err(error)) => return classify_read_error(&error).0,
                Some(Ok(request)) => {
                    increment(&shared.counters.frames_in);
                    increment_by(&shared.counters.bytes_in, request.len());
                    match (handler.handler_fn)(peer, &request) {
                        Some(response) if response.0.len() <= RESPONSE_BYTES_MAX => pending.push_back(response),
                        _ => {
                            shared.counters.record_bad_input(BadInputKind::InvalidFrame);
                            return DisconnectReason::BadInput;
                        }
                    }
                }
            },
            result = shared.gate.wait_durable(first_required_seq.unwrap_or_default()), if first_required_seq.is_some() => {
                if result.is_err() {
                    return DisconnectReason::NotDurable;
                }
                let responses = take_durable_responses(shared, &mut pending, first_required_seq.unwrap_or_default());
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

/// The answers that may leave now, the first of which is known to.
fn take_durable_responses(
    shared: &Shared,
    pending: &mut VecDeque<(Bytes, Seq)>,
    mut durable_seq: Seq,
) -> Vec<Bytes> {
    let mut responses = Vec::new();
    while let Some(next_required_seq) = pending.front().map(|(_, required_seq)| *required_seq) {
        if next_required_seq > durable_seq
            && !matches!(shared.gate.wait_durable(next_required_seq).now_or_never(), Some(Ok(())))
        {
            break;
        }
        durable_seq = durable_seq.max(next_required_seq);
        responses.extend(pending.pop_front().map(|(response, _)| response));
    }
    responses
}
