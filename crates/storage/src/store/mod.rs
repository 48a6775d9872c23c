//! The store: entries, names, tree and counts, kept in step.
//!
//! | file | what it holds |
//! |---|---|
//! | `change` | what a write changes, and how tree, counts, views and indexes move along: the one critical section |
//! | `merge` | many entries in one critical section |
//! | `versions` | whether a record is still what was read before that section |
//! | `record` | how an entry lies in the engine |
//! | `damage` | looking for damaged records, stopping, and taking them out |
//! | `open` | opening, its pass over all records, and what a clean stop leaves for it |
//! | `views` | the store as of one instant |
//! | `bulk`, `list` | many entries at once, and live keys in order |
//! | `names` | names that wait in memory, and those that a crash has left wrong |
//! | `purge` | forgetting deletes and expired values |
//! | `budget` | how much other members may still store on a full disk |
//! | `reclaim` | when the engine compacts its files |

mod budget;
mod bulk;
mod change;
mod damage;
mod list;
mod merge;
mod names;
mod open;
mod purge;
mod reclaim;
mod record;
mod versions;
mod views;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

pub use bulk::{RangeRows, Stored};
use bytes::Bytes;
use change::{Section, Tally, Was};
pub use damage::Scrubbed;
pub use list::{LIST_BYTES_MAX, Listing, Page, Row};
pub use merge::MergedBatch;
use merkle::{RangeDigest, Tree, TreeSnapshot};
use model::{DigestKey, Entry, Hlc, Key};
pub use names::WAITING_NAMES_BYTES_MAX;
use names::WaitingNames;
pub use open::{CORRUPT_LISTED_MAX, CorruptRecord, Gap, OpenReport, Unreadable, read_all};
use reclaim::Turnover;
pub use reclaim::{DiskState, Reclaimer};
use thiserror::Error;
use versions::{Version, Versions};
pub use views::{FrozenRow, VIEW_CHANGES_MAX, VIEWS_MAX, View, ViewId};

use crate::changes::{Changes, SharedLog};
use crate::checksum::Checksum;
use crate::engine::{Engine, EngineError, FIRST_BYTES_CHEAP, Part, Space};
use crate::parts::INLINE_BYTES_MAX;
use crate::store::damage::Stopping;
pub use crate::store::damage::{DAMAGED_TAKEN_OUT_MAX, DamagedRecord, Loss, SetAside};
use crate::store::purge::Expiring;

/// The number of a write, store-wide, from 1 on; 0 stands for what was there on opening. A write is
/// durable once [`Store::durable`] is at or above its number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

/// How much the store holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Entries with at least one sibling, expired ones included.
    pub keys: u64,
    /// Entries without siblings that the watermark has not passed.
    pub tombstones: u64,
}

/// What an update came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Updated {
    /// The entry as it is stored now.
    pub entry: Entry,
    /// Once this is durable, so is everything that the answer rests on, whether or not it was changed.
    pub seq: Seq,
    /// Whether anything was written.
    pub changed: bool,
}

/// Entries and names in an engine, and the tree over them in memory.
///
/// One mutex is the critical section of every write: decide, hand the record to the engine, update the tree and every
/// open view. Reads of single keys do not take it, and a write reads a small record that it replaces before it does. Nothing is durable before a flush: see [`Seq`].
///
/// A write puts a live key's name and the rows of indexes before its entry, and removes those that it no longer needs
/// after the entry: whatever prefix of that survives a crash, none is missing. One too many is harmless. Only the names of a
/// large merge are written later, or made again by the next opening.
///
/// Tree, sketch and count are a function of the entries and of how far [`Store::advance`] has come, and of nothing
/// else: a tombstone whose context lies at or under the watermark is in the engine, but not in them.
pub struct Store {
    engine: Arc<dyn Engine>,
    digest_key: DigestKey,
    state: Mutex<State>,
    versions: Versions,
    written: AtomicU64,
    durable: AtomicU64,
    rest: Rest,
    /// Held while the engine flushes.
    flushing: Mutex<()>,
    flushes: Flushes,
    stopping: Stopping,
    marks: SharedMarks,
    changes: SharedLog,
    turnover: Turnover,
    peer_budget: budget::PeerBudget,
    expiring: Expiring,
    waiting_names: WaitingNames,
    report: OpenReport,
}

