//! The events that wait for one reader: never more than it may hold up.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use storage::Seq;
use tokio::sync::Notify;

/// Bytes that may wait for one reader. A single event may have more.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Bytes that may wait for all readers together, counted once for each. Beyond it nobody may have more than one event
/// waiting.
const TOTAL_BYTES_MAX: usize = 256 << 20;
/// What an event takes beside its bytes, about.
const EVENT_OVERHEAD_BYTES: usize = 64;
/// Events that wait are given together up to this many bytes: a reader's wake and a write cost more than a copy.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// The events that wait for one reader.
#[derive(Debug)]
pub struct EventQueue {
    state: Mutex<QueueState>,
    notify: Notify,
    /// Bytes that wait for all readers.
    total_bytes: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
pub(crate) struct QueueState {
    events: VecDeque<Bytes>,
    queued_bytes: usize,
    /// There was no room for what came after this change.
    overflowed_after: Option<Seq>,
    final_event: Option<Bytes>,
}

/// What was waiting.
#[derive(Debug, PartialEq, Eq)]
pub enum QueueItem {
    /// One event or several.
    Events(Bytes),
    /// All up to this change was taken, and there was no room for more: the rest is in the log.
    Overflowed(Seq),
    /// The end, and what is to be said of it.
    Closed(Bytes),
}

impl EventQueue {
    /// An empty one; `all` is shared with all others.
    pub fn new(total_bytes: &Arc<AtomicUsize>) -> Self {
        Self { state: Mutex::default(), notify: Notify::new(), total_bytes: Arc::clone(total_bytes) }
    }

    /// Adds the event of a change. From the first on that there is no room for, nothing is added any more.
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

    /// Lets the reader know, if it does not yet, that something has changed.
    pub fn signal_change(&self) {
        if self.is_empty() {
            self.push(Seq(0), &Bytes::new());
        }
    }

    /// Ends it: what waits is dropped, and the reader is given `last`. Only the first end counts.
    pub fn close(&self, final_event: Bytes) {
        let mut state = self.lock();
        if state.final_event.is_none() {
            self.total_bytes.fetch_sub(state.queued_bytes, Ordering::Relaxed);
            *state = QueueState { final_event: Some(final_event), ..QueueState::default() };
            self.notify.notify_one();
        }
    }

    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        let state = self.lock();
        state.events.is_empty() && state.overflowed_after.is_none() && state.final_event.is_none()
    }

    /// Waits until there is something and takes it. For one reader; may be dropped at any time: nothing is lost.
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
        // Nothing under this lock can leave it half changed.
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
        queue.signal_change();
        queue.signal_change();
        assert_eq!(receive.await, QueueItem::Events(Bytes::new()));
        assert!(queue.is_empty());
    }

    #[tokio::test]
    async fn overflow_reports_resume_position() {
        let (queue, total_bytes) = new_queue();
        // One that is larger than all may be has room alone.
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
        queue.close("cut".into());
        queue.close("other".into());
        queue.push(Seq(2), &"b".into());
        assert_eq!(total_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(queue.recv().await, QueueItem::Closed("cut".into()));
    }

    #[tokio::test]
    async fn enforces_total_limit_across_queues() {
        let total_bytes = Arc::new(AtomicUsize::new(TOTAL_BYTES_MAX + 1));
        let queue = EventQueue::new(&total_bytes);
        queue.push(Seq(1), &"a".into());
        queue.push(Seq(2), &"b".into());
        assert_eq!(queue.recv().await, QueueItem::Events("a".into()));
        assert_eq!(queue.recv().await, QueueItem::Overflowed(Seq(1)));
        queue.close("cut".into());
        drop(queue);
        assert_eq!(total_bytes.load(Ordering::Relaxed), TOTAL_BYTES_MAX + 1);
    }
}
