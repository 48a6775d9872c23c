//! Finds out what clients have deleted since a change, so that its undo does not bring that back.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use history::removals::{RangeRemoval, Removal, RemovalQuery, Removals, Target, fingerprint};
use history::search::{KeyDelete, Transition};
use model::{Dot, Entry, Expiry, Key};
use requests::coordinator::Visibility;
use requests::undo::{Effect, Plan, RemovedLater};
use serde::{Deserialize, Serialize};
use service::{HistoryFailure, ServiceError};

use super::step::{Prediction, QUORUM_TIMEOUT, Reversal, TIME_BUDGET, down_members};
use super::{Answer, MemberService, Task, failure, removed_since};
use crate::host::tasks;
use crate::member::history::exchange::AskError;
use crate::member::history::wall_us;
use crate::member::state::ActiveMember;

/// The number of keys whose fingerprints fit into a question to another member.
const KEYS_PER_QUESTION: usize = 1_024;

/// One key of a change, and what has happened to it since.
pub(super) struct KeyUndo {
    /// The time of the key's part of the change.
    pub part_us: u64,
    transition: Transition,
    is_undone: bool,
    removed: BTreeSet<Target>,
    /// Whether a later range delete has removed a later value.
    was_deleted_again: bool,
    /// Whether a later tombstone counts as a delete. Otherwise it stems from an undo, since no removal explains it.
    heeds_tombstone: bool,
    may_lack_removals: bool,
}

impl KeyUndo {
    pub fn new(transition: Transition, part_us: u64, is_undone: bool) -> Self {
        Self {
            part_us,
            transition,
            is_undone,
            removed: BTreeSet::new(),
            was_deleted_again: false,
            heeds_tombstone: true,
            may_lack_removals: true,
        }
    }
}

impl Reversal for KeyUndo {
    fn key(&self) -> &Key {
        &self.transition.key
    }

    fn earlier_entry(&self) -> &Entry {
        &self.transition.before
    }

    fn plan(&self, stored: &Entry, visibility: Visibility) -> Plan {
        let Transition { before, after, .. } = &self.transition;
        let had_later_value = self.was_deleted_again
            || self.removed.contains(&Target::Expiry)
            || (self.heeds_tombstone
                && !stored.context().latest_writes().all(|dot| after.context().covers(dot)));
        let removed = RemovedLater {
            key: self.removed.contains(&Target::Key) || (had_later_value && visibility.count(stored) == 0),
            name: &|name| self.removed.contains(&Target::Name(fingerprint(name))),
        };
        let plan = Plan::undo(stored, before, after, removed, visibility);
        if self.is_undone && plan.effect().writes { Plan::SKIP } else { plan }
    }

