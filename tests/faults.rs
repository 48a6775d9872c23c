//! Faults as they come in operation, on real processes and a real disk: a node killed over and over in mid write, a
//! disk that fills up, a rolling restart under load, members cut off from each other in turn. What clients were told is
//! in a ledger, and the cluster is held to it.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::support::{Cluster, QUICK, SOON, SmallDisk, Workload, noise, until};
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KILLS: usize = 100;
/// All that was acknowledged is looked at after so many kills, and at the end.
const KILLS_A_LOOK: usize = 25;

#[test]
fn nothing_acknowledged_is_lost_by_a_hundred_kills_in_mid_write() {
    let seed = std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(1, &[]);
    let one = cluster.apis();
    let mut killed = 0;
    while killed < KILLS {
        let prefix = format!("after{killed}");
        Workload::prepare(one[0], &prefix);
        let workload = Workload::start(&one, 3, &prefix);
        for _ in 0..KILLS_A_LOOK {
            workload.wait_more(&one, 1);
            sleep(Duration::from_millis(rng.random_range(0..40)));
            cluster.nodes[0].kill9();
            killed += 1;
            cluster.nodes[0].start_ready();
        }
        let ledger = workload.finish();
        ledger.assert_kept_by(&one);
    }
    println!("{killed} kills");
}

/// What a node may still forget nobody else knows: not with interval durability either, where a kill takes what was
/// acknowledged within about a second.
#[test]
fn with_interval_durability_nobody_else_has_what_a_killed_node_forgot() {
    let seed = std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(2, &["--durability", "interval"]);
    let (one, two) = (cluster.api(0), cluster.api(1));
    for round in 0..6 {
        let prefix = format!("round{round}/");
        let writing = {
            let prefix = prefix.clone();
            let write = move |n: &usize| {
                one.try_put(&format!("{prefix}{n}"), "x").is_ok_and(|answer| answer.is_success())
            };
            std::thread::spawn(move || (0..).take_while(write).count())
        };
        sleep(Duration::from_millis(rng.random_range(300..2_500)));
        cluster.nodes[0].kill9();
        let acknowledged = writing.join().unwrap();
        let told = two.keys(&prefix);
        // Nobody is there to tell it.
        cluster.nodes[1].kill9();
        cluster.nodes[0].start_ready();
        let kept: BTreeSet<String> = one.keys(&prefix).into_iter().collect();
        println!("{acknowledged} acknowledged, {} kept, {} told", kept.len(), told.len());
        let unknown: Vec<_> = told.iter().filter(|key| !kept.contains(*key)).collect();
        assert!(unknown.is_empty(), "n2 was told of what n1 could still forget: {unknown:?}");
        cluster.nodes[1].start_ready();
        cluster.wait_equal_roots();
    }
}

#[test]
fn a_disk_that_fills_up_stops_one_node_and_loses_nothing() {
    let Some(disk) = SmallDisk::mounted(40) else {
        println!(
            "SKIPPED: no small disk may be mounted here; tests/damage.rs has a limit on files in its place"
        );
        return;
    };
    let mut cluster = Cluster::planned(3, QUICK);
    cluster.nodes[2].data_dir = disk.path().join("n3");
    // Else clients would be refused before it is full.
    cluster.nodes[2].flags.extend(["--disk-kept-free", "0"].map(str::to_owned));
    cluster.start_all();
    let (full, others) = (cluster.api(2), [cluster.api(0), cluster.api(1)]);
    let mut acknowledged = 0;
    let refused = loop {
        let answer = full.try_put(&format!("k/{acknowledged}"), noise(acknowledged, 100_000)).unwrap();
        if !answer.is_success() {
            break answer;
        }
        acknowledged += 1;
        assert!(acknowledged < 2_000, "the disk does not fill up");
    };
    assert_eq!((refused.status, refused.problem().as_deref()), (503, Some("writes-stopped")));
    assert!(refused.text().contains("No space left"), "{}", refused.text());
    let ready = full.fetch("/readyz").unwrap();
    assert!(ready.status == 503 && ready.text().contains("No space left"), "{}", ready.text());
    // The others go on as if nothing had happened.
    for number in 0..20 {
        others[number % 2].put(&format!("later/{number}"), "x");
    }
    cluster.nodes[2].terminate();
    cluster.nodes[2].wait_end();
    disk.grow(400);
    cluster.nodes[2].start_ready();
    cluster.wait_proven(Timestamp::now());
    for api in cluster.apis() {
        for number in 0..acknowledged {
            let value = api.value(&format!("k/{number}"));
            assert!(value == Some(noise(number, 100_000)), "k/{number} at {}", api.address);
        }
        assert_eq!(api.keys("later/").len(), 20);
    }
    full.put("again", "x");
}

