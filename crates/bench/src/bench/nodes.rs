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

use super::wire::{Host, Wire};
use crate::error::CliError;
use crate::output::format_bytes;

/// How long a node may take to be ready, refilled by its peers where it has to be.
const READY_WITHIN: Duration = Duration::from_secs(900);

/// How long a node may take to stop.
const STOP_WITHIN: Duration = Duration::from_secs(60);

const ASK_EVERY: Duration = Duration::from_millis(5);

/// Below the ports that the system gives to whoever asks for any.
const PORTS: std::ops::Range<u16> = 10_500..12_000;

/// One node's places; the same through all its lives.
#[derive(Debug, Clone)]
struct Spot {
    name: String,
    http: SocketAddr,
    gossip: SocketAddr,
    host: Arc<Host>,
    _owned: Arc<TcpListener>,
}

/// The nodes and the folder that they live in.
#[derive(Debug)]
pub(crate) struct Nodes {
    program: PathBuf,
    spots: Vec<Spot>,
    running: Vec<Option<ChildNode>>,
    /// The environment's own settings, which would be every node's.
    unset: Vec<OsString>,
    ends: UnboundedReceiver<NodeExit>,
    tell: UnboundedSender<NodeExit>,
    place: Place,
    /// Flags that every node gets.
    common: Vec<OsString>,
}

impl Nodes {
    /// Finds ports for `count` nodes that will live in `place`. Starts none.
    pub(crate) fn plan(count: usize, place: Place) -> Result<Self, CliError> {
        let program = std::env::current_exe()
            .map_err(|error| CliError::Failed(format!("the program's own file cannot be found: {error}")))?;
        let spots =
            spots(count).map_err(|error| CliError::Failed(format!("no free ports on 127.0.0.1: {error}")))?;
        let unset = std::env::vars_os()
            .map(|(name, _)| name)
            .filter(|name| name.to_string_lossy().starts_with("MANGROVE_"))
            .collect();
        let (tell, ends) = mpsc::unbounded_channel();
        let running = spots.iter().map(|_| None).collect();
        Ok(Self { program, spots, running, unset, ends, tell, place, common: Vec::new() })
    }

    /// Gives a setting to the nodes that are started from now on.
    pub(crate) fn with_setting(&mut self, flag: &str, value: impl Into<OsString>) {
        self.common.extend([flag.into(), value.into()]);
    }

    /// Has the nodes that are started from now on prove themselves, and encrypt what they say, by a secret.
    pub(crate) fn with_secret(&mut self) -> Result<(), CliError> {
        let path = self.place.path().join("secret");
        let made = Command::new(&self.program).args(["secret", "new"]).arg(&path).output();
        let made = made.map_err(|error| CliError::Failed(format!("no secret can be made: {error}")))?;
        if !made.status.success() {
            let why = String::from_utf8_lossy(&made.stderr);
            let why = why.trim();
            return Err(CliError::Failed(why.strip_prefix("mangrove: ").unwrap_or(why).to_owned()));
        }
        self.with_setting("--secret-file", path);
        Ok(())
    }

    /// The node's HTTP address.
    pub(crate) fn host(&self, index: usize) -> Result<Arc<Host>, CliError> {
        self.spot(index).map(|spot| spot.host.clone())
    }

    /// The node's name.
    pub(crate) fn name(&self, index: usize) -> Result<String, CliError> {
        self.spot(index).map(|spot| spot.name.clone())
    }

    fn spot(&self, index: usize) -> Result<&Spot, CliError> {
        self.spots.get(index).ok_or_else(|| CliError::Failed(format!("there is no node number {index}")))
    }

    /// Starts a node; the first one may found the cluster. Does not wait until it is ready.
    pub(crate) fn start(&mut self, index: usize, settings: &[String]) -> Result<(), CliError> {
        let spot = self.spot(index)?.clone();
        let data_dir = self.place.path().join(&spot.name);
        let log = self.place.path().join(format!("{}.log", spot.name));
        let mut arguments: Vec<OsString> = vec!["serve".into(), "--data-dir".into(), data_dir.clone().into()];
        let mut say = |flag: &str, value: String| arguments.extend([flag.into(), value.into()]);
        say("--name", spot.name.clone());
        say("--http", spot.http.to_string());
        say("--gossip", spot.gossip.to_string());
        say("--log-level", "warn".to_owned());
        let seeds: Vec<String> = self
            .spots
            .iter()
            .filter(|other| other.name != spot.name)
            .map(|other| other.gossip.to_string())
            .collect();
        if !seeds.is_empty() {
            say("--join", seeds.join(","));
        }
        if index == 0 {
            arguments.push("--found".into());
        }
        arguments.extend_from_slice(&self.common);
        arguments.extend(settings.iter().map(OsString::from));
        let plan = NodePlan {
            name: spot.name,
            http: spot.http,
            gossip: spot.gossip,
            data_dir,
            log_path: log,
            arguments,
        };
        let node = ChildNode::start(&self.program, plan, index, self.tell.clone(), &self.unset)?;
        if let Some(slot) = self.running.get_mut(index) {
            *slot = Some(node);
        }
        Ok(())
    }

