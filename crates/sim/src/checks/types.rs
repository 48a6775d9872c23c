//! The `types` check: each increment counts exactly once until a reset removes it, and a TTL extension holds.
//!
//! The nth increment of a key adds 4^n, so each base-4 digit of a counter shows how often one increment is counted.
//! The other checks cover fields and elements, because the ledger records every component as a write.

use model::{
    ClusterId, Contents, Context, Counter, Dot, Entry, Expiry, Hlc, Key, Kind, Sibling, Ttl, TtlAdoption,
};

use crate::host::{HostId, Member};
use crate::ledger::LedgerWrite;
use crate::typed::{LONG_TTL, TypedOp};
use crate::world::World;

/// The number of increments that the digits of a 64-bit counter can identify.
const INCREMENTS_MAX: usize = 31;
/// The low bit of every digit.
const DIGIT_ONES: i128 = (u128::MAX / 3) as i128;

/// The operations on one key. A *mask* is the sum of some of its increments.
#[derive(Debug, Default)]
pub(crate) struct TypedHistory {
    /// The dot of each increment's contribution.
    increments: Vec<Dot>,
    /// The increments that any write has removed.
    removed_mask: i128,
    resets: Vec<Reset>,
    /// The dot and the mask of each compacted total.
    compactions: Vec<(Dot, i128)>,
    /// The earliest expiry that any value of the key has had.
    earliest_expiry: Option<Expiry>,
    /// The TTL update that wins against all others.
    last_update: Option<TtlUpdate>,
    /// The number of writes other than TTL updates.
    value_writes: usize,
}

#[derive(Debug)]
struct Reset {
    dot: Dot,
    mask: i128,
    context: Context,
}

#[derive(Debug)]
struct TtlUpdate {
    dot: Dot,
    ttl: Ttl,
    /// The sibling with the greatest dot among those that it updated.
    sibling: Dot,
}

/// Returns the sum of the entry's increments, including the expired ones.
fn counted_increments(entry: &Entry) -> i128 {
    let values = entry.values_at(Hlc::ZERO, TtlAdoption::default());
    values.iter().map(|value| if let Contents::Counter(sum) = value.contents { sum } else { 0 }).sum()
}

impl TypedHistory {
    /// Returns the amount of the next increment, unless the digits are used up.
    pub(crate) fn next_increment(&self) -> Option<i64> {
        (self.increments.len() < INCREMENTS_MAX).then(|| 1 << (2 * self.increments.len()))
    }

    pub(crate) fn earliest_expiry(&self) -> Expiry {
        self.earliest_expiry.unwrap_or(Expiry::NEVER)
    }

    /// Records a write whose last dot is `dot`. `op` is `None` for an import.
    pub(crate) fn record(&mut self, op: Option<TypedOp>, dot: Dot, before: &Entry, after: &Entry) {
        let values = || after.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker);
        let new_siblings = || values().filter(|sibling| before.sibling(sibling.dot()).is_none());
        self.earliest_expiry = values().map(Sibling::expiry).chain(self.earliest_expiry).min();
        let mask = counted_increments(before) & !counted_increments(after);
        self.removed_mask |= mask;
        for total in new_siblings().filter(|sibling| sibling.kind() == Kind::CompactedTotal) {
            self.compactions
                .push((total.dot(), Counter::from_siblings([total]).sum_up_to(Hlc::MAX).unwrap_or(0)));
        }
        match op {
            Some(TypedOp::UpdateTtl(_)) => {
                let updated = values().max_by_key(|sibling| sibling.ttl());
                let update =
                    updated.map(|sibling| TtlUpdate { dot, ttl: sibling.ttl(), sibling: sibling.dot() });
                self.last_update =
                    self.last_update.take().into_iter().chain(update).max_by_key(|update| update.ttl);
                return;
            }
            Some(TypedOp::Increment(_)) => {
                self.increments.push(new_siblings().next().map_or(dot, Sibling::dot))
            }
            Some(TypedOp::Set(_) | TypedOp::Delete | TypedOp::HttpPut(_) | TypedOp::HttpDelete) => {
                self.resets.push(Reset { dot, mask, context: after.context().clone() });
            }
            _ => {}
        }
        self.value_writes += 1;
    }
}

