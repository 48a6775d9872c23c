//! Merges batches of entries from other nodes into the store. A batch is split into *chunks*. Each chunk is
//! one transaction, which takes the write lock once.

use std::borrow::Cow;

use bytes::Bytes;
use model::{Entry, Key, MergeOutcome};

use super::edit_log::BeforeEdit;
use super::record;
use crate::engine::RowKey;
use crate::store::txn::{PreviousRecord, WriteTxn};
use crate::store::{GcBounds, GcCursor, LoadedRecord, Seq, Store, StoreError, WriteCount};

/// The maximum number of entries per transaction. A transaction holds the write lock, so this limits how long
/// a merge can delay a client's write.
pub(super) const ENTRIES_PER_TXN: usize = 128;
/// The approximate maximum size of the entries in one transaction. A single entry may exceed it.
pub(super) const BYTES_PER_TXN: usize = 256 << 10;

/// The result of merging a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchMergeOutcome {
    /// For each entry of the batch, whether it changed the stored entry.
    pub changed: Vec<bool>,
    /// The number of dots (unique write IDs) that arrived with a different value than the stored sibling with
    /// the same dot. Any count above 0 indicates a serious fault.
    pub dot_collisions: usize,
    /// The sequence number that must be durable for the whole batch to be durable.
    pub seq: Seq,
}

/// An entry of a batch, with the data that can be computed before the lock is taken.
pub(super) struct IncomingEntry<'a> {
    pub(super) key: &'a Key,
    entry: &'a Entry,
    /// The entry's position in its batch.
    index: usize,
    /// The key's hash position.
    token: u64,
    /// The key in the storage engine: the token followed by the key.
    pub(super) engine_key: RowKey,
    /// The entry's digest, or `None` if the entry is blank (it contains no write at all).
    digest: Option<u128>,
    /// The entry's encoding on disk. It is written unchanged if the key has no record yet.
    record: Bytes,
}

/// The incoming entries for one key, in batch order.
type KeyGroup<'a, 'b> = &'b [IncomingEntry<'a>];

