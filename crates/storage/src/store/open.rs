//! Opening: the tree is built from what is really there, and every record is verified unless the last stop was clean.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, thread};

use merkle::{RangeDigest, Tree};
use model::{DigestKey, Entry, Hlc, KEY_BYTES_MAX, Key};

use super::change::{self, Standing, Times};
use super::damage::{DAMAGED_TAKEN_OUT_MAX, Loss, SetAside, take_out};
use super::{
    Marks, Purged, Seq, SharedMarks, State, Store, StoreError, Tally, Versions, Waiting, names, record,
};
use crate::checksum::{self, Checksum};
use crate::engine::{Batch, Engine, EngineError, Part, Space};

/// At most so many damaged records are named; all are counted.
pub const CORRUPT_LISTED_MAX: usize = 100;
/// The part of the token space that is counted first to size the tree: 1 in 256.
const SAMPLE_LAST_TOKEN: u64 = u64::MAX >> 8;
/// Entries that leave in one call while opening.
const ENTRIES_A_CALL: usize = 1024;
/// "Nearly all" records are at least this many percent of them.
const NEARLY_ALL_PERCENT: u64 = 90;
/// Damage can hit nearly all records of a store that has fewer than this.
const FEW_RECORDS: u64 = 16;
/// The note that identifies the digest key which the store was last opened with.
const IDENTITY_AT: &[u8] = b"identity";

/// What opening a store found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Sound records read.
    pub entries: u64,
    /// Whether each record was proven by its digest, and names and indexes were compared with the entries. Otherwise
    /// the last stop was clean, and the digests were found to add up to what was there then.
    pub verified: bool,
    /// The first damaged records. If there are any that were not taken out, the store takes no writes.
    pub corrupt: Vec<CorruptRecord>,
    /// How many damaged records were met, named or not. Where the engine cannot read on, what lies
    /// behind is one of them.
    pub corrupt_count: u64,
    /// How many of them were set aside and removed, by [`Store::open_healing`]: all or none.
    pub taken_out: u64,
    /// Whether nearly all records are well formed but fail their digest, which means that the digest key is not this store's. The
    /// store takes no writes, and nothing was taken out.
    pub wrong_identity: bool,
    /// Whether records are gone without a trace, or older ones are back in their place.
    pub gap: Option<Gap>,
    /// Where the engine could not read on.
    pub unreadable: Option<Unreadable>,
    /// Names that a crash had left without a live key: removed.
    pub names_removed: u64,
    /// Live keys whose name had still waited in memory, or was lost: given one.
    pub names_added: u64,
    /// Rows of indexes that a crash had left without an entry: removed.
    pub rows_removed: u64,
    /// Entries' rows that were not in their index: added. Never happens by a crash; something was lost.
    pub rows_added: u64,
}

/// Each record is sound, but together they are not what the store held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gap {
    /// The store takes no writes.
    Found,
    /// [`Store::open_healing`] has told of the loss, and the store goes on with what is there.
    Reported,
}

/// An engine that cannot read all that it holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    /// What it said.
    pub why: String,
    /// Whether what is on disk is at fault: another try would end the same.
    pub is_damage: bool,
}

/// A record that is not what was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptRecord {
    /// The key, if it can be told; otherwise where the record stands, in hexadecimal.
    pub at: String,
    /// What is wrong with it.
    pub why: String,
}

impl fmt::Display for CorruptRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.at, self.why)
    }
}

/// How many numbers, tokens of keys for one, and their sum: equal for equal sets, whatever their order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    count: u64,
    sum: u128,
}

