//! Files of the engines on disk, damaged in every way that is cheap to think of: opening never ends the
//! process, and nothing is lost in silence.

use std::fs;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{EngineError, EngineKind, EngineOptions, OpenedEngine};

use crate::common::*;

on_each_engine! {
    an_undamaged_folder_is_whole,
    #[ignore = "large: .ci/run large runs it"]
    changed_bytes_are_noticed_or_harmless,
    cut_and_emptied_files_are_noticed_or_harmless,
    where_no_empty_engine_may_begin_a_folder_of_which_nothing_can_be_read_stays,
    missing_and_odd_files_are_noticed_or_harmless,
}

const KEYS: u64 = 300;
/// With so small a cache the engines write tables and snapshots.
const OPTIONS: EngineOptions = EngineOptions { cache_bytes: 8 << 20, may_begin_empty: true };

/// A store with a history: several openings (so that there is a snapshot), deletes, large values.
fn make(kind: EngineKind, dir: &Path) -> Map {
    let mut map = Map::new();
    for round in 0..3 {
        let store = open(kind.open(dir, &OPTIONS).unwrap().engine);
        for i in 0..KEYS {
            let key = key(format!("key {i}"));
            let dot = dot(round * 1000 + i + 1, 1);
            let updated = match (i + round) % 7 {
                0 => delete(&store, &key, dot),
                1 => put(&store, &key, dot, &vec![i as u8; 20_000]),
                _ => put(&store, &key, dot, format!("value {i} of {round}").as_bytes()),
            };
            map.insert(key, updated.entry);
            if i % 50 == 0 {
                store.flush().unwrap();
            }
        }
        store.flush().unwrap();
    }
    // One engine makes room for its journal, which would take nearly all damage.
    for file in fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().is_some_and(|ends| ends == "jnl") {
            change(&file, |bytes| bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1));
        }
    }
    map
}

#[derive(Debug, Default)]
struct Outcomes {
    whole: u32,
    /// The folder was moved aside, and what could be read of it went on.
    mended: u32,
    /// ... and an empty one took its place.
    moved_aside: u32,
    rolled_back: u32,
    reported: u32,
    refused: u32,
}

/// Opens what is there and checks that whatever is missing is said to be.
fn judge(kind: EngineKind, dir: &Path, map: &Map, what: &str, outcomes: &mut Outcomes) {
    let OpenedEngine { engine, losses, .. } = match kind.open(dir, &OPTIONS) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(matches!(error, EngineError::Io { .. }), "{what}: {error}");
            outcomes.refused += 1;
            return;
        }
    };
    let aside = dir.with_file_name("engine.damaged.1");
    if aside.exists() {
        let store = open_healing(engine);
        assert_eq!(store.opened().corrupt_count, 0, "{what}");
        assert!(losses.is_some_and(|losses| losses.contains("engine.damaged.1")), "{what}");
        assert!(aside.read_dir().unwrap().count() > 0, "{what}");
        assert_eq!(store.failure(), None, "{what}");
        put(&store, &key("new"), dot(1, 1), b"works");
        store.flush().unwrap();
        if store.opened().entries > 0 {
            outcomes.mended += 1
        } else {
            outcomes.moved_aside += 1
        }
        return;
    }
    let store = open(engine);
    let reported = !store.opened().is_sound();
    assert_eq!(store.failure().is_some(), reported, "{what}");
    let mut missing = 0;
    for (key, entry) in map {
        match store.get(key) {
            Ok(Some(found)) if found == *entry => {}
            // Never another value, unless the end of the log is known to be lost.
            Ok(_) => missing += 1,
            Err(_) => assert!(store.failure().is_some(), "{what}"),
        }
    }
    match (missing, losses, reported) {
        (0, None, false) => outcomes.whole += 1,
        (_, _, true) => outcomes.reported += 1,
        (_, Some(_), _) => outcomes.rolled_back += 1,
        (missing, None, false) => panic!("{what}: {missing} entries are gone in silence"),
    }
}

struct Fixture {
    kind: EngineKind,
    home: tempfile::TempDir,
    good: PathBuf,
    map: Map,
    outcomes: Outcomes,
}

impl Fixture {
    fn new(kind: EngineKind) -> Fixture {
        let home = tempfile::tempdir().unwrap();
        let good = home.path().join("good");
        let map = make(kind, &good);
        Fixture { kind, home, good, map, outcomes: Outcomes::default() }
    }

