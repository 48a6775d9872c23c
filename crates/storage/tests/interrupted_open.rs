//! Tests that no durable write is lost if opening an engine is interrupted at any point by a kill or a full
//! disk.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use storage::EngineKind;

use crate::common::{copy_dir, on_each_engine};
use crate::disk::{ChildProcess, assert_durable_writes_survive, parse_last_durable};

/// The size of a segment of sled's log.
const SEGMENT_BYTES: u64 = 2 << 20;

/// Performs `write_count` writes in a child process, and returns the number of the last stored write.
fn write_and_exit(kind: EngineKind, base_dir: &Path, write_count: u64) -> u64 {
    let output = ChildProcess::new(kind, base_dir, write_count).into_command().output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_durable_writes_survive(
        kind,
        base_dir,
        parse_last_durable(&String::from_utf8_lossy(&output.stdout)),
        "after the initial writes",
    )
}

/// Creates an engine whose process was killed, so that the next open has to recover it. Returns the number of
/// the last write that must survive. fjall needs enough writes to outgrow its preallocated journal.
fn prepare_crashed_engine(kind: EngineKind, base_dir: &Path, write_count: u64) -> u64 {
    match kind {
        EngineKind::Sled => {
            write_and_exit(kind, base_dir, write_count).max(write_and_kill(kind, base_dir, 1).0)
        }
        EngineKind::Fjall => write_and_kill(kind, base_dir, 600).0,
    }
}

/// Starts a writing child and kills it once write `durable_min` is durable. Returns the number of the last
/// durable write and the time that the child took to open the engine.
fn write_and_kill(kind: EngineKind, base_dir: &Path, durable_min: u64) -> (u64, Duration) {
    let started_at = Instant::now();
    let mut child =
        ChildProcess::new(kind, base_dir, 1_000).into_command().stderr(Stdio::null()).spawn().unwrap();
    let (mut open_duration, mut last_write) = (Duration::ZERO, 0);
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok) {
        if line.ends_with("open") {
            open_duration = started_at.elapsed();
        }
        last_write = parse_last_durable(&line);
        if last_write >= durable_min {
            break;
        }
    }
    child.kill().unwrap();
    child.wait().unwrap();
    (last_write, open_duration)
}

