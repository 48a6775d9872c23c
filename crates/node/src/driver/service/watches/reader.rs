//! One task follows the store for all watches. Each reader gets its events from it, and reads the log itself where it is late.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use http_api::{
    ChangeStream, DisconnectReason, EventId, EventStream, ResetReason, ServiceError, Version, WatchRequest,
    change_event, disconnect_event, heartbeat_event, reset_event,
};
use model::{Key, RESERVED_PREFIX};
use storage::{Seq, StoreError};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::queue::QueueItem;
use super::{Interest, Registry, RenderedChange, Subscription, WatchedChange, Watches, expiry, is_serving};
use crate::driver::service::visible_versions;
use crate::driver::state::ActiveMember;

/// Where nothing happens, this often something is said, so that both sides notice a connection that is dead.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Changes of the past that are looked at in one go.
const REPLAY_BATCH_MAX: usize = 1_024;
/// Events of the past are given in pieces of this many bytes, about.
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// A reader, from the event that it saw last up to now by the store's log, at its own pace; then in a seat.
struct WatchReader {
    watches: Arc<Watches>,
    /// It must not keep a member that is no more.
    member: Weak<ActiveMember>,
    prefix: Vec<u8>,
    with_values: bool,
    /// To be said first.
    pending_chunk: Option<Bytes>,
    /// Changes up to here were told, or are in `past`.
    position: Seq,
    backlog: VecDeque<(Seq, Key)>,
    subscription: Option<Subscription>,
    was_subscribed: bool,
    finished: bool,
    _permit: OwnedSemaphorePermit,
}

/// Tells what changes under a prefix.
pub fn watch(member: &Arc<ActiveMember>, request: WatchRequest) -> Result<EventStream, ServiceError> {
    let permit =
        member.watches.try_acquire_permit().map_err(|limit| ServiceError::TooManyWatches { limit })?;
    let mut reader = WatchReader {
        watches: Arc::clone(&member.watches),
        member: Arc::downgrade(member),
        prefix: request.prefix,
        with_values: request.include_values,
        pending_chunk: None,
        position: Seq(0),
        backlog: VecDeque::new(),
        subscription: None,
        was_subscribed: false,
        finished: false,
        _permit: permit,
    };
    match request.resume_after {
        None => reader.subscribe_from_now(member, None),
        Some(EventId { incarnation, sequence: change })
            if incarnation == member.incarnation && Seq(change) <= member.store.last_change_seq() =>
        {
            reader.position = Seq(change);
            reader.pending_chunk = Some(heartbeat_event(reader.watches.event_id(reader.position)));
        }
        Some(_) => reader.subscribe_from_now(member, Some(ResetReason::OtherLife)),
    }
    Ok(unfold(reader, |mut reader| async { reader.next_chunk().await.map(|chunk| (chunk, reader)) }).boxed())
}

/// Rings at each change of one key.
pub fn watch_key(member: &Arc<ActiveMember>, key: &Key) -> Result<ChangeStream, ServiceError> {
    let permit =
        member.watches.try_acquire_permit().map_err(|limit| ServiceError::TooManyWatches { limit })?;
    let key = key.as_bytes();
    let mut registry = member.watches.lock_synced(&member.store);
    let subscription =
        member.watches.subscribe(&mut registry, key, Interest::KeyChange { key_len: key.len() });
    let closed = registry.closed;
    drop(registry);
    // Looked at once it sits: whoever ends all either sees it or is seen.
    if closed || !is_serving(member) {
        return Err(ServiceError::NotReady { reason: "this node does not serve clients any more".into() });
    }
    let changes = unfold((subscription, permit), |state| async {
        matches!(state.0.queue.recv().await, QueueItem::Events(_)).then_some(((), state))
    });
    Ok(changes.boxed())
}

