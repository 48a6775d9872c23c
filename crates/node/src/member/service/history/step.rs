//! The reads and writes that an undo and a restore share. A *step* reads, edits and replicates some keys.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use gossip::liveness::LivenessState;
use gossip::quorum::entry_digest;
use history::record::Cause;
use model::{Entry, Hlc, HowMany, Key};
use requests::WriteRejection;
use requests::coordinator::Visibility;
use requests::import::ImportOptions;
use requests::locks::{LockPolicy, LockVerdict, judge};
use requests::operations::OperationError;
use requests::pipeline::{Quorum, confirm_digests};
use requests::undo::{Effect, Plan};
use service::{Author, ServiceError, WriteOptions};

use super::MemberService;
use crate::member::history::Recorder;
use crate::member::service::edit::edit_key;
use crate::member::service::quorum::ReadResult;
use crate::member::service::recreate::Recreation;
use crate::member::service::write_host::Write;
use crate::member::state::ActiveMember;

/// A member starts no further step after this time.
pub(super) const TIME_BUDGET: Duration = Duration::from_secs(3);
/// The time for the reads of a step, and for the replication of its writes.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// The first step suits a link of 64 kbit/s.
pub(super) const FIRST_STEP_BYTES: usize = 32 << 10;
/// The maximum number of keys that are read at a time because the members disagree on them.
const CONCURRENT_READS_MAX: usize = 32;

pub(super) fn down_members(member: &ActiveMember) -> Vec<String> {
    let status = member.status.borrow();
    status
        .members
        .iter()
        .filter(|other| other.state == LivenessState::Down)
        .map(|other| other.name.clone())
        .collect()
}

/// Requires all members, or all live ones if the request is forced.
pub(super) fn write_options(
    member: &ActiveMember,
    author: Author,
    is_forced: bool,
    overwrites_possible_locks: bool,
) -> WriteOptions {
    let member_count = member.status.borrow().members.len();
    let live_count =
        u16::try_from(member_count.saturating_sub(down_members(member).len())).ok().and_then(NonZeroU16::new);
    let w = live_count.filter(|_| is_forced).map_or(HowMany::All, HowMany::Members);
    WriteOptions {
        w,
        author,
        overwrites_possible_locks,
        timeout: Some(QUORUM_TIMEOUT),
        ..WriteOptions::default()
    }
}

/// A key that is to return to an earlier state.
pub(super) trait Reversal: Sync {
    fn key(&self) -> &Key;
    fn earlier_entry(&self) -> &Entry;
    fn plan(&self, stored: &Entry, visibility: Visibility) -> Plan;
    /// Returns whether a later delete that no member has reported would change the plan's `effect`.
    fn is_uncertain(&self, _stored: &Entry, _visibility: Visibility, _effect: Effect) -> bool {
        false
    }
}

/// Returns the effect that remains of `plan` once locks are spared. The step has read the key from all members, so a lock that
/// seems expired is.
fn spare_locks(
    reversal: &impl Reversal,
    plan: &Plan,
    stored: &Entry,
    options: &WriteOptions,
    visibility: Visibility,
) -> (Effect, LockVerdict) {
    if !plan.effect().writes {
        return (plan.effect(), LockVerdict::Write);
    }
    let now = Hlc::end_of_millisecond(visibility.now_ms);
    let policy =
        LockPolicy { overwrites_possible_locks: options.overwrites_possible_locks, ..LockPolicy::default() };
    let verdict = judge(reversal.key(), stored, reversal.earlier_entry(), policy, visibility, now);
    let effect = match verdict {
        LockVerdict::Write | LockVerdict::CreateIfAbsent => plan.effect(),
        LockVerdict::Unchanged => Effect::default(),
        LockVerdict::Skip { .. } => Effect::LOCKED,
    };
    (effect, verdict)
}

#[derive(Clone, Copy)]
pub(super) struct Prediction {
    pub effect: Effect,
    /// Whether the key has no value now.
    pub is_absent: bool,
    pub is_uncertain: bool,
}

impl Prediction {
    fn new(
        reversal: &impl Reversal,
        stored: Option<Entry>,
        member: &ActiveMember,
        options: &WriteOptions,
    ) -> Self {
        let (stored, visibility) = (stored.unwrap_or_default(), member.replica.visibility());
        let (effect, _) =
            spare_locks(reversal, &reversal.plan(&stored, visibility), &stored, options, visibility);
        Self {
            effect,
            is_uncertain: effect.writes && reversal.is_uncertain(&stored, visibility, effect),
            is_absent: visibility.count(&stored) == 0,
        }
    }
}

