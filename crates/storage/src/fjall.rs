//! Another engine on disk. The only module that names fjall (3.1.13), and the reasons for how it is used:
//!
//! - Its own sync holds up every write meanwhile. So it hands its journal to the system alone, and a durable commit is `sync_data` on
//!   a handle of our own: see `Journal`.
//! - Who writes waits within it, and for ever if its threads have ended, once much waits to be merged behind. So it begins no new
//!   table by itself: see `Pace`.
//! - It takes damaged files for something else, and deletes others for it. So its folder is made as a whole, and looked at before it
//!   is opened: see `folder` and `check`.
//! - In its batches a key may stand once, and no key is empty: see [`last_writes`] and [`key`].
//! - It reads a value to give any of it. So a large one lies in a tree of its own, with a head in its place. Its snapshots may show
//!   half of a batch, so one of the two without the other: see `OpenDatabase::whole`.
//! - It frees space and drops deletion marks only in response to writes: see `compaction`. A merge that fails stops it for good: see
//!   `gate` and `salvage`. Only closing it cancels a merge or frees its journal: see `offline` and `reopening`.
//! - It panics on some damaged bytes: every call is guarded.

mod check;
mod compaction;
mod folder;
mod front;
mod gate;
mod offline;
mod pace;
mod reopening;
mod salvage;

use std::collections::HashSet;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use fjall::{Database, Keyspace, OwnedWriteBatch, PersistMode, Readable, UserValue};

use self::folder::Threads;
use self::front::Front;
use self::gate::{MergeGate, RESUME_BYTES};
use self::pace::{Journal, Pace};
pub use self::reopening::FjallEngine;
use crate::engine::{
    Batch, DiskUse, Engine, EngineError, Part, Space, Upkeep, Visit, VisitKey, Write, Writes, damaged,
    guarded, range_is_empty,
};
use crate::mark::{FailedWrite, Mark};
use crate::opening::{EngineOptions, Unopened, rolled_back};
use crate::parts::{
    INLINE_BYTES_MAX, INLINE_HEAD_BYTES, PartsId, Stored, VALUE_BYTES_MAX, head, inline, read, small,
};
use crate::reserve::free_bytes;

/// Where each tree holds the number of the last flush. No key of a space begins so.
const FLUSHES: [u8; 1] = [0];

/// A folder of fjall's, from one opening until it is closed.
struct OpenDatabase {
    // Dropped first: its thread uses all the rest.
    pace: Pace,
    trees: Trees,
    db: Database,
    /// For flushes alone: whoever writes must not wait for it.
    commit: Mutex<Commit>,
    /// Held while a batch enters the trees.
    applying: Mutex<()>,
    failed: FailedWrite,
    /// Whether a large value has ever been seen: where there is none nobody looks for one.
    has_large: AtomicBool,
    /// Of the spaces that are worked off from the front: expiry, and tombstones.
    fronts: [Front; 2],
    writes: Writes,
    dir: PathBuf,
    journal: Journal,
    gate: MergeGate,
    /// The names that were removed since the rows were last merged as a whole.
    removed_names: AtomicU64,
}

/// What a flush needs.
struct Commit {
    mark: Mark,
    flushes: u64,
}

/// The trees of the engine, each with a table in memory and others on disk.
#[derive(Clone)]
struct Trees {
    entries: Keyspace,
    /// All other spaces.
    rows: Keyspace,
    /// Large values, under the keys that their heads have.
    large: Keyspace,
}

impl Trees {
    fn of(&self, space: Space) -> &Keyspace {
        if space == Space::Entries { &self.entries } else { &self.rows }
    }

    fn each(&self) -> [&Keyspace; 3] {
        [&self.entries, &self.rows, &self.large]
    }
}