/// What changes with each write, in step.
struct State {
    tree: Tree,
    tally: Tally,
    checksum: Option<Checksum>,
    purged: Purged,
    views: BTreeMap<ViewId, TreeSnapshot>,
    views_made: u64,
    /// What is held has been noted for the next opening.
    closed: bool,
}

/// A record as it was read: no digest where there is none.
struct Held {
    digest: Option<u128>,
    entry: Entry,
    /// Of the record, in bytes.
    record_len: usize,
}

impl Store {
    /// The entry under a key, none if there is none. A tombstone is an entry. It may not be durable.
    ///
    /// # Errors
    /// When it cannot be told, which stops the store: see [`StoreError`].
    pub fn get(&self, key: &Key) -> Result<Option<Entry>, StoreError> {
        let held = self.read(key, &record::entry_key(key.token().0, key.as_bytes()))?;
        Ok(held.digest.map(|_| held.entry))
    }

    /// Reads a key's entry (blank if there is none), lets `decide` say what it becomes, and writes that.
    /// `Ok(None)` leaves it, a blank entry removes it from the store altogether. `decide` runs in the
    /// critical section: it must not call the store.
    ///
    /// # Errors
    /// What `decide` returned, or why the store could not; nothing was changed, unless the store says
    /// that it has stopped: then the write may or may not be there after a restart.
    pub fn update<E>(
        &self,
        key: &Key,
        decide: impl FnOnce(Entry) -> Result<Option<Entry>, E>,
    ) -> Result<Updated, UpdateError<E>> {
        self.refuse_if_stopped()?;
        let token = key.token().0;
        let at = record::entry_key(token, key.as_bytes());
        let before = (self.versions.of(token), self.read_small(key, &at)?);
        let mut state = self.lock_to_write()?;
        let held = self.held_now((key, token, &at), before)?;
        let was = Was::of(&held, &at, &state.purged);
        let unchanged = |entry| Updated { entry, seq: self.counted(), changed: false };
        let Some(next) = decide(held.entry).map_err(UpdateError::Decision)? else {
            return Ok(unchanged(self.read(key, &at)?.entry));
        };
        match self.replace(&mut state, (key, token, &at), was, &next)? {
            Some(seq) => Ok(Updated { entry: next, seq, changed: true }),
            None => Ok(unchanged(next)),
        }
    }

