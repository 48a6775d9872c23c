//! The edit log: a bounded in-memory record of how large entries have changed, from which patches are made.
//!
//! An *edit* is a write to a large entry that keeps at least one sibling, such as a changed field or a TTL update. No
//! other write is logged. The log is only a hint, because the receiver of a [`Patch`] verifies it. It therefore identifies
//! keys by their tokens, and omits garbage collection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::{Dot, Entry, Key, Patch, Sibling};

use super::{LoadedRecord, Seq, Store, StoreError};

/// The log drops its oldest edits beyond this size.
const LOG_BYTES_MAX: usize = 4 << 20;
/// An edit keeps the siblings that it has replaced only up to this total size.
const REPLACED_BYTES_MAX: usize = 64 << 10;
/// The number of a key's latest edits that a search visits.
const SEARCHED_EDITS_MAX: usize = 1_024;

struct Edit {
    old_digest: u128,
    new_digest: u128,
    /// The dots of the added and the removed siblings.
    changed: Box<[Dot]>,
    /// The removed siblings, which the patch of a concurrent write may still refer to.
    replaced: Box<[Sibling]>,
}

impl Edit {
    fn memory_bytes(&self) -> usize {
        // The nodes of the map may be half empty.
        3 * size_of::<Self>() + size_of_val(&*self.changed) + memory_bytes(&self.replaced)
    }
}

fn memory_bytes(siblings: &[Sibling]) -> usize {
    let heap_bytes = |sibling: &Sibling| sibling.value().len() + sibling.content_type().map_or(0, str::len);
    size_of_val(siblings) + siblings.iter().map(heap_bytes).sum::<usize>()
}

#[derive(Default)]
pub(super) struct EditLog {
    /// The edits by token and sequence number.
    edits: BTreeMap<(u64, Seq), Edit>,
    oldest_first: VecDeque<(u64, Seq)>,
    bytes: usize,
}

impl EditLog {
    fn push(&mut self, token: u64, seq: Seq, edit: Edit) {
        self.bytes += edit.memory_bytes();
        self.bytes -= self.edits.insert((token, seq), edit).map_or(0, |edit| edit.memory_bytes());
        self.oldest_first.push_back((token, seq));
        self.drop_oldest();
    }

    /// Adds siblings to those that the key's last edit has replaced.
    fn add_replaced(&mut self, token: u64, siblings: &[Sibling]) {
        if let Some((_, edit)) = self.edits.range_mut((token, Seq(0))..=(token, Seq(u64::MAX))).next_back()
            && memory_bytes(siblings) + memory_bytes(&edit.replaced) <= REPLACED_BYTES_MAX
        {
            edit.replaced = [siblings, &edit.replaced[..]].concat().into();
            self.bytes += memory_bytes(siblings);
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        while self.bytes > LOG_BYTES_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.bytes -= self.edits.remove(&oldest).map_or(0, |edit| edit.memory_bytes());
        }
    }

    /// Returns the edits of a key up to `last`, newest first.
    fn up_to(&self, token: u64, last: Seq) -> impl Iterator<Item = (Seq, &Edit)> {
        self.edits.range((token, Seq(0))..=(token, last)).rev().map(|((_, seq), edit)| (*seq, edit))
    }

    fn latest(&self, token: u64) -> impl Iterator<Item = (Seq, &Edit)> {
        self.up_to(token, Seq(u64::MAX)).take(SEARCHED_EDITS_MAX)
    }
}

/// The state of a large entry before a write.
pub(super) struct BeforeEdit {
    digest: u128,
    siblings: Vec<Sibling>,
}

impl BeforeEdit {
    /// Returns `None` if the entry is too small for patches.
    pub(super) fn of(loaded: &LoadedRecord) -> Option<Self> {
        let digest = loaded.digest.filter(|_| loaded.entry.estimated_size() >= Patch::ENTRY_BYTES_MIN)?;
        Some(Self { digest, siblings: loaded.entry.siblings().to_vec() })
    }
}

/// A version of an entry that a logged edit has produced.
pub struct EditedEntry<'a> {
    store: &'a Store,
    entry: &'a Entry,
    token: u64,
    digest: u128,
    /// The sequence number of the edit.
    pub seq: Seq,
}

impl EditedEntry<'_> {
    /// Returns a patch for a receiver that has the key's changes up to at least `since`, unless it would save nothing.
    #[must_use]
    pub fn patch_since(&self, since: Seq) -> Option<Patch> {
        let log = self.store.edit_log.lock();
        let edits = log.up_to(self.token, self.seq).take_while(|(seq, _)| *seq > since);
        let changed: BTreeSet<Dot> = edits.flat_map(|(_, edit)| edit.changed.iter().copied()).collect();
        drop(log);
        Patch::new(self.entry, self.digest, &changed)
    }

    /// Returns a patch for a receiver whose entry has this digest, if the log knows that version.
    #[must_use]
    pub fn patch_from(&self, digest: u128) -> Option<Patch> {
        let first =
            self.store.edit_log.lock().latest(self.token).find(|(_, edit)| edit.old_digest == digest)?.0;
        self.patch_since(Seq(first.0 - 1))
    }

    /// Returns whether all of these writes to the key are logged edits.
    #[must_use]
    pub fn are_edits(&self, writes: &[Seq]) -> bool {
        let log = self.store.edit_log.lock();
        writes.iter().all(|seq| log.edits.contains_key(&(self.token, *seq)))
    }
}

