//! Damages the files of the disk engines in many ways, and tests that opening them never crashes the process
//! or loses data silently.

use std::fs;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{EngineError, EngineKind, EngineOptions, OpenedEngine};

use crate::common::*;

on_each_engine! {
    undamaged_dir_opens_intact,
    #[ignore = "heavy: .ci/run heavy runs it"]
    corrupted_bytes_are_detected_or_harmless,
    truncated_or_extended_files_are_detected_or_harmless,
    unreadable_dir_is_untouched_unless_empty_replacement_is_allowed,
    missing_and_unexpected_files_are_detected_or_harmless,
}

const KEY_COUNT: u64 = 300;
/// The cache is small enough to make the engines write their tables and snapshot files.
const OPTIONS: EngineOptions = EngineOptions {
    cache_bytes: 8 << 20,
    allow_empty_replacement: true,
    profile: storage::EngineProfile::Member,
};

/// Creates a store that contains deletes and large values. It is opened several times so that sled writes a
/// snapshot file.
fn create_filled(kind: EngineKind, dir: &Path) -> EntryMap {
    let mut expected = EntryMap::new();
    for round in 0..3 {
        let store = open_store(kind.open(dir, &OPTIONS).unwrap().engine);
        for i in 0..KEY_COUNT {
            let key = key(format!("key {i}"));
            let dot = dot(round * 1000 + i + 1, 1);
            let updated = match (i + round) % 7 {
                0 => delete(&store, &key, dot),
                1 => put(&store, &key, dot, &vec![i as u8; 20_000]),
                _ => put(&store, &key, dot, format!("value {i} of {round}").as_bytes()),
            };
            expected.insert(key, updated.entry);
            if i % 50 == 0 {
                store.flush().unwrap();
            }
        }
        store.flush().unwrap();
    }
    // Trim fjall's preallocated journals, because almost all random damage would otherwise hit their unused
    // space.
    for file in fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().is_some_and(|extension| extension == "jnl") {
            edit_file(&file, |bytes| {
                bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1)
            });
        }
    }
    expected
}

#[derive(Debug, Default)]
struct OutcomeCounts {
    intact: u32,
    /// The directory was moved aside and replaced with its readable data.
    recovered: u32,
    /// The directory was moved aside and replaced with an empty one.
    replaced_with_empty: u32,
    rolled_back: u32,
    reported: u32,
    refused: u32,
}

/// Opens a damaged directory, asserts that any data loss is reported, and counts the outcome.
fn check_damaged_dir(
    kind: EngineKind,
    dir: &Path,
    expected: &EntryMap,
    case: &str,
    outcomes: &mut OutcomeCounts,
) {
    let OpenedEngine { engine, loss_description: losses, .. } = match kind.open(dir, &OPTIONS) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(matches!(error, EngineError::Io { .. }), "{case}: {error}");
            outcomes.refused += 1;
            return;
        }
    };
    let damaged_dir = dir.with_file_name("engine.damaged.1");
    if damaged_dir.exists() {
        let store = open_store_with_recovery(engine);
        assert_eq!(store.open_report().damaged_count, 0, "{case}");
        assert!(losses.is_some_and(|losses| losses.contains("engine.damaged.1")), "{case}");
        assert!(damaged_dir.read_dir().unwrap().count() > 0, "{case}");
        assert_eq!(store.stop_reason(), None, "{case}");
        put(&store, &key("new"), dot(1, 1), b"works");
        store.flush().unwrap();
        if store.open_report().intact_record_count > 0 {
            outcomes.recovered += 1
        } else {
            outcomes.replaced_with_empty += 1
        }
        return;
    }
    let store = open_store(engine);
    let reported = !store.open_report().is_healthy();
    assert_eq!(store.stop_reason().is_some(), reported, "{case}");
    let mut missing = 0;
    for (key, entry) in expected {
        match store.get(key) {
            Ok(Some(actual)) if actual == *entry => {}
            // A missing or different entry is acceptable only if a loss was reported, which is checked below.
            Ok(_) => missing += 1,
            Err(_) => assert!(store.stop_reason().is_some(), "{case}"),
        }
    }
    match (missing, losses, reported) {
        (0, None, false) => outcomes.intact += 1,
        (_, _, true) => outcomes.reported += 1,
        (_, Some(_), _) => outcomes.rolled_back += 1,
        (missing, None, false) => panic!("{case}: {missing} entries were lost silently"),
    }
}

struct Fixture {
    kind: EngineKind,
    temp_dir: tempfile::TempDir,
    template_dir: PathBuf,
    expected: EntryMap,
    outcomes: OutcomeCounts,
}

impl Fixture {
    fn new(kind: EngineKind) -> Fixture {
        let temp_dir = tempfile::tempdir().unwrap();
        let template_dir = temp_dir.path().join("good");
        let expected = create_filled(kind, &template_dir);
        Fixture { kind, temp_dir, template_dir, expected, outcomes: OutcomeCounts::default() }
    }

