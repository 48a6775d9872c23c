//! Performs the maintenance and compaction that fjall does not start by itself.
//!
//! Here a *tree* is an LSM tree, a *table* is an SSTable and a *merge* is an LSM compaction. A *version* of a
//! tree is the set of its tables at one point in time.
//!
//! fjall flushes memtables, merges tables and deletes obsolete tables only in response to writes. Deletes are
//! too small to trigger that work, and a node with a full disk accepts no other writes. The only merge that
//! can be requested is a full merge (major compaction) of a tree, which needs free space for all of the
//! tree's live data.

use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use fjall::{AbstractTree, Keyspace, PersistMode};

use super::OpenDatabase;
use super::gate::FREE_BYTES_MIN;
use crate::engine::reserve::free_bytes;
use crate::engine::{DiskUsage, MaintenanceContext};

/// The `indexes` tree contains the key index, the ordered list of all keys. The tree is fully merged once
/// enough keys have been removed from that index. The number of removed keys must reach both this minimum and
/// the tree's row count divided by `REMOVED_INDEX_KEYS_DIVISOR`.
const REMOVED_INDEX_KEYS_MIN: u64 = 4_096;
const REMOVED_INDEX_KEYS_DIVISOR: u64 = 64;
/// Unless disk space is low, a full merge runs only if the live data is at most this large. The reason is
/// that a full merge blocks the tree's other merges, and eventually its writers.
const NON_URGENT_MERGE_BYTES_MAX: u64 = 1 << 30;
/// fjall recomputes which versions are still in use only after this many snapshots have been closed.
const SNAPSHOTS_PER_VERSION_GC: usize = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The thread that runs a full merge.
pub(super) type MergeThread = thread::JoinHandle<fjall::Result<()>>;

/// Counts the LSM tombstones in a newly opened tree.
pub(super) fn count_lsm_tombstones(tree: &Keyspace) -> u64 {
    let in_memory = tree.tree.active_memtable().iter().filter(|item| item.is_tombstone()).count();
    tree.tree.tombstone_count() + in_memory as u64
}

/// Returns the result of a full merge that has finished, and clears it.
fn join_if_finished(merge: &mut Option<MergeThread>) -> fjall::Result<()> {
    let Some(merge) = merge.take_if(|merge| merge.is_finished()) else { return Ok(()) };
    merge.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))
}

impl OpenDatabase {
    /// Returns the disk usage. Its `headroom` is the free space needed to flush all memtables and then run a
    /// full merge.
    pub(super) fn measure_disk_usage(&self) -> DiskUsage {
        let (table_bytes, memtable_bytes) = (self.current_table_bytes(), self.memtable_bytes());
        let mut headroom = table_bytes + 2 * memtable_bytes + FREE_BYTES_MIN;
        // A merge in progress has already used part of the headroom. Measuring that part requires a directory
        // listing, which is skipped if the free space is at least four times the headroom.
        if free_bytes(&self.dir) / 4 < headroom {
            headroom -=
                self.all_table_file_bytes().saturating_sub(table_bytes).min(table_bytes + memtable_bytes);
        }
        DiskUsage { stored: table_bytes + memtable_bytes, headroom, reusable: 0 }
    }

    pub(super) fn maintain_tables(&self, maintenance: &MaintenanceContext<'_>) -> fjall::Result<()> {
        // This call returns an error if a background thread has failed. An idle node would not otherwise
        // notice that failure.
        self.db.persist(PersistMode::Buffer)?;
        join_if_finished(&mut self.full_merge.lock())?;
        self.release_old_versions_if_any()?;
        if !maintenance.may_rewrite_data {
            return Ok(());
        }
        // fjall deletes an old journal only after every tree has flushed the writes in it.
        if maintenance.disk_is_low && self.db.journal_count() > 1 && self.has_space_for(self.memtable_bytes())
        {
            self.flush_memtables(&self.trees.all(), maintenance)?;
        }
        // Each removed key leaves an LSM tombstone, which key listings must skip. Only a merge into the last
        // level drops these tombstones.
        let (indexes, removed_keys) = (&self.trees.indexes, self.removed_index_keys.load(Ordering::Relaxed));
        if removed_keys
            >= (indexes.approximate_len() as u64 / REMOVED_INDEX_KEYS_DIVISOR).max(REMOVED_INDEX_KEYS_MIN)
            && self.has_space_for(indexes.disk_space() + 2 * indexes.tree.active_memtable().size())
        {
            self.flush_and_merge_trees(&[indexes], maintenance)?;
        }
        Ok(())
    }

