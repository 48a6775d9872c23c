//! Runs three nodes as child processes, and measures their CPU, memory and disk usage.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::fs::SeekFrom;
use tempfile::TempDir;

pub const NODES: usize = 3;
/// The unit of CPU times in `/proc`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// A node's name, data directory and addresses, which stay the same across restarts.
pub struct NodeSlot {
    pub name: String,
    pub dir: PathBuf,
    /// The client, peer and monitoring addresses. A system need not use all three.
    pub addresses: [SocketAddr; 3],
}

/// A cluster of child processes. Dropping it kills them and removes their data.
pub struct LocalCluster {
    pub slots: Vec<NodeSlot>,
    running: Vec<Option<Child>>,
    temp_dir: TempDir,
}

impl LocalCluster {
    /// Allocates directories and ports. All sockets stay open until the end, so that no port is allocated
    /// twice.
    pub fn new() -> LocalCluster {
        let temp_dir = tempfile::Builder::new().prefix("mangrove-cluster-").tempdir().unwrap();
        let (mut slots, mut reserved_sockets) = (Vec::new(), Vec::new());
        while slots.len() < NODES {
            let listeners = [0; 3].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
            let addresses = [0, 1, 2].map(|index: usize| listeners[index].local_addr().unwrap());
            // Mangrove also uses the peer address for UDP.
            if let Ok(udp_socket) = UdpSocket::bind(addresses[1]) {
                let name = format!("n{}", slots.len() + 1);
                slots.push(NodeSlot { dir: temp_dir.path().join(&name), name, addresses });
                reserved_sockets.push((listeners, udp_socket));
            }
        }
        LocalCluster { slots, running: (0..NODES).map(|_| None).collect(), temp_dir }
    }

    pub fn start(&mut self, node: usize, command: &Command) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(self.log_path(node))?;
        // `setpriv --pdeathsig` kills the node when the benchmark exits, even after a crash.
        let mut wrapper = Command::new("setpriv");
        wrapper.args(["--pdeathsig", "KILL"]).arg(command.get_program()).args(command.get_args());
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("MANGROVE_") {
                wrapper.env_remove(name);
            }
        }
        wrapper.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.running[node] = Some(wrapper.spawn()?);
        Ok(())
    }

    fn log_path(&self, node: usize) -> PathBuf {
        self.temp_dir.path().join(format!("{}.log", self.slots[node].name))
    }

    /// Returns a message with the last log line of a node that exited unexpectedly, if there is one.
    pub fn exit_message(&mut self) -> Option<String> {
        let has_exited = |child: &mut Option<Child>| {
            child.as_mut().is_some_and(|child| !matches!(child.try_wait(), Ok(None)))
        };
        let node = self.running.iter_mut().position(has_exited)?;
        let log = std::fs::read_to_string(self.log_path(node)).unwrap_or_default();
        Some(format!("{} has exited: {}", self.slots[node].name, log.lines().last().unwrap_or_default()))
    }

    /// Stops a node with SIGTERM and waits for it to exit.
    pub fn stop(&mut self, node: usize) -> io::Result<()> {
        if let Some(mut child) = self.running[node].take() {
            Command::new("kill").arg(child.id().to_string()).status()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Kills a node, simulating a crash.
    pub fn kill(&mut self, node: usize) -> io::Result<()> {
        if let Some(mut child) = self.running[node].take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Deletes the node's data directory.
    pub fn wipe(&self, node: usize) -> io::Result<()> {
        std::fs::remove_dir_all(&self.slots[node].dir)
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.running.iter().flatten().map(Child::id)
    }

    /// Returns the total CPU time of the running nodes.
    pub fn cpu_time(&self) -> Duration {
        let ticks = |pid| {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
            let times = after_name.split_whitespace().skip(11).take(2);
            times.filter_map(|text| text.parse::<u32>().ok()).sum::<u32>()
        };
        CLOCK_TICK * self.pids().map(ticks).sum::<u32>()
    }

    /// Returns the total resident memory of the running nodes.
    pub fn resident_bytes(&self) -> u64 {
        let resident = |pid| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
            line.split_whitespace().next()?.parse::<u64>().ok()
        };
        self.pids().filter_map(resident).sum::<u64>() << 10
    }

    /// Returns the total size of the data in the nodes' files, excluding holes and preallocated space.
    pub fn disk_bytes(&self) -> u64 {
        self.slots.iter().map(|slot| data_bytes_under(&slot.dir)).sum()
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        (0..NODES).for_each(|node| _ = self.kill(node));
    }
}

/// Returns the data size of a file or directory tree. A file that is deleted during the scan counts as empty.
fn data_bytes_under(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| data_bytes_under(&entry.path())).sum(),
        Err(_) => File::open(path).map_or(0, |file| data_bytes(&file)),
    }
}

fn data_bytes(file: &File) -> u64 {
    let (mut bytes, mut offset) = (0, 0);
    while let Ok(data_start) = rustix::fs::seek(file, SeekFrom::Data(offset)) {
        offset = rustix::fs::seek(file, SeekFrom::Hole(data_start)).unwrap_or(data_start);
        bytes += offset - data_start;
        if offset == data_start {
            break;
        }
    }
    bytes
}

/// Returns the total number of bytes received on the loopback interface, including other programs' traffic.
pub fn loopback_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let line = text.lines().find_map(|line| line.trim().strip_prefix("lo:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}
