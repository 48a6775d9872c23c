//! The engine on disk. The only module that names sled (0.34.7), and the reasons for how it is used:
//!
//! - Its flush writes to the page cache and asks for write-out, but never syncs. A durable commit is its
//!   flush and then `sync_data` on a handle of our own to its one file, `db`.
//! - A page that would take more than a quarter of a segment goes to a file under `blobs/` that sled
//!   neither syncs nor replaces safely. Large values are cut into parts, and segments are 2 MiB, so that
//!   no page gets there: a leaf has about 20 values at most, an inner page about 320 keys. Should a blob
//!   turn up all the same, a flush syncs it: see `Commit`.
//! - It takes what it has written for synced, and writes over what that replaces: see `Log`.
//! - It counts late what is in its cache: see `Looks`.
//! - `conf` and `snap.*` are written while opening only: they are synced, with their folder, right after. What a start has
//!   left of them that was broken off it would read: see `leftovers`.
//! - It recovers a prefix of its log, so writes in order need no transaction.
//! - It takes damaged bytes in an older segment for the end of that segment, and goes on with the next: see [`Engine::may_leave_gaps`].
//! - It returns space to the file system only as a side effect of writes: see `compaction`.
//! - It panics on some damaged bytes: every call is guarded.

mod compaction;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::{Bound, ControlFlow};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use sled::{Db, IVec, LogKind, Tree};

use self::compaction::Census;
use crate::behind::Behind;
use crate::engine::{
    Batch, DiskUse, Engine, EngineError, Part, Space, Upkeep, Visit, VisitKey, Write, Writes, damaged,
    guarded, panic_text, range_is_empty,
};
use crate::leftovers;
use crate::mark::{FailedWrite, Mark};
use crate::opening::{self, EngineKind, EngineOptions, OnDisk, OpenedEngine, Unopened, rolled_back};
use crate::parts::{
    Head, INLINE_BYTES_MAX, INLINE_HEAD_BYTES, PART_BYTES, PartsId, Stored, VALUE_BYTES_MAX, head, inline,
    owner, part_count, part_key, read, read_owner, read_part_key, small,
};
use crate::small_file::{create_dir_durably, gone, sync_dir, sync_files_in, sync_parent};

/// Of sled's log, in bytes. Pages up to a quarter of it stay in the log.
const SEGMENT_BYTES: usize = 2 << 20;
/// How often a read starts again because the value was replaced under it.
const READ_TRIES_MAX: u32 = 64;
/// The key of the number of flushes.
const FLUSHES: &[u8] = b"flushes";

/// The engine on disk: a folder of sled's.
#[derive(Debug)]
pub struct SledEngine {
    log: Log,
    /// In the order of [`Space::index`].
    spaces: [Tree; 5],
    /// The bytes of large values: see `parts`.
    parts: Tree,
    meta: Tree,
    /// For flushes alone, which hold it while they sync: whoever writes must not wait for it.
    commit: Mutex<Commit>,
    failed: FailedWrite,
    next_parts_id: AtomicU64,
    looks: Looks,
    writes: Writes,
    dir: PathBuf,
    census: Mutex<Option<Census>>,
    /// How much the live data has grown since the census.
    grown_bytes: AtomicI64,
    /// The end of the log when background work last kept up with it.
    tidied_until: AtomicI64,
}

