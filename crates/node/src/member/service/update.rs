//! Executes a client's operations on a counter, hash, set or TTL.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use model::{Action, Entry, Key, Operation, Preconditions};
use requests::operations::{EntryEditor, OperationError};
use requests::{OperationsOutcome, WriteRejection, should_issue_context_token};
use service::{KeyState, PendingUpdate, ServiceError, UpdateRequest, UpdateResponse};
use storage::UpdateOutcome;

use super::write::{coordinate, record_removals};
use super::{MemberService, ServingMember};
use crate::member::state::ActiveMember;
use crate::replica::errors::operation_error;

/// How long consecutive updates may hold the store's write lock. All other writes and the protocol wait for it.
const LOCK_TIME_MAX: Duration = Duration::from_secs(1);

impl MemberService {
    pub(super) async fn start_write(&self, request: UpdateRequest) -> Result<PendingUpdate, ServiceError> {
        let memory = self.reserve_for_replication(&request.key, &request.options).await?;
        let write = self.admit_write(&request.options)?;
        let (response, mut updated) =
            self.abort_on_disk_hang(self.apply_update(&write.serving, &request)).await?;
        write.announce(&request.key, &updated);
        if !write.needs_replicas(&updated) {
            // A pipeline holds thousands of acknowledgements, and a small update can have a large entry.
            updated.entry = Entry::default();
        }
        let acknowledgement = (!write.is_acknowledgeable()).then(|| {
            let (service, key) = (self.clone(), request.key);
            async move {
                let _memory = memory;
                service.abort_on_disk_hang(write.acknowledge(&key, &updated)).await
            }
            .boxed()
        });
        Ok(PendingUpdate { response, acknowledgement, memory: None })
    }

    /// Applies an update to the store, without waiting for the disk or notifying peers.
    async fn apply_update(
        &self,
        serving_member: &ServingMember,
        request: &UpdateRequest,
    ) -> Result<(UpdateResponse, UpdateOutcome), ServiceError> {
        let UpdateRequest { key, operations, options, describes_key } = request;
        self.check_space_for_update(request)?;
        let (outcomes, updated) = coordinate(serving_member, key, |coordinator| {
            let OperationsOutcome { updated, outcomes } =
                coordinator.run_operations(key, operations, &options.conditions)?;
            record_removals(serving_member, key, operations, &outcomes, &updated);
            Ok((outcomes, updated))
        })
        .await?;
        let member = &serving_member.member;
        let outcomes = outcomes
            .into_iter()
            .map(|outcome| outcome.map_err(|error| member.operation_error(error)))
            .collect();
        let key_state =
            if *describes_key { member.describe_key(request, &updated.entry) } else { KeyState::default() };
        Ok((UpdateResponse { outcomes, key_state }, updated))
    }

    /// Applies updates of `key` in order, and stores the entry once. Each update has the result that it would have had
    /// by itself. After `LOCK_TIME_MAX` the remaining updates are skipped, and have no result.
    pub(super) async fn apply_updates(
        &self,
        serving_member: &ServingMember,
        key: &Key,
        requests: &[UpdateRequest],
    ) -> Result<(Vec<Result<UpdateResponse, ServiceError>>, UpdateOutcome), ServiceError> {
        let member = &serving_member.member;
        let admissions: Vec<_> =
            requests.iter().map(|request| self.check_space_for_update(request)).collect();
        coordinate(serving_member, key, |coordinator| {
            let (mut responses, started_at) = (Vec::with_capacity(requests.len()), Instant::now());
            let updated = coordinator.edit(key, &Preconditions::default(), |mut entry, editor| {
                for (request, admission) in requests.iter().zip(&admissions) {
                    responses.push(match admission {
                        Ok(()) => member.edit_entry(&mut entry, request, editor)?,
                        Err(error) => Err(error.clone()),
                    });
                    if started_at.elapsed() > LOCK_TIME_MAX {
                        break;
                    }
                }
                Ok(Some(entry))
            })?;
            for (request, response) in requests.iter().zip(&responses) {
                let Ok(UpdateResponse { outcomes, .. }) = response else { continue };
                record_removals(serving_member, key, &request.operations, outcomes, &updated);
            }
            Ok((responses, updated))
        })
        .await
    }

    fn check_space_for_update(&self, request: &UpdateRequest) -> Result<(), ServiceError> {
        let added_bytes = request.operations.iter().filter_map(|operation| operation.action.added_bytes());
        added_bytes.reduce(usize::saturating_add).map_or(Ok(()), |bytes| {
            self.node_state.supervisor.disk_space.admit_write(request.key.as_bytes().len() + bytes)
        })
    }
}

impl ActiveMember {
    /// Applies one of several updates to `entry`. The outer error rejects all of them.
    fn edit_entry(
        &self,
        entry: &mut Entry,
        request: &UpdateRequest,
        editor: &EntryEditor<'_>,
    ) -> Result<Result<UpdateResponse, ServiceError>, WriteRejection> {
        let conditions = &request.options.conditions;
        if !conditions.is_empty() && !conditions.are_met_by(&editor.visibility().values(entry)) {
            return Ok(Err(self.condition_failed_error(&request.key, entry)));
        }
        let mut outcomes = Vec::with_capacity(request.operations.len());
        for operation in &request.operations {
            match editor.apply(entry, operation) {
                Err(OperationError::NeedsReservation(required)) => {
                    return Err(WriteRejection::NeedsReservation(required));
                }
                outcome => outcomes.push(outcome.map_err(|error| self.operation_error(error))),
            }
        }
        let key_state =
            if request.describes_key { self.describe_key(request, entry) } else { KeyState::default() };
        Ok(Ok(UpdateResponse { outcomes, key_state }))
    }

    fn describe_key(&self, request: &UpdateRequest, entry: &Entry) -> KeyState {
        let time = self.replica.now_for_expiry();
        let values = self.replica.visibility_at(time).values(entry);
        let is_increment = |operation: &Operation| matches!(operation.action, Action::Increment { .. });
        let known = values.last().filter(|_| request.operations.last().is_some_and(is_increment));
        KeyState {
            etag: values.last().map(|value| value.etag()),
            expires_ms: values.last().and_then(|value| time.to_wall_ms(value.ttl.expiry)),
            dot: entry.context().latest_dots().max_by_key(|dot| (dot.writer == self.incarnation, dot.hlc)),
            sibling_count: values.len(),
            context: should_issue_context_token(entry, known.map_or(0, |value| value.sibling_count))
                .then(|| self.replica.issue_context_token(&request.key, entry, self.membership_hash())),
        }
    }

    pub(super) fn operation_error(&self, error: OperationError) -> ServiceError {
        operation_error(error, &self.status.borrow().members_without_types)
    }
}
