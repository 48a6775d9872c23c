//! Undoes a change. The member that has its records makes the new writes, so old values need no protocol of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Instant;
use std::vec::IntoIter;

use api::history::{UndoRequest, Undone};
use history::record::{Body, Record};
use history::search::{Parts, Transition};
use history::{ChangeId, Log};
use model::NodeId;
use requests::undo::Effect;
use serde::{Deserialize, Serialize};
use service::{Author, HistoryFailure, ServiceError, WriteOptions};

use super::later::{KeyUndo, LaterRemovals, compare_range_deletes};
use super::step::{self, FIRST_STEP_BYTES, Reversal, TIME_BUDGET, down_members};
use super::{Answer, MemberService, TASK_TIMEOUT, Task, TaskResult, audit_fields, failure, removed_since};
use crate::member::history::ChangeHistory;
use crate::member::service::quorum::DEFAULT_TIMEOUT;
use crate::member::service::range_delete::parse_id;
use crate::member::service::steps::next_step_size;
use crate::member::state::ActiveMember;

const STEP_BYTES_MAX: usize = 4 << 20;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct MemberUndone {
    is_found: bool,
    /// Its problems and warnings lack the member's name as their subject.
    undone: Undone,
    next: Option<Progress>,
}

/// The point at which a member continues an undo.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The parts up to this time are done.
    after_us: u64,
    /// If this is not 0, only so many keys remain of the part at `after_us + 1`. They are counted from the part's end, so
    /// that a purge cannot make the undo miss one.
    keys_left: usize,
}

/// A cursor lists the members that have not finished.
fn parse_cursor(text: &str) -> Option<BTreeMap<NodeId, Progress>> {
    let parse_item = |item: &str| {
        let (node, progress) = item.split_once('-')?;
        let (time, keys) = progress.split_once('-')?;
        Some((
            NodeId(node.parse().ok()?),
            Progress { after_us: time.parse().ok()?, keys_left: keys.parse().ok()? },
        ))
    };
    text.split('.').map(parse_item).collect()
}

pub(super) async fn undo(
    service: &MemberService,
    request: UndoRequest,
    author: Author,
) -> Result<Undone, ServiceError> {
    let member = service.member_for_read()?;
    let id = parse_id(&request.id, member.replica.cluster)?;
    let bad_cursor = || {
        failure(
            HistoryFailure::UnknownId,
            "'start' is not the 'next' of an undo. Omit it to start again.".into(),
        )
    };
    let cursor =
        request.start.as_deref().map(|text| parse_cursor(text).ok_or_else(bad_cursor)).transpose()?;
    let down = down_members(&member).join(", ");
    if !request.force && down_members(&member).contains(&id.member) {
        let detail = format!(
            "{} has the records of this change, and is down. Start it, and repeat the undo.",
            id.member
        );
        return Err(failure(HistoryFailure::MemberUnavailable, detail));
    }
    if !down.is_empty() && !request.force {
        let detail = format!(
            "These members are down, and may have later writes or a part of the change: {down}. Start them, or force the undo (--force)."
        );
        return Err(failure(HistoryFailure::MemberUnavailable, detail));
    }
    if !request.dry_run {
        let (by, from) = audit_fields(&author);
        tracing::info!(target: "audit", by, from, id = request.id, force = request.force, "an undo began");
    }
    let task_for = |node| {
        let start = cursor.as_ref().map_or(Some(Progress::default()), |cursor| cursor.get(&node).copied())?;
        Some(Task::Undo { request: request.clone(), author: author.clone(), start })
    };
    let (mut total, mut is_found, mut unfinished) = (Undone::default(), false, Vec::new());
    let mut emptied = Vec::new();
    for Answer { id: node, name, result } in
        service.ask_members::<MemberUndone>(&member, TASK_TIMEOUT, task_for).await?
    {
        match result {
            Ok(mut answer) => {
                is_found |= answer.is_found;
                if !answer.is_found && (name == id.member || cursor.is_some()) {
                    emptied.push(format!("{name} no longer has its part of the change."));
                }
                unfinished.extend(
                    answer.next.map(|next| format!("{}-{}-{}", node.0, next.after_us, next.keys_left)),
                );
                let Undone { problems, warnings, .. } = &mut answer.undone;
                problems.iter_mut().chain(warnings).for_each(|text| *text = format!("{name} {text}."));
                total.add(answer.undone);
            }
            Err(error) => total.problems.push(format!("{name} {error}.")),
        }
    }
    if !is_found && !total.problems.is_empty() {
        let detail = format!("{} It is safe to repeat the undo.", total.problems.join(" "));
        return Err(failure(HistoryFailure::MemberUnavailable, detail));
    }
    if !is_found {
        let detail = format!(
            "The change {} has expired: no member has its values. They are kept for --undo-retention after a range delete and for \
             --history-retention after a write, unless they are purged, damaged, lost or displaced, as `mangrove history` shows. \
             Import an export instead.",
            request.id
        );
        return Err(failure(HistoryFailure::ExpiredId, detail));
    }
    total.problems.extend(emptied);
    if cursor.is_none() && removed_since(&member, id.time_us).contains(&id.member) {
        total
            .problems
            .push(format!("{} was removed from the cluster with its part of the change.", id.member));
    }
    Ok(Undone { next: (!unfinished.is_empty()).then(|| unfinished.join(".")), ..total })
}

