//! An in-memory engine that simulates a slow disk by delaying flushes and pausing reads.

use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use storage::{
    Batch, BufferControl, DamagedPage, DiskUsage, Engine, EngineError, EngineProperties, KeyVisitor,
    MaintenanceContext, MemoryEngine, Space, Store, ValuePart, Visitor,
};

use super::open_store;

pub struct SlowEngine {
    pub inner: MemoryEngine,
    flush_delay: Duration,
    /// Simulates a disk that is not keeping up with writes. While this is set, waiting for write capacity
    /// panics.
    pub is_backlogged: AtomicBool,
    /// While this is set, every range read from this key on finds damage.
    pub damaged_range_start: Mutex<Option<&'static [u8]>>,
    /// The number of reads to skip, and a hook that runs once during the read after them.
    read_hook: Mutex<Option<(usize, ReadHook)>>,
}

type ReadHook = Box<dyn FnOnce() + Send>;

impl SlowEngine {
    /// Skips `reads_to_skip` reads, and then runs `hook` on another thread after the next read has fetched
    /// its result. That read returns only when the hook has finished.
    pub fn set_read_hook(&self, reads_to_skip: usize, hook: impl FnOnce() + Send + 'static) {
        *self.read_hook.lock().unwrap() = Some((reads_to_skip, Box::new(hook)));
    }

    fn run_read_hook<T>(&self, result: T) -> T {
        let mut slot = self.read_hook.lock().unwrap();
        match slot.take() {
            Some((0, hook)) => {
                drop(slot);
                let (done_tx, done_rx) = mpsc::channel();
                std::thread::spawn(move || {
                    hook();
                    done_tx.send(())
                });
                done_rx.recv_timeout(Duration::from_secs(20)).expect("the read blocked another thread");
            }
            pending => *slot = pending.map(|(reads_to_skip, hook)| (reads_to_skip - 1, hook)),
        }
        result
    }
}

impl Engine for SlowEngine {
    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError> {
        self.run_read_hook(self.inner.get_if(space, key, should_read))
    }
    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        if self.damaged_range_start.lock().unwrap().is_some_and(|start| from == Bound::Included(start)) {
            return Err(EngineError::Damaged { operation: "read a range", reason: "on purpose".into() });
        }
        self.run_read_hook(self.inner.range(space, from, to, part, visit))
    }
    fn range_keys_rev(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: KeyVisitor<'_>,
    ) -> Result<(), EngineError> {
        self.inner.range_keys_rev(space, from, to, visit)
    }
    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        self.inner.apply(batch)
    }
    fn flush(&self) -> Result<(), EngineError> {
        std::thread::sleep(self.flush_delay);
        self.inner.flush()
    }
    fn has_write_capacity(&self) -> bool {
        !self.is_backlogged.load(Ordering::Relaxed)
    }
    fn wait_for_write_capacity(&self) {
        assert!(self.has_write_capacity(), "unexpected wait for write capacity");
    }

    fn get_value_head(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.run_read_hook(self.inner.get_value_head(space, key))
    }
    fn find_damaged_pages(&self, limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        self.inner.find_damaged_pages(limit)
    }
    fn clear_page(&self, page: &DamagedPage) -> Result<(), EngineError> {
        self.inner.clear_page(page)
    }
    fn disk_usage(&self) -> DiskUsage {
        self.inner.disk_usage()
    }
    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        self.inner.run_maintenance(maintenance)
    }
    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        self.inner.compact(maintenance)
    }
    fn properties(&self) -> EngineProperties {
        self.inner.properties()
    }
    fn as_buffer(&self) -> Option<&dyn BufferControl> {
        self.inner.as_buffer()
    }
}

pub fn slow_store(flush_delay: Duration) -> (Arc<SlowEngine>, Arc<Store>) {
    let engine = Arc::new(SlowEngine {
        inner: MemoryEngine::new(),
        flush_delay,
        is_backlogged: AtomicBool::new(false),
        damaged_range_start: Mutex::new(None),
        read_hook: Mutex::new(None),
    });
    let store = Arc::new(open_store(engine.clone()));
    (engine, store)
}
