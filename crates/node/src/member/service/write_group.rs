//! Applies consecutive writes in *groups*, each of which is one transaction of the store.
//!
//! Each write has the result that it would have had by itself. Consecutive updates of one key by one request form a *run*,
//! which stores its entry once.

use history::removals::Target;
use model::{Entry, Key};
use requests::locks::LockPolicy;
use requests::operations::EntryEditor;
use requests::pipeline::Edit;
use requests::plain_write::PlainWrite;
use requests::{PlainWriteEffect, WriteOp};
use service::{BatchOutcome, PutRequest, ServiceError, UpdateRequest, UpdateResponse, WriteOptions};
use storage::{PerKey, UpdateOutcome};
use tokio::task::coop::consume_budget;

use super::edit::edit_group;
use super::responses::plain_response;
use super::update::{apply_updates, finish_updates};
use super::write_host::Write;
use crate::member::history::Recorder;
use crate::member::state::ActiveMember;

/// A group holds the store's write lock, for which all other writes and the protocol wait.
pub(super) const GROUP_KEYS_MAX: usize = 32;
const RUN_UPDATES_MAX: usize = 512;
/// A larger write gains nothing from company.
const LARGE_WRITE_BYTES: usize = 8 << 10;

/// One for each write.
pub(super) type Outcomes = PerKey<Result<BatchOutcome, ServiceError>>;
/// A write with the recorder of its request.
pub(super) type ClientWrite<'a> = (&'a KeyWrite, &'a Recorder);

/// A write that has passed the checks for which its entry does not matter, or the reason why it has not.
pub(super) enum KeyWrite {
    Plain(Key, PlainWrite),
    Update(UpdateRequest),
    Refused(ServiceError),
}

impl KeyWrite {
    pub fn key(&self) -> Option<&Key> {
        match self {
            Self::Plain(key, _) | Self::Update(UpdateRequest { key, .. }) => Some(key),
            Self::Refused(_) => None,
        }
    }

    pub fn key_to_read(&self) -> Option<&Key> {
        match self {
            Self::Plain(_, write) if !write.needs_read() => None,
            _ => self.key(),
        }
    }

    /// Returns the size of the key and of what the write adds.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Plain(key, write) => key.as_bytes().len() + write.value_bytes(),
            Self::Update(request) => {
                request.key.as_bytes().len() + request.operation.action.added_bytes().unwrap_or(0)
            }
            Self::Refused(_) => 0,
        }
    }

    fn as_update(&self) -> Option<&UpdateRequest> {
        if let Self::Update(request) = self { Some(request) } else { None }
    }
}

impl ActiveMember {
    /// Fails if the context token is not valid for `key`.
    pub(super) fn plain_write(
        &self,
        key: &Key,
        op: WriteOp,
        context_token: Option<&str>,
        options: &WriteOptions,
    ) -> Result<PlainWrite, ServiceError> {
        let client_context =
            context_token.map(|text| self.replica.decode_context_token(key, text)).transpose()?;
        let WriteOptions { conditions, overwrites_possible_locks, .. } = options;
        let policy =
            LockPolicy { overwrites_possible_locks: *overwrites_possible_locks, ..LockPolicy::default() };
        Ok(PlainWrite {
            op,
            client_context,
            conditions: conditions.clone(),
            is_decision: !conditions.is_empty() && !options.checks_locally,
            spared_locks: if conditions.is_empty() && options.spares_lock { Some(policy) } else { None },
        })
    }
}

pub(super) fn to_put_op(request: PutRequest) -> WriteOp {
    let PutRequest { value, content_type, add_as_sibling, ttl, .. } = request;
    WriteOp::Put { value, content_type, ttl, add_as_sibling }
}

