//! Executes a client's operations on a counter, hash, set or TTL.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use futures_util::{FutureExt, TryFutureExt};
use history::removals::{Target, fingerprint};
use model::{Action, Condition, Entry, Key, Operation, ValueType};
use requests::AccessKind;
use requests::operations::EntryEditor;
use requests::pipeline::Edit;
use service::{
    BatchOperation, BatchOutcome, KeyState, PendingUpdate, PendingUpdates, ServiceError, Shortfall,
    UpdateRequest, UpdateResponse, UpdatesRequest, WriteOptions,
};
use storage::{PerKey, UpdateOutcome};

use super::MemberService;
use super::decided_writes::{DecidedWrites, unexpected_outcome};
use super::responses::local_fence;
use super::write_group::KeyWrite;
use super::write_host::Write;
use crate::member::history::Recorder;
use crate::member::state::ActiveMember;
use crate::replica::errors::operation_error;

/// How long consecutive updates may hold the store's write lock. All other writes and the protocol wait for it.
const LOCK_TIME_MAX: Duration = Duration::from_secs(1);

impl MemberService {
    pub(super) async fn start_write(&self, request: UpdateRequest) -> Result<PendingUpdate, ServiceError> {
        if request.is_conditional() && self.needs_votes(&request.options) {
            let (outcome, shortfall) = self.decide_write(BatchOperation::Update(request)).await?;
            let acknowledgement = Some(std::future::ready(Ok(shortfall)).boxed());
            return Ok(PendingUpdate {
                response: to_update_response(outcome)?,
                acknowledgement,
                memory: None,
            });
        }
        // A node that is not ready says so before it judges its disk.
        self.member_for_access(AccessKind::Write)?;
        let options = request.options.clone();
        let write = self.to_key_write(BatchOperation::Update(request))?;
        let (mut outcomes, acknowledgement) = self.start_writes(&options, PerKey::from([write])).await?;
        let response = to_update_response(outcomes.pop().ok_or_else(unexpected_outcome)??)?;
        Ok(PendingUpdate { response, acknowledgement, memory: None })
    }

    /// Admits the updates of a pipeline once, and applies them in groups.
    pub async fn start_updates(&self, request: UpdatesRequest) -> Result<PendingUpdates, ServiceError> {
        let UpdatesRequest { author, w, decision_timeout, updates } = request;
        let options = WriteOptions { author, w, ..WriteOptions::default() };
        if updates.iter().any(UpdateRequest::is_conditional) && self.needs_votes(&options) {
            let mixed = self.start_mixed_updates(&options, decision_timeout, updates);
            return self.await_decision(Box::pin(mixed).map(Ok)).await;
        }
        self.start_local_updates(&options, updates).await
    }

    /// Runs the consecutive updates that a majority decides together, and likewise the others.
    async fn start_mixed_updates(
        &self,
        options: &WriteOptions,
        decision_timeout: Duration,
        updates: Vec<UpdateRequest>,
    ) -> PendingUpdates {
        let decision_options = WriteOptions { timeout: Some(decision_timeout), ..options.clone() };
        let mut decided = DecidedWrites::new(self, &decision_options);
        let mut responses = Vec::with_capacity(updates.len());
        let mut acknowledgements = Vec::new();
        for (is_decided, run) in split_into_runs(updates) {
            let update_count = run.len();
            if is_decided {
                let outcomes = decided.run(run.into_iter().map(BatchOperation::Update).collect()).await;
                responses.extend(outcomes.into_iter().map(|outcome| outcome.and_then(to_update_response)));
                continue;
            }
            match self.start_local_updates(options, run).await {
                Ok(pending) => {
                    responses.extend(pending.responses);
                    acknowledgements.extend(pending.acknowledgement);
                }
                Err(error) => responses.extend(vec![Err(error); update_count]),
            }
        }
        let shortfall = self.record_shortfall(decided.shortfall);
        let acknowledgement = try_join_all(acknowledgements)
            .map_ok(move |others| others.into_iter().fold(shortfall, Shortfall::and));
        PendingUpdates { responses, acknowledgement: Some(acknowledgement.boxed()) }
    }

    async fn start_local_updates(
        &self,
        options: &WriteOptions,
        updates: Vec<UpdateRequest>,
    ) -> Result<PendingUpdates, ServiceError> {
        self.member_for_access(AccessKind::Write)?;
        let writes = updates.into_iter().map(|update| {
            self.to_key_write(BatchOperation::Update(update)).unwrap_or_else(KeyWrite::Refused)
        });
        let (outcomes, acknowledgement) = self.start_writes(options, writes.collect()).await?;
        let responses = outcomes.into_iter().map(|outcome| outcome.and_then(to_update_response)).collect();
        Ok(PendingUpdates { responses, acknowledgement })
    }

    pub(super) fn check_space_for_operation(
        &self,
        key: &Key,
        operation: &Operation,
    ) -> Result<(), ServiceError> {
        let Some(bytes) = operation.action.added_bytes() else { return Ok(()) };
        self.node_state.supervisor.disk_space.admit_write(key.as_bytes().len() + bytes)
    }
}

