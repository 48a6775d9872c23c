//! Limits the bytes under key prefixes.
//!
//! A *quota* is a reserved key: [`Key::QUOTA_PREFIX`] and the prefix. Its value is the limit in decimal, and its latest
//! sibling wins. Each member compares the limit with its own *usage*, the live data that the store's tally of the prefix
//! shows. The prefix's garbage has a separate limit, because no client can remove it. [`PrefixUsage`] defines both.
//! Members do not coordinate, so concurrent writes at several of them can exceed a quota together.

mod check;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use model::{Entry, Key, KeyError};
use parking_lot::{Mutex, RwLock};
use storage::{LIST_BYTES_MAX, ListingQuery, ListingRow, PrefixUsage, Seq, Store, StoreError, Tally};

pub use self::check::QuotaCheck;
pub(crate) use self::check::{QuotaReservation, QuotaTransaction, WriteKind};
use crate::coordinator::WriteLimits;

const PAGE_ROWS: usize = 256;
/// A load does this many steps of the recount itself, so that no write finds a small prefix uncounted.
const RECOUNT_STEPS_PER_LOAD: usize = 16;
/// A large quota allows this multiple of its limit as garbage.
const GARBAGE_LIMIT_FACTOR: u64 = 4;
/// A delete must always succeed, so each live byte reserves this much room for garbage. The markers that a delete leaves can
/// be larger than a tiny value.
const GARBAGE_PER_LIVE_BYTE: u64 = 2;

/// Returns the key that stores the quota of `prefix`.
///
/// # Errors
/// Returns an error if the prefix is too long.
pub fn quota_key(prefix: &[u8]) -> Result<Key, KeyError> {
    Key::new([Key::QUOTA_PREFIX, prefix].concat())
}

pub fn encode_limit(limit_bytes: u64) -> Bytes {
    limit_bytes.to_string().into()
}

/// Returns `None` if the quota was removed or is malformed.
pub fn decode_limit(entry: &Entry) -> Option<u64> {
    str::from_utf8(entry.winner()?.value()).ok()?.parse().ok()
}

/// The limit and the usage of one prefix.
#[derive(Debug)]
pub struct Quota {
    pub limit_bytes: u64,
    tally: Tally,
    /// These outlast a change of the limit.
    counters: Arc<QuotaCounters>,
    /// The position in the table.
    index: usize,
}

#[derive(Debug, Default)]
struct QuotaCounters {
    refused_writes: AtomicU64,
    /// The net growth that was admitted while the tally was incomplete.
    provisional_bytes: AtomicU64,
    /// The growth of the conditional writes that a majority is deciding.
    reserved_live_bytes: AtomicU64,
    reserved_garbage_bytes: AtomicU64,
}

impl Quota {
    pub fn prefix(&self) -> &[u8] {
        self.tally.prefix()
    }

    /// The result is too low unless [`Self::is_counted`].
    pub fn usage_at(&self, now_ms: u64) -> PrefixUsage {
        self.tally.usage_at(now_ms)
    }

    pub fn is_counted(&self) -> bool {
        self.tally.totals().is_complete
    }

    pub fn garbage_limit_bytes(&self, limits: &WriteLimits) -> u64 {
        self.limit_bytes.saturating_mul(GARBAGE_LIMIT_FACTOR).max(limits.garbage_limit_bytes_min)
    }

    /// Returns the most garbage beside which this much live data can still be deleted or expire within the garbage limit.
    pub fn garbage_room_bytes(&self, live_bytes: u64, limits: &WriteLimits) -> u64 {
        self.garbage_limit_bytes(limits)
            - live_bytes.min(self.limit_bytes).saturating_mul(GARBAGE_PER_LIVE_BYTE)
    }

    pub fn refused_writes(&self) -> u64 {
        self.counters.refused_writes.load(Ordering::Relaxed)
    }
}

/// All quotas of a store at one time.
#[derive(Debug, Default)]
pub struct QuotaTable {
    quotas: BTreeMap<Box<[u8]>, Quota>,
    /// The table includes the changes to quotas up to this one. `None` before the first load.
    version: Option<Seq>,
}

