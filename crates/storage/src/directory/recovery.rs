//! Replaces a damaged engine directory with its recoverable data or with an empty engine, and records the
//! data loss.
//!
//! The replacement is built and opened in a staging directory. Only then is the original moved aside. If the
//! replacement cannot be built, for example because the disk is full, the original stays in place.

mod attributes;

use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

pub(crate) use self::attributes::{copy_attributes, find_link_or_mount};
use files::{create_dir_durably, ignore_not_found, sync_parent};

use crate::buffer::commit_log::{replay, salvage};
use crate::engine::disk::{DiskEngine, EngineOptions, OpenError};
use crate::engine::paths::{display_path, path_with_suffix};
use crate::engine::reserve;
use crate::engine::small_file::{self, SmallFileError};
use crate::engine::{Engine, EngineError, Space, ValuePart};

/// The suffix of a replacement directory that is still being built.
const STAGING_SUFFIX: &str = ".mending";
/// The suffix of a replacement directory that is complete.
const READY_SUFFIX: &str = ".mended";
/// The suffix that the original directory gets after a conversion to another engine. The node deletes the
/// directory with this suffix, so the suffix must be one that operators are unlikely to use.
const PRE_CONVERSION_SUFFIX: &str = ".before-convert";
/// The free space that recovery needs in addition to the copy of the damaged files. The engine writes a
/// snapshot and new segments when it opens the copy.
const HEADROOM_BYTES: u64 = 64 << 20;
const OPERATION: &str = "recover the engine directory";

/// Replaces the damaged engine directory `dir`. See [`crate::engine::disk::EngineKind::replace`].
pub(crate) fn replace_engine_dir<E: DiskEngine>(
    dir: &Path,
    options: &EngineOptions,
    reason: &str,
    should_recover_data: bool,
) -> Result<(), EngineError> {
    let to_error = |error: io::Error| EngineError::io(OPERATION, &error);
    if let Some(obstacle) = find_link_or_mount(dir).map_err(to_error)? {
        // The runbook quotes this message. It means that an operator must replace the engine directory.
        let reason =
            format!("{reason}; the node does not replace the engine's folder itself, because {obstacle}");
        return Err(EngineError::Damaged { operation: "open the engine", reason });
    }
    let (staging, ready) = (
        path_with_suffix(dir, STAGING_SUFFIX).map_err(to_error)?,
        path_with_suffix(dir, READY_SUFFIX).map_err(to_error)?,
    );
    let recovery_result = if should_recover_data {
        recover_into::<E>(dir, &staging, options, reason)
    } else {
        Err(OpenError::Damaged(reason.into()))
    };
    // This description of the new directory is logged below, as the field `instead`. The runbook quotes that
    // log line.
    let replacement_description = match recovery_result {
        Ok(()) => "what can be read of it",
        Err(OpenError::Damaged(_)) if options.allow_empty_replacement => {
            create_from_log::<E>(dir, options)?;
            "an empty one"
        }
        Err(error) => {
            ignore_not_found(fs::remove_dir_all(&staging)).map_err(to_error)?;
            return Err(error.into_error("open the engine"));
        }
    };
    if let Err(error) = copy_attributes(dir, &staging) {
        tracing::warn!(%error, "cannot copy the group and mode of the damaged engine directory to its replacement");
    }
    fs::rename(&staging, &ready).and_then(|()| sync_parent(&ready)).map_err(to_error)?;
    let aside_path = move_aside(dir, reason).map_err(|error| to_error(io::Error::other(error)))?;
    tracing::error!(why = reason, to = %display_path(&aside_path).display(), instead = replacement_description, "the engine's folder is damaged and was moved aside");
    finish_replacement(dir).map_err(to_error)
}

/// Returns the complete replacement for `dir`, if one is waiting to be renamed.
pub(crate) fn pending_replacement_dir(dir: &Path) -> Option<PathBuf> {
    path_with_suffix(dir, READY_SUFFIX).ok().filter(|ready| ready.is_dir())
}

