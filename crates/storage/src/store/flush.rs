//! Flushing, and the callbacks that measure flushes and wake the flusher (the background flush thread).

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::{Seq, Store, StoreError};
use crate::engine::EngineError;

impl Store {
    /// Returns the sequence number up to which all writes are on stable storage.
    #[must_use]
    pub fn durable_seq(&self) -> Seq {
        Seq(self.durable_seq.load(Ordering::Acquire))
    }

    /// Makes all earlier writes durable and returns the last sequence number. Does nothing if they are
    /// already durable.
    ///
    /// # Errors
    /// Returns an error if durability cannot be confirmed. The store then rejects all further writes.
    pub fn flush(&self) -> Result<Seq, StoreError> {
        let _flush_lock = self.flush_lock.lock();
        self.ensure_not_stopped()?;
        let hints_end = self.hints().prepare_flush();
        let last_seq = self.last_seq();
        if self.durable_seq() < last_seq {
            self.flush_engine(last_seq)?;
        }
        if let Some(end) = hints_end {
            // This counts as a flush, so that the node notices if the write hangs.
            let _flush_guard = self.flush_observer.start_flush();
            self.hints().write_durable(end);
        }
        Ok(last_seq)
    }

    /// Flushes the engine and marks all writes up to `last_seq` as durable. Calls must not overlap, and
    /// `last_seq` must have been read before the call.
    pub(super) fn flush_engine(&self, last_seq: Seq) -> Result<(), StoreError> {
        self.run_flush(|| self.engine.flush())?;
        self.durable_seq.store(last_seq.0, Ordering::Release);
        Ok(())
    }

    /// Runs an engine call that makes writes durable, and reports it to the flush callback. A failure stops the store.
    pub(super) fn run_flush(
        &self,
        flush: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(), StoreError> {
        let flush_guard = self.flush_observer.start_flush();
        let result = flush();
        drop(flush_guard);
        result.map_err(|error| self.stop_for_failure(&format!("a flush failed: {error}")))
    }

    /// Registers a callback for all future flushes. Flushes never overlap. Only the first registration has an
    /// effect.
    pub fn on_flush(&self, callback: FlushCallback) {
        let _ = self.flush_observer.0.set(callback);
    }

    /// Sets the callback that wakes the flusher, replacing any previous one. The first write after
    /// [`Store::try_enter_idle`] invokes it. The callback must not call the store.
    pub(crate) fn on_write_after_idle(&self, callback: WriteCallback) {
        *self.idle_signal.callback.lock() = Some(callback);
    }

    /// Returns true if there is nothing to flush, so that the flusher may sleep. The next write then invokes
    /// the `on_write_after_idle` callback.
    pub(crate) fn try_enter_idle(&self) -> bool {
        // This thread sets `is_flusher_idle` and then reads `flush_due_seq`. A writer does the reverse: it
        // sets `flush_due_seq` and then reads `is_flusher_idle`. With `SeqCst` ordering, at least one of them
        // sees the other's update, so no wakeup is lost.
        self.idle_signal.is_flusher_idle.store(true, Ordering::SeqCst);
        let is_idle = Seq(self.idle_signal.flush_due_seq.load(Ordering::SeqCst)) <= self.durable_seq();
        if !is_idle {
            self.idle_signal.is_flusher_idle.store(false, Ordering::SeqCst);
        }
        is_idle
    }
}

/// A callback that runs when an engine flush starts and when it finishes, whether or not it succeeded. It
/// must not call the store.
pub type FlushCallback = Box<dyn Fn(FlushEvent) + Send + Sync>;

/// The start or end of a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushEvent {
    /// A flush is starting.
    Started,
    /// A flush has finished, successfully or not.
    Finished,
}

/// Holds the optional callback that measures flushes.
#[derive(Default)]
pub(crate) struct FlushObserver(OnceLock<FlushCallback>);

impl FlushObserver {
    /// Reports the start of a flush, and returns a guard that reports its end when dropped.
    fn start_flush(&self) -> impl Drop + use<'_> {
        self.notify(FlushEvent::Started);
        FlushGuard(self)
    }

    fn notify(&self, event: FlushEvent) {
        if let Some(callback) = self.0.get() {
            callback(event);
        }
    }
}

