//! Pure functions that apply a write to a key's entry on the coordinator: puts, deletes, and the [`Operation`]s on
//! counters, hashes, sets and TTLs. `docs/internals/types.md` explains the design.
//!
//! An operation removes some siblings and adds others under new dots. [`Entry::merge`] keeps every sibling that the
//! other side has not seen, so concurrent operations on different components do not conflict.
//!
//! A `Rule` is a safety rule that only the simulator can disable.

mod counter;
mod plain;
mod ttl;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gossip::clock::ReservationRequired;
use gossip::core::TimeSource;
use gossip::rules::Rule;
use model::{
    Action, Component, Contents, Dot, Entry, Expiry, Hlc, Kind, NewTtl, Operation, Outcome, Sibling, Ttl,
    Value, ValueType, WriterId,
};
use thiserror::Error;

pub(crate) use self::counter::BeforeReset;
pub use self::plain::PlainWriteError;
pub(crate) use self::ttl::remove_markers_of_absent_value;
use crate::ServingSnapshot;
use crate::coordinator::{self, COMPONENTS_MAX, NewValue, Visibility, WriteLimitError, WriteLimits};
use crate::quotas::QuotaCheck;

/// The reason why an operation failed. A failed operation changes nothing.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum OperationError {
    #[error("the key holds a {}", .found.name())]
    WrongType { found: ValueType },
    #[error("the value is not a 64-bit decimal integer")]
    NotAnInteger,
    #[error("the counter would exceed 64 bits")]
    Overflow,
    #[error(transparent)]
    LimitExceeded(#[from] WriteLimitError),
    /// The caller must persist a higher upper bound for the clock, and then retry.
    #[error("the clock has reached its reservation")]
    NeedsReservation(ReservationRequired),
}

impl From<ReservationRequired> for OperationError {
    fn from(required: ReservationRequired) -> Self {
        Self::NeedsReservation(required)
    }
}

/// The state of the coordinator during one update of the store.
#[derive(Clone, Copy)]
pub struct EntryEditor<'a> {
    pub limits: &'a WriteLimits,
    pub snapshot: ServingSnapshot,
    /// The writer ID of this run of the node.
    pub incarnation: WriterId,
    pub clock: &'a dyn TimeSource,
    /// The wall-clock time, in Unix milliseconds.
    pub wall_ms: u64,
    /// The current time for expiry checks, in Unix milliseconds.
    pub now_ms: u64,
    /// The time up to which expired values are removed.
    pub horizon: Hlc,
    /// The quotas of the key. Only [`Self::apply`] and [`Self::apply_plain`] check them, so imports, recoveries and undos are
    /// exempt.
    pub quotas: Option<QuotaCheck<'a>>,
    /// The siblings that a write without a context keeps because its client has not read them, in ascending order.
    pub spared_dots: &'a [Dot],
}

/// Evaluates an operation that is not a write.
///
/// # Errors
/// Returns an error if the key has another type than the operation requires.
pub fn read(entry: &Entry, operation: &Operation, visibility: Visibility) -> Result<Outcome, OperationError> {
    read_winner(inspected_winner(entry, operation, visibility), operation, visibility.now_ms)
}

/// Like [`read`], for a key whose winning value at `now_ms` is known.
///
/// # Errors
/// Same as [`read`].
pub fn read_winner(
    winner: Option<Value>,
    operation: &Operation,
    now_ms: u64,
) -> Result<Outcome, OperationError> {
    let current = check_type(winner, operation)?;
    Ok(to_outcome(current.is_some().into(), current, operation, now_ms))
}

/// Returns the key's winning value. A hash or set has only the names that `operation` inspects.
fn inspected_winner(entry: &Entry, operation: &Operation, visibility: Visibility) -> Option<Value> {
    let names = operation.inspected_names();
    visibility.partial_values(entry, &|name| names.as_ref().is_none_or(|names| names.contains(name))).pop()
}

