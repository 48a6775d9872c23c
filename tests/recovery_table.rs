//! Applies each fault to each kind of node, and checks one contract:
//!
//! 1. The node keeps serving its intact data. A read may fail, but it is never wrong.
//! 2. While the node lacks a write, its `/readyz` says so.
//! 3. Once the fault has ended, the node becomes identical to the others without a command.
//!
//! The test restarts a process that exits, as a service manager would.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread;

use hyper::Method;

use crate::support::{
    Api, Cluster, FAST_REPAIR, LinkLimits, SmallDisk, WAIT_TIMEOUT, build_fault_shim, random_bytes,
    start_proxy, wait_until,
};

const KEY_COUNT: u64 = 40;
const VALUE_BYTES: usize = 20_000;
const CONCURRENT_CASES: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    DiskFull,
    DiskNearlyFull,
    DiskHung,
    /// Every sync fails with an I/O error.
    DiskFailing,
    /// Every large read fails with an I/O error.
    DiskUnreadable,
    FlippedBit,
    LinkThin,
    LinkFlaky,
    LinkSilent,
    ClockAhead,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Member,
    Relay,
    Leaf,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Moment {
    WhileRunning,
    AtStart,
}

#[derive(Clone, Copy, Debug)]
struct Case(Fault, Role, &'static str, Moment);

/// A healthy member (index 0), the node that has the fault (index 1), and a leaf if that node is a relay.
struct Setup {
    cluster: Cluster,
    disk: SmallDisk,
    link: Arc<LinkLimits>,
    shim: PathBuf,
}

fn value(number: u64) -> Vec<u8> {
    random_bytes(number, VALUE_BYTES)
}

impl Setup {
    /// Returns `None` if this user may not mount a disk.
    fn new(Case(_, role, engine, _): Case) -> Option<Self> {
        let disk = SmallDisk::with_size(200)?;
        let mut cluster = Cluster::start(1, &[FAST_REPAIR, &["--followers-max", "4"]].concat());
        let proxy_address = cluster.ports.next_address();
        let link = start_proxy(proxy_address, cluster.nodes[0].http, /* limits_responses */ true);
        let flags = ["--engine", engine, "--cache-memory", "8MiB", "--follow-heartbeat", "500ms"];
        match role {
            Role::Member => drop(cluster.add_node("subject", &[FAST_REPAIR, &flags[..4]].concat())),
            Role::Relay => drop(cluster.add_relay("subject", &[0], &flags)),
            Role::Leaf => drop(cluster.add_follower("subject", &[0], &flags)),
        }
        let seed = cluster.nodes[0].url();
        let subject = &mut cluster.nodes[1];
        subject.data_dir = disk.path().join("data");
        subject
            .flags
            .iter_mut()
            .filter(|flag| **flag == seed)
            .for_each(|flag| *flag = format!("http://{proxy_address}"));
        let mut setup = Self { shim: build_fault_shim(cluster.temp_dir()), cluster, disk, link };
        setup.start_subject();
        setup.cluster.nodes[1].wait_ready();
        if role == Role::Relay {
            setup.cluster.add_follower("leaf", &[1], &["--follow-heartbeat", "500ms"]);
            setup.cluster.nodes[2].start_and_wait();
        }
        Some(setup)
    }

    /// Starts the node with the fault, unless it is running.
    fn start_subject(&mut self) {
        let switches = ["HANG", "FAIL", "FAIL_READ", "CLOCK_AHEAD"]
            .map(|name| (name, self.cluster.temp_dir().join(name)));
        let subject = &mut self.cluster.nodes[1];
        if subject.is_alive() {
            return;
        }
        if subject.is_started() {
            subject.wait_exit();
        }
        let mut command = subject.command();
        command.env("LD_PRELOAD", &self.shim).envs(switches);
        subject.start_with(command);
    }

    fn set(&self, fault: Fault, is_active: bool) {
        let switch = |name: &str| {
            let path = self.cluster.temp_dir().join(name);
            if is_active { fs::write(path, "") } else { fs::remove_file(path) }.unwrap();
        };
        let limit = |limit: usize| if is_active { limit } else { 0 };
        let filler = self.disk.path().join("filler");
        match fault {
            Fault::DiskFull | Fault::DiskNearlyFull if !is_active => fs::remove_file(filler).unwrap(),
            Fault::DiskFull => fill_disk(&filler, 0),
            Fault::DiskNearlyFull => fill_disk(&filler, 3_500_000),
            Fault::DiskHung => switch("HANG"),
            Fault::DiskFailing => switch("FAIL"),
            Fault::DiskUnreadable => switch("FAIL_READ"),
            Fault::ClockAhead => switch("CLOCK_AHEAD"),
            Fault::FlippedBit if is_active => {
                flip_bit(&self.cluster.nodes[1].data_dir, &value(KEY_COUNT / 2)[9_000..9_016]);
            }
            Fault::FlippedBit => {}
            Fault::LinkThin => self.link.bytes_per_second.store(limit(32_000), Ordering::SeqCst),
            Fault::LinkFlaky => self.link.break_after_bytes.store(limit(70_000), Ordering::SeqCst),
            Fault::LinkSilent => self.link.is_silent.store(is_active, Ordering::SeqCst),
        }
    }
}

fn fill_disk(path: &Path, free_bytes: u64) {
    let mut file = fs::File::create(path).unwrap();
    let written = std::io::copy(&mut std::io::repeat(0), &mut file);
    assert_eq!(written.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    file.set_len(file.metadata().unwrap().len() - free_bytes).unwrap();
}

/// Flips a bit in each file that contains `needle`.
fn flip_bit(dir: &Path, needle: &[u8]) {
    use std::os::unix::fs::FileExt;
    let (mut paths, mut count) = (vec![dir.to_owned()], 0);
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            paths.extend(entries.flatten().map(|entry| entry.path()));
        } else if let Ok(file) = fs::File::options().read(true).write(true).open(&path) {
            // A journal is sparse, and its data is at the start.
            let mut bytes = vec![0; 8 << 20];
            let length = file.read_at(&mut bytes, 0).unwrap();
            if let Some(offset) = bytes[..length].windows(needle.len()).position(|window| window == needle) {
                file.write_all_at(&[needle[0] ^ 1], offset as u64).unwrap();
                count += 1;
            }
        }
    }
    assert!(count > 0, "no file contains the value");
}

