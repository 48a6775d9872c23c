//! Implements the `Service` trait, through which the HTTP API reads, writes and inspects this node.
//!
//! A write is applied in the store's critical section, acknowledged once it is durable, and then passed to
//! the gossip protocol, which spreads it as a rumor.

pub(super) mod access_tokens;
pub(super) mod batch;
pub(super) mod drill;
pub(super) mod export_import;
pub(super) mod http_server;
pub(super) mod leave_evict;
pub(super) mod listing;
pub(super) mod quorum;
pub(super) mod repairs;
pub(super) mod tree;
pub(super) mod watches;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use api::{Drills, Imported, KeyRange, Leave, RangeDeleted, RepairBegun, Repairs, TreeRange};
use gossip::clock::{ExpiryTime, ReservationRequired};
use gossip::coordinator::{self, WriteLimitError};
use gossip::core::{Event, ServingState, TimeSource};
use gossip::policy::reads::{ReadCoordinator, ReadPlan};
use gossip::policy::requests::{self, AccessKind, ServingSnapshot, WriteOp, WriteRejection};
use http_api::{
    Access, AccessToken, AccessTokenRequest, BatchOutcomes, BatchRequest, ChangeStream, ClusterView,
    DeleteRequest, DeleteResponse, Encoder, EventStream, EvictionView, ExportStream, GetResponse,
    ImportRequest, Limits, ListPage, ListRequest, NewAccessToken, PairView, PutRequest, PutResponse,
    ReadOptions, Readiness, SampleView, Service, ServiceError, TracedRequest, TreeComparison, TreePath,
    Version, WatchRequest, WriteOptions,
};
use model::{
    ClientContext, Entry, Key, Preconditions, Sibling, SiblingSelection, SpanRef, TraceParent, context_token,
};
use storage::{StoreError, UpdateError, UpdateOutcome};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::batch::{CONCURRENT_BATCHES_MAX, REPLICATIONS_MAX};
use self::export_import::CONCURRENT_EXPORTS_MAX;
use self::tree::TREE_READS_MAX;
use crate::driver::runtime::clock::wall_ms;
use crate::driver::state::{ActiveMember, NodeState};

/// The node's implementation of `Service`.
#[derive(Clone)]
pub struct NodeService {
    pub(crate) node_state: Arc<NodeState>,
    /// Cancelled when the node starts to shut down.
    draining: CancellationToken,
    tree_read_permits: Arc<Semaphore>,
    export_permits: Arc<Semaphore>,
    pub(crate) batch_permits: Arc<Semaphore>,
    /// Limits the number of keys, across all batches, that are waiting for replication.
    pub(crate) replication_permits: Arc<Semaphore>,
}

/// An active member, and the snapshot of its serving state that admitted the request.
pub(crate) type ServingMember = (Arc<ActiveMember>, ServingSnapshot);

