//! Tests that a node reports a hung disk, a stalled repair or a seed of another cluster, and tolerates a slow
//! link.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use crate::support::{
    Api, Cluster, FAST_REPAIR, LinkLimits, WAIT_TIMEOUT, build_fault_shim, random_bytes, run_cli,
    start_proxy, wait_until,
};

fn wait_for_text(api: Api, target: &str, expected: &str, present: bool) -> String {
    wait_until(format!("{expected:?} in {target} (present: {present})"), 3 * WAIT_TIMEOUT, || {
        let text = api.fetch(target)?.text();
        if text.contains(expected) == present { Ok(text) } else { Err(text) }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn hung_disk_fails_waiting_writes_and_rejects_new_ones() {
    let mut cluster = Cluster::new(1, &[]);
    let (hang_file, mut command) = (cluster.temp_dir().join("hang"), cluster.nodes[0].command());
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir())).env("HANG", &hang_file);
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_ready();
    let (api, hang_message) =
        (cluster.api(0), format!("the disk of {} hangs", cluster.nodes[0].data_dir.display()));
    api.put("before", "v");
    fs::write(&hang_file, "").unwrap();

    let blocked_write = api.try_put("waiting", "v").unwrap();
    assert_eq!(blocked_write.problem_type().as_deref(), Some("writes-stopped"), "{}", blocked_write.text());
    let mentions_disk = |text: String| text.to_lowercase().contains(&hang_message.to_lowercase());
    for rejection in [api.try_put("refused", "v"), api.try_delete("before"), api.fetch("/readyz")] {
        let rejection = rejection.unwrap();
        assert_eq!(rejection.problem_type().as_deref(), Some("not-ready"));
        assert!(mentions_disk(rejection.text()), "{}", rejection.text());
    }

    fs::remove_file(&hang_file).unwrap();
    cluster.nodes[0].wait_ready();
    api.put("after", "v");
    assert_eq!(api.get_text("refused"), None);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn stalled_export_does_not_keep_a_stopped_store_from_reopening() {
    use std::io::{Read, Write};
    let mut cluster = Cluster::new(1, &[]);
    let (fail_file, mut command) = (cluster.temp_dir().join("fail"), cluster.nodes[0].command());
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir())).env("FAIL", &fail_file);
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_ready();
    let api = cluster.api(0);
    (0..30).for_each(|number| drop(api.put(&format!("k{number}"), vec![7; 1_000_000])));
    let mut export = std::net::TcpStream::connect(api.address).unwrap();
    export.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    export.write_all(b"GET /v1/export HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    export.read_exact(&mut [0; 4_096]).unwrap();
    // The export now fills the buffers of the connection.
    std::thread::sleep(std::time::Duration::from_secs(2));
    fs::write(&fail_file, "").unwrap();
    assert!(!api.try_put("refused", "v").unwrap().is_success());
    fs::remove_file(&fail_file).unwrap();
    wait_until("a write succeeds", WAIT_TIMEOUT, || match api.try_put("after", "v")? {
        response if response.is_success() => Ok(()),
        response => Err(response.text()),
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn startup_and_shutdown_log_hung_disk() {
    let mut cluster = Cluster::new(1, &[]);
    let (hang_file, mut command) = (cluster.temp_dir().join("hang"), cluster.nodes[0].command());
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir())).env("HANG", &hang_file);
    fs::write(&hang_file, "").unwrap();
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_log("hangs: the opening of the data directory", 1);
    fs::remove_file(&hang_file).unwrap();
    cluster.nodes[0].wait_ready();
    fs::write(&hang_file, "").unwrap();
    cluster.nodes[0].terminate();
    cluster.nodes[0].wait_log(" hangs: ", 2);
}

/// Blocks one read at a time on the last node of the cluster, and probes that node through new connections.
fn assert_hung_read_leaves_node_responsive(mut cluster: Cluster) {
    const KEY_COUNT: usize = 40;
    // The data is larger than the cache, and the restart empties the cache.
    (0..KEY_COUNT).for_each(|number| {
        drop(cluster.api(0).put(&format!("k{number}"), random_bytes(number as u64, 500_000)))
    });
    cluster.wait_equal_roots();
    let [hang_file, held_file] = ["hang", "held"].map(|name| cluster.temp_dir().join(name));
    let shim = build_fault_shim(cluster.temp_dir());
    let node = cluster.nodes.last_mut().unwrap();
    node.stop();
    let mut command = node.command();
    // Otherwise the read that hangs could be one of the scrub.
    command.args(["--scrub-bytes-per-second", "0"]);
    command.env("LD_PRELOAD", shim).env("HANG_READ", &hang_file).env("HELD_READ", &held_file);
    node.start_with(command);
    node.wait_ready();
    let (api, mut keys) = (node.api(), (0..KEY_COUNT).cycle().take(10 * KEY_COUNT));
    // The effect depends on which worker runs the read, so the case is repeated.
    for is_last_round in [false, false, false, false, false, false, false, true] {
        fs::write(&hang_file, "").unwrap();
        let read = loop {
            let key = format!("k{}", keys.next().expect("no read reached the disk"));
            // A read on an open connection to an idle node runs on the worker that polls the sockets.
            let mut socket = TcpStream::connect(api.address).unwrap();
            thread::sleep(Duration::from_millis(50));
            write!(socket, "GET /v1/kv/{key} HTTP/1.0\r\n\r\n").unwrap();
            let read = thread::spawn(move || {
                let mut response = Vec::new();
                socket.read_to_end(&mut response).map(|_| response)
            });
            wait_until("the read returns or hangs", WAIT_TIMEOUT, || {
                if read.is_finished() || held_file.exists() { Ok(()) } else { Err(key.clone()) }
            });
            if held_file.exists() {
                break read;
            }
        };
        for target in ["/healthz", "/readyz", "/metrics", "/v1/cluster"] {
            assert_eq!(api.fetch(target).unwrap().status, 200, "{target}");
        }
        if is_last_round {
            wait_for_text(api, "/readyz", "hangs: a read or write for a client", true);
            wait_for_text(api, "/metrics", "\nmangrove_disk_hung 1\n", true);
        }
        fs::remove_file(&held_file).unwrap();
        assert!(read.join().unwrap().unwrap().starts_with(b"HTTP/1.0 200"));
    }
    node.wait_ready();
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_responds_and_reports_a_hung_read() {
    let flags = ["--engine", "fjall", "--cache-memory", "8MiB"];
    assert_hung_read_leaves_node_responsive(Cluster::start(1, &flags));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn follower_responds_and_reports_a_hung_read() {
    let mut cluster = Cluster::start(1, &["--followers-max", "1"]);
    cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[1].start_and_wait();
    assert_hung_read_leaves_node_responsive(cluster);
}

/// Makes the other members reach a node through a TCP proxy. The proxy does not forward datagrams.
fn put_behind_proxy(cluster: &mut Cluster, node: usize) -> Arc<LinkLimits> {
    let address = cluster.ports.next_address();
    cluster.nodes[node].flags.extend(["--advertise".to_owned(), address.to_string()]);
    start_proxy(address, cluster.nodes[node].gossip, /* limits_responses */ false)
}

/// The value is sent as a single frame, which takes longer to arrive than the session's idle timeout.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn large_value_crosses_slow_link_without_timeout() {
    let mut cluster = Cluster::new_for_faults(2, &["--rumors", "off", "--consistency", "local"]);
    let link = put_behind_proxy(&mut cluster, 1);
    cluster.start_all();
    link.bytes_per_second.store(16_000, Ordering::SeqCst);
    cluster.api(0).put("large", random_bytes(1, 300_000));
    wait_until("the value arrives", 4 * WAIT_TIMEOUT, || {
        cluster.api(1).get_value("large").map(drop).ok_or_else(|| cluster.nodes[1].log())
    });
    for api in cluster.apis() {
        let repairs = api.fetch("/v1/repairs").unwrap().text();
        assert!(!repairs.contains("timed_out"), "{repairs}");
    }
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn stalled_repair_is_reported_with_last_error() {
    let mut cluster =
        Cluster::new_for_faults(2, &[FAST_REPAIR, &["--rumors", "off", "--consistency", "local"]].concat());
    let link = put_behind_proxy(&mut cluster, 1);
    cluster.start_all();
    link.break_after_bytes.store(100_000, Ordering::SeqCst);
    cluster.api(0).put("large", random_bytes(1, 300_000));
    let api = cluster.api(1);
    let ready = wait_for_text(api, "/readyz", "repair-stalled", true);
    assert!(ready.contains("The last error, with n1: "), "{ready}");
    let metrics = wait_for_text(api, "/metrics", "mangrove_warning{type=\"repair-stalled\"} 1", true);
    assert!(!metrics.contains("mangrove_repair_stalled_seconds{last_error=\"none\"}"), "{metrics}");
    let status = run_cli(api, &["status"]).stdout_text();
    assert!(status.contains("repair with a majority"), "{status}");
    cluster.nodes[1].wait_log("no repair with a majority", 1);

    link.break_after_bytes.store(0, Ordering::SeqCst);
    wait_for_text(api, "/readyz", "repair-stalled", false);
    assert!(api.get_value("large").is_some());
}

#[test]
fn foreign_seed_warning_clears_when_seed_stops() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    cluster.nodes[0].seeds.clear();
    (cluster.nodes[1].seeds, cluster.nodes[1].is_founder) = (vec![cluster.nodes[0].gossip], true);
    // The seed starts only once the other node has founded a cluster and holds data.
    cluster.nodes[1].start_and_wait();
    cluster.api(1).put("k", "v");
    cluster.nodes[0].start_and_wait();
    let api = cluster.api(1);
    wait_for_text(api, "/metrics", "mangrove_warning{type=\"foreign-seed\"} 1", true);
    let status = run_cli(api, &["status"]).stdout_text();
    assert!(status.contains(&format!("another cluster: {}", cluster.nodes[0].gossip)), "{status}");
    cluster.nodes[0].stop();
    wait_for_text(api, "/readyz", "foreign-seed", false);
}
