//! An in-memory engine for tests and the simulator, with simulated crashes and fault injection.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::engine::cache_files::{CacheFiles, MemoryCacheFiles};
use crate::engine::chunks::INLINE_BYTES_MAX;
use crate::engine::{
    Batch, BufferControl, DamagedPage, DiskUsage, Engine, EngineError, EngineProperties, INLINE_PREFIX_BYTES,
    KeyVisitor, MaintenanceContext, Space, ValuePart, Visitor, WriteOp, is_empty_range,
};

/// An in-memory engine. Reads see all applied writes, and [`MemoryEngine::crash`] reverts to the durable
/// state. The engine derives the durable state from the current data and an undo log, so that it does not
/// hold a large store in memory twice.
#[derive(Debug, Default)]
pub struct MemoryEngine {
    state: Mutex<MemoryState>,
    may_lose_writes_out_of_order: bool,
    cache_files: MemoryCacheFiles,
}

#[derive(Debug, Default)]
struct MemoryState {
    tables: [MemoryTable; 5],
    /// The undo log, which holds the previous value for each write since the last flush.
    undo_log: Vec<UndoRecord>,
    /// If set, the next `apply` fails after this many writes of its batch.
    fail_apply_after: Option<usize>,
    fail_flush: bool,
    fail_reads: bool,
    apply_count: u64,
    flush_count: u64,
    range_read_count: u64,
}

#[derive(Debug)]
struct UndoRecord {
    space: Space,
    key: Box<[u8]>,
    previous: Option<Bytes>,
}

impl MemoryEngine {
    /// Creates an empty engine.
    #[must_use]
    pub fn new() -> MemoryEngine {
        MemoryEngine::default()
    }

    /// Creates an empty engine for which [`EngineProperties::may_lose_writes_out_of_order`] is true. Use
    /// [`MemoryEngine::crash_torn`] to simulate the loss of a write while later writes survive.
    #[must_use]
    pub fn with_out_of_order_write_loss() -> MemoryEngine {
        MemoryEngine { may_lose_writes_out_of_order: true, ..MemoryEngine::default() }
    }

    /// Simulates a power failure by discarding every write since the last flush. Also clears all injected
    /// faults.
    pub fn crash(&self) {
        self.crash_keeping(0);
    }

    /// Like [`MemoryEngine::crash`], but keeps the first `surviving_writes` unflushed writes. It counts
    /// individual writes, so part of a batch can survive. If the number exceeds
    /// [`MemoryEngine::unflushed_count`], all writes survive.
    pub fn crash_keeping(&self, surviving_writes: usize) {
        let mut state = self.state.lock();
        while state.undo_log.len() > surviving_writes {
            let Some(UndoRecord { space, key, previous }) = state.undo_log.pop() else { break };
            let table = state.table(space);
            match previous {
                Some(value) => table.insert(&key, value),
                None => table.remove(&key),
            };
        }
        // The surviving writes are now durable.
        state.undo_log.clear();
        state.fail_apply_after = None;
        state.fail_flush = false;
        state.fail_reads = false;
    }

    /// Like [`MemoryEngine::crash`], but calls `survives` for each unflushed write in order, and keeps the
    /// write if the call returns true. This simulates a disk that reorders writes. It deliberately violates
    /// the engine contract, which says that a prefix of the writes survives.
    pub fn crash_torn(&self, survives: &mut dyn FnMut() -> bool) {
        let mut state = self.state.lock();
        let mut writes = Vec::with_capacity(state.undo_log.len());
        while let Some(UndoRecord { space, key, previous }) = state.undo_log.pop() {
            let table = state.table(space);
            let new_value = match previous {
                Some(value) => table.insert(&key, value),
                None => table.remove(&key),
            };
            writes.push((space, key, new_value));
        }
        for (space, key, new_value) in writes.into_iter().rev() {
            if survives() {
                let table = state.table(space);
                match new_value {
                    Some(value) => table.insert(&key, value),
                    None => table.remove(&key),
                };
            }
        }
        drop(state);
        self.crash();
    }

    /// Makes the first `count` unflushed writes durable. This simulates a flush that started after those
    /// writes and ran concurrently with later ones.
    pub fn flush_oldest_writes(&self, count: usize) {
        let mut state = self.state.lock();
        state.flush_count += 1;
        let count = count.min(state.undo_log.len());
        state.undo_log.drain(..count);
    }

