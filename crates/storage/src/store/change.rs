//! What a write changes, and how tree, counts, views and indexes move along with it.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use model::{DigestKey, Entry, Hlc, Key};

use super::Purged;
use super::record::{leaves_at, read, read_entry_key, read_scanned_key};
use crate::checksum::{self, Checksum};
use crate::engine::{Batch, Engine, EngineError, Part, Space};
use crate::store::open::{Fingerprint, for_each_key};
use crate::store::{self, Counts, Held, Seq, State, Store, StoreError, Waiting};

/// How an entry counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// There is none.
    Absent,
    /// It has siblings.
    Live { digest: u128 },
    /// It has none, and waits for the watermark.
    Tombstone { digest: u128, bytes: u64 },
    /// It has left tree and count, and waits on the disk for the grace to end.
    Purged { bytes: u64 },
}

impl Standing {
    /// Of a record of so many bytes under an engine key; `leaves` as in [`Times`].
    pub(super) fn of(
        digest: u128,
        leaves: Option<Hlc>,
        at: &[u8],
        record_len: usize,
        purged: &Purged,
    ) -> Standing {
        let bytes = (at.len() + record_len) as u64;
        match leaves {
            None => Standing::Live { digest },
            Some(time) if purged.is_behind(time, at) => Standing::Purged { bytes },
            Some(_) => Standing::Tombstone { digest, bytes },
        }
    }

    /// What the tree knows of it.
    pub(super) fn in_tree(self) -> Option<u128> {
        match self {
            Standing::Live { digest } | Standing::Tombstone { digest, .. } => Some(digest),
            Standing::Absent | Standing::Purged { .. } => None,
        }
    }

    pub(super) fn is_live(self) -> bool {
        matches!(self, Standing::Live { .. })
    }
}

/// What was there before a write.
#[derive(Clone, Copy)]
pub(super) struct Was {
    /// Of the record, whether or not the tree has it.
    pub(super) digest: Option<u128>,
    pub(super) times: Times,
    pub(super) standing: Standing,
    /// Of its siblings.
    values: u64,
    /// The size of the engine key and the record, or 0 if there was none.
    bytes: usize,
}

impl Was {
    pub(super) fn of(held: &Held, at: &[u8], purged: &Purged) -> Was {
        let times = Times::of(&held.entry);
        let standing = held.digest.map_or(Standing::Absent, |digest| {
            Standing::of(digest, times.leaves, at, held.record_len, purged)
        });
        let bytes = held.digest.map_or(0, |_| at.len() + held.record_len);
        Was { digest: held.digest, times, standing, values: values(&held.entry), bytes }
    }

    /// The same where nobody was shown its siblings any more.
    pub(super) fn hidden(self) -> Was {
        Was { values: 0, ..self }
    }
}

/// Tells one set of siblings from another: each one's hash covers its dot. 0 where there is none.
fn values(entry: &Entry) -> u64 {
    entry.siblings().iter().fold(0, |sum, sibling| sum.wrapping_add(sibling.hash().prefix_u64()))
}

/// What becomes of one key.
pub(super) struct Change<'a> {
    pub(super) key: &'a Key,
    pub(super) token: u64,
    pub(super) was: Standing,
    pub(super) is: Standing,
    /// Which of the section's writes it is, from 0 on, where other siblings are there than before.
    pub(super) values_changed_by: Option<u64>,
}

/// What is to stand under a key: none where it is to be removed.
pub(crate) type Next<'a> = Option<(&'a Entry, u128, Bytes)>;

/// A record that is written, or removed.
struct Replacement {
    at: Box<[u8]>,
    record: Option<Bytes>,
    /// What it changes the checksum by.
    step: u64,
}

/// The writes of one critical section, and the changes that they make.
#[derive(Default)]
pub(super) struct Section<'a> {
    pub(super) changes: Vec<Change<'a>>,
    /// Whether new names wait in memory instead of being written.
    pub(super) names_wait: bool,
    records: Vec<Replacement>,
    rows_come: Vec<(Space, Box<[u8]>)>,
    rows_gone: Vec<(Space, Box<[u8]>)>,
    /// When the first of what comes expires.
    expires: Option<Hlc>,
    /// The size of the records that are written, and of those that they replace.
    written_bytes: usize,
    replaced_bytes: usize,
}