impl QuotaTable {
    /// Returns the quotas in the order of their prefixes.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Quota> {
        self.quotas.values()
    }

    pub fn get(&self, prefix: &[u8]) -> Option<&Quota> {
        self.quotas.get(prefix)
    }

    fn uncounted(&self) -> impl Iterator<Item = &Tally> + Clone {
        self.quotas.values().map(|quota| &quota.tally).filter(|tally| !tally.totals().is_complete)
    }

    fn load(store: &Store, version: Seq, previous: &Self) -> Result<Self, StoreError> {
        let mut query = ListingQuery {
            prefix: Key::QUOTA_PREFIX.to_vec(),
            include_entries: true,
            list_reserved_keys: true,
            ..ListingQuery::default()
        };
        let mut quotas = BTreeMap::new();
        loop {
            let page = store.list(&query, PAGE_ROWS, LIST_BYTES_MAX)?;
            for row in &page.rows {
                let ListingRow::Key(key, Some(entry)) = row else { continue };
                let Some(prefix) = key.as_bytes().strip_prefix(Key::QUOTA_PREFIX) else { continue };
                let Some(limit_bytes) = decode_limit(entry) else { continue };
                let (tally, counters) = match previous.get(prefix) {
                    Some(known) => (known.tally.clone(), Arc::clone(&known.counters)),
                    None => (store.track(prefix), Arc::default()),
                };
                quotas.insert(prefix.into(), Quota { limit_bytes, tally, counters, index: quotas.len() });
            }
            let Some(next) = page.next else { return Ok(Self { quotas, version: Some(version) }) };
            query.start = Some(next.as_bytes().to_vec());
        }
    }
}

/// Keeps the quotas of one store in memory. Every method must be given that store.
#[derive(Debug)]
pub struct Quotas {
    /// The tally of the keys that store quotas. Only its last change is used, so it is never recounted.
    changes: Tally,
    table: RwLock<Arc<QuotaTable>>,
    /// Only one thread reads the quotas from the store. Status reports do not wait for it.
    load_lock: Mutex<()>,
}

impl Quotas {
    pub fn new(store: &Store) -> Self {
        Self { changes: store.track(Key::QUOTA_PREFIX), table: RwLock::default(), load_lock: Mutex::new(()) }
    }

    /// Returns the table as it was last loaded, without blocking on the disk.
    pub fn last_loaded(&self) -> Arc<QuotaTable> {
        Arc::clone(&self.table.read())
    }

    /// Returns a table with every quota that the store has now, however it got there. This reads the store only if a quota has
    /// changed. The caller must not hold the store's write lock.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn current(&self, store: &Store) -> Result<Arc<QuotaTable>, StoreError> {
        let table = self.last_loaded();
        if self.is_current(&table) { Ok(table) } else { self.reload(store) }
    }

    fn is_current(&self, table: &QuotaTable) -> bool {
        table.version == Some(self.changes.totals().last_change)
    }

    fn reload(&self, store: &Store) -> Result<Arc<QuotaTable>, StoreError> {
        let _guard = self.load_lock.lock();
        let previous = self.last_loaded();
        if self.is_current(&previous) {
            return Ok(previous);
        }
        let table = Arc::new(QuotaTable::load(store, self.changes.totals().last_change, &previous)?);
        for tally in table.uncounted().cycle().take(RECOUNT_STEPS_PER_LOAD) {
            store.recount(tally)?;
        }
        *self.table.write() = Arc::clone(&table);
        Ok(table)
    }

    /// Returns whether [`Self::step`] has anything to do, without blocking on the disk.
    pub fn has_work(&self) -> bool {
        let table = self.last_loaded();
        !self.is_current(&table) || table.uncounted().next().is_some()
    }

    /// Loads any changes, and does one step of each recount, so that a small prefix does not wait for a large one.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn step(&self, store: &Store) -> Result<(), StoreError> {
        self.current(store)?.uncounted().try_for_each(|tally| store.recount(tally).map(drop))
    }
}
