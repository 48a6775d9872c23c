//! A memory engine whose flushes and reads take a while, as a disk's do.

use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use storage::{Batch, Engine, EngineError, MemoryEngine, Part, Space, Store, Visit, VisitKey};

use super::open;

pub struct Slow {
    pub inner: MemoryEngine,
    flush: Duration,
    /// Whether the disk has not kept up. Nobody is to wait for it then.
    pub behind: AtomicBool,
    /// What others do while a read is on its way back: once, after so many reads.
    meanwhile: Mutex<Option<(usize, Meanwhile)>>,
}

type Meanwhile = Box<dyn FnOnce() + Send>;

impl Slow {
    /// The read after so many others returns only once `meanwhile` is done.
    pub fn hold_read(&self, after: usize, meanwhile: impl FnOnce() + Send + 'static) {
        *self.meanwhile.lock().unwrap() = Some((after, Box::new(meanwhile)));
    }

    fn after_read<T>(&self, read: T) -> T {
        let mut waiting = self.meanwhile.lock().unwrap();
        match waiting.take() {
            Some((0, meanwhile)) => {
                drop(waiting);
                let (done, is_done) = mpsc::channel();
                std::thread::spawn(move || {
                    meanwhile();
                    done.send(())
                });
                is_done.recv_timeout(Duration::from_secs(20)).expect("a read holds up the others");
            }
            later => *waiting = later.map(|(after, meanwhile)| (after - 1, meanwhile)),
        }
        read
    }
}

impl Engine for Slow {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.after_read(self.inner.get(space, key))
    }
    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: Part,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.after_read(self.inner.range(space, from, to, part, visit))
    }
    fn keys_back(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: VisitKey<'_>,
    ) -> Result<(), EngineError> {
        self.inner.keys_back(space, from, to, visit)
    }
    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        self.inner.apply(batch)
    }
    fn flush(&self) -> Result<(), EngineError> {
        std::thread::sleep(self.flush);
        self.inner.flush()
    }
    fn keeps_up(&self) -> bool {
        !self.behind.load(Ordering::Relaxed)
    }
    fn catch_up(&self) {
        assert!(self.keeps_up(), "somebody waits for the disk");
    }
}

pub fn slow(flush: Duration) -> (Arc<Slow>, Arc<Store>) {
    let engine = Arc::new(Slow {
        inner: MemoryEngine::new(),
        flush,
        behind: AtomicBool::new(false),
        meanwhile: Mutex::new(None),
    });
    let store = Arc::new(open(engine.clone()));
    (engine, store)
}