impl SledEngine {
    /// Opens the engine in `dir`, which it has to itself, creating it if need be. A folder whose contents cannot be opened is
    /// moved aside, never deleted; what can be read of it takes its place, or an empty engine: see [`crate::EngineKind::replace`].
    ///
    /// # Errors
    /// When the folder is in use elsewhere (for two seconds, since an engine just dropped lets go of its
    /// files only when its threads are done), cannot be written, or the disk fails or has no room; or when nothing of it can be
    /// read and the options allow no empty one. Whatever is there stays as it is.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<OpenedEngine<SledEngine>, EngineError> {
        opening::open(dir, options)
    }

    fn space(&self, space: Space) -> &Tree {
        let [entries, names, expiry, notes, tombstones] = &self.spaces;
        match space {
            Space::Entries => entries,
            Space::Names => names,
            Space::Expiry => expiry,
            Space::Notes => notes,
            Space::Tombstones => tombstones,
        }
    }

    /// A crash between the writes of a large value leaves parts that no head names.
    fn remove_orphaned_parts(&self) -> Result<(), EngineError> {
        const DOING: &str = "look for orphaned parts";
        guarded(DOING, || {
            let mut from = part_key(0, 0);
            loop {
                let Some((key, first)) =
                    self.parts.range(from..).next().transpose().map_err(|e| failed(DOING, e))?
                else {
                    return Ok(());
                };
                let Some((id, number)) = read_part_key(&key) else {
                    return Err(damaged(DOING, "a part's key"));
                };
                let owner = (number == 0).then(|| read_owner(&first)).flatten();
                let Some((space, key)) = owner else {
                    return Err(damaged(DOING, "a part without its first"));
                };
                let stored = self.space(space).get(key).map_err(|e| failed(DOING, e))?;
                let named = matches!(stored.as_deref().and_then(read), Some(Stored::Cut(head)) if head.id.get() == id);
                if !named {
                    self.remove_parts(id).map_err(|e| failed(DOING, e))?;
                }
                let Some(next) = id.checked_add(1) else { return Ok(()) };
                from = part_key(next, 0);
            }
        })
    }

    /// From the last to the first, so that whatever a crash leaves still says whose it is.
    fn remove_parts(&self, id: u64) -> ::sled::Result<()> {
        for key in self.parts.range(part_key(id, 0)..=part_key(id, u32::MAX)).keys().rev() {
            self.parts.remove(key?)?;
            self.log.wrote()?;
        }
        Ok(())
    }

    /// The engine could not write, or not sync: the next opening is told, as long as that matters.
    fn has_failed(&self, doing: &'static str, error: ::sled::Error) -> EngineError {
        let _ = self.failed.leave();
        failed(doing, error)
    }

    /// `room` is memory to use.
    fn put(&self, space: Space, key: &[u8], value: &[u8], room: &mut Vec<u8>) -> ::sled::Result<()> {
        let before = if value.len() <= INLINE_BYTES_MAX {
            inline(value, room);
            let before = self.space(space).insert(key, &room[..])?;
            self.looks.count(self.space(space), key, room.len())?;
            before
        } else {
            let id = self.next_parts_id.fetch_add(1, Ordering::Relaxed);
            self.parts.insert(part_key(id, 0), owner(space, key))?;
            let mut uncounted = self.looks.begin();
            for (part, number) in value.chunks(PART_BYTES).zip(1..) {
                let key = part_key(id, number);
                self.parts.insert(key, part)?;
                uncounted.add(&self.parts, &key, part.len())?;
                self.log.wrote()?;
            }
            let Some(id) = PartsId::new(id) else { return Ok(()) };
            self.space(space).insert(key, head(id, value))?
        };
        self.count_growth(key, before.as_deref(), Some(value.len()));
        self.remove_replaced(before)
    }

    fn remove_replaced(&self, before: Option<IVec>) -> ::sled::Result<()> {
        match before.as_deref().and_then(read) {
            Some(Stored::Cut(head)) => self.remove_parts(head.id.get()),
            _ => Ok(()),
        }
    }

    fn write(&self, write: &Write, room: &mut Vec<u8>) -> ::sled::Result<()> {
        match write {
            Write::Put { space, key, value } => self.put(*space, key, value, room),
            Write::Remove { space, key } => {
                let before = self.space(*space).remove(key)?;
                self.count_growth(key, before.as_deref(), None);
                self.remove_replaced(before)
            }
        }
    }

    /// What `then` makes of what stands under a key; none where nothing does.
    fn with_stored(
        &self,
        space: Space,
        key: &[u8],
        then: impl FnOnce(IVec) -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        const DOING: &str = "read a value";
        guarded(DOING, || {
            let Some(stored) = self.space(space).get(key).map_err(|e| failed(DOING, e))? else {
                return Ok(None);
            };
            self.looks.count(self.space(space), key, stored.len()).map_err(|e| failed(DOING, e))?;
            then(stored)
        })
    }

    /// The whole value that `stored`, just read under `key`, stands for; none if it is gone by now.
    fn whole(&self, space: Space, key: &[u8], mut stored: IVec) -> Result<Option<Bytes>, EngineError> {
        const DOING: &str = "read a value";
        for _ in 0..READ_TRIES_MAX {
            let head = match read(&stored) {
                None => return Err(damaged(DOING, "no stored form")),
                Some(Stored::Inline(_)) => {
                    return Ok(Some(Bytes::from_owner(stored).slice(INLINE_HEAD_BYTES..)));
                }
                Some(Stored::Cut(head)) => head,
            };
            if let Some(value) = self.join_parts(head)? {
                return Ok(Some(value));
            }
            // Replaced while it was read, or damaged: the head tells.
            match self.space(space).get(key).map_err(|e| failed(DOING, e))? {
                None => return Ok(None),
                Some(now) if now == stored => return Err(damaged(DOING, "a large value lacks parts")),
                Some(now) => stored = now,
            }
        }
        Err(damaged(DOING, "a value was replaced faster than it could be read"))
    }

    fn join_parts(&self, head: Head<'_>) -> Result<Option<Bytes>, EngineError> {
        let Ok(len) = usize::try_from(head.len) else { return Ok(None) };
        // Not the whole of a length that may be damaged at once.
        let mut value = Vec::with_capacity(len.min(32 << 20));
        let id = head.id.get();
        let (mut expected, mut uncounted) = (1, self.looks.begin());
        for part in self.parts.range(part_key(id, 1)..=part_key(id, u32::MAX)) {
            let (key, part) = part.map_err(|e| failed("read a part", e))?;
            uncounted.add(&self.parts, &key, part.len()).map_err(|e| failed("read a part", e))?;
            if read_part_key(&key) != Some((id, expected)) || value.len() + part.len() > len {
                return Ok(None);
            }
            value.extend_from_slice(&part);
            expected += 1;
        }
        let complete =
            value.len() == len && expected - 1 == part_count(head.len) && value.starts_with(head.first);
        Ok(complete.then(|| value.into()))
    }

    fn visit_stored(
        &self,
        space: Space,
        key: &[u8],
        stored: IVec,
        part: Part,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, EngineError> {
        match (read(&stored), part) {
            (None, _) => Err(damaged("read a range", "no stored form")),
            (Some(Stored::Inline(value)), _) => Ok(visit(key, value)),
            (Some(Stored::Cut(head)), Part::Small) => Ok(visit(key, head.first)),
            (Some(Stored::Cut(head)), Part::First(bytes)) if bytes <= head.first.len() => {
                Ok(visit(key, head.first))
            }
            (Some(Stored::Cut(_)), _) => Ok(match self.whole(space, key, stored)? {
                Some(value) => visit(key, &value),
                None => ControlFlow::Continue(()),
            }),
        }
    }
}