    /// Fully merges all trees. Returns false if a merge runs out of space. Also returns false, and does nothing, in
    /// two cases:
    ///
    /// - The live data does not fit in the free space.
    /// - The live data exceeds `NON_URGENT_MERGE_BYTES_MAX`, and disk space is not low.
    pub(super) fn compact_trees(&self, maintenance: &MaintenanceContext<'_>) -> fjall::Result<bool> {
        let is_feasible = |live_bytes: u64| {
            (maintenance.disk_is_low || live_bytes <= NON_URGENT_MERGE_BYTES_MAX)
                && self.has_space_for(self.space_needed_for_merge(live_bytes))
        };
        // Try the cheap upper bound first, because `live_bytes` reads every row.
        if !is_feasible(self.current_table_bytes() + self.memtable_bytes())
            && !is_feasible(self.live_bytes()?)
        {
            return Ok(false);
        }
        let [entries, indexes, large_values] = self.trees.all();
        self.flush_and_merge_trees(&[large_values, entries, indexes], maintenance)
    }

    /// Returns the free space needed to flush the memtables and fully merge `live_bytes` of data.
    fn space_needed_for_merge(&self, live_bytes: u64) -> u64 {
        live_bytes + self.memtable_bytes().min(2 * live_bytes)
    }

    /// Returns false if the work was interrupted because a merge ran out of disk space.
    fn flush_and_merge_trees(
        &self,
        trees: &[&Keyspace],
        maintenance: &MaintenanceContext<'_>,
    ) -> fjall::Result<bool> {
        let removed_keys = self.removed_index_keys.swap(0, Ordering::Relaxed);
        self.flush_memtables(trees, maintenance)?;
        for tree in trees.iter().filter(|tree| tree.table_count() > 0 && (maintenance.should_continue)()) {
            self.release_old_versions()?;
            if !self.merge_tree(tree)? {
                self.removed_index_keys.fetch_add(removed_keys, Ordering::Relaxed);
                return Ok(false);
            }
        }
        self.release_old_versions().map(|()| true)
    }

    /// Fully merges a tree on a helper thread. Returns false if a paused merge keeps it from finishing.
    fn merge_tree(&self, tree: &Keyspace) -> fjall::Result<bool> {
        let mut full_merge = self.full_merge.lock();
        if !self.wait_for_merge(&mut full_merge)? {
            return Ok(false);
        }
        let tree = tree.clone();
        // A failure to spawn a thread is not an engine failure, so the merge is just skipped.
        *full_merge = thread::Builder::new().name("merge".into()).spawn(move || tree.major_compact()).ok();
        self.wait_for_merge(&mut full_merge)
    }

    /// Waits for a full merge, and keeps deleting obsolete tables meanwhile. The full merge first waits for
    /// fjall's background merges. Those merges leave obsolete tables, and the full merge may need their space.
    ///
    /// Returns false, and leaves the thread running, as soon as any merge is paused. The caller must then be free
    /// to start the offline compaction, which may be the only way to get the space back.
    fn wait_for_merge(&self, merge: &mut Option<MergeThread>) -> fjall::Result<bool> {
        while merge.as_ref().is_some_and(|merge| !merge.is_finished()) {
            thread::sleep(POLL_INTERVAL);
            self.release_old_versions_if_any()?;
            if self.merge_gate.has_paused_merge() {
                return Ok(false);
            }
        }
        join_if_finished(merge).map(|()| true)
    }

    fn release_old_versions_if_any(&self) -> fjall::Result<()> {
        let has_old_versions = self.trees.all().iter().any(|tree| tree.tree.version_free_list_len() > 0);
        if has_old_versions { self.release_old_versions() } else { Ok(()) }
    }

