//! Starts that are broken off: by a kill at any moment, by a disk that is full at any moment. The next one has all that was durable.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use storage::EngineKind;

use crate::common::{copy, on_each_engine};
use crate::disk::{Child, assert_kept, durable};

/// Of the engine's log, in bytes.
const SEGMENT: u64 = 2 << 20;

/// Makes so many writes, and gives the last one that is there.
fn write(kind: EngineKind, home: &Path, writes: u64) -> u64 {
    let output = Child::new(kind, home, writes).command().output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_kept(kind, home, durable(&String::from_utf8_lossy(&output.stdout)), "at first")
}

/// Leaves an engine that was killed, and whose opening has something to do. Gives the last write that is there. One of them has to
/// have written more than its journal has room for.
fn leave(kind: EngineKind, home: &Path, writes: u64) -> u64 {
    match kind {
        EngineKind::Sled => write(kind, home, writes).max(write_and_kill(kind, home, 1).0),
        EngineKind::Fjall => write_and_kill(kind, home, 600).0,
    }
}

/// Starts, makes writes until this one is durable, and is killed. Gives the last one that is, and how long opening took.
fn write_and_kill(kind: EngineKind, home: &Path, least: u64) -> (u64, Duration) {
    let began = Instant::now();
    let mut child = Child::new(kind, home, 1_000).command().stderr(Stdio::null()).spawn().unwrap();
    let (mut opens, mut last) = (Duration::ZERO, 0);
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok) {
        if line.ends_with("open") {
            opens = began.elapsed();
        }
        last = durable(&line);
        if last >= least {
            break;
        }
    }
    child.kill().unwrap();
    child.wait().unwrap();
    (last, opens)
}

/// A start with one write, a kill; then a start that is killed somewhere on its way.
fn kill_openings(kind: EngineKind, kills: u64, seed: u64) {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let home = tempfile::tempdir().unwrap();
    let mut last = write(kind, home.path(), 200);
    let mut broken_off = 0;
    for kill in 0..kills {
        let (durable, opens) = write_and_kill(kind, home.path(), 1);
        assert!(durable > last, "after {kill} kills: {durable} is durable, where {last} was there");
        let mut child = Child::new(kind, home.path(), 0).command().stderr(Stdio::null()).spawn().unwrap();
        std::thread::sleep(opens.mul_f64(rng.random_range(0.0..1.1)));
        broken_off += u64::from(child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
        last = assert_kept(kind, home.path(), durable, &format!("after {kill} kills"));
    }
    println!("{broken_off} of {kills} starts were broken off");
}

/// Starts with so much room on the disk, twice, as a service manager would, and then with enough. A half of them has so much more
/// than the engine needs to fill its last segment, which it does first.
fn start_with_room(kind: EngineKind, rooms: impl Iterator<Item = u64>) {
    let home = tempfile::tempdir().unwrap();
    let good = home.path().join("good");
    let before = leave(kind, &good, 120);
    let (mut refused, mut opened) = (0, 0);
    let unfilled = match kind {
        EngineKind::Sled => SEGMENT - good.join("engine/db").metadata().unwrap().len() % SEGMENT,
        EngineKind::Fjall => SEGMENT,
    };
    for room in rooms.flat_map(|room| [room, unfilled + room]) {
        let left = home.path().join("left");
        copy(&good, &left);
        let mut last = before;
        for _ in 0..2 {
            let output = Child::new(kind, &left, 30).with_room(&left, room).command().output().unwrap();
            let said = String::from_utf8_lossy(&output.stdout).into_owned();
            last = last.max(durable(&said));
            let opens = said.contains("open\n");
            (refused, opened) = (refused + u64::from(!opens), opened + u64::from(opens));
        }
        assert_kept(kind, &left, last, &format!("after starts with room for {room} bytes"));
        std::fs::remove_dir_all(left).unwrap();
    }
    println!("{refused} starts were refused, {opened} went on until the disk was full");
    assert!(opened > 0 && (refused > 0 || kind == EngineKind::Fjall), "it opens without any room");
}

on_each_engine! {
    #[ignore = "large: .ci/run large runs it"]
    a_kill_at_any_change_that_an_opening_makes_takes_nothing,
    #[ignore = "takes minutes: cargo test -p mangrove-storage kills_while -- --ignored --nocapture"]
    three_hundred_kills_while_the_engine_opens_take_nothing,
    a_disk_that_is_full_while_the_engine_opens_takes_nothing,
    #[ignore = "takes minutes: cargo test -p mangrove-storage every_amount -- --ignored --nocapture"]
    starts_with_every_amount_of_room_up_to_eight_mebibytes_take_nothing,
}

/// The seed is fixed unless `TEST_SEED` names another, as `.ci/run search` does.
fn test_seed() -> u64 {
    std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap())
}

/// Each change that an opening makes to its files is the last one in its turn.
fn a_kill_at_any_change_that_an_opening_makes_takes_nothing(kind: EngineKind) {
    let home = tempfile::tempdir().unwrap();
    let good = home.path().join("good");
    let last = leave(kind, &good, 40);
    // With one engine each copy is large, and a tenth of the changes takes as long.
    let (mut changes, step) = if kind == EngineKind::Fjall { ((test_seed() % 5) as u32, 7) } else { (0, 1) };
    loop {
        let left = home.path().join("left");
        copy(&good, &left);
        let status = Child::new(kind, &left, 0).killed_at(&left, changes).command().output().unwrap().status;
        assert_kept(kind, &left, last, &format!("killed at change {changes}"));
        std::fs::remove_dir_all(left).unwrap();
        if status.success() {
            break;
        }
        changes += step;
    }
    println!("{changes} changes, every {step}");
    assert!(changes > 5);
}

fn three_hundred_kills_while_the_engine_opens_take_nothing(kind: EngineKind) {
    kill_openings(kind, 300, test_seed());
}

fn a_disk_that_is_full_while_the_engine_opens_takes_nothing(kind: EngineKind) {
    let rooms: &[u64] = if kind == EngineKind::Fjall { &[0, 1_000] } else { &[0, 4, 8, 1_000, 4_000] };
    start_with_room(kind, rooms.iter().map(|kib| kib << 10));
}

fn starts_with_every_amount_of_room_up_to_eight_mebibytes_take_nothing(kind: EngineKind) {
    let blocks = (0..32).chain((32..2_048).step_by(16));
    start_with_room(kind, blocks.map(|block| block * 4_096));
}