    /// Returns a new engine that contains only the data that would survive a crash now.
    #[must_use]
    pub fn durable_copy(&self) -> MemoryEngine {
        let state = self.state.lock();
        let mut copy = MemoryState { tables: state.tables.clone(), ..MemoryState::default() };
        for UndoRecord { space, key, previous } in state.undo_log.iter().rev() {
            let table = copy.table(*space);
            match previous {
                Some(value) => table.insert(key, value.clone()),
                None => table.remove(key),
            };
        }
        MemoryEngine {
            state: Mutex::new(copy),
            cache_files: self.cache_files.clone(),
            may_lose_writes_out_of_order: self.may_lose_writes_out_of_order,
        }
    }

    /// Returns the value that a key would have in [`MemoryEngine::durable_copy`].
    #[must_use]
    pub fn durable_value(&self, space: Space, key: &[u8]) -> Option<Bytes> {
        let mut state = self.state.lock();
        match state.undo_log.iter().find(|undo| undo.space == space && *undo.key == *key) {
            Some(first) => first.previous.clone(),
            None => state.table(space).get(key).cloned(),
        }
    }

    /// Returns the number of individual writes since the last flush.
    #[must_use]
    pub fn unflushed_count(&self) -> usize {
        self.state.lock().undo_log.len()
    }

    /// Makes the next `apply` fail after it has applied the first `applied_writes` writes of its batch.
    pub fn fail_next_apply(&self, applied_writes: usize) {
        self.state.lock().fail_apply_after = Some(applied_writes);
    }

    /// Cancels [`MemoryEngine::fail_next_apply`].
    pub fn clear_apply_fault(&self) {
        self.state.lock().fail_apply_after = None;
    }

    /// Makes the next flush fail without making anything durable.
    pub fn fail_next_flush(&self) {
        self.state.lock().fail_flush = true;
    }

    /// Makes every read fail until the next crash.
    pub fn fail_reads(&self) {
        self.state.lock().fail_reads = true;
    }

    /// Returns the total numbers of `apply` calls and flushes.
    #[must_use]
    pub fn call_counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.apply_count, state.flush_count)
    }

    /// Returns the total number of forward range reads.
    #[must_use]
    pub fn range_read_count(&self) -> u64 {
        self.state.lock().range_read_count
    }

    /// Sets or removes a value directly, bypassing the undo log, to simulate corruption on disk.
    pub fn corrupt(&self, space: Space, key: &[u8], value: Option<Bytes>) {
        let mut state = self.state.lock();
        let table = state.table(space);
        match value {
            Some(value) => table.insert(key, value),
            None => table.remove(key),
        };
    }
}

impl MemoryState {
    fn table(&mut self, space: Space) -> &mut MemoryTable {
        let [entries, key_index, expiry, metadata, tombstones] = &mut self.tables;
        match space {
            Space::Entries => entries,
            Space::KeyIndex => key_index,
            Space::Expiry => expiry,
            Space::Metadata => metadata,
            Space::Tombstones => tombstones,
        }
    }

    fn write(&mut self, write: &WriteOp) {
        let (space, key, previous) = match write {
            WriteOp::Put { space, key, value } => {
                (*space, key, self.table(*space).insert(key, value.clone()))
            }
            WriteOp::Remove { space, key } => (*space, key, self.table(*space).remove(key)),
        };
        self.undo_log.push(UndoRecord { space, key: key.as_slice().into(), previous });
    }

    fn check_readable(&self) -> Result<(), EngineError> {
        if self.fail_reads { Err(EngineError::Injected("read")) } else { Ok(()) }
    }
}

impl Engine for MemoryEngine {
    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        _should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError> {
        let mut state = self.state.lock();
        state.check_readable()?;
        Ok(state.table(space).get(key).cloned())
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        state.check_readable()?;
        if is_empty_range(from, to) {
            return Ok(());
        }
        state.range_read_count += 1;
        state.table(space).visit(from, to, part, visit);
        Ok(())
    }

