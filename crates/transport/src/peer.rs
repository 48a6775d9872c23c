//! The outbound state for one peer: its address, its queue of frames (protocol messages), and the task that
//! dials and redials it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gossip::backoff::Backoff;
use gossip::policy::connections::Connection;
use gossip::policy::outgoing::{OutFrame, QueueFull, SendQueue};
use model::{NodeId, WriterId};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::counters::{increment, increment_by};
use super::dial::{DialError, OutboundConnection, dial};
use super::events::{Direction, DisconnectReason, InboxClosed, TransportEvent};
use super::handshake::ConnectionPurpose;
use super::rpc::RpcClient;
use super::shared::{LocalIncarnation, Shared};
use super::writer;
use crate::closer::Closer;
use crate::refusal::RefusalCode;

/// The minimum interval between logged dial failures for one peer.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a frame was not queued. The queue is unchanged.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SendError {
    /// The peer's queue has reached its frame or byte limit.
    #[error("the queue for this peer is full")]
    QueueFull,
    /// The peer's address has not been set.
    #[error("no address is known for this peer")]
    NoAddress,
    /// The frame is empty or exceeds the maximum frame length.
    #[error("the frame is empty or exceeds the maximum frame length")]
    InvalidLength,
    /// The transport is shutting down.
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
    /// Wakes the peer's task when a frame is queued, or when `address`, `skip_backoff` or `keep_connected`
    /// changes.
    pub wake: Notify,
    /// Cancelled when the peer is removed.
    removed: CancellationToken,
    /// Whether the peer's task has been spawned. A member of a large cluster never dials most of its peers.
    has_task: AtomicBool,
    /// Cancelled when the peer's task has exited.
    task_done: CancellationToken,
}

#[derive(Debug, Default)]
pub(crate) struct PeerState {
    pub queue: SendQueue<Instant>,
    pub rpc_client: RpcClient,
    pub address: String,
    /// Whether to redial without backoff. Set when the peer's address changes or the peer connects to this
    /// node.
    skip_backoff: bool,
    /// Whether to dial once even if no frames are queued, because the peer has just connected to this node.
    dial_back: bool,
    /// Whether to dial the peer even if no frames are queued. Only tests set this.
    keep_connected: bool,
    /// The error of the last dial attempt. Cleared when an attempt succeeds.
    last_dial_error: Option<String>,
    /// The open outbound connection: a handle that closes it, and the peer's incarnation (the ID of its
    /// current run).
    connection: Option<(Arc<Closer>, WriterId)>,
}

impl Peer {
    pub(super) fn new(id: NodeId, address: String) -> Peer {
        let state = PeerState { address, ..PeerState::default() };
        let (removed, task_done) = (CancellationToken::new(), CancellationToken::new());
        Peer { id, state: Mutex::new(state), wake: Notify::new(), removed, has_task: false.into(), task_done }
    }

    /// Spawns the task that connects to the peer, unless it already exists.
    pub(super) fn ensure_task(self: &Arc<Self>, shared: &Arc<Shared>) {
        if !self.has_task.swap(true, Ordering::AcqRel) {
            shared.spawn(run(Arc::clone(self), Arc::clone(shared)));
        }
    }

    /// Sets the address for future dials. An established connection is kept.
    pub(super) fn set_address(&self, address: String) {
        let mut state = self.state.lock();
        if state.address != address {
            (state.address, state.skip_backoff) = (address, true);
            self.wake.notify_one();
        }
    }

    /// Redials a disconnected peer at once, because an inbound connection shows that it is up. `address` is the
    /// address that the peer advertised. A peer that was never dialed has no task, and stays unconnected.
    pub(super) fn handle_inbound_connection(&self, address: &str) {
        let mut state = self.state.lock();
        // If the peer advertises a new address, dialing the old one is pointless. The driver (the code that
        // runs the protocol) will soon set the new address, and `set_address` also skips the backoff.
        if state.address == address {
            (state.skip_backoff, state.dial_back) = (true, true);
            self.wake.notify_one();
        }
    }

    #[cfg(test)]
    pub(super) fn set_keep_connected(&self, keep_connected: bool) {
        self.state.lock().keep_connected = keep_connected;
        self.wake.notify_one();
    }

    pub(super) fn last_dial_error(&self) -> Option<String> {
        self.state.lock().last_dial_error.clone()
    }

    pub(super) fn push(&self, frame: OutFrame, shared: &Shared) -> Result<(), SendError> {
        let limits = &shared.limits;
        if frame.bytes.is_empty() || frame.bytes.len() > limits.frame_bytes_max {
            return Err(SendError::InvalidLength);
        }
        self.state.lock().queue.push(
            frame,
            Instant::now(),
            limits.queue_frames_max,
            limits.queue_bytes_max,
        )?;
        self.wake.notify_one();
        Ok(())
    }

