//! Applies the writes that only a removed member had to the cluster's entry for the same key.
//!
//! The result is what [`Entry::merge`] would have produced if the member had stayed. The merge itself cannot be used,
//! because the watermark has passed the member's writes since its removal, so that they count as seen and replaced.
//! A recovery therefore decides which of them the cluster has really seen, and writes the others under new dots.
//!
//! The *saved* entry is the removed member's whole entry. A stored sibling is removed only if the saved context covers
//! it, which excludes every later write. Fields, elements and contributions are matched by their payloads, so a
//! repeated recovery adds nothing.

use std::collections::BTreeSet;

use api::RecoveryOutcome;
use model::{Component, Contribution, Counter, Dot, Entry, Expiry, Hlc, Kind, Sibling, Ttl, WriterId};

use crate::coordinator;
use crate::operations::{BeforeReset, EntryEditor, OperationError, remove_markers_of_absent_value};

#[derive(Clone, Copy, Debug)]
pub struct RecoveryOptions<'a> {
    /// Another member is known to have received the saved writes up to this time.
    pub replicated_until: Hlc,
    /// The writer IDs of running members, whose writes the cluster has seen in any case.
    pub member_writers: &'a [WriterId],
    /// Whether to recreate a value that is gone, if the removed member has updated its TTL. The cluster cannot tell
    /// whether such a value has expired or was deleted.
    pub undelete: bool,
}

#[derive(Debug)]
pub struct RecoveredEntry {
    /// The outcome for each saved sibling, in order.
    pub outcomes: Vec<RecoveryOutcome>,
    /// The number of stored siblings that are removed or cancelled without a replacement.
    pub removed_count: usize,
    /// The outcome of the removed member's TTL update, if it has any effect or its value is gone.
    pub ttl_outcome: Option<RecoveryOutcome>,
    /// The entry to store, or `None` if nothing changes.
    pub entry: Option<Entry>,
}

/// # Errors
/// Returns an error if the result would violate a limit, or if the clock cannot issue a timestamp.
pub fn recover_entry(
    stored: &Entry,
    saved: &Entry,
    options: RecoveryOptions<'_>,
    editor: &EntryEditor<'_>,
) -> Result<RecoveredEntry, OperationError> {
    let (saved, stored) =
        (with_adopted_ttls(saved.clone(), editor), with_adopted_ttls(stored.clone(), editor));
    let mut entry = stored.clone();
    // An earlier version of a contribution must leave no reset marker, which would be subtracted from the new one.
    let mut removed = entry.remove_siblings(|old| {
        let is_continued =
            |new: &Sibling| is_same_contribution(old, new) && last_increment(old) < last_increment(new);
        old.kind() == Kind::Contribution && saved.siblings().iter().any(is_continued)
    });
    let (counter, saved_cutoff) =
        (BeforeReset::of_counter(&entry), Counter::from_siblings(saved.siblings()).cutoff());
    removed.extend(entry.remove_siblings(|old| was_removed(old, &saved, saved_cutoff)));
    let is_ttl_updated = copy_ttl_updates(&mut entry, &saved);

    let has_lost_ttl = !is_ttl_updated && lacks_extended_value(&stored, &saved, options, editor);
    let is_revived = has_lost_ttl && options.undelete;
    let comparison = Comparison {
        counter: Counter::from_siblings(entry.siblings()),
        remaining: &entry,
        removed: &removed,
        saved: &saved,
        options,
        watermark: editor.snapshot.watermark,
        is_revived,
    };
    let mut outcomes: Vec<_> = saved.siblings().iter().map(|sibling| comparison.classify(sibling)).collect();
    let added = add_siblings(&mut entry, &saved, &mut outcomes, &removed, editor)?;
    editor.leave_reset_markers(&mut entry, counter)?;
    let marker_count = add_markers(&mut entry, &saved, &added, options, editor)?;

    let is_replaced = |old: &&Sibling| added.iter().any(|new| is_same_part(old, new));
    let removed_count = removed.len() - removed.iter().filter(is_replaced).count() + marker_count;
    let ttl_outcome = match has_lost_ttl && (added.is_empty() || !is_revived) {
        true => Some(RecoveryOutcome::Superseded),
        false => (is_ttl_updated || is_revived).then_some(RecoveryOutcome::Brought),
    };
    if entry == stored {
        return Ok(RecoveredEntry { outcomes, removed_count, ttl_outcome, entry: None });
    }
    let expiry = if removed.is_empty() { entry.max_expiry() } else { Expiry::NEVER };
    entry.record_write(editor.next_dot(&entry)?, expiry);
    let entry = editor.finish_addition(entry, &[&stored, &saved])?;
    if !added.is_empty() {
        coordinator::check_limits(&entry, editor.limits)?;
    }
    Ok(RecoveredEntry { outcomes, removed_count, ttl_outcome, entry: Some(entry) })
}

