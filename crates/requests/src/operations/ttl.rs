//! Gives writes their TTLs. [`Entry::ttls`] computes which TTL applies after concurrent writes.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::clock::ReservationRequired;
use gossip::rules::Rule;
use model::{Component, Dot, Entry, Expiry, Hlc, Kind, Sibling, Ttl, TtlMarker, Value, parse_integer};

use super::{EntryEditor, OperationError};
use crate::coordinator::{self, TTL_MAX, WriteLimitError};

/// A write keeps the expired siblings with this many distinct expiry times, because each window of a rate limiter adds one.
/// It prefers the earliest, which the other side of a partition is most likely to have.
const KEPT_EXPIRIES_MAX: usize = 3;

/// The TTL of a value that a write is about to replace or delete.
#[derive(Clone, Copy, Debug)]
pub(super) struct InheritableTtl {
    /// The time of the entry's latest TTL update.
    updated: Hlc,
    is_of_plain_value: bool,
}

impl EntryEditor<'_> {
    /// Returns the expiry for a TTL that starts now.
    pub(super) fn expiry_after(&self, ttl: Option<Duration>) -> Result<Expiry, WriteLimitError> {
        coordinator::compute_expiry(ttl, self.now_ms, self.horizon, self.limits.rules)
    }

    /// Returns a TTL that wins against every TTL that `entry` has.
    pub(crate) fn new_ttl(&self, entry: &Entry, expiry: Expiry) -> Result<Ttl, ReservationRequired> {
        if !self.is_enabled(Rule::LaterTtlUpdateWins) {
            return Ok(Ttl { updated: expiry.time().unwrap_or(Hlc::MAX), expiry });
        }
        let observed = latest_ttl_update(entry);
        let now = self.next_dot_after(entry, observed)?.hlc;
        Ok(Ttl { updated: observed.next().unwrap_or(observed).max(now), expiry })
    }

    /// Returns the TTL of a new component of `current`, which is the value of `entry`.
    ///
    /// A value that follows a delete has no TTL as of that delete, so it adopts no earlier update. It does adopt the TTL
    /// that another member gives the same new value.
    pub(crate) fn inherited_ttl(
        &self,
        entry: &Entry,
        current: Option<&Value>,
    ) -> Result<Ttl, ReservationRequired> {
        // Only a put has a TTL without an update time. Its increments outlive it only if it was deleted concurrently.
        let is_from_deleted_put = |ttl: Ttl| {
            ttl.updated == Hlc::ZERO
                && ttl.expiry != Expiry::NEVER
                && entry
                    .siblings()
                    .iter()
                    .all(|sibling| !matches!(sibling.kind(), Kind::Plain | Kind::Field | Kind::Element))
        };
        match current {
            Some(value) if !is_from_deleted_put(value.ttl) => Ok(value.ttl),
            None if entry.is_live() || entry.is_blank() => Ok(Ttl::NONE),
            _ => {
                let updated = entry.context().max_timestamp().min(self.next_dot(entry)?.hlc);
                Ok(Ttl { updated, expiry: Expiry::NEVER })
            }
        }
    }

    /// Sets the TTL of all unexpired siblings except reset markers. The expired ones stay, because this node's clock
    /// may be fast.
    pub(crate) fn update_ttl(&self, entry: &mut Entry, ttl: Ttl) -> Result<(), OperationError> {
        let (replaces_up_to, expired) = (latest_ttl_update(entry), self.store_ttls_and_find_expired(entry));
        let is_updated =
            |sibling: &Sibling| sibling.kind() != Kind::ResetMarker && !expired.contains(&sibling.dot());
        if !self.is_enabled(Rule::TtlUpdateKeepsDot) {
            return self.rewrite(entry, is_updated, |_| ttl);
        }
        let new_ttl = |sibling: &Sibling| if is_updated(sibling) { ttl } else { sibling.ttl() };
        entry.set_ttls(&entry.siblings().iter().map(new_ttl).collect::<Vec<_>>());
        if entry.siblings().iter().any(|sibling| is_updated(sibling) && sibling.kind() != Kind::Plain) {
            let earlier = entry.siblings().iter().filter_map(Sibling::ttl_marker).map(|marker| marker.since);
            // The marker must not extend what has expired before this update.
            let since = earlier.filter(|_| expired.is_empty()).fold(ttl.updated, Hlc::min);
            self.insert_ttl_marker(entry, TtlMarker { ttl, replaces_up_to, since })?;
        }
        entry.record_write(self.next_dot(entry)?, ttl.expiry);
        Ok(())
    }

    /// Performs [`model::Action::ExtendTtl`] on `current`, which is the value of `entry`.
    pub(super) fn extend_ttl(
        &self,
        entry: &mut Entry,
        current: &Value,
        by_ms: i64,
        may_delete: bool,
    ) -> Result<(), OperationError> {
        let Some(remaining) = current.ttl.expiry.remaining(self.now_ms) else { return Ok(()) };
        let change = Duration::from_millis(by_ms.unsigned_abs());
        let ttl = match by_ms {
            0 => return Ok(()),
            1.. => remaining.saturating_add(change),
            ..0 => remaining.saturating_sub(change),
        };
        if ttl.is_zero() {
            return if may_delete { self.overwrite_all(entry, None) } else { Ok(()) };
        }
        let expiry = self.expiry_after(Some(ttl.min(TTL_MAX)))?;
        self.update_ttl(entry, self.new_ttl(entry, expiry)?)
    }

    /// Stores the adopted TTLs, and returns the dots of the expired siblings other than reset markers.
    pub(super) fn store_ttls_and_find_expired(&self, entry: &mut Entry) -> BTreeSet<Dot> {
        let (ttls, _) = entry.store_adopted_ttls(self.visibility().adoption);
        let has_expired = |(sibling, ttl): &(&Sibling, Ttl)| {
            sibling.kind() != Kind::ResetMarker && self.has_expired(ttl.expiry)
        };
        entry.siblings().iter().zip(ttls).filter(has_expired).map(|(sibling, _)| sibling.dot()).collect()
    }

    /// Returns those of the `expired` dots that a write keeps, because another member may have renewed their siblings. The
    /// entry must have its adopted TTLs stored.
    pub(super) fn renewable_dots(&self, entry: &Entry, expired: &BTreeSet<Dot>) -> BTreeSet<Dot> {
        if self.snapshot.is_expiry_confirmed || !self.is_enabled(Rule::KeepExpiredWithoutMajority) {
            return BTreeSet::new();
        }
        // Only a sibling whose own TTL ends before the write stays hidden beside it. This node has every renewal of a TTL
        // that ends before the watermark.
        let is_renewable = |sibling: &&Sibling| {
            expired.contains(&sibling.dot())
                && sibling.expiry().is_expired_at(Hlc::new(self.wall_ms, 0))
                && !sibling.expiry().is_expired_at(self.snapshot.watermark)
        };
        let siblings = entry.siblings().iter().filter(is_renewable);
        let expiries: BTreeSet<Expiry> = siblings.clone().map(Sibling::expiry).collect();
        let latest = expiries.into_iter().take(KEPT_EXPIRIES_MAX).next_back();
        siblings.filter(|sibling| Some(sibling.expiry()) <= latest).map(Sibling::dot).collect()
    }

    pub(super) fn has_expired(&self, expiry: Expiry) -> bool {
        expiry.is_expired_at(Hlc::end_of_millisecond(self.now_ms))
    }

    /// Returns the TTL that other members' new components may inherit from the extended siblings of `entry`, if any.
    pub(super) fn inheritable_ttl(&self, entry: &Entry) -> Option<InheritableTtl> {
        let is_pending = |expiry| expiry != Expiry::NEVER && !self.has_expired(expiry);
        let is_inheritable = |sibling: &Sibling| match sibling.kind() {
            Kind::Plain => {
                sibling.is_extended()
                    && is_pending(sibling.expiry())
                    && parse_integer(sibling.value()).is_some()
            }
            Kind::ResetMarker => sibling.ttl_marker().is_some_and(|marker| is_pending(marker.ttl.expiry)),
            _ => is_pending(sibling.expiry()),
        };
        entry.siblings().iter().any(is_inheritable).then(|| InheritableTtl {
            updated: latest_ttl_update(entry),
            is_of_plain_value: entry.siblings().iter().all(|sibling| sibling.kind() == Kind::Plain),
        })
    }

    /// Completes a write that may have removed the value with the TTL `old`.
    ///
    /// No marker is needed if the write has kept that TTL. Nor is one needed between two plain values with TTLs, because
    /// concurrent increments adopt the TTL of their new base.
    pub(super) fn mark_ttl_as_removed(
        &self,
        entry: &mut Entry,
        old: InheritableTtl,
    ) -> Result<(), ReservationRequired> {
        let needs_no_marker = |sibling: &Sibling| {
            sibling.kind() != Kind::ResetMarker
                && sibling.expiry() != Expiry::NEVER
                && (old.is_of_plain_value || sibling.dated_ttl().updated <= old.updated)
        };
        if entry.siblings().iter().any(needs_no_marker) {
            return Ok(());
        }
        let ttl = Ttl { updated: self.next_dot(entry)?.hlc, expiry: Expiry::NEVER };
        self.insert_ttl_marker(entry, TtlMarker { ttl, replaces_up_to: old.updated, since: ttl.updated })
    }

    /// Replaces the entry's TTL markers. The new one expires with its value. If that has no TTL, the marker expires at
    /// once, and so stays for as long as a tombstone would.
    fn insert_ttl_marker(&self, entry: &mut Entry, marker: TtlMarker) -> Result<(), ReservationRequired> {
        entry.remove_siblings(|sibling| sibling.ttl_marker().is_some());
        let (dot, expiry) = (self.next_dot(entry)?, marker.ttl.expiry);
        let own_ttl = Ttl::fixed(Expiry::at(expiry.time().unwrap_or(dot.hlc)));
        entry.insert(Sibling::from_component(dot, &Component::ResetMarker(marker.into()), own_ttl));
        entry.record_write(dot, expiry);
        Ok(())
    }
}

/// Removes the markers of TTL updates if the entry has no value besides the siblings with the `expired` dots, so that its next
/// value does not adopt them.
pub(crate) fn remove_markers_of_absent_value(entry: &mut Entry, expired: &BTreeSet<Dot>) {
    if entry
        .siblings()
        .iter()
        .all(|sibling| sibling.kind() == Kind::ResetMarker || expired.contains(&sibling.dot()))
    {
        entry.remove_siblings(|sibling| {
            sibling.ttl_marker().is_some_and(|marker| marker.ttl.expiry != Expiry::NEVER)
        });
    }
}

/// Returns the time of the latest TTL update that `entry` has.
fn latest_ttl_update(entry: &Entry) -> Hlc {
    let ttl_of = |sibling: &Sibling| sibling.ttl_marker().map_or(sibling.dated_ttl(), |marker| marker.ttl);
    entry.siblings().iter().map(|sibling| ttl_of(sibling).updated).max().unwrap_or_default()
}
