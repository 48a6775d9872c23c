//! Tests `mangrove dev`, which starts a local cluster with one command.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::support::{
    Api, ChildGuard, PortBlock, RedisClient, WAIT_TIMEOUT, is_running, mangrove, run, send_signal, wait_until,
};
use jiff::Timestamp;
use tempfile::TempDir;

/// A running `mangrove dev` process whose output is captured in a file.
struct DevCluster {
    child: Child,
    base_port: u16,
    output_path: PathBuf,
    dir: PathBuf,
    _ports: PortBlock,
    temp_dir: TempDir,
}

/// The details that `dev` prints for one node.
#[derive(Debug, Clone)]
struct NodeInfo {
    http: String,
    gossip: String,
    pid: u32,
    command: String,
}

impl DevCluster {
    /// Starts three nodes in a new directory and waits until all are ready.
    fn start() -> Self {
        let mut ports = PortBlock::reserve();
        let (base_port, temp_dir) = (ports.next_dev_base(), tempfile::tempdir().unwrap());
        let (output_path, dir) = (temp_dir.path().join("printed"), temp_dir.path().join("a folder/dev"));
        let child = spawn_dev(base_port, &dir, &output_path, &[]);
        let mut dev = Self { child, base_port, output_path, dir, _ports: ports, temp_dir };
        dev.wait_ready();
        dev
    }

    fn restart(&mut self, flags: &[&str]) {
        fs::remove_file(&self.output_path).unwrap();
        self.child = spawn_dev(self.base_port, &self.dir, &self.output_path, flags);
        self.wait_ready();
    }

    fn wait_ready(&mut self) {
        let (output_path, child) = (self.output_path.clone(), &mut self.child);
        wait_until("all nodes are ready", WAIT_TIMEOUT, || {
            let output_text = fs::read_to_string(&output_path).unwrap_or_default();
            assert!(child.try_wait().unwrap().is_none(), "dev exited: {output_text}");
            if output_text.contains("All 3 nodes are ready") { Ok(()) } else { Err(output_text) }
        });
    }

    fn api(&self, index: u16) -> Api {
        Api { address: ([127, 0, 0, 1], self.base_port + 10 * index).into() }
    }

    fn read_output(&self) -> String {
        fs::read_to_string(&self.output_path).unwrap()
    }

    /// Parses the output for node `n<number>`.
    fn node_info(&self, number: u16) -> NodeInfo {
        let output_text = self.read_output();
        let mut lines =
            output_text.lines().skip_while(|line| !line.starts_with(&format!("n{number}  http://")));
        let words: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
        let command = lines.map(str::trim).find(|line| line.contains(" serve ")).unwrap();
        NodeInfo {
            http: words[1].to_owned(),
            gossip: words[3].to_owned(),
            pid: words[5].parse().unwrap(),
            command: command.to_owned(),
        }
    }

    /// Sends SIGTERM, and asserts that `dev` exits cleanly and leaves no node running.
    fn stop(&mut self) {
        let pids: Vec<u32> = (1..=3).map(|number| self.node_info(number).pid).collect();
        assert!(send_signal(self.child.id(), "TERM"));
        let status = wait_exit_code(&mut self.child);
        assert_eq!(status, Some(0), "{}", self.read_output());
        for pid in pids {
            assert!(!is_running(pid), "process {pid} is still running: {}", self.read_output());
        }
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- output of dev:\n{}", self.read_output());
        }
        // The nodes exit when `dev` does.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn spawn_dev(base_port: u16, dir: &Path, output_path: &Path, flags: &[&str]) -> Child {
    let output_file = File::create(output_path).unwrap();
    let mut command = mangrove();
    command
        .args(["dev", "--nodes", "3", "--http-base", &base_port.to_string(), "--dir"])
        .arg(dir)
        .args(flags);
    command.args(["--", "--repair-interval", "200ms"]);
    command.stdout(output_file.try_clone().unwrap()).stderr(output_file).spawn().unwrap()
}

fn wait_exit_code(child: &mut Child) -> Option<i32> {
    wait_until("the process exits", WAIT_TIMEOUT, || {
        child.try_wait().unwrap().ok_or_else(|| "still running".to_owned())
    })
    .code()
}