fn find_parts(
    history: &ChangeHistory,
    id: &ChangeId,
    name: &str,
    after_us: u64,
) -> io::Result<(Arc<Log>, Parts)> {
    let was_deleting = history.is_deleting(id);
    let found = history.deletes.find_parts(id, name, after_us)?;
    if was_deleting || history.is_deleting(id) {
        return Err(io::Error::other("the delete is still running; stop it, or wait for its end"));
    }
    if found.is_found || name != id.member {
        return Ok((Arc::clone(&history.deletes), found));
    }
    // A write has a single record, so no gap can hide a part of it.
    Ok((
        Arc::clone(&history.writes),
        Parts { has_gap: false, ..history.writes.find_parts(id, name, after_us)? },
    ))
}

pub(super) async fn undo_locally(
    service: &MemberService,
    request: &UndoRequest,
    author: Author,
    start: Progress,
) -> TaskResult<MemberUndone> {
    let (history, name) = (&service.node_state.changes, service.node_state.name.clone());
    let member = service.node_state.member().ok_or("it is starting")?;
    let id = ChangeId::parse(&request.id, member.replica.cluster).ok_or("the ID is invalid")?;
    let change_us = id.time_us;
    let (log, found) =
        history.with_files(move |history| find_parts(history, &id, &name, start.after_us)).await?;
    let mut answer = MemberUndone { is_found: found.is_found, ..MemberUndone::default() };
    if found.is_found && start == Progress::default() {
        let (problems, unsaved) = (&mut answer.undone.problems, found.unsaved_keys);
        problems.extend(
            (unsaved > 0).then(|| format!("has not saved, or has purged, {unsaved} of the deleted keys")),
        );
        problems.extend(
            found
                .has_gap
                .then(|| "may have lost some of the deleted keys, because a file is damaged or gone".into()),
        );
    }
    let options = step::write_options(&member, author, request.force, request.overwrite_possible_locks);
    let mut later = LaterRemovals::new(change_us, found.prefix.clone(), request.force);
    let mut reader = PartReader { log: Arc::clone(&log), found, open: None, position: start };
    let (started_at, mut step_bytes, mut failed_parts) = (Instant::now(), FIRST_STEP_BYTES, BTreeSet::new());
    while reader.open.is_some() || !reader.found.parts.is_empty() {
        let (is_overdue, step_started_at) = (started_at.elapsed() >= TIME_BUDGET, Instant::now());
        // The next task would not know of a failure, and would mark the part.
        let can_stop = answer.next.is_some()
            && reader.open.as_ref().is_none_or(|(part, _)| !failed_parts.contains(&part.time_us));
        if is_overdue && can_stop {
            break;
        }
        let Step { keys, finished_parts } = reader.read_step(history, step_bytes, !is_overdue).await?;
        let undo = undo_step(service, keys, &mut later, &options, request.dry_run, &mut failed_parts);
        let (undone, sent_bytes) = match service.abort_on_disk_hang(undo).await {
            // The step was too large, and the next task starts with a small one.
            Err(ServiceError::TooFewResponses { .. }) if can_stop => break,
            result => result?,
        };
        answer.undone.add(undone);
        // A real undo must measure the bytes that were sent, because unchanged keys say little about the link.
        let bytes = if request.dry_run { step_bytes } else { sent_bytes };
        // A step must not fill the link for so long that the requests of other clients time out.
        step_bytes = next_step_size(bytes, step_started_at.elapsed(), DEFAULT_TIMEOUT)
            .clamp(FIRST_STEP_BYTES, STEP_BYTES_MAX);
        // The mark keeps a second undo from reversing a later change that has the same result as this one.
        for PartInfo { time_us, is_undone } in finished_parts {
            if !request.dry_run && !is_undone && !failed_parts.contains(&time_us) {
                service.abort_on_disk_hang(flush_store(&member)).await?;
                log.append(&Record {
                    time_us: history.next_time_us(),
                    body: Body::Undone { target_us: time_us },
                });
            }
        }
        let has_more = reader.open.is_some() || reader.found.has_more || !reader.found.parts.is_empty();
        answer.next = has_more.then_some(reader.position);
    }
    if later.is_uncertain {
        let Undone { problems, warnings, .. } = &mut answer.undone;
        let doubts = if later.is_of_range_delete() { problems } else { warnings };
        doubts.extend(later.problems());
    }
    history.with_files(move |_| Ok(log.flush())).await?;
    Ok(answer)
}

