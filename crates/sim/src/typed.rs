//! Simulated client writes to counters, hashes and sets, and TTL updates.
//!
//! Such a write can remove several siblings and create several dots. The ledger records each of those dots as a write,
//! so the checks of plain values apply to components too. The module `checks::types` adds the checks of whole values.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use model::{Action, ClusterId, Contents, Dot, Entry, Hlc, Key, NewTtl, Patch, Sibling};
use requests::WriteOp;

use crate::client::{OpRequest, OpResult};
use crate::exemption::Exemption;
use crate::host::HostId;
use crate::ledger::{Author, hash_without_ttl};
use crate::world::World;
use crate::writes::Change;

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

/// The call with which a node executes a [`TypedOp`].
pub(crate) enum TypedEdit {
    Plain(WriteOp),
    Action(Action),
}

/// A typed write that has changed an entry.
pub(crate) struct TypedWrite<'a> {
    /// This is `None` for an import.
    pub(crate) op: Option<TypedOp>,
    /// The position of an increment in its key's history, if that was reserved.
    pub(crate) increment: Option<usize>,
    /// The last dot.
    pub(crate) dot: Dot,
    /// The time by which the coordinator judged expiry.
    pub(crate) now: Hlc,
    pub(crate) before: &'a Entry,
    pub(crate) after: &'a Entry,
}

impl World {
    /// Executes a write to a counter, hash or set.
    pub fn execute_typed_op(&mut self, request: OpRequest<'_>, op: TypedOp) -> OpResult {
        self.start_write(request, None, vec![(request.key.clone(), Change::Typed(op))])
    }

    pub(crate) fn typed_edit(
        &mut self,
        cluster: ClusterId,
        key: &Key,
        op: TypedOp,
    ) -> Result<TypedEdit, Box<OpResult>> {
        let history = self.ledger.typed_histories.entry((cluster, key.clone())).or_default();
        let name = |letter: char| Bytes::from(letter.to_string());
        let padding = self.pads_values.then(|| "x".repeat(Patch::ENTRY_BYTES_MIN));
        let action = match op {
            TypedOp::Increment(initial_ttl) => match history.next_increment() {
                Some(by) => Action::Increment { by, initial_ttl },
                None => {
                    return Err(Box::new(OpResult::Refused(
                        "the counter cannot identify more increments".into(),
                    )));
                }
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
            TypedOp::HttpPut(ttl) => {
                let put = WriteOp::Put { value: "0".into(), content_type: None, ttl, add_as_sibling: false };
                return Ok(TypedEdit::Plain(put));
            }
            TypedOp::HttpDelete => return Ok(TypedEdit::Plain(WriteOp::Delete)),
        };
        Ok(TypedEdit::Action(action))
    }

    /// Imports an entry from another cluster's export.
    pub(crate) fn import(&mut self, host: HostId, key: &Key, exported: &Entry) -> OpResult {
        let request = OpRequest { host, key, context_token: None, options: None };
        self.start_write(request, None, vec![(key.clone(), Change::Import(exported.clone()))])
    }

    /// Records the change from `before` to `after` in the ledger, and returns the write's last dot.
    pub(crate) fn record_typed_write(
        &mut self,
        host: HostId,
        key: &Key,
        op: Option<TypedOp>,
        before: &Entry,
        after: &Entry,
    ) -> Option<Dot> {
        let writer = self.hosts.get(&host)?.member()?.incarnation;
        let dot = after.context().latest_dot_of(writer)?;
        let now = Hlc::end_of_millisecond(self.expiry_now_ms(host));
        self.add_typed_write(
            self.author_at(host)?,
            key,
            &TypedWrite { op, increment: None, dot, now, before, after },
        );
        self.check_key(host, key);
        Some(dot)
    }

    /// Adds each dot of a write to the ledger.
    pub(crate) fn add_typed_write(&mut self, author: Author, key: &Key, write: &TypedWrite<'_>) {
        let TypedWrite { dot: last_dot, now, before, after, .. } = *write;
        let cluster = author.cluster;
        let only_in = |entry: &Entry, other: &Entry| -> BTreeSet<Dot> {
            entry.siblings().iter().map(Sibling::dot).filter(|dot| other.sibling(*dot).is_none()).collect()
        };
        let (mut companions, removed) = (only_in(after, before), only_in(before, after));
        companions.remove(&last_dot);

        let history = self.ledger.typed_histories.entry((cluster, key.clone())).or_default();
        history.record(write);
        for dot in companions.iter().copied().chain([last_dot]) {
            let sibling = after.sibling(dot);
            // A TTL update has no sibling, and leaves no trace once its entry is dropped.
            let fields = (sibling.map(hash_without_ttl), sibling.map_or(after.max_expiry(), Sibling::expiry));
            self.add_write(
                author,
                key,
                dot,
                fields,
                &if dot == last_dot { removed.clone() } else { BTreeSet::new() },
            );
        }
        self.ledger.update_expiries(cluster, key, now, before, after);
        // A replaced value can reappear if another member extends it while the entry that replaced it is dropped.
        let may_be_dropped =
            after.max_expiry().remaining(last_dot.hlc.millis()).is_some_and(|ttl| ttl < LONG_TTL / 2);
        for dot in removed.iter().filter(|_| may_be_dropped) {
            if let Some(write) = self.ledger.writes.get_mut(dot) {
                write.resurrection.get_or_insert(Exemption::ReplacementExpired);
            }
        }
        self.ledger.companion_dots.insert(last_dot, companions.into_iter().collect());
    }
}