impl OpenDatabase {
    /// The whole value that `stored`, just read under this key, stands for; none if it is gone by now.
    fn whole(&self, tree: &Keyspace, key: &[u8], stored: UserValue) -> Result<Option<Bytes>, EngineError> {
        const DOING: &str = "read a value";
        if let Some(value) = self.value_of(key, stored)? {
            return Ok(Some(value));
        }
        // Replaced while it was read, or damaged: between two batches the head tells.
        let _no_batch_under_way = self.applying.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(stored) = tree.get(key).map_err(|e| failed(DOING, e))? else { return Ok(None) };
        self.value_of(key, stored)?
            .map(Some)
            .ok_or_else(|| damaged(DOING, "a large value is not that of its head"))
    }

    /// The value that `stored` is, or is the head of; none where the large value under this key is another.
    fn value_of(&self, key: &[u8], stored: UserValue) -> Result<Option<Bytes>, EngineError> {
        const DOING: &str = "read a value";
        match read(&stored) {
            None => Err(damaged(DOING, "no stored form")),
            Some(Stored::Inline(_)) => Ok(Some(Bytes::from(stored).slice(INLINE_HEAD_BYTES..))),
            Some(Stored::Cut(head)) => {
                let value = self.trees.large.get(key).map_err(|e| failed(DOING, e))?;
                let fits =
                    |value: &UserValue| value.len() as u64 == head.len && value.starts_with(head.first);
                Ok(value.filter(fits).map(Bytes::from))
            }
        }
    }

