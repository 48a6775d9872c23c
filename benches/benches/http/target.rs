//! Runs each server under test in its own process.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use command::usage::CpuSample;

use crate::load::{LoadResult, LoadSpec, RequestKind};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A server process, which is killed on drop.
pub struct Target {
    /// The name displayed in the results.
    pub name: &'static str,
    pub address: SocketAddr,
    child: Child,
}

fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

fn self_command() -> Command {
    Command::new(std::env::current_exe().unwrap())
}

impl Target {
    /// Starts a single Mangrove node with the given durability mode.
    pub fn mangrove(name: &'static str, dir: &Path, durability: &str) -> Target {
        let (http, gossip) = (free_address(), free_address());
        let mut command = self_command();
        command.args(["serve", "--found", "--name", "n1", "--log-level", "warn", "--durability", durability]);
        command.args(["--http", &http.to_string(), "--gossip", &gossip.to_string(), "--data-dir"]);
        command.arg(dir);
        Target::start(name, http, command, "/readyz")
    }

    /// Starts the baseline that performs the same engine operations as Mangrove.
    pub fn plain(dir: &Path) -> Target {
        let address = free_address();
        let mut command = self_command();
        command.args(["plain", &address.to_string()]).arg(dir);
        Target::start("plain axum", address, command, "/")
    }

    /// Starts the baseline that does no work.
    pub fn bare(value_bytes: usize) -> Target {
        let address = free_address();
        let mut command = self_command();
        command.args(["bare", &address.to_string(), &value_bytes.to_string()]);
        Target::start("bare axum", address, command, "/")
    }

    /// Starts a single etcd node. Returns `None` if etcd is not installed.
    pub fn etcd(dir: &Path) -> Option<Target> {
        Command::new("etcd").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().ok()?;
        let (address, peers) = (free_address(), free_address());
        let mut command = Command::new("etcd");
        let (clients, peers) = (format!("http://{address}"), format!("http://{peers}"));
        command.args(["--name", "one", "--logger", "zap", "--log-level", "error", "--data-dir"]).arg(dir);
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
        command.args(["--initial-cluster", &format!("one={peers}")]);
        Some(Target::start("etcd", address, command, "/health"))
    }

    fn start(name: &'static str, address: SocketAddr, mut command: Command, probe_path: &str) -> Target {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
        let mut target = Target { name, address, child };
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while !target.is_ready(probe_path) {
            let exit_status = target.child.try_wait().unwrap();
            assert!(
                exit_status.is_none() && Instant::now() < deadline,
                "{name} failed to start: {exit_status:?}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        target
    }

    /// Returns whether the server responds with any status other than 503.
    fn is_ready(&self, path: &str) -> bool {
        let Ok(mut stream) = TcpStream::connect(self.address) else { return false };
        let mut response = Vec::new();
        let request = format!("GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", self.address);
        let result = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_end(&mut response));
        result.is_ok() && response.starts_with(b"HTTP/1.1 ") && !response.starts_with(b"HTTP/1.1 503")
    }

    /// Runs the load generator in a separate process. Returns its result and the server's CPU time in
    /// seconds.
    pub fn run_load(&self, kind: RequestKind, options: &crate::Options) -> (LoadResult, f64) {
        let spec = LoadSpec {
            kind,
            address: self.address,
            clients: options.clients,
            keys: options.keys,
            value_bytes: options.value_bytes,
            duration_ms: options.seconds * 1_000,
        };
        let before = self.cpu_seconds();
        let output = self_command().arg("load").arg(serde_json::to_string(&spec).unwrap()).output().unwrap();
        let cpu_used = self.cpu_seconds() - before;
        assert!(
            output.status.success(),
            "the load on {} failed: {}",
            self.name,
            String::from_utf8_lossy(&output.stderr)
        );
        let result: LoadResult = serde_json::from_slice(&output.stdout).unwrap();
        (result, cpu_used)
    }

    /// Returns the total user and system CPU time of the server process.
    fn cpu_seconds(&self) -> f64 {
        CpuSample::read(self.child.id()).unwrap_or_default().total().as_secs_f64()
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
