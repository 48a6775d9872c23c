//! The disk engine that is based on sled 0.34.7. No other module uses sled directly.
//!
//! The design works around these properties of sled:
//!
//! - sled's flush writes to the page cache and starts writeback, but never syncs. A durable commit therefore
//!   also calls `sync_data` on a separate handle to sled's log file, `db`.
//! - If a page exceeds a quarter of a log segment, sled moves it to a *blob* file under `blobs/`. sled
//!   neither syncs that file nor replaces it safely. To keep pages below that size, segments are 2 MiB and
//!   large values are split into chunks. (A leaf page has at most about 20 values, and an inner page about
//!   320 keys.) If a blob appears anyway, a flush syncs it (see `FlushState`).
//! - sled assumes that data is durable as soon as it is written. sled may therefore overwrite the previous
//!   copy of a page before the new copy is synced (see `SledLog`).
//! - Each sled row is expensive, so small rows are packed into pages of our own (see `paged_table`). Elsewhere in
//!   this list, a page is a node of sled's tree.
//! - sled's cache accounting lags behind its memory use (see `CacheAccounting`).
//! - sled writes the files `conf` and `snap.*` only while it opens the database, so this module syncs them
//!   and their directory right afterwards. A crash before that sync can leave partial files, which sled would
//!   read at the next start (see `crash_cleanup`).
//! - After a crash, sled recovers a prefix of its log. A write therefore survives only if all earlier writes
//!   do, so no transaction is needed to keep writes in order.
//! - If an older segment is corrupt, sled skips the rest of that segment and continues with the next.
//!   Corruption can therefore lose old writes but keep newer ones (see
//!   [`EngineProperties::may_lose_writes_out_of_order`]).
//! - sled's recovery overwrites the intact writes that follow damage (see `check`).
//! - sled returns space to the file system only as a side effect of writes (see `compaction`).
//! - sled panics on some corrupt data, so every call catches panics.

mod cache;
mod check;
mod compaction;
mod log;
mod log_file;
mod page;
mod paged_table;
mod rescue;
mod scavenge;
mod snapshot_file;
mod table;

use std::fs::{File, Metadata, TryLockError};
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use bytes::Bytes;
use files::{create_dir_durably, ignore_not_found};
use parking_lot::Mutex;
use rustix::io::Errno;
use sled::{Db, Tree};

use self::cache::CacheAccounting;
use self::compaction::{LiveDataEstimate, live_bytes};
use self::log::{FlushState, SledLog};
use self::paged_table::PagedTable;
use self::table::{PlainTable, RowWrite, Table};
use crate::engine::chunks::{
    CHUNK_BYTES, EncodedValue, FOLLOWER_CHUNK_BYTES, INLINE_BYTES_MAX, INLINE_TAG_BYTES, LargeValueHeader,
    LargeValueId, VALUE_BYTES_MAX, append_inline, chunk_key, decode_chunk_key, decode_inline_or_prefix,
    decode_owner, decode_value, encode_header, encode_owner, is_declined, visit_encoded,
};
use crate::engine::crash_cleanup;
use crate::engine::disk::{
    DiskEngine, EngineKind, EngineOptions, EngineProfile, FoundRowVisitor, OpenError, describe_rollback,
};
use crate::engine::marker::WriteFailureFlag;
use crate::engine::read_retry::copy_readable_file;
use crate::engine::{
    BaseEngine, Batch, BufferControl, DamagedPage, DiskUsage, Engine, EngineError, EngineProperties, Ingest,
    KeyVisitor, MaintenanceContext, PanicGuard, Space, ValuePart, Visitor, WriteOp, catch_panic,
    damaged_error, is_empty_range, panic_message,
};

/// The size of a segment of sled's log. Pages of up to a quarter of this size are stored in the log.
const SEGMENT_BYTES: usize = 2 << 20;
/// The maximum number of attempts to read a large value while concurrent writes keep replacing it.
const READ_ATTEMPTS_MAX: u32 = 64;
/// The key in the `meta` tree that stores the number of flushes. The marker file `mark` stores the same
/// number outside sled. If sled recovers a lower number than the marker has, the database has lost data.
const FLUSH_COUNT_KEY: &[u8] = b"flushes";

