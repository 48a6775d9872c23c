//! Finds changes by key or by ID. A search keeps only the positions of a bounded number of records.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use model::{Dot, Entry, Expiry, Key, compact, prefix_from_percent};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::record::{Body, Cause, Page, Stage};
use crate::scan::Item;
use crate::{ChangeId, Gap, GapCause, Log, Position};

/// Further gaps widen an earlier one with the same cause.
const GAPS_MAX: usize = 8;
const PARTS_MAX: usize = 4_096;

#[derive(Clone, Debug)]
pub struct Filter {
    pub prefix: Vec<u8>,
    /// Whether `prefix` is a whole key.
    pub is_key: bool,
    pub times_us: Range<u64>,
    pub limit: usize,
}

impl Filter {
    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        if self.is_key { key == self.prefix } else { key.starts_with(&self.prefix) }
    }

    pub(crate) fn overlaps(&self, prefix: &[u8]) -> bool {
        self.prefix.starts_with(prefix) || self.matches(prefix)
    }

    /// Returns whether the prefixes of a checkpoint include all selected keys.
    pub fn is_covered_by(&self, prefixes: &str) -> bool {
        prefixes
            .split_terminator(',')
            .flat_map(prefix_from_percent)
            .any(|prefix| self.prefix.starts_with(&prefix))
    }
}

/// A write, or the first page of a range delete with the totals of all its pages.
#[derive(Clone, Copy, Debug)]
pub struct Match {
    pub position: Position,
    pub keys: u64,
    pub unsaved_keys: u64,
}

#[derive(Debug, Default)]
pub struct Matches {
    /// The newest changes, by the time in their IDs.
    pub changes: BTreeMap<u64, Match>,
    pub gaps: Vec<Gap>,
}

/// Collects the gaps that affect a filter during a scan.
pub(crate) struct GapCollector<'a> {
    filter: &'a Filter,
    /// The prefixes that the log records now, if they cover the filter.
    prefixes: Option<&'a str>,
    was_covered: bool,
    pub gaps: Vec<Gap>,
}

impl<'a> GapCollector<'a> {
    pub fn new(log: &'a Log, filter: &'a Filter) -> Self {
        let prefixes = Some(log.config.prefixes.as_str()).filter(|prefixes| filter.is_covered_by(prefixes));
        Self { filter, prefixes, was_covered: true, gaps: Vec::new() }
    }

    pub fn visit(&mut self, item: &Item<'_>) {
        let (time_us, body) = match item {
            Item::Gap(gap) => return self.add(*gap),
            Item::Record(position, body) => (position.time_us, Some(body)),
            Item::Skipped { latest_us } => (*latest_us, None),
        };
        if let Some(Body::Checkpoint { prefixes, .. }) = body {
            self.was_covered = self.prefixes.is_none_or(|current| current == *prefixes)
                || self.filter.is_covered_by(prefixes);
        }
        // The period can span the filter's times without a record in them, so it has no lower bound.
        if !self.was_covered {
            self.add(Gap { from_us: 0, until_us: time_us, cause: GapCause::OtherPrefixes });
        }
        if matches!(body, Some(Body::Purged { prefix }) if self.filter.overlaps(prefix)) {
            self.add(Gap { from_us: time_us, until_us: time_us, cause: GapCause::Purged });
        }
    }

    fn add(&mut self, gap: Gap) {
        if gap.until_us < self.filter.times_us.start || gap.from_us >= self.filter.times_us.end {
            return;
        }
        let can_merge =
            self.gaps.len() >= GAPS_MAX || matches!(gap.cause, GapCause::Purged | GapCause::OtherPrefixes);
        match self.gaps.iter_mut().rfind(|earlier| can_merge && earlier.cause == gap.cause) {
            Some(earlier) => {
                (earlier.from_us, earlier.until_us) =
                    (earlier.from_us.min(gap.from_us), earlier.until_us.max(gap.until_us));
            }
            None => self.gaps.push(gap),
        }
    }
}

/// A write or a saved page, which is marked as undone as a whole.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    pub position: Position,
    /// The page's second record. It is missing if the delete was interrupted.
    deleted: Option<Position>,
    pub is_undone: bool,
}