fn with_adopted_ttls(mut entry: Entry, editor: &EntryEditor<'_>) -> Entry {
    entry.store_adopted_ttls(editor.visibility().adoption);
    entry
}

fn has_expired(sibling: &Sibling, editor: &EntryEditor<'_>) -> bool {
    sibling.expiry().is_expired_at(Hlc::end_of_millisecond(editor.now_ms).max(editor.horizon))
}

/// Returns whether the cluster has lost the value, although the removed member had updated its TTL. The cluster may
/// still have copies of some saved siblings, because an earlier recovery has added the removed member's own writes.
fn lacks_extended_value(
    stored: &Entry,
    saved: &Entry,
    options: RecoveryOptions<'_>,
    editor: &EntryEditor<'_>,
) -> bool {
    let is_visible =
        |sibling: &&Sibling| sibling.kind() != Kind::ResetMarker && !has_expired(sibling, editor);
    let visible: Vec<&Sibling> = stored.siblings().iter().filter(is_visible).collect();
    let is_copy = |old: &Sibling, new: &Sibling| old.has_same_contents(new);
    let is_lost = |new: &Sibling| {
        new.ttl().updated > options.replicated_until.max(new.dot().hlc)
            && !has_expired(new, editor)
            && (visible.is_empty() || (is_visible(&new) && !visible.iter().any(|old| is_copy(old, new))))
    };
    visible
        .iter()
        .all(|old| saved.sibling(old.dot()).is_none() && saved.siblings().iter().any(|new| is_copy(old, new)))
        && saved.siblings().iter().any(is_lost)
}

/// Returns whether the removed member had deleted or replaced a stored sibling. What it has merely compacted stays.
fn was_removed(old: &Sibling, saved: &Entry, saved_cutoff: Hlc) -> bool {
    if !saved.context().covers(old.dot()) || saved.sibling(old.dot()).is_some() {
        return false;
    }
    match old.component() {
        Some(Component::ResetMarker(_)) => false,
        Some(Component::Contribution(contribution)) => contribution.day_end > saved_cutoff,
        Some(Component::CompactedTotal { cutoff, .. }) => cutoff > saved_cutoff,
        Some(Component::Field { .. } | Component::Element(_)) | None => true,
    }
}

fn last_increment(sibling: &Sibling) -> Option<Hlc> {
    sibling.contribution().map(|contribution| contribution.last)
}

fn is_same_contribution(a: &Sibling, b: &Sibling) -> bool {
    a.contribution().zip(b.contribution()).is_some_and(|(a, b)| a.id() == b.id())
}

/// Returns whether two siblings are versions of one plain value, field, element or contribution.
fn is_same_part(a: &Sibling, b: &Sibling) -> bool {
    let name = |sibling: &Sibling| sibling.component().and_then(Component::into_name);
    a.kind() == b.kind()
        && match a.kind() {
            Kind::Plain => true,
            Kind::Field | Kind::Element => name(a) == name(b),
            Kind::Contribution => is_same_contribution(a, b),
            Kind::ResetMarker | Kind::CompactedTotal => a.has_same_contents(b),
        }
}

/// Copies the later TTL updates to the siblings that both entries have, and returns whether there were any. An update
/// keeps its time, so that it loses against a later one.
fn copy_ttl_updates(entry: &mut Entry, saved: &Entry) -> bool {
    let merged_ttl = |old: &Sibling| {
        let continued = || saved.siblings().iter().find(|new| is_same_contribution(old, new));
        let twin = saved.sibling(old.dot()).or_else(|| old.contribution().and_then(|_| continued()));
        let update = twin.map(Sibling::ttl).filter(|ttl| ttl.updated > Hlc::ZERO);
        update.map_or(old.ttl(), |update| update.max(old.ttl()))
    };
    let ttls: Vec<_> = entry.siblings().iter().map(merged_ttl).collect();
    let is_changed = entry.siblings().iter().zip(&ttls).any(|(old, ttl)| old.ttl() != *ttl);
    entry.set_ttls(&ttls);
    is_changed
}

/// Decides which saved siblings the cluster lacks.
struct Comparison<'a> {
    /// The stored entry without `removed`.
    remaining: &'a Entry,
    counter: Counter,
    removed: &'a [Sibling],
    saved: &'a Entry,
    options: RecoveryOptions<'a>,
    watermark: Hlc,
    is_revived: bool,
}