/// A disk engine that is backed by a sled database.
#[derive(Debug)]
pub struct SledEngine {
    log: SledLog,
    /// One table per keyspace, in the order of [`Space::index`].
    spaces: [Box<dyn Table>; 5],
    /// The chunks of large values. The key of such a value stores only a *header*, which refers to its chunks
    /// (see the `chunks` module).
    chunks: Tree,
    /// The size of new chunks. Reads accept any size.
    chunk_bytes: usize,
    /// The engine's own metadata, which consists of the flush count. The metadata of the `Store` that uses
    /// this engine is in `spaces`.
    meta: Tree,
    /// Flushes hold this lock while they sync, so writes must never take it.
    flush_state: Mutex<FlushState>,
    failure_flag: WriteFailureFlag,
    /// The highest ID that a large value has received.
    last_large_value_id: AtomicU64,
    cache_bytes: u64,
    cache_accounting: CacheAccounting,
    panic_guard: PanicGuard,
    dir: PathBuf,
    live_data_estimate: Mutex<Option<LiveDataEstimate>>,
    /// The net growth of the live data in bytes, since the last compaction pass started.
    live_growth_bytes: AtomicI64,
    /// The end offset of the log when maintenance last ran. The more bytes were appended since then, the more
    /// work the next run does.
    last_maintenance_offset: AtomicI64,
}

impl SledEngine {
    fn table(&self, space: Space) -> &dyn Table {
        let [entries, key_index, expiry, metadata, tombstones] = self.spaces.each_ref().map(Box::as_ref);
        match space {
            Space::Entries => entries,
            Space::KeyIndex => key_index,
            Space::Expiry => expiry,
            Space::Metadata => metadata,
            Space::Tombstones => tombstones,
        }
    }

    /// Removes orphaned chunks, which belong to no stored value. A crash during the write of a large value
    /// can leave such chunks.
    fn remove_orphaned_chunks(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "remove orphaned chunks";
        catch_panic(OPERATION, || {
            let mut from = chunk_key(0, 0);
            loop {
                let Some((key, first_chunk)) = self
                    .chunks
                    .range(from..)
                    .next()
                    .transpose()
                    .map_err(|e| to_engine_error(OPERATION, e))?
                else {
                    return Ok(());
                };
                let Some((id, index)) = decode_chunk_key(&key) else {
                    return Err(damaged_error(OPERATION, "invalid chunk key"));
                };
                self.cache_accounting
                    .record_access(&self.chunks, &key, self.chunk_bytes)
                    .map_err(|e| to_engine_error(OPERATION, e))?;
                // Chunk 0 stores the value's *owner*: its keyspace and key.
                let owner = (index == 0).then(|| decode_owner(&first_chunk)).flatten();
                let Some((space, key)) = owner else {
                    return Err(damaged_error(OPERATION, "a large value has no valid first chunk"));
                };
                let is_referenced = match self.table(space).get(key) {
                    // The store clears the damaged page, and the next open then removes the chunks.
                    Err(EngineError::DamagedPage) => true,
                    encoded => encoded?.as_deref().and_then(large_value_id) == Some(id),
                };
                if !is_referenced {
                    self.remove_chunks(id).map_err(|e| to_engine_error(OPERATION, e))?;
                }
                let Some(next) = id.checked_add(1) else { return Ok(()) };
                from = chunk_key(next, 0);
            }
        })
    }

    /// Removes the chunks of a large value in reverse order. Chunk 0 is removed last, because it stores the
    /// value's key, which `remove_orphaned_chunks` needs after a crash.
    fn remove_chunks(&self, id: u64) -> ::sled::Result<()> {
        for key in self.chunks.range(chunk_key(id, 0)..=chunk_key(id, u32::MAX)).keys().rev() {
            self.chunks.remove(key?)?;
            self.log.record_write()?;
        }
        Ok(())
    }

    /// Converts the error of a failed write or sync, and sets the failure flag. The page cache may now
    /// contain log data that is not on disk, so the flag makes the next open drop that cache.
    fn flag_write_failure(&self, operation: &'static str, error: ::sled::Error) -> EngineError {
        let _ = self.failure_flag.set();
        to_engine_error(operation, error)
    }

