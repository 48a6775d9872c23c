//! A *removal* is a record, without values, that a client has deleted something. An undo needs it because tombstones
//! are collected, and because the delete of an absent key leaves none.
//!
//! Its *stamp* is a timestamp of the hybrid logical clock, which orders it among the writes of its key.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use model::Hlc;
use serde::{Deserialize, Serialize};

use crate::Log;
use crate::record::Body;
use crate::scan::Item;

/// An answer includes so many removals of keys that the query has not named, which usually saves further queries.
const UNNAMED_MAX: usize = 128;
const NAMED_MAX: usize = 8_192;
const RANGES_MAX: usize = 128;
/// An index takes at most 24 MiB, which suffices for a full log of the default size.
const INDEXED_MAX: usize = 2 << 20;

/// Returns the hash by which removals identify a key, a field or an element.
pub fn fingerprint(name: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Target {
    Key,
    /// The field or element with this fingerprint.
    Name(u64),
    /// The key has got a value that will expire.
    Expiry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub key: u64,
    pub target: Target,
    pub had_effect: bool,
    pub stamp: Hlc,
}

/// One request of a range delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRemoval<B> {
    pub prefix: B,
    pub start: Option<B>,
    pub end: Option<B>,
    /// The time in the ID under which it saves its keys, if it does.
    pub saved_as: Option<u64>,
    pub stamp: Hlc,
}

impl RangeRemoval<Vec<u8>> {
    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix)
            && self.start.as_deref().is_none_or(|start| start <= key)
            && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// Selects the removals that have followed a change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemovalQuery {
    /// The time in the ID of the change.
    pub change_us: u64,
    /// A prefix of all its keys.
    pub prefix: Vec<u8>,
    pub fingerprints: BTreeSet<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Removals {
    pub keys: Vec<Removal>,
    pub ranges: Vec<RangeRemoval<Vec<u8>>>,
    /// Whether there are further removals, of keys that the query has not named.
    pub has_more: bool,
    /// Whether removals may be missing for any other reason.
    pub has_gap: bool,
}

/// Answers further queries about one change without a scan. It lacks the removals that were appended after its own scan.
pub struct RemovalIndex {
    /// The lower half of each removal's key, its segment and its offset, in ascending order.
    slots: Vec<[u32; 3]>,
    ranges: Vec<RangeRemoval<Vec<u8>>>,
    has_gap: bool,
}

fn keep_latest(removals: &mut BTreeMap<(u64, Target, bool), Removal>, removal: Removal) {
    let kept = removals.entry((removal.key, removal.target, removal.had_effect)).or_insert(removal);
    kept.stamp = kept.stamp.max(removal.stamp);
}

impl Log {
    /// Returns `None` if the query needs a scan, because a record is unreadable or there are too many.
    pub fn look_up_removals(&self, query: &RemovalQuery, index: &RemovalIndex) -> Option<Removals> {
        let mut slots = query.fingerprints.iter().flat_map(|&key| {
            let first = index.slots.partition_point(|[hash, ..]| *hash < key as u32);
            index.slots.iter().skip(first).take_while(move |[hash, ..]| *hash == key as u32)
        });
        let (mut named, mut buffer) = (BTreeMap::new(), Vec::new());
        for &[_, segment, offset] in slots.by_ref().take(NAMED_MAX) {
            let record = self.read_at(segment.into(), offset.into(), &mut buffer).ok()??;
            let Body::Removal(removal) = record.body else { return None };
            keep_latest(&mut named, removal);
        }
        let (keys, ranges) = (named.into_values().collect(), index.ranges.clone());
        slots.next().is_none().then_some(Removals { keys, ranges, has_more: true, has_gap: index.has_gap })
    }

    /// `since_us` is the time of the change on this member's clock. An answer that omits other keys comes with an index,
    /// if one is wanted and fits.
    pub fn find_removals(
        &self,
        query: &RemovalQuery,
        since_us: u64,
        wants_index: bool,
    ) -> io::Result<(Removals, Option<RemovalIndex>)> {
        let mut slots = wants_index.then(Vec::<[u32; 3]>::new);
        let mut found = Removals { has_gap: self.config.bytes_max == 0, ..Removals::default() };
        let (mut named, mut unnamed) = (BTreeMap::new(), BTreeMap::new());
        // Unlike the times of records, stamps do not follow a clock that is set back.
        let is_later = |time_us, stamp: Hlc| time_us >= since_us || stamp.millis() > query.change_us / 1_000;
        self.scan(|item| match item {
            Item::Gap(gap) => found.has_gap |= gap.until_us >= since_us,
            Item::Record(position, Body::Removal(removal)) if is_later(position.time_us, removal.stamp) => {
                slots = slots.take().filter(|slots| slots.len() < INDEXED_MAX).and_then(|mut slots| {
                    slots.push([
                        removal.key as u32,
                        position.segment.try_into().ok()?,
                        position.offset.try_into().ok()?,
                    ]);
                    Some(slots)
                });
                let (removals, count_max, is_full) = match query.fingerprints.contains(&removal.key) {
                    true => (&mut named, NAMED_MAX, &mut found.has_gap),
                    false => (&mut unnamed, UNNAMED_MAX, &mut found.has_more),
                };
                if removals.len() < count_max {
                    keep_latest(removals, removal);
                } else {
                    *is_full = true;
                }
            }
            Item::Record(
                position,
                Body::RangeRemoval(RangeRemoval { prefix, start, end, saved_as, stamp }),
            ) if is_later(position.time_us, stamp)
                && saved_as != Some(query.change_us)
                && (prefix.starts_with(&query.prefix) || query.prefix.starts_with(prefix)) =>
            {
                let [start, end] = [start, end].map(|bound| bound.map(<[u8]>::to_vec));
                found.ranges.push(RangeRemoval { prefix: prefix.to_vec(), start, end, saved_as, stamp });
                found.has_gap |= found.ranges.len() > RANGES_MAX;
                found.ranges.truncate(RANGES_MAX);
            }
            Item::Record(..) | Item::Skipped { .. } => {}
        })?;
        found.keys = named.into_values().chain(unnamed.into_values().filter(|_| !found.has_more)).collect();
        let index = slots.filter(|_| found.has_more).map(|mut slots| {
            slots.sort_unstable();
            RemovalIndex { slots, ranges: found.ranges.clone(), has_gap: found.has_gap }
        });
        Ok((found, index))
    }
}
