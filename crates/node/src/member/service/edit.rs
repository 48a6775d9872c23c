//! Changes the entries of clients in the store, and records the changes in the history.

use gossip::core::{Event, TimeSource};
use model::{Entry, Hlc, Key};
use requests::WriteRejection;
use requests::operations::EntryEditor;
use requests::pipeline::Edit;
use service::ServiceError;
use storage::{PerKey, StoreError, UpdateOutcome};

use super::write_host::Write;
use crate::member::history::Recorder;
use crate::member::state::ActiveMember;
use crate::replica::errors::{to_service_error, write_limit_error};

/// Changes one key. `edit` runs under the store's write lock, and may run more than once.
pub(super) async fn edit_key<T>(
    write: &Write,
    key: &Key,
    edit: impl Fn(Entry, &EntryEditor<'_>) -> Edit<T>,
) -> Result<(T, UpdateOutcome), ServiceError> {
    let items = [(key, (&write.host().recorder, ()))];
    edit_group(write, &items, |_, stored, editor| edit(stored, editor)).await.remove(0)
}

/// Like [`Write::edit`], but each item has its client's recorder, and every failure is the result of an item.
pub(super) async fn edit_group<'a, I, T>(
    write: &Write,
    items: &'a [(&'a Key, (&'a Recorder, I))],
    edit: impl Fn(&'a I, Entry, &EntryEditor<'_>) -> Edit<T>,
) -> PerKey<Result<(T, UpdateOutcome), ServiceError>> {
    let edited = write.edit(items, |key, (recorder, item), stored, editor| {
        let replaced = recorder.observe(key, &stored);
        let (entry, effect) = edit(item, stored, editor)?;
        Ok((entry, (effect, replaced)))
    });
    let results = match edited.await {
        Ok(results) => results,
        Err(error) => return PerKey::from([Err(error)]),
    };
    let results = items.iter().zip(results).map(|((key, (recorder, _)), result)| {
        let ((effect, replaced), updated) =
            result.map_err(|rejection| rejection_error(&write.host().member, key, rejection))?;
        recorder.record(key, replaced, &updated.entry);
        Ok((effect, updated))
    });
    results.collect()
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
