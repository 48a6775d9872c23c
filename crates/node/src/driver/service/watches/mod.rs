//! Watches: whoever follows keys is told what changes, by whatever road the change came.
//!
//! | file | what it holds |
//! |---|---|
//! | `reader` | one task follows the store for all readers; each begins at the event it saw last |
//! | `line` | the events that wait for one reader |
//! | `expiring` | what expires by the clock, which no write tells |
//!
//! The store keeps a bounded log of changed keys. One task goes through it for everybody: it finds who follows each key,
//! reads what the key holds now, waits until that is durable here, renders it once and hands it to all. So quick changes of
//! one key become one event, and a write never waits for a reader. A reader whose line is full falls back to the log and goes
//! on at its own pace; once the log does not reach back to it, it is cut off.

mod expiry;
mod queue;
mod reader;

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use gossip::core::ServingState;
use http_api::{DisconnectReason, EventId, ResetReason, disconnect_event, reset_event};
use model::{Key, RESERVED_PREFIX, WriterId};
use queue::EventQueue;
pub use reader::{watch, watch_key};
use storage::{Seq, Store};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub use super::watches::reader::spawn_dispatcher;
use crate::driver::state::ActiveMember;

/// Changes that are taken up in one go.
const CHANGE_BATCH_MAX: usize = 8_192;

/// Everybody who follows keys of a member, in one incarnation of it.
pub struct Watches {
    incarnation: WriterId,
    max: usize,
    permits: Arc<Semaphore>,
    registry: Mutex<Registry>,
    /// Rung when there may be something to tell.
    notify: Arc<Notify>,
    queued_bytes: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Registry {
    subscribers: PrefixIndex<Subscriber>,
    /// The task has taken up all changes up to here ...
    scanned_seq: Seq,
    /// ... and has told all up to here.
    delivered_seq: Seq,
    /// No more are taken.
    closed: bool,
}

/// Somebody who is told changes as they happen.
struct Subscriber {
    /// Those up to here it knows already, or does not ask for.
    start_seq: Seq,
    interest: Interest,
    queue: Arc<EventQueue>,
}

/// What somebody is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interest {
    /// Events, with or without values.
    Events { with_values: bool },
    /// That something has changed under a key of so many bytes, not under longer ones.
    KeyChange { key_len: usize },
}

/// A changed key that somebody follows.
pub(crate) struct WatchedChange {
    seq: Seq,
    key: Key,
    needs_plain: bool,
    needs_values: bool,
}

/// A key's event, as far as somebody wants it.
struct RenderedChange {
    seq: Seq,
    key: Key,
    without_values: Option<Bytes>,
    with_values: Option<Bytes>,
}

/// A seat, until it is dropped.
struct Subscription {
    watches: Arc<Watches>,
    handle: IndexHandle,
    queue: Arc<EventQueue>,
    start_seq: Seq,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.watches.lock().subscribers.remove(&self.handle);
    }
}

/// Whether a member tells changes: it is neither behind nor stopped.
fn is_serving(member: &ActiveMember) -> bool {
    matches!(member.status.borrow().serving, ServingState::Ready | ServingState::Leaving)
}

/// Watches and waiting reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchStats {
    /// How many are open.
    pub open: usize,
    /// How many may be.
    pub max: usize,
    /// Bytes of events that they have not read yet.
    pub queued_bytes: usize,
}

impl Watches {
    /// Of one incarnation, at most `max` at once.
    pub fn new(incarnation: WriterId, max: usize) -> Arc<Self> {
        Arc::new(Self {
            incarnation,
            max,
            permits: Arc::new(Semaphore::new(max)),
            registry: Mutex::default(),
            notify: Arc::default(),
            queued_bytes: Arc::default(),
        })
    }

