//! Runs a local cluster for benchmarks, and measures its CPU, memory and disk usage.
//!
//! Each node is a child process that runs `mangrove serve` from the current executable. Nodes store their
//! data on disk and communicate over loopback TCP.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use command::child::{ChildNode, NodeExit, NodePlan, describe_exit};
use tempfile::TempDir;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, sleep, timeout};

use super::connection::{Connection, Host};
use crate::error::CliError;
use crate::output::format_bytes;

/// The time limit for a node to become ready, including any initial sync from its peers.
const READY_TIMEOUT: Duration = Duration::from_secs(900);

const STOP_TIMEOUT: Duration = Duration::from_secs(60);

const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The ports available to nodes. They are below the kernel's ephemeral port range.
const PORTS: std::ops::Range<u16> = 10_500..12_000;

/// A node's name and addresses, which stay the same across restarts.
#[derive(Debug, Clone)]
struct NodeSlot {
    name: String,
    http: SocketAddr,
    gossip: SocketAddr,
    host: Arc<Host>,
    _port_lock: Arc<TcpListener>,
}

/// A cluster of child processes that keep their data in a temporary directory.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    binary: PathBuf,
    slots: Vec<NodeSlot>,
    running: Vec<Option<ChildNode>>,
    /// The inherited `MANGROVE_*` variables. They are removed so that they do not configure the nodes.
    unset_variables: Vec<OsString>,
    exit_receiver: UnboundedReceiver<NodeExit>,
    exit_sender: UnboundedSender<NodeExit>,
    work_dir: WorkDir,
    /// The flags passed to every node.
    common_flags: Vec<OsString>,
}

impl LocalCluster {
    /// Reserves ports for `count` nodes that will keep their data in `work_dir`. Does not start them.
    pub(crate) fn new(count: usize, work_dir: WorkDir) -> Result<Self, CliError> {
        let binary = std::env::current_exe()
            .map_err(|error| CliError::Failed(format!("cannot locate the current executable: {error}")))?;
        let slots = reserve_slots(count)
            .map_err(|error| CliError::Failed(format!("no free ports on 127.0.0.1: {error}")))?;
        let unset_variables = std::env::vars_os()
            .map(|(name, _)| name)
            .filter(|name| name.to_string_lossy().starts_with("MANGROVE_"))
            .collect();
        let (exit_sender, exit_receiver) = mpsc::unbounded_channel();
        let running = slots.iter().map(|_| None).collect();
        Ok(Self {
            binary,
            slots,
            running,
            unset_variables,
            exit_receiver,
            exit_sender,
            work_dir,
            common_flags: Vec::new(),
        })
    }

    /// Adds a flag for all nodes that are started after this call.
    pub(crate) fn add_common_flag(&mut self, flag: &str, value: impl Into<OsString>) {
        self.common_flags.extend([flag.into(), value.into()]);
    }

