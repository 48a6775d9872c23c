//! What the core wants done to the store ([`crate::core::Action`]), and the event by which it is told what came of it.

use model::{Entry, Hlc, Key};
use storage::{GcBounds, Store, StoreError};

use crate::core::Event;
use crate::stability::remove_siblings;

/// Merges entries. Says, too, how many dots came with two contents, which a disk or a clone of a node is at fault for.
pub fn merge(store: &Store, op: u64, entries: &[(Key, Entry)]) -> (Event, usize) {
    match store.merge(entries) {
        Ok(merged) => (Event::Stored { op, changed: merged.changed }, merged.dot_collisions),
        Err(error) => (stopped_event(error), 0),
    }
}

/// Takes siblings out that are in the quarantine file, durably: what is in neither place is lost.
pub fn remove_quarantined(store: &Store, op: u64, entries: &[(Key, Entry)]) -> Event {
    let stored = |()| Event::Stored { op, changed: vec![true; entries.len()] };
    remove_siblings(store, entries).map_or_else(stopped_event, stored)
}

/// Moves the store along to these marks by one step.
pub fn advance_gc(store: &Store, op: u64, gc_bounds: GcBounds, rows_max: usize) -> Event {
    store
        .advance_gc(gc_bounds, rows_max)
        .map_or_else(stopped_event, |step| Event::GcAdvanced { op, done: step.done })
}

/// Takes tombstones off the disk, one step of that.
pub fn purge(store: &Store, op: u64, watermark: Hlc, rows_max: usize) -> Event {
    store
        .purge_tombstones(watermark, rows_max)
        .map_or_else(stopped_event, |step| Event::Purged { op, done: step.done })
}

/// Takes a step of what the store has put off.
pub fn maintain(store: &Store) -> Option<Event> {
    store.maintain().err().map(stopped_event)
}

fn stopped_event(error: StoreError) -> Event {
    Event::StoreStopped { reason: error.to_string() }
}
