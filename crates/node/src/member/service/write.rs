//! Executes a client's put or delete.
//!
//! A write is applied under the store's write lock. Once it is durable, it is acknowledged, and the gossip protocol
//! pushes it to the other members as a *rumor*.

use std::cell::Cell;
use std::sync::Arc;

use gossip::clock::ReservationRequired;
use gossip::core::{Event, TimeSource};
use history::removals::{Target, fingerprint};
use model::{Action, Condition, Entry, Hlc, Key, Operation, Outcome, Preconditions, ValueType};
use requests::{WriteCoordinator, WriteOp, WriteRejection};
use service::{PutRequest, ServiceError, WriteOptions};
use storage::{StoreError, UpdateError, UpdateOutcome};

use super::{MemberService, ServingMember};
use crate::member::state::ActiveMember;
use crate::replica::errors::{to_service_error, write_limit_error};

impl MemberService {
    /// Applies a client's write if its preconditions hold, and waits until it is durable on as many members
    /// as `options` requires.
    ///
    /// `respond` builds the result from this node's member state, whether the write created the key, and the
    /// resulting entry. It runs before the wait, so that waiting writes do not hold their entries.
    pub(crate) async fn write<T>(
        &self,
        key: &Key,
        context_token: Option<&str>,
        options: &WriteOptions,
        op: &WriteOp,
        respond: impl FnOnce(&ActiveMember, bool, &Entry) -> T,
    ) -> Result<T, ServiceError> {
        // Any other write leaves only its own value, which the front end has charged to its budget.
        let keeps_values = context_token.is_some() || matches!(op, WriteOp::Put { add_as_sibling: true, .. });
        let _memory = if keeps_values { self.reserve_for_replication(key, options).await? } else { None };
        self.abort_on_disk_hang(async {
            let write = self.admit_write(options)?;
            let (created, mut updated) =
                apply_write(&write.serving, key, context_token, &options.conditions, op).await?;
            write.announce(key, &updated);
            let response = respond(&write.serving.member, created, &updated.entry);
            if !write.needs_replicas(&updated) {
                updated.entry = Entry::default();
            }
            write.acknowledge(key, &updated).await?;
            Ok(response)
        })
        .await
    }
}

impl ActiveMember {
    /// Returns the stamp for a removal that has no dot of its own.
    pub(super) fn removal_stamp(&self, observed: Hlc) -> Hlc {
        TimeSource::tick_after(&*self.clock, observed, self.monotonic_clock.now().wall_ms)
            .unwrap_or_else(|required| required.min_reservation)
    }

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
    let client_context = context_token
        .map(|text| serving_member.member.replica.decode_context_token(key, text))
        .transpose()?;
    coordinate(serving_member, key, |coordinator| {
        let outcome = coordinator.write(key, op, client_context.as_ref(), conditions)?;
        if matches!(op, WriteOp::Delete) {
            serving_member.recorder.record_removal(key, Target::Key, !outcome.created, outcome.dot.hlc);
        }
        Ok((outcome.created, outcome.updated))
    })
    .await
}

/// Records what the successful operations of an update have asked to remove, even if it was absent.
pub(super) fn record_removals<E>(
    serving: &ServingMember,
    key: &Key,
    operations: &[Operation],
    outcomes: &[Result<Outcome, E>],
    updated: &UpdateOutcome,
) {
    for (operation, outcome) in operations.iter().zip(outcomes) {
        let Ok(Outcome { number, .. }) = outcome else { continue };
        let record = |target| {
            if *number > 0 || operation.condition == Condition::Always {
                let latest = updated.entry.context().max_timestamp();
                let stamp = if updated.changed { latest } else { serving.member.removal_stamp(latest) };
                serving.recorder.record_removal(key, target, *number > 0, stamp);
            }
        };
        match &operation.action {
            Action::Delete => record(Target::Key),
            // A whole hash or set excludes all other names.
            Action::Replace { contents, .. } if contents.value_type() != ValueType::String => {
                record(Target::Key)
            }
            Action::RemoveFields(names) | Action::RemoveElements(names) => {
                names.iter().for_each(|name| record(Target::Name(fingerprint(name))));
            }
            _ => {}
        }
    }
}

/// Lends a write coordinator to `write`.
pub(super) fn with_coordinator<T>(
    ServingMember { member, snapshot, .. }: &ServingMember,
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
        observe: &|_| {},
    })
}

/// Runs `write`, which updates `key` in the store, once the disk and the clock allow it, and records the change.
pub(super) async fn coordinate<T>(
    serving_member: &ServingMember,
    key: &Key,
    write: impl Fn(&WriteCoordinator<'_>) -> Result<(T, UpdateOutcome), UpdateError<WriteRejection>>,
) -> Result<(T, UpdateOutcome), ServiceError> {
    let ServingMember { member, recorder, .. } = serving_member;
    let write_and_record = |coordinator: &WriteCoordinator<'_>| {
        let replaced = Cell::new(None);
        let observe = |stored: &Entry| replaced.set(recorder.observe(key, stored));
        write(&WriteCoordinator { observe: &observe, ..*coordinator })
            .inspect(|(_, updated)| recorder.record(key, replaced.take(), &updated.entry))
    };
    loop {
        member.wait_for_write_capacity().await;
        match member
            .replica
            .blocking_limiter
            .run_write(|| with_coordinator(serving_member, write_and_record))
            .await
        {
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
