//! Pure functions that return a key to an earlier state.
//!
//! An undo is a three-way merge of values. Whatever differs between the two sides of a change gets its earlier value if
//! it still has the later one. The unit is a field, an element, an increment, or else the whole key. The result is a
//! new write, so the rules for tombstones are unaffected.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::{
    Action, Component, Contents, Counter, Dot, Entry, Expiry, Kind, Sibling, Value, ValueType, WriterId,
    parse_integer,
};

use super::WriteOp;
use super::coordinator::Visibility;
use super::import::{ImportOptions, import_entry};
use super::operations::{EntryEditor, OperationError};

/// What clients have removed since a change. Values cannot show this if the change has removed the same thing.
#[derive(Clone, Copy)]
pub struct RemovedLater<'a> {
    pub key: bool,
    /// Returns whether the field or element with this name was removed.
    pub name: &'a dyn Fn(&[u8]) -> bool,
}

/// The effect of a plan. The default means that the key already has its earlier state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Effect {
    pub writes: bool,
    /// Whether a later change keeps the key, or a part of it, from returning.
    pub skips: bool,
    /// Whether the key is left alone because of a lock.
    pub is_locked: bool,
}

impl Effect {
    pub const LOCKED: Self = Self { writes: false, skips: false, is_locked: true };
}

/// The edits that return one stored entry to an earlier state.
#[derive(Default)]
pub struct Plan {
    edits: Vec<Edit>,
    skips: bool,
}

enum Edit {
    Replace(Entry),
    Components(Action),
    /// Gives a counter a base, which counts once however often it is written.
    Base(i128),
    /// Cancels an increment. The writer is derived from that increment, so a repeated undo finds the cancellation.
    Cancel(WriterId, i128),
    Expiry(Expiry),
}

/// Returns whether two lists have the same contents and expiry times, regardless of order and duplicates.
pub fn are_equal(values: &[Value], others: &[Value]) -> bool {
    let includes = |values: &[Value], others: &[Value]| {
        others.iter().all(|a| values.iter().any(|b| a.ttl.expiry == b.ttl.expiry && a.contents == b.contents))
    };
    includes(values, others) && includes(others, values)
}

/// The stored state of a key, and its states on both sides of a change.
#[derive(Clone, Copy)]
struct Sides<T> {
    stored: T,
    before: T,
    after: T,
}

impl Plan {
    pub const SKIP: Self = Self { edits: Vec::new(), skips: true };

    fn of(edit: Edit) -> Self {
        Self { edits: vec![edit], skips: false }
    }

    /// Plans to reverse the change from `before` to `after`, and to keep all later changes.
    pub fn undo(
        stored: &Entry,
        before: &Entry,
        after: &Entry,
        removed: RemovedLater<'_>,
        visibility: Visibility,
    ) -> Self {
        let [current, old, new] = [stored, before, after].map(|entry| visibility.values(entry));
        if are_equal(&current, &old) {
            // Other increments can have returned a counter to its earlier total, although this one still counts.
            let values =
                single_values(&current, &old, &new).filter(|values| !removed.key && values.after.is_some());
            return values
                .and_then(|values| merge_counter(Sides { stored, before, after }, values, false))
                .unwrap_or_default();
        }
        let is_as_left = are_equal(&current, &new);
        if (removed.key && (new.is_empty() || !is_as_left)) || are_equal(&old, &new) {
            return Self::SKIP;
        }
        let merged = single_values(&current, &old, &new).and_then(|values| {
            let plan = merge_components(values, removed.name)
                .or_else(|| merge_counter(Sides { stored, before, after }, values, is_as_left))?;
            Some(plan.with_expiry(values))
        });
        match merged {
            Some(plan) => plan,
            None if is_as_left => {
                let mut target = before.clone();
                let omitted = target.remove_siblings(|sibling| {
                    sibling
                        .component()
                        .and_then(Component::into_name)
                        .is_some_and(|name| (removed.name)(&name))
                });
                if !omitted.is_empty() && are_equal(&current, &visibility.values(&target)) {
                    return Self::SKIP;
                }
                Self { skips: !omitted.is_empty(), ..Self::of(Edit::Replace(target)) }
            }
            None => Self::SKIP,
        }
    }