impl NodeService {
    pub fn new(node_state: Arc<NodeState>, draining: CancellationToken) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        let (tree_read_permits, export_permits) =
            (semaphore(TREE_READS_MAX), semaphore(CONCURRENT_EXPORTS_MAX));
        Self {
            node_state,
            draining,
            tree_read_permits,
            export_permits,
            batch_permits: semaphore(CONCURRENT_BATCHES_MAX),
            replication_permits: semaphore(REPLICATIONS_MAX),
        }
    }

    /// Returns the active member, or an error if the node cannot serve reads.
    pub(crate) fn member_for_read(&self) -> Result<Arc<ActiveMember>, ServiceError> {
        Ok(self.member_for(AccessKind::Read)?.0)
    }

    /// Returns the active member, or an error if the node cannot accept writes.
    pub(crate) fn member_for_write(&self) -> Result<ServingMember, ServiceError> {
        if let Some(reason) = self.node_state.watchdog.hang_reason() {
            return Err(ServiceError::NotReady { reason });
        }
        self.member_for(AccessKind::Write)
    }

    /// Runs a request that may write, and aborts it if the disk starts to hang.
    async fn abort_on_disk_hang<T>(
        &self,
        request: impl Future<Output = Result<T, ServiceError>>,
    ) -> Result<T, ServiceError> {
        // If the disk already hangs, the request is either read-only or rejected before it writes.
        let was_healthy = self.node_state.watchdog.hang_reason().is_none();
        tokio::select! {
            biased;
            result = request => result,
            reason = self.node_state.watchdog.wait_until_hung(), if was_healthy => Err(ServiceError::Stalled { reason }),
        }
    }

    fn member_for(&self, intent: AccessKind) -> Result<ServingMember, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        let snapshot = requests::serving_snapshot(&member.status.borrow(), intent, member.limits.rules);
        snapshot.map(|snapshot| (member, snapshot)).ok_or_else(|| self.not_ready_error())
    }

    /// Returns an error if the disk is too full for client writes. Deletes and repair skip this check and use
    /// the free space that is reserved for them.
    pub(crate) fn check_disk_space(&self) -> Result<(), ServiceError> {
        self.node_state.disk_space.check_available()
    }

    pub(crate) fn not_ready_error(&self) -> ServiceError {
        ServiceError::NotReady {
            reason: self.node_state.not_ready_reason().unwrap_or_else(|| "starting".into()),
        }
    }

    /// Applies a client's write if its preconditions hold, and waits until it is durable on as many members
    /// as `options` requires.
    ///
    /// Returns the member, whether the write created the key, and the resulting entry.
    pub(crate) async fn write(
        &self,
        key: &Key,
        context_token: Option<&str>,
        options: &WriteOptions,
        change: &WriteOp,
    ) -> Result<(Arc<ActiveMember>, bool, Entry), ServiceError> {
        self.abort_on_disk_hang(self.write_durably(key, context_token, options, change)).await
    }

    async fn write_durably(
        &self,
        key: &Key,
        context_token: Option<&str>,
        options: &WriteOptions,
        change: &WriteOp,
    ) -> Result<(Arc<ActiveMember>, bool, Entry), ServiceError> {
        let writer = self.member_for_write()?;
        let member = &writer.0;
        let quorum = member.resolve_quorum(options.w, options.timeout, options.trace)?;
        let timer = self.node_state.latency.start_timer();
        let write_permit = member.write_gate.enter().ok_or_else(|| self.not_ready_error())?;
        let (created, updated) =
            apply_write(&writer, key, context_token, &options.conditions, change).await?;
        // A write must be on the local disk before it is replicated, even with `--durability interval`.
        let result = match quorum.is_local_only() {
            true => member.wait_until_acknowledgeable(updated.seq).await,
            false => member.flusher.wait_durable(updated.seq).await,
        };
        result.map_err(|error| member.handle_write_error(&error))?;
        if updated.changed && quorum.is_local_only() {
            member.written_keys.push(key.clone());
        }
        // The local write is complete. Waiting for replicas must count neither as a write in flight nor as
        // latency, which would make the node look busy.
        drop((write_permit, timer));
        if !quorum.is_local_only() && !updated.entry.is_blank() {
            member.replicate_write(quorum, key.clone(), updated.entry.clone()).await?;
        }
        Ok((writer.0, created, updated.entry))
    }
}

