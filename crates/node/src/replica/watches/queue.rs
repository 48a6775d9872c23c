//! The bounded queue of events for one watch (a client's subscription to changes). The dispatcher task fills
//! the queue, and a single reader drains it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use storage::Seq;
use tokio::sync::Notify;

use crate::host::memory_pool::{MemoryPool, attach_permit};

/// The capacity of one queue. An empty queue accepts one event even if the event exceeds this size.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Events and chunks up to this size reserve no memory, so that a watch of small values always makes progress.
const UNRESERVED_BYTES_MAX: usize = 4 << 10;
/// The approximate memory overhead of a queued event.
const EVENT_OVERHEAD_BYTES: usize = 64;
/// `recv` concatenates queued events up to this size, because copying an event is cheaper than a separate
/// wakeup and socket write for it.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// The memory that all watches share.
#[derive(Debug)]
pub struct WatchMemory {
    /// The size of all queues together. An event that several queues share counts once per queue.
    pub queued_bytes: AtomicUsize,
    /// Above this total, only an empty queue accepts an event.
    queued_bytes_max: usize,
    /// Covers each large event or chunk, from its creation until the last client has received it.
    pub pool: MemoryPool,
    /// Does the same for snapshots, whose stalled readers would otherwise leave no memory for changes.
    pub snapshot_pool: MemoryPool,
}

impl WatchMemory {
    pub fn new(response_memory_max: u64) -> Self {
        Self {
            queued_bytes: AtomicUsize::new(0),
            queued_bytes_max: usize::try_from(response_memory_max).unwrap_or(usize::MAX),
            pool: MemoryPool::new(response_memory_max / 2, UNRESERVED_BYTES_MAX),
            snapshot_pool: MemoryPool::new(response_memory_max / 2, UNRESERVED_BYTES_MAX),
        }
    }

    /// Reserves memory for as long as `event` exists, or returns `None` if there is not enough.
    pub fn try_keep(&self, event: Bytes) -> Option<Bytes> {
        let mut permit = None;
        self.pool.try_reserve(&mut permit, event.len()).then(|| attach_permit(event, permit))
    }
}

/// A queue of rendered events for a single reader.
#[derive(Debug)]
pub struct EventQueue {
    state: Mutex<QueueState>,
    notify: Notify,
    memory: Arc<WatchMemory>,
}

#[derive(Debug, Default)]
pub(crate) struct QueueState {
    events: VecDeque<Bytes>,
    queued_bytes: usize,
    /// Set if the queue has overflowed. Events after this sequence number were dropped.
    overflowed_after: Option<Seq>,
    final_event: Option<Bytes>,
}

/// An item received from an `EventQueue`.
#[derive(Debug, PartialEq, Eq)]
pub enum QueueItem {
    /// One or more concatenated events.
    Events(Bytes),
    /// The queue has overflowed. The reader has received all events up to this sequence number, and must read
    /// the rest from the store's change log.
    Overflowed(Seq),
    /// The queue was closed with this final event.
    Closed(Bytes),
}

impl EventQueue {
    pub fn new(memory: &Arc<WatchMemory>) -> Self {
        Self { state: Mutex::default(), notify: Notify::new(), memory: Arc::clone(memory) }
    }

    /// Appends the event for the change `seq`. If the event does not fit, the queue overflows: it drops that
    /// event and all later ones.
    pub fn push(&self, seq: Seq, event: &Bytes) {
        let mut state = self.state.lock();
        if state.final_event.is_some() || state.overflowed_after.is_some() {
            return;
        }
        let size = event.len() + EVENT_OVERHEAD_BYTES;
        let was_empty = state.events.is_empty();
        let is_full = state.queued_bytes + size > QUEUE_BYTES_MAX
            || self.memory.queued_bytes.load(Ordering::Relaxed) > self.memory.queued_bytes_max;
        if is_full && !was_empty {
            state.overflowed_after = Some(Seq(seq.0.saturating_sub(1)));
            return;
        }
        state.events.push_back(event.clone());
        state.queued_bytes += size;
        self.memory.queued_bytes.fetch_add(size, Ordering::Relaxed);
        drop(state);
        if was_empty {
            self.notify.notify_one();
        }
    }

    /// Makes the queue overflow at the change `seq`, whose event could not be kept.
    pub fn overflow(&self, seq: Seq) {
        self.state.lock().overflowed_after.get_or_insert(Seq(seq.0.saturating_sub(1)));
        self.notify.notify_one();
    }

    /// Wakes the reader with an empty event, unless an item is already pending.
    pub fn wake_reader(&self) {
        if self.is_empty() {
            self.push(Seq(0), &Bytes::new());
        }
    }

    /// Closes the queue, replacing all queued events with `final_event`. Later calls have no effect.
    pub fn close(&self, final_event: Bytes) {
        let mut state = self.state.lock();
        if state.final_event.is_none() {
            self.memory.queued_bytes.fetch_sub(state.queued_bytes, Ordering::Relaxed);
            *state = QueueState { final_event: Some(final_event), ..QueueState::default() };
            self.notify.notify_one();
        }
    }