    fn is_uncertain(&self, stored: &Entry, visibility: Visibility, effect: Effect) -> bool {
        let Transition { before, after, .. } = &self.transition;
        let everything = RemovedLater { key: true, name: &|_| true };
        self.may_lack_removals && Plan::undo(stored, before, after, everything, visibility).effect() != effect
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RemovalQuestion {
    query: RemovalQuery,
    age_us: u64,
    /// A random number. One scan may answer all questions that have the same one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task_id: Option<u64>,
}

pub(super) async fn find_locally(service: &MemberService, question: RemovalQuestion) -> io::Result<Removals> {
    let (RemovalQuestion { query, age_us, task_id }, changes) = (question, &service.node_state.changes);
    // If this member's clock is behind, its later removals can precede the time of the change.
    let (since_us, owner) = (query.change_us.min(wall_us().saturating_sub(age_us)), Arc::downgrade(changes));
    let search = changes.with_files(move |history| {
        let kept = history.removal_index.lock().clone().filter(|(id, _)| Some(*id) == task_id);
        if let Some(found) = kept.and_then(|(_, index)| history.removals.look_up_removals(&query, &index)) {
            return Ok(found);
        }
        history.removal_index.lock().take_if(|_| task_id.is_some());
        let (found, index) = history.removals.find_removals(&query, since_us, task_id.is_some())?;
        if let Some((id, index)) = task_id.zip(index) {
            *history.removal_index.lock() = Some((id, Arc::new(index)));
            tasks::spawn(async move {
                tokio::time::sleep(TIME_BUDGET).await;
                if let Some(history) = owner.upgrade() {
                    history.removal_index.lock().take_if(|(other, _)| *other == id);
                }
            });
        }
        Ok(found)
    });
    search.await
}

/// The removals that the members have reported to one task of an undo.
#[derive(Default)]
pub(super) struct LaterRemovals {
    change_us: u64,
    /// The prefix of a range delete, or `None` for a write.
    prefix: Option<Vec<u8>>,
    is_forced: bool,
    task_id: Option<u64>,
    by_key: BTreeMap<u64, Vec<Removal>>,
    ranges: Vec<RangeRemoval<Vec<u8>>>,
    /// Whether `by_key` has the removals of all keys, and not only of those in the last question.
    has_all_keys: bool,
    /// The members whose removals may be missing, with the reasons.
    doubts: BTreeMap<String, String>,
    /// Whether the missing removals could have kept a key from being restored.
    pub is_uncertain: bool,
}

impl LaterRemovals {
    pub fn new(change_us: u64, prefix: Option<Vec<u8>>, is_forced: bool) -> Self {
        // A write has one key, and therefore one question.
        let task_id = prefix.is_some().then(rand::random);
        Self { change_us, prefix, is_forced, task_id, ..Self::default() }
    }

    pub fn is_of_range_delete(&self) -> bool {
        self.prefix.is_some()
    }

    /// Returns sentences that lack this member's name as their subject.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.doubts.iter().map(|(name, reason)| {
            format!(
                "cannot tell whether a client has deleted some of these keys again, because {name} {reason}"
            )
        })
    }

    /// Tells each key what has been removed from it.
    pub async fn inform(
        &mut self,
        service: &MemberService,
        member: &ActiveMember,
        keys: &mut [KeyUndo],
    ) -> Result<(), ServiceError> {
        for keys in keys.chunks_mut(KEYS_PER_QUESTION) {
            if !self.has_all_keys {
                self.ask(service, member, &Vec::from_iter(keys.iter())).await?;
            }
            keys.iter_mut().for_each(|key| self.mark(key));
        }
        Ok(())
    }

    async fn ask(
        &mut self,
        service: &MemberService,
        member: &ActiveMember,
        keys: &[&KeyUndo],
    ) -> Result<(), ServiceError> {
        let query = RemovalQuery {
            change_us: self.change_us,
            prefix: self
                .prefix
                .clone()
                .or(keys.first().map(|key| key.key().as_bytes().to_vec()))
                .unwrap_or_default(),
            fingerprints: keys.iter().map(|key| key.transition.fingerprint()).collect(),
        };
        let age_us = wall_us().saturating_sub(self.change_us);
        let question = RemovalQuestion { query, age_us, task_id: self.task_id };
        let task_for = |_| Some(Task::FindRemovals(question.clone()));
        (self.by_key, self.ranges, self.has_all_keys) = (BTreeMap::new(), Vec::new(), true);
        for Answer { name, result, .. } in
            service.ask_within_task::<Removals>(member, QUORUM_TIMEOUT, task_for).await
        {
            match result {
                Ok(Removals { keys, ranges, has_more, has_gap }) => {
                    keys.into_iter()
                        .for_each(|removal| self.by_key.entry(removal.key).or_default().push(removal));
                    self.ranges.extend(ranges);
                    self.has_all_keys &= !has_more;
                    self.doubts.extend(
                        has_gap.then(|| (name, "has an incomplete record of its deletes".to_owned())),
                    );
                }
                // A live member may answer next time, whereas a restored key would stay.
                Err(error @ AskError::Unreachable) if !down_members(member).contains(&name) => {
                    return Err(failure(HistoryFailure::MemberUnavailable, format!("{name} {error}")));
                }
                Err(AskError::Failed(reason)) if !self.is_forced => {
                    let detail =
                        format!("{name} cannot read its log of deletes, so the undo needs --force: {reason}");
                    return Err(failure(HistoryFailure::MemberUnavailable, detail));
                }
                Err(error) => _ = self.doubts.insert(name, error.to_string()),
            }
        }
        let removed = removed_since(member, self.change_us).into_iter();
        self.doubts.extend(removed.map(|name| (name, "was removed from the cluster".to_owned())));
        Ok(())
    }

    fn mark(&self, key: &mut KeyUndo) {
        let (transition, is_range) = (&key.transition, self.is_of_range_delete());
        let last_write =
            if is_range { &transition.before } else { &transition.after }.context().max_timestamp();
        // A repetition of the change itself is no later delete. A range delete that may be one counts only for the
        // values that it has saved.
        let is_distinct = |range: &RangeRemoval<Vec<u8>>| {
            range.saved_as.is_none() || self.prefix.as_ref().is_some_and(|own| range.prefix != *own)
        };
        key.removed = (self.by_key.get(&transition.fingerprint()).into_iter().flatten())
            .filter(|removal| removal.stamp > last_write && (removal.had_effect || is_range))
            .map(|removal| removal.target)
            .collect();
        let mut ranges = self.ranges.iter().filter(|range| range.stamp > last_write && is_distinct(range));
        key.removed
            .extend(ranges.any(|range| range.contains(transition.key.as_bytes())).then_some(Target::Key));
        key.may_lack_removals = !self.doubts.is_empty();
        key.heeds_tombstone = is_range || key.may_lack_removals;
    }

    /// Returns whether the pages of other range deletes could change the plan for a key.
    pub fn needs_pages(&self, key: &KeyUndo, prediction: Prediction) -> bool {
        prediction.is_absent
            && !key.is_undone
            && !key.transition.after.is_live()
            && !key.removed.contains(&Target::Key)
            && (prediction.effect.skips || self.has_range_with(key.key()))
    }

    fn has_range_with(&self, key: &Key) -> bool {
        self.ranges.iter().any(|range| range.contains(key.as_bytes()))
    }

    /// Returns whether nothing but a later tombstone keeps the undo of a range delete from restoring a key.
    pub fn is_blocked_by_tombstone(&self, key: &KeyUndo, prediction: Prediction) -> bool {
        self.is_of_range_delete()
            && self.needs_pages(key, prediction)
            && !key.was_deleted_again
            && !key.may_lack_removals
            && !self.has_range_with(key.key())
    }

    /// Counts the tombstones that other undos have recorded as a part of the range delete. Returns whether there was one.
    ///
    /// Such a tombstone also covers the deletes of clients that preceded it, so the removals are fetched again after it is
    /// known. A later delete has a dot that it does not cover.
    pub async fn excuse_undo_tombstones(
        &self,
        service: &MemberService,
        member: &ActiveMember,
        mut keys: Vec<&mut KeyUndo>,
    ) -> Result<bool, ServiceError> {
        let mut is_found = false;
        for keys in keys.chunks_mut(KEYS_PER_QUESTION) {
            let mut tombstones = find_undo_tombstones(service, member, keys).await;
            if tombstones.is_empty() {
                continue;
            }
            // Without a task ID, the members scan their logs instead of using the index of an earlier scan.
            let mut fresh =
                Self { task_id: None, ..Self::new(self.change_us, self.prefix.clone(), self.is_forced) };
            fresh.ask(service, member, &Vec::from_iter(keys.iter().map(|key| &**key))).await?;
            for key in keys {
                fresh.mark(key);
                let is_excused = !key.may_lack_removals && !fresh.has_range_with(key.key());
                for dot in tombstones
                    .remove(&key.transition.fingerprint())
                    .into_iter()
                    .flatten()
                    .filter(|_| is_excused)
                {
                    key.transition.after.record_write(dot, Expiry::NEVER);
                    is_found = true;
                }
            }
        }
        Ok(is_found)
    }
}