    fn visit_stored(
        &self,
        tree: &Keyspace,
        (key, stored): (&[u8], UserValue),
        part: Part,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, EngineError> {
        let own = key.get(1..).unwrap_or_default();
        match (read(&stored), part) {
            (None, _) => Err(damaged("read a range", "no stored form")),
            (Some(Stored::Inline(value)), _) => Ok(visit(own, value)),
            (Some(Stored::Cut(head)), Part::Small) => Ok(visit(own, head.first)),
            (Some(Stored::Cut(head)), Part::First(bytes)) if bytes <= head.first.len() => {
                Ok(visit(own, head.first))
            }
            (Some(Stored::Cut(_)), _) => Ok(self
                .whole(tree, key, stored)?
                .map_or(ControlFlow::Continue(()), |value| visit(own, &value))),
        }
    }

    /// Adds a write to a batch of the engine's. Gives about how many bytes it takes in the journal.
    fn add(&self, batch: &mut OwnedWriteBatch, write: &Write) -> fjall::Result<usize> {
        let Trees { large, .. } = &self.trees;
        let (space, own, value) = write.parts();
        let (tree, key) = (self.trees.of(space), UserValue::from(key(space, own)));
        let bytes = key.len() + value.map_or(0, Bytes::len);
        match value {
            Some(value) if value.len() > INLINE_BYTES_MAX => {
                self.has_large.store(true, Ordering::Release);
                batch.insert(tree, key.clone(), head(PartsId::MIN, value));
                batch.insert(large, key, value.clone());
                return Ok(bytes);
            }
            Some(value) => {
                let mut stored = Vec::with_capacity(INLINE_HEAD_BYTES + value.len());
                inline(value, &mut stored);
                batch.insert(tree, key.clone(), stored);
            }
            None => batch.remove(tree, key.clone()),
        }
        if self.has_large.load(Ordering::Acquire) && large.contains_key(&key)? {
            batch.remove(large, key);
        }
        Ok(bytes)
    }

    /// The engine could not write, or not sync: the next opening is told, as long as that matters.
    fn has_failed(&self, doing: &'static str, error: fjall::Error) -> EngineError {
        let _ = self.failed.leave();
        salvage::request_verification(&self.dir);
        let is_poisoned = match &error {
            fjall::Error::Poisoned => true,
            // The thread that syncs behind the writes passes that error on in this form.
            fjall::Error::Io(error) if error.kind() == io::ErrorKind::Other => self.is_poisoned(),
            _ => false,
        };
        if !is_poisoned {
            return failed(doing, error);
        }
        // fjall does not say why its thread failed.
        match free_bytes(&self.dir) {
            free if free < RESUME_BYTES => {
                let why =
                    format!("No space left on device: a background write failed, and {free} bytes are free");
                EngineError::Io { doing, kind: io::ErrorKind::StorageFull, why }
            }
            _ => failed(doing, fjall::Error::Poisoned),
        }
    }

    fn is_poisoned(&self) -> bool {
        matches!(self.db.persist(PersistMode::Buffer), Err(fjall::Error::Poisoned))
    }

    fn front(&self, space: Space) -> Option<&Front> {
        let [expiry, tombstones] = &self.fronts;
        match space {
            Space::Expiry => Some(expiry),
            Space::Tombstones => Some(tombstones),
            Space::Entries | Space::Names | Space::Notes => None,
        }
    }

    fn commit_batch(&self, batch: &Batch) -> fjall::Result<()> {
        let mut writes = OwnedWriteBatch::with_capacity(self.db.clone(), batch.writes().len());
        let mut bytes = 0;
        for write in last_writes(batch.writes()) {
            bytes += self.add(&mut writes, write)?;
        }
        let applying = self.applying.lock().unwrap_or_else(PoisonError::into_inner);
        writes.commit()?;
        drop(applying);
        for write in batch.writes() {
            match write {
                Write::Put { space, key, .. } => {
                    if let Some(front) = self.front(*space) {
                        front.wrote(&self::key(*space, key));
                    }
                }
                Write::Remove { space: Space::Names, .. } => {
                    self.removed_names.fetch_add(1, Ordering::Relaxed);
                }
                Write::Remove { .. } => {}
            }
        }
        self.pace.wrote(bytes)?;
        Ok(())
    }
}

impl Drop for OpenDatabase {
    /// Its threads may let go of the journal after they have let go of the lock: nothing must be left for them to write.
    fn drop(&mut self) {
        if guarded("close", || self.db.persist(PersistMode::Buffer).map_err(|e| failed("close", e))).is_err()
        {
            salvage::request_verification(&self.dir);
        }
        self.gate.close();
    }
}

impl OpenDatabase {
    /// Opens the folder, creating it if need be, and says in words what is known to be lost.
    fn open(
        dir: &Path,
        options: &EngineOptions,
        threads: Threads,
    ) -> Result<(OpenDatabase, Option<String>), Unopened> {
        const DOING: &str = "open the engine";
        let refused = |error: io::Error| Unopened::Refused(EngineError::io(DOING, &error));
        // An empty folder is none.
        let _ = std::fs::remove_dir(dir);
        if std::fs::read_dir(dir).is_ok_and(|mut files| files.next().is_none()) {
            let why = "the engine's folder is empty and cannot be replaced: is it a link or a mount point?";
            return Err(refused(io::Error::new(io::ErrorKind::ResourceBusy, why)));
        }
        if !dir.exists() {
            guarded(DOING, || folder::make(dir).map_err(|e| failed(DOING, e))).map_err(Unopened::of)?;
        }
        let failed_write = folder::clear(dir).map_err(unopened)?.map_err(Unopened::Damaged)?;
        let gate = MergeGate::new(dir);
        let opened = guarded(DOING, || Ok(folder::open(dir, options, &gate, threads)));
        let (db, trees) = opened.map_err(Unopened::of)?.map_err(unopened)?;
        // Dropping the database waits for its merges, so each failure from here on closes the gate first.
        let held = guarded(DOING, || held(&trees).map_err(|e| failed(DOING, e)));
        let (flushes_held, has_large) = held.inspect_err(|_| gate.close()).map_err(Unopened::of)?;
        let mark = Mark::open(&dir.join("mark")).inspect_err(|_| gate.close());
        let (mark, flushes_made) = mark.map_err(refused)?;
        let journal = Journal::new(&db, dir);
        // The numbers stay contiguous after a rollback, so that a gap among them proves a missing journal.
        let commit = Commit { mark, flushes: flushes_held };
        let engine = OpenDatabase {
            pace: Pace::begin(journal.clone(), trees.clone(), gate.clone(), options.cache_bytes)
                .inspect_err(|_| gate.close())
                .map_err(refused)?,
            removed_names: compaction::deletion_marks(&trees.rows).into(),
            trees,
            db,
            commit: Mutex::new(commit),
            applying: Mutex::new(()),
            failed: failed_write,
            has_large: AtomicBool::new(has_large),
            fronts: Default::default(),
            writes: Writes::default(),
            dir: dir.into(),
            journal,
            gate,
        };
        Ok((engine, rolled_back(flushes_held, flushes_made)))
    }
}

/// The number of the last flush that every tree has, and whether there is a large value.
fn held(trees: &Trees) -> fjall::Result<(u64, bool)> {
    let mut held = u64::MAX;
    for tree in trees.each() {
        let flushes =
            tree.get(FLUSHES)?.and_then(|value| Some(u64::from_be_bytes(value.as_ref().try_into().ok()?)));
        held = held.min(flushes.unwrap_or_default());
    }
    let mut large = trees.large.range((Bound::Excluded(FLUSHES), Bound::Unbounded));
    // A row that cannot be read counts, too. It may be a replaced value, whose damage must not prevent the opening.
    Ok((held, large.next().is_some()))
}

impl Engine for OpenDatabase {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        const DOING: &str = "read a value";
        let (tree, key) = (self.trees.of(space), self::key(space, key));
        guarded(DOING, || match tree.get(&key).map_err(|e| failed(DOING, e))? {
            None => Ok(None),
            Some(stored) => self.whole(tree, &key, stored),
        })
    }

