//! Runs a local cluster for benchmarks, and measures its CPU, memory and disk usage.
//!
//! Each node is a child process that runs `mangrove serve` from the current executable. Nodes store their
//! data on disk and communicate over loopback TCP.

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use client::Client;
use command::cluster::{FollowerOptions, LocalCluster, NodeCommand};
use command::usage::{self, CpuSample};

use super::connection::{Connection, Host};
use super::work_dir::create_work_dir;
use crate::error::CliError;

/// The time limit for a node to become ready, including any initial sync from its peers.
const READY_TIMEOUT: Duration = Duration::from_secs(900);

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// A node is *quiet* if it uses at most `QUIET_CPU_MAX` in this period. The limit leaves room for a scrub.
const QUIET_PERIOD: Duration = Duration::from_millis(750);
const QUIET_CPU_MAX: Duration = Duration::from_millis(100);
const QUIET_TIMEOUT: Duration = Duration::from_secs(15);

const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A local cluster of Mangrove nodes that keep their data in a temporary directory.
#[derive(Debug)]
pub(crate) struct BenchCluster {
    cluster: LocalCluster,
    binary: PathBuf,
    work_dir: PathBuf,
    /// The flags passed to every node.
    common_flags: Vec<OsString>,
}

impl BenchCluster {
    /// Reserves ports for `node_count` nodes and creates their work directory in `parent_dir`. Does not start
    /// the nodes.
    pub(crate) fn new(node_count: usize, parent_dir: Option<&Path>) -> Result<Self, CliError> {
        let temp_dir = create_work_dir(parent_dir)?;
        let binary = std::env::current_exe()
            .map_err(|error| CliError::Failed(format!("cannot locate the current executable: {error}")))?;
        let work_dir = temp_dir.path().to_path_buf();
        let common_flags = vec!["--log-level".into(), "warn".into()];
        Ok(Self { cluster: LocalCluster::temporary(node_count, temp_dir)?, binary, work_dir, common_flags })
    }

    /// Adds a flag for all nodes that are started after this call.
    pub(crate) fn add_common_flag(&mut self, flag: &str, value: impl Into<OsString>) {
        self.common_flags.extend([flag.into(), value.into()]);
    }

    /// Generates a cluster secret. Nodes started after this call use it to authenticate and encrypt peer
    /// traffic.
    pub(crate) fn enable_secret(&mut self) -> Result<(), CliError> {
        let path = self.work_dir.join("secret");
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
        Ok(Arc::new(Host::from_address(self.cluster.slot(index)?.client_address)))
    }

    pub(crate) fn hosts(&self, indexes: Range<usize>) -> Result<Vec<Arc<Host>>, CliError> {
        indexes.map(|index| self.host(index)).collect()
    }

    /// Returns a client for the requests that are not part of the workload.
    pub(crate) fn client(&self, index: usize) -> Result<Client, CliError> {
        self.host(index)?.control_client()
    }

    pub(crate) fn work_dir(&self) -> &Path {
        &self.work_dir
    }

    pub(crate) fn name(&self, index: usize) -> Result<String, CliError> {
        Ok(self.cluster.slot(index)?.name.clone())
    }

    /// Starts a node without waiting for it to become ready. When node 0 starts and no other node responds,
    /// it creates a new cluster.
    pub(crate) fn start(&mut self, index: usize, flags: &[String]) -> Result<(), CliError> {
        self.start_with_seeds(index, usize::MAX, flags)
    }

    /// Like `start`, but only the first `seed_count` nodes are seeds.
    pub(crate) fn start_with_seeds(
        &mut self,
        index: usize,
        seed_count: usize,
        flags: &[String],
    ) -> Result<(), CliError> {
        let slots = self.cluster.slots();
        let seeds = slots.get(..seed_count).unwrap_or(slots);
        self.spawn(index, self.cluster.slot(index)?.serve_arguments(seeds), flags)
    }

    /// Starts a node and waits until it is ready.
    pub(crate) async fn start_and_wait(&mut self, index: usize, flags: &[String]) -> Result<(), CliError> {
        self.start(index, flags)?;
        self.wait_ready(index).await
    }

    /// Starts all nodes at once, and waits until they are ready. The cluster must have no followers.
    pub(crate) async fn start_all(&mut self, flags: &[String]) -> Result<(), CliError> {
        let indexes = 0..self.cluster.slots().len();
        indexes.clone().try_for_each(|index| self.start(index, flags))?;
        for index in indexes {
            self.wait_ready(index).await?;
        }
        Ok(())
    }