/// Like `pending_replacement_dir`, but only if the replacement comes from a conversion to another engine.
/// Unlike a recovery, a conversion loses no data.
pub(crate) fn pending_conversion_dir(dir: &Path) -> Option<PathBuf> {
    pending_replacement_dir(dir)
        .filter(|_| path_with_suffix(dir, PRE_CONVERSION_SUFFIX).is_ok_and(|old| old.is_dir()))
}

/// Returns the path at which to build a replacement for `dir`, after removing anything left at that path.
pub(crate) fn prepare_staging_dir(dir: &Path) -> io::Result<PathBuf> {
    let staging = path_with_suffix(dir, STAGING_SUFFIX)?;
    ignore_not_found(fs::remove_dir_all(&staging))?;
    Ok(staging)
}

/// Completes a conversion: replaces `dir` with `staging` and deletes the old directory. A crash leaves either
/// the complete old directory or the complete new one.
pub(crate) fn install_staging_dir(dir: &Path, staging: &Path) -> io::Result<()> {
    let ready = path_with_suffix(dir, READY_SUFFIX)?;
    fs::rename(staging, &ready)?;
    sync_parent(&ready)?;
    fs::rename(dir, path_with_suffix(dir, PRE_CONVERSION_SUFFIX)?)?;
    finish_replacement(dir)
}

/// Completes or rolls back the replacement of `dir`, which a crash may have interrupted. If `dir` has already
/// been moved away, the new directory is renamed to `dir`. Otherwise the new directory is deleted.
pub(crate) fn finish_replacement(dir: &Path) -> io::Result<()> {
    let ready = path_with_suffix(dir, READY_SUFFIX)?;
    if ready.is_dir() && !dir.exists() {
        fs::rename(&ready, dir)?;
        sync_parent(dir)?;
    }
    if dir.exists() {
        ignore_not_found(fs::remove_dir_all(path_with_suffix(dir, PRE_CONVERSION_SUFFIX)?))?;
    }
    ignore_not_found(fs::remove_dir_all(&ready))?;
    // The fjall engine creates a new directory under the temporary suffix `.making`.
    ignore_not_found(fs::remove_dir_all(path_with_suffix(dir, &format!("{STAGING_SUFFIX}.making"))?))?;
    ignore_not_found(fs::remove_dir_all(path_with_suffix(dir, STAGING_SUFFIX)?))
}

/// Rebuilds the engine in `staging` from the recoverable files in `dir`, and verifies that every row is
/// readable.
fn recover_into<E: DiskEngine>(
    dir: &Path,
    staging: &Path,
    options: &EngineOptions,
    reason: &str,
) -> Result<(), OpenError> {
    let to_error = |error: io::Error| OpenError::External(EngineError::io(OPERATION, &error));
    ignore_not_found(fs::remove_dir_all(staging)).map_err(to_error)?;
    let Some(bytes) = E::recoverable_bytes(dir) else { return Err(OpenError::Damaged(reason.into())) };
    check_free_space(dir, bytes, reason)?;
    // The runbook quotes this message, in which "mending" means recovering.
    tracing::warn!(why = reason, bytes, "the engine's folder is damaged: mending a copy of it");
    create_dir_durably(staging).map_err(to_error)?;
    E::copy_for_recovery(dir, staging).map_err(to_error)?;
    let engine = open_and_flush::<E>(staging, options)?;
    // If the copy has no rows at all, nothing was recovered. The few writes of the log must not hide that.
    if is_empty(&engine) {
        return Err(OpenError::Damaged(reason.into()));
    }
    replay_log_into(&engine, dir, staging)
        .and_then(|()| verify_rows(&engine))
        .map_err(OpenError::from_engine_error)
}

/// Creates a new engine in the staging directory of `dir`. It gets only the writes in the commit log, which are the newest
/// and may be on no other member.
fn create_from_log<E: DiskEngine>(dir: &Path, options: &EngineOptions) -> Result<(), EngineError> {
    let staging = prepare_staging_dir(dir).map_err(|error| EngineError::io(OPERATION, &error))?;
    let engine = open_and_flush::<E>(&staging, options).map_err(|error| error.into_error(OPERATION))?;
    replay_log_into(&engine, dir, &staging)
}