    /// Waits until the node serves. One that ends instead is an error with its own last words.
    pub(crate) async fn ready(&mut self, index: usize) -> Result<(), CliError> {
        let mut wire = Wire::new(self.host(index)?);
        let deadline = Instant::now() + READY_WITHIN;
        loop {
            if wire.call("GET", "/readyz", b"").await.is_ok_and(|reply| reply.status == 200) {
                return Ok(());
            }
            while let Ok(ended) = self.ends.try_recv() {
                self.note(&ended)?;
            }
            if Instant::now() >= deadline {
                let name = self.name(index)?;
                return Err(CliError::Failed(format!("{name} was not ready within {READY_WITHIN:?}")));
            }
            sleep(ASK_EVERY).await;
        }
    }

    /// A node that ended without having been asked to is an error.
    fn note(&mut self, ended: &NodeExit) -> Result<(), CliError> {
        let Some(mut node) = self.running.get_mut(ended.index).and_then(Option::take) else { return Ok(()) };
        node.log.read_new_lines();
        let why = node.log.exit_reason().unwrap_or("it said nothing");
        let why = why.strip_prefix("mangrove: ").unwrap_or(why);
        Err(CliError::Failed(format!("{} has {}: {why}", node.plan.name, describe_exit(&ended.status))))
    }

    /// Stops a node as an operator would, and waits for its end.
    pub(crate) async fn stop(&mut self, index: usize) -> Result<(), CliError> {
        if let Some(node) = self.running.get_mut(index).and_then(Option::as_mut) {
            node.stop();
        }
        self.gone(index).await
    }

    /// Ends a node at once, as a crash would, and waits for its end.
    pub(crate) async fn kill(&mut self, index: usize) -> Result<(), CliError> {
        if let Some(node) = self.running.get_mut(index).and_then(Option::as_mut) {
            node.kill();
        }
        self.gone(index).await
    }

    async fn gone(&mut self, index: usize) -> Result<(), CliError> {
        let deadline = Instant::now() + STOP_WITHIN;
        while self.running.get(index).is_some_and(Option::is_some) {
            let left = deadline.saturating_duration_since(Instant::now());
            match timeout(left, self.ends.recv()).await {
                Ok(Some(ended)) if ended.index == index => {
                    if let Some(slot) = self.running.get_mut(index) {
                        *slot = None;
                    }
                }
                Ok(Some(ended)) => self.note(&ended)?,
                _ => {
                    let name = self.name(index)?;
                    return Err(CliError::Failed(format!("{name} did not stop within {STOP_WITHIN:?}")));
                }
            }
        }
        Ok(())
    }

    /// Removes all that a node has on disk. It must have ended.
    pub(crate) fn wipe(&self, index: usize) -> Result<(), CliError> {
        let folder = self.place.path().join(self.name(index)?);
        match std::fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(CliError::Failed(format!("{} cannot be removed: {error}", folder.display())))
            }
            _ => Ok(()),
        }
    }

    /// The CPU time that each running node has used, in order; nodes that do not run are left out.
    pub(crate) fn cpu(&self) -> Vec<Cpu> {
        let running = self.running.iter().flatten();
        running.map(|node| Cpu::of(node.pid).unwrap_or_default()).collect()
    }

    /// The CPU time of all running nodes since an earlier [`Nodes::cpu`] of the same nodes.
    pub(crate) fn cpu_since(&self, earlier: &[Cpu]) -> Duration {
        self.cpu().iter().zip(earlier).map(|(now, then)| now.since(then)).sum()
    }

    /// Memory that all running nodes have, in bytes, where the system says.
    pub(crate) fn resident(&self) -> Option<u64> {
        self.running.iter().flatten().map(|node| resident(node.pid)).sum()
    }

    /// What all nodes have on disk, in bytes.
    pub(crate) fn on_disk(&self) -> u64 {
        let files = walkdir::WalkDir::new(self.place.path()).into_iter().flatten();
        files
            .filter_map(|file| file.metadata().ok())
            .filter(|file| file.is_file())
            .map(|file| file.len())
            .sum()
    }

    /// Ends every node at once and waits a while; what is left ends with this process.
    pub(crate) async fn end(&mut self) {
        for index in 0..self.running.len() {
            let _ = self.kill(index).await;
        }
    }
}