impl OnDisk for SledEngine {
    const KIND: EngineKind = EngineKind::Sled;

    /// All other files are made of the log.
    fn bytes_to_mend(dir: &Path) -> Option<u64> {
        dir.join("db").metadata().ok().filter(Metadata::is_file).map(|log| log.len())
    }

    fn copy_to_mend(dir: &Path, to: &Path) -> io::Result<()> {
        for name in ["db", "mark"] {
            gone(
                File::open(dir.join(name))
                    .and_then(|mut from| io::copy(&mut from, &mut File::create(to.join(name))?).map(drop)),
            )?;
        }
        Ok(())
    }

    fn open_once(dir: &Path, options: &EngineOptions) -> Result<(SledEngine, Option<String>), Unopened> {
        const DOING: &str = "open the engine";
        let refused = |e: io::Error| Unopened::Refused(EngineError::io(DOING, &e));
        create_dir_durably(dir).and_then(|()| leftovers::clear(dir)).map_err(refused)?;
        let cache_bytes = options.cache_bytes.max(8 << 20);
        let config = ::sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(cache_bytes)
            .flush_every_ms(None);
        let open = || {
            let db = config.open()?;
            let names = ["entries", "names", "expiry", "notes", "tombstones", "parts", "meta"];
            let [entries, names, expiry, notes, tombstones, parts, meta] =
                names.map(|name| db.open_tree(name));
            let (parts, meta) = (parts?, meta?);
            let last_part = parts.last()?.and_then(|(key, _)| read_part_key(&key));
            let flushes =
                meta.get(FLUSHES)?.and_then(|v| Some(u64::from_be_bytes(v.as_ref().try_into().ok()?)));
            let spaces = [entries?, names?, expiry?, notes?, tombstones?];
            Ok((Log::begin(dir, &db)?, spaces, parts, meta, last_part, flushes))
        };
        let (log, spaces, parts, meta, last_part, flushes) = match catch_unwind(AssertUnwindSafe(open)) {
            Ok(opened) => opened.map_err(unopened)?,
            Err(panic) => {
                return Err(Unopened::Damaged(format!("sled panicked: {}", panic_text(&*panic))));
            }
        };

        let (commit, flushes_made) = Commit::open(dir, dir.join("db"), dir.join("blobs")).map_err(refused)?;
        let flushes_held = flushes.unwrap_or(0);
        let engine = SledEngine {
            log,
            spaces,
            parts,
            meta,
            commit: Mutex::new(commit.after(flushes_held)),
            failed: FailedWrite::open(&dir.join("mark")).map_err(refused)?,
            next_parts_id: AtomicU64::new(last_part.map_or(0, |(id, _)| id) + 1),
            looks: Looks::for_cache(cache_bytes),
            writes: Writes::default(),
            dir: dir.into(),
            census: Mutex::default(),
            grown_bytes: 0.into(),
            tidied_until: 0.into(),
        };
        engine.remove_orphaned_parts().map_err(Unopened::of)?;
        Ok((engine, rolled_back(flushes_held, flushes_made)))
    }
}

