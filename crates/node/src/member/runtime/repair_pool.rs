//! The threads that do a repair's storage work while the protocol thread handles other events. One runs the repair
//! steps, which read the store, and the others load the received entries.
//!
//! [`gossip::policy::merges`] defines which events and actions must wait for the loads.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use gossip::core::Event;
use gossip::policy::runtime::RuntimeError;
use gossip::policy::store;
use gossip::repair::session::{LoadInput, RepairStep};
use storage::Store;
use tokio::sync::mpsc::UnboundedSender;

use crate::host::disk::watchdog::{DiskOperation, OperationTracker, Watchdog};

/// The maximum number of threads that load entries. More would only contend for the store's write lock.
const LOAD_THREADS_MAX: usize = 2;

/// The repair threads of one store. Dropping the pool waits for the work in progress.
///
/// The queues need no limits of their own, because a session has at most one step and a few loads pending.
pub struct RepairPool {
    step_worker: Worker<Box<RepairStep>>,
    load_workers: Vec<Worker<(u64, LoadInput)>>,
}

/// A thread that turns each job into an event.
struct Worker<J> {
    /// `None` once the worker is being dropped.
    jobs: Option<Sender<J>>,
    /// Receives one message for each finished job.
    finished_rx: Receiver<()>,
    in_flight: usize,
    thread: Option<JoinHandle<()>>,
}

impl RepairPool {
    /// Starts the threads, which send the result of each job to `completion_tx`.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn start(
        store: &Arc<Store>,
        completion_tx: &UnboundedSender<Event>,
        watchdog: &Watchdog,
        cores: usize,
    ) -> io::Result<RepairPool> {
        let (step_store, tracker) = (Arc::clone(store), watchdog.tracker(DiskOperation::RepairRead));
        let run_step =
            move |step: Box<RepairStep>| Event::RepairStepFinished(Box::new(step.run(&step_store)));
        let step_worker = Worker::start("repairs", completion_tx.clone(), tracker, run_step)?;
        let start_load_worker = |_| {
            let (store, tracker) = (Arc::clone(store), watchdog.tracker(DiskOperation::RepairWrite));
            let load =
                move |(op, input): (u64, LoadInput)| log_dot_collisions(store::load(&store, op, &input));
            Worker::start("merges", completion_tx.clone(), tracker, load)
        };
        let load_threads = cores.saturating_sub(1).clamp(1, LOAD_THREADS_MAX);
        Ok(RepairPool {
            step_worker,
            load_workers: (0..load_threads).map(start_load_worker).collect::<Result<_, _>>()?,
        })
    }

    /// Queues a step.
    ///
    /// # Errors
    /// Returns an error if a worker has panicked. The node must then exit.
    pub fn run_step(&mut self, step: Box<RepairStep>) -> Result<(), RuntimeError> {
        self.step_worker.submit(step)
    }

    /// Queues a load. `op` identifies it in its completion event.
    ///
    /// # Errors
    /// See [`RepairPool::run_step`].
    pub fn load(&mut self, op: u64, input: LoadInput) -> Result<(), RuntimeError> {
        self.load_workers.rotate_left(1);
        self.load_workers.first_mut().ok_or(RuntimeError::RepairThreadExited)?.submit((op, input))
    }

    /// Blocks until all loads have finished.
    ///
    /// # Errors
    /// See [`RepairPool::run_step`].
    pub fn wait_for_loads(&mut self) -> Result<(), RuntimeError> {
        self.load_workers.iter_mut().try_for_each(Worker::wait)
    }
}

/// Returns the event of a merge, and logs any dot collisions: different values that have the same write ID.
pub fn log_dot_collisions((event, dot_collisions): (Event, usize)) -> Event {
    if dot_collisions > 0 {
        // The runbook quotes this message.
        tracing::error!(
            dots = dot_collisions,
            "dots came with two contents; a disk or a clone of a node is at fault"
        );
    }
    event
}

impl<J: Send + 'static> Worker<J> {
    fn start(
        name: &str,
        completion_tx: UnboundedSender<Event>,
        tracker: OperationTracker,
        run: impl Fn(J) -> Event + Send + 'static,
    ) -> io::Result<Self> {
        let ((jobs, job_rx), (finished_tx, finished_rx)) = (channel(), channel());
        let thread = thread::Builder::new().name(name.into()).spawn(move || {
            for job in job_rx {
                let _ = completion_tx.send(tracker.track(|| run(job)));
                let _ = finished_tx.send(());
            }
        })?;
        Ok(Self { jobs: Some(jobs), finished_rx, in_flight: 0, thread: Some(thread) })
    }

    fn submit(&mut self, job: J) -> Result<(), RuntimeError> {
        self.jobs.as_ref().and_then(|jobs| jobs.send(job).ok()).ok_or(RuntimeError::RepairThreadExited)?;
        self.in_flight = self.in_flight + 1 - self.finished_rx.try_iter().count();
        Ok(())
    }

    fn wait(&mut self) -> Result<(), RuntimeError> {
        while self.in_flight > 0 {
            self.finished_rx.recv().map_err(|_| RuntimeError::RepairThreadExited)?;
            self.in_flight -= 1;
        }
        Ok(())
    }
}

impl<J> Drop for Worker<J> {
    fn drop(&mut self) {
        self.jobs = None;
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}

#[cfg(test)]
mod tests {
    use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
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
            let mut pool = RepairPool::start(&store, &completion_tx, &Watchdog::default(), cores).unwrap();
            for op in 0..20 {
                let entries = (0..op * 30).map(|n| (Key::new(format!("{op}/{n}")).unwrap(), entry.clone()));
                pool.load(op, LoadInput::Entries(entries.collect())).unwrap();
            }
            pool.wait_for_loads().unwrap();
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