/// The memory of a process, from `/proc`.
fn resident(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
}

/// Places on free ports, three in a row for each node. Who listens on the first owns the other two, also while the node is down.
fn spots(count: usize) -> std::io::Result<Vec<Spot>> {
    let spot = |first: u16| {
        let [owned, http, gossip] =
            [0, 1, 2].map(|step| SocketAddr::from((Ipv4Addr::LOCALHOST, first + step)));
        let owned = TcpListener::bind(owned).ok()?;
        let is_free = TcpListener::bind(http).is_ok()
            && TcpListener::bind(gossip).is_ok()
            && UdpSocket::bind(gossip).is_ok();
        is_free.then_some((owned, http, gossip))
    };
    let free = PORTS.step_by(3).filter_map(spot).take(count);
    let named = free.zip(1..).map(|((owned, http, gossip), number)| Spot {
        name: format!("n{number}"),
        http,
        gossip,
        host: Arc::new(Host::at(http)),
        _owned: Arc::new(owned),
    });
    let spots: Vec<Spot> = named.collect();
    if spots.len() < count {
        return Err(std::io::Error::other(format!("too few from {} to {}", PORTS.start, PORTS.end)));
    }
    Ok(spots)
}

// The folder in which a benchmark's own nodes keep their data: on a real disk, large enough, removed at the end.

/// What an entry takes on one node's disk beside its key and value: records, names, and segments of the engine
/// that are not cleaned yet, measured generously.
const OVERHEAD_BYTES: u64 = 600;

/// What a node takes however little it holds.
const NODE_BYTES: u64 = 64 << 20;

/// `f_type` of a file system in memory, where a flush costs nothing.
const TMPFS: u64 = 0x0102_1994;

/// A folder that goes when this is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    folder: TempDir,
}

impl Place {
    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Makes a folder below `parent`, or below the system's folder for temporary files.
    pub(crate) fn make(parent: Option<&Path>) -> Result<Self, CliError> {
        let parent = parent_of(parent);
        let folder =
            tempfile::Builder::new().prefix("mangrove-bench-").tempdir_in(&parent).map_err(|error| {
                CliError::Refused(format!(
                    "no folder can be made in {}: {error}; choose another with --dir",
                    parent.display()
                ))
            })?;
        Ok(Self { folder })
    }
}

fn parent_of(given: Option<&Path>) -> PathBuf {
    given.map_or_else(std::env::temp_dir, Path::to_path_buf)
}

/// How many bytes `nodes` nodes with `keys` keys each may take on disk.
pub(crate) fn bytes_needed(nodes: u64, keys: u64, key_bytes: usize, value_bytes: usize) -> u64 {
    // Written twice: the engine's log keeps what was replaced until it is cleaned.
    let row = (3 * key_bytes as u64).saturating_add(2 * value_bytes as u64).saturating_add(OVERHEAD_BYTES);
    keys.saturating_mul(row).saturating_add(NODE_BYTES).saturating_mul(nodes)
}

/// Refuses a folder that is not there or has too little room. Gives back a warning worth a line.
pub(crate) fn check(parent: Option<&Path>, needed: u64) -> Result<Option<String>, CliError> {
    let parent = parent_of(parent);
    let shown = parent.display();
    if !parent.is_dir() {
        return Err(CliError::Refused(format!(
            "{shown} is not a folder: choose one that is there with --dir"
        )));
    }
    let Ok(room) = rustix::fs::statvfs(&parent) else { return Ok(None) };
    let free = room.f_bavail.saturating_mul(room.f_frsize);
    if free < needed {
        return Err(CliError::Refused(format!(
            "{shown} has {} free and this may need {}: choose another disk with --dir, or fewer --keys",
            format_bytes(free),
            format_bytes(needed)
        )));
    }
    let in_memory = rustix::fs::statfs(&parent).is_ok_and(|system| u64::try_from(system.f_type) == Ok(TMPFS));
    Ok(in_memory.then(|| {
        format!("{shown} lies in memory, where a flush costs nothing: choose a folder on a disk with --dir")
    }))
}