    /// Inserts the owner of a large value and an empty placeholder for each of its chunks, and returns its new ID.
    ///
    /// sled rewrites a leaf when it splits it. If the keys of all chunks exist first, it splits the leaves while they are
    /// small, and then writes each chunk once instead of about four times.
    fn reserve_chunks(&self, space: Space, key: &[u8], value: &[u8]) -> ::sled::Result<LargeValueId> {
        let id = LargeValueId::MIN.saturating_add(self.last_large_value_id.fetch_add(1, Ordering::Relaxed));
        self.chunks.insert(chunk_key(id.get(), 0), encode_owner(space, key))?;
        for (_, index) in value.chunks(self.chunk_bytes).zip(1..) {
            self.chunks.insert(chunk_key(id.get(), index), &[])?;
            self.log.record_write()?;
        }
        Ok(id)
    }

    fn write_chunks(&self, id: LargeValueId, value: &[u8]) -> ::sled::Result<()> {
        let mut cache_tracker = self.cache_accounting.start_scan();
        for (chunk, index) in value.chunks(self.chunk_bytes).zip(1..) {
            let key = chunk_key(id.get(), index);
            self.chunks.insert(key, chunk)?;
            cache_tracker.record_load(&self.chunks, &key, chunk.len())?;
            self.log.record_write()?;
        }
        Ok(())
    }

    /// Applies writes to one space whose keys are strictly ascending. New chunks are written before the rows,
    /// and replaced chunks are removed afterwards, so a crash can leave only orphaned chunks.
    fn write_run(&self, run: &[WriteOp], page_weight_max: usize) -> Result<(), EngineError> {
        let Some((space, ..)) = run.first().map(WriteOp::as_parts) else { return Ok(()) };
        let values = run.iter().filter_map(|write| write.as_parts().2);
        let mut encoded_values = Vec::with_capacity(
            values.map(|value| INLINE_TAG_BYTES + value.len().min(INLINE_BYTES_MAX)).sum(),
        );
        let mut positions = Vec::with_capacity(run.len());
        let mut large_values = Vec::new();
        for (_, key, value) in run.iter().map(WriteOp::as_parts) {
            let start = encoded_values.len();
            match value {
                Some(value) if value.len() > INLINE_BYTES_MAX => {
                    let id = self.reserve_chunks(space, key, value).map_err(write_error)?;
                    encoded_values.extend(encode_header(id, value));
                    large_values.push((id, value));
                }
                Some(value) => append_inline(value, &mut encoded_values),
                None => {}
            }
            positions.push((key, value.map(|_| start..encoded_values.len())));
        }
        large_values
            .into_iter()
            .try_for_each(|(id, value)| self.write_chunks(id, value))
            .map_err(write_error)?;
        let writes: Vec<RowWrite<'_>> = positions
            .into_iter()
            .map(|(key, position)| RowWrite {
                key,
                value: position.and_then(|range| encoded_values.get(range)),
            })
            .collect();
        let mut growth: i64 =
            writes.iter().filter_map(|write| Some(live_bytes(write.key, write.value?))).sum();
        let mut replaced_ids = Vec::new();
        self.table(space).write(&writes, page_weight_max, &self.log, &mut |key, encoded| {
            growth -= live_bytes(key, encoded);
            replaced_ids.extend(large_value_id(encoded));
        })?;
        self.live_growth_bytes.fetch_add(growth, Ordering::Relaxed);
        replaced_ids.into_iter().try_for_each(|id| self.remove_chunks(id)).map_err(write_error)
    }

    /// Reads the encoded value of a key and passes it to `decode`. Returns `None` if the key is absent.
    fn with_encoded(
        &self,
        space: Space,
        key: &[u8],
        decode: impl FnOnce(Bytes) -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        catch_panic("read a value", || self.table(space).get(key)?.map_or(Ok(None), decode))
    }

