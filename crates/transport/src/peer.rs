//! One peer as this node sends to it: its address, its queue, and the task that keeps a connection.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use gossip::driver::connections::Connection;
use gossip::driver::outgoing::{Backoff, OutFrame, QueueFull, SendQueue};
use model::{NodeId, WriterId};
use thiserror::Error;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::counters::{add, add_many};
use super::dial::{DialError, Dialed, dial};
use super::hello::Purpose;
use super::incoming::{DriverGone, Incoming, Loss, Way};
use super::questions::Asking;
use super::shared::{Incarnation, Shared, lock};
use super::writer;
use crate::hello::RefusalCode;
use crate::writer::Closer;

/// How often people are told that one peer cannot be reached.
const SAY_EVERY: Duration = Duration::from_secs(60);

/// Why a frame was not taken. The queue is as it was.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SendError {
    /// As many frames or bytes wait for the peer as may.
    #[error("the queue for this peer is full")]
    Full,
    /// Nobody has said where the peer is reached.
    #[error("no address is known for this peer")]
    NoAddress,
    /// The frame is empty or longer than frames may be.
    #[error("a frame must have at least one byte and must not be longer than the limit")]
    Length,
    /// The transport is stopping.
    #[error("the transport is stopping")]
    Stopping,
}

impl From<QueueFull> for SendError {
    fn from(_: QueueFull) -> Self {
        Self::Full
    }
}

#[derive(Debug)]
pub(super) struct Peer {
    pub id: NodeId,
    pub state: Mutex<State>,
    /// Told when frames, an address or the wish for a connection arrive.
    pub wake: Notify,
    /// Cancelled when the peer is forgotten.
    gone: CancellationToken,
    /// Cancelled when the peer's task has ended.
    ended: CancellationToken,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub queue: SendQueue<Instant>,
    pub asking: Asking,
    pub address: String,
    /// The next attempt need not wait: the peer has another address than before, or has connected to this node.
    is_there: bool,
    wanted: bool,
    /// Why the last attempt to connect failed; none once one did not.
    trouble: Option<String>,
    connection: Option<(Arc<Closer>, WriterId)>,
}

impl Peer {
    pub(super) fn new(id: NodeId, address: String) -> Peer {
        let state = State { address, ..State::default() };
        let (gone, ended) = (CancellationToken::new(), CancellationToken::new());
        Peer { id, state: Mutex::new(state), wake: Notify::new(), gone, ended }
    }

    /// Where to connect from now on. A connection that stands is kept.
    pub(super) fn set_address(&self, address: String) {
        let mut state = lock(&self.state);
        if state.address != address {
            (state.address, state.is_there) = (address, true);
            self.wake.notify_one();
        }
    }

    /// The peer has connected to this node, and says that it is reached here.
    pub(super) fn has_come(&self, address: &str) {
        let mut state = lock(&self.state);
        // Of another address this node is told soon.
        if state.address == address {
            state.is_there = true;
            self.wake.notify_one();
        }
    }

    #[cfg(test)]
    pub(super) fn want(&self, wanted: bool) {
        lock(&self.state).wanted = wanted;
        self.wake.notify_one();
    }

    /// Why no connection can be made, if the last attempt failed.
    pub(super) fn trouble(&self) -> Option<String> {
        lock(&self.state).trouble.clone()
    }

    pub(super) fn push(&self, frame: OutFrame, shared: &Shared) -> Result<(), SendError> {
        let limits = &shared.limits;
        if frame.bytes.is_empty() || frame.bytes.len() > limits.frame_bytes_max {
            return Err(SendError::Length);
        }
        let room = (limits.queue_frames_max, limits.queue_bytes_max);
        lock(&self.state).queue.push(frame, Instant::now(), room)?;
        self.wake.notify_one();
        Ok(())
    }

    /// Ends the connection and drops what is queued; frames queued after this go to the next one.
    pub(super) fn close(&self, shared: &Shared, why: Loss) {
        let mut state = lock(&self.state);
        let generation = state.queue.generation();
        add_many(&shared.counters.frames_dropped, state.queue.discard_generation(generation));
        state.asking = Asking::default();
        if let Some((closer, _)) = &state.connection {
            closer.close(why);
        }
    }

