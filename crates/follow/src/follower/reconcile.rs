//! The rule by which a follower combines its entry for a key with its upstream's.

use model::{Entry, Hlc};

use crate::rules::{Rule, Rules};

pub(super) struct Reconciler {
    /// The watermark of the round. The upstream has applied every write up to this time.
    pub watermark: Hlc,
    /// The follower's expiry horizon.
    pub horizon: Hlc,
    pub rules: Rules,
}

impl Reconciler {
    /// Returns the entry to store, and whether it equals the upstream's. An absent key has a blank entry.
    ///
    /// If the upstream has seen every write of the local entry, its entry replaces the local one. That removes
    /// keys whose tombstones are long gone. Otherwise the entries are merged, which keeps the writes that this
    /// upstream has not received yet.
    pub fn reconcile(&self, local: Entry, upstream: &Entry) -> (Entry, bool) {
        let (mut local, upstream) = (self.without_expired(local), self.without_expired(upstream.clone()));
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
        if entry.is_fully_expired_at(self.horizon) {
            return Entry::default();
        }
        entry.remove_expired(self.horizon);
        entry
    }

    /// Returns whether the entry is outside the Merkle tree at the round's watermark.
    fn is_collected(&self, entry: &Entry) -> bool {
        entry.siblings().is_empty() && entry.context().max_timestamp() <= self.watermark
    }
}