    /// Closes both outbound connections (for frames and for RPCs) and drops the queued frames. Frames queued
    /// later use the next connection.
    pub(super) fn close(&self, shared: &Shared, reason: DisconnectReason) {
        let mut state = self.state.lock();
        // Discarding the frames increments the queue's *generation* number. A connection takes frames only
        // from the generation in which it was opened, so the old connection cannot take frames that are
        // queued later.
        let queue_generation = state.queue.generation();
        increment_by(&shared.counters.frames_dropped, state.queue.discard_generation(queue_generation));
        state.rpc_client = RpcClient::default();
        if let Some((closer, _)) = &state.connection {
            closer.close(reason);
        }
    }

    /// Calls `close` if the outbound connection and the new inbound connection `newer` belong to different
    /// incarnations of the peer, which means that the peer has restarted.
    pub(super) fn close_if_superseded(&self, shared: &Shared, newer: Connection) {
        let outbound = self
            .incarnation_and_address()
            .map(|(incarnation, _)| Connection { is_outbound: true, incarnation });
        if let Some(reason) = outbound.and_then(|outbound| outbound.superseded_by(newer)) {
            self.close(shared, reason.into());
        }
    }

    pub(super) fn remove(&self, shared: &Shared) {
        self.removed.cancel();
        self.close(shared, DisconnectReason::ClosedLocally);
    }

    /// Waits until the peer is removed, or until shutdown begins with no frames queued. Frames that are still
    /// queued at shutdown need a connection, so in that case only removal ends the wait.
    async fn wait_until_connection_unneeded(&self, shared: &Shared) {
        let stopping = async {
            shared.shutdown_started.cancelled().await;
            if self.has_queued_frames() {
                std::future::pending().await
            }
        };
        tokio::select! {
            () = self.removed.cancelled() => {}
            () = stopping => {}
        }
    }

    /// Waits for the peer's task to exit. During shutdown, the task exits after it has sent all queued
    /// frames.
    pub(super) async fn wait_for_task_exit(&self) {
        if self.has_task.load(Ordering::Acquire) {
            self.task_done.cancelled().await;
        }
    }

    /// Returns the peer's incarnation and address if the outbound connection is established.
    pub(super) fn incarnation_and_address(&self) -> Option<(WriterId, String)> {
        let state = self.state.lock();
        state.connection.as_ref().map(|(_, incarnation)| (*incarnation, state.address.clone()))
    }

    pub(super) fn is_connected(&self) -> bool {
        self.state.lock().connection.is_some()
    }

    fn needs_connection(&self) -> bool {
        let state = self.state.lock();
        state.keep_connected || state.dial_back || !state.queue.is_empty()
    }

    fn has_queued_frames(&self) -> bool {
        !self.state.lock().queue.is_empty()
    }
}

/// Keeps the peer connected whenever a connection is needed, until the peer is removed or the transport
/// stops.
async fn run(peer: Arc<Peer>, shared: Arc<Shared>) {
    let _done_guard = peer.task_done.clone().drop_guard();
    tokio::select! {
        _ = maintain_connection(&peer, &shared) => {}
        () = shared.force_stop.cancelled() => {}
    }
}

async fn maintain_connection(peer: &Peer, shared: &Shared) -> Result<(), InboxClosed> {
    let mut retry = DialRetry::new(shared);
    while let Some(Some(local_incarnation)) =
        peer.removed.run_until_cancelled(wait_until_connection_needed(peer, shared)).await
    {
        let address = {
            let mut state = peer.state.lock();
            (state.skip_backoff, state.dial_back) = (false, false);
            state.address.clone()
        };
        let dialing = dial(shared, &local_incarnation.identity, peer.id, &address, ConnectionPurpose::Frames);
        // A node that is *isolated* has deliberately cut itself off from all peers, and must not dial.
        let attempt = tokio::select! {
            attempt = shared.isolation.run_unless_isolated(dialing) => attempt.unwrap_or(Err(DialError::Isolated)),
            () = peer.wait_until_connection_unneeded(shared) => break,
        };
        match attempt {
            Ok(connection) => {
                increment(&shared.counters.dialed);
                let connected_at = Instant::now();
                send_until_closed(peer, shared, &local_incarnation, connection).await?;
                retry.backoff.reset_if_long_lived(connected_at.elapsed());
                let mut state = peer.state.lock();
                // Wait for the backoff unless the address has changed. Without the wait, two nodes that keep
                // closing each other's connections would redial in a tight loop.
                (state.skip_backoff, state.dial_back) = (state.address != address, false);
            }
            Err(error) => handle_dial_error(peer, shared, &mut retry, &address, error).await?,
        }
        let jitter = rand::random_range(0.5..=1.0);
        tokio::select! {
            () = sleep(retry.backoff.next_delay(jitter)) => {}
            () = wait_for_skip_backoff(peer) => {}
            () = peer.wait_until_connection_unneeded(shared) => break,
        }
        // Only an address change resets the backoff to its minimum. An inbound connection merely skips one
        // wait. If an inbound connection also reset the backoff, two members that keep closing each other's
        // connections would barely back off.
        if peer.state.lock().address != address {
            retry.backoff.reset();
        }
    }
    Ok(())
}

