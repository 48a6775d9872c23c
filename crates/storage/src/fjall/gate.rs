//! Pauses a merge before it fills the disk.
//!
//! fjall starts merges on its own, also right after it opens, and it takes no more writes once one has failed. A compaction filter
//! is the only hook into a merge, so this one keeps every item and waits while the disk is full.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{io, thread};

use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};

use crate::reserve::free_bytes;

/// Merges and new tables leave this many bytes free for the journal.
pub(super) const FREE_BYTES_MIN: u64 = 4 << 20;
/// A paused merge resumes once this much is free. That is more than the reserve file releases, which is meant for deletes.
pub(super) const RESUME_FREE_BYTES: u64 = 40 << 20;
/// A merge checks the free space each time that it has written this many bytes.
const CHECK_INTERVAL_BYTES: u64 = 256 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

type FilterFactories = Arc<dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync>;

/// The gate that all merges of one database pass.
#[derive(Clone)]
pub(super) struct MergeGate(Arc<GateState>);

struct GateState {
    dir: PathBuf,
    paused_merges: AtomicUsize,
    closed: AtomicBool,
}

impl MergeGate {
    pub(super) fn new(dir: &Path) -> MergeGate {
        MergeGate(Arc::new(GateState { dir: dir.into(), paused_merges: 0.into(), closed: false.into() }))
    }

    /// Installs the gate in every tree, when passed to the database's builder.
    pub(super) fn filter_factories(&self) -> FilterFactories {
        let factory: Arc<dyn Factory> = Arc::new(self.clone());
        Arc::new(move |_| Some(Arc::clone(&factory)))
    }

    pub(super) fn has_paused_merge(&self) -> bool {
        self.0.paused_merges.load(Ordering::Relaxed) > 0
    }

    /// Aborts paused merges and pauses no more, because dropping the database waits for them.
    pub(super) fn close(&self) {
        self.0.closed.store(true, Ordering::Relaxed);
    }

    fn wait_for_space(&self, bytes: u64) -> io::Result<()> {
        let GateState { dir, paused_merges, closed } = &*self.0;
        // Once the gate is closed, no write needs the floor, and a merge may run until it fails.
        if closed.load(Ordering::Relaxed) || free_bytes(dir) >= FREE_BYTES_MIN + bytes {
            return Ok(());
        }
        tracing::warn!("the disk is full: a merge of tables is paused until there is space");
        paused_merges.fetch_add(1, Ordering::Relaxed);
        while free_bytes(dir) < RESUME_FREE_BYTES + bytes {
            if closed.load(Ordering::Relaxed) {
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
        Box::new(GateFilter { gate: self.clone(), unchecked_bytes: 0 })
    }
}

struct GateFilter {
    gate: MergeGate,
    unchecked_bytes: u64,
}

impl CompactionFilter for GateFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.unchecked_bytes += (item.key().len() + item.value()?.len()) as u64;
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            self.gate.wait_for_space(std::mem::take(&mut self.unchecked_bytes))?;
        }
        Ok(Verdict::Keep)
    }
}