    /// Plans to give the key the values of `target`, whatever has happened since.
    pub fn restore(stored: &Entry, target: &Entry, visibility: Visibility) -> Self {
        let [current, old] = [stored, target].map(|entry| visibility.values(entry));
        if are_equal(&current, &old) {
            return Self::default();
        }
        single_values(&current, &old, &current)
            .and_then(|values| Some(merge_components(values, &|_| false)?.with_expiry(values)))
            .unwrap_or_else(|| Self::of(Edit::Replace(target.clone())))
    }

    fn with_expiry(mut self, values: Sides<Option<&Value>>) -> Self {
        let [stored, before, after] = [values.stored, values.before, values.after]
            .map(|value| value.map_or(Expiry::NEVER, |value| value.ttl.expiry));
        if values.before.is_some() && before != after && before != stored {
            // After a delete, the stored expiry belongs to a later write.
            let is_as_left = values.after.is_some() && stored == after;
            self.skips |= !is_as_left;
            self.edits.extend(is_as_left.then_some(Edit::Expiry(before)));
        }
        self
    }

    pub fn effect(&self) -> Effect {
        Effect { writes: !self.edits.is_empty(), skips: self.skips, is_locked: false }
    }

    /// Edits the entry for which the plan was made. Returns `None` if there is nothing to write.
    ///
    /// # Errors
    /// Returns an error if the result would violate a limit, or if the clock cannot issue a timestamp.
    pub fn apply(self, stored: Entry, editor: &EntryEditor<'_>) -> Result<Option<Entry>, OperationError> {
        let mut entry = stored.clone();
        for edit in self.edits {
            let current = editor.visibility().values(&entry).pop();
            let prepare_counter = |entry: &mut Entry| {
                let ttl = editor.inherited_ttl(entry, current.as_ref())?;
                editor.prepare(entry, ValueType::String).map(|()| ttl)
            };
            match edit {
                Edit::Replace(target) if editor.visibility().count(&target) == 0 => {
                    return Ok(editor.write(entry, &WriteOp::Delete, None)?.0);
                }
                Edit::Replace(target) => {
                    return Ok(import_entry(&entry, &target, ImportOptions::RESTORE, editor)?.entry);
                }
                Edit::Components(action) => _ = editor.run(&mut entry, current.as_ref(), &action)?,
                Edit::Base(number) => {
                    let ttl = prepare_counter(&mut entry)?;
                    editor.start_counter(&mut entry, number, ttl)?;
                }
                Edit::Cancel(writer, amount) => {
                    let ttl = prepare_counter(&mut entry)?;
                    editor.contribute_as(writer, &mut entry, amount.wrapping_neg(), ttl)?;
                }
                Edit::Expiry(expiry) => {
                    let ttl = editor.new_ttl(&entry, expiry)?;
                    current.map_or(Ok(()), |_| editor.update_ttl(&mut entry, ttl))?;
                }
            }
        }
        (entry != stored).then(|| editor.finish_addition(entry, &[&stored])).transpose()
    }
}

/// Returns `None` unless the key has one value, and each side of the change has at most one, of the same type.
fn single_values<'a>(
    stored: &'a [Value],
    before: &'a [Value],
    after: &'a [Value],
) -> Option<Sides<Option<&'a Value>>> {
    let [stored] = stored else { return None };
    let has_one_type =
        before.iter().chain(after).all(|value| value.contents.value_type() == stored.contents.value_type());
    (has_one_type && before.len() <= 1 && after.len() <= 1).then_some(Sides {
        stored: Some(stored),
        before: before.first(),
        after: after.first(),
    })
}

