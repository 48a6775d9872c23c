//! What lies on a node's disk, held to the bytes that were promised: see `tests/frozen`. Folders of a whole node of an earlier
//! version are opened by `tests/frozen.rs`.

#[path = "../../../tests/frozen/golden.rs"]
mod golden;

use std::fs;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use golden::Golden;
use model::{ClusterId, Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};

use crate::mark::Mark;
use crate::parts::{self, PartsId};
use crate::scrub::Progress;
use crate::small_file::{self, Contents};
use crate::{
    Batch, DamagedRecord, Engine, Marks, MemoryEngine, Part, Quarantine, QuarantineReader, Quarantined,
    Space, Store, keep_damaged, mend, read_all,
};

const KEY: DigestKey = DigestKey([9; 32]);
const CLUSTER: ClusterId = ClusterId([7; 16]);
const IDENTITY: &[u8] = b"identity";

fn key(text: &str) -> Key {
    Key::new(text.as_bytes().to_vec()).unwrap()
}

/// A value, one that expires, a tombstone, and one that has left the tree.
fn entries() -> Vec<(Key, Entry)> {
    let row = |(at, expiry, name): (u64, Option<u64>, &str)| {
        let dot = Dot { hlc: Hlc::new(at, 0), writer: WriterId(1) };
        let value = expiry.map(|ms| {
            let expiry = if ms == 0 { Expiry::NEVER } else { Expiry::at(Hlc::new(ms, 0)) };
            Sibling::new(dot, "a value".into(), None, expiry)
        });
        let mut entry = Entry::default();
        entry.write(&Context::default(), dot, value);
        (key(name), entry)
    };
    [(40, Some(0), "value"), (50, Some(900), "expires"), (60, None, "deleted"), (5, None, "left")]
        .map(row)
        .into()
}

#[test]
fn small_files_keep_their_form() {
    let mut golden = Golden::of(include_str!("../../../tests/frozen/disk.txt"));
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("file");
    let read = |name: &str| fs::read(home.path().join(name)).unwrap();
    let write = |bytes: &[u8]| fs::write(&path, bytes).unwrap();

    small_file::save(&path, 1, b"contents").unwrap();
    let contents = Contents { version: 1, bytes: b"contents".to_vec() };
    golden.holds("a small file", &Some(contents), &read("file"), |bytes| {
        write(bytes);
        small_file::load(&path)
    });

    Mark::open(&home.path().join("mark")).unwrap().0.set(300).unwrap();
    golden.holds("the mark", &300, &read("mark"), |bytes| {
        write(bytes);
        Mark::open(&path).map(|(_, flushes)| flushes)
    });

    mend::add_loss(&home.path().join("engine"), "a reason").unwrap();
    golden.writes("what an engine has lost", &read("engine.lost"));

    let rows = &entries()[..2];
    Quarantine::open(&home.path().join("quarantine"), CLUSTER).unwrap().append(7, rows).unwrap();
    let rows: Vec<_> =
        rows.iter().cloned().map(|(key, entry)| Quarantined { at_ms: 7, key, entry }).collect();
    golden.holds("a quarantine file", &rows, &read("quarantine"), |bytes| {
        write(bytes);
        QuarantineReader::open(&path)?.collect::<Result<Vec<_>, _>>()
    });

    let why = "a reason".to_owned();
    let record = DamagedRecord { at: [1, 2].into(), key: Some(key("a")), why, bytes: "bytes".into() };
    keep_damaged(&home.path().join("damaged"), "today", &[record]).unwrap();
    golden.writes("a file of damaged records", &read("damaged"));

    let (value, id) = (vec![3; parts::INLINE_BYTES_MAX + 1], PartsId::new(300).unwrap());
    let mut small = Vec::new();
    parts::inline(b"small", &mut small);
    golden.writes("a small value", &small);
    golden.writes("the head of a large value", &parts::head(id, &value));
    golden.writes("whose the parts are", &parts::owner(Space::Names, b"a"));
    golden.writes("the key of a part", &parts::part_key(300, 2));
    golden.finish();
}

/// All that a store has put into an engine, row by row; a store that is opened on the rows that were promised holds the same,
/// and believes what the one before it has noted.
#[test]
fn a_stores_rows_keep_their_form() {
    let mut golden = Golden::of(include_str!("../../../tests/frozen/store.txt"));
    let open = |engine, marks| Store::open(engine, KEY, marks, &mut |_| {}).unwrap();
    let marks = Marks { watermark: Hlc::new(10, 0), horizon: Hlc::ZERO };
    let engine = Arc::new(MemoryEngine::new());
    let store = open(engine.clone(), Marks::default());
    store.merge(&entries()).unwrap();
    store.advance(marks, 100).unwrap();
    let scrubbed = Progress { whole_since_ms: Some(7), pass: Some((8, Some(key("value")))) };
    store.note_scrub(&scrubbed).unwrap();
    store.note_clean_stop().unwrap();

    let (promised, mut batch) = (Arc::new(MemoryEngine::new()), Batch::new());
    for space in Space::ALL {
        let name = ["entries", "names", "expiry", "notes", "tombstones"][space.index()];
        // The store must also open without the note of its identity, which earlier versions do not write.
        for (at, (key, value)) in
            rows(&*engine, space).into_iter().filter(|row| row.0 != IDENTITY).enumerate()
        {
            let key = golden.writes(&format!("{name}, row {at}: key"), &key);
            let value = golden.writes(&format!("{name}, row {at}: value"), &value);
            batch.put(space, key.unwrap_or_default(), value.unwrap_or_default());
        }
    }
    golden.writes("the note of the identity", &engine.get(Space::Notes, IDENTITY).unwrap().unwrap());
    golden.finish();
    promised.apply(&batch).unwrap();
    let now = open(promised.clone(), marks);
    assert!(!now.opened().verified, "the note of a clean stop is not believed any more");
    assert_eq!((now.root(), now.counts(), now.scrub_noted()), (store.root(), store.counts(), scrubbed));
    assert_eq!(read_all(&*promised, &KEY).unwrap(), read_all(&*engine, &KEY).unwrap());
}

#[test]
fn the_checksum_keeps_its_form() {
    let mut golden = Golden::of(include_str!("../../../tests/frozen/checksum.txt"));
    let engine = Arc::new(MemoryEngine::with_gaps());
    let store = Store::open(engine.clone(), KEY, Marks::default(), &mut |_| {}).unwrap();
    store.merge(&entries()).unwrap();
    let mut notes = rows(&*engine, Space::Notes);
    notes.retain(|row| row.0 != IDENTITY);
    let [(key, value)] = &notes[..] else { panic!("not one note") };
    golden.writes("key", key);
    golden.writes("value", value);
    golden.finish();
    store.note_clean_stop().unwrap();
    assert_eq!(engine.get(Space::Notes, key).unwrap(), None, "an older program would let it go stale");
}

fn rows(engine: &dyn Engine, space: Space) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    engine.range(space, Bound::Unbounded, Bound::Unbounded, Part::Whole, &mut visit).unwrap();
    rows
}
