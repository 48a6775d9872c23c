//! Bounds the memory that sled's page cache uses.

use sled::Tree;

/// The number of accesses after which sled updates the size of a cache shard.
const ACCESS_BATCH_SIZE: usize = 64;
/// The maximum number of accesses, over all 256 shards, that sled has not yet added to the shard sizes.
const UNACCOUNTED_ACCESSES_MAX: u64 = 256 * ACCESS_BATCH_SIZE as u64;
/// The approximate number of values in a leaf page, which sled always loads as a whole.
const VALUES_PER_LEAF: usize = 16;

/// Keeps sled's cache near its configured size by issuing extra lookups.
///
/// sled splits its cache into 256 shards, and updates the size of a shard only after every 64 accesses. Up to
/// 16,384 pages, of up to a third of a megabyte each, could therefore stay in memory regardless of the cache
/// size.
///
/// To force earlier updates, this type follows each read or write with extra lookups of the same key. Each
/// lookup counts as an access. The number of lookups is proportional to the bytes loaded, so the memory that
/// sled has not yet counted is at most the configured cache size, and about a third of it on average.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheAccounting {
    /// The number of loaded bytes that triggers one extra lookup.
    bytes_per_extra_lookup: usize,
}

impl CacheAccounting {
    /// Creates the accounting for a cache of `cache_bytes` bytes.
    pub(super) fn for_cache(cache_bytes: u64) -> Self {
        Self {
            bytes_per_extra_lookup: usize::try_from(cache_bytes / UNACCOUNTED_ACCESSES_MAX)
                .unwrap_or(usize::MAX)
                .max(512),
        }
    }

    /// Returns a tracker for a sequence of reads or writes in key order.
    pub(super) fn start_scan(self) -> AccessTracker {
        AccessTracker { accounting: self, bytes_since_lookup: 0 }
    }

    /// Records a point read or write of a value of `bytes` bytes, which loads a whole leaf.
    pub(super) fn record_access(self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.start_scan().record_load(tree, key, bytes.saturating_mul(VALUES_PER_LEAF))
    }
}

/// Counts the bytes that a scan has loaded since its last extra lookup.
#[derive(Debug)]
pub(crate) struct AccessTracker {
    accounting: CacheAccounting,
    bytes_since_lookup: usize,
}

impl AccessTracker {
    /// Records that `bytes` bytes were loaded for `key`, and issues the lookups that are due.
    pub(super) fn record_load(&mut self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.bytes_since_lookup = self.bytes_since_lookup.saturating_add(bytes);
        for _ in 0..(self.bytes_since_lookup / self.accounting.bytes_per_extra_lookup).min(ACCESS_BATCH_SIZE)
        {
            tree.contains_key(key)?;
        }
        self.bytes_since_lookup %= self.accounting.bytes_per_extra_lookup;
        Ok(())
    }
}