    fn range_keys_rev(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: KeyVisitor<'_>,
    ) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        state.check_readable()?;
        if !is_empty_range(from, to) {
            state.table(space).visit_keys_rev(from, to, visit);
        }
        Ok(())
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        state.apply_count += 1;
        let fail_after = state.fail_apply_after.take();
        for write in batch.writes().iter().take(fail_after.unwrap_or(usize::MAX)) {
            state.write(write);
        }
        match fail_after {
            Some(_) => Err(EngineError::Injected("apply")),
            None => Ok(()),
        }
    }

    fn flush(&self) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        state.flush_count += 1;
        if std::mem::take(&mut state.fail_flush) {
            return Err(EngineError::Injected("flush"));
        }
        state.undo_log.clear();
        Ok(())
    }

    fn get_value_head(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get(space, key)
    }

    fn find_damaged_pages(&self, _limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        Ok(Vec::new())
    }

    fn clear_page(&self, _page: &DamagedPage) -> Result<(), EngineError> {
        Ok(())
    }

    fn has_write_capacity(&self) -> bool {
        true
    }

    fn wait_for_write_capacity(&self) {}

    fn disk_usage(&self) -> DiskUsage {
        DiskUsage::default()
    }

    fn run_maintenance(&self, _maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        Ok(())
    }

    fn compact(&self, _maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        Ok(true)
    }

    fn properties(&self) -> EngineProperties {
        // Additional threads would only contend for the engine's single lock.
        EngineProperties {
            may_lose_writes_out_of_order: self.may_lose_writes_out_of_order,
            seek_cost_in_rows: 8,
            max_reader_threads: 1,
            cache_bytes: 0,
        }
    }

    fn as_buffer(&self) -> Option<&dyn BufferControl> {
        None
    }

    fn cache_files(&self) -> Option<&dyn CacheFiles> {
        Some(&self.cache_files)
    }
}

/// Keys up to this length are stored inline in the map's nodes.
const INLINE_KEY_BYTES: usize = 31;
/// The number of leading bytes of each value that are copied into the map's nodes.
const CACHED_PREFIX_BYTES: usize = 24;

#[derive(Clone, Debug)]
enum CompactKey {
    Inline { len: u8, bytes: [u8; INLINE_KEY_BYTES] },
    Heap(Box<[u8]>),
}

#[derive(Clone, Debug)]
struct ValueWithPrefix {
    prefix: [u8; CACHED_PREFIX_BYTES],
    value: Bytes,
}

/// The ordered map of one space (keyspace). The B-tree's nodes store short keys and value prefixes inline,
/// which saves a pointer dereference in scans that read only keys and value prefixes.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryTable {
    rows: BTreeMap<CompactKey, ValueWithPrefix>,
}

impl MemoryTable {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.rows.get(key).map(|row| &row.value)
    }

    /// Inserts a value and returns the previous one.
    pub(crate) fn insert(&mut self, key: &[u8], value: Bytes) -> Option<Bytes> {
        let mut prefix = [0; CACHED_PREFIX_BYTES];
        prefix.iter_mut().zip(value.iter()).for_each(|(to, from)| *to = *from);
        self.rows
            .insert(CompactKey::new(key), ValueWithPrefix { prefix, value })
            .map(|previous| previous.value)
    }

    /// Removes a key and returns its value.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Bytes> {
        self.rows.remove(key).map(|previous| previous.value)
    }

    /// Visits the rows between two bounds until `visit` breaks, passing at least the requested `part` of each
    /// value. The bounds must not be inverted.
    pub(crate) fn visit(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, part: ValuePart, visit: Visitor<'_>) {
        for (key, row) in self.rows.range::<[u8], _>((from, to)) {
            let value = match part {
                ValuePart::Prefix(bytes)
                    if bytes <= CACHED_PREFIX_BYTES && row.value.len() >= CACHED_PREFIX_BYTES =>
                {
                    row.prefix.get(..bytes).unwrap_or(&row.value)
                }
                ValuePart::InlineOrPrefix if row.value.len() > INLINE_BYTES_MAX => {
                    row.value.get(..INLINE_PREFIX_BYTES).unwrap_or_default()
                }
                _ => &row.value,
            };
            if visit(key.as_slice(), value).is_break() {
                break;
            }
        }
    }

    /// Visits the keys between two bounds in descending order until `visit` breaks. The bounds must not be
    /// inverted.
    fn visit_keys_rev(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: KeyVisitor<'_>) {
        for (key, _) in self.rows.range::<[u8], _>((from, to)).rev() {
            if visit(key.as_slice()).is_break() {
                break;
            }
        }
    }
}