impl Engine for SledEngine {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with_stored(space, key, |stored| self.whole(space, key, stored))
    }

    fn get_small(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with_stored(space, key, |stored| small(&Bytes::from_owner(stored)).map(Some))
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
            let (tree, mut uncounted) = (self.space(space), self.looks.begin());
            for item in tree.range::<&[u8], _>((from, to)) {
                let (key, stored) = item.map_err(|e| failed(DOING, e))?;
                uncounted.add(tree, &key, stored.len()).map_err(|e| failed(DOING, e))?;
                if self.visit_stored(space, &key, stored, part, visit)?.is_break() {
                    break;
                }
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
            for key in self.space(space).range::<&[u8], _>((from, to)).keys().rev() {
                if visit(&key.map_err(|e| failed(DOING, e))?).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        const DOING: &str = "write";
        let too_large =
            |w: &Write| matches!(w, Write::Put { value, .. } if value.len() as u64 > VALUE_BYTES_MAX);
        if batch.writes().iter().any(too_large) {
            return Err(EngineError::io(DOING, &io::ErrorKind::FileTooLarge.into()));
        }
        self.writes.guarded(DOING, || {
            let mut room = Vec::new();
            let mut each = batch.writes().iter();
            let written =
                each.try_for_each(|write| self.write(write, &mut room).and_then(|()| self.log.wrote()));
            written.map_err(|e| self.has_failed(DOING, e))
        })
    }

    fn keeps_up(&self) -> bool {
        self.log.keeps_up()
    }

    fn catch_up(&self) {
        self.log.catch_up();
    }

    fn may_leave_gaps(&self) -> bool {
        true
    }

    fn disk_use(&self) -> DiskUse {
        self.measure()
    }

    fn tidy(&self, upkeep: &Upkeep<'_>) -> Result<(), EngineError> {
        const DOING: &str = "empty sparse segments";
        self.writes.guarded(DOING, || self.keep_up_with_writes(upkeep).map_err(|e| self.has_failed(DOING, e)))
    }

    fn compact(&self, upkeep: &Upkeep<'_>) -> Result<bool, EngineError> {
        const DOING: &str = "compact";
        self.writes.guarded(DOING, || self.compact_file(upkeep).map_err(|e| self.has_failed(DOING, e)))
    }

    fn flush(&self) -> Result<(), EngineError> {
        const DOING: &str = "flush";
        let mut commit = self.commit.lock().unwrap_or_else(PoisonError::into_inner);
        let flushes = commit.flushes() + 1;
        self.writes.guarded(DOING, || {
            let counted = self.meta.insert(FLUSHES, &flushes.to_be_bytes());
            counted.and_then(|_| self.log.sync(&mut commit)).map_err(|e| self.has_failed(DOING, e))
        })?;
        commit.count(flushes).map_err(|e| EngineError::io(DOING, &e))
    }
}

fn failed(doing: &'static str, error: ::sled::Error) -> EngineError {
    match error {
        ::sled::Error::Io(error)
            if error.raw_os_error().is_none() && error.to_string().starts_with("could not acquire lock") =>
        {
            EngineError::InUse { doing, why: error.to_string() }
        }
        ::sled::Error::Io(error) => EngineError::io(doing, &error),
        error => EngineError::Damaged { doing, why: error.to_string() },
    }
}

/// Whether the folder's contents are at fault: what the operating system itself refuses is not, unless it is a file that should
/// be there or an offset that cannot be. By the kind alone: sled hands on the system's errors without their number.
fn unopened(error: ::sled::Error) -> Unopened {
    use io::ErrorKind::{
        InvalidData, InvalidInput, IsADirectory, NotADirectory, NotFound, Other, UnexpectedEof,
    };
    let from_contents = match &error {
        ::sled::Error::Io(error) => matches!(
            error.kind(),
            InvalidData | InvalidInput | IsADirectory | NotADirectory | NotFound | Other | UnexpectedEof
        ),
        _ => true,
    };
    match failed("open the engine", error) {
        EngineError::InUse { doing, why } => Unopened::Refused(EngineError::InUse { doing, why }),
        error if from_contents => Unopened::Damaged(error.to_string()),
        error => Unopened::Refused(error),
    }
}

// Keeps the engine's cache to its size.
//
// The engine deals its pages out to 256 lists, and counts what is in a list only once that was looked at 64 times. So 16,384 pages
// that were looked at once each would stay in memory, of up to a third of a megabyte each, whatever the size of the cache. So what
// was read or written is looked at again, the more often the larger it is: about as much again as the cache stays uncounted.

/// So many looks at a page have its list counted.
const LOOKS_MAX: usize = 64;
/// Looks that are not counted yet, in all lists.
const UNCOUNTED_MAX: u64 = 256 * LOOKS_MAX as u64;
/// A leaf is read whole, and has about so many values.
const LEAF_VALUES: usize = 16;

/// For how many bytes there is a look.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Looks {
    bytes_each: usize,
}

