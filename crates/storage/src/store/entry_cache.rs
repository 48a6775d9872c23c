//! A cache of the large entries that clients have read or edited, so that the next access need not copy and verify them again.
//!
//! The cache can be out of date. A read uses a cached entry only if the header of the stored record still has its digest.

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
pub(super) struct CachedEntry {
    entry: Entry,
    digest: u128,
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

    /// Returns the cached version of a record that has just been read.
    pub(super) fn load(&self, key: &Key, record: &[u8]) -> Option<LoadedRecord> {
        if record.len() < RECORD_BYTES_MIN {
            return None;
        }
        let cached = self.0.as_ref()?.get(&key.token().0).filter(|cached| cached.matches(record))?;
        Some(Found::Cached(cached, record.len()).into_loaded())
    }

    /// Keeps a verified entry if it is large.
    pub(super) fn insert(&self, token: u64, digest: u128, entry: &Entry) {
        if let Some(cache) = &self.0
            && entry.estimated_size() >= RECORD_BYTES_MIN
        {
            cache.insert(token, CachedEntry::new(entry.clone(), digest));
        }
    }

    pub(super) fn remove(&self, token: u64) {
        if let Some(cache) = &self.0 {
            cache.remove(&token);
        }
    }

    fn share(&self, token: u64, found: Found) -> Option<SharedEntry> {
        let LoadedRecord { digest, entry, record_len } = match found {
            Found::Cached(cached, record_len) => {
                return Some(SharedEntry(Holder::Cached(cached, record_len)));
            }
            Found::Loaded(loaded) => loaded,
        };
        let digest = digest?;
        match &self.0 {
            Some(cache) if record_len >= RECORD_BYTES_MIN => {
                let cached = CachedEntry::new(entry, digest);
                cache.insert(token, Arc::clone(&cached));
                Some(SharedEntry(Holder::Cached(cached, record_len)))
            }
            _ => Some(entry.into()),
        }
    }
}

impl CachedEntry {
    fn new(entry: Entry, digest: u128) -> Arc<Self> {
        Arc::new(Self { entry, digest, winner: Mutex::new(None) })
    }

    /// Returns whether this is the entry of a record, of which the header suffices.
    fn matches(&self, record: &[u8]) -> bool {
        record::decode_header(record).is_some_and(|header| header.digest == self.digest)
    }
}

/// The result of a read through the cache.
pub(super) enum Found {
    /// The entry, and the size of its record.
    Cached(Arc<CachedEntry>, usize),
    Loaded(LoadedRecord),
}

impl Found {
    pub(super) fn into_loaded(self) -> LoadedRecord {
        match self {
            Self::Cached(cached, record_len) => {
                LoadedRecord { digest: Some(cached.digest), entry: cached.entry.clone(), record_len }
            }
            Self::Loaded(loaded) => loaded,
        }
    }
}

/// A verified entry that may share its memory with a cache.
#[derive(Debug)]
pub struct SharedEntry(Holder);

#[derive(Debug)]
enum Holder {
    Owned(Entry),
    /// The entry, and the size of its record.
    Cached(Arc<CachedEntry>, usize),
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
            Holder::Cached(cached, _) => &cached.entry,
        }
    }
}

impl SharedEntry {
    /// Returns the last of [`Entry::values_at`]. A cached hash or set is assembled only once.
    #[must_use]
    pub fn winner_at(&self, time: Hlc, adoption: TtlAdoption) -> Option<Value> {
        let Holder::Cached(cached, _) = &self.0 else { return self.values_at(time, adoption).pop() };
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
            Holder::Cached(cached, record_len) if reserve(record_len) => Ok(cached.entry.clone()),
            Holder::Cached(_, bytes) => Err(StoreError::MemoryRefused { bytes }),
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
            Ok(self.entry_cache.share(token, self.read_cached(key, &engine_key, reserve)?))
        })
    }

    /// Like `read_reserving`, but reads only the header of a record whose entry is cached.
    pub(super) fn read_cached(
        &self,
        key: &Key,
        engine_key: &[u8],
        reserve: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Found, StoreError> {
        let token = record::split_engine_key(engine_key).map_or(0, |(token, _)| token);
        let mut hit = None;
        let loaded = self.read_reserving(key, engine_key, &mut |bytes| {
            hit = self.entry_cache.get(token, bytes).map(|cached| (cached, bytes));
            hit.is_none() && reserve(bytes)
        });
        let Some((cached, record_len)) = hit else { return loaded.map(Found::Loaded) };
        let head = self.read_record_head(engine_key).map_err(|error| self.fail_record_read(key, error))?;
        if head.is_some_and(|head| cached.matches(&head)) {
            return Ok(Found::Cached(cached, record_len));
        }
        self.read_reserving(key, engine_key, reserve).map(Found::Loaded)
    }
}
