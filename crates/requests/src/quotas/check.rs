//! Decides whether the quotas admit a client's write.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use gossip::rules::Rule;
use model::{Action, Entry, Hlc, Key, Kind, Sibling};
use storage::{enclosing_prefixes, live_until_ms, stored_bytes};

use super::{Quota, QuotaCounters, QuotaTable};
use crate::WriteOp;
use crate::coordinator::{WriteLimitError, WriteLimits};

/// While a member is counting a prefix, it admits growth of the limit divided by this number. An application therefore
/// keeps working during a long recount, but cannot use it to fill the disk.
const PROVISIONAL_SHARE_DIVISOR: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Value,
    /// A delete, a removal of fields or elements, or a TTL update.
    Exempt,
}

impl From<&WriteOp> for WriteKind {
    fn from(operation: &WriteOp) -> Self {
        match operation {
            WriteOp::Put { .. } => Self::Value,
            WriteOp::Delete => Self::Exempt,
        }
    }
}

impl From<&Action> for WriteKind {
    fn from(action: &Action) -> Self {
        match action {
            Action::Replace { .. }
            | Action::Increment { .. }
            | Action::SetFields(_)
            | Action::AddElements(_) => Self::Value,
            Action::Read
            | Action::Delete
            | Action::UpdateTtl(_)
            | Action::ExtendTtl { .. }
            | Action::RemoveFields(_)
            | Action::RemoveElements(_) => Self::Exempt,
        }
    }
}

/// The quotas during one transaction of the store.
pub(crate) struct QuotaTransaction<'l> {
    table: Arc<QuotaTable>,
    limits: &'l WriteLimits,
    /// All writes and tallies are measured at this time, so that no expiry frees the same bytes twice.
    now_ms: u64,
    /// The net changes that the tallies do not show yet, by the index of the quota.
    uncommitted: RefCell<BTreeMap<usize, Change>>,
}

impl<'l> QuotaTransaction<'l> {
    pub fn new(table: Arc<QuotaTable>, limits: &'l WriteLimits, now_ms: u64, horizon: Hlc) -> Self {
        Self { table, limits, now_ms: now_ms.max(horizon.millis()), uncommitted: RefCell::default() }
    }

    /// Returns `None` if no quota applies to the key.
    pub fn check_for<'a>(&'a self, key: &'a Key) -> Option<QuotaCheck<'a>> {
        enclosing_prefixes(&self.table.quotas, key.as_bytes()).next()?;
        let is_exempt = key.is_reserved() && self.is_enabled(Rule::RemovalsIgnoreQuotas);
        (!is_exempt).then_some(QuotaCheck { key, transaction: self })
    }

    /// Charges the net growth of several writes to their quotas, unless one quota refuses it. Each write has its key's
    /// entries before and after. The caller must hold the store's write lock.
    pub(crate) fn admit_together<'a>(
        &self,
        writes: impl Iterator<Item = (&'a Key, WriteKind, &'a Entry, &'a Entry)>,
    ) -> Result<(), WriteLimitError> {
        let mut totals: BTreeMap<usize, (&Quota, WriteKind, Change)> = BTreeMap::new();
        for (key, kind, before, after) in writes {
            let Some(check) = self.check_for(key) else { continue };
            let change = Change::between(check.measure(before), check.measure(after));
            for (_, quota) in enclosing_prefixes(&self.table.quotas, key.as_bytes()) {
                let (_, total_kind, total) =
                    totals.entry(quota.index).or_insert((quota, kind, Change::default()));
                total.add(change);
                if kind == WriteKind::Value {
                    *total_kind = kind;
                }
            }
        }
        for &(quota, kind, total) in totals.values() {
            let enlarges_live_data = total.enlarges_live_data && total.live_bytes > 0;
            let adds_data = total.adds_data && total.stored_bytes() > 0;
            self.check(quota, kind, Change { enlarges_live_data, adds_data, ..total })?;
        }
        totals.values().for_each(|&(quota, _, total)| self.charge(quota, total));
        Ok(())
    }

