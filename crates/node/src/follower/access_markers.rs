//! Keeps a follower protected across a restart although its disk is too full to save its metadata.
//!
//! A *marker* is an empty file, which needs no block of the disk. It stands for one flag of the metadata, until that is saved.

use std::fs;
use std::io;

use follow::FollowerMeta;

use crate::host::disk::files::NodeFiles;

const REQUIRES_TOKEN_FILE: &str = "requires-token";
const REVOKED_FILE: &str = "revoked";

/// Records the flags of metadata that could not be saved.
pub(super) fn set(files: &NodeFiles, meta: &FollowerMeta) -> io::Result<()> {
    for (name, is_set) in [(REQUIRES_TOKEN_FILE, meta.requires_token), (REVOKED_FILE, meta.is_revoked)] {
        let path = files.dir().file_path(name);
        if is_set && !path.exists() {
            files::create_new(&path, 0o600)?;
            files::sync_parent(&path)?;
        } else if !is_set {
            files::ignore_not_found(fs::remove_file(path))?;
        }
    }
    Ok(())
}

/// Removes the markers, once the metadata has been saved.
pub(super) fn clear(files: &NodeFiles) -> io::Result<()> {
    [REQUIRES_TOKEN_FILE, REVOKED_FILE]
        .into_iter()
        .try_for_each(|name| files::ignore_not_found(fs::remove_file(files.dir().file_path(name))))
}

/// Adds the marked flags to the metadata from the disk.
pub(super) fn apply(files: &NodeFiles, meta: &mut FollowerMeta) {
    meta.requires_token |= files.dir().file_path(REQUIRES_TOKEN_FILE).exists();
    meta.is_revoked |= files.dir().file_path(REVOKED_FILE).exists();
}
