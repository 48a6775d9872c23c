//! Reads and writes several keys in one step. No other write falls between them, and a rejection writes nothing.
//!
//! Like a single write, a transaction reads its records before it takes the write lock, and reads again only those that
//! may have changed since.

use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use model::{Entry, Key};

use super::txn::WriteTxn;
use super::{LoadedRecord, Store, StoreError, StoreState, UpdateError, UpdateOutcome, WriteCount, record};

/// The outcome for each key that a transaction has edited.
pub type TransactionWrites<'a> = BTreeMap<&'a Key, UpdateOutcome>;

/// The entries that [`Store::transact`] has read and edited so far.
pub struct StoreTransaction<'a, 'k> {
    store: &'a Store,
    reserve: &'a mut dyn FnMut(usize) -> bool,
    slots: BTreeMap<&'k Key, Slot>,
}

struct Slot {
    token: u64,
    /// The value of the key's write counter before `stored` was read.
    write_count: WriteCount,
    stored: LoadedRecord,
    edited: Option<Entry>,
}

impl<'k> StoreTransaction<'_, 'k> {
    /// Returns the entry of a key with the edits so far. It is blank if the key has none.
    ///
    /// # Errors
    /// See [`Store::transact`].
    pub fn entry(&mut self, key: &'k Key) -> Result<&Entry, StoreError> {
        let slot = self.load(key)?;
        Ok(slot.edited.as_ref().unwrap_or(&slot.stored.entry))
    }

    /// Like [`Self::entry`], for an entry that the transaction will store.
    ///
    /// # Errors
    /// See [`Store::transact`].
    pub fn entry_mut(&mut self, key: &'k Key) -> Result<&mut Entry, StoreError> {
        let slot = self.load(key)?;
        Ok(slot.edited.get_or_insert_with(|| slot.stored.entry.clone()))
    }

    /// Returns each edited key with its stored entry and its new one.
    pub fn edits(&self) -> impl Iterator<Item = (&'k Key, &Entry, &Entry)> {
        self.slots.iter().filter_map(|(key, slot)| Some((*key, &slot.stored.entry, slot.edited.as_ref()?)))
    }

    fn load(&mut self, key: &'k Key) -> Result<&mut Slot, StoreError> {
        let vacancy = match self.slots.entry(key) {
            Occupied(slot) => return Ok(slot.into_mut()),
            Vacant(vacancy) => vacancy,
        };
        let token = key.token().0;
        let write_count = self.store.write_counters.get(token);
        let stored = self.store.read_record(key, &record::engine_key(token, key.as_bytes()))?;
        if !(self.reserve)(stored.record_len) {
            return Err(StoreError::MemoryRefused { bytes: stored.record_len });
        }
        Ok(vacancy.insert(Slot { token, write_count, stored, edited: None }))
    }
}

impl Store {
    /// Calls `run` under the write lock, and stores all of its edits together unless it fails. It must not call the store.
    ///
    /// `keys` should be the keys that `run` will access, so that it need not wait for the disk. `reserve` receives the
    /// size of each record that is read.
    ///
    /// A reader that sees one of the new entries also sees the others. A crash before the next flush may keep only some
    /// of them, but no deletion without all of the new values.
    ///
    /// # Errors
    /// Same as [`Store::update`], plus [`StoreError::MemoryRefused`] if `reserve` returns false.
    pub fn transact<'k, T, E>(
        &self,
        keys: &BTreeSet<&'k Key>,
        reserve: &mut dyn FnMut(usize) -> bool,
        run: impl FnOnce(&mut StoreTransaction<'_, 'k>) -> Result<T, UpdateError<E>>,
    ) -> Result<(T, TransactionWrites<'k>), UpdateError<E>> {
        self.ensure_not_stopped()?;
        let mut transaction = StoreTransaction { store: self, reserve, slots: BTreeMap::new() };
        for &key in keys {
            transaction.load(key)?;
        }
        let mut state = self.lock_for_write()?;
        transaction.slots.retain(|_, slot| slot.write_count == self.write_counters.get(slot.token));
        let result = run(&mut transaction)?;
        Ok((result, self.commit_edits(&mut state, transaction.slots)?))
    }

    fn commit_edits<'k>(
        &self,
        state: &mut StoreState,
        slots: BTreeMap<&'k Key, Slot>,
    ) -> Result<TransactionWrites<'k>, StoreError> {
        let mut edits: Vec<_> = slots
            .into_iter()
            .filter_map(|(key, slot)| Some((key, slot.token, slot.stored, slot.edited?)))
            .collect();
        // Values precede deletions, so a crash cannot lose a value that has moved to another key.
        edits.sort_by_key(|(.., entry)| !entry.is_live());
        let mut txn = WriteTxn::atomic(edits.len());
        let mut writes = TransactionWrites::new();
        for (key, token, stored, entry) in edits {
            let engine_key = record::engine_key(token, key.as_bytes());
            let new_entry = |_| Ok::<_, Infallible>(Some(entry));
            let Ok(outcome) = self.add_update(
                (key, token, &engine_key[..]),
                stored,
                new_entry,
                &state.gc_cursor,
                &mut txn,
            )?;
            writes.insert(key, outcome);
        }
        if !txn.changes.is_empty() {
            self.commit(state, txn)?;
        }
        // The delete of a retained entry finds nothing to write.
        let unchanged_keys =
            writes.iter().filter(|(_, outcome)| !outcome.changed).map(|(key, _)| key.as_bytes());
        self.append_unwritten_changes(state, self.drop_retained(unchanged_keys).iter());
        let seq = self.last_assigned_seq();
        writes.values_mut().for_each(|outcome| outcome.seq = seq);
        Ok(writes)
    }

    /// Returns the result of `read` for each key, all as of one moment. `read` must read only its key, and may run again
    /// under the write lock.
    ///
    /// # Errors
    /// Returns the first error of `read`.
    pub fn read_together<'k, T>(
        &self,
        keys: &BTreeSet<&'k Key>,
        mut read: impl FnMut(&Key) -> Result<T, StoreError>,
    ) -> Result<BTreeMap<&'k Key, T>, StoreError> {
        let mut results = BTreeMap::new();
        let mut write_counts = Vec::with_capacity(keys.len());
        for &key in keys {
            let token = key.token().0;
            write_counts.push((token, self.write_counters.get(token)));
            results.insert(key, read(key)?);
        }
        if keys.len() > 1 {
            // A write is visible shortly before it is counted, so only the lock makes the counters complete.
            let _write_lock = self.lock();
            for ((key, result), (token, write_count)) in results.iter_mut().zip(write_counts) {
                if write_count != self.write_counters.get(token) {
                    *result = read(key)?;
                }
            }
        }
        Ok(results)
    }
}
