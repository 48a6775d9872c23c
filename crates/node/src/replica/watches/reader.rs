//! The event stream of each watch, and the dispatcher task that feeds all streams.
//!
//! Each watch has a *reader*, which normally receives its events from the dispatcher through a queue. After a
//! reconnect or a queue overflow, the reader reads the store's change log directly until it has caught up.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use model::{Key, RESERVED_PREFIX};
use parking_lot::MutexGuard;
use service::{
    ChangeStream, DisconnectReason, EventEncoder, EventId, EventStream, MemoryPermit, ResetReason,
    ServiceError, SiblingData, WatchEvent, WatchRequest,
};
use storage::{Seq, StoreError};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::queue::QueueItem;
use super::{
    EventFormat, Interest, Registry, RenderedChange, Subscription, WatchedChange, Watches, expiry, wakeup,
};
use crate::host::memory_pool::attach_permit;
use crate::host::tasks;
use crate::replica::Replica;
use crate::replica::responses::visible_sibling_data;

/// How often an idle stream sends a heartbeat, so that both sides can detect a dead connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of changes that a reader fetches from the log in one batch.
const REPLAY_BATCH_MAX: usize = 1_024;
/// The approximate size of a chunk of replayed events.
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// The state of one watch stream. It replays the change log from the client's last event, at the client's
/// pace, and then subscribes to the dispatcher.
struct WatchReader {
    watches: Arc<Watches>,
    /// Weak, so that an open stream does not keep a stopped replica alive.
    replica: Weak<Replica>,
    prefix: Vec<u8>,
    format: EventFormat,
    /// A chunk to send before anything else.
    pending_chunk: Option<Bytes>,
    /// All changes up to this sequence number have been sent or are in `backlog`.
    position: Seq,
    /// Changed keys that were read from the log but have not been sent yet.
    backlog: VecDeque<(Seq, Key)>,
    subscription: Option<Subscription>,
    /// Whether this reader has ever subscribed to the dispatcher. This shows why the reader is replaying the
    /// log: true means that its client was too slow, and false means that its client is resuming after a
    /// reconnect.
    was_subscribed: bool,
    finished: bool,
    _permit: OwnedSemaphorePermit,
}

/// Returns a stream of events for the changes under a prefix.
pub fn watch(
    replica: &Arc<Replica>,
    request: WatchRequest,
    encoder: EventEncoder,
) -> Result<EventStream, ServiceError> {
    let permit =
        replica.watches.try_acquire_permit().map_err(|limit| ServiceError::TooManyWatches { limit })?;
    let mut reader = WatchReader {
        watches: Arc::clone(&replica.watches),
        replica: Arc::downgrade(replica),
        prefix: request.prefix,
        format: EventFormat { encoder, with_values: request.include_values },
        pending_chunk: None,
        position: Seq(0),
        backlog: VecDeque::new(),
        subscription: None,
        was_subscribed: false,
        finished: false,
        _permit: permit,
    };
    // A client can resume only from an event of the current incarnation (run) of this node, because sequence
    // numbers are not valid across restarts.
    match request.resume_after {
        None => reader.subscribe_from_now(replica, None),
        Some(EventId { incarnation, sequence: last_seq })
            if incarnation == replica.watches.incarnation
                && Seq(last_seq) <= replica.store.last_change_seq() =>
        {
            reader.position = Seq(last_seq);
            reader.pending_chunk = Some(reader.heartbeat(reader.position));
        }
        Some(_) => reader.subscribe_from_now(replica, Some(ResetReason::OtherIncarnation)),
    }
    Ok(unfold(reader, |mut reader| async { reader.next_chunk().await.map(|chunk| (chunk, reader)) }).boxed())
}