struct FlushGuard<'a>(&'a FlushObserver);

impl Drop for FlushGuard<'_> {
    fn drop(&mut self) {
        self.0.notify(FlushEvent::Finished);
    }
}

/// A callback that wakes the flusher. The first write after an idle period invokes it under the store's write
/// lock.
pub(crate) type WriteCallback = Box<dyn Fn() + Send + Sync>;

/// Lets the flusher sleep while there is nothing to flush, and wakes it on the next write.
#[derive(Default)]
pub(crate) struct IdleSignal {
    /// Whether the flusher is idle, so that the next write must invoke the callback.
    is_flusher_idle: AtomicBool,
    /// The sequence number of the last write that must be flushed even if no caller waits for it.
    pub(super) flush_due_seq: AtomicU64,
    callback: Mutex<Option<WriteCallback>>,
}

impl fmt::Debug for IdleSignal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("IdleSignal")
            .field("is_flusher_idle", &self.is_flusher_idle)
            .finish_non_exhaustive()
    }
}

impl IdleSignal {
    /// Records that the write with the sequence number `seq` needs a flush, and wakes the flusher if it is
    /// idle.
    pub(super) fn notify_write(&self, seq: Seq) {
        self.flush_due_seq.store(seq.0, Ordering::SeqCst);
        if self.is_flusher_idle.load(Ordering::SeqCst)
            && self.is_flusher_idle.swap(false, Ordering::SeqCst)
            && let Some(callback) = &*self.callback.lock()
        {
            callback();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use model::{DigestKey, Entry, Hlc, Key};

    use super::*;
    use crate::engine::memory::MemoryEngine;
    use crate::store::GcBounds;

    #[test]
    fn load_schedules_no_flush_until_its_index_updates_are_written() {
        let store =
            Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
                .unwrap();
        let (mut entry, dot) =
            (Entry::default(), model::Dot { hlc: Hlc::new(1, 0), writer: model::WriterId(1) });
        entry.write(
            &Default::default(),
            dot,
            Some(model::Sibling::new(dot, "v".into(), None, model::Expiry::NEVER)),
        );
        let rows: Vec<_> = (0..1_000).map(|n| (Key::new(n.to_string()).unwrap(), entry.clone())).collect();
        // A load of many entries defers its updates to the key index (the ordered list of keys) and
        // schedules no flush. A small one schedules a flush.
        store.load(&rows[1..500]).unwrap();
        assert!(store.try_enter_idle() && store.durable_seq() < store.last_seq());
        store.load(&rows[..1]).unwrap();
        assert!(!store.try_enter_idle());
        store.flush().unwrap();
        store.load(&rows[500..]).unwrap();
        // Writing the last deferred index key also schedules a flush.
        while store.maintain().unwrap() {}
        assert!(!store.try_enter_idle());
    }

    #[test]
    fn idle_flusher_never_misses_a_write() {
        let engine = Arc::new(MemoryEngine::new());
        let store =
            Arc::new(Store::open(engine, DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap());
        let (wake_tx, wake_rx) = mpsc::channel();
        store.on_write_after_idle(Box::new(move || wake_tx.send(()).unwrap()));
        let (start_tx, start_rx) = mpsc::channel::<()>();
        let (seq_tx, seq_rx) = mpsc::channel();
        let writer = Arc::clone(&store);
        let writer_thread = std::thread::spawn(move || {
            while start_rx.recv().is_ok() {
                seq_tx.send(writer.assign_seqs(1)).unwrap();
            }
        });
        let mut idle_count = 0;
        for _ in 0..20_000 {
            start_tx.send(()).unwrap();
            if store.try_enter_idle() {
                idle_count += 1;
                wake_rx.recv_timeout(Duration::from_secs(20)).expect("the write did not wake the flusher");
            }
            let last_seq = seq_rx.recv().unwrap();
            assert_eq!(store.last_assigned_seq(), last_seq);
            store.durable_seq.store(last_seq.0, Ordering::Release);
            while wake_rx.try_recv().is_ok() {}
        }
        assert!(idle_count > 0);
        drop(start_tx);
        writer_thread.join().unwrap();
    }
}