/// Splits a pipeline into consecutive runs, and tells for each whether a majority decides it. A TTL update joins a decided
/// update of its key that directly precedes it, so that many pairs of `INCR` and `EXPIRE` share their rounds.
fn split_into_runs(updates: Vec<UpdateRequest>) -> Vec<(bool, Vec<UpdateRequest>)> {
    let mut runs: Vec<(bool, Vec<UpdateRequest>)> = Vec::new();
    for update in updates {
        let follows_decision =
            matches!(runs.last(), Some((true, run)) if run.last().is_some_and(|last| last.key == update.key));
        let is_decided = update.is_conditional()
            || (follows_decision && matches!(update.operation.action, Action::UpdateTtl(_)));
        match runs.last_mut() {
            Some((is_run_decided, run)) if *is_run_decided == is_decided => run.push(update),
            _ => runs.push((is_decided, vec![update])),
        }
    }
    runs
}

fn to_update_response(outcome: BatchOutcome) -> Result<UpdateResponse, ServiceError> {
    match outcome {
        BatchOutcome::Update(response) => Ok(response),
        _ => Err(unexpected_outcome()),
    }
}

/// Applies consecutive updates of one key under the store's write lock. Only the first may have preconditions. After
/// `LOCK_TIME_MAX` the remaining updates are skipped, and have no response.
pub(super) fn apply_updates(
    member: &ActiveMember,
    requests: &[&UpdateRequest],
    stored: Entry,
    editor: &EntryEditor<'_>,
) -> Edit<PerKey<UpdateResponse>> {
    let Some(first) = requests.first() else { return Ok((None, PerKey::new())) };
    let mut entry = editor.require(&first.options.conditions, stored)?;
    let mut responses = PerKey::with_capacity(requests.len());
    let started_at = (requests.len() > 1).then(Instant::now);
    for request in requests {
        let editor = EntryEditor {
            spared_dots: &editor.unmatched_dots(&request.options.conditions, &entry),
            ..*editor
        };
        let outcome = editor.try_apply(&mut entry, &request.operation)?.map_err(operation_error);
        let is_last = responses.len() + 1 == requests.len()
            || started_at.is_some_and(|started_at| started_at.elapsed() > LOCK_TIME_MAX);
        // `finish_updates` describes the final state, which needs no lock.
        if is_last {
            responses.push(UpdateResponse { outcome, key_state: KeyState::default() });
            break;
        }
        responses.push(UpdateResponse { outcome, key_state: member.describe_key(request, &entry) });
    }
    Ok((Some(entry), responses))
}

/// Completes the responses of [`apply_updates`] once the store has accepted the entry, and records the removals.
pub(super) fn finish_updates(
    write: &Write,
    recorder: &Recorder,
    requests: &[&UpdateRequest],
    responses: &mut [UpdateResponse],
    updated: &UpdateOutcome,
) {
    let member = &write.host().member;
    for (request, response) in requests.iter().zip(&*responses) {
        if let Ok(outcome) = &response.outcome {
            record_removals(
                member,
                recorder,
                &request.key,
                &request.operation,
                outcome.number,
                &updated.entry,
                updated.changed,
            );
        }
    }
    if let Some((request, response)) = requests.iter().zip(responses).next_back() {
        response.key_state = member.describe_key(request, &updated.entry);
        response.key_state.fence =
            local_fence(write, request.is_conditional() && updated.changed, response.key_state.dot);
    }
}

/// Records what a successful operation has asked to remove, even if it was absent. `number` is that of its outcome.
pub(super) fn record_removals(
    member: &ActiveMember,
    recorder: &Recorder,
    key: &Key,
    operation: &Operation,
    number: i64,
    entry: &Entry,
    is_changed: bool,
) {
    let record = |target| {
        if number > 0 || operation.condition == Condition::Always {
            let latest = entry.context().max_timestamp();
            let stamp = if is_changed { latest } else { member.removal_stamp(latest) };
            recorder.record_removal(key, target, number > 0, stamp);
        }
    };
    match &operation.action {
        Action::Delete => record(Target::Key),
        // A whole hash or set excludes all other names.
        Action::Replace { contents, .. } if contents.value_type() != ValueType::String => record(Target::Key),
        Action::RemoveFields(names) | Action::RemoveElements(names) => {
            names.iter().for_each(|name| record(Target::Name(fingerprint(name))));
        }
        _ => {}
    }
}

impl ActiveMember {
    pub(super) fn describe_key(&self, request: &UpdateRequest, entry: &Entry) -> KeyState {
        if !request.describes_key {
            return KeyState::default();
        }
        let time = self.replica.now_for_expiry();
        let visibility = self.replica.visibility_at(time);
        let values = visibility.partial_values(entry, &|_| false);
        // Only an increment returns its value.
        let context = match values.last() {
            Some(counter) if matches!(request.operation.action, Action::Increment { .. }) => {
                let own_dots = visibility.dots_of(entry, std::slice::from_ref(counter));
                self.context_token_after_write(&request.key, entry, &own_dots)
            }
            _ if entry.is_live() => None,
            _ => self.context_token_after_write(&request.key, entry, &[]),
        };
        KeyState {
            etag: values.last().map(|value| value.etag()),
            expires_ms: values.last().and_then(|value| time.to_wall_ms(value.ttl.expiry)),
            dot: self.last_write(entry),
            sibling_count: values.len(),
            context,
            fence: None,
        }
    }

    /// Returns the ID of this node's last write to an entry, or else of the entry's last write.
    pub(super) fn last_write(&self, entry: &Entry) -> Option<model::Dot> {
        entry.context().latest_writes().max_by_key(|dot| (dot.writer.is_same_run(self.incarnation), dot.hlc))
    }
}