impl<'a> Section<'a> {
    pub(super) fn with_room(keys: usize) -> Section<'a> {
        Section { changes: Vec::with_capacity(keys), records: Vec::with_capacity(keys), ..Section::default() }
    }

    /// Adds that a key's record is replaced, or removed.
    pub(super) fn replace(
        &mut self,
        (key, token, at): (&'a Key, u64, &[u8]),
        was: Was,
        next: Next<'_>,
        purged: &Purged,
    ) {
        let times = next.as_ref().map_or(Times::default(), |(entry, ..)| Times::of(entry));
        let is = next.as_ref().map_or(Standing::Absent, |(_, digest, record)| {
            Standing::of(*digest, times.leaves, at, record.len(), purged)
        });
        for (space, before, now) in times.beside(was.times) {
            if before != now {
                if space == Space::Expiry {
                    self.expires = self.expires.into_iter().chain(now).min();
                }
                self.rows_come.extend(now.map(|time| (space, row(time, at))));
                self.rows_gone.extend(before.map(|time| (space, row(time, at))));
            }
        }
        let values = next.as_ref().map_or(0, |(entry, ..)| values(entry));
        let values_changed_by = (values != was.values).then_some(self.writes());
        let (digest, record) = next.map(|(_, digest, record)| (digest, record)).unzip();
        let step = checksum::term(digest).wrapping_sub(checksum::term(was.digest));
        self.written_bytes += record.as_ref().map_or(0, |record| at.len() + record.len());
        self.replaced_bytes += was.bytes;
        self.records.push(Replacement { at: at.into(), record, step });
        self.changes.push(Change { key, token, was: was.standing, is, values_changed_by });
    }

    /// Adds that a row of an index, which no record goes with, is removed.
    pub(super) fn remove_row(&mut self, space: Space, row: Box<[u8]>) {
        self.rows_gone.push((space, row));
    }

    /// How many records are written.
    pub(super) fn writes(&self) -> u64 {
        self.records.len() as u64
    }

    /// The keys that begin to be live, or those that cease to.
    fn names(&self, live: bool) -> impl Iterator<Item = &'a [u8]> {
        let turns = move |change: &&Change<'_>| change.is.is_live() == live && change.was.is_live() != live;
        self.changes.iter().filter(turns).map(|change| change.key.as_bytes())
    }

    /// The writes, in the order that makes any prefix harmless: see [`Store`]. Names ascend, and so do records if
    /// they were added so.
    fn batch(&mut self, checksum: Option<&mut Checksum>) -> Batch {
        let mut come: Vec<_> = if self.names_wait { Vec::new() } else { self.names(true).collect() };
        let mut gone: Vec<_> = self.names(false).collect();
        come.sort_unstable();
        gone.sort_unstable();
        self.rows_come.sort_unstable();
        self.rows_gone.sort_unstable();
        let rows = self.rows_come.len() + self.rows_gone.len();
        let writes = come.len() + self.records.len() + gone.len() + rows;
        let mut batch = Batch::with_room(writes + 1);
        if let Some(checksum) = checksum.filter(|_| writes > 0) {
            checksum.announce(&mut batch, self.records.iter().map(|record| record.step));
        }
        for name in come {
            batch.put(Space::Names, name, Bytes::new());
        }
        for (space, row) in self.rows_come.drain(..) {
            batch.put(space, row, Bytes::new());
        }
        for Replacement { at, record, .. } in self.records.drain(..) {
            match record {
                Some(record) => batch.put(Space::Entries, at, record),
                None => batch.remove(Space::Entries, at),
            };
        }
        for (space, row) in self.rows_gone.drain(..) {
            batch.remove(space, row);
        }
        for name in gone {
            batch.remove(Space::Names, name);
        }
        batch
    }
}

impl Store {
    /// Hands writes to the engine. If that fails, the store stops. An engine on disk tells of a failure with a later write or flush.
    pub(super) fn apply(&self, batch: &Batch) -> Result<(), StoreError> {
        self.engine.apply(batch).map_err(|error| self.stop(&format!("a write failed: {error}")))
    }