fn check_type(current: Option<Value>, operation: &Operation) -> Result<Option<Value>, OperationError> {
    match (current.as_ref().map(|value| value.contents.value_type()), operation.required_type) {
        (Some(found), Some(required)) if found != required => Err(OperationError::WrongType { found }),
        _ => Ok(current),
    }
}

fn to_outcome(number: i64, previous: Option<Value>, operation: &Operation, now_ms: u64) -> Outcome {
    let previous_ttl = previous.as_ref().and_then(|value| value.ttl.expiry.remaining(now_ms));
    Outcome { number, previous: previous.filter(|_| operation.returns_previous), previous_ttl }
}

impl EntryEditor<'_> {
    /// Returns which values clients see during this update.
    pub fn visibility(&self) -> Visibility {
        Visibility { now_ms: self.now_ms, adoption: self.limits.rules.ttl_adoption() }
    }

    /// Applies `operation` to `entry`.
    ///
    /// # Errors
    /// Returns an error, and leaves `entry` unchanged, if the operation fails.
    pub fn apply(&self, entry: &mut Entry, operation: &Operation) -> Result<Outcome, OperationError> {
        let current = check_type(inspected_winner(entry, operation, self.visibility()), operation)?;
        if !operation.condition.is_met_by(current.as_ref(), self.now_ms) {
            return Ok(to_outcome(0, current, operation, self.now_ms));
        }
        let mut edited = entry.clone();
        let number = self.run(&mut edited, current.as_ref(), &operation.action)?;
        if edited != *entry {
            if operation.is_decided
                && matches!(
                    operation.action,
                    Action::Replace { .. } | Action::UpdateTtl(_) | Action::ExtendTtl { .. }
                )
            {
                if operation.condition == model::Condition::Absent {
                    crate::locks::date_ttls(&mut edited);
                }
                self.mark_decision(&mut edited);
            }
            let edited = match operation.action.added_bytes() {
                Some(_) => self.finish_addition(edited, &[entry])?,
                None => coordinator::compact_context(edited, self.snapshot.watermark, self.limits),
            };
            if let Some(quotas) = self.quotas {
                quotas.admit((&operation.action).into(), quotas.measure(entry), &edited)?;
            }
            *entry = edited;
        }
        Ok(to_outcome(number, current, operation, self.now_ms))
    }

    /// Completes a write that is not a removal, and checks it against the limits. A merge can exceed the limits on
    /// components, so the result may be as large as any of the `sources` from which it was built.
    pub(crate) fn finish_addition(&self, entry: Entry, sources: &[&Entry]) -> Result<Entry, OperationError> {
        let payload_bytes: usize = entry.siblings().iter().map(|sibling| sibling.value().len()).sum();
        if entry.siblings().len() > COMPONENTS_MAX || payload_bytes > self.limits.value_bytes_max {
            self.check_component_limits(&entry, sources)?;
        }
        let entry = coordinator::compact_context(entry, self.snapshot.watermark, self.limits);
        coordinator::check_writer_limit(&entry, self.limits)?;
        Ok(entry)
    }

    fn check_component_limits(&self, entry: &Entry, sources: &[&Entry]) -> Result<(), OperationError> {
        let (count, bytes) = self.component_size(entry);
        let source_sizes = || sources.iter().map(|source| self.component_size(source));
        if count > COMPONENTS_MAX && source_sizes().all(|(source_count, _)| count > source_count) {
            return Err(WriteLimitError::TooManyComponents.into());
        }
        if bytes > self.limits.value_bytes_max && source_sizes().all(|(_, source_bytes)| bytes > source_bytes)
        {
            return Err(WriteLimitError::ValueTooLarge { bytes, max: self.limits.value_bytes_max }.into());
        }
        Ok(())
    }

    /// Returns the number of components, and the total size of the names and values among them. Concurrent writes of one
    /// field or element count once. Reset markers and expired siblings do not count, so that a key can always be
    /// replaced.
    fn component_size(&self, entry: &Entry) -> (usize, usize) {
        let (mut counter_parts, mut sizes) = (0, BTreeMap::new());
        let unexpired = entry.siblings().iter().filter(|sibling| !self.has_expired(sibling.expiry()));
        for component in unexpired.filter_map(Sibling::component) {
            let value_type = component.kind().value_type();
            let (name, value_bytes) = match component {
                Component::Field { name, value } => (name, value.len()),
                Component::Element(name) => (name, 0),
                Component::ResetMarker(_) => continue,
                Component::Contribution(_) | Component::CompactedTotal { .. } => {
                    counter_parts += 1;
                    continue;
                }
            };
            let bytes = name.len() + value_bytes;
            sizes.insert((value_type, name), bytes);
        }
        (counter_parts + sizes.len(), sizes.into_values().sum())
    }

    /// Performs an action, and returns [`Outcome::number`].
    ///
    /// The expired siblings that a write keeps must not affect its result. They can do so through the TTLs that siblings
    /// adopt from each other, and the write then removes them after all.
    pub(crate) fn run(
        &self,
        entry: &mut Entry,
        current: Option<&Value>,
        action: &Action,
    ) -> Result<i64, OperationError> {
        let is_expired =
            |sibling: &Sibling| sibling.kind() != Kind::ResetMarker && self.has_expired(sibling.expiry());
        if self.snapshot.is_expiry_confirmed
            || !self.is_enabled(Rule::IncrementSkipsExpired)
            || !entry.siblings().iter().any(is_expired)
        {
            return self.run_once(entry, current, action);
        }
        let mut without_expired = entry.clone();
        let number = self.run_once(entry, current, action)?;
        if entry.siblings().iter().any(|kept| without_expired.sibling(kept.dot()).is_some_and(is_expired)) {
            let snapshot = ServingSnapshot { is_expiry_confirmed: true, ..self.snapshot };
            EntryEditor { snapshot, ..*self }.run_once(&mut without_expired, current, action)?;
            if self.visible_contents(entry) != self.visible_contents(&without_expired) {
                *entry = without_expired;
            }
        }
        Ok(number)
    }

    fn visible_contents(&self, entry: &Entry) -> Vec<(Contents, Expiry)> {
        let values = self.visibility().partial_values(entry, &|_| true);
        values.into_iter().map(|value| (value.contents, value.ttl.expiry)).collect()
    }

    fn run_once(
        &self,
        entry: &mut Entry,
        current: Option<&Value>,
        action: &Action,
    ) -> Result<i64, OperationError> {
        let exists = i64::from(current.is_some());
        match action {
            Action::Read => Ok(exists),
            Action::Replace { contents, ttl } => self.replace(entry, current, contents, *ttl).map(|()| 1),
            Action::Delete if !entry.is_live() => Ok(0),
            Action::Delete => self.overwrite_all(entry, None).map(|()| exists),
            Action::Increment { by, initial_ttl } => self.increment(entry, current, *by, *initial_ttl),
            Action::UpdateTtl(ttl) => {
                let expiry = self.expiry_after(*ttl)?;
                current.map_or(Ok(0), |_| self.update_ttl(entry, self.new_ttl(entry, expiry)?).map(|()| 1))
            }
            Action::ExtendTtl { by_ms, may_delete } => {
                current.map_or(Ok(0), |value| self.extend_ttl(entry, value, *by_ms, *may_delete).map(|()| 1))
            }
            Action::SetFields(fields) => {
                let components = fields.iter().map(|(name, value)| (&name[..], to_field((name, value))));
                self.add_components(entry, current, ValueType::Hash, components.collect())
            }
            Action::AddElements(names) => {
                let components = names.iter().map(|name| (&name[..], Component::Element(name.clone())));
                self.add_components(entry, current, ValueType::Set, components.collect())
            }
            Action::RemoveFields(names) => self.remove_components(entry, current, ValueType::Hash, names),
            Action::RemoveElements(names) => self.remove_components(entry, current, ValueType::Set, names),
        }
    }

    pub(crate) fn is_spared(&self, sibling: &Sibling) -> bool {
        self.spared_dots.binary_search(&sibling.dot()).is_ok()
    }

    fn is_enabled(&self, rule: Rule) -> bool {
        self.limits.rules.is_enabled(rule)
    }

    pub(crate) fn next_dot(&self, entry: &Entry) -> Result<Dot, ReservationRequired> {
        self.next_dot_after(entry, Hlc::ZERO)
    }

    /// Returns the dot for a new write to `entry`. It is later than `observed` and than the entry's writes, unless they
    /// are too far ahead of the wall clock.
    pub(crate) fn next_dot_after(&self, entry: &Entry, observed: Hlc) -> Result<Dot, ReservationRequired> {
        // The floor is the watermark of some member, which a restored node may not have learned yet. The context already
        // covers every dot up to the floor, so the other replicas would discard such a write as replaced.
        let floor = entry.context().floor();
        if floor > self.snapshot.watermark && self.is_enabled(Rule::ClockStartsAboveWatermark) {
            self.clock.advance_past(floor);
        }
        let hlc = self.clock.tick_after(entry.context().max_timestamp().max(observed), self.wall_ms)?;
        Ok(Dot { hlc, writer: self.incarnation })
    }

    fn insert(&self, entry: &mut Entry, component: &Component, ttl: Ttl) -> Result<(), OperationError> {
        entry.insert(Sibling::from_component(self.next_dot(entry)?, component, ttl));
        Ok(())
    }

    /// Gives a removal its dot. As after a delete, the entry never expires as a whole, because another member may
    /// extend the removed siblings.
    fn record_removal(&self, entry: &mut Entry) -> Result<(), OperationError> {
        entry.record_write(self.next_dot(entry)?, Expiry::NEVER);
        Ok(())
    }

    /// Removes all siblings, calls `write`, and then leaves the markers of a counter's reset.
    pub(crate) fn reset(
        &self,
        entry: &mut Entry,
        write: impl FnOnce(&mut Entry) -> Result<(), OperationError>,
    ) -> Result<(), OperationError> {
        let before = self.before_reset(entry);
        entry.remove_siblings(|_| true);
        write(entry)?;
        Ok(self.leave_reset_markers(entry, before)?)
    }

    fn replace(
        &self,
        entry: &mut Entry,
        current: Option<&Value>,
        contents: &Contents,
        ttl: NewTtl,
    ) -> Result<(), OperationError> {
        let kept = current.map(|value| value.ttl).filter(|ttl| ttl.expiry != Expiry::NEVER);
        let ttl = match (ttl, kept) {
            (NewTtl::After(ttl), _) => self.new_ttl(entry, self.expiry_after(Some(ttl))?)?,
            (NewTtl::Keep, Some(kept)) => kept,
            // The dot of a plain value dates its TTL.
            _ if contents.value_type() == ValueType::String => Ttl::NONE,
            _ => self.new_ttl(entry, Expiry::NEVER)?,
        };
        let (value, content_type) = match contents {
            Contents::Plain { bytes, content_type } => (bytes.clone(), content_type.clone()),
            Contents::Counter(number) => (number.to_string().into(), None),
            Contents::Hash(fields) => {
                return self.reset(entry, |entry| {
                    fields.iter().try_for_each(|field| self.insert(entry, &to_field(field), ttl))
                });
            }
            Contents::Set(names) => {
                return self.reset(entry, |entry| {
                    names
                        .iter()
                        .try_for_each(|name| self.insert(entry, &Component::Element(name.clone()), ttl))
                });
            }
        };
        self.overwrite_all(entry, Some(NewValue { value, content_type, ttl }))
    }

    /// Copies siblings to new dots. Only the simulator reaches this function, when it disables a rule.
    fn rewrite(
        &self,
        entry: &mut Entry,
        predicate: impl Fn(&Sibling) -> bool,
        new_ttl: impl Fn(&Sibling) -> Ttl,
    ) -> Result<(), OperationError> {
        for sibling in entry.remove_siblings(predicate) {
            entry.insert(sibling.rewritten(self.next_dot(entry)?, new_ttl(&sibling)));
        }
        Ok(())
    }

    /// Removes what a write to a component must not expose: the siblings of other types, and the expired ones that no
    /// renewal can revive.
    pub(crate) fn prepare(&self, entry: &mut Entry, value_type: ValueType) -> Result<(), OperationError> {
        let expired = self.store_ttls_and_find_expired(entry);
        let renewable = self.renewable_dots(entry, &expired);
        entry.remove_siblings(|sibling| {
            expired.contains(&sibling.dot()) && !renewable.contains(&sibling.dot())
        });
        remove_markers_of_absent_value(entry, &renewable);
        let has_other_type = |sibling: &Sibling| {
            sibling.kind().value_type() != value_type
                && sibling.kind() != Kind::ResetMarker
                && !self.is_spared(sibling)
                && !renewable.contains(&sibling.dot())
        };
        if self.is_enabled(Rule::WriteRemovesOtherTypes) && entry.siblings().iter().any(has_other_type) {
            let before = BeforeReset::of_counter(entry);
            entry.remove_siblings(has_other_type);
            self.record_removal(entry)?;
            self.leave_reset_markers(entry, before)?;
        }
        Ok(())
    }

    /// Writes fields or elements, given by name, and returns the number of new ones. An existing element gets a new dot
    /// too, so that it survives a concurrent removal.
    fn add_components(
        &self,
        entry: &mut Entry,
        current: Option<&Value>,
        value_type: ValueType,
        components: BTreeMap<&[u8], Component>,
    ) -> Result<i64, OperationError> {
        if components.len() > COMPONENTS_MAX {
            return Err(WriteLimitError::TooManyComponents.into());
        }
        let ttl = self.inherited_ttl(entry, current)?;
        self.prepare(entry, value_type)?;
        entry.remove_siblings(|sibling| {
            name_of(sibling, value_type).is_some_and(|name| components.contains_key(name))
        });
        if !self.is_enabled(Rule::SiblingPerField) {
            self.rewrite(entry, |sibling| name_of(sibling, value_type).is_some(), Sibling::ttl)?;
        }
        components.values().try_for_each(|component| self.insert(entry, component, ttl))?;
        Ok(components.keys().filter(|name| !has_name(current, name)).count() as i64)
    }

    /// Removes fields or elements, and returns the number of those that existed.
    fn remove_components(
        &self,
        entry: &mut Entry,
        current: Option<&Value>,
        value_type: ValueType,
        names: &[Bytes],
    ) -> Result<i64, OperationError> {
        let names: BTreeSet<&[u8]> =
            names.iter().map(|name| &name[..]).filter(|name| has_name(current, name)).collect();
        if !names.is_empty() {
            self.prepare(entry, value_type)?;
            entry.remove_siblings(|sibling| {
                name_of(sibling, value_type).is_some_and(|name| names.contains(name))
            });
            self.record_removal(entry)?;
        }
        Ok(names.len() as i64)
    }
}

fn to_field((name, value): (&Bytes, &Bytes)) -> Component {
    Component::Field { name: name.clone(), value: value.clone() }
}

/// Returns the name of a sibling if it is a field or an element of a value with the given type.
fn name_of(sibling: &Sibling, value_type: ValueType) -> Option<&[u8]> {
    sibling.name().filter(|_| sibling.kind().value_type() == value_type)
}

fn has_name(value: Option<&Value>, name: &[u8]) -> bool {
    value.is_some_and(|value| value.contents.part(name).is_some())
}