/// There is room, by `df`, and yet no file can be made.
#[test]
fn a_disk_without_inodes_is_named_as_such_and_once() {
    let Some(disk) = SmallDisk::of_files(100) else {
        println!("SKIPPED: no small disk may be mounted here");
        return;
    };
    let mut cluster = Cluster::planned(1, QUICK);
    cluster.nodes[0].data_dir = disk.path().join("n1");
    cluster.start_all();
    let api = cluster.api(0);
    let others: Vec<_> = (0..100).map(|number| disk.path().join(number.to_string())).collect();
    // A member writes its record after a start and every ten seconds, by the clock, and ends where it cannot. The clock's
    // reservation, which it does without, is to fail first, three seconds from now at most. In the first second of a step the record
    // may still be on its way.
    sleep(Duration::from_secs(2));
    let in_step = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() % 10;
    crate::support::until("a step has begun", crate::support::SOON, || match in_step() {
        1 => Ok(()),
        second => Err(second.to_string()),
    });
    let made = others.iter().take_while(|path| std::fs::write(path, "").is_ok()).count();
    assert!(made < 100, "there is room for more");
    let write = || api.try_put("k", "v").map(|answer| (answer.status, answer.text()));
    crate::support::until("writes are refused with the cause", crate::support::SOON, || match write()? {
        (503, why) if why.contains("no inodes are left") => Ok(()),
        (status, why) => Err(format!("{status} {why}")),
    });
    // It goes on trying, twice a second.
    sleep(Duration::from_millis(1_500));
    let log = cluster.nodes[0].wait_log("no inodes are left", 1);
    assert_eq!(log.matches("no inodes are left").count(), 1, "{log}");
    others.iter().take(made).for_each(|path| std::fs::remove_file(path).unwrap());
    crate::support::until("writes are taken again", crate::support::SOON, || match write()? {
        (200..300, _) => Ok(()),
        (status, why) => Err(format!("{status} {why}")),
    });
}