/// Determines how the chunks of a batch are read and written.
pub(super) trait ChunkAccess {
    /// Reads the stored records of the keys, which are in ascending order. A large record is returned as `None`.
    fn read(store: &Store, keys: &[&IncomingEntry<'_>]) -> Result<Vec<Option<LoadedRecord>>, StoreError>;

    fn begin<'a>(keys: usize) -> WriteTxn<'a>;
}

/// Reads each record separately, and writes its index rows with it.
pub(super) struct PointAccess;

impl ChunkAccess for PointAccess {
    fn read(store: &Store, keys: &[&IncomingEntry<'_>]) -> Result<Vec<Option<LoadedRecord>>, StoreError> {
        keys.iter().map(|incoming| store.read_small_record(incoming.key, &incoming.engine_key)).collect()
    }

    fn begin<'a>(keys: usize) -> WriteTxn<'a> {
        WriteTxn::with_capacity(keys)
    }
}

impl Store {
    /// Merges a batch of entries from other nodes. The store does not check the entries against any size or
    /// sibling limits.
    ///
    /// The batch is split into chunks of about a hundred entries. Each chunk takes the write lock once, and
    /// is merged in the order of its keys' tokens (hash positions). Entries for the same key are merged in
    /// batch order. [`Store::load`] is faster for hundreds of entries in token order.
    ///
    /// Two timestamps decide what counts as garbage. The *horizon* is the time up to which the cluster agrees
    /// that values have expired. The *watermark* is the time up to which every member has every write.
    ///
    /// - Expired data is dropped after the merge, as in [`Store::advance_gc`].
    /// - A tombstone whose context is at or below the watermark is stored, but not added to the Merkle tree.
    ///
    /// # Errors
    /// Returns an error if the store fails or is closed. Part of the batch may have been merged.
    pub fn merge(&self, batch: &[(Key, Entry)]) -> Result<BatchMergeOutcome, StoreError> {
        self.merge_with::<PointAccess>(batch)
    }

    pub(super) fn merge_with<A: ChunkAccess>(
        &self,
        batch: &[(Key, Entry)],
    ) -> Result<BatchMergeOutcome, StoreError> {
        let (mut changed, mut dot_collisions) = (vec![false; batch.len()], 0);
        self.write_chunks::<A>(batch, |loaded, group, gc_cursor, txn| {
            let gc_bounds = self.gc_bounds();
            let may_have_ttl_update = |entry: &Entry| {
                entry.has_extended_siblings() || entry.next_expiry().is_expired_at(gc_bounds.horizon)
            };
            let is_extended = may_have_ttl_update(&loaded.entry)
                || group.iter().any(|incoming| may_have_ttl_update(incoming.entry));
            dot_collisions += match is_extended {
                true => self.merge_extended_key(loaded, group, gc_bounds, gc_cursor, txn, &mut changed),
                false => self.merge_key(loaded, group, gc_cursor, txn, &mut changed),
            };
        })?;
        Ok(BatchMergeOutcome { changed, dot_collisions, seq: self.last_assigned_seq() })
    }

    /// Replaces the entry of each key in `batch` with the result of `resolve`, which receives the stored entry
    /// and the entry from the batch. A missing entry is blank, and a blank result removes the record.
    ///
    /// The batch is split into chunks as in [`Store::merge`]. `resolve` runs in the critical section, so it must
    /// not call the store.
    ///
    /// # Errors
    /// Returns an error if the store fails or is closed. Part of the batch may have been applied.
    pub fn update_many(
        &self,
        batch: &[(Key, Entry)],
        mut resolve: impl FnMut(Entry, &Entry) -> Entry,
    ) -> Result<(), StoreError> {
        self.update_with::<PointAccess>(batch, |_, stored, incoming| resolve(stored, incoming))
    }

    /// Like [`Store::update_many`], but also passes each entry's position in the batch to `resolve`.
    pub(super) fn update_with<A: ChunkAccess>(
        &self,
        batch: &[(Key, Entry)],
        mut resolve: impl FnMut(usize, Entry, &Entry) -> Entry,
    ) -> Result<(), StoreError> {
        self.write_chunks::<A>(batch, |loaded, group, gc_cursor, txn| {
            let Some(last) = group.last() else { return };
            let previous = PreviousRecord::new(&loaded, &last.engine_key, gc_cursor);
            let before_edit = BeforeEdit::of(&loaded);
            let entry = group
                .iter()
                .fold(loaded.entry, |stored, incoming| resolve(incoming.index, stored, incoming.entry));
            // The result usually is the incoming entry, whose digest and record are already computed.
            let encoded = if entry == *last.entry {
                last.digest.map(|digest| (digest, last.record.clone()))
            } else {
                let digest = (!entry.is_blank()).then(|| entry.digest(last.key, &self.digest_key));
                digest.map(|digest| (digest, record::encode(&entry, digest).into()))
            };
            let digest = encoded.as_ref().map(|(digest, _)| *digest);
            if digest != previous.digest {
                self.log_edit(last.key, before_edit, &entry, digest, txn.write_count());
                let new_record = encoded.map(|(digest, record)| (&entry, digest, record));
                txn.replace(last.key, last.token, &last.engine_key, previous, new_record, gc_cursor);
            }
        })
    }

    /// Splits a batch into chunks, and commits one transaction for each. Calls `write_key` in the critical section
    /// with the stored record and the incoming entries of each key.
    fn write_chunks<'a, A: ChunkAccess>(
        &self,
        batch: &'a [(Key, Entry)],
        mut write_key: impl FnMut(LoadedRecord, KeyGroup<'a, '_>, &GcCursor, &mut WriteTxn<'a>),
    ) -> Result<(), StoreError> {
        let (mut rest, mut start) = (batch, 0);
        while !rest.is_empty() {
            self.ensure_not_stopped()?;
            let (chunk, tail) = rest.split_at(next_chunk_len(rest));
            let incoming = self.prepare_chunk(chunk, start);
            let groups: Vec<_> = incoming.chunk_by(|a, b| a.engine_key == b.engine_key).collect();
            let keys: Vec<_> = groups.iter().filter_map(|group| group.first()).collect();
            // The records are read before the lock is taken. A record may be stale if its key's write counter
            // changes afterwards, so the counters must be loaded first.
            let write_counts: Vec<WriteCount> =
                keys.iter().map(|key| self.write_counters.get(key.token)).collect();
            let prefetched = write_counts.into_iter().zip(A::read(self, &keys)?);
            let (mut txn, mut state) = (A::begin(keys.len()), self.lock_for_write()?);
            for ((first, group), (write_count, prefetched)) in keys.iter().zip(groups).zip(prefetched) {
                let loaded =
                    self.reload_if_stale(first.key, first.token, &first.engine_key, write_count, prefetched)?;
                write_key(loaded, group, &state.gc_cursor, &mut txn);
            }
            if !txn.changes.is_empty() {
                self.commit(&mut state, txn)?;
            }
            drop(state);
            self.write_excess_index_keys()?;
            (rest, start) = (tail, start + chunk.len());
        }
        Ok(())
    }

    /// Hashes and encodes the entries of a chunk, and sorts them by engine key. Entries for the same key keep
    /// their order. `start` is the chunk's position in its batch.
    fn prepare_chunk<'a>(&self, chunk: &'a [(Key, Entry)], start: usize) -> Vec<IncomingEntry<'a>> {
        let prepared = (start..).zip(chunk).map(|(index, (key, entry))| {
            let token = key.token().0;
            let digest = (!entry.is_blank()).then(|| entry.digest(key, &self.digest_key));
            let record = digest.map_or(Bytes::new(), |digest| record::encode(entry, digest).into());
            IncomingEntry {
                key,
                entry,
                index,
                token,
                engine_key: record::engine_key(token, key.as_bytes()),
                digest,
                record,
            }
        });
        let mut incoming: Vec<IncomingEntry<'a>> = prepared.collect();
        incoming.sort_by(|a, b| a.engine_key.cmp(&b.engine_key));
        incoming
    }

    /// Merges all incoming entries for one key into the stored entry, and returns the number of dot
    /// collisions. None of the entries may have extended siblings or expired data.
    fn merge_key<'a>(
        &self,
        loaded: LoadedRecord,
        group: &[IncomingEntry<'a>],
        gc_cursor: &GcCursor,
        txn: &mut WriteTxn<'a>,
        changed: &mut [bool],
    ) -> usize {
        let Some(first) = group.first() else { return 0 };
        let previous = PreviousRecord::new(&loaded, &first.engine_key, gc_cursor);
        let before_edit = BeforeEdit::of(&loaded);
        let mut digest = loaded.digest;
        let mut current = Cow::<Entry>::Owned(loaded.entry);
        // If the key has no entry, the incoming entry may be stored unchanged. `copied_from` then refers to
        // that entry, so that its precomputed digest and record can be reused.
        let (mut copied_from, mut dot_collisions) = (None, 0);
        for incoming in group.iter().filter(|incoming| incoming.digest.is_some()) {
            if incoming.digest == digest {
                continue;
            }
            // `digest` is `None` while the key has no entry.
            let outcome = if digest.is_some() {
                current.to_mut().merge(incoming.entry)
            } else {
                // The key has no entry, so the result of the merge is the incoming entry itself.
                copied_from = Some(incoming);
                current = Cow::Borrowed(incoming.entry);
                MergeOutcome { changed: true, dot_collisions: 0 }
            };
            dot_collisions += outcome.dot_collisions;
            if outcome.changed {
                digest = match copied_from {
                    Some(source) if std::ptr::eq(source, incoming) => incoming.digest,
                    _ => Some(current.digest(incoming.key, &self.digest_key)),
                };
                if let Some(changed) = changed.get_mut(incoming.index) {
                    *changed = true;
                }
            }
        }
        if digest == previous.digest {
            return dot_collisions;
        }
        self.log_edit(first.key, before_edit, &current, digest, txn.write_count());
        let new_record = digest.map(|digest| {
            let record = match copied_from {
                Some(source) if source.digest == Some(digest) => source.record.clone(),
                _ => record::encode(&current, digest).into(),
            };
            (&*current, digest, record)
        });
        txn.replace(first.key, first.token, &first.engine_key, previous, new_record, gc_cursor);
        dot_collisions
    }

    /// Like `merge_key`, but for any entries. It removes expired data only after each merge, because a sibling that has expired
    /// on one side may have a TTL update on the other, and its removal would delete that copy too.
    fn merge_extended_key<'a>(
        &self,
        loaded: LoadedRecord,
        group: &[IncomingEntry<'a>],
        gc_bounds: GcBounds,
        gc_cursor: &GcCursor,
        txn: &mut WriteTxn<'a>,
        changed: &mut [bool],
    ) -> usize {
        let Some(first) = group.first() else { return 0 };
        let previous = PreviousRecord::new(&loaded, &first.engine_key, gc_cursor);
        let before_edit = BeforeEdit::of(&loaded);
        let (mut entry, mut digest, mut dot_collisions) = (loaded.entry, loaded.digest, 0);
        for incoming in group {
            let outcome = entry.merge(incoming.entry);
            dot_collisions += outcome.dot_collisions;
            if gc_bounds.collect_expired(&mut entry) || outcome.changed {
                let new_digest = (!entry.is_blank()).then(|| entry.digest(first.key, &self.digest_key));
                if let Some(changed) = changed.get_mut(incoming.index) {
                    *changed = outcome.changed && new_digest != digest;
                }
                digest = new_digest;
            }
        }
        if digest != previous.digest {
            self.log_edit(first.key, before_edit, &entry, digest, txn.write_count());
            let new_record = digest.map(|digest| (&entry, digest, record::encode(&entry, digest).into()));
            txn.replace(first.key, first.token, &first.engine_key, previous, new_record, gc_cursor);
        }
        dot_collisions
    }
}

/// Returns the number of entries for the next chunk, which is at least one for a non-empty batch.
fn next_chunk_len(batch: &[(Key, Entry)]) -> usize {
    let mut bytes = 0;
    let fits = |(key, entry): &&(Key, Entry)| {
        let bytes_before_entry = bytes;
        bytes += key.as_bytes().len() + entry.estimated_size();
        bytes_before_entry < BYTES_PER_TXN
    };
    batch.iter().take(ENTRIES_PER_TXN).take_while(fits).count()
}
