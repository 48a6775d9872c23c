//! The bounds of garbage collection, and the cursor that tracks its progress towards them.

use std::sync::atomic::{AtomicU64, Ordering};

use model::{Entry, Hlc};

/// The times up to which garbage can be collected. None of them ever decreases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcBounds {
    /// The time up to which every member has every write. A tombstone is no longer needed once all
    /// timestamps in its causal context are at or below this time.
    pub watermark: Hlc,
    /// The expiry horizon. A majority of the members' clocks have passed this time, so values that expire at
    /// or before it can be removed from disk.
    pub horizon: Hlc,
    /// The horizon for single siblings of an entry. It is at most `horizon`, and the store must have every
    /// TTL update up to this time. See [`model::Entry::collect_expired`].
    pub extended_horizon: Hlc,
}

impl GcBounds {
    /// Returns the bounds for a store that has every write up to `watermark`.
    #[must_use]
    pub fn new(watermark: Hlc, horizon: Hlc) -> GcBounds {
        GcBounds { watermark, horizon, extended_horizon: watermark.min(horizon) }
    }

    /// Garbage-collects the expired data of `entry`, and returns whether the entry has changed.
    pub fn collect_expired(self, entry: &mut Entry) -> bool {
        entry.collect_expired(self.horizon, self.extended_horizon)
    }
}

/// GC bounds that can be read without the store's write lock. They are raised only while that lock is held.
#[derive(Debug)]
pub(crate) struct AtomicGcBounds {
    watermark: AtomicU64,
    horizon: AtomicU64,
    extended_horizon: AtomicU64,
}

impl AtomicGcBounds {
    pub(super) fn new(gc_bounds: GcBounds) -> AtomicGcBounds {
        AtomicGcBounds {
            watermark: AtomicU64::new(gc_bounds.watermark.as_u64()),
            horizon: AtomicU64::new(gc_bounds.horizon.as_u64()),
            extended_horizon: AtomicU64::new(gc_bounds.extended_horizon.as_u64()),
        }
    }

    pub(super) fn get(&self) -> GcBounds {
        GcBounds {
            watermark: Hlc::from_u64(self.watermark.load(Ordering::Acquire)),
            horizon: Hlc::from_u64(self.horizon.load(Ordering::Acquire)),
            extended_horizon: Hlc::from_u64(self.extended_horizon.load(Ordering::Acquire)),
        }
    }

    /// Raises each bound to at least the given time, and returns the resulting bounds.
    pub(super) fn raise(&self, gc_bounds: GcBounds) -> GcBounds {
        self.watermark.fetch_max(gc_bounds.watermark.as_u64(), Ordering::AcqRel);
        self.horizon.fetch_max(gc_bounds.horizon.as_u64(), Ordering::AcqRel);
        self.extended_horizon.fetch_max(gc_bounds.extended_horizon.as_u64(), Ordering::AcqRel);
        self.get()
    }
}

/// The progress of tombstone collection, which removes tombstones from the Merkle tree. A tombstone is in the
/// tree if and only if this cursor has not passed it.
///
/// A tombstone's *time* is the newest timestamp in its causal context. Collection proceeds in order of that
/// time, and then of *engine key* (the key on disk).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GcCursor {
    pub(super) time: Hlc,
    /// The last collected engine key at `time`, or `None` if all tombstones at that time are collected.
    pub(super) last_key: Option<Box<[u8]>>,
}

impl GcCursor {
    /// Returns a cursor that has passed all tombstones at or below `time`.
    pub(super) fn up_to(time: Hlc) -> GcCursor {
        GcCursor { time, last_key: None }
    }

    /// Returns whether the tombstone with this time and engine key has been collected.
    pub(super) fn has_passed(&self, time: Hlc, engine_key: &[u8]) -> bool {
        time < self.time
            || (time == self.time && self.last_key.as_deref().is_none_or(|last_key| engine_key <= last_key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gc_cursor_orders_by_time_then_key() {
        let hlc = |ms| Hlc::new(ms, 0);
        let cursor = GcCursor { time: hlc(5), last_key: Some(b"k".as_slice().into()) };
        let cases = [(4, b"z", true), (5, b"a", true), (5, b"k", true), (5, b"l", false), (6, b"a", false)];
        for (ms, key, expected) in cases {
            assert_eq!(cursor.has_passed(hlc(ms), key), expected, "{ms} {key:?}");
        }
        assert!(GcCursor::up_to(hlc(5)).has_passed(hlc(5), b"z"));
        assert!(!GcCursor::up_to(hlc(5)).has_passed(Hlc::new(5, 1), b"a"));
    }

    #[test]
    fn gc_bounds_never_decrease() {
        let bounds = |watermark, horizon| GcBounds {
            watermark: Hlc::new(watermark, 0),
            horizon: Hlc::new(horizon, 0),
            extended_horizon: Hlc::new(horizon, 0),
        };
        let shared = AtomicGcBounds::new(bounds(5, 5));
        assert_eq!(shared.raise(bounds(7, 3)), bounds(7, 5));
        assert_eq!((shared.raise(bounds(0, 9)), shared.get()), (bounds(7, 9), bounds(7, 9)));
    }
}
