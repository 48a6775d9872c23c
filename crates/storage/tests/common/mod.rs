//! Helpers that the storage tests share.

pub mod slow_engine;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use merkle::RangeDigest;
use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, Ttl, WriterId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{
    Engine, EngineKind, EngineOptions, EntryCounts, GcBounds, LIST_BYTES_MAX, ListingQuery, ListingRow,
    Store, StoreError,
};

pub const DIGEST_KEY: DigestKey = DigestKey([7; 32]);

/// The expected contents of a store.
pub type EntryMap = BTreeMap<Key, Entry>;

/// Returns bytes that fjall cannot compress, and in which repetition cannot hide a misplaced chunk.
pub fn random_bytes(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill(&mut bytes[..]);
    bytes
}

pub fn key(text: impl AsRef<[u8]>) -> Key {
    Key::new(text.as_ref().to_vec()).unwrap()
}

pub fn open_store(engine: Arc<dyn Engine>) -> Store {
    let store = Store::open(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
    store.allow_amendments();
    store
}

/// Opens a store in recovery mode, accepting any data loss.
pub fn open_store_with_recovery(engine: Arc<dyn Engine>) -> Store {
    Store::open_with_recovery(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}, &mut |_| Ok(())).unwrap()
}

/// Generates one test per disk engine for each listed function, which takes an `EngineKind`.
macro_rules! on_each_engine {
    ($($(#[$attr:meta])* $case:ident),* $(,)?) => {
        mod on_sled {
            $(#[test] $(#[$attr])* fn $case() { super::$case(storage::EngineKind::Sled) })*
        }
        mod on_fjall {
            $(#[test] $(#[$attr])* fn $case() { super::$case(storage::EngineKind::Fjall) })*
        }
    };
}
pub(crate) use on_each_engine;

/// Opens the engine in `dir` and asserts that it reports no data loss.
pub fn open_engine(kind: EngineKind, dir: &Path) -> Arc<dyn Engine> {
    let opened = kind.open(dir, &EngineOptions::default()).unwrap();
    assert_eq!(opened.loss_description, None);
    opened.engine
}

/// Returns the relative path and the length of every file under `dir`, recursively.
pub fn list_files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap()) {
        let name = PathBuf::from(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => files.extend(
                self::list_files(&entry.path()).into_iter().map(|(file, len)| (name.join(file), len)),
            ),
            // An open engine may remove a file while the directory is being listed.
            false => files.extend(entry.metadata().ok().map(|metadata| (name, metadata.len()))),
        }
    }
    files.sort();
    files
}

/// Returns the relative path and the length of the largest file under `dir`.
pub fn largest_file(dir: &Path) -> (PathBuf, u64) {
    list_files(dir).into_iter().max_by_key(|(_, len)| *len).unwrap()
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let to = to.join(file.file_name());
        if file.file_type().unwrap().is_dir() {
            copy_dir(&file.path(), &to);
        } else {
            fs::copy(file.path(), to).unwrap();
        }
    }
}

pub fn dot(time: u64, writer: u64) -> Dot {
    Dot { hlc: Hlc::new(time, 0), writer: WriterId(writer) }
}

/// Returns `entry` after a client write that replaces all of its siblings. A `value` of `None` is a delete.
pub fn with_write(mut entry: Entry, dot: Dot, value: Option<&[u8]>) -> Entry {
    let sibling =
        value.map(|v| Sibling::new(dot, v.to_vec().into(), Some("text/plain".into()), Expiry::NEVER));
    let context = entry.context().clone();
    entry.write(&context, dot, sibling);
    entry
}

/// Returns `entry` after a TTL update of all its siblings.
pub fn with_ttl_update(mut entry: Entry, dot: Dot) -> Entry {
    let ttl = Ttl { updated: dot.hlc, expiry: Expiry::at(Hlc::new(dot.hlc.millis() + (1 << 30), 0)) };
    entry.set_ttls(&vec![ttl; entry.siblings().len()]);
    entry.record_write(dot, Expiry::NEVER);
    entry
}

pub fn update_ttl(store: &Store, key: &Key, dot: Dot) -> storage::UpdateOutcome {
    store.update(key, |entry| Ok::<_, ()>(Some(with_ttl_update(entry, dot)))).unwrap()
}

/// Returns an entry with a single sibling, like one that another replica would send.
pub fn single_value(dot: Dot, value: &[u8]) -> Entry {
    let mut entry = Entry::default();
    let sibling = Sibling::new(dot, value.to_vec().into(), None, Expiry::NEVER);
    entry.write(&Context::default(), dot, Some(sibling));
    entry
}

/// Writes a value that replaces the key's current siblings.
pub fn put(store: &Store, key: &Key, dot: Dot, value: &[u8]) -> storage::UpdateOutcome {
    store.update(key, |entry| Ok::<_, ()>(Some(with_write(entry, dot, Some(value))))).unwrap()
}

pub fn delete(store: &Store, key: &Key, dot: Dot) -> storage::UpdateOutcome {
    store.update(key, |entry| Ok::<_, ()>(Some(with_write(entry, dot, None)))).unwrap()
}

/// Returns the expected Merkle root of a store that contains these entries.
pub fn root_of<'a>(entries: impl IntoIterator<Item = (&'a Key, &'a Entry)>) -> RangeDigest {
    entries.into_iter().fold(RangeDigest::ZERO, |sum, (key, entry)| {
        sum.add(RangeDigest::from_entry(entry.digest(key, &DIGEST_KEY)))
    })
}

