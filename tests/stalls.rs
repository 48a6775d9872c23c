//! A node that cannot do its work says so: a disk that hangs, a link that stalls or is thin, and seeds of another cluster.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use crate::support::{Api, Cluster, QUICK, SOON, ask, listen, noise, until};

/// Makes every sync wait for as long as the file that `HANG` names exists.
const HANG: &str = r#"
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static void hold(void) { while (access(getenv("HANG"), F_OK) == 0) usleep(20000); }
int fsync(int fd) { hold(); return syscall(SYS_fsync, fd); }
int fdatasync(int fd) { hold(); return syscall(SYS_fdatasync, fd); }
"#;

fn hanging_library(home: &Path) -> PathBuf {
    let (source, library) = (home.join("hang.c"), home.join("hang.so"));
    fs::write(&source, HANG).unwrap();
    assert!(
        Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .arg(&library)
            .arg(source)
            .status()
            .unwrap()
            .success()
    );
    library
}

fn wait_for_text(api: Api, target: &str, words: &str, present: bool) -> String {
    until(format!("{target} has {words:?}: {present}"), 3 * SOON, || {
        let text = api.fetch(target)?.text();
        if text.contains(words) == present { Ok(text) } else { Err(text) }
    })
}

fn a_hung_disk_is_reported_until_it_returns(engine: &str) {
    let mut cluster = Cluster::planned(1, &["--engine", engine]);
    let (flag, mut command) = (cluster.home().join("hang"), cluster.nodes[0].command());
    command.env("LD_PRELOAD", hanging_library(cluster.home())).env("HANG", &flag);
    cluster.nodes[0].start_by(command);
    cluster.nodes[0].wait_ready();
    let (api, disk) = (cluster.api(0), format!("the disk of {} hangs", cluster.nodes[0].data_dir.display()));
    api.put("before", "v");
    fs::write(&flag, "").unwrap();

    let waiting = api.try_put("waiting", "v").unwrap();
    assert_eq!(waiting.problem().as_deref(), Some("writes-stopped"), "{}", waiting.text());
    let names_disk = |text: String| text.to_lowercase().contains(&disk.to_lowercase());
    for refused in [api.try_put("refused", "v"), api.try_delete("before"), api.fetch("/readyz")] {
        let refused = refused.unwrap();
        assert_eq!(refused.problem().as_deref(), Some("not-ready"));
        assert!(names_disk(refused.text()), "{}", refused.text());
    }
    assert_eq!(api.text("before").as_deref(), Some("v"));
    wait_for_text(api, "/metrics", "\nmangrove_disk_hung 1\n", true);
    cluster.nodes[0].wait_log(&disk, 1);

    fs::remove_file(&flag).unwrap();
    cluster.nodes[0].wait_ready();
    api.put("after", "v");
    assert_eq!(api.text("refused"), None);
}

#[cfg(target_os = "linux")]
#[test]
fn a_hung_disk_is_reported_until_it_returns_with_sled() {
    a_hung_disk_is_reported_until_it_returns("sled");
}

#[cfg(target_os = "linux")]
#[test]
fn a_hung_disk_is_reported_until_it_returns_with_fjall() {
    a_hung_disk_is_reported_until_it_returns("fjall");
}

#[cfg(target_os = "linux")]
#[test]
fn a_start_and_a_stop_name_the_disk_that_they_wait_for() {
    let mut cluster = Cluster::planned(1, &[]);
    let (flag, mut command) = (cluster.home().join("hang"), cluster.nodes[0].command());
    command.env("LD_PRELOAD", hanging_library(cluster.home())).env("HANG", &flag);
    fs::write(&flag, "").unwrap();
    cluster.nodes[0].start_by(command);
    cluster.nodes[0].wait_log("hangs: the opening of the data directory", 1);
    fs::remove_file(&flag).unwrap();
    cluster.nodes[0].wait_ready();
    fs::write(&flag, "").unwrap();
    cluster.nodes[0].terminate();
    cluster.nodes[0].wait_log(" hangs: ", 2);
}

/// How a proxy treats the connections to a node. Zero means no limit.
#[derive(Default)]
struct Link {
    bytes_per_second: AtomicUsize,
    /// A connection breaks once it has carried so many bytes.
    breaks_after: AtomicUsize,
}

