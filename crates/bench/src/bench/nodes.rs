//! A benchmark's own nodes: `mangrove serve` of this very program as child processes, with data on disk, over
//! loopback TCP, started and stopped as the measurement asks.
//! Also what they take of the machine: a folder, and CPU time.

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

/// How long a node may take to be ready, refilled by its peers where it has to be.
const READY_TIMEOUT: Duration = Duration::from_secs(900);

/// How long a node may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Below the ports that the system gives to whoever asks for any.
const PORTS: std::ops::Range<u16> = 10_500..12_000;

/// One node's places; the same through all its lives.
#[derive(Debug, Clone)]
struct NodeSlot {
    name: String,
    http: SocketAddr,
    gossip: SocketAddr,
    host: Arc<Host>,
    _port_lock: Arc<TcpListener>,
}

/// The nodes and the folder that they live in.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    binary: PathBuf,
    slots: Vec<NodeSlot>,
    running: Vec<Option<ChildNode>>,
    /// The environment's own settings, which would be every node's.
    unset_variables: Vec<OsString>,
    exit_receiver: UnboundedReceiver<NodeExit>,
    exit_sender: UnboundedSender<NodeExit>,
    work_dir: WorkDir,
    /// Flags that every node gets.
    common_flags: Vec<OsString>,
}

impl LocalCluster {
    /// Finds ports for `count` nodes that will live in `place`. Starts none.
    pub(crate) fn new(count: usize, work_dir: WorkDir) -> Result<Self, CliError> {
        let binary = std::env::current_exe()
            .map_err(|error| CliError::Failed(format!("the program's own file cannot be found: {error}")))?;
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

    /// Gives a setting to the nodes that are started from now on.
    pub(crate) fn add_common_flag(&mut self, flag: &str, value: impl Into<OsString>) {
        self.common_flags.extend([flag.into(), value.into()]);
    }

    /// Has the nodes that are started from now on prove themselves, and encrypt what they say, by a secret.
    pub(crate) fn enable_secret(&mut self) -> Result<(), CliError> {
        let path = self.work_dir.path().join("secret");
        let result = Command::new(&self.binary).args(["secret", "new"]).arg(&path).output();
        let output = result.map_err(|error| CliError::Failed(format!("no secret can be made: {error}")))?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            let reason = reason.trim();
            return Err(CliError::Failed(reason.strip_prefix("mangrove: ").unwrap_or(reason).to_owned()));
        }
        self.add_common_flag("--secret-file", path);
        Ok(())
    }

    /// The node's HTTP address.
    pub(crate) fn host(&self, index: usize) -> Result<Arc<Host>, CliError> {
        self.slot(index).map(|slot| slot.host.clone())
    }

    /// The node's name.
    pub(crate) fn name(&self, index: usize) -> Result<String, CliError> {
        self.slot(index).map(|slot| slot.name.clone())
    }

    fn slot(&self, index: usize) -> Result<&NodeSlot, CliError> {
        self.slots.get(index).ok_or_else(|| CliError::Failed(format!("there is no node number {index}")))
    }

    /// Starts a node; the first one may found the cluster. Does not wait until it is ready.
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

    /// Waits until the node serves. One that ends instead is an error with its own last words.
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

    /// A node that ended without having been asked to is an error.
    fn handle_unexpected_exit(&mut self, exit: &NodeExit) -> Result<(), CliError> {
        let Some(mut node) = self.running.get_mut(exit.index).and_then(Option::take) else { return Ok(()) };
        node.log.read_new_lines();
        let reason = node.log.exit_reason().unwrap_or("it said nothing");
        let reason = reason.strip_prefix("mangrove: ").unwrap_or(reason);
        Err(CliError::Failed(format!("{} has {}: {reason}", node.plan.name, describe_exit(&exit.status))))
    }

    /// Stops a node as an operator would, and waits for its end.
    pub(crate) async fn stop(&mut self, index: usize) -> Result<(), CliError> {
        if let Some(node) = self.running.get_mut(index).and_then(Option::as_mut) {
            node.stop();
        }
        self.wait_for_exit(index).await
    }

    /// Ends a node at once, as a crash would, and waits for its end.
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