    /// How many keys and tombstones are in the tree.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.lock().tally.counts()
    }

    /// Memory that the tree and its sketch take, in bytes.
    #[must_use]
    pub fn tree_bytes(&self) -> usize {
        self.lock().tree.memory_bytes()
    }

    /// The digest of everything, as of now. Members compare it; people are shown
    /// [`RangeDigest::root_hash`] of it.
    #[must_use]
    pub fn root(&self) -> RangeDigest {
        self.lock().tree.root()
    }

    /// The number of the last write. Whatever was read before this call was written at or under it: it waits
    /// for a write under way, which a read may have seen before it had its number.
    #[must_use]
    pub fn written(&self) -> Seq {
        let _no_write_under_way = self.lock();
        self.counted()
    }

    /// The number of the last write that has one, without waiting for a write under way: enough to see that something
    /// was written, but what was read may be newer (see [`Store::written`]).
    #[must_use]
    pub fn counted(&self) -> Seq {
        Seq(self.written.load(Ordering::SeqCst))
    }

    /// Gives numbers to so many writes that were just applied, and says the last of them. In the critical section.
    fn count(&self, writes: u64) -> Seq {
        let last = self.count_quietly(writes);
        self.rest.ends(last);
        last
    }

    /// The same, but they are flushed only with a later write, or for somebody who waits.
    fn count_quietly(&self, writes: u64) -> Seq {
        Seq(self.written.fetch_add(writes, Ordering::SeqCst) + writes)
    }

    /// Whether the disk has kept up with the writes. Where it has not, the next one waits for it.
    #[must_use]
    pub fn keeps_up(&self) -> bool {
        self.engine.keeps_up()
    }

    /// Waits as a write would: for a thread that may.
    pub fn catch_up(&self) {
        self.engine.catch_up();
    }

    /// Every write up to this number is on stable storage.
    #[must_use]
    pub fn durable(&self) -> Seq {
        Seq(self.durable.load(Ordering::Acquire))
    }

    /// Makes every write up to now durable, and says up to which number that is. Does nothing if all are.
    ///
    /// # Errors
    /// When that is not certain: the store has stopped.
    pub fn flush(&self) -> Result<Seq, StoreError> {
        let _one_at_a_time = self.flushing.lock().unwrap_or_else(PoisonError::into_inner);
        self.refuse_if_stopped()?;
        let written = self.written();
        if self.durable() < written {
            self.make_durable(written)?;
        }
        Ok(written)
    }

    /// Flushes the engine. For one thread at a time, and a number taken before.
    fn make_durable(&self, written: Seq) -> Result<(), StoreError> {
        let under_way = self.flushes.begins();
        let flushed = self.engine.flush();
        drop(under_way);
        flushed.map_err(|error| self.stop(&format!("a flush failed: {error}")))?;
        self.durable.store(written.0, Ordering::Release);
        Ok(())
    }

    /// What opening found.
    #[must_use]
    pub fn opened(&self) -> &OpenReport {
        &self.report
    }

    /// After a panic in a critical section tree and entries may be out of step: never write again.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| {
            self.stop("a write was interrupted by a panic");
            poisoned.into_inner()
        })
    }

    /// For whoever writes: what a write would have to wait for on the disk it waits for before, when it holds up nobody else.
    fn lock_to_write(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        loop {
            self.catch_up();
            let state = self.lock_open()?;
            // Others may have written meanwhile.
            if self.keeps_up() {
                return Ok(state);
            }
        }
    }

    fn lock_open(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self.lock();
        self.refuse_if_stopped()?;
        if state.closed { Err(StoreError::Closed) } else { Ok(state) }
    }

    /// Reads the record at an engine key. What cannot be read stops the store.
    fn read(&self, key: &Key, at: &[u8]) -> Result<Held, StoreError> {
        self.verified(key, self.engine.get(Space::Entries, at))
    }

    /// The same before the critical section; none of a large record, since each writer that waits for the lock would hold a copy.
    fn read_small(&self, key: &Key, at: &[u8]) -> Result<Option<Held>, StoreError> {
        match self.engine.get_small(Space::Entries, at) {
            Ok(Some(part)) if part.len() == FIRST_BYTES_CHEAP || part.len() > INLINE_BYTES_MAX => Ok(None),
            record => self.verified(key, record).map(Some),
        }
    }

    fn verified(&self, key: &Key, record: Result<Option<Bytes>, EngineError>) -> Result<Held, StoreError> {
        let record = record.map_err(|error| {
            self.stop(&format!("the record of {key} cannot be read: {error}"));
            StoreError::Engine(error)
        })?;
        let Some(record) = record else { return Ok(Held::nothing()) };
        let (digest, entry) = record::read(key, &record, &self.digest_key).map_err(|why| {
            self.stop_for_damage(&format!("the record of {key} is damaged: {why}"));
            StoreError::Corrupt { key: key.clone(), why }
        })?;
        Ok(Held { digest: Some(digest), entry, record_len: record.len() })
    }

    /// In the critical section: the record as it was read `before`, or as it is now if it was not or may have changed since.
    fn held_now(
        &self,
        (key, token, at): (&Key, u64, &[u8]),
        before: (Version, Option<Held>),
    ) -> Result<Held, StoreError> {
        match before {
            (version, Some(held)) if version == self.versions.of(token) => Ok(held),
            _ => self.read(key, at),
        }
    }

    /// Writes `next` where `was` is, unless they are the same, and moves everything along with it.
    fn replace(
        &self,
        state: &mut State,
        place: (&Key, u64, &[u8]),
        was: Was,
        next: &Entry,
    ) -> Result<Option<Seq>, StoreError> {
        let digest = (!next.is_blank()).then(|| next.digest(place.0, &self.digest_key));
        if digest == was.digest {
            return Ok(None);
        }
        let next = digest.map(|digest| (next, digest, record::write(next, digest).into()));
        let mut section = Section::with_room(1);
        section.replace(place, was, next, &state.purged);
        self.commit(state, section).map(Some)
    }
}

