//! Pure functions that decide which values of an export to import. They complement the functions for client
//! writes in [`crate::coordinator`].
//!
//! A value is imported as a client write with a new *dot* (write ID) and an empty *context* (the version
//! vector of writes that it replaces). Its original dot cannot be reused, because that dot may be below the
//! *watermark* (the time up to which every member has every write). A member that lacks such a write assumes
//! that it was replaced, and rejects it. See the safety rules `Rule::RejectStaleRumorSiblings` and
//! `Rule::ClockStartsAboveWatermark`.
//!
//! Values that are already present are skipped, which makes an import idempotent. Values that have since been
//! replaced or deleted are skipped too, unless the operator asks to restore them.
//!
//! The components of counters, hashes and sets are imported one by one, like values. A contribution brings the reset
//! marker that applies to it. A counter that is restored or undeleted is written as one starting value instead.

use std::borrow::Cow;
use std::collections::BTreeSet;

use gossip::rules::Rule;
use model::{Component, Contents, Contribution, Counter, Entry, Expiry, Hlc, Kind, Sibling, Ttl, Value};
use storage::GcBounds;

use crate::coordinator::{self, Visibility};
use crate::operations::{EntryEditor, OperationError, remove_markers_of_absent_value};

/// What an import does with values that have been replaced or deleted since the export.
#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions {
    /// Whether the export came from this cluster.
    pub is_same_cluster: bool,
    /// Whether to import values that have been deleted.
    pub undelete: bool,
    /// Whether the exported values replace the stored values.
    pub restore: bool,
    /// Whether to classify the values without writing them.
    pub dry_run: bool,
}

impl ImportOptions {
    /// Returns a key to an earlier entry of this cluster, whatever has happened since.
    pub const RESTORE: Self = Self { is_same_cluster: true, undelete: true, restore: true, dry_run: false };

    pub fn should_import(self, status: ImportStatus) -> bool {
        match status {
            ImportStatus::Missing => true,
            ImportStatus::Deleted => self.undelete,
            ImportStatus::Superseded => self.restore,
            ImportStatus::Present | ImportStatus::Expired => false,
        }
    }
}

/// The result of importing one entry.
#[derive(Debug)]
pub struct ImportedEntry {
    /// The status of each exported sibling, except for reset markers.
    pub statuses: Vec<ImportStatus>,
    /// The entry to store, or `None` if there is nothing to write.
    pub entry: Option<Entry>,
}

/// Adds the values of `exported` that `options` selects to `stored`, each as a separate write.
///
/// # Errors
/// Returns an error if the result would violate a limit, or if the clock cannot issue a timestamp.
pub fn import_entry(
    stored: &Entry,
    exported: &Entry,
    options: ImportOptions,
    editor: &EntryEditor<'_>,
) -> Result<ImportedEntry, OperationError> {
    let gc_bounds = GcBounds::new(editor.snapshot.watermark, editor.horizon);
    let params =
        ImportParams { is_same_cluster: options.is_same_cluster, gc_bounds, visibility: editor.visibility() };
    let values = comparable(exported, params);
    let statuses = match options.restore {
        true => classify_for_restore(stored, exported, params),
        false => classify(stored, exported, params),
    };
    let pairs = values.siblings().iter().zip(statuses.iter().copied());
    let selected: Vec<_> = pairs.filter(|(_, status)| options.should_import(*status)).collect();
    if selected.is_empty() || options.dry_run {
        return Ok(ImportedEntry { statuses, entry: None });
    }

    let mut entry = stored.clone();
    if options.restore {
        editor.reset(&mut entry, |_| Ok(()))?;
    }
    remove_markers_of_absent_value(&mut entry, &BTreeSet::new());
    // A value that returns is a new write. Its TTL must win against those that it replaces, and its counter must not
    // continue the contributions that other members may still add to.
    let is_returning = options.restore || selected.iter().all(|(_, status)| *status != ImportStatus::Missing);
    let updated = is_returning.then(|| editor.new_ttl(stored, Expiry::NEVER)).transpose()?;
    let to_ttl = |ttl: Ttl| Ttl { updated: updated.map_or(ttl.updated, |new| new.updated), ..ttl };
    let counter = counter_of(exported, params).filter(|_| is_returning);
    let exported_counter = Counter::from_siblings(exported.siblings());
    for (sibling, status) in &selected {
        if let Some((number, value)) =
            counter.as_ref().filter(|_| is_part_of_counter(sibling, &values, params))
        {
            if sibling.dot() == value.dot {
                editor.start_counter(&mut entry, *number, to_ttl(value.ttl))?;
            }
            continue;
        }
        if let Some(contribution) = sibling.contribution() {
            if *status != ImportStatus::Missing {
                entry.remove_siblings(|other| {
                    other.reset_marker().is_some_and(|marker| contribution.is_affected_by(&marker))
                });
            }
            let marker = exported_counter
                .marker(contribution.slot())
                .filter(|marker| contribution.is_affected_by(marker));
            marker.map_or(Ok(()), |marker| editor.insert_marker(&mut entry, *marker))?;
        }
        let ttl = if sibling.is_extended() { to_ttl(sibling.ttl()) } else { sibling.ttl() };
        entry.insert(copy(sibling, ttl, &entry, editor)?);
    }
    let mut entry = editor.finish_addition(entry, &[stored, exported])?;
    coordinator::check_limits(&entry, editor.limits)?;
    if options.is_same_cluster {
        entry = with_imported_dots(entry, exported, selected.into_iter().map(|(sibling, _)| sibling));
    }
    Ok(ImportedEntry { statuses, entry: Some(entry) })
}

