//! Applies the consecutive writes of a batch or a pipeline in *groups*, each of which is one transaction of the store.
//!
//! Each write has the result that it would have had by itself. Consecutive updates of one key form a *run*, which stores
//! its entry once.

use model::{Entry, Key};
use requests::operations::EntryEditor;
use requests::{PlainWriteEffect, WriteOp};
use service::{BatchOutcome, ServiceError, UpdateRequest, UpdateResponse};
use storage::{PerKey, UpdateOutcome};

use super::ServingMember;
use super::edit::{Edit, edit_group};
use super::update::{apply_updates, finish_updates};
use super::write::PlainWrite;

/// A group holds the store's write lock, for which all other writes and the protocol wait.
pub(super) const GROUP_KEYS_MAX: usize = 32;
const RUN_UPDATES_MAX: usize = 512;
/// A larger write gains nothing from company.
const LARGE_WRITE_BYTES: usize = 8 << 10;

/// A write that has passed the checks for which its entry does not matter, or the reason why it has not.
pub(super) enum KeyWrite {
    Plain(Key, PlainWrite),
    Update(UpdateRequest),
    Refused(ServiceError),
}

impl KeyWrite {
    fn added_bytes(&self) -> usize {
        match self {
            Self::Plain(_, PlainWrite { op: WriteOp::Put { value, .. }, .. }) => value.len(),
            Self::Update(request) => request.operation.action.added_bytes().unwrap_or(0),
            Self::Plain(..) | Self::Refused(_) => 0,
        }
    }

    pub fn as_update(&self) -> Option<&UpdateRequest> {
        if let Self::Update(request) = self { Some(request) } else { None }
    }
}

/// The result of a single write or of a run.
pub(super) struct AppliedWrites {
    pub key: Key,
    pub updated: UpdateOutcome,
    /// One for each write.
    pub outcomes: PerKey<BatchOutcome>,
}

/// The writes of a group to one key.
enum Step<'a> {
    Plain(&'a PlainWrite),
    Run(PerKey<&'a UpdateRequest>),
}

/// A step that has been applied to its entry.
#[expect(clippy::large_enum_variant, reason = "a box would cost every pipelined write an allocation")]
enum Effect<'a> {
    Plain(&'a PlainWrite, PlainWriteEffect),
    Run(&'a [&'a UpdateRequest], PerKey<UpdateResponse>),
}

/// Applies the first few of `writes`, but at least one. An error is the result of one write.
pub(super) async fn apply_group(
    serving: &ServingMember,
    writes: &[KeyWrite],
) -> Vec<Result<AppliedWrites, ServiceError>> {
    if let Some(KeyWrite::Refused(error)) = writes.first() {
        return vec![Err(error.clone())];
    }
    let steps = plan_group(writes);
    let results =
        edit_group(serving, &steps, |step, stored, editor| step.apply(serving, stored, editor)).await;
    let applied = steps.iter().zip(results).map(|(&(key, _), result)| {
        let (effect, updated) = result?;
        let outcomes = effect.finish(serving, key, &updated);
        Ok(AppliedWrites { key: key.clone(), updated, outcomes })
    });
    applied.collect()
}

/// Returns whether `writes` should be applied before any more are collected.
pub(super) fn fills_group(writes: &[KeyWrite]) -> bool {
    let ends_in_run = writes.last_chunk().is_some_and(|[previous, last]| continues_run(previous, last));
    writes.len() >= if ends_in_run { RUN_UPDATES_MAX } else { GROUP_KEYS_MAX }
        || writes.last().is_some_and(|write| write.added_bytes() >= LARGE_WRITE_BYTES)
}

fn plan_group(writes: &[KeyWrite]) -> Vec<(&Key, Step<'_>)> {
    let mut steps = Vec::with_capacity(writes.len().min(GROUP_KEYS_MAX));
    for chunk in writes.chunk_by(continues_run).take(GROUP_KEYS_MAX) {
        let step = match chunk.first() {
            Some(KeyWrite::Plain(key, write)) => (key, Step::Plain(write)),
            Some(KeyWrite::Update(first)) => (
                &first.key,
                Step::Run(chunk.iter().map_while(KeyWrite::as_update).take(RUN_UPDATES_MAX).collect()),
            ),
            Some(KeyWrite::Refused(_)) | None => break,
        };
        steps.push(step);
        // A run can end early, and later writes must not overtake the rest of it.
        if chunk.len() > 1 {
            break;
        }
    }
    steps
}

/// A failed precondition rejects a whole edit, and only the last update of a run gets a fencing token, so an update with a
/// precondition forms no run.
fn continues_run(previous: &KeyWrite, next: &KeyWrite) -> bool {
    previous.as_update().zip(next.as_update()).is_some_and(|(previous, next)| {
        previous.key == next.key
            && previous.options.conditions.is_empty()
            && next.options.conditions.is_empty()
    })
}

impl Step<'_> {
    fn apply(&self, serving: &ServingMember, stored: Entry, editor: &EntryEditor<'_>) -> Edit<Effect<'_>> {
        match self {
            Self::Plain(write) => {
                write.apply(stored, editor).map(|(entry, effect)| (entry, Effect::Plain(write, effect)))
            }
            Self::Run(requests) => apply_updates(&serving.member, requests, stored, editor)
                .map(|(entry, responses)| (entry, Effect::Run(requests, responses))),
        }
    }
}

impl Effect<'_> {
    fn finish(self, serving: &ServingMember, key: &Key, updated: &UpdateOutcome) -> PerKey<BatchOutcome> {
        match self {
            Self::Plain(write, effect) => {
                write.record_removal(serving, key, effect);
                PerKey::from([match write.op {
                    WriteOp::Put { .. } => BatchOutcome::Put(serving.put_response(
                        key,
                        write.is_conditional(),
                        effect,
                        &updated.entry,
                    )),
                    WriteOp::Delete => BatchOutcome::Delete(serving.delete_response(
                        key,
                        write.is_conditional(),
                        effect,
                        &updated.entry,
                    )),
                }])
            }
            Self::Run(requests, mut responses) => {
                finish_updates(serving, requests, &mut responses, updated);
                responses.into_iter().map(BatchOutcome::Update).collect()
            }
        }
    }
}
