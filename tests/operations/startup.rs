//! Tests that a starting node logs transient errors and retries, and tests the memory that a node uses.

use std::fs;
use std::net::{SocketAddr, TcpListener};

use crate::support::{
    Cluster, FAST_REPAIR, Node, SmallDisk, WAIT_TIMEOUT, listen_udp, mangrove, run, wait_until,
};

/// Waits until the node has logged `reason` and that it is retrying.
#[track_caller]
fn wait_retry_logged(node: &mut Node, reason: &str) {
    wait_until(format!("{} logs a retry", node.name), WAIT_TIMEOUT, || {
        let log = node.log();
        if log.contains(reason) && log.contains("trying again for") { Ok(()) } else { Err(log) }
    });
    assert!(node.is_alive());
}

#[test]
fn start_waits_for_previous_process_to_stop() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    let (http, gossip, dir) =
        (cluster.nodes[0].http, cluster.nodes[0].gossip, cluster.nodes[0].data_dir.clone());
    let successor = cluster.add_node("next", FAST_REPAIR);
    (successor.http, successor.gossip, successor.data_dir) = (http, gossip, dir);
    successor.start();
    wait_retry_logged(successor, "in use by another process");
    // The node can be stopped while it is retrying.
    successor.stop();
    successor.start();
    cluster.nodes[0].stop();
    cluster.nodes[1].wait_ready();
    assert_eq!(cluster.api(1).get_text("k").as_deref(), Some("v"));
}

#[test]
fn start_waits_for_gossip_port_without_holding_http_port() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let node = &mut cluster.nodes[0];
    let udp_socket = listen_udp(node.gossip);
    node.start();
    wait_retry_logged(node, "the gossip port");
    wait_until("the HTTP port is free", WAIT_TIMEOUT, || match TcpListener::bind(node.http) {
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    });
    drop(udp_socket);
    node.wait_ready();
}

#[test]
fn start_fails_after_start_wait_elapses() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let node = &mut cluster.nodes[0];
    // This address is reserved for documentation (TEST-NET-1), so it is not assigned to this machine.
    node.http = SocketAddr::from(([192, 0, 2, 1], node.http.port()));
    let output =
        run(node.command().args(["--insecure", "--start-wait", "300ms"]), WAIT_TIMEOUT).expect_code(2);
    assert!(output.stderr.contains("trying again for 1s"), "{}", output.stderr);
    let last_line = output.stderr.lines().last().unwrap();
    assert!(
        last_line.contains("192.0.2.1") && last_line.contains("not assigned to this machine"),
        "{last_line}"
    );
}

#[test]
fn start_waits_for_free_disk_space() {
    let Some(disk) = SmallDisk::with_size(60) else {
        println!("SKIPPED: mounting is not allowed here");
        return;
    };
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let node = &mut cluster.nodes[0];
    node.data_dir = disk.path().join("n1");
    node.start_and_wait();
    node.api().put("k", "v");
    node.stop();
    // The node would start by releasing its reserve.
    fs::remove_file(node.data_dir.join("reserve")).unwrap();
    let filler_file = disk.path().join("other");
    let error = fs::write(&filler_file, vec![7; 60 << 20]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    node.start();
    wait_retry_logged(node, "No space left");
    fs::remove_file(filler_file).unwrap();
    node.wait_ready();
    assert_eq!(node.api().get_text("k").as_deref(), Some("v"));
}

/// The HTTP port is already open at that point, so `/readyz` also reports the error.
#[test]
fn start_retries_io_errors_when_opening_store() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    let node = &mut cluster.nodes[0];
    node.stop();
    let (marker, backup) = (node.data_dir.join("engine/mark"), node.data_dir.join("aside"));
    fs::rename(&marker, &backup).unwrap();
    fs::create_dir(&marker).unwrap();
    node.start();
    wait_retry_logged(node, "engine/mark");
    wait_until("/readyz reports the error", WAIT_TIMEOUT, || {
        let ready = node.api().fetch("/readyz")?;
        let has_reason = ready.status == 503 && ready.text().contains("engine/mark");
        if has_reason { Ok(()) } else { Err(ready.text()) }
    });
    fs::remove_dir(&marker).unwrap();
    fs::rename(&backup, &marker).unwrap();
    node.wait_ready();
    assert_eq!(node.api().get_text("k").as_deref(), Some("v"));
}