/// Returns a stream that yields whenever `key` changes.
pub fn watch_key(replica: &Arc<Replica>, key: &Key) -> Result<ChangeStream, ServiceError> {
    let permit =
        replica.watches.try_acquire_permit().map_err(|limit| ServiceError::TooManyWatches { limit })?;
    let key = key.as_bytes();
    let mut registry = replica.watches.lock_for_subscribing(&replica.store);
    let subscription =
        replica.watches.subscribe(&mut registry, key, Interest::KeyChange { key_len: key.len() });
    let closed = registry.closed;
    drop(registry);
    // Checking after subscribing avoids a race with `disconnect_all`: either that call sees this subscriber,
    // or this check sees the new state.
    if closed || !replica.is_serving() {
        return Err(ServiceError::NotReady { reason: "this node no longer serves clients".into() });
    }
    let changes = unfold((subscription, permit), |state| async {
        matches!(state.0.queue.recv().await, QueueItem::Events(_)).then_some(((), state))
    });
    Ok(changes.boxed())
}

impl WatchReader {
    /// Returns the next chunk of the stream, or `None` at its end.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        loop {
            if let Some(pending_chunk) = self.pending_chunk.take() {
                return Some(pending_chunk);
            }
            if self.finished {
                return None;
            }
            if !self.backlog.is_empty() {
                return Some(self.replay_backlog().await);
            }
            if let Some(subscription) = &self.subscription {
                match timeout(HEARTBEAT_INTERVAL, subscription.queue.recv()).await {
                    Ok(QueueItem::Events(events)) => return Some(events),
                    Ok(QueueItem::Overflowed(position)) => {
                        (self.position, self.subscription) = (position, None)
                    }
                    Ok(QueueItem::Closed(final_event)) => return Some(self.finish(final_event)),
                    Err(_) => self.pending_chunk = self.heartbeat_if_idle(),
                }
                continue;
            }
            let Some(replica) = self.replica.upgrade() else { return Some(self.disconnect_not_serving()) };
            self.read_change_log(&replica);
        }
    }

    /// Returns a heartbeat with the current position, if the queue is empty.
    ///
    /// The position must be read before the queue is checked. An empty queue then proves that all events up
    /// to that position have been sent.
    fn heartbeat_if_idle(&self) -> Option<Bytes> {
        let subscription = self.subscription.as_ref()?;
        let delivered = self.watches.lock().delivered_seq.max(subscription.start_seq);
        subscription.queue.is_empty().then(|| self.heartbeat(delivered))
    }

    fn heartbeat(&self, position: Seq) -> Bytes {
        self.format.encode(&WatchEvent::Heartbeat { id: self.watches.event_id(position) })
    }

    /// Subscribes at the dispatcher's current position, skipping earlier changes. If `reason` is given, the
    /// client receives a reset event with that reason.
    fn subscribe_from_now(&mut self, replica: &Replica, reason: Option<ResetReason>) {
        let watches = Arc::clone(&self.watches);
        let registry = watches.lock_for_subscribing(&replica.store);
        let id = watches.event_id(registry.scanned_seq);
        let event = reason.map_or(WatchEvent::Heartbeat { id }, |reason| WatchEvent::Reset { id, reason });
        self.pending_chunk = Some(self.format.encode(&event));
        self.subscribe(replica, registry);
    }

    fn subscribe(&mut self, replica: &Replica, mut registry: MutexGuard<'_, Registry>) {
        let subscription = self.watches.subscribe(&mut registry, &self.prefix, Interest::Events(self.format));
        let closed = registry.closed;
        drop(registry);
        (self.subscription, self.was_subscribed) = (Some(subscription), true);
        // Checking after subscribing avoids a race with `disconnect_all`: either that call sees this
        // subscriber, or this check sees the new state.
        if closed || !replica.is_serving() {
            self.pending_chunk = Some(self.disconnect_not_serving());
        }
    }

    /// Reads the next changes from the log into `backlog`. If the reader has caught up with the dispatcher,
    /// it subscribes without releasing the registry lock, so that no change is missed in between.
    fn read_change_log(&mut self, replica: &Replica) {
        let watches = Arc::clone(&self.watches);
        let registry = watches.lock_for_subscribing(&replica.store);
        // An empty result must not arm the store's change callback, which only the dispatcher uses.
        let notify_if_empty = false;
        let Some(changes) = replica.store.changes_after(self.position, REPLAY_BATCH_MAX, notify_if_empty)
        else {
            drop(registry);
            return self.handle_truncated_log(replica);
        };
        // Read no further than the dispatcher has scanned, because the dispatcher delivers all later changes.
        // If the batch is full, it may end before the dispatcher's position.
        let full_batch_end = changes.last_seq().filter(|_| changes.len() == REPLAY_BATCH_MAX);
        let end_seq =
            full_batch_end.map_or(registry.scanned_seq, |batch_end| batch_end.min(registry.scanned_seq));
        if end_seq == registry.scanned_seq {
            self.subscribe(replica, registry);
        } else {
            drop(registry);
        }
        self.position = end_seq;
        // Only the latest change of each key is sent, so iterate from the newest change.
        let mut seen_keys = HashSet::new();
        for (seq, key_bytes) in changes.iter().rev().filter(|(seq, _)| *seq <= end_seq) {
            if key_bytes.starts_with(&self.prefix)
                && !key_bytes.starts_with(RESERVED_PREFIX)
                && seen_keys.insert(key_bytes)
                && let Ok(key) = Key::new(key_bytes.to_vec())
            {
                self.backlog.push_front((seq, key));
            }
        }
    }

    /// Handles a position that the change log no longer contains. A resuming client gets a reset event, and a
    /// slow client is disconnected.
    fn handle_truncated_log(&mut self, replica: &Replica) {
        if !self.was_subscribed {
            return self.subscribe_from_now(replica, Some(ResetReason::TooOld));
        }
        let detail = "This connection fell too far behind, and the node no longer has the changes that it missed. Reconnect, and \
                      read faster or watch fewer keys.";
        self.pending_chunk = Some(self.disconnect(DisconnectReason::TooSlow, detail));
    }

    async fn replay_backlog(&mut self) -> Bytes {
        let Some(replica) = self.replica.upgrade() else { return self.disconnect_not_serving() };
        let mut memory = None;
        loop {
            let changed = self.backlog.make_contiguous();
            match render_backlog(&replica, changed, self.format, CHUNK_BYTES_MAX, memory.take()).await {
                Ok((chunk, count)) => {
                    self.backlog.drain(..count.min(self.backlog.len()));
                    return chunk;
                }
                Err(StoreError::MemoryRefused { bytes }) => {
                    if self.watches.memory.pool.reserve_read(&mut memory, bytes).await.is_err() {
                        let detail =
                            "This node has no memory for more events. Reconnect, or watch another node.";
                        return self.disconnect(DisconnectReason::Overloaded, detail);
                    }
                }
                Err(error) => {
                    let detail = format!("This node cannot read the changed keys: {error}.");
                    return self.disconnect(DisconnectReason::NotReady, &detail);
                }
            }
        }
    }

    fn disconnect_not_serving(&mut self) -> Bytes {
        let detail =
            "This node no longer serves clients. List the keys on another node, then watch that node.";
        self.disconnect(DisconnectReason::NotReady, detail)
    }

    fn disconnect(&mut self, reason: DisconnectReason, detail: &str) -> Bytes {
        self.finish(self.format.encode(&WatchEvent::Disconnect { reason, detail }))
    }

    /// Marks the stream as finished and returns its last chunk.
    fn finish(&mut self, final_event: Bytes) -> Bytes {
        self.finished = true;
        self.subscription = None;
        final_event
    }
}

