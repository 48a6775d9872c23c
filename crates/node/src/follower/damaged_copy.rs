//! Keeps a follower's damaged copy until it has a replacement, because the members may be lost too.
//!
//! The copy has the layout of a data directory, so `mangrove salvage` can read it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use files::{create_dir_durably, ignore_not_found};
use follow::FollowerMeta;
use storage::{REPLICAS_DIR, small_file};

use crate::host::clock::wall_ms;
use crate::host::disk::disk_space::DiskMeasurement;
use crate::host::disk::files::NodeFiles;

pub const META_FILE: &str = "follower";
pub const DAMAGED_COPY_DIR: &str = "replica.damaged";

/// Returns the metadata in a follower's directory, if it is readable.
pub fn read_meta(dir: &Path) -> Option<FollowerMeta> {
    let saved = small_file::load(&dir.join(META_FILE)).ok()??;
    FollowerMeta::decode(&saved.bytes).ok().filter(|_| saved.version == FollowerMeta::VERSION)
}

fn path(files: &NodeFiles) -> PathBuf {
    files.dir().file_path(DAMAGED_COPY_DIR)
}

/// Moves the stores and then the metadata aside. An incomplete store does not displace an earlier copy, and stores on
/// another disk cannot be moved.
pub(super) fn keep(files: &NodeFiles) -> io::Result<()> {
    let (copy, data_dir) = (path(files), files.dir().file_path(""));
    let stores = data_dir.join(REPLICAS_DIR).symlink_metadata()?;
    if !stores.is_dir() || stores.dev() != data_dir.metadata()?.dev() {
        return Ok(());
    }
    if copy.join(META_FILE).exists() && read_meta(&data_dir).is_some_and(|meta| meta.complete.is_some()) {
        // The earlier copy belongs to another cluster, so only an operator removes it.
        fs::rename(&copy, data_dir.join(format!("{DAMAGED_COPY_DIR}.{}", wall_ms())))?;
    }
    create_dir_durably(&copy)?;
    for name in [REPLICAS_DIR, META_FILE].into_iter().filter(|name| !copy.join(name).exists()) {
        ignore_not_found(fs::rename(files.dir().file_path(name), copy.join(name)))?;
        files::sync(&copy)?;
    }
    create_dir_durably(&files.dir().file_path(REPLICAS_DIR))
}

/// Returns whether a new store fits beside the copy, even if the data has grown to several times its size.
pub(super) fn leaves_room(files: &NodeFiles, kept_free: Option<u64>) -> bool {
    let entries = walkdir::WalkDir::new(path(files)).into_iter().flatten();
    let bytes: u64 =
        entries.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.blocks() * 512).sum();
    DiskMeasurement::measure(&path(files), None)
        .is_none_or(|disk| disk.spare_bytes(kept_free) >= 4 * bytes as i64)
}

/// Deletes the copy if `is_replaced` holds for its metadata. Without that, no record of the copy can be verified.
pub(super) fn remove_if(files: &NodeFiles, is_replaced: impl FnOnce(FollowerMeta) -> bool) {
    let copy = path(files);
    let is_unreadable =
        || matches!(small_file::load(&copy.join(META_FILE)), Err(small_file::SmallFileError::Io { .. }));
    if copy.exists() && !is_unreadable() && read_meta(&copy).is_none_or(is_replaced) {
        match fs::remove_dir_all(copy) {
            Ok(()) => tracing::info!("removed the damaged copy, because an upstream has the data"),
            Err(error) => tracing::warn!(%error, "cannot remove the damaged copy"),
        }
    }
}
