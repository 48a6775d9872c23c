//! Preserves an operator's setup when an engine directory is replaced: copies the group and mode, and detects
//! symbolic links and mount points.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use crate::engine::paths::display_path;

/// Gives `new_dir` and its subdirectories the group and mode of `old_dir`. Regular files get the group and
/// mode of the engine's marker file, `old_dir/mark`. The owner already matches (see
/// [`crate::directory::data_dir::DataDir::lock`]).
pub(crate) fn copy_attributes(old_dir: &Path, new_dir: &Path) -> io::Result<()> {
    apply_recursively(
        new_dir,
        &fs::metadata(old_dir)?,
        fs::metadata(old_dir.join("mark")).ok().filter(Metadata::is_file).as_ref(),
    )
}

fn apply_recursively(
    path: &Path,
    dir_template: &Metadata,
    file_template: Option<&Metadata>,
) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        fs::read_dir(path)?
            .try_for_each(|entry| apply_recursively(&entry?.path(), dir_template, file_template))?;
    }
    let Some(template) = (if metadata.is_dir() { Some(dir_template) } else { file_template }) else {
        return Ok(());
    };
    if metadata.gid() != template.gid() {
        chown(path, None, Some(template.gid())).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot change the group of the new files to {}: {error}", template.gid()),
            )
        })?;
    }
    fs::set_permissions(path, template.permissions())
}

/// Returns a description of the first symbolic link or mount point at or below `path`. If a directory
/// contains either, replacing the directory would move the data to another disk or fail halfway.
pub(crate) fn find_link_or_mount(path: &Path) -> io::Result<Option<String>> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_symlink() {
        return Ok(Some(format!("{} is a symbolic link", display_path(path).display())));
    }
    // Device IDs are compared only for directories, because on an overlay file system a file reports the
    // device of its layer.
    let on_other_device = metadata.is_dir() && fs::metadata(path.join(".."))?.dev() != metadata.dev();
    if on_other_device || is_mount_root(path) {
        return Ok(Some(format!("{} is a mount point", display_path(path).display())));
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            if let Some(description) = find_link_or_mount(&entry?.path())? {
                return Ok(Some(description));
            }
        }
    }
    Ok(None)
}

/// Returns whether `path` is a mount point. Unlike a comparison of device IDs, this detects a bind mount from
/// the same device.
#[cfg(target_os = "linux")]
fn is_mount_root(path: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
    statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
        .is_ok_and(|stats| stats.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
fn is_mount_root(_: &Path) -> bool {
    false
}