    /// Returns the full value for `encoded`, which was just read from `key`. Returns `None` if the key has
    /// been removed in the meantime.
    fn read_full_value(
        &self,
        space: Space,
        key: &[u8],
        mut encoded: Bytes,
    ) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        for _ in 0..READ_ATTEMPTS_MAX {
            let header = match decode_value(&encoded) {
                None => return Err(damaged_error(OPERATION, "invalid value encoding")),
                Some(EncodedValue::Inline(_)) => {
                    return Ok(Some(encoded.slice(INLINE_TAG_BYTES..)));
                }
                Some(EncodedValue::Large(header)) => header,
            };
            if let Some(value) = self.read_chunks(header)? {
                return Ok(Some(value));
            }
            // The chunks are incomplete. If the header has changed, the value was replaced concurrently.
            // Otherwise the value is damaged.
            match self.table(space).get(key)? {
                None => return Ok(None),
                Some(current) if current == encoded => {
                    return Err(damaged_error(OPERATION, "a large value has missing chunks"));
                }
                Some(current) => encoded = current,
            }
        }
        Err(damaged_error(OPERATION, "a value was replaced faster than it could be read"))
    }

    /// Assembles a large value. Returns `None` if its chunks are incomplete or do not match `header`.
    fn read_chunks(&self, header: LargeValueHeader<'_>) -> Result<Option<Bytes>, EngineError> {
        let Ok(len) = usize::try_from(header.len) else { return Ok(None) };
        // The preallocation is capped because the length may be corrupt.
        let mut value = Vec::with_capacity(len.min(32 << 20));
        let id = header.id.get();
        let (mut expected_index, mut cache_tracker) = (1, self.cache_accounting.start_scan());
        for chunk in self.chunks.range(chunk_key(id, 1)..=chunk_key(id, u32::MAX)) {
            let (key, chunk) = chunk.map_err(|e| to_engine_error("read a chunk", e))?;
            cache_tracker
                .record_load(&self.chunks, &key, chunk.len())
                .map_err(|e| to_engine_error("read a chunk", e))?;
            if decode_chunk_key(&key) != Some((id, expected_index)) || value.len() + chunk.len() > len {
                return Ok(None);
            }
            value.extend_from_slice(&chunk);
            expected_index += 1;
        }
        let complete = value.len() == len && value.starts_with(header.prefix);
        Ok(complete.then(|| value.into()))
    }
}

impl DiskEngine for SledEngine {
    const KIND: EngineKind = EngineKind::Sled;

    /// Counts only the log file, because sled can rebuild all other files from the log.
    fn recoverable_bytes(dir: &Path) -> Option<u64> {
        dir.join("db").metadata().ok().filter(Metadata::is_file).map(|log| log.len())
    }

    fn copy_for_recovery(dir: &Path, to: &Path) -> io::Result<()> {
        // `db` is sled's log. The marker file `mark` records the flush count and any write failure.
        for name in ["db", "mark"] {
            ignore_not_found(copy_readable_file(&dir.join(name), &to.join(name)))?;
        }
        Ok(())
    }

    fn scavenge(dir: &Path, visit: FoundRowVisitor<'_>) -> io::Result<()> {
        scavenge::scavenge(dir, visit)
    }

    fn check_before_open(dir: &Path, profile: EngineProfile) -> Result<(), OpenError> {
        const OPERATION: &str = "open the engine";
        let to_error = |error: io::Error| OpenError::External(EngineError::io(OPERATION, &error));
        if !dir.join("db").is_file() {
            return Ok(());
        }
        let log = File::open(dir.join("db")).map_err(to_error)?;
        if let Err(TryLockError::WouldBlock) = log.try_lock() {
            return Err(OpenError::External(EngineError::InUse {
                operation: OPERATION,
                reason: "the log is locked".into(),
            }));
        }
        // A child process that is being spawned would share the lock beyond the end of this handle.
        let _ = log.unlock();
        crash_cleanup::clean_sled_dir(dir).map_err(to_error)?;
        match check::find_damage(dir, &log) {
            Ok(check::Damage { replay: Some(reason), .. }) => Err(OpenError::Damaged(reason)),
            Ok(check::Damage { nodes, .. }) => {
                if let Some(Err(error)) = nodes.map(|nodes| rescue::update(dir, &log, &nodes)) {
                    tracing::warn!(%error, "cannot keep the earlier versions of damaged pages for a salvage");
                }
                Ok(())
            }
            // A follower has no writes of its own, and replaces a store that it cannot read.
            Err(error)
                if profile == EngineProfile::Follower && Errno::from_io_error(&error) == Some(Errno::IO) =>
            {
                Err(OpenError::Damaged(format!("the log is unreadable: {error}")))
            }
            Err(error) => Err(to_error(error)),
        }
    }

