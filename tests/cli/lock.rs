//! Tests `mangrove lock`.

// These need Linux's subreapers, and the programs of util-linux.
#[cfg(target_os = "linux")]
mod descendants;
mod queue;
#[cfg(target_os = "linux")]
mod terminal;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Command;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{
    ChildGuard, Cluster, WAIT_TIMEOUT, assert_fails, is_running, listen, mangrove, run, send_signal,
    wait_until,
};

/// A request may take a quarter of this, which is enough on a busy machine.
const TTL: &str = "--ttl=10s";
/// This script holds the lock until the file `done` exists.
const HOLD: &str = "echo $$ $MANGROVE_FENCE >holder; until test -e done; do sleep 0.1; done";

/// Returns a command that runs a script under the lock `job`, in the cluster's directory.
fn lock(cluster: &Cluster, nodes: &[usize], flags: &[&str], script: &str) -> Command {
    let endpoints: Vec<String> = nodes.iter().map(|node| cluster.nodes[*node].url()).collect();
    let mut command = mangrove();
    command
        .args(["lock", "job", "--endpoint", &endpoints.join(",")])
        .args(flags)
        .args(["--", "sh", "-c", script]);
    command.current_dir(cluster.temp_dir());
    command
}

fn wait_line(cluster: &Cluster, file: &str) -> String {
    wait_until(format!("{file} has a line"), WAIT_TIMEOUT, || {
        let text = fs::read_to_string(cluster.temp_dir().join(file)).unwrap_or_default();
        if text.ends_with('\n') { Ok(text.trim().to_owned()) } else { Err(text) }
    })
}

/// A `mangrove lock` whose script ends with [`HOLD`].
struct Holder {
    process: ChildGuard,
    script_pid: u32,
    fence: u64,
}

impl Holder {
    fn start(cluster: &Cluster, nodes: &[usize], prelude: &str) -> Self {
        let mut command = lock(cluster, nodes, &[TTL, "--holder=first"], &format!("{prelude}\n{HOLD}"));
        let errors = File::create(cluster.temp_dir().join("holder.err")).unwrap();
        let process = ChildGuard(command.stderr(errors).spawn().unwrap());
        let line = wait_line(cluster, "holder");
        let (pid, fence) = line.split_once(' ').unwrap();
        Self { process, script_pid: pid.parse().unwrap(), fence: fence.parse().unwrap() }
    }

    /// Starts a successor, which records its fencing token, and fails if this holder's script is still running.
    fn start_successor(&self, cluster: &Cluster, node: usize) -> ChildGuard {
        let pid = self.script_pid;
        let script =
            format!("echo $MANGROVE_FENCE >successor; ! kill -0 {pid} || ps -o stat= -p {pid} | grep -q Z");
        let errors = File::create(cluster.temp_dir().join("successor.err")).unwrap();
        let process = ChildGuard(lock(cluster, &[node], &[], &script).stderr(errors).spawn().unwrap());
        let notice = wait_line(cluster, "successor.err");
        assert!(notice.starts_with("waiting for job: the lock is held by first "), "{notice}");
        process
    }

    fn expect_succession(&self, cluster: &Cluster, mut successor: ChildGuard) {
        assert_eq!(successor.wait_exit().code(), Some(0));
        assert!(wait_line(cluster, "successor").parse::<u64>().unwrap() > self.fence);
    }
}

fn wait_ended(pid: u32) {
    wait_until("the process has ended", WAIT_TIMEOUT, || {
        if is_running(pid) { Err(pid.to_string()) } else { Ok(()) }
    });
}

/// Waits for five renewals, which take longer than the TTL.
fn wait_renewals(cluster: &Cluster, node: usize) {
    let mut etags = std::collections::BTreeSet::new();
    wait_until("the lock was renewed five times", WAIT_TIMEOUT, || {
        etags.extend(cluster.api(node).fetch("/v1/kv/job")?.header("etag").map(str::to_owned));
        if etags.len() > 5 { Ok(()) } else { Err(format!("{etags:?}")) }
    });
}

#[test]
fn exit_code_is_passed_on_and_the_lock_is_released() {
    let cluster = Cluster::start(1, &[]);
    for (script, code) in [("true", 0), ("exit 7", 7), ("kill -s KILL $$", 137)] {
        let output = run(&mut lock(&cluster, &[0], &["--wait=0s"], script), WAIT_TIMEOUT).expect_code(code);
        assert_eq!((output.stderr, cluster.api(0).get_text("job")), (String::new(), None));
    }
    let missing = ["lock", "job", "--endpoint", &cluster.nodes[0].url(), "--", "/no/such/program"];
    assert_fails(run(mangrove().args(missing), WAIT_TIMEOUT), 127, "cannot run /no/such/program");
    assert_eq!(cluster.api(0).get_text("job"), None);
    run(&mut lock(&cluster, &[0], &["--ttl=10ms"], "true"), WAIT_TIMEOUT).expect_code(2);
}

