//! A cache of the large entries that clients have read, so that the next read need not copy and verify them again.
//!
//! Writes do not touch the cache. A read uses a cached entry only if the header of the stored record still has its digest.

use std::ops::Deref;
use std::sync::Arc;

use model::{Entry, Expiry, Hlc, Key, Sibling, TtlAdoption, Value};
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

use super::{LoadedRecord, Store, StoreError, record};

/// Smaller records are cheap to verify.
const RECORD_BYTES_MIN: usize = 2 << 10;
/// The approximate memory that a sibling needs beyond its estimated size, including its place in a hash or set.
const SIBLING_OVERHEAD_BYTES: usize = 192;
/// The typical weight of an entry, which determines for how many evicted keys the cache keeps statistics.
const TYPICAL_WEIGHT: u64 = 16 << 10;

/// The entries by their tokens. Keys with the same token evict each other.
pub(super) struct EntryCache(Option<Cache<u64, Arc<CachedEntry>, EntryWeighter>>);

#[derive(Debug)]
struct CachedEntry {
    entry: Entry,
    digest: u128,
    record_len: usize,
    winner: Mutex<Option<Winner>>,
}

/// The winning value of an entry, from the time at which it was assembled until the next sibling expires.
#[derive(Debug)]
struct Winner {
    value: Option<Value>,
    adoption: TtlAdoption,
    since: Hlc,
    until: Expiry,
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<u64, Arc<CachedEntry>> for EntryWeighter {
    fn weight(&self, _token: &u64, cached: &Arc<CachedEntry>) -> u64 {
        (cached.entry.estimated_size() + (cached.entry.siblings().len() + 1) * SIBLING_OVERHEAD_BYTES) as u64
    }
}

impl EntryCache {
    pub(super) fn new(capacity_bytes: u64) -> Self {
        // An entry must fit into one shard.
        let options = OptionsBuilder::new()
            .shards(1)
            .estimated_items_capacity((capacity_bytes / TYPICAL_WEIGHT) as usize)
            .weight_capacity(capacity_bytes)
            .build();
        match options {
            Ok(options) if capacity_bytes >= TYPICAL_WEIGHT => {
                let (hasher, lifecycle) = (DefaultHashBuilder::default(), DefaultLifecycle::default());
                Self(Some(Cache::with_options(options, EntryWeighter, hasher, lifecycle)))
            }
            _ => Self(None),
        }
    }

    fn get(&self, token: u64, record_len: usize) -> Option<Arc<CachedEntry>> {
        if record_len < RECORD_BYTES_MIN {
            return None;
        }
        self.0.as_ref()?.get(&token)
    }

    fn share(
        &self,
        token: u64,
        LoadedRecord { digest, entry, record_len }: LoadedRecord,
    ) -> Option<SharedEntry> {
        let digest = digest?;
        match &self.0 {
            Some(cache) if record_len >= RECORD_BYTES_MIN => {
                let cached = Arc::new(CachedEntry { entry, digest, record_len, winner: Mutex::new(None) });
                cache.insert(token, Arc::clone(&cached));
                Some(SharedEntry(Holder::Cached(cached)))
            }
            _ => Some(entry.into()),
        }
    }
}

/// A verified entry that may share its memory with a cache.
#[derive(Debug)]
pub struct SharedEntry(Holder);

#[derive(Debug)]
enum Holder {
    Owned(Entry),
    Cached(Arc<CachedEntry>),
}

impl From<Entry> for SharedEntry {
    fn from(entry: Entry) -> Self {
        Self(Holder::Owned(entry))
    }
}

impl Default for SharedEntry {
    fn default() -> Self {
        Entry::default().into()
    }
}

impl Deref for SharedEntry {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        match &self.0 {
            Holder::Owned(entry) => entry,
            Holder::Cached(cached) => &cached.entry,
        }
    }
}

impl SharedEntry {
    /// Returns the last of [`Entry::values_at`]. A cached hash or set is assembled only once.
    #[must_use]
    pub fn winner_at(&self, time: Hlc, adoption: TtlAdoption) -> Option<Value> {
        let Holder::Cached(cached) = &self.0 else { return self.values_at(time, adoption).pop() };
        let mut winner = cached.winner.lock();
        winner.take_if(|winner| {
            winner.adoption != adoption || time < winner.since || winner.until.is_expired_at(time)
        });
        let winner = winner.get_or_insert_with(|| {
            let effective = self.ttls(adoption).into_iter().map(|ttl| ttl.expiry);
            let expiries = effective.chain(self.siblings().iter().map(Sibling::expiry));
            let until = expiries.filter(|expiry| !expiry.is_expired_at(time)).min().unwrap_or(Expiry::NEVER);
            Winner { value: self.values_at(time, adoption).pop(), adoption, since: time, until }
        });
        winner.value.clone()
    }

    /// Returns an entry that the caller may keep. See [`Store::get_reserving`] for `reserve`.
    pub(super) fn into_entry(self, reserve: &mut dyn FnMut(usize) -> bool) -> Result<Entry, StoreError> {
        match self.0 {
            Holder::Owned(entry) => Ok(entry),
            Holder::Cached(cached) if reserve(cached.record_len) => Ok(cached.entry.clone()),
            Holder::Cached(cached) => Err(StoreError::MemoryRefused { bytes: cached.record_len }),
        }
    }
}

impl Store {
    /// Like [`Store::get_reserving`], but does not call `reserve` for a cached entry. The caller must therefore drop the entry
    /// before it waits for anything.
    ///
    /// # Errors
    /// See [`Store::get_reserving`].
    pub fn get_shared(
        &self,
        key: &Key,
        reserve: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<SharedEntry>, StoreError> {
        let token = key.token().0;
        let engine_key = record::engine_key(token, key.as_bytes());
        self.retained_or(key, || {
            if self.is_known_absent(&engine_key) {
                return Ok(None);
            }
            let mut cached = None;
            let mut loaded = self.read_reserving(key, &engine_key, &mut |bytes| {
                cached = self.entry_cache.get(token, bytes);
                cached.is_none() && reserve(bytes)
            });
            if let Some(cached) = cached {
                let head =
                    self.read_record_head(&engine_key).map_err(|error| self.fail_record_read(key, error))?;
                if head
                    .and_then(|head| record::decode_header(&head))
                    .is_some_and(|header| header.digest == cached.digest)
                {
                    return Ok(Some(SharedEntry(Holder::Cached(cached))));
                }
                loaded = self.read_reserving(key, &engine_key, reserve);
            }
            Ok(self.entry_cache.share(token, loaded?))
        })
    }
}
