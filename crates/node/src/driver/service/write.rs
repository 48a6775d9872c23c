//! Executes a client's put or delete.
//!
//! A write is applied under the store's write lock. Once it is durable, it is acknowledged, and the gossip protocol
//! pushes it to the other members as a *rumor*.

use std::sync::{Arc, Weak};
use std::time::Instant;

use gossip::clock::ReservationRequired;
use gossip::coordinator::WriteLimitError;
use gossip::core::Event;
use gossip::policy::requests::{self, WriteOp, WriteRejection};
use model::{Entry, Key, Preconditions};
use service::{PutRequest, ServiceError, WriteOptions};
use storage::{StoreError, UpdateError, UpdateOutcome};

use super::{NodeService, ServingMember, to_service_error};
use crate::driver::state::{ActiveMember, NodeState, WritePermit};

/// The local part of a quorum write, which ends when this guard is dropped. The wait for the replicas does not count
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
        let serving_member = self.member_for_write()?;
        let member = &serving_member.0;
        let quorum = member.resolve_quorum(options.w, options.timeout, options.trace)?;
        let latency_timer = self.node_state.latency.start_timer();
        let in_flight_guard = member.write_gate.enter().ok_or_else(|| self.not_ready_error())?;
        let (created, updated) =
            apply_write(&serving_member, key, context_token, &options.conditions, op).await?;
        // Deleting an absent key yields a blank entry (no siblings and no context), which needs no
        // replication.
        if quorum.is_local_only() || updated.entry.is_blank() {
            if updated.changed {
                // The rumor is prepared during the flush, and leaves the send queue once the write is durable.
                member.written_keys.push(key.clone());
            }
            // With `--durability interval`, a local-only write (`w=1`) is acknowledged before it is on disk.
            let result = match quorum.is_local_only() {
                true => member.wait_until_acknowledgeable(updated.seq).await,
                false => member.replica.flusher.wait_durable(updated.seq).await,
            };
            result.map_err(|error| member.handle_write_error(&error))?;
        } else {
            let local_write = LocalWrite {
                node_state: Arc::downgrade(&self.node_state),
                started_at: latency_timer.into_start_time(),
                _in_flight_guard: in_flight_guard,
            };
            // This future is large, so boxing it keeps the future of a local write small.
            Box::pin(member.replicate_when_durable(quorum, key, &updated, local_write)).await?;
        }
        Ok((serving_member.0, created, updated.entry))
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
    let (member, protocol_snapshot) = serving_member;
    let client_context =
        context_token.map(|text| member.replica.decode_context_token(key, text)).transpose()?;
    let write = || {
        let write_coordinator = requests::WriteCoordinator {
            store: &member.replica.store,
            clock: &*member.clock,
            now: &|| member.monotonic_clock.now(),
            // The writer ID, which is new for each run (incarnation) of the node.
            incarnation: member.incarnation,
            limits: &member.limits,
            snapshot: *protocol_snapshot,
        };
        write_coordinator.write(key, op, client_context.as_ref(), conditions)
    };
    loop {
        member.wait_for_write_capacity().await;
        match member.replica.blocking_limiter.run_write(write).await {
            Ok(outcome) => return Ok((outcome.created, outcome.updated)),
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

fn write_limit_error(limit_error: WriteLimitError) -> ServiceError {
    match limit_error {
        WriteLimitError::ValueTooLarge { max, .. } => ServiceError::ValueTooLarge { limit_bytes: max },
        WriteLimitError::InvalidTtl { .. } => ServiceError::BadTtl { reason: limit_error.to_string() },
        WriteLimitError::TooManySiblings { max, .. } => ServiceError::TooManySiblings { limit: max },
        WriteLimitError::ContextTooLarge { max, .. } => ServiceError::ContextTooLarge { limit: max },
        // Front ends reject overlong content types before they call the service.
        WriteLimitError::ContentTypeTooLong => ServiceError::Internal { reason: limit_error.to_string() },
    }
}
