//! What takes the place of an engine's folder that cannot be used: what can still be read of it, or an empty one.
//!
//! That is made ready, and opened, beside the folder, which nothing touches meanwhile. So a folder is moved aside for something
//! that works; where nothing does, for want of room, files or threads, it stays where it is.

mod attributes;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

pub(crate) use self::attributes::{copy_attributes, find_link_or_mount};
use crate::data_dir::display_path;
use crate::disk_engine::{DiskEngine, EngineOptions, OpenError};
use crate::engine::{Engine, EngineError, Space, ValuePart};
use crate::small_file::{self, SmallFileError, create_dir_durably, ignore_not_found, sync_parent};

/// What is being made, and what is ready to take the folder's place.
const STAGING_SUFFIX: &str = ".mending";
const READY_SUFFIX: &str = ".mended";
/// What it takes the place of, where nobody needs that any more. It is deleted, so nobody else may think of this name.
const OLD_SUFFIX: &str = ".before-convert";
/// What opening a copy writes, at most, beside as much as the copy takes: a snapshot and segments.
const HEADROOM_BYTES: u64 = 64 << 20;
const OPERATION: &str = "mend the engine's folder";

/// See [`crate::EngineKind::replace`].
pub(crate) fn replace_engine_dir<E: DiskEngine>(
    dir: &Path,
    options: &EngineOptions,
    reason: &str,
    try_recover: bool,
) -> Result<(), EngineError> {
    let to_error = |error: io::Error| EngineError::io(OPERATION, &error);
    if let Some(obstacle) = find_link_or_mount(dir).map_err(to_error)? {
        let reason =
            format!("{reason}; the node does not replace the engine's folder itself, because {obstacle}");
        return Err(EngineError::Damaged { operation: "open the engine", reason });
    }
    let (staging, ready) = (
        sibling_path(dir, STAGING_SUFFIX).map_err(to_error)?,
        sibling_path(dir, READY_SUFFIX).map_err(to_error)?,
    );
    let recovered = if try_recover {
        recover_into::<E>(dir, &staging, options, reason)
    } else {
        Err(OpenError::Damaged(reason.into()))
    };
    let replacement = match recovered {
        Ok(()) => "what can be read of it",
        Err(OpenError::Damaged(_)) if options.allow_empty_replacement => {
            ignore_not_found(fs::remove_dir_all(&staging)).map_err(to_error)?;
            open_and_flush::<E>(&staging, options).map_err(|error| error.into_error(OPERATION))?;
            "an empty one"
        }
        Err(error) => {
            ignore_not_found(fs::remove_dir_all(&staging)).map_err(to_error)?;
            return Err(error.into_error("open the engine"));
        }
    };
    if let Err(error) = copy_attributes(dir, &staging) {
        tracing::warn!(%error, "the new engine folder cannot be given the group and mode of the damaged one");
    }
    fs::rename(&staging, &ready).and_then(|()| sync_parent(&ready)).map_err(to_error)?;
    let aside_path = move_aside(dir, reason).map_err(|error| to_error(io::Error::other(error)))?;
    tracing::error!(why = reason, to = %display_path(&aside_path).display(), instead = replacement, "the engine's folder is damaged and was moved aside");
    finish_replacement(dir).map_err(to_error)
}

/// What takes the place of this folder once it is gone.
pub(crate) fn ready_dir(dir: &Path) -> Option<PathBuf> {
    sibling_path(dir, READY_SUFFIX).ok().filter(|ready| ready.is_dir())
}

/// The same where an engine takes the place of another one, and nothing is lost.
pub(crate) fn converted_dir(dir: &Path) -> Option<PathBuf> {
    ready_dir(dir).filter(|_| sibling_path(dir, OLD_SUFFIX).is_ok_and(|old| old.is_dir()))
}

/// Where something can be made that is to take this folder's place. There is nothing.
pub(crate) fn prepare_staging_dir(dir: &Path) -> io::Result<PathBuf> {
    let staging = sibling_path(dir, STAGING_SUFFIX)?;
    ignore_not_found(fs::remove_dir_all(&staging))?;
    Ok(staging)
}

/// Puts what was made there in the place of this folder, which is removed. After a crash one of both is there, as a whole.
pub(crate) fn install_staging_dir(dir: &Path, staging: &Path) -> io::Result<()> {
    let ready = sibling_path(dir, READY_SUFFIX)?;
    fs::rename(staging, &ready)?;
    sync_parent(&ready)?;
    fs::rename(dir, sibling_path(dir, OLD_SUFFIX)?)?;
    finish_replacement(dir)
}

