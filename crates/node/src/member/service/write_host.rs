//! Connects the [write pipeline](requests::pipeline) to this node's disk, threads and protocol.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use gossip::clock::ReservationRequired;
use gossip::core::{CoreResponse, Event, QuorumBatch, Status};
use gossip::quorum::BatchItems;
use gossip::rules::Rules;
use history::record::Cause;
use model::{HowMany, Key};
use requests::pipeline::{self, Host, Lane, Quorum, Terms};
use requests::{AccessKind, ServingSnapshot, WriteCoordinator};
use service::{MemoryPermit, ServiceError, WriteOptions};
use settings::Consistency;
use storage::{Seq, Store, StoreError};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep_until;

use super::MemberService;
use super::quorum::{TIMEOUT_MARGIN, timeout_or_default};
use crate::member::history::Recorder;
use crate::member::state::latency::{LatencyTracker, RequestTimer};
use crate::member::state::pending_requests::PendingBatch;
use crate::member::state::{ActiveMember, WritePermit};

/// The numbers of frames that may be in flight, for all clients together.
const SMALL_FRAMES_MAX: usize = 1_024;
const BULK_FRAMES_MAX: usize = 512;
/// The room for the entries that wait for replicas, beyond what their clients have sent.
const HELD_BYTES_MAX: usize = 16 << 20;

pub(super) type Write = pipeline::Write<WriteHost>;
pub(super) type Copies = pipeline::Copies<WriteHost>;

/// The member at which a write has been admitted.
pub(super) struct WriteHost {
    pub service: MemberService,
    pub member: Arc<ActiveMember>,
    /// Records the changes of the request. Those of a queue's group each have their own.
    pub recorder: Recorder,
    held_bytes: AtomicUsize,
}

impl Drop for WriteHost {
    fn drop(&mut self) {
        self.service.replication_permits.held_bytes.add_permits(*self.held_bytes.get_mut());
    }
}

/// The local part of a write, which ends with its flush.
#[derive(Clone)]
pub(super) struct LocalWrite {
    _in_flight: WritePermit,
    /// The wait for the replicas does not count as latency, because the node throttles repairs only for local load.
    timer: Option<Arc<RequestTimer<Arc<LatencyTracker>>>>,
}

pub(super) struct ReplicationPermits {
    small: Arc<Semaphore>,
    bulk: Arc<Semaphore>,
    held_bytes: Semaphore,
}

impl Default for ReplicationPermits {
    fn default() -> Self {
        Self {
            small: Arc::new(Semaphore::new(SMALL_FRAMES_MAX)),
            bulk: Arc::new(Semaphore::new(BULK_FRAMES_MAX)),
            held_bytes: Semaphore::new(HELD_BYTES_MAX),
        }
    }
}

impl MemberService {
    /// Applies this node's consistency to a write that names no level.
    pub(super) fn write_level(&self, options: &WriteOptions) -> HowMany {
        match self.node_state.consistency {
            Consistency::Majority => options.w,
            Consistency::Local => options.w.or(HowMany::ONE),
        }
    }

    pub(super) fn write_terms(&self, options: &WriteOptions) -> Terms {
        let level = self.write_level(options);
        let timeout = timeout_or_default(options.timeout, level);
        Terms { level, skips_read: options.skips_read, timeout, trace: options.trace }
    }

    pub(super) fn recorder(&self, options: &WriteOptions, cause: Cause) -> Recorder {
        Recorder::new(&self.node_state.changes, &options.author, cause)
    }

    pub(super) fn write_host(&self, recorder: Recorder) -> Result<Arc<WriteHost>, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        Ok(Arc::new(WriteHost { service: self.clone(), member, recorder, held_bytes: AtomicUsize::new(0) }))
    }

    /// Starts the write of a client's request.
    pub(super) fn admit_write(&self, options: &WriteOptions) -> Result<Write, ServiceError> {
        self.admit_change(options, self.recorder(options, Cause::Request))
    }

    pub(super) fn admit_change(
        &self,
        options: &WriteOptions,
        recorder: Recorder,
    ) -> Result<Write, ServiceError> {
        Write::admit(self.write_host(recorder)?, self.write_terms(options))
    }
}

