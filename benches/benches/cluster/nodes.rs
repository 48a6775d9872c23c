//! Three nodes: their places, their processes, and what these cost.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::fs::SeekFrom;
use tempfile::TempDir;

/// How many.
pub const NODES: usize = 3;
/// Of the times in /proc, one.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Where a node lives, the same through all its lives.
pub struct NodeSlot {
    pub name: String,
    pub dir: PathBuf,
    /// For clients, for the other nodes, and for questions about the node, as far as it needs them.
    pub addresses: [SocketAddr; 3],
}

/// A cluster. Its processes end and its folder goes when this is dropped.
pub struct LocalCluster {
    pub slots: Vec<NodeSlot>,
    running: Vec<Option<Child>>,
    temp_dir: TempDir,
}

impl LocalCluster {
    /// Finds places. All ports are held until the last is found, so that none is given twice.
    pub fn new() -> LocalCluster {
        let temp_dir = tempfile::Builder::new().prefix("mangrove-cluster-").tempdir().unwrap();
        let (mut slots, mut reserved_sockets) = (Vec::new(), Vec::new());
        while slots.len() < NODES {
            let listeners = [0; 3].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
            let addresses = [0, 1, 2].map(|index: usize| listeners[index].local_addr().unwrap());
            // Mangrove's nodes also use the second for UDP.
            if let Ok(udp_socket) = UdpSocket::bind(addresses[1]) {
                let name = format!("n{}", slots.len() + 1);
                slots.push(NodeSlot { dir: temp_dir.path().join(&name), name, addresses });
                reserved_sockets.push((listeners, udp_socket));
            }
        }
        LocalCluster { slots, running: (0..NODES).map(|_| None).collect(), temp_dir }
    }

    /// Starts a node.
    pub fn start(&mut self, node: usize, command: &Command) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(self.log_path(node))?;
        // So that it ends when the bench does, however that ends.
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

    /// The last line that a node that has ended by itself wrote.
    pub fn exit_message(&mut self) -> Option<String> {
        let has_exited = |child: &mut Option<Child>| {
            child.as_mut().is_some_and(|child| !matches!(child.try_wait(), Ok(None)))
        };
        let node = self.running.iter_mut().position(has_exited)?;
        let log = std::fs::read_to_string(self.log_path(node)).unwrap_or_default();
        Some(format!("{} has ended: {}", self.slots[node].name, log.lines().last().unwrap_or_default()))
    }

    /// Ends a node as its operator would, and waits for that.
    pub fn stop(&mut self, node: usize) -> io::Result<()> {
        if let Some(mut child) = self.running[node].take() {
            Command::new("kill").arg(child.id().to_string()).status()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Ends a node as a crash would.
    pub fn kill(&mut self, node: usize) -> io::Result<()> {
        if let Some(mut child) = self.running[node].take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Removes all that a node has on its disk.
    pub fn wipe(&self, node: usize) -> io::Result<()> {
        std::fs::remove_dir_all(&self.slots[node].dir)
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.running.iter().flatten().map(Child::id)
    }

    /// The processor time that all nodes have used.
    pub fn cpu_time(&self) -> Duration {
        let ticks = |pid| {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
            let times = after_name.split_whitespace().skip(11).take(2);
            times.filter_map(|text| text.parse::<u32>().ok()).sum::<u32>()
        };
        CLOCK_TICK * self.pids().map(ticks).sum::<u32>()
    }

    /// The memory that all nodes have, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        let resident = |pid| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
            line.split_whitespace().next()?.parse::<u64>().ok()
        };
        self.pids().filter_map(resident).sum::<u64>() << 10
    }

    /// Bytes that all nodes have written to files that are there. Room that is only reserved does not count.
    pub fn disk_bytes(&self) -> u64 {
        self.slots.iter().map(|slot| data_bytes_under(&slot.dir)).sum()
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        (0..NODES).for_each(|node| _ = self.kill(node));
    }
}

/// Of a file, or of all in a folder. What goes while it is looked at has nothing.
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

/// Bytes that went over the loopback interface, those of other programs included.
pub fn loopback_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let line = text.lines().find_map(|line| line.trim().strip_prefix("lo:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}