impl Store {
    /// Finds the edit that has produced `entry`. Without one, the entry must be sent whole.
    #[must_use]
    pub fn find_edit<'a>(&'a self, key: &Key, entry: &'a Entry) -> Option<EditedEntry<'a>> {
        if entry.estimated_size() < Patch::ENTRY_BYTES_MIN {
            return None;
        }
        let token = key.token().0;
        // Most keys have no edits, and need no digest.
        self.edit_log.lock().latest(token).next()?;
        let digest = entry.digest(key, &self.digest_key);
        let seq = self.edit_log.lock().latest(token).find(|(_, edit)| edit.new_digest == digest)?.0;
        Some(EditedEntry { store: self, entry, token, digest, seq })
    }

    /// Returns the entry that a peer's patch describes, or `None` if the peer must send all of it. Nothing is written.
    ///
    /// # Errors
    /// Returns an error if the stored entry cannot be read.
    pub fn rebuild_entry(&self, key: &Key, patch: &Patch) -> Result<Option<Entry>, StoreError> {
        let stored = self.get(key)?.unwrap_or_default();
        // The log is read second, so it has the siblings that a concurrent write has taken from `stored`.
        let log = self.edit_log.lock();
        let replaced = log.latest(key.token().0).flat_map(|(_, edit)| edit.replaced.iter());
        let replaced: Vec<Sibling> = replaced.take(Patch::REPLACED_SIBLINGS_MAX).cloned().collect();
        drop(log);
        let Some(entry) = patch.apply(key, &stored, &replaced, &self.digest_key) else { return Ok(None) };
        // A sibling that arrives after its replacement is never stored, but the peer's next patch may keep it.
        let is_late = |sibling: &&Sibling| {
            let dot = sibling.dot();
            stored.context().covers(dot)
                && stored.sibling(dot).is_none()
                && replaced.iter().all(|old| old.dot() != dot)
        };
        let late: Vec<Sibling> = entry.siblings().iter().filter(is_late).cloned().collect();
        if !late.is_empty() {
            self.edit_log.lock().add_replaced(key.token().0, &late);
        }
        Ok(Some(entry))
    }

    /// Logs a change and caches its result if it is an edit. `offset` is the write's position in its transaction. The caller must hold the write
    /// lock, and must commit the transaction after this call. The edit is then in the log before a reader can see the new entry.
    pub(super) fn log_edit(
        &self,
        key: &Key,
        before: Option<BeforeEdit>,
        entry: &Entry,
        digest: Option<u128>,
        offset: u64,
    ) {
        let Some((BeforeEdit { digest: old_digest, siblings: mut kept }, new_digest)) = before.zip(digest)
        else {
            return;
        };
        if kept.iter().all(|sibling| entry.sibling(sibling.dot()).is_none()) {
            self.entry_cache.remove(key.token().0);
            return;
        }
        self.entry_cache.insert(key.token().0, new_digest, entry);
        let mut replaced: Vec<Sibling> =
            kept.extract_if(.., |sibling| entry.sibling(sibling.dot()).is_none()).collect();
        // Both lists are sorted by dot.
        let mut kept = kept.iter().map(Sibling::dot).peekable();
        let added = entry.siblings().iter().map(Sibling::dot).filter(|dot| kept.next_if_eq(dot).is_none());
        let changed = added.chain(replaced.iter().map(Sibling::dot)).collect();
        if memory_bytes(&replaced) > REPLACED_BYTES_MAX {
            replaced.clear();
        }
        let edit = Edit { old_digest, new_digest, changed, replaced: replaced.into() };
        self.edit_log.lock().push(key.token().0, Seq(self.last_assigned_seq().0 + offset + 1), edit);
    }
}

#[cfg(test)]
mod tests {
    use model::{Hlc, WriterId};

    use super::*;

    #[test]
    fn drops_the_oldest_edits_at_its_size_limit() {
        let mut log = EditLog::default();
        for number in 1..=1_000 {
            let changed = vec![Dot { hlc: Hlc::ZERO, writer: WriterId(1) }; 1_024].into();
            log.push(
                number % 7,
                Seq(number),
                Edit { old_digest: 0, new_digest: 0, changed, replaced: [].into() },
            );
        }
        assert!((250..=256).contains(&log.edits.len()), "each edit takes 16 KiB");
        assert_eq!(log.edits.len(), log.oldest_first.len());
        assert!(log.edits.keys().all(|(_, seq)| seq.0 > 1_000 - 256));
    }
}
