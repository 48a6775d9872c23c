//! Tests of recovery from individual corrupt records. A running node removes such a record, saves its bytes
//! for inspection, and fetches the entry from its peers. It does so in a new incarnation of the same process.

use std::fs;

use crate::support::{
    Api, Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, parse_json, random_bytes, run_cli, wait_until,
};
use model::Key;
use serde_json::Value;
use storage::{Batch, Engine, EngineOptions, SledEngine, Space};

const KEYS: usize = 60;
/// Disables the scrub, so that a read is the first to find the corrupt record.
const NO_SCRUB: &[&str] = &["--repair-interval", "200ms", "--scrub-bytes-per-second", "0"];

fn key(number: usize) -> String {
    format!("k/{number}")
}

fn value(number: usize) -> Vec<u8> {
    random_bytes(number as u64, 100 + number * 700)
}

/// Flips a bit after the header of each key's record, and returns the corrupted records. The node must have
/// stopped cleanly, so that its next start reads only the headers and misses the corruption.
fn corrupt_records(node: &Node, keys: &[String]) -> Vec<Vec<u8>> {
    let engine = SledEngine::open(&node.data_dir.join("engine"), &EngineOptions::default()).unwrap().engine;
    let damaged = keys.iter().map(|text| {
        let key = Key::new(text.as_bytes().to_vec()).unwrap();
        let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
        let mut record = engine.get(Space::Entries, &engine_key).unwrap().unwrap().to_vec();
        let offset = record.len() * 3 / 4;
        record[offset] ^= 0x10;
        let mut batch = Batch::new();
        batch.put(Space::Entries, engine_key, record.clone());
        engine.apply(&batch).unwrap();
        record
    });
    let damaged = damaged.collect();
    engine.flush().unwrap();
    damaged
}

fn damage_report(api: Api) -> Value {
    api.fetch("/v1/cluster").unwrap().json()["damage"].clone()
}