/// Applies a client's write to the store, without waiting for the disk or notifying peers.
///
/// The returned flag is true if the key had no visible value before.
pub(crate) async fn apply_write(
    (member, snapshot): &ServingMember,
    key: &Key,
    context_token: Option<&str>,
    conditions: &Preconditions,
    change: &WriteOp,
) -> Result<(bool, UpdateOutcome), ServiceError> {
    let client_context = context_token.map(|text| member.decode_context_token(key, text)).transpose()?;
    let write = || {
        let write_coordinator = requests::WriteCoordinator {
            store: &member.store,
            clock: &*member.clock,
            now: &|| member.timeline.now(),
            incarnation: member.incarnation,
            limits: &member.limits,
            snapshot: *snapshot,
        };
        write_coordinator.write(key, change, client_context.as_ref(), conditions)
    };
    loop {
        member.wait_for_write_capacity().await;
        match member.blocking.run_write(write).await {
            Ok(outcome) => return Ok((outcome.created, outcome.updated)),
            Err(UpdateError::Rejected(WriteRejection::LimitExceeded(refusal))) => {
                return Err(write_rejection_error(refusal));
            }
            Err(UpdateError::Rejected(WriteRejection::ConditionFailed(stored_entry))) => {
                return Err(member.condition_failed_error(key, &stored_entry));
            }
            Err(UpdateError::Store(error)) => return Err(member.handle_write_error(&error)),
            Err(UpdateError::Rejected(WriteRejection::NeedsReservation(needed))) => {
                reserve_clock(member, needed).await?
            }
        }
    }
}

pub(crate) fn to_put_change(request: PutRequest) -> WriteOp {
    let PutRequest { value, content_type, add, ttl, .. } = request;
    WriteOp::Put { value, content_type, ttl, add }
}

/// Persists a new clock reservation (an upper bound for the timestamps that the clock may issue) on a
/// blocking thread.
pub(crate) async fn reserve_clock(
    member: &Arc<ActiveMember>,
    needed: ReservationRequired,
) -> Result<(), ServiceError> {
    let (clock, _guard) = (Arc::clone(&member.clock), member.write_gate.disk_wait_lock.lock().await);
    let tracker = member.reservation_tracker.clone();
    let result = tokio::task::spawn_blocking(move || tracker.track(|| clock.reserve(needed.at_least))).await;
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(ServiceError::NotReady {
            reason: format!("the clock's reservation cannot be written: {error}"),
        }),
        Err(error) => Err(ServiceError::Internal { reason: error.to_string() }),
    }
}

fn write_rejection_error(refusal: WriteLimitError) -> ServiceError {
    match refusal {
        WriteLimitError::ValueTooLarge { max, .. } => ServiceError::ValueTooLarge { limit_bytes: max },
        WriteLimitError::InvalidTtl { .. } => ServiceError::BadTtl { reason: refusal.to_string() },
        WriteLimitError::TooManySiblings { max, .. } => ServiceError::TooManySiblings { limit: max },
        WriteLimitError::ContextTooLarge { max, .. } => ServiceError::ContextTooLarge { limit: max },
        // The HTTP layer has already rejected overlong content types.
        WriteLimitError::ContentTypeTooLong => ServiceError::Internal { reason: refusal.to_string() },
    }
}

pub(crate) fn store_error(error: &StoreError) -> ServiceError {
    match error {
        StoreError::Stopped(reason) => ServiceError::Stopped { reason: reason.to_string() },
        StoreError::Closed => ServiceError::NotReady { reason: error.to_string() },
        StoreError::Corrupt { .. } | StoreError::Engine(_) => {
            ServiceError::Stopped { reason: error.to_string() }
        }
        _ => ServiceError::Internal { reason: error.to_string() },
    }
}

impl Service for NodeService {
    async fn put(&self, request: PutRequest) -> Result<PutResponse, ServiceError> {
        self.node_state.disk_space.admit(request.key.as_bytes().len() + request.value.len())?;
        let (key, context) = (request.key.clone(), request.context.clone());
        let options = request.options.clone();
        let (member, created, entry) =
            self.write(&key, context.as_deref(), &options, &to_put_change(request)).await?;
        Ok(member.put_response(&key, created, &entry))
    }

