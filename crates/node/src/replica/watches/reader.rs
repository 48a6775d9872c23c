//! The event stream of each watch.
//!
//! Each watch has a *reader*, which normally receives its events from the dispatcher through a queue. After a
//! reconnect or a queue overflow, the reader reads the store's change log directly until it has caught up.
//!
//! For a snapshot, the reader notes the end of the log, lists the keys page by page, and then replays the log from there. It
//! reads each value when it sends it, so it holds only one page of keys.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::{KeyRange, Show};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use model::{Key, RESERVED_PREFIX};
use parking_lot::MutexGuard;
use service::{
    ChangeStream, DisconnectReason, EventEncoder, EventId, EventStream, ListRequest, ListRow, ResetReason,
    ServiceError, WatchEvent, WatchRequest,
};
use storage::{ChangedKeys, Seq, StoreError};
use tokio::sync::{OwnedSemaphorePermit, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::freshness::FreshnessTracker;
use super::queue::QueueItem;
use super::render::{UnsentKey, render_backlog};
use super::renewals::SentValues;
use super::{EventFormat, Interest, Registry, Subscription, Watches};
use crate::replica::{Replica, listing};

/// How often a stream sends a heartbeat by default, so that both sides can detect a dead connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of changes that a reader fetches from the log in one batch.
const REPLAY_BATCH_MAX: usize = 1_024;
/// The approximate size of a chunk of replayed events.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The pages and chunks of a snapshot are small, because all clients of a failed node ask for one at the same time.
const SNAPSHOT_PAGE_KEYS: usize = 64;
const SNAPSHOT_CHUNK_BYTES_MAX: usize = 16 << 10;
/// A snapshot ends with the keys that changed meanwhile, or it could lack both a deleted key and its replacement. It does so
/// only this many times, because the changes may never pause.
const SNAPSHOT_ROUNDS_MAX: u8 = 4;
/// A snapshot that makes no progress for this long ends the watch, because the disk may hang.
const SNAPSHOT_STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of a snapshot that has not been sent yet.
struct Snapshot {
    page: VecDeque<UnsentKey>,
    /// The start of the next page, if there is one.
    next: Option<Vec<u8>>,
    rounds_left: u8,
}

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
    backlog: VecDeque<UnsentKey>,
    sends_snapshots: bool,
    snapshot: Option<Snapshot>,
    /// Present if the watch omits renewals.
    sent_values: Option<Arc<SentValues>>,
    /// Whether the client has yet to get its first `Synced` event.
    owes_synced: bool,
    heartbeat_interval: Option<Duration>,
    heartbeat_at: Instant,
    freshness: FreshnessTracker,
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
        sends_snapshots: request.sends_snapshots,
        snapshot: None,
        sent_values: (request.sends_snapshots && request.omits_renewals)
            .then(|| Arc::new(SentValues::new(&replica.watches.renewal_budget))),
        owes_synced: request.sends_snapshots,
        heartbeat_interval: request.heartbeat_interval,
        heartbeat_at: Instant::now() + request.heartbeat_interval.unwrap_or(HEARTBEAT_INTERVAL),
        freshness: FreshnessTracker::new(replica),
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
    Ok(unfold(StreamState::Ready(Box::new(reader)), StreamState::next).boxed())
}

/// A client that took a waiting snapshot for a dead node would start again, and add to the load. The stream therefore sends
/// heartbeats during a step. The step runs as a task, so that a client that stops reading cannot keep its turn.
enum StreamState {
    Ready(Box<WatchReader>),
    InStep(SnapshotStep),
}

struct SnapshotStep {
    task: JoinHandle<Option<(Bytes, Box<WatchReader>)>>,
    format: EventFormat,
    interval: Duration,
    deadline: Instant,
}

