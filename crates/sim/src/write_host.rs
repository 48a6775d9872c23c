//! Runs the futures of the [write pipeline](requests::pipeline) in simulated time.
//!
//! A future cannot borrow the [`World`]. It reads its member's state from a [`WriteHost`], and leaves *calls* there, which the
//! world executes directly after the poll.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_channel::{mpsc, oneshot};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use gossip::clock::{Now, ReservationRequired};
use gossip::core::{CoreResponse, Event, QuorumBatch, Status};
use gossip::quorum::BatchItems;
use gossip::rules::{Rule, Rules};
use model::{Key, WriterId};
use parking_lot::Mutex;
use requests::coordinator::WriteLimits;
use requests::pipeline::{Host, Lane, Quorum, WriteQueue};
use requests::quotas::Quotas;
use requests::{AccessKind, ServingSnapshot, WriteCoordinator, serving_snapshot};
use service::ServiceError;
use storage::{Seq, Store, StoreError};

use crate::clock::NodeClock;
use crate::host::{HostId, Waiter};
use crate::quorum::PendingOp;
use crate::world::World;
use crate::writes::ClientWrite;

type Call = Box<dyn FnOnce(&mut World)>;

/// The tasks that must be polled, each with its host.
pub(crate) type WokenTasks = Arc<Mutex<BTreeSet<(u64, HostId)>>>;

struct TaskWaker {
    task: (u64, HostId),
    woken: WokenTasks,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().insert(self.task);
    }
}

/// The writes of one incarnation.
#[derive(Default)]
pub(crate) struct MemberWrites {
    /// It exists from the first write on.
    host: Option<Arc<WriteHost>>,
    tasks: BTreeMap<u64, LocalBoxFuture<'static, ()>>,
    pub(crate) queue: WriteQueue<ClientWrite>,
    pub(crate) has_queued_requests: bool,
}

impl MemberWrites {
    pub(crate) fn is_idle(&self) -> bool {
        self.tasks.is_empty() && !self.has_queued_requests
    }
}

pub(crate) struct WriteHost {
    pub(crate) id: HostId,
    store: Arc<Store>,
    clock: Rc<NodeClock>,
    quotas: Rc<Quotas>,
    incarnation: WriterId,
    limits: WriteLimits,
    now: Cell<Now>,
    status: RefCell<Rc<Status>>,
    calls: RefCell<VecDeque<Call>>,
    /// A request holds this from its preparation until the ledger has its changes.
    pub(crate) ledger_lock: futures_util::lock::Mutex<()>,
}

/// A request to the core that waits for a flush.
#[derive(Debug)]
pub(crate) struct UnsentBatch {
    items: BatchItems,
    quorum: Quorum,
    responses: mpsc::UnboundedSender<CoreResponse>,
}

/// A request whose keys await their results.
#[derive(Debug)]
pub(crate) struct PendingBatch {
    host: HostId,
    /// The keys, if they are read.
    read_keys: Vec<Key>,
    unanswered_count: usize,
    /// There are several only if `Rule::ShareOnlyUnsentReads` is disabled.
    receivers: Vec<mpsc::UnboundedSender<CoreResponse>>,
}

impl PendingBatch {
    /// Returns whether further responses will follow.
    pub(crate) fn deliver(&mut self, response: &CoreResponse) -> bool {
        for receiver in &self.receivers {
            // The write may have failed already.
            let _ = receiver.unbounded_send(response.clone());
        }
        self.unanswered_count = self.unanswered_count.saturating_sub(response.key_count());
        self.unanswered_count > 0
    }
}

impl WriteHost {
    pub(crate) fn post(&self, call: impl FnOnce(&mut World) + 'static) {
        self.calls.borrow_mut().push_back(Box::new(call));
    }

    /// Like [`Self::post`], but returns the result. No simulated time passes meanwhile.
    pub(crate) async fn call<T: 'static>(&self, call: impl FnOnce(&mut World) -> T + 'static) -> T {
        let (sender, result) = oneshot::channel();
        self.post(|world| drop(sender.send(call(world))));
        match result.await {
            Ok(result) => result,
            Err(oneshot::Canceled) => std::future::pending().await,
        }
    }

    fn stopped_error(&self) -> ServiceError {
        ServiceError::WritesStopped { reason: self.store.stop_reason().unwrap_or_default() }
    }
}

impl Host for WriteHost {
    /// Nothing is left to wait for once the writes are closed, because a write is applied within one step.
    type Permit = ();
    type Responses = mpsc::UnboundedReceiver<CoreResponse>;

    fn now(&self) -> Duration {
        self.now.get().mono
    }

