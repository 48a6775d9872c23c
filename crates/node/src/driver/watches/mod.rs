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

mod expiring;
mod line;
mod reader;

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use gossip::core::ServingState;
use http_api::{DisconnectReason, EventId, ResetReason, disconnect_event, reset_event};
use line::Line;
use model::{Key, RESERVED_PREFIX, WriterId};
pub use reader::{bell, watch};
use storage::{Seq, Store};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::member::ActiveMember;
pub use crate::driver::watches::reader::begin;

/// Changes that are taken up in one go.
const CHANGES_TOGETHER_MAX: usize = 8_192;

/// Everybody who follows keys of a member, in one incarnation of it.
pub struct Watches {
    incarnation: WriterId,
    max: usize,
    places: Arc<Semaphore>,
    table: Mutex<Table>,
    /// Rung when there may be something to tell.
    bell: Arc<Notify>,
    waiting_bytes: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Table {
    seats: Index<Seat>,
    /// The task has taken up all changes up to here ...
    taken_up: Seq,
    /// ... and has told all up to here.
    told: Seq,
    /// No more are taken.
    closed: bool,
}

/// Somebody who is told changes as they happen.
struct Seat {
    /// Those up to here it knows already, or does not ask for.
    from: Seq,
    wants: Wants,
    line: Arc<Line>,
}

/// What somebody is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wants {
    /// Events, with or without values.
    Events { values: bool },
    /// That something has changed under a key of so many bytes, not under longer ones.
    Bell { key_bytes: usize },
}

/// A changed key that somebody follows.
pub(crate) struct Found {
    seq: Seq,
    key: Key,
    plain: bool,
    valued: bool,
}

/// A key's event, as far as somebody wants it.
struct Told {
    seq: Seq,
    key: Key,
    plain: Option<Bytes>,
    valued: Option<Bytes>,
}

/// A seat, until it is dropped.
struct Seated {
    watches: Arc<Watches>,
    place: Place,
    line: Arc<Line>,
    from: Seq,
}

impl Drop for Seated {
    fn drop(&mut self) {
        self.watches.lock().seats.remove(&self.place);
    }
}

/// Whether a member tells changes: it is neither behind nor stopped.
fn serves(member: &ActiveMember) -> bool {
    matches!(member.status.borrow().serving, ServingState::Ready | ServingState::Leaving)
}

/// Watches and waiting reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchesMeasured {
    /// How many are open.
    pub open: usize,
    /// How many may be.
    pub max: usize,
    /// Bytes of events that they have not read yet.
    pub waiting_bytes: usize,
}

impl Watches {
    /// Of one incarnation, at most `max` at once.
    pub fn new(incarnation: WriterId, max: usize) -> Arc<Self> {
        Arc::new(Self {
            incarnation,
            max,
            places: Arc::new(Semaphore::new(max)),
            table: Mutex::default(),
            bell: Arc::default(),
            waiting_bytes: Arc::default(),
        })
    }

    /// A place for one more, or how many there are.
    fn place(&self) -> Result<OwnedSemaphorePermit, usize> {
        Arc::clone(&self.places).try_acquire_owned().map_err(|_| self.max)
    }

    /// How many there are, and what waits for them.
    pub fn measured(&self) -> WatchesMeasured {
        WatchesMeasured {
            open: self.max.saturating_sub(self.places.available_permits()),
            max: self.max,
            waiting_bytes: self.waiting_bytes.load(Ordering::Relaxed),
        }
    }

    fn id(&self, change: Seq) -> EventId {
        EventId { incarnation: self.incarnation, sequence: change.0 }
    }

    /// Seats somebody, who is told all changes that have not been taken up yet.
    fn seat(self: &Arc<Self>, table: &mut Table, prefix: &[u8], wants: Wants) -> Seated {
        let line = Arc::new(Line::new(&self.waiting_bytes));
        let from = table.taken_up;
        let place = table.seats.add(prefix, Seat { from, wants, line: Arc::clone(&line) });
        self.bell.notify_one();
        Seated { watches: Arc::clone(self), place, line, from }
    }

