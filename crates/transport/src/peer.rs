//! One peer as this node sends to it: its address, its queue, and the task that keeps a connection.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use gossip::policy::connections::Connection;
use gossip::policy::outgoing::{Backoff, OutFrame, QueueFull, SendQueue};
use model::{NodeId, WriterId};
use thiserror::Error;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::counters::{increment, increment_by};
use super::dial::{DialError, OutboundConnection, dial};
use super::events::{Direction, DisconnectReason, InboxClosed, TransportEvent};
use super::handshake::ConnectionPurpose;
use super::rpc::RpcClient;
use super::shared::{LocalIncarnation, Shared, lock};
use super::writer;
use crate::handshake::RefusalCode;
use crate::writer::Closer;

/// How often people are told that one peer cannot be reached.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a frame was not taken. The queue is as it was.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SendError {
    /// As many frames or bytes wait for the peer as may.
    #[error("the queue for this peer is full")]
    QueueFull,
    /// Nobody has said where the peer is reached.
    #[error("no address is known for this peer")]
    NoAddress,
    /// The frame is empty or longer than frames may be.
    #[error("a frame must have at least one byte and must not be longer than the limit")]
    InvalidLength,
    /// The transport is stopping.
    #[error("the transport is stopping")]
    ShuttingDown,
}

impl From<QueueFull> for SendError {
    fn from(_: QueueFull) -> Self {
        Self::QueueFull
    }
}

#[derive(Debug)]
pub(super) struct Peer {
    pub id: NodeId,
    pub state: Mutex<PeerState>,
    /// Told when frames, an address or the wish for a connection arrive.
    pub wake: Notify,
    /// Cancelled when the peer is forgotten.
    removed: CancellationToken,
    /// Cancelled when the peer's task has ended.
    task_done: CancellationToken,
}

#[derive(Debug, Default)]
pub(crate) struct PeerState {
    pub queue: SendQueue<Instant>,
    pub rpc_client: RpcClient,
    pub address: String,
    /// The next attempt need not wait: the peer has another address than before, or has connected to this node.
    skip_backoff: bool,
    keep_connected: bool,
    /// Why the last attempt to connect failed; none once one did not.
    last_dial_error: Option<String>,
    connection: Option<(Arc<Closer>, WriterId)>,
}

impl Peer {
    pub(super) fn new(id: NodeId, address: String) -> Peer {
        let state = PeerState { address, ..PeerState::default() };
        let (removed, task_done) = (CancellationToken::new(), CancellationToken::new());
        Peer { id, state: Mutex::new(state), wake: Notify::new(), removed, task_done }
    }

    /// Where to connect from now on. A connection that stands is kept.
    pub(super) fn set_address(&self, address: String) {
        let mut state = lock(&self.state);
        if state.address != address {
            (state.address, state.skip_backoff) = (address, true);
            self.wake.notify_one();
        }
    }

    /// The peer has connected to this node, and says that it is reached here.
    pub(super) fn handle_inbound_connection(&self, address: &str) {
        let mut state = lock(&self.state);
        // Of another address this node is told soon.
        if state.address == address {
            state.skip_backoff = true;
            self.wake.notify_one();
        }
    }

    #[cfg(test)]
    pub(super) fn set_keep_connected(&self, keep_connected: bool) {
        lock(&self.state).keep_connected = keep_connected;
        self.wake.notify_one();
    }

    /// Why no connection can be made, if the last attempt failed.
    pub(super) fn last_dial_error(&self) -> Option<String> {
        lock(&self.state).last_dial_error.clone()
    }

    pub(super) fn push(&self, frame: OutFrame, shared: &Shared) -> Result<(), SendError> {
        let limits = &shared.limits;
        if frame.bytes.is_empty() || frame.bytes.len() > limits.frame_bytes_max {
            return Err(SendError::InvalidLength);
        }
        let capacity = (limits.queue_frames_max, limits.queue_bytes_max);
        lock(&self.state).queue.push(frame, Instant::now(), capacity)?;
        self.wake.notify_one();
        Ok(())
    }