/// Records a delete that the store has accepted, even if the key was absent.
pub(super) fn record_delete(recorder: &Recorder, key: &Key, op: &WriteOp, effect: PlainWriteEffect) {
    if matches!(op, WriteOp::Delete) {
        recorder.record_removal(key, Target::Key, !effect.created, effect.dot.hlc);
    }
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

/// Applies all of `writes` in order, and records them in `write`.
pub(super) async fn apply_writes(write: &mut Write, writes: &[ClientWrite<'_>]) -> Outcomes {
    let mut outcomes = Outcomes::with_capacity(writes.len());
    // A pipeline releases the memory of its updates before they are acknowledged.
    let charged_bytes = if let [(only, _)] = writes { only.bytes() } else { 0 };
    while let Some(remaining @ [(first, _), ..]) = writes.get(outcomes.len()..) {
        if let KeyWrite::Refused(error) = first {
            outcomes.push(Err(error.clone()));
            continue;
        }
        if !outcomes.is_empty() {
            consume_budget().await;
        }
        let steps = plan_group(remaining);
        let member = &write.host().member;
        let results =
            edit_group(write, &steps, |step, stored, editor| step.apply(member, stored, editor)).await;
        for (&(key, (recorder, _)), result) in steps.iter().zip(results) {
            match result {
                Ok((effect, updated)) => {
                    effect.finish(write, recorder, key, updated, charged_bytes, &mut outcomes)
                }
                Err(error) => outcomes.push(Err(error)),
            }
        }
    }
    outcomes
}

/// Returns whether `writes` should be applied before any more are collected.
pub(super) fn fills_group(writes: &[KeyWrite]) -> bool {
    let ends_in_run = writes.last_chunk().is_some_and(|[previous, last]| continues_run(previous, last));
    writes.len() >= if ends_in_run { RUN_UPDATES_MAX } else { GROUP_KEYS_MAX }
        || writes.last().is_some_and(|write| write.bytes() >= LARGE_WRITE_BYTES)
}

fn plan_group<'a>(writes: &[ClientWrite<'a>]) -> Vec<(&'a Key, (&'a Recorder, Step<'a>))> {
    let mut steps = Vec::with_capacity(writes.len().min(GROUP_KEYS_MAX));
    let runs = writes.chunk_by(|(previous, previous_recorder), (next, next_recorder)| {
        std::ptr::eq(*previous_recorder, *next_recorder) && continues_run(previous, next)
    });
    for chunk in runs.take(GROUP_KEYS_MAX) {
        match chunk.first() {
            Some(&(KeyWrite::Plain(key, write), recorder)) => {
                steps.push((key, (recorder, Step::Plain(write))))
            }
            Some(&(KeyWrite::Update(first), recorder)) => {
                let updates = chunk.iter().map_while(|(write, _)| write.as_update()).take(RUN_UPDATES_MAX);
                steps.push((&first.key, (recorder, Step::Run(updates.collect()))));
            }
            Some((KeyWrite::Refused(_), _)) | None => break,
        }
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
    fn apply(&self, member: &ActiveMember, stored: Entry, editor: &EntryEditor<'_>) -> Edit<Effect<'_>> {
        match self {
            Self::Plain(write) => {
                write.apply(stored, editor).map(|(entry, effect)| (entry, Effect::Plain(write, effect)))
            }
            Self::Run(requests) => apply_updates(member, requests, stored, editor)
                .map(|(entry, responses)| (entry, Effect::Run(requests, responses))),
        }
    }
}

impl Effect<'_> {
    fn finish(
        self,
        write: &mut Write,
        recorder: &Recorder,
        key: &Key,
        updated: UpdateOutcome,
        charged_bytes: usize,
        outcomes: &mut Outcomes,
    ) {
        match self {
            Self::Plain(plain, effect) => {
                record_delete(recorder, key, &plain.op, effect);
                outcomes.push(Ok(plain_response(write, key, plain, effect, &updated.entry)));
                write.record(key.clone(), updated, plain.value_bytes());
            }
            Self::Run(requests, mut responses) => {
                finish_updates(write, recorder, requests, &mut responses, &updated);
                outcomes.extend(responses.into_iter().map(|response| Ok(BatchOutcome::Update(response))));
                write.record(key.clone(), updated, charged_bytes);
            }
        }
    }
}
