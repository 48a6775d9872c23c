//! Merging entries from elsewhere: many in one critical section, and in one batch of the engine.

use std::borrow::Cow;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use model::{Entry, Hlc, Key, MergeOutcome};

use super::record;
use crate::engine::{Space, ValuePart};
use crate::store::txn::{PreviousRecord, WriteTxn};
use crate::store::{GcCursor, LoadedRecord, Seq, Store, StoreError, Version};

/// Entries merged in one critical section at most. A client's write may have to wait for one section.
const ROWS_PER_TXN: usize = 128;
/// Bytes of entries merged in one critical section, about, unless a single one has more.
const BYTES_PER_TXN: usize = 256 << 10;
/// The names of a batch with so many entries wait in memory: see `names`.
const DEFER_KEY_INDEX_ENTRIES_MIN: usize = 256;
/// At most so many misses in a row before it is asked again what lies ahead.
const LOOKAHEAD_BACKOFF_MAX: u32 = 64;

/// What merging a batch came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchMergeOutcome {
    /// For each entry of the batch, whether it changed what was stored.
    pub changed: Vec<bool>,
    /// Dots that came with other contents than those stored. Always 0 unless something is badly wrong.
    pub dot_collisions: usize,
    /// Once this is durable, so is everything in the batch.
    pub seq: Seq,
}

/// One entry of a batch, with all that can be known of it outside of the critical section.
struct IncomingEntry<'a> {
    key: &'a Key,
    entry: &'a Entry,
    /// Where it stands in its section.
    index: usize,
    token: u64,
    engine_key: Box<[u8]>,
    /// None if it is blank.
    digest: Option<u128>,
    /// As it is written where there was nothing.
    record: Bytes,
}