    fn get_small(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        const DOING: &str = "read a value";
        guarded(DOING, || {
            let stored = self.trees.of(space).get(self::key(space, key)).map_err(|e| failed(DOING, e))?;
            stored.map(|stored| small(&stored.into())).transpose()
        })
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: Part,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        const DOING: &str = "read a range";
        if range_is_empty(from, to) {
            return Ok(());
        }
        guarded(DOING, || {
            let (mut begin, end) = bounds(space, from, to);
            let mut front = self.front(space).filter(|_| from == Bound::Unbounded).map(|front| {
                let (first, read) = front.begin();
                if !first.is_empty() {
                    begin = Bound::Included(first);
                }
                (front, read)
            });
            if range_is_empty(begin.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice)) {
                return Ok(());
            }
            let (now, tree) = (self.db.snapshot(), self.trees.of(space));
            for row in now.range(tree, (begin, end.clone())) {
                let (key, stored) = row.into_inner().map_err(|e| failed(DOING, e))?;
                if let Some((front, read)) = front.take() {
                    front.found(read, &key);
                }
                if self.visit_stored(tree, (&key, stored), part, visit)?.is_break() {
                    break;
                }
            }
            if let (Some((front, read)), Bound::Included(end) | Bound::Excluded(end)) = (front, end) {
                front.found(read, &end);
            }
            Ok(())
        })
    }

    fn keys_back(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: VisitKey<'_>,
    ) -> Result<(), EngineError> {
        const DOING: &str = "read a range backwards";
        if range_is_empty(from, to) {
            return Ok(());
        }
        guarded(DOING, || {
            for row in self.trees.of(space).range(bounds(space, from, to)).rev() {
                let key = row.key().map_err(|e| failed(DOING, e))?;
                if visit(key.get(1..).unwrap_or_default()).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        const DOING: &str = "write";
        let too_large =
            |w: &Write| matches!(w, Write::Put { value, .. } if value.len() as u64 >= VALUE_BYTES_MAX);
        if batch.writes().iter().any(too_large) {
            return Err(EngineError::io(DOING, &io::ErrorKind::FileTooLarge.into()));
        }
        self.writes.guarded(DOING, || self.commit_batch(batch).map_err(|e| self.has_failed(DOING, e)))
    }

    fn keeps_up(&self) -> bool {
        self.pace.keeps_up()
    }

    fn catch_up(&self) {
        self.pace.catch_up();
    }

    fn disk_use(&self) -> DiskUse {
        guarded("measure", || Ok(self.measure())).unwrap_or_default()
    }

    fn tidy(&self, upkeep: &Upkeep<'_>) -> Result<(), EngineError> {
        const DOING: &str = "maintain the tables";
        self.writes.guarded(DOING, || self.tidy_up(upkeep).map_err(|e| self.has_failed(DOING, e)))
    }

    fn compact(&self, upkeep: &Upkeep<'_>) -> Result<bool, EngineError> {
        const DOING: &str = "compact";
        self.writes.guarded(DOING, || self.compact_trees(upkeep).map_err(|e| self.has_failed(DOING, e)))
    }

    fn flush(&self) -> Result<(), EngineError> {
        const DOING: &str = "flush";
        let mut commit = self.commit.lock().unwrap_or_else(PoisonError::into_inner);
        let flushes = commit.flushes + 1;
        self.writes.guarded(DOING, || {
            let flushed = count(&self.db, &self.trees, flushes).and_then(|()| self.journal.sync());
            flushed.map_err(|e| self.has_failed(DOING, e))
        })?;
        commit.flushes = flushes;
        commit.mark.set(flushes).map_err(|e| EngineError::io(DOING, &e))
    }
}

/// Writes the number of a flush to every tree: what is in front of it is there if it is, whichever of them was written to a table
/// meanwhile.
fn count(db: &Database, trees: &Trees, flushes: u64) -> fjall::Result<()> {
    let mut batch = db.batch();
    trees.each().into_iter().for_each(|tree| batch.insert(tree, FLUSHES, flushes.to_be_bytes()));
    batch.commit()
}

/// The key in its tree: several spaces share one, and a key may be empty.
fn key(space: Space, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + key.len());
    out.push(space.index() as u8 + 1);
    out.extend_from_slice(key);
    out
}

fn bounds(space: Space, from: Bound<&[u8]>, to: Bound<&[u8]>) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let from = match from {
        Bound::Unbounded => Bound::Included(key(space, &[])),
        from => from.map(|from| key(space, from)),
    };
    let to = match to {
        Bound::Unbounded => Bound::Excluded(vec![space.index() as u8 + 2]),
        to => to.map(|to| key(space, to)),
    };
    (from, to)
}