/// With `--durability interval`, a crash could otherwise keep the mark of an undo and lose its writes.
async fn flush_store(member: &ActiveMember) -> Result<(), ServiceError> {
    let flushed = member.replica.flusher.wait_durable(member.replica.store.last_assigned_seq());
    flushed.await.map_err(|error| member.handle_write_error(&error))
}

#[derive(Clone, Copy)]
struct PartInfo {
    time_us: u64,
    is_undone: bool,
}

/// Divides the parts of a change into steps.
struct PartReader {
    log: Arc<Log>,
    found: Parts,
    /// The part in which the last step has ended, with its remaining keys.
    open: Option<(PartInfo, IntoIter<Transition>)>,
    position: Progress,
}

#[derive(Default)]
struct Step {
    keys: Vec<KeyUndo>,
    finished_parts: Vec<PartInfo>,
}

impl PartReader {
    /// Takes keys until they reach `bytes_min`.
    async fn read_step(
        &mut self,
        history: &Arc<ChangeHistory>,
        bytes_min: usize,
        may_open_parts: bool,
    ) -> TaskResult<Step> {
        let (mut step, mut bytes) = (Step::default(), 0);
        while bytes < bytes_min {
            if let Some((part, transitions)) = &mut self.open {
                if let Some(transition) = transitions.next() {
                    bytes += transition.key.as_bytes().len() + transition.before.estimated_size();
                    step.keys.push(KeyUndo::new(transition, part.time_us, part.is_undone));
                }
                self.position = Progress { after_us: part.time_us - 1, keys_left: transitions.len() };
                if self.position.keys_left == 0 {
                    self.position.after_us = part.time_us;
                    step.finished_parts.push(*part);
                    self.open = None;
                }
            } else if may_open_parts && let Some((time_us, part)) = self.found.parts.pop_first() {
                let log = Arc::clone(&self.log);
                let mut transitions = history.with_files(move |_| log.read_part(part)).await?;
                if self.position.keys_left > 0 && self.position.after_us == time_us - 1 {
                    transitions.drain(..transitions.len().saturating_sub(self.position.keys_left));
                }
                self.open = Some((PartInfo { time_us, is_undone: part.is_undone }, transitions.into_iter()));
            } else {
                break;
            }
        }
        Ok(step)
    }
}

/// Also returns about how many bytes each member was sent.
async fn undo_step(
    service: &MemberService,
    mut keys: Vec<KeyUndo>,
    later: &mut LaterRemovals,
    options: &WriteOptions,
    is_dry_run: bool,
    failed_parts: &mut BTreeSet<u64>,
) -> Result<(Undone, usize), ServiceError> {
    let member = service.member_for_read()?;
    later.inform(service, &member, &mut keys).await?;
    let mut predictions = step::predict(service, &member, &keys, options).await?;
    let doubtful = (keys.iter_mut().zip(&predictions))
        .filter_map(|(key, prediction)| later.needs_pages(key, *prediction).then_some(key))
        .collect();
    if compare_range_deletes(service, &member, doubtful).await? {
        predictions = step::predict(service, &member, &keys, options).await?;
    }
    let blocked = (keys.iter_mut().zip(&predictions))
        .filter_map(|(key, prediction)| later.is_blocked_by_tombstone(key, *prediction).then_some(key))
        .collect();
    if later.excuse_undo_tombstones(service, &member, blocked).await? {
        predictions = step::predict(service, &member, &keys, options).await?;
    }
    later.is_uncertain |= predictions.iter().any(|prediction| prediction.is_uncertain);
    let mut total = Undone::default();
    let sent_bytes = step::execute(service, &keys, predictions, options, is_dry_run, |reversal, outcome| {
        let (key, mut undone) = (reversal.key().to_percent(), Undone::default());
        match outcome {
            Ok(Effect { is_locked: true, .. }) => (undone.locked, undone.locked_keys) = (1, vec![key]),
            Ok(Effect { writes, skips, .. }) => {
                (undone.restored, undone.newer, undone.unchanged) =
                    (writes.into(), skips.into(), (!writes && !skips).into());
                undone.restored_keys.extend(writes.then(|| key.clone()));
                undone.newer_keys.extend(skips.then_some(key));
            }
            Err(error) => undone.problems.push(format!("cannot restore {key}: {error}")),
        }
        // A skipped write can be undone once the later ones are.
        let is_postponed = undone.newer + undone.locked > undone.restored && !later.is_of_range_delete();
        failed_parts.extend((is_postponed || !undone.problems.is_empty()).then_some(reversal.part_us));
        total.add(undone);
    })
    .await?;
    Ok((total, sent_bytes.unwrap_or(STEP_BYTES_MAX)))
}
