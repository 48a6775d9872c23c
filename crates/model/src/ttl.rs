//! Decides when the siblings of an entry expire.
//!
//! A *TTL update* changes the expiry of the siblings that its coordinator holds, and keeps their dots. A component
//! that another member writes concurrently misses the update, so it adopts the TTL of the components beside it.
//!
//! A put and a delete count as TTL updates too, so the TTL of the value that they replace does not outlive them. The
//! *base* of a counter is its newest plain sibling, whose dot dates its TTL. A delete leaves a [`TtlMarker`].

use std::collections::BTreeMap;

use crate::{Contribution, Dot, Entry, Expiry, Hlc, Kind, Sibling, ValueType, WriterId, parse_integer};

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

/// The TTLs that siblings adopt. Only the simulator disables the two flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TtlAdoption {
    /// Whether a component that has never had a TTL adopts one.
    pub without_ttl: bool,
    /// Whether a component that has a TTL adopts a later update.
    pub with_ttl: bool,
    /// Whether puts and deletes count as TTL updates, and TTLs apply across values.
    is_across_values: bool,
}

impl TtlAdoption {
    /// The rules behind the times that the expiry index stores. A change would make the stored index wrong.
    pub(crate) const EXPIRY_INDEX: Self = Self { without_ttl: true, with_ttl: true, is_across_values: false };
}

impl Default for TtlAdoption {
    fn default() -> Self {
        Self { without_ttl: true, with_ttl: true, is_across_values: true }
    }
}

/// A TTL update that needs a sibling of its own, because concurrent writes may replace all siblings that it has changed.
///
/// It is stored as a reset marker that cancels no contribution, so every release that has counters preserves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TtlMarker {
    /// The new TTL. After a delete, it never expires.
    pub ttl: Ttl,
    /// The time of the latest update that the coordinator had. A component with a later one does not adopt the marker,
    /// because it may belong to a value that the coordinator has never seen.
    pub replaces_up_to: Hlc,
    /// The time of the first of the value's updates that this marker stands for.
    pub since: Hlc,
}

impl From<TtlMarker> for Contribution {
    fn from(TtlMarker { ttl, replaces_up_to, since }: TtlMarker) -> Self {
        let total = (u128::from(since.as_u64()) << 64 | u128::from(ttl.expiry.as_u64())).cast_signed();
        Self { writer: WriterId(0), day_end: ttl.updated, first: replaces_up_to, last: ttl.updated, total }
    }
}

impl Sibling {
    /// Decodes a TTL marker, or returns `None` for any other sibling.
    pub fn ttl_marker(&self) -> Option<TtlMarker> {
        // The day of a real contribution ends after its last increment.
        let marker = self
            .reset_marker()
            .filter(|marker| marker.writer == WriterId(0) && marker.day_end == marker.last)?;
        let [since, expiry] = [marker.total >> 64, marker.total].map(|half| Hlc::from_u64(half as u64));
        let ttl = Ttl { updated: marker.last, expiry: Expiry::at(expiry) };
        Some(TtlMarker { ttl, replaces_up_to: marker.first, since })
    }

    /// Returns the TTL with the time at which it was set, which for a put is the time of its dot.
    pub fn dated_ttl(&self) -> Ttl {
        if self.is_extended() { self.ttl() } else { Ttl { updated: self.dot().hlc, expiry: self.expiry() } }
    }
}

/// A TTL that siblings can adopt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TtlUpdate {
    ttl: Ttl,
    source: UpdateSource,
    /// The time since which the source has had this TTL, or a TTL that this one has extended.
    since: Hlc,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UpdateSource {
    /// A sibling of a value with this type.
    Value(ValueType),
    /// A marker, with its [`TtlMarker::replaces_up_to`].
    Marker(Hlc),
}