impl Looks {
    /// For a cache of this size.
    fn for_cache(bytes: u64) -> Self {
        Self { bytes_each: usize::try_from(bytes / UNCOUNTED_MAX).unwrap_or(usize::MAX).max(512) }
    }

    /// Begins to count what is read or written in the order of its keys.
    fn begin(self) -> Uncounted {
        Uncounted { looks: self, bytes: 0 }
    }

    /// A value of so many bytes was read or written by itself.
    fn count(self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.begin().add(tree, key, bytes.saturating_mul(LEAF_VALUES))
    }
}

/// Bytes that have come into memory since the last look.
#[derive(Debug)]
pub(crate) struct Uncounted {
    looks: Looks,
    bytes: usize,
}

impl Uncounted {
    /// So many bytes more, under this key.
    fn add(&mut self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        for _ in 0..(self.bytes / self.looks.bytes_each).min(LOOKS_MAX) {
            tree.contains_key(key)?;
        }
        self.bytes %= self.looks.bytes_each;
        Ok(())
    }
}

// The engine's log, and how far it is on the disk.
//
// The engine takes what it has written for synced. So it writes over a segment whose pages stand in later ones by now, and after a
// crash believes each segment in front of the newest: a power cut could take from both what had been durable for long. So no
// segment is written before all but the one in front of it are synced. Once one has begun, all in front of it is synced while
// others write on.
//
// If writes are quicker than the disk, clients' writes wait for it before they take the store's lock, once half of a segment is
// full ([`crate::Engine::catch_up`]). So reads go on. The buffer's thread and the flusher may wait, too, but not with that lock.

