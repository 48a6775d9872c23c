//! Applies the entries of a removed member's quarantine file to the store.

use std::sync::Arc;

use api::{Recovered, RecoveredKey, RecoveryOutcome};
use model::{Entry, ExportEntry, Key, Sibling, WriterId};
use requests::import::ImportOptions;
use requests::locks::{LockPolicy, LockVerdict};
use requests::operations::{EntryEditor, OperationError};
use requests::recovery::{RecoveryOptions, recover_entry};
use service::{RecoveryRequest, ServiceError};
use storage::{UpdateError, UpdateOutcome};

use super::MemberService;
use super::recreate::Recreation;
use super::write_host::{Write, WriteHost};

/// Recovers each key atomically. Returns once the writes meet the node's durability setting.
pub(super) async fn recover(
    service: &MemberService,
    mut write: Write,
    request: RecoveryRequest,
) -> Result<Recovered, ServiceError> {
    let member = Arc::clone(&write.host().member);
    if request.header.cluster != member.replica.cluster {
        let reason = "this node does not serve the cluster from which the entries come".to_owned();
        return Err(ServiceError::NotReady { reason });
    }
    let members: Vec<_> = member.status.borrow().members.iter().map(|member| member.id).collect();
    let peer_writers = members.into_iter().filter_map(|id| member.transport.peer_incarnation(id));
    let member_writers: Vec<WriterId> = peer_writers.chain([member.incarnation]).collect();
    let options = RecoveryOptions {
        replicated_until: request.replicated_until,
        member_writers: &member_writers,
        undelete: request.undelete,
    };
    let policy =
        LockPolicy { overwrites_possible_locks: request.overwrites_possible_locks, ..LockPolicy::default() };
    let (mut keys, mut conditional) = (Vec::new(), Vec::new());
    for ExportEntry { key, entry, .. } in &request.entries {
        let mut report = RecoveredKey { key: key.to_percent(), ..RecoveredKey::default() };
        match recover_key(&write, (key, entry), options, policy, request.dry_run, &mut report).await? {
            Ok((updated, _)) if updated.changed => write.record(key.clone(), updated, 0),
            Ok((_, LockVerdict::Skip { .. })) => report_lock(&mut report),
            Ok((_, LockVerdict::Unchanged)) => report_no_change(&mut report, RecoveryOutcome::There),
            Ok((_, LockVerdict::CreateIfAbsent)) if !request.dry_run => {
                let (mut earlier, mut outcomes) = (entry.clone(), report.values.iter());
                earlier.remove_siblings(|_| outcomes.next() != Some(&RecoveryOutcome::Brought));
                conditional.push(Recreation {
                    key: key.clone(),
                    earlier: Arc::new(earlier),
                    label: keys.len(),
                });
            }
            Ok(_) => {}
            Err(reason) => report.refused = Some(reason),
        }
        keys.push(report);
        // A request can have thousands of entries, and must not starve other tasks.
        tokio::task::yield_now().await;
    }
    write.flush().await?;
    for (recreation, result) in
        service.create_if_absent(conditional, ImportOptions::RESTORE, &request.author).await
    {
        match (keys.get_mut(recreation.label), result) {
            (Some(report), Ok(false)) => report_lock(report),
            (Some(report), Err(reason)) => report.refused = Some(reason),
            _ => {}
        }
    }
    Ok(Recovered { keys })
}

fn report_lock(report: &mut RecoveredKey) {
    report_no_change(report, RecoveryOutcome::Superseded);
    report.locked = true;
}

/// Gives `outcome` to the writes that were to be applied.
fn report_no_change(report: &mut RecoveredKey, outcome: RecoveryOutcome) {
    for planned in report.values.iter_mut().chain(&mut report.ttl) {
        if *planned == RecoveryOutcome::Brought {
            *planned = outcome;
        }
    }
    report.removed = 0;
}

/// The inner error is the reason why this key is refused.
async fn recover_key(
    write: &Write,
    (key, saved): (&Key, &Entry),
    options: RecoveryOptions<'_>,
    policy: LockPolicy,
    is_dry_run: bool,
    report: &mut RecoveredKey,
) -> Result<Result<(UpdateOutcome, LockVerdict), String>, ServiceError> {
    // Content types are returned in a header, so they must pass the same check as in a PUT.
    let content_types = saved.siblings().iter().filter_map(Sibling::content_type);
    if !content_types.flat_map(str::bytes).all(|byte| matches!(byte, b' '..=b'~')) {
        return Ok(Err("a content type is not printable ASCII".to_owned()));
    }
    let WriteHost { member, recorder, .. } = &**write.host();
    let attempt = write.change(|coordinator| {
        let (mut replaced, mut verdict) = (None, LockVerdict::Write);
        let update = |stored: Entry| {
            replaced = recorder.observe(key, &stored);
            let recover = |editor: &EntryEditor<'_>| {
                report.siblings = editor.visibility().count(&stored) as u64;
                let recovered = recover_entry(&stored, saved, options, editor)?;
                if recovered.entry.is_some() {
                    verdict = editor.judge_locks(key, &stored, saved, policy);
                }
                // A recovery also applies deletes, which bring nothing back.
                if verdict == LockVerdict::CreateIfAbsent
                    && !recovered.outcomes.contains(&RecoveryOutcome::Brought)
                {
                    verdict = LockVerdict::Unchanged;
                }
                Ok::<_, OperationError>(recovered)
            };
            let recovered = coordinator.with_editor(recover)?;
            (report.values, report.ttl) = (recovered.outcomes, recovered.ttl_outcome);
            report.removed = recovered.removed_count as u64;
            Ok(if !is_dry_run && verdict == LockVerdict::Write { recovered.entry } else { None })
        };
        match member.replica.store.update(key, update) {
            Ok(updated) => {
                recorder.record(key, replaced, &updated.entry);
                Ok(Ok(Ok((updated, verdict))))
            }
            Err(UpdateError::Rejected(OperationError::NeedsReservation(required))) => Err(required),
            Err(UpdateError::Rejected(error)) => Ok(Ok(Err(error.to_string()))),
            Err(UpdateError::Store(error)) => Ok(Err(member.handle_write_error(&error))),
        }
    });
    attempt.await?
}