impl IncomingEntry<'_> {
    /// The entry without its siblings that have expired, if there are any.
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
    /// Merges entries from elsewhere. Entries of one key are merged in their order; of several keys, in the order
    /// of tokens within each part of the batch that goes into one critical section (some hundred entries). No limit
    /// is applied to them. Fastest where a batch has hundreds of entries in token order.
    ///
    /// Siblings whose expiry lies at or under the horizon are not taken, and an entry whose last expiry lies there is
    /// not where nothing is held; else its context is, for it says what was replaced. A tombstone whose context lies
    /// at or under the watermark is taken, and stays out of the tree.
    ///
    /// # Errors
    /// When the store could not; a part of the batch may have been merged.
    pub fn merge(&self, batch: &[(Key, Entry)]) -> Result<BatchMergeOutcome, StoreError> {
        let mut outcome =
            BatchMergeOutcome { changed: vec![false; batch.len()], dot_collisions: 0, seq: Seq(0) };
        let (mut rest, mut changed) = (batch, &mut outcome.changed[..]);
        while !rest.is_empty() {
            let len = next_chunk_len(rest);
            let (chunk, tail) = rest.split_at(len);
            let (chunk_changed, tail_changed) = changed.split_at_mut(len);
            let incoming = self.prepare(chunk);
            outcome.dot_collisions +=
                self.merge_chunk(&incoming, batch.len() >= DEFER_KEY_INDEX_ENTRIES_MIN, chunk_changed)?;
            (rest, changed) = (tail, tail_changed);
        }
        outcome.seq = self.last_assigned_seq();
        Ok(outcome)
    }

    /// In the order of the engine's keys; of one key, in the order of the batch.
    fn prepare<'a>(&self, chunk: &'a [(Key, Entry)]) -> Vec<IncomingEntry<'a>> {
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

    /// Merges what goes into one critical section, and says how many clashes there were.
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
        for (group, prefetched) in groups.into_iter().zip(prefetched) {
            let Some(first) = group.first() else { continue };
            let loaded = self.reload_if_stale((first.key, first.token, &first.engine_key), prefetched)?;
            dot_collisions += self.merge_key(loaded, group, (horizon, &state.gc_cursor), &mut txn, changed);
        }
        if txn.changes.is_empty() {
            return Ok(dot_collisions);
        }
        self.commit(&mut state, txn)?;
        drop(state);
        self.write_excess_index_keys()?;
        Ok(dot_collisions)
    }

    /// What is held of each of these keys, read outside of the critical section.
    fn prefetch(
        &self,
        groups: &[&[IncomingEntry<'_>]],
    ) -> Result<Vec<(Version, Option<LoadedRecord>)>, StoreError> {
        self.ensure_not_stopped()?;
        let keys = groups.iter().filter_map(|group| group.first());
        // All of them first: one read may say that many keys are absent.
        let mut prefetched: Vec<_> =
            keys.clone().map(|first| (self.versions.get(first.token), None)).collect();
        let mut lookahead = Lookahead::default();
        for (position, (first, (_, loaded))) in (1..).zip(keys.zip(&mut prefetched)) {
            *loaded =
                self.read_ascending(&mut lookahead, (first.key, &first.engine_key), position < groups.len())?;
        }
        Ok(prefetched)
    }

    /// Merges all that came for one key into what is held.
    fn merge_key<'a>(
        &self,
        loaded: LoadedRecord,
        group: &[IncomingEntry<'a>],
        (horizon, gc_cursor): (Hlc, &GcCursor),
        txn: &mut WriteTxn<'a>,
        changed: &mut [bool],
    ) -> usize {
        let Some(first) = group.first() else { return 0 };
        let previous = PreviousRecord::new(&loaded, &first.engine_key, gc_cursor);
        let (current, mut digest) = self.drop_expired(loaded, horizon, first.key);
        let mut current = Cow::<Entry>::Owned(current);
        let (mut unmodified, mut dot_collisions) = (None, 0);
        for remote in group.iter().filter(|remote| remote.digest.is_some()) {
            if remote.digest == digest {
                continue;
            }
            let trimmed = remote.without_expired(horizon);
            let entry = trimmed.as_ref().unwrap_or(remote.entry);
            let outcome = if digest.is_some() {
                current.to_mut().merge(entry)
            } else if entry.is_fully_expired_at(horizon) {
                MergeOutcome::default()
            } else {
                // Merged into nothing, it is what comes of it.
                unmodified = trimmed.is_none().then_some(remote);
                current = trimmed.map_or(Cow::Borrowed(remote.entry), Cow::Owned);
                MergeOutcome { changed: true, dot_collisions: 0 }
            };
            dot_collisions += outcome.dot_collisions;
            if outcome.changed {
                digest = match unmodified {
                    Some(incoming) if std::ptr::eq(incoming, remote) => remote.digest,
                    _ => Some(current.digest(remote.key, &self.digest_key)),
                };
                if let Some(changed) = changed.get_mut(remote.index) {
                    *changed = true;
                }
            }
        }
        if digest == previous.digest {
            return dot_collisions;
        }
        let new_record = digest.map(|digest| {
            let record = match unmodified {
                Some(incoming) if incoming.digest == Some(digest) => incoming.record.clone(),
                _ => record::encode(&current, digest).into(),
            };
            (&*current, digest, record)
        });
        txn.replace((first.key, first.token, &first.engine_key), previous, new_record, gc_cursor);
        dot_collisions
    }

    /// What is held, and its digest, without what the horizon has passed and [`Store::advance_gc`] has not come to.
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

    /// Reads a small record, where each key read lies behind the one before. `more`: others follow.
    fn read_ascending(
        &self,
        lookahead: &mut Lookahead,
        (key, engine_key): (&Key, &[u8]),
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
            result.map_err(|error| {
                self.stop(&format!("entries cannot be read: {error}"));
                StoreError::Engine(error)
            })?;
            lookahead.next_key = Some(next_key);
        }
        Ok(loaded)
    }
}

/// How many entries go into the next critical section: at least one.
fn next_chunk_len(batch: &[(Key, Entry)]) -> usize {
    let mut bytes = 0;
    let fits = |(key, entry): &&(Key, Entry)| {
        let previous_bytes = bytes;
        bytes += key.as_bytes().len() + entry.estimated_size();
        previous_bytes < BYTES_PER_TXN
    };
    batch.iter().take(ROWS_PER_TXN).take_while(fits).count()
}

/// What is known of the records behind the place that was read last. Where a node is filled again, one question
/// spares hundreds of reads; where keys are found or lie far apart, it is seldom asked.
#[derive(Default)]
struct Lookahead {
    /// The next record, or that there is none behind.
    next_key: Option<Option<Box<[u8]>>>,
    /// Reads that this has spared.
    reads_saved: u32,
    misses: u32,
    backoff: u32,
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

    /// Called at a miss that nothing was known of.
    fn should_seek(&mut self) -> bool {
        if self.next_key.take().is_some() {
            self.backoff =
                if self.reads_saved > 1 { 0 } else { (self.backoff * 2 + 1).min(LOOKAHEAD_BACKOFF_MAX) };
            (self.reads_saved, self.misses) = (0, 0);
        }
        self.misses += 1;
        self.misses > self.backoff
    }
}
