//! Finds the entries that keys had at an earlier time, or on one side of a change.

use std::collections::BTreeMap;
use std::io;

use model::{Hlc, compact};

use crate::record::{Body, Page, Stage};
use crate::scan::Item;
use crate::search::{Filter, GapCollector};
use crate::{ChangeId, Gap, Log, Position};

/// A search keeps the entries up to this size.
const SMALL_ENTRY_BYTES: usize = 4 << 10;
/// Concurrent writes can enter the log slightly out of order. A larger step back means that the clock was set back.
const REORDERING_US_MAX: u64 = 5_000_000;

/// The first change of a key in a period.
pub struct FirstChange {
    /// Orders the changes that different members have recorded. A change follows the writes that it has seen.
    pub stamp: Hlc,
    pub position: Position,
    /// The encoded entry from before the change, if it is small.
    pub before: Option<Vec<u8>>,
}

#[derive(Default)]
pub struct FirstChanges {
    pub by_key: BTreeMap<Vec<u8>, FirstChange>,
    /// Whether a range delete has removed keys that may be selected, without saving them in this log.
    pub has_unsaved_keys: bool,
    /// Whether the clock was set back after a selected change, which may therefore precede the period.
    pub has_clock_step: bool,
    pub gaps: Vec<Gap>,
}

impl Log {
    /// Finds the first change of each selected key from `start` on, for up to `filter.limit` keys.
    pub fn find_first_changes(&self, filter: &Filter, start: &[u8], now_us: u64) -> io::Result<FirstChanges> {
        let (mut found, mut latest_us) = (FirstChanges::default(), 0);
        let last_write =
            |entry: &[u8]| compact::decode(entry).map_or(Hlc::ZERO, |entry| entry.context().max_timestamp());
        let mut collector = GapCollector::new(self, filter);
        self.scan(|item| {
            collector.visit(&item);
            let Item::Record(position, body) = item else { return };
            if matches!(body, Body::Write(_))
                && position.time_us < filter.times_us.start
                && position.time_us.saturating_add(REORDERING_US_MAX) < latest_us
            {
                // The order of the log is more reliable than its times.
                found.by_key.clear();
                (found.has_clock_step, latest_us) = (true, 0);
            }
            let by_key = &mut found.by_key;
            let mut add = |key: &[u8], before: &[u8], stamp: &dyn Fn() -> Hlc| {
                let fits = by_key.len() < filter.limit
                    || by_key.last_key_value().is_some_and(|(last, _)| key < last.as_slice());
                if fits && key >= start && filter.matches(key) && !by_key.contains_key(key) {
                    latest_us = latest_us.max(position.time_us);
                    let before = (before.len() <= SMALL_ENTRY_BYTES).then(|| before.to_vec());
                    by_key.insert(key.to_vec(), FirstChange { stamp: stamp(), position, before });
                    if by_key.len() > filter.limit {
                        by_key.pop_last();
                    }
                }
            };
            match body {
                _ if !filter.times_us.contains(&position.time_us) => {}
                Body::Write(write) => add(write.key, write.before, &|| last_write(write.after)),
                Body::Page(Page { stage: Stage::Deleted { unsaved_keys, .. }, prefix, .. }) => {
                    found.has_unsaved_keys |= unsaved_keys > 0 && filter.overlaps(prefix);
                }
                Body::Page(page) => {
                    let saved_at = Hlc::new(position.time_us / 1_000, 0);
                    for (key, entry) in page.entries() {
                        add(key, entry, &|| last_write(entry).next().unwrap_or(Hlc::MAX).max(saved_at));
                    }
                }
                _ => {}
            }
        })?;
        found.has_clock_step |= latest_us > now_us.saturating_add(REORDERING_US_MAX);
        Ok(FirstChanges { gaps: collector.gaps, ..found })
    }

    /// Finds the record in which a change has a key. `member` is the name of the log's owner.
    pub fn find_entry(&self, id: &ChangeId, member: &str, key: &[u8]) -> io::Result<Option<Position>> {
        let mut found = None;
        self.scan_for(Some(key), |item| match item {
            Item::Record(position, Body::Write(write))
                if position.time_us == id.time_us && member == id.member && write.key == key =>
            {
                found = Some(position);
            }
            Item::Record(position, Body::Page(page))
                if page.started_us == id.time_us && page.member == id.member =>
            {
                if let Some((_, entry)) = page.entries().find(|(other, _)| *other == key) {
                    found = (!entry.is_empty()).then_some(position);
                }
            }
            _ => {}
        })?;
        Ok(found)
    }

    /// Returns the encoded entry of a key from a record. A page has only the entries from before its change.
    pub fn read_entry(&self, position: Position, key: &[u8], is_after: bool) -> io::Result<Vec<u8>> {
        let mut buffer = Vec::new();
        let entry = match self.read(position, &mut buffer)? {
            Body::Write(write) if write.key == key => Some(if is_after { write.after } else { write.before }),
            Body::Page(page) if !is_after => {
                page.entries().find(|(other, _)| *other == key).map(|(_, entry)| entry)
            }
            _ => None,
        };
        entry.map(<[u8]>::to_vec).ok_or_else(|| io::Error::other("the value has been purged"))
    }
}