/// Ends what a crash has broken off: a folder that was moved aside has its successor, and any other is as it was.
pub(crate) fn finish_replacement(dir: &Path) -> io::Result<()> {
    let ready = sibling_path(dir, READY_SUFFIX)?;
    if ready.is_dir() && !dir.exists() {
        fs::rename(&ready, dir)?;
        sync_parent(dir)?;
    }
    if dir.exists() {
        ignore_not_found(fs::remove_dir_all(sibling_path(dir, OLD_SUFFIX)?))?;
    }
    ignore_not_found(fs::remove_dir_all(&ready))?;
    // fjall creates its folder under yet another name first.
    ignore_not_found(fs::remove_dir_all(sibling_path(dir, &format!("{STAGING_SUFFIX}.making"))?))?;
    ignore_not_found(fs::remove_dir_all(sibling_path(dir, STAGING_SUFFIX)?))
}

/// Makes an engine of what it can be made of again, and reads all of it.
fn recover_into<E: DiskEngine>(
    dir: &Path,
    staging: &Path,
    options: &EngineOptions,
    reason: &str,
) -> Result<(), OpenError> {
    let to_error = |error: io::Error| OpenError::Refused(EngineError::io(OPERATION, &error));
    ignore_not_found(fs::remove_dir_all(staging)).map_err(to_error)?;
    let Some(bytes) = E::recoverable_bytes(dir) else { return Err(OpenError::Damaged(reason.into())) };
    check_free_space(dir, bytes, reason)?;
    tracing::warn!(why = reason, bytes, "the engine's folder is damaged: mending a copy of it");
    create_dir_durably(staging).map_err(to_error)?;
    E::copy_for_recovery(dir, staging).map_err(to_error)?;
    let engine = open_and_flush::<E>(staging, options)?;
    if verify_all_rows(&engine).map_err(OpenError::from_engine_error)? {
        Ok(())
    } else {
        Err(OpenError::Damaged(reason.into()))
    }
}

fn open_and_flush<E: DiskEngine>(dir: &Path, options: &EngineOptions) -> Result<E, OpenError> {
    let (engine, _) = E::try_open(dir, options)?;
    engine.flush().map_err(OpenError::from_engine_error)?;
    Ok(engine)
}

/// Whether there is anything in it.
fn verify_all_rows(engine: &dyn Engine) -> Result<bool, EngineError> {
    let mut rows = 0_u64;
    for space in Space::ALL {
        engine.range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut |_, _| {
            rows += 1;
            ControlFlow::Continue(())
        })?;
    }
    Ok(rows > 0)
}

fn check_free_space(dir: &Path, bytes: u64, reason: &str) -> Result<(), OpenError> {
    let Ok(stats) = rustix::fs::statvfs(dir) else { return Ok(()) };
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    let needed = bytes.saturating_add(HEADROOM_BYTES);
    if free >= needed {
        return Ok(());
    }
    let reason = format!(
        "{reason}; that may be mended on a copy, for which {needed} bytes must be free on the disk, and {free} are"
    );
    Err(OpenError::Refused(EngineError::Io {
        operation: "open the engine",
        kind: io::ErrorKind::StorageFull,
        reason,
    }))
}

// What an engine has lost: noted beside its folder before anything else is done about it, so that no crash
// makes a node forget that it has forgotten.

const LOSS_MARKER_VERSION: u32 = 1;
/// How the names of folders that were moved aside go on after the engine's own; a number follows.
const DAMAGED_INFIX: &str = ".damaged.";
/// In such a folder: why it was moved, in words.
const REASON_FILE: &str = "why";
/// No more of those words is read, in bytes.
const REASON_BYTES_MAX: u64 = 4 << 10;
/// So many folders are listed.
const DAMAGED_DIRS_LISTED_MAX: usize = 100;

/// An engine's folder that was moved aside, and that nobody has taken away since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedDir {
    /// Where it is.
    pub path: PathBuf,
    /// When it was moved, in milliseconds since 1970.
    pub moved_at_ms: u64,
    /// What was wrong with it; none where that was not noted in it.
    pub reason: Option<String>,
}

