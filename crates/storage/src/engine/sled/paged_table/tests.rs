use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sled::Event;

use super::*;
use crate::engine::disk::EngineOptions;
use crate::engine::sled::SledEngine;
use crate::engine::{Batch, Engine, ValuePart};

const SPACE: Space = Space::Entries;
type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
type Writes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

fn open(dir: &Path) -> SledEngine {
    SledEngine::open(&dir.join("engine"), &EngineOptions::default()).unwrap().engine
}

fn key(number: u32) -> Vec<u8> {
    // Some keys are prefixes of others.
    format!("{:03}{}", number / 2, "\0".repeat(number as usize % 2)).into_bytes()
}

/// Returns writes to a run of keys, of which either few or most are removals.
fn random_writes(rng: &mut StdRng) -> Writes {
    let (first, removal_share) = (rng.random_range(0..120), if rng.random() { 0.1 } else { 0.9 });
    let numbers = first..first + rng.random_range(1..50);
    let write = |number| {
        let len = if rng.random_bool(0.03) { 2_000 } else { rng.random_range(0..200) };
        (key(number), (!rng.random_bool(removal_share)).then(|| vec![rng.random(); len]))
    };
    numbers.map(write).collect()
}

fn apply(engine: &SledEngine, writes: &Writes) {
    let mut batch = Batch::new();
    for (key, value) in writes {
        match value {
            Some(value) => batch.put(SPACE, &key[..], value.clone()),
            None => batch.remove(SPACE, &key[..]),
        };
    }
    engine.apply(&batch).unwrap();
}

fn apply_to_model(rows: &mut Rows, (key, value): (&Vec<u8>, &Option<Vec<u8>>)) {
    match value {
        Some(value) => rows.insert(key.clone(), value.clone()),
        None => rows.remove(key),
    };
}

/// Reads all rows, and checks that scans in both directions return each key once and in order.
fn scan(engine: &SledEngine) -> (Rows, Vec<Vec<u8>>) {
    let (mut rows, mut reverse_keys) = (Vec::new(), Vec::new());
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    engine.range(SPACE, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit).unwrap();
    let mut visit = |key: &[u8]| {
        reverse_keys.push(key.to_vec());
        ControlFlow::Continue(())
    };
    engine.range_keys_rev(SPACE, Bound::Unbounded, Bound::Unbounded, &mut visit).unwrap();
    assert!(rows.is_sorted_by(|a, b| a.0 < b.0) && reverse_keys.is_sorted_by(|a, b| a > b));
    (rows.into_iter().collect(), reverse_keys)
}

fn assert_rows(engine: &SledEngine, expected: &Rows) {
    let (rows, reverse_keys) = scan(engine);
    assert_eq!(Vec::from_iter(rows.keys()), Vec::from_iter(expected.keys()));
    assert!(rows == *expected && reverse_keys.iter().eq(expected.keys().rev()));
    for key in (0..170).map(key) {
        assert_eq!(engine.get(SPACE, &key).unwrap().as_deref(), expected.get(&key).map(Vec::as_slice));
    }
}

/// Each round undoes a random suffix of a batch's sled writes, as a crash does. Later rounds then run on the
/// shadowed rows that this leaves.
#[test]
fn crash_in_a_split_or_join_leaves_a_prefix_of_the_writes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (engine, mut rng, mut expected) = (open(temp_dir.path()), StdRng::seed_from_u64(1), Rows::new());
    let tree = engine.table(SPACE).tree();
    for _ in 0..1_000 {
        let mut surviving: BTreeMap<IVec, IVec> = tree.iter().map(Result::unwrap).collect();
        let (writes, subscriber) = (random_writes(&mut rng), tree.watch_prefix([]));
        apply(&engine, &writes);
        // The subscriber blocks, so this row marks the end of the events.
        tree.insert("end", "").unwrap();
        let events: Vec<_> = subscriber.take_while(|event| *event.key() != "end").collect();
        let surviving_count = rng.random_range(0..=events.len() * 2).min(events.len());
        let is_complete = surviving_count == events.len();
        for event in events.into_iter().take(surviving_count) {
            match event {
                Event::Insert { key, value } => surviving.insert(key, value),
                Event::Remove { key } => surviving.remove(&key),
            };
        }
        tree.clear().unwrap();
        surviving.into_iter().for_each(|(key, page)| drop(tree.insert(key, page).unwrap()));

        let (actual, _) = scan(&engine);
        for write in &writes {
            if is_complete || expected != actual {
                apply_to_model(&mut expected, write);
            }
        }
        assert_rows(&engine, &expected);
    }
}

