//! Changes the entries of clients in the store, once the disk and the clock allow it, and records the changes.
//!
//! Every write of a client takes this path, except transactions, imports and recoveries. Nothing here waits for a flush or notifies peers.

use std::cell::RefCell;
use std::sync::Arc;

use gossip::clock::ReservationRequired;
use model::{Entry, Key};
use requests::operations::EntryEditor;
use requests::{WriteCoordinator, WriteRejection};
use service::ServiceError;
use storage::{PerKey, StoreError, UpdateOutcome};

use super::ServingMember;
use crate::member::state::ActiveMember;
use crate::replica::errors::write_limit_error;

/// The new entry, or `None` if there is nothing to write, and what the caller wants to know about the change.
pub(super) type Edit<T> = Result<(Option<Entry>, T), WriteRejection>;

/// Changes one key. `edit` runs under the store's write lock, and may run more than once.
pub(super) async fn edit_key<T>(
    serving: &ServingMember,
    key: &Key,
    edit: impl Fn(Entry, &EntryEditor<'_>) -> Edit<T>,
) -> Result<(T, UpdateOutcome), ServiceError> {
    edit_group(serving, &[(key, ())], |_, stored, editor| edit(stored, editor)).await.remove(0)
}

/// Changes the keys of the first few `items` in one transaction, as [`storage::Store::update_group`] does. Returns their
/// results, of which there is at least one unless `items` is empty.
pub(super) async fn edit_group<'a, I, T>(
    serving: &ServingMember,
    items: &'a [(&Key, I)],
    edit: impl Fn(&'a I, Entry, &EntryEditor<'_>) -> Edit<T>,
) -> PerKey<Result<(T, UpdateOutcome), ServiceError>> {
    let member = &serving.member;
    let error = loop {
        member.wait_for_write_capacity().await;
        let attempt =
            match member.replica.blocking_limiter.run_write(|| try_edit_group(serving, items, &edit)).await {
                Ok(attempt) => attempt,
                Err(error) => break member.handle_write_error(&error),
            };
        // Nothing may be awaited after a write, because the caller could be cancelled before it has announced it.
        let Some(required) = attempt.needed_reservation.filter(|_| attempt.results.is_empty()) else {
            return attempt.results;
        };
        if let Err(error) = reserve_clock(member, required).await {
            break error;
        }
    };
    PerKey::from([Err(error)])
}

struct Attempt<T> {
    results: PerKey<Result<(T, UpdateOutcome), ServiceError>>,
    /// Set if the group has ended because the clock has reached its *reservation*, the persisted upper bound on its
    /// timestamps.
    needed_reservation: Option<ReservationRequired>,
}

fn try_edit_group<'a, I, T>(
    serving: &ServingMember,
    items: &'a [(&Key, I)],
    edit: &impl Fn(&'a I, Entry, &EntryEditor<'_>) -> Edit<T>,
) -> Result<Attempt<T>, StoreError> {
    let ServingMember { member, recorder, .. } = serving;
    let effects = &RefCell::new(PerKey::with_capacity(items.len()));
    let edits = items.iter().map(|(key, item)| {
        (*key, move |stored, editor: &EntryEditor<'_>| {
            let replaced = recorder.observe(key, &stored);
            let (entry, effect) = edit(item, stored, editor)?;
            effects.borrow_mut().push((effect, replaced));
            Ok(entry)
        })
    });
    let outcomes = with_coordinator(serving, |coordinator| coordinator.edit_group(edits))?;
    let mut effects = effects.take().into_iter();
    let mut results = PerKey::with_capacity(outcomes.len());
    for ((key, _), outcome) in items.iter().zip(outcomes) {
        match outcome {
            Ok(updated) => results.extend(effects.next().map(|(effect, replaced)| {
                recorder.record(key, replaced, &updated.entry);
                Ok((effect, updated))
            })),
            Err(WriteRejection::NeedsReservation(required)) => {
                return Ok(Attempt { results, needed_reservation: Some(required) });
            }
            Err(rejection) => results.push(Err(rejection_error(member, key, rejection))),
        }
    }
    Ok(Attempt { results, needed_reservation: None })
}

pub(super) fn rejection_error(member: &ActiveMember, key: &Key, rejection: WriteRejection) -> ServiceError {
    match rejection {
        WriteRejection::LimitExceeded(error) => write_limit_error(error),
        WriteRejection::ConditionFailed(stored) => member.condition_failed_error(key, &stored),
        // This error makes clients and followers repeat the write at another node.
        WriteRejection::ContextNotReplicated => {
            let reason = "it has not received the value that the context token covers yet; use the node that \
                          issued the token, or read the key again";
            ServiceError::NotReady { reason: reason.into() }
        }
        WriteRejection::NeedsReservation(required) => ServiceError::Internal { reason: required.to_string() },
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
        quotas: &member.quotas,
        snapshot: *snapshot,
    })
}

/// Persists a new clock reservation (an upper bound for the timestamps that the clock may issue) on a
/// blocking thread.
pub(crate) async fn reserve_clock(
    member: &Arc<ActiveMember>,
    required_reservation: ReservationRequired,
) -> Result<(), ServiceError> {
    let clock = Arc::clone(&member.clock);
    // Writers queue on this lock, so that only one of them at a time occupies a blocking thread.
    let _guard = member.write_gate.disk_wait_lock.lock().await;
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