    fn try_open(dir: &Path, options: &EngineOptions) -> Result<(SledEngine, Option<String>), OpenError> {
        const OPERATION: &str = "open the engine";
        let to_error = |e: io::Error| OpenError::External(EngineError::io(OPERATION, &e));
        create_dir_durably(dir).and_then(|()| crash_cleanup::clean_sled_dir(dir)).map_err(to_error)?;
        let cache_bytes = options.engine_cache_bytes();
        let cache_accounting = CacheAccounting::for_cache(cache_bytes);
        let config = ::sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            // The other half covers the pages that sled has not counted yet, and the allocator's rounding.
            .cache_capacity(cache_bytes / 2)
            .flush_every_ms(None);
        let open = || {
            let db = config.open()?;
            let ((spaces, chunks), meta) = (open_tables(&db, cache_accounting)?, db.open_tree("meta")?);
            let last_chunk = chunks.last()?.and_then(|(key, _)| decode_chunk_key(&key));
            let flush_count = meta
                .get(FLUSH_COUNT_KEY)?
                .and_then(|value| Some(u64::from_be_bytes(value.as_ref().try_into().ok()?)));
            Ok((SledLog::start(dir, &db)?, spaces, chunks, meta, last_chunk, flush_count))
        };
        let (log, spaces, chunks, meta, last_chunk, flush_count) = match catch_unwind(AssertUnwindSafe(open))
        {
            Ok(opened) => opened.map_err(to_open_error)?,
            Err(payload) => {
                return Err(OpenError::Damaged(format!("sled panicked: {}", panic_message(&*payload))));
            }
        };

        let (flush_state, completed_flush_count) =
            FlushState::open(dir, dir.join("db"), dir.join("blobs")).map_err(to_error)?;
        let recovered_flush_count = flush_count.unwrap_or(0);
        let engine = SledEngine {
            log,
            spaces,
            chunks,
            chunk_bytes: match options.profile {
                EngineProfile::Member => CHUNK_BYTES,
                EngineProfile::Follower => FOLLOWER_CHUNK_BYTES,
            },
            meta,
            flush_state: Mutex::new(flush_state.with_recovered_count(recovered_flush_count)),
            failure_flag: WriteFailureFlag::open(&dir.join("mark")).map_err(to_error)?,
            last_large_value_id: AtomicU64::new(last_chunk.map_or(0, |(id, _)| id)),
            cache_bytes: options.cache_bytes,
            cache_accounting,
            panic_guard: PanicGuard::default(),
            dir: dir.into(),
            live_data_estimate: Mutex::default(),
            live_growth_bytes: 0.into(),
            last_maintenance_offset: 0.into(),
        };
        engine.remove_orphaned_chunks().map_err(OpenError::from_engine_error)?;
        Ok((engine, describe_rollback(recovered_flush_count, completed_flush_count)))
    }
}

impl Engine for SledEngine {
    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError> {
        self.with_encoded(space, key, |encoded| match is_declined(&encoded, should_read) {
            true => Ok(None),
            false => self.read_full_value(space, key, encoded),
        })
    }

    fn get_value_head(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with_encoded(space, key, |encoded| decode_inline_or_prefix(&encoded).map(Some))
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        const OPERATION: &str = "read a range";
        if is_empty_range(from, to) {
            return Ok(());
        }
        catch_panic(OPERATION, || {
            self.table(space).scan((from, to), &mut |key, encoded| {
                let read = || self.read_full_value(space, key, Bytes::copy_from_slice(encoded));
                visit_encoded(key, encoded, part, visit, read)
            })
        })
    }

