//! Tests the detection of journal damage that fjall itself ignores: wrong sequence numbers and missing
//! journals.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use storage::{Batch, EngineKind, EngineOptions, Space, read_all, remove_loss_marker};

use crate::common::*;

const OPTIONS: EngineOptions = EngineOptions {
    cache_bytes: 8 << 20,
    allow_empty_replacement: false,
    profile: storage::EngineProfile::Member,
};
/// The bytes that end every batch in a journal.
const TRAILER: &[u8] = b"FJL\x03";
/// A batch begins with a tag (1 byte), the number of items (4), and the sequence number (8, little endian).
const SEQUENCE_OFFSET: usize = 5;

type Damage = fn(&Path);

/// Opens a damaged directory and returns whether data loss was reported. Also asserts that the next open
/// succeeds without reporting the loss again.
fn reports_loss(dir: &Path) -> bool {
    let opened = EngineKind::Fjall.open(dir, &OPTIONS).unwrap();
    opened.engine.apply(Batch::new().put(Space::Metadata, &b"after"[..], &b"v"[..])).unwrap();
    opened.engine.flush().unwrap();
    drop(opened.engine);
    remove_loss_marker(dir).unwrap();
    assert!(open_engine(EngineKind::Fjall, dir).get(Space::Metadata, b"after").unwrap().is_some());
    opened.loss_description.is_some()
}

#[test]
fn flipped_sequence_number_is_reported_or_harmless() {
    let temp_dir = tempfile::tempdir().unwrap();
    let template_dir = temp_dir.path().join("good");
    let store = open_store(open_engine(EngineKind::Fjall, &template_dir));
    put(&store, &key("k"), dot(1, 1), b"deleted value");
    store.flush().unwrap();
    let tombstone = delete(&store, &key("k"), dot(2, 1)).entry;
    store.flush().unwrap();
    drop(store);
    let mut journal = fs::read(template_dir.join("0.jnl")).unwrap();
    journal.truncate(1 << 16);
    fs::write(template_dir.join("0.jnl"), &journal).unwrap();
    let batch_ends =
        journal.windows(4).enumerate().filter(|(_, bytes)| *bytes == TRAILER).map(|(offset, _)| offset + 4);
    let mut batch_starts: Vec<usize> = std::iter::once(0).chain(batch_ends).collect();
    batch_starts.pop();
    let mut reported = 0;
    for (start, bit) in batch_starts.iter().flat_map(|start| [0, 1, 8, 63].map(|bit| (start, bit))) {
        let dir = temp_dir.path().join(format!("{start}-{bit}/engine"));
        copy_dir(&template_dir, &dir);
        let mut flipped = journal.clone();
        flipped[start + SEQUENCE_OFFSET + bit / 8] ^= 1 << (bit % 8);
        fs::write(dir.join("0.jnl"), flipped).unwrap();
        // A directory without any readable data is replaced with an empty one.
        let opened = EngineKind::Fjall
            .open(&dir, &EngineOptions { allow_empty_replacement: true, ..OPTIONS })
            .unwrap();
        if opened.loss_description.is_some() {
            reported += 1;
        } else {
            let stored_entries = read_all(&*opened.engine, &DIGEST_KEY).unwrap();
            assert_eq!(stored_entries, [(key("k"), tombstone.clone())], "bit {bit} of the batch at {start}");
        }
        let has_loss = opened.loss_description.is_some();
        drop(opened);
        assert_eq!(reports_loss(&dir), has_loss);
    }
    assert!(reported > 2 * batch_starts.len(), "{reported} of {} batches", batch_starts.len());
}

/// This test uses the engine without a store, because directories from earlier versions have no store
/// checksum that could detect the loss.
#[test]
fn reports_loss_of_older_journal() {
    let temp_dir = tempfile::tempdir().unwrap();
    let template_dir = temp_dir.path().join("good");
    let engine = EngineKind::Fjall.open(&template_dir, &OPTIONS).unwrap().engine;
    // Small rows stay in the memtable, so the first journal is still needed after fjall starts the second.
    engine.apply(Batch::new().put(Space::KeyIndex, &b"first"[..], &b""[..])).unwrap();
    let started_at = Instant::now();
    while !template_dir.join("1.jnl").exists() {
        assert!(started_at.elapsed() < Duration::from_secs(300), "fjall never started a second journal");
        engine.apply(Batch::new().put(Space::Entries, &b"large"[..], vec![7; 2 << 20])).unwrap();
        engine.flush().unwrap();
    }
    engine.apply(Batch::new().put(Space::KeyIndex, &b"last"[..], &b""[..])).unwrap();
    engine.flush().unwrap();
    drop(engine);
    assert!(template_dir.join("0.jnl").exists(), "fjall has removed the first journal already");
    let cases: [(&str, Damage); 4] = [
        ("undamaged", |_| {}),
        ("deleted", |dir| fs::remove_file(dir.join("0.jnl")).unwrap()),
        ("zeroed", |dir| File::create(dir.join("0.jnl")).unwrap().set_len(64 << 20).unwrap()),
        ("both deleted", |dir| {
            ["0.jnl", "1.jnl"].iter().for_each(|name| fs::remove_file(dir.join(name)).unwrap())
        }),
    ];
    for (name, damage) in cases {
        let dir = temp_dir.path().join("case/engine");
        copy_dir(&template_dir, &dir);
        damage(&dir);
        if name == "both deleted" {
            // Only large values without their headers remain, so the directory has to be replaced with an
            // empty one.
            let options = EngineOptions { allow_empty_replacement: true, ..OPTIONS };
            assert!(EngineKind::Fjall.open(&dir, &options).unwrap().loss_description.is_some());
        }
        assert_eq!(reports_loss(&dir), name != "undamaged", "{name}");
        fs::remove_dir_all(temp_dir.path().join("case")).unwrap();
    }
}