#[test]
fn pages_fill_up_and_are_joined_again() {
    let temp_dir = tempfile::tempdir().unwrap();
    let engine = open(temp_dir.path());
    let page_count = || engine.table(SPACE).tree().len();
    apply(&engine, &(0..1_000).map(|number| (key(number), Some(vec![1; 100]))).collect());
    assert!((100..=125).contains(&page_count()), "{} pages", page_count());
    for number in (0..1_000).filter(|number| number % 10 != 0) {
        apply(&engine, &[(key(number), None)].into());
    }
    assert!(page_count() <= 60, "{} pages", page_count());
    apply(&engine, &(0..1_000).map(|number| (key(number), None)).collect());
    assert_eq!(page_count(), 1);
}

#[test]
fn readers_see_unchanged_rows_during_splits_and_joins() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (engine, is_done) = (open(temp_dir.path()), AtomicBool::new(false));
    let stable: Writes = (0..170).step_by(7).map(|number| (key(number), Some(vec![7]))).collect();
    apply(&engine, &stable);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _stop = test_support::set_on_drop::SetOnDrop(&is_done);
            let mut rng = StdRng::seed_from_u64(2);
            for _ in 0..3_000 {
                let mut writes = random_writes(&mut rng);
                writes.retain(|key, _| !stable.contains_key(key));
                apply(&engine, &writes);
            }
        });
        while !is_done.load(Ordering::Relaxed) {
            let (rows, reverse_keys) = scan(&engine);
            for key in stable.keys() {
                assert!(rows.contains_key(key) && reverse_keys.contains(key));
                assert!(engine.get(SPACE, key).unwrap().is_some());
            }
        }
    });
}

#[test]
fn table_stays_usable_if_sled_loses_pages() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (engine, mut rng) = (open(temp_dir.path()), StdRng::seed_from_u64(3));
    let tree = engine.table(SPACE).tree();
    for _ in 0..200 {
        apply(&engine, &random_writes(&mut rng));
        let lost_page = tree.iter().keys().nth(rng.random_range(0..tree.len())).unwrap().unwrap();
        tree.remove(lost_page).unwrap();
        let ((mut expected, _), writes) = (scan(&engine), random_writes(&mut rng));
        apply(&engine, &writes);
        writes.iter().for_each(|write| apply_to_model(&mut expected, write));
        assert_rows(&engine, &expected);
    }
}

#[test]
fn keys_may_contain_long_runs_of_the_highest_byte() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (engine, mut expected) = (open(temp_dir.path()), Rows::new());
    for number in 0..3_000_u64 {
        let key = [&[(number % 40) as u8][..], &(u64::MAX - number).to_be_bytes()].concat();
        apply(&engine, &[(key.clone(), Some(vec![1; 300]))].into());
        expected.insert(key, vec![1; 300]);
    }
    assert_rows(&engine, &expected);
}

#[test]
fn database_that_predates_pages_keeps_its_layout() {
    let temp_dir = tempfile::tempdir().unwrap();
    let engine = open(temp_dir.path());
    let db = engine.log.db.clone();
    db.drop_tree("entries.pages").unwrap();
    db.drop_tree("entries").unwrap();
    db.open_tree("entries").unwrap().insert(key(1), b"\0old").unwrap();
    engine.flush().unwrap();
    drop((db, engine));

    let (engine, mut rng) = (open(temp_dir.path()), StdRng::seed_from_u64(4));
    let mut expected = Rows::from([(key(1), b"old".to_vec())]);
    for _ in 0..50 {
        assert_rows(&engine, &expected);
        let writes = random_writes(&mut rng);
        apply(&engine, &writes);
        writes.iter().for_each(|write| apply_to_model(&mut expected, write));
    }
    assert_eq!(engine.table(SPACE).tree().len(), expected.len());
}

impl SledEngine {
    /// Flips a bit in the page that holds `row_key`, and returns the damaged page.
    pub(crate) fn damage_page(&self, space: Space, row_key: &[u8]) -> Bytes {
        let tree = self.table(space).tree();
        let (page_key, mut page) = tree.get_gt(page_key(Some(row_key))).unwrap().unwrap();
        page[9] ^= 1;
        tree.insert(page_key, page.clone()).unwrap();
        Bytes::from_owner(page)
    }

    pub(crate) fn overwrite_last_page(&self, space: Space, contents: &str) {
        self.table(space).tree().insert(page_key(None), contents).unwrap();
    }
}
