//! A cache of recently read and written records.
//!
//! Every client write reads the record that it replaces. Finding a record takes several times longer in either
//! engine than in this hash table, even if the engine has the record in memory.
//!
//! The cache never returns a stale record. Every write passes through [`RecordCache::apply`]. A read that misses
//! leaves a placeholder before it reads the engine, and stores its result only if no write has removed or replaced
//! that placeholder in the meantime.

use std::time::Duration;

use bytes::{Buf, Bytes};
use quick_cache::sync::{Cache, DefaultLifecycle, GuardResult};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

use super::key_prefix;
use crate::engine::{Batch, BatchKind, EngineError, Space, WriteOp};

/// Larger records are not cached. The lookup is a small part of their cost, and each would evict many small ones.
const RECORD_BYTES_MAX: usize = 2 << 10;
/// The approximate memory that the cache and the allocator need for each record, in addition to its key and bytes.
const OVERHEAD_BYTES: usize = 128;
/// The typical weight of a record, which determines for how many evicted keys the cache keeps statistics.
const TYPICAL_WEIGHT: u64 = 512;
/// The approximate size of a shard. Every record must fit into one, because an insertion that is refused leaves a
/// reader's placeholder in place. A much larger shard would block writes while its table grows.
const SHARD_BYTES: u64 = 1 << 20;
const SHARDS_MAX: u64 = 4_096;

/// The records of `Space::Entries`, indexed by the token with which their keys start. Keys with the same token evict
/// each other.
pub(super) struct RecordCache(Cache<u64, CachedRecord, RecordWeighter>);

/// A key followed by its record, in a single allocation.
#[derive(Clone)]
struct CachedRecord {
    bytes: Box<[u8]>,
    key_len: usize,
}

impl CachedRecord {
    /// Returns `None` if the record is too large for the cache.
    fn new(key: &[u8], record: &[u8]) -> Option<Self> {
        (record.len() <= RECORD_BYTES_MAX)
            .then(|| Self { bytes: [key, record].concat().into(), key_len: key.len() })
    }

    /// Returns the record if it belongs to `key`.
    fn into_record_of(self, key: &[u8]) -> Option<Bytes> {
        (self.bytes.get(..self.key_len) == Some(key)).then(|| {
            let mut bytes = Bytes::from(self.bytes);
            bytes.advance(self.key_len);
            bytes
        })
    }
}

#[derive(Clone)]
struct RecordWeighter;

impl Weighter<u64, CachedRecord> for RecordWeighter {
    fn weight(&self, _token: &u64, record: &CachedRecord) -> u64 {
        (record.bytes.len() + OVERHEAD_BYTES) as u64
    }
}