// The CPU time of a process, from `/proc`.

/// The CPU time that a process had used at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cpu {
    /// Of the whole process, ended threads included, in ticks of a hundredth of a second.
    ticks: u64,
    /// Of each thread that runs, in nanoseconds.
    threads: BTreeMap<u32, u64>,
}

/// Linux counts in these for programs, whatever its own clock does.
const TICKS_PER_SECOND: u64 = 100;

impl Cpu {
    /// What the process has used until now; `None` where `/proc` does not say.
    pub(crate) fn of(pid: u32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let mut threads = BTreeMap::new();
        for entry in std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
            let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // A thread may end between the listing and the reading.
            let text = std::fs::read_to_string(entry.path().join("schedstat")).unwrap_or_default();
            if let Some(used) = text.split(' ').next().and_then(|word| word.parse().ok()) {
                threads.insert(id, used);
            }
        }
        Some(Self { ticks: ticks(&stat)?, threads })
    }

    /// What was used from `earlier` on: exact while no thread has ended, else to a hundredth of a second.
    fn since(&self, earlier: &Self) -> Duration {
        let all_run =
            !self.threads.is_empty() && earlier.threads.keys().all(|id| self.threads.contains_key(id));
        if !all_run {
            let ticks = self.ticks.saturating_sub(earlier.ticks);
            return Duration::from_millis(ticks.saturating_mul(1000 / TICKS_PER_SECOND));
        }
        let used =
            |(id, now): (&u32, &u64)| now.saturating_sub(earlier.threads.get(id).copied().unwrap_or(0));
        Duration::from_nanos(self.threads.iter().map(used).sum())
    }
}

/// User and system time. The program's name, in parentheses, may hold anything.
fn ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut words = rest.split_whitespace().skip(11);
    let user: u64 = words.next()?.parse().ok()?;
    let system: u64 = words.next()?.parse().ok()?;
    user.checked_add(system)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_node_has_its_own_free_ports() {
        let spots = spots(5).unwrap();
        let ports: BTreeSet<u16> =
            spots.iter().flat_map(|spot| [spot.http.port(), spot.gossip.port()]).collect();
        assert_eq!(ports.len(), 10);
        assert_eq!(spots[4].name, "n5");
        let beside = super::spots(5).unwrap();
        assert!(beside.iter().all(|spot| !ports.contains(&spot.http.port())), "though no node runs yet");
    }

    #[test]
    fn too_little_room_is_refused_before_any_work() {
        let home = tempfile::tempdir().unwrap();
        check(Some(home.path()), 1).unwrap();
        let error = check(Some(home.path()), u64::MAX).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("free and this may need"), "{error:?}");
        assert!(check(Some(&home.path().join("none")), 1).is_err());
        assert!(bytes_needed(2, 1_000_000, 16, 128) > 1_000_000_000);
        assert_eq!(bytes_needed(5, u64::MAX, 16, 128), u64::MAX);
    }

    #[test]
    fn the_folder_goes_at_the_end() {
        let home = tempfile::tempdir().unwrap();
        let place = Place::make(Some(home.path())).unwrap();
        let path = place.path().to_path_buf();
        std::fs::write(path.join("x"), "x").unwrap();
        drop(place);
        assert!(!path.exists() && home.path().exists());
    }

    #[test]
    fn a_process_that_works_uses_time() {
        let before = Cpu::of(std::process::id()).unwrap();
        let mut sum = 0u64;
        for number in 0..3_000_000u64 {
            sum = std::hint::black_box(sum.wrapping_add(number));
        }
        let used = Cpu::of(std::process::id()).unwrap().since(&before);
        assert!(used < Duration::from_secs(60), "{used:?}");
        assert_eq!(Cpu::of(u32::MAX), None);
    }

    #[test]
    fn threads_are_exact_and_an_ended_one_falls_back_to_ticks() {
        let at = |ticks, threads: &[(u32, u64)]| Cpu { ticks, threads: threads.iter().copied().collect() };
        let earlier = at(10, &[(1, 500), (2, 100)]);
        assert_eq!(at(11, &[(1, 700), (2, 100), (3, 40)]).since(&earlier), Duration::from_nanos(240));
        assert_eq!(at(13, &[(1, 700)]).since(&earlier), Duration::from_millis(30));
    }

    #[test]
    fn a_strange_name_does_not_confuse() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 31 12 0 0";
        assert_eq!(ticks(stat), Some(43));
        assert_eq!(ticks("7 (a"), None);
    }
}
