//! The `types` check: each increment counts exactly once until a reset removes it, and a TTL extension holds.
//!
//! The nth increment of a key adds 4^n, so each base-4 digit of a counter shows how often one increment is counted.
//! The other checks cover fields and elements, because the ledger records every component as a write.

use model::{ClusterId, Contents, Context, Counter, Dot, Entry, Hlc, Key, Kind, Sibling, TtlAdoption};

use super::ttls::TtlHistory;
use crate::exemption::Exemption;
use crate::host::{HostId, Member};
use crate::ledger::LedgerWrite;
use crate::typed::{TypedOp, TypedWrite};
use crate::world::World;

/// The number of increments that the digits of a 64-bit counter can identify.
const INCREMENTS_MAX: usize = 31;
/// The low bit of every digit.
const DIGIT_ONES: i128 = (u128::MAX / 3) as i128;

/// The operations on one key. A *mask* is the sum of some of its increments.
#[derive(Debug, Default)]
pub(crate) struct TypedHistory {
    /// The dot of each increment's contribution. A decided increment has none until it takes effect.
    increments: Vec<Option<Dot>>,
    /// The increments that any write has removed.
    removed_mask: i128,
    resets: Vec<Reset>,
    /// The dot and the mask of each compacted total.
    compactions: Vec<(Dot, i128)>,
    pub(crate) ttls: TtlHistory,
}

#[derive(Debug)]
struct Reset {
    dot: Dot,
    mask: i128,
    context: Context,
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

    /// Uses up the amount of the next increment, and returns its position.
    pub(crate) fn reserve_increment(&mut self) -> usize {
        self.increments.push(None);
        self.increments.len() - 1
    }

    pub(crate) fn record(&mut self, write: &TypedWrite<'_>) {
        let TypedWrite { op, increment, dot, before, after, .. } = *write;
        let values = || after.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker);
        let new_siblings = || values().filter(|sibling| before.sibling(sibling.dot()).is_none());
        self.ttls.record(op, dot, before, after);
        let mask = counted_increments(before) & !counted_increments(after);
        self.removed_mask |= mask;
        for total in new_siblings().filter(|sibling| sibling.kind() == Kind::CompactedTotal) {
            self.compactions
                .push((total.dot(), Counter::from_siblings([total]).sum_up_to(Hlc::MAX).unwrap_or(0)));
        }
        match op {
            Some(TypedOp::Increment(_)) => {
                let index = increment.unwrap_or_else(|| self.reserve_increment());
                if let Some(reserved) = self.increments.get_mut(index) {
                    *reserved = Some(new_siblings().next().map_or(dot, Sibling::dot));
                }
            }
            Some(TypedOp::Set(_) | TypedOp::Delete | TypedOp::HttpPut(_) | TypedOp::HttpDelete) => {
                self.resets.push(Reset { dot, mask, context: after.context().clone() });
            }
            _ => {}
        }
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
                let verified = verified.and_then(|()| self.verify_extensions(member, &history.ttls, &entry));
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
            let Some(dot) = dot else {
                if sum & digit != 0 {
                    return Err("counts an increment that has not taken effect".into());
                }
                continue;
            };
            let Some(write) = self.ledger.writes.get(dot) else { continue };
            if sum & digit == 0 {
                if history.removed_mask & digit == 0 && !self.excuse_missing_increment(member, *dot, write) {
                    return Err(format!("lacks the acknowledged increment {dot}"));
                }
                continue;
            }
            let resurrection = || {
                write
                    .resurrection
                    .or_else(|| self.ledger.successors(write).find_map(|(_, other)| other.resurrection))
            };
            let exemption = |reset: &Reset| {
                let is_seen = |(dot, mask): &(Dot, i128)| mask & digit == 0 || reset.context.covers(*dot);
                self.loss_exemption(&member.core.meta().membership, reset.dot)
                    .or((!history.compactions.iter().all(is_seen)).then_some(Exemption::ConcurrentCompaction))
                    .or_else(resurrection)
            };
            let is_acknowledged = |dot| self.ledger.writes.get(&dot).is_some_and(|write| write.acknowledged);
            let mut resets =
                history.resets.iter().filter(|reset| reset.mask & digit != 0 && is_acknowledged(reset.dot));
            if !self.ledger.exemptions.excuse_all(*dot, resets.clone().map(exemption))
                && let Some(reset) = resets.find(|reset| exemption(reset).is_none())
            {
                return Err(format!("counts the increment {dot}, although {} reset it", reset.dot));
            }
        }
        Ok(())
    }

    /// Returns whether a counter may lack an increment that no write has removed. `dot` is its first contribution.
    fn excuse_missing_increment(&self, member: &Member, dot: Dot, write: &LedgerWrite) -> bool {
        // The successors are the later contributions and totals that contain the increment.
        let writes = || self.ledger.successors(write).map(|(_, successor)| successor).chain([write]);
        let loss = |dot| self.loss_exemption(&member.core.meta().membership, dot);
        // A write that replaced the increment's sibling, and was then lost, takes the increment with it.
        let is_lost = |(dot, successor): (Dot, &LedgerWrite)| match successor.acknowledged {
            true => loss(dot).is_some(),
            false => successor.loss.is_none(),
        };
        let exemption = || {
            // `verify_extensions` decides whether the last contribution may be missing for this reason.
            let is_expired = writes().any(|write| self.ledger.is_expired(write));
            loss(dot).or(is_expired.then_some(Exemption::MissedExtension)).or(self
                .ledger
                .successors(write)
                .any(is_lost)
                .then_some(Exemption::ReplacedByLostWrite))
        };
        !write.acknowledged
            || writes().any(|write| self.ledger.is_expired_despite_extensions(write))
            || self.ledger.exemptions.excuse(dot, exemption())
    }
}