    /// Ends the connection and drops what is queued; frames queued after this go to the next one.
    pub(super) fn close(&self, shared: &Shared, reason: DisconnectReason) {
        let mut state = lock(&self.state);
        let generation = state.queue.generation();
        increment_by(&shared.counters.frames_dropped, state.queue.discard_generation(generation));
        state.rpc_client = RpcClient::default();
        if let Some((closer, _)) = &state.connection {
            closer.close(reason);
        }
    }

    /// The same, if the connection gives way to one that the peer has made.
    pub(super) fn close_if_superseded(&self, shared: &Shared, newer: Connection) {
        let outbound = self.incarnation().map(|(incarnation, _)| Connection { dialed: true, incarnation });
        if let Some(reason) = outbound.and_then(|outbound| outbound.superseded_by(newer)) {
            self.close(shared, reason.into());
        }
    }

    pub(super) fn remove(&self, shared: &Shared) {
        self.removed.cancel();
        self.close(shared, DisconnectReason::ClosedLocally);
    }

    /// Ends when no connection is needed any more: the peer is forgotten, or the transport is
    /// stopping and nothing waits to be sent.
    async fn wait_until_unneeded(&self, shared: &Shared) {
        let stopping = async {
            shared.closing.cancelled().await;
            if self.has_frames() {
                std::future::pending().await
            }
        };
        tokio::select! {
            () = self.removed.cancelled() => {}
            () = stopping => {}
        }
    }

    /// Waits, once the transport is stopping, until all that was queued is sent.
    pub(super) async fn wait_flushed(&self) {
        self.task_done.cancelled().await;
    }

    /// The incarnation that this node's connection is with, and where that is.
    pub(super) fn incarnation(&self) -> Option<(WriterId, String)> {
        let state = lock(&self.state);
        state.connection.as_ref().map(|(_, incarnation)| (*incarnation, state.address.clone()))
    }

    fn needs_connection(&self) -> bool {
        let state = lock(&self.state);
        state.keep_connected || !state.queue.is_empty()
    }

    fn has_frames(&self) -> bool {
        !lock(&self.state).queue.is_empty()
    }
}

/// Keeps a connection to the peer while one is wanted, until the peer is forgotten or all stops.
pub(super) async fn run(peer: Arc<Peer>, shared: Arc<Shared>) {
    let _done_guard = peer.task_done.clone().drop_guard();
    tokio::select! {
        _ = maintain_connection(&peer, &shared) => {}
        () = shared.stop.cancelled() => {}
    }
}

async fn maintain_connection(peer: &Peer, shared: &Shared) -> Result<(), InboxClosed> {
    let mut retry = DialRetry::new(shared);
    while let Some(Some(local)) = peer.removed.run_until_cancelled(wait_until_needed(peer, shared)).await {
        let address = {
            let mut state = lock(&peer.state);
            state.skip_backoff = false;
            state.address.clone()
        };
        let dialing = dial(shared, &local.identity, peer.id, &address, ConnectionPurpose::Frames);
        let attempt = tokio::select! {
            attempt = shared.isolation.run_unless_active(dialing) => attempt.unwrap_or(Err(DialError::Isolated)),
            () = peer.wait_until_unneeded(shared) => break,
        };
        match attempt {
            Ok(connection) => {
                increment(&shared.counters.dialed);
                let connected_at = Instant::now();
                serve(peer, shared, &local, connection).await?;
                retry.backoff.record_disconnect(connected_at.elapsed());
                let mut state = lock(&peer.state);
                // Two processes that take each other for the peer would end each other's connections without a pause.
                state.skip_backoff = state.address != address;
            }
            Err(error) => handle_dial_error(peer, shared, &mut retry, &address, error).await?,
        }
        tokio::select! {
            () = sleep(retry.backoff.next_delay(rand::random_range(0.5..=1.0))) => {}
            () = wait_for_skip_backoff(peer) => {}
            () = peer.wait_until_unneeded(shared) => break,
        }
        // Not where it has come: two members that end each other's connections would hardly pause.
        if lock(&peer.state).address != address {
            retry.backoff.reset();
        }
    }
    Ok(())
}