fn wait_value(api: Api, key: &str, value: &str) {
    wait_until(format!("{key} at {}", api.address), WAIT_TIMEOUT, || match api.get_text(key) {
        Some(actual) if actual == value => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn killed_node_rejoins_with_printed_command() {
    let mut dev = DevCluster::start();
    for number in 1..=3 {
        let (info, port) = (dev.node_info(number), dev.base_port + 10 * (number - 1));
        assert_eq!(info.http, format!("http://127.0.0.1:{port}"));
        assert_eq!(info.gossip, format!("127.0.0.1:{}", port + 1));
        assert!(is_running(info.pid));
        assert!(dev.read_output().contains(&format!("redis://127.0.0.1:{}", port + 2)));
        RedisClient::connect(([127, 0, 0, 1], port + 2).into()).expect(&[("PING", "PONG")]);
    }
    assert!(
        dev.read_output().contains(dev.dir.to_str().unwrap()),
        "the output must contain the directory: {}",
        dev.read_output()
    );
    dev.api(0).put("a", "1");
    wait_value(dev.api(2), "a", "1");

    let killed = dev.node_info(2);
    assert!(send_signal(killed.pid, "KILL"));
    wait_until("dev reports the killed node", WAIT_TIMEOUT, || {
        let output_text = dev.read_output();
        if output_text.contains("n2 has been killed") { Ok(()) } else { Err(output_text) }
    });
    dev.api(2).put("b", "2");
    assert!(!is_running(killed.pid), "dev must not restart a node");
    // Run the printed command as a user would, from another shell and working directory.
    let log = File::create(dev.temp_dir.path().join("again.log")).unwrap();
    let mut restarted = Command::new("sh");
    restarted.args(["-c", &format!("exec {}", killed.command)]).current_dir("/").stdin(Stdio::null());
    let mut restarted = ChildGuard(restarted.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    let restarted_at = Timestamp::now();
    wait_until("the node rejoined and is verified in sync", WAIT_TIMEOUT, || {
        let view = dev.api(1).view()?;
        let is_in_sync = |name| {
            view.member(name)
                .is_some_and(|member| member.last_identical.is_some_and(|time| time > restarted_at))
        };
        if is_in_sync("n1") && is_in_sync("n3") { Ok(()) } else { Err(view.summary()) }
    });
    wait_value(dev.api(1), "b", "2");
    assert!(send_signal(restarted.0.id(), "TERM"));
    assert_eq!(wait_exit_code(&mut restarted.0), Some(0));
    dev.stop();
}

#[test]
fn data_persists_until_fresh_flag_is_given() {
    let mut dev = DevCluster::start();
    dev.api(0).put("a", "1");
    wait_value(dev.api(1), "a", "1");
    dev.stop();
    // Restart with a cluster secret, which the printed commands must then include.
    dev.restart(&["--secret"]);
    wait_value(dev.api(2), "a", "1");
    dev.api(0).put("b", "2");
    wait_value(dev.api(1), "b", "2");
    let secret = dev.dir.join("secret");
    assert!(secret.exists() && dev.node_info(3).command.contains("--secret-file"), "{}", dev.read_output());
    dev.stop();
    dev.restart(&["--fresh"]);
    assert!(!secret.exists());
    for index in 0..3 {
        assert_eq!(dev.api(index).get_text("a"), None);
    }
    dev.stop();
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn nodes_exit_when_dev_is_killed() {
    let mut dev = DevCluster::start();
    let pids: Vec<u32> = (1..=3).map(|number| dev.node_info(number).pid).collect();
    dev.child.kill().unwrap();
    dev.child.wait().unwrap();
    wait_until("all nodes exit", WAIT_TIMEOUT, || {
        let survivors: Vec<&u32> = pids.iter().filter(|pid| is_running(**pid)).collect();
        if survivors.is_empty() { Ok(()) } else { Err(format!("{survivors:?}")) }
    });
}

#[test]
fn rejects_busy_ports_and_foreign_directories() {
    let dev = DevCluster::start();
    let assert_refused = |dir: &Path, base_port: u16, expected: &str| {
        let mut command = mangrove();
        command.args(["dev", "--fresh", "--http-base", &base_port.to_string(), "--dir"]).arg(dir);
        let output = run(&mut command, WAIT_TIMEOUT).expect_code(2);
        assert!(
            output.stderr.lines().count() == 1 && output.stderr.contains(expected),
            "{expected}: {}",
            output.stderr
        );
    };
    let other_dir = dev.temp_dir.path().join("elsewhere");
    assert_refused(&other_dir, dev.base_port, "in use");
    assert_refused(&other_dir, dev.base_port + 1, "in use");
    assert!(!other_dir.exists(), "the directory must not be created");
    // `--fresh` must not empty a directory that `dev` did not create.
    let mut ports = PortBlock::reserve();
    fs::create_dir(&other_dir).unwrap();
    fs::write(other_dir.join("thesis"), "years").unwrap();
    let free_base_port = ports.next_dev_base();
    assert_refused(&other_dir, free_base_port, "not created by mangrove dev");
    assert_refused(&dev.dir, free_base_port, "in use");
    assert_eq!(fs::read_to_string(other_dir.join("thesis")).unwrap(), "years");
    // The running cluster is unaffected.
    dev.api(0).put("a", "1");
    wait_value(dev.api(2), "a", "1");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn start_is_no_incident_on_the_dashboard() {
    let dev = DevCluster::start();
    for index in 0..3 {
        wait_until("the timeline has a sample", WAIT_TIMEOUT, || {
            let page = dev.api(index).fetch("/").unwrap().text();
            assert!(!page.contains("Degraded for"), "{page}");
            if page.contains("No incidents in the last 10 s") { Err(page) } else { Ok(()) }
        });
    }
}
