//! Returns keys to an earlier time. A key's state at that time is the one that its first later change has replaced.
//!
//! The writes of a restore follow that change, so a repeated restore finds the same state.

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use api::history::{RestoreRequest, Restored};
use base64::prelude::{BASE64_STANDARD, Engine};
use history::ChangeId;
use history::search::Filter;
use history::states::FirstChange;
use model::{ClusterId, Entry, Hlc, Key, NodeId, compact, prefix_from_percent, prefix_to_percent};
use requests::coordinator::Visibility;
use requests::undo::Plan;
use serde::{Deserialize, Serialize};
use service::{Author, HistoryFailure, ServiceError, WriteOptions};

use super::list::find_problems;
use super::step::{self, FIRST_STEP_BYTES, Reversal, TIME_BUDGET};
use super::values::{Location, fetch_entry, unreadable};
use super::{Answer, MemberService, TASK_TIMEOUT, Task, audit_fields, failure, removed_since};
use crate::member::history::{ChangeHistory, wall_us};
use crate::member::state::ActiveMember;

/// A member's answer ends at either limit. It must cross a link of 64 kbit/s in time.
const ANSWER_BYTES: usize = 64 << 10;
const ANSWER_KEYS: usize = 512;
/// A client's clock may be this far ahead. A later time is more likely in the wrong zone.
const FUTURE_US_MAX: u64 = 60_000_000;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Selection {
    prefix: Vec<u8>,
    is_key: bool,
    since_us: u64,
    start: Vec<u8>,
}

/// The first change of a key at one member.
#[derive(Serialize, Deserialize)]
struct Candidate {
    /// The key, percent-encoded.
    key: String,
    stamp: Hlc,
    location: Location,
    /// The replaced entry in base64, if it is small.
    entry: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct MemberCandidates {
    candidates: Vec<Candidate>,
    /// The first key that the answer omits.
    next: Option<Vec<u8>>,
    /// Sentences that lack the member's name as their subject.
    problems: Vec<String>,
}

/// The combined answers. They are complete for the keys before `next`.
#[derive(Default)]
struct Page {
    earliest: BTreeMap<Vec<u8>, (NodeId, Candidate)>,
    next: Option<Vec<u8>>,
    problems: Vec<String>,
}

struct KeyRestore {
    key: Key,
    target: Entry,
}

impl Reversal for KeyRestore {
    fn key(&self) -> &Key {
        &self.key
    }

    fn earlier_entry(&self) -> &Entry {
        &self.target
    }

