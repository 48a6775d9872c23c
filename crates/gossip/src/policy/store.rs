//! Executes the store actions of the protocol state machine ([`crate::core::Action`]) and converts their
//! results into events. `op` is the action's operation ID, which the event repeats.

use model::{Entry, Hlc, Key};
use storage::{BatchMergeOutcome, GcBounds, SlotRowChanges, Store, StoreError};

use crate::core::Event;
use crate::repair::session::LoadInput;
use crate::stability::remove_siblings;

/// Merges entries into the store. Also returns the number of dot collisions: different values with the same
/// dot (write ID). A collision indicates a faulty disk or a cloned node.
pub fn merge(store: &Store, op: u64, entries: &[(Key, Entry)], is_awaited: bool) -> (Event, usize) {
    to_stored_event(op, if is_awaited { store.merge(entries) } else { store.merge_unawaited(entries) })
}

/// Like [`merge`], but for the entries of a repair.
pub fn load(store: &Store, op: u64, input: &LoadInput) -> (Event, usize) {
    let result = match input {
        LoadInput::Entries(entries) => store.load(entries),
        LoadInput::Records(batch) => store.load_records(batch),
    };
    to_stored_event(op, result)
}

fn to_stored_event(op: u64, result: Result<BatchMergeOutcome, StoreError>) -> (Event, usize) {
    match result {
        Ok(merged) => (Event::Stored { op, changed: merged.changed }, merged.dot_collisions),
        Err(error) => (store_stopped_event(error), 0),
    }
}

/// Removes siblings from the store after they were copied to the quarantine file, where an operator can
/// inspect them. The copies must already be durable, or a crash would lose the siblings.
pub fn remove_quarantined(store: &Store, op: u64, entries: &[(Key, Entry)]) -> Event {
    let to_event = |()| Event::Stored { op, changed: vec![true; entries.len()] };
    remove_siblings(store, entries).map_or_else(store_stopped_event, to_event)
}

/// Performs one step of garbage-collecting tombstones and expired values, up to the times in `gc_bounds`.
/// A collected tombstone is hidden from the Merkle tree, but stays on disk until [`purge`] deletes it.
pub fn advance_gc(store: &Store, op: u64, gc_bounds: GcBounds, rows_max: usize) -> Event {
    store
        .advance_gc(gc_bounds, rows_max)
        .map_or_else(store_stopped_event, |step| Event::GcAdvanced { op, done: step.done })
}

/// Performs one step of deleting collected tombstones from disk. It deletes those at or below `watermark`,
/// the time up to which every member has every write.
pub fn purge(store: &Store, op: u64, watermark: Hlc, rows_max: usize) -> Event {
    store
        .purge_tombstones(watermark, rows_max)
        .map_or_else(store_stopped_event, |step| Event::Purged { op, done: step.done })
}

/// Writes the votes on conditional writes. Returns an event only if the core waits for one, or if the write fails.
pub fn save_slots(store: &Store, op: Option<u64>, changes: SlotRowChanges) -> Option<Event> {
    match store.change_slot_rows(changes) {
        Ok(()) => op.map(|op| Event::Stored { op, changed: Vec::new() }),
        Err(error) => Some(store_stopped_event(error)),
    }
}

/// Performs one step of the store's deferred maintenance. Returns an event only if the step fails.
pub fn maintain(store: &Store) -> Option<Event> {
    store.maintain().err().map(store_stopped_event)
}

fn store_stopped_event(error: StoreError) -> Event {
    Event::StoreStopped { reason: error.to_string() }
}
