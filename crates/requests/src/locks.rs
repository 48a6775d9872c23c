//! Keeps imports, undos and recoveries from giving a [lock](Entry::lock_at) a second holder.
//!
//! These operations judge a key under the store's write lock. Their write replaces only the siblings that it has seen, so a
//! lock that this member does not have yet survives it. An old holder's value could still hide such a lock as a newer sibling,
//! so it returns only under the condition that the key is absent.

use model::{Entry, Hlc, Key, Sibling, has_lock_format};

use crate::coordinator::Visibility;
use crate::operations::EntryEditor;

/// What becomes of a write that would give a key the state of an earlier entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockVerdict {
    /// The write endangers no lock.
    Write,
    /// The key still has the earlier lock, perhaps with another expiry time.
    Unchanged,
    /// The key must stay as it is.
    Skip,
    /// The earlier value may be a lock or data. It may be written only if a majority decides that the key is absent.
    CreateIfAbsent(Sibling),
}

/// Judges a write that would apply `earlier` to `stored`. A stored lock counts unless it has expired at `expired_until`.
pub fn judge(
    key: &Key,
    stored: &Entry,
    earlier: &Entry,
    visibility: Visibility,
    expired_until: Hlc,
) -> LockVerdict {
    if key.is_reserved() {
        return LockVerdict::Write;
    }
    let now = Hlc::end_of_millisecond(visibility.now_ms);
    match earlier.lock_at(now) {
        Some(lock) if stored.lock_at(now).is_some_and(|held| held.has_same_contents(lock)) => {
            LockVerdict::Unchanged
        }
        Some(lock) if has_lock_format(lock.value(), lock.content_type()) => LockVerdict::Skip,
        Some(lock) if visibility.count(stored) == 0 => match visibility.count(earlier) {
            1 => LockVerdict::CreateIfAbsent(lock.clone()),
            _ => LockVerdict::Skip,
        },
        _ if stored.lock_at(expired_until).is_some() => LockVerdict::Skip,
        _ => LockVerdict::Write,
    }
}

impl EntryEditor<'_> {
    /// Calls [`judge`] for a write of this editor.
    pub fn judge_locks(&self, key: &Key, stored: &Entry, earlier: &Entry) -> LockVerdict {
        judge(key, stored, earlier, self.visibility(), self.locks_expired_until())
    }

    /// Returns whether the entry has a lock that may still be held.
    pub fn holds_lock(&self, entry: &Entry) -> bool {
        entry.lock_at(self.locks_expired_until()).is_some()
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