impl StreamState {
    async fn next(self) -> Option<(Bytes, Self)> {
        let mut step = match self {
            Self::InStep(step) => step,
            Self::Ready(mut reader) if reader.snapshot.is_none() => {
                return Some((reader.next_chunk().await?, Self::Ready(reader)));
            }
            Self::Ready(mut reader) => SnapshotStep {
                format: reader.format,
                interval: reader.heartbeat_interval.unwrap_or(HEARTBEAT_INTERVAL),
                deadline: Instant::now() + SNAPSHOT_STEP_TIMEOUT,
                task: tokio::spawn(async move { Some((reader.next_chunk().await?, reader)) }),
            },
        };
        match timeout(step.interval, &mut step.task).await {
            Ok(result) => result.ok()?.map(|(chunk, reader)| (chunk, Self::Ready(reader))),
            Err(_) if Instant::now() >= step.deadline => None,
            Err(_) => Some((step.format.encode(&WatchEvent::SnapshotPending), Self::InStep(step))),
        }
    }
}

impl Drop for SnapshotStep {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns a stream that yields whenever `key` changes.
pub fn watch_key(replica: &Arc<Replica>, key: &Key) -> Result<ChangeStream, ServiceError> {
    let permit =
        replica.watches.try_acquire_permit().map_err(|limit| ServiceError::TooManyWatches { limit })?;
    let key = key.as_bytes();
    let mut registry = replica.watches.lock_for_subscribing(&replica.store);
    let subscription =
        replica.watches.subscribe(&mut registry, key, Interest::KeyChange { key_len: key.len() }, None);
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
            let is_heartbeat_due = Instant::now() >= self.heartbeat_at;
            let must_wait = self.backlog.is_empty() && !is_heartbeat_due && !self.owes_synced;
            if let Some(subscription) = self.subscription.as_ref().filter(|_| must_wait) {
                match timeout_at(self.heartbeat_at, subscription.queue.recv()).await {
                    Ok(QueueItem::Events(events)) => return Some(events),
                    Ok(QueueItem::Overflowed(position)) => {
                        (self.position, self.subscription) = (position, None)
                    }
                    Ok(QueueItem::Closed(final_event)) => return Some(self.finish(final_event)),
                    Err(_) => {}
                }
                continue;
            }
            let Some(replica) = self.replica.upgrade().filter(|replica| replica.is_serving()) else {
                return Some(self.disconnect_not_serving());
            };
            if let Some(snapshot) = self.snapshot.take() {
                self.pending_chunk = self.continue_snapshot(&replica, snapshot).await;
            } else if is_heartbeat_due {
                self.pending_chunk = self.periodic_heartbeat(&replica);
            } else if !self.backlog.is_empty() {
                let mut backlog = std::mem::take(&mut self.backlog);
                self.pending_chunk = Some(self.send_keys(&replica, &mut backlog, None).await);
                self.backlog = backlog;
            } else if self.subscription.is_some() {
                return Some(self.synced(&replica, self.position));
            } else {
                self.read_change_log(&replica);
            }
        }
    }

    /// Returns the sequence number up to which all changes have been sent, if that is known.
    fn sent_seq(&self) -> Option<Seq> {
        if let Some((seq, _)) = self.backlog.front() {
            return seq.map(|seq| Seq(seq.0.saturating_sub(1)));
        }
        let Some(subscription) = &self.subscription else { return Some(self.position) };
        // The position must be read before the queue is checked. An empty queue then proves that all events up to that
        // position have been sent.
        let delivered = self.watches.lock().delivered_seq.max(subscription.start_seq);
        subscription.queue.is_empty().then_some(delivered)
    }

    fn periodic_heartbeat(&mut self, replica: &Replica) -> Option<Bytes> {
        self.heartbeat_at = Instant::now() + self.heartbeat_interval.unwrap_or(HEARTBEAT_INTERVAL);
        let sent_seq = self.sent_seq();
        // A client that has asked for neither may not expect another kind of event.
        if !self.sends_snapshots && self.heartbeat_interval.is_none() {
            return sent_seq.map(|seq| self.heartbeat(seq));
        }
        let mut report = self.freshness.report(replica, &self.prefix, sent_seq);
        report.freshness.stale |= self.owes_synced;
        let id = sent_seq.map(|seq| self.watches.event_id(seq));
        Some(self.format.encode(&WatchEvent::Freshness { id, report }))
    }

    fn synced(&mut self, replica: &Replica, sent_seq: Seq) -> Bytes {
        self.owes_synced = false;
        let report = self.freshness.report(replica, &self.prefix, Some(sent_seq));
        self.format.encode(&WatchEvent::Synced { id: self.watches.event_id(sent_seq), report })
    }

    fn start_snapshot(&mut self, replica: &Replica, reason: ResetReason) {
        if let Some(sent_values) = &self.sent_values {
            sent_values.clear();
        }
        self.position = replica.store.last_change_seq();
        self.snapshot = Some(Snapshot {
            page: VecDeque::new(),
            next: Some(self.prefix.clone()),
            rounds_left: SNAPSHOT_ROUNDS_MAX,
        });
        self.pending_chunk = Some(self.format.encode(&WatchEvent::SnapshotStart { reason }));
    }

    /// Does the next step of a snapshot, and returns its chunk if it has one.
    async fn continue_snapshot(&mut self, replica: &Arc<Replica>, mut snapshot: Snapshot) -> Option<Bytes> {
        let turn = replica.watches.snapshot_steps.acquire().await.ok();
        // Reading the log as it grows keeps the writes to other keys from pushing a slow client's position out of it.
        while self.backlog.len() < REPLAY_BATCH_MAX
            && let Some(changes) = replica.store.changes_after(self.position, REPLAY_BATCH_MAX, false)
            && let Some(end_seq) = changes.last_seq()
        {
            self.extend_backlog(&changes, end_seq);
        }
        if snapshot.page.is_empty() && snapshot.next.is_none() && snapshot.rounds_left > 0 {
            snapshot.rounds_left -= 1;
            snapshot.page = self.backlog.drain(..).map(|(_, key)| (None, key)).collect();
        }
        if snapshot.page.is_empty() {
            let Some(start) = snapshot.next else { return Some(self.synced(replica, self.sent_seq()?)) };
            let range = KeyRange { prefix: self.prefix.clone(), start: Some(start), end: None };
            let request = ListRequest {
                range,
                reverse: false,
                delimiter: Vec::new(),
                show: Show::Keys,
                limit: SNAPSHOT_PAGE_KEYS,
            };
            let page = match listing::list(Arc::clone(replica), request).await {
                Ok(page) => page,
                Err(ServiceError::Overloaded) => return Some(self.disconnect_overloaded()),
                Err(_) => return Some(self.disconnect_not_serving()),
            };
            let to_unsent = |(ListRow::Key(key, _) | ListRow::CommonPrefix(key))| (None, key);
            snapshot.page = page.rows.into_iter().map(to_unsent).collect();
            snapshot.next = page.next_page_key.map(|key| key.as_bytes().to_vec());
        }
        let chunk = self.send_keys(replica, &mut snapshot.page, turn).await;
        self.snapshot = Some(snapshot);
        (!chunk.is_empty()).then_some(chunk)
    }

    fn heartbeat(&self, position: Seq) -> Bytes {
        self.format.encode(&WatchEvent::Heartbeat { id: self.watches.event_id(position) })
    }

    /// Subscribes at the dispatcher's current position, skipping earlier changes. If `reason` is given, the
    /// client receives a reset event with that reason. A watch with snapshots starts one instead.
    fn subscribe_from_now(&mut self, replica: &Replica, reason: Option<ResetReason>) {
        if self.sends_snapshots {
            return self.start_snapshot(replica, reason.unwrap_or(ResetReason::Initial));
        }
        let watches = Arc::clone(&self.watches);
        let registry = watches.lock_for_subscribing(&replica.store);
        let id = watches.event_id(registry.scanned_seq);
        let event = reason.map_or(WatchEvent::Heartbeat { id }, |reason| WatchEvent::Reset { id, reason });
        self.pending_chunk = Some(self.format.encode(&event));
        self.subscribe(replica, registry);
    }

    fn subscribe(&mut self, replica: &Replica, mut registry: MutexGuard<'_, Registry>) {
        let interest = Interest::Events { format: self.format, sends_snapshots: self.sends_snapshots };
        let subscription =
            self.watches.subscribe(&mut registry, &self.prefix, interest, self.sent_values.clone());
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
        self.extend_backlog(&changes, end_seq);
    }

    /// Adds the watched keys among the changes up to `end_seq` to `backlog`, and moves the position there.
    fn extend_backlog(&mut self, changes: &ChangedKeys, end_seq: Seq) {
        self.position = end_seq;
        // Only the latest change of each key is sent, so iterate from the newest change.
        let (mut seen_keys, mut watched) = (HashSet::new(), Vec::new());
        for (seq, key_bytes) in changes.iter().rev().filter(|(seq, _)| *seq <= end_seq) {
            if key_bytes.starts_with(&self.prefix)
                && !key_bytes.starts_with(RESERVED_PREFIX)
                && seen_keys.insert(key_bytes)
                && let Ok(key) = Key::new(key_bytes.to_vec())
            {
                watched.push((Some(seq), key));
            }
        }
        self.backlog.retain(|(_, key)| !seen_keys.contains(key.as_bytes()));
        self.backlog.extend(watched.into_iter().rev());
    }

    /// Handles a position that the change log no longer contains. A resuming client gets a reset event, and a
    /// slow client is disconnected unless it accepts a snapshot.
    fn handle_truncated_log(&mut self, replica: &Replica) {
        if !self.was_subscribed {
            return self.subscribe_from_now(replica, Some(ResetReason::TooOld));
        }
        if self.sends_snapshots {
            return self.start_snapshot(replica, ResetReason::TooMany);
        }
        let detail = "This connection fell too far behind, and the node no longer has the changes that it missed. Reconnect, and \
                      read faster or watch fewer keys.";
        self.pending_chunk = Some(self.disconnect(DisconnectReason::TooSlow, detail));
    }

    /// Removes the first of `keys`, and returns their events. A snapshot gives up its turn if it must wait for memory, and
    /// waits until its step times out, because starting again would only add to the load.
    async fn send_keys(
        &mut self,
        replica: &Replica,
        keys: &mut VecDeque<UnsentKey>,
        mut snapshot_turn: Option<SemaphorePermit<'_>>,
    ) -> Bytes {
        let is_snapshot = snapshot_turn.is_some();
        let (pool, bytes_max) = match is_snapshot {
            true => (&replica.watches.memory.snapshot_pool, SNAPSHOT_CHUNK_BYTES_MAX),
            false => (&replica.watches.memory.pool, CHUNK_BYTES_MAX),
        };
        let mut memory = None;
        loop {
            let (unsent, sent_values) = (keys.make_contiguous(), self.sent_values.as_deref());
            match render_backlog(replica, unsent, self.format, sent_values, bytes_max, pool, memory.take())
                .await
            {
                Ok((chunk, count)) => {
                    keys.drain(..count.min(keys.len()));
                    return chunk;
                }
                Err(StoreError::MemoryRefused { bytes }) => {
                    drop(snapshot_turn.take());
                    if pool.reserve_read(&mut memory, bytes).await.is_err() && !is_snapshot {
                        return self.disconnect_overloaded();
                    }
                }
                Err(error) => {
                    let detail = format!("This node cannot read the changed keys: {error}.");
                    return self.disconnect(DisconnectReason::NotReady, &detail);
                }
            }
        }
    }

    fn disconnect_overloaded(&mut self) -> Bytes {
        let detail = "This node has no memory for more events. Reconnect, or watch another node.";
        self.disconnect(DisconnectReason::Overloaded, detail)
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