    /// Generates a cluster secret. Nodes started after this call use it to authenticate and encrypt peer
    /// traffic.
    pub(crate) fn enable_secret(&mut self) -> Result<(), CliError> {
        let path = self.work_dir.path().join("secret");
        let result = Command::new(&self.binary).args(["secret", "new"]).arg(&path).output();
        let output =
            result.map_err(|error| CliError::Failed(format!("cannot generate a secret: {error}")))?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            let reason = reason.trim();
            return Err(CliError::Failed(reason.strip_prefix("mangrove: ").unwrap_or(reason).to_owned()));
        }
        self.add_common_flag("--secret-file", path);
        Ok(())
    }

    /// Returns the node's HTTP endpoint.
    pub(crate) fn host(&self, index: usize) -> Result<Arc<Host>, CliError> {
        self.slot(index).map(|slot| slot.host.clone())
    }

    pub(crate) fn name(&self, index: usize) -> Result<String, CliError> {
        self.slot(index).map(|slot| slot.name.clone())
    }

    fn slot(&self, index: usize) -> Result<&NodeSlot, CliError> {
        self.slots.get(index).ok_or_else(|| CliError::Failed(format!("there is no node number {index}")))
    }

    /// Starts a node without waiting for it to become ready. Node 0 is allowed to found the cluster.
    pub(crate) fn start(&mut self, index: usize, flags: &[String]) -> Result<(), CliError> {
        let slot = self.slot(index)?.clone();
        let data_dir = self.work_dir.path().join(&slot.name);
        let log_path = self.work_dir.path().join(format!("{}.log", slot.name));
        let mut arguments: Vec<OsString> = vec!["serve".into(), "--data-dir".into(), data_dir.clone().into()];
        let mut add_flag = |flag: &str, value: String| arguments.extend([flag.into(), value.into()]);
        add_flag("--name", slot.name.clone());
        add_flag("--http", slot.http.to_string());
        add_flag("--gossip", slot.gossip.to_string());
        add_flag("--log-level", "warn".to_owned());
        let seeds: Vec<String> = self
            .slots
            .iter()
            .filter(|other| other.name != slot.name)
            .map(|other| other.gossip.to_string())
            .collect();
        if !seeds.is_empty() {
            add_flag("--join", seeds.join(","));
        }
        if index == 0 {
            arguments.push("--found".into());
        }
        arguments.extend_from_slice(&self.common_flags);
        arguments.extend(flags.iter().map(OsString::from));
        let plan =
            NodePlan { name: slot.name, http: slot.http, gossip: slot.gossip, data_dir, log_path, arguments };
        let node =
            ChildNode::start(&self.binary, plan, index, self.exit_sender.clone(), &self.unset_variables)?;
        if let Some(process) = self.running.get_mut(index) {
            *process = Some(node);
        }
        Ok(())
    }

    /// Waits until the node is ready. If any node exits meanwhile, returns an error with the reason from its
    /// log.
    pub(crate) async fn wait_ready(&mut self, index: usize) -> Result<(), CliError> {
        let mut connection = Connection::new(self.host(index)?);
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            if connection.request("GET", "/readyz", b"").await.is_ok_and(|response| response.status == 200) {
                return Ok(());
            }
            while let Ok(exit) = self.exit_receiver.try_recv() {
                self.handle_unexpected_exit(&exit)?;
            }
            if Instant::now() >= deadline {
                let name = self.name(index)?;
                return Err(CliError::Failed(format!("{name} was not ready within {READY_TIMEOUT:?}")));
            }
            sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Returns an error that describes the exit, unless the node is already recorded as stopped.
    fn handle_unexpected_exit(&mut self, exit: &NodeExit) -> Result<(), CliError> {
        let Some(mut node) = self.running.get_mut(exit.index).and_then(Option::take) else { return Ok(()) };
        node.log.read_new_lines();
        let reason = node.log.exit_reason().unwrap_or("no log output");
        let reason = reason.strip_prefix("mangrove: ").unwrap_or(reason);
        Err(CliError::Failed(format!("{} has {}: {reason}", node.plan.name, describe_exit(&exit.status))))
    }

    /// Stops a node gracefully and waits for it to exit.
    pub(crate) async fn stop(&mut self, index: usize) -> Result<(), CliError> {
        if let Some(node) = self.running.get_mut(index).and_then(Option::as_mut) {
            node.stop();
        }
        self.wait_for_exit(index).await
    }

    /// Kills a node, simulating a crash, and waits for it to exit.
    pub(crate) async fn kill(&mut self, index: usize) -> Result<(), CliError> {
        if let Some(node) = self.running.get_mut(index).and_then(Option::as_mut) {
            node.kill();
        }
        self.wait_for_exit(index).await
    }

    async fn wait_for_exit(&mut self, index: usize) -> Result<(), CliError> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.running.get(index).is_some_and(Option::is_some) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match timeout(remaining, self.exit_receiver.recv()).await {
                Ok(Some(exit)) if exit.index == index => {
                    if let Some(process) = self.running.get_mut(index) {
                        *process = None;
                    }
                }
                Ok(Some(exit)) => self.handle_unexpected_exit(&exit)?,
                _ => {
                    let name = self.name(index)?;
                    return Err(CliError::Failed(format!("{name} did not stop within {STOP_TIMEOUT:?}")));
                }
            }
        }
        Ok(())
    }

    /// Deletes the node's data directory. The node must not be running.
    pub(crate) fn wipe(&self, index: usize) -> Result<(), CliError> {
        let data_dir = self.work_dir.path().join(self.name(index)?);
        match std::fs::remove_dir_all(&data_dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(CliError::Failed(format!("{} cannot be removed: {error}", data_dir.display())))
            }
            _ => Ok(()),
        }
    }

    /// Samples the CPU time of each running node, in index order.
    pub(crate) fn sample_cpu(&self) -> Vec<CpuSample> {
        let running = self.running.iter().flatten();
        running.map(|node| CpuSample::read(node.pid).unwrap_or_default()).collect()
    }

    /// Returns the total CPU time used since `earlier`, which must come from [`LocalCluster::sample_cpu`]
    /// with the same nodes running.
    pub(crate) fn cpu_time_since(&self, earlier: &[CpuSample]) -> Duration {
        self.sample_cpu().iter().zip(earlier).map(|(now, before)| now.since(before)).sum()
    }

    /// Returns the total resident memory of the running nodes, if the operating system reports it.
    pub(crate) fn resident_bytes(&self) -> Option<u64> {
        self.running.iter().flatten().map(|node| process_resident_bytes(node.pid)).sum()
    }

    /// Returns the total size of the files in the work directory.
    pub(crate) fn disk_bytes(&self) -> u64 {
        let files = walkdir::WalkDir::new(self.work_dir.path()).into_iter().flatten();
        files
            .filter_map(|file| file.metadata().ok())
            .filter(|file| file.is_file())
            .map(|file| file.len())
            .sum()
    }

    /// Kills all nodes and waits for them to exit. Errors are ignored, because any remaining node stops when
    /// this process exits.
    pub(crate) async fn kill_all(&mut self) {
        for index in 0..self.running.len() {
            let _ = self.kill(index).await;
        }
    }
}

