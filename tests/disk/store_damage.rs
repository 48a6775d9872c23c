//! Tests of nodes whose files were damaged or lost while they were stopped. Such a node must recover from its
//! peers and must never serve wrong data.

use std::fs::{self, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use crate::support::{
    Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, parse_json, random_bytes, run_cli, wait_until,
};
use jiff::Timestamp;
use storage::{Batch, DAMAGED_RECORDS_MAX, Engine, EngineOptions, SledEngine, Space};

const KEYS: usize = 400;

fn key(number: usize) -> String {
    format!("k/{number}")
}

fn value(number: usize) -> Vec<u8> {
    random_bytes(number as u64, 500 + number * 7)
}

/// Damages n3's store while the node is stopped. After the restart, n3 must respond to every read with the
/// correct value or with 503, and must eventually be verified in sync with its peers.
fn assert_recovers(damage: impl Fn(&Path)) {
    assert_recovers_with(damage, |node| node.start());
}

fn assert_recovers_with(damage: impl Fn(&Path), start: impl Fn(&mut Node)) {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    for number in 0..KEYS {
        cluster.api(number % 3).put(&key(number), value(number));
    }
    cluster.api(0).put("deleted", "x");
    cluster.wait_equal_roots();
    cluster.api(1).delete("deleted");
    cluster.wait_equal_roots();
    cluster.nodes[2].stop();
    damage(&cluster.nodes[2].data_dir.join("engine"));
    start(&mut cluster.nodes[2]);
    let api = cluster.api(2);
    let mut verified = 0;
    wait_until("n3 returns every value", WAIT_TIMEOUT, || {
        while verified < KEYS {
            let (key, response) = (key(verified), api.fetch(&format!("/v1/kv/{}", key(verified)))?);
            match response.status {
                200 => assert!(response.body == value(verified), "{key} has the wrong value"),
                503 => return Err(response.text()),
                status => panic!("{key}: {status} {}", response.text()),
            }
            verified += 1;
        }
        Ok(())
    });
    assert_eq!(api.get_value("deleted"), None);
    // The root may differ from the earlier one, because the tombstone may have been collected since.
    cluster.wait_in_sync(Timestamp::now());
    let view = cluster.nodes[2].view();
    assert_eq!((view.keys, view.members.len()), (KEYS as u64, 3));
}

/// Kills the node at many points during startup, and then starts it normally.
fn start_with_repeated_kills(node: &mut Node) {
    for milliseconds in [0, 5, 10, 15, 20, 25, 30, 40, 50, 60, 80, 100, 130] {
        node.start();
        thread::sleep(Duration::from_millis(milliseconds));
        node.kill9();
    }
    node.start();
}

fn sled_db_path(engine: &Path) -> PathBuf {
    engine.join("db")
}

#[test]
fn removed_store_is_refilled() {
    assert_recovers(|engine| fs::remove_dir_all(engine).unwrap());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn removed_store_is_refilled_despite_kills_during_startup() {
    // Wherever a start is interrupted, the next start must still detect that data is missing.
    assert_recovers_with(|engine| fs::remove_dir_all(engine).unwrap(), start_with_repeated_kills);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn wiped_node_joins_once_despite_kills_during_join() {
    assert_recovers_with(
        |engine| fs::remove_dir_all(engine.parent().unwrap()).unwrap(),
        start_with_repeated_kills,
    );
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn recovers_from_partly_overwritten_store() {
    assert_recovers(|engine| {
        let path = sled_db_path(engine);
        let bytes = fs::metadata(&path).unwrap().len();
        let mut file = OpenOptions::new().write(true).open(path).unwrap();
        file.seek(SeekFrom::Start(bytes / 4)).unwrap();
        file.write_all(&random_bytes(99, usize::try_from(bytes / 2).unwrap())).unwrap();
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn recovers_from_truncated_store() {
    assert_recovers(|engine| {
        let file = OpenOptions::new().write(true).open(sled_db_path(engine)).unwrap();
        file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn silently_missing_records_are_fetched_again() {
    assert_recovers(|engine| {
        let engine = SledEngine::open(engine, &EngineOptions::default()).unwrap().engine;
        let mut batch = Batch::new();
        for key in (0..5).map(|number| model::Key::new(key(number)).unwrap()) {
            batch.remove(Space::Entries, [&key.token().0.to_be_bytes(), key.as_bytes()].concat());
        }
        engine.apply(&batch).unwrap();
        engine.flush().unwrap();
    });
}

/// A start leaves such a file if it is killed, or the disk fills up, while the engine writes its snapshot.
#[test]
fn leftovers_of_interrupted_start_are_harmless() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    api.put("k", "v");
    cluster.nodes[0].stop();
    let dir = cluster.nodes[0].data_dir.clone();
    fs::write(dir.join("engine/snap.FFFFFFFFFFFFFFFF.generating"), b"").unwrap();
    cluster.nodes[0].start_and_wait();
    assert_eq!(api.get_value("k"), Some(b"v".to_vec()));
    assert!(!dir.join("engine.damaged.1").exists());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn stop_during_store_open_exits_cleanly_and_keeps_data() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    for number in 0..KEYS {
        cluster.api(0).put(&key(number), value(number));
    }
    cluster.nodes[0].kill9();
    for milliseconds in [0, 5, 20, 50, 100] {
        let log_offset = cluster.nodes[0].log().len();
        cluster.nodes[0].start();
        wait_until("the node is starting", WAIT_TIMEOUT, || {
            let log = cluster.nodes[0].log().split_off(log_offset);
            if log.contains("starting") { Ok(()) } else { Err(log) }
        });
        thread::sleep(Duration::from_millis(milliseconds));
        cluster.nodes[0].terminate();
        assert_eq!(cluster.nodes[0].wait_exit().code(), Some(0));
    }
    cluster.nodes[0].start_and_wait();
    for number in 0..KEYS {
        assert!(cluster.api(0).get_value(&key(number)) == Some(value(number)), "{}", key(number));
    }
}

/// Overwrites sled's log and all of its snapshots.
fn corrupt_engine(node: &Node) {
    for file in fs::read_dir(node.data_dir.join("engine")).unwrap().map(|file| file.unwrap().path()) {
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        if name == "db" || name.starts_with("snap.") {
            fs::write(&file, vec![7; fs::metadata(&file).unwrap().len() as usize]).unwrap();
        }
    }
    // Without a snapshot, sled would treat the overwritten log as a new database.
    fs::write(node.data_dir.join("engine/snap.0000000000000001"), b"not a snapshot at all").unwrap();
}

#[test]
fn single_node_with_damaged_store_refuses_to_start_empty() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    cluster.nodes[0].stop();
    corrupt_engine(&cluster.nodes[0]);
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait_exit().code(), Some(2));
    let log = cluster.nodes[0].log();
    assert!(log.contains("damaged data") && log.contains("restore a backup"), "{log}");
    assert!(cluster.nodes[0].data_dir.join("engine/db").exists());
}

#[test]
fn no_node_reports_recovery_when_all_stores_are_lost() {
    // The first node to resume has contacted all the others, which then learn the outcome from it.
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    cluster.wait_equal_roots();
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    cluster.nodes.iter().for_each(corrupt_engine);
    cluster.nodes.iter_mut().for_each(Node::start);
    for node in &cluster.nodes {
        let full_log = wait_until("the node logs the outcome", WAIT_TIMEOUT, || {
            let log = node.log();
            if log.contains("not healed: every member") { Ok(log) } else { Err(log) }
        });
        assert!(full_log.contains("moved aside") && !full_log.contains(" healed "), "{full_log}");
        assert!(node.data_dir.join("engine.damaged.1/why").exists());
    }
    for api in cluster.apis() {
        assert_eq!(api.fetch("/v1/cluster").unwrap().json()["damage"]["healed"], false);
        for target in ["/readyz", "/v1/kv/k", "/v1/kv/k?r=quorum"] {
            let response = api.fetch(target).unwrap();
            assert!(response.status == 503 && response.text().contains("data-lost"), "{}", response.text());
        }
    }
    run_cli(cluster.api(1), &["accept-loss", "--yes"]).expect_code(0);
    cluster.start_all();
    cluster.assert_everywhere("k", None);
}

#[test]
fn new_member_refuses_clients_if_the_only_source_of_its_data_has_lost_it() {
    let slow_repair = ["--repair-max-bytes-per-second=128KiB"];
    let mut cluster = Cluster::start(1, &slow_repair);
    (0..100).for_each(|number| drop(cluster.api(0).put(&key(number), random_bytes(number as u64, 100_000))));
    cluster.add_node("n2", &slow_repair).start();
    cluster.nodes[1].wait_view("two members", |view| view.members.len() == 2);
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    corrupt_engine(&cluster.nodes[0]);
    for node in &mut cluster.nodes {
        node.flags.clear();
        node.start();
    }
    wait_until("n2 reports the loss", WAIT_TIMEOUT, || {
        let response = cluster.api(1).fetch("/v1/kv/k")?;
        assert_eq!(response.status, 503);
        response.text().contains("data-lost").then_some(()).ok_or(response.text())
    });
}

/// The engine can read all of its rows here, so recovering a copy of it would yield the same corrupt records.
#[test]
fn store_with_many_damaged_records_is_moved_aside_once() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    cluster.wait_equal_roots();
    cluster.nodes[1].stop();
    let dir = cluster.nodes[1].data_dir.clone();
    let opened = SledEngine::open(&dir.join("engine"), &EngineOptions::default()).unwrap();
    let mut batch = Batch::new();
    for number in 0..=DAMAGED_RECORDS_MAX {
        batch.put(Space::Entries, [&number.to_be_bytes()[..], b"key"].concat(), &b"no record"[..]);
    }
    opened.engine.apply(&batch).unwrap();
    opened.engine.flush().unwrap();
    drop(opened);
    cluster.nodes[1].start_and_wait();
    assert_eq!(cluster.api(1).get_value("k"), Some(b"v".to_vec()));
    assert!(dir.join("engine.damaged.1").exists() && !dir.join("engine.damaged.2").exists());
}

/// After a clean stop, startup reads only the digests. The scrub verifies the rest and reports its progress.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn scrub_verifies_whole_store_after_clean_stop() {
    let flags = [FAST_REPAIR, &["--scrub-bytes-per-second", "1GB"]].concat();
    let mut cluster = Cluster::start(1, &flags);
    let api = cluster.api(0);
    let scrub_status = || {
        let status = parse_json(&run_cli(api, &["status", "--json"]).expect_code(0));
        status["members"][0]["scrub"].clone()
    };
    // The store was empty when it was opened, so it counts as fully verified.
    let first = scrub_status();
    assert!(first["oldest_unverified_age_ms"].as_u64().is_some_and(|age| age < 600_000), "{first:#}");
    assert_eq!((&first["passes"], &first["bytes_per_second"]), (&0.into(), &1_000_000_000.into()));
    for number in 0..KEYS {
        api.put(&key(number), value(number));
    }
    api.delete(&key(0));
    cluster.nodes[0].stop();
    cluster.nodes[0].start_and_wait();
    let after = wait_until("the scrub completes a pass", WAIT_TIMEOUT, || {
        let current = scrub_status();
        (current["passes"] == 1).then_some(current.clone()).ok_or(current.to_string())
    });
    assert_eq!((&after["entries"], &after["running"]), (&KEYS.into(), &false.into()));
    assert!(
        after["bytes"].as_u64().unwrap() > (0..KEYS).map(|number| value(number).len() as u64).sum(),
        "{after}"
    );
    assert!(after["oldest_unverified_age_ms"].is_u64());
    // The completed pass is persisted, so the next start does not scrub again.
    cluster.nodes[0].stop();
    cluster.nodes[0].start_and_wait();
    let after_restart = scrub_status();
    assert_eq!((&after_restart["passes"], &after_restart["running"]), (&0.into(), &false.into()));
    assert!(after_restart["oldest_unverified_age_ms"].as_u64() >= after["oldest_unverified_age_ms"].as_u64());
}

#[test]
fn full_disk_stops_writes_with_reason_and_keeps_acknowledged_data() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let node = &mut cluster.nodes[0];
    // A file size limit, in units of 512 bytes, simulates a full disk. Without the trap, SIGXFSZ would kill
    // the process at the limit.
    let mut limited_command = Command::new("sh");
    limited_command.args(["-c", "trap '' XFSZ; ulimit -f 8192; exec \"$0\" \"$@\""]);
    let serve = node.command();
    limited_command.arg(serve.get_program()).args(serve.get_args());
    node.start_with(limited_command);
    node.wait_ready();
    let api = cluster.api(0);
    let mut acknowledged = 0;
    let rejection = loop {
        let response = api.try_put(&key(acknowledged), random_bytes(acknowledged as u64, 100_000)).unwrap();
        if !response.is_success() {
            break response;
        }
        acknowledged += 1;
        assert!(acknowledged < 1_000, "the file size limit has no effect");
    };
    assert_eq!((rejection.status, rejection.problem_type().as_deref()), (503, Some("writes-stopped")));
    assert!(rejection.text().contains("File too large"), "{}", rejection.text());
    let ready = api.fetch("/readyz").unwrap();
    assert!(ready.status == 503 && ready.text().contains("File too large"), "{}", ready.text());
    for attempt in [api.try_put("small", "x"), api.try_delete(&key(0))] {
        assert_eq!(attempt.unwrap().problem_type().as_deref(), Some("writes-stopped"));
    }
    cluster.nodes[0].terminate();
    cluster.nodes[0].wait_exit();
    cluster.nodes[0].start_and_wait();
    for number in 0..acknowledged {
        assert!(api.get_value(&key(number)) == Some(random_bytes(number as u64, 100_000)), "{}", key(number));
    }
    assert_eq!(api.get_value("small"), None);
    api.put("small", "x");
}