impl World {
    /// Checks that no increment counts twice, at any moment.
    pub(super) fn check_no_double_count(
        &mut self,
        host: HostId,
        cluster: ClusterId,
        key: &Key,
        entry: &Entry,
    ) {
        if self
            .ledger
            .typed_histories
            .get(&(cluster, key.clone()))
            .is_none_or(|history| history.increments.is_empty())
        {
            return;
        }
        let sum = counted_increments(entry);
        let result = match sum & !DIGIT_ONES {
            0 => Ok(()),
            _ => Err(format!(
                "{host} counts an increment of {key} twice, or subtracts it twice: the value is {sum}"
            )),
        };
        self.record_check("types", result);
    }

    /// Checks the final value of every typed key on every serving member.
    pub(super) fn check_typed_values(&mut self) {
        let mut result = Ok(());
        for ((cluster, key), history) in &self.ledger.typed_histories {
            for (host, _, member) in self.serving_members().filter(|(.., member)| member.cluster == *cluster)
            {
                let entry = member.observed_store.entries.get(key).cloned().unwrap_or_default();
                let verified = self.verify_increments(member, history, &entry);
                let verified = verified.and_then(|()| self.verify_extension(member, history, &entry));
                result = result.and(verified.map_err(|reason| format!("{key} on {host} {reason}")));
            }
        }
        self.record_check("types", result);
    }

    fn verify_increments(
        &self,
        member: &Member,
        history: &TypedHistory,
        entry: &Entry,
    ) -> Result<(), String> {
        let sum = counted_increments(entry);
        for (index, dot) in history.increments.iter().enumerate() {
            let digit = 1 << (2 * index);
            let Some(write) = self.ledger.writes.get(dot) else { continue };
            // A write that replaced the increment's sibling, and was then lost, takes the increment with it.
            let is_lost = |dot, successor: &LedgerWrite| {
                !self.must_have_effect(member, dot) && (successor.acknowledged || !successor.is_loss_expected)
            };
            let is_required = history.removed_mask & digit == 0
                && self.must_have_effect(member, *dot)
                && !self.ledger.is_expired(write)
                && !self.ledger.is_replaced(write, &is_lost);
            if is_required && sum & digit == 0 {
                return Err(format!("lacks the acknowledged increment {dot}"));
            }
            // A concurrent compaction keeps its total.
            let is_exact = |reset: &&Reset| {
                let is_seen = |(dot, mask): &(Dot, i128)| mask & digit == 0 || reset.context.covers(*dot);
                reset.mask & digit != 0
                    && history.compactions.iter().all(is_seen)
                    && self.must_have_effect(member, reset.dot)
            };
            let may_return =
                write.may_resurrect || self.ledger.is_replaced(write, &|_, other| other.may_resurrect);
            if let Some(reset) =
                history.resets.iter().find(is_exact).filter(|_| sum & digit != 0 && !may_return)
            {
                return Err(format!("counts the increment {dot}, although {} reset it", reset.dot));
            }
        }
        Ok(())
    }

    /// Verifies that a value which was written once is present, if its last TTL update is a long extension that was
    /// made before any of the key's expiry times.
    fn verify_extension(&self, member: &Member, history: &TypedHistory, entry: &Entry) -> Result<(), String> {
        let Some(TtlUpdate { dot, ttl, sibling }) = history.last_update else { return Ok(()) };
        let is_required = history.value_writes == 1
            && ttl.expiry.remaining(dot.hlc.millis()).is_none_or(|remaining| remaining > LONG_TTL / 2)
            && !history.earliest_expiry().is_expired_at(dot.hlc)
            && self.must_have_effect(member, dot)
            && self.must_have_effect(member, sibling);
        match entry.sibling(sibling).is_some_and(|sibling| sibling.ttl() == ttl) || !is_required {
            true => Ok(()),
            false => Err(format!("lacks the TTL extension {dot} of {sibling}")),
        }
    }

    /// Returns whether a write was acknowledged, and no fault excuses its absence from the member's cluster.
    fn must_have_effect(&self, member: &Member, dot: Dot) -> bool {
        let membership = &member.core.meta().membership;
        let is_outside = |write| self.exists_only_outside_cluster(membership, dot, write);
        self.write_survives(dot) && !self.ledger.writes.get(&dot).is_some_and(is_outside)
    }
}
