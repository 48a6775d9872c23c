//! Shared fixtures for the benchmarks: keys, entries, engines, diverged replica pairs, and a driver that runs
//! both sides of a diff search. All fixtures are deterministic.
#![allow(clippy::unwrap_used, reason = "a benchmark should panic if its setup fails")]

mod engines;
mod lazy;
mod options;
mod pair;
mod search;
mod sorted_pair;
mod store_pair;

use bytes::Bytes;
use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};

pub use engines::{EngineUnderTest, TempEngine};
pub use lazy::LazyPair;
pub use options::{NameFilter, number_in};
pub use pair::{KeyDifference, ReplicaPair};
pub use search::{SearchCost, search};
pub use sorted_pair::{SortedPair, SortedReplica};
pub use store_pair::{StorePair, fill, open_store, overwrite};

/// The same allocator as in the `mangrove` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The digest key of every store in the benchmarks.
pub const DIGEST_KEY: DigestKey = DigestKey([7; 32]);

/// Returns a 16-byte key. Keys sort by `number`, while their tokens are uniformly distributed.
pub fn key(number: u64) -> Key {
    Key::new([number.to_be_bytes(), (!number).to_be_bytes()].concat()).unwrap()
}

/// Returns the key under which an engine stores a record: the token, followed by the key.
pub fn engine_key(key: &Key) -> Vec<u8> {
    [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat()
}

/// Returns a value of the given length.
pub fn value(bytes: usize) -> Bytes {
    (0..bytes).map(|index| (index % 251) as u8).collect()
}

/// Returns the dot of a write by `writer` at time `millis`.
pub fn dot(millis: u64, writer: u64) -> Dot {
    Dot { hlc: Hlc::new(millis, 0), writer: WriterId(writer) }
}

/// Returns an entry with a single value, as created by the first write to a key.
pub fn entry(dot: Dot, value: Bytes) -> Entry {
    apply_write(Entry::default(), &Context::default(), dot, value)
}

/// Applies a client write that replaces the siblings covered by `context`.
pub fn apply_write(mut stored_entry: Entry, context: &Context, dot: Dot, value: Bytes) -> Entry {
    stored_entry.write(context, dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
    stored_entry
}

/// Applies a client write that replaces all siblings.
pub fn apply_overwrite(stored_entry: Entry, dot: Dot, value: Bytes) -> Entry {
    let context = stored_entry.context().clone();
    apply_write(stored_entry, &context, dot, value)
}
