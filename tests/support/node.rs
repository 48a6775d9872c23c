//! Configures, starts and stops one node process, and reads its log.

use std::fs::{self, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use command::test_timeouts::SUSPICION_VARIABLE;

use super::http::Api;
use super::process::{self, mangrove, send_signal};
use super::timing::{FailureDetector, WAIT_TIMEOUT};
use super::view::ClusterView;
use super::wait::wait_until;

/// Flags that shorten the repair interval, for tests that wait for a repair.
pub const FAST_REPAIR: &[&str] = &["--repair-interval", "200ms"];

const LOG_TAIL_LINES: usize = 60;

/// A node that may or may not be running. Its process is killed on drop.
#[derive(Debug)]
pub struct Node {
    pub name: String,
    pub http: SocketAddr,
    pub gossip: SocketAddr,
    pub seeds: Vec<SocketAddr>,
    pub is_founder: bool,
    pub flags: Vec<String>,
    pub detector: FailureDetector,
    pub data_dir: PathBuf,
    log_path: PathBuf,
    child: Option<Child>,
}

impl Node {
    /// Configures a node whose data directory and log are in `temp_dir`.
    pub fn new(temp_dir: &Path, name: &str, http: SocketAddr, gossip: SocketAddr, flags: &[&str]) -> Self {
        Self {
            name: name.to_owned(),
            http,
            gossip,
            seeds: Vec::new(),
            is_founder: false,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            detector: FailureDetector::Patient,
            data_dir: temp_dir.join(name),
            log_path: temp_dir.join(format!("{name}.log")),
            child: None,
        }
    }

    pub fn api(&self) -> Api {
        Api { address: self.http }
    }

    /// Returns the URL of the node's HTTP port.
    pub fn url(&self) -> String {
        let is_https = self.flags.iter().any(|flag| flag == "--http-cert");
        format!("{}://{}", if is_https { "https" } else { "http" }, self.http)
    }

    /// Returns the command that starts the node.
    pub fn command(&self) -> Command {
        let mut command = mangrove();
        command.arg("serve").arg("--name").arg(&self.name).arg("--data-dir").arg(&self.data_dir);
        command.args(["--http", &self.http.to_string(), "--gossip", &self.gossip.to_string()]);
        if !self.seeds.is_empty() {
            let seeds: Vec<String> = self.seeds.iter().map(SocketAddr::to_string).collect();
            command.arg("--join").arg(seeds.join(","));
        }
        if self.is_founder {
            command.arg("--found");
        }
        if self.detector == FailureDetector::Normal {
            command.env_remove(SUSPICION_VARIABLE);
        }
        // `TEST_ENGINE` replaces the default engine. A test's own `--engine` flag takes precedence.
        command.envs(std::env::var_os("TEST_ENGINE").map(|engine| ("MANGROVE_ENGINE", engine)));
        command.args(&self.flags);
        command
    }

    /// Starts the process without waiting for it to become ready.
    #[track_caller]
    pub fn start(&mut self) {
        let command = self.command();
        self.start_with(command);
    }

    /// Starts the process with a custom command.
    #[track_caller]
    pub fn start_with(&mut self, mut command: Command) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log_path).unwrap();
        // The pipe closes when the test process exits for any reason, which stops the node.
        command.arg("--stop-with-stdin").stdin(Stdio::piped());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    #[track_caller]
    pub fn start_and_wait(&mut self) {
        self.start();
        self.wait_ready();
    }

    /// Waits until `/readyz` returns 200. Panics if the process exits first.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        let (api, name) = (self.api(), self.name.clone());
        let child = self.child.as_mut().unwrap();
        wait_until(format!("{name} is ready"), WAIT_TIMEOUT, || {
            if let Some(status) = child.try_wait().unwrap() {
                panic!("{name} exited with {status}");
            }
            let response = api.fetch("/readyz")?;
            if response.status == 200 {
                Ok(())
            } else {
                Err(format!("{} {}", response.status, response.text()))
            }
        });
    }

    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    /// Sends SIGKILL and waits for the process to exit.
    #[track_caller]
    pub fn kill9(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and asserts that the process exits with code 0.
    #[track_caller]
    pub fn stop(&mut self) {
        self.terminate();
        let status = self.wait_exit();
        assert_eq!(status.code(), Some(0), "{}: {status}", self.name);
    }

    /// Sends SIGTERM without waiting.
    #[track_caller]
    pub fn terminate(&self) {
        assert!(send_signal(self.pid(), "TERM"));
    }

    #[track_caller]
    pub fn wait_exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().unwrap();
        let exit_status = process::wait_for_exit(&mut child, WAIT_TIMEOUT);
        if exit_status.is_none() {
            let _ = child.kill();
            let _ = child.wait();
        }
        exit_status.unwrap_or_else(|| panic!("{} did not exit within {WAIT_TIMEOUT:?}", self.name))
    }

    /// Returns whether the process has been started and has not exited.
    pub fn is_alive(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    /// Suspends the process with SIGSTOP until [`Node::resume`] is called. Its ports stay open.
    #[track_caller]
    pub fn pause(&self) {
        assert!(send_signal(self.pid(), "STOP"));
    }

    #[track_caller]
    pub fn resume(&self) {
        assert!(send_signal(self.pid(), "CONT"));
    }

    /// Deletes the data directory. The node must be stopped.
    #[track_caller]
    pub fn wipe(&self) {
        assert!(self.child.is_none(), "{} is running", self.name);
        fs::remove_dir_all(&self.data_dir).unwrap();
    }

    /// Returns the node's log, including the output of earlier starts.
    pub fn log(&self) -> String {
        fs::read(&self.log_path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Waits until `text` occurs at least `count` times in the log, and returns the log. A node logs from a
    /// background thread, so a line may appear some time after the event that it reports.
    #[track_caller]
    pub fn wait_log(&self, text: &str, count: usize) -> String {
        wait_until(format!("{} logs {text:?} {count} times", self.name), WAIT_TIMEOUT, || match self.log() {
            log if log.matches(text).count() >= count => Ok(log),
            log => Err(log),
        })
    }

    #[track_caller]
    pub fn view(&self) -> ClusterView {
        self.api().view().unwrap_or_else(|error| panic!("{error}"))
    }

    /// Waits until the node's view of the cluster satisfies `predicate`, and returns that view.
    #[track_caller]
    pub fn wait_view(&self, description: &str, predicate: impl Fn(&ClusterView) -> bool) -> ClusterView {
        wait_until(format!("{} sees {description}", self.name), WAIT_TIMEOUT, || {
            let view = self.api().view()?;
            if predicate(&view) { Ok(view) } else { Err(view.summary()) }
        })
    }

    /// Prints the end of the log to help diagnose a failed test.
    pub fn print_log(&self) {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let first_line = lines.len().saturating_sub(LOG_TAIL_LINES);
        eprintln!(
            "--- the end of {}'s log ({}):\n{}",
            self.name,
            self.log_path.display(),
            lines[first_line..].join("\n")
        );
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
