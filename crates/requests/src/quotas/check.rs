//! Decides whether the quotas admit a client's write.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use gossip::rules::{Rule, Rules};
use model::{Action, Entry, Key, Kind, Sibling};
use storage::{Totals, enclosing_prefixes, stored_bytes};

use super::{Quota, QuotaCounters, QuotaTable};
use crate::WriteOp;
use crate::coordinator::WriteLimitError;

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
pub(crate) struct QuotaTransaction {
    table: Arc<QuotaTable>,
    rules: Rules,
    /// The net growth that the tallies do not show yet, by the index of the quota.
    uncommitted_bytes: RefCell<BTreeMap<usize, i64>>,
}

impl QuotaTransaction {
    pub fn new(table: Arc<QuotaTable>, rules: Rules) -> Self {
        Self { table, rules, uncommitted_bytes: RefCell::default() }
    }

    /// Returns `None` if no quota applies to the key.
    pub fn check_for<'a>(&'a self, key: &'a Key) -> Option<QuotaCheck<'a>> {
        enclosing_prefixes(&self.table.quotas, key.as_bytes()).next()?;
        let is_exempt = key.is_reserved() && self.rules.is_enabled(Rule::RemovalsIgnoreQuotas);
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
            // A key that is created and deleted again leaves a new tombstone.
            let enlarges_payload = kind == WriteKind::Value && (change.enlarges_payload || before.is_blank());
            for (_, quota) in enclosing_prefixes(&self.table.quotas, key.as_bytes()) {
                let (_, total_kind, total) =
                    totals.entry(quota.index).or_insert((quota, kind, Change::default()));
                total.bytes += change.bytes;
                total.enlarges_payload |= enlarges_payload;
                if kind == WriteKind::Value {
                    *total_kind = kind;
                }
            }
        }
        for &(quota, kind, total) in totals.values() {
            if self.applies_to(kind) {
                self.check(
                    quota,
                    Change { enlarges_payload: total.enlarges_payload && total.bytes > 0, ..total },
                )?;
            }
        }
        totals.values().for_each(|&(quota, _, total)| self.charge(quota, total));
        Ok(())
    }

    /// Ends a transaction whose writes will be stored later.
    pub(crate) fn into_reservation(self) -> QuotaReservation {
        let uncommitted_bytes = self.uncommitted_bytes.into_inner();
        let growth = uncommitted_bytes.into_iter().filter_map(|(index, bytes)| {
            let counters = Arc::clone(&self.table.quotas.values().nth(index)?.counters);
            let bytes = u64::try_from(bytes).ok()?;
            counters.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
            Some((counters, bytes))
        });
        QuotaReservation(growth.collect())
    }

    fn applies_to(&self, kind: WriteKind) -> bool {
        kind == WriteKind::Value || !self.rules.is_enabled(Rule::RemovalsIgnoreQuotas)
    }

    fn usage_bytes(&self, quota: &Quota, totals: Totals) -> u64 {
        if totals.keys == 0 && !self.rules.is_enabled(Rule::UsageIncludesTombstones) {
            return 0;
        }
        (totals.bytes + quota.counters.reserved_bytes.load(Ordering::Relaxed))
            .saturating_add_signed(self.uncommitted_bytes.borrow().get(&quota.index).copied().unwrap_or(0))
    }

    /// Checks the write of a value against one quota.
    fn check(&self, quota: &Quota, change: Change) -> Result<(), WriteLimitError> {
        let totals = quota.totals();
        let usage_bytes = self.usage_bytes(quota, totals);
        let limit_bytes = quota.limit_bytes;
        let grows_beyond_limit = change.enlarges_payload
            && usage_bytes.saturating_add_signed(change.bytes) > limit_bytes
            && self.rules.is_enabled(Rule::QuotaLimitsGrowth);
        let is_far_beyond_limit =
            usage_bytes > limit_bytes.saturating_mul(2) && self.rules.is_enabled(Rule::TwiceQuotaStopsValues);
        if grows_beyond_limit || is_far_beyond_limit {
            quota.counters.refused_writes.fetch_add(1, Ordering::Relaxed);
            let prefix = Bytes::copy_from_slice(quota.prefix());
            return Err(WriteLimitError::QuotaExceeded { prefix, usage_bytes, limit_bytes });
        }
        let provisional_bytes = quota.counters.provisional_bytes.load(Ordering::Relaxed);
        if change.enlarges_payload
            && !totals.is_complete
            && provisional_bytes.saturating_add_signed(change.bytes) > limit_bytes / PROVISIONAL_SHARE_DIVISOR
        {
            return Err(WriteLimitError::QuotaUncounted);
        }
        Ok(())
    }

    fn charge(&self, quota: &Quota, change: Change) {
        if self.rules.is_enabled(Rule::QuotaCheckedPerOperation) {
            *self.uncommitted_bytes.borrow_mut().entry(quota.index).or_default() += change.bytes;
        }
        if !quota.totals().is_complete {
            // The store's write lock keeps other writers out.
            let provisional_bytes = &quota.counters.provisional_bytes;
            provisional_bytes.store(
                provisional_bytes.load(Ordering::Relaxed).saturating_add_signed(change.bytes),
                Ordering::Relaxed,
            );
        }
    }
}

/// Growth that counts toward the usage of its quotas until this value is dropped.
pub(crate) struct QuotaReservation(Vec<(Arc<QuotaCounters>, u64)>);

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        for (counters, bytes) in &self.0 {
            counters.reserved_bytes.fetch_sub(*bytes, Ordering::Relaxed);
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct EntrySize {
    stored_bytes: u64,
    /// The size of the values alone. Each counts one more byte, so that an empty one is larger than none.
    payload_bytes: usize,
}

/// What one operation does to the size of its entry.
#[derive(Clone, Copy, Default)]
struct Change {
    bytes: i64,
    enlarges_payload: bool,
}

impl Change {
    fn between(before: EntrySize, after: EntrySize) -> Self {
        Self {
            bytes: after.stored_bytes.cast_signed() - before.stored_bytes.cast_signed(),
            enlarges_payload: after.payload_bytes > before.payload_bytes,
        }
    }
}

/// The quotas of one key during a transaction.
#[derive(Clone, Copy)]
pub struct QuotaCheck<'a> {
    key: &'a Key,
    transaction: &'a QuotaTransaction,
}

impl QuotaCheck<'_> {
    pub(crate) fn measure(self, entry: &Entry) -> EntrySize {
        let values = entry.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker);
        EntrySize {
            stored_bytes: stored_bytes(self.key, entry),
            payload_bytes: values.map(payload_bytes).sum(),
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
        if transaction.applies_to(kind) {
            self.quotas().try_for_each(|quota| transaction.check(quota, change))?;
        }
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
