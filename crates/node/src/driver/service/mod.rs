//! Implements the traits of the `service` crate, through which front ends read, write and inspect this node.
//! `data`, `admin` and `telemetry` implement one trait each, and this file has the write path that they
//! share. Permissions are not checked here but in `ServiceHandle`.
//!
//! A write is applied in the store's critical section, acknowledged once it is durable, and then passed to
//! the gossip protocol, which spreads it as a rumor.

pub(super) mod access_tokens;
mod admin;
pub(super) mod batch;
mod data;
pub(super) mod drill;
pub(super) mod export_import;
pub(super) mod leave_evict;
pub(super) mod listing;
pub(super) mod quorum;
pub(super) mod repairs;
mod telemetry;
pub(super) mod tree;
pub(super) mod watches;

use std::sync::Arc;

use gossip::clock::{ExpiryTime, ReservationRequired};
use gossip::coordinator::{self, WriteLimitError};
use gossip::core::{Event, TimeSource};
use gossip::policy::reads::ReadCoordinator;
use gossip::policy::requests::{self, AccessKind, ServingSnapshot, WriteOp, WriteRejection};
use model::{ClientContext, Entry, Key, Preconditions, Sibling, SiblingSelection, context_token};
use service::{
    AccessPolicy, DeleteResponse, GetResponse, PutRequest, PutResponse, ServiceError, ServiceHandle, Version,
    WriteOptions,
};
use storage::{StoreError, UpdateError, UpdateOutcome};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::batch::{CONCURRENT_BATCHES_MAX, REPLICATIONS_MAX};
use self::export_import::CONCURRENT_EXPORTS_MAX;
use self::tree::TREE_READS_MAX;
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
    /// Creates the service behind a handle. There is no other constructor, so a front end cannot bypass the
    /// permission checks.
    pub fn new_handle(
        node_state: Arc<NodeState>,
        policy: AccessPolicy,
        draining: CancellationToken,
    ) -> ServiceHandle<Self> {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        let (tree_read_permits, export_permits) =
            (semaphore(TREE_READS_MAX), semaphore(CONCURRENT_EXPORTS_MAX));
        let service = Self {
            node_state,
            draining,
            tree_read_permits,
            export_permits,
            batch_permits: semaphore(CONCURRENT_BATCHES_MAX),
            replication_permits: semaphore(REPLICATIONS_MAX),
        };
        ServiceHandle::new(Arc::new(service), policy)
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
        // Front ends reject overlong content types before they call the service.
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