// The dispatcher task.

/// The minimum time between two batches. An isolated change is dispatched immediately.
const DISPATCH_DELAY_MIN: Duration = Duration::from_millis(2);
/// The next batch is delayed by this much for each watched change in the current batch, so that batches grow
/// under load. Larger batches deliver several events per wakeup, and waking a reader costs about half as much
/// as a write.
const DISPATCH_DELAY_PER_CHANGE: Duration = Duration::from_micros(200);
const DISPATCH_DELAY_MAX: Duration = Duration::from_millis(400);
/// The number of keys after which the dispatcher yields to other tasks.
const READS_PER_YIELD: usize = 32;
/// With `--durability interval`, how long changes accumulate before the dispatcher requests a flush. Events
/// are delivered only once their values are durable.
const FLUSH_DELAY: Duration = Duration::from_millis(50);
/// Once the rendered events exceed this total size, the dispatcher delivers them without waiting for the rest
/// of the batch. Only events that include values count towards the size.
const DISPATCH_BYTES_MAX: usize = 8 << 20;

/// The message for clients whose watches are disconnected. It omits the cause, which may contain keys that
/// the client is not allowed to see.
const NOT_SERVING_DETAIL: &str = "This node is not serving clients; see its /readyz for the reason. List the keys on another node, then watch that node.";

