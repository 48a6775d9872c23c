//! The temporary directory for the data of local nodes. It should be on a real disk with enough free space.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::error::CliError;
use crate::output::{format_bytes, print_stderr};

/// A generous estimate of the disk space that an entry needs in addition to its key and value. It covers the
/// entry's metadata, the key index, and storage engine files that are not yet compacted.
const ENTRY_OVERHEAD_BYTES: u64 = 600;

/// The estimated disk usage of an empty node.
const NODE_BASE_BYTES: u64 = 64 << 20;

/// The `statfs` type of tmpfs. An fsync on tmpfs does nothing, which would distort the results.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// Creates a temporary directory in `parent`, or in the system's temporary directory if `parent` is `None`.
pub(crate) fn create_work_dir(parent: Option<&Path>) -> Result<TempDir, CliError> {
    let parent = parent_or_temp_dir(parent);
    tempfile::Builder::new().prefix("mangrove-bench-").tempdir_in(&parent).map_err(|error| {
        CliError::Refused(format!(
            "cannot create a directory in {}: {error}; choose another with --dir",
            parent.display()
        ))
    })
}

/// Returns the total size of the files in a directory and below it.
pub(crate) fn total_file_bytes(dir: &Path) -> u64 {
    let files = walkdir::WalkDir::new(dir).into_iter().flatten();
    files.filter_map(|file| file.metadata().ok()).filter(|file| file.is_file()).map(|file| file.len()).sum()
}

fn parent_or_temp_dir(parent: Option<&Path>) -> PathBuf {
    parent.map_or_else(std::env::temp_dir, Path::to_path_buf)
}

/// Estimates the maximum disk usage of `node_count` nodes that each store `key_count` keys.
pub(crate) fn estimate_disk_bytes(
    node_count: u64,
    key_count: u64,
    key_bytes: usize,
    value_bytes: usize,
) -> u64 {
    // Keys and values count twice, because the engine's log keeps overwritten data until compaction. The key
    // index holds a third copy of each key.
    let entry_bytes =
        (3 * key_bytes as u64).saturating_add(2 * value_bytes as u64).saturating_add(ENTRY_OVERHEAD_BYTES);
    key_count.saturating_mul(entry_bytes).saturating_add(NODE_BASE_BYTES).saturating_mul(node_count)
}

/// Checks that the parent directory exists and has `needed_bytes` free. Prints a warning if it is on tmpfs.
pub(crate) fn check_work_dir(parent: Option<&Path>, needed_bytes: u64) -> Result<(), CliError> {
    let parent = parent_or_temp_dir(parent);
    let path = parent.display();
    if !parent.is_dir() {
        return Err(CliError::Refused(format!(
            "{path} is not a directory: choose an existing directory with --dir"
        )));
    }
    let Ok(fs_stats) = rustix::fs::statvfs(&parent) else { return Ok(()) };
    let free_bytes = fs_stats.f_bavail.saturating_mul(fs_stats.f_frsize);
    if free_bytes < needed_bytes {
        return Err(CliError::Refused(format!(
            "{path} has {} free, but the benchmark may need {}: choose another --dir or fewer --keys",
            format_bytes(free_bytes),
            format_bytes(needed_bytes)
        )));
    }
    let is_tmpfs = rustix::fs::statfs(&parent)
        .is_ok_and(|file_system| u64::try_from(file_system.f_type) == Ok(TMPFS_MAGIC));
    if is_tmpfs {
        print_stderr(&format!(
            "{path} is on tmpfs, where fsync costs nothing: choose a directory on a disk with --dir"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_work_dir_with_too_little_free_space() {
        let dir = tempfile::tempdir().unwrap();
        check_work_dir(Some(dir.path()), 1).unwrap();
        let error = check_work_dir(Some(dir.path()), u64::MAX).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("free, but the benchmark may need"), "{error:?}");
        assert!(check_work_dir(Some(&dir.path().join("none")), 1).is_err());
        assert!(estimate_disk_bytes(2, 1_000_000, 16, 128) > 1_000_000_000);
        assert_eq!(estimate_disk_bytes(5, u64::MAX, 16, 128), u64::MAX);
    }
}