impl Entry {
    /// Returns the effective TTL of each sibling, in order.
    ///
    /// A component adopts a later TTL update of its value, unless the component had expired before the update, or
    /// the updated sibling had expired before the component was written. So does a base that is an integer. A value
    /// expires no later than a newer value whose TTL was updated after both were written. A reset marker lasts at
    /// least as long as the contributions that it affects.
    pub fn ttls(&self, adoption: TtlAdoption) -> Vec<Ttl> {
        if let Some(ttl) = self.shared_ttl() {
            return vec![ttl; self.siblings().len()];
        }
        self.effective_ttls(self.adopted_ttls(adoption), adoption)
    }

    /// Returns the TTL of all siblings if they form one hash or set and agree on it, so that none adopts another.
    fn shared_ttl(&self) -> Option<Ttl> {
        let first =
            self.siblings().first().filter(|first| matches!(first.kind(), Kind::Field | Kind::Element))?;
        let is_alike = |sibling: &Sibling| (sibling.kind(), sibling.ttl()) == (first.kind(), first.ttl());
        self.siblings().iter().all(is_alike).then_some(first.ttl())
    }

    fn effective_ttls(&self, mut ttls: Vec<Ttl>, adoption: TtlAdoption) -> Vec<Ttl> {
        if adoption.is_across_values {
            self.cap_older_values(&mut ttls);
        }
        if self.siblings().iter().any(|sibling| sibling.kind() == Kind::ResetMarker) {
            self.extend_markers(&mut ttls);
        }
        ttls
    }

    /// Returns whether any sibling may have another effective TTL than its stored one.
    pub(crate) fn may_adopt_ttls(&self) -> bool {
        self.siblings().len() > 1 && self.has_extended_siblings()
    }

    fn base(&self) -> Option<&Sibling> {
        self.siblings().iter().rfind(|sibling| sibling.kind() == Kind::Plain)
    }

    fn adopted_ttls(&self, adoption: TtlAdoption) -> Vec<Ttl> {
        let (updates, base) = (self.ttl_updates(adoption), self.base().filter(|_| adoption.is_across_values));
        let adopt = |sibling: &Sibling| {
            let is_adopter = match sibling.kind() {
                Kind::Plain => base
                    .is_some_and(|base| base.dot() == sibling.dot() && parse_integer(base.value()).is_some()),
                kind => kind != Kind::ResetMarker,
            };
            let may_adopt = if sibling.ttl() == Ttl::NONE { adoption.without_ttl } else { adoption.with_ttl };
            if !is_adopter || !may_adopt {
                return sibling.ttl();
            }
            let has_base = base.is_some_and(|base| !base.expiry().is_expired_at(sibling.dot().hlc));
            let adopted = updates.iter().fold(sibling.dated_ttl(), |ttl, update| {
                let value_type = sibling.kind().value_type();
                let applies = match update.source {
                    UpdateSource::Value(source_type) => source_type == value_type,
                    // No increment replaces a base, so it has every update that applies to its counter.
                    UpdateSource::Marker(_) if value_type == ValueType::String && has_base => false,
                    UpdateSource::Marker(replaces_up_to) => {
                        // Two markers that replace the same update belong to one value.
                        let is_rival = |other: &TtlUpdate| (other.ttl, other.source) == (ttl, update.source);
                        ttl.updated <= replaces_up_to || updates.iter().any(is_rival)
                    }
                };
                // An expired base must not return because of a later increment.
                let start = match (update.source, sibling.kind()) {
                    (UpdateSource::Marker(_), _) | (_, Kind::Plain) => update.since,
                    (UpdateSource::Value(_), _) => update.ttl.updated,
                };
                let overlaps =
                    !ttl.expiry.is_expired_at(start) && !update.ttl.expiry.is_expired_at(sibling.dot().hlc);
                if applies && overlaps { ttl.max(update.ttl) } else { ttl }
            });
            // The base needs no update time for its own TTL, and neither do the components that have inherited it.
            let is_ttl_of_base =
                base.is_some_and(|base| (base.dated_ttl(), base.ttl()) == (adopted, sibling.ttl()));
            if is_ttl_of_base { sibling.ttl() } else { adopted }
        };
        self.siblings().iter().map(adopt).collect()
    }

