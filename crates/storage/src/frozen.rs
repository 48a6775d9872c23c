//! Golden-file tests that check the on-disk formats against the bytes in `tests/frozen`. `tests/frozen/mod.rs`
//! complements these tests by opening complete data directories from earlier releases.

use std::fs;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use model::{ClusterId, Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
use test_support::golden::GoldenFile;

use crate::directory::damaged_file::save_damaged_records;
use crate::directory::quarantine::{QuarantineReader, QuarantineWriter, QuarantinedEntry};
use crate::directory::recovery;
use crate::engine::chunks::{self, LargeValueId};
use crate::engine::marker::FlushMarker;
use crate::engine::memory::MemoryEngine;
use crate::engine::small_file::{self, Contents};
use crate::engine::{Batch, Engine, Space, ValuePart};
use crate::store::scrub::ScrubProgress;
use crate::store::{DamagedRecord, GcBounds, Store, read_all};

const DIGEST_KEY: DigestKey = DigestKey([9; 32]);
const CLUSTER: ClusterId = ClusterId([7; 16]);
const IDENTITY_KEY: &[u8] = b"identity";

fn key(text: &str) -> Key {
    Key::new(text.as_bytes().to_vec()).unwrap()
}

/// Returns a permanent value, an expiring value, a recent tombstone, and a tombstone (under the key `left`)
/// that is old enough to be garbage-collected.
fn entries() -> Vec<(Key, Entry)> {
    // An `expiry_ms` of `None` creates a tombstone, and `Some(0)` creates a value that never expires.
    let build_entry = |(time, expiry_ms, name): (u64, Option<u64>, &str)| {
        let dot = Dot { hlc: Hlc::new(time, 0), writer: WriterId(1) };
        let value = expiry_ms.map(|ms| {
            let expiry = if ms == 0 { Expiry::NEVER } else { Expiry::at(Hlc::new(ms, 0)) };
            Sibling::new(dot, "a value".into(), None, expiry)
        });
        let mut entry = Entry::default();
        entry.write(&Context::default(), dot, value);
        (key(name), entry)
    };
    [(40, Some(0), "value"), (50, Some(900), "expires"), (60, None, "deleted"), (5, None, "left")]
        .map(build_entry)
        .into()
}

#[test]
fn small_file_formats_are_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/disk.txt"));
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("file");
    let read = |name: &str| fs::read(temp_dir.path().join(name)).unwrap();
    let write = |bytes: &[u8]| fs::write(&path, bytes).unwrap();

    small_file::save(&path, 1, b"contents").unwrap();
    let contents = Contents { version: 1, bytes: b"contents".to_vec() };
    golden.check_round_trip("small file", &Some(contents), &read("file"), |bytes| {
        write(bytes);
        small_file::load(&path)
    });

    // The flush marker stores a count of flushes.
    FlushMarker::open(&temp_dir.path().join("mark")).unwrap().0.set(300).unwrap();
    golden.check_round_trip("flush marker", &300, &read("mark"), |bytes| {
        write(bytes);
        FlushMarker::open(&path).map(|(_, flush_count)| flush_count)
    });

    let (mut batch, mut frame) = (Batch::new(), crate::buffer::commit_log::frame::FrameBuilder::default());
    batch.put(Space::Entries, *b"key", "value").remove(Space::KeyIndex, *b"old");
    frame.add(&batch);
    frame.ends_segment = true;
    golden.check_round_trip("commit log frame", &(vec![batch], true), &frame.finish(1 << 62), |bytes| {
        let contents = crate::buffer::commit_log::frame::read_segment(bytes, 1 << 62);
        contents.damaged_at.map_or(Ok((contents.frames, contents.is_finished)), Err)
    });

    recovery::record_loss(&temp_dir.path().join("engine"), "a reason").unwrap();
    golden.check_encoding("loss marker", &read("engine.lost"));

    let rows = &entries()[..2];
    QuarantineWriter::open(&temp_dir.path().join("quarantine"), CLUSTER).unwrap().append(7, rows).unwrap();
    let rows: Vec<_> = rows
        .iter()
        .cloned()
        .map(|(key, entry)| QuarantinedEntry { at_ms: 7, key, entry, bounds: None })
        .collect();
    golden.check_round_trip("quarantine file", &rows, &read("quarantine"), |bytes| {
        write(bytes);
        QuarantineReader::open(&path)?.collect::<Result<Vec<_>, _>>()
    });

    let bounds = crate::directory::quarantine::QuarantineBounds {
        saved_after: Hlc::new(3, 0),
        replicated_until: Hlc::new(5, 0),
    };
    let (key_of_tombstone, tombstone) =
        entries().into_iter().find(|(_, entry)| entry.is_tombstone()).unwrap();
    let mut writer = QuarantineWriter::open(&temp_dir.path().join("whole"), CLUSTER).unwrap();
    writer.append_whole(7, bounds, &[(key_of_tombstone.clone(), tombstone.clone())]).unwrap();
    let rows =
        vec![QuarantinedEntry { at_ms: 7, key: key_of_tombstone, entry: tombstone, bounds: Some(bounds) }];
    golden.check_round_trip("quarantine file with a whole entry", &rows, &read("whole"), |bytes| {
        write(bytes);
        QuarantineReader::open(&path)?.collect::<Result<Vec<_>, _>>()
    });

    let reason = "a reason".to_owned();
    let record =
        DamagedRecord { engine_key: [1, 2].into(), key: Some(key("a")), reason, bytes: "bytes".into() };
    save_damaged_records(&temp_dir.path().join("damaged"), "today", &[record]).unwrap();
    golden.check_encoding("damaged records file", &read("damaged"));

    let (value, id) = (vec![3; chunks::INLINE_BYTES_MAX + 1], LargeValueId::new(300).unwrap());
    golden.check_encoding("inline value", &chunks::encode_inline(b"small"));
    golden.check_encoding("large value header", &chunks::encode_header(id, &value));
    // A large value is stored in chunks. The *owner* identifies the row that the chunks belong to, by its
    // space (logical table) and key.
    golden.check_encoding("chunk owner", &chunks::encode_owner(Space::KeyIndex, b"a"));
    golden.check_encoding("chunk key", &chunks::chunk_key(300, 2));
    golden.finish();
}

