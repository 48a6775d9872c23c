//! Runs a cluster of child processes on this machine.
//!
//! `mangrove dev`, `mangrove bench` and the benchmarks of other databases all start their nodes through
//! [`LocalCluster`]. Nodes are identified by their index. A *slot* holds a node's name, paths and addresses,
//! which stay the same across restarts. The members come first, and any followers come after them.

mod child;
mod follower;
mod logs;
mod slot;

use std::ffi::OsString;
use std::io;
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use thiserror::Error;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::child::ChildNode;
pub use self::child::{NodeCommand, NodeExit, describe_exit};
pub use self::follower::FollowerOptions;
pub use self::slot::NodeSlot;
use self::slot::{PORTS, reserve_follower_ports, reserve_slots};
use crate::error::CliError;
use crate::usage::CpuSample;

/// The time limit for a node to exit after it is killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);

/// A failure to start, stop or reach a node of a local cluster.
#[derive(Debug, Error)]
pub enum ClusterError {
    #[error("not enough free ports on 127.0.0.1 between {} and {}", PORTS.start, PORTS.end)]
    NoFreePorts,
    #[error("there is no node number {0}")]
    UnknownNode(usize),
    #[error("cannot start {name}: {error}")]
    Start { name: String, error: io::Error },
    /// A node exited unexpectedly. `status` is a phrase such as "exited with code 1".
    #[error("{name} has {status}: {reason}")]
    Exited { name: String, status: String, reason: String, log_path: PathBuf },
    #[error("{name} did not stop within {limit:?}")]
    StopTimeout { name: String, limit: Duration },
    #[error("{} cannot be removed: {error}", path.display())]
    Wipe { path: PathBuf, error: io::Error },
}