/// Makes the other members reach this node through a proxy, which passes no datagrams.
fn behind_a_proxy(cluster: &mut Cluster, node: usize) -> Arc<Link> {
    let (listener, to, link) =
        (listen(cluster.ports.address()), cluster.nodes[node].gossip, Arc::<Link>::default());
    cluster.nodes[node].flags.extend(["--advertise".to_owned(), listener.local_addr().unwrap().to_string()]);
    let shared = Arc::clone(&link);
    thread::spawn(move || {
        for caller in listener.incoming().map_while(Result::ok) {
            let Ok(node) = TcpStream::connect(to) else { continue };
            forward(caller.try_clone().unwrap(), node.try_clone().unwrap(), Arc::clone(&shared));
            forward(node, caller, Arc::default());
        }
    });
    link
}

fn forward(mut from: TcpStream, mut to: TcpStream, link: Arc<Link>) {
    thread::spawn(move || {
        let (mut buffer, mut carried) = ([0; 1_400], 0);
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            carried += length;
            if (1..carried).contains(&link.breaks_after.load(Ordering::SeqCst))
                || to.write_all(&buffer[..length]).is_err()
            {
                break;
            }
            let micros = (length * 1_000_000).checked_div(link.bytes_per_second.load(Ordering::SeqCst));
            thread::sleep(Duration::from_micros(micros.unwrap_or(0) as u64));
        }
        let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
    });
}

/// The value is one frame, and takes longer than a session waits for a silent peer.
#[test]
fn a_large_value_crosses_a_thin_link_without_a_timeout() {
    let mut cluster = Cluster::planned(2, &["--rumors", "off"]);
    let link = behind_a_proxy(&mut cluster, 1);
    cluster.start_all();
    link.bytes_per_second.store(16_000, Ordering::SeqCst);
    cluster.api(0).put("large", noise(1, 300_000));
    until("the value arrives", 4 * SOON, || {
        cluster.api(1).value("large").map(drop).ok_or_else(|| cluster.nodes[1].log())
    });
    for api in cluster.apis() {
        let repairs = api.fetch("/v1/repairs").unwrap().text();
        assert!(!repairs.contains("timed_out"), "{repairs}");
    }
}

#[test]
fn sessions_that_keep_failing_are_shown_everywhere_with_the_last_error() {
    let mut cluster = Cluster::planned(2, &[QUICK, &["--rumors", "off"]].concat());
    let link = behind_a_proxy(&mut cluster, 1);
    cluster.start_all();
    link.breaks_after.store(100_000, Ordering::SeqCst);
    cluster.api(0).put("large", noise(1, 300_000));
    let api = cluster.api(1);
    let ready = wait_for_text(api, "/readyz", "repair-stalled", true);
    assert!(ready.contains("The last error, with n1: "), "{ready}");
    let metrics = wait_for_text(api, "/metrics", "mangrove_warning{type=\"repair-stalled\"} 1", true);
    assert!(!metrics.contains("mangrove_repair_stalled_seconds{last_error=\"none\"}"), "{metrics}");
    let status = ask(api, &["status"]).text();
    assert!(status.contains("repair with a majority"), "{status}");
    cluster.nodes[1].wait_log("no repair with a majority", 1);

    link.breaks_after.store(0, Ordering::SeqCst);
    wait_for_text(api, "/readyz", "repair-stalled", false);
    assert!(api.value("large").is_some());
}

#[test]
fn a_seed_of_another_cluster_is_shown_until_it_is_gone() {
    let mut cluster = Cluster::planned(2, QUICK);
    cluster.nodes[0].seeds.clear();
    (cluster.nodes[1].seeds, cluster.nodes[1].found) = (vec![cluster.nodes[0].gossip], true);
    // The seed starts only once the other node has founded a cluster and holds data.
    cluster.nodes[1].start_ready();
    cluster.api(1).put("k", "v");
    cluster.nodes[0].start_ready();
    let api = cluster.api(1);
    wait_for_text(api, "/metrics", "mangrove_warning{type=\"foreign-seed\"} 1", true);
    let status = ask(api, &["status"]).text();
    assert!(status.contains(&format!("another cluster: {}", cluster.nodes[0].gossip)), "{status}");
    cluster.nodes[0].stop();
    wait_for_text(api, "/readyz", "foreign-seed", false);
}