    async fn get(&self, key: Key, options: ReadOptions) -> Result<Option<GetResponse>, ServiceError> {
        let (member, ServingSnapshot { watermark, .. }) = self.member_for(AccessKind::Read)?;
        let quorum = member.resolve_quorum(options.r, options.timeout, options.trace)?;
        let timer = self.node_state.latency.start_timer();
        let client_context =
            options.context.map(|text| member.decode_context_token(&key, &text)).transpose()?;
        let result = member.blocking.run(|| member.store.get(&key)).await;
        let local_entry = result.map_err(|error| store_error(&error))?;
        let coordinator = member.read_coordinator(member.expiry_time());
        let plan =
            coordinator.plan(local_entry.as_ref(), client_context.as_ref(), watermark, quorum.required);
        drop(timer);
        // A read from other members goes through the protocol thread, which blocks on a hung disk.
        if plan != ReadPlan::Local
            && let Some(reason) = self.node_state.watchdog.hang_reason()
        {
            return Err(ServiceError::NotReady { reason });
        }
        let entry = match plan {
            ReadPlan::Local => local_entry,
            ReadPlan::Quorum => member.quorum_read(quorum, key.clone(), local_entry, client_context).await?,
            ReadPlan::CatchUp => member.full_quorum_read(quorum, key.clone(), client_context).await?,
        };
        Ok(entry.map(|entry| member.get_response(&key, &entry, options.siblings)))
    }

    async fn delete(&self, request: DeleteRequest) -> Result<DeleteResponse, ServiceError> {
        let DeleteRequest { key, context, options } = request;
        let (member, _, entry) = self.write(&key, context.as_deref(), &options, &WriteOp::Delete).await?;
        Ok(member.delete_response(&key, &entry))
    }

    async fn list(&self, request: ListRequest) -> Result<ListPage, ServiceError> {
        listing::list(self, request).await
    }

    async fn count(&self, range: KeyRange) -> Result<u64, ServiceError> {
        listing::count(self, range).await
    }

    async fn delete_range(&self, range: KeyRange, limit: u64) -> Result<RangeDeleted, ServiceError> {
        self.abort_on_disk_hang(listing::delete_range(self, range, limit)).await
    }

    async fn batch(&self, request: BatchRequest) -> Result<BatchOutcomes, ServiceError> {
        self.abort_on_disk_hang(batch::run_batch(self, request)).await
    }

    async fn watch(&self, request: WatchRequest) -> Result<EventStream, ServiceError> {
        watches::watch(&self.member_for_read()?, request)
    }

    async fn watch_key(&self, key: Key) -> Result<ChangeStream, ServiceError> {
        watches::watch_key(&self.member_for_read()?, &key)
    }

    async fn tree_range(&self, path: TreePath) -> Result<TreeRange, ServiceError> {
        let node = (self.node_state.node, self.node_state.name.clone());
        tree::read_tree_range(self.member_for_read()?, node, path, &self.tree_read_permits).await
    }

    async fn compare(&self, peer: String, path: TreePath) -> Result<TreeComparison, ServiceError> {
        tree::compare(self.member_for_read()?, &peer, path, &self.tree_read_permits).await
    }

    async fn export(&self, prefix: Vec<u8>) -> Result<ExportStream, ServiceError> {
        let member = self.member_for_read()?;
        let permit =
            Arc::clone(&self.export_permits).try_acquire_owned().map_err(|_| ServiceError::NotReady {
                reason: format!(
                    "{CONCURRENT_EXPORTS_MAX} exports are already running on this node, which is the limit"
                ),
            })?;
        Ok(export_import::export(member, prefix, permit))
    }

    async fn import(&self, request: ImportRequest) -> Result<Imported, ServiceError> {
        let (member, ServingSnapshot { watermark, .. }) = self.member_for_write()?;
        if !request.dry_run {
            let siblings = request.entries.iter().flat_map(|exported| exported.entry.siblings());
            self.node_state.disk_space.admit(siblings.map(|sibling| sibling.value().len()).sum())?;
        }
        let _write_permit = member.write_gate.enter().ok_or_else(|| self.not_ready_error())?;
        self.abort_on_disk_hang(export_import::import(&member, watermark, request)).await
    }

