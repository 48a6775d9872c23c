//! Undoes a change. The member that has its records makes the new writes, so old values need no protocol of their own.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::history::{UndoRequest, Undone};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use gossip::liveness::LivenessState;
use gossip::requests::WriteRejection;
use gossip::requests::operations::OperationError;
use gossip::requests::undo::{UndoStatus, classify, restore};
use history::record::{Body, Cause, Record};
use history::search::{Parts, Transition};
use history::{ChangeId, Log};
use model::{HowMany, NodeId, Preconditions};
use serde::{Deserialize, Serialize};
use service::{Author, HistoryFailure, ServiceError, WriteOptions};

use super::{Answer, NodeService, TASK_TIMEOUT, Task, TaskResult, audit_fields, failure, removed_since};
use crate::driver::history::ChangeHistory;
use crate::driver::history::exchange::AskError;
use crate::driver::service::admission::MultiKeyWrite;
use crate::driver::service::quorum::ReadResult;
use crate::driver::service::range_delete::parse_id;
use crate::driver::service::write::coordinate;
use crate::driver::state::ActiveMember;

/// A member starts no further part after this time.
const TIME_BUDGET: Duration = Duration::from_secs(3);
const CONCURRENT_READS_MAX: usize = 32;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct MemberUndone {
    is_found: bool,
    /// Its problems lack the member's name as their subject.
    undone: Undone,
    /// The `after_us` of the next task, if parts remain.
    next: Option<u64>,
}

/// A cursor lists the members that have not finished, each with its `after_us`.
fn parse_cursor(text: &str) -> Option<BTreeMap<NodeId, u64>> {
    let parse_item = |item: &str| {
        let (node, time) = item.split_once('-')?;
        Some((NodeId(node.parse().ok()?), time.parse().ok()?))
    };
    text.split('.').map(parse_item).collect()
}

fn down_members(member: &ActiveMember) -> Vec<String> {
    let status = member.status.borrow();
    status
        .members
        .iter()
        .filter(|other| other.state == LivenessState::Down)
        .map(|other| other.name.clone())
        .collect()
}

