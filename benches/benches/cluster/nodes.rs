//! Creates the three-node cluster of the system under test, and measures its CPU, memory and disk usage.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use command::cluster::{ClusterError, LocalCluster};
use command::usage::{self, CpuSample};
use rustix::fs::SeekFrom;

pub const NODES: usize = 3;

pub fn create_cluster() -> io::Result<LocalCluster> {
    let temp_dir = tempfile::Builder::new().prefix("mangrove-cluster-").tempdir()?;
    LocalCluster::temporary(NODES, temp_dir).map_err(to_io_error)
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

/// Returns the total resident memory of the running nodes.
pub fn resident_bytes(nodes: &LocalCluster) -> u64 {
    nodes.pids().filter_map(usage::resident_bytes).sum()
}

/// Returns the total size of the data in the nodes' files, excluding holes and preallocated space.
pub fn disk_bytes(nodes: &LocalCluster) -> u64 {
    nodes.slots().iter().map(|slot| data_bytes_under(&slot.data_dir)).sum()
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