    async fn authenticate(&self, access_token: &str) -> Result<Access, ServiceError> {
        access_tokens::authenticate(self, access_token).await
    }

    async fn list_access_tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        access_tokens::list(self).await
    }

    async fn create_access_token(&self, request: AccessTokenRequest) -> Result<NewAccessToken, ServiceError> {
        access_tokens::create(self, request).await
    }

    async fn revoke_access_token(&self, name: String) -> Result<(), ServiceError> {
        access_tokens::revoke(self, &name).await
    }

    async fn cluster_view(&self) -> ClusterView {
        match self.node_state.member() {
            Some(member) => member.blocking.run(|| self.node_state.cluster_view()).await,
            None => self.node_state.cluster_view(),
        }
    }

    fn member_pairs(&self) -> Vec<PairView> {
        self.node_state.pair_views()
    }

    fn repairs(&self) -> impl Future<Output = Repairs> + Send {
        std::future::ready(self.node_state.repairs_view())
    }

    async fn write_metrics(&self, encoder: &mut Encoder) {
        self.node_state.encode_metrics(encoder).await;
    }

    async fn start_repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        if matches!(member.status.borrow().serving, ServingState::Removed | ServingState::Stopping) {
            return Err(self.not_ready_error());
        }
        member.start_repair(&peer).await
    }

    async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready_error())?.leave_status().await
    }

    async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready_error())?.leave(force).await
    }

    async fn evict(&self, member: String, force: bool) -> Result<EvictionView, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready_error())?.evict(&member, force).await
    }

    fn history(&self) -> Vec<SampleView> {
        self.node_state.history.samples()
    }

    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static {
        self.draining.clone().cancelled_owned()
    }

    fn drills(&self) -> Drills {
        self.node_state.drills.view()
    }

    fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError> {
        self.node_state.drills.isolate(duration)
    }

    fn majority_sync_time_ms(&self) -> Option<u64> {
        let member = self.node_state.member()?;
        let status = member.status.borrow();
        // A single node is its own majority.
        let agreed_ms = if status.members.len() == 1 { Some(wall_ms()) } else { status.majority_synced_ms };
        agreed_ms.filter(|time_ms| *time_ms <= wall_ms())
    }

    fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef> {
        self.node_state.tracer.as_ref()?.start_request_span(parent)
    }

    fn finish_span(&self, request: TracedRequest) {
        if let Some(tracer) = &self.node_state.tracer {
            tracer.record_request(request);
        }
    }

    fn readiness(&self) -> Readiness {
        match self.node_state.not_ready_reason() {
            Some(reason) => Readiness::NotReady(reason),
            None => Readiness::Ready(self.node_state.warnings()),
        }
    }

    fn limits(&self) -> Limits {
        Limits { value_bytes_max: self.node_state.limits.value_bytes_max }
    }
}

/// Returns the unexpired siblings of an entry, ordered by descending dot.
pub(crate) fn visible_versions(entry: &Entry, time: ExpiryTime) -> Vec<Version> {
    coordinator::visible_siblings(entry, time.now_ms)
        .into_iter()
        .rev()
        .map(|sibling| to_version(sibling, time))
        .collect()
}

pub(crate) fn to_version(sibling: &Sibling, time: ExpiryTime) -> Version {
    Version {
        value: sibling.value().clone(),
        content_type: sibling.content_type().map(str::to_owned),
        etag: sibling.etag(),
        dot: sibling.dot(),
        expires_ms: time.to_wall_ms(sibling.expiry()),
    }
}

impl ActiveMember {
    /// Returns the current time for deciding whether values have expired.
    pub(crate) fn expiry_time(&self) -> ExpiryTime {
        self.clock.expiry_time(self.store.gc_bounds().horizon, self.timeline.now(), self.limits.rules)
    }