/// Returns `None` unless the values are hashes or sets.
fn merge_components(values: Sides<Option<&Value>>, is_removed: &dyn Fn(&[u8]) -> bool) -> Option<Plan> {
    let mut names = BTreeSet::<&Bytes>::new();
    for value in values.before.into_iter().chain(values.after) {
        match &value.contents {
            Contents::Hash(fields) => names.extend(fields.keys()),
            Contents::Set(elements) => names.extend(elements.iter()),
            Contents::Plain { .. } | Contents::Counter(_) => return None,
        }
    }
    let (mut written, mut removed, mut skips) = (Vec::new(), Vec::new(), false);
    for name in names {
        let [stored, before, after] =
            [values.stored, values.before, values.after].map(|value| value?.contents.part(name));
        match before {
            _ if before == after || before == stored => {}
            _ if stored != after || (stored.is_none() && is_removed(name)) => skips = true,
            Some(value) => written.push((name.clone(), value.clone())),
            None => removed.push(name.clone()),
        }
    }
    let is_hash = values.stored?.contents.value_type() == ValueType::Hash;
    let write = (!written.is_empty()).then(|| match is_hash {
        true => Action::SetFields(written),
        false => Action::AddElements(written.into_iter().map(|(name, _)| name).collect()),
    });
    let remove = (!removed.is_empty())
        .then(|| if is_hash { Action::RemoveFields(removed) } else { Action::RemoveElements(removed) });
    // The removals come last, because an empty value would lose its TTL.
    Some(Plan { edits: write.into_iter().chain(remove).map(Edit::Components).collect(), skips })
}

fn base(entry: &Entry) -> Option<&Sibling> {
    entry.siblings().iter().rfind(|sibling| sibling.kind() == Kind::Plain)
}

/// Returns `None` unless the key is a counter that has only been incremented since the change.
fn merge_counter(entries: Sides<&Entry>, values: Sides<Option<&Value>>, is_as_left: bool) -> Option<Plan> {
    let is_counter =
        |value: Option<&Value>| value.is_some_and(|value| matches!(value.contents, Contents::Counter(_)));
    if !is_counter(values.stored) || (is_as_left && !is_counter(values.before)) {
        return None;
    }
    let old = values.before.map_or(Some(0), |value| value.contents.as_integer())?;
    let counter = Counter::from_siblings(entries.stored.siblings());
    let Some(new) = values.after else {
        if let Some(base) = base(entries.stored) {
            return (parse_integer(base.value()).map(i128::from) == Some(old)).then(Plan::default);
        }
        // An interrupted delete or an import can leave old contributions, which must not count twice.
        let has_old_contribution = counter.contributions().any(|(contribution, _)| {
            entries.before.context().covers(Dot { hlc: contribution.first, writer: contribution.writer })
                && !counter
                    .marker(contribution.slot())
                    .is_some_and(|marker| contribution.is_affected_by(marker))
        });
        let is_compacted =
            entries.stored.siblings().iter().any(|sibling| sibling.kind() == Kind::CompactedTotal);
        return (!has_old_contribution && !is_compacted).then(|| Plan::of(Edit::Base(old)));
    };
    let [stored_base, old_base, new_base] =
        [entries.stored, entries.before, entries.after].map(|entry| base(entry).map(Sibling::dot));
    if stored_base != new_base || old_base != new_base {
        return None;
    }
    let amount = new.contents.as_integer()?.wrapping_sub(old);
    if amount == 0 {
        return values.before.map(|_| Plan::default());
    }
    let mut added =
        entries.after.siblings().iter().filter(|sibling| entries.before.sibling(sibling.dot()).is_none());
    let increment = added.find_map(Sibling::contribution)?;
    let writer = WriterId(increment.writer.0.rotate_left(1) ^ increment.last.as_u64());
    if counter.contributions().any(|(contribution, _)| contribution.writer == writer) {
        return Some(Plan::default());
    }
    let still_counts = counter.contributions().any(|(contribution, _)| contribution.id() == increment.id())
        && counter.marker(increment.slot()).is_none_or(|marker| marker.last < increment.last);
    still_counts.then(|| Plan::of(Edit::Cancel(writer, amount)))
}