/// Applies the commit log of `dir` to the engine in `staging`.
fn replay_log_into(engine: &dyn Engine, dir: &Path, staging: &Path) -> Result<(), EngineError> {
    salvage::copy(dir, staging).map_err(|error| EngineError::io(OPERATION, &error))?;
    let has_lost_writes = true;
    let Some(mut log) = replay::recover(engine, staging, has_lost_writes)? else { return Ok(()) };
    // The caller records a loss in any case, and the original directory keeps a damaged log and any damaged pages.
    log.loss = None;
    log.drain(engine, staging, |_| Ok(()))
}

fn open_and_flush<E: DiskEngine>(dir: &Path, options: &EngineOptions) -> Result<E, OpenError> {
    let (engine, _) = E::try_open(dir, options)?;
    engine.flush().map_err(OpenError::from_engine_error)?;
    Ok(engine)
}

/// Returns whether the engine has no rows, not even unreadable ones.
fn is_empty(engine: &dyn Engine) -> bool {
    Space::ALL.into_iter().all(|space| {
        let mut has_row = false;
        let result =
            engine.range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Prefix(0), &mut |_, _| {
                has_row = true;
                ControlFlow::Break(())
            });
        result.is_ok() && !has_row
    })
}

/// Checks that every row is readable.
fn verify_rows(engine: &dyn Engine) -> Result<(), EngineError> {
    for space in Space::ALL {
        let result = engine.range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut |_, _| {
            ControlFlow::Continue(())
        });
        match result {
            // The store clears such a page when it opens, and keeps the other rows.
            Err(EngineError::DamagedPage) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns whether `dir` can be moved aside, and the disk has space for a copy of it.
pub(crate) fn can_recover_on_copy<E: DiskEngine>(dir: &Path) -> bool {
    matches!(find_link_or_mount(dir), Ok(None))
        && E::recoverable_bytes(dir).is_some_and(|bytes| check_free_space(dir, bytes, "").is_ok())
}

/// Fails unless the disk has space to recover a copy of `bytes` bytes. `reason` describes the damage.
fn check_free_space(dir: &Path, bytes: u64, reason: &str) -> Result<(), OpenError> {
    let free = reserve::free_bytes(dir);
    let needed = bytes.saturating_add(HEADROOM_BYTES);
    if free >= needed {
        return Ok(());
    }
    // The runbook quotes this message, in which "mended" means recovered.
    let reason = format!(
        "{reason}; that may be mended on a copy, for which {needed} bytes must be free on the disk, and {free} are"
    );
    Err(OpenError::External(EngineError::Io {
        operation: "open the engine",
        kind: io::ErrorKind::StorageFull,
        reason,
    }))
}

// Data loss is recorded in the *loss marker*, a file next to the engine directory. The marker is written
// before the directory is replaced, so that a crash cannot hide the loss from the node.

const LOSS_MARKER_VERSION: u32 = 1;
/// A damaged directory is renamed to its original name, followed by this infix and a number.
const DAMAGED_INFIX: &str = ".damaged.";
/// The file in a damaged directory that describes the damage.
const REASON_FILE: &str = "why";
/// The maximum number of bytes that are read from the reason file.
const REASON_BYTES_MAX: u64 = 4 << 10;
const DAMAGED_DIRS_LISTED_MAX: usize = 100;

/// A damaged engine directory that was moved aside and that no operator has removed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedDir {
    /// The directory's current path.
    pub path: PathBuf,
    /// The time at which the directory was moved, in milliseconds since the Unix epoch.
    pub moved_at_ms: u64,
    /// A description of the damage, if one was saved in the directory.
    pub reason: Option<String>,
}

/// Records that the data in `dir` is lost, and renames the directory to an unused name so that an operator
/// can inspect it. Both steps are durable on return. Returns the new path. The engine must not be open.
///
/// # Errors
/// Returns an error if the loss marker cannot be written or the rename fails. The directory then stays in
/// place.
pub(crate) fn move_aside(dir: &Path, reason: &str) -> Result<PathBuf, SmallFileError> {
    let to_error = |source| SmallFileError::Io { path: dir.into(), source };
    let aside_path = unused_damaged_path(dir).map_err(to_error)?;
    // The reason file is only for operators. A failure to write it is ignored, because the disk may be full.
    let _ = fs::write(dir.join(REASON_FILE), reason);
    record_loss(
        dir,
        &format!(
            "the engine's folder was damaged and is now {}: {reason}",
            display_path(&aside_path).display()
        ),
    )?;
    fs::rename(dir, &aside_path).and_then(|()| sync_parent(dir)).map_err(to_error)?;
    Ok(aside_path)
}

/// Lists the damaged directories that were moved aside from `dir`, oldest first. A directory is listed until
/// an operator moves or deletes it. This reads the disk and skips anything that is unreadable.
#[must_use]
pub fn list_damaged_dirs(dir: &Path) -> Vec<DamagedDir> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else { return Vec::new() };
    let prefix = format!("{}{DAMAGED_INFIX}", name.to_string_lossy());
    let Ok(entries) = fs::read_dir(parent) else { return Vec::new() };
    let dirs = entries.flatten().filter(|entry| {
        let name = entry.file_name();
        let number_suffix = name.to_str().and_then(|name| name.strip_prefix(&prefix));
        number_suffix.is_some_and(|number| number.parse::<u32>().is_ok())
            && entry.file_type().is_ok_and(|file_type| file_type.is_dir())
    });
    let mut damaged_dirs: Vec<DamagedDir> =
        dirs.take(DAMAGED_DIRS_LISTED_MAX).map(|entry| read_damaged_dir(entry.path())).collect();
    damaged_dirs.sort_by(|a, b| (a.moved_at_ms, &a.path).cmp(&(b.moved_at_ms, &b.path)));
    damaged_dirs
}