    fn plan(&self, stored: &Entry, visibility: Visibility) -> Plan {
        Plan::restore(stored, &self.target, visibility)
    }
}

/// Returns the time from which changes are reversed.
fn parse_target(text: &str, cluster: ClusterId) -> Option<u64> {
    let Ok(time) = text.parse::<jiff::Timestamp>() else {
        return ChangeId::parse(text, cluster).map(|id| id.time_us);
    };
    let time_us =
        u64::try_from(time.as_microsecond()).ok().filter(|time| *time < wall_us() + FUTURE_US_MAX)?;
    // The history shows milliseconds, and a change that it shows with this time stays.
    Some(time_us + if time.subsec_nanosecond() % 1_000_000 == 0 { 1_000 } else { 1 })
}

pub(super) async fn restore(
    service: &MemberService,
    request: RestoreRequest,
    author: Author,
) -> Result<Restored, ServiceError> {
    let RestoreRequest { prefix, is_key, to, dry_run, force, overwrite_possible_locks, start } = request;
    let (member, started_at) = (service.member_for_read()?, Instant::now());
    let unknown = |detail: &str| failure(HistoryFailure::UnknownId, detail.to_owned());
    let since_us = parse_target(&to, member.replica.cluster).ok_or_else(|| {
        unknown("'to' is neither a past time with its zone, such as 2026-12-31T09:00:00Z, nor an ID of this cluster.")
    })?;
    let start = prefix_from_percent(&start.unwrap_or_default())
        .map_err(|_| unknown("'start' is not the 'next' of a restore. Omit it to start again."))?;
    let selection = Selection { prefix, is_key, since_us, start };
    let Page { mut earliest, next, problems } = find(service, &member, &selection).await?;
    if !problems.is_empty() && !force {
        let detail = format!(
            "The state at that time is uncertain. {} To restore what is known, force the undo (--force).",
            problems.join(" ")
        );
        return Err(failure(HistoryFailure::Incomplete, detail));
    }
    if !dry_run {
        let ((by, from), prefix) = (audit_fields(&author), prefix_to_percent(&selection.prefix));
        tracing::info!(target: "audit", by, from, prefix, to, force, "an undo began");
    }
    let (options, mut total) = (
        step::write_options(&member, author, force, overwrite_possible_locks),
        Restored { problems, ..Restored::default() },
    );
    while !earliest.is_empty() {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        while bytes < FIRST_STEP_BYTES
            && let Some((key, (owner, candidate))) = earliest.pop_first()
        {
            let key = Key::new(key).map_err(unreadable)?;
            let entry = match candidate.entry {
                Some(text) => BASE64_STANDARD.decode(text).map_err(unreadable)?,
                None => {
                    fetch_entry(service, &member, owner, candidate.location, &key, /* is_after */ false)
                        .await?
                }
            };
            bytes += key.as_bytes().len() + entry.len();
            keys.push(KeyRestore { key, target: compact::decode(&entry).map_err(unreadable)? });
        }
        let restored =
            service.abort_on_disk_hang(restore_step(service, &member, keys, &options, dry_run)).await;
        total.add(restored.map_err(|error| {
            failure(
                HistoryFailure::MemberUnavailable,
                format!("The undo stopped: {error}. It is safe to repeat it."),
            )
        })?);
        if started_at.elapsed() >= TIME_BUDGET {
            break;
        }
    }
    Ok(Restored { next: earliest.into_keys().next().or(next).map(|key| prefix_to_percent(&key)), ..total })
}

async fn find(
    service: &MemberService,
    member: &ActiveMember,
    selection: &Selection,
) -> Result<Page, ServiceError> {
    let (mut page, task_for) = (Page::default(), |_| Some(Task::FindFirstChanges(selection.clone())));
    for Answer { id, name, result } in service.ask_members(member, TASK_TIMEOUT, task_for).await? {
        let answer = result.unwrap_or_else(|error| MemberCandidates {
            problems: vec![error.to_string()],
            ..MemberCandidates::default()
        });
        page.problems.extend(answer.problems.iter().map(|problem| format!("{name} {problem}.")));
        page.next = page.next.into_iter().chain(answer.next).min();
        for candidate in answer.candidates {
            let key = prefix_from_percent(&candidate.key).map_err(unreadable)?;
            if page.earliest.get(&key).is_none_or(|(_, other)| candidate.stamp < other.stamp) {
                page.earliest.insert(key, (id, candidate));
            }
        }
    }
    page.earliest.retain(|key, _| page.next.as_ref().is_none_or(|next| key < next));
    let removed = removed_since(member, selection.since_us).into_iter();
    page.problems
        .extend(removed.map(|name| format!("{name} was removed from the cluster with its history.")));
    Ok(page)
}

async fn restore_step(
    service: &MemberService,
    member: &ActiveMember,
    keys: Vec<KeyRestore>,
    options: &WriteOptions,
    is_dry_run: bool,
) -> Result<Restored, ServiceError> {
    let predictions = step::predict(service, member, &keys, options).await?;
    let mut total = Restored::default();
    step::execute(service, &keys, predictions, options, is_dry_run, |reversal, outcome| {
        let (key, mut result) = (reversal.key.to_percent(), Restored::default());
        match outcome {
            Ok(effect) if effect.is_locked => (result.locked, result.locked_keys) = (1, vec![key]),
            Ok(effect) if !effect.writes => result.unchanged = 1,
            Ok(_) if member.replica.visibility().count(&reversal.target) == 0 => {
                (result.deleted, result.deleted_keys) = (1, vec![key])
            }
            Ok(_) => (result.restored, result.restored_keys) = (1, vec![key]),
            Err(error) => result.problems.push(format!("{key} cannot be restored: {error}.")),
        }
        total.add(result);
    })
    .await?;
    Ok(total)
}

pub(super) async fn find_locally(
    service: &MemberService,
    selection: Selection,
) -> io::Result<MemberCandidates> {
    service.node_state.changes.with_files(move |history| read_candidates(history, selection)).await
}

fn read_candidates(history: &ChangeHistory, selection: Selection) -> io::Result<MemberCandidates> {
    let Selection { prefix, is_key, since_us, start } = selection;
    let filter = Filter { prefix, is_key, times_us: since_us..u64::MAX, limit: ANSWER_KEYS + 1 };
    let (writes, pages) = (
        history.writes.find_first_changes(&filter, &start, wall_us())?,
        history.deletes.find_first_changes(&filter, &start, wall_us())?,
    );
    let problems = find_problems(history, &filter, writes.gaps.clone());
    let mut answer = MemberCandidates { problems, ..MemberCandidates::default() };
    answer.problems.extend(
        writes.has_unsaved_keys.then(|| "has deleted a range of keys without saving them".to_owned()),
    );
    answer.problems.extend(
        (writes.has_clock_step || pages.has_clock_step)
            .then(|| "cannot tell which changes are later, because its clock was set back".to_owned()),
    );
    let mut changes: Vec<_> = [(false, writes), (true, pages)]
        .into_iter()
        .flat_map(|(is_page, found)| {
            found.by_key.into_iter().map(move |(key, change)| (key, is_page, change))
        })
        .collect();
    changes.sort_by(|(key, _, change), (other_key, _, other)| {
        (key, change.position.time_us).cmp(&(other_key, other.position.time_us))
    });
    changes.dedup_by(|(key, ..), (other_key, ..)| key == other_key);
    let mut bytes = 0;
    for (key, is_page, FirstChange { stamp, position, before }) in changes {
        if bytes >= ANSWER_BYTES || answer.candidates.len() == ANSWER_KEYS {
            answer.next = Some(key);
            break;
        }
        let (location, entry) =
            (Location { is_page, position }, before.map(|entry| BASE64_STANDARD.encode(entry)));
        let candidate = Candidate { key: prefix_to_percent(&key), stamp, location, entry };
        bytes += serde_json::to_vec(&candidate)?.len();
        answer.candidates.push(candidate);
    }
    Ok(answer)
}