/// A segment, as places in the log are counted.
const SEGMENT: i64 = SEGMENT_BYTES as i64;
/// The log is looked at once in so many writes: each is followed by a page or two, of up to a sixth of a segment.
const WRITES_A_LOOK: u64 = 4;

#[derive(Debug)]
pub(crate) struct Log {
    behind: Behind,
    db: Db,
    writes: AtomicU64,
    /// Where it ended when it was looked at last.
    end: AtomicI64,
    /// Up to this position of the log, a compaction makes sled truncate its file. It truncates a segment as soon as it writes to the one
    /// after that which replaced it, so all earlier segments are then synced before a new one is written.
    truncates_until: AtomicI64,
}

impl Log {
    /// Of an engine that has just been opened, and has written less than a segment since.
    fn begin(dir: &Path, db: &Db) -> ::sled::Result<Log> {
        // By a handle of its own: the system tells each one, once, of what it could not write.
        let (file, of_thread, end) = (File::open(dir.join("db"))?, db.clone(), end(db)?);
        let behind = Behind::start(SEGMENT, end, move |to| {
            of_thread.context.pagecache.log.make_stable(to - 1)?;
            file.sync_data()
        })?;
        Ok(Log { behind, db: db.clone(), writes: 0.into(), end: end.into(), truncates_until: 0.into() })
    }

    /// To be called after each write. Where a segment has begun it waits, should the disk be so slow, until all is synced that was
    /// in front of the last one.
    fn wrote(&self) -> ::sled::Result<()> {
        if self.writes.fetch_add(1, Ordering::Relaxed).is_multiple_of(WRITES_A_LOOK) {
            self.keep_pace()?;
        }
        Ok(())
    }

    /// Finds the end of the log, and waits for the syncs that have to precede a write there.
    fn keep_pace(&self) -> ::sled::Result<()> {
        let end = end(&self.db)?;
        self.end.fetch_max(end, Ordering::Relaxed);
        self.behind.comes_to(end)?;
        if end < self.truncates_until.load(Ordering::Relaxed) {
            self.behind.wait(self.behind.begins(end))?;
        }
        Ok(())
    }

    /// Whether the disk has kept up with the writes.
    fn keeps_up(&self) -> bool {
        self.behind.keeps_up(self.end.load(Ordering::Relaxed))
    }

    /// Waits until it has.
    fn catch_up(&self) {
        self.behind.catch_up(self.end.load(Ordering::Relaxed));
    }

    /// Writes and syncs all up to where the log ends now. Others may write on: what they begin meanwhile is left alone, for it may
    /// not be written yet.
    fn sync(&self, commit: &mut Commit) -> ::sled::Result<()> {
        let end = end(&self.db)?;
        let begins = self.behind.begins(end);
        self.behind.wait(if end < self.truncates_until.load(Ordering::Relaxed) {
            begins
        } else {
            begins - SEGMENT
        })?;
        self.db.context.pagecache.log.make_stable(end)?;
        commit.sync()?;
        self.behind.done(begins);
        Ok(())
    }
}