impl Comparison<'_> {
    fn classify(&self, new: &Sibling) -> RecoveryOutcome {
        if new.kind() == Kind::ResetMarker || self.remaining.sibling(new.dot()).is_some() {
            return RecoveryOutcome::There;
        }
        let versions: Vec<&Sibling> =
            self.remaining.siblings().iter().filter(|old| is_same_part(old, new)).collect();
        let is_equal = |old: &&Sibling| match new.kind() {
            Kind::Plain => {
                old.has_same_contents(new)
                    && (old.expiry() >= new.expiry() || old.ttl().updated > new.ttl().updated)
            }
            Kind::Contribution => true,
            // An older copy may have expired, or may lose against another version of the field.
            _ => old.has_same_contents(new) && old.dot() > new.dot(),
        };
        if versions.iter().any(is_equal) {
            return RecoveryOutcome::There;
        }
        // The cluster cannot have seen a write if it still has the version that this write replaced.
        let replaces_stored = self.removed.iter().any(|old| is_same_part(old, new));
        let is_missing = match new.component() {
            _ if self.would_hide_later_write(new) => false,
            Some(Component::Contribution(part)) => {
                return self.classify_contribution(new, part, replaces_stored);
            }
            Some(Component::CompactedTotal { cutoff, .. }) => {
                self.is_revived && cutoff > self.counter.cutoff()
            }
            _ => replaces_stored || !self.was_seen(new.dot()),
        };
        if is_missing { RecoveryOutcome::Brought } else { RecoveryOutcome::Superseded }
    }

    fn classify_contribution(
        &self,
        new: &Sibling,
        part: Contribution,
        replaces_stored: bool,
    ) -> RecoveryOutcome {
        if part.day_end <= self.counter.cutoff() {
            return if self.was_seen(new.dot()) {
                RecoveryOutcome::There
            } else {
                RecoveryOutcome::Compacted
            };
        }
        let marker = self.counter.marker(part.slot());
        // An import gives a contribution a dot of another writer.
        let first_dot = if new.dot().writer == part.writer {
            Dot { hlc: part.first, writer: part.writer }
        } else {
            new.dot()
        };
        let is_missing = match marker {
            Some(marker) if part.last <= marker.last => false,
            _ if replaces_stored => true,
            _ if self.was_reset_after(new.dot()) => false,
            // The marker subtracts the increments that the reset has cancelled. Without one, their sum is unknown.
            Some(marker) if part.first == marker.first => true,
            _ => !self.was_seen(first_dot),
        };
        if is_missing { RecoveryOutcome::Brought } else { RecoveryOutcome::Superseded }
    }

    /// Returns whether the cluster has replaced or deleted a counter later than `dot`.
    fn was_reset_after(&self, dot: Dot) -> bool {
        let is_deleted = !self.remaining.is_live() && self.removed.is_empty();
        let is_reset = |old: &Sibling| {
            matches!(old.kind(), Kind::Plain | Kind::ResetMarker) && old.ttl_marker().is_none()
        };
        !self.is_revived
            && (self.later_siblings(dot).any(is_reset)
                || (is_deleted && self.remaining.context().max_timestamp() > dot.hlc))
    }

    /// Returns the stored siblings that are later than `dot`, and that the removed member did not have.
    fn later_siblings(&self, dot: Dot) -> impl Iterator<Item = &Sibling> {
        let siblings = self.remaining.siblings().iter();
        siblings.filter(move |old| old.dot() > dot && !self.saved.context().covers(old.dot()))
    }

    /// A new dot would let a sibling win against a later field, type or base of a counter. Two plain values stay
    /// visible as siblings.
    fn would_hide_later_write(&self, new: &Sibling) -> bool {
        let has_counter = |entry: &Entry| {
            entry
                .siblings()
                .iter()
                .any(|sibling| matches!(sibling.kind(), Kind::Contribution | Kind::CompactedTotal))
        };
        self.later_siblings(new.dot()).any(|old| match (old.kind(), new.kind()) {
            (Kind::ResetMarker, _) => false,
            (Kind::Plain, Kind::Plain) => has_counter(self.remaining) || has_counter(self.saved),
            (Kind::Field, Kind::Field) => is_same_part(old, new),
            (old, new) => old.value_type() != new.value_type(),
        })
    }

    /// Returns whether the cluster has seen a write that it does not store, and has therefore replaced it.
    fn was_seen(&self, dot: Dot) -> bool {
        let context = self.remaining.context();
        // The floor and the watermark also cover writes that no member has seen, so they do not suffice.
        let may_be_seen = context.covers(dot) || dot.hlc <= self.watermark;
        !self.is_revived
            && (self.options.member_writers.contains(&dot.writer)
                || context.latest_dots().any(|latest| latest.writer == dot.writer && dot.hlc <= latest.hlc)
                || (may_be_seen && dot.hlc <= self.options.replicated_until))
    }
}

