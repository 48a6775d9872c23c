//! Pauses a merge (an LSM compaction) before it fills the disk, and during a bulk load.
//!
//! fjall starts merges automatically, even right after it opens, and rejects all writes once a merge has
//! failed. A compaction filter is the only hook into a merge. The filter here keeps every item, but blocks
//! while the disk is full.
//!
//! The tables of a load usually overlap with those of other writes, so each merge would rewrite all that the load has
//! written. Merges are therefore *deferred* until the load pauses or many tables wait.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use parking_lot::Mutex;

use crate::engine::LOAD_PAUSE;
use crate::engine::reserve::{self, free_bytes};

/// Merges and memtable flushes must leave this much free space for the journal (the write-ahead log).
pub(super) const FREE_BYTES_MIN: u64 = 4 << 20;
/// A paused merge resumes once this much space is free. On a full disk, the node releases a preallocated
/// reserve file so that deletes can run. This threshold exceeds the size of that file, so that a merge does
/// not resume and use up the released space.
pub(super) const FREE_BYTES_TO_RESUME_MERGE: u64 = 40 << 20;
/// The number of bytes that a merge writes between two checks of the free space.
const CHECK_INTERVAL_BYTES: u64 = 256 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// fjall's first worker busy-loops while merges occupy all three others.
const DEFERRED_MERGES_MAX: usize = 2;

type FilterFactories = Arc<dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync>;

/// Blocks the merges of one database while the disk is full.
#[derive(Clone)]
pub(super) struct MergeGate(Arc<GateState>);

#[derive(Default)]
struct GateState {
    dir: PathBuf,
    paused_merges: AtomicUsize,
    disabled: AtomicBool,
    deferred_merges: AtomicUsize,
    deferred_until: AssertUnwindSafe<Mutex<Option<Instant>>>,
    #[cfg(test)]
    simulates_full_disk: AtomicBool,
}

impl MergeGate {
    pub(super) fn new(dir: &Path) -> MergeGate {
        MergeGate(Arc::new(GateState { dir: dir.into(), ..GateState::default() }))
    }

    /// Returns the compaction filter factories that install the gate in every tree. Pass them to the database
    /// builder.
    pub(super) fn filter_factories(&self) -> FilterFactories {
        let factory: Arc<dyn Factory> = Arc::new(self.clone());
        Arc::new(move |_| Some(Arc::clone(&factory)))
    }

    pub(super) fn has_paused_merge(&self) -> bool {
        self.0.paused_merges.load(Ordering::Relaxed) > 0
    }

    /// Defers merges until the load's next write, or lets them resume.
    pub(super) fn set_deferred(&self, is_deferred: bool) {
        *self.0.deferred_until.lock() = is_deferred.then(|| Instant::now() + LOAD_PAUSE);
    }

    /// On a disk with little free space, merges are needed to free it.
    fn is_deferred(&self) -> bool {
        let deferred_until = *self.0.deferred_until.lock();
        deferred_until.is_some_and(|until| Instant::now() < until)
            && !self.0.disabled.load(Ordering::Relaxed)
            && !reserve::is_needed_on(&self.0.dir)
    }

    fn wait_while_deferred(&self) {
        let may_wait = self.0.deferred_merges.fetch_add(1, Ordering::Relaxed) < DEFERRED_MERGES_MAX;
        while may_wait && self.is_deferred() {
            thread::sleep(POLL_INTERVAL);
        }
        self.0.deferred_merges.fetch_sub(1, Ordering::Relaxed);
    }

    /// Disables the gate: paused merges fail, and no merge pauses again. Call this before dropping the
    /// database, which waits for its merges.
    pub(super) fn disable(&self) {
        self.0.disabled.store(true, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(super) fn simulate_full_disk(&self, is_full: bool) {
        self.0.simulates_full_disk.store(is_full, Ordering::Relaxed);
    }

    fn free_bytes(&self) -> u64 {
        #[cfg(test)]
        if self.0.simulates_full_disk.load(Ordering::Relaxed) {
            return 0;
        }
        free_bytes(&self.0.dir)
    }

    fn wait_for_space(&self, bytes: u64) -> io::Result<()> {
        let GateState { paused_merges, disabled, .. } = &*self.0;
        // The gate is disabled only while the database is closing or is being compacted offline. No writes
        // need space then, so the merge may run until the disk is full.
        if disabled.load(Ordering::Relaxed) || self.free_bytes() >= FREE_BYTES_MIN + bytes {
            return Ok(());
        }
        tracing::warn!("the disk is full: a merge of tables is paused until there is space");
        paused_merges.fetch_add(1, Ordering::Relaxed);
        while self.free_bytes() < FREE_BYTES_TO_RESUME_MERGE + bytes {
            if disabled.load(Ordering::Relaxed) {
                return Err(io::Error::new(
                    io::ErrorKind::StorageFull,
                    "the engine closed during a paused merge",
                ));
            }
            thread::sleep(POLL_INTERVAL);
        }
        paused_merges.fetch_sub(1, Ordering::Relaxed);
        tracing::info!("the merge of tables resumes");
        Ok(())
    }
}

impl Factory for MergeGate {
    fn name(&self) -> &str {
        "free space"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(GateFilter { gate: self.clone(), bytes_since_check: 0 })
    }
}

struct GateFilter {
    gate: MergeGate,
    bytes_since_check: u64,
}

impl CompactionFilter for GateFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.bytes_since_check += (item.key().len() + item.value()?.len()) as u64;
        if self.bytes_since_check >= CHECK_INTERVAL_BYTES {
            self.gate.wait_while_deferred();
            self.gate.wait_for_space(std::mem::take(&mut self.bytes_since_check))?;
        }
        Ok(Verdict::Keep)
    }
}

#[cfg(test)]
mod tests {
    use fjall::AbstractTree;

    use crate::engine::disk::{EngineOptions, EngineProfile};
    use crate::engine::fjall::OpenDatabase;
    use crate::engine::fjall::directory::WorkerThreads;
    use crate::engine::{Batch, Space};

    #[test]
    fn member_defers_merges_during_a_load_until_many_tables_wait() {
        use EngineProfile::{Follower, Member};
        for (profile, is_load, expected) in [(Member, true, 12), (Member, false, 0), (Follower, true, 0)] {
            let (dir, options) =
                (tempfile::tempdir().unwrap(), EngineOptions { profile, ..Default::default() });
            let (database, _) =
                OpenDatabase::open(&dir.path().join("engine"), &options, WorkerThreads::Disabled)
                    .ok()
                    .unwrap();
            let mut batch = Batch::new();
            batch.put(Space::Entries, &b"key"[..], vec![1]);
            if is_load {
                batch.mark_as_load();
            }
            let defers_after_write = |_: &usize| {
                database.apply(&batch).unwrap();
                database.trees.entries.tree.flush_active_memtable(0).unwrap();
                database.merge_gate.0.deferred_until.lock().is_some()
            };
            assert_eq!((0..20).take_while(defers_after_write).count(), expected);
        }
    }
}