    /// Ends a transaction whose writes will be stored later.
    pub(crate) fn into_reservation(self) -> QuotaReservation {
        let growth = self.uncommitted.into_inner().into_iter().filter_map(|(index, change)| {
            let counters = Arc::clone(&self.table.quotas.values().nth(index)?.counters);
            let [live_bytes, garbage_bytes] =
                [change.live_bytes, change.garbage_bytes].map(|bytes| bytes.max(0).cast_unsigned());
            counters.reserved_live_bytes.fetch_add(live_bytes, Ordering::Relaxed);
            counters.reserved_garbage_bytes.fetch_add(garbage_bytes, Ordering::Relaxed);
            Some(ReservedGrowth { counters, live_bytes, garbage_bytes })
        });
        QuotaReservation(growth.collect())
    }

    fn is_enabled(&self, rule: Rule) -> bool {
        self.limits.rules.is_enabled(rule)
    }

    /// Returns the bytes of live data and of garbage, including the writes that are admitted but not stored.
    fn usage(&self, quota: &Quota) -> (u64, u64) {
        let (stored, counters) = (quota.usage_at(self.now_ms), &quota.counters);
        let uncommitted = self.uncommitted.borrow().get(&quota.index).copied().unwrap_or_default();
        let live_bytes = stored.live_bytes + counters.reserved_live_bytes.load(Ordering::Relaxed);
        let garbage_bytes = stored.garbage_bytes + counters.reserved_garbage_bytes.load(Ordering::Relaxed);
        (
            live_bytes.saturating_add_signed(uncommitted.live_bytes),
            garbage_bytes.saturating_add_signed(uncommitted.garbage_bytes),
        )
    }

    /// Checks a write against one quota.
    fn check(&self, quota: &Quota, kind: WriteKind, change: Change) -> Result<(), WriteLimitError> {
        let is_exempt = kind == WriteKind::Exempt && self.is_enabled(Rule::RemovalsIgnoreQuotas);
        if is_exempt && !change.adds_data {
            return Ok(());
        }
        let (limit_bytes, (usage_bytes, garbage_bytes)) = (quota.limit_bytes, self.usage(quota));
        let new_usage_bytes = usage_bytes.saturating_add_signed(change.live_bytes);
        let grows_beyond_limit = change.enlarges_live_data
            && new_usage_bytes > limit_bytes
            && self.is_enabled(Rule::QuotaLimitsGrowth);
        let is_far_beyond_limit =
            usage_bytes > limit_bytes.saturating_mul(2) && self.is_enabled(Rule::TwiceQuotaStopsValues);
        let exceeds_quota = !is_exempt && (grows_beyond_limit || is_far_beyond_limit);
        let lacks_garbage_room = change.adds_data
            && garbage_bytes.saturating_add_signed(change.garbage_bytes)
                > quota.garbage_room_bytes(new_usage_bytes, self.limits)
            && self.is_enabled(Rule::QuotaLimitsGarbage);
        if exceeds_quota || lacks_garbage_room {
            quota.counters.refused_writes.fetch_add(1, Ordering::Relaxed);
            let prefix = Bytes::copy_from_slice(quota.prefix());
            let garbage_limit_bytes = quota.garbage_limit_bytes(self.limits);
            return Err(if exceeds_quota {
                WriteLimitError::QuotaExceeded { prefix, usage_bytes, limit_bytes }
            } else {
                WriteLimitError::TooMuchGarbage {
                    prefix,
                    usage_bytes,
                    limit_bytes,
                    garbage_bytes,
                    garbage_limit_bytes,
                }
            });
        }
        let provisional_bytes = quota.counters.provisional_bytes.load(Ordering::Relaxed);
        if (change.enlarges_live_data || change.adds_data)
            && !quota.is_counted()
            && provisional_bytes.saturating_add_signed(change.growth_bytes())
                > limit_bytes / PROVISIONAL_SHARE_DIVISOR
        {
            return Err(WriteLimitError::QuotaUncounted);
        }
        Ok(())
    }

    fn charge(&self, quota: &Quota, change: Change) {
        if self.is_enabled(Rule::QuotaCheckedPerOperation) {
            self.uncommitted.borrow_mut().entry(quota.index).or_default().add(change);
        }
        if !quota.is_counted() {
            // The store's write lock keeps other writers out.
            let provisional_bytes = &quota.counters.provisional_bytes;
            provisional_bytes.store(
                provisional_bytes.load(Ordering::Relaxed).saturating_add_signed(change.growth_bytes()),
                Ordering::Relaxed,
            );
        }
    }
}