    /// A place for one more, or how many there are.
    fn try_acquire_permit(&self) -> Result<OwnedSemaphorePermit, usize> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_| self.max)
    }

    /// How many there are, and what waits for them.
    pub fn stats(&self) -> WatchStats {
        WatchStats {
            open: self.max.saturating_sub(self.permits.available_permits()),
            max: self.max,
            queued_bytes: self.queued_bytes.load(Ordering::Relaxed),
        }
    }

    fn event_id(&self, change: Seq) -> EventId {
        EventId { incarnation: self.incarnation, sequence: change.0 }
    }

    /// Seats somebody, who is told all changes that have not been taken up yet.
    fn subscribe(
        self: &Arc<Self>,
        registry: &mut Registry,
        prefix: &[u8],
        interest: Interest,
    ) -> Subscription {
        let queue = Arc::new(EventQueue::new(&self.queued_bytes));
        let start_seq = registry.scanned_seq;
        let handle = registry
            .subscribers
            .insert(prefix, Subscriber { start_seq, interest, queue: Arc::clone(&queue) });
        self.notify.notify_one();
        Subscription { watches: Arc::clone(self), handle, queue, start_seq }
    }

    /// The table, with nothing to take up where nobody has followed it so far.
    fn lock_synced(&self, store: &Store) -> MutexGuard<'_, Registry> {
        let mut registry = self.lock();
        if registry.subscribers.is_empty() {
            registry.scanned_seq = store.last_change_seq();
        }
        registry
    }

    /// Takes up the next changes: the followed keys among them, each with its last change, in the order of these, and up to
    /// where that goes. None where there is nothing to take up; then the next change rings.
    fn scan_changes(&self, store: &Store) -> Option<(Vec<WatchedChange>, Seq)> {
        let mut registry = self.lock();
        if registry.subscribers.is_empty() {
            return None;
        }
        let Some(changes) = store.changes_after(registry.scanned_seq, CHANGE_BATCH_MAX, true) else {
            registry.scanned_seq = store.last_change_seq();
            registry.delivered_seq = registry.scanned_seq;
            let reset = reset_event(self.event_id(registry.delivered_seq), ResetReason::TooMany);
            // Whoever has no room for it has lost its place in the log, too.
            registry.subscribers.iter().for_each(|subscriber| subscriber.queue.push(Seq(1), &reset));
            return Some((Vec::new(), registry.delivered_seq));
        };
        let end_seq = changes.last_seq()?;
        registry.scanned_seq = end_seq;
        let (mut seen, mut watched) = (HashSet::new(), Vec::new());
        for (seq, bytes) in changes.iter().rev().filter(|(_, bytes)| !bytes.starts_with(RESERVED_PREFIX)) {
            let (mut needs_plain, mut needs_values, mut needs_signal) = (false, false, false);
            for subscriber in registry.subscribers.matching(bytes) {
                match subscriber.interest {
                    Interest::Events { with_values } => {
                        *(if with_values { &mut needs_values } else { &mut needs_plain }) = true
                    }
                    Interest::KeyChange { key_len } => needs_signal |= key_len == bytes.len(),
                }
            }
            if (needs_plain || needs_values || needs_signal)
                && seen.insert(bytes)
                && let Ok(key) = Key::new(bytes.to_vec())
            {
                watched.push(WatchedChange { seq, key, needs_plain, needs_values });
            }
        }
        watched.reverse();
        Some((watched, end_seq))
    }

    /// Hands events to those who follow their keys. All changes up to `upto` are told with them.
    fn deliver(&self, events: &[RenderedChange], end_seq: Seq) {
        let mut registry = self.lock();
        for change in events {
            let key = change.key.as_bytes();
            for subscriber in
                registry.subscribers.matching(key).filter(|subscriber| subscriber.start_seq < change.seq)
            {
                let event = match subscriber.interest {
                    Interest::KeyChange { key_len } if key_len == key.len() => {
                        subscriber.queue.signal_change();
                        continue;
                    }
                    Interest::KeyChange { .. } => continue,
                    Interest::Events { with_values: true } => &change.with_values,
                    Interest::Events { with_values: false } => &change.without_values,
                };
                if let Some(event) = event {
                    subscriber.queue.push(change.seq, event);
                }
            }
        }
        registry.delivered_seq = registry.delivered_seq.max(end_seq);
    }

    /// Ends all watches that there are, for a reason that people are told.
    fn disconnect_all(&self, detail: &str) {
        let final_event = disconnect_event(DisconnectReason::NotReady, detail);
        self.lock().subscribers.iter().for_each(|subscriber| subscriber.queue.close(final_event.clone()));
    }

    /// The same for ever.
    fn close(&self, detail: &str) {
        self.lock().closed = true;
        self.disconnect_all(detail);
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        // What a panic may leave half done is at worst an event that is not told, and the task's end closes all.
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// Who follows a key: everybody whose prefix it begins with, found without asking each.

/// Items by prefix. An empty prefix is one of every key.
#[derive(Debug)]
pub struct PrefixIndex<T> {
    by_prefix: BTreeMap<Box<[u8]>, BTreeMap<u64, T>>,
    next_id: u64,
}

/// Where an item lies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexHandle {
    prefix: Box<[u8]>,
    id: u64,
}