/// Closes all watches when the dispatcher exits, even by a panic.
struct CloseOnDrop(Arc<Watches>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close("This node is stopping. List the keys on another node, then watch that node.");
    }
}

/// Spawns the dispatcher, and the task that notifies watches of expired values. Both run until the node shuts
/// down (`draining` is cancelled) or the replica is dropped.
pub fn spawn_dispatcher(replica: &Arc<Replica>, is_follower: bool, draining: CancellationToken) {
    let notify = Arc::clone(&replica.watches.dispatcher_wakeup);
    let through_pipe = is_follower.then(|| wakeup::through_pipe(Arc::clone(&notify)).ok()).flatten();
    replica.store.on_change(through_pipe.unwrap_or_else(|| Box::new(move || notify.notify_one())));
    let close_guard = CloseOnDrop(Arc::clone(&replica.watches));
    expiry::spawn_expiry_task(replica, draining.clone());
    tasks::spawn(run_dispatcher(Arc::downgrade(replica), close_guard, draining));
}

async fn run_dispatcher(replica: Weak<Replica>, close_guard: CloseOnDrop, draining: CancellationToken) {
    let watches = &close_guard.0;
    let Some(mut serving) = replica.upgrade().map(|replica| replica.serving.clone()) else { return };
    let mut next_dispatch_at = Instant::now();
    loop {
        let changed = async {
            watches.dispatcher_wakeup.notified().await;
            if Instant::now() < next_dispatch_at {
                sleep_until(next_dispatch_at).await;
            }
        };
        tokio::select! {
            () = draining.cancelled() => return,
            result = serving.changed() => {
                if result.is_err() {
                    return;
                }
                serving.mark_unchanged();
                // The other branch may have taken a wakeup before it was cancelled.
                watches.dispatcher_wakeup.notify_one();
                if replica.upgrade().is_none_or(|replica| !replica.is_serving()) {
                    watches.disconnect_all(NOT_SERVING_DETAIL);
                }
            }
            () = changed => {
                let started_at = Instant::now();
                let Some(replica) = replica.upgrade() else { return };
                match dispatch_batch(&replica).await {
                    Ok(None) => {}
                    Ok(Some(change_count)) => {
                        let delay = DISPATCH_DELAY_PER_CHANGE.saturating_mul(u32::try_from(change_count).unwrap_or(u32::MAX));
                        next_dispatch_at = started_at + delay.clamp(DISPATCH_DELAY_MIN, DISPATCH_DELAY_MAX);
                        watches.wake_on_unscanned_change(&replica.store);
                    }
                    Err(error) => {
                        tracing::warn!(%error, "disconnecting all watches: the changed keys cannot be read");
                        watches.disconnect_all(NOT_SERVING_DETAIL);
                    }
                }
            }
        }
    }
}