pub(super) async fn undo(
    service: &NodeService,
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
        let after_us = cursor.as_ref().map_or(Some(0), |cursor| cursor.get(&node).copied())?;
        Some(Task::Undo { request: request.clone(), author: author.clone(), after_us })
    };
    let (mut total, mut is_found, mut unfinished) = (Undone::default(), false, Vec::new());
    for Answer { id: node, name, result } in
        service.ask_members::<MemberUndone>(&member, TASK_TIMEOUT, task_for).await?
    {
        match result {
            Ok(mut answer) => {
                is_found |= answer.is_found;
                unfinished.extend(answer.next.map(|time_us| format!("{}-{time_us}", node.0)));
                answer.undone.problems.iter_mut().for_each(|problem| *problem = format!("{name} {problem}."));
                total.add(answer.undone);
            }
            Err(AskError::Outdated) if name != id.member => {}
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
             --history-retention after a write, unless they are purged, lost or displaced. Import an export instead.",
            request.id
        );
        return Err(failure(HistoryFailure::ExpiredId, detail));
    }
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
    service: &NodeService,
    request: &UndoRequest,
    author: Author,
    after_us: u64,
) -> TaskResult<MemberUndone> {
    let (history, name) = (&service.node_state.changes, service.node_state.name.clone());
    let member = service.node_state.member().ok_or("it is starting")?;
    let id = ChangeId::parse(&request.id, member.replica.cluster).ok_or("the ID is invalid")?;
    let (log, mut found) =
        history.with_files(move |history| find_parts(history, &id, &name, after_us)).await?;
    let mut answer = MemberUndone { is_found: found.is_found, ..MemberUndone::default() };
    if found.is_found && after_us == 0 {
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
    let member_count = member.status.borrow().members.len();
    let live_count = u16::try_from(member_count.saturating_sub(down_members(&member).len()))
        .ok()
        .and_then(NonZeroU16::new);
    let w = live_count.filter(|_| request.force).map_or(HowMany::All, HowMany::Members);
    let (options, started_at) = (WriteOptions { w, author, ..WriteOptions::default() }, Instant::now());
    while let Some((time_us, part)) = found.parts.pop_first() {
        let part_log = Arc::clone(&log);
        let transitions = history.with_files(move |_| part_log.read_part(part)).await?;
        let undone = service
            .abort_on_disk_hang(undo_part(service, transitions, &options, request.dry_run, part.is_undone))
            .await?;
        // The mark keeps a second undo from restoring a key whose later delete has been garbage-collected.
        if !request.dry_run && !part.is_undone && undone.problems.is_empty() {
            service.abort_on_disk_hang(flush_store(&member)).await?;
            log.append(&Record {
                time_us: history.next_time_us(),
                body: Body::Undone { target_us: time_us },
            });
        }
        answer.undone.add(undone);
        answer.next = (found.has_more || !found.parts.is_empty()).then_some(time_us);
        if started_at.elapsed() >= TIME_BUDGET {
            break;
        }
    }
    history.with_files(move |_| Ok(log.flush())).await?;
    Ok(answer)
}

/// With `--durability interval`, a crash could otherwise keep the mark of an undo and lose its writes.
async fn flush_store(member: &ActiveMember) -> Result<(), ServiceError> {
    let flushed = member.replica.flusher.wait_durable(member.replica.store.last_assigned_seq());
    flushed.await.map_err(|error| member.handle_write_error(&error))
}

async fn undo_part(
    service: &NodeService,
    transitions: Vec<Transition>,
    options: &WriteOptions,
    is_dry_run: bool,
    is_repeated: bool,
) -> Result<Undone, ServiceError> {
    let member = service.member_for_read()?;
    let reads =
        stream::iter(transitions).map(|transition| read_status(&member, transition, options.w).boxed());
    let statuses: Vec<_> = reads.buffered(CONCURRENT_READS_MAX).try_collect().await?;
    let (mut write, mut total) =
        (service.admit_change(options, Cause::Undo)?.for_many_keys(), Undone::default());
    for (transition, status) in statuses {
        let (key, mut undone) = (transition.key.to_percent(), Undone::default());
        let outcome = match status {
            UndoStatus::Restorable if is_repeated => Ok(UndoStatus::Superseded),
            UndoStatus::Restorable if !is_dry_run => restore_key(service, &mut write, transition).await?,
            status => Ok(status),
        };
        match outcome {
            Ok(UndoStatus::Restorable) => (undone.restored, undone.restored_keys) = (1, vec![key]),
            Ok(UndoStatus::Superseded) => (undone.newer, undone.newer_keys) = (1, vec![key]),
            Ok(UndoStatus::Unchanged) => undone.unchanged = 1,
            Err(error) => undone.problems.push(format!("cannot restore {key}: {error}")),
        }
        total.add(undone);
        tokio::task::coop::consume_budget().await;
    }
    write.wait_durable().await?;
    // The wait lets the client read the result at any member. If it fails, repair delivers the keys.
    write.replicate(&service.replication_permits).await;
    Ok(total)
}

/// Classifies a key by its entries on `members`, because a later write may not have reached this member yet.
async fn read_status(
    member: &ActiveMember,
    transition: Transition,
    members: HowMany,
) -> Result<(Transition, UndoStatus), ServiceError> {
    let (Transition { key, before, after }, quorum) =
        (&transition, member.resolve_quorum(members, None, None)?);
    let stored = if !quorum.is_local_only()
        && let ReadResult::Merged(entry) = member.quorum_read_via_protocol(quorum, key.clone(), None).await?
    {
        entry
    } else {
        member.replica.read_entry(key).await?
    };
    let status = classify(&stored.unwrap_or_default(), before, after, member.replica.visibility());
    Ok((transition, status))
}

/// Classifies the key again under the store's write lock, and restores it if it may. The inner error affects only this key.
async fn restore_key(
    service: &NodeService,
    write: &mut MultiKeyWrite,
    Transition { key, before, after }: Transition,
) -> Result<Result<UndoStatus, OperationError>, ServiceError> {
    service.node_state.supervisor.disk_space.admit_write(key.as_bytes().len() + before.estimated_size())?;
    let applied = coordinate(&write.serving, &key, |coordinator| {
        let mut outcome = Ok(UndoStatus::Unchanged);
        let updated = coordinator.edit(&key, &Preconditions::default(), |stored, editor| {
            outcome = Ok(classify(&stored, &before, &after, editor.visibility()));
            if outcome != Ok(UndoStatus::Restorable) {
                return Ok(None);
            }
            restore(stored, &before, editor).or_else(|error| {
                outcome = Err(error);
                match error {
                    OperationError::NeedsReservation(required) => {
                        Err(WriteRejection::NeedsReservation(required))
                    }
                    _ => Ok(None),
                }
            })
        })?;
        Ok((outcome, updated))
    });
    let (outcome, updated) = applied.await?;
    if updated.changed {
        write.record(key, updated);
    }
    Ok(outcome)
}