/// Reads the keys from before the fault, and returns how many of the reads succeed. Panics if a result is wrong.
#[track_caller]
fn count_served(api: Api) -> u64 {
    let read = |key: &str| {
        api.send(Method::GET, &format!("/v1/kv/{key}"), &[], "").ok().filter(|read| read.status < 500)
    };
    assert!(read("deleted").is_none_or(|response| response.status == 404), "a deleted value has returned");
    let is_served = |number: &u64| {
        let Some(response) = read(&format!("old/{number}")) else { return false };
        assert!(
            response.status == 200 && response.body == value(*number),
            "old/{number}: {}",
            response.status
        );
        true
    };
    (0..KEY_COUNT).filter(is_served).count() as u64
}

fn check(case @ Case(fault, role, _, moment): Case) {
    let Some(mut setup) = Setup::new(case) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let (member, subject) = (setup.cluster.api(0), setup.cluster.api(1));
    member.put("deleted", "v");
    (0..KEY_COUNT).for_each(|number| drop(member.put(&format!("old/{number}"), value(number))));
    setup.cluster.wait_equal_roots();
    member.delete("deleted");
    setup.cluster.wait_equal_roots();
    // The restart puts all data on the disk, and takes it out of the caches.
    setup.cluster.nodes[1].stop();
    if moment == Moment::WhileRunning {
        setup.start_subject();
        setup.cluster.nodes[1].wait_ready();
    }
    setup.set(fault, true);
    setup.start_subject();

    // A node can open its store only on a disk that completes writes, and a member refuses reads while it is behind.
    let can_serve = match fault {
        Fault::DiskHung | Fault::DiskFailing => moment == Moment::WhileRunning,
        Fault::DiskUnreadable => false,
        _ => true,
    };
    (0..8).for_each(|number| drop(member.put(&format!("new/{number}"), value(number))));
    member.put("last?ttl=1h", "v");
    wait_until(format!("{case:?}: the node has the last write, or reports a problem"), WAIT_TIMEOUT, || {
        setup.start_subject();
        let Ok(readiness) = subject.fetch("/readyz") else {
            return if can_serve { Err("it does not respond".to_owned()) } else { Ok(()) };
        };
        let served = count_served(subject);
        if can_serve && served < KEY_COUNT * 3 / 4 {
            return Err(format!("it serves {served} keys: {}", readiness.text()));
        }
        let has_last = subject.fetch("/v1/kv/last").is_ok_and(|response| response.status == 200);
        // A member whose disk is nearly full reports that in its status, and needs longer than this test to warn.
        let is_refusing =
            role == Role::Member && subject.fetch("/v1/cluster")?.json()["disk_nearly_full"] == true;
        let has_reported = readiness.status != 200 || readiness.text().contains("warnings") || is_refusing;
        if has_last || has_reported { Ok(()) } else { Err(readiness.text()) }
    });

    setup.set(fault, false);
    member.put("afterwards", "v");
    for index in 1..setup.cluster.nodes.len() {
        let api = setup.cluster.api(index);
        wait_until(format!("{case:?}: node {index} recovers"), 2 * WAIT_TIMEOUT, || {
            setup.start_subject();
            let (served, readiness) = (count_served(api), api.fetch("/readyz")?.text());
            let is_identical = api.view()?.root == member.view()?.root;
            // A member that has moved a damaged store aside keeps reminding its operator of that directory.
            let has_warnings =
                readiness.matches(r#""type""#).count() > readiness.matches("store-moved-aside").count();
            let is_ready = readiness.starts_with(r#"{"ready":true"#) && !has_warnings;
            let has_recovered = served == KEY_COUNT && is_identical && is_ready;
            if has_recovered {
                Ok(())
            } else {
                Err(format!("{served} keys, identical: {is_identical}, {readiness}"))
            }
        });
    }
}

fn check_all(cases: Vec<Case>) {
    let (pending, failed) = (Mutex::new(cases), Mutex::new(Vec::new()));
    let next_case = || pending.lock().unwrap().pop();
    thread::scope(|scope| {
        for _ in 0..CONCURRENT_CASES {
            scope.spawn(|| {
                while let Some(case) = next_case() {
                    if std::panic::catch_unwind(|| check(case)).is_err() {
                        failed.lock().unwrap().push(case);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "these cases have failed: {failed:?}");
}

#[test]
fn nodes_recover_from_a_sample_of_the_faults() {
    use {Fault::*, Moment::*, Role::*};
    check_all(vec![
        Case(DiskFailing, Member, "sled", WhileRunning),
        Case(DiskFailing, Relay, "fjall", WhileRunning),
        Case(DiskFull, Leaf, "fjall", AtStart),
        Case(FlippedBit, Leaf, "sled", WhileRunning),
        Case(LinkFlaky, Leaf, "fjall", WhileRunning),
        Case(ClockAhead, Relay, "fjall", AtStart),
    ]);
}

#[test]
#[ignore = "takes several minutes: .ci/run recovery runs it"]
fn nodes_recover_from_every_fault() {
    use Fault::*;
    let disk_faults = [DiskFull, DiskNearlyFull, DiskHung, DiskFailing, DiskUnreadable, FlippedBit];
    // `stalls` and `clocks` test the links and the clocks of members.
    let follower_faults = [&disk_faults[..], &[LinkThin, LinkFlaky, LinkSilent, ClockAhead]].concat();
    let mut cases = Vec::new();
    for role in [Role::Member, Role::Relay, Role::Leaf] {
        for fault in if role == Role::Member { &disk_faults[..] } else { &follower_faults } {
            for engine in ["sled", "fjall"] {
                cases.extend(
                    [Moment::WhileRunning, Moment::AtStart].map(|moment| Case(*fault, role, engine, moment)),
                );
            }
        }
    }
    check_all(cases);
}
