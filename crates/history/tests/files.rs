//! Tests logs on real files: damage, retention, purges and the frozen format.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use history::record::{Body, Cause, Client, Link, MAGIC, Page, Record, Stage, Write, push_entry};
use history::removals::{RangeRemoval, Removal, RemovalQuery, Target};
use history::search::Filter;
use history::{ChangeId, GapCause, Log, LogConfig};
use model::{ClusterId, Dot, Entry, Expiry, Hlc, Sibling, WriterId};
use proptest::prelude::*;
use tempfile::tempdir;
use test_support::fuzz::history::fuzz_file;
use test_support::golden::GoldenFile;

const DOT: Dot = Dot { hlc: Hlc::new(1_000, 0), writer: WriterId(7) };

fn config(dir: &Path) -> LogConfig {
    let (retention, prefixes) = (Duration::from_secs(3_600), "a/,".into());
    LogConfig {
        name: "test",
        dir: dir.join("history/test"),
        bytes_max: 64 << 10,
        retention,
        prefixes,
        discards_existing: false,
    }
}

fn start(config: LogConfig) -> Arc<Log> {
    Log::start(config, 1, Link::Anything).unwrap()
}

fn client() -> Client<'static> {
    Client { name: Some("ci"), address: "10.0.0.7:4711".parse().ok() }
}

fn write<'a>(time_us: u64, key: &'a str, value: &'a [u8]) -> Record<'a> {
    Record {
        time_us,
        body: Body::Write(Write {
            client: client(),
            cause: Cause::Request,
            key: key.as_bytes(),
            before: b"",
            after: value,
        }),
    }
}

fn entries(values: &[(&str, &'static str)]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (key, value) in values {
        let mut entry = Entry::default();
        entry.insert(Sibling::new(DOT, (*value).into(), None, Expiry::NEVER));
        push_entry(&mut encoded, key.as_bytes(), &entry);
    }
    encoded
}

fn page(time_us: u64, stage: Stage, entries: &[u8]) -> Record<'_> {
    Record {
        time_us,
        body: Body::Page(Page {
            client: client(),
            member: "n1",
            started_us: 5,
            prefix: b"a/",
            stage,
            last_dot: DOT,
            entries,
        }),
    }
}

fn id() -> ChangeId {
    ChangeId { member: "n1".into(), time_us: 5 }
}

/// Returns the times of all changes, and the causes of all gaps.
fn list(log: &Log) -> (Vec<u64>, Vec<GapCause>) {
    let found = log
        .find_changes(&Filter { prefix: b"a/".into(), is_key: false, times_us: 0..u64::MAX, limit: 1_000 })
        .unwrap();
    (found.changes.into_keys().collect(), found.gaps.iter().map(|gap| gap.cause).collect())
}