    fn try_with(&mut self, what: &str, damage: impl FnOnce(&Path)) {
        let parent = self.home.path().join("bad");
        let dir = parent.join("engine");
        copy(&self.good, &dir);
        damage(&dir);
        judge(self.kind, &dir, &self.map, what, &mut self.outcomes);
        fs::remove_dir_all(parent).unwrap();
    }
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn an_undamaged_folder_is_whole(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    fixture.try_with("nothing", |_| {});
    assert_eq!(fixture.outcomes.whole, 1);
}

fn changed_bytes_are_noticed_or_harmless(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    let mut rng = StdRng::seed_from_u64(5);
    for (name, len) in files(&fixture.good).into_iter().filter(|(_, len)| *len > 0) {
        let tries = if name == largest(&fixture.good).0 { 120 } else { 12 };
        for _ in 0..tries {
            let (at, run) =
                (rng.random_range(0..len) as usize, [1, 1, 16, 5000][rng.random_range(0..4_usize)]);
            let fill: u8 = rng.random();
            fixture.try_with(&format!("{run} bytes from {at} of {} set to {fill}", name.display()), |dir| {
                change(&dir.join(&name), |bytes| {
                    bytes.iter_mut().skip(at).take(run).for_each(|byte| *byte ^= fill | 1)
                });
            });
        }
    }
    println!("{:?}", fixture.outcomes);
}

fn cut_and_emptied_files_are_noticed_or_harmless(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    let mut rng = StdRng::seed_from_u64(6);
    for (name, len) in files(&fixture.good).into_iter().filter(|(_, len)| *len > 0) {
        let mut cuts = vec![0, 1, len / 2, len.saturating_sub(1)];
        if name == largest(&fixture.good).0 {
            cuts.extend((0..20).map(|_| rng.random_range(0..len)));
        }
        for cut in cuts {
            fixture.try_with(&format!("{} cut at {cut} of {len}", name.display()), |dir| {
                change(&dir.join(&name), |bytes| bytes.truncate(cut as usize));
            });
        }
        fixture.try_with(&format!("{} with noise behind it", name.display()), |dir| {
            change(&dir.join(&name), |bytes| bytes.extend((0..5000).map(|i| i as u8)));
        });
    }
    println!("{:?}", fixture.outcomes);
}

#[test]
fn what_a_start_left_that_was_broken_off_changes_nothing() {
    let mut fixture = Fixture::new(EngineKind::Sled);
    for left in [&b""[..], &[7; 5_000]] {
        fixture.try_with("a snapshot that was not finished", |dir| {
            fs::write(dir.join("snap.FFFFFFFFFFFFFFFF.generating"), left).unwrap()
        });
    }
    assert_eq!(fixture.outcomes.whole, 2);
}

#[test]
fn with_a_damaged_snapshot_the_log_goes_on() {
    let mut fixture = Fixture::new(EngineKind::Sled);
    let (snapshot, _) = files(&fixture.good)
        .into_iter()
        .find(|(name, _)| name.to_string_lossy().starts_with("snap."))
        .unwrap();
    fixture.try_with("a damaged snapshot", |dir| change(&dir.join(&snapshot), |bytes| bytes[20] ^= 1));
    assert_eq!(fixture.outcomes.mended, 1);
}

fn where_no_empty_engine_may_begin_a_folder_of_which_nothing_can_be_read_stays(kind: EngineKind) {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("engine");
    make(kind, &dir);
    for (name, _) in files(&dir) {
        change(&dir.join(name), |bytes| bytes.fill(7));
    }
    let before = files(&dir);
    let options = EngineOptions { may_begin_empty: false, ..EngineOptions::default() };
    assert!(matches!(kind.open(&dir, &options), Err(EngineError::Damaged { .. })));
    assert!(files(&dir) == before);
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1, "nothing is left beside it");
    assert!(kind.open(&dir, &OPTIONS).unwrap().losses.is_some());
}

fn missing_and_odd_files_are_noticed_or_harmless(kind: EngineKind) {
    let mut fixture = Fixture::new(kind);
    for (name, _) in files(&fixture.good) {
        fixture.try_with(&format!("without {}", name.display()), |dir| {
            fs::remove_file(dir.join(&name)).unwrap()
        });
        fixture.try_with(&format!("a folder in place of {}", name.display()), |dir| {
            fs::remove_file(dir.join(&name)).unwrap();
            fs::create_dir(dir.join(&name)).unwrap();
        });
    }
    let folders = fs::read_dir(&fixture.good).unwrap().map(|entry| entry.unwrap());
    for folder in folders.filter(|entry| entry.file_type().unwrap().is_dir()).map(|entry| entry.file_name()) {
        fixture
            .try_with(&format!("without {folder:?}"), |dir| fs::remove_dir_all(dir.join(&folder)).unwrap());
        fixture.try_with(&format!("a stray file in {folder:?}"), |dir| {
            fs::write(dir.join(&folder).join("17"), b"stray").unwrap()
        });
    }
    println!("{:?}", fixture.outcomes);
}
