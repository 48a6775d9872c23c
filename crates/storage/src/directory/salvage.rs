//! Reads the entries of an engine directory that may be damaged, without changing it.
//!
//! If a copy of the directory opens and verifies without a loss, the result is exact. Otherwise the files are *scavenged*:
//! every row that still parses is a candidate, and the newest record of each key that matches its digest wins.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;

use bytes::Bytes;
use model::{DigestKey, Entry, Hlc, Key};

use crate::buffer::commit_log::salvage as log_salvage;
use crate::engine::disk::{DiskEngine, EngineKind, EngineOptions, EngineProfile, FoundRow, FoundRowVisitor};
use crate::engine::fjall::FjallEngine;
use crate::engine::read_retry::copy_readable_dir;
use crate::engine::sled::SledEngine;
use crate::engine::{EngineError, Space};
use crate::store::amendment::{self, Amendment};
use crate::store::{GcBounds, Store, StoredEntry, record};

const PAGE_BYTES: usize = 1 << 20;
const AMENDMENTS_PER_KEY_MAX: usize = 4;
const PAGE_ROWS: usize = 2_048;
const LISTED_KEYS_MAX: usize = 10_000;

type EntryVisitor<'a> = &'a mut dyn FnMut(&Key, &StoredEntry) -> io::Result<()>;

/// What the salvaged entries of a damaged store lack. Any other key may be missing or outdated too.
#[derive(Debug, Default)]
pub struct SalvageDamage {
    pub reason: String,
    /// The keys that the key index lists, but for which no value was found.
    pub missing: KeySample,
    /// The salvaged keys that the key index does not list. They may have been deleted.
    pub unindexed: KeySample,
}

/// A number of keys, and up to 10,000 of them.
#[derive(Debug, Default)]
pub struct KeySample {
    pub count: u64,
    pub keys: Vec<Key>,
}

impl KeySample {
    fn add(&mut self, key: Key) {
        self.count += 1;
        self.keys.extend((self.keys.len() < LISTED_KEYS_MAX).then_some(key));
    }
}

/// Passes each readable entry of the engine in `dir` to `visit`, once and in any order. The empty directory `scratch` needs
/// room for a copy of `dir`. Returns `None` if the store is intact.
///
/// # Errors
/// Returns an error if `dir` has no engine, if `scratch` is full, or if `visit` fails.
pub fn salvage(
    dir: &Path,
    scratch: &Path,
    digest_key: &DigestKey,
    visit: EntryVisitor<'_>,
) -> io::Result<Option<SalvageDamage>> {
    let kind = EngineKind::detect(dir).ok_or_else(|| io::Error::other("it contains no store"))?;
    let reason = match open_intact_copy(kind, dir, &scratch.join("engine"), digest_key) {
        Ok(store) => return visit_store(&store, visit).map(|()| None),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(error),
        Err(error) => {
            error.to_string().replace(&*scratch.join("engine").to_string_lossy(), &dir.to_string_lossy())
        }
    };
    let _ = std::fs::remove_dir_all(scratch.join("engine"));
    let scavenge = |visit: FoundRowVisitor<'_>| {
        match kind {
            EngineKind::Sled => SledEngine::scavenge(dir, visit)?,
            EngineKind::Fjall => FjallEngine::scavenge(dir, visit)?,
        }
        log_salvage::scavenge(dir, &scratch.join("log"), visit)
    };
    let mut selection = Selection { digest_key, keys: HashMap::new(), amendments: HashMap::new() };
    scavenge(&mut |row| {
        selection.collect_amendment(&row);
        Ok(())
    })?;
    scavenge(&mut |row| {
        selection.consider(&row);
        Ok(())
    })?;
    let mut damage = SalvageDamage { reason, ..SalvageDamage::default() };
    scavenge(&mut |row| selection.visit_if_newest(&row, &mut damage, visit).unwrap_or(Ok(())))?;
    damage.missing.keys.sort();
    damage.unindexed.keys.sort();
    Ok(Some(damage))
}

fn open_intact_copy(kind: EngineKind, dir: &Path, copy: &Path, digest_key: &DigestKey) -> io::Result<Store> {
    copy_readable_dir(dir, copy)?;
    // With this profile, damage is an error instead of a reason for another copy.
    let options = EngineOptions {
        cache_bytes: 64 << 20,
        allow_empty_replacement: false,
        profile: EngineProfile::Follower,
    };
    let opened = kind.open(copy, &options).map_err(|error| match error {
        EngineError::Io { kind, .. } => io::Error::new(kind, error),
        _ => io::Error::other(error),
    })?;
    let store = Store::open(opened.engine, digest_key.clone(), GcBounds::default(), &mut |_| {})
        .map_err(io::Error::other)?;
    if let Some(reason) = opened.loss_description.or_else(|| store.stop_reason()) {
        return Err(io::Error::other(reason));
    }
    visit_store(&store, &mut |_, _| Ok(()))?;
    Ok(store)
}