#[test]
fn store_row_formats_are_stable() {
    check_store_rows(include_str!("../../../tests/frozen/store-format-2.txt")).finish();
}

#[test]
fn store_with_records_of_format_1_opens() {
    // The store no longer writes these rows, so only their decoding is checked.
    check_store_rows(include_str!("../../../tests/frozen/store.txt"));
}

/// Compares every row that a store writes with the golden file, and returns the result. Also opens a second
/// store on the golden rows. It must have the same contents, and must recognize that the first one stopped cleanly.
fn check_store_rows(golden_text: &str) -> GoldenFile {
    let mut golden = GoldenFile::parse(golden_text);
    let open = |engine, gc_bounds| Store::open(engine, DIGEST_KEY, gc_bounds, &mut |_| {}).unwrap();
    // The watermark is the time up to which every member has every write, so older tombstones are
    // garbage-collected. The horizon is the corresponding limit for removing expired values.
    let gc_bounds = GcBounds::new(Hlc::new(10, 0), Hlc::ZERO);
    let engine = Arc::new(MemoryEngine::new());
    let store = open(engine.clone(), GcBounds::default());
    store.merge(&entries()).unwrap();
    store.advance_gc(gc_bounds, 100).unwrap();
    let scrub_progress =
        ScrubProgress { verified_since_ms: Some(7), current_pass: Some((8, Some(key("value")))) };
    store.save_scrub_progress(&scrub_progress).unwrap();
    store.record_clean_stop().unwrap();

    let (golden_engine, mut batch) = (Arc::new(MemoryEngine::new()), Batch::new());
    for space in Space::ALL {
        let name = ["entries", "key index", "expiry", "metadata", "tombstones"][space.index()];
        // The identity row stores a hash of the digest key (the secret for hashing entries). Earlier releases
        // do not write this row, so it is checked separately below and left out of the second store.
        // They do not write the counts of conflicts either, which a store recomputes if it cannot read them.
        for (index, (key, value)) in read_rows(&*engine, space)
            .into_iter()
            .filter(|row| row.0 != IDENTITY_KEY && row.0 != b"conflicts")
            .enumerate()
        {
            let key = golden.check_encoding(&format!("{name}, row {index}: key"), &key);
            let value = golden.check_encoding(&format!("{name}, row {index}: value"), &value);
            batch.put(space, key.unwrap_or_default(), value.unwrap_or_default());
        }
    }
    golden.check_encoding(
        "metadata, identity row: value",
        &engine.get(Space::Metadata, IDENTITY_KEY).unwrap().unwrap(),
    );
    golden_engine.apply(&batch).unwrap();
    let reopened = open(golden_engine.clone(), gc_bounds);
    // A store verifies all records on open unless it finds a valid clean stop marker.
    assert!(!reopened.open_report().fully_verified, "the clean stop marker was not accepted");
    assert_eq!(
        (reopened.root(), reopened.counts(), reopened.load_scrub_progress()),
        (store.root(), store.counts(), scrub_progress)
    );
    assert_eq!(read_all(&*golden_engine, &DIGEST_KEY).unwrap(), read_all(&*engine, &DIGEST_KEY).unwrap());
    golden
}

/// If an engine can lose a write while later writes survive, the store keeps a checksum of all records to
/// detect such a loss.
#[test]
fn checksum_format_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/checksum.txt"));
    let engine = Arc::new(MemoryEngine::with_out_of_order_write_loss());
    let store = Store::open(engine.clone(), DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
    store.merge(&entries()).unwrap();
    let mut metadata = read_rows(&*engine, Space::Metadata);
    metadata.retain(|row| row.0 != IDENTITY_KEY);
    let [(key, value)] = &metadata[..] else { panic!("expected exactly one metadata row") };
    golden.check_encoding("key", key);
    golden.check_encoding("value", value);
    golden.finish();
    store.record_clean_stop().unwrap();
    assert_eq!(engine.get(Space::Metadata, key).unwrap(), None, "a clean stop must remove the checksum");
}

#[test]
fn amendment_format_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/amendment.txt"));
    let engine = Arc::new(MemoryEngine::new());
    let store = Store::open(engine.clone(), DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
    store.allow_amendments();
    let (dot, mut entry) = (Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) }, Entry::default());
    entry.insert(Sibling::new(dot, vec![7; 20_000].into(), None, Expiry::NEVER));
    store.merge(&[(key("large"), entry.clone())]).unwrap();
    entry.set_ttls(&[model::Ttl { updated: Hlc::new(2, 0), expiry: Expiry::at(Hlc::new(9, 0)) }]);
    store.merge(&[(key("large"), entry)]).unwrap();
    let (key, value) = read_rows(&*engine, Space::Metadata).remove(0);
    golden.check_encoding("key", &key);
    golden.check_encoding("value", &value);
    golden.finish();
}

fn read_rows(engine: &dyn Engine, space: Space) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    engine.range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit).unwrap();
    rows
}
