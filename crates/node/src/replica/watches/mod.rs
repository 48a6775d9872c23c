//! Watches, which stream key changes to clients, whether a change came from a local write, gossip or a
//! repair.
//!
//! | module | contents |
//! |---|---|
//! | `reader` | each client's event stream |
//! | `dispatcher` | the task that feeds all streams |
//! | `render` | the events for the current state of keys |
//! | `renewals` | the values that a watch need not send again |
//! | `freshness` | how current a stream's events are |
//! | `queue` | the bounded event queue of one subscriber |
//! | `expiry` | the task that adds expired keys to the change log, because an expiry involves no write |
//!
//! The store keeps a bounded log of changed keys, and a single dispatcher task scans it for all subscribers.
//! For each watched key, the dispatcher reads the current value, encodes the event once per format, waits
//! until the value is durable, and queues the event for each subscriber. Rapid changes to a key are therefore
//! coalesced, and a write never waits for a client.
//!
//! If a subscriber's queue overflows, or there is no memory for an event, the subscriber's stream reads the log
//! itself, at the client's pace. If the log drops changes that the client has not received yet, the client is disconnected,
//! or gets a new snapshot if it has asked for snapshots.

mod dispatcher;
mod expiry;
mod freshness;
mod queue;
mod reader;
mod render;
mod renewals;
mod wakeup;

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use model::{Key, RESERVED_PREFIX, WriterId};
use parking_lot::{Mutex, MutexGuard};
use queue::{EventQueue, WatchMemory};
pub use reader::{watch, watch_key};
use renewals::{Fingerprint, KeyBudget, SentValues};
use service::{DisconnectReason, EventEncoder, EventId, ResetReason, WatchEvent};
use storage::{Seq, Store};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub use self::dispatcher::spawn_dispatcher;

/// The maximum number of changes that the dispatcher scans in one batch.
const CHANGE_BATCH_MAX: usize = 8_192;
/// How many snapshots may read at a time, so that a crowd of them cannot delay requests and heartbeats.
const SNAPSHOT_STEPS_MAX: usize = 8;

/// All watches on a replica. Each incarnation (one run of the node as a member) has a separate instance.
pub struct Watches {
    /// Part of every event ID, because sequence numbers are valid only within one incarnation.
    incarnation: WriterId,
    watches_max: usize,
    /// The limit, plus the watches beyond it that only admins may open.
    permits_max: usize,
    permits: Arc<Semaphore>,
    snapshot_steps: Semaphore,
    registry: Mutex<Registry>,
    /// Wakes the dispatcher when there may be changes to deliver.
    dispatcher_wakeup: Arc<Notify>,
    memory: Arc<WatchMemory>,
    renewal_budget: KeyBudget,
}

/// The subscribers, and the dispatcher's position in the change log.
#[derive(Default)]
struct Registry {
    subscribers: PrefixIndex<Subscriber>,
    /// The dispatcher has scanned all changes up to this sequence number.
    scanned_seq: Seq,
    /// The dispatcher has delivered all changes up to this sequence number.
    delivered_seq: Seq,
    /// True once the dispatcher has stopped. New watches are then rejected.
    closed: bool,
}

/// A recipient of live changes from the dispatcher.
struct Subscriber {
    /// The subscriber receives only changes after this sequence number.
    start_seq: Seq,
    interest: Interest,
    /// Present if the subscriber omits renewals.
    sent_values: Option<Arc<SentValues>>,
    queue: Arc<EventQueue>,
}

/// The kind of notification that a subscriber needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interest {
    /// An event for each change under the prefix.
    Events { format: EventFormat, sends_snapshots: bool },
    /// A wakeup whenever one specific key changes, as a long-polling read needs. The key is registered as a
    /// prefix, which also matches longer keys. To exclude those, a changed key's length must equal `key_len`.
    KeyChange { key_len: usize },
}