impl WatchReader {
    /// The next piece; none after the last.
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
                match timeout(KEEPALIVE_INTERVAL, subscription.queue.recv()).await {
                    Ok(QueueItem::Events(events)) => return Some(events),
                    Ok(QueueItem::Overflowed(position)) => {
                        (self.position, self.subscription) = (position, None)
                    }
                    Ok(QueueItem::Closed(final_event)) => return Some(self.finish(final_event)),
                    Err(_) => self.pending_chunk = self.keepalive(),
                }
                continue;
            }
            let Some(member) = self.member.upgrade() else { return Some(self.finish_not_serving()) };
            self.read_change_log(&member);
        }
    }

    /// What has been told is asked first: all of that is in the line by then, or was taken out of it.
    fn keepalive(&self) -> Option<Bytes> {
        let subscription = self.subscription.as_ref()?;
        let delivered = self.watches.lock().delivered_seq.max(subscription.start_seq);
        subscription.queue.is_empty().then(|| heartbeat_event(self.watches.event_id(delivered)))
    }

    /// Takes a seat where the task is now. What was before is not told any more, for this reason if it was asked for.
    fn subscribe_from_now(&mut self, member: &ActiveMember, reason: Option<ResetReason>) {
        let watches = Arc::clone(&self.watches);
        let registry = watches.lock_synced(&member.store);
        let start_id = watches.event_id(registry.scanned_seq);
        self.pending_chunk =
            Some(reason.map_or_else(|| heartbeat_event(start_id), |reason| reset_event(start_id, reason)));
        self.subscribe(member, registry);
    }

    fn subscribe(&mut self, member: &ActiveMember, mut registry: MutexGuard<'_, Registry>) {
        let subscription = self.watches.subscribe(
            &mut registry,
            &self.prefix,
            Interest::Events { with_values: self.with_values },
        );
        let closed = registry.closed;
        drop(registry);
        (self.subscription, self.was_subscribed) = (Some(subscription), true);
        // Looked at once it sits: whoever ends all either sees it or is seen.
        if closed || !is_serving(member) {
            self.pending_chunk = Some(self.finish_not_serving());
        }
    }

    /// Looks for the next changes in the log. Once that has come to where the task is it takes a seat, in one step with
    /// the look, so that no change is told by neither.
    fn read_change_log(&mut self, member: &ActiveMember) {
        let watches = Arc::clone(&self.watches);
        let registry = watches.lock_synced(&member.store);
        let Some(changes) = member.store.changes_after(self.position, REPLAY_BATCH_MAX, false) else {
            drop(registry);
            return self.handle_log_overflow(member);
        };
        let last = changes.last_seq().filter(|_| changes.len() == REPLAY_BATCH_MAX);
        let end_seq = last.map_or(registry.scanned_seq, |last| last.min(registry.scanned_seq));
        if end_seq == registry.scanned_seq {
            self.subscribe(member, registry);
        } else {
            drop(registry);
        }
        self.position = end_seq;
        let mut seen = HashSet::new();
        for (seq, bytes) in changes.iter().rev().filter(|(seq, _)| *seq <= end_seq) {
            if bytes.starts_with(&self.prefix)
                && !bytes.starts_with(RESERVED_PREFIX)
                && seen.insert(bytes)
                && let Ok(key) = Key::new(bytes.to_vec())
            {
                self.backlog.push_front((seq, key));
            }
        }
    }

    /// The log does not reach back to where it was.
    fn handle_log_overflow(&mut self, member: &ActiveMember) {
        if !self.was_subscribed {
            return self.subscribe_from_now(member, Some(ResetReason::TooOld));
        }
        let detail = "More has changed than this node keeps for a reader, before this connection took it. Connect again, and read \
                      faster or watch less.";
        self.pending_chunk = Some(self.finish(disconnect_event(DisconnectReason::TooSlow, detail)));
    }

    async fn replay_backlog(&mut self) -> Bytes {
        let Some(member) = self.member.upgrade() else { return self.finish_not_serving() };
        match render_backlog(&member, self.backlog.make_contiguous(), self.with_values, CHUNK_BYTES_MAX).await
        {
            Ok((chunk, count)) => {
                self.backlog.drain(..count.min(self.backlog.len()));
                chunk.into()
            }
            Err(error) => {
                let detail = format!("This node cannot read what changed: {error}.");
                self.finish(disconnect_event(DisconnectReason::NotReady, &detail))
            }
        }
    }

    fn finish_not_serving(&mut self) -> Bytes {
        let detail = "This node does not serve any more. Watch another one, and list there first.";
        self.finish(disconnect_event(DisconnectReason::NotReady, detail))
    }

    /// The last piece.
    fn finish(&mut self, final_event: Bytes) -> Bytes {
        self.finished = true;
        self.subscription = None;
        final_event
    }
}

// The task that follows the store for all watches.

/// Changes are taken up no sooner than this after the last ones. One that comes alone is at once.
const DISPATCH_DELAY_MIN: Duration = Duration::from_millis(2);
/// ... and after so much for each of the last ones that somebody follows: a reader's wake costs as much as half a write, so
/// where thousands of keys change a second each reader is told several at a time.
const DISPATCH_DELAY_PER_CHANGE: Duration = Duration::from_micros(200);
const DISPATCH_DELAY_MAX: Duration = Duration::from_millis(400);
/// Keys that are read without letting anything else run.
const READS_PER_YIELD: usize = 32;
/// Where clients do not wait for the disk either, changes are gathered for this long before a flush is asked for.
const FLUSH_DELAY: Duration = Duration::from_millis(50);
/// Values that are read before their events are handed out, in bytes, about.
const DISPATCH_BYTES_MAX: usize = 8 << 20;

/// Why can name keys, and not every reader may know those.
const NOT_SERVING_DETAIL: &str =
    "This node does not serve clients now; its /readyz says why. Watch another one, and list there first.";

/// Ends all watches with the task, however that ends.
struct CloseOnDrop(Arc<Watches>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close("This node is stopping. Watch another one, and list there first.");
    }
}