    fn spawn(
        &mut self,
        index: usize,
        mut arguments: Vec<OsString>,
        flags: &[String],
    ) -> Result<(), CliError> {
        arguments.extend_from_slice(&self.common_flags);
        arguments.extend(flags.iter().map(OsString::from));
        Ok(self.cluster.start(index, NodeCommand::mangrove(&self.binary, &arguments))?)
    }

    /// Reserves a port for a follower without starting it, and returns its index.
    pub(crate) fn add_follower(&mut self, name: &str) -> Result<usize, CliError> {
        Ok(self.cluster.add_follower(name, &self.work_dir)?)
    }

    /// Starts a follower without waiting for it to become ready.
    pub(crate) fn start_follower(
        &mut self,
        index: usize,
        options: &FollowerOptions,
        flags: &[String],
    ) -> Result<(), CliError> {
        self.spawn(index, self.cluster.slot(index)?.follower_arguments(options), flags)
    }

    /// Returns an error with the reason from the node's log if a node has exited unexpectedly.
    pub(crate) fn ensure_none_exited(&mut self) -> Result<(), CliError> {
        Ok(self.cluster.ensure_none_exited()?)
    }

    /// Returns the last `count` lines that the node has logged since the previous call.
    pub(crate) fn last_log_lines(&mut self, index: usize, count: usize) -> Vec<String> {
        let mut last_lines = Vec::new();
        loop {
            let lines = self.cluster.read_log(index);
            if lines.is_empty() {
                return last_lines;
            }
            last_lines.extend(lines);
            last_lines.drain(..last_lines.len().saturating_sub(count));
        }
    }

    /// Returns the process ID of a node, or `None` if it is not running.
    pub(crate) fn pid(&self, index: usize) -> Option<u32> {
        self.cluster.pid(index)
    }

    pub(crate) fn data_dir(&self, index: usize) -> Result<PathBuf, CliError> {
        Ok(self.cluster.slot(index)?.data_dir.clone())
    }

    /// Waits until the node is ready. If any node exits meanwhile, returns an error with the reason from that
    /// node's log.
    pub(crate) async fn wait_ready(&mut self, index: usize) -> Result<(), CliError> {
        let mut connection = Connection::new(self.host(index)?);
        let is_ready = async || {
            connection.request("GET", "/readyz", b"").await.is_ok_and(|response| response.status == 200)
        };
        if self.cluster.wait_until(READY_TIMEOUT, READY_POLL_INTERVAL, is_ready).await? {
            return Ok(());
        }
        Err(CliError::Failed(format!("{} was not ready within {READY_TIMEOUT:?}", self.name(index)?)))
    }

    /// Stops a node gracefully and waits for it to exit.
    pub(crate) async fn stop(&mut self, index: usize) -> Result<(), CliError> {
        Ok(self.cluster.stop(index, STOP_TIMEOUT).await?)
    }

    /// Kills a node, simulating a crash, and waits for it to exit.
    pub(crate) async fn kill(&mut self, index: usize) -> Result<(), CliError> {
        Ok(self.cluster.kill(index).await?)
    }

    pub(crate) async fn kill_all(&mut self) {
        self.cluster.kill_all().await;
    }

    /// Deletes the node's data directory. The node must not be running.
    pub(crate) fn wipe(&self, index: usize) -> Result<(), CliError> {
        Ok(self.cluster.wipe(index)?)
    }

    pub(crate) fn sample_cpu(&self) -> Vec<CpuSample> {
        self.cluster.sample_cpu()
    }

    pub(crate) fn cpu_time_since(&self, earlier: &[CpuSample]) -> Duration {
        self.cluster.cpu_time_since(earlier)
    }

    /// Waits until the nodes have finished the background work of earlier writes, such as checkpoints, or until
    /// `QUIET_TIMEOUT` has passed.
    pub(crate) async fn wait_until_quiet(&self) {
        for _ in 0..QUIET_TIMEOUT.div_duration_f64(QUIET_PERIOD) as u32 {
            let before = self.sample_cpu();
            tokio::time::sleep(QUIET_PERIOD).await;
            if self.sample_cpu().iter().zip(&before).all(|(now, before)| now.since(before) <= QUIET_CPU_MAX) {
                return;
            }
        }
    }

    /// Returns the total resident memory of the running nodes, if the operating system reports it.
    pub(crate) fn resident_bytes(&self) -> Option<u64> {
        self.cluster.pids().map(usage::resident_bytes).sum()
    }

    /// Returns the total size of the files in the work directory.
    pub(crate) fn disk_bytes(&self) -> u64 {
        super::work_dir::total_file_bytes(self.work_dir())
    }
}
