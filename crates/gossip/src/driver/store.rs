//! What the core wants done to the store ([`crate::core::Action`]), and the event by which it is told what came of it.

use model::{Entry, Hlc, Key};
use storage::{GcBounds, Store, StoreError};

use crate::core::Event;
use crate::stability::take_out;

/// Merges entries. Says, too, how many dots came with two contents, which a disk or a clone of a node is at fault for.
pub fn merge(store: &Store, op: u64, entries: &[(Key, Entry)]) -> (Event, usize) {
    match store.merge(entries) {
        Ok(merged) => (Event::Stored { op, changed: merged.changed }, merged.dot_collisions),
        Err(error) => (stopped(error), 0),
    }
}

/// Takes siblings out that are in the quarantine file, durably: what is in neither place is lost.
pub fn quarantined(store: &Store, op: u64, entries: &[(Key, Entry)]) -> Event {
    let stored = |()| Event::Stored { op, changed: vec![true; entries.len()] };
    take_out(store, entries).map_or_else(stopped, stored)
}

/// Moves the store along to these marks by one step.
pub fn advance(store: &Store, op: u64, marks: GcBounds, rows: usize) -> Event {
    store.advance_gc(marks, rows).map_or_else(stopped, |step| Event::Advanced { op, done: step.done })
}

/// Takes tombstones off the disk, one step of that.
pub fn forget(store: &Store, op: u64, upto: Hlc, rows: usize) -> Event {
    store.purge_tombstones(upto, rows).map_or_else(stopped, |step| Event::Forgot { op, done: step.done })
}

/// Takes a step of what the store has put off.
pub fn maintain(store: &Store) -> Option<Event> {
    store.maintain().err().map(stopped)
}

fn stopped(error: StoreError) -> Event {
    Event::StoreStopped { reason: error.to_string() }
}