/// The place behind all that has been written, by an empty entry that recovery skips.
fn end(db: &Db) -> ::sled::Result<i64> {
    let entry = db.context.pagecache.log.reserve(LogKind::Free, 0, &(), &::sled::pin())?;
    Ok(entry.abort()?.0)
}

// What makes the engine's flush a durable one: syncs of its files, and a count that proves it happened.

/// Handles of our own on the files of an engine that does not sync them itself.
#[derive(Debug)]
struct Commit {
    log: File,
    blobs: PathBuf,
    synced_blobs: BTreeSet<OsString>,
    mark: Mark,
    flushes: u64,
}

impl Commit {
    /// Syncs everything that opening the engine wrote, and the names of it all. Gives the number of
    /// flushes that are known to have been durable once.
    fn open(dir: &Path, log: PathBuf, blobs: PathBuf) -> io::Result<(Commit, u64)> {
        let log = File::open(log)?;
        let (mark, flushes) = Mark::open(&dir.join("mark"))?;
        sync_files_in(&blobs)?;
        sync_files_in(dir)?;
        sync_parent(dir)?;
        Ok((Commit { log, blobs, synced_blobs: BTreeSet::new(), mark, flushes }, flushes))
    }

    /// Counts on from the flushes that the engine holds, if those are more.
    fn after(mut self, flushes_held: u64) -> Commit {
        self.flushes = self.flushes.max(flushes_held);
        self
    }

    /// The number of the last flush.
    fn flushes(&self) -> u64 {
        self.flushes
    }

    /// Returns when all that the engine has written is on stable storage.
    fn sync(&mut self) -> io::Result<()> {
        self.sync_blobs()?;
        self.log.sync_data()
    }

    /// The flush of this number is on stable storage.
    fn count(&mut self, flushes: u64) -> io::Result<()> {
        self.flushes = flushes;
        self.mark.set(flushes)
    }