    /// Applies the writes of a section, if there are any, and moves everything along with them: the last number.
    pub(super) fn commit(&self, state: &mut State, mut section: Section<'_>) -> Result<Seq, StoreError> {
        let writes = section.writes();
        let batch = section.batch(state.checksum.as_mut());
        if section.names_wait {
            self.waiting_names.add(section.names(true));
        }
        if !batch.is_empty() {
            self.apply(&batch)?;
        }
        self.waiting_names.remove(section.names(false));
        self.turnover.add(section.written_bytes as u64, section.replaced_bytes as u64);
        for change in &section.changes {
            let (before, after) = (change.was.in_tree(), change.is.in_tree());
            self.versions.wrote(change.token);
            state.tree.update(change.token, before, after);
            state.tally.leave(change.was);
            state.tally.enter(change.is);
            for view in state.views.values_mut() {
                view.record_change(change.token, change.key.as_bytes(), before, after);
            }
        }
        let seq = match writes {
            0 => self.counted(),
            // A bulk load: its sender has it on disk, and a flush follows the last name. One in between would put its number into fjall's
            // tables. Without it they do not overlap, and fjall keeps them as they are instead of merging them again and again.
            _ if section.names_wait && self.has_waiting_names() => self.count_quietly(writes),
            _ => self.count(writes),
        };
        self.tell_changes(&section, writes, seq);
        section.expires.into_iter().for_each(|at| self.expiring.comes(at));
        // A step that fails stops the store. What was written is written: whoever waits for it is told so there.
        let _ = self.grow(state, store::entries_a_section(section.changes.len()));
        Ok(seq)
    }
}

/// How many entries stand how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) keys: u64,
    pub(super) waiting: Waiting,
}

impl Tally {
    pub(super) fn enter(&mut self, standing: Standing) {
        self.add(standing, u64::wrapping_add);
    }

    fn leave(&mut self, standing: Standing) {
        self.add(standing, u64::wrapping_sub);
    }

    pub(super) fn add_all(&mut self, other: &Tally) {
        self.keys += other.keys;
        self.waiting.tombstones += other.waiting.tombstones;
        self.waiting.tombstone_bytes += other.waiting.tombstone_bytes;
        self.waiting.purged += other.waiting.purged;
        self.waiting.purged_bytes += other.waiting.purged_bytes;
    }

    pub(super) fn counts(&self) -> Counts {
        Counts { keys: self.keys, tombstones: self.waiting.tombstones }
    }

    fn add(&mut self, standing: Standing, by: fn(u64, u64) -> u64) {
        let waiting = &mut self.waiting;
        match standing {
            Standing::Absent => {}
            Standing::Live { .. } => self.keys = by(self.keys, 1),
            Standing::Tombstone { bytes, .. } => {
                waiting.tombstones = by(waiting.tombstones, 1);
                waiting.tombstone_bytes = by(waiting.tombstone_bytes, bytes);
            }
            Standing::Purged { bytes } => {
                waiting.purged = by(waiting.purged, 1);
                waiting.purged_bytes = by(waiting.purged_bytes, bytes);
            }
        }
    }
}

// Two indexes by time: what expires when, and which tombstones the watermark has yet to pass. A row is a time and an
// engine key, and nothing else.
//
// Rows come before the record that they go with, and go after it: whatever a crash leaves, no row is missing. A row
// without its record is harmless, for whoever follows a row looks at the record.
//
// An entry has one row in the index of expiries, for what of it expires next. When that sibling leaves, the entry is written
// again, and its next row with it.

/// The spaces that are indexes.
const INDEXES: [Space; 2] = [Space::Expiry, Space::Tombstones];
/// Rows put right in one batch of the engine.
const ROWS_A_BATCH: usize = 4096;

/// The times under which an entry stands in the indexes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Times {
    /// When something of it expires next.
    pub(super) expiry: Option<Hlc>,
    /// Of a tombstone, the newest dot that it has seen: it leaves the tree when the watermark gets there.
    pub(super) leaves: Option<Hlc>,
}

impl Times {
    pub(super) fn of(entry: &Entry) -> Times {
        Times { expiry: entry.next_expiry().time(), leaves: leaves_at(entry) }
    }

    /// For each index, the time under which the entry stood before and under which it stands now.
    pub(super) fn beside(self, before: Times) -> [(Space, Option<Hlc>, Option<Hlc>); 2] {
        [(Space::Expiry, before.expiry, self.expiry), (Space::Tombstones, before.leaves, self.leaves)]
    }

    fn in_index(self, space: Space) -> Option<Hlc> {
        if space == Space::Expiry { self.expiry } else { self.leaves }
    }

    /// What these rows add to the fingerprint of the indexes.
    pub(super) fn add_to(self, print: &mut Fingerprint, token: u64) {
        for space in INDEXES {
            if let Some(time) = self.in_index(space) {
                print.add(mixed(space, time, token));
            }
        }
    }
}

/// A row of an index.
pub(super) fn row(time: Hlc, at: &[u8]) -> Box<[u8]> {
    [&time.as_u64().to_be_bytes()[..], at].concat().into()
}

/// The time and the engine key in a row.
pub(super) fn read_row(row: &[u8]) -> Option<(Hlc, &[u8])> {
    let (time, at) = row.split_first_chunk::<8>()?;
    Some((Hlc::from_u64(u64::from_be_bytes(*time)), at))
}