    /// Removes all that a node has on disk. It must have ended.
    pub(crate) fn wipe(&self, index: usize) -> Result<(), CliError> {
        let data_dir = self.work_dir.path().join(self.name(index)?);
        match std::fs::remove_dir_all(&data_dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(CliError::Failed(format!("{} cannot be removed: {error}", data_dir.display())))
            }
            _ => Ok(()),
        }
    }

    /// The CPU time that each running node has used, in order; nodes that do not run are left out.
    pub(crate) fn sample_cpu(&self) -> Vec<CpuSample> {
        let running = self.running.iter().flatten();
        running.map(|node| CpuSample::read(node.pid).unwrap_or_default()).collect()
    }

    /// The CPU time of all running nodes since an earlier [`LocalCluster::cpu`] of the same nodes.
    pub(crate) fn cpu_time_since(&self, earlier: &[CpuSample]) -> Duration {
        self.sample_cpu().iter().zip(earlier).map(|(now, before)| now.since(before)).sum()
    }

    /// Memory that all running nodes have, in bytes, where the system says.
    pub(crate) fn resident_bytes(&self) -> Option<u64> {
        self.running.iter().flatten().map(|node| process_resident_bytes(node.pid)).sum()
    }

    /// What all nodes have on disk, in bytes.
    pub(crate) fn disk_bytes(&self) -> u64 {
        let files = walkdir::WalkDir::new(self.work_dir.path()).into_iter().flatten();
        files
            .filter_map(|file| file.metadata().ok())
            .filter(|file| file.is_file())
            .map(|file| file.len())
            .sum()
    }

    /// Ends every node at once and waits a while; what is left ends with this process.
    pub(crate) async fn kill_all(&mut self) {
        for index in 0..self.running.len() {
            let _ = self.kill(index).await;
        }
    }
}

/// The memory of a process, from `/proc`.
fn process_resident_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
}

/// Places on free ports, three in a row for each node. Who listens on the first owns the other two, also while the node is down.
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
        return Err(std::io::Error::other(format!("too few from {} to {}", PORTS.start, PORTS.end)));
    }
    Ok(slots)
}

// The folder in which a benchmark's own nodes keep their data: on a real disk, large enough, removed at the end.

/// What an entry takes on one node's disk beside its key and value: records, names, and segments of the engine
/// that are not cleaned yet, measured generously.
const ENTRY_OVERHEAD_BYTES: u64 = 600;

/// What a node takes however little it holds.
const NODE_BASE_BYTES: u64 = 64 << 20;

/// `f_type` of a file system in memory, where a flush costs nothing.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// A folder that goes when this is dropped.
#[derive(Debug)]
pub(crate) struct WorkDir {
    temp_dir: TempDir,
}

impl WorkDir {
    pub(crate) fn path(&self) -> &Path {
        self.temp_dir.path()
    }

    /// Makes a folder below `parent`, or below the system's folder for temporary files.
    pub(crate) fn create(parent: Option<&Path>) -> Result<Self, CliError> {
        let parent = parent_or_temp_dir(parent);
        let temp_dir =
            tempfile::Builder::new().prefix("mangrove-bench-").tempdir_in(&parent).map_err(|error| {
                CliError::Refused(format!(
                    "no folder can be made in {}: {error}; choose another with --dir",
                    parent.display()
                ))
            })?;
        Ok(Self { temp_dir })
    }
}

fn parent_or_temp_dir(parent: Option<&Path>) -> PathBuf {
    parent.map_or_else(std::env::temp_dir, Path::to_path_buf)
}

/// How many bytes `nodes` nodes with `keys` keys each may take on disk.
pub(crate) fn estimate_disk_bytes(nodes: u64, keys: u64, key_bytes: usize, value_bytes: usize) -> u64 {
    // Written twice: the engine's log keeps what was replaced until it is cleaned.
    let entry_bytes =
        (3 * key_bytes as u64).saturating_add(2 * value_bytes as u64).saturating_add(ENTRY_OVERHEAD_BYTES);
    keys.saturating_mul(entry_bytes).saturating_add(NODE_BASE_BYTES).saturating_mul(nodes)
}

/// Refuses a folder that is not there or has too little room. Gives back a warning worth a line.
pub(crate) fn check_work_dir(parent: Option<&Path>, needed: u64) -> Result<Option<String>, CliError> {
    let parent = parent_or_temp_dir(parent);
    let path = parent.display();
    if !parent.is_dir() {
        return Err(CliError::Refused(format!(
            "{path} is not a folder: choose one that is there with --dir"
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
        format!("{path} lies in memory, where a flush costs nothing: choose a folder on a disk with --dir")
    }))
}

// The CPU time of a process, from `/proc`.

/// The CPU time that a process had used at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CpuSample {
    /// Of the whole process, ended threads included, in ticks of a hundredth of a second.
    ticks: u64,
    /// Of each thread that runs, in nanoseconds.
    thread_nanos: BTreeMap<u32, u64>,
}

/// Linux counts in these for programs, whatever its own clock does.
const TICKS_PER_SECOND: u64 = 100;

impl CpuSample {
    /// What the process has used until now; `None` where `/proc` does not say.
    pub(crate) fn read(pid: u32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let mut thread_nanos = BTreeMap::new();
        for entry in std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
            let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // A thread may end between the listing and the reading.
            let text = std::fs::read_to_string(entry.path().join("schedstat")).unwrap_or_default();
            if let Some(nanos) = text.split(' ').next().and_then(|field| field.parse().ok()) {
                thread_nanos.insert(id, nanos);
            }
        }
        Some(Self { ticks: parse_ticks(&stat)?, thread_nanos })
    }

    /// What was used from `earlier` on: exact while no thread has ended, else to a hundredth of a second.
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

/// User and system time. The program's name, in parentheses, may hold anything.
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
        assert!(other_slots.iter().all(|slot| !ports.contains(&slot.http.port())), "though no node runs yet");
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