impl Store {
    /// Opens the store in an engine: reads every record and builds the tree. `progress` is called now and then with
    /// the number of entries read so far.
    ///
    /// After a clean stop (see [`Store::note_clean_stop`]) only the digests are read, and must add up to what the
    /// store held then; so must the names, where the engine may leave gaps. Otherwise each record is verified, their sum is compared with the checksum, and names and indexes
    /// with the entries.
    ///
    /// `marks` are those that the node has on its disk. The store is opened as [`Store::advance`] would leave it:
    /// what has expired has left, and tombstones that the watermark has passed are in the engine only.
    ///
    /// Damaged or missing records do not make this fail. They are in [`Store::opened`], and the store then takes no
    /// writes and says why: what it lacks must come from other members first.
    ///
    /// # Errors
    /// When the names of live keys had to be put right and could not be, or what was read cannot be made
    /// durable.
    pub fn open(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        marks: Marks,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Store, StoreError> {
        Self::open_with(engine, digest_key, marks, progress, None)
    }

    /// Opens the store as [`Store::open`] does, without damaged records: each is handed to `set_aside` and removed, and
    /// the store then takes writes. What it lacks must come from other members, and a new incarnation must begin before its
    /// first write. More than [`DAMAGED_TAKEN_OUT_MAX`] of them, and what the engine cannot read, stay where they are.
    ///
    /// # Errors
    /// As [`Store::open`]; or `set_aside` failed, or the engine did, with the rest of them still there.
    pub fn open_healing(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        marks: Marks,
        progress: &mut dyn FnMut(u64),
        set_aside: SetAside<'_>,
    ) -> Result<Store, StoreError> {
        Self::open_with(engine, digest_key, marks, progress, Some(set_aside))
    }

    fn open_with(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        marks: Marks,
        progress: &mut dyn FnMut(u64),
        set_aside: Option<SetAside<'_>>,
    ) -> Result<Store, StoreError> {
        let (mut pass, purged) = read_through(&*engine, &digest_key, marks, progress);
        progress(pass.report.entries);
        pass.report.wrong_identity = pass.has_wrong_identity(&*engine, &digest_key);
        if let Some(set_aside) = set_aside.filter(|_| !pass.report.wrong_identity) {
            pass.take_out(&*engine, set_aside)?;
        }
        let mut checksum = Checksum::of(&*engine, pass.sum);
        let damaged = pass.report.damage();
        if damaged.is_none() {
            if pass.report.verified {
                pass.put_names_right(&*engine, &digest_key)?;
                pass.put_indexes_right(&*engine, &digest_key)?;
            }
            renew_notes(&*engine, &digest_key, checksum.as_mut())?;
        }
        let Pass { tree, tally, report, .. } = pass;
        tracing::info!(entries = report.entries, verified = report.verified, "the store is open");
        let store = Store {
            engine,
            digest_key,
            versions: Versions::new(),
            state: Mutex::new(State {
                tree,
                tally,
                checksum,
                purged,
                views: Default::default(),
                views_made: 0,
                closed: false,
            }),
            written: AtomicU64::new(0),
            durable: AtomicU64::new(0),
            rest: Default::default(),
            flushing: Mutex::new(()),
            flushes: Default::default(),
            stopping: Default::default(),
            marks: SharedMarks::new(marks),
            waiting_names: Default::default(),
            expiring: Default::default(),
            changes: Default::default(),
            turnover: Default::default(),
            peer_budget: Default::default(),
            report,
        };
        match damaged {
            Some(reason) if store.report.unreadable.is_some() => drop(store.stop(&reason)),
            Some(reason) => drop(store.stop_for_damage(&reason)),
            None => store.begin(marks)?,
        }
        Ok(store)
    }

    /// Does what the marks ask for, and flushes: what a killed process had written may be in the system's memory
    /// only, and from here on it is shown.
    fn begin(&self, marks: Marks) -> Result<(), StoreError> {
        while !self.advance(marks, ENTRIES_A_CALL)?.done {}
        self.make_durable(Seq(0))?;
        self.written.store(0, Ordering::SeqCst);
        self.rest.due.store(0, Ordering::SeqCst);
        self.changes.clear();
        Ok(())
    }
}

/// Every entry in an engine, tombstones too, each verified, in token order: for tools and checkers. Opens no store and
/// writes nothing.
///
/// # Errors
/// The engine cannot be read, or a record is damaged.
pub fn read_all(engine: &dyn Engine, digest_key: &DigestKey) -> Result<Vec<(Key, Entry)>, StoreError> {
    let mut rows = Vec::new();
    let mut wrong = None;
    engine.range(Space::Entries, Bound::Unbounded, Bound::Unbounded, Part::Whole, &mut |at, value| {
        let row = record::read_scanned_key(at).and_then(|(_, key)| {
            let (_, entry) = record::read(&key, value, digest_key)?;
            Ok((key, entry))
        });
        match row {
            Ok(row) => rows.push(row),
            Err(why) => wrong = Some(EngineError::Damaged { doing: "reading every entry", why }),
        }
        if wrong.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    wrong.map_or(Ok(rows), |error| Err(error.into()))
}

/// Tokens are spread evenly, so a small part of them tells how many there are. An error here only costs growth.
fn estimate_entries(engine: &dyn Engine) -> u64 {
    let mut room = [0; 8];
    let to = record::past_token(SAMPLE_LAST_TOKEN, &mut room);
    let mut seen = 0_u64;
    let mut visit = |_: &[u8], _: &[u8]| {
        seen += 1;
        ControlFlow::Continue(())
    };
    // Whatever cannot be read is met again, and reported, in the pass over all entries.
    let _sample = engine.range(Space::Entries, Bound::Unbounded, to, Part::First(0), &mut visit);
    seen.saturating_mul(256)
}

/// Reads all records, and notes whether they are those that the store had. Gives, too, how far tombstones have left the tree.
///
/// The quick way needs a note of a clean stop. Its tombstones had left no further than the watermark, unless somebody has put an older
/// one back.
fn read_through(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    marks: Marks,
    progress: &mut dyn FnMut(u64),
) -> (Pass, Purged) {
    let mut as_noted = true;
    if let Some(note) = Note::read(engine, digest_key) {
        let tree = Tree::with_capacity(note.root.count);
        let pass = scan(engine, digest_key, Look::Digests, (tree, &note.purged), progress);
        as_noted = pass.tree.root() == note.root && pass.report.corrupt_count == 0;
        let has_names = !engine.may_leave_gaps() || pass.found.names == pass.wanted.names;
        if as_noted && has_names && note.purged.time <= marks.watermark {
            return (Pass { tally: note.tally, ..pass }, note.purged);
        }
        tracing::warn!("the store is not as its last clean stop left it: each record is verified");
    }
    let (tree, purged) = (Tree::with_capacity(estimate_entries(engine)), Purged::whole(marks.watermark));
    let mut pass = scan(engine, digest_key, Look::Verify, (tree, &purged), progress);
    // Damaged records are a loss already, and explain any sum.
    if pass.report.corrupt_count == 0 {
        match checksum::allows(engine, pass.sum) {
            Ok(true) if as_noted => {}
            Ok(_) => pass.report.gap = Some(Gap::Found),
            Err(error) => pass.report.cannot_read(&[], &error),
        }
    }
    (pass, purged)
}

/// The contents of the note at [`IDENTITY_AT`].
fn identity(digest_key: &DigestKey) -> Vec<u8> {
    blake3::keyed_hash(&digest_key.0, b"mangrove store identity").as_bytes().to_vec()
}

fn has_identity(engine: &dyn Engine, digest_key: &DigestKey) -> Result<bool, EngineError> {
    Ok(engine.get(Space::Notes, IDENTITY_AT)?.is_some_and(|note| note == identity(digest_key)))
}

impl Pass {
    /// See [`OpenReport::wrong_identity`]. In a store with few records, the identity note can prove that the key is right.
    fn has_wrong_identity(&self, engine: &dyn Engine, digest_key: &DigestKey) -> bool {
        let mismatches = self.corrupt.iter().filter(|(_, why)| why == record::DIGEST_MISMATCH).count() as u64;
        let records = self.report.entries + self.corrupt.len() as u64;
        let nearly_all = mismatches > 0 && mismatches * 100 >= records * NEARLY_ALL_PERCENT;
        nearly_all && (records >= FEW_RECORDS || !has_identity(engine, digest_key).unwrap_or(false))
    }

    /// Takes damaged records out of the engine, if they are all there is and not too many. The tree has none of them;
    /// names and rows that go with them are put right like those that a crash leaves.
    fn take_out(&mut self, engine: &dyn Engine, set_aside: SetAside<'_>) -> Result<(), StoreError> {
        let damaged = std::mem::take(&mut self.corrupt);
        if self.report.unreadable.is_some() || damaged.len() > DAMAGED_TAKEN_OUT_MAX {
            return Ok(());
        }
        if self.report.gap.is_some() {
            set_aside(Loss::Gap).map_err(StoreError::NotSetAside)?;
            self.report.gap = Some(Gap::Reported);
        }
        take_out(engine, &damaged, set_aside)?;
        self.report.taken_out = damaged.len() as u64;
        Ok(())
    }

    /// A crash leaves names of keys that are not live, and takes those that waited. Names are put right only when their
    /// number or the sum of their tokens shows that they are not those of the live keys.
    fn put_names_right(&mut self, engine: &dyn Engine, digest_key: &DigestKey) -> Result<(), StoreError> {
        if self.found.names == self.wanted.names {
            return Ok(());
        }
        (self.report.names_removed, self.report.names_added) =
            names::put_right(engine, digest_key, self.report.entries)?;
        tracing::warn!(
            removed = self.report.names_removed,
            added = self.report.names_added,
            "names were put right"
        );
        Ok(())
    }

    /// The same of indexes: a crash leaves rows that go with no entry, at worst.
    fn put_indexes_right(&mut self, engine: &dyn Engine, digest_key: &DigestKey) -> Result<(), StoreError> {
        if self.found.rows == self.wanted.rows {
            return Ok(());
        }
        let (removed, added) = change::put_right(engine, digest_key)?;
        (self.report.rows_removed, self.report.rows_added) = (removed, added);
        tracing::warn!(removed, added, "the indexes by time were put right");
        Ok(())
    }
}

/// Calls `visit` for each key of a space, a few hundred at a time and outside the engine's scan, so that
/// it may call the engine.
pub(super) fn for_each_key(
    engine: &dyn Engine,
    space: Space,
    visit: &mut dyn FnMut(&[u8]) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    const KEYS_A_READ: usize = 512;
    let mut from: Bound<Box<[u8]>> = Bound::Unbounded;
    loop {
        let mut keys: Vec<Box<[u8]>> = Vec::with_capacity(KEYS_A_READ);
        engine.range(
            space,
            from.as_ref().map(|key| &**key),
            Bound::Unbounded,
            Part::First(0),
            &mut |key, _| {
                keys.push(key.into());
                if keys.len() < KEYS_A_READ { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        )?;
        for key in &keys {
            visit(key)?;
        }
        match keys.pop() {
            Some(last) => from = Bound::Excluded(last),
            None => return Ok(()),
        }
    }
}

impl Fingerprint {
    pub(super) fn add(&mut self, number: u64) {
        self.count += 1;
        self.sum += u128::from(number);
    }

    pub(super) fn add_all(&mut self, others: &Fingerprint) {
        self.count += others.count;
        self.sum += others.sum;
    }
}

impl OpenReport {
    /// Whether every loss was dealt with, if there was one: the store could take writes.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.taken_out == self.corrupt_count && self.gap != Some(Gap::Found)
    }

    /// What keeps the store from taking writes.
    fn damage(&self) -> Option<String> {
        if self.gap == Some(Gap::Found) {
            return Some(Loss::GAP.to_owned());
        }
        let first = self.corrupt.first().filter(|_| !self.is_sound())?;
        Some(match self.corrupt_count {
            1 => format!("a record is damaged: {first}"),
            n => format!("{n} records are damaged, the first is {first}"),
        })
    }

    pub(super) fn cannot_read(&mut self, behind: &[u8], error: &EngineError) {
        self.unreadable = Some(Unreadable { why: error.to_string(), is_damage: error.is_damage() });
        self.add(behind, format!("nothing behind this record can be read: {error}"));
    }

    pub(super) fn add(&mut self, at: &[u8], why: String) {
        self.corrupt_count += 1;
        if self.corrupt.len() < CORRUPT_LISTED_MAX {
            let at = match record::read_scanned_key(at) {
                Ok((_, key)) => key.to_string(),
                Err(_) => model::hex::hex(at),
            };
            self.corrupt.push(CorruptRecord { at, why });
        }
    }
}

// What a store leaves behind at a clean stop: what it held, so that the next opening need not verify every record.
//
// The tree is never saved. It is built from the digests of all records that are there, and the note is believed only
// if they add up to what it says, which a record lost, added or exchanged would not. It is gone from the engine,
// durably, before the store that was opened by it takes a write.

/// Where it lies.
const AT: &[u8] = b"clean stop";
const FORM: &[u8; 8] = b"MGVSTOP2";
/// The longest engine key.
const AT_BYTES_MAX: usize = 8 + KEY_BYTES_MAX;

/// What a store held at a clean stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Note {
    pub(super) root: RangeDigest,
    pub(super) tally: Tally,
    /// How far tombstones had left the tree.
    pub(super) purged: Purged,
}

impl Note {
    /// The note in an engine. One that cannot be read, or was not written by a store with this key, is none.
    pub(super) fn read(engine: &dyn Engine, digest_key: &DigestKey) -> Option<Note> {
        let bytes = engine.get(Space::Notes, AT).ok()??;
        let note = parse(&bytes)?;
        (note.form(digest_key) == *bytes).then_some(note)
    }

    /// Form (8); keys, tombstones and their bytes, purged tombstones and theirs, entries in the tree (8 each); sum
    /// (16); of the place the time (8), whether it is within that time (1) and if so the engine key (to the end), all
    /// big endian; BLAKE3 keyed with the digest key over that (32).
    fn form(&self, digest_key: &DigestKey) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        out.extend_from_slice(FORM);
        let Waiting { tombstones, tombstone_bytes, purged, purged_bytes } = self.tally.waiting;
        let numbers = [self.tally.keys, tombstones, tombstone_bytes, purged, purged_bytes, self.root.count];
        numbers.iter().for_each(|number| out.extend_from_slice(&number.to_be_bytes()));
        out.extend_from_slice(&self.root.sum.to_be_bytes());
        out.extend_from_slice(&self.purged.time.as_u64().to_be_bytes());
        out.push(u8::from(self.purged.at.is_some()));
        out.extend_from_slice(self.purged.at.as_deref().unwrap_or(&[]));
        let check = blake3::keyed_hash(&digest_key.0, &out);
        out.extend_from_slice(check.as_bytes());
        out
    }
}

fn parse(bytes: &[u8]) -> Option<Note> {
    let mut rest = bytes.strip_prefix(FORM)?;
    let mut number = || {
        let (number, behind) = rest.split_first_chunk::<8>()?;
        rest = behind;
        Some(u64::from_be_bytes(*number))
    };
    let keys = number()?;
    let waiting = Waiting {
        tombstones: number()?,
        tombstone_bytes: number()?,
        purged: number()?,
        purged_bytes: number()?,
    };
    let count = number()?;
    let sum = u128::from(number()?) << 64 | u128::from(number()?);
    let time = Hlc::from_u64(number()?);
    let (place, _check) = rest.split_last_chunk::<32>()?;
    let at = match place.split_first()? {
        (0, []) => None,
        (1, at) if at.len() <= AT_BYTES_MAX => Some(at.into()),
        _ => return None,
    };
    let root = RangeDigest { count, sum };
    let note = Note { root, tally: Tally { keys, waiting }, purged: Purged { time, at } };
    (keys.checked_add(waiting.tombstones) == Some(count)).then_some(note)
}

/// Replaces what the last run has noted by the checksum of this one; durable with the next flush.
fn renew_notes(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    checksum: Option<&mut Checksum>,
) -> Result<(), EngineError> {
    let mut batch = Batch::new();
    match checksum {
        Some(checksum) => checksum.announce(&mut batch, std::iter::empty()),
        // It may have come along from another engine.
        None => checksum::remove(engine, &mut batch)?,
    }
    if engine.get(Space::Notes, AT)?.is_some() {
        batch.remove(Space::Notes, AT);
    }
    if !has_identity(engine, digest_key)? {
        batch.put(Space::Notes, IDENTITY_AT, identity(digest_key));
    }
    if batch.is_empty() { Ok(()) } else { engine.apply(&batch) }
}

impl Store {
    /// For the end of a node's run: makes all durable and notes what the store holds, so that the next opening
    /// reads digests only instead of verifying every record. From here on nothing is written ([`StoreError::Closed`]): of
    /// a write behind the note a crash could leave a name alone, which digests do not show.
    ///
    /// # Errors
    /// When the store has stopped, is closed already, or cannot write: then the next opening verifies everything.
    pub fn note_clean_stop(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.flushing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.lock_to_write()?;
        state.closed = true;
        while self.has_waiting_names() {
            self.write_some_names(&mut state)?;
        }
        let note = Note { root: state.tree.root(), tally: state.tally, purged: state.purged.clone() };
        let mut batch = Batch::new();
        batch.put(Space::Notes, AT, note.form(&self.digest_key));
        checksum::remove(&*self.engine, &mut batch)?;
        self.apply(&batch)?;
        let written = self.counted();
        drop(state);
        self.make_durable(written)
    }
}

// One pass over all entries, names and indexes, by several threads where that is faster: what opening a store is about.

/// The token space is read in so many slices, by whichever thread is free.
const SLICES: usize = 256;
/// More threads than that do not help: one takes in what the others read.
const THREADS_MAX: usize = 8;
/// Entries that are handed over, and told as progress, at a time.
const ENTRIES_A_CHUNK: usize = 1024;
/// Chunks that may wait to be taken in.
const CHUNKS_WAITING_MAX: usize = 16;

/// How closely records are looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Look {
    /// Each is read whole and proven by its digest; names and indexes are added up, too.
    Verify,
    /// Their digests are read and added up. So are the names, if the engine may have left a gap among them.
    Digests,
}

/// What one pass over the entries gives.
pub(super) struct Pass {
    pub(super) tree: Tree,
    /// The checksum of all sound records.
    pub(super) sum: u64,
    /// Zero after [`Look::Digests`], and so are the fingerprints of indexes.
    pub(super) tally: Tally,
    pub(super) report: OpenReport,
    /// Where damaged records stand, and what is wrong with each, in the order of the engine's keys.
    pub(super) corrupt: Vec<(Box<[u8]>, String)>,
    /// What there should be.
    pub(super) wanted: Prints,
    /// What there is.
    pub(super) found: Prints,
}

/// What goes with the records.
#[derive(Debug, Default)]
pub(crate) struct Prints {
    /// Of the live keys' tokens.
    pub(super) names: Fingerprint,
    /// Of the rows of indexes.
    pub(super) rows: Fingerprint,
}

/// What a thread has read of a slice.
#[derive(Default)]
struct Chunk {
    /// Sound records.
    records: u64,
    sum: u64,
    /// Of those that are in the tree.
    digests: Vec<(u64, u128)>,
    tally: Tally,
    wanted: Prints,
    /// Where each damaged record stands, and what is wrong with it.
    corrupt: Vec<(Box<[u8]>, String)>,
}

enum Told {
    Entries(Chunk),
    Found(Prints),
    /// Behind this place nothing can be read.
    Unreadable(Box<[u8]>, EngineError),
}

/// Where what was read goes; an error where nobody listens any more.
type Tell<'a> = &'a mut dyn FnMut(Told) -> Result<(), ()>;

struct Reader<'a> {
    engine: &'a dyn Engine,
    digest_key: &'a DigestKey,
    look: Look,
    purged: &'a Purged,
    next_slice: AtomicUsize,
    stopped: AtomicBool,
}