    /// The same, if the connection gives way to one that the peer has made.
    pub(super) fn give_way(&self, shared: &Shared, next: Connection) {
        let own = self.incarnation().map(|(incarnation, _)| Connection { dialed: true, incarnation });
        if let Some(why) = own.and_then(|own| own.superseded_by(next)) {
            self.close(shared, why.into());
        }
    }

    pub(super) fn forget(&self, shared: &Shared) {
        self.gone.cancel();
        self.close(shared, Loss::Asked);
    }

    /// Ends when no connection is needed any more: the peer is forgotten, or the transport is
    /// stopping and nothing waits to be sent.
    async fn given_up(&self, shared: &Shared) {
        let stopping = async {
            shared.closing.cancelled().await;
            if self.has_frames() {
                std::future::pending().await
            }
        };
        tokio::select! {
            () = self.gone.cancelled() => {}
            () = stopping => {}
        }
    }

    /// Waits, once the transport is stopping, until all that was queued is sent.
    pub(super) async fn flushed(&self) {
        self.ended.cancelled().await;
    }

    /// The incarnation that this node's connection is with, and where that is.
    pub(super) fn incarnation(&self) -> Option<(WriterId, String)> {
        let state = lock(&self.state);
        state.connection.as_ref().map(|(_, incarnation)| (*incarnation, state.address.clone()))
    }

    fn wants_connection(&self) -> bool {
        let state = lock(&self.state);
        state.wanted || !state.queue.is_empty()
    }

    fn has_frames(&self) -> bool {
        !lock(&self.state).queue.is_empty()
    }
}

/// Keeps a connection to the peer while one is wanted, until the peer is forgotten or all stops.
pub(super) async fn run(peer: Arc<Peer>, shared: Arc<Shared>) {
    let _ended = peer.ended.clone().drop_guard();
    tokio::select! {
        _ = keep_connected(&peer, &shared) => {}
        () = shared.stop.cancelled() => {}
    }
}

async fn keep_connected(peer: &Peer, shared: &Shared) -> Result<(), DriverGone> {
    let mut attempts = Attempts::new(shared);
    while let Some(Some(present)) = peer.gone.run_until_cancelled(next_attempt(peer, shared)).await {
        let address = {
            let mut state = lock(&peer.state);
            state.is_there = false;
            state.address.clone()
        };
        let dialing = dial(shared, &present.identity, peer.id, &address, Purpose::Frames);
        let attempt = tokio::select! {
            attempt = shared.isolation.unless(dialing) => attempt.unwrap_or(Err(DialError::Isolated)),
            () = peer.given_up(shared) => break,
        };
        match attempt {
            Ok(dialed) => {
                add(&shared.counters.dialed);
                let since = Instant::now();
                serve(peer, shared, &present, dialed).await?;
                attempts.backoff.record_disconnect(since.elapsed());
                let mut state = lock(&peer.state);
                // Two processes that take each other for the peer would end each other's connections without a pause.
                state.is_there = state.address != address;
            }
            Err(error) => failed(peer, shared, &mut attempts, &address, error).await?,
        }
        tokio::select! {
            () = sleep(attempts.backoff.next_delay(rand::random_range(0.5..=1.0))) => {}
            () = is_there(peer) => {}
            () = peer.given_up(shared) => break,
        }
        // Not where it has come: two members that end each other's connections would hardly pause.
        if lock(&peer.state).address != address {
            attempts.backoff.reset();
        }
    }
    Ok(())
}

/// Waits until there is something to connect for; `None` when there never will be again.
async fn next_attempt(peer: &Peer, shared: &Shared) -> Option<Arc<Incarnation>> {
    let mut present = shared.present.subscribe();
    loop {
        let me = present.borrow_and_update().clone();
        let wanted = peer.wants_connection();
        if shared.closing.is_cancelled() {
            return me.filter(|_| peer.has_frames());
        }
        if let (Some(me), true) = (me, wanted) {
            return Some(me);
        }
        tokio::select! {
            () = peer.wake.notified() => {}
            changed = present.changed() => changed.ok()?,
            () = shared.closing.cancelled() => {}
        }
    }
}