/// The last write to each key.
fn last_writes(writes: &[Write]) -> impl Iterator<Item = &Write> {
    let ascend = ascend(writes);
    let mut seen = HashSet::with_capacity(if ascend { 0 } else { writes.len() });
    writes.iter().rev().filter(move |write| {
        let (space, key, _) = write.parts();
        ascend || seen.insert((space, key))
    })
}

/// Whether the writes to each space stand together, and go up through its keys: then each key stands there once. Merged entries do.
fn ascend(writes: &[Write]) -> bool {
    let (mut begun, mut before) = ([false; Space::ALL.len()], None);
    writes.iter().map(Write::parts).all(|(space, key, _)| match before.replace((space, key)) {
        Some((same, before)) if same == space => before < key,
        _ => begun.get_mut(space.index()).is_some_and(|begun| !std::mem::replace(begun, true)),
    })
}

fn failed(doing: &'static str, error: fjall::Error) -> EngineError {
    match error {
        fjall::Error::Locked => EngineError::InUse { doing, why: "another process has it open".into() },
        fjall::Error::Poisoned => {
            let why = "a background flush or merge failed; the log has its error, and a restart verifies all tables";
            EngineError::io(doing, &io::Error::other(why))
        }
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
            match error.kind() {
                // A file that is shorter than it was, or gone.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound => damaged(doing, &error.to_string()),
                _ => EngineError::io(doing, &error),
            }
        }
        error => EngineError::Damaged { doing, why: error.to_string() },
    }
}

/// Whether the folder's contents are at fault: what the operating system itself refuses is not.
fn unopened(error: fjall::Error) -> Unopened {
    use io::ErrorKind::{AlreadyExists, InvalidData, InvalidInput, IsADirectory, NotADirectory, Other};
    let error = failed("open the engine", error);
    match &error {
        EngineError::Io {
            kind: AlreadyExists | InvalidData | InvalidInput | IsADirectory | NotADirectory | Other,
            ..
        } => Unopened::Damaged(error.to_string()),
        _ => Unopened::of(error),
    }
}