fn wait_recovered(api: Api) -> Value {
    wait_until("the node has recovered", WAIT_TIMEOUT, || {
        let damage = damage_report(api);
        if damage["healed"] == true { Ok(damage) } else { Err(damage.to_string()) }
    })
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

#[test]
fn read_of_damaged_record_triggers_recovery() {
    // Garbage collection is off, because it would find the corrupt tombstone before the read does.
    let mut cluster = Cluster::start(3, &[NO_SCRUB, &["--forget-deletes", "off"]].concat());
    for number in 0..KEYS {
        cluster.api(number % 3).put(&key(number), value(number));
    }
    cluster.api(0).put("deleted", "x");
    cluster.wait_equal_roots();
    cluster.api(1).delete("deleted");
    cluster.wait_equal_roots();
    cluster.nodes[2].stop();
    let corrupted_keys = [key(7), key(40), "deleted".to_owned()];
    let corrupted_records = corrupt_records(&cluster.nodes[2], &corrupted_keys);
    cluster.nodes[2].start_and_wait();
    let (api, pid) = (cluster.api(2), cluster.nodes[2].pid());
    assert_eq!(damage_report(api), Value::Null, "the damage should still be undetected");
    // The corrupt record is never returned, and the original value is recovered.
    let response = api.fetch("/v1/kv/k/7").unwrap();
    assert_eq!(response.status, 503, "{}", response.text());
    let report = wait_recovered(api);
    assert_eq!(
        (&report["records"], &report["held_again"], &report["held_by_none"]),
        (&3.into(), &3.into(), &0.into())
    );
    cluster.nodes[2].wait_ready();
    for number in 0..KEYS {
        assert!(api.get_value(&key(number)) == Some(value(number)), "{}", key(number));
    }
    assert_eq!(api.get_value("deleted"), None);
    cluster.wait_equal_roots();
    assert_eq!(cluster.nodes[2].pid(), pid);
    assert!(cluster.nodes[2].is_alive());
    api.put("after", "works");
    cluster.wait_everywhere("after", Some("works"));
    crate::support::wait_status_text(
        cluster.api(0),
        &["n3 detected lost records", "all records were recovered"],
    );
    let file = cluster.nodes[2].data_dir.join("damaged");
    assert_eq!(report["kept_in"], file.to_str().unwrap());
    let saved = fs::read(file).unwrap();
    assert!(
        corrupted_records.iter().all(|bytes| contains(&saved, bytes)),
        "the corrupt bytes should be saved"
    );
    let log = cluster.nodes[2].wait_log("healed", 1);
    assert!(log.contains("taken out of the store"), "{log}");
    // The next start finds no damage.
    cluster.nodes[2].stop();
    cluster.nodes[2].start_and_wait();
    assert_eq!(damage_report(api), Value::Null);
    cluster.wait_equal_roots();
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn scrub_finds_and_repairs_damage_under_load() {
    let mut cluster = Cluster::start(3, &[FAST_REPAIR, &["--scrub-bytes-per-second", "1GB"]].concat());
    for number in 0..KEYS {
        cluster.api(0).put(&key(number), value(number));
    }
    cluster.wait_equal_roots();
    cluster.nodes[1].stop();
    corrupt_records(&cluster.nodes[1], &[key(3)]);
    cluster.nodes[1].start();
    let workload = cluster.start_workload(1, "w/");
    let report = wait_recovered(cluster.api(1));
    assert_eq!((&report["records"], &report["held_again"]), (&1.into(), &1.into()));
    workload.wait_more_writes(&cluster.apis(), 5);
    let ledger = workload.finish();
    cluster.wait_equal_roots();
    ledger.assert_no_violations(&cluster.apis());
    for number in 0..KEYS {
        assert!(cluster.api(1).get_value(&key(number)) == Some(value(number)), "{}", key(number));
    }
}

#[test]
fn single_node_continues_without_damaged_record_once_the_loss_is_accepted() {
    let mut cluster = Cluster::start(1, NO_SCRUB);
    let api = cluster.api(0);
    for number in 0..KEYS {
        api.put(&key(number), value(number));
    }
    cluster.nodes[0].stop();
    corrupt_records(&cluster.nodes[0], &[key(7)]);
    cluster.nodes[0].start_and_wait();
    assert_eq!(api.fetch("/v1/kv/k/7").unwrap().status, 503);
    cluster.nodes[0].wait_log("not healed: there is no other member", 1);
    let report = damage_report(api);
    assert_eq!(report["healed"], false);
    assert_eq!((&report["held_again"], &report["held_by_none"]), (&0.into(), &1.into()));
    for target in ["/readyz", "/v1/kv/k/7", "/v1/kv/k/8"] {
        let response = api.fetch(target).unwrap();
        assert!(response.status == 503 && response.text().contains("accept-loss"), "{}", response.text());
    }
    assert_eq!(parse_json(&run_cli(api, &["status", "--json"]))["members"][0]["damage"], report);
    run_cli(api, &["accept-loss", "--yes"]).expect_code(0);
    assert_eq!(api.get_value(&key(7)), None);
    for number in (0..KEYS).filter(|number| *number != 7) {
        assert!(api.get_value(&key(number)) == Some(value(number)), "{}", key(number));
    }
    api.put(&key(7), "again");
    assert_eq!(api.get_text(&key(7)).as_deref(), Some("again"));
}

/// A node that is killed at any point during recovery must still know that a record is missing.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn recovery_resumes_after_kill() {
    let mut cluster = Cluster::start(3, NO_SCRUB);
    for number in 0..KEYS {
        cluster.api(0).put(&key(number), value(number));
    }
    cluster.wait_equal_roots();
    for wait_ms in [0, 1, 2, 4, 8, 16, 30, 60] {
        cluster.nodes[2].stop();
        corrupt_records(&cluster.nodes[2], &[key(7)]);
        cluster.nodes[2].start_and_wait();
        assert_eq!(cluster.api(2).fetch("/v1/kv/k/7").unwrap().status, 503);
        std::thread::sleep(std::time::Duration::from_millis(wait_ms));
        cluster.nodes[2].kill9();
        cluster.nodes[2].start();
        wait_until("the key is recovered", WAIT_TIMEOUT, || {
            let response = cluster.api(2).fetch("/v1/kv/k/7")?;
            match response.status {
                200 => assert!(response.body == value(7)),
                503 => return Err(response.text()),
                status => panic!("{status} {}", response.text()),
            }
            Ok(())
        });
        cluster.wait_equal_roots();
    }
}
