//! Merges batches of entries from other nodes into the store. A batch is split into *chunks*. Each chunk is
//! one transaction, which takes the write lock once.

use std::borrow::Cow;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use model::{Entry, Hlc, Key, MergeOutcome};

use super::record;
use crate::engine::{Space, ValuePart};
use crate::store::txn::{PreviousRecord, WriteTxn};
use crate::store::{GcCursor, LoadedRecord, Seq, Store, StoreError, WriteCount};

/// The maximum number of entries per transaction. A transaction holds the write lock, so this limits how long
/// a merge can delay a client's write.
const ENTRIES_PER_TXN: usize = 128;
/// The approximate maximum size of the entries in one transaction. A single entry may exceed it.
const BYTES_PER_TXN: usize = 256 << 10;
/// A batch with at least this many entries defers its updates to the ordered index of keys (see the
/// `key_index` module).
const DEFER_KEY_INDEX_ENTRIES_MIN: usize = 256;
/// The maximum number of misses (reads that find no record) that [`Lookahead`] lets pass between two seeks.
const LOOKAHEAD_BACKOFF_MAX: u32 = 64;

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
struct IncomingEntry<'a> {
    key: &'a Key,
    entry: &'a Entry,
    /// The entry's original position in its chunk.
    index: usize,
    /// The key's hash position.
    token: u64,
    /// The key in the storage engine: the token followed by the key.
    engine_key: Box<[u8]>,
    /// The entry's digest, or `None` if the entry is blank (it contains no write at all).
    digest: Option<u128>,
    /// The entry's encoding on disk. It is written unchanged if the key has no record yet.
    record: Bytes,
}

impl IncomingEntry<'_> {
    /// Returns a copy of the entry without the siblings that have expired at the time `horizon`, or `None` if
    /// there are no such siblings.
    fn without_expired(&self, horizon: Hlc) -> Option<Entry> {
        let has_expired = self.entry.siblings().iter().any(|sibling| sibling.expiry().is_expired_at(horizon));
        has_expired.then(|| {
            let mut entry = self.entry.clone();
            entry.remove_expired(horizon);
            entry
        })
    }
}

impl Store {
    /// Merges a batch of entries from other nodes. The store does not check the entries against any size or
    /// sibling limits.
    ///
    /// The batch is split into chunks of about a hundred entries. Each chunk takes the write lock once, and
    /// is merged in the order of its keys' tokens (hash positions). Entries for the same key are merged in
    /// batch order. The fastest input is a batch of hundreds of entries in token order.
    ///
    /// Two timestamps decide what counts as garbage. The *horizon* is the time up to which the cluster agrees
    /// that values have expired. The *watermark* is the time up to which every member has every write.
    ///
    /// - Siblings that expire at or before the horizon are dropped.
    /// - An entry in which every write has expired is ignored if the key has no stored entry. Otherwise its
    ///   causal context is still merged, because the context identifies the writes that were replaced.
    /// - A tombstone whose context is at or below the watermark is stored, but not added to the Merkle tree.
    ///
    /// # Errors
    /// Returns an error if the store fails or is closed. Part of the batch may have been merged.
    pub fn merge(&self, batch: &[(Key, Entry)]) -> Result<BatchMergeOutcome, StoreError> {
        let mut outcome =
            BatchMergeOutcome { changed: vec![false; batch.len()], dot_collisions: 0, seq: Seq(0) };
        let (mut rest, mut changed) = (batch, &mut outcome.changed[..]);
        while !rest.is_empty() {
            let len = next_chunk_len(rest);
            let (chunk, tail) = rest.split_at(len);
            let (chunk_changed, tail_changed) = changed.split_at_mut(len);
            let incoming = self.prepare_chunk(chunk);
            outcome.dot_collisions +=
                self.merge_chunk(&incoming, batch.len() >= DEFER_KEY_INDEX_ENTRIES_MIN, chunk_changed)?;
            (rest, changed) = (tail, tail_changed);
        }
        outcome.seq = self.last_assigned_seq();
        Ok(outcome)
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
        let mut rest = batch;
        while !rest.is_empty() {
            let (chunk, tail) = rest.split_at(next_chunk_len(rest));
            self.update_chunk(&self.prepare_chunk(chunk), &mut resolve)?;
            rest = tail;
        }
        Ok(())
    }