    fn range_keys_rev(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: KeyVisitor<'_>,
    ) -> Result<(), EngineError> {
        const OPERATION: &str = "read a range backwards";
        if is_empty_range(from, to) {
            return Ok(());
        }
        catch_panic(OPERATION, || self.table(space).scan_keys_rev((from, to), visit))
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        const OPERATION: &str = "write";
        let is_too_large = |write: &WriteOp| matches!(write, WriteOp::Put { value, .. } if value.len() as u64 > VALUE_BYTES_MAX);
        if batch.writes().iter().any(is_too_large) {
            return Err(EngineError::io(OPERATION, &io::ErrorKind::FileTooLarge.into()));
        }
        self.panic_guard.run(OPERATION, || {
            let is_ascending = |a: &WriteOp, b: &WriteOp| {
                let ((a_space, a_key, _), (b_space, b_key, _)) = (a.as_parts(), b.as_parts());
                a_space == b_space && a_key < b_key
            };
            let page_weight_max = if batch.is_load() { page::LOAD_WEIGHT_MAX } else { page::WEIGHT_MAX };
            let result = batch
                .writes()
                .chunk_by(is_ascending)
                .try_for_each(|run| self.write_run(run, page_weight_max));
            result.inspect_err(|_| drop(self.failure_flag.set()))
        })
    }

    fn find_damaged_pages(&self, limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        catch_panic("verify the pages", || {
            let mut pages = Vec::new();
            for space in Space::ALL {
                pages.extend(self.table(space).find_damaged_pages(space, limit - pages.len())?);
            }
            Ok(pages)
        })
    }

    fn clear_page(&self, page: &DamagedPage) -> Result<(), EngineError> {
        self.panic_guard.run("clear a page", || self.table(page.space).clear_page(page, &self.log))
    }

    fn disk_usage(&self) -> DiskUsage {
        self.measure_disk_usage()
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        const OPERATION: &str = "drain sparse segments";
        self.panic_guard.run(OPERATION, || {
            self.reclaim_segments_if_disk_is_low(maintenance)
                .map_err(|e| self.flag_write_failure(OPERATION, e))
        })
    }

    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        const OPERATION: &str = "compact";
        self.panic_guard.run(OPERATION, || {
            self.compact_file(maintenance).map_err(|e| self.flag_write_failure(OPERATION, e))
        })
    }

    fn flush(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "flush";
        let mut flush_state = self.flush_state.lock();
        let flush_count = flush_state.flush_count() + 1;
        self.panic_guard.run(OPERATION, || {
            let inserted = self.meta.insert(FLUSH_COUNT_KEY, &flush_count.to_be_bytes());
            inserted
                .and_then(|_| self.log.sync(&mut flush_state))
                .map_err(|e| self.flag_write_failure(OPERATION, e))
        })?;
        flush_state.record_flush(flush_count).map_err(|e| EngineError::io(OPERATION, &e))
    }

    fn has_write_capacity(&self) -> bool {
        true
    }

    fn wait_for_write_capacity(&self) {}

    fn properties(&self) -> EngineProperties {
        EngineProperties {
            may_lose_writes_out_of_order: true,
            seek_cost_in_rows: 8,
            max_reader_threads: usize::MAX,
            cache_bytes: self.cache_bytes,
        }
    }

    fn as_buffer(&self) -> Option<&dyn BufferControl> {
        None
    }
}

impl BaseEngine for SledEngine {
    fn as_ingest(&self) -> Option<&dyn Ingest> {
        None
    }

    fn paged_bytes(&self) -> u64 {
        self.file_bytes()
    }
}

/// Opens the tables, in the order of [`Space::index`], and the tree of chunks. The tree names are part of the disk
/// format.
///
/// A database keeps the layout with which it was created. If it predates pages, all its tables are plain. The
/// metadata is always plain, because its checkpoint changes with every batch.
fn open_tables(db: &Db, cache: CacheAccounting) -> ::sled::Result<([Box<dyn Table>; 5], Tree)> {
    let has_tree = |name: &str| db.tree_names().iter().any(|tree_name| *tree_name == name);
    let has_pages = has_tree("entries.pages") || !has_tree("entries");
    let open_tree =
        |name: &str| db.open_tree(if has_pages { format!("{name}.pages") } else { name.to_owned() });
    let plain = |tree: Tree| -> Box<dyn Table> { Box::new(PlainTable { tree, cache }) };
    let table = |name: &str| -> ::sled::Result<Box<dyn Table>> {
        let tree = open_tree(name)?;
        Ok(if has_pages { Box::new(PagedTable::new(tree, cache)) } else { plain(tree) })
    };
    let tables = [
        table("entries")?,
        table("names")?,
        table("expiry")?,
        plain(db.open_tree("notes")?),
        table("tombstones")?,
    ];
    if has_pages {
        // A binary that predates pages would see an empty database, and its `convert` would discard the data. This
        // row has an invalid value encoding, which makes that command fail instead.
        db.open_tree("entries")?.insert("this database uses pages", &[0xff])?;
    }
    Ok((tables, open_tree("parts")?))
}