    /// Pages are kept small enough that there are no blobs; one that is there all the same must be durable.
    fn sync_blobs(&mut self) -> io::Result<()> {
        let mut there = BTreeSet::new();
        for blob in fs::read_dir(&self.blobs)? {
            let blob = blob?;
            if !self.synced_blobs.contains(&blob.file_name()) {
                tracing::warn!(blob = %blob.path().display(), "a page outgrew the log");
                match File::open(blob.path()).and_then(|file| file.sync_all()) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            there.insert(blob.file_name());
        }
        if !there.is_subset(&self.synced_blobs) {
            sync_dir(&self.blobs)?;
        }
        self.synced_blobs = there;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn home() -> (tempfile::TempDir, std::path::PathBuf) {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("engine");
        (home, dir)
    }

    fn open(dir: &Path) -> SledEngine {
        let opened = SledEngine::open(dir, &EngineOptions::default()).unwrap();
        assert_eq!(opened.losses, None);
        opened.engine
    }

    fn put(engine: &SledEngine, key: &[u8], value: &[u8]) {
        let mut batch = Batch::new();
        batch.put(Space::Entries, key, value.to_vec());
        engine.apply(&batch).unwrap();
    }

    /// A crash cuts the writes of a large value anywhere: between its parts, before its head, while the parts of
    /// the value before are removed.
    #[test]
    fn parts_without_a_head_are_removed_on_opening() {
        let (_home, dir) = home();
        let engine = open(&dir);
        let large = vec![5; 3 * PART_BYTES];
        put(&engine, b"kept", &large);
        put(&engine, b"small now", b"small");
        let owners = [(90, &b"never written"[..]), (91, b"kept"), (92, b"small now")];
        for (id, key) in owners {
            engine.parts.insert(part_key(id, 0), owner(Space::Entries, key)).unwrap();
            for number in 1..=2 {
                engine.parts.insert(part_key(id, number), &large[..PART_BYTES]).unwrap();
            }
        }
        engine.flush().unwrap();
        drop(engine);

        let engine = open(&dir);
        assert_eq!(engine.parts.len(), 4, "those of the one large value");
        assert_eq!(engine.get(Space::Entries, b"kept").unwrap().unwrap(), large);
        assert_eq!(engine.get(Space::Entries, b"small now").unwrap().unwrap(), &b"small"[..]);
        put(&engine, b"next", &large);
        assert_eq!(engine.get(Space::Entries, b"next").unwrap().unwrap(), large);
    }

    #[test]
    fn replaced_and_removed_values_leave_no_parts() {
        let (_home, dir) = home();
        let engine = open(&dir);
        for len in [PART_BYTES + 1, 5 * PART_BYTES, 2 * PART_BYTES] {
            put(&engine, b"k", &vec![1; len]);
            assert_eq!(engine.parts.len(), 1 + usize::try_from(part_count(len as u64)).unwrap());
        }
        put(&engine, b"k", b"small");
        assert_eq!(engine.parts.len(), 0);
        put(&engine, b"k", &vec![1; 2 * PART_BYTES]);
        let mut batch = Batch::new();
        batch.remove(Space::Entries, &b"k"[..]);
        engine.apply(&batch).unwrap();
        assert_eq!(engine.parts.len(), 0);
    }

    #[test]
    fn a_large_value_without_all_its_parts_is_damaged_and_never_missing() {
        let (_home, dir) = home();
        let engine = open(&dir);
        put(&engine, b"k", &vec![1; 3 * PART_BYTES]);
        let (key, part) = engine.parts.iter().nth(2).unwrap().unwrap();
        engine.parts.remove(&key).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
        engine.parts.insert(&key, &part[1..]).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
        engine.parts.insert(&key, &part).unwrap();
        assert!(engine.get(Space::Entries, b"k").unwrap().is_some());
        engine.space(Space::Entries).insert(b"k", &[9, 9]).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
    }

    #[test]
    fn lost_flushes_are_noticed() {
        let (_home, dir) = home();
        let engine = open(&dir);
        for i in 0..5 {
            put(&engine, &[i], b"v");
            engine.flush().unwrap();
        }
        // As if the log had lost its end.
        engine.meta.insert(FLUSHES, &3_u64.to_be_bytes()).unwrap();
        engine.meta.flush().unwrap();
        drop(engine);
        // Told until it was taken note of, though the engine has gone on.
        for _ in 0..2 {
            let opened = SledEngine::open(&dir, &EngineOptions::default()).unwrap();
            assert!(opened.losses.unwrap().contains("2 of 5 flushes"));
            opened.engine.flush().unwrap();
        }
        crate::forget_losses(&dir).unwrap();
        open(&dir);
    }

    #[test]
    fn after_a_panic_in_a_write_nothing_more_is_written() {
        let (_home, dir) = home();
        let engine = open(&dir);
        let panicked = engine.writes.guarded::<()>("test", || panic!("on purpose"));
        assert!(matches!(panicked, Err(EngineError::Panicked { .. })));
        let mut batch = Batch::new();
        batch.put(Space::Entries, &b"k"[..], &b"v"[..]);
        assert!(matches!(engine.apply(&batch), Err(EngineError::Panicked { .. })));
        assert!(matches!(engine.flush(), Err(EngineError::Panicked { .. })));
        assert_eq!(engine.get(Space::Entries, b"k").unwrap(), None);
    }

    #[test]
    fn a_second_opening_is_refused_and_moves_nothing() {
        let (_home, dir) = home();
        let engine = open(&dir);
        put(&engine, b"k", b"v");
        engine.flush().unwrap();
        let second = SledEngine::open(&dir, &EngineOptions::default());
        assert!(matches!(second, Err(EngineError::InUse { .. })), "{second:?}");
        assert!(engine.get(Space::Entries, b"k").unwrap().is_some());
    }
}