impl Held {
    fn nothing() -> Held {
        Held { digest: None, entry: Entry::default(), record_len: 0 }
    }
}

// What can go wrong in the store.

/// Why the store did not do what it was asked to.
#[derive(Debug, Clone, Error)]
pub enum StoreError {
    /// Nothing is written any more, for good: an engine failed, or a record is damaged. Reads go on
    /// where they can. Only a store that is opened again changes that: see [`super::Store::give_up`].
    #[error("the store has stopped writing: {0}")]
    Stopped(Arc<str>),
    /// It has been noted what the store holds ([`super::Store::note_clean_stop`]): nothing is written behind that.
    #[error("the store is closed, since its node stops")]
    Closed,
    /// This key's record is not what was written. The store has stopped.
    #[error("the record of {key} is damaged: {why}")]
    Corrupt {
        /// Whose record.
        key: Key,
        /// What is wrong with it.
        why: String,
    },
    /// The engine could not read. The store has stopped.
    #[error("the engine failed: {0}")]
    Engine(#[from] EngineError),
    /// A damaged record could not be kept for people to look at; it is where it was.
    #[error("a damaged record cannot be set aside: {0}")]
    NotSetAside(String),
    /// As many frozen views are open as there may be. Nothing changed.
    #[error("{0} frozen views are open, and no more may be")]
    TooManyViews(usize),
    /// A sequence number that no write of this store has had. Nothing changed.
    #[error("no write has the number {0:?}")]
    NeverWritten(Seq),
    /// The flusher was shut down before it could tell.
    #[error("the flusher is gone")]
    FlusherGone,
}

/// Why [`super::Store::update`] wrote nothing.
#[derive(Debug, Clone, Error)]
pub enum UpdateError<E> {
    /// The store could not.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The caller decided so.
    #[error("{0}")]
    Decision(E),
}

// Whoever measures flushes hears of each.

/// What is called as the engine begins to flush, and as it has ended, whatever came of it. It must not call the store.
pub type OnFlush = Box<dyn Fn(FlushStep) + Send + Sync>;

/// How far a flush is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushStep {
    /// It begins.
    Begins,
    /// It has ended.
    Ended,
}

/// Who hears of flushes, if anybody does.
#[derive(Default)]
pub(crate) struct Flushes(OnceLock<OnFlush>);

impl Flushes {
    /// Tells of a flush: of its beginning now, of its end once this is dropped.
    fn begins(&self) -> impl Drop + use<'_> {
        self.tell(FlushStep::Begins);
        UnderWay(self)
    }

    fn tell(&self, step: FlushStep) {
        if let Some(then) = self.0.get() {
            then(step);
        }
    }
}

struct UnderWay<'a>(&'a Flushes);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.tell(FlushStep::Ended);
    }
}

impl Store {
    /// Has `then` called for each flush from now on. One flush runs at a time. The first who asks is told, nobody else.
    pub fn on_flush(&self, then: OnFlush) {
        let _ = self.flushes.0.set(then);
    }
}

// Following a store: which keys have other values than before, in the order of their writes.

impl Store {
    /// Keys whose values changed by writes after this number, oldest first, at most `limit` of them; none where the log,
    /// which is bounded, does not reach back so far. A write that changed only what is known of other writes is not among
    /// them. They may not be durable.
    ///
    /// `awaits`: where there is no such key, the next change makes the call of [`Store::on_change`], once.
    #[must_use]
    pub fn changes_after(&self, seq: Seq, limit: usize, awaits: bool) -> Option<Changes> {
        self.changes.after(seq, limit, awaits)
    }

    /// The number of the last change, 0 before the first.
    #[must_use]
    pub fn last_change(&self) -> Seq {
        self.changes.last()
    }

    /// What a change that is waited for is to call, in place of what it was: in the critical section, so it must not call
    /// the store nor take long.
    pub fn on_change(&self, then: Box<dyn Fn() + Send + Sync>) {
        self.changes.on_change(then);
    }