/// Returns the ID of the chunks to which an encoded value refers, if it is a large value.
fn large_value_id(encoded: &[u8]) -> Option<u64> {
    match decode_value(encoded)? {
        EncodedValue::Large(header) => Some(header.id.get()),
        EncodedValue::Inline(_) => None,
    }
}

fn read_error(error: ::sled::Error) -> EngineError {
    to_engine_error("read", error)
}

fn write_error(error: ::sled::Error) -> EngineError {
    to_engine_error("write", error)
}

fn to_engine_error(operation: &'static str, error: ::sled::Error) -> EngineError {
    match error {
        ::sled::Error::Io(error)
            if error.raw_os_error().is_none() && error.to_string().starts_with("could not acquire lock") =>
        {
            EngineError::InUse { operation, reason: error.to_string() }
        }
        ::sled::Error::Io(error) => EngineError::io(operation, &restore_os_error(&error).unwrap_or(error)),
        ::sled::Error::Corruption { .. } => damaged_error(operation, "sled has read corrupted data"),
        error => EngineError::Damaged { operation, reason: error.to_string() },
    }
}

/// sled clones an I/O error by formatting it as debug text. This recovers the original from that text.
fn restore_os_error(error: &io::Error) -> Option<io::Error> {
    let text = error.to_string();
    let (code, _) = text.split_once("Os { code: ")?.1.split_once(',')?;
    code.parse().ok().map(io::Error::from_raw_os_error)
}