fn read_damaged_dir(path: PathBuf) -> DamagedDir {
    let reason_path = path.join(REASON_FILE);
    let modified_ms = |file: &Path| {
        let modified = file.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        u64::try_from(modified.as_millis()).ok()
    };
    let moved_at_ms = modified_ms(&reason_path).or_else(|| modified_ms(&path)).unwrap_or_default();
    let mut reason = Vec::new();
    let result =
        File::open(reason_path).and_then(|file| file.take(REASON_BYTES_MAX).read_to_end(&mut reason));
    let reason = result.is_ok_and(|bytes| bytes > 0).then(|| String::from_utf8_lossy(&reason).into_owned());
    DamagedDir { path, moved_at_ms, reason }
}

fn unused_damaged_path(dir: &Path) -> io::Result<PathBuf> {
    // Fail if `dir` does not exist.
    dir.symlink_metadata()?;
    let candidates = (1_u32..).map(|number| path_with_suffix(dir, &format!("{DAMAGED_INFIX}{number}")));
    candidates
        .into_iter()
        .find_map(|candidate| match candidate {
            Ok(path) if path.symlink_metadata().is_ok() => None,
            candidate => Some(candidate),
        })
        .unwrap_or(Err(io::ErrorKind::AlreadyExists.into()))
}

/// Appends `description` to the loss marker.
pub(crate) fn record_loss(dir: &Path, description: &str) -> Result<(), SmallFileError> {
    let marker_path = loss_marker_path(dir)?;
    let recorded = read_losses(dir)?.map(|recorded| format!("{recorded}; ")).unwrap_or_default();
    small_file::save(&marker_path, LOSS_MARKER_VERSION, format!("{recorded}{description}").as_bytes())
}