/// Follows a member's store, until the node stops or the member is no more.
pub fn spawn_dispatcher(member: &Arc<ActiveMember>, draining: CancellationToken) {
    let notify = Arc::clone(&member.watches.notify);
    member.store.on_change(Box::new(move || notify.notify_one()));
    let close_guard = CloseOnDrop(Arc::clone(&member.watches));
    expiry::spawn_notifier(member, draining.clone());
    tokio::spawn(run_dispatcher(Arc::downgrade(member), close_guard, draining));
}

async fn run_dispatcher(member: Weak<ActiveMember>, close_guard: CloseOnDrop, draining: CancellationToken) {
    let watches = &close_guard.0;
    let Some(mut status) = member.upgrade().map(|member| member.status.clone()) else { return };
    let mut next_dispatch_at = Instant::now();
    loop {
        let changed = async {
            sleep_until(next_dispatch_at).await;
            watches.notify.notified().await;
        };
        tokio::select! {
            () = draining.cancelled() => return,
            result = status.changed() => {
                if result.is_err() {
                    return;
                }
                status.mark_unchanged();
                if member.upgrade().is_none_or(|member| !is_serving(&member)) {
                    watches.disconnect_all(NOT_SERVING_DETAIL);
                }
            }
            () = changed => {
                let started_at = Instant::now();
                let Some(member) = member.upgrade() else { return };
                match dispatch_batch(&member).await {
                    Ok(None) => {}
                    Ok(Some(change_count)) => {
                        let delay = DISPATCH_DELAY_PER_CHANGE.saturating_mul(u32::try_from(change_count).unwrap_or(u32::MAX));
                        next_dispatch_at = started_at + delay.clamp(DISPATCH_DELAY_MIN, DISPATCH_DELAY_MAX);
                        watches.notify.notify_one();
                    }
                    Err(error) => {
                        tracing::warn!(%error, "watches end: what changed cannot be read");
                        watches.disconnect_all(NOT_SERVING_DETAIL);
                    }
                }
            }
        }
    }
}

/// Tells the next changes, and says how many were followed; none where there was no change.
async fn dispatch_batch(member: &ActiveMember) -> Result<Option<usize>, StoreError> {
    let Some((changes, end_seq)) = member.watches.scan_changes(&member.store) else { return Ok(None) };
    let count = changes.len();
    if member.acknowledge_early && !changes.is_empty() {
        sleep(FLUSH_DELAY).await;
    }
    let (mut events, mut bytes) = (Vec::with_capacity(changes.len()), 0);
    for (index, WatchedChange { seq, key, needs_plain, needs_values }) in changes.into_iter().enumerate() {
        if index % READS_PER_YIELD == READS_PER_YIELD - 1 {
            tokio::task::yield_now().await;
        }
        let versions =
            if needs_plain || needs_values { read_versions(member, &key).await? } else { Vec::new() };
        let id = member.watches.event_id(seq);
        let render = |is_needed: bool, include_values| {
            is_needed.then(|| change_event(id, &key, &versions, include_values))
        };
        let (without_values, with_values) = (render(needs_plain, false), render(needs_values, true));
        bytes += with_values.as_ref().map_or(0, |event| event.len());
        events.push(RenderedChange { seq, key, without_values, with_values });
        if bytes > DISPATCH_BYTES_MAX {
            deliver_when_durable(member, &std::mem::take(&mut events), seq).await?;
            bytes = 0;
        }
    }
    deliver_when_durable(member, &events, end_seq).await?;
    Ok(Some(count))
}

/// Once all that was read for them is durable.
async fn deliver_when_durable(
    member: &ActiveMember,
    events: &[RenderedChange],
    end_seq: Seq,
) -> Result<(), StoreError> {
    if !events.is_empty() {
        member.wait_all_durable().await?;
    }
    member.watches.deliver(events, end_seq);
    Ok(())
}

/// What a client would be shown of a key now, the latest first.
async fn read_versions(member: &ActiveMember, key: &Key) -> Result<Vec<Version>, StoreError> {
    let stored_entry = member.blocking.run(|| member.store.get(key)).await?;
    Ok(stored_entry.map(|entry| visible_versions(&entry, member.expiry_time())).unwrap_or_default())
}

/// The events of keys that changed some time ago, as one piece, and how many of the keys it has.
async fn render_backlog(
    member: &ActiveMember,
    changed: &[(Seq, Key)],
    with_values: bool,
    bytes_max: usize,
) -> Result<(Vec<u8>, usize), StoreError> {
    let (mut chunk, mut count) = (Vec::new(), 0);
    for (seq, key) in changed {
        let id = EventId { incarnation: member.incarnation, sequence: seq.0 };
        chunk.extend_from_slice(&change_event(id, key, &read_versions(member, key).await?, with_values));
        count += 1;
        if chunk.len() >= bytes_max {
            break;
        }
    }
    member.wait_all_durable().await?;
    Ok((chunk, count))
}