    /// Returns true if `recv` would wait.
    pub fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.events.is_empty() && state.overflowed_after.is_none() && state.final_event.is_none()
    }

    /// Waits for the next item. This method supports a single reader and is cancel safe.
    pub async fn recv(&self) -> QueueItem {
        loop {
            if let Some(item) = self.try_recv() {
                return item;
            }
            self.notify.notified().await;
        }
    }

    fn try_recv(&self) -> Option<QueueItem> {
        let mut state = self.state.lock();
        if let Some(final_event) = &state.final_event {
            return Some(QueueItem::Closed(final_event.clone()));
        }
        let Some(first) = self.pop(&mut state) else {
            return state.overflowed_after.map(QueueItem::Overflowed);
        };
        let mut permit = None;
        let mut fits = |state: &QueueState, length: usize| {
            let length = state.events.front().map(|next| length + next.len());
            length.is_some_and(|length| {
                length <= CHUNK_BYTES_MAX && self.memory.pool.try_reserve(&mut permit, length)
            })
        };
        if !fits(&state, first.len()) {
            return Some(QueueItem::Events(first));
        }
        let mut chunk = BytesMut::from(first);
        while fits(&state, chunk.len())
            && let Some(next) = self.pop(&mut state)
        {
            chunk.extend_from_slice(&next);
        }
        Some(QueueItem::Events(attach_permit(chunk.freeze(), permit)))
    }

    fn pop(&self, state: &mut QueueState) -> Option<Bytes> {
        let event = state.events.pop_front()?;
        let size = event.len() + EVENT_OVERHEAD_BYTES;
        state.queued_bytes -= size;
        self.memory.queued_bytes.fetch_sub(size, Ordering::Relaxed);
        Some(event)
    }
}

impl Drop for EventQueue {
    fn drop(&mut self) {
        let queued_bytes = self.state.lock().queued_bytes;
        self.memory.queued_bytes.fetch_sub(queued_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOTAL_BYTES_MAX: usize = 64 << 20;

    fn new_queue() -> (EventQueue, Arc<WatchMemory>) {
        let memory = Arc::new(WatchMemory::new(TOTAL_BYTES_MAX as u64));
        (EventQueue::new(&memory), memory)
    }

    #[tokio::test]
    async fn coalesces_events_in_order() {
        let (queue, memory) = new_queue();
        let large = Bytes::from(vec![b'x'; CHUNK_BYTES_MAX]);
        for event in [&Bytes::from("a"), &"b".into(), &"c".into(), &large, &"d".into()] {
            queue.push(Seq(1), event);
        }
        assert_eq!(queue.recv().await, QueueItem::Events("abc".into()));
        assert_eq!(queue.recv().await, QueueItem::Events(large));
        assert_eq!(queue.recv().await, QueueItem::Events("d".into()));
        assert!(queue.is_empty() && memory.queued_bytes.load(Ordering::Relaxed) == 0);
        let receive = queue.recv();
        queue.wake_reader();
        queue.wake_reader();
        assert_eq!(receive.await, QueueItem::Events(Bytes::new()));
        assert!(queue.is_empty());
    }

    #[tokio::test]
    async fn overflow_reports_resume_position() {
        let (queue, memory) = new_queue();
        // An empty queue accepts an event that exceeds its capacity.
        let huge = Bytes::from(vec![0; QUEUE_BYTES_MAX + 1]);
        queue.push(Seq(3), &huge);
        queue.push(Seq(7), &"a".into());
        queue.push(Seq(8), &"b".into());
        assert_eq!(queue.recv().await, QueueItem::Events(huge));
        assert!(!queue.is_empty() && memory.queued_bytes.load(Ordering::Relaxed) == 0);
        assert_eq!(queue.recv().await, QueueItem::Overflowed(Seq(6)));
        queue.push(Seq(9), &"c".into());
        assert_eq!(queue.recv().await, QueueItem::Overflowed(Seq(6)));
    }

    #[tokio::test]
    async fn close_discards_queued_events() {
        let (queue, memory) = new_queue();
        queue.push(Seq(1), &"a".into());
        queue.close("final".into());
        queue.close("other".into());
        queue.push(Seq(2), &"b".into());
        assert_eq!(memory.queued_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(queue.recv().await, QueueItem::Closed("final".into()));
    }

    #[tokio::test]
    async fn enforces_total_limit_across_queues() {
        let (queue, memory) = new_queue();
        memory.queued_bytes.store(TOTAL_BYTES_MAX + 1, Ordering::Relaxed);
        queue.push(Seq(1), &"a".into());
        queue.push(Seq(2), &"b".into());
        assert_eq!(queue.recv().await, QueueItem::Events("a".into()));
        assert_eq!(queue.recv().await, QueueItem::Overflowed(Seq(1)));
        queue.close("final".into());
        drop(queue);
        assert_eq!(memory.queued_bytes.load(Ordering::Relaxed), TOTAL_BYTES_MAX + 1);
    }
}
