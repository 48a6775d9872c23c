//! Starts that meet something which passes: they wait for it, say so, and go on.

use std::fs;
use std::net::{SocketAddr, TcpListener};

use crate::support::{Cluster, Node, QUICK, SOON, SmallDisk, listen_udp, mangrove, run, until};

/// Waits until the node has said so in its log, and that it tries again.
#[track_caller]
fn wait_told(node: &mut Node, why: &str) {
    until(format!("{} waits", node.name), SOON, || {
        let log = node.log();
        if log.contains(why) && log.contains("trying again for") { Ok(()) } else { Err(log) }
    });
    assert!(node.is_alive());
}

#[test]
fn a_node_takes_over_from_one_that_still_stops() {
    let mut cluster = Cluster::start(1, QUICK);
    cluster.api(0).put("k", "v");
    let (http, gossip, dir) =
        (cluster.nodes[0].http, cluster.nodes[0].gossip, cluster.nodes[0].data_dir.clone());
    let next = cluster.add("next", QUICK);
    (next.http, next.gossip, next.data_dir) = (http, gossip, dir);
    next.start();
    wait_told(next, "in use by another process");
    // A stop is heard meanwhile.
    next.stop();
    next.start();
    cluster.nodes[0].stop();
    cluster.nodes[1].wait_ready();
    assert_eq!(cluster.api(1).text("k").as_deref(), Some("v"));
}

#[test]
fn a_port_is_waited_for_and_nobody_waits_at_the_other_one_meanwhile() {
    let mut cluster = Cluster::planned(1, QUICK);
    let node = &mut cluster.nodes[0];
    let held = listen_udp(node.gossip);
    node.start();
    wait_told(node, "the gossip port");
    until("no clients are let in", SOON, || match TcpListener::bind(node.http) {
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    });
    drop(held);
    node.wait_ready();
}

#[test]
fn what_does_not_pass_ends_with_its_exit_code_after_the_time_that_was_said() {
    let mut cluster = Cluster::planned(1, QUICK);
    let node = &mut cluster.nodes[0];
    // One that is for examples, and no machine's.
    node.http = SocketAddr::from(([192, 0, 2, 1], node.http.port()));
    let ran = run(node.command().args(["--insecure", "--start-wait", "300ms"]), SOON).expect(2);
    assert!(ran.stderr.contains("trying again for 1s"), "{}", ran.stderr);
    let last = ran.stderr.lines().last().unwrap();
    assert!(last.contains("192.0.2.1") && last.contains("none of this machine's"), "{last}");
}

#[test]
fn a_node_whose_disk_is_full_as_it_starts_waits_for_room() {
    let Some(disk) = SmallDisk::mounted(60) else {
        println!("SKIPPED: no small disk may be mounted here");
        return;
    };
    let mut cluster = Cluster::planned(1, QUICK);
    let node = &mut cluster.nodes[0];
    node.data_dir = disk.path().join("n1");
    node.start_ready();
    node.api().put("k", "v");
    node.stop();
    let other = disk.path().join("other");
    let filled = fs::write(&other, vec![7; 60 << 20]).unwrap_err();
    assert_eq!(filled.kind(), std::io::ErrorKind::StorageFull);
    node.start();
    wait_told(node, "No space left");
    fs::remove_file(other).unwrap();
    node.wait_ready();
    assert_eq!(node.api().text("k").as_deref(), Some("v"));
}

/// The ports are open by then, so clients hear of it, too.
#[test]
fn what_the_system_refuses_as_the_store_opens_is_tried_again() {
    let mut cluster = Cluster::start(1, QUICK);
    cluster.api(0).put("k", "v");
    let node = &mut cluster.nodes[0];
    node.stop();
    let (mark, aside) = (node.data_dir.join("engine/mark"), node.data_dir.join("aside"));
    fs::rename(&mark, &aside).unwrap();
    fs::create_dir(&mark).unwrap();
    node.start();
    wait_told(node, "engine/mark");
    until("clients are told why", SOON, || {
        let ready = node.api().fetch("/readyz")?;
        let told = ready.status == 503 && ready.text().contains("engine/mark");
        if told { Ok(()) } else { Err(ready.text()) }
    });
    fs::remove_dir(&mark).unwrap();
    fs::rename(&aside, &mark).unwrap();
    node.wait_ready();
    assert_eq!(node.api().text("k").as_deref(), Some("v"));
}

#[test]
fn the_cache_is_as_large_as_it_is_told_to_be() {
    let cluster = Cluster::start(1, &["--cache-memory", "16MiB"]);
    cluster.nodes[0].wait_log("cache_mib=16", 1);
    let refused = run(mangrove().args(["serve", "--cache-memory", "1MiB"]), SOON).expect(2).stderr;
    assert!(refused.contains("--cache-memory") && refused.contains("8MiB"), "{refused}");
}

/// Of the process, in MiB.
#[cfg(target_os = "linux")]
fn resident(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    kib.unwrap().parse::<u64>().unwrap() / 1024
}

#[test]
#[cfg(target_os = "linux")]
fn what_was_read_once_does_not_stay_in_memory_beyond_the_cache() {
    const VALUES: u64 = 300;
    let mut cluster = Cluster::start(1, &["--cache-memory", "8MiB"]);
    let api = cluster.api(0);
    for number in 0..VALUES {
        api.put(&format!("k{number}"), vec![number as u8; 1 << 20]);
    }
    let node = &mut cluster.nodes[0];
    node.stop();
    node.start_ready();
    let before = resident(node);
    for number in 0..VALUES {
        assert_eq!(api.value(&format!("k{number}")).map(|value| value.len()), Some(1 << 20));
    }
    let after = resident(node);
    assert!(after < before + VALUES / 2, "{before} MiB, and after {VALUES} MiB were read {after} MiB");
}