    /// Returns the distinct TTL updates that siblings can adopt, in ascending order.
    fn ttl_updates(&self, adoption: TtlAdoption) -> Vec<TtlUpdate> {
        let to_update = |sibling: &Sibling| match sibling.ttl_marker().filter(|_| adoption.is_across_values) {
            Some(TtlMarker { ttl, replaces_up_to, since }) => {
                TtlUpdate { ttl, source: UpdateSource::Marker(replaces_up_to), since }
            }
            None => {
                let ttl = if adoption.is_across_values { sibling.dated_ttl() } else { sibling.ttl() };
                let source = UpdateSource::Value(sibling.kind().value_type());
                TtlUpdate { ttl, source, since: ttl.updated.max(sibling.dot().hlc) }
            }
        };
        let components = self.siblings().iter().filter(|sibling| sibling.kind() != Kind::Plain);
        let mut updates: Vec<_> = components
            .chain(self.base())
            .map(to_update)
            .filter(|update| update.ttl.updated > Hlc::ZERO)
            .collect();
        updates.sort_unstable();
        updates.dedup_by_key(|update| (update.ttl, update.source));
        updates
    }

    /// Keeps an older, concurrent value from taking the place of a value that expires, which would look like a
    /// rollback to a client that sees only the winner. Had the writes been serial, the newer one would have replaced it.
    fn cap_older_values(&self, ttls: &mut [Ttl]) {
        let base = self.base();
        let is_base = |sibling: &Sibling| base.is_some_and(|base| base.dot() == sibling.dot());
        let is_counter = base.is_none_or(|base| parse_integer(base.value()).is_some());
        // Every plain sibling other than the base is a value by itself. A base that is not an integer hides the counter.
        let value_of = |sibling: &Sibling| match sibling.kind() {
            Kind::ResetMarker => None,
            Kind::Contribution | Kind::CompactedTotal if !is_counter => None,
            Kind::Plain if !is_base(sibling) => Some((ValueType::String, Some(sibling.dot()))),
            kind => Some((kind.value_type(), None)),
        };
        let mut values: BTreeMap<_, (Dot, Ttl)> = BTreeMap::new();
        for (sibling, ttl) in self.siblings().iter().zip(&*ttls) {
            if let Some(value) = value_of(sibling) {
                let latest = values.entry(value).or_insert((sibling.dot(), *ttl));
                *latest = (sibling.dot(), latest.1.max(*ttl));
            }
        }
        if values.len() < 2 {
            return;
        }
        // The TTL of a put concerns only its own value, even if that has become a counter.
        let put_ttl = base.filter(|base| !base.is_extended()).map(Sibling::dated_ttl);
        for (sibling, ttl) in self.siblings().iter().zip(ttls) {
            let Some((dot, _)) = value_of(sibling).and_then(|value| values.get(&value)) else { continue };
            let newer = values.values().filter(|(other_dot, other)| {
                other_dot > dot && other.updated >= dot.hlc && Some(*other) != put_ttl
            });
            ttl.expiry = newer.map(|(_, other)| other.expiry).fold(ttl.expiry, Expiry::min);
        }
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

    /// Stores the TTLs that siblings have adopted, so that they keep them when other siblings are removed. Returns the
    /// effective TTLs from before this call, and whether the entry has changed.
    ///
    /// The cap on an older value is not stored, because it must end if the newer value is deleted.
    pub fn store_adopted_ttls(&mut self, adoption: TtlAdoption) -> (Vec<Ttl>, bool) {
        if self.shared_ttl().is_some() {
            return (self.ttls(adoption), false);
        }
        let adopted = self.adopted_ttls(adoption);
        let is_changed = !self.siblings().iter().map(Sibling::ttl).eq(adopted.iter().copied());
        let effective = self.effective_ttls(adopted.clone(), adoption);
        if is_changed {
            self.set_ttls(&adopted);
        }
        (effective, is_changed)
    }

    pub(crate) fn has_components(&self) -> bool {
        self.siblings().iter().any(|sibling| sibling.kind() != Kind::Plain)
    }
}
