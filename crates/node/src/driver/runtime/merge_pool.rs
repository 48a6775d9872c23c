//! A thread pool that merges a repair session's entries into the store while the protocol thread handles the
//! next frames.
//!
//! [`gossip::policy::merges`] defines which events and actions must wait for these merges.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use gossip::core::Event;
use gossip::policy::runtime::RuntimeError;
use model::{Entry, Key};
use storage::Store;
use tokio::sync::mpsc::UnboundedSender;

/// The maximum number of workers. More would only contend for the store's write lock.
const THREADS_MAX: usize = 2;
/// The maximum number of merges queued or running per worker. Two merges are enough to keep a worker busy.
/// More would delay incoming heartbeats, because the protocol thread handles a heartbeat only after all
/// merges have finished.
const MERGES_PER_WORKER_MAX: usize = 2;
/// The minimum number of entries in a batch that goes to a worker. A smaller batch is merged on the calling
/// thread, which is faster than waking a worker.
const OFFLOAD_ENTRIES_MIN: usize = 128;

type Entries = Vec<(Key, Entry)>;

/// A pool of threads that merge entries into one store. Dropping it waits for the merges in progress.
pub struct MergePool {
    merger: Merger,
    workers: Vec<Worker>,
}

#[derive(Clone)]
struct Merger {
    store: Arc<Store>,
    completion_tx: UnboundedSender<Event>,
}

struct Worker {
    jobs: Sender<(u64, Entries)>,
    /// Hands the merged entries back so that the calling thread drops them. Memory is freed fastest by the
    /// thread that allocated it.
    merged_rx: Receiver<Entries>,
    in_flight: usize,
    thread: JoinHandle<()>,
}

impl MergePool {
    /// Starts one worker per CPU core beyond the first, up to `THREADS_MAX`. If a thread cannot be spawned,
    /// the pool has fewer workers. The result of each merge is sent to `completion_tx`.
    pub fn start(store: Arc<Store>, completion_tx: UnboundedSender<Event>, cores: usize) -> MergePool {
        let merger = Merger { store, completion_tx };
        let workers =
            (1..cores).take(THREADS_MAX).filter_map(|_| Worker::start(merger.clone()).ok()).collect();
        MergePool { merger, workers }
    }

    /// Merges `entries` into the store. If `may_offload` is true and the batch is large, a worker does the
    /// merge. Otherwise the calling thread does. `op` identifies the merge in its completion event.
    ///
    /// # Errors
    /// Returns an error if a worker has panicked. The node must then exit.
    pub fn merge(&mut self, op: u64, entries: Entries, may_offload: bool) -> Result<(), RuntimeError> {
        let Some(worker) =
            self.workers.first_mut().filter(|_| may_offload && entries.len() >= OFFLOAD_ENTRIES_MIN)
        else {
            self.merger.merge(op, &entries);
            return Ok(());
        };
        worker.wait_until_in_flight_at_most(MERGES_PER_WORKER_MAX - 1)?;
        worker.jobs.send((op, entries)).map_err(|_| RuntimeError::MergeThreadExited)?;
        worker.in_flight += 1;
        self.workers.rotate_left(1);
        Ok(())
    }

    /// Blocks until all merges have finished.
    ///
    /// # Errors
    /// Fails under the same conditions as [`MergePool::merge`].
    pub fn wait(&mut self) -> Result<(), RuntimeError> {
        self.workers.iter_mut().try_for_each(|worker| worker.wait_until_in_flight_at_most(0))
    }
}

impl Drop for MergePool {
    fn drop(&mut self) {
        for Worker { jobs, thread, .. } in self.workers.drain(..) {
            drop(jobs);
            let _panicked = thread.join();
        }
    }
}

impl Merger {
    fn merge(&self, op: u64, entries: &[(Key, Entry)]) {
        let (event, dot_collisions) = gossip::policy::store::merge(&self.store, op, entries);
        // A dot is the ID of a write, and a collision means that two different values have the same dot. The
        // runbook quotes the log line below.
        if dot_collisions > 0 {
            tracing::error!(
                dots = dot_collisions,
                "dots came with two contents; a disk or a clone of a node is at fault"
            );
        }
        let _ = self.completion_tx.send(event);
    }
}

impl Worker {
    fn start(merger: Merger) -> io::Result<Worker> {
        let ((jobs, job_rx), (merged_tx, merged_rx)) = (channel::<(u64, Entries)>(), channel());
        let thread = thread::Builder::new().name("merges".into()).spawn(move || {
            for (op, entries) in job_rx {
                merger.merge(op, &entries);
                let _ = merged_tx.send(entries);
            }
        })?;
        Ok(Worker { jobs, merged_rx, in_flight: 0, thread })
    }

    fn wait_until_in_flight_at_most(&mut self, limit: usize) -> Result<(), RuntimeError> {
        while self.in_flight > limit {
            self.merged_rx.recv().map_err(|_| RuntimeError::MergeThreadExited)?;
            self.in_flight -= 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use model::{Context, DigestKey, Dot, Expiry, Hlc, Sibling, WriterId};
    use storage::{GcBounds, MemoryEngine};

    use super::*;

    #[test]
    fn gives_same_root_for_any_core_count_and_reports_each_merge_once() {
        let (mut entry, dot) = (Entry::default(), Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) });
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, "v".into(), None, Expiry::NEVER)));
        let roots = [1, 2, 16].map(|cores| {
            let store = Store::open(
                Arc::new(MemoryEngine::new()),
                DigestKey([7; 32]),
                GcBounds::default(),
                &mut |_| {},
            );
            let (store, (completion_tx, mut completion_rx)) =
                (Arc::new(store.unwrap()), tokio::sync::mpsc::unbounded_channel());
            let mut pool = MergePool::start(Arc::clone(&store), completion_tx, cores);
            for op in 0..20 {
                let entries = (0..op * 30).map(|n| (Key::new(format!("{op}/{n}")).unwrap(), entry.clone()));
                pool.merge(op, entries.collect(), true).unwrap();
            }
            pool.wait().unwrap();
            assert_eq!(store.counts().keys, 5_700);
            let mut ops = Vec::new();
            while let Ok(Event::Stored { op, .. }) = completion_rx.try_recv() {
                ops.push(op);
            }
            ops.sort_unstable();
            assert!(ops.into_iter().eq(0..20));
            drop(pool);
            Arc::into_inner(store).expect("a worker still holds a reference to the store").root()
        });
        assert_eq!(roots, [roots[0]; 3]);
    }
}