/// Writes the missing siblings under new dots, unless they have expired, and returns them.
fn add_siblings(
    entry: &mut Entry,
    saved: &Entry,
    outcomes: &mut [RecoveryOutcome],
    removed: &[Sibling],
    editor: &EntryEditor<'_>,
) -> Result<Vec<Sibling>, OperationError> {
    let mut missing: Vec<_> = saved.siblings().iter().zip(outcomes).collect();
    missing.retain(|(_, outcome)| **outcome == RecoveryOutcome::Brought);
    if !missing.is_empty() {
        remove_markers_of_absent_value(entry, &BTreeSet::new());
    }
    // The adoption of TTLs depends on the times of the writes, so it is computed with the original dots.
    let mut merged = entry.clone();
    for (new, _) in &missing {
        let is_updated_version = |old: &&Sibling| {
            new.kind() != Kind::Plain
                && is_same_part(old, new)
                && (new.kind() == Kind::Contribution || old.ttl().updated > new.dot().hlc)
                && old.ttl().updated > new.ttl().updated
        };
        let ttl = removed.iter().find(is_updated_version).unwrap_or(new).ttl();
        merged.insert(new.rewritten(new.dot(), ttl));
    }
    // Only the removal of a TTL is copied, because the cluster may have another value by now.
    let is_missing_marker = |new: &&Sibling| {
        new.ttl_marker().is_some_and(|marker| marker.ttl.expiry == Expiry::NEVER)
            && entry.sibling(new.dot()).is_none()
    };
    saved.siblings().iter().filter(is_missing_marker).for_each(|marker| merged.insert(marker.clone()));
    let merged = with_adopted_ttls(merged, editor);
    let ttls: Vec<_> =
        entry.siblings().iter().map(|old| merged.sibling(old.dot()).unwrap_or(old).ttl()).collect();
    entry.set_ttls(&ttls);

    let mut added = Vec::new();
    for (new, outcome) in missing {
        let new = merged.sibling(new.dot()).unwrap_or(new);
        if has_expired(new, editor) {
            *outcome = RecoveryOutcome::Expired;
            continue;
        }
        match new.kind() {
            Kind::Plain => coordinator::check_value(new.value(), new.content_type(), editor.limits)?,
            _ => drop(entry.remove_siblings(|old| is_same_part(old, new))),
        }
        // Under its new dot, a value with an updated TTL would take the cluster's later values with it when it expires.
        let is_later = |old: &Sibling| {
            old.dot() > new.dot() && old.kind() != Kind::ResetMarker && saved.sibling(old.dot()).is_none()
        };
        let hides_later_value = new.kind() == Kind::Plain && merged.siblings().iter().any(is_later);
        let ttl = if hides_later_value { Ttl::fixed(new.expiry()) } else { new.ttl() };
        entry.insert(new.rewritten(editor.next_dot(entry)?, ttl));
        added.push(new.clone());
    }
    Ok(added)
}

/// Copies the saved reset markers that apply to a contribution of `entry`, and returns their number.
fn add_markers(
    entry: &mut Entry,
    saved: &Entry,
    added: &[Sibling],
    options: RecoveryOptions<'_>,
    editor: &EntryEditor<'_>,
) -> Result<usize, OperationError> {
    let mut count = 0;
    for (dot, marker) in saved.siblings().iter().filter_map(|new| Some((new.dot(), new.reset_marker()?))) {
        // The cluster has applied a replicated marker already, and a restore may have removed it on purpose.
        let candidates = if dot.hlc > options.replicated_until { entry.siblings() } else { added };
        let applies =
            candidates.iter().filter_map(Sibling::contribution).any(|part| part.is_affected_by(&marker));
        let stored_last = Counter::from_siblings(entry.siblings()).marker(marker.slot()).map(|old| old.last);
        if applies && stored_last < Some(marker.last) {
            entry.remove_siblings(|old| old.reset_marker().is_some_and(|old| old.slot() == marker.slot()));
            editor.insert_marker(entry, marker)?;
            count += 1;
        }
    }
    Ok(count)
}
