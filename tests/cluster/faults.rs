//! Tests operational faults on real processes and disks: repeated kills during writes, full disks, rolling
//! restarts and rotating partitions.
//!
//! The tests that run a workload record the responses to its requests in a ledger, and check the cluster's
//! final state against it.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use crate::support::{Cluster, FAST_REPAIR, SmallDisk, WAIT_TIMEOUT, Workload, random_bytes, wait_until};
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KILLS: usize = 100;
/// The number of kills between two checks of the acknowledged writes.
const KILLS_PER_CHECK: usize = 25;

#[test]
#[ignore = "large: .ci/run large runs it"]
fn hundred_kills_during_writes_lose_no_acknowledged_writes() {
    let seed = std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(1, &[]);
    let apis = cluster.apis();
    let mut kill_count = 0;
    while kill_count < KILLS {
        let prefix = format!("after{kill_count}");
        Workload::prepare(apis[0], &prefix);
        let workload = Workload::start(&apis, 3, &prefix);
        for _ in 0..KILLS_PER_CHECK {
            workload.wait_more_writes(&apis, 1);
            sleep(Duration::from_millis(rng.random_range(0..40)));
            cluster.nodes[0].kill9();
            kill_count += 1;
            cluster.nodes[0].start_and_wait();
        }
        let ledger = workload.finish();
        ledger.assert_no_violations(&apis);
    }
    println!("{kill_count} kills");
}