    fn update_chunk(
        &self,
        incoming: &[IncomingEntry<'_>],
        resolve: &mut impl FnMut(Entry, &Entry) -> Entry,
    ) -> Result<(), StoreError> {
        let mut txn = WriteTxn::with_capacity(incoming.len());
        let groups: Vec<_> = incoming.chunk_by(|a, b| a.engine_key == b.engine_key).collect();
        let prefetched = self.prefetch(&groups)?;
        let mut state = self.lock_for_write()?;
        for (group, (write_count, prefetched)) in groups.into_iter().zip(prefetched) {
            let Some(last) = group.last() else { continue };
            let loaded =
                self.reload_if_stale(last.key, last.token, &last.engine_key, write_count, prefetched)?;
            let previous = PreviousRecord::new(&loaded, &last.engine_key, &state.gc_cursor);
            let entry = group.iter().fold(loaded.entry, |stored, incoming| resolve(stored, incoming.entry));
            // The result usually is the incoming entry, whose digest and record are already computed.
            let encoded = if entry == *last.entry {
                last.digest.map(|digest| (digest, last.record.clone()))
            } else {
                let digest = (!entry.is_blank()).then(|| entry.digest(last.key, &self.digest_key));
                digest.map(|digest| (digest, record::encode(&entry, digest).into()))
            };
            if encoded.as_ref().map(|(digest, _)| *digest) != previous.digest {
                let new_record = encoded.map(|(digest, record)| (&entry, digest, record));
                txn.replace(last.key, last.token, &last.engine_key, previous, new_record, &state.gc_cursor);
            }
        }
        if !txn.changes.is_empty() {
            self.commit(&mut state, txn)?;
        }
        Ok(())
    }

    /// Hashes and encodes the entries of a chunk, and sorts them by engine key. Entries for the same key keep
    /// their order.
    fn prepare_chunk<'a>(&self, chunk: &'a [(Key, Entry)]) -> Vec<IncomingEntry<'a>> {
        let prepared = chunk.iter().enumerate().map(|(index, (key, entry))| {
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

    /// Merges one chunk in a single critical section, and returns the number of dot collisions.
    fn merge_chunk(
        &self,
        incoming: &[IncomingEntry<'_>],
        defer_key_index: bool,
        changed: &mut [bool],
    ) -> Result<usize, StoreError> {
        let mut txn = WriteTxn::with_capacity(incoming.len());
        txn.defer_key_index = defer_key_index;
        let groups: Vec<_> = incoming.chunk_by(|a, b| a.engine_key == b.engine_key).collect();
        let (prefetched, mut dot_collisions) = (self.prefetch(&groups)?, 0);
        let mut state = self.lock_for_write()?;
        let horizon = self.gc_bounds().horizon;
        for (group, (write_count, prefetched)) in groups.into_iter().zip(prefetched) {
            let Some(first) = group.first() else { continue };
            let loaded =
                self.reload_if_stale(first.key, first.token, &first.engine_key, write_count, prefetched)?;
            dot_collisions += self.merge_key(loaded, group, horizon, &state.gc_cursor, &mut txn, changed);
        }
        if txn.changes.is_empty() {
            return Ok(dot_collisions);
        }
        self.commit(&mut state, txn)?;
        drop(state);
        // If the deferred updates to the key index exceed their memory limit, write some of them now.
        self.write_excess_index_keys()?;
        Ok(dot_collisions)
    }

    /// Reads the stored record of each key before the lock is taken. `groups` contains the incoming entries,
    /// grouped by key. Each record comes with the current value of its key's write counter. If the counter
    /// changes later, the record may be stale. A large record is not read, and is returned as `None`.
    fn prefetch(
        &self,
        groups: &[&[IncomingEntry<'_>]],
    ) -> Result<Vec<(WriteCount, Option<LoadedRecord>)>, StoreError> {
        self.ensure_not_stopped()?;
        let keys = groups.iter().filter_map(|group| group.first());
        // Each counter must be loaded before its key is read. A seek by `Lookahead` effectively reads many
        // later keys at once, because it shows that they are absent. All counters are therefore loaded before
        // the first read.
        let mut prefetched: Vec<_> =
            keys.clone().map(|first| (self.write_counters.get(first.token), None)).collect();
        let mut lookahead = Lookahead::default();
        for (position, (first, (_, loaded))) in (1..).zip(keys.zip(&mut prefetched)) {
            *loaded = self.read_with_lookahead(
                &mut lookahead,
                first.key,
                &first.engine_key,
                position < groups.len(),
            )?;
        }
        Ok(prefetched)
    }

    /// Merges all incoming entries for one key into the stored entry, and returns the number of dot
    /// collisions.
    fn merge_key<'a>(
        &self,
        loaded: LoadedRecord,
        group: &[IncomingEntry<'a>],
        horizon: Hlc,
        gc_cursor: &GcCursor,
        txn: &mut WriteTxn<'a>,
        changed: &mut [bool],
    ) -> usize {
        let Some(first) = group.first() else { return 0 };
        let previous = PreviousRecord::new(&loaded, &first.engine_key, gc_cursor);
        let (current, mut digest) = self.drop_expired(loaded, horizon, first.key);
        let mut current = Cow::<Entry>::Owned(current);
        // If the key has no entry, the incoming entry may be stored unchanged. `copied_from` then refers to
        // that entry, so that its precomputed digest and record can be reused.
        let (mut copied_from, mut dot_collisions) = (None, 0);
        for incoming in group.iter().filter(|incoming| incoming.digest.is_some()) {
            if incoming.digest == digest {
                continue;
            }
            let without_expired = incoming.without_expired(horizon);
            let entry = without_expired.as_ref().unwrap_or(incoming.entry);
            // `digest` is `None` while the key has no entry.
            let outcome = if digest.is_some() {
                current.to_mut().merge(entry)
            } else if entry.is_fully_expired_at(horizon) {
                MergeOutcome::default()
            } else {
                // The key has no entry, so the result of the merge is the incoming entry itself.
                copied_from = without_expired.is_none().then_some(incoming);
                current = without_expired.map_or(Cow::Borrowed(incoming.entry), Cow::Owned);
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

    /// Returns the stored entry and its digest, without any data that has expired at `horizon`. Such data
    /// remains stored until [`Store::advance_gc`] removes it.
    fn drop_expired(&self, loaded: LoadedRecord, horizon: Hlc, key: &Key) -> (Entry, Option<u128>) {
        let LoadedRecord { digest, mut entry, .. } = loaded;
        if entry.is_fully_expired_at(horizon) {
            return (Entry::default(), None);
        }
        if entry.remove_expired(horizon) == 0 {
            return (entry, digest);
        }
        let digest = entry.digest(key, &self.digest_key);
        (entry, Some(digest))
    }

    /// Reads a record, or returns `None` if it is large. Uses `lookahead` to skip keys that are known to be
    /// absent. Keys must be passed in ascending order, and `has_more` indicates that more keys follow.
    fn read_with_lookahead(
        &self,
        lookahead: &mut Lookahead,
        key: &Key,
        engine_key: &[u8],
        has_more: bool,
    ) -> Result<Option<LoadedRecord>, StoreError> {
        if lookahead.is_known_absent(engine_key) {
            return Ok(Some(LoadedRecord::absent()));
        }
        let loaded = self.read_small_record(key, engine_key)?;
        if has_more
            && loaded.as_ref().is_some_and(|loaded| loaded.digest.is_none())
            && lookahead.should_seek()
        {
            let mut next_key = None;
            let mut visit = |key: &[u8], _: &[u8]| {
                next_key = Some(key.into());
                ControlFlow::Break(())
            };
            let result = self.engine.range(
                Space::Entries,
                Bound::Excluded(engine_key),
                Bound::Unbounded,
                ValuePart::Prefix(0),
                &mut visit,
            );
            result.map_err(|error| self.fail_read("entries cannot be read", error))?;
            lookahead.next_key = Some(next_key);
        }
        Ok(loaded)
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

/// Avoids reads of absent keys. After a *miss* (a read that finds no record), a seek finds the next stored
/// key. All keys before that key are then known to be absent. When an empty node is being filled, one seek
/// saves hundreds of reads. If the seeks save no reads, they back off exponentially.
#[derive(Default)]
struct Lookahead {
    /// The result of the last seek: the next stored engine key, or `Some(None)` if no record follows.
    next_key: Option<Option<Box<[u8]>>>,
    /// The number of reads that the last seek has saved.
    reads_saved: u32,
    misses_since_seek: u32,
    misses_to_skip: u32,
}

impl Lookahead {
    fn is_known_absent(&mut self, engine_key: &[u8]) -> bool {
        let absent = self
            .next_key
            .as_ref()
            .is_some_and(|next_key| next_key.as_ref().is_none_or(|next_key| engine_key < &**next_key));
        self.reads_saved += u32::from(absent);
        absent
    }

    /// Records a miss that the lookahead did not predict, and returns whether to seek.
    fn should_seek(&mut self) -> bool {
        if self.next_key.take().is_some() {
            self.misses_to_skip = if self.reads_saved > 1 {
                0
            } else {
                (self.misses_to_skip * 2 + 1).min(LOOKAHEAD_BACKOFF_MAX)
            };
            (self.reads_saved, self.misses_since_seek) = (0, 0);
        }
        self.misses_since_seek += 1;
        self.misses_since_seek > self.misses_to_skip
    }
}