    fn run_case(&mut self, case: &str, damage: impl FnOnce(&Path)) {
        let parent = self.temp_dir.path().join("bad");
        let dir = parent.join("engine");
        copy_dir(&self.template_dir, &dir);
        damage(&dir);
        check_damaged_dir(self.kind, &dir, &self.expected, case, &mut self.outcomes);
        fs::remove_dir_all(parent).unwrap();
    }
}

fn edit_file(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn undamaged_dir_opens_intact(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    fixture.run_case("no damage", |_| {});
    assert_eq!(fixture.outcomes.intact, 1);
}

fn corrupted_bytes_are_detected_or_harmless(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    let mut rng = StdRng::seed_from_u64(5);
    for (name, len) in list_files(&fixture.template_dir).into_iter().filter(|(_, len)| *len > 0) {
        let attempts = if name == largest_file(&fixture.template_dir).0 { 120 } else { 12 };
        for _ in 0..attempts {
            let (offset, run_len) =
                (rng.random_range(0..len) as usize, [1, 1, 16, 5000][rng.random_range(0..4_usize)]);
            let mask: u8 = rng.random();
            fixture.run_case(
                &format!("{run_len} bytes from {offset} of {} flipped with mask {mask}", name.display()),
                |dir| {
                    edit_file(&dir.join(&name), |bytes| {
                        bytes.iter_mut().skip(offset).take(run_len).for_each(|byte| *byte ^= mask | 1)
                    });
                },
            );
        }
    }
    println!("{:?}", fixture.outcomes);
}

fn truncated_or_extended_files_are_detected_or_harmless(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    let mut rng = StdRng::seed_from_u64(6);
    for (name, len) in list_files(&fixture.template_dir).into_iter().filter(|(_, len)| *len > 0) {
        let mut lengths = vec![0, 1, len / 2, len.saturating_sub(1)];
        if name == largest_file(&fixture.template_dir).0 {
            lengths.extend((0..20).map(|_| rng.random_range(0..len)));
        }
        for new_len in lengths {
            fixture.run_case(&format!("{} truncated to {new_len} of {len}", name.display()), |dir| {
                edit_file(&dir.join(&name), |bytes| bytes.truncate(new_len as usize));
            });
        }
        fixture.run_case(&format!("{} with garbage appended", name.display()), |dir| {
            edit_file(&dir.join(&name), |bytes| bytes.extend((0..5000).map(|i| i as u8)));
        });
    }
    println!("{:?}", fixture.outcomes);
}

#[test]
fn ignores_incomplete_sled_snapshot() {
    let mut fixture = Fixture::new(EngineKind::Sled);
    for contents in [&b""[..], &[7; 5_000]] {
        fixture.run_case("an incomplete snapshot", |dir| {
            fs::write(dir.join("snap.FFFFFFFFFFFFFFFF.generating"), contents).unwrap()
        });
    }
    assert_eq!(fixture.outcomes.intact, 2);
}

#[test]
fn recovers_from_log_when_sled_snapshot_is_damaged() {
    let mut fixture = Fixture::new(EngineKind::Sled);
    let (snapshot, _) = list_files(&fixture.template_dir)
        .into_iter()
        .find(|(name, _)| name.to_string_lossy().starts_with("snap."))
        .unwrap();
    fixture.run_case("a damaged snapshot", |dir| edit_file(&dir.join(&snapshot), |bytes| bytes[20] ^= 1));
    assert_eq!(fixture.outcomes.recovered, 1);
}

fn unreadable_dir_is_untouched_unless_empty_replacement_is_allowed(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    create_filled(kind, &dir);
    for (name, _) in list_files(&dir) {
        edit_file(&dir.join(name), |bytes| bytes.fill(7));
    }
    let files_before = list_files(&dir);
    let options = EngineOptions { allow_empty_replacement: false, ..EngineOptions::default() };
    assert!(matches!(kind.open(&dir, &options), Err(EngineError::Damaged { .. })));
    assert!(list_files(&dir) == files_before);
    assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 1, "no other directory should be left");
    assert!(kind.open(&dir, &OPTIONS).unwrap().loss_description.is_some());
}

fn missing_and_unexpected_files_are_detected_or_harmless(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    for (name, _) in list_files(&fixture.template_dir) {
        fixture.run_case(&format!("without {}", name.display()), |dir| {
            fs::remove_file(dir.join(&name)).unwrap()
        });
        fixture.run_case(&format!("a directory in place of {}", name.display()), |dir| {
            fs::remove_file(dir.join(&name)).unwrap();
            fs::create_dir(dir.join(&name)).unwrap();
        });
    }
    let dir_entries = fs::read_dir(&fixture.template_dir).unwrap().map(|entry| entry.unwrap());
    for subdir in
        dir_entries.filter(|entry| entry.file_type().unwrap().is_dir()).map(|entry| entry.file_name())
    {
        fixture
            .run_case(&format!("without {subdir:?}"), |dir| fs::remove_dir_all(dir.join(&subdir)).unwrap());
        fixture.run_case(&format!("a stray file in {subdir:?}"), |dir| {
            fs::write(dir.join(&subdir).join("17"), b"stray").unwrap()
        });
    }
    println!("{:?}", fixture.outcomes);
}
