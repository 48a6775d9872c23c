//! The expiry rules for plain values. They are restated here, so that a fault in the product cannot change the model too.

use model::{Entry, ExpiryRules, Hlc, Sibling};
use storage::GcBounds;

/// Returns whether the entry keeps its expired siblings for TTL updates that are still on their way.
pub fn awaits_ttl_updates(entry: &Entry, rules: ExpiryRules) -> bool {
    rules == ExpiryRules::Current || entry.has_extended_siblings()
}

/// Under the current rules, a value also expires with a newer one whose TTL was updated after the value was written.
pub fn remove_expired(entry: &mut Entry, time: Hlc, rules: ExpiryRules) {
    let expired = entry.remove_siblings(|sibling| sibling.expiry().is_expired_at(time));
    if rules == ExpiryRules::Current {
        let caps = |newer: &Sibling, older: &Sibling| {
            newer.dot() > older.dot() && newer.ttl().updated >= older.dot().hlc
        };
        entry.remove_siblings(|older| expired.iter().any(|newer| caps(newer, older)));
    }
}

/// Returns what garbage collection leaves of an entry.
pub fn collect(mut entry: Entry, bounds: GcBounds) -> Option<Entry> {
    remove_expired(&mut entry, bounds.extended_horizon, bounds.expiry_rules);
    let outlives_a_sibling = entry.siblings().iter().any(|sibling| sibling.expiry() < entry.max_expiry());
    if outlives_a_sibling && awaits_ttl_updates(&entry, bounds.expiry_rules) {
        return Some(entry);
    }
    remove_expired(&mut entry, bounds.horizon, bounds.expiry_rules);
    (!entry.max_expiry().is_expired_at(bounds.horizon)).then_some(entry)
}