/// Waits until there is something to connect for; `None` when there never will be again.
async fn wait_until_needed(peer: &Peer, shared: &Shared) -> Option<Arc<LocalIncarnation>> {
    let mut incarnation_watch = shared.local_incarnation.subscribe();
    loop {
        let local = incarnation_watch.borrow_and_update().clone();
        let needs_connection = peer.needs_connection();
        if shared.closing.is_cancelled() {
            return local.filter(|_| peer.has_frames());
        }
        if let (Some(local), true) = (local, needs_connection) {
            return Some(local);
        }
        tokio::select! {
            () = peer.wake.notified() => {}
            changed = incarnation_watch.changed() => changed.ok()?,
            () = shared.closing.cancelled() => {}
        }
    }
}

/// Ends when the peer is known to be there.
async fn wait_for_skip_backoff(peer: &Peer) {
    while !lock(&peer.state).skip_backoff {
        peer.wake.notified().await;
    }
}

async fn handle_dial_error(
    peer: &Peer,
    shared: &Shared,
    retry: &mut DialRetry,
    address: &str,
    error: DialError,
) -> Result<(), InboxClosed> {
    increment(&shared.counters.dial_failures);
    shared.record_tls_failure(&error);
    let not_ready =
        matches!(&error, DialError::Refused { refusal, .. } if refusal.code == RefusalCode::NotReady);
    let should_log = !matches!(error, DialError::Isolated) && retry.should_log();
    if should_log && not_ready {
        // It starts, most often.
        tracing::info!(peer = %peer.id, address, "a peer cannot take a connection yet: {error}");
    } else if should_log {
        tracing::warn!(peer = %peer.id, address, "cannot connect to a peer: {error}");
    } else {
        tracing::debug!(peer = %peer.id, address, "cannot connect to a peer: {error}");
    }
    lock(&peer.state).last_dial_error = Some(error.to_string());
    if let DialError::Refused { refusal, .. } = error {
        retry.backoff.set_to_max();
        shared.send_event(TransportEvent::Refused { peer: peer.id, refusal }).await?;
    }
    let dropped = {
        let mut state = lock(&peer.state);
        let oldest_queued_at = state.queue.oldest_queued_at();
        let overdue = oldest_queued_at.is_some_and(|since| since.elapsed() >= shared.limits.queue_timeout);
        let generation = state.queue.generation();
        if overdue { state.queue.discard_generation(generation) } else { 0 }
    };
    if dropped > 0 {
        increment_by(&shared.counters.frames_dropped, dropped);
        let (direction, reason) = (Direction::Outbound, DisconnectReason::Unreachable);
        shared
            .send_event(TransportEvent::Disconnected { peer: peer.id, incarnation: None, direction, reason })
            .await?;
    }
    Ok(())
}

/// Sends on a connection until it ends, and tells the driver of both.
async fn serve(
    peer: &Peer,
    shared: &Shared,
    local: &LocalIncarnation,
    connection: OutboundConnection,
) -> Result<(), InboxClosed> {
    let incarnation = connection.welcome.incarnation;
    let closer = Arc::new(Closer::new(&local.cancellation));
    let generation = {
        let mut state = lock(&peer.state);
        (state.connection, state.last_dial_error) = (Some((Arc::clone(&closer), incarnation)), None);
        if peer.removed.is_cancelled() {
            closer.close(DisconnectReason::ClosedLocally);
        }
        state.queue.generation()
    };
    shared.inbound_links.close_if_superseded(peer.id, Connection { dialed: true, incarnation });
    let reason = writer::serve(peer, shared, connection, &closer, generation).await;
    let dropped = {
        let mut state = lock(&peer.state);
        state.connection = None;
        state.queue.discard_generation(generation)
    };
    increment_by(&shared.counters.frames_dropped, dropped);
    tracing::debug!(peer = %peer.id, "connection to a peer ended: {reason}");
    shared
        .send_event(TransportEvent::Disconnected {
            peer: peer.id,
            incarnation: Some(incarnation),
            direction: Direction::Outbound,
            reason,
        })
        .await
}

/// The pause before the next attempt, and when people were last told of a failure.
#[derive(Debug)]
struct DialRetry {
    backoff: Backoff,
    last_logged: Option<Instant>,
}

impl DialRetry {
    fn new(shared: &Shared) -> DialRetry {
        let backoff = Backoff::new(shared.limits.backoff_min, shared.limits.backoff_max);
        DialRetry { backoff, last_logged: None }
    }

    fn should_log(&mut self) -> bool {
        let is_due = self.last_logged.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.last_logged = Some(Instant::now());
        }
        is_due
    }
}