pub fn counts_of(entries: &EntryMap) -> EntryCounts {
    let keys = entries.values().filter(|entry| !entry.siblings().is_empty()).count() as u64;
    EntryCounts { keys, tombstones: entries.len() as u64 - keys }
}

pub fn live_entries(entries: &EntryMap) -> impl Iterator<Item = (&Key, &Entry)> {
    entries.iter().filter(|(_, entry)| !entry.siblings().is_empty())
}

/// A page of keys and their entries, and the first key of the next page.
pub type EntryPage = (Vec<(Key, Entry)>, Option<Key>);

/// Lists one page of the live keys that have `prefix`, with their entries, beginning at `start`.
pub fn list_page(
    store: &Store,
    prefix: &[u8],
    start: Option<&[u8]>,
    limit: usize,
) -> Result<EntryPage, StoreError> {
    let start = start.map(<[u8]>::to_vec);
    let query =
        ListingQuery { prefix: prefix.to_vec(), start, include_entries: true, ..ListingQuery::default() };
    let page = store.list(&query, limit, LIST_BYTES_MAX)?;
    let keys = page.rows.into_iter().map(|row| match row {
        ListingRow::Key(key, entry) => (key, entry.unwrap()),
        ListingRow::CommonPrefix(common_prefix) => panic!("unexpected common prefix {common_prefix}"),
    });
    Ok((keys.collect(), page.next))
}

/// Lists all live keys that have `prefix`, in pages of `limit` keys.
pub fn list_all(store: &Store, prefix: &[u8], limit: usize) -> Vec<(Key, Entry)> {
    let mut all = Vec::new();
    let mut start: Option<Key> = None;
    loop {
        let (keys, next) = list_page(store, prefix, start.as_ref().map(Key::as_bytes), limit).unwrap();
        assert!(keys.len() <= limit);
        all.extend(keys);
        match next {
            Some(next) => start = Some(next),
            None => return all,
        }
    }
}

/// Asserts that the store's root, counts, listing and point reads all match `expected`.
pub fn assert_contents(store: &Store, expected: &EntryMap) {
    assert_eq!(store.root(), root_of(expected));
    assert_eq!(store.counts(), counts_of(expected));
    let conflicts = expected.iter().filter(|(key, entry)| entry.siblings().len() > 1 && !key.is_reserved());
    assert_eq!(store.conflict_count(), conflicts.count() as u64);
    let listed = list_all(store, b"", 64);
    assert!(listed.iter().map(|(k, e)| (k, e)).eq(live_entries(expected)), "listing differs");
    for (key, entry) in expected {
        assert_eq!(store.get(key).unwrap().as_ref(), Some(entry), "{key}");
    }
    assert_eq!(store.stop_reason(), None);
}