    fn rules(&self) -> Rules {
        self.limits.rules
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn with_status<T>(&self, read: impl FnOnce(&Status) -> T) -> T {
        read(&self.status.borrow())
    }

    fn acknowledges_before_flush(&self) -> bool {
        false
    }

    fn snapshot(&self) -> Result<ServingSnapshot, ServiceError> {
        let status = self.status.borrow();
        serving_snapshot(&status, AccessKind::Write, self.limits.rules)
            .ok_or_else(|| ServiceError::NotReady { reason: format!("{:?}", status.serving) })
    }

    fn enter(&self) -> Result<(), ServiceError> {
        Ok(())
    }

    async fn read_store<T>(&self, read: impl FnOnce() -> T) -> T {
        read()
    }

    async fn write_store<T>(
        &self,
        snapshot: ServingSnapshot,
        write: impl FnOnce(&WriteCoordinator<'_>) -> T,
    ) -> T {
        write(&WriteCoordinator {
            store: &self.store,
            clock: &*self.clock,
            now: &|| self.now.get(),
            incarnation: self.incarnation,
            limits: &self.limits,
            quotas: &self.quotas,
            snapshot,
        })
    }

    fn store_error(&self, error: &StoreError) -> ServiceError {
        let id = self.id;
        let reason = error.to_string();
        self.post(move |world| world.handle_disk_failure(id, &reason));
        self.stopped_error()
    }

    async fn reserve_clock(&self, required: ReservationRequired) -> Result<(), ServiceError> {
        let is_saved = self.clock.reserve(required.min_reservation, self.now.get().wall_ms);
        is_saved.ok_or(ServiceError::NotReady { reason: "cannot write the clock reservation".into() })
    }

    async fn flush(&self, seq: Seq) -> Result<(), ServiceError> {
        let id = self.id;
        let (sender, flushed) = oneshot::channel();
        self.post(move |world| world.await_durable(id, seq, Waiter::Task(sender)));
        flushed.await.map_err(|_| self.stopped_error())
    }

    fn release_after_flush(&self, _: Seq, (): ()) {}

    fn request(&self, items: BatchItems, quorum: Quorum, after: Option<Seq>, _: Lane) -> Self::Responses {
        let id = self.id;
        let (responses, receiver) = mpsc::unbounded();
        let batch = Box::new(UnsentBatch { items, quorum, responses });
        self.post(move |world| match after {
            Some(seq) => world.await_durable(id, seq, Waiter::Batch(batch)),
            None => world.send_batch(id, *batch),
        });
        receiver
    }

    fn request_stored(&self, key: Key, quorum: Quorum) -> Self::Responses {
        let Ok(Some(entry)) = self.store.get(&key) else { return mpsc::unbounded().1 };
        self.request(BatchItems::Writes(vec![(key, entry)]), quorum, Some(self.store.last_seq()), Lane::Bulk)
    }

    fn try_hold(&self, _bytes: usize) -> bool {
        true
    }

    fn announce(&self, keys: Vec<Key>) {
        let id = self.id;
        self.post(move |world| keys.into_iter().for_each(|key| world.queue_written_key(id, key)));
    }
}

impl World {
    /// Returns the host of the member's writes, with the current time and status.
    pub(crate) fn write_host(&mut self, id: HostId) -> Option<Arc<WriteHost>> {
        let host = self.hosts.get_mut(&id)?;
        let wall_clock = host.wall_clock;
        let member = host.member_mut()?;
        let now = member.now(self.now, &wall_clock);
        let status = member.status.clone()?;
        #[expect(clippy::arc_with_non_send_sync, reason = "the pipeline also runs on the node's threads")]
        let write_host = member.writes.host.get_or_insert_with(|| {
            Arc::new(WriteHost {
                id,
                store: Arc::clone(&member.store),
                clock: Rc::clone(&member.clock),
                quotas: Rc::clone(&member.quotas),
                incarnation: member.incarnation,
                limits: self.limits,
                now: Cell::new(now),
                status: RefCell::new(Rc::clone(&status)),
                calls: RefCell::default(),
                ledger_lock: futures_util::lock::Mutex::new(()),
            })
        });
        write_host.now.set(now);
        write_host.status.replace(status);
        Some(Arc::clone(write_host))
    }

    /// Adds a task, which ends with the member's incarnation. It starts with the next [`Self::run_woken_tasks`].
    pub(crate) fn queue_write_task(&mut self, id: HostId, task: impl Future<Output = ()> + 'static) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|host| host.member_mut()) else { return };
        self.last_task_id += 1;
        member.writes.tasks.insert(self.last_task_id, task.boxed_local());
        self.woken_tasks.lock().insert((self.last_task_id, id));
    }

    pub(crate) fn run_woken_tasks(&mut self) {
        loop {
            let Some((task_id, id)) = self.woken_tasks.lock().pop_first() else { return };
            let Some(write_host) = self.write_host(id) else { continue };
            let epoch = self.epoch_of(id);
            let waker = TaskWaker { task: (task_id, id), woken: Arc::clone(&self.woken_tasks) };
            if let Some(member) = self.hosts.get_mut(&id).and_then(|host| host.member_mut())
                && let Some(task) = member.writes.tasks.get_mut(&task_id)
                && task.poll_unpin(&mut Context::from_waker(&Waker::from(Arc::new(waker)))).is_ready()
            {
                member.writes.tasks.remove(&task_id);
            }
            let next_call = || write_host.calls.borrow_mut().pop_front();
            while let Some(call) = next_call() {
                if self.epoch_of(id) == epoch {
                    call(self);
                }
            }
        }
    }

    pub(crate) fn send_batch(&mut self, host: HostId, UnsentBatch { items, quorum, responses }: UnsentBatch) {
        let Some(write_host) = self.write_host(host) else { return };
        let read_keys = match &items {
            BatchItems::Reads(reads) => reads.iter().map(|(key, _)| key.clone()).collect(),
            _ => Vec::new(),
        };
        if !read_keys.is_empty() && !self.core_config.rules.is_enabled(Rule::ShareOnlyUnsentReads) {
            for pending in self.pending_ops.values_mut() {
                if let PendingOp::Batch(sent) = pending
                    && sent.host == host
                    && sent.read_keys == read_keys
                {
                    return sent.receivers.push(responses);
                }
            }
        }
        let pending =
            PendingBatch { host, read_keys, unanswered_count: items.key_count(), receivers: vec![responses] };
        let reply = self.register_pending_op(PendingOp::Batch(pending));
        let timeout = quorum.remaining_time(write_host.now());
        let batch = QuorumBatch { reply, items, quorum: quorum.level, timeout, trace: None };
        self.schedule_core_event(host, Event::QuorumBatch(Box::new(batch)));
    }
}