/// Reads everything into `tree`, which is empty, but tombstones behind `purged`. `progress` is called now and then with the number of entries.
pub(super) fn scan(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    look: Look,
    (tree, purged): (Tree, &Purged),
    progress: &mut dyn FnMut(u64),
) -> Pass {
    let report = OpenReport { verified: look == Look::Verify, ..OpenReport::default() };
    let (wanted, found) = (Prints::default(), Prints::default());
    let mut pass = Pass { tree, sum: 0, tally: Tally::default(), report, corrupt: Vec::new(), wanted, found };
    let (next_slice, stopped) = (AtomicUsize::new(0), AtomicBool::new(false));
    let reader = Reader { engine, digest_key, look, purged, next_slice, stopped };
    let mut unreadable = None;
    let mut hear = |told| match told {
        Told::Entries(chunk) => {
            pass.take(&chunk);
            pass.corrupt.extend(chunk.corrupt);
            progress(pass.report.entries);
        }
        Told::Found(found) => pass.found = found,
        Told::Unreadable(at, error) => {
            let first = unreadable.take().filter(|(known, _)| *known <= at);
            unreadable = Some(first.unwrap_or((at, error)));
        }
    };
    let processors = || thread::available_parallelism().map_or(1, usize::from);
    let readers = engine.readers_max().min(THREADS_MAX);
    match if readers > 1 { readers.min(processors()) } else { 1 } {
        0 | 1 => reader.run(true, &mut |told| {
            hear(told);
            Ok(())
        }),
        threads => thread::scope(|scope| {
            let (tell, told) = sync_channel(CHUNKS_WAITING_MAX);
            for number in 0..threads {
                let (reader, tell) = (&reader, tell.clone());
                scope.spawn(move || reader.run(number == 0, &mut |told| tell.send(told).map_err(drop)));
            }
            drop(tell);
            told.into_iter().for_each(hear);
        }),
    }
    pass.corrupt.sort();
    pass.corrupt.iter().for_each(|(at, why)| pass.report.add(at, why.clone()));
    if let Some((at, error)) = unreadable {
        pass.report.cannot_read(&at, &error);
    }
    pass
}