/// Ends when the peer is known to be there.
async fn is_there(peer: &Peer) {
    while !lock(&peer.state).is_there {
        peer.wake.notified().await;
    }
}

async fn failed(
    peer: &Peer,
    shared: &Shared,
    attempts: &mut Attempts,
    address: &str,
    error: DialError,
) -> Result<(), DriverGone> {
    add(&shared.counters.dial_failures);
    shared.count_unproven(&error);
    let not_ready =
        matches!(&error, DialError::Refused { refusal, .. } if refusal.code == RefusalCode::NotReady);
    let may_say = !matches!(error, DialError::Isolated) && attempts.may_say();
    if may_say && not_ready {
        // It starts, most often.
        tracing::info!(peer = %peer.id, address, "a peer cannot take a connection yet: {error}");
    } else if may_say {
        tracing::warn!(peer = %peer.id, address, "cannot connect to a peer: {error}");
    } else {
        tracing::debug!(peer = %peer.id, address, "cannot connect to a peer: {error}");
    }
    lock(&peer.state).trouble = Some(error.to_string());
    if let DialError::Refused { refusal, .. } = error {
        attempts.backoff.set_to_max();
        shared.tell(Incoming::Refused { peer: peer.id, refusal }).await?;
    }
    let dropped = {
        let mut state = lock(&peer.state);
        let waits_since = state.queue.oldest_queued_at();
        let overdue = waits_since.is_some_and(|since| since.elapsed() >= shared.limits.queue_wait_max);
        let generation = state.queue.generation();
        if overdue { state.queue.discard_generation(generation) } else { 0 }
    };
    if dropped > 0 {
        add_many(&shared.counters.frames_dropped, dropped);
        let (way, why) = (Way::Out, Loss::Unreachable);
        shared.tell(Incoming::Disconnected { peer: peer.id, incarnation: None, way, why }).await?;
    }
    Ok(())
}

/// Sends on a connection until it ends, and tells the driver of both.
async fn serve(
    peer: &Peer,
    shared: &Shared,
    present: &Incarnation,
    dialed: Dialed,
) -> Result<(), DriverGone> {
    let incarnation = dialed.welcome.incarnation;
    let closer = Arc::new(Closer::new(&present.ends));
    let generation = {
        let mut state = lock(&peer.state);
        (state.connection, state.trouble) = (Some((Arc::clone(&closer), incarnation)), None);
        if peer.gone.is_cancelled() {
            closer.close(Loss::Asked);
        }
        state.queue.generation()
    };
    shared.links.give_way(peer.id, Connection { dialed: true, incarnation });
    let why = writer::serve(peer, shared, dialed, &closer, generation).await;
    let dropped = {
        let mut state = lock(&peer.state);
        state.connection = None;
        state.queue.discard_generation(generation)
    };
    add_many(&shared.counters.frames_dropped, dropped);
    tracing::debug!(peer = %peer.id, "connection to a peer ended: {why}");
    shared
        .tell(Incoming::Disconnected { peer: peer.id, incarnation: Some(incarnation), way: Way::Out, why })
        .await
}

/// The pause before the next attempt, and when people were last told of a failure.
#[derive(Debug)]
struct Attempts {
    backoff: Backoff,
    said: Option<Instant>,
}

impl Attempts {
    fn new(shared: &Shared) -> Attempts {
        let backoff = Backoff::new(shared.limits.backoff_min, shared.limits.backoff_max);
        Attempts { backoff, said: None }
    }

    fn may_say(&mut self) -> bool {
        let may = self.said.is_none_or(|at| at.elapsed() >= SAY_EVERY);
        if may {
            self.said = Some(Instant::now());
        }
        may
    }
}