/// Dispatches the next batch of changes. Returns how many of them match a watch, or `None` if there were no
/// new changes.
async fn dispatch_batch(replica: &Replica) -> Result<Option<usize>, StoreError> {
    let Some((changes, end_seq)) = replica.watches.scan_changes(&replica.store) else { return Ok(None) };
    let count = changes.len();
    if replica.acknowledges_before_flush && !changes.is_empty() {
        sleep(FLUSH_DELAY).await;
    }
    let (mut events, mut value_event_bytes) = (Vec::with_capacity(changes.len()), 0);
    for (index, WatchedChange { seq, key, formats }) in changes.into_iter().enumerate() {
        if index % READS_PER_YIELD == READS_PER_YIELD - 1 {
            tokio::task::yield_now().await;
        }
        let state = if formats.is_empty() {
            ChangedKey::default()
        } else {
            ChangedKey::read(replica, &key, |_| true).await?
        };
        let id = replica.watches.event_id(seq);
        let mut rendered = Vec::with_capacity(formats.len());
        for format in formats {
            let event = state.encode(id, &key, format);
            value_event_bytes += if format.with_values { event.len() } else { 0 };
            rendered.push((format, replica.watches.memory.try_keep(event)));
        }
        events.push(RenderedChange { seq, key, events: rendered });
        if value_event_bytes > DISPATCH_BYTES_MAX {
            deliver_when_durable(replica, &std::mem::take(&mut events), seq).await?;
            value_event_bytes = 0;
        }
    }
    deliver_when_durable(replica, &events, end_seq).await?;
    Ok(Some(count))
}

/// Waits until the values in `events` are durable, and then delivers the events.
async fn deliver_when_durable(
    replica: &Replica,
    events: &[RenderedChange],
    end_seq: Seq,
) -> Result<(), StoreError> {
    if !events.is_empty() {
        replica.wait_all_durable().await?;
    }
    replica.watches.deliver(events, end_seq);
    Ok(())
}

/// The state of a key after a change.
#[derive(Default)]
struct ChangedKey {
    /// The unexpired values, newest first.
    siblings: Vec<SiblingData>,
    has_expired: bool,
}

impl ChangedKey {
    async fn read(
        replica: &Replica,
        key: &Key,
        reserve: impl FnMut(usize) -> bool,
    ) -> Result<Self, StoreError> {
        let entry = replica.try_read_entry(key, reserve).await?.unwrap_or_default();
        let siblings = visible_sibling_data(&entry, replica);
        let has_expired = siblings.is_empty() && entry.is_live();
        Ok(Self { siblings, has_expired })
    }

    fn encode(&self, id: EventId, key: &Key, format: EventFormat) -> Bytes {
        format.encode(&match self.has_expired {
            true => WatchEvent::Expire { id, key },
            false => WatchEvent::from_change(id, key, &self.siblings, format.with_values),
        })
    }
}

/// Renders events for the first keys of `changed`, up to about `bytes_max`, and waits until their values are
/// durable. Returns the chunk and the number of keys in it. The chunk ends early if `memory` cannot grow.
async fn render_backlog(
    replica: &Replica,
    changed: &[(Seq, Key)],
    format: EventFormat,
    bytes_max: usize,
    mut memory: MemoryPermit,
) -> Result<(Bytes, usize), StoreError> {
    let (mut chunk, mut count) = (Vec::new(), 0);
    for (seq, key) in changed {
        let reserve = |bytes| replica.watches.memory.pool.try_reserve_read(&mut memory, chunk.len() + bytes);
        let state = match ChangedKey::read(replica, key, reserve).await {
            Err(StoreError::MemoryRefused { .. }) if count > 0 => break,
            state => state?,
        };
        chunk.extend_from_slice(&state.encode(replica.watches.event_id(*seq), key, format));
        count += 1;
        if chunk.len() >= bytes_max {
            break;
        }
    }
    let chunk = attach_permit(chunk.into(), memory);
    replica.wait_all_durable().await?;
    Ok((chunk, count))
}