#[test]
fn cache_size_is_configurable() {
    let cluster = Cluster::start(1, &["--cache-memory", "16MiB"]);
    cluster.nodes[0].wait_log("cache_mib=16", 1);
    let rejection =
        run(mangrove().args(["serve", "--cache-memory", "1MiB"]), WAIT_TIMEOUT).expect_code(2).stderr;
    assert!(rejection.contains("--cache-memory") && rejection.contains("8MiB"), "{rejection}");
}

/// Returns the resident memory of the node's process, in MiB.
#[cfg(target_os = "linux")]
fn resident_mib(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    kib.unwrap().parse::<u64>().unwrap() / 1024
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow: .ci/run slow runs it"]
fn reads_do_not_grow_memory_beyond_cache() {
    const VALUES: u64 = 300;
    let mut cluster = Cluster::start(1, &["--cache-memory", "8MiB"]);
    let api = cluster.api(0);
    for number in 0..VALUES {
        api.put(&format!("k{number}"), vec![number as u8; 1 << 20]);
    }
    let node = &mut cluster.nodes[0];
    node.stop();
    node.start_and_wait();
    let before = resident_mib(node);
    for number in 0..VALUES {
        assert_eq!(api.get_value(&format!("k{number}")).map(|value| value.len()), Some(1 << 20));
    }
    let after = resident_mib(node);
    assert!(after < before + VALUES / 2, "grew from {before} to {after} MiB after reading {VALUES} MiB");
}

#[test]
#[cfg(target_os = "linux")]
fn idle_node_returns_freed_memory_to_the_system() {
    use std::io::Write;

    const UPLOADS: u64 = 64;
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let before = resident_mib(node);
    // Each upload lacks its last byte, so the node holds the body until the connection closes.
    let start_upload = |_| {
        let mut stream = crate::support::connect(node.http);
        write!(stream, "PUT /v1/kv/k HTTP/1.1\r\nHost: {}\r\nContent-Length: 1000001\r\n\r\n", node.http)
            .unwrap();
        stream.write_all(&vec![7; 1_000_000]).unwrap();
        stream
    };
    let uploads: Vec<_> = (0..UPLOADS).map(start_upload).collect();
    let wait_for_growth = |description: &str, is_expected: fn(u64) -> bool| {
        wait_until(description, WAIT_TIMEOUT, || {
            let growth = resident_mib(node).saturating_sub(before);
            if is_expected(growth) { Ok(()) } else { Err(format!("it has grown by {growth} MiB")) }
        });
    };
    wait_for_growth("the node holds the bodies", |growth| growth >= UPLOADS * 7 / 8);
    drop(uploads);
    wait_for_growth("the node returns their memory", |growth| growth <= UPLOADS / 2);
}

#[test]
fn directory_of_a_newer_version_is_not_called_damaged() {
    let mut cluster = Cluster::start(1, &["--followers-max", "1"]);
    cluster.api(0).put("key", "value");
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    for (node, file) in cluster.nodes.iter_mut().zip(["member", "follower"]) {
        node.stop();
        let path = node.data_dir.join(file);
        let original = std::fs::read(&path).unwrap();
        storage::small_file::save(&path, 200, &[200]).unwrap();
        let mut outputs = vec![run(&mut node.command(), WAIT_TIMEOUT).expect_code(2)];
        if file == "member" {
            outputs.push(
                run(mangrove().arg("convert").arg(&node.data_dir).args(["sled", "--compact"]), WAIT_TIMEOUT)
                    .expect_code(1),
            );
        }
        for message in outputs.into_iter().map(|output| output.stderr) {
            assert!(
                message.contains("newer version of Mangrove") && !message.contains("damaged"),
                "{message}"
            );
        }
        std::fs::write(&path, original).unwrap();
        node.start_and_wait();
        assert_eq!(node.api().get_text("key").as_deref(), Some("value"));
    }
}

#[test]
fn new_nodes_name_the_flag_that_founds_a_cluster() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    cluster.nodes[0].is_founder = false;
    let api = cluster.api(0);
    let wait_reason = |expected: &str| {
        wait_until(expected, WAIT_TIMEOUT, || match api.fetch("/readyz")?.text() {
            reason if reason.contains(expected) => Ok(reason),
            reason => Err(reason),
        })
    };
    cluster.nodes[0].start();
    assert!(!wait_reason("unreachable").contains("--found"));
    cluster.nodes[1].start();
    wait_reason("--found=together");
    cluster.nodes[0].wait_log("--found=together", 1);
}

#[test]
fn first_start_logs_no_upgrade() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    cluster.nodes[0].stop();
    let log = cluster.nodes[0].log();
    assert!(!log.contains("upgraded the format"), "{log}");
}