    /// Flushes the memtables of `trees` to disk and waits for the flushes to finish. The wait ends early if a merge
    /// is paused, because that merge may occupy the only worker thread.
    fn flush_memtables(
        &self,
        trees: &[&Keyspace],
        maintenance: &MaintenanceContext<'_>,
    ) -> fjall::Result<()> {
        // Releasing old versions first lets the flush omit overwritten values.
        self.release_old_versions()?;
        // fjall blocks writers while it syncs the journal before a flush. Syncing here first keeps that pause
        // short.
        self.journal.sync()?;
        for tree in trees {
            tree.rotate_memtable()?;
            while tree.sealed_memtable_count() > 0
                && !self.merge_gate.has_paused_merge()
                && (maintenance.should_continue)()
            {
                // This call fails if a background thread has failed, which ends the wait.
                self.db.persist(PersistMode::Buffer)?;
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Releases each tree's old versions, unless a read still uses them. This deletes the tables that belong
    /// only to those versions, and writes nothing to the disk.
    pub(super) fn release_old_versions(&self) -> fjall::Result<()> {
        let (sequence, snapshots) = (&self.db.supervisor.seqno, &self.db.supervisor.snapshot_tracker);
        // fjall releases a version once the next version's sequence number is *safe* for garbage collection.
        // The highest safe number is one below the latest number that was published (made visible to reads).
        // Publishing a new number therefore makes the current one safe.
        snapshots.publish(sequence.next());
        // Close enough snapshots to make fjall recompute the safe number.
        for _ in 0..SNAPSHOTS_PER_VERSION_GC {
            drop(self.db.snapshot());
        }
        let gc_seqno = snapshots.get_seqno_safe_to_gc();
        for tree in self.trees.all() {
            tree.tree.get_version_history_lock().maintenance(tree.path(), gc_seqno)?;
        }
        Ok(())
    }

    /// Returns whether work that needs `bytes` of free space can start. Returns false while a merge is paused
    /// for lack of space, because the paused merge holds a lock that a full merge needs.
    fn has_space_for(&self, bytes: u64) -> bool {
        !self.merge_gate.has_paused_merge() && free_bytes(&self.dir) >= bytes + FREE_BYTES_MIN
    }

    pub(super) fn current_table_bytes(&self) -> u64 {
        self.trees.all().iter().map(|tree| tree.disk_space()).sum()
    }

    /// Returns the size of all table files, including those that are still being written or are waiting to be
    /// deleted.
    pub(super) fn all_table_file_bytes(&self) -> u64 {
        let dirs = self.trees.all().map(|tree| fs::read_dir(tree.path().join("tables")));
        let files = dirs.into_iter().flatten().flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
    }

    /// Returns the size of the memtables that are not on disk yet. During a flush, it is an upper bound.
    pub(super) fn memtable_bytes(&self) -> u64 {
        let sizes = self.trees.all().map(|tree| {
            let active_bytes = tree.tree.active_memtable().size();
            // The size of a sealed memtable is available only in a sum that counts it once for each version.
            if tree.sealed_memtable_count() == 0 {
                active_bytes
            } else {
                tree.tree.version_memtable_size_sum()
            }
        });
        // fjall's own total is an upper bound too, because it still counts the memtables that ingestions flushed.
        self.db.write_buffer_size().min(sizes.iter().sum())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::engine::disk::EngineOptions;
    use crate::engine::fjall::FjallEngine;
    use crate::engine::fjall::directory::WorkerThreads;
    use crate::engine::{Batch, Engine, Space};

    const MAINTENANCE: MaintenanceContext<'static> =
        MaintenanceContext { disk_is_low: false, may_rewrite_data: true, should_continue: &|| true };

    fn incompressible_value(len: usize) -> Vec<u8> {
        StdRng::seed_from_u64(1).random_iter().take(len).collect()
    }

    fn open_in(temp_dir: &std::path::Path) -> OpenDatabase {
        OpenDatabase::open(&temp_dir.join("engine"), &EngineOptions::default(), WorkerThreads::Enabled)
            .ok()
            .unwrap()
            .0
    }

    #[test]
    fn drops_key_index_tombstones_even_after_restart() {
        let temp_dir = tempfile::tempdir().unwrap();
        let open = || open_in(temp_dir.path());
        let mut engine = open();
        for restart in [false, true] {
            let (mut puts, mut removals) = (Batch::new(), Batch::new());
            puts.put(Space::KeyIndex, &b"kept"[..], Vec::new());
            for number in 0..REMOVED_INDEX_KEYS_MIN {
                puts.put(Space::KeyIndex, number.to_be_bytes(), Vec::new());
                removals.remove(Space::KeyIndex, number.to_be_bytes());
            }
            engine.apply(&puts).and_then(|()| engine.apply(&removals)).and_then(|()| engine.flush()).unwrap();
            if restart {
                drop(engine);
                engine = open();
            }
            assert_eq!(count_lsm_tombstones(&engine.trees.indexes), REMOVED_INDEX_KEYS_MIN);
            engine.run_maintenance(&MAINTENANCE).unwrap();
            assert_eq!(count_lsm_tombstones(&engine.trees.indexes), 0);
            assert_eq!(engine.trees.indexes.approximate_len(), 2, "the kept key and the flush counter");
        }
    }

    /// The caller must regain control, because only it can start the offline compaction that frees the space.
    #[test]
    fn compaction_returns_when_its_merge_is_paused() {
        for does_space_return in [true, false] {
            let temp_dir = tempfile::tempdir().unwrap();
            let engine = open_in(temp_dir.path());
            engine.apply(Batch::new().put(Space::Entries, &b"k"[..], incompressible_value(500_000))).unwrap();
            engine.apply(Batch::new().remove(Space::KeyIndex, &b"removed"[..])).unwrap();
            engine.merge_gate.simulate_full_disk(true);
            let (sender, receiver) = std::sync::mpsc::channel();
            thread::spawn(move || drop(sender.send((engine.compact(&MAINTENANCE), engine))));
            let (result, engine) =
                receiver.recv_timeout(Duration::from_secs(60)).expect("the compaction hangs");
            assert!(!result.unwrap() && engine.merge_gate.has_paused_merge());
            assert_eq!(engine.removed_index_keys.load(Ordering::Relaxed), 1, "the index is not merged yet");
            if does_space_return {
                engine.merge_gate.simulate_full_disk(false);
                while engine.full_merge.lock().is_some() {
                    engine.run_maintenance(&MAINTENANCE).unwrap();
                    thread::sleep(POLL_INTERVAL);
                }
                assert!(!engine.merge_gate.has_paused_merge() && engine.compact(&MAINTENANCE).unwrap());
            }
            drop(engine);
            let reopened = FjallEngine::new(open_in(temp_dir.path()), &EngineOptions::default());
            assert_eq!(reopened.get(Space::Entries, b"k").unwrap().unwrap().len(), 500_000);
        }
    }

    #[test]
    fn counts_a_memtable_until_an_ingestion_flushes_it() {
        let temp_dir = tempfile::tempdir().unwrap();
        let engine = open_in(temp_dir.path());
        for number in 0..1_000_u32 {
            engine.apply(Batch::new().put(Space::Entries, number.to_be_bytes(), vec![0; 100])).unwrap();
        }
        let written = engine.memtable_bytes();
        assert!(written > 100_000);
        // This call seals the memtable without scheduling its flush.
        engine.trees.entries.tree.rotate_memtable().unwrap();
        assert_eq!(engine.memtable_bytes(), written);

        let record = bytes::Bytes::from(incompressible_value(500));
        let keys: Vec<[u8; 4]> = (1_000..2_000).map(u32::to_be_bytes).collect();
        engine.ingest(&keys.iter().map(|key| (&key[..], &record)).collect::<Vec<_>>()).unwrap();
        assert!(engine.memtable_bytes() < written - 100_000, "{} of {written}", engine.memtable_bytes());
    }

    #[test]
    fn deletes_obsolete_tables_without_further_writes() {
        let temp_dir = tempfile::tempdir().unwrap();
        let engine = open_in(temp_dir.path());
        for _ in 0..2 {
            engine.apply(Batch::new().put(Space::Entries, &b"k"[..], incompressible_value(100_000))).unwrap();
            engine.trees.large_values.rotate_memtable_and_wait().unwrap();
        }
        engine.trees.large_values.major_compact().unwrap();
        assert!(engine.all_table_file_bytes() >= engine.current_table_bytes() + 200_000);
        engine.run_maintenance(&MAINTENANCE).unwrap();
        assert!(engine.all_table_file_bytes() < engine.current_table_bytes() + 100_000);
    }
}