/// Reads the resident set size of a process from `/proc`.
fn process_resident_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
}

/// Reserves three consecutive free ports for each node: a lock port, the HTTP port and the gossip port. A
/// listener on the lock port keeps other benchmark processes from taking the other two, even while the node
/// is down.
fn reserve_slots(count: usize) -> std::io::Result<Vec<NodeSlot>> {
    let try_reserve = |first_port: u16| {
        let [lock_address, http, gossip] =
            [0, 1, 2].map(|offset| SocketAddr::from((Ipv4Addr::LOCALHOST, first_port + offset)));
        let port_lock = TcpListener::bind(lock_address).ok()?;
        let is_free = TcpListener::bind(http).is_ok()
            && TcpListener::bind(gossip).is_ok()
            && UdpSocket::bind(gossip).is_ok();
        is_free.then_some((port_lock, http, gossip))
    };
    let reserved = PORTS.step_by(3).filter_map(try_reserve).take(count);
    let named_slots = reserved.zip(1..).map(|((port_lock, http, gossip), number)| NodeSlot {
        name: format!("n{number}"),
        http,
        gossip,
        host: Arc::new(Host::from_address(http)),
        _port_lock: Arc::new(port_lock),
    });
    let slots: Vec<NodeSlot> = named_slots.collect();
    if slots.len() < count {
        return Err(std::io::Error::other(format!("too few between {} and {}", PORTS.start, PORTS.end)));
    }
    Ok(slots)
}

// The temporary data directory. It should be on a real disk with enough free space.

/// A generous estimate of the disk space per entry beyond its key and value. It covers the record, the key
/// index, and engine segments that are not yet compacted.
const ENTRY_OVERHEAD_BYTES: u64 = 600;