/// Returns the entry without its reset markers, and with the effective TTL in each sibling.
fn comparable(entry: &Entry, params: ImportParams) -> Cow<'_, Entry> {
    let mut entry = Cow::Borrowed(entry);
    if entry.has_extended_siblings() {
        let ttls = entry.ttls(params.visibility.adoption);
        entry.to_mut().set_ttls(&ttls);
        entry.to_mut().remove_siblings(|sibling| sibling.kind() == Kind::ResetMarker);
    }
    entry
}

/// Returns the entry's unexpired counter, if it has one, with its number.
fn counter_of(entry: &Entry, params: ImportParams) -> Option<(i128, Value)> {
    let mut values = entry.values_at(params.expiry_cutoff(), params.visibility.adoption).into_iter();
    values.find_map(
        |value| if let Contents::Counter(number) = value.contents { Some((number, value)) } else { None },
    )
}

/// Returns whether a sibling belongs to the counter of `entry`, which must be [`comparable`].
fn is_part_of_counter(sibling: &Sibling, entry: &Entry, params: ImportParams) -> bool {
    let is_base = |other: &&Sibling| {
        other.kind() == Kind::Plain && !other.expiry().is_expired_at(params.expiry_cutoff())
    };
    matches!(sibling.kind(), Kind::Contribution | Kind::CompactedTotal)
        || entry.siblings().iter().rfind(is_base).is_some_and(|base| base.dot() == sibling.dot())
}

fn is_same_value(value: &Value, other: &Value) -> bool {
    value.contents == other.contents && value.ttl.expiry == other.ttl.expiry
}

/// Copies an exported sibling to the next dot of `entry`.
fn copy(
    sibling: &Sibling,
    ttl: Ttl,
    entry: &Entry,
    editor: &EntryEditor<'_>,
) -> Result<Sibling, OperationError> {
    let plain_value: &[u8] = if sibling.kind() == Kind::Plain { sibling.value() } else { &[] };
    coordinator::check_value(plain_value, sibling.content_type(), editor.limits)?;
    let dot = editor.next_dot(entry)?;
    Ok(
        match sibling
            .contribution()
            .filter(|_| !editor.limits.rules.is_enabled(Rule::ContributionNamesWriter))
        {
            None => sibling.rewritten(dot, ttl),
            Some(original) => {
                let renamed = Contribution { writer: dot.writer, first: dot.hlc, last: dot.hlc, ..original };
                Sibling::from_component(dot, &Component::Contribution(renamed), ttl)
            }
        },
    )
}