#[test]
fn command_does_not_run_without_the_lock_and_receives_signals() {
    let mut cluster = Cluster::start(1, &[]);
    let mut holder = Holder::start(&cluster, &[0], "trap 'echo >noticed' USR1; trap 'exit 9' TERM");
    let attempt = |cluster: &Cluster, flags| run(&mut lock(cluster, &[0], flags, "echo ran"), WAIT_TIMEOUT);
    assert_fails(attempt(&cluster, &["--wait=0s"]), 75, "held by first");
    assert_eq!(attempt(&cluster, &["--wait=1s"]).expect_code(75).stdout_text(), "");
    send_signal(holder.process.0.id(), "USR1");
    wait_line(&cluster, "noticed");
    send_signal(holder.process.0.id(), "TERM");
    assert_eq!(holder.process.wait_exit().code(), Some(9));
    assert_eq!(cluster.api(0).get_text("job"), None);
    cluster.nodes[0].stop();
    assert_fails(attempt(&cluster, &[]), 75, "cannot be reached");
}

#[test]
fn contenders_at_three_members_take_turns_with_rising_fences() {
    let cluster = Cluster::start(3, &[]);
    let script = "mkdir inside && echo $MANGROVE_FENCE >>fences && sleep 0.05 && rmdir inside";
    std::thread::scope(|scope| {
        for contender in 0..6 {
            let mut command = lock(&cluster, &[contender % 3], &[], script);
            scope.spawn(move || (0..4).for_each(|_| drop(run(&mut command, WAIT_TIMEOUT).expect_code(0))));
        }
    });
    let fences: Vec<u64> = wait_line(&cluster, "fences").lines().map(|line| line.parse().unwrap()).collect();
    assert!(fences.len() == 24 && fences.is_sorted_by(|earlier, later| earlier < later), "{fences:?}");
}

#[test]
fn killed_holder_takes_its_command_along() {
    let cluster = Cluster::start(3, &[]);
    let mut holder = Holder::start(&cluster, &[0], "");
    let successor = holder.start_successor(&cluster, 1);
    holder.process.0.kill().unwrap();
    holder.expect_succession(&cluster, successor);
}

#[test]
fn holder_that_is_cut_off_is_stopped_before_the_next_one_starts() {
    let cluster = Cluster::start_for_faults(3, &["--allow-drills"]);
    let ignores_term = "(trap '' TERM; exec sleep 600) & echo $! >child; trap 'echo >told' TERM";
    let mut holder = Holder::start(&cluster, &[0], ignores_term);
    let successor = holder.start_successor(&cluster, 1);
    cluster.api(0).isolate("5m");
    holder.expect_succession(&cluster, successor);
    assert!(cluster.temp_dir().join("told").exists());
    wait_ended(wait_line(&cluster, "child").parse().unwrap());
    assert_eq!(holder.process.wait_exit().code(), Some(76));
    let errors = wait_line(&cluster, "holder.err");
    assert!(errors.contains("no renewal was confirmed in time"), "{errors}");
}

#[test]
fn holder_keeps_its_lock_while_its_node_hangs() {
    let cluster = Cluster::start_for_faults(3, &[]);
    let mut holder = Holder::start(&cluster, &[0, 1, 2], "");
    let successor = holder.start_successor(&cluster, 2);
    cluster.nodes[0].pause();
    wait_renewals(&cluster, 1);
    fs::write(cluster.temp_dir().join("done"), "").unwrap();
    assert_eq!(holder.process.wait_exit().code(), Some(0));
    holder.expect_succession(&cluster, successor);
}

#[test]
fn holder_whose_key_is_overwritten_stops_and_leaves_the_new_value() {
    let cluster = Cluster::start(1, &[]);
    let mut holder = Holder::start(&cluster, &[0], "");
    cluster.api(0).put("job", "maintenance");
    assert_eq!(holder.process.wait_exit().code(), Some(76));
    assert!(!is_running(holder.script_pid));
    assert_eq!(cluster.api(0).get_text("job").as_deref(), Some("maintenance"));
}

#[test]
fn holder_behind_a_balancer_keeps_its_lock_while_most_connections_lead_to_a_silent_member() {
    let mut cluster = Cluster::start(1, &[]);
    let (address, silent) = (cluster.ports.next_address(), cluster.ports.next_address());
    let (listener, _never_accepts) = (listen(address), listen(silent));
    let targets = [cluster.api(0).address, silent, silent];
    let balancer = tokio::runtime::Runtime::new().unwrap();
    balancer.spawn(async move {
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        for target in targets.into_iter().cycle() {
            tokio::spawn(forward_one_request(listener.accept().await.unwrap().0, target));
        }
    });
    let mut command = mangrove();
    command.args(["lock", "job", "--endpoint", &address.to_string(), "--", "sh", "-c", HOLD]);
    let mut holder = ChildGuard(command.current_dir(cluster.temp_dir()).spawn().unwrap());
    wait_renewals(&cluster, 0);
    fs::write(cluster.temp_dir().join("done"), "").unwrap();
    assert_eq!(holder.wait_exit().code(), Some(0));
    assert_eq!(cluster.api(0).get_text("job"), None);
}

/// Asks the server to close the connection, so that the next request is balanced again.
async fn forward_one_request(client: TcpStream, target: SocketAddr) -> std::io::Result<(u64, u64)> {
    let (mut client, mut server) = (BufReader::new(client), TcpStream::connect(target).await?);
    let mut request_line = String::new();
    client.read_line(&mut request_line).await?;
    server.write_all(format!("{request_line}connection: close\r\n").as_bytes()).await?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await
}