/// Returns the dots of the tombstones by the fingerprints of their keys. A member that does not answer only leaves its
/// keys deleted.
async fn find_undo_tombstones(
    service: &MemberService,
    member: &ActiveMember,
    keys: &[&mut KeyUndo],
) -> BTreeMap<u64, Vec<Dot>> {
    let fingerprints: BTreeSet<u64> = keys.iter().map(|key| key.transition.fingerprint()).collect();
    let task_for = |_| Some(Task::FindUndoTombstones { fingerprints: fingerprints.clone() });
    let answers = service.ask_within_task::<BTreeMap<u64, Vec<Dot>>>(member, QUORUM_TIMEOUT, task_for).await;
    let mut tombstones = BTreeMap::<u64, Vec<Dot>>::new();
    for (fingerprint, dots) in answers.into_iter().flat_map(|answer| answer.result).flatten() {
        tombstones.entry(fingerprint).or_default().extend(dots);
    }
    tombstones
}

/// A range delete of the same writes at another member is no later change, whereas one of later writes is. Their
/// tombstones look alike, so only their pages can tell. Returns whether there was either.
pub(super) async fn compare_range_deletes(
    service: &MemberService,
    member: &ActiveMember,
    mut keys: Vec<&mut KeyUndo>,
) -> Result<bool, ServiceError> {
    let (down, mut is_found) = (down_members(member), false);
    for keys in keys.chunks_mut(KEYS_PER_QUESTION) {
        let fingerprints: BTreeSet<u64> = keys.iter().map(|key| key.transition.fingerprint()).collect();
        let task_for = |_| Some(Task::FindDeletes { fingerprints: fingerprints.clone() });
        for Answer { id, name, result } in
            service.ask_within_task::<BTreeMap<u64, KeyDelete>>(member, QUORUM_TIMEOUT, task_for).await
        {
            let deletes = match result {
                Ok(deletes) => deletes,
                Err(_) if down.contains(&name) => continue,
                Err(error) => {
                    return Err(failure(HistoryFailure::MemberUnavailable, format!("{name} {error}")));
                }
            };
            for key in &mut *keys {
                match deletes.get(&key.transition.fingerprint()) {
                    Some(delete) if !key.transition.covers(delete) => key.was_deleted_again = true,
                    Some(delete) if id != service.node_state.node => key.transition.include(delete),
                    _ => continue,
                }
                is_found = true;
            }
        }
    }
    Ok(is_found)
}
