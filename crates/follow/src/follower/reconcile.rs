//! The rule by which a follower combines its entry for a key with its upstream's.

use model::{Entry, Hlc, Sibling, Ttl, TtlAdoption};
use storage::GcBounds;

use crate::rules::{Rule, Rules};

/// Combines the entries of one round.
pub struct Reconciler {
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
        // Neither is one that garbage collection is about to drop, whose TTL could otherwise end a live value.
        let is_obsolete = local.is_fully_expired_at(self.gc_bounds.horizon)
            && (upstream.is_blank() || self.without_expired(local.clone()).is_blank());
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
        let extended = self.extended_siblings_unknown_to(&upstream, &local);
        local.merge(if needs_floor && self.rules.is_enabled(Rule::MergeCoversWatermark) {
            &seen
        } else {
            &upstream
        });
        for sibling in extended {
            if local.sibling(sibling.dot()).is_none() {
                local.insert(sibling);
            }
        }
        let is_exact = local == upstream || (self.is_collected(&local) && self.is_collected(&upstream));
        (local, is_exact)
    }

    /// Returns the siblings that the upstream lacks although they are below the watermark, and whose TTL was updated above
    /// it. The upstream may have missed that update and dropped them as expired, so their absence is not a delete.
    fn extended_siblings_unknown_to(&self, upstream: &Entry, local: &Entry) -> Vec<Sibling> {
        if !local.has_extended_siblings() {
            return Vec::new();
        }
        let is_kept = |(sibling, ttl): &(&Sibling, Ttl)| {
            let dot = sibling.dot();
            dot.hlc <= self.watermark && ttl.updated > self.watermark && !upstream.context().covers(dot)
        };
        let ttls = local.siblings().iter().zip(local.ttls(TtlAdoption::default()));
        ttls.filter(is_kept).map(|(sibling, _)| sibling.clone()).collect()
    }

    fn without_expired(&self, mut entry: Entry) -> Entry {
        self.gc_bounds.collect_expired(&mut entry);
        entry
    }

    /// Returns whether the entry is outside the Merkle tree at the round's watermark.
    fn is_collected(&self, entry: &Entry) -> bool {
        entry.siblings().is_empty() && entry.context().max_timestamp() <= self.watermark
    }
}

#[cfg(test)]
mod tests {
    use model::{Dot, Expiry, WriterId};

    use super::*;

    fn value_with_ttl(written_ms: u64, expires_ms: u64) -> Entry {
        let (hlc, mut entry) = (Hlc::new(written_ms, 0), Entry::default());
        let ttl = Ttl { updated: hlc, expiry: Expiry::at(Hlc::new(expires_ms, 0)) };
        entry.insert(Sibling::with_ttl(Dot { hlc, writer: WriterId(written_ms) }, "v".into(), None, ttl));
        entry
    }

    #[test]
    fn expired_entry_from_a_fast_clock_does_not_end_a_later_value() {
        let watermark = Hlc::new(100, 0);
        let reconciler =
            Reconciler { watermark, gc_bounds: GcBounds::new(watermark, watermark), rules: Rules::default() };
        let upstream = value_with_ttl(110, 500);
        assert_eq!(reconciler.reconcile(value_with_ttl(9_000, 50), &upstream), (upstream, true));
    }
}
