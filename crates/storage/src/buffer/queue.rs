//! The order of the buffered writes, and the limits on them. This module does no I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::memtable::{LOGGED_BATCH_WEIGHT_MAX, Memtable};
use super::overlay::{BufferedWrite, Scan};
use super::sealed::SealedBatch;
use crate::buffer::commit_log::Segment;
use crate::engine::Space;

/// The backpressure limits on the backlog of sealed batches: the number of batches, of writes and of value
/// bytes. Once a limit is reached, writers block until the backlog is below half of every limit. Without this
/// hysteresis, a repair would take all freed capacity before other writers got any.
///
/// The limits also bound how long a flush waits for earlier writes, typically to a few milliseconds. Batches that
/// wait to be ingested have their own, larger limit.
const SEALED_BATCHES_MAX: usize = 64;
pub(super) const SEALED_WRITES_MAX: usize = 1024;
const SEALED_BYTES_MAX: usize = 4 << 20;
/// Less bulk data than this between two flushes is not worth the syncs of stopping and starting the log.
pub(super) const BULK_WEIGHT_MIN: usize = 512 << 10;
/// A checkpoint has time to spare if it is on course to finish before the next memtable is this full.
const SPARE_TIME_FULLNESS: f64 = 0.75;

/// One step of the work that the engine has yet to receive.
#[derive(Clone)]
pub(super) enum Layer {
    /// A batch that bypasses the log.
    Sealed(Arc<SealedBatch>),
    Memtable(Arc<Memtable>),
    /// The log starts with this segment.
    StartLog(Segment),
    StopLog,
}

impl Layer {
    pub fn as_sealed(&self) -> Option<&Arc<SealedBatch>> {
        if let Layer::Sealed(batch) = self { Some(batch) } else { None }
    }

    fn as_memtable(&self) -> Option<&Arc<Memtable>> {
        if let Layer::Memtable(memtable) = self { Some(memtable) } else { None }
    }

    /// If the layer waits to be ingested, returns the memory that it occupies.
    pub fn ingestion_bytes(&self) -> Option<usize> {
        self.as_sealed()?.ingestion_bytes
    }

    fn get(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        match self {
            Layer::Sealed(batch) => batch.get(space, key).map(Option::<&Bytes>::cloned),
            layer => layer.as_memtable()?.get(space, key),
        }
    }

    /// Returns the first `limit` writes of a scan, whose range must not be empty.
    pub fn read(&self, Scan { space, range, reverse }: Scan<'_>, limit: usize) -> Vec<BufferedWrite> {
        match self {
            Layer::Sealed(batch) => batch.read(space, range, reverse, limit),
            Layer::Memtable(memtable) => memtable.read(space, range, reverse, limit),
            Layer::StartLog(_) | Layer::StopLog => Vec::new(),
        }
    }
}

/// The properties of a batch that decide whether it goes through the log.
#[derive(Clone, Copy)]
pub(super) struct BatchProfile {
    pub weight: usize,
    /// Whether the batch is *bulk data*: part of a load, or large values. Writing it twice costs more than the log saves.
    pub is_bulk: bool,
    pub has_records: bool,
}

#[derive(Default)]
pub(super) struct Queue {
    /// The layers that have not been applied yet, oldest first.
    pub layers: VecDeque<Layer>,
    /// The memtable that receives writes, which is newer than all layers. It exists while the log is in use.
    pub active: Option<Arc<Memtable>>,
    /// The total number of layers that have been applied.
    pub applied_count: u64,
    /// The weight at which the active memtable is due for its checkpoint.
    pub memtable_weight_max: usize,
    /// The share of the current checkpoint that is done, from 0 to 1.
    pub checkpoint_progress: f64,
    unflushed_bulk_weight: usize,
    has_unflushed_ordinary_records: bool,
}

impl Queue {
    /// Returns the total number of layers that have been queued.
    pub fn queued_count(&self) -> u64 {
        self.applied_count + self.layers.len() as u64
    }

    fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        self.layers.iter().filter_map(Layer::as_memtable).chain(&self.active)
    }

    pub fn memtable_weight(&self) -> usize {
        self.memtables().map(|memtable| memtable.weight()).sum()
    }

    /// Returns the memtable for the next batch, or `None` if the batch must be sealed instead.
    pub fn route(&mut self, batch: BatchProfile) -> Option<&Memtable> {
        let is_too_heavy = batch.weight > self.memtable_weight_max.min(LOGGED_BATCH_WEIGHT_MAX);
        if batch.is_bulk || is_too_heavy {
            self.unflushed_bulk_weight = self.unflushed_bulk_weight.saturating_add(batch.weight);
            // After a stop, the next flush waits for the checkpoints. They must be small compared with the bulk data.
            if is_too_heavy || self.unflushed_bulk_weight >= BULK_WEIGHT_MIN.max(self.memtable_weight() / 2) {
                self.stop_log();
            }
        } else {
            self.has_unflushed_ordinary_records |= batch.has_records;
        }
        self.active.as_deref()
    }

    pub fn has_unflushed_bulk_data(&self) -> bool {
        self.unflushed_bulk_weight >= BULK_WEIGHT_MIN
    }

    /// Notes the start of a flush. Returns whether the log should start, because the flush is for ordinary writes.
    pub fn start_flush(&mut self) -> bool {
        let is_ordinary = self.has_unflushed_ordinary_records && !self.has_unflushed_bulk_data();
        (self.has_unflushed_ordinary_records, self.unflushed_bulk_weight) = (false, 0);
        is_ordinary && self.active.is_none()
    }

    pub fn start_log(&mut self, segment: Segment) {
        if self.active.is_none() {
            self.layers.push_back(Layer::StartLog(segment));
            self.active = Some(Arc::new(Memtable::new(segment)));
        }
    }

    pub fn stop_log(&mut self) {
        let Some(memtable) = self.active.take() else { return };
        if memtable.weight() > 0 {
            memtable.finish();
            self.layers.push_back(Layer::Memtable(memtable));
        }
        self.layers.push_back(Layer::StopLog);
    }

    /// Queues the checkpoint of the active memtable if it has reached `weight_min` or filled its segment, and if a file is
    /// free for the next segment. Returns whether it did.
    pub fn rotate(&mut self, weight_min: usize) -> bool {
        let is_due =
            |memtable: &mut Arc<Memtable>| self.layers.is_empty() && memtable.fullness(weight_min) >= 1.0;
        let Some(memtable) = self.active.take_if(is_due) else { return false };
        memtable.finish();
        self.active = Some(Arc::new(Memtable::new(memtable.segment.next())));
        self.layers.push_back(Layer::Memtable(memtable));
        true
    }

    /// Returns whether every frame of the log has its checkpoint.
    pub fn is_log_obsolete(&self) -> bool {
        self.layers.is_empty() && self.active.as_ref().is_none_or(|active| !active.has_frames())
    }

    /// Returns what makes all writes durable: the number of layers that must have been applied, and the later
    /// memtables, which must be in the log. Without such a memtable, the engine must be flushed.
    pub fn flush_plan(&self) -> (u64, Vec<Arc<Memtable>>) {
        let unlogged =
            self.layers.iter().rposition(|layer| layer.as_memtable().is_none()).map_or(0, |last| last + 1);
        let memtables = self.layers.iter().skip(unlogged).filter_map(Layer::as_memtable).chain(&self.active);
        (self.applied_count + unlogged as u64, memtables.cloned().collect())
    }

    /// Returns whether the sealed batches have reached `1 / divisor` of any backpressure limit.
    pub fn backlog_reaches_limit_divided_by(&self, divisor: usize) -> bool {
        let backlog =
            self.layers.iter().filter_map(Layer::as_sealed).filter(|batch| batch.ingestion_bytes.is_none());
        let writes: usize = backlog.clone().map(|sealed_batch| sealed_batch.batch.writes().len()).sum();
        let bytes: usize = backlog.clone().map(|sealed_batch| sealed_batch.bytes).sum();
        backlog.count() * divisor >= SEALED_BATCHES_MAX
            || writes * divisor >= SEALED_WRITES_MAX
            || bytes * divisor >= SEALED_BYTES_MAX
    }

    /// Returns whether writers have outrun the checkpoint. The second half of the active memtable is granted as the
    /// checkpoint proceeds, so that they wait often and briefly instead of once for all of it.
    pub fn is_memtable_full(&self) -> bool {
        let granted = (1.0 + self.checkpoint_progress) / 2.0;
        !self.layers.is_empty()
            && self.active.as_ref().is_some_and(|active| active.fullness(self.memtable_weight_max) >= granted)
    }

    /// Returns whether nothing waits for the current checkpoint, and it will finish well before the next one is due.
    pub fn checkpoint_has_spare_time(&self) -> bool {
        let fullness_max = self.checkpoint_progress * SPARE_TIME_FULLNESS;
        self.layers.len() == 1
            && self
                .active
                .as_ref()
                .is_some_and(|active| active.fullness(self.memtable_weight_max) < fullness_max)
    }

    /// Returns the oldest layers that can be applied together: either a single one, or up to `limit` batches that wait
    /// to be ingested.
    pub fn oldest_run(&self, limit: u64) -> Vec<Layer> {
        let run_len = self.layers.iter().take_while(|layer| layer.ingestion_bytes().is_some()).count();
        self.layers.iter().take(limit.min(run_len.max(1) as u64) as usize).cloned().collect()
    }

    pub fn has_writes(&self, space: Space) -> bool {
        self.layers.iter().filter_map(Layer::as_sealed).any(|batch| !batch.positions(space).is_empty())
            || self.memtables().any(|memtable| memtable.row_count(space) > 0)
    }

    /// Returns the newest buffered write to a key: `Some(None)` for a removal, or `None` if there is no such write.
    pub fn get(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        let in_active = self.active.as_ref().and_then(|active| active.get(space, key));
        in_active.or_else(|| self.layers.iter().rev().find_map(|layer| layer.get(space, key)))
    }

    /// Returns the layers that may affect a scan, newest first. All other writes to its range are already in the engine.
    pub fn overlapping_layers(&self, scan: Scan<'_>) -> Vec<Layer> {
        let may_overlap =
            |layer: &&Layer| layer.as_sealed().is_none_or(|batch| batch.may_overlap(scan.space, scan.range));
        let active = self.active.iter().cloned().map(Layer::Memtable);
        active.chain(self.layers.iter().rev().filter(may_overlap).cloned()).collect()
    }
}