/// Classifies an error from opening the database as damage or as an external failure, such as a full disk.
/// I/O errors count as external, unless they indicate a missing or malformed file or have the kind `Other`.
/// The check uses the error kind because sled discards the OS error code.
fn to_open_error(error: ::sled::Error) -> OpenError {
    use io::ErrorKind::{
        InvalidData, InvalidInput, IsADirectory, NotADirectory, NotFound, Other, UnexpectedEof,
    };
    let is_damage = match &error {
        ::sled::Error::Io(error) => matches!(
            error.kind(),
            InvalidData | InvalidInput | IsADirectory | NotADirectory | NotFound | Other | UnexpectedEof
        ),
        _ => true,
    };
    match to_engine_error("open the engine", error) {
        EngineError::InUse { operation, reason } => {
            OpenError::External(EngineError::InUse { operation, reason })
        }
        error if is_damage => OpenError::Damaged(error.to_string()),
        error => OpenError::External(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_engine_dir() -> (tempfile::TempDir, std::path::PathBuf) {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        (temp_dir, dir)
    }

    #[test]
    fn cloned_io_error_reads_like_the_original() {
        let original = ::sled::Error::Io(io::Error::from_raw_os_error(28));
        assert_eq!(write_error(original.clone().clone()).to_string(), write_error(original).to_string());
    }

    fn open(dir: &Path) -> SledEngine {
        let opened = SledEngine::open(dir, &EngineOptions::default()).unwrap();
        assert_eq!(opened.loss_description, None);
        opened.engine
    }

    fn put(engine: &SledEngine, key: &[u8], value: &[u8]) {
        let mut batch = Batch::new();
        batch.put(Space::Entries, key, value.to_vec());
        engine.apply(&batch).unwrap();
    }

    /// A crash can interrupt the write of a large value at three points: between two chunks, before the
    /// header is written, or while the chunks of the previous value are being removed.
    #[test]
    fn removes_orphaned_chunks_on_open() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        let large = vec![5; 3 * CHUNK_BYTES];
        put(&engine, b"kept", &large);
        put(&engine, b"small now", b"small");
        let owners = [(90, &b"never written"[..]), (91, b"kept"), (92, b"small now")];
        for (id, key) in owners {
            engine.chunks.insert(chunk_key(id, 0), encode_owner(Space::Entries, key)).unwrap();
            for index in 1..=2 {
                engine.chunks.insert(chunk_key(id, index), &large[..CHUNK_BYTES]).unwrap();
            }
        }
        engine.flush().unwrap();
        drop(engine);

        let engine = open(&dir);
        assert_eq!(engine.chunks.len(), 4, "only the referenced value's chunks remain");
        assert_eq!(engine.get(Space::Entries, b"kept").unwrap().unwrap(), large);
        assert_eq!(engine.get(Space::Entries, b"small now").unwrap().unwrap(), &b"small"[..]);
        put(&engine, b"next", &large);
        assert_eq!(engine.get(Space::Entries, b"next").unwrap().unwrap(), large);
    }

    #[test]
    fn overwrite_and_remove_leave_no_chunks() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        for len in [CHUNK_BYTES + 1, 5 * CHUNK_BYTES, 2 * CHUNK_BYTES] {
            put(&engine, b"k", &vec![1; len]);
            assert_eq!(engine.chunks.len(), 1 + len.div_ceil(CHUNK_BYTES));
        }
        put(&engine, b"k", b"small");
        assert_eq!(engine.chunks.len(), 0);
        put(&engine, b"k", &vec![1; 2 * CHUNK_BYTES]);
        let mut batch = Batch::new();
        batch.remove(Space::Entries, &b"k"[..]);
        engine.apply(&batch).unwrap();
        assert_eq!(engine.chunks.len(), 0);
    }

    #[test]
    fn batch_of_large_values_is_written_about_once() {
        const VALUE_COUNT: u8 = 64;
        const VALUE_BYTES: usize = 64_000;
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        let log_end = || {
            engine.log.wait_for_required_syncs().unwrap();
            engine.log.end_offset.load(Ordering::Relaxed) as usize
        };
        let mut batch = Batch::new();
        for index in 0..VALUE_COUNT {
            batch.put(Space::Entries, vec![index], vec![index; VALUE_BYTES]);
        }
        let start = log_end();
        engine.apply(&batch).unwrap();
        let bytes_per_value = (log_end() - start) / usize::from(VALUE_COUNT);
        assert!((VALUE_BYTES..VALUE_BYTES * 5 / 4).contains(&bytes_per_value), "{bytes_per_value}");
        assert_eq!(engine.get(Space::Entries, &[7]).unwrap().unwrap(), vec![7; VALUE_BYTES]);
    }

    #[test]
    fn missing_chunk_is_reported_as_damage() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        put(&engine, b"k", &vec![1; 3 * CHUNK_BYTES]);
        let (key, chunk) = engine.chunks.iter().nth(2).unwrap().unwrap();
        engine.chunks.remove(&key).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
        engine.chunks.insert(&key, &chunk[1..]).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
        engine.chunks.insert(&key, &chunk).unwrap();
        assert!(engine.get(Space::Entries, b"k").unwrap().is_some());
        let invalid = [RowWrite { key: b"k", value: Some(&[9, 9]) }];
        engine.table(Space::Entries).write(&invalid, page::WEIGHT_MAX, &engine.log, &mut |_, _| {}).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
    }

    impl SledEngine {
        pub(crate) fn overwrite_flush_count(&self, count: u64) {
            self.meta.insert(FLUSH_COUNT_KEY, &count.to_be_bytes()).unwrap();
            self.meta.flush().unwrap();
        }
    }

    #[test]
    fn rejects_writes_after_panic() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        let panicked = engine.panic_guard.run::<()>("test", || panic!("on purpose"));
        assert!(matches!(panicked, Err(EngineError::Panicked { .. })));
        let mut batch = Batch::new();
        batch.put(Space::Entries, &b"k"[..], &b"v"[..]);
        assert!(matches!(engine.apply(&batch), Err(EngineError::Panicked { .. })));
        assert!(matches!(engine.flush(), Err(EngineError::Panicked { .. })));
        assert_eq!(engine.get(Space::Entries, b"k").unwrap(), None);
    }

    #[test]
    fn second_open_fails_and_leaves_data_in_place() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        put(&engine, b"k", b"v");
        engine.flush().unwrap();
        let second = SledEngine::open(&dir, &EngineOptions::default());
        assert!(matches!(second, Err(EngineError::InUse { .. })), "{second:?}");
        assert!(engine.get(Space::Entries, b"k").unwrap().is_some());
    }
}