/// Growth that counts toward the usage of its quotas until this value is dropped.
pub(crate) struct QuotaReservation(Vec<ReservedGrowth>);

struct ReservedGrowth {
    counters: Arc<QuotaCounters>,
    live_bytes: u64,
    garbage_bytes: u64,
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        for ReservedGrowth { counters, live_bytes, garbage_bytes } in &self.0 {
            counters.reserved_live_bytes.fetch_sub(*live_bytes, Ordering::Relaxed);
            counters.reserved_garbage_bytes.fetch_sub(*garbage_bytes, Ordering::Relaxed);
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct EntrySize {
    stored_bytes: i64,
    /// The size of the values alone. Each counts one more byte, so that an empty one is larger than none.
    payload_bytes: usize,
    is_garbage: bool,
}

impl EntrySize {
    fn live_bytes(self) -> i64 {
        if self.is_garbage { 0 } else { self.stored_bytes }
    }
}

/// What operations do to the sizes of their entries.
#[derive(Clone, Copy, Default)]
struct Change {
    live_bytes: i64,
    garbage_bytes: i64,
    /// Whether an entry becomes live, or gets larger values.
    enlarges_live_data: bool,
    /// Whether a key gets a record or larger values. The delete of an absent key adds a record too.
    adds_data: bool,
}

impl Change {
    fn between(before: EntrySize, after: EntrySize) -> Self {
        let live_bytes = after.live_bytes() - before.live_bytes();
        let enlarges_payload = after.payload_bytes > before.payload_bytes;
        Self {
            live_bytes,
            garbage_bytes: after.stored_bytes - before.stored_bytes - live_bytes,
            enlarges_live_data: !after.is_garbage && (before.is_garbage || enlarges_payload),
            adds_data: enlarges_payload || (before.stored_bytes == 0 && after.stored_bytes > 0),
        }
    }

    fn add(&mut self, other: Self) {
        self.live_bytes += other.live_bytes;
        self.garbage_bytes += other.garbage_bytes;
        self.enlarges_live_data |= other.enlarges_live_data;
        self.adds_data |= other.adds_data;
    }

    fn stored_bytes(self) -> i64 {
        self.live_bytes + self.garbage_bytes
    }

    /// Returns the growth of the live data or of all data, whichever is greater.
    fn growth_bytes(self) -> i64 {
        self.live_bytes.max(self.stored_bytes())
    }
}

/// The quotas of one key during a transaction.
#[derive(Clone, Copy)]
pub struct QuotaCheck<'a> {
    key: &'a Key,
    transaction: &'a QuotaTransaction<'a>,
}

impl QuotaCheck<'_> {
    pub(crate) fn measure(self, entry: &Entry) -> EntrySize {
        let values = entry.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker);
        EntrySize {
            stored_bytes: stored_bytes(self.key, entry).cast_signed(),
            payload_bytes: values.map(payload_bytes).sum(),
            is_garbage: live_until_ms(entry) <= self.transaction.now_ms,
        }
    }

    /// Charges an operation to the key's quotas, unless one of them refuses it. The caller must hold the store's write lock.
    pub(crate) fn admit(
        self,
        kind: WriteKind,
        before: EntrySize,
        after: &Entry,
    ) -> Result<(), WriteLimitError> {
        let transaction = self.transaction;
        let change = Change::between(before, self.measure(after));
        self.quotas().try_for_each(|quota| transaction.check(quota, kind, change))?;
        self.quotas().for_each(|quota| transaction.charge(quota, change));
        Ok(())
    }

    /// Returns the quotas that enclose the key, the innermost first.
    fn quotas(&self) -> impl Iterator<Item = &Quota> {
        enclosing_prefixes(&self.transaction.table.quotas, self.key.as_bytes()).map(|(_, quota)| quota)
    }
}

fn payload_bytes(sibling: &Sibling) -> usize {
    1 + sibling.value().len() + sibling.content_type().map_or(0, str::len)
}