/// Counts the time from now until the flush as the latency of `count` requests. The duration of a write to many keys says
/// nothing about the load, so that is not timed.
pub(super) fn time_requests(write: &mut Write, count: usize) {
    let latency = Arc::clone(&write.host().service.node_state.latency);
    if let Some(local_write) = &mut write.permit {
        local_write.timer = Some(Arc::new(RequestTimer::start_many(latency, count as u64)));
    }
}

impl Host for WriteHost {
    type Permit = LocalWrite;
    type Responses = BoxStream<'static, CoreResponse>;

    fn now(&self) -> Duration {
        self.member.monotonic_clock.elapsed()
    }

    fn rules(&self) -> Rules {
        self.member.limits.rules
    }

    fn store(&self) -> &Store {
        &self.member.replica.store
    }

    fn with_status<T>(&self, read: impl FnOnce(&Status) -> T) -> T {
        read(&self.member.status.borrow())
    }

    fn acknowledges_before_flush(&self) -> bool {
        self.member.replica.acknowledges_before_flush
    }

    fn snapshot(&self) -> Result<ServingSnapshot, ServiceError> {
        if let Some(reason) = self.service.node_state.watchdog.hang_reason() {
            return Err(ServiceError::NotReady { reason });
        }
        let serving = self.service.member_for_access(AccessKind::Write)?;
        if Arc::ptr_eq(&serving.member, &self.member) {
            Ok(serving.snapshot)
        } else {
            Err(self.service.not_ready_error())
        }
    }

    fn enter(&self) -> Result<LocalWrite, ServiceError> {
        let permit = self.member.write_gate.enter().ok_or_else(|| self.service.not_ready_error())?;
        Ok(LocalWrite { _in_flight: permit, timer: None })
    }

    async fn read_store<T>(&self, read: impl FnOnce() -> T) -> T {
        self.member.replica.blocking_limiter.run(read).await
    }

    async fn write_store<T>(
        &self,
        snapshot: ServingSnapshot,
        write: impl FnOnce(&WriteCoordinator<'_>) -> T,
    ) -> T {
        let member = &*self.member;
        member.wait_for_write_capacity().await;
        let run = || {
            write(&WriteCoordinator {
                store: &member.replica.store,
                clock: &*member.clock,
                now: &|| member.monotonic_clock.now(),
                incarnation: member.incarnation,
                limits: &member.limits,
                quotas: &member.quotas,
                snapshot,
            })
        };
        member.replica.blocking_limiter.run_write(run).await
    }

    fn store_error(&self, error: &StoreError) -> ServiceError {
        self.member.handle_write_error(error)
    }

    async fn reserve_clock(&self, required: ReservationRequired) -> Result<(), ServiceError> {
        let clock = Arc::clone(&self.member.clock);
        // Writers queue on this lock, so that only one of them at a time occupies a blocking thread.
        let _guard = self.member.write_gate.disk_wait_lock.lock().await;
        let tracker = self.member.clock_save_tracker.clone();
        let save = move || tracker.track(|| clock.reserve(required.min_reservation));
        match tokio::task::spawn_blocking(save).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(ServiceError::NotReady {
                reason: format!("the clock's reservation cannot be written: {error}"),
            }),
            Err(error) => Err(ServiceError::Internal { reason: error.to_string() }),
        }
    }

    async fn flush(&self, seq: Seq) -> Result<(), ServiceError> {
        if self.store().durable_seq() >= seq {
            return Ok(());
        }
        self.member.replica.flusher.wait_durable(seq).await.map_err(|error| self.store_error(&error))
    }

    fn release_after_flush(&self, seq: Seq, permit: LocalWrite) {
        self.member.replica.flusher.on_durable(seq, Box::new(move |_| drop(permit)));
    }

    fn request(&self, items: BatchItems, quorum: Quorum, after: Option<Seq>, lane: Lane) -> Self::Responses {
        let frame = self.new_frame(quorum, lane);
        frame.responses(async move |frame| frame.submit(items, after.unwrap_or_default(), None))
    }