/// How events are encoded. Subscribers with equal formats share the bytes of each event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EventFormat {
    encoder: EventEncoder,
    with_values: bool,
}

impl EventFormat {
    fn encode(self, event: &WatchEvent<'_>) -> Bytes {
        (self.encoder.encode)(event)
    }
}

impl Subscriber {
    /// Encodes an event for this subscriber. A subscriber to a single key needs only a wakeup, so it gets
    /// empty bytes.
    fn encode(&self, event: &WatchEvent<'_>) -> Bytes {
        match self.interest {
            Interest::Events { format, .. } => format.encode(event),
            Interest::KeyChange { .. } => Bytes::new(),
        }
    }

    /// Queues the event for `change`, unless it is a renewal that this subscriber omits.
    fn deliver(&self, change: &RenderedChange, format: EventFormat) {
        if let Some(sent_values) = &self.sent_values
            && sent_values.record(&change.key, change.fingerprint)
        {
            return;
        }
        match change.events.iter().find(|(event_format, _)| *event_format == format) {
            Some((_, Some(event))) => self.queue.push(change.seq, event),
            Some((_, None)) => self.queue.overflow(change.seq),
            None => {}
        }
    }
}

/// A changed key that has at least one subscriber.
pub(crate) struct WatchedChange {
    seq: Seq,
    key: Key,
    /// The distinct formats of its subscribers.
    formats: Vec<EventFormat>,
    /// Whether any of its subscribers omits renewals.
    needs_fingerprint: bool,
}

/// The event for a changed key, encoded in each format that a subscriber needs.
struct RenderedChange {
    seq: Seq,
    key: Key,
    /// An event is `None` if there was no memory to keep it.
    events: Vec<(EventFormat, Option<Bytes>)>,
    fingerprint: Option<Fingerprint>,
}

/// A subscriber's registration, which is removed on drop.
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

/// Statistics of watches, including long-polling reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchStats {
    /// The number of open watches.
    pub open: usize,
    /// The limit on open watches.
    pub max: usize,
    /// The total size of the events that clients have not read yet.
    pub queued_bytes: usize,
}

