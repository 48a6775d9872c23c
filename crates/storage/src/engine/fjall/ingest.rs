//! Writes the records of a bulk load directly to a new table (an SSTable), bypassing the journal and the memtable.

use std::ops::Bound;

use bytes::Bytes;
use fjall::AbstractTree;

use super::gate::FREE_BYTES_TO_RESUME_MERGE;
use super::pacer::L0_RUNS_MAX;
use super::{OpenDatabase, prefixed_bounds, prefixed_key};
use crate::engine::bulk_work::yield_core;
use crate::engine::chunks::encode_inline;
use crate::engine::disk::EngineProfile;
use crate::engine::reserve::free_bytes;
use crate::engine::{Batch, EngineError, Space};

const OPERATION: &str = "ingest records";
/// Fewer bytes than this go through the journal, because they are not worth a file.
const TABLE_BYTES_MIN: u64 = 256 << 10;
/// Merges resume during a load once level 0 of a tree has this many sorted runs.
const DEFERRED_L0_RUNS_MAX: usize = L0_RUNS_MAX * 3 / 4;
const ROWS_PER_YIELD: usize = 1_024;

impl OpenDatabase {
    /// Call this for each write of a load. A follower defers nothing, because its only worker also writes the memtables.
    pub(super) fn defer_merges(&self) {
        let has_room = self.trees.all().iter().all(|tree| tree.tree.l0_run_count() < DEFERRED_L0_RUNS_MAX);
        // Maintenance and all other merges wait for a full merge.
        let has_full_merge = self.full_merge.try_lock().is_none_or(|merge| merge.is_some());
        self.merge_gate.set_deferred(has_room && !has_full_merge && self.profile == EngineProfile::Member);
    }

    /// Implements [`crate::engine::Ingest::ingest`].
    pub(super) fn ingest(&self, records: &[(&[u8], &Bytes)]) -> Result<(), EngineError> {
        let is_ingested = self.panic_guard.run(OPERATION, || {
            self.defer_merges();
            self.try_ingest(records).map_err(|error| self.record_failure(OPERATION, error))
        })?;
        if is_ingested {
            return Ok(());
        }
        // fjall recovers a batch either whole or not at all.
        let mut batch = Batch::with_capacity(records.len());
        for (key, record) in records {
            batch.put(Space::Entries, *key, Bytes::clone(record));
        }
        self.apply(&batch)
    }

    /// Returns false, and writes nothing, if the records should go through the journal instead.
    fn try_ingest(&self, records: &[(&[u8], &Bytes)]) -> fjall::Result<bool> {
        let (Some((first, _)), Some((last, _))) = (records.first(), records.last()) else { return Ok(true) };
        let tree = &self.trees.entries;
        let bytes: u64 = records.iter().map(|(key, record)| (key.len() + record.len()) as u64).sum();
        let bounds = prefixed_bounds(Space::Entries, Bound::Included(first), Bound::Included(last));
        if bytes < TABLE_BYTES_MIN
            // An ingestion may add a sorted run, and bypasses the backpressure that limits those runs.
            || tree.tree.l0_run_count() >= L0_RUNS_MAX
            // An ingestion also writes the memtable to a table.
            || free_bytes(&self.dir) < bytes + tree.tree.active_memtable().size() + FREE_BYTES_TO_RESUME_MERGE
            // A record may replace a large value, which must be removed in the same batch.
            || self.trees.large_values.range(bounds).next().is_some()
        {
            return Ok(false);
        }
        let mut ingestion = tree.start_ingestion()?;
        for rows in records.chunks(ROWS_PER_YIELD) {
            yield_core(rows.len());
            for (key, record) in rows {
                ingestion.write(prefixed_key(Space::Entries, key), encode_inline(record))?;
            }
        }
        // The table must not survive a crash without the earlier writes, which include the store's checkpoint.
        self.journal.sync()?;
        ingestion.finish()?;
        Ok(true)
    }
}
