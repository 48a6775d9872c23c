//! Reads, modifies and writes the entries of clients. The updates of a *group* of keys share one transaction.

use model::{Entry, Key};
use smallvec::SmallVec;

use super::edit_log::BeforeEdit;
use super::merge::{BYTES_PER_TXN, ENTRIES_PER_TXN};
use super::txn::{PreviousRecord, WriteTxn};
use super::{GcCursor, LoadedRecord, Seq, Store, StoreError, UpdateError, UpdateOutcome, WriteCount, record};
use crate::engine::RowKey;

/// One item for each key of a group. A group of one needs no allocation.
pub type PerKey<T> = SmallVec<T, 1>;

/// What a writer finds out about a key before it takes the lock.
struct PreparedKey<'a> {
    key: &'a Key,
    token: u64,
    engine_key: RowKey,
    write_count: WriteCount,
    /// `None` for a large record.
    prefetched: Option<LoadedRecord>,
}

impl Store {
    /// Atomically reads, modifies and writes the entry of a key.
    ///
    /// `compute_new_entry` receives the current entry, which is blank if the key has none, and returns the
    /// new entry. `Ok(None)` leaves the entry unchanged, and a blank entry removes the record. The closure
    /// runs in the critical section, so it must not call the store.
    ///
    /// # Errors
    /// Returns the error from the closure or from the store. Nothing has changed, unless the store has
    /// stopped. In that case the write may or may not be present after a restart.
    pub fn update<E>(
        &self,
        key: &Key,
        compute_new_entry: impl FnOnce(Entry) -> Result<Option<Entry>, E>,
    ) -> Result<UpdateOutcome, UpdateError<E>> {
        let mut outcomes = self.update_group([(key, compute_new_entry)])?;
        // A group always includes its first key.
        outcomes.remove(0).map_err(UpdateError::Rejected)
    }

    /// Like [`Store::update`] for the first few of `updates` in turn, but in one transaction. Returns their results, and
    /// the caller must continue with the others.
    ///
    /// The group has at least one key. It ends before a key that it already has, and when it would hold the lock for long.
    ///
    /// # Errors
    /// Returns an error if the store fails, which has the same effect on the whole group as in [`Store::update`].
    pub fn update_group<'a, E>(
        &self,
        updates: impl IntoIterator<Item = (&'a Key, impl FnOnce(Entry) -> Result<Option<Entry>, E>)>,
    ) -> Result<PerKey<Result<UpdateOutcome, E>>, StoreError> {
        self.ensure_not_stopped()?;
        let prepared_keys = self.prepare_group(updates.into_iter().take(ENTRIES_PER_TXN))?;
        let mut outcomes = PerKey::with_capacity(prepared_keys.len());
        let mut txn = WriteTxn::with_capacity(prepared_keys.len());
        let mut unchanged_keys = PerKey::new();
        let mut bytes = 0;
        let mut state = self.lock_for_write()?;
        for (mut prepared, compute) in prepared_keys {
            let PreparedKey { key, token, write_count, .. } = prepared;
            let prefetched = prepared.prefetched.take();
            let loaded = match self.reload_if_stale(key, token, &prepared.engine_key, write_count, prefetched)
            {
                Err(_) if !outcomes.is_empty() && self.ensure_not_stopped().is_ok() => break,
                result => result?,
            };
            bytes += loaded.record_len;
            let address = (key, token, &prepared.engine_key[..]);
            let outcome = self.add_update(address, loaded, compute, &state.gc_cursor, &mut txn)?;
            if let Ok(UpdateOutcome { entry, changed, .. }) = &outcome {
                bytes += entry.estimated_size();
                unchanged_keys.extend((!changed).then_some(key.as_bytes()));
            }
            outcomes.push(outcome);
            if bytes >= BYTES_PER_TXN {
                break;
            }
        }
        if !txn.changes.is_empty() {
            self.commit(&mut state, txn)?;
        }
        // The delete of a retained entry finds nothing to write.
        if !unchanged_keys.is_empty() {
            self.append_unwritten_changes(&state, self.drop_retained(unchanged_keys.into_iter()).iter());
        }
        let seq = self.last_assigned_seq();
        outcomes.iter_mut().flatten().for_each(|outcome| outcome.seq = seq);
        Ok(outcomes)
    }

    fn prepare_group<'a, T>(
        &self,
        updates: impl Iterator<Item = (&'a Key, T)>,
    ) -> Result<PerKey<(PreparedKey<'a>, T)>, StoreError> {
        let mut group: PerKey<(PreparedKey<'a>, T)> = PerKey::with_capacity(updates.size_hint().0);
        let mut bytes = 0;
        for (key, update) in updates {
            let token = key.token().0;
            if bytes >= BYTES_PER_TXN || group.iter().any(|(earlier, _)| earlier.token == token) {
                break;
            }
            let engine_key = record::engine_key(token, key.as_bytes());
            let write_count = self.write_counters.get(token);
            let prefetched = match self.read_small_record(key, &engine_key) {
                // The error belongs to this key, which will be the first of the next group.
                Err(_) if !group.is_empty() => break,
                result => result?,
            };
            bytes += prefetched.as_ref().map_or(BYTES_PER_TXN, |loaded| loaded.record_len);
            group.push((PreparedKey { key, token, engine_key, write_count, prefetched }, update));
        }
        Ok(group)
    }

    /// Adds the update of one key to a transaction. The outcome lacks its sequence number.
    pub(super) fn add_update<'a, E>(
        &self,
        (key, token, engine_key): (&'a Key, u64, &[u8]),
        loaded: LoadedRecord,
        compute_new_entry: impl FnOnce(Entry) -> Result<Option<Entry>, E>,
        gc_cursor: &GcCursor,
        txn: &mut WriteTxn<'a>,
    ) -> Result<Result<UpdateOutcome, E>, StoreError> {
        let previous = PreviousRecord::new(&loaded, engine_key, gc_cursor);
        let before_edit = BeforeEdit::of(&loaded);
        let seq = Seq::default();
        let entry = match compute_new_entry(loaded.entry) {
            Ok(Some(entry)) => entry,
            Ok(None) => {
                return Ok(Ok(UpdateOutcome {
                    entry: self.read_record(key, engine_key)?.entry,
                    seq,
                    changed: false,
                }));
            }
            Err(rejection) => return Ok(Err(rejection)),
        };
        let digest = (!entry.is_blank()).then(|| entry.digest(key, &self.digest_key));
        let changed = digest != previous.digest;
        if changed {
            self.log_edit(key, before_edit, &entry, digest, txn.write_count());
            let new_record = digest.map(|digest| (&entry, digest, record::encode(&entry, digest).into()));
            txn.replace(key, token, engine_key, previous, new_record, gc_cursor);
        }
        Ok(Ok(UpdateOutcome { entry, seq, changed }))
    }
}