fn visit_store(store: &Store, visit: EntryVisitor<'_>) -> io::Result<()> {
    let mut after = None;
    loop {
        let mut page =
            store.read_range(after.as_ref(), 0, u64::MAX, PAGE_BYTES, PAGE_ROWS).map_err(io::Error::other)?;
        page.rows.iter().try_for_each(|(key, stored)| visit(key, stored))?;
        let Some((last_key, _)) = page.rows.pop() else { return Ok(()) };
        after = Some(last_key);
    }
}

/// The newest rows of one key.
#[derive(Default)]
struct Newest {
    /// The newest timestamp in the record, its order, and whether it has a value. The timestamp comes first, because the
    /// order of some rows is unknown.
    record: Option<(Hlc, u64, bool)>,
    removal_order: u64,
    /// The order of the index row, and whether it lists the key.
    index_row: (u64, bool),
}

/// Collects the amendments in one pass, chooses among the candidates in a second, and visits the chosen ones in a third.
struct Selection<'a> {
    digest_key: &'a DigestKey,
    /// The keys by their tokens, which take less memory.
    keys: HashMap<u64, Newest>,
    /// The newest amendments of each engine key, by their timestamps and rows. They can be verified only with their base.
    amendments: HashMap<Vec<u8>, BTreeSet<(Hlc, Bytes)>>,
}

impl Selection<'_> {
    fn collect_amendment(&mut self, row: &FoundRow<'_>) -> Option<()> {
        let engine_key = row.key.strip_prefix(amendment::ROW_PREFIX)?;
        let amendment = Amendment(Bytes::copy_from_slice(row.value?));
        let timestamp = record::newest_timestamp(amendment.record_prefix())?;
        let newest = self.amendments.entry(engine_key.to_vec()).or_default();
        newest.insert((timestamp, amendment.0));
        if newest.len() > AMENDMENTS_PER_KEY_MAX {
            newest.pop_first();
        }
        Some(())
    }

    /// Verifies the record in `row`, with its newest intact amendment.
    fn decode(&self, key: &Key, row: &FoundRow<'_>) -> Option<(u128, Entry)> {
        let stored = row.value?;
        let decode = |record: &[u8]| record::decode(key, record, self.digest_key).ok();
        let newest_first = self.amendments.get(row.key).into_iter().flatten().rev();
        newest_first
            .map(|(_, row)| Amendment(row.clone()))
            .filter(|amendment| amendment.applies_to(stored))
            .find_map(|amendment| decode(&amendment.apply(stored)))
            .or_else(|| decode(stored))
    }

    fn consider(&mut self, row: &FoundRow<'_>) -> Option<()> {
        let key = key_of(row)?;
        let decoded = self.decode(&key, row);
        let newest = self.keys.entry(key.token().0).or_default();
        match (row.space, row.value) {
            (Space::KeyIndex, value) => newest.index_row = newest.index_row.max((row.order, value.is_some())),
            (_, None) => newest.removal_order = newest.removal_order.max(row.order),
            (_, Some(_)) => {
                let (_, entry) = decoded?;
                newest.record =
                    newest.record.max(Some((entry.context().max_timestamp(), row.order, entry.is_live())));
            }
        }
        Some(())
    }

    fn visit_if_newest(
        &mut self,
        row: &FoundRow<'_>,
        damage: &mut SalvageDamage,
        visit: EntryVisitor<'_>,
    ) -> Option<io::Result<()>> {
        let key = key_of(row)?;
        let token = key.token().0;
        let &Newest { record, removal_order, index_row: (_, is_indexed) } = self.keys.get(&token)?;
        let Some((timestamp, order, true)) =
            record.filter(|(_, order, _)| *order >= removal_order || (*order == 0 && is_indexed))
        else {
            self.keys.remove(&token);
            is_indexed.then(|| damage.missing.add(key));
            return None;
        };
        if row.order != order {
            return None;
        }
        let (digest, entry) = self.decode(&key, row)?;
        (entry.context().max_timestamp() == timestamp).then(|| {
            self.keys.remove(&token);
            if !is_indexed {
                damage.unindexed.add(key.clone());
            }
            visit(&key, &StoredEntry { digest, entry })
        })
    }
}

fn key_of(row: &FoundRow<'_>) -> Option<Key> {
    let decode = |engine_key| record::decode_engine_key(engine_key).ok().map(|(_, key)| key);
    // The rows of a time index have a time before their engine key.
    let is_time_index_row = || row.key.get(size_of::<u64>()..).and_then(decode).is_some();
    match row.space {
        Space::Entries => decode(row.key),
        Space::KeyIndex if !is_time_index_row() => Key::new(row.key.to_vec()).ok(),
        _ => None,
    }
}
