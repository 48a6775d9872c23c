//! The background work that fjall does not do on its own.
//!
//! fjall flushes, merges and deletes tables only in response to writes. Deletes are too small to cause any of that, and a node with
//! a full disk takes nothing else. fjall can merge a tree on request only as a whole, which needs space for all of its live data.

use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use fjall::{AbstractTree, Keyspace, PersistMode};

use super::OpenDatabase;
use super::gate::FLOOR_BYTES;
use crate::engine::{DiskUse, Upkeep};
use crate::parts::{Stored, read};
use crate::reserve::free_bytes;

/// The rows are merged once this many names have been removed, and at least this fraction of all rows.
const REMOVED_NAMES_MIN: u64 = 4_096;
const REMOVED_NAMES_FRACTION: u64 = 64;
/// A full merge holds up the tree's other merges, and in the end its writers. More live data than this is merged only on a low disk.
const UNFORCED_BYTES_MAX: u64 = 1 << 30;
/// The approximate size of a row in a table, apart from its key and value.
const ROW_OVERHEAD_BYTES: u64 = 24;
/// fjall recomputes which versions are still in use each time that this many snapshots have been closed.
const SNAPSHOTS_PER_COLLECTION: usize = 10_000;
const POLL: Duration = Duration::from_millis(20);

/// The deletion marks in a tree that has just been opened.
pub(super) fn deletion_marks(tree: &Keyspace) -> u64 {
    let in_memory = tree.tree.active_memtable().iter().filter(|item| item.is_tombstone()).count();
    tree.tree.tombstone_count() + in_memory as u64
}

impl OpenDatabase {
    /// The headroom covers a flush of all tables in memory, followed by a full merge.
    pub(super) fn measure(&self) -> DiskUse {
        let (tables, memory) = (self.table_bytes(), self.memory_bytes());
        let mut headroom = tables + 2 * memory + FLOOR_BYTES;
        // A merge that is under way has already taken a part of it. The listing is skipped where that cannot matter.
        if free_bytes(&self.dir) / 4 < headroom {
            headroom -= self.table_file_bytes().saturating_sub(tables).min(tables + memory);
        }
        DiskUse { stored: tables + memory, headroom, reusable: 0 }
    }

    pub(super) fn tidy_up(&self, upkeep: &Upkeep<'_>) -> fjall::Result<()> {
        // This fails once a background thread has, which an idle node would not notice otherwise.
        self.db.persist(PersistMode::Buffer)?;
        self.release_any_old_versions()?;
        if !upkeep.is_settled {
            return Ok(());
        }
        // An old journal stays until every tree has flushed its part.
        if upkeep.disk_is_low && self.db.journal_count() > 1 && self.has_space_for(self.memory_bytes()) {
            self.flush_tables(&self.trees.each(), upkeep)?;
        }
        // A listing steps over every removed name until a merge into the last level drops the mark.
        let (rows, removed) = (&self.trees.rows, self.removed_names.load(Ordering::Relaxed));
        if removed >= (rows.approximate_len() as u64 / REMOVED_NAMES_FRACTION).max(REMOVED_NAMES_MIN)
            && self.has_space_for(rows.disk_space() + 2 * rows.tree.active_memtable().size())
        {
            self.merge_fully(&[rows], upkeep)?;
        }
        Ok(())
    }

    /// Merges all trees, unless the live data does not fit on the disk or is too large for a disk that is not low.
    pub(super) fn compact_trees(&self, upkeep: &Upkeep<'_>) -> fjall::Result<bool> {
        let is_feasible = |live: u64| {
            (upkeep.disk_is_low || live <= UNFORCED_BYTES_MAX) && self.has_space_for(self.merge_bytes(live))
        };
        if !is_feasible(self.table_bytes() + self.memory_bytes()) && !is_feasible(self.live_bytes()?) {
            return Ok(false);
        }
        let [entries, rows, large] = self.trees.each();
        self.merge_fully(&[large, entries, rows], upkeep)?;
        Ok(true)
    }

    /// The space that a flush and a full merge of this much live data take.
    fn merge_bytes(&self, live: u64) -> u64 {
        live + self.memory_bytes().min(2 * live)
    }

    fn merge_fully(&self, trees: &[&Keyspace], upkeep: &Upkeep<'_>) -> fjall::Result<()> {
        self.removed_names.store(0, Ordering::Relaxed);
        self.flush_tables(trees, upkeep)?;
        for tree in trees.iter().filter(|tree| tree.table_count() > 0 && (upkeep.proceed)()) {
            self.release_old_versions()?;
            self.merge_tree(tree)?;
        }
        self.release_old_versions()
    }