/// Predicts the effects from the entries on the members that `options` requires, because a later write may not have reached this member yet.
pub(super) async fn predict<R: Reversal>(
    service: &MemberService,
    member: &ActiveMember,
    reversals: &[R],
    options: &WriteOptions,
) -> Result<Vec<Prediction>, ServiceError> {
    let (mut digests, mut predictions) = (Vec::new(), Vec::new());
    for reversal in reversals {
        let key = reversal.key();
        let stored = member.replica.read_entry(key).await?;
        digests.push((key.clone(), entry_digest(key, stored.as_ref(), &member.replica.digest_key)));
        predictions.push(Prediction::new(reversal, stored, member, options));
    }
    let quorum = member.resolve_quorum(options.w, Some(QUORUM_TIMEOUT), None)?;
    let confirmed = confirm_digests(service.write_host(Recorder::default())?, quorum, digests).await;
    let mut reads = Vec::new();
    for ((reversal, prediction), is_confirmed) in reversals.iter().zip(&mut predictions).zip(confirmed) {
        if !is_confirmed {
            reads.push(predict_from_quorum(member, quorum, reversal, options, prediction).boxed());
        }
    }
    stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX).try_collect::<()>().await?;
    Ok(predictions)
}

async fn predict_from_quorum(
    member: &ActiveMember,
    quorum: Quorum,
    reversal: &impl Reversal,
    options: &WriteOptions,
    prediction: &mut Prediction,
) -> Result<(), ServiceError> {
    let stored = match member.quorum_read_via_protocol(quorum, reversal.key().clone(), None).await? {
        ReadResult::Merged(entry) => entry,
        ReadResult::Unchanged | ReadResult::Stored => member.replica.read_entry(reversal.key()).await?,
    };
    *prediction = Prediction::new(reversal, stored, member, options);
    Ok(())
}

/// Makes the predicted writes durable, replicates them, and passes each key's outcome to `report`. Returns about how many
/// bytes each member was sent, or `None` if there is no other member to wait for.
pub(super) async fn execute<R: Reversal>(
    service: &MemberService,
    reversals: &[R],
    predictions: Vec<Prediction>,
    options: &WriteOptions,
    is_dry_run: bool,
    mut report: impl FnMut(&R, Result<Effect, String>),
) -> Result<Option<usize>, ServiceError> {
    let mut write = service.admit_change(options, service.recorder(options, Cause::Undo))?;
    let mut sent_bytes = 0;
    let mut conditional = Vec::new();
    for (index, (reversal, Prediction { effect, .. })) in reversals.iter().zip(predictions).enumerate() {
        let outcome = match effect.writes && !is_dry_run {
            true => apply(service, &mut write, reversal, options, &mut sent_bytes).await?,
            false => Ok((effect, LockVerdict::Write)),
        };
        match outcome {
            Ok((effect, LockVerdict::CreateIfAbsent)) => {
                let (key, earlier) = (reversal.key().clone(), Arc::new(reversal.earlier_entry().clone()));
                conditional.push(Recreation { key, earlier, label: (index, effect) });
            }
            Ok((effect, _)) => report(reversal, Ok(effect)),
            Err(error) => report(reversal, Err(error.to_string())),
        }
        sent_bytes += reversal.key().as_bytes().len() + size_of::<u128>();
        tokio::task::coop::consume_budget().await;
    }
    write.flush().await?;
    let sent_bytes = if write.needs_replicas() { Some(sent_bytes) } else { None };
    // The wait lets the client read the result at any member. If it fails, repair delivers the keys.
    let _ = write.replicate().finish().await;
    let results = service.create_if_absent(conditional, ImportOptions::RESTORE, &options.author).await;
    for (Recreation { label: (index, effect), .. }, result) in results {
        if let Some(reversal) = reversals.get(index) {
            report(reversal, result.map(|is_written| if is_written { effect } else { Effect::LOCKED }));
        }
    }
    Ok(sent_bytes)
}

/// Plans again under the store's write lock, and applies that plan. The inner error affects only this key.
async fn apply(
    service: &MemberService,
    write: &mut Write,
    reversal: &impl Reversal,
    options: &WriteOptions,
    sent_bytes: &mut usize,
) -> Result<Result<(Effect, LockVerdict), OperationError>, ServiceError> {
    let key = reversal.key();
    let bytes = key.as_bytes().len() + reversal.earlier_entry().estimated_size();
    service.node_state.supervisor.disk_space.admit_write(bytes)?;
    let applied = edit_key(write, key, |stored, editor| {
        let plan = reversal.plan(&stored, editor.visibility());
        let (effect, verdict) = spare_locks(reversal, &plan, &stored, options, editor.visibility());
        if verdict != LockVerdict::Write {
            return Ok((None, Ok((effect, verdict))));
        }
        match plan.apply(stored, editor) {
            Ok(entry) => Ok((entry, Ok((effect, verdict)))),
            Err(OperationError::NeedsReservation(required)) => {
                Err(WriteRejection::NeedsReservation(required))
            }
            Err(error) => Ok((None, Err(error))),
        }
    });
    let (outcome, updated) = applied.await?;
    if updated.changed {
        *sent_bytes += updated.entry.estimated_size();
        // The caller holds the earlier entry anyway.
        write.record(key.clone(), updated, bytes);
    }
    Ok(outcome)
}