impl From<ClusterError> for CliError {
    fn from(error: ClusterError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// A set of node slots and the processes that run in them.
///
/// Dropping the cluster does not wait for the nodes. Call [`Self::stop_all`] or [`Self::kill_all`] first, so
/// that no node writes to a directory that is being removed.
#[derive(Debug)]
pub struct LocalCluster {
    slots: Vec<NodeSlot>,
    /// The most recent process of each slot. An exited process stays here, so that its log can still be read.
    children: Vec<Option<ChildNode>>,
    env_vars_to_remove: Vec<OsString>,
    exit_sender: Sender<NodeExit>,
    exit_receiver: Receiver<NodeExit>,
    /// Listeners that keep other local clusters from taking this cluster's ports.
    port_locks: Vec<TcpListener>,
    /// The ports that are locked but not yet assigned to a follower.
    spare_ports: Range<u16>,
    _temp_dir: Option<TempDir>,
}

impl LocalCluster {
    /// Creates a cluster in the given slots, without starting any node. The nodes do not inherit the
    /// environment variables in `env_vars_to_remove`. Dropping the cluster does not delete the nodes' files.
    pub fn new(slots: Vec<NodeSlot>, env_vars_to_remove: Vec<OsString>) -> Self {
        let (exit_sender, exit_receiver) = mpsc::channel(slots.len().max(1));
        Self {
            children: slots.iter().map(|_| None).collect(),
            slots,
            env_vars_to_remove,
            exit_sender,
            exit_receiver,
            port_locks: Vec::new(),
            spare_ports: 0..0,
            _temp_dir: None,
        }
    }

    /// Creates a cluster of `count` slots on free ports, without starting any node. The nodes inherit no
    /// `MANGROVE_*` variables. Their files are in `temp_dir`, which is removed on drop.
    pub fn temporary(count: usize, temp_dir: TempDir) -> Result<Self, ClusterError> {
        let (slots, port_locks) = reserve_slots(count, temp_dir.path())?;
        let names = std::env::vars_os().map(|(name, _)| name);
        let env_vars_to_remove =
            names.filter(|name| name.to_string_lossy().starts_with("MANGROVE_")).collect();
        Ok(Self { port_locks, _temp_dir: Some(temp_dir), ..Self::new(slots, env_vars_to_remove) })
    }

    /// Adds a slot for a follower on a free port, with its files in `dir`, and returns its index. To run the
    /// follower, pass [`NodeSlot::follower_arguments`] to [`Self::start`].
    pub fn add_follower(&mut self, name: &str, dir: &Path) -> Result<usize, ClusterError> {
        if self.spare_ports.is_empty() {
            let (ports, lock) = reserve_follower_ports()?;
            self.spare_ports = ports;
            self.port_locks.push(lock);
        }
        let port = self.spare_ports.next().ok_or(ClusterError::NoFreePorts)?;
        self.slots.push(NodeSlot::follower(name, dir, port));
        self.children.push(None);
        Ok(self.slots.len() - 1)
    }

    pub fn slots(&self) -> &[NodeSlot] {
        &self.slots
    }

    pub fn slot(&self, index: usize) -> Result<&NodeSlot, ClusterError> {
        self.slots.get(index).ok_or(ClusterError::UnknownNode(index))
    }

    /// Returns the process IDs of the running nodes, in index order.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.running().map(|(_, child)| child.pid)
    }

    /// Samples the CPU time of each running node, in index order.
    pub fn sample_cpu(&self) -> Vec<CpuSample> {
        self.pids().map(|pid| CpuSample::read(pid).unwrap_or_default()).collect()
    }

    /// Returns the total CPU time that the nodes have used since `earlier`, a result of [`Self::sample_cpu`].
    /// Samples are paired by position, so the same nodes must be running.
    pub fn cpu_time_since(&self, earlier: &[CpuSample]) -> Duration {
        self.sample_cpu().iter().zip(earlier).map(|(now, before)| now.since(before)).sum()
    }

    /// Returns the process ID of a node, or `None` if it is not running.
    pub fn pid(&self, index: usize) -> Option<u32> {
        self.children.get(index)?.as_ref().filter(|child| !child.has_exited).map(|child| child.pid)
    }

    pub fn has_running_nodes(&self) -> bool {
        self.running().next().is_some()
    }

    fn running(&self) -> impl Iterator<Item = (&NodeSlot, &ChildNode)> {
        let nodes = self.slots.iter().zip(&self.children);
        nodes.filter_map(|(slot, child)| Some((slot, child.as_ref().filter(|child| !child.has_exited)?)))
    }

    fn child_mut(&mut self, index: usize) -> Option<&mut ChildNode> {
        self.children.get_mut(index)?.as_mut()
    }

    fn running_child_mut(&mut self, index: usize) -> Option<&mut ChildNode> {
        self.child_mut(index).filter(|child| !child.has_exited)
    }

    /// Starts a node without waiting for it to become ready. The node must not be running.
    pub fn start(&mut self, index: usize, mut command: NodeCommand) -> Result<(), ClusterError> {
        let slot = self.slot(index)?;
        command.remove_inherited_env_vars(&self.env_vars_to_remove);
        let child = ChildNode::start(command, &slot.log_path, index, self.exit_sender.clone())
            .map_err(|error| ClusterError::Start { name: slot.name.clone(), error })?;
        if let Some(entry) = self.children.get_mut(index) {
            *entry = Some(child);
        }
        Ok(())
    }

    /// Calls `condition` every `interval` until the condition holds. Returns false if `time_limit` elapses
    /// first, or an error if any node exits meanwhile.
    pub async fn wait_until(
        &mut self,
        time_limit: Duration,
        interval: Duration,
        mut condition: impl AsyncFnMut() -> bool,
    ) -> Result<bool, ClusterError> {
        let deadline = Instant::now() + time_limit;
        while !condition().await {
            self.ensure_none_exited()?;
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(interval).await;
        }
        Ok(true)
    }

    /// Returns an error if a node has exited without being stopped or killed through this cluster.
    pub fn ensure_none_exited(&mut self) -> Result<(), ClusterError> {
        let Ok(exit) = self.exit_receiver.try_recv() else { return Ok(()) };
        self.record_exit(&exit);
        Err(self.unexpected_exit_error(&exit))
    }

    /// Waits for any node to exit. This method is cancel safe.
    pub async fn next_exit(&mut self) -> NodeExit {
        // The channel never closes, because the cluster holds a sender.
        let Some(exit) = self.exit_receiver.recv().await else { return std::future::pending().await };
        self.record_exit(&exit);
        exit
    }

    fn record_exit(&mut self, exit: &NodeExit) {
        if let Some(child) = self.child_mut(exit.index) {
            child.has_exited = true;
        }
    }

    fn unexpected_exit_error(&mut self, exit: &NodeExit) -> ClusterError {
        let reason = self.exit_reason(exit.index);
        match self.slot(exit.index) {
            Ok(slot) => ClusterError::Exited {
                name: slot.name.clone(),
                status: describe_exit(&exit.status),
                reason,
                log_path: slot.log_path.clone(),
            },
            Err(error) => error,
        }
    }

    /// Reads the rest of an exited node's log and returns the likely reason for the exit.
    pub fn exit_reason(&mut self, index: usize) -> String {
        let reason = self.child_mut(index).and_then(|child| {
            while !child.log.read_new_lines().is_empty() {}
            child.log.exit_reason()
        });
        let reason = reason.unwrap_or("no log output");
        reason.strip_prefix("mangrove: ").unwrap_or(reason).to_owned()
    }

    /// Returns the lines that a node has logged since the previous call, shortened for display.
    pub fn read_log(&mut self, index: usize) -> Vec<String> {
        self.child_mut(index).map(|child| child.log.read_new_lines()).unwrap_or_default()
    }

    /// Stops a node gracefully, and waits up to `time_limit` for it to exit.
    pub async fn stop(&mut self, index: usize, time_limit: Duration) -> Result<(), ClusterError> {
        if let Some(child) = self.running_child_mut(index) {
            child.request_stop().await;
        }
        self.wait_for_exit(index, time_limit).await
    }

    /// Kills a node, simulating a crash, and waits for it to exit.
    pub async fn kill(&mut self, index: usize) -> Result<(), ClusterError> {
        if let Some(child) = self.running_child_mut(index) {
            child.kill();
        }
        self.wait_for_exit(index, KILL_TIMEOUT).await
    }

    async fn wait_for_exit(&mut self, index: usize, time_limit: Duration) -> Result<(), ClusterError> {
        let deadline = Instant::now() + time_limit;
        if self.running_child_mut(index).is_none() {
            return Ok(());
        }
        match timeout_at(deadline, self.next_exit()).await {
            Ok(exit) if exit.index == index => Ok(()),
            Ok(exit) => Err(self.unexpected_exit_error(&exit)),
            Err(_) => {
                Err(ClusterError::StopTimeout { name: self.slot(index)?.name.clone(), limit: time_limit })
            }
        }
    }

    /// Stops all nodes gracefully. Kills the nodes that are still running when `time_limit` elapses or
    /// `abort` completes, and returns their names.
    pub async fn stop_all(&mut self, time_limit: Duration, abort: impl Future<Output = ()>) -> Vec<String> {
        // The followers stop first, so that they can still tell the members and do not count as missing.
        let stop = async {
            let _ = timeout(time_limit / 2, self.stop_where(|slot| slot.is_follower)).await;
            self.stop_where(|slot| !slot.is_follower).await;
            self.wait_for_all_exits().await;
        };
        tokio::select! {
            _ = timeout(time_limit, stop) => {}
            () = abort => {}
        }
        let killed_names = self.running().map(|(slot, _)| slot.name.clone()).collect();
        self.kill_all().await;
        killed_names
    }

    async fn stop_where(&mut self, is_selected: fn(&NodeSlot) -> bool) {
        let selected = self.slots.iter().zip(&mut self.children).filter(|(slot, _)| is_selected(slot));
        for child in selected.flat_map(|(_, child)| child).filter(|child| !child.has_exited) {
            child.request_stop().await;
        }
        while self.running().any(|(slot, _)| is_selected(slot)) {
            self.next_exit().await;
        }
    }

    /// Kills all nodes and waits for them to exit. A timeout is ignored, because nothing more can be done.
    pub async fn kill_all(&mut self) {
        self.running().for_each(|(_, child)| child.kill());
        let _ = timeout(KILL_TIMEOUT, self.wait_for_all_exits()).await;
    }

    async fn wait_for_all_exits(&mut self) {
        while self.has_running_nodes() {
            self.next_exit().await;
        }
    }

    /// Deletes a node's data directory. The node must not be running.
    pub fn wipe(&self, index: usize) -> Result<(), ClusterError> {
        let path = &self.slot(index)?.data_dir;
        match std::fs::remove_dir_all(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(ClusterError::Wipe { path: path.clone(), error })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME_LIMIT: Duration = Duration::from_secs(60);
    const SHORT_DELAY: Duration = Duration::from_millis(5);

    /// Starts one shell script for each node. `cat` stands in for a node that stops when its stdin closes.
    fn start_scripts(scripts: &[&str]) -> LocalCluster {
        let mut cluster = LocalCluster::temporary(scripts.len(), tempfile::tempdir().unwrap()).unwrap();
        for (index, script) in scripts.iter().enumerate() {
            let arguments = ["-c", *script].map(OsString::from);
            cluster.start(index, NodeCommand::mangrove(Path::new("sh"), &arguments)).unwrap();
        }
        cluster
    }

    #[tokio::test]
    async fn reports_unexpected_exit_with_reason_from_log() {
        let mut cluster = start_scripts(&["exec cat", "echo 'mangrove: the disk is full'; exit 2"]);
        let error = cluster.wait_until(TIME_LIMIT, SHORT_DELAY, async || false).await.unwrap_err();
        assert_eq!(error.to_string(), "n2 has exited with code 2: the disk is full");
        assert_eq!(cluster.pids().count(), 1);
        assert!(!cluster.wait_until(SHORT_DELAY, SHORT_DELAY, async || false).await.unwrap());
        cluster.stop(0, TIME_LIMIT).await.unwrap();
        assert!(!cluster.has_running_nodes());
    }

    #[tokio::test]
    async fn stop_all_kills_nodes_that_ignore_the_stop_request() {
        let mut cluster = start_scripts(&["exec sleep 600"]);
        assert!(matches!(cluster.stop(0, SHORT_DELAY).await, Err(ClusterError::StopTimeout { .. })));
        assert_eq!(cluster.stop_all(SHORT_DELAY, std::future::pending()).await, ["n1"]);
        assert!(!cluster.has_running_nodes());
        let mut cluster = start_scripts(&["exec cat", "exec cat"]);
        assert!(cluster.stop_all(TIME_LIMIT, std::future::pending()).await.is_empty());
    }

    #[tokio::test]
    async fn followers_get_own_ports_and_are_not_seeds_of_members() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = start_scripts(&["exec cat"]);
        for number in 1..=7 {
            assert_eq!(cluster.add_follower(&format!("f{number}"), dir.path()).unwrap(), number);
        }
        let urls: std::collections::BTreeSet<String> = cluster.slots().iter().map(NodeSlot::url).collect();
        assert_eq!(urls.len(), 8);
        assert!(!cluster.slots()[0].serve_arguments(cluster.slots()).contains(&"--join".into()));
        for _ in 0..2 {
            assert_eq!(cluster.pid(7), None);
            let arguments = ["-c", "exec cat"].map(OsString::from);
            cluster.start(7, NodeCommand::mangrove(Path::new("sh"), &arguments)).unwrap();
            assert!(cluster.pid(7).is_some());
            cluster.stop(7, TIME_LIMIT).await.unwrap();
        }
    }

    #[tokio::test]
    async fn removes_temporary_files_on_drop() {
        let mut cluster = start_scripts(&["exec cat"]);
        let log_path = cluster.slots()[0].log_path.clone();
        cluster.kill(0).await.unwrap();
        assert!(log_path.exists());
        drop(cluster);
        assert!(!log_path.parent().unwrap().exists());
    }
}