/// Returns the description of the recorded data losses, or `None` if there are none. A damaged loss marker
/// also counts as data loss.
pub(crate) fn read_losses(dir: &Path) -> Result<Option<String>, SmallFileError> {
    match small_file::load(&loss_marker_path(dir)?) {
        Ok(marker) => Ok(marker.map(|marker| String::from_utf8_lossy(&marker.bytes).into_owned())),
        Err(SmallFileError::Damaged { reason, .. }) => {
            Ok(Some(format!("the data loss marker is damaged: {reason}")))
        }
        Err(error) => Err(error),
    }
}

/// Removes the loss marker of the engine in `dir`. Call this only after the node has durably recorded that it
/// may lack data (the `behind` state).
///
/// # Errors
/// Returns an error if the marker cannot be removed. The next open then reports the losses again.
pub fn remove_loss_marker(dir: &Path) -> Result<(), SmallFileError> {
    let marker_path = loss_marker_path(dir)?;
    let result = match fs::remove_file(&marker_path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => sync_parent(&marker_path),
    };
    result.map_err(|source| SmallFileError::Io { path: marker_path, source })
}

fn loss_marker_path(dir: &Path) -> Result<PathBuf, SmallFileError> {
    path_with_suffix(dir, ".lost").map_err(|source| SmallFileError::Io { path: dir.into(), source })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn moves_each_damaged_dir_to_unique_name_and_records_data_loss() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        for number in 1..=3 {
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("db"), [number]).unwrap();
            let aside_path = move_aside(&dir, &format!("reason {number}")).unwrap();
            assert_eq!(aside_path, temp_dir.path().join(format!("engine.damaged.{number}")));
            assert_eq!(fs::read(aside_path.join("db")).unwrap(), [number]);
            assert!(!dir.exists());
        }
        let recorded = read_losses(&dir).unwrap().unwrap();
        assert!(recorded.contains("reason 1") && recorded.contains("reason 3"), "{recorded}");
        remove_loss_marker(&dir).unwrap();
        remove_loss_marker(&dir).unwrap();
        assert_eq!(read_losses(&dir).unwrap(), None);
    }

    #[test]
    fn lists_damaged_dirs_until_removed() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        assert_eq!(list_damaged_dirs(&dir), []);
        // Create a damaged directory without a reason file, as an older Mangrove release would. Also create
        // two directory entries that must not be listed.
        let dir_without_reason = temp_dir.path().join("engine.damaged.7");
        fs::create_dir(&dir_without_reason).unwrap();
        let long_ago = UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
        File::open(&dir_without_reason).unwrap().set_modified(long_ago).unwrap();
        fs::create_dir(temp_dir.path().join("engine.damaged.copy")).unwrap();
        fs::write(temp_dir.path().join("engine.damaged.8"), b"").unwrap();
        fs::create_dir(&dir).unwrap();
        let aside_path = move_aside(&dir, "a torn page").unwrap();
        remove_loss_marker(&dir).unwrap();
        let listed = list_damaged_dirs(&dir);
        let reasons: Vec<_> =
            listed.iter().map(|damaged| (&damaged.path, damaged.reason.as_deref())).collect();
        assert_eq!(reasons, [(&dir_without_reason, None), (&aside_path, Some("a torn page"))]);
        assert!(
            listed[0].moved_at_ms == 1_700_000_000_000 && listed[1].moved_at_ms > listed[0].moved_at_ms,
            "{listed:?}"
        );
        fs::rename(&aside_path, temp_dir.path().join("inspected")).unwrap();
        assert_eq!(list_damaged_dirs(&dir).len(), 1);
    }

    #[test]
    fn corrupt_loss_marker_counts_as_data_loss() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        record_loss(&dir, "something").unwrap();
        fs::write(loss_marker_path(&dir).unwrap(), b"noise").unwrap();
        assert!(read_losses(&dir).unwrap().unwrap().contains("damaged"));
        record_loss(&dir, "more").unwrap();
        assert!(read_losses(&dir).unwrap().unwrap().ends_with("more"));
    }

    #[test]
    fn move_aside_fails_for_missing_dir() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("none");
        assert!(move_aside(&dir, "test").is_err());
        assert_eq!(read_losses(&dir).unwrap(), None);
    }
}