    /// The merge first waits for those that fjall has started, and may need the space of their inputs. This thread releases them.
    fn merge_tree(&self, tree: &Keyspace) -> fjall::Result<()> {
        thread::scope(|scope| {
            let merge =
                thread::Builder::new().name("merge".into()).spawn_scoped(scope, || tree.major_compact());
            // A lack of threads is no failure of the engine.
            let Ok(merge) = merge else { return Ok(()) };
            while !merge.is_finished() {
                thread::sleep(POLL);
                self.release_any_old_versions()?;
            }
            merge.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn release_any_old_versions(&self) -> fjall::Result<()> {
        let any = self.trees.each().iter().any(|tree| tree.tree.version_free_list_len() > 0);
        if any { self.release_old_versions() } else { Ok(()) }
    }

    /// Writes the trees' tables in memory to the disk, and waits for that.
    fn flush_tables(&self, trees: &[&Keyspace], upkeep: &Upkeep<'_>) -> fjall::Result<()> {
        // The flush then leaves out replaced values.
        self.release_old_versions()?;
        // fjall syncs the journal before it flushes, and blocks writers meanwhile. This leaves it little to sync.
        self.journal.sync()?;
        for tree in trees {
            tree.rotate_memtable()?;
            while tree.sealed_memtable_count() > 0 && (upkeep.proceed)() {
                self.db.persist(PersistMode::Buffer)?;
                thread::sleep(POLL);
            }
        }
        Ok(())
    }

    /// Deletes the tables that only superseded versions of a tree refer to, unless a read still uses them. It writes nothing.
    pub(super) fn release_old_versions(&self) -> fjall::Result<()> {
        let (sequence, snapshots) = (&self.db.supervisor.seqno, &self.db.supervisor.snapshot_tracker);
        // A version is released once the watermark is above its successor, and the watermark stays one below the visible number.
        snapshots.publish(sequence.next());
        for _ in 0..SNAPSHOTS_PER_COLLECTION {
            drop(self.db.snapshot());
        }
        let watermark = snapshots.get_seqno_safe_to_gc();
        for tree in self.trees.each() {
            tree.tree.get_version_history_lock().maintenance(tree.path(), watermark)?;
        }
        Ok(())
    }

    /// A paused merge holds a lock that a full merge would wait for.
    fn has_space_for(&self, bytes: u64) -> bool {
        !self.gate.has_paused_merge() && free_bytes(&self.dir) >= bytes + FLOOR_BYTES
    }

    pub(super) fn table_bytes(&self) -> u64 {
        self.trees.each().iter().map(|tree| tree.disk_space()).sum()
    }

    /// Includes tables that are being written, and those that wait to be deleted.
    pub(super) fn table_file_bytes(&self) -> u64 {
        let folders = self.trees.each().map(|tree| fs::read_dir(tree.path().join("tables")));
        let files = folders.into_iter().flatten().flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.db.write_buffer_size()
    }

    /// Reads all rows, but not the large values: their heads hold their lengths.
    pub(super) fn live_bytes(&self) -> fjall::Result<u64> {
        let mut bytes = 0;
        for row in self.trees.entries.iter().chain(self.trees.rows.iter()) {
            let (key, stored) = row.into_inner()?;
            let overhead = key.len() as u64 + ROW_OVERHEAD_BYTES;
            bytes += overhead + stored.len() as u64;
            if let Some(Stored::Cut(head)) = read(&stored) {
                bytes += overhead + head.len;
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fjall::folder::Threads;
    use crate::{Batch, Engine, EngineOptions, Space};

    const SETTLED: Upkeep<'static> = Upkeep { disk_is_low: false, is_settled: true, proceed: &|| true };

    fn open_in(home: &std::path::Path) -> OpenDatabase {
        OpenDatabase::open(&home.join("engine"), &EngineOptions::default(), Threads::Running).ok().unwrap().0
    }

    #[test]
    fn the_marks_of_removed_names_are_dropped_also_after_a_restart() {
        let home = tempfile::tempdir().unwrap();
        let open = || open_in(home.path());
        let mut engine = open();
        for restarts in [false, true] {
            let (mut puts, mut removals) = (Batch::new(), Batch::new());
            puts.put(Space::Names, &b"kept"[..], Vec::new());
            for number in 0..REMOVED_NAMES_MIN {
                puts.put(Space::Names, number.to_be_bytes(), Vec::new());
                removals.remove(Space::Names, number.to_be_bytes());
            }
            engine.apply(&puts).and_then(|()| engine.apply(&removals)).and_then(|()| engine.flush()).unwrap();
            if restarts {
                drop(engine);
                engine = open();
            }
            assert_eq!(deletion_marks(&engine.trees.rows), REMOVED_NAMES_MIN);
            engine.tidy(&SETTLED).unwrap();
            assert_eq!(deletion_marks(&engine.trees.rows), 0);
            assert_eq!(engine.trees.rows.approximate_len(), 2, "one name and the flush number");
        }
    }

    #[test]
    fn merged_tables_are_deleted_without_further_writes() {
        let home = tempfile::tempdir().unwrap();
        let engine = open_in(home.path());
        for _ in 0..2 {
            engine.apply(Batch::new().put(Space::Entries, &b"k"[..], vec![7; 100_000])).unwrap();
            engine.trees.large.rotate_memtable_and_wait().unwrap();
        }
        engine.trees.large.major_compact().unwrap();
        assert!(engine.table_file_bytes() >= engine.table_bytes() + 200_000);
        engine.tidy(&SETTLED).unwrap();
        assert!(engine.table_file_bytes() < engine.table_bytes() + 100_000);
    }
}
