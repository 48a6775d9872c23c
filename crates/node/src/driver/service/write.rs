//! Executes a client's put or delete.
//!
//! A write is applied under the store's write lock. Once it is durable, it is acknowledged, and the gossip protocol
//! pushes it to the other members as a *rumor*.

use std::sync::{Arc, Weak};
use std::time::Instant;

use gossip::clock::ReservationRequired;
use gossip::core::Event;
use gossip::requests::coordinator::{COMPONENTS_MAX, WriteLimitError};
use gossip::requests::{WriteCoordinator, WriteOp, WriteRejection};
use model::{Entry, Key, Preconditions};
use service::{PutRequest, ServiceError, WriteOptions};
use storage::{StoreError, UpdateError, UpdateOutcome};

use super::quorum::Quorum;
use super::{NodeService, ServingMember, to_service_error};
use crate::driver::state::{ActiveMember, NodeState, WritePermit};

/// The local part of a write, which ends when this guard is dropped. The wait for the replicas does not count
/// as in flight. It does not count as latency either, because the node throttles repairs only for local load.
struct LocalWrite {
    node_state: Weak<NodeState>,
    started_at: Instant,
    _in_flight_guard: WritePermit,
}

impl Drop for LocalWrite {
    fn drop(&mut self) {
        if let Some(node_state) = self.node_state.upgrade() {
            node_state.latency.record(self.started_at.elapsed());
        }
    }
}

impl NodeService {
    /// Applies a client's write if its preconditions hold, and waits until it is durable on as many members
    /// as `options` requires.
    ///
    /// Returns this node's member state, whether the write created the key, and the resulting entry.
    pub(crate) async fn write(
        &self,
        key: &Key,
        context_token: Option<&str>,
        options: &WriteOptions,
        op: &WriteOp,
    ) -> Result<(Arc<ActiveMember>, bool, Entry), ServiceError> {
        self.abort_on_disk_hang(self.write_durably(key, context_token, options, op)).await
    }

    async fn write_durably(
        &self,
        key: &Key,
        context_token: Option<&str>,
        options: &WriteOptions,
        op: &WriteOp,
    ) -> Result<(Arc<ActiveMember>, bool, Entry), ServiceError> {
        let write = self.admit_write(options)?;
        let (created, updated) =
            apply_write(&write.serving_member, key, context_token, &options.conditions, op).await?;
        write.announce(key, &updated);
        let member = write.acknowledge(key, &updated).await?;
        Ok((member, created, updated.entry))
    }

    /// Checks that the node can accept a write with these options.
    pub(super) fn admit_write(&self, options: &WriteOptions) -> Result<AdmittedWrite, ServiceError> {
        let serving_member = self.member_for_write()?;
        let member = &serving_member.0;
        let quorum = member.resolve_quorum(options.w, options.timeout, options.trace)?;
        let local_write = LocalWrite {
            node_state: Arc::downgrade(&self.node_state),
            started_at: Instant::now(),
            _in_flight_guard: member.write_gate.enter().ok_or_else(|| self.not_ready_error())?,
        };
        Ok(AdmittedWrite { serving_member, quorum, local_write })
    }
}

/// A write to one key, from its admission until its acknowledgement.
pub(super) struct AdmittedWrite {
    pub serving_member: ServingMember,
    quorum: Quorum,
    local_write: LocalWrite,
}

impl AdmittedWrite {
    /// Deleting an absent key yields a blank entry (no siblings and no context), which needs no replication.
    pub fn needs_replicas(&self, updated: &UpdateOutcome) -> bool {
        !self.quorum.is_local_only() && !updated.entry.is_blank()
    }

    /// Queues the rumor of an applied write, unless a quorum request will spread it. The rumor is prepared during the
    /// flush, and leaves the send queue once the write is durable.
    pub fn announce(&self, key: &Key, updated: &UpdateOutcome) {
        if updated.changed && !self.needs_replicas(updated) {
            self.serving_member.0.written_keys.push(key.clone());
        }
    }

    /// Returns whether the write can be acknowledged at once, as a local-only write with `--durability interval` can.
    pub fn is_acknowledgeable(&self) -> bool {
        self.quorum.is_local_only() && self.serving_member.0.replica.acknowledges_before_flush
    }

    /// Waits until the write is durable on enough members, and returns this node's member state.
    pub async fn acknowledge(
        self,
        key: &Key,
        updated: &UpdateOutcome,
    ) -> Result<Arc<ActiveMember>, ServiceError> {
        let member = &self.serving_member.0;
        if self.needs_replicas(updated) {
            // This future is large, so boxing it keeps the future of a local write small.
            Box::pin(member.replicate_when_durable(self.quorum, key, updated, self.local_write)).await?;
        } else if !self.is_acknowledgeable() {
            member
                .replica
                .flusher
                .wait_durable(updated.seq)
                .await
                .map_err(|error| member.handle_write_error(&error))?;
        }
        Ok(self.serving_member.0)
    }
}