/// Waits until a connection is needed and this node has an identity. Returns `None` if no connection will be
/// needed again.
async fn wait_until_connection_needed(peer: &Peer, shared: &Shared) -> Option<Arc<LocalIncarnation>> {
    let mut incarnation_watch = shared.local_incarnation.subscribe();
    loop {
        let local_incarnation = incarnation_watch.borrow_and_update().clone();
        let needs_connection = peer.needs_connection();
        if shared.shutdown_started.is_cancelled() {
            return local_incarnation.filter(|_| peer.has_queued_frames());
        }
        if let (Some(local_incarnation), true) = (local_incarnation, needs_connection) {
            return Some(local_incarnation);
        }
        tokio::select! {
            () = peer.wake.notified() => {}
            changed = incarnation_watch.changed() => changed.ok()?,
            () = shared.shutdown_started.cancelled() => {}
        }
    }
}

/// Waits until `skip_backoff` is set.
async fn wait_for_skip_backoff(peer: &Peer) {
    while !peer.state.lock().skip_backoff {
        peer.wake.notified().await;
    }
}

/// Counts and logs a failed dial. If the oldest queued frame has timed out, drops all queued frames.
async fn handle_dial_error(
    peer: &Peer,
    shared: &Shared,
    retry: &mut DialRetry,
    address: &str,
    error: DialError,
) -> Result<(), InboxClosed> {
    increment(&shared.counters.dial_failures);
    shared.record_if_tls_failure(&error);
    let not_ready =
        matches!(&error, DialError::Refused { refusal, .. } if refusal.code == RefusalCode::NotReady);
    let should_log = !matches!(error, DialError::Isolated) && retry.try_acquire_log_slot();
    if should_log && not_ready {
        // The peer is usually just starting up, so this is not a warning.
        tracing::info!(peer = %peer.id, address, "a peer is not ready for connections yet: {error}");
    } else if should_log {
        tracing::warn!(peer = %peer.id, address, "cannot connect to a peer: {error}");
    } else {
        tracing::debug!(peer = %peer.id, address, "cannot connect to a peer: {error}");
    }
    peer.state.lock().last_dial_error = Some(error.to_string());
    if let DialError::Refused { refusal, .. } = error {
        retry.backoff.set_to_max();
        shared.send_event(TransportEvent::Refused { peer: peer.id, refusal }).await?;
    }
    let dropped = {
        let mut state = peer.state.lock();
        let oldest_queued_at = state.queue.oldest_queued_at();
        let has_timed_out =
            oldest_queued_at.is_some_and(|since| since.elapsed() >= shared.limits.queue_timeout);
        let queue_generation = state.queue.generation();
        if has_timed_out { state.queue.discard_generation(queue_generation) } else { 0 }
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

/// Sends frames on a connection until it closes. The driver receives a `Dialed` event at the start and a
/// `Disconnected` event at the end.
async fn send_until_closed(
    peer: &Peer,
    shared: &Shared,
    local_incarnation: &LocalIncarnation,
    connection: OutboundConnection,
) -> Result<(), InboxClosed> {
    let incarnation = connection.welcome.incarnation;
    let closer = Arc::new(Closer::new(&local_incarnation.cancellation));
    let queue_generation = {
        let mut state = peer.state.lock();
        (state.connection, state.last_dial_error) = (Some((Arc::clone(&closer), incarnation)), None);
        if peer.removed.is_cancelled() {
            closer.close(DisconnectReason::ClosedLocally);
        }
        state.queue.generation()
    };
    shared.inbound_links.close_if_superseded(peer.id, Connection { is_outbound: true, incarnation });
    let reason = writer::serve(peer, shared, connection, &closer, queue_generation).await;
    let dropped = {
        let mut state = peer.state.lock();
        state.connection = None;
        state.queue.discard_generation(queue_generation)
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

/// The dial backoff for one peer, and the time at which a dial failure was last logged.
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

    /// Returns true at most once per `LOG_INTERVAL`.
    fn try_acquire_log_slot(&mut self) -> bool {
        let is_due = self.last_logged.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.last_logged = Some(Instant::now());
        }
        is_due
    }
}