    /// Tells on what a section has changed; `last` is the number of its last write.
    fn tell_changes(&self, section: &Section<'_>, writes: u64, last: Seq) {
        let first = last.0.saturating_sub(writes);
        let changed = section.changes.iter().filter_map(|change| {
            let place = change.values_changed_by?;
            Some((Seq(first + place + 1), change.key.as_bytes()))
        });
        self.changes.add(changed);
    }
}

// Growing the tree without a pause, and shrinking it: a few entries with each write, more when there is time.

/// Read for a growing tree within a write: twice as many keys as there are must be written before the
/// tree wants to grow again, so anything above one is in time. Each costs about as much as a write's own upkeep.
const ENTRIES_A_WRITE: usize = 8;
/// Read for a growing tree within a section of merged entries, at most.
const ENTRIES_A_SECTION_MAX: usize = 1024;
/// Read for a growing tree in one call of [`Store::maintain`].
const ENTRIES_A_CALL: usize = 512;

/// How many entries to read for a growing tree within a section that has written so many.
fn entries_a_section(writes: usize) -> usize {
    (writes * 4).clamp(ENTRIES_A_WRITE, ENTRIES_A_SECTION_MAX)
}

/// Tokens and digests in token order, and the token that follows them; none at the end.
type Digests = (Vec<(u64, u128)>, Option<u64>);

impl Store {
    /// Does one bounded step (well under a millisecond where pages are in memory) of what can wait: writing names, growing the
    /// tree. Says whether there is more. For idle time. A bulk load that nobody waits for is flushed once this has written its last name.
    ///
    /// # Errors
    /// When the store has stopped, or stops because the tree turns out not to match the entries.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        let mut state = self.lock_open()?;
        if !self.has_waiting_names() {
            return self.grow(&mut state, ENTRIES_A_CALL);
        }
        if self.keeps_up() {
            self.write_some_names(&mut state)?;
        }
        Ok(true)
    }

    /// So many entries are about to be merged: an empty store has its tree grow for them at once, since each step of growth later
    /// would read all of them again. 0 once no more come.
    pub fn expect(&self, entries: u64) {
        self.lock().tree.set_expected_keys(entries);
    }

    /// Takes one step, if the tree is growing or shrinking, or should be. True if there is more to do. A tree shrinks
    /// while no view is open: none could be read of more leaves than there are.
    fn grow(&self, state: &mut State, entries: usize) -> Result<bool, StoreError> {
        let may_shrink = state.views.is_empty();
        if state.tree.should_grow() {
            state.tree.start_growing();
        } else if may_shrink && state.tree.should_shrink() {
            state.tree.start_shrinking();
        }
        let Some(cursor) = state.tree.resize_cursor() else { return Ok(false) };
        if state.tree.is_shrinking() && !may_shrink {
            return Ok(false);
        }
        let (batch, next) = self.digests_from(cursor, entries, &state.purged)?;
        let grown = state
            .tree
            .resize_step(batch, next)
            .map_err(|error| self.stop(&format!("the tree cannot grow: {error}")))?;
        Ok(!grown || state.tree.should_grow() || (may_shrink && state.tree.should_shrink()))
    }

    /// Tokens and digests of all entries in the tree from a token on, about so many.
    fn digests_from(&self, token: u64, entries: usize, purged: &Purged) -> Result<Digests, StoreError> {
        let mut batch: Vec<(u64, u128)> = Vec::with_capacity(entries);
        let (mut next, mut unreadable, mut rows, mut last) = (None, false, 0, None);
        let from = record::from_token(token);
        let mut visit = |key: &[u8], value: &[u8]| {
            let (Some((token, _)), Some(head)) = (record::read_entry_key(key), record::read_head(value))
            else {
                unreadable = true;
                return ControlFlow::Break(());
            };
            // Keys of one token are never cut apart.
            if rows >= entries && last.is_some_and(|last| last != token) {
                next = Some(token);
                return ControlFlow::Break(());
            }
            (rows, last) = (rows + 1, Some(token));
            if !head.has_left(key, purged) {
                batch.push((token, head.digest));
            }
            ControlFlow::Continue(())
        };
        let part = Part::First(record::HEAD_BYTES);
        let scan =
            self.engine.range(Space::Entries, Bound::Included(&from), Bound::Unbounded, part, &mut visit);
        scan.map_err(|error| self.stop(&format!("entries cannot be read: {error}")))?;
        if unreadable {
            return Err(self.stop_for_damage("a record is cut short"));
        }
        Ok((batch, next))
    }
}