/// What a log has of one change.
#[derive(Debug, Default)]
pub struct Parts {
    /// The next parts, by their times.
    pub parts: BTreeMap<u64, Part>,
    pub has_more: bool,
    pub is_found: bool,
    /// The keys of the whole change that were not saved or have been purged.
    pub unsaved_keys: u64,
    /// Whether a gap may have contained further pages.
    pub has_gap: bool,
    /// The prefix of a range delete, or `None` for a write.
    pub prefix: Option<Vec<u8>>,
}

/// A key's entries on both sides of a change.
#[derive(Debug, PartialEq, Eq)]
pub struct Transition {
    pub key: Key,
    pub before: Entry,
    pub after: Entry,
}

/// The part of a range delete that affects one key. Members exchange it as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyDelete {
    /// The latest dots of the deleted entry.
    seen: Vec<Dot>,
    last_dot: Dot,
}

impl Transition {
    /// Returns a hash of the key.
    pub fn fingerprint(&self) -> u64 {
        xxh3_64(self.key.as_bytes())
    }

    /// Returns whether another delete has removed only writes that preceded this change.
    pub fn covers(&self, other: &KeyDelete) -> bool {
        other.seen.iter().all(|dot| self.before.context().covers(*dot))
    }

    /// Counts a delete that this change covers as a part of it.
    pub fn include(&mut self, other: &KeyDelete) {
        self.after.record_write(other.last_dot, Expiry::NEVER);
    }
}

impl Log {
    /// Finds the last range delete of each key with one of these fingerprints.
    pub fn find_deletes(&self, fingerprints: &BTreeSet<u64>) -> io::Result<BTreeMap<u64, KeyDelete>> {
        // Each delete has the time of its page.
        let mut found = BTreeMap::<u64, (u64, KeyDelete)>::new();
        self.scan(|item| {
            let Item::Record(Position { time_us, .. }, Body::Page(page)) = item else { return };
            let page_us = match page.stage {
                Stage::Deleted { saved_us: Some(saved_us), .. } => saved_us,
                _ => time_us,
            };
            let entries = page.entries().map(|(key, entry)| (xxh3_64(key), entry));
            for (hash, entry) in entries.filter(|(hash, _)| fingerprints.contains(hash)) {
                match compact::decode(entry).map(|entry| entry.context().latest_writes().collect()) {
                    Ok(seen) => found.insert(hash, (page_us, KeyDelete { seen, last_dot: page.last_dot })),
                    // The page has not deleted the key.
                    Err(_) => found.remove(&hash),
                };
            }
            for (_, delete) in found.values_mut().filter(|(time_us, _)| *time_us == page_us) {
                delete.last_dot = page.last_dot;
            }
        })?;
        Ok(found.into_iter().map(|(hash, (_, delete))| (hash, delete)).collect())
    }

    /// Finds the last tombstone that an undo has written for each key with one of these fingerprints. Returns the latest
    /// dots of its context.
    pub fn find_undo_tombstones(&self, fingerprints: &BTreeSet<u64>) -> io::Result<BTreeMap<u64, Vec<Dot>>> {
        let mut found = BTreeMap::new();
        self.scan(|item| {
            if let Item::Record(_, Body::Write(write)) = item
                && write.cause == Cause::Undo
                && fingerprints.contains(&xxh3_64(write.key))
                && let Ok(after) = compact::decode(write.after)
                && !after.is_live()
            {
                found.insert(xxh3_64(write.key), after.context().latest_writes().collect());
            }
        })?;
        Ok(found)
    }

    /// Finds the writes to the selected keys, and the range deletes whose prefixes overlap them.
    pub fn find_changes(&self, filter: &Filter) -> io::Result<Matches> {
        let (mut found, mut collector) = (Matches::default(), GapCollector::new(self, filter));
        self.scan_for(filter.is_key.then_some(&filter.prefix), |item| {
            collector.visit(&item);
            let Item::Record(position, body) = item else { return };
            let (time_us, keys, unsaved_keys) = match body {
                Body::Write(write) if filter.matches(write.key) => (position.time_us, 1, 0),
                Body::Page(page) if filter.overlaps(page.prefix) => match page.stage {
                    Stage::Saved { keys } => {
                        (page.started_us, keys, keys.saturating_sub(page.entries().count() as u32))
                    }
                    Stage::Deleted { unsaved_keys, .. } => (page.started_us, unsaved_keys, unsaved_keys),
                },
                _ => return,
            };
            if filter.times_us.contains(&time_us) {
                let change =
                    found.changes.entry(time_us).or_insert(Match { position, keys: 0, unsaved_keys: 0 });
                change.keys += u64::from(keys);
                if let Body::Page(page @ Page { stage: Stage::Deleted { .. }, .. }) = body {
                    let kept = page.entries().filter(|(_, entry)| entry.is_empty());
                    change.keys = change.keys.saturating_sub(kept.count() as u64);
                }
                change.unsaved_keys += u64::from(unsaved_keys);
                if found.changes.len() > filter.limit {
                    found.changes.pop_first();
                }
            }
        })?;
        Ok(Matches { gaps: collector.gaps, ..found })
    }