/// The status of an exported value relative to the stored entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImportStatus {
    /// The key already has this write, or an equal value that expires no earlier.
    Present,
    /// Newer values have replaced this value.
    Superseded,
    /// The value was deleted, and the key now has no visible value.
    Deleted,
    /// The value has expired.
    Expired,
    /// The value is absent and is not known to have been replaced, so it should be imported.
    Missing,
}

/// The inputs to an import decision, other than the entries.
#[derive(Clone, Copy, Debug)]
struct ImportParams {
    /// Whether the export came from this cluster. If so, dots and contexts show whether a value was replaced.
    /// Otherwise only timestamps can be compared, and a later local write counts as a replacement.
    is_same_cluster: bool,
    /// The watermark and the *expiry horizon*, which is the time up to which expired values can be removed.
    gc_bounds: GcBounds,
    visibility: Visibility,
}

impl ImportParams {
    /// Returns the later of the current time and the expiry horizon.
    fn expiry_cutoff(&self) -> Hlc {
        Hlc::end_of_millisecond(self.visibility.now_ms).max(self.gc_bounds.horizon)
    }
}

/// Returns the status of each sibling of `exported` other than reset markers, in order. For an absent key, pass [`Entry::default`] as
/// `stored`.
fn classify(stored: &Entry, exported: &Entry, params: ImportParams) -> Vec<ImportStatus> {
    let has_visible_values = params.visibility.count(stored) > 0;
    // A restored counter has the exported value, but other siblings.
    let has_counter = exported.has_extended_siblings()
        && counter_of(exported, params)
            .zip(counter_of(stored, params))
            .is_some_and(|((_, exported), (_, stored))| is_same_value(&exported, &stored));
    let (stored, exported) = (&*comparable(stored, params), &*comparable(exported, params));
    let expiry_cutoff = params.expiry_cutoff();
    let status = |sibling: &Sibling| {
        if stored
            .siblings()
            .iter()
            .any(|other| other.is_same_write(sibling) || makes_redundant(other, sibling))
        {
            ImportStatus::Present
        } else if sibling.expiry().is_expired_at(expiry_cutoff) {
            ImportStatus::Expired
        } else if !was_overwritten(stored, sibling, params) {
            ImportStatus::Missing
        } else if has_counter && is_part_of_counter(sibling, exported, params) {
            ImportStatus::Present
        } else if has_visible_values {
            ImportStatus::Superseded
        } else {
            ImportStatus::Deleted
        }
    };
    exported.siblings().iter().map(status).collect()
}

/// Like `classify`, but for an import that reverts the key to its exported state.
///
/// Here [`ImportStatus::Superseded`] means that the exported value will replace the stored values. An expired
/// value is not restored and replaces nothing.
fn classify_for_restore(stored: &Entry, exported: &Entry, params: ImportParams) -> Vec<ImportStatus> {
    let expiry_cutoff = params.expiry_cutoff();
    let is_unexpired = |sibling: &&Sibling| !sibling.expiry().is_expired_at(expiry_cutoff);
    let visible = params.visibility.values(stored);
    let restored = exported.values_at(expiry_cutoff, params.visibility.adoption);
    let includes = |values: &[Value], others: &[Value]| {
        others.iter().all(|other| values.iter().any(|value| is_same_value(value, other)))
    };
    let key_matches_export = includes(&visible, &restored) && includes(&restored, &visible);
    let status = |sibling: &Sibling| {
        if !is_unexpired(&sibling) {
            ImportStatus::Expired
        } else if key_matches_export {
            ImportStatus::Present
        } else if !visible.is_empty() {
            ImportStatus::Superseded
        } else if was_overwritten(stored, sibling, params) {
            ImportStatus::Deleted
        } else {
            ImportStatus::Missing
        }
    };
    comparable(exported, params).siblings().iter().map(status).collect()
}

/// Returns whether `stored` makes importing `exported` redundant.
fn makes_redundant(stored: &Sibling, exported: &Sibling) -> bool {
    stored.has_same_contents(exported) && stored.expiry() >= exported.expiry()
}