// How far forgetting has come, and what follows from it for one entry.

/// How far forgetting has come. Both only ever rise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Marks {
    /// Every dot at or under it is known to every member: a tombstone whose context lies there has told all.
    pub watermark: Hlc,
    /// What expires at or under it has expired everywhere.
    pub horizon: Hlc,
}

/// What a call of [`super::Store::advance`] did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Advance {
    /// Whether nothing is left to do for these marks.
    pub done: bool,
    /// Entries that left altogether: the last of their dots had expired.
    pub expired: u64,
    /// Entries that go on without siblings that had expired.
    pub trimmed: u64,
    /// Tombstones that left tree, sketch and count.
    pub purged: u64,
    /// Once this is durable, so is what was done.
    pub seq: Seq,
}

/// What a call of [`super::Store::forget`] did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Forgot {
    /// Tombstones taken off the disk.
    pub rows: u64,
    /// Whether none is left to take.
    pub done: bool,
}

/// Tombstones that wait, and the bytes of their keys and records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Waiting {
    /// How many are in the tree and wait for the watermark.
    pub tombstones: u64,
    /// Their bytes.
    pub tombstone_bytes: u64,
    /// How many have left the tree and wait for the grace to end.
    pub purged: u64,
    /// Their bytes.
    pub purged_bytes: u64,
}

/// Marks that may be read while a writer is in its critical section. They rise within one.
#[derive(Debug)]
pub(crate) struct SharedMarks {
    watermark: AtomicU64,
    horizon: AtomicU64,
}

impl SharedMarks {
    fn new(marks: Marks) -> SharedMarks {
        SharedMarks {
            watermark: AtomicU64::new(marks.watermark.as_u64()),
            horizon: AtomicU64::new(marks.horizon.as_u64()),
        }
    }

    fn get(&self) -> Marks {
        Marks {
            watermark: Hlc::from_u64(self.watermark.load(Ordering::Acquire)),
            horizon: Hlc::from_u64(self.horizon.load(Ordering::Acquire)),
        }
    }

    /// Each to the greater, and what they are then.
    fn raise(&self, marks: Marks) -> Marks {
        self.watermark.fetch_max(marks.watermark.as_u64(), Ordering::AcqRel);
        self.horizon.fetch_max(marks.horizon.as_u64(), Ordering::AcqRel);
        self.get()
    }
}

/// How far tombstones have left the tree, in the order of their times, and of the engine's keys within one time.
/// Whether one is in the tree follows from its time, its key and this alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Purged {
    time: Hlc,
    /// The last engine key of that time that has left; none when all have.
    at: Option<Box<[u8]>>,
}

impl Purged {
    /// All at or under this time.
    fn whole(time: Hlc) -> Purged {
        Purged { time, at: None }
    }

    /// Whether a tombstone of this time under this engine key has left the tree.
    fn is_behind(&self, time: Hlc, at: &[u8]) -> bool {
        time < self.time || (time == self.time && self.at.as_deref().is_none_or(|last| at <= last))
    }
}

// Times in which there is nothing to flush, and how whoever flushes learns of their end.

/// What is called by the first write after a rest, in its critical section.
pub(crate) type OnWrite = Box<dyn Fn() + Send + Sync>;

/// Whether someone rests until the next write, and how to wake it.
#[derive(Default)]
pub(crate) struct Rest {
    awaited: AtomicBool,
    /// The last write that is to be flushed although nobody waits for it.
    due: AtomicU64,
    then: Mutex<Option<OnWrite>>,
}

impl fmt::Debug for Rest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Rest").field("awaited", &self.awaited).finish_non_exhaustive()
    }
}

impl Rest {
    /// Something was written and has its number.
    fn ends(&self, by: Seq) {
        self.due.store(by.0, Ordering::SeqCst);
        if self.awaited.load(Ordering::SeqCst)
            && self.awaited.swap(false, Ordering::SeqCst)
            && let Some(then) = &*self.then.lock().unwrap_or_else(PoisonError::into_inner)
        {
            then();
        }
    }
}