    /// The table, with nothing to take up where nobody has followed it so far.
    fn current(&self, store: &Store) -> MutexGuard<'_, Table> {
        let mut table = self.lock();
        if table.seats.is_empty() {
            table.taken_up = store.last_change_seq();
        }
        table
    }

    /// Takes up the next changes: the followed keys among them, each with its last change, in the order of these, and up to
    /// where that goes. None where there is nothing to take up; then the next change rings.
    fn take_up(&self, store: &Store) -> Option<(Vec<Found>, Seq)> {
        let mut table = self.lock();
        if table.seats.is_empty() {
            return None;
        }
        let Some(changes) = store.changes_after(table.taken_up, CHANGES_TOGETHER_MAX, true) else {
            table.taken_up = store.last_change_seq();
            table.told = table.taken_up;
            let reset = reset_event(self.id(table.told), ResetReason::TooMany);
            // Whoever has no room for it has lost its place in the log, too.
            table.seats.all().for_each(|seat| seat.line.push(Seq(1), &reset));
            return Some((Vec::new(), table.told));
        };
        let upto = changes.last_seq()?;
        table.taken_up = upto;
        let (mut seen, mut found) = (HashSet::new(), Vec::new());
        for (seq, bytes) in changes.iter().rev().filter(|(_, bytes)| !bytes.starts_with(RESERVED_PREFIX)) {
            let (mut plain, mut valued, mut rings) = (false, false, false);
            for seat in table.seats.of(bytes) {
                match seat.wants {
                    Wants::Events { values } => *(if values { &mut valued } else { &mut plain }) = true,
                    Wants::Bell { key_bytes } => rings |= key_bytes == bytes.len(),
                }
            }
            if (plain || valued || rings)
                && seen.insert(bytes)
                && let Ok(key) = Key::new(bytes.to_vec())
            {
                found.push(Found { seq, key, plain, valued });
            }
        }
        found.reverse();
        Some((found, upto))
    }

    /// Hands events to those who follow their keys. All changes up to `upto` are told with them.
    fn tell(&self, events: &[Told], upto: Seq) {
        let mut table = self.lock();
        for told in events {
            let key = told.key.as_bytes();
            for seat in table.seats.of(key).filter(|seat| seat.from < told.seq) {
                let event = match seat.wants {
                    Wants::Bell { key_bytes } if key_bytes == key.len() => {
                        seat.line.ring();
                        continue;
                    }
                    Wants::Bell { .. } => continue,
                    Wants::Events { values: true } => &told.valued,
                    Wants::Events { values: false } => &told.plain,
                };
                if let Some(event) = event {
                    seat.line.push(told.seq, event);
                }
            }
        }
        table.told = table.told.max(upto);
    }

    /// Ends all watches that there are, for a reason that people are told.
    fn end_all(&self, why: &str) {
        let last = disconnect_event(DisconnectReason::NotReady, why);
        self.lock().seats.all().for_each(|seat| seat.line.end(last.clone()));
    }

    /// The same for ever.
    fn close(&self, why: &str) {
        self.lock().closed = true;
        self.end_all(why);
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        // What a panic may leave half done is at worst an event that is not told, and the task's end closes all.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// Who follows a key: everybody whose prefix it begins with, found without asking each.

/// Items by prefix. An empty prefix is one of every key.
#[derive(Debug)]
pub struct Index<T> {
    by_prefix: BTreeMap<Box<[u8]>, BTreeMap<u64, T>>,
    next: u64,
}

/// Where an item lies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    prefix: Box<[u8]>,
    number: u64,
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Self { by_prefix: BTreeMap::new(), next: 0 }
    }
}

