//! Increments, compacts and resets counters. [`Counter`] computes their values.
//!
//! Each run of a member adds to its own contribution for the current day. A contribution is *final* once the
//! watermark has passed its day, because every member then has its last version.

use std::time::Duration;

use gossip::clock::ReservationRequired;
use gossip::rules::Rule;
use model::{
    Component, Contribution, Counter, Entry, Expiry, Hlc, Kind, Sibling, Ttl, Value, ValueType, WriterId,
};

use super::ttl::InheritableTtl;
use super::{EntryEditor, OperationError};

/// The parts of an entry from which a write that may remove them leaves markers.
#[derive(Debug)]
pub(crate) struct BeforeReset {
    /// The contributions and the reset markers.
    counter: Vec<Sibling>,
    ttl: Option<InheritableTtl>,
}

impl BeforeReset {
    /// Returns the state before a write that keeps the value, and with it the TTL.
    pub(crate) fn of_counter(entry: &Entry) -> Self {
        let is_needed = |sibling: &&Sibling| matches!(sibling.kind(), Kind::Contribution | Kind::ResetMarker);
        Self { counter: entry.siblings().iter().filter(is_needed).cloned().collect(), ttl: None }
    }
}

impl EntryEditor<'_> {
    pub(super) fn before_reset(&self, entry: &Entry) -> BeforeReset {
        BeforeReset { ttl: self.inheritable_ttl(entry), ..BeforeReset::of_counter(entry) }
    }

    /// Adds `by` to the counter, and returns its new value.
    pub(super) fn increment(
        &self,
        entry: &mut Entry,
        current: Option<&Value>,
        by: i64,
        initial_ttl: Option<Duration>,
    ) -> Result<i64, OperationError> {
        let number = current
            .map_or(Some(0), |value| value.contents.as_integer())
            .ok_or(OperationError::NotAnInteger)?;
        let result = i64::try_from(number.saturating_add(by.into())).map_err(|_| OperationError::Overflow)?;
        let mut ttl = self.inherited_ttl(entry, current)?;
        let initial_expiry = self.expiry_after(initial_ttl)?;
        self.prepare(entry, ValueType::String)?;
        if ttl.expiry == Expiry::NEVER && initial_expiry != Expiry::NEVER {
            ttl = self.new_ttl(entry, initial_expiry)?;
            current.map_or(Ok(()), |_| self.update_ttl(entry, ttl))?;
        }
        self.contribute(entry, by.into(), ttl)?;
        self.compact(entry, ttl)?;
        Ok(result)
    }

    /// Starts a counter at `number`, in an entry that has been reset.
    ///
    /// The number is a base, so it counts once even if several members do this concurrently. The contribution makes the
    /// value a counter, and holds whatever exceeds 64 bits.
    pub(crate) fn start_counter(
        &self,
        entry: &mut Entry,
        number: i128,
        ttl: Ttl,
    ) -> Result<(), OperationError> {
        let base = i64::try_from(number).unwrap_or(0);
        entry.insert(Sibling::with_ttl(self.next_dot(entry)?, base.to_string().into(), None, ttl));
        self.contribute(entry, number.wrapping_sub(base.into()), ttl)
    }

    /// Adds `amount` to this run's contribution for the current day.
    fn contribute(&self, entry: &mut Entry, amount: i128, ttl: Ttl) -> Result<(), OperationError> {
        let writer = match self.is_enabled(Rule::ContributionPerIncarnation) {
            true if self.is_enabled(Rule::DecidedIncrementsHaveOwnContribution) => self.incarnation,
            true => self.incarnation.min(self.incarnation.for_proposals()),
            false => WriterId(self.snapshot.node_writer),
        };
        self.contribute_as(writer, entry, amount, ttl)
    }

    /// No other member may contribute as `writer`.
    pub(crate) fn contribute_as(
        &self,
        writer: WriterId,
        entry: &mut Entry,
        amount: i128,
        ttl: Ttl,
    ) -> Result<(), OperationError> {
        let dot = self.next_dot(entry)?;
        // The dot is ahead of this node's clock if a member with a faster one has already started the next value.
        let is_of_expired_value = |sibling: &Sibling| {
            sibling.kind() == Kind::Contribution
                && sibling.expiry() != ttl.expiry
                && (self.has_expired(sibling.expiry()) || sibling.expiry().is_expired_at(dot.hlc))
                && self.is_enabled(Rule::IncrementSkipsExpired)
        };
        let counter =
            Counter::from_siblings(entry.siblings().iter().filter(|sibling| !is_of_expired_value(sibling)));
        // An imported total may come from a cluster whose clocks were ahead. It must not hide this increment.
        let day_end = self.end_of_day(dot.hlc.max(counter.cutoff()));
        let own =
            counter.contributions().map(|(own, _)| *own).filter(|own| own.slot() == (writer, day_end)).last();
        let own = own.unwrap_or(Contribution { writer, day_end, first: dot.hlc, last: dot.hlc, total: 0 });
        let new = Contribution { last: dot.hlc, total: own.total.wrapping_add(amount), ..own };
        entry.remove_siblings(|sibling| sibling.contribution().is_some_and(|old| old.id() == new.id()));
        entry.insert(Sibling::from_component(dot, &Component::Contribution(new), ttl));
        Ok(())
    }

    fn end_of_day(&self, time: Hlc) -> Hlc {
        let day_ms = u64::try_from(self.limits.counter_day.as_millis()).unwrap_or(u64::MAX).max(1);
        Hlc::new((time.millis() / day_ms + 1).saturating_mul(day_ms), 0)
    }

    /// Replaces the final contributions and the previous total with a new total, if there are enough of them.
    fn compact(&self, entry: &mut Entry, ttl: Ttl) -> Result<(), OperationError> {
        let watermark = self.snapshot.watermark;
        // Until the watermark has passed the start of this run, the disk may be an old backup.
        if watermark <= self.snapshot.started_at && self.is_enabled(Rule::CompactAfterWatermarkPassesStart) {
            return Ok(());
        }
        let is_final =
            |day_end: &Hlc| *day_end <= watermark || !self.is_enabled(Rule::CompactOnlyBelowWatermark);
        let days = entry
            .siblings()
            .iter()
            .filter_map(Sibling::contribution)
            .map(|contribution| contribution.day_end);
        let final_days: Vec<Hlc> = days.filter(is_final).collect();
        // The total would give the amounts of expired siblings a new TTL.
        let is_expired_part =
            |sibling: &Sibling| sibling.kind() != Kind::ResetMarker && self.has_expired(sibling.expiry());
        if final_days.len() < self.limits.compaction_threshold || entry.siblings().iter().any(is_expired_part)
        {
            return Ok(());
        }
        let counter = Counter::from_siblings(entry.siblings());
        let cutoff = final_days.into_iter().fold(counter.cutoff(), Hlc::max);
        let total = counter.sum_up_to(cutoff).unwrap_or(0);
        entry.remove_siblings(|sibling| match sibling.component() {
            Some(Component::Contribution(old) | Component::ResetMarker(old)) => old.day_end <= cutoff,
            _ => sibling.kind() == Kind::CompactedTotal,
        });
        if self.is_enabled(Rule::LatestCompactedTotalCounts) {
            return self.insert(entry, &Component::CompactedTotal { cutoff, total }, ttl);
        }
        // Without the rule, a total is a summand like any other.
        let time = self.next_dot(entry)?.hlc;
        let summand =
            Contribution { writer: self.incarnation, day_end: cutoff, first: time, last: time, total };
        self.insert(entry, &Component::Contribution(summand), ttl)
    }

    /// Completes a write that may have removed contributions or reset markers, which `before` lists.
    ///
    /// The markers are put back, and each removed contribution leaves one of its own. That is unnecessary for a final
    /// contribution and for this run's own, because no concurrent increment can replace those.
    ///
    /// # Errors
    /// Returns an error if the clock cannot issue a timestamp.
    pub(crate) fn leave_reset_markers(
        &self,
        entry: &mut Entry,
        before: BeforeReset,
    ) -> Result<(), ReservationRequired> {
        let removed = before.counter.into_iter().filter(|sibling| entry.sibling(sibling.dot()).is_none());
        let (markers, contributions): (Vec<_>, Vec<_>) =
            removed.partition(|sibling| sibling.kind() == Kind::ResetMarker);
        markers.into_iter().for_each(|marker| entry.insert(marker));
        let may_grow = |old: &Contribution| {
            old.writer != self.incarnation
                && old.day_end > self.snapshot.watermark
                && self.is_enabled(Rule::ResetLeavesMarkers)
        };
        for old in contributions.iter().filter_map(Sibling::contribution).filter(may_grow) {
            let rivals = entry
                .siblings()
                .iter()
                .filter_map(Sibling::reset_marker)
                .filter(|marker| marker.slot() == old.slot());
            if rivals.map(|marker| marker.last).max() < Some(old.last) {
                entry.remove_siblings(|sibling| {
                    sibling.reset_marker().is_some_and(|marker| marker.slot() == old.slot())
                });
                self.insert_marker(entry, old)?;
            }
        }
        before.ttl.map_or(Ok(()), |ttl| self.mark_ttl_as_removed(entry, ttl))
    }

    /// The entry must not be dropped as a whole before the watermark has passed the marker's day.
    pub(crate) fn insert_marker(
        &self,
        entry: &mut Entry,
        marker: Contribution,
    ) -> Result<(), ReservationRequired> {
        let (dot, ttl) =
            (self.next_dot(entry)?, Ttl { updated: Hlc::ZERO, expiry: Expiry::at(marker.day_end) });
        entry.insert(Sibling::from_component(dot, &Component::ResetMarker(marker), ttl));
        entry.record_write(dot, Expiry::NEVER);
        Ok(())
    }
}