/// The node goes on: what is kept free is for deletes, repair and all that it must write down.
#[test]
fn a_disk_that_is_nearly_full_takes_deletes_and_repair_and_no_more_values() {
    let Some(disk) = SmallDisk::mounted(60) else {
        println!("SKIPPED: no small disk may be mounted here");
        return;
    };
    let mut cluster = Cluster::planned(2, QUICK);
    cluster.nodes[1].data_dir = disk.path().join("n2");
    cluster.nodes[1].flags.extend(["--disk-kept-free", "25MiB"].map(str::to_owned));
    cluster.start_all();
    let (other, full) = (cluster.api(0), cluster.api(1));
    let mut acknowledged = 0;
    let refused = loop {
        let answer = full.try_put(&format!("k/{acknowledged}"), noise(acknowledged, 100_000)).unwrap();
        if !answer.is_success() {
            break answer;
        }
        acknowledged += 1;
        assert!(acknowledged < 2_000, "the disk does not fill up");
    };
    assert_eq!((refused.status, refused.problem().as_deref()), (507, Some("disk-nearly-full")));
    assert_eq!(full.fetch("/readyz").unwrap().status, 200);
    let batch = r#"{"operations":[{"op":"put","key":"b","text":"v"},{"op":"delete","key":"k/0"}]}"#;
    let headers = [("content-type", "application/json")];
    let answer = full.send(hyper::Method::POST, "/v1/batch", &headers, batch).unwrap().json();
    let statuses = [&answer["results"][0]["status"], &answer["results"][1]["status"]];
    assert_eq!(statuses, [507, 204], "{answer}");
    full.delete("k/1");
    other.put("from-elsewhere", "x");
    cluster.wait_everywhere("from-elsewhere", Some("x"));
    cluster.wait_everywhere("k/1", None);
    let metrics = full.fetch("/metrics").unwrap().text();
    assert!(metrics.contains("\nmangrove_disk_nearly_full 1\n"), "{metrics}");
    let said = crate::support::ask(other, &["status"]).expect(0).text();
    assert!(said.contains("the disk of n2 is nearly full"), "{said}");
    disk.grow(400);
    crate::support::until("the node takes values again", crate::support::SOON, || {
        match full.try_put("again", "x") {
            Ok(answer) if answer.is_success() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    cluster.wait_equal_roots();
}

/// A single node on a disk of this size, or none if no disk may be mounted.
fn node_on_small_disk(mib: u32, flags: &[&str]) -> Option<(Cluster, SmallDisk)> {
    let Some(disk) = SmallDisk::mounted(mib) else {
        println!("SKIPPED: no small disk may be mounted here");
        return None;
    };
    let mut cluster = Cluster::planned(1, flags);
    cluster.nodes[0].data_dir = disk.path().join("n1");
    cluster.start_all();
    Some((cluster, disk))
}

fn wait_for_accepted_write(cluster: &Cluster) {
    until("the node accepts values again", SOON, || match cluster.api(0).try_put("again", "x")? {
        answer if answer.is_success() => Ok(()),
        answer => Err(answer.text()),
    });
}

#[test]
fn a_node_that_clients_have_filled_accepts_values_again_after_deletes() {
    // The smaller disk cannot hold a full journal of fjall's.
    for (engine, mib) in [("sled", 130), ("fjall", 130), ("sled", 40), ("fjall", 40)] {
        let Some((mut cluster, _disk)) = node_on_small_disk(mib, &["--engine", engine]) else { return };
        let (api, value) = (cluster.api(0), noise(1, 200_000));
        let mut stored = 0;
        until("the disk is nearly full", SOON * 4, || {
            loop {
                let answer = api.try_put(&format!("k/{stored}"), value.clone())?;
                if !answer.is_success() {
                    assert_eq!(answer.status, 507, "{engine}: {}", answer.text());
                    let is_low = api.fetch("/metrics")?.text().contains("\nmangrove_disk_nearly_full 1\n");
                    return if is_low { Ok(()) } else { Err(answer.text()) };
                }
                stored += 1;
            }
        });
        (0..stored)
            .filter(|number| number % 4 != 0)
            .for_each(|number| drop(api.delete(&format!("k/{number}"))));
        wait_for_accepted_write(&cluster);
        cluster.nodes[0].kill9();
        cluster.nodes[0].start_ready();
        for number in 0..stored {
            let expected = (number % 4 == 0).then_some(&value);
            assert!(api.value(&format!("k/{number}")).as_ref() == expected, "{engine}: k/{number}");
        }
    }
}

#[test]
fn a_member_whose_peers_hold_more_than_fits_takes_their_deletes_and_catches_up() {
    for engine in ["sled", "fjall"] {
        let Some(disk) = SmallDisk::mounted(80) else {
            return println!("SKIPPED: no small disk may be mounted here");
        };
        let mut cluster = Cluster::planned(2, &["--engine", engine]);
        cluster.nodes[1].data_dir = disk.path().join("n2");
        cluster.start_all();
        let (api, value) = (cluster.api(0), noise(1, 100_000));
        (0..900).for_each(|number| drop(api.put(&format!("k/{number}"), value.clone())));
        cluster.nodes[1].wait_log("the disk has no space for values", 1);
        cluster.nodes[1].kill9();
        cluster.nodes[1].start_ready();
        (20..900).for_each(|number| drop(api.delete(&format!("k/{number}"))));
        until("the member accepts values again", 2 * SOON, || {
            match cluster.api(1).try_put("again", "x")? {
                answer if answer.is_success() => Ok(()),
                answer => Err(answer.text()),
            }
        });
        cluster.wait_equal_roots();
        assert_eq!(cluster.api(1).keys("k/").len(), 20, "{engine}");
    }
}

#[test]
fn deletes_and_restarts_work_on_a_disk_that_another_process_has_filled() {
    for engine in ["sled", "fjall"] {
        let Some((mut cluster, disk)) = node_on_small_disk(256, &["--engine", engine]) else { return };
        let (api, reserve) = (cluster.api(0), cluster.nodes[0].data_dir.join("reserve"));
        (0..200).for_each(|number| drop(api.put(&format!("k/{number}"), noise(number, 10_000))));
        until("the reserve file is there", SOON, || match reserve.metadata() {
            Ok(file) if file.len() == 16 << 20 => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let fill = |name: &str| {
            let mut file = std::fs::File::create(disk.path().join(name)).unwrap();
            std::io::copy(&mut std::io::repeat(1), &mut file).unwrap_err();
        };
        // A filler that is still running would take the released space, too.
        cluster.nodes[0].pause();
        fill("first");
        cluster.nodes[0].resume();
        cluster.nodes[0].wait_log("half of the reserve file was released", 1);
        // The clock's reservation may have failed just before that. It is retried.
        cluster.nodes[0].wait_ready();
        (0..100).for_each(|number| drop(api.delete(&format!("k/{number}"))));
        cluster.nodes[0].kill9();
        fill("second");
        cluster.nodes[0].start_ready();
        (100..199).for_each(|number| drop(api.delete(&format!("k/{number}"))));
        assert_eq!(api.keys("k/"), ["k/199"], "{engine}");
        std::fs::remove_file(disk.path().join("first")).unwrap();
        wait_for_accepted_write(&cluster);
    }
}

#[test]
fn a_merge_that_does_not_fit_on_the_disk_waits_for_space() {
    // Without the threshold, clients are not refused in time.
    let flags = ["--engine", "fjall", "--cache-memory", "8MiB", "--disk-kept-free", "0"];
    for restarts in [false, true] {
        let Some((mut cluster, disk)) = node_on_small_disk(200, &flags) else { return };
        let (api, value) = (cluster.api(0), noise(1, 50_000));
        let mut stored = 0;
        while !cluster.nodes[0].log().contains("a merge of tables is paused") {
            api.put(&format!("k/{stored}"), value.clone());
            stored += 1;
        }
        api.delete("k/0");
        if restarts {
            cluster.nodes[0].stop();
            cluster.nodes[0].start_ready();
        } else {
            disk.grow(600);
            cluster.nodes[0].wait_log("the merge of tables resumes", 1);
        }
        api.delete("k/1");
        assert_eq!(api.keys("k/").len(), stored - 2);
    }
}

#[test]
fn deletes_free_the_disk_although_a_merge_is_paused() {
    let flags = ["--engine", "fjall", "--cache-memory", "8MiB", "--disk-kept-free", "0"];
    let Some((mut cluster, _disk)) = node_on_small_disk(200, &flags) else { return };
    let (api, value) = (cluster.api(0), noise(1, 50_000));
    api.put("kept", "value");
    let mut stored = 0;
    while !cluster.nodes[0].log().contains("a merge of tables is paused") {
        api.put(&format!("k/{stored}"), value.clone());
        stored += 1;
    }
    // The node is now in the state of one that has filled up with the writes of other members.
    cluster.nodes[0].stop();
    let setting = cluster.nodes[0].flags.iter().position(|flag| flag == "--disk-kept-free").unwrap();
    cluster.nodes[0].flags[setting + 1] = "100MiB".to_owned();
    cluster.nodes[0].start_ready();
    (0..stored).for_each(|number| drop(api.delete(&format!("k/{number}"))));
    cluster.nodes[0].wait_log("compacting the store before it is opened", 1);
    wait_for_accepted_write(&cluster);
    cluster.nodes[0].kill9();
    cluster.nodes[0].start_ready();
    assert_eq!(api.keys(""), ["again", "kept"]);
}

#[test]
fn a_rolling_restart_under_load_loses_nothing_and_stops_nobody_else() {
    let mut cluster = Cluster::start(3, QUICK);
    let all = cluster.apis();
    let workload = cluster.workload(2, "w");
    let mut returned = Timestamp::now();
    for node in [0, 1, 2, 0, 1, 2] {
        workload.wait_more(&all, 30);
        cluster.nodes[node].stop();
        let others = cluster.apis_but(node);
        workload.wait_more(&others, 30);
        cluster.nodes[node].start_ready();
        returned = Timestamp::now();
    }
    workload.wait_more(&all, 30);
    let ledger = workload.finish();
    cluster.wait_proven(returned);
    ledger.assert_kept_by(&all);
}

/// A partition is a drill here: the node neither sends nor takes anything from the others, and serves its clients.
#[test]
fn members_cut_off_in_turn_keep_to_what_they_acknowledged() {
    let mut cluster = Cluster::start(3, &["--repair-interval", "200ms", "--allow-drills"]);
    let all = cluster.apis();
    let workload = cluster.workload(2, "w");
    for (cut, seconds) in [(vec![2], 4), (vec![0], 4), (vec![0, 1], 3), (vec![1], 6)] {
        for node in cut {
            assert_eq!(all[node].isolate(&format!("{seconds}s")).status, 202);
        }
        // Both sides go on meanwhile.
        workload.wait_more(&all, 40);
        for api in &all {
            until("the drill is over", SOON, || {
                let drills = api.fetch("/v1/drills")?.json();
                if drills["isolated_until_ms"].is_null() { Ok(()) } else { Err(drills.to_string()) }
            });
        }
        workload.wait_more(&all, 10);
    }
    let ledger = workload.finish();
    let ended = Timestamp::now();
    cluster.wait_proven(ended);
    ledger.assert_kept_by(&all);
    assert!(ledger.read_back() > 100, "hardly anything was read back");
    cluster.nodes.iter_mut().for_each(|node| node.stop());
}