impl ActiveMember {
    /// Converts a store error to a service error. If the store has stopped accepting writes, also notifies
    /// the protocol thread.
    pub(crate) fn handle_write_error(&self, error: &StoreError) -> ServiceError {
        if let Some(reason) = self.replica.store.stop_reason() {
            let _ = self.events.try_send(Event::StoreStopped { reason });
        }
        to_service_error(error)
    }
}

/// Applies a client's write to the store, without waiting for the disk or notifying peers.
///
/// The returned flag is true if the key had no unexpired value before the write.
pub(crate) async fn apply_write(
    serving_member: &ServingMember,
    key: &Key,
    context_token: Option<&str>,
    conditions: &Preconditions,
    op: &WriteOp,
) -> Result<(bool, UpdateOutcome), ServiceError> {
    let client_context =
        context_token.map(|text| serving_member.0.replica.decode_context_token(key, text)).transpose()?;
    let outcome = coordinate(serving_member, key, |coordinator| {
        coordinator.write(key, op, client_context.as_ref(), conditions)
    });
    outcome.await.map(|outcome| (outcome.created, outcome.updated))
}

/// Lends a write coordinator to `write`.
pub(super) fn with_coordinator<T>(
    (member, snapshot): &ServingMember,
    write: impl FnOnce(&WriteCoordinator<'_>) -> T,
) -> T {
    write(&WriteCoordinator {
        store: &member.replica.store,
        clock: &*member.clock,
        now: &|| member.monotonic_clock.now(),
        // The writer ID, which is new for each run (incarnation) of the node.
        incarnation: member.incarnation,
        limits: &member.limits,
        snapshot: *snapshot,
    })
}

/// Runs `write`, which updates `key` in the store, once the disk and the clock allow it.
pub(super) async fn coordinate<T>(
    serving_member: &ServingMember,
    key: &Key,
    write: impl Fn(&WriteCoordinator<'_>) -> Result<T, UpdateError<WriteRejection>>,
) -> Result<T, ServiceError> {
    let member = &serving_member.0;
    loop {
        member.wait_for_write_capacity().await;
        match member.replica.blocking_limiter.run_write(|| with_coordinator(serving_member, &write)).await {
            Ok(outcome) => return Ok(outcome),
            Err(UpdateError::Rejected(WriteRejection::LimitExceeded(limit_error))) => {
                return Err(write_limit_error(limit_error));
            }
            Err(UpdateError::Rejected(WriteRejection::ConditionFailed(stored_entry))) => {
                return Err(member.condition_failed_error(key, &stored_entry));
            }
            Err(UpdateError::Store(error)) => return Err(member.handle_write_error(&error)),
            // The clock has reached its *reservation*, the persisted upper bound on its timestamps. Raise the
            // bound and retry.
            Err(UpdateError::Rejected(WriteRejection::NeedsReservation(required_reservation))) => {
                reserve_clock(member, required_reservation).await?
            }
        }
    }
}

pub(crate) fn to_put_op(request: PutRequest) -> WriteOp {
    let PutRequest { value, content_type, add_as_sibling, ttl, .. } = request;
    WriteOp::Put { value, content_type, ttl, add_as_sibling }
}

/// Persists a new clock reservation (an upper bound for the timestamps that the clock may issue) on a
/// blocking thread.
pub(crate) async fn reserve_clock(
    member: &Arc<ActiveMember>,
    required_reservation: ReservationRequired,
) -> Result<(), ServiceError> {
    // Writers queue on this lock, so that only one of them at a time occupies a blocking thread.
    let (clock, _guard) = (Arc::clone(&member.clock), member.write_gate.disk_wait_lock.lock().await);
    let tracker = member.clock_save_tracker.clone();
    let result = tokio::task::spawn_blocking(move || {
        tracker.track(|| clock.reserve(required_reservation.min_reservation))
    })
    .await;
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(ServiceError::NotReady {
            reason: format!("the clock's reservation cannot be written: {error}"),
        }),
        Err(error) => Err(ServiceError::Internal { reason: error.to_string() }),
    }
}

pub(super) fn write_limit_error(limit_error: WriteLimitError) -> ServiceError {
    match limit_error {
        WriteLimitError::ValueTooLarge { max, .. } => ServiceError::ValueTooLarge { limit_bytes: max },
        WriteLimitError::InvalidTtl { .. } => ServiceError::BadTtl { reason: limit_error.to_string() },
        WriteLimitError::TooManySiblings { max, .. } => ServiceError::TooManySiblings { limit: max },
        WriteLimitError::TooManyComponents => ServiceError::TooManyComponents { limit: COMPONENTS_MAX },
        WriteLimitError::ContextTooLarge { max, .. } => ServiceError::ContextTooLarge { limit: max },
        // Front ends reject overlong content types before they call the service.
        WriteLimitError::ContentTypeTooLong => ServiceError::Internal { reason: limit_error.to_string() },
    }
}