/// Repeatedly kills one child after its first durable write, and a second child at a random point while it
/// opens the engine.
fn kill_during_open(kind: EngineKind, kill_count: u64, seed: u64) {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let temp_dir = tempfile::tempdir().unwrap();
    let mut last_write = write_and_exit(kind, temp_dir.path(), 200);
    let mut interrupted = 0;
    for kill in 0..kill_count {
        let (last_durable, open_duration) = write_and_kill(kind, temp_dir.path(), 1);
        assert!(
            last_durable > last_write,
            "after {kill} kills: durable write {last_durable} is not newer than write {last_write}"
        );
        let mut child =
            ChildProcess::new(kind, temp_dir.path(), 0).into_command().stderr(Stdio::null()).spawn().unwrap();
        std::thread::sleep(open_duration.mul_f64(rng.random_range(0.0..1.1)));
        interrupted += u64::from(child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
        last_write = assert_durable_writes_survive(
            kind,
            temp_dir.path(),
            last_durable,
            &format!("after {kill} kills"),
        );
    }
    println!("{interrupted} of {kill_count} opens were interrupted");
}

/// For each amount of free space, starts the child twice, as a service manager would, and then verifies the
/// engine without a space limit. sled fills its last log segment first, so each amount is also tested in
/// addition to the remainder of that segment.
fn open_with_free_space(kind: EngineKind, free_amounts: impl Iterator<Item = u64>) {
    let temp_dir = tempfile::tempdir().unwrap();
    let template_dir = temp_dir.path().join("good");
    let initial_last_write = prepare_crashed_engine(kind, &template_dir, 120);
    let (mut refused, mut opened) = (0, 0);
    let segment_remaining = match kind {
        EngineKind::Sled => {
            SEGMENT_BYTES - template_dir.join("engine/db").metadata().unwrap().len() % SEGMENT_BYTES
        }
        EngineKind::Fjall => SEGMENT_BYTES,
    };
    for free_bytes in free_amounts.flat_map(|free_bytes| [free_bytes, segment_remaining + free_bytes]) {
        let work_dir = temp_dir.path().join("left");
        copy_dir(&template_dir, &work_dir);
        let mut last_write = initial_last_write;
        for _ in 0..2 {
            let output = ChildProcess::new(kind, &work_dir, 30)
                .with_free_space(&work_dir, free_bytes)
                .into_command()
                .output()
                .unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            last_write = last_write.max(parse_last_durable(&stdout));
            let has_opened = stdout.contains("open\n");
            (refused, opened) = (refused + u64::from(!has_opened), opened + u64::from(has_opened));
        }
        assert_durable_writes_survive(
            kind,
            &work_dir,
            last_write,
            &format!("after opening with {free_bytes} bytes free"),
        );
        std::fs::remove_dir_all(work_dir).unwrap();
    }
    println!("{refused} opens failed, {opened} succeeded and wrote until the disk was full");
    assert!(
        opened > 0 && (refused > 0 || kind == EngineKind::Fjall),
        "expected some opens to succeed and, with sled, some to fail"
    );
}

on_each_engine! {
    #[ignore = "large: .ci/run large runs it"]
    open_survives_kill_at_any_file_change,
    #[ignore = "takes minutes: cargo test -p mangrove-storage kills_while -- --ignored --nocapture"]
    survives_300_kills_while_opening,
    #[ignore = "heavy: .ci/run heavy runs it"]
    full_disk_during_open_loses_nothing,
    #[ignore = "takes minutes: cargo test -p mangrove-storage every_amount -- --ignored --nocapture"]
    open_survives_every_amount_of_free_space_up_to_8_mib,
}

/// Returns the seed, which is fixed unless `TEST_SEED` overrides it, as `.ci/run search` does.
fn test_seed() -> u64 {
    std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap())
}

/// Kills the child at each successive file change that it makes while opening the engine.
fn open_survives_kill_at_any_file_change(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let template_dir = temp_dir.path().join("good");
    let last_write = prepare_crashed_engine(kind, &template_dir, 40);
    // fjall's directory is large and slow to copy, so only every seventh change is tested.
    let (mut kill_at, step) = if kind == EngineKind::Fjall { ((test_seed() % 5) as u32, 7) } else { (0, 1) };
    loop {
        let work_dir = temp_dir.path().join("left");
        copy_dir(&template_dir, &work_dir);
        let status = ChildProcess::new(kind, &work_dir, 0)
            .killed_at(&work_dir, kill_at)
            .into_command()
            .output()
            .unwrap()
            .status;
        assert_durable_writes_survive(kind, &work_dir, last_write, &format!("killed at change {kill_at}"));
        std::fs::remove_dir_all(work_dir).unwrap();
        if status.success() {
            break;
        }
        kill_at += step;
    }
    println!("tested {kill_at} changes in steps of {step}");
    assert!(kill_at > 5);
}

fn survives_300_kills_while_opening(kind: EngineKind) {
    kill_during_open(kind, 300, test_seed());
}

fn full_disk_during_open_loses_nothing(kind: EngineKind) {
    let free_amounts: &[u64] = if kind == EngineKind::Fjall { &[0, 1_000] } else { &[0, 4, 8, 1_000, 4_000] };
    open_with_free_space(kind, free_amounts.iter().map(|kib| kib << 10));
}

fn open_survives_every_amount_of_free_space_up_to_8_mib(kind: EngineKind) {
    let blocks = (0..32).chain((32..2_048).step_by(16));
    open_with_free_space(kind, blocks.map(|block| block * 4_096));
}