/// With interval durability, a kill can lose about one second of acknowledged writes. No peer may have
/// received a write that its coordinator can still lose.
#[test]
#[ignore = "large: .ci/run large runs it"]
fn interval_durability_never_replicates_unflushed_writes() {
    let seed = std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start_for_faults(2, &["--durability", "interval"]);
    let (api1, api2) = (cluster.api(0), cluster.api(1));
    for round in 0..6 {
        let prefix = format!("round{round}/");
        let writer = {
            let prefix = prefix.clone();
            let write = move |n: &usize| {
                api1.try_put(&format!("{prefix}{n}"), "x").is_ok_and(|response| response.is_success())
            };
            std::thread::spawn(move || (0..).take_while(write).count())
        };
        sleep(Duration::from_millis(rng.random_range(300..2_500)));
        cluster.nodes[0].kill9();
        let acknowledged = writer.join().unwrap();
        let replicated = api2.list_keys(&prefix);
        // Kill n2 too, so that it cannot send the lost writes back to n1.
        cluster.nodes[1].kill9();
        cluster.nodes[0].start_and_wait();
        let persisted: BTreeSet<String> = api1.list_keys(&prefix).into_iter().collect();
        println!(
            "{acknowledged} acknowledged, {} persisted, {} replicated",
            persisted.len(),
            replicated.len()
        );
        let leaked: Vec<_> = replicated.iter().filter(|key| !persisted.contains(*key)).collect();
        assert!(leaked.is_empty(), "n2 received writes that n1 had not flushed: {leaked:?}");
        cluster.nodes[1].start_and_wait();
        cluster.wait_equal_roots();
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn full_disk_stops_one_node_without_data_loss() {
    let Some(disk) = SmallDisk::with_size(40) else {
        println!(
            "SKIPPED: cannot mount a small disk here; tests/disk/store_damage.rs uses a file size limit instead"
        );
        return;
    };
    let mut cluster = Cluster::new_for_faults(3, FAST_REPAIR);
    cluster.nodes[2].data_dir = disk.path().join("n3");
    // Disable the free-space threshold, which would reject client writes before the disk is full.
    cluster.nodes[2].flags.extend(["--disk-kept-free", "0"].map(str::to_owned));
    cluster.start_all();
    let (full_node, others) = (cluster.api(2), [cluster.api(0), cluster.api(1)]);
    let mut acknowledged = 0;
    let rejection = loop {
        let response =
            full_node.try_put(&format!("k/{acknowledged}"), random_bytes(acknowledged, 100_000)).unwrap();
        // The last write that fits is stored, but the node may stop before it has sent the copies.
        if !response.is_success() && response.problem_type().as_deref() != Some("too-few-copies") {
            break response;
        }
        acknowledged += 1;
        assert!(acknowledged < 2_000, "the disk does not fill up");
    };
    assert_eq!((rejection.status, rejection.problem_type().as_deref()), (503, Some("writes-stopped")));
    assert!(rejection.text().contains("No space left"), "{}", rejection.text());
    let ready = full_node.fetch("/readyz").unwrap();
    assert!(ready.status == 503 && ready.text().contains("No space left"), "{}", ready.text());
    // The other nodes are unaffected.
    for number in 0..20 {
        others[number % 2].put(&format!("later/{number}"), "x");
    }
    disk.grow(400);
    cluster.nodes[2].wait_ready();
    cluster.wait_in_sync(Timestamp::now());
    for api in cluster.apis() {
        for number in 0..acknowledged {
            let value = api.get_value(&format!("k/{number}"));
            assert!(value == Some(random_bytes(number, 100_000)), "k/{number} at {}", api.address);
        }
        assert_eq!(api.list_keys("later/").len(), 20);
    }
    full_node.put("again", "x");
}

/// The disk has free space, but no file can be created because all inodes are in use.
#[test]
fn inode_exhaustion_is_reported_once() {
    let Some(disk) = SmallDisk::with_inodes(100) else {
        println!("SKIPPED: cannot mount a small disk here");
        return;
    };
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    cluster.nodes[0].data_dir = disk.path().join("n1");
    cluster.start_all();
    let api = cluster.api(0);
    let filler_files: Vec<_> = (0..100).map(|number| disk.path().join(number.to_string())).collect();
    let write = || api.try_put("k", "v").map(|response| (response.status, response.text()));
    // The node frees an inode whenever it replaces a file, so every attempt takes the free inodes first.
    let write_without_inodes = || {
        assert!(
            filler_files.iter().any(|path| std::fs::write(path, "").is_err()),
            "the inodes were not exhausted"
        );
        write()
    };
    crate::support::wait_until("writes are refused with the cause", crate::support::WAIT_TIMEOUT, || {
        match write_without_inodes()? {
            (503, reason) if reason.contains("no inodes are left") => Ok(()),
            (status, reason) => Err(format!("{status} {reason}")),
        }
    });
    // The node retries twice a second, but must log the cause only once.
    sleep(Duration::from_millis(1_500));
    let log = cluster.nodes[0].wait_log("no inodes are left", 1);
    assert_eq!(log.matches("no inodes are left").count(), 1, "{log}");
    filler_files.iter().filter(|path| path.exists()).for_each(|path| std::fs::remove_file(path).unwrap());
    crate::support::wait_until("writes are accepted again", crate::support::WAIT_TIMEOUT, || {
        match write()? {
            (200..300, _) => Ok(()),
            (status, reason) => Err(format!("{status} {reason}")),
        }
    });
}

/// The node keeps running, and uses the reserved free space for deletes, repair and its own metadata.
#[test]
fn nearly_full_disk_rejects_puts_but_accepts_deletes_and_repair() {
    let Some(disk) = SmallDisk::with_size(60) else {
        println!("SKIPPED: cannot mount a small disk here");
        return;
    };
    let mut cluster = Cluster::new_for_faults(2, FAST_REPAIR);
    cluster.nodes[1].data_dir = disk.path().join("n2");
    cluster.nodes[1].flags.extend(["--disk-kept-free", "25MiB"].map(str::to_owned));
    cluster.start_all();
    let (healthy_node, full_node) = (cluster.api(0), cluster.api(1));
    let mut acknowledged = 0;
    let rejection = loop {
        let response =
            full_node.try_put(&format!("k/{acknowledged}"), random_bytes(acknowledged, 100_000)).unwrap();
        if !response.is_success() {
            break response;
        }
        acknowledged += 1;
        assert!(acknowledged < 2_000, "the disk does not fill up");
    };
    assert_eq!((rejection.status, rejection.problem_type().as_deref()), (507, Some("disk-nearly-full")));
    assert_eq!(full_node.fetch("/readyz").unwrap().status, 200);
    let batch = r#"{"operations":[{"op":"put","key":"b","text":"v"},{"op":"delete","key":"k/0"}]}"#;
    let headers = [("content-type", "application/json")];
    let response = full_node.send(hyper::Method::POST, "/v1/batch", &headers, batch).unwrap().json();
    let statuses = [&response["results"][0]["status"], &response["results"][1]["status"]];
    assert_eq!(statuses, [507, 204], "{response}");
    full_node.delete("k/1");
    healthy_node.put("from-elsewhere", "x");
    cluster.wait_everywhere("from-elsewhere", Some("x"));
    cluster.wait_everywhere("k/1", None);
    let metrics = full_node.fetch("/metrics").unwrap().text();
    assert!(metrics.contains("\nmangrove_disk_nearly_full 1\n"), "{metrics}");
    crate::support::wait_status_text(healthy_node, &["the disk of n2 is nearly full"]);
    disk.grow(400);
    crate::support::wait_until("the node accepts values again", crate::support::WAIT_TIMEOUT, || {
        match full_node.try_put("again", "x") {
            Ok(response) if response.is_success() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    cluster.wait_equal_roots();
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn refill_that_stalls_on_a_full_disk_names_the_disk() {
    let Some(disk) = SmallDisk::with_size(60) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    for number in 0..80 {
        cluster.api(0).put(&format!("k/{number}"), random_bytes(number, 1_000_000));
    }
    let node = cluster.add_node("n2", &["--disk-kept-free", "25MiB"]);
    node.data_dir = disk.path().join("n2");
    node.start();
    wait_until("/readyz names the disk", WAIT_TIMEOUT, || match node.api().fetch("/readyz")? {
        response if response.status == 503 && response.text().contains("disk is nearly full") => Ok(()),
        response => Err(response.text()),
    });
    disk.grow(600);
    node.wait_ready();
}

/// Starts a single node on a disk of `mib` MiB. Returns `None` if no disk can be mounted.
fn node_on_small_disk(mib: u32, flags: &[&str]) -> Option<(Cluster, SmallDisk)> {
    let Some(disk) = SmallDisk::with_size(mib) else {
        println!("SKIPPED: cannot mount a small disk here");
        return None;
    };
    let mut cluster = Cluster::new(1, flags);
    cluster.nodes[0].data_dir = disk.path().join("n1");
    cluster.start_all();
    Some((cluster, disk))
}

fn wait_for_accepted_write(cluster: &Cluster) {
    wait_until("the node accepts values again", WAIT_TIMEOUT, || {
        match cluster.api(0).try_put("again", "x")? {
            response if response.is_success() => Ok(()),
            response => Err(response.text()),
        }
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn full_node_accepts_values_again_after_deletes() {
    // The smaller disk cannot hold a full fjall journal.
    for (engine, mib) in [("sled", 130), ("fjall", 130), ("sled", 40), ("fjall", 40)] {
        let Some((mut cluster, _disk)) = node_on_small_disk(mib, &["--engine", engine]) else { return };
        let (api, value) = (cluster.api(0), random_bytes(1, 200_000));
        let mut stored = 0;
        wait_until("the disk is nearly full", WAIT_TIMEOUT * 4, || {
            loop {
                let response = api.try_put(&format!("k/{stored}"), value.clone())?;
                if !response.is_success() {
                    assert_eq!(response.status, 507, "{engine}: {}", response.text());
                    let is_low = api.fetch("/metrics")?.text().contains("\nmangrove_disk_nearly_full 1\n");
                    return if is_low { Ok(()) } else { Err(response.text()) };
                }
                stored += 1;
            }
        });
        (0..stored)
            .filter(|number| number % 4 != 0)
            .for_each(|number| drop(api.delete(&format!("k/{number}"))));
        wait_for_accepted_write(&cluster);
        cluster.nodes[0].kill9();
        cluster.nodes[0].start_and_wait();
        for number in 0..stored {
            let expected = (number % 4 == 0).then_some(&value);
            assert!(api.get_value(&format!("k/{number}")).as_ref() == expected, "{engine}: k/{number}");
        }
    }
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn full_member_applies_peer_deletes_and_catches_up() {
    for engine in ["sled", "fjall"] {
        let Some(disk) = SmallDisk::with_size(80) else {
            return println!("SKIPPED: cannot mount a small disk here");
        };
        let mut cluster = Cluster::new_for_faults(2, &["--engine", engine]);
        cluster.nodes[1].data_dir = disk.path().join("n2");
        cluster.start_all();
        let (api, value) = (cluster.api(0), random_bytes(1, 100_000));
        (0..900).for_each(|number| drop(api.put(&format!("k/{number}"), value.clone())));
        cluster.nodes[1].wait_log("the disk has no space for values", 1);
        cluster.nodes[1].kill9();
        cluster.nodes[1].start_and_wait();
        (20..900).for_each(|number| drop(api.delete(&format!("k/{number}"))));
        wait_until("the member accepts values again", 2 * WAIT_TIMEOUT, || {
            match cluster.api(1).try_put("again", "x")? {
                response if response.is_success() => Ok(()),
                response => Err(response.text()),
            }
        });
        cluster.wait_equal_roots();
        assert_eq!(cluster.api(1).list_keys("k/").len(), 20, "{engine}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn deletes_and_restarts_work_on_disk_filled_by_another_process() {
    for engine in ["sled", "fjall"] {
        let Some((mut cluster, disk)) = node_on_small_disk(256, &["--engine", engine]) else { return };
        let (api, reserve_file) = (cluster.api(0), cluster.nodes[0].data_dir.join("reserve"));
        (0..200).for_each(|number| drop(api.put(&format!("k/{number}"), random_bytes(number, 10_000))));
        wait_until("the reserve file is created", WAIT_TIMEOUT, || match reserve_file.metadata() {
            Ok(file) if file.len() == 16 << 20 => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let fill = |name: &str| {
            let mut file = std::fs::File::create(disk.path().join(name)).unwrap();
            std::io::copy(&mut std::io::repeat(1), &mut file).unwrap_err();
        };
        // Pause the node, because otherwise the running fill would also consume the space that the node
        // releases.
        cluster.nodes[0].pause();
        fill("first");
        cluster.nodes[0].resume();
        cluster.nodes[0].wait_log("half of the reserve file was released", 1);
        // The clock reservation may have failed just before the release. Wait until its retry succeeds.
        cluster.nodes[0].wait_ready();
        (0..100).for_each(|number| drop(api.delete(&format!("k/{number}"))));
        cluster.nodes[0].kill9();
        fill("second");
        cluster.nodes[0].start_and_wait();
        (100..199).for_each(|number| drop(api.delete(&format!("k/{number}"))));
        assert_eq!(api.list_keys("k/"), ["k/199"], "{engine}");
        std::fs::remove_file(disk.path().join("first")).unwrap();
        wait_for_accepted_write(&cluster);
    }
}

/// Writes the keys `k/0`, `k/1` and so on until a merge of tables is paused. Returns their number.
fn write_until_merge_is_paused(cluster: &Cluster) -> usize {
    let (value, mut stored) = (random_bytes(1, 50_000), 0);
    wait_until("a merge is paused", WAIT_TIMEOUT, || {
        while !cluster.nodes[0].log().contains("a merge of tables is paused") {
            let response = cluster.api(0).try_put(&format!("k/{stored}"), value.clone()).unwrap();
            if !response.is_success() {
                assert_eq!(response.status, 507, "{}", response.text());
                return Err(response.text());
            }
            stored += 1;
            // The node keeps no space free, so fast writes could take what a merge leaves before it pauses.
            let disk = rustix::fs::statvfs(&cluster.nodes[0].data_dir).unwrap();
            if disk.f_bavail * disk.f_frsize < 24 << 20 {
                sleep(Duration::from_millis(100));
            }
        }
        Ok(stored)
    })
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn table_merge_waits_for_disk_space() {
    // Disable the free-space threshold, so that client writes continue until a merge runs out of space.
    let flags = ["--engine", "fjall", "--cache-memory", "8MiB", "--disk-kept-free", "0"];
    for should_restart in [false, true] {
        let Some((mut cluster, disk)) = node_on_small_disk(200, &flags) else { return };
        let (api, stored) = (cluster.api(0), write_until_merge_is_paused(&cluster));
        api.delete("k/0");
        if should_restart {
            cluster.nodes[0].stop();
            cluster.nodes[0].start_and_wait();
        } else {
            disk.grow(600);
            cluster.nodes[0].wait_log("the merge of tables resumes", 1);
        }
        api.delete("k/1");
        assert_eq!(api.list_keys("k/").len(), stored - 2);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn deletes_free_disk_space_while_table_merge_is_paused() {
    let flags = ["--engine", "fjall", "--cache-memory", "8MiB", "--disk-kept-free", "0"];
    let Some((mut cluster, _disk)) = node_on_small_disk(200, &flags) else { return };
    let api = cluster.api(0);
    api.put("kept", "value");
    let stored = write_until_merge_is_paused(&cluster);
    // This state is the same as if writes replicated from other members had filled the disk.
    cluster.nodes[0].stop();
    let flag_index = cluster.nodes[0].flags.iter().position(|flag| flag == "--disk-kept-free").unwrap();
    cluster.nodes[0].flags[flag_index + 1] = "100MiB".to_owned();
    cluster.nodes[0].start_and_wait();
    (0..stored).for_each(|number| drop(api.delete(&format!("k/{number}"))));
    cluster.nodes[0].wait_log("compacting the store before it is opened", 1);
    wait_for_accepted_write(&cluster);
    cluster.nodes[0].kill9();
    cluster.nodes[0].start_and_wait();
    assert_eq!(api.list_keys(""), ["again", "kept"]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn rolling_restart_under_load_keeps_data_and_availability() {
    let mut cluster = Cluster::start_for_faults(3, FAST_REPAIR);
    let apis = cluster.apis();
    let workload = cluster.start_workload(2, "w");
    let mut restarted_at = Timestamp::now();
    for node in [0, 1, 2, 0, 1, 2] {
        workload.wait_more_writes(&apis, 30);
        cluster.nodes[node].stop();
        let others = cluster.apis_except(node);
        workload.wait_more_writes(&others, 30);
        cluster.nodes[node].start_and_wait();
        restarted_at = Timestamp::now();
    }
    workload.wait_more_writes(&apis, 30);
    let ledger = workload.finish();
    cluster.wait_in_sync(restarted_at);
    ledger.assert_no_violations(&apis);
}

/// The partitions are isolation drills, in which a node exchanges nothing with its peers but keeps serving
/// clients.
#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn rotating_partitions_lose_no_acknowledged_writes() {
    let mut cluster = Cluster::start_for_faults(3, &["--repair-interval", "200ms", "--allow-drills"]);
    let apis = cluster.apis();
    let workload = cluster.start_workload(2, "w");
    for (isolated, seconds) in [(vec![2], 4), (vec![0], 4), (vec![0, 1], 3), (vec![1], 6)] {
        for node in isolated {
            assert_eq!(apis[node].isolate(&format!("{seconds}s")).status, 202);
        }
        // Both sides keep accepting writes during the partition.
        workload.wait_more_writes(&apis, 40);
        for api in &apis {
            wait_until("the drill is over", WAIT_TIMEOUT, || {
                let drills = api.fetch("/v1/drills")?.json();
                if drills["isolated_until_ms"].is_null() { Ok(()) } else { Err(drills.to_string()) }
            });
        }
        workload.wait_more_writes(&apis, 10);
    }
    let ledger = workload.finish();
    let ended_at = Timestamp::now();
    cluster.wait_in_sync(ended_at);
    ledger.assert_no_violations(&apis);
    assert!(ledger.read_back_count() > 100, "too few writes were read back");
    cluster.nodes.iter_mut().for_each(|node| node.stop());
}