/// So that rows that have exchanged their times are told from those that should be there. (Steele, Lea, Flood, "Fast
/// splittable pseudorandom number generators", 2014: its finalizer.)
fn mixed(space: Space, time: Hlc, token: u64) -> u64 {
    let spread = |x: u64| {
        let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    spread(spread(time.as_u64() ^ (space.index() as u64) << 60) ^ token)
}

/// The first rows of an index from a place on, up to a time and with it, at most so many.
pub(super) fn rows(
    engine: &dyn Engine,
    space: Space,
    from: Bound<&[u8]>,
    upto: Hlc,
    limit: usize,
) -> Result<Vec<Box<[u8]>>, EngineError> {
    let mut rows: Vec<Box<[u8]>> = Vec::with_capacity(limit.min(64));
    let end = upto.next().map(|next| next.as_u64().to_be_bytes());
    let to = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
    engine.range(space, from, to, Part::First(0), &mut |row, _| {
        rows.push(row.into());
        if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(rows)
}

/// The fingerprint of all rows that are there.
pub(super) fn fingerprint(engine: &dyn Engine) -> Result<Fingerprint, EngineError> {
    let mut print = Fingerprint::default();
    for space in INDEXES {
        engine.range(space, Bound::Unbounded, Bound::Unbounded, Part::First(0), &mut |row, _| {
            let known = read_row(row).and_then(|(time, at)| Some((time, read_entry_key(at)?.0)));
            // What is no row goes with no record either: it makes the sums differ.
            print.add(known.map_or(0, |(time, token)| mixed(space, time, token)));
            ControlFlow::Continue(())
        })?;
    }
    Ok(print)
}

/// Removes rows that go with no record, and adds those that are missing: how many of each.
pub(super) fn put_right(engine: &dyn Engine, digest_key: &DigestKey) -> Result<(u64, u64), EngineError> {
    let mut stale = Batches::new(engine);
    for space in INDEXES {
        for_each_key(engine, space, &mut |row| {
            let wanted = match read_row(row) {
                Some((time, at)) => times_at(engine, at, digest_key)?.in_index(space) == Some(time),
                None => false,
            };
            if wanted { Ok(()) } else { stale.remove(space, row) }
        })?;
    }
    let removed = stale.end()?;
    let mut missing = Batches::new(engine);
    for_each_key(engine, Space::Entries, &mut |at| {
        let times = times_at(engine, at, digest_key)?;
        for space in INDEXES {
            let Some(row) = times.in_index(space).map(|time| row(time, at)) else { continue };
            if engine.get(space, &row)?.is_none() {
                missing.put(space, &row)?;
            }
        }
        Ok(())
    })?;
    Ok((removed, missing.end()?))
}

/// Rows of names and indexes, written in batches of bounded size.
pub(super) struct Batches<'a> {
    engine: &'a dyn Engine,
    batch: Batch,
    written: u64,
}

impl<'a> Batches<'a> {
    pub(super) fn new(engine: &'a dyn Engine) -> Batches<'a> {
        Batches { engine, batch: Batch::new(), written: 0 }
    }

    pub(super) fn put(&mut self, space: Space, row: &[u8]) -> Result<(), EngineError> {
        self.batch.put(space, row, Bytes::new());
        self.apply_from(ROWS_A_BATCH)
    }

    pub(super) fn remove(&mut self, space: Space, row: &[u8]) -> Result<(), EngineError> {
        self.batch.remove(space, row);
        self.apply_from(ROWS_A_BATCH)
    }

    /// Writes the rest, and says how many rows there were in all.
    pub(super) fn end(mut self) -> Result<u64, EngineError> {
        self.apply_from(1)?;
        Ok(self.written)
    }

    fn apply_from(&mut self, rows: usize) -> Result<(), EngineError> {
        if self.batch.writes().len() >= rows {
            let batch = std::mem::take(&mut self.batch);
            self.engine.apply(&batch)?;
            self.written += batch.writes().len() as u64;
        }
        Ok(())
    }
}

/// The times of the record under an engine key; none of one that is not there or damaged.
fn times_at(engine: &dyn Engine, at: &[u8], digest_key: &DigestKey) -> Result<Times, EngineError> {
    let Some(record) = engine.get(Space::Entries, at)? else { return Ok(Times::default()) };
    let read = read_scanned_key(at).and_then(|(_, key)| read(&key, &record, digest_key));
    Ok(read.map_or(Times::default(), |(_, entry)| Times::of(&entry)))
}
