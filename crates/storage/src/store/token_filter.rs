//! The *token filter* is a Bloom filter of the tokens of all records. It spares the engine most lookups of absent keys,
//! which every insert and every repair of a missing key needs, and for which sled would read from its file.
//!
//! A token is added before its record is written, and is never removed. Once the filter is full, writes *rebuild* it from the
//! engine, a few records at a time. A full filter is still correct, but rules out fewer keys.

use std::ops::{Bound, ControlFlow};

use parking_lot::RwLock;

use super::{Store, StoreError, StoreState, record};
use crate::engine::{Space, ValuePart};

/// A filter is full at this many tokens per word. It then lets 4% of the absent keys pass.
const TOKENS_PER_WORD: u64 = 8;
const WORDS_MIN: u64 = 8;
/// A rebuild advances once per this many new records, because a range read is expensive to start.
const INSERTS_PER_STEP: usize = 32;
/// A step reads this many records for each new one, so that it overtakes a load.
const RECORDS_PER_INSERT: usize = 8;
const RECORDS_PER_STEP_MAX: usize = 1_024;
/// The limit on an announced number of records, which comes from another node.
const EXPECTED_RECORDS_MAX: u64 = 1 << 24;

/// A blocked Bloom filter. A token is a hash, so its high bits select a word, and its low bits select three bits of that.
pub(super) struct BloomFilter {
    words: Vec<u64>,
    token_count: u64,
}

impl BloomFilter {
    /// Creates a filter that `record_count` tokens fill halfway.
    pub fn for_records(record_count: u64) -> Self {
        let word_count = (record_count / (TOKENS_PER_WORD / 2)).max(WORDS_MIN);
        Self { words: vec![0; word_count as usize], token_count: 0 }
    }

    fn locate(&self, token: u64) -> (usize, u64) {
        let index = (u128::from(token) * self.words.len() as u128) >> 64;
        (index as usize, 1 << (token & 63) | 1 << (token >> 6 & 63) | 1 << (token >> 12 & 63))
    }

    pub fn add(&mut self, token: u64) {
        let (index, bits) = self.locate(token);
        if let Some(word) = self.words.get_mut(index) {
            *word |= bits;
        }
        self.token_count += 1;
    }

    fn may_contain(&self, token: u64) -> bool {
        let (index, bits) = self.locate(token);
        self.words.get(index).is_none_or(|word| word & bits == bits)
    }

    fn capacity(&self) -> u64 {
        self.words.len() as u64 * TOKENS_PER_WORD
    }
}

/// The filter changes only under the store's write lock, and has its own lock so that readers do not wait for the disk.
pub(super) struct TokenFilter(RwLock<FilterState>);

struct FilterState {
    current: BloomFilter,
    rebuild: Option<Rebuild>,
}

struct Rebuild {
    /// The next filter, which has all tokens below `cursor`.
    filter: BloomFilter,
    cursor: u64,
    inserts_since_step: usize,
}

impl Rebuild {
    fn for_records(record_count: u64) -> Self {
        Self { filter: BloomFilter::for_records(record_count), cursor: 0, inserts_since_step: 0 }
    }
}

impl TokenFilter {
    pub fn new(current: BloomFilter) -> Self {
        Self(RwLock::new(FilterState { current, rebuild: None }))
    }

    pub fn add(&self, tokens: impl Iterator<Item = u64>) {
        let mut tokens = tokens.peekable();
        if tokens.peek().is_none() {
            return;
        }
        let FilterState { current, rebuild } = &mut *self.0.write();
        for token in tokens {
            current.add(token);
            let Some(rebuild) = rebuild else { continue };
            rebuild.inserts_since_step += 1;
            if token < rebuild.cursor {
                rebuild.filter.add(token);
            }
        }
    }
}

impl Store {
    /// Returns true only if the engine has no record under this key.
    pub(super) fn is_known_absent(&self, engine_key: &[u8]) -> bool {
        record::split_engine_key(engine_key).is_some_and(|(token, _)| !self.token_filter.0.read().current.may_contain(token))
            // A store that has stopped while it opened may have records that its scan could not read.
            && self.ensure_not_stopped().is_ok()
    }

    /// Starts or continues a rebuild, if one is due.
    pub(super) fn rebuild_filter_after_txn(&self, state: &mut StoreState) -> Result<(), StoreError> {
        let filter = self.token_filter.0.read();
        let is_due = match &filter.rebuild {
            Some(rebuild) => rebuild.inserts_since_step >= INSERTS_PER_STEP,
            None => filter.current.token_count > filter.current.capacity(),
        };
        drop(filter);
        if is_due { self.rebuild_filter_step(state, 0) } else { Ok(()) }
    }

    /// Makes room for a load. In a nearly empty store, this first step of a rebuild is also the last.
    pub(super) fn grow_filter_for(
        &self,
        state: &mut StoreState,
        record_count: u64,
    ) -> Result<(), StoreError> {
        let record_count = record_count.min(EXPECTED_RECORDS_MAX);
        let is_too_small = self.token_filter.0.read().current.capacity() < record_count;
        if is_too_small { self.rebuild_filter_step(state, record_count) } else { Ok(()) }
    }

