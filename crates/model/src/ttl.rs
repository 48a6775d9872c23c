//! Decides when the siblings of an entry expire, and when an expired sibling may be removed.
//!
//! A *TTL update* changes the expiry of the siblings that its coordinator holds, and keeps their dots. A component
//! that another member writes concurrently misses the update, so it adopts the TTL of the components beside it.

use crate::{Contribution, Entry, Expiry, Hlc, Kind, Sibling, ValueType};

/// An expiry time and its version. The later update is the greater one, even if it expires earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ttl {
    /// The timestamp of the TTL update that set the expiry, or zero if there was none.
    pub updated: Hlc,
    /// The time at which the value expires.
    pub expiry: Expiry,
}

impl Ttl {
    /// The TTL of a value that has never had one.
    pub const NONE: Self = Self { updated: Hlc::ZERO, expiry: Expiry::NEVER };

    /// Returns a TTL without an update time, which does not make a plain sibling extended.
    pub const fn fixed(expiry: Expiry) -> Self {
        Self { updated: Hlc::ZERO, expiry }
    }
}

/// The components that adopt a TTL update which they have missed. Only the simulator uses anything but the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TtlAdoption {
    /// Whether a component that has never had a TTL adopts one.
    pub without_ttl: bool,
    /// Whether a component that has a TTL adopts a later update.
    pub with_ttl: bool,
}

impl Default for TtlAdoption {
    fn default() -> Self {
        Self { without_ttl: true, with_ttl: true }
    }
}

impl Entry {
    /// Returns the effective TTL of each sibling, in order.
    ///
    /// A component adopts a later TTL update of its value, unless the component had expired before the update, or
    /// the updated sibling had expired before the component was written. A reset marker lasts at least as long as
    /// the contributions that it affects. A plain sibling has its own TTL.
    pub fn ttls(&self, adoption: TtlAdoption) -> Vec<Ttl> {
        let updates = self.ttl_updates();
        let adopt = |sibling: &Sibling| {
            let may_adopt = if sibling.ttl() == Ttl::NONE { adoption.without_ttl } else { adoption.with_ttl };
            if !may_adopt || matches!(sibling.kind(), Kind::Plain | Kind::ResetMarker) {
                return sibling.ttl();
            }
            let own_updates =
                updates.iter().filter(|(_, value_type)| *value_type == sibling.kind().value_type());
            own_updates.fold(sibling.ttl(), |ttl, (update, _)| {
                let overlaps = !ttl.expiry.is_expired_at(update.updated)
                    && !update.expiry.is_expired_at(sibling.dot().hlc);
                if overlaps { ttl.max(*update) } else { ttl }
            })
        };
        let mut ttls: Vec<Ttl> = self.siblings().iter().map(adopt).collect();
        if self.siblings().iter().any(|sibling| sibling.kind() == Kind::ResetMarker) {
            self.extend_markers(&mut ttls);
        }
        ttls
    }

    /// Returns the distinct TTL updates that components can adopt, in ascending order. Among plain siblings, only the
    /// newest one is part of a counter.
    fn ttl_updates(&self) -> Vec<(Ttl, ValueType)> {
        let base = self.siblings().iter().rfind(|sibling| sibling.kind() == Kind::Plain);
        let components = self.siblings().iter().filter(|sibling| sibling.kind() != Kind::Plain);
        let updated = components.chain(base).filter(|sibling| sibling.ttl().updated > Hlc::ZERO);
        let mut updates: Vec<_> =
            updated.map(|sibling| (sibling.ttl(), sibling.kind().value_type())).collect();
        updates.sort_unstable();
        updates.dedup();
        updates
    }

    fn extend_markers(&self, ttls: &mut [Ttl]) {
        let with_expiry = |(sibling, ttl): (&Sibling, &Ttl)| Some((sibling.contribution()?, ttl.expiry));
        let contributions: Vec<(Contribution, Expiry)> =
            self.siblings().iter().zip(&*ttls).filter_map(with_expiry).collect();
        for (sibling, ttl) in self.siblings().iter().zip(ttls) {
            if let Some(marker) = sibling.reset_marker() {
                let affected = contributions.iter().filter(|(other, _)| other.is_affected_by(&marker));
                ttl.expiry = affected.map(|(_, expiry)| *expiry).fold(ttl.expiry, Expiry::max);
            }
        }
    }

    /// Stores the TTLs that components have adopted, so that they keep them when other siblings are removed.
    pub fn store_adopted_ttls(&mut self, adoption: TtlAdoption) {
        let mut ttls = self.ttls(adoption);
        for (sibling, ttl) in self.siblings().iter().zip(&mut ttls) {
            if sibling.kind() == Kind::ResetMarker {
                *ttl = sibling.ttl();
            }
        }
        self.set_ttls(&ttls);
    }

    /// Returns the earliest effective expiry of any sibling, or the entry's maximum expiry if it has no siblings.
    /// Returns [`Expiry::NEVER`] if nothing will expire.
    pub fn next_expiry(&self) -> Expiry {
        let sibling_expiry = match self.has_components() {
            true => self.ttls(TtlAdoption::default()).iter().map(|ttl| ttl.expiry).min(),
            false => self.siblings().iter().map(Sibling::expiry).min(),
        };
        let entry_expiry = Some(self.max_expiry()).filter(|expiry| *expiry != Expiry::UNSET);
        sibling_expiry.or(entry_expiry).unwrap_or(Expiry::NEVER)
    }

    /// Removes the siblings that are expired at `time` and returns their number. The context still covers
    /// their dots.
    pub fn remove_expired(&mut self, time: Hlc) -> usize {
        if !self.next_expiry().is_expired_at(time) {
            return 0;
        }
        let mut ttls = self.ttls(TtlAdoption::default()).into_iter();
        self.store_adopted_ttls(TtlAdoption::default());
        self.remove_siblings(|_| ttls.next().is_some_and(|ttl| ttl.expiry.is_expired_at(time))).len()
    }

    /// Garbage-collects expired data, and returns whether the entry has changed. An entry that has expired as a whole
    /// becomes blank.
    ///
    /// To other replicas, the removal of a single sibling looks like a delete. An entry with extended siblings
    /// therefore loses them only at `extended_horizon`, a time up to which this replica has every TTL update. If all of
    /// its siblings expire with the entry, it is dropped at `horizon` like any other, because that leaves no context.
    pub fn collect_expired(&mut self, horizon: Hlc, extended_horizon: Hlc) -> bool {
        let mut is_changed = false;
        while self.has_extended_siblings() && self.remove_expired(extended_horizon) > 0 {
            is_changed = true;
        }
        if self.has_extended_siblings() && self.next_expiry() != self.max_expiry() {
            return is_changed;
        }
        if self.is_fully_expired_at(horizon) {
            *self = Self::default();
            return true;
        }
        self.remove_expired(horizon) > 0 || is_changed
    }

    pub(crate) fn has_components(&self) -> bool {
        self.siblings().iter().any(|sibling| sibling.kind() != Kind::Plain)
    }
}