impl<T> Default for PrefixIndex<T> {
    fn default() -> Self {
        Self { by_prefix: BTreeMap::new(), next_id: 0 }
    }
}

impl<T> PrefixIndex<T> {
    /// Adds an item, and says where it lies.
    pub fn insert(&mut self, prefix: &[u8], item: T) -> IndexHandle {
        let id = self.next_id;
        self.next_id += 1;
        self.by_prefix.entry(prefix.into()).or_default().insert(id, item);
        IndexHandle { prefix: prefix.into(), id }
    }

    /// Takes an item out, if it is there.
    pub fn remove(&mut self, handle: &IndexHandle) {
        if let Some(items) = self.by_prefix.get_mut(&handle.prefix) {
            items.remove(&handle.id);
            if items.is_empty() {
                self.by_prefix.remove(&handle.prefix);
            }
        }
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// All items.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.by_prefix.values().flat_map(BTreeMap::values)
    }

    /// The items whose prefix this key begins with, those of the longest first.
    ///
    /// The greatest prefix at or before a key either begins it, or says by what the two have in common how long others can
    /// be at most. So this takes a step or two, and never more than the key has bytes.
    pub fn matching<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a T> {
        let mut remaining = Some(key);
        let groups = std::iter::from_fn(move || {
            loop {
                let range: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Included(remaining?));
                let (prefix, items) = self.by_prefix.range::<[u8], _>(range).next_back()?;
                let common = prefix.iter().zip(key).take_while(|(left, right)| left == right).count();
                if common == prefix.len() {
                    remaining = common.checked_sub(1).and_then(|shorter| key.get(..shorter));
                    return Some(items.values());
                }
                remaining = key.get(..common);
            }
        });
        groups.flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(index: &PrefixIndex<&'static str>, key: &str) -> Vec<&'static str> {
        index.matching(key.as_bytes()).copied().collect()
    }

    #[test]
    fn finds_items_whose_prefix_matches_key() {
        let mut index = PrefixIndex::default();
        let handles: Vec<IndexHandle> = ["a/b/", "a/", "a/c", "", "a/b/", "b", "a/b/x1", "a/b/y"]
            .into_iter()
            .map(|prefix| index.insert(prefix.as_bytes(), prefix))
            .collect();
        assert_eq!(matches(&index, "a/b/x2"), ["a/b/", "a/b/", "a/", ""]);
        assert_eq!(matches(&index, "a/b/x1"), ["a/b/x1", "a/b/", "a/b/", "a/", ""]);
        assert_eq!(matches(&index, "a"), [""]);
        assert_eq!(matches(&index, "zz"), [""]);
        index.remove(&handles[3]);
        index.remove(&handles[0]);
        index.remove(&handles[0]);
        assert_eq!(matches(&index, "a/b/x2"), ["a/b/", "a/"]);
        assert_eq!(matches(&index, "zz"), [""; 0]);
        handles.iter().for_each(|handle| index.remove(handle));
        assert!(index.is_empty() && index.iter().next().is_none());
    }

    #[test]
    fn matches_linear_scan() {
        // Every word of up to four letters out of two, and one between and around them.
        let mut words = vec![Vec::new()];
        for length in 0..4 {
            let longer: Vec<Vec<u8>> = words.iter().filter(|word| word.len() == length).cloned().collect();
            words.extend(longer.iter().flat_map(|word| [1, 7].map(|letter| [&word[..], &[letter]].concat())));
        }
        for seed in 0_u64..200 {
            let is_selected =
                |position: usize| (seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (position % 61)) & 1 == 1;
            let mut index = PrefixIndex::default();
            let prefixes: Vec<&Vec<u8>> = (0..words.len())
                .filter(|position| is_selected(*position))
                .map(|position| &words[position])
                .collect();
            prefixes.iter().for_each(|prefix| drop(index.insert(prefix, (*prefix).clone())));
            for key in
                words.iter().flat_map(|word| [0, 1, 4, 7, 9].map(|letter| [&word[..], &[letter]].concat()))
            {
                let mut expected: Vec<&Vec<u8>> =
                    prefixes.iter().copied().filter(|prefix| key.starts_with(prefix)).collect();
                expected.sort_by_key(|prefix| std::cmp::Reverse(prefix.len()));
                assert_eq!(index.matching(&key).collect::<Vec<_>>(), expected, "{key:?} seed {seed}");
            }
        }
    }
}