    fn read_coordinator(&self, time: ExpiryTime) -> ReadCoordinator {
        ReadCoordinator {
            now_ms: time.now_ms,
            horizon: self.store.gc_bounds().horizon,
            rules: self.limits.rules,
        }
    }

    /// Builds the response to a read that resulted in `entry`.
    pub(crate) fn get_response(&self, key: &Key, entry: &Entry, selection: SiblingSelection) -> GetResponse {
        let time = self.expiry_time();
        let outcome = self.read_coordinator(time).select(entry, selection);
        GetResponse {
            siblings: outcome.siblings.iter().map(|sibling| to_version(sibling, time)).collect(),
            sibling_count: outcome.sibling_count,
            context: outcome.issues_context_token.then(|| self.issue_context_token(key, entry)),
        }
    }

    /// Converts a write error. If the error has stopped the store, also notifies the protocol.
    pub(crate) fn handle_write_error(&self, error: &StoreError) -> ServiceError {
        if let Some(reason) = self.store.stop_reason() {
            let _ = self.events.try_send(Event::StoreStopped { reason });
        }
        store_error(error)
    }

    /// Builds the response to a PUT that resulted in `entry`.
    pub(crate) fn put_response(&self, key: &Key, created: bool, entry: &Entry) -> PutResponse {
        let time = self.expiry_time();
        let own_sibling = entry
            .siblings()
            .iter()
            .filter(|sibling| sibling.dot().writer == self.incarnation)
            .max_by_key(|sibling| sibling.dot());
        PutResponse {
            created,
            siblings: coordinator::visible_siblings(entry, time.now_ms).len(),
            etag: own_sibling.map(Sibling::etag).unwrap_or_default(),
            expires_ms: own_sibling.and_then(|sibling| time.to_wall_ms(sibling.expiry())),
            context: self.context_token_for_writer(key, entry, 1),
        }
    }

    /// Builds the response to a DELETE that resulted in `entry`.
    pub(crate) fn delete_response(&self, key: &Key, entry: &Entry) -> DeleteResponse {
        let siblings = coordinator::visible_siblings(entry, self.expiry_time().now_ms).len();
        DeleteResponse { siblings, context: self.context_token_for_writer(key, entry, 0) }
    }

    pub(crate) fn decode_context_token(&self, key: &Key, text: &str) -> Result<ClientContext, ServiceError> {
        context_token::verify(&self.context_token_key, &self.cluster, key, text)
            .map_err(|error| ServiceError::BadContext { reason: error.to_string() })
    }

    pub(crate) fn issue_context_token(&self, key: &Key, entry: &Entry) -> String {
        let membership = self.status.borrow().membership.short();
        context_token::mint(
            &self.context_token_key,
            &self.cluster,
            key,
            &ClientContext::from_entry(entry, membership),
        )
    }

    /// Builds the error for a failed precondition, with the ETag of the value that a GET would return.
    ///
    /// The error includes a context token only if the key has no siblings, because the client has not seen
    /// their values.
    pub(crate) fn condition_failed_error(&self, key: &Key, stored_entry: &Entry) -> ServiceError {
        let visible = coordinator::visible_siblings(stored_entry, self.expiry_time().now_ms);
        ServiceError::ConditionFailed {
            etag: visible.last().map(|sibling| sibling.etag()),
            siblings: visible.len(),
            context: self.context_token_for_writer(key, stored_entry, 0),
        }
    }

    /// Issues a context token after a write, but only if the client knows all siblings: either the entry
    /// contains just the client's own value, or it contains none.
    fn context_token_for_writer(&self, key: &Key, entry: &Entry, own_sibling_count: usize) -> Option<String> {
        (entry.siblings().len() == own_sibling_count && !entry.is_blank())
            .then(|| self.issue_context_token(key, entry))
    }
}