impl Watches {
    /// Creates an empty registry that allows `watches_max` concurrent watches, and `admin_watches` more.
    pub fn new(
        incarnation: WriterId,
        watches_max: usize,
        admin_watches: usize,
        response_memory_max: u64,
    ) -> Arc<Self> {
        let permits_max = watches_max.saturating_add(admin_watches).min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            incarnation,
            watches_max,
            permits_max,
            permits: Arc::new(Semaphore::new(permits_max)),
            snapshot_steps: Semaphore::new(SNAPSHOT_STEPS_MAX),
            registry: Mutex::default(),
            dispatcher_wakeup: Arc::default(),
            memory: Arc::new(WatchMemory::new(response_memory_max)),
            renewal_budget: KeyBudget::new(response_memory_max / 4),
        })
    }

    /// Acquires a permit for a new watch. If none is available, the error contains the limit.
    fn try_acquire_permit(&self) -> Result<OwnedSemaphorePermit, usize> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_| self.watches_max)
    }

    pub fn stats(&self) -> WatchStats {
        WatchStats {
            open: self.permits_max.saturating_sub(self.permits.available_permits()),
            max: self.watches_max,
            queued_bytes: self.memory.queued_bytes.load(Ordering::Relaxed),
        }
    }

    fn event_id(&self, change_seq: Seq) -> EventId {
        EventId { incarnation: self.incarnation, sequence: change_seq.0 }
    }

    /// Registers a subscriber for all changes that the dispatcher has not scanned yet.
    fn subscribe(
        self: &Arc<Self>,
        registry: &mut Registry,
        prefix: &[u8],
        interest: Interest,
        sent_values: Option<Arc<SentValues>>,
    ) -> Subscription {
        let queue = Arc::new(EventQueue::new(&self.memory));
        let start_seq = registry.scanned_seq;
        let handle = registry
            .subscribers
            .insert(prefix, Subscriber { start_seq, interest, sent_values, queue: Arc::clone(&queue) });
        self.dispatcher_wakeup.notify_one();
        Subscription { watches: Arc::clone(self), handle, queue, start_seq }
    }

    /// Locks the registry and makes `scanned_seq` a valid starting point for a new subscriber. The dispatcher
    /// does not scan while there are no subscribers, so in that case `scanned_seq` moves to the end of the
    /// change log.
    fn lock_for_subscribing(&self, store: &Store) -> MutexGuard<'_, Registry> {
        let mut registry = self.lock();
        if registry.subscribers.is_empty() {
            registry.scanned_seq = store.last_change_seq();
        }
        registry
    }

    /// Scans the next batch of changes. Returns the changed keys that have a subscriber, and the sequence
    /// number at which the batch ends. Each key appears once, at the position of its latest change.
    ///
    /// Returns `None` if there is nothing to scan. The next change or subscription then wakes the dispatcher.
    fn scan_changes(&self, store: &Store) -> Option<(Vec<WatchedChange>, Seq)> {
        let mut registry = self.lock();
        if registry.subscribers.is_empty() {
            return None;
        }
        let notify_if_empty = true;
        let Some(changes) = store.changes_after(registry.scanned_seq, CHANGE_BATCH_MAX, notify_if_empty)
        else {
            // The log has dropped changes that were never scanned. All subscribers get a reset event, which
            // tells their clients that they may have missed changes.
            registry.scanned_seq = store.last_change_seq();
            registry.delivered_seq = registry.scanned_seq;
            let reset =
                WatchEvent::Reset { id: self.event_id(registry.delivered_seq), reason: ResetReason::TooMany };
            // A full queue drops the reset event, and its subscriber then tries to replay the log from the
            // sequence number passed to `push`. The log no longer contains `Seq(1)`, so the replay fails and
            // the subscriber is disconnected instead of silently missing changes. The same failure starts a snapshot.
            registry.subscribers.iter().for_each(|subscriber| match subscriber.interest {
                Interest::Events { sends_snapshots: true, .. } => subscriber.queue.overflow(Seq(1)),
                _ => subscriber.queue.push(Seq(1), &subscriber.encode(&reset)),
            });
            return Some((Vec::new(), registry.delivered_seq));
        };
        let end_seq = changes.last_seq()?;
        registry.scanned_seq = end_seq;
        let (mut seen_keys, mut watched) = (HashSet::new(), Vec::new());
        // Keys with the reserved prefix are internal to the cluster, and clients cannot watch them.
        for (seq, key_bytes) in
            changes.iter().rev().filter(|(_, key_bytes)| !key_bytes.starts_with(RESERVED_PREFIX))
        {
            let (mut formats, mut needs_wakeup, mut needs_fingerprint) = (Vec::new(), false, false);
            for subscriber in registry.subscribers.matching(key_bytes) {
                needs_fingerprint |= subscriber.sent_values.is_some();
                match subscriber.interest {
                    Interest::Events { format, .. } if formats.contains(&format) => {}
                    Interest::Events { format, .. } => formats.push(format),
                    Interest::KeyChange { key_len } => needs_wakeup |= key_len == key_bytes.len(),
                }
            }
            if (needs_wakeup || !formats.is_empty())
                && seen_keys.insert(key_bytes)
                && let Ok(key) = Key::new(key_bytes.to_vec())
            {
                watched.push(WatchedChange { seq, key, formats, needs_fingerprint });
            }
        }
        watched.reverse();
        Some((watched, end_seq))
    }

    /// Wakes the dispatcher as soon as the log has a change that it has not scanned.
    fn wake_on_unscanned_change(&self, store: &Store) {
        let scanned_seq = self.lock().scanned_seq;
        let changes = store.changes_after(scanned_seq, 1, /* notify_if_empty */ true);
        if changes.is_none_or(|changes| changes.last_seq().is_some()) {
            self.dispatcher_wakeup.notify_one();
        }
    }

    /// Queues events for the subscribers of their keys, and marks all changes up to `end_seq` as delivered.
    fn deliver(&self, changes: &[RenderedChange], end_seq: Seq) {
        let mut registry = self.lock();
        for change in changes {
            let key = change.key.as_bytes();
            for subscriber in
                registry.subscribers.matching(key).filter(|subscriber| subscriber.start_seq < change.seq)
            {
                match subscriber.interest {
                    Interest::KeyChange { key_len } if key_len == key.len() => subscriber.queue.wake_reader(),
                    Interest::KeyChange { .. } => {}
                    Interest::Events { format, .. } => subscriber.deliver(change, format),
                }
            }
        }
        registry.delivered_seq = registry.delivered_seq.max(end_seq);
    }

    /// Disconnects all current watches, with `detail` as the explanation for clients.
    fn disconnect_all(&self, detail: &str) {
        let final_event = WatchEvent::Disconnect { reason: DisconnectReason::NotReady, detail };
        self.lock()
            .subscribers
            .iter()
            .for_each(|subscriber| subscriber.queue.close(subscriber.encode(&final_event)));
    }

    /// Disconnects all watches and rejects new ones.
    fn close(&self, detail: &str) {
        self.lock().closed = true;
        self.disconnect_all(detail);
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }
}

