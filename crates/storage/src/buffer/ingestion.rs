//! Collects the batches of a bulk load for an engine that can ingest sorted records (see [`crate::engine::Ingest`]).
//!
//! An ingestion creates a file and takes several syncs, so it pays off only for megabytes of records. A later write
//! is not durable until those records are. Batches are therefore collected only while no client writes records.
//! Background batches, such as those of rumors, are collected with those of the load.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::queue::Layer;
use super::sealed::SealedBatch;
use crate::engine::bulk_work::yield_core;
use crate::engine::checksum;
use crate::engine::chunks::INLINE_BYTES_MAX;
use crate::engine::reserve::Reserve;
use crate::engine::{BaseEngine, Batch, BatchKind, EngineError, LOAD_PAUSE, Space, WriteOp};

/// Batches are collected once no ordinary batch has written a record for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// The approximate memory that a buffered write takes in addition to its key and value.
const WRITE_OVERHEAD_BYTES: usize = 72;
/// A flush may cut a run of batches short. A run that takes less memory than this is not worth a file.
const RUN_BYTES_MIN: usize = 1 << 20;

/// Decides which batches wait to be ingested, and for how long.
pub(super) struct IngestionPolicy {
    /// The memory that a run of batches should reach, or `None` if the engine cannot ingest records.
    run_bytes: Option<usize>,
    last_ordinary_write: Mutex<Option<Instant>>,
    last_load: Mutex<Option<Instant>>,
}

impl IngestionPolicy {
    pub fn new(engine: &impl BaseEngine) -> Self {
        let run_bytes = engine.as_ingest().map(|ingest| ingest.batch_bytes());
        Self { run_bytes, last_ordinary_write: Mutex::default(), last_load: Mutex::default() }
    }

    /// Returns the memory that `batch` occupies if it should wait to be ingested. Must be called for every batch.
    pub fn admit(&self, batch: &Batch, reserve: Option<&Reserve>) -> Option<usize> {
        self.run_bytes?;
        let mut last_ordinary_write = self.last_ordinary_write.lock();
        if batch.is_load() {
            *self.last_load.lock() = Some(Instant::now());
        } else if batch.kind == BatchKind::Background {
            self.last_load.lock().filter(|written_at| written_at.elapsed() < LOAD_PAUSE)?;
        } else {
            if changes_records(batch) {
                *last_ordinary_write = Some(Instant::now());
            }
            return None;
        }
        if last_ordinary_write.is_some_and(|written_at| written_at.elapsed() < QUIET_PERIOD) {
            return None;
        }
        // If another process fills the disk, the buffered batches must fit in the reserve.
        if reserve.is_some_and(Reserve::is_needed) {
            return None;
        }
        // An ingestion writes its records after all other rows. A batch with a removal or a large value depends on
        // the order of its writes, so it is not ingested.
        let memory_bytes = |write: &WriteOp| {
            let (_, key, value) = write.as_parts();
            let value = value.filter(|value| value.len() <= INLINE_BYTES_MAX)?;
            Some(WRITE_OVERHEAD_BYTES + key.len() + value.len())
        };
        batch.writes().iter().map(memory_bytes).sum()
    }

    /// Returns whether the background thread should apply the layers now.
    pub fn is_due(&self, layers: &VecDeque<Layer>) -> bool {
        layers.iter().any(|layer| layer.ingestion_bytes().is_none())
            || self.run_bytes.is_some_and(|run_bytes| waiting_bytes(layers) >= run_bytes)
    }

    /// Returns whether writers must wait. The next run may fill while the previous one is written.
    pub fn is_full(&self, layers: &VecDeque<Layer>) -> bool {
        self.run_bytes.is_some_and(|run_bytes| waiting_bytes(layers) >= 2 * run_bytes)
    }
}

pub(super) fn waiting_bytes(layers: &VecDeque<Layer>) -> usize {
    layers.iter().filter_map(Layer::ingestion_bytes).sum()
}

/// A TTL update of a large value writes an amendment instead of a record, but it does write the expiry index.
pub(super) fn changes_records(batch: &Batch) -> bool {
    batch.writes().iter().any(|write| matches!(write.as_parts().0, Space::Entries | Space::Expiry))
}

/// Applies consecutive batches. If they are ingested, their index rows and their checkpoint are written first, so
/// a crash can leave only stale index rows, which are harmless.
pub(super) fn apply_run(engine: &impl BaseEngine, run: &[Arc<SealedBatch>]) -> Result<(), EngineError> {
    let run_bytes: usize = run.iter().filter_map(|batch| batch.ingestion_bytes).sum();
    let Some(ingest) = engine.as_ingest().filter(|_| run_bytes >= RUN_BYTES_MIN) else {
        return run.iter().try_for_each(|sealed_batch| {
            if sealed_batch.batch.is_load() {
                yield_core(sealed_batch.batch.writes().len());
            }
            engine.apply(&sealed_batch.batch)
        });
    };
    let (mut records, mut checkpoints) = (Vec::new(), Vec::new());
    for sealed_batch in run {
        let mut index_rows = Vec::new();
        for write in sealed_batch.batch.writes() {
            match write.as_parts() {
                (Space::Entries, key, Some(record)) => records.push((key, record)),
                _ if checksum::is_checkpoint(write) => checkpoints.push(write),
                _ => index_rows.push(write.clone()),
            }
        }
        if !index_rows.is_empty() {
            engine.apply(&index_rows.into())?;
        }
    }
    let first_and_last = checkpoints.first().zip(checkpoints.last());
    if let Some(checkpoint) = first_and_last.and_then(|(first, last)| checksum::span_checkpoints(first, last))
    {
        engine.apply(&vec![checkpoint].into())?;
    }
    // The sort is stable, so the last write to a key wins.
    records.sort_by_key(|(key, _)| *key);
    records.dedup_by(|later, kept| {
        let is_same_key = later.0 == kept.0;
        if is_same_key {
            *kept = *later;
        }
        is_same_key
    });
    ingest.ingest(&records)
}