#[test]
fn every_truncation_and_every_flipped_bit_is_a_gap() {
    let dir = tempdir().unwrap();
    let log = start(config(dir.path()));
    (10..13).for_each(|time_us| assert!(log.append_durably(&write(time_us, "a/key", b"value"))));
    assert_eq!(list(&log), (vec![10, 11, 12], vec![]));
    let path = log.config.dir.join("0000000000");
    let intact = fs::read(&path).unwrap();
    for offset in 0..intact.len() {
        let flip =
            |bit: u8| [&intact[..offset], &[intact[offset] ^ (1 << bit)], &intact[offset + 1..]].concat();
        for damaged in (0..8).map(flip).chain([intact[..offset].to_vec()]) {
            fs::remove_file(&path).and_then(|()| fs::write(&path, damaged)).unwrap();
            let (times, gaps) = list(&log);
            assert!(
                !gaps.is_empty() && times.iter().all(|time| (10..13).contains(time)),
                "{offset}: {times:?}"
            );
            assert!(offset < intact.len() / 2 || times.contains(&10), "{offset}: an earlier record is lost");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn log_keeps_its_limit_and_has_a_gap_for_each_lost_record(steps in prop::collection::vec((0..40_000_usize, 0..6), 1..16)) {
        let dir = tempdir().unwrap();
        let log = start(config(dir.path()));
        for (time_us, (bytes, action)) in (10..).zip(&steps) {
            match action {
                0 => log.skip(time_us),
                1 => log.append(&write(time_us, "a/key", &vec![0; 2 * bytes])),
                _ => drop(log.append_durably(&write(time_us, "a/key", &vec![0; bytes / 4]))),
            }
        }
        let found = log.find_changes(&Filter { prefix: b"a/".into(), is_key: false, times_us: 0..u64::MAX, limit: 99 }).unwrap();
        for time_us in (10..).take(steps.len()).filter(|time_us| !found.changes.contains_key(time_us)) {
            prop_assert!(found.gaps.iter().any(|gap| (gap.from_us..=gap.until_us).contains(&time_us)), "{}: {:?}", time_us, found);
        }
        prop_assert_eq!(found.gaps.is_empty(), found.changes.len() == steps.len());
        let files = fs::read_dir(&log.config.dir).into_iter().flatten();
        prop_assert!(files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>() <= log.config.bytes_max);
        log.close();
    }
}

fn key_filter(key: &str, is_key: bool) -> Filter {
    Filter { prefix: key.into(), is_key, times_us: 0..u64::MAX, limit: 1_000 }
}

/// Returns the bytes that the search for a key reads, which must have one change.
#[cfg(target_os = "linux")]
fn bytes_read_for(log: &Log, key: &str) -> u64 {
    let total = || -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    };
    let before = total();
    assert_eq!(log.find_changes(&key_filter(key, true)).unwrap().changes.len(), 1);
    total() - before
}

#[test]
#[cfg(target_os = "linux")]
fn search_for_a_key_does_not_read_the_records_of_other_keys() {
    let dir = tempdir().unwrap();
    let config = LogConfig { bytes_max: 16 << 20, ..config(dir.path()) };
    let log = start(config.clone());
    for time_us in 10..30_000 {
        log.append(&write(time_us, &format!("a/{}/{time_us}", time_us % 10), &[0; 100]));
        if time_us % 3_000 == 0 {
            log.flush();
        }
    }
    let assert_reads_little = |log: &Log| {
        for key in ["a/0/10", "a/5/12345", "a/9/29999"] {
            let bytes = bytes_read_for(log, key);
            assert!(bytes < 100_000 && log.stats().bytes > 3_000_000, "{key}: {bytes}");
        }
    };
    assert_reads_little(&log);

    // Only the first search after a purge or a restart reads everything.
    assert_eq!(log.purge(b"a/1/").unwrap(), 2_999);
    bytes_read_for(&log, "a/0/10");
    assert_reads_little(&log);
    log.close();
    let log = start(config);
    bytes_read_for(&log, "a/0/10");
    assert_reads_little(&log);
}

/// Flips a bit in one of the files, or truncates it there.
fn damage(dir: &Path, choice: usize, truncates: bool) {
    let mut paths = Vec::from_iter(fs::read_dir(dir).into_iter().flatten().map(|file| file.unwrap().path()));
    paths.retain(|path| path.metadata().unwrap().len() > 0);
    paths.sort();
    let Some(path) = paths.get(choice % paths.len().max(1)) else { return };
    let mut bytes = fs::read(path).unwrap();
    let offset = choice % bytes.len();
    bytes[offset] ^= 1;
    fs::write(path, if truncates { &bytes[..offset] } else { &bytes }).unwrap();
    // A coarse clock could give this write the time of the previous one.
    let file = fs::File::open(path).unwrap();
    file.set_modified(UNIX_EPOCH + Duration::from_secs(choice as u64)).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// No key is a prefix of another, so a full scan for it as a prefix must find the same.
    #[test]
    fn search_for_a_key_finds_the_changes_and_gaps_of_a_full_scan(steps in prop::collection::vec((0..14, 0..1_000_000_usize), 1..24)) {
        let dir = tempdir().unwrap();
        let config = LogConfig { bytes_max: 2 << 20, ..config(dir.path()) };
        let (mut log, mut time_us) = (start(config.clone()), 1_000_000);
        let key = |number: usize| format!("a/{}/{:03}", number % 3, number % 500);
        for (action, choice) in steps {
            time_us += 1;
            let prefix = format!("a/{}/", choice % 3);
            match action {
                0 => log.skip(time_us),
                1 => drop(log.purge(prefix.as_bytes()).unwrap()),
                2 | 3 => damage(&config.dir, choice, action == 2),
                4 => time_us -= 5_000,
                5 => log.append(&Record { time_us, body: Body::RolledBack { from_us: 5, until_us: time_us } }),
                6 => {
                    let Body::Page(page) = page(0, Stage::Saved { keys: 1 }, b"").body else { unreachable!() };
                    let body = Body::Page(Page { prefix: prefix.as_bytes(), started_us: time_us, ..page });
                    log.append(&Record { time_us, body });
                }
                7 | 8 => {
                    log.append(&Record { time_us, body: Body::Stop { seal: choice as u64 % 2 } });
                    log.close();
                    let prefixes = if action == 7 { prefix + "," } else { config.prefixes.clone() };
                    log = Log::start(LogConfig { prefixes, ..config.clone() }, time_us, Link::Seal(0)).unwrap();
                }
                _ => for number in choice..choice + choice % 200 {
                    time_us += 1;
                    log.append(&write(time_us, &key(number), &[0; 2_000]));
                },
            }
            for key in [0, 1, choice].map(key) {
                let [indexed, scanned] = [true, false].map(|is_key| format!("{:?}", log.find_changes(&key_filter(&key, is_key))));
                prop_assert_eq!(indexed, scanned);
            }
        }
        log.close();
    }
}

#[test]
fn restart_is_a_gap_unless_the_seal_and_the_prefixes_match() {
    for (seal, prefixes, gap) in
        [(7, ",", None), (8, "a/,", Some(GapCause::Interrupted)), (7, "a/b,", Some(GapCause::OtherPrefixes))]
    {
        let dir = tempdir().unwrap();
        let log = start(LogConfig { prefixes: prefixes.into(), ..config(dir.path()) });
        log.append(&Record { time_us: 10, body: Body::Stop { seal } });
        log.close();
        assert_eq!(list(&Log::start(config(dir.path()), 20, Link::Seal(7)).unwrap()).1, Vec::from_iter(gap));
    }
}

#[test]
fn displaced_records_of_an_earlier_run_are_a_gap() {
    let (dir, value) = (tempdir().unwrap(), vec![0; 40 << 10]);
    for (time_us, gaps) in [(10, vec![]), (11, vec![GapCause::NotRetained])] {
        let log = start(config(dir.path()));
        log.append(&write(time_us, "a/key", &value));
        assert_eq!(list(&log), (vec![time_us], gaps));
        log.close();
    }
}

#[test]
fn records_go_to_a_new_file_if_the_open_one_is_removed_or_truncated() {
    let faults: [fn(&Path) -> std::io::Result<()>; 2] =
        [|dir| fs::remove_dir_all(dir), |dir| fs::write(dir.join("0000000000"), "")];
    for fault in faults {
        let dir = tempdir().unwrap();
        let log = start(config(dir.path()));
        assert!(log.append_durably(&write(10, "a/key", b"value")));
        fault(&log.config.dir).unwrap();
        assert!(log.append_durably(&write(11, "a/key", b"value")));
        let (times, gaps) = list(&log);
        assert_eq!((times, gaps.len()), (vec![11], 1));
    }
}

#[test]
fn log_that_a_full_disk_has_emptied_has_a_gap_after_a_restart() {
    let dir = tempdir().unwrap();
    let log = start(config(dir.path()));
    assert!(log.append_durably(&write(10, "a/key", b"value")) && log.limit_to(0));
    log.close();
    assert_eq!(list(&start(config(dir.path()))), (vec![], vec![GapCause::NotRetained]));
}

#[test]
fn idle_log_creates_nothing_and_removes_expired_files() {
    let dir = tempdir().unwrap();
    let log = start(LogConfig { retention: Duration::from_millis(100), ..config(dir.path()) });
    assert_eq!((list(&log), log.config.dir.exists()), (Default::default(), false));
    assert!(log.append_durably(&write(10, "a/key", b"value")));
    let started_at = Instant::now();
    while fs::read_dir(&log.config.dir).unwrap().next().is_some() {
        assert!(started_at.elapsed() < Duration::from_secs(60));
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(list(&log), (vec![], vec![GapCause::NotRetained]));
}

#[test]
fn files_survive_a_start_with_a_wrong_clock_but_not_a_new_member() {
    let dir = tempdir().unwrap();
    let log = start(config(dir.path()));
    log.append(&write(10, "a/key", b"value"));
    log.close();
    fs::File::open(log.config.dir.join("0000000000")).unwrap().set_modified(UNIX_EPOCH).unwrap();
    assert_eq!(list(&start(config(dir.path()))).0, [10]);
    assert_eq!(list(&start(LogConfig { discards_existing: true, ..config(dir.path()) })), Default::default());
}

#[test]
fn purge_keeps_other_keys_with_the_entries_that_the_delete_found() {
    let dir = tempdir().unwrap();
    let log = start(config(dir.path()));
    log.append(&page(
        10,
        Stage::Saved { keys: 2 },
        &entries(&[("a/other", "saved"), ("a/secret", "hunter2")]),
    ));
    log.append(&page(
        11,
        Stage::Deleted { saved_us: Some(10), unsaved_keys: 0, is_last: true },
        &entries(&[("a/other", "rewritten")]),
    ));
    log.append(&write(12, "a/secret", b"hunter2"));
    assert_eq!([log.purge(b"a/s").unwrap(), log.purge(b"a/s").unwrap()], [2, 0]);
    assert!(
        !String::from_utf8_lossy(&fs::read(log.config.dir.join("0000000000")).unwrap()).contains("hunter2")
    );
    log.append(&write(13, "a/other", b"value"));
    assert_eq!(list(&log), (vec![5, 13], vec![GapCause::Purged]));
    let found = log.find_parts(&id(), "n2", 0).unwrap();
    let transitions = log.read_part(found.parts[&10]).unwrap();
    assert_eq!((found.unsaved_keys, found.has_gap, transitions.len()), (1, false, 1));
    assert_eq!(&transitions[0].before.siblings()[0].value()[..], b"rewritten");
}

#[test]
fn formats_are_frozen() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/history.txt"));
    let (mut segment, entries) = (MAGIC.to_vec(), entries(&[("a/key", "value")]));
    let mut bodies =
        vec![Body::Stop { seal: 7 }, Body::Undone { target_us: 9 }, Body::Purged { prefix: b"a/" }];
    bodies.extend(
        [Link::Anything, Link::Previous, Link::Seal(7)]
            .map(|link| Body::Checkpoint { link, prefixes: "a/," }),
    );
    bodies.extend(
        [Cause::Request, Cause::Import, Cause::Undo].map(|cause| {
            Body::Write(Write { client: client(), cause, key: b"k", before: b"b", after: b"a" })
        }),
    );
    bodies.extend(
        [Stage::Saved { keys: 1 }, Stage::Deleted { saved_us: Some(9), unsaved_keys: 2, is_last: true }]
            .map(|stage| page(0, stage, &entries).body),
    );
    bodies.iter().for_each(|body| Record { time_us: 1 << 50, body: *body }.encode_into(&mut segment));
    golden.check_encoding("segment", &segment);
    let text = id().to_text(ClusterId([9; 16]));
    golden.check_encoding("id", text.as_bytes());
    let mut frame = Vec::new();
    Record { time_us: 9, body: Body::RolledBack { from_us: 5, until_us: 7 } }.encode_into(&mut frame);
    golden.check_encoding("rolled back", &frame);
    let (mut frames, stamp) = (Vec::new(), model::Hlc::from_u64(5));
    let range = RangeRemoval { prefix: &b"a/"[..], start: Some(b"a/1"), end: None, saved_as: Some(7), stamp };
    let removals = [Target::Key, Target::Name(3), Target::Expiry]
        .map(|target| Body::Removal(Removal { key: 2, target, had_effect: true, stamp }));
    for body in removals.into_iter().chain([Body::RangeRemoval(range)]) {
        Record { time_us: 9, body }.encode_into(&mut frames);
    }
    golden.check_encoding("removals", &frames);
    golden.finish();
    assert_eq!(fuzz_file(&segment), bodies.len());
    assert_eq!([9, 8].map(|byte| ChangeId::parse(&text, ClusterId([byte; 16]))), [Some(id()), None]);
    for seed in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/history_file")).unwrap() {
        fuzz_file(&fs::read(seed.unwrap().path()).unwrap());
    }
}

#[test]
fn index_of_removals_answers_like_a_scan_and_reads_only_the_named_keys() {
    let dir = tempdir().unwrap();
    let log = start(config(dir.path()));
    for time_us in 10..610 {
        let removal = Removal {
            key: time_us % 300,
            target: Target::Key,
            had_effect: true,
            stamp: Hlc::new(time_us, 0),
        };
        log.append(&Record { time_us, body: Body::Removal(removal) });
    }
    let query = |key| RemovalQuery { change_us: 5, prefix: Vec::new(), fingerprints: [key, 999].into() };
    let index = log.find_removals(&query(1), 5, true).unwrap().1.unwrap();
    let look_up = |key| log.look_up_removals(&query(key), &index).map(|found| found.keys);
    for key in [0, 150, 299] {
        let scanned = log.find_removals(&query(key), 5, false).unwrap().0.keys;
        assert_eq!((scanned.len(), look_up(key)), (1, Some(scanned)));
    }
    fs::remove_dir_all(&log.config.dir).unwrap();
    assert_eq!([look_up(300), look_up(150)], [Some(Vec::new()), None]);
}
