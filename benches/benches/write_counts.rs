//! Counts the work that three nodes do for each write that is durable on two of them. Unlike a rate, these counts hardly
//! depend on the machine's noise.
//!
//! Run it with `cargo bench -p mangrove-benches --bench write_counts [-- OPTIONS]`. The nodes are processes of this
//! executable, whose allocator counts its calls and is slower than that of `mangrove`.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

use std::alloc::System;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use bench::bench::clients::run_clients;
use bench::bench::connection::Connection;
use clap::Parser;
use command::cluster::{LocalCluster, NodeCommand, NodeSlot};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Names the socket on which a node reports its number of allocations.
const SOCKET_VARIABLE: &str = "ALLOCATIONS_SOCKET";
const METRICS: [(&str, &str); 3] = [
    ("protocol events", "mangrove_protocol_events_total"),
    ("frames", "mangrove_peer_sent_frames_total"),
    ("flushes", "mangrove_flush_duration_seconds_count"),
];
/// The counts include the checkpoints that follow the last write.
const SETTLE_DELAY: Duration = Duration::from_secs(4);

/// Counts the work for each write that is durable on two of three nodes
#[derive(Parser)]
struct Options {
    /// Number of writes, each of a new key with a value of 64 bytes
    #[arg(long, value_name = "N", default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    writes: u64,
    /// Number of connections, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=512))]
    clients: u16,
    /// Cargo passes this flag to every benchmark.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

fn main() -> ExitCode {
    if let Some(path) = std::env::var_os(SOCKET_VARIABLE) {
        // A node executes itself again in order to configure its allocator.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(path).unwrap();
        std::thread::spawn(move || report_allocations(&listener));
        return node::run();
    }
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    println!(
        "The work of all three nodes for each of {} writes from {} clients:",
        options.writes, options.clients
    );
    for engine in ["sled", "fjall"] {
        println!("\n{engine}");
        for (name, count) in runtime.block_on(measure(engine, &options)) {
            println!("  {name:18} {:8.2}", count / options.writes as f64);
        }
    }
    ExitCode::SUCCESS
}

fn report_allocations(listener: &UnixListener) {
    for mut stream in listener.incoming().flatten() {
        let stats = ALLOCATOR.stats();
        write!(stream, "{}", stats.allocations + stats.reallocations).unwrap();
    }
}

fn socket_path(slot: &NodeSlot) -> PathBuf {
    slot.data_dir.with_extension("socket")
}

async fn measure(engine: &str, options: &Options) -> Vec<(&'static str, f64)> {
    let mut cluster = start_cluster(engine).await;
    let before = read_counts(&cluster).await;
    let clients = (0..options.clients).map(|_| Connection::to_address(cluster.slots()[0].client_address));
    let writes = run_clients(
        clients,
        |number| number < options.writes,
        async |client, number| {
            let target = format!("/v1/kv/bench/{number:014}?w=quorum");
            client.request("PUT", &target, &[7; 64]).await.map(|response| assert_eq!(response.status, 201))
        },
    );
    writes.await.unwrap();
    tokio::time::sleep(SETTLE_DELAY).await;
    let after = read_counts(&cluster).await;
    cluster.kill_all().await;
    after.into_iter().zip(before).map(|((name, after), (_, before))| (name, after - before)).collect()
}

async fn start_cluster(engine: &str) -> LocalCluster {
    let mut cluster = LocalCluster::temporary(3, tempfile::tempdir().unwrap()).unwrap();
    let slots = cluster.slots().to_vec();
    for (index, slot) in slots.iter().enumerate() {
        let mut command = Command::new("env");
        command.arg(format!("{SOCKET_VARIABLE}={}", socket_path(slot).display()));
        command.arg(std::env::current_exe().unwrap()).args(slot.serve_arguments(&slots));
        command.args(["--log-level", "warn", "--engine", engine]);
        cluster.start(index, NodeCommand::server(&command)).unwrap();
    }
    for slot in &slots {
        let is_ready = cluster.wait_until(Duration::from_secs(60), Duration::from_millis(10), async || {
            let mut connection = Connection::to_address(slot.client_address);
            connection.request("GET", "/readyz", b"").await.is_ok_and(|response| response.status == 200)
        });
        assert!(is_ready.await.unwrap(), "{} is not ready", slot.name);
    }
    cluster
}

/// Returns each count as the sum of all nodes.
async fn read_counts(cluster: &LocalCluster) -> Vec<(&'static str, f64)> {
    let mut metrics = String::new();
    for slot in cluster.slots() {
        let mut connection = Connection::to_address(slot.client_address);
        metrics += &String::from_utf8_lossy(connection.request("GET", "/metrics", b"").await.unwrap().body);
    }
    let mut counts = vec![("allocations", cluster.slots().iter().map(allocations).sum())];
    counts.extend(METRICS.map(|(name, metric)| (name, sum_of(metric, &metrics))));
    counts.push(("context switches", cluster.pids().map(context_switches).sum()));
    counts
}

fn allocations(slot: &NodeSlot) -> f64 {
    let mut text = String::new();
    UnixStream::connect(socket_path(slot)).unwrap().read_to_string(&mut text).unwrap();
    text.parse().unwrap()
}

/// Adds up the numbers that follow `label` at the start of a line.
fn sum_of(label: &str, text: &str) -> f64 {
    text.lines().filter_map(|line| line.strip_prefix(label)?.trim().parse::<f64>().ok()).sum()
}

/// Returns how often the living threads of a process have waited for other threads or for the kernel.
fn context_switches(pid: u32) -> f64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let statuses = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    statuses.map(|status| sum_of("voluntary_ctxt_switches:", &status)).sum()
}