    /// Finds the parts of a change that are later than `after_us`. `member` is the name of the log's owner.
    pub fn find_parts(&self, id: &ChangeId, member: &str, after_us: u64) -> io::Result<Parts> {
        let (mut found, mut has_ended) = (Parts::default(), false);
        self.scan(|item| {
            let (position, body) = match item {
                Item::Gap(gap) => {
                    return found.has_gap |= !has_ended && (found.is_found || gap.until_us >= id.time_us);
                }
                Item::Record(position, body) => (position, body),
                Item::Skipped { .. } => return,
            };
            match body {
                Body::Write(_) if position.time_us == id.time_us && member == id.member => {
                    found.is_found = true
                }
                Body::Page(page) if page.started_us == id.time_us && page.member == id.member => {
                    found.is_found = true;
                    found.prefix.get_or_insert_with(|| page.prefix.to_vec());
                    match page.stage {
                        Stage::Saved { keys } => {
                            found.unsaved_keys +=
                                u64::from(keys).saturating_sub(page.entries().count() as u64)
                        }
                        Stage::Deleted { saved_us, unsaved_keys, is_last } => {
                            found.unsaved_keys += u64::from(unsaved_keys);
                            has_ended = is_last;
                            let saved = saved_us.and_then(|time_us| found.parts.get_mut(&time_us));
                            return saved.into_iter().for_each(|part| part.deleted = Some(position));
                        }
                    }
                }
                Body::Undone { target_us } => {
                    return found
                        .parts
                        .get_mut(&target_us)
                        .into_iter()
                        .for_each(|part| part.is_undone = true);
                }
                _ => return,
            }
            if position.time_us > after_us {
                found.parts.insert(position.time_us, Part { position, deleted: None, is_undone: false });
                found.has_more |= found.parts.len() > PARTS_MAX && found.parts.pop_last().is_some();
            }
        })?;
        Ok(found)
    }

    pub fn read_part(&self, part: Part) -> io::Result<Vec<Transition>> {
        let decode = |bytes| compact::decode(bytes).map_err(io::Error::other);
        let to_key = |bytes: &[u8]| Key::new(bytes.to_vec()).map_err(io::Error::other);
        let (mut buffer, mut second_buffer) = (Vec::new(), Vec::new());
        let saved = match self.read(part.position, &mut buffer)? {
            Body::Write(write) => {
                return Ok(vec![Transition {
                    key: to_key(write.key)?,
                    before: decode(write.before)?,
                    after: decode(write.after)?,
                }]);
            }
            Body::Page(page) => page,
            _ => return Ok(Vec::new()),
        };
        let (mut entries, mut last_dot) = (BTreeMap::from_iter(saved.entries()), saved.last_dot);
        if let Some(position) = part.deleted
            && let Body::Page(deleted) = self.read(position, &mut second_buffer)?
        {
            entries.extend(deleted.entries());
            entries.retain(|_, entry| !entry.is_empty());
            last_dot = deleted.last_dot;
        }
        let to_transition = |(key, entry)| {
            let before = decode(entry)?;
            let mut context = before.context().clone();
            context.insert(last_dot);
            let after = Entry::from_parts(context, Vec::new(), Expiry::NEVER).map_err(io::Error::other)?;
            Ok(Transition { key: to_key(key)?, before, after })
        };
        let mut transitions = entries.into_iter().map(to_transition).collect::<io::Result<Vec<_>>>()?;
        // Another delete has reached these keys first.
        transitions.retain(|transition| transition.before.is_live());
        Ok(transitions)
    }
}