impl CompactKey {
    fn new(key: &[u8]) -> CompactKey {
        let mut bytes = [0; INLINE_KEY_BYTES];
        match bytes.get_mut(..key.len()) {
            Some(slot) => {
                slot.copy_from_slice(key);
                CompactKey::Inline { len: key.len() as u8, bytes }
            }
            None => CompactKey::Heap(key.into()),
        }
    }

    fn as_slice(&self) -> &[u8] {
        match self {
            CompactKey::Inline { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or(bytes),
            CompactKey::Heap(key) => key,
        }
    }
}

impl Borrow<[u8]> for CompactKey {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl Ord for CompactKey {
    fn cmp(&self, other: &CompactKey) -> Ordering {
        self.as_slice().cmp(other.as_slice())
    }
}

impl PartialOrd for CompactKey {
    fn partial_cmp(&self, other: &CompactKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for CompactKey {
    fn eq(&self, other: &CompactKey) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for CompactKey {}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use super::*;

    fn put(engine: &MemoryEngine, key: &str, value: &'static str) {
        let mut batch = Batch::new();
        batch.put(Space::Metadata, key.as_bytes(), value.as_bytes());
        engine.apply(&batch).unwrap();
    }

    fn dump(engine: &MemoryEngine) -> String {
        let mut out = String::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            out += &format!("{}={} ", String::from_utf8_lossy(key), String::from_utf8_lossy(value));
            std::ops::ControlFlow::Continue(())
        };
        engine
            .range(Space::Metadata, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit)
            .unwrap();
        out
    }

    fn engine_with_unflushed_writes() -> MemoryEngine {
        let engine = MemoryEngine::new();
        put(&engine, "a", "1");
        engine.flush().unwrap();
        for (key, value) in [("a", "2"), ("b", "3"), ("a", "4")] {
            put(&engine, key, value);
        }
        engine
    }

    #[test]
    fn torn_crash_keeps_selected_writes() {
        for (survivors, expected) in [
            ([false, false, false], "a=1 "),
            ([true, true, false], "a=2 b=3 "),
            ([false, true, true], "a=4 b=3 "),
            ([false, false, true], "a=4 "),
            ([true, true, true], "a=4 b=3 "),
        ] {
            let engine = engine_with_unflushed_writes();
            let mut decisions = survivors.into_iter();
            engine.crash_torn(&mut || decisions.next().unwrap());
            assert_eq!((dump(&engine), engine.unflushed_count()), (expected.to_owned(), 0));
        }
    }

    #[test]
    fn partial_flush_persists_only_earlier_writes() {
        let engine = engine_with_unflushed_writes();
        engine.flush_oldest_writes(2);
        assert_eq!((dump(&engine), dump(&engine.durable_copy())), ("a=4 b=3 ".into(), "a=2 b=3 ".into()));
        engine.crash();
        assert_eq!(dump(&engine), "a=2 b=3 ");
    }

    #[test]
    fn stores_keys_and_values_of_all_lengths_in_order() {
        let mut table = MemoryTable::default();
        let keys: Vec<Vec<u8>> = (0..70).map(|len| vec![7; len]).collect();
        for key in keys.iter().rev() {
            assert_eq!(table.insert(key, Bytes::from(key.clone())), None);
        }
        for prefix_len in [0, 5, 23, 24, 25, 100] {
            let mut visited = Vec::new();
            table.visit(
                Bound::Unbounded,
                Bound::Unbounded,
                ValuePart::Prefix(prefix_len),
                &mut |key, value| {
                    assert_eq!(value.get(..prefix_len.min(key.len())), key.get(..prefix_len.min(key.len())));
                    visited.push(key.to_vec());
                    ControlFlow::Continue(())
                },
            );
            assert_eq!(visited, keys);
        }
        for key in &keys {
            assert_eq!(table.get(key).map(|value| &value[..]), Some(&key[..]));
            assert_eq!(table.insert(key, Bytes::new()), Some(Bytes::from(key.clone())));
            assert_eq!(table.remove(key), Some(Bytes::new()));
        }
    }
}