impl Pass {
    fn take(&mut self, chunk: &Chunk) {
        for (token, digest) in &chunk.digests {
            self.tree.update(*token, None, Some(*digest));
        }
        self.sum = self.sum.wrapping_add(chunk.sum);
        self.report.entries += chunk.records;
        self.tally.add_all(&chunk.tally);
        self.wanted.names.add_all(&chunk.wanted.names);
        self.wanted.rows.add_all(&chunk.wanted.rows);
    }
}

impl Reader<'_> {
    /// Ends when there is nothing left to read, or nobody listens.
    fn run(&self, prints_too: bool, tell: Tell<'_>) {
        let told = || self.prints().map_or_else(|error| Told::Unreadable(Box::default(), error), Told::Found);
        if prints_too && tell(told()).is_err() {
            return;
        }
        while !self.stopped.load(Ordering::Relaxed) {
            let slice = self.next_slice.fetch_add(1, Ordering::Relaxed);
            if slice >= SLICES || self.slice(slice as u8, tell).is_err() {
                return;
            }
        }
    }

    fn slice(&self, slice: u8, tell: Tell<'_>) -> Result<(), ()> {
        let (mut chunk, mut last, mut unheard) = (Chunk::default(), Vec::new(), false);
        let (first, next) = ([slice], slice.checked_add(1).map(|next| [next]));
        let from = if slice == 0 { Bound::Unbounded } else { Bound::Included(&first[..]) };
        let to = next.as_ref().map_or(Bound::Unbounded, |next| Bound::Excluded(&next[..]));
        let part = if self.look == Look::Verify { Part::Whole } else { Part::First(record::HEAD_BYTES) };
        let mut visit = |at: &[u8], value: &[u8]| {
            self.record(at, value, &mut chunk);
            last.clear();
            last.extend_from_slice(at);
            if chunk.records as usize + chunk.corrupt.len() >= ENTRIES_A_CHUNK {
                unheard = tell(Told::Entries(std::mem::take(&mut chunk))).is_err();
            }
            if unheard { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let scan = self.engine.range(Space::Entries, from, to, part, &mut visit);
        tell(Told::Entries(chunk))?;
        if let Err(error) = scan {
            self.stopped.store(true, Ordering::Relaxed);
            tell(Told::Unreadable(last.into(), error))?;
        }
        Ok(())
    }

    fn record(&self, at: &[u8], value: &[u8], chunk: &mut Chunk) {
        let read = match self.look {
            Look::Digests => record::read_entry_key(at).zip(record::read_head(value)).map_or_else(
                || Err("it is cut short".to_owned()),
                |((token, _), head)| {
                    Ok((token, head.digest, Standing::of(head.digest, head.leaves, at, 0, self.purged)))
                },
            ),
            Look::Verify => record::read_scanned_key(at).and_then(|(token, key)| {
                let (digest, entry) = record::read(&key, value, self.digest_key)?;
                let times = Times::of(&entry);
                times.add_to(&mut chunk.wanted.rows, token);
                let standing = Standing::of(digest, times.leaves, at, value.len(), self.purged);
                chunk.tally.enter(standing);
                Ok((token, digest, standing))
            }),
        };
        match read {
            Ok((token, digest, standing)) => {
                chunk.sum = chunk.sum.wrapping_add(checksum::term(Some(digest)));
                chunk.records += 1;
                if standing.is_live() {
                    chunk.wanted.names.add(token);
                }
                chunk.digests.extend(standing.in_tree().map(|digest| (token, digest)));
            }
            Err(why) => chunk.corrupt.push((at.into(), why)),
        }
    }

    fn prints(&self) -> Result<Prints, EngineError> {
        Ok(match self.look {
            Look::Verify => Prints { names: self.names()?, rows: change::fingerprint(self.engine)? },
            Look::Digests if self.engine.may_leave_gaps() => {
                Prints { names: self.names()?, ..Prints::default() }
            }
            Look::Digests => Prints::default(),
        })
    }

    fn names(&self) -> Result<Fingerprint, EngineError> {
        let mut named = Fingerprint::default();
        let mut visit = |name: &[u8], _: &[u8]| {
            // What is no key is no live key's name either: it makes the sums differ.
            named.add(Key::new(name.to_vec()).map_or(0, |key| key.token().0));
            ControlFlow::Continue(())
        };
        self.engine.range(Space::Names, Bound::Unbounded, Bound::Unbounded, Part::First(0), &mut visit)?;
        Ok(named)
    }
}
