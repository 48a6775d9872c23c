//! What an operator has set up on an engine's folder, and what must survive when another folder replaces it.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use crate::data_dir::shown;

/// Gives `new` and all folders in it the group and the mode of `old`, and its files those of the file `mark` in `old`. The owner is the
/// same already: see [`crate::DataDir::lock`].
pub(crate) fn inherit(old: &Path, new: &Path) -> io::Result<()> {
    apply(new, &fs::metadata(old)?, fs::metadata(old.join("mark")).ok().filter(Metadata::is_file).as_ref())
}

fn apply(path: &Path, of_folders: &Metadata, of_files: Option<&Metadata>) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| apply(&entry?.path(), of_folders, of_files))?;
    }
    let Some(wanted) = (if found.is_dir() { Some(of_folders) } else { of_files }) else { return Ok(()) };
    if found.gid() != wanted.gid() {
        chown(path, None, Some(wanted.gid())).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("the new files cannot be given the group {}: {error}", wanted.gid()),
            )
        })?;
    }
    fs::set_permissions(path, wanted.permissions())
}

/// Names a symbolic link or a mount point at or below `path`, if there is one. Replacing such a folder would move the data to
/// another disk, or fail halfway.
pub(crate) fn link_or_mount(path: &Path) -> io::Result<Option<String>> {
    let found = fs::symlink_metadata(path)?;
    if found.is_symlink() {
        return Ok(Some(format!("{} is a symbolic link", shown(path).display())));
    }
    // Only directories are compared: on an overlay file system, files report the device of their layer.
    let on_other_device = found.is_dir() && fs::metadata(path.join(".."))?.dev() != found.dev();
    if on_other_device || is_mount_root(path) {
        return Ok(Some(format!("{} is a mount point", shown(path).display())));
    }
    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            if let Some(what) = link_or_mount(&entry?.path())? {
                return Ok(Some(what));
            }
        }
    }
    Ok(None)
}

/// Also detects a bind mount from the same device.
#[cfg(target_os = "linux")]
fn is_mount_root(path: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
    statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
        .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
fn is_mount_root(_: &Path) -> bool {
    false
}
