//! The bounded queue of events for one watch (a client's subscription to changes). The dispatcher task fills
//! the queue, and a single reader drains it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use storage::Seq;
use tokio::sync::Notify;

/// The capacity of one queue. An empty queue accepts one event even if the event exceeds this size.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The limit on the total size of all queues. An event that several queues share counts once per queue. Above
/// the limit, only an empty queue accepts an event.
const TOTAL_BYTES_MAX: usize = 256 << 20;
/// The approximate memory overhead of a queued event.
const EVENT_OVERHEAD_BYTES: usize = 64;
/// `recv` concatenates queued events up to this size, because copying an event is cheaper than a separate
/// wakeup and socket write for it.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// A queue of rendered events for a single reader.
#[derive(Debug)]
pub struct EventQueue {
    state: Mutex<QueueState>,
    notify: Notify,
    /// The size of all queues together.
    total_bytes: Arc<AtomicUsize>,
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
    /// Creates an empty queue. All queues share `total_bytes`.
    pub fn new(total_bytes: &Arc<AtomicUsize>) -> Self {
        Self { state: Mutex::default(), notify: Notify::new(), total_bytes: Arc::clone(total_bytes) }
    }

    /// Appends the event for the change `seq`. If the event does not fit, the queue overflows: it drops that
    /// event and all later ones.
    pub fn push(&self, seq: Seq, event: &Bytes) {
        let mut state = self.lock();
        if state.final_event.is_some() || state.overflowed_after.is_some() {
            return;
        }
        let size = event.len() + EVENT_OVERHEAD_BYTES;
        let was_empty = state.events.is_empty();
        let is_full = state.queued_bytes + size > QUEUE_BYTES_MAX
            || self.total_bytes.load(Ordering::Relaxed) > TOTAL_BYTES_MAX;
        if is_full && !was_empty {
            state.overflowed_after = Some(Seq(seq.0.saturating_sub(1)));
            return;
        }
        state.events.push_back(event.clone());
        state.queued_bytes += size;
        self.total_bytes.fetch_add(size, Ordering::Relaxed);
        drop(state);
        if was_empty {
            self.notify.notify_one();
        }
    }

    /// Wakes the reader with an empty event, unless an item is already pending.
    pub fn wake_reader(&self) {
        if self.is_empty() {
            self.push(Seq(0), &Bytes::new());
        }
    }

    /// Closes the queue, replacing all queued events with `final_event`. Later calls have no effect.
    pub fn close(&self, final_event: Bytes) {
        let mut state = self.lock();
        if state.final_event.is_none() {
            self.total_bytes.fetch_sub(state.queued_bytes, Ordering::Relaxed);
            *state = QueueState { final_event: Some(final_event), ..QueueState::default() };
            self.notify.notify_one();
        }
    }

    /// Returns true if `recv` would wait.
    pub fn is_empty(&self) -> bool {
        let state = self.lock();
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
        let mut state = self.lock();
        if let Some(final_event) = &state.final_event {
            return Some(QueueItem::Closed(final_event.clone()));
        }
        let Some(first) = self.pop(&mut state) else {
            return state.overflowed_after.map(QueueItem::Overflowed);
        };
        let fits = |state: &QueueState, length| {
            state.events.front().is_some_and(|next| length + next.len() <= CHUNK_BYTES_MAX)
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
        Some(QueueItem::Events(chunk.freeze()))
    }

    fn pop(&self, state: &mut QueueState) -> Option<Bytes> {
        let event = state.events.pop_front()?;
        let size = event.len() + EVENT_OVERHEAD_BYTES;
        state.queued_bytes -= size;
        self.total_bytes.fetch_sub(size, Ordering::Relaxed);
        Some(event)
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // Poisoning can be ignored, because no critical section can leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for EventQueue {
    fn drop(&mut self) {
        let queued_bytes = self.lock().queued_bytes;
        self.total_bytes.fetch_sub(queued_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_queue() -> (EventQueue, Arc<AtomicUsize>) {
        let total_bytes = Arc::default();
        (EventQueue::new(&total_bytes), total_bytes)
    }

    #[tokio::test]
    async fn coalesces_events_in_order() {
        let (queue, total_bytes) = new_queue();
        let large = Bytes::from(vec![b'x'; CHUNK_BYTES_MAX]);
        for event in [&Bytes::from("a"), &"b".into(), &"c".into(), &large, &"d".into()] {
            queue.push(Seq(1), event);
        }
        assert_eq!(queue.recv().await, QueueItem::Events("abc".into()));
        assert_eq!(queue.recv().await, QueueItem::Events(large));
        assert_eq!(queue.recv().await, QueueItem::Events("d".into()));
        assert!(queue.is_empty() && total_bytes.load(Ordering::Relaxed) == 0);
        let receive = queue.recv();
        queue.wake_reader();
        queue.wake_reader();
        assert_eq!(receive.await, QueueItem::Events(Bytes::new()));
        assert!(queue.is_empty());
    }

    #[tokio::test]
    async fn overflow_reports_resume_position() {
        let (queue, total_bytes) = new_queue();
        // An empty queue accepts an event that exceeds its capacity.
        let huge = Bytes::from(vec![0; QUEUE_BYTES_MAX + 1]);
        queue.push(Seq(3), &huge);
        queue.push(Seq(7), &"a".into());
        queue.push(Seq(8), &"b".into());
        assert_eq!(queue.recv().await, QueueItem::Events(huge));
        assert!(!queue.is_empty() && total_bytes.load(Ordering::Relaxed) == 0);
        assert_eq!(queue.recv().await, QueueItem::Overflowed(Seq(6)));
        queue.push(Seq(9), &"c".into());
        assert_eq!(queue.recv().await, QueueItem::Overflowed(Seq(6)));
    }

    #[tokio::test]
    async fn close_discards_queued_events() {
        let (queue, total_bytes) = new_queue();
        queue.push(Seq(1), &"a".into());
        queue.close("final".into());
        queue.close("other".into());
        queue.push(Seq(2), &"b".into());
        assert_eq!(total_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(queue.recv().await, QueueItem::Closed("final".into()));
    }

    #[tokio::test]
    async fn enforces_total_limit_across_queues() {
        let total_bytes = Arc::new(AtomicUsize::new(TOTAL_BYTES_MAX + 1));
        let queue = EventQueue::new(&total_bytes);
        queue.push(Seq(1), &"a".into());
        queue.push(Seq(2), &"b".into());
        assert_eq!(queue.recv().await, QueueItem::Events("a".into()));
        assert_eq!(queue.recv().await, QueueItem::Overflowed(Seq(1)));
        queue.close("final".into());
        drop(queue);
        assert_eq!(total_bytes.load(Ordering::Relaxed), TOTAL_BYTES_MAX + 1);
    }
}