/// Returns whether an exported sibling that is absent from `stored` was replaced or deleted.
fn was_overwritten(stored: &Entry, exported: &Sibling, params: ImportParams) -> bool {
    let dot = exported.dot();
    if params.is_same_cluster {
        // Every member has seen all writes at or below the watermark. If such a write is absent, it must have
        // been replaced or deleted.
        stored.context().covers(dot) || dot.hlc <= params.gc_bounds.watermark
    } else {
        !stored.is_blank() && stored.context().max_timestamp() >= dot.hlc
    }
}

/// Adds the original dots of the imported values to the entry's context, without changing its siblings. This
/// applies only to an export from the same cluster.
///
/// If an imported value is later deleted, the added dot keeps a second import from resurrecting it. The dot
/// also prevents a duplicate sibling if another member still has the original write.
fn with_imported_dots<'a>(
    entry: Entry,
    exported: &Entry,
    imported: impl Iterator<Item = &'a Sibling>,
) -> Entry {
    let mut context = entry.context().clone();
    imported.for_each(|sibling| context.insert(sibling.dot()));
    // A context that covers a dot also covers all earlier dots of the same writer. The entry must not be
    // garbage-collected until those earlier writes have expired (`Rule::EntryKeepsLatestExpiry`). The
    // exported entry's `max_expiry` is an upper bound for their expiries.
    let max_expiry: Expiry = entry.max_expiry().max(exported.max_expiry());
    Entry::from_parts(context, entry.siblings().to_vec(), max_expiry).unwrap_or(entry)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::{Context, Dot, WriterId};

    use super::*;

    fn dot(millis: u64, writer: u64) -> Dot {
        Dot { hlc: Hlc::new(millis, 0), writer: WriterId(writer) }
    }

    /// Applies a write to `entry`. If `context` is `None`, the write replaces all siblings.
    fn with_write(
        mut entry: Entry,
        context: Option<&Context>,
        write_dot: Dot,
        value: &'static str,
        expiry: Expiry,
    ) -> Entry {
        let context = context.cloned().unwrap_or_else(|| entry.context().clone());
        entry.write(&context, write_dot, Some(Sibling::new(write_dot, Bytes::from(value), None, expiry)));
        entry
    }

    fn single_value(write_dot: Dot, value: &'static str) -> Entry {
        with_write(Entry::default(), None, write_dot, value, Expiry::NEVER)
    }

    fn deleted(mut entry: Entry, write_dot: Dot) -> Entry {
        let context = entry.context().clone();
        entry.write(&context, write_dot, None);
        entry
    }

    fn same_cluster_params() -> ImportParams {
        import_params(true, 0)
    }

    fn import_params(is_same_cluster: bool, watermark_ms: u64) -> ImportParams {
        let gc_bounds = GcBounds::new(Hlc::new(watermark_ms, 0), Hlc::ZERO);
        let visibility = Visibility { now_ms: 1_000, adoption: model::TtlAdoption::default() };
        ImportParams { is_same_cluster, gc_bounds, visibility }
    }

    #[test]
    fn distinguishes_deleted_and_superseded_from_missing() {
        let old = single_value(dot(50, 1), "old");
        let tombstone = deleted(old.clone(), dot(60, 1));
        let newer = with_write(old.clone(), None, dot(60, 2), "new", Expiry::NEVER);
        for (stored, is_same_cluster, watermark_ms, expected) in [
            (&old, true, 0, ImportStatus::Present),
            (&tombstone, true, 0, ImportStatus::Deleted),
            (&newer, true, 0, ImportStatus::Superseded),
            // The key is absent. At or below the watermark, the write must have been deleted. Above it, the
            // write may have been lost with the disks that stored it.
            (&Entry::default(), true, 60, ImportStatus::Deleted),
            (&Entry::default(), true, 49, ImportStatus::Missing),
            (&single_value(dot(60, 2), "concurrent"), true, 0, ImportStatus::Missing),
            // Dots and the watermark are meaningless for an export from another cluster.
            (&Entry::default(), false, 60, ImportStatus::Missing),
            (&single_value(dot(900, 7), "old"), false, 0, ImportStatus::Present),
            (&single_value(dot(900, 7), "new"), false, 0, ImportStatus::Superseded),
            (&deleted(single_value(dot(900, 7), "old"), dot(910, 7)), false, 0, ImportStatus::Deleted),
        ] {
            assert_eq!(
                classify(stored, &old, import_params(is_same_cluster, watermark_ms)),
                [expected],
                "{stored:?} {is_same_cluster} {watermark_ms}"
            );
        }
    }

    #[test]
    fn skips_expired_values_and_imports_longer_lived_ones() {
        let expires_at = |ms| Expiry::at(Hlc::new(ms, 0));
        let exported = |expiry| with_write(Entry::default(), None, dot(50, 1), "v", expiry);
        let stored = |expiry| with_write(Entry::default(), None, dot(40, 9), "v", expiry);
        let status = |stored: &Entry, expiry| classify(stored, &exported(expiry), same_cluster_params());
        assert_eq!(status(&Entry::default(), expires_at(999)), [ImportStatus::Expired]);
        assert_eq!(status(&Entry::default(), expires_at(1_001)), [ImportStatus::Missing]);
        assert_eq!(status(&stored(expires_at(2_000)), Expiry::NEVER), [ImportStatus::Missing]);
        assert_eq!(status(&stored(expires_at(2_000)), expires_at(2_000)), [ImportStatus::Present]);
        assert_eq!(status(&stored(Expiry::NEVER), expires_at(2_000)), [ImportStatus::Present]);
    }

    #[test]
    fn restore_reverts_key_and_is_idempotent() {
        let old = single_value(dot(50, 1), "old");
        let concurrent =
            with_write(old.clone(), Some(&Context::default()), dot(60, 2), "concurrent", Expiry::NEVER);
        let newer = with_write(old.clone(), None, dot(60, 2), "new", Expiry::NEVER);
        for (stored, exported, expected) in [
            (&old, &old, vec![ImportStatus::Present]),
            (&newer, &old, vec![ImportStatus::Superseded]),
            (&concurrent, &old, vec![ImportStatus::Superseded]),
            (&old, &concurrent, vec![ImportStatus::Superseded, ImportStatus::Superseded]),
            (&deleted(old.clone(), dot(60, 1)), &old, vec![ImportStatus::Deleted]),
            (&Entry::default(), &old, vec![ImportStatus::Missing]),
            (&single_value(dot(900, 7), "old"), &old, vec![ImportStatus::Present]),
        ] {
            assert_eq!(
                classify_for_restore(stored, exported, same_cluster_params()),
                expected,
                "{stored:?} {exported:?}"
            );
        }
        let expired = with_write(Entry::default(), None, dot(50, 1), "v", Expiry::at(Hlc::new(999, 0)));
        assert_eq!(
            classify_for_restore(&newer, &expired, same_cluster_params()),
            [ImportStatus::Expired],
            "an expired value does not replace the newer value"
        );
        assert_eq!(classify_for_restore(&expired, &expired, same_cluster_params()), [ImportStatus::Expired]);
    }

    /// Writer 1's write at time 50 is lost, and writer 2 imports it at time 100. The original must not
    /// reappear when a node that still has it returns. If the value is then deleted, a second import must not
    /// restore it.
    #[test]
    fn imported_value_covers_its_original_dot() {
        let (old, empty_context) = (single_value(dot(50, 1), "v"), Context::default());
        let concurrent = single_value(dot(70, 2), "other");
        let restored = with_write(concurrent.clone(), Some(&empty_context), dot(100, 2), "v", Expiry::NEVER);
        let restored = with_imported_dots(restored, &old, old.siblings().iter());
        assert_eq!(restored.siblings().len(), 2);
        let mut merged = restored.clone();
        merged.merge(&old);
        assert_eq!(merged, restored, "the original write does not become a duplicate sibling");
        assert_eq!(
            classify(&deleted(restored, dot(110, 2)), &old, same_cluster_params()),
            [ImportStatus::Deleted]
        );
        // An earlier write of writer 1 remains a sibling, although the context now covers its dot.
        let stored = with_write(
            single_value(dot(40, 1), "first"),
            Some(&empty_context),
            dot(100, 2),
            "v",
            Expiry::NEVER,
        );
        assert_eq!(with_imported_dots(stored, &old, old.siblings().iter()).siblings().len(), 2);
    }
}
