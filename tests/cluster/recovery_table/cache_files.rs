//! Applies faults to a member's hints and saved sketch alone. The member must lose no data, and a peer that was away must
//! catch up without them.

use std::fs;
use std::path::Path;

use hyper::Method;
use serde_json::json;

use super::Moment::{self, AtStart, WhileRunning};
use super::setup::fill_disk;
use super::{Fault, check_all};
use crate::cluster::hints::{has_hint_file, put_all, run_batches, wait_hints};
use crate::support::{Cluster, FAST_REPAIR, Node, SmallDisk, WAIT_TIMEOUT, wait_until};

/// A store with this many keys saves its sketch.
const OLD_KEYS: usize = 4_200;
const DELETED_KEYS: usize = 100;
/// The hints of this many keys are written to the file.
const MISSED_KEYS: usize = 1_000;

fn start_with_shim(node: &mut Node, shim: &Path, variable: &str, switch: &Path) {
    let mut command = node.command();
    command.env("LD_PRELOAD", shim).env(variable, switch);
    node.start_with(command);
    node.wait_ready();
}

fn flip_bits(node: &Node) {
    for path in ["engine/hints", "engine/sketch"].map(|name| node.data_dir.join(name)) {
        if let Ok(mut bytes) = fs::read(&path) {
            bytes[100] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
}

fn check(case @ (fault, moment): (Fault, Moment), shim: &Path) {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    let api = cluster.api(0);
    let switch = cluster.temp_dir().join("switch");
    let variable = if fault == Fault::DiskHung { "HANG_CACHE" } else { "FAIL_CACHE" };
    start_with_shim(&mut cluster.nodes[0], shim, variable, &switch);
    cluster.start_all();
    put_all(api, 0..OLD_KEYS, "old");
    cluster.wait_equal_roots();
    cluster.nodes[1].stop();
    put_all(api, OLD_KEYS..OLD_KEYS + MISSED_KEYS, "new");
    let node = &mut cluster.nodes[0];
    wait_hints(node);

    if moment == AtStart {
        node.stop();
        assert!(node.data_dir.join("engine/sketch").exists(), "{case:?}");
    }
    match fault {
        Fault::FlippedBit => flip_bits(node),
        _ => fs::write(&switch, "").unwrap(),
    }
    if moment == AtStart {
        start_with_shim(node, shim, variable, &switch);
    }
    if fault == Fault::DiskHung {
        wait_until(format!("{case:?}: the member reports its disk"), WAIT_TIMEOUT, || {
            let text = api.send(Method::PUT, "/v1/kv/k/0", &[], vec![b'v'; 4_000])?.text();
            if text.contains(" hangs: ") { Ok(()) } else { Err(text) }
        });
        fs::remove_file(&switch).unwrap();
        node.wait_ready();
    }
    put_all(api, OLD_KEYS + MISSED_KEYS..OLD_KEYS + 2 * MISSED_KEYS, "new");
    run_batches(api, 0..DELETED_KEYS, |key| json!({"op": "delete", "key": key}));

    cluster.nodes[1].start_and_wait();
    let key_count = cluster.api(1).view().unwrap().keys;
    assert_eq!(key_count as usize, OLD_KEYS + 2 * MISSED_KEYS - DELETED_KEYS, "{case:?}");
    cluster.wait_equal_roots();
    assert_eq!(api.metric("mangrove_writes_stopped"), 0.0, "{case:?}");
    cluster.nodes[0].stop();
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn faults_of_hints_and_the_saved_sketch_lose_nothing() {
    let cases =
        [Fault::DiskFailing, Fault::FlippedBit].map(|fault| [(fault, WhileRunning), (fault, AtStart)]);
    check_all(cases.into_iter().flatten().chain([(Fault::DiskHung, WhileRunning)]).collect(), check);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn hints_go_before_writes_are_refused() {
    let Some(disk) = SmallDisk::with_size(400) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let mut cluster = Cluster::new(2, &["--engine=sled", "--disk-kept-free=20MiB"]);
    cluster.nodes[0].data_dir = disk.path().join("data");
    cluster.start_all();
    cluster.nodes[1].stop();
    let api = cluster.api(0);
    let node = &cluster.nodes[0];
    put_all(api, 0..MISSED_KEYS, "new");
    wait_hints(node);
    node.pause();
    fill_disk(&disk.path().join("filler"), 35 << 20);
    node.resume();
    wait_until("the hints are removed", WAIT_TIMEOUT, || {
        (!has_hint_file(node)).then_some(()).ok_or_else(String::new)
    });
    api.put("small", "v");
    assert!(!node.log().contains("the disk is nearly full"));
    cluster.nodes[1].start_and_wait();
    assert_eq!(cluster.api(1).view().unwrap().keys as usize, MISSED_KEYS + 1);
}
