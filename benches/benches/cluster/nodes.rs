//! Creates the cluster of the system under test, and measures its CPU, memory and disk usage.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use command::cluster::{ClusterError, LocalCluster};
use command::usage::{self, CpuSample};
use rustix::fs::SeekFrom;
use tempfile::TempDir;
use tokio::time::timeout;

pub const NODES: usize = 3;
/// The time limit for one bootstrap attempt. A request may hang until the nodes have discovered each other.
pub const BOOTSTRAP_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub fn create_cluster(node_count: usize) -> io::Result<LocalCluster> {
    let temp_dir = tempfile::Builder::new().prefix("mangrove-cluster-").tempdir()?;
    LocalCluster::temporary(node_count, temp_dir).map_err(to_io_error)
}

/// Repeats `attempt` until it succeeds. Fails if a node exits, or after three minutes.
pub async fn wait_until_ready(
    nodes: &mut LocalCluster,
    attempt: impl AsyncFn() -> io::Result<()>,
) -> io::Result<()> {
    const READY_TIMEOUT: Duration = Duration::from_secs(180);
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    let is_ready = async || matches!(timeout(BOOTSTRAP_REQUEST_TIMEOUT, attempt()).await, Ok(Ok(())));
    if !nodes.wait_until(READY_TIMEOUT, POLL_INTERVAL, is_ready).await.map_err(to_io_error)? {
        return Err(io::Error::other(format!("timeout after {READY_TIMEOUT:?}: the cluster is not ready")));
    }
    Ok(())
}

/// Converts a cluster error. An exit is described by the node's whole last log line, because the logs of etcd
/// and NATS do not have Mangrove's format.
pub fn to_io_error(error: ClusterError) -> io::Error {
    let ClusterError::Exited { name, log_path, .. } = error else { return io::Error::other(error) };
    let log = std::fs::read_to_string(log_path).unwrap_or_default();
    io::Error::other(format!("{name} has exited: {}", log.lines().last().unwrap_or_default()))
}

/// Returns the total CPU time of the running nodes.
pub fn cpu_time(nodes: &LocalCluster) -> Duration {
    nodes.pids().filter_map(CpuSample::read).map(|sample| sample.total()).sum()
}

/// Waits up to 20 s for the nodes to use less than a quarter of a core.
pub async fn wait_until_quiet(nodes: &LocalCluster) {
    const INTERVAL: Duration = Duration::from_millis(500);
    for _ in 0..40 {
        let before = cpu_time(nodes);
        tokio::time::sleep(INTERVAL).await;
        if cpu_time(nodes).saturating_sub(before) < INTERVAL / 4 {
            return;
        }
    }
}

/// A copy of the data directories of a stopped cluster.
pub struct DataCopy(TempDir);

impl DataCopy {
    pub fn save(nodes: &LocalCluster) -> io::Result<Self> {
        let dir = tempfile::Builder::new().prefix("mangrove-cluster-copy-").tempdir()?;
        nodes.slots().iter().try_for_each(|slot| copy_dir(&slot.data_dir, &dir.path().join(&slot.name)))?;
        Ok(Self(dir))
    }

    pub fn restore(&self, nodes: &LocalCluster) -> io::Result<()> {
        for slot in nodes.slots() {
            std::fs::remove_dir_all(&slot.data_dir)?;
            copy_dir(&self.0.path().join(&slot.name), &slot.data_dir)?;
        }
        // The writeback would otherwise delay the syncs of the measurement.
        rustix::fs::sync();
        Ok(())
    }
}

/// Uses `cp`, which preserves permissions and holes.
fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    let status = Command::new("cp").arg("-a").args([from, to]).status()?;
    status.success().then_some(()).ok_or_else(|| io::Error::other(format!("cannot copy {}", from.display())))
}

/// Returns the total resident memory of the running nodes.
pub fn resident_bytes(nodes: &LocalCluster) -> u64 {
    nodes.pids().filter_map(usage::resident_bytes).sum()
}

/// Returns the total size of the data in the nodes' files, excluding holes and preallocated space. Mangrove's
/// hints are excluded too, because they exist only while a node is down.
pub fn disk_bytes(nodes: &LocalCluster) -> u64 {
    let mut bytes = 0;
    for slot in nodes.slots() {
        let hint_bytes = data_bytes_under(&slot.data_dir.join("engine/hints"));
        bytes += data_bytes_under(&slot.data_dir).saturating_sub(hint_bytes);
    }
    bytes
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