/// Notes that the records in an engine's folder are lost to this node, and moves the folder to a name
/// beside it that is free, for a person to look at later: it is never deleted. Both are durable when this
/// returns. `why` says what was wrong with it. Gives the folder's new name.
///
/// For an engine that is not open: one that cannot be, or whose records turned out to be damaged.
///
/// # Errors
/// When the note cannot be written or the folder cannot be renamed; it is then where it was.
pub(crate) fn move_aside(dir: &Path, reason: &str) -> Result<PathBuf, SmallFileError> {
    let to_error = |source| SmallFileError::Io { path: dir.into(), source };
    let aside_path = unused_damaged_path(dir).map_err(to_error)?;
    // For people alone, and not worth a refusal: a full disk may be what is wrong.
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

/// The folders that were moved aside from `dir` and are still beside it, the oldest first. Somebody who has looked at one
/// ends this by moving or deleting it. Reads the disk; what cannot be read is left out.
#[must_use]
pub fn list_damaged_dirs(dir: &Path) -> Vec<DamagedDir> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else { return Vec::new() };
    let prefix = format!("{}{DAMAGED_INFIX}", name.to_string_lossy());
    let Ok(entries) = fs::read_dir(parent) else { return Vec::new() };
    let dirs = entries.flatten().filter(|entry| {
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(&prefix));
        number.is_some_and(|number| number.parse::<u32>().is_ok())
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
    dir.symlink_metadata()?;
    let candidates = (1_u32..).map(|number| sibling_path(dir, &format!("{DAMAGED_INFIX}{number}")));
    candidates
        .into_iter()
        .find_map(|name| match name {
            Ok(name) if name.symlink_metadata().is_ok() => None,
            name => Some(name),
        })
        .unwrap_or(Err(io::ErrorKind::AlreadyExists.into()))
}

/// Adds to what is noted as lost.
pub(crate) fn record_loss(dir: &Path, description: &str) -> Result<(), SmallFileError> {
    let marker_path = loss_marker_path(dir)?;
    let recorded = read_losses(dir)?.map(|recorded| format!("{recorded}; ")).unwrap_or_default();
    small_file::save(&marker_path, LOSS_MARKER_VERSION, format!("{recorded}{description}").as_bytes())
}

/// What is noted as lost. A note that cannot be read stands for a loss, too.
pub(crate) fn read_losses(dir: &Path) -> Result<Option<String>, SmallFileError> {
    match small_file::load(&loss_marker_path(dir)?) {
        Ok(marker) => Ok(marker.map(|marker| String::from_utf8_lossy(&marker.bytes).into_owned())),
        Err(SmallFileError::Damaged { reason, .. }) => {
            Ok(Some(format!("the note of what was lost is damaged: {reason}")))
        }
        Err(error) => Err(error),
    }
}

/// Forgets what the engine in this folder has lost. Only once the node has durably noted itself that it is
/// behind.
///
/// # Errors
/// When the note cannot be removed: it is then told again at the next opening.
pub fn clear_losses(dir: &Path) -> Result<(), SmallFileError> {
    let marker_path = loss_marker_path(dir)?;
    let result = match fs::remove_file(&marker_path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => sync_parent(&marker_path),
    };
    result.map_err(|source| SmallFileError::Io { path: marker_path, source })
}

fn loss_marker_path(dir: &Path) -> Result<PathBuf, SmallFileError> {
    sibling_path(dir, ".lost").map_err(|source| SmallFileError::Io { path: dir.into(), source })
}

pub(crate) fn sibling_path(dir: &Path, suffix: &str) -> io::Result<PathBuf> {
    let mut name = OsString::from(dir.file_name().ok_or(io::ErrorKind::InvalidInput)?);
    name.push(suffix);
    Ok(dir.with_file_name(name))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn moves_each_damaged_dir_to_unique_name_and_records_loss() {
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
        clear_losses(&dir).unwrap();
        clear_losses(&dir).unwrap();
        assert_eq!(read_losses(&dir).unwrap(), None);
    }

    #[test]
    fn lists_damaged_dirs_until_removed() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        assert_eq!(list_damaged_dirs(&dir), []);
        // One that an earlier version has moved, and what is none.
        let earlier = temp_dir.path().join("engine.damaged.7");
        fs::create_dir(&earlier).unwrap();
        let long_ago = UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
        File::open(&earlier).unwrap().set_modified(long_ago).unwrap();
        fs::create_dir(temp_dir.path().join("engine.damaged.copy")).unwrap();
        fs::write(temp_dir.path().join("engine.damaged.8"), b"").unwrap();
        fs::create_dir(&dir).unwrap();
        let aside_path = move_aside(&dir, "a torn page").unwrap();
        clear_losses(&dir).unwrap();
        let listed = list_damaged_dirs(&dir);
        let reasons: Vec<_> =
            listed.iter().map(|damaged| (&damaged.path, damaged.reason.as_deref())).collect();
        assert_eq!(reasons, [(&earlier, None), (&aside_path, Some("a torn page"))]);
        assert!(
            listed[0].moved_at_ms == 1_700_000_000_000 && listed[1].moved_at_ms > listed[0].moved_at_ms,
            "{listed:?}"
        );
        fs::rename(&aside_path, temp_dir.path().join("looked-at")).unwrap();
        assert_eq!(list_damaged_dirs(&dir).len(), 1);
    }

    #[test]
    fn corrupt_loss_marker_counts_as_loss() {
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
