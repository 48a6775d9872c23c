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
use walkdir::os::unix::MetadataExt as _;

use crate::host::clock::wall_ms;
use crate::host::disk::disk_space::DiskMeasurement;
use crate::host::disk::files::NodeFiles;

pub const META_FILE: &str = "follower";
pub const DAMAGED_COPY_DIR: &str = "replica.damaged";

/// Returns the metadata in a follower's directory, if it is readable.
pub fn read_meta(dir: &Path) -> Option<FollowerMeta> {
    let saved = small_file::load(&dir.join(META_FILE)).ok()??;
    FollowerMeta::decode(&saved.bytes).ok().filter(|meta| saved.version == meta.version())
}

/// The copy is inside the directory of the stores if that is a link or a mount point, because no store can leave its disk.
fn path(files: &NodeFiles) -> PathBuf {
    let (data_dir, stores) = (files.dir().file_path(""), files.dir().file_path(REPLICAS_DIR));
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let is_separate = stores.is_symlink() || device(&stores) != device(&data_dir);
    if is_separate { stores } else { data_dir }.join(DAMAGED_COPY_DIR)
}

pub(super) fn is_copy(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DAMAGED_COPY_DIR))
}

/// Moves the stores and then the metadata aside. An incomplete store does not displace an earlier copy.
pub(super) fn keep(files: &NodeFiles) -> io::Result<()> {
    let (copy, data_dir) = (path(files), files.dir().file_path(""));
    if copy.join(META_FILE).exists() {
        if read_meta(&data_dir).is_none_or(|meta| meta.complete.is_none()) {
            return Ok(());
        }
        // The earlier copy belongs to another cluster, so only an operator removes it.
        fs::rename(&copy, copy.with_file_name(format!("{DAMAGED_COPY_DIR}.{}", wall_ms())))?;
    }
    let kept_stores = copy.join(REPLICAS_DIR);
    create_dir_durably(&copy).and_then(|()| create_dir_durably(&kept_stores))?;
    for store in fs::read_dir(data_dir.join(REPLICAS_DIR))? {
        let store = store?;
        let target = kept_stores.join(store.file_name());
        if store.file_name().to_string_lossy().parse::<u64>().is_ok() && !target.exists() {
            fs::rename(store.path(), target)?;
        }
    }
    files::sync(&kept_stores)?;
    let (meta, kept_meta) = (data_dir.join(META_FILE), copy.join(META_FILE));
    ignore_not_found(
        fs::rename(&meta, &kept_meta)
            .or_else(|_| fs::copy(&meta, &kept_meta).and_then(|_| files::sync(&kept_meta))),
    )?;
    files::sync(&copy)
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