    fn request_stored(&self, key: Key, quorum: Quorum) -> Self::Responses {
        self.new_frame(quorum, Lane::Bulk).responses(async move |frame| {
            let replica = Arc::clone(&frame.member.replica);
            let mut memory = None;
            let entry = loop {
                match replica.read_entry_reserving(&key, &mut memory).await {
                    // The write is stored, so it is too late for a refusal.
                    Err(ServiceError::Overloaded) => tokio::task::yield_now().await,
                    result => break result.ok()??,
                }
            };
            // The entry may have later writes.
            frame.submit(BatchItems::Writes(vec![(key, entry)]), replica.store.last_seq(), memory)
        })
    }

    fn try_hold(&self, bytes: usize) -> bool {
        let count = u32::try_from(bytes).unwrap_or(u32::MAX);
        let Ok(permit) = self.service.replication_permits.held_bytes.try_acquire_many(count) else {
            return false;
        };
        permit.forget();
        self.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        true
    }

    fn announce(&self, keys: Vec<Key>) {
        self.member.written_keys.push(keys);
    }
}

impl WriteHost {
    fn new_frame(&self, quorum: Quorum, lane: Lane) -> Frame {
        let ReplicationPermits { small, bulk, .. } = &*self.service.replication_permits;
        let permits = Arc::clone(if lane == Lane::Small { small } else { bulk });
        Frame { member: Arc::clone(&self.member), quorum, permits, permit: None }
    }
}

/// A request to the protocol for the keys of one frame.
struct Frame {
    member: Arc<ActiveMember>,
    quorum: Quorum,
    permits: Arc<Semaphore>,
    permit: Option<OwnedSemaphorePermit>,
}

type SubmittedFrame = (PendingBatch, Option<OwnedSemaphorePermit>, MemoryPermit);

impl Frame {
    /// Calls `start` once the frame may be sent, and returns the responses that arrive in time.
    fn responses<F: Future<Output = Option<SubmittedFrame>> + Send + 'static>(
        mut self,
        start: impl FnOnce(Self) -> F + Send + 'static,
    ) -> BoxStream<'static, CoreResponse> {
        let deadline = self.member.monotonic_clock.to_instant(self.quorum.deadline + TIMEOUT_MARGIN);
        let responses = async move {
            self.permit = Arc::clone(&self.permits).acquire_owned().await.ok();
            let mut submitted = start(self).await;
            stream::poll_fn(move |context| match &mut submitted {
                Some((batch, ..)) => batch.poll_response(context),
                None => std::task::Poll::Ready(None),
            })
        };
        responses.flatten_stream().take_until(sleep_until(deadline)).boxed()
    }

    /// The flusher's thread passes the items to the protocol itself, so the write's task is woken only by the result.
    fn submit(self, items: BatchItems, after: Seq, memory: MemoryPermit) -> Option<SubmittedFrame> {
        let Self { member, quorum, permit, .. } = self;
        let batch = PendingBatch::register(&member, items.key_count())?;
        let reply = batch.reply;
        let runtime = Handle::current();
        let weak_member = Arc::downgrade(&member);
        let submit = move |flushed: Result<(), StoreError>| {
            let Some(member) = weak_member.upgrade() else { return };
            let timeout = quorum.remaining_time(member.monotonic_clock.elapsed());
            let request = QuorumBatch { reply, items, quorum: quorum.level, timeout, trace: quorum.trace };
            if flushed.is_err()
                || !submit_without_blocking(&member, Event::QuorumBatch(Box::new(request)), &runtime)
            {
                member.pending_requests.abandon(reply);
            }
        };
        member.replica.flusher.on_durable(after, Box::new(submit));
        Some((batch, permit, memory))
    }
}

/// Sends an event to the protocol thread, from a task if its queue is full. Returns false if that thread has stopped.
fn submit_without_blocking(member: &ActiveMember, event: Event, runtime: &Handle) -> bool {
    match member.events.try_send(event) {
        Ok(()) => true,
        Err(TrySendError::Full(event)) => {
            let events = member.events.clone();
            runtime.spawn(async move { events.send(event).await.is_ok() });
            true
        }
        Err(TrySendError::Closed(_)) => false,
    }
}
