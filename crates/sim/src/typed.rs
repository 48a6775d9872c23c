//! Simulated client writes to counters, hashes and sets, and TTL updates.
//!
//! Such a write can remove several siblings and create several dots. The ledger records each of those dots as a write,
//! so the checks of plain values apply to components too. The module `checks::types` adds the checks of whole values.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use model::{Action, ClusterId, Contents, Dot, Entry, Hlc, Key, NewTtl, Patch, Preconditions, Sibling};
use requests::import::{ImportOptions, import_entry};
use requests::operations::OperationError;
use requests::{WriteCoordinator, WriteOp, WriteRejection};
use storage::{UpdateError, UpdateOutcome};

use crate::client::{OpRequest, OpResult, no_member_running};
use crate::exemption::Exemption;
use crate::host::HostId;
use crate::ledger::hash_without_ttl;
use crate::world::World;

/// A TTL that outlasts every run, whatever its clocks show.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(40 * 365 * 86_400);

/// A write to a counter, hash or set. Fields and elements are named by a letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TypedOp {
    /// Adds an amount that identifies this increment, and sets the TTL if the key has none.
    Increment(Option<Duration>),
    UpdateTtl(Option<Duration>),
    SetField(char),
    RemoveField(char),
    AddElement(char),
    RemoveElement(char),
    /// Replaces the value with 0, as the Redis port does.
    Set(Option<Duration>),
    /// Deletes the key, as the Redis port does.
    Delete,
    /// Replaces the value with 0, as an HTTP PUT does.
    HttpPut(Option<Duration>),
    /// Deletes the key, as an HTTP DELETE does.
    HttpDelete,
}

type WriteResult = Result<UpdateOutcome, UpdateError<WriteRejection>>;

impl World {
    /// Executes a write to a counter, hash or set.
    pub fn execute_typed_op(&mut self, request: OpRequest<'_>, op: TypedOp) -> OpResult {
        let (key, unconditional) = (request.key, Preconditions::default());
        let Some(cluster) = self.cluster_of(request.host) else { return no_member_running() };
        let history = self.ledger.typed_histories.entry((cluster, key.clone())).or_default();
        let name = |letter: char| Bytes::from(letter.to_string());
        let padding = self.pads_values.then(|| "x".repeat(Patch::ENTRY_BYTES_MIN));
        let action = match op {
            TypedOp::Increment(initial_ttl) => match history.next_increment() {
                Some(by) => Action::Increment { by, initial_ttl },
                None => return OpResult::Refused("the counter cannot identify more increments".into()),
            },
            TypedOp::UpdateTtl(ttl) => Action::UpdateTtl(ttl),
            TypedOp::SetField(letter) => {
                let value = self.last_write_id.to_string() + &padding.unwrap_or_default();
                Action::SetFields(vec![(name(letter), value.into())])
            }
            TypedOp::RemoveField(letter) => Action::RemoveFields(vec![name(letter)]),
            TypedOp::AddElement(letter) => Action::AddElements(vec![name(letter)]),
            TypedOp::RemoveElement(letter) => Action::RemoveElements(vec![name(letter)]),
            TypedOp::Set(ttl) => Action::Replace {
                // The value must remain a number.
                contents: Contents::Plain { bytes: "0".into(), content_type: padding },
                ttl: ttl.map_or(NewTtl::None, NewTtl::After),
            },
            TypedOp::Delete => Action::Delete,
            TypedOp::HttpPut(_) | TypedOp::HttpDelete => {
                let write_op = match op {
                    TypedOp::HttpPut(ttl) => {
                        WriteOp::Put { value: "0".into(), content_type: None, ttl, add_as_sibling: false }
                    }
                    _ => WriteOp::Delete,
                };
                return self.coordinate_typed_write(request, Some(op), |coordinator| {
                    Ok(coordinator.write(key, &write_op, None, &unconditional)?.updated)
                });
            }
        };
        let operation = action.into();
        self.coordinate_typed_write(request, Some(op), |coordinator| {
            coordinator.run_operation(key, &operation)
        })
    }

