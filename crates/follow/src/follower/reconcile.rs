//! The rule by which a follower combines its entry for a key with its upstream's.

use model::{Entry, Hlc};
use storage::GcBounds;

use crate::rules::{Rule, Rules};

pub(super) struct Reconciler {
    /// The watermark of the round. The upstream has applied every write up to this time.
    pub watermark: Hlc,
    /// The bounds up to which the follower removes expired values.
    pub gc_bounds: GcBounds,
    pub rules: Rules,
}

impl Reconciler {
    /// Returns the entry to store, and whether it equals the upstream's. An absent key has a blank entry.
    ///
    /// If the upstream has seen every write of the local entry, its entry replaces the local one. That removes
    /// keys whose tombstones are long gone. Otherwise the entries are merged, which keeps the writes that this
    /// upstream has not received yet.
    pub fn reconcile(&self, local: Entry, upstream: &Entry) -> (Entry, bool) {
        if !local.has_extended_siblings() && !upstream.has_extended_siblings() {
            return self.combine(self.without_expired(local), self.without_expired(upstream.clone()));
        }
        // A sibling that has expired on one side may have a TTL update on the other, so it is removed afterwards.
        // An entry that has expired as a whole is not kept for an upstream without it, which may never receive it.
        let is_obsolete = upstream.is_blank() && local.is_fully_expired_at(self.gc_bounds.horizon);
        let (entry, is_exact) =
            self.combine(if is_obsolete { Entry::default() } else { local }, upstream.clone());
        (self.without_expired(entry), is_exact)
    }

    fn combine(&self, mut local: Entry, upstream: Entry) -> (Entry, bool) {
        if local.is_blank() || !self.rules.is_enabled(Rule::MergeUnseenWrites) {
            return (upstream, true);
        }
        let mut seen = upstream.clone();
        seen.raise_floor(self.watermark);
        if seen.context().includes(local.context()) && self.rules.is_enabled(Rule::ReplaceSeenEntries) {
            return (upstream, true);
        }
        let needs_floor = !upstream.context().includes(local.context());
        local.merge(if needs_floor && self.rules.is_enabled(Rule::MergeCoversWatermark) {
            &seen
        } else {
            &upstream
        });
        let is_exact = local == upstream || (self.is_collected(&local) && self.is_collected(&upstream));
        (local, is_exact)
    }

    fn without_expired(&self, mut entry: Entry) -> Entry {
        entry.collect_expired(self.gc_bounds.horizon, self.gc_bounds.extended_horizon);
        entry
    }

    /// Returns whether the entry is outside the Merkle tree at the round's watermark.
    fn is_collected(&self, entry: &Entry) -> bool {
        entry.siblings().is_empty() && entry.context().max_timestamp() <= self.watermark
    }
}