impl<T> Index<T> {
    /// Adds an item, and says where it lies.
    pub fn add(&mut self, prefix: &[u8], item: T) -> Place {
        let number = self.next;
        self.next += 1;
        self.by_prefix.entry(prefix.into()).or_default().insert(number, item);
        Place { prefix: prefix.into(), number }
    }

    /// Takes an item out, if it is there.
    pub fn remove(&mut self, place: &Place) {
        if let Some(items) = self.by_prefix.get_mut(&place.prefix) {
            items.remove(&place.number);
            if items.is_empty() {
                self.by_prefix.remove(&place.prefix);
            }
        }
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// All items.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.by_prefix.values().flat_map(BTreeMap::values)
    }

    /// The items whose prefix this key begins with, those of the longest first.
    ///
    /// The greatest prefix at or before a key either begins it, or says by what the two have in common how long others can
    /// be at most. So this takes a step or two, and never more than the key has bytes.
    pub fn of<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a T> {
        let mut rest = Some(key);
        let found = std::iter::from_fn(move || {
            loop {
                let upto: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Included(rest?));
                let (prefix, items) = self.by_prefix.range::<[u8], _>(upto).next_back()?;
                let common = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
                if common == prefix.len() {
                    rest = common.checked_sub(1).and_then(|shorter| key.get(..shorter));
                    return Some(items.values());
                }
                rest = key.get(..common);
            }
        });
        found.flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(index: &Index<&'static str>, key: &str) -> Vec<&'static str> {
        index.of(key.as_bytes()).copied().collect()
    }

    #[test]
    fn a_key_finds_those_whose_prefix_it_begins_with() {
        let mut index = Index::default();
        let places: Vec<Place> = ["a/b/", "a/", "a/c", "", "a/b/", "b", "a/b/x1", "a/b/y"]
            .into_iter()
            .map(|prefix| index.add(prefix.as_bytes(), prefix))
            .collect();
        assert_eq!(found(&index, "a/b/x2"), ["a/b/", "a/b/", "a/", ""]);
        assert_eq!(found(&index, "a/b/x1"), ["a/b/x1", "a/b/", "a/b/", "a/", ""]);
        assert_eq!(found(&index, "a"), [""]);
        assert_eq!(found(&index, "zz"), [""]);
        index.remove(&places[3]);
        index.remove(&places[0]);
        index.remove(&places[0]);
        assert_eq!(found(&index, "a/b/x2"), ["a/b/", "a/"]);
        assert_eq!(found(&index, "zz"), [""; 0]);
        places.iter().for_each(|place| index.remove(place));
        assert!(index.is_empty() && index.all().next().is_none());
    }

    #[test]
    fn it_finds_what_asking_each_finds() {
        // Every word of up to four letters out of two, and one between and around them.
        let mut words = vec![Vec::new()];
        for length in 0..4 {
            let longer: Vec<Vec<u8>> = words.iter().filter(|word| word.len() == length).cloned().collect();
            words.extend(longer.iter().flat_map(|word| [1, 7].map(|letter| [&word[..], &[letter]].concat())));
        }
        for seed in 0_u64..200 {
            let is_in = |at: usize| (seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (at % 61)) & 1 == 1;
            let mut index = Index::default();
            let prefixes: Vec<&Vec<u8>> =
                (0..words.len()).filter(|at| is_in(*at)).map(|at| &words[at]).collect();
            prefixes.iter().for_each(|prefix| drop(index.add(prefix, (*prefix).clone())));
            for key in
                words.iter().flat_map(|word| [0, 1, 4, 7, 9].map(|letter| [&word[..], &[letter]].concat()))
            {
                let mut asked: Vec<&Vec<u8>> =
                    prefixes.iter().copied().filter(|prefix| key.starts_with(prefix)).collect();
                asked.sort_by_key(|prefix| std::cmp::Reverse(prefix.len()));
                assert_eq!(index.of(&key).collect::<Vec<_>>(), asked, "{key:?} seed {seed}");
            }
        }
    }
}