/// The estimated disk usage of an empty node.
const NODE_BASE_BYTES: u64 = 64 << 20;

/// The `f_type` of tmpfs, where fsync is free and would distort the results.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub(crate) struct WorkDir {
    temp_dir: TempDir,
}

impl WorkDir {
    pub(crate) fn path(&self) -> &Path {
        self.temp_dir.path()
    }

    /// Creates a directory in `parent`, or in the system's temporary directory if `parent` is `None`.
    pub(crate) fn create(parent: Option<&Path>) -> Result<Self, CliError> {
        let parent = parent_or_temp_dir(parent);
        let temp_dir =
            tempfile::Builder::new().prefix("mangrove-bench-").tempdir_in(&parent).map_err(|error| {
                CliError::Refused(format!(
                    "cannot create a directory in {}: {error}; choose another with --dir",
                    parent.display()
                ))
            })?;
        Ok(Self { temp_dir })
    }
}

fn parent_or_temp_dir(parent: Option<&Path>) -> PathBuf {
    parent.map_or_else(std::env::temp_dir, Path::to_path_buf)
}

/// Estimates the maximum disk usage of `nodes` nodes that each store `keys` keys.
pub(crate) fn estimate_disk_bytes(nodes: u64, keys: u64, key_bytes: usize, value_bytes: usize) -> u64 {
    // Data is counted twice, because the engine's log keeps overwritten data until compaction.
    let entry_bytes =
        (3 * key_bytes as u64).saturating_add(2 * value_bytes as u64).saturating_add(ENTRY_OVERHEAD_BYTES);
    keys.saturating_mul(entry_bytes).saturating_add(NODE_BASE_BYTES).saturating_mul(nodes)
}

/// Checks that the parent directory exists and has `needed` bytes free. Returns a warning if it is on tmpfs.
pub(crate) fn check_work_dir(parent: Option<&Path>, needed: u64) -> Result<Option<String>, CliError> {
    let parent = parent_or_temp_dir(parent);
    let path = parent.display();
    if !parent.is_dir() {
        return Err(CliError::Refused(format!(
            "{path} is not a directory: choose an existing directory with --dir"
        )));
    }
    let Ok(fs_stats) = rustix::fs::statvfs(&parent) else { return Ok(None) };
    let free_bytes = fs_stats.f_bavail.saturating_mul(fs_stats.f_frsize);
    if free_bytes < needed {
        return Err(CliError::Refused(format!(
            "{path} has {} free and this may need {}: choose another disk with --dir, or fewer --keys",
            format_bytes(free_bytes),
            format_bytes(needed)
        )));
    }
    let in_memory = rustix::fs::statfs(&parent)
        .is_ok_and(|file_system| u64::try_from(file_system.f_type) == Ok(TMPFS_MAGIC));
    Ok(in_memory.then(|| {
        format!("{path} is on tmpfs, where fsync costs nothing: choose a directory on a disk with --dir")
    }))
}

/// The cumulative CPU time of a process, read from `/proc`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CpuSample {
    /// The CPU time of the whole process, including exited threads, in clock ticks.
    ticks: u64,
    /// The CPU time of each live thread, by thread ID.
    thread_nanos: BTreeMap<u32, u64>,
}

/// The tick rate that Linux reports to user space (`USER_HZ`), regardless of the kernel's internal rate.
const TICKS_PER_SECOND: u64 = 100;