impl RecordCache {
    /// Returns `None` if the capacity is less than one shard.
    pub fn new(capacity_bytes: u64) -> Option<Self> {
        if capacity_bytes < SHARD_BYTES {
            return None;
        }
        let options = OptionsBuilder::new()
            .shards((capacity_bytes / SHARD_BYTES).min(SHARDS_MAX) as usize)
            .estimated_items_capacity(usize::try_from(capacity_bytes / TYPICAL_WEIGHT).ok()?)
            .weight_capacity(capacity_bytes)
            .build()
            .ok()?;
        Some(Self(Cache::with_options(
            options,
            RecordWeighter,
            DefaultHashBuilder::default(),
            DefaultLifecycle::default(),
        )))
    }

    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(&key_prefix(key))?.into_record_of(key)
    }

    /// Returns the cached record, or else calls `read` and caches its result. It never waits for another reader.
    pub fn get_or_read(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        let placeholder = match self.0.get_value_or_guard(&key_prefix(key), Some(Duration::ZERO)) {
            GuardResult::Value(cached) => {
                return cached.into_record_of(key).map_or_else(read, |hit| Ok(Some(hit)));
            }
            GuardResult::Timeout => return read(),
            GuardResult::Guard(placeholder) => placeholder,
        };
        let record = read()?;
        if let Some(cached) = record.as_ref().and_then(|record| CachedRecord::new(key, record)) {
            // The insertion fails if the key was written during the read.
            let _ = placeholder.insert(cached);
        }
        Ok(record)
    }

    /// Forgets the records that `batch` replaces or removes. Caches its new records if `should_cache` is true.
    pub fn apply(&self, batch: &Batch, should_cache: bool) {
        // The old records leave the cache before the first new one appears.
        if should_cache && batch.kind == BatchKind::Atomic {
            self.apply(batch, false);
        }
        let writes = batch.writes().iter().map(WriteOp::as_parts);
        for (_, key, record) in writes.filter(|(space, ..)| *space == Space::Entries) {
            match record.filter(|_| should_cache).and_then(|record| CachedRecord::new(key, record)) {
                Some(cached) => self.0.insert(key_prefix(key), cached),
                None => drop(self.0.remove(&key_prefix(key))),
            }
        }
    }

    pub fn clear(&self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"a token, then a key";

    fn write(key: &[u8], record: Option<&[u8]>) -> Batch {
        let mut batch = Batch::new();
        match record {
            Some(record) => batch.put(Space::Entries, key, record.to_vec()),
            None => batch.remove(Space::Entries, key),
        };
        batch
    }

    fn fill(cache: &RecordCache, key: &[u8], record: &'static str) -> Option<Bytes> {
        cache.get_or_read(key, || Ok(Some(record.into()))).unwrap()
    }

    #[test]
    fn a_read_is_cached_until_its_key_is_written() {
        let cache = RecordCache::new(1 << 20).unwrap();
        assert_eq!(fill(&cache, KEY, "first").unwrap(), "first");
        assert_eq!(fill(&cache, KEY, "not read").unwrap(), "first");
        cache.apply(&write(KEY, Some(b"second")), true);
        assert_eq!(cache.get(KEY).unwrap(), "second");
        cache.apply(&write(KEY, Some(b"third")), false);
        assert_eq!(cache.get(KEY), None);
    }

    #[test]
    fn a_read_that_overlaps_a_write_never_caches_the_old_record() {
        let (small, large) = (&b"new"[..], &[0; RECORD_BYTES_MAX + 1][..]);
        for (record, should_cache) in
            [(Some(small), true), (Some(small), false), (Some(large), true), (None, true)]
        {
            let cache = RecordCache::new(1 << 20).unwrap();
            let slow_read = || {
                assert_eq!(fill(&cache, KEY, "old").unwrap(), "old", "a second reader does not wait");
                cache.apply(&write(KEY, record), should_cache);
                Ok(Some("old".into()))
            };
            cache.get_or_read(KEY, slow_read).unwrap();
            assert_eq!(cache.get(KEY).as_deref(), record.filter(|record| should_cache && *record == small));
        }
    }

    #[test]
    fn a_cache_of_any_size_admits_the_largest_record() {
        let (key, record) = ([1; 8 + model::KEY_BYTES_MAX], [2; RECORD_BYTES_MAX]);
        for cache in (0..=37).filter_map(|bits| RecordCache::new((1 << bits) + (1 << bits) / 2)) {
            cache.apply(&write(&key, Some(&record)), true);
            assert_eq!(cache.get(&key).as_deref(), Some(&record[..]));
        }
    }

    #[test]
    fn keys_with_the_same_token_are_kept_apart() {
        let (cache, other_key) = (RecordCache::new(1 << 20).unwrap(), b"a token, then another key");
        fill(&cache, KEY, "first");
        assert_eq!(cache.get(other_key), None);
        assert_eq!(fill(&cache, other_key, "other").unwrap(), "other");
        cache.apply(&write(other_key, Some(b"other")), true);
        assert_eq!(cache.get(KEY), None);
    }

    #[test]
    fn the_cache_stays_within_its_capacity() {
        let (cache, keys) = (RecordCache::new(1 << 20).unwrap(), || (0..10_000_u64).map(u64::to_be_bytes));
        keys().for_each(|key| cache.apply(&write(&key, Some(&[7; 1_000])), true));
        let cached_bytes: usize = keys().filter_map(|key| cache.get(&key)).map(|record| record.len()).sum();
        assert!((1 << 19..1 << 20).contains(&cached_bytes), "{cached_bytes}");
    }
}
