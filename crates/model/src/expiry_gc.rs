//! Decides when an expired sibling may be removed.

use crate::{Entry, Expiry, Hlc, Sibling, TtlAdoption};

impl Entry {
    /// Returns the time at which garbage collection must next examine the entry, or [`Expiry::NEVER`].
    ///
    /// This is the earliest expiry of any sibling, or the entry's maximum expiry if it has no siblings. The expiry index
    /// stores this time, so every release computes it in the same way.
    pub fn next_expiry(&self) -> Expiry {
        let sibling_expiry = match self.has_components() {
            true => self.ttls(TtlAdoption::EXPIRY_INDEX).iter().map(|ttl| ttl.expiry).min(),
            false => self.siblings().iter().map(Sibling::expiry).min(),
        };
        let entry_expiry = Some(self.max_expiry()).filter(|expiry| *expiry != Expiry::UNSET);
        sibling_expiry.or(entry_expiry).unwrap_or(Expiry::NEVER)
    }

    /// Removes the siblings that are expired at `time`, and returns whether the entry has changed. The context still
    /// covers their dots.
    pub fn remove_expired(&mut self, time: Hlc) -> bool {
        if !self.next_expiry().is_expired_at(time) {
            return false;
        }
        let (ttls, has_adopted) = self.store_adopted_ttls(TtlAdoption::default());
        let mut ttls = ttls.into_iter();
        let removed = self.remove_siblings(|_| ttls.next().is_some_and(|ttl| ttl.expiry.is_expired_at(time)));
        has_adopted || !removed.is_empty()
    }

    /// Garbage-collects expired data, and returns whether the entry has changed. An entry that has expired as a whole
    /// becomes blank.
    ///
    /// To other replicas, the removal of a single sibling looks like a delete. An entry therefore loses siblings only at
    /// `extended_horizon`, a time up to which this replica has every TTL update. If all of its siblings expire with the
    /// entry, it is dropped at `horizon`, because that leaves no context.
    pub fn collect_expired(&mut self, horizon: Hlc, extended_horizon: Hlc) -> bool {
        let mut is_changed = false;
        while self.remove_expired(extended_horizon) {
            is_changed = true;
        }
        if self.next_expiry() != self.max_expiry() {
            return is_changed;
        }
        if self.is_fully_expired_at(horizon) {
            *self = Self::default();
            return true;
        }
        self.remove_expired(horizon) || is_changed
    }
}
