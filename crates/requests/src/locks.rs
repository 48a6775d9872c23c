//! Keeps imports, undos and recoveries from giving a [lock](Entry::lock_at) a second holder.
//!
//! These operations judge a key under the store's write lock. Their write replaces only the siblings that it has seen, so a
//! lock that this member does not have yet survives it. An old holder's value could still hide such a lock as a newer sibling,
//! so it returns only under the condition that the key is absent.

use model::{Entry, Hlc, Key, Kind, Lock, Sibling};

use crate::WriteRejection;
use crate::coordinator::Visibility;
use crate::import::{ImportOptions, import_entry};
use crate::operations::{EntryEditor, OperationError};

/// Selects the [locks](Lock) that an operation leaves alone.
#[derive(Clone, Copy, Debug, Default)]
pub struct LockPolicy {
    /// Whether possible locks count as data.
    pub overwrites_possible_locks: bool,
    /// Whether the earlier entries come from another cluster, so that no holder has released their locks in this one.
    pub is_from_other_cluster: bool,
}

impl LockPolicy {
    fn find_lock(self, entry: &Entry, time: Hlc) -> Option<Lock<'_>> {
        entry.lock_at(time).filter(|lock| lock.is_own() || !self.overwrites_possible_locks)
    }
}

/// What becomes of a write that would give a key the state of an earlier entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockVerdict {
    /// The write endangers no lock.
    Write,
    /// The key still has the earlier own lock, perhaps with another expiry time.
    Unchanged,
    /// The key must stay as it is. Unless the cause is an own lock, the write may have restored data.
    Skip { is_own: bool },
    /// The earlier value may be a lock or data. It may be written only if a majority decides that the key is absent.
    CreateIfAbsent,
}

/// Judges a write that would apply `earlier` to `stored`. A stored lock counts unless it has expired at `expired_until`.
pub fn judge(
    key: &Key,
    stored: &Entry,
    earlier: &Entry,
    policy: LockPolicy,
    visibility: Visibility,
    expired_until: Hlc,
) -> LockVerdict {
    if key.is_reserved() {
        return LockVerdict::Write;
    }
    let now = Hlc::end_of_millisecond(visibility.now_ms);
    let is_still_held =
        |lock: Lock<'_>| stored.lock_at(now).is_some_and(|held| held.value.has_same_contents(lock.value));
    match policy.find_lock(earlier, now).filter(|lock| lock.is_decided) {
        Some(lock) if lock.is_own() && is_still_held(lock) => LockVerdict::Unchanged,
        Some(lock) if lock.is_own() && !policy.is_from_other_cluster => LockVerdict::Skip { is_own: true },
        Some(_) if visibility.count(stored) == 0 => LockVerdict::CreateIfAbsent,
        _ => match policy.find_lock(stored, expired_until) {
            Some(held) => LockVerdict::Skip { is_own: held.is_own() },
            None => LockVerdict::Write,
        },
    }
}

/// Makes the plain values of `entry` record the time of their TTLs, which their dots otherwise imply. A value without a TTL can
/// then be recognised as a lock.
pub(crate) fn date_ttls(entry: &mut Entry) {
    let ttl =
        |sibling: &Sibling| if sibling.kind() == Kind::Plain { sibling.dated_ttl() } else { sibling.ttl() };
    entry.set_ttls(&Vec::from_iter(entry.siblings().iter().map(ttl)));
}

impl EntryEditor<'_> {
    /// Calls [`judge`] for a write of this editor.
    pub fn judge_locks(&self, key: &Key, stored: &Entry, earlier: &Entry, policy: LockPolicy) -> LockVerdict {
        judge(key, stored, earlier, policy, self.visibility(), self.locks_expired_until())
    }

    /// Returns whether the entry has a lock that `policy` spares, and that may still be held.
    pub fn holds_lock(&self, entry: &Entry, policy: LockPolicy) -> bool {
        policy.find_lock(entry, self.locks_expired_until()).is_some()
    }

    /// Performs the write of [`LockVerdict::CreateIfAbsent`], which is an import and so ignores quotas.
    ///
    /// # Errors
    /// Returns an error if the key has a value, if the result would violate a limit, or if the clock cannot issue a timestamp.
    pub fn import_if_absent(
        &self,
        stored: Entry,
        earlier: &Entry,
        options: ImportOptions,
    ) -> Result<Option<Entry>, WriteRejection> {
        if self.visibility().count(&stored) > 0 {
            return Err(WriteRejection::ConditionFailed(stored));
        }
        match import_entry(&stored, earlier, options, self) {
            Ok(mut imported) => {
                if let Some(entry) = &mut imported.entry {
                    self.mark_decision(entry);
                }
                Ok(imported.entry)
            }
            Err(OperationError::NeedsReservation(required)) => {
                Err(WriteRejection::NeedsReservation(required))
            }
            Err(OperationError::LimitExceeded(error)) => Err(WriteRejection::LimitExceeded(error)),
            Err(_) => Err(WriteRejection::ConditionFailed(stored)),
        }
    }

    /// A TTL update keeps the value's dot, so replacing a lock that only seems expired would also remove its renewal.
    fn locks_expired_until(&self) -> Hlc {
        if self.snapshot.is_expiry_confirmed { Hlc::end_of_millisecond(self.now_ms) } else { self.horizon }
    }

    /// Completes a conditional write. If a majority has decided it, the proposal gets the mark instead.
    pub fn mark_decision(&self, entry: &mut Entry) {
        if self.snapshot.is_sole_voter {
            entry.mark_sole_decision();
        }
    }
}