    fn rebuild_filter_step(&self, state: &mut StoreState, records_min: u64) -> Result<(), StoreError> {
        let record_count =
            records_min.max(state.tree.root().count + state.stats.tombstone_stats.awaiting_purge);
        // A load may have outgrown the next filter, too.
        let rebuild = self
            .token_filter
            .0
            .write()
            .rebuild
            .take()
            .filter(|rebuild| rebuild.filter.capacity() > record_count);
        let Rebuild { mut filter, cursor, inserts_since_step } =
            rebuild.unwrap_or_else(|| Rebuild::for_records(record_count));
        let limit = (inserts_since_step.max(INSERTS_PER_STEP) * RECORDS_PER_INSERT).min(RECORDS_PER_STEP_MAX);
        let (from, mut scanned_count, mut next_cursor) = (record::token_lower_bound(cursor), 0, None);
        let mut visit = |engine_key: &[u8], _: &[u8]| {
            let token = record::split_engine_key(engine_key).map_or(cursor, |(token, _)| token);
            scanned_count += 1;
            if scanned_count > limit && token > cursor {
                next_cursor = Some(token);
                return ControlFlow::Break(());
            }
            filter.add(token);
            ControlFlow::Continue(())
        };
        let result = self.engine.range(
            Space::Entries,
            Bound::Included(&from),
            Bound::Unbounded,
            ValuePart::Prefix(0),
            &mut visit,
        );
        result.map_err(|error| self.stop_for_read_error("entries cannot be read", &error))?;
        match next_cursor {
            Some(cursor) => {
                self.token_filter.0.write().rebuild = Some(Rebuild { filter, cursor, inserts_since_step: 0 })
            }
            None => self.token_filter.0.write().current = filter,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::engine::memory::MemoryEngine;
    use crate::store::GcBounds;

    fn open(engine: &Arc<MemoryEngine>) -> Store {
        let gc_bounds = GcBounds { watermark: Hlc::new(2, 0), ..GcBounds::default() };
        Store::open(engine.clone(), DigestKey([7; 32]), gc_bounds, &mut |_| {}).unwrap()
    }

    fn key(number: u32) -> Key {
        Key::new(number.to_string()).unwrap()
    }

    /// Every third entry is a tombstone below the watermark, which has a record but is not in the tree.
    fn rows(numbers: std::ops::Range<u32>) -> Vec<(Key, Entry)> {
        let to_row = |number: u32| {
            let (mut entry, dot) = (Entry::default(), Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) });
            let sibling = Sibling::new(dot, "v".into(), None, Expiry::NEVER);
            entry.write(&Context::default(), dot, (!number.is_multiple_of(3)).then_some(sibling));
            (key(number), entry)
        };
        numbers.map(to_row).collect()
    }

    fn is_ruled_out(store: &Store, number: u32) -> bool {
        store.is_known_absent(&record::engine_key(key(number).token().0, key(number).as_bytes()))
    }

    fn assert_rules_out_most_absent_keys(store: &Store) {
        let count = (1 << 30..).take(1_000).filter(|number| is_ruled_out(store, *number)).count();
        assert!(count > 850, "{count}");
    }

    #[test]
    fn never_hides_a_record() {
        for seed in 0..8 {
            let (engine, mut rng) = (Arc::new(MemoryEngine::new()), StdRng::seed_from_u64(seed));
            let (mut store, mut stored) = (open(&engine), BTreeSet::new());
            for _ in 0..150 {
                let (first, action) = (rng.random_range(0..6_000), rng.random_range(0..40));
                let numbers = first..first + if action == 0 { 300 } else { rng.random_range(1..60) };
                store.load(&rows(numbers.clone())).unwrap();
                stored.extend(numbers.clone());
                match action {
                    1 => store = open(&engine),
                    2 => store.set_expected_entries(rng.random_range(0..6_000)),
                    3..12 => {
                        store.update_many(&rows(numbers.clone()), |_, _| Entry::default()).unwrap();
                        stored.retain(|number| !numbers.contains(number));
                    }
                    _ => {}
                }
                assert!(!stored.iter().any(|number| is_ruled_out(&store, *number)), "seed {seed}");
            }
        }
    }

    #[test]
    fn stays_effective_and_small_while_keys_come_and_go() {
        let store = open(&Arc::new(MemoryEngine::new()));
        for first in (1_000..20_000).step_by(10) {
            store.merge(&rows(first..first + 10)).unwrap();
            store.update_many(&rows(first - 1_000..first - 990), |_, _| Entry::default()).unwrap();
        }
        assert_rules_out_most_absent_keys(&store);
        assert!(store.token_filter.0.read().current.capacity() < 2_100);
    }

    #[test]
    fn is_effective_after_a_load_and_after_a_restart() {
        for expected_count in [0, 5_000] {
            let engine = Arc::new(MemoryEngine::new());
            let store = open(&engine);
            store.set_expected_entries(expected_count);
            store.load(&rows(0..5_000)).unwrap();
            assert_rules_out_most_absent_keys(&store);
            assert_rules_out_most_absent_keys(&open(&engine));
        }
    }

    #[test]
    fn unreadable_record_is_not_taken_for_absent() {
        let engine = Arc::new(MemoryEngine::new());
        let store = open(&engine);
        store.merge(&rows(1..2)).unwrap();
        engine.fail_reads();
        assert_eq!(store.get(&key(2)).unwrap(), None);
        assert!(open(&engine).get(&key(1)).is_err());
    }
}
