//! Tests what a member's commit log means for backups, bad sectors and an idle disk.

#![cfg(target_os = "linux")]

use std::cmp::Reverse;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::support::{
    Cluster, FAST_REPAIR, WAIT_TIMEOUT, build_fault_shim, copy_dir, random_bytes, wait_until,
};

const DAMAGE_MESSAGE: &str = "records were lost";

/// Returns a cluster whose first member was killed directly after some writes.
fn killed_after_writes(member_count: usize) -> Cluster {
    let mut cluster = Cluster::start(member_count, FAST_REPAIR);
    ["first", "deleted", "last"]
        .iter()
        .for_each(|key| drop(cluster.api(0).put(&format!("{key}?w=all"), "v")));
    cluster.api(0).delete("deleted?w=all");
    cluster.nodes[0].kill9();
    cluster
}

fn assert_has_the_writes(cluster: &mut Cluster) {
    cluster.nodes[0].wait_ready();
    for (key, value) in [("first", Some("v")), ("deleted", None), ("last", Some("v"))] {
        cluster.assert_everywhere(key, value);
    }
}

/// Checks a start during which `count` reads of the engine's file `name` fail. Returns whether damage was reported.
fn reports_bad_reads(mut cluster: Cluster, name: &str, count: u32) -> bool {
    let mut command = cluster.nodes[0].command();
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir()));
    command.env("BAD_FILE", format!("engine/{name}")).env("BAD_READS", count.to_string());
    cluster.nodes[0].start_with(command);
    assert_has_the_writes(&mut cluster);
    let log = cluster.nodes[0].log();
    assert!(log.contains("bad read"), "no read of {name} has failed");
    log.contains(DAMAGE_MESSAGE)
}

/// Returns two clusters from [`killed_after_writes`]: one with the name of the file that has the live segment, and one
/// with that of the other file. The log picks its first file at random.
fn with_each_segment_file(member_count: usize) -> impl Iterator<Item = (Cluster, &'static str)> {
    (0..2).map(move |index| {
        let cluster = killed_after_writes(member_count);
        let dir = cluster.nodes[0].data_dir.join("engine");
        let mut names = ["commit-log/0", "commit-log/1"];
        // A file starts with the big-endian position of its segment, or with zeros.
        names.sort_by_key(|name| Reverse(fs::read(dir.join(name)).unwrap()));
        (cluster, names[index])
    })
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn short_read_fault_is_no_damage() {
    for (cluster, name) in with_each_segment_file(1) {
        assert!(!reports_bad_reads(cluster, name, 1), "{name}");
    }
    assert!(!reports_bad_reads(killed_after_writes(1), "db", 2));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn bad_sector_in_a_segment_is_repaired_from_a_peer() {
    for (cluster, name) in with_each_segment_file(2) {
        assert!(reports_bad_reads(cluster, name, 1_000), "{name}");
    }
}

#[test]
fn bad_sector_in_the_marker_does_not_prevent_a_start() {
    assert!(reports_bad_reads(killed_after_writes(2), "commit-log/mark", 1_000));
}

#[test]
fn copy_of_a_killed_member_has_all_acknowledged_writes() {
    let mut cluster = killed_after_writes(1);
    let (dir, backup) = (cluster.nodes[0].data_dir.clone(), cluster.temp_dir().join("backup"));
    copy_dir(&dir, &backup);
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&backup, &dir);
    cluster.nodes[0].start();
    assert_has_the_writes(&mut cluster);
}

fn sizes_and_times(dir: &Path) -> [(u64, SystemTime); 3] {
    let files = ["0", "1", "mark"].map(|name| dir.join(name).metadata().unwrap());
    files.map(|file| (file.len(), file.modified().unwrap()))
}

#[test]
fn idle_member_shrinks_its_log_and_then_leaves_it_alone() {
    let cluster = Cluster::start(1, &[]);
    (0..30).for_each(|number| drop(cluster.api(0).put(&format!("{number}"), random_bytes(number, 20_000))));
    let dir = cluster.nodes[0].data_dir.join("engine/commit-log");
    wait_until("the log is small and unchanged", WAIT_TIMEOUT, || {
        let files = sizes_and_times(&dir);
        std::thread::sleep(Duration::from_secs(3));
        let is_at_rest = files == sizes_and_times(&dir) && files.iter().all(|(size, _)| *size <= 128 << 10);
        is_at_rest.then_some(()).ok_or_else(|| format!("{files:?}"))
    });
}
