//! The threads that merge a session's entries while the protocol's thread takes the next frames. [`gossip::policy::merges`] says what
//! must wait for them.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use gossip::core::Event;
use model::{Entry, Key};
use storage::Store;
use tokio::sync::mpsc::UnboundedSender;

/// More would wait for the store's lock: tree, sketch and names change under it.
const THREADS_MAX: usize = 2;
/// Merges that one thread has at a time, so that the next is there when one ends. A heartbeat may have to wait for all of them.
const IN_FLIGHT_MAX: usize = 2;
/// Fewer entries are merged sooner than a thread wakes.
const OFFLOAD_ENTRIES_MIN: usize = 128;

type Entries = Vec<(Key, Entry)>;

/// Merges into one store. Dropping it waits for those under way.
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
    /// Entries come back: the thread that allocated them frees them fastest.
    done: Receiver<Entries>,
    in_flight: usize,
    thread: JoinHandle<()>,
}

impl MergePool {
    /// With a thread for each further core, as far as the system gives them. `tell` hears how each merge ended.
    pub fn start(store: Arc<Store>, completion_tx: UnboundedSender<Event>, cores: usize) -> MergePool {
        let merger = Merger { store, completion_tx };
        let workers =
            (1..cores).take(THREADS_MAX).filter_map(|_| Worker::start(merger.clone()).ok()).collect();
        MergePool { merger, workers }
    }

    /// Merges entries: on another thread if they are `concurrent` and many.
    ///
    /// # Errors
    /// A thread has panicked: the node must not go on.
    pub fn merge(&mut self, op: u64, entries: Entries, concurrent: bool) -> Result<(), String> {
        let Some(worker) =
            self.workers.first_mut().filter(|_| concurrent && entries.len() >= OFFLOAD_ENTRIES_MIN)
        else {
            self.merger.merge(op, &entries);
            return Ok(());
        };
        worker.wait_until_at_most(IN_FLIGHT_MAX - 1)?;
        worker.jobs.send((op, entries)).map_err(worker_exited_error)?;
        worker.in_flight += 1;
        self.workers.rotate_left(1);
        Ok(())
    }

    /// Returns once no merge is under way.
    ///
    /// # Errors
    /// As [`MergePool::merge`].
    pub fn wait(&mut self) -> Result<(), String> {
        self.workers.iter_mut().try_for_each(|worker| worker.wait_until_at_most(0))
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
        let ((jobs, job_rx), (done_tx, done)) = (channel::<(u64, Entries)>(), channel());
        let thread = thread::Builder::new().name("merges".into()).spawn(move || {
            for (op, entries) in job_rx {
                merger.merge(op, &entries);
                let _ = done_tx.send(entries);
            }
        })?;
        Ok(Worker { jobs, done, in_flight: 0, thread })
    }

    fn wait_until_at_most(&mut self, limit: usize) -> Result<(), String> {
        while self.in_flight > limit {
            self.done.recv().map_err(worker_exited_error)?;
            self.in_flight -= 1;
        }
        Ok(())
    }
}

fn worker_exited_error<E>(_: E) -> String {
    "a thread that merges has ended".to_owned()
}

#[cfg(test)]
mod tests {
    use model::{Context, DigestKey, Dot, Expiry, Hlc, Sibling, WriterId};
    use storage::{GcBounds, MemoryEngine};

    use super::*;

    #[test]
    fn result_is_independent_of_core_count_and_each_merge_reports_once() {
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
            Arc::into_inner(store).expect("a thread still has the store").root()
        });
        assert_eq!(roots, [roots[0]; 3]);
    }
}