impl CpuSample {
    /// Samples the process's CPU time. Returns `None` if it cannot be read from `/proc`.
    pub(crate) fn read(pid: u32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let mut thread_nanos = BTreeMap::new();
        for entry in std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
            let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // The thread may have exited since the directory was listed.
            let text = std::fs::read_to_string(entry.path().join("schedstat")).unwrap_or_default();
            if let Some(nanos) = text.split(' ').next().and_then(|field| field.parse().ok()) {
                thread_nanos.insert(id, nanos);
            }
        }
        Some(Self { ticks: parse_ticks(&stat)?, thread_nanos })
    }

    /// Returns the CPU time used since `earlier`. The result has nanosecond resolution, or 10 ms resolution
    /// if a thread has exited in between.
    fn since(&self, earlier: &Self) -> Duration {
        let no_thread_exited = !self.thread_nanos.is_empty()
            && earlier.thread_nanos.keys().all(|id| self.thread_nanos.contains_key(id));
        if !no_thread_exited {
            let ticks = self.ticks.saturating_sub(earlier.ticks);
            return Duration::from_millis(ticks.saturating_mul(1000 / TICKS_PER_SECOND));
        }
        let thread_delta =
            |(id, now): (&u32, &u64)| now.saturating_sub(earlier.thread_nanos.get(id).copied().unwrap_or(0));
        Duration::from_nanos(self.thread_nanos.iter().map(thread_delta).sum())
    }
}

/// Parses the sum of user and system time from `/proc/PID/stat`. Parsing starts at the last `)`, because the
/// process name may itself contain spaces and parentheses.
fn parse_ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reserves_distinct_ports_for_each_node() {
        let slots = reserve_slots(5).unwrap();
        let ports: BTreeSet<u16> =
            slots.iter().flat_map(|slot| [slot.http.port(), slot.gossip.port()]).collect();
        assert_eq!(ports.len(), 10);
        assert_eq!(slots[4].name, "n5");
        let other_slots = super::reserve_slots(5).unwrap();
        assert!(
            other_slots.iter().all(|slot| !ports.contains(&slot.http.port())),
            "a port was reserved twice"
        );
    }

    #[test]
    fn rejects_work_dir_with_too_little_free_space() {
        let dir = tempfile::tempdir().unwrap();
        check_work_dir(Some(dir.path()), 1).unwrap();
        let error = check_work_dir(Some(dir.path()), u64::MAX).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("free and this may need"), "{error:?}");
        assert!(check_work_dir(Some(&dir.path().join("none")), 1).is_err());
        assert!(estimate_disk_bytes(2, 1_000_000, 16, 128) > 1_000_000_000);
        assert_eq!(estimate_disk_bytes(5, u64::MAX, 16, 128), u64::MAX);
    }

    #[test]
    fn removes_work_dir_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let work_dir = WorkDir::create(Some(dir.path())).unwrap();
        let path = work_dir.path().to_path_buf();
        std::fs::write(path.join("x"), "x").unwrap();
        drop(work_dir);
        assert!(!path.exists() && dir.path().exists());
    }

    #[test]
    fn samples_cpu_time_of_existing_process() {
        let before = CpuSample::read(std::process::id()).unwrap();
        let mut sum = 0u64;
        for number in 0..3_000_000u64 {
            sum = std::hint::black_box(sum.wrapping_add(number));
        }
        let used = CpuSample::read(std::process::id()).unwrap().since(&before);
        assert!(used < Duration::from_secs(60), "{used:?}");
        assert_eq!(CpuSample::read(u32::MAX), None);
    }

    #[test]
    fn falls_back_to_ticks_after_thread_exits() {
        let sample = |ticks, threads: &[(u32, u64)]| CpuSample {
            ticks,
            thread_nanos: threads.iter().copied().collect(),
        };
        let earlier = sample(10, &[(1, 500), (2, 100)]);
        assert_eq!(sample(11, &[(1, 700), (2, 100), (3, 40)]).since(&earlier), Duration::from_nanos(240));
        assert_eq!(sample(13, &[(1, 700)]).since(&earlier), Duration::from_millis(30));
    }

    #[test]
    fn parses_stat_with_parenthesis_in_process_name() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 31 12 0 0";
        assert_eq!(parse_ticks(stat), Some(43));
        assert_eq!(parse_ticks("7 (a"), None);
    }
}