/// A collection of items, indexed by prefix, that finds the items matching a key without a linear scan. The
/// empty prefix matches every key.
#[derive(Debug)]
pub struct PrefixIndex<T> {
    by_prefix: BTreeMap<Box<[u8]>, BTreeMap<u64, T>>,
    next_id: u64,
}

/// Identifies an item in a `PrefixIndex`.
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
    /// Inserts an item and returns the handle for removing it.
    pub fn insert(&mut self, prefix: &[u8], item: T) -> IndexHandle {
        let id = self.next_id;
        self.next_id += 1;
        self.by_prefix.entry(prefix.into()).or_default().insert(id, item);
        IndexHandle { prefix: prefix.into(), id }
    }

    /// Removes an item, if it is present.
    pub fn remove(&mut self, handle: &IndexHandle) {
        if let Some(items) = self.by_prefix.get_mut(&handle.prefix) {
            items.remove(&handle.id);
            if items.is_empty() {
                self.by_prefix.remove(&handle.prefix);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.by_prefix.values().flat_map(BTreeMap::values)
    }

    /// Returns the items whose prefix matches `key`, longest prefix first.
    ///
    /// Each step looks up the greatest stored prefix that sorts at or before the key. If that prefix matches,
    /// the search continues with shorter prefixes. Otherwise the search continues with the leading bytes that
    /// this prefix and the key have in common, because no match can be longer. The search usually takes one
    /// or two steps, and at most one per byte of the key.
    pub fn matching<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a T> {
        let mut search_key = Some(key);
        let groups = std::iter::from_fn(move || {
            loop {
                let range: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Included(search_key?));
                let (prefix, items) = self.by_prefix.range::<[u8], _>(range).next_back()?;
                let common_len = prefix.iter().zip(key).take_while(|(left, right)| left == right).count();
                if common_len == prefix.len() {
                    search_key = common_len.checked_sub(1).and_then(|shorter| key.get(..shorter));
                    return Some(items.values());
                }
                search_key = key.get(..common_len);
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
    fn agrees_with_linear_scan() {
        // The prefixes are all words of up to four letters over the alphabet {1, 7}. Each key is such a word
        // plus one of 0, 1, 4, 7 and 9, so keys sort before, between and after the prefixes.
        let mut words = vec![Vec::new()];
        for length in 0..4 {
            let words_to_extend: Vec<Vec<u8>> =
                words.iter().filter(|word| word.len() == length).cloned().collect();
            words.extend(
                words_to_extend.iter().flat_map(|word| [1, 7].map(|letter| [&word[..], &[letter]].concat())),
            );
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