    /// Imports an entry from another cluster's export.
    pub(crate) fn import(&mut self, host: HostId, key: &Key, exported: &Entry) -> OpResult {
        let request = OpRequest { host, key, context_token: None, options: None };
        self.coordinate_typed_write(request, None, |coordinator| {
            coordinator.edit(key, &Preconditions::default(), |stored, editor| {
                match import_entry(&stored, exported, ImportOptions::default(), editor) {
                    Err(OperationError::NeedsReservation(required)) => {
                        Err(WriteRejection::NeedsReservation(required))
                    }
                    result => Ok(result.ok().and_then(|imported| imported.entry)),
                }
            })
        })
    }

    fn cluster_of(&self, host: HostId) -> Option<ClusterId> {
        Some(self.hosts.get(&host)?.member()?.cluster)
    }

    /// `op` is `None` for an import.
    fn coordinate_typed_write(
        &mut self,
        request: OpRequest<'_>,
        op: Option<TypedOp>,
        write: impl Fn(&WriteCoordinator<'_>) -> WriteResult,
    ) -> OpResult {
        let OpRequest { host, key, options, .. } = request;
        self.stats.requests += 1;
        if let Some(reason) = self.refusal_reason(host, /* is_write */ true) {
            return OpResult::Refused(reason);
        }
        let required_members = match self.required_members(host, options) {
            Ok(required_members) => required_members,
            Err(error) => return OpResult::RequirementUnmet(error.to_string()),
        };
        let (updated, before) = match self.apply_write(host, key, write) {
            Ok(applied) => applied,
            Err(rejection) => return *rejection,
        };
        self.last_write_id += 1;
        let dot = updated
            .changed
            .then(|| self.record_typed_write(host, key, op, &before, &updated.entry))
            .flatten();
        self.replicate_write(request, required_members, updated, dot)
    }

    /// Records the change from `before` to `after` in the ledger, and returns the write's last dot.
    fn record_typed_write(
        &mut self,
        host: HostId,
        key: &Key,
        op: Option<TypedOp>,
        before: &Entry,
        after: &Entry,
    ) -> Option<Dot> {
        let member = self.hosts.get(&host)?.member()?;
        let (cluster, writer) = (member.cluster, member.incarnation);
        let last_dot = after.context().latest_dots().find(|dot| dot.writer == writer)?;
        let only_in = |entry: &Entry, other: &Entry| -> BTreeSet<Dot> {
            entry.siblings().iter().map(Sibling::dot).filter(|dot| other.sibling(*dot).is_none()).collect()
        };
        let (mut companions, removed) = (only_in(after, before), only_in(before, after));
        companions.remove(&last_dot);

        let history = self.ledger.typed_histories.entry((cluster, key.clone())).or_default();
        history.record(op, last_dot, before, after);
        for dot in companions.iter().copied().chain([last_dot]) {
            let sibling = after.sibling(dot);
            // A TTL update has no sibling, and leaves no trace once its entry is dropped.
            let fields = (sibling.map(hash_without_ttl), sibling.map_or(after.max_expiry(), Sibling::expiry));
            self.record_dot(
                host,
                (cluster, key),
                dot,
                fields,
                &if dot == last_dot { removed.clone() } else { BTreeSet::new() },
            );
        }
        let now = Hlc::end_of_millisecond(self.expiry_now_ms(host));
        self.ledger.update_expiries(cluster, key, now, before, after);
        // A replaced value can reappear if another member extends it while the entry that replaced it is dropped.
        let may_be_dropped =
            after.max_expiry().remaining(last_dot.hlc.millis()).is_some_and(|ttl| ttl < LONG_TTL / 2);
        for dot in removed.iter().filter(|_| may_be_dropped) {
            self.ledger.writes.get_mut(dot)?.resurrection.get_or_insert(Exemption::ReplacementExpired);
        }
        self.ledger.companion_dots.insert(last_dot, companions.into_iter().collect());
        self.check_key(host, key);
        self.check_root(host);
        Some(last_dot)
    }
}