impl Store {
    /// What the first write after [`Store::rests`] is to call, in place of what it was. It must not call the store.
    pub(crate) fn on_write_after_rest(&self, then: OnWrite) {
        *self.rest.then.lock().unwrap_or_else(PoisonError::into_inner) = Some(then);
    }

    /// Whether every write is durable that is due; then the next one makes the call.
    pub(crate) fn rests(&self) -> bool {
        // Before the look at the number, as a write gives itself one before it looks at this: one of the two sees the
        // other, in the one order that all of these have.
        self.rest.awaited.store(true, Ordering::SeqCst);
        let rests = Seq(self.rest.due.load(Ordering::SeqCst)) <= self.durable();
        if !rests {
            self.rest.awaited.store(false, Ordering::SeqCst);
        }
        rests
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use model::DigestKey;

    use super::*;
    use crate::{Marks, MemoryEngine};

    #[test]
    fn a_place_is_between_keys_of_one_time() {
        let at = |ms| Hlc::new(ms, 0);
        let place = Purged { time: at(5), at: Some(b"k".as_slice().into()) };
        let cases = [(4, b"z", true), (5, b"a", true), (5, b"k", true), (5, b"l", false), (6, b"a", false)];
        for (ms, key, behind) in cases {
            assert_eq!(place.is_behind(at(ms), key), behind, "{ms} {key:?}");
        }
        assert!(Purged::whole(at(5)).is_behind(at(5), b"z"));
        assert!(!Purged::whole(at(5)).is_behind(Hlc::new(5, 1), b"a"));
    }

    #[test]
    fn marks_only_rise() {
        let marks =
            |watermark, horizon| Marks { watermark: Hlc::new(watermark, 0), horizon: Hlc::new(horizon, 0) };
        let shared = SharedMarks::new(marks(5, 5));
        assert_eq!(shared.raise(marks(7, 3)), marks(7, 5));
        assert_eq!((shared.raise(marks(0, 9)), shared.get()), (marks(7, 9), marks(7, 9)));
    }

    #[test]
    fn a_bulk_load_is_due_for_a_flush_with_another_write_or_its_last_name() {
        let store =
            Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), Marks::default(), &mut |_| {})
                .unwrap();
        let (mut entry, dot) =
            (Entry::default(), model::Dot { hlc: Hlc::new(1, 0), writer: model::WriterId(1) });
        entry.write(
            &Default::default(),
            dot,
            Some(model::Sibling::new(dot, "v".into(), None, model::Expiry::NEVER)),
        );
        let rows: Vec<_> = (0..1_000).map(|n| (Key::new(n.to_string()).unwrap(), entry.clone())).collect();
        store.merge(&rows[1..500]).unwrap();
        assert!(store.rests() && store.durable() < store.written());
        store.merge(&rows[..1]).unwrap();
        assert!(!store.rests());
        store.flush().unwrap();
        store.merge(&rows[500..]).unwrap();
        while store.maintain().unwrap() {}
        assert!(!store.rests());
    }

    #[test]
    fn no_write_is_slept_through() {
        let engine = Arc::new(MemoryEngine::new());
        let store = Arc::new(Store::open(engine, DigestKey([7; 32]), Marks::default(), &mut |_| {}).unwrap());
        let (ring, rung) = mpsc::channel();
        store.on_write_after_rest(Box::new(move || ring.send(()).unwrap()));
        let (go, goes) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel();
        let writer = Arc::clone(&store);
        let writing = std::thread::spawn(move || {
            while goes.recv().is_ok() {
                tell.send(writer.count(1)).unwrap();
            }
        });
        let mut rested = 0;
        for _ in 0..20_000 {
            go.send(()).unwrap();
            if store.rests() {
                rested += 1;
                rung.recv_timeout(Duration::from_secs(20)).expect("slept through a write");
            }
            let written = told.recv().unwrap();
            assert_eq!(store.counted(), written);
            store.durable.store(written.0, Ordering::Release);
            while rung.try_recv().is_ok() {}
        }
        assert!(rested > 0);
        drop(go);
        writing.join().unwrap();
    }
}
