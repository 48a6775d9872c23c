//! The expiry rules for plain values. They are restated here, so that a fault in the product cannot change the model too.

use model::{Entry, Hlc, Sibling};
use storage::GcBounds;

/// A value also expires with a newer one whose TTL was updated after the value was written.
fn remove_expired(entry: &mut Entry, time: Hlc) {
    let expired = entry.remove_siblings(|sibling| sibling.expiry().is_expired_at(time));
    let caps = |newer: &Sibling, older: &Sibling| {
        newer.dot() > older.dot() && newer.ttl().updated >= older.dot().hlc
    };
    entry.remove_siblings(|older| expired.iter().any(|newer| caps(newer, older)));
}

/// Returns what garbage collection leaves of an entry.
pub fn collect(mut entry: Entry, bounds: GcBounds) -> Option<Entry> {
    remove_expired(&mut entry, bounds.extended_horizon);
    let outlives_a_sibling = entry.siblings().iter().any(|sibling| sibling.expiry() < entry.max_expiry());
    if outlives_a_sibling {
        return Some(entry);
    }
    remove_expired(&mut entry, bounds.horizon);
    (!entry.max_expiry().is_expired_at(bounds.horizon)).then_some(entry)
}
