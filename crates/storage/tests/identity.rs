//! A store that is opened with the digest key of another cluster is left as it is.

use std::sync::Arc;

use model::DigestKey;
use storage::{Engine, Loss, Marks, MemoryEngine, Space, Store};

use crate::common::*;

fn filled(keys: u64) -> (Arc<MemoryEngine>, Store, Map) {
    let engine = Arc::new(MemoryEngine::with_gaps());
    let store = open(engine.clone());
    let keys = (0..keys).map(|n| key(format!("k{n}")));
    let map = keys.map(|key| (key.clone(), put(&store, &key, dot(1, 1), b"v").entry)).collect();
    store.flush().unwrap();
    (engine, store, map)
}

#[test]
fn no_record_is_removed_for_a_wrong_digest_key() {
    for (keys, stops_cleanly, has_note) in
        [(1, true, true), (1, false, false), (50, true, false), (50, false, true)]
    {
        let (engine, store, map) = filled(keys);
        if stops_cleanly {
            store.note_clean_stop().unwrap();
        }
        if !has_note {
            // Earlier versions did not write it.
            engine.damage(Space::Notes, b"identity", None);
        }
        let mut never = |loss: Loss<'_>| panic!("{loss:?}");
        let wrong = Store::open_healing(
            engine.clone(),
            DigestKey([8; 32]),
            Marks::default(),
            &mut |_| {},
            &mut never,
        );
        let wrong = wrong.unwrap();
        assert!(wrong.opened().wrong_identity && wrong.failure().is_some());
        assert_eq!(engine.unflushed(), 0);
        assert_holds(&open(engine), &map);
    }
}

#[test]
fn with_the_right_key_damaged_digests_are_removed_unless_nearly_all_of_many_fail() {
    for (keys, damaged, refused) in [(1, 1, false), (50, 40, false), (50, 48, true)] {
        let (engine, _, map) = filled(keys);
        for key in map.keys().take(damaged) {
            let at = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
            let mut record = engine.get(Space::Entries, &at).unwrap().unwrap().to_vec();
            record[0] ^= 1;
            engine.damage(Space::Entries, &at, Some(record.into()));
        }
        let store = open_healing(engine);
        let taken_out = if refused { 0 } else { damaged as u64 };
        assert_eq!((store.opened().wrong_identity, store.opened().taken_out), (refused, taken_out));
    }
}
